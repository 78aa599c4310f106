//! Fuzzes the virtual switch's packet path with hostile guests: the port protocol, frame forwarding, and the gateway's
//! DHCP, UDP and TCP. The real switch runs on real sockets with two ports, and the input decides what they send. Most
//! frames have valid lengths and checksums.
//!
//! Invariants: no panic; every emitted frame is complete and within the size limits. No traffic leaves the host: frames
//! to any external address other than the target's own sockets are filtered out.
#![no_main]
#![allow(dead_code, unreachable_pub, reason = "only part of the included sources is fuzzed")]

#[path = "../../crates/host/gateway/src/cluster.rs"]
mod cluster;
#[path = "../../crates/host/gateway/src/config.rs"]
mod config;
#[path = "../../crates/host/gateway/src/conntrack/mod.rs"]
mod conntrack;
#[path = "../../crates/host/gateway/src/control.rs"]
mod control;
#[path = "../../crates/host/gateway/src/egress.rs"]
mod egress;
#[path = "../../crates/host/gateway/src/fabric.rs"]
mod fabric;
#[path = "../../crates/host/gateway/src/flow_sharing.rs"]
mod flow_sharing;
#[path = "../../crates/host/gateway/src/forwards.rs"]
mod forwards;
#[path = "../../crates/host/gateway/src/gateway/mod.rs"]
mod gateway;
#[path = "../../crates/host/gateway/src/mesh.rs"]
mod mesh;
#[path = "../../crates/host/gateway/src/offload.rs"]
mod offload;
#[path = "../../crates/host/gateway/src/owners.rs"]
mod owners;
#[path = "../../crates/host/gateway/src/poller.rs"]
mod poller;
#[path = "../../crates/host/gateway/src/port.rs"]
mod port;
#[path = "../../crates/host/gateway/src/stats.rs"]
mod stats;
#[path = "../../crates/host/gateway/src/stream.rs"]
mod stream;
#[path = "../../crates/host/gateway/src/switch.rs"]
mod switch;
#[path = "../../crates/host/gateway/src/wire.rs"]
mod wire;

use config::Config;
use libfuzzer_sys::fuzz_target;
use pollux_fuzz::{Choices, packet};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use switch::Switch;

/// The maximum number of actions per input.
const MAX_ACTIONS: usize = 120;
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const GATEWAY_MAC: [u8; 6] = [0x52, 0x55, 10, 0, 2, 2];
/// The guest port to which the gateway forwards.
const GUEST_PORT: u16 = 80;

/// The host sockets to which guests may connect.
struct HostSockets {
    listener: TcpListener,
    sink: UdpSocket,
}

impl HostSockets {
    fn ports(&self) -> [u16; 2] {
        let port = |address: std::io::Result<SocketAddr>| address.expect("get the socket's address").port();
        [port(self.listener.local_addr()), port(self.sink.local_addr())]
    }
}

fn host_sockets() -> &'static HostSockets {
    static SOCKETS: OnceLock<HostSockets> = OnceLock::new();
    SOCKETS.get_or_init(|| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a TCP port");
        let sink = UdpSocket::bind("127.0.0.1:0").expect("bind a UDP port");
        listener.set_nonblocking(true).expect("make the listener non-blocking");
        sink.set_nonblocking(true).expect("make the socket non-blocking");
        HostSockets { listener, sink }
    })
}

/// Avoids TIME-WAIT, because thousands of connections are made per second.
fn abort_on_close(stream: TcpStream) -> TcpStream {
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).expect("set SO_LINGER");
    stream.set_nonblocking(true).expect("make the stream non-blocking");
    stream
}

/// The guest's end of a port.
struct Guest {
    stream: UnixStream,
    received: Vec<u8>,
    is_stream_corrupt: bool,
}

struct Scenario<'a> {
    choices: Choices<'a>,
    switch: Switch,
    now: Instant,
    guests: Vec<Guest>,
    clients: Vec<TcpStream>,
    /// The TCP connections that the guests have seen, with their sequence numbers.
    connections: Vec<packet::TcpState>,
    /// A read buffer, allocated once.
    buffer: Vec<u8>,
}

