//! The requests to replicas and gateways, and between daemons. [`crate::wire`] defines their framing.
//!
//! A connection carries one [`Request`] and its response, whose type the request names with a [`Returns`]. Some requests
//! start a *session*: after the response `()`, the client sends [`StreamRequest`]s and the server sends further messages,
//! until either side closes the connection.

use crate::response::Returns;
use crate::spec::{Signal, Spec, Strategy};
use crate::status::{DiskReport, GatewayStatus, ReplicaStatus, UnsupportedSyscall, WorkloadInfo};
use crate::units::{ByteSize, Interval};
use pollux_cluster::HostName;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddrV4;

/// Flow-control window: bytes of [`StreamRequest::Stdin`] that may be in flight to an exec session.
/// [`crate::ExecEvent::StdinConsumed`] reopens the window.
pub const STDIN_WINDOW: usize = 64 << 10;
/// The largest payload of one [`StreamRequest::Stdin`] in such a session, in bytes.
pub const MAX_STDIN_BYTES: usize = 16 << 10;

/// A request to a replica, to a gateway, or from one daemon to another.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Request {
    /// To a replica.
    Get(Returns<WorkloadInfo>),
    /// To a replica. Asks the guest to shut down, and stops it after `timeout`. The default is the specification's.
    Stop { timeout: Option<Interval> },
    /// To a replica, which ignores `name`; or between hosts, for the receiver's replica of the workload `name`.
    Replica { name: String, request: ReplicaRequest },
    /// Between hosts only. Returns the receiver's [`Heartbeat`]. Further ones may follow on the same connection.
    /// A payload is padding.
    Heartbeat(Heartbeat),
    /// Between hosts only, from a host that has just enrolled with a join token.
    Membership(Returns<Membership>),
    /// Between hosts only. The receiver uses this store from now on, unless it knows a later one. Returns
    /// the one that it uses then.
    Store(Option<StoreAccess>, Returns<StoreAccess>),
    /// Between hosts only. Fails if the receiver could not use the store after a move to `url`.
    ProbeStore { url: String },
    /// Between hosts only. Returns the size of a boot file, or of the output of a run. That many raw bytes follow.
    File {
        name: String,
        file: String,
        #[serde(skip)]
        returns: Returns<u64>,
    },
    /// Between hosts only, for the receiver's files of the workload `name`.
    Storage { name: String, request: crate::StorageRequest },
    /// Between hosts only, for the receiver's copy of the volume `name`, with which no workload runs.
    Volume { name: String, request: crate::VolumeRequest },
    /// Between hosts only. Like [`crate::VolumeRequest::Read`], for any copy that has the content of the volume `name`.
    /// Fails unless that content has the data of `version`, as which the sender will label its copy.
    VolumeContent { name: String, version: crate::DiskVersion },
    /// To a host's gateway.
    GatewayStatus(Returns<GatewayStatus>),
    /// To a host's gateway, or between hosts.
    GatewayConnections(Returns<crate::HostConnections>),
    /// To a host's gateway. Starts a session once the guest has accepted, and then carries the bytes of
    /// the TCP connection.
    Dial { guest: SocketAddrV4 },
}

/// One of a workload's two replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// The replica that runs the workload.
    #[default]
    Primary,
    Backup,
}

impl std::fmt::Display for Side {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// A one-time operation on a workload's replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Task {
    /// Hands the workload over to its backup.
    Switchover,
    /// Moves a replica to another host.
    Migrate { side: Side, to: HostName },
    /// Kills a replica with SIGKILL.
    Kill { side: Side },
}

