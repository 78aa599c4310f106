/* A thread blocks in a syscall, and the main thread closes, replaces or shuts down its descriptor, signals it, stops
 * the process, or supplies what it waits for. Source: signal(7), close(2), and the page of each syscall.
 *
 * Nothing depends on timing. Linux marks a thread as runnable before the syscall that wakes it returns. So after each
 * action the main thread waits until the other has either finished or sleeps again, and only then records anything. */

static struct {
    /* The syscall, and the bits of its result that are compared. */
    const char *name;
    i64 number, args[6];
    u64 compared_bits;
    /* The descriptor that it waits for and that descriptor's peer, or -1. */
    int fd, peer;
    /* Supplies what it waits for. */
    void (*release)(void);
    /* After a stop, Linux ends the syscall, or lets a signal in before it restarts it. */
    int notices_stop;
    /* What the peer does may arrive late. So the main thread uses the peer only while the waiter still has its socket,
     * and then waits until the waiter has finished. */
    int is_tcp, has_lost_fd;
    volatile i64 result;
    volatile int tid, has_started, has_finished;
    /* The waiter's files in `/proc`, and a pipe that never has data. */
    i64 stat_fd, syscall_fd, idle_fd;
} waiter;

static u8 received[BUFFER];
static i64 long_timeout[2];
static const i64 distant_time[2] = { 1l << 32, 0 };

#define WAIT_IN(syscall, ...) wait_in(#syscall, __NR_##syscall, (i64[]){ ARGUMENTS(__VA_ARGS__) })

static void wait_in(const char *name, i64 number, const i64 *args)
{
    waiter.name = name;
    waiter.number = number;
    memcpy(waiter.args, args, sizeof waiter.args);
}

static i64 optional_timeout(void) { return PICK(0, (i64)long_timeout); }

static void write_to_peer(void) { CHECK(write, waiter.peer, data(8), 8); }

/* Table: buffer sizes differ. So the amounts are not compared. */
static void drain_peer(void)
{
    while (RAW(read, waiter.peer, buffer, BUFFER) > 0) {}
}

/* Creates a pipe or a connection. The waiter gets the end that it reads or writes. Returns whether it is a socket. */
static int create_channel(int writes)
{
    int pair[2];
    i64 type = writes ? PICK(0, SOCK_STREAM) : PICK(0, 0, SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET, -1);
    waiter.is_tcp = SEE(type) < 0;
    type < 0 ? tcp_pair(pair) : (void)(type ? MUST(socketpair, AF_UNIX, type, 0, pair) : MUST(pipe, pair));
    waiter.fd = pair[writes];
    waiter.peer = pair[!writes];
    waiter.release = writes ? drain_peer : write_to_peer;
    RAW(fcntl, waiter.peer, F_SETFL, O_NONBLOCK);
    return type != 0;
}

static void maybe_set_socket_timeout(i64 option)
{
    if (below(3) == 0)
        waiter.notices_stop = !CHECK(setsockopt, waiter.fd, SOL_SOCKET, option, long_timeout, sizeof long_timeout);
}

static void prepare_read(void)
{
    static struct iovec vector = { received, 16 };
    static struct mmsghdr message = { { .msg_iov = &vector, .msg_iovlen = 1 }, 0 };
    int is_socket = create_channel(0);
    i64 flags = some_bits(MSG_PEEK);
    maybe_set_socket_timeout(SO_RCVTIMEO);
    /* The waiter has half of its data when it blocks. */
    if (is_socket && !waiter.is_tcp && !flags && below(3) == 0) {
        write_to_peer();
        waiter.notices_stop = 1;
        return WAIT_IN(recvfrom, waiter.fd, received, 16, MSG_WAITALL);
    }
    switch (below(is_socket ? 5 : 2)) {
    case 0: return WAIT_IN(read, waiter.fd, received, 16);
    case 1: return WAIT_IN(readv, waiter.fd, &vector, 1);
    case 2: return WAIT_IN(recvfrom, waiter.fd, received, 16, flags);
    case 3: return WAIT_IN(recvmsg, waiter.fd, &message, flags);
    default: return WAIT_IN(recvmmsg, waiter.fd, &message, 1, flags);
    }
}

