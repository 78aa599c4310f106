//! What a guest's process may say to its node, and what code may look like in which `cpuid` is looked for.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pollux_native::read_anything(bytes));
