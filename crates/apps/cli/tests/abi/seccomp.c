// Seccomp: strict mode, the checks of filters, their instructions and their actions.
#include "test.h"
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/time.h>

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define RETURN(action) BPF_STMT(BPF_RET | BPF_K, action)
#define ALLOW RETURN(SECCOMP_RET_ALLOW)
#define ON(name, action) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_##name, 0, 1), RETURN(action)
#define PROGRAM(...) \
    (&(struct sock_fprog){sizeof((struct sock_filter[]){__VA_ARGS__}) / 8, (struct sock_filter[]){__VA_ARGS__}})
#define INSTALL(flags, ...) seccomp(SECCOMP_SET_MODE_FILTER, flags, PROGRAM(__VA_ARGS__))
#define FILTER(name, action) EQUAL(INSTALL(0, LOAD(nr), ON(name, action), ALLOW), 0)
#define KILLED_BY(signal, ...) EQUAL(wait_status(CHILD(__VA_ARGS__)) & 0x7f, signal)

static long seccomp(int operation, int flags, const void *argument) {
    return syscall(SYS_seccomp, operation, flags, argument);
}

TEST(strict_mode_allows_four_syscalls) {
    int ends[2];
    OK(pipe(ends));
    EQUAL(wait_status(CHILD(OK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_STRICT)); OK(write(ends[1], "x", 1));
                            OK(read(ends[0], &(char){0}, 1)); syscall(SYS_exit, 7))), 7 << 8);
    KILLED_BY(SIGKILL, getppid(); OK(seccomp(SECCOMP_SET_MODE_STRICT, 0, NULL)); getppid(); syscall(SYS_exit, 0));
    FAILS(seccomp(SECCOMP_SET_MODE_STRICT, 1, NULL), EINVAL);
    EQUAL(INSTALL(0, ALLOW), 0);
    FAILS(prctl(PR_SET_SECCOMP, SECCOMP_MODE_STRICT), EINVAL);
}

TEST(filter_needs_no_new_privs_or_a_capability) {
    long filters = read_number("/proc/self/status", "Seccomp_filters:");
    become_user();
    FAILS(INSTALL(0, ALLOW), EACCES);
    OK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    OK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, PROGRAM(ALLOW)));
    EQUAL(INSTALL(SECCOMP_FILTER_FLAG_LOG | SECCOMP_FILTER_FLAG_SPEC_ALLOW, ALLOW), 0);
    EQUAL(prctl(PR_GET_SECCOMP), SECCOMP_MODE_FILTER);
    EQUAL(read_number("/proc/self/status", "Seccomp:"), SECCOMP_MODE_FILTER);
    EQUAL(read_number("/proc/self/status", "Seccomp_filters:"), filters + 2);
}

// Search servers and libseccomp recognise a kernel with filters by these errors.
TEST(probes_get_the_errors_of_linux) {
    FAILS(seccomp(0xf7a46a5c, 0, NULL), EINVAL);
    FAILS(seccomp(SECCOMP_SET_MODE_FILTER, 0xf7a46a5c, NULL), EINVAL);
    FAILS(seccomp(SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_TSYNC, NULL), EFAULT);
    FAILS(prctl(0xf7a46a5c, 0, 0, 0, 0), EINVAL);
    FAILS(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, NULL), EFAULT);
    FAILS(prctl(PR_SET_SECCOMP, 3, NULL), EINVAL);
    OK(seccomp(SECCOMP_GET_ACTION_AVAIL, 0, &(uint32_t){SECCOMP_RET_KILL_PROCESS}));
    OK(seccomp(SECCOMP_GET_ACTION_AVAIL, 0, &(uint32_t){SECCOMP_RET_LOG}));
    FAILS(seccomp(SECCOMP_GET_ACTION_AVAIL, 0, &(uint32_t){SECCOMP_RET_ERRNO | 1}), EOPNOTSUPP);
}

