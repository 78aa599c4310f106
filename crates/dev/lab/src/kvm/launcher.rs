//! Starts replicas without a daemon and pairs a primary with a backup, so that the harness controls every step.

use anyhow::{Context, Result, bail};
use pollux_api::spec::{Console, Disk, Machine, Net, VmSpec};
use pollux_api::{
    ByteSize, Launch, LaunchHost, LaunchRole, ReplicaRequest, ReplicaStatus, Role, Spec, WorkloadClient, paths,
};
use pollux_demo::processes::{self, replica, wait_until_ready};
use pollux_store::DirectoryStore;
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

/// Time allowed for a backup's join, which may copy the whole disk.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The address of a backup on this host.
pub const LOOPBACK: &str = "127.0.0.1:0";
/// The file in the directory of a [`Launcher`] to which its replicas attach their NICs.
pub const SWITCH_SOCKET: &str = "net";

/// The role in which a replica starts.
#[derive(Clone, Copy)]
pub enum StartAs<'a> {
    /// A primary without a backup. It runs the guest immediately.
    Unprotected,
    /// A backup that listens at this address.
    Backup(&'a str),
}

/// Starts replicas whose sockets and specifications are in one directory.
#[derive(Clone)]
pub struct Launcher {
    pub directory: PathBuf,
    /// The store's URL.
    pub store_url: String,
}

impl Launcher {
    /// Creates a directory store in `directory`.
    pub fn with_own_store(directory: &Path) -> Result<Self> {
        let store = directory.join("store");
        DirectoryStore::init(&store)?;
        Ok(Self { directory: directory.into(), store_url: store.display().to_string() })
    }

    /// Returns a client for the replica that was started as `instance`.
    pub fn replica(&self, instance: &str) -> WorkloadClient {
        replica(&self.directory, instance)
    }

    /// Starts `command`, which is `pollux` without arguments, as a replica. Waits until it runs or listens.
    pub fn start(&self, mut command: Command, instance: &str, spec: &Spec, role: StartAs<'_>) -> Result<Child> {
        let replica = self.replica(instance);
        let role = match role {
            StartAs::Unprotected => LaunchRole::Primary { await_backup: false, listen: None },
            StartAs::Backup(address) => LaunchRole::Backup { listen: address.into() },
        };
        let socket = paths::socket(&self.directory, instance);
        let mut host = LaunchHost::new(socket, self.store_url.clone(), paths::default_host_dir());
        host.gateway_socket = Some(self.directory.join(SWITCH_SOCKET));
        host.state_dir = Some(self.directory.clone());
        let file = self.directory.join(format!("{instance}.json"));
        Launch { spec: spec.clone(), role, host }.write(&file)?;
        command.arg("replica").arg(file);
        let child = RefCell::new(command.spawn().with_context(|| format!("cannot start {instance}"))?);
        wait_until_ready(instance, &child, || replica.status().ok().filter(|status| status.role != Role::Starting))?;
        Ok(child.into_inner())
    }

    /// Returns the listen address of the backup `instance`.
    pub fn listen_address(&self, instance: &str) -> Result<String> {
        self.replica(instance).status()?.listen.with_context(|| format!("{instance} is not a backup"))
    }

    /// Syncs the backup at `address` from `primary`, and returns the primary's status once the sync is complete.
    pub fn add_backup(&self, primary: &str, address: &str) -> Result<ReplicaStatus> {
        let primary = self.replica(primary);
        primary.call(ReplicaRequest::AddBackup { address: address.into(), has_boot_files: false })?;
        let result = wait_until(JOIN_TIMEOUT, || match primary.status()? {
            ReplicaStatus { join_error: Some(cause), .. } => bail!(cause),
            status => Ok((status.role == Role::Primary).then_some(status)),
        });
        result.context("cannot add the backup")
    }
}

/// Like [`processes::wait_until`], but polls less often in an emulated host, where each poll is expensive.
pub fn wait_until<T>(timeout: Duration, mut ready: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    processes::wait_until(timeout, || {
        if pollux_testing::is_emulated() {
            std::thread::sleep(Duration::from_millis(400));
        }
        ready()
    })
}

/// Returns the specification of a workload with its console in the file `console` and a NIC on the switch.
pub fn spec(name: &str, memory: ByteSize, machine: Machine, console: PathBuf) -> Spec {
    let net = Net { cluster: true, ..Net::default() };
    Spec {
        name: name.into(),
        memory: Some(memory),
        machine,
        nets: vec![net],
        console: Some(Console::File(console)),
        ..Spec::default()
    }
}

/// Returns the configuration of a VM that boots Linux.
pub fn linux_config(kernel: &Path, initrd: Option<&Path>, append: &str) -> Result<VmSpec> {
    let kernel = std::path::absolute(kernel)?;
    let initrd = initrd.map(std::path::absolute).transpose()?;
    Ok(VmSpec { kernel: Some(kernel), initrd, append: Some(append.into()), ..VmSpec::default() })
}

/// Copies the disk image `source` to `path`, unless `path` already holds the image of an earlier replica.
pub fn copy_disk(source: &Path, path: PathBuf) -> Result<Disk> {
    if !path.exists() {
        pollux_image::copy_disk_image(source, &path)
            .with_context(|| format!("cannot copy the disk to {}", path.display()))?;
        // Otherwise the guest's first flush would write the whole copy.
        std::fs::File::open(&path)?.sync_all()?;
    }
    Ok(Disk { path, ..Disk::default() })
}
