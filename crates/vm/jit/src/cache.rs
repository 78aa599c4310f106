//! The translation cache: storage, lookup and invalidation of translated code.
//!
//! A translation always matches the bytes of its page. The machine reports a write to the page before the next
//! instruction, and all translations of that page are dropped. An instruction that ends in the next page checks that
//! page at run time (`straddle` in `pollux_codegen`).
//!
//! Virtual addresses appear only in the jump tables. There is one table per *fetch context*, a number that identifies
//! one half of an address space and changes whenever a mapping does.
//!
//! When code memory is full, the whole cache is flushed.

use crate::memory::{CodeMemory, prefer_large_pages};
use pollux_codegen::state::{
    CODE, JUMP_TABLE, JUMP_TABLE_BY_MODE, JUMP_TABLE_CONTEXT, LOAD_TAGS, NO_TAG, NO_TARGET, PAGES, PAGES_LEN,
    TABLE_ENTRIES, TABLE_ENTRY_WORDS, TAGS_END, jump_table_index,
};
use pollux_codegen::{
    HostFeatures, MAX_REGION_BYTES, NextPage, Region, Stubs, TranslateOptions, jump_displacement, stubs, translate,
};
use pollux_riscv::engine::Guest;
use std::io;

/// Halfwords per page, that is, possible instruction starts.
const HALFWORDS: usize = 2048;

/// The translations of one page. Translated code reads `entries`, which must come first
/// (`pollux_codegen::state::PAGES`).
#[repr(C)]
struct TranslatedPage {
    /// Code offset of the block that starts at each halfword, or 0 if there is none.
    entries: [u32; HALFWORDS],
    /// How often each untranslated block has been reached.
    hit_counts: [u8; HALFWORDS],
    /// Jumps to patch once their target is translated: (target offset in the page, code offset).
    unresolved_jumps: Vec<(u16, u32)>,
    /// Which halfwords were translated.
    translated_halfwords: [u64; HALFWORDS / 64],
}

impl TranslatedPage {
    fn new() -> Box<Self> {
        Box::new(Self {
            entries: [0; HALFWORDS],
            hit_counts: [0; HALFWORDS],
            unresolved_jumps: Vec::new(),
            translated_halfwords: [0; HALFWORDS / 64],
        })
    }

    fn mark_translated(&mut self, first: u16, end: u16) {
        for halfword_index in first / 2..end.div_ceil(2) {
            self.translated_halfwords[usize::from(halfword_index) / 64] |= 1 << (halfword_index % 64);
        }
    }

    fn overlaps_translated(&self, first: u16, last: u16) -> bool {
        (first / 2..=last / 2).any(|halfword_index| {
            self.translated_halfwords[usize::from(halfword_index) / 64] >> (halfword_index % 64) & 1 != 0
        })
    }
}

/// Maximum jump tables per hart: enough for the kernel and a few processes.
const MAX_TABLES: usize = 8;

/// A table of jump targets (`pollux_codegen::state::JUMP_TABLE`) and the fetch context for which it is valid.
struct JumpTable {
    context: u64,
    words: Vec<u64>,
}

/// Returns the fetch context of the hart's `pc`.
fn context_of_pc(guest: &Guest<'_, '_>) -> u64 {
    guest.fetch_contexts()[(guest.pc() >> 63) as usize]
}

/// Returns the page that follows the page of the hart's `pc`, if it is in the decode cache.
fn following_page(guest: &mut Guest<'_, '_>) -> Option<NextPage> {
    let (page, ram_offset) = guest.next_page()?;
    let bytes = guest.page_bytes(page)?;
    Some(NextPage { page, ram_offset, first_halfword: u16::from_le_bytes([bytes[0], bytes[1]]) })
}

/// A hart's jump tables, most recently used last.
#[derive(Default)]
struct JumpTables {
    tables: Vec<JumpTable>,
    /// Allocations of dropped tables, kept for reuse.
    spare: Vec<Vec<u64>>,
    context_epoch: u64,
}

impl JumpTables {
    fn clear(&mut self) {
        self.spare.extend(self.tables.drain(..).map(|table| table.words));
    }

    /// Returns the table for a fetch context, and creates it if needed.
    fn table(&mut self, context: u64) -> &mut JumpTable {
        if self.tables.last().is_none_or(|table| table.context != context) {
            let table = match self.tables.iter().position(|table| table.context == context) {
                Some(index) => self.tables.remove(index),
                None => {
                    if self.tables.len() == MAX_TABLES {
                        self.spare.push(self.tables.remove(0).words);
                    }
                    let mut words = self.spare.pop().unwrap_or_default();
                    words.clear();
                    words.resize(TABLE_ENTRIES * TABLE_ENTRY_WORDS, NO_TARGET);
                    JumpTable { context, words }
                }
            };
            self.tables.push(table);
        }
        let last = self.tables.len() - 1;
        &mut self.tables[last]
    }
}

