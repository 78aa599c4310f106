//! Tests of the run loop: exact stops and interrupts, hart scheduling, and independence from caches and from where
//! execution pauses. A *step* is one attempted instruction.

use super::asm::r::*;
use super::asm::*;
use super::prng::Xorshift;
use super::{UNREACHABLE_ICOUNT, new_machine, register_value, run_steps};
use crate::hart::csr::{envcfg, irq, status};
use crate::hart::{Activity, trap::cause};
use crate::machine::RiscvMachine;
use crate::ram::RAM_BASE;
use pollux_machine::{Machine, Replayable, StopReason};
use pollux_types::{ClockRate, Icount, Input, VirtTime};

const STIMECMP: u16 = 0x14d;
const TIME: u16 = 0xc01;

/// Creates a machine whose harts increment a shared counter with `amoadd` and `lr`/`sc`, store to private
/// memory, pause occasionally and take timer interrupts. The handler is at +0x100.
fn busy_machine(harts: u32) -> RiscvMachine {
    let mut program = std::vec![
        auipc(T0, 0x100),
        slli(T1, A0, 14),
        add(T1, T1, T0),
        // loop
        addi(S0, S0, 1),
        amoadd_d(A1, S0, T0),
        lr_d(A2, T0),
        addi(A2, A2, 1),
        sc_d(A3, A2, T0),
        add(S1, S1, A3),
        andi(A4, S0, 0x3f8),
        add(A4, A4, T1),
        sd(S0, 8, A4),
        csrrs(A5, TIME, ZERO),
        sd(A5, 16, A4),
        andi(A6, S0, 0x7f),
        bne(A6, ZERO, -48),
        0x0100_000f, // pause
        jal(ZERO, -56),
    ];
    program.resize(64, nop());
    program.extend([addi(A7, A7, 1), csrrs(A5, TIME, ZERO), addi(A5, A5, 17), csrrw(ZERO, STIMECMP, A5), mret()]);
    let mut m = new_machine(harts, &program);
    for hart in &mut m.harts {
        hart.csrs.mtvec = RAM_BASE + 0x100;
        hart.csrs.menvcfg = envcfg::STCE;
        hart.csrs.mie = irq::STI;
        hart.csrs.mstatus |= status::MIE;
        hart.csrs.stimecmp = 5 + hart.csrs.hart_id;
    }
    m
}

#[test]
fn split_run_with_cold_caches_matches_single_run() {
    for harts in [1, 2, 5] {
        let end = Icount(60_000);
        let mut single_run = busy_machine(harts);
        assert_eq!(single_run.run(end), StopReason::Limit);
        let expected = single_run.digest();
        assert!(single_run.harts[0].x[A7 as usize] > 10, "interrupts were taken");
        for seed in 1..4 {
            let mut split_run = busy_machine(harts);
            let mut rng = Xorshift(seed + 1);
            while split_run.icount() < end {
                let until = Icount(end.0.min(split_run.icount().0 + rng.below(700)));
                assert_eq!(split_run.run(until), StopReason::Limit);
                assert_eq!(split_run.icount(), until);
                match rng.below(4) {
                    0 => split_run.clear_caches(),
                    1 => _ = split_run.digest(),
                    _ => {}
                }
            }
            let digest = split_run.digest();
            assert_eq!(digest.harts, expected.harts, "{harts} harts, seed {seed}");
            assert_eq!((digest.ram, digest.devices), (expected.ram, expected.devices.clone()));
        }
    }
}

#[test]
fn restored_machine_matches_original() {
    let mut m = busy_machine(3);
    m.run(Icount(12_345));
    let mut restored = RiscvMachine::restore(&m.snapshot()).expect("restore the snapshot");
    assert_eq!(restored.icount(), m.icount());
    m.run(Icount(50_000));
    restored.run(Icount(50_000));
    let a = m.digest();
    let b = restored.digest();
    assert_eq!((a.harts, a.ram, a.devices), (b.harts, b.ram, b.devices));
}

