//! Compares the results of each test case on QEMU (the reference) and on Pollux, and formats the mismatches.

use crate::coverage::Coverage;
use crate::normalize::normalize;
use crate::record::{
    Batch, CODE, CSR_NAMES, CSR_VALUES, Case, FCSR, FP_REGS, RECORD_BYTES, SCRATCH, TRAP_COUNT, TRAP_LOG,
    TRAP_LOG_WORDS, traps, word,
};
use pollux_isa::{disasm, freg_name, reg_name};
use std::fmt::Write;

/// Maximum number of differing words in a report.
const MAX_DIFFERENCES: usize = 12;

/// Compares a batch; returns the reports of the mismatches.
pub(crate) fn compare_batch(
    seed: u64,
    first: usize,
    batch: &Batch,
    reference: &[u8],
    actual_ram: &[u8],
    coverage: &mut Coverage,
) -> Vec<String> {
    let mut reports = Vec::new();
    for (slot, case) in batch.cases.iter().enumerate() {
        let mut expected = batch.result(reference, slot).to_vec();
        let actual = batch.result(actual_ram, slot);
        normalize(case, &mut expected, actual);
        if expected == actual {
            coverage.count(case, actual);
        } else {
            reports.push(format_mismatch(seed, first + slot, case, &expected, actual));
        }
    }
    reports
}

/// Returns the name of the word at `offset` in a case record (see `record`).
fn word_name(offset: usize, base: u64) -> String {
    let index = |start: usize| (offset - start) / 8;
    match offset {
        0..FP_REGS => reg_name(index(0) as u8).to_string(),
        FP_REGS..FCSR => freg_name(index(FP_REGS) as u8).to_string(),
        FCSR => "fcsr".into(),
        TRAP_COUNT => "number of traps".into(),
        CSR_VALUES..TRAP_LOG => CSR_NAMES[index(CSR_VALUES)].into(),
        TRAP_LOG..CODE => {
            let field = ["by", "cause", "epc", "tval", "mstatus"][index(TRAP_LOG) % TRAP_LOG_WORDS];
            format!("trap {} {field}", index(TRAP_LOG) / TRAP_LOG_WORDS)
        }
        SCRATCH..RECORD_BYTES => format!("scratch[{:#x}] at {:#x}", offset - SCRATCH, base + offset as u64),
        _ => format!("memory at {:#x}", base + offset as u64),
    }
}

/// Returns the offsets of the words that differ.
fn differences(reference: &[u8], pollux: &[u8]) -> Vec<usize> {
    (0..reference.len())
        .step_by(8)
        .filter(|&offset| reference[offset..offset + 8] != pollux[offset..offset + 8])
        .collect()
}

/// Formats a mismatch with the disassembly, inputs, traps and differences.
pub(crate) fn format_mismatch(seed: u64, index: usize, case: &Case, reference: &[u8], pollux: &[u8]) -> String {
    let mut text = format!("case {index} (ORACLE_SEED={seed} ORACLE_ONLY={index})\n");
    for inst in &case.code {
        let pc = case.code_base + inst.offset as u64;
        let decoded = inst.decode();
        let assembly = decoded.map_or_else(|| "reserved".into(), |inst| disasm(&inst));
        let digits = inst.len * 2;
        let _ = writeln!(text, "  {pc:#x}: {:0digits$x}{:pad$} {assembly}", inst.word, "", pad = 8 - digits);
    }
    // Print the initial values of all registers that the code may read.
    let used = case.code.iter().filter_map(|inst| inst.decode());
    let mut used: Vec<u8> = used.flat_map(|inst| [inst.rs1, inst.rs2, inst.rs3]).collect();
    used.sort_unstable();
    used.dedup();
    for r in used {
        let x = word(&case.bytes, 8 * usize::from(r));
        let f = word(&case.bytes, FP_REGS + 8 * usize::from(r));
        let _ = writeln!(text, "  before: {}={x:#x} {}={f:#x}", reg_name(r), freg_name(r));
    }
    let _ =
        writeln!(text, "  before: fcsr={:#x} mstatus={:#x}", word(&case.bytes, FCSR), word(&case.bytes, CSR_VALUES));
    for (machine, result) in [("QEMU", reference), ("Pollux", pollux)] {
        for [tag, cause, epc, tval, mstatus] in traps(result) {
            let target_mode = if tag == 1 { 'S' } else { 'M' };
            let _ = write!(text, "  {machine}: trap to {target_mode}, cause {cause:#x}, epc {epc:#x}, tval {tval:#x}");
            let _ = writeln!(text, ", mstatus {mstatus:#x}");
        }
    }
    for offset in differences(reference, pollux).into_iter().take(MAX_DIFFERENCES) {
        let [before, expected, actual] = [&case.bytes, reference, pollux].map(|record| word(record, offset));
        let name = word_name(offset, case.base);
        let _ = writeln!(text, "  {name}: before {before:#x}, QEMU {expected:#x}, Pollux {actual:#x}");
    }
    text
}
