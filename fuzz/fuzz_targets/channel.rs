//! Fuzzes decoding the replication channel between primary and backup: frames, messages and records.
//!
//! Invariants for any bytes, with and without repaired checksums: no panic; the decoded messages do not depend on how
//! the input is split; a decoded message round-trips, also when it is fragmented.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_codec::frame::{FrameDecoder, FrameError};
use pollux_codec::message::WireMessage;
use pollux_codec::record;
use pollux_fuzz::fix_checksums;

fn decode(bytes: &[u8], chunk_len: usize) -> (Vec<WireMessage>, Option<FrameError>, u64) {
    let mut decoder = FrameDecoder::new();
    let mut messages = Vec::new();
    for chunk_len in bytes.chunks(chunk_len) {
        decoder.push(chunk_len);
        loop {
            match decoder.poll() {
                Ok(Some(wire)) => messages.push(wire),
                Ok(None) => break,
                Err(error) => return (messages, Some(error), decoder.offset()),
            }
        }
        assert!(decoder.pending_bytes() <= bytes.len());
    }
    (messages, None, decoder.offset())
}

fn check(bytes: &[u8]) {
    let unchunked = decode(bytes, bytes.len().max(1));
    let chunked = decode(bytes, 1 + bytes.len() / 7);
    assert_eq!(unchunked, chunked);
    let mut reencoded = Vec::new();
    for wire in unchunked.0.iter() {
        wire.encode_into(&mut reencoded);
    }
    // A decoded batch always fits into one frame again.
    let (second, error, end) = decode(&reencoded, reencoded.len().max(1));
    assert_eq!((&second, error, end), (&unchunked.0, None, reencoded.len() as u64));
    let reencoded: Vec<u8> = second.iter().flat_map(WireMessage::encode_chunked).collect();
    let (third, error, end) = decode(&reencoded, reencoded.len().max(1));
    assert_eq!((third, error, end), (second, None, reencoded.len() as u64));
}

fuzz_target!(|bytes: &[u8]| {
    check(bytes);
    let mut sealed = bytes.to_vec();
    fix_checksums::frames(&mut sealed);
    check(&sealed);
    if let Ok((released, records)) = record::decode(bytes) {
        let (reencoded, rest) = record::encode(released, &records);
        assert!(rest.is_empty());
        assert_eq!(record::decode(&reencoded), Ok((released, records)));
    }
});
