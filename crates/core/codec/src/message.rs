//! Messages between replicas: handshake, machine state, log records and heartbeats.
//!
//! A *generation* is the workload's failover number, an *LSN* is a log sequence number, and an *icount* is a value of
//! the machine's logical clock.
//!
//! Invariant: a payload contains exactly the fields of its message kind. Missing or extra bytes are an error. Each
//! frame header carries the format version ([`crate::frame::VERSION`]).
//!
//! See `docs/internals/wire.md` for the layout. `pollux-protocol` decides when each message is sent.

pub mod kind;
mod protocol;

use crate::chunk::{self, MAX_CHUNK_BYTES};
use crate::frame::{self, Compression, Frame, FrameError, HEADER_BYTES};
use crate::record;
use crate::varint::{self, Cursor};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{Digest, Generation, LinkToken, Lsn, MACHINE_REVISION, Message, Record, SlotId};
use serde::{Deserialize, Serialize};

/// The primary's description of the workload to replicate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// Human-readable name and version of the primary's software.
    pub software: String,
    /// The workload's name.
    pub vm: String,
    /// The workload's generation.
    pub generation: Generation,
    /// Number of virtual CPUs.
    pub harts: u32,
    /// Size of RAM in bytes.
    pub ram_bytes: u64,
    pub disks: Vec<DiskInfo>,
    /// Heartbeat interval in nanoseconds.
    pub heartbeat_ns: u64,
    /// Failure timeout in nanoseconds, which applies in both directions.
    pub failure_ns: u64,
    /// Size in bytes of the snapshot that follows.
    pub snapshot_bytes: u64,
    /// Kind and revision of the machine; see [`machine_name`].
    pub machine: String,
    /// The workload's specification as JSON (`pollux_api::Spec`). On the wire it is the rest of the payload.
    #[serde(skip)]
    pub spec: Vec<u8>,
}

/// Returns the machine kind combined with this build's revision, such as `riscv-virt.2`.
#[must_use]
pub fn machine_name(kind: &str) -> String {
    format!("{kind}.{MACHINE_REVISION}")
}

/// Identifies the primary to a backup, before any information about the machine is sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Greet {
    /// The workload's name.
    pub vm: String,
    /// The workload's generation.
    pub generation: Generation,
    /// ID of the store in which the primary won the generation.
    pub arbiter: [u8; 16],
    /// ID under which the primary won the generation.
    pub holder: String,
    /// Random value, unique to this connection.
    pub nonce: [u8; 32],
}

/// A disk of the primary's machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskInfo {
    pub slot: SlotId,
    /// Whether both hosts access the same image. Otherwise each host has its own copy.
    pub shared: bool,
    /// Size in bytes.
    pub bytes: u64,
    /// Hash of the content, if the primary computed one.
    pub content_hash: Option<u64>,
}

/// A message on the replication channel or in a log file.
///
/// Greet, Challenge and Proof (kinds 13 to 15) precede Hello and authenticate both sides: each proves that it knows the
/// secret that the primary wrote to the shared store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WireMessage {
    /// From the primary: describes the workload.
    Hello(Hello),
    /// From the backup: accepts the workload and requests its state.
    Welcome,
    /// From either side: refuses to pair.
    Refuse {
        /// Human-readable cause and remedy.
        reason: String,
    },
    /// From the primary: a chunk of the snapshot.
    State {
        /// Position in the snapshot in bytes.
        offset: u64,
        bytes: Vec<u8>,
    },
    /// From the primary: the snapshot is complete.
    StateEnd {
        /// The snapshot's length in bytes.
        total: u64,
    },
    /// From the backup: the machine is restored.
    Ready {
        /// Digest of the restored machine.
        digest: Digest,
    },
    /// From either side: a message of the established pair. A log file also has [`Message::Records`].
    Protocol(Message),
    /// From the primary: the first message of a connection, which states the primary's identity.
    Greet(Greet),
    /// From the backup: a challenge for the primary, with the backup's own proof.
    Challenge {
        /// Random value, unique to this connection.
        nonce: [u8; 32],
        /// Proves that the backup knows the secret.
        proof: [u8; 32],
    },
    /// From the primary: proves that it knows the secret.
    Proof { proof: [u8; 32] },
    /// From the primary, before Hello: the workload is already running. Its state and disks are copied while it runs,
    /// and the receiver then becomes its backup.
    Running,
    /// From the primary, before the snapshot: the LSN of the last record that the snapshot includes.
    SnapshotLsn { lsn: Lsn },
    /// From either side, while a running workload is copied or a block is repaired: a disk resync message
    /// ([`crate::resync`]).
    Disks { frame: Vec<u8> },
    /// From either side: checksums of a range of a replicated disk.
    DiskChecksums {
        /// The sender's generation.
        generation: Generation,
        /// ID of the request.
        id: u64,
        /// One checksum per chunk, in order. Empty if the disk cannot be read.
        checksums: Vec<u64>,
    },
    /// From the backup: results of functions that the guest runs in a forked machine on the backup's host
    /// ([`crate::orbit`]).
    Orbit {
        /// Complete lines of the Orbit line protocol.
        lines: Vec<u8>,
    },
    /// From the backup: its machine's response to a request in the log. Only the primary's machine interprets it.
    MachineReply {
        /// For a native workload, the page hashes for a preemption.
        bytes: Vec<u8>,
    },
    /// From the primary, before a planned handover: the recipient shows that it could take over.
    PrepareTakeover {
        /// Identifies the attempt.
        id: u64,
        /// The address under which the recipient lists the sender as its backup.
        primary: String,
        /// The address of the primary's other backup, to which the recipient opens a link.
        other: Option<String>,
    },
    /// From the backup: the response to [`Self::PrepareTakeover`].
    TakeoverPrepared {
        id: u64,
        /// The link to the other backup, if it is open.
        link: Option<LinkToken>,
        /// Why the sender could not take over.
        refusal: Option<String>,
    },
    /// From a backup to the primary's other backup: the first message of their link. The response is [`Self::Welcome`].
    Attach { link: LinkToken },
    /// From either side: the sender's process is alive, although its replication loop is late with a heartbeat.
    Keepalive,
    /// In log files only: marks a clean end.
    End {
        /// Number of records in the file.
        records: u64,
    },
}

