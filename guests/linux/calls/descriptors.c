/* The pool of descriptors that steps share, and the syscalls that work on any descriptor. No descriptor in the pool
 * blocks. Source: dup(2), fcntl(2), flock(2), ioctl(2). */

/* The pool ends at `END_FD`. Descriptors from `ASIDE_FD` on stay open. Those between are temporary. */
enum { FIRST_FD = 3, END_FD = 19, ASIDE_FD = 48, MAX_FDS = 64 };

enum kind {
    CLOSED = 1, REGULAR = 2, DIRECTORY = 4, PIPE = 8, DEVICE = 16, PATH_ONLY = 32, STREAM = 64, DATAGRAM = 128,
    PACKET = 256, TCP = 512, EVENT = 1024, TIMER = 2048, SIGNALS = 4096, EPOLL = 8192, INOTIFY = 16384,
    UNIX = STREAM | DATAGRAM | PACKET, SOCKET = UNIX | TCP,
    /* These share one inode, whose attributes depend on the version of Linux. */
    ANONYMOUS = EVENT | TIMER | SIGNALS | EPOLL | INOTIFY,
    ANY = ~0,
};

static enum kind kinds[END_FD];
static i64 work_directory;

static enum kind kind_of(i64 fd) { return fd >= FIRST_FD && fd < END_FD && kinds[fd] ? kinds[fd] : CLOSED; }

/* Helps to read a report: prints the kind of each argument that may be a descriptor. */
static void put_kinds(const i64 *args)
{
    static const char *const labels[] = { "closed",  "regular", "directory", "pipe",   "device",
                                          "O_PATH",  "stream",  "datagram",  "packet", "TCP",
                                          "eventfd", "timerfd", "signalfd",  "epoll",  "inotify" };
    for (u32 i = 0; args && i < 3; i++)
        if (kind_of(args[i]) != CLOSED)
            put(" ("), put_number(args[i]), put(": "), put(labels[__builtin_ctz(kind_of(args[i]))]), put(")");
}

static i64 some_slot(void) { return FIRST_FD + below(END_FD - FIRST_FD); }

/* Returns a descriptor of an `allowed` kind, or an invalid one. It is usually of a `preferred` kind. */
static i64 fd_among(enum kind preferred, enum kind allowed)
{
    enum kind wanted = below(5) ? preferred & allowed : allowed;
    if (rarely())
        return PICK(-1, 999);
    for (u32 tries = 0; tries < 40; tries++) {
        i64 fd = some_slot();
        if (kind_of(fd) & (tries < 30 ? wanted : allowed)) {
            has_invalid_argument |= !(kind_of(fd) & preferred & ~CLOSED);
            return fd;
        }
    }
    has_invalid_argument = 1;
    return -1;
}

static i64 fd_of(enum kind preferred) { return fd_among(preferred, ANY); }

static i64 some_fd(void) { return fd_of(ANY); }

/* Returns a descriptor whose inode belongs to this run. */
static i64 inode_fd(void) { return fd_among(REGULAR | DIRECTORY, ~(ANONYMOUS | DEVICE)); }

/* Adds the result of a syscall to the pool, where it may replace another descriptor. Returns its number there. */
static i64 keep(i64 fd, enum kind kind)
{
    if (fd >= END_FD) {
        i64 slot = MUST(dup3, fd, some_slot(), RAW(fcntl, fd, F_GETFD) ? O_CLOEXEC : 0);
        RAW(close, fd);
        fd = slot;
    }
    if (fd >= 0)
        kinds[fd] = kind;
    return fd;
}

static void keep_pair(i64 result, const int *pair, enum kind kind)
{
    for (u32 i = 0; i < 2 && !result; i++)
        keep(SEE(pair[i]), kind);
}

static i64 set_aside(i64 fd)
{
    i64 moved = MUST(fcntl, fd, F_DUPFD, ASIDE_FD);
    RAW(close, fd);
    return moved;
}

static void close_pair(const int *pair)
{
    RAW(close, pair[0]);
    RAW(close, pair[1]);
}

