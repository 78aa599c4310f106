//! The types of fault that the simulator injects.
//!
//! [`crate::plan`] chooses the faults for a seed, and [`crate::inject`] applies them. The arbiter is the store's
//! primary-election interface, and a claim is a replica's request to it to become primary.

use pollux_replication::PeerId;
use std::fmt;

/// Index of a host. The plan assigns the initial roles.
pub(crate) type HostId = usize;

/// Converts a host index to a protocol peer ID.
pub(crate) fn peer_of(host: HostId) -> PeerId {
    PeerId(u16::try_from(host).expect("host index fits in u16"))
}

/// Converts a protocol peer ID to a host index.
pub(crate) fn host_of(peer: PeerId) -> HostId {
    usize::from(peer.0)
}

/// Maximum number of hosts, limited by [`HOST_NAMES`].
pub(crate) const MAX_HOSTS: usize = 8;

/// Placeholder for the host that runs the VM when the fault fires.
pub(crate) const PRIMARY_HOST: HostId = MAX_HOSTS;
/// Placeholder for the current or prospective backup when the fault fires.
pub(crate) const BACKUP_HOST: HostId = MAX_HOSTS + 1;
/// An unauthenticated peer outside the deployment.
pub(crate) const INTRUDER: HostId = MAX_HOSTS + 2;

/// Host names for timelines.
pub(crate) const HOST_NAMES: [&str; MAX_HOSTS + 3] = [
    "castor",
    "pollux",
    "helen",
    "leda",
    "phoebe",
    "hilaeira",
    "idas",
    "lynceus",
    "the primary",
    "the backup",
    "an intruder",
];

/// One direction of the link between two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Direction {
    /// Sending host.
    pub from: usize,
    /// Receiving host.
    pub to: usize,
}

impl Direction {
    /// Returns the opposite direction.
    #[must_use]
    pub fn reverse(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// The event from which a fault's time is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimeBase {
    /// The first attempt to start the VM.
    Start,
    /// The VM runs for the first time.
    Run,
    /// The first time that a primary sends `Joined`, which completes a new backup's join.
    Joined,
}

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Reference event for `at_ns`.
    pub time_base: TimeBase,
    /// Virtual nanoseconds after the reference event.
    pub at_ns: u64,
    /// The fault to inject.
    pub kind: FaultKind,
}

/// An operator command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorCommand {
    /// `pollux stop`.
    Stop,
    /// The power button.
    PowerButton,
    /// Hands the VM over to the backup. The primary keeps running the VM if no backup takes over.
    HandOver,
    /// `pollux switchover`: the primary and its oldest backup exchange their roles.
    Exchange,
    /// `pollux unprotect`.
    Unprotect,
    /// Releases the oldest backup.
    RemoveBackup,
}

/// A disk failure mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Every request takes this many nanoseconds more.
    Slow(u64),
    /// Requests do not complete.
    Hangs,
    /// Every request fails without effect.
    Fails,
    /// Writes fail without effect.
    Full,
    /// Writes and flushes fail without effect.
    ReadOnly,
    /// Writes fail after the first half of the block is written.
    Torn,
}

/// The crash of two hosts: first a backup, and then the primary or the other backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoubleCrash {
    /// Index of the backup that crashes first.
    pub first_backup: usize,
    /// Whether the second crash is the primary's.
    pub includes_primary: bool,
    /// Delay before the second crash.
    pub gap_ns: u64,
    /// For each crash, whether the host loses power.
    pub power_loss: [bool; 2],
}

