//! The hidden `pollux replica FILE`, which a daemon starts for each replica.

use crate::commands::runner;
use crate::errors;
use anyhow::{Context, Result};
use pollux_api::{Error, ErrorCode, ExitRecord, FloatingDevice, Launch, LaunchHost, LaunchRole, Spec};
use pollux_io::net::TapConfig;
use pollux_native::runner::RunnerStore;
use pollux_replica::exit::ReplicaExit;
use pollux_replica::{HostSettings, Replica, StartAs};
use pollux_trust::Policy;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Runs the replica that the [`Launch`] in `file` describes. Records a failure in the workload's directory.
/// `cgroup` is the directory of a control group to join first.
pub fn run(file: &Path, sha256: Option<&str>, cgroup: Option<&Path>) -> Result<u8> {
    let launch = Launch::read(file, sha256)?;
    let state_dir = launch.host.state_dir.clone();
    let result =
        catch_unwind(AssertUnwindSafe(|| run_launch(launch, cgroup))).unwrap_or_else(|panic| Err(panic_error(&*panic)));
    let failure = match &result {
        Ok(exit) => exit.failure.clone(),
        Err(error) => Some(errors::from_command(error, "run the replica")),
    };
    if let Some(failure) = failure
        && let Some(state_dir) = state_dir
        && let Err(error) = ExitRecord::Failed(failure).write(&state_dir)
    {
        tracing::warn!(%error, "cannot record the failure");
    }
    Ok(result?.status)
}

fn panic_error(panic: &(dyn Any + Send)) -> anyhow::Error {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    let message = format!("the replica has panicked: {}", text.unwrap_or("there is no message"));
    Error::new(ErrorCode::Failed, message).hint("this is a bug in Pollux; report it with the replica's log").into()
}

fn run_launch(launch: Launch, cgroup: Option<&Path>) -> Result<ReplicaExit> {
    if let Some(group) = cgroup {
        std::fs::write(group.join("cgroup.procs"), std::process::id().to_string())
            .with_context(|| format!("cannot join the control group {}", group.display()))?;
    }
    RunnerStore::init(runner::EMBEDDED, launch.host.host_dir.clone());
    let role = match launch.role {
        LaunchRole::Primary { await_backup, listen } => StartAs::Primary { await_backup, listen },
        LaunchRole::Backup { listen } => StartAs::Backup { listen },
    };
    confine_and_run(launch.spec, role, host_settings(launch.host)?)
}

/// Makes this process a replica, and runs it.
pub fn confine_and_run(spec: Spec, role: StartAs, host: HostSettings) -> Result<ReplicaExit> {
    let replica = Replica::confine(spec, role, host)?;
    crate::logs::start_queue();
    replica.run()
}

fn host_settings(host: LaunchHost) -> Result<HostSettings> {
    Ok(HostSettings {
        socket: host.socket,
        store: Some(host.store.parse()?),
        policy: Policy::new(host.trust_dir),
        id: host.id,
        host_dir: host.state_dir.is_some().then_some(host.host_dir),
        state_dir: host.state_dir,
        allow_stale: host.allow_stale_disks,
        gateway_socket: host.gateway_socket,
        common_cpu: host.common_cpu,
        temporary_dir: None,
        floating: host.floating.map(tap_config).transpose()?,
    })
}

fn tap_config(device: FloatingDevice) -> Result<TapConfig, Error> {
    let uplink = device.uplink.parse().map_err(|cause| Error::new(ErrorCode::InvalidFile, cause))?;
    Ok(TapConfig { name: device.name, uplink: Some(uplink), hook: device.address_hook })
}
