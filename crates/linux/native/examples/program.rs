//! Runs an x86-64 Linux program on a native machine, without a host's ports: for trials and measurements.
//!
//!     cargo run --release -p pollux-native --example program -- [--trace] [--again] [--moves] ROOT.tar PROGRAM [ARGUMENT...]
//!
//! `--trace` writes system calls down; `--again` runs it a second time with the same inputs, and compares digests; `--moves`
//! has that second machine go on in another process, by way of a snapshot, at some of these digests.

use pollux_libos::Setup;
use pollux_machine::{Build, Freeze, Machine, OwnMemory, Preempt, Replayable, Restore, Stop};
use pollux_native::NativeMachine;
use pollux_types::{ClockRate, ConsoleId, Digest, Icount, Input, Output, VirtTime};
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Instant;

/// Steps between two digests.
const DIGEST_STEPS: u64 = 100;
/// Digests between two moves, and steps that a machine takes while its snapshot is read.
const MOVE_EVERY: u64 = 7;
const MOVE_STEPS: u64 = 40;

fn machine(root: &Arc<Vec<u8>>, args: &[String]) -> NativeMachine {
    let bytes = |text: &str| text.as_bytes().to_vec();
    let setup = Setup {
        root: root.clone(),
        args: args.iter().map(|arg| bytes(arg)).collect(),
        env: vec![bytes("PATH=/usr/sbin:/usr/bin:/sbin:/bin"), bytes("HOME=/root"), bytes("LANG=C.UTF-8")],
        folder: bytes("/"),
        user: Vec::new(),
        epoch_ns: 1_700_000_000_000_000_000,
        seed: [1; 32],
        hostname: bytes("native"),
        memory_max: 1 << 30,
        net: None,
        is_terminal: false,
        volumes: Vec::new(),
    };
    NativeMachine::new(setup, pollux_native::CpuModel::Host).unwrap_or_else(|error| {
        eprintln!("{error}");
        std::process::exit(1);
    })
}

/// What entered a machine, and what its digests were.
#[derive(Default)]
struct Course {
    inputs: Vec<(Icount, Input)>,
    digests: Vec<(Icount, Digest)>,
}

/// Runs to the machine's end; its status.
fn first(machine: &mut NativeMachine, course: &mut Course, with_digests: bool) -> i32 {
    let begun = Instant::now();
    let mut status = 0;
    let mut enter = |machine: &mut NativeMachine, input: Input| {
        machine.apply(&input);
        course.inputs.push((machine.icount(), input));
    };
    let mut digest_at = DIGEST_STEPS;
    loop {
        let until = if with_digests { Icount(digest_at) } else { machine.icount().after(1_000_000) };
        let stop = machine.run(until);
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => std::io::stdout().write_all(&bytes).expect("stdout is open"),
                Output::PowerOff { status: with } => status = with,
                _ => {}
            }
        }
        let now = VirtTime(begun.elapsed().as_nanos() as u64);
        let rate = ClockRate(1 << 32);
        match stop {
            Stop::Halted => return status,
            Stop::Idle { wake: Some(time) } => enter(machine, Input::Clock { time: time.max(now), rate }),
            Stop::Idle { wake: None } => {
                let mut typed = vec![0; 1024];
                let len = std::io::stdin().read(&mut typed).unwrap_or(0);
                typed.truncate(len);
                if len == 0 {
                    eprintln!("every task waits, and nothing will wake one");
                    return 1;
                }
                enter(machine, Input::Console { console: ConsoleId::Uart, bytes: typed });
            }
            // Nothing may enter amid a step.
            Stop::Until if machine.is_busy() => {}
            Stop::Until if machine.is_amid() => {
                enter(machine, Input::Clock { time: now, rate });
                while let Some(input) = machine.interrupt(false) {
                    enter(machine, input);
                }
            }
            Stop::Until if machine.icount() >= until && with_digests => {
                course.digests.push((until, machine.digest()));
                digest_at += DIGEST_STEPS;
                enter(machine, Input::Clock { time: now, rate });
            }
            Stop::Until => enter(machine, Input::Clock { time: now, rate }),
            Stop::Output => {}
        }
    }
}

