/*
 * Syscall test cases. The argument names one; it exits with 0 if the kernel behaves as Linux does. Each runs on the host's
 * kernel and on the native machine, in an empty working directory.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

#define CHECK(holds) ((holds) ? (void)0 : (printf("line %d: %s (errno %d)\n", __LINE__, #holds, errno), exit(1)))
#define FAILS(call, error) CHECK((long)(call) == -1 && errno == (error))

static char big[4 << 20];
/* The descriptor that the second thread blocks on, and another one that its syscall needs. */
static int blocked, other;
static long (*operation)(void), result;
static pthread_t thread;
static volatile pid_t thread_id;

static void *run_operation(void *unused)
{
    thread_id = gettid();
    result = operation();
    return unused;
}

/* Starts `what` in a second thread and returns once that thread sleeps. */
static void block_in(long (*what)(void))
{
    operation = what, thread_id = 0;
    CHECK(pthread_create(&thread, 0, run_operation, 0) == 0);
    /* The native machine reports no state per thread. There the thread runs until it blocks, and sleeping is free. */
    char path[64], stat[256] = "";
    for (int tries = 0; tries < 300 && !strstr(stat, ") S "); tries++) {
        usleep(10000);
        if (!thread_id)
            continue;
        sprintf(path, "/proc/self/task/%d/stat", thread_id);
        int fd = open(path, O_RDONLY);
        CHECK(fd >= 0 && read(fd, stat, sizeof stat - 1) > 0 && close(fd) == 0);
    }
}

static long finish(void)
{
    CHECK(pthread_join(thread, 0) == 0);
    return result;
}

/* Makes `blocked` the number of a new socket, and returns that socket's peer. */
static int reuse_number(void)
{
    int pair[2];
    CHECK(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pair) == 0);
    CHECK(dup2(pair[0], blocked) == blocked && close(pair[0]) == 0);
    return pair[1];
}

/* Makes `blocked` a connected socket, and returns its peer. */
static int connected(void)
{
    int pair[2];
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0);
    blocked = pair[0];
    return pair[1];
}

static int create(const char *name, const char *text)
{
    int fd = open(name, O_RDWR | O_CREAT | O_EXCL, 0644);
    CHECK(fd >= 0 && write(fd, text, strlen(text)) == (long)strlen(text));
    return fd;
}

static int contains(int fd, const char *text)
{
    char found[64] = "";
    return pread(fd, found, sizeof found - 1, 0) >= 0 && strcmp(found, text) == 0;
}

static struct iovec all = { big, sizeof big };
static struct msghdr message = { .msg_iov = &all, .msg_iovlen = 1 };
static struct sockaddr_un address = { AF_UNIX, "listener" };
static struct flock whole = { .l_type = F_WRLCK };

static long do_write(void) { return write(blocked, big, sizeof big); }
static long do_writev(void) { return writev(blocked, &all, 1); }
static long do_send(void) { return send(blocked, big, sizeof big, MSG_NOSIGNAL); }
static long do_sendmsg(void) { return sendmsg(blocked, &message, 0); }
static long do_sendfile(void) { return sendfile(blocked, other, &(off_t){ 0 }, 4); }
static long do_read(void) { return read(blocked, big, 16); }
static long do_readv(void) { return readv(blocked, &all, 1); }
static long do_recv(void) { return recv(blocked, big, 16, 0); }
static long do_recvmsg(void) { return recvmsg(blocked, &message, 0); }
static long do_splice(void) { return splice(blocked, 0, other, 0, 16, 0); }
static long do_accept(void) { return accept(blocked, 0, 0); }
static long do_connect(void) { return connect(blocked, (void *)&address, sizeof address); }
static long do_flock(void) { return flock(blocked, LOCK_EX); }
static long do_setlkw(void) { return fcntl(blocked, F_SETLKW, &whole) < 0 ? -errno : 0; }
static long do_epoll_wait(void) { return epoll_wait(blocked, &(struct epoll_event){ 0 }, 1, -1); }

static void fd_reuse_write(void)
{
    long (*writers[])(void) = { do_write, do_writev, do_send, do_sendmsg, do_sendfile };
    char buffer[65536];
    other = create("source", "data");
    for (int i = 0; i < 5; i++) {
        int first = connected();
        long queued = 0, received = 0, len;
        while ((len = send(blocked, big, 4096, MSG_DONTWAIT)) > 0)
            queued += len;
        block_in(writers[i]);
        int second = reuse_number();
        /* End of file shows that the syscall has released the socket. */
        while ((len = read(first, buffer, sizeof buffer)) > 0)
            received += len;
        FAILS(read(second, buffer, 1), EAGAIN);
        CHECK(finish() == (writers[i] == do_sendfile ? 4 : sizeof big) && received == queued + result);
    }
    /* A server evicts a client, and the next connection gets the number. */
    connected();
    block_in(do_send);
    CHECK(shutdown(blocked, SHUT_RDWR) == 0);
    int next = reuse_number();
    CHECK(finish() < (long)sizeof big);
    FAILS(read(next, buffer, 1), EAGAIN);
}

