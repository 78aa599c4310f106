/* Creates state that points into the library OS's program, prints "ready", waits for a line, and checks that state. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char *const FILES[] = {
    "/proc/cpuinfo",
    "/proc/self/maps",
    "/proc/sys/kernel/osrelease",
    "/sys/class/net/lo/mtu",
    "/sys/devices/system/cpu/cpu0/topology/core_cpus",
    "/sys/devices/system/cpu/cpu0/cache/index0/size",
    "/program",
    "/work/file",
};
#define COUNT (sizeof FILES / sizeof *FILES)

static void read_files(char texts[COUNT][8192])
{
    for (size_t index = 0; index < COUNT; index++) {
        int fd = open(FILES[index], O_RDONLY);
        /* The host's CPU may describe no cache. */
        assert(fd < 0 ? strstr(FILES[index], "cache") != NULL : read(fd, texts[index], 8192) > 1);
        close(fd);
    }
}

static long add_filter(int flags)
{
    struct sock_filter allow = BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &(struct sock_fprog){ 1, &allow });
}

static void *wait_forever(void *unused)
{
    pause();
    return unused;
}

int main(void)
{
    static char before[COUNT][8192], after[COUNT][8192];
    pthread_t thread;
    char line[8];
    assert(!prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) && !add_filter(0));
    assert(!pthread_create(&thread, NULL, wait_forever, NULL));
    assert(write(creat("/work/file", 0600), "content", 7) == 7);
    read_files(before);
    assert(write(1, "ready\n", 6) == 6 && read(0, line, sizeof line) > 0);
    read_files(after);
    assert(!memcmp(before, after, sizeof before));
    /* This needs both threads to still have the same filter. */
    assert(!add_filter(SECCOMP_FILTER_FLAG_TSYNC));
    return 0;
}
