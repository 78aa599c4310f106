//! Checks that a primary releases outputs only when it is safe to do so.
//!
//! - *Output rule:* every backup has acknowledged the log up to each output before the output is released. The primary
//!   logs an output barrier record after each output for this purpose. With `remus`, it must have acknowledged a later
//!   checkpoint instead.
//! - *Lease:* the primary releases outputs only while no backup can have taken over. This lease lasts for the
//!   failure timeout, measured from the send time of the newest acknowledged record.
//! - After a primary has handed over, or has submitted a claim (a request to the store to continue as the only
//!   primary), it releases nothing until it learns that it has won.
//!
//! An acknowledged output that is released too late passes the `outputs` checker, so only the event order reveals a
//! lease violation. Late requests do harm on a shared disk: [`SharedDiskChecker`] verifies that no request from an
//! older generation (failover number) starts after one from a newer generation.
//!
//! Not checked: the lease may expire between the decision to release an output and the release itself.

use super::Failure;
use crate::fault::{HOST_NAMES, HostId};
use pollux_protocol::Message;
use pollux_replication::{HostTime, PeerId};
use pollux_types::{CheckpointPart, Generation, Icount, RecordBody};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const PROPERTY: &str = "output requires a lease or a won claim";

/// What one backup has acknowledged.
#[derive(Clone, Debug, Default)]
struct BackupLease {
    /// For each unacknowledged message, its last log sequence number (LSN) and the last clock reading before it was
    /// sent.
    unacked_messages: VecDeque<(u64, HostTime)>,
    /// LSN and icount (instruction count) of each unacknowledged output barrier.
    unacked_barriers: VecDeque<(u64, Icount)>,
    /// The number of the last part of the newest checkpoint, and that checkpoint's LSN.
    checkpoint_end: Option<(u64, u64)>,
    /// Icount of the newest acknowledged output barrier or checkpoint.
    acked_icount: Icount,
    /// Last clock reading before the newest acknowledged message was sent.
    acked_send_time: HostTime,
    /// The last generation in which the backup was told that it counts.
    last_generation: u64,
}

/// Tracks the lease of one host from the calls to its host interfaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseChecker {
    failure_timeout_ns: u64,
    last_clock_read: HostTime,
    /// The backups that could take over.
    backups: BTreeMap<PeerId, BackupLease>,
    /// Icount of the last record sent.
    sent_icount: Icount,
    /// The icount of the last record of each message, by LSN.
    icounts: BTreeMap<u64, Icount>,
    /// Index in the machine's outputs at which the search for the next released output starts.
    next_output: usize,
    /// The newest generation that the host has claimed or handed over, and the newest that it has won.
    claimed_generation: u64,
    won_generation: u64,
}

impl LeaseChecker {
    pub(crate) fn new(failure_timeout_ns: u64, now: HostTime) -> Self {
        Self { failure_timeout_ns, last_clock_read: now, ..Self::default() }
    }

    pub(crate) fn handle_clock_read(&mut self, now: HostTime) {
        self.last_clock_read = now;
    }

    /// Records a backup that can take over from now on. It must have received the log so far to do so.
    pub(crate) fn add_backup(&mut self, backup: PeerId, generation: Generation) {
        let acked_icount = self.sent_icount;
        let acked_send_time = self.last_clock_read;
        let last_generation = generation.0;
        self.backups
            .insert(backup, BackupLease { acked_icount, acked_send_time, last_generation, ..BackupLease::default() });
    }

    /// Records a replica that can take over once this one has won `generation`. It has acknowledged nothing.
    pub(crate) fn add_follower(&mut self, follower: PeerId, generation: Generation) {
        self.backups.insert(follower, BackupLease { last_generation: generation.0, ..BackupLease::default() });
    }

