//! MAC learning and forwarding decisions. Performs no I/O; the caller supplies the time.
//!
//! Invariants: no port can take the gateway's MAC address. The table holds at most [`MAX_ENTRIES`] addresses. A
//! registered MAC moves only to a port that registers it for a newer generation (failover number) of the same workload,
//! or to the same process after a reconnect. The first frame from that port moves the MAC, so failover is immediate.
//! Only a workload's host process can send a [`MacRegistration`]; its guest cannot.
//!
//! Source: IEEE 802.1D-2004, 7.7 to 7.9 (forwarding, learning, the filtering database). There is no spanning tree,
//! because ports are end stations.

use crate::config::MacAddr;
use crate::wire::MacRegistration;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Table capacity. Eviction prefers entries without a port, then the least recently seen.
pub(crate) const MAX_ENTRIES: usize = 4096;
/// Covers the NIC and any nested VMs or containers in the guest.
pub(crate) const MAX_MACS_PER_PORT: usize = 16;
/// How long a replicated workload's MAC stays reserved after its port disconnects. Longer than a failover.
pub(crate) const FAILOVER_HOLD_TIME: Duration = Duration::from_secs(5);
/// Lifetime of an idle entry (802.1D-2004, table 7-5 recommends 300 s).
pub(crate) const AGEING_TIME: Duration = Duration::from_secs(300);

/// A port number, never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct PortId(pub(crate) u64);

impl PortId {
    /// The gateway's own, internal port.
    pub(crate) const GATEWAY: Self = Self(0);
}

/// The forwarding decision for a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// To one port.
    To(PortId),
    /// To all ports except the ingress port.
    Flood {
        /// Whether the gateway also gets the frame (group addresses only).
        gateway: bool,
    },
    /// Discard: the frame is forged, or its destination is on the ingress port.
    Drop,
}

/// The result of learning a frame's source address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LearnResult {
    /// The table is unchanged.
    Known,
    /// A new address.
    New,
    /// The address moved from another port, which may have disconnected.
    Moved,
    /// The address belongs to another port or exceeds the per-port limit. The frame is dropped.
    Refused,
}

#[derive(Debug)]
struct Entry {
    /// `None` after the port disconnects. Frames are then flooded until the address is seen again.
    port: Option<PortId>,
    /// `None` if the address was only learned from traffic.
    registration: Option<MacRegistration>,
    last_seen: Instant,
    /// End of the reservation after the port disconnected.
    held_until: Option<Instant>,
}

impl Entry {
    fn is_held(&self, now: Instant) -> bool {
        self.port.is_some() || self.held_until.is_some_and(|until| now < until)
    }

    /// Returns whether a port with `registration` may take this address. Any registration overrides a learned address;
    /// a registered address requires [`MacRegistration::replaces`].
    fn can_move_to(&self, claim: Option<&MacRegistration>, now: Instant) -> bool {
        match (&self.registration, claim) {
            _ if !self.is_held(now) => true,
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(old), Some(new)) => new.replaces(old),
        }
    }
}

/// The MAC address table.
#[derive(Debug)]
pub(crate) struct Fabric {
    gateway: MacAddr,
    table: HashMap<MacAddr, Entry>,
    /// The latest MAC registration of each port.
    registrations: HashMap<PortId, MacRegistration>,
}

/// Returns a frame's destination and source addresses, or `None` if it is too short.
pub(crate) fn frame_addresses(frame: &[u8]) -> Option<(MacAddr, MacAddr)> {
    let (destination, rest) = frame.split_first_chunk::<6>()?;
    let (source, _) = rest.split_first_chunk::<6>()?;
    Some((*destination, *source))
}

/// Whether `mac` is a group address (multicast or broadcast).
pub(crate) fn is_group(mac: MacAddr) -> bool {
    mac[0] & 1 != 0
}

