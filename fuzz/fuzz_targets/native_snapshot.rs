//! The snapshot of a native machine that has begun, as files or peers may give it: as far as the node reads it, for what it
//! makes of the rest is a guest's process, which it does not trust.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::seal;

fuzz_target!(|bytes: &[u8]| {
    let _ = pollux_native::read_any_snapshot(bytes);
    let mut sealed = bytes.to_vec();
    seal::snapshot(&mut sealed);
    let _ = pollux_native::read_any_snapshot(&sealed);
});
