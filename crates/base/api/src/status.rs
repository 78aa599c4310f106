//! Status types that replicas, daemons and gateways report. They are also the `--json` output of the
//! command line.
//!
//! A *generation* is the workload's failover number, and a *claim* is a replica's attempt to become primary for it. A
//! *join* copies a running workload to a new backup. The *store* is the cluster's shared storage.

use crate::histogram::Histogram;
use crate::management::HostLoss;
use crate::spec::{MachineKind, Spec, Strategy};
use pollux_cluster::{
    DesiredState, Diagnosis, DiskCopy, Event, Health, HostName, OperationNumber, Run, State, TaskResult,
};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// A workload as its cluster sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WorkloadInfo {
    pub name: String,
    pub kind: MachineKind,
    pub desired: DesiredState,
    /// The state, its cause and the suggested action.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// The primary's host. `None` if the workload does not run, or runs in the foreground.
    pub primary: Option<HostName>,
    /// The hosts of the backups that could take over now, oldest first.
    pub backups: Vec<HostName>,
    /// Whether a start is pending, or the backups are about to change.
    pub is_changing: bool,
    /// Whether the store does not work, so that this information may be out of date.
    pub is_stale: bool,
    /// The hosts that have a replica process in any state, or were chosen for one.
    pub processes: Vec<HostName>,
    /// The number of the task (switchover, migration or kill) in progress.
    pub task: Option<OperationNumber>,
    /// The floating address, or else the address on the cluster network.
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// The outcome of the last task.
    pub done: Option<TaskResult>,
    /// The last change of the specification while the workload was meant to run.
    pub rollout: Option<pollux_cluster::Rollout>,
    /// The result of the health check, if the workload has one and runs.
    pub health: Option<Health>,
    /// `None` without a `[watch]`, and in the foreground.
    #[serde(default)]
    pub observer: Option<crate::ObserverInfo>,
    /// The SHA-256 digest of a running native workload's runner, the program that contains its library OS.
    pub runner: Option<String>,
    /// Whether the primary's host has another current runner, which `pollux runner upgrade` or a restart would give it.
    #[serde(default)]
    pub has_old_runner: bool,
    /// The number of automatic restarts.
    pub restarts: u64,
    /// The number of takeovers that no operator has requested.
    pub failovers: u64,
    /// The last runs that have ended, oldest first.
    pub runs: Vec<Run>,
    /// Milliseconds since 1970. `None` in the foreground.
    pub created_ms: Option<u64>,
    /// Under a daemon, relative paths name files in the workload's directory on each host.
    pub spec: Spec,
}

impl WorkloadInfo {
    /// Applies [`Spec::redact`], for the role `read` and for output that monitoring systems may collect.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        self.spec.redact();
        self
    }

    /// Whether task `number` has succeeded or failed. A workload runs its tasks in order.
    #[must_use]
    pub fn has_finished_task(&self, number: OperationNumber) -> bool {
        self.done.as_ref().is_some_and(|done| done.task >= number)
    }

    /// Whether `host` has a replica, or was chosen for one.
    #[must_use]
    pub fn uses_host(&self, host: &HostName) -> bool {
        self.primary.iter().chain(&self.processes).any(|other| other == host)
    }

    /// The number of backups that the specification asks for.
    #[must_use]
    pub fn desired_backups(&self) -> usize {
        if self.spec.protection.enabled == Some(true) { self.spec.protection.backups.into() } else { 0 }
    }

    /// Whether the workload runs with as many backups as its specification asks for. It may still be degraded.
    #[must_use]
    pub fn has_requested_backups(&self) -> bool {
        let is_running =
            matches!(self.diagnosis.state, State::Protected | State::Degraded | State::Unprotected | State::CrashLoop);
        is_running
            && self.primary.is_some()
            && self.backups.len() == self.desired_backups()
            && !self.is_changing
            && !self.is_stale
    }
}

/// A copy of a workload's disks on one host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopyInfo {
    pub host: HostName,
    /// Whether the host is up. Otherwise this is what it has reported last.
    pub is_up: bool,
    /// `None` for a workload without replicated disks, which can continue on any host.
    pub copy: Option<DiskCopy>,
    /// The directory on that host, if the copy was set aside.
    pub set_aside: Option<String>,
    /// What would be lost if the workload continued from this copy.
    pub losses: Vec<String>,
    /// Why the workload cannot continue from this copy now.
    pub unusable: Option<String>,
}

