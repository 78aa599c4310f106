//! TCP segments on the wire.
//!
//! Source: RFC 9293, 3.1; RFC 7323, 2; RFC 2018.

use crate::net::ip::packet::{Frame, Header};
use serde::{Deserialize, Serialize};
use smoltcp::wire::{TCP_HEADER_LEN, TcpOption, TcpPacket};

pub(crate) const FIN: u8 = 1;
pub(crate) const SYN: u8 = 2;
pub(crate) const RST: u8 = 4;
pub(super) const PSH: u8 = 8;
pub(crate) const ACK: u8 = 16;

const FLAGS_OFFSET: usize = 13;
const CHECKSUM_OFFSET: usize = 16;
const MAX_WINDOW_SCALE: u8 = 14;
pub(super) const MAX_SACK_BLOCKS: usize = 3;

/// The options of a SYN.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct SynOptions {
    pub(super) mss: Option<u16>,
    pub(super) window_scale: Option<u8>,
    pub(super) has_sack: bool,
}

/// The header of a segment.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) from_port: u16,
    pub(crate) to_port: u16,
    pub(crate) sequence: u32,
    pub(crate) ack: u32,
    pub(crate) flags: u8,
    pub(super) window: u16,
    pub(super) options: SynOptions,
    pub(super) sacks: [Option<(u32, u32)>; MAX_SACK_BLOCKS],
}

impl Segment {
    /// Returns the header and the payload. The host has verified the checksum.
    pub(crate) fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let packet = TcpPacket::new_checked(bytes).ok()?;
        let mut segment = Self {
            from_port: packet.src_port(),
            to_port: packet.dst_port(),
            sequence: packet.seq_number().0 as u32,
            ack: packet.ack_number().0 as u32,
            flags: bytes[FLAGS_OFFSET],
            window: packet.window_len(),
            ..Self::default()
        };
        let mut options = packet.options();
        while let Ok((rest, option)) = TcpOption::parse(options) {
            match option {
                TcpOption::EndOfList => break,
                TcpOption::MaxSegmentSize(mss) => segment.options.mss = Some(mss),
                TcpOption::WindowScale(scale) => segment.options.window_scale = Some(scale.min(MAX_WINDOW_SCALE)),
                TcpOption::SackPermitted => segment.options.has_sack = true,
                TcpOption::SackRange(blocks) => segment.sacks = blocks,
                _ => {}
            }
            options = rest;
        }
        Some((segment, packet.payload()))
    }

    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns whether this segment asks for a new connection.
    pub(crate) fn is_request(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN
    }

    /// Returns a segment in the opposite direction.
    pub(super) fn reply(&self, sequence: u32, ack: u32, flags: u8) -> Self {
        Self { from_port: self.to_port, to_port: self.from_port, sequence, ack, flags, ..Self::default() }
    }

    /// Returns the response to a segment that belongs to no connection (RFC 9293, 3.10.7.1).
    pub(crate) fn reset(&self, payload_len: usize) -> Option<Self> {
        let len = payload_len as u32 + u32::from(self.has(SYN)) + u32::from(self.has(FIN));
        match (self.has(RST), self.has(ACK)) {
            (true, _) => None,
            (_, true) => Some(self.reply(self.ack, 0, RST)),
            _ => Some(self.reply(0, self.sequence.wrapping_add(len), RST | ACK)),
        }
    }

    pub(crate) fn to_frame(self, header: &Header) -> Frame {
        self.to_frame_with(header, [&[], &[]], 0)
    }

    /// Builds a frame. If the two parts of the payload exceed `mss`, the host divides the frame.
    pub(super) fn to_frame_with(self, header: &Header, payload: [&[u8]; 2], mss: usize) -> Frame {
        let SynOptions { mss: own_mss, window_scale, has_sack } = self.options;
        let sack_count = self.sacks.iter().flatten().count();
        let words = [own_mss.is_some(), window_scale.is_some(), has_sack, sack_count > 0].into_iter().filter(|&it| it);
        let header_len = TCP_HEADER_LEN + 4 * words.count() + 8 * sack_count;
        let payload_len = payload[0].len() + payload[1].len();
        let mut frame = header.start_frame(header_len + payload_len, None);
        let start = frame.bytes.len();
        let bytes = &mut frame.bytes;
        bytes.extend([self.from_port, self.to_port].map(u16::to_be_bytes).as_flattened());
        bytes.extend([self.sequence, self.ack].map(u32::to_be_bytes).as_flattened());
        bytes.extend([(header_len as u8 / 4) << 4, self.flags]);
        bytes.extend([self.window, 0, 0].map(u16::to_be_bytes).as_flattened());
        // Each option is padded to whole words with no-operation options (1).
        if let Some([high, low]) = own_mss.map(u16::to_be_bytes) {
            bytes.extend([2, 4, high, low]);
        }
        if let Some(scale) = window_scale {
            bytes.extend([1, 3, 3, scale]);
        }
        if has_sack {
            bytes.extend([1, 1, 4, 2]);
        }
        if sack_count > 0 {
            bytes.extend([1, 1, 5, 2 + 8 * sack_count as u8]);
            bytes.extend(self.sacks.iter().flatten().flat_map(|block| [block.0, block.1]).flat_map(u32::to_be_bytes));
        }
        for part in payload.iter() {
            bytes.extend_from_slice(part);
        }
        frame.segment_bytes = (payload_len > mss).then_some(mss as u16);
        let checksum = match frame.segment_bytes {
            Some(_) => header.pseudo_sum(header_len + payload_len),
            None => header.checksum(&bytes[start..]),
        };
        bytes[start + CHECKSUM_OFFSET..][..2].copy_from_slice(&checksum.to_be_bytes());
        frame
    }
}
