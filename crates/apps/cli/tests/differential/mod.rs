//! Differential tests of the library OS: small C fragments must print the same under Pollux as on this host's
//! kernel.

mod suite_cases;

use crate::common::command;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// Each case is a name and the body of a C function that prints its results. The results must not depend on
/// the user.
const CASES: &[(&str, &str)] = &[
    (
        "getdents on /proc/self/fd finds all descriptors while they are closed",
        r#"
        char room[120];
        long len, closed = 0;
        closefrom(3);
        for (int i = 0; i < 20; i++)
            dup(0);
        int all = open("/proc/self/fd", O_RDONLY | O_DIRECTORY);
        while ((len = syscall(SYS_getdents64, all, room, sizeof room)) > 0)
            for (long at = 0; at < len; at += *(unsigned short *)(room + at + 16)) {
                int fd = atoi(room + at + 19);
                closed += fd > 2 && fd != all && close(fd) == 0;
            }
        say(closed);
        "#,
    ),
    (
        "a TCP peer sees the shutdown, and a reset for unread data",
        r#"
        struct sockaddr_in at = { AF_INET, 0, { htonl(INADDR_LOOPBACK) } };
        int listener = socket(AF_INET, SOCK_STREAM, 0), one = socket(AF_INET, SOCK_STREAM, 0), len = sizeof at;
        bind(listener, (void *)&at, len), listen(listener, 1), getsockname(listener, (void *)&at, &len);
        connect(one, (void *)&at, len);
        int other = accept(listener, 0, 0);
        shutdown(other, SHUT_RD);
        say(send(one, "a", 1, MSG_NOSIGNAL));
        close(one), close(other);
        connect(one = socket(AF_INET, SOCK_STREAM, 0), (void *)&at, len);
        close(accept(listener, 0, 0));
        struct pollfd end = { one, POLLRDHUP }, reset = { one };
        say((poll(&end, 1, -1), end.revents));
        say(send(one, "a", 1, MSG_NOSIGNAL));
        poll(&reset, 1, -1);
        say(read(one, &len, 1));
        say(send(one, "a", 1, MSG_NOSIGNAL));
        say(shutdown(one, SHUT_WR));
        "#,
    ),
    (
        "fadvise and readahead fail on a pipe",
        r#"
        int ends[2];
        pipe(ends);
        say(posix_fadvise(ends[0], 0, 0, POSIX_FADV_SEQUENTIAL));
        say(readahead(ends[0], 0, 1));
        "#,
    ),
    (
        "a blocked datagram sender continues when the receiver reads",
        r#"
        struct sockaddr_un at = { AF_UNIX, "datagrams" };
        int to = socket(AF_UNIX, SOCK_DGRAM, 0), from = socket(AF_UNIX, SOCK_DGRAM, 0), all = 0;
        static char room[30000];
        bind(to, (void *)&at, sizeof at), connect(from, (void *)&at, sizeof at);
        int child = fork();
        for (int i = 0; i < 30; i++)
            all += child ? read(to, room, sizeof room) : write(from, room, sizeof room);
        if (!child)
            _exit(0);
        say((waitpid(child, 0, 0), all));
        "#,
    ),
    (
        "a socket file is owned by the process that binds it",
        r#"
        struct sockaddr_un at = { AF_UNIX, "socket" };
        int fd = socket(AF_UNIX, SOCK_STREAM, 0);
        struct stat found;
        say(bind(fd, (void *)&at, sizeof at));
        say(chmod("socket", 0700));
        say(stat("socket", &found));
        say(found.st_uid == geteuid() && found.st_gid == getegid());
        say(found.st_mode);
        "#,
    ),
    (
        "inotify reports events of a directory and of a file until it is deleted",
        r#"
        int dir = inotify_init1(IN_NONBLOCK), own = inotify_init1(IN_NONBLOCK), len;
        mkdir("w", 0700);
        say(inotify_add_watch(dir, "w", IN_ALL_EVENTS));
        say(inotify_add_watch(dir, "w", IN_OPEN | IN_MASK_ADD));
        say(inotify_add_watch(dir, "w", IN_OPEN | IN_MASK_CREATE));
        say(read(dir, &len, 4));
        int fd = open("w/a", O_RDWR | O_CREAT | O_TRUNC, 0600);
        say(inotify_add_watch(own, "w/a", IN_OPEN | IN_ONLYDIR));
        say(inotify_add_watch(own, "w/a", IN_ALL_EVENTS));
        write(fd, "ab", 2), write(fd, "cd", 2), pread(fd, &len, 4, 0), fchmod(fd, 0640);
        rename("w/a", "w/sixteen-letters."), ftruncate(fd, 1), close(fd);
        close(open("w/sixteen-letters.", O_RDONLY)), unlink("w/sixteen-letters.");
        mkdir("w/d", 0700), symlink("d", "w/l"), rmdir("w/d");
        say(read(dir, &len, 4));
        say((ioctl(dir, FIONREAD, &len), len));
        say(inotify_rm_watch(dir, 1));
        say(inotify_rm_watch(own, 1));
        news(dir), news(own);
        say(inotify_add_watch(own, "w", IN_CREATE | IN_ONESHOT));
        if (!fork())
            usleep(10000), mkdir("w/1", 0700), mkdir("w/2", 0700), _exit(0);
        say(poll(&(struct pollfd){ own, POLLIN }, 1, 60000));
        wait(0), news(own);
        "#,
    ),
    (
        "the loopback interface is found by netlink and by ioctl",
        r#"
        struct ifaddrs *all;
        struct ifreq one = { "lo" };
        int fd = socket(AF_INET, SOCK_DGRAM, 0);
        say(getifaddrs(&all));
        for (; all; all = all->ifa_next) {
            struct sockaddr_in *at = (void *)all->ifa_addr, *mask = (void *)all->ifa_netmask;
            if (at && at->sin_family == AF_INET && at->sin_addr.s_addr == htonl(INADDR_LOOPBACK))
                puts(all->ifa_name), say(all->ifa_flags), say(mask->sin_addr.s_addr);
        }
        say(if_nametoindex("lo"));
        say(if_nametoindex("lost"));
        say(strcmp(if_indextoname(1, one.ifr_name), if_nameindex()->if_name));
        say((ioctl(fd, SIOCGIFFLAGS, &one), one.ifr_flags));
        say((ioctl(fd, SIOCGIFHWADDR, &one), one.ifr_hwaddr.sa_family));
        struct ifconf list = { sizeof one + 1, (void *)&one };
        say((ioctl(fd, SIOCGIFCONF, &list), list.ifc_len));
        "#,
    ),
];

