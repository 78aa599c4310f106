//! One test for each rule of the reconciler, in a simulated cluster with a reliable store.

mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::{SimCluster, host, workload_name};

const SHORT_TIMEOUT: Duration = Duration::from_secs(8);

fn protected_cluster() -> SimCluster {
    protected_cluster_with_seed(7)
}

fn protected_cluster_with_seed(seed: u64) -> SimCluster {
    let mut cluster = SimCluster::new(seed, &[("a", None), ("b", None), ("c", None)]);
    cluster.create_workload("vm", "a");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_until(Duration::from_secs(2), |_| false);
    cluster
}

/// Runs the simulation, and returns whether the primary and the backup end up on these hosts.
fn converges_to(cluster: &mut SimCluster, primary: &str, backup: &str) -> bool {
    let [primary, backup] = [primary, backup].map(|name| Some(host(name)));
    cluster.run_until(Duration::from_secs(40), |cluster| {
        cluster.primary_host("vm") == primary && cluster.backup_host("vm") == backup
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
        cluster.run_until(Duration::from_secs(4), |_| false);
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
    cluster.run_until(Duration::from_secs(60), |_| false);
    assert_eq!(cluster.steps, [], "no other backup is started");
    let other =
        ["a", "b", "c"].map(host).into_iter().find(|host| !replica_hosts.contains(host)).expect("find the third host");
    let diagnosis = cluster.diagnose(&other.0, "vm");
    assert!(
        diagnosis.hint.as_deref().unwrap_or_default().contains("bring") && diagnosis.cause.contains("down"),
        "no daemon reports the workload: {diagnosis:?}"
    );
    cluster.host_mut(&replica_hosts[1].0).reconciler = Some(Reconciler::new(replica_hosts[1].clone()));
    cluster.run_until(Duration::from_secs(5), |_| false);
    let diagnosis = cluster.diagnose(&other.0, "vm");
    assert!(
        diagnosis.state == State::Protected
            && diagnosis.hint.as_deref().unwrap_or_default().contains("pollux serve daemon --detach"),
        "{diagnosis:?}"
    );
    for host in &replica_hosts {
        cluster.host_mut(&host.0).reconciler = Some(Reconciler::new(host.clone()));
    }
    cluster.run_until(Duration::from_secs(20), |_| false);
    assert_eq!(cluster.steps, [], "the returning daemons change nothing");
}

#[test]
fn protects_as_soon_as_a_host_is_eligible() {
    let mut cluster = SimCluster::new(3, &[("a", None), ("b", None), ("c", Some("x"))]);
    cluster.create_workload("vm", "a");
    cluster.member_mut("b").draining = true;
    cluster.kill_host("c");
    cluster.run_until(Duration::from_secs(20), |_| false);
    let diagnosis = cluster.diagnose("a", "vm");
    assert_eq!(diagnosis.state, State::Unprotected);
    for text in ["b: it is being drained", "c: it is down", "bring c back"] {
        assert!(format!("{diagnosis:?}").contains(text), "{text}: {diagnosis:?}");
    }
    cluster.start_host("c");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm") == Some(host("c"))));
    cluster.run_until(Duration::from_secs(2), |_| false);
    assert_eq!(cluster.diagnose("b", "vm").state, State::Protected);
}

#[test]
fn cold_start_uses_the_newest_disk() {
    let mut cluster = protected_cluster();
    let [first, second] =
        [cluster.primary_host("vm"), cluster.backup_host("vm")].map(|candidate| candidate.expect("find both replicas"));
    cluster.kill_host(&first.0);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm") == Some(second.clone())));
    ["a", "b", "c"].iter().for_each(|name| cluster.kill_host(name));
    // The simulation checks the disk's content at every start.
    cluster.start_host(&first.0);
    cluster.run_until(Duration::from_secs(30), |_| false);
    assert_eq!(cluster.primary_host("vm"), None, "a host with a stale disk does not start the workload");
    let diagnosis = cluster.diagnose(&first.0, "vm");
    assert!(diagnosis.cause.contains(&format!("newest disks are on {second}")), "{diagnosis:?}");
    cluster.start_host(&second.0);
    assert!(cluster.run_until(Duration::from_secs(20), |cluster| cluster.primary_host("vm") == Some(second.clone())));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()), "{}", cluster.describe());
}

