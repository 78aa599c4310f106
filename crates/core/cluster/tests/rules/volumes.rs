//! The rules for named volumes.

use super::*;
use pollux_cluster::{BranchId, DiskVersion, Integrity, Lineage, LocalCopy, VolumeRecord};
use pollux_types::Generation;

fn run_protected(cluster: &mut SimCluster, home: &str) {
    cluster.run_with_volumes("vm", home);
    wait_for(cluster, |cluster| cluster.diagnose("vm").state == State::Protected);
    cluster.run_for(6);
}

#[track_caller]
fn wait_for(cluster: &mut SimCluster, condition: impl FnMut(&SimCluster) -> bool) {
    assert!(cluster.run_until(Duration::from_secs(60), condition), "{}", cluster.describe());
}

fn stop(cluster: &mut SimCluster) {
    cluster.change("vm", WorkloadState::request_stop);
    cluster.run_for(10);
}

fn remove(cluster: &mut SimCluster) {
    stop(cluster);
    assert_eq!(cluster.remove_workload("vm"), Ok(()));
    cluster.run_for(10);
}

fn holders(cluster: &SimCluster) -> Vec<&str> {
    let view = &cluster.store.view;
    let mut holders = Vec::from_iter(view.current_holders(&view.volumes["vm"]).into_iter().map(|host| &*host.0));
    holders.sort_unstable();
    holders
}

/// Returns a cluster of three hosts, in which a workload with a volume runs on `a` and `b`.
fn running_cluster() -> SimCluster {
    let mut cluster = SimCluster::new(1, &[("a", None), ("b", None), ("c", None)]);
    cluster.member_mut("c").draining = true;
    run_protected(&mut cluster, "a");
    cluster.member_mut("c").draining = false;
    cluster
}

fn cluster_with_detached_volume() -> SimCluster {
    let mut cluster = running_cluster();
    remove(&mut cluster);
    assert_eq!(holders(&cluster), ["a", "b"]);
    cluster
}

fn has_intact_copy(cluster: &SimCluster, host: &str) -> bool {
    cluster.any_disk(host, "vm").is_some_and(|disk| disk.is_readable() && !disk.has_bad_block)
}

#[test]
fn removal_keeps_the_disks_unless_told_otherwise() {
    let mut cluster = cluster_with_detached_volume();
    assert!(!cluster.has_workload_record("vm"));
    assert!(has_intact_copy(&cluster, "a") && has_intact_copy(&cluster, "b"));
    cluster.remove_volume("vm", false);
    wait_for(&mut cluster, |cluster| cluster.any_disk("a", "vm").or(cluster.any_disk("b", "vm")).is_none());
}

#[test]
fn next_workload_uses_the_copies_that_the_hosts_have() {
    let mut cluster = cluster_with_detached_volume();
    cluster.volume_steps.clear();
    run_protected(&mut cluster, "b");
    assert_eq!(cluster.backup_host("vm"), Some(host("a")));
    for (host, step) in &cluster.volume_steps {
        assert!(
            matches!(step, VolumeStep::Update(_) | VolumeStep::SaveRecord | VolumeStep::Relabel { .. }),
            "{host}: {step:?}"
        );
    }
}

#[test]
fn damaged_copy_at_rest_is_repaired() {
    for end_run in [stop, remove] {
        for damaged in ["a", "b"] {
            let mut cluster = running_cluster();
            end_run(&mut cluster);
            cluster.damage_block(damaged, "vm");
            wait_for(&mut cluster, |cluster| has_intact_copy(cluster, damaged));
            assert!(cluster.hosts.values().all(|host| host.set_aside.is_empty()));
        }
    }
}

#[test]
fn intact_copy_survives_a_start_from_a_damaged_one() {
    let mut cluster = cluster_with_detached_volume();
    cluster.member_mut("b").draining = true;
    cluster.damage_block("a", "vm");
    cluster.run_with_volumes("vm", "a");
    cluster.run_for(20);
    remove(&mut cluster);
    cluster.run_for(60);
    assert!(has_intact_copy(&cluster, "b"), "{}", cluster.describe());
}

#[test]
fn old_copy_is_kept_if_the_fetched_one_is_damaged_or_has_lost_writes() {
    let lineage = Lineage::default().after_start(BranchId(1), Generation(0), 0);
    let mut volume = VolumeRecord::default();
    volume.content.version = DiskVersion { generation: Generation(1), lineage: lineage.clone(), commit: Some(10) };
    let old = LocalCopy { content: Some(volume.content.clone()), integrity: Integrity::Intact, is_scrub_due: false };
    volume.content.version.lineage = lineage.after_takeover(BranchId(2), Generation(1));
    for (commit, integrity, is_kept) in
        [(12, Integrity::Intact, false), (12, Integrity::Damaged, true), (9, Integrity::Intact, true)]
    {
        volume.content.version.commit = Some(commit);
        assert_eq!(old.reason_to_keep(&host("a"), &volume, integrity).is_some(), is_kept, "{commit}, {integrity:?}");
    }
}

