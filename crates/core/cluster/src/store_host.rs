//! The rules for the built-in store, which one host of the cluster serves.
//!
//! A failover needs the store, so the loss of that host pauses each workload that has a replica there. Replicas therefore
//! avoid it where enough other hosts exist, and the store leaves a host that is drained.
//!
//! If that host is off, an operator can force the store onto another one. The old store must then never decide again.
//!
//! Invariant: a host that was off serves its store only after more than half of the members have shown that they know no
//! later one. A forced move that has reached half of the members is therefore always noticed. With two hosts, this is
//! `wait_for_all` of votequorum(5).

use crate::desired::{HostName, Task, TaskKind, WorkloadState};
use crate::fitness::Fitness;
use crate::placement::{Replicas, check_eligible};
use crate::view::ClusterView;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

/// How long a daemon that starts waits for the other hosts, if it needs none of them.
const RESUME_TIMEOUT: Duration = Duration::from_secs(1);

/// What a daemon knows about a store on its own host that it has not served since it started.
#[derive(Clone, Debug, Default)]
pub struct StoreResumption {
    /// The other members.
    pub peers: BTreeSet<HostName>,
    /// The hosts whose heartbeats have named no later location of the store.
    pub heard: BTreeSet<HostName>,
    /// A replica or the gateway has outlived the previous daemon, so no operator can have found this host off.
    pub has_stayed_on: bool,
    pub waited: Duration,
}

impl StoreResumption {
    /// Returns the hosts of which more must be heard. The store may decide if there are none.
    #[must_use]
    pub fn awaited_hosts(&self) -> Vec<&HostName> {
        let silent = Vec::from_iter(self.peers.difference(&self.heard));
        let members = self.peers.len() + 1;
        let has_majority = 2 * (members - silent.len()) > members;
        let has_asked_all = self.has_stayed_on && self.waited >= RESUME_TIMEOUT;
        if has_majority || has_asked_all { Vec::new() } else { silent }
    }
}

/// Returns whether the old store learns of a forced move before it decides again, if `silent` of `members` hosts are off
/// during that move.
#[must_use]
pub fn is_forced_move_noticed(members: usize, silent: usize) -> bool {
    2 * silent <= members
}

impl ClusterView {
    pub(crate) fn has_store(&self, host: &HostName) -> bool {
        self.store_host.as_ref() == Some(host)
    }

    /// Returns the host to which the built-in store must move, because its own is drained or shuts down.
    #[must_use]
    pub fn store_successor(&self) -> Option<&HostName> {
        let current = self.store_host.as_ref().filter(|host| self.is_draining(host))?;
        let is_candidate = |host: &&HostName| {
            let is_staying = self.reports.get(*host).is_some_and(|report| !report.is_shutting_down);
            *host != current && is_staying && !self.is_draining(host) && self.host_defect(host).is_none()
        };
        let rank = |host: &&HostName| (self.judge_host(host) != Fitness::Sound, self.load(host).replicas);
        self.alive.iter().filter(is_candidate).min_by_key(rank)
    }

    /// Returns whether `workload` has a replica on the store's host that another host could take.
    #[must_use]
    pub fn is_leaving_store_host(&self, workload: &WorkloadState) -> bool {
        let Some(store_host) = &self.store_host else { return false };
        let Some(primary_host) = self.primary_host(&workload.name) else { return false };
        let backups = self.backup_hosts(workload);
        if backups.is_empty() || workload.requirements.preferred_hosts.contains(store_host) {
            return false;
        }
        let replicas = if primary_host == store_host {
            if workload.is_pinned {
                return false;
            }
            let Some(successor) = self.sound_successor(workload) else { return false };
            Replicas { primary_host: successor, replaced: None }
        } else if backups.contains(&store_host) {
            Replicas { primary_host, replaced: Some(store_host) }
        } else {
            return false;
        };
        let is_better = |host: &HostName| {
            let is_sound = self.judge_host(host) == Fitness::Sound && !workload.unreachable_hosts.contains(host);
            host != store_host && is_sound && check_eligible(self, workload, replicas, host).is_ok()
        };
        self.hosts.keys().any(is_better)
    }

    /// Returns whether a backup of `workload` that moves to `to` would leave again, because `to` has the store, and the
    /// host that the move releases could take the backup back.
    #[must_use]
    pub fn would_undo_backup_move(&self, workload: &WorkloadState, to: &HostName) -> bool {
        let backups = self.backup_hosts(workload);
        let has_replica = self.primary_host(&workload.name) == Some(to) || backups.contains(&to);
        if !self.has_store(to) || has_replica || workload.requirements.preferred_hosts.contains(to) {
            return false;
        }
        if backups.is_empty() || backups.len() < workload.requirements.backups {
            return false;
        }
        backups.into_iter().all(|host| {
            self.judge(host, &workload.name) == Fitness::Sound
                && !self.must_leave(host, workload)
                && !workload.unreachable_hosts.contains(host)
        })
    }

    fn sound_successor<'a>(&'a self, workload: &'a WorkloadState) -> Option<&'a HostName> {
        let is_sound = |host: &&HostName| {
            self.judge(host, &workload.name) == Fitness::Sound && self.check_successor(host, workload).is_ok()
        };
        self.backup_hosts(workload).into_iter().find(is_sound)
    }

    /// Returns the record with a task that moves the primary off the store's host. Its backup is replaced afterwards.
    pub(crate) fn with_primary_off_store_host(&self, workload: &WorkloadState) -> Option<WorkloadState> {
        let is_there = self.primary_host(&workload.name).is_some_and(|host| self.has_store(host));
        if !is_there || !self.is_leaving_store_host(workload) {
            return None;
        }
        let to = self.sound_successor(workload)?.clone();
        let mut updated = workload.clone();
        updated.task = Some(Task { number: updated.allocate_number(), kind: TaskKind::MovePrimary { to } });
        Some(updated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;

    fn hosts(count: usize) -> BTreeSet<HostName> {
        (0..count).map(|index| HostName(format!("host{index}"))).collect()
    }

    #[test]
    fn hosts_that_have_missed_a_forced_move_cannot_resume_the_old_store() {
        for members in 2..9 {
            for silent in 1..members {
                // All silent hosts return together, and reach no other.
                let resumption = StoreResumption {
                    peers: hosts(members - 1),
                    heard: hosts(silent - 1),
                    has_stayed_on: false,
                    waited: Duration::MAX,
                };
                let is_waiting = !resumption.awaited_hosts().is_empty();
                assert_eq!(is_waiting, is_forced_move_noticed(members, silent), "{silent} of {members}");
            }
        }
    }

    #[test]
    fn host_that_has_stayed_on_waits_only_briefly() {
        assert!(StoreResumption::default().awaited_hosts().is_empty());
        let asking = StoreResumption { peers: hosts(1), has_stayed_on: true, ..StoreResumption::default() };
        assert_eq!(asking.awaited_hosts().len(), 1);
        assert!(StoreResumption { waited: RESUME_TIMEOUT, ..asking }.awaited_hosts().is_empty());
    }
}
