//! Tests address spaces that share the TLB context (address space tag) of their upper half. Compares a machine with
//! warm caches to one whose caches are dropped before every instruction, under random edits of page tables, `satp`
//! (Sv39, Sv48) and PMP.

use super::asm::r::*;
use super::asm::*;
use super::{new_machine, prng, register_value, write_program};
use crate::hart::Mode;
use crate::machine::RiscvMachine;
use crate::mmu::walk::pte;
use crate::ram::{PAGE, RAM_BASE};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use pollux_isa::csr::SATP;
use pollux_machine::Machine;
use pollux_types::GuestAddr;

/// Two root tables, two middle tables and two leaf tables, followed by data.
const TABLES: u64 = RAM_BASE + 0x10_0000;
const ROOT_TABLES: u64 = TABLES;
const MIDDLE_TABLES: u64 = TABLES + 0x2000;
const LEAF_TABLES: u64 = TABLES + 0x4000;
const DATA: u64 = TABLES + 0x6000;
const TRAP_HANDLER: u64 = RAM_BASE + 0x30_0000;
const TABLE_PAGES: u64 = 8;

/// Root table indices that the test edits: one in the lower half, three in the upper half.
const ROOT_SLOTS: [u64; 4] = [1, 256, 257, 511];

const LOAD_PC: u64 = RAM_BASE;
const STORE_PC: u64 = RAM_BASE + 4;
const SWITCH_SATP_PC: u64 = RAM_BASE + 8;

fn make_pte(physical: u64, bits: u64) -> u64 {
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
            let sv48_address = self.pick(&[0, 1, 256, 511]) << 39 | addr;
            return ((sv48_address << 16) as i64 >> 16) as u64;
        }
        ((addr << 25) as i64 >> 25) as u64
    }

    /// Returns a random (address, config) for PMP entry 0 that covers part of the tables or is off.
    fn pmp_entry(&mut self) -> (u64, u64) {
        let page = TABLES + self.below(TABLE_PAGES) * PAGE as u64;
        let sizes = [0x7fc, 0x3fc, 0xbfc, 0x1c];
        let addr = page | self.pick(&sizes);
        (addr >> 2, self.pick(&[0, 0, 0x18, 0x19, 0x1b]))
    }

    /// Returns the address of a random entry and a value to write there.
    fn pte_edit(&mut self) -> (u64, u64) {
        let flags = [pte::R, pte::R | pte::W, pte::R | pte::W | pte::A, pte::R | pte::W | pte::A | pte::D];
        let leaf = pte::V | self.pick(&flags);
        let table_offset = self.below(2) * PAGE as u64;
        let (at, pointer, superpage) = match self.below(4) {
            0 | 1 => (ROOT_TABLES + table_offset + 8 * self.pick(&ROOT_SLOTS), MIDDLE_TABLES, RAM_BASE),
            2 => (MIDDLE_TABLES + table_offset + 8 * self.below(2), LEAF_TABLES, RAM_BASE),
            _ => (LEAF_TABLES + table_offset + 8 * self.below(2), DATA, DATA),
        };
        let value = match self.below(6) {
            0 => 0,
            1 => pte::R,
            2 => make_pte(superpage, leaf),
            _ if pointer == DATA => make_pte(DATA + self.below(2) * PAGE as u64, leaf),
            _ => make_pte(pointer + self.below(2) * PAGE as u64, pte::V),
        };
        (at, value)
    }
}

fn paged_machine() -> RiscvMachine {
    let mut m = new_machine(1, &[ld(A0, 0, T0), sd(A1, 0, T0), csrrw(ZERO, SATP, A2)]);
    write_program(&mut m, TRAP_HANDLER, &[jal(ZERO, 0)]);
    for root in [ROOT_TABLES, ROOT_TABLES + PAGE as u64] {
        // Identity-map RAM, so that code runs and can store to the tables.
        let identity = make_pte(RAM_BASE, pte::V | pte::R | pte::W | pte::X | pte::A | pte::D);
        m.ram.write_u64(GuestAddr(root + 16), identity).unwrap();
        // Under Sv48 the root also serves as its own next-level table.
        m.ram.write_u64(GuestAddr(root), make_pte(root, pte::V)).unwrap();
    }
    m.harts[0].pmp.set_addr(1, u64::MAX);
    m.harts[0].pmp.set_cfg(0, 0x1f00);
    m.harts[0].csrs.mtvec = TRAP_HANDLER;
    m
}

