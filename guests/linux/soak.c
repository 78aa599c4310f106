/* Racing threads that make many cheap syscalls: `soak CALLS`. For x86-64.
 * All threads mix every result into one shared number without a lock, and that number selects the next syscall. If
 * a replay differs in one result, signal or thread switch, the number that is printed at the end differs. */
#include "linux.h"

enum { READ = 0, WRITE = 1, SIGACTION = 13, SIGPROCMASK = 14, YIELD = 24, SETITIMER = 38, GETPID = 39, CLONE = 56, KILL = 62,
       UMASK = 95, GETPPID = 110, GETTID = 186, FUTEX = 202, CLOCK = 228, EXIT_GROUP = 231, PIPE = 293, GETRANDOM = 318 };
enum { THREADS = 4, STACK_WORDS = 16384, SIGUSR1 = 10, SIGALRM = 14, AS_A_THREAD = 0x10f00 };

static volatile u64 sum = 1, made;
static u64 wanted, stacks[THREADS][STACK_WORDS] __attribute__((aligned(16)));
static int ends[2], word, process;

static void stir(u64 value) { sum = (sum ^ sum >> 29 ^ value) * 6364136223846793005ul + 1; }

static void handler(int signal) { stir(signal); }

__attribute__((naked)) static void restore(void) { __asm__("mov $15, %eax; syscall"); }

/* Uses the instruction sequence of C libraries, which the native machine patches to avoid a signal. */
__attribute__((noinline)) static void ask(i64 number, i64 a, i64 b, i64 c, i64 d)
{
    register i64 r10 __asm__("r10") = d;
    __asm__ volatile("syscall; cmp $-4095, %%rax" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10) : "rcx", "r11", "memory");
    stir(number);
}

static void one_call(void)
{
    static const u64 nap[2] = { 0, 20000 };
    static const i64 plain[4] = { GETPID, GETPPID, GETTID, UMASK };
    u64 room[2] = { sum, 0 }, mask = 1 << (SIGUSR1 - 1), dice = sum >> 32;
    switch (dice >> 24) {
    case 0: ask(KILL, process, SIGUSR1, 0, 0); break;
    case 1: ask(YIELD, 0, 0, 0, 0); break;
    case 2: ask(FUTEX, (i64)&word, 128, dice & 3, (i64)nap); break;
    case 3 ... 6: ask(FUTEX, (i64)&word, 129, 1, 0); break;
    case 7 ... 10: ask(WRITE, ends[1], (i64)room, 1 + dice % 16, 0); break;
    case 11 ... 14: ask(READ, ends[0], (i64)room, 1 + dice % 16, 0); break;
    case 15: ask(GETRANDOM, (i64)room, 8, 0, 0); break;
    case 16 ... 19: ask(SIGPROCMASK, dice & 1, (i64)&mask, (i64)room, 8); break;
    case 20 ... 39: ask(CLOCK, dice & 1, (i64)room, 0, 0); break;
    default: ask(plain[dice & 3], dice & 0777, 0, 0, 0);
    }
    stir(room[0] + room[1]);
}

__attribute__((noreturn, used)) static void work(void)
{
    static char said[] = "all 0000000000000000\n";
    while (__sync_fetch_and_add(&made, 1) != wanted)
        one_call();
    for (u32 i = 0; i < 16; i++)
        said[4 + i] = "0123456789abcdef"[sum >> i * 4 & 15];
    call(WRITE, 1, (i64)said, sizeof said - 1, 0, 0, 0);
    call(EXIT_GROUP, 0, 0, 0, 0, 0, 0);
    __builtin_unreachable();
}

__attribute__((noreturn, used)) static void begin(const char **stack)
{
    const u64 action[4] = { (u64)handler, 0x04000000, (u64)restore, 0 }, each_ms[4] = { 0, 1000, 0, 1000 };
    for (const char *digit = stack[2]; digit && *digit; digit++)
        wanted = wanted * 10 + (*digit - '0');
    process = call(GETPID, 0, 0, 0, 0, 0, 0);
    call(PIPE, (i64)ends, 04000, 0, 0, 0, 0);
    call(SIGACTION, SIGUSR1, (i64)action, 0, 8, 0, 0);
    call(SIGACTION, SIGALRM, (i64)action, 0, 8, 0, 0);
    call(SETITIMER, 0, (i64)each_ms, 0, 0, 0, 0);
    for (u32 i = 1; i < THREADS; i++) {
        i64 number = CLONE;
        __asm__ volatile("syscall; test %%eax, %%eax; jnz 1f; call work; 1:"
                         : "+a"(number) : "D"((u64)AS_A_THREAD), "S"(stacks[i] + STACK_WORDS) : "rcx", "r11", "memory");
    }
    work();
}
