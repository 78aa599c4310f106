//! A guest that attacks its hosts (`guests/hostile`), in a protected pair of real processes.
//!
//! Under every attack both replicas keep running, agree on their state, and use bounded memory and log space.
//! When the primary is killed, the backup takes over.

use crate::common::*;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const HOSTILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/hostile/hostile.elf");
/// The duration of each attack in seconds, unless `POLLUX_HOSTILE_S` is set.
const ATTACK_S: u64 = 1;
/// The guest's 64 MiB, plus translated code, the log window and device buffers.
const MAX_RESIDENT_KIB: u64 = (64 + 256) << 10;
const MAX_LOG_BYTES: usize = 256 << 10;

/// Runs one pair at a time. A pair saturates a small host, and a starved replica would time out.
static SERIAL: Mutex<()> = Mutex::new(());

/// Returns the resident size of a process, or `None` if it has exited.
fn resident_kib(process: &Process) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.child.id())).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn check_attack(attack: &str) {
    let _guard = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let seconds = std::env::var("POLLUX_HOSTILE_S").ok().and_then(|n| n.parse().ok()).unwrap_or(ATTACK_S);
    let mut flags = strings(&["--kernel", HOSTILE, "--memory", "64M", "--cpus", "2"]);
    flags.extend(strings(&["--append", attack, "--digest-interval", "200ms"]));
    let mut pair = Pair::start(&PairOptions { flags, ..PairOptions::default() });
    let start = Instant::now();
    let mut peak = [0; 2];
    while start.elapsed() < Duration::from_secs(seconds) {
        for (peak, process) in peak.iter_mut().zip([&mut pair.primary, &mut pair.backup]) {
            let Some(kib) = resident_kib(process) else {
                panic!("{attack}: a replica has exited:\n{}", process.log());
            };
            *peak = kib.max(*peak);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    println!("{attack}: at most {} and {} MiB resident", peak[0] >> 10, peak[1] >> 10);
    assert!(peak.iter().all(|kib| *kib < MAX_RESIDENT_KIB), "{attack}: {peak:?} KiB");
    let status = pair.backup_status().expect("query the status");
    assert_eq!(status.role, Role::Backup, "{attack}: {}", pair.backup.log());
    pair.primary.signal(Signal::KILL);
    let at_takeover =
        eventually("the backup has taken over", || pair.backup_status().filter(|s| s.role == Role::Unprotected));
    eventually("the guest continues", || {
        pair.backup_status().filter(|s| s.machine.icount > at_takeover.machine.icount)
    });
    for process in [&pair.primary, &pair.backup] {
        let log = process.log();
        assert!(!log.contains("differ") && !log.contains("panicked"), "{attack}:\n{log}");
        assert!(log.len() < MAX_LOG_BYTES, "{attack}: {} bytes of log", log.len());
    }
}

#[test]
fn pair_withstands_device_resets_under_load() {
    for attack in ["writes", "reads", "flushes", "entropy"] {
        check_attack(attack);
    }
}

#[test]
fn pair_withstands_floods_and_invalid_descriptors() {
    for attack in ["frames", "descriptors", "registers", "console"] {
        check_attack(attack);
    }
}

#[test]
fn pair_withstands_attacks_on_the_jit() {
    for attack in ["code", "spaces", "firmware", "memory"] {
        check_attack(attack);
    }
}
