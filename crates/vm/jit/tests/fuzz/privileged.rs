//! Generates privileged code: CSR accesses, trap returns, fences, page table edits and self-modifying code.
//!
//! The `tangled` module generates page-crossing instructions, and pages that are both code and page tables.

use super::boot::PrivilegeMode;
use super::layout::*;
use super::program::{ProgramBuilder, SATP_REGISTERS};
use super::rng::Rng;
use pollux_isa::{Opcode as Op, csr};

impl ProgramBuilder<'_> {
    /// Emits a random CSR instruction.
    pub(super) fn emit_csr_access(&mut self) {
        const COMMON: [u16; 9] = [
            csr::FFLAGS,
            csr::FFLAGS,
            csr::FRM,
            csr::FCSR,
            csr::CYCLE,
            csr::TIME,
            csr::INSTRET,
            csr::SSCRATCH,
            csr::SSTATUS,
        ];
        const RARE: [u16; 16] = [
            csr::MINSTRET,
            csr::MCYCLE,
            csr::SIP,
            csr::SIE,
            csr::MIP,
            csr::SEPC,
            csr::SCAUSE,
            csr::STVAL,
            csr::SATP,
            csr::SCOUNTEREN,
            csr::MSCRATCH,
            csr::MEPC,
            csr::MSTATUS,
            csr::SENVCFG,
            csr::MHARTID,
            csr::MCOUNTEREN,
        ];
        let common = self.rng.percent(85);
        let number = if common { self.rng.pick(&COMMON) } else { self.rng.pick(&RARE) };
        let rd = self.free_register();
        let source = self.rng.below(32) as u8;
        let csr_number = i32::from(number);
        match self.rng.below(10) {
            3 if common => self.emit(Op::Csrrwi, rd, source, 0, csr_number),
            4 if common => self.emit(Op::Csrrci, rd, source, 0, csr_number),
            5 if common => self.emit(Op::Csrrsi, rd, source & 7, 0, csr_number),
            6 if number <= csr::FCSR => self.emit(Op::Csrrw, rd, source, 0, csr_number),
            7 if matches!(number, csr::SSCRATCH | csr::SEPC | csr::SCAUSE | csr::STVAL) => {
                self.emit(Op::Csrrw, rd, source, 0, csr_number);
            }
            8 if number == csr::SATP => {
                let satp_register = self.rng.pick(&SATP_REGISTERS);
                self.emit(Op::Csrrw, rd, satp_register, 0, csr_number);
            }
            _ => self.emit(Op::Csrrs, rd, 0, 0, csr_number),
        }
        // Soon restore round to nearest, so that most arithmetic runs on the host.
        if matches!(number, csr::FRM | csr::FCSR) && self.rng.percent(80) {
            for _ in 0..self.rng.below(4) {
                self.float();
            }
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(csr::FRM));
        }
    }

    /// Emits code that sets or clears FS, SUM, MXR, MPRV or bits of MPP in the status register, or that switches
    /// `satp`.
    pub(super) fn emit_status_change(&mut self) {
        let register = self.free_register();
        if register == 0 || self.rng.percent(15) {
            let satp_register = self.rng.pick(&SATP_REGISTERS);
            return self.emit(Op::Csrrw, 0, satp_register, 0, i32::from(csr::SATP));
        }
        let is_machine = self.privilege == PrivilegeMode::Machine;
        let upper_bits = self.rng.pick(&[2, 4, 6, 6, 6, 0x40, 0x80, 0x20, 1, 0x700]);
        let sets = self.rng.percent(if upper_bits == 6 { 75 } else { 50 }) && upper_bits != 0x700;
        let number = if is_machine { csr::MSTATUS } else { csr::SSTATUS };
        self.emit(Op::Lui, register, 0, 0, upper_bits);
        self.emit(if sets { Op::Csrrs } else { Op::Csrrc }, 0, register, 0, i32::from(number));
    }

    pub(super) fn emit_system_instruction(&mut self) {
        let base = self.pick_base();
        match self.rng.below(12) {
            0 => self.emit(Op::Ecall, 0, 0, 0, 0),
            1 => self.emit(Op::Ebreak, 0, 0, 0, 0),
            2 => self.emit(Op::FenceI, 0, 0, 0, 0),
            3 => self.emit(Op::Fence, 0, 0, 0, 0xff),
            4 | 5 => self.emit_sfence_vma(base),
            6 => self.emit(Op::Pause, 0, 0, 0, 0),
            7 => self.emit(Op::CboZero, 0, base, 0, 0),
            8 => {
                let op = self.rng.pick(&[Op::CboClean, Op::CboFlush, Op::CboInval]);
                self.emit(op, 0, base, 0, 0);
            }
            9 => self.emit(return_op(self.privilege), 0, 0, 0, 0),
            10 if self.rng.percent(30) => self.emit(Op::Wfi, 0, 0, 0, 0),
            _ => self.emit(Op::Ecall, 0, 0, 0, 0),
        }
    }

    /// Copies a few bytes of code over other code, nearby or in an adjacent page.
    pub(super) fn emit_code_copy(&mut self) {
        let address_register = self.free_register();
        let value = self.free_register();
        if address_register == 0 || value == 0 || address_register == value {
            return;
        }
        let page = self.rng.pick(&[0, 0, 0, 1, -1]);
        self.emit(Op::Auipc, address_register, 0, 0, page);
        let max_distance = self.rng.pick(&[24, 80, 400, 2040]);
        let from = 2 * self.rng.between(-max_distance / 2, max_distance / 2);
        let to = 2 * self.rng.between(-max_distance / 2, max_distance / 2);
        let (load, store) = self.rng.pick(&[(Op::Lh, Op::Sh), (Op::Lw, Op::Sw), (Op::Lw, Op::Sw), (Op::Ld, Op::Sd)]);
        self.emit(load, value, address_register, 0, from.clamp(-2048, 2047) as i32);
        self.emit(store, 0, address_register, value, to.clamp(-2048, 2047) as i32);
        if self.rng.percent(40) {
            self.emit(Op::FenceI, 0, 0, 0, 0);
        }
    }

    /// Toggles the permissions of a leaf entry, or swaps it with another.
    pub(super) fn emit_remap(&mut self) {
        let [table, first, second] = [self.free_register(), self.free_register(), self.free_register()];
        if table == 0 || first == 0 || second == 0 || table == first || table == second || first == second {
            return;
        }
        let space = self.rng.below(2);
        let use_virtual_address = self.privilege == PrivilegeMode::User || self.rng.percent(50);
        let address =
            if use_virtual_address { WINDOW_BASE + (LEAF_TABLE_PTE_INDEX + space) * PAGE } else { leaf_table(space) };
        let random_pte_offset = |rng: &mut Rng| {
            let page = if rng.percent(75) {
                rng.between(CODE_PAGES as i64, WINDOW_PAGES as i64) as u64
            } else {
                rng.below(LEAF_PTE_COUNT)
            };
            8 * page as i32
        };
        let a = random_pte_offset(self.rng);
        let b = random_pte_offset(self.rng);
        self.load_address(table, address);
        self.emit(Op::Ld, first, table, 0, a);
        if self.rng.percent(30) {
            // Make the machine stop tracking the page as a page table, then write to the page both before and after the
            // next walk.
            let base = self.pick_base();
            self.load_address(base, WINDOW_BASE + a as u64 / 8 * PAGE);
            self.emit(Op::Xori, first, first, 0, 0x100);
            self.emit(Op::Sd, 0, table, first, a);
            self.emit(Op::Sd, 0, table, first, a);
            self.emit(Op::Ld, second, base, 0, 8);
            self.emit(Op::Xori, first, first, 0, 0x86);
            self.emit(Op::Sd, 0, table, first, a);
            return self.emit(Op::Ld, second, base, 0, 8);
        }
        if self.rng.percent(60) {
            let bits = self.rng.pick(&[1, 2, 4, 8, 4, 2, 0x10, 0x20, 0x40, 0x80, 0xc0, 0x86]);
            self.emit(Op::Xori, first, first, 0, bits);
            self.emit(Op::Sd, 0, table, first, a);
        } else {
            self.emit(Op::Ld, second, table, 0, b);
            self.emit(Op::Sd, 0, table, first, b);
            self.emit(Op::Sd, 0, table, second, a);
        }
        if self.rng.percent(50) {
            self.emit_sfence_vma(table);
        }
    }

    /// Emits an `sfence.vma` for everything, one page, one address space, or one page of one address space.
    pub(super) fn emit_sfence_vma(&mut self, page: u8) {
        let asid_register = self.rng.pick(&SATP_REGISTERS);
        let page = self.rng.pick(&[0, 0, page]);
        let asid_register = self.rng.pick(&[0, 0, asid_register]);
        self.emit(Op::SfenceVma, 0, page, asid_register, 0);
    }

    /// Accesses a page, toggles SUM or MXR, and accesses it again through the same register.
    pub(super) fn emit_permission_toggle(&mut self) {
        let register = self.free_register();
        let base = self.pick_base();
        let value = self.free_register();
        if register == 0 || register == value {
            return;
        }
        let status = i32::from(if self.privilege == PrivilegeMode::Machine { csr::MSTATUS } else { csr::SSTATUS });
        let sets_first = self.rng.percent(50);
        // SUM, MXR, or both.
        let bits = self.rng.pick(&[0x40, 0x40, 0x80, 0xc0]);
        self.emit(Op::Lui, register, 0, 0, bits);
        for sets in [sets_first, !sets_first, sets_first].into_iter().take(1 + self.rng.below(3) as usize) {
            let op = self.rng.pick(&[Op::Ld, Op::Lw, Op::Sd, Op::Lbu]);
            let imm = 8 * self.rng.between(-8, 8) as i32;
            self.emit(op, value, base, value, imm);
            self.emit(if sets { Op::Csrrs } else { Op::Csrrc }, 0, register, 0, status);
            let imm = 8 * self.rng.between(-8, 8) as i32;
            self.emit(op, value, base, value, imm);
        }
    }
}

/// Returns the trap return instruction for a privilege mode.
fn return_op(privilege: PrivilegeMode) -> Op {
    if privilege == PrivilegeMode::Machine { Op::Mret } else { Op::Sret }
}
