//! The boot image (the initial contents of RAM) and in-place reboot.
//!
//! A reboot takes effect only together with the next instruction. Execution therefore never stops halfway through a
//! reboot, and an input sees the same state on every replica. The instruction count and the clock continue. RAM, harts
//! and devices return to their initial state, with these exceptions: requests that the host has not completed stay
//! tracked, request IDs are never reused, the real-time clock keeps its time, and each boot gets a new random seed.
//!
//! The image holds the loaded pages instead of the boot files, so untrusted files are parsed only once. The image is
//! part of the snapshot, so a backup needs no files.

use crate::board::state::ResetV1;
use crate::board::{FDT_RESERVED_BYTES, ResetState};
use crate::config::{Config, OnPanic, OnReset, RNG_SEED_BYTES};
use crate::digest::RamHasher;
use crate::hart::{Activity, Hart};
use crate::machine::{RiscvMachine, new_ram};
use crate::ram::{PAGE, RAM_BASE, Ram};
use crate::sbi_host::enter_supervisor;
use crate::snapshot::entries::PageEntryParser;
use alloc::boxed::Box;
use alloc::vec::Vec;
use pollux_machine::{Memory, MemorySource};
use pollux_persist::{Fields, Persist, encode};
use pollux_types::{GuestAddr, PAGE_BYTES};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Pages of the next boot's RAM that are filled before control returns to the host. Takes about a
/// millisecond.
const PAGES_PER_BATCH: usize = 1024;
/// Bytes of the previous boot's RAM that are freed at a time.
const FREE_BATCH_BYTES: usize = 64 << 20;
/// Maximum size of the encoded [`ResetState`] that precedes the pages in a snapshot.
const MAX_HEADER_BYTES: usize = 64;
/// Kernel option that makes Linux request a warm reset only on a panic. Linux passes no reset reason to the
/// SBI.
const PANIC_WARM_OPTION: &[u8] = b"reboot=panic_warm";

/// RAM of the previous boot, freed in batches. Freeing it at once would stall a large VM for longer than the
/// backup's failure timeout.
#[derive(Debug, Default)]
pub(crate) struct RetiredRam(Vec<u8>);

impl RetiredRam {
    pub(crate) fn new(bytes: Box<[u8]>) -> Self {
        Self(bytes.into_vec())
    }

    pub(crate) fn free_batch(&mut self) {
        if !self.0.is_empty() {
            self.0.truncate(self.0.len().saturating_sub(FREE_BATCH_BYTES));
            self.0.shrink_to_fit();
        }
    }
}

/// The initial contents of RAM and the initial hart state.
#[derive(Debug)]
pub(crate) struct BootImage {
    reset_state: ResetState,
    /// Numbers of the non-zero pages, ascending. `contents` holds their data in the same order.
    pages: Vec<u32>,
    contents: Memory,
    hash: u64,
}

impl BootImage {
    /// Captures the RAM of a machine that is loaded but has not run. Returns `None` if the machine never
    /// reboots in place.
    pub(crate) fn capture(config: &Config, state: &ResetState, ram: &Ram) -> Option<Self> {
        if !needs_boot_image(config) {
            return None;
        }
        let mut pages = Vec::new();
        let mut contents = Vec::new();
        for (page, content) in ram.written_pages().filter(|(_, content)| **content != [0; PAGE]) {
            pages.push(page);
            contents.extend_from_slice(content);
        }
        Some(Self::from_parts(state.clone(), pages, contents))
    }

    fn from_parts(state: ResetState, pages: Vec<u32>, contents: Vec<u8>) -> Self {
        let page_numbers_hash = pages.iter().fold(0, |hash, page| xxh3_64_with_seed(&page.to_le_bytes(), hash));
        let header = [state.pc, state.fdt, state.rng_seed, u64::from(state.direct)];
        let header = header.iter().fold(page_numbers_hash, |hash, field| xxh3_64_with_seed(&field.to_le_bytes(), hash));
        let hash = xxh3_64_with_seed(&contents, header);
        Self { reset_state: state, pages, contents: Memory::Owned(contents.into_boxed_slice()), hash }
    }

