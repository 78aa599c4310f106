//! Generates code in which pages have several roles: code or data that is also a page table, code that changes just
//! before it runs, and instructions that span two remapped pages.
//!
//! Both address spaces use the code pages and two data pages as leaf tables, and another data page as a middle table
//! (see `CODE_AS_TABLE_BASE` in `layout`). Any store to those pages may thus change translations, and any walk may set
//! an accessed or dirty bit in an instruction.

use super::boot::{PrivilegeMode, random_leaf_pte};
use super::layout::*;
use super::program::ProgramBuilder;
use pollux_isa::Opcode as Op;

/// The physical address of a page table entry and the virtual address that it maps.
#[derive(Clone, Copy)]
struct PteLocation {
    pte_address: u64,
    mapped_address: u64,
}

/// Low bytes of supervisor page table entries that are also instructions. The instruction in parentheses results from
/// setting the accessed or dirty bit: `lw` (`fmadd`), `sw` (`beq`), `fence` (`fnmadd`), `amo` (`jal`), `jal` (another
/// `rd`), `c.addi` (a larger immediate), `flw`.
const KERNEL_PTE_BYTES: [u64; 8] = [0x03, 0x23, 0x0f, 0x2f, 0x6f, 0x09, 0x07, 0xcf];
/// Like [`KERNEL_PTE_BYTES`], for user pages: `addi` (`fsgnj`), `add` (a system instruction such as `ecall`), `auipc`,
/// `lui`.
const USER_PTE_BYTES: [u64; 6] = [0x13, 0x33, 0x17, 0x37, 0x19, 0xdf];

