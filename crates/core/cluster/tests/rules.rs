//! One test for each rule of the reconciler, in a simulated cluster with a reliable store.

#[path = "rules/data.rs"]
mod data;
#[path = "rules/fitness.rs"]
mod fitness;
#[path = "rules/lifecycle.rs"]
mod lifecycle;
#[path = "rules/maintenance.rs"]
mod maintenance;
#[path = "rules/placement.rs"]
mod placement;
#[path = "rules/starts.rs"]
mod starts;
#[path = "rules/stores.rs"]
mod stores;
#[path = "rules/volumes.rs"]
mod volumes;
mod world;

use pollux_cluster::OperationNumber;
use pollux_cluster::*;
use std::time::Duration;
use world::{SimCluster, host, workload_name};

const SHORT_TIMEOUT: Duration = Duration::from_secs(12);

fn protected_cluster() -> SimCluster {
    protected_cluster_with_seed(7)
}

fn protected_cluster_with_seed(seed: u64) -> SimCluster {
    let mut cluster = SimCluster::new(seed, &[("a", None), ("b", None), ("c", None)]);
    cluster.create_workload("vm", "a");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_for(2);
    cluster
}

/// Runs the simulation, and returns whether the primary and the backup end up on these hosts.
fn converges_to(cluster: &mut SimCluster, primary: &str, backup: &str) -> bool {
    let [primary, backup] = [primary, backup].map(|name| Some(host(name)));
    cluster.run_until(Duration::from_secs(40), |cluster| {
        cluster.primary_host("vm") == primary && cluster.backup_hosts("vm") == backup.as_slice()
    })
}

#[test]
fn repeated_failovers_restore_protection_quickly() {
    let mut cluster = protected_cluster();
    for round in 0..10 {
        let failed_host = cluster.primary_host("vm").expect("find the primary");
        cluster.kill_host(&failed_host.0);
        let start = cluster.tick;
        let is_protected = cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some());
        assert!(is_protected, "round {round}: {}", cluster.describe());
        // The reconciler does not try the host that has just failed.
        assert!(cluster.tick - start < 40, "round {round}: {} ticks", cluster.tick - start);
        assert_ne!(cluster.backup_host("vm"), Some(failed_host.clone()));
        cluster.start_host(&failed_host.0);
        cluster.run_for(4);
    }
}

#[test]
fn daemon_exit_keeps_protection() {
    let mut cluster = protected_cluster();
    let replica_hosts = [cluster.primary_host("vm"), cluster.backup_host("vm")]
        .map(|replica_hosts| replica_hosts.expect("find both replicas"));
    cluster.steps.clear();
    for host in &replica_hosts {
        cluster.host_mut(&host.0).reconciler = None;
    }
    cluster.run_for(60);
    assert_eq!(cluster.steps, [], "no other backup is started");
    let diagnosis = cluster.diagnose("vm");
    assert!(
        diagnosis.hint.as_deref().unwrap_or_default().contains("bring") && diagnosis.cause.contains("down"),
        "no daemon reports the workload: {diagnosis:?}"
    );
    cluster.host_mut(&replica_hosts[1].0).reconciler = Some(Reconciler::new(replica_hosts[1].clone()));
    cluster.run_for(5);
    let diagnosis = cluster.diagnose("vm");
    assert!(
        diagnosis.state == State::Degraded
            && diagnosis.hint.as_deref().unwrap_or_default().contains("pollux serve daemon --detach"),
        "{diagnosis:?}"
    );
    for host in &replica_hosts {
        cluster.host_mut(&host.0).reconciler = Some(Reconciler::new(host.clone()));
    }
    cluster.run_for(20);
    assert_eq!(cluster.steps, [], "the returning daemons change nothing");
}

