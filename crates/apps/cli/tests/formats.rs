//! Compares the formats on disk and of the disk resynchronisation with their golden files. The name of each file has the
//! version of its format. See `docs/reference/stability.md`.

use crate::common::{path_in, run_ok};
use pollux_arbiter::kv::{EntryVersion, Revision};
use pollux_arbiter::{ArbiterId, Claim, Secret};
use pollux_codec::dirty_map::DirtyMapHeader;
use pollux_codec::resync::{self, FlushCount, ResyncMessage, SourceDisk, TargetState};
use pollux_storage::label::{self, DiskLabel};
use pollux_storage::volume::{self, Volume};
use pollux_testing::{assert_golden, golden};
use pollux_types::Generation;
use std::fs;
use std::io::{Read, Write};

/// Returns `vN` for a text whose first line ends with the version N.
fn version_in_header(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let header = text.lines().next().expect("the text has a line");
    format!("v{}", header.rsplit(' ').next().expect("the line has a word"))
}

#[test]
fn files_of_a_store_match_their_golden_files() {
    let predecessor = Some("host1-2".into());
    let claim = Claim {
        vm: "db".into(),
        generation: Generation(7),
        holder: "host2-3".into(),
        predecessor,
        secret: Secret([4; 32]),
    };
    let entry =
        EntryVersion { key: "vms/db".into(), revision: Revision(5), writer: [6; 8], value: Some(b"{}".to_vec()) };
    for (format, bytes) in [
        ("claim", pollux_arbiter::encode(&claim)),
        ("store-id", pollux_arbiter::encode_marker(&pollux_arbiter::Marker::new(ArbiterId([8; 16])))),
        ("entry", entry.encode()),
    ] {
        assert_golden!(format!("{format}/{}/sample", version_in_header(&bytes)), bytes);
    }
}

#[test]
fn resync_messages_match_their_golden_files() {
    let point = [9; 16];
    let disk =
        SourceDisk { slot: 1, bytes: 1 << 30, data_bytes: 4096, sync_points: vec![point], version: b"{}".to_vec() };
    let states = vec![TargetState::Blank, TargetState::Unknown, TargetState::Since(point, vec![(2, 3)])];
    for (name, message) in [
        ("begin", ResyncMessage::Begin { seed: 300, disks: vec![disk] }),
        ("target-states", ResyncMessage::TargetStates(states)),
        ("checksums", ResyncMessage::Checksums { slot: 1, checksums: vec![(2, 3), (400, 5)] }),
        ("mismatches", ResyncMessage::Mismatches { slot: 1, extents: vec![(2, [3; resync::EXTENT_BLOCKS])] }),
        ("data", ResyncMessage::Data { slot: 1, offset: 4096, bytes: vec![2; 8] }),
        ("zero", ResyncMessage::Zero { slot: 1, offset: 4096, len: 8192 }),
        ("end", ResyncMessage::End { point, flushes: vec![FlushCount { count: 2, next_request: 3 }] }),
        ("complete", ResyncMessage::Complete),
        ("failed", ResyncMessage::Failed { reason: "full".into() }),
        ("fetch", ResyncMessage::Fetch { slot: 1, offset: 4096 }),
        ("damaged", ResyncMessage::Damaged { slot: 1 }),
    ] {
        assert_golden!(format!("resync/v{}/{name}", resync::VERSION), message.encode());
    }
}

#[test]
fn dirty_map_matches_its_golden_file() {
    let sync_points = vec![[5; 16]];
    let header = DirtyMapHeader {
        image_bytes: 1 << 20,
        inode: 2,
        boot_id: [3; 16],
        closed: true,
        last_write_ns: 4,
        era: 1,
        sync_points,
    };
    let bytes = header.encode();
    assert_golden!(format!("dirty-map/v{}/header", u16::from_le_bytes([bytes[8], bytes[9]])), bytes);
}

#[test]
fn label_matches_its_golden_file() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let image = directory.path().join("disk.img");
    fs::write(&image, [0; 4096]).expect("create the image");
    let store = pollux_store::StoreUrl::Directory("/srv/store".into());
    label::write(&image, &DiskLabel::new("db", Generation(7), "0123", &store)).expect("write the label");
    let mut files =
        directory.path().read_dir().expect("list the files").map(|entry| entry.expect("read an entry").path());
    let bytes = fs::read(files.find(|path| *path != image).expect("the label is a file")).expect("read the label");
    let fields: serde_json::Value = serde_json::from_slice(&bytes).expect("parse the label");
    assert_golden!(format!("label/v{}/sample", fields["version"]), bytes);
}

/// An image has random and current values, so its golden file is only read.
#[test]
fn golden_volume_is_readable() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source = directory.path().join("source");
    let content = Vec::from_iter((0..10_000u32).map(|index| (index % 251) as u8));
    fs::create_dir_all(source.join("directory")).expect("create the directory");
    fs::write(source.join("directory/file"), &content).expect("write the file");
    std::os::unix::fs::symlink("directory/file", source.join("link")).expect("create the link");
    let image = directory.path().join("volume.img");
    volume::create(&image, 1 << 20, Some(&source)).expect("create the volume");
    let bytes = fs::read(&image).expect("read the image");
    let version = u64::from_le_bytes(bytes[8..16].try_into().expect("a word has 8 bytes"));
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(&bytes).expect("compress the image");
    let compressed = golden!(format!("volume/v{version}/image.gz"), encoder.finish().expect("compress the image"));

    let mut golden = Vec::new();
    flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut golden).expect("decompress the image");
    fs::write(&image, golden).expect("write the image");
    assert_eq!(Volume::open(&image).expect("open the volume").list("/", None).map(Iterator::count), Some(2));
    let copy = path_in(directory.path(), "copy");
    run_ok(directory.path(), &["volume", "cp", &format!("{}:/", image.display()), &copy]);
    assert!(fs::read(format!("{copy}/link")).expect("read through the link") == content);
}

#[test]
fn state_directory_of_a_newer_version_is_refused_and_not_changed() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let host = directory.path().join("host");
    fs::create_dir(&host).expect("create the directory");
    fs::write(host.join("host.json"), r#"{"format": 1000, "name": 5}"#).expect("write the configuration");
    for args in [&["serve", "daemon"][..], &["cluster", "leave"], &["cluster", "init", "--store", "/nonexistent"]] {
        let mut command = std::process::Command::new(crate::common::POLLUX);
        let output = command.arg("--host-dir").arg(&host).args(args).output().expect("run pollux");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("has format 1000"), "{args:?}: {error}");
        assert_eq!(host.read_dir().expect("list the files").count(), 1, "{args:?}");
    }
}