impl<'a> Scenario<'a> {
    fn new(mut choices: Choices<'a>) -> Self {
        let selector = choices.u8();
        let path = std::env::temp_dir().join(format!("pollux-fuzz-{}", std::process::id()));
        let mut config = Config::new(path.clone());
        let [_, sink] = host_sockets().ports();
        config.dns_upstream = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, sink)));
        config.nat = selector & 1 == 0;
        config.host_loopback = true;
        config.forwards = vec![config::Forward::loopback(config::Proto::Tcp, GUEST_PORT)];
        config.max_tcp_flows = 4;
        config.max_udp_flows = 4;
        config.tcp_buffer_bytes = 4096;
        config.cluster_address = (selector & 4 != 0).then_some(Ipv4Addr::new(10, 0, 2, 254));
        config.port_queue_bytes = if selector & 2 == 0 { 1 << 20 } else { 3000 };
        let forwards = vec![config::Forward { guest: config.dhcp_first, ..config.forwards[0] }];
        let switch = Switch::bind(config).expect("start the switch");
        // Only a cluster's gateway uses the directory.
        let members = [("v".to_owned(), Ipv4Addr::new(10, 0, 2, 15)), (String::new(), Ipv4Addr::new(10, 0, 2, 16))];
        let names = gateway::dns::Names { common: members.clone().into(), ..Default::default() };
        let members = members.into();
        switch.control().update(control::Directory { members, names, forwards, ..Default::default() });
        let connect = |index| {
            let mut stream = UnixStream::connect(&path).expect("connect to the switch");
            stream.set_nonblocking(true).expect("make the stream non-blocking");
            if index == 1 && selector & 0x80 != 0 {
                stream.write_all(&wire::owner_preamble("v")).unwrap();
            }
            stream.write_all(&wire::HELLO).unwrap();
            Guest { stream, received: Vec::new(), is_stream_corrupt: false }
        };
        let guests = (0..2).map(connect).collect();
        Self {
            choices,
            switch,
            now: Instant::now(),
            guests,
            clients: Vec::new(),
            connections: Vec::new(),
            buffer: vec![0; 65_536],
        }
    }

    fn run(&mut self) {
        self.step();
        for _ in 0..MAX_ACTIONS {
            if self.choices.is_empty() {
                break;
            }
            let action = self.choices.u8();
            let guest_index = usize::from(action >> 7);
            match action & 15 {
                0..10 if action & 0x30 == 0x30 => self.send_fragments(guest_index),
                0..10 => self.send_frame(guest_index),
                10 => self.send_bytes(guest_index),
                11 => self.connect_client(),
                12 => self.client_action(),
                13 => self.now += Duration::from_millis(u64::from(self.choices.u16())),
                14 => self.reply_from_sink(),
                _ => self.register_mac(guest_index),
            }
            if action & 0x40 == 0 {
                self.step();
            }
        }
        self.step();
        self.step();
    }

    fn step(&mut self) {
        self.now += Duration::from_millis(1);
        for guest in &mut self.guests {
            // The switch closes a port that sends no heartbeats.
            if !guest.is_stream_corrupt && guest.stream.write(&wire::HEARTBEAT).is_ok_and(|n| n < wire::HEARTBEAT.len())
            {
                guest.is_stream_corrupt = true;
            }
        }
        let mut events = Vec::new();
        self.switch.wait(Some(Duration::ZERO), &mut events).expect("poll the switch");
        assert!(self.switch.run_iteration(&events, self.now));
        for index in 0..self.guests.len() {
            self.receive(index);
        }
        while let Ok((client, _)) = host_sockets().listener.accept() {
            self.clients.push(abort_on_close(client));
        }
    }

    /// Reads all pending frames of a port, and checks them.
    fn receive(&mut self, index: usize) {
        let guest = &mut self.guests[index];
        while let Ok(n @ 1..) = guest.stream.read(&mut self.buffer) {
            guest.received.extend_from_slice(&self.buffer[..n]);
        }
        let mut at = 0;
        if guest.received.len() >= 8 && guest.received.starts_with(&wire::HELLO) {
            at = 8;
        }
        while let Some(prefix) = guest.received[at..].first_chunk::<4>() {
            let len = u32::from_le_bytes(*prefix) as usize;
            if len == 0 {
                at += 4; // A heartbeat.
                continue;
            }
            assert!((14..=wire::MAX_FRAME_BYTES).contains(&len), "a frame of {len} bytes");
            let Some(frame) = guest.received.get(at + 4..at + 4 + len) else { break };
            if frame[6..12] == GATEWAY_MAC {
                offload::to_plain_frames(frame, |plain| {
                    assert!(plain.len() <= 1514, "the gateway sends a segment of {} bytes", plain.len());
                });
                packet::track_tcp(frame, &mut self.connections);
            }
            at += 4 + len;
        }
        guest.received.drain(..at);
    }

    /// Builds a frame from the input. Returns `None` if it must not be sent.
    fn frame(&mut self, guest_index: usize) -> Option<Vec<u8>> {
        let topology = packet::Topology {
            gateway: (GATEWAY_MAC, GATEWAY),
            host_ports: host_sockets().ports(),
            guest_port: GUEST_PORT,
        };
        let frame = packet::frame(&mut self.choices, guest_index as u8, &topology, &self.connections);
        let is_frame = (14..=wire::MAX_FRAME_BYTES).contains(&frame.len());
        (is_frame && packet::stays_on_host(&frame, &topology) && !self.guests[guest_index].is_stream_corrupt)
            .then_some(frame)
    }

    fn send_frame(&mut self, guest_index: usize) {
        let Some(frame) = self.frame(guest_index) else { return };
        let router = Some(GATEWAY);
        let dns = vec![GATEWAY];
        let lease = gateway::static_lease::StaticLease { address: GATEWAY, prefix: 24, router, dns, in_cluster: true };
        lease.intercept(&frame, |response| assert!(response.len() <= 1514));
        let mut bytes = Vec::new();
        wire::push_frame(&mut bytes, &frame);
        self.write(guest_index, &bytes);
    }

    /// Sends an IP packet in fragments, some of them missing, duplicated or overlapping. The destination is
    /// in the first fragment, and was checked with the whole frame.
    fn send_fragments(&mut self, guest_index: usize) {
        let Some(mut frame) = self.frame(guest_index) else { return };
        let selector = self.choices.u8();
        let header = 14 + 4 * usize::from(frame.get(14).map_or(0, |first| first & 15));
        if frame.get(12..14) != Some(&[8, 0]) || header < 34 || frame.len() <= header + 8 {
            return;
        }
        let mut fragment_len = 8 * (1 + usize::from(selector & 31));
        if selector & 0x20 != 0 {
            // Extend the packet, up to and beyond the maximum size of IPv4.
            frame.resize(header + usize::from(self.choices.u16()).max(9), selector);
            packet::repair_checksums(&mut frame);
            fragment_len = 1480;
        }
        let (header, body) = frame.split_at(header);
        let mut fragments: Vec<_> =
            body.chunks(fragment_len).enumerate().map(|(n, bytes)| (n * fragment_len, bytes)).collect();
        if selector & 0x40 != 0 {
            fragments.reverse();
        }
        let mut bytes = Vec::new();
        for (offset, fragment) in fragments {
            let more_fragments = offset + fragment.len() < body.len();
            let (offsets, count) = match self.choices.u8() {
                0..0xc0 => ([offset; 2], 1),
                0xc0..0xd8 => ([offset; 2], 0),
                0xd8..0xf0 => ([offset; 2], 2),
                _ => ([offset, offset + 8], 2),
            };
            for &offset in &offsets[..count] {
                wire::push_frame(&mut bytes, &fragment_frame(header, selector >> 6, offset, more_fragments, fragment));
            }
        }
        self.write(guest_index, &bytes);
    }

    /// Registers a MAC address, which may move the address to this port.
    fn register_mac(&mut self, guest_index: usize) {
        let selector = self.choices.u8();
        if self.guests[guest_index].is_stream_corrupt {
            return;
        }
        let mac = [0x52, 0x54, 0, 0, 0, 1 + (selector >> 7)];
        let workload = vec![b'v'; usize::from(selector >> 6 & 1)];
        let registration = wire::MacRegistration {
            has_booted: false,
            generation: u64::from(selector & 15),
            instance: [guest_index as u8; 8],
            mac,
            workload,
        };
        let mut bytes = Vec::new();
        registration.encode(&mut bytes);
        self.write(guest_index, &bytes);
    }

    fn write(&mut self, guest_index: usize, bytes: &[u8]) {
        // A closed or full port drops the data.
        if self.guests[guest_index].stream.write(bytes).is_ok_and(|n| n < bytes.len()) {
            self.guests[guest_index].is_stream_corrupt = true;
        }
    }

    /// Sends bytes that are not a frame. The guest sends no valid frames afterwards.
    fn send_bytes(&mut self, guest_index: usize) {
        let bytes = self.choices.bytes();
        // The bytes must not form a frame that bypasses the filter: a length of 1 closes the connection.
        let mut bad_length_prefixed = vec![1, 0, 0, 0];
        bad_length_prefixed.extend_from_slice(bytes);
        let bytes = if self.choices.one_in(2) { &bad_length_prefixed[..] } else { &bytes[..bytes.len().min(3)] };
        self.guests[guest_index].is_stream_corrupt = true;
        self.write(guest_index, bytes);
    }

    /// Connects a client to the forwarded port.
    fn connect_client(&mut self) {
        if self.clients.len() < 4
            && let Ok(client) = TcpStream::connect(self.switch.bound().forwards[0])
        {
            self.clients.push(abort_on_close(client));
        }
    }

    fn client_action(&mut self) {
        let selector = self.choices.u8();
        let count = self.clients.len();
        if count == 0 {
            return;
        }
        let at = usize::from(selector) % count;
        match selector >> 6 {
            0 => _ = self.clients[at].write(&[selector; 3000]),
            1 => _ = self.clients[at].read(&mut [0; 4096]),
            2 => _ = self.clients[at].shutdown(std::net::Shutdown::Write),
            _ => drop(self.clients.swap_remove(at)),
        }
    }

    /// Replies to a datagram that the sink has received.
    fn reply_from_sink(&mut self) {
        if let Ok((n, from)) = host_sockets().sink.recv_from(&mut self.buffer) {
            // Occasionally the reply needs fragmentation.
            let requested = usize::from(self.choices.u16());
            let len = n.max(if requested >= 0xf000 { requested.min(65_507) } else { requested % 2048 });
            // The sender may have been closed.
            let _ = host_sockets().sink.send_to(&self.buffer[..len], from);
        }
    }
}

