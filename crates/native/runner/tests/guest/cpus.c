/* Threads and processes that run at the same time. Runs the scenario that its argument names. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/membarrier.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define must(what) ((what) ? (void)0 : (printf("line %d: %s\n", __LINE__, #what), exit(9)))
#define PAGE 4096
#define READ_WRITE (PROT_READ | PROT_WRITE)

static volatile int done;
static volatile long progress;
static volatile long *memory;

static pthread_t start(void (*function)(void))
{
    pthread_t thread;
    must(!pthread_create(&thread, 0, (void *)function, 0));
    return thread;
}

static void finish(pthread_t thread)
{
    done = 1;
    must(!pthread_join(thread, 0));
}

static void *map(size_t bytes, int flags)
{
    void *address = mmap(0, bytes, READ_WRITE, flags | MAP_ANONYMOUS, -1, 0);
    must(address != MAP_FAILED);
    return address;
}

static int status_of(pid_t child)
{
    int status;
    must(waitpid(child, &status, 0) == child);
    return status;
}

static void spin(void)
{
    while (!done)
        progress++;
}

static void await_progress(volatile long *counter)
{
    for (long old = *counter; *counter == old;)
        usleep(50);
}

/* The guest sees three CPUs, and each thread runs on the one that it has chosen. */
static void topology(void)
{
    cpu_set_t set;
    must(sysconf(_SC_NPROCESSORS_ONLN) == 3 && sysconf(_SC_NPROCESSORS_CONF) == 3);
    must(!sched_getaffinity(0, sizeof set, &set) && CPU_COUNT(&set) == 3);
    for (int cpu = 0; cpu < 4; cpu++) {
        CPU_ZERO(&set);
        CPU_SET(cpu, &set);
        must(sched_setaffinity(0, sizeof set, &set) == (cpu < 3 ? 0 : -1));
        must(cpu == 3 || sched_getcpu() == cpu);
    }
}

static struct shared_counter {
    pthread_mutex_t mutex;
    long value;
} *counter;

static void add_with_mutex(void)
{
    for (int i = 0; i < 20000; i++) {
        pthread_mutex_lock(&counter->mutex);
        counter->value++;
        if (i % 64 == 0)
            sched_yield();
        pthread_mutex_unlock(&counter->mutex);
    }
}

/* Two processes with three threads each share a mutex. A lost wakeup would hang it. */
static void futexes(void)
{
    pthread_mutexattr_t attributes;
    counter = map(PAGE, MAP_SHARED);
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutex_init(&counter->mutex, &attributes);
    pid_t child = fork();
    pthread_t threads[] = { start(add_with_mutex), start(add_with_mutex) };
    add_with_mutex();
    finish(threads[0]);
    finish(threads[1]);
    if (!child)
        _exit(0);
    must(status_of(child) == 0 && counter->value == 6 * 20000);
}

static sigjmp_buf after_fault;

static void on_fault(int number)
{
    siglongjmp(after_fault, 1);
}

static void write_despite_faults(void)
{
    sigsetjmp(after_fault, 1);
    while (!done)
        memory[0]++;
}

/* No thread writes through an old mapping after the syscall that has changed it. */
static void mappings(void)
{
    memory = map(PAGE, MAP_PRIVATE);
    signal(SIGSEGV, on_fault);
    pthread_t writer = start(write_despite_faults);
    for (int round = 0; round < 60; round++) {
        await_progress(memory);
        if (round % 2)
            must(!mprotect((void *)memory, PAGE, PROT_READ));
        else
            must(mmap((void *)memory, PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == memory);
        long value = memory[0];
        usleep(200);
        must(memory[0] == value && (round % 2 || value == 0));
        must(!mprotect((void *)memory, PAGE, READ_WRITE));
    }
    finish(writer);
}

enum { FAR = 200 * PAGE / sizeof(long) };

static void write_pair(void)
{
    while (!done) {
        memory[0]++;
        memory[FAR]++;
    }
}

/* A child has the memory of one instant. */
static void forks(void)
{
    memory = map(2 * FAR * sizeof(long), MAP_PRIVATE);
    pthread_t writer = start(write_pair);
    for (int round = 0; round < 30; round++) {
        await_progress(memory);
        pid_t child = fork();
        if (!child)
            _exit(memory[0] != memory[FAR] && memory[0] != memory[FAR] + 1);
        must(status_of(child) == 0);
    }
    finish(writer);
}

static volatile long signal_count;

static void on_signal(int number)
{
    signal_count++;
}

static void execute(void)
{
    execl("/proc/self/exe", "program", "nothing", NULL);
}

/* A thread that makes no syscall gets its signals, and ends with its process. */
static void signals(void)
{
    signal(SIGUSR1, on_signal);
    pthread_t spinner = start(spin);
    for (int round = 0; round < 50; round++) {
        await_progress(&progress);
        must(!pthread_kill(spinner, SIGUSR1));
        while (signal_count == round)
            usleep(50);
    }
    finish(spinner);
    done = 0;
    for (int round = 0; round < 12; round++) {
        pid_t child = fork();
        if (!child) {
            start(spin);
            await_progress(&progress);
            if (round % 3 == 0)
                exit(0);
            if (round % 3 == 1)
                start(execute);
            spin();
        }
        if (round % 3 == 2) {
            usleep(2000);
            kill(child, SIGKILL);
        }
        must(status_of(child) == (round % 3 == 2 ? SIGKILL : 0));
    }
}

static volatile int is_rewritten;

static void call_generated_code(void)
{
    while (!done) {
        int expects_new = is_rewritten;
        int result = ((int (*)(void))memory)();
        must(result == 2 || !expects_new);
        progress++;
    }
}

/* Code that is rewritten runs on another CPU after membarrier(2). */
static void code(void)
{
    unsigned char *text = map(PAGE, MAP_PRIVATE);
    memcpy(text, "\xb8\x01\0\0\0\xc3", 6);
    must(!mprotect(text, PAGE, READ_WRITE | PROT_EXEC));
    memory = (void *)text;
    must(!syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0));
    pthread_t caller = start(call_generated_code);
    await_progress(&progress);
    text[1] = 2;
    must(!syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0));
    is_rewritten = 1;
    await_progress(&progress);
    await_progress(&progress);
    finish(caller);
}

