//! Tells the primary's gateway which gateway has the socket of each of its guest's flows. Performs no I/O.
//!
//! A guest's frame for the outside names a server or a client, and not the gateway that *owns* the flow. Each gateway
//! therefore sends the primary's gateway a list of its flows whenever the primary has moved, and then every change.
//!
//! ```text
//!  client ── gateway A ══ "A has this flow", frames ══► gateway B ── primary
//!  server ── gateway C ◄═════════════ frames ══════════╯
//! ```
//!
//! Invariants:
//! - A flow has at most one owner.
//! - A TCP segment of an unknown flow is reset only when every gateway has sent its list, or has been without a route for
//!   its timeout. Until then the segment is held, so a takeover costs no retransmission timeout.

mod message;
#[cfg(test)]
mod tests;

pub(crate) use message::{FlowChange, FlowKey, ListId, Message, is_message};

use crate::config::{Proto, Subnet};
use crate::fabric::PortId;
use crate::gateway::packet::{self, FlowPacket};
use crate::wire::HEARTBEAT_TIMEOUT;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

/// How long the connections that a guest has opened wait for a gateway without a route. A relay needs less. The guest
/// can open them again elsewhere, but only once it knows of their end.
const OUTBOUND_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for the connections of clients. RFC 1122, 4.2.3.5, asks TCP to keep trying for 100 s.
const INBOUND_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a list may take until it is requested. After a move, new flows also wait this long for the lists: a takeover
/// repeats the last frames of the old primary, and a new client may have got the port of an established connection.
const LIST_TIMEOUT: Duration = Duration::from_millis(100);
/// For each guest.
const MAX_HELD_BYTES: usize = 4 << 20;
const MAX_FLOWS: usize = 1 << 22;
const MAX_FRAGMENTED_DATAGRAMS: usize = 16;

/// What to do with a guest's frame for the outside.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// Pass it to the gateway with this address, which may be this one.
    To(Ipv4Addr),
    /// Like `To`, if the guest's egress rules allow its destination. That gateway may have older rules.
    Egress(Ipv4Addr),
    /// Its owner is not known yet. Pass it to [`Conntrack::hold`].
    Hold,
}

/// What to do with a gateway's frame for a guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Admission {
    Deliver,
    Drop,
    /// Pass it to [`Conntrack::hold`].
    Hold,
}

#[derive(Clone, Copy, Debug)]
struct Owner {
    gateway: Ipv4Addr,
    /// Whether the guest has seen this gateway's side of the connection. Until then, the gateway can use another port.
    is_confirmed: bool,
}

/// What the caller must do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Send {
        to: Ipv4Addr,
        message: Message,
    },
    /// Make this guest probe its connections, because some have lost their owner.
    Probe(Ipv4Addr),
    /// Route the held frames of this guest again.
    Release(Ipv4Addr),
}

/// Whether another gateway can be reached, and which of its flows still wait for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Presence {
    Routed,
    /// All its flows wait.
    Missing {
        since: Instant,
    },
    /// Only the connections of its clients wait.
    Overdue {
        since: Instant,
    },
    /// None waits.
    Lost,
}

impl Presence {
    fn deadline(self) -> Option<Instant> {
        match self {
            Self::Missing { since } => Some(since + OUTBOUND_TIMEOUT),
            Self::Overdue { since } => Some(since + INBOUND_TIMEOUT),
            Self::Routed | Self::Lost => None,
        }
    }

    fn is_awaited(self, is_inbound: bool) -> bool {
        match self {
            Self::Routed | Self::Missing { .. } => true,
            Self::Overdue { .. } => is_inbound,
            Self::Lost => false,
        }
    }
}

/// The newest list that one gateway has begun for a guest.
#[derive(Clone, Copy, Debug)]
struct ReceivedList {
    id: ListId,
    length: u32,
    is_complete: bool,
    /// Whether the list before it had flows, which may be missing from this one.
    replaces_flows: bool,
}

/// A frame, and the port on which it has arrived.
#[derive(Debug)]
pub(crate) struct HeldFrame {
    pub(crate) from: PortId,
    pub(crate) is_for_guest: bool,
    pub(crate) bytes: Vec<u8>,
}

/// A datagram whose later fragments, which have no ports, must follow its first one.
#[derive(Clone, Copy, Debug)]
struct FragmentedDatagram {
    destination: Ipv4Addr,
    ident: u16,
    owner: Ipv4Addr,
}

/// The flows of a guest whose primary is on this host.
#[derive(Debug)]
struct GuestFlows {
    owners: HashMap<FlowKey, Owner>,
    lists: BTreeMap<Ipv4Addr, ReceivedList>,
    /// Set for the first [`LIST_TIMEOUT`] after the primary has come here.
    is_new: bool,
    /// When the missing lists are requested.
    request_at: Option<Instant>,
    held: VecDeque<HeldFrame>,
    held_bytes: usize,
    fragmented: VecDeque<FragmentedDatagram>,
}