/// A request that a replica serves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum ReplicaRequest {
    #[schema(value_type = ())]
    Status(Returns<ReplicaStatus>),
    /// Starts a session with a [`crate::WatchEvent`] at once, after each change of [`ReplicaStatus::summary`], and
    /// otherwise every two seconds.
    Watch,
    /// Returns the specification, with the paths of the replica's host.
    #[schema(value_type = ())]
    Spec(Returns<Spec>),
    /// On the primary: asks the guest to shut down, and stops both replicas after `timeout`. A backup exits at once.
    Stop {
        timeout: Interval,
    },
    /// Replaces `stop-signal` and `stop-timeout`.
    SetStopPolicy {
        signal: Option<Signal>,
        timeout: Interval,
    },
    /// Bounds the capacities of the volumes without a size.
    SetSpaceLimits {
        limits: crate::SpaceLimits,
    },
    /// Makes the history leave this much more space free on its disk.
    SetHistoryReserve {
        bytes: u64,
    },
    /// Starts or stops one of several containers. It returns at once; [`ReplicaStatus::containers`] shows the result.
    Container {
        name: String,
        action: ContainerAction,
    },
    /// Reports the result of a container's health check, for its start with the number `starts`.
    SetContainerHealth {
        name: String,
        starts: u32,
        is_healthy: bool,
    },
    /// Makes the replica exit, unless it is the primary or could take over.
    Leave,
    /// Pauses or resumes the guest, and returns once that has taken effect. A failover resumes the guest.
    Pause {
        paused: bool,
    },
    /// Starts the join of the backup that waits at `address`. Fails if the workload would have more than three
    /// backups. To replace a backup, add the new one and then remove the old one.
    AddBackup {
        address: String,
        /// Whether the backup has the files from which this run has started. A native workload's root file system is
        /// then not sent.
        #[serde(default)]
        has_boot_files: bool,
    },
    /// Releases the backup that was added with this address.
    RemoveBackup {
        address: String,
    },
    /// Starts to copy the workload to `pollux snapshot create`, which waits at `address` and authenticates the primary
    /// by `secret`.
    Snapshot {
        address: String,
        secret: [u8; 32],
        bandwidth: Option<ByteSize>,
    },
    /// Writes the claim of the replica's `generation` into a store that has lost it. `placeholder` becomes the holder of
    /// the lost generations before it. A deferred claim then waits no longer.
    RestoreClaim {
        generation: u64,
        placeholder: String,
    },
    /// Tells a primary the address at which other hosts reach it now.
    SetAddress {
        address: String,
    },
    /// Cancels the copy to a new backup or snapshot that is in progress.
    CancelJoin,
    /// Stops waiting for the first backup. A copy to a new backup continues.
    RunWithoutBackup,
    /// Releases all backups, or stops waiting for the first backup.
    Unprotect,
    /// Starts a handover to a backup. This replica and its other backup continue as backups of that one, unless this one's
    /// disk is faulty. If the backup could not take over, nothing changes.
    Switchover {
        /// The backup's address. The default is a backup that clients can reach and that has the least log to replay.
        to: Option<String>,
    },
    /// Tells the replica what its daemon knows about the host.
    SetHostFitness {
        fitness: crate::HostFitness,
    },
    SetStrategy {
        strategy: Strategy,
    },
    /// Gives a native workload another runner while it runs.
    UpgradeRunner {
        /// Its digest, which a daemon also accepts in part. The default is the current runner of the primary's host.
        runner: Option<String>,
        /// A daemon sets this when it has found the runner on the hosts of all replicas.
        #[serde(default)]
        is_checked: bool,
        #[serde(skip)]
        returns: Returns<RunnerUpgrade>,
    },
    /// Makes a primary whose strategy uses checkpoints send one soon, so that an observer of the backup sees the present.
    Checkpoint,
    /// Stores the guest problems that `pollux observe watch` has detected, for status reports.
    Findings {
        findings: Vec<String>,
        /// The age of the state in which they were found.
        #[serde(default)]
        age_ms: u64,
    },
    /// Returns once all replicas have read their disks.
    #[schema(value_type = ())]
    VerifyDisks(Returns<Vec<DiskReport>>),
    /// Reads or resizes the volume with this index. While a daemon runs, clients name the volume to it instead.
    Volume {
        slot: u8,
        request: crate::VolumeRequest,
    },
    /// Lists the syscalls that the workload used and the library OS lacks.
    #[schema(value_type = ())]
    Unsupported(Returns<Vec<UnsupportedSyscall>>),
    /// Starts a session with the console's output in [`crate::ExecEvent`]s. Accepts `Stdin`.
    Console,
    /// Starts a session with a [`crate::LogStart`] and the recent output; with `follow`, all further output.
    Logs {
        follow: bool,
        /// Without one, the lines of all containers, each after its container's name.
        #[serde(default)]
        container: Option<String>,
    },
    /// Starts a session with the program's [`crate::ExecEvent`]s. Accepts `Stdin`, `CloseStdin`, `Signal` and `Resize`.
    Exec(ExecRequest),
    /// Like `Exec`, but the library OS copies files instead of running `command`. The input and the output are the
    /// messages of `pollux_libos::file_transfer`.
    TransferFiles(ExecRequest),
    /// Sends a signal to a native workload's first process. If it is SIGKILL or `stop-signal`, the workload is not
    /// restarted after its exit.
    Signal {
        signal: Signal,
        /// The container, which must be named if the workload has several. Without one, SIGKILL ends them all.
        #[serde(default)]
        container: Option<String>,
    },
    /// Starts a session for a copy-on-write snapshot of the guest, and sends an [`InspectSnapshotInfo`] once that
    /// exists. Accepts `Read`, `Gather`, `Hash`, `Find` and `Snapshot` for up to 10 s.
    Inspect,
    /// For a VM, like `Inspect`. For a native workload, the session accepts `Query` instead.
    Observe {
        /// Takes the snapshot at the guest's next reboot or exit, with its last state. Sends `None` every second until
        /// then.
        at_exit: bool,
    },
}

