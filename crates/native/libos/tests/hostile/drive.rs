//! A backend for tests, and a fuzz harness that turns bytes into corrupt input for the library OS.
//!
//! It checks that nothing panics or hangs. The first byte selects what the remaining bytes corrupt: a root image, a
//! program and its interpreter, netlink requests or a seccomp filter; with 255, they are requests to the exec agent.
//! The `libos` fuzz target and the `hostile` test share this harness.

#[path = "../../../../../tests/tar.rs"]
pub(crate) mod tar;

use pollux_libos::exec_agent::{AGENT_CONSOLE, AgentRequest, ExecSpec, TerminalSize, encode_message};
use pollux_libos::file_transfer::{EntryKind, FileEntry, FileRequest};
use pollux_libos::{
    AddressSpaceId, Backend, Libos, LibosConfig, MapChange, NextAction, NicConfig, OutOfMemory, Regs, SharedMemoryId,
    TaskId,
};
use pollux_types::{Input, VirtTime};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const PAGE: u64 = 4096;
/// End of the guest address range.
pub(crate) const ADDRESSES_END: u64 = pollux_libos::USER_ADDRESSES.end;
const MAX_PAGES: usize = 4096;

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

/// A backend with paged memory and no protection.
#[derive(Default)]
pub(crate) struct FakeBackend {
    pub(crate) now: u64,
    spaces: BTreeMap<AddressSpaceId, BTreeMap<u64, Vec<u8>>>,
    objects: BTreeMap<SharedMemoryId, Vec<u8>>,
}

impl FakeBackend {
    fn for_each_page(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        len: usize,
        mut visit: impl FnMut(&mut [u8], Range<usize>),
    ) -> Result<(), OutOfMemory> {
        let pages: usize = self.spaces.values().map(BTreeMap::len).sum();
        let space = self.spaces.get_mut(&space).ok_or(OutOfMemory)?;
        if pages + len / PAGE as usize > MAX_PAGES {
            return Err(OutOfMemory);
        }
        let mut done = 0;
        while done < len {
            let at = addr + done as u64;
            let page_offset = (at % PAGE) as usize;
            let chunk = (PAGE as usize - page_offset).min(len - done);
            let page = space.entry(at / PAGE).or_insert_with(|| vec![0; PAGE as usize]);
            visit(&mut page[page_offset..page_offset + chunk], done..done + chunk);
            done += chunk;
        }
        Ok(())
    }
}

impl Backend for FakeBackend {
    fn load_segment(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        segment: pollux_libos::FileSegment,
        read_file: &mut pollux_libos::FileReader<'_>,
    ) -> Result<(), OutOfMemory> {
        pollux_libos::copy_segment(self, space, addr, segment, read_file)
    }

    fn now(&self) -> VirtTime {
        VirtTime(self.now)
    }

    fn read(&mut self, space: AddressSpaceId, addr: u64, to: &mut [u8]) -> Result<(), OutOfMemory> {
        self.for_each_page(space, addr, to.len(), |page, range| to[range].copy_from_slice(page))
    }

    fn write(&mut self, space: AddressSpaceId, addr: u64, from: &[u8]) -> Result<(), OutOfMemory> {
        self.for_each_page(space, addr, from.len(), |page, range| page.copy_from_slice(&from[range]))
    }

    fn change_map(&mut self, space: AddressSpaceId, change: MapChange) -> Result<(), OutOfMemory> {
        let space = self.spaces.get_mut(&space).ok_or(OutOfMemory)?;
        match change {
            MapChange::Anonymous { start, len, .. }
            | MapChange::Object { start, len, .. }
            | MapChange::Unmap { start, len }
            | MapChange::Zero { start, len } => {
                assert!(start.is_multiple_of(PAGE) && len.is_multiple_of(PAGE) && len > 0);
                assert!(start >= PAGE && start + len <= ADDRESSES_END, "{start:#x} is outside the guest address range");
                space.retain(|&page, _| !(start / PAGE..(start + len) / PAGE).contains(&page));
            }
            MapChange::Protect { start, len, .. } => {
                assert!(start.is_multiple_of(PAGE) && len.is_multiple_of(PAGE) && len > 0)
            }
            MapChange::Move { from, to, len } => {
                let range = from / PAGE..(from + len) / PAGE;
                let moved: Vec<u64> = space.range(range).map(|page| *page.0).collect();
                for page in moved {
                    let bytes = space.remove(&page).ok_or(OutOfMemory)?;
                    space.insert(page - from / PAGE + to / PAGE, bytes);
                }
            }
        }
        Ok(())
    }

