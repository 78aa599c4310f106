//! A model of named volumes: the hosts' copies, the execution of the reconciler's steps, and the operator's commands.
//!
//! The volumes of the workload `db` are `db`, `db.2` and so on. Each has a [`History`], which outlives the workload.

use super::*;
use pollux_cluster::RecordId;
use pollux_types::Generation;

/// How often an idle copy is scrubbed, in ticks.
const SCRUB_TICKS: u64 = 300;

/// The result of a scrub, which is void once the data changes.
#[derive(Clone, Copy, Debug)]
pub struct Scrub {
    data: Data,
    integrity: Integrity,
    tick: u64,
}

/// What a host has of one volume. The model keeps a copy that is a workload's disk in [`Directory::disks`].
#[derive(Clone, Debug, Default)]
pub struct VolumeDirectory {
    saved: Option<VolumeRecord>,
    pub detached: Option<Disk>,
    /// The workload for which the detached copy is still labeled.
    last_user: Option<VolumeUser>,
}

impl Disk {
    fn last_scrub(&self) -> Option<Scrub> {
        self.scrub.filter(|scrub| scrub.data == self.data)
    }

    pub fn is_readable(&self) -> bool {
        !self.copy.is_incomplete && !self.copy.is_damaged && self.lineage.branch != BranchId::default()
    }

    fn scrub(&mut self, tick: u64) {
        let integrity = if self.has_bad_block || self.copy.is_damaged { Integrity::Damaged } else { Integrity::Intact };
        self.scrub = Some(Scrub { data: self.data, integrity, tick });
    }

    fn content(&self) -> VolumeContent {
        let host_space::Usage { capacity_bytes, used_bytes } = self.usage;
        VolumeContent {
            version: self.version(true),
            image_bytes: 0,
            capacity_bytes,
            used_bytes,
            allocated_bytes: used_bytes,
        }
    }

    fn to_local_copy(&self, is_open: bool, tick: u64) -> LocalCopy {
        let has_data = !is_open && !self.copy.is_incomplete && self.lineage.branch != BranchId::default();
        let scrub = if has_data { self.last_scrub() } else { None };
        LocalCopy {
            content: has_data.then(|| self.content()),
            integrity: scrub.map_or(Integrity::Unverified, |scrub| scrub.integrity),
            is_scrub_due: scrub.is_none_or(|scrub| tick > scrub.tick + SCRUB_TICKS),
        }
    }
}

impl SimHost {
    /// Returns the workload whose disk the copy of the volume `key` is.
    fn user_of(&self, key: &VolumeKey) -> Option<&WorkloadName> {
        let has_copy = |directory: &Directory| {
            let is_listed = directory.attachment(&key.name).is_some_and(|attachment| attachment.id == key.id);
            is_listed && directory.disks.contains_key(&key.name)
        };
        self.directories.iter().find(|(_, directory)| has_copy(directory)).map(|(name, _)| name)
    }

    /// Returns the copy of the volume `key`.
    pub fn copy_of(&self, key: &VolumeKey) -> Option<&Disk> {
        let detached = self.volumes.get(key).and_then(|directory| directory.detached.as_ref());
        let Some(user) = self.user_of(key) else { return detached };
        assert!(detached.is_none(), "a host has one copy of {key:?}");
        self.directories[user].disks.get(&key.name)
    }

    fn copy_mut(&mut self, key: &VolumeKey) -> Option<&mut Disk> {
        match self.user_of(key).cloned() {
            Some(user) => self.directories.get_mut(&user)?.disks.get_mut(&key.name),
            None => self.volumes.get_mut(key)?.detached.as_mut(),
        }
    }

    fn take_copy(&mut self, key: &VolumeKey) -> Option<Disk> {
        match self.user_of(key).cloned() {
            Some(user) => self.directories.get_mut(&user)?.disks.remove(&key.name),
            None => {
                let directory = self.volumes.get_mut(key)?;
                directory.last_user = None;
                directory.detached.take()
            }
        }
    }

