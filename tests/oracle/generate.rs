//! Generates the code of an unprivileged test case from random, constrained instructions in the `pollux-isa` opcode
//! tables.
//!
//! Control flow only goes forward and lands on instruction boundaries. Memory accesses stay in the case's scratch area
//! or go so far outside that they fault; to ensure this, the generator tracks which registers still hold their initial
//! values. Everything else is random, including reserved encodings.

use crate::random::Random;
use crate::record::{CODE_BYTES, Case, PlacedInst, SCRATCH, SCRATCH_BYTES};
use pollux_isa::compressed::{COMPRESSED, CompressedInfo, expand};
use pollux_isa::{Format, Inst, OPCODES, Opcode, OpcodeInfo, decode, decode_compressed};

/// Nothing is mapped at or above this address.
const UNMAPPED_BASE: u64 = 1 << 48;
/// Maximum size of one access.
const ACCESS_BYTES: u64 = 8;

/// A fix-up of an immediate or register, applied once the jump target's address is known.
#[derive(Clone, Copy)]
enum Fixup {
    /// B-type branch.
    Branch,
    /// `jal`.
    Jump,
    /// `jalr` with a base register that holds this value.
    JumpVia(u64),
    /// `c.beqz`, `c.bnez`.
    CompressedBranch,
    /// `c.j`.
    CompressedJump,
    /// The register must hold the target's address.
    Register(usize),
}

/// An entry of the opcode tables.
#[derive(Clone, Copy)]
pub(crate) enum OpcodeEntry {
    Full(&'static OpcodeInfo),
    Compressed(&'static CompressedInfo),
}

impl OpcodeEntry {
    /// Returns the mnemonic.
    pub(crate) fn name(self) -> &'static str {
        match self {
            OpcodeEntry::Full(info) => info.name,
            OpcodeEntry::Compressed(info) => info.name,
        }
    }
}

/// An access to memory.
struct Access {
    /// `None` if it is unknown.
    address: Option<u64>,
}

/// Generates one case.
pub(crate) struct CaseGenerator<'a> {
    pub(crate) case: Case,
    pub(crate) random: &'a mut Random,
    /// Values of the integer registers, where known.
    known_values: [Option<u64>; 32],
    /// Initial register values, which fix-ups may change.
    initial_values: [u64; 32],
    /// Bitmask of registers whose initial value is already in use.
    pinned: u32,
    hot_registers: [u32; 6],
    code_offset: usize,
    fixups: Vec<(usize, Fixup, usize)>,
    /// A forward jump may skip the instructions before this index. `pending_jump_target` is the index to which the next
    /// instruction jumps.
    uncertain_until: usize,
    pending_jump_target: usize,
    /// Whether an `lr` has been emitted.
    has_reservation: bool,
}

/// Returns whether the instruction belongs to the unprivileged suite.
pub(crate) fn is_unprivileged(info: &OpcodeInfo) -> bool {
    !matches!(info.opcode, Opcode::Wfi | Opcode::Mret | Opcode::Sret)
}

impl<'a> CaseGenerator<'a> {
    pub(crate) fn new(case: Case, random: &'a mut Random) -> Self {
        let hot_registers = [0; 6].map(|_| random.below(32) as u32);
        let known = [Some(0); 32];
        let initial = [0; 32];
        let mut generator = Self {
            case,
            random,
            known_values: known,
            initial_values: initial,
            pinned: 0,
            hot_registers,
            code_offset: 0,
            fixups: Vec::new(),
            uncertain_until: 0,
            pending_jump_target: 0,
            has_reservation: false,
        };
        generator.init_registers();
        generator
    }

