//! Runs the host's address hook: a program that tells a cloud or a router where a floating address now is.

use super::device_control::{DeviceGrant, Operation};
use super::{Connection, lock};
use pollux_fs::broker::Channel;
use rustix::process::{Pid, Signal, kill_process_group};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
const HOOK_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Has the broker run `hook` until it succeeds. Each attempt passes the fence, so a replica that may have been replaced
/// starts none.
pub(super) fn run_until_success(hook: &Path, device: &DeviceGrant, connection: &Connection) {
    while connection.fence.wait_until_open() {
        let generation = lock(&connection.registration).0.as_ref().map_or(0, |registration| registration.generation);
        let error = request(device, generation, connection).err();
        let error = error.map(|cause| format!("the address hook {} has failed: {cause}", hook.display()));
        lock(&connection.hook_error).clone_from(&error);
        let Some(error) = error else { return };
        tracing::error!("{error}; will retry");
        std::thread::sleep(HOOK_RETRY_INTERVAL);
    }
}

fn request(device: &DeviceGrant, generation: u64, connection: &Connection) -> io::Result<()> {
    let channel = device.start(Operation::RunHook { generation })?;
    while !channel.is_ready_within(POLL_INTERVAL) {
        if connection.closed.load(Ordering::SeqCst) {
            return Err(io::Error::other("the replica has given the address up"));
        }
    }
    channel.receive_response::<()>().map(drop)
}

/// Runs the hook of `device`. Kills it after a timeout, or when the replica closes `channel`.
pub(super) fn run_once(device: &DeviceGrant, workload: &str, generation: u64, channel: &Channel) -> io::Result<()> {
    let config = &device.config;
    let (Some(hook), Some(uplink), Some(address)) = (&config.hook, &config.uplink, device.address) else {
        return Ok(());
    };
    let mut command = Command::new(hook);
    command.env("POLLUX_WORKLOAD", workload).env("POLLUX_GENERATION", generation.to_string());
    command.env("POLLUX_ADDRESS", address.to_string());
    command.env("POLLUX_DEVICE", &config.name).env("POLLUX_UPLINK", &uplink.device);
    let mut child = command.stdin(Stdio::null()).stdout(io::stderr()).process_group(0).spawn()?;
    let started = Instant::now();
    while started.elapsed() < HOOK_TIMEOUT && !channel.is_ready_within(POLL_INTERVAL) {
        if let Some(status) = child.try_wait()? {
            return if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) };
        }
    }
    // The hook may have exited meanwhile.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    child.wait()?;
    Err(io::Error::other(format!("timed out after {} s", HOOK_TIMEOUT.as_secs())))
}
