//! Generates code in which pages have several roles: code or data that is also a page table, code that
//! changes just before it runs, and instructions that span two remapped pages.
//!
//! Both address spaces use the code pages and two data pages as leaf tables, and another data page as a
//! middle table (`layout`, from `TANGLED` on). Any store to them may thus change translations, and any walk
//! may set an accessed or dirty bit in an instruction.

use super::boot::{World, entry_in_data};
use super::layout::*;
use super::program::Program;
use pollux_isa::Opcode as Op;

/// The physical address of a page table entry and the virtual address that it maps.
#[derive(Clone, Copy)]
struct Entry {
    at: u64,
    maps: u64,
}

/// Low bytes of entries that are also instructions. In parentheses is what the accessed or dirty bit turns
/// them into: `lw` (`fmadd`), `sw` (`beq`), `fence` (`fnmadd`), `amo` (`jal`), `jal` (another `rd`), `c.addi`
/// (a larger step), `flw`.
const KERNEL_PTE_BYTES: [u64; 8] = [0x03, 0x23, 0x0f, 0x2f, 0x6f, 0x09, 0x07, 0xcf];
/// The same for user pages: `addi` (`fsgnj`), `add` (`ecall` and its like), `auipc`, `lui`.
const USER_PTE_BYTES: [u64; 6] = [0x13, 0x33, 0x17, 0x37, 0x19, 0xdf];

