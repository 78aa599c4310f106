//! The state of one connection, the application's operations on it, and its timers.
//!
//! Source: RFC 9293, 3.3 and 3.10; RFC 5927 for ICMP errors.

use crate::abi::Errno;
use crate::net::ip::SECOND;
use crate::net::ip::icmp::Problem;
use crate::net::ip::packet::{Header, TCP, header_len};
use crate::net::ip::routes::Routes;
use crate::net::pacer::Pacer;
use crate::net::tcp::Endpoints;
use crate::net::tcp::buffer::Buffer;
use crate::net::tcp::liveness::{KeepAlive, Liveness, Verdict};
use crate::net::tcp::path_mtu::PathMtu;
use crate::net::tcp::receiver::Receiver;
use crate::net::tcp::recovery::Recovery;
use crate::net::tcp::segment::{ACK, Segment, SynOptions};
use crate::net::tcp::sequence::check_cookie;
use crate::net::tcp::time_wait::TimeWait;
use crate::random::KeyedHash;
use alloc::collections::VecDeque;
use core::num::NonZeroU64;
use serde::{Deserialize, Serialize};
use smoltcp::wire::TCP_HEADER_LEN;

/// Enough for the largest buffer.
pub(super) const WINDOW_SCALE: u8 = 7;
/// A peer's smaller MSS would multiply the work for each byte.
const MIN_MSS: u16 = 88;
const MAX_SYN_ACK_RETRIES: u8 = 5;
/// A timer that fires later than this shows that the machine was paused.
const MAX_TIMER_DELAY: u64 = SECOND;

/// The socket options that affect a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) keep_alive: Option<KeepAlive>,
    pub(crate) user_timeout_ns: Option<u64>,
    pub(crate) send_buffer_bytes: Option<usize>,
    pub(crate) receive_buffer_bytes: Option<usize>,
    pub(crate) max_segment_bytes: Option<u16>,
    /// In bytes a second.
    pub(crate) pacing_rate: Option<NonZeroU64>,
    pub(crate) syn_retries: u8,
    pub(crate) hop_limit: u8,
    pub(crate) traffic_class: u8,
}

/// The states from ESTABLISHED to LAST-ACK are all `Open`, and differ in which FINs were sent and acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Phase {
    SynSent,
    SynReceived,
    Open,
    Closed,
}

/// Counters for `TCP_INFO`.
#[derive(Default, Debug, Serialize, Deserialize)]
pub(super) struct Statistics {
    pub(super) segments_in: u64,
    pub(super) segments_out: u64,
    pub(super) data_segments_in: u64,
    pub(super) data_segments_out: u64,
    pub(super) retransmitted_segments: u64,
    pub(super) bytes_sent: u64,
    pub(super) bytes_retransmitted: u64,
    pub(super) data_sent_at: u64,
    pub(super) data_received_at: u64,
}

/// Positions are offsets from the initial sequence numbers: the SYN has offset 0, and no offset wraps.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Connection {
    pub(crate) endpoints: Endpoints,
    pub(crate) phase: Phase,
    /// Why the connection has closed. The caller takes it.
    pub(crate) error: Option<Errno>,
    /// What must be remembered of the closed connection. The caller takes it.
    pub(crate) time_wait: Option<TimeWait>,
    /// The last ICMP error. It explains a later timeout.
    pub(super) soft_error: Option<Errno>,
    pub(super) header: Header,
    pub(super) initial_sequence: u32,
    pub(super) peer_initial_sequence: u32,
    pub(super) peer_options: SynOptions,
    /// The MSS that this side announces.
    pub(super) own_mss: u16,
    pub(super) path_mtu: PathMtu,
    /// The unacknowledged and the unsent bytes, which end at the offset `data_end`.
    pub(super) send_buffer: Buffer,
    pub(super) data_end: u64,
    /// A FIN follows the data.
    pub(super) is_shut_down: bool,
    /// The peer has closed first, so that TIME-WAIT is its part.
    pub(super) is_passive_close: bool,
    /// The right edge of the peer's window, the offset of the segment that set it (SND.WL1), and its largest size.
    pub(super) peer_window_end: u64,
    pub(super) peer_window_offset: u64,
    pub(super) max_peer_window: u64,
    pub(super) recovery: Recovery,
    pub(super) receiver: Receiver,
    pub(super) liveness: Liveness,
    pub(super) pacing_rate: Option<NonZeroU64>,
    pub(super) pacer: Pacer,
    /// When the data that the pacer holds back is due.
    pub(super) paced_at: Option<u64>,
    /// When the SYN or the next probe of a closed window is due, and how many were sent.
    pub(super) retry_at: Option<u64>,
    pub(super) retries: u8,
    pub(super) syn_retries: u8,
    /// When the SYN was sent, unless it was repeated.
    pub(super) syn_sent_at: Option<u64>,
    pub(super) is_syn_due: bool,
    pub(super) is_window_probe_due: bool,
    pub(super) due_reset: Option<Segment>,
    pub(super) next_challenge_at: u64,
    pub(super) statistics: Statistics,
}

