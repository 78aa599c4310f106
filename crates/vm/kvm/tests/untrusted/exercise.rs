//! Feeds damaged snapshots and checkpoints to a machine without KVM. The fuzz target `kvm_state` shares this file.
//!
//! Invariants: no panic; a rejected checkpoint changes nothing; an accepted state survives a snapshot.

use pollux_codec::snapshot::{decode, encode};
use pollux_kvm::{KvmMachine, SnapshotError};
use pollux_machine::{
    CowSnapshot, HeapMemory, Inspect, Machine, Memory, MemorySource, Replayable, Restore, RestoreBuilder,
    SnapshotChunks, TrackChanges,
};
use pollux_types::{ConsoleId, DiskStatus, GuestAddr, Input, Output};

/// The test guest under load. The tests with KVM write such a file to `$POLLUX_KVM_SAMPLE`.
pub(crate) const SAMPLE: &[u8] = include_bytes!("v1.snapshot");

struct LimitedMemory;

impl MemorySource for LimitedMemory {
    fn allocate(&mut self, bytes: usize) -> Option<Memory> {
        // The allocator maps this size, whereas it would clear a smaller one.
        HeapMemory.allocate(64 << 20).filter(|memory| bytes <= memory.len())
    }
}

pub(crate) fn restore(bytes: &[u8]) -> Result<KvmMachine, SnapshotError> {
    let mut builder = KvmMachine::builder(Box::new(LimitedMemory));
    bytes.chunks(9000).try_for_each(|chunk| builder.push(chunk))?;
    builder.finish()
}

pub(crate) fn snapshot(machine: &mut KvmMachine) -> Vec<u8> {
    SnapshotChunks::new(machine).collect::<Vec<_>>().concat()
}

/// Each edit has an operation, an offset of 16 bits and a value. The operation also favours small offsets.
fn edit(bytes: &[u8], edits: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for &[operation, low, high, value] in edits.as_chunks().0 {
        let at = usize::from(u16::from_le_bytes([low, high]) >> (operation % 16)) % bytes.len();
        match operation / 16 {
            0 => bytes.truncate(at + 1),
            1 | 2 => bytes.insert(at, value),
            _ => bytes[at] = value,
        }
    }
    bytes
}

fn use_machine(mut machine: KvmMachine) {
    for output in machine.pending_requests() {
        machine.apply(&match output {
            Output::Disk(disk) => {
                Input::DiskDone { slot: disk.slot, request: disk.request, status: DiskStatus::Ok, data: vec![1; 512] }
            }
            Output::EntropyWanted { slot, request, .. } => Input::Entropy { slot, request, bytes: vec![1; 16] },
            other => panic!("{other:?} is not a request"),
        });
    }
    machine.apply(&Input::Packet { slot: 1, frame: vec![1; 60] });
    machine.apply(&Input::Console { console: ConsoleId::Uart, bytes: vec![1; 100] });
    machine.begin_snapshot();
    assert_eq!(machine.inspect_harts().len(), machine.layout().harts as usize);
    assert!(machine.inspect_memory(GuestAddr(machine.inspect_range().end - 5000), &mut [0; 5000]));
    let mut copy = restore(&snapshot(&mut machine)).expect("restore the machine's own snapshot");
    assert_eq!(copy.digest(), machine.digest());
}

/// The first byte selects a section or a checkpoint, and the others edit it. Returns whether the result was accepted.
pub(crate) fn exercise(input: &[u8]) -> bool {
    let Some((target, edits)) = input.split_first() else { return false };
    let mut sections = decode(SAMPLE).expect("decode the sample");
    if let Some(section) = sections.get_mut(usize::from(target % 6)) {
        let content = edit(section.2, edits);
        section.2 = &content;
        return restore(&encode(sections)).map(use_machine).is_ok();
    }
    // A checkpoint is the state, followed by pages.
    let checkpoint = match (sections[1].2, &sections[3].2[..4100]) {
        (state, page) if target % 6 == 4 => [&edit(state, edits), page].concat(),
        (state, page) => [state, &edit(page, edits)].concat(),
    };
    let mut machine = restore(SAMPLE).expect("restore the sample");
    if machine.begin_apply_changes(checkpoint).is_err() {
        assert!(!machine.is_mid_step() && snapshot(&mut machine) == SAMPLE, "the machine has changed");
        return false;
    }
    while machine.continue_apply_changes(1) {}
    use_machine(machine);
    true
}
