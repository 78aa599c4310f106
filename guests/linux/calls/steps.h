/* How steps are defined, choose their arguments, and record their results.
 *
 * A step is a few syscalls. Its weight says how often it is chosen. To cover a new syscall, add a line such as
 *
 *     STEP(2) { CHECK(unlinkat, some_directory(), some_name(), FLAGS(AT_REMOVEDIR, 1)); }
 *
 * `CHECK` prints `NAME = RESULT # ARGUMENTS`, and `SEE` prints an effect. The text after `#` is not compared.
 *
 * No step may depend on timing, or record a value that a kernel may choose, such as an ID, an address or a time. A step
 * avoids a difference only if Linux's versions disagree, or if a note in the syscall table lists it ("Table:"). */
#define _GNU_SOURCE
#include <asm/prctl.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/capability.h>
#include <linux/close_range.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/kcmp.h>
#include <linux/membarrier.h>
#include <linux/openat2.h>
#include <linux/seccomp.h>
#include <mqueue.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/msg.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/timex.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <time.h>
#include <unistd.h>

#include "../linux.h"

/* Syscalls that the headers of Linux 5.15 lack. */
#ifndef __NR_futex_waitv
#define __NR_futex_waitv 449
#endif
#ifndef __NR_cachestat
#define __NR_cachestat 451
#endif
#ifndef __NR_mseal
#define __NR_mseal 462
#endif
#ifndef __NR_fchmodat2
#define __NR_fchmodat2 452
#endif

/* What a host may lack. Both runs of a comparison get the host's features. `ASYNCHRONOUS_TCP` is never probed: it adds
 * steps that expect loopback data at once, although a busy kernel may deliver it late. */
enum { LINUX_6_1 = 1, LINUX_6_6 = 2, LINUX_6_18 = 4, AIO = 8, MESSAGE_QUEUES = 16, INSPECTION = 32, NO_SECCOMP = 64,
       DEFAULT_POLICY = 128, OPTIONAL_FILE_CALLS = 256, ASYNCHRONOUS_TCP = 512 };
enum { PAGE = 4096, BUFFER = 4 * PAGE, BAD_ADDRESS = 64, SIGSET_SIZE = 8 };
/* A page that is mapped, but allows no access. */
#define PROTECTED 0x100000000000l
/* A flag that few syscalls define, and a command that none does. */
enum { BAD_FLAG = 1 << 28, BAD_COMMAND = 9999 };
/* The user that replaces root, another user, and a PID above Linux's limit. */
enum { USER = 61234, OTHER_USER = 61235, NO_PID = 1 << 23 };
/* A timeout that never expires. */
enum { LONG_S = 100000 };

/* The state that child processes continue. Only one thread uses it at a time. */
static struct {
    u64 random, calls, checksum, filled;
    char output[BUFFER];
    /* System V objects. Each is one more than the ID, or 0. */
    i64 message_queue, semaphores, segment, waited_message_queue, waited_semaphores;
} *shared;
static u64 first_printed, features;
static i64 own_uid, own_gid;
static u8 buffer[BUFFER] __attribute__((aligned(PAGE)));
static const char names[][12] = { "a",   "b",   "c",         "d", "a",      "b",  "d/e",
                                  "d/f", "a/x", "missing/y", ".", "d/../b", "c/", "" };

struct step { void (*run)(void); u64 weight; };

#define COUNT(array) (sizeof(array) / sizeof *(array))
#define STEP(weight) NUMBERED_STEP(weight, __COUNTER__)
#define NUMBERED_STEP(weight, number) DEFINE_STEP(weight, number)
#define DEFINE_STEP(weight, number) \
    static void run_##number(void); \
    __attribute__((used, section("steps"))) static const struct step step_##number = { run_##number, weight }; \
    static void run_##number(void)
#define HAS(feature) (features & (feature))
#define NEEDS(feature) if (!HAS(feature)) return

#define SIX(a, b, c, d, e, f, ...) (i64)(a), (i64)(b), (i64)(c), (i64)(d), (i64)(e), (i64)(f)
#define ARGUMENTS(...) SIX(__VA_ARGS__ __VA_OPT__(,) 0, 0, 0, 0, 0, 0, 0)
/* Makes a syscall and records its result. */
#define CHECK(name, ...) check(#name, __NR_##name, ~0ul, (i64[]){ ARGUMENTS(__VA_ARGS__) })
/* Records only the error, because the kernel chooses the result. */
#define CHECK_ERROR(name, ...) check(#name, __NR_##name, 0, (i64[]){ ARGUMENTS(__VA_ARGS__) })
/* Records nothing. */
#define RAW(name, ...) call(__NR_##name, ARGUMENTS(__VA_ARGS__))
/* Records nothing, and ends the process if the syscall fails. */
#define MUST(name, ...) must(#name, call(__NR_##name, ARGUMENTS(__VA_ARGS__)))
#define SEE(value) see(#value, (i64)(value))

/* The address of two words, such as a `timespec`, an `iovec` or an `rlimit`. */
#define PAIR(first, second) ((i64[]){ (i64)(first), (i64)(second) })
#define PICK(...) pick((i64[]){ __VA_ARGS__ }, COUNT(((i64[]){ __VA_ARGS__ })))
/* Usually `valid`, and sometimes one of the other values. */
#define OR_BAD(valid, ...) or_bad((i64)(valid), PICK(__VA_ARGS__))
#define POINTER(address) OR_BAD(address, BAD_ADDRESS, PROTECTED)
/* Some bits of `valid`, and sometimes `invalid`. */
#define FLAGS(valid, invalid) (some_bits(valid) | OR_BAD(0, invalid))

