//! Ten mistakes that other monitors have made. `docs/internals/kvm.md` lists the reports.

use super::guest::{RAM_BYTES, boot};
use super::harness::{Guest, apply_changes, config, copy, hashes, read_changes};
use crate::config::{LOW_RAM_END, PAGE};
use crate::cpu_model::CpuModel;
use crate::hardware::{get_msrs, msr, set_msrs};
use crate::{FAILURE_STATUS, KvmMachine};
use pollux_machine::{Machine, TrackChanges};
use pollux_types::Output;

pub(super) fn port_and_mmio_accesses_happen_once() {
    let mut guest = Guest::start("storm");
    let mut backup = guest.protect();
    for _ in 0..20 {
        guest.advance();
        backup = guest.switch_over(backup);
    }
    assert!(guest.console.len() >= 40);
    assert!(guest.console.bytes().eq((b'a'..=b'z').cycle().take(guest.console.len())), "{}", guest.console);
}

pub(super) fn timers_of_an_idle_guest_fire() {
    let mut guest = Guest::start("idle");
    // A deadline that was loaded before the TSC would now be hours away.
    add_uptime(&mut guest);
    guest.suspend_asleep();
    guest.fail_over();
    guest.advance();
}

/// Advances the guest's clocks by some hours.
pub(super) fn add_uptime(guest: &mut Guest) {
    guest.machine.destroy_vm();
    let hardware = guest.machine.hardware.as_mut().unwrap();
    for vcpu in hardware.vcpus.iter_mut() {
        vcpu.tsc += 1 << 45;
    }
    hardware.chipset.kvmclock_ns += 1 << 44;
    guest.advance();
}

fn features(model: &mut CpuModel) -> &mut u32 {
    &mut model.leaves.iter_mut().find(|leaf| leaf.function == 1).unwrap().registers[2]
}

pub(super) fn cpuid_survives_two_failovers() {
    const POPCNT: u32 = 1 << 23;
    let mut guest = Guest::boot(&config(RAM_BYTES), boot("idle"));
    // The first host has one feature less than the later ones.
    *features(&mut guest.machine.model) &= !POPCNT;
    for _ in 0..3 {
        guest.advance();
        guest.fail_over();
    }
    *features(&mut guest.machine.model) |= POPCNT;
    guest.run_until(|guest| guest.console.contains("cpuid"));
}

/// Compares bytes, because a digest relies on the dirty log too.
fn compare_under_load(ram_bytes: u64, pages: impl Iterator<Item = u32> + Clone) {
    let mut guest = Guest::boot(&config(ram_bytes), boot("load"));
    let mut backup = guest.protect();
    for _ in 0..2 {
        for _ in 0..5 {
            guest.advance();
            guest.checkpoint(&mut backup);
        }
        let mut ours = [0; PAGE];
        let mut theirs = [0; PAGE];
        for page in pages.clone() {
            guest.machine.ram.read_page(page, &mut ours);
            backup.ram.read_page(page, &mut theirs);
            assert!(ours == theirs, "page {page:#x} differs");
        }
        backup = guest.switch_over(backup);
    }
    assert_ne!(guest.disk[0], 0);
    let high_pages = backup.written.iter_from((LOW_RAM_END / PAGE as u64) as u32).count();
    assert_eq!(high_pages > 1, ram_bytes > LOW_RAM_END);
}

pub(super) fn checkpoints_include_device_writes() {
    compare_under_load(RAM_BYTES, 0..(RAM_BYTES / PAGE as u64) as u32);
}

pub(super) fn checkpoints_include_high_memory() {
    let [low, high] = [RAM_BYTES, LOW_RAM_END].map(|bytes| (bytes / PAGE as u64) as u32);
    compare_under_load(LOW_RAM_END + (2 << 20), (0..low).chain(high - 512..high + 512));
}

fn assert_fails(machine: KvmMachine, cause: &str) {
    let mut guest = Guest::new(machine, Vec::new());
    guest.run_until(|guest| guest.exit == Some(Output::PowerOff { status: FAILURE_STATUS }));
    assert!(guest.machine.failure().unwrap().contains(cause), "{:?}", guest.machine.failure());
}

pub(super) fn rejected_msr_is_an_error_and_mtrrs_are_saved() {
    let mut guest = Guest::start("idle");
    let mut backup = guest.protect();
    let vcpu = &guest.machine.vm.as_ref().unwrap().vcpus[0];
    assert!(get_msrs(vcpu, [msr::PAT, 0x4b56_4dff].into_iter()).is_err());
    assert!(set_msrs(vcpu, &[(msr::LSTAR, 0), (msr::MTRR_DEFAULT, u64::MAX)]).is_err());
    let msrs = &mut backup.hardware.as_mut().unwrap().vcpus[1].msrs;
    msrs.iter_mut().find(|entry| **entry == (0x200, 0xc000_0000)).unwrap().1 = u64::MAX;
    assert_fails(backup, "MSR 0x200");
}

pub(super) fn clocks_never_go_back_on_any_vcpu() {
    let mut guest = Guest::start("idle");
    for round in 0..4 {
        let time = guest.machine.time();
        guest.fail_over();
        // The vCPUs are read one after the other, and the reader may be preempted in between.
        guest.machine.hardware.as_mut().unwrap().vcpus[round % 2].tsc += (round as u64) << 36;
        guest.advance();
        guest.suspend();
        let vcpus = &guest.machine.hardware.as_ref().unwrap().vcpus;
        assert!(vcpus[0].tsc.abs_diff(vcpus[1].tsc) < 1 << 35 && guest.machine.time() > time);
    }
}

pub(super) fn host_with_another_cpu_is_refused() {
    let mut guest = Guest::start("idle");
    let model = guest.machine.model.clone();
    let check = |can_scale_tsc, change: fn(&mut CpuModel)| {
        let mut host = model.clone();
        change(&mut host);
        model.check(&host, can_scale_tsc).is_ok()
    };
    assert!(check(false, |host| *features(host) = u32::MAX) && !check(true, |host| *features(host) &= !1));
    assert!(check(true, |host| host.tsc_khz += 9000) && !check(false, |host| host.tsc_khz += 9000));
    assert!(check(false, |host| host.tsc_khz += 1));
    copy(&mut guest.machine).check_host().unwrap();
    guest.machine.model.leaves[0].registers[1] ^= 1;
    let backup = copy(&mut guest.machine);
    assert!(backup.check_host().is_err());
    assert_fails(backup, "vendor");
}

pub(super) fn pending_disk_requests_complete_after_a_failover() {
    let mut guest = Guest::start("load");
    // Each failover completes one request, so writes and reads alternate.
    for _ in 0..4 {
        guest.is_disk_stalled = true;
        guest.run_until(|guest| matches!(guest.machine.pending_requests()[..], [Output::Disk(_)]));
        guest.fail_over();
    }
    guest.advance();
}

pub(super) fn checkpoint_replaces_a_used_vm() {
    let mut guest = Guest::start("load");
    let mut other = Guest::new(guest.protect(), guest.disk.clone());
    other.machine.start_tracking();
    other.advance();
    other.suspend();
    other.machine.capture_changes();
    assert!(guest.machine.vm.is_some());
    apply_changes(&mut guest.machine, read_changes(&mut other.machine)).unwrap();
    assert!(guest.machine.vm.is_none());
    assert_eq!(hashes(&mut guest.machine), hashes(&mut other.machine));
    Guest::new(guest.machine, other.disk).advance();
}
