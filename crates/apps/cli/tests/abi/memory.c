// Memory mappings, memory accounting and the memory limit.
#include "test.h"

#define PAGE 4096
#define READ_WRITE (PROT_READ | PROT_WRITE)

static char *map_anonymous(long len) {
    return OK(mmap(NULL, len, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
}

static long resident_kib(void) { return read_number("/proc/self/status", "VmRSS:"); }

TEST(map_sync_is_refused) {
    int fd = create_file("file", "text");
    FAILS(mmap(NULL, PAGE, READ_WRITE, MAP_SHARED_VALIDATE | MAP_SYNC, fd, 0), EOPNOTSUPP);
    OK(mmap(NULL, PAGE, READ_WRITE, MAP_SHARED_VALIDATE, fd, 0));
}

TEST(private_file_mapping_is_shared_until_written) {
    int fd = create_file("file", "");
    OK(ftruncate(fd, 2 * PAGE));
    volatile char *map = OK(mmap(NULL, 3 * PAGE, READ_WRITE, MAP_PRIVATE, fd, 0));
    map[1] = 'p';
    OK(pwrite(fd, "a", 1, 0)), OK(pwrite(fd, "b", 1, PAGE));
    ASSERT(map[0] == 0 && map[PAGE] == 'b');
    char in_file;
    OK(pread(fd, &in_file, 1, 1));
    EQUAL(in_file, 0);
    // A syscall's store also makes a copy.
    OK(pread(fd, (char *)map + PAGE + 1, 1, 0)), OK(pread(fd, &in_file, 1, PAGE + 1));
    ASSERT(map[PAGE + 1] == 'a' && in_file == 0);
    EQUAL(WTERMSIG(wait_status(CHILD(map[2 * PAGE] = 1))), SIGBUS);
    OK(madvise((char *)map, PAGE, MADV_DONTNEED));
    ASSERT(map[0] == 'a' && map[1] == 0);
}

TEST(resident_size_counts_touched_pages) {
    long before = resident_kib();
    char *map = map_anonymous(4096 * MIB);
    BETWEEN(resident_kib() - before, -1024, 1024);
    memset(map, 1, 16 * MIB);
    BETWEEN(resident_kib() - before, 15 << 10, 24 << 10);
    struct rusage usage;
    OK(getrusage(RUSAGE_SELF, &usage));
    BETWEEN(usage.ru_maxrss, 15 << 10, 64 << 10);
}

static long recurse(long depth) {
    volatile char frame[PAGE];
    frame[0] = 1;
    return depth ? recurse(depth - 1) + frame[0] : 0;
}

TEST(stack_grows_to_its_limit) {
    OK(setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0}));
    OK(setrlimit(RLIMIT_STACK, &(struct rlimit){32 * MIB, 32 * MIB}));
    EQUAL(recurse(24 * MIB / PAGE), 24 * MIB / PAGE);
    EQUAL(WTERMSIG(wait_status(CHILD(_exit(recurse(40 * MIB / PAGE) == 0)))), SIGSEGV);
}

TEST(fork_honours_advice) {
    char *wiped = map_anonymous(PAGE), *dropped = map_anonymous(PAGE);
    *wiped = *dropped = 1;
    OK(madvise(wiped, PAGE, MADV_WIPEONFORK)), OK(madvise(dropped, PAGE, MADV_DONTFORK));
    EQUAL(wait_status(CHILD(EQUAL(*wiped, 0); FAILS(msync(dropped, PAGE, MS_ASYNC), ENOMEM))), 0);
    FAILS(madvise(wiped, PAGE, 12345), EINVAL);
}

TEST(address_space_limit_is_enforced) {
    OK(setrlimit(RLIMIT_AS, &(struct rlimit){256 * MIB, 256 * MIB}));
    FAILS(mmap(NULL, 512 * MIB, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), ENOMEM);
}

POLLUX_TEST(cgroup_files_show_the_limits) {
    EQUAL(read_number("/sys/fs/cgroup/memory.max", ""), 512 * MIB);
    EQUAL(read_number("/proc/meminfo", "MemTotal:"), 512 << 10);
    long before = read_number("/proc/meminfo", "MemAvailable:");
    memset(map_anonymous(64 * MIB), 1, 64 * MIB);
    BETWEEN(before - read_number("/proc/meminfo", "MemAvailable:"), 48 << 10, 80 << 10);
}

POLLUX_TEST(largest_process_is_killed_at_the_limit) {
    for (int makes_syscalls = 0; makes_syscalls < 2; makes_syscalls++) {
        long kills = read_number("/sys/fs/cgroup/memory.events", "oom_kill");
        pid_t small = CHILD(pause());
        pid_t large = CHILD(volatile char *map = map_anonymous(4096 * MIB); for (long at = 0; at < 4096 * MIB; at += PAGE) {
            map[at] = 1;
            if (makes_syscalls) getppid();
        });
        EQUAL(wait_status(large), SIGKILL);
        EQUAL(read_number("/sys/fs/cgroup/memory.events", "oom_kill"), kills + 1);
        OK(kill(small, SIGTERM));
        EQUAL(wait_status(small), SIGTERM);
    }
}
