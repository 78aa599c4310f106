//! Connects the NIC's frames and timers to the sockets. The whole network stack is part of the replicated state.
//!
//! It uses virtual time and seeded randomness, so it emits the same frames on every replica. It runs only when a frame
//! arrives, on the guest's socket operations and at its own alarms.
//!
//! The protocols are in `ip` and `tcp`, and local traffic is in `transfer`.

use crate::NicConfig;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{InodeData, ROOT, S_IFREG};
use crate::kernel::Libos;
use crate::net::ip::packet::{TCP, UDP};
use crate::net::ip::routes::Routes;
use crate::net::ip::{Event, Io, IpLayer};
use crate::net::tcp_socket::Connections;
use crate::random::KeyedHash;
use crate::wait_queue::{Alarm, AlarmId, AlarmQueue, WaitKey};
use alloc::format;
use alloc::string::String;
use core::net::Ipv4Addr;
use pollux_types::VirtTime;

pub(crate) struct Nic {
    pub(super) ip: IpLayer,
    pub(super) connections: Connections,
    alarm: Option<AlarmId>,
}

impl Nic {
    pub(super) fn new(config: &NicConfig, seed: &[u8; 32]) -> Self {
        Self { ip: IpLayer::new(config, seed), connections: Connections::default(), alarm: None }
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
        let result = operation(&mut nic.ip, &mut Io { now: self.now.0, outputs: &mut self.outputs });
        update_alarm(&mut self.alarms, &mut nic.alarm, nic.ip.poll_timeout(), Alarm::Net);
        while let Some(event) = self.sockets.nic.as_mut()?.ip.poll_event() {
            match event {
                Event::Configured { resolvers } => self.handle_network_up(&resolvers),
                Event::Announced(neighbor) => self.probe_connections_via(neighbor),
                Event::Error(error) if error.protocol == TCP => self.handle_tcp_error(&error),
                Event::Error(error) if error.protocol == UDP => self.handle_udp_error(&error),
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
            Some(datagram) => self.receive_udp(&datagram),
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

    /// Writes `/etc/resolv.conf` and wakes the initial task after DHCP completes.
    fn handle_network_up(&mut self, resolvers: &[Ipv4Addr]) {
        let now = self.wall_clock();
        let text: String = resolvers.iter().map(|ip| format!("nameserver {ip}\n")).collect();
        let etc = self.vfs.directory(ROOT).ok().and_then(|root| root.entries.get(&b"etc"[..])).map(|entry| entry.ino);
        if let Some(etc) = etc.filter(|_| !resolvers.is_empty()) {
            let old = self.vfs.unlink(etc, b"resolv.conf", now);
            let file = InodeData::File(FileContents::from_bytes(text.as_bytes()));
            let ino = self.vfs.add(S_IFREG | 0o644, file, now);
            let _ = self.vfs.link(etc, b"resolv.conf", ino, now);
            if let Ok(old) = old {
                self.vfs.queue_if_orphaned(old);
            }
        }
        self.wake_all(WaitKey::Network);
    }
}
