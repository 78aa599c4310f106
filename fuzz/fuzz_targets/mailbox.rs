//! Fuzzes the shared memory from which a replica reads the responses of a native workload's workers.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pollux_native::fuzz_mailbox(bytes));
