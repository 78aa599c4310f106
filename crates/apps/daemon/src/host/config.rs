//! The daemon's configuration, and the layout of its state directory:
//!
//! ```text
//!  host.json     the host's name and address, and the store that it has joined
//!  store-location.json
//!                where that store is, if it has moved
//!  store/        the built-in store
//!  record.key    the key with which specifications are encrypted in the store
//!  state.key     the key that authenticates the daemon's records in workloads/, where a replica can write
//!  store.json    what this host has last written to the store
//!  probe         the block that the disk probe overwrites
//!  api.json      where and how the HTTP API is served on TCP
//!  watch.allow   the actions and programs of `[watch]` that this host's administrator allows
//!  audit.log     the requests that would change something
//!  denied.log    those of them that a token with the role `read` has sent
//!  trust/        the host's key and its known peers
//!  workloads/    each workload's boot files and log, and the lock that its replica holds
//!  volumes/      the host's copy of each volume
//!  set-aside/    copies of disks that were replaced, and may have writes that the current ones lack
//!  network/      the gateway's plan, sockets and log
//!  run/          the sockets of the replicas, and those at which connections are passed on
//!  daemon.sock   the socket of the daemon
//! ```

use crate::store::record_key::RecordKey;
use crate::store::records::store_unavailable;
use pollux_api::spec::{Bind, Container, HostFiles, InterfaceAddress, Machine, Native, Volume, normalize_target};
use pollux_api::{ByteSize, Error, ErrorCode, Spec, paths};
use pollux_arbiter::ArbiterId;
use pollux_cluster::{HostName, WorkloadName};
use pollux_io::net::Uplink;
use pollux_replica::ErrorExt;
use pollux_store::{BUILT_IN_NAME, ClusterStore, LOCATION_FILE, StoreUrl};
use pollux_trust::{Policy, Trust};
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default pause between two probes of the disk.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum length of the state directory's path. A socket path has at most 107 bytes, and must also fit a workload's
/// name.
const MAX_PATH_BYTES: usize = 60;

/// The version of all files in the state directory that have none of their own.
const HOST_FORMAT: u32 = 1;

/// A file system with less free space counts as full.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// One with less free space, in percent, counts as nearly full.
const MIN_FREE_PERCENT: u64 = 10;

/// The size and the free space of a file system.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) free: ByteSize,
    total: ByteSize,
}

impl Space {
    pub(crate) fn is_full(self) -> bool {
        self.free.0 < MIN_FREE_BYTES
    }

    pub(crate) fn is_nearly_full(self) -> bool {
        self.free.0 < self.total.0 / 100 * MIN_FREE_PERCENT
    }
}

/// The content of `host.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Config {
    /// This host's name in its cluster.
    pub name: HostName,
    /// `IP:PORT` of the daemon. Other hosts also reach the replicas and the gateway there.
    pub address: String,
    /// The URL that the cluster's store had when this host joined. [`HostDir::store`] follows its moves.
    pub store: String,
    /// The failure domain. The replicas of a workload never share one.
    pub rack: Option<String>,
    /// Memory for workloads. The default is 90 % of the host's, or of the limit of the daemon's control group.
    pub memory_bytes: Option<u64>,
    /// The pause between two probes of the disk, instead of the default. With 0, the disk is not probed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_probe_interval_ms: Option<u64>,
    #[serde(default)]
    pub network: NetworkConfig,
    /// Directories and files of this host that native workloads see read-only. A replica copies them when it starts the
    /// workload. Only this file can name them, and never a request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<HostMount>,
}

/// An entry of [`Config::mounts`]. It does not apply to a container that has a mount at `target`, from its
/// specification or from an earlier entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostMount {
    /// The name of the containers that get it. `None` stands for all.
    pub container: Option<String>,
    /// The directory or file of this host.
    pub source: String,
    /// The absolute path of the mount point.
    pub target: String,
}

/// The field of `host.json` that every version can read.
#[derive(Deserialize)]
struct Header {
    #[serde(default)]
    format: u32,
}

#[derive(Serialize)]
struct StoredConfig<'a> {
    format: u32,
    #[serde(flatten)]
    config: &'a Config,
}