    fn create_space(&mut self, space: AddressSpaceId, parent: Option<AddressSpaceId>) -> Result<(), OutOfMemory> {
        if self.spaces.len() > 16 {
            return Err(OutOfMemory);
        }
        let new = parent.and_then(|parent| self.spaces.get(&parent).cloned()).unwrap_or_default();
        assert!(self.spaces.insert(space, new).is_none());
        Ok(())
    }

    fn drop_space(&mut self, space: AddressSpaceId) {
        assert!(self.spaces.remove(&space).is_some());
    }

    fn page_out(&mut self, object: SharedMemoryId, ranges: &[Range<u64>]) -> Result<(), OutOfMemory> {
        let bytes = self.objects.get_mut(&object).ok_or(OutOfMemory)?;
        for range in ranges {
            let [start, end] = [range.start, range.end].map(|at| at.min(bytes.len() as u64) as usize);
            bytes[start..end].fill(0);
        }
        Ok(())
    }

    fn page_in(&mut self, object: SharedMemoryId, _: Range<u64>) {
        assert!(self.objects.contains_key(&object));
    }

    fn resize_object(&mut self, object: SharedMemoryId, len: u64) -> Result<(), OutOfMemory> {
        if len > MAX_PAGES as u64 * PAGE {
            return Err(OutOfMemory);
        }
        self.objects.entry(object).or_default().resize(len as usize, 0);
        Ok(())
    }

    fn read_object(&mut self, object: SharedMemoryId, offset: u64, to: &mut [u8]) -> Result<(), OutOfMemory> {
        let bytes = &self.objects[&object];
        to.copy_from_slice(&bytes[offset as usize..offset as usize + to.len()]);
        Ok(())
    }

    fn write_object(&mut self, object: SharedMemoryId, offset: u64, from: &[u8]) -> Result<(), OutOfMemory> {
        let bytes = self.objects.get_mut(&object).ok_or(OutOfMemory)?;
        bytes[offset as usize..offset as usize + from.len()].copy_from_slice(from);
        Ok(())
    }

    fn clear_object(&mut self, _: SharedMemoryId, _: std::ops::Range<u64>) -> Result<(), OutOfMemory> {
        Ok(())
    }

    fn drop_object(&mut self, object: SharedMemoryId) {
        assert!(self.objects.remove(&object).is_some());
    }

    fn switch(&mut self, _: TaskId, space: AddressSpaceId) {
        assert!(self.spaces.contains_key(&space));
    }

    fn copy_fpstate_to(&mut self, _: TaskId) {}

    fn drop_task(&mut self, _: TaskId) {}

    fn fpstate(&mut self) -> Vec<u8> {
        vec![0; 512]
    }

    fn set_fpstate(&mut self, _: &[u8]) -> bool {
        true
    }
}

/// Returns a minimal ELF executable without code.
fn minimal_elf() -> Vec<u8> {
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
    for (at, word) in words.iter() {
        elf[*at..at + 8].copy_from_slice(&word.to_le_bytes());
    }
    elf[16..20].copy_from_slice(&[2, 0, 62, 0]);
    elf[52..58].copy_from_slice(&[64, 0, 56, 0, 1, 0]);
    elf
}

/// Returns a root image that contains only the minimal executable.
pub(crate) fn root_image() -> Vec<u8> {
    tar::entry("program", b'0', "", &minimal_elf())
}

pub(crate) fn config(root: Vec<u8>) -> LibosConfig {
    let container = pollux_libos::container::ContainerConfig {
        root: 0..root.len(),
        args: vec![b"/program".to_vec()],
        is_terminal: true,
        ..Default::default()
    };
    LibosConfig {
        root: Arc::new(root),
        containers: vec![container],
        epoch_ns: 0,
        seed: [0; 32],
        hostname: b"fuzz".to_vec(),
        max_memory: 16 << 20,
        net: None,
        resolver: Default::default(),
        sysctls: Default::default(),
        has_orbit_port: true,
        log_bytes: 4096,
        no_code_patches: false,
        cpus: 1,
        volumes: Vec::new(),
    }
}

