//! Generates the unprivileged suite: random sequences of all computational instructions, in machine mode without paging
//! or PMP. Traps are logged and skipped.

use crate::generate::{CaseGenerator, OpcodeEntry, is_unprivileged, opcode_entries};
use crate::random::Random;
use crate::record::{
    Batch, CODE, Case, END, ENTRY, FCSR, FP_REGS, MAX_LOGGED_TRAPS, RECORD_BYTES, SCRATCH, SCRATCH_BYTES, TRAP_LIMIT,
};

const MPP_MACHINE: u64 = 3 << 11;
const MPIE: u64 = 1 << 7;

/// Generates case `index` of `seed` for the given slot of a batch.
pub(crate) fn generate_case(seed: u64, index: usize, slot: usize, entries: &[OpcodeEntry]) -> Case {
    let mut random = Random::for_case(seed, index);
    let case = Case::new(Batch::record_address(slot, RECORD_BYTES), RECORD_BYTES);
    let mut generator = CaseGenerator::new(case, &mut random);
    // The first instruction cycles through all opcodes; the rest are random.
    generator.emit(entries[index % entries.len()]);
    let count = 3 + generator.random.below(9);
    while generator.case.code.len() < count && generator.has_room() {
        match generator.random.below(40) {
            0 => generator.emit_random_word(),
            1 => generator.emit_reservation(),
            2 => generator.emit_self_modification(),
            _ => {
                let entry = generator.random.pick(entries);
                generator.emit(entry);
            }
        }
    }
    let (mut case, end) = generator.finish();
    case.write_code(CODE);
    init_state(&mut case, end, &mut random);
    case
}

/// Initializes the CSRs, floating-point registers and scratch memory.
fn init_state(case: &mut Case, end: u64, random: &mut Random) {
    let fs = if random.chance(93) { 3 } else { random.next() & 3 };
    case.set_csr("mstatus", MPP_MACHINE | fs << 13 | if random.chance(50) { MPIE } else { 0 });
    case.set(ENTRY, case.code_base);
    case.set(END, end);
    case.set(TRAP_LIMIT, MAX_LOGGED_TRAPS as u64);
    let frm = if random.chance(90) { random.next() % 5 } else { random.next() & 7 };
    case.set(FCSR, frm << 5 | random.next() & 31);
    for f in 0..32 {
        case.set(FP_REGS + 8 * f, random.float());
    }
    for at in (SCRATCH..SCRATCH + SCRATCH_BYTES).step_by(8) {
        let value = if random.chance(50) { random.integer() } else { random.float() };
        case.set(at, value);
    }
}

/// Returns the opcode table entries that the suite covers.
pub(crate) fn covered_opcodes() -> Vec<OpcodeEntry> {
    opcode_entries(is_unprivileged)
}
