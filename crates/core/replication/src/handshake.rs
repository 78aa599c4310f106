//! Converts between the pairing handshake's messages and wire messages, as the `wire` module does for an established
//! pair. This is not in `pollux-protocol`, which does not depend on the codec.
//!
//! Snapshot chunks and disk resync messages carry data that only the host has, so the host builds them.

use alloc::string::ToString;
use pollux_codec::message::{Greet, Hello, WireMessage};
use pollux_protocol::pairing::{HandshakeMessage, OfferedDisk, PeerIdentity, WorkloadOffer};

/// Converts a handshake message to its wire form. `hello` supplies the content of a Hello. Returns `None` for
/// messages that the host must build.
#[must_use]
pub fn to_wire(message: HandshakeMessage, hello: Option<&Hello>) -> Option<WireMessage> {
    Some(match message {
        HandshakeMessage::Greet(identity) => WireMessage::Greet(to_greet(identity)),
        HandshakeMessage::Challenge { nonce, proof } => WireMessage::Challenge { nonce, proof },
        HandshakeMessage::Proof(proof) => WireMessage::Proof { proof },
        HandshakeMessage::Running => WireMessage::Running,
        HandshakeMessage::Hello(_) => WireMessage::Hello(hello?.clone()),
        HandshakeMessage::Welcome => WireMessage::Welcome,
        HandshakeMessage::Refuse(reason) => WireMessage::Refuse { reason },
        HandshakeMessage::Ready(digest) => WireMessage::Ready { digest },
        HandshakeMessage::SnapshotLsn(_)
        | HandshakeMessage::Disks
        | HandshakeMessage::State { .. }
        | HandshakeMessage::StateEnd(_)
        | HandshakeMessage::Other(_) => {
            return None;
        }
    })
}

/// Converts a wire message to a handshake message.
#[must_use]
pub fn from_wire(wire: &WireMessage) -> HandshakeMessage {
    match wire {
        WireMessage::Greet(greet) => HandshakeMessage::Greet(to_identity(greet)),
        WireMessage::Challenge { nonce, proof } => HandshakeMessage::Challenge { nonce: *nonce, proof: *proof },
        WireMessage::Proof { proof } => HandshakeMessage::Proof(*proof),
        WireMessage::Running => HandshakeMessage::Running,
        WireMessage::Hello(hello) => HandshakeMessage::Hello(to_offer(hello)),
        WireMessage::SnapshotLsn { lsn } => HandshakeMessage::SnapshotLsn(*lsn),
        WireMessage::Disks { .. } => HandshakeMessage::Disks,
        WireMessage::Welcome => HandshakeMessage::Welcome,
        WireMessage::Refuse { reason } => HandshakeMessage::Refuse(reason.to_string()),
        WireMessage::State { offset, bytes } => HandshakeMessage::State { offset: *offset, bytes: bytes.len() as u64 },
        WireMessage::StateEnd { total } => HandshakeMessage::StateEnd(*total),
        WireMessage::Ready { digest } => HandshakeMessage::Ready(digest.clone()),
        other => HandshakeMessage::Other(other.name()),
    }
}

/// Converts a wire Greet to the identity that the handshake logic uses.
#[must_use]
pub fn to_identity(greet: &Greet) -> PeerIdentity {
    let Greet { vm, generation, arbiter, holder, nonce } = greet.clone();
    PeerIdentity { vm, generation, arbiter, holder, nonce }
}

/// Converts an identity to a wire Greet.
#[must_use]
pub fn to_greet(identity: PeerIdentity) -> Greet {
    let PeerIdentity { vm, generation, arbiter, holder, nonce } = identity;
    Greet { vm, generation, arbiter, holder, nonce }
}

/// Extracts the offer from a Hello. `running` is false, because a separate earlier message sets it.
#[must_use]
pub fn to_offer(hello: &Hello) -> WorkloadOffer {
    let disks = hello.disks.iter().map(|disk| OfferedDisk {
        slot: disk.slot,
        shared: disk.shared,
        bytes: disk.bytes,
        content_hash: disk.content_hash,
    });
    WorkloadOffer {
        vm: hello.vm.clone(),
        generation: hello.generation,
        ram_bytes: hello.ram_bytes,
        disks: disks.collect(),
        heartbeat_ns: hello.heartbeat_ns,
        failure_ns: hello.failure_ns,
        snapshot_bytes: hello.snapshot_bytes,
        running: false,
    }
}
