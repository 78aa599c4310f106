//! Checksum and segmentation offload in software: what a NIC or the host's kernel does for a TAP device.
//!
//! Between a switch and its ports, a TCP frame of more than [`MAX_PLAIN_FRAME_BYTES`] is a *large frame*. It stands for
//! several segments and has no checksum; its checksum field holds the payload size of each segment. Only the receiver
//! that needs small frames divides it. All other frames have complete checksums.
//!
//! Source: virtio 1.2, 5.1.6.2; RFC 1071; RFC 9293, 3.1; RFC 8200, 8.1.

use smoltcp::wire::checksum;
use std::ops::Range;

/// The longest frame that is not a large frame: an MTU of 1,500 with an Ethernet header and a VLAN tag.
pub const MAX_PLAIN_FRAME_BYTES: usize = 1518;
/// The offset of the checksum in a TCP header.
pub const TCP_CHECKSUM_OFFSET: usize = 16;
/// Limits the number of frames that one large frame becomes. Linux's least MSS leaves this much after TCP options.
const MIN_SEGMENT_BYTES: usize = 8;
const IP_START: usize = 14;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// IPv6 extension headers with a length field: hop-by-hop options, routing and destination options.
const EXTENSION_HEADERS: [u8; 3] = [0, 43, 60];
const ACK: u8 = 0x10;
const PSH: u8 = 0x08;
/// The TCP flags FIN and PSH, which only the last segment keeps, and CWR, which only the first keeps.
const LAST_FLAGS: u8 = 0x09;
const FIRST_FLAGS: u8 = 0x80;