    /// Chooses initial registers: integers, pointers into the scratch area, one pointer to the code.
    fn init_registers(&mut self) {
        let scratch = self.case.base + SCRATCH as u64;
        for r in 1..32 {
            let pointer_percent = if r == 2 || (8..16).contains(&r) { 55 } else { 20 };
            let value = if self.random.chance(pointer_percent) {
                let align = self.random.pick(&[0, 0, 0, 0, 0, 0, 8, 8, 8, 16, 4, 2, 1]);
                // Most pointers leave room for the compressed forms' positive offsets.
                let offset = self.random.below(SCRATCH_BYTES / if align == 0 { 4 } else { 1 });
                scratch + (offset & !7 | align & self.random.below(16)) as u64
            } else {
                self.random.integer()
            };
            self.known_values[r] = Some(value);
            self.initial_values[r] = value;
        }
        let r = 1 + self.random.below(31);
        self.known_values[r] = Some(self.case.code_base);
        self.initial_values[r] = self.case.code_base;
    }

    /// Returns whether an access at `address` stays in the scratch area or faults.
    fn is_safe(&self, address: u64) -> bool {
        let scratch = self.case.base + SCRATCH as u64;
        let inside = scratch..=scratch + SCRATCH_BYTES as u64 - ACCESS_BYTES;
        inside.contains(&address) || (UNMAPPED_BASE..=u64::MAX - 4096).contains(&address)
    }

    /// Returns false for two `sc` cases that cannot be compared. QEMU fails a misaligned `sc` without a reservation
    /// silently, whereas the specification requires a trap. The specification also leaves open the result of an `sc`
    /// that does not match the preceding `lr`.
    fn is_comparable(&self, info: &OpcodeInfo, address: u64) -> bool {
        match info.opcode {
            Opcode::ScW => address.is_multiple_of(4) && !self.has_reservation,
            Opcode::ScD => address.is_multiple_of(8) && !self.has_reservation,
            _ => true,
        }
    }

    /// Returns the memory access of `inst`, if it has one.
    fn access(&self, inst: &Inst) -> Option<Access> {
        let base = self.known_values[usize::from(inst.rs1)];
        let offset = i64::from(inst.imm) as u64;
        let address = match inst.opcode.info()?.format {
            Format::Load if inst.opcode == Opcode::Jalr => return None,
            Format::Load | Format::Store | Format::FLoad | Format::FStore => base.map(|base| base.wrapping_add(offset)),
            Format::Lr | Format::Amo => base,
            // A cache block is 64 bytes, and so is the scratch area's alignment.
            Format::Cbo => base,
            _ => return None,
        };
        Some(Access { address })
    }

    /// Redirects an `amocas` whose destination is x0, because QEMU then corrupts its zero register.
    fn avoid_x0_destination(word: u32, len: usize) -> u32 {
        let amocas_opcodes = [Opcode::AmocasW, Opcode::AmocasD, Opcode::AmocasQ];
        let inst = if len == 4 { decode(word) } else { None };
        let into_zero = inst.is_some_and(|inst| amocas_opcodes.contains(&inst.opcode) && inst.rd == 0);
        if into_zero { word | 10 << 7 } else { word }
    }

    /// Appends an instruction and updates the register tracking.
    fn append(&mut self, word: u32, len: usize) {
        let word = Self::avoid_x0_destination(word, len);
        let certain = self.case.code.len() >= self.uncertain_until;
        self.case.code.push(PlacedInst { offset: self.code_offset, word, len, always_reached: certain });
        self.uncertain_until = self.uncertain_until.max(core::mem::take(&mut self.pending_jump_target));
        self.code_offset += len;
        let inst = if len == 4 { decode(word) } else { decode_compressed(word as u16) };
        let Some((inst, format)) = inst.and_then(|inst| Some((inst, inst.opcode.info()?.format))) else {
            return;
        };
        let writes_none = matches!(
            format,
            Format::B | Format::Store | Format::FStore | Format::Fence | Format::SFence | Format::Cbo | Format::Bare
        );
        let writes_float = matches!(
            format,
            Format::FLoad
                | Format::F4
                | Format::FRound2
                | Format::FRound1
                | Format::F2
                | Format::FFromIntRound
                | Format::FFromInt
                | Format::FConstant
        );
        self.has_reservation |= format == Format::Lr;
        if self.access(&inst).is_some() {
            self.pinned |= 1 << inst.rs1;
        }
        if !writes_none && !writes_float && inst.rd != 0 {
            self.known_values[usize::from(inst.rd)] = None;
            if inst.opcode == Opcode::AmocasQ {
                self.known_values[usize::from(inst.rd | 1)] = None;
            }
        }
    }

