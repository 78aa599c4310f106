//! Every x86-64 syscall, with its handler and its level of support.
//!
//! `docs/reference/syscalls.md` is generated from this table. A row `NUMBER => handler;` claims that the syscall behaves
//! as its manual page says, apart from hints that no program can observe. Every other difference needs a note after the
//! handler.

use super::context::{SyscallContext, SyscallResult};
use super::handler::{Handler, Support, SyscallInfo, syscall_table};
use crate::abi::Errno;
use linux_raw_sys::general;

syscall_table! {
    implemented {
        // Files
        __NR_read => sys_read;
        __NR_write => sys_write;
        __NR_readv => sys_readv;
        __NR_writev => sys_writev;
        __NR_pread64 => sys_pread64;
        __NR_pwrite64 => sys_pwrite64;
        __NR_preadv => sys_preadv;
        __NR_pwritev => sys_pwritev;
        __NR_preadv2 => sys_preadv2;
        __NR_pwritev2 => sys_pwritev2,
            "As on ext4, `RWF_NOWAIT` fails with `EOPNOTSUPP` on a regular file without `O_DIRECT`.";
        __NR_close => sys_close;
        __NR_close_range => sys_close_range,
            "`CLOSE_RANGE_UNSHARE` fails with `EINVAL` in a process with several threads.";
        __NR_dup => sys_dup;
        __NR_dup2 => sys_dup2;
        __NR_dup3 => sys_dup3;
        __NR_fcntl => sys_fcntl,
            "The write hints fail with `EINVAL`, as do `F_CREATED_QUERY` and `F_DUPFD_QUERY`. A pipe holds at most \
             1 MiB, even for root. `SIGURG` is never sent. `F_NOTIFY` lasts until the last descriptor of the open \
             directory is closed.";
        __NR_ioctl => sys_ioctl,
            "Files support `FIONREAD`, `FIONBIO`, `FIOASYNC`, `FIOCLEX`, `FIONCLEX`, `FIOQSIZE` and `FIGETBSZ`, but \
             no inode flags, extent maps or clones. Process descriptors and files in `/proc` have no requests. \
             Terminals lack flow control by characters, `EXTPROC`, and output processing other than `ONLCR`. \
             Network interfaces cannot be changed.";
        __NR_flock => sys_flock,
            "A mapping does not keep its file open, so locks and leases end when the last descriptor is closed.";
        __NR_lseek => sys_lseek, "A file of the root image, or one that has had a shared mapping, has no holes.";
        __NR_sendfile => sys_sendfile,
            "The source must be a regular file or a device such as `/dev/zero`. Data is copied.";
        __NR_copy_file_range => sys_copy_file_range;
        __NR_ftruncate => sys_ftruncate;
        __NR_fallocate => sys_fallocate,
            "No space is reserved, so a later write can fail with `ENOSPC`. Collapsing, inserting and unsharing \
             fail with `EOPNOTSUPP`. A hole frees no memory in a file that has had a shared mapping.";
        __NR_fsync => sys_fsync;
        __NR_fdatasync => sys_fsync;
        __NR_syncfs => sys_syncfs;
        __NR_sync_file_range => sys_sync_file_range;
        __NR_sync => sys_sync;
        __NR_fadvise64 => sys_fadvise64;
        __NR_readahead => sys_readahead;
        __NR_pipe => sys_pipe;
        __NR_pipe2 => sys_pipe2;
        __NR_inotify_init => sys_inotify_init;
        __NR_inotify_init1 => sys_inotify_init1;
        __NR_inotify_add_watch => sys_inotify_add_watch,
            "A directory's watch reports changes to a file only under its newest name. \
             Files in `/proc/PID` produce no events.";
        __NR_inotify_rm_watch => sys_inotify_rm_watch;
        __NR_splice => sys_splice,
            "The source must be a pipe, a stream socket, a regular file or a device such as `/dev/zero`. Data is \
             copied.";
        __NR_tee => sys_tee;
        __NR_vmsplice => sys_vmsplice, "Data is copied, so later changes to the buffer do not reach the pipe.";
        __NR_memfd_create => sys_memfd_create, "`MFD_HUGETLB` fails with `EINVAL`.";
        __NR_open => sys_open;
        __NR_creat => sys_creat;
        __NR_openat => sys_openat;
        __NR_openat2 => sys_openat2;
        __NR_stat => sys_stat;
        __NR_lstat => sys_lstat;
        __NR_fstat => sys_fstat;
        __NR_newfstatat => sys_newfstatat;
        __NR_statx => sys_statx, "Besides the basic fields there are the mount ID and the creation time, \
            which a volume does not keep.";
        __NR_statfs => sys_statfs, "The root file system and volumes appear as tmpfs.";
        __NR_fstatfs => sys_fstatfs, "As `statfs`.";
        __NR_ustat => sys_ustat;
        __NR_sysfs => sys_sysfs;
        __NR_cachestat => sys_cachestat, "No page is reported as dirty. The holes that `lseek` misses count as cached.";
        __NR_name_to_handle_at => sys_name_to_handle_at,
            "A handle only identifies a file, because `open_by_handle_at` is refused. `AT_HANDLE_MNT_ID_UNIQUE` fails \
             with `EINVAL`.";
        __NR_getdents => sys_getdents;
        __NR_getdents64 => sys_getdents64;
        __NR_access => sys_access;
        __NR_faccessat => sys_faccessat;
        __NR_faccessat2 => sys_faccessat2;
        __NR_readlink => sys_readlink;
        __NR_readlinkat => sys_readlinkat;
        __NR_getcwd => sys_getcwd;
        __NR_chdir => sys_chdir;
        __NR_fchdir => sys_fchdir;
        __NR_chroot => sys_chroot;
        __NR_mkdir => sys_mkdir;
        __NR_mkdirat => sys_mkdirat;
        __NR_mknod => sys_mknod, "Only the devices that exist in `/dev` can be opened.";
        __NR_mknodat => sys_mknodat, "As `mknod`.";
        __NR_rmdir => sys_rmdir;
        __NR_unlink => sys_unlink;
        __NR_unlinkat => sys_unlinkat;
        __NR_rename => sys_rename;
        __NR_renameat => sys_renameat;
        __NR_renameat2 => sys_renameat2, "`RENAME_WHITEOUT` fails with `EINVAL`.";
        __NR_link => sys_link;
        __NR_linkat => sys_linkat;
        __NR_symlink => sys_symlink;
        __NR_symlinkat => sys_symlinkat;
        __NR_truncate => sys_truncate;
        __NR_chmod => sys_chmod;
        __NR_fchmod => sys_fchmod;
        __NR_fchmodat => sys_fchmodat;
        __NR_fchmodat2 => sys_fchmodat2;
        __NR_chown => sys_chown;
        __NR_lchown => sys_lchown;
        __NR_fchown => sys_fchown;
        __NR_fchownat => sys_fchownat;
        __NR_utimensat => sys_utimensat,
            "Times are clamped to the years 1677 to 2262. Pipes and sockets keep no times.";
        __NR_utime => sys_utime, "As `utimensat`.";
        __NR_utimes => sys_utimes, "As `utimensat`.";
        __NR_futimesat => sys_futimesat, "As `utimensat`.";
        __NR_umask => sys_umask;
        __NR_epoll_create => sys_epoll_create;
        __NR_epoll_create1 => sys_epoll_create1;
        __NR_epoll_ctl => sys_epoll_ctl;
        __NR_epoll_wait => sys_epoll_wait;
        __NR_epoll_pwait => sys_epoll_pwait;
        __NR_epoll_pwait2 => sys_epoll_pwait2;
        __NR_poll => sys_poll;
        __NR_ppoll => sys_ppoll;
        __NR_select => sys_select;
        __NR_pselect6 => sys_pselect6;
        __NR_getxattr => sys_getxattr;
        __NR_lgetxattr => sys_lgetxattr;
        __NR_fgetxattr => sys_fgetxattr;
        __NR_listxattr => sys_listxattr;
        __NR_llistxattr => sys_llistxattr;
        __NR_flistxattr => sys_flistxattr;
        __NR_setxattr => sys_setxattr,
            "Of `system.*`, only the two POSIX ACLs exist. A file holds at most 128 KiB of attributes.";
        __NR_lsetxattr => sys_lsetxattr, "As `setxattr`.";
        __NR_fsetxattr => sys_fsetxattr, "As `setxattr`.";
        __NR_removexattr => sys_removexattr;
        __NR_lremovexattr => sys_lremovexattr;
        __NR_fremovexattr => sys_fremovexattr;
        __NR_io_setup => sys_io_setup;
        __NR_io_destroy => sys_io_destroy;
        __NR_io_submit => sys_io_submit,
            "A read waits for the disk within the syscall, unless it has `RWF_NOWAIT`. A transfer on a pipe, socket \
             or terminal completes with `EAGAIN` instead of waiting.";
        __NR_io_cancel => sys_io_cancel;
        __NR_io_getevents => sys_io_getevents;
        __NR_io_pgetevents => sys_io_pgetevents;

        // Sockets
        __NR_socket => sys_socket,
            "There are UNIX, TCP, UDP, ping and `NETLINK_ROUTE` sockets, raw sockets for ICMP only, and no packet \
             sockets. A raw socket gets IPv4 headers without their options and identification, and no ICMP errors that \
             the machine would send to itself. Netlink lists links, addresses and routes, changes nothing, and sends \
             no notifications.";
        __NR_socketpair => sys_socketpair;
        __NR_bind => sys_bind,
            "A TCP socket cannot bind to a multicast or broadcast address. The scope of an IPv6 address is ignored. A \
             closed connection does not keep its port.";
        __NR_listen => sys_listen;
        __NR_accept => sys_accept;
        __NR_accept4 => sys_accept4;
        __NR_connect => sys_connect,
            "A local TCP client that cannot wait is admitted beyond the listener's backlog. A socket keeps its \
             ephemeral port after a failure or `AF_UNSPEC`. A waiting client fails as soon as a UNIX listener is shut \
             down.";
        __NR_getsockname => sys_getsockname;
        __NR_getpeername => sys_getpeername;
        __NR_sendto => sys_sendto,
            "`MSG_OOB` and `MSG_FASTOPEN` fail with `EOPNOTSUPP`. `MSG_DONTROUTE`, `MSG_CONFIRM` and, for TCP and \
             ICMP, `MSG_MORE` have no effect. Without a NIC, multicast uses the loopback interface.";
        __NR_recvfrom => sys_recvfrom,
            "There is no urgent data, and the error queue has no timestamps. `MSG_PEEK` with `MSG_WAITALL` waits \
             for at most half the receive buffer from another machine, or 204 KiB from this one. A UNIX datagram may \
             lack a name that its sender took after sending it.";
        __NR_sendmsg => sys_sendmsg,
            "As `sendto`. The control messages are `SCM_RIGHTS`, `SCM_CREDENTIALS`, `UDP_SEGMENT`, and for IPv4 and \
             IPv6 the source address, the interface for multicast, hop limit and traffic class. Others fail with \
             `EINVAL`.";
        __NR_recvmsg => sys_recvmsg,
            "As `recvfrom`. Streams have no timestamps. An error comes with no other control message.";
        __NR_sendmmsg => sys_sendmmsg, "As `sendmsg`.";
        __NR_recvmmsg => sys_recvmmsg, "As `recvmsg`.";
        __NR_shutdown => sys_shutdown;
        __NR_setsockopt => sys_setsockopt,
            "These are stored and have no effect: `SO_DONTROUTE`, `SO_OOBINLINE`, `SO_PRIORITY`, `SO_MARK`, \
             `SO_DEBUG`, `SO_NO_CHECK`, `SO_PASSSEC`, `SO_BUSY_POLL`, `SO_INCOMING_CPU`, a time in `SO_LINGER`, \
             `IP_BIND_ADDRESS_NO_PORT`, `IP_RETOPTS`, `IPV6_MTU`, those of netlink, and those of TCP except \
             `TCP_INQ`, `TCP_MAXSEG`, `TCP_SYNCNT`, keep-alive and the user timeout. TCP always sends as with \
             `TCP_NODELAY`. `SO_MAX_PACING_RATE` limits only TCP, and `UDP_GRO` joins only what a local socket has \
             sent with `UDP_SEGMENT`. Socket filters, `IP_MSFILTER`, `MCAST_MSFILTER`, `IP_HDRINCL`, `SO_PEEK_OFF`, \
             `SO_TIMESTAMPING`, `SO_ZEROCOPY`, IP header options and other rare options fail with `ENOPROTOOPT`.";
        __NR_getsockopt => sys_getsockopt,
            "As `setsockopt`. `TCP_INFO` ends with `tcpi_bytes_retrans`, and has no delivery statistics. For a \
             connection within the machine it has only the state and the segment size. `TCP_CONGESTION` is always \
             `cubic`.";

        // Interprocess communication
        __NR_futex => sys_futex,
            "Locks with priority inheritance are plain locks. An unlock wakes one waiter, which competes with new \
             callers. Waiters also compete after they are requeued, and are not woken if the owner exits without a \
             robust list.";
        __NR_futex_waitv => sys_futex_waitv;
        __NR_mq_open => sys_mq_open,
            "There is no `/dev/mqueue`. `read` and `write` fail on a queue, and `fstat` does not describe it.";
        __NR_mq_unlink => sys_mq_unlink;
        __NR_mq_timedsend => sys_mq_timedsend;
        __NR_mq_timedreceive => sys_mq_timedreceive;
        __NR_mq_notify => sys_mq_notify, "A registration lasts until the process closes its last descriptor of the queue.";
        __NR_mq_getsetattr => sys_mq_getsetattr;
        __NR_msgget => sys_msgget;
        __NR_msgsnd => sys_msgsnd;
        __NR_msgrcv => sys_msgrcv;
        __NR_msgctl => sys_msgctl;
        __NR_semget => sys_semget;
        __NR_semop => sys_semop;
        __NR_semtimedop => sys_semtimedop;
        __NR_semctl => sys_semctl;
        __NR_shmget => sys_shmget, "A segment is at most as large as the machine's memory. There are no huge pages.";
        __NR_shmat => sys_shmat, "`SHM_EXEC` fails with `EACCES`.";
        __NR_shmdt => sys_shmdt, "Detaching by `exit` or `execve` does not update the segment's time and PID.";
        __NR_shmctl => sys_shmctl, "`SHM_LOCK` only sets a flag. Every page counts as resident.";

        // Memory
        __NR_brk => sys_brk;
        __NR_munmap => sys_munmap;
        __NR_mprotect => sys_mprotect;
        __NR_pkey_mprotect => sys_pkey_mprotect;
        __NR_mmap => sys_mmap, "`MAP_HUGETLB` fails with `ENOMEM`. `MAP_POPULATE` allocates nothing. The addresses from \
            0x54fffffff000 to 0x568000000000, and from 0x7ef000000000 up, cannot be mapped. Programs and libraries \
            do not show later changes to the file. After 16,384 pages of private file mappings have been \
            written, each write copies 128 KiB. A `MAP_GROWSDOWN` mapping grows only when the program itself \
            accesses it.";
        __NR_mremap => sys_mremap, "The range must lie within one mapping.";
        __NR_remap_file_pages => sys_remap_file_pages;
        __NR_mseal => sys_mseal;
        __NR_msync => sys_msync, "A file with a writable shared mapping gets a new modification time here and when \
            it is unmapped, even if nothing was stored.";
        __NR_madvise => sys_madvise, "`MADV_FREE` frees at once. Advice about huge pages and paging has no \
            effect. Page merging, guard regions and memory poisoning fail with `EINVAL`.";
        __NR_mincore => sys_mincore, "Every mapped page is reported as resident. There is no `/proc/PID/pagemap`.";
        __NR_mlock => sys_mlock, "Locked memory is counted against `RLIMIT_MEMLOCK`, but is not allocated in advance \
            or locked on the host.";
        __NR_mlock2 => sys_mlock2, "Locked memory is counted against `RLIMIT_MEMLOCK`, but is not allocated in \
            advance or locked on the host.";
        __NR_mlockall => sys_mlockall, "Locked memory is counted against `RLIMIT_MEMLOCK`, but is not allocated in \
            advance or locked on the host.";
        __NR_munlock => sys_munlock;
        __NR_munlockall => sys_munlockall;
        __NR_process_vm_readv => sys_process_vm_readv, "The transfer ends at a page of a volume's file that is not in memory.";
        __NR_process_vm_writev => sys_process_vm_writev, "The transfer ends at a page of a volume's file that is not in memory.";
        __NR_membarrier => sys_membarrier;

        // Threads and processes
        __NR_clone => sys_clone, "A thread must share descriptors and working directory with its process, or the call \
            fails with `EINVAL`. Namespaces, `set_tid` and `CLONE_INTO_CGROUP` are refused. Only threads share \
            `SEM_UNDO` adjustments, record locks and I/O priorities.";
        __NR_clone3 => sys_clone3, "As `clone`.";
        __NR_unshare => sys_unshare, "Namespaces fail with `EPERM`. A thread cannot stop sharing with its process.";
        __NR_fork => sys_fork, "The time that it takes grows with the size of the mappings, even if they are unused.";
        __NR_vfork => sys_vfork;
        __NR_execve => sys_execve;
        __NR_execveat => sys_execveat;
        __NR_exit => sys_exit;
        __NR_exit_group => sys_exit_group;
        __NR_set_tid_address => sys_set_tid_address;
        __NR_set_robust_list => sys_set_robust_list;
        __NR_get_robust_list => sys_get_robust_list;
        __NR_wait4 => sys_wait4, "See `getrusage` for the usage.";
        __NR_waitid => sys_waitid, "See `getrusage` for the usage.";
        __NR_pidfd_open => sys_pidfd_open;
        __NR_pidfd_send_signal => sys_pidfd_send_signal, "As `kill`.";
        __NR_pidfd_getfd => sys_pidfd_getfd;
        __NR_kcmp => sys_kcmp, "`KCMP_EPOLL_TFD` is refused.";
        __NR_getpid => sys_getpid;
        __NR_gettid => sys_gettid;
        __NR_getppid => sys_getppid;
        __NR_getpgid => sys_getpgid;
        __NR_getpgrp => sys_getpgrp;
        __NR_getsid => sys_getsid;
        __NR_setpgid => sys_setpgid;
        __NR_setsid => sys_setsid;
        __NR_getrlimit => sys_getrlimit;
        __NR_setrlimit => sys_setrlimit, "`RLIMIT_SIGPENDING` applies to each thread and process, not to the user. \
            The main thread's stack is at most 512 MiB, and does not shrink. A core dump lacks the vector registers \
            and the names of mapped files, and is at most as large as the machine's memory. `RLIMIT_RTPRIO` and \
            `RLIMIT_RTTIME` have nothing to limit.";
        __NR_prlimit64 => sys_prlimit64, "As `setrlimit`.";
        __NR_getrusage => sys_getrusage, "All CPU time counts as user time. Page faults and block I/O are not \
            counted. `ru_maxrss` comes from occasional measurements, and can be too low.";
        __NR_prctl => sys_prctl, "Only the options for names, the parent-death signal, subreapers, dumpability, \
            capabilities, `no_new_privs`, seccomp, timer slack and huge pages exist. The parent-death signal is sent \
            when the parent process exits, not its thread.";
        __NR_seccomp => sys_seccomp, "Filters do not see the calls that Linux's vDSO answers: `gettimeofday`, `time`, \
            `getcpu`, and `clock_gettime` and `clock_getres` except for CPU-time and alarm clocks. There are no \
            user-space notifications. Strict mode allows `rdtsc`. Logged actions appear in the observers' kernel log.";
        __NR_arch_prctl => sys_arch_prctl, "`ARCH_SET_CPUID` fails with \
            `ENODEV`. There are no options for shadow stacks or extended register state.";
        __NR_personality => sys_personality, "`READ_IMPLIES_EXEC` and `ADDR_COMPAT_LAYOUT` fail with `EINVAL`. \
            Addresses are never random, and page 0 is never mapped. A set-ID program keeps the flags.";

        // Credentials
        __NR_getuid => sys_getuid;
        __NR_geteuid => sys_geteuid;
        __NR_getgid => sys_getgid;
        __NR_getegid => sys_getegid;
        __NR_getresuid => sys_getresuid;
        __NR_getresgid => sys_getresgid;
        __NR_setuid => sys_setuid;
        __NR_setgid => sys_setgid;
        __NR_setreuid => sys_setreuid;
        __NR_setregid => sys_setregid;
        __NR_setresuid => sys_setresuid;
        __NR_setresgid => sys_setresgid;
        __NR_setfsuid => sys_setfsuid;
        __NR_setfsgid => sys_setfsgid;
        __NR_getgroups => sys_getgroups;
        __NR_setgroups => sys_setgroups;
        __NR_capget => sys_capget;
        __NR_capset => sys_capset;

        // Signals
        __NR_kill => sys_kill, "A blocked syscall continues after a stop, where Linux restarts it or lets it fail \
            with `EINTR`.";
        __NR_tkill => sys_tkill;
        __NR_tgkill => sys_tgkill;
        __NR_rt_sigaction => sys_rt_sigaction;
        __NR_rt_sigprocmask => sys_rt_sigprocmask;
        __NR_rt_sigpending => sys_rt_sigpending;
        __NR_rt_sigsuspend => sys_rt_sigsuspend;
        __NR_rt_sigtimedwait => sys_rt_sigtimedwait;
        __NR_rt_sigqueueinfo => sys_rt_sigqueueinfo;
        __NR_rt_tgsigqueueinfo => sys_rt_tgsigqueueinfo;
        __NR_rt_sigreturn => sys_rt_sigreturn;
        __NR_sigaltstack => sys_sigaltstack;
        __NR_signalfd => sys_signalfd;
        __NR_signalfd4 => sys_signalfd4;
        __NR_pause => sys_pause;
        __NR_restart_syscall => sys_restart_syscall;

        // Scheduling
        __NR_sched_yield => sys_sched_yield;
        __NR_getcpu => sys_getcpu;
        __NR_sched_getaffinity => sys_sched_getaffinity;
        __NR_sched_setaffinity => sys_sched_setaffinity;
        __NR_sched_getscheduler => sys_sched_getscheduler;
        __NR_sched_getparam => sys_sched_getparam;
        __NR_sched_setparam => sys_sched_setparam;
        __NR_sched_getattr => sys_sched_getattr;
        __NR_sched_get_priority_max => sys_sched_get_priority_max;
        __NR_sched_get_priority_min => sys_sched_get_priority_min;
        __NR_sched_rr_get_interval => sys_sched_rr_get_interval;
        __NR_getpriority => sys_getpriority;
        __NR_ioprio_get => sys_ioprio_get;
        __NR_sched_setscheduler => sys_sched_setscheduler, "Real-time policies fail with `EPERM`. `SCHED_BATCH` is \
            the same as the default policy.";
        __NR_sched_setattr => sys_sched_setattr, "As `sched_setscheduler`.";
        __NR_setpriority => sys_setpriority;
        __NR_ioprio_set => sys_ioprio_set, "The priority is reported back, and has no other effect.";

        // The machine
        __NR_uname => sys_uname, "The release is 6.1. Few features of later versions exist.";
        __NR_sethostname => sys_sethostname;
        __NR_setdomainname => sys_setdomainname;
        __NR_getrandom => sys_getrandom;
        __NR_sysinfo => sys_sysinfo, "With more than eight calls per second, the free memory is that of the last \
            measurement.";

        // Time
        __NR_nanosleep => sys_nanosleep;
        __NR_clock_nanosleep => sys_clock_nanosleep, "A sleep can end a few milliseconds late while another thread \
            computes.";
        __NR_clock_gettime => sys_clock_gettime, "The clock catches up with the host's when it is read. A program \
            that keeps reading it sees steps of up to 20 µs.";
        __NR_clock_getres => sys_clock_getres;
        __NR_gettimeofday => sys_gettimeofday;
        __NR_time => sys_time;
        __NR_times => sys_times, "All CPU time counts as user time.";
        __NR_clock_settime => sys_clock_settime, "The clock cannot be set: a valid call fails with `EPERM`.";
        __NR_settimeofday => sys_settimeofday, "The clock cannot be set: a valid call fails with `EPERM`.";
        __NR_adjtimex => sys_adjtimex, "Adjustments fail with `EPERM`. The clock is reported as unsynchronised.";
        __NR_clock_adjtime => sys_clock_adjtime, "Adjustments fail with `EPERM`. The clock is reported as \
            unsynchronised.";
        __NR_setitimer => sys_setitimer;
        __NR_getitimer => sys_getitimer;
        __NR_alarm => sys_alarm;
        __NR_timer_create => sys_timer_create, "The alarm clocks fail with `EOPNOTSUPP`, as on a machine without a \
            real-time clock.";
        __NR_timer_settime => sys_timer_settime;
        __NR_timer_gettime => sys_timer_gettime;
        __NR_timer_getoverrun => sys_timer_getoverrun;
        __NR_timer_delete => sys_timer_delete;
        __NR_timerfd_create => sys_timerfd_create;
        __NR_timerfd_settime => sys_timerfd_settime;
        __NR_timerfd_gettime => sys_timerfd_gettime;
        __NR_eventfd => sys_eventfd;
        __NR_eventfd2 => sys_eventfd2;
    }

    probed {
        ENOSYS, "Programs probe for these, and have a fallback.":
            __NR_rseq __NR_io_uring_setup __NR_io_uring_enter __NR_io_uring_register __NR_mbind __NR_get_mempolicy
            __NR_set_mempolicy __NR_set_mempolicy_home_node __NR_migrate_pages __NR_move_pages __NR_map_shadow_stack
            __NR_pkey_alloc __NR_pkey_free;
    }

    refused {
        EPERM, "A workload cannot administer its machine, as in a container.":
            __NR_mount __NR_umount2 __NR_pivot_root __NR_open_tree __NR_open_tree_attr __NR_move_mount __NR_fsopen
            __NR_fsconfig __NR_fsmount __NR_fspick __NR_mount_setattr __NR_swapon __NR_swapoff __NR_reboot
            __NR_kexec_load __NR_kexec_file_load __NR_init_module __NR_finit_module __NR_delete_module __NR_acct
            __NR_quotactl __NR_quotactl_fd __NR_iopl __NR_ioperm __NR_vhangup __NR_syslog __NR_open_by_handle_at;

        EPERM, "There are no namespaces.":
            __NR_setns;

        EPERM, "A program cannot trace another.":
            __NR_ptrace;

        ENOSYS, "Linux can be built without these.":
            __NR_fanotify_init __NR_fanotify_mark __NR_add_key __NR_request_key __NR_keyctl __NR_perf_event_open
            __NR_bpf __NR_userfaultfd __NR_landlock_create_ruleset __NR_landlock_add_rule
            __NR_landlock_restrict_self __NR_memfd_secret __NR_modify_ldt __NR_uselib
            __NR_lsm_get_self_attr __NR_lsm_set_self_attr __NR_lsm_list_modules;

        ENOSYS, "Linux has removed these, or never implemented them for x86-64.":
            __NR__sysctl __NR_create_module __NR_get_kernel_syms __NR_query_module __NR_nfsservctl __NR_getpmsg
            __NR_putpmsg __NR_afs_syscall __NR_tuxcall __NR_security __NR_set_thread_area __NR_get_thread_area
            __NR_lookup_dcookie __NR_epoll_ctl_old __NR_epoll_wait_old __NR_vserver;

        ENOSYS, "Linux added these after version 6.1.":
            __NR_statmount __NR_listmount __NR_uretprobe __NR_file_getattr __NR_file_setattr __NR_setxattrat
            __NR_getxattrat __NR_listxattrat __NR_removexattrat __NR_futex_wake __NR_futex_wait __NR_futex_requeue;

        ENOSYS, "Not implemented. The C library does not use them.":
            __NR_process_madvise __NR_process_mrelease;
    }
}
