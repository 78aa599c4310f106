//! Tests for recordings: closed, truncated and corrupt files, and compatibility with version 1.

use crate::common::{every_record, record, records};
use pollux_codec::frame::FrameError;
use pollux_codec::logfile::{self, LogEnd, LogError, LogHeader, LogItem, LogReader};
use pollux_codec::message::WireMessage;
use pollux_types::*;
use proptest::prelude::*;

const SNAPSHOT: &[u8] = b"the machine's state";

fn header() -> LogHeader {
    LogHeader {
        generation: Generation(7),
        vm: "castor".into(),
        config: vec![1, 2, 3],
        snapshot_bytes: SNAPSHOT.len() as u64,
    }
}

/// Returns an unclosed recording with two batches, and the offset of the second batch.
fn unclosed_recording() -> (Vec<u8>, usize) {
    let mut bytes = header().encode();
    bytes.extend_from_slice(SNAPSHOT);
    let records = every_record();
    let (first, second) = records.split_at(9);
    bytes.extend_from_slice(&logfile::encode_records(first));
    let second_batch_offset = bytes.len();
    bytes.extend_from_slice(&logfile::encode_records(second));
    (bytes, second_batch_offset)
}

fn closed_recording() -> Vec<u8> {
    let (mut bytes, _) = unclosed_recording();
    bytes.extend_from_slice(&logfile::encode_end(every_record().len() as u64));
    bytes
}

#[derive(Default, PartialEq, Debug)]
struct Contents {
    header: Option<LogHeader>,
    snapshot: Vec<u8>,
    records: Vec<Record>,
}

fn read(bytes: &[u8], chunk_size: usize) -> (Contents, Result<LogEnd, LogError>) {
    let mut reader = LogReader::new();
    let mut contents = Contents::default();
    for chunk in bytes.chunks(chunk_size) {
        reader.push(chunk);
        loop {
            match reader.poll() {
                Ok(Some(LogItem::Header(header))) => contents.header = Some(header),
                Ok(Some(LogItem::Snapshot { offset, bytes })) => {
                    assert_eq!(offset, contents.snapshot.len() as u64);
                    contents.snapshot.extend(bytes);
                }
                Ok(Some(LogItem::Records(records))) => contents.records.extend(records),
                Ok(None) => break,
                Err(error) => return (contents, Err(error)),
            }
        }
    }
    let end = reader.finish();
    (contents, end)
}

#[test]
fn closed_recording_round_trips_in_any_chunking() {
    let bytes = closed_recording();
    for chunk_size in [1, 7, bytes.len()] {
        let (contents, end) = read(&bytes, chunk_size);
        assert_eq!(end, Ok(LogEnd::Closed));
        let complete = Contents { header: Some(header()), snapshot: SNAPSHOT.to_vec(), records: every_record() };
        assert_eq!(contents, complete);
    }
}

#[test]
fn truncated_recording_reports_valid_length() {
    let (bytes, second_batch_offset) = unclosed_recording();
    let start = header().encode().len() + SNAPSHOT.len();
    for cut in 1..=bytes.len() {
        let (contents, end) = read(&bytes[..cut], 64);
        if cut < start {
            assert!(matches!(end, Err(LogError::TruncatedStart { at, .. }) if at == cut as u64), "{cut}: {end:?}");
            continue;
        }
        let valid = [bytes.len(), second_batch_offset, start].into_iter().find(|&valid| valid <= cut).unwrap_or(0);
        let torn_bytes = (cut - valid) as u64;
        let expected = LogEnd::Truncated { valid_bytes: valid as u64, torn_bytes };
        assert_eq!(end, Ok(expected), "{cut}");
        assert!(every_record().starts_with(&contents.records));
    }
}

#[test]
fn trailing_zeros_are_truncation_unless_followed_by_data() {
    let (mut bytes, _) = unclosed_recording();
    let good_bytes = bytes.len() as u64;
    bytes.extend_from_slice(&[0; 5000]);
    for chunk_size in [1, 100, bytes.len()] {
        let (contents, end) = read(&bytes, chunk_size);
        assert_eq!(end, Ok(LogEnd::Truncated { valid_bytes: good_bytes, torn_bytes: 5000 }));
        assert_eq!(contents.records, every_record());
    }
    bytes.push(1);
    let (_, end) = read(&bytes, 100);
    assert!(matches!(end, Err(LogError::Corrupt(e)) if e.offset() == good_bytes));
}

#[test]
fn truncated_recording_can_be_resumed() {
    let (mut bytes, second_batch_offset) = unclosed_recording();
    bytes.truncate(bytes.len() - 1);
    assert!(
        matches!(read(&bytes, 64).1, Ok(LogEnd::Truncated { valid_bytes, .. }) if valid_bytes == second_batch_offset as u64)
    );
    bytes.truncate(second_batch_offset);
    bytes.extend_from_slice(&logfile::encode_records(&every_record()[9..]));
    bytes.extend_from_slice(&logfile::encode_end(every_record().len() as u64));
    let (contents, end) = read(&bytes, 64);
    assert_eq!((contents.records, end), (every_record(), Ok(LogEnd::Closed)));
}

