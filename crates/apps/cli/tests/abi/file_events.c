// Locks, signal-driven I/O, readiness and asynchronous I/O.
#include "test.h"
#include <linux/aio_abi.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/select.h>
#include <sys/timerfd.h>
#include <sys/uio.h>

static int lock(int fd, int command, int type, long start, long len) {
    return fcntl(fd, command, &(struct flock){.l_type = type, .l_start = start, .l_len = len});
}

static sigset_t block_signal(int signal) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, signal);
    OK(sigprocmask(SIG_BLOCK, &set, NULL));
    return set;
}

static int watch(int epoll, int fd, int events) {
    return epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){events});
}

TEST(two_shared_flocks_can_both_upgrade) {
    int fd = create_file("file", "");
    OK(flock(fd, LOCK_SH));
    pid_t child = CHILD(int own = OK(open("file", O_RDONLY)); OK(flock(own, LOCK_SH)); OK(flock(own, LOCK_EX)));
    wait_until_blocked(child);
    OK(flock(fd, LOCK_EX));
    OK(flock(fd, LOCK_UN));
    EQUAL(wait_status(child), 0);
}

TEST(record_lock_deadlock_is_detected) {
    int fd = create_file("file", "");
    OK(lock(fd, F_SETLK, F_WRLCK, 0, 1));
    pid_t child = CHILD(OK(lock(fd, F_SETLK, F_WRLCK, 1, 1)); OK(lock(fd, F_SETLKW, F_WRLCK, 0, 1)));
    wait_until_blocked(child);
    FAILS(lock(fd, F_SETLKW, F_WRLCK, 1, 1), EDEADLK);
    close(fd);
    EQUAL(wait_status(child), 0);
}

TEST(reader_upgrades_its_lock_behind_another_waiter) {
    int fd = create_file("file", "");
    OK(lock(fd, F_SETLK, F_RDLCK, 0, 1));
    pid_t writer = CHILD(OK(lock(fd, F_SETLKW, F_WRLCK, 0, 1)));
    wait_until_blocked(writer);
    pid_t reader = CHILD(OK(lock(fd, F_SETLK, F_RDLCK, 0, 1)); OK(lock(fd, F_SETLKW, F_WRLCK, 0, 1)));
    wait_until_blocked(reader);
    OK(lock(fd, F_SETLK, F_UNLCK, 0, 1));
    EQUAL(wait_status(reader), 0);
    EQUAL(wait_status(writer), 0);
}

TEST(lock_reaches_every_waiter_although_the_first_is_killed) {
    int fd = create_file("file", "");
    OK(flock(fd, LOCK_EX));
    pid_t waiters[4];
    for (int i = 0; i < 4; i++) {
        waiters[i] = CHILD(OK(flock(OK(open("file", O_RDONLY)), LOCK_EX)));
        wait_until_blocked(waiters[i]);
    }
    OK(flock(fd, LOCK_UN));
    OK(kill(waiters[0], SIGKILL));
    for (int i = 1; i < 4; i++) EQUAL(wait_status(waiters[i]), 0);
}

TEST(getlk_reports_the_lowest_merged_lock) {
    int fd = create_file("file", "");
    long starts[] = {50, 20, 10};
    for (int i = 0; i < 3; i++) OK(lock(fd, F_SETLK, F_WRLCK, starts[i], 10));
    struct flock query = {.l_type = F_RDLCK};
    OK(fcntl(fd, F_OFD_GETLK, &query));
    ASSERT(query.l_start == 10 && query.l_len == 20 && query.l_pid == getpid());
}

TEST(open_waits_for_the_holder_of_a_lease) {
    sigset_t set = block_signal(SIGIO);
    int writer = create_file("file", ""), fd = OK(open("file", O_RDONLY));
    FAILS(fcntl(fd, F_SETLEASE, F_RDLCK), EAGAIN);
    close(writer);
    OK(fcntl(fd, F_SETLEASE, F_RDLCK));
    pid_t child = CHILD(FAILS(open("file", O_WRONLY | O_NONBLOCK), EAGAIN); OK(open("file", O_WRONLY)));
    EQUAL(sigwaitinfo(&set, NULL), SIGIO);
    wait_until_blocked(child);
    EQUAL(fcntl(fd, F_GETLEASE), F_UNLCK);
    OK(fcntl(fd, F_SETLEASE, F_UNLCK));
    EQUAL(wait_status(child), 0);
}

