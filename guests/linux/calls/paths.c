/* Names, directories and the attributes of files. Source: path_resolution(7), open(2), stat(2), utimensat(2),
 * xattr(7). */

static i64 some_name(void) { return POINTER(names[below(COUNT(names))]); }

static i64 some_directory(void) { return below(4) ? AT_FDCWD : fd_among(DIRECTORY, ~(ANONYMOUS | DEVICE)); }

/* The owner keeps access, so that the test can remove the files. Which calls clear the set-group-ID bit depends on the
 * version of Linux. */
static i64 some_mode(void) { return 0700 | below(0100) | some_bits(S_ISVTX); }

static i64 some_uid(void) { return OR_BAD(PICK(-1, own_uid), OTHER_USER); }

static i64 some_gid(void) { return OR_BAD(PICK(-1, own_gid), OTHER_USER); }

static i64 at_flags(void) { return FLAGS(AT_SYMLINK_NOFOLLOW | AT_EMPTY_PATH, BAD_FLAG); }

static i64 open_flags(void)
{
    i64 access = PICK(O_RDONLY, O_WRONLY, O_RDWR, O_RDWR);
    i64 extra =
        some_bits(O_APPEND | O_CLOEXEC | O_NOFOLLOW | O_NOCTTY) | (below(8) ? 0 : PICK(O_SYNC, O_DSYNC, O_NOATIME));
    return O_NONBLOCK | extra | PICK(access, access, access | O_CREAT, access | O_CREAT, access | O_CREAT | O_EXCL,
                                     access | O_TRUNC, O_DIRECTORY, O_PATH, access | O_TMPFILE);
}

static void keep_opened(i64 fd)
{
    struct stat status;
    if (fd < 0)
        return;
    MUST(fstat, fd, &status);
    enum kind kind = S_ISDIR(status.st_mode) ? DIRECTORY : S_ISFIFO(status.st_mode) ? PIPE : REGULAR;
    keep(fd, RAW(fcntl, fd, F_GETFL) & O_PATH ? PATH_ONLY : kind);
}

STEP(8) { keep_opened(CHECK(open, some_name(), open_flags(), some_mode())); }
STEP(12) { keep_opened(CHECK(openat, some_directory(), some_name(), open_flags(), some_mode())); }

STEP(1)
{
    const char *device = (char *)PICK((i64)"/dev/null", (i64)"/dev/zero", (i64)"/dev/full");
    keep(CHECK(open, device, below(3) | O_NONBLOCK), DEVICE);
}

STEP(2)
{
    struct stat status;
    i64 name = some_name();
    /* Opening a FIFO would block. */
    if (RAW(stat, name, &status) || !S_ISFIFO(status.st_mode))
        keep_opened(CHECK(creat, name, some_mode()));
}

STEP(4)
{
    struct open_how how[2] = { { .flags = open_flags() } };
    if (how->flags & O_PATH)
        how->flags &= O_PATH | O_CLOEXEC | O_NOFOLLOW;
    how->mode = OR_BAD(how->flags & (O_CREAT | (O_TMPFILE & ~O_DIRECTORY)) ? some_mode() : 0, 010000);
    how->resolve = FLAGS(RESOLVE_NO_SYMLINKS | RESOLVE_NO_MAGICLINKS | RESOLVE_NO_XDEV, BAD_FLAG);
    how->flags |= OR_BAD(0, 1l << 60);
    i64 name = some_name();
    /* With these, `..` fails if any process of the host renames a file meanwhile. So the path has no `..`. */
    if (name != BAD_ADDRESS && name != PROTECTED && length((char *)name) < 4 && below(2))
        how->resolve |= RESOLVE_NO_SYMLINKS | PICK(RESOLVE_BENEATH, RESOLVE_IN_ROOT, RESOLVE_BENEATH | RESOLVE_IN_ROOT);
    keep_opened(
        CHECK(openat2, some_directory(), name, POINTER(how), OR_BAD(PICK(sizeof *how, sizeof how), 8, 2 * PAGE)));
}

/* File systems agree on the size only for regular files and symbolic links. */
static void see_attributes(u32 mode, u64 links, u64 size, u32 uid)
{
    SEE(mode);
    SEE((S_ISREG(mode) || S_ISLNK(mode) ? size : 0) * 1000 + links * 10 + (uid == own_uid));
}

static void see_status(i64 result)
{
    const struct stat *status = (void *)buffer;
    if (!result)
        see_attributes(status->st_mode, status->st_nlink, status->st_size, status->st_uid);
}

STEP(3) { see_status(CHECK(stat, some_name(), POINTER(buffer))); }
STEP(3) { see_status(CHECK(lstat, some_name(), POINTER(buffer))); }
STEP(6) { see_status(CHECK(fstat, inode_fd(), POINTER(buffer))); }

/* Newer versions of Linux ignore other flags beside `AT_EMPTY_PATH`. */
static i64 stat_flags(i64 valid) { return OR_BAD(some_bits(valid | AT_SYMLINK_NOFOLLOW | AT_EMPTY_PATH), BAD_FLAG); }

