//! Address spaces: what is mapped where, and the page tables (Sv39) that the hart walks.
//!
//! Invariant: a page is in the tables once it has been touched, by the program or for it; until then only the region knows it.
//! A private page that two spaces have since a `fork` is writable in neither; who writes first gets a copy.
//!
//! Source: privileged specification, "Sv39: Page-Based 39-bit Virtual-Memory System".

use crate::frames::{Frame, Frames};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_libos::{Cut, ObjectId, Protection, Ranges};
use pollux_riscv::Ram;
use pollux_types::{GuestAddr, PAGE_BYTES};

const VALID: u64 = 1;
const READ: u64 = 2;
const WRITE: u64 = 4;
const EXECUTE: u64 = 8;
const USER: u64 = 0x10;
/// Accessed and dirty: nobody asks.
const TOUCHED: u64 = 0xc0;
const FLAGS: u64 = 0x3ff;

/// What is mapped somewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Region {
    pub(crate) protection: Protection,
    /// The object, and from which byte on.
    pub(crate) object: Option<(ObjectId, u64)>,
}

impl Cut for Region {
    fn behind(&self, bytes: u64) -> Self {
        Self { object: self.object.map(|(object, offset)| (object, offset + bytes)), ..*self }
    }
}

pub(crate) struct Space {
    pub(crate) regions: Ranges<Region>,
    pub(crate) root: Frame,
}

/// Pages that mappings share.
#[derive(Default)]
pub(crate) struct Object {
    pub(crate) len: u64,
    pub(crate) pages: BTreeMap<u64, Frame>,
}

fn entry_of(frame: Frame, flags: u64) -> u64 {
    (frame.addr().0 / PAGE_BYTES) << 10 | flags
}

fn frame_of(entry: u64) -> Frame {
    Frame::at((entry >> 10) * PAGE_BYTES)
}

fn index(addr: u64, level: u32) -> u64 {
    addr >> (12 + 9 * level) & 511
}

fn read(ram: &Ram, at: GuestAddr) -> u64 {
    ram.read_u64(at).expect("page tables are in memory")
}

fn write(ram: &mut Ram, at: GuestAddr, entry: u64) {
    ram.write_u64(at, entry).expect("page tables are in memory");
}

impl Space {
    pub(crate) fn new(ram: &mut Ram, frames: &mut Frames) -> Option<Self> {
        Some(Self { regions: Ranges::default(), root: frames.take(ram)? })
    }

    /// Where the entry for an address is; tables are made if `makes`.
    fn place(&self, ram: &mut Ram, frames: &mut Frames, addr: u64, makes: bool) -> Option<GuestAddr> {
        let mut table = self.root;
        for level in [2, 1] {
            let at = GuestAddr(table.addr().0 + index(addr, level) * 8);
            let entry = read(ram, at);
            table = if entry & VALID != 0 {
                frame_of(entry)
            } else if makes {
                let new = frames.take(ram)?;
                write(ram, at, entry_of(new, VALID));
                new
            } else {
                return None;
            };
        }
        Some(GuestAddr(table.addr().0 + index(addr, 0) * 8))
    }