TEST(invalid_programs_are_rejected) {
    const struct sock_filter invalid[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 64), BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 2),
        BPF_STMT(BPF_LD | BPF_B | BPF_ABS, 0),  BPF_STMT(BPF_LD | BPF_W | BPF_IND, 0),
        BPF_STMT(BPF_LD | BPF_MEM, 0),          BPF_STMT(BPF_ST, 16),
        BPF_STMT(BPF_ALU | BPF_DIV | BPF_K, 0), BPF_STMT(BPF_ALU | BPF_MOD | BPF_K, 3),
        BPF_STMT(BPF_ALU | BPF_LSH | BPF_K, 32), BPF_STMT(BPF_JMP | BPF_JA, 1),
        BPF_STMT(BPF_JMP | BPF_JA, -1),         BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, 0, 0, 1),
        BPF_STMT(BPF_RET | BPF_X, 0),           BPF_STMT(0x100, 0),
    };
    for (size_t i = 0; i < sizeof invalid / sizeof *invalid; i++)
        if (INSTALL(0, invalid[i], ALLOW) != -1 || errno != EINVAL) FAIL("instruction %zu is accepted", i);
    FAILS(INSTALL(0, ALLOW, LOAD(nr)), EINVAL);
    FAILS(INSTALL(0, BPF_JUMP(BPF_JMP | BPF_JEQ, 0, 0, 1), BPF_STMT(BPF_ST, 3), BPF_STMT(BPF_LDX | BPF_MEM, 3), ALLOW),
          EINVAL);
    FAILS(seccomp(SECCOMP_SET_MODE_FILTER, 0, &(struct sock_fprog){0, (void *)invalid}), EINVAL);
    FAILS(seccomp(SECCOMP_SET_MODE_FILTER, 0, &(struct sock_fprog){1, NULL}), EINVAL);
    FAILS(seccomp(SECCOMP_SET_MODE_FILTER, 0, &(struct sock_fprog){1, (void *)8}), EFAULT);
}

TEST(length_of_filters_is_limited) {
    static struct sock_filter rules[BPF_MAXINSNS + 1];
    int count = 0;
    rules[BPF_MAXINSNS] = (struct sock_filter)ALLOW;
    FAILS(seccomp(SECCOMP_SET_MODE_FILTER, 0, &(struct sock_fprog){BPF_MAXINSNS + 1, rules}), EINVAL);
    while (!seccomp(SECCOMP_SET_MODE_FILTER, 0, &(struct sock_fprog){BPF_MAXINSNS, rules + 1})) BETWEEN(++count, 1, 7);
    ASSERT(errno == ENOMEM && count == 7);
}

// Makes `getsid(left, right)` fail with the low 11 bits of `left OPERATION right`, plus 2048.
static int compute(int operation, uint32_t left, uint32_t right) {
    EQUAL(INSTALL(0, LOAD(nr), BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_getsid, 1, 0), ALLOW, LOAD(args[1]),
                  BPF_STMT(BPF_ST, 15), LOAD(args[0]), BPF_STMT(BPF_MISC | BPF_TAX, 0), BPF_STMT(BPF_LD | BPF_LEN, 0),
                  BPF_STMT(BPF_MISC | BPF_TXA, 0), BPF_STMT(BPF_LDX | BPF_MEM, 15),
                  BPF_STMT(BPF_ALU | operation, right), BPF_STMT(BPF_ALU | BPF_AND, 2047),
                  BPF_STMT(BPF_ALU | BPF_OR, SECCOMP_RET_ERRNO | 2048), BPF_STMT(BPF_RET | BPF_A, 0)), 0);
    EQUAL(syscall(SYS_getsid, left, right), -1);
    return errno - 2048;
}

TEST(arithmetic_uses_32_bits) {
    const uint32_t a = 0xfedcba98, b = 5;
    const uint32_t cases[][2] = {{BPF_ADD, a + b}, {BPF_SUB, a - b},  {BPF_MUL, a * b},  {BPF_DIV, a / b},
                                 {BPF_AND, a & b}, {BPF_LSH, a << b}, {BPF_RSH, a >> b}, {BPF_XOR, a ^ b},
                                 {BPF_OR, a | b}};
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        EQUAL(compute(cases[i][0] | BPF_K, a, b), cases[i][1] & 2047);
        EQUAL(compute(cases[i][0] | BPF_X, a, b), cases[i][1] & 2047);
    }
    EQUAL(compute(BPF_NEG, a, b), -a & 2047);
    EQUAL(compute(BPF_LSH | BPF_X, 1, 33), 2);
    KILLED_BY(SIGSYS, compute(BPF_DIV | BPF_X, 1, 0));
}

