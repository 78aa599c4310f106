//! The network card, and TCP and UDP with the world: connections are part of the machine and move with it.
//!
//! Invariant: the stack's time is the machine's and its chance comes from the seed, so that it says the same on every
//! replica. It is polled when a frame comes, when a program has done something, and when it asked for it; never
//! besides.
//!
//! Not here: what two programs of this machine say to each other (`socket`).

use crate::errno::Errno;
use crate::file::Ready;
use crate::kernel::Libos;
use crate::socket::{Address, DATAGRAM, Ip, Link, Message, STREAM, Socket, Sockets, State};
use crate::vfs::contents::Contents;
use crate::vfs::{Body, ROOT, S_IFREG};
use crate::waits::{Alarm, AlarmId, Key};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use pollux_vocab::{Output, SlotId, VirtTime};
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::{dhcpv4, tcp, udp};
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{EthernetAddress, IpAddress, IpCidr, IpEndpoint, Ipv4Address};

/// Bytes of each direction of a connection.
const BUFFER: usize = 64 << 10;
/// Datagrams and their bytes that wait in one socket.
const DATAGRAMS: usize = 64;
/// Bytes of a frame without its Ethernet header.
pub(crate) const MTU: usize = 1500;
/// Connections that may be made at once to one listener, at most.
const DOORS_MAX: usize = 16;
/// How long a connection is tried, and how long one that has been closed is seen to.
const PATIENCE: Duration = Duration::from_secs(120);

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

/// Frames on their way in and out.
#[derive(Default)]
struct Frames {
    inward: VecDeque<Vec<u8>>,
    outward: VecDeque<Vec<u8>>,
}

struct Received(Vec<u8>);
struct Sent<'a>(&'a mut VecDeque<Vec<u8>>);

impl RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl TxToken for Sent<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let result = f(&mut frame);
        self.0.push_back(frame);
        result
    }
}

impl Device for Frames {
    type RxToken<'a> = Received;
    type TxToken<'a> = Sent<'a>;

    fn receive(&mut self, _: Instant) -> Option<(Received, Sent<'_>)> {
        Some((Received(self.inward.pop_front()?), Sent(&mut self.outward)))
    }

    fn transmit(&mut self, _: Instant) -> Option<Sent<'_>> {
        Some(Sent(&mut self.outward))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = MTU + 14;
        capabilities
    }
}

/// What was last seen of a connection, to tell who has news.
type Seen = (tcp::State, bool, bool);

/// The machine's end of the network.
pub(crate) struct Net {
    slot: SlotId,
    frames: Frames,
    interface: Interface,
    set: SocketSet<'static>,
    dhcp: Option<SocketHandle>,
    /// Whose the stack's sockets are, and what they were like.
    owners: BTreeMap<SocketHandle, (u32, Seen)>,
    /// Closed by their programs, and not yet by the stack.
    closing: Vec<SocketHandle>,
    alarm: Option<AlarmId>,
}

fn instant(now: VirtTime) -> Instant {
    Instant::from_micros((now.0 / 1000) as i64)
}

fn endpoint(ip: Ip, port: u16) -> Result<IpEndpoint, Errno> {
    let [a, b, c, d] = ip.as_v4().ok_or(Errno::ENETUNREACH)?;
    Ok(IpEndpoint::new(IpAddress::v4(a, b, c, d), port))
}

fn address(endpoint: IpEndpoint) -> Address {
    let IpAddress::Ipv4(ip) = endpoint.addr;
    Address::Inet(Ip::v4(ip.octets()), endpoint.port)
}

fn new_tcp() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; BUFFER]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(None);
    socket
}

