//! Checks leases and the output rule.
//!
//! A primary may release an output only while its lease is valid. After a claim or a handover it may release
//! nothing until it learns that it has won. A lease lasts for the failure timeout, measured from the send
//! time of the newest acknowledged record; after that the backup may have taken over. The output rule
//! requires that an acknowledged output mark covers each released output.
//!
//! A late output that was acknowledged passes the `outputs` checker, so only the event order reveals a lease
//! violation. Late requests do harm on a shared disk: [`SharedDiskChecker`] verifies that no request from an
//! older generation starts after one from a newer generation.
//!
//! The checker cannot require a clock read between the decision to release an output and the release itself.

use super::Failure;
use crate::fault::{HostId, NAMES};
use pollux_protocol::Message;
use pollux_replica::HostTime;
use pollux_types::{Icount, RecordBody};
use std::collections::VecDeque;

const NAME: &str = "output requires a lease or a won claim";

/// Tracks the lease of one host from the calls to its host interfaces.
#[derive(Clone, Debug)]
pub(crate) struct LeaseChecker {
    failure_ns: u64,
    last_clock_read: HostTime,
    /// Last LSN of each unacknowledged message, and the last clock reading before it was sent.
    sent: VecDeque<(u64, HostTime)>,
    /// LSN and icount of each unacknowledged output mark.
    marks: VecDeque<(u64, Icount)>,
    /// Icount of the newest acknowledged output mark.
    covered: Icount,
    /// Index in the machine's outputs at which the search for the next released output starts.
    next_output: usize,
    /// Last clock reading before the newest acknowledged message was sent.
    confirmed_at: HostTime,
    needs_win: bool,
    has_won: bool,
}

impl LeaseChecker {
    pub(crate) fn new(failure_ns: u64, now: HostTime) -> Self {
        Self {
            failure_ns,
            last_clock_read: now,
            sent: VecDeque::new(),
            marks: VecDeque::new(),
            covered: Icount(0),
            next_output: 0,
            confirmed_at: now,
            needs_win: false,
            has_won: false,
        }
    }

    pub(crate) fn handle_clock_read(&mut self, now: HostTime) {
        self.last_clock_read = now;
    }

    pub(crate) fn handle_sent(&mut self, message: &Message) {
        match message {
            Message::Records { records, .. } => {
                self.sent.extend(records.last().map(|newest| (newest.lsn.0, self.last_clock_read)));
                let marks = records.iter().filter(|record| record.body == RecordBody::OutputBarrier);
                self.marks.extend(marks.map(|mark| (mark.lsn.0, mark.icount)));
            }
            Message::Handover { .. } => self.needs_win = true,
            // The host has a backup again, which can take over.
            Message::Joined { .. } => {
                *self = Self { next_output: self.next_output, ..Self::new(self.failure_ns, self.last_clock_read) };
            }
            _ => {}
        }
    }

    /// Processes a message received from the peer.
    pub(crate) fn handle_received(&mut self, message: &Message) {
        let Message::Ack { received, .. } = message else { return };
        while let Some((lsn, sent_at)) = self.sent.front().copied()
            && lsn <= received.0
        {
            self.confirmed_at = sent_at;
            self.sent.pop_front();
        }
        while let Some((lsn, icount)) = self.marks.front().copied()
            && lsn <= received.0
        {
            self.covered = icount;
            self.marks.pop_front();
        }
    }

    pub(crate) fn handle_claim(&mut self) {
        self.needs_win = true;
    }

    /// Records that the host won its claim and no longer has a peer.
    pub(crate) fn handle_won(&mut self) {
        self.has_won = true;
    }

    /// Returns whether the host has claimed or handed over.
    pub(crate) fn has_claimed(&self) -> bool {
        self.needs_win
    }

    /// Returns whether the host has learned that it won.
    pub(crate) fn has_won(&self) -> bool {
        self.has_won
    }

    /// Returns the host time before which the peer's failure timeout cannot expire.
    fn covered_until(&self) -> u64 {
        if self.needs_win { 0 } else { self.confirmed_at.0.saturating_add(self.failure_ns) }
    }

    /// Checks the lease expiry that a loop iteration set. Released outputs may leave until then.
    pub(crate) fn handle_lease(&self, host: HostId, until: HostTime) -> Result<(), Failure> {
        if self.has_won || until.0 <= self.covered_until() {
            return Ok(());
        }
        let description = format!("{} set a lease that extends beyond its acknowledgements", NAMES[host]);
        Err(Failure(NAME, description))
    }

    /// Checks the start of a queued request on the shared disk at host time `now`.
    pub(crate) fn handle_disk_request(&self, host: HostId, now: HostTime) -> Result<(), Failure> {
        if self.has_won || now.0 < self.covered_until() {
            return Ok(());
        }
        let description = format!("{} started a queued disk request without a lease", NAMES[host]);
        Err(Failure(NAME, description))
    }

    /// Checks that an acknowledged output mark covers the output with fingerprint `hash`.
    pub(crate) fn handle_output(&mut self, host: HostId, produced: &[(Icount, u64)], hash: u64) -> Result<(), Failure> {
        let rest = produced.get(self.next_output..).unwrap_or_default();
        let Some(index) = rest.iter().position(|(_, produced)| *produced == hash) else { return Ok(()) };
        let (icount, _) = rest[index];
        self.next_output += index + 1;
        if self.has_won || icount <= self.covered {
            return Ok(());
        }
        let description =
            format!("{} released the output from icount {icount} before its mark was acknowledged", NAMES[host]);
        Err(Failure("no output leaves before its mark is acknowledged", description))
    }

    /// Checks that the host may release an output now.
    pub(crate) fn handle_release(&self, host: HostId) -> Result<(), Failure> {
        if self.has_won || self.last_clock_read.0 < self.covered_until() {
            return Ok(());
        }
        let description = format!("{} released an output after a lease expiry, claim or handover", NAMES[host]);
        Err(Failure(NAME, description))
    }
}

/// Checks that requests on a shared disk start in generation order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SharedDiskChecker {
    newest: u64,
}

impl SharedDiskChecker {
    /// Checks the start of a request by a host that runs in `generation`.
    pub(crate) fn handle_disk_request(&mut self, host: HostId, generation: u64) -> Result<(), Failure> {
        let late = generation < self.newest;
        self.newest = self.newest.max(generation);
        if !late {
            return Ok(());
        }
        let description = format!(
            "{} started a shared disk request in generation {generation}, after one from generation {}",
            NAMES[host], self.newest
        );
        Err(Failure(NAME, description))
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
