/* Threads and processes that compute without syscalls. Runs the scenario that its argument names. */
#define _GNU_SOURCE
#include <elf.h>
#include <fcntl.h>
#include <pthread.h>
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <ucontext.h>
#include <unistd.h>

#define must(what) ((what) ? (void)0 : (printf("line %d: %s\n", __LINE__, #what), exit(9)))

static volatile int done;
static volatile uint64_t progress;

static void *sleep_often(void *count)
{
    for (long i = 0; i < (long)count; i++)
        usleep(1000);
    done = 1;
    return 0;
}

static void beside_sleeper(long sleeps, void (*loop)(void))
{
    pthread_t thread;
    done = 0;
    pthread_create(&thread, 0, sleep_often, (void *)sleeps);
    loop();
    pthread_join(thread, 0);
}

/* Has only short branches, so an instruction must be moved. */
static void short_loop(void)
{
    while (!done)
        progress++;
}

__attribute__((noinline)) static uint64_t mix(uint64_t value)
{
    return value * 6364136223846793005 + 1;
}

/* Keeps a value in rcx and the carry flag across the counter, which uses neither. */
static void calling_loop(void)
{
    for (uint64_t value = 1, kept; !done; progress = value = mix(value)) {
        asm volatile("stc; .byte 0xe9; .long 0; adc $0, %0" : "=c"(kept) : "0"(value) : "cc");
        must(kept == value + 1);
    }
}

extern char faulting_load[];
static sigjmp_buf recovery;
static char *guarded;

static void check_fault(int signal, siginfo_t *info, void *context)
{
    must(((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] == (greg_t)faulting_load);
    siglongjmp(recovery, 1);
}

static void *protect_later(void *nothing)
{
    sleep_often((void *)40);
    mprotect(guarded, 4096, PROT_NONE);
    return nothing;
}

static void loops(void)
{
    beside_sleeper(100, short_loop);
    beside_sleeper(100, calling_loop);
    /* A fault in the moved instruction must show its original address. */
    guarded = mmap(0, 4096, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = check_fault, .sa_flags = SA_SIGINFO}, 0);
    pthread_t thread;
    pthread_create(&thread, 0, protect_later, 0);
    if (!sigsetjmp(recovery, 1))
        asm volatile(".globl faulting_load; faulting_load: mov 0x100(%0), %%rdx; jmp faulting_load" : : "a"(guarded) : "rdx");
}

/* No instruction is long enough for a jump. The loop's second one is first_short + 3, and has four bytes. */
extern char first_short[];
void sum_until(volatile int *flag, volatile uint64_t *word);
asm("sum_until: first_short: mov (%rsi), %rax; add 8(%rsi), %rax; nop; cmpb $0, (%rdi); je sum_until; ret");
static volatile uint64_t *summed;

static void short_instructions(void)
{
    sum_until(&done, summed);
}

static void check_second_fault(int signal, siginfo_t *info, void *context)
{
    must(((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] == (greg_t)first_short + 3);
    /* The thread returns into the middle of the patch. */
    mprotect((char *)summed + 8, 4096, PROT_READ);
    done = 1;
}

static void pairs(void)
{
    char *pages = mmap(0, 8192, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    summed = (uint64_t *)(pages + 4096 - 8);
    beside_sleeper(100, short_instructions);
    must(memcmp(first_short, "\x48\x8b\x06", 3));
    sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = check_second_fault, .sa_flags = SA_SIGINFO}, 0);
    mprotect(pages + 4096, 4096, PROT_NONE);
    done = 0;
    short_instructions();
    /* Frequent jumps to the second instruction remove the patch. */
    for (int i = 0; i < 100; i++)
        ((void (*)(volatile int *, volatile uint64_t *))(first_short + 3))(&done, summed);
    must(!memcmp(first_short, "\x48\x8b\x06", 3));
}

static void large(void)
{
    memset(mmap(0, 100 << 20, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), 1, 100 << 20);
    beside_sleeper(50, short_loop);
}

static void generated(void)
{
    /* movabs $done, %rax; 1: cmpl $0, (%rax); je 1b; ret */
    char code[] = "\x48\xb8........\x83\x38\x00\x74\xfb\xc3";
    volatile int *flag = &done;
    memcpy(code + 2, &flag, 8);
    char *page = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    beside_sleeper(10, memcpy(page, code, sizeof code));
    must(!memcmp(page, code, sizeof code));
}

/*
 * 1: mov 0(%rdi), %r8d; test %r8d, %r8d; xchg %r9, -8(%rsp); je 1b; ret
 *
 * The counter replaces the first two instructions, and is removed if the thread resumes between them. Some CPUs take
 * almost every interrupt there, unless the loop has a slower instruction.
 */
