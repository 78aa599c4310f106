//! Fuzzes the tar archive in which a client of the HTTP API sends a workload.
//!
//! Invariants for any bytes: no panic; nothing stays on the host's disk.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_daemon::{HostDir, fuzz};

fuzz_target!(|bytes: &[u8]| {
    // Random changes would hardly ever keep the checksum of a header (POSIX, pax, "ustar Interchange Format").
    let mut bytes = bytes.to_vec();
    for block in bytes.chunks_exact_mut(512).filter(|block| block[257..].starts_with(b"ustar")) {
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..156].copy_from_slice(format!("{sum:07o}\0").as_bytes());
    }
    let host = HostDir(pollux_fuzz::temp_dir("upload"));
    std::fs::create_dir_all(host.path()).unwrap();
    fuzz::upload(&host, &bytes);
    std::fs::remove_dir(host.path().join("staging")).and_then(|()| std::fs::remove_dir(host.path())).unwrap();
});
