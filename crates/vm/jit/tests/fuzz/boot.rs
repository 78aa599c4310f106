//! Builds the guest image: reset code, trap handlers, page tables and initial registers.
//!
//! The handlers skip faulting instructions, restart at a random code address after a jump to an invalid one, toggle
//! bits in `mstatus`, `satp` or PMP on `ecall`, and rearm the timer. They clobber t4 to t6 and rely on no register
//! contents.

use super::asm::{Code, PendingJump};
use super::layout::*;
use super::program::{SATP_REGISTERS, base_address};
use super::rng::Rng;
use pollux_isa::{Opcode as Op, csr};

const T4: u8 = 29;
const T5: u8 = 30;
const T6: u8 = 31;

/// The privilege mode in which the program starts. Traps may change it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrivilegeMode {
    Machine,
    Supervisor,
    User,
}

/// The CSRs that the reset code sets, in this order.
const RESET_CSRS: [u16; 13] = [
    csr::MTVEC,
    csr::STVEC,
    csr::PMPADDR0,
    csr::PMPADDR0 + 1,
    csr::PMPCFG0,
    csr::MCOUNTEREN,
    csr::SCOUNTEREN,
    csr::MENVCFG,
    csr::MEDELEG,
    csr::MIDELEG,
    csr::MIE,
    csr::SATP,
    csr::MSTATUS,
];
/// Offset of the CSRs in a hart's initial state, after its 32 integer and 32 floating-point registers.
const CSRS_OFFSET: u64 = 0x200;
const PC_OFFSET: u64 = CSRS_OFFSET + 8 * RESET_CSRS.len() as u64;
const MACHINE_HANDLER: u64 = RESET + 0x400;

/// The CSRs, return instruction and toggle masks that one mode's trap handler uses.
struct TrapCsrs {
    cause: u16,
    pc: u16,
    status: u16,
    cycle: u16,
    return_op: Op,
    toggle_masks_addr: u64,
}

const MACHINE_CSRS: TrapCsrs = TrapCsrs {
    cause: csr::MCAUSE,
    pc: csr::MEPC,
    status: csr::MSTATUS,
    cycle: csr::MCYCLE,
    return_op: Op::Mret,
    toggle_masks_addr: TOGGLE_MASKS,
};
const SUPERVISOR_CSRS: TrapCsrs = TrapCsrs {
    cause: csr::SCAUSE,
    pc: csr::SEPC,
    status: csr::SSTATUS,
    cycle: csr::CYCLE,
    return_op: Op::Sret,
    toggle_masks_addr: TOGGLE_MASKS + 64,
};

/// Builds the image with `code` in the code pages. `starts` are the instruction offsets in `code`. With `avoid_traps`,
/// pages have the permissions that the program needs.
pub fn build_image(rng: &mut Rng, privilege: PrivilegeMode, avoid_traps: bool, code: &[u8], starts: &[u64]) -> Vec<u8> {
    let mut image = vec![0; IMAGE_BYTES as usize];
    put(&mut image, RESET, &to_bytes(&reset_code()));
    put(&mut image, MACHINE_HANDLER, &to_bytes(&trap_handler(rng, &MACHINE_CSRS, MACHINE_HANDLER)));
    put(&mut image, SUPERVISOR_HANDLER, &to_bytes(&trap_handler(rng, &SUPERVISOR_CSRS, SUPERVISOR_HANDLER)));
    put(&mut image, CODE, code);
    for at in (DATA..DATA + DATA_PAGES * PAGE).step_by(8) {
        put64(&mut image, at, interesting_value(rng));
    }
    fill_data_tables(rng, privilege, &mut image);
    for space in 0..2 {
        build_page_tables(rng, privilege, avoid_traps, &mut image, space);
    }
    let satps = [0, 1].map(|space| satp(space, rng.percent(30)));
    let pmp = random_pmp(rng);
    for hart in 0..4 {
        initial_registers(rng, privilege, &mut image, hart, starts, satps, pmp);
    }
    for index in 0..RESTART_ADDRESS_COUNT {
        put64(&mut image, RESTART_ADDRESSES + 8 * index, random_code_address(rng, privilege, starts));
    }
    // Masks for the status bits FS, SUM, MXR, MPRV, MPP, SPP, SPIE and MPIE.
    let status_masks = [0x2000, 0x4000, 0x6000, 0x4_0000, 0x8_0000, 0xc_0000, 0x2_0000, 0x1800, 0x800, 0x100, 0xa0];
    for index in 0..16 {
        put64(&mut image, TOGGLE_MASKS + 8 * index, rng.pick(&status_masks));
    }
    put64(&mut image, TOGGLE_MASKS + 128, satps[0] ^ satps[1]);
    let other_pmp = random_pmp(rng);
    put64(&mut image, TOGGLE_MASKS + 136, pmp.0 ^ other_pmp.0);
    put64(&mut image, TOGGLE_MASKS + 144, pmp.1 ^ other_pmp.1);
    image
}