impl GuestFlows {
    fn new(now: Instant) -> Self {
        Self {
            owners: HashMap::new(),
            lists: BTreeMap::new(),
            is_new: true,
            request_at: Some(now + LIST_TIMEOUT),
            held: VecDeque::new(),
            held_bytes: 0,
            fragmented: VecDeque::new(),
        }
    }

    fn has_list_of(&self, gateway: Ipv4Addr) -> bool {
        self.lists.get(&gateway).is_some_and(|list| list.is_complete)
    }

    /// Removes the flows of `gateway` that `is_kept` does not accept. Returns whether there were any.
    fn remove_flows(&mut self, gateway: Ipv4Addr, is_kept: impl Fn(&FlowKey) -> bool) -> bool {
        let count = self.owners.len();
        self.owners.retain(|key, owner| owner.gateway != gateway || is_kept(key));
        self.owners.len() < count
    }

    /// Returns the list `id` of `gateway`, which replaces an older one. Returns `None` for a list that was replaced: its
    /// messages have taken a slower route.
    fn current_list(&mut self, gateway: Ipv4Addr, id: ListId, now: Instant) -> Option<&mut ReceivedList> {
        let known = self.lists.get(&gateway).map(|list| list.id);
        if known.is_some_and(|known| known.process == id.process && known.number > id.number) {
            return None;
        }
        if known != Some(id) {
            let replaces_flows = self.remove_flows(gateway, |_| false);
            self.lists.insert(gateway, ReceivedList { id, length: 0, is_complete: false, replaces_flows });
            self.request_at.get_or_insert(now + LIST_TIMEOUT);
        }
        self.lists.get_mut(&gateway)
    }
}

/// The owners of the flows of the guests on this host.
#[derive(Debug)]
pub(crate) struct Conntrack {
    /// This gateway's own address.
    address: Ipv4Addr,
    subnet: Subnet,
    started_at: Instant,
    others: BTreeMap<Ipv4Addr, Presence>,
    guests: BTreeMap<Ipv4Addr, GuestFlows>,
    /// The guests' TCP ports that are published. A connection at such a port counts as a client's.
    pub(crate) published: BTreeSet<SocketAddrV4>,
    /// See [`crate::Directory::draining`].
    pub(crate) draining: BTreeSet<Ipv4Addr>,
    /// No timer expires before this.
    due_at: Option<Instant>,
    actions: VecDeque<Action>,
}

