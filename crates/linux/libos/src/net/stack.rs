//! The guest's network stack: NIC, address configuration and external UDP. The stack is part of the
//! replicated state.
//!
//! It uses virtual time and seeded randomness, so it emits the same frames on every replica. It is polled
//! only on frame arrival, on guest socket operations and at its own alarms.
//!
//! External TCP is in `tcp`, and local traffic is in `transfer`.

use crate::NicConfig;
use crate::abi::Errno;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{InodeData, ROOT, S_IFREG};
use crate::ids::SocketId;
use crate::kernel::Libos;
use crate::net::address::{Address, Ip};
use crate::net::options::DEFAULT_HOP_LIMIT;
use crate::net::socket::{Envelope, SOCK_DGRAM, Transport};
use crate::wait_queue::{Alarm, AlarmId, WaitKey};
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use pollux_types::{Output, SlotId, VirtTime};
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::{dhcpv4, udp};
use smoltcp::time::Instant;
use smoltcp::wire::{
    ArpOperation, ArpPacket, EthernetAddress, EthernetFrame, EthernetProtocol, IpAddress, IpCidr, IpEndpoint,
    Ipv4Address, Ipv4Packet,
};

/// Buffer size per direction of a UDP socket.
const UDP_BUFFER_BYTES: usize = 64 << 10;
const MAX_QUEUED_DATAGRAMS: usize = 64;
/// Maximum frame size in bytes, excluding the Ethernet header.
pub(crate) const MTU: usize = 1500;

/// The smoltcp device for one poll: an optional incoming frame and the output queue.
struct NicDevice<'a> {
    incoming: Option<&'a [u8]>,
    slot: SlotId,
    outputs: &'a mut VecDeque<Output>,
}

struct RxFrame<'a>(&'a [u8]);
struct TxFrame<'a>(SlotId, &'a mut VecDeque<Output>);

impl RxToken for RxFrame<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(self.0)
    }
}

impl TxToken for TxFrame<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let result = f(&mut frame);
        self.1.push_back(Output::Packet { slot: self.0, frame });
        result
    }
}

impl Device for NicDevice<'_> {
    type RxToken<'a>
        = RxFrame<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = TxFrame<'a>
    where
        Self: 'a;

    fn receive(&mut self, _: Instant) -> Option<(RxFrame<'_>, TxFrame<'_>)> {
        Some((RxFrame(self.incoming.take()?), TxFrame(self.slot, self.outputs)))
    }

    fn transmit(&mut self, _: Instant) -> Option<TxFrame<'_>> {
        Some(TxFrame(self.slot, self.outputs))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = MTU + 14;
        // The host has verified the checksums, or its kernel has left them out.
        (capabilities.checksum.tcp, capabilities.checksum.udp) =
            (smoltcp::phy::Checksum::Tx, smoltcp::phy::Checksum::Tx);
        capabilities
    }
}

pub(crate) struct NetStack {
    slot: SlotId,
    pub(crate) interface: Interface,
    /// DHCP and UDP sockets.
    socket_set: SocketSet<'static>,
    dhcp: Option<SocketHandle>,
    alarm: Option<AlarmId>,
}

pub(crate) fn instant(now: VirtTime) -> Instant {
    Instant::from_micros((now.0 / 1000) as i64)
}

pub(crate) fn endpoint(ip: Ip, port: u16) -> Result<IpEndpoint, Errno> {
    let [a, b, c, d] = ip.as_v4().ok_or(Errno::ENETUNREACH)?;
    Ok(IpEndpoint::new(IpAddress::v4(a, b, c, d), port))
}

pub(crate) fn address_from_endpoint(endpoint: IpEndpoint) -> Address {
    let IpAddress::Ipv4(ip) = endpoint.addr;
    Address::Inet(Ip::v4(ip.octets()), endpoint.port)
}

/// Converts smoltcp's next poll time to an alarm time, at least one microsecond (its resolution) from now.
pub(crate) fn poll_deadline(at: Instant, now: VirtTime) -> VirtTime {
    VirtTime((at.total_micros().max(0) as u64).saturating_mul(1000).max(now.0.saturating_add(1000)))
}

