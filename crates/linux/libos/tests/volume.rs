//! Volumes against a disk that tears, drops and reorders what was not flushed: whenever the power fails, a volume is what a program
//! saw at one instant, and that is no earlier than the last `fsync` that came back.
//!
//! The judge is the program's own view: after each call all files are looked at, and what is read after the crash must be one of
//! these views. `POLLUX_VOLUME_SEEDS=1000 cargo test -p pollux-libos --test volume` runs longer; a failure names its seed.

#[path = "hostile/drive.rs"]
#[allow(dead_code)]
mod drive;

use drive::Plain;
use pollux_libos::{Backend, Libos, Next, Regs, SpaceId, Volume};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input, Output, VirtTime};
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

const HERE: u64 = -100i64 as u64;
const O_RDWR_CREAT: u64 = 0o102;
const O_TRUNC: u64 = 0o1000;
const O_SYNC: u64 = 0o4010000;
const NOFOLLOW: u64 = 0x100;
const ENOSPC: i64 = -28;
const EIO: i64 = -5;

/// Chance from a seed.
struct Dice(u64);

impl Dice {
    fn draw(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let mixed = (self.0 ^ self.0 >> 31).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed >> 33) % end.max(1)
    }

    fn hits(&mut self, percent: u64) -> bool {
        self.draw(100) < percent
    }
}

/// A disk with a cache that is lost with the power.
struct Disk {
    safe: Vec<u8>,
    cached: Vec<u8>,
    /// Writes since the last flush.
    unsafe_writes: Vec<(usize, Vec<u8>)>,
    asked: Vec<DiskRequest>,
    done: u64,
    /// After so many requests the power fails; and what is on the disk then.
    fails_after: u64,
    after_failure: Option<Vec<u8>>,
    /// Of a hundred requests, how many fail.
    errors: u64,
    dice: Dice,
}

impl Disk {
    fn new(image: Vec<u8>, seed: u64) -> Self {
        Self {
            cached: image.clone(),
            safe: image,
            unsafe_writes: Vec::new(),
            asked: Vec::new(),
            done: 0,
            fails_after: u64::MAX,
            after_failure: None,
            errors: 0,
            dice: Dice(seed),
        }
    }

    /// What is left when the power fails: of what was not flushed, any sectors.
    fn torn(&mut self) -> Vec<u8> {
        let mut left = self.safe.clone();
        let kept = self.dice.draw(101);
        for (offset, data) in &self.unsafe_writes {
            for (i, sector) in data.chunks(512).enumerate() {
                if self.dice.hits(kept) {
                    let at = offset + i * 512;
                    left[at..at + sector.len()].copy_from_slice(sector);
                }
            }
        }
        left
    }

    fn write(&mut self, offset: u64, data: Vec<u8>) {
        let at = offset as usize;
        self.cached[at..at + data.len()].copy_from_slice(&data);
        self.unsafe_writes.push((at, data));
    }

    /// Performs one of the requests that are there, whichever.
    fn answer(&mut self) -> Option<Input> {
        if self.asked.is_empty() {
            return None;
        }
        let one = self.dice.draw(self.asked.len() as u64) as usize;
        let DiskRequest { slot, request, op } = self.asked.remove(one);
        let has_failed = self.dice.hits(self.errors);
        let (mut data, is_half_done) = (Vec::new(), has_failed && self.dice.hits(50));
        match op {
            DiskOp::Read { offset, len } => data = self.cached[offset as usize..][..len as usize].to_vec(),
            _ if has_failed && !is_half_done => {}
            DiskOp::Write { offset, data } => self.write(offset, data),
            DiskOp::Zero { offset, len, .. } => self.write(offset, vec![0; len as usize]),
            DiskOp::Flush => {
                self.safe.clone_from(&self.cached);
                self.unsafe_writes.clear();
            }
        }
        self.done += 1;
        if self.done == self.fails_after {
            self.after_failure = Some(self.torn());
        }
        let status = if has_failed { DiskStatus::IoError } else { DiskStatus::Ok };
        Some(Input::DiskDone { slot, request, status, data: if has_failed { Vec::new() } else { data } })
    }
}

struct Machine {
    os: Libos,
    back: Plain,
    regs: Regs,
    next: Next,
    disk: Disk,
    said: String,
}

/// Guest memory for names and data.
const ROOM: u64 = 1 << 20;