static void fd_reuse_read(void)
{
    long (*readers[])(void) = { do_read, do_readv, do_recv, do_recvmsg, do_splice };
    int ends[2];
    char buffer[16];
    CHECK(pipe(ends) == 0);
    other = ends[1];
    for (int i = 0; i < 5; i++) {
        int first = connected();
        block_in(readers[i]);
        CHECK(write(reuse_number(), "second", 6) == 6 && write(first, "one", 3) == 3);
        CHECK(finish() == 3 && read(blocked, buffer, 16) == 6 && read(first, buffer, 16) == 0);
    }
    blocked = epoll_create1(0);
    CHECK(read(ends[0], buffer, 16) == 3);
    CHECK(epoll_ctl(blocked, EPOLL_CTL_ADD, ends[0], &(struct epoll_event){ EPOLLIN }) == 0);
    block_in(do_epoll_wait);
    CHECK(close(blocked) == 0 && write(ends[1], "x", 1) == 1 && finish() == 1);
}

static void fd_reuse_accept_connect(void)
{
    int listener = socket(AF_UNIX, SOCK_STREAM, 0), client = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(bind(listener, (void *)&address, sizeof address) == 0 && listen(listener, 0) == 0);
    blocked = dup(listener);
    block_in(do_accept);
    reuse_number();
    CHECK(connect(client, (void *)&address, sizeof address) == 0 && finish() >= 0);

    /* The backlog holds one connection, so the second one waits. */
    blocked = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(do_connect() == 0);
    blocked = socket(AF_UNIX, SOCK_STREAM, 0);
    block_in(do_connect);
    reuse_number();
    CHECK(accept(listener, 0, 0) >= 0 && finish() == 0);
}

static void fd_reuse_lock(void)
{
    int holder = create("locked", ""), unrelated = create("unrelated", "");
    CHECK(flock(holder, LOCK_EX) == 0);
    blocked = open("locked", O_RDWR);
    int copy = dup(blocked);
    block_in(do_flock);
    CHECK(dup2(unrelated, blocked) == blocked && flock(holder, LOCK_UN) == 0 && finish() == 0);
    FAILS(flock(holder, LOCK_EX | LOCK_NB), EWOULDBLOCK);
    CHECK(flock(open("unrelated", O_RDWR), LOCK_EX | LOCK_NB) == 0);

    CHECK(fcntl(holder, F_OFD_SETLK, &whole) == 0);
    blocked = copy;
    block_in(do_setlkw);
    CHECK(dup2(unrelated, blocked) == blocked && close(holder) == 0 && finish() == -EBADF);
}

static void ignore(int signal) { (void)signal; }

static void blocked_file_is_released(void)
{
    char byte;
    int peer = connected();
    CHECK(sigaction(SIGUSR1, &(struct sigaction){ .sa_handler = ignore }, 0) == 0);
    block_in(do_read);
    CHECK(close(blocked) == 0);
    FAILS(recv(peer, &byte, 1, MSG_DONTWAIT), EAGAIN);
    CHECK(pthread_kill(thread, SIGUSR1) == 0 && finish() == -1 && read(peer, &byte, 1) == 0);

    peer = connected();
    if (fork() == 0)
        block_in(do_read), _exit(0);
    CHECK(close(blocked) == 0 && wait(0) > 0 && read(peer, &byte, 1) == 0);
}

static void map_sync(void)
{
    int fd = create("mapped", "data"), both = PROT_READ | PROT_WRITE;
    CHECK(mmap(0, 4096, both, MAP_SHARED_VALIDATE | MAP_POPULATE | MAP_NORESERVE, fd, 0) != MAP_FAILED);
    FAILS(mmap(0, 4096, both, MAP_SHARED_VALIDATE | MAP_SYNC, fd, 0), EOPNOTSUPP);
    FAILS(mmap(0, 4096, both, MAP_SHARED_VALIDATE | 0x200000, fd, 0), EOPNOTSUPP);
    FAILS(mmap(0, 4096, both, MAP_SHARED_VALIDATE | MAP_SYNC, 99, 0), EBADF);
    FAILS(mmap(0, 4096, both, MAP_SHARED_VALIDATE | MAP_ANONYMOUS, -1, 0), EINVAL);
    CHECK(mmap(0, 4096, both, MAP_SHARED | 0x200000, fd, 0) != MAP_FAILED);
}

