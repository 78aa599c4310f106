//! Loss recovery: decides what to retransmit, when, and how much may be in flight.
//!
//! Unlike RFC 8985, a loss probe is also sent during fast recovery, so that a lost retransmission needs no timeout.
//!
//! Source: RFC 8985 (RACK-TLP); RFC 6675, 5; RFC 6298, 5; RFC 3708 (undoing); RFC 6582 for peers without SACK.

use crate::net::ip::MILLISECOND;
use crate::net::tcp::cubic::Cubic;
use crate::net::tcp::rtt::{MIN_TIMEOUT, Rtt};
use crate::net::tcp::scoreboard::{Delivery, Scoreboard};
use crate::net::tcp::segment::MAX_SACK_BLOCKS;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const DUPLICATE_THRESHOLD: u64 = 3;
/// Added to the probe timeout, because frames also wait for the host's scheduler and for the backup.
const PROBE_MARGIN: u64 = 5 * MILLISECOND;
/// The number of recoveries for which a wider reordering window lasts.
const REORDERING_PERSISTENCE: u8 = 16;

/// An acknowledgement, in stream offsets.
pub(super) struct Ack {
    pub(super) up_to: u64,
    pub(super) blocks: [Option<Range<u64>>; MAX_SACK_BLOCKS],
    /// The segment has no data, and does not change the window.
    pub(super) is_pure: bool,
}

