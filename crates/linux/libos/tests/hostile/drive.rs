//! A hostile guest, from bytes: any call, with any arguments and any memory, between inputs, faults and alarms.
//!
//! Held true: no panic, and no call that does not come back. Bytes that begin with an odd one are damage instead: to a root
//! image, to a program and its interpreter, or to requests of netlink. The fuzz target `libos` and the test beside this share it.

#[path = "../../../../../tests/tar.rs"]
mod tar;

use pollux_libos::{
    Backend, Card, Fault, FaultKind, Libos, MapChange, Next, NoMemory, ObjectId, Regs, Setup, SpaceId, TaskId,
};
use pollux_types::{ConsoleId, Input, VirtTime};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const PAGE: u64 = 4096;
/// The end of the addresses that a guest may map.
pub(crate) const ADDRESSES_END: u64 = 0x5000_0000_0000;
/// Pages that the guest may have.
const PAGES_MAX: usize = 4096;

/// Indices into [`Regs::general`].
pub(crate) const RAX: usize = 0;
pub(crate) const RSP: usize = 4;

/// Loads the registers for a syscall. Missing arguments are zero.
pub(crate) fn set_syscall(regs: &mut Regs, number: u64, args: &[u64]) {
    regs.general[RAX] = number;
    for (index, register) in [7, 6, 2, 10, 8, 9].into_iter().enumerate() {
        regs.general[register] = args.get(index).copied().unwrap_or(0);
    }
}

/// Memory without protection, page by page.
#[derive(Default)]
pub(crate) struct Plain {
    pub(crate) now: u64,
    spaces: BTreeMap<SpaceId, BTreeMap<u64, Vec<u8>>>,
    objects: BTreeMap<ObjectId, Vec<u8>>,
}

impl Plain {
    fn each(
        &mut self,
        space: SpaceId,
        addr: u64,
        len: usize,
        mut with: impl FnMut(&mut [u8], Range<usize>),
    ) -> Result<(), NoMemory> {
        let pages: usize = self.spaces.values().map(BTreeMap::len).sum();
        let space = self.spaces.get_mut(&space).ok_or(NoMemory)?;
        if pages + len / PAGE as usize > PAGES_MAX {
            return Err(NoMemory);
        }
        let mut done = 0;
        while done < len {
            let at = addr + done as u64;
            let within = (at % PAGE) as usize;
            let piece = (PAGE as usize - within).min(len - done);
            let page = space.entry(at / PAGE).or_insert_with(|| vec![0; PAGE as usize]);
            with(&mut page[within..within + piece], done..done + piece);
            done += piece;
        }
        Ok(())
    }
}

impl Backend for Plain {
    fn now(&self) -> VirtTime {
        VirtTime(self.now)
    }

    fn read(&mut self, space: SpaceId, addr: u64, to: &mut [u8]) -> Result<(), NoMemory> {
        self.each(space, addr, to.len(), |page, range| to[range].copy_from_slice(page))
    }

    fn write(&mut self, space: SpaceId, addr: u64, from: &[u8]) -> Result<(), NoMemory> {
        self.each(space, addr, from.len(), |page, range| page.copy_from_slice(&from[range]))
    }

    fn change_map(&mut self, space: SpaceId, change: MapChange) -> Result<(), NoMemory> {
        let space = self.spaces.get_mut(&space).ok_or(NoMemory)?;
        match change {
            MapChange::Anonymous { start, len, .. }
            | MapChange::Shared { start, len, .. }
            | MapChange::Unmap { start, len }
            | MapChange::Zero { start, len } => {
                assert!(start.is_multiple_of(PAGE) && len.is_multiple_of(PAGE) && len > 0);
                assert!(start >= PAGE && start + len <= ADDRESSES_END, "{start:#x} is not the guest's");
                space.retain(|&page, _| !(start / PAGE..(start + len) / PAGE).contains(&page));
            }
            MapChange::Protect { start, len, .. } => {
                assert!(start.is_multiple_of(PAGE) && len.is_multiple_of(PAGE) && len > 0)
            }
            MapChange::Move { from, to, len } => {
                let range = from / PAGE..(from + len) / PAGE;
                let moved: Vec<u64> = space.range(range).map(|page| *page.0).collect();
                for page in moved {
                    let bytes = space.remove(&page).ok_or(NoMemory)?;
                    space.insert(page - from / PAGE + to / PAGE, bytes);
                }
            }
        }
        Ok(())
    }

    fn make_space(&mut self, space: SpaceId, of: Option<SpaceId>) -> Result<(), NoMemory> {
        if self.spaces.len() > 16 {
            return Err(NoMemory);
        }
        let new = of.and_then(|of| self.spaces.get(&of).cloned()).unwrap_or_default();
        assert!(self.spaces.insert(space, new).is_none());
        Ok(())
    }