static const char wait_code[] = "\x44\x8b\x44\x27\x00\x45\x85\xc0\x4c\x87\x4c\x24\xf8\x74\xf1\xc3";
static char *wait_function;
static sigjmp_buf after_fault;

static void call_wait_function(void)
{
    ((void (*)(volatile int *))wait_function)(&done);
}

static void check_fault_address(int signal, siginfo_t *info, void *context)
{
    must(((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] == (greg_t)wait_function);
    siglongjmp(after_fault, 1);
}

/* Maps a library that exports what .NET's does. */
static void map_runtime_library(void)
{
    enum { BYTES = 1 << 20 };
    struct library {
        Elf64_Ehdr header;
        Elf64_Phdr segments[2];
        Elf64_Dyn dynamic[2];
        char names[32];
    } content = {
        { ELFMAG, .e_phoff = sizeof(Elf64_Ehdr), .e_phnum = 2 },
        { { PT_LOAD, .p_filesz = BYTES },
          { PT_DYNAMIC, .p_offset = __builtin_offsetof(struct library, dynamic), .p_filesz = sizeof content.dynamic } },
        { { DT_STRTAB, __builtin_offsetof(struct library, names) }, { DT_STRSZ, sizeof content.names } },
        "\0coreclr_initialize",
    };
    int library = open("/any-name", O_RDWR | O_CREAT, 0755);
    must(write(library, &content, sizeof content) > 0 && !ftruncate(library, BYTES));
    must(mmap(0, BYTES, PROT_EXEC, MAP_PRIVATE, library, 0) != MAP_FAILED);
}

/* Treats its generated code as V8 and .NET do. */
static void runtime(void)
{
    map_runtime_library();
    int memory = memfd_create("code", 0);
    must(!ftruncate(memory, 4096));
    char *writable = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, memory, 0);
    memcpy(writable, wait_code, sizeof wait_code);
    wait_function = mmap(0, 4096, PROT_READ | PROT_EXEC, MAP_SHARED, memory, 0);
    beside_sleeper(100, call_wait_function);
    must(memcmp(wait_function, wait_code, sizeof wait_code));

    char *moved = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    wait_function = memcpy(moved + 100, wait_function, sizeof wait_code);
    beside_sleeper(10, call_wait_function);

    sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = check_fault_address, .sa_flags = SA_SIGINFO}, 0);
    if (!sigsetjmp(after_fault, 1))
        ((void (*)(int *))wait_function)(0);

    /* The fifth argument is in %r8. */
    ((void (*)(int *, int, int, int, int))(wait_function + 5))(0, 0, 0, 0, 1);
    must(!memcmp(wait_function, wait_code, sizeof wait_code));
}

static void pausing_loop(void)
{
    while (!done)
        __builtin_ia32_pause();
}

static void pausing(void)
{
    beside_sleeper(10, pausing_loop);
}

/* Each function has one site. `stamp_to` stores the CPU's number, and a jump to `after_stamp` enters a patch. */
extern uint64_t stamp(uint64_t kept_in_rcx), stamp_to(int *cpu);
extern void relax(void), relax_and_return(void);
extern const unsigned char stamp_site[], after_stamp[], store_cpu[];
asm(".text; stamp: .cfi_startproc; mov %rdi, %rcx; stamp_site: rdtsc; after_stamp: shl $32, %rdx; or %rdx, %rax;"
    "sub %rdi, %rcx; jz 1f; ud2; 1: ret; .cfi_endproc;"
    "stamp_to: .cfi_startproc; rdtscp; store_cpu: mov %ecx, 4(%rdi); ret; .cfi_endproc;"
    "relax: .cfi_startproc; pause; mov done(%rip), %eax; ret; .cfi_endproc;"
    "relax_and_return: .cfi_startproc; pause; ret; .cfi_endproc");

static void check_store_address(int signal, siginfo_t *info, void *context)
{
    must(((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] == (greg_t)store_cpu);
    siglongjmp(after_fault, 1);
}

static void hot_loop(void)
{
    for (uint64_t last = 0, now; !done; last = now) {
        int cpu[2] = { 1, 1 };
        must((now = stamp(last)) >= last);
        stamp_to(cpu);
        must(cpu[1] == 0);
        relax();
    }
}

static void hot(void)
{
    for (int i = 0; i < 1100; i++)
        relax_and_return();
    must(!memcmp(relax_and_return, "\xf3\x90", 2));
    beside_sleeper(50, hot_loop);
    must(*stamp_site == 0xe9 && store_cpu[-2] == 0xe9 && *(volatile unsigned char *)relax == 0xe9);

    ((void (*)(long, long, long, long))after_stamp)(5, 0, 0, 5);
    sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = check_store_address, .sa_flags = SA_SIGINFO}, 0);
    if (!sigsetjmp(after_fault, 1))
        stamp_to(0);
}