#[test]
fn protects_as_soon_as_a_host_is_eligible() {
    let mut cluster = SimCluster::new(3, &[("a", None), ("b", None), ("c", Some("x"))]);
    cluster.create_workload("vm", "a");
    cluster.member_mut("b").draining = true;
    cluster.kill_host("c");
    cluster.run_for(20);
    let diagnosis = cluster.diagnose("vm");
    assert_eq!(diagnosis.state, State::Blocked);
    for text in ["b: it is being drained", "c: it is down", "bring c back"] {
        assert!(format!("{diagnosis:?}").contains(text), "{text}: {diagnosis:?}");
    }
    cluster.start_host("c");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm") == Some(host("c"))));
    cluster.run_for(2);
    assert_eq!(cluster.diagnose("vm").state, State::Protected);
}

#[test]
fn cold_start_uses_the_newest_disk() {
    let mut cluster = protected_cluster();
    let [first, second] =
        [cluster.primary_host("vm"), cluster.backup_host("vm")].map(|candidate| candidate.expect("find both replicas"));
    cluster.kill_host(&first.0);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm") == Some(second.clone())));
    for name in ["a", "b", "c"].iter() {
        cluster.kill_host(name);
    }
    // The simulation checks the disk's content at every start.
    cluster.start_host(&first.0);
    cluster.run_for(30);
    assert_eq!(cluster.primary_host("vm"), None, "a host with a stale disk does not start the workload");
    let diagnosis = cluster.diagnose("vm");
    assert!(diagnosis.cause.contains(&format!("newest disks are on {second}")), "{diagnosis:?}");
    cluster.start_host(&second.0);
    assert!(cluster.run_until(Duration::from_secs(20), |cluster| cluster.primary_host("vm") == Some(second.clone())));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()), "{}", cluster.describe());
}

#[test]
fn assigned_backup_does_not_block_a_cold_start() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    for name in ["a", "b", "c"].iter() {
        cluster.kill_host(name);
    }
    let workload = cluster.workload_mut("vm");
    let number = workload.allocate_number();
    workload.backups = vec![BackupAssignment { host: primary.clone(), number, address: None }];
    for name in ["a", "b", "c"].iter() {
        cluster.start_host(name);
    }
    assert!(
        cluster.run_until(Duration::from_secs(20), |cluster| cluster.primary_host("vm") == Some(primary.clone())),
        "{}",
        cluster.describe()
    );
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()), "{}", cluster.describe());
}

#[test]
fn restarts_after_a_crash_but_not_after_a_shutdown() {
    let mut cluster = SimCluster::new(5, &[("a", None)]);
    cluster.create_workload("vm", "a");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()));
    cluster.run_for(2);
    cluster.host_mut("a").processes.remove(&workload_name("vm"));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_for(2);
    cluster.exit_guest(&host("a"), &workload_name("vm"), 0, ExitReason::Guest);
    cluster.run_for(20);
    assert_eq!(cluster.primary_host("vm"), None);
    assert_eq!(cluster.workload_mut("vm").requested.desired, DesiredState::Stopped);
    assert!(cluster.diagnose("vm").cause.contains("exited"));
}

#[test]
fn retries_an_interrupted_start() {
    let mut cluster = SimCluster::new(5, &[("a", None)]);
    cluster.create_workload("vm", "a");
    // Simulate a power failure after the start was recorded on disk, but before the process became primary.
    cluster.directory_mut("a", "vm").number = OperationNumber(1);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_for(2);
    // Simulate the same failure for a later start.
    cluster.workload_mut("vm").requested.desired = DesiredState::Stopped;
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    cluster.run_for(2);
    let workload = cluster.workload_mut("vm");
    let number = workload.allocate_number();
    workload.requested.desired = DesiredState::Running;
    workload.phase = Phase::Starting { number, wait: BackupWait::None };
    cluster.directory_mut("a", "vm").number = number;
    let is_running = cluster.run_until(Duration::from_secs(20), |cluster| cluster.primary_host("vm").is_some());
    assert!(is_running, "{}", cluster.describe());
}

