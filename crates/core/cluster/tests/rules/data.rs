//! The rules that keep the newest data. The simulation fails if a start or a join loses an acknowledged write.

use super::*;
use pollux_types::Generation;

const ALL: [&str; 3] = ["a", "b", "c"];

fn is_protected(cluster: &SimCluster) -> bool {
    cluster.diagnose("vm").state == State::Protected && cluster.backup_host("vm").is_some()
}

fn data(cluster: &SimCluster, name: &str) -> world::Data {
    cluster.disk(name, "vm").expect("the host has a disk").data
}

fn set_aside_copies(cluster: &SimCluster) -> [usize; 3] {
    ALL.map(|name| cluster.hosts[&host(name)].set_aside.len())
}

fn start_all(cluster: &mut SimCluster) {
    for name in ALL {
        cluster.start_host(name);
    }
}

fn assert_down(cluster: &mut SimCluster, text: &str) {
    cluster.run_for(30);
    let diagnosis = cluster.diagnose("vm");
    assert!(diagnosis.state == State::Down && diagnosis.cause.contains(text), "{}", cluster.describe());
    assert!(diagnosis.hint.is_some_and(|hint| hint.contains("recover vm") && hint.contains("lose")));
}

/// Returns a cluster that is switched off, and whose store says that `a` runs the workload with `b` as its backup. In
/// fact it has since run on `b`, and then on `c`.
fn cluster_with_restored_store(has_reported_again: bool) -> SimCluster {
    let mut cluster = protected_cluster();
    let saved = cluster.save_store();
    cluster.member_mut("a").draining = true;
    if has_reported_again {
        cluster.kill_process(&host("a"), &workload_name("vm"));
    } else {
        cluster.kill_host("a");
    }
    assert!(converges_to(&mut cluster, "b", "c"));
    cluster.kill_host("b");
    cluster.run_for(2);
    for name in ALL.iter() {
        cluster.kill_host(name);
    }
    cluster.restore_store(&saved);
    cluster
}

#[test]
fn restored_store_is_repaired_once_all_hosts_have_reported() {
    let mut cluster = cluster_with_restored_store(true);
    cluster.start_host("a");
    assert_down(&mut cluster, "waits for b and c");
    cluster.start_host("b");
    assert_down(&mut cluster, "was restored");
    cluster.start_host("c");
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    assert_eq!(cluster.primary_host("vm"), Some(host("c")));
}

#[test]
fn restored_store_is_repaired_although_its_last_primary_has_lost_its_disk() {
    let mut cluster = cluster_with_restored_store(true);
    cluster.lose_disk("a");
    for name in ALL.iter() {
        cluster.start_host(name);
    }
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    assert_eq!(cluster.primary_host("vm"), Some(host("c")));
}

#[test]
fn host_that_cannot_notice_a_restore_waits_for_its_backup() {
    let mut cluster = cluster_with_restored_store(false);
    cluster.start_host("a");
    assert_down(&mut cluster, "waits for b");
    for name in ALL.iter() {
        cluster.start_host(name);
    }
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    assert_eq!(cluster.primary_host("vm"), Some(host("c")));
}

#[test]
fn heartbeats_in_a_restored_store_are_not_believed() {
    let mut cluster = protected_cluster();
    cluster.kill_process(&host("b"), &workload_name("vm"));
    cluster.member_mut("c").draining = true;
    // The saved report of `b` shows no backup, although `b` is about to become one.
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.workload("vm").pending_backup().is_some()));
    let saved = cluster.save_store();
    assert!(converges_to(&mut cluster, "a", "b"));
    cluster.kill_host("a");
    cluster.run_for(2);
    for name in ALL.iter() {
        cluster.kill_host(name);
    }
    cluster.restore_store(&saved);
    cluster.start_host("a");
    assert_down(&mut cluster, "waits for");
}

#[test]
fn earlier_primary_in_a_restored_store_does_not_replace_the_running_one() {
    let mut cluster = protected_cluster();
    let saved = cluster.save_store();
    cluster.member_mut("a").draining = true;
    assert!(converges_to(&mut cluster, "b", "c"));
    cluster.restore_store(&saved);
    cluster.steps.clear();
    // Until the daemon of `a` reports again, the store says that `a` is the primary.
    let reconciler = cluster.host_mut("a").reconciler.take();
    cluster.run_for(2);
    cluster.host_mut("a").reconciler = reconciler;
    cluster.run_for(20);
    assert!(!cluster.steps.iter().any(|(_, step)| matches!(step, Step::Kill(_))), "{:?}", cluster.steps);
    assert!(is_protected(&cluster), "{}", cluster.describe());
    assert_eq!(cluster.primary_host("vm"), Some(host("b")));
}

