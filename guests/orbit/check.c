/* Tests the API of orbit.h in a guest: `check`, `check instants`, `check speed`, and `check outlive`, which waits
 * for a host to fail. */
#include "orbit.h"

#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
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
