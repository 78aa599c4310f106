//! Neighbors, fragments, ICMP, IPv6 autoconfiguration and DHCP.

use super::frames::{self, ICMP, ICMPV6, ipv4, ipv6};
use super::link::{LAN, Link, Network};
use super::machine::{BUFFER_BYTES, CLOSE, CONNECT, DGRAM, MS, Machine, SECOND, SENDTO, STREAM, pattern, sockaddr};
use linux_raw_sys::errno::{EAGAIN, ECONNREFUSED, EHOSTUNREACH, EMSGSIZE, ENETUNREACH};
use linux_raw_sys::net::{IP_MTU, IP_MTU_DISCOVER, IP_PMTUDISC_DO, SOL_IP};
use pollux_libos::NextAction;

#[test]
fn dead_neighbor_fails_after_three_seconds_and_delays_no_other() {
    for (dead, alive) in [(ipv4(7), ipv4(1)), (ipv6(0xfe80, 7), ipv6(0xfe80, 1))] {
        let mut network = Network::new(LAN, 0);
        let [server, client] = &mut network.machines;
        let receiver = server.serve(DGRAM);
        let stream = client.connect(STREAM, dead);
        let flood = client.connect(DGRAM, dead);
        for _ in 0..200 {
            assert_eq!(client.send(flood, &[0; 60_000]), Ok(60_000));
        }
        let sender = client.connect(DGRAM, alive);
        assert_eq!(client.send(sender, b"x"), Ok(1));
        network.run_for(MS);
        assert_eq!(network.machines[0].read(receiver, 10), Ok(b"x".to_vec()));
        for (wait, errno) in [(2900 * MS, EAGAIN), (200 * MS, EHOSTUNREACH)] {
            network.run_for(wait);
            assert_eq!(network.machines[1].read(stream, 10), Err(errno));
        }
    }
}

#[test]
fn large_datagrams_are_fragmented_and_reassembled() {
    for to in [ipv4(1), ipv6(0xfe80, 1)] {
        let mut network = Network::new(Link { reordering: 300, ..LAN }, 0);
        let receiver = network.machines[0].serve(DGRAM);
        let sender = network.machines[1].connect(DGRAM, to);
        for len in [0, 1452, 1453, 1472, 1473, 2952, 20_000, 65_507] {
            assert_eq!(network.machines[1].send(sender, &pattern(len, len)), Ok(len));
            network.run_for(10 * MS);
            assert_eq!(network.machines[0].read(receiver, BUFFER_BYTES), Ok(pattern(len, len)));
        }
        // The host cannot have checked fragments.
        let [server, client] = &mut network.machines;
        client.send(sender, &[0; 2000]).expect("send a datagram");
        for mut frame in client.take_frames() {
            frame[100] = 1;
            server.inject(frame);
        }
        assert_eq!(server.read(receiver, 10), Err(EAGAIN));
    }
}

#[test]
fn closed_ports_refuse() {
    for (kind, to) in [STREAM, DGRAM].into_iter().flat_map(|kind| [(kind, ipv4(1)), (kind, ipv6(0xfe80, 1))]) {
        let mut network = Network::new(LAN, 0);
        let fd = network.machines[1].connect(kind, to);
        _ = network.machines[1].send(fd, b"x");
        network.run_for(10 * MS);
        assert_eq!(network.machines[1].read(fd, 10), Err(ECONNREFUSED), "{kind} to {to}");
    }
}

#[test]
fn refused_socket_can_connect_with_the_other_ip_version() {
    let mut network = Network::new(LAN, 0);
    let fd = network.machines[1].connect(STREAM, ipv6(0xfe80, 1));
    network.run_for(10 * MS);
    let [server, client] = &mut network.machines;
    assert_eq!(client.read(fd, 10), Err(ECONNREFUSED));
    let listener = server.serve(STREAM);
    let to = client.copy_to_guest(&sockaddr(ipv4(1)));
    client.syscall(CONNECT, &[fd, to, 16]);
    network.run_for(10 * MS);
    assert!(network.machines[0].accept(listener) < 1024);
}

#[test]
fn udp_learns_the_path_mtu() {
    let mut network = Network::new(Link { mtu: 1000, ..LAN }, 0);
    let receiver = network.machines[0].serve(DGRAM);
    let sender = network.machines[1].connect(DGRAM, ipv4(1));
    for expected in [Ok(1200), Err(EMSGSIZE), Ok(1200)] {
        assert_eq!(network.machines[1].send(sender, &[1; 1200]), expected);
        network.run_for(10 * MS);
    }
    let [server, client] = &mut network.machines;
    assert_eq!(server.read(receiver, 2000), Ok(vec![1; 1200]));
    assert_eq!(client.option(sender, SOL_IP, IP_MTU, 0), 1000);
    client.set_option(sender, SOL_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO);
    assert_eq!([972, 973].map(|len| client.send(sender, &vec![0; len])), [Ok(972), Err(EMSGSIZE)]);
}

