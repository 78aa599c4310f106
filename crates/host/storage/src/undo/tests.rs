//! Interrupts a resync of three disks after each of its steps, and recovers from what a kill or a power loss leaves.

use super::*;
use crate::resync::ResyncTarget;
use pollux_api::{BranchId, DiskVersion, Lineage};
use pollux_codec::resync::{EXTENT_BYTES, ResyncMessage, SourceDisk, SyncPoint};
use pollux_types::Generation;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

/// A VM's disk, a volume that shrinks, and a disk that is new on this host.
const IMAGES: [&str; 3] = ["raw.img", "volume.img", "blank.img"];
const DISK_BYTES: u64 = 2 * EXTENT_BYTES + 512;
const OLD_POINT: SyncPoint = [1; 16];
const NEW_POINT: SyncPoint = [2; 16];

/// The content of a directory, by file name.
type Files = BTreeMap<String, Vec<u8>>;

/// Collects what an interruption can leave in a directory.
struct Recorder {
    directory: PathBuf,
    synced: Files,
    states: BTreeSet<Files>,
}

thread_local! {
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

pub(crate) fn crash_point(synced: Option<&Path>) {
    RECORDER.with_borrow_mut(|recorder| {
        let Some(recorder) = recorder else { return };
        if let Some(path) = synced {
            recorder.synced.insert(path.file_name().unwrap().to_str().unwrap().into(), fs::read(path).unwrap());
        }
        // The logs, the images, both or neither lose the writes that were not synced.
        for suffixes in [&[][..], &[SUFFIX], &[".img"], &[SUFFIX, ".img"]] {
            let mut files = read_files(&recorder.directory);
            for (name, content) in &mut files {
                if suffixes.iter().any(|suffix| name.ends_with(suffix)) {
                    content.clone_from(&recorder.synced[name]);
                }
            }
            recorder.states.insert(files);
        }
    });
}

fn record_states(directory: &Path, action: impl FnOnce()) -> BTreeSet<Files> {
    let synced = read_files(directory);
    RECORDER.set(Some(Recorder { directory: directory.into(), synced, states: BTreeSet::new() }));
    action();
    RECORDER.take().unwrap().states
}

/// Omits the dirty maps, which are invalid for a copy of the images.
fn read_files(directory: &Path) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(directory).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if !name.ends_with("-changes") {
            files.insert(name.clone(), fs::read(directory.join(name)).unwrap());
        }
    }
    files
}

fn recover_files(files: &Files) -> Files {
    let directory = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::write(directory.path().join(name), content).unwrap();
    }
    recover(&IMAGES.map(|name| directory.path().join(name))).unwrap();
    read_files(directory.path())
}

fn label(generation: u64) -> DiskLabel {
    let label = DiskLabel::new("vm", Generation(generation), "a1", &pollux_store::StoreUrl::Directory("/".into()));
    DiskLabel { lineage: Lineage::default().after_start(BranchId(1), Generation(0), 0), ..label }
}

fn open(directory: &Path, name: &str) -> DiskImage {
    let format = if name == "volume.img" { DiskFormat::Volume } else { DiskFormat::Raw };
    let image = DiskImage::open(&directory.join(name), false, true).unwrap().with_format(format);
    image.enable_dirty_map();
    image
}

fn create_old_copy() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for name in IMAGES {
        let path = directory.path().join(name);
        let file = File::create_new(&path).unwrap();
        file.set_len(DISK_BYTES).unwrap();
        if name == "blank.img" {
            continue;
        }
        file.write_all_at(&[7; 5 * 4096], 0).unwrap();
        if name == "volume.img" {
            file.write_all_at(&[8; 8192], DISK_BYTES).unwrap();
        }
        label::write(&path, &DiskLabel { primary: true, ..label(1) }).unwrap();
        let image = open(directory.path(), name);
        image.set_flushes(FlushCount { count: 3, next_request: 0 }).unwrap();
        image.with_dirty_map(|map| map.add_sync_point(OLD_POINT)).unwrap();
    }
    directory
}