/// The state before a reduction of the window, for the case that nothing was lost.
#[derive(Debug, Serialize, Deserialize)]
struct Undo {
    cubic: Cubic,
    range: Range<u64>,
    /// The retransmitted bytes that the receiver has not reported as duplicates.
    unexplained_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Recovery {
    /// SND.UNA and SND.NXT.
    pub(super) unacked: u64,
    pub(super) next: u64,
    /// The payload of a full segment, in bytes.
    pub(super) mss: u64,
    pub(super) has_sack: bool,
    pub(super) board: Scoreboard,
    pub(super) cubic: Cubic,
    pub(super) rtt: Rtt,
    /// The consecutive timeouts.
    pub(super) backoff: u8,
    /// Recovery lasts until this offset is acknowledged.
    pub(super) recover: Option<u64>,
    pub(super) has_timed_out: bool,
    undo: Option<Undo>,
    /// One segment may be sent whatever the congestion window is.
    may_exceed_window: bool,
    pub(super) is_probe_due: bool,
    /// A probe was sent, and nothing has arrived since.
    is_probing: bool,
    /// The end of a retransmitted probe that may have repaired a loss.
    probe_end: Option<u64>,
    /// The congestion window has held back data after this offset.
    pub(super) limited_at: u64,
    duplicate_acks: u64,
    /// The reordering window in quarters of the minimum RTT, until which offset it stays, and for how many recoveries.
    reordering_quarters: u64,
    reordering_round: u64,
    reordering_recoveries: u8,
    last_sent_at: u64,
    timeout_at: Option<u64>,
    probe_at: Option<u64>,
    reordering_at: Option<u64>,
}

impl Recovery {
    /// Returns the state after the SYN, which has offset 0.
    pub(super) fn new(mss: u64, has_sack: bool, now: u64) -> Self {
        Self {
            unacked: 1,
            next: 1,
            mss,
            has_sack,
            board: Scoreboard::default(),
            cubic: Cubic::new(mss),
            rtt: Rtt::default(),
            backoff: 0,
            recover: None,
            has_timed_out: false,
            undo: None,
            may_exceed_window: false,
            is_probe_due: false,
            is_probing: false,
            probe_end: None,
            limited_at: 0,
            duplicate_acks: 0,
            reordering_quarters: 1,
            reordering_round: 0,
            reordering_recoveries: 0,
            last_sent_at: now,
            timeout_at: None,
            probe_at: None,
            reordering_at: None,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unacked == self.next
    }

    /// Returns how many bytes the congestion window admits now.
    pub(super) fn allowance(&self) -> u64 {
        let in_flight = self.board.in_flight().saturating_sub(self.duplicate_acks * self.mss);
        let allowance = self.cubic.window.max(self.mss).saturating_sub(in_flight);
        if self.may_exceed_window || self.is_probe_due { allowance.max(self.mss) } else { allowance }
    }

    /// Shrinks a window that has not been used for a while. Call it before new data is sent.
    pub(super) fn restart_after_idle(&mut self, now: u64) {
        if self.is_idle() && now - self.last_sent_at > self.rtt.timeout(0) {
            self.cubic.decay((now - self.last_sent_at) / self.rtt.timeout(0), self.mss);
            self.last_sent_at = now;
        }
    }

    pub(super) fn record_sent(&mut self, range: Range<u64>, now: u64) {
        let is_new = range.start == self.next;
        let is_probe = core::mem::take(&mut self.is_probe_due);
        if is_probe || range.start == self.unacked {
            self.timeout_at = Some(now.saturating_add(self.rtt.timeout(self.backoff)));
        }
        if is_new {
            self.next = range.end;
            self.board.record_new(range, now);
        } else {
            if let Some(undo) = self.undo.as_mut()
                && self.recover.is_some()
            {
                undo.unexplained_bytes += range.end - range.start;
            } else if is_probe {
                self.probe_end = Some(range.end);
            }
            self.board.record_retransmission(range, now);
        }
        self.last_sent_at = now;
        self.may_exceed_window = false;
        self.schedule_probe(now);
    }

    fn schedule_probe(&mut self, now: u64) {
        // The receiver may delay the acknowledgement of a single segment.
        let is_single = self.next - self.unacked <= self.mss && self.recover.is_none();
        let time = now.saturating_add(2 * self.rtt.smoothed + if is_single { MIN_TIMEOUT } else { PROBE_MARGIN });
        let may_probe = self.has_sack && !self.is_probing && self.backoff == 0 && self.rtt.smoothed > 0;
        self.probe_at = if may_probe { self.timeout_at.map(|timeout_at| timeout_at.min(time)) } else { None };
    }

    /// Processes an acknowledgement that is not beyond `next`.
    pub(super) fn handle_ack(&mut self, ack: &Ack, now: u64) {
        let previous = self.unacked;
        let mut delivery = Delivery::new(now, self.rtt.min);
        self.unacked = previous.max(ack.up_to);
        self.board.acknowledge(self.unacked, &mut delivery);
        let mut duplicate = None;
        if self.has_sack && ack.blocks[0].is_some() {
            // The first block reports a duplicate if other information covers it (RFC 2883).
            let is_covered = |first: &Range<u64>| {
                first.end <= ack.up_to
                    || ack.blocks[1].as_ref().is_some_and(|it| it.start <= first.start && first.end <= it.end)
            };
            duplicate = ack.blocks[0].clone().filter(is_covered);
            let mut blocks = ack.blocks.clone();
            blocks.sort_unstable_by_key(|block| block.as_ref().map(|block| block.start));
            for block in blocks.into_iter().flatten() {
                self.board.sack(block, &mut delivery);
            }
        }
        if let Some(sample) = delivery.rtt_sample {
            self.rtt.add_sample(sample);
        }
        let has_advanced = self.unacked > previous;
        self.judge_probe(duplicate.is_some() || (ack.is_pure && !has_advanced && ack.blocks[0].is_none()));
        if let Some(block) = duplicate {
            self.handle_duplicate(block);
        }
        if self.recover.is_none() || self.has_timed_out {
            match previous < self.limited_at {
                true => self.cubic.grow(now, delivery.bytes, self.rtt.smoothed, self.mss),
                false if has_advanced => self.cubic.pause(),
                false => {}
            }
        }
        if self.recover.take_if(|end| *end <= self.unacked).is_some() {
            self.has_timed_out = false;
        }
        if has_advanced {
            self.backoff = 0;
            self.duplicate_acks = 0;
            self.timeout_at = (!self.is_idle()).then(|| now.saturating_add(self.rtt.timeout(0)));
        }
        if self.has_sack {
            self.detect_losses(now);
        } else if !self.is_idle() {
            self.count_duplicate_acks(has_advanced, ack.is_pure && ack.up_to == previous);
        }
        if delivery.bytes > 0 || has_advanced {
            self.is_probing = false;
            self.is_probe_due = false;
            self.schedule_probe(now);
        }
    }

    /// Reduces the window if a probe has repaired a loss (RFC 8985, 7.4.2).
    fn judge_probe(&mut self, has_arrived_twice: bool) {
        match self.probe_end {
            Some(end) if self.unacked >= end && has_arrived_twice => self.probe_end = None,
            Some(end) if self.unacked > end => {
                self.probe_end = None;
                self.cubic.reduce(self.mss);
            }
            _ => {}
        }
    }

    fn handle_duplicate(&mut self, block: Range<u64>) {
        let Some(undo) = self.undo.as_mut().filter(|undo| undo.range.contains(&block.start)) else { return };
        undo.unexplained_bytes = undo.unexplained_bytes.saturating_sub(block.end - block.start);
        if undo.unexplained_bytes == 0 {
            self.board.has_seen_reordering |= !self.has_timed_out;
            self.undo_reduction();
        }
        if self.unacked >= self.reordering_round {
            self.reordering_quarters = (self.reordering_quarters + 1).min(u8::MAX.into());
            self.reordering_round = self.next;
            self.reordering_recoveries = REORDERING_PERSISTENCE;
        }
    }

    fn undo_reduction(&mut self) {
        if let Some(undo) = self.undo.take().filter(|undo| undo.cubic.window > self.cubic.window) {
            self.cubic = undo.cubic;
        }
    }

    fn detect_losses(&mut self, now: u64) {
        let is_certain = self.recover.is_some() || self.board.sacked() >= DUPLICATE_THRESHOLD * self.mss;
        let window = match is_certain && !self.board.has_seen_reordering {
            true => 0,
            false => (self.reordering_quarters * self.rtt.min / 4).min(self.rtt.smoothed),
        };
        let lost = self.board.lost();
        self.reordering_at = self.board.detect_losses(now, window);
        if self.board.lost() > lost {
            self.start_recovery();
        }
    }

    fn count_duplicate_acks(&mut self, has_advanced: bool, is_duplicate: bool) {
        self.duplicate_acks =
            (self.duplicate_acks + u64::from(is_duplicate)).min(self.board.in_flight() / self.mss + 3);
        let is_partial = has_advanced && self.recover.is_some() && !self.has_timed_out;
        if is_partial || (self.duplicate_acks == DUPLICATE_THRESHOLD && self.recover.is_none()) {
            self.board.mark_first_lost(self.mss);
            self.start_recovery();
            self.may_exceed_window = self.board.lost() > 0;
        }
    }

    fn start_recovery(&mut self) {
        if self.recover.is_some() {
            return;
        }
        self.undo = Some(Undo { cubic: self.cubic, range: self.unacked..self.next, unexplained_bytes: 0 });
        self.cubic.reduce(self.mss);
        self.recover = Some(self.next);
        self.probe_end = None;
        self.may_exceed_window = true;
        self.reordering_recoveries = self.reordering_recoveries.saturating_sub(1);
        if self.reordering_recoveries == 0 {
            self.reordering_quarters = 1;
        }
    }

    /// Retransmits everything after a loss that was not due to congestion.
    pub(super) fn retransmit_all(&mut self) {
        if self.has_timed_out {
            self.undo_reduction();
        }
        self.board.mark_all_lost();
        self.backoff = 0;
        self.duplicate_acks = 0;
        self.probe_end = None;
        self.is_probing = false;
    }

    /// Leaves only the retransmission timer, and starts it again if it runs.
    pub(super) fn restart_timers(&mut self, now: u64) {
        self.probe_at = None;
        self.reordering_at = None;
        if self.timeout_at.is_some() {
            self.timeout_at = Some(now.saturating_add(self.rtt.timeout(self.backoff)));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<u64> {
        [self.reordering_at, self.probe_at, self.timeout_at].into_iter().flatten().min()
    }

    /// Returns whether the retransmission timer has expired.
    pub(super) fn handle_timeout(&mut self, now: u64) -> bool {
        if self.reordering_at.is_some_and(|time| time <= now) {
            self.detect_losses(now);
        }
        let is_probe = self.probe_at.take_if(|time| *time <= now).is_some();
        let is_timeout = !is_probe && self.timeout_at.is_some_and(|time| time <= now);
        if is_probe {
            self.is_probe_due = true;
            self.is_probing = true;
        } else if is_timeout {
            self.start_recovery();
            self.board.mark_all_lost();
            self.cubic.window = self.mss;
            self.recover = Some(self.next);
            self.has_timed_out = true;
            self.backoff = self.backoff.saturating_add(1);
            self.duplicate_acks = 0;
            self.reordering_at = None;
            self.cubic.pause();
        }
        if is_probe || is_timeout {
            self.timeout_at = Some(now.saturating_add(self.rtt.timeout(self.backoff)));
        }
        is_timeout
    }
}
