// Checks what a shell cannot: the effects of kernel parameters, and the IDs and sockets of several containers.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/inotify.h>
#include <sys/msg.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) \
    if (!(condition)) exit((printf("line %d: %s (errno %d)\n", __LINE__, #condition, errno), 99))
#define FAILS(call, error) CHECK((call) == -1 && errno == (error))

static void check_sysctls(void) {
    struct sockaddr_in address = {AF_INET, htons(80)};
    socklen_t size = sizeof address;
    int server = socket(AF_INET, SOCK_STREAM, 0);
    FAILS(bind(server, (void *)&address, size), EACCES);
    CHECK(listen(server, 100) == 0 && getsockname(server, (void *)&address, &size) == 0);
    CHECK(ntohs(address.sin_port) == 40000);
    int idle;
    size = sizeof idle;
    CHECK(getsockopt(server, SOL_TCP, TCP_KEEPIDLE, &idle, &size) == 0 && idle == 600);

    struct sockaddr_in6 loopback = {AF_INET6, htons(2000), 0, IN6ADDR_LOOPBACK_INIT};
    FAILS(bind(socket(AF_INET6, SOCK_STREAM, 0), (void *)&loopback, sizeof loopback), EADDRNOTAVAIL);

    struct sockaddr_un name = {AF_UNIX, "/tmp/socket"};
    server = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(bind(server, (void *)&name, sizeof name) == 0 && listen(server, 100) == 0);
    int queued = 0;
    while (connect(socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0), (void *)&name, sizeof name) == 0) queued++;
    CHECK(queued == 2);

    long message[3] = {1};
    int queue = msgget(IPC_PRIVATE, 0600);
    CHECK(msgsnd(queue, message, 10, 0) == 0 && semget(IPC_PRIVATE, 3, 0600) >= 0 && shmget(IPC_PRIVATE, 8192, 0600) >= 0);
    FAILS(msgsnd(queue, message, 11, 0), EINVAL);
    FAILS(semget(IPC_PRIVATE, 4, 0600), EINVAL);
    FAILS(shmget(IPC_PRIVATE, 8193, 0600), EINVAL);
}

static pthread_mutex_t robust;

static void *run_thread(void *unused) {
    char path[64];
    sprintf(path, "/proc/1/task/%d/status", gettid());
    CHECK(gettid() == 2 && access(path, R_OK) == 0 && pthread_mutex_lock(&robust) == 0);
    return unused;
}

// The first process of any container sees the IDs that Linux gives it in a new PID namespace.
static void check_ids(void) {
    CHECK(getpid() == 1 && gettid() == 1 && getppid() == 0 && getpgrp() == 1 && getsid(1) == 1);
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
    pthread_mutexattr_setprotocol(&attributes, PTHREAD_PRIO_INHERIT);
    pthread_mutex_init(&robust, &attributes);
    pthread_t thread;
    CHECK(pthread_create(&thread, 0, run_thread, 0) == 0 && pthread_join(thread, 0) == 0);
    CHECK(pthread_mutex_lock(&robust) == EOWNERDEAD);

    sigset_t signals;
    sigfillset(&signals);
    sigprocmask(SIG_BLOCK, &signals, 0);
    pid_t child = fork();
    if (child == 0) {
        CHECK(getpid() == 3 && getppid() == 1 && setpgid(0, 0) == 0 && kill(1, SIGUSR1) == 0);
        for (;;) pause();
    }
    siginfo_t info;
    clockid_t clock;
    struct rlimit limit;
    CHECK(child == 3 && sigwaitinfo(&signals, &info) == SIGUSR1 && info.si_pid == 3 && getpgid(3) == 3);
    CHECK(clock_getcpuclockid(3, &clock) == 0 && prlimit(3, RLIMIT_NOFILE, 0, &limit) == 0);
    CHECK(setpriority(PRIO_PGRP, 3, 5) == 0 && getpriority(PRIO_PROCESS, 3) == 5 && syscall(SYS_pidfd_open, 3, 0) >= 0);
    CHECK(raise(SIGUSR2) == 0 && sigwaitinfo(&signals, &info) == SIGUSR2 && info.si_pid == 1);
    CHECK(kill(-1, SIGKILL) == 0 && waitpid(-3, 0, 0) == 3);
    FAILS(kill(-1, 0), ESRCH);
    for (int container = 1; container < 4; container++) FAILS(kill((container << 22) + 1, 0), ESRCH);
}

// Sees the client's file, lock and connection through another mount of the same volume.
static void serve(void) {
    int events = inotify_init();
    CHECK(inotify_add_watch(events, "/server", IN_CLOSE_WRITE) >= 0);
    struct sockaddr_un name = {AF_UNIX, "/server/socket"};
    int server = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(bind(server, (void *)&name, sizeof name) == 0 && listen(server, 1) == 0);
    int connection = accept(server, 0, 0);
    struct ucred peer;
    socklen_t size = sizeof peer;
    CHECK(getsockopt(connection, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.pid == 0);
    char event[256];
    CHECK(read(events, event, sizeof event) > 0 && strcmp(((struct inotify_event *)event)->name, "written") == 0);
    struct flock lock = {F_WRLCK};
    CHECK(fcntl(open("/server/locked", O_RDWR), F_GETLK, &lock) == 0 && lock.l_type == F_WRLCK && lock.l_pid == 0);
}

static void connect_to_server(void) {
    struct sockaddr_un name = {AF_UNIX, "/client/socket"};
    int client = socket(AF_UNIX, SOCK_STREAM, 0);
    while (connect(client, (void *)&name, sizeof name) != 0) usleep(10000);
    struct flock lock = {F_WRLCK};
    CHECK(fcntl(open("/client/locked", O_RDWR | O_CREAT, 0600), F_SETLK, &lock) == 0);
    close(creat("/client/written", 0600));
    char byte;
    CHECK(read(client, &byte, 1) == 0);
}

int main(int count, char **args) {
    CHECK(count == 2);
    if (strcmp(args[1], "sysctls") == 0) {
        check_sysctls();
    } else {
        check_ids();
        strcmp(args[1], "server") == 0 ? serve() : connect_to_server();
    }
}
