//! What two replicas must have in common besides their state: the bounds that a guest can feel.

use crate::computer::QUANTUM_STEPS;
use crate::device::uart;
use crate::virtio::{blk, queue, rng};
use pollux_types::REVISION;

/// Since revision 2.
const BOUNDS: [(&str, u64, u64); 8] = [
    ("steps of a hart's turn", QUANTUM_STEPS, 20_000),
    ("characters that the UART keeps", uart::INPUT_MAX as u64, 64),
    ("descriptors of a chain", queue::CHAIN_MAX as u64, 512),
    ("entries of a queue", queue::QUEUE_SIZE_MAX as u64, 256),
    ("bytes of a disk's request", blk::REQUEST_BYTES_MAX, 16 << 20),
    ("bytes that a disk has under way", blk::IN_FLIGHT_BYTES_MAX, 16 << 20),
    ("bytes of zeros in a request", blk::ZERO_BYTES_MAX, 64 << 20),
    ("random bytes of a request", rng::BYTES_MAX, 4096),
];

#[test]
fn a_build_whose_machine_does_something_else_has_another_revision() {
    for (what, now, then) in BOUNDS {
        assert_eq!(
            now, then,
            "{what}: raise pollux_types::REVISION, or older builds will be taken for replicas"
        );
    }
    assert_eq!(REVISION, 5, "write the new revision's bounds down here");
}