impl ProgramBuilder<'_> {
    /// Returns the entry formed by the code doubleword at `offset`.
    fn pte_in_code(offset: u64) -> PteLocation {
        let page = offset / PAGE % CODE_PAGES;
        let index = offset % PAGE / 8;
        PteLocation {
            pte_address: CODE + (offset & !7),
            mapped_address: CODE_AS_TABLE_BASE + page * MEGAPAGE_BYTES + index * PAGE,
        }
    }

    /// Picks a random entry of a random table.
    fn random_pte(&mut self) -> PteLocation {
        let space = self.rng.below(2);
        let root = TABLES + space * TABLE_SET_BYTES;
        match self.rng.below(20) {
            0..7 if !self.embedded_ptes.is_empty() => {
                let offset = self.rng.pick(&self.embedded_ptes);
                Self::pte_in_code(offset)
            }
            0..11 => {
                let table_index = self.rng.below(2);
                let end = if self.rng.percent(70) { 16 } else { 512 };
                let index = self.rng.below(end);
                let mapped_address = CODE_AS_TABLE_BASE + (CODE_PAGES + table_index) * MEGAPAGE_BYTES + index * PAGE;
                PteLocation { pte_address: DATA_TABLES[table_index as usize] + 8 * index, mapped_address }
            }
            11..13 => {
                let index = self.rng.below(8);
                let page = self.rng.below(32);
                PteLocation {
                    pte_address: DATA_MIDDLE_TABLE + 8 * index,
                    mapped_address: DATA_AS_TABLE_BASE + index * MEGAPAGE_BYTES + page * PAGE,
                }
            }
            13..17 => {
                let index = self.rng.below(LEAF_PTE_COUNT);
                PteLocation { pte_address: leaf_table(space) + 8 * index, mapped_address: WINDOW_BASE + index * PAGE }
            }
            17..19 => {
                let index = self.rng.below(8);
                let page = self.rng.below(32);
                PteLocation {
                    pte_address: root + PAGE + 8 * index,
                    mapped_address: WINDOW_BASE + index * MEGAPAGE_BYTES + page * PAGE,
                }
            }
            _ => {
                let index = self.rng.pick(&[WINDOW_BASE >> 30, DATA_AS_TABLE_BASE >> 30]);
                let megapage = self.rng.below(8);
                let page = self.rng.below(32);
                PteLocation {
                    pte_address: root + 8 * index,
                    mapped_address: (index << 30) + megapage * MEGAPAGE_BYTES + page * PAGE,
                }
            }
        }
    }

    /// Returns one of the virtual aliases of a physical address.
    fn random_alias(&mut self, physical: u64) -> u64 {
        let in_window = physical.wrapping_sub(CODE) < WINDOW_PAGES * PAGE;
        match (self.privilege, self.rng.below(8)) {
            (PrivilegeMode::Machine, 0..7) => physical,
            (PrivilegeMode::Supervisor, 0..3) => physical,
            (PrivilegeMode::Supervisor, 3 | 4) => upper_half_alias(physical),
            (_, 5) if in_window => WINDOW_BASE + (physical - CODE),
            _ => MEGAPAGE_BASE + (physical - RESET),
        }
    }

    /// Emits a load from, a store to or a jump into a page.
    fn emit_page_access(&mut self, base: u8) {
        let value = self.free_register();
        match self.rng.below(10) {
            0..4 => self.emit(Op::Ld, value, base, 0, 8),
            4..8 => self.emit(Op::Sd, 0, base, value, 16),
            8 => self.emit(Op::AmoaddW, value, base, value, 0),
            _ => {
                let target = 2 * self.rng.below(64) as i32;
                self.emit(Op::Jalr, value, base, 0, target);
            }
        }
    }

    /// Emits a random kind of write to a page table entry, between uses of the page that it maps.
    pub(super) fn emit_pte_write_between_accesses(&mut self) {
        let [table, scratch] = [self.free_register(), self.free_register()];
        let mapped_register = self.pick_base();
        if table == 0 || scratch == 0 || table == scratch {
            return;
        }
        let PteLocation { pte_address, mapped_address } = self.random_pte();
        // Occasionally make the access cross a page boundary.
        let page_offset = if self.rng.percent(15) { PAGE - 12 } else { 8 * self.rng.below(500) };
        let table_at = self.random_alias(pte_address);
        self.load_address(mapped_register, mapped_address + page_offset);
        self.load_address(table, table_at);
        if self.rng.percent(25) {
            self.emit_untrack_table(table, scratch);
        } else if self.rng.percent(70) {
            self.emit_page_access(mapped_register);
        }
        for _ in 0..self.rng.between(1, 2) {
            self.emit_page_access(mapped_register);
            self.emit_pte_write(table, scratch);
            match self.rng.below(8) {
                0 => self.emit_sfence_vma(mapped_register),
                1 => self.emit_snippet(),
                _ => {}
            }
            self.emit_page_access(mapped_register);
        }
    }

    /// Emits a partial write to an entry, which makes the machine stop tracking all page tables, and then writes to the
    /// entry as plain data.
    fn emit_untrack_table(&mut self, table: u8, scratch: u8) {
        self.emit(Op::Lbu, scratch, table, 0, 0);
        let bits = self.rng.pick(&[0x80, 0x80, 0x40, 0x20]);
        self.emit(Op::Xori, scratch, scratch, 0, bits);
        self.emit(Op::Sb, 0, table, scratch, 0);
        self.emit(Op::Ld, scratch, table, 0, 0);
        for _ in 0..2 {
            self.emit(Op::Sd, 0, table, scratch, 0);
        }
    }

    /// Emits a random write to the entry whose address is in register `table`.
    fn emit_pte_write(&mut self, table: u8, scratch: u8) {
        let bits = self.rng.pick(&[1, 2, 4, 8, 4, 2, 0x10, 0x20, 0x40, 0x80, 0xc0, 0x86, 0x400]);
        match self.rng.below(9) {
            0 => {
                self.emit(Op::LrD, scratch, table, 0, 0);
                self.emit(Op::Xori, scratch, scratch, 0, bits);
                self.emit(Op::ScD, scratch, table, scratch, 0);
            }
            1 => {
                self.emit(Op::Addi, scratch, 0, 0, bits);
                self.emit(Op::AmoxorD, scratch, table, scratch, 0);
            }
            2 => {
                // Write one byte, in or next to the entry.
                let imm = self.rng.pick(&[0, 0, 1, 7, 8, -1]);
                self.emit(Op::Lbu, scratch, table, 0, imm);
                self.emit(Op::Xori, scratch, scratch, 0, bits & 0xff);
                self.emit(Op::Sb, 0, table, scratch, imm);
            }
            3 => {
                // Use a misaligned write, which covers parts of two entries.
                let imm = self.rng.pick(&[4, -4, 2, -6, 1]);
                self.emit(Op::Ld, scratch, table, 0, imm);
                self.emit(Op::Sd, 0, table, scratch, imm);
            }
            4 if self.rng.percent(30) => self.emit(Op::CboZero, 0, table, 0, 0),
            5 => {
                let entry = random_leaf_pte(self.rng, self.privilege);
                self.load_address(scratch, entry);
                self.emit(Op::Sd, 0, table, scratch, 0);
            }
            6 => {
                let imm = 8 * self.rng.between(-4, 4) as i32;
                self.emit(Op::Ld, scratch, table, 0, imm);
                self.emit(Op::Sd, 0, table, scratch, 0);
            }
            _ => {
                self.emit(Op::Ld, scratch, table, 0, 0);
                self.emit(Op::Xori, scratch, scratch, 0, bits);
                self.emit(Op::Sd, 0, table, scratch, 0);
            }
        }
    }

    /// Emits an access through a page table entry, followed by that entry as code, which is usually executed.
    pub(super) fn emit_embedded_pte(&mut self) {
        let base = self.pick_base();
        let jumps = self.rng.percent(40);
        let before = if jumps { 16 } else { 12 };
        while !(self.code.len() + before).is_multiple_of(8) {
            self.push_halfword(1);
        }
        let offset = (self.code.len() + before) as u64;
        let target = if self.rng.percent(80) || self.embedded_ptes.is_empty() {
            offset
        } else {
            self.rng.pick(&self.embedded_ptes)
        };
        let address = Self::pte_in_code(target).mapped_address + 8 * self.rng.below(32);
        self.emit(Op::Lui, base, 0, 0, (address >> 12) as i32);
        self.emit(Op::Addi, base, base, 0, (address & 0xfff) as i32);
        self.emit_page_access(base);
        if jumps {
            self.emit(Op::Jal, 0, 0, 0, 12);
        }
        let is_user = self.rng.percent(if self.privilege == PrivilegeMode::User { 85 } else { 25 });
        let low = if is_user { self.rng.pick(&USER_PTE_BYTES) } else { self.rng.pick(&KERNEL_PTE_BYTES) };
        let low = low | if self.rng.percent(15) { self.rng.next() & 0xc8 } else { 0 };
        // Higher page numbers set bits in the rs1 field.
        let page = match self.rng.below(10) {
            0..4 => CODE + self.rng.below(CODE_PAGES) * PAGE,
            4..7 => DATA + self.rng.below(DATA_PAGES) * PAGE,
            _ => RESET + u64::from(base) * 32 * PAGE + self.rng.below(32) * PAGE,
        };
        self.embedded_ptes.push(offset);
        self.push_word((page >> 12 << 10 | low) as u32);
        self.push_word(0);
        if self.rng.percent(30) {
            self.emit_page_access(base);
        }
    }

    /// Emits a store that modifies a later instruction in the same block, without a fence.
    pub(super) fn emit_patch_next_instruction(&mut self) {
        let address_register = self.free_register();
        let value = self.free_register();
        if address_register == 0 || value == 0 || address_register == value {
            return;
        }
        let distance = self.rng.pick(&[0, 0, 0, 0, 2, 4, 4, 8, -4, -12]);
        self.emit(Op::Auipc, address_register, 0, 0, 0);
        if self.rng.percent(50) {
            // Change a register or immediate field on every execution.
            let bits = self.rng.pick(&[0x80, 0x100, 0x180, 0x400]);
            self.emit(Op::Lw, value, address_register, 0, 16 + distance);
            self.emit(Op::Xori, value, value, 0, bits);
        } else {
            let word = if self.rng.percent(30) { 0x0001_0001 } else { self.random_instruction() };
            let high = word.wrapping_add(0x800) >> 12;
            self.emit(Op::Lui, value, 0, 0, high as i32);
            self.emit(Op::Addiw, value, value, 0, word.wrapping_sub(high << 12) as i32);
        }
        let op = self.rng.pick(&[Op::Sw, Op::Sw, Op::Sw, Op::Sh, Op::Sb]);
        self.emit(op, 0, address_register, value, 16 + distance);
        for _ in 0..3 {
            let info = self.rng.pick(&self.integer_ops);
            self.emit_random(info);
        }
    }

    /// Returns the encoding of a random, mostly harmless instruction.
    fn random_instruction(&mut self) -> u32 {
        let start = self.code.len();
        let info = self.rng.pick(&self.integer_ops);
        self.emit_random(info);
        let word =
            self.code.get(start..start + 4).map_or(1, |word| u32::from_le_bytes([word[0], word[1], word[2], word[3]]));
        self.truncate(start);
        word
    }

    /// Near the end of a page, emits an instruction that crosses into the next one.
    pub(super) fn emit_page_crossing_instruction(&mut self) {
        let left = (PAGE as usize - 2).wrapping_sub(self.code.len() % PAGE as usize);
        if left < 24 && self.rng.percent(60) {
            for _ in 0..left / 2 {
                self.push_halfword(1);
            }
            let word = self.random_instruction();
            self.push_word(word);
        }
    }

    /// Emits a jump to a page-crossing instruction, after changing its bytes or the mapping of one of its
    /// pages.
    pub(super) fn emit_jump_to_page_crossing(&mut self) {
        let [register, table, value] = [self.free_register(), self.free_register(), self.free_register()];
        if [register, table, value].contains(&0) || register == table || register == value || table == value {
            return;
        }
        let page = self.rng.below(CODE_PAGES);
        let window = match self.privilege {
            PrivilegeMode::Machine => CODE,
            PrivilegeMode::Supervisor => {
                self.rng.pick(&[WINDOW_BASE, WINDOW_BASE, WINDOW_BASE + ALIAS_PTE_INDEX * PAGE, CODE])
            }
            PrivilegeMode::User => self.rng.pick(&[
                WINDOW_BASE,
                WINDOW_BASE,
                WINDOW_BASE + ALIAS_PTE_INDEX * PAGE,
                MEGAPAGE_BASE + (CODE - RESET),
            ]),
        };
        let last = window + (page + 1) * PAGE - 16;
        self.load_address(register, last);
        if self.rng.percent(50) {
            let word = self.random_instruction();
            let imm = self.rng.pick(&[14, 14, 16, 16, 12]);
            let op = self.rng.pick(&[Op::Sh, Op::Sw]);
            if self.rng.percent(50) {
                self.load_address(value, u64::from(word));
            } else {
                self.emit(Op::Lw, value, register, 0, imm);
                self.emit(Op::Xori, value, value, 0, 0x180);
            }
            self.emit(op, 0, register, value, imm);
        }
        if self.privilege != PrivilegeMode::Machine && self.rng.percent(50) {
            let space = self.rng.below(2);
            let alias_index = self.rng.below(2) * ALIAS_PTE_INDEX;
            let next = page + self.rng.below(2);
            let pte_address = self.random_alias(leaf_table(space) + 8 * (alias_index + next));
            self.load_address(table, pte_address);
            self.emit_pte_write(table, value);
            if self.rng.percent(30) {
                self.emit_sfence_vma(register);
            }
        }
        let link = self.rng.pick(&[0, value]);
        let target = self.rng.pick(&[14, 14, 14, 12, 10, 6, 0]);
        self.emit(Op::Jalr, link, register, 0, target);
    }

    /// Emits code between `lr` and `sc` that remaps or repurposes the reserved page.
    pub(super) fn between_lr_and_sc(&mut self) {
        match self.rng.below(5) {
            0 => self.emit_remap(),
            1 => self.emit_pte_write_between_accesses(),
            2 => self.emit_patch_next_instruction(),
            3 => self.emit_embedded_pte(),
            _ => self.emit_status_change(),
        }
    }
}