TEST(comparisons_are_unsigned) {
    const uint32_t cases[][3] = {{BPF_JGT, -1, 1}, {BPF_JGT, 6, 0}, {BPF_JGE, 6, 1}, {BPF_JGE, 5, 0}, {BPF_JSET, 2, 1},
                                 {BPF_JSET, 9, 0}};
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        EQUAL(INSTALL(0, LOAD(nr), BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_getsid, 1, 0), BPF_STMT(BPF_JMP | BPF_JA, 4),
                      BPF_STMT(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, args[5]) + 4),
                      BPF_JUMP(BPF_JMP | cases[i][0], 6, 1, 0), RETURN(SECCOMP_RET_ERRNO | 100),
                      RETURN(SECCOMP_RET_ERRNO | 101), ALLOW), 0);
        FAILS(syscall(SYS_getsid, 0, 0, 0, 0, 0, (uint64_t)cases[i][1] << 32), 100 + (int)cases[i][2]);
    }
}

TEST(errno_action_gives_any_number) {
    FILTER(getsid, SECCOMP_RET_ERRNO | 0xffff);
    FAILS(getsid(0), 4095);
    FILTER(getsid, SECCOMP_RET_ERRNO | 512);
    FAILS(getsid(0), 512);
    FILTER(mkdir, SECCOMP_RET_ERRNO);
    OK(mkdir("directory", 0700));
    FAILS(access("directory", F_OK), ENOENT);
}

TEST(strictest_action_wins) {
    FILTER(getsid, SECCOMP_RET_LOG);
    OK(getsid(0));
    FILTER(getsid, SECCOMP_RET_TRACE);
    FAILS(getsid(0), ENOSYS);
    FILTER(getsid, SECCOMP_RET_ERRNO | EDOM);
    FILTER(getsid, SECCOMP_RET_USER_NOTIF);
    FAILS(getsid(0), EDOM);
    KILLED_BY(SIGSYS, FILTER(getsid, SECCOMP_RET_KILL_PROCESS); FILTER(getsid, SECCOMP_RET_ERRNO); getsid(0));
    KILLED_BY(SIGSYS, FILTER(getsid, 0x10000); getsid(0));
}

static volatile int traps;

static void emulate_getppid(int signal, siginfo_t *info, void *context) {
    greg_t *regs = ((ucontext_t *)context)->uc_mcontext.gregs;
    ASSERT(signal == SIGSYS && info->si_code == 1 && info->si_errno == 77 && info->si_arch == AUDIT_ARCH_X86_64);
    ASSERT(info->si_syscall == SYS_getppid && regs[REG_RAX] == SYS_getppid && regs[REG_RDI] == 5);
    EQUAL(info->si_call_addr, regs[REG_RIP]);
    regs[REG_RAX] = 1000 + traps++;
}

TEST(trap_lets_a_handler_emulate_the_syscall) {
    FILTER(getppid, SECCOMP_RET_TRAP | 77);
    KILLED_BY(SIGSYS, signal(SIGSYS, SIG_IGN); getppid());
    OK(sigaction(SIGSYS, &(struct sigaction){.sa_sigaction = emulate_getppid, .sa_flags = SA_SIGINFO}, NULL));
    for (int i = 0; i < 100; i++) EQUAL(syscall(SYS_getppid, 5), 1000 + i);
}

extern char after_getsid[];

__attribute__((noinline, noclone)) static long own_getsid(void) {
    long result;
    __asm__ volatile("mov $124, %%eax; syscall; after_getsid: nop" : "=a"(result) : "D"(0) : "rcx", "r11", "memory");
    return result;
}

TEST(filter_sees_the_address_of_the_syscall) {
    EQUAL(INSTALL(0, LOAD(instruction_pointer), BPF_JUMP(BPF_JMP | BPF_JEQ, (uintptr_t)after_getsid, 0, 1),
                  RETURN(SECCOMP_RET_ERRNO | EDOM), ALLOW), 0);
    for (int i = 0; i < 100; i++) EQUAL(own_getsid(), -EDOM);
    OK(getsid(0));
}

TEST(frequent_syscalls_are_filtered_too) {
    const long numbers[] = {SYS_getpid, SYS_getppid, SYS_gettid};
    for (int i = 0; i < 999; i++) OK(syscall(numbers[i % 3]));
    const int error = SECCOMP_RET_ERRNO | EDOM;
    EQUAL(INSTALL(0, LOAD(nr), ON(getpid, error), ON(getppid, error), ON(gettid, error), ALLOW), 0);
    for (int i = 0; i < 999; i++) FAILS(syscall(numbers[i % 3]), EDOM);
}

