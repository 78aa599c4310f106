//! How a connection processes an incoming segment.
//!
//! Source: RFC 9293, 3.10.7; RFC 5961.

use crate::abi::Errno;
use crate::net::ip::MILLISECOND;
use crate::net::tcp::connection::{Connection, Phase};
use crate::net::tcp::recovery::Ack;
use crate::net::tcp::segment::{ACK, FIN, RST, SYN, Segment};
use crate::net::tcp::time_wait::TimeWait;
use crate::net::tcp::unwrap;

/// The limit is for each connection, because a shared one would reveal connections to other hosts.
const CHALLENGE_INTERVAL: u64 = 500 * MILLISECOND;
/// The send buffer holds a window in flight, one more for a recovery, and what a writer needs to wake.
const WINDOWS_PER_SEND_BUFFER: u64 = 3;

impl Connection {
    pub(crate) fn handle_segment(&mut self, segment: &Segment, payload: &[u8], now: u64) {
        self.statistics.segments_in += 1;
        let acks_syn = segment.has(ACK) && segment.ack == self.initial_sequence.wrapping_add(1);
        let is_repeated_syn = segment.flags & (SYN | RST) == SYN && segment.sequence == self.peer_initial_sequence;
        match self.phase {
            Phase::Closed => {}
            Phase::SynSent if segment.has(ACK) && !acks_syn => self.due_reset = segment.reset(payload.len()),
            Phase::SynSent if segment.has(RST) && acks_syn => self.finish(Some(Errno::ECONNREFUSED)),
            Phase::SynSent if segment.has(RST) || !segment.has(SYN) => {}
            Phase::SynSent if !acks_syn => {
                // Both sides have opened the connection at once.
                self.receive_syn(segment, now);
                self.phase = Phase::SynReceived;
                self.is_syn_due = true;
            }
            Phase::SynReceived if is_repeated_syn && !acks_syn => self.is_syn_due = true,
            Phase::SynSent | Phase::SynReceived if self.phase == Phase::SynSent || is_repeated_syn => {
                self.receive_syn(segment, now);
                self.establish(now);
                self.acknowledge(now);
            }
            _ => self.handle_synchronized(segment, payload, acks_syn, now),
        }
    }

    fn establish(&mut self, now: u64) {
        self.phase = Phase::Open;
        self.retry_at = None;
        self.retries = 0;
        self.is_syn_due = false;
        if let Some(time) = self.syn_sent_at {
            self.recovery.rtt.add_sample(now - time);
        }
        self.liveness.record_segment(now);
        self.record_progress(now, true);
    }

    /// Responds to a segment that may be forged with an acknowledgement, which only the real peer sees.
    fn challenge(&mut self, now: u64) {
        if now >= self.next_challenge_at {
            self.next_challenge_at = now.saturating_add(CHALLENGE_INTERVAL);
            self.acknowledge(now);
        }
    }

    fn handle_synchronized(&mut self, segment: &Segment, payload: &[u8], acks_syn: bool, now: u64) {
        let next = self.receiver.next;
        let len = payload.len() as u64 + u64::from(segment.has(FIN));
        let offset = unwrap(segment.sequence, self.peer_initial_sequence, next);
        let in_window = offset.filter(|&start| start + len >= next && start <= self.receiver.window_end);
        if segment.has(RST) {
            // A peer that resets after its FIN may use the FIN's number.
            if offset == Some(next) || (self.receiver.has_fin && offset == Some(next - 1)) {
                self.handle_reset();
            } else if in_window.is_some() {
                self.challenge(now);
            }
            return;
        }
        let start = if segment.has(SYN) { None } else { in_window };
        let Some(start) = start else {
            if len == 0 || segment.has(SYN) {
                return self.challenge(now);
            }
            self.receiver.duplicate = offset.map(|start| start..start + len).filter(|range| range.end <= next);
            return self.acknowledge(now);
        };
        if !segment.has(ACK) {
            return;
        }
        if self.phase == Phase::SynReceived {
            if !acks_syn {
                self.due_reset = segment.reset(payload.len());
                return;
            }
            self.establish(now);
        }
        let acceptable = self.recovery.unacked.saturating_sub(self.max_peer_window)..=self.recovery.next;
        let Some(up_to) = self.own_offset(segment.ack).filter(|offset| acceptable.contains(offset)) else {
            return self.challenge(now);
        };
        self.liveness.record_segment(now);
        self.handle_ack(segment, start, up_to, len == 0, now);
        if len > 0 {
            self.statistics.data_segments_in += (payload.len() as u64).div_ceil(self.recovery.mss);
            self.statistics.data_received_at = if payload.is_empty() { self.statistics.data_received_at } else { now };
            self.receiver.receive(start, payload, segment.has(FIN), self.recovery.mss, now);
            self.is_passive_close |= self.receiver.has_fin && self.recovery.next <= self.data_end;
        }
        if self.liveness.is_orphan && self.receiver.readable > 0 {
            self.abort();
        } else if self.receiver.has_fin && self.recovery.unacked > self.data_end {
            self.finish_orderly();
        }
    }

    fn own_offset(&self, sequence: u32) -> Option<u64> {
        unwrap(sequence, self.initial_sequence, self.recovery.unacked)
    }

    fn handle_reset(&mut self) {
        self.finish(match (self.phase, self.receiver.has_fin, self.is_shut_down) {
            (Phase::SynReceived, ..) => Some(Errno::ECONNREFUSED),
            (_, true, false) => Some(Errno::EPIPE),
            _ => Some(Errno::ECONNRESET),
        });
    }

    fn handle_ack(&mut self, segment: &Segment, start: u64, up_to: u64, is_empty: bool, now: u64) {
        let previous = self.recovery.unacked;
        let previous_window_end = self.peer_window_end;
        let window = u64::from(segment.window) << self.peer_options.window_scale.unwrap_or(0);
        let is_newer = start > self.peer_window_offset || up_to + window > self.peer_window_end;
        if up_to > previous || (up_to == previous && start >= self.peer_window_offset && is_newer) {
            self.peer_window_end = up_to + window;
            self.peer_window_offset = start;
            self.max_peer_window = self.max_peer_window.max(window);
        }
        let blocks = segment.sacks.map(|block| {
            let (start, end) = block?;
            Some(self.own_offset(start)?..self.own_offset(end)?)
                .filter(|it| !it.is_empty() && it.end <= self.recovery.next)
        });
        let is_pure = is_empty && self.peer_window_end == previous_window_end;
        self.recovery.handle_ack(&Ack { up_to, blocks, is_pure }, now);
        if up_to > previous {
            self.send_buffer.discard((up_to.min(self.data_end) - previous) as usize);
            self.send_buffer.raise_limit((WINDOWS_PER_SEND_BUFFER * self.recovery.cubic.window) as usize);
            self.soft_error = None;
            self.record_progress(now, true);
        }
        // A peer that has closed its window has dropped what was beyond it.
        if previous_window_end <= previous && self.peer_window_end > up_to && self.recovery.backoff > 0 {
            self.recovery.retransmit_all();
        }
    }

    /// Closes the connection after both FINs.
    fn finish_orderly(&mut self) {
        self.finish(None);
        self.time_wait = (!self.is_passive_close).then(|| TimeWait {
            sequence: self.initial_sequence.wrapping_add(self.recovery.next as u32),
            ack: self.peer_initial_sequence.wrapping_add(self.receiver.next as u32),
        });
    }
}