const PRELUDE: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>
static void say_it(long value, const char *what)
{
    printf("%s = %ld", what, value);
    if (value == -1)
        printf(" %s", strerrorname_np(errno));
    puts("");
    fflush(stdout);
}
static void news(int fd)
{
    char all[4096];
    unsigned cookie = 0;
    long len = read(fd, all, sizeof all);
    for (struct inotify_event *e = (void *)all; (char *)e < all + len; e = (void *)e->name + e->len) {
        printf("%d %x %d %u %.*s\n", e->wd, e->mask, cookie && e->cookie == cookie, e->len, e->len, e->name);
        cookie = e->cookie;
    }
    fflush(stdout);
}
#define say(what) say_it((long)(what), #what)
"#;

#[test]
fn syscalls_behave_as_on_the_host_kernel() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let root = temp.path().join("root");
    let source = temp.path().join("pieces.c");
    let work_dirs = ["here", "root/work"].map(|name| temp.path().join(name));
    for work in &work_dirs {
        std::fs::create_dir_all(work).unwrap();
        std::fs::set_permissions(work, Permissions::from_mode(0o777)).expect("set the directory's permissions");
    }
    let mut text = PRELUDE.to_owned() + suite_cases::PRELUDE;
    let mut calls = String::new();
    for (number, (name, body)) in CASES.iter().chain(suite_cases::CASES).enumerate() {
        text += &format!("static void piece{number}(void)\n{{{body}}}\n");
        calls += &format!("puts(\"-- {name}\"); fflush(stdout); piece{number}();\n");
    }
    std::fs::write(&source, format!("{text}int main()\n{{\n{calls}return 0;\n}}\n")).unwrap();
    let mut cc = Command::new("cc");
    let status = cc.args(["-O1", "-static", "-w", "-pthread", "-o"]).arg(root.join("pieces")).arg(&source).status();
    assert!(status.expect("cannot run cc").success(), "cannot compile the test program");
    let on_host = Command::new(root.join("pieces")).current_dir(&work_dirs[0]).output().expect("run the command");
    let mut in_pollux = command(temp.path());
    in_pollux.args(["run", "--user", "7:8", "--workdir", "/work", "--rootfs"]).arg(&root);
    in_pollux.args(["--", "/pieces"]);
    let in_pollux = in_pollux.output().expect("run the command");
    let [pollux_output, host_output] =
        [&in_pollux, &on_host].map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    assert!(on_host.status.success(), "{on_host:?}");
    assert_eq!(
        pollux_output,
        host_output,
        "left: Pollux; right: the host's kernel\n{}",
        String::from_utf8_lossy(&in_pollux.stderr)
    );
}