/// One result of `pollux doctor`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Check {
    /// What was checked, such as `kernel`.
    pub name: String,
    pub result: CheckResult,
    pub detail: String,
    pub hint: Option<String>,
}

/// The severity of a [`Check`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum CheckResult {
    Ok,
    /// Workloads run, but one failure could stop some.
    Warning,
    /// Something does not work now.
    Error,
}

/// A member of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostInfo {
    pub name: HostName,
    /// `IP:PORT` of its daemon.
    pub address: String,
    pub rack: Option<String>,
    pub state: HostState,
    /// Why the host is faulty. It is also set if a faulty host is being drained.
    #[serde(default)]
    pub fault: Option<String>,
    /// The name and version of the host's Pollux build. This and the following fields are empty while the host is down.
    pub software: Option<String>,
    /// Whether its build can replicate with that of every other live host.
    pub compatible: bool,
    /// Memory for workloads.
    pub memory_bytes: Option<u64>,
    pub cpus: Option<u32>,
    /// The free space that is not promised to a volume or a disk, rounded down.
    #[serde(default)]
    pub unpromised_bytes: Option<u64>,
    /// The workloads that have a replica process there.
    pub workloads: Vec<String>,
    /// Those of them whose process is about to become a backup.
    #[serde(default)]
    pub joining: Vec<String>,
    /// The only address on which it publishes ports, if it does not use all.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub publish_address: Option<std::net::IpAddr>,
    pub if_lost: HostLoss,
    /// Where its daemon serves the HTTP API and the dashboard, or did when it was last up.
    pub api_url: Option<String>,
}

impl HostInfo {
    /// Whether its daemon takes part in the cluster. That of a faulty host may be unable to.
    #[must_use]
    pub fn is_up(&self) -> bool {
        match self.state {
            HostState::Up | HostState::Draining | HostState::Suspect => true,
            HostState::Faulty => self.software.is_some(),
            HostState::Down => false,
        }
    }
}

/// The TCP connections whose sockets a host's gateway has. They end when that host goes down.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostConnections {
    /// False once the gateway has learned of a drain. `None` if the host runs no gateway.
    pub accepts_clients: Option<bool>,
    /// The number of connections of clients to published ports.
    pub inbound: usize,
    /// The number of connections that workloads have opened.
    pub outbound: usize,
    /// The 1,000 largest groups, largest first.
    pub groups: Vec<ConnectionGroup>,
}

/// The connections of one workload with one client or server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ConnectionGroup {
    pub workload: String,
    /// Whether the workload has opened them.
    pub is_outbound: bool,
    /// The IP address of the client or the server.
    pub remote: String,
    /// The port of the server, which for a client is the workload.
    pub port: u16,
    pub count: usize,
}

/// Whether a host accepts replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HostState {
    Up,
    Draining,
    /// Its disk or its link does not work. Its replicas move to sound hosts.
    Faulty,
    /// A workload has failed over from it, and its daemon has not reported since. Within seconds it is up or down.
    Suspect,
    /// Its daemon has not reported for three seconds.
    Down,
}

/// An event with its position in the cluster's event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LoggedEvent {
    /// Counts from 1 without gaps.
    pub number: u64,
    /// Milliseconds since 1970, by the clock of the host that logged it.
    pub at_ms: u64,
    /// The name of the workload or host.
    pub subject: String,
    #[serde(flatten)]
    pub event: Event,
    /// For the events `failed-over` and `switched-over`, if the new primary has measured the phases.
    pub takeover: Option<Takeover>,
}

/// The phases of a takeover on the new primary, in their order, in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Takeover {
    /// Whether it was a switchover, and not a failover.
    pub is_requested: bool,
    /// From the last message of the old primary until the backup suspected it.
    pub detect_ns: u64,
    /// Until the store granted the claim.
    pub claim_ns: u64,
    /// Until the log was replayed to its end.
    pub replay_ns: u64,
    /// Until the guest's outputs were released.
    pub resume_ns: u64,
}

impl Takeover {
    /// Returns `None` if the replica has not taken over, or has lost a backup since.
    #[must_use]
    pub fn from_timeline(timeline: &Timeline, is_requested: bool) -> Option<Self> {
        let Timeline { heard_ns, suspected_ns, won_ns, replayed_ns, live_ns, .. } = *timeline;
        let times = [heard_ns, suspected_ns, won_ns, replayed_ns.max(won_ns), live_ns];
        (heard_ns > 0 && times.is_sorted()).then(|| {
            let [detect_ns, claim_ns, replay_ns, resume_ns] =
                std::array::from_fn(|index| times[index + 1] - times[index]);
            Self { is_requested, detect_ns, claim_ns, replay_ns, resume_ns }
        })
    }

