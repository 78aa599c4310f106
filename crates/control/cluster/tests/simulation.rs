//! Whole clusters with random deaths of hosts, daemons and VMs, cuts, outages and old answers of the store, and an operator
//! who changes his mind. At every instant at most one side runs, and never two replicas on one host; afterwards every VM is
//! protected again, and nobody has anything left to do.
//!
//! `POLLUX_CLUSTER_SEEDS=N` runs more; a failure names its seed, `POLLUX_CLUSTER_SEED=N` runs that one.

mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::{World, host, vm_name};

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const VMS: [&str; 2] = ["castor", "redis"];

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn whatever_dies_every_vm_runs_once_and_is_protected_again() {
    let (first, count) = match number("POLLUX_CLUSTER_SEED") {
        Some(seed) => (seed, 1),
        None => (1, number("POLLUX_CLUSTER_SEEDS").unwrap_or(40)),
    };
    for seed in first..first + count {
        let result = std::panic::catch_unwind(|| one(seed));
        assert!(result.is_ok(), "seed {seed}; repeat with POLLUX_CLUSTER_SEED={seed}");
    }
}

fn one(seed: u64) {
    // Every third cluster has racks.
    let racks = if seed.is_multiple_of(3) { [Some("x"), Some("x"), Some("y"), None] } else { [None; 4] };
    let hosts: Vec<_> = HOSTS.into_iter().zip(racks).collect();
    let mut world = World::new(seed.wrapping_mul(0x9e37_79b9) | 1, &hosts);
    VMS.iter().enumerate().for_each(|(n, vm)| world.create(vm, HOSTS[n]));
    world.trouble = if seed.is_multiple_of(2) { 10 } else { 0 };
    for _ in 0..40 {
        blow(&mut world);
        let pause = world.random.below(40);
        (0..pause).for_each(|_| world.turn());
    }
    heal(&mut world);
    let is_whole = |world: &World| VMS.iter().all(|vm| world.backed_up_on(vm).is_some());
    let whole = world.run(Duration::from_secs(120), is_whole);
    assert!(whole, "not protected: {}", world.describe());
    // What is left to write down.
    world.run(Duration::from_secs(5), |_| false);
    world.steps.clear();
    world.run(Duration::from_secs(15), |_| false);
    assert_eq!(world.steps, [], "it is never done");
}

/// Something happens.
fn blow(world: &mut World) {
    let name = HOSTS[world.random.below(4) as usize];
    let vm = VMS[world.random.below(2) as usize];
    match world.random.below(15) {
        0 | 1 => world.kill_host(name),
        2 | 3 => world.start_host(name),
        4 => world.machine(name).reconciler = None,
        5 if world.machine(name).is_up => world.machine(name).reconciler = Some(Reconciler::new(host(name))),
        6 => drop(world.machine(name).processes.remove(&vm_name(vm))),
        7 => world.machine(name).is_cut ^= true,
        8 => world.is_store_up ^= true,
        9 => world.member(name).drains ^= true,
        10 => {
            world.vm(vm).needs.backup = world.random.below(3) == 0;
        }
        11 => {
            let at = world.runs_on(vm);
            at.into_iter().for_each(|at| world.stop(&at, &vm_name(vm)));
        }
        12 => start(world, vm),
        13 => HOSTS.into_iter().for_each(|name| world.kill_host(name)),
        _ => {
            let at = world.runs_on(vm).unwrap_or_default();
            let newest = world.vm(vm).last_number;
            let kind = match world.random.below(5) {
                0 => TaskKind::SwitchOver { from: at },
                1 => TaskKind::MovePrimary { to: host(name) },
                2 => TaskKind::MoveBackup { to: host(name) },
                3 => TaskKind::TestFailover { from: at },
                _ => TaskKind::TestBackupLoss { number: newest },
            };
            world.ask(vm, kind);
        }
    }
}

/// What `pollux start` does.
fn start(world: &mut World, vm: &str) {
    let vm = world.vm(vm);
    if vm.wanted != DesiredState::Running {
        vm.wanted = DesiredState::Running;
        vm.start = Some(vm.take_number());
    }
}

fn heal(world: &mut World) {
    (world.is_store_up, world.trouble) = (true, 0);
    for name in HOSTS {
        world.start_host(name);
        world.machine(name).is_cut = false;
        world.machine(name).reconciler.get_or_insert(Reconciler::new(host(name)));
        world.member(name).drains = false;
    }
    for vm in VMS {
        world.vm(vm).needs.backup = true;
    }
    // Who had shut down is found to have done so first.
    world.run(Duration::from_secs(30), |_| false);
    VMS.iter().for_each(|vm| start(world, vm));
}
