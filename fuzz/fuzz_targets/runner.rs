//! Fuzzes parsing a runner's ELF file, which the launcher does before it is confined, and the requests to a runner.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pollux_native::fuzz_runner(bytes));
