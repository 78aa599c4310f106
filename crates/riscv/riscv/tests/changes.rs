//! Tests that applying a checkpoint to a replica reproduces the machine's state at the time of capture, even
//! if the machine keeps running.

use crate::world;
use crate::world::frames::udp;
use crate::world::{NET, Random};
use pollux_machine::{CowSnapshot, Replayable, TrackChanges};
use pollux_riscv::{Boot, Computer, Config, Machine, OnReset};
use pollux_types::{DiskOp, DiskStatus, Input, Output};

const REBOOT: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");

/// Clones a machine through a snapshot, as a joining backup does.
fn copy(machine: &mut Computer) -> Computer {
    Computer::restore(&machine.snapshot()).unwrap()
}

/// Applies a checkpoint a few pages at a time.
fn apply_checkpoint(copy: &mut Computer, changes: &[u8]) -> Result<(), String> {
    copy.begin_apply_changes(changes.to_vec())?;
    while copy.continue_apply_changes(7) {}
    Ok(())
}

/// Reads the captured checkpoint in batches of `max_pages`, and calls `between_batches` after each.
fn read(machine: &mut Computer, max_pages: usize, mut between_batches: impl FnMut(&mut Computer)) -> Vec<u8> {
    let mut changes = Vec::new();
    while machine.read_changes(max_pages, &mut changes) {
        between_batches(machine);
    }
    changes
}

#[test]
fn checkpoint_reproduces_state_at_capture() {
    let mut world = world::busy("");
    let mut copy = copy(&mut world.machine);
    world.machine.start_tracking();
    for key in 2..12 {
        world.send(Input::Packet { slot: NET, frame: udp(&format!("PUT {key} {key} 3 feed\n")) });
        let until = world.machine.icount().after(50_000 * key);
        world.run_until(|world| world.machine.icount() >= until);
        let snapshot = world.machine.snapshot();
        world.machine.capture_changes();
        let changes = read(&mut world.machine, 5, |machine| {
            machine.run(machine.icount().after(1_000));
        });
        assert!(changes.len() < snapshot.len(), "a checkpoint is smaller than a snapshot");
        apply_checkpoint(&mut copy, &changes).expect("they fit");
        assert!(copy.snapshot() == snapshot, "after {key}");
        let mut restored = Computer::restore(&snapshot).unwrap();
        assert_eq!(copy.digest().ram, restored.digest().ram);
    }
}

/// Completes all pending disk requests.
fn complete_disk_requests(machine: &mut Computer) {
    for output in machine.pending_requests() {
        if let Output::Disk(request) = output {
            let len = if let DiskOp::Read { len, .. } = request.op { len as usize } else { 0 };
            let (slot, request, data) = (request.slot, request.request, vec![0; len]);
            machine.apply(&Input::DiskDone { slot, request, status: DiskStatus::Ok, data });
        }
    }
}

#[test]
fn checkpoints_survive_reboots() {
    let config = Config { ram_bytes: 8 << 20, on_reset: OnReset::Restart, ..Config::default() };
    let boot = Boot::Kernel { image: REBOOT, initrd: None, command_line: "" };
    let mut machine = Computer::new(&config, boot).expect("a machine");
    let mut copy = copy(&mut machine);
    machine.start_tracking();
    let mut random = Random(0xb007);
    for round in 0..60 {
        let steps = random.below(60_000);
        let run_for = |machine: &mut Computer, steps: u64| {
            let until = machine.icount().after(steps);
            for _ in 0..1000 {
                if machine.icount() >= until {
                    break;
                }
                machine.run(until);
                while machine.take_output().is_some() {}
                complete_disk_requests(machine);
            }
        };
        run_for(&mut machine, steps);
        let snapshot = machine.snapshot();
        machine.capture_changes();
        let batch = 1 + random.below(20) as usize;
        let changes = read(&mut machine, batch, |machine| run_for(machine, 3_000));
        apply_checkpoint(&mut copy, &changes).expect("they fit");
        assert!(copy.snapshot() == snapshot, "round {round}, {} restarts", copy.reboot_count());
    }
    assert!(machine.reboot_count() > 3, "{}", machine.reboot_count());
}

#[test]
fn invalid_checkpoint_changes_nothing() {
    let mut world = world::busy("");
    let mut copy = copy(&mut world.machine);
    world.machine.start_tracking();
    world.run_until(|world| world.uart.len() > 100_000 || world.machine.icount().0 > 5_000_000);
    world.machine.capture_changes();
    let changes = read(&mut world.machine, 100, |_| {});
    let before = copy.snapshot();
    let mut random = Random(0xbad);
    for _ in 0..300 {
        let cut = random.below(changes.len() as u64) as usize;
        if apply_checkpoint(&mut copy, &changes[..cut]).is_ok() {
            copy = Computer::restore(&before).unwrap();
        } else {
            assert!(copy.snapshot() == before, "cut at {cut}");
        }
        let mut damaged = changes.clone();
        // Corrupt the state sections or the first page numbers.
        damaged[cut % 6_000] ^= 1 + random.below(255) as u8;
        if apply_checkpoint(&mut copy, &damaged).is_ok() {
            copy = Computer::restore(&before).unwrap();
        } else {
            assert!(copy.snapshot() == before, "byte {cut}");
        }
    }
    let mut other = Computer::new(
        &Config { ram_bytes: 16 << 20, ..Config::default() },
        Boot::Kernel { image: REBOOT, initrd: None, command_line: "" },
    )
    .expect("a machine");
    let error = apply_checkpoint(&mut other, &changes).expect_err("another machine's");
    assert!(error.contains("configuration"), "{error}");
}

#[test]
fn frozen_image_is_unaffected_by_applied_checkpoint() {
    let mut world = world::busy("");
    let mut copy = copy(&mut world.machine);
    world.machine.start_tracking();
    let until = world.machine.icount().after(500_000);
    world.run_until(|world| world.machine.icount() >= until);
    world.machine.capture_changes();
    let before = copy.snapshot();
    copy.begin_snapshot();
    apply_checkpoint(&mut copy, &read(&mut world.machine, 100, |_| {})).expect("they fit");
    let (mut stream, bytes) = (Vec::new(), copy.compute_snapshot_size(usize::MAX));
    while copy.read_snapshot(100, &mut stream) {}
    assert!(stream == before && bytes == Some(before.len() as u64));
    assert!(copy.snapshot() != before);
}
