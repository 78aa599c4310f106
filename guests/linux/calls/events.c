/* Readiness, and descriptors that report events. Source: poll(2), select(2), epoll(7), eventfd(2), signalfd(2),
 * timerfd_create(2), inotify(7). */

static i64 keep_nonblocking(i64 fd, enum kind kind)
{
    RAW(fcntl, fd, F_SETFL, O_NONBLOCK);
    return keep(fd, kind);
}

STEP(1) { keep_nonblocking(CHECK(eventfd, below(5)), EVENT); }
STEP(2) { keep(CHECK(eventfd2, below(5), EFD_NONBLOCK | FLAGS(EFD_SEMAPHORE | EFD_CLOEXEC, 2)), EVENT); }
STEP(1) { keep_nonblocking(CHECK(signalfd, -1, POINTER(some_signals()), set_size()), SIGNALS); }
STEP(1) { keep(CHECK(signalfd4, -1, POINTER(some_signals()), set_size(), O_NONBLOCK | FLAGS(O_CLOEXEC, 1)), SIGNALS); }
STEP(1) { CHECK(signalfd4, OR_BAD(some_slot(), 999), some_signals(), SIGSET_SIZE, 0); }
STEP(1) { keep(CHECK(epoll_create, OR_BAD(1, 0, -1)), EPOLL); }
STEP(2) { keep(CHECK(epoll_create1, FLAGS(EPOLL_CLOEXEC, 1)), EPOLL); }
STEP(1) { keep_nonblocking(CHECK(inotify_init), INOTIFY); }
STEP(1) { keep(CHECK(inotify_init1, IN_NONBLOCK | FLAGS(IN_CLOEXEC, 1)), INOTIFY); }

static i64 timer_clock(void)
{
    return OR_BAD(PICK(CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME), 99, CLOCK_MONOTONIC_RAW);
}

STEP(2) { keep(CHECK(timerfd_create, timer_clock(), TFD_NONBLOCK | FLAGS(TFD_CLOEXEC, 1)), TIMER); }

/* Returns an interval and a value, in seconds and fractions. The timer is disarmed or never expires. */
static i64 timer_setting(void)
{
    static i64 setting[4];
    setting[0] = PICK(0, LONG_S);
    setting[1] = OR_BAD(0, -1);
    setting[2] = OR_BAD(setting[0] ? LONG_S : PICK(0, LONG_S), -1);
    setting[3] = OR_BAD(0, 1000000000);
    return POINTER(setting);
}

static void see_timer(i64 result)
{
    const i64 *setting = (void *)buffer;
    if (!result)
        SEE(setting[0] + (setting[2] > LONG_S / 2));
}

STEP(2) { see_timer(CHECK(timerfd_settime, fd_of(TIMER), OR_BAD(0, 4), timer_setting(), buffer)); }
STEP(2) { see_timer(CHECK(timerfd_gettime, fd_of(TIMER), POINTER(buffer))); }

STEP(2)
{
    i64 fd = fd_of(TIMER);
    if (!CHECK(timerfd_settime, fd, TFD_TIMER_ABSTIME, ((i64[]){ 0, 0, 0, 1 }), 0))
        await_events(fd, POLLIN);
}

static i64 poll_events(void) { return draw() & (POLLIN | POLLPRI | POLLOUT | POLLRDHUP | POLLRDNORM | POLLWRNORM); }

/* A mask that unblocks a pending signal makes the result depend on the version of Linux. */
static i64 wait_mask(void)
{
    static const u64 all = ~0ul;
    return POINTER(below(2) ? &all : 0);
}

STEP(12)
{
    struct pollfd entries[3];
    u64 revents = 0;
    for (u32 i = 0; i < 3; i++)
        entries[i] = (struct pollfd){ some_fd(), poll_events(), 0x77 };
    i64 address = POINTER(entries), count = OR_BAD(3, 0, MAX_FDS + 1);
    below(2) ? CHECK(poll, address, count, 0) : CHECK(ppoll, address, count, short_timeout(), wait_mask(), set_size());
    for (u32 i = 0; i < 3; i++)
        revents = revents * 100000 + (u16)entries[i].revents;
    SEE(revents);
    if (shared->calls >= first_printed)
        for (u32 i = 0; i < 3; i++)
            put("  # fd"), put_kinds((i64[]){ entries[i].fd, 0, 0 }), put("\n");
}

