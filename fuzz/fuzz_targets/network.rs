//! Fuzzes the library OS's TCP/IP stack with frames and socket operations. `exercise.rs` lists the invariants.
#![no_main]
#![allow(dead_code)]

#[path = "../../crates/machines/libos/tests/hostile/drive.rs"]
mod drive;
#[path = "../../crates/machines/libos/tests/network/exercise.rs"]
mod exercise;
#[path = "../../crates/machines/libos/tests/network/frames.rs"]
mod frames;
#[path = "../../crates/machines/libos/tests/network/machine.rs"]
mod machine;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    exercise::check(bytes);
});
