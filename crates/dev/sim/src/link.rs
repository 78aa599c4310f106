//! One direction of a link between two hosts, modeled as a TCP byte stream. Data arrives in order, possibly
//! late, or the connection closes. Corruption passes through for the codec to detect. Link faults persist
//! across reconnections.
//!
//! Messages are encoded with the production codec and delivered in chunks. Segment loss appears as delay.
//! Heartbeats are dropped or duplicated before they enter the stream, because the protocol does not rely on
//! TCP to prevent that.
//!
//! See [`crate::links`] for the topology and the endpoints.

use crate::random::Rng;
use pollux_codec::frame::FrameDecoder;
use pollux_protocol::Message;

/// Segment size on a throttled link.
const SEGMENT_BYTES: usize = 512;
/// Maximum TCP retransmission delay after a cut ends.
const MAX_RETRANSMIT_NS: u64 = 120_000_000;

/// A fault that loses the frames of larger messages. TCP delivers nothing that follows them either.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameLimit {
    pub(crate) max_bytes: u64,
    pub(crate) until_ns: u64,
}

/// One direction of a link.
#[derive(Debug)]
pub(crate) struct Pipe {
    /// Sequence number of the connection; 0 before the first one.
    pub(crate) connection_id: u64,
    /// The sender can still send.
    pub(crate) sender_open: bool,
    /// The receiver is still reading.
    pub(crate) receiver_open: bool,
    /// Time at which the sender lost power. Data still in flight then is lost.
    pub(crate) lost_from_ns: Option<u64>,
    pub(crate) cut_until_ns: u64,
    pub(crate) frame_limit: Option<FrameLimit>,
    pub(crate) slow_until_ns: u64,
    pub(crate) extra_latency_ns: u64,
    pub(crate) throttled_until_ns: u64,
    pub(crate) bytes_per_s: u64,
    pub(crate) lose_heartbeats_until_ns: u64,
    pub(crate) duplicate_until_ns: u64,
    pub(crate) corrupt_next: bool,
    /// The next message with log records is lost.
    pub(crate) lose_records: bool,
    /// Log records were lost on this connection.
    pub(crate) has_gap: bool,
    /// The receiver's frame decoder.
    pub(crate) decoder: FrameDecoder,
    /// Time at which a throttled link finishes sending its backlog.
    drained_at_ns: u64,
    last_arrival_ns: u64,
    delay_ns: (u64, u64),
    random: Rng,
}

/// Arrival time and data.
pub(crate) type Chunk = (u64, Vec<u8>);

impl Pipe {
    /// Creates an unconnected pipe.
    pub(crate) fn new(delay_ns: (u64, u64), random: Rng) -> Self {
        Self {
            connection_id: 0,
            sender_open: false,
            receiver_open: false,
            lost_from_ns: None,
            cut_until_ns: 0,
            frame_limit: None,
            slow_until_ns: 0,
            extra_latency_ns: 0,
            throttled_until_ns: 0,
            bytes_per_s: 0,
            drained_at_ns: 0,
            lose_heartbeats_until_ns: 0,
            duplicate_until_ns: 0,
            corrupt_next: false,
            lose_records: false,
            has_gap: false,
            decoder: FrameDecoder::new(),
            last_arrival_ns: 0,
            delay_ns,
            random,
        }
    }

    /// Opens a new connection.
    pub(crate) fn connect(&mut self, random: Rng) {
        self.connection_id += 1;
        self.sender_open = true;
        self.receiver_open = true;
        self.has_gap = false;
        self.lost_from_ns = None;
        self.decoder = FrameDecoder::new();
        self.random = random;
    }

    /// Returns how many copies of `message` to send: 0, 1 or 2.
    pub(crate) fn copies_to_send(&mut self, now_ns: u64, message: &Message) -> usize {
        let is_heartbeat = matches!(message, Message::Heartbeat { .. } | Message::Ack { .. });
        if self.lose_records && matches!(message, Message::Records { .. }) {
            self.lose_records = false;
            self.has_gap = true;
            0
        } else if !self.sender_open || (is_heartbeat && now_ns < self.lose_heartbeats_until_ns) {
            0
        } else {
            1 + usize::from(now_ns < self.duplicate_until_ns)
        }
    }

    /// Sends `bytes` and returns the chunks in which they arrive.
    pub(crate) fn send(&mut self, now_ns: u64, mut bytes: Vec<u8>) -> Vec<Chunk> {
        if std::mem::take(&mut self.corrupt_next) {
            let bit = self.random.below(bytes.len() as u64 * 8) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        if let Some(limit) = self.frame_limit.filter(|limit| bytes.len() as u64 > limit.max_bytes) {
            self.cut_until_ns = self.cut_until_ns.max(limit.until_ns);
        }
        if now_ns < self.throttled_until_ns.max(self.drained_at_ns) && self.bytes_per_s > 0 {
            return self.send_throttled(now_ns, &bytes);
        }
        let mut chunks = Vec::new();
        if self.random.chance(100) {
            let rest = bytes.split_off(self.random.below(bytes.len() as u64) as usize);
            chunks.push((self.arrival_ns(now_ns), bytes));
            bytes = rest;
        }
        chunks.push((self.arrival_ns(now_ns), bytes));
        chunks
    }

    /// Sends `bytes` over a link with limited bandwidth.
    fn send_throttled(&mut self, now_ns: u64, bytes: &[u8]) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        for segment in bytes.chunks(SEGMENT_BYTES) {
            let duration_ns = segment.len() as u64 * 1_000_000_000 / self.bytes_per_s;
            self.drained_at_ns = self.drained_at_ns.max(now_ns) + duration_ns;
            chunks.push((self.arrival_ns(self.drained_at_ns), segment.to_vec()));
        }
        chunks
    }

    /// Returns the arrival time of data sent now, which is later than all earlier data.
    pub(crate) fn arrival_ns(&mut self, now_ns: u64) -> u64 {
        let mut at = now_ns + self.random.between(self.delay_ns.0, self.delay_ns.1);
        if now_ns < self.slow_until_ns {
            at += self.extra_latency_ns;
        }
        if at < self.cut_until_ns {
            at = self.cut_until_ns + self.random.log_between(1_000, MAX_RETRANSMIT_NS);
        }
        self.last_arrival_ns = at.max(self.last_arrival_ns + 1);
        self.last_arrival_ns
    }
}
