//! Which segment a connection sends next.
//!
//! Data is sent as soon as the windows allow, without Nagle's algorithm, and in frames that the host divides.
//!
//! Source: RFC 9293, 3.8.6; RFC 6675, 5; RFC 8985, 7.3.

use crate::net::ip::packet::{ETHERNET_HEADER_LEN, Frame, header_len};
use crate::net::pacer::Pacer;
use crate::net::tcp::connection::{Connection, Phase, WINDOW_SCALE};
use crate::net::tcp::segment::{ACK, FIN, PSH, RST, SYN, Segment, SynOptions};
use core::ops::Range;
use smoltcp::wire::TCP_HEADER_LEN;

const MAX_FRAME_BYTES: usize = u16::MAX as usize;

impl Connection {
    /// Returns the next frame to send. Call it until it returns `None` after every other operation, or soon after it.
    pub(crate) fn poll_transmit(&mut self, now: u64) -> Option<Frame> {
        let is_ack_due = self.receiver.ack_at.is_some_and(|time| time <= now);
        // Segments with data carry no SACK blocks, so that they all have the same room.
        let has_blocks =
            self.recovery.has_sack && (self.receiver.duplicate.is_some() || !self.receiver.blocks.is_empty());
        let segment = match self.phase {
            _ if self.due_reset.is_some() => self.due_reset.take()?,
            Phase::SynSent | Phase::SynReceived if self.is_syn_due => self.syn(now),
            Phase::SynSent => return None,
            Phase::Closed if self.time_wait.is_some() && self.receiver.ack_at.is_some() => self.pure_ack(),
            Phase::Closed => return None,
            _ if is_ack_due && has_blocks => self.pure_ack(),
            Phase::Open => match self.next_range(now) {
                Some(range) => return Some(self.data_frame(range, now)),
                None if is_ack_due => self.pure_ack(),
                // An old sequence number makes the peer respond.
                None if core::mem::take(&mut self.is_window_probe_due) => self.acknowledging(self.recovery.unacked - 1),
                None => return None,
            },
            _ if is_ack_due => self.pure_ack(),
            _ => return None,
        };
        self.statistics.segments_out += 1;
        Some(segment.to_frame(&self.header))
    }

    fn segment(&self, offset: u64, flags: u8) -> Segment {
        Segment {
            from_port: self.endpoints.local.1,
            to_port: self.endpoints.remote.1,
            sequence: self.initial_sequence.wrapping_add(offset as u32),
            ack: self.peer_initial_sequence.wrapping_add(self.receiver.next as u32),
            flags,
            ..Segment::default()
        }
    }

    fn acknowledging(&mut self, offset: u64) -> Segment {
        Segment { window: self.receiver.advertise(self.recovery.mss), ..self.segment(offset, ACK) }
    }

    /// Returns the offset for a segment without data, which must be within the peer's window.
    fn acceptable_offset(&self) -> u64 {
        self.recovery.next.min(self.peer_window_end.max(self.recovery.unacked))
    }

    pub(super) fn reset(&self) -> Segment {
        self.segment(self.acceptable_offset(), RST | ACK)
    }

    fn syn(&mut self, now: u64) -> Segment {
        self.syn_sent_at = (self.statistics.segments_out == 0).then_some(now);
        self.is_syn_due = false;
        self.receiver.ack_at = None;
        let is_first = self.phase == Phase::SynSent;
        let options = SynOptions {
            mss: Some(self.own_mss),
            window_scale: (is_first || self.peer_options.window_scale.is_some()).then_some(WINDOW_SCALE),
            has_sack: is_first || self.peer_options.has_sack,
        };
        let flags = if is_first { SYN } else { SYN | ACK };
        Segment { window: self.receiver.initial_window(), options, ..self.segment(0, flags) }
    }