fn word(frame: &[u8], at: usize) -> Option<u16> {
    frame.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

fn set_word(frame: &mut [u8], at: usize, value: u16) {
    frame[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Makes the IPv4 header, which ends at `header_end`, describe all of `frame`.
fn set_ipv4_length(frame: &mut [u8], header_end: usize) {
    set_word(frame, IP_START + 2, (frame.len() - IP_START) as u16);
    set_word(frame, IP_START + 10, 0);
    set_word(frame, IP_START + 10, !checksum::data(&frame[IP_START..header_end]));
}

/// The position of the payload of an unfragmented IP packet in its frame.
struct Transport {
    is_ipv6: bool,
    protocol: u8,
    /// Within the frame.
    bytes: Range<usize>,
}

impl Transport {
    fn find(frame: &[u8]) -> Option<Self> {
        let (is_ipv6, mut protocol, mut start, end) = match word(frame, 12)? {
            0x0800 if word(frame, IP_START + 6)? & 0x3fff == 0 && frame[IP_START] & 15 >= 5 => {
                let start = IP_START + 4 * usize::from(frame[IP_START] & 15);
                (false, *frame.get(IP_START + 9)?, start, IP_START + usize::from(word(frame, IP_START + 2)?))
            }
            0x86dd => (
                true,
                *frame.get(IP_START + 6)?,
                IP_START + 40,
                IP_START + 40 + usize::from(word(frame, IP_START + 4)?),
            ),
            _ => return None,
        };
        while is_ipv6 && EXTENSION_HEADERS.contains(&protocol) {
            let [next, length] = word(frame, start)?.to_be_bytes();
            protocol = next;
            start = start + 8 + 8 * usize::from(length);
        }
        frame.get(start..end).map(|_| Self { is_ipv6, protocol, bytes: start..end })
    }

    /// Returns the sum of the pseudo-header and the payload.
    fn sum(&self, frame: &[u8]) -> u16 {
        let addresses = if self.is_ipv6 { IP_START + 8..IP_START + 40 } else { IP_START + 12..IP_START + 20 };
        let addresses = checksum::data(&frame[addresses]);
        let payload = checksum::data(&frame[self.bytes.clone()]);
        checksum::combine(&[addresses, self.protocol.into(), self.bytes.len() as u16, payload])
    }
}

/// Returns false for a TCP or UDP packet with a wrong checksum. IP fragments cannot be checked.
#[must_use]
pub fn has_valid_checksum(frame: &[u8]) -> bool {
    Transport::find(frame).is_none_or(|transport| match transport.protocol {
        // RFC 768: zero means that the sender has computed none.
        UDP if !transport.is_ipv6 && word(frame, transport.bytes.start + 6) == Some(0) => true,
        TCP | UDP => transport.sum(frame) == 0xffff,
        _ => true,
    })
}

/// Like [`has_valid_checksum`] for a frame on a switch, where a large TCP frame has no checksum.
#[must_use]
pub fn is_intact_on_switch(frame: &[u8]) -> bool {
    (frame.len() > MAX_PLAIN_FRAME_BYTES && TcpLayout::of(frame).is_some()) || has_valid_checksum(frame)
}

/// The layout of a frame with a TCP segment. Its methods must be given that frame.
#[derive(Clone, Copy, Debug)]
pub struct TcpLayout {
    pub is_ipv6: bool,
    /// The offset of the TCP header in the frame.
    pub header: usize,
    /// The offset of the TCP payload in the frame.
    pub payload: usize,
    end: usize,
}

impl TcpLayout {
    /// Returns `None` unless `frame` holds a complete TCP segment.
    #[must_use]
    pub fn of(frame: &[u8]) -> Option<Self> {
        let Transport { is_ipv6, bytes, .. } = Transport::find(frame).filter(|transport| transport.protocol == TCP)?;
        let header_bytes = 4 * usize::from(frame.get(bytes.start + 12)? >> 4);
        let layout = Self { is_ipv6, header: bytes.start, payload: bytes.start + header_bytes, end: bytes.end };
        (20..=bytes.len()).contains(&header_bytes).then_some(layout)
    }

    fn sequence(self, frame: &[u8]) -> u32 {
        u32::from_be_bytes([4, 5, 6, 7].map(|index| frame[self.header + index]))
    }

    /// Computes the TCP checksum.
    fn fill_checksum(self, frame: &mut [u8]) {
        set_word(frame, self.header + TCP_CHECKSUM_OFFSET, 0);
        let sum = Transport { is_ipv6: self.is_ipv6, protocol: TCP, bytes: self.header..self.end }.sum(frame);
        set_word(frame, self.header + TCP_CHECKSUM_OFFSET, !sum);
    }

    /// Passes complete frames with at most `segment_bytes` of payload each to `emit`, or none if that size is absurd.
    fn divide(self, frame: &[u8], segment_bytes: u16, mut emit: impl FnMut(Vec<u8>)) {
        let size = usize::from(segment_bytes).min(MAX_PLAIN_FRAME_BYTES.saturating_sub(self.payload));
        if size < MIN_SEGMENT_BYTES {
            return;
        }
        let headers = &frame[..self.payload];
        let payload = &frame[self.payload..self.end];
        let sequence = self.sequence(frame);
        for (index, chunk) in payload.chunks(size).enumerate() {
            let mut segment = [headers, chunk].concat();
            let end = segment.len();
            if self.is_ipv6 {
                set_word(&mut segment, IP_START + 4, (end - IP_START - 40) as u16);
            } else {
                let ident = word(frame, IP_START + 4).unwrap_or(0).wrapping_add(index as u16);
                set_word(&mut segment, IP_START + 4, ident);
                set_ipv4_length(&mut segment, self.header);
            }
            segment[self.header + 4..][..4]
                .copy_from_slice(&sequence.wrapping_add((index * size) as u32).to_be_bytes());
            let is_last = (index + 1) * size >= payload.len();
            segment[self.header + 13] &=
                !(if is_last { 0 } else { LAST_FLAGS } | if index == 0 { 0 } else { FIRST_FLAGS });
            Self { end, ..self }.fill_checksum(&mut segment);
            emit(segment);
        }
    }
}

/// Passes a TCP frame without a checksum to `emit` in the form that a switch accepts: as one large frame, or as segments
/// of `segment_bytes` if it is too short for that. Drops any other frame.
pub fn to_large_frame(mut frame: Vec<u8>, segment_bytes: u16, mut emit: impl FnMut(Vec<u8>)) {
    if mark_large_frame(&mut frame, segment_bytes) {
        emit(frame);
    } else if let Some(layout) = TcpLayout::of(&frame) {
        layout.divide(&frame, segment_bytes, emit);
    }
}

/// Makes a TCP frame without a checksum a large frame. Returns false, and changes nothing, for a short or another frame.
pub fn mark_large_frame(frame: &mut [u8], segment_bytes: u16) -> bool {
    if frame.len() <= MAX_PLAIN_FRAME_BYTES {
        return false;
    }
    let Some(layout) = TcpLayout::of(frame) else { return false };
    set_word(frame, layout.header + TCP_CHECKSUM_OFFSET, segment_bytes);
    true
}

/// Returns whether `frame` is a large frame with the flag PSH.
pub(crate) fn is_pushed_large_frame(frame: &[u8]) -> bool {
    frame.len() > MAX_PLAIN_FRAME_BYTES
        && TcpLayout::of(frame).is_some_and(|layout| frame[layout.header + 13] & PSH != 0)
}

/// Passes the segments of a large frame to `emit`, and any other frame unchanged.
pub fn to_plain_frames(frame: &[u8], mut emit: impl FnMut(Vec<u8>)) {
    match TcpLayout::of(frame) {
        Some(layout) if frame.len() > MAX_PLAIN_FRAME_BYTES => {
            layout.divide(frame, word(frame, layout.header + TCP_CHECKSUM_OFFSET).unwrap_or(0), emit)
        }
        _ => emit(frame.to_vec()),
    }
}

/// Joins consecutive IPv4 segments of the gateway's own stack, which have no TCP checksums, into one large frame.
#[derive(Debug, Default)]
pub(crate) struct Coalescer {
    /// Empty if there is none.
    frame: Vec<u8>,
    /// The payload size of the first segment.
    segment_bytes: usize,
}

impl Coalescer {
    /// Starts with `frame`, which may be of any kind. The previous frame must be finished.
    pub(crate) fn start(&mut self, frame: Vec<u8>) {
        self.segment_bytes = TcpLayout::of(&frame).map_or(0, |layout| layout.end - layout.payload);
        self.frame = frame;
    }

    /// Appends the payload of `next` and returns true, if dividing the result would produce `next` again.
    pub(crate) fn append(&mut self, next: &[u8]) -> bool {
        let (Some(old), Some(new)) = (TcpLayout::of(&self.frame), TcpLayout::of(next)) else { return false };
        let old_bytes = old.end - old.payload;
        let new_bytes = new.end - new.payload;
        let tcp = old.header;
        // The addresses and ports; the acknowledgement and header length; the window, the urgent pointer and the options.
        let fixed = [0..IP_START + 2, IP_START + 12..tcp + 4, tcp + 8..tcp + 13, tcp + 14..old.payload];
        let is_next = (1..=self.segment_bytes).contains(&new_bytes)
            && self.segment_bytes >= MIN_SEGMENT_BYTES
            && old_bytes.is_multiple_of(self.segment_bytes)
            && old.end + new_bytes <= usize::from(u16::MAX)
            && fixed.into_iter().all(|range| self.frame.get(range.clone()) == next.get(range))
            && (self.frame[tcp + 13], next[tcp + 13] & !PSH) == (ACK, ACK)
            && new.sequence(next) == old.sequence(&self.frame).wrapping_add(old_bytes as u32);
        if is_next {
            self.frame.extend_from_slice(&next[new.payload..new.end]);
            self.frame[tcp + 13] = next[tcp + 13];
            set_ipv4_length(&mut self.frame, tcp);
        }
        is_next
    }

    /// Passes the frame, if there is one, to `emit` in the form that a switch accepts.
    pub(crate) fn finish(&mut self, mut emit: impl FnMut(Vec<u8>)) {
        let mut frame = std::mem::take(&mut self.frame);
        match TcpLayout::of(&frame) {
            Some(layout) if layout.end - layout.payload > self.segment_bytes => {
                return to_large_frame(frame, self.segment_bytes as u16, emit);
            }
            Some(layout) => layout.fill_checksum(&mut frame),
            None if frame.is_empty() => return,
            None => {}
        }
        emit(frame);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smoltcp::wire::{Ipv4Packet, TcpPacket};

    /// Returns a frame with the flags CWR, ACK, PSH and FIN, whose sequence numbers wrap around.
    fn tcp_frame(is_ipv6: bool, payload: &[u8]) -> Vec<u8> {
        let [high, low] = (payload.len() as u16 + if is_ipv6 { 20 } else { 40 }).to_be_bytes();
        let ip = match is_ipv6 {
            true => [&[0x86, 0xdd, 0x60, 0, 0, 0, high, low, TCP, 64][..], &[0xfd; 32]].concat(),
            false => vec![8, 0, 0x45, 0, high, low, 0xff, 0xff, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2],
        };
        [&[2; 12][..], &ip, &[0, 1, 0, 2, 0xff, 0xff, 0xff, 0, 0, 0, 0, 1, 0x50, 0x99, 1, 0, 0, 0, 0, 0], payload]
            .concat()
    }

    #[test]
    fn segments_are_complete_and_add_up_to_the_large_frame() {
        for (is_ipv6, bytes, size) in [(false, 60_001, 1460), (true, 2880, 1440), (false, 1000, 536)] {
            let payload = Vec::from_iter((0..bytes).map(|n| (n % 251) as u8));
            let mut frames = Vec::new();
            to_large_frame(tcp_frame(is_ipv6, &payload), size, |frame| {
                to_plain_frames(&frame, |frame| frames.push(frame))
            });
            assert_eq!(frames.len(), payload.len().div_ceil(size.into()));
            for (index, (frame, expected)) in frames.iter().zip(payload.chunks(size.into())).enumerate() {
                let segment = TcpPacket::new_checked(&frame[if is_ipv6 { 54 } else { 34 }..]).unwrap();
                assert_eq!(
                    (segment.payload(), segment.seq_number().0),
                    (expected, index as i32 * i32::from(size) - 256)
                );
                let is_last = index + 1 == frames.len();
                assert_eq!([segment.cwr(), segment.psh(), segment.fin()], [index == 0, is_last, is_last]);
                if !is_ipv6 {
                    let ip = Ipv4Packet::new_checked(&frame[14..]).unwrap();
                    assert!(
                        ip.verify_checksum() && segment.verify_checksum(&ip.src_addr().into(), &ip.dst_addr().into())
                    );
                }
                let mut damaged = frame.clone();
                damaged[frame.len() - 1] ^= 1;
                assert!(TcpLayout::of(frame).is_some() && has_valid_checksum(frame) && !has_valid_checksum(&damaged));
            }
        }
    }

    #[test]
    fn joined_segments_divide_into_the_same_stream() {
        let payload = Vec::from_iter((0..60_000).map(|n| (n % 251) as u8));
        let mut segments = Vec::new();
        let mut frame = tcp_frame(false, &payload);
        frame[47] = 0x18;
        TcpLayout::of(&frame).unwrap().divide(&frame, 1460, |segment| segments.push(segment));
        for segment in segments.iter_mut() {
            set_word(segment, 50, 0);
        }
        let mut coalescer = Coalescer::default();
        coalescer.start(segments[0].clone());
        assert!(!coalescer.append(&segments[2]), "a gap ends the frame");
        assert!(segments[1..].iter().all(|segment| coalescer.append(segment)));
        let mut divided = Vec::new();
        coalescer.finish(|large| {
            assert!(
                is_intact_on_switch(&large) && !has_valid_checksum(&large),
                "a TAP device must verify large frames"
            );
            to_plain_frames(&large, |segment| divided.push(segment));
        });
        assert!(divided.iter().all(|segment| has_valid_checksum(segment)));
        for segment in divided.iter_mut() {
            set_word(segment, 50, 0);
        }
        assert_eq!(divided, segments);
    }

    #[test]
    fn truncated_frames_and_absurd_sizes_are_dropped() {
        for frame in [false, true].map(|is_ipv6| tcp_frame(is_ipv6, &[7; 100])) {
            to_large_frame(frame.clone(), 0, |_| panic!("a segment has no payload"));
            for length in 0..frame.len() {
                to_large_frame(frame[..length].to_vec(), 50, |_| panic!("{length} bytes are not a segment"));
            }
        }
    }
}
