//! The primary's view of one backup: its log position, execution progress, liveness and network reachability.
//!
//! From the backup's acknowledgements, the primary derives its *lease*: the period in which the backup cannot have
//! taken over, so that outputs may be released. After a backup receives a record, it waits for the failure timeout
//! before it takes over, and it cannot have received the record before the primary queued it. No takeover can therefore
//! happen within one failure timeout of queueing the newest acknowledged record, whatever happens to later messages, to
//! this process or to the link. A backup whose link breaks does not wait, unless
//! `ProtocolConfig::wait_for_lease_expiry` is set.
//!
//! An LSN is a log sequence number, and an icount is the machine's logical clock in steps (instructions or syscalls).
//!
//! A [`PeerId`] is local: the host assigns one to each connection and never sends it.

use crate::failure_detector::FailureDetector;
use crate::lag::UnexecutedRecords;
use crate::replay_bound::ReplayBacklog;
use crate::stall::StallDetector;
use crate::timer::{Timer, TimerTable};
use crate::types::{HostTime, ProtocolConfig};
use alloc::collections::VecDeque;
use core::fmt;
use core::time::Duration;
use pollux_types::{Icount, Lsn, VirtTime};

/// Queue times are sampled, so the lease may be shorter than necessary by the failure timeout divided by this
/// value.
const LEASE_GRANULARITY: u32 = 32;

/// Identifies another replica. Assigned by the local host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PeerId(pub u16);

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether a backup has been told that it also counts in the next generation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Retention {
    None,
    /// `Retain` was queued at this time.
    Announced(HostTime),
    /// The backup has confirmed `Retain`.
    Confirmed,
}

/// The primary's state for one backup.
#[derive(Clone, Hash, Debug)]
pub(crate) struct Peer {
    pub(crate) id: PeerId,
    /// Newest record queued for the backup.
    pub(crate) sent_lsn: Lsn,
    /// Newest record that the backup has received.
    pub(crate) acked_lsn: Lsn,
    /// Newest record that the backup has executed.
    pub(crate) executed_lsn: Lsn,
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
    /// Total number of `Computing` messages from the backup.
    computing_reports: u64,
    /// Whether the backup last reported that it can reach the clients' network.
    pub(crate) has_network: bool,
    pub(crate) retention: Retention,
    /// Whether the backup was kept across a claim, so that its messages may name an older generation.
    pub(crate) was_retained: bool,
    detector: FailureDetector,
    /// When the last message to the backup was queued.
    last_queued_at: HostTime,
    /// Sampled queue times of unacknowledged records, oldest first.
    unacked_queue_times: VecDeque<(Lsn, HostTime)>,
    /// Queue time of an acknowledged record. The backup's failure timeout started no earlier than this. `None` while
    /// that timeout may already be running.
    lease_start: Option<HostTime>,
    pub(crate) replay: ReplayBacklog,
    unexecuted: UnexecutedRecords,
    /// Watches execution progress while records are pending. Received records do not count as progress,
    /// because heartbeats are records too.
    execution_stall: StallDetector<(Lsn, Icount, u64)>,
    /// Watches a full send window. Acknowledged checkpoint parts and a long step count as progress, because the window
    /// is freed after them.
    window_stall: StallDetector<u64>,
}

impl Peer {
    /// Creates the state for a backup whose machine includes all records up to `lsn`.
    pub(crate) fn new(id: PeerId, config: &ProtocolConfig, now: HostTime, lsn: Lsn) -> Self {
        let stall_timeout = config.stall_timeout;
        let max_check_interval = config.heartbeat_interval.saturating_mul(2);
        Self {
            id,
            sent_lsn: lsn,
            acked_lsn: lsn,
            executed_lsn: lsn,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            buffered_bytes: 0,
            icount: Icount(0),
            time: VirtTime(0),
            parts_queued: 0,
            parts_acked: 0,
            unacked_part_sizes: VecDeque::new(),
            computing_reports: 0,
            has_network: true,
            retention: Retention::None,
            was_retained: false,
            detector: FailureDetector::new(config, now),
            last_queued_at: now,
            unacked_queue_times: VecDeque::new(),
            lease_start: Some(now),
            replay: ReplayBacklog::default(),
            unexecuted: UnexecutedRecords::default(),
            execution_stall: StallDetector::new(stall_timeout, max_check_interval, now),
            window_stall: StallDetector::new(stall_timeout, max_check_interval, now),
        }
    }

    /// Like [`Self::new`], for a follower ([`crate::exchange`]). It may have learned of the takeover from the arbiter, so
    /// only its first acknowledgement starts a lease.
    pub(crate) fn new_follower(id: PeerId, config: &ProtocolConfig, now: HostTime, lsn: Lsn) -> Self {
        Self { lease_start: None, ..Self::new(id, config, now, lsn) }
    }

    /// Records that a complete message has arrived from the backup.
    pub(crate) fn handle_received(&mut self, now: HostTime) {
        self.detector.handle_received(now);
    }

    /// Handles a keepalive or a part of a message.
    pub(crate) fn handle_sign_of_life(&mut self, now: HostTime) {
        self.detector.handle_sign_of_life(now);
    }

    /// Records the backup's reported icount, virtual time and buffered log.
    pub(crate) fn handle_position(&mut self, icount: Icount, time: VirtTime, buffered_bytes: u64) {
        self.icount = self.icount.max(icount);
        self.time = self.time.max(time);
        self.buffered_bytes = buffered_bytes;
    }

