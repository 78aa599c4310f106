//! Tests resync under concurrent guest writes against an in-memory model.

use super::*;
use crate::disk::DiskServer;
use crate::label::DiskLabel;
use pollux_api::{BranchId, Lineage};
use pollux_codec::resync::{ResyncMessage, SourceDisk};
use pollux_io::events::{Inbox, inbox};
use pollux_replication::Event;
use pollux_types::{DiskOp, DiskRange, DiskRequest, DiskStatus, Generation};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// A disk size that is a multiple of neither the extent size nor the block size.
const DISK_BYTES: usize = 40 * EXTENT_BYTES as usize + 3 * BLOCK_BYTES as usize + 512;
/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        prng::splitmix(&mut self.0) as usize % bound
    }
}

/// A served disk and a model of its expected content.
struct FakeGuest {
    server: DiskServer,
    inbox: Inbox,
    model: Vec<u8>,
    rng: Rng,
    submitted: u64,
    completed: u64,
}

impl FakeGuest {
    fn new(path: &Path, seed: u64) -> Self {
        let (events, inbox) = inbox();
        let model = std::fs::read(path).expect("read the file");
        let server = DiskImage::open(path, false, true)
            .expect("open the image")
            .serve(0, events)
            .expect("start the disk thread");
        let lineage = Lineage::default().after_start(BranchId(1), Generation(0), 0);
        server.tracker().expect("the disk is replicated").set_lineage(lineage);
        Self { server, inbox, model, rng: Rng(seed), submitted: 0, completed: 0 }
    }

    /// Submits a random write, discard, flush or read. Half of the requests start in a few hot blocks, so
    /// that they overlap.
    fn submit_random_request(&mut self) {
        let rng = &mut self.rng;
        let sectors = if rng.below(2) == 0 { 64 } else { DISK_BYTES / 512 };
        let start = rng.below(sectors) * 512;
        let max_sectors = if rng.below(8) == 0 { 300 } else { 20 };
        let len = (1 + rng.below(max_sectors)) * 512;
        let range = start..(start + len).min(DISK_BYTES);
        let offset = start as u64;
        let len = range.len();
        let op = match rng.below(10) {
            0 => DiskOp::Flush,
            1 => DiskOp::Read { offset, len: len as u32 },
            2 | 3 => {
                self.model[range].fill(0);
                DiskOp::Zero { offset, len: len as u64, unmap: rng.below(2) == 0 }
            }
            _ => {
                let fill = rng.below(256) as u8;
                let data: Vec<_> = (0..len).map(|i| fill.wrapping_add((i / 512) as u8)).collect();
                self.model[range].copy_from_slice(&data);
                DiskOp::Write { offset, data }
            }
        };
        self.submit(op);
        while self.submitted - self.completed > 16 {
            self.wait_one();
        }
    }

    fn submit(&mut self, op: DiskOp) {
        self.submitted += 1;
        self.server.submit(DiskRequest { slot: 0, request: self.submitted, op });
    }

    /// Submits `op` and waits for all pending requests.
    fn submit_and_wait(&mut self, op: DiskOp) {
        self.submit(op);
        while self.completed < self.submitted {
            self.wait_one();
        }
    }

    /// Extends the image as a volume does, and writes to the new part.
    fn grow(&mut self) {
        let end = self.server.tracker().expect("the disk is replicated").bytes();
        self.submit(DiskOp::Zero { offset: end + EXTENT_BYTES, len: BLOCK_BYTES, unmap: true });
        self.submit_and_wait(DiskOp::Write { offset: end, data: vec![7; BLOCK_BYTES as usize] });
    }

    fn wait_one(&mut self) {
        match self.inbox.wait(TIMEOUT) {
            Some(Event::DiskDone(done)) => assert_eq!(done.status, DiskStatus::Ok),
            other => panic!("{other:?}"),
        }
        self.completed += 1;
    }
}

fn create_image(directory: &Path, name: &str, content: &[(usize, &[u8])]) -> PathBuf {
    use std::os::unix::fs::FileExt;
    let path = directory.join(name);
    let file = std::fs::File::create_new(&path).expect("create the file");
    file.set_len(DISK_BYTES as u64).expect("set the file size");
    for (offset, bytes) in content.iter() {
        file.write_all_at(bytes, *offset as u64).expect("write the data");
    }
    path
}

