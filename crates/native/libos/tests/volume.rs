//! Crash tests against a disk that tears, drops and reorders unflushed writes. After a power failure, a volume must
//! match what the guest saw at one instant, no earlier than the last completed `fsync`.
//!
//! The test takes a snapshot of all files after each operation, and the recovered state must equal one of these
//! snapshots. For a longer run, use `POLLUX_VOLUME_SEEDS=1000 cargo test -p pollux-libos --test volume`. A failure
//! prints its seed.

#[path = "volume/disk.rs"]
mod disk;
#[path = "hostile/drive.rs"]
#[allow(dead_code)]
mod drive;
#[path = "volume/durability.rs"]
mod durability;
#[path = "volume/layer.rs"]
mod layer;
#[path = "volume/new_content.rs"]
mod new_content;

use disk::{Disk, Rng, new_image};
use drive::FakeBackend;
use pollux_libos::container::{MountConfig, MountSource};
use pollux_libos::{AddressSpaceId, Backend, Libos, LibosConfig, NextAction, Regs, VolumeConfig};
use pollux_types::{Input, Output};
use std::collections::BTreeMap;

const OPENAT: u64 = 257;
const CLOSE: u64 = 3;
const GETDENTS: u64 = 217;
const PREAD: u64 = 17;
const PWRITE: u64 = 18;
const READLINK: u64 = 267;
const FSTATAT: u64 = 262;
const SYNC: u64 = 162;
const FSYNC: u64 = 74;
const FTRUNCATE: u64 = 77;
const MKDIR: u64 = 258;
const UNLINK: u64 = 263;
const SYMLINK: u64 = 266;
const LINK: u64 = 265;
const CHMOD: u64 = 268;
const RENAME: u64 = 316;
const MMAP: u64 = 9;
const MSYNC: u64 = 26;
const EXIT: u64 = 231;
const FADVISE: u64 = 221;
const FALLOCATE: u64 = 285;
const LSETXATTR: u64 = 189;
const LGETXATTR: u64 = 192;
const LREMOVEXATTR: u64 = 198;

const AT_FDCWD: u64 = -100i64 as u64;
const O_RDWR_CREAT: u64 = 0o102;
const O_TRUNC: u64 = 0o1000;
const O_SYNC: u64 = 0o4010000;
const O_NOATIME: u64 = 0o1000000;
const PUNCH_HOLE_KEEP_SIZE: u64 = 3;
const DONTNEED: u64 = 4;
const NOFOLLOW: u64 = 0x100;
const ENOSPC: i64 = -28;
const EIO: i64 = -5;

struct Machine {
    os: Libos,
    backend: FakeBackend,
    regs: Regs,
    next_action: NextAction,
    disk: Disk,
    console: String,
}

/// Size of the guest buffer for paths and data.
const SCRATCH_BYTES: u64 = 1 << 20;

impl Machine {
    /// Boots a machine with a volume at `/data`.
    fn start(disk: Disk) -> Self {
        Self::start_with(disk, drive::root_image(), |_| {})
    }

    /// Like [`Self::start`], with the image `root` and the changes of `configure`.
    fn start_with(disk: Disk, root: Vec<u8>, configure: impl FnOnce(&mut LibosConfig)) -> Self {
        let mut config = drive::config(root);
        let bytes = disk.durable.len() as u64;
        config.volumes = vec![VolumeConfig { slot: 0, bytes, mount_path: b"/data".to_vec(), ..Default::default() }];
        let source = MountSource::Volume { index: 0, subpath: Vec::new(), seeds: true };
        config.containers[0].mounts = vec![MountConfig { target: b"/data".to_vec(), source, is_read_only: false }];
        configure(&mut config);
        let mut backend = FakeBackend::default();
        let mut regs = Regs::default();
        let mut os = Libos::new(config).expect("load the root image");
        let next = os.start(&mut regs, &mut backend).expect("start the program");
        let mut machine = Self { os, backend, regs, next_action: next, disk, console: String::new() };
        machine.run_until_unblocked();
        machine
    }