impl Conntrack {
    pub(crate) fn new(address: Ipv4Addr, subnet: Subnet, now: Instant) -> Self {
        Self {
            address,
            subnet,
            started_at: now,
            others: BTreeMap::new(),
            guests: BTreeMap::new(),
            published: BTreeSet::new(),
            draining: BTreeSet::new(),
            due_at: None,
            actions: VecDeque::new(),
        }
    }

    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns when [`Conntrack::poll`] next has work.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due_at
    }

    /// Sets the guests whose primaries are on this host, the gateways that have a route, and those of the other members.
    pub(crate) fn update(
        &mut self,
        local_guests: &BTreeSet<Ipv4Addr>,
        routed: &BTreeSet<Ipv4Addr>,
        members: &BTreeSet<Ipv4Addr>,
        now: Instant,
    ) {
        self.guests.retain(|guest, _| local_guests.contains(guest));
        for guest in local_guests {
            self.guests.entry(*guest).or_insert_with(|| GuestFlows::new(now));
        }
        // A gateway that has just started has had no time to connect.
        let missing = Presence::Missing { since: now.max(self.started_at + HEARTBEAT_TIMEOUT) };
        for gateway in members.iter().filter(|gateway| **gateway != self.address) {
            self.others.entry(*gateway).or_insert(missing);
        }
        for (gateway, presence) in &mut self.others {
            if *presence == Presence::Routed && !routed.contains(gateway) {
                *presence = missing;
            }
        }
        for gateway in routed {
            if self.others.insert(*gateway, Presence::Routed) != Some(Presence::Routed) {
                for flows in self.guests.values_mut() {
                    flows.request_at.get_or_insert(now + LIST_TIMEOUT);
                }
            }
        }
        self.due_at = Some(now);
    }

    /// Gives up the gateways that have been without a route for too long, and requests the missing lists.
    pub(crate) fn poll(&mut self, now: Instant) {
        if self.due_at.is_none_or(|at| now < at) {
            return;
        }
        for (gateway, presence) in &mut self.others {
            if presence.deadline().is_none_or(|at| now < at) {
                continue;
            }
            *presence = match *presence {
                Presence::Missing { since } => Presence::Overdue { since },
                _ => Presence::Lost,
            };
            for (guest, flows) in &mut self.guests {
                let is_kept = |key: &FlowKey| presence.is_awaited(self.published.contains(&key.guest));
                if flows.remove_flows(*gateway, is_kept) {
                    self.actions.push_back(Action::Probe(*guest));
                    // If the gateway returns, it must list them again.
                    flows.lists.remove(gateway);
                }
                self.actions.push_back(Action::Release(*guest));
            }
        }
        for (guest, flows) in &mut self.guests {
            if flows.request_at.take_if(|at| now >= *at).is_none() {
                continue;
            }
            if std::mem::take(&mut flows.is_new) {
                self.actions.push_back(Action::Release(*guest));
            }
            for (gateway, presence) in &self.others {
                if *presence == Presence::Routed && !flows.has_list_of(*gateway) {
                    let message = Message::ListRequest { guest: *guest };
                    self.actions.push_back(Action::Send { to: *gateway, message });
                    flows.request_at = Some(now + 10 * LIST_TIMEOUT);
                }
            }
        }
        let timeouts = self.others.values().filter_map(|presence| presence.deadline());
        self.due_at = timeouts.chain(self.guests.values().filter_map(|flows| flows.request_at)).min();
    }

    /// Processes a change of the flows of the gateway `from`.
    pub(crate) fn handle_change(&mut self, from: Ipv4Addr, id: ListId, change: FlowChange, now: Instant) {
        let key = change.key();
        let Some(flows) = self.guests.get_mut(key.guest.ip()) else { return };
        let Some(list) = flows.current_list(from, id, now) else { return };
        if !list.is_complete {
            list.length = list.length.wrapping_add(1);
            self.due_at = Some(now);
        }
        let owner = flows.owners.get(&key).copied();
        if let FlowChange::Closed(_) = change {
            if owner.is_some_and(|owner| owner.gateway == from) {
                flows.owners.remove(&key);
            }
            return;
        }
        let is_established = matches!(change, FlowChange::Established(_));
        let loser = match owner {
            None if flows.owners.len() >= MAX_FLOWS => Some(from),
            None => None,
            Some(owner) if owner.gateway == from => None,
            // The datagrams of a client show where it expects the responses.
            Some(owner) if key.proto == Proto::Udp => Some(owner.gateway),
            Some(owner) if is_established && !owner.is_confirmed => Some(owner.gateway),
            Some(_) => Some(from),
        };
        if loser != Some(from) {
            flows.owners.insert(key, Owner { gateway: from, is_confirmed: is_established });
        }
        if let Some(to) = loser {
            self.actions.push_back(Action::Send { to, message: Message::Conflict(key) });
        }
    }

    /// Processes the end of a list of the gateway `from`.
    pub(crate) fn handle_list_end(&mut self, from: Ipv4Addr, id: ListId, guest: Ipv4Addr, length: u32, now: Instant) {
        let Some(list) = self.guests.get_mut(&guest).and_then(|flows| flows.current_list(from, id, now)) else {
            return;
        };
        // The primary may have come here in the middle of the list.
        list.is_complete = list.length == length;
        if list.is_complete && list.replaces_flows && from != self.address {
            self.actions.push_back(Action::Probe(guest));
        }
        self.actions.push_back(Action::Release(guest));
        self.due_at = Some(now);
    }

    /// Decides about a frame of the gateway `from` for a guest. Its SYN must not disturb another gateway's connection.
    pub(crate) fn admit(&mut self, from: Ipv4Addr, frame: &[u8]) -> Admission {
        let Some(FlowPacket::Tcp { source, destination, has_syn: true, .. }) = packet::parse_flow(frame) else {
            return Admission::Deliver;
        };
        let key = FlowKey { proto: Proto::Tcp, guest: destination, remote: source };
        let is_early = self.guests.get(destination.ip()).is_some_and(|flows| self.is_early(flows));
        match self.guests.get_mut(destination.ip()).and_then(|flows| flows.owners.get_mut(&key)) {
            None => Admission::Deliver,
            Some(owner) if owner.gateway != from => Admission::Drop,
            Some(_) if is_early => Admission::Hold,
            Some(owner) => {
                owner.is_confirmed = true;
                Admission::Deliver
            }
        }
    }

    /// Returns whether new flows must still wait for the lists.
    fn is_early(&self, flows: &GuestFlows) -> bool {
        flows.is_new && self.awaits_list(flows, false)
    }

    /// Decides where an IPv4 frame of `guest` goes, whose `destination` is no workload and no other gateway.
    pub(crate) fn route(&mut self, guest: Ipv4Addr, destination: Ipv4Addr, frame: &[u8]) -> Verdict {
        let local = Verdict::To(self.address);
        if destination == self.address {
            return local;
        }
        let Some(flows) = self.guests.get(&guest) else { return local };
        let is_outside = !self.subnet.contains(destination);
        match packet::parse_flow(frame) {
            Some(FlowPacket::Tcp { source, destination, has_syn, has_ack }) => {
                let key = FlowKey { proto: Proto::Tcp, guest: source, remote: destination };
                match flows.owners.get(&key) {
                    Some(owner) => Verdict::To(owner.gateway),
                    None if has_syn && !has_ack => self.route_new_flow(guest, flows),
                    None if self.awaits_list(flows, self.published.contains(&source)) => Verdict::Hold,
                    None => local,
                }
            }
            Some(FlowPacket::Udp { source, destination, fragment_ident }) if is_outside => {
                let owner_of = |key| Some(flows.owners.get(&key)?.gateway).filter(|owner| self.is_reachable(*owner));
                let client = FlowKey { proto: Proto::Udp, guest: source, remote: destination };
                let verdict = match (owner_of(client), owner_of(FlowKey::udp_mapping(source))) {
                    (Some(owner), _) => Verdict::To(owner),
                    (None, Some(owner)) => Verdict::Egress(owner),
                    (None, None) => self.route_new_flow(guest, flows),
                };
                if let (Verdict::To(owner) | Verdict::Egress(owner), Some(ident)) = (verdict, fragment_ident) {
                    self.record_first_fragment(
                        guest,
                        FragmentedDatagram { destination: *destination.ip(), ident, owner },
                    );
                }
                verdict
            }
            Some(FlowPacket::LaterFragment { ident }) if is_outside => {
                let is_same = |known: &&FragmentedDatagram| known.destination == destination && known.ident == ident;
                match flows.fragmented.iter().rfind(is_same) {
                    Some(known) => Verdict::To(known.owner),
                    None => self.route_new_flow(guest, flows),
                }
            }
            _ => local,
        }
    }

    fn record_first_fragment(&mut self, guest: Ipv4Addr, datagram: FragmentedDatagram) {
        let Some(flows) = self.guests.get_mut(&guest) else { return };
        if flows.fragmented.len() == MAX_FRAGMENTED_DATAGRAMS {
            flows.fragmented.pop_front();
        }
        flows.fragmented.push_back(datagram);
    }

    fn is_reachable(&self, gateway: Ipv4Addr) -> bool {
        gateway == self.address || self.others.get(&gateway) == Some(&Presence::Routed)
    }

    fn awaits_list(&self, flows: &GuestFlows, is_inbound: bool) -> bool {
        self.others.iter().any(|(gateway, presence)| presence.is_awaited(is_inbound) && !flows.has_list_of(*gateway))
    }

    /// A flow ends with the host of its socket, whichever that is. Another host therefore keeps more flows only if this
    /// one is about to go down, and it costs a further hop.
    fn route_new_flow(&self, guest: Ipv4Addr, flows: &GuestFlows) -> Verdict {
        if self.is_early(flows) {
            return Verdict::Hold;
        }
        if !self.draining.contains(&self.address) {
            return Verdict::To(self.address);
        }
        // A gateway that has sent no list may not know the guest.
        let is_staying = |gateway: &Ipv4Addr| {
            self.is_reachable(*gateway) && flows.has_list_of(*gateway) && !self.draining.contains(gateway)
        };
        let staying = Vec::from_iter(self.others.keys().copied().filter(is_staying));
        match guest.to_bits().checked_rem(staying.len() as u32) {
            Some(index) => Verdict::Egress(staying[index as usize]),
            None => Verdict::To(self.address),
        }
    }

    /// Keeps a frame until the next [`Action::Release`], or until newer ones need its space.
    pub(crate) fn hold(&mut self, guest: Ipv4Addr, frame: HeldFrame) {
        let Some(flows) = self.guests.get_mut(&guest) else { return };
        flows.held_bytes += frame.bytes.len();
        flows.held.push_back(frame);
        while flows.held_bytes > MAX_HELD_BYTES
            && let Some(oldest) = flows.held.pop_front()
        {
            flows.held_bytes -= oldest.bytes.len();
        }
    }

    /// Returns the held frames of `guest`, oldest first.
    pub(crate) fn take_held(&mut self, guest: Ipv4Addr) -> VecDeque<HeldFrame> {
        let Some(flows) = self.guests.get_mut(&guest) else { return VecDeque::new() };
        flows.held_bytes = 0;
        std::mem::take(&mut flows.held)
    }
}
