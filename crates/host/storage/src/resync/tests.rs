//! Copies of disks that a guest writes to, against a model in memory.

use super::*;
use crate::disk::DiskServer;
use crate::label::DiskLabel;
use pollux_codec::mirror::{Mirror, Plan};
use pollux_io::events::{Inbox, inbox};
use pollux_replica::Event;
use pollux_types::{DiskOp, DiskRange, DiskRequest, DiskStatus, Generation};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// A size that ends in the middle of an extent, and of a block.
const BYTES: usize = 40 * EXTENT_BYTES as usize + 3 * BLOCK_BYTES as usize + 512;
/// Nothing here takes this long, on however busy a machine.
const PATIENCE: Duration = Duration::from_secs(120);

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) as usize % bound
    }
}

/// A guest's disk, and what is in it by its own account.
struct Guest {
    server: DiskServer,
    inbox: Inbox,
    model: Vec<u8>,
    random: Random,
    asked: u64,
    answered: u64,
}

impl Guest {
    fn new(path: &Path, seed: u64) -> Self {
        let (events, inbox) = inbox();
        let model = std::fs::read(path).expect("there");
        let server = Image::open(path, false, true).expect("fine").serve(0, events).expect("a thread");
        Self { server, inbox, model, random: Random(seed), asked: 0, answered: 0 }
    }

    /// Overlapping writes, discards, flushes and reads, some of them on a few hot blocks.
    fn write(&mut self) {
        let random = &mut self.random;
        let sectors = if random.below(2) == 0 { 64 } else { BYTES / 512 };
        let start = random.below(sectors) * 512;
        let most = if random.below(8) == 0 { 300 } else { 20 };
        let len = (1 + random.below(most)) * 512;
        let range = start..(start + len).min(BYTES);
        let (offset, len) = (start as u64, range.len());
        let op = match random.below(10) {
            0 => DiskOp::Flush,
            1 => DiskOp::Read { offset, len: len as u32 },
            2 | 3 => {
                self.model[range].fill(0);
                DiskOp::Zero { offset, len: len as u64, unmap: random.below(2) == 0 }
            }
            _ => {
                let fill = random.below(256) as u8;
                let data: Vec<_> = (0..len).map(|i| fill.wrapping_add((i / 512) as u8)).collect();
                self.model[range].copy_from_slice(&data);
                DiskOp::Write { offset, data }
            }
        };
        self.submit(op);
        while self.asked - self.answered > 16 {
            self.wait_one();
        }
    }

    fn submit(&mut self, op: DiskOp) {
        self.asked += 1;
        self.server.submit(DiskRequest { slot: 0, request: self.asked, op });
    }

    /// Asks, and waits until all is done.
    fn ask(&mut self, op: DiskOp) {
        self.submit(op);
        while self.answered < self.asked {
            self.wait_one();
        }
    }

    fn wait_one(&mut self) {
        match self.inbox.wait(PATIENCE) {
            Some(Event::DiskDone(done)) => assert_eq!(done.status, DiskStatus::Ok),
            other => panic!("{other:?}"),
        }
        self.answered += 1;
    }
}

fn image(folder: &Path, name: &str, content: &[(usize, &[u8])]) -> PathBuf {
    use std::os::unix::fs::FileExt;
    let path = folder.join(name);
    let file = std::fs::File::create_new(&path).expect("room");
    file.set_len(BYTES as u64).expect("room");
    content.iter().for_each(|(at, bytes)| file.write_all_at(bytes, *at as u64).expect("room"));
    path
}

/// Carries frames until the copy is done, while the guest writes; returns what the disk was at the instant.
fn copy(guest: &mut Guest, source: &mut Source, target: &mut Target) -> Result<Vec<u8>, ResyncError> {
    let (begun, mut instant) = (Instant::now(), None);
    let mut after = 0;
    loop {
        assert!(begun.elapsed() < PATIENCE, "{:?}", source.progress());
        guest.write();
        if instant.is_none() && source.is_settled() {
            guest.server.freeze();
            instant = Some(guest.model.clone());
        }
        after += usize::from(instant.is_some());
        match source.poll()? {
            Next::Send(frame) => target.handle_frame(&frame)?,
            Next::Wait(_) => {}
            Next::Done => {
                assert!(after > 1, "the guest writes after the instant, too");
                return Ok(instant.expect("the instant comes first"));
            }
        }
        while let Some(frame) = target.poll_frame() {
            source.handle_frame(&frame)?;
        }
    }
}

