//! Decides which host's copy of a workload's disks may be used or overwritten, and what a recovery from another loses.
//!
//! The store's newest claim names the host with the newest disks, but a store that was restored from a backup names an
//! older one. The disks' labels are therefore compared too.
//!
//! Invariants:
//! - No cold start uses a copy while a newer one is known, or while a host that may have one is down.
//! - No clone overwrites a copy that may have data which its source lacks. The host sets that copy aside.

use crate::desired::{DesiredState, HostName, WorkloadState};
use crate::report::DiskCopy;
use crate::view::{ClaimState, ClusterView};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Why the host that ran a workload last must not start it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StartBlock {
    /// `host` has a generation that the store has not granted, so the store was restored.
    StoreBehind { host: HostName, generation: u64 },
    /// Its disks are missing, or are not those that the last primary has used.
    CopyLost,
    /// Its backup has won the claim, but has exited before it had written its whole log to its disks. The previous
    /// primary's host has all acknowledged writes.
    TakeoverInterrupted { previous: HostName },
    /// These hosts are down, and may have newer disks.
    HostsDown(Vec<HostName>),
}

/// The decision to continue a workload from the copy on `host`.
///
/// To execute it, write [`Recovery::apply`] to the record, and then make the process `number` of `host` the last holder
/// of all generations up to `generation`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovery {
    pub host: HostName,
    pub number: u64,
    /// Greater than every generation that the store or a host knows.
    pub generation: u64,
    /// What may be lost, as phrases. Empty if the copy is known to be the newest.
    pub losses: Vec<String>,
}

impl Recovery {
    /// Records the decision, which makes the other hosts set their copies aside.
    pub fn apply(&self, workload: &mut WorkloadState) {
        workload.recovered_generation = workload.recovered_generation.max(self.generation);
        workload.last_number = workload.last_number.max(self.number);
        // The claim of the recovery is not the end of a run.
        workload.ended_number = workload.ended_number.max(self.number);
        workload.start = workload.start.filter(|start| *start > self.number);
    }
}

impl DiskCopy {
    /// Returns whether the copy may have data that the primary of `generation` lacks.
    pub(crate) fn may_have_unique_data(&self, workload: &WorkloadState, generation: u64) -> bool {
        let is_abandoned = self.generation <= workload.recovered_generation;
        let is_usable = self.generation > 0 && !self.is_incomplete;
        is_usable && (self.predates_restore || is_abandoned || self.generation > generation)
    }
}

