//! What may go wrong, when, and where: the vocabulary of schedules.
//!
//! Not here: which faults a seed draws ([`crate::plan`]), what each does ([`crate::inject`]).

use pollux_replica::PeerId;
use std::fmt;

/// A host of the deployment, by number. What each starts as is the plan's to say.
pub(crate) type HostId = usize;

/// A host, as the others number it.
pub(crate) fn peer_of(host: HostId) -> PeerId {
    PeerId(u16::try_from(host).expect("few hosts"))
}

/// The host of that number.
pub(crate) fn host_of(peer: PeerId) -> HostId {
    usize::from(peer.0)
}

/// Most hosts in a deployment: each needs a name.
pub(crate) const HOSTS_MAX: usize = 8;

/// Whichever host runs the VM when something befalls it.
pub(crate) const LIVE: HostId = HOSTS_MAX;
/// Whichever host is, or is about to be, its backup then.
pub(crate) const SECOND: HostId = HOSTS_MAX + 1;
/// Who is no host of the deployment, and talks to one.
pub(crate) const STRANGER: HostId = HOSTS_MAX + 2;

/// What the hosts are called in timelines.
pub(crate) const NAMES: [&str; HOSTS_MAX + 3] = [
    "castor",
    "pollux",
    "helen",
    "leda",
    "phoebe",
    "hilaeira",
    "idas",
    "lynceus",
    "the live side",
    "the second side",
    "a stranger",
];

/// One direction of the link between two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Way {
    /// Who sends.
    pub from: usize,
    /// Who receives.
    pub to: usize,
}

impl Way {
    /// The other direction.
    #[must_use]
    pub fn back(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// From when on the instant of a fault is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Since {
    /// Somebody starts the VM for the first time.
    Start,
    /// The VM runs for the first time.
    Run,
    /// A live side tells a joiner that it counts: once, the next time.
    Joined,
}

/// A fault and its instant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// What its instant is counted from.
    pub since: Since,
    /// When it begins, in virtual nanoseconds from then on.
    pub at_ns: u64,
    /// What happens.
    pub kind: FaultKind,
}

/// What an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// `pollux stop`.
    Stop,
    /// The power button.
    PowerButton,
    /// To hand the VM over, and not to end it if nobody takes it.
    HandOver,
    /// `pollux unprotect`.
    Unprotect,
}

/// What happens to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Every request takes this many nanoseconds more.
    Slow(u64),
    /// Requests do not end.
    Hangs,
    /// Every request fails, and does nothing.
    Fails,
    /// Writes fail, and do nothing.
    Full,
    /// Writes fail half-way: the first half of the block is on the disk.
    Torn,
}

