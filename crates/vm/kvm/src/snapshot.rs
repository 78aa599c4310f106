//! Writes and inspects a snapshot while the machine continues.
//!
//! There are four sections: the config with the CPU model, the `state`, the boot files, and the non-zero pages, each
//! after its number (32 bits, little-endian). A checksum precedes its section, so the content is produced twice.
//!
//! Invariant: the snapshot shows one instant. It reads the machine's RAM, and a checkpoint preserves each page that it
//! changes. Before vCPUs or devices can write, the snapshot is *detached*: it gets its own image of all RAM.

use crate::config::PAGE;
use crate::hardware::VcpuState;
use crate::machine::KvmMachine;
use crate::page_set::PageSet;
use crate::state::{State, VERSION};
use crate::sys::fork::ForkedMemory;
use crate::sys::ram::Ram;
use pollux_codec::snapshot::{HEADER_BYTES, SECTION_HEADER_BYTES, SectionChecksum, header};
use pollux_machine::{CowSnapshot, DeviceState, Inspect};
use pollux_persist::{Persist, encode};
use pollux_types::{GuestAddr, Icount};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The kind of a snapshot's first section, which identifies this type of machine. The other kinds follow it.
pub const FIRST_SECTION: u16 = 0x400;
const STATE_SECTION: usize = 1;
pub(crate) const RAM_SECTION: usize = 3;
pub(crate) const SECTIONS: usize = 4;
const MAX_CHUNK_PAGES: usize = 256;

/// A section, and the number of a page in it.
#[derive(Clone, Copy, Default)]
struct Position {
    section: usize,
    page: u32,
}

pub(crate) struct Snapshot {
    icount: Icount,
    sections: [Arc<Vec<u8>>; RAM_SECTION],
    /// All other pages are zero.
    pages: PageSet,
    preserved: BTreeMap<u32, Box<[u8; PAGE]>>,
    is_detached: bool,
    fork: Option<ForkedMemory>,
    checksums: [SectionChecksum; SECTIONS],
    checksum_position: Position,
    read_position: Position,
}

impl Snapshot {
    /// Keeps the content of a page that is about to change.
    pub(crate) fn preserve(&mut self, page: u32, content: &[u8; PAGE]) {
        if !self.is_detached && self.pages.contains(page) {
            self.preserved.entry(page).or_insert_with(|| Box::new(*content));
        }
    }

    /// Reads a page from `offset` on. Panics if `to` reaches beyond the page.
    fn read_page(&self, ram: &Ram, page: u32, offset: usize, to: &mut [u8]) -> io::Result<()> {
        assert!(offset + to.len() <= PAGE);
        match (self.preserved.get(&page), &self.fork) {
            _ if !self.pages.contains(page) => to.fill(0),
            (Some(content), _) => to.copy_from_slice(&content[offset..offset + to.len()]),
            (None, Some(fork)) => fork.read(ram.host_address(page) + offset, to)?,
            (None, None) => ram.read_at(page as usize * PAGE + offset, to),
        }
        Ok(())
    }

    /// Appends up to `max_pages` pages of one section, and returns the next position.
    fn append(&self, ram: &Ram, at: Position, max_pages: usize, out: &mut Vec<u8>) -> io::Result<Position> {
        let max_pages = max_pages.max(1);
        let mut next = Position { section: at.section + 1, page: 0 };
        if let Some(bytes) = self.sections.get(at.section) {
            for (page, chunk) in (at.page..).zip(bytes.chunks(PAGE).skip(at.page as usize)).take(max_pages) {
                out.extend_from_slice(chunk);
                next = Position { page: page + 1, ..at };
            }
            return Ok(next);
        }
        let mut content = [0; PAGE];
        for page in self.pages.iter_from(at.page).take(max_pages) {
            self.read_page(ram, page, 0, &mut content)?;
            if content != [0; PAGE] {
                out.extend(page.to_le_bytes());
                out.extend_from_slice(&content);
            }
            next = Position { page: page + 1, ..at };
        }
        Ok(next)
    }

    fn size(&self) -> u64 {
        let content: u64 = self.checksums.iter().map(SectionChecksum::len).sum();
        content + (HEADER_BYTES + SECTIONS * SECTION_HEADER_BYTES) as u64
    }

    /// Ends the stream early. Every reader rejects a truncated snapshot.
    fn abort(&mut self, error: &io::Error) {
        tracing::error!(%error, "cannot read the snapshot's memory");
        self.checksum_position.section = SECTIONS;
        self.read_position.section = SECTIONS;
    }
}

