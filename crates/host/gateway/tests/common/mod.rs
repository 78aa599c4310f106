//! Test fixtures: a switch in a thread, and a guest built on a second smoltcp stack.
//!
//! The guest's TCP/IP state survives reconnecting to the switch, as it does in a failover. [`Guest::detach`] followed
//! by [`Guest::attach`] simulates one.
#![allow(dead_code, unreachable_pub, reason = "each test binary uses only some of these items")]

pub mod link;

use pollux_gateway::{
    BoundAddresses, Config, MacRegistration, PortClient, PortMonitor, PortSender, Stats, StopHandle, Switch,
    SwitchError,
};
use smoltcp::iface::{Config as IfaceConfig, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::{dhcpv4, icmp, tcp, udp};
use smoltcp::time::Instant as StackInstant;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr};
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
pub const GATEWAY_MAC: [u8; 6] = [0x52, 0x55, 10, 0, 2, 2];
pub const GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
pub const ECHO_PORT: u16 = 7;

/// A switch that runs in a thread until it is dropped.
pub struct RunningSwitch {
    pub bound: BoundAddresses,
    pub stats: Stats,
    stop_handle: StopHandle,
    thread: Option<JoinHandle<Result<(), SwitchError>>>,
    _directory: tempfile::TempDir,
}

/// Starts a switch on a Unix socket of its own.
pub fn start_switch(configure: impl FnOnce(&mut Config)) -> RunningSwitch {
    let directory = tempfile::tempdir().unwrap();
    let mut config = Config::new(directory.path().join("switch"));
    // The test servers listen on loopback.
    config.host_loopback = true;
    configure(&mut config);
    let switch = Switch::bind(config).unwrap();
    let bound = switch.bound().clone();
    let stats = switch.stats();
    let stop_handle = StopHandle::new().unwrap();
    let thread = std::thread::spawn({
        let stop_handle = stop_handle.clone();
        move || switch.run(&stop_handle)
    });
    RunningSwitch { bound, stats, stop_handle, thread: Some(thread), _directory: directory }
}

impl RunningSwitch {
    pub fn connect(&self) -> PortClient {
        PortClient::connect(&self.bound.listen, Duration::from_secs(5)).unwrap()
    }
}

impl Drop for RunningSwitch {
    fn drop(&mut self) {
        self.stop_handle.stop();
        let result = self.thread.take().unwrap().join();
        if !std::thread::panicking() {
            result.expect("the switch does not panic").expect("the switch exits cleanly");
        }
    }
}

/// A port's sending half, and the frames that a background thread has received.
pub struct Port {
    pub sender: PortSender,
    pub frames: Receiver<Vec<u8>>,
    pub closer: PortMonitor,
}

pub fn port(client: PortClient) -> Port {
    let closer = client.monitor();
    let (sender, mut receiver) = client.split();
    let (tx, frames) = channel();
    std::thread::spawn(move || {
        let mut frame = Vec::new();
        let mut is_open = true;
        while is_open && receiver.recv(&mut frame).is_ok() {
            pollux_gateway::offload::to_plain_frames(&frame, |frame| is_open = tx.send(frame).is_ok());
        }
    });
    Port { sender, frames, closer }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.closer.close();
    }
}

#[derive(Default)]
struct Nic {
    inbound: VecDeque<Vec<u8>>,
    outbound: Vec<Vec<u8>>,
}

pub struct RxFrame(Vec<u8>);
pub struct TxSlot<'a>(&'a mut Vec<Vec<u8>>);

impl RxToken for RxFrame {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl TxToken for TxSlot<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let mut frame = vec![0; length];
        let result = write(&mut frame);
        self.0.push(frame);
        result
    }
}

impl Device for Nic {
    type RxToken<'a> = RxFrame;
    type TxToken<'a> = TxSlot<'a>;

    fn receive(&mut self, _: StackInstant) -> Option<(RxFrame, TxSlot<'_>)> {
        Some((RxFrame(self.inbound.pop_front()?), TxSlot(&mut self.outbound)))
    }
    fn transmit(&mut self, _: StackInstant) -> Option<TxSlot<'_>> {
        Some(TxSlot(&mut self.outbound))
    }
    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = 1514;
        capabilities
    }
}