impl Fabric {
    pub(crate) fn new(gateway: MacAddr) -> Self {
        Self { gateway, table: HashMap::new(), registrations: HashMap::new() }
    }

    /// Learns the source of a frame received on `from` and decides where to forward it.
    pub(crate) fn forward(&mut self, from: PortId, frame: &[u8], now: Instant) -> (Verdict, LearnResult) {
        let Some((destination, source)) = frame_addresses(frame) else { return (Verdict::Drop, LearnResult::Known) };
        if from != PortId::GATEWAY && (source == self.gateway || is_group(source)) {
            return (Verdict::Drop, LearnResult::Known);
        }
        let learned = if from == PortId::GATEWAY { LearnResult::Known } else { self.learn(source, from, now) };
        match learned {
            LearnResult::Refused => (Verdict::Drop, learned),
            _ => (self.route(from, destination, now), learned),
        }
    }

    /// Records the registration that the workload's process sent on `port`.
    pub(crate) fn register_mac(&mut self, port: PortId, claim: MacRegistration) {
        for (mac, entry) in &mut self.table {
            if entry.port == Some(port) && *mac == claim.mac {
                entry.registration = Some(claim.clone());
            }
        }
        self.registrations.insert(port, claim);
    }

    /// Returns whether `mac` is on a port other than `from`, or reserved for a failover.
    pub(crate) fn is_on_other_port(&self, mac: MacAddr, from: PortId, now: Instant) -> bool {
        self.table.get(&mac).is_some_and(|entry| entry.port != Some(from) && entry.is_held(now))
    }

    /// Returns the port that has `mac`.
    pub(crate) fn port_of(&self, mac: MacAddr) -> Option<PortId> {
        self.table.get(&mac)?.port
    }

    /// Returns whether `mac` is on a port or reserved for a failover.
    pub(crate) fn is_held(&self, mac: MacAddr, now: Instant) -> bool {
        self.table.get(&mac).is_some_and(|entry| entry.is_held(now))
    }

    fn route(&self, from: PortId, destination: MacAddr, now: Instant) -> Verdict {
        if is_group(destination) {
            return Verdict::Flood { gateway: from != PortId::GATEWAY };
        }
        if destination == self.gateway {
            return if from == PortId::GATEWAY { Verdict::Drop } else { Verdict::To(PortId::GATEWAY) };
        }
        let known = self.table.get(&destination).filter(|entry| now.duration_since(entry.last_seen) < AGEING_TIME);
        match known.and_then(|entry| entry.port) {
            Some(port) if port == from => Verdict::Drop,
            Some(port) => Verdict::To(port),
            None => Verdict::Flood { gateway: false },
        }
    }

    fn learn(&mut self, source: MacAddr, from: PortId, now: Instant) -> LearnResult {
        let claim = self.registrations.get(&from).filter(|claim| claim.mac == source);
        match self.table.get_mut(&source) {
            Some(entry) if entry.port == Some(from) => {
                entry.last_seen = now;
                return LearnResult::Known;
            }
            Some(entry) if !entry.can_move_to(claim, now) => return LearnResult::Refused,
            _ => {}
        }
        let claim = claim.cloned();
        if !self.reserve_entry(source, from, claim.is_some(), now) {
            return LearnResult::Refused;
        }
        let entry = Entry { port: Some(from), registration: claim, last_seen: now, held_until: None };
        if self.table.insert(source, entry).is_some() { LearnResult::Moved } else { LearnResult::New }
    }

