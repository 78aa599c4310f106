//! Seeded fuzz tests of the gateway with a malicious guest.
//!
//! `malformed_frame` produces corrupt frames. `forged_segment` produces segments with valid checksums that target open
//! connections. No traffic leaves the machine: the first test disables NAT and the second uses only loopback.

#[path = "../../../../../tests/prng.rs"]
mod xorshift;

use super::*;
use crate::poller::Token;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    DhcpMessageType, DhcpPacket, DhcpRepr, EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, IpAddress,
    Ipv4Packet, Ipv4Repr, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber,
};
use std::collections::VecDeque;
use std::net::TcpListener;
use xorshift::Xorshift;

pub(super) const GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
const GUEST_MAC: MacAddr = [0x52, 0x54, 0, 0, 0, 1];
const GUEST_PORT: u16 = 80;

/// A deterministic random number generator.
struct Rng(Xorshift);

impl Rng {
    fn below(&mut self, n: usize) -> usize {
        (self.0.next() >> 33) as usize % n.max(1)
    }
    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
    fn bytes(&mut self, n: usize) -> Vec<u8> {
        (0..n).map(|_| self.0.next() as u8).collect()
    }
}

fn gateway(nat: bool) -> (Gateway, Poller, Instant) {
    let mut config = Config::new("unused".into());
    config.nat = nat;
    config.dns_upstream = None;
    config.dns = None;
    config.max_tcp_flows = 32;
    config.tcp_buffer_bytes = 4096;
    let now = Instant::now();
    (Gateway::seeded(config, Stats::default(), 1, now), Poller::new().unwrap(), now)
}

/// Builds a well-formed TCP frame from the guest.
pub(super) fn tcp_frame<'a>(
    to: (Ipv4Addr, u16),
    from: u16,
    control: TcpControl,
    change: impl FnOnce(&mut TcpRepr<'a>),
) -> Vec<u8> {
    let mut tcp = TcpRepr {
        src_port: from,
        dst_port: to.1,
        control,
        seq_number: TcpSeqNumber(1),
        ack_number: None,
        window_len: 4096,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload: &[],
    };
    change(&mut tcp);
    let ip = Ipv4Repr {
        src_addr: GUEST,
        dst_addr: to.0,
        next_header: IpProtocol::Tcp,
        payload_len: tcp.buffer_len(),
        hop_limit: 64,
    };
    let mut bytes = vec![0; 34 + tcp.buffer_len()];
    let mut frame = EthernetFrame::new_unchecked(&mut bytes[..]);
    let dst_addr = EthernetAddress(mac_of(Ipv4Addr::new(10, 0, 2, 2)));
    let src_addr = EthernetAddress(GUEST_MAC);
    EthernetRepr { dst_addr, src_addr, ethertype: EthernetProtocol::Ipv4 }.emit(&mut frame);
    let mut packet = Ipv4Packet::new_unchecked(frame.payload_mut());
    let checksums = ChecksumCapabilities::default();
    ip.emit(&mut packet, &checksums);
    let source = IpAddress::Ipv4(ip.src_addr);
    let destination = IpAddress::Ipv4(ip.dst_addr);
    tcp.emit(&mut TcpPacket::new_unchecked(packet.payload_mut()), &source, &destination, &checksums);
    bytes
}

fn dhcp_frame(rng: &mut Rng) -> Vec<u8> {
    let kinds = [DhcpMessageType::Discover, DhcpMessageType::Request, DhcpMessageType::Decline];
    let address = |rng: &mut Rng| Ipv4Addr::new(10, 0, 2, rng.0.next() as u8);
    let mac = [2, 0, 0, 0, rng.below(8) as u8, rng.0.next() as u8];
    let repr = DhcpRepr {
        message_type: kinds[rng.below(3)],
        transaction_id: rng.0.next() as u32,
        secs: 0,
        client_hardware_address: EthernetAddress(mac),
        client_ip: if rng.one_in(2) { Ipv4Addr::UNSPECIFIED } else { address(rng) },
        your_ip: Ipv4Addr::UNSPECIFIED,
        server_ip: Ipv4Addr::UNSPECIFIED,
        router: None,
        subnet_mask: None,
        relay_agent_ip: Ipv4Addr::UNSPECIFIED,
        broadcast: rng.one_in(2),
        requested_ip: Some(address(rng)),
        client_identifier: None,
        server_identifier: None,
        parameter_request_list: Some(&[1, 3, 6]),
        dns_servers: None,
        max_size: None,
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: &[],
    };
    let mut payload = vec![0; repr.buffer_len()];
    repr.emit(&mut DhcpPacket::new_unchecked(&mut payload[..])).unwrap();
    let mut queues = stack::Queues::default();
    let from = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, dhcp::CLIENT_PORT);
    let to = SocketAddrV4::new(Ipv4Addr::BROADCAST, dhcp::SERVER_PORT);
    packet::emit_udp(&mut queues, ([0xff; 6], mac), from, to, &payload);
    queues.next_outbound().unwrap()
}

