//! Which pages of memory are in use, and by how many.
//!
//! Invariant: a page that is given out is all zero. The lowest one that was never used comes first, then the one that was
//! given back last.

use alloc::vec;
use alloc::vec::Vec;
use pollux_riscv::Ram;
use pollux_riscv::ram::RAM_BASE;
use pollux_types::{GuestAddr, PAGE_BYTES};

/// A page of memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Frame(pub(crate) u32);

impl Frame {
    /// Its guest physical address.
    pub(crate) fn addr(self) -> GuestAddr {
        GuestAddr(RAM_BASE + u64::from(self.0) * PAGE_BYTES)
    }

    /// The page at a guest physical address.
    pub(crate) fn at(addr: u64) -> Self {
        Self(((addr - RAM_BASE) / PAGE_BYTES) as u32)
    }
}

pub(crate) struct Frames {
    /// How many use each page.
    uses: Vec<u32>,
    free: Vec<u32>,
    /// From here on none was ever used.
    fresh: u32,
}

impl Frames {
    /// For so many pages.
    pub(crate) fn new(pages: usize) -> Self {
        Self { uses: vec![0; pages], free: Vec::new(), fresh: 0 }
    }

    pub(crate) fn take(&mut self, ram: &mut Ram) -> Option<Frame> {
        let page = match self.free.pop() {
            Some(page) => {
                ram.write(Frame(page).addr(), &[0; PAGE_BYTES as usize]).ok()?;
                page
            }
            None if (self.fresh as usize) < self.uses.len() => {
                self.fresh += 1;
                self.fresh - 1
            }
            None => return None,
        };
        self.uses[page as usize] = 1;
        Some(Frame(page))
    }

    pub(crate) fn share(&mut self, frame: Frame) {
        self.uses[frame.0 as usize] += 1;
    }

    pub(crate) fn is_shared(&self, frame: Frame) -> bool {
        self.uses[frame.0 as usize] > 1
    }

    /// One uses it no more.
    pub(crate) fn give_back(&mut self, frame: Frame) {
        let uses = &mut self.uses[frame.0 as usize];
        *uses -= 1;
        if *uses == 0 {
            self.free.push(frame.0);
        }
    }
}
