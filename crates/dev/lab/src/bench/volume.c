/* The load of `bench volume`. It listens on the port argv[3] of the address argv[4]. For each line "KIND MIB" from a
 * client, it works on the first MIB of the file argv[1], and responds with the number of operations. The client
 * measures the time. */
#include <arpa/inet.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define must(condition) ((condition) ? (void)0 : (perror(#condition), exit(1)))
enum { PAGE = 8192, CHUNK = 1 << 20 };
static char data[CHUNK];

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
            must(pwrite(file, data, CHUNK, count << 20) == CHUNK && (count + 1 < mib || fsync(file) == 0));
        for (; !strcmp(kind, "read") && count < mib; count++)
            must(pread(file, data, CHUNK, count << 20) == CHUNK);
        for (long end = !strcmp(kind, "cached") ? 500000 : !strcmp(kind, "random") ? 5000 : 0; count < end; count++)
            must(pread(file, data, PAGE, random() % pages * PAGE) == PAGE);
        for (; !strcmp(kind, "fsync") && count < 1000; count++)
            must(pwrite(file, data, PAGE, count % pages * PAGE) == PAGE && fsync(file) == 0);
    }
    fclose(input);
}

int main(int argc, char **argv)
{
    int file = open(argv[1], O_RDWR | O_CREAT, 0644), other = open(argv[2], O_RDWR | O_CREAT, 0644);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[3]))};
    address.sin_addr.s_addr = inet_addr(argv[4]);
    memset(data, 7, CHUNK);
    must(bind(listener, (void *)&address, sizeof address) == 0 && listen(listener, 8) == 0);
    for (;;)
        serve(accept(listener, 0, 0), file, other);
}