    /// Frees space for a new address. Returns `false` if the port is at its limit, from which a registered address is
    /// exempt.
    fn reserve_entry(&mut self, source: MacAddr, from: PortId, is_registered: bool, now: Instant) -> bool {
        let port_entries = self.table.iter().filter(|(_, entry)| entry.port == Some(from));
        if !is_registered && port_entries.clone().count() >= MAX_MACS_PER_PORT {
            let is_aged =
                |entry: &Entry| entry.registration.is_none() && now.duration_since(entry.last_seen) >= AGEING_TIME;
            let aged = port_entries.filter(|(_, entry)| is_aged(entry)).map(|(&mac, _)| mac).next();
            let Some(aged) = aged else { return false };
            self.table.remove(&aged);
        }
        if self.table.len() >= MAX_ENTRIES && !self.table.contains_key(&source) {
            let age = |(_, entry): &(&MacAddr, &Entry)| (entry.is_held(now), entry.last_seen);
            if let Some(oldest) = self.table.iter().min_by_key(age).map(|(&mac, _)| mac) {
                self.table.remove(&oldest);
            }
        }
        true
    }

    /// Detaches the addresses of a disconnected port. Frames to them are flooded until they are seen
    /// elsewhere.
    pub(crate) fn remove_port(&mut self, port: PortId, now: Instant) {
        self.registrations.remove(&port);
        for entry in self.table.values_mut() {
            if entry.port == Some(port) {
                entry.port = None;
                let may_fail_over = entry.registration.as_ref().is_some_and(|claim| claim.generation > 0);
                entry.held_until = may_fail_over.then(|| now + FAILOVER_HOLD_TIME);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: MacAddr = [0x52, 0x55, 10, 0, 2, 2];
    const A: PortId = PortId(1);
    const B: PortId = PortId(2);

    fn mac(n: u32) -> MacAddr {
        let [a, b, c, d] = n.to_be_bytes();
        [0x02, 0, a, b, c, d]
    }

    fn frame(to: MacAddr, from: MacAddr) -> Vec<u8> {
        [&to[..], &from[..], &[0x08, 0x00, 1, 2, 3]].concat()
    }

    #[test]
    fn known_unicast_is_not_flooded() {
        let now = Instant::now();
        let mut fabric = Fabric::new(GATEWAY);
        let (verdict, learned) = fabric.forward(A, &frame(mac(2), mac(1)), now);
        assert_eq!((verdict, learned), (Verdict::Flood { gateway: false }, LearnResult::New));
        assert_eq!(fabric.forward(B, &frame(mac(1), mac(2)), now), (Verdict::To(A), LearnResult::New));
        assert_eq!(fabric.forward(A, &frame(mac(2), mac(1)), now), (Verdict::To(B), LearnResult::Known));
        assert_eq!(fabric.forward(A, &frame(mac(1), mac(1)), now).0, Verdict::Drop);
        assert_eq!(fabric.forward(A, &frame(GATEWAY, mac(1)), now).0, Verdict::To(PortId::GATEWAY));
        assert_eq!(fabric.forward(A, &frame([0xff; 6], mac(1)), now).0, Verdict::Flood { gateway: true });
        assert_eq!(fabric.forward(PortId::GATEWAY, &frame(mac(2), GATEWAY), now).0, Verdict::To(B));
    }

    fn registration(generation: u64, instance: u8, vm: &str) -> MacRegistration {
        MacRegistration { has_booted: false, generation, instance: [instance; 8], mac: mac(1), workload: vm.into() }
    }

    fn send_broadcast(fabric: &mut Fabric, port: PortId, now: Instant) -> LearnResult {
        fabric.forward(port, &frame([0xff; 6], mac(1)), now).1
    }

    #[test]
    fn mac_moves_only_to_newer_generation() {
        let now = Instant::now();
        let mut fabric = Fabric::new(GATEWAY);
        fabric.register_mac(A, registration(1, 1, "vm"));
        assert_eq!(send_broadcast(&mut fabric, A, now), LearnResult::New);
        assert_eq!(fabric.forward(B, &frame(GATEWAY, mac(1)), now), (Verdict::Drop, LearnResult::Refused));
        for other in [registration(1, 2, "vm"), registration(0, 2, "vm"), registration(9, 2, "another")] {
            fabric.register_mac(B, other);
            assert_eq!(send_broadcast(&mut fabric, B, now), LearnResult::Refused);
        }
        fabric.register_mac(B, registration(2, 2, "vm"));
        assert_eq!(send_broadcast(&mut fabric, B, now), LearnResult::Moved);
        assert_eq!(fabric.forward(PortId::GATEWAY, &frame(mac(1), GATEWAY), now).0, Verdict::To(B));
        assert_eq!(send_broadcast(&mut fabric, A, now), LearnResult::Refused, "the old primary is refused");
        // The same process reconnects before its old port times out.
        fabric.register_mac(PortId(3), registration(2, 2, "vm"));
        assert_eq!(send_broadcast(&mut fabric, PortId(3), now), LearnResult::Moved);
    }

    #[test]
    fn mac_is_held_temporarily_after_disconnect() {
        let now = Instant::now();
        let mut fabric = Fabric::new(GATEWAY);
        fabric.register_mac(A, registration(1, 1, "vm"));
        send_broadcast(&mut fabric, A, now);
        fabric.remove_port(A, now);
        let flooded = Verdict::Flood { gateway: false };
        assert_eq!(fabric.forward(PortId::GATEWAY, &frame(mac(1), GATEWAY), now).0, flooded);
        assert_eq!(send_broadcast(&mut fabric, B, now), LearnResult::Refused);
        assert_eq!(
            send_broadcast(&mut fabric, B, now + FAILOVER_HOLD_TIME),
            LearnResult::Moved,
            "the reservation has expired"
        );
        fabric.register_mac(PortId(3), registration(2, 3, "vm"));
        assert_eq!(
            send_broadcast(&mut fabric, PortId(3), now + FAILOVER_HOLD_TIME),
            LearnResult::Moved,
            "a registration overrides a learned address"
        );
    }

    #[test]
    fn per_port_limit_exempts_registered_mac() {
        let now = Instant::now();
        let mut fabric = Fabric::new(GATEWAY);
        for n in 2..2 + MAX_MACS_PER_PORT as u32 {
            assert_eq!(fabric.forward(A, &frame(GATEWAY, mac(n)), now).1, LearnResult::New);
        }
        assert_eq!(fabric.forward(A, &frame(GATEWAY, mac(99)), now).1, LearnResult::Refused);
        fabric.register_mac(A, registration(1, 1, "vm"));
        assert_eq!(send_broadcast(&mut fabric, A, now), LearnResult::New);
        assert_eq!(fabric.forward(A, &frame(GATEWAY, mac(99)), now + AGEING_TIME).1, LearnResult::New);
    }

    #[test]
    fn gateway_and_group_macs_are_not_learned() {
        let now = Instant::now();
        let mut fabric = Fabric::new(GATEWAY);
        assert_eq!(fabric.forward(A, &frame(mac(9), GATEWAY), now).0, Verdict::Drop);
        assert_eq!(fabric.forward(A, &frame(mac(9), [0xff; 6]), now).0, Verdict::Drop);
        assert_eq!(fabric.forward(B, &frame(GATEWAY, mac(2)), now).0, Verdict::To(PortId::GATEWAY));
        assert_eq!(fabric.forward(A, &[0; 11], now).0, Verdict::Drop);
    }

    #[test]
    fn entries_age_and_table_is_bounded() {
        let now = Instant::now();
        let mut fabric = Fabric::new(GATEWAY);
        fabric.forward(A, &frame(GATEWAY, mac(1)), now);
        let later = now + AGEING_TIME;
        assert_eq!(fabric.forward(B, &frame(mac(1), mac(2)), later).0, Verdict::Flood { gateway: false });
        for n in 0..3 * MAX_ENTRIES as u32 {
            let port = PortId(u64::from(n / MAX_MACS_PER_PORT as u32) + 3);
            fabric.forward(port, &frame(GATEWAY, mac(n + 3)), later + Duration::from_millis(n.into()));
            assert!(fabric.table.len() <= MAX_ENTRIES);
        }
    }
}
