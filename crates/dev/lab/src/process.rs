//! Helper programs: one that runs to its end, and one that runs until it is dropped.

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Child, Command};

/// Runs `command`, and returns its standard output. The error includes its standard error.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot run {command:?} ({}): {}", output.status, stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Like [`output_of`].
pub fn run_tool(program: &str, args: &[&str]) -> Result<String> {
    output_of(Command::new(program).args(args))
}

/// Sends SIGKILL to a process, unless it has exited.
pub fn kill(pid: u32) -> Result<()> {
    let target = Pid::from_raw(pid.try_into()?).context("cannot kill process 0")?;
    match kill_process(target, Signal::KILL) {
        Ok(()) | Err(Errno::SRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot kill process {pid}")),
    }
}

/// A child process that is killed with SIGKILL when it is dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Result<Self> {
        command.spawn().map(Self).with_context(|| format!("cannot start {command:?}"))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.0), signal).context("cannot signal a child process")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            tracing::warn!("cannot kill process {}: {error}", self.0.id());
        }
    }
}