/// Runs to an instant.
fn go_to(machine: &mut NativeMachine, at: Icount) {
    while machine.icount() < at {
        let stop = machine.run(at);
        while machine.take_output().is_some() {}
        assert!(
            !matches!(stop, Stop::Idle { .. } | Stop::Halted) || machine.icount() == at,
            "{stop:?} before {at}"
        );
    }
}

/// The same machine in another process: a snapshot is read while the old one runs on.
fn moved(machine: &mut NativeMachine) -> (NativeMachine, usize) {
    let (mut builder, mut piece, mut bytes) = (NativeMachine::builder(Box::new(OwnMemory)), Vec::new(), 0);
    let run = |machine: &mut NativeMachine| {
        for _ in 0..MOVE_STEPS {
            machine.run(machine.icount().after(1));
            while machine.take_output().is_some() {}
        }
    };
    machine.freeze();
    run(machine);
    while machine.measure_frozen(512).is_none() {}
    run(machine);
    while machine.read_frozen(512, &mut piece) {
        bytes += piece.len();
        builder.push(&piece).expect("a good snapshot");
        piece.clear();
    }
    machine.thaw();
    (builder.finish().expect("a machine"), bytes)
}

/// The same again.
fn second(mut machine: NativeMachine, course: &Course, moves: bool) {
    let (mut compared, mut moved, mut bytes_max) = (0, 0, 0);
    let mut digests = course.digests.iter().peekable();
    let mut compare = |machine: &mut NativeMachine, until: Icount| {
        while let Some((at, digest)) = digests.next_if(|(at, _)| *at <= until) {
            go_to(machine, *at);
            assert_eq!(*digest, machine.digest(), "at {at}");
            compared += 1;
            if moves && compared % MOVE_EVERY == 0 {
                let (next, bytes) = self::moved(machine);
                (*machine, moved, bytes_max) = (next, moved + 1, bytes.max(bytes_max));
                assert_eq!((*at, digest), (machine.icount(), &machine.digest()), "the copy");
            }
        }
    };
    for (at, input) in &course.inputs {
        compare(&mut machine, *at);
        go_to(&mut machine, *at);
        machine.apply(input);
    }
    compare(&mut machine, Icount(u64::MAX));
    let slices = course.inputs.iter().filter_map(|(_, input)| match input {
        Input::Console { console: ConsoleId::Virtio(_), bytes } => Some(bytes.len()),
        _ => None,
    });
    let slices: Vec<usize> = slices.collect();
    eprintln!("the same again: {} inputs, {} digests", course.inputs.len(), course.digests.len());
    eprintln!(
        "{} times somebody was stopped amid his work, with {} bytes",
        slices.len(),
        slices.iter().sum::<usize>()
    );
    if moves {
        eprintln!("it moved {moved} times, with at most {bytes_max} bytes");
    }
}

fn main() {
    pollux_native::serve_if_asked();
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    let mut flag = |name: &str| args.first().is_some_and(|arg| arg == name) && !args.remove(0).is_empty();
    let (traces, is_twice, moves) = (flag("--trace"), flag("--again"), flag("--moves"));
    assert!(args.len() >= 2, "usage: program [--trace] [--again] [--moves] ROOT.tar PROGRAM [ARGUMENT...]");
    let begun = Instant::now();
    let root = Arc::new(std::fs::read(&args[0]).expect("the root image is there"));
    let mut machine = machine(&root, &args[1..]);
    machine.trace(traces);
    let loaded = begun.elapsed();
    let mut course = Course::default();
    let status = first(&mut machine, &mut course, is_twice || moves);
    machine.missing().iter().for_each(|missing| eprintln!("{missing}"));
    eprintln!("{} steps, loaded in {loaded:?}, all in {:?}", machine.icount(), begun.elapsed());
    if is_twice || moves {
        second(self::machine(&root, &args[1..]), &course, moves);
    }
    std::process::exit(status);
}
