//! For tests: a thread that does in a real replica or gateway what an attacker would do there.
//!
//! [`INTRUDER_VARIABLE`] names a directory. A test writes an attempt to `PID.attempt`, as a verb and its argument, and
//! reads `PID: ATTEMPT: succeeded` or `PID: ATTEMPT: failed: CAUSE` in the process's log. If the directory has the file
//! `unconfined` at the start, the process enters no sandbox.

use crate::sys::trace;
use pollux_arbiter::Arbiter;
use pollux_io::net::Link;
use pollux_sandbox::{Access, Sandbox};
use pollux_trust::{Service, Trust};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INTRUDER_VARIABLE: &str = "POLLUX_INTRUDER_FAULT";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Enters `sandbox`, with access to the files of the fault hooks.
pub(super) fn enter(sandbox: &Sandbox) -> io::Result<()> {
    let mut sandbox = sandbox.clone();
    if let Some(file) = std::env::var_os(pollux_storage::fault::ENV_VAR).map(PathBuf::from) {
        sandbox.allow(file.parent().unwrap_or(&file), Access::Write);
    }
    let Some(directory) = std::env::var_os(INTRUDER_VARIABLE).map(PathBuf::from) else { return sandbox.enter() };
    sandbox.allow(&directory, Access::Read);
    if !directory.join("unconfined").exists() {
        sandbox.enter()?;
    }
    std::thread::Builder::new().name("intruder".into()).spawn(move || serve(&directory)).map(drop)
}

fn serve(directory: &Path) {
    let pid = std::process::id();
    let mut last = String::new();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let text = std::fs::read_to_string(directory.join(format!("{pid}.attempt"))).unwrap_or_default();
        if text != last
            && let Some((verb, argument)) = text.split_once(' ')
        {
            match attempt(verb, argument) {
                Ok(()) => tracing::warn!("{pid}: {text}: succeeded"),
                Err(error) => tracing::warn!("{pid}: {text}: failed: {error}"),
            }
            last = text;
        }
    }
}

fn attempt(verb: &str, argument: &str) -> anyhow::Result<()> {
    let pid = || rustix::process::Pid::from_raw(argument.parse()?).ok_or_else(|| anyhow::anyhow!("no PID"));
    match verb {
        "read" => drop(pollux_fs::broker::files::open(argument.as_ref())?),
        "write" => std::fs::write(argument, "")?,
        "chmod" => std::fs::set_permissions(argument, PermissionsExt::from_mode(0o600))?,
        "symlink" => std::os::unix::fs::symlink("/etc/passwd", argument)?,
        "connect" => drop(std::os::unix::net::UnixStream::connect(argument)?),
        // With another `PATH`, this forks. `posix_spawn` would block `SIGSYS`, and so die without a message.
        "run" => anyhow::ensure!(std::process::Command::new(argument).env("PATH", "/bin").status()?.success()),
        "trace" => trace::seize(pid()?)?,
        "signal" => rustix::process::kill_process(pid()?, rustix::process::Signal::CONT)?,
        "route" => Link::by_name("lo")?.replace_route(argument.parse()?)?,
        "dial" => drop(Trust::at("/nonexistent").connect(argument.parse()?, Service::Daemon, CONNECT_TIMEOUT)?),
        "claims" => drop(crate::election::store::ReplicaStore::open()?.latest_claim(argument)?),
        _ => anyhow::bail!("unknown verb"),
    }
    Ok(())
}
