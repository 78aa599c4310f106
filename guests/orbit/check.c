/* Tests the API of orbit.h in a guest: `check`, `check instants`, `check large FILE`, `check speed`, and
 * `check outlive`, which waits for a host to fail. */
#include "orbit.h"

#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/reboot.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum job { READ, CRASH, LOOP, LEAK, HALT, WRITE_FILE, UPDATE, SEND };
enum { LONG_BYTES = 1 << 20, ROUNDS = 101 };

static const struct orbit_limits FOR_LONG = {.instructions = UINT64_MAX, .milliseconds = 600000};
static uint64_t state, other;
static void *volatile leaked;

static uint64_t task(const void *argument)
{
    switch (*(const enum job *)argument) {
    case READ:
        break;
    case CRASH:
        orbit_send("half", 4);
        raise(SIGSEGV);
        break;
    case LOOP:
        for (;;)
            ;
    case LEAK:
        for (;;)
            leaked = memset(malloc(4096), 1, 4096);
    case HALT:
        reboot(RB_POWER_OFF);
        _exit(1); /* a native workload cannot power off */
    case WRITE_FILE:
        assert(!fsync(creat("/root/of-the-copy", 0600)));
        break;
    case UPDATE:
        state = other = 7;
        orbit_send("ab", 2);
        orbit_update(&state, sizeof state);
        orbit_send("c", 1);
        break;
    case SEND:
        for (uint32_t i = 0, block[1024]; i < LONG_BYTES / 4; i++) {
            block[i % 1024] = i;
            if (i % 1024 == 1023)
                orbit_send(block, sizeof block);
        }
    }
    return state;
}

static struct orbit_future *begin(struct orbit *orbit, enum job job, unsigned flags)
{
    return orbit_call_async(orbit, flags, &job, sizeof job);
}

#define expect(future, status) expect_at(__LINE__, future, status)
static struct orbit_result expect_at(int line, struct orbit_future *future, enum orbit_status status)
{
    struct orbit_result result = orbit_wait(future);
    if (result.status != status) {
        printf("line %d: %s, and not %s\n", line, orbit_describe(result.status), orbit_describe(status));
        exit(1);
    }
    return result;
}

static void each_call_sees_its_own_instant(struct orbit *orbit)
{
    struct orbit_future *futures[8];
    for (state = 0; state < 8; state++)
        futures[state] = begin(orbit, READ, 0);
    for (uint64_t i = 0; i < 8; i++)
        assert(expect(futures[i], ORBIT_RETURNED).value == i);
}

static void only_what_is_sent_comes_back(struct orbit *orbit)
{
    state = other = 1;
    struct orbit_result result = expect(begin(orbit, UPDATE, 0), ORBIT_RETURNED);
    assert(state == 1 && result.size == 3 && !memcmp(result.data, "abc", 3));
    orbit_apply(&result);
    assert(state == 7 && other == 1);
    expect(begin(orbit, WRITE_FILE, 0), ORBIT_RETURNED);
    assert(access("/root/of-the-copy", F_OK));
}

static void *fetch_a_long_result(void *orbit)
{
    struct orbit_result result = expect(begin(orbit, SEND, 0), ORBIT_RETURNED);
    assert(result.size == LONG_BYTES);
    for (uint32_t i = 0; i < LONG_BYTES / 4; i++)
        assert(((uint32_t *)result.data)[i] == i);
    return NULL;
}

static void no_task_hurts_its_caller(struct orbit *orbit)
{
    struct orbit_result result = expect(begin(orbit, CRASH, 0), ORBIT_CRASHED);
    assert(WTERMSIG((int)result.value) == SIGSEGV && !result.size);
    expect(begin(orbit, HALT, 0), ORBIT_CRASHED);
    struct orbit_limits steps = {.instructions = 20000000}, pages = {.pages = 2000}, time = {UINT64_MAX, 0, 200};
    expect(begin(orbit_create(task, &steps), LOOP, 0), ORBIT_OUT_OF_INSTRUCTIONS);
    expect(begin(orbit_create(task, &pages), LEAK, 0), ORBIT_OUT_OF_PAGES);
    expect(begin(orbit_create(task, &time), LOOP, 0), ORBIT_OUT_OF_TIME);
}

