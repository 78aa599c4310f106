"""`stress-ng --verify`: the stressors of system calls that need no privilege, a few operations of each."""
PACKAGES = "stress-ng"
SECONDS = 90
# Omits the stressors of CPUs, caches and devices, and those that are meant to exhaust a host.
STRESSORS = """access affinity aio aiol alarm bad-altstack brk cap chdir chmod chown clock close context copy-file daemon
dentry dir dirdeep dirmany dnotify dup dynlib env epoll eventfd exec exit-group fallocate fault fcntl fd-fork fifo
file-ioctl filename flock fork fpunch fsize fstat full futex get getdent getrandom hdd hrtimers inotify io-uring iomix
ioprio itimer kcmp kill lease link locka lockf lockmix lockofd madvise malloc membarrier memfd metamix mincore mknod mlock
mmap mmapaddr mmapfixed mmapmany mprotect mq mremap msg msync msyncmany munmap mutex nanosleep netdev nice null open
personality pidfd pipe pipeherd poll prctl procfs pseek pthread ptrace pty readahead rename resched revio rlimit
schedpolicy seal seek sem sem-sysv sendfile session set shm shm-sysv sigabrt sigbus sigchld sigfd sigfpe sighup sigill
sigio signal signest sigpending sigpipe sigq sigrt sigsegv sigsuspend sigtrap sigurg sigvtalrm sigxcpu sigxfsz sleep sock
sockabuse sockfd sockmany sockpair splice stackmmap switch symlink sync-file sysinfo tee time-warp timer timerfd touch udp
umask unlink urandom utime vfork vm-rw vm-splice wait xattr yield zero zombie""".split()
SIZES = "copy-file fallocate hdd iomix memfd mmap mremap msync readahead revio sync-file".split()
PARTS = {
    name: f"stress-ng --verify --timeout 1 --{name} 1 --{name}-ops 20"
    + (f" --{name}-bytes {'128M' if name == 'copy-file' else '4M'}" if name in SIZES else "")
    for name in STRESSORS
}


def passed(text):
    """A stressor whose syscall is missing may report that and still pass."""
    is_clean = not any(word in text for word in ("skipping", "fail: ", "not implemented"))
    return ["verify"] if is_clean and "passed: 1" in text and "(status 0)" in text else []
