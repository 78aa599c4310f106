//! A native workload whose guest process is stopped, while the replica's own process keeps running.

use crate::common::*;
use rustix::process::{Pid, kill_process};
use std::path::Path;

/// Without digests the replication loop stays responsive. With them, it soon blocks in a request to the guest process.
const DIGEST_INTERVALS: [&str; 2] = ["0s", "20ms"];

struct Setup {
    primary: Process,
    client: CounterClient,
    flags: Vec<String>,
    _switch: Switch,
    temp: tempfile::TempDir,
}

impl Setup {
    /// Starts `guests/linux/counter.c`.
    fn start(digest_interval: &str) -> Self {
        Self::with_stall_timeout(digest_interval, "2s")
    }

    fn with_stall_timeout(digest_interval: &str, stall_timeout: &str) -> Self {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let program = compile_guest_program(temp.path(), "counter").display().to_string();
        let switch = Switch::start(temp.path(), &["7000"]);
        let timeouts = ["--stall-timeout", stall_timeout, "--digest-interval", digest_interval];
        let flags = strings(&[&timeouts[..], &["--net", "cluster", "--", &program, "7000"]].concat());
        let primary = HostConfig::default().start_unprotected_primary(temp.path(), "vm", &flags);
        Self { primary, client: CounterClient::connect(switch.published[0]), flags, _switch: switch, temp }
    }

    fn add_backup(&self) -> Process {
        start_synced_backup(self.temp.path(), "vm", "backup", &self.flags)
    }
}

fn signal_guest_process(dir: &Path, instance: &str, signal: Signal) -> Pid {
    let replica = status(dir, instance).expect("query the status").pid;
    let pid = pollux_native::find_guest_process(replica.into()).and_then(|pid| Pid::from_raw(pid as i32));
    let pid = pid.expect("the replica has a guest process");
    kill_process(pid, signal).expect("signal the guest process");
    pid
}

#[test]
fn primary_with_stopped_guest_process_gives_way() {
    for digest_interval in DIGEST_INTERVALS {
        let mut setup = Setup::start(digest_interval);
        let backup = setup.add_backup();
        setup.client.assert_increments(20, &setup.primary);
        let guest = signal_guest_process(setup.temp.path(), "vm", Signal::STOP);
        setup.client.assert_increments(20, &backup);
        assert!(setup.primary.wait(TIMEOUT).is_some(), "{}", setup.primary.log());
        let state = || std::fs::read_to_string(format!("/proc/{}/status", guest.as_raw_nonzero())).unwrap_or_default();
        eventually("the guest process is gone", || (!state().contains("stopped")).then_some(()));
    }
}

/// The replication loop blocks for several failure timeouts, as it does when a guest or its host is busy.
#[test]
fn stopped_guest_process_causes_no_failover_before_the_stall_timeout() {
    let mut setup = Setup::with_stall_timeout("20ms", "60s");
    let _backup = setup.add_backup();
    let dir = setup.temp.path();
    let generation = status(dir, "vm").expect("query the status").generation;
    for instance in ["vm", "backup"] {
        setup.client.assert_increments(20, &setup.primary);
        signal_guest_process(dir, instance, Signal::STOP);
        wait_for(dir, instance, "the stall is reported", |status| status.machine.stalled);
        signal_guest_process(dir, instance, Signal::CONT);
        setup.client.assert_increments(20, &setup.primary);
        let status = status(dir, "vm").expect("query the status");
        assert_eq!((status.role, status.generation), (Role::Primary, generation), "after a stall of {instance}");
    }
}

#[test]
fn idle_backup_with_stopped_guest_process_is_dropped() {
    for digest_interval in DIGEST_INTERVALS {
        let mut setup = Setup::start(digest_interval);
        let mut backup = setup.add_backup();
        signal_guest_process(setup.temp.path(), "backup", Signal::STOP);
        wait_for_role(setup.temp.path(), "vm", Role::Unprotected);
        assert!(backup.wait(TIMEOUT).is_some(), "{}", backup.log());
        setup.client.assert_increments(20, &setup.primary);
    }
}

#[test]
fn only_replica_reports_its_stall_and_resumes() {
    let mut setup = Setup::start("20ms");
    let dir = setup.temp.path();
    signal_guest_process(dir, "vm", Signal::STOP);
    wait_for(dir, "vm", "the stall is reported", |status| status.machine.stalled);
    assert!(setup.primary.wait(ms(2_500)).is_none(), "the only replica outlasts the stall timeout");
    signal_guest_process(dir, "vm", Signal::CONT);
    setup.client.assert_increments(20, &setup.primary);
    wait_for(dir, "vm", "the stall has ended", |status| !status.machine.stalled);
}

#[test]
fn long_computation_is_no_stall() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let program = crate::programs::compile_with_libc(temp.path(), "spin", "int main(void) { for (;;); }");
    let flags = ["--stall-timeout", "2s", "--", &program.display().to_string()];
    let mut primary = HostConfig::default().start_unprotected_primary(temp.path(), "vm", &flags);
    let _backup = start_synced_backup(temp.path(), "vm", "backup", &flags);
    for _ in 0..12 {
        assert!(primary.wait(ms(250)).is_none(), "{}", primary.log());
        let status = status(temp.path(), "vm").expect("query the status");
        assert_eq!((status.role, status.machine.stalled), (Role::Primary, false));
    }
}
