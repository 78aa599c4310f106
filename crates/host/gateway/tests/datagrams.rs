//! Fragmented UDP datagrams through the gateway.
//!
//! The tests build frames by hand, to produce fragments that a real stack would not.

use crate::common::{
    ECHO_PORT, GATEWAY, GATEWAY_MAC, GUEST, Guest, Port, RunningSwitch, gratuitous_arp, port, start_switch,
};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpAddress, Ipv4Packet, UdpPacket, UdpRepr};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];
/// The MTU of 1500 bytes minus the IPv4 header.
const MAX_FRAGMENT_BYTES: usize = 1480;
/// Payload lengths from just over one frame up to the maximum.
const LENGTHS: [usize; 4] = [1473, 4000, 60_000, 65_507];

fn pattern(length: usize) -> Vec<u8> {
    (0..length as u32).map(|i| (i ^ (i >> 8)) as u8 ^ 0x5a).collect()
}

/// Builds a UDP datagram from the guest, including its header.
fn datagram(from: u16, to: (Ipv4Addr, u16), payload: &[u8]) -> Vec<u8> {
    let repr = UdpRepr { src_port: from, dst_port: to.1 };
    let mut bytes = vec![0; 8 + payload.len()];
    repr.emit(
        &mut UdpPacket::new_unchecked(&mut bytes[..]),
        &IpAddress::Ipv4(GUEST),
        &IpAddress::Ipv4(to.0),
        payload.len(),
        |buffer| buffer.copy_from_slice(payload),
        &ChecksumCapabilities::default(),
    );
    bytes
}

/// Builds a fragment with the bytes `range` of `datagram`.
fn fragment(to: Ipv4Addr, ident: u16, datagram: &[u8], range: std::ops::Range<usize>) -> Vec<u8> {
    let more_fragments = range.end < datagram.len();
    let mut frame = [&GATEWAY_MAC[..], &MAC, &[8, 0], &[0; 20]].concat();
    frame.extend_from_slice(&datagram[range.clone()]);
    let mut packet = Ipv4Packet::new_unchecked(&mut frame[14..]);
    packet.set_version(4);
    packet.set_header_len(20);
    packet.set_total_len(20 + range.len() as u16);
    packet.set_ident(ident);
    packet.set_more_frags(more_fragments);
    packet.set_frag_offset(range.start as u16);
    packet.set_hop_limit(64);
    packet.set_next_header(smoltcp::wire::IpProtocol::Udp);
    packet.set_src_addr(GUEST);
    packet.set_dst_addr(to);
    packet.fill_checksum();
    frame
}

fn fragments(to: Ipv4Addr, ident: u16, datagram: &[u8]) -> Vec<Vec<u8>> {
    let starts = (0..datagram.len()).step_by(MAX_FRAGMENT_BYTES);
    starts.map(|start| fragment(to, ident, datagram, start..datagram.len().min(start + MAX_FRAGMENT_BYTES))).collect()
}

/// Obtains a DHCP lease and returns the port for sending raw frames.
fn connect_guest(switch: &RunningSwitch) -> Port {
    let mut port = Guest::with_lease(1, port(switch.connect())).detach().unwrap();
    send(&mut port, &[gratuitous_arp(MAC, GUEST)]);
    port
}

fn send(port: &mut Port, frames: &[Vec<u8>]) {
    for frame in frames {
        port.sender.send(frame).unwrap();
    }
    port.sender.flush().unwrap();
}

/// Reassembles the guest's next datagram. Returns its source, destination port, identification and payload.
fn receive_on_port(port: &Port) -> ((Ipv4Addr, u16), u16, u16, Vec<u8>) {
    let mut bytes = Vec::new();
    let mut first = None;
    loop {
        let frame = port.frames.recv_timeout(TIMEOUT).expect("receive a fragment");
        assert!(frame.len() <= 1514, "a frame of {} bytes", frame.len());
        if frame[..6] != MAC || frame[12..14] != [8, 0] {
            continue;
        }
        let packet = Ipv4Packet::new_checked(&frame[14..]).unwrap();
        assert!(packet.verify_checksum());
        assert_eq!(usize::from(packet.frag_offset()), bytes.len(), "fragments arrive in order");
        let is_unfragmented = !packet.more_frags() && packet.frag_offset() == 0;
        assert_eq!(packet.dont_frag(), is_unfragmented);
        assert_eq!(*first.get_or_insert(packet.ident()), packet.ident(), "all fragments share one identification");
        bytes.extend_from_slice(packet.payload());
        if packet.more_frags() {
            assert_eq!(packet.payload().len() % 8, 0);
            continue;
        }
        let from = packet.src_addr();
        let udp = UdpPacket::new_checked(&bytes[..]).unwrap();
        assert!(udp.verify_checksum(&IpAddress::Ipv4(from), &IpAddress::Ipv4(GUEST)));
        return ((from, udp.src_port()), udp.dst_port(), packet.ident(), udp.payload().to_vec());
    }
}

