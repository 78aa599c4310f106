/* Scheduling, clocks, timers and the machine. Source: sched(7), ioprio_set(2), clock_gettime(2), timer_create(2). */

enum { IO_PROCESS = 1, IO_CLASS_SHIFT = 13, IO_REALTIME = 1, IO_BEST_EFFORT = 2, LOWEST_PRIORITY = 19 };

struct scheduling { u32 size, policy; u64 flags; int nice; u32 priority; u64 runtime, deadline, period; };

static i64 scheduled_pid(void) { return OR_BAD(self_or_zero(), -1); }

/* `SCHED_IDLE` would hardly run on a busy host. */
static i64 some_policy(void) { return OR_BAD(PICK(SCHED_OTHER, SCHED_BATCH, SCHED_FIFO, SCHED_RR), 99, -1); }

STEP(1) { CHECK(sched_yield); }
STEP(1) { CHECK(getcpu, POINTER(buffer), POINTER(0), 0); }
STEP(1) { CHECK(sched_get_priority_max, some_policy()); }
STEP(1) { CHECK(sched_get_priority_min, some_policy()); }
STEP(1) { CHECK(sched_rr_get_interval, scheduled_pid(), POINTER(buffer)); }
STEP(1) { CHECK_ERROR(sched_getaffinity, scheduled_pid(), OR_BAD(1024, 0, 1023), POINTER(buffer)); }
STEP(1) { CHECK_ERROR(getpriority, OR_BAD(PICK(PRIO_PROCESS, PRIO_PGRP), 3), self_or_zero()); }
STEP(1) { CHECK_ERROR(ioprio_get, OR_BAD(IO_PROCESS, 0, 4), self_or_zero()); }

STEP(1)
{
    MUST(sched_getaffinity, 0, 1024, memset(buffer, 0, 1024));
    CHECK(sched_setaffinity, OR_BAD(self_or_zero(), NO_PID), OR_BAD(1024, 0), POINTER(buffer));
}

/* The test may have been started with any priority, so the step begins by lowering it as far as possible. */
CHILD_STEP(2, change_scheduling)
{
    struct scheduling attributes = { OR_BAD(PICK(0, sizeof attributes), 8), some_policy(), OR_BAD(0, 1 << 20),
                                     OR_BAD(LOWEST_PRIORITY, 0), PICK(0, 0, 0, 1), 0, 0, 0 };
    NEEDS(DEFAULT_POLICY);
    CHECK(setpriority, PRIO_PROCESS, 0, PICK(LOWEST_PRIORITY, 99));
    CHECK(setpriority, OR_BAD(PRIO_PROCESS, 3), self_or_zero(), PICK(LOWEST_PRIORITY, 0));
    CHECK(getpriority, PRIO_PROCESS, 0);
    CHECK(sched_setscheduler, scheduled_pid(), some_policy() | some_bits(SCHED_RESET_ON_FORK),
          POINTER(&(int){ below(2) }));
    CHECK(sched_setparam, scheduled_pid(), OR_BAD(&(int){ below(2) }, 0, BAD_ADDRESS));
    CHECK(sched_setattr, scheduled_pid(), POINTER(&attributes), OR_BAD(0, BAD_FLAG));
    CHECK(sched_getscheduler, scheduled_pid());
    see_data(CHECK(sched_getparam, scheduled_pid(), OR_BAD(buffer, 0, BAD_ADDRESS)) ? 0 : 4);
    /* Newer versions of Linux report the time slice after the first six fields. */
    if (!CHECK(sched_getattr, scheduled_pid(), POINTER(buffer), OR_BAD(sizeof attributes, 8), OR_BAD(0, BAD_FLAG)))
        see_data(24);
    if (!CHECK(ioprio_set, OR_BAD(IO_PROCESS, 0), self_or_zero(),
               OR_BAD(IO_BEST_EFFORT, IO_REALTIME, 5) << IO_CLASS_SHIFT | below(8)))
        CHECK(ioprio_get, IO_PROCESS, 0);
}

STEP(1) { see_data(CHECK(uname, POINTER(buffer)) ? 0 : sizeof "Linux"); }
STEP(1) { CHECK(sysinfo, POINTER(buffer)); }
STEP(2) { CHECK(getrandom, POINTER(&(u64){ 0 }), below(9), OR_BAD(below(6), 6, 8)); }

