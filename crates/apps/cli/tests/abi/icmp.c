// Ping sockets, raw sockets for ICMP, and the error queue.
#include "test.h"
#include <linux/errqueue.h>
#include <netinet/icmp6.h>
#include <netinet/in.h>
#include <netinet/ip.h>
#include <netinet/ip_icmp.h>

#define ICMP_FILTER 1

// Both versions have this layout.
struct echo { uint8_t type, code; uint16_t checksum, id, sequence; char data[8]; };

static struct sockaddr_in v4 = {AF_INET, 0, {0x0100007f}};
static struct sockaddr_in6 v6 = {AF_INET6, .sin6_addr = IN6ADDR_LOOPBACK_INIT};

static void set(int fd, int level, int name, int value) { OK(setsockopt(fd, level, name, &value, sizeof value)); }

static int get(int fd, int name) {
    int value;
    OK(getsockopt(fd, SOL_SOCKET, name, &value, &(socklen_t){sizeof value}));
    return value;
}

static uint16_t checksum(const void *bytes, size_t len) {
    uint32_t sum = 0;
    for (const uint8_t *at = bytes; len > 1; at += 2, len -= 2) sum += at[0] | at[1] << 8;
    sum = (sum & 0xffff) + (sum >> 16);
    return ~(sum + (sum >> 16));
}

static long send_echo(int fd, struct echo echo) {
    if (get(fd, SO_DOMAIN) == AF_INET) return sendto(fd, &echo, sizeof echo, 0, (void *)&v4, sizeof v4);
    return sendto(fd, &echo, sizeof echo, 0, (void *)&v6, sizeof v6);
}

TEST(user_gets_the_reply_on_a_ping_socket) {
    const int cases[][4] = {{AF_INET, IPPROTO_ICMP, ICMP_ECHO, ICMP_ECHOREPLY},
                            {AF_INET6, IPPROTO_ICMPV6, ICMP6_ECHO_REQUEST, ICMP6_ECHO_REPLY}};
    become_user();
    for (int i = 0; i < 2; i++) {
        int fd = OK(socket(cases[i][0], SOCK_DGRAM, cases[i][1]));
        int other = OK(socket(cases[i][0], SOCK_DGRAM, cases[i][1]));
        struct sockaddr_in6 own;
        struct echo reply;
        ASSERT(get(fd, SO_TYPE) == SOCK_DGRAM && get(fd, SO_PROTOCOL) == cases[i][1]);
        EQUAL(send_echo(other, (struct echo){cases[i][2], .sequence = 6}), sizeof reply);
        EQUAL(send_echo(fd, (struct echo){cases[i][2], 0, 1, 2, 7, "hello"}), sizeof reply);
        EQUAL(read(fd, &reply, sizeof reply), sizeof reply);
        OK(getsockname(fd, (void *)&own, &(socklen_t){sizeof own}));
        ASSERT(reply.type == cases[i][3] && reply.id == own.sin6_port && reply.sequence == 7);
        ASSERT(!strcmp(reply.data, "hello"));
        FAILS(recv(fd, &reply, sizeof reply, MSG_DONTWAIT), EAGAIN);
        FAILS(send_echo(fd, (struct echo){cases[i][3]}), EINVAL);
        FAILS(send_echo(fd, (struct echo){cases[i][2], 1}), EINVAL);
        FAILS(socket(cases[i][0], SOCK_RAW, cases[i][1]), EPERM);
    }
}

TEST(ping_socket_has_its_own_ports) {
    int fd = OK(socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP));
    struct echo echo = {ICMP_ECHO};
    long bytes = read_number("/proc/net/dev", "lo:");
    v4.sin_port = htons(0x1234);
    OK(bind(fd, (void *)&v4, sizeof v4));
    OK(bind(OK(socket(AF_INET, SOCK_DGRAM, 0)), (void *)&v4, sizeof v4));
    ASSERT(strstr(read_text("/proc/net/icmp"), "0100007F:1234"));
    FAILS(write(fd, &echo, sizeof echo), EDESTADDRREQ);
    OK(connect(fd, (void *)&v4, sizeof v4));
    FAILS(write(fd, &echo, 7), EINVAL);
    EQUAL(write(fd, &echo, sizeof echo), sizeof echo);
    EQUAL(read(fd, &echo, sizeof echo), sizeof echo);
    ASSERT(echo.id == htons(0x1234) && !checksum(&echo, sizeof echo));
    ASSERT(read_number("/proc/net/dev", "lo:") > bytes);
    FAILS(socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMPV6), EPROTONOSUPPORT);
}

