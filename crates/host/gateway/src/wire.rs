//! The port protocol, which carries Ethernet frames between a workload's process and the switch.
//!
//! Each side sends an 8-byte hello and then messages, each prefixed by a little-endian `u32` length:
//!
//! - A frame has its destination address first and no FCS. A long TCP frame stands for several ([`crate::offload`]).
//! - Length 0 is a heartbeat, sent after [`HEARTBEAT_INTERVAL`] without other output. A side closes the port after
//!   [`HEARTBEAT_TIMEOUT`] without input; TCP alone would take minutes.
//! - A length with the top bit set introduces a [`MacRegistration`]. The workload's side sends one before its first
//!   frame and whenever its generation (failover number) changes. Between a cluster's gateways, both sides send them
//!   (see `mesh`).
//!
//! A replica's broker sends an [`owner_preamble`] before it hands the connection to the replica. The port then accepts only
//! the registrations of that workload.
//!
//! A reader buffers at most one incomplete frame. An invalid length closes the connection, because the framing is lost.

use crate::config::MacAddr;
use pollux_types::Hint;
use std::time::Duration;

/// Fits a 64 KiB TSO segment with its headers.
pub const MAX_FRAME_BYTES: usize = 65_550;
/// The size of an Ethernet header. Frames are not padded to 60 bytes.
pub(crate) const MIN_FRAME_BYTES: usize = 14;
/// Bytes of the length that precedes each frame.
pub(crate) const PREFIX_BYTES: usize = 4;
/// The first bytes from each side: magic, version (u16 LE) and two reserved zero bytes.
pub(crate) const HELLO: [u8; 8] = *b"PLXP\x05\x00\x00\x00";
const OWNER_MAGIC: [u8; 4] = *b"PLXO";
const OWNER_BYTES: usize = OWNER_MAGIC.len() + MAX_WORKLOAD_NAME_BYTES;
/// The protocol version in [`HELLO`].
const VERSION: u16 = 5;
/// Set in a length prefix that introduces a MAC registration.
const REGISTRATION_FLAG: u32 = 1 << 31;
/// Bytes of a MAC registration before the workload's name.
const REGISTRATION_HEADER_BYTES: usize = 8 + 8 + 6 + 1;
/// Longer names are truncated.
const MAX_WORKLOAD_NAME_BYTES: usize = 255;
/// A zero length prefix.
pub(crate) const HEARTBEAT: [u8; PREFIX_BYTES] = [0; PREFIX_BYTES];
/// Idle time after which a side sends a heartbeat.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time without input after which the peer is considered dead.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the bytes that limit a port to `workload`: `PLXO` and the name, padded with zeros to 255 bytes.
#[must_use]
pub fn owner_preamble(workload: &str) -> Vec<u8> {
    let mut bytes = [&OWNER_MAGIC, workload.as_bytes()].concat();
    bytes.resize(OWNER_BYTES, 0);
    bytes
}

/// A request by a workload's process to bind a MAC address to its port. The guest cannot send one.
///
/// Wire format: generation (u64 LE), instance, MAC, `has_booted` (0 or 1), then the name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MacRegistration {
    /// The workload's generation. A newer generation takes the MAC from an older one.
    pub generation: u64,
    /// A random per-process ID. Within a generation, only the same process may reconnect.
    pub instance: [u8; 8],
    /// The NIC's address.
    pub mac: MacAddr,
    /// Whether this process has started the guest, rather than taken it over with its connections.
    pub has_booted: bool,
    /// The workload's name.
    pub workload: Vec<u8>,
}

impl MacRegistration {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let name = &self.workload[..self.workload.len().min(MAX_WORKLOAD_NAME_BYTES)];
        out.extend_from_slice(&(REGISTRATION_FLAG | (REGISTRATION_HEADER_BYTES + name.len()) as u32).to_le_bytes());
        out.extend_from_slice(&self.generation.to_le_bytes());
        out.extend_from_slice(&self.instance);
        out.extend_from_slice(&self.mac);
        out.push(self.has_booted.into());
        out.extend_from_slice(name);
    }

    fn parse(body: &[u8]) -> Option<Self> {
        let (generation, rest) = body.split_first_chunk()?;
        let (instance, rest) = rest.split_first_chunk()?;
        let (mac, rest) = rest.split_first_chunk()?;
        let (has_booted, workload) = rest.split_first()?;
        let generation = u64::from_le_bytes(*generation);
        Some(Self {
            generation,
            instance: *instance,
            mac: *mac,
            has_booted: *has_booted != 0,
            workload: workload.to_vec(),
        })
    }

    /// Returns whether this registration may take the MAC from the port that registered `old`.
    pub(crate) fn replaces(&self, old: &Self) -> bool {
        let is_same_process = self.generation == old.generation && self.instance == old.instance;
        self.workload == old.workload && (self.generation > old.generation || is_same_process)
    }
}

