/* The guest's part of `pollux-lab papers`. A client sends one command to port 7000, and gets 0 when the load is
 * ready. The load runs from the client's next byte until the one after it. The response is the amount of work
 * done. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { PAGE = 4096, BLOCK = 8192, BLOCKS = 2048, NUMBERS = 1000 };

static _Alignas(PAGE) char buffer[1 << 16];
static int peer, disk, pages;
static volatile char *memory;

static int compare(const void *a, const void *b)
{
    return *(const int *)a - *(const int *)b;
}

static void compute(void)
{
    static int numbers[NUMBERS];
    for (int i = 0; i < NUMBERS; i++)
        numbers[i] = rand();
    qsort(numbers, NUMBERS, sizeof *numbers, compare);
}

static void write_block(void)
{
    if (pwrite(disk, buffer, BLOCK, rand() % BLOCKS * BLOCK) != BLOCK)
        err(1, "write");
}

static void read_block(void)
{
    if (pread(disk, buffer, BLOCK, rand() % BLOCKS * BLOCK) != BLOCK)
        err(1, "read");
}

static void dirty(void)
{
    for (long page = 0; page < pages; page++)
        memory[page * PAGE]++;
}

static void transmit(void)
{
    if (write(peer, buffer, sizeof buffer) < 0)
        exit(0);
}

static long repeat(void (*work)(void))
{
    long count = 0;
    char byte;
    dprintf(peer, "0\n");
    recv(peer, &byte, 1, 0);
    do
        work(), count++;
    while (recv(peer, &byte, 1, MSG_DONTWAIT) < 0);
    return count;
}

static long obey(const char *order)
{
    if (!strncmp(order, "sh ", 3))
        return system(order + 3);
    if (sscanf(order, "dirty %d", &pages) == 1 && (memory = calloc(pages, PAGE)))
        return repeat(dirty);
    if (!strcmp(order, "compute\n"))
        return repeat(compute);
    if (!strcmp(order, "write\n"))
        return repeat(write_block);
    if (!strcmp(order, "read\n"))
        return repeat(read_block);
    if (!strcmp(order, "transmit\n"))
        return repeat(transmit);
    if (strcmp(order, "receive\n"))
        return -1;
    long all = 0;
    dprintf(peer, "0\n");
    for (long bytes; (bytes = read(peer, buffer, sizeof buffer)) > 0;)
        all += bytes;
    return all;
}

int main(void)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(7000)};
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    setsockopt(listener, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    disk = open("/papers/blocks", O_RDWR | O_DIRECT | O_DSYNC | O_NOATIME | O_CLOEXEC);
    signal(SIGHUP, SIG_IGN);
    if (disk < 0 || bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 8) || daemon(0, 1))
        err(1, "cannot begin");
    for (size_t i = 0; i < sizeof buffer; i++)
        buffer[i] = (char)rand();
    signal(SIGCHLD, SIG_IGN);
    while ((peer = accept4(listener, NULL, NULL, SOCK_CLOEXEC)) < 0 || fork())
        close(peer);
    signal(SIGCHLD, SIG_DFL);
    /* The boot console has been hung up by now. */
    int console = open("/dev/console", O_WRONLY | O_NOCTTY);
    dup2(console, 1), dup2(console, 2);
    char order[1024];
    if (fgets(order, sizeof order, fdopen(peer, "r")))
        dprintf(peer, "%ld\n", obey(order));
}
