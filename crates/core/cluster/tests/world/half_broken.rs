//! Hosts that are up but half broken: their faults, what the daemons' probes find and when, and what the replicas do.

use super::*;

/// The promise of `protected` holds for faults that are older.
pub const DETECTION_TICKS: u64 = 150;
/// How long a primary takes to notice that a backup is slow.
const PACE_TICKS: u64 = 20;
/// How long a daemon whose disk hangs still counts as working, after its probe has timed out.
const HUNG_REPORT_TICKS: u64 = 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostTrouble {
    /// A backup keeps up only if its primary slows down.
    SlowDisk,
    /// A backup falls behind, and would replay for a long time.
    VerySlowDisk,
    HungDisk,
    ReadOnlyDisk,
    /// The host exchanges heartbeats, but neither a log nor the store's records.
    DropsLargeFrames,
    LosesInboundFrames,
    LosesOutboundFrames,
}

impl HostTrouble {
    pub const ALL: [Self; 7] = [
        Self::SlowDisk,
        Self::VerySlowDisk,
        Self::HungDisk,
        Self::ReadOnlyDisk,
        Self::DropsLargeFrames,
        Self::LosesInboundFrames,
        Self::LosesOutboundFrames,
    ];

    /// How long the probes of the product take at most to find it.
    fn detection_ticks(self) -> u64 {
        match self {
            Self::SlowDisk | Self::VerySlowDisk => 240,
            Self::HungDisk => 110,
            Self::ReadOnlyDisk => 30,
            Self::DropsLargeFrames => 60,
            Self::LosesInboundFrames | Self::LosesOutboundFrames => 100,
        }
    }
}

impl SimHost {
    pub fn has(&self, trouble: HostTrouble) -> bool {
        self.trouble == Some(trouble)
    }

    pub(super) fn has_broken_disk(&self) -> bool {
        self.has(HostTrouble::HungDisk) || self.has(HostTrouble::ReadOnlyDisk)
    }

    /// Whether a primary on this host would leave clients without responses.
    pub(super) fn cannot_serve(&self) -> bool {
        !matches!(self.trouble, None | Some(HostTrouble::SlowDisk | HostTrouble::VerySlowDisk))
    }

    fn detected_trouble(&self, tick: u64) -> Option<HostTrouble> {
        self.trouble.filter(|trouble| tick >= self.trouble_since + trouble.detection_ticks())
    }

    /// Whether the other hosts take it for working, although its reconcile loop is blocked.
    pub(super) fn seems_to_work(&self, tick: u64) -> bool {
        let is_noticed = self.detected_trouble(tick.saturating_sub(HUNG_REPORT_TICKS)).is_some();
        self.has(HostTrouble::HungDisk) && !is_noticed
    }
}

impl SimCluster {
    pub fn set_trouble(&mut self, name: &str, trouble: Option<HostTrouble>) {
        let tick = self.tick;
        let sim_host = self.host_mut(name);
        sim_host.trouble = trouble;
        sim_host.trouble_since = tick;
    }

    pub(super) fn has_young_trouble(&self) -> bool {
        let mut troubled = self.hosts.values().filter(|sim_host| sim_host.trouble.is_some());
        troubled.any(|sim_host| self.tick < sim_host.trouble_since + DETECTION_TICKS)
    }

    pub(super) fn sends_heartbeats(&self, name: &HostName) -> bool {
        let sim_host = &self.hosts[name];
        let is_store_cut_off = self.built_in_store.as_ref().is_some_and(|store| self.hosts[&store.host].is_partitioned);
        sim_host.is_up && !sim_host.is_partitioned && !is_store_cut_off && sim_host.reconciler.is_some()
    }

    /// Returns what the probes of the daemon on `name` have found.
    pub(super) fn evidence(&self, name: &HostName) -> HostEvidence {
        let own = self.hosts[name].detected_trouble(self.tick);
        let disk = match own {
            Some(HostTrouble::SlowDisk | HostTrouble::VerySlowDisk) => DiskCondition::Slow,
            Some(HostTrouble::HungDisk) => DiskCondition::Hung,
            Some(HostTrouble::ReadOnlyDisk) => DiskCondition::Failed("Read-only file system".into()),
            _ => DiskCondition::Sound,
        };
        let mut bad_links = BTreeMap::new();
        for (peer, sim_host) in &self.hosts {
            let fault = match (own, sim_host.detected_trouble(self.tick)) {
                (Some(HostTrouble::DropsLargeFrames), _) | (_, Some(HostTrouble::DropsLargeFrames)) => {
                    LinkFault::DropsLargeFrames
                }
                (Some(HostTrouble::LosesOutboundFrames), _) | (_, Some(HostTrouble::LosesInboundFrames)) => {
                    LinkFault::LosesFrames
                }
                _ => continue,
            };
            if peer != name && self.sends_heartbeats(peer) {
                bad_links.insert(peer.clone(), fault);
            }
        }
        HostEvidence { disk, bad_links }
    }

    /// Exchanges the evidence, and lets each daemon tell its replicas the verdict.
    pub(super) fn exchange_evidence(&mut self) {
        let senders = self.hosts.keys().filter(|name| self.sends_heartbeats(name));
        let heard = Evidence(senders.map(|name| (name.clone(), self.evidence(name))).collect());
        for (name, sim_host) in self.hosts.iter_mut().filter(|(name, _)| heard.0.contains_key(name)) {
            sim_host.known_defect = heard.judge(name).defect();
        }
        self.store.view.heard = heard;
    }

    /// Returns the pace that a primary reports for its backup on `name`.
    pub(super) fn pace(&self, name: &HostName) -> Option<BackupPace> {
        let sim_host = &self.hosts[name];
        match sim_host.trouble? {
            _ if self.tick < sim_host.trouble_since + PACE_TICKS => None,
            HostTrouble::SlowDisk => Some(BackupPace::Limiting),
            HostTrouble::VerySlowDisk => Some(BackupPace::Behind),
            _ => None,
        }
    }
}
