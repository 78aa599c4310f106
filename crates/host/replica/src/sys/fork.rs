//! Forks a child that has a copy-on-write view of this process's memory.
//!
//! Invariant: the child holds only the descriptors that the caller names. A link, lock or disk that stayed open in it
//! would make a dead replica look alive. The child is killed when the thread that forked it exits.
//!
//! Source: fork(2), close_range(2) (Linux 5.9), PR_SET_PDEATHSIG(2const).

use pollux_fs::broker::{self, Channel, Service};
use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, kill_process_group, waitpgid, waitpid};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A forked child. Dropping this value kills and reaps it and its process group.
#[derive(Debug)]
pub(crate) struct Child(Pid);

impl Drop for Child {
    fn drop(&mut self) {
        // No other code reaps the child, so its PID cannot have been reused.
        let _ = kill_process(self.0, Signal::KILL);
        let _ = kill_process_group(self.0, Signal::KILL);
        while matches!(waitpid(Some(self.0), WaitOptions::empty()), Err(rustix::io::Errno::INTR)) {}
        while matches!(waitpgid(self.0, WaitOptions::empty()), Ok(_) | Err(rustix::io::Errno::INTR)) {}
    }
}

/// Runs `work` in a forked child. Parent and child each get one end of a socket pair.
///
/// The child has only the calling thread, so `work` deadlocks on any lock that another thread held. It must
/// not use inherited descriptors other than `kept_fds`, or write to shared mappings.
pub(crate) fn fork(mut kept_fds: Vec<RawFd>, work: impl FnOnce(UnixStream)) -> io::Result<(Child, UnixStream)> {
    let (parent_end, child_end) = UnixStream::pair()?;
    kept_fds.push(child_end.as_raw_fd());
    kept_fds.sort_unstable();
    let parent = getpid();
    // A container's first process may not reap the child's orphans.
    rustix::process::set_child_subreaper(Some(parent))?;
    // SAFETY: the C library keeps its allocator consistent in the child. All other state that other threads
    // were modifying is behind locks, which stay locked. The child never returns from this function, so no
    // resource is dropped twice.
    let pid = unsafe { libc::fork() };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    if let Some(pid) = Pid::from_raw(pid) {
        // Without that, the child still runs. The replica does not wait, because its guest would.
        let _ = Channel::open(Service::OomScore).and_then(|broker| broker.send(&pid.as_raw_pid(), &[]));
        return Ok((Child(pid), parent_end));
    }
    if isolate_child(parent, &kept_fds) {
        // The logging thread does not exist in the child, and may have held its lock.
        let _no_logging = tracing::dispatcher::set_default(&tracing::Dispatch::none());
        let _ = catch_unwind(AssertUnwindSafe(|| work(child_end)));
    }
    // SAFETY: `_exit` ends the process without running the parent's exit handlers.
    unsafe { libc::_exit(0) }
}

/// Makes the child of this broker's replica that `channel` names the first victim when the host is short of memory. No
/// Landlock rule can allow that one file of /proc.
pub(crate) fn serve_oom_score(channel: &Channel) -> io::Result<()> {
    let (pid, _): (i32, _) = channel.receive()?;
    let replica = Pid::as_raw(getppid());
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    if !status.lines().any(|line| line == format!("PPid:\t{replica}")) {
        return Err(broker::refusal(&pid));
    }
    std::fs::write(format!("/proc/{pid}/oom_score_adj"), "1000")
}

/// Blocks signals, closes all descriptors except the sorted `kept_fds`, and ties the child's life to the parent. Returns
/// false if that fails or the parent has already exited.
fn isolate_child(parent: Pid, kept_fds: &[RawFd]) -> bool {
    let kept = kept_fds.iter().map(|fd| fd.cast_unsigned());
    let mut gaps = [0].into_iter().chain(kept.clone().map(|fd| fd + 1)).zip(kept.chain([u32::MAX]));
    // SAFETY: the signal set is initialized before it is read. With all signals blocked, no handler can write
    // to a closed descriptor, and the descriptors' owners are never used or dropped in the child.
    let is_closed = unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        // A refused syscall would otherwise kill the child.
        libc::sigdelset(&raw mut all, libc::SIGSYS);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, std::ptr::null_mut());
        gaps.all(|(start, end)| start >= end || libc::syscall(libc::SYS_close_range, start, end - 1, 0) == 0)
    };
    // A message for standard error must not reach a file that has taken its number.
    std::mem::forget([(); 3].map(|()| std::fs::File::open("/dev/null")));
    // The name is only for display.
    let _ = rustix::thread::set_name(c"pollux-orbit");
    is_closed
        && rustix::process::setpgid(None, None).is_ok()
        && rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).is_ok()
        && getppid() == Some(parent)
}
