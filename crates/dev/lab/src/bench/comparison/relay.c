// The least that a published port and a backup can cost: relays port 8001 of the loopback interface to port 8000.
//
// With an argument, the requests also go to a second process, and each response waits until that has acknowledged all
// that came before. Nothing is encrypted or replayed.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { MAX_FDS = 4096, MAX_EVENTS = 64, BUFFER_BYTES = 64 << 10 };

// A response that may leave when the second process has received `position` bytes.
struct held {
    struct held *next;
    long position, len;
    int fd;
    char bytes[];
};

static int poller, peers[MAX_FDS], is_server[MAX_FDS];
static struct held *first, **last = &first;
static char buffer[BUFFER_BYTES], log_bytes[MAX_EVENTS * BUFFER_BYTES];

static struct sockaddr_in address_of(int port) {
    return (struct sockaddr_in){AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}};
}

static int listen_on(int port) {
    struct sockaddr_in address = address_of(port);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(fd, (void *)&address, sizeof address) || listen(fd, 128)) exit(1);
    return fd;
}

// Reading from the socket fails if nothing listens on the port.
static int connect_to(int port) {
    struct sockaddr_in address = address_of(port);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    connect(fd, (void *)&address, sizeof address);
    return fd;
}

static int watch(int fd) {
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (fd >= MAX_FDS || epoll_ctl(poller, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLIN, {.fd = fd}})) exit(1);
    return fd;
}

// Starts the second process, and returns the connection to it.
static int start_backup(void) {
    int listener = listen_on(8002);
    if (fork()) return watch(connect_to(8002));
    int link = accept(listener, NULL, NULL);
    setsockopt(link, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    for (long position = 0, len; (len = read(link, buffer, sizeof buffer)) > 0;) {
        position += len;
        send(link, &position, sizeof position, MSG_NOSIGNAL);
    }
    exit(0);
}

// Without bytes, the connection is closed when its turn comes.
static void hold(int fd, long position, long len) {
    struct held *held = malloc(sizeof *held + len);
    *held = (struct held){NULL, position, len, fd};
    memcpy(held->bytes, buffer, len);
    *last = held;
    last = &held->next;
}

static void release(long position) {
    while (first && first->position <= position) {
        struct held *held = first;
        if (held->len > 0)
            send(held->fd, held->bytes, held->len, MSG_NOSIGNAL);
        else
            close(held->fd);
        first = held->next;
        free(held);
    }
    if (!first) last = &first;
}

int main(int argc, char **argv) {
    poller = epoll_create1(0);
    int link = argc > 1 ? start_backup() : -1, listener = watch(listen_on(8001));
    for (long sent = 0;;) {
        struct epoll_event events[MAX_EVENTS];
        long logged = 0, needs_ack = 0;
        for (int i = 0, count = epoll_wait(poller, events, MAX_EVENTS, -1); i < count; i++) {
            int fd = events[i].data.fd;
            if (fd == listener) {
                int client = watch(accept(listener, NULL, NULL)), server = watch(connect_to(8000));
                peers[client] = server, is_server[client] = 0;
                peers[server] = client, is_server[server] = 1;
                continue;
            }
            long len = recv(fd, buffer, sizeof buffer, MSG_DONTWAIT);
            if (fd == link) {
                if (len < (long)sizeof(long)) return 1;
                release(((long *)buffer)[len / sizeof(long) - 1]);
            } else if (len <= 0 && !is_server[fd]) {
                // The server's side then closes both.
                epoll_ctl(poller, EPOLL_CTL_DEL, fd, NULL);
                shutdown(peers[fd], SHUT_WR);
            } else if (len <= 0) {
                epoll_ctl(poller, EPOLL_CTL_DEL, peers[fd], NULL);
                epoll_ctl(poller, EPOLL_CTL_DEL, fd, NULL);
                hold(peers[fd], sent + logged + 1, 0);
                hold(fd, sent + logged + 1, 0);
                needs_ack = 1;
            } else if (link >= 0 && is_server[fd]) {
                hold(peers[fd], sent + logged + 1, len);
                needs_ack = 1;
            } else {
                send(peers[fd], buffer, len, MSG_NOSIGNAL);
                if (link >= 0 && logged + len < (long)sizeof log_bytes) memcpy(log_bytes + logged, buffer, len), logged += len;
            }
        }
        if (link < 0)
            release(1);
        else if (logged + needs_ack > 0)
            sent += send(link, log_bytes, logged + needs_ack, MSG_NOSIGNAL);
    }
}
