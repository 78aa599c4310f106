//! Simulates clusters under random faults and operator commands, and checks the invariants of `world::checks`. After the
//! faults end, every workload becomes protected and the reconcilers become idle. Only a wrong disk or a wrong store
//! may require an operator for that.
//!
//! `POLLUX_CLUSTER_SEEDS=N` sets the number of seeds, which start at `POLLUX_CLUSTER_FIRST_SEED`.
//! `POLLUX_CLUSTER_SEED=N` repeats one seed, and prints its events and steps.

#[path = "simulation/volume_commands.rs"]
mod volume_commands;
mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::half_broken::DETECTION_TICKS;
use world::{
    Confirmation, DiskName, GenerationChange, HEARTBEAT_TICKS, HostSnapshot, HostTrouble, Role, SimCluster, Store,
    StoreLoad, TICK, host, workload_name,
};

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const WORKLOADS: [&str; 2] = ["castor", "redis"];

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn random_faults_end_in_a_protected_cluster() {
    run_seeds(|seed| match seed % 11 {
        0..=3 => Simulation::with_volumes(seed, 2 + seed as usize % 11 % 2).run(),
        _ => Simulation::with_disks(seed).run(),
    });
}

#[test]
fn random_faults_and_moves_of_a_built_in_store_end_in_a_protected_cluster() {
    run_seeds(|seed| Simulation::with_built_in_store(seed).run());
}

/// In this seed, a slow backup moves to the store's host, and its earlier host is the only other one.
#[test]
fn backup_returns_from_the_host_of_the_store_to_one_that_was_slow() {
    Simulation::with_built_in_store(7785).run();
}

/// In this seed, an operator recovers a workload two seconds after a restore. The host with the newest disk is cut off, but
/// the restored store still shows it as up.
#[test]
fn recovery_just_after_a_restore_needs_a_confirmation() {
    Simulation::with_disks(710_004_368).run();
}

/// In this seed, a primary moves to a host whose daemon is down, and the power fails while it moves back.
#[test]
fn interrupted_switchover_needs_no_operator_although_the_record_names_an_earlier_primary() {
    Simulation::with_disks(820_000_310).run();
}

fn run_seeds(run: fn(u64)) {
    let seeds = match env_number("POLLUX_CLUSTER_SEED") {
        Some(seed) => seed..=seed,
        None => {
            let first = env_number("POLLUX_CLUSTER_FIRST_SEED").unwrap_or(1);
            first..=first + env_number("POLLUX_CLUSTER_SEEDS").unwrap_or(30) - 1
        }
    };
    let fails = |seed: &u64| std::panic::catch_unwind(|| run(*seed)).is_err();
    let failed: Vec<_> = seeds.filter(fails).take(20).collect();
    assert!(failed.is_empty(), "seeds {failed:?} have failed; repeat one with POLLUX_CLUSTER_SEED");
}

/// Returns whether the workload becomes protected, or has a backup and damage that no copy can repair. The state
/// `crash-loop` outlasts the recovery by [`CRASH_FREE_RUN`]. The operator accepts a fork.
fn wait_until_protected(cluster: &mut SimCluster, name: &str, timeout: Duration) -> bool {
    let is_protected = |cluster: &SimCluster| {
        let diagnosis = cluster.diagnose(name);
        let is_damaged = diagnosis.cause.contains("no replica has an intact copy");
        diagnosis.state == State::Protected || (is_damaged && cluster.backup_host(name).is_some())
    };
    let is_forked = |cluster: &SimCluster| cluster.diagnose(name).cause.contains("its history has forked");
    let has_settled = |cluster: &SimCluster| is_protected(cluster) || is_forked(cluster);
    // Each host may show a fork.
    for _ in HOSTS {
        cluster.run_until(timeout, has_settled);
        if cluster.diagnose(name).state == State::CrashLoop {
            cluster.run_until(CRASH_FREE_RUN, has_settled);
        }
        // The only other host may have been too slow a moment ago.
        if cluster.store.view.is_leaving_store_host(cluster.workload(name)) {
            cluster.run_until(SLOW_RETRY_DELAY, has_settled);
        }
        if !is_forked(cluster) {
            break;
        }
        let history = &cluster.histories[name];
        assert!(history.restores > 0 || history.has_wrong_disks, "a fork has no cause: {}", cluster.describe());
        let primary = cluster.store.view.disk_host(cluster.workload(name)).clone();
        cluster.recover(name, &primary.0, true);
    }
    is_protected(cluster)
}