#[test]
fn echo_requests_are_answered_and_errors_are_rate_limited() {
    let mut network = Network::new(LAN, 0);
    network.connect(ipv4(1));
    let server = &mut network.machines[0];
    server.inject(frames::router_advertisement(1, 100));
    server.take_frames();
    server.inject(frames::packet(1, ipv4(2), ipv4(1), ICMP, &[8, 0, 0, 0, 1, 2, 3, 4, 5]));
    server.inject(frames::packet(1, ipv6(0x2001, 2), ipv6(0xfd00, 1), ICMPV6, &[128, 0, 0, 0, 1, 2, 3, 4, 5]));
    let replies = server.take_frames();
    assert_eq!((replies[0][34], replies[1][54], &replies[1][..6]), (0, 129, &frames::mac(9)[..]));
    assert!(replies.iter().all(|reply| reply.ends_with(&[1, 2, 3, 4, 5])));
    for _ in 0..1000 {
        server.inject(frames::packet(1, ipv4(2), ipv4(1), 99, &[0; 8]));
    }
    assert_eq!(server.take_frames().len(), 50);
}

#[test]
fn router_advertisement_gives_an_address_for_its_lifetime() {
    let mut network = Network::new(LAN, 0);
    let send = |machine: &mut Machine| {
        let fd = machine.serve(DGRAM);
        let to = machine.copy_to_guest(&sockaddr(ipv6(0xfd00, 1)));
        let result = machine.syscall(SENDTO, &[fd, to, 1, 0, to, 28]);
        machine.syscall(CLOSE, &[fd]);
        result as i64
    };
    assert_eq!(send(&mut network.machines[1]), -i64::from(ENETUNREACH));
    for (number, it) in (1..).zip(&mut network.machines) {
        it.inject(frames::router_advertisement(number, 100));
    }
    network.connect(ipv6(0xfd00, 1));
    for (wait, result) in [(99 * SECOND, 1), (2 * SECOND, -i64::from(ENETUNREACH))] {
        network.run_for(wait);
        assert_eq!(send(&mut network.machines[1]), result);
    }
}

#[test]
fn dhcp_lease_is_acquired_renewed_and_lost() {
    const DISCOVER: u8 = 1;
    const REQUEST: u8 = 3;
    // Returns the second at which the next message is sent, and the message.
    let next_message = |machine: &mut Machine| loop {
        if let Some(frame) = machine.take_frames().into_iter().find(|frame| frames::dhcp_type(frame).is_some()) {
            break (machine.backend.now / SECOND, frames::dhcp_type(&frame).unwrap(), frame);
        }
        machine.advance(machine.os.wake_time().expect("an alarm is set").0 - machine.backend.now);
    };
    let mut machine = Machine::with_address(1, None);
    assert!(matches!(next_message(&mut machine), (0, DISCOVER, _)));
    let (1, DISCOVER, discover) = next_message(&mut machine) else { panic!("no retransmission") };
    machine.inject(frames::dhcp_response(&discover, 2));
    let (1, REQUEST, request) = next_message(&mut machine) else { panic!("no request") };
    assert_eq!(machine.advance(0), NextAction::Blocked);
    machine.inject(frames::dhcp_response(&request, 5));
    assert_eq!(machine.advance(0), NextAction::Switch, "the program starts");
    // The server does not respond to ARP, so only the broadcast after 7/8 of the lease appears.
    let (876, REQUEST, request) = next_message(&mut machine) else { panic!("no renewal") };
    machine.inject(frames::dhcp_response(&request, 5));
    let restart = std::iter::repeat_with(|| next_message(&mut machine)).find(|message| message.1 == DISCOVER);
    assert_eq!(restart.map(|message| message.0), Some(1876));
}

#[test]
fn random_frames_and_socket_operations_never_panic() {
    for seed in 0..std::env::var("POLLUX_SEEDS").map_or(300, |seeds| seeds.parse().expect("parse POLLUX_SEEDS")) {
        println!("seed {seed}");
        let mut state = u64::wrapping_mul(seed, 0x9e37_79b9_7f4a_7c15) | 1;
        let bytes = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        super::exercise::check(&bytes.take(4000).collect::<Vec<_>>());
    }
}
