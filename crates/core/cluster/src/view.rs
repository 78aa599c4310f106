//! One host's view of its cluster. Any record in it may be stale.
//!
//! A *claim* is the record in the shared store that makes a process the primary of a workload.

use crate::desired::{DesiredState, Host, HostName, Task, TaskKind, WorkloadName, WorkloadState};
use crate::fitness::{Evidence, Judgements};
use crate::numbers::OperationNumber;
use crate::report::{HostReport, ReplicaReport, ReplicaState};
use crate::volumes::VolumeRecord;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;

/// The newest claim of a workload that has no known primary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClaimState {
    /// The last generation in which the workload ran; 0 if it has never run.
    pub generation: Generation,
    /// The host of the last primary. `None` if there was none, or if no daemon has started it.
    pub host: Option<HostName>,
    /// The number of the last primary's process.
    pub number: OperationNumber,
    /// Whether the claim is not released, so that a backup could still take over.
    pub is_held: bool,
    /// The host of the primary of the previous generation. Only a claim that is held names it.
    pub previous_host: Option<HostName>,
}

/// Whether the store could decide a failover.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoreStatus {
    /// Why the store accepts no writes now.
    pub fault: Option<String>,
    /// The servers of the store, of which a majority must be up. Empty for a shared directory.
    pub members: Vec<StoreMember>,
}

/// A server of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreMember {
    pub address: String,
    /// The cluster host with the same IP address.
    pub host: Option<HostName>,
    pub is_up: bool,
}

impl StoreStatus {
    /// Returns whether the store keeps its majority if `hosts` fail.
    #[must_use]
    pub fn survives_loss_of(&self, hosts: &[&HostName]) -> bool {
        let is_lost = |member: &StoreMember| member.host.as_ref().is_some_and(|host| hosts.contains(&host));
        let remaining = self.members.iter().filter(|member| member.is_up && !is_lost(member)).count();
        self.members.is_empty() || 2 * remaining > self.members.len()
    }
}

/// The records of a cluster, as one host has read them. Call [`ClusterView::index`] after changing a field.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The members.
    pub hosts: BTreeMap<HostName, Host>,
    /// The latest report of each member.
    pub reports: BTreeMap<HostName, HostReport>,
    /// The hosts whose heartbeats have not expired.
    pub alive: BTreeSet<HostName>,
    /// The evidence in recent heartbeats, also of hosts that cannot use the store and so are not `alive`.
    pub heard: Evidence,
    /// The workloads.
    pub workloads: BTreeMap<WorkloadName, WorkloadState>,
    /// The volumes by name, including deleted ones.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// The state of the newest claim, for the workloads for which it was read.
    pub claims: BTreeMap<WorkloadName, ClaimState>,
    pub store: StoreStatus,
    /// The host that serves the store, if that is built in.
    pub store_host: Option<HostName>,
    /// The hosts that report each workload.
    reporters: BTreeMap<WorkloadName, Vec<HostName>>,
    loads: BTreeMap<HostName, HostLoad>,
    pub(crate) judgements: Judgements,
}

/// What a host runs, or is about to run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostLoad {
    pub(crate) memory_bytes: u64,
    pub(crate) replicas: u64,
    pub(crate) primaries: u64,
    /// The workloads that its report does not have yet, plus their disks.
    pub(crate) unreported_entries: u64,
    pub(crate) outgoing_joins: u64,
    pub(crate) incoming_joins: u64,
}

/// A workload's primary, as its host reports it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrimaryInfo<'a> {
    pub(crate) host: &'a HostName,
    pub(crate) replica: &'a ReplicaReport,
    pub(crate) generation: Generation,
    /// The addresses of the primary's backups.
    pub(crate) backups: &'a [String],
    /// Whether the join of a new backup is in progress.
    pub(crate) has_join: bool,
    /// Why the last join failed.
    pub(crate) failure: Option<&'a str>,
}

