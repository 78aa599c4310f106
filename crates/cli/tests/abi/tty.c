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
