//! Checks that the guest-visible limits do not change without a new machine revision, because the primary and the
//! backup must agree on them.

use crate::device::uart;
use crate::machine::QUANTUM_STEPS;
use crate::virtio::{blk, queue, rng};
use pollux_types::MACHINE_REVISION;

/// (name, current value, value since revision 2).
const LIMITS: [(&str, u64, u64); 8] = [
    ("steps per quantum", QUANTUM_STEPS, 20_000),
    ("UART input buffer size", uart::MAX_INPUT_BYTES as u64, 64),
    ("descriptors per chain", queue::MAX_CHAIN_LEN as u64, 512),
    ("entries per queue", queue::MAX_QUEUE_SIZE as u64, 256),
    ("bytes per disk request", blk::MAX_REQUEST_BYTES, 16 << 20),
    ("disk bytes in flight", blk::MAX_IN_FLIGHT_BYTES, 16 << 20),
    ("bytes per write-zeroes request", blk::MAX_ZERO_BYTES, 64 << 20),
    ("bytes per entropy request", rng::MAX_REQUEST_BYTES, 4096),
];

#[test]
fn guest_visible_limits_match_revision() {
    for (name, actual, expected) in LIMITS {
        assert_eq!(
            actual, expected,
            "{name} changed: increment pollux_types::REVISION, or incompatible older builds will be \
             accepted as replicas"
        );
    }
    assert_eq!(MACHINE_REVISION, 6, "record the limits of the new revision here");
}
