//! Tests for the replication channel: round trips with any chunking, and corruption reported at the correct
//! offset.

use crate::common;
use crate::common::{decode_all, every_message, every_record, record, records};
use pollux_codec::frame::{self, Compression, FrameDecoder, FrameError, HEADER_BYTES};
use pollux_codec::message::WireMessage;
use pollux_codec::record::{MAX_BATCH_RECORDS, RecordError};
use pollux_types::*;
use pollux_types::{Hint, Message};
use proptest::prelude::*;

const RECORDS: u8 = pollux_codec::message::kind::RECORDS;

fn encode_frame(kind: u8, payload: &[u8], compression: Compression) -> Vec<u8> {
    let mut out = Vec::new();
    frame::encode(&mut out, kind, Generation(1), payload, compression);
    out
}

fn concat_records(messages: Vec<WireMessage>) -> Vec<Record> {
    let records = |message| match message {
        WireMessage::Protocol(Message::Records { records, .. }) => records,
        other => panic!("{}", other.name()),
    };
    messages.into_iter().flat_map(records).collect()
}

#[test]
fn messages_round_trip_in_any_chunking() {
    let messages = every_message();
    let bytes: Vec<u8> = messages.iter().flat_map(WireMessage::encode).collect();
    for chunk_size in [1, 3, 16, bytes.len()] {
        let mut decoder = FrameDecoder::new();
        let mut decoded = Vec::new();
        for chunk in bytes.chunks(chunk_size) {
            decoder.push(chunk);
            while let Some(message) = decoder.poll().expect("decode the frame") {
                decoded.push(message);
            }
        }
        assert_eq!(decoded, messages);
        assert_eq!((decoder.offset(), decoder.pending_bytes()), (bytes.len() as u64, 0));
    }
}

#[test]
fn bit_flip_is_detected_after_preceding_messages() {
    let messages = every_message();
    let mut frame_offsets = vec![0];
    let mut bytes = Vec::new();
    for message in &messages {
        message.encode_into(&mut bytes);
        frame_offsets.push(bytes.len());
    }
    for bit in 0..bytes.len() * 8 {
        let mut corrupted = bytes.clone();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        let (decoded, error) = decode_all(&corrupted);
        let corrupted_frame = frame_offsets.iter().filter(|&&start| start <= bit / 8).count() - 1;
        assert_eq!(decoded[..], messages[..corrupted_frame], "bit {bit}");
        assert_eq!(error.map(|e| e.offset()), Some(frame_offsets[corrupted_frame] as u64), "bit {bit}");
    }
}

#[test]
fn decoder_error_is_permanent() {
    let mut bytes = WireMessage::Welcome.encode();
    bytes.extend_from_slice(b"GET / HTTP/1.1\r\n\r\n");
    let mut decoder = FrameDecoder::new();
    decoder.push(&bytes);
    assert_eq!(decoder.poll(), Ok(Some(WireMessage::Welcome)));
    let error = FrameError::NotAFrame { offset: HEADER_BYTES as u64, found: *b"GET " };
    assert_eq!(decoder.poll(), Err(error.clone()));
    decoder.push(&WireMessage::Welcome.encode());
    assert_eq!(decoder.poll(), Err(error));
    assert_eq!(decoder.offset(), HEADER_BYTES as u64);
}

#[test]
fn unsupported_version_is_reported_first() {
    let mut bytes = WireMessage::Welcome.encode();
    bytes[3] = 9;
    bytes[4..].fill(0xee);
    let (_, error) = decode_all(&bytes[..4]);
    assert_eq!(error, Some(FrameError::Version { offset: 0, found: 9 }));
    assert!(error.is_some_and(|e| e.to_line().contains("both sides")));
}

#[test]
fn oversized_frame_is_rejected_from_header() {
    let oversized = vec![0; frame::MAX_PAYLOAD_BYTES + 1];
    let bytes = encode_frame(4, &oversized, Compression::Uncompressed);
    let (_, error) = decode_all(&bytes[..HEADER_BYTES]);
    assert_eq!(error, Some(FrameError::TooLong { offset: 0, bytes: oversized.len() as u64 }));
}

