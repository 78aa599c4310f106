//! What an observer looks at: a machine's memory and registers at one instant.
//!
//! Invariant: whatever the guest holds, an observation ends. Every read costs, and when [`WORK_MAX`] is spent nothing
//! can be read any more, so that whoever follows the guest's pointers comes to an end.

use alloc::string::String;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Range;
use pollux_machine::Inspect;
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};

/// Bytes that one observation may read of a guest.
pub const WORK_MAX: u64 = 512 << 20;
/// What a read costs, in bytes, however short it is.
const READ_COST: u64 = 64;

/// A hart's registers by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Registers(pub Vec<(String, u64)>);

impl Registers {
    /// One of them.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<u64> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| *value)
    }
}

/// A machine at one instant.
pub trait Look {
    /// Which instant.
    fn icount(&self) -> Icount;
    /// Where the memory is, in guest physical addresses.
    fn memory(&self) -> Range<u64>;
    /// Copies memory at a guest physical address. False: not all of it is memory.
    #[must_use]
    fn read(&self, addr: u64, to: &mut [u8]) -> bool;
    /// Every hart's registers.
    fn harts(&self) -> Vec<Registers>;

    /// A few bytes at each of these addresses are read next: a machine in another process is asked for all at once.
    fn expect(&self, _addrs: &mut dyn Iterator<Item = u64>) {}

    /// Whether everything that was asked for has been answered: a machine in another process may have gone.
    fn is_whole(&self) -> bool {
        true
    }

    /// The first page at or behind `from` that begins with these bytes.
    fn find_page(&self, from: u64, first: &[u8]) -> Option<u64> {
        let memory = self.memory();
        let mut found = alloc::vec![0; first.len()];
        let mut page = from.max(memory.start).checked_next_multiple_of(PAGE_BYTES)?;
        while page < memory.end {
            if self.read(page, &mut found) && found == first {
                return Some(page);
            }
            page += PAGE_BYTES;
        }
        None
    }
}

/// Looks at the frozen image of a machine in this process.
#[derive(Debug)]
pub struct Frozen<'a, M>(&'a M);

impl<'a, M: Inspect> Frozen<'a, M> {
    /// Of a machine that holds a frozen image (`Freeze::freeze`): what is seen is the machine at that instant, even if it
    /// has run on since.
    pub fn new(machine: &'a M) -> Self {
        Self(machine)
    }
}

impl<M: Inspect> Look for Frozen<'_, M> {
    fn icount(&self) -> Icount {
        self.0.frozen_at().unwrap_or_default()
    }

    fn memory(&self) -> Range<u64> {
        self.0.inspect_range()
    }

    fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        self.0.inspect_memory(GuestAddr(addr), to)
    }

    fn harts(&self) -> Vec<Registers> {
        self.0.inspect_harts().into_iter().map(Registers).collect()
    }
}

/// Reads that count.
pub(crate) struct Metered<'a> {
    pub(crate) look: &'a dyn Look,
    left: Cell<u64>,
}

impl<'a> Metered<'a> {
    pub(crate) fn new(look: &'a dyn Look) -> Self {
        Self { look, left: Cell::new(WORK_MAX) }
    }

    /// Whether the bound is reached.
    pub(crate) fn is_spent(&self) -> bool {
        self.left.get() == 0
    }

    pub(crate) fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        let cost = (to.len() as u64).max(READ_COST);
        let left = self.left.get().saturating_sub(cost);
        self.left.set(left);
        left > 0 && self.look.read(addr, to)
    }

    pub(crate) fn word(&self, addr: u64) -> Option<u64> {
        let mut word = [0; 8];
        self.read(addr, &mut word).then_some(u64::from_le_bytes(word))
    }
}
