//! Counters, which make a loop without syscalls take steps, so that all replicas can stop it at the same place.
//!
//! One instruction of the loop is changed to lead through a stub. The stub counts down in the context, without using
//! flags or the stack, and exits at zero. Every step resets the count.
//!
//! ```text
//! a branch with a 32-bit distance:  call stub         stub:  count; jmp target
//! another long instruction:         jmp stub          stub:  the instruction; count; jmp next
//! a pair of short instructions:     cs cs jmp stub    stub:  both instructions; count; jmp next
//! ```
//!
//! A pair is used only in a loop that has neither of the others. Its prefixes and the choice of its stub put an invalid
//! opcode where the second instruction began, whose trap [`Counters::enter_pair`] resolves. The primary chooses the site
//! and logs it.
//!
//! Generated code may be read, moved and rewritten, so it gets such a counter only at a safepoint poll of HotSpot. That JVM
//! does not move code, and neither reads nor changes these instructions. Source: OpenJDK, JEP 312, "Thread-Local
//! Handshakes". The code of V8 and .NET gets another kind: [`super::call_counter`].

use crate::call_counter::{self, CallCounters};
use crate::code::new_decoder;
use crate::generator::Generator;
use crate::patch::{
    CS_PREFIX, INVALID_OPCODES, Patch, Stubs, distance, encode_jump, encode_leave, encode_store, stub_address,
};
use crate::sys::enter::{COUNTDOWN_ADDRESS, COUNTER_STUB, SCRATCH_ADDRESS, STUB_INDEX_ADDRESS};
use crate::sys::memory::{LOW_STUBS, is_guest_address};
use iced_x86::{Code, FlowControl, Instruction, Mnemonic, Register};
use pollux_runner_interface::preemption::CounterSite;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const MAX_INSTRUCTION_BYTES: usize = 15;
const JUMP_BYTES: usize = 5;
/// The byte of a pair's jump at which the second instruction began. It is the second byte of the distance.
const PAIR_TRAP_OFFSET: usize = 2;
/// A thread may resume at the second instruction of a pair. After this many traps there, a branch must lead to it.
const MAX_PAIR_ENTRIES: u32 = 64;
/// The length of the instruction that restores `rcx`.
const RESTORE_BYTES: usize = 8;
/// Syscalls need the other stubs.
const MAX_COUNTERS: usize = 2048;
/// A counter that runs more often than once in this many instructions slows its loop down noticeably.
const COSTLY_PERIOD: usize = 48;
/// Code that is this near to one of V8's checks is V8's too. Its code is in a range of its own, between guard pages.
const V8_CODE_DISTANCE: u64 = 4096;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Counter {
    site: u64,
    /// Where the thread continues after the stub.
    next: u64,
}

/// The writes that add a counter, and the index of its stub.
pub(crate) struct CounterPatch {
    pub(crate) index: usize,
    pub(crate) patch: Patch,
}

/// A thread's arrival at the second instruction of a pair.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct PairEntry {
    /// Where that instruction is in the stub.
    pub(crate) moved_pc: u64,
    pub(crate) site: u64,
    /// The original instructions, if the traps are so frequent that they should be restored.
    pub(crate) code_to_restore: Option<Vec<u8>>,
}

/// A machine's counters, keyed by the index of their stubs.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Counters {
    by_stub: BTreeMap<usize, Counter>,
    by_site: BTreeMap<(u64, Vec<u8>), usize>,
    pub(crate) calls: CallCounters,
    /// The stubs that only HotSpot's generated code uses. They are free when the address spaces with that code have ended. The
    /// patched code of a file outlives its processes.
    #[serde(default)]
    generated: BTreeSet<usize>,
    /// How often threads have arrived at the second instruction of a pair, by its address.
    #[serde(default)]
    pair_entries: BTreeMap<u64, u32>,
}

pub(crate) fn decode(code: &[u8], pc: u64) -> Instruction {
    new_decoder(code, pc).decode()
}

fn is_long_branch(instruction: &Instruction) -> bool {
    matches!(instruction.code(), Code::Call_rel32_64 | Code::Jmp_rel32_64) || instruction.is_jcc_near()
}

/// Returns whether `code` may begin with an x87 instruction. Those record their address.
pub(crate) fn is_x87(code: &[u8]) -> bool {
    code.iter().take(3).any(|byte| (0xd8..=0xdf).contains(byte))
}