#[test]
fn assigned_backup_does_not_block_a_cold_start() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    ["a", "b", "c"].iter().for_each(|name| cluster.kill_host(name));
    let workload = cluster.workload_mut("vm");
    let number = workload.allocate_number();
    workload.backup = Some(BackupAssignment { host: primary.clone(), number, address: None });
    ["a", "b", "c"].iter().for_each(|name| cluster.start_host(name));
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
    cluster.run_until(Duration::from_secs(2), |_| false);
    cluster.host_mut("a").processes.remove(&workload_name("vm"));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_until(Duration::from_secs(2), |_| false);
    cluster.shut_down_guest(&host("a"), &workload_name("vm"));
    cluster.run_until(Duration::from_secs(20), |_| false);
    assert_eq!(cluster.primary_host("vm"), None);
    assert_eq!(cluster.workload_mut("vm").desired, DesiredState::Stopped);
    assert!(cluster.diagnose("a", "vm").cause.contains("exited"));
}

#[test]
fn retries_an_interrupted_start() {
    let mut cluster = SimCluster::new(5, &[("a", None)]);
    cluster.create_workload("vm", "a");
    // Simulate a power failure after the start was recorded on disk, but before the process became primary.
    cluster.host_mut("a").disks.insert(workload_name("vm"), (1, 0));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_until(Duration::from_secs(2), |_| false);
    // Simulate the same failure for a later start.
    cluster.workload_mut("vm").desired = DesiredState::Stopped;
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    cluster.run_until(Duration::from_secs(2), |_| false);
    let workload = cluster.workload_mut("vm");
    let number = workload.allocate_number();
    (workload.desired, workload.start) = (DesiredState::Running, Some(number));
    cluster.host_mut("a").disks.get_mut(&workload_name("vm")).expect("find the disk").0 = number;
    let is_running = cluster.run_until(Duration::from_secs(20), |cluster| cluster.primary_host("vm").is_some());
    assert!(is_running, "{}", cluster.describe());
}

#[test]
fn start_during_shutdown_runs_afterwards() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    let workload = cluster.workload_mut("vm");
    let number = workload.allocate_number();
    workload.start = Some(number);
    cluster.run_until(Duration::from_secs(2), |_| false);
    cluster.shut_down_guest(&primary, &workload_name("vm"));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_until(Duration::from_secs(2), |_| false);
    assert_eq!(cluster.workload_mut("vm").start, None);
}

#[test]
fn unreachable_workload_is_not_reported_stopped() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    let other = ["a", "b", "c"].into_iter().find(|name| *name != primary.0).expect("find another host");
    cluster.host_mut(&primary.0).reconciler = None;
    cluster.run_until(Duration::from_secs(5), |_| false);
    cluster.workload_mut("vm").desired = DesiredState::Stopped;
    cluster.run_until(Duration::from_secs(10), |_| false);
    let diagnosis = cluster.diagnose(other, "vm");
    assert!(diagnosis.state != State::Stopped && cluster.primary_host("vm").is_some(), "{diagnosis:?}");
    cluster.host_mut(&primary.0).reconciler = Some(Reconciler::new(primary.clone()));
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    cluster.run_until(Duration::from_secs(2), |_| false);
    assert_eq!(cluster.diagnose(other, "vm").state, State::Stopped);
}