#[test]
fn only_compressible_payloads_are_compressed() {
    let zeros = WireMessage::State { offset: 0, bytes: vec![0; 1 << 20] };
    assert!(zeros.encode().len() < 1 << 13, "{}", zeros.encode().len());
    assert_eq!(decode_all(&zeros.encode()).0, [zeros]);
    let random_state = WireMessage::State { offset: 0, bytes: common::random_bytes(1 << 16) };
    assert_eq!(random_state.encode().len(), HEADER_BYTES + 8 + (1 << 16));
    assert_eq!(decode_all(&random_state.encode()).0, [random_state]);
}

#[test]
fn long_states_and_batches_are_split_and_stay_in_order() {
    let state = WireMessage::State { offset: 5, bytes: (0..9u32 << 20).map(|i| (i >> 12) as u8).collect() };
    let mut next = 5;
    for message in decode_all(&state.encode()).0 {
        let WireMessage::State { offset, bytes } = message else { panic!("{}", message.name()) };
        assert_eq!(offset, next);
        next += bytes.len() as u64;
    }
    assert_eq!(next, 5 + (9 << 20));
    let packet = |lsn| record(lsn, lsn, RecordBody::Input(Input::Packet { slot: 0, frame: vec![1; 9 << 20] }));
    let barriers = (4..200_000).map(|lsn| record(lsn, lsn, RecordBody::OutputBarrier));
    let records: Vec<_> = (1..4).map(packet).chain(barriers).collect();
    let message = WireMessage::Protocol(Message::Records {
        generation: Generation(1),
        released: Lsn(0),
        records: records.clone(),
    });
    let (decoded, error) = decode_all(&message.encode());
    assert_eq!(error, None);
    assert!(decoded.len() >= 6, "{}", decoded.len());
    assert!(concat_records(decoded) == records);
}

#[test]
fn small_records_encode_compactly() {
    let bytes_per_record = |records: Vec<Record>| {
        let count = records.len();
        let message = |records| {
            WireMessage::Protocol(Message::Records { generation: Generation(9), released: Lsn(1 << 40), records })
        };
        (message(records).encode().len() - message(vec![]).encode().len()) / count
    };
    let position = |i: u64| (1 + (1 << 40) + i, (1 << 50) + i * 100_000);
    let barriers = (0..1000).map(|i| record(position(i).0, position(i).1, RecordBody::OutputBarrier)).collect();
    assert!(bytes_per_record(barriers) <= 4);
    let clock = |i: u64| {
        let time = VirtTime((1 << 50) + i * 1_000_000);
        let rate = ClockRate((10 << 32) + i * 1000);
        record(position(i).0, position(i).1, RecordBody::Input(Input::Clock { time, rate }))
    };
    assert!(bytes_per_record((0..1000).map(clock).collect()) <= 10);
}

#[test]
fn unordered_or_oversized_batch_is_rejected() {
    let first = record(5, 100, RecordBody::OutputBarrier);
    let second = record(6, 99, RecordBody::OutputBarrier);
    let (batch, _) = pollux_codec::record::encode(Lsn(0), &[first.clone(), second]);
    let error = RecordError::OutOfOrder { index: 1, lsn: Lsn(6), icount: Icount(99) };
    let (_, found) = decode_all(&encode_frame(RECORDS, &batch, Compression::Uncompressed));
    assert_eq!(found, Some(FrameError::Records { offset: 0, error }));
    let (batch, _) = pollux_codec::record::encode(Lsn(0), &[first.clone(), first]);
    assert!(matches!(pollux_codec::record::decode(&batch), Err(RecordError::OutOfOrder { index: 1, .. })));
    let count = MAX_BATCH_RECORDS as u64 + 1;
    let mut batch = vec![1, 0];
    pollux_codec::varint::put(&mut batch, count);
    batch.extend(vec![0; 2 * count as usize]);
    assert_eq!(pollux_codec::record::decode(&batch), Err(RecordError::TooMany { count }));
}