/// A message from the workload's side, other than a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PortMessage<'a> {
    Frame(&'a [u8]),
    Registration(MacRegistration),
}

/// A violation of the port protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    /// The hello has the wrong magic number.
    #[error("the peer does not speak the Pollux switch protocol: bad magic {0:02x?}, expected \"PLXP\"")]
    Magic([u8; 4]),
    /// The peer uses another protocol version.
    #[error("unsupported port protocol version {0} (expected {VERSION})")]
    Version(u16),
    /// A length prefix is out of range.
    #[error("invalid frame length {0}: must be {MIN_FRAME_BYTES} to {MAX_FRAME_BYTES}")]
    Length(u32),
    /// A port with an [`owner_preamble`] has registered for another workload.
    #[error("the replica has registered in the name of another workload")]
    OtherWorkload,
}

impl Hint for WireError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Version(..) => Some("run the same Pollux release on both ends".into()),
            _ => None,
        }
    }
}

/// Validates a hello. Ignores the reserved bytes, for forward compatibility.
pub(crate) fn check_hello(hello: [u8; 8]) -> Result<(), WireError> {
    let [m0, m1, m2, m3, v0, v1, _, _] = hello;
    if [m0, m1, m2, m3] != HELLO[..4] {
        return Err(WireError::Magic([m0, m1, m2, m3]));
    }
    match u16::from_le_bytes([v0, v1]) {
        VERSION => Ok(()),
        other => Err(WireError::Version(other)),
    }
}

/// Appends `frame` with its length to `out`. The caller has checked the frame's length.
pub(crate) fn push_frame(out: &mut Vec<u8>, frame: &[u8]) {
    out.extend_from_slice(&(frame.len() as u32).to_le_bytes());
    out.extend_from_slice(frame);
}

/// A receive buffer that splits a byte stream into frames.
#[derive(Debug)]
pub(crate) struct FrameBuffer {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl FrameBuffer {
    /// Creates a buffer of `capacity` bytes, but large enough for the longest frame.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { bytes: vec![0; capacity.max(MAX_FRAME_BYTES + PREFIX_BYTES)], start: 0, end: 0 }
    }

    /// Returns the free space to read into. It is never empty once all complete frames are consumed.
    pub(crate) fn spare_capacity(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.bytes.len() - self.end < 2 * MAX_FRAME_BYTES {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }

    /// Records that `n` bytes were read into [`FrameBuffer::spare_capacity`].
    pub(crate) fn commit_read(&mut self, n: usize) {
        self.end = (self.end + n).min(self.bytes.len());
    }

    /// Returns whether the next bytes start an [`owner_preamble`].
    pub(crate) fn has_owner_preamble(&self) -> bool {
        self.bytes[self.start..self.end].starts_with(&OWNER_MAGIC)
    }

    /// Consumes that preamble and returns its name, if all of it is available.
    pub(crate) fn take_owner(&mut self) -> Option<Vec<u8>> {
        let preamble: [u8; OWNER_BYTES] = self.take()?;
        Some(preamble[OWNER_MAGIC.len()..].iter().copied().take_while(|byte| *byte != 0).collect())
    }

    /// Consumes `N` raw bytes (the hello), if available.
    pub(crate) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let taken: [u8; N] = self.bytes[self.start..self.end].get(..N)?.try_into().ok()?;
        self.start += N;
        Some(taken)
    }

