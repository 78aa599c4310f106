//! Messages from a native runner to its host process, and the machine code that is scanned for `cpuid`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pollux_native::fuzz_decoders(bytes));
