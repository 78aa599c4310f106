//! Tests that a hostile guest (`guests/hostile`) cannot keep a run from returning to the host for long.

use pollux_riscv::{Boot, Computer, Config, DeviceConfig, Machine, StopReason};
use pollux_types::{DiskOp, Icount, Output};

const HOSTILE: &[u8] = include_bytes!("../../../../guests/hostile/hostile.elf");
/// Without the device work limit, a run of this many steps would copy for seconds.
const RUN_STEPS: u64 = 1_000_000;

#[test]
fn heavy_disk_copying_ends_run_early() {
    let disk = DeviceConfig::Block { bytes: 16 << 20, read_only: false, serial: String::new() };
    let config = Config { ram_bytes: 64 << 20, devices: vec![disk], ..Config::default() };
    let boot = Boot::Kernel { image: HOSTILE, initrd: None, command_line: "writes" };
    let mut machine = Computer::new(&config, boot).expect("a machine");
    let (mut written, mut early) = (0, 0);
    while early < 3 {
        let from = machine.icount().0;
        match machine.run(Icount(from + RUN_STEPS)) {
            StopReason::Limit if written > 0 => {
                let steps = machine.icount().0 - from;
                assert!(
                    (1..RUN_STEPS / 10).contains(&steps),
                    "{steps} steps, with five requests of 8 MiB every few hundred"
                );
                early += 1;
            }
            StopReason::Limit | StopReason::Output => {}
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
