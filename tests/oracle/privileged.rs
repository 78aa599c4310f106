//! Generates the privileged suite: CSRs, traps, delegation, interrupts, paging and PMP, from all three privilege modes.
//!
//! Every case starts from random CSRs, page tables and PMP entries, and mixes memory accesses with CSR accesses,
//! environment calls, returns and fences. Instructions are four bytes long, and control only goes forward. x8 to x15
//! hold addresses, x16 to x23 hold values, and fixed multi-instruction sequences use x28 to x31.
//!
//! See `normalize` and the comments below for behavior that is excluded because QEMU and Pollux may differ.

mod memory;

use memory::{DATA_PAGES, ROOT39, legalize_pmpcfg};

use crate::random::Random;
use crate::record::{
    Batch, CODE, Case, END, ENTRY, FCSR, FP_REGS, INSTRUCTION_LEN, MAX_LOGGED_TRAPS, PlacedInst, SUPERVISOR_HANDLER,
    TRAP_LIMIT,
};
use pollux_isa::csr::{self as number};
use pollux_isa::{Opcode, code};

const PAGE: u64 = 4096;
/// Bytes of a case: the record, four data pages, page tables.
pub(crate) const STRIDE: usize = 16 * 4096;
/// Offset in every data page of an instruction that returns to the code.
const RETURN_STUB_OFFSET: u64 = 0x800;
/// Maximum number of instructions.
const MAX_INSTRUCTIONS: usize = 24;

const MIE: u64 = 1 << 3;
const MPRV: u64 = 1 << 17;
/// The fixed values of UXL and SXL. QEMU accepts other values and then ignores them or misbehaves.
const XL: u64 = 0xa << 32;
const SUPERVISOR_INTERRUPTS: u64 = 0x222;

/// Exceptions that both machines can delegate. QEMU also accepts bit 11 (`ecall` from M-mode), without
/// effect, and bit 10 of an absent extension.
const MEDELEG: u64 = 0xb3ff;

/// STCE of `menvcfg`.
const STCE: u64 = 1 << 63;
/// Bits of `menvcfg` that both machines implement. QEMU also has bits of absent extensions.
const ENVCFG_MASK: u64 = STCE | PAGING_BITS | 0xf1;
/// ADUE and PBMTE of `menvcfg`. They stay fixed within a case, because QEMU does not flush its TLB when they
/// change.
const PAGING_BITS: u64 = 3 << 61;

/// The privilege mode that a case starts in, as in `mstatus.MPP`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    User = 0,
    Supervisor = 1,
    Machine = 3,
}

struct CaseGenerator<'a> {
    case: Case,
    random: &'a mut Random,
    mode: Mode,
    /// Base address of data accesses: the virtual address at which the data pages are mapped or, without paging, their
    /// physical address.
    data_base: u64,
    /// Whether the code leaves the CSRs for interrupts and trap handling unchanged.
    keeps_trap_state: bool,
    /// Whether `wfi` is guaranteed to return.
    may_emit_wfi: bool,
    /// Whether `satp` enables translation.
    paged: bool,
    /// Whether accesses may cross the end of a page.
    may_cross_pages: bool,
    /// Whether some pages map to nonexistent memory. Accesses then do not cross pages, because QEMU
    /// translates both pages first while Pollux goes page by page. As with PMP, AMOs are also excluded: QEMU
    /// treats them as loads first and ranks the load's access fault above the store's page fault.
    has_unbacked_pages: bool,
    /// Whether PMP restricts accesses.
    uses_pmp: bool,
    /// Whether `menvcfg.STCE` is set.
    has_sstc: bool,
    /// The bits of [`PAGING_BITS`] that are set.
    paging_bits: u64,
    /// The interrupt that is pending.
    pending_interrupt: u64,
    regs: [u64; 32],
}

