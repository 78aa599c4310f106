//! Runs this program as a child process.

use std::os::unix::process::CommandExt;
use std::process::Command;

/// Returns a command that runs the same build, even if an upgrade has replaced its file. See proc_pid_exe(5).
pub fn command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("pollux");
    command
}
