//! Makes a workload that does not run own the volumes that it should have.
//!
//! The volume's record decides who owns it. The workload's list of attachments follows the volumes' records, and each
//! host's labels follow that list (`upkeep`). Each of these is one step, so an interruption needs no rollback.

use super::local::LocalCopy;
use super::record::{Attachment, Integrity, Owner, VolumeRecord};
use crate::desired::{DesiredState, WorkloadState};
use crate::diagnosis::{Problem, recover_hint};
use crate::numbers::OperationNumber;
use crate::reconciler::{Reconciler, Step, update_step};
use crate::start::REPORT_DELAY;
use crate::view::{ClaimState, ClusterView};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;

impl WorkloadState {
    /// Returns the names of the volumes that it should have, in slot order.
    #[must_use]
    pub fn wanted_volumes(&self) -> &[String] {
        let is_leaving = self.requested.is_removal_requested || self.requested.desired == DesiredState::Deleted;
        if is_leaving { &[] } else { &self.requirements.volumes }
    }

    /// Whether the attached volumes differ from the wanted ones.
    #[must_use]
    pub fn needs_volume_exchange(&self) -> bool {
        !self.attached.iter().map(|attachment| &attachment.name).eq(self.wanted_volumes())
    }
}

impl VolumeRecord {
    /// Records that the content has all writes of the owner, whose last generation is `generation`.
    pub(crate) fn seal(&mut self, generation: Generation, now_ms: u64) {
        let owner = self.owner.as_mut().expect("only an owner seals a volume");
        owner.generation = generation;
        owner.has_written = false;
        self.mark_changed(now_ms);
    }

    /// Makes `workload`, whose last generation is `generation`, the owner.
    pub(crate) fn take(&mut self, workload: &WorkloadState, generation: Generation, now_ms: u64) {
        self.mark_changed(now_ms);
        self.owner = Some(Owner {
            workload: workload.name.clone(),
            record_id: workload.requirements.record_id,
            since_ms: self.changed_ms,
            generation,
            has_written: false,
        });
        // Each workload counts its own generations.
        self.content.version.generation = Generation(0);
    }
}

impl ClusterView {
    /// Requests the removal of the stopped `workload`, whose newest claim is `claim`. With `deletes_data`, the caller must then
    /// delete its anonymous volumes. Fails, and changes nothing, if another volume could not keep all its data.
    pub fn request_removal(
        &self,
        workload: &mut WorkloadState,
        claim: &ClaimState,
        deletes_data: bool,
    ) -> Result<(), Problem> {
        assert_ne!(workload.requested.desired, DesiredState::Running, "the caller has stopped it");
        let mut keeps_volume = false;
        for volume in self.volumes.values() {
            let will_be_deleted = deletes_data && volume.is_anonymous;
            if volume.is_deleted || will_be_deleted {
                continue;
            }
            let is_owned = volume.belongs_to(workload);
            // Its host may be taking the volume now.
            keeps_volume |= is_owned || workload.wanted_volumes().contains(&volume.name);
            let is_finished = volume.is_sealed(claim) && self.is_final(volume) && !self.may_start_unseen(workload);
            if is_owned
                && !is_finished
                && let Err(cause) = self.idle_disk_host(workload, claim)
            {
                let cause = format!("cannot remove {} and keep its volume {}: {cause}", workload.name, volume.name);
                return Err(Problem { cause, hint: self.removal_hint(workload, volume) });
            }
        }
        if keeps_volume {
            workload.requested.is_removal_requested = true;
        } else {
            workload.requested.desired = DesiredState::Deleted;
        }
        Ok(())
    }

    /// Returns whether a host that is down may have launched a primary of `workload` whose claim has not arrived yet. That
    /// primary would write its copies of the volumes, so they must stay the workload's until the host returns, or until a
    /// recovery makes that claim fail.
    fn may_start_unseen(&self, workload: &WorkloadState) -> bool {
        let host = self.disk_host(workload);
        let is_down = self.hosts.contains_key(host) && !self.is_alive(host);
        let claimed_number = self.claims.get(&workload.name).map_or(OperationNumber(0), |claim| claim.number);
        is_down && workload.phase.start().is_some_and(|start| start > claimed_number)
    }

    fn removal_hint(&self, workload: &WorkloadState, volume: &VolumeRecord) -> String {
        let is_everyone_up = self.hosts.keys().all(|host| self.is_alive(host));
        if is_everyone_up && self.recovery_candidates(workload).is_empty() {
            return format!("no host has a copy; `pollux volume rm --abandon {}` frees the name", volume.name);
        }
        recover_hint(workload)
    }
}

fn update_volumes(volumes: Vec<VolumeRecord>) -> Option<Step> {
    if volumes.is_empty() { None } else { Some(Step::UpdateVolumes(volumes)) }
}

impl Reconciler {
    /// Returns this host's copy of `attachment`, if it is labeled for the workload.
    fn attached_copy(&self, attachment: &Attachment) -> Option<&LocalCopy> {
        let local = self.volumes.get(&attachment.key())?;
        if local.is_labeled_for(attachment) { local.copy.as_ref() } else { None }
    }

