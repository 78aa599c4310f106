//! Runs a machine whose state came from untrusted input for a few instructions, and responds to its requests.

use pollux_riscv::{Boot, Config, DeviceConfig, Machine, Replayable, RiscvMachine, StopReason};
use pollux_types::{ClockRate, ConsoleId, DiskStatus, Input, Output};

/// How many instructions the machine runs.
const STEPS: u64 = 2000;

/// Completes the machine's pending requests, as the host does after a takeover, and sends input to every
/// device.
fn complete_requests(machine: &mut RiscvMachine) {
    let response_to = |output: Output| match output {
        Output::Disk(request) => Some(Input::DiskDone {
            slot: request.slot,
            request: request.request,
            status: DiskStatus::IoError,
            data: Vec::new(),
        }),
        Output::EntropyWanted { slot, request, .. } => Some(Input::Entropy { slot, request, bytes: vec![1] }),
        _ => None,
    };
    let responses: Vec<Input> = machine.pending_requests().into_iter().filter_map(response_to).collect();
    for input in responses.iter().take(300) {
        machine.apply(input);
    }
    for slot in 0..8 {
        machine.can_receive_packet(slot);
        machine.apply(&Input::Packet { slot, frame: vec![7; 60] });
        machine.console_capacity(ConsoleId::Virtio(slot));
        machine.apply(&Input::Console { console: ConsoleId::Virtio(slot), bytes: vec![13] });
    }
    machine.apply(&Input::Console { console: ConsoleId::Uart, bytes: vec![13] });
}

/// Completes the machine's pending requests, and runs it for a few steps.
pub fn run_briefly(machine: &mut RiscvMachine) {
    complete_requests(machine);
    let until = machine.icount().after(STEPS);
    for _ in 0..16 {
        match machine.run(until) {
            StopReason::Output => while machine.take_output().is_some() {},
            StopReason::Idle { wake: Some(time) } => {
                machine.apply(&Input::Clock { time, rate: ClockRate::default() });
            }
            StopReason::Idle { wake: None } | StopReason::Limit | StopReason::Halted => break,
        }
    }
    machine.time();
    machine.digest();
}

/// Creates an idle machine with one device of each kind. Its memory is small, because the fuzzer copies it
/// for every input.
pub fn small_machine() -> RiscvMachine {
    // `wfi` in a loop.
    const IDLE: &[u8] = &[0x73, 0x00, 0x50, 0x10, 0x6f, 0xf0, 0xdf, 0xff];
    let devices = vec![
        DeviceConfig::Block { bytes: 1 << 20, read_only: false, serial: "small".into() },
        DeviceConfig::Net { mac: [2; 6] },
        DeviceConfig::Rng,
        DeviceConfig::Console,
    ];
    let config = Config { ram_bytes: 4 << 20, harts: 2, devices, rtc_base_ns: 1, ..Config::default() };
    let boot = Boot::Firmware { image: IDLE, kernel: None, initrd: None, command_line: "" };
    RiscvMachine::new(&config, boot).expect("create the machine")
}