/// Executes the instruction at `pc` in S-mode, after setting `registers`.
fn step(m: &mut RiscvMachine, pc: u64, registers: &[(u32, u64)]) {
    let hart = &mut m.harts[0];
    hart.mode = Mode::Supervisor;
    hart.pc = pc;
    for &(register, value) in registers.iter() {
        hart.x[register as usize] = value;
    }
    hart.refresh_contexts();
    let until = m.icount().after(1);
    m.run(until);
}

fn observed_state(m: &RiscvMachine) -> (u64, u64, u64, Vec<u8>) {
    let tables = m.ram.slice(GuestAddr(TABLES), TABLE_PAGES * PAGE as u64).unwrap();
    (register_value(m, A0), m.harts[0].pc, m.harts[0].csrs.mtval, tables.to_vec())
}

/// The `satp` values seen for each (TLB epoch, context number). The epoch changes when context numbers are reassigned.
type SatpsByContext = BTreeMap<(u64, u64), BTreeSet<u64>>;

/// Records context assignments, to check the guarantee that translated code relies on
/// (`engine::layout::TLB_READ`).
#[derive(Default)]
struct ContextLog {
    lower: SatpsByContext,
    upper: SatpsByContext,
}

impl ContextLog {
    fn record(&mut self, m: &RiscvMachine) {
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
        let mut warm = paged_machine();
        let mut cold = paged_machine();
        let mut contexts = ContextLog::default();
        for iteration in 0..400 {
            let mode = 8 + random.below(6) / 5;
            let satp = mode << 60 | random.below(2) << 44 | (ROOT_TABLES + random.below(2) * PAGE as u64) >> 12;
            if random.below(40) == 0 {
                let (addr, cfg) = random.pmp_entry();
                for m in [&mut warm, &mut cold] {
                    let RiscvMachine { harts, ram, .. } = m;
                    harts[0].pmp.set_addr(0, addr);
                    harts[0].pmp.set_cfg(0, 0x1f00 | cfg);
                    harts[0].flush_translations(ram);
                }
            }
            let (pc, registers) = match random.below(10) {
                0 | 8 => (SWITCH_SATP_PC, [(A2, satp), (T0, 0)]),
                1 => {
                    let (at, value) = random.pte_edit();
                    (STORE_PC, [(T0, at), (A1, value)])
                }
                2 | 3 => {
                    // Simulate a write by a device or another hart. Usually write both roots, so that they
                    // often stay equal.
                    let (at, value) = random.pte_edit();
                    let mirrored_address =
                        if at < MIDDLE_TABLES && random.below(8) > 0 { at ^ PAGE as u64 } else { at };
                    for m in [&mut warm, &mut cold] {
                        m.ram.write_u64(GuestAddr(at), value).unwrap();
                        m.ram.write_u64(GuestAddr(mirrored_address), value).unwrap();
                    }
                    continue;
                }
                4 => (STORE_PC, [(T0, random.virtual_address()), (A1, random.below(1 << 20) << 1)]),
                _ => (LOAD_PC, [(T0, random.virtual_address()), (A1, 0)]),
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
    let mut m = paged_machine();
    for root in [ROOT_TABLES, ROOT_TABLES + PAGE as u64] {
        m.ram.write_u64(GuestAddr(root + 8 * 511), make_pte(MIDDLE_TABLES, pte::V)).unwrap();
    }
    m.ram.write_u64(GuestAddr(MIDDLE_TABLES), make_pte(LEAF_TABLES, pte::V)).unwrap();
    m.ram.write_u64(GuestAddr(LEAF_TABLES), make_pte(DATA, pte::V | pte::R)).unwrap();
    let addr = (511u64 << 30) | !0 << 39;
    step(&mut m, SWITCH_SATP_PC, &[(A2, 8 << 60 | ROOT_TABLES >> 12)]);
    step(&mut m, LOAD_PC, &[(T0, addr)]);
    let first = m.harts[0].data;
    step(&mut m, SWITCH_SATP_PC, &[(A2, 8 << 60 | (ROOT_TABLES + PAGE as u64) >> 12)]);
    let second = m.harts[0].data;
    assert_eq!(first.tag(addr), second.tag(addr));
    assert_ne!(first.tag(0), second.tag(0));
    // After a write to its upper half, the second root no longer shares the context.
    m.ram.write_u64(GuestAddr(ROOT_TABLES + PAGE as u64 + 8 * 300), pte::R).unwrap();
    step(&mut m, LOAD_PC, &[(T0, addr)]);
    assert_ne!(first.tag(addr), m.harts[0].data.tag(addr));
}
