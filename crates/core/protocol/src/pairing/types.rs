//! Messages, lookup results and errors of the pairing handshake.
//!
//! A *generation* is the workload's failover number. A *claim* is the record in the shared store with which a replica,
//! the *holder*, became primary for a generation.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use pollux_types::{Digest, Generation, Lsn, SlotId};

/// The identity that a primary presents to a backup.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PeerIdentity {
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
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct OfferedDisk {
    pub slot: SlotId,
    /// Whether both hosts access the same image. Otherwise each host has its own copy.
    pub shared: bool,
    /// Size in bytes.
    pub bytes: u64,
    /// Hash of the content, if the primary computed one.
    pub content_hash: Option<u64>,
}

/// A disk that the backup has opened.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct LocalDisk {
    pub slot: SlotId,
    /// Whether both hosts access the same image.
    pub shared: bool,
    /// Whether the disk was opened read-only.
    pub read_only: bool,
    /// Size in bytes.
    pub bytes: u64,
    /// Hash of the content, if it was computed.
    pub content_hash: Option<u64>,
}

/// The primary's description of the workload: the parts of its Hello message that the handshake logic uses.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct WorkloadOffer {
    /// The workload's name.
    pub vm: String,
    /// The workload's generation.
    pub generation: Generation,
    /// Size of RAM in bytes.
    pub ram_bytes: u64,
    pub disks: Vec<OfferedDisk>,
    /// The primary's heartbeat interval.
    pub heartbeat_ns: u64,
    /// The failure timeout, which applies in both directions.
    pub failure_ns: u64,
    /// Size in bytes of the snapshot that follows. For a running workload, an upper bound.
    pub snapshot_bytes: u64,
    /// Whether the workload is already running. If so, its state and disks are copied while it runs.
    pub running: bool,
}

/// Constraints that the backup's operator placed on the workload.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct BackupRequirements {
    /// The required RAM size, if any: in bytes, and as the operator wrote it.
    pub ram: Option<(u64, String)>,
}

/// A message of the pairing handshake.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum HandshakeMessage {
    /// From the primary: the first message of a connection.
    Greet(PeerIdentity),
    /// From the backup: a challenge for the primary, with the backup's own proof.
    Challenge {
        /// Random value, unique to this connection.
        nonce: [u8; 32],
        /// Proves that the backup knows the secret in the primary's claim.
        proof: [u8; 32],
    },
    /// From the primary: proves that it knows the secret.
    Proof([u8; 32]),
    /// From the primary: the offered workload is already running.
    Running,
    /// From the primary: describes the workload.
    Hello(WorkloadOffer),
    /// From the backup: accepts the workload and requests its state.
    Welcome,
    /// From the backup: refuses to pair, with the reason.
    Refuse(String),
    /// From the primary: the sequence number of the last log record that the following snapshot includes.
    SnapshotLsn(Lsn),
    /// From either side: a disk resync message for a running workload.
    Disks,
    /// From the primary: a chunk of the snapshot.
    State {
        /// Position in the snapshot in bytes.
        offset: u64,
        /// Length of the chunk.
        bytes: u64,
    },
    /// From the primary: the snapshot is complete and has this many bytes.
    StateEnd(u64),
    /// From the backup: the machine is restored and has this digest.
    Ready(Digest),
    /// Any other message, identified by its name.
    Other(&'static str),
}

impl HandshakeMessage {
    /// Returns the message's name for diagnostics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Greet(_) => "Greet",
            Self::Challenge { .. } => "Challenge",
            Self::Proof(_) => "Proof",
            Self::Running => "Running",
            Self::Hello(_) => "Hello",
            Self::SnapshotLsn(_) => "SnapshotLsn",
            Self::Disks => "Disks",
            Self::Welcome => "Welcome",
            Self::Refuse(_) => "Refuse",
            Self::State { .. } => "State",
            Self::StateEnd(_) => "StateEnd",
            Self::Ready(_) => "Ready",
            Self::Other(name) => name,
        }
    }
}

/// What the backup's store says about the generation that the peer presented.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ClaimLookup {
    /// ID of the store.
    pub arbiter: [u8; 16],
    /// Holder of the generation; `None` if it is unclaimed or records the workload's exit.
    pub holder: Option<String>,
    /// Whether the next generation has been claimed.
    pub is_superseded: bool,
}

/// The role of a peer in the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PeerRole {
    /// The host that runs the workload.
    Primary,
    /// The host that accepts the connection.
    Backup,
}

/// Why pairing or starting a workload failed.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum PairingFailure {
    /// The backup cannot be reached.
    Unreachable,
    /// Another holder has the generation.
    ClaimLost,
    /// The store did not decide the claim.
    ClaimUndecided,
    /// The peer refused, for the given reason.
    Refused(String),
    /// This host rejected the peer, for the given reason.
    Rejected(String),
    /// The peer failed authentication. Contains the reason if it is known.
    Unauthenticated(PeerRole, Option<String>),
    /// The peer sent a message that is not valid in the current state.
    UnexpectedMessage { expected: &'static str, got: &'static str },
    /// The two machines differ, as described.
    DigestMismatch(String),
    /// The peer missed the deadline of a step.
    Timeout,
    /// The caller requested a stop.
    Stopped,
    /// The link or a local operation failed. The caller has the details.
    Failed,
}

impl fmt::Display for PairingFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable => f.write_str("cannot reach the backup"),
            Self::ClaimLost => f.write_str("another process has just started the workload"),
            Self::ClaimUndecided => f.write_str("the store did not confirm that this replica may become the primary"),
            Self::Refused(reason) | Self::Rejected(reason) | Self::DigestMismatch(reason) => f.write_str(reason),
            Self::Unauthenticated(_, Some(reason)) => f.write_str(reason),
            Self::Unauthenticated(_, None) => {
                f.write_str("authentication failed: the peer could not prove that it uses the same store")
            }
            Self::UnexpectedMessage { expected, got } => write!(f, "expected {expected}, but the peer sent {got}"),
            Self::Timeout => f.write_str("timed out waiting for the peer during the handshake"),
            Self::Stopped => f.write_str("stopped during the handshake"),
            Self::Failed => f.write_str("the link or a local operation failed"),
        }
    }
}