    pub(crate) fn handle_sent(&mut self, to: PeerId, message: &Message) {
        match (message, self.backups.get_mut(&to)) {
            (Message::Records { records, .. }, backup) => {
                let Some(newest) = records.last() else { return };
                self.sent_icount = self.sent_icount.max(newest.icount);
                self.icounts.insert(newest.lsn.0, newest.icount);
                let Some(backup) = backup else { return };
                backup.unacked_messages.push_back((newest.lsn.0, self.last_clock_read));
                let barriers = records.iter().filter(|record| record.body == RecordBody::OutputBarrier);
                backup.unacked_barriers.extend(barriers.map(|barrier| (barrier.lsn.0, barrier.icount)));
            }
            (Message::Checkpoint { lsn, number, part: CheckpointPart::End, .. }, Some(backup)) => {
                backup.checkpoint_end = Some((*number, lsn.0));
            }
            (Message::Handover { generation, .. } | Message::ExchangeRequest { generation, .. }, _) => {
                self.handle_claim(generation.next());
            }
            (Message::ExchangeOffer { generation, .. }, _) => self.add_follower(to, generation.next()),
            (Message::Joined { generation, .. }, _) => self.add_backup(to, *generation),
            (Message::Retain { generation }, Some(backup)) => backup.last_generation = generation.next().0,
            _ => {}
        }
    }

    pub(crate) fn handle_received(&mut self, from: PeerId, message: &Message) {
        let Some(backup) = self.backups.get_mut(&from) else { return };
        let acknowledged = backup.checkpoint_end.take_if(|(number, lsn)| match message {
            Message::CheckpointAck { parts, .. } => parts >= number,
            Message::Ack { executed, .. } => executed.0 >= *lsn,
            _ => false,
        });
        if let Some(icount) = acknowledged.and_then(|(_, lsn)| self.icounts.get(&lsn)) {
            backup.acked_icount = backup.acked_icount.max(*icount);
        }
        let Message::Ack { received, .. } = message else { return };
        while let Some((lsn, sent_at)) = backup.unacked_messages.front().copied()
            && lsn <= received.0
        {
            backup.acked_send_time = sent_at;
            backup.unacked_messages.pop_front();
        }
        while let Some((lsn, icount)) = backup.unacked_barriers.front().copied()
            && lsn <= received.0
        {
            backup.acked_icount = icount;
            backup.unacked_barriers.pop_front();
        }
    }

    pub(crate) fn handle_claim(&mut self, generation: Generation) {
        self.claimed_generation = self.claimed_generation.max(generation.0);
    }

    /// Records that the host won `generation`, which excludes the backups that were not told that they count in it.
    pub(crate) fn handle_won(&mut self, generation: Generation) {
        self.won_generation = self.won_generation.max(generation.0);
        self.backups.retain(|_, backup| backup.last_generation >= generation.0);
    }

    /// Returns whether the host has submitted a claim or handed over, and has not won since.
    fn has_claimed(&self) -> bool {
        self.claimed_generation > self.won_generation
    }

    /// Returns whether the host has learned that it won, and has no backup.
    pub(crate) fn has_won(&self) -> bool {
        self.won_generation > 0 && self.backups.is_empty()
    }

    /// Returns the host time before which no backup's failure timeout can expire.
    fn lease_expiry(&self) -> u64 {
        let expiries = self
            .backups
            .values()
            .map(|backup| backup.acked_send_time.after(Duration::from_nanos(self.failure_timeout_ns)).0);
        if self.has_claimed() { 0 } else { expiries.min().unwrap_or(0) }
    }

    /// Checks the lease expiry that a loop iteration set. Released outputs may leave until then.
    pub(crate) fn handle_lease(&self, host: HostId, until: HostTime) -> Result<(), Failure> {
        if self.has_won() || until.0 <= self.lease_expiry() {
            return Ok(());
        }
        let description = format!("{} set a lease that extends beyond its acknowledgements", HOST_NAMES[host]);
        Err(Failure(PROPERTY, description))
    }

    /// Checks the start of a queued request on the shared disk at host time `now`.
    pub(crate) fn handle_disk_request(&self, host: HostId, now: HostTime) -> Result<(), Failure> {
        if self.has_won() || now.0 < self.lease_expiry() {
            return Ok(());
        }
        let description = format!("{} started a queued disk request without a lease", HOST_NAMES[host]);
        Err(Failure(PROPERTY, description))
    }