static void calls_wait_in_line_and_are_skipped_and_cancelled(struct orbit *beside)
{
    struct orbit *orbit = orbit_create(task, &FOR_LONG);
    assert(orbit_state(orbit) == ORBIT_NEW);
    struct orbit_future *first = begin(orbit, LOOP, 0), *second = begin(orbit, READ, ORBIT_SKIP_SAME_ARG);
    expect(begin(orbit, LOOP, ORBIT_SKIP_SAME_ARG), ORBIT_SKIPPED);
    expect(begin(orbit, CRASH, ORBIT_SKIP_ANY), ORBIT_SKIPPED);
    expect(begin(beside, SEND, ORBIT_SKIP_ANY), ORBIT_RETURNED);
    assert(!orbit_ready(second) && orbit_state(orbit) == ORBIT_STARTED);
    struct orbit_future *third = begin(orbit, READ, ORBIT_CANCEL_SAME_ARG);
    expect(second, ORBIT_CANCELLED);
    assert(!orbit_ready(first));
    orbit_cancel(first);
    expect(first, ORBIT_CANCELLED);
    expect(third, ORBIT_RETURNED);
    assert(orbit_state(orbit) == ORBIT_STOPPED);
    for (int i = 0; i < 16; i++)
        first = begin(orbit, LOOP, 0);
    expect(begin(beside, READ, 0), ORBIT_REFUSED);
    second = begin(orbit, LOOP, ORBIT_CANCEL_ANY);
    expect(first, ORBIT_CANCELLED);
    orbit_destroy(orbit);
    orbit_wait(second);
}

enum { LARGE_BYTES = 32 << 20, LARGE_PAGES = LARGE_BYTES / 4096 };

/* The same bytes in each kind of memory, of which a task checks every `stride`th page. */
struct large {
    unsigned char *private, *shared, *discarded;
    int file;
    size_t stride;
    unsigned char value;
};

static uint64_t count_wrong_pages(const void *argument)
{
    const struct large *large = argument;
    uint64_t wrong = 0;
    assert(!madvise(large->discarded, 1 << 20, MADV_DONTNEED));
    assert(pwrite(large->file, "", 1, 4096 + 1) == 1);
    for (size_t at = 0; at < LARGE_BYTES; at += 4096 * large->stride) {
        unsigned char byte;
        assert(pread(large->file, &byte, 1, (off_t)at) == 1);
        large->private[at + 1]++;
        large->shared[at + 1]++;
        wrong += byte != large->value || large->private[at] != large->value || large->shared[at] != large->value;
    }
    /* What the task has changed must stay so, however much of the memory has been copied since. */
    for (size_t at = 0; at < LARGE_BYTES; at += 4096 * large->stride)
        wrong += large->private[at + 1] != large->value + 1 || large->shared[at + 1] != large->value + 1;
    unsigned char written = 1;
    assert(pread(large->file, &written, 1, 4096 + 1) == 1);
    return wrong + written + large->discarded[0] + (large->discarded[1 << 20] != large->value);
}

static void fill(struct large *large, unsigned char value)
{
    large->value = value;
    memset(large->private, value, LARGE_BYTES);
    memset(large->shared, value, LARGE_BYTES);
    memset(large->discarded, value, 2 << 20);
    assert(pwrite(large->file, large->private, LARGE_BYTES, 0) == LARGE_BYTES);
}

/* The caller overwrites everything directly after each call, so a copy that reads too late finds another value. */
static void short_and_long_tasks_see_a_large_memory_as_it_was(const char *path)
{
    struct orbit *orbit = orbit_create(count_wrong_pages, &FOR_LONG);
    struct large large = {.file = open(path, O_RDWR | O_CREAT, 0600)};
    large.private = mmap(NULL, LARGE_BYTES, PROT_READ | PROT_WRITE, MAP_ANONYMOUS | MAP_PRIVATE, -1, 0);
    large.discarded = mmap(NULL, 2 << 20, PROT_READ | PROT_WRITE, MAP_ANONYMOUS | MAP_PRIVATE, -1, 0);
    large.shared = mmap(NULL, LARGE_BYTES, PROT_READ | PROT_WRITE, MAP_ANONYMOUS | MAP_SHARED, -1, 0);
    fill(&large, 1);
    for (large.stride = LARGE_PAGES / 2; large.stride; large.stride /= 16) {
        struct orbit_future *futures[2];
        for (int i = 0; i < 2; i++) {
            futures[i] = orbit_call_async(orbit, 0, &large, sizeof large);
            fill(&large, large.value + 1);
        }
        for (int i = 0; i < 2; i++)
            assert(expect(futures[i], ORBIT_RETURNED).value == 0);
    }
}

