//! Fuzzes the requests of a compromised replica to its broker, which are executed on a real directory.
//!
//! Invariants for any request: no panic; no response has the host's key; the claims of another workload stay as they are.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let directory = pollux_fuzz::temp_dir("broker");
    let _ = std::fs::remove_dir_all(&directory);
    pollux_replica::broker::fuzz::check_request(&directory, bytes);
});
