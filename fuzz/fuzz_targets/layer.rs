//! Fuzzes the writable layer in a snapshot file. No write lies outside the disk.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pollux_replica::layer::fuzz_layer(bytes));
