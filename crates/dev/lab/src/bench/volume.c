/* The load of `bench volume`. It listens on the port argv[3] of the address argv[4]. For each line "KIND MIB" from a
 * client, it works on the first MIB of the file argv[1], and responds with the number of operations. The client
 * measures the time.
 *
 * With a fifth argument it measures a floor: it also does the least that a volume must do. Data passes through a second
 * cache and is summed up, and each fsync also writes a block of a log. */
#include <arpa/inet.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define must(condition) ((condition) ? (void)0 : (perror(#condition), exit(1)))
enum { LOG_BLOCK = 4096, PAGE = 8192, CHUNK = 1 << 20, CACHE_CHUNKS = 128 };
static char data[CHUNK];
static long cache[CACHE_CHUNKS][CHUNK / sizeof(long)];
static int is_floor;
static volatile long checksum;

static void sum(const long *words)
{
    long total = 0;
    for (size_t i = 0; i < CHUNK / sizeof(long); i++)
        total += words[i];
    checksum = total;
}

static void write_chunk(int file, long index)
{
    void *from = data;
    if (is_floor) {
        from = memcpy(cache[index % CACHE_CHUNKS], data, CHUNK);
        sum(from);
    }
    must(pwrite(file, from, CHUNK, index * CHUNK) == CHUNK);
}

static void read_chunk(int file, long index)
{
    void *to = is_floor ? (void *)cache[index % CACHE_CHUNKS] : data;
    must(pread(file, to, CHUNK, index * CHUNK) == CHUNK);
    if (is_floor) {
        sum(to);
        memcpy(data, to, CHUNK);
    }
}

static void overwrite_page(int file, long index, long pages)
{
    must(pwrite(file, data, PAGE, index % pages * PAGE) == PAGE);
    if (is_floor)
        must(pwrite(file, data, LOG_BLOCK, pages / 2 * PAGE + index * LOG_BLOCK) == LOG_BLOCK);
    must(fsync(file) == 0);
}

static void serve(int client, int file, int other)
{
    static char *map;
    char kind[16];
    FILE *input = fdopen(client, "r");
    for (long mib, count; count = 0, fscanf(input, "%15s %ld", kind, &mib) == 2; dprintf(client, "%ld\n", count)) {
        long pages = mib * (CHUNK / PAGE);
        if (!strcmp(kind, "empty"))
            must(ftruncate(file, 0) == 0 && fsync(file) == 0);
        if (!strcmp(kind, "forget"))
            must(fsync(file) == 0 && posix_fadvise(file, 0, 0, POSIX_FADV_DONTNEED) == 0);
        if (!strcmp(kind, "map")) {
            must(ftruncate(other, mib << 20) == 0);
            map = map ?: mmap(0, mib << 20, PROT_READ | PROT_WRITE, MAP_SHARED, other, 0);
            must(map != MAP_FAILED && memset(map, 7, mib << 20) && fsync(other) == 0);
        }
        for (; !strcmp(kind, "write") && count < mib; count++)
            write_chunk(file, count);
        if (!strcmp(kind, "write"))
            must(fsync(file) == 0);
        for (; !strcmp(kind, "read") && count < mib; count++)
            read_chunk(file, count);
        for (long end = !strcmp(kind, "cached") ? 500000 : !strcmp(kind, "random") ? 5000 : 0; count < end; count++)
            must(pread(file, data, PAGE, random() % pages * PAGE) == PAGE);
        for (; !strcmp(kind, "fsync") && count < 1000; count++)
            overwrite_page(file, count, pages);
    }
    fclose(input);
}

int main(int argc, char **argv)
{
    int file = open(argv[1], O_RDWR | O_CREAT, 0644), other = open(argv[2], O_RDWR | O_CREAT, 0644);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[3]))};
    address.sin_addr.s_addr = inet_addr(argv[4]);
    is_floor = argc > 5;
    memset(data, 7, CHUNK);
    must(bind(listener, (void *)&address, sizeof address) == 0 && listen(listener, 8) == 0);
    for (;;)
        serve(accept(listener, 0, 0), file, other);
}
