//! The subset of classic BPF that seccomp accepts.
//!
//! A [`Program`] has been checked: it jumps only forward, ends with a return, and reads no undefined word. It therefore
//! runs for at most its length, and cannot fail.
//!
//! Source: seccomp(2); Linux, `Documentation/networking/filter.rst`.

use crate::abi::{Errno, abi_structs};
use alloc::boxed::Box;
use alloc::vec;
use linux_raw_sys::ptrace::{
    BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_DIV, BPF_IMM, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_JSET,
    BPF_K, BPF_LD, BPF_LDX, BPF_LEN, BPF_LSH, BPF_MEM, BPF_MEMWORDS, BPF_MISC, BPF_MUL, BPF_NEG, BPF_OR, BPF_RET,
    BPF_RSH, BPF_ST, BPF_STX, BPF_SUB, BPF_TAX, BPF_TXA, BPF_X, BPF_XOR, seccomp_data, sock_filter,
};
use serde::{Deserialize, Serialize};

const INPUT_BYTES: u32 = size_of::<seccomp_data>() as u32;
const WORD_BYTES: u32 = u32::BITS / 8;
const CLASS_MASK: u32 = 0x07;

/// The data that a program examines.
pub(crate) type Input = [u32; (INPUT_BYTES / WORD_BYTES) as usize];