fn mark(generation: u64) -> DiskLabel {
    DiskLabel::new("vm", Generation(generation), "a1", &pollux_store::ArbiterPlace::Folder("/".into()))
}

fn target(path: &Path) -> Target {
    Target::new(vec![(0, Image::open(path, false, true).expect("fine"))], mark(1))
}

fn room_of(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(path).expect("there").blocks() * 512
}

#[test]
fn a_copy_is_the_disk_of_one_instant_whatever_the_guest_writes_meanwhile() {
    for seed in 1..=12 {
        let folder = tempfile::tempdir().expect("a directory");
        let content = vec![seed as u8; 5 << 17];
        let from = image(folder.path(), "from", &[(1 << 20, &content)]);
        // Nothing, something else, and nearly the same.
        let near = [&content[..1 << 17], &[77; 5000], &content[(1 << 17) + 5000..]].concat();
        let there: &[(usize, &[u8])] = match seed % 3 {
            0 => &[],
            1 => &[(0, &[99; 100_000]), (BYTES - 512, &[1; 512])],
            _ => &[(1 << 20, &near)],
        };
        let to = image(folder.path(), "to", there);
        let mut guest = Guest::new(&from, seed * 0x9e37_79b9);
        let mut source = Source::new(vec![guest.server.watch().expect("replicated").clone()]).expect("fine");
        let mut target = target(&to);
        let instant = copy(&mut guest, &mut source, &mut target).expect("nothing is wrong");
        assert!(target.is_whole());
        assert!(std::fs::read(&to).expect("there") == instant, "seed {seed}");
    }
}

/// The same while the guest does nothing.
fn copy_at_rest(server: &DiskServer, target: &mut Target) -> Result<Progress, ResyncError> {
    let mut source = Source::new(vec![server.watch().expect("replicated").clone()])?;
    let (begun, mut is_frozen, mut received) = (Instant::now(), false, 0);
    loop {
        assert!(begun.elapsed() < PATIENCE, "{:?}", source.progress());
        if source.is_settled() && !is_frozen {
            server.freeze();
            is_frozen = true;
        }
        match source.poll()? {
            Next::Send(frame) => target.handle_frame(&frame)?,
            Next::Wait(time) => std::thread::sleep(time),
            Next::Done => break,
        }
        while let Some(frame) = target.poll_frame() {
            received += frame.len() as u64;
            source.handle_frame(&frame)?;
        }
    }
    let progress = source.progress();
    Ok(Progress { sent_bytes: progress.sent_bytes + received, ..progress })
}

#[test]
fn holes_stay_holes_and_what_the_guest_has_discarded_takes_no_room() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = image(folder.path(), "from", &[(1 << 20, &[5; 1 << 18])]);
    let to = image(folder.path(), "to", &[(0, &[9; 1 << 21])]);
    let mut guest = Guest::new(&from, 3);
    guest.ask(DiskOp::Zero { offset: 1 << 20, len: 1 << 17, unmap: true });
    let progress = copy_at_rest(&guest.server, &mut target(&to)).expect("nothing is wrong");
    assert!(std::fs::read(&from).expect("there") == std::fs::read(&to).expect("there"));
    assert!(room_of(&to) <= (1 << 17) + 65536, "{}", room_of(&to));
    assert!(progress.sent_bytes < (1 << 17) + 20_000, "{progress:?}");
}