impl ClusterView {
    /// Rebuilds the indexes, with which a query about one workload does not depend on the size of the cluster.
    ///
    /// Removes each host from `alive` that an operator has confirmed to be off. After an outage of the store such a host seems
    /// up for a moment, and the primary in its last report would replace the backup that is about to take over.
    pub fn index(&mut self) {
        self.alive.retain(|host| !self.reports.get(host).is_some_and(|report| report.is_confirmed_off));
        self.judgements = self.judge_hosts();
        self.reporters.clear();
        for (host, report) in self.reports.iter().filter(|(host, _)| self.hosts.contains_key(host)) {
            for workload in report.replicas.keys() {
                self.reporters.entry(workload.clone()).or_default().push(host.clone());
            }
        }
        let mut loads = BTreeMap::new();
        for workload in self.workloads.values() {
            self.add_load(&mut loads, workload, u64::wrapping_add);
        }
        self.loads = loads;
    }

    /// Replaces a workload's record, so that the next decision takes this one into account.
    pub fn set_workload(&mut self, workload: WorkloadState) {
        let mut loads = core::mem::take(&mut self.loads);
        self.add_load(&mut loads, &workload, u64::wrapping_add);
        if let Some(old) = self.workloads.insert(workload.name.clone(), workload) {
            self.add_load(&mut loads, &old, u64::wrapping_sub);
        }
        self.loads = loads;
    }

    /// Adds the load of `workload` to `loads`, or subtracts it, as `apply` does with two numbers.
    fn add_load(&self, loads: &mut BTreeMap<HostName, HostLoad>, workload: &WorkloadState, apply: fn(u64, u64) -> u64) {
        for host in self.hosts_in_use(workload) {
            let load = loads.entry(host.clone()).or_default();
            load.memory_bytes = apply(load.memory_bytes, workload.requirements.memory_bytes);
            load.replicas = apply(load.replicas, 1);
            if self.last_report(host, &workload.name).is_none() {
                load.unreported_entries = apply(load.unreported_entries, 1 + workload.requirements.disks as u64);
            }
        }
        let primary_host = self.primary_host(&workload.name);
        if workload.requested.desired == DesiredState::Running {
            let destination = match &workload.task {
                Some(Task { kind: TaskKind::MovePrimary { to }, .. }) => to,
                _ => primary_host.unwrap_or(&workload.home),
            };
            let load = loads.entry(destination.clone()).or_default();
            load.primaries = apply(load.primaries, 1);
        }
        // The join of a primary that is lost occupies no place in the queue.
        if let Some(backup) = workload.pending_backup()
            && let Some(primary_host) = primary_host
        {
            let source = loads.entry(primary_host.clone()).or_default();
            source.outgoing_joins = apply(source.outgoing_joins, 1);
            let target = loads.entry(backup.host.clone()).or_default();
            target.incoming_joins = apply(target.incoming_joins, 1);
        }
    }

    /// Returns the hosts that have, or are about to have, a replica of `workload`.
    #[must_use]
    pub fn hosts_in_use<'a>(&'a self, workload: &'a WorkloadState) -> BTreeSet<&'a HostName> {
        let running = self.replicas(&workload.name).filter(|(_, replica)| replica.state.has_process());
        let assigned = workload.backups.iter().map(|backup| &backup.host);
        running.map(|(host, _)| host).chain(assigned).chain(workload.phase.start().map(|_| &workload.home)).collect()
    }

    /// Returns the memory that `host` could give to `workload`, including what that has there now.
    #[must_use]
    pub fn memory_for(&self, host: &HostName, workload: &WorkloadState) -> u64 {
        let own = if self.hosts_in_use(workload).contains(host) { workload.requirements.memory_bytes } else { 0 };
        let total = self.reports.get(host).map_or(0, |report| report.memory_bytes);
        total.saturating_add(own).saturating_sub(self.load(host).memory_bytes)
    }

    pub(crate) fn load(&self, host: &HostName) -> HostLoad {
        self.loads.get(host).copied().unwrap_or_default()
    }

    /// Returns whether the heartbeat of `host` has not expired.
    #[must_use]
    pub fn is_alive(&self, host: &HostName) -> bool {
        self.alive.contains(host)
    }

