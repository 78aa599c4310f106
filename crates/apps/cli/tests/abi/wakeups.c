// Exclusive waits: an event wakes one of many waiters, and no wake-up is lost.
#include "test.h"
#include <mqueue.h>
#include <netinet/in.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/msg.h>
#include <sys/sem.h>
#include <sys/un.h>

enum { POOL = 24, EVENTS = 8 };

// What the pool waits for, and a pipe on which it reports each event.
static int object, ends[2], done[2];
static struct sockaddr_un name = {AF_UNIX};
static socklen_t name_len = sizeof name;
static struct { long type; char text[8192]; } message = {1};
static void (*wait_once)(void);
static _Atomic int started;
static __thread int own_index;
static pid_t pool[POOL];

static void serve(void) {
    pool[own_index = started++] = gettid();
    for (;;) wait_once(), OK(write(done[1], "x", 1));
}

static void start_pool(void (*wait)(void)) {
    OK(pipe(done));
    wait_once = wait;
    for (int i = 0; i < POOL; i++) start_blocked_thread(serve);
}

static void await_report(void) { EQUAL(read(done[0], &(char){0}, 1), 1); }

// Returns how often the threads of the pool have blocked, once all of them are blocked.
static long pool_switches(void) {
    long sum = 0;
    for (int i = 0; i < POOL; i++) {
        char path[64];
        wait_until_blocked(pool[i]);
        sprintf(path, "/proc/self/task/%d/status", pool[i]);
        sum += read_number(path, "\nvoluntary_ctxt_switches:");
    }
    return sum;
}

static void expect_no_herd(void (*wait)(void), void (*event)(void)) {
    start_pool(wait);
    long before = pool_switches();
    for (int i = 0; i < EVENTS; i++) event(), await_report(), pool_switches();
    BETWEEN(pool_switches() - before, EVENTS, 3 * EVENTS);
}

static void bind_object(int type) {
    object = OK(socket(AF_UNIX, type, 0));
    OK(bind(object, (void *)&name, sizeof name.sun_family));
    OK(getsockname(object, (void *)&name, &name_len));
}

static int new_client(int type) {
    int fd = OK(socket(AF_UNIX, type, 0));
    OK(connect(fd, (void *)&name, name_len));
    return fd;
}

static void accept_one(void) { OK(accept(object, NULL, NULL)); }
static void connect_one(void) { new_client(SOCK_STREAM); }
static void read_byte(void) { EQUAL(read(ends[0], &(char){0}, 1), 1); }
static void write_byte(void) { EQUAL(write(ends[1], "x", 1), 1); }
static void read_page(void) { EQUAL(read(ends[0], message.text, 4096), 4096); }
static void write_page(void) { EQUAL(write(ends[1], message.text, 4096), 4096); }

// Writes until `fd` would block.
static void fill(int fd) {
    OK(fcntl(fd, F_SETFL, O_NONBLOCK));
    while (write(fd, message.text, 4096) > 0) {}
    OK(fcntl(fd, F_SETFL, 0));
}

TEST(connection_wakes_one_acceptor) {
    bind_object(SOCK_STREAM), OK(listen(object, 8));
    expect_no_herd(accept_one, connect_one);
}

TEST(accept_wakes_one_client) {
    bind_object(SOCK_STREAM), OK(listen(object, 0)), connect_one();
    expect_no_herd(connect_one, accept_one);
}

TEST(pipe_wakes_one_reader) {
    OK(pipe(ends));
    expect_no_herd(read_byte, write_byte);
}

TEST(pipe_wakes_one_writer) {
    OK(pipe(ends)), fill(ends[1]);
    expect_no_herd(write_page, read_page);
}

TEST(datagram_wakes_one_reader) {
    OK(socketpair(AF_UNIX, SOCK_DGRAM, 0, ends));
    expect_no_herd(read_byte, write_byte);
}

static void send_page(void) { EQUAL(write(new_client(SOCK_DGRAM), message.text, 4096), 4096); }

TEST(datagram_socket_wakes_one_sender) {
    bind_object(SOCK_DGRAM), ends[0] = object, fill(new_client(SOCK_DGRAM));
    expect_no_herd(send_page, read_page);
}

static void read_counter(void) { OK(eventfd_read(object, &(eventfd_t){0})); }
static void write_counter(void) { OK(eventfd_write(object, 1)); }

