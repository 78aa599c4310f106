/* Saving without fork(), modelled on Orbit's for redis: a module for an unmodified redis-server.
 * `redis-server --port 7000 --daemonize yes --loadmodule ./redis-save.so`
 * `redis-cli -p 7000 orbit.save /var/lib/redis/copy.rdb`
 * The command returns immediately. The copy runs redis's own SAVE, and the file gets its name when it is complete. */
#define _GNU_SOURCE
#include "orbit.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* The parts of redis's module API, version 1, that this module uses. */
static void (*SetModuleAttribs)(void *context, const char *name, int version, int api);
static int (*CreateCommand)(void *context, const char *name, int (*)(void *, void **, int), const char *flags, int, int, int);
static void *(*Call)(void *context, const char *command, const char *format, ...);
static const char *(*StringPtrLen)(const void *string, size_t *size);
static int (*ReplyWithSimpleString)(void *context, const char *text);
static int (*ReplyWithError)(void *context, const char *text);
static int (*WrongArity)(void *context);
static void (*Log)(void *context, const char *level, const char *format, ...);

static struct orbit *saver;
static struct orbit_future *future;
/* The destination of the save in progress. */
static char *_Atomic path;

static uint64_t save(const void *context)
{
    /* Save to memory, because a copy's disks are not consistent with its memory. */
    char directory[] = "/dev/shm/orbit-XXXXXX", bytes[1 << 16];
    if (!mkdtemp(directory) || chdir(directory) || !Call((void *)context, "SAVE", ""))
        return 0;
    FILE *file = fopen("dump.rdb", "r");
    for (size_t size; file && (size = fread(bytes, 1, sizeof bytes, file));)
        orbit_send(bytes, size);
    return file && !ferror(file);
}

static int keep(const struct orbit_result *saved)
{
    char half[4096];
    snprintf(half, sizeof half, "%s.part", path);
    FILE *file = fopen(half, "w");
    if (!file)
        return 0;
    int is_written = fwrite(saved->data, saved->size, 1, file) && !fflush(file) && !fsync(fileno(file));
    return !fclose(file) && is_written && !rename(half, path);
}

static void *finish(void *nothing)
{
    struct orbit_result saved = orbit_wait(future);
    int is_kept = saved.status == ORBIT_RETURNED && saved.value && keep(&saved);
    Log(NULL, "notice", "%s is %s (task: %s)", path, is_kept ? "saved" : "NOT saved", orbit_describe(saved.status));
    orbit_free(&saved);
    free(path);
    path = NULL;
    return nothing;
}

static int command(void *context, void **words, int count)
{
    if (count != 2)
        return WrongArity(context);
    if (path || !(path = strdup(StringPtrLen(words[1], NULL))))
        return ReplyWithError(context, "ERR the save before has not ended");
    future = orbit_call_async(saver, 0, context, 0);
    pthread_t thread;
    if (pthread_create(&thread, NULL, finish, NULL))
        finish(NULL);
    else
        pthread_detach(thread);
    return ReplyWithSimpleString(context, "saving");
}

int RedisModule_OnLoad(void *context)
{
    /* The first field of a context is the function that looks up the API. */
    int (*find)(const char *name, void *to) = *(void **)context;
#define FIND(name) find("RedisModule_" #name, &name)
    if (FIND(SetModuleAttribs) || FIND(CreateCommand) || FIND(Call) || FIND(StringPtrLen) || FIND(ReplyWithSimpleString) ||
        FIND(ReplyWithError) || FIND(WrongArity) || FIND(Log))
        return 1;
    SetModuleAttribs(context, "orbit", 1, 1);
    if (!(saver = orbit_create(save, NULL)))
        return Log(context, "warning", "orbit_create: %m"), 1;
    return CreateCommand(context, "orbit.save", command, "admin", 0, 0, 0);
}