#[test]
fn a_host_that_was_away_gets_less_than_twice_what_has_changed_and_one_that_lost_its_power_too() {
    let folder = tempfile::tempdir().expect("a directory");
    let noise: Vec<u8> = (0..1u32 << 19).flat_map(|i| i.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
    let from = image(folder.path(), "from", &[(0, &noise)]);
    let to = image(folder.path(), "to", &[]);
    let mut guest = Guest::new(&from, 5);
    guest.server.watch().expect("replicated").image().expect("served").keep_changes();
    copy_at_rest(&guest.server, &mut target(&to)).expect("nothing is wrong");
    for (round, loses_power) in [false, false, true].into_iter().enumerate() {
        // What the host that is away had done last, and what the VM has done since.
        let theirs = Image::open(&to, false, true).expect("fine");
        theirs.keep_changes();
        theirs.perform(&DiskOp::Write { offset: 1 << 20, data: vec![round as u8; 9000] }).expect("room");
        drop(theirs);
        for block in 0..40 {
            let offset = (block * 13 + round as u64) * BLOCK_BYTES;
            guest.ask(DiskOp::Write { offset, data: vec![round as u8 + 1; BLOCK_BYTES as usize] });
        }
        if loses_power {
            crate::dirty_map::tests::lose_power(&to);
        }
        let (ours, before) = (std::fs::read(&from).expect("there"), std::fs::read(&to).expect("there"));
        let blocks =
            |bytes: &[u8]| bytes.chunks(BLOCK_BYTES as usize).map(<[u8]>::to_vec).collect::<Vec<_>>();
        let differing = blocks(&ours).iter().zip(&blocks(&before)).filter(|(a, b)| a != b).count();
        assert!(differing > 40);
        let progress = copy_at_rest(&guest.server, &mut target(&to)).expect("nothing is wrong");
        assert!(std::fs::read(&to).expect("there") == ours, "round {round}");
        let changed = differing as u64 * BLOCK_BYTES;
        assert!(progress.sent_bytes < 2 * changed, "round {round}: {progress:?} for {changed}");
    }
}

#[test]
fn an_image_that_has_lost_with_its_hosts_power_what_was_not_flushed_is_compared_and_made_whole() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = image(folder.path(), "from", &[(0, &[7; 1 << 20])]);
    let to = image(folder.path(), "to", &[]);
    let guest = Guest::new(&from, 13);
    guest.server.watch().expect("replicated").image().expect("served").keep_changes();
    copy_at_rest(&guest.server, &mut target(&to)).expect("nothing is wrong");
    // Older than the instant at which both were equal, so no map of changes names it.
    let disk = std::fs::OpenOptions::new().write(true).open(&to).expect("ours");
    let written = disk.metadata().and_then(|found| found.modified()).expect("it has a time");
    disk.write_all_at(&[0; 4096], 1 << 18).and_then(|()| disk.set_modified(written)).expect("room");
    crate::dirty_map::tests::lose_power(&to);
    copy_at_rest(&guest.server, &mut target(&to)).expect("nothing is wrong");
    assert!(std::fs::read(&from).expect("there") == std::fs::read(&to).expect("there"));
}

#[test]
fn a_target_that_cannot_write_or_has_no_room_says_why_and_the_guest_never_notices() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = image(folder.path(), "from", &[(0, &[7; 1 << 20])]);
    let to = image(folder.path(), "to", &[]);
    for (fault, words) in [("full", "No space left"), ("fail", "Input/output error")] {
        let mut guest = Guest::new(&from, 11);
        let file = folder.path().join("fault");
        std::fs::write(&file, fault).expect("room");
        let mut source = Source::new(vec![guest.server.watch().expect("replicated").clone()]).expect("fine");
        let mut target = target(&to);
        target.set_faults(crate::fault::DiskFaults::of(file));
        let error = copy(&mut guest, &mut source, &mut target).expect_err("it cannot write").to_string();
        assert!(error.contains(words) && error.contains("/to "), "{error}");
        let told = source.handle_frame(&target.poll_frame().expect("it says why")).expect_err("told");
        assert_eq!(told.to_string(), error);
        drop(source);
        // Every request goes well, as before.
        (0..50).for_each(|_| guest.write());
        let half = crate::label::read(&to).expect("whole").expect("it is marked");
        assert!(half.unfinished, "nobody starts from half a disk");
    }
    let small = image(folder.path(), "small", &[]);
    std::fs::OpenOptions::new()
        .write(true)
        .open(&small)
        .and_then(|file| file.set_len(1 << 20))
        .expect("ours");
    let guest = Guest::new(&from, 1);
    let refused = copy_at_rest(&guest.server, &mut target(&small)).expect_err("too small").to_string();
    assert!(refused.contains("has 1048576 bytes"), "{refused}");
}

