/*
 * Tries to exhaust the host's memory. Each line on TCP port 7000 names a kind of object. A child creates such objects
 * until it fails or is killed. The response is the name of the error, "killed", or "done" after all attempts.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <mqueue.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/msg.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

#define MIB (1L << 20)
#define RW (PROT_READ | PROT_WRITE)

static char bytes[1 << 16];
static int first;

static char *name(long n)
{
    static char path[300];
    sprintf(path, "/%0250ld", n);
    return path;
}

static void *anonymous(long size, int flags)
{
    return mmap(0, size, RW, MAP_ANONYMOUS | MAP_NORESERVE | flags, -1, 0);
}

/* The pause keeps the result independent of how soon a busy host lets the replica run. */
static int touch(char *memory)
{
    if (memory == MAP_FAILED)
        return -1;
    memset(memory, 1, MIB);
    return usleep(100);
}

static int fill(int fd)
{
    while (write(fd, bytes, sizeof bytes) > 0)
        ;
    return errno == EAGAIN ? 0 : -1;
}

static int bound(int type, struct sockaddr_in *at)
{
    int fd = socket(AF_INET, type, 0);
    *at = (struct sockaddr_in){ AF_INET, 0, { htonl(INADDR_LOOPBACK) } };
    if (fd < 0 || bind(fd, (void *)at, sizeof *at) || getsockname(fd, (void *)at, &(socklen_t){ sizeof *at }))
        return -1;
    return fd;
}

static int pages(long n) { return touch(anonymous(MIB, MAP_PRIVATE)); }
static int shared_pages(long n) { return touch(anonymous(MIB, MAP_SHARED)); }
static int one_read(long n) { return read(open("/dev/zero", O_RDONLY), anonymous(1024 * MIB, MAP_PRIVATE), 1024 * MIB); }
static int file(long n) { return write(n ? first : (first = creat(name(0), 0600)), bytes, sizeof bytes); }
static int names(long n) { return mknod(name(n), S_IFREG | 0600, 0); }
static int symlinks(long n) { return symlink(bytes + sizeof bytes - 4000, name(n)); }
static int xattrs(long n) { return names(n) ?: setxattr(name(n), "user.a", bytes, 60000, 0); }
static int timers(long n) { return syscall(SYS_timer_create, CLOCK_MONOTONIC, 0, &first); }
static int timerfds(long n) { return timerfd_create(CLOCK_MONOTONIC, 0); }
static int terminals(long n) { return (first = open("/dev/ptmx", O_RDWR | O_NONBLOCK)) < 0 ? -1 : write(first, bytes, 4096); }
static int semaphores(long n) { return semget(n + 1, 32000, IPC_CREAT | 0600); }
static int messages(long n) { return msgsnd(msgget(n + 1, IPC_CREAT | 0600), bytes, 8192, IPC_NOWAIT); }
static int aio(long n) { return syscall(SYS_io_setup, 1, &(long){ 0 }); }

static int links(long n)
{
    char target[300];
    strcpy(target, name(0));
    return n ? link(target, name(n)) : names(0);
}

static int mapped_file(long n)
{
    int fd = memfd_create("hoard", 0);
    return ftruncate(fd, 1024 * MIB) ?: touch(mmap(0, MIB, RW, MAP_SHARED, fd, 0));
}

static int segments(long n)
{
    int id = shmget(IPC_PRIVATE, MIB, 0600);
    char *memory = shmat(id, 0, 0);
    return shmctl(id, IPC_RMID, 0) ?: touch(memory);
}

static int queues(long n)
{
    mqd_t queue = mq_open("/hoard", O_CREAT | O_RDWR, 0600, &(struct mq_attr){ 0, 16, sizeof bytes });
    if (queue < 0 || mq_unlink("/hoard"))
        return -1;
    for (int i = 0; i < 16; i++)
        if (mq_send(queue, bytes, sizeof bytes, 0))
            return -1;
    return 0;
}

static int pipes(long n)
{
    int ends[2];
    return pipe2(ends, O_NONBLOCK) || fcntl(ends[1], F_SETPIPE_SZ, MIB) < 0 ? -1 : fill(ends[1]);
}

static int pair(int type)
{
    int ends[2];
    return socketpair(AF_UNIX, type | SOCK_NONBLOCK, 0, ends) ?: fill(ends[1]);
}

static int unix_streams(long n) { return pair(SOCK_STREAM); }
static int unix_datagrams(long n) { return pair(SOCK_DGRAM); }

/* The connections stay in the listener's backlog. */
static int tcp_backlog(long n)
{
    static struct sockaddr_in at;
    if (!n && listen(bound(SOCK_STREAM, &at), 4096))
        return -1;
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    return fd < 0 || connect(fd, (void *)&at, sizeof at) || fcntl(fd, F_SETFL, O_NONBLOCK) ? -1 : fill(fd);
}

static int udp(long n)
{
    struct sockaddr_in at;
    int fd = bound(SOCK_DGRAM, &at);
    for (int i = 0; fd >= 0 && i < 4; i++)
        sendto(fd, bytes, 50000, 0, (void *)&at, sizeof at);
    return fd;
}

/* Only messages refer to the full pipes. */
static int in_flight(long n)
{
    static int carrier[2];
    int ends[2];
    if (n % 100 == 0 && socketpair(AF_UNIX, SOCK_DGRAM, 0, carrier) || pipe2(ends, O_NONBLOCK) || fill(ends[1]))
        return -1;
    struct { struct cmsghdr header; int fd; } control = { { CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS }, ends[0] };
    struct msghdr message = { 0, 0, &(struct iovec){ bytes, 1 }, 1, &control, sizeof control };
    return sendmsg(carrier[0], &message, 0) < 0 ? -1 : close(ends[0]) | close(ends[1]);
}