/// A kind of fault. Fields named `*_ns` are durations in virtual nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The process crashes during a loop iteration.
    Crash {
        host: HostId,
        /// Number of side effects (messages, outputs, disk requests, claims) before the crash.
        effects: u64,
        /// If true, the host loses power and data in flight is lost. Otherwise only the process dies, and the
        /// kernel delivers the data and closes the connection.
        power_loss: bool,
        /// Delay before an attempt to restart the VM on this host.
        restart_ns: Option<u64>,
    },
    /// Two of the three hosts of a VM with two backups crash. Has no effect while the VM has fewer backups.
    DoubleCrash(DoubleCrash),
    /// The process pauses between loop iterations.
    Pause { host: HostId, for_ns: u64 },
    /// The replication loop does other work between two iterations, while its host sends keepalives.
    Busy { host: HostId, for_ns: u64 },
    /// The process stalls during a loop iteration, after `clock_reads` clock reads.
    Stall { host: HostId, clock_reads: u64, for_ns: u64 },
    /// The process runs `factor` times slower.
    SlowHost { host: HostId, for_ns: u64, factor: u64 },
    /// The link delivers nothing in this direction until TCP retransmits after the cut.
    Cut { direction: Direction, for_ns: u64 },
    /// All links are cut in both directions.
    Partition { for_ns: u64 },
    /// The link has extra latency in this direction.
    SlowLink { direction: Direction, for_ns: u64, extra_ns: u64 },
    /// The link has limited bandwidth in this direction.
    ThrottleLink { direction: Direction, for_ns: u64, bytes_per_s: u64 },
    /// The links to the host, or from it, lose the frames of messages with more than `max_bytes`.
    LoseLargeFrames { host: HostId, is_inbound: bool, max_bytes: u64, for_ns: u64 },
    /// The guest receives a frame of random bytes, which produces a large log record.
    LargeFrame { bytes: u64 },
    /// One bit flips in the next message in this direction.
    Corrupt { direction: Direction },
    /// The connection to the peer is reset. This host notices immediately, the peer after `other_after_ns`.
    ConnectionReset { host: HostId, other_after_ns: u64 },
    /// Heartbeats and acknowledgements in this direction are lost.
    LoseHeartbeats { direction: Direction, for_ns: u64 },
    /// The next log records in this direction are lost, but later ones arrive. TCP never does this; a layer that
    /// reconnects transparently could.
    LoseRecords { direction: Direction },
    /// Messages in this direction are duplicated.
    Duplicate { direction: Direction, for_ns: u64 },
    /// The host is disconnected from the client network.
    ClientNetworkCut { host: HostId, for_ns: u64 },
    /// The client network drops, duplicates and reorders `permille` of every 1000 frames.
    ClientNetworkLossy { for_ns: u64, permille: u64 },
    /// The host cannot reach the arbiter. With `silent`, its claims arrive but the responses are lost.
    ArbiterCut { host: HostId, for_ns: u64, silent: bool },
    /// The arbiter is unavailable to all hosts.
    ArbiterDown { for_ns: u64 },
    /// The host's disk misbehaves.
    Disk { host: HostId, for_ns: u64, fault: DiskFault },
    /// The host's clock jumps forward.
    ClockJump { host: HostId, jump_ns: u64 },
    /// An operator sends a command to this host.
    Operator { host: HostId, command: OperatorCommand },
    /// An operator stops this host `after_ns` after the host learns that it has won a primary election.
    StopWinner { host: HostId, after_ns: u64 },
    /// An operator drains this host, which accepts no replicas for `for_ns`.
    Drain { host: HostId, for_ns: u64 },
    /// The next setup step of a starting primary or waiting backup on this host fails.
    SetupFailure { host: HostId },
    /// A bit flips in the next machine that a backup on this host restores from a snapshot.
    BitFlip { host: HostId },
    /// This host also tries to start the VM. With `replies_lost`, its requests reach the arbiter but the
    /// responses are lost.
    ConcurrentStart { host: HostId, replies_lost: bool },
    /// An unauthenticated peer connects to the waiting backup on this host. It cannot access the store, but knows the
    /// public fields of the current primary's claim. With `silent` it stops after its first message; otherwise it
    /// imitates a primary.
    Intruder { host: HostId, silent: bool },
}

