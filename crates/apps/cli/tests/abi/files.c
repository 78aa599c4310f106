// Permissions, attributes, holes, paths and transfers between files.
#include "test.h"
#include <dirent.h>
#include <linux/capability.h>
#include <linux/magic.h>
#include <linux/openat2.h>
#include <sys/fsuid.h>
#include <sys/sendfile.h>
#include <sys/vfs.h>
#include <sys/xattr.h>

#define PAGE 4096
#define SYS_FCHMODAT2 452

static struct stat stat_of(int fd) {
    struct stat result;
    OK(fstat(fd, &result));
    return result;
}

static void set_times(int fd, long seconds) { OK(futimens(fd, (struct timespec[]){{seconds}, {seconds}})); }

TEST(fsuid_decides_access_and_ownership) {
    OK(fchmod(create_file("secret", ""), 0600));
    setfsuid(USER);
    FAILS(open("secret", O_RDONLY), EACCES);
    FAILS(chmod("secret", 0666), EPERM);
    EQUAL(stat_of(create_file("own", "")).st_uid, USER);
    FAILS(chown("own", 0, -1), EPERM);
    FAILS(mknod("null", S_IFCHR | 0666, 0x103), EPERM);
}

TEST(access_uses_the_real_ids) {
    OK(mkdir("private", 0700));
    create_file("private/file", "");
    OK(setresuid(USER, 0, 0));
    FAILS(access("private/file", F_OK), EACCES);
    OK(syscall(SYS_faccessat2, AT_FDCWD, "private/file", W_OK, AT_EACCESS));
}

TEST(set_id_bits_are_cleared) {
    int fd = create_file("program", "");
    OK(fchmod(fd, 06777));
    OK(write(fd, "x", 1));
    EQUAL(stat_of(fd).st_mode & 07777, 06777);
    OK(fchown(fd, USER, 1));
    EQUAL(stat_of(fd).st_mode & 07777, 0777);
    OK(fchmod(fd, 06777));
    become_user();
    OK(write(fd, "x", 1));
    EQUAL(stat_of(fd).st_mode & 07777, 0777);
    OK(fchmod(fd, 06777));
    EQUAL(stat_of(fd).st_mode & 07777, 04777);
}

TEST(setgid_and_sticky_directories) {
    umask(0);
    OK(mkdir("shared", 0777));
    OK(chown("shared", 0, 5));
    OK(chmod("shared", 03777));
    create_file("shared/roots", "");
    become_user();
    struct stat created = stat_of(OK(open("shared/new", O_CREAT | O_RDWR, 02755)));
    EQUAL(created.st_gid, 5);
    EQUAL(created.st_mode & 07777, 0755);
    FAILS(unlink("shared/roots"), EPERM);
    FAILS(rename("shared/new", "shared/roots"), EPERM);
    OK(unlink("shared/new"));
}

TEST(only_the_owner_chooses_times) {
    create_file("readable", "");
    OK(fchmod(create_file("writable", ""), 0666));
    become_user();
    FAILS(open("readable", O_RDONLY | O_NOATIME), EPERM);
    FAILS(syscall(SYS_utime, "readable", NULL), EACCES);
    OK(syscall(SYS_utimes, "writable", NULL));
    FAILS(syscall(SYS_futimesat, AT_FDCWD, "writable", (struct timeval[]){{1}, {1}}), EPERM);
}

TEST(running_program_cannot_be_written) {
    int from = OK(open("/proc/self/exe", O_RDONLY)), to = OK(open("copy", O_CREAT | O_WRONLY, 0755));
    while (OK(sendfile(to, from, NULL, MIB))) {}
    close(to);
    EQUAL(wait_status(CHILD(execl("./copy", "copy", "--run", "after_exec_busy", NULL); _exit(1))), 0);
    OK(open("copy", O_WRONLY));
}

TEST(after_exec_busy) {
    FAILS(open("copy", O_WRONLY), ETXTBSY);
    FAILS(truncate("copy", 0), ETXTBSY);
}

TEST(lchmod_changes_all_but_links) {
    int fd = create_file("file", "");
    OK(lchmod("file", 0600));
    EQUAL(stat_of(fd).st_mode & 0777, 0600);
    OK(symlink("file", "link"));
    FAILS(lchmod("link", 0600), EOPNOTSUPP);
    FAILS(fchmod(OK(open("file", O_PATH)), 0600), EBADF);
}

POLLUX_TEST(fchmodat2_takes_flags) {
    int fd = create_file("file", "");
    OK(syscall(SYS_FCHMODAT2, OK(open("file", O_PATH)), "", 0400, AT_EMPTY_PATH));
    EQUAL(stat_of(fd).st_mode & 0777, 0400);
}

