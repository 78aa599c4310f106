//! The invariants of the simulation:
//!
//! - At most one primary serves a workload, unless the store went back during a failover, or an operator has
//!   confirmed that a host is off which was not.
//! - On each disk, an acknowledged write that any copy still holds is never destroyed, unless an operator deletes the workload.
//! - Acknowledged data is not rolled back without an operator while a copy that has it can be seen.
//! - A workload that is called protected serves, and survives the loss of any one host: clients are served again
//!   within a second. That holds once no fault is younger than 15 s.
//! - No planned move leaves a workload with fewer backups than it needs, while a host is eligible for one.

use super::*;

/// The content of a disk or a log: the last write, which implies all earlier ones on its branch of the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Data {
    branch: usize,
    pub writes: u64,
}

/// A sequence of writes.
#[derive(Clone, Copy, Debug, Default)]
struct Branch {
    /// The data from which it has started.
    base: Data,
    last_write: u64,
    /// Whether its one write was interrupted, so that no client has seen it yet.
    is_unacknowledged: bool,
}

/// All writes to one disk. A start from older data begins a new branch.
#[derive(Clone, Debug)]
pub struct History {
    branches: Vec<Branch>,
    /// The writes that stand for imports.
    imports: Vec<Data>,
    /// The last write that a client has seen.
    pub acknowledged: Data,
    /// Whether an operator has confirmed the removal of all copies.
    pub is_deletion_confirmed: bool,
    /// How often the store was restored.
    pub restores: u32,
    /// Whether a disk was restored, has lost writes or was damaged.
    pub has_wrong_disks: bool,
    /// Whether the store was restored while a host could not report a later run, and may have granted a generation twice.
    pub may_be_split: bool,
    /// Whether the store was forced away from hosts that had run the workload without the others.
    pub may_lose_writes: bool,
    pub cold_starts: u32,
}

impl Default for History {
    fn default() -> Self {
        Self {
            branches: vec![Default::default()],
            imports: Vec::new(),
            acknowledged: Default::default(),
            is_deletion_confirmed: Default::default(),
            restores: Default::default(),
            has_wrong_disks: false,
            may_be_split: false,
            may_lose_writes: false,
            cold_starts: Default::default(),
        }
    }
}

impl History {
    /// Returns `data` with one more acknowledged write.
    pub(super) fn append(&mut self, data: Data) -> Data {
        let is_newest = self.contains(data, self.acknowledged);
        assert!(is_newest || self.may_be_split || self.may_lose_writes, "a primary serves without acknowledged writes");
        let mut branch = data.branch;
        if self.branches[branch].last_write != data.writes || self.branches[branch].is_unacknowledged {
            branch = self.branches.len();
            self.branches.push(Branch { base: data, last_write: data.writes, is_unacknowledged: false });
        }
        self.branches[branch].last_write += 1;
        self.acknowledged = Data { branch, writes: data.writes + 1 };
        self.acknowledged
    }

    /// Like [`Self::append`], for an import that replaces `data`.
    pub(super) fn append_import(&mut self, data: Data) -> Data {
        let imported = self.append(data);
        self.imports.push(imported);
        imported
    }

    /// Returns `data` with one more write that no client has seen.
    pub(super) fn append_unacknowledged(&mut self, data: Data) -> Data {
        self.branches.push(Branch { base: data, last_write: data.writes + 1, is_unacknowledged: true });
        Data { branch: self.branches.len() - 1, writes: data.writes + 1 }
    }

    pub(super) fn acknowledged_part(&self, mut data: Data) -> Data {
        while self.branches[data.branch].is_unacknowledged {
            data = self.branches[data.branch].base;
        }
        data
    }

    /// Returns `data` as it was this many `writes` ago, or at its last import. That has created a new image, which
    /// never had the earlier data.
    pub(super) fn rewind(&self, mut data: Data, writes: u64) -> Data {
        let last_import = self.imports.iter().rfind(|import| self.contains(data, **import));
        let writes = data.writes.saturating_sub(writes).max(last_import.map_or(0, |import| import.writes));
        while data.branch > 0 && self.branches[data.branch].base.writes >= writes {
            data = self.branches[data.branch].base;
        }
        Data { writes, ..data }
    }