static uint64_t read_every_page(const void *argument)
{
    uint64_t sum = 0;
    for (size_t at = 0; at < LARGE_BYTES; at += 4096)
        sum += ((const volatile unsigned char *)argument)[at];
    return sum;
}

static uint64_t resident_pages(const void *argument)
{
    unsigned long pages = 0;
    assert(!argument && fscanf(fopen("/proc/self/statm", "r"), "%*u %lu", &pages) == 1);
    return pages;
}

static void pages_that_a_task_has_not_written_are_resident_and_outside_its_limit(void)
{
    struct orbit_limits few_pages = {.pages = LARGE_PAGES / 8};
    unsigned char *zeros = mmap(NULL, LARGE_BYTES, PROT_READ | PROT_WRITE, MAP_ANONYMOUS | MAP_PRIVATE, -1, 0);
    memset(zeros, 0, LARGE_BYTES);
    struct orbit *reader = orbit_create(read_every_page, &few_pages);
    assert(expect(orbit_call_async(reader, 0, zeros, 0), ORBIT_RETURNED).value == 0);
    struct orbit *gauge = orbit_create(resident_pages, NULL);
    assert(expect(orbit_call_async(gauge, 0, NULL, 0), ORBIT_RETURNED).value >= 2 * LARGE_PAGES);
}

static double now_us(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

static int compare(const void *a, const void *b)
{
    return (*(const double *)a > *(const double *)b) - (*(const double *)a < *(const double *)b);
}

/* Prints the median pause of the caller and the median time until the task ends, and the same for fork(). */
static void measure(struct orbit *orbit, size_t mib)
{
    double took[4][ROUNDS];
    leaked = memset(malloc(mib << 20), 1, mib << 20);
    for (int i = 0; i < ROUNDS; i++) {
        double begun = now_us();
        struct orbit_future *future = begin(orbit, READ, 0);
        took[0][i] = now_us() - begun;
        expect(future, ORBIT_RETURNED);
        took[1][i] = now_us() - begun;
    }
    for (int i = 0; i < ROUNDS; i++) {
        double begun = now_us();
        if (!fork())
            _exit(0);
        took[2][i] = now_us() - begun;
        wait(NULL);
        took[3][i] = now_us() - begun;
    }
    printf("%zu MiB", mib);
    for (int i = 0; i < 4; i++) {
        qsort(took[i], ROUNDS, sizeof(double), compare);
        printf(", %s %.0f us", (const char *[]){"call_async", "call", "fork", "fork and wait"}[i], took[i][ROUNDS / 2]);
    }
    puts("");
    free(leaked);
}

int main(int count, char **words)
{
    struct orbit *orbit = orbit_create(task, &FOR_LONG);
    if (!orbit)
        return perror("no port for tasks (it needs --orbit, and one process has it at a time)"), 1;
    if (count > 1 && !strcmp(words[1], "speed")) {
        measure(orbit, 1);
        measure(orbit, 256);
    } else if (count > 2 && !strcmp(words[1], "large")) {
        short_and_long_tasks_see_a_large_memory_as_it_was(words[2]);
        pages_that_a_task_has_not_written_are_resident_and_outside_its_limit();
    } else if (count > 1 && !strcmp(words[1], "instants")) {
        for (int i = 0; i < 3; i++)
            each_call_sees_its_own_instant(orbit);
    } else if (count > 1) {
        expect(begin(orbit, LOOP, 0), ORBIT_LOST);
        struct orbit_result result;
        while ((result = orbit_wait(begin(orbit, UPDATE, 0))).status == ORBIT_LOST)
            ;
        assert(result.value == 7);
    } else {
        pthread_t thread;
        each_call_sees_its_own_instant(orbit);
        only_what_is_sent_comes_back(orbit);
        pthread_create(&thread, NULL, fetch_a_long_result, orbit);
        fetch_a_long_result(orbit);
        pthread_join(thread, NULL);
        no_task_hurts_its_caller(orbit);
        calls_wait_in_line_and_are_skipped_and_cancelled(orbit);
    }
    puts("all is as promised");
}