    /// Replaces the host's own record of `workload`. That decides which of the copies with its labels are its disks.
    pub(super) fn set_record(&mut self, workload: &WorkloadName, record: Option<WorkloadState>) {
        let directory = self.directories.entry(workload.clone()).or_default();
        for attachment in directory.attachments().to_vec() {
            let Some(disk) = directory.disks.remove(&attachment.name) else { continue };
            let volume = self.volumes.entry(attachment.key()).or_default();
            assert!(volume.detached.replace(disk).is_none(), "a host has one copy of {}", attachment.name);
            volume.last_user = Some(VolumeUser { workload: workload.clone(), attachment });
        }
        directory.record = record;
        for attachment in directory.attachments().to_vec() {
            let Some(volume) = self.volumes.get_mut(&attachment.key()) else { continue };
            let is_own =
                |user: &mut VolumeUser| user.workload == *workload && user.attachment.since_ms == attachment.since_ms;
            if volume.last_user.take_if(is_own).is_some() {
                directory.disks.extend(volume.detached.take().map(|disk| (attachment.name, disk)));
            }
        }
    }

    pub(super) fn local_volumes(&self, tick: u64) -> BTreeMap<VolumeKey, LocalVolume> {
        let mut volumes = BTreeMap::<VolumeKey, LocalVolume>::new();
        for (key, VolumeDirectory { saved, detached, .. }) in &self.volumes {
            let local = volumes.entry(key.clone()).or_default();
            local.saved.clone_from(saved);
            local.copy = detached.as_ref().map(|disk| disk.to_local_copy(false, tick));
        }
        for (name, directory) in &self.directories {
            let has_process = self.processes.contains_key(name);
            for attachment in directory.attachments() {
                let disk = directory.disks.get(&attachment.name);
                let may_create_copy = has_process && self.copy_of(&attachment.key()).is_none();
                if disk.is_some() || may_create_copy {
                    let local = volumes.entry(attachment.key()).or_default();
                    local.copy = disk.map(|disk| disk.to_local_copy(has_process, tick));
                    local.user = Some(VolumeUser { workload: name.clone(), attachment: attachment.clone() });
                    local.is_open = has_process;
                }
            }
        }
        for (key, failed_at) in &self.failed_fetches {
            if tick < failed_at + SCRUB_TICKS / 10 {
                volumes.entry(key.clone()).or_default().failure = Some("cannot get the data".into());
            }
        }
        volumes
    }
}

impl SimCluster {
    /// Returns all volumes that `workload` may have. The first one has its name.
    pub fn volume_names(&self, workload: &str) -> Vec<DiskName> {
        let others = (2..=self.volume_count).map(|number| format!("{workload}.{number}"));
        [workload.into()].into_iter().chain(others).collect()
    }

    /// Replaces a volume's record if it is still `old`.
    pub(super) fn replace_volume(&mut self, old: Option<&VolumeRecord>, new: VolumeRecord) {
        if self.store.view.volumes.get(&new.name) == old {
            self.store.view.volumes.insert(new.name.clone(), new);
        }
    }