    /// How long no replica has served the workload.
    #[must_use]
    pub fn gap_ns(&self) -> u64 {
        self.detect_ns + self.claim_ns + self.replay_ns + self.resume_ns
    }
}

/// Writes the gap and its phases, such as `14.1 ms: detect 10.0 ms, claim 3.8 ms, replay 0.1 ms, resume 0.2 ms`.
impl fmt::Display for Takeover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |ns: u64| format!("{:.1} ms", ns as f64 / 1e6);
        write!(f, "{}: detect {}, claim {}, ", ms(self.gap_ns()), ms(self.detect_ns), ms(self.claim_ns))?;
        write!(f, "replay {}, resume {}", ms(self.replay_ns), ms(self.resume_ns))
    }
}

/// Whether a host could serve a workload. A replica on a faulty host yields to one on a sound host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HostFitness {
    #[default]
    Sound,
    /// Its link loses frames.
    BadLink,
    /// Its disk hangs, or refuses writes. A primary there exits after a handover.
    BadDisk,
}

/// The state of a replica process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Opens its resources and claims a generation.
    #[default]
    Starting,
    /// A backup that waits for a primary to connect.
    Waiting,
    /// Replays the log and cannot take over yet.
    Joining,
    /// Can take over.
    Backup,
    /// Has lost its peer and waits for the result of its claim.
    Claiming,
    /// Has won the claim and replays the rest of the log.
    Draining,
    /// Runs the workload without a backup.
    Unprotected,
    /// Runs the workload with a backup.
    Primary,
    /// Has stopped executing so that the backup can take over.
    HandingOver,
    /// Is about to exit.
    Halted,
}

impl Role {
    /// Whether the replica is the primary, with or without a backup.
    #[must_use]
    pub fn is_primary(self) -> bool {
        matches!(self, Self::Unprotected | Self::Primary)
    }

    /// Whether the replica is one of a pair.
    #[must_use]
    pub fn is_paired(self) -> bool {
        matches!(self, Self::Primary | Self::Backup)
    }
}

/// Whether a replica is one of a pair, and otherwise why not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ProtectionState {
    /// It has never had a peer.
    #[default]
    Unprotected,
    /// The guest does not run, and so releases no output, until its first backup has joined.
    AwaitingBackup,
    Protected,
    BackupLost,
    TookOver,
}

/// The status of one replica.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReplicaStatus {
    /// The workload's name.
    pub name: String,
    /// The version of Pollux that the process runs.
    pub version: String,
    /// The SHA-256 digest of a native workload's runner, once the replica has its machine.
    pub runner: Option<String>,
    /// The CPU features that a native workload may use, for the daemon's placement of its backups.
    #[serde(default)]
    #[schema(value_type = Option<Object>)]
    pub cpu: Option<pollux_cluster::CpuFeatures>,
    pub pid: u32,
    pub kind: MachineKind,
    pub role: Role,
    pub protection: ProtectionState,
    /// Increases with each start, takeover and loss of a backup. 0 without a store.
    pub generation: u64,
    /// The address of the primary that this replica joined as a backup.
    pub peer: Option<String>,
    /// On a primary, the addresses of the backups that count, as given to `AddBackup`, oldest first. A lost backup counts
    /// until the primary has won its claim.
    pub backups: Vec<String>,
    /// Those of `backups` that do not keep up.
    #[schema(value_type = Vec<Object>)]
    pub slow_backups: Vec<pollux_cluster::SlowBackup>,
    /// The address at which other replicas reach this one. Its primary lists it under this address.
    pub listen: Option<String>,
    /// What the daemon has last said about this host.
    pub host_fitness: HostFitness,
    /// The host addresses of the ports that this process publishes, in the order of the specification.
    #[schema(value_type = Vec<String>)]
    pub ports: Vec<SocketAddr>,
    pub strategy: Strategy,
    /// Whether `remus` replaces `strategy` for now, because a thread computes and a replay cannot preempt it.
    #[serde(default)]
    pub uses_temporary_remus: bool,
    /// Why this replica could not write a claim to the store now. It checks that every few seconds.
    pub store_fault: Option<StoreFault>,
    /// Whether an operator has paused the guest.
    pub paused: bool,
    /// The copy to a new backup, while one is in progress.
    pub join: Option<JoinProgress>,
    /// Why the last attempt to add a backup failed.
    pub join_error: Option<String>,
    /// The guest problems that `pollux observe watch` has reported in the last 30 s. `None` if it is not running.
    pub findings: Option<Vec<String>>,
    /// The age of the state that `findings` describes.
    pub findings_age_ms: Option<u64>,
    /// The containers of a workload that has `container` tables.
    #[serde(default)]
    pub containers: Vec<ContainerStatus>,
    pub machine: MachineStats,
    #[serde(default)]
    pub usage: ResourceUsage,
    /// How often a native workload has reached each limit since its start. Limits that it has not reached are absent.
    #[serde(default)]
    pub limits_reached: std::collections::BTreeMap<String, u64>,
    /// What a native workload has mostly waited for in the last period of 10 s. Only the primary measures it.
    pub bottleneck: Option<Bottleneck>,
    pub log: LogStats,
    pub outputs: OutputStats,
    pub checkpoints: CheckpointStats,
    pub copy: CopyStats,
    pub devices: DeviceStats,
    #[serde(default)]
    pub history: HistoryStatus,
    pub timeline: Timeline,
    /// Milliseconds since 1970 at which the host's monotonic clock was 0. Converts `timeline` to wall-clock time.
    pub clock_origin_ms: u64,
}

