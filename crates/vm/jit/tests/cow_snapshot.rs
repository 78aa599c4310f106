//! Tests that stores from translated code do not affect a copy-on-write snapshot.

use pollux_jit::Jit;
use pollux_machine::{CowSnapshot, Machine};
use pollux_riscv::{Boot, Config, RiscvMachine};

const CODE_BYTES: usize = 4 << 20;
/// A loop that stores a changing value to every page of RAM from page 16 on.
const PAGE_WRITER: [u32; 8] = [
    0x0001_0297, // auipc t0, 0x10: start address
    0x007f_0317, // auipc t1, 0x7f0: end address
    0x0000_1e37, // lui t3, 1: page size
    0x0072_b023, // sd t2, 0(t0)
    0x0013_8393, // addi t2, t2, 1
    0x01c2_82b3, // add t0, t0, t3
    0xfe62_eae3, // bltu t0, t1, -12
    0xfe5f_f06f, // j -28: restart
];

#[test]
fn translated_stores_do_not_change_cow_snapshot() {
    let jit = Jit::eager(CODE_BYTES).expect("create the JIT");
    let image: Vec<u8> = PAGE_WRITER.iter().flat_map(|word| word.to_le_bytes()).collect();
    let config = Config { ram_bytes: 8 << 20, ..Config::default() };
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config, boot).expect("create the machine");
    machine.set_engine(Some(Box::new(jit)));
    machine.run(machine.icount().after(100_000));
    for _ in 0..3 {
        let snapshot = machine.snapshot();
        machine.begin_snapshot();
        machine.run(machine.icount().after(4_000));
        while machine.compute_snapshot_size(100).is_none() {
            machine.run(machine.icount().after(500));
        }
        let mut stream = Vec::new();
        while machine.read_snapshot(7, &mut stream) {
            machine.run(machine.icount().after(100));
        }
        assert!(stream == snapshot);
        assert!(machine.snapshot() != snapshot, "the machine kept running");
        machine.discard_snapshot();
    }
}
