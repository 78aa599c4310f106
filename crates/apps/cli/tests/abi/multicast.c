// Multicast on the loopback interface: memberships, source filters and delivery.
#include "test.h"
#include <arpa/inet.h>
#include <netinet/in.h>

#define LOOPBACK_INDEX 1
#define GROUP "239.1.2.3"
#define OTHER_GROUP "239.1.2.4"
#define GROUP6 "ff15::1:2"
#define PORT 4000
#define SET(fd, level, name, ...) ({ __auto_type new_ = __VA_ARGS__; setsockopt(fd, level, name, &new_, sizeof new_); })

static struct sockaddr_storage address(const char *text) {
    struct sockaddr_storage result = {strchr(text, ':') ? AF_INET6 : AF_INET};
    struct sockaddr_in *v4 = (void *)&result;
    struct sockaddr_in6 *v6 = (void *)&result;
    v4->sin_port = htons(PORT);
    EQUAL(inet_pton(result.ss_family, text, result.ss_family == AF_INET ? (void *)&v4->sin_addr : &v6->sin6_addr), 1);
    return result;
}

static int receiver(const char *text) {
    struct sockaddr_storage local = address(text);
    int fd = OK(socket(local.ss_family, SOCK_DGRAM, 0));
    OK(SET(fd, SOL_SOCKET, SO_REUSEADDR, 1));
    OK(bind(fd, (void *)&local, sizeof local));
    return fd;
}

static int change(int fd, int name, const char *group) {
    return SET(fd, SOL_IP, name, (struct ip_mreq){{inet_addr(group)}, {htonl(INADDR_LOOPBACK)}});
}

static int change_source(int fd, int name, const char *source) {
    struct ip_mreq_source request = {{inet_addr(GROUP)}, {htonl(INADDR_LOOPBACK)}, {inet_addr(source)}};
    return SET(fd, SOL_IP, name, request);
}

// Sends one byte from an address of the loopback interface.
static void send_from(const char *source, const char *group) {
    struct sockaddr_storage from = address(source), to = address(group);
    ((struct sockaddr_in *)&from)->sin_port = 0;
    int fd = OK(socket(from.ss_family, SOCK_DGRAM, 0));
    OK(bind(fd, (void *)&from, sizeof from));
    if (from.ss_family == AF_INET6) OK(SET(fd, SOL_IPV6, IPV6_MULTICAST_IF, LOOPBACK_INDEX));
    EQUAL(sendto(fd, "x", 1, 0, (void *)&to, sizeof to), 1);
    close(fd);
}

// Takes `count` datagrams, and checks that there is no further one.
#define RECEIVES(fd, count) ({ \
    for (int i_ = 0; i_ < (count); i_++) EQUAL(recv(fd, &(char){0}, 1, 0), 1); \
    FAILS(recv(fd, &(char){0}, 1, MSG_DONTWAIT), EAGAIN); })

TEST(every_matching_socket_gets_a_copy) {
    int member = receiver("0.0.0.0"), bound = receiver(GROUP), other = receiver(OTHER_GROUP);
    int unicast = receiver("127.0.0.1"), bystander = receiver("0.0.0.0"), choosy = receiver("0.0.0.0");
    OK(SET(choosy, SOL_IP, IP_MULTICAST_ALL, 0));
    send_from("127.0.0.1", GROUP);
    OK(change(member, IP_ADD_MEMBERSHIP, GROUP));
    send_from("127.0.0.1", GROUP);
    RECEIVES(member, 1), RECEIVES(bound, 1), RECEIVES(bystander, 1);
    RECEIVES(other, 0), RECEIVES(unicast, 0), RECEIVES(choosy, 0);
}

TEST(membership_ends_with_a_drop_or_a_close) {
    int first = receiver("0.0.0.0"), second = receiver("0.0.0.0");
    OK(change(first, IP_ADD_MEMBERSHIP, GROUP));
    OK(SET(second, SOL_IP, MCAST_JOIN_GROUP, (struct group_req){LOOPBACK_INDEX, address(GROUP)}));
    EQUAL(read_number("/proc/net/igmp", "030201EF"), 2);
    OK(change(first, IP_DROP_MEMBERSHIP, GROUP));
    send_from("127.0.0.1", GROUP);
    RECEIVES(first, 1);
    close(second);
    send_from("127.0.0.1", GROUP);
    RECEIVES(first, 0);
    ASSERT(!strstr(read_text("/proc/net/igmp"), "030201EF"));
}

