/* Random file operations by several processes in DIRECTORY. Usage: exercise DIRECTORY SEED OPERATIONS
 *
 * Each process writes a hash of all results to a file, so the directory ends up the same on every correct kernel. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <unistd.h>

#define must(condition) ((condition) ? (void)0 : (fprintf(stderr, "line %d: %m\n", __LINE__), exit(1)))
enum { PROCESSES = 3, FILES = 3, MAX_SIZE = 3 << 20, MAX_LEN = 1500001, APPENDS = 3 };
static unsigned long state, hash, buffer[MAX_LEN / 8 + 1];

static long below(long end)
{
    state = state * 6364136223846793005 + 1442695040888963407;
    return (state >> 33) % end;
}

static void add(long value)
{
    must(value >= 0);
    hash = (hash ^ value) * 0x100000001b3 + (hash >> 40);
}

static void add_buffer(long len)
{
    add(len);
    for (long at = 0; at < len; at += 61)
        add(((unsigned char *)buffer)[at]);
}

/* Only the first file is mapped. Its mapping stays while other operations run. */
static void operate(int *files)
{
    static char *map;
    long index = below(FILES), file = files[index], other = files[(index + 1) % FILES];
    long len = 1 + below(below(30) ? 20000 : MAX_LEN), at = below(MAX_SIZE), to = below(MAX_SIZE), word = below(1 << 30);
    long mapped = lseek(files[0], 0, SEEK_END) - at;
    if (below(3) == 0)
        at &= ~4095, len = (len & ~4095) ?: 4096;
    for (long i = 0; i <= len / 8; i++)
        buffer[i] = (word + i) * 0x9e3779b97f4a7c15;
    struct iovec parts[2] = {{buffer, len / 3}, {(char *)buffer + len / 3, len - len / 3}};
    mapped = mapped < len ? mapped : len;
    switch (below(20)) {
    case 0: return add(below(4) ? 0 : ftruncate(file, at));
    case 1: return add(fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, at, len));
    case 2: return add(below(4) ? 0 : fsync(file));
    case 3: return add(posix_fadvise(file, 0, 0, below(2) ? POSIX_FADV_DONTNEED : POSIX_FADV_WILLNEED));
    case 4: return add(copy_file_range(file, &at, other, &to, len, 0)), add(at + to);
    case 5: return lseek(other, to, SEEK_SET), add(sendfile(other, file, &at, len)), add(lseek(other, 0, SEEK_CUR));
    case 6: return lseek(file, at, SEEK_SET), add_buffer(readv(file, parts, 2)), add(lseek(file, 0, SEEK_CUR));
    case 7: return lseek(file, at, SEEK_SET), add(writev(file, parts, 2)), add(lseek(file, 0, SEEK_CUR));
    case 8 ... 10:
        map = map ?: mmap(0, MAX_SIZE + MAX_LEN, PROT_READ | PROT_WRITE, MAP_SHARED, files[0], 0);
        must(map != MAP_FAILED);
        if (mapped > 0 && word % 3 == 0)
            memcpy(buffer, map + at, mapped), add_buffer(mapped);
        else if (mapped > 0 && word % 3 == 1)
            memcpy(map + at, buffer, mapped);
        else if (mapped > 0)
            add(pread(files[1], map + at, mapped, to));
        if (below(20) == 0)
            munmap(map, MAX_SIZE + MAX_LEN), map = 0;
        return;
    case 11 ... 14: return add_buffer(pread(file, buffer, len, at));
    default: return add(pwrite(file, buffer, len, at));
    }
}

static void work(int process, long operations)
{
    char name[32];
    int files[FILES + 1], log = open("log", O_WRONLY | O_APPEND);
    for (int i = 0; i <= FILES; i++)
        sprintf(name, "%d.%d", process, i), must((files[i] = open(name, O_RDWR | O_CREAT, 0644)) >= 0);
    memset(buffer, 'a' + process, MAX_LEN);
    for (int i = 0; i < APPENDS; i++)
        must(write(log, buffer, MAX_LEN) == MAX_LEN);
    while (operations--)
        operate(files);
    exit(dprintf(files[FILES], "%016lx\n", hash) < 0);
}

int main(int argc, char **argv)
{
    must(argc >= 4 && chdir(argv[1]) == 0);
    /* The program continues from a copy in the directory, which is not cached. */
    if (argc == 4) {
        int copy = open("program", O_WRONLY | O_CREAT, 0755);
        must(sendfile(copy, open(argv[0], O_RDONLY), 0, 1 << 30) > 0 && fsync(copy) == 0);
        must(posix_fadvise(copy, 0, 0, POSIX_FADV_DONTNEED) == 0 && close(copy) == 0);
        must(execl("program", "program", ".", argv[2], argv[3], "again", NULL) == 0);
    }
    int status, log = open("log", O_RDONLY | O_CREAT, 0644);
    for (int process = 0; process < PROCESSES; process++)
        if (state = atol(argv[2]) * PROCESSES + process, fork() == 0)
            work(process, atol(argv[3]));
    while (wait(&status) > 0)
        must(status == 0);
    /* Appends do not interleave, even if they exceed the limit on dirty data. */
    for (int i = 0; i < PROCESSES * APPENDS; i++)
        must(read(log, buffer, MAX_LEN) == MAX_LEN && memcmp(buffer, (char *)buffer + 1, MAX_LEN - 1) == 0);
    return unlink("log");
}