    /// Moves the contents to disk-backed memory from `memory` until a reboot needs them. Does nothing if `memory` is
    /// not disk-backed or is full.
    pub(crate) fn move_to(&mut self, memory: &mut dyn MemorySource) {
        if memory.is_disk_backed()
            && !self.contents.is_empty()
            && let Some(mut target) = memory.allocate(self.contents.len())
        {
            target.copy_from_slice(&self.contents);
            self.contents = target;
        }
    }

    /// Returns the initial contents of a page, or `None` if it is all zero.
    pub(crate) fn page(&self, page: u32) -> Option<&[u8; PAGE]> {
        let index = self.pages.binary_search(&page).ok()?;
        self.contents.get(index * PAGE..)?.first_chunk()
    }

    /// Returns the number and contents of the non-zero page at `index`.
    pub(crate) fn entry(&self, index: usize) -> Option<(u32, &[u8])> {
        Some((*self.pages.get(index)?, self.contents.get(index * PAGE..)?.get(..PAGE)?))
    }

    fn entries(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.pages.iter().copied().zip(self.contents.chunks_exact(PAGE))
    }

    /// Encodes the reset state, which precedes the pages in a snapshot.
    pub(crate) fn encode_header(&self) -> Vec<u8> {
        encode(&self.reset_state.save())
    }

    /// Appends the image in snapshot format: the header, then the pages.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.encode_header());
        for (page, content) in self.entries() {
            out.extend_from_slice(&page.to_le_bytes());
            out.extend_from_slice(content);
        }
    }
}

/// Incremental parser for the boot image in a snapshot.
#[derive(Default)]
pub(crate) struct ImageReader {
    /// Buffers the header until it is complete.
    header: Vec<u8>,
    state: Option<ResetState>,
    entries: PageEntryParser,
    pages: Vec<u32>,
    contents: Vec<u8>,
}

impl ImageReader {
    /// Consumes the next bytes. Returns `None` if they are malformed.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Option<()> {
        let mut bytes = bytes;
        if self.state.is_none() {
            let missing = MAX_HEADER_BYTES.saturating_sub(self.header.len()).min(bytes.len());
            let (head, rest) = bytes.split_at(missing);
            self.header.extend_from_slice(head);
            bytes = rest;
            let header = core::mem::take(&mut self.header);
            match ResetV1::read(&header) {
                Ok((state, remainder)) => {
                    self.state = Some(ResetState::from_state(state));
                    self.push_entries(remainder)?;
                }
                Err(_) if header.len() < MAX_HEADER_BYTES => self.header = header,
                Err(_) => return None,
            }
        }
        self.push_entries(bytes)
    }

    fn push_entries(&mut self, bytes: &[u8]) -> Option<()> {
        let Self { entries, pages, contents, .. } = self;
        entries.push(
            bytes,
            |_| PAGE,
            |page, content| {
                let is_ascending = pages.last().is_none_or(|last| *last < page);
                pages.push(page);
                contents.extend_from_slice(content);
                is_ascending.then_some(())
            },
        )
    }

    /// Returns the image, or `None` if it is incomplete or does not fit into `ram_bytes`.
    pub(crate) fn finish(self, ram_bytes: u64) -> Option<BootImage> {
        let is_in_range = self.pages.last().is_none_or(|last| u64::from(*last) < ram_bytes / PAGE_BYTES);
        if !is_in_range || !self.entries.is_complete() {
            return None;
        }
        let state = self.state?;
        Some(BootImage::from_parts(state, self.pages, self.contents))
    }
}

/// Returns whether the machine can reboot in place.
pub(crate) fn needs_boot_image(config: &Config) -> bool {
    config.on_reset == OnReset::Restart || config.on_panic == OnPanic::Restart
}

/// Derives the random seed of a boot from the initial seed and the reboot count. Later seeds are predictable from the
/// initial one, but only this guest knows the initial seed.
fn boot_seed(initial_seed: &[u8; RNG_SEED_BYTES], reboot_count: u64) -> [u8; RNG_SEED_BYTES] {
    let mut seed = *initial_seed;
    if reboot_count > 0 {
        for (part, word) in (0..).zip(seed.chunks_exact_mut(8)) {
            let number = xxh3_64_with_seed(&reboot_count.to_le_bytes(), part);
            word.copy_from_slice(&xxh3_64_with_seed(initial_seed, number).to_le_bytes());
        }
    }
    seed
}

