//! Chooses the copy of each volume from which an operator's recovery continues.
//!
//! The chosen host's own copy is used. If it has none, it gets the newest one that a host which is up has.

use super::record::{Integrity, VolumeContent, VolumeCopy, VolumeRecord};
use crate::copies::Recovery;
use crate::desired::{HostName, WorkloadState};
use crate::lineage::{Containment, DiskVersion};
use crate::view::ClusterView;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;

/// What a recovery does to a workload's volumes.
#[derive(Debug, Default)]
pub(crate) struct VolumeChoices {
    /// The records, with the chosen versions as their contents.
    pub(crate) volumes: Vec<VolumeRecord>,
    pub(crate) losses: Vec<String>,
    /// Whether each volume continues from its final content.
    pub(crate) are_current: bool,
}

impl Recovery {
    /// Returns the records to write once the claim has been reassigned. `now_ms` is in milliseconds since 1970.
    #[must_use]
    pub fn volume_records(&self, workload: &WorkloadState, now_ms: u64) -> Vec<VolumeRecord> {
        let mut volumes = self.volumes.clone();
        for volume in &mut volumes {
            if !volume.is_owned_by(workload) {
                volume.take(workload, self.generation, now_ms);
            }
            volume.seal(self.generation, now_ms);
        }
        volumes
    }
}

impl VolumeRecord {
    /// Makes `version` the content, and registers it as the copy of `holder`, which may not have done so yet. Returns
    /// what is known about the integrity of that copy.
    pub(crate) fn continue_from(&mut self, holder: &HostName, version: DiskVersion) -> Integrity {
        let registered = self.copies.get(holder).filter(|copy| version.has_same_data(&copy.version));
        let integrity = registered.map_or(Integrity::Unverified, |copy| copy.integrity);
        self.set_content(holder, VolumeContent { version, ..self.content.clone() }, integrity);
        integrity
    }
}

impl ClusterView {
    /// Returns the hosts that have, or have last reported, something that `workload` could continue from.
    #[must_use]
    pub fn recovery_candidates(&self, workload: &WorkloadState) -> Vec<&HostName> {
        let volumes = self.recoverable_volumes(workload);
        let needs_no_copy = !workload.requirements.has_data && volumes.is_empty();
        let are_empty = !volumes.is_empty() && volumes.iter().all(|volume| volume.is_empty() && self.is_final(volume));
        let mut hosts = Vec::new();
        for host in self.hosts.keys() {
            let has_files =
                self.last_report(host, &workload.name).is_some_and(|replica| needs_no_copy || replica.copy.is_some());
            if has_files || are_empty || volumes.iter().any(|volume| volume.copies.contains_key(host)) {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Returns the volumes that a recovery of `workload` decides about.
    fn recoverable_volumes(&self, workload: &WorkloadState) -> Vec<&VolumeRecord> {
        let mut volumes = Vec::new();
        for volume in self.volumes.values() {
            let has_lost_owner = volume.owner.is_some() && !volume.is_deleted && self.owner_of(volume).is_none();
            let may_have_unknown_owner = volume.owner.is_none() && self.may_be_outdated(volume);
            let is_in_doubt = has_lost_owner || may_have_unknown_owner;
            let blocks_start = is_in_doubt && workload.requirements.volumes.contains(&volume.name);
            if volume.is_owned_by(workload) || blocks_start {
                volumes.push(volume);
            }
        }
        volumes
    }

    /// Returns the version of `volume` among the complete disks that `host` reports for `workload`.
    pub(crate) fn reported_version(
        &self,
        workload: &WorkloadState,
        host: &HostName,
        volume: &VolumeRecord,
    ) -> Option<&DiskVersion> {
        let copy = self.last_copy(host, workload)?;
        if copy.is_incomplete || copy.is_damaged || copy.versions.len() != workload.attached.len() {
            return None;
        }
        let slot = workload.attached.iter().position(|attachment| volume.matches(attachment))?;
        Some(&copy.versions[slot]).filter(|version| !version.is_missing())
    }

    /// Returns the host whose copy `host` continues from.
    fn best_holder<'a>(&self, volume: &'a VolumeRecord, host: &HostName) -> Option<&'a HostName> {
        let mut best: Option<&HostName> = None;
        for (holder, copy) in &volume.copies {
            if !self.is_member_up(holder) || copy.version.commit.is_none() {
                continue;
            }
            if holder == host {
                return Some(holder);
            }
            let is_better = |other: &VolumeCopy| match other.version.has_same_data(&copy.version) {
                true => copy.integrity > other.integrity,
                false => other.version.containment_in(&copy.version) == Containment::Contained,
            };
            if best.is_none_or(|best| is_better(&volume.copies[best])) {
                best = Some(holder);
            }
        }
        best
    }

    /// Plans to continue the volumes of `workload` on `host`. Fails with the reason if that host cannot get one.
    pub(crate) fn choose_volumes(&self, workload: &WorkloadState, host: &HostName) -> Result<VolumeChoices, String> {
        let volumes = self.recoverable_volumes(workload);
        let mut choices = VolumeChoices { are_current: !volumes.is_empty(), ..VolumeChoices::default() };
        let has_any_copy = volumes.iter().any(|volume| self.best_holder(volume, host) == Some(host));
        for volume in volumes {
            let name = &volume.name;
            let is_final = self.is_final(volume);
            let reported = self.reported_version(workload, host, volume);
            let holder = if reported.is_some() { Some(host) } else { self.best_holder(volume, host) };
            if reported.is_none() && !has_any_copy && !(is_final && volume.is_empty()) {
                return Err(format!("{host} has no usable copy of the volume {name}"));
            }
            let mut chosen = volume.clone();
            if let Some(version) = reported {
                chosen.content.version = version.clone();
            } else if let Some(holder) = holder {
                // The copy may have a generation of another workload.
                chosen.content.version =
                    DiskVersion { generation: Generation(0), ..volume.copies[holder].version.clone() };
            } else if !volume.is_empty() {
                return Err(format!("no host that is up has a copy of the volume {name}"));
            }
            let is_current = is_final && volume.is_contained_in(&chosen.content.version);
            choices.are_current &= is_current;
            let is_behind = volume.content.version.containment_in(&chosen.content.version) > Containment::Unproven;
            // The comparison of the workload's disks covers the other cases.
            if !is_current && (reported.is_none() || is_final || is_behind) {
                choices.losses.push(describe_loss(&chosen, holder));
            }
            if let Some(holder) = holder
                && chosen.continue_from(holder, chosen.content.version.clone()) == Integrity::Damaged
            {
                choices.losses.push(format!("the volume {name} has damaged files on {holder}"));
            }
            if let Some(newer) =
                self.newer_holder(volume).filter(|newer| !chosen.is_current(&volume.copies[*newer].version))
            {
                choices.losses.push(format!("the copy of the volume {name} on {newer} has writes that this one lacks"));
            }
            for awaited in self.awaited_hosts(volume) {
                choices.losses.push(format!("{awaited} is down, and may have newer data"));
            }
            choices.volumes.push(chosen);
        }
        Ok(choices)
    }
}

fn describe_loss(chosen: &VolumeRecord, holder: Option<&HostName>) -> String {
    let name = &chosen.name;
    let commit = chosen.content.version.commit.unwrap_or(0);
    match holder {
        Some(holder) => format!("the volume {name} continues from commit {commit} on {holder}; later writes are lost"),
        None => format!("the volume {name} starts empty; all writes to it are lost"),
    }
}
