//! The pod as a host of its set's cluster: it joins, runs the daemon, and hands its replica over before it terminates.

use super::set::{self, ProtectedSet};
use super::{Observation, POLL_INTERVAL, Pod, container};
use anyhow::{Context, Result, anyhow};
use pollux_api::{Error, ErrorCode, HostInfo, HostState};
use pollux_daemon::network::Subnet;
use pollux_daemon::{Authenticated, Config, NetworkConfig, RecordKey};
use pollux_kubernetes::pod;
use pollux_store::{KubernetesStore, StoreUrl};
use pollux_trust::{Peer, Role};
use pollux_vmm::{ErrorExt, error_line};
use rustix::process::{Pid, Signal, WaitOptions};
use signal_hook::iterator::Signals;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::time::Duration;

/// The name of the nodes' gateways among the known peers. No pod has an upper-case name.
const GATEWAY_PEER: &str = "Gateway";

/// Writes the daemon's configuration, and waits until the store has this pod's address and key.
pub fn join(pod: &Pod) -> Result<()> {
    let hint = "let the container's user write to the volume, with securityContext.fsGroup";
    pod.dir.create().map_err(|error| {
        Error::from_chain(&error).context(format!("cannot create {}", pod.dir.path().display())).hint(hint)
    })?;
    if let Some(old) = pod.dir.read_config()? {
        let old = old.name;
        let new = &pod.name;
        if old != *new {
            let message = format!("cannot start {new}: its volume has the data of {old}");
            return Err(Error::new(ErrorCode::Failed, message).hint("give the set its old name").into());
        }
    }
    let trust = pod.dir.trust();
    trust.set_name(&pod.name.0)?;
    trust.set_cluster(Some(&pod.store.store_id().to_string()))?;
    let key = pod.config.gateway_key.parse().context("cannot parse the key of the gateways")?;
    trust.forget(GATEWAY_PEER)?;
    let gateway = Peer { name: GATEWAY_PEER.into(), roles: vec![Role::Gateway], key, addresses: Vec::new() };
    trust.update_known(|known| known.add(gateway))?;

    let key_path = Path::new(pod::CREDENTIALS_DIR).join(pod::RECORD_KEY_FILE);
    let record_key = std::fs::read(&key_path).ok().and_then(|bytes| bytes.try_into().ok());
    let record_key =
        RecordKey(record_key.with_context(|| format!("cannot read 32 bytes from {}", key_path.display()))?);
    pod.dir.set_record_key(record_key)?;
    let config = daemon_config(pod)?;
    pod.dir.set_config(Some(&config))?;

    let store = Authenticated::new(KubernetesStore::open(&pod.store)?, record_key);
    let own_key = trust.key()?.to_string();
    while let Err(error) = pollux_daemon::replace_host(&config, &own_key, store.clone()) {
        tracing::warn!("{}", error.to_line());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn daemon_config(pod: &Pod) -> Result<Config> {
    let subnet: Subnet =
        format!("{}/{}", pod::SUBNET, pod::SUBNET_PREFIX).parse().map_err(|error| anyhow!("{error}"))?;
    let ordinal = pod.name.0.rsplit_once('-').and_then(|(_, ordinal)| ordinal.parse().ok());
    let gateway = ordinal.and_then(|ordinal| subnet.gateways().nth(ordinal));
    let gateway = gateway.with_context(|| format!("cannot use the name {}: it ends with no ordinal", pod.name))?;
    Ok(Config {
        name: pod.name.clone(),
        address: format!("{}:{}", pod.ip, pod::DAEMON_PORT),
        store: StoreUrl::Kubernetes(pod.store.clone()).to_string(),
        rack: Some(pod.node.clone()),
        memory_bytes: Some(pod.config.spec.memory_bytes()),
        network: NetworkConfig {
            gateway: Some(gateway),
            ingress_port: Some(pod::LINK_PORT),
            ..NetworkConfig::default()
        },
        mounts: container::Mounts::read()?.read_only,
    })
}

/// Starts the daemon, and again after each exit. Replicas outlive it, and then become children of this process.
pub fn supervise_daemon(pod: &Pod) {
    while !pod.has_stopped_daemon.load(Ordering::Relaxed) {
        let mut command = crate::program::command();
        command.args(["serve", "daemon", "--host-dir"]).arg(pod.dir.path()).current_dir("/");
        // The container's variables are meant for the guest.
        command.env_clear().env("HOME", pod::TEMP_DIR).env("TMPDIR", pod::TEMP_DIR);
        match command.spawn().map(|child| Pid::from_child(&child)) {
            Ok(daemon) => reap_until_exit_of(daemon),
            Err(error) => tracing::warn!(%error, "cannot start the daemon"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The first process of a container must reap every orphan.
fn reap_until_exit_of(daemon: Pid) {
    loop {
        match rustix::process::wait(WaitOptions::empty()) {
            Ok(Some((pid, _))) if pid == daemon => return,
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(_) => return,
        }
    }
}

/// Registers the signals that images name as their `STOPSIGNAL`, which the container runtime sends to this process.
pub fn stop_signals() -> Result<Signals> {
    let signals = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP, Signal::USR1, Signal::USR2, Signal::WINCH];
    Signals::new(signals.map(Signal::as_raw)).context("cannot install signal handlers")
}

/// Waits for a signal, moves or stops the workload, and ends the process.
pub fn terminate_on_signal(pod: &Pod, mut signals: Signals) {
    signals.forever().next();
    pod.is_terminating.store(true, Ordering::Relaxed);
    // The watch may not have reported the change that ends this pod.
    let result = match pod.api.get::<ProtectedSet>(&set::object_path(pod)) {
        Ok(set) if set.as_ref().is_none_or(|set| !set.should_run(pod)) => stop_workload(pod),
        _ => drain(pod),
    };
    if let Err(error) = result {
        tracing::warn!("{}", error_line(error.as_ref()));
    }
    pod.has_stopped_daemon.store(true, Ordering::Relaxed);
    // A primary that is still here hands over to its backup, or else shuts its guest down.
    if let Err(error) = pod.daemon.clone().with_timeout(None).shut_down(Duration::ZERO) {
        tracing::warn!("cannot stop the daemon: {}", error.to_line());
    }
    pollux_daemon::network::stop_gateway(&pod.dir);
    std::process::exit(0);
}

fn stop_workload(pod: &Pod) -> Result<()> {
    if pod.replica().status().is_ok() {
        tracing::info!("stopping {}", pod.workload_name());
        pod.daemon.wait(pod.daemon.stop(pod.workload_name(), None)?, |_| {})?;
    }
    Ok(())
}

/// A pod that was deleted by force may drain its host after its successor has joined.
pub fn end_stale_drain(pod: &Pod, observation: &Observation) {
    let is_draining = observation.hosts.iter().any(|host| host.name == pod.name && host.state == HostState::Draining);
    if is_draining && let Err(error) = pod.daemon.undo_drain(&pod.name) {
        tracing::warn!("{}", error.to_line());
    }
}

/// Moves this pod's replica to the spare pod, so that the workload stays protected.
fn drain(pod: &Pod) -> Result<()> {
    if pod.replica().status().is_err() {
        return Ok(());
    }
    // A new template with less memory restarts the workload anyway, and its pods have no room for the running one.
    let memory_bytes = pod.config.spec.memory_bytes();
    let is_smaller = |host: &HostInfo| host.memory_bytes.is_some_and(|bytes| bytes < memory_bytes);
    if pod.observe().is_some_and(|observation| observation.hosts_up().any(is_smaller)) {
        return Ok(());
    }
    tracing::info!("moving the replica of {} to another pod", pod.workload_name());
    let job = pod.daemon.drain(&pod.name)?;
    let daemon = pod.daemon.clone();
    let (sender, result) = channel();
    // The receiver is gone after the timeout.
    std::thread::Builder::new().name("drain".into()).spawn(move || _ = sender.send(daemon.wait(job, |_| {})))?;
    result.recv_timeout(Duration::from_secs(pod::DRAIN_TIMEOUT_S)).context("cannot move the replica")??;
    Ok(())
}
