//! The host process's side of the *fork server*: a launcher that forks the workers of a large pool.
//!
//! Most of the time of a worker's start goes to executing and relocating the launcher, which a fork does not repeat. The
//! server keeps one *spare* process ready. That is a child of the host process, like every worker.
//!
//! ```text
//! spare ─► host process:  its PID (i32)
//! host process ─► spare:  the index of the worker that it becomes (u64)
//! ```
//!
//! Invariant: no process that has run guest code has this socket, so the PIDs can be trusted.

use crate::child::Child;
use rustix::net::{RecvFlags, SendFlags, Shutdown};
use rustix::process::Pid;
use std::io;
use std::os::fd::OwnedFd;
use std::process::ExitStatus;

/// The server and its spare are killed on drop.
pub(crate) struct ForkServer {
    process: Child,
    /// Of type `SOCK_SEQPACKET`.
    socket: OwnedFd,
}

impl ForkServer {
    /// `process` must get the other end of `socket`.
    pub(crate) fn new(process: Child, socket: OwnedFd) -> Self {
        Self { process, socket }
    }

    /// Makes the spare process the worker `index`. Returns `None` if there is none yet, and fails if the server has ended.
    pub(crate) fn start_worker(&self, index: usize) -> io::Result<Option<Child>> {
        let spare = match self.receive_spare(RecvFlags::DONTWAIT) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            result => result?,
        };
        // If the spare has exited, the pool finds that out as for any worker.
        _ = rustix::net::send(&self.socket, &(index as u64).to_ne_bytes(), SendFlags::NOSIGNAL);
        Ok(Some(spare))
    }

    fn receive_spare(&self, flags: RecvFlags) -> io::Result<Child> {
        let mut bytes = [0; size_of::<i32>()];
        rustix::io::retry_on_intr(|| rustix::net::recv(&self.socket, &mut bytes, flags))?;
        let pid = Pid::from_raw(i32::from_ne_bytes(bytes));
        pid.map(Child::new).ok_or_else(|| io::Error::other("the fork server has ended"))
    }

    /// Returns `None` while the server runs. It also ends if its spare does.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().ok()?
    }

    /// Kills and reaps the server, so that it starts no further spare.
    pub(crate) fn kill(&mut self) {
        if self.process.kill().is_ok() {
            _ = self.process.wait();
        }
    }
}

impl Drop for ForkServer {
    /// Blocks while the server's end of the socket is still queued for it.
    fn drop(&mut self) {
        self.kill();
        _ = rustix::net::shutdown(&self.socket, Shutdown::Write);
        while let Ok(mut spare) = self.receive_spare(RecvFlags::empty()) {
            _ = spare.kill();
            _ = spare.wait();
        }
    }
}