TEST(invalid_requests_fail) {
    int fd = receiver("0.0.0.0"), v6 = OK(socket(AF_INET6, SOCK_DGRAM, 0));
    FAILS(change(fd, IP_ADD_MEMBERSHIP, "10.0.0.1"), EINVAL);
    FAILS(change(fd, IP_DROP_MEMBERSHIP, GROUP), EADDRNOTAVAIL);
    FAILS(SET(fd, SOL_IP, IP_ADD_MEMBERSHIP, inet_addr(GROUP)), EINVAL);
    FAILS(SET(fd, SOL_IP, IP_ADD_MEMBERSHIP, (struct ip_mreqn){{inet_addr(GROUP)}, {0}, 999}), ENODEV);
    FAILS(SET(fd, SOL_IP, IP_ADD_MEMBERSHIP, (struct ip_mreq){{inet_addr(GROUP)}, {inet_addr("192.0.2.1")}}), ENODEV);
    FAILS(SET(fd, SOL_IP, IP_MULTICAST_IF, inet_addr("192.0.2.1")), EADDRNOTAVAIL);
    FAILS(SET(v6, SOL_IPV6, IPV6_MULTICAST_IF, 999), ENODEV);
    FAILS(SET(v6, SOL_IPV6, IPV6_JOIN_GROUP, (struct ipv6_mreq){in6addr_loopback, LOOPBACK_INDEX}), EINVAL);
    FAILS(change(OK(socket(AF_INET, SOCK_STREAM, 0)), IP_ADD_MEMBERSHIP, GROUP), EPROTO);
    FAILS(change_source(fd, IP_BLOCK_SOURCE, "127.0.0.2"), EINVAL);
    OK(change(fd, IP_ADD_MEMBERSHIP, GROUP));
    FAILS(change(fd, IP_ADD_MEMBERSHIP, GROUP), EADDRINUSE);
}

TEST(groups_and_sources_are_limited) {
    int fd = receiver("0.0.0.0"), count = 0;
    char text[32];
    while (sprintf(text, "127.0.1.%d", count) && !change_source(fd, IP_ADD_SOURCE_MEMBERSHIP, text)) count++;
    ASSERT(errno == ENOBUFS && count == read_number("/proc/sys/net/ipv4/igmp_max_msf", ""));
    count = 1;
    while (sprintf(text, "239.9.9.%d", count) && !change(fd, IP_ADD_MEMBERSHIP, text)) count++;
    ASSERT(errno == ENOBUFS && count == read_number("/proc/sys/net/ipv4/igmp_max_memberships", ""));
}

TEST(filters_include_or_exclude_sources) {
    int includes = receiver("0.0.0.0"), excludes = receiver("0.0.0.0");
    OK(change_source(includes, IP_ADD_SOURCE_MEMBERSHIP, "127.0.0.2"));
    OK(change(excludes, IP_ADD_MEMBERSHIP, GROUP));
    OK(change_source(excludes, IP_BLOCK_SOURCE, "127.0.0.2"));
    FAILS(change_source(includes, IP_ADD_SOURCE_MEMBERSHIP, "127.0.0.2"), EADDRNOTAVAIL);
    FAILS(change_source(includes, IP_BLOCK_SOURCE, "127.0.0.3"), EINVAL);
    FAILS(change_source(excludes, IP_UNBLOCK_SOURCE, "127.0.0.3"), EADDRNOTAVAIL);
    send_from("127.0.0.2", GROUP), send_from("127.0.0.3", GROUP), send_from("127.0.0.3", GROUP);
    RECEIVES(includes, 1), RECEIVES(excludes, 2);
    OK(change_source(excludes, IP_UNBLOCK_SOURCE, "127.0.0.2"));
    send_from("127.0.0.2", GROUP);
    RECEIVES(excludes, 1);
    OK(change_source(includes, IP_DROP_SOURCE_MEMBERSHIP, "127.0.0.2"));
    FAILS(change(includes, IP_DROP_MEMBERSHIP, GROUP), EADDRNOTAVAIL);
}

