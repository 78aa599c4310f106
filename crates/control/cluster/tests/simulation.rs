//! Simulates clusters under random faults (crashes of hosts, daemons and replicas, partitions, store outages,
//! stale reads) and random operator requests. At most one primary runs at any time, and two replicas never
//! share a host. After the faults end, every workload becomes protected and the reconcilers become idle.
//!
//! `POLLUX_CLUSTER_SEEDS=N` sets the number of seeds. `POLLUX_CLUSTER_SEED=N` repeats one seed.

mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::{SimCluster, host, workload_name};

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const WORKLOADS: [&str; 2] = ["castor", "redis"];

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn random_faults_end_in_a_protected_cluster() {
    let (first, count) = match env_number("POLLUX_CLUSTER_SEED") {
        Some(seed) => (seed, 1),
        None => (1, env_number("POLLUX_CLUSTER_SEEDS").unwrap_or(40)),
    };
    for seed in first..first + count {
        let result = std::panic::catch_unwind(|| run_seed(seed));
        assert!(result.is_ok(), "seed {seed}; repeat with POLLUX_CLUSTER_SEED={seed}");
    }
}

fn run_seed(seed: u64) {
    // Every third cluster has racks.
    let racks = if seed.is_multiple_of(3) { [Some("x"), Some("x"), Some("y"), None] } else { [None; 4] };
    let hosts: Vec<_> = HOSTS.into_iter().zip(racks).collect();
    let mut cluster = SimCluster::new(seed.wrapping_mul(0x9e37_79b9) | 1, &hosts);
    WORKLOADS.iter().enumerate().for_each(|(n, workload)| cluster.create_workload(workload, HOSTS[n]));
    cluster.stale_read_percent = if seed.is_multiple_of(2) { 10 } else { 0 };
    for _ in 0..40 {
        inject_event(&mut cluster);
        let idle_ticks = cluster.random.below(40);
        (0..idle_ticks).for_each(|_| cluster.step());
    }
    clear_faults(&mut cluster);
    let all_protected = |cluster: &SimCluster| WORKLOADS.iter().all(|workload| cluster.backup_host(workload).is_some());
    let converged = cluster.run_until(Duration::from_secs(120), all_protected);
    assert!(converged, "not protected: {}", cluster.describe());
    // Let the last records be written.
    cluster.run_until(Duration::from_secs(5), |_| false);
    cluster.steps.clear();
    cluster.run_until(Duration::from_secs(15), |_| false);
    assert_eq!(cluster.steps, [], "the reconcilers do not become idle");
}

/// Injects one random fault or operator request.
fn inject_event(cluster: &mut SimCluster) {
    let name = HOSTS[cluster.random.below(4) as usize];
    let workload = WORKLOADS[cluster.random.below(2) as usize];
    match cluster.random.below(15) {
        0 | 1 => cluster.kill_host(name),
        2 | 3 => cluster.start_host(name),
        4 => cluster.host_mut(name).reconciler = None,
        5 if cluster.host_mut(name).is_up => cluster.host_mut(name).reconciler = Some(Reconciler::new(host(name))),
        6 => drop(cluster.host_mut(name).processes.remove(&workload_name(workload))),
        7 => cluster.host_mut(name).is_partitioned ^= true,
        8 => cluster.is_store_up ^= true,
        9 => cluster.member_mut(name).draining ^= true,
        10 => {
            cluster.workload_mut(workload).requirements.needs_backup = cluster.random.below(3) == 0;
        }
        11 => {
            let primary = cluster.primary_host(workload);
            primary.into_iter().for_each(|primary| cluster.shut_down_guest(&primary, &workload_name(workload)));
        }
        12 => request_start(cluster, workload),
        13 => HOSTS.into_iter().for_each(|name| cluster.kill_host(name)),
        _ => {
            let primary = cluster.primary_host(workload).unwrap_or_default();
            let last_number = cluster.workload_mut(workload).last_number;
            let kind = match cluster.random.below(5) {
                0 => TaskKind::SwitchOver { from: primary },
                1 => TaskKind::MovePrimary { to: host(name) },
                2 => TaskKind::MoveBackup { to: host(name) },
                3 => TaskKind::TestFailover { from: primary },
                _ => TaskKind::TestBackupLoss { number: last_number },
            };
            cluster.add_task(workload, kind);
        }
    }
}

/// Has the effect of `pollux start`.
fn request_start(cluster: &mut SimCluster, workload: &str) {
    let workload = cluster.workload_mut(workload);
    if workload.desired != DesiredState::Running {
        workload.desired = DesiredState::Running;
        workload.start = Some(workload.allocate_number());
    }
}

fn clear_faults(cluster: &mut SimCluster) {
    (cluster.is_store_up, cluster.stale_read_percent) = (true, 0);
    for name in HOSTS {
        cluster.start_host(name);
        cluster.host_mut(name).is_partitioned = false;
        cluster.host_mut(name).reconciler.get_or_insert(Reconciler::new(host(name)));
        cluster.member_mut(name).draining = false;
    }
    for workload in WORKLOADS {
        cluster.workload_mut(workload).requirements.needs_backup = true;
    }
    // Let the reconcilers record the workloads that have shut down.
    cluster.run_until(Duration::from_secs(30), |_| false);
    WORKLOADS.iter().for_each(|workload| request_start(cluster, workload));
}