/// Returns whether the instruction does the same at another address.
pub(crate) fn is_movable(instruction: &Instruction, code: &[u8]) -> bool {
    instruction.flow_control() == FlowControl::Next
        && instruction.memory_base() != Register::EIP
        && !instruction.is_string_instruction()
        && !is_x87(code)
}

/// Returns the length of the first instruction, if `code` is exactly a pair that a jump can replace.
fn first_of_pair(code: &[u8]) -> Option<usize> {
    let first = decode(code, 0);
    let (first_code, second_code) = code.split_at_checked(first.len())?;
    let second = decode(second_code, 0);
    let lengths_fit = (PAIR_TRAP_OFFSET..JUMP_BYTES).contains(&first.len())
        && (JUMP_BYTES - PAIR_TRAP_OFFSET..JUMP_BYTES).contains(&second.len())
        && second.len() == second_code.len();
    let can_move = |instruction, code| is_traceable(instruction) && is_movable(instruction, code);
    (lengths_fit && can_move(&first, first_code) && can_move(&second, second_code)).then_some(first.len())
}

/// Returns what replaces `code` at `site` so that it leads to the stub `index`, or `None` if that stub does not fit.
fn encode_site(site: u64, code: &[u8], index: usize) -> Option<SitePatch> {
    let stub = stub_address(index);
    if is_long_branch(&decode(code, site)) {
        // The branch keeps its opcode.
        let jump_at = site + (code.len() - JUMP_BYTES) as u64;
        let jump = encode_jump(distance(jump_at, stub)?);
        return Some(SitePatch { addr: jump_at + 1, bytes: jump[1..].to_vec() });
    }
    let first_len = first_of_pair(code);
    let mut bytes = vec![CS_PREFIX; first_len.map_or(0, |len| len - PAIR_TRAP_OFFSET)];
    bytes.extend(encode_jump(distance(site + bytes.len() as u64, stub)?));
    if first_len.is_some_and(|len| !INVALID_OPCODES.contains(&bytes[len])) {
        return None;
    }
    // `nop`s follow the jump, so that a later scan can decode the function.
    bytes.resize(code.len(), 0x90);
    Some(SitePatch { addr: site, bytes })
}

struct SitePatch {
    addr: u64,
    bytes: Vec<u8>,
}

/// Returns whether the instruction can be a part of a safepoint poll, which reads a field of the thread in `r15`.
pub(crate) fn reads_thread_state(instruction: &Instruction) -> bool {
    let is_field = instruction.memory_base() == Register::R15 && instruction.memory_index() == Register::None;
    is_field && (instruction.code() == Code::Mov_r64_rm64 || is_whole_poll(instruction))
}

/// Returns whether an instruction that reads the thread's state is the poll of the interpreter, or of a method's return.
fn is_whole_poll(instruction: &Instruction) -> bool {
    (instruction.code() == Code::Test_rm8_imm8 && instruction.immediate8() == 1)
        || (instruction.code() == Code::Cmp_r64_rm64 && instruction.op0_register() == Register::RSP)
}

/// Returns the register with the polling page's address, if the instruction is the poll of a compiled loop.
fn polled_register(instruction: &Instruction) -> Option<Register> {
    let is_poll = instruction.code() == Code::Test_rm32_r32
        && instruction.op1_register() == Register::EAX
        && instruction.memory_displacement64() == 0;
    is_poll.then(|| instruction.memory_base())
}

/// Returns whether the instruction can be executed with the trap flag set, and without becoming a step.
pub(crate) fn is_traceable(instruction: &Instruction) -> bool {
    use Mnemonic::*;
    let leaves_guest = is_long_branch(instruction) && !is_guest_address(instruction.near_branch_target());
    let calls_stub = instruction.code() == Code::Call_rm64 && LOW_STUBS.contains(&instruction.memory_displacement64());
    !(instruction.is_invalid()
        || leaves_guest
        || calls_stub
        || instruction.flow_control() == FlowControl::Interrupt
        || instruction.op0_register() == Register::SS
        || matches!(instruction.mnemonic(), Pushf | Pushfq | Popf | Popfq | Iret | Iretd | Iretq | Syscall | Sysenter))
}

/// Where an instruction is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    File,
    PrivateMemory,
    SharedMemory,
}

