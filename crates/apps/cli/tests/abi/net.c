// Sockets: options, control messages, blocked calls and limits.
#include "test.h"
#include <netinet/in.h>
#include <netinet/udp.h>

static struct sockaddr_in address;

static void set(int fd, int level, int name, int value) { OK(setsockopt(fd, level, name, &value, sizeof value)); }

// Binds a new socket to `address`, or to a free port if that has none.
static int bound(int type) {
    int fd = OK(socket(AF_INET, type, 0));
    address.sin_family = AF_INET, address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    set(fd, SOL_SOCKET, SO_REUSEPORT, 1);
    OK(bind(fd, (void *)&address, sizeof address));
    OK(getsockname(fd, (void *)&address, &(socklen_t){sizeof address}));
    if (type != SOCK_DGRAM) OK(listen(fd, 128));
    return fd;
}

static int connected(int type) {
    int fd = OK(socket(AF_INET, type, 0));
    OK(connect(fd, (void *)&address, sizeof address));
    return fd;
}

static int send_file(int socket, int fd) {
    struct { struct cmsghdr header; int fd; } control = {{CMSG_LEN(sizeof fd), SOL_SOCKET, SCM_RIGHTS}, fd};
    return sendmsg(socket, &(struct msghdr){0, 0, &(struct iovec){"x", 1}, 1, &control, sizeof control}, 0);
}

TEST(accepted_socket_inherits_the_timeout) {
    int listener = bound(SOCK_STREAM);
    OK(setsockopt(listener, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){0, 20000}, sizeof(struct timeval)));
    FAILS(accept(listener, NULL, NULL), EAGAIN);
    connected(SOCK_STREAM);
    FAILS(read(OK(accept(listener, NULL, NULL)), &(char){0}, 1), EAGAIN);
}

TEST(reuseport_spreads_connections) {
    struct pollfd listeners[] = {{bound(SOCK_STREAM), POLLIN}, {bound(SOCK_STREAM), POLLIN}};
    for (int i = 0; i < 64; i++) connected(SOCK_STREAM);
    EQUAL(poll(listeners, 2, -1), 2);
}

TEST(datagram_goes_to_the_socket_that_is_connected_to_its_sender) {
    int server = bound(SOCK_DGRAM), session = bound(SOCK_DGRAM), client = connected(SOCK_DGRAM);
    struct sockaddr_in peer;
    OK(getsockname(client, (void *)&peer, &(socklen_t){sizeof peer}));
    OK(connect(session, (void *)&peer, sizeof peer));
    OK(write(client, "a", 1)), OK(write(connected(SOCK_DGRAM), "bc", 2));
    EQUAL(read(session, (char[8]){0}, 8), 1), EQUAL(read(server, (char[8]){0}, 8), 2);
    close(session), OK(write(client, "def", 3));
    EQUAL(read(server, (char[8]){0}, 8), 3);
}

TEST(closed_listener_resets_and_then_refuses) {
    int listener = bound(SOCK_STREAM), client = connected(SOCK_STREAM);
    close(listener);
    FAILS(read(client, &(char){0}, 1), ECONNRESET);
    client = OK(socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0));
    FAILS(connect(client, (void *)&address, sizeof address), EINPROGRESS);
    EQUAL(poll(&(struct pollfd){client, POLLOUT}, 1, -1), 1);
    FAILS(connect(client, (void *)&address, sizeof address), ECONNREFUSED);
}

TEST(low_water_mark_delays_a_read) {
    int listener = bound(SOCK_STREAM), client = connected(SOCK_STREAM), server = OK(accept(listener, NULL, NULL));
    set(server, SOL_SOCKET, SO_RCVLOWAT, 4);
    OK(write(client, "ab", 2));
    EQUAL(poll(&(struct pollfd){server, POLLIN}, 1, 0), 0);
    pid_t reader = CHILD(EQUAL(recv(server, (char[8]){0}, 4, MSG_PEEK | MSG_WAITALL), 4));
    wait_until_blocked(reader);
    OK(write(client, "cd", 2));
    EQUAL(wait_status(reader), 0);
}

TEST(corked_datagram_arrives_with_its_hop_limit) {
    int server = bound(SOCK_DGRAM), client = connected(SOCK_DGRAM);
    set(server, SOL_IP, IP_RECVTTL, 1), set(client, SOL_IP, IP_TTL, 9);
    OK(send(client, "ab", 2, MSG_MORE)), OK(send(client, "c", 1, 0));
    struct { struct cmsghdr header; int value; } control;
    EQUAL(recvmsg(server, &(struct msghdr){0, 0, &(struct iovec){(char[8]){0}, 8}, 1, &control, sizeof control}, 0), 3);
    ASSERT(control.header.cmsg_type == IP_TTL && control.value == 9);
    set(OK(socket(AF_INET6, SOCK_DGRAM, 0)), SOL_IPV6, IPV6_MTU, 1280);
}

