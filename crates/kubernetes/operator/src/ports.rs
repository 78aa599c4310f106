//! The table that gives each port of each set a port of the gateways. Performs no I/O.
//!
//! It is a ConfigMap in Pollux's own namespace. The users of a set can write that set's status, and so could otherwise
//! attract the clients of another one.
//!
//! Invariant: a port of the gateways leads to at most one target, and keeps it for as long as a Service uses it. It
//! then leads to no other namespace for [`RESERVATION_S`].

use pollux_trust::DerivedKey;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

pub(crate) const CONFIG_MAP: &str = "pollux-gateway-ports";
/// Below Linux's ephemeral ports, which the gateways' links take.
const GATEWAY_PORTS: Range<u16> = 20_000..30_000;
/// The users of one namespace must not be able to take all ports.
pub(crate) const MAX_NAMESPACE_PORTS: usize = 2000;
/// How long a released port stays with its namespace, so that every kube-proxy can learn of the release.
pub(crate) const RESERVATION_S: i64 = 600;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SetName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl SetName {
    /// Returns the key with which the gateways authenticate to this set. Its users can name any pod in its status, and the
    /// pods of another set must refuse such a link.
    pub(crate) fn gateway_key(&self, secret: &[u8]) -> DerivedKey {
        DerivedKey::new(secret, &format!("{}/{}", self.namespace, self.name))
    }
}

/// A port of a guest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct GuestPort {
    pub(crate) number: u16,
    pub(crate) is_udp: bool,
}

impl GuestPort {
    pub(crate) fn protocol(self) -> &'static str {
        if self.is_udp { "UDP" } else { "TCP" }
    }
}

/// Where a port of the gateways leads, written `NAMESPACE/NAME/PORT/PROTOCOL`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Target {
    pub(crate) set: SetName,
    pub(crate) port: GuestPort,
}

impl Target {
    fn parse(text: &str) -> Option<Self> {
        let [namespace, name, number, protocol] = text.split('/').collect::<Vec<_>>()[..] else { return None };
        let port = GuestPort { number: number.parse().ok()?, is_udp: protocol == "UDP" };
        Some(Self { set: SetName { namespace: namespace.into(), name: name.into() }, port })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.set.namespace, self.set.name, self.port.number, self.port.protocol())
    }
}

/// A released port, to which some nodes may still send clients. It is written `NAMESPACE/UNTIL`.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Reservation {
    namespace: String,
    /// In seconds since the Unix epoch.
    until_s: i64,
}

impl Reservation {
    fn parse(text: &str) -> Option<Self> {
        let (namespace, until_s) = text.split_once('/')?;
        Some(Self { namespace: namespace.into(), until_s: until_s.parse().ok()? })
    }
}

/// No port is in both maps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PortTable {
    pub(crate) targets: BTreeMap<u16, Target>,
    reservations: BTreeMap<u16, Reservation>,
}

impl PortTable {
    /// Reads the ConfigMap's data, and skips the entries that the operator has not written.
    pub(crate) fn parse(data: &BTreeMap<String, String>) -> Self {
        let mut table = Self::default();
        for (port, text) in data {
            let Ok(port) = port.parse() else { continue };
            if let Some(target) = Target::parse(text) {
                table.targets.insert(port, target);
            } else if let Some(reservation) = Reservation::parse(text) {
                table.reservations.insert(port, reservation);
            }
        }
        table
    }

    pub(crate) fn to_data(&self) -> BTreeMap<String, String> {
        let mut data = BTreeMap::new();
        for (port, Reservation { namespace, until_s }) in &self.reservations {
            data.insert(port.to_string(), format!("{namespace}/{until_s}"));
        }
        for (port, target) in &self.targets {
            data.insert(port.to_string(), target.to_string());
        }
        data
    }

    /// Releases the ports whose targets are unused. `now_s` is in seconds since the Unix epoch.
    pub(crate) fn release(&mut self, now_s: i64, is_unused: impl Fn(&Target) -> bool) {
        for (port, target) in self.targets.extract_if(.., |_, target| is_unused(target)) {
            let reservation = Reservation { namespace: target.set.namespace, until_s: now_s + RESERVATION_S };
            self.reservations.insert(port, reservation);
        }
    }

    /// Returns the gateways' port for each port of `set`.
    pub(crate) fn ports_of(&self, set: &SetName) -> BTreeMap<GuestPort, u16> {
        let own = self.targets.iter().filter(|(_, target)| target.set == *set);
        own.map(|(port, target)| (target.port, *port)).collect()
    }

    /// Makes `wanted` the ports of `set`, and returns the gateways' port for each. Returns `None` if none is left,
    /// or if its namespace would exceed [`MAX_NAMESPACE_PORTS`]. The caller must then discard the table.
    pub(crate) fn assign(
        &mut self,
        set: &SetName,
        wanted: &BTreeSet<GuestPort>,
        now_s: i64,
    ) -> Option<BTreeMap<GuestPort, u16>> {
        self.release(now_s, |target| target.set == *set && !wanted.contains(&target.port));
        let mut assigned = self.ports_of(set);
        if assigned.len() == wanted.len() {
            return Some(assigned);
        }
        self.reservations.retain(|_, reservation| reservation.until_s > now_s);
        for port in wanted {
            if assigned.contains_key(port) {
                continue;
            }
            let target = Target { set: set.clone(), port: *port };
            let free = self.find_free_port(&target)?;
            self.reservations.remove(&free);
            self.targets.insert(free, target);
            assigned.insert(*port, free);
        }
        (self.namespace_ports(&set.namespace) <= MAX_NAMESPACE_PORTS).then_some(assigned)
    }

    fn find_free_port(&self, target: &Target) -> Option<u16> {
        let is_free = |port: &u16| {
            let is_reserved = self.reservations.get(port).is_some_and(|other| other.namespace != target.set.namespace);
            !is_reserved && !self.targets.contains_key(port)
        };
        // The first free port would often be the one that another set of the namespace has just released.
        let mut hasher = DefaultHasher::new();
        target.hash(&mut hasher);
        let candidates = GATEWAY_PORTS.cycle().skip(hasher.finish() as usize % GATEWAY_PORTS.len());
        candidates.take(GATEWAY_PORTS.len()).find(is_free)
    }

    /// Reservations count, or a namespace could take all ports by changing its Services again and again.
    fn namespace_ports(&self, namespace: &str) -> usize {
        let used = self.targets.values().filter(|target| target.set.namespace == namespace).count();
        used + self.reservations.values().filter(|reservation| reservation.namespace == namespace).count()
    }
}
