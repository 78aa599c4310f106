// What the native machine provides below the syscalls: clocks, segment registers, addresses, and untouched memory.
#include "test.h"
#include <asm/prctl.h>
#include <sys/time.h>
#include <x86intrin.h>

#define PAGE 4096L
#define GIB (1L << 30)
#define TIB (1L << 40)

static long now_ns(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

static long read_monotonic(void) { return now_ns(CLOCK_MONOTONIC); }
static long read_realtime(void) { return now_ns(CLOCK_REALTIME); }
static long read_thread_time(void) { return now_ns(CLOCK_THREAD_CPUTIME_ID); }
static long read_time_stamp(void) { return __rdtsc(); }

static long read_time_of_day(void) {
    struct timeval now;
    gettimeofday(&now, NULL);
    return now.tv_sec * 1000000000 + now.tv_usec * 1000;
}

// Each pass depends on the previous one, and takes at least three cycles. No CPU has more than 7.5 GHz.
static void compute_at_least_ns(long ns) {
    long value = 3;
    for (long pass = 0; pass < ns * 5 / 2; pass++) __asm__ volatile("imul %0, %0" : "+r"(value));
}

TEST(clocks_show_a_short_computation) {
    long (*clocks[])(void) = {read_monotonic, read_realtime, read_thread_time, read_time_stamp, read_time_of_day};
    for (int i = 0; i < 5; i++) {
        int too_short = 0;
        for (int round = 0; round < 40; round++) {
            long start = clocks[i]();
            compute_at_least_ns(100000);
            too_short += clocks[i]() - start < 70000;
        }
        // The host may correct the clock meanwhile.
        BETWEEN(too_short, 0, 2);
    }
}

// Generators of entropy reject a timer of which a first, second or third difference is mostly zero.
TEST(clock_readings_vary_and_never_go_back) {
    long (*clocks[])(void) = {read_monotonic, read_time_stamp};
    for (int i = 0; i < 2; i++) {
        long previous = clocks[i](), differences[3] = {0}, stuck = 0;
        for (int round = 0; round < 20000; round++) {
            for (int pass = 0; pass <= round % 7; pass++) compute_at_least_ns(20);
            long now = clocks[i](), difference = now - previous, is_stuck = 0;
            ASSERT(difference >= 0);
            for (int order = 0; order < 3; order++) {
                long next = difference - differences[order];
                is_stuck |= !difference;
                differences[order] = difference;
                difference = next;
            }
            stuck += is_stuck;
            previous = now;
        }
        BETWEEN(stuck, 0, 16000);
    }
}

static long read_gs(void) {
    long value;
    __asm__ volatile("mov %%gs:8, %0" : "=r"(value));
    return value;
}

static void *use_own_gs(void *argument) {
    long cells[2] = {0, (long)argument}, base = 0;
    EQUAL(read_gs(), 42);
    OK(syscall(SYS_arch_prctl, ARCH_SET_GS, cells));
    for (int i = 0; i < 20; i++) {
        usleep(100);
        EQUAL(read_gs(), argument);
    }
    OK(syscall(SYS_arch_prctl, ARCH_GET_GS, &base));
    EQUAL(base, cells);
    return NULL;
}

static void check_gs(int signal) { EQUAL(read_gs(), 42); }

TEST(each_thread_has_its_own_gs) {
    static long cells[2] = {0, 42};
    pthread_t threads[2];
    FAILS(syscall(SYS_arch_prctl, ARCH_SET_GS, 1L << 47), EPERM);
    OK(syscall(SYS_arch_prctl, ARCH_SET_GS, cells));
    for (long i = 0; i < 2; i++) EQUAL(pthread_create(&threads[i], NULL, use_own_gs, (void *)i), 0);
    for (int i = 0; i < 2; i++) EQUAL(pthread_join(threads[i], NULL), 0);
    signal(SIGUSR1, check_gs);
    raise(SIGUSR1);
    EQUAL(wait_status(CHILD(EQUAL(read_gs(), 42))), 0);
    EQUAL(wait_status(CHILD(execl("/proc/self/exe", "test", "--run", "after_exec_gs_is_zero", NULL); _exit(1))), 0);
}

TEST(after_exec_gs_is_zero) {
    long base = 1;
    OK(syscall(SYS_arch_prctl, ARCH_GET_GS, &base));
    EQUAL(base, 0);
}

TEST(wrgsbase_lasts_across_syscalls_and_computations) {
    static long cells[2] = {0, 7};
    __asm__ volatile("wrgsbase %0" : : "r"(cells));
    compute_at_least_ns(8000000);
    EQUAL(read_gs(), 7);
    usleep(100);
    EQUAL(read_gs(), 7);
}

static char *map_at(long address, long bytes, int protection) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | (address ? MAP_FIXED_NOREPLACE : 0);
    return OK(mmap((void *)address, bytes, protection, flags, -1, 0));
}

