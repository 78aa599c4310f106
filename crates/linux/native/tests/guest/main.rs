//! C programs on the native machine, driven directly. The host's kernel is the oracle for syscalls.

#[path = "../../../../../tests/tar.rs"]
#[allow(dead_code)]
mod tar;

use pollux_libos::Setup;
use pollux_machine::{Build, Machine, OwnMemory, Pieces, Replayable, Restore, Stop};
use pollux_native::{CpuModel, NativeMachine};
use pollux_types::{ClockRate, Digest, Icount, Input, Output};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;

const END: Icount = Icount(u64::MAX);

/// Each test gets its own name and a directory for compiled programs.
type Test = (&'static str, fn(&str, &Path));

const TESTS: &[Test] = &[
    ("fd_reuse_write", syscall_case),
    ("fd_reuse_read", syscall_case),
    ("fd_reuse_accept_connect", syscall_case),
    ("fd_reuse_lock", syscall_case),
    ("blocked_file_is_released", syscall_case),
    ("map_sync", syscall_case),
    ("trunc_readonly", syscall_case),
    ("rwf_append", syscall_case),
    ("run_in_pieces_ends_where_one_run_ends", run_in_pieces_ends_where_one_run_ends),
    ("restored_machine_continues_like_the_original", restored_machine_continues_like_the_original),
];

/// Compiles `source`, relative to this crate, into `directory` unless an earlier test has.
fn compile(directory: &Path, source: &str, flags: &[&str]) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(source);
    let program = directory.join(source.file_stem().expect("a file name"));
    if !program.exists() {
        let status =
            Command::new("cc").arg("-static").args(flags).arg(&source).arg("-o").arg(&program).status();
        assert!(status.expect("cc is installed").success(), "cannot compile {}", source.display());
    }
    program
}

fn machine(program: &Path, args: &[&str]) -> NativeMachine {
    let program = std::fs::read(program).expect("a compiled program");
    let root = [tar::entry("work/", b'5', "", &[]), tar::entry("program", b'0', "", &program)].concat();
    let setup = Setup {
        root: Arc::new(root),
        args: ["/program"].iter().chain(args).map(|arg| arg.as_bytes().to_vec()).collect(),
        env: Vec::new(),
        folder: b"/work".to_vec(),
        user: Vec::new(),
        epoch_ns: 1_700_000_000_000_000_000,
        seed: [1; 32],
        hostname: b"test".to_vec(),
        memory_max: 256 << 20,
        net: None,
        is_terminal: false,
        volumes: Vec::new(),
    };
    NativeMachine::new(setup, CpuModel::Host).expect("a machine")
}

/// Runs to `end`, at most `steps` at a time. Returns the console output, and the exit status if the workload has exited.
fn run(machine: &mut NativeMachine, end: Icount, steps: u64) -> (String, Option<i32>) {
    let (mut console, mut exit) = (Vec::new(), None);
    loop {
        let stop = machine.run(machine.icount().after(steps).min(end));
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => console.extend(bytes),
                Output::PowerOff { status } => exit = Some(status),
                _ => {}
            }
        }
        match stop {
            Stop::Halted => break,
            Stop::Until if machine.icount() >= end => break,
            Stop::Idle { wake: Some(time) } => {
                machine.apply(&Input::Clock { time, rate: ClockRate::default() })
            }
            Stop::Idle { wake: None } => panic!("deadlock: {}", String::from_utf8_lossy(&console)),
            Stop::Until | Stop::Output => {}
        }
    }
    (String::from_utf8_lossy(&console).into_owned(), exit)
}

fn syscall_case(name: &str, directory: &Path) {
    let program = compile(directory, "tests/guest/cases.c", &["-pthread"]);
    let work = tempfile::tempdir().expect("a directory");
    let host = Command::new(&program).arg(name).current_dir(&work).output().expect("it starts");
    assert!(host.status.success(), "on the host's kernel: {host:?}");
    assert_eq!(run(&mut machine(&program, &[name]), END, u64::MAX), (String::new(), Some(0)));
}

/// A machine that makes 3,000 random syscalls.
fn random_syscalls(directory: &Path) -> NativeMachine {
    let flags = [
        "-O2",
        "-ffreestanding",
        "-nostdlib",
        "-fno-builtin",
        "-fno-stack-protector",
        "-no-pie",
        "-fno-pie",
        "-fno-tree-loop-distribute-patterns",
    ];
    machine(&compile(directory, "../../../guests/linux/calls.c", &flags), &["6", "3000"])
}

/// Without the list of changed pages, which depends on when the previous digest was taken.
fn digest(machine: &mut NativeMachine) -> Digest {
    Digest { changed: Vec::new(), ..machine.digest() }
}

fn run_in_pieces_ends_where_one_run_ends(_: &str, directory: &Path) {
    let (mut whole, mut pieces) = (random_syscalls(directory), random_syscalls(directory));
    let expected = run(&mut whole, END, u64::MAX);
    assert_eq!(expected.1, Some(0));
    assert_eq!(run(&mut pieces, END, 7), expected);
    assert_eq!((pieces.icount(), digest(&mut pieces)), (whole.icount(), digest(&mut whole)));
}

/// Covers both kinds of snapshot: before the first step, and of a running machine.
fn restored_machine_continues_like_the_original(_: &str, directory: &Path) {
    for at in [Icount(0), Icount(1000)] {
        let mut original = random_syscalls(directory);
        if at.0 > 0 {
            assert_eq!(run(&mut original, at, u64::MAX).1, None, "it is still running");
        }
        let mut builder = NativeMachine::builder(Box::new(OwnMemory));
        Pieces::of(&mut original).for_each(|piece| builder.push(&piece).expect("a whole snapshot"));
        let mut restored = builder.finish().expect("a machine");
        assert_eq!((restored.icount(), digest(&mut restored)), (at, digest(&mut original)));
        assert_eq!(run(&mut restored, END, u64::MAX), run(&mut original, END, u64::MAX));
        assert_eq!(digest(&mut restored), digest(&mut original));
    }
}

/// Understands name filters and `--list` as the standard harness does, and ignores other options.
fn main() -> ExitCode {
    pollux_native::serve_if_asked();
    let (options, filters): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|arg| arg.starts_with('-'));
    let has = |option: &str| options.iter().any(|given| given == option);
    let is_selected = |name: &str| {
        cfg!(target_arch = "x86_64")
            && !has("--ignored")
            && (filters.is_empty() || filters.iter().any(|filter| name.contains(filter)))
    };
    let directory = tempfile::tempdir().expect("a directory");
    let (mut passed, mut failed) = (0, 0);
    for (name, test) in TESTS.iter().filter(|(name, _)| is_selected(name)) {
        if has("--list") {
            println!("{name}: test");
        } else if std::panic::catch_unwind(|| test(name, directory.path())).is_ok() {
            println!("test {name} ... ok");
            passed += 1;
        } else {
            println!("test {name} ... FAILED");
            failed += 1;
        }
    }
    if !has("--list") {
        let result = if failed == 0 { "ok" } else { "FAILED" };
        println!("\ntest result: {result}. {passed} passed; {failed} failed; 0 ignored");
    }
    ExitCode::from(u8::from(failed > 0))
}
