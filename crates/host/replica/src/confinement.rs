//! Derives the sandbox and the broker's settings of a replica or of the gateway, and confines the process.
//!
//! ```text
//!  specification, host's settings ──► Settings ──► starts the broker ──► enters the Sandbox ──► reads its first input
//! ```
//!
//! Invariant: both come only from what the daemon or the user has given the process at its start. A backup's settings
//! from its primary change neither.
//!
//! docs/explanation/threat-model.md says what an attacker gains in each process.

#[cfg(debug_assertions)]
mod intruder;

use crate::broker::{Broker, Settings, StoreSettings};
use crate::egress::AddressFile;
use crate::history::writer_launcher::WriterSettings;
use crate::host_io::devices;
use crate::host_settings::HostSettings;
use crate::machine;
use anyhow::{Context, Result};
use pollux_api::spec::{Console, DiskMode, Machine, MachineKind};
use pollux_api::{Endpoint, Error, ErrorCode, Spec, shared_port};
use pollux_fs::broker::files::{AllowedPaths, Server};
use pollux_native::runner::{RUNNER_VARIABLE, RunnerStore};
use pollux_sandbox::{Access, CapabilitySet, Job, Sandbox};
use pollux_trust::Scope;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

/// Binding a lower port needs `CAP_NET_BIND_SERVICE` by default. See ip(7).
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// What a replica's role adds to its specification.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoleFiles<'a> {
    /// Where it accepts other replicas.
    pub(crate) listen: Option<&'a str>,
    pub(crate) recording: Option<&'a Path>,
}

/// The files of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayFiles {
    pub trust_dir: PathBuf,
    /// The directory that it may read.
    pub directory: PathBuf,
    /// The sockets at which it listens.
    pub sockets: Vec<PathBuf>,
}

/// Confines this process as the gateway. It must have one thread.
///
/// Fails if the broker cannot be started, or as [`Sandbox::enter`] does.
pub fn confine_gateway(files: GatewayFiles) -> Result<Broker> {
    let mut sandbox = Sandbox::new(Job::Gateway);
    sandbox.allow(files.directory, Access::Read);
    // A workload may publish any port later.
    sandbox.capabilities = CapabilitySet::NET_BIND_SERVICE;
    let inputs = vec![pollux_gateway::RESOLV_CONF.into()];
    let settings = Settings {
        scope: Scope::Gateway,
        trust_dir: files.trust_dir,
        paths: AllowedPaths { listeners: files.sockets, inputs, ..AllowedPaths::default() },
        store: None,
        devices: Vec::new(),
        history: None,
        temporary_dir: None,
        state_dir: None,
    };
    confine(&settings, &sandbox)
}

/// Confines this process as a replica. It must have one thread.
pub(crate) fn confine_replica(spec: &Spec, host: &HostSettings, role: RoleFiles<'_>) -> Result<Broker> {
    if let Some(host_dir) = &host.host_dir {
        check_shared_disks(spec, host_dir)?;
    }
    // A rule needs a file that exists. A second replica with this name must leave nothing behind, and fails later.
    if host.store.is_none() && !Endpoint::new(&host.socket).is_listening() {
        machine::snapshot_file::check_disks(spec)?;
        machine::factory(spec).create_disks()?;
    }
    let store = host.store.clone().map(|url| StoreSettings {
        url,
        always_authenticates: !host.policy.is_plaintext(Ipv4Addr::LOCALHOST.into()),
        host_dir: host.host_dir.clone(),
    });
    let settings = Settings {
        scope: Scope::Replica(spec.name.clone()),
        trust_dir: host.policy.trust().directory().into(),
        paths: replica_paths(spec, host, role),
        store,
        devices: devices::grants(spec, host),
        history: WriterSettings::new(spec, host),
        temporary_dir: host.temporary_dir.clone(),
        state_dir: host.state_dir.clone(),
    };
    confine(&settings, &replica_sandbox(spec, host))
}

/// Fails for a shared disk in the host's state directory. The holder of a token chooses that path, and could otherwise let a
/// guest write to `watch.allow`, or read the disks of other workloads.
fn check_shared_disks(spec: &Spec, host_dir: &Path) -> Result<(), Error> {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
    for disk in spec.machine.disks() {
        if disk.mode == DiskMode::Shared && resolve(&disk.path).starts_with(resolve(host_dir)) {
            let message = format!("cannot share the disk {}: it is in the host's state directory", disk.path.display());
            return Err(Error::new(ErrorCode::InvalidSpec, message).hint("put it on storage that all hosts reach"));
        }
    }
    Ok(())
}

fn confine(settings: &Settings, sandbox: &Sandbox) -> Result<Broker> {
    let mut broker = Broker::start(settings).context("cannot start the broker")?;
    #[cfg(debug_assertions)]
    intruder::enter(sandbox).context("cannot confine the process")?;
    #[cfg(not(debug_assertions))]
    sandbox.enter().context("cannot confine the process")?;
    broker.watch().context("cannot spawn a thread")?;
    Ok(broker)
}