/// A guest: DHCP client, TCP and UDP echo servers on port 7, and whatever a test adds.
pub struct Guest {
    pub mac: [u8; 6],
    pub iface: Interface,
    pub sockets: SocketSet<'static>,
    nic: Nic,
    port: Option<Port>,
    started: Instant,
    /// `None` if the address is static.
    dhcp: Option<SocketHandle>,
    echo_sockets: Vec<SocketHandle>,
    /// Whether the echo server ever had a connection.
    pub had_connection: bool,
    udp_echo: SocketHandle,
    pub address: Option<Ipv4Addr>,
    pub dns: Option<Ipv4Addr>,
}

impl Guest {
    pub fn new(last_octet: u8, port: Port) -> Self {
        let mac = [0x52, 0x54, 0, 0, 0, last_octet];
        let mut nic = Nic::default();
        let mut config = IfaceConfig::new(HardwareAddress::Ethernet(EthernetAddress(mac)));
        config.random_seed = last_octet.into();
        let iface = Interface::new(config, &mut nic, StackInstant::ZERO);
        let mut sockets = SocketSet::new(Vec::new());
        let dhcp = Some(sockets.add(dhcpv4::Socket::new()));
        let echo_sockets = (0..12).map(|_| sockets.add(tcp_socket())).collect();
        let mut echo = udp::Socket::new(udp_buffer(), udp_buffer());
        echo.bind(ECHO_PORT).unwrap();
        let udp_echo = sockets.add(echo);
        let started = Instant::now();
        let address = None;
        let dns = None;
        let port = Some(port);
        Self {
            mac,
            iface,
            sockets,
            nic,
            port,
            started,
            dhcp,
            echo_sockets,
            had_connection: false,
            udp_echo,
            address,
            dns,
        }
    }

    /// Creates a guest and waits for its DHCP lease.
    pub fn with_lease(last_octet: u8, port: Port) -> Self {
        let mut guest = Self::new(last_octet, port);
        assert!(guest.run_until(Duration::from_secs(5), |guest| guest.address.is_some()), "no DHCP lease");
        guest
    }

    /// Configures a static address and disables DHCP.
    pub fn set_static_address(&mut self, address: Ipv4Addr, router: Ipv4Addr) {
        self.sockets.remove(self.dhcp.take().unwrap());
        self.address = Some(address);
        self.iface.update_ip_addrs(|addresses| {
            addresses.push(IpCidr::new(address.into(), 24)).unwrap();
        });
        self.iface.routes_mut().add_default_ipv4_route(router).unwrap();
    }

    pub fn now(&self) -> StackInstant {
        StackInstant::from_micros(self.started.elapsed().as_micros() as i64)
    }

    /// Simulates a stopped workload process. The returned port may stay open.
    pub fn detach(&mut self) -> Option<Port> {
        self.port.take()
    }

    /// Returns the MAC registration of the primary in `generation` (the failover number).
    pub fn registration(&self, generation: u64) -> MacRegistration {
        MacRegistration {
            has_booted: false,
            generation,
            instance: generation.to_le_bytes(),
            mac: self.mac,
            workload: b"vm".to_vec(),
        }
    }

    /// Resumes the guest on another port and announces it, as after a failover.
    pub fn attach(&mut self, mut port: Port) {
        port.sender.register_mac(&self.registration(2));
        let address = self.address.unwrap();
        port.sender.send(&gratuitous_arp(self.mac, address)).unwrap();
        port.sender.flush().unwrap();
        self.port = Some(port);
    }

    /// Resumes the guest on `port` without an announcement.
    pub fn resume(&mut self, port: Port) {
        while port.frames.try_recv().is_ok() {}
        self.port = Some(port);
    }