fn host_socket() -> (UdpSocket, u16) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut bytes = vec![0; 65_536];
    let (n, from) = socket.recv_from(&mut bytes).expect("the datagram arrives");
    bytes.truncate(n);
    (bytes, from)
}

#[test]
fn large_datagram_round_trips_through_nat() {
    let switch = start_switch(|_| {});
    let mut port = connect_guest(&switch);
    let (server, server_port) = host_socket();
    let mut idents = Vec::new();
    for (ident, length) in LENGTHS.into_iter().enumerate() {
        let sent = pattern(length);
        send(&mut port, &fragments(GATEWAY, ident as u16, &datagram(5000, (GATEWAY, server_port), &sent)));
        let (received, from) = receive(&server);
        assert!(received == sent, "{} of {length} bytes", received.len());
        server.send_to(&sent, from).unwrap();
        let (sender, to, ident, echoed) = receive_on_port(&port);
        assert_eq!((sender, to), ((GATEWAY, server_port), 5000));
        assert!(echoed == sent, "{} of {length} bytes came back", echoed.len());
        assert!(!idents.contains(&ident), "an identification is used once");
        idents.push(ident);
    }
    let gateway = switch.stats.snapshot().gateway;
    assert_eq!((gateway.udp_datagrams, gateway.refused), (2 * LENGTHS.len() as u64, 0), "{gateway:?}");
}

#[test]
fn large_datagram_round_trips_through_forward() {
    let forward = pollux_gateway::Forward::loopback(pollux_gateway::Proto::Udp, ECHO_PORT);
    let switch = start_switch(|config| config.forwards = vec![forward]);
    let mut port = connect_guest(&switch);
    let (client, _) = host_socket();
    for (ident, length) in LENGTHS.into_iter().enumerate() {
        let sent = pattern(length);
        client.send_to(&sent, switch.bound.forwards[0]).unwrap();
        let (from, to, _, received) = receive_on_port(&port);
        assert_eq!(to, ECHO_PORT);
        assert!(received == sent, "{} of {length} bytes", received.len());
        send(&mut port, &fragments(GATEWAY, ident as u16, &datagram(ECHO_PORT, from, &sent)));
        let (echoed, reply_source) = receive(&client);
        assert_eq!(reply_source, switch.bound.forwards[0]);
        assert!(echoed == sent, "{} of {length} bytes came back", echoed.len());
    }
}

#[test]
fn reordered_and_duplicate_fragments_are_reassembled() {
    let switch = start_switch(|_| {});
    let mut port = connect_guest(&switch);
    let (server, server_port) = host_socket();
    let sent = pattern(10_000);
    let mut frames = fragments(GATEWAY, 7, &datagram(5000, (GATEWAY, server_port), &sent));
    frames.reverse();
    frames.swap(1, 4);
    let last = frames.pop().unwrap();
    let duplicated: Vec<_> = frames.iter().flat_map(|frame| [frame.clone(), frame.clone()]).collect();
    send(&mut port, &duplicated);
    send(&mut port, &[last]);
    assert!(receive(&server).0 == sent);
}