/// A kind of fault. Fields named `*_ns` are durations in virtual nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The host dies, in the middle of a turn of its loop: after this many more effects.
    Crash {
        host: HostId,
        /// Effects (messages, outputs, disk requests, claims) that still happen.
        effects: u64,
        /// With the host, what it had sent and what had not arrived is lost; else only the process dies, and the
        /// kernel delivers that and ends the connection.
        power: bool,
        /// Somebody starts the VM again on this host after so long.
        restart_ns: Option<u64>,
    },
    /// The host's process does not run.
    Pause { host: HostId, for_ns: u64 },
    /// The process does not run, from the middle of a turn of its loop on: it stands still while it looks at its clock,
    /// after so many looks.
    Stumble { host: HostId, looks: u64, for_ns: u64 },
    /// The process runs this many times slower.
    SlowHost { host: HostId, for_ns: u64, factor: u64 },
    /// Nothing arrives on the link in this direction; it comes later, as TCP sends it again.
    Cut { way: Way, for_ns: u64 },
    /// Nothing arrives on any link, either way.
    Partition { for_ns: u64 },
    /// Everything on the link in this direction takes longer.
    SlowLink { way: Way, for_ns: u64, extra_ns: u64 },
    /// The link carries only so many bytes a second in this direction.
    ThinLink { way: Way, for_ns: u64, bytes_per_s: u64 },
    /// Somebody sends the guest a frame of so many random bytes: a large record.
    LongFrame { bytes: u64 },
    /// One bit of the next message in this direction is another.
    Corrupt { way: Way },
    /// The connection of this host to its peer is reset: it hears of it at once, the peer after so long.
    Reset { host: HostId, other_after_ns: u64 },
    /// Heartbeats, and acknowledgements, in this direction are lost.
    LoseHeartbeats { way: Way, for_ns: u64 },
    /// The next records in this direction are lost, and what comes behind them is not. TCP does not do this; whoever mends
    /// connections in its place may.
    LoseRecords { way: Way },
    /// What is said in this direction of the link is said twice.
    Doubled { way: Way, for_ns: u64 },
    /// The host does not reach the clients' network.
    NetCut { host: HostId, for_ns: u64 },
    /// The clients' network loses, doubles and reorders frames, as many in 1000.
    NetChaos { for_ns: u64, permille: u64 },
    /// The host does not reach the arbiter. `silent`: its claims arrive, and the answers do not.
    ArbiterCut { host: HostId, for_ns: u64, silent: bool },
    /// The arbiter answers nobody.
    ArbiterDown { for_ns: u64 },
    /// The host's disk misbehaves.
    Disk { host: HostId, for_ns: u64, fault: DiskFault },
    /// The host's clock jumps forward.
    Clock { host: HostId, jump_ns: u64 },
    /// An operator gives an order to this side.
    Operator { host: HostId, order: Order },
    /// An operator stops this side so long after it is told that it has won the VM.
    StopWinner { host: HostId, after_ns: u64 },
    /// An operator moves everything off this host, which takes nothing in for so long.
    Drain { host: HostId, for_ns: u64 },
    /// The next work that a start, or a backup that waits, has to do on this host fails.
    Work { host: HostId },
    /// A bit flips in the next machine that this host builds for a backup.
    Flip { host: HostId },
    /// Somebody else starts the VM on this host, too. `unheard`: its questions to the arbiter arrive, and the answers do not.
    SecondStart { host: HostId, unheard: bool },
    /// Somebody who reads no arbiter, but has overheard what stands there, talks to the backup that waits on this host. He
    /// is `silent` from his first word on, or goes on as a primary would.
    Stranger { host: HostId, silent: bool },
}

impl FaultKind {
    /// The same elsewhere: each host is the one that `place` says.
    #[must_use]
    pub(crate) fn at(mut self, place: impl Fn(HostId) -> HostId) -> Self {
        use FaultKind as K;
        match &mut self {
            K::Crash { host, .. }
            | K::Pause { host, .. }
            | K::Stumble { host, .. }
            | K::SlowHost { host, .. }
            | K::Reset { host, .. }
            | K::NetCut { host, .. }
            | K::ArbiterCut { host, .. }
            | K::Disk { host, .. }
            | K::Clock { host, .. }
            | K::Operator { host, .. }
            | K::StopWinner { host, .. }
            | K::Drain { host, .. }
            | K::Work { host }
            | K::Flip { host }
            | K::SecondStart { host, .. }
            | K::Stranger { host, .. } => *host = place(*host),
            K::Cut { way, .. }
            | K::SlowLink { way, .. }
            | K::ThinLink { way, .. }
            | K::Corrupt { way }
            | K::LoseHeartbeats { way, .. }
            | K::LoseRecords { way }
            | K::Doubled { way, .. } => *way = Way { from: place(way.from), to: place(way.to) },
            K::Partition { .. } | K::LongFrame { .. } | K::NetChaos { .. } | K::ArbiterDown { .. } => {}
        }
        self
    }
}

/// A way, as faults name it. The two hosts of the first pair have nobody else to send to: the sender says it all.
struct Sender(Way);

impl fmt::Display for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(Way { from, to }) = *self;
        let beyond = from.max(to) > 1;
        f.write_str(NAMES[from])?;
        if beyond { write!(f, " to {}", NAMES[to]) } else { Ok(()) }
    }
}

struct Ms(u64);

impl fmt::Display for Ms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03} ms", self.0 / 1_000_000, self.0 / 1000 % 1000)
    }
}

struct Again(Option<u64>);

impl fmt::Display for Again {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |ns| write!(f, ", and is started again after {}", Ms(ns)))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = match self.since {
            Since::Start => "of the start",
            Since::Run => "of the run",
            Since::Joined => "after a joiner counts",
        };
        write!(f, "at {} {since}: {}", Ms(self.at_ns), self.kind)
    }
}

impl fmt::Display for DiskFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slow(ns) => write!(f, "takes {} more", Ms(*ns)),
            Self::Hangs => f.write_str("hangs"),
            Self::Fails => f.write_str("fails"),
            Self::Full => f.write_str("is full"),
            Self::Torn => f.write_str("tears writes"),
        }
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stop => "stops",
            Self::PowerButton => "presses the power button at",
            Self::HandOver => "wants a handover of",
            Self::Unprotect => "takes the backup from",
        })
    }
}

