//! Fuzzes reading and writing the volume images of native workloads. The included file lists the invariants.
#![no_main]

#[path = "../../crates/native/volume/tests/anything/drive.rs"]
mod drive;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| drive::check(bytes));