impl Machine {
    /// A program that runs, with a volume at `/data`.
    fn start(disk: Disk) -> Self {
        let mut setup = drive::setup(drive::image());
        setup.volumes = vec![Volume { slot: 0, bytes: disk.safe.len() as u64, at: b"/data".to_vec() }];
        let (mut back, mut regs) = (Plain::default(), Regs::default());
        let mut os = Libos::new(setup).expect("a good image");
        let next = os.start(&mut regs, &mut back).expect("a good program");
        let mut machine = Self { os, back, regs, next, disk, said: String::new() };
        machine.go_on();
        machine
    }

    /// Lets the disk answer until the program runs, or the machine has ended.
    fn go_on(&mut self) {
        loop {
            while let Some(output) = self.os.take_output() {
                match output {
                    Output::Disk(request) => self.disk.asked.push(request),
                    Output::Console { bytes, .. } => self.said += &String::from_utf8_lossy(&bytes),
                    _ => {}
                }
            }
            if self.next != Next::Blocked {
                return;
            }
            if !self.os.has_others() {
                let answer = self.disk.answer().expect("somebody waits for the disk");
                self.os.apply(&answer, VirtTime(self.back.now));
            }
            self.back.now += 1000;
            self.next = self.os.tick(&mut self.regs, &mut self.back);
        }
    }

    fn call(&mut self, number: u64, args: &[u64]) -> i64 {
        assert!(!matches!(self.next, Next::Exit { .. }), "the machine has ended: {}", self.said);
        // What was asked for in the background goes on as well.
        if self.disk.dice.hits(50)
            && let Some(answer) = self.disk.answer()
        {
            self.os.apply(&answer, VirtTime(self.back.now));
        }
        self.back.now += 1000;
        drive::set_syscall(&mut self.regs, number, args);
        self.next = self.os.syscall(&mut self.regs, &mut self.back);
        self.go_on();
        self.regs.general[drive::RAX] as i64
    }

    /// An address with these bytes.
    fn put(&mut self, place: u64, bytes: &[u8]) -> u64 {
        let at = self.regs.general[drive::RSP] - ROOM + place * 65536;
        self.back.write(SpaceId(1), at, bytes).expect("the stack");
        at
    }

    fn name(&mut self, place: u64, name: &str) -> u64 {
        self.put(place, &[name.as_bytes(), b"\0"].concat())
    }

    fn get(&mut self, addr: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.back.read(SpaceId(1), addr, &mut bytes).expect("there");
        bytes
    }

    fn open(&mut self, name: &str, flags: u64) -> i64 {
        let name = self.name(0, name);
        self.call(OPENAT, &[HERE, name, flags, 0o644])
    }

    /// All that a program sees of a folder: numbers, attributes, content.
    fn look(&mut self, folder: &str, seen: &mut View) {
        let fd = self.open(folder, 0o200000) as u64;
        let list = self.put(2, &[]);
        let len = self.call(GETDENTS, &[fd, list, 60000]);
        self.call(CLOSE, &[fd]);
        assert!(len >= 0, "{folder}: {len}");
        let entries = self.get(list, len as usize);
        let mut rest = &entries[..];
        while !rest.is_empty() {
            let size = u16::from_le_bytes([rest[16], rest[17]]) as usize;
            let name = rest[19..size].split(|&byte| byte == 0).next().expect("a name");
            let path = format!("{folder}/{}", String::from_utf8_lossy(name));
            rest = &rest[size..];
            if path.ends_with("/.") {
                let stat = self.stat(folder);
                seen.insert(folder.into(), (stat, Vec::new()));
            } else if !path.ends_with("/..") {
                self.look_at(&path, seen);
            }
        }
    }

    fn stat(&mut self, path: &str) -> Vec<u8> {
        let (name, to) = (self.name(0, path), self.put(1, &[]));
        assert_eq!(self.call(FSTATAT, &[HERE, name, to, NOFOLLOW]), 0, "{path}");
        self.get(to, 144)
    }

    fn look_at(&mut self, path: &str, seen: &mut View) {
        let stat = self.stat(path);
        let mode = u32::from_le_bytes(stat[24..28].try_into().expect("four bytes"));
        let size = u64::from_le_bytes(stat[48..56].try_into().expect("eight bytes"));
        let mut content = Vec::new();
        match mode >> 12 {
            4 => return self.look(path, seen),
            10 => {
                let (name, to) = (self.name(0, path), self.put(1, &[]));
                let len = self.call(READLINK, &[HERE, name, to, 4096]);
                content = self.get(to, len as usize);
            }
            _ => {
                let fd = self.open(path, 0) as u64;
                while (content.len() as u64) < size {
                    let to = self.put(1, &[]);
                    let len = self.call(PREAD, &[fd, to, 60000, content.len() as u64]);
                    assert!(len > 0, "{path}: {len}");
                    content.extend(self.get(to, len as usize));
                }
                self.call(CLOSE, &[fd]);
            }
        }
        seen.insert(path.into(), (stat, content));
    }

