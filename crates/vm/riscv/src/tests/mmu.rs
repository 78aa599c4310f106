//! Tests that edits to page tables and code take effect immediately despite the machine's caches.

use super::asm::r::*;
use super::asm::*;
use super::{new_machine, register_value, run_steps, write_program};
use crate::hart::Mode;
use crate::hart::csr::{envcfg, status};
use crate::hart::trap::cause;
use crate::machine::RiscvMachine;
use crate::mmu::walk::pte;
use crate::ram::RAM_BASE;
use pollux_types::GuestAddr;

/// Page tables at RAM + 1 MiB: root, then middle, then leaf table.
const ROOT_TABLE: u64 = RAM_BASE + 0x10_0000;
const MIDDLE_TABLE: u64 = ROOT_TABLE + 0x1000;
const LEAF_TABLE: u64 = ROOT_TABLE + 0x2000;
/// Two data pages.
const PAGE_A: u64 = RAM_BASE + 0x20_0000;
const PAGE_B: u64 = RAM_BASE + 0x20_1000;
const TRAP_HANDLER: u64 = RAM_BASE + 0x30_0000;
/// The virtual address that leaf entry 0 maps. Entry 1 maps the next page.
const VIRTUAL: u64 = 0x4000_0000;

const RWX: u64 = pte::V | pte::R | pte::W | pte::X;

fn make_pte(physical: u64, bits: u64) -> u64 {
    physical >> 2 | bits
}

/// Creates a machine in S-mode with Sv39. A gigapage identity-maps RAM, and the leaf entry `first_pte` maps `VIRTUAL`.
/// Traps go to an infinite loop at `TRAP_HANDLER` in M-mode. T0 holds `VIRTUAL`, and T1 the address of leaf entry 0.
fn paged_machine(program: &[u32], first_pte: u64) -> RiscvMachine {
    let mut m = new_machine(1, program);
    write_program(&mut m, TRAP_HANDLER, &[jal(ZERO, 0)]);
    m.ram.write_u64(GuestAddr(ROOT_TABLE + 16), make_pte(0x8000_0000, RWX | pte::A | pte::D)).unwrap();
    m.ram.write_u64(GuestAddr(ROOT_TABLE + 8), make_pte(MIDDLE_TABLE, pte::V)).unwrap();
    m.ram.write_u64(GuestAddr(MIDDLE_TABLE), make_pte(LEAF_TABLE, pte::V)).unwrap();
    m.ram.write_u64(GuestAddr(LEAF_TABLE), first_pte).unwrap();
    m.ram.write_u64(GuestAddr(PAGE_A), 0xaaaa).unwrap();
    m.ram.write_u64(GuestAddr(PAGE_B), 0xbbbb).unwrap();
    let hart = &mut m.harts[0];
    hart.mode = Mode::Supervisor;
    hart.csrs.satp = 8 << 60 | ROOT_TABLE >> 12;
    hart.csrs.mtvec = TRAP_HANDLER;
    hart.x[T0 as usize] = VIRTUAL;
    hart.x[T1 as usize] = LEAF_TABLE;
    hart.refresh_contexts();
    m
}

fn read_leaf_pte(m: &RiscvMachine, index: u64) -> u64 {
    m.ram.read_u64(GuestAddr(LEAF_TABLE + 8 * index)).unwrap()
}

#[track_caller]
fn assert_trap(m: &RiscvMachine, cause: u64, tval: u64) {
    let c = &m.harts[0].csrs;
    assert_eq!((c.mcause, c.mtval, m.harts[0].mode), (cause, tval, Mode::Machine));
}

#[test]
fn page_table_edit_needs_no_fence() {
    let program = [ld(A0, 0, T0), sd(A2, 0, T1), ld(A1, 0, T0)];
    let mut m = paged_machine(&program, make_pte(PAGE_A, pte::V | pte::R));
    m.harts[0].x[A2 as usize] = make_pte(PAGE_B, pte::V | pte::R);
    run_steps(&mut m, 3);
    assert_eq!((register_value(&m, A0), register_value(&m, A1)), (0xaaaa, 0xbbbb));
}

