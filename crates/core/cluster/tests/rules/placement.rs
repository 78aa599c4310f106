//! The rules for choosing hosts, and for the queue of joins.

use super::*;

fn primaries(cluster: &SimCluster, name: &str) -> usize {
    cluster.hosts[&host(name)].processes.values().filter(|process| process.role == world::Role::Primary).count()
}

fn all_protected(cluster: &SimCluster) -> bool {
    let is_protected =
        |workload: &WorkloadState| cluster.backup_host(&workload.name.0).is_some() && workload.task.is_none();
    cluster.store.view.workloads.values().all(is_protected)
}

#[test]
fn every_rejected_host_has_a_reason() {
    let hosts = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|name| (name, (name <= "b").then_some("x")));
    let mut cluster = SimCluster::new(3, &hosts);
    cluster.create_workload("vm", "a");
    cluster.workload_mut("vm").requirements.backups = 0;
    cluster.member_mut("c").draining = true;
    cluster.kill_host("e");
    cluster.host_mut("g").is_disk_full = true;
    cluster.run_for(5);
    let mut view = cluster.store.view.clone();
    let workload = cluster.workload("vm");
    let newer = VersionRange { oldest: SUPPORTED_VERSIONS.newest + 1, newest: SUPPORTED_VERSIONS.newest + 2 };
    view.reports.get_mut(&host("d")).expect("find the report").versions = newer;
    view.reports.get_mut(&host("f")).expect("find the report").memory_bytes = 10 << 20;
    let reasons = ["primary is there", "rack x", "drained", "too new", "down", "10 MiB", "disk is full"];
    for (name, text) in hosts.iter().map(|(name, _)| *name).zip(reasons).chain([("z", "no such host")]) {
        let reason = check_eligible(
            &view,
            workload,
            pollux_cluster::Replicas { primary_host: &host("a"), replaced: None },
            &host(name),
        )
        .expect_err(name)
        .to_string();
        assert!(reason.contains(text), "{name}: {reason}");
    }
    assert_eq!(
        choose_host(&view, workload, pollux_cluster::Replicas { primary_host: &host("a"), replaced: None }),
        Ok(host("h"))
    );
    let mut workload = workload.clone();
    workload.requirements.needs_kvm = true;
    for has_kvm in [false, true] {
        view.reports.get_mut(&host("h")).expect("find the report").has_kvm = has_kvm;
        assert_eq!(
            choose_host(&view, &workload, pollux_cluster::Replicas { primary_host: &host("a"), replaced: None })
                .is_ok(),
            has_kvm
        );
    }
}

#[test]
fn join_moves_on_when_its_target_dies_or_is_full() {
    for is_full in [false, true] {
        let mut cluster = SimCluster::new(9, &[("a", None), ("b", None), ("c", None)]);
        cluster.create_workload("vm", "a");
        let has_join = |cluster: &SimCluster| {
            cluster.process(&host("a"), &workload_name("vm")).is_some_and(|process| process.join.is_some())
        };
        assert!(cluster.run_until(SHORT_TIMEOUT, has_join));
        // The join hangs: the primary does not notice the failure.
        cluster.process_mut(&host("b"), &workload_name("vm")).role =
            world::Role::Joining { primary: host("a"), until: u64::MAX };
        match is_full {
            true => cluster.host_mut("b").is_disk_full = true,
            false => cluster.host_mut("b").reconciler = None,
        }
        assert!(cluster.run_until(Duration::from_secs(7), |cluster| cluster.backup_host("vm") == Some(host("c"))));
        let failed = cluster.events.iter().find(|event| event.kind == EventKind::BackupFailed).expect("find the event");
        assert!(failed.text.contains(if is_full { "full" } else { "host is down" }), "{failed:?}");
    }
}

#[test]
fn pending_backup_is_abandoned_when_the_primary_moves_into_its_rack() {
    // The seed decides how far the new backup has got when the old one takes over.
    for seed in 1..=20 {
        let mut cluster = SimCluster::new(seed, &[("a", None), ("b", Some("x")), ("c", Some("x"))]);
        cluster.create_workload("vm", "a");
        cluster.run_for(10);
        let old = cluster.backup_host("vm").expect("find the backup");
        cluster.add_task("vm", TaskKind::MoveBackup { to: host(if old.0 == "b" { "c" } else { "b" }) });
        assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.workload("vm").pending_backup().is_some()));
        cluster.kill_host("a");
        cluster.run_for(15);
        assert_eq!((cluster.primary_host("vm"), cluster.backup_host("vm")), (Some(old), None));
    }
}

