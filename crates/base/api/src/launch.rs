//! The two files through which a daemon and a replica process communicate outside the replica's socket: the daemon
//! starts `pollux replica FILE` with a [`Launch`], and the replica leaves an [`ExitRecord`].

use crate::error::{Error, ErrorCode};
use crate::{Exit, Spec, paths};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The largest file that is read.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Everything that a replica process needs to start. The file is JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Launch {
    /// A backup takes only its own files and attachments from it, and all else from the primary.
    pub spec: Spec,
    pub role: LaunchRole,
    pub host: LaunchHost,
}

/// The role in which a replica starts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub enum LaunchRole {
    Primary {
        /// Does not run the guest until a backup has joined.
        await_backup: bool,
        /// Like a backup's. Without it, the replica exits after a handover instead of becoming a backup.
        listen: Option<String>,
    },
    Backup {
        /// Where the backup waits for its primary: `HOST:PORT`. With port 0, the status reports the chosen address.
        /// `HOST:PORT/NAME` is an address at the daemon's port; see [`crate::shared_port`].
        listen: String,
    },
}

/// The settings of a replica that belong to its host and not to the workload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct LaunchHost {
    /// Where the replica serves requests.
    pub socket: PathBuf,
    /// The URL of the store whose arbiter decides which replica may run.
    pub store: String,
    /// The host's state directory, which has the runners.
    pub host_dir: PathBuf,
    /// The directory with the host's key and known peers. If it is set, TCP is authenticated on loopback too.
    pub trust_dir: Option<PathBuf>,
    /// The prefix of the process's name in claims. The default is the host name.
    pub id: Option<String>,
    /// The workload's directory: for the [`ExitRecord`], and for a backup's memory under the `journal` strategy.
    pub state_dir: Option<PathBuf>,
    /// The labels of disks that may be used although they are stale or belong to another workload.
    #[serde(default)]
    pub allow_stale_disks: Vec<LabelId>,
    /// The socket of the gateway, to which an interface on the cluster network attaches.
    pub gateway_socket: Option<PathBuf>,
    pub floating: Option<FloatingDevice>,
    /// The CPU features that all eligible hosts have. Without them, this host's apply.
    #[serde(default)]
    pub common_cpu: Option<pollux_cluster::CpuFeatures>,
}

/// The device that a daemon has created for a workload's floating address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct FloatingDevice {
    pub name: String,
    /// What the device is attached to: `bridge=NAME`, `interface=NAME` or `routed=NAME`.
    pub uplink: String,
    /// The program that the replica runs when it becomes the primary.
    pub address_hook: Option<PathBuf>,
}

/// Identifies the label of a disk: `VM@GENERATION`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabelId {
    pub vm: String,
    pub generation: u64,
}

impl fmt::Display for LabelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.vm, self.generation)
    }
}

impl std::str::FromStr for LabelId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid disk label {text:?}: expected VM@GENERATION");
        let (vm, generation) = text.rsplit_once('@').ok_or_else(invalid)?;
        pollux_arbiter::validate_name(vm).map_err(|_| invalid())?;
        let generation = generation.parse().map_err(|_| invalid())?;
        Ok(Self { vm: vm.into(), generation })
    }
}

impl LaunchHost {
    /// Settings with only the required values.
    #[must_use]
    pub fn new(socket: PathBuf, store: String, host_dir: PathBuf) -> Self {
        Self {
            socket,
            store,
            host_dir,
            trust_dir: None,
            id: None,
            state_dir: None,
            allow_stale_disks: Vec::new(),
            gateway_socket: None,
            floating: None,
            common_cpu: None,
        }
    }
}

impl Launch {
    /// Reads a launch file of at most 4 MiB. The relative paths of the specification are resolved against the file's
    /// directory. A process that an earlier replica has left behind can write there, so a daemon also gives `digest`.
    ///
    /// Fails with `InvalidFile` if the file cannot be read or parsed, or has another digest.
    pub fn read(path: &Path, digest: Option<&str>) -> Result<Self, Error> {
        let invalid = |cause: io::Error| {
            Error::new(ErrorCode::InvalidFile, format!("cannot read the launch file {}: {cause}", path.display()))
        };
        let path = std::path::absolute(path).map_err(invalid)?;
        let bytes = read_regular_file(&path).map_err(invalid)?;
        if digest.is_some_and(|digest| digest != pollux_fs::digest(&bytes)) {
            return Err(invalid(io::Error::other("it has changed since the daemon wrote it")));
        }
        let mut launch: Self = serde_json::from_slice(&bytes).map_err(|error| invalid(error.into()))?;
        launch.spec.resolve_paths(path.parent().unwrap_or(&path));
        Ok(launch)
    }

    /// Replaces the file at `path`, and returns its digest. Only its owner can read it, because the specification may
    /// contain passwords.
    ///
    /// Fails if a path is not UTF-8, or if the file cannot be written.
    pub fn write(&self, path: &Path) -> io::Result<String> {
        let bytes = serde_json::to_vec_pretty(self)?;
        pollux_fs::replace(path, 0o600, &bytes)?;
        Ok(pollux_fs::digest(&bytes))
    }
}

/// How a replica process has ended. A process that was killed, and a backup that has left in order, write no record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExitRecord {
    /// The replica was the primary, and the workload has exited.
    Exited(Exit),
    /// The replica could not start, or had to halt.
    Failed(Error),
}

impl ExitRecord {
    /// Reads the record in a workload's directory. Returns `None` if there is none.
    ///
    /// Fails if the file cannot be read or parsed, is not a regular file, or is larger than 4 MiB.
    pub fn read(state_dir: &Path) -> io::Result<Option<Self>> {
        match read_regular_file(&state_dir.join(paths::EXIT_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the record in a workload's directory.
    ///
    /// Fails as [`pollux_fs::replace`] does.
    pub fn write(&self, state_dir: &Path) -> io::Result<()> {
        pollux_fs::replace(&state_dir.join(paths::EXIT_FILE), 0o600, &serde_json::to_vec(self)?)
    }
}

fn read_regular_file(path: &Path) -> io::Result<Vec<u8>> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("larger than 4 MiB"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Machine, VmSpec};

    #[test]
    fn launch_round_trips_with_paths_relative_to_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("launch.json");
        let machine = Machine::Riscv(VmSpec { kernel: Some("kernel".into()), ..VmSpec::default() });
        let mut host = LaunchHost::new("/run/db.sock".into(), "witness:h:1".into(), "/host".into());
        host.allow_stale_disks.push("db@3".parse().unwrap());
        let role = LaunchRole::Backup { listen: "127.0.0.1:0".into() };
        let mut launch = Launch { spec: Spec { machine, ..Spec::default() }, role, host };
        let digest = launch.write(&file).unwrap();
        launch.spec.resolve_paths(directory.path());
        assert_eq!(Launch::read(&file, Some(&digest)), Ok(launch.clone()));
        launch.write(&file).unwrap();
        assert_eq!(Launch::read(&file, Some(&digest)).unwrap_err().code, ErrorCode::InvalidFile);
    }

    #[test]
    fn bad_launch_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("launch.json");
        assert_eq!(Launch::read(&file, None).unwrap_err().code, ErrorCode::InvalidFile);
        assert_eq!(Launch::read(directory.path(), None).unwrap_err().code, ErrorCode::InvalidFile);
        for text in ["", "{}", r#"{"spec":{},"role":"observer"}"#] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(Launch::read(&file, None).unwrap_err().code, ErrorCode::InvalidFile, "{text}");
        }
    }
}