#[test]
fn decompressed_size_is_bounded() {
    let decode_compressed = |len: u32, block: &[u8]| {
        let payload = [&len.to_le_bytes()[..], block].concat();
        let mut bytes = encode_frame(4, &payload, Compression::Uncompressed);
        bytes[5] = 1;
        let crc = pollux_codec::crc32c(&bytes[..24]);
        bytes[24..28].copy_from_slice(&crc.to_le_bytes());
        decode_all(&bytes).1
    };
    let decompress_error = Some(FrameError::Decompress { offset: 0 });
    assert_eq!(decode_compressed(64 << 20, &[0; 100]), decompress_error);
    assert_eq!(decode_compressed((64 << 20) + 1, &[0; 1 << 19]), decompress_error);
    assert_eq!(decode_compressed(9, &[0x10, 7]), decompress_error);
}

proptest! {
    #[test]
    fn arbitrary_input_does_not_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..300), kind in 0u8..27, lz4: bool,
    ) {
        let _ = decode_all(&bytes);
        let compression = if lz4 { Compression::Lz4 } else { Compression::Uncompressed };
        let _ = decode_all(&encode_frame(kind, &bytes, compression));
        let versioned = [&[1], &bytes[..]].concat();
        let _ = decode_all(&encode_frame(RECORDS, &versioned, compression));
    }

    #[test]
    fn malformed_payload_with_valid_checksum_does_not_panic(
        index in 0usize..12, at: prop::sample::Index, byte: u8, cut: prop::sample::Index,
    ) {
        // Simulates a faulty peer rather than a faulty link: the checksums are computed after the corruption.
        let bytes = every_message()[index].encode();
        let (kind, mut payload) = (bytes[4], bytes[HEADER_BYTES..].to_vec());
        if !payload.is_empty() {
            let at = at.index(payload.len());
            payload[at] = byte;
            payload.truncate(cut.index(payload.len()) + 1);
        }
        let _ = decode_all(&encode_frame(kind, &payload, Compression::Uncompressed));
    }

    #[test]
    fn records_round_trip(records in records(), generation: u64, released: u64) {
        let message = WireMessage::Protocol(Message::Records { generation: Generation(generation), released: Lsn(released), records });
        prop_assert_eq!(decode_all(&message.encode()), (vec![message], None));
    }

    #[test]
    fn digest_round_trips(digest in common::digest()) {
        let message = WireMessage::Ready { digest };
        prop_assert_eq!(decode_all(&message.encode()), (vec![message], None));
    }

    #[test]
    fn checkpoint_part_round_trips(part in common::part(), lsn: u64, generation: u64) {
        let message = WireMessage::Protocol(Message::Checkpoint { generation: Generation(generation), lsn: Lsn(lsn), number: lsn / 3, part });
        prop_assert_eq!(decode_all(&message.encode()), (vec![message], None));
    }

    #[test]
    fn truncated_stream_yields_prefix(cut: prop::sample::Index) {
        let messages = every_message();
        let bytes: Vec<u8> = messages.iter().flat_map(WireMessage::encode).collect();
        let (decoded, error) = decode_all(&bytes[..cut.index(bytes.len())]);
        prop_assert_eq!(error, None);
        prop_assert!(messages.starts_with(&decoded));
    }
}

#[test]
fn sample_records_round_trip() {
    let message = WireMessage::Protocol(Message::Records {
        generation: Generation(0),
        released: Lsn(0),
        records: every_record(),
    });
    assert_eq!(decode_all(&message.encode()).0, [message]);
}

#[test]
fn golden_handshake_decodes() {
    let greet = pollux_codec::message::Greet {
        vm: "castor".into(),
        generation: Generation(3),
        arbiter: core::array::from_fn(|i| i as u8),
        holder: "host-a-17".into(),
        nonce: [0xa5; 32],
    };
    let messages = vec![
        WireMessage::Greet(greet),
        WireMessage::Challenge { nonce: [1; 32], proof: [2; 32] },
        WireMessage::Proof { proof: core::array::from_fn(|i| i as u8) },
    ];
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/channel/v4/introduction");
    let written: Vec<u8> = messages.iter().flat_map(WireMessage::encode).collect();
    let bytes = std::fs::read(path).expect("read the golden file");
    assert_eq!(decode_all(&bytes), (messages, None));
    for length in 0..written.len() {
        assert!(decode_all(&written[..length]).0.len() < 3, "{length} bytes");
    }
}