static void trunc_readonly(void)
{
    int fd = create("kept", "data"), modes[] = { open("kept", O_RDONLY), open("kept", O_ACCMODE) };
    char link[32];
    for (int i = 0; i < 2; i++) {
        FAILS(ftruncate(modes[i], 0), EINVAL);
        FAILS(fallocate(modes[i], FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, 4), EBADF);
        FAILS(write(modes[i], "x", 1), EBADF);
        FAILS(copy_file_range(fd, &(off_t){ 0 }, modes[i], &(off_t){ 2 }, 1, 0), EBADF);
        FAILS(mmap(0, 4096, PROT_WRITE, MAP_SHARED, modes[i], 0), EACCES);
    }
    FAILS(open(".", O_RDONLY | O_TRUNC), EISDIR);
    FAILS(truncate(".", 0), EISDIR);
    CHECK(fchmod(fd, 0444) == 0 && chmod(".", 0755) == 0);
    CHECK(geteuid() != 0 || setuid(4242) == 0);
    sprintf(link, "/proc/self/fd/%d", modes[0]);
    for (int i = 0; i < 2; i++) {
        const char *path = i ? link : "kept";
        CHECK(open(path, O_RDONLY) >= 0);
        FAILS(open(path, O_RDONLY | O_TRUNC), EACCES);
        FAILS(open(path, O_WRONLY), EACCES);
        FAILS(open(path, O_ACCMODE), EACCES);
        FAILS(truncate(path, 0), EACCES);
    }
    CHECK(contains(fd, "data") && ftruncate(fd, 2) == 0 && contains(fd, "da"));
}

static void rwf_append(void)
{
    enum { NOAPPEND = 0x20, UNKNOWN = 1 << 30 };
    int fd = create("log", "12"), appending = open("log", O_WRONLY | O_APPEND);
    struct iovec x = { "x", 1 }, y = { "y", 1 };
    CHECK(lseek(fd, 0, SEEK_SET) == 0);
    CHECK(pwritev2(fd, &x, 1, 0, RWF_APPEND) == 1 && contains(fd, "12x") && lseek(fd, 0, SEEK_CUR) == 0);
    CHECK(pwritev2(fd, &y, 1, -1, RWF_APPEND | RWF_DSYNC) == 1 && lseek(fd, 0, SEEK_CUR) == 4);
    FAILS(pwritev2(fd, &x, 1, 0, UNKNOWN), EOPNOTSUPP);
    FAILS(preadv2(fd, &all, 1, 0, UNKNOWN), EOPNOTSUPP);
    CHECK(contains(fd, "12xy"));
    /* Linux before 6.9 refuses this flag. */
    long written = pwritev2(appending, &y, 1, 0, NOAPPEND);
    CHECK(written == 1 ? contains(fd, "y2xy") : errno == EOPNOTSUPP && contains(fd, "12xy"));
    connected();
    FAILS(preadv2(blocked, &all, 1, -1, RWF_NOWAIT), EAGAIN);
    CHECK(pwritev2(blocked, &all, 1, -1, RWF_NOWAIT) < (long)sizeof big);
}

