/* The guest of the network tests. It serves port 7000 with a process for each connection, and responds to lines:
 *
 *   count        the number of these requests on this connection
 *   name         the host name
 *   call HOST    the response of HOST to `count`, over one connection that the first call opens; or "lost"
 *   wait         "waiting"; and then "lost", when that connection ends
 *   other        the same line
 *
 * It also accepts connections on port 7001, and leaves them idle. */
#include <netdb.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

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

static void serve(int client)
{
    FILE *lines = fdopen(client, "r");
    char line[256], text[64];
    int count = 0, peer = -1;
    while (fgets(line, sizeof line, lines)) {
        if (!strcmp(line, "count\n")) {
            dprintf(client, "%d\n", ++count);
        } else if (!strcmp(line, "name\n") && !gethostname(text, sizeof text)) {
            dprintf(client, "%s\n", text);
        } else if (sscanf(line, "call %63s", text) == 1) {
            peer = peer < 0 ? connect_to(text) : peer;
            int length = dprintf(peer, "count\n") < 0 ? -1 : read(peer, text, sizeof text);
            dprintf(client, "%.*s", length > 0 ? length : 5, length > 0 ? text : "lost\n");
        } else if (!strcmp(line, "wait\n")) {
            dprintf(client, "waiting\n");
            dprintf(client, read(peer, text, sizeof text) > 0 ? "data\n" : "lost\n");
        } else {
            dprintf(client, "%s", line);
        }
    }
    _exit(0);
}

int main(void)
{
    signal(SIGCHLD, SIG_IGN);
    signal(SIGPIPE, SIG_IGN);
    if (!fork()) {
        setrlimit(RLIMIT_NOFILE, &(struct rlimit){ 65536, 65536 });
        for (int idle = listen_on(7001);;)
            accept(idle, 0, 0);
    }
    for (int listener = listen_on(7000);;) {
        int client = accept(listener, 0, 0);
        if (client >= 0 && !fork())
            serve(client);
        close(client);
    }
}
