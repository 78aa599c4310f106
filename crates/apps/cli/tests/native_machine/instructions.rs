//! Runs `instructions.c` with each replica on its own core. The backup compares every output, so it stays only if all
//! results are equal.

use crate::common::{HostConfig, Process, eventually, strings, wait_for_role, wait_paired};
use pollux_api::Role;
use std::path::Path;
use std::process::Command;

/// Starts the primary and the backup on the first and the last core. Also returns whether those differ.
fn start_pair(dir: &Path, argument: &str) -> (Process, Process, bool) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/native_machine/instructions.c");
    let program = dir.join("test");
    assert!(Command::new("cc").args(["-pthread", source, "-o"]).arg(&program).status().expect("run cc").success());
    let allowed = rustix::thread::sched_getaffinity(None).expect("read the allowed cores");
    let cores: Vec<_> = (0..rustix::thread::CpuSet::MAX_CPU).filter(|&core| allowed.is_set(core)).collect();
    let on_core = |core: usize| HostConfig::with_wrapper(strings(&["taskset", "-c", &core.to_string()]));
    let flags = |name: &str| {
        let console = format!("file={}", dir.join(name).display());
        strings(&["--console", &console, "--", &program.display().to_string(), argument])
    };
    let (backup, listen) = on_core(cores[cores.len() - 1]).start_backup(dir, "backup", &flags("backup.console"));
    (on_core(cores[0]).start_primary(dir, &listen, &flags("primary.console")), backup, cores.len() > 1)
}

#[test]
fn trapped_instructions_are_equal_on_different_cores() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (mut primary, mut backup, _) = start_pair(temp.path(), "");
    wait_paired(temp.path());
    let console = |name| std::fs::read_to_string(temp.path().join(name)).unwrap_or_default();
    eventually("the program has run 30 rounds", || console("primary.console").contains("round 30:").then_some(()));
    // A takeover first replays and compares the whole log.
    primary.kill();
    eventually("the backup continues", || {
        assert!(backup.is_running(), "{}", backup.log());
        console("backup.console").contains("round ").then_some(())
    });
}

#[test]
fn core_number_from_lsl_is_noticed() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (_primary, mut backup, cores_differ) = start_pair(temp.path(), "lsl");
    if cores_differ {
        let status = backup.wait(std::time::Duration::from_secs(120)).expect("the backup exits");
        assert_eq!(status.code(), Some(71), "{}", backup.log());
        wait_for_role(temp.path(), "vm", Role::Unprotected);
    } else {
        wait_paired(temp.path());
    }
}
