// A small test framework. `TEST(name) { ... }` defines a test, which runs as root in its own process and in an empty
// directory. `POLLUX_TEST` defines one that does not run on the host's kernel. An argument selects tests by prefix.
// A test whose name starts with `after_exec` runs only when another test executes it.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define MIB (1L << 20)
// An unprivileged user and group.
#define USER 4242
// Only a failing test takes this long.
#define TIMEOUT_S 300

static struct { const char *name; void (*run)(void); int needs_pollux; } tests[256];
static int test_count;

#define DEFINE_TEST(name, needs_pollux) \
    static void test_##name(void); \
    __attribute__((constructor)) static void add_##name(void) { \
        tests[test_count++] = (__typeof__(tests[0])){#name, test_##name, needs_pollux}; \
    } \
    static void test_##name(void)
#define TEST(name) DEFINE_TEST(name, 0)
#define POLLUX_TEST(name) DEFINE_TEST(name, 1)

#define FAIL(format, ...) (dprintf(2, "line %d: " format "\n", __LINE__, ##__VA_ARGS__), _exit(1))
#define ASSERT(condition) ((condition) ? (void)0 : FAIL("%s is false", #condition))
// Returns the result of a call, which must not be -1.
#define OK(call) ({ __auto_type result_ = (call); if ((long)result_ == -1) FAIL("%s: %m", #call); result_; })
#define BETWEEN(value, low, high) ({ \
    long value_ = (long)(value); \
    if (value_ < (long)(low) || value_ > (long)(high)) FAIL("%s is %ld (errno: %m)", #value, value_); })
#define EQUAL(value, expected) ({ long expected_ = (long)(expected); BETWEEN(value, expected_, expected_); })
#define FAILS(call, error) ({ \
    errno = 0; \
    long result_ = (long)(call); \
    if (result_ != -1 || errno != (error)) FAIL("%s returned %ld (%m), not %s", #call, result_, #error); })

// Runs the statements in a child process, and returns its PID.
#define CHILD(...) ({ pid_t child_ = OK(fork()); if (!child_) { __VA_ARGS__; _exit(0); } child_; })

static inline int wait_status(pid_t child) {
    int status;
    OK(waitpid(child, &status, 0));
    return status;
}

static inline long monotonic_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

// Returns a file's text, which is valid until the thread's next call.
static inline char *read_text(const char *path) {
    static __thread char text[1 << 16];
    int fd = OK(open(path, O_RDONLY));
    long len = 0, count;
    while ((count = OK(read(fd, text + len, sizeof text - 1 - len))) > 0) len += count;
    close(fd);
    text[len] = 0;
    return text;
}

// Returns the number that follows `label` in a file.
static inline long read_number(const char *path, const char *label) {
    char *at = strstr(read_text(path), label);
    if (!at) FAIL("%s lacks %s", path, label);
    return strtol(at + strlen(label), NULL, 10);
}

// Creates a file with mode 0644, and returns a descriptor for reading and writing.
static inline int create_file(const char *path, const char *text) {
    int fd = OK(open(path, O_RDWR | O_CREAT | O_EXCL, 0644));
    OK(write(fd, text, strlen(text)));
    return fd;
}

static inline void become_user(void) {
    OK(setresgid(USER, USER, USER));
    OK(setresuid(USER, USER, USER));
}

// Waits until a process or thread sleeps in a syscall.
static inline void wait_until_blocked(pid_t id) {
    char path[64];
    sprintf(path, "/proc/%d/task/%d/status", id, id);
    if (access(path, F_OK)) sprintf(path, "/proc/self/task/%d/status", id);
    while (!strstr(read_text(path), "State:\tS")) usleep(1000);
}

static _Atomic pid_t started_thread;

static inline void *thread_main(void *function) {
    started_thread = gettid();
    ((void (*)(void))function)();
    return NULL;
}

// Starts a thread, and waits until it blocks.
static inline pthread_t start_blocked_thread(void (*function)(void)) {
    pthread_t thread;
    started_thread = 0;
    EQUAL(pthread_create(&thread, NULL, thread_main, function), 0);
    while (!started_thread) usleep(1000);
    wait_until_blocked(started_thread);
    return thread;
}

// Returns the wait status of a test. Kills the test and its children when it ends or times out.
static int run_test(void (*run)(void)) {
    char directory[] = "/tmp/test-XXXXXX";
    ASSERT(mkdtemp(directory) && !chmod(directory, 0777));
    pid_t child = CHILD(OK(setpgid(0, 0)); OK(chdir(directory)); run());
    int status = -1;
    for (long end = monotonic_ms() + TIMEOUT_S * 1000; !waitpid(child, &status, WNOHANG) && monotonic_ms() < end;)
        usleep(2000);
    kill(-child, SIGKILL);
    return status;
}

int main(int argc, char **argv) {
    struct utsname system;
    int is_pollux = !uname(&system) && strstr(system.release, "pollux"), failures = 0;
    // A test executes this program as `test --run NAME` to run the test `NAME` in a new program.
    int runs_one = argc > 2 && !strcmp(argv[1], "--run");
    for (int i = 0; i < test_count; i++) {
        if (runs_one && !strcmp(tests[i].name, argv[2])) return tests[i].run(), 0;
        if (argc > 1 ? strncmp(tests[i].name, argv[1], strlen(argv[1])) : !strncmp(tests[i].name, "after_exec", 10))
            continue;
        int status = tests[i].needs_pollux && !is_pollux ? 0 : run_test(tests[i].run);
        if (status) failures++, dprintf(2, "FAILED %s (wait status %#x)\n", tests[i].name, status);
    }
    return failures || runs_one || puts("all passed") < 0;
}
