//! Finds the instructions that expose the host: `cpuid`, `xgetbv`, `rdrand`, `rdseed` and `rdpid`. Also finds `pause`,
//! at which a thread that spins should give way.
//!
//! Bytes that only resemble such an instruction must not be patched. Each match is therefore confirmed by decoding:
//!
//! - In a function that has unwind information (`elf`), decoding from the function's start must reach the match. The
//!   same holds for the straight-line code at which execution enters a region.
//! - Elsewhere in an executable section, and in generated code, no instruction boundary is known. Decoding from most
//!   earlier offsets must reach the match, and the instructions around it must be those that programs contain.
//!
//! Source: Intel SDM, volume 2.

pub(crate) mod elf;

use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, OpKind, Register};
use std::ops::Range;

/// Replacement bytes after `0f`, which are invalid opcodes on every CPU. `RANDOM` covers the three
/// instructions that start with `0f c7`.
pub(crate) const CPUID: u8 = 0x04;
pub(crate) const XGETBV: u8 = 0x0a;
pub(crate) const RANDOM: u8 = 0x0c;
/// The bytes that they replace.
const ORIGINALS: [(u8, u8); 3] = [(CPUID, 0xa2), (XGETBV, 0x01), (RANDOM, 0xc7)];
/// The replacement for the second byte of `pause`, which is `f3 90`.
pub(crate) const PAUSE: u8 = 0x06;

const MAX_INSTRUCTION_BYTES: usize = 15;
const CHUNK_BYTES: u64 = 64 << 10;
/// How many bytes on each side of a match are decoded if its function is unknown. Decoding that starts in the middle of
/// an instruction nearly always finds the real boundaries within this distance.
const CONTEXT_BYTES: usize = 128;
/// This many zeros cannot be part of one instruction, so code starts after them.
const PADDING_BYTES: usize = MAX_INSTRUCTION_BYTES + 1;
/// How many consecutive ordinary instructions identify code, and how many of them must be of the most frequent kinds.
const MIN_ORDINARY_RUN: usize = 20;
const MIN_FREQUENT: usize = 2;
/// How many matches in `CHUNK_BYTES` are judged by their context, which is slow. Real code has far fewer.
const MAX_JUDGED_PER_CHUNK: usize = 256;

/// Fills a buffer with the bytes at a position, and with zeros where there are none.
pub(crate) type Reader<'a> = &'a dyn Fn(u64, &mut [u8]);

/// An instruction to trap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Site {
    /// The position of the second byte of the opcode.
    pub(crate) position: u64,
    /// The byte to write there.
    pub(crate) trap: u8,
}

/// Builds the decoder's tables. Call it before the machine's heap is used: the tables are not machine state.
pub(crate) fn initialize() {
    decode(&[]);
}

fn decode(code: &[u8]) -> Instruction {
    Decoder::new(64, code, DecoderOptions::NONE).decode()
}

/// Returns the length of the first instruction, or `None` if it is invalid or truncated.
pub(crate) fn instruction_len(code: &[u8]) -> Option<usize> {
    Some(decode(code)).filter(|instruction| !instruction.is_invalid()).map(|instruction| instruction.len())
}

/// Decodes the first instruction as it was before an earlier search patched it.
fn decode_original(code: &[u8]) -> Instruction {
    if code.starts_with(&[0xf3, PAUSE]) {
        return decode(&[0xf3, 0x90]);
    }
    let instruction = decode(code);
    let opcode = code.iter().take(3).take_while(|byte| matches!(byte, 0x40..=0x4f | 0x66 | 0xf3)).count();
    let original = ORIGINALS.iter().find(|(trap, _)| code[opcode..].starts_with(&[0x0f, *trap]));
    match original {
        Some((_, original)) => {
            let mut bytes = code[..code.len().min(MAX_INSTRUCTION_BYTES)].to_vec();
            bytes[opcode + 1] = *original;
            decode(&bytes)
        }
        None => instruction,
    }
}

