/* Runs the scenario that its argument names. */
#define _GNU_SOURCE
#include <cpuid.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define PAGE 4096L
#define STUBS 0x60000L
#define LIBRARY_OS 0x550100000000L
#define ROOT_IMAGE 0x551200000000L
#define MAILBOX ((1L << 61) + (1L << 39))
#define must(what) ((what) ? (void)0 : (printf("line %d: %s\n", __LINE__, #what), exit(9)))

static char *map(long bytes, int rights)
{
    return mmap(0, bytes, rights, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
}

static int status_of_child(void)
{
    int status = -1;
    wait(&status);
    return status;
}

static void null_call(void)
{
    void (*volatile nothing)(void) = 0;
    if (!fork())
        nothing();
    must(WTERMSIG(status_of_child()) == SIGSEGV);
}

static void wild_stores(void)
{
    memset((void *)LIBRARY_OS, 0xa5, 16 << 20);
}

static void into_stubs(void)
{
    getppid();
    for (long at = STUBS; at < STUBS + 256; at++) {
        if (!fork()) {
            ualarm(20000, 0);
            ((void (*)(void))at)();
            _exit(0);
        }
        wait(0);
    }
}

static void odd_places(void)
{
    /* `mov $39, %eax; syscall; ret` at the start of a mapping, across a page boundary, and at the end of a
     * mapping. */
    static const char code[8] = "\xb8\x27\0\0\0\x0f\x05\xc3";
    char *pages = map(2 * PAGE, PROT_READ | PROT_WRITE | PROT_EXEC);
    long places[] = {0, PAGE - 6, 2 * PAGE - 8}, result;
    for (int i = 0; i < 3; i++) {
        long (*call)(void) = memcpy(pages + places[i], code, sizeof code);
        must(call() == getpid() && call() == getpid());
    }
    must(labs(((long (*)(long))0xffffffffff600400)(0) - time(0)) < 60);
    if (!fork()) {
        /* In the 32-bit ABI, 39 is mkdir and not getpid. */
        asm volatile("int $0x80" : "=a"(result) : "a"(39), "b"(0));
        _exit(0);
    }
    must(WTERMSIG(status_of_child()) == SIGSEGV);
}

/* The address of a worker's context, and offsets in it, which native/sys/enter.rs asserts. */
enum { CONTEXT = 0x5f000, HOST_STACK = 696, HOST_PC = 704 };

static char *context_pointer(long offset)
{
    return *(char *volatile *)(CONTEXT + offset);
}

/* Makes a syscall from the worker's own code, for which seccomp has other rules than for the guest's. */
static long host_syscall(long number, long a, long b, long c, long d, long e, long f)
{
    /* The runner's C library follows its other code, and has `syscall; ret`. */
    char *call = context_pointer(HOST_PC);
    while (memcmp(call, "\x0f\x05\xc3", 3))
        call++;
    register long r10 asm("r10") = d, r8 asm("r8") = e, r9 asm("r9") = f;
    asm volatile("call *%1" : "+a"(number) : "b"(call), "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9)
                 : "rcx", "r11", "memory");
    return number;
}

static void escape(void)
{
    host_syscall(SYS_mkdir, (long)"escaped", 0777, 0, 0, 0, 0);
}

/* A worker may use `prctl` only to turn the trapping of `rdtsc` on. */
static void escape_by_prctl(void)
{
    host_syscall(SYS_prctl, PR_SET_TSC, PR_TSC_ENABLE, 0, 0, 0, 0);
}

/* Harmless advice stands for all that the runner does not need. */
static void escape_by_madvise(void)
{
    host_syscall(SYS_madvise, 0, 0, MADV_WILLNEED, 0, 0, 0);
}

/* 8 is FUTEX_TRYLOCK_PI. */
static void escape_by_futex(void)
{
    int word = 0;
    host_syscall(SYS_futex, (long)&word, 8, 0, 0, 0, 0);
}

static void escape_by_mmap(void)
{
    host_syscall(SYS_mmap, 0, 2 << 20, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_HUGETLB, -1, 0);
}

static void escape_by_mprotect(void)
{
    host_syscall(SYS_mprotect, 0, 0, PROT_READ | PROT_GROWSDOWN, 0, 0, 0);
}

static void escape_by_mremap(void)
{
    host_syscall(SYS_mremap, 0, 0, 0, MREMAP_MAYMOVE | MREMAP_FIXED, 0, 0);
}

static void escape_by_fallocate(void)
{
    host_syscall(SYS_fallocate, -1, 0, 0, 4096, 0, 0);
}

/* One syscall fills 2 GiB. */
static void syscall_bomb(void)
{
    int file = memfd_create("bomb", 0);
    if (!ftruncate(file, 2L << 30) && mmap(0, 4096, PROT_READ, MAP_SHARED, file, 0) != MAP_FAILED)
        syscall(SYS_sendfile, file, open("/dev/zero", O_RDONLY), 0, 2L << 30);
}

/* The library OS moves these in slices. */
static void large_transfers(void)
{
    long size = 20 << 20, *words = malloc(size);
    int file = memfd_create("large", 0);
    for (long i = 0; i < size / 8; i++)
        words[i] = i;
    if (write(file, words, size) != size || pwrite(file, words, size, size) != size || lseek(file, 0, SEEK_CUR) != size)
        exit(1);
    if (pread(file, memset(words, 0, size), size, size + 8) != size - 8)
        exit(2);
    for (long i = 0; i < size / 8 - 1; i++)
        if (words[i] != i + 1)
            exit(3);
    exit(read(file, words, size) == size && words[size / 8 - 1] == size / 8 - 1 ? 0 : 4);
}

/* Returns the index of this worker. It follows "guest-process" in the worker's arguments, at the top of its stack. */
static int worker_index(void)
{
    char *text = context_pointer(HOST_STACK);
    while (memcmp(text, "\0guest-process", 15))
        text++;
    return atoi(text + 15);
}

/* Continues in a child that has a worker of its own. */
static void move_to_another_worker(void)
{
    while (worker_index() == 0) {
        usleep(100000);
        if (fork())
            exit(status_of_child() ? 3 : 4);
    }
    puts("in another worker"), fflush(stdout), usleep(100000);
}

static void escape_from_child(void)
{
    move_to_another_worker();
    escape();
}

static void exit_worker(void)
{
    move_to_another_worker();
    host_syscall(SYS_exit_group, 0, 0, 0, 0, 0, 0);
}

/* Overwrites the counts, lengths and indices that the host process reads. The count of requests stays, or an
 * interrupt at this point would get no response for a minute. */
static void forge_mailbox(void)
{
    static char ones[PAGE];
    memset(ones, 0xff, sizeof ones);
    host_syscall(SYS_pwrite64, 1, (long)ones, sizeof ones, MAILBOX + 4, 0, 0);
    host_syscall(SYS_exit_group, 0, 0, 0, 0, 0, 0);
}

/* Other workloads map the same root image. */
static void overwrite_image(void)
{
    must(host_syscall(SYS_mprotect, ROOT_IMAGE, PAGE, PROT_READ | PROT_WRITE, 0, 0, 0) == 0);
    memset((void *)ROOT_IMAGE, 0xa5, 100);
    puts("overwritten"), fflush(stdout), pause();
}

/* Runs a program on the host, where `personality` then fails as in a container. */
static int without_personality(char **args)
{
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_personality, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {4, rules};
    must(!prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) && !prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program));
    return execv(args[0], args);
}