/// Generates case `index` of `seed` for the given slot of a batch.
pub(crate) fn generate_case(seed: u64, index: usize, slot: usize) -> Case {
    let mut random = Random::for_case(!seed, index);
    let mode = random.pick(&[Mode::User, Mode::User, Mode::Supervisor, Mode::Supervisor, Mode::Machine]);
    let case = Case::new(Batch::record_address(slot, STRIDE), STRIDE);
    let keeps_trap_state = random.chance(50);
    let paged = random.chance(60);
    let has_unbacked_pages = random.chance(30);
    let may_cross_pages = !has_unbacked_pages && random.chance(50);
    let uses_pmp = random.chance(30);
    let has_sstc = random.chance(30);
    let data_base = 0;
    let may_wait = false;
    let pending = 0;
    let x = [0; 32];
    let mut generator = CaseGenerator {
        data_base,
        case,
        random: &mut random,
        mode,
        keeps_trap_state,
        may_emit_wfi: may_wait,
        paged,
        may_cross_pages,
        has_unbacked_pages,
        uses_pmp,
        has_sstc,
        paging_bits: 0,
        pending_interrupt: pending,
        regs: x,
    };
    generator.init_trap_state();
    generator.init_memory();
    generator.init_registers();
    let count = 2 + generator.random.below(8);
    while generator.case.code.len() < count {
        generator.emit_random();
    }
    generator.finish()
}