#[test]
fn abandoned_copy_is_set_aside() {
    let mut cluster = protected_cluster();
    cluster.member_mut("c").draining = true;
    cluster.kill_host("b");
    cluster.run_for(5);
    cluster.kill_host("a");
    cluster.start_host("b");
    assert_down(&mut cluster, "on a, which is down");
    let newest = cluster.histories["vm"].acknowledged;
    assert!(!cluster.recover("vm", "b", false) && cluster.recover("vm", "b", true));
    cluster.start_host("a");
    assert!(converges_to(&mut cluster, "b", "a"), "{}", cluster.describe());
    assert_eq!(cluster.hosts[&host("a")].set_aside, [("vm".into(), newest)]);
}

#[test]
fn replaced_primary_is_killed_when_its_host_returns() {
    let mut cluster = protected_cluster();
    cluster.workload_mut("vm").requirements.backups = 0;
    cluster.run_for(5);
    cluster.host_mut("a").is_partitioned = true;
    cluster.run_for(5);
    // The operator confirms the loss, but does not switch the host off.
    let old = cluster.host_mut("a").processes.remove(&workload_name("vm")).expect("find the primary");
    assert!(cluster.recover("vm", "b", true));
    cluster.change("vm", WorkloadState::request_stop);
    cluster.start_host("a");
    let sim_host = cluster.host_mut("a");
    sim_host.is_partitioned = false;
    sim_host.is_network_down = true;
    sim_host.processes.insert(workload_name("vm"), old);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none()));
    assert!(matches!(cluster.steps.iter().rfind(|(name, _)| *name == host("a")), Some((_, Step::Kill(_)))));
}

#[test]
fn lost_or_older_disk_is_not_replaced_silently() {
    for is_lost in [true, false] {
        let mut cluster = protected_cluster();
        let old_disk = cluster.directory_mut("a", "vm").disks.clone();
        cluster.change("vm", WorkloadState::request_start);
        cluster.run_for(10);
        cluster.change("vm", WorkloadState::request_stop);
        cluster.run_for(5);
        // The other copy lacks the last write, so that it is not proved to lose nothing.
        cluster.lose_writes("b", "vm", 1);
        cluster.start_host("b");
        cluster.directory_mut("a", "vm").disks = if is_lost { Default::default() } else { old_disk };
        cluster.change("vm", WorkloadState::request_start);
        assert_down(&mut cluster, "are gone");
        assert!(!cluster.recover("vm", "b", false) && cluster.recover("vm", "b", true));
        assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    }
}

#[test]
fn cold_start_waits_only_for_backups_of_the_last_generation() {
    let mut cluster = protected_cluster();
    cluster.kill_host("c");
    cluster.kill_host("b");
    cluster.run_for(8);
    cluster.kill_host("a");
    cluster.start_host("a");
    assert!(
        cluster.run_until(Duration::from_secs(20), |cluster| cluster.primary_host("vm").is_some()),
        "{}",
        cluster.describe()
    );
}

#[test]
fn interrupted_takeover_continues_from_the_previous_primary() {
    let mut cluster = protected_cluster();
    let lags = |cluster: &SimCluster| data(cluster, "a") != data(cluster, "b");
    assert!(cluster.run_until(SHORT_TIMEOUT, lags));
    cluster.interrupts_takeover = true;
    cluster.kill_host("a");
    assert_down(&mut cluster, "newest disks are on a");
    assert!(!cluster.recover("vm", "b", false));
    cluster.start_host("a");
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    assert_eq!(cluster.primary_host("vm"), Some(host("a")));
}

#[test]
fn only_copy_from_an_earlier_run_is_not_used() {
    let mut cluster = protected_cluster();
    cluster.workload_mut("vm").requirements.backups = 0;
    cluster.run_for(5);
    let earlier = cluster.directory_mut("a", "vm").clone();
    cluster.change("vm", WorkloadState::request_start);
    cluster.run_for(10);
    cluster.change("vm", WorkloadState::request_stop);
    cluster.run_for(5);
    *cluster.directory_mut("a", "vm") = earlier;
    cluster.change("vm", WorkloadState::request_start);
    assert_down(&mut cluster, "are gone");
}

