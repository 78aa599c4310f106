// Files in /proc that monitors, readiness checks and start scripts read.
#include "test.h"
#include <cpuid.h>
#include <netinet/in.h>

TEST(mem_reads_and_writes_a_child) {
    static volatile int value = 1;
    int ends[2], found = 0;
    char path[64];
    OK(pipe(ends));
    pid_t child = CHILD(OK(read(ends[0], path, 1)); EQUAL(value, 2));
    sprintf(path, "/proc/%d/mem", child);
    int fd = OK(open(path, O_RDWR));
    EQUAL(pread(fd, &found, sizeof found, (off_t)&value), sizeof found);
    EQUAL(found++, 1);
    EQUAL(pwrite(fd, &found, sizeof found, (off_t)&value), sizeof found);
    FAILS(pread(fd, &found, sizeof found, 0), EIO);
    EQUAL(wait_status(CHILD(become_user(); FAILS(open(path, O_RDONLY), EACCES))), 0);
    OK(write(ends[1], "x", 1));
    EQUAL(wait_status(child), 0);
    EQUAL(value, 1);
    EQUAL(pread(fd, &found, sizeof found, (off_t)&value), 0);
}

TEST(io_counts_written_bytes) {
    if (access("/proc/self/io", F_OK) && !strstr(read_text("/proc/version"), "pollux")) return;
    long bytes = read_number("/proc/self/io", "wchar:"), calls = read_number("/proc/self/io", "syscw:");
    create_file("file", "12345");
    EQUAL(read_number("/proc/self/io", "wchar:"), bytes + 5);
    EQUAL(read_number("/proc/thread-self/io", "syscw:"), calls + 1);
}

TEST(a_namespace_link_names_its_inode) {
    char path[64], target[64] = "", expected[64];
    struct stat own, parent;
    sprintf(path, "/proc/%d/ns/pid", getppid());
    OK(stat("/proc/self/ns/pid", &own));
    OK(stat(path, &parent));
    OK(readlink(path, target, sizeof target - 1));
    sprintf(expected, "pid:[%lu]", own.st_ino);
    ASSERT(own.st_ino == parent.st_ino && !strcmp(target, expected));
}

TEST(net_lists_a_listener) {
    struct sockaddr_in address = {AF_INET, htons(0x1234), {htonl(INADDR_LOOPBACK)}};
    struct stat status;
    char inode[32];
    int fd = OK(socket(AF_INET, SOCK_STREAM, 0));
    OK(bind(fd, (void *)&address, sizeof address));
    ASSERT(!strstr(read_text("/proc/net/tcp"), ":1234"));
    OK(listen(fd, 1));
    OK(fstat(fd, &status));
    sprintf(inode, " %lu ", status.st_ino);
    char *line = strstr(read_text("/proc/net/tcp"), "0100007F:1234 00000000:0000 0A");
    ASSERT(line && strstr(line, inode));
    ASSERT(!strstr(read_text("/proc/net/udp"), ":1234"));
}

TEST(cpuinfo_agrees_with_cpuid) {
    unsigned a, b, c, d;
    char *flags = strstr(read_text("/proc/cpuinfo"), "\nflags");
    __cpuid(1, a, b, c, d);
    EQUAL(!strstr(flags, " sse4_2 "), !(c & bit_SSE4_2));
    EQUAL(!strstr(flags, " avx "), !(c & bit_AVX));
    __cpuid_count(7, 0, a, b, c, d);
    EQUAL(!strstr(flags, " avx2 "), !(b & bit_AVX2));
    EQUAL(!strstr(flags, " sha_ni"), !(b & bit_SHA));
    ASSERT(strstr(flags, " sse2 ") && strstr(flags, " lm ") && strstr(flags, " nx "));
}

TEST(mem_does_not_follow_an_exec) {
    OK(dup2(OK(open("/proc/self/mem", O_RDWR)), 99));
    OK(execl("/proc/self/exe", "test", "--run", "after_exec_old_mem_is_empty", NULL));
}

TEST(after_exec_old_mem_is_empty) {
    char byte = 0;
    EQUAL(pwrite(99, "x", 1, (off_t)&byte), 0);
    EQUAL(pread(99, &byte, 1, (off_t)&byte), 0);
}