    /// Checks that the backup has acknowledged the log up to the output with fingerprint `hash`.
    pub(crate) fn handle_output(&mut self, host: HostId, produced: &[(Icount, u64)], hash: u64) -> Result<(), Failure> {
        let rest = produced.get(self.next_output..).unwrap_or_default();
        let Some(index) = rest.iter().position(|(_, produced)| *produced == hash) else { return Ok(()) };
        let (icount, _) = rest[index];
        self.next_output += index + 1;
        if self.backups.values().all(|backup| icount <= backup.acked_icount) {
            return Ok(());
        }
        let description = format!(
            "{} released the output from icount {icount} before the backup acknowledged its output barrier",
            HOST_NAMES[host]
        );
        Err(Failure("no output is released before the backup acknowledges the log up to it", description))
    }

    /// Checks that the host may release an output now.
    pub(crate) fn handle_release(&self, host: HostId) -> Result<(), Failure> {
        if self.has_won() || self.last_clock_read.0 < self.lease_expiry() {
            return Ok(());
        }
        let description = format!("{} released an output after a lease expiry, claim or handover", HOST_NAMES[host]);
        Err(Failure(PROPERTY, description))
    }
}

/// Checks that requests on a shared disk start in generation order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SharedDiskChecker {
    newest_generation: u64,
}

impl SharedDiskChecker {
    /// Checks the start of a request by a host that runs in `generation`.
    pub(crate) fn handle_disk_request(&mut self, host: HostId, generation: u64) -> Result<(), Failure> {
        let is_late = generation < self.newest_generation;
        self.newest_generation = self.newest_generation.max(generation);
        if !is_late {
            return Ok(());
        }
        let description = format!(
            "{} started a shared disk request in generation {generation}, after one from generation {}",
            HOST_NAMES[host], self.newest_generation
        );
        Err(Failure(PROPERTY, description))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::{Lsn, Record, VirtTime};

    fn records(lsn: u64) -> Message {
        let record = Record { lsn: Lsn(lsn), icount: Icount(0), body: RecordBody::OutputBarrier };
        Message::Records { generation: Generation(1), released: Lsn(0), records: vec![record] }
    }

    fn ack(received: u64) -> Message {
        let generation = Generation(1);
        let received = Lsn(received);
        let executed = Lsn(0);
        let icount = Icount(0);
        let time = VirtTime(0);
        Message::Ack { generation, received, executed, icount, time, buffered_bytes: 0 }
    }

    #[test]
    fn release_requires_lease_or_won_claim() {
        let mut checker = LeaseChecker::new(100, HostTime(1_000));
        checker.add_backup(PeerId(1), Generation(1));
        checker.handle_clock_read(HostTime(1_050));
        checker.handle_sent(PeerId(1), &records(7));
        checker.handle_clock_read(HostTime(1_099));
        assert!(checker.handle_release(0).is_ok());
        checker.handle_clock_read(HostTime(1_100));
        assert!(checker.handle_release(0).is_err(), "record 7 is not acknowledged");
        checker.handle_received(PeerId(1), &ack(6));
        assert!(checker.handle_release(0).is_err());
        checker.handle_received(PeerId(1), &ack(7));
        assert!(checker.handle_release(0).is_ok() && checker.handle_disk_request(0, HostTime(1_149)).is_ok());
        assert!(checker.handle_disk_request(0, HostTime(1_150)).is_err());
        assert!(checker.handle_lease(0, HostTime(1_150)).is_ok() && checker.handle_lease(0, HostTime(1_151)).is_err());
        checker.handle_claim(Generation(2));
        assert!(checker.handle_release(0).is_err());
        checker.handle_won(Generation(2));
        assert!(checker.handle_release(0).is_ok());
    }

    #[test]
    fn rejects_disk_request_from_older_generation() {
        let mut checker = SharedDiskChecker::default();
        assert!(checker.handle_disk_request(0, 1).is_ok() && checker.handle_disk_request(1, 2).is_ok());
        assert!(checker.handle_disk_request(0, 1).is_err() && checker.handle_disk_request(1, 2).is_ok());
    }
}
