//! Fuzzes decoding a native workload's preemption events and page hashes, and scanning machine code for `cpuid` and
//! other non-deterministic instructions.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    pollux_native::fuzz_decoders(bytes);
    pollux_worker::fuzz_code(bytes);
});