/// Creates the volumes that the store lacks, if the workload's hint advises that. Returns whether it does.
fn create_missing_volumes(cluster: &mut SimCluster, name: &str) -> bool {
    let is_advised = cluster.diagnose(name).hint.is_some_and(|hint| hint.contains("volume create"));
    if is_advised {
        for volume in cluster.volume_names(name) {
            cluster.create_volume(&volume);
        }
    }
    is_advised
}

/// Recovers the workload from its newest copy, or else from the first one that is accepted. Returns whether one was.
fn recover_from_any_copy(cluster: &mut SimCluster, name: &str) -> bool {
    let view = &cluster.store.view;
    let newest = view.newest_copy(cluster.workload(name)).map(|(host, _)| host);
    let hosts = Vec::from_iter(newest.into_iter().chain(view.recovery_candidates(cluster.workload(name))).cloned());
    hosts.iter().any(|host| cluster.recover(name, &host.0, true))
}

struct Simulation {
    cluster: SimCluster,
    saved_store: Store,
    saved_hosts: [HostSnapshot; HOSTS.len()],
    /// Whether faults may destroy disks and restore the store.
    is_destructive: bool,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let racks = if seed.is_multiple_of(3) { [Some("x"), Some("x"), Some("y"), None] } else { [None; 4] };
        let hosts: Vec<_> = HOSTS.into_iter().zip(racks).collect();
        let mut cluster = SimCluster::new(seed.wrapping_mul(0x9e37_79b9) | 1, &hosts);
        cluster.prints_steps = env_number("POLLUX_CLUSTER_SEED").is_some();
        cluster.daemons_sleep = !seed.is_multiple_of(16);
        cluster.stale_read_percent = if seed.is_multiple_of(2) { 10 } else { 0 };
        if seed.is_multiple_of(7) {
            cluster.store_hosts = HOSTS[..3].iter().map(|name| host(name)).collect();
        }
        let saved_hosts = HOSTS.map(|name| cluster.save_host(name));
        Self { saved_store: cluster.save_store(), saved_hosts, cluster, is_destructive: !seed.is_multiple_of(5) }
    }

    /// Returns a cluster whose workloads have disks of their own, as VMs do.
    fn with_disks(seed: u64) -> Self {
        let mut simulation = Self::new(seed);
        for (workload, host) in WORKLOADS.iter().zip(HOSTS) {
            simulation.cluster.create_workload(workload, host);
        }
        simulation.with_saved_state()
    }

    /// Returns a cluster whose first workload has `count` named volumes.
    fn with_volumes(seed: u64, count: usize) -> Self {
        let mut simulation = Self::new(seed);
        simulation.cluster.volume_count = count;
        simulation.cluster.run_with_volumes(WORKLOADS[0], HOSTS[0]);
        simulation.cluster.create_workload(WORKLOADS[1], HOSTS[1]);
        simulation.with_saved_state()
    }

    fn with_built_in_store(seed: u64) -> Self {
        let mut simulation = if seed % 11 <= 3 { Self::with_volumes(seed, 2) } else { Self::with_disks(seed) };
        simulation.cluster.move_store(HOSTS[seed as usize % HOSTS.len()]);
        simulation
    }

    fn with_saved_state(mut self) -> Self {
        self.cluster.workload_mut(WORKLOADS[1]).requirements.has_published_ports = true;
        self.saved_store = self.cluster.save_store();
        self.saved_hosts = HOSTS.map(|name| self.cluster.save_host(name));
        self
    }

    /// Returns one of the disks of `workload`.
    fn choose_disk(&mut self, workload: &str) -> DiskName {
        let mut disks = self.cluster.volume_names(workload);
        disks.retain(|disk| self.cluster.histories.contains_key(disk));
        let slot = if disks.len() > 1 { self.cluster.random.below(disks.len() as u64) } else { 0 };
        disks.swap_remove(slot as usize)
    }

    fn run(mut self) {
        for _ in 0..40 {
            let name = HOSTS[self.cluster.random.below(4) as usize];
            let workload = WORKLOADS[self.cluster.random.below(2) as usize];
            let kind = self.cluster.random.below(44);
            self.cluster.steps.clear();
            if env_number("POLLUX_CLUSTER_SEED").is_some() {
                for event in self.cluster.events.drain(..) {
                    println!("  {}", event.text);
                }
                println!("tick {}: event {kind}, {name}, {workload}", self.cluster.tick);
            }
            match kind {
                0..=6 => self.repair(name),
                7..=22 => self.inject_fault(kind - 7, name, workload),
                23..=31 if self.cluster.accepts_writes() => self.command(kind - 23, name, workload),
                32 => self.repair(name),
                33..=38 => self.make_wrong(name, workload),
                39.. => self.break_partly(name),
                _ => {}
            }
            self.operate_store(name);
            let idle_ticks = self.cluster.random.below(80);
            self.cluster.run_until(TICK * idle_ticks as u32, |_| false);
            if idle_ticks > HEARTBEAT_TICKS + 10 {
                self.cluster.assert_diagnoses();
            }
        }
        self.converge();
    }

    /// Sometimes moves a built-in store to the host `name`, or forces it there after its host has failed.
    fn operate_store(&mut self, name: &str) {
        let cluster = &mut self.cluster;
        let Some(store_host) = cluster.built_in_store.as_ref().map(|store| store.host.0.clone()) else { return };
        let kind = cluster.random.below(20);
        match kind {
            0 | 1 => cluster.move_store(name),
            2 => cluster.kill_host(&store_host),
            3 => cluster.host_mut(&store_host).is_partitioned = true,
            _ => {}
        }
        if !(2..8).contains(&kind) || !self.is_destructive {
            return;
        }
        let waited_ticks = cluster.random.below(60);
        cluster.run_until(TICK * waited_ticks as u32, |_| false);
        let confirmation = if cluster.random.below(8) == 0 { Confirmation::False } else { Confirmation::True };
        if cluster.force_store(name, confirmation) && cluster.prints_steps {
            println!("  tick {}: the store is forced from {store_host} to {name}: {confirmation:?}", cluster.tick);
        }
    }

    fn repair(&mut self, name: &str) {
        self.cluster.start_host(name);
        let sim_host = self.cluster.host_mut(name);
        sim_host.is_partitioned = false;
        sim_host.is_network_down = false;
        sim_host.is_disk_full = false;
        sim_host.has_bad_credentials = false;
        self.cluster.set_trouble(name, None);
        self.cluster.is_store_up = true;
        self.cluster.is_store_full = false;
    }

    /// Gives a host a fault with which it stays up. Half of them are left alone until the probes must have found them.
    fn break_partly(&mut self, name: &str) {
        let cluster = &mut self.cluster;
        let trouble = HostTrouble::ALL[cluster.random.below(HostTrouble::ALL.len() as u64) as usize];
        if cluster.prints_steps {
            println!("  {trouble:?}");
        }
        cluster.set_trouble(name, Some(trouble));
        if cluster.random.below(2) == 0 {
            cluster.run_until(TICK * DETECTION_TICKS as u32, |_| false);
            cluster.assert_diagnoses();
        }
    }

    fn inject_fault(&mut self, kind: u64, name: &str, workload: &str) {
        let cluster = &mut self.cluster;
        let workload = workload_name(workload);
        let primary = cluster.primary_host(&workload.0);
        match kind {
            0 => cluster.kill_host(name),
            1 if name < "c" => cluster.drain_and_shut_down_host(name),
            1 => cluster.shut_down_host(name),
            2 => cluster.host_mut(name).reconciler = None,
            3 if name == "d" => cluster.interrupts_takeover = true,
            3 => cluster.kill_process(&host(name), &workload),
            4 => cluster.host_mut(name).is_partitioned = true,
            5 => cluster.host_mut(name).is_network_down = true,
            6 => cluster.host_mut(name).is_disk_full = true,
            7 if name < "c" => cluster.is_store_up = false,
            7 => cluster.is_store_full = true,
            8 => {
                if let Some(primary) = &primary {
                    cluster.exit_guest(primary, &workload, u8::from(name > "a"), ExitReason::Guest);
                }
            }
            9 => {
                if let Some(primary) = &primary {
                    cluster.process_mut(primary, &workload).is_unhealthy = true;
                }
            }
            10 => {
                for host in HOSTS {
                    if name < "c" { cluster.kill_host(host) } else { cluster.shut_down_host(host) }
                }
                self.start_some_hosts();
            }
            11 => self.saved_store = cluster.save_store(),
            _ if !self.is_destructive => cluster.kill_host(primary.as_ref().map_or(name, |primary| &primary.0)),
            12 if cluster.random.below(2) == 0 => cluster.lose_disk(name),
            13 => {
                for host in HOSTS {
                    cluster.kill_host(host);
                }
                cluster.restore_store(&self.saved_store);
                self.start_some_hosts();
            }
            14 => cluster.restore_store(&self.saved_store),
            _ => {
                if let Some(primary) = &primary {
                    cluster.kill_host(&primary.0);
                }
            }
        }
    }

    /// Injects a fault after which a disk, the store or a host's credentials are wrong instead of missing.
    fn make_wrong(&mut self, name: &str, workload: &str) {
        let disk = &self.choose_disk(workload);
        let cluster = &mut self.cluster;
        let index = HOSTS.iter().position(|host| *host == name).expect("find the host");
        let primary = cluster.primary_host(workload).unwrap_or(host(name));
        let kind = cluster.random.below(10);
        if env_number("POLLUX_CLUSTER_SEED").is_some() {
            println!("  wrong {kind}, {disk}");
        }
        match kind {
            0 => cluster.host_mut(name).has_bad_credentials = true,
            1 if cluster.tick.is_multiple_of(2) => {
                let change = GenerationChange::ALL[cluster.random.below(3) as usize];
                let written = cluster.random.below(u64::MAX);
                if cluster.prints_steps {
                    println!("  {change:?}, {written:b}");
                }
                cluster.interrupt_labeling(workload, change, written);
                self.start_some_hosts();
            }
            1 => {
                cluster.interrupt_commit(disk, name);
                self.start_some_hosts();
            }
            2 => self.saved_hosts = HOSTS.map(|name| cluster.save_host(name)),
            _ if !self.is_destructive => {}
            3 => cluster.damage_block(name, disk),
            4 => cluster.replace_with_empty_store(),
            5 => cluster.clone_disk(&primary.0, name, disk),
            _ => {
                // The primary's disk matters most, and only if no backup takes over.
                let is_total = cluster.random.below(2) == 0;
                if is_total {
                    for host in HOSTS {
                        cluster.kill_host(host);
                    }
                }
                let writes = 1 << cluster.random.below(8);
                match kind {
                    6 if cluster.volume_count > 1 && writes < 8 => cluster.lose_image(name, disk),
                    6 => cluster.damage_metadata(name, disk),
                    7 => cluster.lose_writes(if is_total { &primary.0 } else { name }, disk, writes),
                    _ => cluster.restore_host(name, &self.saved_hosts[index]),
                }
                self.start_some_hosts();
            }
        }
    }

    fn start_some_hosts(&mut self) {
        self.cluster.run_until(5 * TICK, |_| false);
        for name in HOSTS {
            if self.cluster.random.below(4) > 0 {
                self.cluster.start_host(name);
            }
        }
    }

    fn command(&mut self, kind: u64, name: &str, workload: &str) {
        let cluster = &mut self.cluster;
        let primary = cluster.primary_host(workload).unwrap_or_default();
        let choice = cluster.random.below(60);
        match kind {
            0 => cluster.member_mut(name).draining ^= true,
            1 => cluster.change(workload, |record| record.requirements.backups = choice as usize % 3),
            2 => {
                let policies = [RestartPolicy::No, RestartPolicy::OnFailure, RestartPolicy::Always];
                cluster.change(workload, |record| record.requirements.restart = policies[choice as usize % 3]);
            }
            3 => cluster.change(workload, WorkloadState::request_stop),
            4 | 5 => cluster.change(workload, WorkloadState::request_start),
            6 => _ = cluster.recover(workload, name, choice.is_multiple_of(2)),
            _ => {
                let kind = match choice % 5 {
                    0 => TaskKind::SwitchOver { from: primary },
                    1 => TaskKind::MovePrimary { to: host(name) },
                    2 => TaskKind::MoveBackup { to: host(name) },
                    3 => TaskKind::TestFailover { from: primary },
                    _ => TaskKind::TestBackupLoss { number: cluster.workload(workload).last_number },
                };
                cluster.add_task(workload, kind);
            }
        }
    }

    fn end_faults(&mut self) {
        self.cluster.stale_read_percent = 0;
        self.cluster.interrupts_takeover = false;
        // A host that still drains shuts down later, and must then be started again.
        let is_leaving = |cluster: &SimCluster| cluster.hosts.values().any(|host| host.leaving_since.is_some());
        loop {
            let was_leaving = is_leaving(&self.cluster);
            for name in HOSTS {
                self.repair(name);
            }
            self.cluster.run_for(2);
            if !was_leaving {
                break;
            }
        }
        for name in HOSTS {
            self.repair(name);
        }
        self.cluster.run_for(2);
        for name in HOSTS {
            self.cluster.member_mut(name).draining = false;
        }
    }

    /// Ends all faults, and checks that the cluster recovers.
    fn converge(mut self) {
        self.end_faults();
        let cluster = &mut self.cluster;
        for name in WORKLOADS {
            cluster.change(name, |record| {
                record.requirements.backups = 1;
                record.requirements.restart = RestartPolicy::Always;
            });
            cluster.run_for(8);
            if cluster.workload(name).requested.desired != DesiredState::Running {
                cluster.change(name, WorkloadState::request_start);
            }
            if wait_until_protected(cluster, name, Duration::from_secs(80)) {
                continue;
            }
            assert!(self.is_destructive, "{name} needs an operator: {}", cluster.describe());
            // Follow the hints: restart it, and otherwise continue from the newest copy.
            cluster.change(name, WorkloadState::request_start);
            let mut has_started = wait_until_protected(cluster, name, Duration::from_secs(40));
            if create_missing_volumes(cluster, name) {
                has_started = wait_until_protected(cluster, name, Duration::from_secs(80));
            }
            // A pending `test-failover` kills the primary as soon as the workload is protected.
            has_started |= cluster.primary_host(name).is_some();
            if !recover_from_any_copy(cluster, name) && !has_started {
                let is_complete = |disk: &DiskName| !cluster.hosts_with_volume(disk).is_empty();
                let has_copy = cluster.store.view.newest_copy(cluster.workload(name)).is_some()
                    || cluster.volume_names(name).iter().all(is_complete);
                assert!(!has_copy, "{name} cannot be recovered: {}", cluster.describe());
                return;
            }
            let mut has_recovered = wait_until_protected(cluster, name, Duration::from_secs(80));
            // The recovery may be what shows that no host has one of the volumes.
            if !has_recovered && create_missing_volumes(cluster, name) {
                has_recovered = wait_until_protected(cluster, name, Duration::from_secs(80));
            }
            assert!(has_recovered, "{name} does not recover: {}", cluster.describe());
        }
        let has_no_crashes =
            |cluster: &SimCluster| cluster.store.view.workloads.values().all(|workload| workload.crashes == 0);
        assert!(cluster.run_until(Duration::from_secs(80), has_no_crashes), "a crash counts: {}", cluster.describe());
        // Let tasks finish, and failed attempts expire.
        cluster.run_for(25);
        cluster.steps.clear();
        cluster.run_for(10);
        assert_eq!(cluster.steps, [], "the reconcilers do not become idle: {}", cluster.describe());
        cluster.assert_diagnoses();
        for name in WORKLOADS {
            cluster.assert_separate_racks(name);
        }
    }
}

