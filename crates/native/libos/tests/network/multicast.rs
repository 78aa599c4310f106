//! Multicast, ping sockets and counters on the NIC.

use super::frames::{self, GROUP_V4, GROUP_V6, IGMP, ipv4, ipv6, query};
use super::link::{LAN, Network};
use super::machine::{CLOSE, DGRAM, MS, Machine, RAW, SECOND, SOCKET, STREAM, icmp_socket, pattern};
use linux_raw_sys::errno::{EAGAIN, EHOSTUNREACH, EMSGSIZE};
use linux_raw_sys::net::{
    IP_ADD_SOURCE_MEMBERSHIP, IP_MTU_DISCOVER, IP_MULTICAST_LOOP, IP_MULTICAST_TTL, IP_PMTUDISC_DO, IP_RECVERR,
    IPV6_MULTICAST_LOOP, MSG_ERRQUEUE, SOL_IP, SOL_IPV6,
};
use pollux_types::Input;
use std::net::IpAddr;

/// Returns the IGMP or MLD messages about `group` that a machine has sent, without their checksums.
fn take_reports(machine: &mut Machine, group: IpAddr) -> Vec<Vec<u8>> {
    let octets = frames::octets(group);
    let mut reports = Vec::new();
    for frame in machine.take_frames() {
        let mut message = match frames::transport(&frame) {
            Some((IGMP, start)) => frame[start + 4..].to_vec(),
            Some((0, start)) => frame[start + 8..].to_vec(),
            _ => continue,
        };
        message.drain(2..4);
        if message.windows(octets.len()).any(|window| window == octets) {
            reports.push(message);
        }
    }
    reports
}

/// Returns a report of IGMPv3 or MLDv2 with one record, as [`take_reports`] does.
fn report(record_type: u8, group: IpAddr, sources: &[IpAddr]) -> Vec<u8> {
    let start = [if group.is_ipv4() { 0x22 } else { 143 }, 0, 0, 0, 0, 1, record_type, 0, 0, sources.len() as u8];
    start.into_iter().chain([&group].into_iter().chain(sources).flat_map(|&ip| frames::octets(ip))).collect()
}

#[test]
fn members_on_both_machines_get_a_datagram() {
    for (group, mac) in [(GROUP_V4, [1, 0, 0x5e, 1, 2, 3]), (GROUP_V6, [0x33, 0x33, 0, 0, 0, 0xfb])] {
        let mut network = Network::new(LAN, 0);
        let [remote, local] = network.machines.each_mut().map(|machine| machine.serve(DGRAM));
        let sender = network.machines[1].connect(DGRAM, group);
        let mut exchange = |prepare: &dyn Fn(&mut [Machine; 2])| {
            prepare(&mut network.machines);
            assert_eq!(network.machines[1].send(sender, &pattern(0, 3000)), Ok(3000));
            network.run_for(10 * MS);
            let [server, client] = &mut network.machines;
            [server.read(remote, 4000), client.read(local, 4000)].map(|result| result == Ok(pattern(0, 3000)))
        };
        assert_eq!(exchange(&|_| {}), [false, false]);
        assert_eq!(exchange(&|[server, _]| assert_eq!(server.join(remote, group), 0)), [true, false]);
        assert_eq!(exchange(&|[_, client]| assert_eq!(client.join(local, group), 0)), [true, true]);
        let (level, name) = if group.is_ipv4() { (SOL_IP, IP_MULTICAST_LOOP) } else { (SOL_IPV6, IPV6_MULTICAST_LOOP) };
        assert_eq!(exchange(&|[_, client]| client.set_option(sender, level, name, 0)), [true, false]);
        let client = &mut network.machines[1];
        client.send(sender, b"x").expect("send a datagram");
        assert_eq!(client.take_frames()[0][..6], mac);
    }
}

#[test]
fn hop_limit_of_zero_keeps_a_datagram_on_the_machine() {
    let mut machine = Machine::new(1);
    let member = machine.serve(DGRAM);
    assert_eq!(machine.join(member, GROUP_V4), 0);
    let sender = machine.connect(DGRAM, GROUP_V4);
    machine.set_option(sender, SOL_IP, IP_MULTICAST_TTL, 0);
    machine.take_frames();
    assert_eq!(machine.send(sender, b"x"), Ok(1));
    assert_eq!(machine.read(member, 8), Ok(b"x".to_vec()));
    assert!(machine.take_frames().is_empty());
}

#[test]
fn membership_is_reported_on_changes_queries_and_takeovers() {
    for group in [GROUP_V4, GROUP_V6] {
        let mut machine = Machine::new(1);
        let [first, second] = [(); 2].map(|()| machine.syscall(SOCKET, &[10, DGRAM, 0]));
        assert_eq!([first, second].map(|fd| machine.join(fd, group)), [0, 0]);
        machine.advance(SECOND);
        assert_eq!(take_reports(&mut machine, group), [report(4, group, &[]), report(4, group, &[])]);
        machine.inject(query(1, group, false));
        machine.advance(100 * MS);
        assert_eq!(take_reports(&mut machine, group), [report(2, group, &[])]);
        machine.apply(&Input::LinkUp { slot: 0 });
        assert_eq!(take_reports(&mut machine, group), [report(4, group, &[])]);
        machine.syscall(CLOSE, &[first]);
        assert!(take_reports(&mut machine, group).is_empty());
        machine.syscall(CLOSE, &[second]);
        assert_eq!(take_reports(&mut machine, group), [report(3, group, &[])]);
    }
}

