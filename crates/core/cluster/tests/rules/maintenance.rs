//! The rules for hosts that shut down, that clients cannot reach, and that have different CPUs.

use super::*;

fn shut_down(cluster: &mut SimCluster, name: &str) -> bool {
    cluster.drain_and_shut_down_host(name);
    cluster.run_until(Duration::from_secs(25), |cluster| !cluster.hosts[&host(name)].is_up)
}

#[test]
fn reboots_in_turn_never_end_the_run() {
    for names in [&["a", "b"][..], &["a", "b", "c"]] {
        for seed in 0..20 {
            let mut cluster = SimCluster::new(seed, &Vec::from_iter(names.iter().map(|name| (*name, None))));
            cluster.create_workload("vm", "a");
            assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()));
            for name in names.iter().cycle().take(12) {
                assert!(shut_down(&mut cluster, name), "seed {seed}: {}", cluster.describe());
                // A reboot outlasts the heartbeats.
                for _ in 0..40 + cluster.random.below(60) {
                    cluster.step();
                }
                // The next host shuts down before this one has reported.
                cluster.start_host(name);
            }
            cluster.run_for(15);
            assert_eq!(cluster.workload("vm").runs, [], "seed {seed}: {}", cluster.describe());
            assert_eq!(cluster.diagnose("vm").state, State::Protected);
        }
    }
}

#[test]
fn hosts_that_shut_down_together_do_not_wait_for_each_other() {
    let mut cluster = protected_cluster();
    for name in ["a", "b", "c"] {
        cluster.drain_and_shut_down_host(name);
    }
    assert!(cluster.run_until(Duration::from_secs(3), |cluster| cluster.hosts.values().all(|host| !host.is_up)));
}

#[test]
fn last_host_waits_only_briefly_for_the_others() {
    let mut cluster = protected_cluster();
    assert!(["a", "b", "c"].iter().all(|name| shut_down(&mut cluster, name)), "{}", cluster.describe());
}

#[test]
fn unreachable_primary_tries_each_other_host_once() {
    let mut cluster = protected_cluster();
    let first = cluster.primary_host("vm").expect("find the primary");
    let second = cluster.backup_host("vm").expect("find the backup");
    for name in [&first, &second] {
        cluster.host_mut(&name.0).is_unreachable = true;
    }
    cluster.run_for(30);
    let third = cluster.primary_host("vm").expect("find the primary");
    assert!(third != first && third != second, "{}", cluster.describe());
    assert_eq!(cluster.diagnose("vm").state, State::Protected);

    cluster.host_mut(&third.0).is_unreachable = true;
    cluster.host_mut(&first.0).is_unreachable = false;
    let delay_s = UNREACHABLE_RETRY_DELAY.as_secs() + 30;
    cluster.run_for(delay_s);
    assert_eq!((cluster.primary_host("vm"), cluster.diagnose("vm").state), (Some(third.clone()), State::Degraded));

    cluster.host_mut(&third.0).is_unreachable = false;
    cluster.run_for(delay_s);
    cluster.host_mut(&third.0).is_unreachable = true;
    cluster.run_for(30);
    assert_eq!(cluster.primary_host("vm"), Some(first));
    assert_eq!(cluster.workload("vm").runs, []);
}

#[test]
fn unreachable_host_does_not_stay_the_backup() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    let backup = cluster.backup_host("vm");
    cluster.host_mut(&primary.0).is_unreachable = true;
    cluster.run_for(20);
    assert_eq!(cluster.primary_host("vm"), backup);
    assert!(cluster.backup_host("vm").is_some_and(|host| host != primary), "{}", cluster.describe());
}

#[test]
fn unreachable_primary_stays_on_request() {
    let mut cluster = protected_cluster();
    let primary = cluster.primary_host("vm").expect("find the primary");
    cluster.workload_mut("vm").requirements.stays_on_net_loss = true;
    cluster.host_mut(&primary.0).is_unreachable = true;
    cluster.run_for(30);
    assert_eq!((cluster.primary_host("vm"), cluster.diagnose("vm").state), (Some(primary), State::Degraded));
}

#[test]
fn workload_gets_the_features_of_all_hosts_that_could_run_it() {
    const AVX: u32 = 1 << 28;
    let full = CpuFeatures { vendor: "GenuineIntel".into(), words: vec![u32::MAX; 11], ..CpuFeatures::default() };
    let mut without_avx = full.clone();
    without_avx.words[0] &= !AVX;
    let mut cluster = SimCluster::new(1, &[("a", None), ("b", None), ("c", None), ("d", None)]);
    cluster.host_mut("a").cpu = Some(full.clone());
    cluster.host_mut("b").cpu = Some(without_avx.clone());
    cluster.host_mut("c").cpu = Some(CpuFeatures { words: Vec::new(), ..full.clone() });
    cluster.host_mut("d").cpu = Some(CpuFeatures { vendor: "AuthenticAMD".into(), ..full.clone() });
    cluster.create_workload("vm", "a");
    cluster.run_for(5);
    let mut view = cluster.store.view.clone();
    assert_eq!(view.common_cpu(&host("a"), 1), Some(without_avx));
    assert_eq!(view.common_cpu(&host("a"), u64::MAX), Some(full.clone()));

    let name = workload_name("vm");
    let primary_host = view.primary_host(&name).expect("find the primary").clone();
    let report = view.reports.get_mut(&primary_host).expect("find the report");
    report.guest_cpus.push(full);
    report.replicas.get_mut(&name).expect("find the replica").guest_cpu = Some(0);
    let workload = WorkloadState { backups: Vec::new(), ..view.workloads[&name].clone() };
    let rejection = check_eligible(&view, &workload, Replicas { primary_host: &host("a"), replaced: None }, &host("b"));
    assert_eq!(rejection, Err(RejectReason::MissingCpuFeatures("avx".into())));
}

#[test]
fn stalled_primary_keeps_the_backup_that_it_is_about_to_add() {
    let mut cluster = protected_cluster();
    cluster.kill_host("b");
    let is_waiting = |cluster: &SimCluster| {
        let report = cluster.store.view.replica(&host("c"), &workload_name("vm"));
        report.is_some_and(|report| report.state == ReplicaState::Waiting)
    };
    assert!(cluster.run_until(SHORT_TIMEOUT, is_waiting));
    let mut view = cluster.store.view.clone();
    let report = view.reports.get_mut(&host("a")).expect("find the report");
    report.replicas.get_mut(&workload_name("vm")).expect("find the primary").state = ReplicaState::Unresponsive;

    let mut reconciler = Reconciler::new(host("c"));
    for seconds in 0..30 {
        reconciler.observe(Duration::from_secs(seconds), &view);
        assert_eq!(reconciler.next_step(&view, cluster.workload("vm")), None);
    }
}
