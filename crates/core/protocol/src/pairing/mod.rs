//! The handshake in which two hosts become a primary and its backup.
//!
//! The primary first wins a generation (failover number) by writing a *claim* to the shared store. The claim contains a
//! secret, and each side authenticates itself with a *proof* that it knows this secret.
//!
//! ```text
//!  PrimaryPairing                          BackupPairing
//!  connects to the backup
//!  claims its first generation
//!     │  Greet: name, generation, nonce ──► │  looks up the claim in its own store
//!     │ ◄──────────────── Challenge (proof) │
//!     │  Proof ───────────────────────────► │  the primary is now authenticated
//!     │  Hello: name, generation, machine,  │  checks the disks (slot, mode, size, content),
//!     │  disks, timeouts, snapshot size ──► │  the expected RAM size and its own capacity
//!     │ ◄────────────────── Welcome/Refuse  │
//!     │  State, State, … StateEnd ────────► │  restores the machine and attaches devices
//!     │ ◄─────────────────── Ready/Refuse   │  sends the digest of the restored machine
//!     │  compares digests and starts        │  starts as the backup
//! ```
//!
//! Both state machines have the same interface and perform no I/O. [`PrimaryPairing::handle`] and
//! [`BackupPairing::handle`] take an input: a message from the peer, the result of an action, a tick or a stop request.
//! `poll_action` returns actions until `None`, and the final action gives the outcome. `deadline` returns when the
//! current step times out.
//!
//! Rules:
//! - A backup learns of a generation only after the primary has won it.
//! - If a start fails after winning a generation, it marks that generation, and no other, as ended in the store.
//! - A peer learns nothing until it proves access to the same store. Even an unknown peer receives a challenge.
//! - Incoming data does not extend the deadline of a step.
//! - Everything that can fail on the backup's host happens before Ready, the backup's last handshake message.
//!
//! The host computes the proofs and performs all I/O. [`crate::primary`] and [`crate::backup`] run the pair afterwards,
//! and [`crate::shutdown`] covers the workload's exit.

pub mod backup;
pub mod disks;
pub mod primary;
mod types;

pub use backup::{BackupAction, BackupInput, BackupPairing};
pub use primary::{PrimaryAction, PrimaryInput, PrimaryPairing};
pub use types::{
    BackupRequirements, ClaimLookup, HandshakeMessage, LocalDisk, OfferedDisk, PairingFailure, PeerIdentity, PeerRole,
    WorkloadOffer,
};

use crate::types::HostTime;
use core::time::Duration;

/// Total time that a peer has to authenticate.
pub const AUTH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that an authenticated peer has for one step, in addition to the transfer time.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// Minimum throughput for hashing a disk or sending a snapshot, in bytes per second. A slower peer times out.
pub const MIN_BYTES_PER_S: u64 = 4 << 20;
/// Time that a rejected peer has to read the reason.
pub const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a primary keeps trying to connect to its backup.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between connection attempts.
pub const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the deadline of a step that reads or sends `bytes` bytes.
fn step_deadline(now: HostTime, bytes: u64) -> HostTime {
    let transfer = Duration::from_secs(bytes / MIN_BYTES_PER_S);
    now.after(HANDSHAKE_TIMEOUT.saturating_add(transfer))
}