#[test]
fn valid_bit_changes_take_effect() {
    let program = [ld(A0, 0, T0), sd(ZERO, 0, T1), ld(A1, 0, T0)];
    let mut m = paged_machine(&program, make_pte(PAGE_A, pte::V | pte::R));
    run_steps(&mut m, 3);
    assert_trap(&m, cause::LOAD_PAGE, VIRTUAL);
    m.ram.write_u64(GuestAddr(LEAF_TABLE), make_pte(PAGE_B, pte::V | pte::R)).unwrap();
    m.harts[0].mode = Mode::Supervisor;
    m.harts[0].pc = RAM_BASE + 8;
    m.harts[0].refresh_contexts();
    run_steps(&mut m, 1);
    assert_eq!(register_value(&m, A1), 0xbbbb);
}

#[test]
fn dma_to_upper_level_entry_takes_effect() {
    let program = [ld(A0, 0, T0), ld(A1, 0, T0)];
    let mut m = paged_machine(&program, make_pte(PAGE_A, pte::V | pte::R));
    run_steps(&mut m, 1);
    m.ram.write_u64(GuestAddr(ROOT_TABLE + 0x3000), make_pte(PAGE_B, pte::V | pte::R)).unwrap();
    m.ram.write_u64(GuestAddr(MIDDLE_TABLE), make_pte(ROOT_TABLE + 0x3000, pte::V)).unwrap();
    run_steps(&mut m, 1);
    assert_eq!((register_value(&m, A0), register_value(&m, A1)), (0xaaaa, 0xbbbb));
}

#[test]
fn the_walk_sets_accessed_then_dirty() {
    let program = [ld(A0, 0, T0), sd(A0, 8, T0)];
    let mut m = paged_machine(&program, make_pte(PAGE_A, pte::V | pte::R | pte::W));
    run_steps(&mut m, 1);
    assert_eq!(read_leaf_pte(&m, 0) & (pte::A | pte::D), pte::A);
    run_steps(&mut m, 1);
    assert_eq!(read_leaf_pte(&m, 0) & (pte::A | pte::D), pte::A | pte::D);
}

#[test]
fn without_adue_a_walk_faults_where_a_bit_is_missing() {
    let mut m = paged_machine(&[ld(A0, 0, T0), sd(A0, 8, T0)], make_pte(PAGE_A, pte::V | pte::R | pte::W | pte::A));
    m.harts[0].csrs.menvcfg = envcfg::PBMTE;
    run_steps(&mut m, 1);
    assert_eq!(m.harts[0].x[A0 as usize], 0xaaaa);
    run_steps(&mut m, 1);
    assert_trap(&m, 15, VIRTUAL + 8);
    assert_eq!(read_leaf_pte(&m, 0) & pte::D, 0);
    let mut m = paged_machine(&[ld(A0, 0, T0)], make_pte(PAGE_A, pte::V | pte::R));
    m.harts[0].csrs.menvcfg = 0;
    run_steps(&mut m, 1);
    assert_trap(&m, 13, VIRTUAL);
}

#[test]
fn napot_entry_maps_its_own_4k_page() {
    let bits = pte::V | pte::R | pte::A | pte::N;
    let napot_base = PAGE_B & !0xffff;
    let mut m = paged_machine(&[ld(A0, 0, T0)], make_pte(napot_base | 0x8000, bits));
    let page_index = PAGE_B >> 12 & 15;
    m.ram.write_u64(GuestAddr(LEAF_TABLE + 8 * page_index), make_pte(napot_base | 0x8000, bits)).unwrap();
    m.harts[0].x[T0 as usize] = VIRTUAL + (page_index << 12);
    run_steps(&mut m, 1);
    assert_eq!(m.harts[0].x[A0 as usize], 0xbbbb);
    let mut m = paged_machine(&[ld(A0, 0, T0)], make_pte(napot_base | 0x4000, bits));
    run_steps(&mut m, 1);
    assert_trap(&m, 13, VIRTUAL);
}

#[test]
fn pbmt_is_ignored_if_enabled_and_faults_otherwise() {
    let bits = pte::V | pte::R | pte::A;
    for (memory_type, menvcfg, is_allowed) in
        [(1, envcfg::PBMTE, true), (2, envcfg::PBMTE, true), (3, envcfg::PBMTE, false), (1, 0, false)]
    {
        let mut m = paged_machine(&[ld(A0, 0, T0)], make_pte(PAGE_A, bits) | memory_type << 61);
        m.harts[0].csrs.menvcfg = menvcfg;
        run_steps(&mut m, 1);
        assert_eq!(m.harts[0].x[A0 as usize] == 0xaaaa, is_allowed, "type {memory_type} under {menvcfg:#x}");
        if !is_allowed {
            assert_trap(&m, 13, VIRTUAL);
        }
    }
}