#[test]
fn volume_is_recovered_whenever_its_new_host_fails() {
    for ticks in 0..40 {
        let mut cluster = cluster_with_detached_volume();
        let data = cluster.any_disk("b", "vm").expect("b has a copy").data;
        // The first backup goes to the host without a copy.
        cluster.member_mut("b").draining = true;
        cluster.run_with_volumes("vm", "a");
        cluster.run_until(world::TICK * ticks, |_| false);
        cluster.lose_disk("a");
        cluster.run_for(10);
        assert!(cluster.primary_host("vm").is_some() || cluster.recover("vm", "b", true), "{}", cluster.describe());
        wait_for(&mut cluster, |cluster| cluster.primary_host("vm").is_some());
        let history = &cluster.histories["vm"];
        assert!(history.contains(history.acknowledged, data), "after {ticks} ticks");
    }
}

#[test]
fn workload_that_a_restored_store_brings_back_stays_stopped_and_can_be_removed() {
    let mut cluster = running_cluster();
    let saved = cluster.save_store();
    remove(&mut cluster);
    cluster.restore_store(&saved);
    cluster.run_for(20);
    assert_eq!(cluster.diagnose("vm").state, State::Stopped, "{}", cluster.describe());
    remove(&mut cluster);
    run_protected(&mut cluster, "c");
}

#[test]
fn restored_record_of_a_volume_waits_for_the_hosts_that_are_down() {
    let mut cluster = running_cluster();
    let saved = cluster.save_store();
    remove(&mut cluster);
    cluster.kill_host("b");
    run_protected(&mut cluster, "a");
    cluster.kill_host("a");
    cluster.kill_host("c");
    cluster.restore_store(&saved);
    cluster.start_host("b");
    cluster.run_for(10);
    let view = &cluster.store.view;
    let workload = cluster.workload("vm");
    let recovery = view.plan_recovery(workload, &view.claims[&workload.name], &host("b")).expect("b has a copy");
    assert!(recovery.losses.contains(&"c is down, and may have newer data".into()), "{recovery:?}");
}

#[test]
fn volume_of_a_stopped_workload_gets_a_new_second_copy_which_loses_nothing() {
    let mut cluster = running_cluster();
    stop(&mut cluster);
    assert!(cluster.replace_host("b"));
    wait_for(&mut cluster, |cluster| holders(cluster) == ["a", "c"]);
    cluster.lose_disk("a");
    cluster.run_for(10);
    assert!(cluster.recover("vm", "c", false), "{}", cluster.describe());
    wait_for(&mut cluster, |cluster| cluster.primary_host("vm") == Some(host("c")));
}

#[test]
fn new_copy_goes_to_a_host_that_could_run_a_workload_with_it() {
    for end_run in [stop, remove] {
        for (gateway, server) in [("c", "d"), ("d", "c")] {
            let mut cluster = SimCluster::new(1, &[("a", None), ("b", None), ("c", None), ("d", None)]);
            cluster.host_mut(gateway).has_no_memory = true;
            cluster.member_mut(server).draining = true;
            run_protected(&mut cluster, "a");
            cluster.member_mut(server).draining = false;
            end_run(&mut cluster);
            cluster.member_mut("b").draining = true;
            wait_for(&mut cluster, |cluster| holders(cluster).len() == 3);
            assert_eq!(holders(&cluster), ["a", "b", server]);
        }
    }
}

#[test]
fn host_with_the_only_copy_is_not_removed() {
    let mut cluster = cluster_with_detached_volume();
    assert!(cluster.replace_host("a"));
    assert!(!cluster.replace_host("b"));
}

#[test]
fn only_copy_becomes_the_content_after_an_interrupted_resize() {
    let mut cluster = cluster_with_detached_volume();
    cluster.member_mut("b").draining = true;
    cluster.member_mut("c").draining = true;
    cluster.lose_disk("b");
    cluster.start_host("b");
    let disk = cluster.any_disk_mut("a", "vm").expect("a has a copy");
    disk.lineage = disk.lineage.after_start(BranchId(99), Generation(0), disk.data.writes);
    cluster.run_for(10);
    assert_eq!(holders(&cluster), ["a"]);
    let view = &cluster.store.view;
    assert_eq!(view.diagnose_volume(&view.volumes["vm"]), None, "no other host could keep a copy");
}

#[test]
fn content_with_damaged_metadata_keeps_the_capacity() {
    let mut volume = VolumeRecord::default();
    volume.content.capacity_bytes = 1 << 30;
    volume.set_content(&host("a"), VolumeContent::default(), Integrity::Damaged);
    assert_eq!(volume.content.capacity_bytes, 1 << 30);
}