/// Returns random `pmpcfg0` and `pmpaddr0` values. Entry 0 covers a small region or is off, and entry 1
/// covers all memory.
fn random_pmp(rng: &mut Rng) -> (u64, u64) {
    let permissions = rng.pick(&[0, 1, 3, 3, 4, 5, 7]);
    let region = rng.pick(&[
        CODE,
        DATA,
        DATA,
        DATA,
        leaf_table(0),
        leaf_table(1),
        TABLES,
        TABLES + PAGE,
        SV48_ROOTS,
        UPPER_HALF_TABLE,
    ]);
    let page = if region == DATA { DATA + rng.below(DATA_PAGES) * PAGE } else { region };
    // Cover both whole pages and parts of pages.
    let (match_mode, addr) = match rng.below(6) {
        0 | 1 => (0, 0),
        2 => (0x10, page + 8 * rng.below(512)),
        3 => (0x18, (page + 8 * rng.below(512)) | 0x1c),
        4 => (0x18, page | (0x7ffc >> rng.below(2))),
        _ => (0x18, page | 0x7fc),
    };
    (0x1f00 | if match_mode == 0 { 0 } else { match_mode | permissions }, addr >> 2)
}

fn put(image: &mut [u8], at: u64, bytes: &[u8]) {
    let at = (at - RESET) as usize;
    image[at..at + bytes.len()].copy_from_slice(bytes);
}

fn put64(image: &mut [u8], at: u64, value: u64) {
    put(image, at, &value.to_le_bytes());
}