/// Prints the store's load and the time to protect all workloads again, after the loss of one host.
#[test]
#[ignore = "needs a release build"]
fn soak_large_cluster_is_protected_again() {
    let names: Vec<_> = (0..100).map(|host| format!("host{host}")).collect();
    let mut cluster = SimCluster::new(1, &names.iter().map(|name| (name.as_str(), None)).collect::<Vec<_>>());
    // A daemon of such a cluster reads the store twice a second at most.
    cluster.daemon_period = 5;
    for workload in 0..5000 {
        cluster.create_workload(&format!("workload{workload}"), &names[workload % 100]);
    }
    let is_protected = |cluster: &SimCluster| {
        let primaries = cluster.hosts.values().flat_map(|host| host.processes.values());
        primaries.filter(|process| process.role == Role::Primary && !process.backups.is_empty()).count() == 5000
    };
    assert!(cluster.run_until(Duration::from_secs(600), is_protected));
    cluster.run_for(15);
    cluster.load = Some(StoreLoad::default());
    cluster.run_for(10);
    assert_eq!(cluster.load.map(|load| load.writes), Some(0), "an idle cluster writes nothing");
    let replicas = cluster.hosts[&host("host7")].processes.len();
    let lost_at = cluster.tick;
    cluster.kill_host("host7");
    cluster.run_for(1);
    assert!(cluster.run_until(Duration::from_secs(600), is_protected));
    let seconds = (TICK * (cluster.tick - lost_at) as u32).as_secs_f64();
    let load = cluster.load.expect("set above");
    let StoreLoad { writes, written_bytes, readings, .. } = load;
    println!(
        "{}",
        serde_json::json!({ "lost_replicas": replicas, "seconds": seconds, "writes": writes, "written_bytes": written_bytes, "readings": readings })
    );
}