    /// Returns the next complete frame or MAC registration, skipping heartbeats.
    pub(crate) fn next_message(&mut self) -> Result<Option<PortMessage<'_>>, WireError> {
        self.skip_heartbeats();
        let buffered = &self.bytes[self.start..self.end];
        let Some(prefix) = buffered.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let raw_length = u32::from_le_bytes(*prefix);
        if raw_length & REGISTRATION_FLAG == 0 {
            return Ok(self.next_frame()?.map(PortMessage::Frame));
        }
        let length = (raw_length & !REGISTRATION_FLAG) as usize;
        if !(REGISTRATION_HEADER_BYTES..=REGISTRATION_HEADER_BYTES + MAX_WORKLOAD_NAME_BYTES).contains(&length) {
            return Err(WireError::Length(raw_length));
        }
        let Some(body) = buffered.get(PREFIX_BYTES..PREFIX_BYTES + length) else { return Ok(None) };
        let registration = MacRegistration::parse(body).ok_or(WireError::Length(raw_length))?;
        self.start += PREFIX_BYTES + length;
        Ok(Some(PortMessage::Registration(registration)))
    }

    fn skip_heartbeats(&mut self) {
        while self.bytes[self.start..self.end].starts_with(&HEARTBEAT) {
            self.start += PREFIX_BYTES;
        }
    }

    /// Returns the next complete frame, skipping heartbeats. A MAC registration is an error, because the switch never
    /// sends one.
    pub(crate) fn next_frame(&mut self) -> Result<Option<&[u8]>, WireError> {
        self.skip_heartbeats();
        let buffered = &self.bytes[self.start..self.end];
        let Some(prefix) = buffered.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let length = u32::from_le_bytes(*prefix);
        if !(MIN_FRAME_BYTES..=MAX_FRAME_BYTES).contains(&(length as usize)) {
            return Err(WireError::Length(length));
        }
        let total_len = PREFIX_BYTES + length as usize;
        if buffered.len() < total_len {
            return Ok(None);
        }
        let frame_start = self.start + PREFIX_BYTES;
        self.start += total_len;
        Ok(Some(&self.bytes[frame_start..frame_start + length as usize]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_chunking() {
        let frames: Vec<Vec<u8>> = (0..40usize).map(|i| vec![i as u8; 14 + i * 977 % 65_000]).collect();
        let mut stream = Vec::new();
        for frame in &frames {
            push_frame(&mut stream, frame);
        }
        for chunk in [1usize, 3, 1500, 70_000] {
            let mut buffer = FrameBuffer::new(0);
            let mut received = Vec::new();
            let mut rest = &stream[..];
            while !rest.is_empty() {
                let space = buffer.spare_capacity();
                let n = chunk.min(space.len()).min(rest.len());
                assert!(n > 0);
                space[..n].copy_from_slice(&rest[..n]);
                buffer.commit_read(n);
                rest = &rest[n..];
                while let Some(frame) = buffer.next_frame().unwrap() {
                    received.push(frame.to_vec());
                }
            }
            assert_eq!(received, frames, "chunk {chunk}");
        }
    }

    #[test]
    fn heartbeats_are_skipped() {
        let mut stream = [HEARTBEAT, HEARTBEAT].concat();
        push_frame(&mut stream, &[7; 14]);
        stream.extend(HEARTBEAT);
        let mut buffer = FrameBuffer::new(0);
        buffer.spare_capacity()[..stream.len()].copy_from_slice(&stream);
        buffer.commit_read(stream.len());
        assert_eq!(buffer.next_frame(), Ok(Some(&[7; 14][..])));
        assert_eq!(buffer.next_frame(), Ok(None));
        assert_eq!((buffer.start, buffer.end), (stream.len(), stream.len()));
    }

    #[test]
    fn registration_and_frame_round_trip() {
        let registration = MacRegistration {
            has_booted: false,
            generation: 7,
            instance: [3; 8],
            mac: [2; 6],
            workload: b"web".to_vec(),
        };
        let mut stream = Vec::new();
        registration.encode(&mut stream);
        push_frame(&mut stream, &[7; 14]);
        let mut buffer = FrameBuffer::new(0);
        buffer.spare_capacity()[..stream.len()].copy_from_slice(&stream);
        buffer.commit_read(10);
        assert_eq!(buffer.next_message(), Ok(None), "the registration is incomplete");
        buffer.commit_read(stream.len() - 10);
        assert_eq!(buffer.next_message(), Ok(Some(PortMessage::Registration(registration))));
        assert_eq!(buffer.next_message(), Ok(Some(PortMessage::Frame(&[7; 14]))));
        let mut buffer = FrameBuffer::new(0);
        buffer.spare_capacity()[..4].copy_from_slice(&(REGISTRATION_FLAG | 21).to_le_bytes());
        buffer.commit_read(4);
        assert_eq!(buffer.next_message(), Err(WireError::Length(REGISTRATION_FLAG | 21)));
    }

    #[test]
    fn invalid_length_is_rejected_early() {
        for length in [1u32, 13, MAX_FRAME_BYTES as u32 + 1, u32::MAX] {
            let mut buffer = FrameBuffer::new(0);
            buffer.spare_capacity()[..4].copy_from_slice(&length.to_le_bytes());
            buffer.commit_read(4);
            assert_eq!(buffer.next_frame(), Err(WireError::Length(length)));
        }
    }

    #[test]
    fn hello_checks_magic_and_version() {
        assert_eq!(check_hello(HELLO), Ok(()));
        assert_eq!(check_hello(*b"GET / HT"), Err(WireError::Magic(*b"GET ")));
        assert_eq!(check_hello(*b"PLXP\x01\x00\x00\x00"), Err(WireError::Version(1)));
    }

    #[test]
    fn encoding_matches_its_golden_file() {
        let mut bytes = [&HELLO[..], &HEARTBEAT].concat();
        let workload = b"db".to_vec();
        MacRegistration { generation: 1, instance: [2; 8], mac: [3; 6], has_booted: true, workload }.encode(&mut bytes);
        push_frame(&mut bytes, &[4; MIN_FRAME_BYTES]);
        pollux_testing::assert_golden!(format!("port/v{VERSION}/session"), bytes);
    }
}