    /// Runs the guest until `done` holds or `limit` elapses. Returns whether `done` held.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            let now = self.now();
            self.iface.poll(now, &mut self.nic, &mut self.sockets);
            self.run_services();
            self.iface.poll(now, &mut self.nic, &mut self.sockets);
            self.flush_frames();
            if done(self) {
                self.iface.poll(now, &mut self.nic, &mut self.sockets);
                self.flush_frames();
                return true;
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return false;
            }
            let delay = self.iface.poll_delay(now, &self.sockets);
            let delay = delay.map_or(remaining, |delay| Duration::from_micros(delay.total_micros()));
            self.receive_frames(delay.min(remaining).min(Duration::from_millis(10)));
        }
    }

    /// Processes the frames from [`Self::receive_frames`] with no TCP listener, then listens again.
    pub fn refuse_pending_connections(&mut self) {
        for echo in self.echo_sockets.iter() {
            self.sockets.get_mut::<tcp::Socket>(*echo).abort();
        }
        self.iface.poll(self.now(), &mut self.nic, &mut self.sockets);
        self.run_services();
        self.flush_frames();
    }

    /// Waits up to `time` for frames, and queues them unprocessed.
    pub fn receive_frames(&mut self, time: Duration) {
        let Some(port) = &self.port else { return std::thread::sleep(time) };
        if let Ok(frame) = port.frames.recv_timeout(time) {
            self.nic.inbound.push_back(frame);
            self.nic.inbound.extend(port.frames.try_iter());
        }
    }

    fn flush_frames(&mut self) {
        let frames = std::mem::take(&mut self.nic.outbound);
        if let Some(port) = &mut self.port {
            for frame in &frames {
                let _ = port.sender.send(frame);
            }
            let _ = port.sender.flush();
        }
    }

    fn run_services(&mut self) {
        let event = self.dhcp.and_then(|dhcp| self.sockets.get_mut::<dhcpv4::Socket>(dhcp).poll());
        if let Some(dhcpv4::Event::Configured(lease)) = event {
            self.address = Some(lease.address.address());
            self.dns = lease.dns_servers.first().copied();
            let router = lease.router.unwrap();
            self.iface.update_ip_addrs(|addresses| {
                addresses.clear();
                addresses.push(IpCidr::Ipv4(lease.address)).unwrap();
            });
            self.iface.routes_mut().add_default_ipv4_route(router).unwrap();
        }
        for &handle in &self.echo_sockets {
            self.had_connection |= self.sockets.get::<tcp::Socket>(handle).state() == tcp::State::Established;
            echo(self.sockets.get_mut::<tcp::Socket>(handle));
        }
        let socket = self.sockets.get_mut::<udp::Socket>(self.udp_echo);
        while let Ok((payload, from)) = socket.recv().map(|(payload, from)| (payload.to_vec(), from)) {
            let _ = socket.send_slice(&payload, from.endpoint);
        }
    }

    /// Opens a connection from the guest.
    pub fn connect(&mut self, to: (Ipv4Addr, u16), from: u16) -> SocketHandle {
        let handle = self.sockets.add(tcp_socket());
        let socket = self.sockets.get_mut::<tcp::Socket>(handle);
        socket.connect(self.iface.context(), to, from).unwrap();
        handle
    }

    pub fn tcp(&mut self, handle: SocketHandle) -> &mut tcp::Socket<'static> {
        self.sockets.get_mut(handle)
    }

    pub fn udp(&mut self, handle: SocketHandle) -> &mut udp::Socket<'static> {
        self.sockets.get_mut(handle)
    }

    pub fn add_udp(&mut self, port: u16) -> SocketHandle {
        let mut socket = udp::Socket::new(udp_buffer(), udp_buffer());
        socket.bind(port).unwrap();
        self.sockets.add(socket)
    }

    pub fn add_icmp(&mut self, ident: u16) -> SocketHandle {
        let buffer = || icmp::PacketBuffer::new(vec![icmp::PacketMetadata::EMPTY; 8], vec![0; 4096]);
        let mut socket = icmp::Socket::new(buffer(), buffer());
        socket.bind(icmp::Endpoint::Ident(ident)).unwrap();
        self.sockets.add(socket)
    }
}

fn tcp_socket() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; 65_536]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    socket.set_ack_delay(None);
    socket.set_nagle_enabled(false);
    socket
}

fn udp_buffer() -> udp::PacketBuffer<'static> {
    udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 16], vec![0; 16_384])
}

/// Echoes available data, and closes the connection after the peer does.
fn echo(socket: &mut tcp::Socket<'static>) {
    if !socket.is_open() || socket.state() == tcp::State::TimeWait {
        socket.abort();
        socket.listen(ECHO_PORT).unwrap();
    }
    while socket.can_recv() && socket.can_send() {
        let free_space = socket.send_capacity() - socket.send_queue();
        let mut bytes = vec![0; free_space.min(8192)];
        let n = socket.recv_slice(&mut bytes).unwrap();
        assert_eq!(socket.send_slice(&bytes[..n]).unwrap(), n);
    }
    if socket.state() == tcp::State::CloseWait && !socket.can_recv() {
        socket.close();
    }
}

/// Builds a gratuitous ARP request.
pub fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    let ip = address.octets();
    let header = [0, 1, 8, 0, 6, 4, 0, 1];
    [&[0xff; 6][..], &mac, &[8, 6], &header, &mac, &ip, &[0; 6], &ip].concat()
}
