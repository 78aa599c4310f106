//! Runs the host's address hook: a program that tells a cloud or a router where a floating address now is.

use super::{Connection, lock};
use rustix::process::{Pid, Signal, kill_process_group};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
const HOOK_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `command` until it succeeds. Each attempt passes the fence, so a replica that may have been replaced starts
/// none.
pub(super) fn run_until_success(mut command: Command, connection: &Connection) {
    command.stdin(Stdio::null()).stdout(std::io::stderr()).process_group(0);
    while connection.fence.wait_until_open() {
        if let Some(registration) = &lock(&connection.registration).0 {
            command.env("POLLUX_WORKLOAD", &*String::from_utf8_lossy(&registration.workload));
            command.env("POLLUX_GENERATION", registration.generation.to_string());
        }
        let error = run_once(&mut command, connection).err();
        let error =
            error.map(|cause| format!("the address hook {} has failed: {cause}", command.get_program().display()));
        lock(&connection.hook_error).clone_from(&error);
        let Some(error) = error else { return };
        tracing::error!("{error}; will retry");
        std::thread::sleep(HOOK_RETRY_INTERVAL);
    }
}

fn run_once(command: &mut Command, connection: &Connection) -> Result<(), String> {
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    let started = Instant::now();
    while started.elapsed() < HOOK_TIMEOUT && !connection.closed.load(Ordering::SeqCst) {
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) => return if status.success() { Ok(()) } else { Err(status.to_string()) },
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    let _ = child.wait();
    Err(format!("timed out after {} s", HOOK_TIMEOUT.as_secs()))
}