STEP(8)
{
    i64 fd = some_fd();
    if (!CHECK(close, fd))
        kinds[fd] = CLOSED;
}

STEP(2)
{
    i64 first = some_slot(), last = OR_BAD(first + (first + 1 < END_FD && below(2)), first - 1);
    i64 flags = FLAGS(CLOSE_RANGE_CLOEXEC | CLOSE_RANGE_UNSHARE, BAD_FLAG);
    if (!CHECK(close_range, first, last, flags) && !(flags & CLOSE_RANGE_CLOEXEC))
        kinds[first] = kinds[last] = CLOSED;
}

STEP(2) { i64 fd = some_fd(); keep(CHECK(dup, fd), kind_of(fd)); }
STEP(2) { i64 fd = some_fd(); keep(CHECK(dup2, fd, OR_BAD(some_slot(), -1, MAX_FDS)), kind_of(fd)); }
STEP(2) { i64 fd = some_fd(); keep(CHECK(dup3, fd, OR_BAD(some_slot(), -1), FLAGS(O_CLOEXEC, 1)), kind_of(fd)); }

STEP(2)
{
    i64 fd = some_fd();
    keep(CHECK(fcntl, fd, PICK(F_DUPFD, F_DUPFD_CLOEXEC), OR_BAD(some_slot(), -1, MAX_FDS)), kind_of(fd));
}

STEP(6) { CHECK(fcntl, some_fd(), OR_BAD(PICK(F_GETFD, F_SETFD, F_GETFL, F_GETSIG), BAD_COMMAND), below(4)); }
STEP(2) { CHECK(fcntl, some_fd(), F_SETFL, O_NONBLOCK | some_bits(O_APPEND | O_RDWR | O_SYNC | O_TRUNC)); }
STEP(1) { CHECK(fcntl, some_fd(), F_SETSIG, OR_BAD(PICK(0, SIGURG), 65, -1)); }
STEP(1) { CHECK(fcntl, some_fd(), F_SETOWN, OR_BAD(0, NO_PID)); }
STEP(1) { CHECK(fcntl, fd_of(PIPE), F_GETPIPE_SZ); }
STEP(1) { CHECK(fcntl, fd_of(PIPE), F_SETPIPE_SZ, PICK(16 * PAGE, 17 * PAGE)); }
STEP(2) { CHECK(ioctl, fd_among(ANY, ~(DEVICE | EPOLL)), OR_BAD(PICK(FIOCLEX, FIONCLEX), TCGETS), buffer); }
STEP(1) { CHECK(ioctl, some_fd(), FIONBIO, POINTER(&(int){ 1 })); }

STEP(4)
{
    int available = -1;
    CHECK(ioctl, fd_among(ANY, ~(DEVICE | (ANONYMOUS & ~INOTIFY))), FIONREAD, POINTER(&available));
    SEE(available);
}

STEP(4)
{
    i64 operation = OR_BAD(PICK(LOCK_SH, LOCK_EX, LOCK_UN), 0, LOCK_SH | LOCK_EX);
    CHECK(flock, inode_fd(), operation | LOCK_NB);
}

STEP(8)
{
    i64 command = PICK(F_GETLK, F_SETLK, F_OFD_GETLK, F_OFD_SETLK),
        fd = fd_among(REGULAR, ~(ANONYMOUS | DEVICE | DIRECTORY));
    int is_query = command == F_GETLK || command == F_OFD_GETLK;
    struct flock lock = { .l_type = OR_BAD(PICK(F_RDLCK, F_WRLCK, is_query ? F_WRLCK : F_UNLCK), 7),
                          .l_whence = OR_BAD(kind_of(fd) == REGULAR ? below(3) : 0, 5),
                          .l_start = OR_BAD(below(50), -100000), .l_len = below(40) - 5, .l_pid = OR_BAD(0, 1) };
    /* If several locks conflict, the kernel may report any of them. */
    if (!CHECK(fcntl, fd, command, POINTER(&lock)))
        SEE(lock.l_type == F_UNLCK);
}
