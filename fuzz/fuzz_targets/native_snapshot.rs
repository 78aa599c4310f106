//! Snapshots of a native workload from a file or a peer. Only the part that the host process parses is
//! covered; the rest goes to the runner, which is sandboxed.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::seal;

fuzz_target!(|bytes: &[u8]| {
    let _ = pollux_native::fuzz_snapshot(bytes);
    let mut sealed = bytes.to_vec();
    seal::snapshot(&mut sealed);
    let _ = pollux_native::fuzz_snapshot(&sealed);
});
