//! One failure during a start, a restart or a change costs no more than the two apart.

use super::*;
use pollux_types::Generation;
use world::HostTrouble;

const HOSTS: [(&str, Option<&str>); 3] = [("a", None), ("b", None), ("c", None)];

/// Returns a cluster of `hosts` hosts in which "vm" runs on "a", with a disk or with a volume.
fn running_cluster(seed: u64, hosts: usize, has_volume: bool) -> SimCluster {
    let mut cluster = SimCluster::new(seed, &HOSTS[..hosts]);
    cluster.run_for(6);
    if has_volume {
        cluster.run_with_volumes("vm", "a");
    } else {
        cluster.create_workload("vm", "a");
    }
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()), "{}", cluster.describe());
    cluster.run_for(2);
    cluster
}

fn stop(cluster: &mut SimCluster) {
    cluster.change("vm", WorkloadState::request_stop);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.diagnose("vm").state == State::Stopped));
    cluster.run_for(1);
}

fn serves_within(cluster: &mut SimCluster, seconds: u64) -> bool {
    let acknowledged = |cluster: &SimCluster| cluster.histories["vm"].acknowledged;
    let before = acknowledged(cluster);
    cluster.run_until(Duration::from_secs(seconds), |cluster| acknowledged(cluster) != before)
}

#[test]
fn only_the_first_start_waits_for_a_backup_without_limit() {
    let mut cluster = SimCluster::new(7, &HOSTS[..2]);
    cluster.kill_host("b");
    cluster.create_workload("vm", "a");
    for _ in 0..2 {
        assert!(!serves_within(&mut cluster, 20));
        assert_eq!(cluster.diagnose("vm").state, State::Blocked);
        stop(&mut cluster);
        cluster.change("vm", WorkloadState::request_start);
    }
    cluster.start_host("b");
    assert!(serves_within(&mut cluster, 5));
    stop(&mut cluster);
    cluster.kill_host("b");
    cluster.run_for(5);
    cluster.change("vm", WorkloadState::request_start);
    assert!(serves_within(&mut cluster, 2), "{}", cluster.describe());
}

#[test]
fn start_waits_only_briefly_for_a_slow_backup_which_still_joins() {
    let mut cluster = running_cluster(7, 2, false);
    stop(&mut cluster);
    cluster.directory_mut("b", "vm").is_fetching = true;
    cluster.change("vm", WorkloadState::request_start);
    assert!(!serves_within(&mut cluster, 4));
    assert!(serves_within(&mut cluster, 3), "{}", cluster.describe());
    let assigned = cluster.workload("vm").pending_backup().expect("the backup is on its way").number;
    cluster.directory_mut("b", "vm").is_fetching = false;
    cluster.run_for(3);
    assert_eq!((cluster.diagnose("vm").state, cluster.workload("vm").backups[0].number), (State::Protected, assigned));
}

#[test]
fn restart_survives_the_loss_of_the_backup_at_any_instant() {
    for ticks in 0..30 {
        let mut cluster = running_cluster(ticks + 1, 2, ticks % 2 == 0);
        cluster.change("vm", WorkloadState::request_start);
        cluster.run_until(world::TICK * ticks as u32, |_| false);
        cluster.kill_host("b");
        cluster.run_for(8);
        assert!(serves_within(&mut cluster, 1), "after {ticks} ticks: {}", cluster.describe());
    }
}

#[test]
fn restart_survives_the_loss_of_the_primary_once_the_end_of_its_run_is_recorded() {
    for (ticks, has_volume) in (0..16).flat_map(|ticks| [(ticks, false), (ticks, true)]) {
        let mut cluster = running_cluster(ticks + 1, 2, has_volume);
        cluster.change("vm", WorkloadState::request_start);
        assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.workload("vm").runs.len() == 1));
        cluster.run_until(world::TICK * ticks as u32, |_| false);
        let disk = cluster.disk("b", "vm").expect("find the disk").copy.clone();
        let has_joined = cluster.backup_host("vm").is_some();
        cluster.kill_host("a");
        // A join that has just overwritten the copy leaves no proof.
        let is_overwritten = disk.is_incomplete || (disk.generation > Generation(1) && !has_joined);
        assert!(serves_within(&mut cluster, 15) || is_overwritten, "after {ticks} ticks: {}", cluster.describe());
    }
}

