//! Generates random code that targets likely translator bugs. Each seed weights the snippet kinds differently.
//!
//! Some registers are reserved for addresses, loop counters and `satp` values, so that programs keep running. Generated
//! code mostly preserves them, but self-modified code may not.
//!
//! The `privileged` and `tangled` modules generate CSR accesses, page table edits and self-modifying code.

use super::asm::{Fields, encode};
use super::boot::PrivilegeMode;
use super::layout::*;
use super::rng::Rng;
use pollux_isa::{Format, Inst, OPCODES, Opcode as Op, OpcodeInfo, decode, decode_compressed};

/// Registers that point near page boundaries. The translator keeps only some of them in host registers.
pub const BASE_REGISTERS: [u8; 8] = [2, 8, 9, 10, 15, 18, 20, 21];
/// Registers that count loops, one for each depth.
const LOOP_COUNTERS: [u8; 2] = [7, 13];
/// Registers that hold the `satp` value of each address space.
pub const SATP_REGISTERS: [u8; 2] = [26, 27];

const CODE_BYTES: usize = (CODE_PAGES * PAGE) as usize;

/// Returns an address near a page boundary in one of the program's mappings.
pub fn base_address(rng: &mut Rng, privilege: PrivilegeMode) -> u64 {
    let is_physical = rng.percent(if privilege == PrivilegeMode::Machine { 95 } else { 4 });
    let window = match rng.below(20) {
        _ if is_physical => CODE,
        0 => MEGAPAGE_BASE + (CODE - RESET),
        1 if privilege == PrivilegeMode::Supervisor => upper_half_alias(CODE),
        1..4 => WINDOW_BASE + ALIAS_PTE_INDEX * PAGE,
        _ => WINDOW_BASE,
    };
    let page = if rng.percent(94) {
        CODE_PAGES + 1 + rng.below(DATA_PAGES)
    } else if is_physical {
        rng.below(CODE_PAGES)
    } else {
        rng.pick(&[
            0,
            1,
            2,
            3,
            LEAF_TABLE_PTE_INDEX,
            LEAF_TABLE_PTE_INDEX + 1,
            DEVICE_PTE_INDEX,
            DEVICE_PTE_INDEX + 1,
            DEVICE_PTE_INDEX + 3,
        ])
    };
    let offset = match rng.below(8) {
        0 => rng.between(-8, 8),
        1 => rng.between(-2048, 2047),
        2 => 0,
        3 => 8 * rng.between(-256, 255),
        _ => 8 * rng.between(-40, 20),
    };
    (window + page * PAGE).wrapping_add(offset as u64)
}

/// The kinds of generated snippets, in the order of [`WEIGHTS`].
#[derive(Clone, Copy, Debug)]
enum SnippetKind {
    Compute,
    Float,
    Access,
    Atomic,
    MoveBase,
    Branch,
    Jump,
    FarJump,
    Loop,
    Compressed,
    CsrAccess,
    StatusChange,
    System,
    CodeCopy,
    Remap,
    RandomBits,
    HotRegisters,
    FusablePair,
    PatchNextInstruction,
    JumpToPageCrossing,
    PteWrite,
    EmbeddedPte,
    PermissionToggle,
    FloatSequence,
    PageCrossingAccesses,
    WaitHint,
}

const WEIGHTS: [(SnippetKind, u64); 26] = [
    (SnippetKind::Compute, 30),
    (SnippetKind::Float, 14),
    (SnippetKind::Access, 16),
    (SnippetKind::Atomic, 4),
    (SnippetKind::MoveBase, 7),
    (SnippetKind::Branch, 8),
    (SnippetKind::Jump, 1),
    (SnippetKind::FarJump, 2),
    (SnippetKind::Loop, 8),
    (SnippetKind::Compressed, 8),
    (SnippetKind::CsrAccess, 3),
    (SnippetKind::StatusChange, 1),
    (SnippetKind::System, 1),
    (SnippetKind::CodeCopy, 2),
    (SnippetKind::Remap, 1),
    (SnippetKind::RandomBits, 1),
    (SnippetKind::HotRegisters, 3),
    (SnippetKind::FusablePair, 4),
    (SnippetKind::PatchNextInstruction, 1),
    (SnippetKind::JumpToPageCrossing, 1),
    (SnippetKind::PteWrite, 1),
    (SnippetKind::EmbeddedPte, 1),
    (SnippetKind::PermissionToggle, 1),
    (SnippetKind::FloatSequence, 3),
    (SnippetKind::PageCrossingAccesses, 2),
    (SnippetKind::WaitHint, 1),
];

