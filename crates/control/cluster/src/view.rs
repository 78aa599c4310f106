//! One host's view of its cluster. Any record in it may be stale.
//!
//! A *claim* is the record in the shared store that makes a process the primary of a workload.

use crate::desired::{Host, HostName, WorkloadName, WorkloadState};
use crate::reconciler::HOST_TIMEOUT;
use crate::report::{HostReport, ReplicaReport, ReplicaState};
use alloc::collections::BTreeMap;
use core::time::Duration;

/// The state of the newest claim, for a workload that has no known primary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClaimState {
    /// The workload has never run.
    Unclaimed,
    /// The workload has shut down cleanly.
    Released {
        /// The host that ran it last.
        by: Option<HostName>,
        /// The number of the process that ran it last.
        number: u64,
    },
    /// A process holds the claim.
    Held {
        /// The host of the process that holds the claim.
        by: Option<HostName>,
        /// The process ran on this host, and has exited or was lost in a reboot.
        is_dead: bool,
    },
}

impl ClaimState {
    /// Returns the host that ran the workload last, and therefore has the newest disks.
    #[must_use]
    pub fn last_primary_host(&self) -> Option<&HostName> {
        match self {
            Self::Unclaimed => None,
            Self::Released { by, .. } | Self::Held { by, .. } => by.as_ref(),
        }
    }
}

/// The records of a cluster, as one host has read them.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The members.
    pub hosts: BTreeMap<HostName, Host>,
    /// The latest report of each host.
    pub reports: BTreeMap<HostName, HostReport>,
    /// The workloads.
    pub workloads: BTreeMap<WorkloadName, WorkloadState>,
    /// The state of the newest claim, for the workloads for which it was read.
    pub claims: BTreeMap<WorkloadName, ClaimState>,
    /// The time since each host's last heartbeat. [`crate::Reconciler::observe`] fills it in. A host without
    /// an entry has sent none since this daemon started.
    pub heartbeat_age: BTreeMap<HostName, Duration>,
}

/// A workload's primary, as its host reports it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrimaryInfo<'a> {
    pub(crate) host: &'a HostName,
    pub(crate) replica: &'a ReplicaReport,
    pub(crate) generation: u64,
    /// The address of the primary's backup.
    pub(crate) backup: Option<&'a str>,
    /// Whether the initial sync of a new backup is in progress.
    pub(crate) is_cloning: bool,
    /// Why the last initial sync failed.
    pub(crate) failure: Option<&'a str>,
}

impl ClusterView {
    /// Returns whether `host` has sent a heartbeat within [`HOST_TIMEOUT`].
    #[must_use]
    pub fn is_alive(&self, host: &HostName) -> bool {
        self.heartbeat_age.get(host).is_some_and(|heartbeat_age| *heartbeat_age < HOST_TIMEOUT)
    }

    /// Returns what `host` reports about `workload`, if the host is alive.
    #[must_use]
    pub fn replica(&self, host: &HostName, workload: &WorkloadName) -> Option<&ReplicaReport> {
        self.reports.get(host).filter(|_| self.is_alive(host)).and_then(|report| report.replica(workload))
    }

    /// Returns what all hosts that are alive report about `workload`.
    pub(crate) fn replicas<'a>(
        &'a self,
        workload: &'a WorkloadName,
    ) -> impl Iterator<Item = (&'a HostName, &'a ReplicaReport)> + 'a {
        self.reports.keys().filter_map(move |host| Some((host, self.replica(host, workload)?)))
    }

    /// Returns the primary of `workload`. If two hosts report one, the report with the older generation (failover
    /// number) is stale.
    pub(crate) fn primary<'a>(&'a self, workload: &'a WorkloadName) -> Option<PrimaryInfo<'a>> {
        let primary = self.replicas(workload).filter_map(|(host, replica)| match &replica.state {
            ReplicaState::Primary { generation, backup, clone, failure } => Some(PrimaryInfo {
                host,
                replica,
                generation: *generation,
                backup: backup.as_deref(),
                is_cloning: clone.is_some(),
                failure: failure.as_deref(),
            }),
            _ => None,
        });
        primary.max_by_key(|primary| primary.generation)
    }

    /// Returns the host of the primary of `workload`.
    #[must_use]
    pub fn primary_host<'a>(&'a self, workload: &'a WorkloadName) -> Option<&'a HostName> {
        self.primary(workload).map(|primary| primary.host)
    }
}
