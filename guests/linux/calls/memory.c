/* Mappings within one region. Source: mmap(2), mremap(2), madvise(2), mlock(2), process_vm_readv(2). */

enum { REGION_PAGES = 16, READ_WRITE = PROT_READ | PROT_WRITE, PRIVATE = MAP_PRIVATE | MAP_ANONYMOUS };
/* No kernel puts a mapping here on its own, so holes in the region stay holes. */
#define REGION 0x200000000000l

struct range { i64 start, len; };

static struct range some_range(void)
{
    i64 page = below(REGION_PAGES), pages = below(below(2) ? 2 : REGION_PAGES) % (REGION_PAGES - page) + 1;
    struct range range = { REGION + page * PAGE, pages * PAGE - PICK(0, 0, 1) };
    if (rarely())
        below(2) ? (range.start++, range.len -= 2) : (range.len = 0);
    return range;
}

#define RANGE_STEP(weight, name, ...) \
    STEP(weight) { struct range range = some_range(); CHECK(name, range.start, range.len, ##__VA_ARGS__); }

static i64 protection(void) { return PICK(PROT_NONE, PROT_READ, READ_WRITE, READ_WRITE, READ_WRITE); }

STEP(12)
{
    struct range range = some_range();
    i64 flags = OR_BAD(PICK(MAP_PRIVATE, MAP_SHARED), 0) | PICK(MAP_FIXED, MAP_FIXED, MAP_FIXED, MAP_FIXED_NOREPLACE);
    CHECK(mmap, range.start, range.len, protection(), flags | MAP_ANONYMOUS | some_bits(MAP_NORESERVE | MAP_POPULATE),
          -1, 0);
}

/* It is unspecified whether a private mapping shows later changes of its file, and whether a failed call removes the
 * previous mapping. */
STEP(6)
{
    struct range range = some_range();
    i64 fd = fd_among(REGULAR, ~(ANONYMOUS | DEVICE | TCP)), offset = OR_BAD(below(3) * PAGE, 1);
    i64 flags = OR_BAD(PICK(MAP_SHARED, MAP_SHARED_VALIDATE), MAP_SHARED_VALIDATE | 1 << 23);
    /* Table: a mapping does not keep its locks. So it gets an open file that has none. */
    int is_reopened = kind_of(fd) == REGULAR;
    if (is_reopened)
        fd = MUST(open, path_of(fd), RAW(fcntl, fd, F_GETFL) & O_ACCMODE);
    RAW(munmap, range.start, range.len);
    CHECK(mmap, range.start, range.len, protection(), flags | MAP_FIXED, fd, offset);
    if (is_reopened)
        RAW(close, fd);
}

STEP(2)
{
    i64 fd = fd_among(REGULAR, ~(ANONYMOUS | TCP)),
        address = CHECK_ERROR(mmap, 0, 2 * PAGE, READ_WRITE, MAP_PRIVATE, fd, 0);
    if (address < 0)
        return;
    CHECK(getcpu, address + below(2) * PAGE, 0);
    see_data(CHECK(pread64, fd, buffer, 2 * PAGE, 0));
    CHECK(munmap, address, 2 * PAGE);
}

RANGE_STEP(2, munmap)
RANGE_STEP(4, mprotect, OR_BAD(protection(), BAD_FLAG, PROT_GROWSDOWN | PROT_GROWSUP))
RANGE_STEP(2, pkey_mprotect, protection(), OR_BAD(-1, 99))
RANGE_STEP(3, msync, OR_BAD(PICK(MS_SYNC, MS_ASYNC, MS_INVALIDATE, 0), MS_SYNC | MS_ASYNC, 8))
/* Table: `MADV_FREE` frees at once. */
RANGE_STEP(6, madvise, OR_BAD(PICK(MADV_DONTNEED, MADV_DONTNEED, MADV_NORMAL, MADV_RANDOM, MADV_SEQUENTIAL, MADV_REMOVE,
                                   MADV_DONTFORK, MADV_DOFORK, MADV_WIPEONFORK, MADV_KEEPONFORK), 7, BAD_COMMAND))
/* Table: every page is reported as resident. */
RANGE_STEP(3, mincore, range.len > PAGE ? (i64)buffer : POINTER(buffer))

/* Table: the range lies within one mapping. A kernel may or may not merge neighbours, so the source is one page. */
STEP(4)
{
    struct range from = some_range(), to = some_range();
    i64 flags = OR_BAD(MREMAP_MAYMOVE | MREMAP_FIXED, MREMAP_FIXED, BAD_FLAG);
    if (RAW(msync, from.start & -PAGE, PAGE, MS_ASYNC))
        CHECK(mremap, from.start, PAGE, PAGE, 0, 0);
    else
        CHECK(mremap, from.start, PAGE, to.len, flags, to.start);
}

STEP(2)
{
    i64 address = MUST(mmap, 2 * REGION, 4 * PAGE, READ_WRITE, PRIVATE | MAP_FIXED, -1, 0);
    CHECK(mremap, address, below(4) * PAGE + 1, OR_BAD(below(8) * PAGE + 1, 0), 0, 0);
    CHECK(msync, address, below(8) * PAGE + 1, MS_ASYNC);
    RAW(munmap, address, 8 * PAGE);
}

STEP(1)
{
    i64 fd = MUST(memfd_create, "pages", 0), address = 2 * REGION;
    MUST(pwrite64, fd, data(BUFFER), BUFFER, 0);
    MUST(mmap, address, BUFFER, READ_WRITE, OR_BAD(MAP_SHARED, MAP_PRIVATE) | MAP_FIXED, fd, 0);
    CHECK(remap_file_pages, address + below(5) * PAGE, OR_BAD(PAGE, 0), OR_BAD(0, PROT_READ), below(4), 0);
    SEE(hash((void *)address, BUFFER));
    RAW(munmap, address, BUFFER);
    RAW(close, fd);
}

CHILD_STEP(1, seal_mappings)
{
    NEEDS(LINUX_6_18);
    i64 address = MUST(mmap, 2 * REGION, 4 * PAGE, protection(), PRIVATE | MAP_FIXED, -1, 0);
    CHECK(mseal, address + OR_BAD(below(4) * PAGE, 1), below(3) * PAGE, OR_BAD(0, 1));
    CHECK(mprotect, address + below(4) * PAGE, PAGE, protection());
    CHECK(madvise, address + below(4) * PAGE, PAGE, MADV_DONTNEED);
    CHECK(mmap, address + below(4) * PAGE, PAGE, READ_WRITE, PRIVATE | MAP_FIXED, -1, 0);
    CHECK(munmap, address, below(4) * PAGE + 1);
}

/* Accesses the region through a pipe, so that a fault gives an error and not a signal. */
STEP(16)
{
    int pair[2];
    i64 address = REGION + below(REGION_PAGES) * PAGE, len = below(PAGE) + 1, stores = below(2);
    MUST(pipe2, pair, O_NONBLOCK);
    /* What a mapping stores beyond the end of its file is unspecified, so stores are to the first byte. */
    if (CHECK(write, pair[1], stores ? (i64)data(1) : address, stores ? 1 : len) > 0)
        see_data(CHECK(read, pair[0], stores ? address : (i64)buffer, len) * !stores);
    close_pair(pair);
}

/* The limit is 16 pages. */
STEP(4)
{
    i64 address = MUST(mmap, 2 * REGION, 24 * PAGE, READ_WRITE, PRIVATE | MAP_FIXED, -1, 0);
    for (u32 i = 0; i < 4; i++) {
        i64 start = address + OR_BAD(below(12 * PAGE), 24 * PAGE), len = below(12 * PAGE) + 1;
        switch (below(4)) {
        case 0: CHECK(mlock, start, len); break;
        case 1: CHECK(mlock2, start, len, FLAGS(MLOCK_ONFAULT, 2)); break;
        case 2: CHECK(munlock, start, len); break;
        default: CHECK(madvise, start & -PAGE, len, MADV_DONTNEED);
        }
    }
    RAW(munmap, address, 24 * PAGE);
}

STEP(1)
{
    CHECK(mlockall, OR_BAD(PICK(MCL_FUTURE, MCL_FUTURE | MCL_ONFAULT, MCL_CURRENT), 0, MCL_ONFAULT, 8));
    RAW(munmap, CHECK_ERROR(mmap, 0, 20 * PAGE, READ_WRITE, PRIVATE, -1, 0), 20 * PAGE);
    CHECK(munlockall);
}

STEP(1)
{
    i64 start = CHECK_ERROR(brk, 0), end = start + below(5 * PAGE);
    SEE(CHECK_ERROR(brk, OR_BAD(end, 1, 1l << 47)) - start);
    RAW(brk, start);
}

STEP(4)
{
    NEEDS(INSPECTION);
    i64 *remote = PAIR(POINTER(buffer + PAGE), below(300)), *local = PAIR(POINTER(data(2 * PAGE)), below(300));
    i64 pid = own_pid(), count = OR_BAD(1, 0, 2000), flags = OR_BAD(0, 1);
    below(2) ? CHECK(process_vm_readv, pid, POINTER(local), 1, remote, count, flags)
             : CHECK(process_vm_writev, pid, local, count, POINTER(remote), 1, flags);
    see_data(2 * PAGE);
}

STEP(1)
{
    i64 command =
        PICK(MEMBARRIER_CMD_QUERY, MEMBARRIER_CMD_PRIVATE_EXPEDITED, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED);
    CHECK_ERROR(membarrier, OR_BAD(command, 3, BAD_FLAG), OR_BAD(0, 2), 0);
}
