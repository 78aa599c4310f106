//! Queries of the simulated cluster, for assertions and failure messages.

use super::*;

impl SimCluster {
    /// Returns the host of the workload's primary.
    pub fn primary_host(&self, name: &str) -> Option<HostName> {
        let name = workload_name(name);
        let runs_primary =
            |host: &&HostName| self.process(host, &name).is_some_and(|process| process.role == Role::Primary);
        self.hosts.keys().find(runs_primary).cloned()
    }

    /// Returns the hosts of the workload's backups.
    pub fn backup_hosts(&self, name: &str) -> Vec<HostName> {
        let backups = |host| Some(self.process(&host, &workload_name(name))?.backups.clone());
        self.primary_host(name).and_then(backups).unwrap_or_default()
    }

    pub fn backup_host(&self, name: &str) -> Option<HostName> {
        self.backup_hosts(name).pop()
    }

    /// Returns the image of `disk` in its workload's directory on the host `name`.
    pub fn disk(&self, name: &str, disk: &str) -> Option<&Disk> {
        self.hosts[&host(name)].directories.get(&workload_of(disk))?.disks.get(disk)
    }

    /// Like [`Self::disk`], or else the detached image.
    pub fn any_disk(&self, name: &str, disk: &str) -> Option<&Disk> {
        let mut volumes = self.hosts[&host(name)].volumes.iter().filter(|(key, _)| key.name == disk);
        self.disk(name, disk).or_else(|| volumes.find_map(|(_, directory)| directory.detached.as_ref()))
    }

    pub fn any_disk_mut(&mut self, name: &str, disk: &str) -> Option<&mut Disk> {
        let SimHost { directories, volumes, .. } = self.host_mut(name);
        let attached = directories.get_mut(&workload_of(disk)).and_then(|directory| directory.disks.get_mut(disk));
        let mut volumes = volumes.iter_mut().filter(|(key, _)| key.name == disk);
        attached.or_else(|| volumes.find_map(|(_, directory)| directory.detached.as_mut()))
    }

    /// Returns the names of the disks in the directory of `workload` on the host `name`.
    pub(super) fn disk_names(&self, name: &HostName, workload: &WorkloadName) -> Vec<DiskName> {
        let directory = self.hosts[name].directories.get(workload);
        directory.map_or_else(Vec::new, |directory| directory.disks.keys().cloned().collect())
    }

    /// Returns the last write that a client has seen, for each disk of `workload`.
    pub fn acknowledged(&self, workload: &str) -> Vec<Data> {
        let histories = self.histories.iter().filter(|(disk, _)| workload_of(disk).0 == workload);
        histories.map(|(_, history)| history.acknowledged).collect()
    }

    pub fn workload(&self, name: &str) -> &WorkloadState {
        &self.store.view.workloads[&workload_name(name)]
    }

    pub fn has_workload_record(&self, name: &str) -> bool {
        self.store.view.workloads.contains_key(&workload_name(name))
    }

    /// Returns the diagnosis that `pollux status` would show.
    pub fn diagnose(&self, name: &str) -> Diagnosis {
        self.store.view.diagnose(self.workload(name))
    }

    pub fn is_task_done(&self, workload: &str, task: OperationNumber) -> bool {
        self.workload(workload).done.as_ref().is_some_and(|done| done.task == task)
    }

    /// Describes the whole cluster, for a failure message.
    pub fn describe(&self) -> String {
        let mut text = format!("at tick {}\n", self.tick);
        for (name, workload) in &self.store.view.workloads {
            let claim = self.claim_state(name);
            let diagnosis = self.store.view.diagnose(workload);
            text += &format!("{workload:?}\n  {claim:?}\n  {diagnosis:?}\n  {:?}\n", self.acknowledged(&name.0));
            for (host, sim_host) in &self.hosts {
                let directory = sim_host.directories.get(name).map(|directory| (directory.number, &directory.disks));
                text += &format!("  {host}: {directory:?} {:?}\n", sim_host.processes.get(name));
            }
        }
        for volume in self.store.view.volumes.values() {
            text += &format!("{volume:?}\n");
            for (host, sim_host) in &self.hosts {
                let detached = sim_host.volumes.get(&volume.key()).map(|directory| &directory.detached);
                text += &format!("  {host}: {detached:?}\n");
            }
        }
        for (name, SimHost { is_up, is_partitioned, reconciler, trouble, .. }) in &self.hosts {
            text += &format!(
                "{name}: up {is_up}, partitioned {is_partitioned}, daemon {}, {trouble:?}\n",
                reconciler.is_some()
            );
        }
        let last = self.events.len().saturating_sub(12);
        for event in self.events[last..].iter() {
            text += &format!("{}\n", event.text);
        }
        text
    }
}
