//! Between what two sides say before they are a pair and the wire's messages, as `wire` does for a running pair. Here, and not
//! in `pollux-protocol`, which knows no bytes.
//!
//! Not here: what only a driver has: the pieces of a snapshot, what is said of disks while they are copied.

use alloc::string::ToString;
use pollux_codec::message::{Greet, Hello, Wire};
use pollux_protocol::pairing::{Disk, Greeting, Terms, Word};

/// The message of a word; `hello`: what a Hello says besides. `None`: a word that is not said like this.
#[must_use]
pub fn to_wire(word: Word, hello: Option<&Hello>) -> Option<Wire> {
    Some(match word {
        Word::Greet(greeting) => Wire::Greet(to_greet(greeting)),
        Word::Challenge { nonce, proof } => Wire::Challenge { nonce, proof },
        Word::Proof(proof) => Wire::Proof { proof },
        Word::Running => Wire::Running,
        Word::Hello(_) => Wire::Hello(hello?.clone()),
        Word::Welcome => Wire::Welcome,
        Word::Refuse(reason) => Wire::Refuse { reason },
        Word::Ready(digest) => Wire::Ready { digest },
        Word::Instant(_) | Word::Disks | Word::State { .. } | Word::StateEnd(_) | Word::Other(_) => {
            return None;
        }
    })
}

/// What a message says, as far as the pairing is concerned.
#[must_use]
pub fn to_word(wire: &Wire) -> Word {
    match wire {
        Wire::Greet(greet) => Word::Greet(to_greeting(greet)),
        Wire::Challenge { nonce, proof } => Word::Challenge { nonce: *nonce, proof: *proof },
        Wire::Proof { proof } => Word::Proof(*proof),
        Wire::Running => Word::Running,
        Wire::Hello(hello) => Word::Hello(terms(hello)),
        Wire::Instant { lsn } => Word::Instant(*lsn),
        Wire::Disks { .. } => Word::Disks,
        Wire::Welcome => Word::Welcome,
        Wire::Refuse { reason } => Word::Refuse(reason.to_string()),
        Wire::State { offset, bytes } => Word::State { offset: *offset, bytes: bytes.len() as u64 },
        Wire::StateEnd { total } => Word::StateEnd(*total),
        Wire::Ready { digest } => Word::Ready(digest.clone()),
        other => Word::Other(other.name()),
    }
}

/// Who asks, as somebody decides by it.
#[must_use]
pub fn to_greeting(greet: &Greet) -> Greeting {
    let Greet { vm, generation, arbiter, holder, nonce } = greet.clone();
    Greeting { vm, generation, arbiter, holder, nonce }
}

/// The same as it is sent.
#[must_use]
pub fn to_greet(greeting: Greeting) -> Greet {
    let Greeting { vm, generation, arbiter, holder, nonce } = greeting;
    Greet { vm, generation, arbiter, holder, nonce }
}

/// What of a Hello somebody decides by. Whether the VM runs is said before it.
#[must_use]
pub fn terms(hello: &Hello) -> Terms {
    let disks = hello.disks.iter().map(|disk| Disk {
        slot: disk.slot,
        shared: disk.shared,
        bytes: disk.bytes,
        content_hash: disk.content_hash,
    });
    Terms {
        vm: hello.vm.clone(),
        generation: hello.generation,
        ram_bytes: hello.ram_bytes,
        disks: disks.collect(),
        heartbeat_ns: hello.heartbeat_ns,
        failure_ns: hello.failure_ns,
        snapshot_bytes: hello.snapshot_bytes,
        runs: false,
    }
}
