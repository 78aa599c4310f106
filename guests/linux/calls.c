/* Makes random syscalls. The same seed gives the same syscalls everywhere, so the results, errors and effects on
 * Linux and on the library OS can be compared.
 * Usage: calls SEED COUNT [FIRST [KINDS]]
 * It works in the current directory, which should be empty. It prints a line for each syscall from number FIRST
 * on, and a checksum at the end. KINDS is a sum of 1 (files), 2 (pipes and sockets), 4 (epoll), 8 (memory), 16
 * (signals) and 32 (TCP over 127.0.0.1). The default is 31, because a busy kernel may deliver TCP data late.
 * Values that a kernel may choose (inode numbers, times, process IDs) are omitted. It uses no C library, so it
 * makes no other syscalls. */
#include "linux.h"

enum { READ = 0, WRITE = 1, CLOSE = 3, FSTAT = 5, LSEEK = 8, MMAP = 9, MPROTECT = 10, MUNMAP = 11, SIGACTION = 13,
       SIGPROCMASK = 14, IOCTL = 16, PREAD = 17, PWRITE = 18, READV = 19, WRITEV = 20, MREMAP = 25, MSYNC = 26, MADVISE = 28,
       DUP = 32, GETPID = 39, SENDFILE = 40, SENDTO = 44, RECVFROM = 45, SHUTDOWN = 48, SOCKETPAIR = 53, EXIT = 60,
       KILL = 62, FCNTL = 72, FLOCK = 73, FTRUNCATE = 77, FCHDIR = 81, FCHMOD = 91, UMASK = 95, SIGPENDING = 127,
       GETDENTS = 217, EPOLL_CTL = 233, OPENAT = 257, MKDIRAT = 258, STATAT = 262, UNLINKAT = 263, LINKAT = 265,
       SYMLINKAT = 266, READLINKAT = 267, ACCESSAT = 269, PPOLL = 271, EPOLL_PWAIT = 281, FALLOCATE = 285, EVENTFD = 290,
       EPOLL_CREATE = 291, DUP3 = 292, PIPE = 293, PRLIMIT = 302, RENAMEAT2 = 316, COPY_RANGE = 326, CLOSE_RANGE = 436,
       BIND = 49, NEW_SOCKET = 41, CONNECT = 42, LISTEN = 50, GETSOCKNAME = 51, SETSOCKOPT = 54, GETSOCKOPT = 55, ACCEPT = 288 };

enum { HERE = -100, FDS = 13, NAMES = 10, BUFFER = 16384, REGION = 16 * 4096, RDONLY = 0, RDHUP = 0x2000 };
/* O_NONBLOCK, which has no effect on a regular file. */
enum { WAS_MAPPED = 04000 };

static u64 state;
static u64 number, first, kinds, sum = 14695981039346656037ul;
static u8 buffer[BUFFER];
static const char *const names[NAMES] = { "a", "b", "c", "d", "d/e", "d/f", "a/x", "missing/y", ".", "d/../b" };

static u64 draw(void)
{
    state ^= state << 13;
    state ^= state >> 7;
    state ^= state << 17;
    return state * 2685821657736338717ul;
}

static u32 below(u32 bound) { return (u32)(draw() >> 33) % bound; }

static u64 length(const char *text)
{
    u64 len = 0;
    while (text[len])
        len++;
    return len;
}

static void say(const char *text) { call(WRITE, 1, (i64)text, length(text), 0, 0, 0); }

/* Output is buffered. */
static char line[16384];
static u32 filled;

static void put(const char *text)
{
    while (*text && filled < sizeof line - 2)
        line[filled++] = *text++;
}

static void put_number(i64 value)
{
    char digits[24];
    u32 at = sizeof digits - 1;
    u64 left = value < 0 ? -(u64)value : (u64)value;
    digits[at] = 0;
    do
        digits[--at] = '0' + left % 10;
    while (left /= 10);
    if (value < 0)
        digits[--at] = '-';
    put(digits + at);
}

