//! Continues a workload from another host's copy when the last primary's host cannot start it, if that loses nothing.
//!
//! Two records prove what the last run has left: the contents of sealed volumes, and [`FinalDisks`], which also covers the
//! volumes during a restart. Both stay valid until a primary executes again.
//!
//! Invariant: the recovery replaces the newest claim, so a primary that the lost host has launched meanwhile fails.

use crate::copies::{Recovery, StartBlock};
use crate::desired::{DesiredState, HostName, WorkloadState};
use crate::lineage::BranchId;
use crate::report::DiskCopy;
use crate::view::{ClaimState, ClusterView};
use alloc::vec::Vec;
use pollux_types::Generation;
use serde::{Deserialize, Serialize};

/// What the disks of the last primary held when its run had ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinalDisks {
    /// The last generation of that run.
    generation: Generation,
    /// The branch and the commit number of each disk.
    commits: Vec<(BranchId, u64)>,
}

impl FinalDisks {
    /// Returns what the idle `copy` holds after `generation`, unless that is unknown for one of its disks.
    pub(crate) fn of(copy: &DiskCopy, generation: Generation) -> Option<Self> {
        if copy.is_incomplete || copy.is_damaged || copy.predates_restore || copy.versions.is_empty() {
            return None;
        }
        let mut commits = Vec::new();
        for version in &copy.versions {
            if version.lineage.branch == BranchId::default() {
                return None;
            }
            commits.push((version.lineage.branch, version.commit?));
        }
        Some(Self { generation, commits })
    }
}

impl ClusterView {
    /// Returns whether `host` is up, and not faulty.
    #[must_use]
    pub fn can_start_on(&self, host: &HostName) -> bool {
        self.is_member_up(host) && self.host_defect(host).is_none()
    }

    /// Returns whether the holder of `claim` is a new primary that has executed nothing, because it still waits for its
    /// first backup. It runs only after a backup has joined, or after the record has ended the wait.
    pub(crate) fn is_primary_unused(&self, workload: &WorkloadState, claim: &ClaimState) -> bool {
        let Some(last) = &workload.final_disks else { return false };
        // A later start has a number of its own, and says nothing about this primary.
        let is_awaiting =
            workload.phase.awaits_backup() && workload.phase.start().is_none_or(|start| start == claim.number);
        // The release of the last run has used one generation. The loss of a backup would have used another.
        if !claim.is_held || !is_awaiting || claim.generation.0 != last.generation.0.saturating_add(2) {
            return false;
        }
        // A backup that has joined has labeled its disks with the new generation.
        workload.backups.iter().all(|backup| {
            let copy = self.replica(&backup.host, &workload.name).and_then(|replica| replica.copy.as_ref());
            backup.address.is_none() && copy.is_some_and(|copy| copy.generation <= last.generation)
        })
    }

    /// Returns whether `copy` equals the disks that the last run has left, and no primary has executed since.
    pub(crate) fn has_final_disks(&self, workload: &WorkloadState, claim: &ClaimState, copy: &DiskCopy) -> bool {
        let Some(last) = &workload.final_disks else { return false };
        let is_last_run = !claim.is_held && claim.generation == last.generation;
        if !is_last_run && !self.is_primary_unused(workload, claim) {
            return false;
        }
        self.restore_found_ms().is_none() && FinalDisks::of(copy, last.generation).as_ref() == Some(last)
    }

    /// Returns the recovery that continues `workload` from a copy which is proved to lose nothing, if the host of its last
    /// primary is down, was removed, or has lost its disk or its copy. `claim` is its newest claim.
    #[must_use]
    pub fn equal_copy_recovery(&self, workload: &WorkloadState, claim: &ClaimState) -> Option<Recovery> {
        // A restored store may lack a later run, and only an operator may supersede a record that a host writes back.
        if !workload.requirements.has_data || self.restore_found_ms().is_some() {
            return None;
        }
        let last_host = self.disk_host(workload);
        match self.check_start(workload, claim) {
            Err(StartBlock::CopyLost | StartBlock::CopyDamaged) => {}
            Ok(()) if !self.can_start_on(last_host) => {}
            _ => return None,
        }
        let mut hosts = self.recovery_candidates(workload);
        hosts.retain(|host| *host != last_host && self.can_start_on(host));
        hosts.sort_by_key(|host| {
            let lacks_boot_files = self.replica(host, &workload.name).is_none_or(|replica| replica.lacks_boot_files);
            (self.is_draining(host), lacks_boot_files)
        });
        let mut recoveries = hosts.into_iter().filter_map(|host| self.plan_recovery(workload, claim, host).ok());
        recoveries.find(|recovery| recovery.losses.is_empty())
    }

    /// Like [`Self::equal_copy_recovery`], if a start is due. A run whose end is not recorded may have to stay stopped.
    pub(crate) fn start_from_equal_copy(&self, workload: &WorkloadState, claim: &ClaimState) -> Option<Recovery> {
        let is_due = workload.phase.start() > Some(claim.number) || self.is_primary_unused(workload, claim);
        if workload.requested.desired != DesiredState::Running || !is_due {
            return None;
        }
        self.equal_copy_recovery(workload, claim)
    }
}