fn to_bytes(code: &Code) -> Vec<u8> {
    code.words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// Builds reset code that loads a hart's CSRs and registers and enters the program with `mret`.
fn reset_code() -> Code {
    let mut code = Code::new(RESET);
    code.csrr(T4, csr::MHARTID);
    code.emit(Op::Slli, T5, T4, 0, 3);
    code.emit(Op::Lui, T6, 0, 0, 0x2004);
    code.emit(Op::Add, T6, T6, T5, 0);
    // mtimecmp = 1.
    code.addi(T5, 0, 1);
    code.emit(Op::Sd, 0, T6, T5, 0);
    code.emit(Op::Slli, T4, T4, 0, INITIAL_STATE_BYTES.trailing_zeros() as i32);
    code.load_address(T6, INITIAL_STATE);
    code.emit(Op::Add, T6, T6, T4, 0);
    for (index, csr_number) in (0..).zip(RESET_CSRS) {
        code.emit(Op::Ld, T5, T6, 0, CSRS_OFFSET as i32 + 8 * index);
        code.csrw(csr_number, T5);
    }
    code.emit(Op::Ld, T5, T6, 0, PC_OFFSET as i32);
    code.csrw(csr::MEPC, T5);
    for f in 0..32 {
        code.emit(Op::Fld, f, T6, 0, 0x100 + 8 * i32::from(f));
    }
    for x in 1..32 {
        code.emit(Op::Ld, x, T6, 0, 8 * i32::from(x));
    }
    code.emit(Op::Mret, 0, 0, 0, 0);
    assert!(code.words.len() < 0x100);
    code
}

fn trap_handler(rng: &mut Rng, csrs: &TrapCsrs, base: u64) -> Code {
    let mut code = Code::new(base);
    let is_machine = csrs.return_op == Op::Mret;
    code.csrr(T6, csrs.cause);
    let interrupt = code.branch(Op::Blt, T6, 0);
    let fetch_fault_jumps: Vec<PendingJump> = [1, 12]
        .iter()
        .map(|&cause| {
            code.addi(T5, 0, cause);
            code.branch(Op::Beq, T6, T5)
        })
        .collect();
    code.addi(T5, T6, -8);
    code.emit(Op::Sltiu, T5, T5, 0, 4);
    let not_ecall = code.branch(Op::Beq, T5, 0);
    emit_csr_toggle(&mut code, csrs);
    code.bind(not_ecall);
    code.csrr(T5, csrs.pc);
    code.addi(T5, T5, rng.pick(&[2, 4, 4]));
    code.csrw(csrs.pc, T5);
    code.emit(csrs.return_op, 0, 0, 0, 0);
    code.bind(interrupt);
    if is_machine {
        rearm_machine_timer(&mut code, rng);
    }
    code.csrr(T5, csr::TIME);
    code.addi(T5, T5, rng.between(1, 40) as i32);
    code.csrw(csr::STIMECMP, T5);
    code.emit(Op::Csrrci, 0, 2, 0, i32::from(if is_machine { csr::MIP } else { csr::SIP }));
    // Occasionally restart elsewhere, in case the program is stuck in a loop.
    code.csrr(T5, csrs.cycle);
    code.emit(Op::Andi, T5, T5, 0, 0x30);
    let stuck = code.branch(Op::Beq, T5, 0);
    code.emit(csrs.return_op, 0, 0, 0, 0);
    for jump in fetch_fault_jumps {
        code.bind(jump);
    }
    code.bind(stuck);
    code.csrr(T5, csrs.cycle);
    code.emit(Op::Slli, T5, T5, 0, 3);
    code.emit(Op::Andi, T5, T5, 0, 8 * (RESTART_ADDRESS_COUNT as i32 - 1));
    code.load_address(T4, RESTART_ADDRESSES);
    code.emit(Op::Add, T4, T4, T5, 0);
    code.emit(Op::Ld, T5, T4, 0, 0);
    code.csrw(csrs.pc, T5);
    code.emit(csrs.return_op, 0, 0, 0, 0);
    assert!(code.words.len() < 0x100);
    code
}

/// Emits code that toggles CSR bits selected by the cycle counter.
fn emit_csr_toggle(code: &mut Code, csrs: &TrapCsrs) {
    code.csrr(T6, csrs.cycle);
    code.emit(Op::Andi, T5, T6, 0, 0x38);
    code.load_address(T4, csrs.toggle_masks_addr);
    code.emit(Op::Add, T4, T4, T5, 0);
    code.emit(Op::Ld, T5, T4, 0, 0);
    code.csrr(T4, csrs.status);
    code.emit(Op::Xor, T5, T5, T4, 0);
    code.csrw(csrs.status, T5);
    code.emit(Op::Andi, T6, T6, 0, 3);
    let keep_satp = code.branch(Op::Bne, T6, 0);
    code.load_address(T4, TOGGLE_MASKS + 128);
    code.emit(Op::Ld, T5, T4, 0, 0);
    code.csrr(T4, csr::SATP);
    code.emit(Op::Xor, T5, T5, T4, 0);
    code.csrw(csr::SATP, T5);
    code.bind(keep_satp);
    if csrs.return_op == Op::Mret {
        let registers = [csr::PMPCFG0, csr::PMPADDR0];
        code.csrr(T6, csrs.cycle);
        code.emit(Op::Andi, T6, T6, 0, 12);
        let keep_pmp = code.branch(Op::Bne, T6, 0);
        code.load_address(T4, TOGGLE_MASKS + 136);
        for (offset, csr_number) in (0..).step_by(8).zip(registers) {
            code.emit(Op::Ld, T5, T4, 0, offset);
            code.csrr(T6, csr_number);
            code.emit(Op::Xor, T5, T5, T6, 0);
            code.csrw(csr_number, T5);
        }
        code.bind(keep_pmp);
    }
}

/// Emits code that clears the hart's software interrupt and sets a new `mtimecmp`.
fn rearm_machine_timer(code: &mut Code, rng: &mut Rng) {
    code.csrr(T5, csr::MHARTID);
    code.emit(Op::Slli, T4, T5, 0, 2);
    code.emit(Op::Lui, T6, 0, 0, 0x2000);
    code.emit(Op::Add, T4, T4, T6, 0);
    code.emit(Op::Sw, 0, T4, 0, 0);
    code.emit(Op::Slli, T4, T5, 0, 3);
    code.emit(Op::Lui, T6, 0, 0, 0x2004);
    code.emit(Op::Add, T4, T4, T6, 0);
    code.csrr(T5, csr::TIME);
    // At the initial clock rate, a timer tick is ten instructions.
    let ticks = rng.pick(&[7, 13, 37, 90, 211, 400]);
    code.addi(T5, T5, ticks + rng.between(0, 5) as i32);
    code.emit(Op::Sd, 0, T4, T5, 0);
}

/// Builds the page tables of one address space. They map the code and data pages twice in 4 KiB pages, and RAM as a
/// megapage and a gigapage.
fn build_page_tables(rng: &mut Rng, privilege: PrivilegeMode, avoid_traps: bool, image: &mut [u8], space: u64) {
    let root = TABLES + space * TABLE_SET_BYTES;
    let pointer = |to: u64| to >> 12 << 10 | 1;
    put64(image, root + 8 * (WINDOW_BASE >> 30), pointer(root + PAGE));
    // All permissions except U, so that the handlers are always mapped.
    put64(image, root + 8 * (RESET >> 30), RESET >> 12 << 10 | 0xef);
    // Both address spaces usually share one table for the upper half, as in a real kernel.
    let is_shared = rng.percent(85);
    put64(image, UPPER_HALF_TABLE, RESET >> 12 << 10 | 0xef);
    let superpage = RESET >> 12 << 10 | rng.pick(&[0x2f, 0xef]);
    put64(
        image,
        root + 8 * (UPPER_HALF_BASE >> 30 & 511),
        if is_shared { pointer(UPPER_HALF_TABLE) } else { superpage },
    );
    put64(image, root + PAGE, pointer(root + 2 * PAGE));
    // The extra level for Sv48.
    let top = SV48_ROOTS + space * PAGE;
    put64(image, top, pointer(root));
    put64(image, top + 8 * 511, pointer(if is_shared { UPPER_HALF_SV48_TABLE } else { root }));
    put64(image, UPPER_HALF_SV48_TABLE + 8 * (UPPER_HALF_BASE >> 30 & 511), pointer(UPPER_HALF_TABLE));
    let user = if privilege == PrivilegeMode::User { 0x10 } else { 0 };
    put64(image, root + PAGE + 8, RESET >> 12 << 10 | 0xcf | user);
    let code_and_data_tables = (0..CODE_PAGES).map(|page| CODE + page * PAGE).chain(DATA_TABLES);
    for (index, page) in ((CODE_AS_TABLE_BASE - WINDOW_BASE) / MEGAPAGE_BYTES..).zip(code_and_data_tables) {
        put64(image, root + PAGE + 8 * index, pointer(page));
    }
    put64(image, root + 8 * (DATA_AS_TABLE_BASE >> 30), pointer(DATA_MIDDLE_TABLE));
    let leaf = leaf_table(space);
    let permissions = PteProbabilities::new(rng, privilege, avoid_traps);
    let mut pages: Vec<u64> = (0..WINDOW_PAGES).collect();
    if space == 1 || rng.percent(50) {
        shuffle(rng, &mut pages[..CODE_PAGES as usize]);
    }
    shuffle(rng, &mut pages[CODE_PAGES as usize..]);
    for page in 0..WINDOW_PAGES {
        let shuffled_page = pages[page as usize];
        put64(image, leaf + 8 * page, permissions.entry(rng, CODE + shuffled_page * PAGE));
        let alias_page = if page < CODE_PAGES { page ^ 1 } else { rng.below(WINDOW_PAGES) };
        put64(image, leaf + 8 * (ALIAS_PTE_INDEX + page), permissions.entry(rng, CODE + alias_page * PAGE));
    }
    for other in 0..2 {
        put64(image, leaf + 8 * (LEAF_TABLE_PTE_INDEX + other), leaf_table(other) >> 12 << 10 | 0xc7 | user);
    }
    for (index, device) in (0..).zip(DEVICES) {
        put64(image, leaf + 8 * (DEVICE_PTE_INDEX + index), device >> 12 << 10 | 0xc7 | user);
    }
}

/// Fills the data pages that also serve as page tables, about half of each with entries.
fn fill_data_tables(rng: &mut Rng, privilege: PrivilegeMode, image: &mut [u8]) {
    let table = |page: u64| page >> 12 << 10 | 1;
    for index in 0..512 {
        for page in DATA_TABLES {
            if rng.percent(50) {
                put64(image, page + 8 * index, random_leaf_pte(rng, privilege));
            }
        }
        let next = rng.pick(&[DATA_TABLES[0], DATA_TABLES[1], leaf_table(0), CODE, CODE + PAGE]);
        let large = RESET >> 12 << 10 | rng.pick(&[0x0f, 0xcf, 0xdf, 0x1f]);
        let entry = if rng.percent(70) { table(next) } else { large };
        if index < 8 || rng.percent(20) {
            put64(image, DATA_MIDDLE_TABLE + 8 * index, entry);
        }
    }
}

/// Returns a leaf entry with random permissions for a code, data or table page.
pub fn random_leaf_pte(rng: &mut Rng, privilege: PrivilegeMode) -> u64 {
    let page = match rng.below(10) {
        0..3 => CODE + rng.below(CODE_PAGES) * PAGE,
        3..9 => DATA + rng.below(DATA_PAGES) * PAGE,
        _ => leaf_table(rng.below(2)),
    };
    let user = if privilege == PrivilegeMode::User { 0x10 } else { 0 };
    let permissions = rng.pick(&[0xc7, 0xcf, 0x07, 0x0f, 0x47, 0x43, 0x03, 0x4b, 0x49, 0x09, 0x17, 0xd7, 0x01, 0]);
    page >> 12 << 10 | permissions | user
}

fn shuffle(rng: &mut Rng, pages: &mut [u64]) {
    for last in (1..pages.len()).rev() {
        pages.swap(last, rng.below(last as u64 + 1) as usize);
    }
}

/// Probability in percent of each leaf entry bit, V to D.
struct PteProbabilities([u64; 8]);

impl PteProbabilities {
    fn new(rng: &mut Rng, privilege: PrivilegeMode, avoid_traps: bool) -> Self {
        if avoid_traps {
            return Self([100, 100, 97, 40, if privilege == PrivilegeMode::User { 100 } else { 0 }, 20, 95, 95]);
        }
        let user = if privilege == PrivilegeMode::User { 93 } else { rng.pick(&[5, 50, 50]) };
        Self([97, rng.pick(&[97, 97, 60]), rng.pick(&[90, 90, 60]), 40, user, 20, 90, 75])
    }

    /// Returns a leaf entry for `physical`. Code pages are usually executable.
    fn entry(&self, rng: &mut Rng, physical: u64) -> u64 {
        let mut probabilities = self.0;
        if physical < DATA {
            probabilities[3] = 97;
            probabilities[4] = if self.0[4] == 50 { 5 } else { self.0[4] };
        }
        (0..)
            .zip(probabilities)
            .fold(physical >> 12 << 10, |entry, (bit, percent)| entry | u64::from(rng.percent(percent)) << bit)
    }
}

/// Returns a random code address.
fn random_code_address(rng: &mut Rng, privilege: PrivilegeMode, starts: &[u64]) -> u64 {
    let translated = [WINDOW_BASE, WINDOW_BASE, WINDOW_BASE + ALIAS_PTE_INDEX * PAGE, MEGAPAGE_BASE + (CODE - RESET)];
    let identity_percent = match privilege {
        PrivilegeMode::Machine => 90,
        PrivilegeMode::Supervisor => 25,
        PrivilegeMode::User => 5,
    };
    let window = if rng.percent(identity_percent) { CODE } else { rng.pick(&translated) };
    let is_high = privilege == PrivilegeMode::Supervisor && window == CODE && rng.percent(50);
    (if is_high { upper_half_alias(window) } else { window }) + rng.pick(starts)
}

fn initial_registers(
    rng: &mut Rng,
    privilege: PrivilegeMode,
    image: &mut [u8],
    hart: u64,
    starts: &[u64],
    satps: [u64; 2],
    pmp: (u64, u64),
) {
    let at = INITIAL_STATE + hart * INITIAL_STATE_BYTES;
    for x in 1..32 {
        let value = if rng.percent(30) { base_address(rng, privilege) } else { interesting_value(rng) };
        put64(image, at + 8 * x, value);
    }
    for &x in &super::program::BASE_REGISTERS {
        put64(image, at + 8 * u64::from(x), base_address(rng, privilege));
    }
    for (satp, &x) in satps.into_iter().zip(&SATP_REGISTERS) {
        put64(image, at + 8 * u64::from(x), satp);
    }
    for f in 0..32 {
        put64(image, at + 0x100 + 8 * f, interesting_value(rng));
    }
    let (mode, interrupts) = match privilege {
        PrivilegeMode::Machine => (3, 0x80 * rng.below(2)),
        PrivilegeMode::Supervisor => (1, 0x80 | 0x22),
        PrivilegeMode::User => (0, 0x80 | 0x22),
    };
    let fs = if rng.percent(80) { 3 } else { rng.below(4) };
    // FS must be on while the registers are loaded.
    let status = mode << 11 | interrupts | fs.max(1) << 13 | rng.below(4) << 18;
    let random_mask = rng.next() & 0xb3ff;
    let delegated = rng.pick(&[0, 0xb3ff, 0xb3ff, random_mask]);
    let enabled_interrupts = rng.pick(&[0x88, 0xaa]);
    let csr_values = [
        MACHINE_HANDLER,
        if rng.percent(60) { upper_half_alias(SUPERVISOR_HANDLER) } else { SUPERVISOR_HANDLER },
        pmp.1,
        u64::MAX,
        pmp.0,
        7,
        rng.pick(&[7, 7, 2]),
        1 << 63 | 0xf0,
        if privilege == PrivilegeMode::Machine { 0 } else { delegated },
        rng.pick(&[0, 0x222]),
        enabled_interrupts,
        if privilege == PrivilegeMode::Machine && rng.percent(70) { 0 } else { rng.pick(&satps) },
        status,
    ];
    for (index, value) in (0..).zip(csr_values) {
        put64(image, at + CSRS_OFFSET + 8 * index, value);
    }
    let window = if privilege == PrivilegeMode::Machine { CODE } else { WINDOW_BASE };
    put64(image, at + PC_OFFSET, window + rng.pick(starts));
}

/// Special doubles: zeros, the smallest subnormal, ones, the maximum, infinities and NaNs.
const DOUBLES: [u64; 12] = [
    0,
    0,
    1 << 63,
    1 << 63,
    1,
    0x3ff0_0000_0000_0000,
    0xbff0_0000_0000_0000,
    0x7fef_ffff_ffff_ffff,
    0x7ff0_0000_0000_0000,
    0xfff0_0000_0000_0000,
    0x7ff8_0000_0000_0000,
    0x7ff4_0000_0000_0001,
];

/// Returns a value that is interesting as an integer, a single or a double.
fn interesting_value(rng: &mut Rng) -> u64 {
    let single = |rng: &mut Rng| {
        let special = [
            0,
            0,
            0x8000_0000,
            0x8000_0000,
            1,
            0x7f_ffff,
            0x80_0000,
            0x3f80_0000,
            0xbf80_0000,
            0x4f00_0000,
            0x5f00_0000,
            0x7f7f_ffff,
            0x7f80_0000,
            0xff80_0000,
            0x7fc0_0000,
            0x7fa0_0000,
            0xffc0_1234,
            0x3fc0_0000,
        ];
        let random_value = rng.next() as u32 & 0x83ff_ffff | 0x3c00_0000;
        u64::from(if rng.percent(50) { rng.pick(&special) } else { random_value })
    };
    match rng.below(10) {
        0 => rng.next(),
        1 => rng.below(64),
        2 => rng.between(-40, 40) as u64,
        3 => 1 << rng.below(64),
        4 => (rng.next() as i64 >> rng.below(64)) as u64,
        5..7 => u64::from(u32::MAX) << 32 | single(rng),
        7 if rng.percent(30) => single(rng),
        7 => rng.pick(&DOUBLES),
        8 => f64::from(f32::from_bits(single(rng) as u32)).to_bits(),
        _ => rng.next() & 0x800f_ffff_ffff_ffff | (0x3f0 + rng.below(32)) << 52,
    }
}
