//! Runs RISC-V Linux programs on light machines, without a host's ports: for trials and measurements.
//!
//!     cargo run --release -p pollux-light --example program -- [FLAG...] ROOT.tar PROGRAM [ARGUMENT...]
//!
//! ROOT.tar is a root file system (`tar -C FOLDER -cf ROOT.tar .`). Flags: `--trace` writes system calls down, `--jit`
//! translates, `--memory MIB`, `--folder NAME` to begin in, `--terminal` makes the console one. A `+++` among the arguments begins the program of a second
//! machine: both are joined by a wire, the first at 10.0.0.1, the second at 10.0.0.2. What is missing is said at the end.

use pollux_libos::{Arch, Card, Setup};
use pollux_light::LightMachine;
use pollux_machine::{Machine, OwnMemory, Stop};
use pollux_types::{ClockRate, ConsoleId, Input, Output, VirtTime};
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Instant;

/// Steps that one machine takes before the other has its turn.
const SLICE_STEPS: u64 = 200_000;

#[derive(Default)]
struct Flags {
    traces: bool,
    jit: bool,
    is_terminal: bool,
    memory: Option<u64>,
    folder: String,
}

fn flags(args: &mut Vec<String>) -> Flags {
    let mut flags = Flags::default();
    while let Some(flag) = args.first().filter(|arg| arg.starts_with("--")).cloned() {
        args.remove(0);
        match flag.as_str() {
            "--trace" => flags.traces = true,
            "--jit" => flags.jit = true,
            "--terminal" => flags.is_terminal = true,
            "--folder" => flags.folder = args.remove(0),
            "--memory" => flags.memory = args.remove(0).parse().ok(),
            other => panic!("no such flag: {other}"),
        }
    }
    flags
}

fn machine(flags: &Flags, root: &Arc<Vec<u8>>, args: &[String], host: u8, has_net: bool) -> LightMachine {
    let memory = flags.memory.unwrap_or(512) << 20;
    let bytes = |text: &str| text.as_bytes().to_vec();
    let address = Some(([10, 0, 0, host], 24, [10, 0, 0, 254]));
    let setup = Setup {
        arch: Arch::Riscv64,
        root: root.clone(),
        args: args.iter().map(|arg| bytes(arg)).collect(),
        env: vec![bytes("PATH=/usr/sbin:/usr/bin:/sbin:/bin"), bytes("HOME=/root"), bytes("LANG=C.UTF-8")],
        folder: bytes(&flags.folder),
        user: Vec::new(),
        epoch_ns: 1_700_000_000_000_000_000,
        seed: [host; 32],
        hostname: bytes("light"),
        memory_max: memory,
        net: has_net.then_some(Card { slot: 0, mac: [2, 0, 0, 0, 0, host], address }),
        is_terminal: flags.is_terminal,
        volumes: Vec::new(),
    };
    let mut machine = LightMachine::new(setup, memory, Box::new(OwnMemory)).unwrap_or_else(|error| {
        eprintln!("{error}");
        std::process::exit(1);
    });
    if flags.jit {
        machine.set_engine(Some(Box::new(pollux_jit::Jit::new(pollux_jit::CODE_BYTES).expect("a JIT"))));
    }
    machine.trace(flags.traces);
    machine
}

/// Lets one machine go on. Returns why it stopped, frames that it sent, and its status at its end.
fn turn(machine: &mut LightMachine, frames: &mut Vec<Vec<u8>>, status: &mut i32) -> Stop {
    let until = machine.icount().after(SLICE_STEPS);
    loop {
        let stop = machine.run(until);
        while let Some(line) = machine.take_trace() {
            eprintln!("{line}");
        }
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => std::io::stdout().write_all(&bytes).expect("stdout is open"),
                Output::Packet { frame, .. } => frames.push(frame),
                Output::PowerOff { status: with } => *status = with,
                _ => {}
            }
        }
        if stop != Stop::Output {
            return stop;
        }
    }
}

/// Runs the machines until the last has ended. Returns its status.
fn drive(machines: &mut [LightMachine]) -> i32 {
    let mut status = 0;
    loop {
        let mut stops = Vec::new();
        let mut has_sent = false;
        for i in 0..machines.len() {
            let mut frames = Vec::new();
            stops.push(turn(&mut machines[i], &mut frames, &mut status));
            has_sent |= !frames.is_empty();
            let other = machines.len() - 1 - i;
            frames.into_iter().for_each(|frame| machines[other].apply(&Input::Packet { slot: 0, frame }));
        }
        if stops.last() == Some(&Stop::Halted) {
            return status;
        }
        if has_sent || stops.contains(&Stop::Until) {
            continue;
        }
        let wake =
            stops.iter().filter_map(|stop| if let Stop::Idle { wake } = stop { *wake } else { None }).min();
        match wake {
            Some(time) => machines.iter_mut().for_each(|machine| go_on(machine, time)),
            None => {
                let mut typed = vec![0; 1024];
                let len = std::io::stdin().read(&mut typed).unwrap_or(0);
                typed.truncate(len);
                if len == 0 {
                    eprintln!("every task waits, and nothing will wake one");
                    return 1;
                }
                machines[0].apply(&Input::Console { console: ConsoleId::Uart, bytes: typed });
            }
        }
    }
}

fn go_on(machine: &mut LightMachine, time: VirtTime) {
    machine.apply(&Input::Clock { time, rate: ClockRate::default() });
}

fn main() {
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    let flags = flags(&mut args);
    assert!(
        args.len() >= 2,
        "usage: program [--trace] [--jit] [--memory MIB] ROOT.tar PROGRAM [ARGUMENT...]"
    );
    let begun = Instant::now();
    let root = Arc::new(std::fs::read(&args[0]).expect("the root image is there"));
    let programs: Vec<&[String]> = args[1..].split(|arg| arg == "+++").collect();
    let has_net = programs.len() > 1;
    let mut machines: Vec<LightMachine> = (1..)
        .zip(&programs)
        .take(2)
        .map(|(host, program)| machine(&flags, &root, program, host, has_net))
        .collect();
    let loaded = begun.elapsed();
    let status = drive(&mut machines);
    for machine in &machines {
        machine.report().missing().iter().for_each(|missing| eprintln!("{missing}"));
        eprintln!("{} steps, loaded in {loaded:?}, all in {:?}", machine.icount(), begun.elapsed());
    }
    std::process::exit(status);
}
