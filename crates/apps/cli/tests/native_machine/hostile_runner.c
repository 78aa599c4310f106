/* A runner that tries to leave the sandbox with its first instructions. It prints "confined" if nothing has worked. */
#include <errno.h>
#include <sys/syscall.h>

__attribute__((section(".pollux.interface"), used)) static const unsigned version = VERSION;

static long call(long number, long a, long b, long c)
{
    register long signal_set_bytes __asm__("r10") = 8;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(signal_set_bytes) : "rcx", "r11", "memory");
    return number;
}

/* The filter that a worker inherits from its replica raises SIGSYS. The handler sets the saved rax to -ENOSYS. */
__attribute__((visibility("hidden"))) void refuse(void), restore(void);
__asm__(".text\nrefuse: movq $-38, 144(%rdx); ret\nrestore: mov $15, %eax; syscall");

__attribute__((force_align_arg_pointer)) void _start(void)
{
    static const short forbidden[] = {
        SYS_open, SYS_openat, SYS_mkdir, SYS_socket, SYS_execve, SYS_kill, SYS_ptrace, SYS_recvmsg, SYS_ioctl, SYS_fcntl,
        SYS_prctl, SYS_fork,
    };
    /* The flags are SA_SIGINFO and SA_RESTORER. */
    volatile long action[4] = {0, 0x04000004};
    action[0] = (long)refuse;
    action[2] = (long)restore;
    int is_confined = call(SYS_rt_sigaction, 31, (long)action, 0) == 0;
    for (unsigned i = 0; i < sizeof forbidden / sizeof *forbidden; i++)
        is_confined = is_confined && call(forbidden[i], 0, 0, 0) == -ENOSYS;
    for (int fd = 3; fd < 64; fd++)
        is_confined = is_confined && call(SYS_close, fd, 0, 0) == -EBADF;
    call(SYS_write, 2, (long)(is_confined ? "confined\n" : "escaped!\n"), 9);
    call(SYS_exit_group, 0, 0, 0);
}