abi_structs! {
    struct RawInstruction = sock_filter {
        code: u16,
        if_true: u8,
        if_false: u8,
        constant: u32,
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Register {
    Accumulator,
    Index,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Operand {
    Constant(u32),
    Register(Register),
    /// The index of a word of the input.
    Input(u8),
    /// The index of a word of the scratch memory.
    Scratch(u8),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Operation {
    Add,
    Subtract,
    Multiply,
    Divide,
    And,
    Or,
    Xor,
    ShiftLeft,
    ShiftRight,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Comparison {
    Equal,
    Greater,
    GreaterOrEqual,
    HasCommonBit,
}

/// A jump counts the instructions that it skips.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Instruction {
    Load(Register, Operand),
    Store(Register, u8),
    Compute(Operation, Operand),
    Negate,
    Jump(u32),
    Branch { comparison: Comparison, operand: Operand, if_true: u8, if_false: u8 },
    Return(Operand),
}

impl RawInstruction {
    /// Returns `None` if seccomp does not allow the instruction.
    fn decode(self) -> Option<Instruction> {
        let Self { if_true, if_false, constant, .. } = self;
        let class = u32::from(self.code) & CLASS_MASK;
        let mode = u32::from(self.code) & !CLASS_MASK;
        let register = if matches!(class, BPF_LDX | BPF_STX) { Register::Index } else { Register::Accumulator };
        let uses_index = mode & BPF_X != 0;
        let operand = if uses_index { Operand::Register(Register::Index) } else { Operand::Constant(constant) };
        let is_scratch = constant < BPF_MEMWORDS;
        Some(match (class, mode) {
            (BPF_LD, BPF_ABS) if constant < INPUT_BYTES && constant.is_multiple_of(WORD_BYTES) => {
                Instruction::Load(register, Operand::Input((constant / WORD_BYTES) as u8))
            }
            (BPF_LD | BPF_LDX, BPF_IMM) => Instruction::Load(register, Operand::Constant(constant)),
            (BPF_LD | BPF_LDX, BPF_LEN) => Instruction::Load(register, Operand::Constant(INPUT_BYTES)),
            (BPF_LD | BPF_LDX, BPF_MEM) if is_scratch => Instruction::Load(register, Operand::Scratch(constant as u8)),
            (BPF_ST | BPF_STX, 0) if is_scratch => Instruction::Store(register, constant as u8),
            (BPF_MISC, BPF_TAX) => Instruction::Load(Register::Index, Operand::Register(Register::Accumulator)),
            (BPF_MISC, BPF_TXA) => Instruction::Load(Register::Accumulator, Operand::Register(Register::Index)),
            (BPF_RET, BPF_K) => Instruction::Return(operand),
            (BPF_RET, BPF_A) => Instruction::Return(Operand::Register(Register::Accumulator)),
            (BPF_ALU, BPF_NEG) => Instruction::Negate,
            (BPF_ALU, BPF_DIV) if constant == 0 => return None,
            (BPF_ALU, BPF_LSH | BPF_RSH) if constant >= u32::BITS => return None,
            (BPF_ALU, _) => Instruction::Compute(Operation::decode(mode & !BPF_X)?, operand),
            (BPF_JMP, BPF_JA) => Instruction::Jump(constant),
            (BPF_JMP, _) => {
                Instruction::Branch { comparison: Comparison::decode(mode & !BPF_X)?, operand, if_true, if_false }
            }
            _ => return None,
        })
    }
}

impl Operation {
    fn decode(code: u32) -> Option<Self> {
        Some(match code {
            BPF_ADD => Self::Add,
            BPF_SUB => Self::Subtract,
            BPF_MUL => Self::Multiply,
            BPF_DIV => Self::Divide,
            BPF_AND => Self::And,
            BPF_OR => Self::Or,
            BPF_XOR => Self::Xor,
            BPF_LSH => Self::ShiftLeft,
            BPF_RSH => Self::ShiftRight,
            _ => return None,
        })
    }

    /// Returns `None` for a division by zero.
    fn apply(self, left: u32, right: u32) -> Option<u32> {
        Some(match self {
            Self::Add => left.wrapping_add(right),
            Self::Subtract => left.wrapping_sub(right),
            Self::Multiply => left.wrapping_mul(right),
            Self::Divide => left.checked_div(right)?,
            Self::And => left & right,
            Self::Or => left | right,
            Self::Xor => left ^ right,
            Self::ShiftLeft => left.wrapping_shl(right),
            Self::ShiftRight => left.wrapping_shr(right),
        })
    }
}

impl Comparison {
    fn decode(code: u32) -> Option<Self> {
        Some(match code {
            BPF_JEQ => Self::Equal,
            BPF_JGT => Self::Greater,
            BPF_JGE => Self::GreaterOrEqual,
            BPF_JSET => Self::HasCommonBit,
            _ => return None,
        })
    }

    fn holds(self, left: u32, right: u32) -> bool {
        match self {
            Self::Equal => left == right,
            Self::Greater => left > right,
            Self::GreaterOrEqual => left >= right,
            Self::HasCommonBit => left & right != 0,
        }
    }
}

/// Returns whether every jump stays in the program, and every path stores a scratch word before it loads it.
fn has_valid_flow(instructions: &[Instruction]) -> bool {
    // For each instruction, a bit for each word that all jumps to it have stored.
    let mut stored_by_jumps = vec![u16::MAX; instructions.len()];
    let mut stored = 0u16;
    for (index, instruction) in instructions.iter().enumerate() {
        stored &= stored_by_jumps[index];
        let distances = match *instruction {
            Instruction::Load(_, Operand::Scratch(word)) if stored & 1 << word == 0 => return false,
            Instruction::Store(_, word) => {
                stored |= 1 << word;
                continue;
            }
            Instruction::Jump(distance) => [distance as usize; 2],
            Instruction::Branch { if_true, if_false, .. } => [if_true.into(), if_false.into()],
            _ => continue,
        };
        for distance in distances {
            let Some(target) = stored_by_jumps.get_mut(index + 1 + distance) else { return false };
            *target &= stored;
        }
        stored = u16::MAX;
    }
    true
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Program(Box<[Instruction]>);

impl Program {
    /// Checks a program as Linux does. Fails with `EINVAL`.
    pub(crate) fn parse(raw: &[RawInstruction]) -> Result<Self, Errno> {
        let instructions: Box<[_]> = raw.iter().map(|it| it.decode()).collect::<Option<_>>().ok_or(Errno::EINVAL)?;
        if !matches!(instructions.last(), Some(Instruction::Return(_))) || !has_valid_flow(&instructions) {
            return Err(Errno::EINVAL);
        }
        Ok(Self(instructions))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the program's result. A division by zero ends it with 0.
    pub(crate) fn run(&self, input: &Input) -> u32 {
        let mut state = State { input, registers: [0; 2], scratch: [0; BPF_MEMWORDS as usize] };
        let mut next = 0;
        loop {
            let instruction = self.0[next];
            next += 1;
            let accumulator = state.read(Operand::Register(Register::Accumulator));
            match instruction {
                Instruction::Load(register, operand) => state.set(register, state.read(operand)),
                Instruction::Store(register, word) => {
                    state.scratch[usize::from(word)] = state.read(Operand::Register(register));
                }
                Instruction::Compute(operation, operand) => match operation.apply(accumulator, state.read(operand)) {
                    Some(result) => state.set(Register::Accumulator, result),
                    None => return 0,
                },
                Instruction::Negate => state.set(Register::Accumulator, accumulator.wrapping_neg()),
                Instruction::Jump(distance) => next += distance as usize,
                Instruction::Branch { comparison, operand, if_true, if_false } => {
                    let holds = comparison.holds(accumulator, state.read(operand));
                    next += usize::from(if holds { if_true } else { if_false });
                }
                Instruction::Return(operand) => return state.read(operand),
            }
        }
    }
}

struct State<'a> {
    input: &'a Input,
    registers: [u32; 2],
    scratch: [u32; BPF_MEMWORDS as usize],
}

impl State<'_> {
    fn read(&self, operand: Operand) -> u32 {
        match operand {
            Operand::Constant(value) => value,
            Operand::Register(register) => self.registers[register as usize],
            Operand::Input(word) => self.input[usize::from(word)],
            Operand::Scratch(word) => self.scratch[usize::from(word)],
        }
    }

    fn set(&mut self, register: Register, value: u32) {
        self.registers[register as usize] = value;
    }
}