/// Returns whether `instruction`, which starts at `start`, must be trapped and has its `0f` at `opcode`.
fn is_site(instruction: &Instruction, start: u64, opcode: u64) -> bool {
    let opcode_bytes = match instruction.mnemonic() {
        Mnemonic::Cpuid | Mnemonic::Pause => 2,
        Mnemonic::Xgetbv | Mnemonic::Rdrand | Mnemonic::Rdseed | Mnemonic::Rdpid => 3,
        _ => return false,
    };
    start + instruction.len() as u64 == opcode + opcode_bytes
}

/// Returns whether programs commonly contain such an instruction. More than half of those in random bytes fail this
/// test, as do two zero bytes, which are frequent in tables.
fn is_ordinary(instruction: &Instruction) -> bool {
    use Mnemonic::*;
    let exceeds = |displacement: u64, bits: u32| (displacement as i64).unsigned_abs() >> bits != 0;
    let has_far_operand = (0..instruction.op_count()).any(|operand| match instruction.op_kind(operand) {
        OpKind::Memory if instruction.is_ip_rel_memory_operand() || instruction.mnemonic() == Lea => false,
        OpKind::Memory => exceeds(instruction.memory_displacement64(), 20),
        OpKind::NearBranch64 => instruction.is_jcc_near() && exceeds(instruction.near_branch64(), 26),
        OpKind::Register => instruction.op_register(operand).is_segment_register(),
        _ => false,
    });
    let has_odd_prefix = match instruction.segment_prefix() {
        Register::None | Register::FS => false,
        _ => !matches!(instruction.mnemonic(), Nop | Jmp | Call),
    };
    let is_rare = match instruction.mnemonic() {
        Adc | Sbb | Add => instruction.op0_register().is_gpr8() || instruction.op1_register().is_gpr8(),
        Lahf | Sahf | Cmc | Std | Int | Int1 | Iretd | Retf | Enter | Wait | Xlatb | Loope | Loopne | Rcl | Rcr => true,
        _ => instruction.is_string_instruction() && !instruction.has_rep_prefix(),
    };
    let is_rare_form = matches!(instruction.code(), Code::Xchg_r32_EAX | Code::Retnq_imm16);
    let is_privileged = instruction.is_privileged() && instruction.mnemonic() != Hlt;
    !(instruction.is_invalid() || has_far_operand || has_odd_prefix || is_rare || is_rare_form || is_privileged)
}

/// Returns whether an instruction copies, tests or clears a register of at least 32 bits, or loads a constant into `eax`.
fn is_frequent(instruction: &Instruction) -> bool {
    let (first, second) = (instruction.op0_register(), instruction.op1_register());
    match instruction.mnemonic() {
        Mnemonic::Mov => second.size() >= size_of::<u32>() || first == Register::EAX,
        Mnemonic::Xor | Mnemonic::Test => second.size() >= size_of::<u32>() && first == second,
        _ => false,
    }
}

/// Decodes `code` from `start`, and skips invalid bytes one at a time.
fn instructions(code: &[u8], start: usize) -> impl Iterator<Item = (usize, Instruction)> {
    let mut next = start;
    std::iter::from_fn(move || {
        let (at, instruction) = (next, decode_original(code.get(next..).filter(|rest| !rest.is_empty())?));
        next += if instruction.is_invalid() { 1 } else { instruction.len() };
        Some((at, instruction))
    })
}

