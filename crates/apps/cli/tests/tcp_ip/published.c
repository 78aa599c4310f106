/* An echo server on port 7000, with the backlog in its argument. After a client's end of file, it sends "E". These bytes
 * are commands, and are echoed when they have succeeded:
 *
 *   P  is echoed first; then the server pauses for 7 s
 *   T  connects to a dead neighbor, and expects the send timeout to end that
 *   C  followed by a port in network byte order: connects to that port of the host
 */
#include <arpa/inet.h>
#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/resource.h>
#include <unistd.h>

/* Returns 0, or the error number. */
static int connect_to(const char *ip, in_port_t port, long timeout_us)
{
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &(struct timeval){ 0, timeout_us }, sizeof(struct timeval));
    return connect(fd, (void *)&(struct sockaddr_in){ AF_INET, port, { inet_addr(ip) } }, 16) ? errno : 0;
}

static void serve(int client)
{
    char byte = 'E';
    in_port_t port;
    int has_ended = read(client, &byte, 1) < 1;
    if (byte == 'T' && connect_to("10.0.2.99", htons(80), 100000) != EINPROGRESS)
        byte = '!';
    if (byte == 'C' && (recv(client, &port, 2, MSG_WAITALL) != 2 || connect_to("10.0.2.2", port, 0)))
        byte = '!';
    if (write(client, &byte, 1) < 1 || has_ended)
        close(client);
    if (byte == 'P')
        sleep(7);
}

int main(int count, char **args)
{
    int listener = socket(AF_INET, SOCK_STREAM, 0), poller = epoll_create(1);
    signal(SIGPIPE, SIG_IGN);
    if (setrlimit(RLIMIT_NOFILE, &(struct rlimit){ 16384, 16384 })
        || bind(listener, (void *)&(struct sockaddr_in){ AF_INET, htons(7000) }, 16) || listen(listener, atoi(args[1])))
        return 1;
    for (int fd = listener; fd >= 0; fd = accept(listener, 0, 0)) {
        struct epoll_event event = { EPOLLIN, { .fd = fd } };
        epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event);
        while (epoll_wait(poller, &event, 1, -1) == 1 && event.data.fd != listener)
            serve(event.data.fd);
    }
    return 2;
}
