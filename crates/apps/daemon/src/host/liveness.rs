//! Decides which hosts are up, from the heartbeats that the daemons exchange. Performs no I/O.
//!
//! A host *works* while its daemon reaches the store and keeps its report current. Each heartbeat says how long ago its
//! sender last worked, so no clocks are compared. A host that has not heard from another one asks the rest what they have
//! heard, so one broken path makes no host seem down. A host that hears none of them writes its report to the store each
//! second, which the others take for a heartbeat. They then do the same, for as long as they do not hear that host.
//!
//! A heartbeat also has the evidence of its sender's probes, whether or not that host works.
//!
//! Invariant: safety never depends on this. Two hosts may disagree, and only a claim in the store makes a primary.

use pollux_api::Heartbeat;
use pollux_arbiter::Epoch;
use pollux_cluster::{Evidence, HostEvidence, HostName, LinkFault};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A host is down if it has not worked for this long.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a host checks that it works. A check counts for this long.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A host whose last sign of work is older is suspect.
const SUSPECT_AGE: Duration = Duration::from_secs(1);

/// How long the evidence in a heartbeat counts. It outlasts a padded heartbeat that stalls.
const EVIDENCE_MAX_AGE: Duration = Duration::from_secs(5);
/// The most bad links that a host names, so that a heartbeat fits into a small frame.
const MAX_BAD_LINKS: usize = 8;

/// When another host last worked, and what is known about its health.
#[derive(Clone, Debug, Default)]
struct Peer {
    /// According to that host.
    direct: Option<Instant>,
    /// According to a third host.
    relayed: Option<Instant>,
    /// When the store last had a newer report of it.
    stored: Option<Instant>,
    /// The evidence in its last heartbeat, and when that has arrived.
    evidence: HostEvidence,
    heard_at: Option<Instant>,
    /// The epoch of the store in that heartbeat.
    store_epoch: Option<Epoch>,
    /// What this host has found on the path to it.
    link_fault: Option<LinkFault>,
}

impl Peer {
    fn has_worked(&self, now: Instant) -> bool {
        is_within(self.direct.max(self.relayed).max(self.stored), HEARTBEAT_TIMEOUT, now)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The other members.
    peers: BTreeMap<HostName, Peer>,
    /// When this host last found that it works.
    checked_at: Option<Instant>,
    /// Since when it has worked without interruption.
    works_since: Option<Instant>,
    /// When it has last written its report.
    written_at: Option<Instant>,
    up: BTreeSet<HostName>,
}

fn is_within(at: Option<Instant>, max_age: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now.saturating_duration_since(at) < max_age)
}

fn age_ms(at: Instant, now: Instant) -> u64 {
    now.saturating_duration_since(at).as_millis() as u64
}

impl Liveness {
    /// Replaces the names of the other members.
    pub(crate) fn set_peers(&mut self, names: &BTreeSet<HostName>) {
        self.peers.retain(|name, _| names.contains(name));
        for name in names {
            self.peers.entry(name.clone()).or_default();
        }
    }

    /// Records that this host works.
    pub(crate) fn record_check(&mut self, now: Instant) {
        if !self.works(now) {
            self.works_since = Some(now);
        }
        self.checked_at = Some(now);
    }

    /// Records that this host has written its report, which shows that it works.
    pub(crate) fn record_own_report(&mut self, now: Instant) {
        self.record_check(now);
        self.written_at = Some(now);
    }

    /// Records that the store has a newer report of `host`.
    pub(crate) fn record_report(&mut self, host: &HostName, now: Instant) {
        if let Some(peer) = self.peers.get_mut(host) {
            peer.stored = Some(now);
        }
    }

    /// Returns whether this host must write its report, because only the store can tell the others that it works.
    pub(crate) fn is_report_due(&self, now: Instant) -> bool {
        let hears_any = self.peers.values().any(|peer| is_within(peer.direct, SUSPECT_AGE, now));
        let is_isolated = !self.peers.is_empty() && !hears_any;
        let is_only_in_store = |peer: &Peer| {
            is_within(peer.stored, HEARTBEAT_TIMEOUT, now)
                && !is_within(peer.direct.max(peer.relayed), SUSPECT_AGE, now)
        };
        (is_isolated || self.peers.values().any(is_only_in_store)) && !is_within(self.written_at, CHECK_INTERVAL, now)
    }

    fn works(&self, now: Instant) -> bool {
        is_within(self.checked_at, CHECK_INTERVAL + SUSPECT_AGE, now)
    }

