// What programs can learn about files and processes: core dumps, handles, notifications and personalities.
#include "test.h"
#include <elf.h>
#include <sys/inotify.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/select.h>
#include <sys/timex.h>

#define SYS_CACHESTAT 451
#define SYS_MSEAL 462
#define PAGE 4096

static char *map_pages(int count, int protection) {
    return OK(mmap(NULL, count * PAGE, protection, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
}

// Returns the byte at `addr` in the file `core`, or -1 if the file lacks it.
static int dumped_byte(char *addr) {
    int fd = OK(open("core", O_RDONLY));
    Elf64_Ehdr header;
    Elf64_Phdr segment;
    unsigned char byte;
    OK(read(fd, &header, sizeof header));
    EQUAL(header.e_type, ET_CORE);
    for (int i = 0; i < header.e_phnum; i++) {
        OK(read(fd, &segment, sizeof segment));
        uint64_t offset = (uint64_t)addr - segment.p_vaddr;
        if (offset < segment.p_filesz && pread(fd, &byte, 1, segment.p_offset + offset) == 1) return byte;
    }
    return -1;
}

// The host's `core_pattern` may name a program.
POLLUX_TEST(a_core_dump_holds_the_memory_that_is_not_excluded) {
    EQUAL(wait_status(CHILD(abort())), SIGABRT);
    FAILS(access("core", F_OK), ENOENT);
    OK(setrlimit(RLIMIT_CORE, &(struct rlimit){RLIM_INFINITY, RLIM_INFINITY}));
    EQUAL(wait_status(CHILD(raise(SIGTERM))), SIGTERM);
    EQUAL(wait_status(CHILD(become_user(); abort())), SIGABRT);
    char *pages = map_pages(2, PROT_READ | PROT_WRITE);
    pages[0] = pages[PAGE] = 42;
    OK(madvise(pages + PAGE, PAGE, MADV_DONTDUMP));
    siginfo_t info;
    OK(waitid(P_PID, CHILD(abort()), &info, WEXITED));
    ASSERT(info.si_code == CLD_DUMPED && info.si_status == SIGABRT);
    EQUAL(dumped_byte(pages), 42);
    EQUAL(dumped_byte(pages + PAGE), -1);
    OK(write(OK(open("/proc/self/coredump_filter", O_WRONLY)), "0x2", 3));
    ASSERT(WCOREDUMP(wait_status(CHILD(abort()))));
    EQUAL(dumped_byte(pages), -1);
}

TEST(sealed_mappings_do_not_change) {
    char *pages = map_pages(3, PROT_READ);
    if (syscall(SYS_MSEAL, pages + PAGE, PAGE, 0) && errno == ENOSYS) return;
    FAILS(munmap(pages, 3 * PAGE), EPERM);
    FAILS(mprotect(pages + PAGE, PAGE, PROT_WRITE), EPERM);
    FAILS(madvise(pages + PAGE, PAGE, MADV_DONTNEED), EPERM);
    FAILS(mremap(pages + PAGE, PAGE, 2 * PAGE, MREMAP_MAYMOVE), EPERM);
    FAILS(mremap(pages, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, pages + PAGE), EPERM);
    EQUAL(wait_status(CHILD(FAILS(mmap(pages, 2 * PAGE, 0, MAP_PRIVATE | MAP_ANON | MAP_FIXED, -1, 0), EPERM))), 0);
    OK(munmap(pages + 2 * PAGE, PAGE));
    FAILS(syscall(SYS_MSEAL, pages, 3 * PAGE, 0), ENOMEM);
}

TEST(remap_file_pages_rearranges_a_shared_mapping) {
    int fd = create_file("file", "a");
    OK(pwrite(fd, "b", 1, PAGE));
    char *pages = OK(mmap(NULL, 2 * PAGE, PROT_READ, MAP_SHARED, fd, 0));
    OK(remap_file_pages(pages, PAGE, 0, 1, 0));
    EQUAL(pages[0], 'b');
    FAILS(remap_file_pages(map_pages(1, PROT_READ), PAGE, 0, 1, 0), EINVAL);
}

TEST(maps_shows_the_requested_protection) {
    map_pages(1, PROT_WRITE);
    ASSERT(strstr(read_text("/proc/self/maps"), " -w-p "));
}

TEST(cachestat_skips_holes) {
    int fd = OK(memfd_create("file", 0));
    uint64_t range[2] = {0, 0}, state[5];
    OK(pwrite(fd, "ab", 2, 5 * PAGE - 1));
    if (syscall(SYS_CACHESTAT, fd, range, state, 0) && errno == ENOSYS) return;
    EQUAL(state[0], 2);
    range[1] = 4 * PAGE + 1;
    OK(syscall(SYS_CACHESTAT, fd, range, state, 0));
    EQUAL(state[0], 1);
}

TEST(a_handle_identifies_a_file) {
    struct { struct file_handle header; char bytes[MAX_HANDLE_SZ]; } first = {0}, second = {{MAX_HANDLE_SZ}};
    struct statx status;
    int mount, fd = create_file("file", "");
    FAILS(name_to_handle_at(AT_FDCWD, "file", &first.header, &mount, 0), EOVERFLOW);
    OK(name_to_handle_at(AT_FDCWD, "file", &first.header, &mount, 0));
    OK(name_to_handle_at(fd, "", &second.header, &mount, AT_EMPTY_PATH));
    ASSERT(!memcmp(&first, &second, sizeof first));
    OK(name_to_handle_at(AT_FDCWD, ".", &second.header, &mount, 0));
    ASSERT(memcmp(&first, &second, sizeof first));
    FAILS(name_to_handle_at(AT_FDCWD, "/proc/self", &first.header, &mount, 0), EOPNOTSUPP);
    OK(statx(fd, "", AT_EMPTY_PATH, STATX_BTIME | STATX_CTIME | STATX_MNT_ID, &status));
    EQUAL(status.stx_mnt_id, mount);
    BETWEEN(status.stx_btime.tv_sec, time(NULL) - TIMEOUT_S, status.stx_ctime.tv_sec);
}

POLLUX_TEST(sysfs_and_ustat_describe_file_systems) {
    char name[32];
    struct stat status;
    OK(syscall(SYS_sysfs, 2, OK(syscall(SYS_sysfs, 1, "proc")), name));
    ASSERT(!strcmp(name, "proc"));
    FAILS(syscall(SYS_sysfs, 2, OK(syscall(SYS_sysfs, 3)), name), EINVAL);
    OK(stat(".", &status));
    OK(syscall(SYS_ustat, status.st_dev, name));
    FAILS(syscall(SYS_ustat, -1, name), EINVAL);
}

TEST(a_directory_signals_a_change_once) {
    int fd = OK(open(".", O_RDONLY));
    sigset_t set;
    siginfo_t info;
    sigemptyset(&set), sigaddset(&set, SIGRTMIN), sigprocmask(SIG_BLOCK, &set, NULL);
    OK(fcntl(fd, F_SETSIG, SIGRTMIN));
    OK(fcntl(fd, F_NOTIFY, DN_CREATE));
    FAILS(fcntl(create_file("first", ""), F_NOTIFY, DN_CREATE), ENOTDIR);
    create_file("second", "");
    OK(sigwaitinfo(&set, &info));
    ASSERT(info.si_fd == fd && info.si_code == POLL_MSG);
    FAILS(sigtimedwait(&set, &info, &(struct timespec){0}), EAGAIN);
}

TEST(inotify_reports_a_removed_file_unless_excluded) {
    int fd = create_file("file", ""), all = OK(inotify_init()), linked = OK(inotify_init1(IN_NONBLOCK));
    char text[64];
    OK(inotify_add_watch(all, ".", IN_MODIFY));
    OK(inotify_add_watch(linked, ".", IN_MODIFY | IN_EXCL_UNLINK));
    sprintf(text, "/proc/self/fdinfo/%d", linked);
    ASSERT(strstr(read_text(text), " mask:4000002 "));
    OK(unlink("file"));
    OK(write(fd, "a", 1));
    OK(read(all, text, sizeof text));
    ASSERT(!strcmp(text + sizeof(struct inotify_event), "file"));
    FAILS(read(linked, text, sizeof text), EAGAIN);
}

TEST(a_personality_changes_uname_and_select) {
    struct utsname system;
    struct timeval timeout = {0, 10};
    FAILS(adjtimex(&(struct timex){.modes = 0x8000}), EINVAL);
    OK(personality(PER_LINUX32 | UNAME26 | STICKY_TIMEOUTS));
    OK(uname(&system));
    ASSERT(!strcmp(system.machine, "i686") && !strncmp(system.release, "2.6.", 4));
    OK(syscall(SYS_select, 0, NULL, NULL, NULL, &timeout));
    EQUAL(timeout.tv_usec, 10);
}

TEST(timer_slack_defaults_to_that_of_the_parent) {
    OK(write(OK(open("/proc/self/timerslack_ns", O_WRONLY)), "7000", 4));
    EQUAL(wait_status(CHILD(OK(prctl(PR_SET_TIMERSLACK, 0)); EQUAL(prctl(PR_GET_TIMERSLACK), 7000))), 0);
    EQUAL(read_number("/proc/self/timerslack_ns", ""), 7000);
}

TEST(a_read_at_the_end_of_a_file_is_an_access) {
    struct stat status;
    int fd = create_file("file", "");
    OK(futimens(fd, (struct timespec[]){{1, 0}, {2, 0}}));
    EQUAL(read(fd, &status, 1), 0);
    OK(fstat(fd, &status));
    ASSERT(status.st_atime > 2);
}

POLLUX_TEST(features_that_need_hardware_or_the_host_are_refused) {
    timer_t timer;
    FAILS(timer_create(CLOCK_BOOTTIME_ALARM, NULL, &timer), EOPNOTSUPP);
    FAILS(madvise(map_pages(1, PROT_READ), PAGE, MADV_MERGEABLE), EINVAL);
}