#[test]
fn a_timer_interrupt_is_taken_at_the_exact_step() {
    // A step takes 10 ns and a timer tick 10 steps, so tick 7 begins at step 70.
    let mut m = new_machine(1, &[addi(A1, A1, 1), jal(ZERO, -4)]);
    let c = &mut m.harts[0].csrs;
    c.mtvec = RAM_BASE + 0x100;
    c.menvcfg = envcfg::STCE;
    c.mie = irq::STI;
    c.stimecmp = 7;
    c.mstatus |= status::MIE;
    super::write_program(&mut m, RAM_BASE + 0x100, &[csrrs(A2, 0xb00, ZERO), jal(ZERO, 0)]);
    m.run(Icount(70));
    assert_eq!(m.harts[0].csrs.mcause, 0, "the interrupt is not taken before step 70");
    m.run(Icount(71));
    assert_eq!(m.harts[0].csrs.mcause, cause::INTERRUPT | 5);
    assert_eq!(register_value(&m, A2), 70, "the handler's first instruction is step 70");
    assert_eq!(register_value(&m, A1), 35);
}

#[test]
fn minstret_counts_retired_and_mcycle_counts_attempted_instructions() {
    let program = [ecall(), nop(), csrrs(A0, 0xb02, ZERO), csrrs(A1, 0xb00, ZERO), jal(ZERO, 0)];
    let mut m = new_machine(1, &program);
    m.harts[0].csrs.mtvec = RAM_BASE + 4;
    run_steps(&mut m, 4);
    assert_eq!((register_value(&m, A0), register_value(&m, A1)), (1, 3));
}

#[test]
fn waiting_harts_idle_until_clock_advances() {
    let mut m = new_machine(2, &[wfi(), addi(A1, A1, 1), jal(ZERO, -8)]);
    for hart in &mut m.harts {
        hart.csrs.menvcfg = envcfg::STCE;
        hart.csrs.mie = irq::STI;
        hart.csrs.stimecmp = 1000;
    }
    m.harts[1].csrs.stimecmp = 900;
    let wake = VirtTime(90_000);
    assert_eq!(m.run(UNREACHABLE_ICOUNT), StopReason::Idle { wake: Some(wake) });
    assert_eq!((m.icount(), m.harts[0].activity), (Icount(2), Activity::Waiting));
    assert_eq!(m.run(Icount(0)), StopReason::Idle { wake: Some(wake) });
    m.apply(&Input::Clock { time: wake, rate: ClockRate::default() });
    assert_eq!(m.run(Icount(3)), StopReason::Limit);
    assert_eq!((m.harts[1].x[A1 as usize], m.harts[0].activity), (1, Activity::Waiting));
}

#[test]
fn machine_without_timer_idles_forever() {
    let mut m = new_machine(1, &[wfi()]);
    assert_eq!(m.run(UNREACHABLE_ICOUNT), StopReason::Idle { wake: None });
}

#[test]
fn faulting_fetch_counts_as_step() {
    let mut m = new_machine(1, &[jalr(ZERO, ZERO, 0)]);
    m.harts[0].csrs.mtvec = RAM_BASE + 0x100;
    run_steps(&mut m, 2);
    assert_eq!((m.harts[0].csrs.mcause, m.harts[0].csrs.mepc), (cause::FETCH_ACCESS, 0));
    assert_eq!(m.harts[0].pc, RAM_BASE + 0x100);
}

#[test]
fn digest_detects_and_locates_flipped_bit() {
    let mut m = busy_machine(1);
    m.run(Icount(1000));
    let before = m.digest();
    m.flip_ram_bit(pollux_types::GuestAddr(RAM_BASE + 0x5123), 3);
    let after = m.digest();
    assert_ne!(before.ram, after.ram);
    assert_eq!(after.changed.len(), 1);
    assert_eq!(after.changed[0].page, 0x80005);
    m.flip_ram_bit(pollux_types::GuestAddr(RAM_BASE + 0x5123), 3);
    assert_eq!(m.digest().ram, before.ram);
}