#[test]
fn no_byte_of_an_image_changes_before_it_says_that_it_is_half_a_copy() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = image(folder.path(), "from", &[(0, &[7; 1 << 20])]);
    let to = image(folder.path(), "to", &[(0, &[1; 4096])]);
    let before = std::fs::read(&to).expect("there");
    let guest = Guest::new(&from, 1);
    let in_the_way = folder.path().join("to.pollux");
    std::fs::create_dir(&in_the_way).expect("room");
    let refused = copy_at_rest(&guest.server, &mut target(&to)).expect_err("no mark").to_string();
    assert!(refused.contains("to.pollux") && refused.contains("half a copy"), "{refused}");
    assert!(std::fs::read(&to).expect("there") == before);
    std::fs::remove_dir(&in_the_way).expect("empty");
    // An arbiter that was told to forget the VM has begun again.
    crate::label::write(&to, &mark(9)).expect("room");
    let mut target = target(&to);
    let disks = vec![Plan { slot: 0, bytes: BYTES as u64, data_bytes: 0, points: Vec::new() }];
    target.handle_frame(&Mirror::Begin { seed: 1, disks }.encode()).expect("it fits");
    target.handle_frame(&Mirror::Data { slot: 0, offset: 0, bytes: vec![7; 4096] }.encode()).expect("room");
    assert!(crate::label::read(&to).expect("whole").expect("there").unfinished);
    assert!(target.into_images().is_err(), "nobody is served half a copy");
}

#[test]
fn an_image_that_is_there_to_be_read_only_is_filled_if_it_is_blank_and_else_compared_and_left_alone() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = image(folder.path(), "from", &[(1 << 20, &[7; 1 << 18])]);
    let guest = Guest::new(&from, 1);
    let other = image(folder.path(), "other", &[(0, &[1; 4096])]);
    let blank = image(folder.path(), "blank", &[]);
    let half = image(folder.path(), "half", &[(1 << 20, &[7; 5000])]);
    crate::label::write(&half, &mark(1).unfinished()).expect("room");
    let read_only = |path: &Path| {
        Target::new(vec![(0, Image::open(path, true, true).expect("fine"))], mark(1).unfinished())
    };
    // The second time it is equal, and compared.
    for path in [&blank, &blank, &half] {
        let mut target = read_only(path);
        copy_at_rest(&guest.server, &mut target).expect("nothing to lose");
        assert!(target.into_images().expect("whole")[0].1.is_read_only());
        assert!(std::fs::read(path).expect("there") == std::fs::read(&from).expect("there"));
        assert_eq!(crate::label::read(path).expect("whole"), None);
    }
    let before = std::fs::read(&other).expect("there");
    let refused = copy_at_rest(&guest.server, &mut read_only(&other)).expect_err("not a copy").to_string();
    assert!(refused.contains("/other is to be read only"), "{refused}");
    assert!(std::fs::read(&other).expect("there") == before);
    assert_eq!(crate::label::read(&other).expect("whole"), None);
}

#[test]
fn a_part_of_a_disk_has_the_sums_of_its_instant_while_the_guest_writes_everywhere() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = image(folder.path(), "from", &[(0, &[7; 1 << 20])]);
    let still = folder.path().join("still");
    let mut guest = Guest::new(&from, 17);
    for round in 0..20 {
        (0..20).for_each(|_| guest.write());
        let (offset, len) = match round % 3 {
            0 => (0, BYTES as u64),
            1 => (5 * BLOCK_BYTES, 9 * BLOCK_BYTES),
            _ => (39 * EXTENT_BYTES, BYTES as u64 - 39 * EXTENT_BYTES),
        };
        let part = DiskRange { id: round + 1, slot: 0, offset, len };
        std::fs::write(&still, &guest.model).expect("room");
        let (sender, sums) = std::sync::mpsc::channel();
        guest.server.sum(part, Box::new(move |sums| sender.send(sums).expect("awaited")));
        (0..60).for_each(|_| guest.write());
        let image = Image::open(&still, false, true).expect("fine");
        let (wanted, expected) = std::sync::mpsc::channel();
        let mut summing =
            summing::Summing::new(part, &image, Box::new(move |sums| wanted.send(sums).expect("awaited")));
        while summing.go_on(&image) {}
        let sums = sums.recv_timeout(PATIENCE).expect("an answer");
        assert!(!sums.is_empty() && sums.len() as u64 <= summing::SUMS_MAX);
        assert_eq!(sums, expected.recv().expect("an answer"), "round {round}");
    }
}
