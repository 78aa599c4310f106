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

static char *map_private(long bytes) {
    return OK(mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
}

// The reservations add up to several times the offsets of the memory file.
TEST(addresses_can_be_reserved_for_ever) {
    long bytes = 1L << 45;
    char *kept[64];
    for (int round = 0; round < 64; round++) {
        kept[round] = map_private(4096);
        *kept[round] = round + 1;
        for (int i = 0; i < 1200; i++) OK(munmap(OK(mmap(NULL, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)), bytes));
        char *fresh = map_private(MIB);
        for (long at = 0; at < MIB; at += 4096) EQUAL(fresh[at]++, 0);
        EQUAL(wait_status(CHILD(EQUAL(fresh[0]++, 1); *kept[round] = 0)), 0);
        OK(munmap(fresh, MIB));
    }
    for (int round = 0; round < 64; round++) EQUAL(*kept[round], round + 1);
}

// Enough pages change for their copies to be moved back when the child has exited.
POLLUX_TEST(fork_copies_only_the_pages_that_change) {
    enum { PAGES = 16384, ROUNDS = 4, STRIDE = 16 };
    char *data = map_private(PAGES * 4096L);
    memset(data, 1, PAGES * 4096L);
    for (int round = 0; round < ROUNDS; round++) {
        int ends[2];
        OK(pipe(ends));
        long before = read_number("/sys/fs/cgroup/memory.current", "");
        pid_t child = CHILD(
            OK(read(ends[0], &(char){0}, 1));
            for (long page = 0; page < PAGES; page++) EQUAL(data[page * 4096], 1 + (page % STRIDE < 2 * round && page % 2 == 0)));
        for (long page = 2 * round; page < PAGES; page += STRIDE) data[page * 4096]++;
        BETWEEN(read_number("/sys/fs/cgroup/memory.current", "") - before, 0, 2 * PAGES / STRIDE * 4096);
        OK(write(ends[1], "", 1));
        EQUAL(wait_status(child), 0);
        // Both a write and the next `fork` move the copies back.
        for (long page = 1; round % 2 && page < PAGES; page += 512) ((volatile char *)data)[page * 4096] = 1;
    }
    for (long page = 0; page < PAGES; page++) EQUAL(data[page * 4096], 1 + (page % STRIDE < 2 * ROUNDS && page % 2 == 0));
}

static void touch_stack(void) {
    volatile char bytes[64 << 10];
    for (size_t i = 0; i < sizeof bytes; i += 512) bytes[i] = 1;
}

// The copies before and behind a range of 4 MiB enclose the place that is reserved for those of another range.
TEST(page_that_is_moved_back_overwrites_no_later_copy) {
    const long window = 4 * MIB;
    volatile char *data = (char *)(((long)map_private(12 * window) + window) & -window);
    memset((char *)data, 1, 10 * window);
    volatile char *moved = data + window + 100 * 4096, *copied = moved + 4 * window;
    OK(mmap((char *)moved, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0));
    *moved = 1;
    int ends[2];
    OK(pipe(ends));
    touch_stack();
    pid_t child = CHILD(OK(munmap((char *)moved, 4096)); OK(write(ends[1], "", 1)); pause());
    OK(read(ends[0], &(char){0}, 1));
    touch_stack();
    for (long offset = 10 * window - 4096; offset > 7 * window; offset -= 2 * 4096) data[offset] = 2;
    data[window - 4096] = 3;
    data[5 * window + 7 * 4096] = 3;
    data[2 * window] = 3;
    *moved = 4;
    *copied = 5;
    EQUAL(*moved, 4);
    OK(kill(child, SIGKILL));
    EQUAL(wait_status(child), SIGKILL);
}

TEST(parent_learns_the_peak_resident_size) {
    // The library OS makes 16 such measurements in a second, and the earlier tests may have used them up.
    sleep(1);
    for (int unmaps = 0; unmaps < 2; unmaps++) {
        struct rusage usage;
        pid_t child = CHILD(char *data = memset(map_private(48 * MIB), 1, 48 * MIB); if (unmaps) OK(munmap(data, 48 * MIB)));
        OK(wait4(child, NULL, 0, &usage));
        BETWEEN(usage.ru_maxrss, 46 << 10, 64 << 10);
    }
}

// One victim is between two syscalls, and the other is blocked while another process takes the memory.
POLLUX_TEST(kill_for_memory_releases_robust_mutexes) {
    pthread_mutex_t *mutexes = OK(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
    pthread_mutex_t private;
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_init(&private, &attributes);
    for (int i = 0; i < 2; i++) pthread_mutex_init(&mutexes[i], &attributes);
    pid_t blocked = CHILD(
        OK(write(OK(open("/proc/self/oom_score_adj", O_WRONLY)), "1000", 4));
        memset(map_private(200 * MIB), 1, 200 * MIB);
        pthread_mutex_lock(&mutexes[0]);
        pause());
    while (!mutexes[0].__data.__lock) usleep(1000);
    pid_t running = CHILD(
        char *data = map_private(2048 * MIB);
        pthread_mutex_lock(&mutexes[1]);
        pthread_mutex_lock(&private);
        // With a backup, another process can be killed only at a syscall of this one.
        for (long at = 0; at < 450 * MIB; at += MIB) memset(data + at, 1, MIB), usleep(100);
        memset(data, 1, 2048 * MIB);
        OK(write(2, data, 1)));
    EQUAL(wait_status(blocked), SIGKILL);
    EQUAL(wait_status(running), SIGKILL);
    for (int i = 0; i < 2; i++) EQUAL(pthread_mutex_trylock(&mutexes[i]), EOWNERDEAD);
}

// The shared memory is exactly as much as a kill may log at first, and the head of glibc's robust list adds a page.
POLLUX_TEST(kill_for_memory_counts_robust_lists_toward_the_logged_state) {
    pid_t child = CHILD(
        char *shared = OK(mmap(NULL, 96 * MIB, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
        char *data = map_private(480 * MIB);
        memset(data, 1, 380 * MIB);
        usleep(100);
        memset(shared, 1, 96 * MIB);
        memset(data + 380 * MIB, 1, 100 * MIB);
        for (;;) __asm__ volatile("" : : "r"(data), "r"(shared) : "memory"));
    EQUAL(wait_status(child), SIGKILL);
}
