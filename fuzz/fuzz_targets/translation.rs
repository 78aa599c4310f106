//! Fuzzes the address translation between a guest with a floating address and the cluster network.
//!
//! It also fuzzes the software offloads, which every frame passes.
//!
//! Invariants for any frame in either direction: no panic, and each segment is short and has a valid checksum.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_gateway::{StaticLease, Translation, echo, offload};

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
    std::hint::black_box((echo::parse_reply(frame), echo::parse_arp_reply(frame)));
    std::hint::black_box(offload::is_intact_on_switch(frame));
    let segment_bytes = frame.first_chunk().copied().map_or(0, u16::from_be_bytes);
    offload::to_large_frame(frame.to_vec(), segment_bytes, |large| {
        offload::to_plain_frames(&large, |segment| {
            assert!(segment.len() <= offload::MAX_PLAIN_FRAME_BYTES && offload::has_valid_checksum(&segment));
        });
    });
});