/* Linux gives nice 0, 5 and 19 the weights 1024, 335 and 15. */
static void priorities(void)
{
    volatile long *counts = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    int levels[] = { 0, 5, 19 };
    for (int i = 0; i < 3; i++) {
        if (fork())
            continue;
        must(!setpriority(PRIO_PROCESS, 0, levels[i]));
        for (;; counts[i]++)
            getppid();
    }
    sleep(3);
    must(counts[0] > 2.7 * counts[1] && counts[0] < 3.4 * counts[1]);
    must(counts[0] > 40 * counts[2] && counts[0] < 100 * counts[2]);
}

/* Computes in bursts of many milliseconds, in vector registers and in pages that it shares with its parent at first. */
static int compute(int seed)
{
    static double table[1 << 16];
    unsigned environment[7], addresses = 0;
    /* AMD's CPUs lose that address when the host switches processes. */
    int checks_x87 = __builtin_cpu_is("intel");
    double sum = seed;
    for (int burst = 0; burst < 12; burst++, getppid()) {
        /* The x87 unit remembers the address of its last instruction. Only a preemption may reset that. */
        asm volatile("fld1; fstp %%st(0)" : : : "st");
        for (long i = 0; i < 4000000; i++)
            table[(i * 7 + burst) & 0xffff] = sum = sum * 0.999 + table[i & 0xffff] / 1e4 + 1;
        if (checks_x87)
            asm volatile("fnstenv %0; fldenv %0" : "=m"(environment));
        addresses += checks_x87 ? environment[3] : 0;
    }
    printf("x87 %x\n", addresses);
    return (long)(sum * 1000 + seed) & 0x7f;
}

static void parallel(void)
{
    for (int child = 0; child < 3; child++)
        if (!fork())
            exit(compute(child));
    for (int status; wait(&status) > 0;)
        printf("%d\n", status);
}

static void finish(int signal)
{
    done = 1;
}

static pid_t start_spinner(void)
{
    pid_t pid = fork();
    if (!pid) {
        short_loop();
        exit(7);
    }
    return pid;
}

/* Everything here observes or affects a process that may be detached. */
static void recalled(void)
{
    int status, file = open("mapped", O_RDWR | O_CREAT, 0600);
    must(write(file, "a", 1) == 1 && !close(file) && (file = open("mapped", O_RDONLY)) >= 0);
    volatile char *mapped = mmap(0, 4096, PROT_READ, MAP_SHARED, file, 0);
    signal(SIGUSR1, finish);
    for (int round = 0; round < 5; round++) {
        pid_t other = start_spinner(), pid = fork();
        if (!pid) {
            while (*mapped == 'a' && !done)
                progress++;
            exit(progress % 100 + 100);
        }
        usleep(40000);
        uint64_t seen = 0;
        int one = 1;
        char path[32], text[64];
        sprintf(path, "/proc/%d/cmdline", pid);
        must(read(open(path, O_RDONLY), text, sizeof text) > 0);
        must(process_vm_readv(pid, &(struct iovec){&seen, 8}, 1, &(struct iovec){(void *)&progress, 8}, 1, 0) == 8);
        usleep(20000);
        if (round == 0)
            kill(pid, SIGKILL);
        else if (round == 1)
            kill(pid, SIGUSR1);
        else if (round == 2)
            must(process_vm_writev(pid, &(struct iovec){&one, 4}, 1, &(struct iovec){(void *)&done, 4}, 1, 0) == 4);
        else if (round == 3)
            kill(pid, SIGSTOP), waitpid(pid, &status, WUNTRACED), kill(pid, SIGUSR1), kill(pid, SIGCONT);
        else
            must(write(open("mapped", O_WRONLY), "b", 1) == 1);
        must(waitpid(pid, &status, 0) == pid && (round ? WEXITSTATUS(status) >= 100 : WTERMSIG(status) == SIGKILL));
        printf("%lu %d\n", seen, status);
        kill(other, SIGUSR1);
        must(waitpid(other, &status, 0) == other && WEXITSTATUS(status) == 7);
    }
}

/* Processes that spin keep receiving signals. It never ends. */
static void signalled(void)
{
    signal(SIGUSR1, finish);
    pid_t children[8];
    for (int i = 0; i < 8; i++)
        for (children[i] = fork(); !children[i];)
            ;
    for (;; usleep(5000))
        for (int i = 0; i < 8; i++)
            kill(children[i], rand() % 2 * SIGUSR1);
}