TEST(xattrs) {
    int fd = create_file("file", "");
    char text[64];
    FAILS(fsetxattr(fd, "user.a", "1", 1, XATTR_REPLACE), ENODATA);
    OK(setxattr("file", "user.a", "123", 3, XATTR_CREATE));
    FAILS(fsetxattr(fd, "user.a", "1", 1, XATTR_CREATE), EEXIST);
    FAILS(fsetxattr(fd, "other.a", "1", 1, 0), EOPNOTSUPP);
    FAILS(fgetxattr(fd, "user.a", text, 2), ERANGE);
    EQUAL(lgetxattr("file", "user.a", NULL, 0), 3);
    OK(fsetxattr(fd, "trusted.b", "", 0, 0));
    EQUAL(flistxattr(fd, text, sizeof text), sizeof "user.a" + sizeof "trusted.b");
    become_user();
    EQUAL(flistxattr(fd, text, sizeof text), sizeof "user.a");
    FAILS(fgetxattr(fd, "trusted.b", NULL, 0), ENODATA);
    FAILS(fremovexattr(fd, "user.a"), EACCES);
}

TEST(write_and_chown_remove_file_capabilities) {
    struct vfs_cap_data value = {VFS_CAP_REVISION_2, {{1 << CAP_NET_BIND_SERVICE}}};
    int fd = create_file("file", "");
    FAILS(fsetxattr(fd, "security.capability", &value, 7, 0), EINVAL);
    for (int writes = 0; writes < 2; writes++) {
        OK(fsetxattr(fd, "security.capability", &value, sizeof value, 0));
        OK(writes ? write(fd, "x", 1) : fchown(fd, USER, -1));
        FAILS(fgetxattr(fd, "security.capability", NULL, 0), ENODATA);
    }
}

// Writes to `target` in one of four ways.
static long write_by(int way, int target) {
    int source = OK(open("source", O_RDONLY)), ends[2];
    OK(pipe(ends));
    OK(write(ends[1], "12345678", 8));
    return way == 0   ? sendfile(target, source, NULL, 8)
           : way == 1 ? copy_file_range(source, NULL, target, NULL, 8, 0)
           : way == 2 ? splice(ends[0], NULL, target, NULL, 8, 0)
                      : fallocate(target, 0, lseek(target, 0, SEEK_CUR), 8);
}

TEST(every_write_sets_mtime_and_obeys_the_size_limit) {
    create_file("source", "12345678");
    int target = create_file("target", "");
    for (int way = 0; way < 4; way++) {
        set_times(target, 1);
        OK(write_by(way, target));
        ASSERT(stat_of(target).st_mtime > 1);
    }
    signal(SIGXFSZ, SIG_IGN);
    OK(setrlimit(RLIMIT_FSIZE, &(struct rlimit){MIB, MIB}));
    OK(lseek(target, MIB, SEEK_SET));
    for (int way = 0; way < 4; way++) FAILS(write_by(way, target), EFBIG);
}

POLLUX_TEST(reading_updates_an_old_atime_once) {
    int fd = create_file("file", "text");
    char byte;
    set_times(fd, 1);
    OK(read(OK(open("file", O_RDONLY | O_NOATIME)), &byte, 1));
    EQUAL(stat_of(fd).st_atime, 1);
    OK(pread(fd, &byte, 1, 0));
    struct timespec first = stat_of(fd).st_atim;
    ASSERT(first.tv_sec > 1);
    OK(pread(fd, &byte, 1, 0));
    EQUAL(stat_of(fd).st_atim.tv_nsec, first.tv_nsec);
}

TEST(times_before_1970) {
    int fd = create_file("file", "");
    OK(futimens(fd, (struct timespec[]){{-5, 7}, {-5, 7}}));
    EQUAL(stat_of(fd).st_mtime, -5);
    EQUAL(stat_of(fd).st_mtim.tv_nsec, 7);
}

TEST(holes) {
    static char data[3 * PAGE];
    int fd = create_file("file", "");
    OK(pwrite(fd, memset(data, 1, sizeof data), sizeof data, MIB));
    EQUAL(lseek(fd, 0, SEEK_DATA), MIB);
    EQUAL(stat_of(fd).st_blocks, sizeof data / 512);
    OK(fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, MIB + PAGE - 1, PAGE + 2));
    EQUAL(lseek(fd, MIB, SEEK_HOLE), MIB + PAGE);
    EQUAL(stat_of(fd).st_blocks, 2 * PAGE / 512);
    OK(pread(fd, data, sizeof data, MIB));
    ASSERT(data[PAGE - 2] && !data[PAGE - 1] && !data[2 * PAGE] && data[2 * PAGE + 1]);
    FAILS(lseek(fd, MIB + sizeof data, SEEK_DATA), ENXIO);
}