    pub fn contains(&self, mut data: Data, part: Data) -> bool {
        while data.branch > part.branch {
            data = self.branches[data.branch].base;
        }
        data.branch == part.branch && data.writes >= part.writes
    }

    pub(super) fn accept_loss(&mut self, remaining: Data) {
        self.acknowledged = self.acknowledged_part(remaining);
    }
}

impl SimCluster {
    pub(super) fn assert_one_primary(&self) {
        let mut running = BTreeSet::new();
        for sim_host in self.hosts.values() {
            for (workload, process) in sim_host.processes.iter().filter(|(_, process)| process.role == Role::Primary) {
                // A primary with a backup releases no output without it, and notices its loss in the next tick.
                // One that waits for its first backup executes nothing, so a recovery may replace it.
                let is_only_one = !process.backups.is_empty() || process.awaits_backup || running.insert(workload);
                assert!(is_only_one || self.histories[&workload.0].may_be_split, "{workload} runs twice");
            }
        }
    }

    /// Checks that the replicas of `workload` are in different racks. They are not while one replaces another.
    pub fn assert_separate_racks(&self, workload: &str) {
        let mut hosts = self.backup_hosts(workload);
        hosts.extend(self.primary_host(workload));
        let racks = Vec::from_iter(hosts.iter().filter_map(|host| self.store.view.hosts.get(host)?.rack.as_ref()));
        assert_eq!(BTreeSet::from_iter(&racks).len(), racks.len(), "{workload} has two replicas in one rack");
    }

    /// Checks that `step`, which `host` has derived from `record`, releases no backup that the workload needs.
    pub(super) fn assert_keeps_backups(&self, host: &HostName, record: &WorkloadState, step: &Step) {
        let backups = self.process(host, &record.name).map_or(0, |process| process.backups.len());
        let remaining = match step {
            Step::RemoveBackup(_) => backups.saturating_sub(1),
            Step::Unprotect => 0,
            _ => return,
        };
        assert!(remaining >= record.requirements.backups, "{step:?} reduces the protection: {}", self.describe());
    }

    /// Checks that `host`, which is about to stop its replicas, has none that a workload needs and that could move.
    pub(super) fn assert_shutdown_keeps_backups(&self, host: &HostName) {
        let view = &self.store.view;
        for workload in view.workloads.values().filter(|workload| workload.requested.desired == DesiredState::Running) {
            let Some(primary_host) = &self.primary_host(&workload.name.0) else { continue };
            let backups = self.backup_hosts(&workload.name.0);
            let is_needed =
                (primary_host == host || backups.contains(host)) && backups.len() <= workload.requirements.backups;
            // The host cannot know of a failure that no report shows yet.
            let is_reported = view.primary_host(&workload.name) == Some(primary_host)
                && view.replica(host, &workload.name).is_some_and(|replica| replica.state.may_become_primary())
                && view.backup_hosts(workload).iter().all(|backup| backups.contains(backup));
            let can_move = !view.reports.get(primary_host).is_some_and(|report| report.is_shutting_down)
                && view.replica(primary_host, &workload.name).is_some_and(|replica| !replica.lacks_claim());
            let is_eligible = choose_host(view, workload, Replicas { primary_host, replaced: None }).is_ok();
            assert!(
                !(is_needed && is_reported && can_move && is_eligible),
                "the shutdown of {host} reduces the protection of {}: {}",
                workload.name,
                self.describe()
            );
        }
    }

    /// Checks that the image of `disk` on `host` has no acknowledged write that `replacement` lacks.
    pub(super) fn assert_may_overwrite(&self, host: &HostName, disk: &str, replacement: Data) {
        let history = &self.histories[disk];
        let image = self.disk(&host.0, disk).filter(|image| !image.copy.is_damaged);
        let is_redundant =
            image.is_none_or(|image| history.contains(replacement, history.acknowledged_part(image.data)));
        assert!(is_redundant || history.is_deletion_confirmed, "{host} destroys data of {disk}: {}", self.describe());
    }