static u64 draw(void)
{
    shared->random ^= shared->random << 13;
    shared->random ^= shared->random >> 7;
    shared->random ^= shared->random << 17;
    return shared->random * 2685821657736338717ul >> 16;
}

static i64 below(u32 bound) { return (draw() >> 16) % bound; }

static i64 pick(const i64 *values, u32 count) { return values[below(count)]; }

static i64 some_bits(u64 bits) { return draw() & draw() & bits; }

/* A syscall gets at most one invalid argument, because the order of checks changes between versions of Linux. */
static int has_invalid_argument;

static int rarely(void) { return !has_invalid_argument && (has_invalid_argument = below(12) == 0); }

static i64 or_bad(i64 valid, i64 invalid) { return rarely() ? invalid : valid; }

void *memcpy(void *to, const void *from, u64 len);
void *memset(void *to, int value, u64 len);

static u64 length(const char *text)
{
    u64 len = 0;
    while (text[len])
        len++;
    return len;
}

static int equal(const char *left, const char *right)
{
    while (*left && *left == *right)
        left++, right++;
    return *left == *right;
}

static int is_pollux(void)
{
    struct utsname system;
    RAW(uname, &system);
    return length(system.release) > 6 && equal(system.release + length(system.release) - 6, "pollux");
}

static u32 hash(const void *bytes, i64 len)
{
    u32 value = 0;
    for (i64 i = 0; i < len; i++)
        value = value * 33 + ((const u8 *)bytes)[i] + 1;
    return value;
}

/* Fills the start of `buffer` with random bytes, and returns it. */
static u8 *data(u64 len)
{
    u64 value = draw();
    for (u64 i = 0; i < len; i++)
        buffer[i] = value >> (i % 6 * 8) ^ i;
    return buffer;
}

static i64 some_length(void) { return PICK(0, 8, BUFFER, PAGE, below(300), below(300), below(300), below(300)); }

static void flush(void)
{
    for (i64 done = 0, written = 0; done < (i64)shared->filled && written >= 0; done += written)
        written = RAW(write, 1, shared->output + done, shared->filled - done);
    shared->filled = 0;
}

static void put(const char *text)
{
    for (; *text; text++) {
        if (shared->filled == sizeof shared->output)
            flush();
        shared->output[shared->filled++] = *text;
    }
}

static void put_number(i64 value)
{
    char digits[24] = { 0 }, *at = digits + sizeof digits - 1;
    u64 left = value < 0 ? -(u64)value : (u64)value;
    do
        *--at = '0' + left % 10;
    while (left /= 10);
    if (value < 0)
        *--at = '-';
    put(at);
}

/* Adds a value to the checksum. Starts its line and returns true, unless it is not to be printed. */
static int start_line(const char *indent, const char *label, i64 value)
{
    shared->checksum = (shared->checksum ^ value) * 1099511628211ul + 1;
    if (shared->calls < first_printed)
        return 0;
    put(indent);
    put(label);
    put(" = ");
    put_number(value);
    return 1;
}

static i64 see(const char *label, i64 value)
{
    if (start_line("  ", label, value))
        put("\n");
    return value;
}

static void put_kinds(const i64 *args);

static void record(const char *name, i64 result, const i64 *args)
{
    has_invalid_argument = 0;
    shared->calls++;
    if (!start_line("", name, result))
        return;
    put(" #");
    for (u32 i = 0; args && i < 6; i++) {
        int is_name = (u64)args[i] - (u64)names < sizeof names;
        put(is_name ? " \"" : " ");
        is_name ? put((char *)args[i]), put("\"") : put_number(args[i]);
    }
    put_kinds(args);
    put("\n");
}

static i64 check(const char *name, i64 number, u64 compared_bits, const i64 *args)
{
    i64 result = call(number, args[0], args[1], args[2], args[3], args[4], args[5]);
    record(name, result < 0 ? result : (i64)(result & compared_bits), args);
    return result;
}

static i64 must(const char *name, i64 result)
{
    if (result < 0) {
        first_printed = 0;
        start_line("cannot continue: ", name, result);
        put("\n");
        flush();
        RAW(exit_group, 1);
    }
    return result;
}

/* Records the first `len` bytes of `buffer`, if `len` is not an error. */
static void see_data(i64 len)
{
    if (len > 0)
        see("data", hash(buffer, len < BUFFER ? len : BUFFER));
}

/* Runs `body` in a child process, and continues the child whenever it stops. */
static void in_child(void (*body)(void))
{
    int status;
    i64 child = MUST(fork);
    if (!child) {
        RAW(prctl, PR_SET_PDEATHSIG, SIGKILL);
        body();
        RAW(exit_group, 0);
    }
    while (MUST(wait4, child, &status, WUNTRACED, 0) && WIFSTOPPED(status))
        RAW(kill, child, SIGCONT);
    SEE(status);
}

/* A step whose changes to the process must not last. */
#define CHILD_STEP(weight, name) \
    static void name(void); \
    STEP(weight) { in_child(name); } \
    static void name(void)
