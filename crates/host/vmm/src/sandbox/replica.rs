//! The seccomp filter of a replica whose guest runs on KVM. Its vCPU threads add a much narrower one.
//!
//! A replica opens files and sockets for as long as it runs, so the filter allows that. It denies everything else,
//! such as running programs, tracing or signalling other processes, mounting, BPF and io_uring.

use super::SandboxScope;
use anyhow::{Context, Result};
use libc as c;

/// The syscalls that a replica needs beyond those of an observer.
#[rustfmt::skip]
const SYSCALLS: &[c::c_long] = &[
    // Files.
    c::SYS_open, c::SYS_openat, c::SYS_stat, c::SYS_lstat, c::SYS_newfstatat, c::SYS_statx, c::SYS_statfs,
    c::SYS_fstatfs, c::SYS_access, c::SYS_faccessat, c::SYS_faccessat2, c::SYS_getcwd, c::SYS_readlink,
    c::SYS_readlinkat, c::SYS_getdents64, c::SYS_mkdir, c::SYS_mkdirat, c::SYS_rmdir, c::SYS_rename, c::SYS_renameat,
    c::SYS_renameat2, c::SYS_link, c::SYS_linkat, c::SYS_unlink, c::SYS_unlinkat, c::SYS_chmod, c::SYS_fchmod,
    c::SYS_fchmodat, c::SYS_chown, c::SYS_fchown, c::SYS_fchownat, c::SYS_utimensat, c::SYS_flock, c::SYS_ftruncate,
    c::SYS_fallocate, c::SYS_fadvise64, c::SYS_fsync, c::SYS_fdatasync, c::SYS_sync_file_range, c::SYS_pwrite64,
    c::SYS_preadv, c::SYS_preadv2, c::SYS_pwritev, c::SYS_pwritev2, c::SYS_copy_file_range, c::SYS_dup, c::SYS_dup2,
    c::SYS_dup3, c::SYS_pipe2,
    // Sockets and events.
    c::SYS_socket, c::SYS_socketpair, c::SYS_bind, c::SYS_listen, c::SYS_accept4, c::SYS_connect, c::SYS_getsockname,
    c::SYS_getpeername, c::SYS_sendmmsg, c::SYS_recvmmsg, c::SYS_poll, c::SYS_eventfd2, c::SYS_epoll_create1,
    c::SYS_epoll_ctl, c::SYS_epoll_wait, c::SYS_epoll_pwait, c::SYS_epoll_pwait2,
    // Threads, which may add filters of their own.
    c::SYS_clone, c::SYS_clone3, c::SYS_prctl, c::SYS_seccomp, c::SYS_sched_getaffinity, c::SYS_getpriority,
    c::SYS_setpriority, c::SYS_rt_sigtimedwait,
    // Facts about the process and the host.
    c::SYS_getuid, c::SYS_geteuid, c::SYS_getgid, c::SYS_getegid, c::SYS_getppid, c::SYS_uname, c::SYS_sysinfo,
    c::SYS_prlimit64, c::SYS_getrusage, c::SYS_gettimeofday, c::SYS_time,
    // A snapshot is a forked process, whose memory the replica reads.
    c::SYS_close_range, c::SYS_process_vm_readv,
    // The resolver may load libraries.
    c::SYS_mmap, c::SYS_mprotect,
];

/// Installs the filter irreversibly.
pub(crate) fn enter(scope: SandboxScope) -> Result<()> {
    super::restrict_syscalls(scope, SYSCALLS).context("cannot restrict syscalls")
}

#[cfg(test)]
mod tests {
    #[test]
    fn replica_keeps_files_and_sockets_and_runs_no_program() {
        let confined = std::thread::spawn(|| {
            super::enter(super::SandboxScope::Thread).expect("install the filter");
            let directory = tempfile::tempdir().expect("create a temporary directory");
            pollux_fs::replace(&directory.path().join("file"), 0o600, b"text").expect("write a file");
            std::net::TcpListener::bind("localhost:0").expect("resolve a name, and listen");
            assert!(std::process::Command::new("/bin/true").status().is_err());
            assert!(rustix::process::test_kill_process(rustix::process::getpid()).is_err());
        });
        confined.join().expect("join the thread");
    }
}
