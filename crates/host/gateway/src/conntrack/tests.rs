//! A gateway with one guest, beside two other gateways.

use super::*;
use crate::gateway::mac_of;

const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 254);
const FIRST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 253);
const SECOND: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 252);
const GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
const REMOTE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 7), 5432);
const OUTBOUND: FlowKey = FlowKey { proto: Proto::Tcp, guest: SocketAddrV4::new(GUEST, 40_000), remote: REMOTE };
const INBOUND: FlowKey = FlowKey { proto: Proto::Tcp, guest: SocketAddrV4::new(GUEST, 80), remote: REMOTE };
const UDP_CLIENT: FlowKey = FlowKey { proto: Proto::Udp, ..INBOUND };
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const MORE_FRAGMENTS: u16 = 0x2000;

/// Builds a frame from the guest, without checksums.
fn frame(key: FlowKey, flags: u8, fragment: u16) -> Vec<u8> {
    let mut frame = vec![0; 54];
    frame[12..18].copy_from_slice(&[8, 0, 0x45, 0, 0, 40]);
    frame[20..22].copy_from_slice(&fragment.to_be_bytes());
    frame[23] = if key.proto == Proto::Tcp { 6 } else { 17 };
    frame[26..30].copy_from_slice(&key.guest.ip().octets());
    frame[30..34].copy_from_slice(&key.remote.ip().octets());
    frame[34..36].copy_from_slice(&key.guest.port().to_be_bytes());
    frame[36..38].copy_from_slice(&key.remote.port().to_be_bytes());
    frame[46..48].copy_from_slice(&[0x50, flags]);
    frame
}

fn list_id(number: u32) -> ListId {
    ListId { process: 1, number }
}

struct Host {
    conntrack: Conntrack,
    now: Instant,
}

impl Host {
    /// The guest has just moved here.
    fn new() -> Self {
        let started_at = Instant::now();
        let mut conntrack = Conntrack::new(OWN, "10.0.2.0/24".parse().unwrap(), started_at);
        conntrack.published.insert(INBOUND.guest);
        let mut host = Self { conntrack, now: started_at + Duration::from_secs(60) };
        host.set_routed(&[FIRST, SECOND]);
        host
    }

    fn set_routed(&mut self, routed: &[Ipv4Addr]) {
        let routed = routed.iter().copied().collect();
        self.conntrack.update(&[GUEST].into(), &routed, &[OWN, FIRST, SECOND].into(), self.now);
    }

    fn open(&mut self, from: Ipv4Addr, number: u32, key: FlowKey) {
        self.conntrack.handle_change(from, list_id(number), FlowChange::Opened(key), self.now);
    }

    fn list(&mut self, from: Ipv4Addr, number: u32, keys: &[FlowKey]) {
        for key in keys {
            self.open(from, number, *key);
        }
        self.conntrack.handle_list_end(from, list_id(number), GUEST, keys.len() as u32, self.now);
    }

    fn route(&mut self, key: FlowKey, flags: u8) -> Verdict {
        self.conntrack.route(GUEST, *key.remote.ip(), &frame(key, flags, 0))
    }

    /// Returns all actions so far.
    fn wait(&mut self, time: Duration) -> Vec<Action> {
        self.now += time;
        self.conntrack.poll(self.now);
        assert!(self.conntrack.deadline().is_none_or(|at| at > self.now), "the event loop would spin");
        std::iter::from_fn(|| self.conntrack.next_action()).collect()
    }
}

#[test]
fn unknown_segment_is_held_until_every_gateway_has_listed_its_flows() {
    let mut host = Host::new();
    assert_eq!([host.route(OUTBOUND, ACK), host.route(OUTBOUND, SYN)], [Verdict::Hold; 2]);
    host.list(FIRST, 1, &[OUTBOUND]);
    assert_eq!([host.route(OUTBOUND, ACK), host.route(OUTBOUND, SYN)], [Verdict::To(FIRST); 2]);
    let request = Action::Send { to: SECOND, message: Message::ListRequest { guest: GUEST } };
    assert_eq!(host.wait(LIST_TIMEOUT), [Action::Release(GUEST), Action::Release(GUEST), request]);
    assert_eq!([host.route(INBOUND, ACK), host.route(INBOUND, SYN)], [Verdict::Hold, Verdict::To(OWN)]);
    host.list(SECOND, 1, &[]);
    assert_eq!(host.route(INBOUND, ACK), Verdict::To(OWN));
    host.conntrack.handle_change(FIRST, list_id(1), FlowChange::Closed(OUTBOUND), host.now);
    assert_eq!(host.route(OUTBOUND, ACK), Verdict::To(OWN));
}

#[test]
fn connections_of_a_gateway_without_a_route_end_after_their_timeouts() {
    let mut host = Host::new();
    host.list(FIRST, 1, &[OUTBOUND, INBOUND]);
    host.list(SECOND, 1, &[]);
    host.set_routed(&[SECOND]);
    assert!(!host.wait(OUTBOUND_TIMEOUT / 2).contains(&Action::Probe(GUEST)));
    assert_eq!(host.route(OUTBOUND, ACK), Verdict::To(FIRST));
    assert!(host.wait(OUTBOUND_TIMEOUT / 2).contains(&Action::Probe(GUEST)));
    assert_eq!([host.route(OUTBOUND, ACK), host.route(INBOUND, ACK)], [Verdict::To(OWN), Verdict::To(FIRST)]);
    assert!(host.wait(INBOUND_TIMEOUT).contains(&Action::Probe(GUEST)));
    assert_eq!(host.route(INBOUND, ACK), Verdict::To(OWN));
    assert_eq!(host.conntrack.deadline(), None);
}

