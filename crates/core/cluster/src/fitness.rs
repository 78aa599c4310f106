//! Judges from evidence whether a host, and its replica of a workload, could serve now.
//!
//! [`ClusterView::judge`] is the only source of that answer: for the state `protected`, for placement, for the right to
//! receive a handover, and for shutdowns. The daemons collect the evidence, and send it in heartbeats and reports. A host
//! from which neither arrives is unfit.
//!
//! Invariant: a host is blamed for a bad link only if two other hosts show that the fault is not theirs.

use crate::desired::{HostName, WorkloadName};
use crate::report::{BackupPace, ReplicaFault, ReplicaState};
use crate::view::ClusterView;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use serde::{Deserialize, Serialize};

/// What a host's probes have found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostEvidence {
    pub disk: DiskCondition,
    /// The hosts that its frames do not reach reliably.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub bad_links: BTreeMap<HostName, LinkFault>,
}

/// How the file system of the state directory takes a synced write.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskCondition {
    #[default]
    Sound,
    Slow,
    Hung,
    /// The write has failed with this error.
    Failed(String),
}

/// What is wrong with the path from one host to another. A later variant is more specific.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum LinkFault {
    #[error("carries no traffic")]
    Unreachable,
    #[error("loses frames")]
    LosesFrames,
    #[error("drops large frames")]
    DropsLargeFrames,
}

/// Why a host or its replica could not serve. The text is a phrase about the host.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Defect {
    #[error("its disk cannot be written: {0}")]
    DiskFailed(String),
    #[error("its disk does not respond")]
    DiskHung,
    #[error("its disk is full")]
    DiskFull,
    /// Its links to several hosts are bad.
    #[error("its link to the other hosts {0}")]
    BadLink(LinkFault),
    /// There is no current evidence.
    #[error("its daemon sends no heartbeats")]
    Silent,
    /// The link between this host and the primary's is bad, and neither is known to be the cause.
    #[error("its link to {primary} {fault}")]
    BadLinkToPrimary { primary: HostName, fault: LinkFault },
    #[error("its replica {0}")]
    Replica(ReplicaFault),
    #[error("its backup is too far behind the primary to take over quickly")]
    Behind,
}

impl Defect {
    /// Returns what an operator can do about this defect of `host`.
    #[must_use]
    pub fn hint(&self, host: &HostName) -> String {
        match self {
            Self::DiskFull => format!("free some space on {host}"),
            Self::DiskFailed(_) | Self::DiskHung | Self::Behind => {
                format!("check the disk of {host} (see `dmesg` there)")
            }
            Self::BadLink(_) | Self::BadLinkToPrimary { .. } => {
                format!("check the cable, the switch port and the MTU of {host}")
            }
            Self::Silent | Self::Replica(_) => format!("run `pollux doctor` on {host}"),
        }
    }
}

/// The judgement of a host, or of its replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fitness {
    Sound,
    /// It could serve, but its disk is slow. Every sound host is preferred.
    Slow,
    /// As `Slow`, and the primary is being slowed down for this backup.
    Limiting,
    Unfit(Defect),
}

impl Fitness {
    #[must_use]
    pub fn defect(self) -> Option<Defect> {
        match self {
            Self::Unfit(defect) => Some(defect),
            Self::Sound | Self::Slow | Self::Limiting => None,
        }
    }

    /// Returns whether a takeover would work now.
    #[must_use]
    pub fn is_fit(&self) -> bool {
        !matches!(self, Self::Unfit(_))
    }
}

/// The current evidence of the hosts that have any.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Evidence(pub BTreeMap<HostName, HostEvidence>);

impl Evidence {
    /// Returns the fault that either of two hosts has found on the path to the other.
    fn link_fault(&self, first: &HostName, second: &HostName) -> Option<LinkFault> {
        let found_by = |from, to| self.0.get(from)?.bad_links.get(to).copied();
        found_by(first, second).max(found_by(second, first))
    }

    fn hosts_with_bad_link_to(&self, host: &HostName) -> BTreeSet<&HostName> {
        self.0.keys().filter(|other| self.link_fault(host, other).is_some()).collect()
    }

    /// Returns the fault of the link of `host`, if two hosts that reach each other well do not reach it well. They must
    /// have fewer bad links than it has, so that a bad link between two equal racks is blamed on no host.
    fn own_link_fault(&self, host: &HostName) -> Option<LinkFault> {
        let mut peers = self.hosts_with_bad_link_to(host);
        let bad_links = peers.len();
        peers.retain(|peer| self.hosts_with_bad_link_to(peer).len() < bad_links);
        let has_sound_link =
            |peer: &HostName| peers.iter().any(|other| *other != peer && self.link_fault(peer, other).is_none());
        peers.iter().filter(|peer| has_sound_link(peer)).filter_map(|peer| self.link_fault(host, peer)).max()
    }

    /// Judges `host` by the probes alone. A host can thus judge itself without the store.
    #[must_use]
    pub fn judge(&self, host: &HostName) -> Fitness {
        let Some(own) = self.0.get(host) else { return Fitness::Unfit(Defect::Silent) };
        match (&own.disk, self.own_link_fault(host)) {
            (DiskCondition::Failed(error), _) => Fitness::Unfit(Defect::DiskFailed(error.clone())),
            (DiskCondition::Hung, _) => Fitness::Unfit(Defect::DiskHung),
            (_, Some(fault)) => Fitness::Unfit(Defect::BadLink(fault)),
            (DiskCondition::Slow, None) => Fitness::Slow,
            (DiskCondition::Sound, None) => Fitness::Sound,
        }
    }
}