#[test]
fn an_accessed_bit_that_software_clears_is_set_again() {
    let clean = make_pte(PAGE_A, pte::V | pte::R);
    let program = [ld(A0, 0, T0), sd(A2, 0, T1), ld(A0, 0, T0)];
    let mut m = paged_machine(&program, clean);
    m.harts[0].x[A2 as usize] = clean;
    run_steps(&mut m, 2);
    assert_eq!(read_leaf_pte(&m, 0) & pte::A, 0);
    run_steps(&mut m, 1);
    assert_eq!(read_leaf_pte(&m, 0) & pte::A, pte::A);
}

#[test]
fn permissions_follow_sum_mxr_and_the_user_bit() {
    let user = make_pte(PAGE_A, pte::V | pte::R | pte::U);
    let mut m = paged_machine(&[ld(A0, 0, T0)], user);
    run_steps(&mut m, 1);
    assert_trap(&m, cause::LOAD_PAGE, VIRTUAL);
    let mut m = paged_machine(&[ld(A0, 0, T0)], user);
    m.harts[0].csrs.mstatus |= status::SUM;
    run_steps(&mut m, 1);
    assert_eq!(register_value(&m, A0), 0xaaaa);
    let execute_only = make_pte(PAGE_A, pte::V | pte::X);
    let mut m = paged_machine(&[ld(A0, 0, T0)], execute_only);
    run_steps(&mut m, 1);
    assert_trap(&m, cause::LOAD_PAGE, VIRTUAL);
    let mut m = paged_machine(&[ld(A0, 0, T0)], execute_only);
    m.harts[0].csrs.mstatus |= status::MXR;
    run_steps(&mut m, 1);
    assert_eq!(register_value(&m, A0), 0xaaaa);
}

#[test]
fn toggling_sum_affects_cached_translations() {
    let sum = status::SUM;
    let program = [csrrs(ZERO, 0x100, A2), ld(A0, 0, T0), csrrc(ZERO, 0x100, A2), ld(A1, 0, T0)];
    let mut m = paged_machine(&program, make_pte(PAGE_A, pte::V | pte::R | pte::U));
    m.harts[0].x[A2 as usize] = sum;
    run_steps(&mut m, 3);
    assert_eq!(register_value(&m, A0), 0xaaaa);
    run_steps(&mut m, 1);
    assert_trap(&m, cause::LOAD_PAGE, VIRTUAL);
}

#[test]
fn faulting_cross_page_store_writes_nothing() {
    let mut m = paged_machine(&[sd(A2, -4, T2)], make_pte(PAGE_A, pte::V | pte::R | pte::W));
    m.harts[0].x[T2 as usize] = VIRTUAL + 0x1000;
    m.harts[0].x[A2 as usize] = u64::MAX;
    run_steps(&mut m, 1);
    assert_trap(&m, cause::STORE_PAGE, VIRTUAL + 0x1000);
    assert_eq!(m.ram.read_u64(GuestAddr(PAGE_A + 0xff8)).unwrap(), 0);
    m.ram.write_u64(GuestAddr(LEAF_TABLE + 8), make_pte(PAGE_B, pte::V | pte::R | pte::W)).unwrap();
    m.harts[0].mode = Mode::Supervisor;
    m.harts[0].pc = RAM_BASE;
    m.harts[0].refresh_contexts();
    run_steps(&mut m, 1);
    assert_eq!(m.ram.read_u32(GuestAddr(PAGE_A + 0xffc)).unwrap(), u32::MAX);
    assert_eq!(m.ram.read_u64(GuestAddr(PAGE_B)).unwrap(), 0xffff_ffff);
}

#[test]
fn superpages_must_be_aligned_and_addresses_canonical() {
    let mut m = paged_machine(&[ld(A0, 0, T0)], 0);
    m.ram.write_u64(GuestAddr(MIDDLE_TABLE), make_pte(PAGE_B, pte::V | pte::R)).unwrap();
    run_steps(&mut m, 1);
    assert_trap(&m, cause::LOAD_PAGE, VIRTUAL);
    let mut m = paged_machine(&[ld(A0, 0, T0)], 0);
    m.harts[0].x[T0 as usize] = 0x80_4000_0000;
    run_steps(&mut m, 1);
    assert_trap(&m, cause::LOAD_PAGE, 0x80_4000_0000);
}