fn is_arp_reply(frame: &[u8]) -> bool {
    let frame = EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Arp);
    frame.is_some_and(|f| ArpPacket::new_checked(f.payload()).is_ok_and(|arp| arp.operation() == ArpOperation::Reply))
}

/// Returns the address in an ARP announcement (RFC 5227, 3).
fn announced_address(frame: &[u8]) -> Option<Ipv4Address> {
    let frame = EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Arp)?;
    let arp = ArpPacket::new_checked(frame.payload()).ok()?;
    let address = <[u8; 4]>::try_from(arp.source_protocol_addr()).ok()?;
    (address == arp.target_protocol_addr()).then(|| address.into())
}

impl NetStack {
    /// Returns the neighbor through which `remote` is reached.
    pub(super) fn next_hop(&self, remote: IpAddress) -> Option<IpAddress> {
        let is_on_link = self.interface.ip_addrs().iter().any(|network| network.contains_addr(&remote));
        if is_on_link { Some(remote) } else { Some(self.interface.routes().get_default_ipv4_route()?.via_router) }
    }

    pub(crate) fn new(nic: &NicConfig, seed: &[u8; 32]) -> Self {
        let mut device = NicDevice { incoming: None, slot: nic.slot, outputs: &mut VecDeque::new() };
        let mut config = Config::new(EthernetAddress(nic.mac).into());
        config.random_seed = seed.iter().fold(0, |word: u64, &byte| word.rotate_left(7) ^ u64::from(byte));
        let mut interface = Interface::new(config, &mut device, Instant::ZERO);
        let mut set = SocketSet::new(Vec::new());
        let dhcp = match nic.address {
            None => Some(set.add(dhcpv4::Socket::new())),
            Some((address, prefix, gateway)) => {
                configure(&mut interface, Some((Ipv4Address::from_octets(address), prefix)), Some(gateway.into()));
                None
            }
        };
        Self { slot: nic.slot, interface, socket_set: set, dhcp, alarm: None }
    }

    /// Delivers an optional frame to the sockets in `set`, and transmits pending frames.
    pub(crate) fn poll(
        &mut self,
        now: VirtTime,
        incoming: Option<&[u8]>,
        set: &mut SocketSet<'_>,
        outputs: &mut VecDeque<Output>,
    ) {
        self.interface.poll(instant(now), &mut NicDevice { incoming, slot: self.slot, outputs }, set);
    }

    /// Sends an ARP request for the next hop to `remote` (RFC 826), after smoltcp has sent nothing for a new packet.
    /// smoltcp sends only one request per second for all neighbors together, but learns from every reply.
    pub(super) fn request_neighbor(&self, remote: IpAddress, outputs: &mut VecDeque<Output>) {
        const ETHERTYPE_AND_HEADER: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
        if let Some((own, IpAddress::Ipv4(target))) = self.interface.ipv4_addr().zip(self.next_hop(remote)) {
            let (mac, own, target) = (self.mac(), own.octets(), target.octets());
            let frame = [&[0xff; 6][..], &mac, &ETHERTYPE_AND_HEADER, &mac, &own, &[0; 6], &target].concat();
            outputs.push_back(Output::Packet { slot: self.slot, frame });
        }
    }

    pub(crate) fn mac(&self) -> [u8; 6] {
        self.interface.hardware_addr().as_bytes().try_into().unwrap_or_default()
    }

    pub(crate) fn gateway(&self) -> Option<[u8; 4]> {
        let IpAddress::Ipv4(ip) = self.interface.routes().get_default_ipv4_route()?.via_router;
        Some(ip.octets())
    }

    pub(crate) fn has_address(&self, ip: Ip) -> bool {
        let own = self.interface.ipv4_addr().map(|ip| ip.octets());
        own.is_some() && own == ip.as_v4()
    }