    /// Executes a step that the host `name` has derived from `view`.
    pub(super) fn execute_volume_step(&mut self, name: &HostName, view: &ClusterView, planned: PlannedVolumeStep) {
        let PlannedVolumeStep { volume: key, step } = planned;
        let stored = view.volumes.get(&key.name);
        let tick = self.tick;
        let sim_host = self.host_mut(&name.0);
        match step {
            VolumeStep::Update(new) => self.replace_volume(stored, *new),
            VolumeStep::DeleteRecord => self.store.view.volumes.retain(|_, volume| Some(&*volume) != stored),
            VolumeStep::SaveRecord => sim_host.volumes.entry(key).or_default().saved = stored.cloned(),
            VolumeStep::ForgetRecord => drop(sim_host.volumes.remove(&key)),
            VolumeStep::Create => self.install(name, &view.volumes[&key.name], Disk::default()),
            VolumeStep::Fetch { sources, accepts_damage } => {
                self.fetch(name, &view.volumes[&key.name], &sources, accepts_damage)
            }
            VolumeStep::Scrub => sim_host.copy_mut(&key).expect("the copy exists").scrub(tick),
            VolumeStep::Relabel { workload, attachment, generation, is_from_primary } => {
                let is_prepared = self.prepare_directory(name, &view.workloads[&workload]);
                let sim_host = self.host_mut(&name.0);
                if is_prepared && sim_host.directories[&workload].attachment(&key.name) == Some(&attachment) {
                    let mut disk = sim_host.take_copy(&key).expect("the copy exists");
                    let is_from_primary = is_from_primary && generation > Generation(0);
                    disk.copy = DiskCopy {
                        generation,
                        is_from_primary,
                        is_damaged: disk.copy.is_damaged,
                        ..DiskCopy::default()
                    };
                    self.directory_mut(&name.0, &workload.0).disks.insert(key.name, disk);
                }
            }
            VolumeStep::Delete => {
                let disk = sim_host.take_copy(&key).expect("the copy exists");
                self.assert_not_last_copy(name, &key, &disk);
            }
            VolumeStep::SetAside(_) => {
                let disk = sim_host.take_copy(&key).expect("the copy exists");
                sim_host.set_aside.push((key.name, disk.data));
            }
        }
    }

    /// Replaces the copy on the host `name` with one of `source`, which has the content of `volume`.
    fn install(&mut self, name: &HostName, volume: &VolumeRecord, source: Disk) {
        let tick = self.tick;
        let key = volume.key();
        let mut disk = Disk { copy: DiskCopy::default(), lineage: volume.content.version.lineage.clone(), ..source };
        disk.scrub(tick);
        let integrity = disk.to_local_copy(false, tick).integrity;
        let sim_host = self.host_mut(&name.0);
        if sim_host.is_disk_full {
            return;
        }
        let old = sim_host.take_copy(&key);
        let directory = VolumeDirectory { saved: Some(volume.clone()), detached: Some(disk), last_user: None };
        sim_host.volumes.insert(key.clone(), directory);
        let Some(old) = old else { return };
        match old.to_local_copy(false, tick).reason_to_keep(name, volume, integrity) {
            Some(_) => sim_host.set_aside.push((key.name, old.data)),
            None => self.assert_not_last_copy(name, &key, &old),
        }
    }

    fn fetch(&mut self, name: &HostName, volume: &VolumeRecord, sources: &[HostName], accepts_damage: bool) {
        // A transfer takes some rounds.
        if self.random.below(MAX_DELAY_TICKS) > 0 {
            return;
        }
        let reachable = sources.iter().filter(|source| self.is_daemon_connected(source));
        let copies = reachable.filter_map(|source| self.hosts[source].copy_of(&volume.key()));
        let current = copies.filter(|disk| disk.is_readable() && volume.is_current(&disk.version(true)));
        let tick = self.tick;
        match current.min_by_key(|disk| disk.has_bad_block).cloned() {
            Some(disk) if accepts_damage || !disk.has_bad_block => self.install(name, volume, disk),
            _ => _ = self.host_mut(&name.0).failed_fetches.insert(volume.key(), tick),
        }
    }

    /// Checks that another copy has all that `disk`, which `name` has just destroyed, had.
    fn assert_not_last_copy(&self, name: &HostName, key: &VolumeKey, disk: &Disk) {
        let history = &self.histories[&key.name];
        let data = history.acknowledged_part(disk.data);
        if !disk.is_readable() || data == Data::default() || self.deleted_volumes.contains(key) {
            return;
        }
        let is_as_good = |other: &Disk| {
            // No rule can foresee damage after a scrub.
            let was_intact = other.last_scrub().is_some_and(|scrub| scrub.integrity == Integrity::Intact);
            let is_intact = other.is_readable() && (disk.has_bad_block || !other.has_bad_block);
            history.contains(other.data, data) && (is_intact || was_intact)
        };
        let has_other = self.hosts.values().filter_map(|sim_host| sim_host.copy_of(key)).any(is_as_good);
        assert!(has_other, "{name} destroys the last intact copy of {key:?}, {disk:?}: {}", self.describe());
    }