#[test]
fn deletes_a_workload_of_a_removed_host() {
    let mut cluster = SimCluster::new(5, &[("a", None), ("b", None)]);
    cluster.create_workload("vm", "a");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some()));
    cluster.run_until(Duration::from_secs(2), |_| false);
    ["a", "b"].iter().for_each(|name| cluster.kill_host(name));
    cluster.workload_mut("vm").desired = DesiredState::Deleted;
    cluster.start_host("b");
    cluster.run_until(Duration::from_secs(10), |_| false);
    assert!(cluster.has_workload_record("vm"), "the record stays while host a has the disks");
    cluster.remove_host("a");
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
        cluster.run_until(Duration::from_secs(5), |_| false);
    }
    let number = cluster.workload_mut("vm").backup.as_ref().expect("find the backup assignment").number;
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
    cluster.workload_mut("vm").requirements.needs_backup = false;
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_none()));
    cluster.run_until(Duration::from_secs(5), |_| false);
    let primary = cluster.primary_host("vm").expect("find the primary");
    cluster.member_mut(&primary.0).draining = true;
    let moved = cluster
        .run_until(Duration::from_secs(30), |cluster| cluster.primary_host("vm").is_some_and(|host| host != primary));
    assert!(moved, "{}", cluster.describe());
    cluster.run_until(Duration::from_secs(10), |_| false);
    assert_eq!(cluster.backup_host("vm"), None);
    cluster.workload_mut("vm").desired = DesiredState::Stopped;
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    cluster.workload_mut("vm").desired = DesiredState::Deleted;
    cluster.run_until(SHORT_TIMEOUT, |_| false);
    assert!(cluster.hosts.values().all(|machine| machine.disks.is_empty()), "{}", cluster.describe());
}

#[test]
fn takeover_is_not_reported_as_protected() {
    let mut view = ClusterView::default();
    let workload = WorkloadState {
        name: workload_name("vm"),
        desired: DesiredState::Running,
        home: host("a"),
        ..WorkloadState::default()
    };
    for (name, state) in [("a", ReplicaState::Absent), ("b", ReplicaState::Backup { generation: 1 })] {
        let replica = ReplicaReport { vm: workload.name.clone(), state, ..ReplicaReport::default() };
        view.reports.insert(host(name), HostReport { replicas: vec![replica], ..HostReport::default() });
        view.heartbeat_age.insert(host(name), Duration::ZERO);
    }
    let diagnosis = view.diagnose(&workload);
    assert!(diagnosis.state == State::Starting && diagnosis.cause.contains("on b takes over"), "{diagnosis:?}");
    view.heartbeat_age.remove(&host("a"));
    assert_eq!(view.diagnose(&workload).state, State::Protected, "the primary may still run");
}

#[test]
fn every_rejected_host_has_a_reason() {
    let mut view = ClusterView::default();
    let members = [
        ("a", Some("x"), false),
        ("b", Some("x"), false),
        ("c", None, true),
        ("d", None, false),
        ("e", None, false),
        ("f", None, false),
        ("g", None, false),
    ];
    for (name, rack, draining) in members {
        let name = host(name);
        let member = Host { name: name.clone(), rack: rack.map(Into::into), draining, ..Host::default() };
        view.hosts.insert(name.clone(), member);
        let report =
            HostReport { versions: SUPPORTED_VERSIONS, memory_bytes: 1 << 30, cpus: 1, ..HostReport::default() };
        view.reports.insert(name.clone(), report);
        view.heartbeat_age.insert(name, Duration::ZERO);
    }
    let workload = WorkloadState {
        name: workload_name("vm"),
        requirements: Requirements { memory_bytes: 600 << 20, needs_backup: true, preferred_hosts: Vec::new() },
        ..WorkloadState::default()
    };
    let newer = VersionRange { oldest: SUPPORTED_VERSIONS.newest + 1, newest: SUPPORTED_VERSIONS.newest + 2 };
    view.reports.get_mut(&host("d")).expect("find the report").versions = newer;
    view.heartbeat_age.remove(&host("e"));
    let other = WorkloadState {
        name: workload_name("other"),
        backup: Some(BackupAssignment { host: host("f"), number: 1, address: None }),
        ..workload.clone()
    };
    view.workloads.insert(other.name.clone(), other);
    let check = |view: &ClusterView, candidate: &str| {
        check_eligible(view, &workload, &host("a"), &host(candidate), HOST_TIMEOUT).map_err(|error| error.to_string())
    };
    for (candidate, text) in [
        ("a", "primary is there"),
        ("b", "rack x"),
        ("c", "drained"),
        ("d", "too new"),
        ("e", "down"),
        ("f", "424 MiB"),
        ("z", "no such host"),
    ] {
        let error = check(&view, candidate).expect_err(candidate);
        assert!(error.contains(text), "{candidate}: {error}");
    }
    assert_eq!(choose_host(&view, &workload, &host("a"), HOST_TIMEOUT), Ok(host("g")), "only g is eligible");
    view.reports.get_mut(&host("a")).expect("find the report").versions = newer;
    assert!(check(&view, "g").expect_err("host g is now too old for the primary's host").contains("too old"));
}