    fn drop_space(&mut self, space: SpaceId) {
        assert!(self.spaces.remove(&space).is_some());
    }

    fn size_object(&mut self, object: ObjectId, len: u64) -> Result<(), NoMemory> {
        if len > PAGES_MAX as u64 * PAGE {
            return Err(NoMemory);
        }
        self.objects.entry(object).or_default().resize(len as usize, 0);
        Ok(())
    }

    fn read_object(&mut self, object: ObjectId, offset: u64, to: &mut [u8]) -> Result<(), NoMemory> {
        let bytes = &self.objects[&object];
        to.copy_from_slice(&bytes[offset as usize..offset as usize + to.len()]);
        Ok(())
    }

    fn write_object(&mut self, object: ObjectId, offset: u64, from: &[u8]) -> Result<(), NoMemory> {
        let bytes = self.objects.get_mut(&object).ok_or(NoMemory)?;
        bytes[offset as usize..offset as usize + from.len()].copy_from_slice(from);
        Ok(())
    }

    fn drop_object(&mut self, object: ObjectId) {
        assert!(self.objects.remove(&object).is_some());
    }

    fn switch(&mut self, _: TaskId, space: SpaceId) {
        assert!(self.spaces.contains_key(&space));
    }

    fn copy_task(&mut self, _: TaskId) {}

    fn drop_task(&mut self, _: TaskId) {}

    fn vectors(&mut self) -> Vec<u8> {
        vec![0; 512]
    }

    fn set_vectors(&mut self, _: &[u8]) -> bool {
        true
    }
}

