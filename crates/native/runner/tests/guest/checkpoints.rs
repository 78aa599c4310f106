//! Sends checkpoints from one machine to another.

use super::replication::machine;
use super::{END, digest, random_syscall_machine, run};
use pollux_machine::{CowSnapshot, HeapMemory, Machine, Restore, RestoreBuilder, TrackChanges};
use pollux_native::NativeMachine;
use std::path::Path;

pub(super) fn read_changes(machine: &mut NativeMachine) -> Vec<u8> {
    let mut changes = Vec::new();
    while machine.read_changes(16, &mut changes) {}
    changes
}

pub(super) fn apply(machine: &mut NativeMachine, changes: Vec<u8>) {
    machine.begin_apply_changes(changes).expect("accept the checkpoint");
    while machine.continue_apply_changes(16) {}
}

fn advance(machine: &mut NativeMachine, steps: u64) {
    assert_eq!(run(machine, machine.icount().after(steps), 50).1, None, "the workload must still be running");
}

pub(super) fn finish_snapshot(machine: &mut NativeMachine) -> NativeMachine {
    let mut builder = NativeMachine::builder(Box::new(HeapMemory));
    let mut bytes = Vec::new();
    while machine.read_snapshot(16, &mut bytes) {}
    machine.discard_snapshot();
    builder.push(&bytes).and_then(|()| builder.finish()).expect("restore the machine")
}

/// The primary runs while its checkpoints are read, the backup executes ahead, and both take snapshots meanwhile.
pub(super) fn checkpoints_reproduce_the_memory_file(_: &str, directory: &Path) {
    let pairs = [
        ([(); 2].map(|()| random_syscall_machine(directory)), 90),
        ([(); 2].map(|()| machine(directory, "ring")), 700),
        ([(); 2].map(|()| machine(directory, "reserving")), 5000),
    ];
    for ([mut primary, mut backup], steps) in pairs {
        let mut sizes = Vec::new();
        let mut snapshots = Vec::new();
        advance(&mut primary, steps);
        for round in 0..24 {
            if round == 18 {
                primary.start_tracking();
            }
            let expected = digest(&mut primary);
            primary.capture_changes();
            let hash = primary.hash_memory_file();
            advance(&mut primary, steps);
            for machine in [&mut primary, &mut backup] {
                if round % 8 == 1 {
                    snapshots.push(digest(machine));
                    machine.begin_snapshot();
                } else if round % 8 == 4 {
                    assert_eq!(digest(&mut finish_snapshot(machine)), snapshots.remove(0), "round {round}");
                }
            }
            let changes = read_changes(&mut primary);
            sizes.push(changes.len());
            apply(&mut backup, changes);
            assert_eq!(backup.hash_memory_file(), hash, "round {round}");
            if round % 3 != 0 {
                assert_eq!(digest(&mut backup), expected, "round {round}");
                advance(&mut backup, steps);
            }
        }
        assert!(sizes[23] < sizes[18], "only changes are sent: {sizes:?}");
        backup.stop_tracking();
        assert_eq!(run(&mut backup, END, 1000), run(&mut primary, END, 1000));
    }
}

pub(super) fn checkpoint_needs_its_predecessor(_: &str, directory: &Path) {
    let [mut primary, mut backup] = [(); 2].map(|()| random_syscall_machine(directory));
    let [first, second, third] = [(); 3].map(|()| {
        advance(&mut primary, 100);
        primary.capture_changes();
        read_changes(&mut primary)
    });
    apply(&mut backup, first);
    assert!(backup.begin_apply_changes(third.clone()).is_err_and(|cause| cause.contains("lacks the previous")));
    assert!(
        backup.begin_apply_changes(second[..second.len() - 1].into()).is_err_and(|cause| cause.contains("damaged"))
    );
    for changes in [second, third] {
        apply(&mut backup, changes);
    }
    assert_eq!(run(&mut backup, END, 1000), run(&mut primary, END, 1000));
}