#[test]
fn placement_prefers_listed_hosts_then_existing_disks() {
    let mut cluster = SimCluster::new(11, &[("a", None), ("b", None), ("c", None), ("d", None)]);
    cluster.create_workload("vm", "a");
    cluster.workload_mut("vm").requirements.preferred_hosts = vec![host("c"), host("b")];
    assert!(converges_to(&mut cluster, "a", "c"));
    cluster.run_until(Duration::from_secs(2), |_| false);
    cluster.workload_mut("vm").requirements.preferred_hosts.clear();
    cluster.host_mut("c").processes.clear();
    cluster.run_until(Duration::from_secs(1), |_| false);
    assert!(converges_to(&mut cluster, "a", "c"), "c already has the disks: {}", cluster.describe());
}

#[test]
fn newer_and_restored_records_stop_no_process() {
    let mut cluster = protected_cluster();
    cluster.workload_mut("vm").format = RECORD_FORMAT + 1;
    cluster.steps.clear();
    let primary = cluster.primary_host("vm").expect("find the primary");
    cluster.run_until(Duration::from_secs(10), |_| false);
    assert_eq!(cluster.steps, []);
    assert!(cluster.diagnose(&primary.0, "vm").hint.as_deref().unwrap_or_default().contains("upgrade"));
    // Simulate a store that was restored from an old copy.
    let workload = cluster.workload_mut("vm");
    (workload.format, workload.last_number, workload.backup, workload.start) = (RECORD_FORMAT, 0, None, None);
    cluster.run_until(Duration::from_secs(20), |_| false);
    assert!(cluster.backup_host("vm").is_some());
    let has_stopped_replica =
        cluster.steps.iter().any(|(_, step)| matches!(step, Step::StopReplica(..) | Step::Unprotect(_)));
    assert!(!has_stopped_replica, "{:?}", cluster.steps);
}

#[test]
fn host_is_alive_only_while_its_report_changes() {
    let report = |name: &str, heartbeat| HostReport { host: host(name), heartbeat, ..HostReport::default() };
    let mut reconciler = Reconciler::new(host("a"));
    let mut is_alive = |now: Duration, heartbeat| {
        let mut view = ClusterView::default();
        view.reports.extend([report("a", 1), report("b", heartbeat)].map(|report| (report.host.clone(), report)));
        reconciler.observe(now, &mut view);
        view.is_alive(&host("b"))
    };
    // A daemon that has just started cannot know the age of a report.
    assert!(!is_alive(Duration::ZERO, 7));
    assert!(!is_alive(HOST_TIMEOUT * 100, 7));
    let heartbeat_at = HOST_TIMEOUT * 101;
    assert!(is_alive(heartbeat_at, 8));
    assert!(is_alive(heartbeat_at + HOST_TIMEOUT - Duration::from_millis(1), 8), "alive until the timeout");
    assert!(!is_alive(heartbeat_at + HOST_TIMEOUT, 8), "down at the timeout");
    assert!(is_alive(heartbeat_at + HOST_TIMEOUT * 2, 3), "any change counts as a heartbeat, also a decrease");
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