impl CaseGenerator<'_> {
    fn page_address(&self, index: u64) -> u64 {
        self.case.base + index * PAGE
    }

    /// Initializes `mstatus`, delegation, interrupts and the environment configuration.
    fn init_trap_state(&mut self) {
        let r = &mut *self.random;
        let fields = r.next() & (0x7e_0000 | 0x6000 | 0xa0 | 0x122) & !MPRV;
        let status = if r.chance(60) { fields & 0x0c_01a2 | 0x6000 } else { fields };
        // Never delegate fetch faults or the handler's own ecall: an unreachable supervisor handler would
        // trap forever.
        let mut medeleg = if r.chance(60) { r.next() & MEDELEG } else { 0 } & !(1 << 9 | 1 << 1 | 1);
        if !self.keeps_trap_state || r.chance(70) {
            medeleg &= !(1 << 12);
        }
        // A case ends with a breakpoint.
        if r.chance(85) {
            medeleg &= !(1 << 3);
        }
        // At most one interrupt is pending, because without AIA QEMU takes the lowest-numbered one regardless
        // of priority. With STCE, software cannot write STIP.
        let mip = if r.chance(25) { r.pick(&[2, 0x200, if self.has_sstc { 2 } else { 0x20 }]) } else { 0 };
        let mie = if r.chance(50) { r.next() & 0xaaa } else { 0 };
        let mideleg = r.next() & if r.chance(50) { 0xffff } else { 0 };
        let mut random_envcfg =
            || if r.chance(50) { 0xf1 } else { legalize_envcfg(r.next() & ENVCFG_MASK & !STCE & !PAGING_BITS) };
        let menvcfg = random_envcfg() | if self.has_sstc { STCE } else { 0 };
        let senvcfg = random_envcfg();
        self.paging_bits = if r.chance(60) { PAGING_BITS } else { r.next() & PAGING_BITS };
        let menvcfg = menvcfg | self.paging_bits;
        let counters = [r.next() & 7, r.next() & 7];
        let trap_csr_values = [r.integer(), r.integer() & !1, r.integer(), r.integer()];
        self.pending_interrupt = mip;
        self.may_emit_wfi = mip & mie != 0 && self.keeps_trap_state;
        let vectored = u64::from(self.random.chance(20));
        let case = &mut self.case;
        case.set_csr("mstatus", XL | status | (self.mode as u64) << 11);
        case.set_csr("medeleg", medeleg);
        case.set_csr("mip", mip);
        case.set_csr("mie", mie);
        case.set_csr("mideleg", mideleg & SUPERVISOR_INTERRUPTS);
        case.set_csr("menvcfg", menvcfg);
        case.set_csr("senvcfg", senvcfg);
        case.set_csr("mcounteren", counters[0]);
        case.set_csr("scounteren", counters[1]);
        case.set_csr("stvec", SUPERVISOR_HANDLER | vectored);
        for (name, value) in ["sscratch", "sepc", "scause", "stval"].into_iter().zip(trap_csr_values) {
            case.set_csr(name, value);
        }
    }

    fn init_registers(&mut self) {
        for r in 1..32 {
            self.regs[r] = self.random.integer();
        }
        for r in 8..16 {
            // Without translation, accesses must stay within the data pages.
            let pages = if self.paged { 16 } else { DATA_PAGES };
            let page = self.data_base.wrapping_add(self.random.next() % pages * PAGE);
            let offset = match self.random.below(8) {
                // Page-crossing, unaligned and aligned offsets.
                0 if self.may_cross_pages => PAGE - 1 - self.random.next() % 8,
                1 => self.random.next() % 0x700,
                _ => (self.random.next() % 0x700) & !7,
            };
            self.regs[r] = page.wrapping_add(offset);
            if self.random.chance(2) {
                self.regs[r] ^= 1 << (40 + self.random.below(23));
            }
        }
        self.regs[14] &= !63;
        self.regs[15] = self.regs[15] & !(PAGE - 1) | RETURN_STUB_OFFSET;
        // Avoid PMP locks, which last until reset.
        self.regs[30] = legalize_pmpcfg(self.regs[30]);
        // QEMU has interrupt bits of absent extensions.
        self.regs[17] &= 0xaaa;
        // Value for `satp`: any mode and ASID, but a valid root table.
        self.regs[18] = self.regs[18] & !0xfff_ffff_ffff | self.page_address(ROOT39) >> 12;
        self.regs[19] = legalize_envcfg(self.regs[19] & ENVCFG_MASK) & !PAGING_BITS | self.paging_bits;
        if self.pending_interrupt == 0x20 {
            // The effect of STCE on a software-set STIP is unspecified.
            self.regs[19] &= !STCE;
        }
        // QEMU keeps all 64 bits of `pmpaddr`.
        self.regs[20] &= (1 << 54) - 1;
        self.regs[21] &= !1;
        self.regs[23] &= MEDELEG;
        // QEMU keeps the hypervisor's bits.
        self.regs[22] = self.regs[22] & 0x888 | self.pending_interrupt;
        self.regs[28] = self.regs[28] & !MIE & !(3 << 11) & !(0xf << 32) | XL | self.random.pick(&[0, 1, 3]) << 11;
    }

    fn emit(&mut self, word: u32) {
        let at = self.case.code.len() * 4;
        self.case.code.push(PlacedInst { offset: at, word, len: 4, always_reached: true });
    }

    fn result_register(&mut self) -> u32 {
        self.random.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 24, 25, 26, 27])
    }

    /// Emits one random instruction or fixed sequence.
    fn emit_random(&mut self) {
        match self.random.below(24) {
            0..8 => self.emit_access(),
            8 => self.emit_data_page_call(),
            9..15 if !self.keeps_trap_state => self.emit_csr_access(),
            15 => self.emit_counter_read(),
            16 if !self.keeps_trap_state || self.mode == Mode::User => self.emit_trap_return(),
            17 => self.emit_illegal_instruction(),
            18 if self.mode == Mode::Machine => self.emit_mprv_access(),
            18 => self.emit(0x73),
            19 => self.emit(0x0010_0073),
            20 => self.emit_fence(),
            21 => {
                let rm = 7 << 12;
                let rd = self.random.next() as u32 & 31;
                self.emit(encode(Opcode::FaddD, rd, 1, 2) | rm);
            }
            // With PMP, QEMU checks only the first bytes of a block.
            22 if !self.uses_pmp => {
                let op = [Opcode::CboZero, Opcode::CboClean, Opcode::CboFlush, Opcode::CboInval];
                let op = self.random.pick(&op);
                self.emit(encode(op, 0, 14, 0));
            }
            _ if self.may_emit_wfi || (self.keeps_trap_state && self.mode == Mode::User) => self.emit(0x1050_0073),
            _ => self.emit_access(),
        }
    }

    fn emit_access(&mut self) {
        let rs1 = 8 + self.random.next() as u32 % 7;
        let atomic = self.regs[rs1 as usize].is_multiple_of(8) && !self.has_unbacked_pages && !self.uses_pmp;
        let op = self.random.pick(&[
            Opcode::Lb,
            Opcode::Lhu,
            Opcode::Lw,
            Opcode::Ld,
            Opcode::Ld,
            Opcode::Sb,
            Opcode::Sh,
            Opcode::Sw,
            Opcode::Sd,
            Opcode::Sd,
            Opcode::Fld,
            Opcode::Fsd,
            // Only aligned AMOs, because QEMU reports the wrong cause for others.
            if atomic { Opcode::AmoaddD } else { Opcode::Ld },
            if atomic { Opcode::AmoswapW } else { Opcode::Sd },
            Opcode::LrD,
        ]);
        let rd = self.result_register();
        let rs2 = 16 + self.random.next() as u32 % 8;
        let load = op as u8 <= code::Lhu || op == Opcode::Ld;
        let atomic = op as u8 >= code::LrW;
        self.emit(match op {
            Opcode::LrD | Opcode::Fld => encode(op, rd, rs1, 0),
            _ if load => encode(op, rd, rs1, 0),
            _ if atomic && op as u8 <= code::AmomaxuD => encode(op, rd, rs1, rs2),
            _ => encode(op, 0, rs1, rs2),
        });
    }

    /// Jumps to the return instruction in a data page.
    fn emit_data_page_call(&mut self) {
        self.emit(encode(Opcode::Jalr, 31, 15, 0));
    }

    /// Emits an M-mode access with MPRV set, which uses the privilege in MPP.
    fn emit_mprv_access(&mut self) {
        self.regs[29] = MPRV;
        self.emit(encode_csr(Opcode::Csrrs, 0, number::MSTATUS, 29));
        self.emit_access();
        self.emit(encode_csr(Opcode::Csrrc, 0, number::MSTATUS, 29));
    }

    /// Writes a CSR, reads it back, and restores it; or just reads one.
    fn emit_csr_access(&mut self) {
        let mut csr = random_csr(self.random, self.mode);
        // In QEMU, `stimecmp` affects STIP even if STCE is clear.
        if csr == number::STIMECMP && self.mode == Mode::Machine && !self.has_sstc {
            csr = number::SSCRATCH;
        }
        // After a trap, QEMU may have lost the bits of an illegal instruction.
        if matches!(csr, number::STVAL | number::MTVAL) && !self.case.code.is_empty() {
            csr = number::SEPC;
        }
        if self.random.chance(15) {
            // Also read CSRs that the mode cannot access, to test the trap.
            let any_csr = random_csr(self.random, Mode::Machine);
            let rd = self.result_register();
            let rd = if is_implementation_defined(any_csr) { 0 } else { rd };
            self.emit(encode_csr(Opcode::Csrrs, rd, any_csr, 0));
            return;
        }
        let source_register = match csr {
            number::PMPCFG0 | number::PMPCFG2 => 30,
            number::MEDELEG => 23,
            number::MIE | number::SIE | number::MIDELEG => 17,
            number::SATP => 18,
            number::MENVCFG | number::SENVCFG => 19,
            number::PMPADDR0..=number::PMPADDR15 => 20,
            number::STIMECMP => 0,
            number::MSTATUS | number::SSTATUS => 28,
            number::MIP | number::SIP => 22,
            // QEMU does not clear bit 0.
            number::MEPC | number::SEPC => 21,
            _ => 16,
        };
        let op = if source_register == 0 || source_register >= 17 {
            Opcode::Csrrw
        } else {
            self.random.pick(&[
                Opcode::Csrrw,
                Opcode::Csrrw,
                Opcode::Csrrs,
                Opcode::Csrrc,
                Opcode::Csrrwi,
                Opcode::Csrrsi,
                Opcode::Csrrci,
            ])
        };
        // The handler needs the CSR restored. The three instructions either all trap or all succeed.
        let old = self.random.pick(&[24, 25, 26, 27]);
        self.emit(encode_csr(op, old, csr, source_register));
        let rd = self.random.pick(&[1, 2, 3, 4, 5, 6, 7]);
        self.emit(encode_csr(Opcode::Csrrs, rd, csr, 0));
        self.emit(encode_csr(Opcode::Csrrw, 0, csr, old));
    }

    fn emit_counter_read(&mut self) {
        let csr = self.random.pick(&[number::CYCLE, number::TIME, number::INSTRET]);
        self.emit(encode_csr(Opcode::Csrrs, 0, csr, 0));
    }

    /// Emits `mret` or `sret` to the next instruction, in the mode that the status register selects.
    fn emit_trap_return(&mut self) {
        let machine = self.mode == Mode::Machine && self.random.chance(60);
        let (csr, op) = if machine { (number::MEPC, Opcode::Mret) } else { (number::SEPC, Opcode::Sret) };
        if self.mode == Mode::Machine {
            self.emit(encode_csr(Opcode::Csrrw, 0, number::MSTATUS, 28));
        }
        let after = self.case.code.len() as u64 * 4 + 8;
        self.regs[29] = self.case.base + CODE as u64 + after;
        self.emit(encode_csr(Opcode::Csrrw, 0, csr, 29));
        self.emit(encode(op, 0, 0, 0));
    }

    /// Emits an illegal instruction.
    fn emit_illegal_instruction(&mut self) {
        let op = self.random.pick(&[Opcode::Mret, Opcode::Sret, Opcode::Wfi]);
        let word = if self.mode == Mode::User && (op != Opcode::Wfi || self.keeps_trap_state) {
            encode(op, 0, 0, 0)
        } else {
            self.random.pick(&[0xffff_ffff, 0x0000_007f, 0xf000_0073, 0x8000_4033])
        };
        self.emit(word);
    }

    fn emit_fence(&mut self) {
        let word = self.random.pick(&[
            encode(Opcode::SfenceVma, 0, 0, 0),
            encode(Opcode::SfenceVma, 0, 8, 0),
            encode(Opcode::SfenceVma, 0, 9, 16),
            // Omit `sfence.w.inval` and `sfence.inval.ir`, which QEMU allows in U-mode.
            encode(Opcode::SinvalVma, 0, 8, 16),
            encode(Opcode::FenceI, 0, 0, 0),
            encode(Opcode::Fence, 0, 0, 0) | 0xff << 20,
        ]);
        self.emit(word);
    }

    fn finish(mut self) -> Case {
        assert!(self.case.code.len() < MAX_INSTRUCTIONS * 4, "the code exceeds its area");
        let end = self.case.code_base + 4 * self.case.code.len() as u64;
        self.emit(0x0010_0073);
        self.case.write_code(CODE);
        self.case.set(ENTRY, self.case.code_base);
        self.case.set(END, end);
        self.case.set(INSTRUCTION_LEN, 4);
        self.case.set(TRAP_LIMIT, MAX_LOGGED_TRAPS as u64);
        self.case.set(FCSR, 0);
        for r in 1..32 {
            self.case.set(8 * r, self.regs[r]);
            let float = self.random.float();
            self.case.set(FP_REGS + 8 * r, float);
        }
        self.case
    }
}