    /// Makes the next instruction jump to one of the four instructions after it.
    fn set_forward_target(&mut self, fixup: Fixup) {
        let here = self.case.code.len();
        let target = here + 1 + self.random.below(4);
        self.pending_jump_target = target;
        self.fixups.push((here, fixup, target));
    }

    /// Biases the register fields toward a few registers chosen per case, so that instructions depend on each other,
    /// and the rounding mode toward valid values.
    fn bias_fields(&mut self, mut word: u32, info: &OpcodeInfo) -> u32 {
        for shift in [7, 15, 20] {
            if info.mask >> shift & 31 == 0 && self.random.chance(60) {
                word = word & !(31 << shift) | self.random.pick(&self.hot_registers) << shift;
            }
        }
        let has_rounding_mode = matches!(
            info.format,
            Format::F4 | Format::FRound2 | Format::FRound1 | Format::FToIntRound | Format::FFromIntRound
        );
        if has_rounding_mode && self.random.chance(85) {
            word = word & !(7 << 12) | self.random.pick(&[0, 1, 2, 3, 4, 7, 7, 7]) << 12;
        }
        word
    }

    /// Returns a random register that still holds its initial value and is not pinned.
    fn unpinned_register(&mut self) -> Option<usize> {
        let free: Vec<usize> =
            (1..32).filter(|&r| self.known_values[r].is_some() && self.pinned & 1 << r == 0).collect();
        if free.is_empty() { None } else { Some(self.random.pick(&free)) }
    }

    /// Emits one instruction for `entry`. Returns false if this case's registers do not permit it.
    pub(crate) fn emit(&mut self, entry: OpcodeEntry) -> bool {
        match entry {
            OpcodeEntry::Full(info) => self.emit_full(info),
            OpcodeEntry::Compressed(info) => self.emit_compressed(info),
        }
    }

    fn emit_full(&mut self, info: &'static OpcodeInfo) -> bool {
        let word = info.value | self.random.next() as u32 & !info.mask;
        let mut word = self.bias_fields(word, info);
        match info.format {
            Format::B => self.set_forward_target(Fixup::Branch),
            Format::J => self.set_forward_target(Fixup::Jump),
            Format::Load if info.opcode == Opcode::Jalr => return self.emit_jalr(word),
            Format::Csr | Format::CsrI => {
                // Floating-point CSRs, and occasionally one that does not exist.
                let csr = self.random.pick(&[1, 2, 3, 1, 2, 3, 1, 2, 3, 0x7c0]);
                word = word & 0xf_ffff | csr << 20;
            }
            _ if decode(word).is_some_and(|inst| self.access(&inst).is_some()) => {
                return self.emit_access(info, word);
            }
            _ => {}
        }
        self.append(word, 4);
        true
    }

    /// Emits a load, store, atomic or cache-block operation.
    fn emit_access(&mut self, info: &OpcodeInfo, word: u32) -> bool {
        for _ in 0..64 {
            let base = self.random.below(32);
            let Some(value) = self.known_values[base] else { continue };
            let mut word = word & !(31 << 15) | (base as u32) << 15;
            let scratch = self.case.base + SCRATCH as u64;
            let offset = self.random.below(SCRATCH_BYTES - 8) as u64;
            let align = self.random.pick(&[7, 7, 7, 3, 1, 0]);
            let imm = (scratch + (offset & !align)).wrapping_sub(value) as u32;
            if value >> 32 == scratch >> 32 && self.random.chance(95) {
                word = match info.format {
                    Format::Load | Format::FLoad => word & 0xf_ffff | imm << 20,
                    Format::Store | Format::FStore => word & !0xfe00_0f80 | (imm & 31) << 7 | (imm >> 5 & 127) << 25,
                    _ => word,
                };
            } else if self.random.chance(80) {
                continue;
            }
            let address = decode(word).and_then(|inst| self.access(&inst)?.address);
            if address.is_some_and(|address| self.is_safe(address) && self.is_comparable(info, address)) {
                self.append(word, 4);
                return true;
            }
        }
        false
    }

