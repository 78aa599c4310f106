//! Decides which host's copy of a workload's disks may be used or overwritten, and what a recovery from another loses.
//!
//! The store's newest claim names the host with the newest disks, but a store that was restored from a backup names an
//! older one. A host or a disk can go back in time too. The copies are therefore compared by what they hold
//! ([`crate::lineage`]).
//!
//! Invariants:
//! - No cold start uses a copy while a newer one is known, or while a host that may have one is down.
//! - No join overwrites a copy unless its source is proved to contain it. The host sets any other copy aside.
//! - An idle copy is deleted only if the copies of two hosts that are up are proved to contain it, and no host
//!   reports damage.

use crate::desired::{DesiredState, HostName, WorkloadState};
use crate::diagnosis::Problem;
use crate::lineage::{Containment, DiskVersion};
use crate::numbers::OperationNumber;
use crate::report::{DiskCopy, ReplicaFault, ReplicaReport};
use crate::view::{ClaimState, ClusterView};
use crate::volumes::VolumeRecord;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;

/// Why the host that ran a workload last must not start it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StartBlock {
    /// `host` has a generation that the store has not granted, so the store was restored or replaced.
    StoreBehind { host: HostName, generation: Generation },
    /// Its disks are missing, or are not those that the last primary has used.
    CopyLost,
    /// Its backup has won the claim, but has exited before it had labeled all its disks as a primary's, and so before it
    /// has released an output. The copy on `complete` has all acknowledged writes.
    TakeoverInterrupted { complete: HostName },
    /// The metadata of one of its volumes is damaged, and another host has a copy.
    CopyDamaged,
    /// The power has failed during a commit that only the backup on `complete` has finished. That backup has all
    /// acknowledged writes.
    CommitInterrupted { complete: HostName },
    /// As [`Self::CommitInterrupted`], but no host has the last commit of every volume.
    CommitsScattered,
    /// The copy on `other` has writes that its own lacks: its disk was restored or has lost writes, or the histories have forked.
    CopyBehind { other: HostName },
    /// These hosts are down, and may have newer disks.
    HostsDown(Vec<HostName>),
}

impl StartBlock {
    /// Whether the cluster looks for a recovery that loses nothing, instead of waiting for an operator.
    pub(crate) fn allows_automatic_recovery(&self) -> bool {
        matches!(
            self,
            Self::StoreBehind { .. }
                | Self::TakeoverInterrupted { .. }
                | Self::CommitInterrupted { .. }
                | Self::CommitsScattered
        )
    }
}

/// The decision to continue a workload from the copy on `host`.
///
/// To execute it, write [`Recovery::apply`] to the record, and then make the process `number` of `host` the last holder
/// of all generations up to `generation`. Write [`Recovery::volume_records`] last.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovery {
    pub host: HostName,
    pub number: OperationNumber,
    /// Greater than every generation that the store or a host knows.
    pub generation: Generation,
    /// What may be lost, as phrases. Empty if the copy is known to be the newest.
    pub losses: Vec<String>,
    /// The records of the volumes as they were read, with the chosen contents.
    pub volumes: Vec<VolumeRecord>,
}

impl Recovery {
    /// Records the decision, after which the other hosts' copies no longer prevent a start.
    pub fn apply(&self, workload: &mut WorkloadState) {
        workload.recovered_generation = workload.recovered_generation.max(self.generation);
        workload.last_number = workload.last_number.max(self.number);
        // The claim of the recovery is not the end of a run.
        workload.ended_number = workload.ended_number.max(self.number);
        if workload.phase.start() <= Some(self.number) {
            workload.phase = workload.phase.without_start();
        }
    }
}