/// Returns a target that has received everything but the last frame.
fn receive_blocks(directory: &Path) -> ResyncTarget {
    let images = (0..).zip(IMAGES).map(|(slot, name)| (slot, open(directory, name)));
    let mut target = ResyncTarget::new(images.collect(), label(2));
    let lineage = label(1).lineage.after_takeover(BranchId(2), Generation(1));
    let version = serde_json::to_vec(&DiskVersion { generation: Generation(0), lineage, commit: Some(9) }).unwrap();
    let disk = SourceDisk { slot: 0, bytes: DISK_BYTES, data_bytes: 0, sync_points: Vec::new(), version };
    let disks = (0..3).map(|slot| SourceDisk { slot, ..disk.clone() }).collect();
    let mut frames = vec![ResyncMessage::Begin { seed: 1, disks }];
    for slot in 0..3 {
        frames.push(ResyncMessage::Zero { slot, offset: 0, len: 3 * 4096 });
        frames.push(ResyncMessage::Data { slot, offset: 4 * 4096, bytes: vec![1; 8192] });
        // A read makes the target perform its queued writes.
        frames.push(ResyncMessage::Fetch { slot, offset: 0 });
        frames.push(ResyncMessage::Data { slot, offset: 2 * 4096, bytes: vec![2; 3 * 4096] });
    }
    frames.push(ResyncMessage::Data { slot: 0, offset: DISK_BYTES - 512, bytes: vec![3; 512] });
    for frame in frames {
        target.handle_frame(&frame.encode()).unwrap();
    }
    target
}

fn finish(mut target: ResyncTarget) {
    let flushes = vec![FlushCount { count: 9, next_request: 0 }; 3];
    target.handle_frame(&ResyncMessage::End { point: NEW_POINT, flushes }.encode()).unwrap();
}

#[test]
fn interrupted_resync_leaves_all_disks_old_or_all_new() {
    let directory = create_old_copy();
    let directory = directory.path();
    let old = read_files(directory);
    let states = record_states(directory, || finish(receive_blocks(directory)));
    let new = read_files(directory);
    for name in IMAGES {
        assert!(new[name].starts_with(&[0, 0, 2, 2, 2, 1, 0].map(|byte| [byte; 4096]).concat()), "{name}");
        assert!(!new.contains_key(&format!("{name}{SUFFIX}")));
        let label = label::read(&directory.join(name)).unwrap().unwrap();
        assert!(!label.unfinished && !label.primary && label.lineage.branch == BranchId(2), "{label:?}");
    }
    let results = BTreeSet::from_iter(states.iter().map(recover_files));
    assert!(results == BTreeSet::from([old, new]), "{} states have {} results", states.len(), results.len());
}

#[test]
fn interrupted_rollback_is_repeated() {
    let directory = create_old_copy();
    let directory = directory.path();
    let old = read_files(directory);
    let states = record_states(directory, || drop(receive_blocks(directory)));
    assert!(read_files(directory) == old, "a target that loses its source rolls back by itself");
    for (index, state) in states.iter().enumerate() {
        assert!(recover_files(state) == old, "state {index}");
    }
}

#[test]
fn rollback_needs_no_space_and_keeps_the_dirty_map_and_the_time() {
    let directory = create_old_copy();
    let path = directory.path().join("raw.img");
    let modified = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1 << 30);
    open(directory.path(), "raw.img").set_modified(modified).unwrap();
    let old_blocks = path.metadata().unwrap().blocks();
    let target = receive_blocks(directory.path());
    assert!(path.metadata().unwrap().blocks() > old_blocks, "zeroed blocks keep their space");
    assert!(matches!(recover(std::slice::from_ref(&path)), Err(DiskError::InUse { .. })));
    drop(target);
    assert_eq!(path.metadata().unwrap().modified().unwrap(), modified);
    let dirty = open(directory.path(), "raw.img").with_dirty_map(|map| Ok(map.dirty_since(&OLD_POINT)));
    assert_eq!(dirty.flatten(), Some(vec![(0, 1), (2, 1)]));
}

#[test]
fn torn_log_is_applied_and_damaged_log_leaves_the_image_unfinished() {
    let directory = create_old_copy();
    let old = read_files(directory.path());
    let _target = receive_blocks(directory.path());
    let interrupted = read_files(directory.path());
    let log = &interrupted["raw.img.pollux-undo"];
    let recover_with = |log: &[u8]| {
        let mut files = interrupted.clone();
        files.insert("raw.img.pollux-undo".into(), log.into());
        recover_files(&files)
    };
    assert!(recover_with(&log[..log.len() - 5]) == old);
    for position in [0, 30, 100, 5000] {
        let mut damaged = log.clone();
        damaged[position] ^= 1;
        for files in [recover_with(&damaged), recover_with(&log[..position])] {
            assert_eq!(files["raw.img.pollux"], interrupted["raw.img.pollux"], "byte {position}");
            assert!(!files.contains_key("raw.img.pollux-undo"));
        }
    }
}

#[test]
fn log_of_a_newer_version_is_refused_and_left_unchanged() {
    let directory = create_old_copy();
    drop(receive_blocks(directory.path()));
    fs::write(directory.path().join("raw.img.pollux-undo"), "PLXUNDO2").unwrap();
    let before = read_files(directory.path());
    let error = recover(&[directory.path().join("raw.img")]).unwrap_err();
    assert!(matches!(error, DiskError::Recover { source, .. } if source.kind() == io::ErrorKind::Unsupported));
    assert!(read_files(directory.path()) == before);
}
