//! A model of the hosts' space, and of volumes without a size. The rules are the real ones of [`pollux_cluster::space`].
//!
//! Each host has space for two new volumes. Its *neighbour* is another workload, of which only the promise is modelled. Only
//! the first volume of a workload takes space, unless it was set aside.

use super::*;
use pollux_cluster::space::{self, Budget, VolumeCapacity, volume_bytes};

pub const HOST_BYTES: u64 = 3000 << 20;
pub const INITIAL_CAPACITY: u64 = 1 << 30;
/// How often a primary checks whether its volume can shrink.
const SHRINK_TICKS: u64 = 50;

/// The sizes of an image.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub capacity_bytes: u64,
    pub used_bytes: u64,
}

impl Default for Usage {
    fn default() -> Self {
        Self { capacity_bytes: INITIAL_CAPACITY, used_bytes: 0 }
    }
}

impl SimCluster {
    fn capacity_of(&self, disk: Option<&Disk>) -> VolumeCapacity {
        let stored = disk.map(|disk| disk.usage.capacity_bytes);
        VolumeCapacity { initial: INITIAL_CAPACITY, requested: self.requested_capacity, stored, grows: true }
    }

    pub(super) fn budget(&self, name: &HostName) -> Budget {
        let sim_host = &self.hosts[name];
        let detached = sim_host.volumes.values().filter_map(|directory| directory.detached.as_ref());
        let mut taken_bytes: u64 = detached.map(|disk| disk.usage.used_bytes).sum();
        let mut budget = Budget::default();
        for (workload, directory) in &sim_host.directories {
            let Some(record) = &directory.record else { continue };
            let disk = directory.disks.get(&workload.0);
            let used_bytes = disk.map_or(0, |disk| disk.usage.used_bytes);
            taken_bytes += used_bytes;
            let is_home = record.home == *name && record.requested.desired != DesiredState::Deleted;
            let is_in_use = (is_home && record.requested.desired == DesiredState::Running)
                || sim_host.processes.contains_key(workload);
            if record.requirements.volumes.contains(&workload.0) && (is_home || is_in_use || disk.is_some()) {
                let capacity = self.capacity_of(disk).promised(!is_in_use);
                budget.promises.entry(workload.clone()).or_default().add_disk(volume_bytes(capacity), used_bytes);
            }
        }
        if sim_host.has_neighbour {
            budget.promises.entry(workload_name("neighbour")).or_default().add_disk(volume_bytes(INITIAL_CAPACITY), 0);
        }
        budget.free_bytes = HOST_BYTES.saturating_sub(taken_bytes);
        budget
    }

    pub(super) fn has_space_for_backup(&self, name: &HostName, workload: &WorkloadName) -> bool {
        let view = &self.store.view;
        let record = view.workloads.get(workload).filter(|record| record.requirements.volumes.contains(&workload.0));
        let Some(record) = record else { return true };
        let capacity = self.capacity_of(self.any_disk(&name.0, &workload.0));
        let mut budget = self.budget(name);
        if capacity.stored.is_none() {
            budget.promises.remove(workload);
        }
        let present_bytes = volume_bytes(capacity.stored.unwrap_or(0));
        budget.admits(space::bytes_for_backup(view, record, volume_bytes(capacity.promised(true)), present_bytes))
    }

    /// Returns the sizes of the first volume after the next write of the primary on `name`.
    pub(super) fn next_usage(&self, name: &HostName, workload: &WorkloadName) -> Usage {
        let view = &self.store.view;
        let usage = self.hosts[name].directories[workload].disks[&workload.0].usage;
        let minimum = self.capacity_of(None).minimum();
        let mut capacity_bytes = usage.capacity_bytes.max(minimum);
        if usage.used_bytes > capacity_bytes / 4 * 3 {
            let limit_bytes = view.workloads.get(workload).and_then(|record| space::growth_limit(view, record, name));
            capacity_bytes += space::headroom(capacity_bytes, limit_bytes.unwrap_or(0)).min(capacity_bytes / 2);
        } else if self.tick.is_multiple_of(SHRINK_TICKS) {
            capacity_bytes =
                space::shrunk_capacity(capacity_bytes, usage.used_bytes, minimum).unwrap_or(capacity_bytes);
        }
        assert!(volume_bytes(capacity_bytes) <= HOST_BYTES, "{workload} outgrows {name}: {}", self.describe());
        Usage { capacity_bytes, used_bytes: self.guest_bytes.min(capacity_bytes) }
    }

    /// Runs `pollux volume resize`, which each host with a replica must admit. The image follows at its next write.
    pub fn resize_volume(&mut self, name: &str, capacity_bytes: u64) {
        let view = &self.store.view;
        let record = self.workload(name);
        for host in view.hosts_in_use(record).into_iter().chain([view.disk_host(record)]) {
            let promised = self.capacity_of(self.disk(&host.0, name)).promised(false);
            if !self.budget(host).admits(volume_bytes(capacity_bytes.saturating_sub(promised))) {
                return;
            }
        }
        self.requested_capacity = Some(capacity_bytes);
    }

    /// Runs the neighbour of the host `name`. Returns whether the host has the space for it.
    pub fn run_neighbour(&mut self, name: &str) -> bool {
        self.host_mut(name).has_neighbour = false;
        let is_admitted = self.budget(&host(name)).admits(volume_bytes(INITIAL_CAPACITY));
        self.host_mut(name).has_neighbour = is_admitted;
        is_admitted
    }
}
