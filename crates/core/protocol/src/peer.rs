//! The primary's view of one backup: its log position, execution progress, liveness and network reachability,
//! and the resulting lease.
//!
//! The lease is derived from acknowledgements. After a backup receives a record, it waits for the failure
//! timeout before it takes over, and it cannot have received the record before the primary queued it. No
//! takeover can therefore happen within one failure timeout of queueing the newest acknowledged record,
//! whatever happens to later messages, to this process or to the link. A backup whose link breaks does not
//! wait, unless `ProtocolConfig::wait_for_lease_expiry` is set.
//!
//! A [`PeerId`] is local: the host assigns one to each connection and never sends it.
//! `docs/internals/protocol.md` describes which parts support more than one backup.

use crate::failure_detector::FailureDetector;
use crate::lag::UnexecutedLog;
use crate::stall::StallDetector;
use crate::timer::{Timer, TimerTable};
use crate::types::{HostTime, ProtocolConfig};
use alloc::collections::VecDeque;
use core::fmt;
use pollux_types::{Icount, Lsn, VirtTime};

/// Queue times are sampled, so the lease may be shorter than necessary by the failure timeout divided by this
/// value.
const LEASE_GRANULARITY: u64 = 32;

/// Identifies another replica. Assigned by the local host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PeerId(pub u16);

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The primary's state for one backup.
#[derive(Clone, Hash, Debug)]
pub(crate) struct Peer {
    pub(crate) id: PeerId,
    /// Newest record queued for the backup.
    pub(crate) sent: Lsn,
    /// Newest record that the backup has received.
    pub(crate) acked: Lsn,
    /// Newest record that the backup has executed.
    pub(crate) executed: Lsn,
    in_flight: VecDeque<(Lsn, u64)>,
    in_flight_bytes: u64,
    /// Bytes of log that the backup has received but not executed.
    buffered_bytes: u64,
    icount: Icount,
    time: VirtTime,
    /// Total number of checkpoint parts queued for the backup.
    parts_queued: u64,
    parts_acked: u64,
    unacked_part_sizes: VecDeque<u64>,
    /// Whether the backup last reported that it can reach the service network.
    pub(crate) has_network: bool,
    detector: FailureDetector,
    /// When the last message to the backup was queued.
    queued_at: HostTime,
    /// Sampled queue times of unacknowledged records, oldest first.
    unacked: VecDeque<(Lsn, HostTime)>,
    /// Queue time of an acknowledged record. The backup's failure timeout started no earlier than this.
    lease_start: HostTime,
    unexecuted: UnexecutedLog,
    /// Watches execution progress while records are pending. Received records do not count as progress,
    /// because heartbeats are records too.
    execution_stall: StallDetector<(Lsn, Icount, u64)>,
    /// Watches a full send window. Acknowledged checkpoint parts count as progress, because the checkpoint
    /// frees the window.
    window_stall: StallDetector<u64>,
}

impl Peer {
    /// Creates the state for a backup whose machine includes all records up to `lsn`.
    pub(crate) fn new(id: PeerId, settings: &ProtocolConfig, now: HostTime, lsn: Lsn) -> Self {
        let (stall_ns, max_step_ns) = (settings.stall_timeout_ns, settings.heartbeat_interval_ns.saturating_mul(2));
        Self {
            id,
            sent: lsn,
            acked: lsn,
            executed: lsn,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            buffered_bytes: 0,
            icount: Icount(0),
            time: VirtTime(0),
            parts_queued: 0,
            parts_acked: 0,
            unacked_part_sizes: VecDeque::new(),
            has_network: true,
            detector: FailureDetector::new(settings.failure_timeout_ns, settings.stall_timeout_ns, now),
            queued_at: now,
            unacked: VecDeque::new(),
            lease_start: now,
            unexecuted: UnexecutedLog::default(),
            execution_stall: StallDetector::new(stall_ns, max_step_ns, now),
            window_stall: StallDetector::new(stall_ns, max_step_ns, now),
        }
    }

    /// Handles a complete message of the current generation.
    pub(crate) fn handle_received(&mut self, now: HostTime) {
        self.detector.handle_received(now);
    }

    /// Handles bytes of an incomplete message.
    pub(crate) fn handle_bytes(&mut self, now: HostTime) {
        self.detector.handle_bytes(now);
    }

    /// Records the backup's reported icount, virtual time and buffered log.
    pub(crate) fn handle_position(&mut self, icount: Icount, time: VirtTime, buffered_bytes: u64) {
        self.icount = self.icount.max(icount);
        self.time = self.time.max(time);
        self.buffered_bytes = buffered_bytes;
    }

    /// Handles an acknowledgement. Returns false if it refers to records that the backup cannot have; the
    /// caller must then stop trusting the backup.
    pub(crate) fn handle_ack(&mut self, now: HostTime, received: Lsn, executed: Lsn) -> bool {
        if received > self.sent || executed > received {
            return false;
        }
        self.acked = self.acked.max(received);
        while let Some((lsn, queued_at)) = self.unacked.front().copied()
            && lsn <= received
        {
            self.lease_start = queued_at;
            self.unacked.pop_front();
        }
        self.unexecuted.handle_received(now, received);
        self.unexecuted.handle_executed(executed);
        self.executed = self.executed.max(executed);
        while self.in_flight.front().is_some_and(|(lsn, _)| *lsn <= received) {
            if let Some((_, bytes)) = self.in_flight.pop_front() {
                self.in_flight_bytes -= bytes;
            }
        }
        true
    }

    /// Advances the failure detector.
    pub(crate) fn handle_tick(&mut self, now: HostTime) {
        self.detector.handle_tick(now);
    }