#[test]
fn older_querier_gets_older_reports() {
    for (group, kinds) in [(GROUP_V4, [0x16, 0x17]), (GROUP_V6, [131, 132])] {
        let mut machine = Machine::new(1);
        machine.inject(query(1, group, true));
        let fd = machine.serve(DGRAM);
        assert_eq!(machine.join(fd, group), 0);
        machine.syscall(CLOSE, &[fd]);
        assert_eq!(Vec::from_iter(take_reports(&mut machine, group).iter().map(|message| message[0])), kinds);
    }
}

#[test]
fn listed_sources_are_reported_and_filtered() {
    let mut machine = Machine::new(1);
    let fd = machine.serve(DGRAM);
    let request = [GROUP_V4, ipv4(1), ipv4(2)].map(frames::octets).concat();
    assert_eq!(machine.set_option_bytes(fd, SOL_IP, IP_ADD_SOURCE_MEMBERSHIP, &request), 0);
    assert_eq!(take_reports(&mut machine, GROUP_V4), [report(3, GROUP_V4, &[ipv4(2)])]);
    for (sender, expected) in [(3, Err(EAGAIN)), (2, Ok(vec![7]))] {
        machine.inject(frames::packet(1, ipv4(sender), GROUP_V4, frames::UDP, &[0, 9, 0, 80, 0, 9, 0, 0, 7]));
        assert_eq!(machine.read(fd, 8), expected);
    }
}

#[test]
fn neighbor_answers_ping_and_raw_sockets() {
    for (kind, to, header_len, reply_type) in [
        (DGRAM, ipv4(1), 0, 0),
        (RAW, ipv4(1), 20, 0),
        (DGRAM, ipv6(0xfe80, 1), 0, 129),
        (RAW, ipv6(0xfe80, 1), 0, 129),
    ] {
        let mut network = Network::new(LAN, 0);
        network.run_for(10 * MS);
        let (fd, request) = icmp_socket(&mut network.machines[1], kind, to);
        assert_eq!(network.machines[1].send(fd, &request), Ok(request.len()));
        network.run_for(10 * MS);
        // A raw socket also gets the neighbor's advertisement.
        let reply = std::iter::from_fn(|| network.machines[1].read(fd, 4000).ok()).last().expect("a reply");
        assert_eq!((reply.len(), reply[header_len]), (header_len + request.len(), reply_type), "{kind} to {to}");
    }
}

#[test]
fn ping_learns_of_a_dead_neighbor() {
    let mut network = Network::new(LAN, 0);
    let (fd, request) = icmp_socket(&mut network.machines[1], DGRAM, ipv4(7));
    network.machines[1].set_option(fd, SOL_IP, IP_RECVERR, 1);
    network.machines[1].send(fd, &request).expect("send a request");
    network.run_for(4 * SECOND);
    assert_eq!(network.machines[1].read(fd, 8), Err(EHOSTUNREACH));
}

#[test]
fn error_queue_has_the_mtu_that_a_datagram_exceeds() {
    const RECVMSG: u64 = 47;
    let mut machine = Machine::new(1);
    let (fd, request) = icmp_socket(&mut machine, DGRAM, ipv4(2));
    machine.set_option(fd, SOL_IP, IP_RECVERR, 1);
    machine.set_option(fd, SOL_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO);
    assert_eq!(machine.send(fd, &request), Err(EMSGSIZE));
    let header = [0, 0, 0, 0, machine.buffer(), 64, 0].map(u64::to_le_bytes);
    let header = machine.copy_to_guest(header.as_flattened());
    assert_eq!(machine.syscall(RECVMSG, &[fd, header, MSG_ERRQUEUE.into()]), 0);
    // The error number, the origin `SO_EE_ORIGIN_LOCAL` and the MTU follow the header of the control message.
    assert_eq!(machine.copy_from_buffer(28)[16..], *[EMSGSIZE, 1, 1500].map(u32::to_le_bytes).as_flattened());
}

#[test]
fn proc_and_sys_describe_the_nic() {
    let mut machine = Machine::new(1);
    machine.serve(STREAM);
    machine.connect(STREAM, ipv4(2));
    machine.inject(frames::packet(1, ipv4(2), ipv4(1), frames::UDP, &[0, 9, 0, 80, 0, 9, 0, 0, 7]));
    let sent = machine.take_frames();
    let bytes: usize = sent.iter().map(Vec::len).sum();
    let devices = machine.read_file("/proc/net/dev");
    let fields = Vec::from_iter(devices.lines().last().expect("a line").split_whitespace());
    assert_eq!([fields[0], fields[1], fields[2]], ["eth0:", "43", "1"]);
    assert_eq!([fields[9], fields[10]], [bytes.to_string(), sent.len().to_string()]);
    assert_eq!(machine.read_file("/sys/class/net/eth0/statistics/tx_bytes"), format!("{bytes}\n"));
    assert_eq!(machine.read_file("/sys/class/net/eth0/address"), "02:00:00:00:00:01\n");
    let routes = machine.read_file("/proc/net/route");
    assert!(routes.contains("eth0\t00000000\t0900000A\t0003\t") && routes.contains("\t0\t00FFFFFF\t"), "{routes}");
    assert!(machine.read_file("/proc/net/arp").contains("10.0.0.2         0x1         0x0 "));
}