/// Instructions that could have a counter.
#[derive(Clone, Debug)]
struct Candidate {
    addr: u64,
    code: Vec<u8>,
    /// It is no branch, and would be moved into the stub.
    is_moved: bool,
    is_pair: bool,
    /// How often it would have counted.
    passes: usize,
}

/// The candidates for a counter among the instructions that a thread executes.
pub(crate) struct Trace {
    generator: Option<Generator>,
    /// Keyed by address and length.
    candidates: BTreeMap<(u64, usize), Candidate>,
    /// In generated code, the last instruction that has loaded each register from the thread's state.
    loads: BTreeMap<Register, Candidate>,
    /// In generated code, the instructions since the last one that a call cannot replace.
    run: Vec<Candidate>,
    /// In the code of a file, the last instruction.
    previous: Option<Candidate>,
    branch_targets: BTreeSet<u64>,
    v8_checks: BTreeSet<u64>,
    len: usize,
}

impl Trace {
    pub(crate) fn new(generator: Option<Generator>) -> Self {
        Self {
            generator,
            candidates: BTreeMap::new(),
            loads: BTreeMap::new(),
            run: Vec::new(),
            previous: None,
            branch_targets: BTreeSet::new(),
            v8_checks: BTreeSet::new(),
            len: 0,
        }
    }

    /// Keeps patches away from the branch targets that `counters` has found.
    pub(crate) fn avoid_known_targets(&mut self, counters: &Counters) {
        let entered = counters.pair_entries.iter().filter(|(_, count)| **count >= MAX_PAIR_ENTRIES);
        self.branch_targets.extend(entered.map(|(addr, _)| *addr));
    }

    /// Records an instruction that has led to `next_pc`.
    pub(crate) fn add(&mut self, instruction: &Instruction, code: &[u8], next_pc: u64, origin: Origin) {
        self.len += 1;
        if next_pc != instruction.next_ip() {
            self.branch_targets.insert(next_pc);
        }
        if instruction.flow_control() == FlowControl::ConditionalBranch {
            self.branch_targets.insert(instruction.near_branch_target());
        }
        let is_taken = is_long_branch(instruction) && next_pc == instruction.near_branch_target();
        let is_movable = instruction.len() >= JUMP_BYTES && is_movable(instruction, code);
        let candidate = Candidate {
            addr: instruction.ip(),
            code: code[..instruction.len()].to_vec(),
            is_moved: !is_taken,
            is_pair: false,
            passes: 0,
        };
        if origin == Origin::File {
            self.count_pair(candidate.clone());
            if is_taken || is_movable {
                self.count(candidate);
            }
        } else if self.generator == Some(Generator::V8) {
            if call_counter::is_v8_interrupt_check(instruction) {
                self.v8_checks.insert(instruction.ip());
            }
            if self.is_near_v8_check(instruction.ip()) {
                self.extend_run(instruction, candidate);
            }
        } else if self.generator == Some(Generator::DotNet) && origin == Origin::SharedMemory {
            self.extend_run(instruction, candidate);
        } else if self.generator == Some(Generator::HotSpot) && is_movable && reads_thread_state(instruction) {
            if is_whole_poll(instruction) {
                self.count(candidate);
            } else {
                self.loads.insert(instruction.op0_register(), candidate);
            }
        } else if let Some(load) = polled_register(instruction).and_then(|register| self.loads.remove(&register)) {
            self.count(load);
        }
    }

    /// Counts `second` together with the instruction before it, if a jump can replace them.
    fn count_pair(&mut self, second: Candidate) {
        let Some(mut pair) = self.previous.replace(second.clone()) else { return };
        let is_adjacent = pair.addr + pair.code.len() as u64 == second.addr;
        pair.code.extend(second.code);
        pair.is_pair = true;
        if is_adjacent && first_of_pair(&pair.code).is_some() {
            self.count(pair);
        }
    }

    /// Counts the fewest instructions up to this one that a call can replace.
    fn extend_run(&mut self, instruction: &Instruction, last: Candidate) {
        if self.run.last().is_some_and(|previous| previous.addr + previous.code.len() as u64 != last.addr) {
            self.run.clear();
        }
        if !call_counter::is_movable(instruction, &last.code) {
            return;
        }
        self.run.push(last.clone());
        let mut candidate = last;
        for previous in self.run.iter().rev().skip(1) {
            if candidate.code.len() >= call_counter::CALL_BYTES {
                break;
            }
            candidate.addr = previous.addr;
            candidate.code.splice(0..0, previous.code.iter().copied());
        }
        if call_counter::inner_offsets(&candidate.code).is_some() {
            self.count(candidate);
        }
    }

