/* Signals that a process sends to itself. Source: signal(7), sigaction(2), sigaltstack(2), rt_sigqueueinfo(2). */

#define BIT(signal) (1ul << ((signal) - 1))

enum { RESTORER = 0x04000000, FIRST_REALTIME = 34, SECOND_REALTIME = 40, AUTODISARM = 1u << 31 };
/* The signals that steps send at random. */
#define USED_SIGNALS (BIT(SIGUSR1) | BIT(SIGUSR2) | BIT(SIGWINCH) | BIT(FIRST_REALTIME) | BIT(SECOND_REALTIME))

struct action { void *handler; u64 flags; void (*restorer)(void); u64 mask; };

/* A hash of the signals handled so far, their number, and that number when `see_handled` last ran. */
static volatile u64 handled, handled_count, seen_count;

static void count_signal(int signal, siginfo_t *info)
{
    handled = (handled * 67 + signal) % 1000000007;
    handled_count++;
    (void)info;
}

static void count_signal_with_code(int signal, siginfo_t *info)
{
    count_signal(signal + info->si_code * 100 + (info->si_code == SI_QUEUE ? info->si_int * 1000 : 0) + 100000, info);
}

__attribute__((naked)) static void restore(void) { __asm__("mov $15, %eax; syscall"); }

static void set_action(int signal, void *handler, u64 flags)
{
    RAW(rt_sigaction, signal, (&(struct action){ handler, flags | RESTORER, restore, 0 }), 0, SIGSET_SIZE);
}

static void set_mask(u64 mask) { RAW(rt_sigprocmask, SIG_SETMASK, &mask, 0, SIGSET_SIZE); }

static void reset_signals(void)
{
    for (int signal = 1; signal <= 64; signal++)
        set_action(signal, BIT(signal) & (USED_SIGNALS | BIT(SIGPIPE)) ? count_signal : (void *)SIG_DFL, 0);
    set_mask(0);
}

static i64 used_signal(void) { return PICK(SIGUSR1, SIGUSR2, SIGWINCH, FIRST_REALTIME, SECOND_REALTIME); }

static i64 some_signal(void) { return OR_BAD(below(10) ? used_signal() : 0, 65, -1); }

static i64 set_size(void) { return OR_BAD(SIGSET_SIZE, 4, 16); }

static i64 own_pid(void) { return OR_BAD(RAW(getpid), NO_PID); }

static u64 *some_signals(void)
{
    static u64 set;
    set = draw() & (USED_SIGNALS | BIT(SIGKILL) | BIT(SIGSTOP));
    return &set;
}

/* Returns a timeout that expires at once. */
static i64 short_timeout(void)
{
    static i64 timeout[2];
    timeout[0] = OR_BAD(0, -1);
    timeout[1] = OR_BAD(below(8) ? 0 : 1000, -1, 1000000000);
    return POINTER(timeout);
}

/* Records the signals that were handled, and the `rt_sigreturn` that ended the last handler. */
static void see_handled(void)
{
    if (seen_count != handled_count)
        record("rt_sigreturn", handled, 0);
    seen_count = handled_count;
}

/* No used signal gets a default action that terminates the process. */
STEP(4)
{
    i64 signal = OR_BAD(used_signal(), 0, SIGKILL, SIGSTOP, 65);
    i64 flags = some_bits(SA_NODEFER | SA_RESTART | SA_ONSTACK | BAD_FLAG | (signal == SIGWINCH ? SA_RESETHAND : 0));
    struct action old = { 0 },
                  action = { count_signal_with_code, flags | SA_SIGINFO | RESTORER, restore, *some_signals() };
    if (below(4) == 0)
        action.handler = SIG_IGN;
    CHECK(rt_sigaction, signal, POINTER(below(4) ? &action : 0), POINTER(&old), set_size());
    SEE(hash(&old, sizeof old));
}

STEP(6)
{
    u64 old = 0;
    CHECK(rt_sigprocmask, OR_BAD(below(3), 3, -1), POINTER(below(6) ? some_signals() : 0), POINTER(&old), set_size());
    SEE(old);
    see_handled();
}

STEP(3) { u64 pending = 0; CHECK(rt_sigpending, POINTER(&pending), set_size()); SEE(pending); }
/* The run has a process group of its own. */
STEP(4) { CHECK(kill, OR_BAD(PICK(0, RAW(getpid), -RAW(getpid)), NO_PID, -NO_PID), some_signal()); see_handled(); }
STEP(2) { CHECK(tkill, OR_BAD(own_pid(), 0, -1), some_signal()); see_handled(); }
STEP(2) { CHECK(tgkill, OR_BAD(own_pid(), 0), OR_BAD(own_pid(), -1), some_signal()); see_handled(); }

static siginfo_t *signal_info(i64 signal)
{
    static siginfo_t info;
    info = (siginfo_t){ .si_signo = signal, .si_code = PICK(SI_QUEUE, SI_QUEUE, SI_USER, SI_TKILL) };
    info.si_int = below(100);
    return &info;
}

STEP(2) { CHECK(rt_sigqueueinfo, own_pid(), some_signal(), POINTER(signal_info(0))); see_handled(); }
STEP(2) { CHECK(rt_tgsigqueueinfo, own_pid(), own_pid(), some_signal(), POINTER(signal_info(0))); see_handled(); }

STEP(3)
{
    i64 fd = CHECK(pidfd_open, OR_BAD(own_pid(), 0, -1), FLAGS(O_NONBLOCK, 1)), signal = some_signal();
    i64 info = POINTER(below(2) ? 0 : signal_info(OR_BAD(signal, SIGUSR1)));
    CHECK(pidfd_send_signal, OR_BAD(fd, work_directory), signal, info, OR_BAD(0, BAD_FLAG));
    see_handled();
    RAW(close, fd);
}

STEP(4)
{
    siginfo_t info;
    if (CHECK(rt_sigtimedwait, POINTER(some_signals()), POINTER(&info), short_timeout(), set_size()) > 0)
        SEE(info.si_code);
}

STEP(2)
{
    static u8 stack[16 * PAGE];
    stack_t old = { 0 }, new = { stack, OR_BAD(PICK(0, SS_DISABLE, (int)AUTODISARM), 4), OR_BAD(sizeof stack, 100) };
    CHECK(sigaltstack, POINTER(below(4) ? &new : 0), POINTER(&old));
    SEE(old.ss_size + old.ss_flags);
}

STEP(1) { CHECK(rt_sigsuspend, BAD_ADDRESS, set_size()); }
STEP(1) { CHECK(restart_syscall); }
