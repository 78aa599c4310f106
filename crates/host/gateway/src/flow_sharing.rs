//! The part of the event loop that reports this gateway's flows to the primaries' gateways, and routes the frames of this
//! host's guests to the owners of their flows. `conntrack` makes the decisions.

use crate::config::Config;
use crate::conntrack::{Action, Admission, Conntrack, FlowChange, HeldFrame, ListId, Message, Verdict};
use crate::fabric::{PortId, frame_addresses};
use crate::gateway::{mac_of, packet};
use crate::mesh::{Route, address_of};
use crate::switch::Switch;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::time::Instant;

#[derive(Debug)]
pub(crate) struct FlowSharing {
    pub(crate) conntrack: Conntrack,
    /// See [`crate::Directory::gateways`].
    pub(crate) gateways: BTreeSet<Ipv4Addr>,
    /// The last list that was sent for any guest, and for each one.
    last_list: ListId,
    lists: BTreeMap<Ipv4Addr, ListId>,
}

impl FlowSharing {
    /// Returns `None` outside a cluster and for an ingress gateway, whose flows all have its own address.
    pub(crate) fn new(config: &Config, now: Instant) -> Option<Self> {
        let address = config.cluster_address.filter(|address| config.subnet.contains(*address))?;
        Some(Self {
            conntrack: Conntrack::new(address, config.subnet, now),
            gateways: BTreeSet::new(),
            last_list: ListId { process: RandomState::new().hash_one(address), number: 0 },
            lists: BTreeMap::new(),
        })
    }
}

impl Switch {
    /// Sends the changes of this gateway's flows, and executes the actions of `conntrack`, until neither has any left.
    pub(crate) fn share_flows(&mut self, now: Instant) {
        loop {
            let mut changes = std::mem::take(&mut self.flow_changes);
            self.gateway.take_flow_changes(&mut changes);
            for change in changes.drain(..) {
                self.send_change(change, now);
            }
            self.flow_changes = changes;
            match self.sharing.as_mut().and_then(|sharing| sharing.conntrack.next_action()) {
                None => return,
                Some(Action::Send { to, message }) => self.send_message(to, message, now),
                Some(Action::Probe(guest)) => self.gateway.announce(self.config.gateway, guest),
                Some(Action::Release(guest)) => self.release_frames(guest, now),
            }
        }
    }

    /// Returns whether the change was sent. A frame for this gateway's own address finds it without one.
    fn send_change(&mut self, change: FlowChange, now: Instant) -> bool {
        let key = change.key();
        if *key.remote.ip() == self.config.source() {
            return false;
        }
        let list = self.sharing.as_ref().and_then(|sharing| sharing.lists.get(key.guest.ip()));
        let Some(&list) = list else { return false };
        self.send_message(*key.guest.ip(), Message::Change(list, change), now);
        true
    }

    /// Sends a new list of this gateway's flows to the gateway of the primary of `guest`.
    pub(crate) fn list_flows(&mut self, guest: Ipv4Addr, now: Instant) {
        let Some(sharing) = &mut self.sharing else { return };
        sharing.last_list.number = sharing.last_list.number.wrapping_add(1);
        let list = sharing.last_list;
        sharing.lists.insert(guest, list);
        let mut length = 0;
        for flow in self.gateway.flows_of(guest) {
            length += u32::from(self.send_change(flow, now));
        }
        self.send_message(guest, Message::ListEnd { list, guest, length }, now);
    }

    /// Sends a message to a gateway, or to the gateway of a guest's primary. Without a route, it is dropped.
    fn send_message(&mut self, to: Ipv4Addr, message: Message, now: Instant) {
        let own = self.config.source();
        match self.mesh.as_ref().and_then(|mesh| mesh.route(to)) {
            Some(Route::Link(link) | Route::Relayed(link)) => {
                if let Some(port) = self.ports.get_mut(&link.0) {
                    port.queue_message(&message.encode(own, to));
                }
            }
            Some(Route::Local(..)) => self.handle_message(own, message, now),
            None if to == own => self.handle_message(own, message, now),
            None => {}
        }
    }

    pub(crate) fn handle_message(&mut self, from: Ipv4Addr, message: Message, now: Instant) {
        let Some(FlowSharing { conntrack, .. }) = &mut self.sharing else { return };
        match message {
            Message::Change(list, change) => conntrack.handle_change(from, list, change, now),
            Message::ListEnd { list, guest, length } => conntrack.handle_list_end(from, list, guest, length, now),
            Message::ListRequest { guest } if self.config.subnet.contains(guest) => self.list_flows(guest, now),
            Message::ListRequest { .. } => {}
            Message::Conflict(key) => self.gateway.handle_conflict(key),
        }
    }

    fn release_frames(&mut self, guest: Ipv4Addr, now: Instant) {
        let Some(sharing) = &mut self.sharing else { return };
        for HeldFrame { from, is_for_guest, mut bytes } in sharing.conntrack.take_held(guest) {
            if is_for_guest {
                self.forward_frame(from, guest, &mut bytes, now);
            } else {
                self.route_to_owner(from, &mut bytes, now);
            }
        }
    }

    /// Routes a guest's frame whose destination is no workload and no other gateway.
    pub(crate) fn route_to_owner(&mut self, from: PortId, frame: &mut [u8], now: Instant) {
        let (Some(sharing), Some((guest, destination))) = (&mut self.sharing, packet::ipv4_addresses(frame)) else {
            return self.gateway.handle_frame(&self.poller, from, frame, now);
        };
        let own = self.config.source();
        let owner = match sharing.conntrack.route(guest, destination, frame) {
            Verdict::Hold => {
                return sharing.conntrack.hold(guest, HeldFrame { from, is_for_guest: false, bytes: frame.to_vec() });
            }
            // This gateway refuses it.
            Verdict::Egress(owner) if owner != own && !self.gateway.allows_egress(frame, now) => own,
            Verdict::To(owner) | Verdict::Egress(owner) => owner,
        };
        if owner == own {
            return self.gateway.handle_frame(&self.poller, from, frame, now);
        }
        // Without a route, the guest retransmits until the owner has one again, or is given up.
        frame[..6].copy_from_slice(&mac_of(owner));
        self.forward_frame(from, owner, frame, now);
    }

    /// Returns whether a frame of the gateway whose address its source MAC encodes goes to `guest` now.
    pub(crate) fn admit_frame(&mut self, from: PortId, guest: Ipv4Addr, frame: &[u8]) -> bool {
        let sender = frame_addresses(frame).and_then(|(_, source)| address_of(source));
        let (Some(sharing), Some(sender)) = (&mut self.sharing, sender) else { return true };
        let admission = sharing.conntrack.admit(sender, frame);
        if admission == Admission::Hold {
            sharing.conntrack.hold(guest, HeldFrame { from, is_for_guest: true, bytes: frame.to_vec() });
        }
        admission == Admission::Deliver
    }
}