/// Returns random bytes or a corrupted frame.
fn malformed_frame(rng: &mut Rng) -> Vec<u8> {
    let gateway = Ipv4Addr::new(10, 0, 2, 2);
    let gateway_mac = mac_of(gateway);
    let mut frame = match rng.below(7) {
        0 => {
            let length = rng.below(200);
            return rng.bytes(length);
        }
        1 => {
            let ethertype = [[8, 0], [8, 6], [0x80, 0x35], [0x86, 0xdd]][rng.below(4)];
            let length = rng.below(1600);
            let payload = rng.bytes(length);
            [&gateway_mac[..], &GUEST_MAC, &ethertype, &payload].concat()
        }
        2 => dhcp_frame(rng),
        3 => packet::arp_reply((GUEST_MAC, GUEST), (gateway_mac, gateway)),
        4 => tcp_frame((gateway, 80), rng.0.next() as u16, TcpControl::Syn, |_| {}),
        5 => {
            // Use few identification values, so that fragments of different datagrams collide.
            let mut queues = stack::Queues::default();
            let from = SocketAddrV4::new(GUEST, 9);
            let to = SocketAddrV4::new(gateway, 9);
            let length = 1473 + rng.below(4000);
            let ident = rng.below(64) as u16;
            packet::emit_udp_fragmented(&mut queues, (gateway_mac, GUEST_MAC), from, to, &vec![7; length], ident);
            let mut fragments: Vec<_> = std::iter::from_fn(|| queues.next_outbound()).collect();
            fragments.swap_remove(rng.below(fragments.len()))
        }
        _ => {
            let mut queues = stack::Queues::default();
            let from = SocketAddrV4::new(GUEST, rng.0.next() as u16);
            let to = SocketAddrV4::new(gateway, 9);
            packet::emit_udp(&mut queues, (gateway_mac, GUEST_MAC), from, to, &rng.bytes(40));
            queues.next_outbound().unwrap()
        }
    };
    for _ in 0..rng.below(4) {
        let index = rng.below(frame.len());
        frame[index] = rng.0.next() as u8;
    }
    if rng.one_in(4) {
        let length = rng.below(frame.len() + 1);
        frame.truncate(length);
    }
    frame
}

#[test]
fn gateway_survives_malformed_frames() {
    let (mut gateway, poller, mut now) = gateway(false);
    let mut rng = Rng(Xorshift(0x9e37_79b9_7f4a_7c15));
    let lease =
        static_lease::StaticLease { address: GUEST, prefix: 24, router: None, dns: Vec::new(), in_cluster: true };
    for round in 0..100_000u32 {
        let frame = malformed_frame(&mut rng);
        gateway.handle_frame(&poller, PortId(1), &frame, now);
        lease.intercept(&frame, |response| assert!(response.len() <= stack::FRAME_BYTES));
        dns::respond(frame.get(2..).unwrap_or_default(), (&dns::Names::default(), GUEST), false);
        let translation = translation::Translation::new(&mut lease.clone(), &lease, [2; 6]);
        let _ = (translation.outbound(&mut frame.clone(), drop), translation.inbound(&mut frame.clone(), drop));
        if round % 16 == 0 {
            now += Duration::from_millis(rng.below(100) as u64);
            gateway.poll(now);
            gateway.next_timeout(now);
            while let Some(frame) = gateway.next_frame() {
                crate::offload::to_plain_frames(&frame, |frame| {
                    assert!(frame.len() <= stack::FRAME_BYTES, "round {round}")
                });
                gateway.recycle(frame);
            }
            assert!(gateway.neighbors.len() <= MAX_NEIGHBORS);
        }
    }
    assert!(gateway.stats.snapshot().gateway.refused > 10_000);
}

/// The gateway's port, next sequence number and acknowledgement number, as the guest saw them.
type ObservedFlow = (u16, i32, Option<i32>);

/// Records the last segment from each of the gateway's ports.
fn observe(frame: &[u8], observed_flows: &mut Vec<ObservedFlow>) {
    let Ok(frame) = EthernetFrame::new_checked(frame) else { return };
    let Ok(packet) = Ipv4Packet::new_checked(frame.payload()) else { return };
    let Ok(segment) = TcpPacket::new_checked(packet.payload()) else { return };
    let next = segment.seq_number().0.wrapping_add(segment.segment_len() as i32);
    let ack = segment.ack().then(|| segment.ack_number().0);
    observed_flows.retain(|(port, ..)| *port != segment.src_port());
    observed_flows.push((segment.src_port(), next, ack));
    if observed_flows.len() > 16 {
        observed_flows.remove(0);
    }
}