    fn count(&mut self, candidate: Candidate) {
        self.candidates.entry((candidate.addr, candidate.code.len())).or_insert(candidate).passes += 1;
    }

    fn is_near_v8_check(&self, addr: u64) -> bool {
        self.v8_checks.range(addr.saturating_sub(V8_CODE_DISTANCE)..addr + V8_CODE_DISTANCE).next().is_some()
    }

    fn has_branch_into(&self, candidate: &Candidate) -> bool {
        let inside = candidate.addr + 1..candidate.addr + candidate.code.len() as u64;
        self.branch_targets.range(inside).next().is_some()
    }

    /// Returns the rarest candidate that has run at least `min_passes` times. A branch is preferred, and a pair
    /// comes last.
    pub(crate) fn best(&self, space: u32, min_passes: usize) -> Option<CounterSite> {
        let repeated = self.candidates.values().filter(|candidate| candidate.passes >= min_passes);
        let whole = repeated.filter(|candidate| !self.has_branch_into(candidate));
        let cost = |candidate: &&Candidate| (candidate.is_pair, candidate.passes + usize::from(candidate.is_moved));
        let best = whole.min_by_key(cost)?;
        // Code that was not traced may jump into a pair, and then traps each time.
        let is_costly = best.is_pair || best.passes * COSTLY_PERIOD > self.len;
        Some(CounterSite { space, addr: best.addr, code: best.code.clone(), is_costly })
    }
}

/// Encodes an instruction with `rcx` or `ecx` and the operand at `addr`.
pub(crate) fn encode_with_rcx(opcode: &[u8], addr: u32) -> Vec<u8> {
    [opcode, &[0x0c, 0x25], &addr.to_le_bytes()].concat()
}

/// Encodes the code that counts. At zero, it jumps to the exit with `rcx` saved in the context.
///
/// `exit_distance` gets the length of the code up to the end of that jump, and returns the jump's distance.
pub(crate) fn encode_countdown(exit_distance: impl FnOnce(usize) -> i8) -> Vec<u8> {
    let mut code = encode_with_rcx(&[0x48, 0x89], SCRATCH_ADDRESS);
    code.extend(encode_with_rcx(&[0x8b], COUNTDOWN_ADDRESS));
    // `lea -1(%rcx), %ecx`
    code.extend([0x8d, 0x49, 0xff]);
    code.extend(encode_with_rcx(&[0x89], COUNTDOWN_ADDRESS));
    // `jrcxz`
    let distance = exit_distance(code.len() + 2);
    code.extend([0xe3, distance as u8]);
    code.extend(encode_with_rcx(&[0x48, 0x8b], SCRATCH_ADDRESS));
    code
}

/// Encodes the exit of the stub `index`.
pub(crate) fn encode_exit(index: usize) -> Vec<u8> {
    [encode_store(STUB_INDEX_ADDRESS, index as u32 | COUNTER_STUB), encode_leave()].concat()
}

/// Appends the code that counts and continues at `next` to the stub `index`.
fn encode_count(stub: &mut Vec<u8>, index: usize, next: u64) -> Option<()> {
    stub.extend(encode_countdown(|_| (RESTORE_BYTES + JUMP_BYTES) as i8));
    stub.extend(encode_jump(distance(stub_address(index) + stub.len() as u64, next)?));
    stub.extend(encode_exit(index));
    Some(())
}

/// Returns `code`, which is at `site`, as it must be encoded at `to`. The instructions of a pair are too short to contain
/// an address.
pub(crate) fn relocate(code: &[u8], site: u64, to: u64) -> Option<Vec<u8>> {
    let mut decoder = new_decoder(code, site);
    let instruction = decoder.decode();
    let mut moved = code.to_vec();
    if instruction.is_ip_rel_memory_operand() {
        let at = decoder.get_constant_offsets(&instruction).displacement_offset();
        let displacement = instruction.ip_rel_memory_address().wrapping_sub(to + moved.len() as u64) as i64;
        moved[at..at + 4].copy_from_slice(&i32::try_from(displacement).ok()?.to_le_bytes());
    }
    Some(moved)
}

