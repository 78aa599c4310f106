//! Fuzzes the address translation between a guest with a floating address and the cluster network.
//!
//! Invariant for any frame in either direction: no panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_switch::{StaticLease, Translation};

fuzz_target!(|frame: &[u8]| {
    let lease = |address: [u8; 4], router: Option<[u8; 4]>| StaticLease {
        address: address.into(),
        prefix: 24,
        router: router.map(Into::into),
        dns: Vec::new(),
        in_cluster: false,
    };
    let cluster = lease([10, 0, 2, 15], Some([10, 0, 2, 2]));
    let translation = Translation::new(&mut lease([192, 0, 2, 50], None), &cluster, [2; 6]);
    if translation.carries(frame) {
        translation.outbound(&mut frame.to_vec(), drop);
    }
    translation.inbound(&mut frame.to_vec(), drop);
});
