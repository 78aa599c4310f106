/* The guest of the cluster tests. It serves port 7000 with a process for each connection, and responds to lines:
 *
 *   count        the number of these requests on this connection
 *   name         the host name
 *   peer         the client's IP address
 *   call HOST    the response of HOST to `count`, over one connection that the first call opens; or "lost"
 *   wait         "waiting"; and then "lost", when that connection ends
 *   dial IP PORT "ok" if a TCP connection opens within a second, or "lost"
 *   send IP PORT "sent", after a UDP datagram with the host name
 *   add          the number of these requests ever, which is on the volume /data before the response
 *   copy N       the N bytes that follow, at most 1 MiB, in one write
 *   tick         "tick", now and every 100 ms until the connection ends
 *   env NAME     an environment variable
 *   cat FILE     the first line of a file, or "none"
 *   exit, crash  nothing; the workload ends with status 0, or by SIGSEGV
 *   fail         "failing"; from now on all three kinds of health check fail
 *   GET ...      an HTTP response
 *   other        the same line
 *
 * It also accepts connections on port 7001, and leaves them idle. SIGTERM and SIGINT write their number to /data/stop
 * and end it. With an argument, the program is a health check. It crashes after CRASH_AFTER seconds if that is set. */
#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

static pid_t main_pid, idle_pid;

static int append(const char *path, const char *text)
{
    int fd = open(path, O_WRONLY | O_CREAT | O_APPEND, 0600);
    int size = dprintf(fd, "%s", text) < 0 || fsync(fd) ? -1 : lseek(fd, 0, SEEK_CUR);
    close(fd);
    return size;
}

static void on_signal(int number)
{
    if (number == SIGUSR2 || number == SIGALRM) {
        dprintf(1, "crashing\n");
        *(volatile int *)0 = 0;
    }
    if (number != SIGUSR1)
        append("/data/stop", number == SIGINT ? "2 " : "15 ");
    _exit(0);
}

static int listen_on(int port)
{
    struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(port) };
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(fd, (void *)&address, sizeof address) || listen(fd, 4096))
        _exit(1);
    return fd;
}

static int connect_to(const char *host)
{
    struct addrinfo hints = { .ai_socktype = SOCK_STREAM }, *found;
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    return getaddrinfo(host, "7000", &hints, &found) || connect(fd, found->ai_addr, found->ai_addrlen) ? -1 : fd;
}

static const char *reach(int type, const char *ip, int port)
{
    struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(port), .sin_addr = { inet_addr(ip) } };
    struct pollfd peer = { .fd = socket(AF_INET, type | SOCK_NONBLOCK, 0), .events = POLLOUT };
    const char *result = "sent";
    char name[64];
    connect(peer.fd, (void *)&address, sizeof address);
    if (type == SOCK_STREAM)
        result = poll(&peer, 1, 1000) == 1 && peer.revents == POLLOUT ? "ok" : "lost";
    else if (!gethostname(name, sizeof name))
        dprintf(peer.fd, "%s", name);
    close(peer.fd);
    return result;
}

static void serve(int client)
{
    FILE *lines = fdopen(client, "r");
    char line[256], text[64];
    static char bulk[1 << 20];
    int count = 0, peer = -1, size;
    while (fgets(line, sizeof line, lines)) {
        if (!strcmp(line, "count\n")) {
            dprintf(client, "%d\n", ++count);
        } else if (!strcmp(line, "name\n") && !gethostname(text, sizeof text)) {
            dprintf(client, "%s\n", text);
        } else if (!strcmp(line, "peer\n")) {
            struct sockaddr_in address;
            getpeername(client, (void *)&address, &(socklen_t){ sizeof address });
            dprintf(client, "%s\n", inet_ntoa(address.sin_addr));
        } else if (sscanf(line, "call %63s", text) == 1) {
            peer = peer < 0 ? connect_to(text) : peer;
            int length = dprintf(peer, "count\n") < 0 ? -1 : read(peer, text, sizeof text);
            dprintf(client, "%.*s", length > 0 ? length : 5, length > 0 ? text : "lost\n");
        } else if (sscanf(line, "dial %63s %d", text, &size) == 2) {
            dprintf(client, "%s\n", reach(SOCK_STREAM, text, size));
        } else if (sscanf(line, "send %63s %d", text, &size) == 2) {
            dprintf(client, "%s\n", reach(SOCK_DGRAM, text, size));
        } else if (!strcmp(line, "wait\n")) {
            dprintf(client, "waiting\n");
            dprintf(client, read(peer, text, sizeof text) > 0 ? "data\n" : "lost\n");
        } else if (!strcmp(line, "add\n")) {
            dprintf(client, "%d\n", append("/data/n", "."));
        } else if (sscanf(line, "copy %d", &size) == 1) {
            if (write(client, bulk, fread(bulk, 1, size, lines)) != size)
                _exit(1);
        } else if (!strcmp(line, "tick\n")) {
            if (!fork()) {
                while (dprintf(client, "tick\n") > 0)
                    usleep(100000);
                _exit(0);
            }
        } else if (sscanf(line, "env %63s", text) == 1) {
            dprintf(client, "%s\n", getenv(text) ?: "none");
        } else if (sscanf(line, "cat %63s", text) == 1) {
            FILE *file = fopen(text, "r");
            dprintf(client, "%s\n", file && fscanf(file, "%63[^\n]", text) == 1 ? text : "none");
        } else if (!strcmp(line, "exit\n") || !strcmp(line, "crash\n")) {
            kill(main_pid, line[0] == 'e' ? SIGUSR1 : SIGUSR2);
        } else if (!strcmp(line, "fail\n")) {
            dprintf(client, append("/failing", ".") > 0 && !kill(idle_pid, SIGKILL) ? "failing\n" : "error\n");
        } else if (!strncmp(line, "GET ", 4)) {
            dprintf(client, "HTTP/1.0 %d\r\n\r\n", access("/failing", F_OK) ? 200 : 503);
        } else {
            dprintf(client, "%s", line);
        }
    }
    _exit(0);
}

int main(int argc, char **argv)
{
    if (argc > 1)
        return !access("/failing", F_OK);
    main_pid = getpid();
    signal(SIGCHLD, SIG_IGN);
    signal(SIGPIPE, SIG_IGN);
    if (!(idle_pid = fork())) {
        setrlimit(RLIMIT_NOFILE, &(struct rlimit){ 65536, 65536 });
        for (int idle = listen_on(7001);;)
            accept(idle, 0, 0);
    }
    for (const int *number = (int[]){ SIGTERM, SIGINT, SIGUSR1, SIGUSR2, SIGALRM, 0 }; *number; number++)
        signal(*number, on_signal);
    alarm(atoi(getenv("CRASH_AFTER") ?: "0"));
    dprintf(1, "started\n");
    for (int listener = listen_on(7000);;) {
        int client = accept(listener, 0, 0);
        if (client >= 0 && !fork())
            serve(client);
        close(client);
    }
}
