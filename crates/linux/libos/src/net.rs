//! The network card, with its address, and UDP with the world. The stack is part of the machine and moves with it.
//!
//! Invariant: the stack's time is the machine's and its chance comes from the seed, so that it says the same on every
//! replica. It is polled when a frame comes, when a program has done something, and when it asked for it; never
//! besides.
//!
//! Not here: connections (`tcp`); what two programs of this machine say to each other (`socket`).

use crate::errno::Errno;
use crate::file::Ready;
use crate::kernel::Libos;
use crate::socket::{Address, DATAGRAM, Ip, Link, Message, Socket};
use crate::vfs::contents::Contents;
use crate::vfs::{Body, ROOT, S_IFREG};
use crate::waits::{Alarm, AlarmId, Key};
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::{Output, SlotId, VirtTime};
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::{dhcpv4, udp};
use smoltcp::time::Instant;
use smoltcp::wire::{
    ArpOperation, ArpPacket, EthernetAddress, EthernetFrame, EthernetProtocol, IpAddress, IpCidr, IpEndpoint,
    Ipv4Address, Ipv4Packet,
};

/// Bytes of each direction of a datagram socket.
const BUFFER: usize = 64 << 10;
/// Datagrams and their bytes that wait in one socket.
const DATAGRAMS: usize = 64;
/// Bytes of a frame without its Ethernet header.
pub(crate) const MTU: usize = 1500;

/// A network card.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Card {
    /// Where it is plugged in.
    pub slot: SlotId,
    /// Its address.
    pub mac: [u8; 6],
    /// The machine's: address, length of the prefix, gateway. None: it asks with DHCP.
    pub address: Option<([u8; 4], u8, [u8; 4])>,
}

/// The card during one poll: the frame that comes in, and where those go that leave.
struct Frames<'a> {
    inward: Option<&'a [u8]>,
    slot: SlotId,
    outputs: &'a mut VecDeque<Output>,
}

struct Received<'a>(&'a [u8]);
struct Sent<'a>(SlotId, &'a mut VecDeque<Output>);

impl RxToken for Received<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(self.0)
    }
}

impl TxToken for Sent<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let result = f(&mut frame);
        self.1.push_back(Output::Packet { slot: self.0, frame });
        result
    }
}

impl Device for Frames<'_> {
    type RxToken<'a>
        = Received<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = Sent<'a>
    where
        Self: 'a;

    fn receive(&mut self, _: Instant) -> Option<(Received<'_>, Sent<'_>)> {
        Some((Received(self.inward.take()?), Sent(self.slot, self.outputs)))
    }

    fn transmit(&mut self, _: Instant) -> Option<Sent<'_>> {
        Some(Sent(self.slot, self.outputs))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = MTU + 14;
        capabilities
    }
}

/// The machine's end of the network.
pub(crate) struct Net {
    slot: SlotId,
    pub(crate) interface: Interface,
    /// Sockets of DHCP and UDP.
    set: SocketSet<'static>,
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

pub(crate) fn address(endpoint: IpEndpoint) -> Address {
    let IpAddress::Ipv4(ip) = endpoint.addr;
    Address::Inet(Ip::v4(ip.octets()), endpoint.port)
}

/// When the stack wants to be polled: not before the next microsecond, which is as exact as it is.
pub(crate) fn due(at: Instant, now: VirtTime) -> VirtTime {
    VirtTime((at.total_micros().max(0) as u64).saturating_mul(1000).max(now.0.saturating_add(1000)))
}

fn is_arp_reply(frame: &[u8]) -> bool {
    let frame = EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Arp);
    frame.is_some_and(|f| {
        ArpPacket::new_checked(f.payload()).is_ok_and(|arp| arp.operation() == ArpOperation::Reply)
    })
}