static void fold(u64 value)
{
    for (u32 i = 0; i < 8; i++)
        sum = (sum ^ (value >> (8 * i) & 255)) * 1099511628211ul;
}

static u64 hash(const u8 *bytes, u64 len)
{
    u64 value = 5381;
    for (u64 i = 0; i < len; i++)
        value = value * 33 + bytes[i];
    return value;
}

/* Records a syscall and its result. */
static void note(const char *name, i64 a, i64 b, i64 c, i64 result, u64 effect)
{
    fold(result);
    fold(effect);
    if (number < first)
        return;
    put_number(number);
    put(" ");
    put(name);
    put("(");
    put_number(a);
    put(", ");
    put_number(b);
    put(", ");
    put_number(c);
    put(") = ");
    put_number(result);
    if (effect) {
        put(" effect ");
        put_number(effect);
    }
    line[filled++] = '\n';
    line[filled] = 0;
    if (filled > sizeof line - 512) {
        say(line);
        filled = 0;
    }
}

static void fill(u64 len)
{
    u64 value = draw();
    /* At least one byte, which `transfer` may send instead of none. */
    for (u64 i = 0; i < len || i == 0; i++)
        buffer[i] = value >> (i % 8 * 8) ^ i;
}

/* Returns a length: usually small, sometimes zero or the whole buffer. */
static u64 some_length(void)
{
    switch (below(8)) {
    case 0: return 0;
    case 1: return BUFFER;
    case 2: return 4096;
    default: return below(300);
    }
}

/* Usually returns a descriptor that may be open. */
static i64 some_fd(void) { return below(20) == 0 ? (i64)below(3) * 1000 - 1 : 3 + (i64)below(FDS - 3); }

static i64 some_name(void) { return (i64)names[below(NAMES)]; }

/* Usually returns the buffer, and sometimes an unmapped address. */
static i64 some_place(void) { return below(30) == 0 ? 64 : (i64)buffer; }

static u64 stat_effect(i64 result, u32 shows_links)
{
    if (result)
        return 0;
    u32 mode = *(u32 *)(buffer + 24), links = *(u64 *)(buffer + 16);
    u64 size = *(u64 *)(buffer + 48);
    /* Kernels agree on the size only for regular files and symbolic links. */
    u32 kind = mode & 0170000;
    if (kind != 0100000 && kind != 0120000)
        size = 0;
    return (u64)mode << 40 | (kind == 0040000 || !shows_links ? 0 : (u64)links << 32) | size;
}

enum { SOCKET = 0140000, PLAIN = 0100000, PIPES = 0010000 };

/* Returns the file type of a descriptor, or 0. */
static u32 kind_of(i64 fd)
{
    static u8 stat[256];
    if (call(FSTAT, fd, (i64)stat, 0, 0, 0, 0))
        return 0;
    return *(u32 *)(stat + 24) & 0170000;
}

static u64 inode_of(i64 fd)
{
    static u64 stat[32];
    return call(FSTAT, fd, (i64)stat, 0, 0, 0, 0) ? 0 : stat[1];
}

static i64 option(i64 fd, i64 name)
{
    int value = 0, len = sizeof value;
    i64 result = call(GETSOCKOPT, fd, 1, name, (i64)&value, (i64)&len, 0);
    return result ? result : value;
}

static int is_tcp(i64 fd) { return option(fd, 39) == 2; }

struct __attribute__((packed)) event { u32 events; u64 data; };
enum { EVENTS = 256 };
static struct event events[EVENTS];
static i64 epoll = -1;

/* Reads or writes. Edge-triggered epoll may report spurious events after a failed write and after a partial read
 * from a socket, so those events are drained and ignored. */
static i64 transfer(i64 how, i64 fd, i64 place, i64 len, i64 flags)
{
    int left = 0, writes = how == WRITE || how == WRITEV || how == SENDTO;
    /* Whether an empty packet counts as unread at a close depends on the kernel version. */
    i64 result = call(how, fd, place, writes && !len && option(fd, 3) == 5 ? 1 : len, flags, 0, 0);
    if (!writes && kind_of(fd) == SOCKET)
        call(IOCTL, fd, 0x541b, (i64)&left, 0, 0, 0);
    if (left || (writes && result < 0 && kind_of(fd)))
        call(EPOLL_PWAIT, epoll, (i64)events, EVENTS, 0, 0, 8);
    return result;
}