impl KvmMachine {
    /// Makes the snapshot independent of the machine's RAM.
    pub(crate) fn detach_snapshot(&mut self) {
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| !snapshot.is_detached) else { return };
        let mut content = [0; PAGE];
        if self.ram.is_private() {
            let fork =
                ForkedMemory::new().and_then(|fork| fork.read(self.ram.host_address(0), &mut content).map(|()| fork));
            let warn =
                |error| tracing::warn!(%error, "cannot fork for a snapshot, so the VM pauses for a copy of its memory");
            snapshot.fork = fork.map_err(warn).ok();
        }
        if snapshot.fork.is_none() {
            for page in snapshot.pages.clone().iter_from(0) {
                self.ram.read_page(page, &mut content);
                snapshot.preserve(page, &content);
            }
        }
        snapshot.is_detached = true;
    }

    fn snapshot_state(&self) -> Option<State> {
        State::decode(&mut &self.snapshot.as_ref()?.sections[STATE_SECTION][..], self.config.vcpus).ok()
    }
}

impl CowSnapshot for KvmMachine {
    fn begin_snapshot(&mut self) {
        self.while_suspended(|machine| {
            let config = encode(&(machine.config.save(), &machine.model));
            let state = machine.encode_state().concat();
            machine.snapshot = Some(Snapshot {
                icount: machine.icount,
                sections: [config.into(), state.into(), machine.boot_files.clone()],
                pages: machine.written.clone(),
                preserved: BTreeMap::new(),
                is_detached: false,
                fork: None,
                checksums: Default::default(),
                checksum_position: Position::default(),
                read_position: Position::default(),
            });
        });
    }

    fn compute_snapshot_size(&mut self, mut max_pages: usize) -> Option<u64> {
        let Some(snapshot) = &mut self.snapshot else { return Some(0) };
        let mut chunk = Vec::new();
        while snapshot.checksum_position.section < SECTIONS && max_pages > 0 {
            let at = snapshot.checksum_position;
            let pages = max_pages.min(MAX_CHUNK_PAGES);
            match snapshot.append(&self.ram, at, pages, &mut chunk) {
                Ok(next) => snapshot.checksum_position = next,
                Err(error) => snapshot.abort(&error),
            }
            snapshot.checksums[at.section].add(&chunk);
            chunk.clear();
            max_pages -= pages;
        }
        (snapshot.checksum_position.section == SECTIONS).then(|| snapshot.size())
    }

    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        self.compute_snapshot_size(usize::MAX);
        let Some(snapshot) = &mut self.snapshot else { return false };
        let at = snapshot.read_position;
        let Some(checksum) = snapshot.checksums.get(at.section) else { return false };
        if at.page == 0 {
            if at.section == 0 {
                out.extend(header(snapshot.size(), SECTIONS as u32));
            }
            out.extend(checksum.header(FIRST_SECTION + at.section as u16, VERSION));
        }
        match snapshot.append(&self.ram, at, max_pages, out) {
            Ok(next) => snapshot.read_position = next,
            Err(error) => snapshot.abort(&error),
        }
        true
    }

    fn discard_snapshot(&mut self) {
        self.snapshot = None;
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl Inspect for KvmMachine {
    fn is_quiescent(&self) -> bool {
        // The mode of a running vCPU is unknown, so waiting would not help.
        let mut vcpus = self.hardware.iter().flat_map(|hardware| &hardware.vcpus);
        self.is_running() || vcpus.all(|vcpu| vcpu.is_halted() || vcpu.privilege_level() == 3)
    }

    fn snapshot_icount(&self) -> Option<Icount> {
        self.snapshot.as_ref().map(|snapshot| snapshot.icount)
    }

    fn inspect_range(&self) -> Range<u64> {
        0..self.config.ram_end()
    }

    fn inspect_memory(&self, addr: GuestAddr, mut to: &mut [u8]) -> bool {
        let (Some(snapshot), Ok(mut at)) = (&self.snapshot, self.ram.offset(addr, to.len() as u64)) else {
            return false;
        };
        // The search for the kernel reads a few bytes of every page, so no more than those are copied.
        while !to.is_empty() {
            let offset = at % PAGE;
            let (part, rest) = to.split_at_mut(to.len().min(PAGE - offset));
            if snapshot.read_page(&self.ram, (at / PAGE) as u32, offset, part).is_err() {
                return false;
            }
            at += part.len();
            to = rest;
        }
        true
    }

    fn inspect_harts(&self) -> Vec<Vec<(String, u64)>> {
        let Some(State { time, hardware, .. }) = self.snapshot_state() else { return Vec::new() };
        let unstarted = || (0..self.config.vcpus).map(|_| VcpuState::default()).collect();
        let describe = |vcpu: &VcpuState| {
            let registers = vcpu.describe().into_iter().chain([("virtual_ns", time.0)]);
            registers.map(|(name, value)| (name.to_owned(), value)).collect()
        };
        hardware.map_or_else(unstarted, |hardware| hardware.vcpus).iter().map(describe).collect()
    }

    fn inspect_devices(&self) -> Vec<DeviceState> {
        let Some(State { board, hardware, .. }) = self.snapshot_state() else { return Vec::new() };
        let parts = [("board", encode(&board)), ("chipset", encode(&hardware.map(|hardware| hardware.chipset)))];
        parts.map(|(name, bytes)| DeviceState { name, version: VERSION, bytes }).into()
    }
}
