// Pseudo-terminals.
#include "test.h"
#include <sys/ioctl.h>
#include <termios.h>

TEST(settings_and_window_size_take_effect) {
    int master = OK(posix_openpt(O_RDWR | O_NOCTTY));
    OK(unlockpt(master));
    int slave = OK(open(ptsname(master), O_RDWR | O_NOCTTY));
    struct termios settings;
    OK(tcgetattr(slave, &settings));
    settings.c_cc[VEOL2] = ';';
    OK(tcsetattr(slave, TCSANOW, &settings));
    OK(write(master, "ab;c\n", 5));
    EQUAL(read(slave, (char[8]){0}, 8), 3);
    struct winsize size = {30, 100};
    OK(ioctl(master, TIOCSWINSZ, &size));
    size.ws_col = 0;
    OK(ioctl(slave, TIOCGWINSZ, &size));
    EQUAL(size.ws_col, 100);
}

static int master, slave;

// Opens a pseudo-terminal, sets and clears local flags, and sets `VMIN` and `VTIME`.
static void open_terminal(tcflag_t set, tcflag_t clear, int min, int time) {
    master = OK(posix_openpt(O_RDWR | O_NOCTTY));
    OK(unlockpt(master));
    slave = OK(open(ptsname(master), O_RDWR | O_NOCTTY));
    struct termios settings;
    OK(tcgetattr(slave, &settings));
    settings.c_lflag = (settings.c_lflag | set) & ~clear;
    settings.c_cc[VMIN] = min;
    settings.c_cc[VTIME] = time;
    OK(tcsetattr(slave, TCSANOW, &settings));
}

// Linux passes data between the two ends asynchronously, and possibly in parts.
static void expect_text(int fd, const char *expected) {
    char text[64] = {0};
    for (size_t len = 0; len < strlen(expected);) len += OK(read(fd, text + len, strlen(expected) - len));
    if (strcmp(text, expected)) FAIL("read \"%s\", not \"%s\"", text, expected);
}

static void type(const char *text) { OK(write(master, text, strlen(text))); }

TEST(lnext_quotes_a_special_character) {
    open_terminal(0, 0, 1, 0);
    type("a\x16\x03\x16\nb\n");
    EQUAL(read(slave, (char[8]){0}, 8), 5);
    expect_text(master, "a^\b^C^\b^Jb\r\n");
}

TEST(reprint_echoes_the_line_again) {
    open_terminal(0, 0, 1, 0);
    type("ab\x12" "c\n");
    expect_text(slave, "abc\n");
    expect_text(master, "ab^R\r\nabc\r\n");
}

static void read_three_bytes(void) { EQUAL(read(slave, (char[8]){0}, 8), 3); }

TEST(read_waits_for_vmin_bytes) {
    open_terminal(0, ICANON, 3, 0);
    type("ab");
    expect_text(master, "ab");
    EQUAL(poll(&(struct pollfd){slave, POLLIN}, 1, 0), 0);
    pthread_t reader = start_blocked_thread(read_three_bytes);
    type("c");
    pthread_join(reader, NULL);
    // A smaller buffer lowers the minimum.
    type("d");
    EQUAL(read(slave, (char[1]){0}, 1), 1);
}

TEST(vtime_ends_a_short_read) {
    open_terminal(0, ICANON, 3, 1);
    type("a");
    long start = monotonic_ms();
    EQUAL(read(slave, (char[8]){0}, 8), 1);
    ASSERT(monotonic_ms() - start >= 80);
    open_terminal(0, ICANON, 0, 1);
    EQUAL(read(slave, (char[8]){0}, 8), 0);
}

static void expect_status(int status) {
    struct pollfd entry = {master, POLLPRI};
    char packet[8];
    EQUAL(poll(&entry, 1, -1), 1);
    EQUAL(read(master, packet, sizeof packet), 1);
    EQUAL(packet[0], status);
    EQUAL(poll(&entry, 1, 0), 0);
}

TEST(packet_mode_reports_flushes_and_flow_control) {
    open_terminal(0, 0, 1, 0);
    int is_on = 0;
    char packet[8];
    FAILS(ioctl(slave, TIOCPKT, &(int){1}), ENOTTY);
    OK(ioctl(master, TIOCPKT, &(int){1}));
    OK(ioctl(master, TIOCGPKT, &is_on));
    EQUAL(is_on, 1);
    OK(write(slave, "x", 1));
    EQUAL(read(master, packet, sizeof packet), 2);
    ASSERT(packet[0] == TIOCPKT_DATA && packet[1] == 'x');
    OK(tcflush(slave, TCIOFLUSH));
    expect_status(TIOCPKT_FLUSHREAD | TIOCPKT_FLUSHWRITE);
    OK(tcflow(slave, TCOOFF));
    expect_status(TIOCPKT_STOP);
    OK(tcflow(slave, TCOON));
    expect_status(TIOCPKT_START);
    struct termios settings;
    OK(tcgetattr(slave, &settings));
    settings.c_iflag &= ~IXON;
    OK(tcsetattr(slave, TCSANOW, &settings));
    expect_status(TIOCPKT_NOSTOP);
}

// Expects `use` to stop a background job with `SIGTTOU`, and to succeed once the job is in the foreground.
static void expect_sigttou(void (*use)(void)) {
    int status;
    pid_t job = CHILD(OK(setpgid(0, 0)); signal(SIGTTOU, SIG_DFL); use());
    OK(waitpid(job, &status, WUNTRACED));
    ASSERT(WIFSTOPPED(status) && WSTOPSIG(status) == SIGTTOU);
    OK(tcsetpgrp(slave, job));
    OK(kill(job, SIGCONT));
    EQUAL(wait_status(job), 0);
    // This process is now in the background itself, but ignores the signal.
    OK(tcsetpgrp(slave, getpgrp()));
}

static void write_to_terminal(void) { EQUAL(write(slave, "x", 1), 1); }
static void flush_terminal(void) { OK(tcflush(slave, TCIFLUSH)); }
static void take_terminal(void) { OK(tcsetpgrp(slave, getpgrp())); }

TEST(background_job_gets_sigttou) {
    open_terminal(TOSTOP, 0, 1, 0);
    EQUAL(wait_status(CHILD(
        OK(setsid());
        OK(ioctl(slave, TIOCSCTTY, 0));
        signal(SIGTTOU, SIG_IGN);
        expect_sigttou(write_to_terminal);
        expect_sigttou(flush_terminal);
        expect_sigttou(take_terminal))), 0);
}
