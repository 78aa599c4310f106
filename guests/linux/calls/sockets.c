/* UNIX sockets in the pool, and TCP and UDP over the loopback interface. Source: unix(7), tcp(7), udp(7), socket(7). */

static i64 socket_flags(void) { return SOCK_NONBLOCK | FLAGS(SOCK_CLOEXEC, BAD_FLAG); }

static i64 socket_type(void) { return OR_BAD(PICK(SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET), 0, SOCK_RDM, 15); }

static enum kind kind_of_type(i64 type)
{
    return type == SOCK_STREAM ? STREAM : type == SOCK_DGRAM ? DATAGRAM : PACKET;
}

STEP(5)
{
    i64 type = socket_type();
    keep(CHECK(socket, OR_BAD(AF_UNIX, -1, 200), type | socket_flags(), OR_BAD(0, IPPROTO_TCP)), kind_of_type(type));
}

STEP(8)
{
    int pair[2];
    i64 type = socket_type();
    keep_pair(CHECK(socketpair, OR_BAD(AF_UNIX, 200), type | socket_flags(), 0, POINTER(pair)), pair,
              kind_of_type(type));
}

static i64 unix_fd(void) { return fd_among(UNIX, ~TCP); }

/* Sockets have names of their own, because other steps seldom leave a name free for long. */
static struct sockaddr_un *unix_address(void)
{
    static struct sockaddr_un address;
    address = (struct sockaddr_un){ OR_BAD(AF_UNIX, AF_INET), { PICK('s', 's', 't', 'a') } };
    return &address;
}

static i64 address_length(void) { return OR_BAD(PICK(3, sizeof(struct sockaddr_un)), 1, 200, -1); }

STEP(5)
{
    struct sockaddr_un *address = unix_address();
    i64 fd = unix_fd();
    socklen_t len = 0;
    /* Some versions of Linux create and remove the file before they notice that the socket has a name. */
    if (!RAW(getsockname, fd, buffer, &len) && len > sizeof(sa_family_t))
        address->sun_path[0] = '.';
    if (below(2))
        RAW(unlink, address->sun_path);
    CHECK(bind, fd, POINTER(address), address_length());
}

STEP(4) { CHECK(listen, fd_among(STREAM | PACKET, ~TCP), PICK(0, 1, 5, -1)); }
STEP(6) { CHECK(connect, unix_fd(), POINTER(unix_address()), address_length()); }

STEP(4)
{
    i64 fd = fd_of(SOCKET);
    /* In older versions of Linux, a datagram's missing destination takes precedence over `EPIPE`. */
    CHECK(shutdown, fd, OR_BAD(kind_of(fd) == DATAGRAM && !HAS(LINUX_6_18) ? SHUT_RD : below(3), 3, -1));
}

static void accept_from(i64 listener)
{
    socklen_t len = PICK(0, 2, 200);
    i64 address = PICK(0, (i64)buffer);
    i64 fd =
        below(2) ? CHECK(accept, listener, address, &len) : CHECK(accept4, listener, address, &len, socket_flags());
    SEE(len);
    if (fd >= 0)
        RAW(fcntl, fd, F_SETFL, SEE(RAW(fcntl, fd, F_GETFL)) | O_NONBLOCK);
    keep(fd, kind_of(listener));
}

STEP(3) { accept_from(fd_among(STREAM | PACKET, ~TCP)); }

/* Leaves a listener, and usually a connection. */
STEP(3)
{
    struct sockaddr_un address = { AF_UNIX, "s" };
    i64 type = PICK(SOCK_STREAM, SOCK_SEQPACKET), listener = MUST(socket, AF_UNIX, type | SOCK_NONBLOCK, 0);
    i64 client = MUST(socket, AF_UNIX, type | SOCK_NONBLOCK, 0);
    RAW(unlink, address.sun_path);
    CHECK(bind, listener, &address, sizeof address);
    CHECK(listen, listener, below(3));
    CHECK(connect, client, &address, sizeof address);
    keep(client, kind_of_type(type));
    accept_from(keep(listener, kind_of_type(type)));
}

STEP(4)
{
    socklen_t len = OR_BAD(PICK(0, 3, 200), -1);
    i64 fd = unix_fd(), address = POINTER(data(8));
    if (!(below(2) ? CHECK(getsockname, fd, address, POINTER(&len)) : CHECK(getpeername, fd, address, POINTER(&len))))
        see_data(SEE(len));
}