/// Maximum snapshot bytes per frame. Longer [`WireMessage::State`] messages are split.
const MAX_STATE_BYTES: usize = 4 << 20;

impl WireMessage {
    /// Encodes the message as frames. Long [`Message::Records`] and [`WireMessage::State`] messages are
    /// split into several messages.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    /// Encodes the message for the channel. Long frames are split into chunks, so that heartbeats can be sent
    /// between them.
    #[must_use]
    pub fn encode_chunked(&self) -> Vec<u8> {
        let frames = self.encode();
        if frames.len() <= HEADER_BYTES + MAX_CHUNK_BYTES {
            return frames;
        }
        let mut out = Vec::with_capacity(frames.len() + frames.len() / MAX_CHUNK_BYTES * HEADER_BYTES);
        chunk::split(&mut out, &frames);
        out
    }

    /// Appends the message's frames to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        let no_generation = Generation(0);
        match self {
            Self::Hello(hello) => {
                put(out, kind::HELLO, hello.generation, &[&to_postcard(hello), &hello.spec[..]].concat())
            }
            Self::Keepalive => put(out, kind::KEEPALIVE, no_generation, &[]),
            Self::PrepareTakeover { id, primary, other } => {
                let mut payload = encode_varint(*id);
                varint::put_bytes(&mut payload, primary.as_bytes());
                varint::put_bytes(&mut payload, other.as_deref().unwrap_or_default().as_bytes());
                put(out, kind::PREPARE_TAKEOVER, no_generation, &payload);
            }
            Self::TakeoverPrepared { id, link, refusal } => {
                let mut payload = encode_varint(*id);
                protocol::put_token(&mut payload, *link);
                varint::put_bytes(&mut payload, refusal.as_deref().unwrap_or_default().as_bytes());
                put(out, kind::TAKEOVER_PREPARED, no_generation, &payload);
            }
            Self::Attach { link } => put(out, kind::ATTACH, no_generation, &encode_varint(link.0.get())),
            Self::Welcome => put(out, kind::WELCOME, no_generation, &[]),
            Self::Refuse { reason } => put(out, kind::REFUSE, no_generation, reason.as_bytes()),
            Self::State { offset, bytes } => put_state(out, *offset, bytes),
            Self::StateEnd { total } => put(out, kind::STATE_END, no_generation, &total.to_le_bytes()),
            Self::Ready { digest } => {
                let mut payload = Vec::new();
                record::put_digest(&mut payload, digest);
                put(out, kind::READY, no_generation, &payload);
            }
            Self::Protocol(message) => protocol::put_message(out, message),
            Self::Greet(identity) => put(out, kind::GREET, identity.generation, &to_postcard(identity)),
            Self::Challenge { nonce, proof } => put(out, kind::CHALLENGE, no_generation, &[*nonce, *proof].concat()),
            Self::Proof { proof } => put(out, kind::PROOF, no_generation, proof),
            Self::Running => put(out, kind::RUNNING, no_generation, &[]),
            Self::SnapshotLsn { lsn } => put(out, kind::SNAPSHOT_LSN, no_generation, &encode_varint(lsn.0)),
            Self::Orbit { lines } => put(out, kind::ORBIT, no_generation, lines),
            Self::MachineReply { bytes } => put(out, kind::MACHINE_REPLY, no_generation, bytes),
            Self::Disks { frame } => frame::encode(out, kind::DISKS, no_generation, frame, Compression::Lz4),
            Self::DiskChecksums { generation, id, checksums } => {
                let numbers = core::iter::once(id).chain(checksums);
                let payload: Vec<u8> = numbers.flat_map(|number| number.to_le_bytes()).collect();
                put(out, kind::DISK_CHECKSUMS, *generation, &payload);
            }
            Self::End { records } => put(out, kind::END, no_generation, &records.to_le_bytes()),
        }
    }

    /// Returns the message's name for diagnostics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Hello(_) => "Hello",
            Self::Keepalive => "Keepalive",
            Self::PrepareTakeover { .. } => "PrepareTakeover",
            Self::TakeoverPrepared { .. } => "TakeoverPrepared",
            Self::Attach { .. } => "Attach",
            Self::Welcome => "Welcome",
            Self::Refuse { .. } => "Refuse",
            Self::State { .. } => "State",
            Self::StateEnd { .. } => "StateEnd",
            Self::Ready { .. } => "Ready",
            Self::Protocol(message) => protocol::name(message),
            Self::Greet(_) => "Greet",
            Self::Challenge { .. } => "Challenge",
            Self::Proof { .. } => "Proof",
            Self::Running => "Running",
            Self::SnapshotLsn { .. } => "SnapshotLsn",
            Self::Disks { .. } => "Disks",
            Self::DiskChecksums { .. } => "DiskChecksums",
            Self::Orbit { .. } => "Orbit",
            Self::MachineReply { .. } => "MachineReply",
            Self::End { .. } => "End",
        }
    }

    /// Decodes the message in `frame`.
    pub(crate) fn decode(frame: Frame) -> Result<Self, FrameError> {
        let offset = frame.offset;
        let generation = frame.generation;
        let name = kind_name(frame.kind).ok_or(FrameError::UnknownKind { offset, kind: frame.kind })?;
        if frame.kind == kind::RECORDS {
            let batch = record::decode(&frame.payload).map_err(|error| FrameError::Records { offset, error })?;
            return Ok(Self::Protocol(Message::Records { generation, released: batch.0, records: batch.1 }));
        }
        decode_simple(&frame).ok_or(FrameError::Malformed { offset, name })
    }
}