    /// Completes disk requests until the guest is runnable or has exited.
    fn run_until_unblocked(&mut self) {
        loop {
            while let Some(output) = self.os.take_output() {
                match output {
                    Output::Disk(request) => self.disk.pending.push(request),
                    Output::Console { bytes, .. } => self.console += &String::from_utf8_lossy(&bytes),
                    _ => {}
                }
            }
            if self.next_action != NextAction::Blocked {
                return;
            }
            if !self.os.has_pending_work() {
                let completion = self.disk.complete_request().expect("a blocked guest has a pending disk request");
                self.complete(completion);
            }
            self.backend.now += 1000;
            self.next_action = self.os.tick(&mut self.regs, &mut self.backend);
        }
    }

    fn complete(&mut self, completion: Input) {
        let Input::DiskDone { slot, request, status, data } = completion else { panic!("{completion:?}") };
        self.os.complete_disk_request(slot, request, status, &data, &mut self.backend);
    }

    fn syscall(&mut self, number: u64, args: &[u64]) -> i64 {
        assert!(!matches!(self.next_action, NextAction::Exit { .. }), "the machine has exited: {}", self.console);
        // Let background requests progress too.
        if self.disk.rng.percent_chance(50)
            && let Some(completion) = self.disk.complete_request()
        {
            self.complete(completion);
        }
        self.backend.now += 1000;
        drive::set_syscall(&mut self.regs, number, args);
        self.next_action = self.os.syscall(&mut self.regs, &mut self.backend);
        self.run_until_unblocked();
        self.regs.general[drive::RAX] as i64
    }

    /// Copies bytes into a scratch slot and returns its guest address.
    fn copy_to_guest(&mut self, slot: u64, bytes: &[u8]) -> u64 {
        let at = self.regs.general[drive::RSP] - SCRATCH_BYTES + slot * 65536;
        self.backend.write(AddressSpaceId(1), at, bytes).expect("write to the stack");
        at
    }

    fn copy_path_to_guest(&mut self, slot: u64, name: &str) -> u64 {
        self.copy_to_guest(slot, &[name.as_bytes(), b"\0"].concat())
    }

    fn copy_from_guest(&mut self, addr: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.backend.read(AddressSpaceId(1), addr, &mut bytes).expect("read guest memory");
        bytes
    }

    /// Maps a file as shared and writable, and lets a syscall access each page, since this backend has no faults.
    fn map_and_page_in(&mut self, fd: u64, len: u64) -> u64 {
        const TIME: u64 = 201;
        let start = self.syscall(MMAP, &[0, len, 3, 1, fd, 0]) as u64;
        for addr in (start..start + len).step_by(4096) {
            assert!(self.syscall(TIME, &[addr]) >= 0);
        }
        start
    }

    fn open(&mut self, name: &str, flags: u64) -> i64 {
        let name = self.copy_path_to_guest(0, name);
        self.syscall(OPENAT, &[AT_FDCWD, name, flags, 0o644])
    }

    /// Recursively records the attributes and content of a directory.
    fn read_directory(&mut self, directory: &str, snapshot: &mut TreeSnapshot) {
        let fd = self.open(directory, O_NOATIME) as u64;
        let list = self.copy_to_guest(2, &[]);
        let len = self.syscall(GETDENTS, &[fd, list, 60000]);
        self.syscall(CLOSE, &[fd]);
        assert!(len >= 0, "{directory}: {len}");
        let entries = self.copy_from_guest(list, len as usize);
        let mut rest = &entries[..];
        while !rest.is_empty() {
            let size = u16::from_le_bytes([rest[16], rest[17]]) as usize;
            let name = rest[19..size].split(|&byte| byte == 0).next().expect("parse the entry name");
            let path = format!("{directory}/{}", String::from_utf8_lossy(name));
            rest = &rest[size..];
            if path.ends_with("/.") {
                let stat = self.stat(directory);
                snapshot.insert(directory.into(), (stat, Vec::new()));
            } else if !path.ends_with("/..") {
                self.read_entry(&path, snapshot);
            }
        }
    }