static void prepare_write(void)
{
    static struct iovec vector = { received, PAGE };
    static struct msghdr message = { .msg_iov = &vector, .msg_iovlen = 1 };
    int is_socket = create_channel(1);
    i64 flags = some_bits(MSG_NOSIGNAL);
    maybe_set_socket_timeout(SO_SNDTIMEO);
    RAW(fcntl, waiter.fd, F_SETFL, O_NONBLOCK);
    while (RAW(write, waiter.fd, received, BUFFER) > 0) {}
    RAW(fcntl, waiter.fd, F_SETFL, 0);
    /* The waiter has written half of its data when it blocks. */
    if (!is_socket && below(2)) {
        RAW(read, waiter.peer, buffer, PAGE);
        waiter.notices_stop = 1;
        return WAIT_IN(write, waiter.fd, received, 2 * PAGE);
    }
    switch (below(is_socket ? 4 : 2)) {
    case 0: return WAIT_IN(write, waiter.fd, received, PAGE);
    case 1: return WAIT_IN(writev, waiter.fd, &vector, 1);
    case 2: return WAIT_IN(sendto, waiter.fd, received, PAGE, flags);
    default: return WAIT_IN(sendmsg, waiter.fd, &message, flags);
    }
}

static void prepare_splice(void)
{
    int source[2], target[2];
    MUST(pipe, source);
    MUST(pipe, target);
    waiter.fd = source[0];
    waiter.peer = source[1];
    waiter.release = write_to_peer;
    below(2) ? WAIT_IN(splice, waiter.fd, 0, target[1], 0, 16, 0) : WAIT_IN(tee, waiter.fd, target[1], 16, 0);
}

static void prepare_eventfd(void)
{
    waiter.fd = MUST(eventfd, 0);
    waiter.peer = MUST(dup, waiter.fd);
    waiter.release = write_to_peer;
    WAIT_IN(read, waiter.fd, received, 8);
}

static const struct sockaddr_un listener_address = { AF_UNIX, "listener" };

static void connect_client(void)
{
    CHECK(connect, MUST(socket, AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0), &listener_address, sizeof listener_address);
}

static void accept_client(void) { CHECK_ERROR(accept, waiter.peer, 0, 0); }

static void prepare_connection(void)
{
    i64 accepts = below(2), listener = MUST(socket, AF_UNIX, SOCK_STREAM | (accepts ? 0 : SOCK_NONBLOCK), 0);
    RAW(unlink, listener_address.sun_path);
    MUST(bind, listener, &listener_address, sizeof listener_address);
    MUST(listen, listener, 0);
    if (accepts) {
        waiter.fd = listener;
        waiter.release = connect_client;
        /* Linux chooses the new descriptor before it waits. */
        waiter.compared_bits = 0;
        maybe_set_socket_timeout(SO_RCVTIMEO);
        return below(2) ? WAIT_IN(accept, listener) : WAIT_IN(accept4, listener, 0, 0, SOCK_CLOEXEC);
    }
    connect_client();
    waiter.fd = MUST(socket, AF_UNIX, SOCK_STREAM, 0);
    waiter.peer = listener;
    waiter.release = accept_client;
    maybe_set_socket_timeout(SO_SNDTIMEO);
    WAIT_IN(connect, waiter.fd, &listener_address, sizeof listener_address);
}