/// Returns whether the match in the middle of `context` is an instruction, judging only by the bytes around it.
fn is_site_in_context(context: &[u8; 2 * CONTEXT_BYTES]) -> bool {
    let reaches_site = |start: &usize| {
        let last = instructions(context, *start).take_while(|(at, _)| *at <= CONTEXT_BYTES).last();
        last.is_some_and(|(at, instruction)| is_site(&instruction, at as u64, CONTEXT_BYTES as u64))
    };
    let padding = context[..CONTEXT_BYTES].windows(PADDING_BYTES).rposition(|bytes| bytes == [0; PADDING_BYTES]);
    // One of any 15 consecutive offsets is a real boundary.
    let starts = padding.map_or(0..MAX_INSTRUCTION_BYTES, |at| at + PADDING_BYTES..at + PADDING_BYTES + 1);
    let agreeing: Vec<_> = starts.clone().filter(reaches_site).collect();
    if agreeing.len() * 4 < starts.len() * 3 {
        return false;
    }
    let (before, after): (Vec<_>, Vec<_>) =
        instructions(context, agreeing[0]).partition(|(at, _)| *at <= CONTEXT_BYTES);
    let ordinary = |(_, instruction): &(usize, Instruction)| Some(*instruction).filter(is_ordinary);
    let run_before: Vec<_> = before.iter().rev().map_while(ordinary).collect();
    let run_after: Vec<_> = after.iter().map_while(ordinary).collect();
    // A table of similar entries can decode to a long run, but not to one with the most frequent instructions.
    let run = [run_before, run_after].concat();
    run.len() >= MIN_ORDINARY_RUN && run.iter().filter(|it| is_frequent(it)).count() >= MIN_FREQUENT
}

/// Decodes from the instruction at `*cursor` to the one that contains `opcode`, and leaves the cursor there. Returns
/// whether that is a site, or `None` after an invalid instruction.
fn is_site_after(code: Reader, cursor: &mut u64, opcode: u64) -> Option<bool> {
    loop {
        let (base, len) = (*cursor, (opcode - *cursor + 1).min(CHUNK_BYTES) as usize);
        let mut bytes = vec![0; len + MAX_INSTRUCTION_BYTES];
        code(base, &mut bytes);
        for (_, instruction) in instructions(&bytes, 0).take_while(|(at, _)| *at < len) {
            if instruction.is_invalid() {
                return None;
            }
            if *cursor + instruction.len() as u64 > opcode {
                return Some(is_site(&instruction, *cursor, opcode));
            }
            *cursor += instruction.len() as u64;
        }
    }
}

/// Calls `visit` with the position of each byte that may begin a site's opcode, and with the site's trap.
fn for_each_match(code: Reader, range: Range<u64>, mut visit: impl FnMut(u64, u8)) {
    const BLOCK: usize = 256;
    let mut bytes = Vec::new();
    for base in range.clone().step_by(CHUNK_BYTES as usize) {
        let len = (range.end - base).min(CHUNK_BYTES) as usize;
        bytes.resize(len + 2, 0);
        code(base, &mut bytes);
        for start in (0..len).step_by(BLOCK) {
            let end = len.min(start + BLOCK);
            // Branch-free so that it vectorizes. Almost no block has a match.
            let has_match = |any, (&a, &b): (&u8, &u8)| {
                any | ((a == 0x0f) & ((b == 0xa2) | (b == 0x01) | (b == 0xc7))) | ((a == 0xf3) & (b == 0x90))
            };
            if !bytes[start..end].iter().zip(&bytes[start + 1..]).fold(false, has_match) {
                continue;
            }
            for at in start..end {
                match bytes[at..] {
                    [0x0f, 0xa2, ..] => visit(base + at as u64, CPUID),
                    [0xf3, 0x90, ..] => visit(base + at as u64, PAUSE),
                    [0x0f, 0x01, 0xd0, ..] => visit(base + at as u64, XGETBV),
                    [0x0f, 0xc7, 0xf0..=0xff, ..] => visit(base + at as u64, RANDOM),
                    _ => {}
                }
            }
        }
    }
}

/// Returns the instructions from `entry` on that execute in sequence, up to the first unconditional jump or return.
pub(crate) fn straight_line(code: Reader, entry: u64) -> Range<u64> {
    const MAX_BYTES: usize = 4096;
    let mut bytes = vec![0; MAX_BYTES];
    code(entry, &mut bytes);
    let continues = |instruction: &Instruction| {
        matches!(instruction.flow_control(), FlowControl::Next | FlowControl::ConditionalBranch)
            || instruction.mnemonic() == Mnemonic::Syscall
    };
    let end = instructions(&bytes, 0).find(|(_, instruction)| !continues(instruction)).map_or(MAX_BYTES, |(at, _)| at);
    entry..entry + end as u64
}