#[test]
fn incomplete_copy_cannot_be_chosen() {
    let mut cluster = protected_cluster();
    cluster.change("vm", WorkloadState::request_stop);
    cluster.run_for(5);
    if let Some(disk) = cluster.any_disk_mut("b", "vm") {
        disk.copy.is_incomplete = true;
    }
    cluster.run_for(2);
    assert!(!cluster.recover("vm", "b", true));
}

#[test]
fn waiting_backup_does_not_block_a_recovery() {
    let mut cluster = protected_cluster();
    cluster.kill_host("b");
    let is_waiting = |cluster: &SimCluster| {
        cluster.process(&host("c"), &workload_name("vm")).is_some_and(|process| process.role == world::Role::Waiting)
    };
    assert!(cluster.run_until(SHORT_TIMEOUT, is_waiting));
    cluster.kill_host("a");
    cluster.start_host("b");
    cluster.run_for(10);
    assert!(cluster.recover("vm", "b", true), "{}", cluster.describe());
}

#[test]
fn ordinary_failovers_and_restarts_set_nothing_aside() {
    let mut cluster = protected_cluster();
    for round in 0..12 {
        let primary = cluster.primary_host("vm").expect("find the primary");
        match round % 3 {
            0 => cluster.kill_host(&primary.0),
            1 => cluster.interrupt_commit("vm", &primary.0),
            _ => cluster.change("vm", WorkloadState::request_start),
        }
        cluster.run_for(4);
        start_all(&mut cluster);
        assert!(cluster.run_until(Duration::from_secs(30), is_protected), "{}", cluster.describe());
    }
    assert_eq!(set_aside_copies(&cluster), [0; 3]);
}

#[test]
fn restored_host_and_disk_with_lost_writes_wait_for_an_operator() {
    for is_restored in [true, false] {
        let mut cluster = protected_cluster();
        let saved: world::HostSnapshot = cluster.save_host("a");
        cluster.run_for(5);
        cluster.kill_host("b");
        if is_restored {
            cluster.restore_host("a", &saved)
        } else {
            cluster.lose_writes("a", "vm", 3)
        }
        start_all(&mut cluster);
        assert_down(&mut cluster, "a disk has lost writes");
        assert!(!cluster.recover("vm", "a", false) && !cluster.recover("vm", "b", false));
        assert!(cluster.recover("vm", "b", true));
        assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
        assert_eq!(set_aside_copies(&cluster), [0; 3], "the chosen copy contains the other one");
    }
}

#[test]
fn commit_that_only_the_backup_has_finished_needs_no_operator() {
    let mut cluster = protected_cluster();
    cluster.interrupt_commit("vm", "b");
    start_all(&mut cluster);
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    assert_eq!((cluster.primary_host("vm"), set_aside_copies(&cluster)), (Some(host("b")), [0; 3]));
}

/// Returns a cluster in which a workload with two volumes runs on `a`, with two backups.
fn cluster_with_two_volumes() -> SimCluster {
    let mut cluster = SimCluster::new(7, &ALL.map(|name| (name, None)));
    cluster.volume_count = 2;
    cluster.run_with_volumes("vm", "a");
    cluster.change("vm", |record| record.requirements.backups = 2);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_hosts("vm").len() == 2));
    cluster.run_for(2);
    cluster
}

#[test]
fn each_volume_continues_from_its_last_commit_if_no_host_has_all_of_them() {
    let mut cluster = cluster_with_two_volumes();
    let is_level = |cluster: &SimCluster| {
        let on_backup = |disk| cluster.disk("b", disk).expect("b has a copy").data;
        cluster.acknowledged("vm") == [on_backup("vm"), on_backup("vm.2")]
    };
    assert!(cluster.run_until(SHORT_TIMEOUT, is_level));
    let newest = cluster.acknowledged("vm");
    cluster.lose_disk("c");
    cluster.lose_writes("a", "vm", 1);
    cluster.lose_writes("b", "vm.2", 1);
    start_all(&mut cluster);
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    for (disk, newest) in ["vm", "vm.2"].into_iter().zip(newest) {
        assert!(cluster.histories[disk].contains(cluster.histories[disk].acknowledged, newest), "{disk}");
    }
    assert_eq!(set_aside_copies(&cluster), [0; 3]);
}