    fn view(&mut self) -> View {
        let mut view = View::new();
        self.look("/data", &mut view);
        view
    }

    /// Ends in good order; what is on the disk then.
    fn end(mut self) -> Vec<u8> {
        self.call(EXIT, &[0]);
        assert_eq!(self.next, Next::Exit { status: 0 });
        assert!(self.disk.asked.is_empty() && self.os.pending().is_empty());
        self.disk.safe
    }
}

/// By path: `struct stat`, and the content.
type View = BTreeMap<String, (Vec<u8>, Vec<u8>)>;

fn new_image(bytes: u64) -> Vec<u8> {
    let mut image = pollux_volume::new_heads(bytes);
    image.resize(bytes as usize, 0);
    image
}

const NAMES: [&str; 8] =
    ["/data/a", "/data/b", "/data/c", "/data/x/a", "/data/x/b", "/data/y/a", "/data/x", "/data/y"];

/// Makes a random call; whether all before it is durable now.
fn act(machine: &mut Machine, dice: &mut Dice) -> bool {
    let [one, other] = [0, 0].map(|_| NAMES[dice.draw(8) as usize]);
    let (a, b) = (machine.name(0, one), machine.name(3, other));
    match dice.draw(16) {
        0 => drop(machine.call(MKDIR, &[HERE, a, 0o755])),
        1 => drop(machine.call(UNLINK, &[HERE, a, 0])),
        2 => drop(machine.call(UNLINK, &[HERE, a, 0x200])),
        3 => drop(machine.call(LINK, &[HERE, a, HERE, b, 0])),
        4 => drop(machine.call(SYMLINK, &[a, HERE, b])),
        5 | 6 => drop(machine.call(RENAME, &[HERE, a, HERE, b, 0])),
        7 => drop(machine.call(CHMOD, &[HERE, a, 0o600 + dice.draw(64)])),
        // Somebody else asks, or nobody for long.
        8 => return machine.call(SYNC, &[]) == 0 && machine.disk.errors == 0,
        9 => machine.back.now += 6_000_000_000,
        kind => {
            let flags =
                O_RDWR_CREAT | if dice.hits(20) { O_TRUNC } else { 0 } | if kind == 10 { O_SYNC } else { 0 };
            let fd = machine.open(one, flags);
            if fd < 0 {
                return false;
            }
            let (offset, fill) = (dice.draw(30_000), dice.draw(255) as u8 + 1);
            let data = machine.put(1, &vec![fill; dice.draw(12_000) as usize + 1]);
            let result = match kind {
                11 => machine.call(FTRUNCATE, &[fd as u64, offset]),
                12 | 13 => machine.call(FSYNC, &[fd as u64]),
                _ => machine.call(PWRITE, &[fd as u64, data, dice.draw(12_000) + 1, offset]),
            };
            machine.call(CLOSE, &[fd as u64]);
            return match kind {
                12 | 13 => result == 0,
                // With `O_SYNC`, what was written is as safe as with `fsync`.
                10 => result > 0,
                _ => false,
            };
        }
    }
    false
}

/// Some lives of one volume, each of which ends somehow.
fn live(seed: u64) {
    let mut dice = Dice(seed);
    let mut image = new_image(1 << 20);
    let mut last = vec![View::new()];
    for life in 0..5 {
        let told = format!("seed {seed}, life {life}");
        let mut machine = Machine::start(Disk::new(image, seed << 8 | life));
        let view = machine.view();
        assert!(
            life == 0 || last.contains(&view),
            "{told}: nobody has seen this\n{}",
            differences(&last, &view)
        );
        machine.disk.errors = if dice.hits(20) { 10 } else { 0 };
        machine.disk.fails_after = machine.disk.done + dice.draw(300) + 1;
        let ends_well = dice.hits(20) && machine.disk.errors == 0;
        // Views since the last call that promised something.
        last = vec![view];
        for _ in 0..dice.draw(300) {
            let is_safe = act(&mut machine, &mut dice);
            last.push(machine.view());
            if !ends_well && machine.disk.after_failure.is_some() {
                break;
            }
            if is_safe {
                // Times of access aside, looking changes nothing.
                last.drain(..last.len() - 1);
            }
        }
        image = if ends_well {
            last.drain(..last.len() - 1);
            machine.end()
        } else {
            let torn = machine.disk.torn();
            machine.disk.after_failure.take().unwrap_or(torn)
        };
    }
}