impl DiskCopy {
    /// Returns whether `other` contains this copy: the worst result of any disk.
    #[must_use]
    pub fn containment_in(&self, other: &Self) -> Containment {
        let has_never_run = self.generation == Generation(0) && self.versions.iter().all(DiskVersion::is_unlabeled);
        if self.is_incomplete || has_never_run {
            return Containment::Contained;
        }
        if self.versions.len() != other.versions.len() {
            return Containment::Unproven;
        }
        let disks = self.versions.iter().zip(&other.versions).map(|(version, other)| version.containment_in(other));
        disks.max().unwrap_or(Containment::Unproven)
    }

    /// Orders copies by how much they are likely to hold: by generation, then by commits, then the primary's first.
    #[must_use]
    pub fn rank(&self) -> impl Ord + use<> {
        // The last report of a host that has failed has no commit numbers.
        let commits = self.versions.iter().map(|version| version.commit.unwrap_or(u64::MAX));
        (self.generation, commits.fold(0, u64::saturating_add), self.is_from_primary)
    }

    /// Returns how many disks are labeled with `generation`. A replica labels one disk after the other.
    fn labels_of(&self, generation: Generation) -> usize {
        self.versions.iter().filter(|version| version.generation == generation).count()
    }

    /// Returns whether both copies are idle, and no disk has more commits than that of `other`.
    fn has_no_more_commits_than(&self, other: &Self) -> bool {
        let mut disks = self.versions.iter().zip(&other.versions);
        self.versions.len() == other.versions.len()
            && disks.all(|(disk, other)| disk.commit.is_some() && disk.commit <= other.commit)
    }

    fn has_same_commits(&self, other: &Self) -> bool {
        self.has_no_more_commits_than(other) && other.has_no_more_commits_than(self)
    }

    /// Returns whether this copy has got labels of the generation of `claim` before `holder`, the copy of the claim's
    /// holder, had all of them, and has not been written since. The replicas label their disks in parallel.
    fn is_only_relabeled(&self, holder: &Self, claim: &ClaimState) -> bool {
        let is_holder_late = holder.generation.0.saturating_add(1) == claim.generation.0;
        let has_new_label = self.labels_of(claim.generation) > 0 && self.generation <= claim.generation;
        if !is_holder_late || !has_new_label || self.is_from_primary || self.is_incomplete {
            return false;
        }
        // A primary that has lost a backup continues its branch, and does not wait for its labels.
        if holder.is_from_primary {
            let mut disks = self.versions.iter().zip(&holder.versions);
            return disks.all(|(disk, other)| disk.commit.is_some() && disk.lineage.branch == other.lineage.branch);
        }
        // With other commits, the holder may have run, and its disks may have been restored since.
        self.has_same_commits(holder)
    }

    /// Returns the commit number of each disk, such as `41, 7`, unless one is unknown.
    #[must_use]
    pub fn commits(&self) -> Option<String> {
        let commits = self.versions.iter().map(|version| version.commit.map(|commit| format!("{commit}")));
        Some(commits.collect::<Option<Vec<_>>>()?.join(", "))
    }

    /// Describes the content for an operator, such as `commit 41 of generation 3`.
    pub(crate) fn describe(&self) -> String {
        match self.commits() {
            Some(commits) => format!("commit {commits} of generation {}", self.generation),
            None => format!("generation {}", self.generation),
        }
    }

