//! A guest that attacks its hosts (`guests/hostile`), in a protected pair of real processes.
//!
//! Whatever it does, both replicas stay, agree, hold a bounded amount of memory, write bounded logs, and when
//! the primary is killed in the middle of it, the backup goes on.

use crate::common::*;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const HOSTILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../guests/hostile/hostile.elf");
/// How long each attack lasts before the primary is killed, in seconds: `POLLUX_HOSTILE_S` for longer ones.
const ATTACK_S: u64 = 1;
/// What a replica may hold beside its guest's 64 MiB: translated code, the log's window, what devices have under way.
const RESIDENT_KIB_MAX: u64 = (64 + 256) << 10;
const LOG_BYTES_MAX: usize = 256 << 10;

/// One pair at a time: two harts on each side are all that a small host has, and a replica that gets no turn has lost.
static TURN: Mutex<()> = Mutex::new(());

/// What a process holds; nothing, if it has ended.
fn resident_kib(process: &Process) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.child.id())).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn withstands(attack: &str) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let seconds = std::env::var("POLLUX_HOSTILE_S").ok().and_then(|n| n.parse().ok()).unwrap_or(ATTACK_S);
    let mut flags = strings(&["--kernel", HOSTILE, "--memory", "64M", "--cpus", "2"]);
    flags.extend(strings(&["--append", attack, "--digest-interval", "200ms"]));
    let mut pair = Pair::start(&Options { flags, ..Options::default() });
    let (begun, mut most) = (Instant::now(), [0; 2]);
    while begun.elapsed() < Duration::from_secs(seconds) {
        for (most, side) in most.iter_mut().zip([&mut pair.primary, &mut pair.backup]) {
            let Some(kib) = resident_kib(side) else {
                panic!("{attack}: a replica has ended:\n{}", side.log());
            };
            *most = kib.max(*most);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    println!("{attack}: at most {} and {} MiB resident", most[0] >> 10, most[1] >> 10);
    assert!(most.iter().all(|kib| *kib < RESIDENT_KIB_MAX), "{attack}: {most:?} KiB");
    let status = pair.backup_status().expect("it answers");
    assert_eq!(status.role, Role::Backup, "{attack}: {}", pair.backup.log());
    pair.primary.signal(Signal::KILL);
    let taken = eventually("the backup is live", || pair.backup_status().filter(|s| s.role == Role::Solo));
    eventually("the guest goes on", || {
        pair.backup_status().filter(|s| s.machine.icount > taken.machine.icount)
    });
    for side in [&pair.primary, &pair.backup] {
        let log = side.log();
        assert!(!log.contains("differ") && !log.contains("panicked"), "{attack}:\n{log}");
        assert!(log.len() < LOG_BYTES_MAX, "{attack}: {} bytes of log", log.len());
    }
}

#[test]
fn a_pair_withstands_a_guest_that_resets_its_devices_under_load() {
    let _ = ["writes", "reads", "flushes", "entropy"].map(withstands);
}

#[test]
fn a_pair_withstands_a_guest_that_floods_its_devices_and_hands_them_nonsense() {
    let _ = ["frames", "descriptors", "registers", "console"].map(withstands);
}

#[test]
fn a_pair_withstands_a_guest_that_works_against_its_translator() {
    let _ = ["code", "spaces", "firmware", "memory"].map(withstands);
}