impl ReplicaStatus {
    /// Returns the status without the counters that change while the workload runs normally.
    #[must_use]
    pub fn summary(mut self) -> Self {
        self.machine = MachineStats { stalled: self.machine.stalled, ..MachineStats::default() };
        self.usage = Default::default();
        self.bottleneck = None;
        self.log = Default::default();
        self.outputs = Default::default();
        self.checkpoints = Default::default();
        self.copy = Default::default();
        self.findings_age_ms = Default::default();
        self.devices.packets_dropped = 0;
        self.clock_origin_ms = 0;
        self.join = self.join.map(|join| JoinProgress { backup: join.backup, ..JoinProgress::default() });
        self
    }
}

/// A cause of waiting that another value of `parallel-threads` would remove.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Bottleneck {
    /// The threads run in parallel but compute little, and their outputs wait for checkpoints.
    Checkpoints,
    /// Threads wait while another computes on the only CPU.
    OneCpu,
}

impl Bottleneck {
    /// Says what to change. `setting` is the user's name for `parallel-threads`.
    #[must_use]
    pub fn advice(self, setting: &str) -> String {
        match self {
            Self::Checkpoints => format!("the workload mostly waits for checkpoints, so set {setting} to 1"),
            Self::OneCpu => format!("the workload mostly waits for its one CPU, so try {setting} above 1"),
        }
    }
}

/// One of several containers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ContainerStatus {
    pub name: String,
    pub state: ContainerState,
    /// The last exit status of its first process, or 128 plus the number of the fatal signal.
    pub exit_status: Option<i32>,
    /// How often it has started since the workload has.
    pub starts: u32,
    /// How often it has failed since it last ran for 10 s.
    pub failures: u32,
    /// The result of its health check. A failure stays across restarts, until a check passes.
    pub is_healthy: Option<bool>,
    /// Why its program could not be loaded, or that its `post-start` hook has failed. It stays until a start succeeds.
    pub start_error: Option<String>,
}

/// Where a container is in its life cycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ContainerState {
    /// It waits for its dependencies, or for the delay before a restart.
    #[default]
    Waiting,
    /// Its program runs, and its `post-start` hook has yet to succeed.
    Starting,
    Running,
    /// Its restart policy does not start it again.
    Exited,
    /// An operator has stopped it.
    Stopped,
}

impl std::fmt::Display for ContainerStatus {
    /// Writes the state without the name.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.state.serialize(&mut *f)?;
        if let Some(status) = self.exit_status
            && !matches!(self.state, ContainerState::Starting | ContainerState::Running)
        {
            write!(f, " (status {status})")?;
        }
        if let Some(error) = &self.start_error {
            write!(f, ", {error}")?;
        }
        if let Some(is_healthy) = self.is_healthy {
            f.write_str(if is_healthy { ", healthy" } else { ", unhealthy" })?;
        }
        match self.starts {
            0 | 1 => Ok(()),
            2 => f.write_str(", 1 restart"),
            starts => write!(f, ", {} restarts", starts - 1),
        }
    }
}

