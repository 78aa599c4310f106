/* A server on port 7000. It responds to each line with a count of the requests, after what the line's first letter asks for:
 *   c  starts a thread that computes over 128 MiB in generated code     s  stops that thread
 *   w  writes 96 MiB to the root file system                            r  checks that file
 *   o  checks that the program's code equals its file
 * SIGUSR1 checks the file too. A failed check ends the server. */
#define _GNU_SOURCE
#include <cpuid.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define CHECK(holds) ((holds) ? (void)0 : (dprintf(1, "line %d: %s\n", __LINE__, #holds), exit(1)))

enum { MIB = 1 << 20, TABLE_BYTES = 128 * MIB, FILE_MIB = 96 };

/* loop(table, mask, done): adds to pseudo-random words of the table until `*done` is set. */
extern const char loop[], loop_end[];
asm(".section .rodata; loop: imul $1103515245, %eax, %eax; add $12344, %eax; mov %eax, %ecx; and %esi, %ecx;"
    "add %rax, (%rdi, %rcx); cmpl $0, (%rdx); je loop; ret; loop_end: .text");
extern const char __executable_start[], etext[];

static volatile int done;
static char buffer[MIB];

static void *compute(void *unused)
{
    int flags = MAP_PRIVATE | MAP_ANONYMOUS;
    void *table = mmap(0, TABLE_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
    void *code = memcpy(mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, flags, -1, 0), loop, loop_end - loop);
    ((void (*)(void *, int, volatile int *))code)(table, TABLE_BYTES - 8, &done);
    return unused;
}

static void transfer_file(int is_writing)
{
    int file = open("/log", O_RDWR | O_CREAT, 0600);
    for (int i = 0; i < FILE_MIB; i++) {
        memset(buffer, is_writing ? i + 1 : 0, MIB);
        CHECK((is_writing ? write(file, buffer, MIB) : read(file, buffer, MIB)) == MIB);
        CHECK(buffer[0] == i + 1 && !memcmp(buffer, buffer + 1, MIB - 1));
    }
    close(file);
}

static void report_file(int signal)
{
    transfer_file(0);
    dprintf(1, "intact at signal %d\n", signal);
}

static void check_own_code(void)
{
    unsigned a, b, c, d;
    __cpuid(1, a, b, c, d);
    size_t len = etext - __executable_start;
    char *stored = malloc(len);
    CHECK(d & bit_SSE2 && read(open("/proc/self/exe", O_RDONLY), stored, len) == (long)len);
    CHECK(!memcmp(stored, __executable_start, len));
}

int main(void)
{
    struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(7000) };
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(!bind(listener, (void *)&address, sizeof address) && !listen(listener, 16));
    signal(SIGUSR1, report_file);
    dprintf(1, "listening\n");
    int client = accept(listener, 0, 0);
    pthread_t thread;
    char line[64];
    for (int count = 1; read(client, line, sizeof line) > 0; count++) {
        switch (line[0]) {
        case 'c': CHECK(!pthread_create(&thread, 0, compute, 0)); break;
        case 's': done = 1, pthread_join(thread, 0); break;
        case 'w': case 'r': transfer_file(line[0] == 'w'); break;
        case 'o': check_own_code(); break;
        }
        dprintf(client, "%d\n", count);
    }
}
