// Uses a mapped file that is larger than the workload's memory, in every way. Each page holds its number and a version.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define PAGE 4096L
#define WORDS (PAGE / 8)
#define MIB (1L << 20)
#define BYTES (80 * MIB)
#define PAGES (BYTES / PAGE)
#define MUST(condition) ((condition) ? (void)0 : (printf("line %d: %s: %m\n", __LINE__, #condition), exit(1)))

static long *map;
static unsigned char versions[PAGES];

static long value(long page) { return page << 8 | versions[page]; }

static void check(const long *words, long page) { MUST(words[0] == value(page) && words[WORDS - 1] == value(page)); }

static void fill(long *words, long page) {
    versions[page]++;
    words[0] = words[WORDS - 1] = value(page);
}

static void *check_all(void *step) {
    for (long page = 0; page < PAGES; page += (long)step) check(map + page * WORDS, page);
    return NULL;
}

static void access_at_random(int file) {
    static long words[40 * WORDS];
    int ends[2];
    MUST(!pipe(ends));
    for (int round = 0; round < 600; round++) {
        long page = rand() % (PAGES - 40), *at = map + page * WORDS;
        switch (rand() % 6) {
        case 0:
            fill(at, page);
            break;
        case 1:
            fill(words, page), MUST(pwrite(file, words, PAGE, page * PAGE) == PAGE);
            break;
        case 2:
            fill(words, page), MUST(write(ends[1], words, PAGE) == PAGE && read(ends[0], at, PAGE) == PAGE);
            break;
        case 3:
            MUST(write(ends[1], at, PAGE) == PAGE && read(ends[0], words, PAGE) == PAGE), check(words, page);
            break;
        case 4:
            MUST(pread(file, words, PAGE, page * PAGE) == PAGE), check(words, page);
            break;
        default: {
            long *to = words, *from = at, count = sizeof words;
            __asm__ volatile("rep movsb" : "+D"(to), "+S"(from), "+c"(count) : : "memory");
            check(words + 39 * WORDS, page + 39);
        }
        }
        check(at, page);
    }
}

// The buffers of all threads together exceed the memory.
static void *send_part(void *start) {
    int ends[2];
    MUST(!socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends) && write(ends[0], start, 20 * MIB) > 0);
    return NULL;
}

// Syscalls that have to wait for the disk to store their results lose nothing.
static void receive_results(void) {
    static char zeros[MIB];
    int file = open("/data/results", O_RDWR | O_CREAT, 0644), epoll = epoll_create1(0), ends[2], one = 1;
    MUST(write(file, zeros, MIB) == MIB && !fsync(file) && !posix_fadvise(file, 0, 0, POSIX_FADV_DONTNEED));
    char *results = mmap(NULL, MIB, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0), byte;
    for (int i = 0; i < 500; i++)
        MUST(!epoll_ctl(epoll, EPOLL_CTL_ADD, eventfd(1, 0), &(struct epoll_event){EPOLLIN | EPOLLET}));
    MUST(epoll_wait(epoll, (void *)(results + MIB - 17 * PAGE), 500, 0) == 500);
    MUST(!socketpair(AF_UNIX, SOCK_DGRAM, 0, ends) && !setsockopt(ends[1], SOL_SOCKET, SO_PASSCRED, &one, sizeof one));
    MUST(write(ends[0], "a", 1) == 1 && write(ends[0], "b", 1) == 1);
    struct msghdr header = {NULL, 0, &(struct iovec){&byte, 1}, 1, results + MIB / 2, 64};
    MUST(recvmsg(ends[1], &header, 0) == 1 && byte == 'a');
}

int main(int argc, char **argv) {
    int file = open("/data/map", O_RDWR | O_CREAT, 0644), status;
    MUST(!ftruncate(file, BYTES));
    map = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    MUST(map != MAP_FAILED);
    if (argc > 1) {
        MUST(read(open("/data/versions", O_RDONLY), versions, PAGES) == PAGES);
        check_all((void *)1);
        return puts("passed") < 0;
    }
    for (long page = 0; page < PAGES; page++) fill(map + page * WORDS, page);
    access_at_random(file);

    // A private copy survives the paging of its file, and does not reach the file.
    long *copy = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0);
    copy[7 * WORDS] = -1;
    pthread_t thread;
    MUST(!pthread_create(&thread, NULL, check_all, (void *)97));
    if (!fork()) check_all((void *)89), _exit(0);
    MUST(!pthread_join(thread, NULL) && wait(&status) > 0 && !status);

    // The file makes room for the program's own memory.
    for (int i = 0; i < 20; i++) memset(mmap(NULL, MIB, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), 1, MIB), usleep(2000);
    int sink = open("/data/sink", O_RDWR | O_CREAT, 0644);
    MUST(write(sink, map, 24 * MIB) == 24 * MIB && pread(sink, map, 24 * MIB, 0) == 24 * MIB);
    MUST(copy[7 * WORDS] == -1 && copy[8 * WORDS - 1] == value(7));
    check(copy + 8 * WORDS, 8), check(map + 7 * WORDS, 7);

    pthread_t senders[4];
    for (long i = 0; i < 4; i++) MUST(!pthread_create(&senders[i], NULL, send_part, (char *)map + i * 20 * MIB));
    for (long i = 0; i < 4; i++) MUST(!pthread_join(senders[i], NULL));
    receive_results();

    MUST(write(open("/data/versions", O_WRONLY | O_CREAT, 0644), versions, PAGES) == PAGES);
    return puts("passed") < 0;
}