impl Net {
    pub(crate) fn new(card: &Card, seed: &[u8; 32]) -> Self {
        let mut frames = Frames::default();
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
        let (owners, closing) = (BTreeMap::new(), Vec::new());
        Self { slot: card.slot, frames, interface, set, dhcp, owners, closing, alarm: None }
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

    /// Address and length of the prefix, once there is one.
    pub(crate) fn own_address(&self) -> Option<([u8; 4], u8)> {
        self.interface.ip_addrs().first().map(|cidr| {
            let IpAddress::Ipv4(ip) = cidr.address();
            (ip.octets(), cidr.prefix_len())
        })
    }

    fn seen(&self, handle: SocketHandle) -> Seen {
        let socket = self.set.get::<tcp::Socket<'_>>(handle);
        (socket.state(), socket.can_recv() || !socket.may_recv(), socket.can_send())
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
        if let Some(net) = &mut self.sockets.net {
            net.frames.inward.push_back(frame.to_vec());
            self.poll_net();
        }
    }

    /// Lets the stack work, and tells everybody what has come of it.
    pub(crate) fn poll_net(&mut self) {
        let now = self.now;
        let Some(net) = &mut self.sockets.net else { return };
        net.interface.poll(instant(now), &mut net.frames, &mut net.set);
        let resolvers = net.ask_dhcp();
        if resolvers.is_some() {
            net.interface.poll(instant(now), &mut net.frames, &mut net.set);
        }
        let slot = net.slot;
        self.outputs.extend(net.frames.outward.drain(..).map(|frame| Output::Packet { slot, frame }));
        let news: Vec<(SocketHandle, u32)> = net
            .owners
            .iter()
            .filter(|(handle, (_, seen))| net.seen(**handle) != *seen)
            .map(|(&handle, &(owner, _))| (handle, owner))
            .collect();
        let closing = core::mem::take(&mut net.closing);
        for handle in closing {
            let socket = net.set.get::<tcp::Socket<'_>>(handle);
            let is_over = socket.state() == tcp::State::Closed && socket.remote_endpoint().is_none();
            if is_over || socket.state() == tcp::State::TimeWait {
                net.set.remove(handle);
            } else {
                net.closing.push(handle);
            }
        }
        if let Some(alarm) = net.alarm.take() {
            self.alarms.cancel(alarm);
        }
        let next = net.interface.poll_at(instant(now), &net.set);
        net.alarm = next.map(|at| {
            // Not before the next microsecond, which is as exact as the stack is.
            let at = VirtTime((at.total_micros().max(0) as u64 * 1000).max(now.0 + 1000));
            self.alarms.set(at, Alarm::Net)
        });
        if let Some(resolvers) = resolvers {
            self.network_is_up(&resolvers);
        }
        news.into_iter().for_each(|(handle, owner)| self.tcp_news(handle, owner));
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

    /// A connection's state, or what can be read or written, has changed.
    fn tcp_news(&mut self, handle: SocketHandle, owner: u32) {
        let Some(net) = &mut self.sockets.net else { return };
        let seen = net.seen(handle);
        net.owners.insert(handle, (owner, seen));
        let Some(socket) = self.sockets.table.get_mut(owner) else { return };
        if matches!(socket.state, State::Listening { .. }) {
            self.door_news(handle, owner, seen.0);
            return;
        }
        let was_connecting = socket.state == State::Connecting;
        match seen.0 {
            tcp::State::Closed if was_connecting => {
                socket.error = Some(Errno::ECONNREFUSED);
                socket.state = State::Idle;
            }
            tcp::State::Closed if !socket.is_ended => {
                // A reset, unless both sides had said their last.
                socket.is_ended = true;
                socket.error = (!socket.shut[1]).then_some(Errno::ECONNRESET);
            }
            tcp::State::SynSent | tcp::State::SynReceived | tcp::State::Closed => {}
            _ if was_connecting => socket.state = State::Connected,
            _ => {}
        }
        self.notify(Key::Socket(owner), Ready::ALL);
    }

    /// Somebody has come to a listener, or gone before he was in.
    fn door_news(&mut self, handle: SocketHandle, owner: u32, state: tcp::State) {
        let Some(socket) = self.sockets.table.get_mut(owner) else { return };
        let (family, local, options) = (socket.family, socket.local.clone(), socket.options.clone());
        let State::Listening { queue, backlog } = &socket.state else { return };
        let is_full = queue.len() > *backlog;
        match state {
            tcp::State::Listen => return,
            tcp::State::SynReceived => {}
            tcp::State::Closed => {
                socket.doors.retain(|&door| door != handle);
                self.close_tcp(handle, true);
            }
            _ => {
                socket.doors.retain(|&door| door != handle);
                let Some(net) = &mut self.sockets.net else { return };
                let remote = net.set.get::<tcp::Socket<'_>>(handle).remote_endpoint();
                let mut new = Socket::new(family, STREAM);
                (new.state, new.link, new.options) = (State::Connected, Link::Tcp(handle), options);
                new.remote = remote.map_or(Address::None, address);
                new.local = match (local, net.own_address()) {
                    (Address::Inet(_, port), Some((ip, _))) => Address::Inet(Ip::v4(ip), port),
                    (local, _) => local,
                };
                let Some(id) = (!is_full).then(|| self.new_socket(new).ok()).flatten() else {
                    self.close_tcp(handle, true);
                    return;
                };
                if let Some(net) = &mut self.sockets.net {
                    let seen = net.seen(handle);
                    net.owners.insert(handle, (id, seen));
                }
                if let Some(State::Listening { queue, .. }) =
                    self.sockets.table.get_mut(owner).map(|s| &mut s.state)
                {
                    queue.push_back(id);
                }
                self.notify(Key::Socket(owner), Ready::IN);
            }
        }
        self.open_doors(owner);
    }

    /// Keeps sockets of the stack listening behind a listener, so that several may come at once.
    pub(crate) fn open_doors(&mut self, id: u32) {
        let Sockets { table, net: Some(net), .. } = &mut self.sockets else { return };
        let Some(socket) = table.get_mut(id) else { return };
        let (Address::Inet(ip, port), State::Listening { backlog, .. }) = (&socket.local, &socket.state)
        else {
            return;
        };
        if ip.is_loopback() {
            return;
        }
        let wanted = (*backlog).clamp(1, DOORS_MAX);
        while socket.doors.len() < wanted {
            let mut door = new_tcp();
            if door.listen(*port).is_err() {
                return;
            }
            let handle = net.set.add(door);
            socket.doors.push(handle);
            let seen = net.seen(handle);
            net.owners.insert(handle, (id, seen));
        }
    }

    /// Calls somebody who is not of this machine.
    pub(crate) fn connect_tcp(&mut self, id: u32, ip: Ip, port: u16) -> Result<(), Errno> {
        let local = self.bind_any(id)?;
        let remote = endpoint(ip, port)?;
        let net = self.sockets.net.as_mut().ok_or(Errno::ENETUNREACH)?;
        let (own, _) = net.own_address().ok_or(Errno::ENETUNREACH)?;
        let mut socket = new_tcp();
        socket.set_timeout(Some(PATIENCE));
        socket.connect(net.interface.context(), remote, local).map_err(|_| Errno::ENETUNREACH)?;
        let handle = net.set.add(socket);
        let seen = net.seen(handle);
        net.owners.insert(handle, (id, seen));
        let socket = self.socket_mut(id)?;
        (socket.link, socket.state) = (Link::Tcp(handle), State::Connecting);
        socket.remote = Address::Inet(ip, port);
        socket.local = Address::Inet(Ip::v4(own), local);
        self.poll_net();
        Ok(())
    }

    pub(crate) fn receive_tcp(
        &mut self,
        id: u32,
        handle: SocketHandle,
        max: usize,
        peeks: bool,
    ) -> Result<Option<Message>, Errno> {
        let net = self.sockets.net.as_mut().ok_or(Errno::ENOTCONN)?;
        let tcp = net.set.get_mut::<tcp::Socket<'_>>(handle);
        let before = tcp.recv_queue();
        if before > 0 {
            let mut bytes = vec![0; max.min(before)];
            let len =
                if peeks { tcp.peek_slice(&mut bytes) } else { tcp.recv_slice(&mut bytes) }.unwrap_or(0);
            bytes.truncate(len);
            // What comes next is news, if there is nothing left.
            let can_read = net.seen(handle).1;
            if let Some((_, seen)) = net.owners.get_mut(&handle) {
                seen.1 = can_read;
            }
            // The other side hears of the room when much has become free, or all.
            if !peeks && (len >= BUFFER / 4 || before > BUFFER / 2) {
                self.poll_net();
            }
            return Ok(Some(Message { bytes: bytes.into(), ..Message::default() }));
        }
        let is_ended = !tcp.may_recv();
        let socket = self.socket_mut(id)?;
        if socket.state == State::Connecting {
            return Ok(None);
        }
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        Ok((is_ended || socket.shut[0]).then(Message::default))
    }

    /// Bytes of a connection that could be read.
    pub(crate) fn tcp_len(&self, handle: SocketHandle) -> usize {
        self.sockets.net.as_ref().map_or(0, |net| net.set.get::<tcp::Socket<'_>>(handle).recv_queue())
    }

    pub(crate) fn send_tcp(&mut self, id: u32, handle: SocketHandle, bytes: &[u8]) -> Result<usize, Errno> {
        let socket = self.socket_mut(id)?;
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        if socket.state == State::Connecting {
            return Ok(0);
        }
        let net = self.sockets.net.as_mut().ok_or(Errno::EPIPE)?;
        let sent = net.set.get_mut::<tcp::Socket<'_>>(handle).send_slice(bytes).map_err(|_| Errno::EPIPE)?;
        self.poll_net();
        Ok(sent)
    }

    pub(crate) fn tcp_ready(&self, socket: &Socket, handle: SocketHandle) -> Ready {
        let Some(net) = &self.sockets.net else { return Ready::ERR };
        if socket.state == State::Connecting {
            return Ready(0);
        }
        let tcp = net.set.get::<tcp::Socket<'_>>(handle);
        let ended = !tcp.may_recv();
        let reads = Ready::IN.when(tcp.can_recv() || ended).and(Ready::RDHUP.when(ended));
        let is_over = !tcp.may_send() && ended;
        reads.and(Ready::OUT.when(tcp.can_send() || !tcp.may_send())).and(Ready::HUP.when(is_over))
    }

    /// No more is sent.
    pub(crate) fn finish_tcp(&mut self, handle: SocketHandle) {
        if let Some(net) = &mut self.sockets.net {
            net.set.get_mut::<tcp::Socket<'_>>(handle).close();
            self.poll_net();
        }
    }

    /// The program has done with a connection. One of which not all was read is reset, as Linux does.
    pub(crate) fn close_tcp(&mut self, handle: SocketHandle, resets: bool) {
        let Some(net) = &mut self.sockets.net else { return };
        net.owners.remove(&handle);
        let tcp = net.set.get_mut::<tcp::Socket<'_>>(handle);
        if resets || tcp.recv_queue() > 0 {
            tcp.abort();
        } else {
            tcp.set_timeout(Some(PATIENCE));
            tcp.close();
        }
        net.closing.push(handle);
        self.poll_net();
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
        let Link::Udp(handle) = self.socket(id)?.link else { return Err(Errno::ENETUNREACH) };
        let net = self.sockets.net.as_mut().ok_or(Errno::ENETUNREACH)?;
        if net.own_address().is_none() {
            return Err(Errno::ENETUNREACH);
        }
        if bytes.len() > MTU - 28 {
            return Err(Errno::EMSGSIZE);
        }
        let sent = net.set.get_mut::<udp::Socket<'_>>(handle).send_slice(bytes, remote);
        self.poll_net();
        match sent {
            Ok(()) => Ok(bytes.len()),
            Err(udp::SendError::BufferFull) => Err(Errno::ENOBUFS),
            Err(udp::SendError::Unaddressable) => Err(Errno::EINVAL),
        }
    }

    /// Datagrams that have come go to their sockets.
    fn udp_news(&mut self) {
        let Some(net) = &mut self.sockets.net else { return };
        let ports = self.sockets.ports.range((DATAGRAM, 0, 0)..=(DATAGRAM, u16::MAX, u32::MAX));
        let mut told = Vec::new();
        for &(.., id) in ports {
            let Some(socket) = self.sockets.table.get_mut(id) else { continue };
            let Link::Udp(handle) = socket.link else { continue };
            let udp = net.set.get_mut::<udp::Socket<'_>>(handle);
            while let Ok((bytes, meta)) = udp.recv() {
                let from = address(meta.endpoint);
                let is_meant = socket.remote == Address::None || socket.remote == from;
                if is_meant && socket.has_room(bytes.len()) {
                    socket.inbox_bytes += bytes.len();
                    let bytes = bytes.iter().copied().collect();
                    socket.inbox.push_back(Message { bytes, from, ..Message::default() });
                    told.push(id);
                }
            }
        }
        told.into_iter().for_each(|id| self.notify(Key::Socket(id), Ready::IN));
    }
}