/// Runs a resync while the guest writes. Returns the disk's content at the snapshot point.
fn resync(guest: &mut FakeGuest, source: &mut ResyncSource, target: &mut ResyncTarget) -> Result<Vec<u8>, ResyncError> {
    let started = Instant::now();
    let mut snapshot_content = None;
    let mut requests_after_snapshot = 0;
    loop {
        assert!(started.elapsed() < TIMEOUT, "{:?}", source.progress());
        guest.submit_random_request();
        if snapshot_content.is_none() && source.has_converged() {
            guest.server.begin_snapshot();
            snapshot_content = Some(guest.model.clone());
        }
        requests_after_snapshot += usize::from(snapshot_content.is_some());
        match source.poll()? {
            SourceAction::Send(frame) => target.handle_frame(&frame)?,
            SourceAction::Wait(_) => {}
            SourceAction::Done => {
                assert!(requests_after_snapshot > 1, "the guest must also write after the snapshot point");
                return Ok(snapshot_content.expect("the snapshot was started"));
            }
        }
        while let Some(frame) = target.poll_frame() {
            source.handle_frame(&frame)?;
        }
    }
}

fn label(generation: u64) -> DiskLabel {
    DiskLabel::new("vm", Generation(generation), "a1", &pollux_store::StoreUrl::Directory("/".into()))
}

fn target(path: &Path) -> ResyncTarget {
    ResyncTarget::new(vec![(0, DiskImage::open(path, false, true).expect("open the image"))], label(1))
}

fn allocated_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(path).expect("stat the file").blocks() * 512
}

#[test]
fn target_matches_snapshot_despite_writes() {
    for seed in 1..=12 {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let content = vec![seed as u8; 5 << 17];
        let source_path = create_image(directory.path(), "from", &[(1 << 20, &content)]);
        // The target starts out blank, unrelated, or nearly identical.
        let similar = [&content[..1 << 17], &[77; 5000], &content[(1 << 17) + 5000..]].concat();
        let initial: &[(usize, &[u8])] = match seed % 3 {
            0 => &[],
            1 => &[(0, &[99; 100_000]), (DISK_BYTES - 512, &[1; 512])],
            _ => &[(1 << 20, &similar)],
        };
        let target_path = create_image(directory.path(), "to", initial);
        let mut guest = FakeGuest::new(&source_path, seed * 0x9e37_79b9);
        let mut source = ResyncSource::new(vec![guest.server.tracker().expect("the disk is replicated").clone()])
            .expect("start the resync");
        let mut target = target(&target_path);
        let snapshot_content = resync(&mut guest, &mut source, &mut target).expect("run the resync");
        assert!(target.is_complete());
        assert!(std::fs::read(&target_path).expect("read the file") == snapshot_content, "seed {seed}");
    }
}

/// Runs a resync while the guest is idle. The returned `sent_bytes` counts both directions.
pub(crate) fn resync_idle(server: &DiskServer, target: &mut ResyncTarget) -> Result<ResyncProgress, ResyncError> {
    let mut source = ResyncSource::new(vec![server.tracker().expect("the disk is replicated").clone()])?;
    let started = Instant::now();
    let mut has_snapshot = false;
    let mut received = 0;
    loop {
        assert!(started.elapsed() < TIMEOUT, "{:?}", source.progress());
        if source.has_converged() && !has_snapshot {
            server.begin_snapshot();
            has_snapshot = true;
        }
        match source.poll()? {
            SourceAction::Send(frame) => target.handle_frame(&frame)?,
            SourceAction::Wait(time) => std::thread::sleep(time),
            SourceAction::Done => break,
        }
        while let Some(frame) = target.poll_frame() {
            received += frame.len() as u64;
            source.handle_frame(&frame)?;
        }
    }
    let progress = source.progress();
    Ok(ResyncProgress { sent_bytes: progress.sent_bytes + received, ..progress })
}