STEP(4) { see_status(CHECK(newfstatat, some_directory(), some_name(), POINTER(buffer), stat_flags(AT_NO_AUTOMOUNT))); }

STEP(4)
{
    struct statx status;
    i64 flags = OR_BAD(stat_flags(AT_STATX_DONT_SYNC), AT_STATX_SYNC_TYPE), mask = OR_BAD(STATX_BASIC_STATS, 1u << 31);
    if (!CHECK(statx, some_directory(), some_name(), flags, mask, POINTER(&status)))
        see_attributes(status.stx_mode, status.stx_nlink, status.stx_size, status.stx_uid);
}

/* The first field is the type of the file system. */
STEP(1) { see_data(CHECK(statfs, some_name(), POINTER(buffer)) ? 0 : 8); }
STEP(1) { see_data(CHECK(fstatfs, fd_among(ANY, ~DEVICE), POINTER(buffer)) ? 0 : 8); }

STEP(1)
{
    struct stat status;
    NEEDS(OPTIONAL_FILE_CALLS);
    MUST(stat, ".", &status);
    CHECK(ustat, OR_BAD(status.st_dev, 0xfffff), POINTER(buffer));
    CHECK_ERROR(sysfs, OR_BAD(1, 0, 4), OR_BAD("proc", (i64)"missing", BAD_ADDRESS));
    CHECK_ERROR(sysfs, PICK(2, 3), OR_BAD(0, 999), buffer);
}

/* The size and contents of a handle depend on the file system. */
STEP(2)
{
    NEEDS(OPTIONAL_FILE_CALLS);
    *(u32 *)buffer = OR_BAD(MAX_HANDLE_SZ, 0, MAX_HANDLE_SZ + 1);
    CHECK(name_to_handle_at, AT_FDCWD, some_name(), POINTER(buffer), POINTER(&(int){ 0 }),
          FLAGS(AT_SYMLINK_FOLLOW | AT_EMPTY_PATH, BAD_FLAG));
}

/* The order of entries depends on the file system, so the names and types are summed. */
static void see_entries(i64 len, int is_64)
{
    enum { LENGTH_AT = 16, TYPE_AT = 18 };
    u64 entries = 0;
    for (u8 *entry = buffer, *next; entry < buffer + len; entry = next) {
        char *name = (char *)entry + TYPE_AT + is_64;
        next = entry + *(u16 *)(entry + LENGTH_AT);
        entries += hash(name, length(name)) * (is_64 ? entry[TYPE_AT] : next[-1]);
    }
    SEE(entries);
}

STEP(4)
{
    i64 fd = fd_of(DIRECTORY), size = OR_BAD(BUFFER, 0, 10), is_64 = below(2);
    if (kind_of(fd) == DIRECTORY)
        RAW(lseek, fd, 0, SEEK_SET);
    see_entries(is_64 ? CHECK(getdents64, fd, POINTER(buffer), size) : CHECK(getdents, fd, POINTER(buffer), size),
                is_64);
}

/* Whether a file can be executed depends on the options of the host's mount. */
static i64 access_mode(void) { return OR_BAD(PICK(F_OK, R_OK, W_OK, R_OK | W_OK), 8); }

static i64 link_size(void) { return OR_BAD(PICK(100, 100, 2), 0, -1); }

static i64 node_mode(void)
{
    return some_mode() | OR_BAD(PICK(0, S_IFREG, S_IFIFO, S_IFSOCK), S_IFBLK, S_IFDIR, S_IFLNK);
}

/* Table: there is no `RENAME_WHITEOUT`. */
static i64 rename_flags(void) { return OR_BAD(below(3), 3, BAD_FLAG); }

STEP(2) { CHECK(access, some_name(), access_mode()); }
STEP(2) { CHECK(faccessat, some_directory(), some_name(), access_mode()); }
STEP(2) { CHECK(faccessat2, some_directory(), some_name(), access_mode(), at_flags() | some_bits(AT_EACCESS)); }
STEP(4) { see_data(CHECK(readlink, some_name(), POINTER(buffer), link_size())); }
STEP(4) { see_data(CHECK(readlinkat, some_directory(), some_name(), POINTER(buffer), link_size())); }
STEP(3) { CHECK(mkdir, some_name(), some_mode()); }
STEP(3) { CHECK(mkdirat, some_directory(), some_name(), some_mode()); }
STEP(2) { CHECK(mknod, some_name(), node_mode(), 0); }
STEP(2) { CHECK(mknodat, some_directory(), some_name(), node_mode(), 0); }
STEP(5) { CHECK(rmdir, some_name()); }
STEP(12) { CHECK(unlink, some_name()); }
STEP(12) { CHECK(unlinkat, some_directory(), some_name(), FLAGS(AT_REMOVEDIR, 1)); }
STEP(3) { CHECK(rename, some_name(), some_name()); }
STEP(3) { CHECK(renameat, some_directory(), some_name(), some_directory(), some_name()); }
STEP(4) { CHECK(renameat2, some_directory(), some_name(), some_directory(), some_name(), rename_flags()); }
STEP(4) { CHECK(link, some_name(), some_name()); }
/* Who may use `AT_EMPTY_PATH` changed in Linux 6.10. */
STEP(4) { CHECK(linkat, some_directory(), some_name(), some_directory(), some_name(), FLAGS(AT_SYMLINK_FOLLOW, 1)); }
STEP(3) { CHECK(symlink, some_name(), some_name()); }
STEP(3) { CHECK(symlinkat, some_name(), some_directory(), some_name()); }
STEP(3) { CHECK(truncate, some_name(), some_offset()); }
STEP(2) { CHECK(chmod, some_name(), some_mode()); }
STEP(2) { CHECK(fchmod, inode_fd(), some_mode()); }
STEP(2) { CHECK(fchmodat, some_directory(), some_name(), some_mode()); }
STEP(2) { NEEDS(LINUX_6_6); CHECK(fchmodat2, some_directory(), some_name(), some_mode(), at_flags()); }
STEP(2) { CHECK(chown, some_name(), some_uid(), some_gid()); }
STEP(2) { CHECK(lchown, some_name(), some_uid(), some_gid()); }
STEP(2) { CHECK(fchown, inode_fd(), some_uid(), some_gid()); }
STEP(2) { CHECK(fchownat, some_directory(), some_name(), some_uid(), some_gid(), at_flags()); }
STEP(1) { CHECK(umask, PICK(022, below(0100), 01022)); }
STEP(1) { CHECK(chroot, some_name()); }

