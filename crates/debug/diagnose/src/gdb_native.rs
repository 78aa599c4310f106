//! Attaches the host's gdb to the process of a native workload. `gdb.py` loads the guest program's symbols.

use crate::unsupported;
use anyhow::{Context, Result, ensure};
use pollux_api::{Client, Error, ErrorCode, ReplicaStatus};
use std::ffi::OsString;
use std::process::Command;

/// Runs gdb with `args` on the workload whose primary has this `status`.
pub(crate) fn attach(status: &ReplicaStatus, args: &[OsString], client: &Client) -> Result<u8> {
    let error_prefix = format!("cannot attach gdb to {}", status.name);
    let is_same_replica =
        |local: ReplicaStatus| (local.pid, local.timeline.started_ns) == (status.pid, status.timeline.started_ns);
    ensure!(
        client.local_replicas()?.iter().any(|replica| replica.status().is_ok_and(is_same_replica)),
        unsupported(format!("{error_prefix}: its primary is on another host"))
            .hint("run this command on the host that `pollux ls` shows")
    );
    ensure!(
        !status.role.is_paired(),
        Error::new(ErrorCode::WrongState, format!("{error_prefix}: the replicas would diverge"))
            .hint(format!("run `pollux unprotect {}` first", status.name))
    );
    let pid = pollux_native::find_guest_process(status.pid.into());
    let pid = pid.with_context(|| format!("{error_prefix}: its guest process was not found"))?;
    let directory = tempfile::tempdir().context("cannot create a directory for the program's symbols")?;
    let script = directory.path().join("pollux.py");
    let path = serde_json::to_string(directory.path())?;
    let constants = format!("DIRECTORY, ROOT = {path}, {}\n", pollux_native::ROOT_IMAGE_ADDRESS);
    std::fs::write(&script, constants + include_str!("gdb.py"))?;
    // Ignore Ctrl-C here, so that only gdb handles it.
    signal_hook::flag::register(signal_hook::consts::SIGINT, Default::default())?;
    let exit = Command::new("gdb")
        .args(["-q", "-iex", "set auto-load python-scripts off", "-p", &pid.to_string(), "-x"])
        .arg(script)
        .args(args)
        .status();
    Ok(u8::from(!exit.context("cannot start gdb")?.success()))
}
