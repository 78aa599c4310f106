//! Runners, and the store in which a host keeps them.
//!
//! A *runner* is the static program that the workers of a native workload execute. It contains the library OS. A running
//! workload's memory points into its runner, and replicas must behave alike, so a workload keeps its runner until it
//! restarts or all its replicas change it at the same step, whichever version of Pollux its hosts have.
//!
//! Invariant: a process executes only its own runner and those in the store, and never one from a peer or a snapshot. A
//! runner enters the store when a daemon that contains it starts, or when an operator imports it.

pub mod elf;

use crate::image::Image;
use pollux_types::Hint;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The version of everything that a replica and a runner share: the messages and logged events, the layouts of the
/// mailbox and the memory file, and what the launcher sets up. `tests/golden/` records each version.
pub const INTERFACE_VERSION: u32 = 8;
/// The version of the state that a runner passes to another. A runner reads its own version, and the earlier ones
/// from [`OLDEST_STATE_VERSION`] on.
pub const STATE_VERSION: u32 = 2;
/// Version 1 is that of the release candidates 1 and 2, whose library OS had other fields.
pub const OLDEST_STATE_VERSION: u32 = 2;
/// The size limit of that state. It includes the files that the guest has written outside its volumes.
pub const MAX_STATE_BYTES: u64 = 192 << 20;
/// The size limit of a runner's file, and of its segments in memory.
pub const MAX_RUNNER_BYTES: u64 = 256 << 20;
/// Keeps a worker's C library from using the upper halves of the vector registers (`sys::enter`).
pub const TUNABLES: &str = "glibc.cpu.hwcaps=-AVX,-AVX2,-AVX_Fast_Unaligned_Load,-AVX512F,-AVX512VL,-AVX512BW";
/// The name of the file in memory from which workers map their runner.
pub const MEMFD_NAME: &str = "pollux-runner";
/// The environment variable that names a file to use instead of the embedded runner.
pub const RUNNER_VARIABLE: &str = "POLLUX_RUNNER";

/// The SHA-256 digest of a runner's file. It is displayed in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunnerId(pub [u8; 32]);

impl RunnerId {
    fn of(bytes: &[u8]) -> Self {
        Self(digest(&SHA256, bytes).as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
    }
}

impl std::str::FromStr for RunnerId {
    type Err = RunnerError;

    fn from_str(text: &str) -> Result<Self, RunnerError> {
        let error = || invalid(text.escape_default(), "a digest has 64 hexadecimal digits");
        let mut digest = [0; 32];
        if text.len() != 2 * digest.len() || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(error());
        }
        for (index, byte) in digest.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * index..2 * index + 2], 16).map_err(|_| error())?;
        }
        Ok(Self(digest))
    }
}

impl std::fmt::Display for RunnerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Why a runner cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RunnerError {
    /// The store does not have it.
    #[error("cannot use runner {0}: it is not installed on this host")]
    Unknown(RunnerId),
    /// The stored file does not have the digest in its name.
    #[error("cannot use runner {}: the file is damaged", .0.display())]
    Damaged(PathBuf),
    /// It has the given interface version.
    #[error("cannot use runner {0}: it has interface version {1}, and this build supports {INTERFACE_VERSION}")]
    Version(RunnerId, u32),
    /// The runner with this digest or path cannot be read, or is no valid program.
    #[error("cannot use runner {0}: {1}")]
    Invalid(String, String),
}

impl Hint for RunnerError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown(..) => Some(
                "if you trust its source, run `pollux runner import FILE` with the snapshot or the recording, or \
                 with the file that `pollux runner ls` shows on another host"
                    .into(),
            ),
            Self::Damaged(..) => Some("replace it with `pollux runner import FILE`".into()),
            Self::Version(..) => Some("use the version of Pollux that it came with, or restart the workload".into()),
            _ => None,
        }
    }
}

fn invalid(name: impl ToString, cause: impl ToString) -> RunnerError {
    RunnerError::Invalid(name.to_string(), cause.to_string())
}

/// A private copy of a runner that the launcher can load.
#[derive(Clone, Debug)]
pub struct Runner {
    id: RunnerId,
    pub image: Arc<Image>,
}

