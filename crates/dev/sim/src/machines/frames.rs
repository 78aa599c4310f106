//! Encodes client requests and parses responses for both machines.
//!
//! A frame with a wrong length or checksum is ignored.

use crate::service::{Op, Response};
use xxhash_rust::xxh3::xxh3_64;

/// MAC addresses of the guest and the clients.
pub(crate) const GUEST_MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];
const CLIENT_MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 2];
/// A parsed response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    /// Client ID.
    pub(crate) client: u64,
    /// Sequence number of the request.
    pub(crate) seq: u64,
    pub(crate) response: Response,
}

/// Frames of the model machine: fixed fields after the Ethernet header.
pub(crate) mod model {
    use super::{CLIENT_MAC, GUEST_MAC, Op, Reply, Response};

    const ETHER_TYPE: [u8; 2] = [0x88, 0xb5];
    const HEADER_BYTES: usize = 14;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct Request {
        pub(crate) client: u64,
        pub(crate) seq: u64,
        pub(crate) op: Op,
    }

    fn parse_words<const N: usize>(frame: &[u8]) -> Option<[u64; N]> {
        let body = frame.get(HEADER_BYTES..)?;
        (body.len() == N * 8).then(|| {
            let mut words =
                body.chunks_exact(8).map(|b| u64::from_le_bytes(*b.first_chunk().expect("chunk has eight bytes")));
            std::array::from_fn(|_| words.next().expect("length was checked"))
        })
    }

    fn frame(to: [u8; 6], from: [u8; 6], words: &[u64]) -> Vec<u8> {
        let mut bytes = [&to[..], &from, &ETHER_TYPE].concat();
        bytes.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        bytes
    }

    impl Request {
        /// Size of a request frame.
        pub(crate) const FRAME_BYTES: usize = HEADER_BYTES + 5 * 8;
        /// Size of a response frame.
        pub(crate) const REPLY_BYTES: usize = HEADER_BYTES + 6 * 8;

        pub(crate) fn encode(&self) -> Vec<u8> {
            let (kind, key, value) = match self.op {
                Op::Write { key, value } => (0, key, value),
                Op::Read { key } => (1, key, 0),
                Op::Increment => (2, 0, 0),
                Op::ReadCounter => (3, 0, 0),
                Op::Nondeterministic => (4, 0, 0),
            };
            frame(GUEST_MAC, CLIENT_MAC, &[self.client, self.seq, kind, key, value])
        }

        pub(crate) fn parse(frame: &[u8]) -> Option<Self> {
            let [client, seq, kind, key, value] = parse_words(frame)?;
            let op = match kind {
                0 => Op::Write { key, value },
                1 => Op::Read { key },
                2 => Op::Increment,
                3 => Op::ReadCounter,
                4 => Op::Nondeterministic,
                _ => return None,
            };
            Some(Self { client, seq, op })
        }
    }

    /// Encodes a response. `hash` is the machine's state hash at that time.
    pub(crate) fn encode_response(client: u64, seq: u64, response: Response, hash: u64) -> Vec<u8> {
        let (status, value) = match response {
            Response::Done => (0, 0),
            Response::Value(value) => (1, value),
            Response::DiskError => (2, 0),
        };
        frame(CLIENT_MAC, GUEST_MAC, &[client, seq, status, value, hash, 0])
    }

    pub(crate) fn parse_response(frame: &[u8]) -> Option<Reply> {
        let [client, seq, status, value, _hash, 0] = parse_words(frame)? else { return None };
        let response = match status {
            0 => Response::Done,
            1 => Response::Value(value),
            2 => Response::DiskError,
            _ => return None,
        };
        Some(Reply { client, seq, response })
    }
}

/// Frames of the embedded guest: text over UDP (see `guests/tiny/service.c`).
pub(crate) mod guest {
    use super::{CLIENT_MAC, GUEST_MAC, Op, Reply, Response, xxh3_64};

    const GUEST_IP: [u8; 4] = [10, 0, 2, 15];
    const CLIENT_IP: [u8; 4] = [10, 0, 2, 2];
    const SERVICE_PORT: u16 = 7000;
    const CLIENT_PORT: u16 = 40_000;

    fn checksum(parts: &[&[u8]]) -> u16 {
        let bytes = parts.concat();
        let be_word = |be_word: &[u8]| u32::from(be_word[0]) << 8 | u32::from(be_word.get(1).copied().unwrap_or(0));
        let mut sum: u32 = bytes.chunks(2).map(be_word).sum();
        while sum >> 16 != 0 {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        !(sum as u16)
    }

    pub(crate) fn request(client: u64, seq: u64, op: Op) -> Vec<u8> {
        let text = match op {
            Op::Write { key, value } => format!("PUT {client} {seq} {key} {value:x}\n"),
            Op::Read { key } => format!("CHK {client} {seq} {key}\n"),
            Op::Increment => format!("INC {client} {seq}\n"),
            Op::ReadCounter => format!("GET {client} {seq}\n"),
            Op::Nondeterministic if seq.is_multiple_of(2) => format!("RND {client} {seq}\n"),
            Op::Nondeterministic => format!("TIME {client} {seq}\n"),
        };
        let len = 8 + text.len() as u16;
        let mut datagram = [CLIENT_PORT.to_be_bytes(), SERVICE_PORT.to_be_bytes(), len.to_be_bytes(), [0; 2]].concat();
        datagram.extend_from_slice(text.as_bytes());
        let sum = checksum(&[&CLIENT_IP, &GUEST_IP, &[0, 17], &len.to_be_bytes(), &datagram]);
        datagram[6..8].copy_from_slice(&sum.to_be_bytes());
        let mut header = vec![0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, 17, 0, 0];
        header[2..4].copy_from_slice(&(20 + len).to_be_bytes());
        header.extend_from_slice(&CLIENT_IP);
        header.extend_from_slice(&GUEST_IP);
        let sum = checksum(&[&header]);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        [&GUEST_MAC[..], &CLIENT_MAC, &[8, 0], &header, &datagram].concat()
    }

    /// Parses a response. `is_block_read` tells whether the request was a block read, whose value is hexadecimal;
    /// counters are decimal.
    pub(crate) fn parse_response(frame: &[u8], is_block_read: impl Fn(u64, u64) -> bool) -> Option<Reply> {
        let ip = frame.get(14..34)?;
        let datagram = frame.get(34..)?;
        let is_for_client = frame[..6] == CLIENT_MAC && frame[12..14] == [8, 0] && ip[9] == 17 && datagram.len() >= 8;
        let len = datagram.get(4..6)?;
        if !is_for_client || checksum(&[ip]) != 0 || checksum(&[&ip[12..20], &[0, 17], len, datagram]) != 0 {
            return None;
        }
        let text = std::str::from_utf8(&datagram[8..]).ok()?.trim_end();
        let mut words = text.splitn(3, ' ');
        let client = words.next()?.parse().ok()?;
        let seq = words.next()?.parse().ok()?;
        let response = match words.next()? {
            "ok" => Response::Done,
            "bad" => Response::DiskError,
            word => {
                let radix = if is_block_read(client, seq) { 16 } else { 10 };
                // Random bytes may not parse as a number, so hash them.
                Response::Value(u64::from_str_radix(word, radix).unwrap_or_else(|_| xxh3_64(word.as_bytes())))
            }
        };
        Some(Reply { client, seq, response })
    }
}
