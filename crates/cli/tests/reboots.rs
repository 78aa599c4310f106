//! A guest that reboots, in a protected pair of real processes.

use crate::common::*;
use std::path::Path;

const REBOOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../guests/reboot/reboot.elf");
/// Reboots of a pair that is whole.
const REBOOTS: u64 = 300;
/// Reboots after which a process has all that it needs.
const WARM: u64 = 50;
/// What a process may have grown by between two looks, in KiB: noise of allocator and kernel.
const GROWTH_KIB_MAX: u64 = 4096;
/// Descriptors of this test's own questions that may still be open.
const DESCRIPTORS_MAX: usize = 3;

/// Resident memory in KiB, and open descriptors.
fn footprint(process: &Process) -> (u64, usize) {
    let dir = Path::new("/proc").join(process.child.id().to_string());
    let status = std::fs::read_to_string(dir.join("status")).expect("it runs");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("it has memory");
    let resident = line.split_whitespace().nth(1).and_then(|n| n.parse().ok()).expect("a number");
    (resident, std::fs::read_dir(dir.join("fd")).expect("it runs").count())
}

fn wait_restarts(pair: &Pair, instance: &str, restarts: u64) {
    eventually("the guest reboots", || {
        status(&pair.dir, instance).ok().filter(|s| s.machine.reboots >= restarts).map(drop)
    });
}

/// Holds that `process` has not grown since `before`.
fn is_flat(process: &Process, before: (u64, usize)) {
    let after = footprint(process);
    assert!(after.0 < before.0 + GROWTH_KIB_MAX, "{before:?} then {after:?}");
    assert!(after.1 <= before.1 + DESCRIPTORS_MAX, "{} descriptors, then {}", before.1, after.1);
}

#[test]
fn a_guest_that_reboots_three_hundred_times_stays_protected_and_outlives_its_primary() {
    let flags = strings(&["--kernel", REBOOT, "--memory", "16M", "--digest-interval", "50ms"]);
    let mut pair = Pair::start(&Options { flags, ..Options::default() });
    // The backup counts what it replays.
    wait_restarts(&pair, "backup", WARM);
    let before = [footprint(&pair.primary), footprint(&pair.backup)];
    (WARM..=REBOOTS).step_by(50).for_each(|n| wait_restarts(&pair, "backup", n));
    is_flat(&pair.primary, before[0]);
    is_flat(&pair.backup, before[1]);
    let status = [pair.primary_status(), pair.backup_status()].map(|s| s.expect("it answers"));
    assert_eq!([status[0].role, status[1].role], [Role::Primary, Role::Backup]);
    assert!(status[0].log.digests_agreed + status[1].log.digests_agreed > 3, "compared while it rebooted");
    pair.primary.kill();
    let so_far = eventually("the backup is live", || {
        pair.backup_status().filter(|s| s.role == Role::Solo).map(|s| s.machine.reboots)
    });
    wait_restarts(&pair, "backup", so_far + WARM);
    is_flat(&pair.backup, before[1]);
    assert!(!pair.backup.log().contains("differ"), "{}", pair.backup.log());
}

#[test]
fn a_reset_ends_the_vm_and_its_pair_if_it_is_told_to() {
    let flags = strings(&["--kernel", REBOOT, "--memory", "16M", "--on-reset", "stop"]);
    let mut pair = Pair::joining(&Options { flags, ..Options::default() });
    pair.primary.expect_exit(73);
    assert!(pair.backup.wait(TIMEOUT).is_some());
}