TEST(async_pipe_and_socket_signal_their_owner) {
    sigset_t set = block_signal(SIGRTMIN);
    block_signal(SIGIO);
    for (int is_socket = 0; is_socket < 2; is_socket++) {
        int ends[2];
        OK(is_socket ? socketpair(AF_UNIX, SOCK_STREAM, 0, ends) : pipe(ends));
        OK(fcntl(ends[0], F_SETOWN_EX, &(struct f_owner_ex){F_OWNER_TID, gettid()}));
        EQUAL(fcntl(ends[0], F_GETOWN), gettid());
        OK(fcntl(ends[0], F_SETSIG, SIGRTMIN));
        OK(fcntl(ends[0], F_SETFL, O_ASYNC));
        OK(write(ends[1], "x", 1));
        siginfo_t info;
        OK(sigwaitinfo(&set, &info));
        ASSERT(info.si_code == POLL_IN && info.si_fd == ends[0] && info.si_band & POLLIN);
    }
}

TEST(async_terminal_sends_sigio) {
    sigset_t set = block_signal(SIGIO);
    int master = OK(posix_openpt(O_RDWR | O_NOCTTY));
    OK(unlockpt(master));
    int slave = OK(open(ptsname(master), O_RDWR | O_NOCTTY));
    OK(fcntl(slave, F_SETOWN, getpid()));
    OK(fcntl(slave, F_SETFL, O_ASYNC));
    OK(write(master, "x\n", 2));
    EQUAL(sigwaitinfo(&set, NULL), SIGIO);
}

TEST(exclusive_watch_wakes_one_waiter) {
    int counter = OK(eventfd(0, 0)), epolls[2];
    pid_t children[2];
    struct epoll_event event;
    for (int i = 0; i < 2; i++) {
        OK(watch(epolls[i] = OK(epoll_create1(0)), counter, EPOLLIN | EPOLLEXCLUSIVE));
        wait_until_blocked(children[i] = CHILD(EQUAL(epoll_wait(epolls[i], &event, 1, -1), 1)));
    }
    OK(eventfd_write(counter, 1));
    int sleeper = OK(wait(NULL)) == children[0];
    EQUAL(epoll_wait(epolls[sleeper], &event, 1, 0), 0);
}

TEST(epoll_nesting_is_bounded_in_both_directions) {
    int chain[6], counter = OK(eventfd(0, 0));
    for (int i = 0; i < 6; i++) chain[i] = OK(epoll_create1(0));
    for (int i = 0; i < 4; i++) OK(watch(chain[i], chain[i + 1], EPOLLIN));
    FAILS(watch(chain[5], chain[0], EPOLLIN), ELOOP);
    FAILS(watch(chain[4], chain[0], EPOLLIN), ELOOP);
    ASSERT(watch(chain[4], chain[5], EPOLLIN) == -1 || watch(chain[5], counter, EPOLLIN) == -1);
    OK(watch(chain[4], counter, EPOLLIN));
    OK(eventfd_write(counter, 1));
    EQUAL(poll(&(struct pollfd){chain[0], POLLIN}, 1, 0), 1);
}

static void ignore(int signal) { (void)signal; }

TEST(timeouts_of_ppoll_and_select) {
    struct timespec timeout = {0, 1000000};
    EQUAL(syscall(SYS_ppoll, NULL, 0, &timeout, NULL, 8), 0);
    EQUAL(timeout.tv_nsec, 0);
    FAILS(syscall(SYS_select, 0, NULL, NULL, NULL, &(struct timeval){-1, 0}), EINVAL);
    FAILS(syscall(SYS_poll, NULL, INT32_MAX, 0), EINVAL);
    signal(SIGUSR1, ignore);
    sigset_t mask = block_signal(SIGUSR1);
    raise(SIGUSR1);
    sigemptyset(&mask);
    FAILS(ppoll(NULL, 0, &timeout, &mask), EINTR);
}