impl Connection {
    /// Starts an active open.
    pub(crate) fn new(
        endpoints: Endpoints,
        initial_sequence: u32,
        settings: &Settings,
        routes: &Routes,
        now: u64,
    ) -> Self {
        let to = endpoints.remote.0;
        let link_mss = (routes.link_mtu(to) - header_len(to) - TCP_HEADER_LEN) as u16;
        let own_mss = settings.max_segment_bytes.map_or(link_mss, |mss| mss.clamp(MIN_MSS, link_mss));
        let mut connection = Self {
            endpoints,
            phase: Phase::SynSent,
            error: None,
            time_wait: None,
            soft_error: None,
            header: Header::new(endpoints.local.0, to, TCP),
            initial_sequence,
            peer_initial_sequence: 0,
            peer_options: SynOptions::default(),
            own_mss,
            path_mtu: PathMtu::new(routes.link_mtu(to), routes.path_mtu(to, now), now),
            send_buffer: Buffer::default(),
            data_end: 1,
            is_shut_down: false,
            is_passive_close: false,
            peer_window_end: 1,
            peer_window_offset: 0,
            max_peer_window: 0,
            recovery: Recovery::new(own_mss.into(), false, now),
            receiver: Receiver::default(),
            liveness: Liveness::default(),
            pacing_rate: None,
            pacer: Pacer::default(),
            paced_at: None,
            retry_at: Some(now.saturating_add(SECOND)),
            retries: 0,
            syn_retries: 0,
            syn_sent_at: None,
            is_syn_due: true,
            is_window_probe_due: false,
            due_reset: None,
            next_challenge_at: 0,
            statistics: Statistics { data_sent_at: now, data_received_at: now, ..Statistics::default() },
        };
        connection.configure(settings);
        connection.liveness.record_segment(now);
        connection.liveness.record_progress(now, false, true);
        connection
    }

    /// Turns a new connection into a passive open for this SYN.
    pub(crate) fn accept(&mut self, syn: &Segment, now: u64) {
        self.receive_syn(syn, now);
        self.phase = Phase::SynReceived;
        self.syn_retries = MAX_SYN_ACK_RETRIES;
    }

    /// Continues a passive open with a cookie as its sequence number, if `segment` acknowledges one. The peer has then
    /// repeated its SYN, and has taken the response to an earlier one, for which the listener kept no state.
    pub(crate) fn adopt_cookie(&mut self, secret: &KeyedHash, segment: &Segment, now: u64) {
        let first = Segment { sequence: self.peer_initial_sequence.wrapping_add(1), ..*segment };
        if self.phase == Phase::SynReceived
            && segment.has(ACK)
            && check_cookie(secret, &self.endpoints, &first, now).is_some()
        {
            self.initial_sequence = segment.ack.wrapping_sub(1);
        }
    }

    pub(super) fn receive_syn(&mut self, syn: &Segment, now: u64) {
        self.peer_initial_sequence = syn.sequence;
        self.peer_options = syn.options;
        self.peer_window_end = 1 + u64::from(syn.window);
        self.max_peer_window = syn.window.into();
        self.receiver.start(syn.options.window_scale.map_or(0, |_| WINDOW_SCALE));
        self.recovery = Recovery::new(self.mss(now), syn.options.has_sack, now);
    }

    /// Returns the payload of a full segment, in bytes.
    pub(super) fn mss(&self, now: u64) -> u64 {
        let to = self.header.to;
        let peer_mss = self.peer_options.mss.unwrap_or(if to.is_v4() { 536 } else { 1220 }).max(MIN_MSS);
        (self.path_mtu.get(now) - header_len(to) - TCP_HEADER_LEN).min(peer_mss.min(self.own_mss).into()) as u64
    }

