//! Checks that a primary releases outputs only when it is safe to do so.
//!
//! - *Output rule:* the backup has acknowledged the log up to each output before the output is released. The primary
//!   logs an output barrier record after each output for this purpose.
//! - *Lease:* the primary releases outputs only while the backup cannot have taken over. This lease lasts for the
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
use pollux_replica::HostTime;
use pollux_types::{Icount, RecordBody};
use std::collections::VecDeque;

const PROPERTY: &str = "output requires a lease or a won claim";

/// Tracks the lease of one host from the calls to its host interfaces.
#[derive(Clone, Debug)]
pub(crate) struct LeaseChecker {
    failure_timeout_ns: u64,
    last_clock_read: HostTime,
    /// For each unacknowledged message, its last log sequence number (LSN) and the last clock reading before it was
    /// sent.
    unacked_messages: VecDeque<(u64, HostTime)>,
    /// LSN and icount (instruction count) of each unacknowledged output barrier.
    unacked_barriers: VecDeque<(u64, Icount)>,
    /// Icount of the newest acknowledged output barrier.
    acked_icount: Icount,
    /// Index in the machine's outputs at which the search for the next released output starts.
    next_output: usize,
    /// Last clock reading before the newest acknowledged message was sent.
    acked_send_time: HostTime,
    awaiting_claim_result: bool,
    has_won: bool,
}

impl LeaseChecker {
    pub(crate) fn new(failure_timeout_ns: u64, now: HostTime) -> Self {
        Self {
            failure_timeout_ns,
            last_clock_read: now,
            unacked_messages: VecDeque::new(),
            unacked_barriers: VecDeque::new(),
            acked_icount: Icount(0),
            next_output: 0,
            acked_send_time: now,
            awaiting_claim_result: false,
            has_won: false,
        }
    }

    pub(crate) fn handle_clock_read(&mut self, now: HostTime) {
        self.last_clock_read = now;
    }

    pub(crate) fn handle_sent(&mut self, message: &Message) {
        match message {
            Message::Records { records, .. } => {
                self.unacked_messages.extend(records.last().map(|newest| (newest.lsn.0, self.last_clock_read)));
                let barriers = records.iter().filter(|record| record.body == RecordBody::OutputBarrier);
                self.unacked_barriers.extend(barriers.map(|barrier| (barrier.lsn.0, barrier.icount)));
            }
            Message::Handover { .. } => self.awaiting_claim_result = true,
            // The host has a new backup, which can take over, so leases apply again.
            Message::Joined { .. } => {
                *self =
                    Self { next_output: self.next_output, ..Self::new(self.failure_timeout_ns, self.last_clock_read) };
            }
            _ => {}
        }
    }

    /// Processes a message received from the peer.
    pub(crate) fn handle_received(&mut self, message: &Message) {
        let Message::Ack { received, .. } = message else { return };
        while let Some((lsn, sent_at)) = self.unacked_messages.front().copied()
            && lsn <= received.0
        {
            self.acked_send_time = sent_at;
            self.unacked_messages.pop_front();
        }
        while let Some((lsn, icount)) = self.unacked_barriers.front().copied()
            && lsn <= received.0
        {
            self.acked_icount = icount;
            self.unacked_barriers.pop_front();
        }
    }

    pub(crate) fn handle_claim(&mut self) {
        self.awaiting_claim_result = true;
    }

    /// Records that the host won its claim and no longer has a peer.
    pub(crate) fn handle_won(&mut self) {
        self.has_won = true;
    }

    /// Returns whether the host has submitted a claim or handed over.
    pub(crate) fn has_claimed(&self) -> bool {
        self.awaiting_claim_result
    }

    /// Returns whether the host has learned that it won.
    pub(crate) fn has_won(&self) -> bool {
        self.has_won
    }

    /// Returns the host time before which the peer's failure timeout cannot expire.
    fn lease_expiry(&self) -> u64 {
        if self.awaiting_claim_result { 0 } else { self.acked_send_time.0.saturating_add(self.failure_timeout_ns) }
    }

    /// Checks the lease expiry that a loop iteration set. Released outputs may leave until then.
    pub(crate) fn handle_lease(&self, host: HostId, until: HostTime) -> Result<(), Failure> {
        if self.has_won || until.0 <= self.lease_expiry() {
            return Ok(());
        }
        let description = format!("{} set a lease that extends beyond its acknowledgements", HOST_NAMES[host]);
        Err(Failure(PROPERTY, description))
    }

    /// Checks the start of a queued request on the shared disk at host time `now`.
    pub(crate) fn handle_disk_request(&self, host: HostId, now: HostTime) -> Result<(), Failure> {
        if self.has_won || now.0 < self.lease_expiry() {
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
        if self.has_won || icount <= self.acked_icount {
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
        if self.has_won || self.last_clock_read.0 < self.lease_expiry() {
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
    use pollux_types::{Generation, Lsn, Record, VirtTime};

    fn records(lsn: u64) -> Message {
        let record = Record { lsn: Lsn(lsn), icount: Icount(0), body: RecordBody::OutputBarrier };
        Message::Records { generation: Generation(1), released: Lsn(0), records: vec![record] }
    }

    fn ack(received: u64) -> Message {
        let (generation, received, executed) = (Generation(1), Lsn(received), Lsn(0));
        let (icount, time) = (Icount(0), VirtTime(0));
        Message::Ack { generation, received, executed, icount, time, buffered_bytes: 0 }
    }

    #[test]
    fn release_requires_lease_or_won_claim() {
        let mut checker = LeaseChecker::new(100, HostTime(1_000));
        checker.handle_clock_read(HostTime(1_050));
        checker.handle_sent(&records(7));
        checker.handle_clock_read(HostTime(1_099));
        assert!(checker.handle_release(0).is_ok());
        checker.handle_clock_read(HostTime(1_100));
        assert!(checker.handle_release(0).is_err(), "record 7 is not acknowledged");
        checker.handle_received(&ack(6));
        assert!(checker.handle_release(0).is_err());
        checker.handle_received(&ack(7));
        assert!(checker.handle_release(0).is_ok() && checker.handle_disk_request(0, HostTime(1_149)).is_ok());
        assert!(checker.handle_disk_request(0, HostTime(1_150)).is_err());
        assert!(checker.handle_lease(0, HostTime(1_150)).is_ok() && checker.handle_lease(0, HostTime(1_151)).is_err());
        checker.handle_claim();
        assert!(checker.handle_release(0).is_err());
        checker.handle_won();
        assert!(checker.handle_release(0).is_ok());
    }

    #[test]
    fn rejects_disk_request_from_older_generation() {
        let mut checker = SharedDiskChecker::default();
        assert!(checker.handle_disk_request(0, 1).is_ok() && checker.handle_disk_request(1, 2).is_ok());
        assert!(checker.handle_disk_request(0, 1).is_err() && checker.handle_disk_request(1, 2).is_ok());
    }
}