    /// Records that the backup is working on a long step. The backup itself bounds how long that may last.
    pub(crate) fn handle_computing(&mut self) {
        self.computing_reports += 1;
    }

    /// Handles an acknowledgement. Returns false if it refers to records that the backup cannot have; the
    /// caller must then stop trusting the backup.
    pub(crate) fn handle_ack(&mut self, now: HostTime, received: Lsn, executed: Lsn) -> bool {
        if received > self.sent_lsn || executed > received {
            return false;
        }
        self.acked_lsn = self.acked_lsn.max(received);
        while let Some((lsn, queued_at)) = self.unacked_queue_times.front().copied()
            && lsn <= received
        {
            self.lease_start = Some(queued_at);
            self.unacked_queue_times.pop_front();
        }
        self.unexecuted.handle_received(now, received);
        self.unexecuted.handle_executed(executed);
        self.replay.handle_executed(executed);
        self.executed_lsn = self.executed_lsn.max(executed);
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
    pub(crate) fn handle_record_logged(&mut self, lsn: Lsn, bytes: u64) {
        self.in_flight.push_back((lsn, bytes));
        self.in_flight_bytes += bytes;
    }

    /// Records that all records up to and including `newest` are queued.
    pub(crate) fn handle_records_queued(&mut self, now: HostTime, newest: Lsn) {
        self.sent_lsn = newest;
        let granularity = self.detector.failure_timeout() / LEASE_GRANULARITY;
        if self.unacked_queue_times.back().is_none_or(|(_, queued_at)| now.since(*queued_at) > granularity) {
            self.unacked_queue_times.push_back((newest, now));
        }
        self.unexecuted.handle_sent(now, newest);
    }

    /// Records that a message was queued, which postpones the next heartbeat.
    pub(crate) fn handle_queued(&mut self, now: HostTime) {
        self.last_queued_at = now;
    }

    /// Restarts failure detection and the lease when a new backup completes its join.
    pub(crate) fn start_failure_detection(&mut self, config: &ProtocolConfig, now: HostTime) {
        self.detector = FailureDetector::new(config, now);
        self.unacked_queue_times.clear();
        self.last_queued_at = now;
        self.lease_start = Some(now);
    }

    /// Returns the time before which this backup cannot have taken over because of a failure timeout.
    pub(crate) fn lease_expiry(&self) -> HostTime {
        self.lease_start.map_or(HostTime(0), |start| start.after(self.detector.failure_timeout()))
    }

    /// Updates the stall detectors. Returns whether the backup has made no execution progress, or kept the window full,
    /// for the stall timeout. Such a backup is alive, but delays the workload without protecting it.
    ///
    /// A backup that does not execute only has to acknowledge checkpoint parts. It monitors its own disk while it
    /// installs a checkpoint.
    pub(crate) fn check_stalled(&mut self, now: HostTime, window_bytes: u64, backup_executes: bool) -> bool {
        let has_work = if backup_executes { !self.unexecuted.is_empty() } else { !self.unacked_part_sizes.is_empty() };
        let reports = self.parts_acked + self.computing_reports;
        let position = has_work.then_some((self.executed_lsn, self.icount, reports));
        let full_window_position = self.is_window_full(window_bytes).then_some(reports);
        self.execution_stall.check(now, position) | self.window_stall.check(now, full_window_position)
    }

    /// Returns whether the backup has left `Retain` unconfirmed for `timeout`.
    pub(crate) fn is_confirmation_overdue(&self, now: HostTime, timeout: Duration) -> bool {
        matches!(self.retention, Retention::Announced(at) if now.since(at) >= timeout)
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
    pub(crate) fn lag(&self, now: HostTime, time: VirtTime) -> Duration {
        self.virtual_lag(time).min(self.unexecuted.age(now))
    }

    /// Returns the uncapped lag in virtual time, according to the last report.
    pub(crate) fn virtual_lag(&self, time: VirtTime) -> Duration {
        time.since(self.time)
    }

    /// Returns the lag in steps, according to the last report.
    pub(crate) fn lag_steps(&self, icount: Icount) -> u64 {
        icount.since(self.icount)
    }

    /// Returns when a heartbeat is due if nothing else is sent.
    pub(crate) fn next_heartbeat_at(&self, config: &ProtocolConfig) -> HostTime {
        self.last_queued_at.after(config.heartbeat_interval)
    }

    /// Returns when the backup counts as failed if nothing more is received.
    pub(crate) fn failure_deadline(&self) -> HostTime {
        self.detector.deadline()
    }

    /// Adds this backup's deadlines to `table`.
    pub(crate) fn timers(&self, table: TimerTable, config: &ProtocolConfig) -> TimerTable {
        table.with(Timer::Heartbeat, self.next_heartbeat_at(config)).with(Timer::Failure, self.detector.deadline())
    }

    /// Asserts the invariants that hold between public calls.
    pub(crate) fn check_invariants(&self, newest: Lsn) {
        assert!(self.acked_lsn <= self.sent_lsn && self.sent_lsn <= newest, "acknowledged ≤ sent ≤ written");
        assert!(
            self.in_flight.is_empty() == (self.in_flight_bytes == 0),
            "the byte count matches the records in flight"
        );
    }
}