// Linux wakes all readers.
POLLUX_TEST(eventfd_wakes_one_reader) {
    object = OK(eventfd(0, EFD_SEMAPHORE));
    expect_no_herd(read_counter, write_counter);
}

static int watch(int fd, unsigned events) {
    int epoll = OK(epoll_create1(0));
    OK(epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){events}));
    return epoll;
}

static void await_event(int epoll) { EQUAL(epoll_wait(epoll, &(struct epoll_event){0}, 1, -1), 1); }
static void wait_in_shared_epoll(void) { await_event(object), read_byte(); }

static void wait_in_own_epoll(void) {
    static __thread int epoll;
    await_event(epoll = epoll ?: watch(ends[0], EPOLLIN | EPOLLEXCLUSIVE)), read_byte();
}

TEST(epoll_instance_wakes_one_waiter) {
    OK(pipe(ends)), object = watch(ends[0], EPOLLIN | EPOLLET);
    expect_no_herd(wait_in_shared_epoll, write_byte);
}

TEST(exclusive_watch_wakes_one_instance) {
    OK(pipe(ends));
    expect_no_herd(wait_in_own_epoll, write_byte);
}

static void receive_any_type(void) { OK(msgrcv(object, &message, 8192, 0, 0)); }
static void receive_own_type(void) { OK(msgrcv(object, &message, 8192, 1 + own_index, 0)); }
static void receive_low_type(void) { OK(msgrcv(object, &message, 8192, -5, 0)); }
static void send_message(void) { OK(msgsnd(object, &message, 8192, 0)); }

TEST(message_wakes_one_receiver) {
    object = OK(msgget(IPC_PRIVATE, 0600));
    expect_no_herd(receive_low_type, send_message);
}

TEST(message_wakes_the_receiver_of_its_type) {
    object = OK(msgget(IPC_PRIVATE, 0600));
    expect_no_herd(receive_own_type, send_message);
}

// Linux wakes all senders whose message fits.
POLLUX_TEST(message_queue_wakes_one_sender) {
    object = OK(msgget(IPC_PRIVATE, 0600)), send_message(), send_message();
    expect_no_herd(send_message, receive_any_type);
}

static void receive_posix(void) { OK(mq_receive(object, message.text, 8192, NULL)); }
static void send_posix(void) { OK(mq_send(object, "x", 1, 0)); }

static void open_posix_queue(void) {
    object = OK(mq_open("/wakeups", O_RDWR | O_CREAT, 0600, &(struct mq_attr){0, 1, 8}));
    OK(mq_unlink("/wakeups"));
}

TEST(posix_queue_wakes_one_receiver) { open_posix_queue(), expect_no_herd(receive_posix, send_posix); }
TEST(posix_queue_wakes_one_sender) { open_posix_queue(), send_posix(), expect_no_herd(send_posix, receive_posix); }

static pthread_mutex_t mutex;

static void lock_then_sleep(void) {
    EQUAL(pthread_mutex_lock(&mutex), 0);
    OK(write(done[1], "x", 1)), read_byte();
    EQUAL(pthread_mutex_unlock(&mutex), 0);
    pause();
}

TEST(priority_inheritance_mutex_wakes_one_waiter_and_then_each) {
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes), pthread_mutexattr_setprotocol(&attributes, PTHREAD_PRIO_INHERIT);
    pthread_mutex_init(&mutex, &attributes), OK(pipe(ends));
    start_pool(lock_then_sleep), await_report();
    long before = pool_switches();
    for (int i = 1; i < POOL; i++) write_byte(), await_report();
    BETWEEN(pool_switches() - before, POOL - 1, 4 * POOL);
}

TEST(reader_that_takes_a_part_wakes_the_next) {
    OK(pipe(ends)), start_pool(read_byte);
    EQUAL(write(ends[1], message.text, POOL), POOL);
    for (int i = 0; i < POOL; i++) await_report();
}

static void poll_once(void) {
    EQUAL(poll(&(struct pollfd){ends[0], POLLIN}, 1, -1), 1);
    OK(write(done[1], "x", 1)), pause();
}

static void wait_for_level(void) { await_event(object), OK(write(done[1], "x", 1)), pause(); }

TEST(all_callers_of_poll_wake) {
    OK(pipe(ends)), start_pool(poll_once), write_byte();
    for (int i = 0; i < POOL; i++) await_report();
}

