//! Simulates clusters under random faults (crashes of hosts, daemons and replicas, partitions, store outages,
//! stale reads) and random operator requests. At most one primary runs at any time, and two replicas never
//! share a host. After the faults end, every workload becomes protected and the reconcilers become idle.
//!
//! `POLLUX_CLUSTER_SEEDS=N` sets the number of seeds. `POLLUX_CLUSTER_SEED=N` repeats one seed.

mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::{World, host, vm_name};

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const VMS: [&str; 2] = ["castor", "redis"];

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
    let mut world = World::new(seed.wrapping_mul(0x9e37_79b9) | 1, &hosts);
    VMS.iter().enumerate().for_each(|(n, vm)| world.create(vm, HOSTS[n]));
    world.stale_read_percent = if seed.is_multiple_of(2) { 10 } else { 0 };
    for _ in 0..40 {
        inject_event(&mut world);
        let pause = world.random.below(40);
        (0..pause).for_each(|_| world.step());
    }
    heal(&mut world);
    let all_protected = |world: &World| VMS.iter().all(|vm| world.backup_host(vm).is_some());
    let converged = world.run(Duration::from_secs(120), all_protected);
    assert!(converged, "not protected: {}", world.describe());
    // Let the last records be written.
    world.run(Duration::from_secs(5), |_| false);
    world.steps.clear();
    world.run(Duration::from_secs(15), |_| false);
    assert_eq!(world.steps, [], "the reconcilers do not become idle");
}

/// Injects one random fault or operator request.
fn inject_event(world: &mut World) {
    let name = HOSTS[world.random.below(4) as usize];
    let vm = VMS[world.random.below(2) as usize];
    match world.random.below(15) {
        0 | 1 => world.kill_host(name),
        2 | 3 => world.start_host(name),
        4 => world.machine(name).reconciler = None,
        5 if world.machine(name).is_up => world.machine(name).reconciler = Some(Reconciler::new(host(name))),
        6 => drop(world.machine(name).processes.remove(&vm_name(vm))),
        7 => world.machine(name).is_partitioned ^= true,
        8 => world.is_store_up ^= true,
        9 => world.member(name).draining ^= true,
        10 => {
            world.vm(vm).requirements.backup = world.random.below(3) == 0;
        }
        11 => {
            let at = world.primary_host(vm);
            at.into_iter().for_each(|at| world.stop(&at, &vm_name(vm)));
        }
        12 => start(world, vm),
        13 => HOSTS.into_iter().for_each(|name| world.kill_host(name)),
        _ => {
            let at = world.primary_host(vm).unwrap_or_default();
            let newest = world.vm(vm).last_number;
            let kind = match world.random.below(5) {
                0 => TaskKind::SwitchOver { from: at },
                1 => TaskKind::MovePrimary { to: host(name) },
                2 => TaskKind::MoveBackup { to: host(name) },
                3 => TaskKind::TestFailover { from: at },
                _ => TaskKind::TestBackupLoss { number: newest },
            };
            world.add_task(vm, kind);
        }
    }
}

/// Has the effect of `pollux start`.
fn start(world: &mut World, vm: &str) {
    let vm = world.vm(vm);
    if vm.desired != DesiredState::Running {
        vm.desired = DesiredState::Running;
        vm.start = Some(vm.next_number());
    }
}

fn heal(world: &mut World) {
    (world.is_store_up, world.stale_read_percent) = (true, 0);
    for name in HOSTS {
        world.start_host(name);
        world.machine(name).is_partitioned = false;
        world.machine(name).reconciler.get_or_insert(Reconciler::new(host(name)));
        world.member(name).draining = false;
    }
    for vm in VMS {
        world.vm(vm).requirements.backup = true;
    }
    // Let the reconcilers record the workloads that have shut down.
    world.run(Duration::from_secs(30), |_| false);
    VMS.iter().for_each(|vm| start(world, vm));
}
