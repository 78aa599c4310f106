//! A guest that reboots, in a protected pair of real processes.

use crate::common::*;
use std::path::Path;

const REBOOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/reboot/reboot.elf");
/// The number of reboots while the pair is protected.
const REBOOTS: u64 = 300;
/// The number of reboots after which memory use is stable.
const WARMUP_REBOOTS: u64 = 50;
/// The growth that allocator and kernel noise may cause.
const MAX_GROWTH_KIB: u64 = 4096;
/// The test's own status requests may still have connections open.
const MAX_EXTRA_DESCRIPTORS: usize = 3;

/// Returns the resident memory in KiB, and the number of open descriptors.
fn resource_usage(process: &Process) -> (u64, usize) {
    let dir = Path::new("/proc").join(process.child.id().to_string());
    let status = std::fs::read_to_string(dir.join("status")).expect("read the process status");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("the status has VmRSS");
    let resident = line.split_whitespace().nth(1).and_then(|n| n.parse().ok()).expect("the value is a number");
    (resident, std::fs::read_dir(dir.join("fd")).expect("list the open descriptors").count())
}

fn wait_for_reboots(pair: &Pair, instance: &str, reboots: u64) {
    eventually("the guest reboots", || {
        status(&pair.dir, instance).ok().filter(|s| s.machine.reboots >= reboots).map(drop)
    });
}

/// Asserts that `process` has leaked neither memory nor descriptors since `before`.
fn assert_no_growth(process: &Process, before: (u64, usize)) {
    let after = resource_usage(process);
    assert!(after.0 < before.0 + MAX_GROWTH_KIB, "{before:?} then {after:?}");
    assert!(after.1 <= before.1 + MAX_EXTRA_DESCRIPTORS, "{} descriptors, then {}", before.1, after.1);
}

#[test]
fn pair_stays_protected_through_300_reboots() {
    let flags = strings(&["--kernel", REBOOT, "--memory", "16M", "--digest-interval", "50ms"]);
    let mut pair = Pair::start(&PairOptions { flags, ..PairOptions::default() });
    // The backup counts the reboots that it replays.
    wait_for_reboots(&pair, "backup", WARMUP_REBOOTS);
    let before = [resource_usage(&pair.primary), resource_usage(&pair.backup)];
    for n in (WARMUP_REBOOTS..=REBOOTS).step_by(50) {
        wait_for_reboots(&pair, "backup", n);
    }
    assert_no_growth(&pair.primary, before[0]);
    assert_no_growth(&pair.backup, before[1]);
    let status = [pair.primary_status(), pair.backup_status()].map(|s| s.expect("query the status"));
    assert_eq!([status[0].role, status[1].role], [Role::Primary, Role::Backup]);
    assert!(
        status[0].log.digests_agreed + status[1].log.digests_agreed > 3,
        "digests were compared during the reboots"
    );
    pair.primary.kill();
    let reboots_at_takeover = eventually("the backup has taken over", || {
        pair.backup_status().filter(|s| s.role == Role::Unprotected).map(|s| s.machine.reboots)
    });
    wait_for_reboots(&pair, "backup", reboots_at_takeover + WARMUP_REBOOTS);
    assert_no_growth(&pair.backup, before[1]);
    assert!(!pair.backup.log().contains("differ"), "{}", pair.backup.log());
}

#[test]
fn on_reset_stop_ends_both_replicas() {
    let flags = strings(&["--kernel", REBOOT, "--memory", "16M", "--on-reset", "stop"]);
    let mut pair = Pair::start_unsynced(&PairOptions { flags, ..PairOptions::default() });
    pair.primary.expect_exit(73);
    assert!(pair.backup.wait(TIMEOUT).is_some());
}