    /// Accounts for a new record that the backup must receive.
    pub(crate) fn handle_admitted(&mut self, lsn: Lsn, bytes: u64) {
        self.in_flight.push_back((lsn, bytes));
        self.in_flight_bytes += bytes;
    }

    /// Records that all records up to and including `newest` are queued.
    pub(crate) fn handle_records_queued(&mut self, now: HostTime, newest: Lsn) {
        self.sent = newest;
        let granularity_ns = self.detector.failure_timeout_ns() / LEASE_GRANULARITY;
        if self.unacked.back().is_none_or(|(_, queued_at)| now.since(*queued_at) > granularity_ns) {
            self.unacked.push_back((newest, now));
        }
        self.unexecuted.handle_sent(now, newest);
    }

    /// Records that a message was queued, which postpones the next heartbeat.
    pub(crate) fn handle_queued(&mut self, now: HostTime) {
        self.queued_at = now;
    }

    /// Restarts failure detection and the lease when a joining backup becomes a full backup.
    pub(crate) fn start_failure_detection(&mut self, settings: &ProtocolConfig, now: HostTime) {
        self.detector = FailureDetector::new(settings.failure_timeout_ns, settings.stall_timeout_ns, now);
        self.unacked.clear();
        (self.queued_at, self.lease_start) = (now, now);
    }

    /// Discards the in-flight accounting of a backup that receives nothing more.
    pub(crate) fn clear_pending(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.buffered_bytes = 0;
        self.unexecuted.clear();
        self.unacked.clear();
    }

    /// Returns the time before which this backup cannot have taken over because of a failure timeout.
    pub(crate) fn lease(&self) -> HostTime {
        self.lease_start.after(self.detector.failure_timeout_ns())
    }

    /// Returns whether the backup has made no execution progress, or kept the window full, for the stall
    /// timeout. Such a backup is alive, but delays the VM without protecting it.
    ///
    /// A backup that does not execute only has to acknowledge checkpoint parts. It monitors its own disk
    /// while it installs a checkpoint.
    pub(crate) fn is_stalled(&mut self, now: HostTime, window_bytes: u64, executes: bool) -> bool {
        let has_work = if executes { !self.unexecuted.is_empty() } else { !self.unacked_part_sizes.is_empty() };
        let position = has_work.then_some((self.executed, self.icount, self.parts_acked));
        let full = self.is_window_full(window_bytes).then_some(self.parts_acked);
        self.execution_stall.check(now, position) | self.window_stall.check(now, full)
    }

    /// Returns whether the backup's backlog exceeds the send window.
    pub(crate) fn is_window_full(&self, window_bytes: u64) -> bool {
        self.backlog_bytes() > window_bytes
    }

    /// Returns the size of the unacknowledged checkpoint parts, or `None` if there are none.
    pub(crate) fn part_bytes_in_flight(&self) -> Option<u64> {
        (!self.unacked_part_sizes.is_empty()).then(|| self.unacked_part_sizes.iter().sum())
    }

    /// Records that a checkpoint part was queued, and returns its number.
    pub(crate) fn handle_part_queued(&mut self, bytes: u64) -> u64 {
        self.parts_queued += 1;
        self.unacked_part_sizes.push_back(bytes);
        self.parts_queued
    }

    /// Handles an acknowledgement of `parts` parts in total. Returns false if fewer were sent.
    pub(crate) fn handle_checkpoint_ack(&mut self, parts: u64) -> bool {
        let is_valid = parts <= self.parts_queued;
        while is_valid && self.parts_acked < parts {
            self.parts_acked += 1;
            self.unacked_part_sizes.pop_front();
        }
        is_valid
    }

    /// Returns the bytes of log that are unacknowledged or unexecuted.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.in_flight_bytes.saturating_add(self.buffered_bytes)
    }

    /// Returns the bytes of unacknowledged log.
    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Returns the backup's lag behind virtual time `time`, capped at the age of its oldest unexecuted
    /// record.
    pub(crate) fn lag_ns(&self, now: HostTime, time: VirtTime) -> u64 {
        self.virtual_lag_ns(time).min(self.unexecuted.age_ns(now))
    }

    /// Returns the uncapped lag in virtual time, according to the last report.
    pub(crate) fn virtual_lag_ns(&self, time: VirtTime) -> u64 {
        time.0.saturating_sub(self.time.0)
    }

    /// Returns the lag in steps, according to the last report.
    pub(crate) fn lag_steps(&self, icount: Icount) -> u64 {
        icount.since(self.icount)
    }

    /// Returns when a heartbeat is due if nothing else is sent.
    pub(crate) fn heartbeat_at(&self, settings: &ProtocolConfig) -> HostTime {
        self.queued_at.after(settings.heartbeat_interval_ns)
    }

    /// Returns when the backup counts as failed if nothing more is received.
    pub(crate) fn failure_deadline(&self) -> HostTime {
        self.detector.deadline()
    }

    /// Adds this backup's deadlines to `table`.
    pub(crate) fn timers(&self, table: TimerTable, settings: &ProtocolConfig) -> TimerTable {
        table.with(Timer::Heartbeat, self.heartbeat_at(settings)).with(Timer::Failure, self.detector.deadline())
    }

    /// Asserts the invariants that hold between public calls.
    pub(crate) fn check_invariants(&self, newest: Lsn) {
        assert!(self.acked <= self.sent && self.sent <= newest, "acknowledged ≤ sent ≤ written");
        assert!(
            self.in_flight.is_empty() == (self.in_flight_bytes == 0),
            "the byte count matches the records in flight"
        );
    }
}
