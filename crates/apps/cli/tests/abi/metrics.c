// The counters and descriptions in /proc and /sys that metrics libraries, allocators and runtimes read.
#include "test.h"
#include <arpa/inet.h>
#include <ifaddrs.h>
#include <linux/ethtool.h>
#include <linux/if_link.h>
#include <linux/sockios.h>
#include <net/if.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/sysmacros.h>
#include <sys/un.h>

#define CPU "/sys/devices/system/cpu/cpu0"
#define CONTAINS(path, ...) ({ \
    char expected_[200]; \
    sprintf(expected_, __VA_ARGS__); \
    if (!strstr(read_text(path), expected_)) FAIL("%s lacks %s: %s", path, expected_, read_text(path)); })

static struct sockaddr_in address = {AF_INET, 0, {0x0100007f}};

// Returns a counter from a file with a line of names and a line of values for each protocol.
static long counter(const char *path, const char *protocol, const char *name) {
    char *names = strstr(read_text(path), protocol), *names_end, *values_end;
    char *values = strchr(names, '\n');
    *values++ = 0;
    char *key = strtok_r(names, " ", &names_end), *value = strtok_r(values, " \n", &values_end);
    while (key && strcmp(key, name)) key = strtok_r(NULL, " ", &names_end), value = strtok_r(NULL, " \n", &values_end);
    if (!key) FAIL("%s lacks %s", path, name);
    return atol(value);
}

static long snmp(const char *protocol, const char *name) { return counter("/proc/net/snmp", protocol, name); }

static int bound(int type) {
    int fd = OK(socket(AF_INET, type, 0));
    OK(bind(fd, (void *)&address, sizeof address));
    OK(getsockname(fd, (void *)&address, &(socklen_t){sizeof address}));
    return fd;
}

TEST(loopback_counts_a_datagram) {
    long before[10], after[10];
    int fd = bound(SOCK_DGRAM);
    for (long *fields = before;; fields = after) {
        char *at = strstr(read_text("/proc/self/net/dev"), "lo:") + 3;
        for (int i = 0; i < 10; i++) fields[i] = strtol(at, &at, 10);
        if (fields == after) break;
        OK(sendto(fd, (char[1000]){0}, 1000, 0, (void *)&address, sizeof address));
    }
    BETWEEN(after[0] - before[0], 1028, 1042);
    ASSERT(after[1] == before[1] + 1 && after[8] == after[0] && after[9] == after[1]);
    struct ifaddrs *interface;
    OK(getifaddrs(&interface));
    EQUAL(((struct rtnl_link_stats *)interface->ifa_data)->tx_bytes, after[8]);
    EQUAL(read_number("/sys/class/net/lo/statistics/rx_bytes", ""), after[0]);
    EQUAL(read_number("/sys/class/net/lo/mtu", ""), 65536);
    EQUAL(read_number("/sys/class/net/lo/ifindex", ""), 1);
    CONTAINS("/sys/class/net/lo/flags", "0x9\n");
}

TEST(loopback_reports_no_speed_to_ethtool) {
    struct ifreq request = {"lo", .ifr_data = (void *)&(struct ethtool_cmd){ETHTOOL_GSET}};
    FAILS(ioctl(bound(SOCK_DGRAM), SIOCETHTOOL, &request), EOPNOTSUPP);
}

TEST(snmp_counts_datagrams_and_drops) {
    long sent = snmp("Udp:", "OutDatagrams"), received = snmp("Udp:", "InDatagrams"), refused = snmp("Udp:", "NoPorts");
    long dropped = snmp("Udp:", "RcvbufErrors"), packets = snmp("Ip:", "InReceives"), count = 0;
    int fd = bound(SOCK_DGRAM);
    static char data[10000];
    for (int i = 0; i < 1000; i++) OK(sendto(fd, data, sizeof data, 0, (void *)&address, sizeof address));
    EQUAL(read_number("/proc/net/sockstat", "UDP: inuse"), 1);
    while (recv(fd, data, 1, MSG_DONTWAIT) == 1) count++;
    CONTAINS("/proc/net/udp", " %ld", 1000 - count);
    EQUAL(snmp("Udp:", "InDatagrams") - received, count);
    EQUAL(snmp("Udp:", "RcvbufErrors") - dropped, 1000 - count);
    EQUAL(snmp("Ip:", "InReceives") - packets, 1000);
    address.sin_port = htons(9);
    OK(sendto(fd, "x", 1, 0, (void *)&address, sizeof address));
    ASSERT(snmp("Udp:", "NoPorts") == refused + 1 && snmp("Udp:", "OutDatagrams") == sent + 1001);
}

