//! Differential cases for behaviour that the suites in `tests/suites` depend on.

/// Declarations that these cases need in addition to the common prelude.
pub(crate) const PRELUDE: &str = r#"
#include <pty.h>
#include <sys/resource.h>
#include <sys/sem.h>
static char room[256];
static int ends[2], status;
static int ready(int fd, int ms) { struct pollfd it = { fd, POLLIN }; poll(&it, 1, ms); return it.revents; }
static void *take_byte(void *none) { read(ends[0], room, 1); _exit(0); }
static void *lock(void *mutex) { return (void *)(long)pthread_mutex_lock(mutex); }
static void *begin_again(void *none) { execle("link", "link", NULL, (char *[]){ "AGAIN=1", 0 }); }
__attribute__((constructor)) static void again(void)
{
    if (getenv("AGAIN"))
        say(gettid() == getpid()), readlink("/proc/self/exe", room, 255), puts(basename(room)), exit(0);
}
static void *read_name(void *none)
{
    prctl(PR_SET_NAME, "two"), sprintf(room, "/proc/self/task/%d/comm", gettid());
    say(read(open(room, O_RDONLY), room, 99));
}
#define IN_CHILD(...) if (!fork()) { __VA_ARGS__; _exit(0); } wait(&status), say(status)
"#;

