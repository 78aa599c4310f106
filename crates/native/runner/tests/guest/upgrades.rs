//! Changes the runner of machines that run, are copied, or send checkpoints.

use super::checkpoints::{apply, finish_snapshot, read_changes};
use super::replication::machine;
use super::{END, compile, create_machine, create_machine_with_cpus, digest, random_syscall_machine, run};
use object::{Object, ObjectSection};
use pollux_machine::{CowSnapshot, Machine, Preempt, TrackChanges};
use pollux_native::NativeMachine;
use pollux_native::runner::{Runner, RunnerStore};
use pollux_types::{Digest, Input};
use std::path::Path;

/// Stores a runner that differs from this build's only in its digest.
fn other_runner() -> Runner {
    let runner = Runner::from_bytes(&[super::RUNNER, b"another digest"].concat()).expect("parse the runner");
    RunnerStore::get().add(&runner).expect("store the runner");
    runner
}

fn start_upgrade(machine: &mut NativeMachine, runner: Runner) {
    machine.request_upgrade(Some(runner));
    while !machine.needs_step_boundary() {
        assert_eq!(machine.poll_upgrade(), None);
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

/// Changes the runner as a primary does, and returns the logged inputs.
fn upgrade(machine: &mut NativeMachine, runner: &Runner) -> Vec<Input> {
    let mut inputs = Vec::new();
    start_upgrade(machine, runner.clone());
    while machine.needs_step_boundary() {
        match machine.interrupt(true) {
            Some(input) => {
                machine.apply(&input);
                inputs.push(input);
            }
            None => _ = machine.run(machine.icount()),
        }
    }
    machine.poll_upgrade().expect("the request has ended").expect("the runner accepts the state");
    assert_eq!(machine.runner(), runner.id());
    inputs
}

/// A field that the export has lost changes a later result.
pub(super) fn upgraded_machine_continues_like_the_original(_: &str, directory: &Path) {
    let runners = [other_runner(), RunnerStore::get().current().expect("load the runner")];
    let [mut original, mut upgraded] = [(); 2].map(|()| random_syscall_machine(directory));
    for runner in runners.iter().cycle() {
        let end = original.icount().after(200);
        let expected = run(&mut original, end, u64::MAX);
        assert_eq!(run(&mut upgraded, end, u64::MAX), expected);
        if expected.1.is_some() {
            break;
        }
        let before = digest(&mut upgraded);
        upgrade(&mut upgraded, runner);
        assert_eq!(digest(&mut upgraded), before, "at step {end}");
        // Each machine measures its own free memory, which `sysinfo` stores in the guest's.
        assert_eq!(Digest { ram: before.ram, ..digest(&mut original) }, before, "at step {end}");
    }
    assert_eq!(digest(&mut upgraded), digest(&mut original));
}

pub(super) fn generated_files_and_filters_survive_an_upgrade(_: &str, directory: &Path) {
    let program = compile(directory, "tests/guest/upgraded.c", &["-pthread"]);
    for cpus in [1, 2] {
        let mut machine = create_machine_with_cpus(&program, &[], cpus);
        let mut output = String::new();
        while !output.contains("ready") {
            machine.run(END);
            super::replication::take_outputs(&mut machine, &mut output);
            assert!(!output.contains("exit"), "{output}");
            if let Some(measurement) = machine.interrupt(false) {
                machine.apply(&measurement);
            }
        }
        upgrade(&mut machine, &other_runner());
        machine.apply(&Input::Console { console: pollux_types::ConsoleId::Uart, bytes: b"\n".to_vec() });
        assert_eq!(run(&mut machine, END, u64::MAX), (String::new(), Some(0)), "{cpus} CPUs");
    }
}

pub(super) fn snapshot_and_log_cross_an_upgrade(_: &str, directory: &Path) {
    let mut primary = machine(directory, "ring");
    run(&mut primary, pollux_types::Icount(2000), 50);
    let expected = digest(&mut primary);
    primary.begin_snapshot();
    let step = primary.icount().after(500);
    run(&mut primary, step, 50);
    let inputs = upgrade(&mut primary, &other_runner());
    let end = step.after(2000);
    run(&mut primary, end, 50);

    let mut backup = finish_snapshot(&mut primary);
    assert_eq!(digest(&mut backup), expected);
    run(&mut backup, step, u64::MAX);
    for input in &inputs {
        backup.apply(input);
    }
    run(&mut backup, end, u64::MAX);
    assert_eq!((backup.runner(), digest(&mut backup)), (primary.runner(), digest(&mut primary)));
}

pub(super) fn checkpoints_cross_an_upgrade(_: &str, directory: &Path) {
    let runners = [other_runner(), RunnerStore::get().current().expect("load the runner")];
    let [mut primary, mut backup] = [(); 2].map(|()| machine(directory, "ring"));
    for round in 0..6 {
        let end = primary.icount().after(700);
        run(&mut primary, end, 50);
        if round % 3 == 1 {
            upgrade(&mut primary, &runners[round / 3]);
        }
        let expected = digest(&mut primary);
        primary.capture_changes();
        let hash = primary.hash_memory_file();
        apply(&mut backup, read_changes(&mut primary));
        assert_eq!((backup.runner(), backup.hash_memory_file()), (primary.runner(), hash), "round {round}");
        assert_eq!(digest(&mut backup), expected, "round {round}");
        // It has replayed an upgrade ahead of the next checkpoint, which must revert that.
        if round == 2 {
            upgrade(&mut backup, &runners[1]);
        }
    }
}

pub(super) fn machine_keeps_its_runner_if_the_upgrade_fails(_: &str, directory: &Path) {
    let program = compile(directory, "tests/guest/upgraded.c", &["-pthread"]);
    let mut machine = create_machine(&program, &[]);
    let own = machine.runner();
    let file = object::File::parse(super::RUNNER).expect("parse the runner");
    let text = file.section_by_name(".text").expect("the runner has code");
    let entry = (file.entry() - text.address() + text.file_range().expect("the code is in the file").0) as usize;
    // The first instruction is `ud2`, or a jump to itself.
    for (instruction, cause) in [([0x0f, 0x0b], "has ended"), ([0xeb, 0xfe], "has not responded")] {
        let mut damaged = super::RUNNER.to_vec();
        damaged[entry..entry + 2].copy_from_slice(&instruction);
        start_upgrade(&mut machine, Runner::from_bytes(&damaged).expect("parse the runner"));
        assert_eq!(machine.interrupt(true), None);
        let error = machine.poll_upgrade().expect("the request has ended").expect_err("the runner fails");
        assert!(error.contains(cause), "{error}");
    }
    machine.apply(&Input::Console { console: pollux_types::ConsoleId::Uart, bytes: b"\n".to_vec() });
    assert_eq!((run(&mut machine, END, u64::MAX), machine.runner()), (("ready\n".into(), Some(0)), own));
}
