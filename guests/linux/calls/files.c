/* Reading, writing, copying and resizing through descriptors. Source: read(2), readv(2), splice(2), fallocate(2),
 * memfd_create(2), io_submit(2). */

static i64 some_offset(void) { return OR_BAD(PICK(0, below(300), below(40000)), -2); }

static i64 data_fd(void) { return fd_of(REGULAR | PIPE | SOCKET | DEVICE | EVENT); }

/* Table: buffer sizes have no effect, so sockets get little data. Whether an empty packet counts as unread at a close
 * depends on the version of Linux. So does a write of more than one value to an eventfd. */
static i64 write_length(i64 fd)
{
    i64 len = some_length();
    if (kind_of(fd) & SOCKET)
        return len % 300 + (kind_of(fd) == PACKET);
    return kind_of(fd) == EVENT ? OR_BAD(8, 0, 7) : len;
}

/* The contents of a signalfd include IDs. */
static void see_read(i64 fd, i64 result) { see_data(kind_of(fd) == SIGNALS && result > 0 ? 4 : result); }

/* Describes the first `len` bytes of `buffer` in three pieces. */
static struct iovec *pieces(u64 len)
{
    static struct iovec vector[3];
    u64 first = below(len + 1), second = below(len - first + 1);
    vector[0] = (struct iovec){ buffer, first };
    vector[1] = (struct iovec){ buffer + first, second };
    vector[2] = (struct iovec){ buffer + first + second, len - first - second };
    return vector;
}

static i64 piece_count(void) { return OR_BAD(3, 0, 2000); }

/* How other files treat a vector changes between versions of Linux. */
static i64 vector_fd(void)
{
    i64 fd = fd_among(REGULAR | PIPE | SOCKET, ~(ANONYMOUS | DIRECTORY | DEVICE));
    /* Older versions check the vector before the access mode. */
    has_invalid_argument |= !HAS(LINUX_6_18) && (RAW(fcntl, fd, F_GETFL) & O_ACCMODE) != O_RDWR;
    return fd;
}

static i64 written_pieces(i64 fd)
{
    i64 len = write_length(fd);
    data(len);
    return POINTER(pieces(len));
}

/* Table: `RWF_NOWAIT` fails on regular files. */
static i64 transfer_flags(void) { return FLAGS(RWF_HIPRI | RWF_DSYNC | RWF_SYNC | RWF_APPEND, BAD_FLAG); }

#define READ_STEP(weight, name, choose_fd, ...) \
    STEP(weight) { i64 fd = choose_fd; see_read(fd, CHECK(name, fd, __VA_ARGS__)); }
#define WRITE_STEP(weight, name, choose_fd, ...) STEP(weight) { i64 fd = choose_fd; CHECK(name, fd, __VA_ARGS__); }

READ_STEP(16, read, some_fd(), POINTER(buffer), some_length())
READ_STEP(4, pread64, fd_among(REGULAR, ~ANONYMOUS), POINTER(buffer), some_length(), some_offset())
READ_STEP(4, readv, vector_fd(), POINTER(pieces(some_length())), piece_count())
READ_STEP(2, preadv, vector_fd(), POINTER(pieces(some_length())), piece_count(), some_offset())
READ_STEP(3, preadv2, vector_fd(), pieces(some_length()), piece_count(), PICK(-1, below(300)), 0, transfer_flags())
WRITE_STEP(4, pwrite64, fd_among(REGULAR, ~ANONYMOUS), data(BUFFER), some_length(), some_offset())
WRITE_STEP(4, writev, vector_fd(), written_pieces(fd), piece_count())
WRITE_STEP(2, pwritev, vector_fd(), written_pieces(fd), piece_count(), some_offset())
WRITE_STEP(3, pwritev2, vector_fd(), written_pieces(fd), piece_count(), PICK(-1, below(300)), 0, transfer_flags())

STEP(20)
{
    i64 fd = data_fd(), len = write_length(fd);
    /* What a write from a bad address leaves behind depends on the version of Linux. */
    CHECK(write, fd, kind_of(fd) & (SOCKET | REGULAR | PIPE) ? (i64)data(len) : POINTER(data(len)), len);
}

STEP(3) { CHECK(write, fd_among(EVENT, EVENT), &(i64){ OR_BAD(PICK(0, 1, 5, -2), -1) }, 8); }