pub(crate) const CASES: &[(&str, &str)] = &[
    (
        "a pseudo-terminal edits lines, signals its session, and hangs up",
        r#"
        int master, slave;
        struct termios modes;
        say(openpty(&master, &slave, 0, 0, 0));
        say(strcmp(ttyname(slave), ptsname(master)));
        say((tcgetattr(slave, &modes), modes.c_lflag));
        say(tcgetpgrp(slave));
        write(master, "ax\177b\rc\4\4", 8);
        for (int i = 0; i < 3; i++)
            say(read(slave, room, 9));
        for (int i = 0; i < 9; i++)
            say((read(master, room, 1), room[0]));
        IN_CHILD(setsid(); say(open("/dev/tty", O_RDWR)); say(ioctl(slave, TIOCSCTTY, 0));
            say(tcgetpgrp(open("/dev/tty", O_RDWR)) == getpid());
            signal(SIGINT, SIG_DFL); write(master, "\3", 1); pause());
        close(master);
        say(read(slave, room, 1));
        say(write(slave, room, 1));
        openpty(&master, &slave, 0, 0, 0), close(slave);
        say(read(master, room, 1));
        say(ready(master, 0));
        "#,
    ),
    (
        "a process is signalled and waited for through a pidfd",
        r#"
        int fd;
        siginfo_t info;
        if (!syscall(SYS_clone, CLONE_PIDFD | SIGCHLD, 0, &fd, 0, 0))
            pause();
        say(ready(fd, 0));
        say(syscall(SYS_pidfd_send_signal, fd, SIGKILL, 0, 0));
        say(ready(fd, -1));
        say((waitid(3, fd, &info, WEXITED), info.si_status));
        say(syscall(SYS_pidfd_send_signal, fd, SIGKILL, 0, 0));
        "#,
    ),
    (
        "semop is atomic, SEM_UNDO works, and IPC_RMID wakes waiters",
        r#"
        int id = semget(IPC_PRIVATE, 2, 0600);
        say(semop(id, (struct sembuf[]){ { 0, 1 }, { 1, -1, IPC_NOWAIT } }, 2));
        IN_CHILD(semop(id, &(struct sembuf){ 0, 3, SEM_UNDO }, 1); say(semctl(id, 0, GETVAL)));
        say(semctl(id, 0, GETVAL));
        if (!fork())
            say(semop(id, &(struct sembuf){ 1, -1 }, 1)), _exit(0);
        while (!semctl(id, 1, GETNCNT))
            sched_yield();
        semctl(id, 0, IPC_RMID), wait(0);
        "#,
    ),
    (
        "opening a FIFO waits for its other end",
        r#"
        mkfifo("fifo", 0600);
        int fd = open("fifo", O_RDONLY | O_NONBLOCK);
        say(ready(fd, 0)), close(fd);
        if (!fork())
            write(open("fifo", O_WRONLY), "abc", 3), _exit(0);
        say(read(open("fifo", O_RDONLY), room, 9)), wait(0);
        "#,
    ),
    (
        "ppoll restores the signal mask, and select updates its timeout",
        r#"
        sigset_t set;
        struct timeval left = { 0, 1000 };
        sigfillset(&set), ppoll(0, 0, &(struct timespec){ 0 }, &set), sigprocmask(SIG_BLOCK, 0, &set);
        say(sigismember(&set, SIGUSR2));
        say((select(0, 0, 0, 0, &left), left.tv_usec));
        "#,
    ),
    (
        "a timer expires at an absolute CLOCK_REALTIME time",
        r#"
        timer_t timer;
        struct itimerspec when = { 0 };
        clock_gettime(CLOCK_REALTIME, &when.it_value);
        IN_CHILD(timer_create(CLOCK_REALTIME, 0, &timer); timer_settime(timer, TIMER_ABSTIME, &when, 0); sleep(60));
        "#,
    ),
    (
        "no thread of a stopped process runs",
        r#"
        pthread_t other;
        pipe(ends);
        int child = fork();
        if (!child)
            pthread_create(&other, 0, take_byte, 0), sched_yield(), raise(SIGSTOP), pause();
        waitpid(child, 0, WUNTRACED), write(ends[1], "a", 1), sched_yield();
        say(ready(ends[0], 0));
        kill(child, SIGCONT), wait(0);
        "#,
    ),
    (
        "a priority-inheritance mutex is passed to its waiter",
        r#"
        pthread_mutexattr_t how;
        pthread_mutex_t mutex;
        pthread_t other;
        void *said;
        pthread_mutexattr_init(&how), pthread_mutexattr_setprotocol(&how, PTHREAD_PRIO_INHERIT);
        say(pthread_mutex_init(&mutex, &how));
        lock(&mutex), pthread_create(&other, 0, lock, &mutex), sched_yield();
        say(pthread_mutex_unlock(&mutex));
        say((pthread_join(other, &said), said));
        "#,
    ),
    (
        "seals and limits keep a file's size",
        r#"
        int fd = memfd_create("", MFD_ALLOW_SEALING);
        IN_CHILD(setrlimit(RLIMIT_FSIZE, &(struct rlimit){ 5, 5 }); signal(SIGXFSZ, SIG_IGN);
            say(write(fd, room, 9)); say(write(fd, room, 9)));
        say(fcntl(fd, F_ADD_SEALS, F_SEAL_GROW | F_SEAL_WRITE));
        say(ftruncate(fd, 6));
        say(ftruncate(fd, 4));
        say(mmap(0, 4, PROT_WRITE, MAP_SHARED, fd, 0));
        "#,
    ),
    (
        "bytes are spliced from a socket through pipes",
        r#"
        int pair[2], more[2];
        socketpair(AF_UNIX, SOCK_STREAM, 0, pair), pipe(ends), pipe(more), write(pair[0], "abc", 3);
        say(splice(pair[1], 0, ends[1], 0, 9, 0));
        say(tee(ends[0], more[1], 2, 0));
        say(splice(ends[0], 0, pair[1], 0, 9, 0));
        say(splice(ends[0], 0, more[1], 0, 9, SPLICE_F_NONBLOCK));
        "#,
    ),
    (
        "a procfs file is regenerated on read, and a deleted directory accepts no entries",
        r#"
        int fd = open("/proc/self/comm", O_RDONLY);
        prctl(PR_SET_NAME, "more than fifteen letters");
        say(pread(fd, room, 99, 0)), say(room[14]);
        IN_CHILD(mkdir("gone", 0700); chdir("gone"); rmdir("../gone"); say(mkdir("a", 0700));
            say(syscall(SYS_getcwd, room, 99)));
        "#,
    ),
    (
        "a listener accepts only its own address, and keeps a connection after EMFILE",
        r#"
        struct sockaddr_in at = { AF_INET, 0, htonl(INADDR_LOOPBACK) }, other;
        int fd = socket(AF_INET, SOCK_STREAM, 0), len = sizeof at;
        bind(fd, (void *)&at, len), listen(fd, 1), getsockname(fd, (void *)&at, &len);
        other = at, other.sin_addr.s_addr = htonl(INADDR_LOOPBACK + 1);
        say(connect(socket(AF_INET, SOCK_STREAM, 0), (void *)&other, len));
        say(connect(socket(AF_INET, SOCK_STREAM, 0), (void *)&at, len));
        IN_CHILD(setrlimit(RLIMIT_NOFILE, &(struct rlimit){ 0 }); say(accept(fd, 0, 0)));
        say(ready(fd, 60000));
        "#,
    ),
    (
        "IP_PKTINFO reports the destination, and MSG_ERRQUEUE returns no datagram",
        r#"
        struct sockaddr_in at = { AF_INET, 0, htonl(INADDR_LOOPBACK) };
        int fd = socket(AF_INET, SOCK_DGRAM, 0), len = sizeof at, beside[16];
        struct msghdr message = { .msg_control = beside, .msg_controllen = sizeof beside };
        bind(fd, (void *)&at, len), getsockname(fd, (void *)&at, &len), setsockopt(fd, 0, IP_PKTINFO, &len, 4);
        sendto(fd, "a", 1, 0, (void *)&at, len);
        say(recv(fd, room, 1, MSG_ERRQUEUE));
        say((recvmsg(fd, &message, 0), message.msg_controllen));
        for (int i = 0; i < 7; i++)
            say(beside[i]);
        fd = socket(AF_INET, SOCK_DGRAM, 0);
        connect(fd, (void *)&at, len), connect(fd, &(struct sockaddr){ AF_UNSPEC }, len);
        say((getsockname(fd, (void *)&at, &len), at.sin_addr.s_addr));
        "#,
    ),
    (
        "SO_SNDTIMEO limits a write, and a program can change its cmdline",
        r#"
        socketpair(AF_UNIX, SOCK_STREAM, 0, ends);
        setsockopt(ends[0], SOL_SOCKET, SO_SNDTIMEO, &(struct timeval){ 0, 1000 }, 16);
        while (write(ends[0], room, sizeof room) > 0) {}
        say(errno);
        program_invocation_name[0] = 'x';
        say((read(open("/proc/self/cmdline", O_RDONLY), room, 1), room[0]));
        "#,
    ),
    (
        "vfork returns despite a signal, and accept returns after shutdown",
        r#"
        IN_CHILD(signal(SIGUSR1, (void *)getpid); if (!vfork()) kill(getppid(), SIGUSR1), _exit(0); wait(0));
        int fd = socket(AF_INET, SOCK_STREAM, 0);
        listen(fd, 1);
        if (!fork())
            shutdown(fd, SHUT_RDWR), _exit(0);
        say(accept(fd, 0, 0)), wait(0);
        "#,
    ),
    (
        "execve of a symlink from a second thread sets the TID and /proc/self/exe",
        r#"
        pthread_t other;
        symlink("/proc/self/exe", "link");
        IN_CHILD(pthread_create(&other, 0, begin_again, 0); pause());
        "#,
    ),
    (
        "a thread has its own procfs entries, and RLIMIT_NPROC is enforced",
        r#"
        pthread_t other;
        pthread_create(&other, 0, read_name, 0), pthread_join(other, 0);
        IN_CHILD(setuid(7); setrlimit(RLIMIT_NPROC, &(struct rlimit){ 0 }); say(fork()));
        "#,
    ),
];