/// All translated code and its lookup tables.
pub(crate) struct Cache {
    memory: CodeMemory,
    /// Next free offsets for hot and for cold code.
    next_hot_offset: u32,
    next_cold_offset: u32,
    stubs: Stubs,
    features: HostFeatures,
    /// Address of the guest RAM for which large pages were last requested.
    ram_address: usize,
    /// Translations, indexed like the machine's decode cache.
    pages: Vec<Option<Box<TranslatedPage>>>,
    page_epoch: u64,
    /// Jump tables, indexed by hart.
    jump_tables: Vec<JumpTables>,
}

impl Cache {
    pub(crate) fn new(bytes: usize, features: HostFeatures) -> io::Result<Self> {
        let mut memory = CodeMemory::new(bytes.max(4 * MAX_REGION_BYTES))?;
        let (code, stubs) = stubs();
        memory.write(0, &code);
        let mut cache = Self {
            memory,
            next_hot_offset: stubs.end,
            next_cold_offset: 0,
            stubs,
            features,
            ram_address: 0,
            pages: Vec::new(),
            page_epoch: 0,
            jump_tables: Vec::new(),
        };
        cache.clear();
        Ok(cache)
    }

    /// Returns the offset of the cold code area. Cold code is about as large as hot code.
    fn cold_base(&self) -> u32 {
        (self.memory.len() / 2) as u32
    }

    /// Drops all translations.
    pub(crate) fn clear(&mut self) {
        self.pages.clear();
        self.next_hot_offset = self.stubs.end;
        self.next_cold_offset = self.cold_base();
        self.clear_jump_tables();
    }

    fn clear_jump_tables(&mut self) {
        for table in self.jump_tables.iter_mut() {
            table.clear();
        }
    }

    pub(crate) fn enter_address(&self) -> u64 {
        self.memory.address(self.stubs.enter)
    }

    /// Requests large pages for guest RAM that has not been seen before.
    pub(crate) fn prefer_large_pages_for_ram(&mut self, ram: *mut u8, len: u64) {
        if self.ram_address != ram as usize {
            self.ram_address = ram as usize;
            prefer_large_pages(ram, len as usize);
        }
    }

    /// Allocates the jump table set of `hart` if needed.
    pub(crate) fn ensure_jump_tables(&mut self, hart: usize) {
        if self.jump_tables.len() <= hart {
            self.jump_tables.resize_with(hart + 1, JumpTables::default);
        }
    }

    /// Writes the addresses of the lookup tables, which may have moved, to the engine's scratch area.
    pub(crate) fn write_table_addresses(&mut self, guest: &mut Guest<'_, '_>) {
        self.sync_contexts(guest);
        let hart = guest.hart_index();
        let context = context_of_pc(guest);
        let [user, supervisor] = guest.mode_contexts();
        let jump_tables = &mut self.jump_tables[hart];
        let table_by_mode = [user[0], supervisor[1]].map(|context| jump_tables.table(context).words.as_ptr() as u64);
        let words = guest.engine_words();
        words[JUMP_TABLE_CONTEXT] = context;
        words[JUMP_TABLE_BY_MODE] = table_by_mode[0];
        words[JUMP_TABLE_BY_MODE + 1] = table_by_mode[1];
        words[JUMP_TABLE] = self.jump_tables[hart].table(context).words.as_ptr() as u64;
        words[PAGES] = self.pages.as_ptr() as u64;
        words[PAGES_LEN] = self.pages.len() as u64;
        words[CODE] = self.memory.address(0);
    }

    /// Drops translations that the machine has invalidated. Must not be called from translated code.
    pub(crate) fn drop_invalidated(&mut self, guest: &mut Guest<'_, '_>) {
        if self.page_epoch != guest.page_epoch() {
            self.page_epoch = guest.page_epoch();
            self.clear();
        }
        self.drop_overwritten(guest);
    }

    /// Drops the translations of overwritten code, and returns whether there were any. Translated code on the
    /// call stack stays in memory but must exit.
    pub(crate) fn drop_overwritten(&mut self, guest: &mut Guest<'_, '_>) -> bool {
        let mut changed = false;
        while let Some((page, first, last)) = guest.take_overwritten_code() {
            let Some(slot) = self.pages.get_mut(page as usize) else { continue };
            if slot.as_ref().is_some_and(|translated_page| translated_page.overlaps_translated(first, last)) {
                *slot = None;
                self.clear_jump_tables();
                changed = true;
            }
        }
        changed
    }

