//! Formats an instruction trace of a machine, for divergence reports.

use super::duel::read_register;
use pollux_isa::{decode, decode_compressed, disasm, is_compressed};
use pollux_riscv::{Machine, RiscvMachine};
use pollux_types::GuestAddr;

/// Traces the next `steps` instructions on a copy of the machine, and marks those that change one of `registers`.
pub fn trace(machine: &RiscvMachine, steps: u64, registers: &[(usize, String)]) -> String {
    let mut copy = RiscvMachine::restore(&machine.snapshot()).expect("restore the snapshot");
    let harts = copy.config().harts as usize;
    let mut lines = Vec::new();
    for _ in 0..steps {
        let values = |copy: &RiscvMachine| -> Vec<u64> {
            registers.iter().map(|(hart, name)| read_register(copy, *hart, name)).collect()
        };
        let step_counts =
            |copy: &RiscvMachine| -> Vec<u64> { (0..harts).map(|hart| read_register(copy, hart, "steps")).collect() };
        let before = (values(&copy), step_counts(&copy));
        let instructions: Vec<String> = (0..harts).map(|hart| disassemble_at_pc(&copy, hart)).collect();
        copy.run(copy.icount().after(1));
        while copy.take_output().is_some() {}
        let after = (values(&copy), step_counts(&copy));
        let marker = if before.0 == after.0 { ' ' } else { '*' };
        let hart = (0..harts).find(|&hart| before.1[hart] != after.1[hart]).unwrap_or(0);
        lines.push(format!("{marker} {} hart {hart}: {}", copy.icount(), instructions[hart]));
    }
    lines.join("\n")
}

/// Disassembles the instruction at a hart's `pc`.
fn disassemble_at_pc(machine: &RiscvMachine, hart: usize) -> String {
    let pc = read_register(machine, hart, "pc");
    let read_halfword =
        |at: u64| machine.ram().read_u16(GuestAddr(translate_fetch_address(machine, hart, at))).unwrap_or(0);
    let low = read_halfword(pc);
    if is_compressed(low) {
        let text = decode_compressed(low).map_or("?".into(), |inst| disasm(&inst));
        return format!("{pc:#x}: {low:04x}     {text}");
    }
    let word = u32::from(low) | u32::from(read_halfword(pc.wrapping_add(2))) << 16;
    let text = decode(word).map_or("?".into(), |inst| disasm(&inst));
    format!("{pc:#x}: {word:08x} {text}")
}

/// Translates a fetch address, ignoring permissions.
fn translate_fetch_address(machine: &RiscvMachine, hart: usize, at: u64) -> u64 {
    let satp = read_register(machine, hart, "satp");
    let levels = match satp >> 60 {
        _ if read_register(machine, hart, "mode") == 3 => return at,
        8 => 3,
        9 => 4,
        _ => return at,
    };
    let mut table = satp << 20 >> 8;
    for level in (0..levels).rev() {
        let slot = GuestAddr(table + (at >> (12 + 9 * level) & 511) * 8);
        let entry = machine.ram().read_u64(slot).unwrap_or(0);
        table = entry << 10 >> 20 << 12;
        if entry & 0xe != 0 {
            return table | at & ((1 << (12 + 9 * level)) - 1);
        }
    }
    table
}