    /// Whether a frame from the NIC has addresses that only this machine may use (RFC 1122, 3.2.1.3).
    fn is_martian(&self, frame: &[u8]) -> bool {
        let frame = EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Ipv4);
        let Some(packet) = frame.as_ref().and_then(|f| Ipv4Packet::new_checked(f.payload()).ok()) else {
            return false;
        };
        let (from, to) = (packet.src_addr(), packet.dst_addr());
        from.is_loopback() || to.is_loopback() || self.has_address(Ip::v4(from.octets()))
    }

    /// Returns the address and prefix length, once configured.
    pub(crate) fn local_address(&self) -> Option<([u8; 4], u8)> {
        self.interface.ip_addrs().first().map(|cidr| {
            let IpAddress::Ipv4(ip) = cidr.address();
            (ip.octets(), cidr.prefix_len())
        })
    }

    /// Applies DHCP events. Returns the DNS servers when a lease is acquired.
    fn poll_dhcp(&mut self) -> Option<Vec<Ipv4Address>> {
        let event = self.socket_set.get_mut::<dhcpv4::Socket<'_>>(self.dhcp?).poll()?;
        match event {
            dhcpv4::Event::Configured(lease) => {
                let (address, router) = (lease.address, lease.router);
                let resolvers = lease.dns_servers.iter().copied().collect();
                configure(&mut self.interface, Some((address.address(), address.prefix_len())), router);
                Some(resolvers)
            }
            dhcpv4::Event::Deconfigured => {
                configure(&mut self.interface, None, None);
                None
            }
        }
    }
}

fn configure(interface: &mut Interface, address: Option<(Ipv4Address, u8)>, gateway: Option<Ipv4Address>) {
    interface.update_ip_addrs(|addresses| {
        addresses.clear();
        if let Some((address, prefix)) = address {
            // Cannot fail: the list was just cleared.
            let _ = addresses.push(IpCidr::new(address.into(), prefix.min(32)));
        }
    });
    interface.routes_mut().remove_default_ipv4_route();
    if let Some(gateway) = gateway {
        // Cannot fail: the route table is empty.
        let _ = interface.routes_mut().add_default_ipv4_route(gateway);
    }
}

impl Libos {
    /// Processes a frame from the NIC.
    pub(crate) fn receive_frame(&mut self, frame: &[u8]) {
        if self.sockets.net.as_ref().is_none_or(|net| net.is_martian(frame)) || self.receive_segment(frame) {
            return;
        }
        self.poll_net(Some(frame));
        if let Some(neighbor) = announced_address(frame) {
            self.probe_connections_via(neighbor.into());
        }
        if is_arp_reply(frame) {
            // Connections may be waiting for address resolution.
            self.sockets.connections.with_pending_alarm().into_iter().for_each(|id| self.poll_connection(id, None));
        }
    }

    /// Polls everything except TCP connections, and wakes the affected tasks.
    pub(crate) fn poll_net(&mut self, incoming: Option<&[u8]>) {
        let now = self.now;
        let Some(net) = &mut self.sockets.net else { return };
        let mut device = NicDevice { incoming, slot: net.slot, outputs: &mut self.outputs };
        net.interface.poll(instant(now), &mut device, &mut net.socket_set);
        let resolvers = net.poll_dhcp();
        if resolvers.is_some() {
            net.interface.poll(instant(now), &mut device, &mut net.socket_set);
        }
        if let Some(alarm) = net.alarm.take() {
            self.alarms.cancel(alarm);
        }
        let next = net.interface.poll_at(instant(now), &net.socket_set);
        net.alarm = next.map(|at| self.alarms.set(poll_deadline(at, now), Alarm::Net));
        if let Some(resolvers) = resolvers {
            self.handle_network_up(&resolvers);
        }
        self.deliver_udp();
    }