/* Table: there is no urgent data. */
static i64 send_flags(void) { return some_bits(MSG_DONTWAIT | MSG_NOSIGNAL | MSG_MORE); }

static i64 receive_flags(void) { return some_bits(MSG_DONTWAIT | MSG_PEEK | MSG_TRUNC | MSG_WAITALL); }

STEP(10)
{
    i64 fd = unix_fd(), len = write_length(fd);
    if (below(6))
        CHECK(sendto, fd, data(len), len, send_flags(), 0, 0);
    else
        CHECK(sendto, fd, data(len), len, send_flags(), POINTER(unix_address()), address_length());
}

STEP(10)
{
    struct sockaddr_un address;
    socklen_t len = sizeof address;
    i64 fd = unix_fd(),
        result = CHECK(recvfrom, fd, POINTER(data(400)), below(400) + 1, receive_flags(), PICK(0, (i64)&address), &len);
    see_data(result);
    /* Table: a datagram may lack its sender's name. */
    if (result > 0 && kind_of(fd) != DATAGRAM)
        SEE(len);
}

/* Whether a bad address or the socket's state is reported first depends on the version of Linux. So these are new. */
STEP(1)
{
    int pair[2];
    MUST(socketpair, AF_UNIX, PICK(SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET) | SOCK_NONBLOCK, 0, pair);
    i64 address = PICK(BAD_ADDRESS, PROTECTED);
    below(2) ? CHECK(sendto, pair[0], address, 9, 0, 0, 0) : CHECK(write, pair[0], address, 9);
    CHECK(read, pair[1], buffer, 9);
    close_pair(pair);
}

struct rights { struct cmsghdr header; int fds[2]; };

/* A message may carry the working directory. Sockets in flight would be collected at a time that Linux chooses. */
static struct msghdr message_to_send(i64 fd, struct rights *rights)
{
    i64 len = write_length(fd) + 1, has_rights = below(3) == 0;
    struct msghdr message = { .msg_iov = (void *)POINTER(pieces(len)), .msg_iovlen = OR_BAD(3, 2000) };
    data(len);
    if (has_rights) {
        *rights = (struct rights){ { OR_BAD(CMSG_LEN(4 + 4 * below(2)), 3, 99), SOL_SOCKET, OR_BAD(SCM_RIGHTS, 99) },
                                   { OR_BAD(work_directory, -1), work_directory } };
        message.msg_control = rights;
        message.msg_controllen = sizeof *rights;
    }
    return message;
}

static struct msghdr message_to_receive(struct rights *rights)
{
    data(400);
    *rights = (struct rights){ 0 };
    return (struct msghdr){ .msg_iov = (void *)POINTER(pieces(below(400) + 1)), .msg_iovlen = OR_BAD(3, 2000),
                            .msg_control = rights, .msg_controllen = PICK(0, CMSG_LEN(4), sizeof *rights) };
}

static void see_message(const struct msghdr *message, const struct rights *rights, i64 len)
{
    see_data(len);
    SEE(message->msg_flags & ~MSG_CMSG_CLOEXEC);
    SEE(message->msg_controllen);
    for (u32 i = 0; message->msg_controllen && CMSG_LEN(4 * i) < rights->header.cmsg_len; i++) {
        CHECK(fcntl, SEE(rights->fds[i]), F_GETFD);
        RAW(close, rights->fds[i]);
    }
}

STEP(8)
{
    struct rights rights;
    i64 fd = unix_fd();
    struct mmsghdr messages[2] = { { message_to_send(fd, &rights), 0 } };
    messages[1] = messages[0];
    if (below(2))
        CHECK(sendmsg, fd, POINTER(messages), send_flags());
    else if (CHECK(sendmmsg, fd, POINTER(messages), below(3), send_flags()) > 0)
        SEE(messages[0].msg_len * 1000 + messages[1].msg_len);
}

STEP(8)
{
    struct rights rights[2];
    i64 fd = unix_fd(), flags = receive_flags() | some_bits(MSG_CMSG_CLOEXEC), result;
    struct mmsghdr messages[2] = { { message_to_receive(rights), 0 } };
    if (below(2)) {
        if ((result = CHECK(recvmsg, fd, POINTER(messages), flags)) >= 0)
            see_message(&messages->msg_hdr, rights, result);
        return;
    }
    messages[1].msg_hdr = message_to_receive(rights + 1);
    result = CHECK(recvmmsg, fd, POINTER(messages), below(3), flags, OR_BAD(0, (i64)PAIR(0, -1)));
    for (i64 i = 0; i < result; i++)
        see_message(&messages[i].msg_hdr, rights + i, SEE(messages[i].msg_len));
}