#[test]
fn start_continues_from_an_equal_copy() {
    let faults: [fn(&mut SimCluster); 7] = [
        |cluster| cluster.kill_host("a"),
        |cluster| cluster.set_trouble("a", Some(HostTrouble::ReadOnlyDisk)),
        |cluster| cluster.set_trouble("a", Some(HostTrouble::HungDisk)),
        |cluster| cluster.set_trouble("a", Some(HostTrouble::DropsLargeFrames)),
        |cluster| cluster.host_mut("a").is_disk_full = true,
        |cluster| {
            cluster.lose_disk("a");
            cluster.start_host("a");
        },
        |cluster| {
            cluster.kill_host("a");
            cluster.store.view.hosts.remove(&host("a"));
            cluster.store.view.reports.remove(&host("a"));
        },
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        for has_volume in [false, true] {
            let mut cluster = running_cluster(7, 3, has_volume);
            stop(&mut cluster);
            fault(&mut cluster);
            cluster.change("vm", WorkloadState::request_start);
            cluster.run_for(1);
            assert!(!cluster.diagnose("vm").cause.contains("are gone"), "{}", cluster.describe());
            assert!(serves_within(&mut cluster, 20), "fault {index}: {}", cluster.describe());
        }
    }
}

#[test]
fn start_does_not_continue_from_a_copy_that_lacks_a_write() {
    for has_volume in [false, true] {
        let mut cluster = running_cluster(7, 2, has_volume);
        cluster.kill_host("b");
        cluster.run_for(5);
        stop(&mut cluster);
        cluster.kill_host("a");
        cluster.start_host("b");
        cluster.change("vm", WorkloadState::request_start);
        assert!(!serves_within(&mut cluster, 30));
        assert_eq!(cluster.diagnose("vm").state, State::Down);
    }
}

#[test]
fn start_on_a_lost_host_cannot_write_a_volume_that_a_command_has_moved() {
    let mut cluster = running_cluster(7, 3, true);
    stop(&mut cluster);
    cluster.host_mut("a").has_bad_credentials = true;
    cluster.change("vm", WorkloadState::request_start);
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| !cluster.hosts[&host("a")].processes.is_empty()));
    cluster.host_mut("a").is_partitioned = true;
    cluster.change("vm", WorkloadState::request_stop);
    cluster.run_for(5);
    let locate = |cluster: &SimCluster| {
        let view = &cluster.store.view;
        view.idle_disk_host(cluster.workload("vm"), &view.claims[&workload_name("vm")]).cloned()
    };
    assert!(locate(&cluster).is_err());
    cluster.leave_lost_host("vm");
    cluster.run_for(1);
    assert!(locate(&cluster).is_ok_and(|found| found != host("a")));
    cluster.host_mut("a").has_bad_credentials = false;
    cluster.host_mut("a").is_partitioned = false;
    assert!(!serves_within(&mut cluster, 10));
    assert_eq!(cluster.hosts[&host("a")].processes.len(), 0);
}

#[test]
fn change_is_reverted_if_it_costs_the_backup_but_not_if_the_backups_host_is_lost() {
    for (is_host_lost, expected) in [(true, RolloutState::Succeeded), (false, RolloutState::Reverted)] {
        let mut cluster = running_cluster(7, 2, false);
        cluster.change("vm", |workload| {
            workload.requirements.healthy_deadline = Duration::from_secs(60);
            workload.requirements.needs_kvm = !is_host_lost;
            workload.request_start();
            workload.start_rollout(true, true);
        });
        if is_host_lost {
            cluster.kill_host("b");
        }
        cluster.run_for(20);
        assert_eq!(cluster.workload("vm").rollout.as_ref().map(|rollout| rollout.state), Some(expected));
        assert!(serves_within(&mut cluster, 1));
    }
}