TEST(socket_bound_to_a_group_sends_from_its_interface) {
    int fd = receiver(GROUP);
    struct sockaddr_storage to = address(GROUP);
    struct sockaddr_in from;
    struct in_addr interface;
    struct { struct cmsghdr header; struct in_pktinfo info; struct cmsghdr second; int hops; } control;
    OK(change(fd, IP_ADD_MEMBERSHIP, GROUP));
    OK(SET(fd, SOL_IP, IP_MULTICAST_IF, htonl(INADDR_LOOPBACK)));
    OK(getsockopt(fd, SOL_IP, IP_MULTICAST_IF, &interface, &(socklen_t){sizeof interface}));
    OK(SET(fd, SOL_IP, IP_MULTICAST_TTL, (unsigned char)7));
    OK(SET(fd, SOL_IP, IP_PKTINFO, 1)), OK(SET(fd, SOL_IP, IP_RECVTTL, 1));
    EQUAL(sendto(fd, "x", 1, 0, (void *)&to, sizeof to), 1);
    struct iovec data = {&(char){0}, 1};
    EQUAL(recvmsg(fd, &(struct msghdr){&from, sizeof from, &data, 1, &control, sizeof control}, 0), 1);
    ASSERT(from.sin_addr.s_addr == htonl(INADDR_LOOPBACK) && interface.s_addr == htonl(INADDR_LOOPBACK));
    ASSERT(control.info.ipi_addr.s_addr == inet_addr(GROUP) && control.info.ipi_ifindex == LOOPBACK_INDEX);
    EQUAL(control.info.ipi_spec_dst.s_addr, htonl(INADDR_LOOPBACK));
    EQUAL(control.hops, 7);
}

TEST(connected_socket_sends_to_its_group) {
    int member = receiver("0.0.0.0"), fd = OK(socket(AF_INET, SOCK_DGRAM, 0));
    struct sockaddr_storage to = address(GROUP);
    OK(SET(fd, SOL_IP, IP_MULTICAST_IF, (struct ip_mreqn){.imr_address = {htonl(INADDR_LOOPBACK)}}));
    OK(connect(fd, (void *)&to, sizeof to));
    // A group without members causes no error.
    EQUAL(write(fd, "x", 1), 1);
    OK(change(member, IP_ADD_MEMBERSHIP, GROUP));
    EQUAL(write(fd, "x", 1), 1);
    RECEIVES(member, 1);
}

TEST(ipv6_socket_joins_groups_of_both_versions) {
    int fd = receiver("::"), choosy = receiver("::");
    struct sockaddr_storage group = address(GROUP6);
    struct ipv6_mreq request = {((struct sockaddr_in6 *)&group)->sin6_addr, LOOPBACK_INDEX};
    OK(SET(choosy, SOL_IPV6, IPV6_MULTICAST_ALL, 0)), OK(SET(choosy, SOL_IP, IP_MULTICAST_ALL, 0));
    OK(SET(fd, SOL_IPV6, IPV6_JOIN_GROUP, request));
    OK(change(fd, IP_ADD_MEMBERSHIP, GROUP));
    send_from("::1", GROUP6), send_from("127.0.0.1", GROUP);
    RECEIVES(fd, 2), RECEIVES(choosy, 0);
    ASSERT(strstr(read_text("/proc/net/igmp6"), "ff150000000000000000000000010002"));
    OK(SET(fd, SOL_IPV6, MCAST_BLOCK_SOURCE, (struct group_source_req){LOOPBACK_INDEX, group, address("::1")}));
    send_from("::1", GROUP6);
    RECEIVES(fd, 0);
    request.ipv6mr_interface = 0;
    OK(SET(fd, SOL_IPV6, IPV6_LEAVE_GROUP, request));
    FAILS(SET(fd, SOL_IPV6, IPV6_LEAVE_GROUP, request), EADDRNOTAVAIL);
}

POLLUX_TEST(loopback_is_the_default_without_a_nic) {
    int fd = receiver("0.0.0.0");
    struct sockaddr_storage to = address(GROUP);
    OK(SET(fd, SOL_IP, IP_ADD_MEMBERSHIP, (struct ip_mreq){{inet_addr(GROUP)}}));
    EQUAL(sendto(fd, "x", 1, 0, (void *)&to, sizeof to), 1);
    RECEIVES(fd, 1);
}