/// Returns a plausible segment for an observed connection.
fn forged_segment(rng: &mut Rng, observed_flows: &[ObservedFlow], server: u16) -> Vec<u8> {
    let gateway = Ipv4Addr::new(10, 0, 2, 2);
    let controls = [TcpControl::None, TcpControl::Psh, TcpControl::Fin, TcpControl::Syn, TcpControl::Rst];
    let length = if rng.one_in(2) { 0 } else { rng.below(1400) };
    let payload = rng.bytes(length);
    let jitter = |rng: &mut Rng| if rng.one_in(4) { rng.below(9000) as i32 - 4500 } else { 0 };
    let known = observed_flows.get(rng.below(observed_flows.len())).copied();
    let known = if known.is_some() && rng.one_in(8) { None } else { known };
    let Some((port, next, ack)) = known else {
        let from = 1000 + rng.below(40) as u16;
        let control = if rng.one_in(2) { TcpControl::Syn } else { controls[rng.below(5)] };
        return tcp_frame((gateway, server), from, control, |tcp| tcp.window_len = rng.0.next() as u16);
    };
    // Keep resets and bad SYNs rare, so that connections live long enough to be attacked.
    let control = if ack.is_none() && !rng.one_in(8) {
        TcpControl::Syn
    } else {
        controls[if rng.one_in(40) { rng.below(5) } else { rng.below(2) }]
    };
    let from = if port == server { 1000 + rng.below(40) as u16 } else { GUEST_PORT };
    tcp_frame((gateway, port), from, control, |tcp| {
        tcp.seq_number = TcpSeqNumber(ack.unwrap_or(77).wrapping_add(jitter(rng)));
        tcp.ack_number = (!rng.one_in(8)).then(|| TcpSeqNumber(next.wrapping_add(jitter(rng))));
        tcp.window_len = if rng.one_in(4) { 0 } else { rng.0.next() as u16 };
        if control == TcpControl::Syn {
            tcp.window_scale = Some(rng.below(15) as u8);
            tcp.max_seg_size = (!rng.one_in(4)).then(|| rng.below(3000) as u16 + 1);
        } else {
            tcp.payload = &payload;
        }
    })
}

#[test]
fn gateway_survives_forged_tcp_segments() {
    let (mut gateway, poller, mut now) = gateway(true);
    let mut rng = Rng(Xorshift(0xd1b5_4a32_d192_ed03));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let mut clients = VecDeque::new();
    let mut observed_flows = Vec::new();
    let mut events = Vec::new();
    for round in 0..30_000u32 {
        if round % 100 == 0 {
            // Add a forward client with pending data. The gateway connects to the guest for it.
            let client = TcpStream::connect(address).unwrap();
            client.set_nonblocking(true).unwrap();
            let _ = io::Write::write(&mut &client, &[7; 20_000]);
            clients.push_back(client);
            if clients.len() > 20 {
                clients.pop_front();
            }
            let accepted = listener.accept().unwrap().0;
            gateway.accept_client(&poller, accepted, (SocketAddrV4::new(GUEST, GUEST_PORT), None), now);
        }
        gateway.handle_frame(&poller, PortId(1), &forged_segment(&mut rng, &observed_flows, address.port()), now);
        if round % 4 != 0 {
            continue;
        }
        now += Duration::from_millis(rng.below(30) as u64);
        poller.wait(Some(Duration::ZERO), &mut events).unwrap();
        for &event in &events {
            if let Token::TcpFlow(id) = event.token {
                gateway.handle_tcp_event(id, event, now);
            }
        }
        gateway.poll(now);
        gateway.next_timeout(now);
        while let Some(frame) = gateway.next_frame() {
            crate::offload::to_plain_frames(&frame, |frame| {
                assert!(frame.len() <= stack::FRAME_BYTES, "round {round}")
            });
            observe(&frame, &mut observed_flows);
            gateway.recycle(frame);
        }
        // The guest's outbound connections also arrive at this listener.
        while let Ok((server, _)) = listener.accept() {
            server.set_nonblocking(true).unwrap();
            let _ = io::Write::write(&mut &server, &[9; 2000]);
            clients.push_back(server);
        }
        clients.truncate(40);
    }
    let counters = gateway.stats.snapshot().gateway;
    assert!(counters.tcp_opened > 50 && counters.tcp_failed > 50, "too few connections were exercised: {counters:?}");
}