static void prepare_poll(void)
{
    static u64 mask, mask_argument[2] = { (u64)&mask, SIGSET_SIZE };
    create_channel(0);
    mask = some_bits(BIT(SIGUSR1));
    waiter.notices_stop = mask != 0;
    /* What `select` reports for a descriptor that is closed meanwhile changed after Linux 5.15. */
    i64 which = HAS(LINUX_6_1) ? below(7) : PICK(0, 1, 4, 5, 6);
    if (which < 2) {
        *(struct pollfd *)received = (struct pollfd){ waiter.fd, POLLIN | POLLRDHUP, 0 };
        return which ? WAIT_IN(poll, received, 1, PICK(-1, LONG_S * 1000))
                     : WAIT_IN(ppoll, received, 1, optional_timeout(), &mask, SIGSET_SIZE);
    }
    if (which < 4) {
        *(u64 *)received = 1ul << waiter.fd;
        return which == 2 ? WAIT_IN(select, MAX_FDS, received, 0, 0, optional_timeout())
                          : WAIT_IN(pselect6, MAX_FDS, received, 0, 0, optional_timeout(), mask_argument);
    }
    i64 epoll = MUST(epoll_create1, 0);
    MUST(epoll_ctl, epoll, EPOLL_CTL_ADD, waiter.fd, (&(struct epoll_event){ EPOLLIN | some_bits(EPOLLET), { 0 } }));
    /* The main thread acts on the instance, or on the descriptor in it. */
    if (below(2) || waiter.is_tcp)
        waiter.fd = epoll;
    waiter.notices_stop = 1;
    which == 4   ? WAIT_IN(epoll_wait, epoll, received, 1, PICK(-1, LONG_S * 1000))
    : which == 5 ? WAIT_IN(epoll_pwait, epoll, received, 1, -1, &mask, SIGSET_SIZE)
                 : WAIT_IN(epoll_pwait2, epoll, received, 1, optional_timeout(), &mask, SIGSET_SIZE);
}

static void close_peer(void)
{
    CHECK(close, waiter.peer);
    waiter.peer = -1;
}

static void prepare_lock(void)
{
    static struct flock lock = { .l_type = F_WRLCK };
    waiter.fd = MUST(open, "locked", O_RDWR | O_CREAT, 0600);
    waiter.peer = MUST(open, "locked", O_RDWR);
    waiter.release = close_peer;
    MUST(unlink, "locked");
    MUST(flock, waiter.peer, LOCK_EX);
    MUST(fcntl, waiter.peer, F_OFD_SETLK, &lock);
    below(2) ? WAIT_IN(flock, waiter.fd, PICK(LOCK_SH, LOCK_EX))
             : WAIT_IN(fcntl, waiter.fd, PICK(F_SETLKW, F_OFD_SETLKW), &lock);
}

static void open_fifo(void) { CHECK_ERROR(open, "fifo", O_RDWR); }

static void prepare_fifo(void)
{
    RAW(unlink, "fifo");
    MUST(mknod, "fifo", S_IFIFO | 0600, 0);
    waiter.release = open_fifo;
    waiter.compared_bits = 0;
    WAIT_IN(open, "fifo", PICK(O_RDONLY, O_WRONLY));
}

static void wake_futex(void)
{
    if (below(2))
        CHECK(futex, futex_words, FUTEX_CMP_REQUEUE, 0, 1, futex_words + 1, 0);
    for (u32 i = 0; i < 2; i++)
        CHECK(futex, futex_words + i, FUTEX_WAKE, 1);
}

static void prepare_futex(void)
{
    static struct futex_entry entry = { 0, (u64)futex_words, FUTEX_SIZE_32, 0 };
    futex_words[0] = 0;
    waiter.release = wake_futex;
    switch (below(HAS(LINUX_6_1) ? 3 : 2)) {
    case 0: return WAIT_IN(futex, futex_words, FUTEX_WAIT, 0, optional_timeout());
    case 1: return WAIT_IN(futex, futex_words, FUTEX_WAIT_BITSET, 0, 0, 0, 1);
    default: return WAIT_IN(futex_waitv, &entry, 1, 0, PICK(0, (i64)distant_time), CLOCK_MONOTONIC);
    }
}

static void post_semaphore(void)
{
    below(3) ? CHECK(semop, shared->waited_semaphores - 1, (&(struct sembuf){ 0, 1, 0 }), 1)
             : CHECK(semctl, shared->waited_semaphores - 1, 0, IPC_RMID);
}