#[test]
fn power_failure_needs_no_operator_whichever_labels_were_written() {
    let running = cluster_with_two_volumes();
    for change in world::GenerationChange::ALL {
        for written in 0..1 << 6 {
            let mut cluster = running.clone();
            cluster.interrupt_labeling("vm", change, written);
            start_all(&mut cluster);
            // The simulation checks the content of each volume at the start.
            let has_started = cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_some());
            assert!(has_started, "{change:?}, {written:06b}: {}", cluster.describe());
        }
    }
}

#[test]
fn power_failure_with_only_the_labels_of_a_follower_written_sets_nothing_aside() {
    for written in [0b00_00_11, 0b11_00_00, 0b11_00_01] {
        let mut cluster = cluster_with_two_volumes();
        assert_eq!(cluster.backup_hosts("vm")[0], host("b"));
        cluster.interrupt_labeling("vm", world::GenerationChange::SwitchOver, written);
        start_all(&mut cluster);
        assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
        assert_eq!(set_aside_copies(&cluster), [0; 3]);
    }
}

#[test]
fn successor_that_was_restored_to_before_its_switchover_waits_for_an_operator() {
    let mut cluster = cluster_with_two_volumes();
    let saved = cluster.save_host("b");
    cluster.add_task("vm", TaskKind::MovePrimary { to: host("b") });
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm") == Some(host("b"))));
    cluster.run_for(2);
    cluster.kill_host("a");
    cluster.kill_host("c");
    cluster.restore_host("b", &saved);
    start_all(&mut cluster);
    assert_down(&mut cluster, "are gone");
}

#[test]
fn damaged_metadata_is_not_started_from() {
    let mut cluster = protected_cluster();
    cluster.kill_host("b");
    cluster.damage_metadata("a", "vm");
    start_all(&mut cluster);
    assert_down(&mut cluster, "is damaged");
    assert!(!cluster.recover("vm", "a", true) && cluster.recover("vm", "b", true));
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
}

#[test]
fn forked_copy_is_set_aside_without_waiting_for_a_backup() {
    let mut cluster = protected_cluster();
    cluster.kill_host("b");
    cluster.run_for(5);
    cluster.kill_host("c");
    cluster.kill_host("a");
    cluster.start_host("b");
    cluster.run_for(10);
    assert!(cluster.recover("vm", "b", true));
    cluster.change("vm", |workload| workload.requirements.backups = 0);
    start_all(&mut cluster);
    cluster.run_for(20);
    assert_eq!(set_aside_copies(&cluster), [1, 0, 1]);
}

/// Returns a cluster in which `c` has an idle copy, and only `a` and `b` may have replicas.
fn cluster_with_idle_copy() -> SimCluster {
    let mut cluster = protected_cluster();
    cluster.kill_host("b");
    assert!(converges_to(&mut cluster, "a", "c"));
    cluster.start_host("b");
    cluster.member_mut("c").draining = true;
    assert!(converges_to(&mut cluster, "a", "b"));
    cluster.run_for(5);
    cluster
}

/// Fails over from `a` to `b` and back, `rounds` times.
fn fail_over_and_back(cluster: &mut SimCluster, rounds: usize) {
    for _ in 0..rounds {
        for (old, new) in [("a", "b"), ("b", "a")] {
            cluster.kill_process(&host(old), &workload_name("vm"));
            assert!(converges_to(cluster, new, old), "{}", cluster.describe());
            cluster.run_for(2);
        }
    }
}

#[test]
fn idle_copy_is_deleted_before_its_branch_is_forgotten() {
    let mut cluster = cluster_with_idle_copy();
    fail_over_and_back(&mut cluster, 3);
    assert!(cluster.disk("c", "vm").is_some(), "a recent copy shortens the next join");
    fail_over_and_back(&mut cluster, 7);
    cluster.member_mut("c").draining = false;
    cluster.kill_host("b");
    assert!(converges_to(&mut cluster, "a", "c"), "{}", cluster.describe());
    assert_eq!(set_aside_copies(&cluster), [0; 3]);
}

