//! Finds the instructions that expose the host: `cpuid`, `xgetbv`, `rdrand`, `rdseed`, `rdpid`, `rdtsc`, `rdtscp` and
//! `rdpru`. Also finds `pause`, at which a thread that spins should give way.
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

use crate::sys::heap;
use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, OpKind, Register};
use pollux_runner_interface::memory_file::PAGE;
use std::collections::BTreeSet;
use std::ops::Range;

/// Replacement bytes after `0f`, which make the instruction trap on every CPU. `SYSTEM` and `RANDOM` cover the
/// instructions that start with `0f 01` and `0f c7`.
///
/// `RANDOM` is an invalid opcode with any prefix. The frequent ones are privileged instead (`clts`, `rdmsr`, `sysret`),
/// because KVM intercepts an invalid opcode, which then takes three times as long. QEMU 10 executes `invd` in user
/// mode, so that would not do.
pub(crate) const CPUID: u8 = 0x06;
pub(crate) const SYSTEM: u8 = 0x32;
pub(crate) const RDTSC: u8 = 0x07;
pub(crate) const RANDOM: u8 = 0x0c;
/// The bytes that they replace.
const ORIGINALS: [(u8, u8); 4] = [(CPUID, 0xa2), (SYSTEM, 0x01), (RDTSC, 0x31), (RANDOM, 0xc7)];
/// The replacement for the second byte of `pause`, which is `f3 90`. It is `hlt`.
pub(crate) const PAUSE: u8 = 0xf4;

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
/// How many ordinary instructions must lead to a match, to show that it is part of the last one.
const MIN_ORDINARY_BEFORE: usize = 4;
/// How many matches in `CHUNK_BYTES` are judged by their context, which is slow. Real code has far fewer.
const MAX_JUDGED_PER_CHUNK: usize = 512;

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

/// The CPU's own trapping of the time-stamp instructions and of `cpuid`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faulting {
    /// The host has CPUID faulting.
    pub(crate) covers_cpuid: bool,
    /// This code runs with faulting in any case, so those instructions stay as they are.
    pub(crate) is_required: bool,
}

/// The result of a search.
#[derive(Debug, Default)]
pub(crate) struct Sites {
    /// In ascending order.
    pub(crate) patches: Vec<Site>,
    /// The starts of the pages that must run with faulting, because a match that the CPU can trap may or may not be an
    /// instruction. No such match is patched in them.
    pub(crate) uncertain_pages: BTreeSet<u64>,
}

/// Builds the decoder's tables, which are not machine state. They take half a megabyte, and most workers never need them.
pub(crate) fn initialize() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| heap::with_process_heap(|| drop(Decoder::new(64, &[], DecoderOptions::NONE))));
}

/// Returns a decoder for `code`, which is at `pc`.
pub(crate) fn new_decoder(code: &[u8], pc: u64) -> Decoder<'_> {
    initialize();
    Decoder::with_ip(64, code, pc, DecoderOptions::NONE)
}