static void files(void)
{
    i64 fd = some_fd(), place, result;
    u64 len = some_length();
    /* Kernels account for a socket's buffer differently. */
    if (kind_of(fd) == SOCKET)
        len %= 300;
    switch (below(36)) {
    case 0: case 1: case 2: {
        static const u32 ways[] = { 0, 1, 2, 0100 | 2, 0100 | 1, 0100 | 2 | 02000, 0100 | 0200 | 2, 01000 | 2, 0200000, 0400000,
                                    0100 | 2 | 01000, 010000000, 0100 | 2 | 02000000, 0200000 | 0400000 };
        u32 way = ways[below(sizeof ways / sizeof *ways)], mode = below(4) ? 0644u : below(01000) | 0600;
        i64 name = some_name();
        result = call(OPENAT, HERE, name, way, mode, 0, 0);
        if (result >= FDS) {
            call(CLOSE, result, 0, 0, 0, 0, 0);
        }
        note("openat", *(char *)name, way, mode, result, 0);
        break;
    }
    /* Close as often as files are opened, so that descriptors do not run out. */
    case 3: case 34: case 35: result = call(CLOSE, fd, 0, 0, 0, 0, 0); note("close", fd, 0, 0, result, 0); break;
    case 4: case 5:
        place = some_place();
        result = transfer(READ, fd, place, len, 0);
        note("read", fd, len, place == 64, result, result > 0 ? hash(buffer, result) : 0);
        break;
    case 6: case 7: case 8:
        fill(len);
        /* The order of a socket's error checks depends on the kernel version. Whether a failed write extends a
         * file depends on the file system. */
        place = kind_of(fd) == SOCKET || call(LSEEK, fd, 0, 1, 0, 0, 0) > 0 ? (i64)buffer : some_place();
        result = transfer(WRITE, fd, place, len, 0);
        note("write", fd, len, place == 64, result, 0);
        break;
    case 9: {
        i64 at = below(10) ? (i64)below(40000) : -1;
        result = call(PREAD, fd, (i64)buffer, len, at, 0, 0);
        note("pread", fd, len, at, result, result > 0 ? hash(buffer, result) : 0);
        break;
    }
    case 10: {
        i64 at = below(10) ? (i64)below(40000) : -1;
        fill(len);
        result = call(PWRITE, fd, (i64)buffer, len, at, 0, 0);
        note("pwrite", fd, len, at, result, 0);
        break;
    }
    case 11: {
        i64 offset = (i64)below(30000) - 5000, whence = below(4) ? below(3) : below(10) + 5;
        /* Directory offsets depend on the file system. */
        if (kind_of(fd) == 0040000)
            break;
        result = call(LSEEK, fd, offset, whence, 0, 0, 0);
        note("lseek", fd, offset, whence, result, 0);
        break;
    }
    case 12: {
        i64 size = below(10) ? (i64)below(50000) : -5;
        result = call(FTRUNCATE, fd, size, 0, 0, 0, 0);
        note("ftruncate", fd, size, 0, result, 0);
        break;
    }
    case 13: result = call(DUP, fd, 0, 0, 0, 0, 0);
        if (result >= FDS)
            call(CLOSE, result, 0, 0, 0, 0, 0);
        note("dup", fd, 0, 0, result, 0);
        break;
    case 14: {
        i64 to = some_fd(), flags = below(4) ? 0 : below(2) ? 02000000 : 1;
        if (to > FDS)
            to = 5;
        result = call(DUP3, fd, to, flags, 0, 0, 0);
        note("dup3", fd, to, flags, result, 0);
        break;
    }
    case 15: {
        static const u32 commands[] = { 0, 1, 2, 3, 1030 };
        i64 command = commands[below(5)], arg = below(3) + (command == 0 || command == 1030 ? 3 : 0);
        result = call(FCNTL, fd, command, arg, 0, 0, 0);
        if ((command == 0 || command == 1030) && result >= FDS)
            call(CLOSE, result, 0, 0, 0, 0, 0);
        /* O_LARGEFILE depends on the architecture. */
        note("fcntl", fd, command, arg, command == 3 && result >= 0 ? result & ~0100000 : result, 0);
        break;
    }
    case 16: {
        i64 name = some_name(), mode = below(01000) | 0700;
        result = call(MKDIRAT, HERE, name, mode, 0, 0, 0);
        note("mkdirat", *(char *)name, mode, 0, result, 0);
        break;
    }
    case 17: case 18: {
        i64 name = some_name(), flags = below(3) ? 0 : 0x200;
        result = call(UNLINKAT, HERE, name, flags, 0, 0, 0);
        note("unlinkat", *(char *)name, flags, 0, result, 0);
        break;
    }
    case 19: {
        i64 from = some_name(), to = some_name(), flags = below(3) ? 0 : below(3);
        result = call(RENAMEAT2, HERE, from, HERE, to, flags, 0);
        note("renameat2", *(char *)from, *(char *)to, flags, result, 0);
        break;
    }
    case 20: {
        i64 from = some_name(), to = some_name(), flags = below(2) ? 0 : 0x400;
        result = call(LINKAT, HERE, from, HERE, to, flags, 0);
        note("linkat", *(char *)from, *(char *)to, flags, result, 0);
        break;
    }
    case 21: {
        i64 target = some_name(), name = some_name();
        result = call(SYMLINKAT, target, HERE, name, 0, 0, 0);
        note("symlinkat", *(char *)target, *(char *)name, 0, result, 0);
        break;
    }
    case 22: {
        i64 name = some_name(), size = below(5) ? 100 : below(3);
        result = call(READLINKAT, HERE, name, (i64)buffer, size, 0, 0);
        note("readlinkat", *(char *)name, size, 0, result, result > 0 ? hash(buffer, result) : 0);
        break;
    }
    case 23: result = call(FSTAT, fd, (i64)buffer, 0, 0, 0, 0);
        note("fstat", fd, 0, 0, result, stat_effect(result, 1));
        break;
    case 24: case 25: {
        i64 name = some_name(), flags = below(2) ? 0 : 0x100;
        result = call(STATAT, HERE, name, (i64)buffer, flags, 0, 0);
        note("newfstatat", *(char *)name, flags, 0, result, stat_effect(result, 1));
        break;
    }
    case 26: {
        i64 name = some_name(), mode = below(8);
        result = call(ACCESSAT, HERE, name, mode, 0, 0, 0);
        note("faccessat", *(char *)name, mode, 0, result, 0);
        break;
    }
    case 27: {
        /* The order of entries depends on the file system, so the names are summed. */
        u64 names_sum = 0;
        call(LSEEK, fd, 0, 0, 0, 0, 0);
        result = call(GETDENTS, fd, (i64)buffer, BUFFER, 0, 0, 0);
        for (i64 at = 0; at < result; at += *(u16 *)(buffer + at + 16))
            names_sum += hash(buffer + at + 19, length((char *)buffer + at + 19)) + buffer[at + 18];
        note("getdents64", fd, 0, 0, result < 0 ? result : result > 0, names_sum);
        break;
    }
    case 28: {
        i64 mode = below(3) ? 0 : below(2) + 1, at = below(20000), bytes = below(20) ? below(20000) + 1 : 0;
        if (mode == 2)
            mode = 3;
        result = call(FALLOCATE, fd, mode, at, bytes, 0, 0);
        note("fallocate", fd, mode, at, result, 0);
        break;
    }
    case 29: {
        i64 mode = below(01000) | 0600;
        result = call(FCHMOD, fd, mode, 0, 0, 0, 0);
        note("fchmod", fd, mode, 0, result, 0);
        break;
    }
    case 30: {
        i64 mask = below(2) ? 022 : below(0100);
        result = call(UMASK, mask, 0, 0, 0, 0, 0);
        note("umask", mask, 0, 0, result, 0);
        break;
    }
    case 31: {
        i64 to = some_fd();
        /* For other file types, the result depends on the kernel version. */
        if (kind_of(fd) != PLAIN || kind_of(to) == SOCKET)
            break;
        /* A pipe references the file's pages and shows later changes, as does a copy that overlaps its source. */
        if (kind_of(to) == PIPES || inode_of(to) == inode_of(fd))
            len = 0;
        result = call(SENDFILE, to, fd, 0, len, 0, 0);
        note("sendfile", to, fd, len, result, 0);
        break;
    }
    case 32: {
        i64 to = some_fd();
        result = call(COPY_RANGE, fd, 0, to, 0, len, 0);
        note("copy_file_range", fd, to, len, result, 0);
        break;
    }
    default: {
        u64 pieces[6] = { (u64)buffer, below(100), (u64)buffer + 4096, below(5000), (u64)buffer + 200, below(50) };
        i64 count = below(20) ? below(4) : 2000, writes = below(2);
        if (writes)
            fill(BUFFER);
        if (kind_of(fd) == SOCKET)
            pieces[3] %= 300;
        else if (kind_of(fd) != PLAIN && kind_of(fd) != PIPES)
            break;
        result = transfer(writes ? WRITEV : READV, fd, (i64)pieces, count, 0);
        note(writes ? "writev" : "readv", fd, pieces[1], count, result, 0);
    }
    }
}