#[test]
fn late_or_partial_list_changes_nothing() {
    let mut host = Host::new();
    host.list(SECOND, 1, &[]);
    host.list(FIRST, 2, &[OUTBOUND]);
    host.list(FIRST, 1, &[]);
    assert_eq!(host.route(OUTBOUND, ACK), Verdict::To(FIRST));
    host.conntrack.handle_list_end(FIRST, list_id(3), GUEST, 1, host.now);
    assert_eq!(host.route(OUTBOUND, ACK), Verdict::Hold);
    // A new process has no flows, whatever its number.
    host.list(FIRST, 4, &[OUTBOUND]);
    host.wait(Duration::ZERO);
    host.conntrack.handle_list_end(FIRST, ListId { process: 2, number: 1 }, GUEST, 0, host.now);
    assert!(host.wait(Duration::ZERO).contains(&Action::Probe(GUEST)));
    assert_eq!(host.route(OUTBOUND, ACK), Verdict::To(OWN));
}

#[test]
fn connection_keeps_its_owner_and_a_udp_client_follows_its_datagrams() {
    let mut host = Host::new();
    for gateway in [FIRST, SECOND] {
        host.list(gateway, 1, &[INBOUND, UDP_CLIENT]);
    }
    let actions = host.wait(Duration::ZERO);
    assert!(actions.contains(&Action::Send { to: SECOND, message: Message::Conflict(INBOUND) }));
    assert!(actions.contains(&Action::Send { to: FIRST, message: Message::Conflict(UDP_CLIENT) }));
    host.conntrack.handle_change(SECOND, list_id(1), FlowChange::Closed(INBOUND), host.now);
    assert_eq!([host.route(INBOUND, ACK), host.route(UDP_CLIENT, 0)], [Verdict::To(FIRST), Verdict::To(SECOND)]);
    let syn = frame(FlowKey { guest: REMOTE, remote: INBOUND.guest, ..INBOUND }, SYN, 0);
    assert_eq!([FIRST, SECOND].map(|from| host.conntrack.admit(from, &syn)), [Admission::Deliver, Admission::Drop]);
}

#[test]
fn client_that_has_come_during_a_failover_does_not_displace_an_established_connection() {
    let mut host = Host::new();
    let syn = frame(FlowKey { guest: REMOTE, remote: INBOUND.guest, ..INBOUND }, SYN, 0);
    host.list(FIRST, 1, &[INBOUND]);
    assert_eq!(host.conntrack.admit(FIRST, &syn), Admission::Hold);
    host.conntrack.handle_change(SECOND, list_id(1), FlowChange::Established(INBOUND), host.now);
    assert!(host.wait(Duration::ZERO).contains(&Action::Send { to: FIRST, message: Message::Conflict(INBOUND) }));
    assert_eq!((host.conntrack.admit(FIRST, &syn), host.route(INBOUND, ACK)), (Admission::Drop, Verdict::To(SECOND)));
}

#[test]
fn udp_mapping_stays_at_its_gateway_with_all_fragments() {
    let mut host = Host::new();
    let datagram = FlowKey { proto: Proto::Udp, ..OUTBOUND };
    host.list(FIRST, 1, &[FlowKey::udp_mapping(datagram.guest)]);
    host.list(SECOND, 1, &[]);
    let verdicts =
        [0, MORE_FRAGMENTS, 185].map(|field| host.conntrack.route(GUEST, *REMOTE.ip(), &frame(datagram, 0, field)));
    assert_eq!(verdicts, [Verdict::Egress(FIRST), Verdict::Egress(FIRST), Verdict::To(FIRST)]);
    assert_eq!(host.route(FlowKey { remote: "10.0.2.3:53".parse().unwrap(), ..datagram }, 0), Verdict::To(OWN));
    host.set_routed(&[SECOND]);
    assert_eq!(host.route(datagram, 0), Verdict::To(OWN));
}

#[test]
fn guest_of_a_draining_host_opens_connections_at_a_host_that_stays() {
    let mut host = Host::new();
    host.wait(LIST_TIMEOUT);
    assert_eq!(host.route(OUTBOUND, SYN), Verdict::To(OWN));
    host.conntrack.draining = [OWN, FIRST].into();
    assert_eq!(host.route(OUTBOUND, SYN), Verdict::To(OWN), "the other one does not know the guest");
    host.list(SECOND, 1, &[]);
    assert_eq!(host.route(OUTBOUND, SYN), Verdict::Egress(SECOND));
    host.set_routed(&[FIRST]);
    assert_eq!(host.route(OUTBOUND, SYN), Verdict::To(OWN));
}

#[test]
fn held_frames_are_bounded() {
    let mut host = Host::new();
    for number in 0..=u8::MAX {
        host.conntrack
            .hold(GUEST, HeldFrame { from: PortId(1), is_for_guest: false, bytes: vec![number; MAX_HELD_BYTES / 4] });
    }
    assert!(host.conntrack.take_held(GUEST).iter().map(|frame| frame.bytes[0]).eq(252..=255));
}

#[test]
fn messages_survive_their_encoding() {
    for message in [
        Message::Change(list_id(7), FlowChange::Opened(OUTBOUND)),
        Message::Change(list_id(7), FlowChange::Closed(UDP_CLIENT)),
        Message::Change(list_id(7), FlowChange::Established(INBOUND)),
        Message::ListEnd { list: list_id(u32::MAX), guest: GUEST, length: 70_000 },
        Message::ListRequest { guest: GUEST },
        Message::Conflict(INBOUND),
    ] {
        let frame = message.encode(FIRST, GUEST);
        assert!(frame.starts_with(&mac_of(GUEST)));
        assert_eq!(Message::parse(&frame), Some((FIRST, message)));
        assert_eq!(Message::parse(&frame[..frame.len() - 1]), None);
    }
}