/// A program of no instructions.
fn program() -> Vec<u8> {
    let mut elf = vec![0; 4096];
    elf[..16].copy_from_slice(b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0");
    let words: [(usize, u64); 9] = [
        (24, 0x10_0000),
        (32, 64),
        (64, 5 << 32 | 1),
        (80, 0x10_0000),
        (96, 4096),
        (104, 8192),
        (112, 4096),
        (72, 0),
        (88, 0),
    ];
    words.iter().for_each(|(at, word)| elf[*at..at + 8].copy_from_slice(&word.to_le_bytes()));
    elf[16..20].copy_from_slice(&[2, 0, 62, 0]);
    elf[52..58].copy_from_slice(&[64, 0, 56, 0, 1, 0]);
    elf
}

/// A root image with that alone.
pub(crate) fn image() -> Vec<u8> {
    tar::entry("program", b'0', "", &program())
}

pub(crate) fn setup(root: Vec<u8>) -> Setup {
    Setup {
        root: Arc::new(root),
        args: vec![b"/program".to_vec()],
        env: Vec::new(),
        folder: b"/".to_vec(),
        user: Vec::new(),
        epoch_ns: 0,
        seed: [0; 32],
        hostname: b"fuzz".to_vec(),
        memory_max: 16 << 20,
        net: None,
        is_terminal: true,
        volumes: Vec::new(),
    }
}

/// A small number, an address in the program, on its stack, or all of a word.
fn argument(bytes: &[u8], stack: u64) -> u64 {
    let value = u64::from(bytes[1]) | u64::from(bytes[2]) << 8;
    match bytes[0] % 6 {
        0 | 1 => value % 16,
        2 => 0x10_0000 + value % 8192,
        3 if bytes[0] < 192 => stack - value % 256 * 8,
        3 => stack.wrapping_sub(value),
        // What is asked of terminals.
        4 if bytes[0] > 220 => 0x5400 + value % 0x60,
        4 => value << (bytes[0] / 6),
        _ => (value as i16 as i64) as u64,
    }
}

/// A machine whose program has been loaded.
struct Guest {
    os: Libos,
    regs: Regs,
    back: Plain,
}

impl Guest {
    fn start(root: Vec<u8>) -> Option<Self> {
        let net = Some(Card { slot: 0, mac: [2; 6], address: Some(([10, 0, 2, 15], 24, [10, 0, 2, 2])) });
        let os = Libos::new(Setup { net, ..setup(root) }).ok()?;
        let mut guest = Self { os, regs: Regs::default(), back: Plain::default() };
        guest.os.start(&mut guest.regs, &mut guest.back).ok().map(|_| guest)
    }

    fn stack(&self) -> u64 {
        self.regs.general[RSP]
    }

    fn call(&mut self, number: u64, args: &[u64]) -> Next {
        set_syscall(&mut self.regs, number, args);
        self.os.syscall(&mut self.regs, &mut self.back)
    }

    /// Both ends of a pseudo-terminal, whose path chance would never spell.
    fn open_pty(&mut self) {
        let (openat, ioctl) = (257, 16);
        let room = self.stack() - PAGE;
        self.store(room, b"/dev/ptmx\0\0\0\0");
        // Neither waits. `TIOCSPTLCK`, `TIOCGPTPEER`.
        self.call(openat, &[0, room, 0o4002]);
        self.call(ioctl, &[3, 0x4004_5431, room + 9]);
        self.call(ioctl, &[3, 0x5441, 0o4002]);
    }

    /// Into the memory of every process.
    fn store(&mut self, addr: u64, bytes: &[u8]) {
        for space in self.back.spaces.keys().copied().collect::<Vec<_>>() {
            let _ = self.back.write(space, addr, bytes);
        }
    }
}

/// Whether a program starts that may lie anywhere and has an interpreter, with damage to the headers of both.
fn load_program(damage: &[u8]) -> bool {
    const HEADERS: usize = 256;
    let mut interpreter = program();
    interpreter[16] = 3;
    let mut main = interpreter.clone();
    // A second segment, `PT_INTERP`: where its path is, and how long.
    (main[56], main[120], main[128], main[152]) = (2, 3, 240, 4);
    main[240..243].copy_from_slice(b"/ld");
    let both = tar::damaged([&main[..HEADERS], &interpreter[..HEADERS]].concat(), damage);
    main[..HEADERS].copy_from_slice(&both[..HEADERS]);
    interpreter[..HEADERS].copy_from_slice(&both[HEADERS..]);
    let root = [tar::entry("program", b'0', "", &main), tar::entry("ld", b'0', "", &interpreter)];
    Guest::start(root.concat()).is_some()
}

/// Whether netlink answers damaged requests: for all links, addresses and routes, and for one link by its name.
fn ask_netlink(damage: &[u8]) -> bool {
    let request =
        |(kind, dumps)| [&[40, 0, 0, 0, kind, 0, 5, dumps][..], &[0; 24], b"\x07\0\x03\0lo\0\0"].concat();
    let requests = tar::damaged([(18, 3), (22, 3), (26, 3), (18, 0)].map(request).concat(), damage);
    let mut guest = Guest::start(image()).expect("a good program");
    let room = guest.stack() - PAGE;
    guest.store(room, &requests);
    // `socket` that never waits, `write`, `read`.
    guest.call(41, &[16, 0o4003, 0]);
    guest.call(1, &[3, room, (requests.len() - damage.len() % 4) as u64]);
    guest.call(0, &[3, room, PAGE]);
    (1..=PAGE).contains(&guest.regs.general[RAX])
}

/// One guest. Whether what was damaged was taken all the same.
pub(crate) fn check(bytes: &[u8]) -> bool {
    let Some((first, rest)) = bytes.split_first() else { return false };
    match first % 8 {
        1 => Guest::start([image(), tar::sealed(rest.to_vec())].concat()).is_some(),
        3 => Guest::start([image(), tar::sealed(tar::damaged(tar::all_kinds(), rest))].concat()).is_some(),
        5 => load_program(rest),
        7 => ask_netlink(rest),
        _ => {
            make_calls(Guest::start(image()).expect("a good program"), rest);
            true
        }
    }
}

/// What a guest asks, and when.
fn make_calls(mut guest: Guest, steps: &[u8]) {
    let (stack, mut next) = (guest.stack(), Next::Switch);
    guest.open_pty();
    for step in steps.chunks_exact(20) {
        let Guest { os, regs, back } = &mut guest;
        // A program may have set an alarm for the end of all time.
        back.now = back.now.saturating_add(u64::from(step[19]) * 1000);
        while os.take_output().is_some() {}
        if let Next::Exit { .. } = next {
            return;
        }
        if step[0] == 255 || next == Next::Blocked {
            os.apply(
                &Input::Console { console: ConsoleId::Uart, bytes: step[1..].to_vec() },
                VirtTime(back.now),
            );
            back.now = back.now.max(os.wake_time().map_or(0, |time| time.0));
            next = os.tick(regs, back);
        } else if step[0] == 254 {
            let fault = Fault { kind: FaultKind::Illegal, addr: regs.pc, code: [0; 2] };
            next = os.fault(fault, regs, back);
        } else if step[0] >= 240 {
            // Lengths and pointers for the calls to find.
            let words = step[2..].chunks_exact(3).flat_map(|bytes| argument(bytes, stack).to_le_bytes());
            guest.store(stack - u64::from(step[1]) * 8, &words.collect::<Vec<_>>());
        } else {
            let args: Vec<u64> = step[1..].chunks_exact(3).map(|bytes| argument(bytes, stack)).collect();
            next = guest.call(u64::from(step[0]) + if step[19] % 4 == 0 { 230 } else { 0 }, &args);
        }
    }
}
