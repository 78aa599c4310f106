//! Tests address spaces that share their upper half. Compares a machine with warm caches to one whose caches
//! are dropped before every step, under random edits of page tables, `satp` (Sv39, Sv48) and PMP.

use super::asm::r::*;
use super::asm::*;
use super::{machine, prng, put, x};
use crate::computer::Computer;
use crate::hart::Mode;
use crate::mmu::walk::pte;
use crate::ram::{PAGE, RAM_BASE};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use pollux_isa::csr::SATP;
use pollux_machine::Machine;
use pollux_types::GuestAddr;

/// Two root tables, two middle tables and two leaf tables, followed by data.
const TABLES: u64 = RAM_BASE + 0x10_0000;
const ROOTS: u64 = TABLES;
const MIDDLES: u64 = TABLES + 0x2000;
const LEAVES: u64 = TABLES + 0x4000;
const DATA: u64 = TABLES + 0x6000;
const TRAPS: u64 = RAM_BASE + 0x30_0000;
const TABLE_PAGES: u64 = 8;

/// Entries of a root that the test edits: one of the lower half, three of the upper one.
const ROOT_SLOTS: [u64; 4] = [1, 256, 257, 511];

const LOAD: u64 = RAM_BASE;
const STORE: u64 = RAM_BASE + 4;
const SWITCH: u64 = RAM_BASE + 8;

fn entry(physical: u64, bits: u64) -> u64 {
    physical >> 2 | bits
}

struct Random(prng::Xorshift);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0.below(end)
    }

    fn pick(&mut self, from: &[u64]) -> u64 {
        from[self.below(from.len() as u64) as usize]
    }

    fn virtual_address(&mut self) -> u64 {
        let slot = self.pick(&ROOT_SLOTS);
        let addr = slot << 30 | self.below(2) << 21 | self.below(2) << 12 | self.below(4) << 3;
        if self.below(6) == 0 {
            let deep = self.pick(&[0, 1, 256, 511]) << 39 | addr;
            return ((deep << 16) as i64 >> 16) as u64;
        }
        ((addr << 25) as i64 >> 25) as u64
    }

    /// Returns a random (address, config) for PMP entry 0 that covers part of the tables or is off.
    fn protection(&mut self) -> (u64, u64) {
        let page = TABLES + self.below(TABLE_PAGES) * PAGE as u64;
        let sizes = [0x7fc, 0x3fc, 0xbfc, 0x1c];
        let addr = page | self.pick(&sizes);
        (addr >> 2, self.pick(&[0, 0, 0x18, 0x19, 0x1b]))
    }

    /// Returns the address of a random entry and a value to write there.
    fn edit(&mut self) -> (u64, u64) {
        let flags = [pte::R, pte::R | pte::W, pte::R | pte::W | pte::A, pte::R | pte::W | pte::A | pte::D];
        let leaf = pte::V | self.pick(&flags);
        let which = self.below(2) * PAGE as u64;
        let (at, pointer, superpage) = match self.below(4) {
            0 | 1 => (ROOTS + which + 8 * self.pick(&ROOT_SLOTS), MIDDLES, RAM_BASE),
            2 => (MIDDLES + which + 8 * self.below(2), LEAVES, RAM_BASE),
            _ => (LEAVES + which + 8 * self.below(2), DATA, DATA),
        };
        let value = match self.below(6) {
            0 => 0,
            1 => pte::R,
            2 => entry(superpage, leaf),
            _ if pointer == DATA => entry(DATA + self.below(2) * PAGE as u64, leaf),
            _ => entry(pointer + self.below(2) * PAGE as u64, pte::V),
        };
        (at, value)
    }
}

fn start() -> Computer {
    let mut m = machine(1, &[ld(A0, 0, T0), sd(A1, 0, T0), csrrw(ZERO, SATP, A2)]);
    put(&mut m, TRAPS, &[jal(ZERO, 0)]);
    for root in [ROOTS, ROOTS + PAGE as u64] {
        // Identity-map RAM, so that code runs and can store to the tables.
        let identity = entry(RAM_BASE, pte::V | pte::R | pte::W | pte::X | pte::A | pte::D);
        m.ram.write_u64(GuestAddr(root + 16), identity).unwrap();
        // Under Sv48 the root also serves as its own next-level table.
        m.ram.write_u64(GuestAddr(root), entry(root, pte::V)).unwrap();
    }
    m.harts[0].pmp.set_addr(1, u64::MAX);
    m.harts[0].pmp.set_cfg(0, 0x1f00);
    m.harts[0].csrs.mtvec = TRAPS;
    m
}

/// One step in S-mode from `pc`.
fn step(m: &mut Computer, pc: u64, registers: &[(u32, u64)]) {
    let hart = &mut m.harts[0];
    (hart.mode, hart.pc) = (Mode::Supervisor, pc);
    registers.iter().for_each(|&(register, value)| hart.x[register as usize] = value);
    hart.refresh_contexts();
    let until = m.icount().after(1);
    m.run(until);
}

