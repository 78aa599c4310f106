// The guest of the TCP/IP tests. It echoes datagrams, and serves one command for each line, on port 7000 of both IP
// versions. Byte i of a transfer is i % 251.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <ifaddrs.h>
#include <netdb.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

enum { PERIOD = 251, CHUNK = 65536 };
static char pattern[CHUNK + PERIOD];
static int udp;
static _Atomic int timeouts;

static void set(int fd, int level, int name, int value) { setsockopt(fd, level, name, &value, sizeof value); }

static struct sockaddr_in6 address(const char *ip, int port) {
    struct sockaddr_in6 result = {.sin6_family = AF_INET6, .sin6_port = htons(port)};
    inet_pton(AF_INET6, ip, &result.sin6_addr);
    return result;
}

static int bound(int type, const char *ip, int port) {
    struct sockaddr_in6 own = address(ip, port);
    int fd = socket(AF_INET6, type, 0);
    if (bind(fd, (void *)&own, sizeof own)) abort();
    return fd;
}

static void *echo(void *argument) {
    char bytes[CHUNK];
    for (;;) {
        struct sockaddr_in6 from;
        socklen_t size = sizeof from;
        ssize_t len = recvfrom((long)argument, bytes, sizeof bytes, 0, (void *)&from, &size);
        if (len >= 0) sendto((long)argument, bytes, len, 0, (void *)&from, size);
    }
}

// Returns the error of a connection attempt, or with a datagram socket that of waiting for a response.
static int call(int type, const char *ip, int port) {
    struct sockaddr_in6 to = address(ip, port);
    char byte = 0;
    int fd = socket(AF_INET6, type, 0), failed = connect(fd, (void *)&to, sizeof to);
    int error = failed || (type == SOCK_DGRAM && (write(fd, &byte, 1) < 0 || read(fd, &byte, 1) < 0)) ? errno : 0;
    close(fd);
    return error;
}

static void print_address(int fd, void *ip) {
    char text[NI_MAXHOST];
    if (!getnameinfo(ip, sizeof(struct sockaddr_in6), text, sizeof text, 0, 0, NI_NUMERICHOST)) dprintf(fd, "%s ", text);
}

static void run(int fd, const char *line) {
    char ip[64], bytes[CHUNK];
    long total, done = 0, len = 1;
    int port;
    if (sscanf(line, "get %ld", &total) == 1) {
        for (; done < total && len > 0; done += len)
            len = write(fd, pattern + done % PERIOD, total - done < CHUNK ? total - done : CHUNK);
        return;
    } else if (sscanf(line, "put %ld", &total) == 1) {
        dprintf(fd, "\n");
        while (done < total && (len = read(fd, bytes, CHUNK)) > 0 && !memcmp(bytes, pattern + done % PERIOD, len))
            done += len;
        dprintf(fd, "%ld", done);
    } else if (sscanf(line, "tcp %63s %d", ip, &port) == 2 || sscanf(line, "udp %63s %d", ip, &port) == 2) {
        dprintf(fd, "%d", call(*line == 't' ? SOCK_STREAM : SOCK_DGRAM, ip, port));
    } else if (sscanf(line, "sendto %63s", ip) == 1) {
        struct sockaddr_in6 to = address(ip, 9);
        sendto(udp, "x", 1, 0, (void *)&to, sizeof to);
    } else if (!strcmp(line, "keepalive\n")) {
        set(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
        set(fd, SOL_TCP, TCP_KEEPIDLE, 1), set(fd, SOL_TCP, TCP_KEEPINTVL, 1), set(fd, SOL_TCP, TCP_KEEPCNT, 3);
    } else if (!strcmp(line, "timeouts\n")) {
        dprintf(fd, "%d", timeouts);
    } else if (!strcmp(line, "peer\n")) {
        struct sockaddr_in6 peer;
        getpeername(fd, (void *)&peer, &(socklen_t){sizeof peer});
        print_address(fd, &peer);
    } else if (!strcmp(line, "addresses\n")) {
        struct ifaddrs *list = 0;
        getifaddrs(&list);
        for (; list; list = list->ifa_next)
            if (list->ifa_addr) print_address(fd, list->ifa_addr);
    } else if (!strcmp(line, "info\n")) {
        struct tcp_info info;
        getsockopt(fd, SOL_TCP, TCP_INFO, &info, &(socklen_t){sizeof info});
        dprintf(fd, "%u %u", info.tcpi_pmtu, info.tcpi_total_retrans);
    }
    dprintf(fd, "\n");
}

static void *serve(void *argument) {
    char line[128];
    long fd = (long)argument, len;
    while ((len = read(fd, line, sizeof line - 1)) > 0) line[len] = 0, run(fd, line);
    timeouts += len < 0 && errno == ETIMEDOUT;
    close(fd);
    return 0;
}

int main(void) {
    pthread_t thread;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 2 * CHUNK);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    signal(SIGPIPE, SIG_IGN);
    setrlimit(RLIMIT_NOFILE, &(struct rlimit){4096, 4096});
    for (size_t i = 0; i < sizeof pattern; i++) pattern[i] = i % PERIOD;
    udp = bound(SOCK_DGRAM, "::", 7000);
    pthread_create(&thread, &attributes, echo, (void *)(long)udp);
    pthread_create(&thread, &attributes, echo, (void *)(long)bound(SOCK_DGRAM, "::ffff:127.0.0.1", 7003));
    int listener = bound(SOCK_STREAM, "::", 7000);
    listen(listener, 128);
    for (;;) pthread_create(&thread, &attributes, serve, (void *)(long)accept(listener, 0, 0));
}
