//! The gateway with its default limits and 50,000 connections. Host sockets are in memory, so the test needs no
//! descriptors.

use super::fuzz_tests::{GUEST, tcp_frame};
use super::host_socket::HostSocket;
use super::*;
use crate::poller::Token;
use smoltcp::wire::{TcpControl, TcpPacket, TcpSeqNumber};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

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
        gateway.tcp.open_forward(&mut gateway.stack, client, guest, Preamble::default(), now).unwrap();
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
