//! A child of this process, known by its PID. Unlike [`std::process::Child`], it may come from the
//! [fork server](super::fork_server).

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

/// Dropping it neither kills nor reaps the process.
#[derive(Debug)]
pub(crate) struct Child {
    pid: Pid,
    /// Once the process has been reaped, its PID may be another's.
    status: Option<ExitStatus>,
}

impl Child {
    /// `pid` must be that of a child that has not been reaped.
    pub(crate) fn new(pid: Pid) -> Self {
        Self { pid, status: None }
    }

    pub(crate) fn spawn(command: &mut Command) -> io::Result<Self> {
        Ok(Self::new(Pid::from_child(&command.spawn()?)))
    }

    pub(crate) fn pid(&self) -> Pid {
        self.pid
    }

    pub(crate) fn id(&self) -> u32 {
        self.pid.as_raw_pid().cast_unsigned()
    }

    pub(crate) fn kill(&self) -> io::Result<()> {
        if self.status.is_none() {
            kill_process(self.pid, Signal::KILL)?;
        }
        Ok(())
    }

    pub(crate) fn wait(&mut self) -> io::Result<()> {
        self.reap(WaitOptions::empty()).map(drop)
    }

    /// Returns `None` if the process has not exited.
    pub(crate) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.reap(WaitOptions::NOHANG)
    }

    fn reap(&mut self, options: WaitOptions) -> io::Result<Option<ExitStatus>> {
        if self.status.is_none()
            && let Some((_, status)) = retry_on_intr(|| waitpid(Some(self.pid), options))?
        {
            self.status = Some(ExitStatus::from_raw(status.as_raw()));
        }
        Ok(self.status)
    }
}