/* Directory offsets depend on the file system. */
STEP(6) { CHECK(lseek, fd_among(REGULAR, ~(DIRECTORY | ANONYMOUS)), below(30000) - 5000, OR_BAD(below(3), 5, -1)); }
/* Where holes are depends on the file system. There is none beyond the end. */
STEP(1) { CHECK(lseek, fd_among(REGULAR, REGULAR | PIPE), PICK(-1, 1l << 40), PICK(SEEK_DATA, SEEK_HOLE)); }
STEP(4) { CHECK(ftruncate, fd_among(REGULAR, ~ANONYMOUS), some_offset()); }

STEP(4)
{
    i64 punch = FALLOC_FL_PUNCH_HOLE, fd = fd_among(REGULAR, ~ANONYMOUS);
    i64 mode = OR_BAD(PICK(0, FALLOC_FL_KEEP_SIZE, punch | FALLOC_FL_KEEP_SIZE), punch, BAD_FLAG);
    CHECK(fallocate, fd, mode, some_offset(), OR_BAD(below(20000) + 1, 0, -1));
}

STEP(1) { CHECK(fsync, some_fd()); }
STEP(1) { CHECK(fdatasync, some_fd()); }
STEP(1) { CHECK(syncfs, inode_fd()); }
STEP(2) { CHECK(sync_file_range, inode_fd(), some_offset(), some_offset(), FLAGS(7, 8)); }
STEP(2) { CHECK(fadvise64, inode_fd(), below(9000), OR_BAD(below(9000), -1), OR_BAD(below(6), 6, -1)); }
STEP(2) { CHECK(readahead, inode_fd(), below(9000), some_length()); }

/* Table: the counts differ. Since Linux 6.14, the caller needs permission to write. */
STEP(1)
{
    NEEDS(LINUX_6_6);
    CHECK(cachestat, fd_among(REGULAR, REGULAR | CLOSED), POINTER(PAIR(0, below(9000))), POINTER(buffer), OR_BAD(0, 1));
}

/* Syncing all file systems of a busy host takes minutes. On Linux the call cannot fail. */
STEP(1) { record("sync", is_pollux() ? RAW(sync) : 0, 0); }

STEP(2)
{
    int pair[2];
    i64 result = CHECK(pipe, POINTER(pair));
    for (u32 i = 0; i < 2 && !result; i++)
        RAW(fcntl, pair[i], F_SETFL, O_NONBLOCK);
    keep_pair(result, pair, PIPE);
}

STEP(4) { int pair[2]; keep_pair(CHECK(pipe2, POINTER(pair), O_NONBLOCK | FLAGS(O_CLOEXEC, 1)), pair, PIPE); }

/* Linux 6.3 added a setting that changes the default mode and seals. */
STEP(2)
{
    keep(CHECK(memfd_create, POINTER("name"), FLAGS(MFD_CLOEXEC, 1 << 20) | PICK(0, MFD_ALLOW_SEALING)), REGULAR);
}
STEP(2) { CHECK(fcntl, fd_of(REGULAR), F_GET_SEALS); }
STEP(2) { CHECK(fcntl, fd_of(REGULAR), F_ADD_SEALS, FLAGS(F_SEAL_SEAL | F_SEAL_SHRINK | F_SEAL_GROW, BAD_FLAG)); }

static u64 inode_of(i64 fd)
{
    struct stat status;
    return RAW(fstat, fd, &status) ? 0 : status.st_ino;
}

/* Returns a null pointer, or the address of `offset`. */
static i64 optional_offset(i64 *offset)
{
    *offset = below(300);
    return below(2) ? 0 : (i64)offset;
}

STEP(4)
{
    i64 from = fd_among(REGULAR, REGULAR | CLOSED | PATH_ONLY),
        to = fd_among(REGULAR, ~(PIPE | SOCKET | ANONYMOUS | DEVICE));
    i64 offset, len = inode_of(from) == inode_of(to) ? 0 : some_length();
    /* Table: data is copied. On Linux, a copy that overlaps its source reads what it has written. */
    CHECK(sendfile, to, from, POINTER(optional_offset(&offset)), len);
    SEE(offset);
}

static const char *path_of(i64 fd)
{
    static char path[] = "/proc/self/fd/NN";
    char *digit = path + sizeof path - sizeof "NN";
    if (fd >= 10)
        *digit++ = '0' + fd / 10;
    digit[0] = '0' + fd % 10;
    digit[1] = 0;
    return path;
}

static int is_memfd(i64 fd)
{
    char target[sizeof "/memfd"] = { 0 };
    RAW(readlink, path_of(fd), target, sizeof target - 1);
    return equal(target, "/memfd");
}

