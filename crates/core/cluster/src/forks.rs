//! Decides between two histories of one workload, as a restored store can leave them.
//!
//! If one history contains the other, the replica with the shorter one is killed before it can serve. Otherwise they have
//! *forked*: the primary that holds the claim continues, and the other copy is set aside.
//!
//! Invariant: a workload with a known fork is not `protected` until an operator has accepted the loss. The hosts' reports
//! show a fork until its copy is set aside, and the workload's record has it before that.

use crate::desired::{HostName, WorkloadState};
use crate::diagnosis::Problem;
use crate::lineage::{BranchId, Containment, DiskVersion};
use crate::reconciler::{Reconciler, Step, update_step};
use crate::report::{ReplicaFault, ReplicaReport, ReplicaState};
use crate::view::ClusterView;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;
use serde::{Deserialize, Serialize};

/// A host's copy with writes that the workload has continued without.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fork {
    /// The branch of the copy's first disk.
    pub branch: BranchId,
    pub generation: Generation,
    /// Whether an operator has accepted that.
    pub is_accepted: bool,
}

impl Fork {
    fn new(version: &DiskVersion) -> Self {
        Self { branch: version.lineage.branch, generation: version.generation, is_accepted: false }
    }

    /// Describes the loss for an operator. `host` has the copy.
    fn describe(&self, host: &HostName) -> String {
        format!("a copy of generation {} on {host} has writes that the running workload lacks", self.generation)
    }
}

impl WorkloadState {
    fn has_fork(&self, host: &HostName, fork: &Fork) -> bool {
        self.forks.get(host).is_some_and(|known| known.branch == fork.branch && known.generation == fork.generation)
    }

    /// Records that an operator has accepted `forks`, the result of [`ClusterView::open_forks`].
    pub fn accept_forks(&mut self, forks: &BTreeMap<HostName, Fork>) {
        for (host, fork) in forks {
            self.forks.insert(host.clone(), Fork { is_accepted: true, ..*fork });
        }
    }
}

impl ReplicaReport {
    /// Returns whether `other` is in a later generation, and is proved to have every write of this replica.
    pub(crate) fn is_succeeded_by(&self, other: &Self, workload: &WorkloadState) -> bool {
        if other.generation() <= self.generation() {
            return false;
        }
        // Without a lineage, only a replica that waits for the store is known to have released nothing.
        if !workload.requirements.has_data {
            return matches!(self.state, ReplicaState::TakingOver { .. });
        }
        let (Some(own), Some(other)) = (&self.copy, &other.copy) else { return false };
        // A new primary reports its role and its labels separately.
        let is_label_current = own.generation == self.generation();
        is_label_current && own.containment_in(other) == Containment::Contained
    }
}

impl ClusterView {
    /// Returns whether `replica` was replaced by a primary whose claim the store has lost. The store would let `replica`
    /// win that generation again.
    pub(crate) fn has_forgotten_successor(&self, workload: &WorkloadState, replica: &ReplicaReport) -> bool {
        if !matches!(replica.state, ReplicaState::TakingOver { .. } | ReplicaState::Primary { .. }) {
            return false;
        }
        self.last_reports(&workload.name).any(|(host, other)| {
            // Without data, a workload restarts in a low generation, whatever a failed host has last reported.
            let is_report_valid = workload.requirements.has_data || self.is_alive(host);
            is_report_valid
                && matches!(other.state, ReplicaState::Primary { .. })
                && other.faults.contains(&ReplicaFault::ClaimMissing)
                && replica.is_succeeded_by(other, workload)
        })
    }

    /// Returns the fork that the last report of `host` shows, unless the record has it, or a recovery has abandoned it.
    pub(crate) fn unrecorded_fork(&self, workload: &WorkloadState, host: &HostName) -> Option<Fork> {
        let current = self.primary(&workload.name)?.replica.copy.as_ref()?;
        let copy = self.last_copy(host, workload)?;
        if copy.generation <= workload.recovered_generation || copy.containment_in(current) != Containment::Forked {
            return None;
        }
        // The primary's report may be older than a takeover.
        if current.containment_in(copy) != Containment::Forked && current.generation < copy.generation {
            return None;
        }
        let fork = Fork::new(copy.versions.first()?);
        (!workload.has_fork(host, &fork)).then_some(fork)
    }