/// Builds a frame with one fragment of the packet whose headers are `header`.
fn fragment_frame(header: &[u8], ident: u8, offset: usize, more_fragments: bool, chunk: &[u8]) -> Vec<u8> {
    let mut frame = [header, chunk].concat();
    let total = (frame.len() - 14) as u16;
    let word = (offset / 8) as u16 & 0x1fff | u16::from(more_fragments) << 13;
    frame[16..18].copy_from_slice(&total.to_be_bytes());
    frame[18..20].copy_from_slice(&[0, ident]);
    frame[20..22].copy_from_slice(&word.to_be_bytes());
    frame[24..26].fill(0);
    let words = frame[14..header.len()].chunks(2);
    let sum: u32 = words.map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !((folded & 0xffff) + (folded >> 16)) as u16;
    frame[24..26].copy_from_slice(&checksum.to_be_bytes());
    frame
}

fuzz_target!(|bytes: &[u8]| {
    let mut filter = egress::FrameFilter::new(Default::default(), Vec::new());
    filter.restrict_source([10, 0, 2, 15].into());
    filter.handle_inbound(bytes);
    let _ = filter.allows(bytes);
    let _ = gateway::packet::parse_flow(bytes);
    if let Some((sender, message)) = conntrack::Message::parse(bytes) {
        assert_eq!(conntrack::Message::parse(&message.encode(sender, GATEWAY)), Some((sender, message)));
    }
    let mut scenario = Scenario::new(Choices(bytes));
    scenario.run();
    if std::env::var_os("POLLUX_FUZZ_STATS").is_some() {
        eprintln!("{:?}", scenario.switch.stats().snapshot().gateway);
    }
    drop(scenario);
    // Drain the sockets, so that the next input starts clean.
    while host_sockets().sink.recv_from(&mut [0; 16]).is_ok() {}
    while let Ok((client, _)) = host_sockets().listener.accept() {
        drop(abort_on_close(client));
    }
});