/// What to do with a container. Its first process gets its stop signal, and is killed after `stop-timeout`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ContainerAction {
    /// Starts it unless it runs, regardless of its dependencies.
    Start,
    /// Stops it until it, or the whole workload, is started again. The workload keeps running.
    Stop,
    Restart,
}

/// A program to run inside a native workload (a sandboxed Linux process). Unset fields are inherited from the
/// workload's first process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ExecRequest {
    pub command: Vec<String>,
    /// Additional `NAME=VALUE` entries.
    pub env: Vec<String>,
    /// `USER[:GROUP]`.
    pub user: Option<String>,
    pub workdir: Option<String>,
    /// The container, which must be named if the workload has several.
    #[serde(default)]
    pub container: Option<String>,
    /// Gives the program a terminal of this size. All its output is then standard output.
    pub terminal: Option<WindowSize>,
    /// Reports status 0 once the program has started, and lets it run without a client.
    #[serde(default)]
    pub detach: bool,
}

/// The size of a terminal in characters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WindowSize {
    pub rows: u16,
    pub columns: u16,
}

/// A message from the client during a session.
///
/// The response to a request for bytes is whether they exist, with the bytes as its payload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StreamRequest {
    /// The payload is input for the program or the console.
    Stdin,
    CloseStdin,
    /// A signal number for the program.
    Signal(u32),
    /// The new size of the program's terminal.
    Resize(WindowSize),
    /// Reads at most 256 KiB of guest physical memory.
    Read {
        address: u64,
        length: u32,
    },
    /// Reads 256 bytes at each of at most 160 guest physical addresses.
    Gather(Vec<u64>),
    /// Hashes 32 KiB at each of at most 64 guest physical addresses, with XXH3 and this seed. The bytes are the
    /// little-endian 64-bit hashes.
    Hash {
        seed: u64,
        addresses: Vec<u64>,
    },
    /// Finds the first page at or after `from` that starts with `text`. Returns its address as an `Option<u64>`.
    Find {
        from: u64,
        text: String,
    },
    /// Reads the next part of the machine's snapshot. No bytes exist after the last part.
    Snapshot,
    /// An encoded `pollux_view::Query`. The bytes are the response of the library OS.
    Query(Vec<u8>),
}

/// A completed change of a workload's runner. The digests are equal if it already had that runner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunnerUpgrade {
    pub from: String,
    pub to: String,
    /// How long the guest has paused on the primary.
    pub pause_ns: u64,
}

/// Describes the snapshot that an inspection session reads. `icount` is the guest's instruction count at the snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct InspectSnapshotInfo {
    pub icount: u64,
    /// The start and the end of guest physical memory. A native workload has none, and no harts.
    pub memory: (u64, u64),
    /// The registers of each hart (virtual CPU), by name.
    pub harts: Vec<Vec<(String, u64)>>,
    /// How long ago the primary may have left this state. 0 on the primary.
    pub age_ns: u64,
    /// How long the guest's clock had been standing still by then. It does so while the guest is idle.
    pub idle_ns: u64,
}

/// What a daemon tells each other one twice a second. A host *works* while it reaches the store and keeps its report
/// current.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender.
    pub host: HostName,
    /// How long ago the sender last worked. `None` before its first report.
    pub age_ms: Option<u64>,
    /// The hosts from which the sender has no recent sign of work.
    pub suspects: Vec<HostName>,
    /// In a response: how long ago the request's suspects last worked, as they have told the sender.
    pub relayed_ages_ms: BTreeMap<HostName, u64>,
    /// What the sender's probes have found.
    #[serde(default)]
    pub evidence: pollux_cluster::HostEvidence,
    /// The epoch of the store that the sender uses.
    #[serde(default)]
    pub store_epoch: u64,
}

/// The cluster configuration that a newly enrolled host receives.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// The new host's name.
    pub name: HostName,
    /// The key with which the workloads' specifications are encrypted in the store.
    pub record_key: [u8; 32],
    pub store: StoreAccess,
}

/// What a host needs to use the cluster's store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoreAccess {
    /// See [`pollux_arbiter::Epoch`].
    pub epoch: u64,
    pub url: String,
    /// The witnesses that the cluster trusts and the host of a built-in store, each as a line of the known-peers file.
    pub servers: Vec<String>,
    /// The contents of the certificate and key files for etcd, keyed by their parameter name in the URL.
    pub files: BTreeMap<String, String>,
}
