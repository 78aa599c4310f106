//! Fuzzes the library OS's TCP/IP stack with frames and socket operations. `exercise.rs` lists the invariants.
#![no_main]
#![allow(dead_code)]

#[path = "../../crates/native/libos/tests/hostile/drive.rs"]
mod drive;
#[path = "../../crates/native/libos/tests/network/exercise.rs"]
mod exercise;
#[path = "../../crates/native/libos/tests/network/frames.rs"]
mod frames;
#[path = "../../crates/native/libos/tests/network/machine.rs"]
mod machine;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    check_batch(bytes);
    exercise::check(bytes);
});

/// Any bytes are a batch of frames, from which exactly the rejected frames can be removed.
fn check_batch(bytes: &[u8]) {
    let batch = pollux_types::Frames::from_bytes(bytes.to_vec());
    let mut kept = batch.clone();
    kept.retain_mut(|frame| frame.bytes.len() % 3 != 1);
    assert!(kept.iter().eq(batch.iter().filter(|frame| frame.bytes.len() % 3 != 1)));
}
