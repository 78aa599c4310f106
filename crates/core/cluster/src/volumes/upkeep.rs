//! Decides what a host does about its copy of each volume: when it labels, scrubs, fetches or deletes it.

use super::local::{LocalCopy, LocalVolume, PlannedVolumeStep, VolumeKey, VolumeStep};
use super::queries::WANTED_COPIES;
use super::record::{Integrity, VolumeCopy, VolumeRecord};
use crate::desired::{HostName, WorkloadState};
use crate::invariants;
use crate::lineage::Containment;
use crate::placement::has_report_space;
use crate::reconciler::Reconciler;
use crate::start::REPORT_DELAY;
use crate::view::ClusterView;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;
use pollux_types::Generation;

/// How long the hosts have to register their copies of a new content, before another host fetches it. `rm` followed by
/// `run` then reads and sends nothing.
const REGISTRATION_DELAY: Duration = Duration::from_secs(2);
/// How long a host may take to make a missing copy, plus the time at this rate, before the next host tries too.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);
const MIN_COPY_BYTES_PER_S: u64 = 4 << 20;
/// How long the record of a deleted volume remains. Every host that is up deletes its copy in that time.
const TOMBSTONE_AGE: Duration = Duration::from_secs(600);

impl Reconciler {
    /// Processes what this host has of each volume. It must have been read after the view. `now_ms` is the time in
    /// milliseconds since 1970.
    pub fn observe_volumes(&mut self, now_ms: u64, volumes: BTreeMap<VolumeKey, LocalVolume>) {
        self.now_ms = now_ms;
        self.volumes = volumes;
    }

    /// Returns this host's next step for each volume that needs one. A host that is shutting down takes no step.
    #[must_use]
    pub fn volume_steps(&self, view: &ClusterView) -> Vec<PlannedVolumeStep> {
        let mut steps = Vec::new();
        if view.reports.get(&self.local_host).is_none_or(|report| report.is_shutting_down) {
            return steps;
        }
        let absent = LocalVolume::default();
        let mut keys = BTreeSet::from_iter(self.volumes.keys().cloned());
        keys.extend(view.volumes.values().map(VolumeRecord::key));
        for key in keys {
            let local = self.volumes.get(&key).unwrap_or(&absent);
            if let Some(step) = self.choose_volume_step(view, &key, local) {
                invariants::check_volume_step(view, &self.local_host, &key, local, &step);
                steps.push(PlannedVolumeStep { volume: key, step });
            }
        }
        steps
    }

    fn choose_volume_step(&self, view: &ClusterView, key: &VolumeKey, local: &LocalVolume) -> Option<VolumeStep> {
        let stored = view.volumes.get(&key.name);
        if let Some(saved) = &local.saved
            && stored.is_none_or(|stored| stored.changed_ms < saved.changed_ms && stored.replaced_id != Some(saved.id))
        {
            // The hosts register their copies again. Until then, the entries say where to look.
            let mut restored = saved.clone();
            for copy in restored.copies.values_mut() {
                copy.integrity = copy.integrity.min(Integrity::Unverified);
            }
            return Some(VolumeStep::Update(Box::new(restored)));
        }
        let Some(volume) = stored else {
            let is_unused = local.copy.is_some() && local.is_released(view);
            return is_unused.then(|| VolumeStep::SetAside("no record of its volume exists".into()));
        };
        let age = Duration::from_millis(self.now_ms.abs_diff(volume.changed_ms)).min(self.connected_for());
        let upkeep = Upkeep { reconciler: self, view, host: &self.local_host, volume, local, age };
        if volume.is_deleted || volume.id != key.id { upkeep.remove(key) } else { upkeep.maintain() }
    }
}

/// What one host knows about one volume.
struct Upkeep<'a> {
    reconciler: &'a Reconciler,
    view: &'a ClusterView,
    host: &'a HostName,
    volume: &'a VolumeRecord,
    local: &'a LocalVolume,
    /// The time since the record's last change, or since the store may have been restored.
    age: Duration,
}