    /// Returns the hosts that have a readable copy of the volume `name`, apart from those that were set aside.
    pub fn hosts_with_volume(&self, name: &str) -> Vec<HostName> {
        let Some(volume) = self.store.view.volumes.get(name).filter(|volume| !volume.is_deleted) else {
            return Vec::new();
        };
        let has_copy = |host: &&HostName| self.hosts[*host].copy_of(&volume.key()).is_some_and(Disk::is_readable);
        self.hosts.keys().filter(has_copy).cloned().collect()
    }

    /// Runs `pollux volume create NAME`.
    pub fn create_volume(&mut self, name: &str) {
        let old = self.store.view.volumes.get(name);
        if old.is_some_and(|old| !old.is_deleted) {
            return;
        }
        let mut volume = VolumeRecord { name: name.into(), id: self.random.below(u64::MAX), ..VolumeRecord::default() };
        volume.replaced_id = old.map(|old| old.id);
        volume.changed_ms = old.map_or(0, |old| old.changed_ms);
        volume.content.version = volume.empty_version();
        volume.mark_changed(self.now_ms());
        self.store.view.volumes.insert(name.into(), volume);
        // A restored store lacks a volume that a host still has, and may still write.
        let mut known = self.hosts.values().flat_map(|sim_host| sim_host.volumes.keys());
        let is_name_taken = known.any(|key| key.name == name && !self.deleted_volumes.contains(key));
        let history = self.histories.entry(name.into()).or_default();
        history.may_be_split |= is_name_taken;
        history.accept_loss(Data::default());
    }

    /// Runs `pollux volume rm NAME`, with or without `--abandon`.
    pub fn remove_volume(&mut self, name: &str, abandons: bool) {
        let view = &self.store.view;
        let Some(volume) = view.volumes.get(name) else { return };
        let is_user = |user: &&WorkloadState| {
            let is_listed = user.requirements.volumes.contains(&volume.name);
            user.requested.desired != DesiredState::Deleted && (is_listed || volume.belongs_to(user))
        };
        let user = view.workloads.get(&workload_of(name)).filter(is_user);
        if user.is_some_and(|user| {
            !abandons || user.requested.desired == DesiredState::Running || view.primary_host(&user.name).is_some()
        }) {
            return;
        }
        let mut deleted = VolumeRecord { is_deleted: true, ..volume.clone() };
        deleted.mark_changed(self.now_ms());
        self.deleted_volumes.insert(deleted.key());
        self.store.view.volumes.insert(name.into(), deleted);
        self.histories.entry(name.into()).or_default().accept_loss(Data::default());
    }

    /// Runs `pollux volume import NAME` on the host `on`, for a volume without a workload.
    pub fn import_volume(&mut self, name: &str, on: &str) {
        self.update_reports(&[host(on)]);
        let view = &self.store.view;
        let Some(mut volume) = view.volumes.get(name).cloned() else { return };
        let key = volume.key();
        let sim_host = &self.hosts[&host(on)];
        let is_open = sim_host.local_volumes(self.tick).get(&key).is_some_and(|local| local.is_open);
        let can_receive = self.is_daemon_connected(&host(on)) && !sim_host.is_disk_full && !is_open;
        if !can_receive || volume.is_deleted || volume.owner.is_some() || view.may_be_outdated(&volume) {
            return;
        }
        // In the history, an import is one more write after all that it replaces.
        let lineage = &volume.content.version.lineage;
        let copies = self.hosts.values().filter_map(|sim_host| sim_host.copy_of(&key));
        let replaced = copies.filter(|disk| disk.lineage.branch == lineage.branch).max_by_key(|disk| disk.data.writes);
        let history = self.histories.get_mut(name).expect("find the history");
        let replaced = replaced.map(|disk| disk.data).filter(|data| !history.contains(history.acknowledged, *data));
        let base = replaced.unwrap_or(history.acknowledged);
        history.accept_loss(base);
        self.last_branch += 1;
        let lineage = lineage.after_import(BranchId(self.last_branch));
        let disk = Disk { data: history.append_import(base), lineage, ..Disk::default() };
        volume.set_content(&host(on), disk.content(), Integrity::Intact);
        volume.mark_changed(self.now_ms());
        self.install(&host(on), &volume, disk);
        self.store.view.volumes.insert(name.into(), volume);
    }