impl RiscvMachine {
    /// Makes a machine that was restored from a snapshot differ from all other copies. `seed` becomes its VM generation
    /// ID, and the seed of its later boots.
    pub fn reseed(&mut self, seed: [u8; RNG_SEED_BYTES]) {
        self.config.rng_seed = seed;
        self.board.set_generation_id(&seed);
    }

    /// Returns whether the kernel command line makes a warm reset signal a panic. Returns false without a
    /// boot image, in which case both reset and panic halt the machine anyway.
    pub(crate) fn warm_reset_means_panic(&self) -> bool {
        let Some(image) = &self.boot_image else { return false };
        let first = (image.reset_state.fdt.saturating_sub(RAM_BASE) / PAGE_BYTES) as u32;
        let pages = (first..u32::MAX).take((FDT_RESERVED_BYTES / PAGE_BYTES) as usize);
        let tree: Vec<u8> = pages.map_while(|page| image.page(page)).flatten().copied().collect();
        tree.windows(PANIC_WARM_OPTION.len()).any(|window| window == PANIC_WARM_OPTION)
    }

    /// Returns the hash of the boot image for the state digest, or 0 if there is no image.
    pub(crate) fn image_hash(&self) -> u64 {
        self.boot_image.as_ref().map_or(0, |image| image.hash)
    }

    /// Sets up the harts to start at the reset address.
    pub(crate) fn enter_reset_state(&mut self, state: &ResetState) {
        self.builtin_sbi = state.direct;
        for hart in &mut self.harts {
            if state.direct {
                enter_supervisor(hart, state.pc, state.fdt);
                if hart.csrs.hart_id != 0 {
                    hart.activity = Activity::Stopped;
                }
            } else {
                hart.pc = state.pc;
            }
        }
    }

    /// Fills one batch of the next boot's RAM, and reboots once all of it is filled. Returns true when done.
    /// Until then the machine state is unchanged, even if inputs are applied.
    pub(crate) fn continue_reboot(&mut self) -> bool {
        let Some(image) = self.boot_image.take() else {
            self.board.abort_reboot();
            return true;
        };
        let next = self.next_ram.take();
        let next = next.or_else(|| Some((new_ram(&mut *self.memory_source, self.ram.len())?, 0)));
        let Some((mut ram, filled)) = next else {
            // The host is out of memory. The next run retries.
            self.boot_image = Some(image);
            return false;
        };
        for (page, content) in image.entries().skip(filled).take(PAGES_PER_BATCH) {
            // Cannot fail: the image was captured from RAM of the same size.
            let _ = ram.write(GuestAddr(RAM_BASE + u64::from(page) * PAGE_BYTES), content);
        }
        if filled + PAGES_PER_BATCH < image.pages.len() {
            self.next_ram = Some((ram, filled + PAGES_PER_BATCH));
            self.boot_image = Some(image);
            return false;
        }
        self.clear_caches();
        let old = self.ram.replace(ram);
        self.release_memory(old);
        self.digester = RamHasher::new(self.ram.pages());
        self.board.reset_devices(&self.config);
        let seed = boot_seed(&self.config.rng_seed, self.board.reboot_count());
        let _ = self.ram.write(GuestAddr(image.reset_state.rng_seed), &seed);
        for (hart, id) in self.harts.iter_mut().zip(0..) {
            let steps = hart.steps;
            let trapped = hart.trapped;
            *hart = Hart::new(id);
            hart.steps = steps;
            hart.trapped = trapped;
        }
        self.enter_reset_state(&image.reset_state);
        self.current_hart_index = 0;
        self.quantum_left = 0;
        self.boot_image = Some(image);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_boot_uses_configured_seed_and_later_seeds_differ() {
        let first = [7; RNG_SEED_BYTES];
        assert_eq!(boot_seed(&first, 0), first);
        let seeds: alloc::collections::BTreeSet<_> = (0..100).map(|boot| boot_seed(&first, boot)).collect();
        assert_eq!(seeds.len(), 100);
        assert_ne!(boot_seed(&first, 1), boot_seed(&[8; RNG_SEED_BYTES], 1));
    }
}
