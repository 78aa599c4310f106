//! The state digest: hashes of harts, devices and RAM that two replicas compare.
//!
//! Equal states give equal digests, regardless of earlier digests, caches, where execution paused, or prehashing. The
//! RAM hash is incremental: only pages written since the previous digest are rehashed, and this can be done ahead of
//! time in batches to keep guest pauses short. A page's hash is seeded with its number, which detects swapped pages. A
//! zero page hashes to 0, so untouched RAM is never read.

use crate::hart::state::HartV1;
use crate::machine::RiscvMachine;
use crate::machine::state::MachineV2;
use crate::ram::{PAGE, RAM_BASE, Ram};
use alloc::vec;
use alloc::vec::Vec;
use pollux_persist::encode;
use pollux_types::{Digest, GuestAddr, PAGE_BYTES, PageHash};
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Maximum number of changed pages listed in a digest. If more have changed, it lists none.
pub const MAX_CHANGED_PAGES: usize = 4096;

/// Page hashes, as of the previous digest or later.
pub(crate) struct RamHasher {
    page_hashes: Vec<u64>,
    sum: u64,
    /// Pages taken from RAM's dirty set but not hashed yet. Has no duplicates, because it is refilled only
    /// when empty.
    pending: Vec<u32>,
    /// Pages written since the previous digest and hashed at least once, without duplicates.
    changed: Vec<u32>,
    /// Which pages are in `changed`.
    is_changed: Vec<bool>,
}

impl RamHasher {
    /// Creates a hasher for zero-filled RAM.
    pub(crate) fn new(pages: usize) -> Self {
        let pending = Vec::new();
        let changed = Vec::new();
        Self { page_hashes: vec![0; pages], sum: 0, pending, changed, is_changed: vec![false; pages] }
    }

    /// Hashes up to `max_pages` dirty pages. Returns true if none remain.
    pub(crate) fn prepare(&mut self, ram: &mut Ram, max_pages: usize) -> bool {
        for _ in 0..max_pages {
            if self.pending.is_empty() {
                self.pending = ram.take_digest_dirty();
            }
            let Some(page) = self.pending.pop() else { return true };
            self.rehash_page(ram, page);
        }
        false
    }

    fn rehash_page(&mut self, ram: &Ram, page: u32) {
        let new = hash_page(ram, page as usize);
        let (Some(hash), Some(is_changed)) =
            (self.page_hashes.get_mut(page as usize), self.is_changed.get_mut(page as usize))
        else {
            return;
        };
        self.sum = self.sum.wrapping_sub(*hash).wrapping_add(new);
        *hash = new;
        if !core::mem::replace(is_changed, true) {
            self.changed.push(page);
        }
    }

    /// Updates the hashes. Returns the pages written since the previous call in ascending order, or none if
    /// there are more than [`MAX_CHANGED_PAGES`].
    fn update(&mut self, ram: &mut Ram) -> Vec<u32> {
        while !self.prepare(ram, usize::MAX) {}
        let mut changed = core::mem::take(&mut self.changed);
        for &page in &changed {
            self.is_changed[page as usize] = false;
        }
        if changed.len() > MAX_CHANGED_PAGES {
            return Vec::new();
        }
        changed.sort_unstable();
        changed
    }
}

fn hash_page(ram: &Ram, page: usize) -> u64 {
    match ram.page(page) {
        Some(bytes) if *bytes != [0; PAGE] => xxh3_64_with_seed(bytes, page as u64),
        _ => 0,
    }
}

fn hash_of<T: Serialize>(value: &T) -> u64 {
    xxh3_64(&encode(value))
}

impl RiscvMachine {
    /// Computes the current digest. The device hashes end with one for the clock and the scheduler.
    pub(crate) fn state_digest(&mut self) -> Digest {
        let changed = self.digester.update(&mut self.ram);
        let page = |&page: &u32| PageHash {
            page: RAM_BASE / PAGE_BYTES + u64::from(page),
            hash: self.digester.page_hashes.get(page as usize).copied().unwrap_or(0),
        };
        let changed = changed.iter().map(page).collect();
        let section = |(kind, version, bytes): (u16, u16, Vec<u8>)| {
            xxh3_64_with_seed(&bytes, u64::from(kind) << 16 | u64::from(version))
        };
        let mut devices: Vec<u64> = self.board.save().into_iter().map(section).collect();
        devices.push(hash_of(&(MachineV2::capture(self), self.image_hash())));
        let harts = self.harts.iter().map(|hart| hash_of(&HartV1::capture(hart))).collect();
        Digest { harts, devices, ram: self.digester.sum, changed }
    }

    /// Flips one bit (0 to 7) of the byte at `addr`, for fault injection in tests. Does nothing outside RAM.
    pub fn flip_ram_bit(&mut self, addr: GuestAddr, bit: u8) {
        let mut byte = [0];
        if self.ram.read(addr, &mut byte).is_ok() {
            byte[0] ^= 1 << (bit & 7);
            // The same address was just read, so it is RAM.
            let _ = self.ram.write(addr, &byte);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::board::Board;
    use crate::config::Config;
    use pollux_machine::Replayable;

    fn machine() -> RiscvMachine {
        let config = Config { ram_bytes: 1 << 20, harts: 1, devices: Vec::new(), rtc_base_ns: 0, ..Config::default() };
        RiscvMachine::assemble(&config, Board::new(&config))
    }

    fn write(m: &mut RiscvMachine, page: u64, value: u64) {
        m.ram.write_u64(GuestAddr(RAM_BASE + page * PAGE_BYTES), value).expect("write to guest RAM");
    }

    #[test]
    fn prehashing_does_not_change_digest() {
        let mut without_prehash = machine();
        let mut with_prehash = machine();
        for round in 0..20_u64 {
            for m in [&mut without_prehash, &mut with_prehash] {
                for i in 0..40 {
                    write(m, (i * 7 + round) % 50 + round, i);
                }
            }
            // Leave some pages hashed and some pending, then write to both kinds and to new pages.
            with_prehash.prepare_digest(round as usize);
            for m in [&mut without_prehash, &mut with_prehash] {
                for i in 0..30 {
                    write(m, (i * 11 + round) % 60 + round, i + 1);
                }
            }
            with_prehash.prepare_digest(5);
            assert_eq!(without_prehash.digest(), with_prehash.digest(), "round {round}");
        }
    }

    #[test]
    fn digest_can_be_prepared_in_batches() {
        let mut m = machine();
        for page in 0..10 {
            write(&mut m, page, 1);
        }
        assert!(!m.prepare_digest(4));
        assert_eq!(m.digester.changed.len(), 4);
        assert!(!m.prepare_digest(4));
        assert!(m.prepare_digest(4));
        write(&mut m, 3, 2);
        assert!(!m.prepare_digest(1));
        assert!(m.prepare_digest(1));
        assert_eq!(m.digest().changed.len(), 10);
        assert_eq!(m.digest().changed.len(), 0, "no page changed since the previous digest");
    }
}