/* The filter applies to the guest, and not to the worker that runs it. */
static void own_seccomp(void)
{
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_exit_group, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EDOM),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {4, rules};
    must(!syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &program));
    must(syscall(SYS_getpid) < 0 && errno == EDOM);
}

static volatile long caught;

static void count(int signal)
{
    caught += signal > 0;
}

static void signal_storm(void)
{
    sigset_t one;
    long queued = 0;
    signal(SIGRTMIN, count), signal(SIGSYS, count), signal(SIGVTALRM, count);
    sigemptyset(&one), sigaddset(&one, SIGRTMIN), sigprocmask(SIG_BLOCK, &one, 0);
    for (int i = 0; i < 100000; i++)
        queued += sigqueue(getpid(), SIGRTMIN, (union sigval){0}) == 0;
    sigprocmask(SIG_UNBLOCK, &one, 0);
    must(caught > 0 && caught <= queued && caught < 100000);
    caught = 0;
    for (int i = 0; i < 5000; i++)
        raise(SIGSYS), raise(SIGVTALRM);
    must(caught == 10000);
}

static void map_bomb(void)
{
    char *at = (char *)(1L << 40);
    while (mmap(at, PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) != MAP_FAILED)
        at += 2 * PAGE;
    must(errno == ENOMEM);
}