fn replica_paths(spec: &Spec, host: &HostSettings, role: RoleFiles<'_>) -> AllowedPaths {
    let runners = RunnerStore::get();
    let mut paths = AllowedPaths {
        listeners: vec![host.socket.clone()],
        servers: Vec::new(),
        inputs: vec![AddressFile::path(runners.host_dir()), pollux_gateway::RESOLV_CONF.into()],
        input_directories: vec![runners.directory()],
        outputs: Vec::from_iter(role.recording.map(PathBuf::from)),
    };
    if let (Some(name), Some(host_dir)) = (role.listen.and_then(shared_port::name_in), &host.host_dir) {
        paths.listeners.push(shared_port::socket_path(host_dir, name));
    }
    if let Some(gateway) = &host.gateway_socket {
        paths.servers.push(Server { path: gateway.clone(), preamble: pollux_gateway::owner_preamble(&spec.name) });
    }
    if !spec.ports.is_empty() {
        paths.listeners.push(host.switch_socket());
        paths.servers.push(Server { path: host.switch_socket(), preamble: Vec::new() });
    }
    match &spec.console {
        Some(Console::Socket(path)) => paths.listeners.push(path.clone()),
        Some(Console::File(path)) => paths.outputs.push(path.clone()),
        Some(Console::Stdio | Console::Attach | Console::None) | None => {}
    }
    paths
}

fn replica_sandbox(spec: &Spec, host: &HostSettings) -> Sandbox {
    let kind = spec.machine.kind();
    let mut sandbox = Sandbox::new(if kind == MachineKind::Native { Job::NativeReplica } else { Job::VmReplica });
    if kind == MachineKind::Kvm {
        sandbox.allow("/dev/kvm", Access::Write);
    }
    if let Some(directory) = &host.state_dir {
        sandbox.allow(directory, Access::Manage);
    }
    for path in spec.machine.boot_files() {
        sandbox.allow(path, Access::Read);
    }
    if let Machine::Native(native) = &spec.machine {
        for bind in native.all_containers().into_iter().flat_map(|container| container.binds) {
            if bind.host.archive.is_none() {
                sandbox.allow(bind.host.path, Access::Read);
            }
        }
        if let Some(runner) = std::env::var_os(RUNNER_VARIABLE) {
            sandbox.allow(runner, Access::Read);
        }
    }
    for disk in spec.machine.disks() {
        allow_disk(&mut sandbox, &disk.path, disk.readonly, host);
    }
    if spec.ports.iter().any(|port| (1..FIRST_UNPRIVILEGED_PORT).contains(&port.host.port())) {
        sandbox.capabilities |= CapabilitySet::NET_BIND_SERVICE;
    }
    sandbox
}

/// The label and the other files of an image lie beside it, and are replaced by renames. A replica that has those therefore
/// gets the whole directory.
fn allow_disk(sandbox: &mut Sandbox, path: &Path, is_readonly: bool, host: &HostSettings) {
    let image = path.canonicalize().unwrap_or_else(|_| path.into());
    sandbox.allow(&image, if is_readonly { Access::Read } else { Access::Write });
    if image.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return;
    }
    let Some(directory) = image.parent() else { return };
    let directory = Path::new(".").join(directory);
    let gets_label = host.store.is_some() && (!is_readonly || !image.exists());
    let has_sidecars = gets_label || has_sidecar(&image, &directory);
    sandbox.allow(&directory, if has_sidecars { Access::Manage } else { Access::List });
    if has_sidecars && host.host_dir.as_ref().is_some_and(|host_dir| host_dir.starts_with(&directory)) {
        let path = path.display();
        tracing::warn!("this replica can read the host's key; give the disk {path} a directory of its own");
    }
}

fn has_sidecar(image: &Path, directory: &Path) -> bool {
    let Some(name) = image.file_name() else { return false };
    let prefix = Path::new(name).with_added_extension("pollux");
    let mut entries = directory.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_os_str().as_encoded_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::spec::{Disk, VmSpec};

    #[test]
    fn shared_disk_is_no_file_of_the_state_directory() {
        let directory = tempfile::tempdir().unwrap();
        let host_dir = directory.path().join("host");
        std::fs::create_dir(&host_dir).unwrap();
        std::fs::write(host_dir.join("watch.allow"), "").unwrap();
        std::os::unix::fs::symlink("host/watch.allow", directory.path().join("link")).unwrap();
        for (name, is_accepted) in [("host/watch.allow", false), ("link", false), ("disk.img", true)] {
            let disk = Disk { path: directory.path().join(name), mode: DiskMode::Shared, ..Disk::default() };
            let spec =
                Spec { machine: Machine::Riscv(VmSpec { disks: vec![disk], ..VmSpec::default() }), ..Spec::default() };
            assert_eq!(check_shared_disks(&spec, &host_dir).is_ok(), is_accepted, "{name}");
        }
    }
}