    /// Returns a `struct stat`, followed by the value of the attribute `user.a`.
    fn stat(&mut self, path: &str) -> Vec<u8> {
        let name = self.copy_path_to_guest(0, path);
        let to = self.copy_to_guest(1, &[]);
        assert_eq!(self.syscall(FSTATAT, &[AT_FDCWD, name, to, NOFOLLOW]), 0, "{path}");
        let attribute = self.copy_path_to_guest(3, "user.a");
        let len = self.syscall(LGETXATTR, &[name, attribute, to + 144, 1000]);
        let mut stat = self.copy_from_guest(to, 144 + len.max(0) as usize);
        // `st_blocks` may shrink, because a mapped file counts as dense.
        stat[64..72].fill(0);
        stat
    }

    fn read_entry(&mut self, path: &str, snapshot: &mut TreeSnapshot) {
        let stat = self.stat(path);
        let mode = u32::from_le_bytes(stat[24..28].try_into().expect("read st_mode"));
        let size = u64::from_le_bytes(stat[48..56].try_into().expect("read st_size"));
        let mut content = Vec::new();
        match mode >> 12 {
            4 => return self.read_directory(path, snapshot),
            10 => {
                let name = self.copy_path_to_guest(0, path);
                let to = self.copy_to_guest(1, &[]);
                let len = self.syscall(READLINK, &[AT_FDCWD, name, to, 4096]);
                content = self.copy_from_guest(to, len as usize);
            }
            _ => {
                let fd = self.open(path, O_NOATIME) as u64;
                while (content.len() as u64) < size {
                    let to = self.copy_to_guest(1, &[]);
                    let len = self.syscall(PREAD, &[fd, to, 60000, content.len() as u64]);
                    assert!(len > 0, "{path}: {len}");
                    content.extend(self.copy_from_guest(to, len as usize));
                }
                if self.disk.rng.percent_chance(20) {
                    self.syscall(FADVISE, &[fd, 0, 0, DONTNEED]);
                }
                self.syscall(CLOSE, &[fd]);
            }
        }
        snapshot.insert(path.into(), (stat, content));
    }

    fn snapshot_tree(&mut self) -> TreeSnapshot {
        let mut snapshot = TreeSnapshot::new();
        self.read_directory("/data", &mut snapshot);
        snapshot
    }

    /// Shuts down cleanly and returns the disk image.
    fn shut_down(mut self) -> Vec<u8> {
        self.syscall(EXIT, &[0]);
        assert_eq!(self.next_action, NextAction::Exit { status: 0 });
        assert!(self.disk.pending.is_empty());
        self.disk.durable
    }
}

/// Maps each path to its `struct stat` and content.
type TreeSnapshot = BTreeMap<String, (Vec<u8>, Vec<u8>)>;

const NAMES: [&str; 8] = ["/data/a", "/data/b", "/data/c", "/data/x/a", "/data/x/b", "/data/y/a", "/data/x", "/data/y"];