/// Returns a cluster that is switched off, and whose store has an empty volume that `a` and `b` have written since.
fn cluster_with_restored_empty_volume(was_c_up: bool) -> SimCluster {
    let mut cluster = SimCluster::new(1, &[("a", None), ("b", None), ("c", None)]);
    cluster.create_volume("vm");
    cluster.run_for(2);
    let saved = cluster.save_store();
    cluster.member_mut("c").draining = true;
    if !was_c_up {
        cluster.kill_host("c");
    }
    run_protected(&mut cluster, "a");
    for name in ["a", "b", "c"] {
        cluster.kill_host(name);
    }
    cluster.restore_store(&saved);
    cluster
}

#[test]
fn host_that_has_only_read_the_store_notices_a_restore() {
    let mut cluster = cluster_with_restored_empty_volume(true);
    cluster.start_host("c");
    cluster.run_with_volumes("vm", "c");
    cluster.run_for(20);
    assert!(cluster.diagnose("vm").cause.contains("a and b may have newer data"), "{}", cluster.describe());
}

#[test]
fn restore_stays_known_when_the_host_that_has_found_it_fails() {
    let mut cluster = cluster_with_restored_empty_volume(true);
    cluster.start_host("c");
    cluster.run_for(2);
    cluster.kill_host("c");
    cluster.lose_disk("b");
    cluster.start_host("b");
    cluster.run_with_volumes("vm", "b");
    cluster.run_for(20);
    assert!(cluster.diagnose("vm").cause.contains("a and c may have newer data"), "{}", cluster.describe());
}

#[test]
fn waiting_backup_that_a_restored_store_does_not_know_is_stopped() {
    let mut cluster = running_cluster();
    stop(&mut cluster);
    let number = cluster.workload("vm").last_number.next().next();
    cluster.directory_mut("b", "vm").number = number;
    cluster.host_mut("b").processes.insert(workload_name("vm"), world::Process::new(number, world::Role::Waiting));
    wait_for(&mut cluster, |cluster| cluster.hosts[&host("b")].processes.is_empty());
}

#[test]
fn restore_that_no_host_could_notice_keeps_the_newer_copy_and_is_reported() {
    let mut cluster = cluster_with_restored_empty_volume(false);
    let history = cluster.history_mut("vm");
    history.may_be_split = true;
    let newest = history.acknowledged;
    cluster.start_host("c");
    cluster.run_with_volumes("vm", "c");
    wait_for(&mut cluster, |cluster| cluster.primary_host("vm").is_some());
    cluster.start_host("a");
    cluster.run_for(30);
    assert_eq!(cluster.hosts[&host("a")].set_aside, [("vm".into(), newest)]);
    assert!(cluster.diagnose("vm").cause.contains("on a has writes"), "{}", cluster.describe());
    assert!(cluster.recover("vm", "c", true));
    wait_for(&mut cluster, |cluster| cluster.diagnose("vm").state == State::Protected);
}

#[test]
fn newer_copy_that_returns_after_an_unnoticed_restore_is_not_passed_over() {
    for chosen in ["a", "c"] {
        let mut cluster = cluster_with_restored_empty_volume(false);
        let newest = cluster.histories["vm"].acknowledged;
        // The workload takes the empty volume, and cannot start before the other hosts are back.
        cluster.start_host("c");
        cluster.run_with_volumes("vm", "c");
        wait_for(&mut cluster, |cluster| !cluster.workload("vm").attached.is_empty());
        cluster.directory_mut("c", "vm").is_fetching = true;
        cluster.start_host("a");
        cluster.start_host("b");
        cluster.run_for(20);
        cluster.directory_mut("c", "vm").is_fetching = false;
        cluster.run_for(20);
        assert!(cluster.diagnose("vm").cause.contains("has newer data"), "{}", cluster.describe());
        assert!(!cluster.recover("vm", "c", false), "the old content needs a confirmation");
        assert!(cluster.recover("vm", chosen, chosen == "c"), "{}", cluster.describe());
        wait_for(&mut cluster, |cluster| cluster.primary_host("vm") == Some(host(chosen)));
        let history = &cluster.histories["vm"];
        assert_eq!(history.contains(history.acknowledged, newest), chosen == "a");
    }
}

#[test]
fn former_home_gives_back_the_space_of_a_grown_volume() {
    let mut cluster = running_cluster();
    cluster.guest_bytes = world::host_space::HOST_BYTES;
    cluster.run_for(2);
    assert!(!cluster.run_neighbour("a"));
    cluster.guest_bytes = 0;
    cluster.step();
    cluster.kill_host("a");
    assert!(converges_to(&mut cluster, "b", "c"), "{}", cluster.describe());
    cluster.start_host("a");
    cluster.run_for(2);
    assert!(cluster.run_neighbour("a"), "{}", cluster.describe());
}