impl Counters {
    /// Returns the patch that counts at `site`, where `code` is, or `None` if those instructions do not allow one.
    pub(crate) fn patch(&mut self, stubs: &mut Stubs, site: u64, code: &[u8], origin: Origin) -> Option<CounterPatch> {
        let instruction = decode(code, site);
        let is_branch = is_long_branch(&instruction);
        let is_single = instruction.len() == code.len()
            && code.len() >= JUMP_BYTES
            && is_traceable(&instruction)
            && (is_branch || is_movable(&instruction, code));
        if !is_single && first_of_pair(code).is_none() {
            return None;
        }
        let index = self.stub_for(stubs, site, code, origin)?;
        self.pair_entries.remove(&(site + instruction.len() as u64));
        let next = if is_branch { instruction.near_branch_target() } else { site + code.len() as u64 };
        let mut stub = if is_branch { Vec::new() } else { relocate(code, site, stub_address(index))? };
        encode_count(&mut stub, index, next)?;
        let SitePatch { addr, bytes } = encode_site(site, code, index)?;
        self.by_stub.insert(index, Counter { site: if is_branch { next } else { site }, next });
        Some(CounterPatch { index, patch: Patch { site: (addr, bytes), stub: (stub_address(index), stub) } })
    }

    fn stub_for(&mut self, stubs: &mut Stubs, site: u64, code: &[u8], origin: Origin) -> Option<usize> {
        if let Some(&index) = self.by_site.get(&(site, code.to_vec())) {
            if origin == Origin::File {
                self.generated.remove(&index);
            }
            return Some(index);
        }
        if self.by_site.len() >= MAX_COUNTERS {
            stubs.set_has_run_out();
            return None;
        }
        let index = stubs.allocate_pair(site, |index| encode_site(site, code, index).is_some())?;
        self.by_site.insert((site, code.to_vec()), index);
        if origin != Origin::File {
            self.generated.insert(index);
        }
        Some(index)
    }

    /// Frees the stubs of generated code, except those in `used`.
    pub(crate) fn free_unused(&mut self, stubs: &mut Stubs, used: &BTreeSet<usize>) {
        let unused: BTreeSet<usize> = self.generated.difference(used).copied().collect();
        if unused.is_empty() {
            return;
        }
        self.generated.retain(|index| !unused.contains(index));
        self.by_stub.retain(|index, _| !unused.contains(index));
        self.by_site.retain(|_, index| !unused.contains(index));
        for index in unused {
            stubs.free_pair(index);
        }
    }

    /// Records a trap at `pc`, if the second instruction of a pair began there. `has_code` tells whether the guest has
    /// the given bytes at an address.
    pub(crate) fn enter_pair(&mut self, pc: u64, mut has_code: impl FnMut(u64, &[u8]) -> bool) -> Option<PairEntry> {
        let sites = (pc.saturating_sub(JUMP_BYTES as u64), Vec::new())..(pc, Vec::new());
        for ((site, code), &index) in self.by_site.range(sites) {
            let offset = pc - site;
            if first_of_pair(code) == Some(offset as usize)
                && let Some(patch) = encode_site(*site, code, index)
                && has_code(patch.addr, &patch.bytes)
            {
                let count = self.pair_entries.entry(pc).or_default();
                *count = count.saturating_add(1);
                let code_to_restore = (*count >= MAX_PAIR_ENTRIES).then(|| code.clone());
                return Some(PairEntry { moved_pc: stub_address(index) + offset, site: *site, code_to_restore });
            }
        }
        None
    }

    /// Returns where a thread continues that has exited through the counter in [`super::sys::enter::Trap::stub`]. A
    /// forged value yields an address that faults. `pc` is the context's, where a called stub stores its return address.
    #[inline]
    pub(crate) fn next_pc(&self, stub: u32, pc: u64) -> u64 {
        let index = (stub & !COUNTER_STUB) as usize;
        match self.by_stub.get(&index) {
            Some(counter) => counter.next,
            None => self.calls.call_len(index).map_or(0, |len| pc.wrapping_sub(len)),
        }
    }