impl Net {
    pub(crate) fn new(card: &Card, seed: &[u8; 32]) -> Self {
        let mut frames = Frames { inward: None, slot: card.slot, outputs: &mut VecDeque::new() };
        let mut config = Config::new(EthernetAddress(card.mac).into());
        config.random_seed = seed.iter().fold(0, |word: u64, &byte| word.rotate_left(7) ^ u64::from(byte));
        let mut interface = Interface::new(config, &mut frames, Instant::ZERO);
        let mut set = SocketSet::new(Vec::new());
        let dhcp = match card.address {
            None => Some(set.add(dhcpv4::Socket::new())),
            Some((address, prefix, gateway)) => {
                configure(
                    &mut interface,
                    Some((Ipv4Address::from_octets(address), prefix)),
                    Some(gateway.into()),
                );
                None
            }
        };
        Self { slot: card.slot, interface, set, dhcp, alarm: None }
    }

    /// Lets these sockets take a frame in, and send what is due.
    pub(crate) fn poll(
        &mut self,
        now: VirtTime,
        inward: Option<&[u8]>,
        set: &mut SocketSet<'_>,
        outputs: &mut VecDeque<Output>,
    ) {
        self.interface.poll(instant(now), &mut Frames { inward, slot: self.slot, outputs }, set);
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
        let frame =
            EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Ipv4);
        let Some(packet) = frame.as_ref().and_then(|f| Ipv4Packet::new_checked(f.payload()).ok()) else {
            return false;
        };
        let (from, to) = (packet.src_addr(), packet.dst_addr());
        from.is_loopback() || to.is_loopback() || self.has_address(Ip::v4(from.octets()))
    }

    /// Address and length of the prefix, once there is one.
    pub(crate) fn own_address(&self) -> Option<([u8; 4], u8)> {
        self.interface.ip_addrs().first().map(|cidr| {
            let IpAddress::Ipv4(ip) = cidr.address();
            (ip.octets(), cidr.prefix_len())
        })
    }

    /// What DHCP has found out: the resolvers, when there is an address.
    fn ask_dhcp(&mut self) -> Option<Vec<Ipv4Address>> {
        let event = self.set.get_mut::<dhcpv4::Socket<'_>>(self.dhcp?).poll()?;
        match event {
            dhcpv4::Event::Configured(found) => {
                let (address, router) = (found.address, found.router);
                let resolvers = found.dns_servers.iter().copied().collect();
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
            // The list is empty, and has room for one.
            let _ = addresses.push(IpCidr::new(address.into(), prefix.min(32)));
        }
    });
    interface.routes_mut().remove_default_ipv4_route();
    if let Some(gateway) = gateway {
        // The table is empty, and has room for one.
        let _ = interface.routes_mut().add_default_ipv4_route(gateway);
    }
}

impl Libos {
    /// A frame comes in.
    pub(crate) fn receive(&mut self, frame: &[u8]) {
        if self.sockets.net.as_ref().is_none_or(|net| net.is_martian(frame)) || self.receive_segment(frame) {
            return;
        }
        self.poll_net(Some(frame));
        if is_arp_reply(frame) {
            // They may have waited for it.
            self.sockets.connections.busy().into_iter().for_each(|id| self.poll_connection(id, None));
        }
    }

    /// Lets the stack work on all but connections, and tells everybody what has come of it.
    pub(crate) fn poll_net(&mut self, inward: Option<&[u8]>) {
        let now = self.now;
        let Some(net) = &mut self.sockets.net else { return };
        let mut frames = Frames { inward, slot: net.slot, outputs: &mut self.outputs };
        net.interface.poll(instant(now), &mut frames, &mut net.set);
        let resolvers = net.ask_dhcp();
        if resolvers.is_some() {
            net.interface.poll(instant(now), &mut frames, &mut net.set);
        }
        if let Some(alarm) = net.alarm.take() {
            self.alarms.cancel(alarm);
        }
        let next = net.interface.poll_at(instant(now), &net.set);
        net.alarm = next.map(|at| self.alarms.set(due(at, now), Alarm::Net));
        if let Some(resolvers) = resolvers {
            self.network_is_up(&resolvers);
        }
        self.udp_news();
    }