#[test]
fn volume_may_grow_at_every_step_of_a_resync() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(0, &[5; 1 << 18])]);
    let file = std::fs::File::options().write(true).open(&source_path).expect("open the file");
    file.set_len(41 * EXTENT_BYTES + BLOCK_BYTES).expect("give it whole blocks, as a volume has");
    let mut guest = FakeGuest::new(&source_path, 1);
    let tracker = guest.server.tracker().expect("the disk is replicated").clone();
    tracker.enable_dirty_map();
    let blank = create_image(directory.path(), "blank", &[]);
    let unrelated = create_image(directory.path(), "unrelated", &[(0, &[9; 5000])]);
    // The second resync into `blank` starts from a sync point.
    for path in [&blank, &blank, &unrelated] {
        let image = DiskImage::open(path, false, true).expect("open the image");
        let disks = vec![(0, image.with_format(crate::commit::DiskFormat::Volume))];
        let stale = ["vm@1".parse().expect("parse the label ID")];
        let mut target = ResyncTarget::new(disks, label(1)).with_allowed_stale(&stale);
        let mut source = ResyncSource::new(vec![tracker.clone()]).expect("start the resync");
        let mut snapshot_content = Vec::new();
        for step in 0..1000 {
            guest.grow();
            if step == 10 {
                guest.server.begin_snapshot();
                snapshot_content = std::fs::read(&source_path).expect("read the file");
            }
            match source.poll().expect("poll the source") {
                SourceAction::Send(frame) => target.handle_frame(&frame).expect("handle the frame"),
                SourceAction::Wait(_) => {}
                SourceAction::Done => break,
            }
            while let Some(frame) = target.poll_frame() {
                source.handle_frame(&frame).expect("handle the response");
            }
        }
        assert!(target.is_complete());
        assert!(std::fs::read(path).expect("read the file") == snapshot_content);
    }
}

#[test]
fn holes_and_discards_stay_sparse() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(1 << 20, &[5; 1 << 18])]);
    let target_path = create_image(directory.path(), "to", &[(0, &[9; 1 << 21])]);
    let mut guest = FakeGuest::new(&source_path, 3);
    guest.submit_and_wait(DiskOp::Zero { offset: 1 << 20, len: 1 << 17, unmap: true });
    let progress = resync_idle(&guest.server, &mut target(&target_path)).expect("run the resync");
    assert!(std::fs::read(&source_path).expect("read the file") == std::fs::read(&target_path).expect("read the file"));
    assert!(allocated_bytes(&target_path) <= (1 << 17) + 65536, "{}", allocated_bytes(&target_path));
    assert!(progress.sent_bytes < (1 << 17) + 20_000, "{progress:?}");
}

#[test]
fn incremental_resync_sends_less_than_twice_the_changes() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let noise: Vec<u8> = (0..1u32 << 19).flat_map(|i| i.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
    let source_path = create_image(directory.path(), "from", &[(0, &noise)]);
    let target_path = create_image(directory.path(), "to", &[]);
    let mut guest = FakeGuest::new(&source_path, 5);
    guest.server.tracker().expect("the disk is replicated").image().expect("the image is open").enable_dirty_map();
    resync_idle(&guest.server, &mut target(&target_path)).expect("run the resync");
    for (round, loses_power) in [false, false, true].into_iter().enumerate() {
        // Both images diverge: the backup's last write, then the primary's writes while the backup was disconnected.
        let remote = DiskImage::open(&target_path, false, true).expect("open the image");
        remote.enable_dirty_map();
        remote
            .perform(&DiskOp::Write { offset: 1 << 20, data: vec![round as u8; 9000] })
            .expect("perform the disk request");
        drop(remote);
        for block in 0..40 {
            let offset = (block * 13 + round as u64) * BLOCK_BYTES;
            guest.submit_and_wait(DiskOp::Write { offset, data: vec![round as u8 + 1; BLOCK_BYTES as usize] });
        }
        if loses_power {
            crate::dirty_map::tests::simulate_power_loss(&target_path);
        }
        let local = std::fs::read(&source_path).expect("read the file");
        let before = std::fs::read(&target_path).expect("read the file");
        let blocks = |bytes: &[u8]| bytes.chunks(BLOCK_BYTES as usize).map(<[u8]>::to_vec).collect::<Vec<_>>();
        let differing = blocks(&local).iter().zip(&blocks(&before)).filter(|(a, b)| a != b).count();
        assert!(differing > 40);
        let progress = resync_idle(&guest.server, &mut target(&target_path)).expect("run the resync");
        assert!(std::fs::read(&target_path).expect("read the file") == local, "round {round}");
        let changed = differing as u64 * BLOCK_BYTES;
        assert!(progress.sent_bytes < 2 * changed, "round {round}: {progress:?} for {changed}");
    }
}

