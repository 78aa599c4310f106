//! What the image of a program's volume may hold: see the file that this compiles.
#![no_main]

#[path = "../../crates/linux/volume/tests/anything/drive.rs"]
mod drive;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| drive::check(bytes));