impl FaultKind {
    /// Returns the fault with each host replaced by `resolve(host)`.
    #[must_use]
    pub(crate) fn map_hosts(mut self, resolve: impl Fn(HostId) -> HostId) -> Self {
        use FaultKind as K;
        match &mut self {
            K::Crash { host, .. }
            | K::Pause { host, .. }
            | K::Busy { host, .. }
            | K::Stall { host, .. }
            | K::SlowHost { host, .. }
            | K::LoseLargeFrames { host, .. }
            | K::ConnectionReset { host, .. }
            | K::ClientNetworkCut { host, .. }
            | K::ArbiterCut { host, .. }
            | K::Disk { host, .. }
            | K::ClockJump { host, .. }
            | K::Operator { host, .. }
            | K::StopWinner { host, .. }
            | K::Drain { host, .. }
            | K::SetupFailure { host }
            | K::BitFlip { host }
            | K::ConcurrentStart { host, .. }
            | K::Intruder { host, .. } => *host = resolve(*host),
            K::Cut { direction, .. }
            | K::SlowLink { direction, .. }
            | K::ThrottleLink { direction, .. }
            | K::Corrupt { direction }
            | K::LoseHeartbeats { direction, .. }
            | K::LoseRecords { direction }
            | K::Duplicate { direction, .. } => {
                *direction = Direction { from: resolve(direction.from), to: resolve(direction.to) }
            }
            K::DoubleCrash(_)
            | K::Partition { .. }
            | K::LargeFrame { .. }
            | K::ClientNetworkLossy { .. }
            | K::ArbiterDown { .. } => {}
        }
        self
    }
}

/// Formats a link direction. Omits the receiver within the initial pair, where it is unambiguous.
struct LinkName(Direction);

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(Direction { from, to }) = *self;
        let involves_spare = from.max(to) > 1;
        f.write_str(HOST_NAMES[from])?;
        if involves_spare { write!(f, " to {}", HOST_NAMES[to]) } else { Ok(()) }
    }
}

struct Millis(u64);

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03} ms", self.0 / 1_000_000, self.0 / 1000 % 1000)
    }
}

struct RestartSuffix(Option<u64>);

impl fmt::Display for RestartSuffix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |ns| write!(f, ", and restarts after {}", Millis(ns)))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = match self.time_base {
            TimeBase::Start => "after the start",
            TimeBase::Run => "after the VM first runs",
            TimeBase::Joined => "after a backup joins",
        };
        write!(f, "at {} {since}: {}", Millis(self.at_ns), self.kind)
    }
}

impl fmt::Display for DiskFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slow(ns) => write!(f, "adds {} of latency", Millis(*ns)),
            Self::Hangs => f.write_str("hangs"),
            Self::Fails => f.write_str("fails"),
            Self::Full => f.write_str("is full"),
            Self::ReadOnly => f.write_str("is read-only"),
            Self::Torn => f.write_str("tears writes"),
        }
    }
}

impl fmt::Display for OperatorCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stop => "stops",
            Self::PowerButton => "presses the power button at",
            Self::HandOver => "requests a handover from",
            Self::Exchange => "requests an exchange of roles from",
            Self::Unprotect => "unprotects",
            Self::RemoveBackup => "removes a backup of",
        })
    }
}

fn only_if(condition: bool, text: &str) -> &str {
    if condition { text } else { "" }
}