TEST(snmp_counts_connections) {
    long active = snmp("Tcp:", "ActiveOpens"), passive = snmp("Tcp:", "PassiveOpens");
    long failed = snmp("Tcp:", "AttemptFails"), segments = snmp("Tcp:", "OutSegs");
    int listener = bound(SOCK_STREAM), client = OK(socket(AF_INET, SOCK_STREAM, 0));
    FAILS(connect(client, (void *)&address, sizeof address), ECONNREFUSED);
    OK(listen(listener, 1));
    OK(connect(client, (void *)&address, sizeof address));
    OK(write(client, "x", 1));
    OK(read(OK(accept(listener, NULL, NULL)), &(char){0}, 1));
    ASSERT(snmp("Tcp:", "ActiveOpens") == active + 2 && snmp("Tcp:", "PassiveOpens") == passive + 1);
    ASSERT(snmp("Tcp:", "AttemptFails") == failed + 1 && snmp("Tcp:", "OutSegs") > segments);
    ASSERT(snmp("Tcp:", "CurrEstab") == 2 && snmp("Tcp:", "MaxConn") == -1);
    EQUAL(read_number("/proc/net/sockstat", "TCP: inuse"), 3);
    EQUAL(counter("/proc/net/netstat", "TcpExt:", "ListenOverflows"), 0);
}

TEST(unix_lists_names_and_states) {
    struct stat status;
    int listener = OK(socket(AF_UNIX, SOCK_STREAM, 0)), abstract = OK(socket(AF_UNIX, SOCK_DGRAM, 0));
    OK(bind(listener, (void *)&(struct sockaddr_un){AF_UNIX, "named"}, sizeof(struct sockaddr_un)));
    OK(bind(abstract, (void *)&(struct sockaddr_un){AF_UNIX, "\0hidden"}, 9));
    OK(listen(listener, 1));
    OK(fstat(listener, &status));
    CONTAINS("/proc/net/unix", " 00010000 0001 01 %5lu named\n", status.st_ino);
    OK(fstat(abstract, &status));
    CONTAINS("/proc/net/unix", " 00000000 0002 01 %5lu @hidden\n", status.st_ino);
}

TEST(locks_lists_each_kind) {
    struct stat status;
    char file[64];
    int fd = create_file("file", "");
    OK(fstat(fd, &status));
    sprintf(file, "%02x:%02x:%lu", major(status.st_dev), minor(status.st_dev), status.st_ino);
    OK(flock(fd, LOCK_EX));
    OK(fcntl(fd, F_SETLK, &(struct flock){F_RDLCK, SEEK_SET, 5, 10}));
    OK(fcntl(fd, F_OFD_SETLK, &(struct flock){F_WRLCK, SEEK_SET, 100}));
    CONTAINS("/proc/locks", ": FLOCK  ADVISORY  WRITE %d %s 0 EOF\n", getpid(), file);
    CONTAINS("/proc/locks", ": POSIX  ADVISORY  READ %d %s 5 14\n", getpid(), file);
    CONTAINS("/proc/locks", ": OFDLCK ADVISORY  WRITE -1 %s 100 EOF\n", file);
    close(fd);
    ASSERT(!strstr(read_text("/proc/locks"), file));
}

TEST(caches_agree_with_cpuid) {
    EQUAL(read_number(CPU "/cache/index0/size", "") * 1024, sysconf(_SC_LEVEL1_DCACHE_SIZE));
    EQUAL(read_number(CPU "/cache/index0/coherency_line_size", ""), sysconf(_SC_LEVEL1_DCACHE_LINESIZE));
    CONTAINS(CPU "/cache/index0/type", "Data\n");
    EQUAL(read_number(CPU "/cache/index2/level", ""), 2);
    EQUAL(read_number(CPU "/topology/thread_siblings_list", ""), 0);
}

POLLUX_TEST(vmstat_follows_the_memory_in_use) {
    long free_pages = read_number("/proc/vmstat", "nr_free_pages");
    memset(OK(mmap(NULL, 32 * MIB, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)), 1, 32 * MIB);
    BETWEEN((free_pages - read_number("/proc/vmstat", "nr_free_pages")) * 4096, 28 * MIB, 40 * MIB);
}

POLLUX_TEST(cgroup_lists_its_processes) {
    CONTAINS("/sys/fs/cgroup/cgroup.procs", "1\n%d\n", getpid());
    CONTAINS("/proc/self/cpuset", "/\n");
    EQUAL(read_number("/sys/fs/cgroup/cpu.stat", "nr_throttled"), 0);
    EQUAL(strlen(read_text("/proc/diskstats")), 0);
}
