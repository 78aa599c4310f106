//! Fuzzes applying an incremental checkpoint on a backup.
//!
//! The input is used twice: as the checkpoint itself, and as edits of a valid checkpoint (a 16-bit offset and a byte
//! each). Invariants: no panic while the checkpoint is applied or the machine runs; an invalid checkpoint leaves the
//! machine unchanged; the resulting machine survives a snapshot round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::exercise::{run_briefly, small_machine};
use pollux_riscv::{Machine, RiscvMachine, TrackChanges};
use std::sync::LazyLock;

/// A machine's snapshot, and a valid incremental checkpoint on top of it.
static SAMPLE: LazyLock<(Vec<u8>, Vec<u8>)> = LazyLock::new(|| {
    let mut machine = small_machine();
    let snapshot = machine.snapshot();
    machine.start_tracking();
    run_briefly(&mut machine);
    machine.capture_changes();
    let mut changes = Vec::new();
    while machine.read_changes(8, &mut changes) {}
    (snapshot, changes)
});

fn apply_changes(changes: Vec<u8>) {
    let mut machine = RiscvMachine::restore(&SAMPLE.0).expect("restore the sample snapshot");
    if machine.begin_apply_changes(changes).is_err() {
        assert!(!machine.is_mid_step() && machine.snapshot() == SAMPLE.0, "invalid changes were partly applied");
        return;
    }
    while machine.continue_apply_changes(3) {}
    let saved = machine.snapshot();
    let restored = RiscvMachine::restore(&saved).expect("restore the machine's own snapshot");
    assert!(saved == restored.snapshot(), "the snapshot does not round-trip");
    run_briefly(&mut machine);
    RiscvMachine::restore(&machine.snapshot()).expect("restore the machine's own snapshot");
}

fuzz_target!(|bytes: &[u8]| {
    apply_changes(bytes.to_vec());
    let mut changes = SAMPLE.1.clone();
    for [low, high, value] in bytes.as_chunks().0 {
        let at = usize::from(u16::from_le_bytes([*low, *high])) % changes.len();
        changes[at] = *value;
    }
    apply_changes(changes);
});