/// The evidence of a view, and what follows from it for each host that is not sound.
#[derive(Clone, Debug, Default)]
pub(crate) struct Judgements {
    evidence: Evidence,
    hosts: BTreeMap<HostName, Fitness>,
}

impl ClusterView {
    /// Combines the evidence of the heartbeats with that of the reports, which is older.
    pub(crate) fn judge_hosts(&self) -> Judgements {
        let mut evidence = Evidence::default();
        for host in self.hosts.keys() {
            let report = if self.is_alive(host) { self.reports.get(host) } else { None };
            if let Some(newest) = self.heard.0.get(host).or(report.map(|report| &report.evidence)) {
                evidence.0.insert(host.clone(), newest.clone());
            }
        }
        let all = evidence.0.keys().map(|host| (host.clone(), evidence.judge(host)));
        let hosts = all.filter(|(_, fitness)| *fitness != Fitness::Sound).collect();
        Judgements { evidence, hosts }
    }

    /// The part of [`Self::judge`] that applies to every workload.
    #[must_use]
    pub fn judge_host(&self, host: &HostName) -> Fitness {
        let probed = self.judgements.hosts.get(host).cloned().unwrap_or(Fitness::Sound);
        let report = if self.is_alive(host) { self.reports.get(host) } else { None };
        match report {
            _ if !probed.is_fit() => probed,
            None => Fitness::Unfit(Defect::Silent),
            Some(report) if report.is_disk_full => Fitness::Unfit(Defect::DiskFull),
            Some(_) => probed,
        }
    }

    /// Returns why `host` is faulty. A host that is only down is not.
    #[must_use]
    pub fn host_defect(&self, host: &HostName) -> Option<Defect> {
        self.judge_host(host).defect().filter(|defect| *defect != Defect::Silent)
    }

    /// Returns whether `host` cannot change its files, so that nothing must wait for it to do so.
    #[must_use]
    pub fn has_broken_disk(&self, host: &HostName) -> bool {
        matches!(self.host_defect(host), Some(Defect::DiskFailed(_) | Defect::DiskHung))
    }

    /// Judges whether the replica of `workload` on `host`, or a new one there, could serve.
    #[must_use]
    pub fn judge(&self, host: &HostName, workload: &WorkloadName) -> Fitness {
        let of_host = self.judge_host(host);
        if !of_host.is_fit() {
            return of_host;
        }
        let replica = self.replica(host, workload);
        if let Some(fault) = replica.and_then(|replica| replica.faults.first()) {
            return Fitness::Unfit(Defect::Replica(*fault));
        }
        let Some(primary) = self.primary(workload) else { return of_host };
        // A primary must be able to leave a host whose own link is bad.
        if let Some(fault) = self.judgements.evidence.link_fault(primary.host, host)
            && !matches!(self.host_defect(primary.host), Some(Defect::BadLink(_)))
        {
            return Fitness::Unfit(Defect::BadLinkToPrimary { primary: primary.host.clone(), fault });
        }
        let ReplicaState::Primary { slow_backups, .. } = &primary.replica.state else { return of_host };
        let address = replica.and_then(|replica| replica.address.as_ref());
        match slow_backups.iter().find(|slow| Some(&slow.address) == address).map(|slow| slow.pace) {
            Some(BackupPace::Behind) => Fitness::Unfit(Defect::Behind),
            Some(BackupPace::Limiting) => Fitness::Limiting,
            None => of_host,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    /// Returns the hosts that are blamed. In each of `links`, the first host has found that frames to the second are lost.
    fn blamed(hosts: &str, links: &[&str]) -> String {
        let name = |letter: char| HostName(letter.to_string());
        let mut evidence = Evidence(hosts.chars().map(|host| (name(host), HostEvidence::default())).collect());
        for link in links {
            let (from, to) = link.split_at(1);
            let finder = evidence.0.get_mut(&HostName(from.into())).expect("find the host");
            finder.bad_links.insert(HostName(to.into()), LinkFault::LosesFrames);
        }
        hosts.chars().filter(|host| !evidence.judge(&name(*host)).is_fit()).collect()
    }

    #[test]
    fn host_is_blamed_for_loss_in_either_direction() {
        assert_eq!(blamed("abc", &["ab", "cb"]), "b");
        assert_eq!(blamed("abc", &["ba", "bc"]), "b");
        assert_eq!(blamed("abcd", &["ab", "cb", "db", "ad", "bd", "cd"]), "bd");
    }

    #[test]
    fn no_host_is_blamed_without_two_sound_witnesses() {
        assert_eq!(blamed("abc", &["ab", "ba"]), "");
        assert_eq!(blamed("abc", &["ab", "bc", "ca"]), "");
        assert_eq!(blamed("abcd", &["ac", "ad", "bc", "bd"]), "");
        // The evidence of c is missing.
        assert_eq!(blamed("ab", &["ba", "bc"]), "");
    }
}