    /// Writes `/etc/resolv.conf` and wakes the initial task after DHCP completes.
    fn handle_network_up(&mut self, resolvers: &[Ipv4Address]) {
        let now = self.wall_clock();
        let text: String = resolvers.iter().map(|ip| format!("nameserver {ip}\n")).collect();
        let etc = self.vfs.directory(ROOT).ok().and_then(|root| root.entries.get(&b"etc"[..])).map(|entry| entry.ino);
        if let Some(etc) = etc.filter(|_| !resolvers.is_empty()) {
            let old = self.vfs.unlink(etc, b"resolv.conf", now);
            let file = InodeData::File(FileContents::from_bytes(text.as_bytes()));
            let ino = self.vfs.add(S_IFREG | 0o644, file, now);
            let _ = self.vfs.link(etc, b"resolv.conf", ino, now);
            old.into_iter().for_each(|old| self.vfs.queue_if_orphaned(old));
        }
        self.wake_all(WaitKey::Network);
    }

    /// Attaches a datagram socket to the NIC.
    pub(crate) fn open_udp(&mut self, id: SocketId, port: u16) {
        let Some(net) = &mut self.sockets.net else { return };
        let buffer = || {
            udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; MAX_QUEUED_DATAGRAMS], vec![0; UDP_BUFFER_BYTES])
        };
        let mut socket = udp::Socket::new(buffer(), buffer());
        if socket.bind(port).is_err() {
            return;
        }
        let handle = net.socket_set.add(socket);
        if let Some(socket) = self.sockets.table.get_mut(id) {
            socket.transport = Transport::Udp(handle);
        }
    }

    pub(crate) fn close_udp(&mut self, handle: SocketHandle) {
        if let Some(net) = &mut self.sockets.net {
            net.socket_set.remove(handle);
        }
    }

    pub(crate) fn send_udp(&mut self, id: SocketId, ip: Ip, port: u16, bytes: &[u8]) -> Result<(), Errno> {
        let remote = endpoint(ip, port)?;
        let Transport::Udp(handle) = self.socket(id)?.transport else { return Err(Errno::ENETUNREACH) };
        let net = self.sockets.net.as_mut().ok_or(Errno::ENETUNREACH)?;
        if net.local_address().is_none() {
            return Err(Errno::ENETUNREACH);
        }
        if bytes.len() > MTU - 28 {
            return Err(Errno::EMSGSIZE);
        }
        let sent = net.socket_set.get_mut::<udp::Socket<'_>>(handle).send_slice(bytes, remote);
        let outputs = self.outputs.len();
        self.poll_net(None);
        if let Some(net) = self.sockets.net.as_ref().filter(|_| sent.is_ok() && self.outputs.len() == outputs) {
            net.request_neighbor(remote.addr, &mut self.outputs);
        }
        match sent {
            Ok(()) => Ok(()),
            Err(udp::SendError::BufferFull) => Err(Errno::ENOBUFS),
            Err(udp::SendError::Unaddressable) => Err(Errno::EINVAL),
        }
    }

    /// Delivers received datagrams. smoltcp matches by port alone, so the receiver is chosen here, by address.
    fn deliver_udp(&mut self) {
        let time_ns = self.wall_clock();
        let Some(net) = &mut self.sockets.net else { return };
        let mut received = Vec::new();
        for &(_, port, id) in
            self.sockets.ports.range((SOCK_DGRAM, 0, SocketId::MIN)..=(SOCK_DGRAM, u16::MAX, SocketId::MAX))
        {
            let Some(Transport::Udp(handle)) = self.sockets.table.get(id).map(|socket| socket.transport) else {
                continue;
            };
            while let Ok((bytes, meta)) = net.socket_set.get_mut::<udp::Socket<'_>>(handle).recv() {
                let Some(IpAddress::Ipv4(to)) = meta.local_address else { continue };
                let envelope = Envelope {
                    from: address_from_endpoint(meta.endpoint),
                    to: Ip::v4(to.octets()),
                    time_ns,
                    // smoltcp does not keep the header.
                    hop_limit: DEFAULT_HOP_LIMIT as u8,
                    ..Envelope::default()
                };
                received.push((port, bytes.to_vec(), envelope));
            }
        }
        for (port, bytes, envelope) in received {
            self.deliver_datagram(port, bytes, envelope);
        }
    }
}
