//! What a program may ask of the library OS, and what a root image and an ELF file may hold: see the file that this compiles.
#![no_main]

#[path = "../../crates/linux/libos/tests/hostile/drive.rs"]
mod drive;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    drive::check(bytes);
});
