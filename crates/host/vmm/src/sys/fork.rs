//! A copy of this process that shares nothing with it but one socket: the kernel copies memory when either writes to it.
//!
//! Invariant: the copy holds no descriptor of this process. A link, a lock or a disk that stayed open in it would make a dead
//! replica look alive. It ends with the thread that has made it.
//!
//! Source: fork(2), close_range(2) (Linux 5.9), PR_SET_PDEATHSIG(2const).

use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, waitpid};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// How far the copy stands back behind the replica.
const NICE: i32 = 10;

/// The copy. It is killed, and waited for, when this is dropped.
#[derive(Debug)]
pub(crate) struct Child(Pid);

impl Drop for Child {
    fn drop(&mut self) {
        // Nobody else waits for it, so the number is still its own.
        let _ = kill_process(self.0, Signal::KILL);
        while matches!(waitpid(Some(self.0), WaitOptions::empty()), Err(rustix::io::Errno::INTR)) {}
    }
}

/// Does `work` in a copy; each gets one end of the socket.
///
/// The copy has the calling thread alone, so `work` hangs at a lock that another one held. It must use no descriptor from
/// before, and write to no memory that is mapped as shared.
pub(crate) fn fork(work: impl FnOnce(UnixStream)) -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    let parent = getpid();
    // SAFETY: the C library puts its allocator in order in the child. All else that other threads were changing is behind
    // locks, which stay locked. The child never returns from here, so nothing that owns a resource is dropped twice.
    let pid = unsafe { libc::fork() };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    if let Some(pid) = Pid::from_raw(pid) {
        return Ok((Child(pid), ours));
    }
    if part_from(parent, &theirs) {
        // The log's thread is not here, and may have held its lock.
        let _silent = tracing::dispatcher::set_default(&tracing::Dispatch::none());
        let _ = catch_unwind(AssertUnwindSafe(|| work(theirs)));
    }
    // SAFETY: it ends the process, and runs nothing of the parent's on the way.
    unsafe { libc::_exit(0) }
}

/// False: the copy cannot be kept apart, or is alone already.
fn part_from(parent: Pid, socket: &UnixStream) -> bool {
    let kept = socket.as_raw_fd().cast_unsigned();
    // SAFETY: the set is filled before it is read. No handler runs any more that could write to a descriptor which is closed
    // here, and their owners are never used or dropped in this process.
    let is_closed = unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, std::ptr::null_mut());
        (kept == 0 || libc::syscall(libc::SYS_close_range, 0, kept - 1, 0) == 0)
            && libc::syscall(libc::SYS_close_range, kept + 1, u32::MAX, 0) == 0
    };
    // A host that is short of memory or processors takes them from the copy first.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let _ = std::fs::write("/proc/self/comm", "pollux-orbit");
    let _ = rustix::process::nice(NICE);
    is_closed
        && rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).is_ok()
        && getppid() == Some(parent)
}