impl Program<'_> {
    /// Returns the entry formed by the code doubleword at `offset`.
    fn in_code(offset: u64) -> Entry {
        let (page, index) = (offset / PAGE % CODE_PAGES, offset % PAGE / 8);
        Entry { at: CODE + (offset & !7), maps: TANGLED + page * LARGE_BYTES + index * PAGE }
    }

    /// Picks a random entry of a random table.
    fn some_entry(&mut self) -> Entry {
        let space = self.rng.below(2);
        let root = TABLES + space * SPACE_BYTES;
        match self.rng.below(20) {
            0..7 if !self.embedded_ptes.is_empty() => {
                let island = self.rng.pick(&self.embedded_ptes);
                Self::in_code(island)
            }
            0..11 => {
                let which = self.rng.below(2);
                let end = if self.rng.percent(70) { 16 } else { 512 };
                let index = self.rng.below(end);
                let maps = TANGLED + (CODE_PAGES + which) * LARGE_BYTES + index * PAGE;
                Entry { at: DATA_TABLES[which as usize] + 8 * index, maps }
            }
            11..13 => {
                let (index, page) = (self.rng.below(8), self.rng.below(32));
                Entry { at: DATA_MIDDLE + 8 * index, maps: FAR + index * LARGE_BYTES + page * PAGE }
            }
            13..17 => {
                let index = self.rng.below(LEAVES);
                Entry { at: leaf_table(space) + 8 * index, maps: VIRTUAL + index * PAGE }
            }
            17..19 => {
                let (index, page) = (self.rng.below(8), self.rng.below(32));
                Entry { at: root + PAGE + 8 * index, maps: VIRTUAL + index * LARGE_BYTES + page * PAGE }
            }
            _ => {
                let index = self.rng.pick(&[VIRTUAL >> 30, FAR >> 30]);
                let (large, page) = (self.rng.below(8), self.rng.below(32));
                Entry { at: root + 8 * index, maps: (index << 30) + large * LARGE_BYTES + page * PAGE }
            }
        }
    }

    /// Returns one of the virtual aliases of a physical address.
    fn alias(&mut self, physical: u64) -> u64 {
        let in_window = physical.wrapping_sub(CODE) < SHARED_PAGES * PAGE;
        match (self.world, self.rng.below(8)) {
            (World::Machine, 0..7) => physical,
            (World::Supervisor, 0..3) => physical,
            (World::Supervisor, 3 | 4) => high(physical),
            (_, 5) if in_window => VIRTUAL + (physical - CODE),
            _ => LARGE + (physical - RESET),
        }
    }

    /// Emits a load from, a store to or a jump into a page.
    fn use_page(&mut self, base: u8) {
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
    pub(super) fn entry(&mut self) {
        let [table, first] = [self.free_register(), self.free_register()];
        let mapped = self.base();
        if table == 0 || first == 0 || table == first {
            return;
        }
        let Entry { at, maps } = self.some_entry();
        // Occasionally make the access cross a page boundary.
        let near = if self.rng.percent(15) { PAGE - 12 } else { 8 * self.rng.below(500) };
        let table_at = self.alias(at);
        self.load_address(mapped, maps + near);
        self.load_address(table, table_at);
        if self.rng.percent(25) {
            self.drop_table_flags(table, first);
        } else if self.rng.percent(70) {
            self.use_page(mapped);
        }
        for _ in 0..self.rng.between(1, 2) {
            self.use_page(mapped);
            self.change(table, first);
            match self.rng.below(8) {
                0 => self.fence(mapped),
                1 => self.emit_snippet(),
                _ => {}
            }
            self.use_page(mapped);
        }
    }

    /// Emits a partial write to an entry, which clears all table flags, and then writes to it as plain data.
    fn drop_table_flags(&mut self, table: u8, first: u8) {
        self.emit(Op::Lbu, first, table, 0, 0);
        let bits = self.rng.pick(&[0x80, 0x80, 0x40, 0x20]);
        self.emit(Op::Xori, first, first, 0, bits);
        self.emit(Op::Sb, 0, table, first, 0);
        self.emit(Op::Ld, first, table, 0, 0);
        (0..2).for_each(|_| self.emit(Op::Sd, 0, table, first, 0));
    }

    /// Writes to the entry at `table`.
    fn change(&mut self, table: u8, first: u8) {
        let bits = self.rng.pick(&[1, 2, 4, 8, 4, 2, 0x10, 0x20, 0x40, 0x80, 0xc0, 0x86, 0x400]);
        match self.rng.below(9) {
            0 => {
                self.emit(Op::LrD, first, table, 0, 0);
                self.emit(Op::Xori, first, first, 0, bits);
                self.emit(Op::ScD, first, table, first, 0);
            }
            1 => {
                self.emit(Op::Addi, first, 0, 0, bits);
                self.emit(Op::AmoxorD, first, table, first, 0);
            }
            2 => {
                // Write one byte, in or next to the entry.
                let imm = self.rng.pick(&[0, 0, 1, 7, 8, -1]);
                self.emit(Op::Lbu, first, table, 0, imm);
                self.emit(Op::Xori, first, first, 0, bits & 0xff);
                self.emit(Op::Sb, 0, table, first, imm);
            }
            3 => {
                // Two entries at once, or a part of one.
                let imm = self.rng.pick(&[4, -4, 2, -6, 1]);
                self.emit(Op::Ld, first, table, 0, imm);
                self.emit(Op::Sd, 0, table, first, imm);
            }
            4 if self.rng.percent(30) => self.emit(Op::CboZero, 0, table, 0, 0),
            5 => {
                let entry = entry_in_data(self.rng, self.world);
                self.load_address(first, entry);
                self.emit(Op::Sd, 0, table, first, 0);
            }
            6 => {
                let imm = 8 * self.rng.between(-4, 4) as i32;
                self.emit(Op::Ld, first, table, 0, imm);
                self.emit(Op::Sd, 0, table, first, 0);
            }
            _ => {
                self.emit(Op::Ld, first, table, 0, 0);
                self.emit(Op::Xori, first, first, 0, bits);
                self.emit(Op::Sd, 0, table, first, 0);
            }
        }
    }

    /// Emits an access through a page table entry, followed by that entry as code, which is usually executed.
    pub(super) fn embedded_pte(&mut self) {
        let base = self.base();
        let jumps = self.rng.percent(40);
        let before = if jumps { 16 } else { 12 };
        while !(self.code.len() + before).is_multiple_of(8) {
            self.half(1);
        }
        let offset = (self.code.len() + before) as u64;
        let target = if self.rng.percent(80) || self.embedded_ptes.is_empty() {
            offset
        } else {
            self.rng.pick(&self.embedded_ptes)
        };
        let address = Self::in_code(target).maps + 8 * self.rng.below(32);
        self.emit(Op::Lui, base, 0, 0, (address >> 12) as i32);
        self.emit(Op::Addi, base, base, 0, (address & 0xfff) as i32);
        self.use_page(base);
        if jumps {
            self.emit(Op::Jal, 0, 0, 0, 12);
        }
        let is_user = self.rng.percent(if self.world == World::User { 85 } else { 25 });
        let low = if is_user { self.rng.pick(&USER_PTE_BYTES) } else { self.rng.pick(&KERNEL_PTE_BYTES) };
        let low = low | if self.rng.percent(15) { self.rng.next() & 0xc8 } else { 0 };
        // Higher page numbers set bits in the rs1 field.
        let page = match self.rng.below(10) {
            0..4 => CODE + self.rng.below(CODE_PAGES) * PAGE,
            4..7 => DATA + self.rng.below(DATA_PAGES) * PAGE,
            _ => RESET + u64::from(base) * 32 * PAGE + self.rng.below(32) * PAGE,
        };
        self.embedded_ptes.push(offset);
        self.word((page >> 12 << 10 | low) as u32);
        self.word(0);
        if self.rng.percent(30) {
            self.use_page(base);
        }
    }

    /// Emits a store that modifies a later instruction in the same block, without a fence.
    pub(super) fn poke(&mut self) {
        let (at, value) = (self.free_register(), self.free_register());
        if at == 0 || value == 0 || at == value {
            return;
        }
        let distance = self.rng.pick(&[0, 0, 0, 0, 2, 4, 4, 8, -4, -12]);
        self.emit(Op::Auipc, at, 0, 0, 0);
        if self.rng.percent(50) {
            // Another register, or another immediate, every time.
            let bits = self.rng.pick(&[0x80, 0x100, 0x180, 0x400]);
            self.emit(Op::Lw, value, at, 0, 16 + distance);
            self.emit(Op::Xori, value, value, 0, bits);
        } else {
            let word = if self.rng.percent(30) { 0x0001_0001 } else { self.random_instruction() };
            let high = word.wrapping_add(0x800) >> 12;
            self.emit(Op::Lui, value, 0, 0, high as i32);
            self.emit(Op::Addiw, value, value, 0, word.wrapping_sub(high << 12) as i32);
        }
        let op = self.rng.pick(&[Op::Sw, Op::Sw, Op::Sw, Op::Sh, Op::Sb]);
        self.emit(op, 0, at, value, 16 + distance);
        for _ in 0..3 {
            let info = self.rng.pick(&self.integer);
            self.emit_random(info);
        }
    }

    /// Returns the encoding of a random, mostly harmless instruction.
    fn random_instruction(&mut self) -> u32 {
        let at = self.code.len();
        let info = self.rng.pick(&self.integer);
        self.emit_random(info);
        let word = self.code.get(at..at + 4).map_or(1, |word| u32::from_le_bytes([word[0], word[1], word[2], word[3]]));
        self.truncate(at);
        word
    }

    /// Near the end of a page, emits an instruction that crosses into the next one.
    pub(super) fn straddle(&mut self) {
        let left = (PAGE as usize - 2).wrapping_sub(self.code.len() % PAGE as usize);
        if left < 24 && self.rng.percent(60) {
            (0..left / 2).for_each(|_| self.half(1));
            let word = self.random_instruction();
            self.word(word);
        }
    }

    /// Emits a jump to a page-crossing instruction, after changing its bytes or the mapping of one of its
    /// pages.
    pub(super) fn edge(&mut self) {
        let [register, table, value] = [self.free_register(), self.free_register(), self.free_register()];
        if [register, table, value].contains(&0) || register == table || register == value || table == value {
            return;
        }
        let page = self.rng.below(CODE_PAGES);
        let window = match self.world {
            World::Machine => CODE,
            World::Supervisor => self.rng.pick(&[VIRTUAL, VIRTUAL, VIRTUAL + SECOND * PAGE, CODE]),
            World::User => self.rng.pick(&[VIRTUAL, VIRTUAL, VIRTUAL + SECOND * PAGE, LARGE + (CODE - RESET)]),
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
        if self.world != World::Machine && self.rng.percent(50) {
            let space = self.rng.below(2);
            let second = self.rng.below(2) * SECOND;
            let next = page + self.rng.below(2);
            let at = self.alias(leaf_table(space) + 8 * (second + next));
            self.load_address(table, at);
            self.change(table, value);
            if self.rng.percent(30) {
                self.fence(register);
            }
        }
        let (link, target) = (self.rng.pick(&[0, value]), self.rng.pick(&[14, 14, 14, 12, 10, 6, 0]));
        self.emit(Op::Jalr, link, register, 0, target);
    }

    /// Emits code between `lr` and `sc` that remaps or repurposes the reserved page.
    pub(super) fn between_lr_and_sc(&mut self) {
        match self.rng.below(5) {
            0 => self.remap(),
            1 => self.entry(),
            2 => self.poke(),
            3 => self.embedded_pte(),
            _ => self.status(),
        }
    }
}