/* Creates both ends of a non-blocking connection with TCP_NODELAY. */
static i64 tcp_pair(int *pair)
{
    static i64 listener = -1;
    static u8 address[16] = { 2, 0, 0, 0, 127, 0, 0, 1 };
    int len = sizeof address, on = 1;
    if (listener < 0) {
        i64 low = call(NEW_SOCKET, 2, 1, 0, 0, 0, 0);
        listener = call(FCNTL, low, 0, FDS + 6, 0, 0, 0);
        call(CLOSE, low, 0, 0, 0, 0, 0);
        call(BIND, listener, (i64)address, len, 0, 0, 0);
        call(LISTEN, listener, 1, 0, 0, 0, 0);
        call(GETSOCKNAME, listener, (i64)address, (i64)&len, 0, 0, 0);
    }
    pair[0] = call(NEW_SOCKET, 2, 1 | 04000, 0, 0, 0, 0);
    call(CONNECT, pair[0], (i64)address, len, 0, 0, 0);
    pair[1] = call(ACCEPT, listener, 0, 0, 04000, 0, 0);
    for (u32 i = 0; i < 2; i++)
        call(SETSOCKOPT, pair[i], 6, 1, (i64)&on, sizeof on, 0);
    return call(CONNECT, pair[0], (i64)address, len, 0, 0, 0);
}