TEST(calls_of_the_vdso_need_no_rule) {
    struct timespec now;
    EQUAL(INSTALL(0, LOAD(nr), ON(exit_group, SECCOMP_RET_ALLOW), ON(write, SECCOMP_RET_ALLOW),
                  RETURN(SECCOMP_RET_ERRNO | EDOM)), 0);
    OK(clock_gettime(CLOCK_MONOTONIC_COARSE, &now));
    OK(clock_getres(CLOCK_MONOTONIC, &now));
    OK(time(NULL));
    OK(getcpu(&(unsigned){0}, NULL));
    FAILS(clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now), EDOM);
}

// Linux's vDSO makes a syscall for these if the host's clock source requires one.
POLLUX_TEST(precise_clocks_need_no_rule) {
    EQUAL(INSTALL(0, LOAD(nr), ON(exit_group, SECCOMP_RET_ALLOW), RETURN(SECCOMP_RET_KILL_PROCESS)), 0);
    OK(clock_gettime(CLOCK_BOOTTIME, &(struct timespec){0}));
    OK(clock_gettime(CLOCK_REALTIME, &(struct timespec){0}));
    OK(gettimeofday(&(struct timeval){0}, NULL));
}

static int ends[2];

static void call_getsid(void) {
    OK(read(ends[0], &(char){0}, 1));
    getsid(0);
    FAIL("the thread has survived");
}

TEST(kill_ends_the_thread_or_the_process) {
    OK(pipe(ends));
    OK(write(ends[1], "xx", 2));
    pthread_t thread;
    FILTER(getsid, SECCOMP_RET_KILL_THREAD);
    EQUAL(pthread_create(&thread, NULL, thread_main, call_getsid), 0);
    EQUAL(pthread_join(thread, NULL), 0);
    KILLED_BY(SIGSYS, getsid(0));
    KILLED_BY(SIGSYS, FILTER(getsid, SECCOMP_RET_KILL_PROCESS); pthread_create(&thread, NULL, thread_main, call_getsid);
              pause());
}

static void read_twice(void) {
    EQUAL(read(ends[0], &(char){0}, 1), 1);
    FAILS(read(ends[0], &(char){0}, 1), EDOM);
    EQUAL(prctl(PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0), 1);
}

TEST(tsync_reaches_other_threads_but_not_their_blocked_syscalls) {
    OK(pipe(ends));
    pthread_t thread = start_blocked_thread(read_twice);
    OK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    EQUAL(INSTALL(SECCOMP_FILTER_FLAG_TSYNC, LOAD(nr), ON(read, SECCOMP_RET_ERRNO | EDOM), ALLOW), 0);
    OK(write(ends[1], "xx", 2));
    EQUAL(pthread_join(thread, NULL), 0);
}

static void install_own_filter(void) {
    FILTER(getsid, SECCOMP_RET_ERRNO | EDOM);
    pause();
}

TEST(tsync_names_a_thread_with_another_filter) {
    start_blocked_thread(install_own_filter);
    EQUAL(INSTALL(SECCOMP_FILTER_FLAG_TSYNC, RETURN(SECCOMP_RET_KILL_PROCESS)), started_thread);
    FAILS(INSTALL(SECCOMP_FILTER_FLAG_TSYNC | SECCOMP_FILTER_FLAG_TSYNC_ESRCH, ALLOW), ESRCH);
    OK(getsid(0));
}

// The rules of a search server: one architecture, no x32 syscalls, and no new processes.
TEST(server_can_forbid_new_processes) {
    const int denied = SECCOMP_RET_ERRNO | EACCES;
    become_user();
    OK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    EQUAL(INSTALL(SECCOMP_FILTER_FLAG_TSYNC, LOAD(arch), BPF_JUMP(BPF_JMP | BPF_JEQ, AUDIT_ARCH_X86_64, 1, 0),
                  RETURN(denied), LOAD(nr), BPF_JUMP(BPF_JMP | BPF_JGT, 0x3fffffff, 0, 1), RETURN(denied),
                  ON(fork, denied), ON(vfork, denied), ON(execve, denied), ON(execveat, denied), ALLOW), 0);
    FAILS(syscall(SYS_fork), EACCES);
    FAILS(execl("/proc/self/exe", "test", NULL), EACCES);
    FAILS(syscall(0x40000000 | SYS_getpid), EACCES);
    FAILS(syscall(-1), EACCES);
}

TEST(filter_survives_fork_and_exec) {
    FILTER(getsid, SECCOMP_RET_ERRNO | EDOM);
    EQUAL(wait_status(CHILD(OK(execl("/proc/self/exe", "test", "--run", "after_exec_getsid_fails", NULL)))), 0);
}

TEST(after_exec_getsid_fails) { FAILS(getsid(0), EDOM); }