fn only_if(said: bool, what: &str) -> &str {
    if said { what } else { "" }
}

const UNHEARD: &str = ", and hears nothing of the arbiter";
const SILENT: &str = ", and says no more than who he is";

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use FaultKind as K;
        match *self {
            K::Crash { host, effects, power, restart_ns } => {
                let how = if power { "loses power" } else { "is killed" };
                write!(f, "{} {how} after {effects} more effects{}", NAMES[host], Again(restart_ns))
            }
            K::Pause { host, for_ns } => write!(f, "{} stands still for {}", NAMES[host], Ms(for_ns)),
            K::Stumble { host, looks, for_ns } => {
                let (name, ms) = (NAMES[host], Ms(for_ns));
                write!(f, "{name} stands still for {ms} in its {looks}th look at the clock from then")
            }
            K::SlowHost { host, for_ns, factor } => {
                write!(f, "{} runs {factor} times slower for {}", NAMES[host], Ms(for_ns))
            }
            K::Cut { way, for_ns } => write!(f, "the link from {} is cut for {}", Sender(way), Ms(for_ns)),
            K::Partition { for_ns } => write!(f, "the link is cut both ways for {}", Ms(for_ns)),
            K::SlowLink { way, for_ns, extra_ns } => {
                write!(f, "the link from {} takes {} more for {}", Sender(way), Ms(extra_ns), Ms(for_ns))
            }
            K::ThinLink { way, for_ns, bytes_per_s } => {
                let from = Sender(way);
                write!(f, "the link from {from} carries {bytes_per_s} bytes a second for {}", Ms(for_ns))
            }
            K::LongFrame { bytes } => write!(f, "a frame of {bytes} random bytes comes for the guest"),
            K::Corrupt { way } => write!(f, "a bit of the next message from {} flips", Sender(way)),
            K::Reset { host, other_after_ns } => {
                let (name, later) = (NAMES[host], Ms(other_after_ns));
                write!(f, "the link is reset at {name}, the other side hears it {later} later")
            }
            K::LoseHeartbeats { way, for_ns } => {
                write!(f, "heartbeats and acknowledgements from {} are lost for {}", Sender(way), Ms(for_ns))
            }
            K::LoseRecords { way } => write!(f, "the next records from {} are lost", Sender(way)),
            K::Doubled { way, for_ns } => {
                write!(f, "what {} says on the link is doubled for {}", Sender(way), Ms(for_ns))
            }
            K::NetCut { host, for_ns } => {
                write!(f, "{} is cut from the clients for {}", NAMES[host], Ms(for_ns))
            }
            K::NetChaos { for_ns, permille } => {
                let ms = Ms(for_ns);
                write!(f, "the clients' network loses, doubles, reorders {permille} in 1000 for {ms}")
            }
            K::ArbiterCut { host, for_ns, silent } => {
                let what = if silent { "hears no answer of" } else { "does not reach" };
                write!(f, "{} {what} the arbiter for {}", NAMES[host], Ms(for_ns))
            }
            K::ArbiterDown { for_ns } => write!(f, "the arbiter is down for {}", Ms(for_ns)),
            K::Disk { host, for_ns, fault } => {
                write!(f, "the disk of {} {fault} for {}", NAMES[host], Ms(for_ns))
            }
            K::Clock { host, jump_ns } => write!(f, "the clock of {} jumps by {}", NAMES[host], Ms(jump_ns)),
            K::StopWinner { host, after_ns } => {
                write!(f, "an operator stops {} {} after it has won, if it does", NAMES[host], Ms(after_ns))
            }
            K::Drain { host, for_ns } => write!(f, "{} is drained for {}", NAMES[host], Ms(for_ns)),
            K::Work { host } => write!(f, "the next work of a start on {} fails", NAMES[host]),
            K::Flip { host } => write!(f, "a bit flips in the next machine that {} builds", NAMES[host]),
            K::SecondStart { host, unheard } => {
                write!(f, "somebody starts the VM on {}, too{}", NAMES[host], only_if(unheard, UNHEARD))
            }
            K::Stranger { host, silent } => {
                write!(f, "a stranger talks to {}{}", NAMES[host], only_if(silent, SILENT))
            }
            K::Operator { host, order } => write!(f, "an operator {order} {}", NAMES[host]),
        }
    }
}