pub(crate) fn config_with_nic(root: Vec<u8>) -> LibosConfig {
    let net = Some(NicConfig { slot: 0, mac: [2; 6], address: Some(([10, 0, 2, 15], 24, [10, 0, 2, 2])) });
    LibosConfig { net, ..config(root) }
}

/// A machine with its program loaded.
struct Guest {
    os: Libos,
    regs: Regs,
    backend: FakeBackend,
}

impl Guest {
    fn start(root: Vec<u8>) -> Option<Self> {
        let os = Libos::new(config_with_nic(root)).ok()?;
        let mut guest = Self { os, regs: Regs::default(), backend: FakeBackend::default() };
        guest.os.start(&mut guest.regs, &mut guest.backend).ok().map(|_| guest)
    }

    fn stack_pointer(&self) -> u64 {
        self.regs.general[RSP]
    }

    fn syscall(&mut self, number: u64, args: &[u64]) -> NextAction {
        set_syscall(&mut self.regs, number, args);
        self.os.syscall(&mut self.regs, &mut self.backend)
    }

    /// Writes to every address space.
    fn write_memory(&mut self, addr: u64, bytes: &[u8]) {
        for space in self.backend.spaces.keys().copied().collect::<Vec<_>>() {
            let _ = self.backend.write(space, addr, bytes);
        }
    }
}

/// Corrupts the headers of a PIE and its interpreter. Returns whether the program still starts.
fn starts_with_corrupt_elf(mutations: &[u8]) -> bool {
    const HEADERS: usize = 256;
    let mut interpreter = minimal_elf();
    interpreter[16] = 3;
    let mut main = interpreter.clone();
    // Add a `PT_INTERP` segment with the offset and length of its path.
    main[56] = 2;
    main[120] = 3;
    main[128] = 240;
    main[152] = 4;
    main[240..243].copy_from_slice(b"/ld");
    let headers = tar::corrupt([&main[..HEADERS], &interpreter[..HEADERS]].concat(), mutations);
    main[..HEADERS].copy_from_slice(&headers[..HEADERS]);
    interpreter[..HEADERS].copy_from_slice(&headers[HEADERS..]);
    let root = [tar::entry("program", b'0', "", &main), tar::entry("ld", b'0', "", &interpreter)];
    Guest::start(root.concat()).is_some()
}

/// Corrupts link, address and route dumps and a link query by name. Returns whether netlink responds.
fn responds_to_corrupt_netlink(mutations: &[u8]) -> bool {
    let request = |(kind, dumps)| [&[40, 0, 0, 0, kind, 0, 5, dumps][..], &[0; 24], b"\x07\0\x03\0lo\0\0"].concat();
    let requests = tar::corrupt([(18, 3), (22, 3), (26, 3), (18, 0)].map(request).concat(), mutations);
    let mut guest = Guest::start(root_image()).expect("start the guest");
    let scratch = guest.stack_pointer() - PAGE;
    guest.write_memory(scratch, &requests);
    // Non-blocking `socket`, then `write` and `read`.
    guest.syscall(41, &[16, 0o4003, 0]);
    guest.syscall(1, &[3, scratch, (requests.len() - mutations.len() % 4) as u64]);
    guest.syscall(0, &[3, scratch, PAGE]);
    (1..=PAGE).contains(&guest.regs.general[RAX])
}

/// The first byte of a case for [`installs_corrupt_filter`].
pub(crate) const FILTER_CASE: u8 = 253;

/// Corrupts a seccomp filter with each class of instruction, and runs it. Returns whether it is accepted.
fn installs_corrupt_filter(mutations: &[u8]) -> bool {
    // Load, store, two transfers, divide, shift, branch, jump, load from scratch memory, and return.
    let instructions = [(0x20, 16), (2, 1), (7, 0), (0x87, 0), (0x34, 3), (0x6c, 0), (0x15, 9), (5, 0), (0x60, 1)];
    let encode = |(code, constant): (u32, u32)| [code.to_le_bytes(), constant.to_le_bytes()].concat();
    let program = [instructions.map(encode).concat(), encode((6, 0x7fff_0000))].concat();
    let program = tar::corrupt(program, mutations);
    let mut guest = Guest::start(root_image()).expect("start the guest");
    let scratch = guest.stack_pointer() - PAGE;
    let header = [program.len() as u64 / 8, scratch + 16].map(u64::to_le_bytes);
    guest.write_memory(scratch, &[header.as_flattened(), &program].concat());
    // `seccomp`, then `getsid`.
    guest.syscall(317, &[1, 0, scratch]);
    let is_accepted = guest.regs.general[RAX] == 0;
    guest.syscall(124, &[mutations.len() as u64]);
    is_accepted
}