/// Performs a random operation. Returns whether all earlier changes are now durable.
fn random_operation(machine: &mut Machine, rng: &mut Rng, snapshots: &mut Vec<TreeSnapshot>) -> bool {
    let [first, other] = [0, 0].map(|_| NAMES[rng.below(8) as usize]);
    let a = machine.copy_path_to_guest(0, first);
    let b = machine.copy_path_to_guest(3, other);
    let attribute = machine.copy_path_to_guest(4, "user.a");
    match rng.below(19) {
        17 => drop(machine.syscall(LSETXATTR, &[a, attribute, b, rng.below(8), 0])),
        18 => drop(machine.syscall(LREMOVEXATTR, &[a, attribute])),
        0 => drop(machine.syscall(MKDIR, &[AT_FDCWD, a, 0o755])),
        1 => drop(machine.syscall(UNLINK, &[AT_FDCWD, a, 0])),
        2 => drop(machine.syscall(UNLINK, &[AT_FDCWD, a, 0x200])),
        3 => drop(machine.syscall(LINK, &[AT_FDCWD, a, AT_FDCWD, b, 0])),
        4 => drop(machine.syscall(SYMLINK, &[a, AT_FDCWD, b])),
        5 | 6 => drop(machine.syscall(RENAME, &[AT_FDCWD, a, AT_FDCWD, b, 0])),
        7 => drop(machine.syscall(CHMOD, &[AT_FDCWD, a, 0o600 + rng.below(64)])),
        // An explicit `sync`, or enough idle time for background write-back.
        8 => return machine.syscall(SYNC, &[]) == 0 && machine.disk.error_percent == 0,
        9 => machine.backend.now += 6_000_000_000,
        kind => {
            let flags =
                O_RDWR_CREAT | if rng.percent_chance(20) { O_TRUNC } else { 0 } | if kind == 10 { O_SYNC } else { 0 };
            let fd = machine.open(first, flags);
            if fd < 0 {
                return false;
            }
            snapshots.push(machine.snapshot_tree());
            let offset = rng.below(30_000);
            let fill = rng.below(255) as u8 + 1;
            let data = machine.copy_to_guest(1, &vec![fill; rng.below(12_000) as usize + 1]);
            let result = match kind {
                11 => machine.syscall(FTRUNCATE, &[fd as u64, offset]),
                16 => machine.syscall(FALLOCATE, &[fd as u64, PUNCH_HOLE_KEEP_SIZE, offset, rng.below(12_000) + 1]),
                12 | 13 => machine.syscall(FSYNC, &[fd as u64]),
                _ => machine.syscall(PWRITE, &[fd as u64, data, rng.below(12_000) + 1, offset]),
            };
            machine.syscall(CLOSE, &[fd as u64]);
            return match kind {
                12 | 13 => result == 0,
                // An `O_SYNC` write is as durable as `fsync`.
                10 => result > 0,
                _ => false,
            };
        }
    }
    false
}

/// Boots repeatedly from one volume, ending each boot with a crash or a clean shutdown.
fn run_boots(seed: u64) {
    let mut rng = Rng(seed);
    let mut image = new_image(256 << 10);
    let mut candidates = vec![TreeSnapshot::new()];
    for boot in 0..5 {
        let context = format!("seed {seed}, boot {boot}");
        let mut machine = Machine::start(Disk::new(image, seed << 8 | boot));
        let snapshot = machine.snapshot_tree();
        assert!(
            boot == 0 || candidates.contains(&snapshot),
            "{context}: recovered state matches no snapshot\n{}",
            describe_differences(&candidates, &snapshot)
        );
        machine.disk.error_percent = if rng.percent_chance(20) { 10 } else { 0 };
        machine.disk.power_fails_after = machine.disk.completed_requests + rng.below(600) + 1;
        let clean_shutdown = rng.percent_chance(20) && machine.disk.error_percent == 0;
        // The snapshots since the last completed sync.
        candidates = vec![snapshot];
        for _ in 0..rng.below(300) {
            let is_durable = random_operation(&mut machine, &mut rng, &mut candidates);
            candidates.push(machine.snapshot_tree());
            if !clean_shutdown && machine.disk.image_at_power_failure.is_some() {
                break;
            }
            if is_durable {
                candidates.drain(..candidates.len() - 1);
            }
        }
        image = if clean_shutdown {
            candidates.drain(..candidates.len() - 1);
            machine.shut_down()
        } else {
            let crash_image = machine.disk.crash_image();
            machine.disk.image_at_power_failure.take().unwrap_or(crash_image)
        };
    }
}

fn describe_differences(candidates: &[TreeSnapshot], recovered: &TreeSnapshot) -> String {
    let newest = candidates.last().expect("at least one snapshot exists");
    let mut report = format!("{} snapshots; differences from the last:\n", candidates.len());
    for path in newest.keys().chain(recovered.keys()) {
        if newest.get(path) != recovered.get(path) {
            let summary = |snapshot: &TreeSnapshot| {
                snapshot.get(path).map(|(stat, content)| (stat[..56].to_vec(), content.len()))
            };
            report += &format!("{path}: {:?}\n  read {:?}\n", summary(newest), summary(recovered));
        }
    }
    report
}

