//! For tests: attaches to another process, as a debugger does. Source: ptrace(2).

use rustix::process::Pid;
use std::io;

/// Traces `pid` for a moment, without stopping it.
pub(crate) fn seize(pid: Pid) -> io::Result<()> {
    // The kernel detaches when the thread exits.
    let thread = std::thread::spawn(move || {
        // SAFETY: this request reads and writes no memory.
        let result = unsafe { libc::syscall(libc::SYS_ptrace, libc::PTRACE_SEIZE, pid.as_raw_pid(), 0u64, 0u64) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    });
    thread.join().expect("the thread does not panic")
}