/* A page of code that has only a getppid. */
extern unsigned char spare_code[];
asm(".pushsection .text; .balign 4096; spare_code: mov $110, %eax; syscall; ret; .balign 4096; .popsection");

/* Only the primary's detached child has copied the page when the parent's syscall in it could be patched. */
static void writable_code(void)
{
    /* Lets the replica start more workers. */
    for (int round = 0; round < 3; round++, usleep(100000))
        if (!fork())
            pause();
    if (!fork()) {
        mprotect(spare_code, 4096, PROT_READ | PROT_WRITE);
        *(volatile unsigned char *)(spare_code + 100) = 1;
        short_loop();
    }
    usleep(30000);
    ((long (*)(void))spare_code)();
    printf("%x\n", *(volatile unsigned char *)spare_code);
}

/* Processes pass a token, and each changes its own pages, shared ones and a file. */
static void ring(void)
{
    enum { PROCESSES = 5, PAGES = 64 };
    static uint64_t own[PAGES][512];
    uint64_t *shared = mmap(0, PAGES * 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0), token = 1;
    int pipes[PROCESSES][2], self = 0, file = open("ring", O_RDWR | O_CREAT, 0600);
    for (int i = 0; i < PROCESSES; i++)
        must(!pipe(pipes[i]));
    for (int i = 1; i < PROCESSES && !self; i++)
        self = fork() ? 0 : i;
    if (!self)
        must(write(pipes[0][1], &token, 8) == 8);
    for (int turn = 0; turn < 1500; turn++) {
        must(read(pipes[self][0], &token, 8) == 8);
        uint64_t stored = 0;
        pread(file, &stored, 8, token % PAGES * 65536);
        token = mix(token + stored + own[token % PAGES][0] + shared[token % PAGES * 512]) >> 7;
        own[turn % PAGES][0] = shared[(turn * 3 + self) % PAGES * 512] = token;
        must(pwrite(file, &token, 8, turn % PAGES * 65536) == 8 && write(pipes[(self + 1) % PROCESSES][1], &token, 8) == 8);
    }
    while (wait(0) > 0)
        ;
    printf("%lx\n", token);
}

/* Uses up the offsets of the memory file several times, while a child shares pages that the parent changes. */
static void reserving(void)
{
    enum { PAGES = 4096, PROTECTION = PROT_READ | PROT_WRITE, FLAGS = MAP_PRIVATE | MAP_ANONYMOUS };
    uint64_t (*data)[512] = mmap(0, PAGES * 4096, PROTECTION, FLAGS, -1, 0), sum = 1;
    for (int page = 0; page < PAGES; page++)
        data[page][0] = page;
    for (int round = 0; round < 30; round++) {
        pid_t child = fork();
        if (!child)
            pause();
        uint64_t *fresh = mmap(0, 4096, PROTECTION, FLAGS, -1, 0);
        for (int i = 0; i < 2400; i++) {
            must(!munmap(mmap(0, 1L << 45, PROT_NONE, FLAGS, -1, 0), 1L << 45));
            if (i % 4 == 0)
                sum = mix(sum + (data[sum % PAGES][0] += fresh[i % 512]++ + 1)) >> 7;
        }
        must(!kill(child, SIGKILL) && waitpid(child, 0, 0) == child);
    }
    printf("%lx\n", sum);
}

/* One step of at least six billion cycles, while nothing else waits. */
static void lonely(void)
{
    uint64_t value = 3;
    for (long i = 0; i < 1500000000; i++)
        value = value * value + 1;
    printf("%lx\n", value);
}

static void responding(void)
{
    puts("response");
    pause();
}

static void spinning(void)
{
    pthread_t thread;
    pthread_create(&thread, 0, (void *)short_loop, 0);
    short_loop();
}

int main(int count, char **args)
{
    setvbuf(stdout, 0, _IONBF, 0);
#define SCENARIO(name) if (!strcmp(args[1], #name)) return name(), 0
    SCENARIO(loops); SCENARIO(large); SCENARIO(generated); SCENARIO(pausing); SCENARIO(parallel); SCENARIO(recalled);
    SCENARIO(ring); SCENARIO(writable_code); SCENARIO(responding); SCENARIO(spinning); SCENARIO(signalled);
    SCENARIO(lonely); SCENARIO(reserving); SCENARIO(runtime); SCENARIO(pairs); SCENARIO(hot); SCENARIO(priorities);
    return 2;
}