#[test]
fn volume_is_crash_consistent() {
    let seeds =
        std::env::var("POLLUX_VOLUME_SEEDS").map_or(10, |seeds| seeds.parse().expect("parse POLLUX_VOLUME_SEEDS"));
    let first = std::env::var("POLLUX_VOLUME_SEED").map_or(1, |seed| seed.parse().expect("parse POLLUX_VOLUME_SEED"));
    for seed in first..first + seeds {
        run_boots(seed);
    }
}

#[test]
fn msync_makes_mapped_writes_durable() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/map", O_RDWR_CREAT) as u64;
    assert_eq!(machine.syscall(FTRUNCATE, &[fd, 10_000]), 0);
    let at = machine.map_and_page_in(fd, 10_000);
    assert_eq!(machine.syscall(MSYNC, &[at, 4096, 4]), 0);
    let object = pollux_libos::SharedMemoryId(1);
    machine.backend.write_object(object, 5000, b"by memory").expect("write to the mapping");
    assert_eq!(machine.syscall(MSYNC, &[at, 4096, 4]), 0);
    let image = machine.disk.durable.clone();
    let mut machine = Machine::start(Disk::new(image, 2));
    assert_eq!(&machine.snapshot_tree()["/data/map"].1[5000..5009], b"by memory");
}

#[test]
fn mapped_writes_are_flushed_in_background() {
    const GETPID: u64 = 39;
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/map", O_RDWR_CREAT) as u64;
    assert_eq!(machine.syscall(FTRUNCATE, &[fd, 10_000]), 0);
    machine.map_and_page_in(fd, 10_000);
    // In the second round, only the mapped page changes.
    for content in [b"by habit!", b"by memory"] {
        machine.backend.write_object(pollux_libos::SharedMemoryId(1), 5000, content).expect("write to the mapping");
        // The first syscall sets the alarm, and the others let the disk complete requests.
        machine.syscall(GETPID, &[]);
        machine.backend.now += 6_000_000_000;
        for _ in 0..50 {
            machine.syscall(GETPID, &[]);
        }
    }
    let mut machine = Machine::start(Disk::new(machine.disk.durable, 2));
    assert_eq!(&machine.snapshot_tree()["/data/map"].1[5000..5009], b"by memory");
}

#[test]
fn full_volume_returns_enospc_and_recovers() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/full", O_RDWR_CREAT) as u64;
    let data = machine.copy_to_guest(1, &[7; 50_000]);
    let results: Vec<i64> = (0..8).map(|i| machine.syscall(PWRITE, &[fd, data, 50_000, i * 50_000])).collect();
    assert_eq!((results[0], results[7]), (50_000, ENOSPC), "{results:?}");
    assert_eq!(machine.syscall(FSYNC, &[fd]), 0);
    assert_eq!(machine.syscall(FTRUNCATE, &[fd, 0]), 0);
    assert_eq!(machine.syscall(PWRITE, &[fd, data, 50_000, 0]), 50_000);
    // Repeated overwrites must not fill the volume.
    for _ in 0..100 {
        assert_eq!(machine.syscall(PWRITE, &[fd, data, 50_000, 0]), 50_000);
        assert_eq!(machine.syscall(FSYNC, &[fd]), 0);
    }
    let snapshot = machine.snapshot_tree();
    assert_eq!(Machine::start(Disk::new(machine.shut_down(), 2)).snapshot_tree(), snapshot);
}

#[test]
fn names_alone_cannot_overflow_the_log() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    let link = |index: &u32| {
        let name = machine.copy_path_to_guest(1, &format!("/data/{index:0250}"));
        let target = machine.copy_path_to_guest(0, "/data/a");
        let result = machine.syscall(LINK, &[AT_FDCWD, target, AT_FDCWD, name, 0]);
        assert_eq!(machine.syscall(FSYNC, &[fd]), 0);
        result != ENOSPC
    };
    let links = (0..10_000).take_while(link).count() as u64;
    assert!((400..1000).contains(&links), "{links}");
    assert_eq!(Machine::start(Disk::new(machine.shut_down(), 2)).stat("/data/a")[16..24], (links + 1).to_le_bytes());
}

