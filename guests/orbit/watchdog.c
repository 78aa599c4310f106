/* A deadlock watchdog, modelled on Orbit's for MySQL and Apache. The task walks the wait-for graph without
 * locking, because its copy does not change. Two workers take two locks in opposite orders. */
#include "orbit.h"

#include <pthread.h>
#include <stdio.h>
#include <unistd.h>

enum { WORKERS = 2 };

struct lock {
    pthread_mutex_t mutex;
    const char *name, *creator;
    struct worker *_Atomic holder;
};

static struct worker {
    const char *name;
    struct lock *first, *second, *_Atomic waits_for;
} workers[WORKERS];

static struct lock accounts, journal;
static pthread_barrier_t bad_luck;

#define create(name) (name = (struct lock){PTHREAD_MUTEX_INITIALIZER, #name, __func__, NULL})

static void take(struct worker *worker, struct lock *lock)
{
    worker->waits_for = lock;
    pthread_mutex_lock(&lock->mutex);
    worker->waits_for = NULL;
    lock->holder = worker;
}

static void *work(void *argument)
{
    struct worker *worker = argument;
    take(worker, worker->first);
    pthread_barrier_wait(&bad_luck);
    take(worker, worker->second);
    return NULL;
}

static int waits_for_itself(const struct worker *worker)
{
    const struct worker *next = worker;
    for (int steps = 0; steps < WORKERS && next && next->waits_for; steps++)
        if ((next = next->waits_for->holder) == worker)
            return 1;
    return 0;
}

static uint64_t find_deadlocks(const void *all)
{
    uint64_t stuck = 0;
    for (const struct worker *worker = all, *end = worker + WORKERS; worker < end; worker++) {
        if (!waits_for_itself(worker))
            continue;
        const struct lock *lock = worker->waits_for;
        char text[200];
        int size = snprintf(text, sizeof text, "%s waits for %s, created by %s, held by %s\n", worker->name, lock->name,
                            lock->creator, lock->holder->name);
        orbit_send(text, (size_t)size);
        stuck++;
    }
    return stuck;
}

static void open_books(void)
{
    create(accounts);
    create(journal);
    workers[0] = (struct worker){"transfer", &accounts, &journal, NULL};
    workers[1] = (struct worker){"audit", &journal, &accounts, NULL};
    pthread_barrier_init(&bad_luck, NULL, WORKERS);
    for (int i = 0; i < WORKERS; i++)
        pthread_create(&(pthread_t){0}, NULL, work, &workers[i]);
}

int main(void)
{
    struct orbit *watchdog = orbit_create(find_deadlocks, NULL);
    if (!watchdog)
        return perror("no port for tasks (it needs --orbit, and one process has it at a time)"), 1;
    open_books();
    for (;; usleep(100000)) {
        struct orbit_result found = orbit_call(watchdog, workers);
        if (found.status == ORBIT_RETURNED && found.value)
            return fwrite(found.data, found.size, 1, stdout) != 1;
        orbit_free(&found);
    }
}