fn differences(known: &[View], found: &View) -> String {
    let newest = known.last().expect("one");
    let mut said = format!("{} views; against the last:\n", known.len());
    for path in newest.keys().chain(found.keys()) {
        if newest.get(path) != found.get(path) {
            let what =
                |view: &View| view.get(path).map(|(stat, content)| (stat[..56].to_vec(), content.len()));
            said += &format!("{path}: {:?}\n  read {:?}\n", what(newest), what(found));
        }
    }
    said
}

#[test]
fn whenever_the_power_fails_a_volume_is_what_it_was_at_one_instant_since_the_last_fsync() {
    let seeds = std::env::var("POLLUX_VOLUME_SEEDS").map_or(20, |seeds| seeds.parse().expect("a number"));
    let first = std::env::var("POLLUX_VOLUME_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    (first..first + seeds).for_each(live);
}

#[test]
fn what_a_program_writes_to_a_shared_mapping_is_durable_after_msync() {
    let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
    let fd = machine.open("/data/map", O_RDWR_CREAT) as u64;
    assert_eq!(machine.call(FTRUNCATE, &[fd, 10_000]), 0);
    let at = machine.call(MMAP, &[0, 10_000, 3, 1, fd, 0]) as u64;
    assert_eq!(machine.call(MSYNC, &[at, 4096, 4]), 0);
    let object = pollux_libos::ObjectId(1);
    machine.back.write_object(object, 5000, b"by memory").expect("there");
    assert_eq!(machine.call(MSYNC, &[at, 4096, 4]), 0);
    let image = machine.disk.safe.clone();
    let mut machine = Machine::start(Disk::new(image, 2));
    assert_eq!(&machine.view()["/data/map"].1[5000..5009], b"by memory");
}

#[test]
fn what_a_program_writes_to_a_shared_mapping_is_on_the_disk_within_seconds_without_its_asking() {
    const GETPID: u64 = 39;
    let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
    let fd = machine.open("/data/map", O_RDWR_CREAT) as u64;
    assert_eq!(machine.call(FTRUNCATE, &[fd, 10_000]), 0);
    machine.call(MMAP, &[0, 10_000, 3, 1, fd, 0]);
    // The second time nothing else has changed.
    for said in [b"by habit!", b"by memory"] {
        machine.back.write_object(pollux_libos::ObjectId(1), 5000, said).expect("there");
        // The first call sets the alarm, and the others let the disk answer.
        machine.call(GETPID, &[]);
        machine.back.now += 6_000_000_000;
        for _ in 0..50 {
            machine.call(GETPID, &[]);
        }
    }
    let mut machine = Machine::start(Disk::new(machine.disk.safe, 2));
    assert_eq!(&machine.view()["/data/map"].1[5000..5009], b"by memory");
}

#[test]
fn a_full_volume_says_so_and_goes_on_when_there_is_room_again() {
    let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
    let fd = machine.open("/data/full", O_RDWR_CREAT) as u64;
    let data = machine.put(1, &[7; 50_000]);
    let results: Vec<i64> = (0..8).map(|i| machine.call(PWRITE, &[fd, data, 50_000, i * 50_000])).collect();
    assert_eq!((results[0], results[7]), (50_000, ENOSPC), "{results:?}");
    assert_eq!(machine.call(FSYNC, &[fd]), 0);
    assert_eq!(machine.call(FTRUNCATE, &[fd, 0]), 0);
    assert_eq!(machine.call(PWRITE, &[fd, data, 50_000, 0]), 50_000);
    // However often it is written anew.
    for _ in 0..100 {
        assert_eq!(machine.call(PWRITE, &[fd, data, 50_000, 0]), 50_000);
        assert_eq!(machine.call(FSYNC, &[fd]), 0);
    }
    let view = machine.view();
    assert_eq!(Machine::start(Disk::new(machine.end(), 2)).view(), view);
}

#[test]
fn a_volume_as_full_as_memory_allows_is_read_again_whatever_made_room_for_what() {
    let mut machine = Machine::start(Disk::new(new_image(48 << 20), 1));
    let fds = ["/data/first", "/data/second"].map(|name| machine.open(name, O_RDWR_CREAT) as u64);
    let data = machine.put(1, &[7; 50_000]);
    let fill = |machine: &mut Machine, fd| {
        // Most of the eight megabytes that files may have.
        (0..130).for_each(|i| assert_eq!(machine.call(PWRITE, &[fd, data, 50_000, i * 50_000]), 50_000));
        assert_eq!(machine.call(FSYNC, &[fd]), 0);
    };
    fill(&mut machine, fds[1]);
    assert_eq!(machine.call(FTRUNCATE, &[fds[1], 0]), 0);
    // Written down before what made room for it.
    fill(&mut machine, fds[0]);
    let view = machine.view();
    assert_eq!(Machine::start(Disk::new(machine.end(), 2)).view(), view);
}

#[test]
fn who_asks_what_is_mounted_finds_a_volume_with_its_device_and_the_room_that_it_has() {
    const STATFS: u64 = 137;
    let mut machine = Machine::start(Disk::new(new_image(48 << 20), 1));
    let fd = machine.open("/proc/self/mountinfo", 0) as u64;
    let to = machine.put(1, &[]);
    let len = machine.call(PREAD, &[fd, to, 4096, 0]);
    let said = String::from_utf8(machine.get(to, len as usize)).expect("text");
    assert!(said.contains(" 0:16 / /data ") && machine.stat("/data")[..8] == 16u64.to_le_bytes(), "{said}");
    let name = machine.name(0, "/data");
    assert_eq!(machine.call(STATFS, &[name, to]), 0);
    let free = u64::from_le_bytes(machine.get(to + 24, 8).try_into().expect("eight bytes"));
    assert!((1..=2048).contains(&free), "half of the memory, which is less than the image has: {free}");
}

#[test]
fn holes_of_files_take_no_room_however_often_a_volume_is_written_anew() {
    let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
    let data = machine.put(1, &[7; 50_000]);
    let holes = machine.open("/data/holes", O_RDWR_CREAT) as u64;
    for i in 0..10 {
        assert_eq!(machine.call(PWRITE, &[holes, data, 1, i << 18]), 1);
    }
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    for _ in 0..30 {
        assert_eq!(machine.call(PWRITE, &[fd, data, 50_000, 0]), 50_000);
        assert_eq!(machine.call(FSYNC, &[fd]), 0);
    }
    let view = machine.view();
    assert_eq!(Machine::start(Disk::new(machine.end(), 2)).view(), view);
}

#[test]
fn a_disk_that_fails_is_an_error_of_fsync_and_what_was_not_written_is_tried_again() {
    let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    let data = machine.put(1, b"something");
    machine.disk.errors = 100;
    assert_eq!(machine.call(PWRITE, &[fd, data, 9, 0]), 9);
    assert_eq!(machine.call(FSYNC, &[fd]), EIO);
    machine.disk.errors = 0;
    assert_eq!(machine.call(FSYNC, &[fd]), 0);
    let image = machine.disk.safe.clone();
    assert_eq!(Machine::start(Disk::new(image, 2)).view()["/data/a"].1, b"something");
}

#[test]
fn a_damaged_volume_is_refused_by_name_and_ends_the_machine() {
    let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT) as u64;
    let data = machine.put(1, &[1; 5000]);
    for _ in 0..3 {
        machine.call(PWRITE, &[fd, data, 5000, 0]);
        machine.call(FSYNC, &[fd]);
    }
    let mut image = machine.end();
    // In the second transaction.
    image[2 * 4096 + 8192 + 100] ^= 1;
    let machine = Machine::start(Disk::new(image, 2));
    assert_eq!(machine.next, Next::Exit { status: 1 });
    assert!(
        machine.said.contains("the volume at /data cannot be read: its log is damaged (byte "),
        "{}",
        machine.said
    );
}