    /// There is an address: resolvers go where programs look for them, and who waited to begin begins.
    fn network_is_up(&mut self, resolvers: &[Ipv4Address]) {
        let now = self.wall_clock();
        let text: String = resolvers.iter().map(|ip| format!("nameserver {ip}\n")).collect();
        let etc =
            self.vfs.folder(ROOT).ok().and_then(|root| root.entries.get(&b"etc"[..])).map(|entry| entry.ino);
        if let Some(etc) = etc.filter(|_| !resolvers.is_empty()) {
            let old = self.vfs.unlink(etc, b"resolv.conf", now);
            let file = Body::File(Contents::of_bytes(text.as_bytes()));
            let ino = self.vfs.add(S_IFREG | 0o644, file, now);
            let _ = self.vfs.link(etc, b"resolv.conf", ino, now);
            old.into_iter().for_each(|old| self.vfs.settle(old));
        }
        self.wake_all(Key::Network);
    }

    /// Lets a datagram socket hear the network.
    pub(crate) fn open_udp(&mut self, id: u32, port: u16) {
        let Some(net) = &mut self.sockets.net else { return };
        let buffer = || udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; DATAGRAMS], vec![0; BUFFER]);
        let mut socket = udp::Socket::new(buffer(), buffer());
        if socket.bind(port).is_err() {
            return;
        }
        let handle = net.set.add(socket);
        if let Some(socket) = self.sockets.table.get_mut(id) {
            socket.link = Link::Udp(handle);
        }
    }

    pub(crate) fn close_udp(&mut self, handle: SocketHandle) {
        if let Some(net) = &mut self.sockets.net {
            net.set.remove(handle);
        }
    }

    pub(crate) fn send_udp(&mut self, id: u32, ip: Ip, port: u16, bytes: &[u8]) -> Result<usize, Errno> {
        let remote = endpoint(ip, port)?;
        if self.socket(id)?.is_on_loopback() {
            return Err(Errno::EINVAL);
        }
        let Link::Udp(handle) = self.socket(id)?.link else { return Err(Errno::ENETUNREACH) };
        let net = self.sockets.net.as_mut().ok_or(Errno::ENETUNREACH)?;
        if net.own_address().is_none() {
            return Err(Errno::ENETUNREACH);
        }
        if bytes.len() > MTU - 28 {
            return Err(Errno::EMSGSIZE);
        }
        let sent = net.set.get_mut::<udp::Socket<'_>>(handle).send_slice(bytes, remote);
        self.poll_net(None);
        match sent {
            Ok(()) => Ok(bytes.len()),
            Err(udp::SendError::BufferFull) => Err(Errno::ENOBUFS),
            Err(udp::SendError::Unaddressable) => Err(Errno::EINVAL),
        }
    }

    /// Delivers received datagrams. smoltcp matches by port alone, so the receiver is chosen here, by address.
    fn udp_news(&mut self) {
        let Some(net) = &mut self.sockets.net else { return };
        let mut received = Vec::new();
        for &(_, port, id) in self.sockets.ports.range((DATAGRAM, 0, 0)..=(DATAGRAM, u16::MAX, u32::MAX)) {
            let Some(Link::Udp(handle)) = self.sockets.table.get(id).map(|socket| socket.link) else {
                continue;
            };
            while let Ok((bytes, meta)) = net.set.get_mut::<udp::Socket<'_>>(handle).recv() {
                let Some(IpAddress::Ipv4(to)) = meta.local_address else { continue };
                let (bytes, from) = (bytes.iter().copied().collect(), address(meta.endpoint));
                received.push(((Ip::v4(to.octets()), port), Message { bytes, from, ..Message::default() }));
            }
        }
        for (to, message) in received {
            let accepts = |socket: &Socket| socket.remote == Address::None || socket.remote == message.from;
            let Some(id) = self.sockets.receiver(DATAGRAM, to, accepts) else { continue };
            if let Some(socket) = self.sockets.table.get_mut(id).filter(|s| s.has_room(message.bytes.len())) {
                socket.inbox_bytes += message.bytes.len();
                socket.inbox.push_back(message);
                self.notify(Key::Socket(id), Ready::IN);
            }
        }
    }
}
