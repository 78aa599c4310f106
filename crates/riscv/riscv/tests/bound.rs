//! How long the machine may keep who runs it waiting, whatever its guest does (`guests/hostile`).

use pollux_riscv::{Boot, Computer, Config, DeviceConfig, Machine, Stop};
use pollux_types::{DiskOp, Icount, Output};

const HOSTILE: &[u8] = include_bytes!("../../../../guests/hostile/hostile.elf");
/// A step of this many would be seconds of copying, if nothing came between.
const FAR: u64 = 1_000_000;

#[test]
fn a_guest_that_makes_its_disk_copy_for_ever_stands_still_now_and_then() {
    let disk = DeviceConfig::Block { bytes: 16 << 20, read_only: false, serial: String::new() };
    let config = Config { ram_bytes: 64 << 20, devices: vec![disk], ..Config::default() };
    let boot = Boot::Kernel { image: HOSTILE, initrd: None, command_line: "writes" };
    let mut machine = Computer::new(&config, boot).expect("a machine");
    let (mut written, mut early) = (0, 0);
    while early < 3 {
        let from = machine.icount().0;
        match machine.run(Icount(from + FAR)) {
            Stop::Until if written > 0 => {
                let steps = machine.icount().0 - from;
                assert!(
                    (1..FAR / 10).contains(&steps),
                    "{steps} steps, with five requests of 8 MiB every few hundred"
                );
                early += 1;
            }
            Stop::Until | Stop::Output => {}
            other => panic!("{other:?}"),
        }
        while let Some(output) = machine.take_output() {
            if let Output::Disk(request) = output {
                assert!(matches!(request.op, DiskOp::Write { .. }));
                written += 1;
            }
        }
    }
}