impl ClusterView {
    /// Returns the other hosts that may have taken over after the newest claim that the store knows.
    ///
    /// Those are the backups of a primary that has not exited cleanly. If a restore is known, or if one of the backups
    /// has lost the disks that would show a takeover, any host may have run the workload since.
    pub(crate) fn hosts_with_possible_copies<'a>(
        &'a self,
        workload: &'a WorkloadState,
        claim: &ClaimState,
    ) -> Vec<&'a HostName> {
        let is_decided = claim.generation > 0 && claim.generation == workload.recovered_generation;
        if !workload.requirements.has_data || is_decided {
            return Vec::new();
        }
        let disk_host = self.disk_host(workload);
        // A backup cannot take over from a primary that has released its claim.
        let backups = if claim.is_held { &workload.backups[..] } else { &[] };
        let mut is_unknown = self.last_copy(disk_host, workload).is_some_and(|copy| copy.predates_restore);
        for backup in backups {
            match self.last_copy(&backup.host, workload) {
                Some(copy) => is_unknown |= copy.predates_restore,
                // A backup with an address had a complete copy, so it has lost its disks.
                None => is_unknown |= backup.address.is_some(),
            }
        }
        let mut hosts = Vec::new();
        for host in self.hosts.keys() {
            let is_backup = backups.iter().any(|backup| backup.host == *host);
            if host != disk_host && (is_unknown || is_backup) {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Returns the copy that `host` has reported last, even if the host is down.
    fn last_copy(&self, host: &HostName, workload: &WorkloadState) -> Option<DiskCopy> {
        self.last_report(host, &workload.name)?.copy
    }

    /// Checks that the host which ran `workload` last according to `claim` has its newest disks.
    pub(crate) fn check_start(&self, workload: &WorkloadState, claim: &ClaimState) -> Result<(), StartBlock> {
        if !workload.requirements.has_data {
            return Ok(());
        }
        let newest = self.last_reports(&workload.name).map(|(host, replica)| (replica.generation(), host)).max();
        if let Some((generation, host)) = newest.filter(|(generation, _)| *generation > claim.generation) {
            return Err(StartBlock::StoreBehind { host: host.clone(), generation });
        }
        // The label may be older than the claim, because it is written afterwards.
        let is_decided = claim.generation == workload.recovered_generation;
        let Some(own) = self.last_report(self.disk_host(workload), &workload.name) else {
            return Err(StartBlock::CopyLost);
        };
        let is_from_last_run = is_decided || own.number >= claim.number;
        if !is_from_last_run {
            return Err(StartBlock::CopyLost);
        }
        let DiskCopy { generation, is_from_primary, .. } = own.copy.ok_or(StartBlock::CopyLost)?;
        if newest.is_some_and(|(newest, _)| newest > generation.max(workload.recovered_generation)) {
            return Err(StartBlock::CopyLost);
        }
        // A backup labels its disks as a primary's after it has replayed its log, and before it releases an output.
        if !is_from_primary && generation > workload.recovered_generation {
            return Err(match self.newest_copy(workload) {
                Some((host, copy)) if copy.is_from_primary && copy.generation >= generation => {
                    StartBlock::TakeoverInterrupted { previous: host.clone() }
                }
                _ => StartBlock::CopyLost,
            });
        }
        let possible = self.hosts_with_possible_copies(workload, claim).into_iter();
        let down: Vec<_> = possible.filter(|host| !self.is_alive(host)).cloned().collect();
        if down.is_empty() { Ok(()) } else { Err(StartBlock::HostsDown(down)) }
    }

    /// Returns the host whose copy the next start of `workload` would use. `claim` is its newest claim. Fails with the
    /// reason if the workload runs, or could not start there now.
    pub fn idle_disk_host<'a>(
        &'a self,
        workload: &'a WorkloadState,
        claim: &ClaimState,
    ) -> Result<&'a HostName, String> {
        let host = self.disk_host(workload);
        if !self.is_alive(host) {
            return Err(format!("{host} has the newest copy, and is down"));
        }
        if self.primary_host(&workload.name).is_some() || claim.host.as_ref().is_some_and(|holder| holder != host) {
            return Err("it runs, or a backup is taking over".into());
        }
        if self.check_start(workload, claim).is_err() {
            return Err(format!("the copy on {host} may not be the newest"));
        }
        Ok(host)
    }

    /// Returns the recovery that is needed after a restore of the store, after an interrupted takeover, or to start a
    /// workload without data whose host is down, if it is certain to lose nothing.
    pub(crate) fn automatic_recovery(&self, workload: &WorkloadState, claim: &ClaimState) -> Option<Recovery> {
        if !workload.requirements.has_data {
            let is_requested = workload.start > Some(claim.number) && workload.desired == DesiredState::Running;
            if !is_requested || claim.is_held || self.is_alive(self.disk_host(workload)) {
                return None;
            }
            let (host, _) = self.replicas(&workload.name).find(|(_, replica)| !replica.lacks_boot_files)?;
            return self.plan_recovery(workload, claim, host).ok();
        }
        if let Err(StartBlock::TakeoverInterrupted { previous }) = self.check_start(workload, claim) {
            return self.plan_recovery(workload, claim, &previous).ok().filter(|recovery| recovery.losses.is_empty());
        }
        // If the store's last primary has run since the restore, generations do not show which copy is newer. If it has
        // lost its disks, only a backup's copy can still have the writes of such a run.
        let mut copies = self.last_reports(&workload.name).filter_map(|(_, replica)| replica.copy);
        let has_one_branch = match self.last_copy(self.disk_host(workload), workload) {
            Some(own) => own.predates_restore,
            None => copies.all(|copy| copy.predates_restore),
        };
        if !has_one_branch {
            return None;
        }
        let (host, _) = self.newest_copy(workload)?;
        self.plan_recovery(workload, claim, host).ok().filter(|recovery| recovery.losses.is_empty())
    }

    /// Returns the complete copy with the highest generation, preferring the primary's.
    #[must_use]
    pub fn newest_copy<'a>(&'a self, workload: &'a WorkloadState) -> Option<(&'a HostName, DiskCopy)> {
        let copies = self.last_reports(&workload.name).filter_map(|(host, replica)| Some((host, replica.copy?)));
        copies.filter(|(_, copy)| !copy.is_incomplete).max_by_key(|(_, copy)| (copy.generation, copy.is_from_primary))
    }

    /// Plans to continue `workload` from the copy on `host`. `claim` is its newest claim. Fails with the reason if that
    /// copy cannot be used.
    pub fn plan_recovery(
        &self,
        workload: &WorkloadState,
        claim: &ClaimState,
        host: &HostName,
    ) -> Result<Recovery, String> {
        let name = &workload.name;
        if let Some((running, _)) = self.replicas(name).find(|(_, replica)| replica.state.has_process()) {
            return Err(format!("it still runs on {running}"));
        }
        if !self.is_alive(host) {
            return Err(format!("{host} is down"));
        }
        let own = self.replica(host, name);
        let newest = self.last_reports(name).map(|(_, replica)| replica.generation()).fold(claim.generation, u64::max);
        let last_host = self.disk_host(workload);
        let mut losses = Vec::new();
        if claim.is_held && !self.is_alive(last_host) {
            losses.push(format!("it may still run on {last_host}, which is unreachable: switch that host off first"));
        }
        if workload.requirements.has_data {
            let copy = own.and_then(|own| own.copy).ok_or_else(|| format!("{host} has no copy of its disks"))?;
            if copy.is_incomplete {
                return Err(format!("the copy on {host} is incomplete, because a clone into it was interrupted"));
            }
            losses.extend(self.data_losses(workload, claim, host, copy, newest));
        }
        let number = own.map_or(0, |own| own.number).max(workload.base_number.saturating_add(1));
        // A released claim uses up one more generation.
        Ok(Recovery { host: host.clone(), number, generation: newest.saturating_add(2), losses })
    }

    /// Describes the writes that `copy` on `host` may lack. `newest` is the highest known generation.
    fn data_losses(
        &self,
        workload: &WorkloadState,
        claim: &ClaimState,
        host: &HostName,
        copy: DiskCopy,
        newest: u64,
    ) -> Vec<String> {
        let mut losses = Vec::new();
        let is_restored = newest > claim.generation;
        let is_last_primary = !is_restored && self.disk_host(workload) == host;
        let is_current = match self.check_start(workload, claim) {
            Err(StartBlock::CopyLost) => false,
            // The last report of a host that is down may predate the end of its takeover.
            Err(StartBlock::TakeoverInterrupted { previous }) => {
                previous == *host && self.is_alive(self.disk_host(workload))
            }
            _ => is_last_primary,
        };
        if !is_current && copy.generation < newest {
            losses.push(format!("all writes after generation {} are lost; the newest is {newest}", copy.generation));
        } else if !is_current && !copy.is_from_primary {
            losses.push(
                "the copy is a backup's or was restored, and may lack the last writes that clients have seen".into(),
            );
        }
        for (other, replica) in self.last_reports(&workload.name) {
            let Some(other_copy) = replica.copy else { continue };
            if other == host || !copy.is_from_primary || !other_copy.is_from_primary {
                continue;
            }
            let has_run_after_recovery = (1..other_copy.generation).contains(&workload.recovered_generation);
            let has_run_after_restore = has_run_after_recovery && copy.predates_restore && !other_copy.predates_restore;
            if other_copy.generation == copy.generation || has_run_after_restore {
                losses.push(format!("the workload has run independently on {other}, and those writes are lost"));
                break;
            }
        }
        let possible = match is_restored {
            true => self.hosts.keys().collect(),
            false => self.hosts_with_possible_copies(workload, claim),
        };
        let down = possible.into_iter().filter(|other| !self.is_alive(other));
        losses.extend(down.map(|other| format!("{other} is down, and may have newer data")));
        losses
    }
}