static void streams(void)
{
    i64 fd = some_fd(), result;
    switch (below(13)) {
    case 0: {
        int pair[2] = { -1, -1 };
        result = call(PIPE, (i64)pair, below(10) ? 04000 : 1, 0, 0, 0, 0);
        note("pipe2", 0, 0, 0, result, (u32)pair[0] << 8 | (u32)pair[1]);
        for (u32 i = 0; i < 2; i++)
            if (pair[i] >= FDS)
                call(CLOSE, pair[i], 0, 0, 0, 0, 0);
        break;
    }
    case 1: {
        int pair[2] = { -1, -1 };
        i64 kind = below(kinds & 32 ? 5 : 3);
        kind = kind == 0 ? 1 : kind == 1 ? 2 : kind == 2 ? 5 : 0;
        result = !kind ? tcp_pair(pair) : call(SOCKETPAIR, 1, kind | 04000, 0, (i64)pair, 0, 0);
        note("socketpair", kind, 0, 0, result, (u32)pair[0] << 8 | (u32)pair[1]);
        for (u32 i = 0; i < 2; i++)
            if (pair[i] >= FDS)
                call(CLOSE, pair[i], 0, 0, 0, 0, 0);
        break;
    }
    case 2: {
        i64 count = below(5), flags = below(2) | 04000;
        result = call(EVENTFD, count, flags, 0, 0, 0, 0);
        if (result >= FDS)
            call(CLOSE, result, 0, 0, 0, 0, 0);
        note("eventfd2", count, flags, 0, result, 0);
        break;
    }
    case 3: {
        u64 value = below(10) ? below(5) : ~0ul;
        result = transfer(WRITE, fd, (i64)&value, 8, 0);
        note("write8", fd, value, 0, result, 0);
        break;
    }
    case 4: {
        u64 value = 0;
        result = transfer(READ, fd, (i64)&value, 8, 0);
        note("read8", fd, 0, 0, result, result == 8 ? value : 0);
        break;
    }
    case 5: {
        u64 len = below(2000);
        fill(len);
        result = transfer(SENDTO, fd, (i64)buffer, len, 0x4040);
        note("sendto", fd, len, 0, result, 0);
        break;
    }
    case 6: {
        u64 len = below(2000), flags = 0x40 | (below(3) ? 0 : 2) | (below(4) ? 0 : 0x20);
        result = transfer(RECVFROM, fd, (i64)buffer, len, flags);
        /* With MSG_TRUNC, TCP discards the data. */
        u64 there = flags & 0x20 && is_tcp(fd) ? 0 : result > (i64)len ? len : (u64)result;
        note("recvfrom", fd, len, flags, result, result > 0 ? hash(buffer, there) : 0);
        break;
    }
    case 7: {
        i64 how = below(4);
        result = call(SHUTDOWN, fd, how, 0, 0, 0, 0);
        note("shutdown", fd, how, 0, result, 0);
        break;
    }
    case 8: case 9: {
        struct { int fd; short events, revents; } fds[3];
        u64 none[2] = { 0, 0 }, effect = 1;
        for (u32 i = 0; i < 3; i++) {
            fds[i].fd = below(10) ? (int)some_fd() : -1;
            fds[i].events = below(8) | RDHUP;
            fds[i].revents = 0x77;
        }
        result = call(PPOLL, (i64)fds, 3, (i64)none, 0, 0, 0);
        for (u32 i = 0; i < 3; i++)
            effect = effect * 100000 + (u16)fds[i].revents;
        note("ppoll", fds[0].fd, fds[1].fd, fds[2].fd, result, effect);
        break;
    }
    case 10: {
        int available = -1;
        result = call(IOCTL, fd, 0x541b, (i64)&available, 0, 0, 0);
        note("ioctl FIONREAD", fd, 0, 0, result, result ? 0 : available);
        break;
    }
    case 11: note("error", fd, 0, 0, option(fd, 4), 0); break;
    default: {
        i64 way = (below(2) + 1) | 4;
        if (below(3) == 0)
            way = 8;
        /* Anonymous inodes are shared in a way that depends on the kernel. */
        if (kind_of(fd) == 0 || (kind_of(fd) == PLAIN && call(FCNTL, fd, 3, 0, 0, 0, 0) & WAS_MAPPED))
            break;
        result = call(FLOCK, fd, way, 0, 0, 0, 0);
        note("flock", fd, way, 0, result, 0);
    }
    }
}

