//! Tests that applying a checkpoint to a replica reproduces the machine's state at the time of capture, even
//! if the machine keeps running.

use crate::harness;
use crate::harness::frames::udp_request;
use crate::harness::{NET, Random};
use pollux_machine::{CowSnapshot, Replayable, TrackChanges};
use pollux_riscv::{Boot, Config, Machine, OnReset, RiscvMachine};
use pollux_types::{DiskOp, DiskStatus, Input, Output};

const REBOOT_GUEST: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");

/// Copies a machine through a snapshot, like the join of a backup.
fn copy_via_snapshot(machine: &mut RiscvMachine) -> RiscvMachine {
    RiscvMachine::restore(&machine.snapshot()).unwrap()
}

/// Applies a checkpoint a few pages at a time.
fn apply_checkpoint(replica: &mut RiscvMachine, checkpoint: &[u8]) -> Result<(), String> {
    replica.begin_apply_changes(checkpoint.to_vec())?;
    while replica.continue_apply_changes(7) {}
    Ok(())
}

/// Reads the captured checkpoint in batches of `max_pages`, and calls `between_batches` after each.
fn read_checkpoint(
    machine: &mut RiscvMachine,
    max_pages: usize,
    mut between_batches: impl FnMut(&mut RiscvMachine),
) -> Vec<u8> {
    let mut checkpoint = Vec::new();
    while machine.read_changes(max_pages, &mut checkpoint) {
        between_batches(machine);
    }
    checkpoint
}

#[test]
fn checkpoint_reproduces_state_at_capture() {
    let mut vm = harness::boot_busy_guest("");
    let mut replica = copy_via_snapshot(&mut vm.machine);
    vm.machine.start_tracking();
    for request_id in 2..12 {
        vm.schedule_input(Input::Packet {
            slot: NET,
            frame: udp_request(&format!("PUT {request_id} {request_id} 3 feed\n")),
        });
        let until = vm.machine.icount().after(50_000 * request_id);
        vm.run_until(|vm| vm.machine.icount() >= until);
        let snapshot = vm.machine.snapshot();
        vm.machine.capture_changes();
        let checkpoint = read_checkpoint(&mut vm.machine, 5, |machine| {
            machine.run(machine.icount().after(1_000));
        });
        assert!(checkpoint.len() < snapshot.len(), "a checkpoint is smaller than a snapshot");
        apply_checkpoint(&mut replica, &checkpoint).expect("apply the checkpoint");
        assert!(replica.snapshot() == snapshot, "the replica differs after request {request_id}");
        let mut restored = RiscvMachine::restore(&snapshot).unwrap();
        assert_eq!(replica.digest().ram, restored.digest().ram);
    }
}

/// Completes all pending disk requests.
fn complete_disk_requests(machine: &mut RiscvMachine) {
    for output in machine.pending_requests() {
        if let Output::Disk(request) = output {
            let len = if let DiskOp::Read { len, .. } = request.op { len as usize } else { 0 };
            let slot = request.slot;
            let request = request.request;
            let data = vec![0; len];
            machine.apply(&Input::DiskDone { slot, request, status: DiskStatus::Ok, data });
        }
    }
}

#[test]
fn checkpoints_survive_reboots() {
    let config = Config { ram_bytes: 8 << 20, on_reset: OnReset::Restart, ..Config::default() };
    let boot = Boot::Kernel { image: REBOOT_GUEST, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config, boot).expect("create the machine");
    let mut replica = copy_via_snapshot(&mut machine);
    machine.start_tracking();
    let mut random = Random(0xb007);
    for round in 0..60 {
        let steps = random.below(60_000);
        let run_for = |machine: &mut RiscvMachine, steps: u64| {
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
        let checkpoint = read_checkpoint(&mut machine, batch, |machine| run_for(machine, 3_000));
        apply_checkpoint(&mut replica, &checkpoint).expect("apply the checkpoint");
        assert!(
            replica.snapshot() == snapshot,
            "the replica differs in round {round}, after {} reboots",
            replica.reboot_count()
        );
    }
    assert!(machine.reboot_count() > 3, "{}", machine.reboot_count());
}

#[test]
fn invalid_checkpoint_changes_nothing() {
    let mut vm = harness::boot_busy_guest("");
    let mut replica = copy_via_snapshot(&mut vm.machine);
    vm.machine.start_tracking();
    vm.run_until(|vm| vm.uart.len() > 100_000 || vm.machine.icount().0 > 5_000_000);
    vm.machine.capture_changes();
    let checkpoint = read_checkpoint(&mut vm.machine, 100, |_| {});
    let before = replica.snapshot();
    let mut random = Random(0xbad);
    for _ in 0..300 {
        let offset = random.below(checkpoint.len() as u64) as usize;
        if apply_checkpoint(&mut replica, &checkpoint[..offset]).is_ok() {
            replica = RiscvMachine::restore(&before).unwrap();
        } else {
            assert!(replica.snapshot() == before, "a checkpoint truncated at {offset} changed the replica");
        }
        let mut corrupt = checkpoint.clone();
        // Corrupt the state sections or the first page numbers.
        corrupt[offset % 6_000] ^= 1 + random.below(255) as u8;
        if apply_checkpoint(&mut replica, &corrupt).is_ok() {
            replica = RiscvMachine::restore(&before).unwrap();
        } else {
            assert!(
                replica.snapshot() == before,
                "a checkpoint corrupted at offset {offset} (mod 6000) changed the replica"
            );
        }
    }
    let mut different_machine = RiscvMachine::new(
        &Config { ram_bytes: 16 << 20, ..Config::default() },
        Boot::Kernel { image: REBOOT_GUEST, initrd: None, command_line: "" },
    )
    .expect("create the machine");
    let error = apply_checkpoint(&mut different_machine, &checkpoint)
        .expect_err("a checkpoint from a different config must be rejected");
    assert!(error.contains("configuration"), "{error}");
}

#[test]
fn cow_snapshot_is_unaffected_by_applied_checkpoint() {
    let mut vm = harness::boot_busy_guest("");
    let mut replica = copy_via_snapshot(&mut vm.machine);
    vm.machine.start_tracking();
    let until = vm.machine.icount().after(500_000);
    vm.run_until(|vm| vm.machine.icount() >= until);
    vm.machine.capture_changes();
    let before = replica.snapshot();
    replica.begin_snapshot();
    apply_checkpoint(&mut replica, &read_checkpoint(&mut vm.machine, 100, |_| {})).expect("apply the checkpoint");
    let mut stream = Vec::new();
    let bytes = replica.compute_snapshot_size(usize::MAX);
    while replica.read_snapshot(100, &mut stream) {}
    assert!(stream == before && bytes == Some(before.len() as u64));
    assert!(replica.snapshot() != before);
}
