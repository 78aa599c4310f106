/* scaling NAME COUNT DIRECTORY: creates COUNT objects, and prints what an unrelated operation then costs, in microseconds.
   scaling echo PORT ADDRESS: returns every byte to its sender. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define OK(call) ({ __auto_type result_ = (call); if ((long)result_ == -1) { perror(#call); exit(1); } result_; })
#define PAGE 4096
#define MAX_PROCESSES 4096

static int count, listener, epoll, target, channels[MAX_PROCESSES];
static struct sockaddr_in address = {.sin_family = AF_INET};

static double now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

static int create_file(const char *directory, int index) {
    char path[64];
    sprintf(path, "%s/%032x", directory, index);
    return OK(open(path, O_RDWR | O_CREAT, 0600));
}

static pthread_t start_thread(void *(*body)(void *)) {
    pthread_t thread;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 64 << 10);
    OK(-!!pthread_create(&thread, &attributes, body, NULL));
    return thread;
}

static pid_t start_child(void) {
    pid_t child = OK(fork());
    if (!child) OK(prctl(PR_SET_PDEATHSIG, SIGKILL));
    return child;
}

static void start_listening(void) {
    listener = OK(socket(AF_INET, SOCK_STREAM, 0));
    OK(bind(listener, (void *)&address, sizeof address));
    OK(listen(listener, 4096));
    OK(getsockname(listener, (void *)&address, &(socklen_t){sizeof address}));
}

/* A reset leaves no socket in TIME_WAIT. */
static int connect_client(void) {
    int client = OK(socket(AF_INET, SOCK_STREAM, 0));
    OK(setsockopt(client, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger)));
    OK(connect(client, (void *)&address, sizeof address));
    return client;
}

static void add_server(int index) {
    int pair[2];
    OK(socketpair(AF_UNIX, SOCK_STREAM, 0, pair));
    if (!start_child()) {
        for (char byte; read(pair[1], &byte, 1) == 1;) OK(write(pair[1], &byte, 1));
        _exit(0);
    }
    close(pair[1]);
    channels[index] = pair[0];
}

static void request_next_server(void) {
    static int next;
    char byte = 0;
    next = (next + 1) % count;
    OK(write(channels[next], &byte, 1));
    OK(read(channels[next], &byte, 1));
}

static void add_idle_process(int index) {
    if (!start_child()) pause();
}

static void fork_and_wait(void) {
    pid_t child = OK(fork());
    if (!child) _exit(0);
    OK(waitpid(child, NULL, 0));
}

static void *sleep_for_ever(void *unused) {
    for (int word = 0;;) syscall(SYS_futex, &word, FUTEX_WAIT_PRIVATE, 0, NULL);
    return NULL;
}

static void *do_nothing(void *unused) { return NULL; }
static void add_thread(int index) { start_thread(sleep_for_ever); }
static void start_and_join(void) { pthread_join(start_thread(do_nothing), NULL); }

static void *accept_for_ever(void *unused) {
    for (;;) close(accept(listener, NULL, NULL));
    return NULL;
}

static void add_waiter(int index) { start_thread(accept_for_ever); }

static void connect_and_read(void) {
    int client = connect_client();
    OK(read(client, &(char){0}, 1));
    close(client);
}

static void add_descriptor(int index) { OK(eventfd(0, 0)); }
static void open_and_close(void) { close(OK(open("target", O_RDONLY))); }

static void add_connection(int index) {
    connect_client();
    OK(accept(listener, NULL, NULL));
}

static void connect_and_accept(void) {
    int client = connect_client(), server = OK(accept(listener, NULL, NULL));
    close(client);
    close(server);
}

/* Neighbors with different protections do not merge. */
static void add_mapping(int index) { OK(mmap(NULL, PAGE, index % 2 * PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)); }

