//! The pod as a host of its set's cluster: it joins, and runs the daemon.

use crate::observation::Observation;
use crate::{POLL_INTERVAL, Pod, mounts, read_record_key};
use anyhow::{Context, Result, anyhow};
use pollux_api::{Error, ErrorCode, HostState};
use pollux_daemon::network::Subnet;
use pollux_daemon::{Authenticated, Config, NetworkConfig};
use pollux_kubernetes::pod;
use pollux_replica::ErrorExt;
use pollux_store::{KubernetesStore, StoreUrl};
use pollux_trust::{Peer, Role};
use rustix::process::{Pid, WaitOptions};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::Ordering;

/// The name of the nodes' gateways among the known peers. No pod has an upper-case name.
const GATEWAY_PEER: &str = "Gateway";

/// Writes the daemon's configuration, and waits until the store has this pod's address and key.
pub(crate) fn join(pod: &Pod) -> Result<()> {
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

    let record_key = read_record_key()?;
    pod.dir.set_record_key(record_key)?;
    let config = daemon_config(pod)?;
    pod.dir.set_config(Some(&config))?;
    // The author of a set may also start a pod, which could send the same requests.
    std::fs::write(pod.dir.consent_path(), "webhook:*\n").context("cannot allow the webhooks")?;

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
        disk_probe_interval_ms: None,
        network: NetworkConfig {
            gateway: Some(gateway),
            ingress_port: Some(pod::LINK_PORT),
            ..NetworkConfig::default()
        },
        mounts: mounts::host_mounts(&pod.config)?,
    })
}

/// Starts the daemon, and again after each exit. Replicas outlive it, and then become children of this process.
pub(crate) fn supervise_daemon(pod: &Pod) {
    while !pod.has_stopped_daemon.load(Ordering::Relaxed) {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").args(["serve", "daemon", "--host-dir"]).arg(pod.dir.path()).current_dir("/");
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

/// A pod that was deleted by force may drain its host after its successor has joined.
pub(crate) fn end_stale_drain(pod: &Pod, observation: &Observation) {
    let is_draining = observation.hosts.iter().any(|host| host.name == pod.name && host.state == HostState::Draining);
    if is_draining && let Err(error) = pod.daemon.undo_drain(&pod.name) {
        tracing::warn!("{}", error.to_line());
    }
}