/// The first byte of a case for [`run_agent_requests`].
pub(crate) const AGENT_CASE: u8 = 255;

fn file_request([kind, first, second]: [u8; 3]) -> FileRequest {
    const PATHS: [&str; 10] = ["/", "", "a", "a/b", "a/..", "b", "b/", "program", "proc/1/fd/0", "dev"];
    let [path, other] = [first, second].map(|index| Vec::from(PATHS[usize::from(index) % PATHS.len()]));
    let size = usize::from(second % 3) * 3000;
    let kind = match kind % 18 {
        16 => return FileRequest::Rename { from: path, to: other },
        17 => return FileRequest::Remove(path),
        0 => return FileRequest::Stat { path, follows: second % 2 == 0 },
        1..=3 => return FileRequest::Read(path),
        4 => return FileRequest::Finish,
        5..=7 => return FileRequest::Data(vec![first; size]),
        8 | 9 => EntryKind::File { size: size as u64 },
        10..=12 => EntryKind::Directory,
        13 => EntryKind::Symlink(other),
        14 => EntryKind::HardLink(other),
        _ => EntryKind::Fifo,
    };
    FileRequest::Create(FileEntry { path, kind, mode: u32::from(second) << 8, owner: None, modified_ns: i64::MIN })
}

/// Interprets every 6 bytes as one request to the exec agent, and one syscall of the task that then runs.
fn run_agent_requests(mut guest: Guest, operations: &[u8]) {
    for operation in operations.chunks_exact(6) {
        let &[session, kind, a, b, c, syscall] = operation else { return };
        let size = TerminalSize { rows: a.into(), columns: b.into() };
        let args = vec![b"/program".to_vec()];
        let spec =
            ExecSpec { args, terminal: (a % 4 == 0).then_some(size), is_detached: b % 8 == 0, ..ExecSpec::default() };
        let request = match kind % 24 {
            0 => AgentRequest::Exec(spec),
            1..=4 => AgentRequest::TransferFiles(spec),
            5 => AgentRequest::Input([a, 0, b % 2, 0, 0, c].repeat(usize::from(b) * 8)),
            6 => AgentRequest::Ack(u64::from(a) << (b % 64)),
            7 => AgentRequest::Detach,
            8 => AgentRequest::Resize(size),
            9 => AgentRequest::Log { follow: a % 2 == 0, container: (b % 4 == 0).then_some(c.into()) },
            10 => AgentRequest::Signal(u32::from(a % 24)),
            11 => AgentRequest::CloseStdin,
            _ => AgentRequest::Input(encode_message(0, &file_request([a, b, c]))),
        };
        let bytes = encode_message(u64::from(session % 3) + 1, &request);
        guest.os.apply(&Input::Console { console: AGENT_CONSOLE, bytes }, VirtTime(guest.backend.now));
        if guest.os.tick(&mut guest.regs, &mut guest.backend) == NextAction::Switch {
            // `read`, `write`, `close` or `exit` with a standard stream. The first process must not exit.
            let is_first = guest.os.current_task() == Some(TaskId(1));
            let number = if is_first { 1 } else { [0, 1, 1, 1, 3, 60][usize::from(syscall % 6)] };
            guest.syscall(number, &[u64::from(a % 3), guest.stack_pointer() - 8 * PAGE, u64::from(b) * 128]);
        }
        while guest.os.take_output().is_some() {}
    }
}

/// Runs one fuzz case. Returns whether the corrupted input was accepted.
pub(crate) fn check(bytes: &[u8]) -> bool {
    let Some((first, rest)) = bytes.split_first() else { return false };
    match first % 8 {
        _ if *first == AGENT_CASE => {
            run_agent_requests(Guest::start(root_image()).expect("start the guest"), rest);
            true
        }
        _ if *first == FILTER_CASE => installs_corrupt_filter(rest),
        1 => Guest::start([root_image(), tar::fix_checksums(rest.to_vec())].concat()).is_some(),
        3 => Guest::start([root_image(), tar::fix_checksums(tar::corrupt(tar::sample_archive(), rest))].concat())
            .is_some(),
        5 => starts_with_corrupt_elf(rest),
        _ => responds_to_corrupt_netlink(rest),
    }
}