    pub(crate) fn configure(&mut self, settings: &Settings) {
        self.liveness.keep_alive = settings.keep_alive;
        self.liveness.user_timeout_ns = settings.user_timeout_ns;
        self.send_buffer.fixed_limit = settings.send_buffer_bytes;
        self.receiver.buffer.fixed_limit = settings.receive_buffer_bytes;
        // The two low bits belong to ECN, which is not negotiated.
        self.header.hop_limit = settings.hop_limit;
        self.header.traffic_class = settings.traffic_class & !3;
        self.syn_retries = settings.syn_retries;
        if self.pacing_rate != settings.pacing_rate {
            self.pacing_rate = settings.pacing_rate;
            self.pacer = Pacer::default();
        }
    }

    /// Returns the bytes that the connection has allocated.
    pub(crate) fn memory(&self) -> usize {
        self.send_buffer.bytes.capacity() + self.receiver.buffer.bytes.capacity() + self.recovery.board.memory()
    }

    /// Stops or resumes the growth of the buffers.
    pub(crate) fn set_memory_short(&mut self, is_short: bool) {
        self.send_buffer.is_memory_short = is_short;
        self.receiver.buffer.is_memory_short = is_short;
    }

    pub(crate) fn has_out_of_order_data(&self) -> bool {
        !self.receiver.blocks.is_empty()
    }

    /// Returns how many bytes of the receive buffer have not arrived yet.
    pub(crate) fn gap_bytes(&self) -> usize {
        let out_of_order: u64 = self.receiver.blocks.iter().map(|block| block.end - block.start).sum();
        self.receiver.buffer.bytes.len().saturating_sub(self.receiver.readable + out_of_order as usize)
    }

    /// Frees the data beyond a gap, which the peer must then send again (RFC 2018, 8).
    pub(crate) fn discard_out_of_order_data(&mut self) {
        self.receiver.blocks.clear();
        self.receiver.buffer.bytes.truncate(self.receiver.readable);
        self.receiver.buffer.bytes.shrink_to_fit();
    }

    pub(crate) fn readable_bytes(&self) -> usize {
        self.receiver.readable
    }

