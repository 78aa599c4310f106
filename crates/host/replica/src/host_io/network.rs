//! The NICs of a replica: their frames, their state, and the announcements that attract the guest's traffic.

use super::SystemIo;
use pollux_api::HostFitness;
use pollux_gateway::MacRegistration;
use pollux_io::clock;
use pollux_io::net::{Addressing, NetError, NetPort, NetTarget, Nic};
use pollux_replication::{Event, HostTime};
use pollux_types::{Frames, Generation, SlotId};
use std::time::Duration;

/// Number and spacing of the announcements of the guest's address after a takeover. They are repeated because
/// one may be lost.
const ANNOUNCEMENTS: u32 = 3;
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(30);

impl SystemIo {
    /// Connects `nic` to `target`. Of two ports of one NIC, the first that carries a frame sends it.
    ///
    /// Fails as [`NetPort::open`] does.
    pub fn add_net(&mut self, nic: Nic, target: &NetTarget, addressing: Addressing) -> Result<&mut NetPort, NetError> {
        let port = NetPort::open(target, addressing, nic, self.sender(), self.event_fds().nic)?;
        let index = self.poller.nets.len();
        self.poller.nets.push(port);
        Ok(&mut self.poller.nets[index])
    }

    /// Gives the guest's addresses up, and discards the frames that have not passed the fence.
    pub(super) fn reopen_nets(&mut self) -> Result<(), NetError> {
        self.has_booted = false;
        self.announcements_left = 0;
        for port in &mut self.poller.nets {
            port.reopen()?;
        }
        Ok(())
    }

    /// Makes each NIC register its MAC address for `generation` at the switch, before its next frame.
    pub fn register_macs(&self, generation: Generation) {
        let name = self.status.lock().name.clone();
        let has_booted = self.has_booted;
        let instance = self.instance;
        for port in self.net_ports() {
            let generation = generation.0;
            let mac = port.nic().mac;
            let workload = name.clone().into_bytes();
            port.register_mac(MacRegistration { has_booted, generation, instance, mac, workload });
        }
    }

    /// Returns the number of packets dropped on this host.
    #[must_use]
    pub fn packets_dropped(&self) -> u64 {
        self.poller.packets_dropped()
    }

    /// Returns the slots of NICs that cannot reach clients.
    #[must_use]
    pub fn nets_down(&self) -> Vec<SlotId> {
        self.net_ports().filter(|port| port.is_down()).map(|port| port.nic().slot).collect()
    }

    pub(crate) fn net_ports(&self) -> impl Iterator<Item = &NetPort> {
        self.poller.nets.iter()
    }

    pub(super) fn send_frames(&mut self, slot: SlotId, mut frames: Frames) {
        self.traffic.sent_bytes += frames.frame_bytes() as u64;
        for port in self.poller.nets.iter_mut().filter(|port| port.nic().slot == slot) {
            frames = port.send(frames);
        }
    }

    /// Reports a change of the NICs' or the host's state to the replication loop, and sends the announcements that are due.
    pub(super) fn poll_nets(&mut self, is_primary: bool, now: HostTime) {
        let fitness = self.status.lock().host_fitness;
        let is_reachable = fitness == HostFitness::Sound && self.net_ports().all(|port| !port.is_down());
        if is_reachable != self.net_up {
            self.net_up = is_reachable;
            self.net_event = Some(Event::Network { reachable: is_reachable });
            let faults = Vec::from_iter(self.net_ports().filter_map(NetPort::fault));
            match (is_reachable, fitness) {
                (true, _) => tracing::warn!("the guest's network is up again"),
                (false, HostFitness::Sound) => tracing::warn!(?faults, "the guest's network is down"),
                (false, _) => {
                    tracing::warn!(?fitness, "this host is faulty; a replica on a sound one takes precedence")
                }
            }
        }
        if self.net_ports().filter(|port| port.take_reconnected()).count() > 0 && is_primary {
            self.start_announcements();
        } else if self.announcements_left > 0 && now >= self.announce_at {
            self.announce_once();
        }
        for port in &mut self.poller.nets {
            if is_primary { port.repeat_announcement() } else { port.stop_announcements() }
        }
    }

    /// Announces the guest's addresses, and tells the guest that frames may have been lost.
    pub(super) fn start_announcements(&mut self) {
        self.announcements_left = ANNOUNCEMENTS;
        self.announce_once();
        let slots = std::collections::BTreeSet::from_iter(self.net_ports().map(|port| port.nic().slot));
        for slot in slots {
            _ = self.sender.send(Event::LinkUp { slot });
        }
    }

    fn announce_once(&mut self) {
        for net in self.poller.nets.iter_mut() {
            net.announce();
        }
        self.announcements_left = self.announcements_left.saturating_sub(1);
        self.announce_at = clock::now().after(ANNOUNCE_INTERVAL);
    }
}
