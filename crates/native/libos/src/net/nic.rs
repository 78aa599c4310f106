//! Connects the NIC's frames and timers to the sockets. The whole network stack is part of the replicated state.
//!
//! It uses virtual time and seeded randomness, so it emits the same frames on every replica. It runs only when a frame
//! arrives, on the guest's socket operations and at its own alarms.
//!
//! The protocols are in `ip` and `tcp`, and local traffic is in `transfer`.

use crate::NicConfig;
use crate::context::Context;
use crate::net::Network;
use crate::net::address::NIC_INDEX;
use crate::net::ip::packet::{ICMP, ICMPV6, TCP, UDP};
use crate::net::ip::routes::Routes;
use crate::net::ip::{Event, Io, IpLayer};
use crate::net::tcp_socket::Connections;
use crate::random::KeyedHash;
use crate::wait_queue::{Alarm, AlarmId, AlarmQueue};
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

impl Network {
    pub(crate) fn routes(&self) -> Option<&Routes> {
        self.nic.as_ref().map(|nic| &nic.ip.routes)
    }

    /// Runs an operation of the IP layer, if there is a NIC, and acts on its events.
    pub(super) fn with_ip<T>(
        &mut self,
        context: &mut Context,
        operation: impl FnOnce(&mut IpLayer, &mut Io<'_>) -> T,
    ) -> Option<T> {
        let nic = self.nic.as_mut()?;
        let result = operation(
            &mut nic.ip,
            &mut Io { now: context.now.0, outputs: &mut context.outputs, counters: &mut self.counters },
        );
        update_alarm(&mut context.alarms, &mut nic.alarm, nic.ip.poll_timeout(), Alarm::Net);
        while let Some(event) = self.nic.as_mut()?.ip.poll_event() {
            match event {
                Event::Configured { resolvers } => context.emit(crate::context::Event::NetworkUp(resolvers)),
                Event::Announced(neighbor) => self.probe_connections_via(context, neighbor),
                Event::Error(error) if error.protocol == TCP => self.handle_tcp_error(context, &error),
                Event::Error(error) if error.protocol == UDP => self.handle_udp_error(context, &error),
                Event::Error(error) if matches!(error.protocol, ICMP | ICMPV6) => {
                    self.handle_icmp_error(context, &error)
                }
                Event::Error(_) => {}
            }
        }
        Some(result)
    }

    pub(crate) fn start_network(&mut self, context: &mut Context) {
        self.with_ip(context, IpLayer::start);
    }

    pub(crate) fn receive_frame(&mut self, context: &mut Context, frame: &[u8]) {
        match self.with_ip(context, |ip, io| ip.handle_frame(io, frame)).flatten() {
            Some(datagram) if datagram.header.protocol == TCP => self.receive_segment(context, &datagram),
            Some(datagram) if datagram.header.protocol == UDP => self.receive_udp(context, &datagram),
            Some(datagram) => self.deliver_icmp(context, &datagram.header, &datagram.payload, NIC_INDEX),
            None => {}
        }
    }

    pub(crate) fn handle_link_up(&mut self, context: &mut Context) {
        self.with_ip(context, IpLayer::handle_link_up);
        self.resume_connections(context);
    }

    pub(crate) fn handle_network_alarm(&mut self, context: &mut Context) {
        if let Some(nic) = &mut self.nic {
            nic.alarm = None;
        }
        self.with_ip(context, IpLayer::handle_timeout);
    }

    /// Replaces the secret behind sequence numbers and cookies.
    pub(crate) fn reseed_network(&mut self, seed: &[u8; 32]) {
        if let Some(nic) = &mut self.nic {
            nic.ip.secret = KeyedHash::new(seed);
        }
    }
}