impl Config {
    pub(crate) fn disk_probe_interval(&self) -> Option<Duration> {
        Some(self.disk_probe_interval_ms.map_or(DISK_PROBE_INTERVAL, Duration::from_millis))
            .filter(|pause| !pause.is_zero())
    }

    /// Adds [`Config::mounts`] to the specification of a replica.
    pub(crate) fn add_mounts(&self, spec: &mut Spec) {
        let Machine::Native(native) = &mut spec.machine else { return };
        let mut containers = native.all_containers();
        for container in &mut containers {
            for mount in &self.mounts {
                let is_selected = mount.container.as_ref().is_none_or(|name| *name == container.name);
                if is_selected && !has_mount_at(native, container, &mount.target) {
                    let host = HostFiles::new(mount.source.clone().into());
                    container.binds.push(Bind { target: mount.target.clone(), host });
                }
            }
        }
        native.set_containers(containers);
    }
}

fn has_mount_at(native: &Native, container: &Container, target: &str) -> bool {
    let mut targets = Vec::new();
    for mount in native.volumes.iter().flat_map(Volume::all_mounts) {
        if mount.container.unwrap_or_default() == container.name {
            targets.push(mount.target);
        }
    }
    targets.extend(container.binds.iter().map(|bind| normalize_target(&bind.target)));
    targets.extend(container.tmpfs.iter().map(|tmpfs| normalize_target(&tmpfs.target)));
    targets.contains(&normalize_target(target))
}

/// The network part of `host.json`. No other host can change it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkConfig {
    /// The address of this host's gateway on the cluster network.
    pub gateway: Option<InterfaceAddress>,
    /// Where ports are published whose specification names no IP address.
    pub publish_address: Option<IpAddr>,
    /// The device for floating addresses, as the text of an [`Uplink`].
    pub uplink: Option<String>,
    /// The program that a primary with a floating address runs at its start and after a takeover.
    pub address_hook: Option<PathBuf>,
    /// A TCP port at which the gateway accepts the links of ingress gateways, also while the daemon is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_port: Option<u16>,
}

impl NetworkConfig {
    pub(crate) fn uplink(&self) -> Result<Option<Uplink>, String> {
        self.uplink.as_deref().map(str::parse).transpose()
    }
}

/// The state directory of a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostDir(pub PathBuf);

impl HostDir {
    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Creates the directory and its subdirectories with mode 0700.
    ///
    /// Fails with `InvalidFilename` if the path is longer than 60 bytes, or as `mkdir(2)` does.
    pub fn create(&self) -> io::Result<()> {
        if self.0.as_os_str().len() > MAX_PATH_BYTES {
            let cause = format!("{} is longer than {MAX_PATH_BYTES} bytes", self.0.display());
            return Err(io::Error::new(io::ErrorKind::InvalidFilename, cause));
        }
        let directories = [paths::host_run_dir(&self.0), self.0.join("workloads")];
        directories.iter().try_for_each(|path| DirBuilder::new().recursive(true).mode(0o700).create(path))
    }

