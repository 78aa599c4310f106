/* Orbit tasks for programs in a Pollux workload that runs with --orbit (docs/explanation/orbit.md).
 * A task is a function of this program. It runs on the backup's host, in a copy of the whole machine as of the
 * call. It may change anything, crash, loop or leak; only the data that it sends reaches this machine.
 * Memory is copied, but disks are not. If a file was not in the page cache and has changed since the call, a task
 * may read arbitrary data from it.
 * Threads may share orbits. Only one process can have the port open, and a child of fork() must not use
 * it. */
#ifndef POLLUX_ORBIT_H
#define POLLUX_ORBIT_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

struct orbit;
struct orbit_future;

/* `argument` points to the caller's argument, as of the call. */
typedef uint64_t (*orbit_task)(const void *argument);

/* The limits of one call. 0 selects the default. */
struct orbit_limits {
    uint64_t instructions; /* of the whole copy, including its kernel and other processes; default 10^10.
                            * A native workload counts nanoseconds of CPU time. */
    uint64_t pages;        /* 4 KiB pages written to memory and disks; default 65536, at most 262144 */
    uint64_t milliseconds; /* from the call, including time in the queue; default 60000, at most 600000 */
};

enum orbit_status {
    ORBIT_RETURNED,
    ORBIT_CRASHED,             /* or has called exit(); the value is a wait status */
    ORBIT_OUT_OF_INSTRUCTIONS,
    ORBIT_OUT_OF_PAGES,        /* or has sent more than 64 MiB */
    ORBIT_OUT_OF_TIME,
    ORBIT_REFUSED,             /* 16 calls are open, or the host's log has the cause */
    ORBIT_LOST,                /* its host or its copy has failed; retry the call */
    ORBIT_CANCELLED,
    ORBIT_SKIPPED,
};

/* How a new call treats unfinished calls of the same orbit. */
enum {
    ORBIT_SKIP_ANY = 1,        /* the new call is skipped if there is one */
    ORBIT_SKIP_SAME_ARG = 2,   /* ... if there is one with an identical argument */
    ORBIT_CANCEL_ANY = 4,      /* they are cancelled */
    ORBIT_CANCEL_SAME_ARG = 8, /* ... those with an identical argument are cancelled */
};

enum orbit_state { ORBIT_NEW, ORBIT_STARTED, ORBIT_STOPPED }; /* never called; a call has not ended; all have */

/* Only a task that has returned has data and updates. */
struct orbit_result {
    enum orbit_status status;
    uint64_t value;
    unsigned char *data; /* the data that it has sent, in order */
    size_t size;
    unsigned char *updates; /* for orbit_apply() */
    size_t updates_size;
};

/* Returns NULL on failure, with errno ENOENT (no --orbit), EBUSY (another process has the port) or EACCES.
 * `limits` may be NULL. */
struct orbit *orbit_create(orbit_task task, const struct orbit_limits *limits);
/* Cancels the orbit's calls; their futures remain valid. Destroying the last orbit closes the port. */
void orbit_destroy(struct orbit *orbit);
enum orbit_state orbit_state(struct orbit *orbit);

/* Starts a call and returns immediately. Calls of one orbit run in order, one at a time. `size` is used only by
 * the _SAME_ARG flags. Returns NULL if memory is exhausted; the next three functions treat NULL as a refused call. */
struct orbit_future *orbit_call_async(struct orbit *orbit, unsigned flags, const void *argument, size_t size);
/* Returns whether orbit_wait() would return immediately. Each call fetches up to 16 KiB more of a long result. */
int orbit_ready(struct orbit_future *future);
void orbit_cancel(struct orbit_future *future);
/* Waits for the result, and frees the future. Call it once per future. */
struct orbit_result orbit_wait(struct orbit_future *future);
struct orbit_result orbit_call(struct orbit *orbit, const void *argument);

/* Writes the task's updates into this process. The caller must ensure that the addresses are still valid. */
void orbit_apply(const struct orbit_result *result);
void orbit_free(struct orbit_result *result);
const char *orbit_describe(enum orbit_status status);

/* The only functions that a task may call. They append data to the result, and register memory that orbit_apply()
 * sets to its current content in the task. */
void orbit_send(const void *data, size_t size);
void orbit_update(const void *place, size_t size);

#ifdef __cplusplus
}
#endif
#endif
