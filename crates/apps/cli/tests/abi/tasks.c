// Processes, signals, timers and credentials.
#include "test.h"
#include <linux/capability.h>
#include <sys/fsuid.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/timerfd.h>

static sigset_t block(int signal) {
    sigset_t set;
    sigemptyset(&set), sigaddset(&set, signal);
    OK(sigprocmask(SIG_BLOCK, &set, NULL));
    return set;
}

TEST(sigkill_arrives_when_the_queue_is_full) {
    block(SIGRTMIN);
    OK(setrlimit(RLIMIT_SIGPENDING, &(struct rlimit){8, 8}));
    pid_t child = CHILD(pause());
    int queued = 0;
    while (!sigqueue(child, SIGRTMIN, (union sigval){0})) BETWEEN(++queued, 1, 8);
    EQUAL(errno, EAGAIN);
    OK(kill(child, SIGKILL));
    EQUAL(wait_status(child), SIGKILL);
}

TEST(sigkill_ends_a_stopped_process) {
    pid_t child = CHILD(raise(SIGSTOP));
    int status;
    OK(waitpid(child, &status, WUNTRACED));
    ASSERT(WIFSTOPPED(status));
    OK(kill(child, SIGKILL));
    EQUAL(wait_status(child), SIGKILL);
}

static int signal_fd;

static void read_signal(void) {
    struct signalfd_siginfo info;
    EQUAL(read(signal_fd, &info, sizeof info), sizeof info);
    EQUAL(info.ssi_signo, SIGUSR1);
}

TEST(signalfd_wakes_another_thread) {
    sigset_t set = block(SIGUSR1);
    signal_fd = OK(signalfd(-1, &set, 0));
    pthread_t reader = start_blocked_thread(read_signal);
    OK(kill(getpid(), SIGUSR1));
    EQUAL(pthread_join(reader, NULL), 0);
}

TEST(timers_count_overruns) {
    sigset_t set = block(SIGRTMIN);
    struct itimerspec every_ms = {{0, 1000000}, {0, 1000000}};
    timer_t timer;
    OK(timer_create(CLOCK_MONOTONIC, &(struct sigevent){.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGRTMIN}, &timer));
    int fd = OK(timerfd_create(CLOCK_MONOTONIC, 0));
    long start = monotonic_ms();
    OK(timer_settime(timer, 0, &every_ms, NULL)), OK(timerfd_settime(fd, 0, &every_ms, NULL));
    usleep(50000);
    siginfo_t info;
    uint64_t expirations;
    OK(sigwaitinfo(&set, &info)), OK(read(fd, &expirations, sizeof expirations));
    BETWEEN(info.si_overrun, 40, monotonic_ms() - start + 1);
    BETWEEN(expirations, 40, monotonic_ms() - start + 1);
}

TEST(parent_death_signal_arrives) {
    OK(prctl(PR_SET_CHILD_SUBREAPER, 1));
    EQUAL(wait_status(CHILD(wait_until_blocked(CHILD(OK(prctl(PR_SET_PDEATHSIG, SIGTERM)); pause())))), 0);
    EQUAL(wait_status(-1), SIGTERM);
}

TEST(saved_user_id_restores_privileges) {
    OK(fchmod(create_file("secret", ""), 0600));
    OK(setresuid(USER, USER, 0));
    FAILS(open("secret", O_RDONLY), EACCES);
    FAILS(setuid(USER + 1), EPERM);
    OK(seteuid(0)), OK(open("secret", O_RDONLY));
    EQUAL(setfsuid(USER), 0);
    FAILS(open("secret", O_RDONLY), EACCES);
}

TEST(capabilities_survive_setuid_on_request) {
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2] = {{1 << CAP_CHOWN, 1 << CAP_CHOWN, 0}};
    int fd = create_file("file", "");
    OK(prctl(PR_CAPBSET_DROP, CAP_KILL));
    EQUAL(prctl(PR_CAPBSET_READ, CAP_KILL), 0);
    OK(prctl(PR_SET_KEEPCAPS, 1));
    become_user();
    FAILS(fchown(fd, USER, USER), EPERM);
    OK(syscall(SYS_capset, &header, sets)), OK(fchown(fd, USER, USER));
    sets[0].permitted |= 1 << CAP_KILL;
    FAILS(syscall(SYS_capset, &header, sets), EPERM);
}