static void map_and_unmap(void) {
    char *pages = OK(mmap(NULL, 16 * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
    *pages = 1;
    OK(munmap(pages, 16 * PAGE));
}

static void add_mapped_file(int index) {
    int file = OK(memfd_create("buffer", 0));
    OK(ftruncate(file, PAGE));
    OK(mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
    close(file);
}

static int start_timer(void) {
    int timer = OK(timerfd_create(CLOCK_MONOTONIC, 0));
    OK(timerfd_settime(timer, 0, &(struct itimerspec){.it_value = {3600}}, NULL));
    return timer;
}

static void add_timer(int index) { start_timer(); }
static void start_and_close_timer(void) { close(start_timer()); }
static void set_lock(int file, short type) { OK(fcntl(file, F_SETLK, &(struct flock){.l_type = type, .l_len = 1})); }
static void add_lock(int index) { set_lock(create_file("other", index), F_WRLCK); }

static void lock_and_unlock(void) {
    set_lock(target, F_WRLCK);
    set_lock(target, F_UNLCK);
}

static int watch_event(void) {
    int event = OK(eventfd(0, 0));
    OK(epoll_ctl(epoll, EPOLL_CTL_ADD, event, &(struct epoll_event){.events = EPOLLIN}));
    return event;
}

static void add_epoll_watch(int index) { watch_event(); }

static void signal_and_wait(void) {
    int event = watch_event();
    OK(eventfd_write(event, 1));
    OK(epoll_wait(epoll, &(struct epoll_event){0}, 1, -1));
    close(event);
}

static void add_inotify_watch(int index) {
    static int inotify;
    char path[64];
    if (!inotify) inotify = OK(inotify_init());
    close(create_file("other", index));
    sprintf(path, "other/%032x", index);
    OK(inotify_add_watch(inotify, path, IN_MODIFY));
}

static void write_target(void) { OK(pwrite(target, "x", 1, 0)); }
static void add_file(int index) { close(create_file("other", index)); }
static void add_entry(int index) { close(create_file(".", index)); }

static void create_and_delete(void) {
    close(OK(open("new", O_WRONLY | O_CREAT, 0600)));
    OK(unlink("new"));
}

static const struct { const char *name; void (*add)(int index); void (*operation)(void); } DIMENSIONS[] = {
    {"busy-processes", add_server, request_next_server},
    {"idle-processes", add_idle_process, fork_and_wait},
    {"threads", add_thread, start_and_join},
    {"waiters", add_waiter, connect_and_read},
    {"descriptors", add_descriptor, open_and_close},
    {"connections", add_connection, connect_and_accept},
    {"mappings", add_mapping, map_and_unmap},
    {"mapped-files", add_mapped_file, open_and_close},
    {"timers", add_timer, start_and_close_timer},
    {"locks", add_lock, lock_and_unlock},
    {"epoll-watches", add_epoll_watch, signal_and_wait},
    {"inotify-watches", add_inotify_watch, write_target},
    {"files", add_file, create_and_delete},
    {"entries", add_entry, create_and_delete},
};

/* Returns the mean cost in the fastest of the periods of 20 ms within `seconds`. Other work on the host only adds time. */
static double measure(void (*operation)(void), double seconds, int min_calls) {
    double best = 1e18, end = now_us() + seconds * 1e6;
    for (double start = now_us(); start < end; start = now_us()) {
        long calls = 0;
        do {
            for (int i = 0; i < 16; i++) operation();
            calls += 16;
        } while (calls < min_calls || now_us() < start + 20e3);
        double cost = (now_us() - start) / calls;
        if (cost < best) best = cost;
    }
    return best;
}

static void echo(void) {
    OK(epoll_ctl(epoll, EPOLL_CTL_ADD, listener, &(struct epoll_event){EPOLLIN, {.fd = listener}}));
    for (struct epoll_event event; epoll_wait(epoll, &event, 1, -1) == 1;) {
        char byte;
        if (event.data.fd == listener) {
            int client = OK(accept(listener, NULL, NULL));
            OK(epoll_ctl(epoll, EPOLL_CTL_ADD, client, &(struct epoll_event){EPOLLIN, {.fd = client}}));
        } else if (read(event.data.fd, &byte, 1) != 1 || write(event.data.fd, &byte, 1) != 1) {
            close(event.data.fd);
        }
    }
}

int main(int argc, char **argv) {
    struct rlimit limit;
    if (argc != 4) return 2;
    OK(getrlimit(RLIMIT_NOFILE, &limit));
    OK(setrlimit(RLIMIT_NOFILE, &(struct rlimit){limit.rlim_max, limit.rlim_max}));
    int is_echo = !strcmp(argv[1], "echo");
    address.sin_addr.s_addr = inet_addr(is_echo ? argv[3] : "127.0.0.1");
    address.sin_port = is_echo ? htons(atoi(argv[2])) : 0;
    start_listening();
    epoll = OK(epoll_create1(0));
    if (is_echo) echo();
    count = atoi(argv[2]);
    OK(chdir(argv[3]));
    OK(mkdir("other", 0700));
    target = OK(open("target", O_RDWR | O_CREAT, 0600));
    for (size_t i = 0; i < sizeof DIMENSIONS / sizeof *DIMENSIONS; i++) {
        if (strcmp(DIMENSIONS[i].name, argv[1])) continue;
        int is_busy = DIMENSIONS[i].add == add_server;
        if (is_busy && count > MAX_PROCESSES) return 2;
        for (int index = 0; index < count; index++) DIMENSIONS[i].add(index);
        /* Pollux starts a worker for each process, which takes some milliseconds. */
        double seconds = 0.5 + (is_busy || DIMENSIONS[i].add == add_idle_process ? count * 0.02 : 0);
        printf("%.3f\n", measure(DIMENSIONS[i].operation, seconds, is_busy ? count : 0));
        return 0;
    }
    return 2;
}