    /// Returns why the copy must be set aside, instead of being overwritten by `successor` or deleted in its favour. The
    /// reconciler makes each such decision here. The target of a resync checks the containment again.
    pub fn reason_to_keep(&self, successor: Option<&Self>) -> Option<String> {
        let containment = self.containment_in(successor.unwrap_or(&Self::default()));
        let own = self.describe();
        let theirs = successor.map_or_else(|| "an unknown generation".into(), Self::describe);
        let is_successor_damaged = successor.is_some_and(|successor| {
            let mut versions = self.versions.iter().zip(&successor.versions);
            successor.is_damaged || versions.any(|(old, new)| old.has_more_commits_than(new))
        });
        match containment {
            Containment::Ahead(_) | Containment::Forked => {
                Some(format!("it has {own}, with writes that the current copy of {theirs} lacks"))
            }
            Containment::Unproven => Some(format!("it has {own}, which the current copy of {theirs} may lack")),
            Containment::Contained if self.must_be_kept || is_successor_damaged => {
                Some(format!("it has {own}, and the current copy is damaged or has lost writes"))
            }
            Containment::Contained => None,
        }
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
        let is_decided = claim.generation > Generation(0) && claim.generation == workload.recovered_generation;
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
            // A primary that hands over becomes a backup.
            let may_have_handed_over = claim.is_held && workload.home == *host;
            let is_backup = may_have_handed_over || backups.iter().any(|backup| backup.host == *host);
            if host != disk_host && (is_unknown || is_backup) {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Returns whether the idle copy on `host` is so old that it should be deleted. If it stayed, the other copies would
    /// forget its branch, and the host would have to set it aside.
    pub(crate) fn is_copy_obsolete(&self, workload: &WorkloadState, host: &HostName) -> bool {
        let Some(own) = self.last_copy(host, workload) else { return false };
        let lacks_label = own.generation == Generation(0) && own.versions.iter().any(DiskVersion::is_unlabeled);
        if lacks_label || own.is_incomplete || own.predates_restore {
            return false;
        }
        let mut newer_copies = 0;
        for (other, replica) in self.last_reports(&workload.name) {
            let Some(copy) = &replica.copy else { continue };
            if copy.is_damaged || replica.faults.contains(&ReplicaFault::DiskDamaged) {
                return false;
            }
            let is_usable = self.is_alive(other) && !copy.is_incomplete;
            let mut versions = own.versions.iter().zip(&copy.versions);
            let is_far_ahead = versions.any(|(old, new)| old.lineage.is_far_behind(&new.lineage));
            if other != host && is_usable && is_far_ahead && own.reason_to_keep(Some(copy)).is_none() {
                newer_copies += 1;
            }
        }
        newer_copies >= 2
    }

    /// Checks that the cluster loses no replica and no data without `host`.
    ///
    /// Fails with the reason if `host` has a replica, the newest disks of a workload, or the only copy of a volume.
    pub fn check_host_removal(&self, host: &HostName) -> Result<(), Problem> {
        for workload in self.workloads.values() {
            let name = &workload.name;
            if workload.backup_on(host).is_some() || self.primary_host(name) == Some(host) {
                let hint = format!("`pollux cluster drain {host}` moves its replicas without loss");
                return Err(Problem { cause: format!("{name} has a replica there"), hint });
            }
            if self.disk_host(workload) == host || self.newest_copy(workload).is_some_and(|(newest, _)| newest == host)
            {
                let hint = format!(
                    "start or recover {name}, and drain {host}; if {host} never returns, --force removes it, and the \
                     writes that only these disks have are lost"
                );
                return Err(Problem { cause: format!("it has the newest disks of {name}"), hint });
            }
        }
        let Some(volume) = self.volume_only_on(host) else { return Ok(()) };
        Err(Problem {
            cause: format!("it has the only copy of the volume {}", volume.name),
            hint: "wait until another host has copied it; `pollux volume ls` shows that".into(),
        })
    }

    /// Returns the copy that `host` has reported last, even if the host is down.
    pub(crate) fn last_copy(&self, host: &HostName, workload: &WorkloadState) -> Option<&DiskCopy> {
        self.last_report(host, &workload.name)?.copy.as_ref()
    }

    /// Returns the complete copies that the hosts other than `host` have reported last, unless a recovery has abandoned
    /// them.
    fn other_copies<'a>(&'a self, workload: &'a WorkloadState, host: &HostName) -> Vec<(&'a HostName, &'a DiskCopy)> {
        let mut copies = Vec::new();
        for (other, replica) in self.last_reports(&workload.name) {
            let Some(copy) = &replica.copy else { continue };
            if other != host && !copy.is_incomplete && copy.generation > workload.recovered_generation {
                copies.push((other, copy));
            }
        }
        copies
    }

    /// Checks that no other copy shows that `own`, the copy of the last primary, lacks acknowledged writes.
    fn compare_copies(&self, workload: &WorkloadState, own: &DiskCopy) -> Result<(), StartBlock> {
        let others = self.other_copies(workload, self.disk_host(workload));
        if own.is_damaged && others.iter().any(|(_, copy)| !copy.is_damaged) {
            return Err(StartBlock::CopyDamaged);
        }
        // A backup starts a commit only after the primary has finished the previous one.
        if let Some((other, _)) = others.iter().find(|(_, copy)| copy.containment_in(own) > Containment::Ahead(1)) {
            return Err(StartBlock::CopyBehind { other: (*other).clone() });
        }
        for (host, candidate) in &others {
            let is_ahead = candidate.containment_in(own) == Containment::Ahead(1);
            let has_all = own.containment_in(candidate) == Containment::Contained
                && others.iter().all(|(_, copy)| copy.containment_in(candidate) <= Containment::Unproven);
            if is_ahead && has_all && !candidate.is_damaged && self.is_alive(host) {
                return Err(StartBlock::CommitInterrupted { complete: (*host).clone() });
            }
        }
        let is_behind = (0..workload.attached.len()).any(|slot| self.next_commit(workload, own, slot).is_some());
        if is_behind && !own.is_damaged { Err(StartBlock::CommitsScattered) } else { Ok(()) }
    }

    /// Returns a host that is up and has one more commit of the disk in `slot` than `own`, with that version.
    fn next_commit<'a>(
        &'a self,
        workload: &'a WorkloadState,
        own: &DiskCopy,
        slot: usize,
    ) -> Option<(&'a HostName, &'a DiskVersion)> {
        self.other_copies(workload, self.disk_host(workload)).into_iter().find_map(|(host, copy)| {
            if copy.versions.len() != own.versions.len() {
                return None;
            }
            let version = copy.versions.get(slot)?;
            let is_ahead = version.containment_in(&own.versions[slot]) == Containment::Ahead(1);
            (is_ahead && self.is_alive(host)).then_some((host, version))
        })
    }