    /// Returns the forks that no operator has accepted, by the host that has the other copy.
    #[must_use]
    pub fn open_forks(&self, workload: &WorkloadState) -> BTreeMap<HostName, Fork> {
        let mut forks = workload.forks.clone();
        forks.retain(|_, fork| !fork.is_accepted);
        for (host, _) in self.last_reports(&workload.name) {
            if let Some(fork) = self.unrecorded_fork(workload, host) {
                forks.insert(host.clone(), fork);
            }
        }
        forks
    }

    /// Returns what an operator accepts by letting the primary on `host` continue. Empty without such a primary or a fork.
    #[must_use]
    pub fn fork_losses(&self, workload: &WorkloadState, host: &HostName) -> Vec<String> {
        if self.primary_host(&workload.name) != Some(host) {
            return Vec::new();
        }
        self.open_forks(workload).iter().map(|(other, fork)| fork.describe(other)).collect()
    }

    /// Explains an open fork of `workload`, whose primary is on `host`.
    pub(crate) fn fork_problem(&self, workload: &WorkloadState, host: &HostName) -> Option<Problem> {
        let loss = self.fork_losses(workload, host).pop()?;
        let name = &workload.name;
        Some(Problem {
            cause: format!("its history has forked: {loss}"),
            hint: format!(
                "`pollux cluster recover {name}` lists the copies; with `--from {host}`, it accepts the loss of those \
                 writes, and keeps their copy"
            ),
        })
    }
}

impl Reconciler {
    /// Returns a fork that this host's detached volumes show after a restore, unless the record of `workload` has one.
    pub(crate) fn unrecorded_volume_fork(&self, view: &ClusterView, workload: &WorkloadState) -> Option<Fork> {
        // Otherwise an operator has chosen the older content.
        view.reports.get(&self.local_host)?.restore_found_ms?;
        for attachment in &workload.attached {
            let Some(volume) = view.volumes.get(&attachment.name) else { continue };
            let Some(local) = self.volumes.get(&volume.key()) else { continue };
            if !local.is_released(view) {
                continue;
            }
            let Some(content) = local.copy.as_ref().and_then(|copy| copy.content.as_ref()) else { continue };
            if content.version.containment_in(&volume.content.version) > Containment::Ahead(1) {
                let fork = Fork::new(&content.version);
                return (!workload.has_fork(&self.local_host, &fork)).then_some(fork);
            }
        }
        None
    }

    /// Returns the step that records a fork of this host's copy.
    pub(crate) fn record_fork(&self, workload: &WorkloadState, fork: Fork) -> Step {
        let mut updated = workload.clone();
        updated.forks.insert(self.local_host.clone(), fork);
        // The hosts save the record, and write it back after another restore.
        updated.requested.changed_ms = updated.requested.changed_ms.saturating_add(1);
        update_step(updated, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::WorkloadName;
    use alloc::vec;

    #[test]
    fn report_of_a_dead_host_replaces_no_replica_without_data() {
        let mut workload = WorkloadState { name: WorkloadName("web".into()), ..WorkloadState::default() };
        workload.requirements.has_data = false;
        let replica =
            ReplicaReport { state: ReplicaState::TakingOver { generation: Generation(1) }, ..ReplicaReport::default() };
        let successor = ReplicaReport {
            state: ReplicaState::Primary {
                generation: Generation(5),
                backups: Vec::new(),
                slow_backups: Vec::new(),
                join: None,
                failure: None,
            },
            faults: vec![ReplicaFault::ClaimMissing],
            ..ReplicaReport::default()
        };
        let host = HostName("a".into());
        let mut view = ClusterView::default();
        view.hosts.entry(host.clone()).or_default().name = host.clone();
        view.workloads.insert(workload.name.clone(), workload.clone());
        view.reports.entry(host.clone()).or_default().replicas.insert(workload.name.clone(), successor);
        view.index();
        assert!(!view.has_forgotten_successor(&workload, &replica));

        view.alive.insert(host);
        view.index();
        assert!(view.has_forgotten_successor(&workload, &replica));
    }
}