#[test]
fn unreachable_workload_is_not_reported_stopped() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    cluster.host_mut(&primary.0).reconciler = None;
    cluster.run_for(5);
    cluster.workload_mut("vm").requested.desired = DesiredState::Stopped;
    cluster.run_for(10);
    let diagnosis = cluster.diagnose("vm");
    assert!(diagnosis.state != State::Stopped && cluster.primary_host("vm").is_some(), "{diagnosis:?}");
    cluster.host_mut(&primary.0).reconciler = Some(Reconciler::new(primary.clone()));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    cluster.run_for(2);
    assert_eq!(cluster.diagnose("vm").state, State::Stopped);
}

#[test]
fn deletes_a_workload_of_a_removed_host() {
    let mut cluster = SimCluster::new(5, &[("a", None), ("b", None)]);
    cluster.create_workload("vm", "a");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()));
    cluster.run_for(2);
    for name in ["a", "b"].iter() {
        cluster.kill_host(name);
    }
    cluster.workload_mut("vm").requested.desired = DesiredState::Deleted;
    cluster.start_host("b");
    cluster.run_for(10);
    assert!(cluster.has_workload_record("vm"), "the record stays while host a has the disks");
    cluster.store.view.hosts.remove(&host("a"));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| !cluster.has_workload_record("vm")), "{}", cluster.describe());
}

#[test]
fn does_not_restart_during_a_takeover() {
    for seed in 1..20 {
        let mut cluster = protected_cluster_with_seed(seed);
        let [first, second] = [cluster.primary_host("vm"), cluster.backup_host("vm")]
            .map(|candidate| candidate.expect("find both replicas"));
        cluster.host_mut(&first.0).processes.clear();
        assert!(
            cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm") == Some(second.clone())),
            "{}",
            cluster.describe()
        );
        assert!(!cluster.events.iter().any(|event| event.kind == EventKind::Restarted));
    }
}

#[test]
fn drain_moves_primaries_and_backups() {
    let mut cluster = protected_cluster();
    let [first, second] =
        [cluster.primary_host("vm"), cluster.backup_host("vm")].map(|candidate| candidate.expect("find both replicas"));
    let third =
        ["a", "b", "c"].map(host).into_iter().find(|h| ![&first, &second].contains(&h)).expect("find the third host");
    cluster.member_mut(&first.0).draining = true;
    assert!(converges_to(&mut cluster, &second.0, &third.0), "{}", cluster.describe());
    let restarts = cluster.events.iter().filter(|event| event.kind == EventKind::Restarted).count();
    assert_eq!(restarts, 0, "the workload has moved without a restart");
    cluster.member_mut(&first.0).draining = false;
    cluster.member_mut(&third.0).draining = true;
    assert!(converges_to(&mut cluster, &second.0, &first.0), "{}", cluster.describe());
}

#[test]
fn switchover_starts_no_process() {
    let mut cluster = protected_cluster();
    let numbers = |cluster: &SimCluster| {
        ["a", "b"].map(|name| {
            cluster.process(&host(name), &pollux_cluster::WorkloadName("vm".into())).map(|process| process.number)
        })
    };
    let before = numbers(&cluster);
    for [from, to] in [["a", "b"], ["b", "a"]].repeat(10) {
        let task = cluster.add_task("vm", TaskKind::SwitchOver { from: host(from) });
        cluster.run_until(Duration::from_secs(5), |cluster| cluster.is_task_done("vm", task));
        assert!(converges_to(&mut cluster, to, from), "{}", cluster.describe());
        assert_eq!(numbers(&cluster), before);
    }
}