    /// The configuration; `None` if the host is in no cluster. Fails with `InvalidData` if a newer version has written it.
    pub fn read_config(&self) -> io::Result<Option<Config>> {
        let bytes = match std::fs::read(self.0.join("host.json")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let Header { format } = serde_json::from_slice(&bytes)?;
        if format > HOST_FORMAT {
            let cause = format!("the state directory has format {format}, and this version reads up to {HOST_FORMAT}");
            let cause = Error::new(ErrorCode::Failed, cause).hint("install the newer version of Pollux again");
            return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
        }
        Ok(Some(serde_json::from_slice(&bytes)?))
    }

    /// Returns whether the configuration is gone. It needs no permission to read it.
    pub(crate) fn has_left_cluster(&self) -> bool {
        self.0.join("host.json").try_exists().is_ok_and(|exists| !exists)
    }

    /// Replaces the configuration, or removes it.
    ///
    /// Fails if a path in `config` is not UTF-8, or if the file cannot be written or removed. Removing a configuration
    /// that does not exist fails with `NotFound`.
    pub fn set_config(&self, config: Option<&Config>) -> io::Result<()> {
        let path = self.0.join("host.json");
        match config {
            Some(config) => pollux_fs::replace(
                &path,
                0o600,
                &serde_json::to_vec_pretty(&StoredConfig { format: HOST_FORMAT, config })?,
            ),
            None => std::fs::remove_file(path),
        }
    }

    /// The cluster's key for the workloads' records.
    ///
    /// Fails if `record.key` cannot be read, and with `InvalidData` if it has the wrong length.
    pub fn record_key(&self) -> io::Result<RecordKey> {
        let path = self.0.join("record.key");
        RecordKey::read(&path).map_err(|error| {
            let hint = "copy the file from another host of the cluster";
            let cause = Error::from_chain(&error).context(format!("cannot read {}", path.display()));
            io::Error::new(error.kind(), cause.hint(hint))
        })
    }

    /// Replaces the cluster's key for the workloads' records.
    ///
    /// Fails as [`pollux_fs::replace`] does.
    pub fn set_record_key(&self, key: RecordKey) -> io::Result<()> {
        pollux_fs::replace(&self.0.join("record.key"), 0o600, &key.0)
    }

    /// The file whose lines are the actions and programs of `[watch]` that this host runs.
    #[must_use]
    pub fn consent_path(&self) -> PathBuf {
        self.0.join("watch.allow")
    }

    pub(crate) fn state_key_path(&self) -> PathBuf {
        self.0.join("state.key")
    }

    /// The space of the directory's file system.
    pub(crate) fn space(&self) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(&self.0)?;
        let free = ByteSize(stat.f_bavail.saturating_mul(stat.f_frsize));
        let total = ByteSize(stat.f_blocks.saturating_mul(stat.f_frsize));
        Ok(Space { free, total })
    }

    /// The host's key and known peers.
    #[must_use]
    pub fn trust(&self) -> Trust {
        Trust::at(self.0.join("trust"))
    }

    /// Returns the policy for authenticating TCP connections. It also applies on loopback.
    #[must_use]
    pub fn auth_policy(&self) -> Policy {
        Policy::new(Some(self.trust().directory().into()))
    }

    /// Returns a client of the cluster's store. It connects now only if this host does not know the store's ID.
    ///
    /// Fails if the URL is invalid, or if the ID can be read neither from the trust directory nor from the store.
    pub fn store(&self, config: &Config) -> Result<ClusterStore, Error> {
        let url = config.store.parse().map_err(|error| Error::from_chain(&error))?;
        let known_id = self.trust().cluster().map_err(|error| Error::from_chain(&error))?;
        let policy = self.auth_policy();
        match known_id.as_deref().and_then(ArbiterId::from_hex) {
            // A pod must not count as a host before it reaches its store.
            Some(id) if !matches!(url, StoreUrl::Kubernetes(_)) => {
                Ok(ClusterStore::new(id, &url, &policy, Some(&self.0)))
            }
            _ => ClusterStore::open(&url, &policy, Some(&self.0)).map_err(store_unavailable),
        }
    }

    /// Deletes the built-in store and the store's location, which belong to a cluster that this host is no longer in.
    ///
    /// Fails if they exist and cannot be deleted.
    pub fn forget_store(&self) -> io::Result<()> {
        let location = std::fs::remove_file(self.0.join(LOCATION_FILE));
        let built_in = std::fs::remove_dir_all(self.0.join(BUILT_IN_NAME));
        let is_fault = |error: &io::Error| error.kind() != io::ErrorKind::NotFound;
        [location, built_in].into_iter().filter_map(Result::err).find(is_fault).map_or(Ok(()), Err)
    }

    /// The directory of a workload's files.
    #[must_use]
    pub fn workload_dir(&self, name: &str) -> PathBuf {
        self.0.join("workloads").join(name)
    }

    /// Creates a temporary directory for the files of a new workload. The daemon's next start removes leftovers.
    pub(crate) fn create_staging_dir(&self) -> io::Result<tempfile::TempDir> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.0.join("staging"))?;
        tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir_in(self.0.join("staging"))
    }

    /// The workloads that have a directory on this host.
    pub(crate) fn list_workloads(&self) -> io::Result<Vec<WorkloadName>> {
        let entries = std::fs::read_dir(self.0.join("workloads"))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        Ok(names.filter(|name| pollux_arbiter::validate_name(name).is_ok()).map(WorkloadName).collect())
    }
}
