//! Fuzzes the library OS's syscalls, root image loading and ELF loading. The included file lists the invariants.
#![no_main]

#[path = "../../crates/machines/libos/tests/hostile/drive.rs"]
mod drive;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    drive::check(bytes);
});