static void prepare_semaphore(void)
{
    static struct sembuf take = { 0, -1, 0 };
    i64 id = MUST(semget, IPC_PRIVATE, 1, 0600);
    shared->waited_semaphores = id + 1;
    waiter.release = post_semaphore;
    waiter.notices_stop = 1;
    below(2) ? WAIT_IN(semop, id, &take, 1) : WAIT_IN(semtimedop, id, &take, 1, optional_timeout());
}

static void use_message_queue(void)
{
    i64 id = shared->waited_message_queue - 1;
    if (below(3) == 0)
        CHECK(msgctl, id, IPC_RMID, 0);
    else
        waiter.number == __NR_msgrcv ? CHECK(msgsnd, id, PAIR(1, 2), 8, IPC_NOWAIT)
                                     : CHECK(msgrcv, id, buffer, 8, 0, IPC_NOWAIT);
}

static void prepare_message_queue(void)
{
    static const i64 message[2] = { 1, 2 };
    struct msqid_ds status;
    i64 id = MUST(msgget, IPC_PRIVATE, 0600);
    shared->waited_message_queue = id + 1;
    waiter.release = use_message_queue;
    if (below(2))
        return WAIT_IN(msgrcv, id, received, 8, 0, 0);
    MUST(msgctl, id, IPC_STAT, &status);
    status.msg_qbytes = 8;
    MUST(msgctl, id, IPC_SET, &status);
    MUST(msgsnd, id, message, 8, 0);
    WAIT_IN(msgsnd, id, message, 8, 0);
}

static void use_posix_queue(void)
{
    waiter.number == __NR_mq_timedsend ? CHECK(mq_timedreceive, waiter.peer, buffer, 8, 0, PAIR(0, 0))
                                       : CHECK(mq_timedsend, waiter.peer, data(8), 8, 0, PAIR(0, 0));
}

static void prepare_posix_queue(void)
{
    if (!HAS(MESSAGE_QUEUES))
        return prepare_message_queue();
    RAW(mq_unlink, queue_name);
    waiter.fd =
        MUST(mq_open, queue_name, O_RDWR | O_CREAT, 0600, (&(struct mq_attr){ .mq_maxmsg = 1, .mq_msgsize = 8 }));
    waiter.peer = MUST(dup, waiter.fd);
    waiter.release = use_posix_queue;
    MUST(mq_unlink, queue_name);
    if (below(2))
        return WAIT_IN(mq_timedreceive, waiter.fd, received, 8, 0, PICK(0, (i64)distant_time));
    MUST(mq_timedsend, waiter.fd, received, 8, 0, 0);
    WAIT_IN(mq_timedsend, waiter.fd, received, 8, 0, PICK(0, (i64)distant_time));
}

static void send_awaited_signal(void) { CHECK(kill, RAW(getpid), FIRST_REALTIME); }

static void prepare_sleep(void)
{
    static const u64 awaited = BIT(FIRST_REALTIME);
    static i64 remaining[2];
    waiter.release = send_awaited_signal;
    switch (below(6)) {
    case 0: return WAIT_IN(pause);
    case 1: return WAIT_IN(rt_sigsuspend, &awaited, SIGSET_SIZE);
    case 2:
        waiter.notices_stop = below(4) == 0;
        return WAIT_IN(nanosleep, long_timeout, waiter.notices_stop ? BAD_ADDRESS : PICK(0, (i64)remaining));
    case 3: return WAIT_IN(clock_nanosleep, PICK(CLOCK_REALTIME, CLOCK_MONOTONIC), 0, long_timeout, remaining);
    case 4:
        waiter.fd = MUST(signalfd, -1, &awaited, SIGSET_SIZE);
        return WAIT_IN(read, waiter.fd, received + PAGE, 128);
    default:
        waiter.notices_stop = 1;
        return WAIT_IN(rt_sigtimedwait, &awaited, 0, optional_timeout(), SIGSET_SIZE);
    }
}

static i64 awaited_child;

static void await_finish(void)
{
    while (!waiter.has_finished)
        RAW(nanosleep, PAIR(0, 20000), 0);
}

/* The child ends some time after `kill` returns. */
static void end_awaited_child(void)
{
    CHECK(kill, awaited_child, SIGKILL);
    await_finish();
}