TEST(level_triggered_event_reaches_every_waiter) {
    OK(pipe(ends)), object = watch(ends[0], EPOLLIN), start_pool(wait_for_level), write_byte();
    for (int i = 0; i < POOL; i++) await_report();
}

static pid_t blocked_child(void (*wait)(void)) {
    pid_t child = CHILD(wait());
    wait_until_blocked(child);
    return child;
}

// The first waiter gets `signal` just before the event, so it is still in the wait queue or has not run since.
static void expect_second_waiter_to_wake(void (*wait)(void), int signal) {
    OK(pipe(ends));
    pid_t first = blocked_child(wait), second = blocked_child(wait);
    OK(kill(first, signal));
    OK(waitpid(first, NULL, WUNTRACED));
    write_byte();
    EQUAL(wait_status(second), 0);
}

static void read_byte_in_threads(void) {
    if (getpid() == gettid()) start_blocked_thread(read_byte_in_threads);
    read_byte(), _exit(0);
}

static void wait_in_epoll_in_thread(void) {
    if (getpid() == gettid()) start_blocked_thread(wait_in_epoll_in_thread), pause();
    wait_in_own_epoll(), _exit(0);
}

TEST(stopped_reader_leaves_the_data_to_the_next) { expect_second_waiter_to_wake(read_byte_in_threads, SIGSTOP); }
TEST(stopped_instance_leaves_the_event_to_the_next) { expect_second_waiter_to_wake(wait_in_epoll_in_thread, SIGSTOP); }

static void peek_and_exit(void) { EQUAL(recv(ends[0], &(char){0}, 1, MSG_PEEK), 1); }

// Linux can lose this wake-up.
POLLUX_TEST(killed_waiter_passes_its_wakeup_on) {
    OK(socketpair(AF_UNIX, SOCK_DGRAM, 0, ends));
    pid_t first = blocked_child(peek_and_exit), second = blocked_child(peek_and_exit);
    write_byte(), OK(kill(first, SIGKILL));
    EQUAL(wait_status(second), 0);
}

TEST(short_message_passes_a_long_one_that_does_not_fit) {
    object = OK(msgget(IPC_PRIVATE, 0600));
    OK(msgsnd(object, &message, 100, 0)), send_message(), OK(msgsnd(object, &message, 8092, 0));
    pid_t long_sender = blocked_child(send_message), short_sender = CHILD(OK(msgsnd(object, &message, 50, 0)));
    wait_until_blocked(short_sender), receive_any_type();
    EQUAL(wait_status(short_sender), 0);
    receive_any_type();
    EQUAL(wait_status(long_sender), 0);
}

TEST(semaphore_waiter_follows_its_blocked_operation) {
    int id = OK(semget(IPC_PRIVATE, 2, 0600));
    pid_t both = CHILD(OK(semop(id, (struct sembuf[]){{0, -2}, {1, -1}, {1, 0}}, 3)));
    wait_until_blocked(both);
    pid_t one = CHILD(OK(semop(id, &(struct sembuf){0, -1}, 1)));
    wait_until_blocked(one), OK(semop(id, &(struct sembuf){0, 1}, 1));
    EQUAL(wait_status(one), 0);
    OK(semctl(id, 0, SETVAL, 2)), OK(semctl(id, 1, SETVAL, 3));
    EQUAL(semctl(id, 1, GETZCNT), 1);
    OK(semop(id, &(struct sembuf){1, -2}, 1));
    EQUAL(wait_status(both), 0);
}

TEST(removed_watches_leave_the_ready_list) {
    int epoll = OK(epoll_create1(0)), fds[9];
    struct epoll_event events[9];
    for (int round = 0; round < 3; round++) {
        for (int i = 0; i < 9; i++) {
            fds[i] = OK(eventfd(1, 0));
            OK(epoll_ctl(epoll, EPOLL_CTL_ADD, fds[i], &(struct epoll_event){EPOLLIN, {.u32 = i}}));
        }
        for (int i = 0; i < 9; i++) {
            close(fds[i]);
            if (i % 3 < round) continue;
            EQUAL(epoll_wait(epoll, events, 9, 0), 8 - i);
            if (i < 8) EQUAL(events[0].data.u32, i + 1);
        }
    }
}