#[test]
fn power_failure_during_a_resize_keeps_the_files() {
    let larger =
        pollux_volume::Geometry::new(256 << 10).and_then(|old| old.resized(1 << 20)).expect("the size is valid");
    for requests in 1..20 {
        let mut machine = Machine::start(Disk::new(new_image(256 << 10), requests));
        let [a, b] = ["/data/a", "/data/b"].map(|name| machine.open(name, O_RDWR_CREAT | O_SYNC) as u64);
        let data = machine.copy_to_guest(1, &[7; 50_000]);
        machine.syscall(PWRITE, &[a, data, 50_000, 0]);
        machine.disk.power_fails_after = machine.disk.completed_requests + requests;
        machine.os.resize_volume(0, larger.capacity, larger.image_bytes);
        for i in 0..18 {
            assert_eq!(machine.syscall(PWRITE, &[b, data, 50_000, i * 50_000]), 50_000);
        }
        let image = machine.disk.image_at_power_failure.take().expect("the power has failed");
        assert_eq!(Machine::start(Disk::new(image, 2)).snapshot_tree()["/data/a"].1, [7; 50_000]);
    }
}

/// Adds metadata for several parts of a compaction, one of which ends within a directory.
fn add_long_names(machine: &mut Machine) {
    let directory = machine.copy_path_to_guest(0, "/data/links");
    assert_eq!(machine.syscall(MKDIR, &[AT_FDCWD, directory, 0o755]), 0);
    let target = machine.copy_path_to_guest(1, &"t".repeat(4000));
    let first = machine.copy_path_to_guest(2, &format!("/data/links/{:0250}", 0));
    for index in 0..80 {
        let name = machine.copy_path_to_guest(0, &format!("/data/links/{index:0250}"));
        let result = match index {
            0..24 => machine.syscall(SYMLINK, &[target, AT_FDCWD, name]),
            _ => machine.syscall(LINK, &[AT_FDCWD, first, AT_FDCWD, name, 0]),
        };
        assert_eq!(result, 0);
    }
}

#[test]
fn commits_continue_between_the_parts_of_a_compaction() {
    let larger =
        pollux_volume::Geometry::new(256 << 10).and_then(|old| old.resized(1 << 20)).expect("the size is valid");
    let mut interrupted = 0;
    for seed in 0..12 {
        let mut rng = Rng(seed);
        let mut machine = Machine::start(Disk::new(new_image(256 << 10), seed));
        // One file precedes the long names in the new log, and one follows them.
        let early = machine.open("/data/a", O_RDWR_CREAT) as u64;
        add_long_names(&mut machine);
        let late = machine.open("/data/b", O_RDWR_CREAT) as u64;
        assert_eq!(machine.syscall(SYNC, &[]), 0);
        machine.os.resize_volume(0, larger.capacity, larger.image_bytes);
        for round in 0..=seed % 6 {
            let data = machine.copy_to_guest(1, &[round as u8 + 1; 8192]);
            for fd in [early, late] {
                assert_eq!(machine.syscall(FTRUNCATE, &[fd, rng.below(6) * 4096]), 0);
                assert_eq!(machine.syscall(PWRITE, &[fd, data, 8192, rng.below(6) * 4096]), 8192);
            }
            let old = machine.copy_path_to_guest(0, &format!("/data/links/{:0250}", 1 + round * 13 + seed));
            let new = machine.copy_path_to_guest(3, "/data/c");
            assert_eq!(machine.syscall(RENAME, &[AT_FDCWD, old, AT_FDCWD, new, 0]), 0);
            assert_eq!(machine.syscall(SYNC, &[]), 0);
        }
        let image = machine.disk.crash_image();
        if pollux_volume::Geometry::from_superblocks(&image) != Some(larger) {
            interrupted += 1;
        }
        let expected = machine.snapshot_tree();
        assert!(Machine::start(Disk::new(image, 1)).snapshot_tree() == expected, "seed {seed}, after a crash");
        let image = machine.shut_down();
        assert_eq!(pollux_volume::Geometry::from_superblocks(&image), Some(larger));
        assert!(Machine::start(Disk::new(image, 1)).snapshot_tree() == expected, "seed {seed}, after the compaction");
    }
    assert!(interrupted > 0, "no sync has finished during a compaction");
}