static void prepare_child(void)
{
    i64 parent = RAW(getpid);
    if (!(awaited_child = MUST(fork))) {
        RAW(prctl, PR_SET_PDEATHSIG, SIGKILL);
        while (RAW(getppid) == parent)
            RAW(pause);
        RAW(exit_group, 0);
    }
    waiter.release = end_awaited_child;
    waiter.compared_bits = 0;
    below(2) ? WAIT_IN(wait4, awaited_child, received, 0, 0)
             : WAIT_IN(waitid, P_PID, awaited_child, received + PAGE, WEXITED);
}

static void run_waiter(void)
{
    const i64 *args = waiter.args;
    set_mask(BIT(FIRST_REALTIME));
    waiter.has_started = 1;
    waiter.result = call(waiter.number, args[0], args[1], args[2], args[3], args[4], args[5]);
    waiter.has_finished = 1;
    RAW(exit, 0);
}

/* Opens a file as `fd`, so that it takes none of the numbers that steps record. */
static i64 open_aside(const char *path, i64 fd)
{
    i64 opened = RAW(open, path, O_RDONLY);
    fd = RAW(dup2, opened, fd);
    RAW(close, opened);
    return fd;
}

static void start_waiter(void)
{
    static u8 stack[16 * PAGE] __attribute__((aligned(16)));
    char path[48] = "/proc/self/task/", *end = path + length(path);
    register volatile int *child_tid __asm__("r10") = &waiter.tid;
    i64 tid = __NR_clone, flags = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM;
    __asm__ volatile("syscall; test %%rax, %%rax; jnz 1f; call *%[run]; 1:"
                     : "+a"(tid)
                     : "D"(flags | CLONE_PARENT_SETTID | CLONE_CHILD_CLEARTID), "S"(stack + sizeof stack),
                       "d"(&waiter.tid), "r"(child_tid), [run] "b"(run_waiter)
                     : "rcx", "r11", "memory");
    for (i64 unit = 1000000000; unit; unit /= 10)
        if (must("clone", tid) >= unit)
            *end++ = '0' + tid / unit % 10;
    memcpy(end, "/stat", sizeof "/stat");
    /* This fails if the waiter has already finished. */
    waiter.stat_fd = open_aside(path, ASIDE_FD - 1);
    memcpy(end, "/syscall", sizeof "/syscall");
    waiter.syscall_fd = open_aside(path, ASIDE_FD - 2);
}

static int is_in_sleeping_state(void)
{
    char text[128];
    i64 at = waiter.has_started ? RAW(pread64, waiter.stat_fd, text, sizeof text, 0) - 3 : 0;
    while (at > 0 && text[at] != ')')
        at--;
    return at > 0 && text[at + 2] == 'S';
}

/* A thread of Linux enters the sleeping state before it checks its condition. Its `syscall` file says "running" until
 * it has really left the CPU. The library OS needs no such file. */
static int waiter_sleeps(void)
{
    char first = 0;
    if (!is_in_sleeping_state())
        return 0;
    RAW(pread64, waiter.syscall_fd, &first, 1, 0);
    return first != 'r' && is_in_sleeping_state();
}

/* Waits until the waiter sleeps or has finished, and returns whether it has finished. */
static int settle(void)
{
    for (u32 tries = 0; !waiter.has_finished && !waiter_sleeps(); tries++)
        tries ? RAW(nanosleep, PAIR(0, 20000), 0) : RAW(sched_yield);
    return SEE(waiter.has_finished);
}

static void signal_waiter(int signal, void *handler, u64 flags)
{
    set_action(signal, handler, SEE(flags));
    /* The main thread blocks the signal, so Linux does not discard an ignored one that is sent to the process. */
    if (handler == count_signal && below(2))
        CHECK(kill, RAW(getpid), signal);
    else
        CHECK(tgkill, RAW(getpid), waiter.tid, signal);
}

