//! The unprivileged suite: random sequences of all computational instructions, in machine mode without paging
//! or PMP. Traps are logged and skipped.

use crate::generate::{Row, Writer, is_unprivileged, rows};
use crate::random::Random;
use crate::record::{
    Batch, CODE, Case, END, ENTRY, F, FCSR, LOG_TRAPS, RECORD_BYTES, SCRATCH, SCRATCH_BYTES, TRAP_LIMIT,
};

const MPP_MACHINE: u64 = 3 << 11;
const MPIE: u64 = 1 << 7;

/// Generates case `index` of `seed` for the given slot of a batch.
pub(crate) fn case(seed: u64, index: usize, slot: usize, rows: &[Row]) -> Case {
    let mut random = Random::for_case(seed, index);
    let case = Case::new(Batch::base(slot, RECORD_BYTES), RECORD_BYTES);
    let mut writer = Writer::new(case, &mut random);
    // The first instruction cycles through all rows; the rest are random.
    writer.emit(rows[index % rows.len()]);
    let count = 3 + writer.random.below(9);
    while writer.case.code.len() < count && writer.has_room() {
        match writer.random.below(40) {
            0 => writer.emit_random_word(),
            1 => writer.emit_reservation(),
            2 => writer.emit_self_modification(),
            _ => {
                let row = writer.random.pick(rows);
                writer.emit(row);
            }
        }
    }
    let (mut case, end) = writer.finish();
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
    case.set(TRAP_LIMIT, LOG_TRAPS as u64);
    let frm = if random.chance(90) { random.next() % 5 } else { random.next() & 7 };
    case.set(FCSR, frm << 5 | random.next() & 31);
    for f in 0..32 {
        case.set(F + 8 * f, random.float());
    }
    for at in (SCRATCH..SCRATCH + SCRATCH_BYTES).step_by(8) {
        let value = if random.chance(50) { random.integer() } else { random.float() };
        case.set(at, value);
    }
}

/// Returns the opcode table rows that the suite covers.
pub(crate) fn table() -> Vec<Row> {
    rows(is_unprivileged)
}