    fn emit_jalr(&mut self, word: u32) -> bool {
        let code = self.case.code_base;
        let Some(base) = (1..32).find(|&r| self.known_values[r] == Some(code)) else { return false };
        self.pinned |= 1 << base;
        self.set_forward_target(Fixup::JumpVia(code));
        self.append(word & !(31 << 15) | (base as u32) << 15, 4);
        true
    }

    fn emit_compressed(&mut self, info: &'static CompressedInfo) -> bool {
        for _ in 0..400 {
            let half = info.value | self.random.next() as u16 & !info.mask;
            let Some(inst) = expand(half).filter(|(entry, _)| entry.name == info.name).and(decode_compressed(half))
            else {
                // The encoding is reserved or belongs to another instruction. Keep a reserved one occasionally.
                if expand(half).is_none() && self.random.chance(2) {
                    self.append(half.into(), 2);
                    return true;
                }
                continue;
            };
            match inst.opcode {
                Opcode::Beq | Opcode::Bne => self.set_forward_target(Fixup::CompressedBranch),
                Opcode::Jal => self.set_forward_target(Fixup::CompressedJump),
                Opcode::Jalr => {
                    let Some(r) = self.unpinned_register() else { return false };
                    self.pinned |= 1 << r;
                    self.known_values[r] = None;
                    self.set_forward_target(Fixup::Register(r));
                    self.append(u32::from(half & !(31 << 7)) | (r as u32) << 7, 2);
                    return true;
                }
                _ => {
                    if let Some(Access { address }) = self.access(&inst)
                        && !address.is_some_and(|address| self.is_safe(address))
                    {
                        continue;
                    }
                }
            }
            self.append(half.into(), 2);
            return true;
        }
        false
    }

    /// Emits a random word if it is reserved or a pure computation.
    pub(crate) fn emit_random_word(&mut self) {
        let word = match self.random.below(3) {
            0 => self.random.next() as u32 | 3,
            _ => {
                let info = self.random.pick(OPCODES);
                (info.value | self.random.next() as u32 & !info.mask) ^ 1 << (2 + self.random.below(30))
            }
        };
        let is_allowed = match decode(word) {
            None => true,
            Some(inst) => {
                let format = inst.opcode.info().map(|info| info.format);
                let affects_control = matches!(
                    format,
                    Some(Format::B | Format::J | Format::Csr | Format::CsrI | Format::Bare | Format::SFence)
                );
                inst.opcode != Opcode::Jalr && !affects_control && self.access(&inst).is_none()
            }
        };
        if is_allowed {
            self.append(word, 4);
        }
    }

    /// Emits `lr` and `sc` on one address, optionally with an `addi` between them.
    pub(crate) fn emit_reservation(&mut self) {
        if self.case.code.len() < self.uncertain_until {
            return;
        }
        let double = self.random.chance(50);
        let (lr, sc) = if double { (Opcode::LrD, Opcode::ScD) } else { (Opcode::LrW, Opcode::ScW) };
        let scratch = self.case.base + SCRATCH as u64;
        let inside = scratch..scratch + SCRATCH_BYTES as u64 - 8;
        let bases: Vec<usize> = (1..32)
            .filter(|&r| self.known_values[r].is_some_and(|v| v.is_multiple_of(8) && inside.contains(&v)))
            .collect();
        let (Some(lr), Some(sc), false) = (lr.info(), sc.info(), bases.is_empty()) else { return };
        let base = self.random.pick(&bases) as u32;
        // Neither rd may be the base, or its value would be lost.
        let mut rd = || (base + 1 + self.random.below(31) as u32) & 31;
        let lr_rd = rd();
        let sc_rd = rd();
        self.append(lr.value | lr_rd << 7 | base << 15, 4);
        if self.random.chance(50)
            && let Some(addi) = Opcode::Addi.info()
        {
            self.append(addi.value | lr_rd << 7 | lr_rd << 15 | 0x123 << 20, 4);
        }
        let rs2 = self.random.below(32) as u32;
        self.append(sc.value | sc_rd << 7 | base << 15 | rs2 << 20, 4);
    }