#[test]
fn idle_copy_in_doubt_is_not_deleted() {
    let remove_label = |disk: &mut world::Disk| {
        disk.copy.generation = Generation(0);
        disk.lineage = Default::default();
    };
    let doubts: [fn(&mut world::Disk); 3] =
        [|disk| disk.copy.must_be_kept = true, remove_label, |disk| disk.copy.is_damaged = true];
    for (index, doubt) in doubts.into_iter().enumerate() {
        let mut cluster = cluster_with_idle_copy();
        doubt(cluster.any_disk_mut("c", "vm").expect("the host has a disk"));
        fail_over_and_back(&mut cluster, 6);
        assert!(cluster.disk("c", "vm").is_some(), "case {index}");
    }
}

#[test]
fn idle_copy_stays_while_only_one_other_host_has_the_data() {
    let mut cluster = cluster_with_idle_copy();
    cluster.kill_host("c");
    fail_over_and_back(&mut cluster, 5);
    cluster.kill_host("b");
    cluster.run_for(20);
    cluster.start_host("c");
    cluster.run_for(20);
    assert!(cluster.disk("c", "vm").is_some());
    cluster.start_host("b");
    cluster.run_for(20);
    assert!(cluster.disk("c", "vm").is_none(), "{}", cluster.describe());
}

#[test]
fn copy_that_a_join_has_refused_to_overwrite_is_set_aside() {
    let mut cluster = protected_cluster();
    cluster.member_mut("c").draining = true;
    cluster.kill_host("b");
    cluster.run_for(5);
    if let Some(disk) = cluster.any_disk_mut("b", "vm") {
        disk.copy.must_be_kept = true;
    }
    cluster.start_host("b");
    assert!(converges_to(&mut cluster, "a", "b"), "{}", cluster.describe());
    assert_eq!(set_aside_copies(&cluster), [0, 1, 0]);
}

#[test]
fn running_workload_is_protected_again_in_an_empty_store() {
    let mut cluster = protected_cluster();
    cluster.kill_host("a");
    assert!(converges_to(&mut cluster, "b", "c"));
    cluster.replace_with_empty_store();
    cluster.run_for(2);
    assert_eq!(cluster.diagnose("vm").state, State::Degraded);
    assert!(cluster.run_until(Duration::from_secs(20), is_protected), "{}", cluster.describe());
    cluster.assert_diagnoses();
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
}

#[test]
fn backup_takes_over_in_an_empty_store_once_all_hosts_have_reported() {
    let mut cluster = protected_cluster();
    cluster.kill_host("a");
    cluster.replace_with_empty_store();
    cluster.run_for(20);
    assert_eq!(cluster.primary_host("vm"), None, "`a` may have continued alone");
    cluster.start_host("a");
    assert!(cluster.run_until(Duration::from_secs(30), is_protected), "{}", cluster.describe());
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
}

#[test]
fn replica_that_was_left_behind_does_not_restore_its_claim() {
    let mut cluster = protected_cluster();
    cluster.member_mut("c").draining = true;
    cluster.host_mut("b").has_bad_credentials = true;
    cluster.host_mut("b").is_partitioned = true;
    cluster.run_for(5);
    cluster.kill_host("a");
    cluster.replace_with_empty_store();
    cluster.host_mut("b").has_bad_credentials = false;
    cluster.host_mut("b").is_partitioned = false;
    cluster.start_host("a");
    cluster.run_for(30);
    assert_ne!(cluster.primary_host("vm"), Some(host("b")), "{}", cluster.describe());
}

#[test]
fn primary_does_not_restore_its_claim_if_a_host_has_reported_a_later_generation() {
    for (generation, is_restored) in [(1, true), (99, false)] {
        let mut cluster = protected_cluster();
        cluster.kill_host("b");
        assert!(converges_to(&mut cluster, "a", "c"));
        let mut report = cluster.store.view.reports[&host("b")].clone();
        let replica = report.replicas.get_mut(&workload_name("vm")).expect("b has had a backup");
        replica.copy.as_mut().expect("b has a copy").generation = Generation(generation);
        cluster.replace_with_empty_store();
        cluster.store.view.reports.insert(host("b"), report);
        cluster.steps.clear();
        cluster.run_for(20);
        let has_restored = cluster.steps.iter().any(|(_, step)| matches!(step, Step::RestoreClaim { .. }));
        assert_eq!(has_restored, is_restored, "{}", cluster.describe());
    }
}