#[test]
fn volume_stays_writable_if_its_image_cannot_grow() {
    let larger =
        pollux_volume::Geometry::new(256 << 10).and_then(|old| old.resized(1 << 20)).expect("the size is valid");
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT | O_SYNC) as u64;
    let data = machine.copy_to_guest(1, b"x");
    for (max_bytes, allocated) in [(larger.image_bytes - 1, ENOSPC), (larger.image_bytes, 0)] {
        machine.disk.max_bytes = max_bytes;
        machine.os.resize_volume(0, larger.capacity, larger.image_bytes);
        for _ in 0..3 {
            assert_eq!(machine.syscall(PWRITE, &[fd, data, 1, 0]), 1);
        }
        assert_eq!(machine.syscall(FALLOCATE, &[fd, 0, 0, 512 << 10]), allocated);
    }
    assert!(machine.console.contains("keeps its size"), "{}", machine.console);
}

#[test]
fn volume_appears_in_mountinfo_and_statfs() {
    const STATFS: u64 = 137;
    let mut machine = Machine::start(Disk::new(new_image(24 << 20), 1));
    let fd = machine.open("/proc/self/mountinfo", 0) as u64;
    let to = machine.copy_to_guest(1, &[]);
    let len = machine.syscall(PREAD, &[fd, to, 4096, 0]);
    let mountinfo = String::from_utf8(machine.copy_from_guest(to, len as usize)).expect("mountinfo is UTF-8");
    assert!(mountinfo.contains(" 0:16 / /data ") && machine.stat("/data")[..8] == 16u64.to_le_bytes(), "{mountinfo}");
    let name = machine.copy_path_to_guest(0, "/data");
    assert_eq!(machine.syscall(STATFS, &[name, to]), 0);
    let free = u64::from_le_bytes(machine.copy_from_guest(to + 24, 8).try_into().expect("read f_bfree"));
    assert_eq!(free, (24 << 8) - 1, "the volume is larger than the memory");
}

#[test]
fn diskstats_counts_the_requests_of_a_volume() {
    let mut machine = Machine::start(Disk::new(new_image(24 << 20), 1));
    let read_fields = |machine: &mut Machine| {
        let fd = machine.open("/proc/diskstats", 0) as u64;
        let to = machine.copy_to_guest(1, &[]);
        let len = machine.syscall(PREAD, &[fd, to, 4096, 0]);
        let line = String::from_utf8(machine.copy_from_guest(to, len as usize)).expect("diskstats is UTF-8");
        let fields = line.strip_prefix("   0      16 volume0 ").expect("the line names the volume");
        Vec::from_iter(fields.split_whitespace().map(|field| field.parse::<u64>().expect("parse a field")))
    };
    let before = read_fields(&mut machine);
    let fd = machine.open("/data/file", O_RDWR_CREAT) as u64;
    let data = machine.copy_to_guest(1, &[1; 100 * 512]);
    assert_eq!(machine.syscall(PWRITE, &[fd, data, 100 * 512, 0]), 100 * 512);
    assert_eq!(machine.syscall(FSYNC, &[fd]), 0);
    machine.syscall(FADVISE, &[fd, 0, 0, DONTNEED]);
    assert_eq!(machine.syscall(PREAD, &[fd, data, 100 * 512, 0]), 100 * 512);
    let after = read_fields(&mut machine);
    let [sectors_read, sectors_written, flushes] = [2, 6, 15].map(|index| after[index] - before[index]);
    assert!((100..150).contains(&sectors_read) && (100..150).contains(&sectors_written), "{before:?} {after:?}");
    assert!(flushes > 0 && after.len() == 17, "{before:?} {after:?}");
}

