/* A compaction check, modelled on Orbit's for LevelDB. The task merges a store's sorted runs in its copy, and
 * checks that every key keeps its newest value. It returns the number of obsolete entries as an update. A corrupt
 * run crashes the task, but not the store. */
#include "orbit.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>

enum { RUNS = 4, ENTRIES = 10000, KEYS = RUNS * ENTRIES };

struct entry {
    int key, value;
};

/* Oldest first. */
static struct run {
    struct entry *entries;
    size_t count;
} runs[RUNS];

static size_t obsolete;

static int by_key(const void *key, const void *entry)
{
    return *(const int *)key - ((const struct entry *)entry)->key;
}

static int get(int key)
{
    for (int i = RUNS - 1; i >= 0; i--) {
        struct entry *found = bsearch(&key, runs[i].entries, runs[i].count, sizeof *found, by_key);
        if (found)
            return found->value;
    }
    return -1;
}

static void merge(struct run *old, struct run *new)
{
    struct run both = {malloc((old->count + new->count) * sizeof(struct entry)), 0};
    for (size_t i = 0, j = 0; i < old->count || j < new->count;) {
        if (j == new->count || (i < old->count && old->entries[i].key < new->entries[j].key)) {
            both.entries[both.count++] = old->entries[i++];
            continue;
        }
        i += i < old->count && old->entries[i].key == new->entries[j].key;
        both.entries[both.count++] = new->entries[j++];
    }
    free(old->entries);
    *old = both;
    new->count = 0;
}

static uint64_t try_compaction(const void *nothing)
{
    static int before[KEYS];
    (void)nothing;
    for (int key = 0; key < KEYS; key++)
        before[key] = get(key);
    for (int i = 1; i < RUNS; i++)
        merge(&runs[0], &runs[i]);
    for (int key = 0; key < KEYS; key++)
        assert(get(key) == before[key]);
    obsolete = RUNS * ENTRIES - runs[0].count;
    orbit_update(&obsolete, sizeof obsolete);
    return 0;
}

static void check(struct orbit *orbit, const char *store)
{
    obsolete = 0;
    struct orbit_result result = orbit_call(orbit, NULL);
    orbit_apply(&result);
    printf("%s: the check has %s, %zu entries can go, key 12 is %d\n", store, orbit_describe(result.status), obsolete,
           get(12));
    orbit_free(&result);
}

int main(void)
{
    struct orbit *orbit = orbit_create(try_compaction, NULL);
    if (!orbit)
        return perror("no port for tasks (it needs --orbit, and one process has it at a time)"), 1;
    for (int i = 0; i < RUNS; i++) {
        runs[i] = (struct run){malloc(ENTRIES * sizeof(struct entry)), ENTRIES};
        for (int j = 0; j < ENTRIES; j++)
            runs[i].entries[j] = (struct entry){j * (i + 1), i};
    }
    check(orbit, "sound");
    runs[1].entries[100].key = KEYS;
    check(orbit, "damaged");
}
