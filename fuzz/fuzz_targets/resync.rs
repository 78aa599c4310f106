//! Fuzzes decoding the messages that resynchronize a backup's disk, and the dirty map file beside a disk image.
//!
//! Invariants for any bytes, with and without a repaired checksum: no panic; frames and headers have exactly one
//! encoding; the extents in a frame increase.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_codec::crc32c;
use pollux_codec::dirty_map::{DirtyMapHeader, HEADER_BYTES, decode_eras};
use pollux_codec::resync::{MAX_DATA_BYTES, ResyncMessage};

fn is_increasing(mut extents: impl Iterator<Item = u64>) -> bool {
    extents.next().is_none_or(|first| extents.try_fold(first, |last, next| (next > last).then_some(next)).is_some())
}

fn check_header(bytes: &[u8]) {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else { return };
    let mut with_checksum = *header;
    let checksum = crc32c(&with_checksum[..HEADER_BYTES - 4]);
    with_checksum[HEADER_BYTES - 4..].copy_from_slice(&checksum.to_le_bytes());
    for header in [header, &with_checksum] {
        if let Some(found) = DirtyMapHeader::decode(header) {
            assert_eq!(&found.encode(), header);
            for point in &found.sync_points {
                assert!(found.era_of(point).is_some_and(|era| era > 0 && era <= found.era));
            }
        }
    }
}

fuzz_target!(|bytes: &[u8]| {
    if let Ok(frame) = ResyncMessage::decode(bytes) {
        assert_eq!(frame.encode(), bytes);
        match &frame {
            ResyncMessage::Checksums { checksums, .. } => {
                assert!(is_increasing(checksums.iter().map(|(extent, _)| *extent)))
            }
            ResyncMessage::Mismatches { extents, .. } => {
                assert!(is_increasing(extents.iter().map(|(extent, _)| *extent)))
            }
            ResyncMessage::Data { bytes, .. } => assert!((1..=MAX_DATA_BYTES).contains(&bytes.len())),
            _ => {}
        }
    }
    check_header(bytes);
    if let Some(stamps) = decode_eras(bytes, 300) {
        assert!(stamps.len() * 2 == bytes.len() && stamps.iter().all(|stamp| *stamp <= 300));
    }
});
