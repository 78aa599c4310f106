//! The gateway with its default limits and thousands of clients. Host sockets are in memory, so the tests need no
//! descriptors.

use super::fuzz_tests::{GUEST, tcp_frame};
use super::handshakes::MAX_HANDSHAKES;
use super::host_socket::HostSocket;
use super::*;
use crate::poller::Token;
use smoltcp::wire::{TcpControl, TcpPacket, TcpSeqNumber};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const CLIENT: ClientAddress =
    ClientAddress { actual: std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), shown: Ipv4Addr::new(10, 0, 2, 2) };

/// A client that sends nothing, and adds the bytes that it receives to a counter.
#[derive(Debug)]
struct Client(Arc<AtomicUsize>);

impl io::Read for Client {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

impl io::Write for Client {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.fetch_add(bytes.len(), Relaxed);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl HostSocket for Client {
    fn shutdown_write(&self) {}
}

#[test]
fn gateway_holds_50000_connections_without_timers() {
    const CONNECTIONS: usize = 50_000;
    let config = Config::new("unused".into());
    let poller = Poller::new().unwrap();
    let now = Instant::now();
    let address = config.gateway;
    let received = Arc::new(AtomicUsize::new(0));
    let mut gateway = Gateway::new(config, Stats::default(), now);
    gateway.learn_neighbor(GUEST, [0x52, 0x54, 0, 0, 0, 1], now);
    let mut responses = Vec::new();
    for id in 0..CONNECTIONS as u64 {
        let client = Box::new(Client(received.clone()));
        let guest = SocketAddrV4::new(GUEST, 80);
        gateway.tcp.open_forward(client, CLIENT, guest, Preamble::default(), now).unwrap();
        let event =
            Event { token: Token::TcpFlow(id), readable: true, writable: true, read_closed: false, error: false };
        gateway.handle_tcp_event(id, event, now);
        gateway.poll(now);
        let syn = std::iter::from_fn(|| gateway.next_frame()).last().unwrap();
        let syn = TcpPacket::new_checked(&syn[34..]).unwrap();
        let to = (address, syn.src_port());
        let ack = Some(syn.seq_number() + 1);
        gateway.handle_frame(&poller, PortId(1), &tcp_frame(to, 80, TcpControl::Syn, |tcp| tcp.ack_number = ack), now);
        responses.push(tcp_frame(to, 80, TcpControl::Psh, |tcp| {
            tcp.seq_number = TcpSeqNumber(2);
            tcp.ack_number = ack;
            tcp.payload = b"x";
        }));
    }
    for frame in responses.iter() {
        gateway.handle_frame(&poller, PortId(1), frame, now);
    }
    let mut later = now;
    while let Some(timeout) = gateway.next_timeout(later) {
        later += timeout;
        gateway.poll(later);
        while gateway.next_frame().is_some() {}
    }
    assert_eq!((gateway.connections(), received.load(Relaxed)), (CONNECTIONS, CONNECTIONS));
}

/// A gateway whose clients have all connected at once to a guest that has not responded yet.
struct Burst {
    gateway: Gateway,
    now: Instant,
}

impl Burst {
    fn new(clients: usize) -> Self {
        let now = Instant::now();
        let mut gateway = Gateway::new(Config::new("unused".into()), Stats::default(), now);
        gateway.learn_neighbor(GUEST, [0x52, 0x54, 0, 0, 0, 1], now);
        for _ in 0..clients {
            let client = Box::new(Client(Arc::default()));
            gateway.tcp.open_forward(client, CLIENT, SocketAddrV4::new(GUEST, 80), Preamble::default(), now).unwrap();
        }
        Self { gateway, now }
    }

    /// Runs the gateway for `duration`. Returns the sequence numbers of its SYNs by source port.
    fn run(&mut self, duration: Duration, is_present: bool) -> BTreeMap<u16, TcpSeqNumber> {
        let end = self.now + duration;
        let mut syns = BTreeMap::new();
        while let Some(timeout) = self.gateway.next_timeout(self.now).filter(|&timeout| self.now + timeout <= end) {
            self.now += timeout;
            self.gateway.poll(self.now);
            self.gateway.probe_guests(|_, _| is_present, true, self.now);
            while let Some(frame) = self.gateway.next_frame() {
                if let Some(Ok(segment)) = frame.get(34..).map(TcpPacket::new_checked)
                    && segment.syn()
                {
                    syns.insert(segment.src_port(), segment.seq_number());
                }
            }
        }
        self.now = end;
        syns
    }
}

#[test]
fn burst_of_clients_waits_for_a_full_backlog_and_connects_in_turn() {
    const CLIENTS: usize = 1000;
    let poller = Poller::new().unwrap();
    let mut burst = Burst::new(CLIENTS);
    let mut syns = burst.run(Duration::from_secs(140), true);
    assert_eq!((burst.gateway.connections(), syns.len()), (CLIENTS, MAX_HANDSHAKES));
    let mut accepted = 0;
    while !syns.is_empty() {
        assert!(syns.len() <= MAX_HANDSHAKES);
        accepted += syns.len();
        for (port, sequence) in syns {
            let to = (burst.gateway.config.gateway, port);
            let response = tcp_frame(to, 80, TcpControl::Syn, |tcp| tcp.ack_number = Some(sequence + 1));
            burst.gateway.handle_frame(&poller, PortId(1), &response, burst.now);
        }
        syns = burst.run(Duration::ZERO, true);
    }
    assert_eq!((burst.gateway.connections(), accepted), (CLIENTS, CLIENTS));
}

#[test]
fn all_waiting_clients_of_an_absent_guest_are_reset_together() {
    let mut burst = Burst::new(1000);
    burst.run(burst.gateway.config.connect_timeout, false);
    assert_eq!(burst.gateway.connections(), 0);
}