    /// Returns this host's heartbeat, with what it has heard from the hosts that the receiver has asked about.
    pub(crate) fn heartbeat(&self, local_host: &HostName, asked: &[HostName], now: Instant) -> Heartbeat {
        let own_age_ms = self.checked_at.map(|at| age_ms(at + CHECK_INTERVAL, now));
        let mut heartbeat = Heartbeat { host: local_host.clone(), age_ms: own_age_ms, ..Heartbeat::default() };
        for (name, peer) in &self.peers {
            if !is_within(peer.direct, SUSPECT_AGE, now) {
                heartbeat.suspects.push(name.clone());
            }
            if let Some(at) = peer.direct
                && asked.contains(name)
            {
                heartbeat.relayed_ages_ms.insert(name.clone(), age_ms(at, now));
            }
        }
        heartbeat
    }

    /// Processes a heartbeat. Returns false if its sender is not a member.
    pub(crate) fn handle_heartbeat(&mut self, heartbeat: &Heartbeat, now: Instant) -> bool {
        let instant = |age_ms: u64| now.checked_sub(Duration::from_millis(age_ms));
        let Some(sender) = self.peers.get_mut(&heartbeat.host) else { return false };
        sender.direct = sender.direct.max(heartbeat.age_ms.and_then(instant));
        sender.evidence.clone_from(&heartbeat.evidence);
        sender.heard_at = Some(now);
        sender.store_epoch = Some(Epoch(heartbeat.store_epoch));
        for (name, age_ms) in &heartbeat.relayed_ages_ms {
            if let Some(peer) = self.peers.get_mut(name) {
                peer.relayed = peer.relayed.max(instant(*age_ms));
            }
        }
        true
    }

    /// Returns the other hosts that are up, if that set has changed since the last call.
    pub(crate) fn poll_change(&mut self, now: Instant) -> Option<BTreeSet<HostName>> {
        // What has interrupted this host, such as a failure of the store, may have interrupted the others too.
        let is_unsure = !self.works(now) || is_within(self.works_since, HEARTBEAT_TIMEOUT, now);
        let mut up = BTreeSet::new();
        for (name, peer) in &self.peers {
            let stays_up = is_unsure && self.up.contains(name);
            if peer.has_worked(now) || stays_up {
                up.insert(name.clone());
            }
        }
        if up == self.up {
            return None;
        }
        self.up.clone_from(&up);
        Some(up)
    }

    pub(crate) fn has_worked(&self, host: &HostName, now: Instant) -> bool {
        self.peers.get(host).is_some_and(|peer| peer.has_worked(now))
    }

    /// Returns whether the daemon of `host` sends heartbeats, even without the store.
    pub(crate) fn is_heard(&self, host: &HostName, now: Instant) -> bool {
        self.peers.get(host).is_some_and(|peer| is_within(peer.heard_at, HEARTBEAT_TIMEOUT, now))
    }

    /// Returns the epoch of the store of each host that has sent a heartbeat.
    pub(crate) fn store_epochs(&self) -> BTreeMap<HostName, Epoch> {
        self.peers.iter().filter_map(|(name, peer)| Some((name.clone(), peer.store_epoch?))).collect()
    }

    pub(crate) fn peer_count(&self) -> usize {
        self.peers.len()
    }

    pub(crate) fn set_link_fault(&mut self, host: &HostName, fault: Option<LinkFault>) {
        if let Some(peer) = self.peers.get_mut(host) {
            peer.link_fault = fault;
        }
    }

    pub(crate) fn bad_links(&self) -> BTreeMap<HostName, LinkFault> {
        self.peers
            .iter()
            .filter_map(|(name, peer)| Some((name.clone(), peer.link_fault?)))
            .take(MAX_BAD_LINKS)
            .collect()
    }

    /// Returns the evidence in the recent heartbeats of the other hosts.
    pub(crate) fn heard(&self, now: Instant) -> Evidence {
        let recent = self.peers.iter().filter(|(_, peer)| is_within(peer.heard_at, EVIDENCE_MAX_AGE, now));
        Evidence(recent.map(|(name, peer)| (name.clone(), peer.evidence.clone())).collect())
    }