const fn kind_name(kind: u8) -> Option<&'static str> {
    Some(match kind {
        kind::HELLO => "Hello",
        kind::WELCOME => "Welcome",
        kind::REFUSE => "Refuse",
        kind::STATE => "State",
        kind::STATE_END => "StateEnd",
        kind::READY => "Ready",
        kind::RECORDS => "Records",
        kind::ACK => "Ack",
        kind::HEARTBEAT => "Heartbeat",
        kind::GOODBYE => "Goodbye",
        kind::GREET => "Greet",
        kind::CHALLENGE => "Challenge",
        kind::PROOF => "Proof",
        kind::HANDOVER => "Handover",
        kind::RUNNING => "Running",
        kind::SNAPSHOT_LSN => "SnapshotLsn",
        kind::DISKS => "Disks",
        kind::JOINED => "Joined",
        kind::EXCHANGE_REQUEST => "ExchangeRequest",
        kind::EXCHANGE_OFFER => "ExchangeOffer",
        kind::FOLLOW => "Follow",
        kind::FOLLOWING => "Following",
        kind::DISK_LATENCY => "DiskLatency",
        kind::COMPUTING => "Computing",
        kind::PREPARE_TAKEOVER => "PrepareTakeover",
        kind::TAKEOVER_PREPARED => "TakeoverPrepared",
        kind::ATTACH => "Attach",
        kind::RETAIN => "Retain",
        kind::NETWORK => "Network",
        kind::DISK_CHECKSUMS => "DiskChecksums",
        kind::CHECKPOINT => "Checkpoint",
        kind::CHECKPOINT_ACK => "CheckpointAck",
        kind::ORBIT => "Orbit",
        kind::MACHINE_REPLY => "MachineReply",
        kind::KEEPALIVE => "Keepalive",
        kind::END => "End",
        _ => return None,
    })
}

fn encode_varint(value: u64) -> Vec<u8> {
    let mut payload = Vec::new();
    varint::put(&mut payload, value);
    payload
}

fn put(out: &mut Vec<u8>, kind: u8, generation: Generation, payload: &[u8]) {
    frame::encode(out, kind, generation, payload, Compression::Uncompressed);
}

