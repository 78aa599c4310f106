//! Random sequences of an operator's commands on a workload and its one to three named volumes, under all faults.
//!
//! - No last intact copy is destroyed (`world::volumes`).
//! - When the faults have ended, following the hints brings the workload back, if each volume has a readable copy.
//! - A volume that no workload runs with then has two copies.
//! - Once its files are deleted, each host has the space for another volume again.

use super::*;
use world::host_space::{HOST_BYTES, INITIAL_CAPACITY};

const NAME: &str = "db";
/// How many hints an operator follows.
const MAX_HINTS: usize = 5;
/// What remains in a volume whose large files were deleted.
const SMALL_FILES_BYTES: u64 = 1 << 20;

#[test]
fn random_commands_lose_no_volume() {
    run_seeds(|seed| Simulation::new(seed).run_volume_commands(1 + seed as usize % 11 % 3));
}

/// In this seed, a start is due while the only copy of an empty volume is damaged.
#[test]
fn start_waits_for_the_repair_of_an_empty_volume() {
    Simulation::new(117).run_volume_commands(2);
}

/// In this seed, a host reads a stale listing twice, just after `rm` and `run`.
#[test]
fn stale_listing_starts_no_backup_of_a_removed_workload() {
    Simulation::new(10156).run_volume_commands(1);
}

/// In this seed, a host reads a stale listing in which the workload with this name is being removed.
#[test]
fn stale_listing_removes_no_directory_of_a_later_workload() {
    Simulation::new(820_002_880).run_volume_commands(2);
}

/// In this seed, a host goes down after it has launched a primary that cannot make its claim yet. An operator then tries to
/// remove the workload, and to import other data into its volume.
#[test]
fn volume_stays_with_a_workload_that_may_still_start() {
    Simulation::new(355_603_553).run_volume_commands(1);
}

/// In this seed, an operator recovers from an older content. The workload then releases that volume, and takes it again.
#[test]
fn abandoned_copy_does_not_block_a_later_start() {
    Simulation::new(3880).run_volume_commands(3);
}

/// Whether the workload exists, and accepts commands.
fn exists(cluster: &SimCluster) -> bool {
    cluster.has_workload_record(NAME) && cluster.workload(NAME).requested.desired != DesiredState::Deleted
}

fn stop(cluster: &mut SimCluster) {
    cluster.change(NAME, WorkloadState::request_stop);
    cluster.run_until(Duration::from_secs(3), |cluster| {
        !exists(cluster) || cluster.diagnose(NAME).state == State::Stopped
    });
}

/// Removes the neighbour of each host on which the last replica has found no space. Returns whether there was one.
fn remove_crowding_neighbours(cluster: &mut SimCluster) -> bool {
    let mut has_removed = false;
    for sim_host in cluster.hosts.values_mut() {
        let failure = sim_host.directories.get(&workload_name(NAME)).and_then(|directory| directory.failure.as_ref());
        if failure.is_some_and(|failure| failure.contains("No space left")) {
            has_removed |= std::mem::take(&mut sim_host.has_neighbour);
        }
    }
    has_removed
}

impl Simulation {
    fn run_volume_commands(mut self, volume_count: usize) {
        self.cluster.volume_count = volume_count;
        self.cluster.run_with_volumes(NAME, HOSTS[0]);
        for _ in 0..40 {
            let name = HOSTS[self.cluster.random.below(4) as usize];
            let kind = self.cluster.random.below(60);
            if self.cluster.prints_steps {
                println!("tick {}: event {kind}, {name}", self.cluster.tick);
            }
            match kind {
                0..=15 => self.inject_fault(kind, name, NAME),
                16..=20 => self.make_wrong(name, NAME),
                21..=22 if self.is_destructive => {
                    let disk = self.choose_disk(NAME);
                    self.cluster.damage_block(name, &disk);
                }
                21..=33 => self.repair(name),
                _ if !self.cluster.accepts_writes() => {}
                34..=42 if exists(&self.cluster) => self.command(kind - 34, name, NAME),
                _ => self.volume_command(name),
            }
            self.space_command(name);
            // Short pauses put the next fault between the steps of a command.
            let max_ticks = if self.cluster.random.below(2) == 0 { 15 } else { 90 };
            let ticks = self.cluster.random.below(max_ticks);
            self.cluster.run_until(TICK * ticks as u32, |_| false);
        }
        self.end_faults();
        self.cluster.guest_bytes = SMALL_FILES_BYTES;
        self.cluster.requested_capacity = None;
        if self.follow_hints() {
            self.check_space_is_free();
            self.check_copies_at_rest();
        }
    }