static i64 socket_option(void)
{
    return OR_BAD(PICK(SO_REUSEADDR, SO_KEEPALIVE, SO_BROADCAST, SO_LINGER), BAD_COMMAND);
}

STEP(3)
{
    int value[2] = { below(3), below(3) };
    CHECK(setsockopt, unix_fd(), OR_BAD(SOL_SOCKET, SOL_TCP), OR_BAD(socket_option(), SO_TYPE), POINTER(value),
          OR_BAD(8, 3, -1));
}

STEP(6)
{
    socklen_t len = OR_BAD(PICK(4, 4, 1, 16), -1);
    i64 option = below(2) ? socket_option() : PICK(SO_ERROR, SO_ERROR, SO_TYPE, SO_DOMAIN, SO_PROTOCOL, SO_ACCEPTCONN);
    if (!CHECK(getsockopt, unix_fd(), OR_BAD(SOL_SOCKET, SOL_TCP), option, POINTER(buffer), POINTER(&len)))
        see_data(SEE(len));
}

/* Returns a socket with a free port of 127.0.0.1, and stores its address. */
static i64 bound_socket(i64 type, struct sockaddr_in *address)
{
    i64 fd = MUST(socket, AF_INET, type, 0);
    *address = (struct sockaddr_in){ AF_INET, 0, { __builtin_bswap32(INADDR_LOOPBACK) }, { 0 } };
    MUST(bind, fd, address, sizeof *address);
    MUST(getsockname, fd, address, &(socklen_t){ sizeof *address });
    return fd;
}

/* Creates both ends of a blocking TCP connection. */
static void tcp_pair(int *pair)
{
    struct sockaddr_in address;
    i64 listener = bound_socket(SOCK_STREAM, &address);
    MUST(listen, listener, 1);
    pair[0] = MUST(socket, AF_INET, SOCK_STREAM, 0);
    CHECK(connect, pair[0], &address, sizeof address);
    pair[1] = CHECK(accept, listener, 0, 0);
    RAW(close, listener);
    for (u32 i = 0; i < 2; i++)
        CHECK(setsockopt, pair[i], SOL_TCP, TCP_NODELAY, &(int){ 1 }, sizeof(int));
}

static void await_events(i64 fd, short events) { while (RAW(poll, (&(struct pollfd){ fd, events, 0 }), 1, -1) < 0) {} }

STEP(2)
{
    int pair[2];
    NEEDS(ASYNCHRONOUS_TCP);
    tcp_pair(pair);
    for (u32 i = 0; i < 2; i++)
        RAW(fcntl, pair[i], F_SETFL, O_NONBLOCK);
    keep_pair(0, pair, TCP);
}

/* Sends data over TCP or UDP. It waits for each delivery, which may be late. */
STEP(3)
{
    int pair[2];
    struct sockaddr_in addresses[2];
    i64 is_tcp = below(2), len = below(1000) + 1;
    if (is_tcp)
        tcp_pair(pair);
    for (u32 i = 0; i < 2 && !is_tcp; i++)
        pair[i] = bound_socket(SOCK_DGRAM, addresses + i);
    if (!is_tcp && below(4))
        CHECK(connect, pair[0], addresses + 1, OR_BAD(sizeof *addresses, 8));
    if (CHECK(sendto, pair[0], data(len), len, MSG_NOSIGNAL, is_tcp ? 0 : PICK(0, (i64)(addresses + 1)), 16) > 0)
        await_events(pair[1], POLLIN);
    if (!CHECK(shutdown, pair[0], OR_BAD(PICK(SHUT_WR, SHUT_RDWR), 3)) && is_tcp)
        await_events(pair[1], POLLRDHUP);
    for (u32 i = 0; i < 4; i++) {
        struct pollfd entry = { pair[below(2)], POLLIN | POLLOUT | POLLRDHUP, 0 };
        CHECK(poll, &entry, 1, 0);
        SEE(entry.revents);
        see_data(CHECK(recvfrom, entry.fd, data(1000), below(1000) + 1, receive_flags() | MSG_DONTWAIT, 0, 0));
    }
    CHECK(listen, pair[0], 1);
    close_pair(pair);
}
