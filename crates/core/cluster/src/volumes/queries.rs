//! What any host can tell about a volume from the cluster's records.

use super::record::{Attachment, Integrity, VolumeCopy, VolumeRecord};
use crate::desired::{DesiredState, HostName, WorkloadState};
use crate::diagnosis::{Problem, join, recover_hint};
use crate::lineage::Containment;
use crate::report::DiskCopy;
use crate::view::{ClaimState, ClusterView};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// How many hosts keep a volume that no primary is writing.
pub const WANTED_COPIES: usize = 2;

impl VolumeRecord {
    pub(crate) fn is_owned_by(&self, workload: &WorkloadState) -> bool {
        let Some(owner) = &self.owner else { return false };
        !self.is_deleted && owner.workload == workload.name && owner.record_id == workload.requirements.record_id
    }

    /// Whether `workload` may write the volume. Of a record in another format, only the name is known.
    #[must_use]
    pub fn belongs_to(&self, workload: &WorkloadState) -> bool {
        if workload.has_other_format() {
            return !self.is_deleted && self.owner.as_ref().is_some_and(|owner| owner.workload == workload.name);
        }
        self.is_owned_by(workload) && workload.requested.desired != DesiredState::Deleted
    }

    /// Whether the owner, whose newest claim is `claim`, has not run since the content was recorded.
    pub(crate) fn is_sealed(&self, claim: &ClaimState) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.generation == claim.generation && !owner.has_written)
    }

    /// Whether `attachment` refers to the current ownership.
    #[must_use]
    pub fn matches(&self, attachment: &Attachment) -> bool {
        let since_ms = self.owner.as_ref().map(|owner| owner.since_ms);
        !self.is_deleted && self.id == attachment.id && since_ms == Some(attachment.since_ms)
    }

    /// Whether the ownership of `attachment` has ended. If it does not match either, the store has an old record.
    pub(crate) fn has_left(&self, attachment: &Attachment) -> bool {
        !self.matches(attachment) && self.changed_ms > attachment.since_ms
    }
}

impl ClusterView {
    /// Returns the owner of `volume`, unless the store lacks that workload.
    #[must_use]
    pub fn owner_of(&self, volume: &VolumeRecord) -> Option<&WorkloadState> {
        let workload = self.workloads.get(&volume.owner.as_ref()?.workload)?;
        volume.belongs_to(workload).then_some(workload)
    }

    pub(crate) fn owned_volumes<'a>(&'a self, workload: &'a WorkloadState) -> impl Iterator<Item = &'a VolumeRecord> {
        self.volumes.values().filter(|volume| volume.is_owned_by(workload))
    }

    /// Returns whether no primary has written `volume` since its content was recorded.
    #[must_use]
    pub fn is_final(&self, volume: &VolumeRecord) -> bool {
        if volume.owner.is_none() {
            return true;
        }
        let Some(owner) = self.owner_of(volume) else { return false };
        let Some(claim) = self.claims.get(&owner.name) else { return false };
        // A restored store lacks the later claims.
        let has_run_later = self.last_reports(&owner.name).any(|(_, replica)| replica.generation() > claim.generation);
        volume.is_sealed(claim) && !has_run_later && !owner.has_other_format()
    }

    /// Returns the last time at which a host has found a restored store, unless all hosts have reported since.
    pub(crate) fn restore_found_ms(&self) -> Option<u64> {
        self.hosts.keys().filter_map(|host| self.reports.get(host)?.restore_found_ms).max()
    }

    /// Returns whether a content only seems final because the store was restored.
    #[must_use]
    pub fn may_be_outdated(&self, volume: &VolumeRecord) -> bool {
        Some(volume.changed_ms) < self.restore_found_ms() && !volume.is_deleted && self.is_final(volume)
    }

