//! Tests of scans and repairs, on volumes that a disk thread serves.

use super::*;
use crate::commit::DiskFormat;
use crate::disk::{DiskImage, DiskServer};
use crate::label::{self, DiskLabel};
use crate::resync::tests::resync_idle;
use crate::resync::{ResyncTarget, WriteTracker};
use crate::volume;
use pollux_api::{BranchId, Lineage};
use pollux_types::{DiskOp, DiskRequest, Generation};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates two equal volumes of one branch, with the files `a` and `b`, which consist of that letter.
fn create_copies(directory: &Path) -> [PathBuf; 2] {
    let files = directory.join("files");
    std::fs::create_dir(&files).unwrap();
    for name in ["a", "b"] {
        std::fs::write(files.join(name), name.repeat(20_000)).unwrap();
    }
    let copies = ["primary", "backup"].map(|name| directory.join(name));
    volume::create(&copies[0], 1 << 20, Some(&files)).unwrap();
    std::fs::copy(&copies[0], &copies[1]).unwrap();
    for copy in &copies {
        label::write(copy, &label()).unwrap();
    }
    copies
}

fn label() -> DiskLabel {
    let mut label = DiskLabel::new("vm", Generation(1), "a1", &pollux_store::StoreUrl::Directory("/".into()));
    label.lineage = Lineage::default().after_start(BranchId(1), Generation(0), 0);
    label
}

/// Changes the first block that is full of `letter`, and returns its offset.
fn damage(image: &Path, letter: u8) -> u64 {
    let block = std::fs::read(image).unwrap().chunks(4096).position(|block| block == [letter; 4096]);
    let offset = block.expect("find the file's data") as u64 * 4096;
    std::fs::File::options().write(true).open(image).unwrap().write_all_at(b"ROT", offset + 100).unwrap();
    offset
}

fn open(path: &Path) -> DiskImage {
    DiskImage::open(path, false, true).unwrap().with_format(DiskFormat::Volume)
}

fn serve(path: &Path) -> (DiskServer, WriteTracker) {
    let server = open(path).serve(0, pollux_io::events::inbox().0).unwrap();
    let tracker = server.tracker().expect("the disk is replicated").clone();
    tracker.set_lineage(label().lineage);
    (server, tracker)
}

fn target(path: &Path) -> ResyncTarget {
    ResyncTarget::new(vec![(0, open(path))], label())
}

#[test]
fn replicas_repair_each_other_and_report_what_neither_has() {
    let directory = tempfile::tempdir().unwrap();
    let paths = create_copies(directory.path());
    let intact = std::fs::read(&paths[0]).unwrap();
    let first = damage(&paths[0], b'a');
    damage(&paths[1], b'b');
    let disks = paths.each_ref().map(|path| serve(path));
    let scrubbers =
        disks.each_ref().map(|(_, tracker)| Scrubber::spawn(vec![(tracker.clone(), "/data".into())]).unwrap());
    let scrub_until = |is_done: &dyn Fn(&Scrubber) -> bool| {
        let started = Instant::now();
        for (_, tracker) in &disks {
            tracker.request_scrub();
        }
        while !scrubbers.iter().all(is_done) {
            assert!(started.elapsed() < TIMEOUT, "{scrubbers:?}");
            for (index, scrubber) in scrubbers.iter().enumerate() {
                if let Some(RepairAction::Send(frame)) = scrubber.poll_action() {
                    scrubbers[1 - index].handle_frame(frame);
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    scrub_until(&|scrubber| scrubber.repaired_blocks() == 1);
    assert!(paths.iter().all(|path| std::fs::read(path).unwrap() == intact));
    assert_eq!(paths.each_ref().map(|path| damage(path, b'a')), [first; 2]);
    scrub_until(&|scrubber| scrubber.damaged_files() == ["/data/a"]);
}

#[test]
fn repair_does_not_overwrite_a_later_write() {
    let directory = tempfile::tempdir().unwrap();
    let [path, _] = create_copies(directory.path());
    let offset = damage(&path, b'a');
    let (server, tracker) = serve(&path);
    Scan::start(&tracker, Caching::Direct, |_| true).unwrap().run().unwrap();
    assert_eq!(tracker.damage().offsets(), [offset]);
    assert!(!tracker.repair(offset, vec![b'x'; 4096]), "the checksum decides");
    server.submit(DiskRequest { slot: 0, request: 1, op: DiskOp::Write { offset, data: vec![b'n'; 4096] } });
    let started = Instant::now();
    while std::fs::read(&path).unwrap()[offset as usize] != b'n' {
        assert!(started.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(!tracker.repair(offset, vec![b'a'; 4096]));
}

#[test]
fn resync_repairs_its_source_from_its_target() {
    let directory = tempfile::tempdir().unwrap();
    let [source, backup] = create_copies(directory.path());
    let intact = std::fs::read(&source).unwrap();
    damage(&source, b'a');
    damage(&backup, b'b');
    let (server, _) = serve(&source);
    resync_idle(&server, &mut target(&backup)).unwrap();
    assert!(std::fs::read(&source).unwrap() == intact && std::fs::read(&backup).unwrap() == intact);
}

#[test]
fn damaged_or_older_source_overwrites_only_a_blank_target() {
    let damage_data: fn(&Path, &Path) = |source, backup| {
        damage(source, b'a');
        let offset = damage(backup, b'a');
        std::fs::File::options().write(true).open(backup).unwrap().write_all_at(b"older", offset).unwrap();
    };
    let damage_log: fn(&Path, &Path) = |source, _| {
        let position = std::fs::read(source).unwrap().chunks(4096).rposition(|block| block != [0; 4096]).unwrap();
        let file = std::fs::File::options().write(true).open(source).unwrap();
        file.write_all_at(b"ROT", position as u64 * 4096 + 8).unwrap();
    };
    let lose_commit: fn(&Path, &Path) = |_, backup| volume::resize(backup, 1 << 20).unwrap();
    // The target shortens a longer image before it learns of the damage.
    let cases = [(damage_data, 0), (damage_log, 0), (lose_commit, 0), (damage_data, 1 << 20), (damage_log, 1 << 20)];
    for (index, (inject, extra_bytes)) in cases.into_iter().enumerate() {
        let directory = tempfile::tempdir().unwrap();
        let [source, backup] = create_copies(directory.path());
        inject(&source, &backup);
        let file = std::fs::File::options().write(true).open(&backup).unwrap();
        file.set_len(file.metadata().unwrap().len() + extra_bytes).unwrap();
        let before = std::fs::read(&backup).unwrap();
        let (server, tracker) = serve(&source);
        let error = resync_idle(&server, &mut target(&backup)).expect_err("the target refuses").to_string();
        assert!(error.contains("cannot overwrite"), "case {index}: {error}");
        assert!(std::fs::read(&backup).unwrap() == before, "case {index}");
        assert_eq!(label::read(&backup).unwrap(), Some(DiskLabel { keep: true, ..label() }), "case {index}");
        let blank = directory.path().join("blank");
        std::fs::File::create_new(&blank).unwrap().set_len(tracker.bytes()).unwrap();
        resync_idle(&server, &mut target(&blank)).unwrap();
    }
}