/// Removes the reserved CBIE encoding, which QEMU keeps, from a `menvcfg` or `senvcfg` value.
fn legalize_envcfg(config: u64) -> u64 {
    if config & 0x30 == 0x20 { config & !0x30 } else { config }
}

/// Encodes `op` with the given registers.
fn encode(op: Opcode, rd: u32, rs1: u32, rs2: u32) -> u32 {
    op.info().map_or(0, |info| info.value | rd << 7 | rs1 << 15 | rs2 << 20)
}

fn encode_csr(op: Opcode, rd: u32, csr: u16, rs1: u32) -> u32 {
    encode(op, rd, rs1, 0) | u32::from(csr) << 20
}

/// Returns whether the CSR's value depends on the implementation or on time.
fn is_implementation_defined(csr: u16) -> bool {
    matches!(csr, number::MVENDORID | number::MARCHID | number::MIMPID | number::MCYCLE | number::MINSTRET)
        || csr >> 8 == 0xc
}

/// Returns a random CSR that `mode` can access.
fn random_csr(random: &mut Random, mode: Mode) -> u16 {
    let user = [number::FFLAGS, number::FRM, number::FCSR];
    let supervisor = [
        number::SSTATUS,
        number::SIE,
        number::STVEC,
        number::SCOUNTEREN,
        number::SENVCFG,
        number::SSCRATCH,
        number::SEPC,
        number::SCAUSE,
        number::STVAL,
        number::SIP,
        number::SATP,
        number::STIMECMP,
    ];
    let machine = [
        number::MSTATUS,
        number::MISA,
        number::MEDELEG,
        number::MIDELEG,
        number::MIE,
        number::MTVEC,
        number::MCOUNTEREN,
        number::MENVCFG,
        number::MSCRATCH,
        number::MEPC,
        number::MCAUSE,
        number::MTVAL,
        number::MIP,
        number::PMPCFG0,
        number::PMPCFG2,
        number::PMPADDR0,
        number::PMPADDR0 + 7,
        number::PMPADDR15,
        number::MHARTID,
        number::MCONFIGPTR,
        number::MVENDORID,
    ];
    match (mode, random.below(10)) {
        (Mode::Machine, 0..6) => random.pick(&machine),
        (Mode::Machine | Mode::Supervisor, 0..9) => random.pick(&supervisor),
        _ => random.pick(&user),
    }
}
