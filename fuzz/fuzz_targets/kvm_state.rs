//! Fuzzes the snapshots, checkpoints and kernel headers of an x86-64 VM.
#![no_main]

#[path = "../../crates/vm/kvm/tests/untrusted/exercise.rs"]
mod exercise;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    exercise::exercise(bytes);
});