STEP(6)
{
    u64 sets[3] = { 0 };
    for (u32 i = 0; i < 5; i++) {
        /* What `select` reports for `O_PATH` depends on the version of Linux. */
        i64 fd = some_slot();
        sets[below(3)] |= (u64)(kind_of(fd) != PATH_ONLY) << fd;
    }
    i64 count = OR_BAD(PICK(END_FD, some_slot()), -1), reads = POINTER(sets), writes = PICK(0, (i64)(sets + 1));
    if (below(2))
        CHECK(select, count, reads, writes, sets + 2, POINTER(PAIR(OR_BAD(0, -1), 0)));
    else
        CHECK(pselect6, count, reads, writes, sets + 2, short_timeout(), POINTER(PAIR(wait_mask(), set_size())));
    SEE(sets[0] << 2 * END_FD | sets[1] << END_FD | sets[2]);
}

enum { MAX_EVENTS = 256 };

/* Linux may report an edge where nothing has changed, so these interests are level-triggered. */
STEP(16)
{
    i64 epoll = fd_of(EPOLL), fd = fd_among(PIPE | SOCKET | ANONYMOUS, ~DEVICE);
    i64 operation = OR_BAD(PICK(EPOLL_CTL_ADD, EPOLL_CTL_ADD, EPOLL_CTL_MOD, EPOLL_CTL_DEL), 0, 7);
    struct epoll_event event = { poll_events() | some_bits(EPOLLONESHOT) | OR_BAD(0, EPOLLEXCLUSIVE), { .u64 = fd } };
    CHECK(epoll_ctl, epoll, operation, fd, POINTER(&event));
}

/* The order of events is unspecified. */
static void see_events(i64 count)
{
    const struct epoll_event *ready = (void *)buffer;
    u64 events = 0;
    for (i64 i = 0; i < count; i++)
        events += ready[i].events + ready[i].data.u64 * 100000 * ready[i].events;
    SEE(events);
}

static i64 max_events(void) { return OR_BAD(MAX_EVENTS, 0, -1); }

STEP(4) { see_events(CHECK(epoll_wait, fd_of(EPOLL), buffer, max_events(), 0)); }
STEP(3) { see_events(CHECK(epoll_pwait, fd_of(EPOLL), buffer, max_events(), 0, wait_mask(), set_size())); }
STEP(3)
{
    see_events(CHECK(epoll_pwait2, fd_of(EPOLL), buffer, max_events(), short_timeout(), wait_mask(), set_size()));
}

/* Each write gives a reader one edge. */
STEP(2)
{
    int pair[2];
    below(2) ? MUST(pipe2, pair, O_NONBLOCK)
             : MUST(socketpair, AF_UNIX, PICK(SOCK_STREAM, SOCK_DGRAM) | SOCK_NONBLOCK, 0, pair);
    i64 epoll = MUST(epoll_create1, 0);
    struct epoll_event event = { EPOLLIN | EPOLLET | some_bits(EPOLLRDHUP | EPOLLONESHOT), { 0 } };
    CHECK(epoll_ctl, epoll, EPOLL_CTL_ADD, pair[0], &event);
    for (u32 i = 0; i < 8; i++) {
        switch (below(8)) {
        case 0: CHECK(epoll_ctl, epoll, EPOLL_CTL_MOD, pair[0], &event); break;
        case 1: CHECK(shutdown, pair[1], SHUT_WR); break;
        case 2: case 3: CHECK(read, pair[0], buffer, BUFFER); break;
        default: CHECK(write, pair[1], data(9), 9);
        }
        if (below(2))
            see_events(CHECK(epoll_wait, epoll, buffer, MAX_EVENTS, 0));
    }
    see_handled();
    RAW(close, epoll);
    close_pair(pair);
}

/* Linux needs milliseconds to close an instance with watches, so all steps share one. */
static i64 inotify_fd(void)
{
    static i64 fd;
    if (!fd)
        fd = set_aside(MUST(inotify_init1, IN_NONBLOCK));
    return OR_BAD(fd, -1, work_directory);
}

/* Which calls report an access or a modification depends on the version of Linux. So does the time at which a deleted
 * file loses its watch. These steps watch the names in the working directory. */
STEP(2)
{
    i64 mask = IN_CREATE | some_bits(IN_DELETE | IN_MOVE | IN_ONLYDIR | IN_MASK_ADD | IN_MASK_CREATE | IN_DONT_FOLLOW);
    CHECK(inotify_add_watch, inotify_fd(), OR_BAD(".", BAD_ADDRESS, (i64)"missing"), OR_BAD(mask, 0));
}

STEP(1) { CHECK(inotify_rm_watch, inotify_fd(), OR_BAD(RAW(inotify_add_watch, inotify_fd(), ".", IN_CREATE), 0, -1)); }

STEP(2)
{
    i64 len = CHECK(read, inotify_fd(), buffer, PICK(BUFFER, BUFFER, 40, 8));
    for (struct inotify_event *event = (void *)buffer; (u8 *)event < buffer + len;
         event = (void *)(event->name + event->len))
        SEE(((u64)event->wd << 32 | event->mask) * 1000 + hash(event->name, event->len) % 1000);
}