#[test]
fn overlapping_fragments_drop_only_their_datagram() {
    let switch = start_switch(|_| {});
    let mut port = connect_guest(&switch);
    let (server, server_port) = host_socket();
    let bad = datagram(5000, (GATEWAY, server_port), &pattern(4000));
    let range = |from, to| fragment(GATEWAY, 1, &bad, from..to);
    send(&mut port, &[range(0, 1480), range(1472, 2960), range(1480, 2960), range(2960, 4008)]);
    let good = pattern(3000);
    send(&mut port, &fragments(GATEWAY, 2, &datagram(5000, (GATEWAY, server_port), &good)));
    assert!(receive(&server).0 == good);
    assert_eq!(switch.stats.snapshot().gateway.refused, 3, "the overlapping fragment and all later ones are refused");
}

#[test]
fn fragment_flood_does_not_block_datagrams() {
    let switch = start_switch(|_| {});
    let mut port = connect_guest(&switch);
    let (server, server_port) = host_socket();
    let large_datagram = datagram(5000, (GATEWAY, server_port), &pattern(4000));
    for ident in 0..5000 {
        send(&mut port, &[fragment(GATEWAY, ident, &large_datagram, 0..1480)]);
    }
    let sent = pattern(3000);
    send(&mut port, &fragments(GATEWAY, 6000, &datagram(5000, (GATEWAY, server_port), &sent)));
    assert!(receive(&server).0 == sent);
}

#[test]
fn fragments_between_guests_pass_unchanged() {
    let switch = start_switch(|_| {});
    let mut first_port = connect_guest(&switch);
    let other = Guest::with_lease(2, port(switch.connect())).detach().unwrap();
    while other.frames.try_recv().is_ok() {}
    // The second fragment starts with bytes that look like the DHCP ports but are payload.
    let large_datagram = [&datagram(5000, (GATEWAY, 9), &[0; 1472])[..], &[0, 67, 0, 68], &[9; 100]].concat();
    let mut frames = fragments(Ipv4Addr::new(10, 0, 2, 16), 1, &large_datagram);
    for frame in frames.iter_mut() {
        frame[..6].copy_from_slice(&[0x52, 0x54, 0, 0, 0, 2]);
    }
    send(&mut first_port, &frames);
    for frame in &frames {
        assert!(other.frames.recv_timeout(TIMEOUT).expect("receive the fragment") == *frame);
    }
    let mut forged = datagram(5000, (GATEWAY, 9), &[0; 1472]);
    forged[..2].copy_from_slice(&[0, 67]);
    send(&mut first_port, &[fragment(GATEWAY, 2, &[forged, vec![0; 100]].concat(), 0..1480)]);
    let forged = || switch.stats.snapshot().ports[0].forged;
    while forged() == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(forged(), 1, "the first fragment's source port is checked");
}

#[test]
fn response_comes_from_the_address_that_the_client_has_used() {
    for wildcard in ["0.0.0.0:0", "[::]:0"] {
        let mut forward = pollux_gateway::Forward::loopback(pollux_gateway::Proto::Udp, ECHO_PORT);
        forward.host = wildcard.parse().unwrap();
        let switch = start_switch(|config| config.forwards = vec![forward]);
        let mut port = connect_guest(&switch);
        let (client, _) = host_socket();
        client.set_broadcast(true).unwrap();
        for (destination, source) in [([127, 0, 0, 9], [127, 0, 0, 9]), ([127, 255, 255, 255], [127, 0, 0, 1])] {
            let host_port = switch.bound.forwards[0].port();
            client.send_to(b"request", SocketAddr::from((destination, host_port))).unwrap();
            let (from, ..) = receive_on_port(&port);
            send(&mut port, &fragments(GATEWAY, 0, &datagram(ECHO_PORT, from, b"response")));
            assert_eq!(receive(&client).1, SocketAddr::from((source, host_port)), "{wildcard}");
        }
    }
}

#[test]
fn unpublished_port_receives_only_from_its_peers() {
    let switch = start_switch(|_| {});
    let mut port = connect_guest(&switch);
    let (server, server_port) = host_socket();
    send(&mut port, &fragments(GATEWAY, 1, &datagram(5000, (GATEWAY, server_port), b"request")));
    let (_, mapping) = receive(&server);
    for other in [("127.0.0.1", 0), ("127.0.0.2", server_port)] {
        UdpSocket::bind(other).unwrap().send_to(b"unsolicited", mapping).unwrap();
    }
    server.send_to(b"response", mapping).unwrap();
    assert_eq!(receive_on_port(&port).3, b"response");
}
