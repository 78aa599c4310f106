//! Fuzzes reading a recording file from an untrusted source.
//!
//! Invariants for any bytes, with and without repaired checksums: no panic; the result does not depend on how the file
//! is split; log sequence numbers increase; the valid prefix lies within the file.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_codec::logfile::{LogEnd, LogError, LogHeader, LogItem, LogReader};
use pollux_fuzz::fix_checksums;
use pollux_types::Record;

type ReadResult = (Option<LogHeader>, Vec<u8>, Vec<Record>, Result<LogEnd, LogError>);

fn read(bytes: &[u8], chunk_len: usize) -> ReadResult {
    let mut reader = LogReader::new();
    let mut header = None;
    let mut snapshot = Vec::new();
    let mut all_records = Vec::new();
    'file: for chunk_len in bytes.chunks(chunk_len) {
        reader.push(chunk_len);
        loop {
            match reader.poll() {
                Ok(Some(LogItem::Header(found))) => assert!(header.replace(found).is_none()),
                Ok(Some(LogItem::Snapshot { offset, bytes })) => {
                    assert_eq!(offset, snapshot.len() as u64);
                    snapshot.extend_from_slice(&bytes);
                }
                Ok(Some(LogItem::Records(records))) => all_records.extend(records),
                Ok(None) => break,
                Err(_) => break 'file,
            }
        }
    }
    (header, snapshot, all_records, reader.finish())
}

fn check(bytes: &[u8]) {
    let unchunked = read(bytes, bytes.len().max(1));
    // For a corrupt file, only the reported end may depend on the chunk size.
    let chunked = read(bytes, 1 + bytes.len() / 5);
    assert_eq!((&unchunked.0, &unchunked.1, &unchunked.2), (&chunked.0, &chunked.1, &chunked.2));
    assert_eq!(unchunked.3.is_ok(), chunked.3.is_ok());
    let is_ordered = |pair: &[Record]| pair[0].lsn < pair[1].lsn && pair[0].icount <= pair[1].icount;
    assert!(unchunked.2.windows(2).all(is_ordered));
    if let Ok(LogEnd::Truncated { valid_bytes, torn_bytes }) = unchunked.3 {
        assert_eq!(valid_bytes + torn_bytes, bytes.len() as u64);
        if torn_bytes > 0 {
            let valid_prefix = read(&bytes[..valid_bytes as usize], valid_bytes as usize);
            assert_eq!(
                (valid_prefix.2, valid_prefix.3),
                (unchunked.2, Ok(LogEnd::Truncated { valid_bytes, torn_bytes: 0 }))
            );
        }
    }
}

fuzz_target!(|bytes: &[u8]| {
    check(bytes);
    let mut sealed = bytes.to_vec();
    fix_checksums::log(&mut sealed);
    check(&sealed);
});