pub struct ProgramBuilder<'r> {
    pub(super) rng: &'r mut Rng,
    pub(super) privilege: PrivilegeMode,
    avoid_traps: bool,
    weights: [u64; WEIGHTS.len()],
    pub(super) code: Vec<u8>,
    instruction_offsets: Vec<u64>,
    /// Offsets of the doublewords in the code that are meant as page table entries.
    pub(super) embedded_ptes: Vec<u64>,
    /// Jumps whose targets are chosen after all code is generated.
    jumps: Vec<(usize, Op, Fields)>,
    pub(super) integer_ops: Vec<&'static OpcodeInfo>,
    float: Vec<&'static OpcodeInfo>,
    atomic: Vec<&'static OpcodeInfo>,
    loop_depth: usize,
    /// The base register that most accesses use. It changes occasionally.
    preferred_base: u8,
}

/// Generates the code pages, and returns them with the instruction offsets. With `avoid_traps`, the program rarely
/// traps, so more of it runs as translated code.
pub fn generate_program(rng: &mut Rng, privilege: PrivilegeMode, avoid_traps: bool) -> (Vec<u8>, Vec<u64>) {
    let opcodes_of = |extensions: &[&str]| -> Vec<&'static OpcodeInfo> {
        OPCODES.iter().filter(|info| extensions.contains(&info.extension)).collect()
    };
    let mut integer = opcodes_of(&["I", "M", "Zimop", "Zicond", "Zba", "Zbb", "Zbc", "Zbs", "Zbkb"]);
    integer.retain(|info| {
        use Format::{B, Bare, Fence, J, Load, Store};
        !matches!(info.format, J | B | Bare | Fence | Load | Store)
    });
    let float = opcodes_of(&["F", "D", "Zfhmin", "Zfa"]);
    let atomic = opcodes_of(&["A", "Zacas"]);
    let weights = WEIGHTS.map(|(kind, weight)| {
        use SnippetKind::{
            CsrAccess, EmbeddedPte, JumpToPageCrossing, PteWrite, RandomBits, Remap, StatusChange, System,
        };
        let traps = matches!(
            kind,
            CsrAccess | StatusChange | System | Remap | RandomBits | JumpToPageCrossing | PteWrite | EmbeddedPte
        );
        if privilege == PrivilegeMode::Machine && matches!(kind, PteWrite | EmbeddedPte) && rng.percent(80) {
            return 0;
        }
        if avoid_traps && traps { rng.below(2) } else { weight * rng.pick(&[0, 2, 2, 2, 2, 8, 20]) }
    });
    let code = Vec::new();
    let instruction_offsets = Vec::new();
    let embedded_ptes = Vec::new();
    let jumps = Vec::new();
    let loops = 0;
    let preferred_base = BASE_REGISTERS[0];
    let mut program = ProgramBuilder {
        rng,
        privilege,
        avoid_traps,
        weights,
        code,
        instruction_offsets,
        embedded_ptes,
        jumps,
        integer_ops: integer,
        float,
        atomic,
        loop_depth: loops,
        preferred_base,
    };
    // Every seed includes integer instructions and memory accesses.
    program.weights[0] += 10;
    program.weights[2] += 16;
    while program.code.len() < CODE_BYTES - 8 {
        program.emit_snippet();
        program.emit_page_crossing_instruction();
    }
    // Drop the excess and end with a jump, so that programs rarely run into the data.
    program.code.truncate(CODE_BYTES - 4);
    program.instruction_offsets.retain(|&start| start < CODE_BYTES as u64 - 4);
    program.jumps.retain(|(at, ..)| *at <= CODE_BYTES - 8);
    program.jump(Op::Jal, Fields::default());
    program.choose_targets();
    let ProgramBuilder { mut code, instruction_offsets, .. } = program;
    code.truncate(CODE_BYTES);
    (code, instruction_offsets)
}