TEST(blocking_sendfile_sends_everything) {
    int fd = create_file("file", ""), ends[2];
    for (int i = 0; i < 8; i++) OK(pwrite(fd, &i, 1, i * MIB));
    OK(ftruncate(fd, 8 * MIB));
    OK(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
    pid_t reader = CHILD(static char data[MIB]; for (int i = 0; i < 8; i++) {
        EQUAL(recv(ends[1], data, MIB, MSG_WAITALL), MIB);
        EQUAL(data[0], i);
    });
    off_t offset = 0;
    EQUAL(sendfile(ends[0], fd, &offset, 9 * MIB), 8 * MIB);
    EQUAL(offset, 8 * MIB);
    EQUAL(wait_status(reader), 0);
}

TEST(partial_write_to_a_pipe_raises_sigpipe) {
    int ends[2];
    OK(pipe(ends));
    pid_t writer = CHILD(close(ends[0]); OK(write(ends[1], calloc(1, MIB), MIB)));
    OK(poll(&(struct pollfd){ends[0], POLLIN}, 1, -1));
    close(ends[0]);
    EQUAL(wait_status(writer), SIGPIPE);
}

TEST(packet_pipe) {
    int ends[2];
    char text[8];
    OK(pipe2(ends, O_DIRECT));
    EQUAL(stat_of(ends[0]).st_ino, stat_of(ends[1]).st_ino);
    for (int i = 0; i < 3; i++) OK(write(ends[1], "abc", 3));
    EQUAL(read(ends[0], text, 8), 3);
    EQUAL(read(ends[0], text, 1), 1);
    EQUAL(read(ends[0], text, 8), 3);
}

TEST(file_system_types) {
    int ends[2];
    OK(pipe(ends));
    int fds[] = {ends[0], socket(AF_UNIX, SOCK_STREAM, 0), open("/proc/self", O_PATH), open("/sys", O_PATH)};
    long types[] = {PIPEFS_MAGIC, SOCKFS_MAGIC, PROC_SUPER_MAGIC, SYSFS_MAGIC};
    for (int i = 0; i < 4; i++) {
        struct statfs result;
        OK(fstatfs(fds[i], &result));
        EQUAL(result.f_type, types[i]);
    }
}

static int open_restricted(int directory, const char *path, int resolve) {
    return syscall(SYS_openat2, directory, path, &(struct open_how){.resolve = resolve}, sizeof(struct open_how));
}

TEST(openat2_restricts_resolution) {
    int here = OK(open(".", O_PATH)), fd = create_file("file", "");
    OK(symlink("/../file", "link"));
    EQUAL(stat_of(OK(open_restricted(here, "link", RESOLVE_IN_ROOT))).st_ino, stat_of(fd).st_ino);
    FAILS(open_restricted(here, "link", RESOLVE_BENEATH), EXDEV);
    FAILS(open_restricted(here, "..", RESOLVE_BENEATH), EXDEV);
    FAILS(open_restricted(here, "link", RESOLVE_NO_SYMLINKS), ELOOP);
    FAILS(open_restricted(here, "/proc/self/exe", RESOLVE_NO_MAGICLINKS), ELOOP);
    OK(open_restricted(here, "/proc/self/status", RESOLVE_NO_MAGICLINKS));
    FAILS(open_restricted(here, "/proc/version", RESOLVE_NO_XDEV), EXDEV);
}

TEST(only_a_temporary_file_gets_a_first_link) {
    int removed = create_file("file", ""), temporary = OK(open(".", O_TMPFILE | O_RDWR, 0600));
    OK(unlink("file"));
    FAILS(linkat(removed, "", AT_FDCWD, "file", AT_EMPTY_PATH), ENOENT);
    OK(linkat(temporary, "", AT_FDCWD, "file", AT_EMPTY_PATH));
}

TEST(old_getdents_has_the_type_last) {
    char records[256];
    long len = OK(syscall(SYS_getdents, OK(open(".", O_RDONLY)), records, sizeof records));
    EQUAL(len, 48);
    EQUAL(records[len - 1], DT_DIR);
}

POLLUX_TEST(deep_directory_tree) {
    for (int i = 0; i < 10000; i++) ASSERT(!mkdir("directory", 0700) && !chdir("directory"));
    char path[PAGE];
    FAILS(syscall(SYS_getcwd, path, sizeof path), ENAMETOOLONG);
    for (int i = 0; i < 10000; i++) ASSERT(!chdir("..") && !rmdir("directory"));
}
