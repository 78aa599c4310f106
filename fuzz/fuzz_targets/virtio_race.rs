//! Fuzzes the virtio devices with guest memory that changes between their reads.
#![no_main]

#[path = "../../crates/core/virtio/tests/changing_memory/exercise.rs"]
mod exercise;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    exercise::exercise(bytes);
});