impl Runner {
    /// Checks the structure and the interface version of an ELF file.
    ///
    /// Fails with `Version` for another interface version, and with `Invalid` if the file is malformed or cannot be
    /// copied into memory.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, RunnerError> {
        Self::from_hashed_bytes(bytes, RunnerId::of(bytes))
    }

    fn from_hashed_bytes(bytes: &[u8], id: RunnerId) -> Result<Self, RunnerError> {
        match elf::parse(bytes).map_err(|cause| invalid(id, cause))?.version {
            INTERFACE_VERSION => {
                Ok(Self { id, image: Image::copy_as(MEMFD_NAME, bytes).map_err(|error| invalid(id, error))? })
            }
            found => Err(RunnerError::Version(id, found)),
        }
    }

    /// Returns the digest.
    #[must_use]
    pub fn id(&self) -> RunnerId {
        self.id
    }
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pollux_fs::broker::files::open(path)?.take(MAX_RUNNER_BYTES + 1).read_to_end(&mut bytes).map(|_| bytes)
}

/// The runners that this process may execute.
#[derive(Debug)]
pub struct RunnerStore {
    embedded: &'static [u8],
    host_dir: PathBuf,
    current: OnceLock<Result<Runner, RunnerError>>,
}

static STORE: OnceLock<RunnerStore> = OnceLock::new();

impl RunnerStore {
    /// Sets the runner that this program contains (`pollux_embed::runner!`), and the host's state directory, which need
    /// not exist. Only the first call has an effect.
    pub fn init(embedded: &'static [u8], host_dir: PathBuf) -> &'static Self {
        STORE.get_or_init(|| Self { embedded, host_dir, current: OnceLock::new() })
    }

    /// Returns the store of this process. Without [`RunnerStore::init`], it has no runner.
    pub fn get() -> &'static Self {
        Self::init(&[], "/nonexistent".into())
    }

    /// Returns the state directory that contains the store.
    #[must_use]
    pub fn host_dir(&self) -> &Path {
        &self.host_dir
    }

    /// Returns the directory with the stored runners, each named by its digest. API clients cannot add files to it,
    /// unlike to the rest of the image store.
    #[must_use]
    pub fn directory(&self) -> PathBuf {
        self.host_dir.join("images/runners")
    }

    /// Returns the runner with which workloads start.
    ///
    /// Fails with `Invalid` if the configured file cannot be read or this build has no runner, or as
    /// [`Runner::from_bytes`] does. Later calls return the same error.
    pub fn current(&self) -> Result<Runner, RunnerError> {
        let load = || match std::env::var_os(RUNNER_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from) {
            Some(path) => Runner::from_bytes(&read_file(&path).map_err(|error| invalid(path.display(), error))?),
            None if self.embedded.is_empty() => {
                Err(invalid("of this build", "native workloads require an x86-64 host"))
            }
            None => Runner::from_bytes(self.embedded),
        };
        self.current.get_or_init(load).clone()
    }

    /// Returns the runner `id`, after checking its digest.
    ///
    /// Fails with `Unknown` if this host lacks it, with `Damaged` if its digest differs, with `Invalid` if it cannot
    /// be read, or as [`Runner::from_bytes`] does.
    pub fn load(&self, id: RunnerId) -> Result<Runner, RunnerError> {
        if let Some(current) = self.current().ok().filter(|current| current.id == id) {
            return Ok(current);
        }
        let path = self.directory().join(id.to_string());
        match read_file(&path) {
            Ok(bytes) if RunnerId::of(&bytes) == id => Runner::from_hashed_bytes(&bytes, id),
            Ok(_) => Err(RunnerError::Damaged(path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(RunnerError::Unknown(id)),
            Err(error) => Err(invalid(path.display(), error)),
        }
    }

    /// Stores `runner` durably, which allows this host to execute it. Replaces a damaged copy.
    ///
    /// Fails if the store's directory cannot be created, or if the file cannot be written.
    pub fn add(&self, runner: &Runner) -> io::Result<()> {
        let path = self.directory().join(runner.id.to_string());
        let bytes = (*runner.image).as_ref();
        if read_file(&path).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(self.directory())?;
        pollux_fs::replace(&path, 0o600, bytes)
    }

    /// Returns the digests of the current runner and of the stored ones, in hexadecimal and in ascending order.
    #[must_use]
    pub fn list(&self) -> Vec<String> {
        let entries = self.directory().read_dir().into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let stored = names.filter(|name| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let all = stored.chain(self.current().map(|current| current.id.to_string()));
        std::collections::BTreeSet::from_iter(all).into_iter().collect()
    }
}
