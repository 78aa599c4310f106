//! Counters in the code that V8 and .NET generate. See [`super::counter`] for their purpose.
//!
//! V8 moves its code, and .NET's is out of the range of a jump to a stub. Such a counter is therefore a call through an
//! absolute address, and its stub works for any caller. The call takes the place of one to three instructions, which the
//! stub executes.
//!
//! ```text
//! site:  cs ... cs call *slot        stub:  count; the instructions; ret
//! ```
//!
//! - Neither runtime keeps data below the stack pointer, where the call writes. Another compiler in the same process may.
//!   A site must therefore be near one of V8's checks for interrupts, or in the memory that .NET maps twice.
//! - Both read or change only branches, 32-bit and 64-bit constants, and the instructions that change the stack pointer.
//!   Those stay in place.
//! - Prefixes make the call end where the instructions did, because .NET's collector looks up the live registers for the
//!   address at which a signal has interrupted a thread.
//! - Where another instruction began, the address of the slot has an invalid opcode. A thread that gets there traps, and
//!   the counter is removed.

use crate::code::new_decoder;
use crate::counter::{MAX_INSTRUCTION_BYTES, encode_countdown, encode_exit, is_traceable, is_x87};
use crate::patch::{CS_PREFIX, INVALID_OPCODES, Patch, Stubs, stub_address};
use crate::sys::enter::PC_ADDRESS;
use crate::sys::memory::LOW_STUBS;
use iced_x86::{Code, FlowControl, Instruction, Mnemonic, OpKind, Register};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// `call *disp32`, without the address.
const CALL_OPCODE: [u8; 3] = [0xff, 0x14, 0x25];
pub(crate) const CALL_BYTES: usize = CALL_OPCODE.len() + 4;
/// How far before the end of the call another instruction may have begun: in the three low bytes of the slot's address.
pub(crate) const INNER_DISTANCES: RangeInclusive<usize> = 2..=4;
/// Where a stub has its slot. The low byte of that address is an invalid opcode for every other stub.
const SLOT_OFFSET: u64 = 6;
const ENTRY_OFFSET: u64 = SLOT_OFFSET + 8;
/// `lea 8(%rsp), %rsp` and `lea -8(%rsp), %rsp`. The return address stays just below the stack pointer meanwhile.
const SKIP_RETURN_ADDRESS: [u8; 5] = [0x48, 0x8d, 0x64, 0x24, 0x08];
const RESTORE_RETURN_ADDRESS: [u8; 5] = [0x48, 0x8d, 0x64, 0x24, 0xf8];
const RET: u8 = 0xc3;
/// These stubs are never freed, because a runtime may copy or share its code. The same program needs the same ones again.
const MAX_COUNTERS: usize = 1024;

/// Returns whether the instruction is the check for interrupts that V8 has in each loop and function. It reads a field of
/// the isolate in `r13`.
pub(crate) fn is_v8_interrupt_check(instruction: &Instruction) -> bool {
    let is_field = instruction.memory_base() == Register::R13 && instruction.memory_index() == Register::None;
    let checks_stack = instruction.code() == Code::Cmp_r64_rm64 && instruction.op0_register() == Register::RSP;
    let checks_flag = instruction.code() == Code::Cmp_rm8_imm8 && instruction.immediate8() == 0;
    is_field && (checks_stack || checks_flag)
}

/// Returns whether the instruction, whose bytes are `code`, may run in a stub.
pub(crate) fn is_movable(instruction: &Instruction, code: &[u8]) -> bool {
    let is_constant = |kind| matches!(kind, OpKind::Immediate32 | OpKind::Immediate32to64 | OpKind::Immediate64);
    let has_absolute_operand = instruction.op_kinds().any(|kind| kind == OpKind::Memory)
        && matches!(instruction.memory_base(), Register::None | Register::RIP | Register::EIP);
    let registers = [instruction.op0_register(), instruction.op1_register()];
    let uses_stack_pointer = registers.iter().any(|register| matches!(register, Register::RSP | Register::ESP));
    // Instructions without operands include those that trap, such as `cpuid`. .NET decodes a division that faults.
    is_traceable(instruction)
        && instruction.flow_control() == FlowControl::Next
        && instruction.op_count() > 0
        && !instruction.is_stack_instruction()
        && !instruction.is_string_instruction()
        && !matches!(instruction.mnemonic(), Mnemonic::Div | Mnemonic::Idiv)
        && !instruction.op_kinds().any(is_constant)
        && !has_absolute_operand
        && !uses_stack_pointer
        && !is_x87(code)
}