TEST(batch_of_large_messages_loses_nothing) {
    static char data[MIB];
    int ends[2];
    OK(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
    struct mmsghdr batch[2] = {{{0, 0, &(struct iovec){data, MIB - 9}, 1}}, {{0, 0, &(struct iovec){data, 9}, 1}}};
    pid_t sender = CHILD(EQUAL(sendmmsg(ends[0], batch, 2, 0), 2); EQUAL(batch[1].msg_len, 9));
    EQUAL(recv(ends[1], data, MIB, MSG_WAITALL), MIB);
    EQUAL(wait_status(sender), 0);
}

TEST(user_is_limited_in_files_in_flight) {
    int ends[2], file = create_file("file", ""), sent = 0;
    OK(setrlimit(RLIMIT_NOFILE, &(struct rlimit){32, 32}));
    become_user();
    OK(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
    while (send_file(ends[0], file) == 1) BETWEEN(++sent, 1, 33);
    EQUAL(errno, ETOOMANYREFS);
}

TEST(cycle_of_sockets_is_collected) {
    int ends[2], pipe_ends[2];
    OK(socketpair(AF_UNIX, SOCK_STREAM, 0, ends)), OK(pipe(pipe_ends));
    OK(send_file(ends[0], ends[1])), OK(send_file(ends[0], pipe_ends[1]));
    close(pipe_ends[1]), close(ends[1]), close(ends[0]);
    // Linux collects when a UNIX socket closes or sends a file.
    while (!poll(&(struct pollfd){pipe_ends[0], POLLIN}, 1, 10)) close(socket(AF_UNIX, SOCK_STREAM, 0));
}

static char payload[8 * MIB];

// Returns how many bytes `fd` takes in writes of `size` while nothing is read.
static long capacity(int fd, int size) {
    long total = 0, sent;
    do
        while ((sent = send(fd, payload, size, MSG_DONTWAIT)) > 0) total += sent;
    while (errno == EAGAIN && poll(&(struct pollfd){fd, POLLOUT}, 1, 50));
    EQUAL(errno, EAGAIN);
    return total;
}

TEST(loopback_connection_grows_for_one_large_write) {
    int listener = bound(SOCK_STREAM), client = connected(SOCK_STREAM), server = OK(accept(listener, NULL, NULL));
    for (int i = 0; i < 2 * MIB; i++) payload[i] = i % 251;
    EQUAL(write(client, payload, 2 * MIB), 2 * MIB);
    EQUAL(send(server, payload, 2 * MIB, 0), 2 * MIB);
    EQUAL(recv(server, payload + 2 * MIB, 2 * MIB, MSG_WAITALL), 2 * MIB);
    ASSERT(!memcmp(payload, payload + 2 * MIB, 2 * MIB));
    BETWEEN(capacity(client, 65536), 2 * MIB, 40 * MIB);
}

TEST(loopback_connection_follows_its_buffer_sizes) {
    int listener = bound(SOCK_STREAM);
    set(listener, SOL_SOCKET, SO_RCVBUF, 16384);
    int client = connected(SOCK_STREAM);
    set(client, SOL_SOCKET, SO_SNDBUF, 16384);
    BETWEEN(capacity(client, 4096), 16384, 100000);
    set(client, SOL_SOCKET, SO_SNDBUF, 200000);
    BETWEEN(capacity(client, 4096), 200000, 500000);
}

POLLUX_TEST(loopback_connections_share_their_growth_and_return_it) {
    int listener = bound(SOCK_STREAM);
    long total = 0;
    for (int i = 0; i < 24; i++) total += OK(send(connected(SOCK_STREAM), payload, 8 * MIB, MSG_DONTWAIT));
    BETWEEN(total, 60 * MIB, 70 * MIB);
    close(OK(accept(listener, NULL, NULL)));
    BETWEEN(send(connected(SOCK_STREAM), payload, 8 * MIB, MSG_DONTWAIT), 4 * MIB, 5 * MIB);
}

TEST(unix_socket_follows_the_send_buffer) {
    int stream[2], datagram[2];
    OK(socketpair(AF_UNIX, SOCK_STREAM, 0, stream)), OK(socketpair(AF_UNIX, SOCK_DGRAM, 0, datagram));
    set(stream[0], SOL_SOCKET, SO_SNDBUF, 8192), set(stream[1], SOL_SOCKET, SO_SNDBUF, 200000);
    BETWEEN(capacity(stream[0], 4096), 8192, 32768);
    BETWEEN(capacity(stream[1], 65536), 300000, 500000);
    FAILS(send(datagram[0], payload, 300000, 0), EMSGSIZE);
    set(datagram[0], SOL_SOCKET, SO_SNDBUF, 200000);
    EQUAL(write(datagram[0], payload, 300000), 300000);
    EQUAL(read(datagram[1], payload, MIB), 300000);
    FAILS(write(datagram[0], payload, 2 * MIB), EMSGSIZE);
}

TEST(udp_socket_follows_the_receive_buffer) {
    int server = bound(SOCK_DGRAM), client = connected(SOCK_DGRAM);
    for (int size = 20000; size <= 200000; size *= 10) {
        long total = 0, len;
        set(server, SOL_SOCKET, SO_RCVBUF, size);
        for (int i = 0; i < 100; i++) OK(send(client, payload, 20000, 0));
        while ((len = recv(server, payload, MIB, MSG_DONTWAIT)) > 0) total += len;
        BETWEEN(total, size + size / 4 - 5000, 2 * size + 20000);
    }
}

// Receives a datagram of `len` bytes. Returns the value of its control message, which must have `type`, or else 0.
static int receive_with_control(int fd, int len, int type) {
    struct { struct cmsghdr header; int value; } control = {0};
    EQUAL(recvmsg(fd, &(struct msghdr){0, 0, &(struct iovec){payload, MIB}, 1, &control, sizeof control}, 0), len);
    ASSERT(!control.header.cmsg_len || control.header.cmsg_type == type);
    return control.value;
}

TEST(datagram_reports_the_drops_before_it) {
    int server = bound(SOCK_DGRAM), client = connected(SOCK_DGRAM), dropped = 50;
    set(server, SOL_SOCKET, SO_RXQ_OVFL, 1), set(server, SOL_SOCKET, SO_RCVBUF, 4096);
    for (int i = 0; i < 50; i++) OK(write(client, payload, 1000));
    for (; poll(&(struct pollfd){server, POLLIN}, 1, 0); dropped--) EQUAL(receive_with_control(server, 1000, 0), 0);
    OK(write(client, "x", 1));
    BETWEEN(dropped, 40, 49), EQUAL(receive_with_control(server, 1, SO_RXQ_OVFL), dropped);
}

TEST(send_is_divided_into_segments_unless_the_receiver_joins_them) {
    int server = bound(SOCK_DGRAM), client = connected(SOCK_DGRAM);
    set(client, SOL_UDP, UDP_SEGMENT, 100);
    EQUAL(write(client, payload, 250), 250);
    for (int i = 0; i < 3; i++) EQUAL(receive_with_control(server, i < 2 ? 100 : 50, 0), 0);
    FAILS(write(client, payload, 20000), EINVAL);
    set(server, SOL_UDP, UDP_GRO, 1);
    struct { struct cmsghdr header; uint16_t size; } control = {{CMSG_LEN(2), SOL_UDP, UDP_SEGMENT}, 70};
    OK(sendmsg(client, &(struct msghdr){0, 0, &(struct iovec){payload, 250}, 1, &control, sizeof control}, 0));
    EQUAL(receive_with_control(server, 250, UDP_GRO), 70);
}

TEST(socket_receives_only_on_its_device) {
    int server = bound(SOCK_DGRAM), client = connected(SOCK_DGRAM);
    char name[16];
    FAILS(setsockopt(server, SOL_SOCKET, SO_BINDTODEVICE, "none", 4), ENODEV);
    OK(setsockopt(server, SOL_SOCKET, SO_BINDTODEVICE, "lo", 2));
    OK(getsockopt(server, SOL_SOCKET, SO_BINDTODEVICE, name, &(socklen_t){sizeof name}));
    ASSERT(!strcmp(name, "lo"));
    OK(write(client, "x", 1)), EQUAL(read(server, name, 8), 1);
    set(server, SOL_SOCKET, SO_BINDTOIFINDEX, 99);
    OK(write(client, "x", 1)), FAILS(read(client, name, 8), ECONNREFUSED);
    become_user();
    FAILS(setsockopt(server, SOL_SOCKET, SO_BINDTODEVICE, "", 0), EPERM);
}

POLLUX_TEST(pacing_delays_a_loopback_sender_until_the_rate_is_lifted) {
    int listener = bound(SOCK_STREAM), client = connected(SOCK_STREAM), server = OK(accept(listener, NULL, NULL));
    set(client, SOL_SOCKET, SO_MAX_PACING_RATE, 1);
    BETWEEN(capacity(client, 65536), 1, 3000);
    set(client, SOL_SOCKET, SO_MAX_PACING_RATE, 4 * MIB);
    EQUAL(write(client, payload, 200000), 200000);
    set(client, SOL_SOCKET, SO_MAX_PACING_RATE, -1);
    EQUAL(send(client, payload, MIB, MSG_DONTWAIT), MIB);
    EQUAL(recv(server, payload, MIB, MSG_WAITALL), MIB);
}