static volatile int64_t latest_ns;

static void read_clock(void)
{
    for (int i = 0; i < 100000; i++) {
        int64_t earlier_ns = latest_ns;
        struct timespec now;
        clock_gettime(CLOCK_MONOTONIC, &now);
        int64_t now_ns = now.tv_sec * 1000000000 + now.tv_nsec;
        must(now_ns >= earlier_ns);
        latest_ns = now_ns;
    }
}

/* No CPU reads an earlier time than another has. */
static void clocks(void)
{
    pthread_t reader = start(read_clock);
    read_clock();
    finish(reader);
}

static struct syscall_arguments {
    char path[64];
    struct iovec vectors[4];
    struct msghdr message;
    struct pollfd polled[4];
    struct timespec time;
} *valid, *changing;

static void change_arguments(void)
{
    uint64_t random = 1;
    while (!done) {
        random = random * 6364136223846793005 + 1442695040888963407;
        volatile char *byte = (char *)changing + (random >> 40) % sizeof *changing;
        *byte = random >> 32;
        if (random >> 61 == 0)
            memcpy(changing, valid, sizeof *valid);
        if (random >> 52 == 0) {
            mprotect((void *)memory, PAGE, PROT_NONE);
            mmap((void *)memory, PAGE, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
        }
    }
}

/* A second thread changes and unmaps the arguments of syscalls. These may fail, and the machine must not. */
static void arguments(void)
{
    int pair[2];
    char drained[PAGE];
    must(!socketpair(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK, 0, pair));
    int null = open("/dev/null", O_WRONLY);
    memory = map(PAGE, MAP_PRIVATE);
    valid = map(PAGE, MAP_PRIVATE);
    changing = map(PAGE, MAP_PRIVATE);
    strcpy(valid->path, "/proc/self/../self/stat");
    for (int i = 0; i < 4; i++) {
        valid->vectors[i] = (struct iovec){ (void *)memory, 64 };
        valid->polled[i] = (struct pollfd){ pair[i % 2], POLLIN };
    }
    valid->message = (struct msghdr){ .msg_iov = changing->vectors, .msg_iovlen = 4 };
    pthread_t changer = start(change_arguments);
    for (int round = 0; round < 3000; round++) {
        close(open(changing->path, O_RDONLY));
        writev(null, changing->vectors, 4);
        writev(pair[0], changing->vectors, 4);
        sendmsg(pair[0], &changing->message, MSG_NOSIGNAL);
        poll(changing->polled, 4, 0);
        read(pair[1], (void *)memory, PAGE);
        read(pair[1], drained, sizeof drained);
        syscall(SYS_clock_gettime, CLOCK_MONOTONIC, memory);
    }
    finish(changer);
}

enum { RACED_WORDS = 1 << 18 };

static void race(void)
{
    uint64_t random = (uint64_t)&random;
    for (;;) {
        random = random * 6364136223846793005 + 1442695040888963407;
        memory[(random >> 32) % RACED_WORDS] += memory[random >> 56];
        memory[random >> 56]++;
    }
}

static void allocate(void)
{
    int file = open("file", O_RDWR | O_CREAT, 0600);
    for (long round = 0;; round++) {
        size_t bytes = (round % 37 + 1) * PAGE;
        char *block = map(bytes, round % 3 ? MAP_PRIVATE : MAP_SHARED);
        memset(block, round, bytes);
        must(pwrite(file, block, bytes, round % 50 * 1000) == bytes);
        must(pread(file, (void *)memory, PAGE, 0) == PAGE);
        if (round % 16 == 0) {
            pid_t child = fork();
            if (!child)
                _exit(++block[0] == (char)round);
            must(status_of(child) == 0);
        }
        madvise((char *)memory + round % 256 * PAGE, PAGE, MADV_DONTNEED);
        munmap(block, bytes);
        putchar('.');
    }
}

/* Never ends. It has data races, and changes every kind of memory. */
static void stress(void)
{
    memory = map(RACED_WORDS * sizeof(long), MAP_PRIVATE);
    start(race);
    start(race);
    allocate();
}

static void nothing(void)
{
}

int main(int count, char **args)
{
    setvbuf(stdout, 0, _IONBF, 0);
#define SCENARIO(name) if (!strcmp(args[1], #name)) return name(), 0
    SCENARIO(topology); SCENARIO(futexes); SCENARIO(mappings); SCENARIO(forks); SCENARIO(signals); SCENARIO(code);
    SCENARIO(clocks); SCENARIO(arguments); SCENARIO(stress); SCENARIO(nothing);
    return 2;
}