fn put_state(out: &mut Vec<u8>, mut offset: u64, mut bytes: &[u8]) {
    loop {
        let (chunk, rest) = bytes.split_at(bytes.len().min(MAX_STATE_BYTES));
        let mut payload = Vec::with_capacity(8 + chunk.len());
        payload.extend_from_slice(&offset.to_le_bytes());
        payload.extend_from_slice(chunk);
        frame::encode(out, kind::STATE, Generation(0), &payload, Compression::Lz4);
        if rest.is_empty() {
            return;
        }
        offset = offset.wrapping_add(chunk.len() as u64);
        bytes = rest;
    }
}

/// Appends records as frames, for [`Message::Records`] and for the body of a log file.
pub(crate) fn put_records(out: &mut Vec<u8>, generation: Generation, released: Lsn, mut records: &[Record]) {
    loop {
        let (payload, rest) = record::encode(released, records);
        frame::encode(out, kind::RECORDS, generation, &payload, Compression::Lz4);
        if rest.is_empty() {
            return;
        }
        records = rest;
    }
}

fn to_postcard<T: Serialize>(value: &T) -> Vec<u8> {
    // Serialising a plain struct into a growing buffer cannot fail.
    postcard::to_allocvec(value).unwrap_or_default()
}

fn decode_hello(frame: &Frame) -> Option<WireMessage> {
    let (hello, rest) = postcard::take_from_bytes::<Hello>(&frame.payload).ok()?;
    (hello.generation == frame.generation).then(|| WireMessage::Hello(Hello { spec: rest.to_vec(), ..hello }))
}

fn decode_greet(frame: &Frame) -> Option<WireMessage> {
    match postcard::take_from_bytes::<Greet>(&frame.payload) {
        Ok((identity, [])) if identity.generation == frame.generation => Some(WireMessage::Greet(identity)),
        _ => None,
    }
}

/// Decodes a Challenge: a 32-byte nonce followed by a 32-byte proof.
fn decode_challenge(frame: &Frame) -> Option<WireMessage> {
    let (nonce, proof) = frame.payload.split_first_chunk::<32>()?;
    Some(WireMessage::Challenge { nonce: *nonce, proof: proof.try_into().ok()? })
}

/// Decodes any message except Records.
fn decode_simple(frame: &Frame) -> Option<WireMessage> {
    let generation = frame.generation;
    let mut cursor = Cursor::new(&frame.payload);
    let message = match frame.kind {
        kind::HELLO => return decode_hello(frame),
        kind::GREET => return decode_greet(frame),
        kind::CHALLENGE => return decode_challenge(frame),
        kind::PROOF => return Some(WireMessage::Proof { proof: frame.payload.as_slice().try_into().ok()? }),
        kind::WELCOME => WireMessage::Welcome,
        kind::REFUSE => WireMessage::Refuse { reason: core::str::from_utf8(cursor.rest()).ok()?.into() },
        kind::STATE => WireMessage::State { offset: cursor.u64()?, bytes: cursor.rest().to_vec() },
        kind::STATE_END => WireMessage::StateEnd { total: cursor.u64()? },
        kind::READY => WireMessage::Ready { digest: record::digest(&mut cursor)? },
        kind::KEEPALIVE => WireMessage::Keepalive,
        kind::PREPARE_TAKEOVER => WireMessage::PrepareTakeover {
            id: cursor.varint()?,
            primary: protocol::decode_text(&mut cursor)?,
            other: Some(protocol::decode_text(&mut cursor)?).filter(|address| !address.is_empty()),
        },
        kind::TAKEOVER_PREPARED => WireMessage::TakeoverPrepared {
            id: cursor.varint()?,
            link: protocol::to_token(cursor.varint()?),
            refusal: Some(protocol::decode_text(&mut cursor)?).filter(|cause| !cause.is_empty()),
        },
        kind::ATTACH => WireMessage::Attach { link: protocol::to_token(cursor.varint()?)? },
        kind::DISK_CHECKSUMS => {
            let id = cursor.u64()?;
            let (checksums, []) = cursor.rest().as_chunks::<8>() else { return None };
            let checksums = checksums.iter().map(|checksum| u64::from_le_bytes(*checksum)).collect();
            WireMessage::DiskChecksums { generation, id, checksums }
        }
        kind::RUNNING => WireMessage::Running,
        kind::SNAPSHOT_LSN => WireMessage::SnapshotLsn { lsn: Lsn(cursor.varint()?) },
        kind::ORBIT => WireMessage::Orbit { lines: cursor.rest().to_vec() },
        kind::MACHINE_REPLY => WireMessage::MachineReply { bytes: cursor.rest().to_vec() },
        kind::DISKS => WireMessage::Disks { frame: cursor.rest().to_vec() },
        kind::END => WireMessage::End { records: cursor.u64()? },
        other => WireMessage::Protocol(protocol::decode(other, generation, &mut cursor)?),
    };
    (cursor.remaining() == 0).then_some(message)
}