    /// Returns the address in the program that corresponds to `pc`, which may be that of a moved instruction.
    pub(crate) fn original_pc(&self, pc: u64) -> u64 {
        if is_guest_address(pc) {
            return pc;
        }
        let Some((&index, counter)) = self.by_stub.iter().rfind(|(index, _)| stub_address(**index) <= pc) else {
            return pc;
        };
        let offset = pc - stub_address(index);
        if offset == 0 || offset < counter.next - counter.site { counter.site + offset } else { pc }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SITE: u64 = 0x4000_1000;

    /// `add $1, %rax`, `add %r8, %rdx` and `inc %ecx`.
    const SHORT: [&[u8]; 3] = [&[0x48, 0x83, 0xc0, 0x01], &[0x4c, 0x01, 0xc2], &[0xff, 0xc1]];

    fn patch(code: &[u8]) -> Option<Patch> {
        let counter = Counters::default().patch(&mut Stubs::default(), SITE, code, Origin::File)?;
        Some(counter.patch)
    }

    #[test]
    fn second_instruction_of_a_pair_continues_in_the_stub() {
        for first in SHORT {
            for second in &SHORT[..2] {
                let code = [first, second].concat();
                let mut counters = Counters::default();
                let counter = counters.patch(&mut Stubs::default(), SITE, &code, Origin::File).expect("patch a pair");
                let Patch { site: (_, jump), stub: (start, stub) } = counter.patch;
                assert_eq!(jump.len(), code.len());
                assert_eq!(decode(&jump, SITE).near_branch_target(), start);
                assert!(decode(&jump[first.len()..], 0).is_invalid());
                assert!(stub.starts_with(&code));

                let original = SITE + first.len() as u64;
                let moved = start + first.len() as u64;
                let entry = counters.enter_pair(original, |addr, bytes| addr == SITE && bytes == jump);
                assert_eq!(entry, Some(PairEntry { moved_pc: moved, site: SITE, code_to_restore: None }));
                assert_eq!(counters.enter_pair(original, |_, _| false), None, "other code at the same address");
                assert_eq!(counters.enter_pair(original - 1, |_, _| true), None);
                assert_eq!(counters.original_pc(moved), original);
            }
        }
        assert!(patch(&[SHORT[0], SHORT[2]].concat()).is_none(), "the jump would not fit");
    }

    #[test]
    fn pair_is_not_chosen_if_a_branch_leads_into_it() {
        let code = [SHORT[0], SHORT[1]].concat();
        let has_site = |counters: &Counters, branch: [u8; 2]| {
            let mut trace = Trace::new(None);
            trace.avoid_known_targets(counters);
            for (addr, code) in [(SITE - 2, &branch[..]), (SITE, SHORT[0]), (SITE + 4, SHORT[1])] {
                trace.add(&decode(code, addr), code, addr + code.len() as u64, Origin::File);
            }
            trace.best(1, 1).is_some()
        };
        let mut counters = Counters::default();
        // A `je` that is not taken, to the second instruction or behind it.
        assert!(!has_site(&counters, [0x74, 4]));
        assert!(has_site(&counters, [0x74, 7]));

        counters.patch(&mut Stubs::default(), SITE, &code, Origin::File).expect("patch the pair");
        for count in 1..=MAX_PAIR_ENTRIES {
            let entry = counters.enter_pair(SITE + 4, |_, _| true).expect("enter the pair");
            assert_eq!(entry.code_to_restore.is_some(), count == MAX_PAIR_ENTRIES);
        }
        assert!(!has_site(&counters, [0x74, 7]));
    }

    #[test]
    fn stubs_of_ended_processes_are_used_again() {
        // `mov 0x458(%r15), %r10`
        let poll = [0x4d, 0x8b, 0x97, 0x58, 4, 0, 0];
        let mut counters = Counters::default();
        let mut stubs = Stubs::default();
        let of_file = counters.patch(&mut stubs, SITE, &poll, Origin::File).expect("patch a file").index;
        let mut sites = (SITE + 16..).step_by(16);
        for _ in 0..10 {
            let mut indices = Vec::new();
            while let Some(counter) =
                counters.patch(&mut stubs, sites.next().expect("a site"), &poll, Origin::PrivateMemory)
            {
                indices.push(counter.index);
            }
            assert!(indices.len() >= MAX_COUNTERS - 2 && stubs.take_has_run_out());
            counters.free_unused(&mut stubs, &BTreeSet::from([indices[0]]));
            assert_eq!(Vec::from_iter(counters.by_stub.keys().copied()), [of_file, indices[0]]);
        }
    }

    #[test]
    fn branch_keeps_its_condition() {
        let Patch { site, stub } = patch(&[0x0f, 0x85, 0x10, 0, 0, 0]).expect("patch a jne");
        assert_eq!(site.0, SITE + 2);
        assert_eq!(decode(&[&[0x0f, 0x85], &site.1[..]].concat(), SITE).near_branch_target(), stub.0);
        let instructions: Vec<_> = new_decoder(&stub.1, stub.0).into_iter().collect();
        assert!(instructions.iter().all(|instruction| instruction.rflags_modified() == 0 && !instruction.is_invalid()));
        assert!(instructions.iter().any(|instruction| instruction.near_branch_target() == SITE + 0x16));
    }

    #[test]
    fn generated_code_is_counted_only_at_safepoint_polls() {
        let best = |generator, instructions: &[&[u8]]| {
            let mut trace = Trace::new(generator);
            for (addr, code) in (SITE..).step_by(16).zip(instructions) {
                trace.add(&decode(code, addr), code, addr + 16, Origin::PrivateMemory);
            }
            trace.best(1, 1).map(|site| site.addr)
        };
        // `mov 0x458(%r15), %r10`, `test %eax, (%r10)`, `cmp 0x450(%r15), %rsp` and `mov $1, %eax`.
        let load: &[u8] = &[0x4d, 0x8b, 0x97, 0x58, 4, 0, 0];
        let test: &[u8] = &[0x41, 0x85, 0x02];
        let compare: &[u8] = &[0x49, 0x3b, 0xa7, 0x50, 4, 0, 0];
        let other: &[u8] = &[0xb8, 1, 0, 0, 0];
        assert_eq!(best(Some(Generator::HotSpot), &[other, load, other, test]), Some(SITE + 16));
        assert_eq!(best(Some(Generator::HotSpot), &[other, compare]), Some(SITE + 16));
        assert_eq!(best(Some(Generator::HotSpot), &[test, other, load]), None);
        assert_eq!(best(None, &[load, test, compare]), None);
    }

    #[test]
    fn call_does_not_replace_the_target_of_a_branch() {
        // `add $1, %r11d`, `mov %r11, %rdi`, and a short jump to either.
        let code = [0x41, 0x83, 0xc3, 0x01, 0x49, 0x8b, 0xfb, 0xeb, 0];
        let best = |target| {
            let mut trace = Trace::new(Some(Generator::DotNet));
            for (offset, next_pc) in [(0, SITE + 4), (4, SITE + 7), (7, target)] {
                trace.add(
                    &decode(&code[offset..], SITE + offset as u64),
                    &code[offset..],
                    next_pc,
                    Origin::SharedMemory,
                );
            }
            trace.best(1, 1).map(|site| site.code)
        };
        assert_eq!(best(SITE).as_deref(), Some(&code[..7]));
        assert_eq!(best(SITE + 4), None);
    }

    #[test]
    fn code_of_another_compiler_gets_no_call() {
        // `cmp -0x60(%r13), %rsp` and `mov 0x100(%rdi), %rax`.
        let check = [0x49, 0x3b, 0x65, 0xa0];
        let load = [0x48, 0x8b, 0x87, 0, 1, 0, 0];
        let has_site = |generator, addr| {
            let mut trace = Trace::new(generator);
            trace.add(&decode(&check, SITE), &check, SITE + 4, Origin::PrivateMemory);
            trace.add(&decode(&load, addr), &load, addr + 7, Origin::PrivateMemory);
            trace.best(1, 1).is_some()
        };
        assert!(has_site(Some(Generator::V8), SITE + 100));
        assert!(!has_site(Some(Generator::V8), SITE + 2 * V8_CODE_DISTANCE));
        assert!(!has_site(Some(Generator::DotNet), SITE + 100));
    }

    #[test]
    fn moved_instruction_keeps_its_operand() {
        // `cmpl $7, 0x20(%rip)`, whose displacement is not at its end.
        let Patch { stub, .. } = patch(&[0x83, 0x3d, 0x20, 0, 0, 0, 7]).expect("move a cmp");
        assert_eq!(decode(&stub.1, stub.0).ip_rel_memory_address(), SITE + 0x27);
        assert!(stub.1.len() <= 128);
        for code in [&[0xeb, 0xfe][..], &[0x48, 0xff, 0xc0], &[0xff, 0x15, 0, 0, 0, 0], &[0xdd, 0x05, 0, 0, 0, 0], &[]]
        {
            assert!(patch(code).is_none(), "{code:x?}");
        }
    }
}
