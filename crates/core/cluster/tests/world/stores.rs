//! The built-in store: who reaches it, when its host serves it again, and its moves.
//!
//! A planned move is one step here. The simulation of `pollux-arbiter` interleaves the steps of which it consists.

use super::*;

/// The store that one host serves.
#[derive(Clone, Debug)]
pub struct BuiltInStore {
    pub host: HostName,
    /// The tick since which it waits for the other hosts.
    suspended_since: Option<u64>,
}

/// What an operator does before `pollux cluster store move --force`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Confirmation {
    /// Switches off each host that does not respond.
    True,
    /// Nothing. A host that is cut off keeps running.
    False,
}

impl SimCluster {
    /// Moves the store to `name`, which must be able to take it. Also makes an external store a built-in one.
    pub fn move_store(&mut self, name: &str) {
        if self.accepts_writes() && self.is_daemon_connected(&host(name)) && !self.hosts[&host(name)].has_broken_disk()
        {
            self.built_in_store = Some(BuiltInStore { host: host(name), suspended_since: None });
            self.store_hosts = vec![host(name)];
            self.store.view.store_host = Some(host(name));
        }
    }

    pub fn is_store_available(&self) -> bool {
        if let Some(store) = &self.built_in_store {
            let sim_host = &self.hosts[&store.host];
            let is_served = sim_host.is_up && !sim_host.has(HostTrouble::HungDisk) && store.suspended_since.is_none();
            return self.is_store_up && is_served;
        }
        let members = self.store_hosts.iter().filter(|name| self.is_connected(name)).count();
        self.is_store_up && (self.store_hosts.is_empty() || 2 * members > self.store_hosts.len())
    }

    /// Returns whether the network carries the requests of `name` to the store. Its own host needs no network.
    pub(super) fn reaches_store(&self, name: &HostName) -> bool {
        match &self.built_in_store {
            Some(store) if store.host == *name => self.hosts[name].is_up,
            Some(store) => self.is_connected(name) && self.is_connected(&store.host),
            None => self.is_connected(name),
        }
    }

    pub(super) fn has_working_daemon(&self, name: &HostName) -> bool {
        self.hosts[name].reconciler.is_some() && !self.hosts[name].has(HostTrouble::HungDisk)
    }

    /// Returns whether the daemon of `name` responds to that of `asking`.
    fn responds(&self, name: &HostName, asking: &HostName) -> bool {
        self.has_working_daemon(name) && (name == asking || (self.is_connected(name) && self.is_connected(asking)))
    }

    /// Does what the daemon on the store's host does for the store.
    pub(super) fn step_store(&mut self) {
        let Some(store) = self.built_in_store.clone() else { return };
        self.keep_last_readings();
        self.store.view.store_host = Some(store.host.clone());
        let mut suspended_since = store.suspended_since;
        if self.hosts[&store.host].reconciler.is_none() {
            suspended_since = Some(self.tick);
        } else if let Some(since) = suspended_since {
            let peers = BTreeSet::from_iter(self.hosts.keys().filter(|name| **name != store.host).cloned());
            let resumption = StoreResumption {
                heard: peers.iter().filter(|name| self.responds(name, &store.host)).cloned().collect(),
                peers,
                has_stayed_on: !self.hosts[&store.host].processes.is_empty(),
                waited: TICK * (self.tick - since) as u32,
            };
            if resumption.awaited_hosts().is_empty() {
                suspended_since = None;
            }
        }
        self.built_in_store = Some(BuiltInStore { suspended_since, ..store });
        if let Some(successor) = self.store.view.store_successor().cloned() {
            self.move_store(&successor.0);
        }
    }

