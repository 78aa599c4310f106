/* Makes random syscalls. The same seed gives the same syscalls everywhere, so their results and effects on Linux and on
 * the library OS can be compared. `calls/steps.h` explains the output, and how to add a syscall.
 *
 *   calls SEED COUNT [FIRST [FEATURES]]   Makes at least COUNT syscalls in a new directory under the current one, which
 *                                         should be on tmpfs. Prints those from number FIRST on, and a checksum.
 *   calls features                        Prints the FEATURES that this kernel has.
 *   calls refused NUMBER...               Makes these syscalls with null arguments. Works only on the library OS.
 *
 * It gives up all privileges and starts a session before the first random syscall, so it cannot change the host. It
 * uses the C library's headers but none of its code, so it makes no other syscalls. */
#include "calls/steps.h"

#include "calls/descriptors.c"
#include "calls/files.c"
#include "calls/paths.c"
#include "calls/sockets.c"
#include "calls/signals.c"
#include "calls/events.c"
#include "calls/memory.c"
#include "calls/ipc.c"
#include "calls/processes.c"
#include "calls/system.c"
#include "calls/waiters.c"

/* Only a run that hangs takes this long. */
enum { TIMEOUT_S = 80 };

static u64 parse(const char **text)
{
    u64 value = 0;
    while (**text >= '0' && **text <= '9')
        value = value * 10 + (*(*text)++ - '0');
    return value;
}

static u64 probe_features(void)
{
    struct utsname system;
    RAW(uname, &system);
    const char *release = system.release;
    u64 major = parse(&release), minor = (release++, parse(&release)), version = major * 100 + minor;
    i64 self = RAW(getpid);
    /* A container's seccomp filter or the kernel's configuration may remove these. */
    int inspects = !RAW(kcmp, self, self, KCMP_VM) && RAW(pidfd_getfd, -1) == -EBADF && !RAW(process_vm_readv, self);
    int is_unfiltered = RAW(prctl, PR_GET_SECCOMP) <= 0;
    return (version >= 601) * LINUX_6_1 | (version >= 606) * LINUX_6_6 | (version >= 618) * LINUX_6_18
        | (RAW(io_destroy) == -EINVAL && is_unfiltered) * AIO | (RAW(mq_getsetattr, -1) == -EBADF) * MESSAGE_QUEUES
        | inspects * INSPECTION | is_unfiltered * NO_SECCOMP
        | (RAW(sched_getscheduler) == SCHED_OTHER) * DEFAULT_POLICY
        | (RAW(sysfs, 3) > 0 && RAW(name_to_handle_at) == -EFAULT && is_unfiltered) * OPTIONAL_FILE_CALLS;
}

/* Enters a new directory. It is nested, because symbolic links and `..` can lead out of it. */
static void enter_directory_without_privileges(void)
{
    struct __user_cap_header_struct header = { _LINUX_CAPABILITY_VERSION_3, 0 };
    struct __user_cap_data_struct none[2] = { 0 };
    int is_root = RAW(geteuid) == 0;
    RAW(umask, 022);
    for (u32 depth = 0; depth < 4; depth++) {
        MUST(mkdir, "work", 0755);
        if (is_root)
            MUST(chown, "work", USER, USER);
        MUST(chdir, "work");
    }
    if (is_root) {
        MUST(setgroups, 0, 0);
        MUST(setresgid, USER, USER, USER);
        MUST(setresuid, USER, USER, USER);
    }
    MUST(capset, &header, none);
    MUST(prctl, PR_SET_DUMPABLE, 1);
    own_uid = RAW(getuid);
    own_gid = RAW(getgid);
}

/* Replaces the state that a process inherits. */
static void reset_process(void)
{
    static const u64 limits[][2] = { { RLIMIT_NOFILE, MAX_FDS }, { RLIMIT_CORE, 0 }, { RLIMIT_NICE, 0 },
                                     { RLIMIT_RTPRIO, 0 }, { RLIMIT_MEMLOCK, 16 * PAGE } };
    MUST(setsid);
    MUST(prctl, PR_SET_PDEATHSIG, SIGKILL);
    MUST(close_range, FIRST_FD, ~0u, 0);
    for (u32 i = 0; i < COUNT(limits); i++)
        MUST(setrlimit, limits[i][0], PAIR(limits[i][1], limits[i][1]));
    MUST(mmap, PROTECTED, PAGE, PROT_NONE, PRIVATE | MAP_FIXED, -1, 0);
    reset_signals();
    work_directory = set_aside(MUST(open, ".", O_RDONLY));
}

static void run_steps(u64 count)
{
    extern const struct step __start_steps[], __stop_steps[];
    u32 total = 0;
    for (const struct step *step = __start_steps; step < __stop_steps; step++)
        total += step->weight;
    while (shared->calls < count) {
        const struct step *step = __start_steps;
        for (u32 left = below(total); left >= step->weight; step++)
            left -= step->weight;
        /* Later steps do not depend on how many random numbers this one draws. */
        u64 next = draw() | 1;
        has_invalid_argument = 0;
        if (shared->calls >= first_printed)
            put("# step\n");
        step->run();
        shared->random = next * 0x9e3779b97f4a7c15;
    }
}

/* Runs the steps in a child, so that the output is printed and IPC objects are removed however the child ends. */
static int supervise(u64 count)
{
    int status = -1;
    enter_directory_without_privileges();
    choose_ipc_names();
    reset_signals();
    i64 child = MUST(fork);
    if (!child) {
        reset_process();
        run_steps(count);
        RAW(exit_group, 0);
    }
    set_action(SIGALRM, count_signal, 0);
    RAW(alarm, TIMEOUT_S);
    if (RAW(wait4, child, &status, 0, 0) < 0)
        RAW(kill, -child, SIGKILL);
    remove_ipc_objects();
    put(status ? "failed with wait status " : "all ");
    put_number(status ? status : (i64)(shared->checksum >> 1));
    put("\n");
    return status != 0;
}

static int run(i64 count, const char **args)
{
    if (count == 2 && equal(args[1], "features")) {
        put_number(probe_features());
    } else if (count == 3 && equal(args[1], "exit")) {
        return state_after_exec();
    } else if (count > 2 && equal(args[1], "refused") && is_pollux()) {
        for (i64 i = 2; i < count; i++) {
            put_number(call(parse(&args[i]), 0, 0, 0, 0, 0, 0));
            put("\n");
        }
    } else if (count > 2 && *args[1] >= '0' && *args[1] <= '9') {
        shared->random = parse(&args[1]) * 2654435761ul + 88172645463325252ul;
        first_printed = count > 3 ? parse(&args[3]) : 0;
        features = count > 4 ? parse(&args[4]) : ~0ul;
        return supervise(parse(&args[2]));
    } else {
        put("usage: calls SEED COUNT [FIRST [FEATURES]] | features | refused NUMBER...\n");
        return 2;
    }
    return 0;
}

__attribute__((used)) static void begin(i64 *stack)
{
    shared = (void *)RAW(mmap, 0, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    int status = run(stack[0], (const char **)(stack + 1));
    flush();
    RAW(exit_group, status);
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
