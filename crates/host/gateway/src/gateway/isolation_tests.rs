//! Neither a guest nor its clients can take the gateway from other guests.

use super::fuzz_tests::{GUEST, tcp_frame};
use super::*;
use crate::poller::Token;
use smoltcp::wire::{TcpControl, TcpPacket, TcpRepr, TcpSeqNumber};
use std::io::Write;
use std::net::Shutdown;

const GUEST_PORT: u16 = 80;
/// The Ethernet and IPv4 headers.
const TCP_OFFSET: usize = 34;

/// A gateway with default settings, and one client whose SYN the guest has not answered yet.
struct Handshake {
    gateway: Gateway,
    poller: Poller,
    now: Instant,
    client: UnixStream,
    gateway_port: u16,
    /// The number of the client's first byte.
    first_sequence: TcpSeqNumber,
}

impl Handshake {
    fn new() -> Self {
        let now = Instant::now();
        let poller = Poller::new().unwrap();
        let mut gateway = Gateway::new(Config::new("unused".into()), Stats::default(), now);
        gateway.learn_neighbor(GUEST, [0x52, 0x54, 0, 0, 0, 1], now);
        let (client, accepted) = UnixStream::pair().unwrap();
        gateway.accept_local(&poller, accepted, (SocketAddrV4::new(GUEST, GUEST_PORT), Vec::new()), now).unwrap();
        gateway.poll(now);
        let frame = gateway.next_frame().unwrap();
        let syn = TcpPacket::new_checked(&frame[TCP_OFFSET..]).unwrap();
        Self { gateway, poller, now, client, gateway_port: syn.src_port(), first_sequence: syn.seq_number() + 1 }
    }

    /// Sends a segment of the guest, with a closed window.
    fn send<'a>(&mut self, control: TcpControl, acknowledged: usize, change: impl FnOnce(&mut TcpRepr<'a>)) {
        let frame = tcp_frame((self.gateway.config.gateway, self.gateway_port), GUEST_PORT, control, |tcp| {
            tcp.seq_number = TcpSeqNumber(i32::from(control != TcpControl::Syn));
            tcp.ack_number = Some(self.first_sequence + acknowledged);
            tcp.window_len = 0;
            change(tcp);
        });
        self.gateway.handle_frame(&self.poller, PortId(1), &frame, self.now);
    }

    /// Returns how many frames the gateway sends.
    fn poll_after(&mut self, delay: Duration) -> usize {
        self.now += delay;
        let event = Event { token: Token::TcpFlow(0), readable: true, writable: true, read_closed: true, error: false };
        self.gateway.handle_tcp_event(0, event, self.now);
        self.gateway.poll(self.now);
        std::iter::from_fn(|| self.gateway.next_frame()).count()
    }
}

#[test]
fn connection_that_would_probe_a_closed_window_forever_is_reset() {
    let mut flow = Handshake::new();
    flow.send(TcpControl::Syn, 0, |_| {});
    flow.client.write_all(b"x").unwrap();
    flow.client.shutdown(Shutdown::Write).unwrap();
    flow.poll_after(Duration::from_millis(1));
    flow.send(TcpControl::None, 0, |_| {});
    flow.send(TcpControl::None, 2, |_| {});
    assert!(flow.poll_after(Duration::from_secs(2)) < 100);
    assert_eq!(flow.gateway.connections(), 0);
}

#[test]
fn client_gets_another_port_if_another_gateway_has_its_tuple() {
    let mut flow = Handshake::new();
    let [first] = flow.gateway.flows_of(GUEST)[..] else { panic!("the gateway has one flow") };
    flow.gateway.handle_conflict(first.key());
    flow.gateway.poll(flow.now);
    let frame = flow.gateway.next_frame().unwrap();
    let syn = TcpPacket::new_checked(&frame[TCP_OFFSET..]).unwrap();
    assert!(syn.syn() && syn.src_port() != flow.gateway_port);
    flow.gateway_port = syn.src_port();
    flow.first_sequence = syn.seq_number() + 1;
    flow.send(TcpControl::Syn, 0, |_| {});
    flow.gateway.poll(flow.now);
    assert_eq!(flow.gateway.stats.snapshot().gateway.tcp_opened, 1);
}

#[test]
fn client_is_reset_if_other_gateways_have_all_its_tuples() {
    let mut flow = Handshake::new();
    for _ in 0..=tcp::MAX_CONFLICTS {
        flow.gateway.handle_conflict(flow.gateway.flows_of(GUEST)[0].key());
    }
    assert_eq!(flow.gateway.connections(), 0);
}

#[test]
fn data_beyond_the_first_window_is_dropped() {
    let mut flow = Handshake::new();
    flow.send(TcpControl::Syn, 0, |tcp| tcp.window_scale = Some(0));
    for index in 0..200 {
        flow.send(TcpControl::None, 0, |tcp| {
            tcp.seq_number += index * 1460;
            tcp.payload = &[7; 1460];
        });
    }
    flow.poll_after(Duration::ZERO);
    assert_eq!(flow.gateway.connections(), 1);
}

#[test]
fn smallest_segments_do_not_count_as_endless() {
    let mut flow = Handshake::new();
    flow.send(TcpControl::Syn, 0, |tcp| {
        tcp.max_seg_size = Some(1);
        tcp.window_len = u16::MAX;
    });
    flow.client.write_all(&[7; 60_000]).unwrap();
    assert!(flow.poll_after(Duration::ZERO) > 0);
    assert_eq!(flow.gateway.connections(), 1);
}

#[test]
fn guest_with_many_udp_ports_evicts_only_its_own() {
    let now = Instant::now();
    let poller = Poller::new().unwrap();
    let config = Config { max_udp_flows: 4, ..Config::new("unused".into()) };
    let mut gateway = Gateway::new(config, Stats::default(), now);
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut host_address_of = |guest: SocketAddrV4| {
        let endpoints = (guest, "192.0.2.1:9".parse().unwrap());
        gateway.udp.send_from_guest(&poller, endpoints, server.local_addr().ok(), b"x", now).unwrap();
        server.recv_from(&mut [0]).unwrap().1
    };
    let quiet = "10.0.2.16:1".parse().unwrap();
    let first = host_address_of(quiet);
    for port in 1..10 {
        host_address_of(SocketAddrV4::new(GUEST, port));
    }
    assert_eq!(host_address_of(quiet), first);
}