/// The state of this replica's history.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HistoryStatus {
    pub is_recording: bool,
    /// When this replica began to run as the primary without recording, in milliseconds since 1970. A later snapshot
    /// clears it.
    pub gap_ms: Option<u64>,
    /// Why the recordings cannot be written.
    #[serde(default)]
    pub error: Option<String>,
    /// The oldest data was removed before the size limit, to keep the disk from filling.
    #[serde(default)]
    pub is_short_of_space: bool,
    /// The free space on the history's disk that the host has promised to volumes and disks, in bytes.
    #[serde(default)]
    pub reserved_bytes: u64,
    /// Why the last scheduled snapshot has failed.
    pub snapshot_error: Option<String>,
    /// The size limit has removed recordings that follow the last scheduled snapshot.
    #[serde(default)]
    pub is_truncated: bool,
    /// The last attempt to copy an earlier scheduled snapshot from another host has failed.
    #[serde(default)]
    pub lacks_earlier_snapshot: bool,
    /// When the newest scheduled snapshot on this host was started, in milliseconds since 1970.
    #[serde(default)]
    pub restore_point_ms: Option<u64>,
}

/// Progress of the guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MachineStats {
    /// The logical clock, in *steps* since boot: instructions of a VM, syscalls of a native workload.
    pub icount: u64,
    /// Guest time since boot.
    pub time_ns: u64,
    /// The speed while the guest is not idle.
    pub steps_per_s: u64,
    pub reboots: u64,
    /// Whether the guest process of a native workload has been stopped, frozen or blocked for over a second.
    pub stalled: bool,
}

/// What a replica uses on its host. The totals count from the start of its process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResourceUsage {
    /// When this was measured, in nanoseconds of the host's monotonic clock.
    pub at_ns: u64,
    /// The CPU time of the guest and of its replication.
    pub cpu_ns: u64,
    /// For a native workload, what counts against `memory`. For a VM, the resident size of the replica.
    pub memory_bytes: u64,
    /// The threads of a native workload.
    pub threads: Option<u32>,
    /// The frames that the guest's interfaces have received and sent while this replica was the primary.
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The guest's requests to disks and volumes.
    pub read_bytes: u64,
    pub written_bytes: u64,
}

/// The replication log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LogStats {
    /// Sequence number of the newest record.
    pub lsn: u64,
    /// Sequence number of the newest record that the backup has received.
    pub acked: u64,
    /// Bytes sent to the current peers.
    pub sent_bytes: u64,
    /// How far the backup's execution is behind, in guest time.
    pub lag_ns: u64,
    pub lag_max_ns: u64,
    /// Periodic samples of `lag_ns` while this replica is a primary with a backup.
    pub lag_histogram: Histogram,
    /// The primary's CPU share in permille. Below 1000 while it is throttled for a lagging backup.
    pub share_permille: u16,
    /// Number of state digests (hashes) that matched the peer's.
    pub digests_agreed: u64,
    /// Number of backups that have left this primary because they had diverged, since the strategy last changed.
    #[serde(default)]
    pub diverged_backups: u64,
}

/// A distribution of durations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Latency {
    pub p50_ns: u64,
    pub p99_ns: u64,
    pub max_ns: u64,
}

/// Outputs, which the primary holds until the backup has acknowledged the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OutputStats {
    /// Outputs that wait for an acknowledgement now.
    pub held: u64,
    pub released: u64,
    /// How long released outputs were held.
    pub hold: Latency,
    pub hold_histogram: Histogram,
}

/// Checkpoints since this replica became the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CheckpointStats {
    pub count: u64,
    /// Total size before compression.
    pub bytes: u64,
    /// How long the guest paused for each checkpoint.
    pub pause: Latency,
    /// The sum of those pauses.
    pub paused_ns: u64,
}

/// How much copying the workload to new backups has delayed the guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopyStats {
    /// Duration of each guest pause; pauses below 10 µs are not counted.
    pub pause: Latency,
    /// The longest single stretch of CPU time that the guest's thread spent on the copy.
    pub work_max_ns: u64,
}

/// Why a replica could not continue without its peer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StoreFault {
    /// The store does not respond to this replica, or refuses its writes, with this error.
    Unusable(String),
    /// The store lacks the claim of this replica's generation.
    ClaimMissing,
    /// The store has started while this replica had no peer, and may have been restored. The replica claims later.
    ClaimDeferred,
}