TEST(deleted_file_lives_until_its_last_page_is_unmapped) {
    int fd = create_file("file", ""), events = OK(inotify_init1(IN_NONBLOCK));
    OK(ftruncate(fd, 3 * 4096));
    OK(inotify_add_watch(events, "file", IN_DELETE_SELF));
    char *pages = OK(mmap(NULL, 3 * 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0)), event[64];
    OK(close(fd));
    OK(unlink("file"));
    EQUAL(wait_status(CHILD(pages[8192] = 7)), 0);
    OK(munmap(pages + 4096, 4096));
    OK(munmap(pages, 4096));
    EQUAL(pages[8192], 7);
    FAILS(read(events, event, sizeof event), EAGAIN);
    OK(munmap(pages + 8192, 4096));
    OK(poll(&(struct pollfd){events, POLLIN, 0}, 1, -1));
}

TEST(write_seal_waits_for_the_last_writable_mapping) {
    int fd = OK(memfd_create("file", MFD_ALLOW_SEALING));
    OK(ftruncate(fd, 2 * 4096));
    char *pages = OK(mmap(NULL, 2 * 4096, PROT_READ, MAP_SHARED, fd, 0));
    OK(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE, fd, 0));
    OK(munmap(pages, 4096));
    FAILS(fcntl(fd, F_ADD_SEALS, F_SEAL_WRITE), EBUSY);
    OK(munmap(pages + 4096, 4096));
    OK(fcntl(fd, F_ADD_SEALS, F_SEAL_WRITE));
}

TEST(aio_completes_requests_and_counts_them) {
    aio_context_t context = 0;
    OK(syscall(SYS_io_setup, 8, &context));
    int fd = create_file("file", ""), counter = OK(eventfd(0, 0));
    char text[8] = "";
    struct iocb requests[] = {
        {.aio_lio_opcode = IOCB_CMD_PWRITE, .aio_buf = (long)"abc", .aio_nbytes = 3, .aio_offset = 2},
        {.aio_lio_opcode = IOCB_CMD_FSYNC},
        {.aio_lio_opcode = IOCB_CMD_PREAD, .aio_buf = (long)text, .aio_nbytes = 7, .aio_offset = 3},
    };
    long results[] = {3, 0, 2};
    struct io_event event;
    for (int i = 0; i < 3; i++) {
        struct iocb *request = &requests[i];
        request->aio_fildes = fd, request->aio_data = i;
        request->aio_flags = IOCB_FLAG_RESFD, request->aio_resfd = counter;
        EQUAL(syscall(SYS_io_submit, context, 1, &request), 1);
        OK(eventfd_read(counter, &(eventfd_t){0}));
        EQUAL(syscall(SYS_io_getevents, context, 1, 1, &event, NULL), 1);
        ASSERT(event.res == results[i] && event.data == (unsigned)i && event.obj == (uintptr_t)request);
    }
    ASSERT(!strcmp(text, "bc"));
    EQUAL(syscall(SYS_io_getevents, context, 1, 1, &event, &(struct timespec){0, 1000}), 0);
    OK(syscall(SYS_io_destroy, context));
    FAILS(syscall(SYS_io_destroy, context), EINVAL);
}

struct aio_ring {
    unsigned id, slots;
    _Atomic unsigned head, tail;
    unsigned magic, compatible_features, incompatible_features, header_bytes;
    struct io_event events[];
};

TEST(aio_events_can_be_taken_from_the_ring) {
    struct aio_ring *ring = NULL;
    OK(syscall(SYS_io_setup, 1, &ring));
    ASSERT(ring->magic == 0xa10a10a1 && !ring->incompatible_features);
    struct iocb request = {.aio_lio_opcode = IOCB_CMD_POLL, .aio_fildes = OK(eventfd(1, 0)), .aio_buf = POLLIN};
    for (unsigned i = 0; i < 2 * ring->slots; i++) {
        request.aio_data = i;
        EQUAL(syscall(SYS_io_submit, ring, 1, &(struct iocb *){&request}), 1);
        EQUAL(ring->tail, (ring->head + 1) % ring->slots);
        ASSERT(ring->events[ring->head].data == i && ring->events[ring->head].res == POLLIN);
        if (i % 2) ring->head = ring->tail;
        else EQUAL(syscall(SYS_io_getevents, ring, 1, 2, (struct io_event[2]){0}, NULL), 1);
    }
}