static void epolls(void)
{
    i64 fd = some_fd(), result;
    struct event event;
    if (epoll < 0) {
        i64 low = call(EPOLL_CREATE, 0, 0, 0, 0, 0, 0);
        epoll = call(FCNTL, low, 0, FDS + 5, 0, 0, 0);
        call(CLOSE, low, 0, 0, 0, 0, 0);
    }
    if (below(2)) {
        i64 op = below(10) ? below(3) + 1 : 7;
        event.events = below(8) & 5;
        event.events |= below(3) ? 0 : RDHUP;
        /* TCP reports an edge for every acknowledgement. */
        event.events |= below(3) || is_tcp(fd) ? 0 : 1u << 31;
        event.events |= below(4) ? 0 : 1u << 30;
        event.data = fd;
        result = call(EPOLL_CTL, epoll, op, fd, (i64)&event, 0, 0);
        note("epoll_ctl", op, fd, event.events, result, 0);
    } else {
        u64 effect = 0;
        result = call(EPOLL_PWAIT, epoll, (i64)events, EVENTS, 0, 0, 8);
        /* The order of events is unspecified, so each descriptor gets five bits. */
        for (i64 i = 0; i < result; i++)
            effect += (u64)(events[i].events % 32 + events[i].events / RDHUP * 2) << (events[i].data - 3) * 5;
        note("epoll_pwait", 0, 0, 0, result, effect);
    }
}

