//! What the host and the library OS tell each other about containers: their configuration, requests and states.
//!
//! The containers of a machine share its network stack, host name, System V and POSIX IPC objects, memory limit and
//! volumes. Each has its own mounts, process IDs and console. They are not isolated from each other against attacks.

use crate::errno::Errno;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// The most containers of a machine.
pub const MAX_CONTAINERS: usize = 32;

/// A program with its root file system.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ContainerConfig {
    /// Precedes each line of its console output. It is empty for the only container of a plain workload.
    pub name: String,
    /// The `tar` archive of the root file system, as a range of the root image. It starts at a multiple of 512.
    pub root: Range<usize>,
    /// The program and its arguments. The program is searched in `PATH`.
    pub args: Vec<Vec<u8>>,
    /// Environment entries as `NAME=value`.
    pub env: Vec<Vec<u8>>,
    /// Initial working directory.
    pub working_dir: Vec<u8>,
    /// `USER[:GROUP]`, by name or number. Empty means root.
    pub user: Vec<u8>,
    /// Further supplementary groups, by name or number.
    pub groups: Vec<Vec<u8>>,
    /// Whether the console is a terminal rather than a pipe.
    pub is_terminal: bool,
    /// Whether a read of the console waits even if the host has no more input.
    pub keeps_input_open: bool,
    /// Whether the root file system is mounted read-only.
    pub is_read_only: bool,
    /// Whether the library OS reaps orphans, and not the first process.
    pub reaps_orphans: bool,
    /// The initial value of `PR_SET_NO_NEW_PRIVS`.
    pub no_new_privileges: bool,
    /// What the default bounding set loses, with one bit for each `CAP_*` number.
    pub dropped_capabilities: u64,
    /// What it gains afterwards.
    pub added_capabilities: u64,
    /// The most threads and zombies.
    pub max_tasks: Option<u32>,
    /// The resource limits that differ from the defaults.
    pub limits: Vec<ResourceLimit>,
    /// In any order.
    pub mounts: Vec<MountConfig>,
    /// When the container starts again after its first process has exited.
    pub restart: RestartPolicy,
    /// The signal that asks the first process to exit. The default is `SIGTERM`.
    pub stop_signal: Option<u32>,
    /// Runs after each start. Its failure kills the container.
    pub post_start: Option<Hook>,
    /// Runs before the stop signal.
    pub pre_stop: Option<Hook>,
    /// What the first start waits for. The dependencies of all containers have no cycle.
    pub dependencies: Vec<Dependency>,
}

/// A step in the start or the stop of a container.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Hook {
    /// A program and its arguments, which run with the container's user, environment and working directory.
    Command(Vec<Vec<u8>>),
    /// A delay.
    Sleep {
        /// Its length in virtual time.
        duration_ns: u64,
    },
}

/// See getrlimit(2). `u64::MAX` means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResourceLimit {
    /// An `RLIMIT_*` number.
    pub resource: u32,
    /// The limit that applies.
    pub soft: u64,
    /// How far a process may raise that.
    pub hard: u64,
}

/// A directory or a file that covers a path of a container.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MountConfig {
    /// The absolute path of the mount point, which is created if it is missing.
    pub target: Vec<u8>,
    /// What appears there.
    pub source: MountSource,
    /// Whether changes fail with `EROFS`.
    pub is_read_only: bool,
}

/// The files of a mount.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MountSource {
    /// A persistent volume.
    Volume {
        /// Its index in [`crate::LibosConfig::volumes`].
        index: usize,
        /// The directory or file to mount, relative to the volume's root.
        subpath: Vec<u8>,
        /// Whether the root file system's files at the mount point may fill a new volume.
        seeds: bool,
    },
    /// A directory in memory that is emptied when the container starts again.
    Tmpfs(TmpfsConfig),
    /// A `tar` archive in the root image: a directory if it has the entry `.` or no entry, and otherwise one file.
    Archive(Range<usize>),
    /// A file that all users may read, with this range of the root image as its content.
    File(Range<usize>),
    /// Like `Archive`, but the archive is copied into memory, so that a backup needs no file for it. A session of
    /// [`crate::file_transfer`] may change these files even if the mount is read-only.
    Copy(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// The options of tmpfs(5).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TmpfsConfig {
    /// The most that its files may take.
    pub max_bytes: Option<u64>,
    /// The permissions of the directory.
    pub mode: u32,
    /// The owner of the directory.
    pub uid: u32,
    /// The group of the directory.
    pub gid: u32,
    /// The opposite of `noexec`.
    pub allows_exec: bool,
}

/// Docker's restart policies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum RestartPolicy {
    /// Only on request.
    #[default]
    No,
    /// After an exit status other than 0, or a failed health check.
    OnFailure,
    /// Also after exit status 0.
    Always,
}

/// A container that starts before another one, and stops after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dependency {
    /// Its index.
    pub container: usize,
    /// What the other one waits for.
    pub condition: Condition,
}

/// The conditions of `depends_on` in the Compose Specification.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Condition {
    /// The container has loaded its program, and its post-start hook has succeeded, at least once.
    Started,
    /// The host has reported [`ContainerAction::SetHealth`] with success.
    Healthy,
    /// It has exited with status 0.
    CompletedSuccessfully,
}

/// A request of the host for one container.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ContainerAction {
    /// Starts it unless it runs, regardless of its dependencies.
    Start,
    /// Stops it until the next `Start` or `Restart`.
    Stop,
    /// Stops it if it runs, and starts it.
    Restart,
    /// Reports the result of its health check. A failure restarts it, unless its policy is [`RestartPolicy::No`].
    SetHealth {
        /// The value of [`ContainerReport::starts`] for which the result holds.
        starts: u32,
        /// Whether the check has passed.
        is_healthy: bool,
    },
}

/// Where a container is in its life cycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Phase {
    /// It waits for the volumes, the network, its dependencies, or the delay before a restart.
    #[default]
    Waiting,
    /// Its first process exists, and its post-start hook has yet to succeed.
    Starting,
    /// Its first process exists.
    Running,
    /// It starts again only on request.
    Exited,
    /// Like `Exited`, after [`ContainerAction::Stop`]. It keeps the machine from exiting.
    Stopped,
}

/// Why a start of a container has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StartFailure {
    /// Its program could not be loaded.
    Program(Errno),
    /// Its post-start hook has failed.
    PostStart,
}

impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Program(errno) => write!(f, "{} ({})", describe(errno), errno.name()),
            Self::PostStart => f.write_str("the post-start hook has failed"),
        }
    }
}

fn describe(errno: Errno) -> &'static str {
    match errno {
        Errno::ENOENT => "program or its interpreter not found in the root image",
        Errno::ENOEXEC | Errno::ELIBBAD => "not an x86-64 Linux executable",
        Errno::EACCES => "permission denied",
        Errno::ENOMEM => "out of memory",
        Errno::ESRCH => "user or group not found in /etc/passwd or /etc/group",
        Errno::ENOTDIR => "working directory is not a directory",
        _ => "loading failed",
    }
}

/// The state of a container.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ContainerReport {
    /// Whether it runs.
    pub phase: Phase,
    /// The last exit code of its first process, or 128 plus the number of the fatal signal.
    pub exit_status: Option<i32>,
    /// How often it has started.
    pub starts: u32,
    /// How often it has failed since it last ran for ten seconds.
    pub failures: u32,
    /// The result of its health check. A failure stays across restarts, until a check passes.
    pub is_healthy: Option<bool>,
    /// It stays across restarts, until a start succeeds.
    pub start_failure: Option<StartFailure>,
}
