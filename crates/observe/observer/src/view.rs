//! The interface through which an observer reads a machine's memory and registers at one instant.
//!
//! Invariant: every inspection terminates. Reads fail once [`READ_BUDGET_BYTES`] is used up, whatever
//! pointers the guest has set up.

use alloc::string::String;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Range;
use pollux_machine::Inspect;
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};

/// The number of bytes that one inspection may read.
pub const READ_BUDGET_BYTES: u64 = 512 << 20;
/// The minimum number of bytes that a read is charged.
const MIN_READ_COST: u64 = 64;

/// A hart's registers by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Registers(pub Vec<(String, u64)>);

impl Registers {
    #[must_use]
    pub fn get(&self, name: &str) -> Option<u64> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| *value)
    }
}

/// A read-only view of a machine at one instant.
pub trait MemoryView {
    fn icount(&self) -> Icount;
    /// Returns the guest physical address range of RAM.
    fn memory(&self) -> Range<u64>;
    /// Reads guest physical memory. Returns false if the range is not entirely RAM.
    #[must_use]
    fn read(&self, addr: u64, to: &mut [u8]) -> bool;
    /// Every hart's registers.
    fn harts(&self) -> Vec<Registers>;

    /// Announces short reads at these addresses, so that a remote view can fetch them in one request.
    fn prefetch(&self, _addrs: &mut dyn Iterator<Item = u64>) {}

    /// Whether all requests have succeeded. A remote machine may have exited.
    fn is_complete(&self) -> bool {
        true
    }

    /// Returns the first page at or after `from` that starts with `prefix`.
    fn find_page(&self, from: u64, prefix: &[u8]) -> Option<u64> {
        let memory = self.memory();
        let mut found = alloc::vec![0; prefix.len()];
        let mut page = from.max(memory.start).checked_next_multiple_of(PAGE_BYTES)?;
        while page < memory.end {
            if self.read(page, &mut found) && found == prefix {
                return Some(page);
            }
            page += PAGE_BYTES;
        }
        None
    }
}

/// A view of the copy-on-write snapshot of a machine in this process.
#[derive(Debug)]
pub struct SnapshotView<'a, M: ?Sized>(&'a M);

impl<'a, M: Inspect + ?Sized> SnapshotView<'a, M> {
    /// Creates a view of a machine on which `CowSnapshot::begin_snapshot` has been called. The machine may have run
    /// since.
    pub fn new(machine: &'a M) -> Self {
        Self(machine)
    }
}

impl<M: Inspect + ?Sized> MemoryView for SnapshotView<'_, M> {
    fn icount(&self) -> Icount {
        self.0.snapshot_icount().unwrap_or_default()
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

/// A view whose reads are charged to a budget.
pub(crate) struct MeteredReader<'a> {
    pub(crate) view: &'a dyn MemoryView,
    budget: Cell<u64>,
}

impl<'a> MeteredReader<'a> {
    pub(crate) fn new(view: &'a dyn MemoryView) -> Self {
        Self { view, budget: Cell::new(READ_BUDGET_BYTES) }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.budget.get() == 0
    }

    pub(crate) fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        let cost = (to.len() as u64).max(MIN_READ_COST);
        let budget = self.budget.get().saturating_sub(cost);
        self.budget.set(budget);
        budget > 0 && self.view.read(addr, to)
    }

    pub(crate) fn word(&self, addr: u64) -> Option<u64> {
        let mut word = [0; 8];
        self.read(addr, &mut word).then_some(u64::from_le_bytes(word))
    }
}