#[test]
fn a_store_conditional_fails_after_a_trap() {
    let program = [lr_d(A0, T0), ecall(), sc_d(A1, ZERO, T0), jal(ZERO, 0)];
    let mut m = new_machine(1, &program);
    m.harts[0].csrs.mtvec = RAM_BASE + 8;
    m.harts[0].x[T0 as usize] = RAM_BASE + 0x1000;
    run_steps(&mut m, 3);
    assert_eq!(register_value(&m, A1), 1);
}

#[test]
fn masked_timer_becomes_pending_at_exact_step() {
    // Counts polls of `mip` until STIP is set. No interrupt is enabled, so the timer does not limit the step
    // budget.
    let program = [addi(A1, A1, 1), csrrs(A2, 0x344, ZERO), beq(A2, ZERO, -8), jal(ZERO, 0)];
    let machine = || {
        let mut m = new_machine(1, &program);
        m.harts[0].csrs.menvcfg = envcfg::STCE;
        m.harts[0].csrs.stimecmp = 50;
        m
    };
    let mut single_run = machine();
    single_run.run(Icount(2000));
    let mut split_run = machine();
    for until in 0..2000 {
        split_run.run(Icount(until));
    }
    // Polls happen at steps 1, 4, 7 and so on. Tick 50 begins at step 500, and the first poll after that sees the
    // interrupt.
    assert_eq!((register_value(&single_run, A1), register_value(&split_run, A1)), (168, 168));
}

#[test]
fn accessed_bit_update_invalidates_decoded_code() {
    // Use a leaf entry as an instruction, so that setting its accessed bit modifies code.
    let mut m = new_machine(1, &[jal(ZERO, 0)]);
    let root = RAM_BASE + 0x10_0000;
    let target = RAM_BASE + 0x20_0000;
    let entry = |physical: u64, bits: u64| physical >> 2 | bits;
    m.ram.write_u64(pollux_types::GuestAddr(root + 16), entry(0x8000_0000, 0xcf)).unwrap();
    // Entry 1 maps virtual 0x4000_0000 to a readable gigapage at 0x8000_0000, with A clear. As an instruction, its
    // value 0x2000_0003 is `lb x0`.
    m.ram.write_u64(pollux_types::GuestAddr(root + 8), entry(0x8000_0000, 0x03)).unwrap();
    super::write_program(&mut m, root + 0x800, &[jal(ZERO, 8 - 0x800), jal(ZERO, 0)]);
    super::write_program(&mut m, target, &[lbu(A0, 0, T0), jal(ZERO, 0)]);
    let hart = &mut m.harts[0];
    hart.mode = crate::hart::Mode::Supervisor;
    hart.csrs.satp = 8 << 60 | root >> 12;
    hart.csrs.mtvec = RAM_BASE;
    hart.x[T0 as usize] = 0x4000_0000;
    hart.pc = root + 0x800;
    hart.refresh_contexts();
    // Execute the entry's low half as `lb zero, 512(zero)`. The load faults, but the decoded instruction is cached.
    run_steps(&mut m, 2);
    let cached = m.code.page(m.harts[0].tlb.fetch[m.harts[0].fetches.slot(root)].code_page).unwrap()[4]
        .load(core::sync::atomic::Ordering::Relaxed);
    assert_ne!(cached, 0);
    let hart = &mut m.harts[0];
    hart.mode = crate::hart::Mode::Supervisor;
    hart.pc = target;
    hart.refresh_contexts();
    run_steps(&mut m, 1);
    let index = m.harts[0].tlb.fetch[m.harts[0].fetches.slot(root)].code_page;
    let slot = m.code.page(index).unwrap()[4].load(core::sync::atomic::Ordering::Relaxed);
    assert_eq!(slot, 0, "the walk changed the entry, so its decoded instruction is stale");
}

#[test]
fn pause_yields_only_with_several_harts() {
    const PAUSE: u32 = 0x0100_000f;
    for harts in [1, 2] {
        let mut m = new_machine(harts, &[PAUSE, nop(), nop()]);
        super::run_steps(&mut m, 1);
        assert_eq!(m.quantum_left == 0, harts == 2, "{harts} harts");
    }
}