    /// Returns the bytes that the peer has not acknowledged.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.send_buffer.bytes.len()
    }

    pub(crate) fn send_space(&self) -> usize {
        self.send_buffer.limit().saturating_sub(self.queued_bytes())
    }

    /// As on Linux, a third of the buffer must be free, so that a writer wakes for large writes.
    pub(crate) fn is_writable(&self) -> bool {
        self.send_space() > self.queued_bytes() / 2
    }

    pub(crate) fn is_send_closed(&self) -> bool {
        self.is_shut_down || self.phase == Phase::Closed
    }

    pub(crate) fn is_receive_closed(&self) -> bool {
        self.receiver.has_fin || self.phase == Phase::Closed
    }

    /// Returns whether more data can arrive without a read. Beyond half the buffer, the window may be closed.
    pub(crate) fn can_receive_more(&self) -> bool {
        !self.is_receive_closed() && self.receiver.readable < self.receiver.buffer.limit() / 2
    }

    pub(crate) fn peek(&self, max: usize) -> VecDeque<u8> {
        self.receiver.peek(max)
    }

    pub(crate) fn read(&mut self, max: usize, now: u64) -> VecDeque<u8> {
        self.receiver.read(max, self.recovery.mss, now)
    }

    /// Queues as many bytes as fit, and returns their number. The sending direction must be open.
    pub(crate) fn write(&mut self, bytes: &[u8], now: u64) -> usize {
        let len = bytes.len().min(self.send_space());
        self.send_buffer.bytes.extend(&bytes[..len]);
        self.data_end += len as u64;
        self.record_progress(now, false);
        len
    }

    pub(crate) fn shut_down(&mut self, now: u64) {
        self.is_shut_down = true;
        self.record_progress(now, false);
    }

    /// Closes the connection for an application that will not read again. As on Linux, unread data causes a reset.
    pub(crate) fn close(&mut self, now: u64) {
        if self.phase != Phase::Open || self.receiver.readable > 0 {
            return self.abort();
        }
        self.liveness.is_orphan = true;
        self.is_shut_down = true;
        self.record_progress(now, true);
    }

    pub(crate) fn abort(&mut self) {
        if matches!(self.phase, Phase::SynReceived | Phase::Open) {
            self.due_reset = Some(self.reset());
        }
        self.finish(None);
    }

    pub(super) fn finish(&mut self, error: Option<Errno>) {
        self.phase = Phase::Closed;
        self.error = error;
        self.send_buffer.discard(self.queued_bytes());
    }

    /// Returns the offset after the data and the FIN.
    pub(super) fn send_end(&self) -> u64 {
        self.data_end + u64::from(self.is_shut_down)
    }

    pub(super) fn record_progress(&mut self, now: u64, has_advanced: bool) {
        self.liveness.record_progress(now, has_advanced, self.recovery.unacked < self.send_end());
    }

    /// Returns whether the peer may be waiting for an acknowledgement that is being delayed.
    pub(crate) fn has_urgent_ack(&self) -> bool {
        self.receiver.is_ack_urgent && self.phase == Phase::Open
    }

    /// Makes an acknowledgement due. A peer that has lost the connection responds with a reset.
    pub(crate) fn acknowledge(&mut self, now: u64) {
        self.receiver.acknowledge_by(now);
    }

    /// Repeats everything that may have been lost with the previous attachment to the network.
    pub(crate) fn handle_link_up(&mut self, now: u64) {
        self.skip_pause(now);
        self.is_syn_due = matches!(self.phase, Phase::SynSent | Phase::SynReceived);
        self.is_window_probe_due = self.phase == Phase::Open && self.retry_at.is_some();
        self.liveness.probes = 0;
        self.path_mtu.forget_guess();
        self.recovery.retransmit_all();
        // The retransmission may have to wait for those of other connections.
        self.recovery.restart_timers(now);
        self.acknowledge(now);
    }

    /// Processes an error about the segment with this sequence number. Returns whether that segment is in flight.
    pub(crate) fn handle_problem(&mut self, problem: Problem, sequence: u32, now: u64) -> bool {
        let offset = super::unwrap(sequence, self.initial_sequence, self.recovery.unacked);
        let first = if self.phase == Phase::Open { self.recovery.unacked } else { 0 };
        if self.phase == Phase::Closed || !offset.is_some_and(|offset| (first..=self.recovery.next).contains(&offset)) {
            return false;
        }
        match problem {
            Problem::TooBig(mtu) if self.path_mtu.report(mtu, now) => self.recovery.retransmit_all(),
            Problem::TooBig(_) => {}
            Problem::Hard(errno) | Problem::Soft(errno) if self.phase == Phase::Open => self.soft_error = Some(errno),
            Problem::Hard(errno) | Problem::Soft(errno) => self.finish(Some(errno)),
        }
        true
    }

    pub(crate) fn poll_timeout(&self) -> Option<u64> {
        let ack_at = if self.phase == Phase::Open { self.receiver.ack_at } else { None };
        let timers = [ack_at, self.retry_at, self.paced_at, self.recovery.poll_timeout(), self.liveness.poll_timeout()];
        if self.phase != Phase::Closed { timers.into_iter().flatten().min() } else { None }
    }

    /// An overdue timer shows that the workload has not run, which must not count against the peer.
    fn skip_pause(&mut self, now: u64) {
        let delay = self.poll_timeout().map_or(0, |time| now.saturating_sub(time));
        if delay > MAX_TIMER_DELAY && (self.retry_at.is_some() || !self.recovery.is_idle()) {
            self.liveness.skip(delay, now);
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: u64) {
        if self.poll_timeout().is_none_or(|time| now < time) {
            return;
        }
        self.skip_pause(now);
        let is_retry_due = self.retry_at.is_some_and(|time| time <= now);
        let verdict = match self.phase != Phase::Open && is_retry_due && self.retries >= self.syn_retries {
            true => Some(Verdict::GiveUp),
            false => self.liveness.handle_timeout(now),
        };
        if let Some(Verdict::GiveUp) = verdict {
            self.due_reset = (self.phase == Phase::Open).then(|| self.reset());
            return self.finish(Some(self.soft_error.unwrap_or(Errno::ETIMEDOUT)));
        }
        if is_retry_due {
            self.retries = self.retries.saturating_add(1);
            self.retry_at = Some(now.saturating_add(self.recovery.rtt.timeout(self.retries)));
            self.is_syn_due = self.phase != Phase::Open;
        }
        self.is_window_probe_due |= self.phase == Phase::Open && (is_retry_due || verdict.is_some());
        if self.recovery.handle_timeout(now) {
            let payload = (self.recovery.next - self.recovery.unacked).min(self.recovery.mss) as usize;
            let packet_bytes = header_len(self.header.to) + TCP_HEADER_LEN + payload;
            self.path_mtu.suspect_black_hole(self.header.to, self.recovery.backoff, packet_bytes, now);
        }
    }
}