    /// Returns the recovery after [`StartBlock::CommitsScattered`]: the last primary's host fetches each volume of which
    /// a backup has one more commit. Clients have seen that commit if this host's disk has lost it.
    fn gathering_recovery(&self, workload: &WorkloadState, claim: &ClaimState) -> Option<Recovery> {
        // Only an operator's choice may supersede a record that a host is about to write back.
        if self.restore_found_ms().is_some() {
            return None;
        }
        let host = self.disk_host(workload);
        let own = self.last_copy(host, workload)?;
        let Recovery { number, generation, mut volumes, .. } = self.plan_from_reports(workload, claim, host).ok()?;
        volumes.retain(|volume| volume.is_owned_by(workload));
        for volume in &mut volumes {
            let slot = workload.attached.iter().position(|attachment| volume.matches(attachment));
            if let Some((holder, version)) = slot.and_then(|slot| self.next_commit(workload, own, slot)) {
                volume.continue_from(holder, version.clone());
            }
        }
        // Nothing but those commits has blocked the start.
        Some(Recovery { host: host.clone(), number, generation, losses: Vec::new(), volumes })
    }

    /// Returns the host whose copy has all acknowledged writes, if the holder of `claim` has not ended its takeover. `own`
    /// is the holder's copy.
    fn complete_host_after_takeover<'a>(
        &'a self,
        workload: &'a WorkloadState,
        claim: &ClaimState,
        own: &DiskCopy,
    ) -> Option<&'a HostName> {
        let (relabeled, others): (Vec<_>, Vec<_>) =
            self.usable_copies(workload).partition(|(_, copy)| copy.is_only_relabeled(own, claim));
        let newest = others.into_iter().max_by_key(|(_, copy)| copy.rank());
        let previous_primary = newest.filter(|(_, copy)| copy.is_from_primary && copy.generation >= own.generation);
        // A primary that hands over has all writes on its disks. Those of another follower may lag behind.
        // The record names an earlier primary if the daemon of that one was down.
        let old_primary = claim.previous_host.as_ref().unwrap_or(&workload.home);
        let is_old_primary = |host: &HostName| host == old_primary && host != self.disk_host(workload);
        let (host, copy) = previous_primary.or(relabeled.iter().copied().find(|(host, _)| is_old_primary(host)))?;
        // A copy with the new labels contains those with the old ones, so that no host sets its copy aside.
        let equal = relabeled.into_iter().filter(|(_, other)| other.has_same_commits(copy));
        Some(equal.max_by_key(|(_, other)| other.labels_of(claim.generation)).map_or(host, |(host, _)| host))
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
        // The host gets the contents that it lacks from other hosts.
        if is_decided && self.has_only_sealed_volumes(workload, claim) {
            return Ok(());
        }
        let Some(own) = self.last_report(self.disk_host(workload), &workload.name) else {
            return Err(StartBlock::CopyLost);
        };
        let is_from_last_run = is_decided || own.number >= claim.number;
        if !is_from_last_run {
            return Err(StartBlock::CopyLost);
        }
        let own = own.copy.as_ref().ok_or(StartBlock::CopyLost)?;
        let DiskCopy { generation, is_from_primary, .. } = *own;
        let has_run_later = |replica: &ReplicaReport| {
            replica.generation() > generation.max(workload.recovered_generation)
                && !replica.copy.as_ref().is_some_and(|copy| copy.is_only_relabeled(own, claim))
        };
        if self.last_reports(&workload.name).any(|(_, replica)| has_run_later(replica)) {
            return Err(StartBlock::CopyLost);
        }
        // A backup labels its disks as a primary's after it has replayed its log, and before it releases an output.
        if !is_from_primary && generation > workload.recovered_generation {
            return Err(match self.complete_host_after_takeover(workload, claim, own) {
                Some(host) => StartBlock::TakeoverInterrupted { complete: host.clone() },
                None => StartBlock::CopyLost,
            });
        }
        let possible = self.hosts_with_possible_copies(workload, claim).into_iter();
        let down: Vec<_> = possible.filter(|host| !self.is_alive(host)).cloned().collect();
        if !down.is_empty() {
            return Err(StartBlock::HostsDown(down));
        }
        self.compare_copies(workload, own)?;
        if self.lacks_earlier_content(workload, claim, own) { Err(StartBlock::CopyLost) } else { Ok(()) }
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

    /// Returns the recovery that is needed after a restore of the store, after an interrupted takeover or commit, or to
    /// start a workload without data whose host is down, if it is certain to lose nothing.
    pub(crate) fn automatic_recovery(&self, workload: &WorkloadState, claim: &ClaimState) -> Option<Recovery> {
        if !workload.requirements.has_data {
            let is_requested =
                workload.phase.start() > Some(claim.number) && workload.requested.desired == DesiredState::Running;
            if !is_requested || claim.is_held || self.can_start_on(self.disk_host(workload)) {
                return None;
            }
            let mut replicas = self.replicas(&workload.name);
            let (host, _) = replicas.find(|(host, replica)| !replica.lacks_boot_files && self.can_start_on(host))?;
            return self.plan_from_reports(workload, claim, host).ok().filter(|recovery| recovery.volumes.is_empty());
        }
        let block = self.check_start(workload, claim);
        let host = match &block {
            Err(StartBlock::TakeoverInterrupted { complete } | StartBlock::CommitInterrupted { complete }) => complete,
            Err(StartBlock::CommitsScattered) => return self.gathering_recovery(workload, claim),
            _ => self.newest_copy(workload)?.0,
        };
        let recovery =
            self.plan_from_reports(workload, claim, host).ok().filter(|recovery| recovery.losses.is_empty())?;
        // Only an operator's choice may supersede a record that a host is about to write back.
        Some(Recovery { volumes: Vec::new(), ..recovery })
    }

    /// Returns the usable copy with the highest [`DiskCopy::rank`].
    #[must_use]
    pub fn newest_copy<'a>(&'a self, workload: &'a WorkloadState) -> Option<(&'a HostName, &'a DiskCopy)> {
        self.usable_copies(workload).max_by_key(|(_, copy)| copy.rank())
    }

    fn usable_copies<'a>(&'a self, workload: &'a WorkloadState) -> impl Iterator<Item = (&'a HostName, &'a DiskCopy)> {
        let reports = self.last_reports(&workload.name);
        let copies = reports.filter_map(|(host, replica)| Some((host, replica.copy.as_ref()?)));
        copies.filter(|(_, copy)| !copy.is_incomplete && !copy.is_damaged)
    }

    /// Plans to continue `workload` from the copy on `host`. `claim` is its newest claim. Fails with the reason if that
    /// copy cannot be used.
    pub fn plan_recovery(
        &self,
        workload: &WorkloadState,
        claim: &ClaimState,
        host: &HostName,
    ) -> Result<Recovery, String> {
        let mut recovery = self.plan_from_reports(workload, claim, host)?;
        // A restored store brings back the heartbeats of its time, so a host that is down seems up at first. The reconciler
        // waits that long before an automatic recovery, but an operator may not.
        let is_everyone_up = self.hosts.keys().all(|other| self.is_alive(other));
        if workload.requirements.has_data && is_everyone_up && self.restore_found_ms().is_some() {
            let loss = "the store was just restored, and a host that has not reported yet may have newer data";
            recovery.losses.push(loss.into());
        }
        Ok(recovery)
    }

    /// Like [`Self::plan_recovery`], for a caller that knows that the reports of the hosts that are up are current.
    fn plan_from_reports(
        &self,
        workload: &WorkloadState,
        claim: &ClaimState,
        host: &HostName,
    ) -> Result<Recovery, String> {
        let name = &workload.name;
        if let Some((running, _)) = self.replicas(name).find(|(_, replica)| replica.state.has_process()) {
            return Err(format!("it still has a replica on {running}"));
        }
        if !self.is_alive(host) {
            return Err(format!("{host} is down"));
        }
        let own = self.replica(host, name);
        let newest = self.newest_generation(workload, claim);
        let last_host = self.disk_host(workload);
        let mut losses = Vec::new();
        if claim.is_held && !self.is_alive(last_host) && !self.is_primary_unused(workload, claim) {
            losses.push(format!("it may still run on {last_host}, which is unreachable: switch that host off first"));
        }
        let usable_copy = self.usable_copy(workload, host);
        let choices = match self.choose_volumes(workload, host) {
            Ok(choices) => choices,
            Err(cause) if self.last_copy(host, workload).is_none() => return Err(cause),
            Err(cause) => return Err(usable_copy.err().unwrap_or(cause)),
        };
        if workload.requirements.has_data && (usable_copy.is_ok() || choices.volumes.is_empty()) {
            losses.extend(self.data_losses(workload, claim, host, usable_copy?, choices.are_current));
        }
        for loss in choices.losses {
            if !losses.contains(&loss) {
                losses.push(loss);
            }
        }
        let number = own.map_or(OperationNumber(0), |replica| replica.number).max(workload.base_number.next());
        // A released claim uses up one more generation.
        let generation = Generation(newest.max(workload.recovered_generation).0.saturating_add(2));
        Ok(Recovery { host: host.clone(), number, generation, losses, volumes: choices.volumes })
    }

    /// Returns the disks on `host`. Fails with the reason if the workload could not start from them.
    fn usable_copy(&self, workload: &WorkloadState, host: &HostName) -> Result<&DiskCopy, String> {
        let copy = self.last_copy(host, workload).ok_or_else(|| format!("{host} has no copy of its disks"))?;
        if copy.is_incomplete {
            return Err(format!("the copy on {host} is incomplete, because a join into it was interrupted"));
        }
        if copy.is_damaged {
            return Err(format!("the metadata of the copy on {host} is damaged"));
        }
        Ok(copy)
    }

    /// Returns the highest generation that the store or a host knows.
    fn newest_generation(&self, workload: &WorkloadState, claim: &ClaimState) -> Generation {
        self.last_reports(&workload.name).map(|(_, replica)| replica.generation()).fold(claim.generation, Ord::max)
    }

    /// Describes the writes that `copy` on `host` may lack. `is_sealed` says that it equals the final contents.
    fn data_losses(
        &self,
        workload: &WorkloadState,
        claim: &ClaimState,
        host: &HostName,
        copy: &DiskCopy,
        is_sealed: bool,
    ) -> Vec<String> {
        let newest = self.newest_generation(workload, claim);
        let mut losses = Vec::new();
        let is_restored = newest > claim.generation;
        let is_last_primary = !is_restored && self.disk_host(workload) == host;
        let block = self.check_start(workload, claim);
        let is_takeover_interrupted = matches!(block, Err(StartBlock::TakeoverInterrupted { .. }));
        let is_current = match block {
            _ if is_sealed && !copy.predates_restore => true,
            _ if !is_restored && self.has_final_disks(workload, claim, copy) => true,
            Err(StartBlock::CopyLost | StartBlock::CopyDamaged | StartBlock::CopyBehind { .. }) => false,
            Err(StartBlock::CommitInterrupted { complete }) => complete == *host,
            // The last report of a host that is down may predate the end of its takeover.
            Err(StartBlock::TakeoverInterrupted { complete }) => {
                complete == *host && self.is_alive(self.disk_host(workload))
            }
            _ => is_last_primary,
        };
        if !is_current && copy.generation == Generation(0) {
            losses
                .push("the workload has not run with this copy, so any write since it has got the data is lost".into());
        } else if !is_current && copy.generation < newest {
            losses.push(format!("all writes after generation {} are lost; the newest is {newest}", copy.generation));
        } else if !is_current && !copy.is_from_primary {
            losses.push(
                "the copy is a backup's or was restored, and may lack the last writes that clients have seen".into(),
            );
        }
        let successor = if is_takeover_interrupted { self.last_copy(self.disk_host(workload), workload) } else { None };
        for (other, other_copy) in self.other_copies(workload, host) {
            // A primary starts a branch before it executes anything.
            let is_unused = other_copy.generation == claim.generation && self.is_primary_unused(workload, claim);
            let is_only_relabeled = successor.is_some_and(|successor| other_copy.is_only_relabeled(successor, claim))
                && other_copy.has_no_more_commits_than(copy);
            if other_copy.containment_in(copy) > Containment::Unproven && !is_unused && !is_only_relabeled {
                let content = other_copy.describe();
                losses.push(format!("the copy on {other} has {content}, with writes that this one lacks"));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn backup_copy(generation: u64, commit: u64) -> DiskCopy {
        let generation = Generation(generation);
        let version = DiskVersion { generation, commit: Some(commit), ..DiskVersion::default() };
        DiskCopy { generation, versions: alloc::vec![version], ..DiskCopy::default() }
    }

    #[test]
    fn newer_label_with_other_commits_shows_a_later_run() {
        let claim = ClaimState { generation: Generation(2), ..ClaimState::default() };
        let holder = backup_copy(1, 10);
        let is_only_relabeled = |commit| backup_copy(2, commit).is_only_relabeled(&holder, &claim);
        assert_eq!([9, 10, 11].map(is_only_relabeled), [false, true, false]);
    }
}