const REPLIES_LOST_SUFFIX: &str = ", and the arbiter's responses are lost";
const SILENT_SUFFIX: &str = ", and stops after the first message";

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use FaultKind as K;
        match *self {
            K::Crash { host, effects, power_loss, restart_ns } => {
                let verb = if power_loss { "loses power" } else { "is killed" };
                write!(f, "{} {verb} after {effects} more side effects{}", HOST_NAMES[host], RestartSuffix(restart_ns))
            }
            K::DoubleCrash(crash) => write!(f, "two hosts crash: {crash:?}"),
            K::Pause { host, for_ns } => write!(f, "{} pauses for {}", HOST_NAMES[host], Millis(for_ns)),
            K::Busy { host, for_ns } => write!(f, "{} is busy for {}", HOST_NAMES[host], Millis(for_ns)),
            K::Stall { host, clock_reads, for_ns } => {
                let name = HOST_NAMES[host];
                let ms = Millis(for_ns);
                write!(f, "{name} stalls for {ms} after {clock_reads} clock reads")
            }
            K::SlowHost { host, for_ns, factor } => {
                write!(f, "{} runs {factor} times slower for {}", HOST_NAMES[host], Millis(for_ns))
            }
            K::Cut { direction, for_ns } => {
                write!(f, "the link from {} is cut for {}", LinkName(direction), Millis(for_ns))
            }
            K::Partition { for_ns } => write!(f, "the link is cut both ways for {}", Millis(for_ns)),
            K::SlowLink { direction, for_ns, extra_ns } => {
                let from = LinkName(direction);
                let extra = Millis(extra_ns);
                write!(f, "the link from {from} has {extra} of extra latency for {}", Millis(for_ns))
            }
            K::ThrottleLink { direction, for_ns, bytes_per_s } => {
                let from = LinkName(direction);
                write!(f, "the link from {from} is limited to {bytes_per_s} bytes/s for {}", Millis(for_ns))
            }
            K::LoseLargeFrames { host, is_inbound, max_bytes, for_ns } => {
                let direction = if is_inbound { "to" } else { "from" };
                let name = HOST_NAMES[host];
                write!(f, "messages of over {max_bytes} bytes {direction} {name} are lost for {}", Millis(for_ns))
            }
            K::LargeFrame { bytes } => write!(f, "the guest receives a frame of {bytes} random bytes"),
            K::Corrupt { direction } => write!(f, "a bit of the next message from {} flips", LinkName(direction)),
            K::ConnectionReset { host, other_after_ns } => {
                let name = HOST_NAMES[host];
                let delay = Millis(other_after_ns);
                write!(f, "the link is reset at {name}; the peer notices {delay} later")
            }
            K::LoseHeartbeats { direction, for_ns } => {
                write!(f, "heartbeats and acks from {} are lost for {}", LinkName(direction), Millis(for_ns))
            }
            K::LoseRecords { direction } => write!(f, "the next records from {} are lost", LinkName(direction)),
            K::Duplicate { direction, for_ns } => {
                write!(f, "messages from {} are duplicated for {}", LinkName(direction), Millis(for_ns))
            }
            K::ClientNetworkCut { host, for_ns } => {
                write!(f, "{} is disconnected from the clients for {}", HOST_NAMES[host], Millis(for_ns))
            }
            K::ClientNetworkLossy { for_ns, permille } => {
                let ms = Millis(for_ns);
                write!(f, "the client network drops, duplicates and reorders {permille} in 1000 frames for {ms}")
            }
            K::ArbiterCut { host, for_ns, silent } => {
                let text = if silent { "gets no responses from" } else { "cannot reach" };
                write!(f, "{} {text} the arbiter for {}", HOST_NAMES[host], Millis(for_ns))
            }
            K::ArbiterDown { for_ns } => write!(f, "the arbiter is down for {}", Millis(for_ns)),
            K::Disk { host, for_ns, fault } => {
                write!(f, "the disk of {} {fault} for {}", HOST_NAMES[host], Millis(for_ns))
            }
            K::ClockJump { host, jump_ns } => {
                write!(f, "the clock of {} jumps by {}", HOST_NAMES[host], Millis(jump_ns))
            }
            K::StopWinner { host, after_ns } => {
                write!(f, "an operator stops {} {} after it wins an election", HOST_NAMES[host], Millis(after_ns))
            }
            K::Drain { host, for_ns } => write!(f, "{} is drained for {}", HOST_NAMES[host], Millis(for_ns)),
            K::SetupFailure { host } => write!(f, "the next setup step on {} fails", HOST_NAMES[host]),
            K::BitFlip { host } => write!(f, "a bit flips in the next machine that {} restores", HOST_NAMES[host]),
            K::ConcurrentStart { host, replies_lost } => {
                let suffix = only_if(replies_lost, REPLIES_LOST_SUFFIX);
                write!(f, "{} also tries to start the VM{suffix}", HOST_NAMES[host])
            }
            K::Intruder { host, silent } => {
                write!(f, "an intruder connects to {}{}", HOST_NAMES[host], only_if(silent, SILENT_SUFFIX))
            }
            K::Operator { host, command } => write!(f, "an operator {command} {}", HOST_NAMES[host]),
        }
    }
}
