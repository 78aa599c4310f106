//! Generates a case's page tables, including invalid entries, and its PMP configuration.
//!
//! Two regions are mapped. A window of sixteen pages at a random virtual address maps the data pages, with
//! some corrupt entries. The harness and the code are identity-mapped so that traps can be handled.

use super::{CaseGenerator, Mode, PAGE, RETURN_STUB_OFFSET, encode};
use crate::record::{Case, SUPERVISOR_HANDLER};
use pollux_isa::Opcode;

/// Page indices within a case's memory: the data pages, then the page tables.
const FIRST_DATA_PAGE: u64 = 2;
pub(super) const DATA_PAGES: u64 = 4;
const ROOT48: u64 = 6;
pub(super) const ROOT39: u64 = 7;
const WINDOW_MIDDLE: u64 = 8;
const WINDOW_LEAVES: u64 = 9;
const RAM_MIDDLE: u64 = 10;
const HARNESS_LEAVES: u64 = 11;
const CASE_LEAVES: u64 = 12;

// Page-table entry bits.
const V: u64 = 1;
const R: u64 = 2;
const W: u64 = 4;
const X: u64 = 8;
const U: u64 = 16;
const A: u64 = 64;
const D: u64 = 128;

impl CaseGenerator<'_> {
    /// Initializes the data pages, page tables, `satp` and PMP.
    pub(super) fn init_memory(&mut self) {
        for page in FIRST_DATA_PAGE..FIRST_DATA_PAGE + DATA_PAGES {
            let at = (page * PAGE) as usize;
            for word in (0..4096).step_by(64) {
                let value = self.random.next();
                self.case.set(at + word, value);
            }
            let return_instruction = encode(Opcode::Jalr, 0, 31, 0);
            self.case.set(at + RETURN_STUB_OFFSET as usize, return_instruction.into());
        }
        let sv48 = self.random.chance(40);
        self.data_base = self.page_address(FIRST_DATA_PAGE);
        if self.paged {
            self.build_page_tables(sv48);
            let root = self.page_address(if sv48 { ROOT48 } else { ROOT39 }) >> 12;
            let asid = (self.random.next() & 0xffff) << 44;
            self.case.set_csr("satp", (8 + u64::from(sv48)) << 60 | asid | root);
        }
        self.init_pmp();
    }

    fn set_pte(&mut self, table: u64, index: u64, value: u64) {
        self.case.set((table * PAGE + index * 8) as usize, value);
    }

    /// Builds the tables for the window, with occasional corrupt entries, and for the identity mappings.
    fn build_page_tables(&mut self, sv48: bool) {
        let table_pte = |case: &Case, page: u64| (case.base + page * PAGE) >> 12 << 10 | V;
        let vpn: [u64; 4] = core::array::from_fn(|_| self.random.next() & 0x1ff);
        let [leaf, middle, upper, top] = vpn;
        // Use a high address, where an untranslated access hits no memory.
        let leaf = leaf & !15;
        let upper = upper | 0x40;
        // Sign-extend to a canonical address.
        let (address, bits) = if sv48 { (top << 39 | upper << 30, 48) } else { (upper << 30, 39) };
        let address = address | middle << 21 | leaf << 12;
        self.data_base = ((address << (64 - bits)) as i64 >> (64 - bits)) as u64;
        let maybe_corrupt = |generator: &mut Self, value: u64| {
            if generator.random.chance(4) { generator.corrupt_entry(value) } else { value }
        };
        let root48 = [(0, table_pte(&self.case, ROOT39)), (top, table_pte(&self.case, ROOT39))];
        for (index, value) in root48 {
            let value = if index == 0 { value } else { maybe_corrupt(self, value) };
            self.set_pte(ROOT48, index, value);
        }
        let value = maybe_corrupt(self, table_pte(&self.case, WINDOW_MIDDLE));
        self.set_pte(ROOT39, upper, value);
        let value = maybe_corrupt(self, table_pte(&self.case, WINDOW_LEAVES));
        self.set_pte(WINDOW_MIDDLE, middle, value);
        for index in 0..16 {
            let entry = self.random_leaf();
            self.set_pte(WINDOW_LEAVES, leaf + index, entry);
        }
        // Identity-map the harness for the supervisor and the code for the starting mode.
        self.set_pte(ROOT39, 2, table_pte(&self.case, RAM_MIDDLE));
        let case_base = self.case.base;
        let case_middle = case_base >> 21 & 0x1ff;
        let case_leaf = case_base >> 12 & 0x1ff;
        self.set_pte(RAM_MIDDLE, 0, table_pte(&self.case, HARNESS_LEAVES));
        self.set_pte(HARNESS_LEAVES, 0, SUPERVISOR_HANDLER >> 12 << 10 | V | R | X | A);
        let leaves = if case_middle == 0 { HARNESS_LEAVES } else { CASE_LEAVES };
        self.set_pte(RAM_MIDDLE, case_middle, table_pte(&self.case, leaves));
        let user = if self.mode == Mode::User { U } else { 0 };
        let mut entry = case_base >> 12 << 10 | V | R | X | A | user;
        if self.random.chance(3) {
            entry = self.corrupt_entry(entry);
        }
        self.set_pte(leaves, case_leaf, entry);
    }

    /// Returns a random leaf entry for the window.
    fn random_leaf(&mut self) -> u64 {
        let frame = match self.random.below(20) {
            0 | 1 if self.has_unbacked_pages => 1 << 43 | self.random.next() & 0xffff,
            // Map the page table itself.
            2 => self.page_address(WINDOW_LEAVES) >> 12,
            _ => {
                let page = FIRST_DATA_PAGE + self.random.next() % DATA_PAGES;
                self.page_address(page) >> 12
            }
        };
        let user = if self.mode == Mode::User { U } else { 0 };
        let mut flags = V | R | W | X | A | D | user;
        for bit in [V, R, W, X, U, A, D, 32] {
            if self.random.chance(12) {
                flags ^= bit;
            }
        }
        // Keep the tables read-only: changing them requires a fence, which is tested separately.
        if frame == self.page_address(WINDOW_LEAVES) >> 12 {
            flags &= !W;
        }
        // QEMU sets accessed and dirty bits even in tables that PMP write-protects.
        if self.uses_pmp {
            flags |= A | D;
        }
        let entry = frame << 10 | flags;
        if self.random.chance(3) { entry | 1 << (54 + self.random.below(10)) } else { entry }
    }

    /// Returns `entry` with a random defect.
    fn corrupt_entry(&mut self, entry: u64) -> u64 {
        // Tables outside RAM are omitted, because QEMU reports a page fault for them.
        match self.random.below(5) {
            0 => entry & !V,
            // A superpage, usually misaligned.
            1 => entry | R | X | A | D | U & self.random.next(),
            2 => entry | W,
            3 => entry | 1 << (54 + self.random.below(10)),
            _ => entry ^ (U | A | D) & self.random.next(),
        }
    }

    fn init_pmp(&mut self) {
        let max_address = (1 << 54) - 1;
        self.case.set_csr("pmpaddr3", max_address);
        let mut config = 0x1f << 24;
        if self.uses_pmp {
            for index in 0..3 {
                let page = FIRST_DATA_PAGE + self.random.next() % (CASE_LEAVES - FIRST_DATA_PAGE);
                let first = self.page_address(page);
                let page_offset = (self.random.next() % PAGE) & !3;
                let address_mode = self.random.next() % 4;
                let size_bits = self.random.next() % 11;
                let address = match address_mode {
                    3 => first >> 2 | ((1 << size_bits) - 1),
                    _ if self.random.chance(50) => first >> 2,
                    _ => (first + page_offset) >> 2,
                };
                self.case.set_csr(["pmpaddr0", "pmpaddr1", "pmpaddr2"][index], address);
                config |= legalize_pmpcfg(address_mode << 3 | self.random.next() & 7) << (8 * index);
            }
        }
        self.case.set_csr("pmpcfg0", config);
    }
}

/// Removes locks and the reserved W-without-R combination, which QEMU keeps, from a `pmpcfg` value.
pub(super) fn legalize_pmpcfg(config: u64) -> u64 {
    let writable = config >> 1 & 0x0101_0101_0101_0101;
    (config | writable) & 0x1f1f_1f1f_1f1f_1f1f
}