    /// Returns whether `host` can have no replica that its report lacks: it is alive, or an operator has found it off.
    pub(crate) fn is_accounted_for(&self, host: &HostName) -> bool {
        self.is_alive(host) || self.reports.get(host).is_some_and(|report| report.is_confirmed_off)
    }

    /// Returns whether all replicas must leave `host`: it is drained, it shuts down, or it is no member.
    #[must_use]
    pub fn is_draining(&self, host: &HostName) -> bool {
        self.hosts.get(host).is_none_or(|host| host.draining)
            || self.reports.get(host).is_some_and(|report| report.is_leaving)
    }

    /// Returns what `host` has reported last about `workload`, even if the host is down.
    #[must_use]
    pub fn last_report(&self, host: &HostName, workload: &WorkloadName) -> Option<&ReplicaReport> {
        self.reports.get(host)?.replicas.get(workload)
    }

    /// Returns what all members have reported last about `workload`, including those that are down.
    pub fn last_reports<'a>(
        &'a self,
        workload: &'a WorkloadName,
    ) -> impl Iterator<Item = (&'a HostName, &'a ReplicaReport)> + 'a {
        let hosts = self.reporters.get(workload).into_iter().flatten();
        hosts.filter_map(move |host| Some((host, self.last_report(host, workload)?)))
    }

    /// Returns what `host` reports about `workload`, if the host is alive.
    #[must_use]
    pub fn replica(&self, host: &HostName, workload: &WorkloadName) -> Option<&ReplicaReport> {
        if self.is_alive(host) { self.last_report(host, workload) } else { None }
    }

    /// Returns what all hosts that are alive report about `workload`.
    pub fn replicas<'a>(
        &'a self,
        workload: &'a WorkloadName,
    ) -> impl Iterator<Item = (&'a HostName, &'a ReplicaReport)> + 'a {
        self.last_reports(workload).filter(|(host, _)| self.is_alive(host))
    }

    /// Returns the primary of `workload`. If two hosts report one, the one without a claim or with the older generation
    /// (failover number) has been replaced.
    pub(crate) fn primary<'a>(&'a self, workload: &'a WorkloadName) -> Option<PrimaryInfo<'a>> {
        let primary = self.replicas(workload).filter_map(|(host, replica)| match &replica.state {
            ReplicaState::Primary { generation, backups, join, failure, .. } => Some(PrimaryInfo {
                host,
                replica,
                generation: *generation,
                backups,
                has_join: join.is_some(),
                failure: failure.as_deref(),
            }),
            _ => None,
        });
        primary.max_by_key(|primary| (!primary.replica.lacks_claim(), primary.generation))
    }

    /// Returns the host of the primary of `workload`.
    #[must_use]
    pub fn primary_host<'a>(&'a self, workload: &'a WorkloadName) -> Option<&'a HostName> {
        self.primary(workload).map(|primary| primary.host)
    }

    /// Returns the hosts of the backups that the primary of `workload` counts now.
    #[must_use]
    pub fn backup_hosts<'a>(&'a self, workload: &'a WorkloadState) -> Vec<&'a HostName> {
        let addresses = self.primary(&workload.name).map_or(&[][..], |primary| primary.backups);
        let counted =
            workload.backups.iter().filter(|backup| backup.address.iter().any(|address| addresses.contains(address)));
        let mut hosts = Vec::from_iter(counted.map(|backup| &backup.host));
        // The record follows a moment after a join or a handover.
        for (host, replica) in self.last_reports(&workload.name) {
            if replica.address.as_ref().is_some_and(|address| addresses.contains(address)) && !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Returns whether `host` has probably failed: its report still has a primary from which a backup has taken over.
    ///
    /// A takeover needs a fraction of a second, and heartbeats expire only after seconds. A daemon that works corrects its
    /// report at once. This is only shown to operators, and no decision depends on it.
    #[must_use]
    pub fn is_suspect(&self, host: &HostName) -> bool {
        self.workloads.values().any(|workload| self.reports_lost_primary(host, workload))
    }

    fn reports_lost_primary(&self, host: &HostName, workload: &WorkloadState) -> bool {
        let Some(replica) = self.replica(host, &workload.name) else { return false };
        let ReplicaState::Primary { generation, .. } = replica.state else { return false };
        let is_replaced = self.primary(&workload.name).is_some_and(|primary| primary.generation > generation);
        // Its daemon has noticed the takeover.
        if !is_replaced || replica.lacks_claim() {
            return false;
        }
        // In a planned move, the report of the new primary may be the first to arrive.
        let is_tested =
            matches!(&workload.task, Some(Task { kind: TaskKind::TestFailover { from }, .. }) if from == host);
        let has_handed_over = workload.has_handover_task() || self.backup_hosts(workload).contains(&host);
        !is_tested && !has_handed_over
    }

    /// Returns the host that ran `workload` last according to the store, and therefore has its newest disks.
    #[must_use]
    pub fn disk_host<'a>(&'a self, workload: &'a WorkloadState) -> &'a HostName {
        let claim_host = || self.claims.get(&workload.name)?.host.as_ref();
        self.primary_host(&workload.name).or_else(claim_host).unwrap_or(&workload.home)
    }

    /// Returns a copy of the record whose counter has passed every number that a host has used, even if the store has
    /// lost that number.
    #[must_use]
    pub fn with_current_number(&self, workload: &WorkloadState) -> WorkloadState {
        let reported = self.last_reports(&workload.name).map(|(_, replica)| replica.number);
        WorkloadState { last_number: reported.fold(workload.last_number, Ord::max), ..workload.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::ReplicaFault;

    fn host(name: &str) -> HostName {
        HostName(name.into())
    }

    fn primary(generation: Generation, backups: &[&str]) -> ReplicaReport {
        let backups = backups.iter().map(|address| (*address).into()).collect();
        let state = ReplicaState::Primary { generation, backups, slow_backups: Vec::new(), join: None, failure: None };
        ReplicaReport { state, ..ReplicaReport::default() }
    }

    /// Returns the suspects among the hosts `a` and `b`, which report these replicas of one workload.
    fn suspects(replicas: [ReplicaReport; 2], task: Option<TaskKind>) -> String {
        let name = WorkloadName("db".into());
        let mut view = ClusterView::default();
        for (host_name, replica) in ["a", "b"].into_iter().zip(replicas) {
            let replicas = [(name.clone(), ReplicaReport { address: Some(host_name.into()), ..replica })].into();
            view.hosts.insert(host(host_name), Host::default());
            view.reports.insert(host(host_name), HostReport { replicas, ..HostReport::default() });
            view.alive.insert(host(host_name));
        }
        let task = task.map(|kind| Task { number: OperationNumber(1), kind });
        view.workloads.insert(name.clone(), WorkloadState { name, task, ..WorkloadState::default() });
        view.index();
        view.hosts.keys().filter(|host| view.is_suspect(host)).map(|host| &*host.0).collect()
    }

    #[test]
    fn host_is_suspect_until_it_reports_the_loss_of_its_primary() {
        let backup =
            ReplicaReport { state: ReplicaState::Backup { generation: Generation(1) }, ..ReplicaReport::default() };
        assert_eq!(suspects([primary(Generation(1), &["b"]), backup], None), "");
        assert_eq!(suspects([primary(Generation(1), &["b"]), primary(Generation(2), &[])], None), "a");
        assert_eq!(suspects([ReplicaReport::default(), primary(Generation(2), &[])], None), "");
        let superseded =
            ReplicaReport { faults: [ReplicaFault::ClaimSuperseded].into(), ..primary(Generation(1), &["b"]) };
        assert_eq!(suspects([superseded, primary(Generation(2), &[])], None), "");
    }

    #[test]
    fn planned_move_makes_no_host_suspect() {
        assert_eq!(suspects([primary(Generation(1), &["b"]), primary(Generation(2), &["a"])], None), "");
        for task in [TaskKind::SwitchOver { from: host("a") }, TaskKind::TestFailover { from: host("a") }] {
            assert_eq!(suspects([primary(Generation(1), &["b"]), primary(Generation(2), &[])], Some(task)), "");
        }
    }
}
