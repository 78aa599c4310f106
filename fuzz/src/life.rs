//! A while in the life of a machine whose state somebody else has said: it is run, and the world answers it.

use pollux_riscv::{Boot, Computer, Config, DeviceConfig, Machine, Replayable, Stop};
use pollux_types::{ClockRate, ConsoleId, DiskStatus, Input, Output};

/// Steps that it is run for.
const STEPS: u64 = 2000;

/// Answers what the machine waits for, as the node would after a takeover.
fn answer(machine: &mut Computer) {
    let empty = |output: Output| match output {
        Output::Disk(request) => Some(Input::DiskDone {
            slot: request.slot,
            request: request.request,
            status: DiskStatus::IoError,
            data: Vec::new(),
        }),
        Output::EntropyWanted { slot, request, .. } => Some(Input::Entropy { slot, request, bytes: vec![1] }),
        _ => None,
    };
    let answers: Vec<Input> = machine.pending().into_iter().filter_map(empty).collect();
    answers.iter().take(300).for_each(|input| machine.apply(input));
    for slot in 0..8 {
        machine.packet_room(slot);
        machine.apply(&Input::Packet { slot, frame: vec![7; 60] });
        machine.console_room(ConsoleId::Virtio(slot));
        machine.apply(&Input::Console { console: ConsoleId::Virtio(slot), bytes: vec![13] });
    }
    machine.apply(&Input::Console { console: ConsoleId::Uart, bytes: vec![13] });
}

/// Runs it for some steps, with an answer to all that it waits for.
pub fn live(machine: &mut Computer) {
    answer(machine);
    let until = machine.icount().after(STEPS);
    for _ in 0..16 {
        match machine.run(until) {
            Stop::Output => while machine.take_output().is_some() {},
            Stop::Idle { wake: Some(time) } => {
                machine.apply(&Input::Clock { time, rate: ClockRate::default() });
            }
            Stop::Idle { wake: None } | Stop::Until | Stop::Halted => break,
        }
    }
    machine.time();
    machine.digest();
}

/// A machine that waits for nothing, with one device of each kind, and little memory: every copy costs the fuzzer its size.
pub fn small() -> Computer {
    // `wfi`, and again.
    const IDLE: &[u8] = &[0x73, 0x00, 0x50, 0x10, 0x6f, 0xf0, 0xdf, 0xff];
    let devices = vec![
        DeviceConfig::Block { bytes: 1 << 20, read_only: false, serial: "small".into() },
        DeviceConfig::Net { mac: [2; 6] },
        DeviceConfig::Rng,
        DeviceConfig::Console,
    ];
    let config = Config { ram_bytes: 4 << 20, harts: 2, devices, rtc_base_ns: 1, ..Config::default() };
    let boot = Boot::Firmware { image: IDLE, kernel: None, initrd: None, command_line: "" };
    Computer::new(&config, boot).expect("a machine")
}
