//! Tests for chunked frames: round trips, interleaving rules and reassembly limits.

use crate::common::{
    checkpoint_messages, control_messages, decode_all, disk_checksum_messages, every_message, handover_message,
    join_messages, network_messages, random_bytes, record, remus_messages,
};
use pollux_codec::chunk::MAX_CHUNK_BYTES;
use pollux_codec::frame::{self, Compression, FrameDecoder, FrameError, HEADER_BYTES};
use pollux_codec::message::{WireMessage, kind};
use pollux_types::Message;
use pollux_types::*;

const GENERATION: Generation = Generation(3);
const GOLDEN_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/channel");

fn long_records(bytes: usize) -> WireMessage {
    let body =
        RecordBody::Input(Input::DiskDone { slot: 0, request: 9, status: DiskStatus::Ok, data: random_bytes(bytes) });
    let records = vec![record(1, 5, body), record(2, 6, RecordBody::OutputBarrier)];
    WireMessage::Protocol(Message::Records { generation: GENERATION, released: Lsn(0), records })
}

fn split_frames(bytes: &[u8]) -> Vec<&[u8]> {
    let mut rest = bytes;
    std::iter::from_fn(|| {
        let (frame, tail) = rest.split_at(frame::frame_len(rest)?);
        rest = tail;
        Some(frame)
    })
    .collect()
}

fn chunk_frame(generation: u64, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::encode(&mut out, kind::CHUNK, Generation(generation), payload, Compression::Uncompressed);
    out
}

#[test]
fn record_frames_are_split_into_chunks() {
    for message in [long_records(0), long_records(MAX_CHUNK_BYTES), long_records(300_000), long_records(3 << 20)] {
        let bytes = message.encode_chunked();
        assert!(split_frames(&bytes).iter().all(|frame| frame.len() <= HEADER_BYTES + MAX_CHUNK_BYTES));
        let size_ratio = bytes.len() as f64 / message.encode().len() as f64;
        assert!(size_ratio < 1.01, "{size_ratio}");
        assert!(decode_all(&bytes) == decode_all(&message.encode()), "chunked and unchunked frames decode identically");
        assert_eq!(decode_all(&bytes).1, None);
    }
    let small = WireMessage::Protocol(Message::Heartbeat { generation: GENERATION });
    assert_eq!(small.encode_chunked(), small.encode());
}

#[test]
fn only_heartbeats_and_acks_interleave_with_chunks() {
    let bytes = long_records(100_000).encode_chunked();
    let chunks = split_frames(&bytes);
    let insert_after_first_chunk =
        |message: &WireMessage| [chunks[0], &message.encode(), &chunks[1..].concat()].concat();
    let heartbeat = WireMessage::Protocol(Message::Heartbeat { generation: GENERATION });
    assert_eq!(decode_all(&insert_after_first_chunk(&heartbeat)), (vec![heartbeat, long_records(100_000)], None));
    for other in every_message().into_iter().chain([handover_message()]) {
        let (read, error) = decode_all(&insert_after_first_chunk(&other));
        let may_interleave = matches!(
            other,
            WireMessage::Protocol(Message::Heartbeat { .. }) | WireMessage::Protocol(Message::Ack { .. })
        );
        assert_eq!(
            (read.len(), error.is_none()),
            if may_interleave { (2, true) } else { (0, false) },
            "{}",
            other.name()
        );
        let offset = chunks[0].len() as u64;
        assert!(may_interleave || error.is_some_and(|error| error.offset() == offset), "{}", other.name());
    }
}

#[test]
fn invalid_chunks_are_rejected() {
    let oversized = {
        let mut head = Vec::new();
        frame::encode(
            &mut head,
            kind::RECORDS,
            GENERATION,
            &vec![0; frame::MAX_PAYLOAD_BYTES + 1],
            Compression::Uncompressed,
        );
        head.truncate(HEADER_BYTES);
        head
    };
    assert!(matches!(decode_all(&chunk_frame(3, &oversized)).1, Some(FrameError::TooLong { offset: 0, .. })));
    let encoded = long_records(100_000).encode();
    let rejection_reason = |bytes: &[u8]| match decode_all(bytes) {
        (read, Some(FrameError::Chunk { reason, .. })) if read.is_empty() => reason,
        other => panic!("{other:?}"),
    };
    assert!(rejection_reason(&chunk_frame(3, &[])).contains("empty"));
    assert!(rejection_reason(&chunk_frame(3, &encoded[..MAX_CHUNK_BYTES + 1])).contains("too long"));
    assert!(rejection_reason(&chunk_frame(3, &encoded[..HEADER_BYTES - 1])).contains("header"));
    assert!(rejection_reason(&chunk_frame(4, &encoded[..1000])).contains("generation"));
    let state = WireMessage::State { offset: 0, bytes: random_bytes(1000) }.encode();
    assert!(rejection_reason(&chunk_frame(0, &state)).contains("records"), "only Records frames may be chunked");
    let nested = chunk_frame(3, &chunk_frame(3, &encoded[..1000]));
    assert!(rejection_reason(&nested).contains("records"));
    let short = long_records(100).encode();
    assert!(rejection_reason(&chunk_frame(3, &[&short[..], &[0]].concat())).contains("past the end"));
    let mut corrupted = long_records(100_000).encode();
    corrupted[70_000] ^= 1;
    let chunks: Vec<u8> = corrupted.chunks(MAX_CHUNK_BYTES).flat_map(|bytes| chunk_frame(3, bytes)).collect();
    assert_eq!(decode_all(&chunks).1, Some(FrameError::PayloadCorrupt { offset: 0 }));
}