/// Returns the sites whose opcode starts in `range`, in ascending order. `code` may also be read around that range.
/// `boundary_before` returns the position of an instruction from which only instructions lead to a position, if one is
/// known.
pub(crate) fn find_sites(code: Reader, range: Range<u64>, boundary_before: impl Fn(u64) -> Option<u64>) -> Vec<Site> {
    let (mut sites, mut cursor, mut judged) = (Vec::new(), 0, (0, 0));
    for_each_match(code, range, |opcode, trap| {
        let exact = boundary_before(opcode).and_then(|start| {
            cursor = cursor.max(start);
            is_site_after(code, &mut cursor, opcode)
        });
        // A `pause` that is missed costs only time, so it is never guessed.
        let is_site = exact.or((trap == PAUSE).then_some(false)).unwrap_or_else(|| {
            let chunk = opcode / CHUNK_BYTES;
            judged = (chunk, if judged.0 == chunk { judged.1 + 1 } else { 1 });
            judged.1 <= MAX_JUDGED_PER_CHUNK && {
                let (mut context, before) = ([0; 2 * CONTEXT_BYTES], opcode.min(CONTEXT_BYTES as u64));
                code(opcode - before, &mut context[CONTEXT_BYTES - before as usize..]);
                is_site_in_context(&context)
            }
        });
        sites.extend(is_site.then_some(Site { position: opcode + 1, trap }));
    });
    sites
}

/// Returns a reader that takes the bytes in `range` from `inside`, and the others from `outside`.
pub(crate) fn overlay(inside: Reader, range: Range<u64>, outside: Reader) -> impl Fn(u64, &mut [u8]) {
    move |position, to| {
        let [start, end] = [range.start, range.end].map(|at| at.saturating_sub(position).min(to.len() as u64) as usize);
        if end - start < to.len() {
            outside(position, to);
        }
        if start < end {
            inside(position + start as u64, &mut to[start..end]);
        }
    }
}

/// A reader of zeros.
pub(crate) fn zeros(_: u64, to: &mut [u8]) {
    to.fill(0);
}

/// Returns a reader of `bytes`.
pub(crate) fn slice_reader(bytes: &[u8]) -> impl Fn(u64, &mut [u8]) {
    |position, to| {
        let rest = usize::try_from(position).ok().and_then(|position| bytes.get(position..)).unwrap_or_default();
        let len = rest.len().min(to.len());
        to[..len].copy_from_slice(&rest[..len]);
        to[len..].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn positions(code: &[u8], function: Option<u64>) -> Vec<u64> {
        let sites = find_sites(&slice_reader(code), 0..code.len() as u64, |_| function);
        sites.iter().map(|site| site.position).collect()
    }

    #[test]
    fn operands_are_not_patched() {
        // `mov $0xa20f, %eax; cpuid; rdrand %rax; ret`
        let code = [0xb8, 0x0f, 0xa2, 0, 0, 0x0f, 0xa2, 0x48, 0x0f, 0xc7, 0xf0, 0xc3];
        assert_eq!(positions(&code, Some(0)), [6, 9]);
        assert_eq!(straight_line(&slice_reader(&code), 0), 0..11);
    }

    #[test]
    fn new_site_is_found_beside_a_patched_one() {
        assert_eq!(positions(&[0x0f, CPUID, 0x48, 0x0f, RANDOM, 0xf0, 0x0f, 0x01, 0xd0, 0xc3], Some(0)), [7]);
    }

    #[test]
    fn tables_are_not_patched() {
        let table = |entry: fn(u64) -> u64| (0..1 << 20).flat_map(|i| entry(i).to_le_bytes()).collect::<Vec<u8>>();
        let random = |i: u64| xxhash_rust::xxh3::xxh3_64(&i.to_le_bytes());
        for table in [
            table(random),
            table(|i| i * i),
            table(|i| i),
            table(|i| i << 40 | i << 8),
            table(|i| if i % 4096 == 9 { 0xc3a20f } else { 0 }),
        ] {
            assert!(table.windows(2).filter(|pair| pair == &[0x0f, 0xa2]).count() > 10);
            assert_eq!(positions(&table, None), []);
        }
    }
}
