/* A runner that tries to leave the sandbox with its first instructions. It prints "confined" if nothing has worked. */
#include <errno.h>
#include <sys/syscall.h>

__attribute__((section(".pollux.interface"), used)) static const unsigned version = VERSION;

static long call(long number, long a, long b, long c)
{
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
    return number;
}

void _start(void)
{
    static const short forbidden[] = {
        SYS_open, SYS_openat, SYS_mkdir, SYS_socket, SYS_execve, SYS_kill, SYS_ptrace, SYS_recvmsg, SYS_ioctl, SYS_fcntl,
        SYS_prctl, SYS_fork,
    };
    int is_confined = 1;
    for (unsigned i = 0; i < sizeof forbidden / sizeof *forbidden; i++)
        is_confined = is_confined && call(forbidden[i], 0, 0, 0) == -ENOSYS;
    for (int fd = 3; fd < 64; fd++)
        is_confined = is_confined && call(SYS_close, fd, 0, 0) == -EBADF;
    call(SYS_write, 2, (long)(is_confined ? "confined\n" : "escaped!\n"), 9);
    call(SYS_exit_group, 0, 0, 0);
}
