/* Orbit's tasks for programs in a Pollux VM that runs with --orbit (docs/orbit.md).
 *
 * A task is a function of this program. It runs in a copy of the whole machine as that was at the call, on the backup's
 * host. It may read and change anything, crash, loop or leak: nothing of that reaches this machine but what it sends.
 *
 * Memory is copied, disks are not. What a task reads from a disk is what is there by then: of a file that was not in the
 * page cache and has been changed or deleted since the call, that may be anything.
 *
 * Threads may share orbits. One process of a VM has the port at a time, and a child of fork() must not use it. */
#ifndef POLLUX_ORBIT_H
#define POLLUX_ORBIT_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

struct orbit;
struct orbit_future;

/* `argument` points to what the caller gave, as it was at the call. */
typedef uint64_t (*orbit_task)(const void *argument);

/* What one call may take; 0 stands for the default. */
struct orbit_limits {
    uint64_t instructions; /* of the whole copy, its kernel and other processes too: 10^10 */
    uint64_t pages;        /* of 4 KiB that it writes, memory and disks: 65536, and 262144 at most */
    uint64_t milliseconds; /* from the call on, with the wait for its turn: 60000, and 600000 at most */
};

enum orbit_status {
    ORBIT_RETURNED,
    ORBIT_CRASHED,             /* or has called exit(); the value is the status, as of wait() */
    ORBIT_OUT_OF_INSTRUCTIONS,
    ORBIT_OUT_OF_PAGES,        /* or has sent more than 64 MiB */
    ORBIT_OUT_OF_TIME,
    ORBIT_REFUSED,             /* 16 calls are open, or the host's log says why */
    ORBIT_LOST,                /* its host or its copy is gone: call again */
    ORBIT_CANCELLED,
    ORBIT_SKIPPED,
};

/* What a new call does about those of its orbit that have not ended. */
enum {
    ORBIT_SKIP_ANY = 1,        /* it is not made if there is one */
    ORBIT_SKIP_SAME_ARG = 2,   /* ... one whose argument had the same bytes */
    ORBIT_CANCEL_ANY = 4,      /* they are cancelled */
    ORBIT_CANCEL_SAME_ARG = 8, /* ... those whose argument had the same bytes */
};

enum orbit_state { ORBIT_NEW, ORBIT_STARTED, ORBIT_STOPPED }; /* never called; a call has not ended; all have */

/* Only a task that has returned has data and updates. */
struct orbit_result {
    enum orbit_status status;
    uint64_t value;
    unsigned char *data; /* all that it has sent, in order */
    size_t size;
    unsigned char *updates; /* for orbit_apply() */
    size_t updates_size;
};

/* NULL and errno: ENOENT without --orbit, EBUSY if another process has the port, EACCES. `limits` may be NULL. */
struct orbit *orbit_create(orbit_task task, const struct orbit_limits *limits);
/* Cancels its calls; their futures stay good. The last one closes the port. */
void orbit_destroy(struct orbit *orbit);
enum orbit_state orbit_state(struct orbit *orbit);

/* Comes back at once. Calls of one orbit run in order, one at a time. `size` matters for the _SAME_ARG flags alone.
 * NULL if there is no memory, which the next three take for a call that was refused. */
struct orbit_future *orbit_call_async(struct orbit *orbit, unsigned flags, const void *argument, size_t size);
/* Whether orbit_wait() would come back at once. Each look fetches 16 KiB more of a long result. */
int orbit_ready(struct orbit_future *future);
void orbit_cancel(struct orbit_future *future);
/* Waits, and frees the future: once for each. */
struct orbit_result orbit_wait(struct orbit_future *future);
struct orbit_result orbit_call(struct orbit *orbit, const void *argument);

/* Writes the task's updates into this process. That the places are still what they were is the caller's to know. */
void orbit_apply(const struct orbit_result *result);
void orbit_free(struct orbit_result *result);
const char *orbit_describe(enum orbit_status status);

/* For tasks, which call nothing else of this library: bytes for the result; memory that orbit_apply() is to make what
 * it is in the task now. */
void orbit_send(const void *data, size_t size);
void orbit_update(const void *place, size_t size);

#ifdef __cplusplus
}
#endif
#endif