#[test]
fn resync_repairs_data_lost_in_power_failure() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(0, &[7; 1 << 20])]);
    let target_path = create_image(directory.path(), "to", &[]);
    let guest = FakeGuest::new(&source_path, 13);
    guest.server.tracker().expect("the disk is replicated").image().expect("the image is open").enable_dirty_map();
    resync_idle(&guest.server, &mut target(&target_path)).expect("run the resync");
    // The lost write predates the sync point, so neither dirty map lists it.
    let disk = std::fs::OpenOptions::new().write(true).open(&target_path).expect("open the file");
    let written = disk.metadata().and_then(|metadata| metadata.modified()).expect("read the modification time");
    disk.write_all_at(&[0; 4096], 1 << 18).and_then(|()| disk.set_modified(written)).expect("write the test file");
    crate::dirty_map::tests::simulate_power_loss(&target_path);
    resync_idle(&guest.server, &mut target(&target_path)).expect("run the resync");
    assert!(std::fs::read(&source_path).expect("read the file") == std::fs::read(&target_path).expect("read the file"));
}

#[test]
fn target_errors_are_reported_and_do_not_affect_guest() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(0, &[7; 1 << 20])]);
    let target_path = create_image(directory.path(), "to", &[]);
    for (fault, expected) in [("full", "No space left"), ("fail", "Input/output error")] {
        let mut guest = FakeGuest::new(&source_path, 11);
        let file = directory.path().join("fault");
        std::fs::write(&file, fault).expect("write the test file");
        let mut source = ResyncSource::new(vec![guest.server.tracker().expect("the disk is replicated").clone()])
            .expect("start the resync");
        let mut target = target(&target_path);
        target.set_faults(crate::fault::DiskFaults::new(file));
        let error = resync(&mut guest, &mut source, &mut target)
            .expect_err("the injected fault must fail the resync")
            .to_string();
        assert!(error.contains(expected) && error.contains("/to "), "{error}");
        let peer_error = source
            .handle_frame(&target.poll_frame().expect("the target reports its error"))
            .expect_err("the source must receive the error");
        assert_eq!(peer_error.to_string(), error);
        drop(source);
        // The guest's requests still succeed.
        for _ in 0..50 {
            guest.submit_random_request();
        }
        let partial = crate::label::read(&target_path).expect("read the label").expect("the image has a label");
        assert!(partial.unfinished, "the incomplete image must be labeled as unfinished");
    }
    let small = create_image(directory.path(), "small", &[]);
    std::fs::OpenOptions::new()
        .write(true)
        .open(&small)
        .and_then(|file| file.set_len(1 << 20))
        .expect("write the test file");
    let guest = FakeGuest::new(&source_path, 1);
    let error =
        resync_idle(&guest.server, &mut target(&small)).expect_err("a smaller image must be rejected").to_string();
    assert!(error.contains("has 1048576 bytes"), "{error}");
}