/* The permissions of a file apply to its owner. */
STEP(3)
{
    i64 fd = MUST(open, "limited", O_CREAT | O_EXCL, below(8) << 6);
    CHECK(access, "limited", access_mode());
    CHECK(truncate, "limited", 1);
    RAW(close, CHECK(open, "limited", below(3) | some_bits(O_TRUNC)));
    RAW(close, fd);
    MUST(unlink, "limited");
}

STEP(3)
{
    i64 start = MUST(getcwd, buffer, PAGE);
    if (below(2) ? CHECK(chdir, some_name()) : CHECK(fchdir, fd_of(DIRECTORY)))
        return;
    i64 len = CHECK_ERROR(getcwd, POINTER(buffer), OR_BAD(PAGE, 0, 1));
    if (len > 0)
        SEE(len - start);
    MUST(fchdir, work_directory);
}

STEP(8)
{
    struct stat status;
    i64 name = some_name(), seconds = below(1 << 30), result, flags = 0, fraction = OR_BAD(below(1000000), -1, 1 << 30);
    i64 times[4] = { below(1 << 30), below(1000000), seconds, fraction }, fd = some_directory();
    switch (below(4)) {
    case 0: result = CHECK(utime, name, POINTER(PAIR(0, seconds))), fd = AT_FDCWD; break;
    case 1: result = CHECK(utimes, name, POINTER(times)), fd = AT_FDCWD; break;
    case 2: result = CHECK(futimesat, fd, name, POINTER(times)); break;
    default:
        times[1] = PICK(times[1], UTIME_NOW, UTIME_OMIT);
        result = CHECK(utimensat, fd, name, POINTER(times), flags = FLAGS(AT_SYMLINK_NOFOLLOW, BAD_FLAG));
    }
    if (!result && !RAW(newfstatat, fd, name, &status, flags))
        SEE(status.st_mtim.tv_sec * 1000000000 + status.st_mtim.tv_nsec);
}

STEP(1) { CHECK(utimensat, inode_fd(), 0, 0, 0); }

/* Table: there are no access control lists. Security modules add attributes of their own. */
static i64 attribute(void)
{
    return OR_BAD(PICK((i64)"user.a", (i64)"user.a", (i64)"user.bb"), (i64)"", (i64)"user.", (i64)"trusted.a",
                  (i64)"other.a", BAD_ADDRESS);
}

static void see_user_attributes(i64 len)
{
    u64 attributes = 0;
    for (char *name = (char *)buffer; name < (char *)buffer + len; name += length(name) + 1)
        attributes += *name == 'u' ? hash(name, length(name)) : 0;
    SEE(attributes);
}

/* tmpfs has user attributes since Linux 6.6. Older versions than 6.18 may check the path before other arguments. */
#define ATTRIBUTE_STEP(weight, action) \
    STEP(weight) { NEEDS(LINUX_6_6); has_invalid_argument = !HAS(LINUX_6_18); action; }
#define ATTRIBUTE_STEPS(prefix, file) \
    ATTRIBUTE_STEP(4, CHECK(prefix##setxattr, file, attribute(), POINTER(data(40)), below(40), FLAGS(3, 4))) \
    ATTRIBUTE_STEP(4, see_data(CHECK(prefix##getxattr, file, attribute(), data(40), PICK(0, 9, 99, 99)))) \
    ATTRIBUTE_STEP(1, see_user_attributes(CHECK_ERROR(prefix##listxattr, file, buffer, PAGE))) \
    ATTRIBUTE_STEP(3, CHECK(prefix##removexattr, file, attribute()))

ATTRIBUTE_STEPS(, some_name())
ATTRIBUTE_STEPS(l, some_name())
ATTRIBUTE_STEPS(f, fd_among(REGULAR | DIRECTORY, ~(ANONYMOUS | DEVICE | SOCKET)))