TEST(after_exec_reports_effective_user) { _exit(geteuid() == 0 ? 10 : 11); }

TEST(set_user_id_program_gains_privileges) {
    char buffer[1 << 16];
    int from = OK(open("/proc/self/exe", O_RDONLY)), to = create_file("program", "");
    for (long len; (len = OK(read(from, buffer, sizeof buffer)));) OK(write(to, buffer, len));
    OK(fchmod(to, 04755)), close(to);
    become_user();
    for (int no_new_privileges = 0; no_new_privileges < 2; no_new_privileges++) {
        if (no_new_privileges) OK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
        pid_t child = CHILD(OK(execl("./program", "program", "--run", "after_exec_reports_effective_user", NULL)));
        EQUAL(WEXITSTATUS(wait_status(child)), 10 + no_new_privileges);
    }
}

TEST(unknown_requests_are_refused) {
    FAILS(prctl(12345), EINVAL);
    FAILS(timerfd_create(CLOCK_MONOTONIC, 1), EINVAL);
    FAILS(waitpid(-1, NULL, 1 << 20), EINVAL);
    FAILS(syscall(SYS_getrandom, NULL, 0, 1 << 8), EINVAL);
}

TEST(a_broken_pipe_names_the_writer_as_the_sender) {
    int ends[2];
    sigset_t all;
    siginfo_t info;
    sigfillset(&all);
    OK(sigprocmask(SIG_BLOCK, &all, NULL));
    OK(pipe(ends));
    OK(close(ends[0]));
    FAILS(write(ends[1], "x", 1), EPIPE);
    EQUAL(sigwaitinfo(&all, &info), SIGPIPE);
    ASSERT(info.si_code == SI_USER && info.si_pid == getpid());
}

TEST(processes_can_share_descriptors_and_directories) {
    int ends[2];
    char byte;
    OK(pipe2(ends, O_NONBLOCK));
    OK(mkdir("below", 0700));
    pid_t child = OK(syscall(SYS_clone, CLONE_FILES | CLONE_FS | SIGCHLD, 0, 0, 0, 0));
    if (!child) {
        OK(close(ends[1]));
        EQUAL(read(ends[0], &byte, 1), 0);
        OK(dup2(create_file("file", "text"), 99));
        umask(0123);
        _exit(chdir("below"));
    }
    EQUAL(wait_status(child), 0);
    EQUAL(pread(99, &byte, 1, 0), 1);
    EQUAL(umask(0), 0123);
    OK(access("../file", F_OK));
    // `execve` closes descriptors only in its own copy.
    OK(fcntl(99, F_SETFD, FD_CLOEXEC));
    if (!(child = OK(syscall(SYS_clone, CLONE_FILES | SIGCHLD, 0, 0, 0, 0)))) _exit(execl("/proc/self/exe", "test", "none", NULL));
    EQUAL(wait_status(child), 0);
    OK(close(99));
}

TEST(sharing_directories_prevents_set_id) {
    struct stat file;
    int from = OK(open("/proc/self/exe", O_RDONLY)), to = create_file("set-id", "");
    OK(fstat(from, &file));
    EQUAL(write(to, OK(mmap(0, file.st_size, PROT_READ, MAP_PRIVATE, from, 0)), file.st_size), file.st_size);
    OK(fchmod(to, 04755));
    OK(close(to));
    become_user();
    for (int unshares = 0; unshares < 2; unshares++) {
        pid_t child = OK(syscall(SYS_clone, CLONE_FS | SIGCHLD, 0, 0, 0, 0));
        if (!child) {
            if (unshares) OK(syscall(SYS_unshare, CLONE_FS));
            OK(execl("set-id", "test", "--run", "after_exec_exit_if_root", NULL));
        }
        EQUAL(wait_status(child) >> 8, unshares * 7);
    }
}

TEST(after_exec_exit_if_root) { _exit(geteuid() ? 0 : 7); }