static void memory_bomb(void)
{
    for (volatile char *at = map(1L << 40, PROT_READ | PROT_WRITE);; at += PAGE)
        *at = 1;
}

static void fork_bomb(void)
{
    for (;;)
        if (fork() == 0)
            memset(malloc(1 << 16), 1, 1 << 16);
}

/* Each process of a tree changes its memory in every way, and must not see the changes of another. */
static void forks(void)
{
    enum { PAGES = 200 };
    volatile char *memory = map(PAGES * PAGE, PROT_READ | PROT_WRITE);
    char model[PAGES] = {0};
    int children = 0;
    for (int round = 1; round < 120; round++) {
        int page = rand() % PAGES, ends[2];
        char *at = (char *)memory + page * PAGE;
        model[page] = round;
        switch (rand() % 4) {
        case 0:
            madvise(at, PAGE, MADV_DONTNEED), model[page] = 0;
            break;
        case 1:
            pipe(ends), write(ends[1], &model[page], 1), read(ends[0], at, 1), close(ends[0]), close(ends[1]);
            break;
        case 2:
            mprotect(at, PAGE, PROT_READ), sched_yield(), mprotect(at, PAGE, PROT_READ | PROT_WRITE);
        default:
            *at = round;
        }
        if (round % 30 == 0)
            fork() ? children++ : (srand(getpid()), children = 0);
        sched_yield();
        for (page = 0; page < PAGES; page++)
            must(memory[page * PAGE] == model[page]);
    }
    while (children--)
        must(status_of_child() == 0);
}

static void *set_later(void *nothing)
{
    usleep(400000);
    caught = 1;
    return nothing;
}

/* Spins until another thread has finished sleeping. */
static void spin(void)
{
    pthread_t thread;
    pthread_create(&thread, 0, set_later, 0);
    for (usleep(1000); !caught;)
        ;
}

static void large_spin(void)
{
    memset(map(110 << 20, PROT_READ | PROT_WRITE), 1, 110 << 20);
    spin();
}