STEP(4)
{
    i64 from = inode_fd(), to = inode_fd(), offsets[2];
    /* Linux 5.19 stopped copying between file systems. */
    if (kind_of(from) == REGULAR && kind_of(to) == REGULAR && is_memfd(from) != is_memfd(to))
        return;
    CHECK(copy_file_range, from, optional_offset(offsets), to, optional_offset(offsets + 1), some_length(),
          OR_BAD(0, 1));
    SEE(offsets[0] << 32 | offsets[1]);
}

static i64 splice_flags(void) { return SPLICE_F_NONBLOCK | FLAGS(SPLICE_F_MOVE | SPLICE_F_MORE, BAD_FLAG); }

/* Table: data is copied. So data goes only into a new pipe, which is emptied at once. */
STEP(12)
{
    int pair[2];
    i64 offset = 0, len = below(300) + 1;
    MUST(pipe2, pair, O_NONBLOCK);
    i64 to = OR_BAD(pair[1], pair[0]);
    switch (below(4)) {
    case 0: CHECK(tee, fd_of(PIPE), to, len, splice_flags()); break;
    case 1: CHECK(sendfile, to, fd_among(REGULAR, REGULAR | PATH_ONLY), optional_offset(&offset), len); break;
    case 2: data(len), CHECK(vmsplice, OR_BAD(to, -1), POINTER(pieces(len)), piece_count(), splice_flags()); break;
    default: {
        i64 from = fd_among(REGULAR | PIPE, REGULAR | PIPE | PATH_ONLY);
        CHECK(splice, from, optional_offset(&offset), to, OR_BAD(0, (i64)&offset), len, splice_flags());
    }
    }
    SEE(offset);
    SEE(hash(buffer + PAGE, CHECK(read, pair[0], buffer + PAGE, PAGE)));
    close_pair(pair);
}

STEP(4)
{
    int pair[2];
    i64 offset, to = fd_among(REGULAR | STREAM, REGULAR | STREAM | DIRECTORY | PATH_ONLY);
    MUST(pipe2, pair, O_NONBLOCK);
    RAW(write, pair[1], data(200), below(200) + 1);
    CHECK(splice, pair[0], 0, to, optional_offset(&offset), below(300), splice_flags());
    SEE(offset);
    see_data(CHECK(vmsplice, pair[0], pieces(300), 3, SPLICE_F_NONBLOCK));
    close_pair(pair);
}

/* Linux needs tens of milliseconds to destroy a context, so all steps share one. */
static aio_context_t aio_context;

STEP(1)
{
    aio_context_t context = OR_BAD(0, 1);
    NEEDS(AIO);
    if (aio_context && !context && below(4))
        return (void)CHECK(io_destroy, 1);
    if (!CHECK(io_setup, OR_BAD(8, 0), POINTER(&context))) {
        if (aio_context)
            CHECK(io_destroy, aio_context);
        aio_context = context;
    }
}

/* Table: requests on pipes and sockets do not wait. */
STEP(6)
{
    struct io_event event;
    NEEDS(AIO);
    if (!aio_context)
        MUST(io_setup, 8, &aio_context);
    struct iocb request = { .aio_data = draw(), .aio_lio_opcode = OR_BAD(PICK(IOCB_CMD_PREAD, IOCB_CMD_PWRITE), 99),
                            .aio_fildes = fd_among(REGULAR, REGULAR | CLOSED | PATH_ONLY), .aio_buf = (u64)data(300),
                            .aio_nbytes = below(300) + 1, .aio_offset = some_offset(), .aio_reserved2 = OR_BAD(0, 1) };
    i64 submitted = CHECK(io_submit, OR_BAD(aio_context, 0), OR_BAD(1, 0, -1), POINTER(PAIR(&request, 0))) == 1;
    CHECK(io_cancel, aio_context, POINTER(&request), &event);
    if (below(4) == 0)
        below(2) ? CHECK(io_getevents, aio_context, 2, 1, &event, 0) : CHECK(io_pgetevents, 0, 0, 1, &event, 0, 0);
    i64 *timeout = PAIR(submitted * LONG_S, 0);
    if (below(2) ? CHECK(io_getevents, aio_context, 1, 1, &event, timeout) == 1
                 : CHECK(io_pgetevents, aio_context, 1, 1, &event, timeout, PAIR(&(u64){ ~0ul }, SIGSET_SIZE)) == 1) {
        SEE(event.data);
        see_data(SEE(event.res));
    }
}