// The host's kernel may have placed the program at these addresses.
POLLUX_TEST(addresses_of_sanitizers_are_free) {
    long addresses[] = {0x100000000000, 0x500000000000, 0x600000000000, 0x700000000000, 0x7b0000000000};
    for (int i = 0; i < 5; i++) {
        char *memory = map_at(addresses[i], TIB, PROT_READ | PROT_WRITE);
        memory[0] = memory[TIB - 1] = 1;
        EQUAL(wait_status(CHILD(EQUAL(memory[TIB - 1] + memory[TIB / 2], 1))), 0);
        // `mov $39, %eax; syscall; ret`
        memcpy(memory, "\xb8\x27\0\0\0\x0f\x05\xc3", 8);
        OK(mprotect(memory, PAGE, PROT_READ | PROT_EXEC));
        EQUAL(((long (*)(void))memory)(), getpid());
    }
    // ThreadSanitizer expects libraries and the stack here.
    ASSERT((long)stdout > 0x7e8000000000 && (long)addresses > 0x7e8000000000);
    FAILS(mmap((void *)0x550000000000, PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0), ENOMEM);
    FAILS(mmap((void *)0x54fffffff000, PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0), ENOMEM);
    OK(munmap((void *)0x500000000000, 0x200000000000));
    EQUAL(*(volatile char *)(0x700000000000 + TIB - 1), 1);
}

static long sum_pages(volatile char *memory, long bytes) {
    long sum = 0;
    for (long at = 0; at < bytes; at += PAGE) sum += memory[at];
    return sum;
}

// The workload has 512 MiB.
TEST(reading_untouched_memory_uses_none) {
    char *table = map_at(0, GIB, PROT_READ | PROT_WRITE);
    long before = read_number("/proc/self/status", "VmRSS:");
    for (long at = 0; at < GIB; at += 64 * MIB) table[at] = 1;
    EQUAL(sum_pages(table, GIB), 16);
    EQUAL(wait_status(CHILD(table[PAGE] = 1; EQUAL(sum_pages(table, GIB), 17))), 0);
    memset(table, 1, 32 * MIB);
    OK(madvise(table, 32 * MIB, MADV_DONTNEED));
    EQUAL(sum_pages(table, GIB), 15);
    // A host with transparent huge pages allocates 2 MiB for each write.
    BETWEEN(read_number("/proc/self/status", "VmRSS:") - before, -4096, 48 << 10);
}

TEST(every_kind_of_write_reaches_untouched_memory) {
    char *memory = map_at(0, 64 * MIB, PROT_NONE), *moved = map_at(0, 64 * MIB, PROT_NONE), byte;
    int ends[2];
    OK(pipe(ends));
    OK(mprotect(memory, 64 * MIB, PROT_READ));
    EQUAL(sum_pages(memory, 64 * MIB), 0);
    OK(mprotect(memory + PAGE, PAGE, PROT_READ | PROT_WRITE));
    memory[PAGE] = 1;
    OK(mprotect(memory, 64 * MIB, PROT_READ | PROT_WRITE));
    OK(write(ends[1], memory + PAGE, 1));
    EQUAL(read(ends[0], memory + 8 * MIB, 1), 1);
    OK(write(ends[1], memory + 16 * MIB, 1));
    EQUAL(read(ends[0], &byte, 1) + byte, 1);
    OK(clock_gettime(CLOCK_REALTIME, (struct timespec *)(memory + 24 * MIB + 8)));
    ASSERT(((long *)(memory + 24 * MIB))[1] > 0);
    pid_t child = CHILD(EQUAL(read(ends[0], memory + 32 * MIB, 1), 1); EQUAL(sum_pages(memory, 64 * MIB), 3));
    memory[40 * MIB] = 1;
    OK(write(ends[1], memory + PAGE, 1));
    EQUAL(wait_status(child), 0);
    OK(mremap(memory + 32 * MIB, 32 * MIB, 32 * MIB, MREMAP_MAYMOVE | MREMAP_FIXED, moved));
    moved[16 * MIB] = 1;
    EQUAL(sum_pages(moved, 32 * MIB) + sum_pages(memory, 32 * MIB), 4);
}

TEST(after_exec_address_of_library) {
    void *address = stdout;
    OK(write(100, &address, sizeof address));
}

// Their code could not be shared otherwise.
POLLUX_TEST(library_has_one_address_in_all_processes) {
    int ends[2];
    void *address;
    OK(pipe(ends));
    OK(dup2(ends[1], 100));
    pid_t child = CHILD(execl("/proc/self/exe", "test", "--run", "after_exec_address_of_library", NULL); _exit(1));
    EQUAL(wait_status(child), 0);
    OK(read(ends[0], &address, sizeof address));
    EQUAL(address, stdout);
}
