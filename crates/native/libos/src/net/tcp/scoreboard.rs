//! What has become of the data in flight, and which of it is lost (RACK).
//!
//! The records cover exactly the unacknowledged sequence space, in order.
//!
//! Source: RFC 8985, 6.2; RFC 2018.

use alloc::collections::VecDeque;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// The limit on records grows with the data, so that tiny writes or SACK blocks cannot multiply the memory.
const MIN_RECORDS: usize = 64;
const BYTES_PER_RECORD: u64 = 64;
const MAX_RECORDS: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Status {
    InFlight,
    Lost,
    Sacked,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Record {
    start: u64,
    end: u64,
    /// The time and the number of the latest transmission.
    sent_at: u64,
    serial: u64,
    is_retransmitted: bool,
    status: Status,
}

/// What one acknowledgement has newly covered.
pub(super) struct Delivery {
    now: u64,
    min_rtt: u64,
    pub(super) bytes: u64,
    pub(super) rtt_sample: Option<u64>,
}

impl Delivery {
    pub(super) fn new(now: u64, min_rtt: u64) -> Self {
        Self { now, min_rtt, bytes: 0, rtt_sample: None }
    }
}

#[derive(Default, Debug, Serialize, Deserialize)]
pub(super) struct Scoreboard {
    records: VecDeque<Record>,
    /// The bytes with each [`Status`].
    totals: [u64; 3],
    serial: u64,
    /// The serial number and the end of the most recently sent record that has arrived, and its round-trip time.
    newest: (u64, u64),
    newest_rtt: u64,
    highest_delivered: u64,
    pub(super) has_seen_reordering: bool,
}

impl Scoreboard {
    pub(super) fn in_flight(&self) -> u64 {
        self.totals[Status::InFlight as usize]
    }

    pub(super) fn lost(&self) -> u64 {
        self.totals[Status::Lost as usize]
    }

    pub(super) fn sacked(&self) -> u64 {
        self.totals[Status::Sacked as usize]
    }

    pub(super) fn retransmitted(&self) -> u64 {
        let in_flight = self.records.iter().filter(|it| it.is_retransmitted && it.status == Status::InFlight);
        in_flight.map(|record| record.end - record.start).sum()
    }

    pub(super) fn memory(&self) -> usize {
        self.records.capacity() * size_of::<Record>()
    }

    /// When full, records are not divided for acknowledgements, and new data joins the last one.
    fn is_full(&self) -> bool {
        self.records.len()
            >= (MIN_RECORDS + (self.totals.iter().sum::<u64>() / BYTES_PER_RECORD) as usize).min(MAX_RECORDS)
    }

    fn set_status(&mut self, index: usize, status: Status) {
        let record = &mut self.records[index];
        self.totals[record.status as usize] -= record.end - record.start;
        self.totals[status as usize] += record.end - record.start;
        record.status = status;
    }

    /// Returns the index of the first record that starts at or after `at`, after dividing the one that contains it.
    fn split(&mut self, at: u64, may_divide: bool) -> usize {
        let index = self.records.partition_point(|record| record.start < at);
        if may_divide && let Some(record) = self.records.get_mut(index.wrapping_sub(1)).filter(|it| it.end > at) {
            let second = Record { start: at, ..*record };
            record.end = at;
            self.records.insert(index, second);
        }
        index
    }

    pub(super) fn record_new(&mut self, range: Range<u64>, now: u64) {
        self.serial += 1;
        self.totals[Status::InFlight as usize] += range.end - range.start;
        let serial = self.serial;
        let status = Status::InFlight;
        let is_full = self.is_full();
        let new = Record { start: range.start, end: range.end, sent_at: now, serial, is_retransmitted: false, status };
        match self.records.back_mut().filter(|last| is_full && last.status == status) {
            // The time is ambiguous now, as after a retransmission.
            Some(last) => *last = Record { start: last.start, is_retransmitted: true, ..new },
            None => self.records.push_back(new),
        }
    }

    pub(super) fn record_retransmission(&mut self, range: Range<u64>, now: u64) {
        self.serial += 1;
        for index in self.split(range.start, true)..self.split(range.end, true) {
            self.set_status(index, Status::InFlight);
            let record = &mut self.records[index];
            record.sent_at = now;
            record.serial = self.serial;
            record.is_retransmitted = true;
        }
    }

    fn deliver(&mut self, record: Record, delivery: &mut Delivery) {
        let rtt = delivery.now - record.sent_at;
        delivery.bytes += record.end - record.start;
        if !record.is_retransmitted {
            delivery.rtt_sample = Some(rtt);
            self.has_seen_reordering |= record.end < self.highest_delivered;
        }
        self.highest_delivered = self.highest_delivered.max(record.end);
        // An acknowledgement that is faster than the path belongs to an earlier transmission.
        if (record.serial, record.end) > self.newest && !(record.is_retransmitted && rtt < delivery.min_rtt) {
            self.newest = (record.serial, record.end);
            self.newest_rtt = rtt;
        }
    }

    pub(super) fn acknowledge(&mut self, up_to: u64, delivery: &mut Delivery) {
        while let Some(first) = self.records.front_mut().filter(|record| record.start < up_to) {
            let covered = Record { end: first.end.min(up_to), ..*first };
            first.start = covered.end;
            if first.start == first.end {
                self.records.pop_front();
            }
            self.totals[covered.status as usize] -= covered.end - covered.start;
            if covered.status != Status::Sacked {
                self.deliver(covered, delivery);
            }
        }
        if self.records.is_empty() {
            self.records.shrink_to(4);
        }
    }

    pub(super) fn sack(&mut self, block: Range<u64>, delivery: &mut Delivery) {
        let may_divide = !self.is_full();
        let mut index = self.split(block.start, may_divide);
        self.split(block.end, may_divide);
        while let Some(&record) = self.records.get(index).filter(|record| record.end <= block.end) {
            if record.status != Status::Sacked {
                self.set_status(index, Status::Sacked);
                self.deliver(record, delivery);
            }
            // Joining neighbors keeps the scans proportional to the number of holes.
            match self.records.get_mut(index.wrapping_sub(1)).filter(|previous| previous.status == Status::Sacked) {
                Some(previous) => {
                    previous.end = record.end;
                    self.records.remove(index);
                }
                None => index += 1,
            }
        }
    }

    /// Marks as lost what was sent before data that has arrived, and is overdue by `reordering_window`. Returns when
    /// to look again.
    pub(super) fn detect_losses(&mut self, now: u64, reordering_window: u64) -> Option<u64> {
        let mut next = None;
        for index in 0..self.records.len() {
            let record = self.records[index];
            let is_older = (record.serial, record.end) < self.newest;
            if !is_older && !record.is_retransmitted && record.status != Status::Sacked {
                break;
            }
            if is_older && record.status == Status::InFlight {
                match record.sent_at.saturating_add(self.newest_rtt).saturating_add(reordering_window) {
                    deadline if deadline <= now => self.set_status(index, Status::Lost),
                    deadline => next = next.max(Some(deadline)),
                }
            }
        }
        next
    }

    /// Marks the first `bytes` as lost, unless they were retransmitted already.
    pub(super) fn mark_first_lost(&mut self, bytes: u64) {
        if let Some(&first) = self.records.front().filter(|first| !first.is_retransmitted) {
            self.split(first.start + bytes, true);
            self.set_status(0, Status::Lost);
        }
    }

    pub(super) fn mark_all_lost(&mut self) {
        // A receiver that has the first byte and does not acknowledge it has discarded data (RFC 2018, 8).
        let has_reneged = self.records.front().is_some_and(|first| first.status == Status::Sacked);
        for index in 0..self.records.len() {
            if has_reneged || self.records[index].status != Status::Sacked {
                self.set_status(index, Status::Lost);
            }
        }
    }

    /// Returns the first run of lost bytes, up to `max` of them.
    pub(super) fn first_lost(&self, max: u64) -> Option<Range<u64>> {
        let is_lost = |record: &&Record| record.status == Status::Lost;
        let mut run = self.records.iter().skip_while(|it| !is_lost(it)).take_while(is_lost);
        let first = (self.lost() > 0).then(|| run.next())??;
        let end = run.take_while(|record| record.start < first.start + max).last().unwrap_or(first).end;
        Some(first.start..end.min(first.start + max))
    }

    /// Returns up to `max` of the last bytes that the receiver lacks.
    pub(super) fn last_missing(&self, max: u64) -> Option<Range<u64>> {
        let is_sacked = |record: &&Record| record.status == Status::Sacked;
        let mut run = self.records.iter().rev().skip_while(is_sacked).take_while(|record| !is_sacked(record));
        let last = run.next()?;
        let start = last.end.saturating_sub(max);
        Some(run.take_while(|record| record.end > start).last().unwrap_or(last).start.max(start)..last.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiny_writes_and_blocks_do_not_multiply_the_memory() {
        let mut writes = Scoreboard::default();
        let mut blocks = Scoreboard::default();
        blocks.record_new(0..4096, 0);
        for offset in 0..2048 {
            writes.record_new(2 * offset..2 * offset + 2, 0);
            blocks.sack(2 * offset + 1..2 * offset + 2, &mut Delivery::new(0, 0));
        }
        assert!(writes.memory().max(blocks.memory()) <= 3 * 4096);
    }
}
