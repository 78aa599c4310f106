/* The guest library for Orbit tasks. orbit.h describes the API, and docs/explanation/orbit.md the port's protocol.
 * A call is a write followed by a read. The machine is copied during the write, and in the copy the read returns
 * one extra byte. */
#define _GNU_SOURCE
#include "orbit.h"

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <inttypes.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define PORT "org.pollux.orbit.0"
#define PORTS "/sys/class/virtio-ports/"

enum { COPY = '!', LOST = '~' };
enum {
    CALLS_MAX = 16,
    CALL_MS_MAX = 600000,
    SILENCE_MS = 10000, /* the timeout for a response */
    LOOK_MS = 10,       /* another thread may read the response that this one waits for */
    SEND_BYTES = 2040,  /* so that a line fits a page */
    LINE_BYTES = 33000, /* the host's longest line */
};

struct orbit {
    orbit_task task;
    struct orbit_limits limits;
    uint64_t id;
    int was_called;
};

struct orbit_future {
    uint64_t id, orbit, lost_at_ms;
    int has_ended, is_whole;
    struct orbit_result result;
    size_t fetched, argument_size;
    unsigned char argument[];
};

/* A result is a sequence of these headers, each followed by its bytes. The address is NULL for plain data. */
struct piece {
    const void *place;
    size_t size;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int port = -1, orbits, is_copy;
static uint64_t last_id;
static struct orbit_future *open_calls[CALLS_MAX];
/* Only one part is in flight at a time, because more could overflow the host's buffer if the guest reads late. */
static struct orbit_future *fetching;
static char line[LINE_BYTES];
static size_t line_size;

static uint64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

static void wait_for_port(short events)
{
    poll(&(struct pollfd){.fd = port, .events = events}, 1, LOOK_MS);
}

/* The driver accepts a line completely or not at all. */
static int put(const char *text, size_t size)
{
    while (write(port, text, size) < 0) {
        if (errno != EAGAIN && errno != EINTR)
            return -1;
        wait_for_port(POLLOUT);
    }
    return 0;
}

__attribute__((format(printf, 1, 2))) static int say(const char *format, ...)
{
    char text[128];
    va_list values;
    va_start(values, format);
    int size = vsnprintf(text, sizeof text, format, values);
    va_end(values);
    return put(text, (size_t)size);
}

static void close_call(struct orbit_future *future)
{
    future->has_ended = future->is_whole = 1;
    if (fetching == future)
        fetching = NULL;
    for (int i = 0; i < CALLS_MAX; i++)
        if (open_calls[i] == future)
            open_calls[i] = NULL;
}

static void give_up(struct orbit_future *future, enum orbit_status status)
{
    if (future->id)
        say("cancel %" PRIu64 "\n", future->id);
    orbit_free(&future->result);
    future->result = (struct orbit_result){.status = status};
    close_call(future);
}

static void hear_done(struct orbit_future *future, char *rest)
{
    future->has_ended = 1;
    future->result.status = (enum orbit_status)strtoul(rest, &rest, 10);
    future->result.value = strtoull(rest, &rest, 10);
    future->result.size = strtoull(rest, &rest, 10);
    future->lost_at_ms = now_ms() + SILENCE_MS;
    if (!future->result.size)
        close_call(future);
    else if (!(future->result.data = malloc(future->result.size)))
        give_up(future, ORBIT_OUT_OF_PAGES);
}

static int digit(char hex)
{
    return hex <= '9' ? hex - '0' : hex - 'a' + 10;
}

static void hear_part(struct orbit_future *future, const char *hex)
{
    for (; hex[0] && hex[1] && future->fetched < future->result.size; hex += 2)
        future->result.data[future->fetched++] = (unsigned char)(digit(hex[0]) * 16 + digit(hex[1]));
    /* No response is due until more is requested. */
    future->lost_at_ms = UINT64_MAX;
    if (fetching == future)
        fetching = NULL;
    if (future->fetched == future->result.size)
        close_call(future);
}

static void hear_line(void)
{
    int is_done = !strncmp(line, "done ", 5);
    if (!is_done && strncmp(line, "part ", 5))
        return;
    char *rest;
    uint64_t id = strtoull(line + 5, &rest, 10);
    for (int i = 0; i < CALLS_MAX && *rest; i++) {
        struct orbit_future *future = open_calls[i];
        if (future && future->id == id && is_done && !future->has_ended)
            hear_done(future, rest);
        else if (future && future->id == id && !is_done && future->has_ended)
            hear_part(future, rest + 1);
    }
}

static void lose_those_due(uint64_t at_ms)
{
    for (int i = 0; i < CALLS_MAX; i++)
        if (open_calls[i] && open_calls[i]->lost_at_ms <= at_ms)
            give_up(open_calls[i], ORBIT_LOST);
}

/* Reads all pending responses. */
static void listen_to_port(void)
{
    char bytes[4096];
    for (ssize_t size; (size = read(port, bytes, sizeof bytes)) > 0;)
        for (ssize_t i = 0; i < size; i++) {
            if (bytes[i] == COPY) {
                is_copy = 1;
            } else if (bytes[i] == LOST) {
                line_size = 0;
                lose_those_due(UINT64_MAX);
            } else if (bytes[i] == '\n') {
                line[line_size] = 0;
                line_size = 0;
                hear_line();
            } else if (line_size < sizeof line - 1) {
                line[line_size++] = bytes[i];
            }
        }
    lose_those_due(now_ms());
}

/* Without udev the link does not exist, and the name is only in sysfs. */
static int open_port(void)
{
    char path[128] = "/dev/virtio-ports/" PORT, name[64];
    glob_t found;
    if (access(path, F_OK) && !glob(PORTS "*/name", 0, NULL, &found)) {
        for (size_t i = 0; i < found.gl_pathc; i++) {
            FILE *file = fopen(found.gl_pathv[i], "re");
            const char *device = found.gl_pathv[i] + strlen(PORTS);
            if (file && fgets(name, sizeof name, file) && !strcmp(name, PORT "\n"))
                snprintf(path, sizeof path, "/dev/%.*s", (int)strcspn(device, "/"), device);
            if (file)
                fclose(file);
        }
        globfree(&found);
    }
    if ((port = open(path, O_RDWR | O_NONBLOCK | O_CLOEXEC)) < 0)
        return -1;
    /* Responses for the port's previous user may still arrive, and must not match any of our call IDs. */
    if (last_id < now_ms() << 20)
        last_id = now_ms() << 20;
    line_size = 0;
    say("\nopen\n");
    return 0;
}

struct orbit *orbit_create(orbit_task task, const struct orbit_limits *limits)
{
    struct orbit *orbit = calloc(1, sizeof *orbit);
    pthread_mutex_lock(&lock);
    if (orbit && (orbits || !open_port())) {
        struct orbit_limits asked = limits ? *limits : (struct orbit_limits){0};
        uint64_t ms = asked.milliseconds ? asked.milliseconds : 60000;
        orbit->limits.instructions = asked.instructions ? asked.instructions : 10000000000;
        orbit->limits.pages = asked.pages ? asked.pages : 65536;
        orbit->limits.milliseconds = ms < CALL_MS_MAX ? ms : CALL_MS_MAX;
        orbit->task = task;
        orbit->id = ++last_id;
        orbits++;
    } else {
        free(orbit);
        orbit = NULL;
    }
    pthread_mutex_unlock(&lock);
    return orbit;
}

void orbit_destroy(struct orbit *orbit)
{
    pthread_mutex_lock(&lock);
    for (int i = 0; i < CALLS_MAX; i++)
        if (open_calls[i] && open_calls[i]->orbit == orbit->id)
            give_up(open_calls[i], ORBIT_CANCELLED);
    if (!--orbits) {
        close(port);
        port = -1;
    }
    pthread_mutex_unlock(&lock);
    free(orbit);
}

static int is_under_way(const struct orbit_future *future, const struct orbit *orbit)
{
    return future && future->orbit == orbit->id && !future->has_ended;
}

enum orbit_state orbit_state(struct orbit *orbit)
{
    pthread_mutex_lock(&lock);
    listen_to_port();
    enum orbit_state state = orbit->was_called ? ORBIT_STOPPED : ORBIT_NEW;
    for (int i = 0; i < CALLS_MAX; i++)
        if (is_under_way(open_calls[i], orbit))
            state = ORBIT_STARTED;
    pthread_mutex_unlock(&lock);
    return state;
}

/* All threads keep running in the copy. The task runs in a child process, so that they cannot change its memory,
 * and so that the parent can report its crash. */
static _Noreturn void be_the_copy(orbit_task task, const void *argument)
{
    signal(SIGCHLD, SIG_DFL);
    pid_t child = fork();
    if (!child) {
        say("returned %" PRIu64 "\n", task(argument));
        _exit(0);
    }
    int status = 127 << 8; /* the status that system() reports if it cannot create a child */
    while (child > 0 && waitpid(child, &status, 0) < 0 && errno == EINTR)
        ;
    say("crashed %d\n", status);
    for (;;)
        pause();
}

/* Applies the flags. Returns the slot for a new call, or NULL if the call has already ended. */
static struct orbit_future **make_room(const struct orbit *orbit, unsigned flags, struct orbit_future *future)
{
    struct orbit_future **place = NULL;
    int is_skipped = 0;
    for (int i = 0; i < CALLS_MAX; i++) {
        struct orbit_future *other = open_calls[i];
        if (is_under_way(other, orbit)) {
            int is_same = other->argument_size == future->argument_size &&
                          !memcmp(other->argument, future->argument, future->argument_size);
            if (flags & ORBIT_SKIP_ANY || (is_same && flags & ORBIT_SKIP_SAME_ARG))
                is_skipped = 1;
            else if (flags & ORBIT_CANCEL_ANY || (is_same && flags & ORBIT_CANCEL_SAME_ARG))
                give_up(other, ORBIT_CANCELLED);
        }
        if (!open_calls[i])
            place = &open_calls[i];
    }
    if (place && !is_skipped)
        return place;
    give_up(future, is_skipped ? ORBIT_SKIPPED : ORBIT_REFUSED);
    return NULL;
}

struct orbit_future *orbit_call_async(struct orbit *orbit, unsigned flags, const void *argument, size_t size)
{
    struct orbit_future *future = calloc(1, sizeof *future + size);
    if (!future)
        return NULL;
    if ((future->argument_size = size))
        memcpy(future->argument, argument, size);
    pthread_mutex_lock(&lock);
    listen_to_port();
    struct orbit_future **place = make_room(orbit, flags, future);
    if (place) {
        const struct orbit_limits *may = &orbit->limits;
        *place = future;
        orbit->was_called = 1;
        future->id = ++last_id;
        future->orbit = orbit->id;
        future->lost_at_ms = now_ms() + may->milliseconds + SILENCE_MS;
        if (say("call %" PRIu64 " %" PRIu64 " %" PRIu64 " %" PRIu64 " %" PRIu64 "\n", future->id, orbit->id,
                may->instructions, may->pages, may->milliseconds))
            give_up(future, ORBIT_REFUSED);
        listen_to_port();
        if (is_copy)
            be_the_copy(orbit->task, argument);
    }
    pthread_mutex_unlock(&lock);
    return future;
}

int orbit_ready(struct orbit_future *future)
{
    if (!future)
        return 1;
    pthread_mutex_lock(&lock);
    listen_to_port();
    int is_whole = future->is_whole;
    if (!is_whole && future->fetched && !fetching) {
        fetching = future;
        future->lost_at_ms = now_ms() + SILENCE_MS;
        say("fetch %" PRIu64 "\n", future->id);
    }
    pthread_mutex_unlock(&lock);
    return is_whole;
}

void orbit_cancel(struct orbit_future *future)
{
    pthread_mutex_lock(&lock);
    if (future && !future->is_whole)
        give_up(future, ORBIT_CANCELLED);
    pthread_mutex_unlock(&lock);
}

/* Separates the data from the updates. Lengths are validated, because a task may write anything to the port. */
static enum orbit_status sort_pieces(struct orbit_result *result)
{
    size_t left = result->size;
    const unsigned char *next = result->data;
    result->size = 0;
    for (struct piece piece; left; next += sizeof piece + piece.size, left -= sizeof piece + piece.size) {
        if (left < sizeof piece)
            return ORBIT_CRASHED;
        memcpy(&piece, next, sizeof piece);
        if (piece.size > left - sizeof piece)
            return ORBIT_CRASHED;
        if (!piece.place) {
            memmove(result->data + result->size, next + sizeof piece, piece.size);
            result->size += piece.size;
            continue;
        }
        if (!result->updates && !(result->updates = malloc(left)))
            return ORBIT_OUT_OF_PAGES;
        memcpy(result->updates + result->updates_size, next, sizeof piece + piece.size);
        result->updates_size += sizeof piece + piece.size;
    }
    return result->status;
}

struct orbit_result orbit_wait(struct orbit_future *future)
{
    if (!future)
        return (struct orbit_result){.status = ORBIT_REFUSED};
    while (!orbit_ready(future))
        wait_for_port(POLLIN);
    struct orbit_result result = future->result;
    free(future);
    if ((result.status = sort_pieces(&result)) != ORBIT_RETURNED)
        orbit_free(&result);
    return result;
}

struct orbit_result orbit_call(struct orbit *orbit, const void *argument)
{
    return orbit_wait(orbit_call_async(orbit, 0, argument, 0));
}

void orbit_apply(const struct orbit_result *result)
{
    struct piece piece;
    for (size_t at = 0; at < result->updates_size; at += sizeof piece + piece.size) {
        memcpy(&piece, result->updates + at, sizeof piece);
        memcpy((void *)piece.place, result->updates + at + sizeof piece, piece.size);
    }
}

void orbit_free(struct orbit_result *result)
{
    free(result->data);
    free(result->updates);
    *result = (struct orbit_result){.status = result->status, .value = result->value};
}

const char *orbit_describe(enum orbit_status status)
{
    static const char *const words[] = {"returned", "crashed", "out of instructions", "out of pages", "out of time",
                                        "refused",  "lost",    "cancelled",           "skipped"};
    return (size_t)status < sizeof words / sizeof *words ? words[status] : "unknown";
}

static void send_bytes(const unsigned char *bytes, size_t size)
{
    char text[5 + 2 * SEND_BYTES + 1] = "data ";
    while (is_copy && size) {
        char *to = text + 5;
        for (int i = 0; i < SEND_BYTES && size; i++, size--, bytes++) {
            *to++ = "0123456789abcdef"[*bytes >> 4];
            *to++ = "0123456789abcdef"[*bytes & 15];
        }
        *to++ = '\n';
        /* An incomplete result must not be reported as complete. */
        if (put(text, (size_t)(to - text)))
            abort();
    }
}

static void send_piece(struct piece piece, const void *bytes)
{
    send_bytes((const unsigned char *)&piece, sizeof piece);
    send_bytes(bytes, piece.size);
}

void orbit_send(const void *data, size_t size)
{
    send_piece((struct piece){NULL, size}, data);
}

void orbit_update(const void *place, size_t size)
{
    send_piece((struct piece){place, size}, place);
}