#[test]
fn compaction_preserves_holes() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let data = machine.copy_to_guest(1, &[7; 50_000]);
    let holes = machine.open("/data/holes", O_RDWR_CREAT) as u64;
    for i in 0..10 {
        assert_eq!(machine.syscall(PWRITE, &[holes, data, 1, i << 18]), 1);
    }
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    for _ in 0..100 {
        assert_eq!(machine.syscall(PWRITE, &[fd, data, 50_000, 0]), 50_000);
        assert_eq!(machine.syscall(FSYNC, &[fd]), 0);
    }
    let snapshot = machine.snapshot_tree();
    assert_eq!(Machine::start(Disk::new(machine.shut_down(), 2)).snapshot_tree(), snapshot);
}

#[test]
fn fsync_reports_disk_error_and_retries() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    let data = machine.copy_to_guest(1, b"something");
    machine.disk.error_percent = 100;
    assert_eq!(machine.syscall(PWRITE, &[fd, data, 9, 0]), 9);
    assert_eq!(machine.syscall(FSYNC, &[fd]), EIO);
    machine.disk.error_percent = 0;
    assert_eq!(machine.syscall(FSYNC, &[fd]), 0);
    let image = machine.disk.durable.clone();
    assert_eq!(Machine::start(Disk::new(image, 2)).snapshot_tree()["/data/a"].1, b"something");
}

#[test]
fn exit_fails_if_changes_cannot_be_written() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    machine.open("/data/a", O_RDWR_CREAT);
    machine.disk.error_percent = 100;
    machine.syscall(EXIT, &[0]);
    assert_eq!(machine.next_action, NextAction::Exit { status: 1 });
    assert!(machine.console.contains("lost its latest changes"), "{}", machine.console);
}

#[test]
fn corrupt_volume_stops_machine_with_error() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    let data = machine.copy_to_guest(1, &[1; 5000]);
    for _ in 0..3 {
        machine.syscall(PWRITE, &[fd, data, 5000, 0]);
        machine.syscall(FSYNC, &[fd]);
    }
    let mut image = machine.shut_down();
    // Corrupt the second transaction.
    image[2 * 4096 + (512 << 10) + 4096 + 70] ^= 1;
    let machine = Machine::start(Disk::new(image, 2));
    assert_eq!(machine.next_action, NextAction::Exit { status: 1 });
    assert!(
        machine.console.contains("the volume at /data cannot be read: log is corrupt (byte "),
        "{}",
        machine.console
    );
}

#[test]
fn copy_is_complete_when_it_evicts_its_own_last_page() {
    const COPY_FILE_RANGE: u64 = 326;
    const CACHE_PAGES: u64 = 1024;
    const LEN: u64 = 65536;
    let configure = |config: &mut LibosConfig| config.max_memory = 4 * CACHE_PAGES * 4096;
    let mut machine = Machine::start_with(Disk::new(new_image(8 << 20), 1), drive::root_image(), configure);
    let [source, target, filler] =
        ["/data/a", "/data/b", "/data/c"].map(|name| machine.open(name, O_RDWR_CREAT) as u64);
    let data = machine.copy_to_guest(1, &[1; 4096]);
    assert_eq!(machine.syscall(FTRUNCATE, &[source, LEN]), 0);

    // The page in which the copy ends becomes the oldest of a full cache.
    assert_eq!(machine.syscall(PWRITE, &[target, data, 4096, LEN]), 4096);
    for page in 1..CACHE_PAGES {
        assert_eq!(machine.syscall(PWRITE, &[filler, data, 4096, page * 4096]), 4096);
    }
    assert_eq!(machine.syscall(SYNC, &[]), 0);

    let offset = machine.copy_to_guest(2, &100u64.to_le_bytes());
    assert_eq!(machine.syscall(COPY_FILE_RANGE, &[source, 0, target, offset, LEN, 0]), LEN as i64);
}