TEST(aio_poll_waits_for_its_file_or_is_cancelled) {
    aio_context_t context = 0;
    OK(syscall(SYS_io_setup, 8, &context));
    int ends[2];
    OK(pipe(ends));
    struct iocb request = {.aio_lio_opcode = IOCB_CMD_POLL, .aio_fildes = ends[0], .aio_buf = POLLIN};
    struct io_event event;
    EQUAL(syscall(SYS_io_submit, context, 1, &(struct iocb *){&request}), 1);
    EQUAL(syscall(SYS_io_getevents, context, 0, 1, &event, NULL), 0);
    FAILS(syscall(SYS_io_cancel, context, &request, &event), EINPROGRESS);
    EQUAL(syscall(SYS_io_getevents, context, 1, 1, &event, NULL), 1);
    EQUAL(event.res, 0);

    int timer = OK(timerfd_create(CLOCK_MONOTONIC, 0)), epoll = OK(epoll_create1(0));
    OK(epoll_ctl(epoll, EPOLL_CTL_ADD, timer, &(struct epoll_event){.events = EPOLLIN}));
    for (int i = 0; i < 2; i++) {
        OK(timerfd_settime(timer, 0, &(struct itimerspec){.it_value.tv_nsec = 2000000}, NULL));
        request.aio_fildes = i ? epoll : timer;
        EQUAL(syscall(SYS_io_submit, context, 1, &(struct iocb *){&request}), 1);
        EQUAL(syscall(SYS_io_getevents, context, 1, 1, &event, NULL), 1);
        ASSERT(event.res & POLLIN);
    }

    // The exit of the child ends its poll, and so closes the last reader.
    request.aio_fildes = ends[0];
    EQUAL(wait_status(CHILD(
        context = 0;
        OK(syscall(SYS_io_setup, 8, &context));
        EQUAL(syscall(SYS_io_submit, context, 1, &(struct iocb *){&request}), 1))), 0);
    OK(close(ends[0]));
    OK(poll(&(struct pollfd){ends[1], 0, 0}, 1, -1));
}

// The second pipe is closed by the death of its writer, while the first event has already woken the parent.
TEST(aio_poll_that_ends_with_a_process_wakes_its_waiter) {
    int written[2], closed[2];
    OK(pipe(written));
    OK(pipe(closed));
    pid_t parent = getpid();
    pid_t child = CHILD(pid_t self = getpid(); wait_until_blocked(parent); usleep(50000); write(written[1], "", 1); kill(self, SIGTERM));
    OK(close(closed[1]));
    aio_context_t context = 0;
    OK(syscall(SYS_io_setup, 8, &context));
    struct iocb first = {.aio_lio_opcode = IOCB_CMD_POLL, .aio_fildes = written[0], .aio_buf = POLLIN}, second = first;
    second.aio_fildes = closed[0];
    EQUAL(syscall(SYS_io_submit, context, 2, ((struct iocb *[]){&first, &second})), 2);
    EQUAL(syscall(SYS_io_getevents, context, 2, 2, (struct io_event[2]){0}, NULL), 2);
    EQUAL(wait_status(child), SIGTERM);
}

POLLUX_TEST(only_direct_writes_accept_nowait) {
    static _Alignas(4096) char block[4096];
    int buffered = create_file("file", ""), direct = OK(open("file", O_WRONLY | O_DIRECT));
    FAILS(pwritev2(buffered, &(struct iovec){block, sizeof block}, 1, 0, RWF_NOWAIT), EOPNOTSUPP);
    EQUAL(pwritev2(direct, &(struct iovec){block, sizeof block}, 1, 0, RWF_NOWAIT), sizeof block);
}

// Each socket is in an unread message of the next. A limit on files in flight may end the chain early.
POLLUX_TEST(closing_a_long_chain_of_sockets) {
    int last = OK(eventfd(0, 0)), ends[2];
    for (int i = 0; i < 60000 && !socketpair(AF_UNIX, SOCK_STREAM, 0, ends); i++) {
        struct { struct cmsghdr header; int fd; } rights = {{CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}, last};
        struct iovec byte = {"x", 1};
        if (sendmsg(ends[0], &(struct msghdr){NULL, 0, &byte, 1, &rights, sizeof rights}, 0) == -1) break;
        close(ends[0]);
        close(last);
        last = ends[1];
    }
    OK(close(last));
}