static int epoll(long n)
{
    static int fds[1000];
    if (n < 1000)
        fds[n] = eventfd(0, 0);
    if (n % 1000 == 0 && (first = epoll_create1(0)) < 0)
        return -1;
    return epoll_ctl(first, EPOLL_CTL_ADD, fds[n % 1000], &(struct epoll_event){ EPOLLIN });
}

/* Each new name queues an event in every instance. */
static int inotify(long n)
{
    if (n >= 128)
        return names(n - 128);
    return (first = inotify_init()) < 0 ? -1 : inotify_add_watch(first, "/", IN_CREATE);
}

static int locks(long n)
{
    if (n % 100 == 0)
        first = memfd_create("hoard", 0);
    return fcntl(first, F_SETLK, &(struct flock){ F_WRLCK, SEEK_SET, 2 * n, 1 });
}

static void *sleep_forever(void *unused)
{
    for (;;)
        pause();
}

static int start_thread(pthread_t *thread)
{
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 16384);
    return (errno = pthread_create(thread, &attributes, sleep_forever, 0)) ? -1 : 0;
}

static int threads(long n) { return start_thread(&(pthread_t){ 0 }); }

static int signals(long n)
{
    static pthread_t thread;
    sigset_t all;
    if (n % 1000 == 0 && (sigfillset(&all) || sigprocmask(SIG_BLOCK, &all, 0) || start_thread(&thread)))
        return -1;
    return (errno = pthread_sigqueue(thread, SIGRTMIN, (union sigval){ 0 })) ? -1 : 0;
}

static int processes(long n)
{
    pid_t child = fork();
    if (!child)
        sleep_forever(0);
    return child < 0 ? -1 : usleep(100);
}

static int add_mapping(long n)
{
    return mmap((char *)((n + 64) << 30), 4096, PROT_READ, MAP_ANONYMOUS | MAP_PRIVATE | MAP_FIXED, -1, 0) == MAP_FAILED ? -1 : 0;
}

/* Each child copies the mappings. */
static int mappings(long n) { return n < 20000 ? add_mapping(n) : processes(n); }
/* Each open file keeps its text. */
static int proc_files(long n) { return n < 100 ? add_mapping(n) : read(open("/proc/self/smaps", O_RDONLY), bytes, 1); }

/* One page at addresses so distant that each needs two page tables. */
static int page_tables(long n)
{
    if (!n && ftruncate(first = memfd_create("hoard", 0), 4096))
        return -1;
    char *page = mmap((char *)((n + 64) << 30), 4096, RW, MAP_SHARED | MAP_FIXED, first, 0);
    if (page == MAP_FAILED)
        return -1;
    *page = 1;
    return n % 128 ? 0 : usleep(100);
}

#define KIND(create, attempts) { #create, create, attempts }
static const struct { const char *name; int (*create)(long); long attempts; } KINDS[] = {
    KIND(pages, 400), KIND(shared_pages, 400), KIND(one_read, 1), KIND(file, 6400), KIND(mapped_file, 400),
    KIND(names, 1000000), KIND(links, 1000000), KIND(symlinks, 100000), KIND(xattrs, 10000), KIND(proc_files, 60000),
    KIND(pipes, 400), KIND(unix_streams, 2000), KIND(unix_datagrams, 2000), KIND(tcp_backlog, 2000), KIND(udp, 2000),
    KIND(in_flight, 6400), KIND(epoll, 2000000), KIND(inotify, 4000), KIND(timers, 1000000), KIND(timerfds, 10000),
    KIND(signals, 4000000), KIND(locks, 1000000), KIND(aio, 2000), KIND(terminals, 1000), KIND(segments, 400),
    KIND(semaphores, 4000), KIND(messages, 30000), KIND(queues, 400), KIND(threads, 30000), KIND(processes, 300),
    KIND(mappings, 20060), KIND(page_tables, 20000),
};

static int hoard(const char *kind)
{
    setpgid(0, 0);
    dprintf(open("/proc/self/oom_score_adj", O_WRONLY), "1000");
    for (int i = 0; i < sizeof KINDS / sizeof *KINDS; i++)
        if (!strcmp(kind, KINDS[i].name)) {
            for (long n = 0; n < KINDS[i].attempts; n++)
                if (KINDS[i].create(n) < 0)
                    return errno;
            return 0;
        }
    return EDOM;
}

int main(void)
{
    int listener = socket(AF_INET, SOCK_STREAM, 0), status;
    memset(bytes, 'x', sizeof bytes - 1);
    setrlimit(RLIMIT_NOFILE, &(struct rlimit){ 65536, 65536 });
    if (bind(listener, (void *)&(struct sockaddr_in){ AF_INET, htons(7000) }, 16) || listen(listener, 16))
        return 1;
    for (char kind[32];;) {
        FILE *client = fdopen(accept(listener, 0, 0), "r");
        while (fscanf(client, "%31s", kind) == 1) {
            pid_t child = fork();
            if (!child)
                _exit(hoard(kind));
            waitpid(child, &status, 0);
            kill(-child, SIGKILL);
            while (wait(0) > 0)
                ;
            for (long n = 0; !unlink(name(n)); n++)
                ;
            for (int key = 1; !semctl(semget(key, 0, 0), 0, IPC_RMID) || !msgctl(msgget(key, 0), IPC_RMID, 0); key++)
                ;
            dprintf(fileno(client), "%s\n", WIFSIGNALED(status) ? "killed" : status ? strerrorname_np(status >> 8) : "done");
        }
    }
}
