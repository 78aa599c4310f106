//! Fuzzes the file that places a snapshot in a history. An accepted index round-trips.
#![no_main]

use pollux_api::SnapshotIndex;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Ok(index) = SnapshotIndex::decode(bytes) {
        assert_eq!(SnapshotIndex::decode(&serde_json::to_vec(&index).unwrap()), Ok(index));
    }
});