/// Returns the offsets of the instructions in `code` after the first, or `None` if a call cannot replace `code`.
pub(crate) fn inner_offsets(code: &[u8]) -> Option<Vec<usize>> {
    if !(CALL_BYTES..=MAX_INSTRUCTION_BYTES).contains(&code.len()) {
        return None;
    }
    let mut offsets = Vec::new();
    for instruction in new_decoder(code, 0) {
        let offset = instruction.ip() as usize;
        if !is_movable(&instruction, code.get(offset..instruction.next_ip() as usize)?) {
            return None;
        }
        if offset > 0 {
            offsets.push(offset);
        }
    }
    offsets.iter().all(|offset| INNER_DISTANCES.contains(&(code.len() - offset))).then_some(offsets)
}

/// Encodes the call of `len` bytes to the stub `index`, which must be a low one.
fn encode_call(index: usize, len: usize) -> Vec<u8> {
    let slot = (stub_address(index) + SLOT_OFFSET) as u32;
    let mut call = vec![CS_PREFIX; len - CALL_BYTES];
    call.extend(CALL_OPCODE);
    call.extend(slot.to_le_bytes());
    call
}

/// Encodes the stub `index` up to the moved instructions.
fn encode_head(index: usize) -> Vec<u8> {
    // `pop PC_ADDRESS`
    let mut exit = vec![0x8f, 0x04, 0x25];
    exit.extend(PC_ADDRESS.to_le_bytes());
    exit.extend(encode_exit(index));
    let mut head = vec![0xcc; SLOT_OFFSET as usize];
    head.extend((stub_address(index) + ENTRY_OFFSET + exit.len() as u64).to_le_bytes());
    head.extend(&exit);
    head.extend(encode_countdown(|count_len| -((exit.len() + count_len) as i8)));
    head.extend(SKIP_RETURN_ADDRESS);
    head
}

/// A machine's counters of this kind.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct CallCounters {
    /// The moved instructions, keyed by the index of their stub.
    code_by_stub: BTreeMap<usize, Vec<u8>>,
    stub_by_code: BTreeMap<Vec<u8>, usize>,
}

impl CallCounters {
    /// Returns the patch that counts at `site`, where `code` is, or `None` if those instructions do not allow one.
    pub(crate) fn patch(&mut self, stubs: &mut Stubs, site: u64, code: &[u8]) -> Option<Patch> {
        let offsets = inner_offsets(code)?;
        let traps_inside = |index: usize| {
            let call = encode_call(index, code.len());
            offsets.iter().all(|&offset| INVALID_OPCODES.contains(&call[offset]))
        };
        let index = match self.stub_by_code.get(code) {
            Some(&index) => index,
            None if self.stub_by_code.len() >= MAX_COUNTERS => {
                stubs.set_has_run_out();
                return None;
            }
            None => stubs.allocate_pair(LOW_STUBS.start, traps_inside)?,
        };
        self.stub_by_code.insert(code.to_vec(), index);
        self.code_by_stub.insert(index, code.to_vec());
        let mut stub = encode_head(index);
        stub.extend(code);
        stub.extend(RESTORE_RETURN_ADDRESS);
        stub.push(RET);
        Some(Patch { site: (site, encode_call(index, code.len())), stub: (stub_address(index), stub) })
    }

    /// Returns the length of the call to the stub `index`.
    #[inline]
    pub(crate) fn call_len(&self, index: usize) -> Option<u64> {
        self.code_by_stub.get(&index).map(|code| code.len() as u64)
    }

