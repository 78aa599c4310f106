//! Machines with several CPUs. The scenarios are in `cpus.c`.

use super::checkpoints::{apply, finish_snapshot, read_changes};
use super::replication::{TIMEOUT, take_outputs};
use super::{END, compile, create_machine_with_cpus};
use pollux_machine::{CowSnapshot, LogReaders, Machine, Preempt, StopReason, TrackChanges};
use pollux_native::NativeMachine;
use pollux_types::{ClockRate, Input};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

fn program(directory: &Path) -> PathBuf {
    compile(directory, "tests/guest/cpus.c", &["-O2", "-w", "-pthread", "-Wl,--eh-frame-hdr"])
}

fn machine(directory: &Path, scenario: &str, cpus: u32) -> NativeMachine {
    let mut machine = create_machine_with_cpus(&program(directory), &[scenario], cpus);
    machine.set_log_readers(LogReaders::None);
    machine
}

/// Runs until the workload has exited or has printed `len` bytes, and returns its output. The guest may still be running.
fn run(machine: &mut NativeMachine, len: usize) -> String {
    let started = Instant::now();
    let mut output = String::new();
    while output.len() < len {
        assert!(started.elapsed() < TIMEOUT, "the workload makes no progress: {output}");
        while let Some(input) = machine.interrupt(false) {
            machine.apply(&input);
        }
        let stop = machine.run(END);
        take_outputs(machine, &mut output);
        match stop {
            StopReason::Halted => break,
            StopReason::Idle { wake: Some(time) } => machine.apply(&Input::Clock { time, rate: ClockRate::default() }),
            StopReason::Idle { wake: None } | StopReason::Limit | StopReason::Output => {}
        }
    }
    output
}

/// Runs the scenario after `cpus_` in the test's name.
pub(super) fn scenario(name: &str, directory: &Path) {
    let scenario = name.strip_prefix("cpus_").expect("the name has the prefix");
    if scenario != "topology" {
        let host = Command::new(program(directory)).arg(scenario).output().expect("run the program on the host");
        assert!(host.status.success(), "the test program fails on the host's kernel: {host:?}");
    }
    assert_eq!(run(&mut machine(directory, scenario, 3), usize::MAX), "exit 0");
}

/// Lets the stress scenario make `rounds` of progress.
fn advance(machine: &mut NativeMachine, rounds: usize) {
    let output = run(machine, rounds);
    assert!(output.chars().all(|c| c == '.'), "{output}");
}

/// Captures a checkpoint, and reads it while the guest runs.
fn send_checkpoint(primary: &mut NativeMachine, backups: &mut [NativeMachine], round: usize) {
    primary.suspend();
    take_outputs(primary, &mut String::new());
    primary.capture_changes();
    let hash = primary.hash_memory_file();
    advance(primary, 1 + round % 5);
    let changes = read_changes(primary);
    for backup in backups {
        apply(backup, changes.clone());
        assert_eq!(backup.hash_memory_file(), hash, "round {round}");
    }
}

/// A second backup joins from a snapshot, and each takes over at the end.
pub(super) fn all_memory_is_equal_after_every_checkpoint(_: &str, directory: &Path) {
    let mut primary = machine(directory, "stress", 3);
    let mut backups = vec![machine(directory, "stress", 3)];
    primary.start_tracking();
    assert!(primary.start_speculation());
    advance(&mut primary, 3);
    for round in 0..60 {
        if round == 20 {
            primary.suspend();
            take_outputs(&mut primary, &mut String::new());
            primary.set_join_mark(true);
            primary.begin_snapshot();
        } else if round == 25 {
            backups.push(finish_snapshot(&mut primary));
            primary.rewind();
        }
        send_checkpoint(&mut primary, &mut backups, round);
    }
    drop(primary);
    for mut backup in backups {
        backup.stop_tracking();
        backup.set_log_readers(LogReaders::None);
        advance(&mut backup, 40);
    }
}

/// The query changes the backup's file.
pub(super) fn query_on_a_backup_keeps_the_digest_of_its_checkpoint(_: &str, directory: &Path) {
    let mut primary = machine(directory, "stress", 2);
    let mut backups = [machine(directory, "stress", 2)];
    assert!(primary.start_speculation());
    send_checkpoint(&mut primary, &mut backups, 0);
    let [backup] = &mut backups;
    for _ in 0..8 {
        advance(&mut primary, 1);
        primary.suspend();
        take_outputs(&mut primary, &mut String::new());
        let expected = primary.checkpoint_digest().expect("a later checkpoint has a digest of its own");
        primary.capture_changes();
        backup.begin_apply_changes(read_changes(&mut primary)).expect("accept the checkpoint");
        backup.query(&[]);
        assert_eq!(backup.checkpoint_digest(), Some(expected));
    }
}