    /// Returns the hosts that are down, and may have a newer record of `volume`.
    pub(crate) fn awaited_hosts(&self, volume: &VolumeRecord) -> Vec<&HostName> {
        if !self.may_be_outdated(volume) {
            return Vec::new();
        }
        self.hosts.keys().filter(|host| !self.is_alive(host)).collect()
    }

    /// Returns another host whose copy shows that the owner of `volume` has taken an old content. That happens if no
    /// host that was up could notice a restore of the store. A recovery changes the record, and so ends the doubt.
    pub(crate) fn newer_holder<'a>(&self, volume: &'a VolumeRecord) -> Option<&'a HostName> {
        let is_as_taken = volume.owner.as_ref()?.since_ms == volume.changed_ms;
        if !is_as_taken || !self.is_final(volume) {
            return None;
        }
        let owner = self.owner_of(volume)?;
        let disk_host = self.disk_host(owner);
        // A backup may be ahead by one commit that no client has seen.
        let last_commit = volume.content.version.commit?.saturating_add(1);
        let copies = volume.copies.iter().filter(|(host, _)| *host != disk_host && self.hosts.contains_key(host));
        let newer = copies.filter(|(_, VolumeCopy { version, .. })| {
            // That includes the copy of an interrupted import or resize, which has no generation.
            let is_abandoned = version.generation <= owner.recovered_generation;
            !is_abandoned && version.commit > Some(last_commit) && volume.is_contained_in(version)
        });
        let (host, _) = newer.max_by_key(|(_, copy)| copy.version.commit)?;
        Some(host)
    }

    /// Returns whether the disks of `workload` are volumes, and it has not run since any of them was sealed.
    pub(crate) fn has_only_sealed_volumes(&self, workload: &WorkloadState, claim: &ClaimState) -> bool {
        for attachment in &workload.attached {
            let Some(volume) = self.volumes.get(&attachment.name) else { return false };
            let is_sealed = volume.matches(attachment) && volume.is_sealed(claim);
            if !is_sealed && !volume.has_left(attachment) {
                return false;
            }
        }
        !workload.attached.is_empty()
    }

    /// Returns whether the host with the newest disks of the stopped `workload` is about to seal one of its volumes.
    pub(crate) fn awaits_seal(&self, workload: &WorkloadState, claim: &ClaimState) -> bool {
        let host = self.disk_host(workload);
        let mut unsealed = self.owned_volumes(workload).filter(|volume| !volume.is_sealed(claim));
        unsealed.any(|volume| self.reported_version(workload, host, volume).is_some())
    }

    /// Returns whether `copy` lacks a volume of `workload`, or writes that the volume had before the last run.
    pub(crate) fn lacks_earlier_content(&self, workload: &WorkloadState, claim: &ClaimState, copy: &DiskCopy) -> bool {
        for (attachment, version) in workload.attached.iter().zip(&copy.versions) {
            let Some(volume) = self.volumes.get(&attachment.name) else { continue };
            let is_behind = volume.content.version.containment_in(version) > Containment::Unproven;
            // A sealed volume is fetched from another host.
            if volume.matches(attachment) && !volume.is_sealed(claim) && (is_behind || version.is_missing()) {
                return true;
            }
        }
        false
    }

    /// Returns the hosts that are up and have a current copy of `volume`, the verified ones first and the damaged ones last.
    #[must_use]
    pub fn current_holders<'a>(&self, volume: &'a VolumeRecord) -> Vec<&'a HostName> {
        let mut holders = Vec::new();
        for (host, copy) in &volume.copies {
            if self.is_member_up(host) && volume.is_current(&copy.version) {
                holders.push(host);
            }
        }
        holders.sort_by_key(|host| Reverse(volume.copies[*host].integrity));
        holders
    }

    /// Returns the host from which a client on `local_host` reads the content. Without a current copy, that is a host whose
    /// copy has damaged metadata, from which some files can still be saved.
    #[must_use]
    pub fn best_source<'a>(&self, volume: &'a VolumeRecord, local_host: &HostName) -> Option<&'a HostName> {
        let holders = self.current_holders(volume).into_iter();
        let best = holders.max_by_key(|host| (volume.copies[*host].integrity, *host == local_host));
        let mut hosts = volume.copies.keys().filter(|host| self.is_member_up(host));
        best.or_else(|| hosts.find(|host| volume.copies[*host].version.commit.is_none()))
    }

    pub(crate) fn is_member_up(&self, host: &HostName) -> bool {
        self.is_alive(host) && self.hosts.contains_key(host)
    }

    /// Returns the current holders whose copies are not known to be damaged, and that are not about to leave.
    pub(crate) fn reliable_holders<'a>(&self, volume: &'a VolumeRecord) -> Vec<&'a HostName> {
        let mut holders = self.current_holders(volume);
        holders.retain(|host| volume.copies[*host].integrity != Integrity::Damaged && !self.hosts[*host].draining);
        holders
    }

    /// Returns whether the content is final, and no workload is about to change it.
    pub(crate) fn is_at_rest(&self, volume: &VolumeRecord) -> bool {
        let is_stopped = |owner: &WorkloadState| {
            let has_process = self.replicas(&owner.name).any(|(_, replica)| replica.state.has_process());
            owner.requested.desired == DesiredState::Stopped && !has_process
        };
        !volume.is_deleted && self.is_final(volume) && self.owner_of(volume).is_none_or(is_stopped)
    }

    /// Returns how many more copies a volume at rest should have. The backups of a running workload are not counted here.
    #[must_use]
    pub fn missing_copies(&self, volume: &VolumeRecord) -> usize {
        if !self.is_at_rest(volume) || volume.is_empty() {
            return 0;
        }
        let is_unprotected = self.owner_of(volume).is_some_and(|owner| owner.requirements.backups == 0);
        let remaining_hosts = self.hosts.values().filter(|host| !host.draining).count();
        let wanted = remaining_hosts.min(if is_unprotected { 1 } else { WANTED_COPIES });
        wanted.saturating_sub(self.reliable_holders(volume).len())
    }

    /// Returns a volume of which only `host` has the newest data that is known to be usable.
    pub(crate) fn volume_only_on(&self, host: &HostName) -> Option<&VolumeRecord> {
        for volume in self.volumes.values() {
            let Some(copy) = volume.copies.get(host) else { continue };
            let is_written = self.owner_of(volume).is_some() && !self.is_final(volume);
            if volume.is_deleted || is_written || copy.version.has_same_data(&volume.empty_version()) {
                continue;
            }
            let is_as_good = |other: &&HostName| {
                let is_usable = volume.copies[*other].integrity != Integrity::Damaged;
                *other != host && (is_usable || copy.integrity == Integrity::Damaged)
            };
            if !self.current_holders(volume).iter().any(is_as_good) {
                return Some(volume);
            }
        }
        None
    }

    /// Returns what is wrong with the copies of a volume at rest.
    #[must_use]
    pub fn diagnose_volume(&self, volume: &VolumeRecord) -> Option<Problem> {
        if self.missing_copies(volume) == 0 {
            return None;
        }
        let name = &volume.name;
        let holders = self.current_holders(volume);
        let Some(best) = holders.first() else {
            let recover = "run a workload with it; `pollux cluster recover` then lists the older copies".into();
            return Some(self.unavailable_content(volume, recover));
        };
        if volume.copies[*best].integrity == Integrity::Damaged {
            return Some(Problem {
                cause: format!("the volume {name} is damaged on {}", join(holders)),
                hint: format!(
                    "bring all hosts back; `pollux volume cp --damaged {name}:/ DIRECTORY` copies what is left"
                ),
            });
        }
        Some(Problem {
            cause: format!("the volume {name} has too few copies; {best} has one"),
            hint: "another host copies it automatically; if this persists, add a host, or free some space".into(),
        })
    }

    /// Explains that no host that is up has the content. `recover` says how to continue from another copy.
    fn unavailable_content(&self, volume: &VolumeRecord, recover: String) -> Problem {
        let name = &volume.name;
        let members = Vec::from_iter(volume.copies.keys().filter(|host| self.hosts.contains_key(host)));
        let mut holders = members.clone();
        holders.retain(|host| volume.is_current(&volume.copies[*host].version));
        if members.is_empty() {
            return Problem {
                cause: format!("no host has a copy of the volume {name}"),
                hint: format!(
                    "`pollux volume ls` lists the copies that were set aside; `pollux volume rm --abandon {name}` keeps those, and frees the name"
                ),
            };
        }
        if holders.is_empty() {
            return Problem { cause: format!("the newest copies of the volume {name} are gone"), hint: recover };
        }
        let holders = join(holders);
        Problem {
            cause: format!("no host with the newest data of the volume {name} is up"),
            hint: format!("bring {holders} back. Otherwise {recover}"),
        }
    }

    /// Returns why `workload` cannot get one of its volumes without an operator, or without a host that is down.
    pub(crate) fn volume_problem(&self, workload: &WorkloadState) -> Option<Problem> {
        for name in workload.wanted_volumes() {
            let Some(volume) = self.volumes.get(name) else {
                return Some(Problem {
                    cause: format!("the store has no record of the volume {name}"),
                    hint: format!(
                        "bring all hosts back; if none has it, `pollux volume create {name}` makes an empty one"
                    ),
                });
            };
            let awaited = join(self.awaited_hosts(volume));
            if !awaited.is_empty() {
                return Some(Problem {
                    cause: format!("the store was restored, and {awaited} may have newer data of the volume {name}"),
                    hint: format!("bring {awaited} back. Otherwise {}", recover_hint(workload)),
                });
            }
            let Some(owner) = &volume.owner else { continue };
            if volume.is_deleted {
                continue;
            }
            let other = &owner.workload;
            if self.owner_of(volume).is_none() {
                let cause =
                    format!("the volume {name} was in use by an earlier workload {other}, which the store lacks");
                return Some(Problem { cause, hint: recover_hint(workload) });
            }
            if !volume.is_owned_by(workload) {
                return Some(Problem {
                    cause: format!("the volume {name} belongs to the workload {other}"),
                    hint: format!("`pollux rm {other}` releases it, and keeps its data"),
                });
            }
            if let Some(holder) = self.newer_holder(volume) {
                let cause = format!("{holder} has newer data of the volume {name} than the store knows");
                return Some(Problem { cause, hint: recover_hint(workload) });
            }
            let local_copy = volume.copies.get(self.disk_host(workload));
            let is_unreadable = match self.is_final(volume) {
                true => volume.content.version.commit.is_none(),
                false => local_copy.is_some_and(|copy| copy.version.commit.is_none()),
            };
            if is_unreadable && volume.copies.values().any(|copy| copy.version.commit.is_some()) {
                let cause = format!("the metadata of the newest copy of the volume {name} is damaged");
                return Some(Problem { cause, hint: recover_hint(workload) });
            }
            let attached = self.reported_version(workload, self.disk_host(workload), volume);
            let is_local = attached.is_some_and(|version| volume.is_contained_in(version));
            if self.is_final(volume) && !volume.is_empty() && !is_local && self.current_holders(volume).is_empty() {
                return Some(self.unavailable_content(volume, recover_hint(workload)));
            }
        }
        None
    }

    /// Returns a volume that `workload` still lists, although it has left the workload.
    pub(crate) fn lost_attachment<'a>(&self, workload: &'a WorkloadState) -> Option<&'a Attachment> {
        let has_left = |attachment: &&Attachment| {
            self.volumes.get(&attachment.name).is_some_and(|volume| volume.has_left(attachment))
        };
        workload.attached.iter().find(has_left)
    }
}