    /// Checks that the image of `disk` on `host` has each acknowledged write that the cluster could find.
    pub(super) fn assert_may_start(&mut self, host: &HostName, disk: &str) {
        let data = self.disk_mut(host, disk).data;
        let history = &self.histories[disk];
        let is_newest = history.contains(data, history.acknowledged);
        let is_better = |name: &HostName| {
            let image = self.any_disk(&name.0, disk).filter(|image| !image.copy.is_damaged);
            image.is_some_and(|image| history.contains(image.data, history.acknowledged))
        };
        let is_traceless = match history.has_wrong_disks || history.may_be_split || history.may_lose_writes {
            // A start after a clean stop waits for no other host, so it can compare only the copies that were reported.
            true => !self.hosts.keys().any(|name| is_better(name) && self.has_reported_disk(name, disk)),
            // If a fault has destroyed the newest disk and a restore has erased its claim, no trace of it is left.
            false => history.restores > 0 && !self.hosts.keys().any(is_better),
        };
        assert!(is_newest || is_traceless, "{host} starts from an old copy of {disk}: {}", self.describe());
        let history = self.history_mut(disk);
        history.accept_loss(data);
        history.cold_starts += 1;
    }

    /// Returns whether the store shows that the image of `disk` on `host` is on the newest branch, and what it has.
    fn has_reported_disk(&self, host: &HostName, disk: &str) -> bool {
        let view = &self.store.view;
        let workload = &view.workloads[&workload_of(disk)];
        let reported = view.replica(host, &workload.name).and_then(|replica| replica.copy.as_ref());
        let Some((image, reported)) = self.disk(&host.0, disk).zip(reported) else { return false };
        let last = self.disk(&view.disk_host(workload).0, disk);
        reported.versions.contains(&image.version(true))
            && image.copy.generation > workload.recovered_generation
            && last.is_some_and(|last| last.lineage.branch == image.lineage.branch)
    }

    /// Checks each diagnosis. Call it only if no fault is younger than a heartbeat, since detection takes that long.
    pub fn assert_diagnoses(&self) {
        // A task or a drain may be about to change the replicas, and the reports follow a moment later.
        let mut settled = self.clone();
        settled.steps.clear();
        settled.events.clear();
        settled.update_reports(&self.hosts.keys().cloned().collect::<Vec<_>>());
        for workload in self.store.view.workloads.values() {
            let diagnosis = self.store.view.diagnose(workload);
            let needs_hint = matches!(diagnosis.state, State::Down | State::Blocked);
            assert!(!diagnosis.cause.is_empty() && (diagnosis.hint.is_some() || !needs_hint), "{diagnosis:?}");
            if settled.store.view.diagnose(workload).state == State::Protected && !self.has_young_trouble() {
                for lost in self.hosts.keys() {
                    settled.assert_survives(&workload.name, lost);
                }
            }
        }
    }

    /// Checks that `workload` keeps serving without any daemon if `lost` loses power.
    fn assert_survives(&self, workload: &WorkloadName, lost: &HostName) {
        let mut cluster = self.clone();
        cluster.interrupts_takeover = false;
        // The end of another host's drain would be a second failure.
        for sim_host in cluster.hosts.values_mut() {
            if sim_host.leaving_since.take().is_some() && sim_host.processes.is_empty() {
                sim_host.is_shutting_down = false;
            }
        }
        cluster.kill_host(&lost.0);
        for _ in 0..8 {
            cluster.step_processes();
        }
        let before = cluster.acknowledged(&workload.0);
        cluster.step_processes();
        let is_gateway = |name: &HostName| cluster.hosts[name].is_up && !cluster.store.view.hosts[name].draining;
        let needs_gateway = self.store.view.workloads[workload].requirements.has_published_ports;
        let is_reachable = !needs_gateway || cluster.store.view.hosts.keys().any(is_gateway);
        let is_serving = is_reachable && cluster.acknowledged(&workload.0) != before;
        assert!(is_serving, "{workload} is called protected, but does not survive {lost}: {}", self.describe());
    }
}