    /// Returns whether a replica of `workload` on this host may use the copies that the host has, and whether the host
    /// could repair their records.
    pub(crate) fn are_copies_attached(&self, workload: &WorkloadState) -> bool {
        workload.attached.iter().all(|attachment| {
            let Some(local) = self.volumes.get(&attachment.key()) else { return false };
            let is_usable = local.copy.is_none() || local.is_labeled_for(attachment);
            local.saved.is_some() && !local.is_open && is_usable
        })
    }

    /// Returns whether a process in the directory of `workload` uses one of its volumes under an earlier ownership.
    pub(crate) fn is_volume_open(&self, workload: &WorkloadState) -> bool {
        workload.attached.iter().any(|current| {
            let Some(local) = self.volumes.get(&current.key()) else { return false };
            let Some(user) = &local.user else { return false };
            local.is_open && user.workload == workload.name && user.attachment.since_ms < current.since_ms
        })
    }

    /// Returns the next step towards the wanted volumes. This host must have the newest disks of `workload`, and no replica
    /// may be able to write them.
    pub(crate) fn exchange_volumes(
        &self,
        view: &ClusterView,
        workload: &WorkloadState,
        claim: &ClaimState,
    ) -> Option<Step> {
        assert!(!claim.is_held, "no backup can take over any more");
        let is_settled = !workload.needs_volume_exchange() && self.attachments(view, workload) == workload.attached;
        // An ordinary restart does not wait for the store to take its volumes' contents.
        if is_settled && workload.requested.desired == DesiredState::Running {
            return None;
        }
        if let Some(step) = self.seal(view, workload, claim) {
            return Some(step);
        }
        let mut changed = self.released_volumes(view, workload);
        changed.extend(self.taken_volumes(view, workload, claim));
        if !changed.is_empty() {
            return update_volumes(changed);
        }
        let mut updated = self.with_attachments(view, workload)?;
        // The other hosts' reports describe other disks, and this host's copy is known to be the newest.
        updated.recovered_generation = workload.recovered_generation.max(claim.generation);
        Some(update_step(updated, None))
    }

    /// Returns the steps of an exchange that need no copy, for a workload whose newest disks cannot be used.
    pub(crate) fn exchange_without_disks(&self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        let has_process = view.replicas(&workload.name).any(|(_, replica)| replica.state.has_process());
        if has_process || self.connected_for() <= REPORT_DELAY {
            return None;
        }
        if workload.requested.is_removal_requested
            && !view.may_start_unseen(workload)
            && let Some(step) = update_volumes(self.released_volumes(view, workload))
        {
            return Some(step);
        }
        let mut updated = self.with_attachments(view, workload)?;
        let host = view.disk_host(workload);
        // An operator has removed the workload, and a restored store has brought it back.
        let is_removed = view.is_alive(host) && view.replica(host, &workload.name).is_none();
        if is_removed
            && updated.requested.desired == DesiredState::Running
            && let Some(lost) = view.lost_attachment(workload)
        {
            updated.request_stop();
            updated.note = Some(format!("it had released the volume {} before the store was restored", lost.name));
        }
        // A new order alone would make the reports of hosts that are down seem to describe other volumes.
        let is_reordered = updated.attached.len() == workload.attached.len()
            && updated.attached.iter().all(|attachment| workload.attached.contains(attachment));
        (!is_reordered || updated.requested.desired == DesiredState::Deleted).then(|| update_step(updated, None))
    }

    /// Makes this host's copies the contents of the workload's volumes.
    fn seal(&self, view: &ClusterView, workload: &WorkloadState, claim: &ClaimState) -> Option<Step> {
        let mut sealed = Vec::new();
        for attachment in &workload.attached {
            let Some(volume) = view.volumes.get(&attachment.name) else { continue };
            let Some(copy) = self.attached_copy(attachment) else { continue };
            let Some(content) = &copy.content else { continue };
            // An operator may have imported data since the last seal. A copy that has lost data is repaired instead.
            let is_newer = volume.is_contained_in(&content.version) && !volume.is_current(&content.version);
            let is_recorded = volume.is_sealed(claim) && !is_newer;
            if is_recorded || !volume.matches(attachment) || view.may_be_outdated(volume) {
                continue;
            }
            let mut volume = volume.clone();
            volume.set_content(&self.local_host, content.clone(), copy.integrity);
            volume.seal(claim.generation, self.now_ms);
            sealed.push(volume);
        }
        update_volumes(sealed)
    }

    fn released_volumes(&self, view: &ClusterView, workload: &WorkloadState) -> Vec<VolumeRecord> {
        let mut released = Vec::new();
        for volume in view.owned_volumes(workload) {
            if !workload.wanted_volumes().contains(&volume.name)
                && view.is_final(volume)
                && !view.may_be_outdated(volume)
            {
                let mut volume = VolumeRecord { owner: None, ..volume.clone() };
                volume.mark_changed(self.now_ms);
                released.push(volume);
            }
        }
        released
    }