/// The integer register that an instruction writes.
fn dest_register(inst: Inst) -> u8 {
    use Format as F;
    match inst.opcode.info().map(|info| info.format) {
        Some(F::U | F::J | F::I | F::Load | F::Shift | F::ShiftW | F::R | F::Unary | F::Csr | F::CsrI) => inst.rd,
        Some(F::Lr | F::Amo | F::FCompare | F::FToIntRound | F::FToInt) => inst.rd,
        _ => 0,
    }
}

fn is_reserved_register(register: u8) -> bool {
    BASE_REGISTERS.contains(&register) || LOOP_COUNTERS.contains(&register) || SATP_REGISTERS.contains(&register)
}

impl ProgramBuilder<'_> {
    pub(super) fn push_halfword(&mut self, half: u16) {
        self.instruction_offsets.push(self.code.len() as u64);
        self.code.extend(half.to_le_bytes());
    }

    pub(super) fn push_word(&mut self, word: u32) {
        self.instruction_offsets.push(self.code.len() as u64);
        self.code.extend(word.to_le_bytes());
    }

    /// Discards the code from `offset` on.
    pub(super) fn truncate(&mut self, offset: usize) {
        self.code.truncate(offset);
        while self.instruction_offsets.last().is_some_and(|&start| start >= offset as u64) {
            self.instruction_offsets.pop();
        }
    }

    pub(super) fn emit(&mut self, op: Op, rd: u8, rs1: u8, rs2: u8, imm: i32) {
        self.push_word(encode(op, Fields { rd, rs1, rs2, imm }));
    }

    /// Returns a random unreserved register.
    pub(super) fn free_register(&mut self) -> u8 {
        loop {
            let register = self.rng.below(32) as u8;
            if !is_reserved_register(register) {
                return register;
            }
        }
    }

    pub(super) fn pick_base(&mut self) -> u8 {
        if self.rng.percent(8) {
            self.preferred_base = self.rng.pick(&BASE_REGISTERS);
        }
        if self.rng.percent(70) { self.preferred_base } else { self.rng.pick(&BASE_REGISTERS) }
    }

    /// Emits a random instance of an opcode, avoiding reserved destination registers.
    pub(super) fn emit_random(&mut self, info: &OpcodeInfo) {
        let word = info.value | self.rng.next() as u32 & !info.mask;
        let Some(inst) = decode(word) else { return };
        let rd = if is_reserved_register(dest_register(inst)) && (self.avoid_traps || self.rng.percent(98)) {
            self.free_register()
        } else {
            inst.rd
        };
        self.push_word(word & !(31 << 7) | u32::from(if dest_register(inst) == 0 { inst.rd } else { rd }) << 7);
    }

    pub(super) fn emit_snippet(&mut self) {
        match WEIGHTS[self.rng.weighted(&self.weights)].0 {
            SnippetKind::Compute => {
                let info = self.rng.pick(&self.integer_ops);
                self.emit_random(info);
            }
            SnippetKind::Float => self.float(),
            SnippetKind::Access => self.emit_accesses(),
            SnippetKind::Atomic => self.atomic(),
            SnippetKind::MoveBase => self.move_base(),
            SnippetKind::Branch => {
                let op = self.rng.pick(&[Op::Beq, Op::Bne, Op::Blt, Op::Bge, Op::Bltu, Op::Bgeu]);
                let rs1 = self.rng.below(32) as u8;
                let rs2 = self.rng.below(32) as u8;
                self.jump(op, Fields { rs1, rs2, ..Fields::default() });
            }
            SnippetKind::Jump => {
                let rd = if self.rng.percent(50) { 0 } else { self.free_register() };
                self.jump(Op::Jal, Fields { rd, ..Fields::default() });
            }
            SnippetKind::FarJump => self.far_jump(),
            SnippetKind::Loop => self.counted_loop(),
            SnippetKind::Compressed => self.emit_compressed(),
            SnippetKind::CsrAccess => self.emit_csr_access(),
            SnippetKind::StatusChange => self.emit_status_change(),
            SnippetKind::System => self.emit_system_instruction(),
            SnippetKind::CodeCopy => self.emit_code_copy(),
            SnippetKind::Remap => self.emit_remap(),
            SnippetKind::HotRegisters => self.emit_hot_registers(),
            SnippetKind::FusablePair => self.emit_fusable_pair(),
            SnippetKind::PatchNextInstruction => self.emit_patch_next_instruction(),
            SnippetKind::JumpToPageCrossing => self.emit_jump_to_page_crossing(),
            SnippetKind::PteWrite => self.emit_pte_write_between_accesses(),
            SnippetKind::EmbeddedPte => self.emit_embedded_pte(),
            SnippetKind::PermissionToggle => self.emit_permission_toggle(),
            SnippetKind::FloatSequence => self.emit_float_sequence(),
            SnippetKind::PageCrossingAccesses => self.emit_page_crossing_accesses(),
            SnippetKind::WaitHint => self.emit_wait_hint(),
            SnippetKind::RandomBits => {
                let random_bits = self.rng.next() as u32;
                if self.rng.percent(50) {
                    self.push_halfword(random_bits as u16)
                } else {
                    self.push_word(random_bits | 3)
                }
            }
        }
    }

    fn jump(&mut self, op: Op, fields: Fields) {
        self.jumps.push((self.code.len(), op, fields));
        self.push_word(0);
    }

    /// Chooses jump targets, usually nearby instruction starts.
    fn choose_targets(&mut self) {
        for (at, op, fields) in std::mem::take(&mut self.jumps) {
            let max_distance = self.rng.pick(&[24, 80, 80, 400, 400, 3900]);
            let last = (CODE_PAGES * PAGE) as i64 - 2;
            let approximate = (at as i64 + self.rng.between(-max_distance / 4, max_distance)).clamp(0, last) as u64;
            let start_index = self
                .instruction_offsets
                .partition_point(|&start| start < approximate)
                .min(self.instruction_offsets.len() - 1);
            let target = if self.rng.percent(97) { self.instruction_offsets[start_index] } else { approximate & !1 };
            let imm = (target as i64 - at as i64) as i32;
            let word = encode(op, Fields { imm, ..fields });
            self.code[at..at + 4].copy_from_slice(&word.to_le_bytes());
        }
    }

    /// Loads a number into a floating-point register. Without this, nearly all registers would soon hold NaN.
    fn load_float(&mut self) {
        let double = self.rng.percent(50);
        let rd = self.rng.below(16) as u8 + if double { 16 } else { 0 };
        let op = match self.rng.below(4) {
            0 if double => Op::FmvDX,
            0 => Op::FmvWX,
            1 if double => Op::FcvtDW,
            _ if double => Op::FcvtDL,
            1 => Op::FcvtSW,
            _ => Op::FcvtSL,
        };
        let from = if self.rng.percent(40) { 0 } else { self.rng.below(32) as u8 };
        let rounding_bits = u32::from(op != Op::FmvDX && op != Op::FmvWX) * (7 << 12);
        self.push_word(encode(op, Fields { rd, rs1: from, ..Fields::default() }) | rounding_bits);
        if self.rng.percent(40) {
            let negate = if double { Op::FsgnjnD } else { Op::FsgnjnS };
            self.emit(negate, rd, rd, rd, 0);
        }
    }

    pub(super) fn float(&mut self) {
        if self.rng.percent(15) {
            return self.load_float();
        }
        let info = self.rng.pick(&self.float);
        if matches!(info.format, Format::FLoad | Format::FStore) {
            let base = self.pick_base();
            let imm = self.random_offset();
            return self.emit_access(info.opcode, base, imm);
        }
        // Usually keep singles in f0 to f15 and doubles in f16 to f31.
        let double = info.name.contains(".d") && !info.name.starts_with("fcvt.s.d");
        let mut word = info.value | self.rng.next() as u32 & !info.mask;
        if self.rng.percent(90) {
            let upper = if double { 16 } else { 0 };
            let mut set_register_bank = |field: u32| {
                if info.mask >> field & 31 == 0 {
                    word = word & !(16 << field) | upper << field;
                }
            };
            let to_float = !matches!(info.format, Format::FCompare | Format::FToIntRound | Format::FToInt);
            let from_float = !matches!(info.format, Format::FFromIntRound | Format::FFromInt);
            if to_float {
                set_register_bank(7);
            }
            if from_float {
                set_register_bank(15);
                set_register_bank(20);
            }
            if info.format == Format::F4 {
                set_register_bank(27);
            }
        }
        if info.mask >> 12 & 7 == 0 && self.rng.percent(if self.avoid_traps { 100 } else { 92 }) {
            let mode = self.rng.pick(&[7, 7, 7, 7, 0, 1, 2, 3, 4]);
            word = word & !(7 << 12) | mode << 12;
        }
        if decode(word).is_some_and(|inst| is_reserved_register(dest_register(inst))) {
            word = word & !(31 << 7) | u32::from(self.free_register()) << 7;
        }
        self.push_word(word);
    }

    /// Returns a random offset from a base register.
    fn random_offset(&mut self) -> i32 {
        let offset = match self.rng.below(10) {
            0..5 => 8 * self.rng.between(-8, 16),
            5 => 4 * self.rng.between(-16, 16),
            6 => self.rng.between(-20, 20),
            7 => 8 * self.rng.between(-256, 255),
            8 => self.rng.pick(&[1024, -1024, 1016, 1032, -2048, 2040, 520]),
            _ => self.rng.between(-2048, 2047),
        };
        offset as i32
    }

    /// Emits a load or store.
    fn emit_access(&mut self, op: Op, base: u8, imm: i32) {
        let value = self.rng.below(32) as u8;
        let overwrites_reserved = !self.avoid_traps && self.rng.percent(1);
        let float = op >= Op::Flw;
        let rd =
            if float || !is_reserved_register(value) || overwrites_reserved { value } else { self.free_register() };
        self.emit(op, rd, base, value, imm);
    }

    /// Emits accesses through one register to one page, a second page, and the first again.
    fn two_page_accesses(&mut self) {
        let base = self.pick_base();
        let end = (base_address(self.rng, self.privilege) + PAGE / 2) & !(PAGE - 1);
        let before = 8 * self.rng.between(1, 12) as u64;
        self.load_address(base, end - before);
        let ops = self.rng.pick(&[[Op::Ld, Op::Lw, Op::Fld], [Op::Sd, Op::Sw, Op::Fsd]]);
        for far in [false, true, false, false] {
            let op = self.rng.pick(&ops);
            let imm = 8 * if far { self.rng.between(129, 255) } else { self.rng.between(-8, 8) };
            self.emit_access(op, base, imm as i32);
        }
    }

    /// Emits accesses that may share a TLB check, mixed with other instructions.
    fn emit_accesses(&mut self) {
        if self.rng.percent(10) {
            return self.two_page_accesses();
        }
        const OPS: [Op; 15] = [
            Op::Lb,
            Op::Lbu,
            Op::Lh,
            Op::Lhu,
            Op::Lw,
            Op::Lwu,
            Op::Ld,
            Op::Sb,
            Op::Sh,
            Op::Sw,
            Op::Sd,
            Op::Flw,
            Op::Fld,
            Op::Fsw,
            Op::Fsd,
        ];
        let bases = [self.pick_base(), self.pick_base()];
        if self.rng.percent(if self.avoid_traps { 40 } else { 15 }) {
            self.emit(Op::Andi, bases[0], bases[0], 0, -8);
        }
        for _ in 0..self.rng.between(1, 7) {
            let base = bases[usize::from(self.rng.percent(20))];
            let op = self.rng.pick(&OPS);
            let op = if self.rng.percent(40) { self.rng.pick(&[Op::Ld, Op::Sd]) } else { op };
            let imm = self.random_offset();
            self.emit_access(op, base, imm);
            match self.rng.below(12) {
                0 | 1 => {
                    let info = self.rng.pick(&self.integer_ops);
                    self.emit_random(info);
                }
                2 => self.float(),
                3 => {
                    let step = self.rng.pick(&[8, -8, 16, -16, 8, -8, 1, -2, 512, -512, 1032]);
                    self.emit(Op::Addi, base, base, 0, step);
                }
                4 => self.emit_compressed(),
                6 if self.rng.percent(40) => {
                    let address = base_address(self.rng, self.privilege) & !7;
                    self.load_address(base, address);
                }
                5 if self.rng.percent(20) => self.emit_csr_access(),
                5 if self.rng.percent(20) => self.emit_status_change(),
                _ => {}
            }
        }
    }

    fn atomic(&mut self) {
        let base = self.pick_base();
        if self.rng.percent(70) {
            self.emit(Op::Andi, base, base, 0, -8);
        }
        if self.rng.percent(30) {
            let (load, store) = self.rng.pick(&[(Op::LrW, Op::ScW), (Op::LrD, Op::ScD), (Op::LrD, Op::ScW)]);
            let value = self.free_register();
            let success = self.free_register();
            self.emit(load, value, base, 0, 0);
            match self.rng.below(8) {
                0..4 => self.emit_snippet(),
                4 => self.between_lr_and_sc(),
                _ => {}
            }
            return self.emit(store, success, base, value, 0);
        }
        let info = self.rng.pick(&self.atomic);
        let at = self.code.len();
        self.emit_random(info);
        if let Some(&[a, b, c, d]) = self.code.get(at..at + 4) {
            let word = u32::from_le_bytes([a, b, c, d]) & !(31 << 15) | u32::from(base) << 15;
            self.code[at..at + 4].copy_from_slice(&word.to_le_bytes());
        }
    }

    fn move_base(&mut self) {
        let base = self.pick_base();
        if self.rng.percent(60) {
            let step = self.rng.pick(&[8, -8, 16, -16, 64, -64, 8, -8, 1, -2, 4, 512, -512]);
            return self.emit(Op::Addi, base, base, 0, step);
        }
        let address = base_address(self.rng, self.privilege);
        self.load_address(base, address);
    }

    /// Loads an address in the lowest 4 GiB or at the top of the address space.
    pub(super) fn load_address(&mut self, rd: u8, address: u64) {
        let high = (address as i32).wrapping_add(0x800) >> 12;
        self.emit(Op::Lui, rd, 0, 0, high);
        self.emit(Op::Addi, rd, rd, 0, address as i32 - (high << 12));
        if address >> 31 == 1 {
            self.emit(Op::AddUw, rd, rd, 0, 0);
        }
    }

    /// Emits an indirect jump within the code, often to another page or through another mapping.
    fn far_jump(&mut self) {
        let register = self.free_register();
        let link = self.free_register();
        let from = self.code.len() as i64;
        let target = self.rng.below(CODE_PAGES * PAGE - 2) as i64 & !1;
        let start = self.instruction_offsets.partition_point(|&start| (start as i64) < target);
        let target = self.instruction_offsets.get(start).map_or(target, |&start| start as i64);
        let distance = (target - from) as i32;
        let high = distance.wrapping_add(0x800) >> 12;
        let alias_pages = if self.privilege != PrivilegeMode::Machine && self.rng.percent(10) {
            self.rng.pick(&[ALIAS_PTE_INDEX as i32, -(ALIAS_PTE_INDEX as i32)])
        } else {
            0
        };
        self.emit(Op::Auipc, register, 0, 0, high + alias_pages);
        let link = if self.rng.percent(50) { 0 } else { link };
        self.emit(Op::Jalr, link, register, 0, distance - (high << 12));
    }

    fn counted_loop(&mut self) {
        let Some(&counter) = LOOP_COUNTERS.get(self.loop_depth) else { return };
        self.loop_depth += 1;
        let rounds = self.rng.between(2, 30) as i32;
        self.emit(Op::Addi, counter, 0, 0, rounds);
        let start = self.code.len();
        for _ in 0..self.rng.between(1, 10) {
            self.emit_snippet();
        }
        self.emit(Op::Addi, counter, counter, 0, -1);
        let imm = start as i32 - self.code.len() as i32;
        if imm > -4000 {
            self.emit(Op::Bne, 0, counter, 0, imm);
        }
        self.loop_depth -= 1;
    }

    fn emit_compressed(&mut self) {
        for _ in 0..20 {
            let half = self.rng.next() as u16;
            let Some(inst) = decode_compressed(half) else { continue };
            let accept_percent = match inst.opcode {
                Op::Jalr | Op::Ebreak => u64::from(!self.avoid_traps),
                Op::Jal => 10,
                _ if LOOP_COUNTERS.contains(&dest_register(inst)) => 2,
                Op::Addi if inst.rs1 == inst.rd || inst.rs1 == 2 => 100,
                _ if is_reserved_register(dest_register(inst)) => 2 * u64::from(!self.avoid_traps),
                Op::Lw | Op::Ld | Op::Sw | Op::Sd | Op::Fld | Op::Fsd if !BASE_REGISTERS.contains(&inst.rs1) => {
                    5 * u64::from(!self.avoid_traps)
                }
                _ => 100,
            };
            if self.rng.percent(accept_percent) {
                return self.push_halfword(half);
            }
        }
    }
}
