//! Generates straight-line code that the translator optimizes as a unit: hot registers, fusable pairs, short
//! branches, page-crossing accesses and wait hints.

use super::program::ProgramBuilder;
use pollux_isa::Opcode as Op;

impl ProgramBuilder<'_> {
    /// Emits code that uses a few registers heavily, mixed with memory accesses.
    pub(super) fn emit_hot_registers(&mut self) {
        let registers = [self.free_register(), self.free_register(), self.free_register(), self.free_register()];
        for _ in 0..self.rng.between(8, 40) {
            let [rd, rs1, rs2] = [0; 3].map(|_| self.rng.pick(&registers));
            if self.rng.percent(25) {
                let base = self.pick_base();
                let imm = 8 * self.rng.between(-8, 8) as i32;
                let op = self.rng.pick(&[Op::Ld, Op::Lw, Op::Lbu, Op::Sd, Op::Sw, Op::Sb]);
                self.emit(op, rd, base, rs2, imm);
            } else {
                let op = self.rng.pick(&[
                    Op::Add,
                    Op::Addw,
                    Op::Sub,
                    Op::Subw,
                    Op::Xor,
                    Op::And,
                    Op::Or,
                    Op::Mul,
                    Op::Sllw,
                    Op::Srl,
                    Op::Sltu,
                    Op::Divu,
                ]);
                self.emit(op, rd, rs1, rs2, 0);
            }
        }
    }

    /// Emits a branch over instructions that compute one register.
    fn emit_short_branch(&mut self) {
        let rd = self.free_register();
        let rs1 = self.rng.below(32) as u8;
        let rs2 = self.rng.below(32) as u8;
        let branch = self.rng.pick(&[Op::Beq, Op::Bne, Op::Blt, Op::Bge, Op::Bltu, Op::Bgeu]);
        let count = self.rng.between(1, 4) as i32;
        let rs1 = if self.rng.percent(30) { rd } else { rs1 };
        self.emit(branch, 0, rs1, rs2, 4 * (count + 1));
        for _ in 0..count {
            let from = if self.rng.percent(50) { rd } else { self.free_register() };
            let other = if self.rng.percent(50) { rd } else { self.free_register() };
            let imm = self.rng.between(0, 31) as i32;
            match self.rng.below(2) {
                0 => {
                    let op = self.rng.pick(&[Op::Add, Op::Sub, Op::Xor, Op::Subw, Op::Slt, Op::And, Op::Or]);
                    self.emit(op, rd, from, other, 0);
                }
                _ => {
                    let op = self.rng.pick(&[Op::Addi, Op::Slli, Op::Addiw, Op::Sltiu, Op::Xori, Op::Srai]);
                    let bits = if op == Op::Srai { 0x400 } else { 0 };
                    self.emit(op, rd, from, 0, imm | bits);
                }
            }
        }
    }

    /// Emits page-crossing accesses of all widths.
    pub(super) fn emit_page_crossing_accesses(&mut self) {
        let page = self.free_register();
        let base = self.pick_base();
        self.emit(Op::Srli, page, base, 0, 12);
        self.emit(Op::Slli, page, page, 0, 12);
        for _ in 0..self.rng.between(1, 8) {
            let register = self.free_register();
            let imm = -(self.rng.between(1, 8) as i32);
            let op = self.rng.pick(&[
                Op::Ld,
                Op::Sd,
                Op::Lw,
                Op::Lwu,
                Op::Sw,
                Op::Lh,
                Op::Lhu,
                Op::Sh,
                Op::Fld,
                Op::Fsd,
                Op::Flw,
                Op::Fsw,
            ]);
            let float = matches!(op, Op::Fld | Op::Fsd | Op::Flw | Op::Fsw);
            let register = if float || register != page { register } else { 0 };
            self.emit(op, register, page, register, imm);
            if self.rng.percent(30) {
                self.emit(Op::Xor, 1, 1, register, 0);
            }
        }
    }

    /// Emits an instruction that yields the hart's time slice on a machine with several harts.
    pub(super) fn emit_wait_hint(&mut self) {
        let op = self.rng.pick(&[Op::Pause, Op::Pause, Op::WrsNto, Op::WrsSto]);
        self.emit(op, 0, 0, 0, 0);
    }

    /// Emits two instructions that the translator may fuse.
    pub(super) fn emit_fusable_pair(&mut self) {
        if self.rng.percent(30) {
            return self.emit_short_branch();
        }
        let rd = self.free_register();
        let rs1 = self.rng.below(32) as u8;
        let random_bits = self.rng.next() as i32;
        let low_immediate = random_bits << 12 >> 20;
        match self.rng.below(4) {
            0 => self.emit(Op::Lui, rd, 0, 0, random_bits & !0xfff),
            1 => self.emit(Op::Auipc, rd, 0, 0, random_bits & !0xfff),
            _ => {
                let left_shift = self.rng.pick(&[32, 32, 48, 48, 56, 56, 24, 63]);
                let right_shift = (left_shift + self.rng.pick(&[0, 0, 0, 0, -2, -1, 1, 4])).min(63);
                self.emit(Op::Slli, rd, rs1, 0, left_shift);
                let op = self.rng.pick(&[Op::Srli, Op::Srai]);
                return self.emit(op, rd, rd, 0, right_shift);
            }
        }
        let op = self.rng.pick(&[Op::Addi, Op::Addiw]);
        self.emit(op, rd, rd, 0, low_immediate);
    }
}