fn decode(code: &[u8]) -> Instruction {
    new_decoder(code, 0).decode()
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
        Mnemonic::Cpuid | Mnemonic::Pause | Mnemonic::Rdtsc => 2,
        Mnemonic::Rdtscp | Mnemonic::Rdpru => 3,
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

/// Returns whether an instruction copies, tests or clears a register of at least 32 bits, loads a constant into `eax`,
/// or shifts the upper half of a time stamp.
fn is_frequent(instruction: &Instruction) -> bool {
    let first = instruction.op0_register();
    let second = instruction.op1_register();
    match instruction.mnemonic() {
        Mnemonic::Mov => second.size() >= size_of::<u32>() || first == Register::EAX,
        Mnemonic::Shl => first == Register::RDX && instruction.immediate8() == 32,
        Mnemonic::Xor | Mnemonic::Test => second.size() >= size_of::<u32>() && first == second,
        _ => false,
    }
}

/// Decodes `code` from `start`, and skips invalid bytes one at a time.
fn instructions(code: &[u8], start: usize) -> impl Iterator<Item = (usize, Instruction)> {
    let mut next = start;
    let mut decoder = new_decoder(code, 0);
    std::iter::from_fn(move || {
        let at = next;
        let rest = code.get(next..).filter(|rest| !rest.is_empty())?;
        decoder.set_position(at).ok()?;
        decoder.set_ip(0);
        let mut instruction = decoder.decode();
        if instruction.is_invalid() || instruction.is_privileged() {
            instruction = decode_original(rest);
        }
        next += if instruction.is_invalid() { 1 } else { instruction.len() };
        Some((at, instruction))
    })
}

/// Returns whether the match in the middle of `context` is an instruction, judging only by the bytes around it.
/// Returns `None` if those do not look like code, or can be decoded in several ways.
fn is_site_in_context(context: &[u8; 2 * CONTEXT_BYTES]) -> Option<bool> {
    let reaches_site = |start: &usize| {
        let last = instructions(context, *start).take_while(|(at, _)| *at <= CONTEXT_BYTES).last();
        last.is_some_and(|(at, instruction)| is_site(&instruction, at as u64, CONTEXT_BYTES as u64))
    };
    let padding = context[..CONTEXT_BYTES].windows(PADDING_BYTES).rposition(|bytes| bytes == [0; PADDING_BYTES]);
    // One of any 15 consecutive offsets is a real boundary.
    let starts = padding.map_or(0..MAX_INSTRUCTION_BYTES, |at| at + PADDING_BYTES..at + PADDING_BYTES + 1);
    let agreeing: Vec<_> = starts.clone().filter(reaches_site).collect();
    if !agreeing.is_empty() && agreeing.len() * 4 < starts.len() * 3 {
        return None;
    }
    let (before, after): (Vec<_>, Vec<_>) =
        instructions(context, *agreeing.first().unwrap_or(&starts.start)).partition(|(at, _)| *at <= CONTEXT_BYTES);
    let ordinary = |(_, instruction): &(usize, Instruction)| Some(*instruction).filter(is_ordinary);
    let run_before: Vec<_> = before.iter().rev().map_while(ordinary).collect();
    let run_after: Vec<_> = after.iter().map_while(ordinary).collect();
    if agreeing.is_empty() {
        // After data or padding, decoding may not have found the real boundaries yet.
        let follows_function = run_before.get(1).is_some_and(|it| it.flow_control() == FlowControl::Return);
        return (run_before.len() >= MIN_ORDINARY_BEFORE && !follows_function && !run_after.is_empty())
            .then_some(false);
    }
    // A table of similar entries can decode to a long run, but not to one with the most frequent instructions.
    let run = [run_before, run_after].concat();
    (run.len() >= MIN_ORDINARY_RUN && run.iter().filter(|it| is_frequent(it)).count() >= MIN_FREQUENT).then_some(true)
}

/// Decodes from the instruction at `*cursor` to the one that contains `opcode`, and leaves the cursor there. Returns
/// whether that is a site, or `None` after an invalid instruction.
fn is_site_after(code: Reader, cursor: &mut u64, opcode: u64) -> Option<bool> {
    loop {
        let base = *cursor;
        let len = (opcode - *cursor + 1).min(CHUNK_BYTES) as usize;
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

/// Calls `visit` with the position of each byte that may begin a site's opcode, the site's trap, and whether it
/// reads the time-stamp counter.
fn for_each_match(code: Reader, range: Range<u64>, mut visit: impl FnMut(u64, u8, bool)) {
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
                any | ((a == 0x0f) & ((b == 0xa2) | (b == 0x01) | (b == 0x31) | (b == 0xc7)))
                    | ((a == 0xf3) & (b == 0x90))
            };
            if !bytes[start..end].iter().zip(&bytes[start + 1..]).fold(false, has_match) {
                continue;
            }
            for at in start..end {
                match bytes[at..] {
                    [0x0f, 0xa2, ..] => visit(base + at as u64, CPUID, false),
                    [0xf3, 0x90, ..] => visit(base + at as u64, PAUSE, false),
                    [0x0f, 0x31, ..] => visit(base + at as u64, RDTSC, true),
                    [0x0f, 0x01, 0xf9 | 0xfd, ..] => visit(base + at as u64, SYSTEM, true),
                    [0x0f, 0x01, 0xd0, ..] => visit(base + at as u64, SYSTEM, false),
                    [0x0f, 0xc7, 0xf0..=0xff, ..] => visit(base + at as u64, RANDOM, false),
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

/// Returns the sites whose opcode starts in `range`. `code` may also be read around that range.
/// `boundary_before` returns the position of an instruction from which only instructions lead to a position, if one is
/// known.
pub(crate) fn find_sites(
    code: Reader,
    range: Range<u64>,
    faulting: Faulting,
    boundary_before: impl Fn(u64) -> Option<u64>,
) -> Sites {
    let mut patches = Vec::new();
    let mut uncertain_pages = BTreeSet::new();
    let mut guessed_pages = BTreeSet::new();
    let mut cursor = 0;
    let mut judged = (0, 0);
    for_each_match(code, range, |opcode, trap, reads_counter| {
        let can_fault = reads_counter || (trap == CPUID && faulting.covers_cpuid);
        if can_fault && faulting.is_required {
            return;
        }
        let exact = boundary_before(opcode).and_then(|start| {
            cursor = cursor.max(start);
            is_site_after(code, &mut cursor, opcode)
        });
        // A `pause` that is missed costs only time, so it is never guessed.
        let is_site = exact.or((trap == PAUSE).then_some(false)).or_else(|| {
            let chunk = opcode / CHUNK_BYTES;
            judged = (chunk, if judged.0 == chunk { judged.1 + 1 } else { 1 });
            // Matches that faulting can cover must leave the other half of the limit to those that it cannot.
            (judged.1 <= MAX_JUDGED_PER_CHUNK >> u8::from(can_fault)).then_some(())?;
            let mut context = [0; 2 * CONTEXT_BYTES];
            let before = opcode.min(CONTEXT_BYTES as u64);
            code(opcode - before, &mut context[CONTEXT_BYTES - before as usize..]);
            is_site_in_context(&context)
        });
        if can_fault && is_site.is_none() {
            uncertain_pages.insert(page_of(opcode));
        } else if can_fault && is_site == Some(true) && exact.is_none() {
            guessed_pages.insert(page_of(opcode));
        }
        patches.extend((is_site == Some(true)).then_some((Site { position: opcode + 1, trap }, can_fault)));
    });
    // This code probably contains tables, which a wrong guess would damage.
    if !uncertain_pages.is_empty() {
        uncertain_pages.append(&mut guessed_pages);
    }
    patches.retain(|(site, can_fault)| !(*can_fault && uncertain_pages.contains(&page_of(site.position - 1))));
    Sites { patches: patches.into_iter().map(|(site, _)| site).collect(), uncertain_pages }
}

fn page_of(position: u64) -> u64 {
    position / PAGE * PAGE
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
        let sites = find_sites(&slice_reader(code), 0..code.len() as u64, Faulting::default(), |_| function);
        sites.patches.iter().map(|site| site.position).collect()
    }

    #[test]
    fn operands_are_not_patched() {
        // `mov $0xa20f, %eax; cpuid; rdrand %rax; ret`
        let code = [0xb8, 0x0f, 0xa2, 0, 0, 0x0f, 0xa2, 0x48, 0x0f, 0xc7, 0xf0, 0xc3];
        assert_eq!(positions(&code, Some(0)), [6, 9]);
        assert_eq!(straight_line(&slice_reader(&code), 0), 0..11);
    }

    #[test]
    fn faulting_is_needed_only_for_a_match_that_cannot_be_decoded() {
        // `jne .+0x11; xor %eax, %eax; rdtsc; rdtscp; cpuid; ret`
        let code = [0x75, 0x0f, 0x31, 0xc0, 0x0f, 0x31, 0x0f, 0x01, 0xf9, 0x0f, 0xa2, 0xc3];
        let search = |start, covers_cpuid, function| {
            let faulting = Faulting { covers_cpuid, is_required: false };
            let sites = find_sites(&slice_reader(&code), start..code.len() as u64, faulting, |_| function);
            (sites.patches.len(), !sites.uncertain_pages.is_empty())
        };
        assert_eq!(positions(&code, Some(0)), [5, 7, 10]);
        assert_eq!([search(0, true, Some(0)), search(0, false, None)], [(3, false), (0, true)]);
        assert_eq!([search(9, true, None), search(9, false, None)], [(0, true), (0, false)]);
    }

    #[test]
    fn rdtsc_after_data_is_patched_or_left_to_faulting() {
        // `rdtsc; shl $32, %rdx; or %rdx, %rax; ret`
        let function = [0x0f, 0x31, 0x48, 0xc1, 0xe2, 0x20, 0x48, 0x09, 0xd0, 0xc3];
        for (len, byte) in (0..40).flat_map(|len| [0, 0x90, 0xcc, 0xff].map(|byte| (len, byte))) {
            let code = [&function[2..].repeat(20)[..], &vec![byte; len], &function].concat();
            let sites = find_sites(&slice_reader(&code), 0..code.len() as u64, Faulting::default(), |_| None);
            assert!(sites.uncertain_pages.len() + sites.patches.len() == 1, "after {len} bytes {byte:#x}");
        }
    }

    #[test]
    fn table_leaves_only_its_own_page_to_faulting() {
        let mut code = vec![0xff; 2 * PAGE as usize];
        // `rdtsc; ret` as a function, and the same bytes in a table.
        code[..3].copy_from_slice(&[0x0f, 0x31, 0xc3]);
        code.copy_within(..3, PAGE as usize + 500);
        let function = |position| (position < 3).then_some(0);
        let sites = find_sites(&slice_reader(&code), 0..2 * PAGE, Faulting::default(), function);
        assert_eq!(Vec::from_iter(sites.patches.iter().map(|site| site.position)), [1]);
        assert_eq!(Vec::from_iter(sites.uncertain_pages), [PAGE]);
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
            assert!(positions(&table, None).is_empty());
        }
    }
}
