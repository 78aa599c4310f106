//! How far a deployment is explored: how often what may still happen, and the shipped settings in the model's units.
//!
//! Not here: the deployments (`configs`).

use pollux_protocol::Settings;

/// A host that has nothing to say says every so many units of time that it lives.
pub const HEARTBEAT_UNITS: u64 = 1;
/// Silence of so many units counts as a death.
pub const FAILURE_UNITS: u64 = 2;

/// A backup that executes nothing for so many units counts as lost; it leaves after three quarters of that.
pub const STALL_UNITS: u64 = 4;
/// Who does not reach the service network waits so many units before it claims.
pub const NET_WAIT_UNITS: u64 = 1;
/// A primary that has not reached it for so many units hands over.
pub const NET_LOSS_UNITS: u64 = 1;

/// Most hosts of a deployment.
pub const HOSTS_MAX: usize = 3;

/// How often what may still happen. Every number counts down; 0: not any more.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Bounds {
    /// Slices that a machine may run; with a word each.
    pub slices: u8,
    /// Inputs that the world sends.
    pub inputs: u8,
    /// Units of time that pass on each host.
    pub ticks: [u8; HOSTS_MAX],
    /// Times that a host's process is stopped for longer than the failure timeout.
    pub sleeps: u8,
    /// Times that a host's process is stopped for less than that.
    pub naps: u8,
    /// Hosts that crash, between any two steps or between an output and the message behind it.
    pub crashes: u8,
    /// Processes that are started: on a host that has crashed, or on a spare one.
    pub starts: u8,
    /// Messages that are lost.
    pub losses: u8,
    /// Messages that arrive twice.
    pub repeats: u8,
    /// Messages that overtake others.
    pub overtakings: u8,
    /// One-way partitions.
    pub cuts: u8,
    /// Times that a host is told that the link has ended, true or not.
    pub link_ends: u8,
    /// Times that the arbiter cannot be reached, or its answer is lost after it has decided.
    pub unreachable: u8,
    /// Times that an operator takes the backup out of the pair.
    pub leaves: u8,
    /// Times that a primary is told to give the VM to its backup.
    pub handovers: u8,
    /// Times that a disk under a backup hangs for ever.
    pub hangs: u8,
    /// Times that a host loses the service network for ever.
    pub net_losses: u8,
    /// Times that bytes of a message arrive that is not whole.
    pub bytes: u8,
    /// Replicas that are made of a running VM.
    pub joins: u8,
    /// A replica may also join a VM that has a backup, in whose place it comes.
    pub replaces: bool,
    /// Times that a primary is told to go on without its backup.
    pub releases: u8,
    /// The two sides are kept one by checkpoints, and so many may be made.
    pub by_checkpoints: bool,
    pub checkpoints: u8,
    /// Their backup executes all the same, as far as it comes.
    pub warm: bool,
    /// Units of time that pass on all hosts at once.
    pub passes: u8,
    /// Both sides reach one disk: what leaves late does harm. Time then passes on all hosts at once only, for what a lease
    /// promises rests on clocks that run at one rate.
    pub shared: bool,
    /// The end of a process ends its links: whoever had one to it is told, behind all that it had sent.
    pub closes: bool,
    /// What stands where the arbiter is not reached is another pair's store of a VM of that name; else an empty one.
    pub swapped: bool,
    /// Messages in one direction of a link; beyond that the sender waits.
    pub link_room: u8,
    /// The primary's window in records; 0: as shipped.
    pub window_records: u8,
}

/// The shipped settings in units of the model's time. The lag loop works in units of 10 ms and stands still here.
#[must_use]
pub fn settings(bounds: &Bounds) -> Settings {
    let shipped = Settings::default();
    let window = match bounds.window_records {
        0 => shipped.send_window_bytes,
        records => u64::from(records) * 65,
    };
    Settings {
        heartbeat_every_ns: HEARTBEAT_UNITS,
        failure_after_ns: FAILURE_UNITS,
        claim_retry_ns: 1,
        claim_retry_max_ns: 1,
        handover_after_ns: FAILURE_UNITS,
        stall_after_ns: STALL_UNITS,
        net_wait_ns: NET_WAIT_UNITS,
        net_loss_ns: Some(NET_LOSS_UNITS),
        progress_every_ns: u64::MAX,
        send_window_bytes: window,
        outlasts_lease: bounds.shared,
        ..shipped
    }
}
