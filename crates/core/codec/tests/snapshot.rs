//! Tests for the snapshot container: round trips, corruption, wrong magic and unsupported versions.

use pollux_codec::snapshot::{self, ContainerError, Item, Reader, Section};
use proptest::prelude::*;

const SECTIONS: [Section<'static>; 3] = [(1, 1, b"first"), (0xff03, 7, b""), (2, 2, &[9; 100])];

fn sample_snapshot() -> Vec<u8> {
    snapshot::encode(SECTIONS)
}

/// Reads a snapshot with the streaming reader, `chunk_size` bytes at a time.
fn read(bytes: &[u8], chunk_size: usize) -> Result<Vec<(u16, u16, Vec<u8>)>, ContainerError> {
    let mut reader = Reader::default();
    let mut sections = Vec::new();
    for mut rest in bytes.chunks(chunk_size) {
        while let Some(item) = reader.next(&mut rest)? {
            match item {
                Item::Begin { kind, version, .. } => sections.push((kind, version, Vec::new())),
                Item::Content(bytes) => sections.last_mut().expect("a section has started").2.extend_from_slice(bytes),
                Item::End => {}
            }
        }
        assert!(rest.is_empty(), "all input is consumed");
    }
    reader.finish()?;
    Ok(sections)
}

fn to_owned_sections(sections: &[Section<'_>]) -> Vec<(u16, u16, Vec<u8>)> {
    sections.iter().map(|(kind, version, bytes)| (*kind, *version, bytes.to_vec())).collect()
}

#[test]
fn streaming_reader_matches_decode() {
    let bytes = sample_snapshot();
    for chunk_size in [1, 3, 19, 64, bytes.len()] {
        assert_eq!(read(&bytes, chunk_size), Ok(to_owned_sections(&SECTIONS)));
        assert_eq!(read(&snapshot::encode([]), chunk_size), Ok(vec![]));
        for len in 0..bytes.len() {
            let expected = snapshot::decode(&bytes[..len]).expect_err("the snapshot is truncated");
            assert_eq!(read(&bytes[..len], chunk_size), Err(expected), "{len} bytes in chunks of {chunk_size}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&corrupted, chunk_size).is_err(), "bit {bit}");
        }
        let longer = [&bytes[..], &[0]].concat();
        assert!(matches!(read(&longer, chunk_size), Err(ContainerError::TrailingBytes { .. })));
        let duplicate = snapshot::encode([(5, 1, &b"a"[..]), (5, 1, b"b")]);
        assert_eq!(read(&duplicate, chunk_size), Err(ContainerError::Duplicate { kind: 5 }));
    }
}

#[test]
fn sections_round_trip_in_order() {
    assert_eq!(snapshot::decode(&sample_snapshot()), Ok(SECTIONS.to_vec()));
    assert_eq!(snapshot::decode(&snapshot::encode([])), Ok(vec![]));
}

#[test]
fn truncation_reports_offset() {
    let bytes = sample_snapshot();
    assert_eq!(snapshot::decode(&[]), Err(ContainerError::NotASnapshot { found: vec![] }));
    for len in 1..bytes.len() {
        let error = snapshot::decode(&bytes[..len]).expect_err("the snapshot is truncated");
        assert!(matches!(error, ContainerError::Truncated { at, .. } if at == len as u64), "{len}: {error}");
    }
    let longer = [&bytes[..], &[0]].concat();
    let at = bytes.len() as u64;
    assert_eq!(snapshot::decode(&longer), Err(ContainerError::TrailingBytes { at, extra: 1 }));
}

#[test]
fn bit_flip_is_detected() {
    let good = sample_snapshot();
    for bit in 0..good.len() * 8 {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(snapshot::decode(&bytes).is_err(), "bit {bit}");
    }
}

#[test]
fn wrong_magic_and_version_are_distinguished() {
    let error = snapshot::decode(b"\x7fELF\x02\x01\x01\x00rest").expect_err("an ELF file is not a snapshot");
    assert!(error.to_string().starts_with("not a Pollux snapshot"), "{error}");
    let mut newer_version = sample_snapshot();
    newer_version[8] = 2;
    assert_eq!(snapshot::decode(&newer_version), Err(ContainerError::UnknownFormat { found: 2 }));
}

#[test]
fn duplicate_section_is_rejected() {
    let bytes = snapshot::encode([(5, 1, &b"a"[..]), (5, 1, b"b")]);
    assert_eq!(snapshot::decode(&bytes), Err(ContainerError::Duplicate { kind: 5 }));
}

/// Version 1 snapshots must stay readable.
#[test]
fn golden_snapshot_v1_decodes() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/snapshot/v1/three-sections");
    // A format change needs a new version number and a golden file in a new directory.
    if std::env::var_os("POLLUX_WRITE_GOLDEN").is_some() && !std::path::Path::new(path).exists() {
        std::fs::write(path, sample_snapshot()).expect("write the golden file");
    }
    let bytes = std::fs::read(path).expect("read the golden file");
    assert_eq!(snapshot::decode(&bytes), Ok(SECTIONS.to_vec()));
    assert!(sample_snapshot() == bytes, "the encoding has changed: add a new version with its own golden file");
}

proptest! {
    #[test]
    fn arbitrary_sections_round_trip(
        sections in proptest::collection::btree_map(
            any::<u16>(), (any::<u16>(), proptest::collection::vec(any::<u8>(), 0..200)), 0..10),
    ) {
        let sections: Vec<Section<'_>> = sections.iter().map(|(&k, (v, b))| (k, *v, &b[..])).collect();
        let bytes = snapshot::encode(sections.iter().copied());
        prop_assert_eq!(snapshot::decode(&bytes), Ok(sections));
    }

    #[test]
    fn arbitrary_input_does_not_panic(
        junk in proptest::collection::vec(any::<u8>(), 0..200), keep: prop::sample::Index,
    ) {
        let bytes = sample_snapshot();
        let _ = snapshot::decode(&[&bytes[..keep.index(bytes.len())], &junk].concat());
        let _ = snapshot::decode(&junk);
    }
}
