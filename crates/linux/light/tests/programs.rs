//! Linux programs on the light machine: they do what they do on a kernel, and do it again.
//!
//! The judge of system calls is the kernel of this host: `guests/linux/calls.c` makes random calls from a seed, the same ones
//! in the machine and, built for the host, outside. Longer: `POLLUX_CALLS=1000000 cargo test -p pollux-light`.

use pollux_libos::{Arch, Setup};
use pollux_light::LightMachine;
use pollux_machine::{Build, Machine, OwnMemory, Pieces, Restore, Stop};
use pollux_types::{ClockRate, Digest, Icount, Input, Output};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

const RAM_BYTES: u64 = 64 << 20;
const CALLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/linux/calls");

/// An archive with one program in it, and an empty folder to work in.
fn archive(program: &[u8]) -> Vec<u8> {
    let entry = |name: &str, kind: u8, bytes: &[u8]| {
        let mut header = [0; 512];
        header[..name.len()].copy_from_slice(name.as_bytes());
        header[100..107].copy_from_slice(b"0000755");
        header[124..135].copy_from_slice(format!("{:011o}", bytes.len()).as_bytes());
        header[148..156].fill(b' ');
        header[156] = kind;
        header[257..265].copy_from_slice(b"ustar\x0000");
        let sum: u32 = header.iter().map(|&byte| u32::from(byte)).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        let mut entry = [&header[..], bytes].concat();
        entry.resize(entry.len().next_multiple_of(512), 0);
        entry
    };
    [entry("work/", b'5', &[]), entry("program", b'0', program), vec![0; 1024]].concat()
}

fn machine(args: &[&str]) -> LightMachine {
    let program = std::fs::read(format!("{CALLS}.elf")).expect("it is committed");
    let setup = Setup {
        arch: Arch::Riscv64,
        root: Arc::new(archive(&program)),
        args: ["/program"].iter().chain(args).map(|arg| arg.as_bytes().to_vec()).collect(),
        env: Vec::new(),
        folder: b"/work".to_vec(),
        user: Vec::new(),
        epoch_ns: 1_700_000_000_000_000_000,
        seed: [1; 32],
        hostname: b"light".to_vec(),
        memory_max: RAM_BYTES,
        net: None,
        is_terminal: false,
        volumes: Vec::new(),
    };
    LightMachine::new(setup, RAM_BYTES, Box::new(OwnMemory)).expect("a machine")
}

/// Runs to `end` or to the machine's end, in pieces; what was said.
fn go(machine: &mut LightMachine, end: Icount, piece: u64) -> String {
    let mut said = Vec::new();
    loop {
        let stop = machine.run(machine.icount().after(piece).min(end));
        while let Some(output) = machine.take_output() {
            if let Output::Console { bytes, .. } = output {
                said.extend(bytes);
            }
        }
        match stop {
            Stop::Halted => break,
            Stop::Until if machine.icount() >= end => break,
            Stop::Idle { wake: Some(time) } => {
                machine.apply(&Input::Clock { time, rate: ClockRate::default() })
            }
            Stop::Idle { wake: None } => panic!("every task waits: {}", String::from_utf8_lossy(&said)),
            Stop::Until | Stop::Output => {}
        }
    }
    String::from_utf8(said).expect("text")
}

const NEVER: Icount = Icount(u64::MAX);

/// The program for this host, if it has a compiler.
fn native(folder: &Path) -> Option<std::path::PathBuf> {
    let program = folder.join("calls");
    let flags =
        ["-O2", "-ffreestanding", "-nostdlib", "-static", "-fno-builtin", "-fno-stack-protector", "-no-pie"];
    let more = ["-fno-pie", "-fno-tree-loop-distribute-patterns", "-o"];
    let mut cc = Command::new("cc");
    let built = cc.args(flags).args(more).arg(&program).arg(format!("{CALLS}.c")).status();
    (cfg!(all(target_arch = "x86_64", target_os = "linux")) && built.is_ok_and(|status| status.success()))
        .then_some(program)
}

#[test]
fn random_calls_are_answered_as_this_hosts_kernel_answers_them() {
    let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
    let Some(program) = native(folder.path()) else {
        println!("SKIPPED: no C compiler for x86-64 Linux, and so no kernel to compare with");
        return;
    };
    let kinds = std::env::var("POLLUX_CALL_KINDS").unwrap_or("31".into());
    let total: u64 = std::env::var("POLLUX_CALLS").map_or(3_000, |calls| calls.parse().expect("a number"));
    let count = total.min(1_000).to_string();
    for seed in 1..=total.div_ceil(1_000) {
        let seed = seed.to_string();
        // Programs go up from their folder, too.
        let above = tempfile::tempdir_in(folder.path()).expect("a folder");
        let work = above.path().join("work");
        std::fs::create_dir(&work).expect("a folder");
        let output = Command::new(&program)
            .args([&seed, &count, "0", &kinds])
            .current_dir(&work)
            .output()
            .expect("it runs");
        let there = String::from_utf8(output.stdout).expect("text");
        let here = go(&mut machine(&[&seed, &count, "0", &kinds]), NEVER, u64::MAX);
        let mut lines = here.lines().zip(there.lines());
        if let Some((ours, kernels)) = lines.find(|(ours, kernels)| ours != kernels) {
            panic!("seed {seed}: the machine says\n{ours}\nthe kernel\n{kernels}\nsee guests/linux/calls.c");
        }
        assert_eq!(here.lines().count(), there.lines().count(), "seed {seed}");
    }
}

#[test]
fn a_run_in_pieces_with_cold_caches_ends_where_one_run_ends() {
    let end = Icount(3_000_000);
    let mut whole = machine(&["5", "100000", "100000"]);
    go(&mut whole, end, u64::MAX);
    let mut pieces = machine(&["5", "100000", "100000"]);
    for step in 1..=30 {
        go(&mut pieces, Icount(end.0 / 30 * step), 9_973);
        pieces.computer().clear_caches();
    }
    assert_eq!(digest(&mut whole), digest(&mut pieces));
}

/// Without the pages that changed, which depend on when it was asked before.
fn digest(machine: &mut LightMachine) -> Digest {
    Digest { changed: Vec::new(), ..machine.digest() }
}

#[test]
fn a_machine_from_a_snapshot_is_the_machine_and_goes_on_as_it_does() {
    let mut first = machine(&["6", "3000"]);
    go(&mut first, Icount(1_000_000), u64::MAX);
    let mut builder = LightMachine::builder(Box::new(OwnMemory));
    for piece in Pieces::of(&mut first) {
        builder.push(&piece).expect("whole");
    }
    let mut second = builder.finish().expect("a machine");
    assert_eq!(second.icount(), first.icount());
    assert_eq!(digest(&mut first), digest(&mut second));
    assert_eq!(go(&mut first, NEVER, u64::MAX), go(&mut second, NEVER, u64::MAX));
    assert_eq!(digest(&mut first), digest(&mut second));
}
