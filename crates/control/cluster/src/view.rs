//! All that one host knows of its cluster at one moment. It may be old, and each record in it of another age.

use crate::desired::{Host, HostName, Vm, VmName};
use crate::reconciler::LOST_AFTER;
use crate::report::{Replica, ReplicaState, Report};
use alloc::collections::BTreeMap;
use core::time::Duration;

/// What the arbiter says of a VM that nobody is seen to run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    /// It has never run.
    Never,
    /// It has ended in good order.
    Ended {
        /// The host that ran it last.
        by: Option<HostName>,
        /// The number of the process that did.
        number: u64,
    },
    /// Somebody has it.
    Held {
        /// The holder's host.
        by: Option<HostName>,
        /// That host is this one, and the holder is no more: the host has booted since, or the process has ended.
        is_dead: bool,
    },
}

impl Standing {
    /// The host with the newest disks, as far as the arbiter knows.
    #[must_use]
    pub fn host(&self) -> Option<&HostName> {
        match self {
            Self::Never => None,
            Self::Ended { by, .. } | Self::Held { by, .. } => by.as_ref(),
        }
    }
}

/// See the head of this file.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The members.
    pub hosts: BTreeMap<HostName, Host>,
    /// The newest report of each.
    pub reports: BTreeMap<HostName, Report>,
    /// The VMs.
    pub vms: BTreeMap<VmName, Vm>,
    /// What the arbiter says, where it was asked.
    pub standings: BTreeMap<VmName, Standing>,
    /// How long ago each host was heard; [`crate::Reconciler::hear`] fills it in. One that is not in it never was.
    pub silence: BTreeMap<HostName, Duration>,
}

/// The live side of a VM, as its host reports it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Live<'a> {
    pub(crate) host: &'a HostName,
    pub(crate) replica: &'a Replica,
    pub(crate) generation: u64,
    /// Where its backup is.
    pub(crate) backup: Option<&'a str>,
    /// Whether a clone is on its way.
    pub(crate) is_cloning: bool,
    /// Why the last one came to nothing.
    pub(crate) failure: Option<&'a str>,
}

impl View {
    /// Whether this host has said something lately.
    #[must_use]
    pub fn is_alive(&self, host: &HostName) -> bool {
        self.silence.get(host).is_some_and(|silence| *silence < LOST_AFTER)
    }

    /// What a host that is alive says of a VM.
    #[must_use]
    pub fn replica(&self, host: &HostName, vm: &VmName) -> Option<&Replica> {
        self.reports.get(host).filter(|_| self.is_alive(host)).and_then(|report| report.replica(vm))
    }

    /// What every host that is alive says of a VM.
    pub(crate) fn replicas<'a>(
        &'a self,
        vm: &'a VmName,
    ) -> impl Iterator<Item = (&'a HostName, &'a Replica)> + 'a {
        self.reports.keys().filter_map(move |host| Some((host, self.replica(host, vm)?)))
    }

    /// The live side of a VM: of two that say so, the one in the newer generation, for the other one's report is old.
    pub(crate) fn live<'a>(&'a self, vm: &'a VmName) -> Option<Live<'a>> {
        let live = self.replicas(vm).filter_map(|(host, replica)| match &replica.place {
            ReplicaState::Live { generation, backup, clone, failure } => Some(Live {
                host,
                replica,
                generation: *generation,
                backup: backup.as_deref(),
                is_cloning: clone.is_some(),
                failure: failure.as_deref(),
            }),
            _ => None,
        });
        live.max_by_key(|live| live.generation)
    }

    /// Where a VM's live side runs, as far as this host knows.
    #[must_use]
    pub fn runs_on<'a>(&'a self, vm: &'a VmName) -> Option<&'a HostName> {
        self.live(vm).map(|live| live.host)
    }
}