/* The parent sends `SIGCONT`. Table: a blocked syscall continues after a stop, and is not restarted. */
static void stop_process(void)
{
    if (!waiter.notices_stop && !waiter.has_lost_fd)
        CHECK(tgkill, RAW(getpid), RAW(getpid), SIGSTOP);
}

static void disturb_waiter(void)
{
    /* Table: shutting a listener down wakes its clients. */
    i64 shut = waiter.is_tcp || waiter.number == __NR_connect || below(2) ? waiter.fd : waiter.peer;
    switch (below(waiter.fd < 0 ? 4 : 10)) {
    case 0: return signal_waiter(SIGUSR1, count_signal, PICK(0, SA_RESTART));
    case 1: return signal_waiter(SIGUSR1, count_signal, SA_RESTART);
    case 2: return signal_waiter(SIGWINCH, below(2) ? SIG_IGN : SIG_DFL, 0);
    case 3: return stop_process();
    case 4: return (void)(waiter.has_lost_fd |= CHECK(close, waiter.fd) == 0);
    case 5: return (void)(waiter.has_lost_fd |= CHECK(dup2, waiter.idle_fd, waiter.fd) >= 0);
    case 6: return (void)CHECK_ERROR(fcntl, waiter.fd, F_DUPFD, ASIDE_FD);
    case 7: return waiter.is_tcp ? (void)0 : close_peer();
    /* The acknowledgement of a FIN would wake the waiter at an unknown time. */
    default: return (void)CHECK(shutdown, shut, waiter.is_tcp ? PICK(SHUT_RD, SHUT_RDWR) : below(3));
    }
}

static void (*const preparations[])(void) = {
    prepare_read, prepare_read, prepare_read, prepare_read, prepare_write, prepare_write, prepare_write, prepare_splice,
    prepare_eventfd, prepare_connection, prepare_connection, prepare_poll, prepare_poll, prepare_poll, prepare_poll,
    prepare_lock, prepare_fifo, prepare_futex, prepare_semaphore, prepare_message_queue, prepare_posix_queue,
    prepare_sleep, prepare_sleep, prepare_child,
};

static void run_one_waiter(void)
{
    int idle[2];
    MUST(close_range, FIRST_FD, ~0u, 0);
    MUST(pipe, idle);
    waiter = (__typeof__(waiter)){ .compared_bits = ~0ul, .fd = -1, .peer = -1, .idle_fd = idle[0] };
    /* `select` and `ppoll` have written their remaining time here. */
    long_timeout[0] = LONG_S;
    long_timeout[1] = 0;
    awaited_child = handled = 0;
    memset(received, 0, 16);
    preparations[below(COUNT(preparations))]();
    see(waiter.name, 0);
    start_waiter();
    for (i64 actions = below(4); !settle() && actions; actions--)
        disturb_waiter();
    if (!waiter.has_finished && !(waiter.is_tcp && waiter.has_lost_fd)) {
        waiter.release();
        if (waiter.is_tcp)
            await_finish();
    }
    if (!settle())
        signal_waiter(SIGUSR2, count_signal, 0);
    for (int tid; (tid = waiter.tid);)
        RAW(futex, &waiter.tid, FUTEX_WAIT, tid, 0);
    record(waiter.name, waiter.result < 0 ? waiter.result : (i64)(waiter.result & waiter.compared_bits), waiter.args);
    SEE(hash(received, 16));
    see_handled();
    remove_waited_objects();
    if (awaited_child && !RAW(wait4, awaited_child, 0, WNOHANG, 0)) {
        RAW(kill, awaited_child, SIGKILL);
        RAW(wait4, awaited_child, 0, 0, 0);
    }
}

CHILD_STEP(12, run_waiters)
{
    memset(kinds, 0, sizeof kinds);
    reset_signals();
    seen_count = handled_count;
    set_mask(USED_SIGNALS);
    for (u32 i = 0; i < 4; i++) {
        run_one_waiter();
        /* Discard the signals that the waiter has left. */
        while (RAW(rt_sigtimedwait, &(u64){ USED_SIGNALS }, 0, PAIR(0, 0), SIGSET_SIZE) > 0) {}
    }
}