    /// Runs `pollux run --name NAME --volume NAME:/data ...` on the host `home`.
    pub fn run_with_volumes(&mut self, name: &str, home: &str) {
        if !self.is_daemon_connected(&host(home)) {
            return;
        }
        self.update_reports(&[host(home)]);
        let workload = workload_name(name);
        let view = &self.store.view;
        let old = view.workloads.get(&workload);
        let is_gone = |old: &WorkloadState| {
            old.requested.desired == DesiredState::Deleted
                && view.replicas(&workload).next().is_none()
                && !self.claim_state(&workload).is_held
        };
        if !old.is_none_or(is_gone) {
            return;
        }
        let base_number =
            self.latest_claim(&workload).number.max(old.map_or(OperationNumber(0), |old| old.last_number));
        let mut record = WorkloadState {
            base_number,
            last_number: base_number,
            ended_number: base_number,
            ..new_workload(name, home)
        };
        self.last_record_id += 1;
        record.requirements.record_id = RecordId(self.last_record_id);
        record.requirements.has_data = false;
        record.requested.changed_ms = self.now_ms();
        if self.prepare_directory(&host(home), &record) {
            for volume in self.volume_names(name) {
                self.create_volume(&volume);
            }
            self.store.view.workloads.insert(workload, record);
            self.update_reports(&[]);
            self.change(name, WorkloadState::request_start);
        }
    }

    /// Does what each command on a volume of the stopped workload `name` does first.
    pub fn leave_lost_host(&mut self, name: &str) {
        self.update_reports(&self.hosts.keys().cloned().collect::<Vec<_>>());
        let view = &self.store.view;
        let record = self.workload(name);
        if record.requested.desired == DesiredState::Stopped
            && !view.can_start_on(view.disk_host(record))
            && let Some(recovery) = view.equal_copy_recovery(record, &self.claim_state(&record.name))
        {
            self.execute_recovery(&workload_name(name), &recovery);
        }
    }

    /// Runs `pollux rm NAME`. Fails with the hint of its refusal.
    pub fn remove_workload(&mut self, name: &str) -> Result<(), String> {
        self.update_reports(&self.hosts.keys().cloned().collect::<Vec<_>>());
        let mut record = self.workload(name).clone();
        if record.requested.desired == DesiredState::Running || self.store.view.primary_host(&record.name).is_some() {
            return Err("stop it".into());
        }
        let claim = self.claim_state(&record.name);
        self.store.view.request_removal(&mut record, &claim, false).map_err(|problem| problem.hint)?;
        self.change(name, |stored| *stored = record);
        Ok(())
    }

    /// Runs `pollux cluster remove NAME`. If that succeeds, a new host takes the name.
    pub fn replace_host(&mut self, name: &str) -> bool {
        self.update_reports(&self.hosts.keys().cloned().collect::<Vec<_>>());
        if self.store.view.check_host_removal(&host(name)).is_err() {
            return false;
        }
        self.lose_disk(name);
        self.store.view.reports.remove(&host(name));
        self.store.heartbeats.remove(&host(name));
        self.store.view.alive.remove(&host(name));
        self.member_mut(name).draining = false;
        true
    }
}