    /// Drops the hart's jump tables and inline caches if context numbers were reassigned. Returns whether
    /// they were.
    pub(crate) fn sync_contexts(&mut self, guest: &mut Guest<'_, '_>) -> bool {
        let hart = guest.hart_index();
        let epoch = guest.context_epoch();
        if let Some(tables) = self.jump_tables.get_mut(hart)
            && tables.context_epoch != epoch
        {
            tables.context_epoch = epoch;
            tables.clear();
            guest.engine_words()[LOAD_TAGS..TAGS_END].fill(NO_TAG);
            return true;
        }
        false
    }

    /// Returns the code address for the hart's `pc` in `page`. Translates the block once it has been reached
    /// `hot_threshold` times. See [`TranslateOptions`] for `share_checks`.
    pub(crate) fn find_or_translate(
        &mut self,
        guest: &mut Guest<'_, '_>,
        page: u32,
        hot_threshold: u8,
        share_checks: bool,
    ) -> Option<u64> {
        let index = page as usize;
        if self.pages.len() <= index {
            self.pages.resize_with(index + 1, || None);
        }
        let halfword_index = (guest.pc() >> 1) as usize % HALFWORDS;
        let translated_page = self.pages[index].get_or_insert_with(TranslatedPage::new);
        if translated_page.entries[halfword_index] == 0 {
            translated_page.hit_counts[halfword_index] = translated_page.hit_counts[halfword_index].saturating_add(1);
            if translated_page.hit_counts[halfword_index] < hot_threshold {
                return None;
            }
            self.translate(guest, page, halfword_index, share_checks);
        }
        let entry = self.pages[index].as_ref()?.entries[halfword_index];
        (entry != 0).then(|| self.memory.address(entry))
    }

    fn translate(&mut self, guest: &mut Guest<'_, '_>, page: u32, halfword_index: usize, share_checks: bool) {
        let is_full = self.next_hot_offset as usize + MAX_REGION_BYTES > self.cold_base() as usize
            || self.next_cold_offset as usize + MAX_REGION_BYTES > self.memory.len();
        if is_full {
            self.clear();
            self.pages.resize_with(page as usize + 1, || None);
        }
        guest.mark_code(page);
        // Only an instruction at the last halfword can end in the next page.
        let following_page = if halfword_index == HALFWORDS - 1 { following_page(guest) } else { None };
        let Some(bytes) = guest.page_bytes(page) else { return };
        let translated_page = self.pages[page as usize].get_or_insert_with(TranslatedPage::new);
        let entries = &translated_page.entries;
        let code_offset_of = |offset: u16| match entries[usize::from(offset) / 2 % HALFWORDS] {
            0 => None,
            code_offset => Some(code_offset),
        };
        let options = TranslateOptions { features: self.features, share_checks, upper_half: guest.pc() >> 63 != 0 };
        let region = translate(
            bytes,
            halfword_index as u16 * 2,
            (self.next_hot_offset, self.next_cold_offset),
            &self.stubs,
            options,
            &code_offset_of,
            following_page,
        );
        let Region { hot, cold, entries, unresolved_jumps, ranges } = region;
        let largest = hot.len().max(cold.len());
        assert!(largest <= MAX_REGION_BYTES, "a region of {largest} bytes exceeds the reserved space");
        self.memory.write(self.next_hot_offset, &hot);
        self.memory.write(self.next_cold_offset, &cold);
        self.next_cold_offset += cold.len() as u32;
        // Align to 16 bytes for the host's branch predictor and instruction cache.
        self.next_hot_offset = (self.next_hot_offset + hot.len() as u32).next_multiple_of(16);
        for (offset, code_offset) in entries {
            translated_page.entries[usize::from(offset) / 2] = code_offset;
        }
        for (first, end) in ranges {
            translated_page.mark_translated(first, end);
        }
        translated_page.unresolved_jumps.extend(unresolved_jumps.iter().map(|link| (link.target, link.position)));
        let memory = &mut self.memory;
        let entries = &translated_page.entries;
        translated_page.unresolved_jumps.retain(|&(target, code_offset)| match entries[usize::from(target) / 2] {
            0 => true,
            entry => {
                memory.write(code_offset, &jump_displacement(code_offset, entry));
                false
            }
        });
    }

    /// Records `code` as the jump target for the hart's `pc`.
    pub(crate) fn insert_jump_target(&mut self, guest: &Guest<'_, '_>, code: u64) {
        let pc = guest.pc();
        let entry = jump_table_index(pc) * TABLE_ENTRY_WORDS;
        let table = self.jump_tables[guest.hart_index()].table(context_of_pc(guest));
        table.words[entry..entry + TABLE_ENTRY_WORDS].copy_from_slice(&[pc, code]);
    }
}