#[test]
fn an_instruction_across_two_pages_faults_at_its_second_half() {
    let mut m = paged_machine(&[], make_pte(PAGE_A, pte::V | pte::X));
    m.ram.write_u16(GuestAddr(PAGE_A + 0xffe), addi(A0, ZERO, 7) as u16).unwrap();
    m.ram.write_u16(GuestAddr(PAGE_B), (addi(A0, ZERO, 7) >> 16) as u16).unwrap();
    m.harts[0].pc = VIRTUAL + 0xffe;
    run_steps(&mut m, 1);
    assert_trap(&m, cause::FETCH_PAGE, VIRTUAL + 0x1000);
    assert_eq!(m.harts[0].csrs.mepc, VIRTUAL + 0xffe);
    m.ram.write_u64(GuestAddr(LEAF_TABLE + 8), make_pte(PAGE_B, pte::V | pte::X)).unwrap();
    m.harts[0].mode = Mode::Supervisor;
    m.harts[0].pc = VIRTUAL + 0xffe;
    m.harts[0].refresh_contexts();
    run_steps(&mut m, 1);
    assert_eq!((register_value(&m, A0), m.harts[0].pc), (7, VIRTUAL + 0x1002));
}

#[test]
fn self_modifying_code_needs_no_fence() {
    // In the second iteration, the store overwrites a later instruction that the first iteration executed and cached.
    let program = [
        addi(A1, ZERO, 0),
        sw(A2, 12, T2),
        nop(),
        addi(A1, A1, 1), // becomes addi a1, a1, 100
        addi(A0, A0, 1),
        jal(ZERO, -16),
    ];
    let mut m = new_machine(1, &program);
    m.harts[0].x[T2 as usize] = RAM_BASE + 0x1000;
    m.harts[0].x[A2 as usize] = u64::from(addi(A1, A1, 100));
    run_steps(&mut m, 6);
    assert_eq!(register_value(&m, A1), 1);
    m.harts[0].x[T2 as usize] = RAM_BASE;
    run_steps(&mut m, 3);
    assert_eq!(register_value(&m, A1), 101);
}

#[test]
fn overwriting_second_half_of_instruction_takes_effect() {
    let program = [addi(A1, A1, 1), jal(ZERO, -4)];
    let mut m = new_machine(1, &program);
    run_steps(&mut m, 2);
    m.ram.write_u16(GuestAddr(RAM_BASE + 2), (addi(A1, A1, 64) >> 16) as u16).unwrap();
    run_steps(&mut m, 1);
    assert_eq!(register_value(&m, A1), 65);
}

#[test]
fn sv48_translates_with_four_levels() {
    let mut m = paged_machine(&[ld(A0, 0, T0)], make_pte(PAGE_A, pte::V | pte::R));
    let top = ROOT_TABLE + 0x4000;
    m.ram.write_u64(GuestAddr(top), make_pte(ROOT_TABLE, pte::V)).unwrap();
    m.harts[0].csrs.satp = 9 << 60 | top >> 12;
    m.harts[0].refresh_contexts();
    run_steps(&mut m, 1);
    assert_eq!(register_value(&m, A0), 0xaaaa);
}

#[test]
fn translations_survive_context_wraparound() {
    // Use more address spaces than the TLB has context numbers (address space tags), and map VIRTUAL to alternating
    // pages.
    let mut m = paged_machine(&[ld(A0, 0, T0), jal(ZERO, -4)], 0);
    for round in 0..1500u64 {
        let page = if round % 2 == 0 { PAGE_A } else { PAGE_B };
        m.ram.write_u64(GuestAddr(LEAF_TABLE), make_pte(page, pte::V | pte::R)).unwrap();
        m.harts[0].csrs.satp = 8 << 60 | (round & 0xffff) << 44 | ROOT_TABLE >> 12;
        m.harts[0].refresh_contexts();
        run_steps(&mut m, 2);
        assert_eq!(register_value(&m, A0), if round % 2 == 0 { 0xaaaa } else { 0xbbbb });
    }
}
