//! A checkpoint's changes, as a peer sends them, into the machine of a backup.
//!
//! Input: the changes as they are; or where to change real ones: three bytes each, a place and what stands there. Held true:
//! no panic, neither in taking them nor in running what comes out; changes that do not fit change nothing; a machine that has
//! taken some makes a snapshot that is read back as the same machine.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::life::{live, small};
use pollux_riscv::{Computer, Machine, TrackChanges};
use std::sync::LazyLock;

/// A machine's snapshot, and what has changed of it since.
static REAL: LazyLock<(Vec<u8>, Vec<u8>)> = LazyLock::new(|| {
    let mut machine = small();
    let snapshot = machine.snapshot();
    machine.note_changes();
    live(&mut machine);
    machine.hold_changes();
    let mut changes = Vec::new();
    while machine.read_changes(8, &mut changes) {}
    (snapshot, changes)
});

fn take(changes: Vec<u8>) {
    let mut machine = Computer::restore(&REAL.0).expect("its own snapshot");
    if machine.take_changes(changes).is_err() {
        assert!(!machine.is_amid() && machine.snapshot() == REAL.0, "half of it was taken");
        return;
    }
    while machine.go_on_taking(3) {}
    let saved = machine.snapshot();
    let again = Computer::restore(&saved).expect("its own snapshot");
    assert!(saved == again.snapshot(), "a snapshot of the machine is another's");
    live(&mut machine);
    Computer::restore(&machine.snapshot()).expect("its own snapshot");
}

fuzz_target!(|bytes: &[u8]| {
    take(bytes.to_vec());
    let mut changes = REAL.1.clone();
    for [low, high, value] in bytes.as_chunks().0 {
        let at = usize::from(u16::from_le_bytes([*low, *high])) % changes.len();
        changes[at] = *value;
    }
    take(changes);
});
