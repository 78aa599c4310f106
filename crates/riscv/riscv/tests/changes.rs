//! Checkpoints of a machine: what has changed since one instant makes a copy that stands there into the machine as it was
//! when the changes were held, whatever it has done meanwhile.

use crate::world;
use crate::world::frames::udp;
use crate::world::{NET, Random};
use pollux_machine::{Freeze, Replayable, TrackChanges};
use pollux_riscv::{Boot, Computer, Config, Machine, OnReset};
use pollux_types::{DiskOp, DiskStatus, Input, Output};

const REBOOT: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");

/// A copy as a new backup gets it.
fn copy(machine: &mut Computer) -> Computer {
    Computer::restore(&machine.snapshot()).expect("its own")
}

/// Takes the changes, a few pages at a time.
fn take(copy: &mut Computer, changes: &[u8]) -> Result<(), String> {
    copy.take_changes(changes.to_vec())?;
    while copy.go_on_taking(7) {}
    Ok(())
}

/// All that is held, in portions of so many pages, between which `meanwhile` happens.
fn read(machine: &mut Computer, pages_max: usize, mut meanwhile: impl FnMut(&mut Computer)) -> Vec<u8> {
    let mut changes = Vec::new();
    while machine.read_changes(pages_max, &mut changes) {
        meanwhile(machine);
    }
    changes
}

#[test]
fn a_copy_that_takes_the_changes_is_the_machine_of_the_instant_at_which_they_were_held() {
    let mut world = world::busy("");
    let mut copy = copy(&mut world.machine);
    world.machine.note_changes();
    for key in 2..12 {
        world.send(Input::Packet { slot: NET, frame: udp(&format!("PUT {key} {key} 3 feed\n")) });
        let until = world.machine.icount().after(50_000 * key);
        world.run_until(|world| world.machine.icount() >= until);
        let snapshot = world.machine.snapshot();
        world.machine.hold_changes();
        let changes = read(&mut world.machine, 5, |machine| {
            machine.run(machine.icount().after(1_000));
        });
        assert!(changes.len() < snapshot.len(), "only what has changed");
        take(&mut copy, &changes).expect("they fit");
        assert!(copy.snapshot() == snapshot, "after {key}");
        let mut whole = Computer::restore(&snapshot).expect("its own");
        assert_eq!(copy.digest().ram, whole.digest().ram);
    }
}

/// Answers all that the machine asks of its disk.
fn answer(machine: &mut Computer) {
    for output in machine.pending() {
        if let Output::Disk(request) = output {
            let len = if let DiskOp::Read { len, .. } = request.op { len as usize } else { 0 };
            let (slot, request, data) = (request.slot, request.request, vec![0; len]);
            machine.apply(&Input::DiskDone { slot, request, status: DiskStatus::Ok, data });
        }
    }
}

#[test]
fn a_copy_follows_a_guest_that_reboots_also_while_its_changes_are_read() {
    let config = Config { ram_bytes: 8 << 20, on_reset: OnReset::Restart, ..Config::default() };
    let boot = Boot::Kernel { image: REBOOT, initrd: None, command_line: "" };
    let mut machine = Computer::new(&config, boot).expect("a machine");
    let mut copy = copy(&mut machine);
    machine.note_changes();
    let mut random = Random(0xb007);
    for round in 0..60 {
        let steps = random.below(60_000);
        let go_on = |machine: &mut Computer, steps: u64| {
            let until = machine.icount().after(steps);
            for _ in 0..1000 {
                if machine.icount() >= until {
                    break;
                }
                machine.run(until);
                while machine.take_output().is_some() {}
                answer(machine);
            }
        };
        go_on(&mut machine, steps);
        let snapshot = machine.snapshot();
        machine.hold_changes();
        let portion = 1 + random.below(20) as usize;
        let changes = read(&mut machine, portion, |machine| go_on(machine, 3_000));
        take(&mut copy, &changes).expect("they fit");
        assert!(copy.snapshot() == snapshot, "round {round}, {} restarts", copy.restarts());
    }
    assert!(machine.restarts() > 3, "{}", machine.restarts());
}

#[test]
fn changes_that_do_not_fit_change_nothing() {
    let mut world = world::busy("");
    let mut copy = copy(&mut world.machine);
    world.machine.note_changes();
    world.run_until(|world| world.uart.len() > 100_000 || world.machine.icount().0 > 5_000_000);
    world.machine.hold_changes();
    let changes = read(&mut world.machine, 100, |_| {});
    let before = copy.snapshot();
    let mut random = Random(0xbad);
    for _ in 0..300 {
        let cut = random.below(changes.len() as u64) as usize;
        if take(&mut copy, &changes[..cut]).is_ok() {
            copy = Computer::restore(&before).expect("its own");
        } else {
            assert!(copy.snapshot() == before, "cut at {cut}");
        }
        let mut damaged = changes.clone();
        // Where the state is, and the first pages' numbers.
        damaged[cut % 6_000] ^= 1 + random.below(255) as u8;
        if take(&mut copy, &damaged).is_ok() {
            copy = Computer::restore(&before).expect("its own");
        } else {
            assert!(copy.snapshot() == before, "byte {cut}");
        }
    }
    let mut other = Computer::new(
        &Config { ram_bytes: 16 << 20, ..Config::default() },
        Boot::Kernel { image: REBOOT, initrd: None, command_line: "" },
    )
    .expect("a machine");
    let error = take(&mut other, &changes).expect_err("another machine's");
    assert!(error.contains("configuration"), "{error}");
}

#[test]
fn an_observer_sees_its_instant_in_a_copy_that_takes_changes_meanwhile() {
    let mut world = world::busy("");
    let mut copy = copy(&mut world.machine);
    world.machine.note_changes();
    let until = world.machine.icount().after(500_000);
    world.run_until(|world| world.machine.icount() >= until);
    world.machine.hold_changes();
    let before = copy.snapshot();
    copy.freeze();
    take(&mut copy, &read(&mut world.machine, 100, |_| {})).expect("they fit");
    let (mut stream, bytes) = (Vec::new(), copy.measure_frozen(usize::MAX));
    while copy.read_frozen(100, &mut stream) {}
    assert!(stream == before && bytes == Some(before.len() as u64));
    assert!(copy.snapshot() != before);
}