/* Unlike a forked child, this one has an address space that is no copy of its parent's. */
static void spawned_child(void)
{
    pid_t child;
    int status;
    CHECK(posix_spawn(&child, "/proc/self/exe", NULL, NULL, (char *[]){ "child", "trunc_readonly", NULL }, environ) == 0);
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

#define ACCESS_ACL "system.posix_acl_access"
#define DEFAULT_ACL "system.posix_acl_default"

static int mode_of(const char *path)
{
    struct stat status;
    CHECK(stat(path, &status) == 0);
    return status.st_mode & 07777;
}

static void acls(void)
{
    enum { OWNER = 1, USER = 2, OWNING_GROUP = 4, GROUP = 8, MASK = 16, OTHER = 32, NAMED = 4000 };
    struct { int version; struct { short tag, rights; int id; } entries[6]; } got, acl = { 2,
        { { OWNER, 7, -1 }, { USER, 7, NAMED }, { OWNING_GROUP, 5, -1 }, { GROUP, 0, NAMED }, { MASK, 7, -1 },
          { OTHER, 5, -1 } } };
    umask(077);
    CHECK(chmod(".", 0755) == 0 && mkdir("top", 0700) == 0);
    FAILS(getxattr("top", ACCESS_ACL, &got, sizeof got), ENODATA);
    CHECK(removexattr("top", ACCESS_ACL) == 0);
    FAILS(setxattr("top", ACCESS_ACL, &acl, sizeof acl - 8, 0), EINVAL);
    CHECK(setxattr("top", ACCESS_ACL, &acl, sizeof acl, 0) == 0 && mode_of("top") == 0775);
    CHECK(setxattr("top", DEFAULT_ACL, &acl, sizeof acl, 0) == 0);

    /* A default ACL replaces the umask. */
    CHECK(mkdir("top/sub", 0777) == 0 && mode_of("top/sub") == 0775);
    CHECK(getxattr("top/sub", DEFAULT_ACL, &got, sizeof got) == sizeof got && !memcmp(&got, &acl, sizeof got));
    CHECK(creat("top/open", 0666) >= 0 && mode_of("top/open") == 0664);
    FAILS(setxattr("top/open", DEFAULT_ACL, &acl, sizeof acl, 0), EACCES);
    CHECK(creat("top/masked", 0666) >= 0 && chmod("top/masked", 0644) == 0);
    CHECK(getxattr("top/masked", ACCESS_ACL, &got, sizeof got) == sizeof got && got.entries[4].rights == 4);

    /* An ACL that a mode can express is not stored. */
    got.entries[1] = acl.entries[2], got.entries[2] = acl.entries[5];
    CHECK(creat("top/plain", 0666) >= 0 && setxattr("top/plain", ACCESS_ACL, &got, 4 + 3 * 8, 0) == 0);
    CHECK(mode_of("top/plain") == 0655 && listxattr("top/plain", 0, 0) == 0);

    /* On the host, only root can become another user. The native machine always can. */
    if (geteuid() != 0)
        return;
    CHECK(setegid(NAMED) == 0 && seteuid(NAMED + 1) == 0);
    FAILS(open("top/open", O_RDONLY), EACCES);
    CHECK(seteuid(0) == 0 && seteuid(NAMED) == 0);
    CHECK(open("top/open", O_RDWR) >= 0 && open("top/masked", O_RDONLY) >= 0 && utimensat(AT_FDCWD, "top/open", 0, 0) == 0);
    FAILS(open("top/masked", O_WRONLY), EACCES);
    FAILS(removexattr("top/open", ACCESS_ACL), EPERM);
    CHECK(unlink("top/plain") == 0);
}

/* Only the native machine runs this as PID 1. */
static void first_process(void)
{
    if (getpid() != 1)
        return;
    for (int signal = 1; signal <= SIGRTMAX; signal++)
        CHECK(kill(1, signal) == 0);
    sigset_t set, none;
    sigemptyset(&set), sigemptyset(&none), sigaddset(&set, SIGTERM);
    CHECK(sigprocmask(SIG_BLOCK, &set, 0) == 0 && raise(SIGTERM) == 0 && sigwaitinfo(&set, 0) == SIGTERM);
    CHECK(raise(SIGTERM) == 0 && ppoll(0, 0, &(struct timespec){ 0, 1000 }, &none) == 0);
    int status;
    if (!fork())
        raise(SIGHUP), _exit(0);
    CHECK(wait(&status) > 0 && status == SIGHUP);
}

/* Returns the features of leaf 1. `xgetbv` needs a patch even on a host with CPUID faulting. */
#define FEATURES "push %rbx; xor %ecx, %ecx; xgetbv; mov $1, %eax; cpuid; mov %ecx, %eax; pop %rbx; ret;"
asm(".text; features: .cfi_startproc;" FEATURES ".cfi_endproc; .section .rodata; packed:" FEATURES "packed_end: .text");
extern unsigned features(void);
extern const char packed[], packed_end[];

static void shared_code(void)
{
    int files[] = { memfd_create("code", 0), open("code", O_RDWR | O_CREAT, 0700) };
    char *code = 0, stored[64];
    for (int i = 0; i < 2; i++) {
        CHECK(write(files[i], packed, packed_end - packed) > 0);
        code = mmap(0, 4096, PROT_READ | PROT_EXEC, MAP_SHARED, files[i], 0);
        CHECK(code != MAP_FAILED && ((unsigned (*)(void))code)() == features());
    }
    /* The files keep their content, and the mapping stays shared. */
    for (int i = 0; i < 2; i++)
        CHECK(pread(files[i], stored, sizeof stored, 0) > 0 && !memcmp(stored, packed, packed_end - packed));
    CHECK(pwrite(files[1], "z", 1, packed_end - packed) == 1 && code[packed_end - packed] == 'z');
    CHECK(((unsigned (*)(void))code)() == features());
    CHECK(mprotect(code, 4096, PROT_READ | PROT_WRITE) == 0);
    code[0] = 'x';
    CHECK(pread(files[1], stored, 1, 0) == 1 && stored[0] == 'x');
}

int main(int count, char **args)
{
    alarm(120);
#define CASE(name) if (count == 2 && strcmp(args[1], #name) == 0) return name(), 0
    CASE(fd_reuse_write);
    CASE(fd_reuse_read);
    CASE(fd_reuse_accept_connect);
    CASE(fd_reuse_lock);
    CASE(blocked_file_is_released);
    CASE(map_sync);
    CASE(trunc_readonly);
    CASE(rwf_append);
    CASE(spawned_child);
    CASE(acls);
    CASE(first_process);
    CASE(shared_code);
    CHECK(!"the argument names a case");
}