fn observed_state(m: &Computer) -> (u64, u64, u64, Vec<u8>) {
    let tables = m.ram.slice(GuestAddr(TABLES), TABLE_PAGES * PAGE as u64).unwrap();
    (x(m, A0), m.harts[0].pc, m.harts[0].csrs.mtval, tables.to_vec())
}

/// The `satp` values seen for each (epoch, context number).
type Spaces = BTreeMap<(u64, u64), BTreeSet<u64>>;

/// Records context assignments, to check the guarantee that translated code relies on
/// (`engine::layout::TLB_READ`).
#[derive(Default)]
struct ContextLog {
    lower: Spaces,
    upper: Spaces,
}

impl ContextLog {
    fn record(&mut self, m: &Computer) {
        let hart = &m.harts[0];
        if hart.mode != Mode::Supervisor {
            return;
        }
        let epoch = hart.tlb.epoch();
        for (spaces, tag) in [(&mut self.lower, hart.data.tags[0]), (&mut self.upper, hart.data.tags[1])] {
            spaces.entry((epoch, tag)).or_default().insert(hart.csrs.satp);
        }
    }

    /// Checks that each lower-half context belongs to one address space and is not another's upper-half
    /// context.
    fn check(&self, seed: u64) {
        for (number, satps) in &self.lower {
            assert_eq!(satps.len(), 1, "seed {seed}: context {number:x?} is shared by the lower halves of {satps:x?}");
            let upper = self.upper.get(number);
            assert!(
                upper.is_none_or(|upper| upper == satps),
                "seed {seed}: context {number:x?} is used by {satps:x?} and by the upper half of \
                 {upper:x?}"
            );
        }
    }
}

#[test]
fn shared_upper_half_is_invisible_to_guest() {
    for seed in 1..=60u64 {
        let mut random = Random(prng::Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        let (mut warm, mut cold) = (start(), start());
        let mut contexts = ContextLog::default();
        for iteration in 0..400 {
            let mode = 8 + random.below(6) / 5;
            let satp = mode << 60 | random.below(2) << 44 | (ROOTS + random.below(2) * PAGE as u64) >> 12;
            if random.below(40) == 0 {
                let (addr, cfg) = random.protection();
                for m in [&mut warm, &mut cold] {
                    let Computer { harts, ram, .. } = m;
                    harts[0].pmp.set_addr(0, addr);
                    harts[0].pmp.set_cfg(0, 0x1f00 | cfg);
                    harts[0].flush_translations(ram);
                }
            }
            let (pc, registers) = match random.below(10) {
                0 | 8 => (SWITCH, [(A2, satp), (T0, 0)]),
                1 => {
                    let (at, value) = random.edit();
                    (STORE, [(T0, at), (A1, value)])
                }
                2 | 3 => {
                    // Simulate a write by a device or another hart. Usually write both roots, so that they
                    // often stay equal.
                    let (at, value) = random.edit();
                    let twin = if at < MIDDLES && random.below(8) > 0 { at ^ PAGE as u64 } else { at };
                    for m in [&mut warm, &mut cold] {
                        m.ram.write_u64(GuestAddr(at), value).unwrap();
                        m.ram.write_u64(GuestAddr(twin), value).unwrap();
                    }
                    continue;
                }
                4 => (STORE, [(T0, random.virtual_address()), (A1, random.below(1 << 20) << 1)]),
                _ => (LOAD, [(T0, random.virtual_address()), (A1, 0)]),
            };
            cold.clear_caches();
            step(&mut warm, pc, &registers);
            step(&mut cold, pc, &registers);
            assert_eq!(
                observed_state(&warm),
                observed_state(&cold),
                "seed {seed}, iteration {iteration}, {pc:#x} with {registers:x?}"
            );
            contexts.record(&warm);
        }
        contexts.check(seed);
    }
}

#[test]
fn address_spaces_share_upper_half_context() {
    let mut m = start();
    for root in [ROOTS, ROOTS + PAGE as u64] {
        m.ram.write_u64(GuestAddr(root + 8 * 511), entry(MIDDLES, pte::V)).unwrap();
    }
    m.ram.write_u64(GuestAddr(MIDDLES), entry(LEAVES, pte::V)).unwrap();
    m.ram.write_u64(GuestAddr(LEAVES), entry(DATA, pte::V | pte::R)).unwrap();
    let addr = (511u64 << 30) | !0 << 39;
    step(&mut m, SWITCH, &[(A2, 8 << 60 | ROOTS >> 12)]);
    step(&mut m, LOAD, &[(T0, addr)]);
    let first = m.harts[0].data;
    step(&mut m, SWITCH, &[(A2, 8 << 60 | (ROOTS + PAGE as u64) >> 12)]);
    let second = m.harts[0].data;
    assert_eq!(first.tag(addr), second.tag(addr));
    assert_ne!(first.tag(0), second.tag(0));
    // After a write to its upper half, the second root no longer shares the context.
    m.ram.write_u64(GuestAddr(ROOTS + PAGE as u64 + 8 * 300), pte::R).unwrap();
    step(&mut m, LOAD, &[(T0, addr)]);
    assert_ne!(first.tag(addr), m.harts[0].data.tag(addr));
}