    fn pure_ack(&mut self) -> Segment {
        let mut segment = self.acknowledging(self.acceptable_offset());
        let blocks = self.receiver.duplicate.take().into_iter().chain(self.receiver.blocks.iter().cloned());
        let sequence = |offset: u64| self.peer_initial_sequence.wrapping_add(offset as u32);
        if self.recovery.has_sack {
            for (field, block) in segment.sacks.iter_mut().zip(blocks) {
                *field = Some((sequence(block.start), sequence(block.end)));
            }
        }
        segment
    }

    /// Chooses what to send: lost data, then new data, then a loss probe.
    fn next_range(&mut self, now: u64) -> Option<Range<u64>> {
        self.paced_at = None;
        if self.recovery.next == self.send_end() && self.recovery.board.lost() == 0 && !self.recovery.is_probe_due {
            return None;
        }
        self.paced_at = self.pacer.paused_until(now);
        if self.paced_at.is_some() {
            return None;
        }
        self.recovery.mss = self.mss(now);
        self.recovery.restart_after_idle(now);
        let mss = self.recovery.mss;
        let allowance = self.recovery.allowance();
        let room = (MAX_FRAME_BYTES - ETHERNET_HEADER_LEN - header_len(self.header.to) - TCP_HEADER_LEN) as u64;
        let quantum = self.pacing_rate.map_or(u64::MAX, |rate| Pacer::quantum_bytes(rate).max(mss));
        let max = allowance.min(room).min(quantum) / mss * mss;
        if max == 0 {
            self.recovery.limited_at = self.recovery.next;
            return None;
        }
        let range = self.recovery.board.first_lost(max).or_else(|| self.new_range(max, now));
        if range.is_none() && self.recovery.is_probe_due {
            let probe = self.recovery.board.last_missing(mss);
            self.recovery.is_probe_due = probe.is_some();
            return probe;
        }
        range
    }

    /// Returns up to `max` unsent bytes that the peer's window admits. Starts probing a window that admits none.
    fn new_range(&mut self, max: u64, now: u64) -> Option<Range<u64>> {
        let start = self.recovery.next;
        let mss = self.recovery.mss;
        let unsent = self.data_end.saturating_sub(start);
        let window = self.peer_window_end.saturating_sub(start);
        let len = match unsent.min(window).min(max) {
            len if len == unsent => self.send_end() - start,
            len if len >= mss => len / mss * mss,
            // A small segment is sent only if no acknowledgement will open the window further.
            len if self.recovery.is_idle() => len,
            _ => 0,
        };
        if len > 0 {
            self.retry_at = None;
            self.retries = 0;
        } else if unsent > 0 && self.recovery.is_idle() {
            self.retry_at.get_or_insert(now.saturating_add(self.recovery.rtt.timeout(0)));
        }
        (len > 0).then_some(start..start + len)
    }

    fn data_frame(&mut self, range: Range<u64>, now: u64) -> Frame {
        let mut segment = self.acknowledging(range.start);
        let first = self.data_end - self.queued_bytes() as u64;
        let end = range.end.min(self.data_end);
        segment.flags |= if range.end > self.data_end { FIN } else { 0 };
        segment.flags |= if end == self.data_end && range.start < end { PSH } else { 0 };
        let len = end - range.start;
        if let Some(rate) = self.pacing_rate {
            self.pacer.record_sent(len, rate, now);
        }
        let statistics = &mut self.statistics;
        let count = len.div_ceil(self.recovery.mss);
        statistics.segments_out += count.max(1);
        statistics.data_segments_out += count;
        statistics.bytes_sent += len;
        statistics.data_sent_at = now;
        if range.start < self.recovery.next {
            statistics.retransmitted_segments += count.max(1);
            statistics.bytes_retransmitted += len;
        }
        let payload = self.send_buffer.slices((range.start - first) as usize..(end - first) as usize);
        let frame = segment.to_frame_with(&self.header, payload, self.recovery.mss as usize);
        self.recovery.record_sent(range, now);
        self.is_window_probe_due = false;
        frame
    }
}
