//! The reconciler's rules, one test each, in a simulated cluster with a reliable store.

mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::{World, host, vm_name};

const SOON: Duration = Duration::from_secs(8);

fn protected_cluster() -> World {
    protected_cluster_with_seed(7)
}

fn protected_cluster_with_seed(seed: u64) -> World {
    let mut world = World::new(seed, &[("a", None), ("b", None), ("c", None)]);
    world.create("vm", "a");
    assert!(world.run(SOON, |world| world.backup_host("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    world
}

/// Returns whether the primary and the backup reach these hosts.
fn converges_to(world: &mut World, runs: &str, backup: &str) -> bool {
    let [runs, backup] = [runs, backup].map(|name| Some(host(name)));
    world.run(Duration::from_secs(40), |world| world.primary_host("vm") == runs && world.backup_host("vm") == backup)
}

#[test]
fn repeated_failovers_restore_protection_quickly() {
    let mut world = protected_cluster();
    for round in 0..10 {
        let lost = world.primary_host("vm").expect("it runs");
        world.kill_host(&lost.0);
        let start = world.tick;
        let is_protected = world.run(SOON, |world| world.backup_host("vm").is_some());
        assert!(is_protected, "round {round}: {}", world.describe());
        // The reconciler does not try the host that has just failed.
        assert!(world.tick - start < 40, "round {round}: {} ticks", world.tick - start);
        assert_ne!(world.backup_host("vm"), Some(lost.clone()));
        world.start_host(&lost.0);
        world.run(Duration::from_secs(4), |_| false);
    }
}

#[test]
fn daemon_exit_keeps_protection() {
    let mut world = protected_cluster();
    let at = [world.primary_host("vm"), world.backup_host("vm")].map(|at| at.expect("it is protected"));
    world.steps.clear();
    for host in &at {
        world.machine(&host.0).reconciler = None;
    }
    world.run(Duration::from_secs(60), |_| false);
    assert_eq!(world.steps, [], "no other backup is started");
    let other = ["a", "b", "c"].map(host).into_iter().find(|host| !at.contains(host)).expect("find the third host");
    let diagnosis = world.diagnose(&other.0, "vm");
    assert!(
        diagnosis.hint.as_deref().unwrap_or_default().contains("bring") && diagnosis.cause.contains("down"),
        "no daemon reports the workload: {diagnosis:?}"
    );
    world.machine(&at[1].0).reconciler = Some(Reconciler::new(at[1].clone()));
    world.run(Duration::from_secs(5), |_| false);
    let diagnosis = world.diagnose(&other.0, "vm");
    assert!(
        diagnosis.state == State::Protected
            && diagnosis.hint.as_deref().unwrap_or_default().contains("pollux serve daemon --detach"),
        "{diagnosis:?}"
    );
    for host in &at {
        world.machine(&host.0).reconciler = Some(Reconciler::new(host.clone()));
    }
    world.run(Duration::from_secs(20), |_| false);
    assert_eq!(world.steps, [], "the returning daemons change nothing");
}

#[test]
fn protects_as_soon_as_a_host_is_eligible() {
    let mut world = World::new(3, &[("a", None), ("b", None), ("c", Some("x"))]);
    world.create("vm", "a");
    world.member("b").draining = true;
    world.kill_host("c");
    world.run(Duration::from_secs(20), |_| false);
    let diagnosis = world.diagnose("a", "vm");
    assert_eq!(diagnosis.state, State::Unprotected);
    for text in ["b: it is being drained", "c: it is down", "bring c back"] {
        assert!(format!("{diagnosis:?}").contains(text), "{text}: {diagnosis:?}");
    }
    world.start_host("c");
    assert!(world.run(SOON, |world| world.backup_host("vm") == Some(host("c"))));
    world.run(Duration::from_secs(2), |_| false);
    assert_eq!(world.diagnose("b", "vm").state, State::Protected);
}

#[test]
fn cold_start_uses_the_newest_disk() {
    let mut world = protected_cluster();
    let [first, second] = [world.primary_host("vm"), world.backup_host("vm")].map(|at| at.expect("protected"));
    world.kill_host(&first.0);
    assert!(world.run(SOON, |world| world.primary_host("vm") == Some(second.clone())));
    ["a", "b", "c"].iter().for_each(|name| world.kill_host(name));
    // The simulation checks the disk's content at every start.
    world.start_host(&first.0);
    world.run(Duration::from_secs(30), |_| false);
    assert_eq!(world.primary_host("vm"), None, "its disk is older");
    let diagnosis = world.diagnose(&first.0, "vm");
    assert!(diagnosis.cause.contains(&format!("newest disks are on {second}")), "{diagnosis:?}");
    world.start_host(&second.0);
    assert!(world.run(Duration::from_secs(20), |world| world.primary_host("vm") == Some(second.clone())));
    assert!(world.run(SOON, |world| world.backup_host("vm").is_some()), "{}", world.describe());
}

#[test]
fn assigned_backup_does_not_block_a_cold_start() {
    let mut world = protected_cluster();
    let at = world.primary_host("vm").expect("it runs");
    ["a", "b", "c"].iter().for_each(|name| world.kill_host(name));
    let vm = world.vm("vm");
    let number = vm.next_number();
    vm.backup = Some(BackupAssignment { host: at.clone(), number, address: None });
    ["a", "b", "c"].iter().for_each(|name| world.start_host(name));
    assert!(
        world.run(Duration::from_secs(20), |world| world.primary_host("vm") == Some(at.clone())),
        "{}",
        world.describe()
    );
    assert!(world.run(SOON, |world| world.backup_host("vm").is_some()), "{}", world.describe());
}

#[test]
fn restarts_after_a_crash_but_not_after_a_shutdown() {
    let mut world = World::new(5, &[("a", None)]);
    world.create("vm", "a");
    assert!(world.run(SOON, |world| world.primary_host("vm").is_some()));
    world.run(Duration::from_secs(2), |_| false);
    world.machine("a").processes.remove(&vm_name("vm"));
    assert!(world.run(SOON, |world| world.primary_host("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    world.stop(&host("a"), &vm_name("vm"));
    world.run(Duration::from_secs(20), |_| false);
    assert_eq!(world.primary_host("vm"), None);
    assert_eq!(world.vm("vm").desired, DesiredState::Stopped);
    assert!(world.diagnose("a", "vm").cause.contains("exited"));
}

#[test]
fn retries_an_interrupted_start() {
    let mut world = World::new(5, &[("a", None)]);
    world.create("vm", "a");
    // The power failed after the start's number was stored and before the claim.
    world.machine("a").disks.insert(vm_name("vm"), (1, 0));
    assert!(world.run(SOON, |world| world.primary_host("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    // The same for a later start.
    world.vm("vm").desired = DesiredState::Stopped;
    assert!(world.run(SOON, |world| world.primary_host("vm").is_none()));
    world.run(Duration::from_secs(2), |_| false);
    let vm = world.vm("vm");
    let number = vm.next_number();
    (vm.desired, vm.start) = (DesiredState::Running, Some(number));
    world.machine("a").disks.get_mut(&vm_name("vm")).expect("find the disk").0 = number;
    let runs = world.run(Duration::from_secs(20), |world| world.primary_host("vm").is_some());
    assert!(runs, "{}", world.describe());
}

#[test]
fn start_during_shutdown_runs_afterwards() {
    let mut world = protected_cluster();
    let at = world.primary_host("vm").expect("it runs");
    let vm = world.vm("vm");
    let number = vm.next_number();
    vm.start = Some(number);
    world.run(Duration::from_secs(2), |_| false);
    world.stop(&at, &vm_name("vm"));
    assert!(world.run(SOON, |world| world.primary_host("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    assert_eq!(world.vm("vm").start, None);
}

#[test]
fn unreachable_workload_is_not_reported_stopped() {
    let mut world = protected_cluster();
    let at = world.primary_host("vm").expect("it runs");
    let other = ["a", "b", "c"].into_iter().find(|name| *name != at.0).expect("find another host");
    world.machine(&at.0).reconciler = None;
    world.run(Duration::from_secs(5), |_| false);
    world.vm("vm").desired = DesiredState::Stopped;
    world.run(Duration::from_secs(10), |_| false);
    let diagnosis = world.diagnose(other, "vm");
    assert!(diagnosis.state != State::Stopped && world.primary_host("vm").is_some(), "{diagnosis:?}");
    world.machine(&at.0).reconciler = Some(Reconciler::new(at.clone()));
    assert!(world.run(SOON, |world| world.primary_host("vm").is_none()));
    world.run(Duration::from_secs(2), |_| false);
    assert_eq!(world.diagnose(other, "vm").state, State::Stopped);
}

#[test]
fn deletes_a_workload_of_a_removed_host() {
    let mut world = World::new(5, &[("a", None), ("b", None)]);
    world.create("vm", "a");
    assert!(world.run(SOON, |world| world.primary_host("vm").is_some()));
    world.run(Duration::from_secs(2), |_| false);
    ["a", "b"].iter().for_each(|name| world.kill_host(name));
    world.vm("vm").desired = DesiredState::Deleted;
    world.start_host("b");
    world.run(Duration::from_secs(10), |_| false);
    assert!(world.is_recorded("vm"), "its disks are still on a");
    world.remove("a");
    assert!(world.run(SOON, |world| !world.is_recorded("vm")), "{}", world.describe());
}

#[test]
fn does_not_restart_during_a_takeover() {
    for seed in 1..20 {
        let mut world = protected_cluster_with_seed(seed);
        let [first, second] = [world.primary_host("vm"), world.backup_host("vm")].map(|at| at.expect("protected"));
        world.machine(&first.0).processes.clear();
        assert!(world.run(SOON, |world| world.primary_host("vm") == Some(second.clone())), "{}", world.describe());
        assert!(!world.events.iter().any(|event| event.kind == EventKind::Restarted));
    }
}

#[test]
fn drain_moves_primaries_and_backups() {
    let mut world = protected_cluster();
    let [first, second] = [world.primary_host("vm"), world.backup_host("vm")].map(|at| at.expect("protected"));
    let third =
        ["a", "b", "c"].map(host).into_iter().find(|h| ![&first, &second].contains(&h)).expect("find the third host");
    world.member(&first.0).draining = true;
    assert!(converges_to(&mut world, &second.0, &third.0), "{}", world.describe());
    let restarts = world.events.iter().filter(|event| event.kind == EventKind::Restarted).count();
    assert_eq!(restarts, 0, "the workload has moved without a restart");
    world.member(&first.0).draining = false;
    world.member(&third.0).draining = true;
    assert!(converges_to(&mut world, &second.0, &first.0), "{}", world.describe());
}

#[test]
fn tasks_complete_or_report_failure() {
    let mut world = protected_cluster();
    for kind in [
        TaskKind::MovePrimary { to: host("c") },
        TaskKind::MoveBackup { to: host("a") },
        TaskKind::SwitchOver { from: host("c") },
        TaskKind::TestFailover { from: host("a") },
    ] {
        let task = world.add_task("vm", kind.clone());
        world.run(Duration::from_secs(40), |world| world.is_done("vm", task));
        let done = world.vm("vm").done.clone();
        assert_eq!(done, Some(TaskResult { task, failure: None }), "{kind:?}: {}", world.describe());
        world.run(Duration::from_secs(5), |_| false);
    }
    let number = world.vm("vm").backup.as_ref().expect("protected").number;
    let task = world.add_task("vm", TaskKind::TestBackupLoss { number });
    assert!(world.run(Duration::from_secs(40), |world| world.is_done("vm", task)), "{}", world.describe());
    let at = world.primary_host("vm").expect("it runs");
    let task = world.add_task("vm", TaskKind::MoveBackup { to: at });
    assert!(world.run(SOON, |world| world.is_done("vm", task)));
    let failure = world.vm("vm").done.clone().and_then(|done| done.failure).expect("the task fails");
    assert!(failure.contains("runs on"), "{failure}");
}

#[test]
fn drain_moves_an_unprotected_workload() {
    let mut world = protected_cluster();
    world.vm("vm").requirements.backup = false;
    assert!(world.run(SOON, |world| world.backup_host("vm").is_none()));
    world.run(Duration::from_secs(5), |_| false);
    let at = world.primary_host("vm").expect("it runs");
    world.member(&at.0).draining = true;
    let moved = world.run(Duration::from_secs(30), |world| world.primary_host("vm").is_some_and(|host| host != at));
    assert!(moved, "{}", world.describe());
    world.run(Duration::from_secs(10), |_| false);
    assert_eq!(world.backup_host("vm"), None);
    world.vm("vm").desired = DesiredState::Stopped;
    assert!(world.run(SOON, |world| world.primary_host("vm").is_none()));
    world.vm("vm").desired = DesiredState::Deleted;
    world.run(SOON, |_| false);
    assert!(world.machines.values().all(|machine| machine.disks.is_empty()), "{}", world.describe());
}

#[test]
fn takeover_is_not_reported_as_protected() {
    let mut view = ClusterView::default();
    let vm = WorkloadState {
        name: vm_name("vm"),
        desired: DesiredState::Running,
        home: host("a"),
        ..WorkloadState::default()
    };
    for (name, state) in [("a", ReplicaState::Absent), ("b", ReplicaState::Backup { generation: 1 })] {
        let replica = ReplicaReport { vm: vm.name.clone(), state, ..ReplicaReport::default() };
        view.reports.insert(host(name), HostReport { replicas: vec![replica], ..HostReport::default() });
        view.heartbeat_age.insert(host(name), Duration::ZERO);
    }
    let diagnosis = view.diagnose(&vm);
    assert!(diagnosis.state == State::Starting && diagnosis.cause.contains("on b takes over"), "{diagnosis:?}");
    view.heartbeat_age.remove(&host("a"));
    assert_eq!(view.diagnose(&vm).state, State::Protected, "the primary may still run");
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
    for (name, rack, drains) in members {
        let name = host(name);
        let member = Host { name: name.clone(), rack: rack.map(Into::into), draining: drains, ..Host::default() };
        view.hosts.insert(name.clone(), member);
        let report =
            HostReport { versions: SUPPORTED_VERSIONS, memory_bytes: 1 << 30, cpus: 1, ..HostReport::default() };
        view.reports.insert(name.clone(), report);
        view.heartbeat_age.insert(name, Duration::ZERO);
    }
    let vm = WorkloadState {
        name: vm_name("vm"),
        requirements: Requirements { memory_bytes: 600 << 20, backup: true, prefer: Vec::new() },
        ..WorkloadState::default()
    };
    let newer = VersionRange { oldest: SUPPORTED_VERSIONS.newest + 1, newest: SUPPORTED_VERSIONS.newest + 2 };
    view.reports.get_mut(&host("d")).expect("find the report").versions = newer;
    view.heartbeat_age.remove(&host("e"));
    let other = WorkloadState {
        name: vm_name("other"),
        backup: Some(BackupAssignment { host: host("f"), number: 1, address: None }),
        ..vm.clone()
    };
    view.vms.insert(other.name.clone(), other);
    let check = |view: &ClusterView, at: &str| {
        check_eligible(view, &vm, &host("a"), &host(at), HOST_TIMEOUT).map_err(|error| error.to_string())
    };
    for (at, text) in [
        ("a", "primary is there"),
        ("b", "rack x"),
        ("c", "drained"),
        ("d", "too new"),
        ("e", "down"),
        ("f", "424 MiB"),
        ("z", "no such host"),
    ] {
        let error = check(&view, at).expect_err(at);
        assert!(error.contains(text), "{at}: {error}");
    }
    assert_eq!(choose_host(&view, &vm, &host("a"), HOST_TIMEOUT), Ok(host("g")), "only g is eligible");
    view.reports.get_mut(&host("a")).expect("find the report").versions = newer;
    assert!(check(&view, "g").expect_err("now it is too old").contains("too old"));
}

#[test]
fn placement_prefers_listed_hosts_then_existing_disks() {
    let mut world = World::new(11, &[("a", None), ("b", None), ("c", None), ("d", None)]);
    world.create("vm", "a");
    world.vm("vm").requirements.prefer = vec![host("c"), host("b")];
    assert!(converges_to(&mut world, "a", "c"));
    world.run(Duration::from_secs(2), |_| false);
    world.vm("vm").requirements.prefer.clear();
    world.machine("c").processes.clear();
    world.run(Duration::from_secs(1), |_| false);
    assert!(converges_to(&mut world, "a", "c"), "c already has the disks: {}", world.describe());
}

#[test]
fn newer_and_restored_records_stop_no_process() {
    let mut world = protected_cluster();
    world.vm("vm").format = FORMAT + 1;
    world.steps.clear();
    let at = world.primary_host("vm").expect("it runs");
    world.run(Duration::from_secs(10), |_| false);
    assert_eq!(world.steps, []);
    assert!(world.diagnose(&at.0, "vm").hint.as_deref().unwrap_or_default().contains("upgrade"));
    // Simulate a store that was restored from an old copy.
    let vm = world.vm("vm");
    (vm.format, vm.last_number, vm.backup, vm.start) = (FORMAT, 0, None, None);
    world.run(Duration::from_secs(20), |_| false);
    assert!(world.backup_host("vm").is_some());
    let ended = world.steps.iter().any(|(_, step)| matches!(step, Step::StopReplica(..) | Step::Unprotect(_)));
    assert!(!ended, "{:?}", world.steps);
}

#[test]
fn host_is_alive_only_while_its_report_changes() {
    let report = |name: &str, beat| HostReport { host: host(name), heartbeat: beat, ..HostReport::default() };
    let mut reconciler = Reconciler::new(host("a"));
    let mut is_alive = |now: Duration, beat| {
        let mut view = ClusterView::default();
        view.reports.extend([report("a", 1), report("b", beat)].map(|report| (report.host.clone(), report)));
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
