//! Fuzzes parsing a native workload's snapshot from a file or a peer. Only the part that the host process parses is
//! covered; the rest goes to the sandboxed guest process.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::fix_checksums;

fuzz_target!(init: pollux_fuzz::check_seeds("native_snapshot", pollux_native::fuzz_snapshot), |bytes: &[u8]| {
    let _ = pollux_native::fuzz_snapshot(bytes);
    let mut sealed = bytes.to_vec();
    fix_checksums::snapshot(&mut sealed);
    let _ = pollux_native::fuzz_snapshot(&sealed);
});