#[test]
fn file_decoder_rejects_chunks() {
    let mut decoder = FrameDecoder::for_file(7);
    decoder.push(&long_records(100_000).encode_chunked());
    assert!(matches!(decoder.poll(), Err(FrameError::Chunk { offset: 7, .. })));
}

/// Fails if a message kind has no golden file, because a change to its encoding would go undetected.
fn assert_every_kind_has_golden_file() {
    let list_dir = |dir: &str| -> Vec<_> {
        let entries = std::fs::read_dir(dir).expect("read the directory");
        entries.map(|entry| entry.expect("read the directory entry").path().display().to_string()).collect()
    };
    let read = |file: String| std::fs::read(file).expect("read the golden file");
    let golden: Vec<_> = list_dir(GOLDEN_DIR).iter().flat_map(|version| list_dir(version)).map(read).collect();
    let has_golden_frame = |kind| golden.iter().flat_map(|bytes| split_frames(bytes)).any(|frame| frame[4] == kind);
    for kind in 0..=u8::MAX {
        let mut empty = Vec::new();
        frame::encode(&mut empty, kind, GENERATION, &[], Compression::Uncompressed);
        let is_known = !matches!(decode_all(&empty).1, Some(FrameError::UnknownKind { .. }));
        // End occurs only in log files, which have their own golden files.
        let is_file_only = kind == pollux_codec::message::kind::END;
        assert!(
            !is_known || is_file_only || has_golden_frame(kind),
            "kind {kind} has no golden file: add a row for it to this test"
        );
    }
}

/// Set `POLLUX_WRITE_GOLDEN` to create missing files.
#[test]
fn golden_channel_decodes() {
    let all_messages = [every_message(), vec![handover_message()], network_messages()].concat();
    let encoded: Vec<u8> = all_messages.iter().flat_map(WireMessage::encode).collect();
    let interleaved_bytes = {
        let bytes = long_records(40_000).encode_chunked();
        let chunks = split_frames(&bytes);
        let heartbeat = WireMessage::Protocol(Message::Heartbeat { generation: GENERATION }).encode();
        [chunks[0], &heartbeat, &chunks[1..].concat()].concat()
    };
    let interleaved = vec![WireMessage::Protocol(Message::Heartbeat { generation: GENERATION }), long_records(40_000)];
    let case = |name, messages: Vec<WireMessage>| {
        let written = messages.iter().flat_map(WireMessage::encode).collect();
        (name, messages, written)
    };
    for (name, messages, written) in [
        ("pieces", interleaved, interleaved_bytes),
        ("every-message", all_messages, encoded),
        case("joining", join_messages()),
        case("checkpoint", checkpoint_messages()),
        case("disk-sums", disk_checksum_messages()),
        case("controls", control_messages()),
        case("remus", remus_messages()),
        case("orbit", vec![WireMessage::Orbit { lines: b"done 1 0 7 0\n".into() }]),
        case("machine-reply", vec![WireMessage::MachineReply { bytes: vec![1, 2, 3] }]),
        case("exchange", exchange_messages()),
        case(
            "disk-latency",
            vec![WireMessage::Protocol(Message::DiskLatency { generation: GENERATION, request_ns: 300 })],
        ),
        case("computations", crate::common::computation_messages()),
        case("keepalive", vec![WireMessage::Keepalive]),
        case("retain", vec![WireMessage::Protocol(Message::Retain { generation: GENERATION })]),
    ] {
        let path = format!("{GOLDEN_DIR}/v{}/{name}", frame::VERSION);
        if std::env::var_os("POLLUX_WRITE_GOLDEN").is_some() && !std::path::Path::new(&path).exists() {
            std::fs::write(&path, &written).expect("write the golden file");
        }
        let bytes = std::fs::read(&path).expect("read the golden file");
        assert_eq!(decode_all(&bytes), (messages, None), "{name}");
        assert!(bytes == written, "the encoding of {name} has changed");
    }
    assert_every_kind_has_golden_file();
}

fn exchange_messages() -> Vec<WireMessage> {
    let generation = GENERATION;
    let last = pollux_types::Lsn(300);
    let link = pollux_types::LinkToken(std::num::NonZeroU64::MAX);
    let successor = pollux_types::PrimaryIdentity { holder: "b-2".into(), branch: u32::MAX };
    vec![
        WireMessage::PrepareTakeover { id: 1, primary: "a:1".into(), other: Some("c:1".into()) },
        WireMessage::Attach { link },
        WireMessage::TakeoverPrepared { id: 1, link: Some(link), refusal: None },
        WireMessage::TakeoverPrepared { id: 2, link: None, refusal: Some("its disk is read-only".into()) },
        WireMessage::Protocol(Message::ExchangeRequest { generation, last, other: Some(link) }),
        WireMessage::Protocol(Message::ExchangeOffer { generation, successor: successor.clone(), counts_other: true }),
        WireMessage::Protocol(Message::Follow { generation, last, link, successor }),
        WireMessage::Protocol(Message::Following { generation }),
    ]
}