    fn volume_command(&mut self, name: &str) {
        let volume = self.choose_disk(NAME);
        let cluster = &mut self.cluster;
        let kind = cluster.random.below(20);
        if cluster.prints_steps {
            println!("  command {kind}, {volume}");
        }
        match kind {
            0 => cluster.remove_volume(&volume, false),
            1 | 2 if self.is_destructive => _ = cluster.replace_host(name),
            3..=6 if !exists(cluster) => cluster.import_volume(&volume, name),
            _ if !exists(cluster) => cluster.run_with_volumes(NAME, name),
            10 | 11 => cluster.leave_lost_host(NAME),
            12 if cluster.volume_count > 1 => cluster.import_volume(&volume, name),
            // `apply` takes one volume away, or adds it in the first slot, and restarts the workload if that runs.
            13..=16 if cluster.volume_count > 1 => cluster.change(NAME, |record| {
                let volumes = &mut record.requirements.volumes;
                match volumes.iter().position(|listed| *listed == volume) {
                    Some(slot) => _ = volumes.remove(slot),
                    None => volumes.insert(0, volume),
                }
                if record.requested.desired == DesiredState::Running {
                    record.request_start();
                }
            }),
            // `apply` takes all volumes away. The next start gives them back.
            3..=6 => cluster.change(NAME, |record| {
                record.request_stop();
                record.requested.is_removal_requested = false;
                record.requirements.volumes.clear();
            }),
            7..=9 => cluster.change(NAME, WorkloadState::request_start),
            _ => {
                stop(cluster);
                if exists(cluster) && cluster.accepts_writes() {
                    _ = cluster.remove_workload(NAME);
                }
            }
        }
    }

    /// Sometimes changes what the first volume, or its neighbour on the host `name`, needs.
    fn space_command(&mut self, name: &str) {
        let cluster = &mut self.cluster;
        let kind = cluster.random.below(30);
        match kind {
            0 | 1 => cluster.guest_bytes = HOST_BYTES,
            2 => cluster.guest_bytes = cluster.random.below(HOST_BYTES),
            3 | 4 => cluster.guest_bytes = SMALL_FILES_BYTES,
            5 => _ = cluster.run_neighbour(name),
            6 => cluster.host_mut(name).has_neighbour = false,
            7 if exists(cluster) && cluster.accepts_writes() => {
                let capacity_bytes = INITIAL_CAPACITY / 2 * (1 + cluster.random.below(4));
                cluster.resize_volume(NAME, capacity_bytes);
            }
            _ => return,
        }
        if cluster.prints_steps {
            println!("  space {kind}");
        }
    }

    fn check_space_is_free(&mut self) {
        let cluster = &mut self.cluster;
        cluster.run_for(6);
        for name in HOSTS {
            // An idle copy still has the files.
            let has_files = cluster.any_disk(name, NAME).is_some_and(|disk| disk.usage.used_bytes > SMALL_FILES_BYTES);
            let is_admitted = cluster.run_neighbour(name);
            assert!(is_admitted || has_files, "{name} keeps the space of deleted files: {}", cluster.describe());
        }
    }

    /// Runs the workload, and does what its status advises. Returns false if a volume has no copy left.
    fn follow_hints(&mut self) -> bool {
        let cluster = &mut self.cluster;
        cluster.run_for(15);
        if exists(cluster) {
            assert!(!cluster.diagnose(NAME).cause.contains("has just exited"), "a stop hangs: {}", cluster.describe());
        }
        for _ in 0..MAX_HINTS {
            for name in HOSTS {
                cluster.run_with_volumes(NAME, name);
            }
            assert!(exists(cluster), "the name does not become free: {}", cluster.describe());
            let volumes = cluster.volume_names(NAME);
            cluster.change(NAME, |record| {
                record.requirements.volumes.clone_from(&volumes);
                record.requirements.backups = 1;
                record.requirements.restart = RestartPolicy::Always;
                record.request_start();
            });
            cluster.run_for(1);
            if wait_until_protected(cluster, NAME, Duration::from_secs(40)) {
                return true;
            }
            // A volume that has grown may not fit beside a neighbour.
            if remove_crowding_neighbours(cluster) {
                continue;
            }
            assert!(self.is_destructive, "it needs an operator: {}", cluster.describe());
            if create_missing_volumes(cluster, NAME) {
                continue;
            }
            if volumes.iter().any(|volume| cluster.hosts_with_volume(volume).is_empty()) {
                return false;
            }
            let hint = cluster.diagnose(NAME).hint.unwrap_or_default();
            assert!(!hint.contains("volume rm"), "a hint deletes the last copy: {}", cluster.describe());
            if hint.contains("cluster recover") {
                recover_from_any_copy(cluster, NAME);
            }
        }
        panic!("the hints do not bring it back: {}", cluster.describe());
    }

    fn check_copies_at_rest(&mut self) {
        let cluster = &mut self.cluster;
        stop(cluster);
        cluster.run_for(2);
        if cluster.random.below(2) == 0 {
            assert_eq!(cluster.remove_workload(NAME), Ok(()), "{}", cluster.describe());
        }
        let has_two_copies = |cluster: &SimCluster| {
            let view = &cluster.store.view;
            view.volumes.values().all(|volume| {
                let is_damaged = view.diagnose_volume(volume).is_some_and(|problem| problem.cause.contains("damaged"));
                view.is_final(volume) && (is_damaged || view.current_holders(volume).len() >= WANTED_COPIES)
            })
        };
        assert!(
            cluster.run_until(Duration::from_secs(60), has_two_copies),
            "a copy is missing: {}",
            cluster.describe()
        );
    }
}