    /// Returns whether no other host that is up has a name that sorts before `local_host`.
    pub(crate) fn is_first(&self, local_host: &HostName) -> bool {
        self.up.first().is_none_or(|other| other > local_host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 3] = ["a", "b", "c"];
    const STEP: Duration = Duration::from_millis(500);

    struct Cluster {
        hosts: [Liveness; 3],
        now: Instant,
    }

    fn name(index: usize) -> HostName {
        HostName(NAMES[index].into())
    }

    impl Cluster {
        /// Three hosts that have seen each other for some time.
        fn new() -> Self {
            let mut cluster = Self { hosts: Default::default(), now: Instant::now() };
            for (index, host) in cluster.hosts.iter_mut().enumerate() {
                host.set_peers(&(0..3).filter(|other| *other != index).map(name).collect());
            }
            cluster.run(10, &[0, 1, 2], &[[0, 1], [0, 2], [1, 2]]);
            assert_eq!(cluster.seen_by(0), "b c");
            cluster
        }

        /// Runs for `steps`, in which the hosts `working` reach the store, and the pairs `paths` reach each other.
        fn run(&mut self, steps: u32, working: &[usize], paths: &[[usize; 2]]) {
            for _ in 0..steps {
                self.now += STEP;
                for index in working {
                    self.hosts[*index].record_check(self.now);
                }
                for [client, server] in paths.iter().flat_map(|&[a, b]| [[a, b], [b, a]]) {
                    let request = self.hosts[client].heartbeat(&name(client), &[], self.now);
                    assert!(self.hosts[server].handle_heartbeat(&request, self.now));
                    let response = self.hosts[server].heartbeat(&name(server), &request.suspects, self.now);
                    assert!(self.hosts[client].handle_heartbeat(&response, self.now));
                }
                for host in &mut self.hosts {
                    host.poll_change(self.now);
                }
            }
        }

        fn seen_by(&self, index: usize) -> String {
            Vec::from_iter(self.hosts[index].up.iter().map(|host| &*host.0)).join(" ")
        }
    }

    #[test]
    fn silent_host_is_down_after_the_timeout_and_relays_do_not_prolong_it() {
        let mut cluster = Cluster::new();
        cluster.run(5, &[0, 1], &[[0, 1]]);
        assert_eq!(cluster.seen_by(0), "b c");
        cluster.run(1, &[0, 1], &[[0, 1]]);
        assert_eq!([cluster.seen_by(0), cluster.seen_by(1)], ["b", "a"]);
    }

    #[test]
    fn host_without_the_store_is_down_although_it_sends_heartbeats() {
        let mut cluster = Cluster::new();
        cluster.run(8, &[0, 1], &[[0, 1], [0, 2], [1, 2]]);
        assert_eq!(cluster.seen_by(0), "b");
    }

    #[test]
    fn one_broken_path_makes_no_host_seem_down() {
        let mut cluster = Cluster::new();
        for _ in 0..20 {
            cluster.run(1, &[0, 1, 2], &[[0, 1], [1, 2]]);
            assert_eq!([cluster.seen_by(0), cluster.seen_by(2)], ["b c", "a b"]);
        }
    }

    #[test]
    fn hosts_use_the_store_only_while_one_of_them_reaches_nothing_else() {
        let mut cluster = Cluster::new();
        for step in 0..40 {
            let paths: &[_] = if step < 20 { &[[0, 1]] } else { &[[0, 1], [0, 2], [1, 2]] };
            cluster.run(1, &[0, 1, 2], paths);
            let now = cluster.now;
            for writer in 0..3 {
                if cluster.hosts[writer].is_report_due(now) {
                    assert!(step < 20, "a host writes although it hears all others");
                    cluster.hosts[writer].record_own_report(now);
                    for host in &mut cluster.hosts {
                        host.record_report(&name(writer), now);
                    }
                }
            }
            assert_eq!([cluster.seen_by(0), cluster.seen_by(2)], ["b c", "a b"]);
        }
    }

    #[test]
    fn failure_of_the_store_makes_no_host_seem_down() {
        let mut cluster = Cluster::new();
        // The hosts find the store again one after the other.
        for (steps, working) in [(20, &[][..]), (3, &[0]), (10, &[0, 1, 2])] {
            cluster.run(steps, working, &[[0, 1], [0, 2], [1, 2]]);
            assert_eq!(cluster.seen_by(0), "b c");
        }
    }

    #[test]
    fn heartbeat_of_another_cluster_or_with_an_absurd_age_changes_nothing() {
        let Cluster { hosts: [mut host, ..], now } = Cluster::new();
        let foreign = Heartbeat { host: HostName("x".into()), age_ms: Some(0), ..Heartbeat::default() };
        assert!(!host.handle_heartbeat(&foreign, now));
        let relayed_ages_ms = BTreeMap::from([(name(2), u64::MAX), (foreign.host, 0)]);
        let absurd = Heartbeat { host: name(1), age_ms: Some(u64::MAX), relayed_ages_ms, ..Heartbeat::default() };
        assert!(host.handle_heartbeat(&absurd, now));
        assert_eq!(host.poll_change(now), None);
    }
}