/* A replica gets these writes in another order, and so copies other ranges. The pages then become code. */
static void cut_code(void)
{
    enum { PIECE = 128 << 10 };
    char *code = mmap((void *)(1L << 28), 3 * PIECE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    memset(code, 0x90, 3 * PIECE), memcpy(code + 2 * PIECE + 999, "\x0f\xa2", 2);
    if (!fork())
        code[PIECE] = code[2 * PIECE] = 1, pause();
    pthread_t thread;
    pthread_create(&thread, 0, set_later, 0), usleep(1000);
    for (code[2 * PIECE] = 0xc3, code[0] = 0xc3, code[PIECE] = 0xc3; !caught;)
        ;
    mprotect(code, 3 * PIECE, PROT_READ | PROT_EXEC);
    ((void (*)(void))code + PIECE)();
    write(1, "...", code[2 * PIECE + 1000] & 3);
}

static void moved_code(void)
{
    char *code = map(3 * PAGE, PROT_READ | PROT_WRITE);
    memset(code, 0x90, PAGE), memcpy(code + 64, "\xb8\x27\0\0\0\x0f\x05\xc3", 8), mprotect(code, PAGE, PROT_EXEC);
    if (!fork())
        ((void (*)(void))mremap(code, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, code + 2 * PAGE))(), _exit(0);
    must(status_of_child() == 0 && ((long (*)(void))code)() == getpid());
}

/* Uses 32 of 64 MiB. A file that it writes and maps must count only once, and only until it is deleted. */
static void files(void)
{
    char *memory = memset(map(32 << 20, PROT_READ | PROT_WRITE), 1, 32 << 20);
    int file = memfd_create("file", 0);
    must(write(file, memory, 24 << 20) == 24 << 20), usleep(20000);
    munmap(mmap(0, PAGE, PROT_READ, MAP_SHARED, file, 0), PAGE), usleep(20000);
    close(file);
    memset(map(24 << 20, PROT_READ | PROT_WRITE), 1, 24 << 20), usleep(20000);
}

static void flags(void)
{
    for (long wanted = 0, found, result; wanted < 0x1000; wanted++) {
        asm volatile("sub $128, %%rsp; push %2; popf; mov $110, %%eax; syscall; pushf; pop %0; cld; add $128, %%rsp"
                     : "=d"(found), "=&a"(result) : "D"(wanted & 0xcd5) : "rcx", "r11");
        must((found & 0xcd5) == (wanted & 0xcd5));
    }
}

static void cpu(void)
{
    unsigned a, b, c, d;
    unsigned long drawn, seed;
    __cpuid(1, a, b, c, d);
    asm volatile("xgetbv" : "=a"(a), "=d"(d) : "c"(0));
    asm volatile("1: rdrand %%r9; jnc 1b; mov %%r9, %0; rdseed %k1" : "=r"(drawn), "=r"(seed) : : "r9");
    must(drawn != seed && seed >> 32 == 0);
    printf("sse4.2 %d, avx %d, xcr0 %x, drawn %lx %lx\n", !!(c & bit_SSE4_2), !!(c & bit_AVX), a, drawn, seed);
}

/* Copies of single pages split the host's mappings, so that there are more than the host allows. */
static void large_map_count(void)
{
    const long pages = 60000, file_pages = 8000;
    int fd = memfd_create("file", 0), ends[2], status;
    must(!ftruncate(fd, file_pages * 2 * PAGE) && !pipe(ends));
    char *many = map(pages * PAGE, PROT_READ | PROT_WRITE);
    for (long i = 0; i < pages; i += 2)
        must(!mprotect(many + i * PAGE, PAGE, PROT_READ));
    char *copy = mmap(0, file_pages * 2 * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE, fd, 0);
    for (long i = 0; i < file_pages; i++)
        copy[i * 2 * PAGE] = 1;
    if (!fork()) {
        must(read(ends[0], many + PAGE, 1) == 1 && many[PAGE] == 1);
        _exit(many[0] = 1);
    }
    must(write(ends[1], copy, 1) == 1 && wait(&status) > 0 && WTERMSIG(status) == SIGSEGV);
    for (long i = 0; i < file_pages; i++)
        must(copy[i * 2 * PAGE] == 1 && !copy[(i * 2 + 1) * PAGE]);
}

static volatile int is_terminated;

static void note_termination(int signal)
{
    is_terminated = 1;
}

/* Processes take turns. After SIGTERM, the first needs the memory that their workers have. */
static void large_pool(void)
{
    enum { PROCESSES = 160, BYTES = 150 << 20 };
    int requests[PROCESSES], responses[2];
    char byte = 0;
    signal(SIGTERM, note_termination);
    must(!pipe(responses));
    for (int i = 0; i < PROCESSES; i++) {
        int ends[2];
        must(!pipe(ends));
        if (!fork())
            for (;;)
                must(read(ends[0], &byte, 1) == 1 && write(responses[1], &byte, 1) == 1);
        requests[i] = ends[1];
    }
    char *data = mmap(0, BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (long turn = 0, used = 0; used < BYTES; turn++) {
        must(write(requests[turn % PROCESSES], &byte, 1) == 1 && read(responses[0], &byte, 1) == 1);
        if (is_terminated)
            memset(data + used, 1, 64 << 10), used += 64 << 10;
    }
}

static void sleeper(void)
{
    for (puts("asleep"), fflush(stdout);; count(7))
        usleep(10000);
}

int main(int, char **words)
{
#define SCENARIO(name) if (!strcmp(words[1], #name)) return name(), 0
    SCENARIO(null_call); SCENARIO(wild_stores); SCENARIO(into_stubs); SCENARIO(odd_places); SCENARIO(escape); SCENARIO(escape_by_prctl);
    SCENARIO(signal_storm); SCENARIO(map_bomb); SCENARIO(memory_bomb); SCENARIO(fork_bomb); SCENARIO(forks);
    SCENARIO(spin); SCENARIO(large_spin); SCENARIO(cut_code); SCENARIO(moved_code); SCENARIO(files);
    SCENARIO(own_seccomp); SCENARIO(flags); SCENARIO(cpu); SCENARIO(sleeper); SCENARIO(large_map_count);
    SCENARIO(escape_from_child); SCENARIO(exit_worker); SCENARIO(forge_mailbox); SCENARIO(overwrite_image);
    SCENARIO(move_to_another_worker); SCENARIO(escape_by_madvise); SCENARIO(syscall_bomb); SCENARIO(large_transfers);
    SCENARIO(escape_by_futex); SCENARIO(escape_by_mmap); SCENARIO(escape_by_mprotect); SCENARIO(escape_by_mremap);
    SCENARIO(escape_by_fallocate);
    SCENARIO(large_pool);
    return strcmp(words[1], "without_personality") ? 2 : without_personality(words + 2);
}