    /// The pages of a range that are in the tables: address, place of the entry, page.
    fn present(&self, ram: &Ram, range: Range<u64>) -> Vec<(u64, GuestAddr, Frame)> {
        let mut found = Vec::new();
        let mut addr = range.start;
        'next: while addr < range.end {
            let mut table = self.root;
            for level in [2, 1] {
                let entry = read(ram, GuestAddr(table.addr().0 + index(addr, level) * 8));
                if entry & VALID == 0 {
                    let size = 1 << (12 + 9 * level);
                    addr = (addr | (size - 1)) + 1;
                    continue 'next;
                }
                table = frame_of(entry);
            }
            let end = ((addr | 0x1f_ffff) + 1).min(range.end);
            while addr < end {
                let at = GuestAddr(table.addr().0 + index(addr, 0) * 8);
                let entry = read(ram, at);
                // A page without any protection is there and not valid.
                if entry >> 10 != 0 {
                    found.push((addr, at, frame_of(entry)));
                }
                addr += PAGE_BYTES;
            }
        }
        found
    }

    /// The entry for a page of a region.
    fn entry(region: &Region, frame: Frame, is_shared: bool) -> u64 {
        let Protection { read, write, execute } = region.protection;
        if !read && !write && !execute {
            return entry_of(frame, 0);
        }
        let writes = write && (region.object.is_some() || !is_shared);
        let bits = [(true, VALID | READ | USER | TOUCHED), (writes, WRITE), (execute, EXECUTE)];
        entry_of(frame, bits.iter().filter(|bit| bit.0).fold(0, |flags, bit| flags | bit.1))
    }

    /// Takes the pages of a range out of the tables. Private ones are free then.
    pub(crate) fn clear(&mut self, ram: &mut Ram, frames: &mut Frames, range: Range<u64>) {
        let regions: Vec<_> =
            self.regions.over(range.clone()).map(|(range, region)| (range, *region)).collect();
        for (within, region) in regions {
            let within = within.start.max(range.start)..within.end.min(range.end);
            for (_, at, frame) in self.present(ram, within) {
                write(ram, at, 0);
                if region.object.is_none() {
                    frames.give_back(frame);
                }
            }
        }
    }

    /// Gives a range other protection.
    pub(crate) fn protect(
        &mut self,
        ram: &mut Ram,
        frames: &Frames,
        range: Range<u64>,
        protection: Protection,
    ) {
        self.regions.change(range.clone(), |region| region.protection = protection);
        for (addr, at, frame) in self.present(ram, range) {
            if let Some((_, region)) = self.regions.at(addr) {
                write(ram, at, Self::entry(region, frame, frames.is_shared(frame)));
            }
        }
    }

    /// Moves pages from one range to another that is empty.
    pub(crate) fn shift(
        &mut self,
        ram: &mut Ram,
        frames: &mut Frames,
        from: Range<u64>,
        to: u64,
    ) -> Option<()> {
        for (addr, at, frame) in self.present(ram, from.clone()) {
            let new = self.place(ram, frames, addr - from.start + to, true)?;
            let flags = read(ram, at) & FLAGS;
            write(ram, at, 0);
            write(ram, new, entry_of(frame, flags));
        }
        for (range, region) in self.regions.take(from.clone()) {
            self.regions.put(range.start - from.start + to..range.end - from.start + to, region);
        }
        Some(())
    }

    /// The page at an address, there and the space's own if it `writes`. `None`: nothing is mapped there, or no memory is
    /// left.
    pub(crate) fn touch(
        &mut self,
        (ram, frames): (&mut Ram, &mut Frames),
        objects: &mut BTreeMap<ObjectId, Object>,
        addr: u64,
        writes: bool,
    ) -> Option<Frame> {
        if let Some(at) = self.place(ram, frames, addr, false) {
            let entry = read(ram, at);
            if entry >> 10 != 0 && (!writes || entry & WRITE != 0) {
                return Some(frame_of(entry));
            }
        }
        let (range, region) = self.regions.at(addr).map(|(range, region)| (range, *region))?;
        let at = self.place(ram, frames, addr, true)?;
        let entry = read(ram, at);
        let there = (entry >> 10 != 0).then(|| frame_of(entry));
        let frame = match (there, region.object) {
            (Some(frame), None) if writes && frames.is_shared(frame) => {
                let new = frames.take(ram)?;
                let mut bytes = [0; PAGE_BYTES as usize];
                ram.read(frame.addr(), &mut bytes).ok()?;
                ram.write(new.addr(), &bytes).ok()?;
                frames.give_back(frame);
                new
            }
            (Some(frame), _) => frame,
            (None, None) => frames.take(ram)?,
            (None, Some((object, offset))) => {
                let page = (offset + (addr & !(PAGE_BYTES - 1)) - range.start) / PAGE_BYTES;
                objects.get_mut(&object)?.page(ram, frames, page)?
            }
        };
        let new = Self::entry(&region, frame, frames.is_shared(frame));
        if new != entry {
            write(ram, at, new);
        }
        Some(frame)
    }

    /// A copy, in which private pages are shared until somebody writes to them.
    pub(crate) fn copy(&mut self, ram: &mut Ram, frames: &mut Frames) -> Option<Self> {
        let mut new = Self::new(ram, frames)?;
        new.regions = self.regions.clone();
        let regions: Vec<_> = self.regions.iter().map(|(range, region)| (range, *region)).collect();
        for (range, region) in regions {
            if region.object.is_some() {
                continue;
            }
            for (addr, at, frame) in self.present(ram, range) {
                let Some(place) = new.place(ram, frames, addr, true) else {
                    new.free(ram, frames);
                    return None;
                };
                frames.share(frame);
                let entry = Self::entry(&region, frame, true);
                write(ram, at, entry);
                write(ram, place, entry);
            }
        }
        Some(new)
    }

    /// Gives everything back.
    pub(crate) fn free(mut self, ram: &mut Ram, frames: &mut Frames) {
        let ranges: Vec<_> = self.regions.iter().map(|(range, _)| range).collect();
        ranges.into_iter().for_each(|range| self.clear(ram, frames, range));
        for top in 0..512 {
            let entry = read(ram, GuestAddr(self.root.addr().0 + top * 8));
            if entry & VALID == 0 {
                continue;
            }
            let middle = frame_of(entry);
            for place in 0..512 {
                let entry = read(ram, GuestAddr(middle.addr().0 + place * 8));
                if entry & VALID != 0 {
                    frames.give_back(frame_of(entry));
                }
            }
            frames.give_back(middle);
        }
        frames.give_back(self.root);
    }
}

impl Object {
    /// One of its pages; `None` beyond its end, or if no memory is left.
    pub(crate) fn page(&mut self, ram: &mut Ram, frames: &mut Frames, page: u64) -> Option<Frame> {
        if page >= self.len / PAGE_BYTES {
            return None;
        }
        if let Some(&frame) = self.pages.get(&page) {
            return Some(frame);
        }
        let frame = frames.take(ram)?;
        self.pages.insert(page, frame);
        Some(frame)
    }
}