static void memory(void)
{
    static u8 *region;
    i64 result, fd = some_fd();
    u64 page = below(16), pages = below(16 - page) + 1;
    if (!region)
        region = (u8 *)call(MMAP, 0, REGION, 3, 0x22, -1, 0);
    u8 *place = region + page * 4096;
    switch (below(8)) {
    case 0: case 1: {
        i64 shared = below(2), writes = below(2), anonymous = below(2);
        /* Mapping a socket fails, but still removes the previous mapping. It is unspecified whether a private
         * mapping shows later changes of its file. */
        if (!anonymous && (kind_of(fd) == SOCKET || !shared))
            break;
        /* On Linux a mapping keeps its file open, and with it the lock. The library OS does not. */
        if (!anonymous && kind_of(fd) == PLAIN) {
            call(FLOCK, fd, 8, 0, 0, 0, 0);
            call(FCNTL, fd, 4, call(FCNTL, fd, 3, 0, 0, 0, 0) | WAS_MAPPED, 0, 0, 0);
        }
        result = call(MMAP, (i64)place, pages * 4096, 1 | writes * 2, 0x10 | (shared ? 1 : 2) | (anonymous ? 0x20 : 0),
                      anonymous ? -1 : fd, 0);
        note("mmap", page, pages, shared | writes * 2 | anonymous * 4, result < 0 && result > -4096 ? result : 0, 0);
        break;
    }
    case 2:
        result = call(MPROTECT, (i64)place, pages * 4096, below(4), 0, 0, 0);
        note("mprotect", page, pages, 0, result, 0);
        break;
    case 3:
        result = call(MADVISE, (i64)place, pages * 4096, 4, 0, 0, 0);
        note("madvise", page, pages, 4, result, 0);
        break;
    case 4: {
        i64 flags = below(3) ? 4 : below(8);
        result = call(MSYNC, (i64)place, pages * 4096, flags, 0, 0, 0);
        note("msync", page, pages, flags, result, 0);
        break;
    }
    case 5: case 6: {
        /* Access the memory through a syscall, so that a fault gives an error and not a signal. */
        int pair[2];
        call(PIPE, (i64)pair, 04000, 0, 0, 0, 0);
        u64 len = below(4096);
        result = call(WRITE, pair[1], (i64)place, len, 0, 0, 0);
        u64 there = result > 0 ? call(READ, pair[0], (i64)buffer, len, 0, 0, 0) : 0;
        call(CLOSE, pair[0], 0, 0, 0, 0, 0);
        call(CLOSE, pair[1], 0, 0, 0, 0, 0);
        note("peek", page, len, 0, result, hash(buffer, there));
        break;
    }
    default: {
        int pair[2];
        u64 len = below(4096);
        fill(len);
        call(PIPE, (i64)pair, 04000, 0, 0, 0, 0);
        call(WRITE, pair[1], (i64)buffer, len, 0, 0, 0);
        result = call(READ, pair[0], (i64)place, len, 0, 0, 0);
        call(CLOSE, pair[0], 0, 0, 0, 0, 0);
        call(CLOSE, pair[1], 0, 0, 0, 0, 0);
        note("poke", page, len, 0, result, 0);
    }
    }
}

static volatile u64 handled;