#[test]
fn image_is_labeled_unfinished_before_first_write() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(0, &[7; 1 << 20])]);
    let target_path = create_image(directory.path(), "to", &[(0, &[1; 4096])]);
    let before = std::fs::read(&target_path).expect("read the file");
    let guest = FakeGuest::new(&source_path, 1);
    let label_path = directory.path().join("to.pollux");
    std::fs::create_dir(&label_path).expect("create the directory");
    let error = resync_idle(&guest.server, &mut target(&target_path))
        .expect_err("an unwritable label must fail the resync")
        .to_string();
    assert!(error.contains("to.pollux") && error.contains("cannot record the resync state"), "{error}");
    assert!(std::fs::read(&target_path).expect("read the file") == before);
    std::fs::remove_dir(&label_path).expect("remove the directory");
    // A label of a later generation, which remains after an operator has deleted the workload's records from the store.
    crate::label::write(&target_path, &label(9)).expect("write the label");
    let mut target = target(&target_path).with_allowed_stale(&["vm@9".parse().expect("parse the label ID")]);
    let version = serde_json::to_vec(&pollux_api::DiskVersion::default()).expect("encode the version");
    let disks = vec![SourceDisk { slot: 0, bytes: DISK_BYTES as u64, data_bytes: 0, sync_points: Vec::new(), version }];
    target.handle_frame(&ResyncMessage::Begin { seed: 1, disks }.encode()).expect("handle the frame");
    target
        .handle_frame(&ResyncMessage::Data { slot: 0, offset: 0, bytes: vec![7; 4096] }.encode())
        .expect("handle the frame");
    assert!(crate::label::read(&target_path).expect("read the label").expect("the image has a label").unfinished);
    assert!(target.into_images().is_err(), "an incomplete image must not be returned");
}

#[test]
fn read_only_image_is_filled_if_blank_and_compared_otherwise() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(1 << 20, &[7; 1 << 18])]);
    let guest = FakeGuest::new(&source_path, 1);
    let other = create_image(directory.path(), "other", &[(0, &[1; 4096])]);
    let blank = create_image(directory.path(), "blank", &[]);
    let partial = create_image(directory.path(), "half", &[(1 << 20, &[7; 5000])]);
    crate::label::write(&partial, &label(1).unfinished()).expect("write the label");
    let read_only = |path: &Path| {
        ResyncTarget::new(vec![(0, DiskImage::open(path, true, true).expect("open the image"))], label(1))
    };
    // The second resync of `blank` finds it filled, and only compares.
    for path in [&blank, &blank, &partial] {
        let mut target = read_only(path);
        resync_idle(&guest.server, &mut target).expect("run the resync");
        assert!(target.into_images().expect("the resync is complete")[0].1.is_read_only());
        assert!(std::fs::read(path).expect("read the file") == std::fs::read(&source_path).expect("read the file"));
        assert_eq!(crate::label::read(path).expect("read the label"), None);
    }
    let before = std::fs::read(&other).expect("read the file");
    let error = resync_idle(&guest.server, &mut read_only(&other))
        .expect_err("a differing read-only image must be rejected")
        .to_string();
    assert!(error.contains("/other is read-only"), "{error}");
    assert!(std::fs::read(&other).expect("read the file") == before);
    assert_eq!(crate::label::read(&other).expect("read the label"), None);
}

#[test]
fn checksums_ignore_later_writes() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let source_path = create_image(directory.path(), "from", &[(0, &[7; 1 << 20])]);
    let reference = directory.path().join("still");
    let mut guest = FakeGuest::new(&source_path, 17);
    for round in 0..20 {
        for _ in 0..20 {
            guest.submit_random_request();
        }
        let (offset, len) = match round % 3 {
            0 => (0, DISK_BYTES as u64),
            1 => (5 * BLOCK_BYTES, 9 * BLOCK_BYTES),
            _ => (39 * EXTENT_BYTES, DISK_BYTES as u64 - 39 * EXTENT_BYTES),
        };
        let range = DiskRange { id: round + 1, slot: 0, offset, len };
        std::fs::write(&reference, &guest.model).expect("write the test file");
        let (sender, checksums) = std::sync::mpsc::channel();
        guest.server.checksum(range, Box::new(move |checksums| sender.send(checksums).expect("send the message")));
        for _ in 0..60 {
            guest.submit_random_request();
        }
        let image = DiskImage::open(&reference, false, true).expect("open the image");
        let (expected_sender, expected) = std::sync::mpsc::channel();
        let mut job = checksum::ChecksumJob::new(
            range,
            &image,
            Box::new(move |checksums| expected_sender.send(checksums).expect("send the message")),
        );
        while job.step(&image) {}
        let checksums = checksums.recv_timeout(TIMEOUT).expect("receive before the timeout");
        assert!(!checksums.is_empty() && checksums.len() as u64 <= checksum::MAX_CHECKSUMS);
        assert_eq!(checksums, expected.recv().expect("receive from the channel"), "round {round}");
    }
}