impl Upkeep<'_> {
    /// Returns the record's entry for this host's copy, if that has data.
    fn entry(&self) -> Option<VolumeCopy> {
        self.local.copy.as_ref()?.to_entry(self.volume.copies.get(self.host))
    }

    /// Returns the owner, if its next start is on this host.
    fn local_owner(&self) -> Option<&WorkloadState> {
        self.view.owner_of(self.volume).filter(|owner| self.view.disk_host(owner) == self.host)
    }

    fn is_backup_host(&self) -> bool {
        self.view.owner_of(self.volume).is_some_and(|owner| owner.backup_on(self.host).is_some())
    }

    /// Returns whether the content has all writes of `copy`.
    fn is_outdated_or_current(&self, copy: &VolumeCopy) -> bool {
        let content = VolumeCopy { version: self.volume.content.version.clone(), integrity: Integrity::Unverified };
        self.volume.is_current(&copy.version) || copy.reason_to_keep(&content).is_none()
    }

    /// Removes what this host has of the volume `key`, which was deleted or has lost its name.
    fn remove(&self, key: &VolumeKey) -> Option<VolumeStep> {
        let Self { view, volume, local, .. } = self;
        if local.is_open {
            return None;
        }
        if local.copy.is_some() {
            return local.is_released(view).then(|| self.remove_copy(key));
        }
        if local.saved.is_some() {
            return Some(VolumeStep::ForgetRecord);
        }
        let is_everyone_up = view.hosts.keys().all(|host| view.is_alive(host));
        let is_first_host = view.hosts.keys().next() == Some(self.host);
        let is_expired = volume.id == key.id && self.age > TOMBSTONE_AGE;
        let is_wanted = || view.workloads.values().any(|workload| workload.requirements.volumes.contains(&key.name));
        (is_expired && is_everyone_up && is_first_host && !is_wanted()).then_some(VolumeStep::DeleteRecord)
    }

    fn remove_copy(&self, key: &VolumeKey) -> VolumeStep {
        let volume = self.volume;
        let Some(copy) = self.entry() else { return VolumeStep::Delete };
        if volume.id != key.id && volume.replaced_id != Some(key.id) {
            return VolumeStep::SetAside("another volume has got its name".into());
        }
        // A restored store may have shown the operator an unused volume.
        let is_unknown = copy.version.containment_in(&volume.content.version) == Containment::Forked;
        if volume.id == key.id && volume.owner.is_none() && is_unknown {
            return VolumeStep::SetAside("it has writes that the deleted volume lacked".into());
        }
        VolumeStep::Delete
    }

    fn maintain(&self) -> Option<VolumeStep> {
        let Self { volume, local, .. } = self;
        let has_files = local.copy.is_some() || local.is_open;
        let needs_record = has_files || self.local_owner().is_some() || self.is_backup_host();
        if needs_record && local.saved.as_ref().is_none_or(|saved| saved.changed_ms < volume.changed_ms) {
            return Some(VolumeStep::SaveRecord);
        }
        if !needs_record && local.saved.is_some() {
            return Some(VolumeStep::ForgetRecord);
        }
        if let Some(step) = self.record_first_write() {
            return Some(step);
        }
        if local.is_open {
            return None;
        }
        if let Some(step) = self.relabel() {
            return Some(step);
        }
        let copy = self.entry();
        if volume.copies.get(self.host) != copy.as_ref() {
            let mut updated = VolumeRecord::clone(volume);
            updated.copies.retain(|host, _| host != self.host && self.view.hosts.contains_key(host));
            updated.copies.extend(copy.map(|copy| (self.host.clone(), copy)));
            return Some(VolumeStep::Update(Box::new(updated)));
        }
        if let Some(step) = self.obtain(copy.as_ref()) {
            return Some(step);
        }
        let own = local.copy.as_ref()?;
        if !self.view.is_at_rest(volume) || self.age < REGISTRATION_DELAY {
            return None;
        }
        if let Some(step) = self.adopt(own) {
            return Some(step);
        }
        if let Some(step) = self.drop_surplus(&copy?) {
            return Some(step);
        }
        own.is_scrub_due.then_some(VolumeStep::Scrub)
    }

    /// Records that this host has a replica from after the last seal.
    fn record_first_write(&self) -> Option<VolumeStep> {
        let owner = self.volume.owner.as_ref().filter(|owner| !owner.has_written)?;
        let replica = self.view.replica(self.host, &self.view.owner_of(self.volume)?.name)?;
        if replica.generation() <= owner.generation {
            return None;
        }
        let mut updated = self.volume.clone();
        updated.owner.as_mut()?.has_written = true;
        // If the store was restored, any later record of another host must still prevail.
        updated.changed_ms = updated.changed_ms.saturating_add(1);
        Some(VolumeStep::Update(Box::new(updated)))
    }

    /// Returns whether this host's `copy` can serve as a copy of the content.
    fn has_content(&self, copy: &VolumeCopy) -> bool {
        if self.volume.is_current(&copy.version) {
            return true;
        }
        let is_next_sealed = self.local_owner().is_some() && !self.local.is_released(self.view);
        is_next_sealed && self.volume.is_contained_in(&copy.version)
    }

    /// Makes a copy that no workload has a disk of the owner, or removes it if it can never become one.
    fn relabel(&self) -> Option<VolumeStep> {
        let Self { view, volume, local, .. } = self;
        if local.copy.is_none() || !local.is_released(view) {
            return None;
        }
        let Some(copy) = self.entry() else { return Some(VolumeStep::Delete) };
        let owner = view.owner_of(volume)?;
        let attachment = owner.attached.iter().find(|attachment| volume.matches(attachment))?;
        if !self.is_outdated_or_current(&copy) {
            // Until the owner runs, a recovery may choose this copy.
            view.primary_host(&owner.name)?;
            if self.reconciler.unrecorded_volume_fork(view, owner).is_some() {
                return None;
            }
            let reason = "it has writes that the workload has not started from".into();
            return Some(VolumeStep::SetAside(reason));
        }
        let is_current = view.is_final(volume) && volume.is_current(&copy.version);
        let is_disk_host = self.local_owner().is_some();
        let has_process = view.replica(self.host, &owner.name).is_some_and(|replica| replica.state.has_process());
        let has_space = is_disk_host
            || self.is_backup_host()
            || has_report_space(view, self.host, &owner.name, owner.requirements.disks);
        if has_process || !has_space {
            return None;
        }
        // An older copy among the disks of the last primary would pass for that primary's.
        if is_disk_host && !is_current {
            return None;
        }
        Some(VolumeStep::Relabel {
            workload: owner.name.clone(),
            attachment: attachment.clone(),
            generation: if is_current { volume.content.version.generation } else { Generation(0) },
            is_from_primary: is_disk_host,
        })
    }

    /// Gets the content, if this host should have it and lacks it.
    fn obtain(&self, copy: Option<&VolumeCopy>) -> Option<VolumeStep> {
        let Self { view, volume, .. } = self;
        let has_content = copy.is_some_and(|copy| self.has_content(copy));
        let needs_repair =
            copy.is_some_and(|copy| copy.integrity == Integrity::Damaged && volume.is_current(&copy.version));
        if has_content && !needs_repair {
            return None;
        }
        if !view.is_final(volume) || view.may_be_outdated(volume) {
            return None;
        }
        let is_needed_here = self.local_owner().is_some_and(|owner| self.is_needed_by(owner));
        if !is_needed_here && !self.should_add_copy() {
            return None;
        }
        if volume.is_empty() {
            return Some(VolumeStep::Create);
        }
        let mut sources = Vec::from_iter(view.current_holders(volume).into_iter().cloned());
        sources.retain(|host| host != self.host);
        let is_source_damaged = volume.copies[sources.first()?].integrity == Integrity::Damaged;
        // Damage is spread only if the workload could not run otherwise, or to keep the other files twice.
        let is_only_copy_damaged = is_source_damaged && sources.len() < WANTED_COPIES;
        let is_second_copy = copy.is_none() && is_only_copy_damaged;
        let accepts_damage = !has_content && (is_needed_here || is_second_copy);
        if is_source_damaged && !accepts_damage && !needs_repair {
            return None;
        }
        Some(VolumeStep::Fetch { sources, accepts_damage })
    }

    /// Returns whether nothing but its volumes keeps `owner` from starting on this host.
    fn is_needed_by(&self, owner: &WorkloadState) -> bool {
        let claim = self.view.claims.get(&owner.name);
        let may_start = claim.is_some_and(|claim| self.view.check_start(owner, claim).is_ok());
        may_start && owner.wanted_volumes().contains(&self.volume.name)
    }

    fn should_add_copy(&self) -> bool {
        let Some(since) = self.reconciler.lacks_copy_since.get(&self.volume.id) else { return false };
        // The transfer itself uses up the space for which this host was chosen.
        if self.local.is_fetching {
            return true;
        }
        let Some(rank) = self.next_holders().iter().position(|host| *host == self.host) else { return false };
        let timeout = COPY_TIMEOUT + Duration::from_secs(self.volume.content.allocated_bytes / MIN_COPY_BYTES_PER_S);
        self.reconciler.now.saturating_sub(*since) >= REGISTRATION_DELAY + timeout.saturating_mul(rank as u32)
    }

    /// Returns the hosts that could make another copy: first those in another rack, those that could run a workload with
    /// it, and those whose copy it replaces.
    fn next_holders(&self) -> Vec<&HostName> {
        let Self { view, volume, .. } = self;
        let holders = view.reliable_holders(volume);
        let mut candidates = Vec::new();
        for (name, host) in &view.hosts {
            let Some(report) = view.reports.get(name) else { continue };
            let has_space =
                view.host_defect(name).is_none() && report.unpromised_bytes >= volume.content.allocated_bytes;
            // Such a copy makes the owner's next start wait for an operator.
            let is_disputed = volume.copies.get(name).is_some_and(|copy| {
                volume.owner.is_some() && copy.version.containment_in(&volume.content.version) > Containment::Unproven
            });
            if view.is_alive(name) && !host.draining && has_space && !is_disputed && !holders.contains(&name) {
                candidates.push(host);
            }
        }
        let first = volume.id.checked_rem(candidates.len() as u64).unwrap_or(0);
        candidates.rotate_left(first as usize);
        let needed_memory = view.owner_of(volume).map_or(1, |owner| owner.requirements.memory_bytes);
        candidates.sort_by_key(|host| {
            let shares_rack = host.rack.is_some() && holders.iter().any(|holder| view.hosts[*holder].rack == host.rack);
            let copy = volume.copies.get(&host.name);
            let can_repair = copy.is_some_and(|copy| volume.is_current(&copy.version));
            let lacks_memory = view.reports[&host.name].memory_bytes < needed_memory;
            (shares_rack, lacks_memory, copy.is_none(), !can_repair)
        });
        candidates.into_iter().map(|host| &host.name).collect()
    }

    /// Makes `own` the content of a detached volume, if it contains that and no copy equals it. An interrupted resize
    /// leaves such a copy.
    fn adopt(&self, own: &LocalCopy) -> Option<VolumeStep> {
        let Self { view, volume, .. } = self;
        let content = own.content.as_ref().filter(|content| volume.is_contained_in(&content.version))?;
        let has_current_copy = volume.copies.values().any(|copy| volume.is_current(&copy.version));
        if has_current_copy || volume.owner.is_some() || view.may_be_outdated(volume) {
            return None;
        }
        let mut updated = VolumeRecord::clone(volume);
        updated.set_content(self.host, content.clone(), own.integrity);
        updated.mark_changed(self.reconciler.now_ms);
        Some(VolumeStep::Update(Box::new(updated)))
    }

    /// Removes an old or damaged copy that no workload has, once enough other hosts have verified theirs.
    fn drop_surplus(&self, copy: &VolumeCopy) -> Option<VolumeStep> {
        let Self { view, volume, .. } = self;
        let is_useful = volume.is_current(&copy.version) && copy.integrity != Integrity::Damaged;
        let is_settled = self.age > REPORT_DELAY && !view.may_be_outdated(volume);
        if is_useful || !self.local.is_released(view) || !is_settled {
            return None;
        }
        let mut verified = view.reliable_holders(volume);
        verified.retain(|host| volume.copies[*host].integrity == Integrity::Intact);
        if verified.len() < WANTED_COPIES {
            return None;
        }
        Some(match copy.reason_to_keep(&volume.copies[verified[0]]) {
            Some(reason) => VolumeStep::SetAside(reason),
            None => VolumeStep::Delete,
        })
    }
}
