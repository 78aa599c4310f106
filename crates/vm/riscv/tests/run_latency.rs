//! Tests that a hostile guest (`guests/hostile`) cannot delay the return of `Machine::run` for long.

use pollux_riscv::{Boot, Config, DeviceConfig, Machine, RiscvMachine, StopReason};
use pollux_types::{DiskOp, Icount, Output};

const HOSTILE_GUEST: &[u8] = include_bytes!("../../../../guests/hostile/hostile.elf");
/// Instructions per call to `run`. Without the limit on device copying, such a call would take seconds.
const RUN_STEPS: u64 = 1_000_000;

#[test]
fn heavy_disk_copying_ends_run_early() {
    let disk = DeviceConfig::Block { bytes: 16 << 20, read_only: false, serial: String::new() };
    let config = Config { ram_bytes: 64 << 20, devices: vec![disk], ..Config::default() };
    let boot = Boot::Kernel { image: HOSTILE_GUEST, initrd: None, command_line: "writes" };
    let mut machine = RiscvMachine::new(&config, boot).expect("create the machine");
    let mut write_requests = 0;
    let mut early_returns = 0;
    while early_returns < 3 {
        let from = machine.icount().0;
        match machine.run(Icount(from + RUN_STEPS)) {
            StopReason::Limit if write_requests > 0 => {
                let steps = machine.icount().0 - from;
                assert!(
                    (1..RUN_STEPS / 10).contains(&steps),
                    "the run must end early while the guest issues 8 MiB writes, but it took {steps} instructions"
                );
                early_returns += 1;
            }
            StopReason::Limit | StopReason::Output => {}
            other => panic!("{other:?}"),
        }
        while let Some(output) = machine.take_output() {
            if let Output::Disk(request) = output {
                assert!(matches!(request.op, DiskOp::Write { .. }));
                write_requests += 1;
            }
        }
    }
}