    fn taken_volumes(&self, view: &ClusterView, workload: &WorkloadState, claim: &ClaimState) -> Vec<VolumeRecord> {
        let mut taken = Vec::new();
        for name in workload.wanted_volumes() {
            let Some(volume) = view.volumes.get(name) else { continue };
            let is_attached = workload.attached.iter().any(|attachment| attachment.name == *name);
            let is_taken = volume.owner.is_some() && !volume.is_deleted;
            if is_attached || is_taken || self.is_in_doubt(view, volume) {
                continue;
            }
            let mut volume = if volume.is_deleted { volume.recreated(self.now_ms) } else { volume.clone() };
            volume.take(workload, claim.generation, self.now_ms);
            taken.push(volume);
        }
        taken
    }

    /// Returns whether this host or another one may be about to write a newer record back.
    fn is_in_doubt(&self, view: &ClusterView, volume: &VolumeRecord) -> bool {
        let saved = self.volumes.get(&volume.key()).and_then(|local| local.saved.as_ref());
        view.may_be_outdated(volume) || saved.is_some_and(|saved| saved.changed_ms > volume.changed_ms)
    }

    /// Returns the attachments that the volumes' records give `workload`, in slot order.
    fn attachments(&self, view: &ClusterView, workload: &WorkloadState) -> Vec<Attachment> {
        let is_store_repaired = self.have_all_hosts_reported(view);
        let mut attached = workload.attached.clone();
        attached.retain(|attachment| match view.volumes.get(&attachment.name) {
            Some(volume) if volume.matches(attachment) => true,
            Some(volume) if volume.has_left(attachment) => false,
            _ => !is_store_repaired,
        });
        let slot = |name: &String| workload.requirements.volumes.iter().position(|specified| specified == name);
        let mut added = Vec::from_iter(view.owned_volumes(workload));
        added.retain(|volume| attached.iter().all(|attachment| attachment.name != volume.name));
        added.sort_by_key(|volume| slot(&volume.name));
        for volume in added {
            let owner = volume.owner.as_ref().expect("the workload owns it");
            attached.push(Attachment {
                name: volume.name.clone(),
                id: volume.id,
                since_ms: owner.since_ms,
                image_bytes: volume.content.image_bytes,
                after_generation: owner.generation,
            });
        }
        attached.sort_by_key(|attachment| slot(&attachment.name));
        attached
    }

    /// Returns the record with its current attachments, unless it has them. A requested removal follows the last one.
    fn with_attachments(&self, view: &ClusterView, workload: &WorkloadState) -> Option<WorkloadState> {
        let attached = self.attachments(view, workload);
        let is_removed = workload.requested.is_removal_requested && attached.is_empty();
        if attached == workload.attached && !is_removed {
            return None;
        }
        let mut updated = workload.clone();
        updated.requirements.has_data = !attached.is_empty();
        updated.attached = attached;
        updated.requested.changed_ms = self.now_ms.max(workload.requested.changed_ms.saturating_add(1));
        if is_removed {
            updated.requested.desired = DesiredState::Deleted;
        }
        Some(updated)
    }

    /// Returns whether this host has all that `workload` must start from.
    pub(crate) fn has_all_volumes(&self, view: &ClusterView, workload: &WorkloadState) -> bool {
        for attachment in &workload.attached {
            let Some(volume) = view.volumes.get(&attachment.name) else { return false };
            let registered = volume.copies.get(&self.local_host);
            let Some(copy) = self.attached_copy(attachment).and_then(|copy| copy.to_entry(registered)) else {
                return false;
            };
            if !volume.matches(attachment) || self.is_in_doubt(view, volume) || view.newer_holder(volume).is_some() {
                return false;
            }
            if !view.is_final(volume) {
                continue;
            }
            // Any host can create an empty volume again.
            let has_source =
                volume.is_empty() || view.current_holders(volume).iter().any(|host| **host != self.local_host);
            let can_repair =
                has_source && volume.is_current(&copy.version) && self.volume_failure(attachment).is_none();
            let awaits_repair = copy.integrity == Integrity::Damaged && can_repair;
            if awaits_repair || !volume.is_contained_in(&copy.version) {
                return false;
            }
        }
        !workload.needs_volume_exchange()
    }

    fn volume_failure(&self, attachment: &Attachment) -> Option<&String> {
        self.volumes.get(&attachment.key())?.failure.as_ref()
    }

    /// Returns the step that executes the pending start `number`, or that ends it because a volume cannot be had.
    pub(crate) fn start_with_volumes(
        &self,
        view: &ClusterView,
        workload: &WorkloadState,
        number: OperationNumber,
    ) -> Option<Step> {
        if self.has_all_volumes(view, workload) {
            return Some(Step::Start(number));
        }
        let cause = match view.volume_problem(workload) {
            Some(problem) => problem.cause,
            None => workload.attached.iter().find_map(|attachment| self.volume_failure(attachment))?.clone(),
        };
        Some(Step::FailStart { number, cause })
    }
}