static void handler(int signal) { handled = handled * 67 + signal; }

__attribute__((naked)) static void restore(void) { __asm__("mov $15, %eax; syscall"); }

static void signals(void)
{
    static const int used[] = { 10, 12, 17, 23, 34, 40 };
    int signal = used[below(6)];
    i64 result;
    switch (below(5)) {
    case 0: {
        u64 action[4] = { 0, 0x04000000, (u64)restore, 0 };
        u32 mask = 3;
        u32 way = below(4);
        action[0] = way == 0 ? 1 : (u64)handler;
        action[1] |= way == 1 ? 0x40000000 : 0;
        action[mask] = draw() & 0xffff00ff00ff0000;
        result = call(SIGACTION, below(10) ? signal : 9, (i64)action, 0, 8, 0, 0);
        note("rt_sigaction", signal, way, 0, result, 0);
        break;
    }
    case 1: {
        u64 set = 1ul << (signal - 1) | (draw() & 0x0000030000410a00), old = 0;
        i64 how = below(4);
        result = call(SIGPROCMASK, how, (i64)&set, (i64)&old, 8, 0, 0);
        note("rt_sigprocmask", how, signal, 0, result, old + handled);
        break;
    }
    case 2: {
        u64 pending = 0;
        result = call(SIGPENDING, (i64)&pending, 8, 0, 0, 0, 0);
        note("rt_sigpending", 0, 0, 0, result, pending);
        break;
    }
    default: {
        /* Never a signal whose default action terminates the process. */
        u64 old[4] = { 0, 0, 0, 0 };
        call(SIGACTION, signal, 0, (i64)old, 8, 0, 0);
        if (old[0] == 0 && signal != 17 && signal != 23)
            break;
        result = call(KILL, call(GETPID, 0, 0, 0, 0, 0, 0), signal, 0, 0, 0, 0);
        note("kill", signal, 0, 0, result, handled);
    }
    }
}

static u64 parse(const char *text)
{
    u64 value = 0;
    while (*text >= '0' && *text <= '9')
        value = value * 10 + (*text++ - '0');
    return value;
}

__attribute__((noreturn, used)) static void begin(i64 *stack)
{
    char **args = (char **)(stack + 1);
    if (stack[0] < 3) {
        say("usage: calls SEED COUNT [FIRST]\n");
        call(EXIT, 2, 0, 0, 0, 0, 0);
    }
    state = parse(args[1]) * 2654435761ul + 88172645463325252ul;
    u64 count = parse(args[2]);
    first = stack[0] > 3 ? parse(args[3]) : 0;
    kinds = stack[0] > 4 ? parse(args[4]) : 31;
    call(CLOSE_RANGE, 3, ~0u, 0, 0, 0, 0);
    call(UMASK, 022, 0, 0, 0, 0, 0);
    /* Ignore SIGPIPE, so that a write to a pipe without readers returns an error. */
    u64 ignored[4] = { 1, 0, 0, 0 };
    call(SIGACTION, 13, (i64)ignored, 0, 8, 0, 0);
    for (number = 1; number <= count; number++) {
        u32 kind = below(100);
        u32 which = kind < 55 ? 0 : kind < 75 ? 1 : kind < 83 ? 2 : kind < 93 ? 3 : 4;
        static void (*const all[])(void) = { files, streams, epolls, memory, signals };
        if (kinds >> which & 1)
            all[which]();
    }
    put("all ");
    put_number(sum >> 1);
    put("\n");
    line[filled] = 0;
    say(line);
    call(EXIT, 0, 0, 0, 0, 0, 0);
    __builtin_unreachable();
}

/* Functions that the compiler may call. */
void *memcpy(void *to, const void *from, u64 len)
{
    for (u64 i = 0; i < len; i++)
        ((volatile u8 *)to)[i] = ((const u8 *)from)[i];
    return to;
}

void *memset(void *to, int value, u64 len)
{
    for (u64 i = 0; i < len; i++)
        ((volatile u8 *)to)[i] = value;
    return to;
}
