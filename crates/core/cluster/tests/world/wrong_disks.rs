//! Faults after which a disk or the store is wrong instead of missing: damage, lost writes, older copies and clones.

use super::*;

/// A host's state directory at one instant.
#[derive(Clone, Debug, Default)]
pub struct HostSnapshot {
    directories: BTreeMap<WorkloadName, Directory>,
    volumes: BTreeMap<VolumeKey, volumes::VolumeDirectory>,
    sequence: u64,
    seen: SeenRecords,
}

/// A reason for which the replicas of a running workload label their disks with a new generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GenerationChange {
    SwitchOver,
    Takeover,
    BackupLoss,
}

impl GenerationChange {
    pub const ALL: [Self; 3] = [Self::SwitchOver, Self::Takeover, Self::BackupLoss];
}

impl SimCluster {
    pub fn save_host(&self, name: &str) -> HostSnapshot {
        let sim_host = &self.hosts[&host(name)];
        HostSnapshot {
            directories: sim_host.directories.clone(),
            volumes: sim_host.volumes.clone(),
            sequence: sim_host.sequence,
            seen: sim_host.seen.clone(),
        }
    }

    /// Switches a host off, and replaces its state directory with an older copy.
    pub fn restore_host(&mut self, name: &str, saved: &HostSnapshot) {
        self.kill_host(name);
        let sim_host = self.host_mut(name);
        sim_host.directories.clone_from(&saved.directories);
        sim_host.volumes.clone_from(&saved.volumes);
        sim_host.sequence = saved.sequence;
        sim_host.seen.clone_from(&saved.seen);
        // As in `restore_store`, if the store was restored first: neither it nor this host knows of a later run.
        for (disk, history) in self.histories.iter_mut().filter(|(_, history)| history.restores > 0) {
            let workload = workload_of(disk);
            let last_number = saved.directories.get(&workload).map_or(OperationNumber(0), |directory| directory.number);
            let record = self.store.view.workloads.get(&workload).filter(|record| record.home.0 == name);
            history.may_be_split |=
                record.and_then(|record| record.phase.start()).is_some_and(|start| start > last_number);
        }
        self.note_wrong_disks();
    }

    /// Switches a host off, and makes its image of `disk` lose its last `writes`. The label stays.
    pub fn lose_writes(&mut self, name: &str, disk: &str, writes: u64) {
        self.kill_host(name);
        let Some(data) = self.any_disk(name, disk).map(|image| image.data) else { return };
        let older = self.histories[disk].rewind(data, writes);
        self.any_disk_mut(name, disk).expect("found above").data = older;
        self.note_wrong_disks();
    }

    /// Switches a host off, and deletes the image of `disk` from its workload's directory. The other disks stay.
    pub fn lose_image(&mut self, name: &str, disk: &str) {
        self.kill_host(name);
        if let Some(directory) = self.host_mut(name).directories.get_mut(&workload_of(disk)) {
            directory.disks.remove(disk);
        }
        self.note_wrong_disks();
    }

    /// Switches the host `to` off, and replaces its image of `disk` with a copy of the one on `from`.
    pub fn clone_disk(&mut self, from: &str, to: &str, disk: &str) {
        let Some(image) = self.disk(from, disk).cloned() else { return };
        let workload = workload_of(disk);
        let attachment = |name| self.hosts[&host(name)].directories.get(&workload)?.attachment(disk);
        if from == to || attachment(from) != attachment(to) {
            return;
        }
        self.kill_host(to);
        self.directory_mut(to, &workload.0).disks.insert(disk.into(), image);
        self.note_wrong_disks();
    }

    /// Switches a host off, and damages the metadata of its image of `disk`.
    pub fn damage_metadata(&mut self, name: &str, disk: &str) {
        self.kill_host(name);
        if let Some(image) = self.any_disk_mut(name, disk) {
            image.copy.is_damaged = true;
        }
        self.note_wrong_disks();
    }

    /// Damages a block that the workload has written long ago, and never reads.
    pub fn damage_block(&mut self, name: &str, disk: &str) {
        if let Some(image) = self.any_disk_mut(name, disk) {
            image.has_bad_block = true;
        }
    }

    /// Cuts the power of all hosts during a commit of `disk`, which only the host `finisher` completes.
    pub fn interrupt_commit(&mut self, disk: &str, finisher: &str) {
        let is_replica = |process: &Process| matches!(process.role, Role::Primary | Role::Backup { .. });
        let has_replica = self.process(&host(finisher), &workload_of(disk)).is_some_and(is_replica);
        let data = if has_replica { self.disk(finisher, disk).map(|image| image.logged) } else { None };
        for host in self.hosts.keys().cloned().collect::<Vec<_>>() {
            self.kill_host(&host.0);
        }
        if let Some(data) = data {
            let unacknowledged = self.history_mut(disk).append_unacknowledged(data);
            self.disk_mut(&host(finisher), disk).data = unacknowledged;
        }
    }

    /// Cuts the power of all hosts during `change`, which involves the first backup of `workload`. The replicas write
    /// their labels in parallel, one disk after the other. Each bit of `written` says whether one label was written.
    pub fn interrupt_labeling(&mut self, workload: &str, change: GenerationChange, mut written: u64) {
        let name = workload_name(workload);
        let Some(primary) = self.primary_host(workload) else { return };
        let Some(backup) = self.backup_hosts(workload).into_iter().next() else { return };
        if !self.process(&backup, &name).is_some_and(|process| matches!(process.role, Role::Backup { .. })) {
            return;
        }
        let before = self.hosts.clone();
        match change {
            GenerationChange::SwitchOver => _ = self.hand_over(&primary, &name, &backup),
            GenerationChange::Takeover => _ = self.claim(&backup, &name),
            GenerationChange::BackupLoss => self.release_backups(&primary, &name, &[backup]),
        }
        for (host, old) in &before {
            self.kill_host(&host.0);
            for (disk, old) in old.directories.get(&name).iter().flat_map(|directory| &directory.disks) {
                if written.is_multiple_of(2) {
                    let image = self.disk_mut(host, disk);
                    image.copy = old.copy.clone();
                    image.lineage = old.lineage.clone();
                }
                written /= 2;
            }
        }
    }

    /// Replaces the store with an empty one, while no host is confirmed to be off. The first host that has a workload's
    /// record writes it back at once.
    pub fn replace_with_empty_store(&mut self) {
        let mut empty = Store::default();
        empty.view.hosts = self.store.view.hosts.clone();
        for name in self.store.view.workloads.keys() {
            let mut saved = self.hosts.values().filter_map(|sim_host| sim_host.directories.get(name)?.record.clone());
            let Some(record) = saved.next() else { return };
            empty.view.workloads.insert(name.clone(), record);
        }
        self.restore_store(&empty);
    }

    fn note_wrong_disks(&mut self) {
        for history in self.histories.values_mut() {
            history.has_wrong_disks = true;
        }
    }
}
