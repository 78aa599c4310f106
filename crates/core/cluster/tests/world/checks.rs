//! The invariants of the simulation:
//!
//! - At most one primary serves a workload, and its replicas share no host and no rack.
//! - Acknowledged data is neither destroyed nor rolled back, unless an operator has confirmed that.
//! - A workload that is called protected serves, and survives the loss of any one host.

use super::*;

/// The content of a disk or a log: the last write, which implies all earlier ones on its branch of the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Data {
    branch: usize,
    writes: u64,
}

/// All writes of a workload. A start from older data begins a new branch.
#[derive(Clone, Debug)]
pub struct History {
    /// The data from which each branch has started, and its last write.
    branches: Vec<(Data, u64)>,
    /// The last write that a client has seen.
    pub acknowledged: Data,
    /// Whether an operator has confirmed the removal of all copies.
    pub is_deletion_confirmed: bool,
    /// How often the store was restored.
    pub restores: u32,
    pub cold_starts: u32,
}

impl Default for History {
    fn default() -> Self {
        Self {
            branches: vec![Default::default()],
            acknowledged: Default::default(),
            is_deletion_confirmed: Default::default(),
            restores: Default::default(),
            cold_starts: Default::default(),
        }
    }
}

impl History {
    /// Returns `data` with one more acknowledged write.
    pub(super) fn append(&mut self, data: Data) -> Data {
        assert!(self.contains(data, self.acknowledged), "a primary serves without acknowledged writes");
        let mut branch = data.branch;
        if self.branches[branch].1 != data.writes {
            branch = self.branches.len();
            self.branches.push((data, data.writes));
        }
        self.branches[branch].1 += 1;
        self.acknowledged = Data { branch, writes: data.writes + 1 };
        self.acknowledged
    }

    pub fn contains(&self, mut data: Data, part: Data) -> bool {
        while data.branch > part.branch {
            data = self.branches[data.branch].0;
        }
        data.branch == part.branch && data.writes >= part.writes
    }

    pub(super) fn accept_loss(&mut self, remaining: Data) {
        self.acknowledged = remaining;
    }
}

impl SimCluster {
    pub(super) fn assert_one_primary(&self) {
        let mut running = BTreeSet::new();
        for (name, sim_host) in &self.hosts {
            for (workload, process) in sim_host.processes.iter().filter(|(_, process)| process.role == Role::Primary) {
                // A primary with a backup releases no output without it, and notices its loss in the next tick.
                assert!(!process.backups.is_empty() || running.insert(workload), "{workload} runs twice");
                let racks = process
                    .backups
                    .iter()
                    .chain([name])
                    .filter_map(|host| self.store.view.hosts.get(host)?.rack.as_ref());
                let racks: Vec<_> = racks.collect();
                assert_eq!(
                    racks.iter().collect::<BTreeSet<_>>().len(),
                    racks.len(),
                    "{workload} has two replicas in one rack"
                );
            }
        }
    }

    /// Checks that the disk on `host` has no write that `replacement` lacks.
    pub(super) fn assert_may_overwrite(&self, host: &HostName, workload: &WorkloadName, replacement: Data) {
        let history = &self.histories[workload];
        let disk = self.hosts[host].directories[workload].disk;
        let is_redundant = disk.is_none_or(|(_, data)| history.contains(replacement, data));
        assert!(
            is_redundant || history.is_deletion_confirmed,
            "{host} destroys data of {workload}: {}",
            self.describe()
        );
    }

    pub(super) fn assert_may_start(&mut self, host: &HostName, workload: &WorkloadName, data: Data) {
        let history = &self.histories[workload];
        let is_newest = history.contains(data, history.acknowledged);
        let disks = self.hosts.values().filter_map(|sim_host| sim_host.directories.get(workload)?.disk);
        // If a fault has destroyed the newest disk and a restore has erased its claim, no trace of it is left.
        let is_traceless =
            history.restores > 0 && !disks.into_iter().any(|(_, other)| history.contains(other, history.acknowledged));
        assert!(is_newest || is_traceless, "{workload} starts on {host} from an old disk: {}", self.describe());
        let history = self.histories.get_mut(workload).expect("find the history");
        history.acknowledged = data;
        history.cold_starts += 1;
    }

    /// Checks each diagnosis. Call it only if no fault is younger than a heartbeat, since detection takes that long.
    pub fn assert_diagnoses(&self) {
        for workload in self.store.view.workloads.values() {
            let diagnosis = self.store.view.diagnose(workload);
            let needs_hint = matches!(diagnosis.state, State::Down | State::Blocked);
            assert!(!diagnosis.cause.is_empty() && (diagnosis.hint.is_some() || !needs_hint), "{diagnosis:?}");
            // A task or a drain may be about to change the replicas, and the reports follow a moment later.
            let mut settled = self.clone();
            settled.update_reports(&self.hosts.keys().cloned().collect::<Vec<_>>());
            if settled.store.view.diagnose(workload).state == State::Protected {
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
        cluster.kill_host(&lost.0);
        for _ in 0..8 {
            cluster.step_processes();
        }
        let before = cluster.histories[workload].acknowledged;
        cluster.step_processes();
        let is_serving = cluster.histories[workload].acknowledged != before;
        assert!(is_serving, "{workload} is called protected, but does not survive {lost}: {}", self.describe());
    }
}