    /// Keeps what each daemon has read last, from the moment at which it loses the store.
    fn keep_last_readings(&mut self) {
        for name in self.hosts.keys().cloned().collect::<Vec<_>>() {
            let is_connected = self.is_daemon_connected(&name);
            let sim_host = self.hosts.get_mut(&name).expect("find the host");
            if is_connected {
                sim_host.last_reading = None;
            } else if sim_host.reconciler.is_none() {
                sim_host.last_reading = Some(Box::default());
            } else if sim_host.last_reading.is_none() {
                sim_host.last_reading = Some(Box::new(self.store.view.clone()));
            }
        }
    }

    /// Runs `pollux cluster store move --force` on the host `name`. Returns whether that has replaced the store.
    pub fn force_store(&mut self, name: &str, confirmation: Confirmation) -> bool {
        let mover = host(name);
        let Some(old) = self.built_in_store.clone() else { return false };
        if !self.has_working_daemon(&mover) || self.hosts[&mover].has_broken_disk() || self.responds(&old.host, &mover)
        {
            return false;
        }
        self.keep_last_readings();
        let silent = Vec::from_iter(self.hosts.keys().filter(|name| !self.responds(name, &mover)).cloned());
        let Some(replacement) = self.replacement_store(&mover, &silent) else { return false };
        if confirmation == Confirmation::True {
            for name in &silent {
                self.kill_host(&name.0);
            }
        }
        let is_false = silent.iter().any(|name| self.hosts[name].is_up);
        for disk in self.histories.keys().cloned().collect::<Vec<_>>() {
            let has_run_alone = self.has_run_without(&workload_of(&disk), &silent);
            let history = self.history_mut(&disk);
            history.restores += 1;
            history.may_lose_writes |= has_run_alone;
            history.may_be_split |= is_false;
        }
        self.store = replacement;
        self.stale_view = None;
        self.is_store_up = true;
        self.is_store_full = false;
        self.built_in_store = Some(BuiltInStore { host: mover.clone(), suspended_since: None });
        self.store_hosts = vec![mover];
        for (name, sim_host) in &mut self.hosts {
            sim_host.reconciler = sim_host.reconciler.as_ref().map(|_| Reconciler::new(name.clone()));
        }
        true
    }

    /// Returns the store that `mover` makes of its last reading. `None` if no host that responds knows one of the workloads,
    /// which the tests need.
    fn replacement_store(&self, mover: &HostName, silent: &[HostName]) -> Option<Store> {
        let reading = self.hosts[mover].last_reading.as_deref()?;
        let mut view = ClusterView::default();
        view.hosts = self.store.view.hosts.clone();
        view.workloads = reading.workloads.clone();
        view.volumes = reading.volumes.clone();
        view.store_host = Some(mover.clone());
        for name in self.store.view.workloads.keys().filter(|name| !reading.workloads.contains_key(*name)) {
            let responding = self.hosts.iter().filter(|(host, _)| !silent.contains(host));
            let mut saved = responding.filter_map(|(_, sim_host)| sim_host.directories.get(name)?.record.clone());
            view.workloads.insert(name.clone(), saved.next()?);
        }
        for name in silent {
            let last = reading.reports.get(name).cloned().unwrap_or_default();
            view.reports.insert(name.clone(), HostReport { sequence: 0, is_confirmed_off: true, ..last });
        }
        // A daemon that has been without the store does not know which hosts have failed meanwhile.
        let heartbeats = reading.alive.iter().map(|name| (name.clone(), self.tick + HEARTBEAT_TICKS)).collect();
        view.alive = reading.alive.clone();
        Some(Store { view, heartbeats, ..Store::default() })
    }

    /// Returns whether the old store has granted a generation of `workload` of which only the `silent` hosts know.
    fn has_run_without(&self, workload: &WorkloadName, silent: &[HostName]) -> bool {
        let granted = self.latest_claim(workload).generation;
        let responding = self.hosts.iter().filter(|(name, _)| !silent.contains(name));
        let mut copies = responding.filter_map(|(_, sim_host)| sim_host.directories.get(workload)?.copy(false));
        !copies.any(|copy| copy.generation >= granted)
    }
}