#[test]
fn replica_that_cannot_claim_and_unrepaired_damage_are_reported() {
    let mut cluster = protected_cluster();
    cluster.member_mut("c").draining = true;
    cluster.host_mut("b").has_bad_credentials = true;
    cluster.run_for(2);
    assert!(cluster.diagnose("vm").cause.contains("its backup on b cannot write to the store"));
    cluster.host_mut("b").has_bad_credentials = false;
    cluster.damage_block("a", "vm");
    cluster.damage_block("b", "vm");
    cluster.run_for(2);
    assert!(cluster.diagnose("vm").cause.contains("no replica has an intact copy"));
}

#[test]
fn primary_whose_claim_cannot_be_restored_is_stopped_on_request() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    // A store that went back has granted its generation to another process.
    cluster.process_mut(&primary, &workload_name("vm")).primary_holder = "a-9".into();
    cluster.run_for(10);
    assert_eq!(cluster.diagnose("vm").state, State::Degraded, "{}", cluster.describe());
    cluster.change("vm", WorkloadState::request_stop);
    let has_stopped = cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.primary_host("vm").is_none());
    assert!(has_stopped, "{}", cluster.describe());
}

#[test]
fn recovery_is_refused_while_it_runs_and_later_names_the_lost_generations() {
    let mut cluster = protected_cluster();
    assert!(converges_to(&mut cluster, "a", "b"));
    assert!(!cluster.recover("vm", "b", true));
    cluster.kill_host("c");
    cluster.kill_host("b");
    cluster.run_for(5);
    cluster.kill_host("a");
    cluster.start_host("b");
    cluster.run_for(10);
    let view = &cluster.store.view;
    let claim = &view.claims[&workload_name("vm")];
    let recovery = view.plan_recovery(cluster.workload("vm"), claim, &host("b")).expect("plan the recovery");
    assert!(recovery.losses.iter().any(|loss| loss.contains("all writes after generation 1")), "{recovery:?}");
}

#[test]
fn restart_waits_for_a_backup_that_is_taking_over() {
    let mut cluster = protected_cluster();
    assert!(converges_to(&mut cluster, "a", "b"));
    cluster.host_mut("b").has_bad_credentials = true;
    cluster.kill_process(&host("a"), &workload_name("vm"));
    cluster.run_for(10);
    cluster.host_mut("b").has_bad_credentials = false;
    cluster.run_for(2);
    assert_eq!(cluster.primary_host("vm"), Some(host("b")), "{}", cluster.describe());
}

/// Returns a cluster whose store has forgotten that `b` has taken over from `a`, which is cut off and still waits.
fn cluster_with_forgotten_takeover() -> SimCluster {
    let mut cluster = protected_cluster();
    let saved = cluster.save_store();
    cluster.host_mut("a").is_partitioned = true;
    assert!(converges_to(&mut cluster, "b", "c"));
    cluster.restore_store(&saved);
    cluster
}

#[test]
fn replica_whose_successor_the_store_has_forgotten_never_serves() {
    let mut cluster = cluster_with_forgotten_takeover();
    cluster.history_mut("vm").may_be_split = false;
    // As a restored witness does, the store serves the daemons before it decides a takeover.
    cluster.host_mut("a").has_bad_credentials = true;
    cluster.host_mut("a").is_partitioned = false;
    cluster.run_for(2);
    cluster.host_mut("a").has_bad_credentials = false;
    assert!(cluster.run_until(Duration::from_secs(30), is_protected), "{}", cluster.describe());
    assert_eq!(cluster.primary_host("vm"), Some(host("b")));
    assert_eq!(set_aside_copies(&cluster), [0; 3]);
}

#[test]
fn fork_is_not_called_protected_until_an_operator_accepts_it() {
    let mut cluster = cluster_with_forgotten_takeover();
    cluster.host_mut("a").is_partitioned = false;
    cluster.run_for(1);
    assert!(!cluster.run_until(Duration::from_secs(60), is_protected), "{}", cluster.describe());
    assert!(cluster.diagnose("vm").cause.contains("has forked"), "{}", cluster.describe());
    assert!(cluster.backup_host("vm").is_some(), "a fork does not delay the backup");
    assert!(!cluster.recover("vm", "a", false));
    assert!(cluster.recover("vm", "a", true));
    assert!(cluster.run_until(SHORT_TIMEOUT, is_protected), "{}", cluster.describe());
    assert_eq!(set_aside_copies(&cluster), [0, 1, 1]);
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
}
