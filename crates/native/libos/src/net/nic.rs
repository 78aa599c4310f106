//! Connects the NIC's frames and timers to the sockets. The whole network stack is part of the replicated state.
//!
//! It uses virtual time and seeded randomness, so it emits the same frames on every replica. It runs only when a frame
//! arrives, on the guest's socket operations and at its own alarms.
//!
//! The protocols are in `ip` and `tcp`, and local traffic is in `transfer`.

use crate::NicConfig;
use crate::kernel::Libos;
use crate::net::address::NIC_INDEX;
use crate::net::ip::packet::{ICMP, ICMPV6, TCP, UDP};
use crate::net::ip::routes::Routes;
use crate::net::ip::{Event, Io, IpLayer};
use crate::net::tcp_socket::Connections;
use crate::random::KeyedHash;
use crate::wait_queue::{Alarm, AlarmId, AlarmQueue};
use core::net::Ipv4Addr;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(crate) struct Nic {
    pub(super) ip: IpLayer,
    pub(super) connections: Connections,
    alarm: Option<AlarmId>,
}

impl Nic {
    pub(super) fn new(config: &NicConfig, has_ipv6: bool, seed: &[u8; 32]) -> Self {
        Self { ip: IpLayer::new(config, has_ipv6, seed), connections: Connections::default(), alarm: None }
    }
}

/// Moves, sets or cancels the alarm in `slot`.
pub(super) fn update_alarm(alarms: &mut AlarmQueue, slot: &mut Option<AlarmId>, time: Option<u64>, alarm: Alarm) {
    if time != slot.map(|(time, _)| time.0) {
        if let Some(old) = slot.take() {
            alarms.cancel(old);
        }
        *slot = time.map(|time| alarms.set(VirtTime(time), alarm));
    }
}

impl Libos {
    pub(crate) fn routes(&self) -> Option<&Routes> {
        self.sockets.nic.as_ref().map(|nic| &nic.ip.routes)
    }

    /// Runs an operation of the IP layer, if there is a NIC, and acts on its events.
    pub(super) fn with_ip<T>(&mut self, operation: impl FnOnce(&mut IpLayer, &mut Io<'_>) -> T) -> Option<T> {
        let nic = self.sockets.nic.as_mut()?;
        let result = operation(
            &mut nic.ip,
            &mut Io { now: self.now.0, outputs: &mut self.outputs, counters: &mut self.sockets.counters },
        );
        update_alarm(&mut self.alarms, &mut nic.alarm, nic.ip.poll_timeout(), Alarm::Net);
        while let Some(event) = self.sockets.nic.as_mut()?.ip.poll_event() {
            match event {
                Event::Configured { resolvers } => self.handle_network_up(&resolvers),
                Event::Announced(neighbor) => self.probe_connections_via(neighbor),
                Event::Error(error) if error.protocol == TCP => self.handle_tcp_error(&error),
                Event::Error(error) if error.protocol == UDP => self.handle_udp_error(&error),
                Event::Error(error) if matches!(error.protocol, ICMP | ICMPV6) => self.handle_icmp_error(&error),
                Event::Error(_) => {}
            }
        }
        Some(result)
    }

    pub(crate) fn start_network(&mut self) {
        self.with_ip(IpLayer::start);
    }

    pub(crate) fn receive_frame(&mut self, frame: &[u8]) {
        match self.with_ip(|ip, io| ip.handle_frame(io, frame)).flatten() {
            Some(datagram) if datagram.header.protocol == TCP => self.receive_segment(&datagram),
            Some(datagram) if datagram.header.protocol == UDP => self.receive_udp(&datagram),
            Some(datagram) => self.deliver_icmp(&datagram.header, &datagram.payload, NIC_INDEX),
            None => {}
        }
    }

    pub(crate) fn handle_link_up(&mut self) {
        self.with_ip(IpLayer::handle_link_up);
        self.resume_connections();
    }

    pub(crate) fn handle_network_alarm(&mut self) {
        if let Some(nic) = &mut self.sockets.nic {
            nic.alarm = None;
        }
        self.with_ip(IpLayer::handle_timeout);
    }

    /// Replaces the secret behind sequence numbers and cookies.
    pub(crate) fn reseed_network(&mut self, seed: &[u8; 32]) {
        if let Some(nic) = &mut self.sockets.nic {
            nic.ip.secret = KeyedHash::new(seed);
        }
    }

    fn handle_network_up(&mut self, resolvers: &[Ipv4Addr]) {
        self.set_name_servers(resolvers);
        self.containers.stop_waiting_for_network();
    }
}