    /// Emits code that overwrites a later instruction and then executes it.
    pub(crate) fn emit_self_modification(&mut self) {
        let Some(pointer) = self.unpinned_register() else { return };
        self.pinned |= 1 << pointer;
        self.known_values[pointer] = None;
        let Some(value) = self.unpinned_register() else { return };
        self.pinned |= 1 << value;
        self.known_values[value] = None;
        let (Some(sw), Some(fence), Some(addi), Some(xori)) =
            (Opcode::Sw.info(), Opcode::FenceI.info(), Opcode::Addi.info(), Opcode::Xori.info())
        else {
            return;
        };
        let rd = self.random.pick(&self.hot_registers);
        let fields = rd << 7 | self.random.pick(&self.hot_registers) << 15 | (self.random.next() as u32) << 20;
        self.initial_values[value] = (xori.value | fields).into();
        let here = self.case.code.len();
        self.fixups.push((here, Fixup::Register(pointer), here + 2));
        self.append(sw.value | (pointer as u32) << 15 | (value as u32) << 20, 4);
        self.append(fence.value, 4);
        self.append(addi.value | fields, 4);
    }

    /// Returns whether another instruction or fixed sequence fits, including the final `ebreak`.
    pub(crate) fn has_room(&self) -> bool {
        self.code_offset + 24 <= CODE_BYTES
    }

    /// Terminates the code, applies the fix-ups, and returns the case and its end address.
    pub(crate) fn finish(mut self) -> (Case, u64) {
        let end = self.case.code_base + self.code_offset as u64;
        let last = self.case.code.len();
        if let Some(ebreak) = Opcode::Ebreak.info() {
            self.case.code.push(PlacedInst {
                offset: self.code_offset,
                word: ebreak.value,
                len: 4,
                always_reached: true,
            });
        }
        for (from, fixup, to) in core::mem::take(&mut self.fixups) {
            let target = self.case.code[to.min(last)].offset;
            let distance = (target - self.case.code[from].offset) as u32;
            let code_base = self.case.code_base;
            let word = &mut self.case.code[from].word;
            match fixup {
                Fixup::Branch => *word = *word & 0x01ff_f07f | branch_bits(distance),
                Fixup::Jump => *word = *word & 0xfff | jump_bits(distance),
                Fixup::JumpVia(base) => {
                    let imm = (code_base + target as u64 - base) as u32;
                    // The jump clears bit 0, so set it randomly.
                    *word = *word & 0xf_ffff | (imm | self.random.next() as u32 & 1) << 20;
                }
                Fixup::CompressedBranch => {
                    let bits = (distance & 6) << 2 | (distance & 0x18) << 7 | (distance & 0x20) >> 3;
                    *word = *word & 0xe383 | bits;
                }
                Fixup::CompressedJump => {
                    let bits = (distance & 0xe) << 2 | (distance & 0x10) << 7 | (distance & 0x20) >> 3;
                    *word = *word & 0xe003 | bits;
                }
                Fixup::Register(r) => self.initial_values[r] = code_base + target as u64,
            }
        }
        for r in 1..32 {
            self.case.set(8 * r, self.initial_values[r]);
        }
        (self.case, end)
    }
}

fn branch_bits(distance: u32) -> u32 {
    (distance & 0x1e) << 7 | (distance >> 5 & 0x3f) << 25 | (distance >> 11 & 1) << 7
}

fn jump_bits(distance: u32) -> u32 {
    (distance & 0x7fe) << 20 | (distance >> 11 & 1) << 20 | distance & 0xf_f000
}

/// Returns the full-size instructions that satisfy `filter`, and all compressed instructions.
pub(crate) fn opcode_entries(filter: impl Fn(&OpcodeInfo) -> bool) -> Vec<OpcodeEntry> {
    let full = OPCODES.iter().filter(|info| filter(info)).map(OpcodeEntry::Full);
    full.chain(COMPRESSED.iter().map(OpcodeEntry::Compressed)).collect()
}