#[test]
fn join_waits_for_the_image_and_omits_it_only_if_the_backup_has_it() {
    for is_fetched in [true, false] {
        let mut cluster = protected_cluster();
        let directory = cluster.directory_mut("c", "vm");
        directory.lacks_boot_files = true;
        directory.is_fetching = true;
        cluster.kill_host("b");
        cluster.run_for(60);
        assert!(cluster.diagnose("vm").cause.contains("receiving the image"), "{}", cluster.describe());
        cluster.steps.clear();
        let directory = cluster.directory_mut("c", "vm");
        directory.lacks_boot_files = !is_fetched;
        directory.is_fetching = false;
        assert!(converges_to(&mut cluster, "a", "c"));
        let is_expected =
            |step: &Step| matches!(step, Step::AddBackup { has_boot_files, .. } if *has_boot_files == is_fetched);
        assert!(cluster.steps.iter().any(|(_, step)| is_expected(step)), "{:?}", cluster.steps);
    }
}

#[test]
fn backup_without_a_network_is_replaced() {
    let mut cluster = protected_cluster();
    cluster.host_mut("b").is_network_down = true;
    assert!(converges_to(&mut cluster, "a", "c"));
}

#[test]
fn joins_are_queued_and_primaries_are_spread() {
    let mut cluster = SimCluster::new(13, &[("a", None), ("b", None), ("c", None)]);
    for workload in 0..24 {
        cluster.create_workload(&format!("vm{workload}"), "a");
    }
    let is_done = |cluster: &SimCluster| {
        let joins = |host: &world::SimHost| host.processes.values().filter(|process| process.join.is_some()).count();
        assert!(cluster.hosts.values().all(|host| joins(host) as u64 <= MAX_JOINS_PER_HOST));
        all_protected(cluster) && cluster.store.view.workloads.values().all(|workload| !workload.phase.awaits_backup())
    };
    assert!(cluster.run_until(Duration::from_secs(50), is_done), "{}", cluster.describe());
    let counts = |cluster: &SimCluster| ["a", "b", "c"].map(|name| primaries(cluster, name));
    assert!(counts(&cluster).iter().all(|count| (7..=9).contains(count)), "{:?}", counts(&cluster));
    cluster.kill_host("a");
    cluster.run_for(1);
    assert!(cluster.run_until(Duration::from_secs(50), is_done), "{}", cluster.describe());
    let pinned = cluster.primary_host("vm0");
    cluster.workload_mut("vm0").is_pinned = true;
    cluster.start_host("a");
    cluster.run_for(50);
    assert_eq!(primaries(&cluster, "a"), 0, "a host that has just returned may fail again");
    cluster.run_for(60);
    assert!(counts(&cluster).iter().all(|count| (6..=10).contains(count)), "{:?}", counts(&cluster));
    assert_eq!((cluster.primary_host("vm0"), all_protected(&cluster)), (pinned, true));
}

#[test]
fn two_backups_survive_two_hosts_and_are_restored() {
    let names = ["a", "b", "c", "d"];
    let mut cluster = SimCluster::new(17, &names.map(|name| (name, None)));
    cluster.create_workload("vm", "a");
    cluster.workload_mut("vm").requirements.backups = 2;
    let has_backups = |count| move |cluster: &SimCluster| cluster.backup_hosts("vm").len() == count;
    for round in 0..6 {
        assert!(cluster.run_until(Duration::from_secs(30), has_backups(2)), "{}", cluster.describe());
        cluster.run_for(2);
        assert_eq!(cluster.diagnose("vm").state, State::Protected);
        let mut replicas: Vec<_> = cluster.primary_host("vm").into_iter().chain(cluster.backup_hosts("vm")).collect();
        replicas.remove(round % 3);
        for name in replicas.iter() {
            cluster.kill_host(&name.0);
        }
        cluster.run_for(8);
        assert_eq!(cluster.diagnose("vm").state, State::Degraded, "{}", cluster.describe());
        for name in names.iter() {
            cluster.start_host(name);
        }
    }
    cluster.run_for(5);
    cluster.workload_mut("vm").requirements.backups = 1;
    assert!(cluster.run_until(SHORT_TIMEOUT, has_backups(1)));
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
}

#[test]
fn backup_counts_towards_its_hosts_report_before_it_is_reported() {
    let cluster = protected_cluster();
    let backup = cluster.backup_host("vm").expect("find the backup");
    let mut view = cluster.store.view.clone();
    view.reports.get_mut(&backup).expect("find the report").replicas.clear();
    view.index();
    let free = MAX_REPORT_ENTRIES - 1 - cluster.workload("vm").requirements.disks;
    assert!(has_report_space(&view, &backup, &workload_name("new"), free - 1));
    assert!(!has_report_space(&view, &backup, &workload_name("new"), free));
}