#[test]
fn bit_flip_is_reported_as_corruption() {
    let bytes = closed_recording();
    let snapshot = header().encode().len()..header().encode().len() + SNAPSHOT.len();
    for bit in 0..bytes.len() * 8 {
        if snapshot.contains(&(bit / 8)) {
            // The snapshot has its own checksums.
            continue;
        }
        let mut corrupted = bytes.clone();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        let (contents, end) = read(&corrupted, bytes.len());
        assert!(end.is_err(), "bit {bit}: {end:?}");
        assert!(every_record().starts_with(&contents.records));
    }
}

#[test]
fn wrong_magic_version_and_message_are_distinguished() {
    assert!(matches!(read(b"PK\x03\x04 a zip file", 64).1, Err(LogError::NotALog { .. })));
    let mut newer_version = closed_recording();
    newer_version[8] = 9;
    assert_eq!(read(&newer_version, 64).1, Err(LogError::UnknownFormat { found: 9 }));
    let (mut bytes, _) = unclosed_recording();
    let at = bytes.len() as u64;
    bytes.extend_from_slice(&WireMessage::Welcome.encode());
    assert_eq!(read(&bytes, 64).1, Err(LogError::UnexpectedMessage { at, name: "Welcome" }));
}

#[test]
fn missing_unordered_and_trailing_records_are_rejected() {
    let (unclosed, _) = unclosed_recording();
    let read_with_suffix = |suffix: Vec<u8>| read(&[unclosed.clone(), suffix].concat(), 64).1;
    let found = every_record().len() as u64;
    assert_eq!(read_with_suffix(logfile::encode_end(99)), Err(LogError::CountMismatch { found, expected: 99 }));
    let stale_lsn = logfile::encode_records([record(1, u64::MAX, RecordBody::OutputBarrier)]);
    assert!(matches!(read_with_suffix(stale_lsn), Err(LogError::OutOfOrder { lsn: Lsn(1), .. })));
    let stale_icount = logfile::encode_records([record(1 << 40, 1, RecordBody::OutputBarrier)]);
    assert!(matches!(read_with_suffix(stale_icount), Err(LogError::OutOfOrder { icount: Icount(1), .. })));
    let end = logfile::encode_end(found);
    assert!(matches!(read_with_suffix([end.clone(), end.clone()].concat()), Err(LogError::UnexpectedMessage { .. })));
    assert!(matches!(
        read_with_suffix([end.clone(), end[..9].to_vec()].concat()),
        Err(LogError::UnexpectedMessage { .. })
    ));
    assert!(matches!(
        read_with_suffix([&end[..], b"junk"].concat()),
        Err(LogError::Corrupt(FrameError::NotAFrame { .. }))
    ));
}

#[test]
fn header_lengths_are_bounded() {
    let long_name_header = LogHeader { vm: "x".repeat(256), ..header() }.encode();
    assert!(matches!(read(&long_name_header, 64).1, Err(LogError::HeaderCorrupt { .. })));
    let huge_snapshot_header = LogHeader { snapshot_bytes: u64::MAX, ..header() }.encode();
    assert!(matches!(read(&huge_snapshot_header, 64).1, Err(LogError::TruncatedStart { part: "snapshot", .. })));
}

#[test]
fn golden_recording_decodes() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/log/v2/every-record");
    let (contents, end) = read(&std::fs::read(path).expect("read the golden file"), 64);
    assert_eq!(end, Ok(LogEnd::Closed));
    assert_eq!(contents.header, Some(header()));
    assert_eq!(contents.snapshot, SNAPSHOT);
    assert_eq!(contents.records, every_record());
}

proptest! {
    #[test]
    fn records_round_trip_through_file(records in records()) {
        let bytes =
            [logfile::encode_header(0), logfile::encode_records(&records), logfile::encode_end(records.len() as u64)];
        let (contents, end) = read(&bytes.concat(), 4096);
        prop_assert_eq!(end, Ok(LogEnd::Closed));
        prop_assert_eq!(contents.records, records);
    }

    #[test]
    fn arbitrary_input_does_not_panic(
        junk in proptest::collection::vec(any::<u8>(), 0..200), keep: prop::sample::Index, chunk_size in 1usize..80,
    ) {
        let bytes = closed_recording();
        let kept = &bytes[..keep.index(bytes.len())];
        let _ = read(&[kept, &junk].concat(), chunk_size);
        let _ = read(&junk, chunk_size);
    }
}