#[test]
fn what_is_copied_into_a_file_with_o_sync_is_safe_when_the_call_comes_back() {
    const PIPE: u64 = 22;
    const SENDFILE: u64 = 40;
    const SPLICE: u64 = 275;
    const COPY: u64 = 326;
    for call in [SENDFILE, SPLICE, COPY] {
        let mut machine = Machine::start(Disk::new(new_image(1 << 20), 1));
        let from = machine.open("/from", O_RDWR_CREAT) as u64;
        let to = machine.open("/data/a", O_RDWR_CREAT | O_SYNC) as u64;
        let data = machine.put(1, b"something");
        machine.call(PWRITE, &[from, data, 9, 0]);
        let copied = match call {
            SENDFILE => machine.call(SENDFILE, &[to, from, 0, 9]),
            COPY => machine.call(COPY, &[from, 0, to, 0, 9]),
            _ => {
                machine.call(PIPE, &[data]);
                machine.call(SENDFILE, &[to + 2, from, 0, 9]);
                machine.call(SPLICE, &[to + 1, 0, to, 0, 9])
            }
        };
        let left = Machine::start(Disk::new(machine.disk.safe.clone(), 2)).view().remove("/data/a");
        assert_eq!((copied, left.map(|file| file.1)), (9, Some(b"something".to_vec())), "call {call}");
    }
}