TEST(raw_ipv4_socket_gets_whole_packets) {
    int fd = OK(socket(AF_INET, SOCK_RAW, IPPROTO_ICMP)), filtered = OK(socket(AF_INET, SOCK_RAW, IPPROTO_ICMP));
    struct { struct iphdr header; struct echo echo; } packet;
    struct echo request = {ICMP_ECHO, 0, 0, 77, 1, "hello"};
    EQUAL(get(fd, SO_TYPE), SOCK_RAW);
    set(filtered, SOL_RAW, ICMP_FILTER, 1 << ICMP_ECHO);
    set(fd, SOL_IP, IP_TTL, 9);
    // A request with a wrong checksum gets no reply.
    EQUAL(send_echo(fd, request), sizeof request);
    request.checksum = checksum(&request, sizeof request);
    EQUAL(send_echo(fd, request), sizeof request);
    for (int i = 0; i < 3; i++) {
        EQUAL(read(fd, &packet, sizeof packet), sizeof packet);
        ASSERT(packet.echo.type == (i < 2 ? ICMP_ECHO : ICMP_ECHOREPLY) && packet.header.ttl == (i < 2 ? 9 : 64));
        ASSERT(packet.header.saddr == v4.sin_addr.s_addr && ntohs(packet.header.tot_len) == sizeof packet);
        ASSERT(packet.echo.id == 77 && !checksum(&packet.header, sizeof packet.header));
    }
    EQUAL(read(filtered, &packet, sizeof packet), sizeof packet);
    ASSERT(packet.echo.type == ICMP_ECHOREPLY && !checksum(&packet.echo, sizeof packet.echo));
    FAILS(recv(filtered, &packet, sizeof packet, MSG_DONTWAIT), EAGAIN);
}

TEST(raw_socket_hears_only_its_addresses) {
    int fd = OK(socket(AF_INET, SOCK_RAW, IPPROTO_ICMP)), ping = OK(socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP));
    int bound = OK(socket(AF_INET, SOCK_RAW, IPPROTO_ICMP));
    struct sockaddr_in elsewhere = {AF_INET, 0, {0x0900007f}};
    OK(connect(fd, (void *)&elsewhere, sizeof elsewhere));
    OK(bind(bound, (void *)&elsewhere, sizeof elsewhere));
    OK(send_echo(ping, (struct echo){ICMP_ECHO}));
    OK(read(ping, &(struct echo){0}, sizeof(struct echo)));
    EQUAL(poll((struct pollfd[]){{fd, POLLIN}, {bound, POLLIN}}, 2, 0), 0);
}

TEST(raw_ipv6_socket_gets_checksums_and_no_header) {
    int fd = OK(socket(AF_INET6, SOCK_RAW, IPPROTO_ICMPV6));
    struct icmp6_filter filter;
    struct echo reply;
    struct { struct cmsghdr header; int hops; } control;
    ICMP6_FILTER_SETBLOCKALL(&filter);
    ICMP6_FILTER_SETPASS(ICMP6_ECHO_REPLY, &filter);
    OK(setsockopt(fd, IPPROTO_ICMPV6, ICMP6_FILTER, &filter, sizeof filter));
    FAILS(setsockopt(fd, IPPROTO_IPV6, IPV6_CHECKSUM, &(int){2}, sizeof(int)), EINVAL);
    set(fd, SOL_RAW, IPV6_CHECKSUM, 2), set(fd, SOL_IPV6, IPV6_2292HOPLIMIT, 1);
    OK(send_echo(fd, (struct echo){ICMP6_ECHO_REQUEST, .id = 77}));
    struct iovec data = {&reply, sizeof reply};
    EQUAL(recvmsg(fd, &(struct msghdr){0, 0, &data, 1, &control, sizeof control}, 0), sizeof reply);
    ASSERT(reply.type == ICMP6_ECHO_REPLY && reply.id == 77);
    ASSERT(control.header.cmsg_type == IPV6_2292HOPLIMIT && control.hops == 64);
}

TEST(error_queue_describes_a_refused_datagram) {
    int fd = OK(socket(AF_INET, SOCK_DGRAM, 0));
    struct sockaddr_in to;
    char text[8] = "";
    struct { struct cmsghdr header; struct sock_extended_err error; struct sockaddr_in from; } control;
    struct msghdr message = {&to, sizeof to, &(struct iovec){text, sizeof text}, 1, &control, sizeof control};
    v4.sin_port = htons(9);
    set(fd, SOL_IP, IP_RECVERR, 1);
    OK(sendto(fd, "lost", 4, 0, (void *)&v4, sizeof v4));
    EQUAL(poll(&(struct pollfd){fd}, 1, -1), 1);
    FAILS(recv(fd, text, 1, MSG_DONTWAIT), ECONNREFUSED);
    EQUAL(poll(&(struct pollfd){fd}, 1, 0), 1);
    EQUAL(recvmsg(fd, &message, MSG_ERRQUEUE), 4);
    ASSERT(message.msg_flags == MSG_ERRQUEUE && !strcmp(text, "lost") && to.sin_port == htons(9));
    ASSERT(control.header.cmsg_type == IP_RECVERR && control.from.sin_addr.s_addr == v4.sin_addr.s_addr);
    ASSERT(control.error.ee_errno == ECONNREFUSED && control.error.ee_origin == SO_EE_ORIGIN_ICMP);
    ASSERT(control.error.ee_type == ICMP_DEST_UNREACH && control.error.ee_code == ICMP_PORT_UNREACH);
    EQUAL(poll(&(struct pollfd){fd}, 1, 0), 0);
    FAILS(recvmsg(fd, &message, MSG_ERRQUEUE), EAGAIN);
}
