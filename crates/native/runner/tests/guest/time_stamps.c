/* Executes `rdtsc` in the kind of code that the argument names. Exits with 0 if it yields the virtual time. */
#define _GNU_SOURCE
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define must(what) ((what) ? (void)0 : exit(9))
#define KIND(name) if (!strcmp(args[1], name))
#define RETURN_STAMP "shl $32, %rdx; or %rdx, %rax; ret;"
enum { PAGE = 4096, RX = PROT_READ | PROT_EXEC, RW = PROT_READ | PROT_WRITE };

/* `rdtsc`, followed by RETURN_STAMP. It is not constant, so that it does not become an operand. */
char code[] = "\x0f\x31\x48\xc1\xe2\x20\x48\x09\xd0\xc3";
extern char plain[], with_core[], operand[], empty[], uncertain[], etext[];
asm(".text; .cfi_startproc; plain: rdtsc;" RETURN_STAMP "with_core: rdtscp;" RETURN_STAMP
    "operand: mov $0x9090310f, %eax;" RETURN_STAMP ".cfi_endproc; .balign 4096; empty: .fill 4096, 1, 0xc3");
/* No scan can tell whether this is code. Other kinds must run without faulting although it exists. */
asm(".text; .balign 4096; .fill 500, 1, 0xff; uncertain: rdtsc;" RETURN_STAMP ".balign 4096, 0xff");

static uint64_t now_ns(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000ull + time.tv_nsec;
}

static int check(void *function)
{
    uint64_t before = now_ns(), stamp = ((uint64_t (*)(void))function)();
    return stamp < before || stamp > now_ns();
}

/* Writes the code into a page that has already been executed. */
static void *generate(int flags)
{
    char *page = mmap(0, PAGE, RW | RX, flags | MAP_ANONYMOUS, -1, 0);
    *(volatile char *)page = 0xc3;
    ((void (*)(void))page)();
    return memcpy(page, code, sizeof code);
}

/* Writes the code into the program's own text. */
static void *rewrite(char *addr)
{
    void *page = (void *)((uintptr_t)addr & -PAGE);
    must(!mprotect(page, PAGE, RW) && memcpy(addr, code, sizeof code) && !mprotect(page, PAGE, RX));
    return addr;
}

int main(int count, char **args)
{
    KIND("file") return check(plain) || check(with_core);
    KIND("operand") return check(operand + 1);
    KIND("uncertain") return check(uncertain) || check(operand + 1);
    KIND("copied") {
        /* This gives the process its own copy of the page. */
        must(!mprotect((void *)((uintptr_t)uncertain & -PAGE), PAGE, RX));
        return check(uncertain);
    }
    KIND("generated") return check(generate(MAP_PRIVATE));
    KIND("shared") return check(generate(MAP_SHARED));
    KIND("rewritten") return check(rewrite(empty));
    KIND("padding") return check(rewrite((char *)((uintptr_t)etext | (PAGE - 1)) - sizeof code));
    KIND("children") {
        /* The later children run in other workers. */
        void *function = generate(MAP_PRIVATE);
        int status = 0;
        for (int i = 0; i < 1000 && !status; i++)
            must(fork() ? wait(&status) > 0 : (_exit(check(function)), 0));
        return status != 0;
    }
    return 2;
}