#[test]
fn tasks_complete_or_report_failure() {
    let mut cluster = protected_cluster();
    for kind in [
        TaskKind::MovePrimary { to: host("c") },
        TaskKind::MoveBackup { to: host("a") },
        TaskKind::SwitchOver { from: host("c") },
        TaskKind::TestFailover { from: host("a") },
    ] {
        let task = cluster.add_task("vm", kind.clone());
        cluster.run_until(Duration::from_secs(40), |cluster| cluster.is_task_done("vm", task));
        let done = cluster.workload_mut("vm").done.clone();
        assert_eq!(done, Some(TaskResult { task, failure: None }), "{kind:?}: {}", cluster.describe());
        cluster.run_for(5);
    }
    let number = cluster.workload_mut("vm").backups.first().expect("find the backup assignment").number;
    let task = cluster.add_task("vm", TaskKind::TestBackupLoss { number });
    assert!(
        cluster.run_until(Duration::from_secs(40), |cluster| cluster.is_task_done("vm", task)),
        "{}",
        cluster.describe()
    );
    let primary = cluster.primary_host("vm").expect("find the primary");
    let task = cluster.add_task("vm", TaskKind::MoveBackup { to: primary });
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.is_task_done("vm", task)));
    let failure = cluster.workload_mut("vm").done.clone().and_then(|done| done.failure).expect("the task fails");
    assert!(failure.contains("runs on"), "{failure}");
}

#[test]
fn drain_moves_an_unprotected_workload() {
    let mut cluster = protected_cluster();
    cluster.workload_mut("vm").requirements.backups = 0;
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_none()));
    cluster.run_for(5);
    let primary = cluster.primary_host("vm").expect("find the primary");
    cluster.member_mut(&primary.0).draining = true;
    let moved = cluster
        .run_until(Duration::from_secs(30), |cluster| cluster.primary_host("vm").is_some_and(|host| host != primary));
    assert!(moved, "{}", cluster.describe());
    cluster.run_for(10);
    assert_eq!(cluster.backup_host("vm"), None);
    cluster.workload_mut("vm").requested.desired = DesiredState::Stopped;
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    for history in cluster.histories.values_mut() {
        history.is_deletion_confirmed = true;
    }
    cluster.workload_mut("vm").requested.desired = DesiredState::Deleted;
    cluster.run_until(SHORT_TIMEOUT, |_| false);
    assert!(cluster.hosts.values().all(|sim_host| sim_host.directories.is_empty()), "{}", cluster.describe());
}

#[test]
fn placement_prefers_listed_hosts_then_existing_disks() {
    let mut cluster = SimCluster::new(11, &[("a", None), ("b", None), ("c", None), ("d", None)]);
    cluster.create_workload("vm", "a");
    cluster.workload_mut("vm").requirements.preferred_hosts = vec![host("c"), host("b")];
    assert!(converges_to(&mut cluster, "a", "c"));
    cluster.run_for(2);
    cluster.workload_mut("vm").requirements.preferred_hosts.clear();
    cluster.host_mut("c").processes.clear();
    cluster.run_for(1);
    assert!(converges_to(&mut cluster, "a", "c"), "c already has the disks: {}", cluster.describe());
}

#[test]
fn newer_and_restored_records_stop_no_process() {
    let mut cluster = protected_cluster();
    cluster.workload_mut("vm").format = RECORD_FORMAT + 1;
    cluster.steps.clear();
    cluster.run_for(10);
    assert_eq!(cluster.steps, []);
    assert!(cluster.diagnose("vm").hint.as_deref().unwrap_or_default().contains("upgrade"));
    // Simulate a store that was restored from an old copy.
    let workload = cluster.workload_mut("vm");
    workload.format = RECORD_FORMAT;
    workload.last_number = OperationNumber(0);
    workload.backups = Vec::new();
    cluster.run_for(20);
    assert!(cluster.backup_host("vm").is_some());
    let has_stopped_replica =
        cluster.steps.iter().any(|(_, step)| matches!(step, Step::StopReplica(..) | Step::Unprotect));
    assert!(!has_stopped_replica, "{:?}", cluster.steps);
}

#[test]
fn supported_versions_equal_the_machine_revision() {
    let revision = pollux_types::MACHINE_REVISION;
    assert_eq!(
        SUPPORTED_VERSIONS,
        VersionRange { oldest: revision, newest: revision },
        "both crates define the same number"
    );
}
