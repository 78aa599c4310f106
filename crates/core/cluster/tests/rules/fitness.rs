//! The rules for hosts that are half broken, and for planned moves.

use super::*;
use world::HostTrouble;

fn cluster_with_backups(backups: usize, hosts: &[&str]) -> SimCluster {
    let mut cluster = SimCluster::new(7, &Vec::from_iter(hosts.iter().map(|name| (*name, None))));
    cluster.create_workload("vm", "a");
    let requirements = &mut cluster.workload_mut("vm").requirements;
    requirements.backups = backups;
    requirements.preferred_hosts = hosts.iter().map(|name| host(name)).collect();
    cluster.run_for(8);
    assert_eq!(cluster.diagnose("vm").state, State::Protected);
    cluster
}

fn joins(cluster: &SimCluster) -> usize {
    cluster.steps.iter().filter(|(_, step)| matches!(step, Step::AddBackup { .. })).count()
}

#[test]
fn replicas_leave_a_faulty_host_and_do_not_return() {
    for trouble in HostTrouble::ALL {
        let is_slow = matches!(trouble, HostTrouble::SlowDisk | HostTrouble::VerySlowDisk);
        for name in if is_slow { &["b"][..] } else { &["a", "b"] } {
            let mut cluster = cluster_with_backups(1, &["a", "b", "c"]);
            cluster.set_trouble(name, Some(trouble));
            cluster.run_for(35);
            let context = format!("{trouble:?} on {name}: {}", cluster.describe());
            assert_eq!(cluster.diagnose("vm").state, State::Protected, "{context}");
            assert!(!cluster.backup_hosts("vm").contains(&host(name)), "{context}");
            assert_eq!(cluster.store.view.host_defect(&host(name)).is_none(), is_slow, "{context}");
            assert_eq!(cluster.workload("vm").runs, [], "{context}");
            cluster.steps.clear();
            cluster.run_for(120);
            assert_eq!(joins(&cluster), 0, "{context}");
        }
    }
}

#[test]
fn repaired_host_is_eligible_at_once() {
    let mut cluster = cluster_with_backups(1, &["a", "b", "c"]);
    cluster.set_trouble("b", Some(HostTrouble::LosesInboundFrames));
    cluster.run_for(25);
    assert_eq!(cluster.backup_hosts("vm"), [host("c")]);
    cluster.set_trouble("b", None);
    cluster.kill_host("c");
    cluster.run_for(10);
    assert_eq!(cluster.backup_hosts("vm"), [host("b")], "{}", cluster.describe());
}

#[test]
fn unfit_backup_is_no_protection_and_gets_no_handover() {
    for trouble in [HostTrouble::VerySlowDisk, HostTrouble::ReadOnlyDisk, HostTrouble::LosesInboundFrames] {
        let mut cluster = cluster_with_backups(1, &["a", "b"]);
        cluster.set_trouble("b", Some(trouble));
        cluster.run_for(15);
        assert_eq!(cluster.diagnose("vm").state, State::Degraded, "{trouble:?}");
        cluster.add_task("vm", TaskKind::SwitchOver { from: host("a") });
        cluster.run_for(5);
        let failure = cluster.workload("vm").done.clone().and_then(|done| done.failure);
        assert!(failure.is_some_and(|cause| cause.contains("cannot hand over to b")), "{}", cluster.describe());
        assert_eq!(cluster.primary_host("vm"), Some(host("a")));
    }
}

#[test]
fn limiting_backup_tries_each_host_once() {
    let mut cluster = cluster_with_backups(1, &["a", "b", "c", "d"]);
    cluster.steps.clear();
    // Each host is slow only while it has the backup, so its probe finds nothing.
    for _ in 0..SLOW_RETRY_DELAY.as_secs() + 100 {
        let backups = cluster.backup_hosts("vm");
        for name in ["b", "c", "d"] {
            let trouble = backups.contains(&host(name)).then_some(HostTrouble::SlowDisk);
            if cluster.host_mut(name).trouble != trouble {
                cluster.set_trouble(name, trouble);
            }
        }
        cluster.run_for(1);
    }
    assert_eq!((joins(&cluster), cluster.diagnose("vm").state), (2, State::Protected));
    let backup = cluster.backup_host("vm").expect("find the backup");
    cluster.kill_host(&backup.0);
    cluster.run_for(8);
    assert_eq!(cluster.diagnose("vm").state, State::Protected, "a slow host is better than none");
}

#[test]
fn planned_moves_keep_every_backup() {
    let moves: [fn(&mut SimCluster); 6] = [
        |cluster| cluster.member_mut("a").draining = true,
        |cluster| cluster.drain_and_shut_down_host("a"),
        |cluster| cluster.drain_and_shut_down_host("b"),
        |cluster| cluster.host_mut("a").has_no_memory = true,
        |cluster| _ = cluster.add_task("vm", TaskKind::MovePrimary { to: host("d") }),
        |cluster| _ = cluster.add_task("vm", TaskKind::MoveBackup { to: host("d") }),
    ];
    for (index, start_move) in moves.iter().enumerate() {
        for backups in [1, 2] {
            let mut cluster = cluster_with_backups(backups, &["a", "b", "c", "d"]);
            let replicas = |cluster: &SimCluster| (cluster.primary_host("vm"), cluster.backup_hosts("vm"));
            let before = replicas(&cluster);
            start_move(&mut cluster);
            let has_too_few = cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_hosts("vm").len() < backups);
            assert!(!has_too_few, "move {index}: {}", cluster.describe());
            assert_eq!(cluster.backup_hosts("vm").len(), backups, "move {index}: {}", cluster.describe());
            assert_ne!(replicas(&cluster), before, "move {index}");
            assert!(
                index > 3 || cluster.hosts.values().filter(|host| !host.processes.is_empty()).count() == 1 + backups
            );
            assert_eq!(cluster.workload("vm").failovers, 0, "move {index}");
        }
    }
}

#[test]
fn drained_gateways_are_no_protection() {
    let mut cluster = cluster_with_backups(1, &["a", "b"]);
    cluster.member_mut("b").draining = true;
    cluster.run_for(2);
    assert_eq!(cluster.diagnose("vm").state, State::Protected, "it has no published port");
    cluster.workload_mut("vm").requirements.has_published_ports = true;
    assert!(cluster.diagnose("vm").cause.contains("after the loss of a, new clients would be refused"));
    cluster.kill_host("a");
    cluster.run_for(5);
    assert!(cluster.diagnose("vm").cause.contains("are refused"), "{}", cluster.describe());
}