/* The process has no privileges. In addition, the arguments of these calls are invalid or change nothing. */
STEP(1) { CHECK(sethostname, buffer, PICK(-1, 65)); }
STEP(1) { CHECK(setdomainname, buffer, PICK(-1, 65)); }
STEP(1) { CHECK(clock_settime, PICK(CLOCK_REALTIME, CLOCK_MONOTONIC, 99), POINTER(PAIR(0, -1))); }
STEP(1) { NEEDS(NO_SECCOMP); CHECK(settimeofday, POINTER(below(2) ? PAIR(0, -1) : 0), 0); }

static i64 adjustment(void)
{
    static struct timex request;
    request = (struct timex){ .modes = OR_BAD(0, ADJ_TICK) };
    return POINTER(&request);
}

STEP(1) { CHECK_ERROR(adjtimex, adjustment()); }
STEP(1) { NEEDS(NO_SECCOMP); CHECK_ERROR(clock_adjtime, OR_BAD(CLOCK_REALTIME, CLOCK_MONOTONIC, 99), adjustment()); }

/* The alarm clocks need a real-time clock device. */
static i64 some_clock(void) { return OR_BAD(below(9) ? below(CLOCK_BOOTTIME + 1) : CLOCK_TAI, 10, 99); }

STEP(2) { CHECK(clock_gettime, some_clock(), POINTER(buffer + PAGE)); }
STEP(2) { CHECK(clock_getres, some_clock(), POINTER(PICK(0, (i64)buffer))); }
STEP(1) { CHECK(gettimeofday, POINTER(PICK(0, (i64)buffer)), POINTER(0)); }
STEP(1) { CHECK_ERROR(time, POINTER(PICK(0, (i64)buffer))); }
STEP(1) { CHECK_ERROR(times, POINTER(PICK(0, (i64)buffer))); }
STEP(1) { CHECK(nanosleep, short_timeout(), 0); }

STEP(2)
{
    i64 clock = OR_BAD(timer_clock(), CLOCK_THREAD_CPUTIME_ID, CLOCK_REALTIME_COARSE);
    CHECK(clock_nanosleep, clock, some_bits(TIMER_ABSTIME), short_timeout(), 0);
}

STEP(2) { see_timer(CHECK(setitimer, OR_BAD(below(3), 3), timer_setting(), buffer)); }
STEP(2) { see_timer(CHECK(getitimer, OR_BAD(below(3), 3, -1), POINTER(buffer))); }
STEP(1) { SEE(CHECK_ERROR(alarm, PICK(0, LONG_S)) > LONG_S / 2); }

static int posix_timer = -1;

static i64 timer_id(void) { return OR_BAD(posix_timer, -1, 1 << 30); }

STEP(3)
{
    int id;
    struct sigevent event = { .sigev_signo = OR_BAD(SIGALRM, 0, 65),
                              .sigev_notify = OR_BAD(PICK(SIGEV_SIGNAL, SIGEV_THREAD_ID), 99) };
    event._sigev_un._tid = own_pid();
    if (!CHECK(timer_create, OR_BAD(timer_clock(), CLOCK_PROCESS_CPUTIME_ID), POINTER(below(4) ? &event : 0),
               POINTER(&id))) {
        RAW(timer_delete, posix_timer);
        posix_timer = id;
    }
}

STEP(2) { see_timer(CHECK(timer_settime, timer_id(), 0, timer_setting(), buffer)); }
STEP(2) { see_timer(CHECK(timer_gettime, timer_id(), POINTER(buffer))); }
STEP(1) { CHECK(timer_getoverrun, timer_id()); }
STEP(1) { CHECK(timer_delete, timer_id()); }

/* A timer's signal ends the wait, however late the wait begins. */
STEP(1)
{
    int id;
    u64 alarm = BIT(SIGALRM);
    siginfo_t info;
    struct sigevent event = { .sigev_value = { below(99) }, .sigev_signo = SIGALRM };
    RAW(rt_sigprocmask, SIG_BLOCK, &alarm, 0, SIGSET_SIZE);
    MUST(timer_create, CLOCK_MONOTONIC, &event, &id);
    CHECK(timer_settime, id, some_bits(TIMER_ABSTIME), ((i64[]){ 0, 0, 0, 1000 }), 0);
    CHECK(rt_sigtimedwait, &alarm, &info, 0, SIGSET_SIZE);
    SEE(info.si_code * 1000 + info.si_int);
    CHECK(timer_delete, id);
    RAW(rt_sigprocmask, SIG_UNBLOCK, &alarm, 0, SIGSET_SIZE);
}