    /// Returns the instructions that a call has replaced, if `bytes` end with a whole one.
    pub(crate) fn replaced_code(&self, bytes: &[u8]) -> Option<&[u8]> {
        let mut counters = self.code_by_stub.iter();
        let (_, code) = counters.find(|(index, code)| bytes.ends_with(&encode_call(**index, code.len())))?;
        Some(code)
    }

    /// If `pc` is that of a moved instruction, returns how far before the stub's return address the original is.
    pub(crate) fn distance_to_return(&self, pc: u64) -> Option<u64> {
        if !LOW_STUBS.contains(&pc) {
            return None;
        }
        let (&index, code) = self.code_by_stub.iter().rfind(|(index, _)| stub_address(**index) <= pc)?;
        let start = stub_address(index) + encode_head(index).len() as u64;
        let end = start + code.len() as u64;
        (start..end).contains(&pc).then(|| end - pc)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `vmovsd %xmm0, (%rdi,%r9)`, `add $1, %r11d`, `mov %r11, %rdi` and `inc %ecx`.
    const STORE: &[u8] = &[0xc4, 0xa1, 0x7b, 0x11, 0x04, 0x0f];
    const ADD: &[u8] = &[0x41, 0x83, 0xc3, 0x01];
    const MOVE: &[u8] = &[0x49, 0x8b, 0xfb];
    const INCREMENT: &[u8] = &[0xff, 0xc1];

    #[test]
    fn replaced_instructions_begin_with_an_invalid_opcode() {
        let mut counters = CallCounters::default();
        let mut stubs = Stubs::default();
        let runs: [&[&[u8]]; 4] = [&[STORE, ADD], &[ADD, MOVE], &[STORE, INCREMENT], &[MOVE, INCREMENT, INCREMENT]];
        for run in runs {
            let code = run.concat();
            let Patch { site: (_, call), stub: (start, stub) } = counters.patch(&mut stubs, 0, &code).expect("patch");
            assert_eq!(new_decoder(&call, 0).decode().len(), code.len());
            assert!(stub.len() <= 128);
            let mut offset = 0;
            for instruction in &run[..run.len() - 1] {
                offset += instruction.len();
                assert!(new_decoder(&call[offset..], 0).decode().is_invalid(), "{call:x?} at {offset}");
            }
            assert_eq!(counters.replaced_code(&call), Some(&code[..]));
            assert_eq!(counters.replaced_code(&[&[RET], &call[1..]].concat()), None, "the runtime has reused a byte");
            let moved = stub.windows(code.len()).position(|bytes| bytes == code).expect("the stub has the code");
            assert_eq!(counters.distance_to_return(start + moved as u64), Some(code.len() as u64));
            assert_eq!(counters.distance_to_return(start + moved as u64 - 1), None);
        }
    }

    #[test]
    fn instructions_that_a_runtime_reads_stay_in_place() {
        let refused: [&[u8]; 7] = [
            // `movabs $0, %rax`, `mov $0, %eax`, `mov 0(%rip), %eax` and `jmp`.
            &[0x48, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0],
            &[0xb8, 0, 0, 0, 0],
            &[0x8b, 0x05, 0, 0, 0, 0],
            &[0xe9, 0, 0, 0, 0],
            // `add $8, %rsp`, `push 8(%r8)` and `idiv 8(%r8)`.
            &[0x48, 0x83, 0xc4, 0x08],
            &[0x41, 0xff, 0x70, 0x08],
            &[0x41, 0xf7, 0x78, 0x08],
        ];
        for instruction in refused {
            assert_eq!(inner_offsets(&[instruction, ADD].concat()), None, "{instruction:x?}");
        }
        assert_eq!(inner_offsets(&[ADD, STORE].concat()), None, "the second instruction begins in the opcode");
        assert_eq!(inner_offsets(&[STORE, &ADD[..3]].concat()), None, "the second instruction is incomplete");
    }
}