/// Faults of the host's devices.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DeviceStats {
    /// Packets that a full queue dropped on this host.
    pub packets_dropped: u64,
    /// Slots of interfaces that cannot reach clients.
    pub nets_down: Vec<u8>,
    /// Why those interfaces are down.
    pub net_faults: Vec<String>,
    /// Why the last run of the host's address hook failed.
    pub hook_error: Option<String>,
    /// Why the network does not seem to deliver frames to the floating address.
    pub address_error: Option<String>,
    /// Slots of disks with a request older than `disk-timeout`.
    pub disks_hung: Vec<u8>,
    /// Files in volumes that are damaged and that no other replica could repair; at most ten.
    pub damaged_files: Vec<String>,
    /// Damaged blocks of 4096 bytes that this process has replaced with another replica's.
    pub repaired_blocks: u64,
}

/// The time of the last occurrence of each event, in nanoseconds of the host's monotonic clock; 0 if it has not
/// occurred.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Timeline {
    /// The machine started on this replica.
    pub started_ns: u64,
    /// The last message arrived before this backup started to take over.
    pub heard_ns: u64,
    /// The peer was suspected to have failed, or a handover started.
    pub suspected_ns: u64,
    /// This replica won its claim.
    pub won_ns: u64,
    /// The log was replayed to its end.
    pub replayed_ns: u64,
    /// This replica took over.
    pub live_ns: u64,
    /// A backup joined.
    pub joined_ns: u64,
}

/// The progress of a copy to a new backup, or to a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JoinProgress {
    /// The address of the receiver.
    pub backup: String,
    pub stage: JoinStage,
    /// Bytes of the machine that have been sent.
    pub sent_bytes: u64,
    /// Total bytes of machine state. Equal to the memory size until the snapshot has been measured.
    pub total_bytes: u64,
    pub disk_sent_bytes: u64,
    /// Disk bytes that are known to differ and have not been sent yet.
    pub disk_left_bytes: u64,
    /// Bytes of the log since the snapshot that the new backup has not executed.
    #[serde(default)]
    pub log_left_bytes: u64,
    /// Why and how far the workload is slowed down so that the copy ends.
    pub slowdown: Option<String>,
    /// The recent rate, machine and disks together.
    pub bytes_per_s: u64,
    /// The estimated time remaining in seconds, if the size is known.
    pub left_s: Option<u64>,
    /// The start, in nanoseconds of the host's monotonic clock.
    pub since_ns: u64,
    /// Whether the receiver is `pollux snapshot create`, which does not join.
    pub for_snapshot: bool,
}

/// The steps of a join, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JoinStage {
    /// Connects and compares capabilities.
    #[default]
    Preflight,
    Disks,
    /// Waits for a moment at which the machine can be snapshotted.
    Snapshot,
    /// Sends the machine.
    Stream,
    /// The new backup replays the log since the snapshot.
    CatchUp,
}

/// The comparison of one replicated disk between the replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskReport {
    pub slot: u8,
    /// The image on the primary's host.
    pub image: PathBuf,
    pub bytes: u64,
    /// The offset of the first 4096-byte block that differs.
    pub differs_at: Option<u64>,
    /// The address of the backup whose block differs.
    pub differs_on: Option<String>,
    /// The files whose data did not match its checksums on the primary's host.
    pub damaged_files: Vec<String>,
}

/// A syscall, or an option of one, that a native workload used and the library OS lacks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UnsupportedSyscall {
    /// Such as `prctl(37)`.
    pub syscall: String,
    /// The first program that used it. The guest chooses this text.
    pub program: String,
    /// The arguments of the first use.
    pub args: [u64; 6],
    pub count: u64,
}

/// The state of a host's gateway.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GatewayStatus {
    pub pid: u32,
    /// The hosts to whose gateways it has a link.
    pub links: Vec<String>,
    /// The hosts that it reaches through the gateway of another host.
    #[serde(default)]
    pub relayed: Vec<String>,
    /// The hosts whose gateways run but cannot be reached, with the causes.
    pub unreachable: Vec<(String, String)>,
    /// The workloads with a port that cannot be published, with the causes.
    pub unpublished: Vec<(String, String)>,
    /// The number of TCP connections, and its limit.
    pub connections: usize,
    pub max_connections: usize,
}

/// Shows enums by their JSON names.
macro_rules! display_as_json {
    ($($name:ty),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(serde_json::to_string(self).unwrap_or_default().trim_matches('"'))
            }
        }
    )*};
}

display_as_json!(CheckResult, HostState, Role, ProtectionState, JoinStage);
