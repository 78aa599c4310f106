// Executes the instructions that docs/internals/instructions.md lists as trapped or neutralised, beside a computing
// thread, and prints a hash of their results. With the argument `lsl`, it also reads the number of the host's core.
#define _GNU_SOURCE
#include <cpuid.h>
#include <pthread.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <ucontext.h>
#include <unistd.h>

static unsigned long hash;
static sigjmp_buf after_fault;

static void mix(unsigned long value) { hash = (hash ^ value) * 0x9e3779b97f4a7c15 + 1; }

static void on_fault(int signal, siginfo_t *info, void *pointer) {
    ucontext_t *context = pointer;
    mix(signal), mix(info->si_code);
    // The flags, the trap number, the error code, and the legacy area of the vector state with its x87 pointers.
    for (int i = REG_EFL; i <= REG_TRAPNO; i++) mix(context->uc_mcontext.gregs[i]);
    for (int i = 0; i < 3; i++) mix(((unsigned long *)context->uc_mcontext.fpregs)[i]);
    siglongjmp(after_fault, 1);
}

// Mixes in what an instruction leaves in rax, rbx, rcx and rdx, or the signal that it raises.
#define RUN(code, eax, ecx) do { \
    unsigned long a = (eax), b = 0, c = (ecx), d = 0; \
    if (sigsetjmp(after_fault, 1)) break; \
    asm volatile(code : "+a"(a), "+b"(b), "+c"(c), "+d"(d) : : "r11", "cc", "memory"); \
    mix(a), mix(b), mix(c), mix(d); \
} while (0)

static void *compute(void *unused) {
    for (volatile long double x = 1;; x = x * 1.0000001L + 1 / x) {}
    return unused;
}

int main(int argc, char **argv) {
    struct sigaction action = {.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO};
    sigaction(SIGSEGV, &action, 0), sigaction(SIGILL, &action, 0), sigaction(SIGTRAP, &action, 0);
    pthread_t thread;
    pthread_create(&thread, 0, compute, 0);
    for (int round = 0;; round++) {
        for (unsigned leaf = 0; leaf < 0x28; leaf++)
            for (int subleaf = 0; subleaf < 3; subleaf++) {
                RUN("cpuid", leaf, subleaf);
                RUN("cpuid", 0x80000000 + leaf, subleaf);
            }
        RUN("rdtsc", 0, 0);
        RUN("rdtscp", 0, 0);
        RUN("rdpid %%rax", 0, 0);
        RUN("rdrand %%rax; setc %%dl", 0, 0);
        RUN("rdseed %%ax; setc %%dl", 0, 0);
        RUN("xgetbv", 0, 0);
        RUN("xgetbv", 0, 1);
        RUN("rdpmc", 0, 0);
        RUN("rdmsr", 0, 0x10);
        RUN("int3", 0, 0);
        RUN("int $0x80", 20, 0);
        // A syscall leaves its return address in rcx and the flags in r11.
        RUN("xor %%edx, %%edx; syscall; mov %%r11, %%rdx", 39, 0);
        RUN("xor %%edx, %%edx; lea -128(%%rsp), %%rsp; pushf; pop %%rax; lea 128(%%rsp), %%rsp", 0, 0);
        if (argc > 1 && !strcmp(argv[1], "lsl")) RUN("lsl %%ecx, %%eax", 0, 0x7b);
        printf("round %d: %lx\n", round, hash);
        fflush(stdout);
        usleep(1000);
    }
}
