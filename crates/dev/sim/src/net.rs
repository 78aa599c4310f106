//! The client network: a learning switch, with frame loss, duplication and reordering.

use crate::fault::HostId;
use crate::random::Rng;

#[derive(Debug)]
pub(crate) struct ClientNetwork {
    pub(crate) cut_until_ns: Vec<u64>,
    pub(crate) lossy_until_ns: u64,
    pub(crate) fault_permille: u64,
    /// The port on which the switch last saw the guest's address.
    learned_port: Option<HostId>,
    random: Rng,
}

/// Maximum extra delay of a reordered frame.
const MAX_REORDER_DELAY_NS: u64 = 30_000_000;

impl ClientNetwork {
    pub(crate) fn new(hosts: usize, random: Rng) -> Self {
        Self { cut_until_ns: vec![0; hosts], lossy_until_ns: 0, fault_permille: 0, learned_port: None, random }
    }

    /// Records that the guest sent a frame from `host`.
    pub(crate) fn learn(&mut self, now_ns: u64, host: HostId) {
        if now_ns >= self.cut_until_ns[host] {
            self.learned_port = Some(host);
        }
    }

    /// Removes the forwarding entry for a port that went down.
    pub(crate) fn forget(&mut self, host: HostId) {
        self.learned_port = self.learned_port.filter(|learned| *learned != host);
    }

    /// Returns the ports to which a client frame is forwarded. Retries are flooded, as if the forwarding
    /// entry had expired.
    pub(crate) fn ports(&self, is_retry: bool) -> Vec<HostId> {
        match self.learned_port {
            Some(host) if !is_retry => vec![host],
            _ => (0..self.cut_until_ns.len()).collect(),
        }
    }

    /// Returns the arrival time of each copy of a frame sent now through the port of `host`.
    pub(crate) fn arrivals(&mut self, now_ns: u64, host: HostId) -> Vec<u64> {
        if now_ns < self.cut_until_ns[host] {
            return Vec::new();
        }
        let fault_permille = if now_ns < self.lossy_until_ns { self.fault_permille } else { 0 };
        if self.random.chance(fault_permille) {
            return Vec::new();
        }
        let copies = 1 + usize::from(self.random.chance(fault_permille));
        let mut arrival = || {
            let reorder_delay =
                if self.random.chance(fault_permille) { self.random.below(MAX_REORDER_DELAY_NS) } else { 0 };
            now_ns + self.random.between(30_000, 200_000) + reorder_delay
        };
        (0..copies).map(|_| arrival()).collect()
    }
}
