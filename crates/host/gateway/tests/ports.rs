//! Switching between ports, MAC moves and misbehaving ports.
use crate::common;
use crate::common::link::FaultyLink;
use crate::common::{GATEWAY_MAC, Guest, Port, gratuitous_arp, port, start_switch};
use pollux_gateway::{
    Config, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, MAX_FRAME_BYTES, MacRegistration, PortClient, PortError, Switch,
    SwitchError,
};
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

const MAC_A: [u8; 6] = [2, 0, 0, 0, 0, 1];
const MAC_B: [u8; 6] = [2, 0, 0, 0, 0, 2];
const TIMEOUT: Duration = Duration::from_secs(5);
const QUIET_PERIOD: Duration = Duration::from_millis(50);

fn frame(to: [u8; 6], from: [u8; 6], length: usize) -> Vec<u8> {
    let mut frame = [&to[..], &from[..], &[0x88, 0xb5]].concat(); // The EtherType for experiments.
    frame.resize(length, 0x5a);
    frame
}

fn send(port: &mut Port, frame: &[u8]) {
    port.sender.send(frame).unwrap();
    port.sender.flush().unwrap();
}

/// Connects three ports and lets the switch learn the MACs of the first two.
fn connect_three_ports(switch: &common::RunningSwitch) -> [Port; 3] {
    let mut ports = [port(switch.connect()), port(switch.connect()), port(switch.connect())];
    for (sender, mac) in [(0, MAC_A), (1, MAC_B)] {
        let hello = frame([0xff; 6], mac, 60);
        send(&mut ports[sender], &hello);
        for other in (0..3).filter(|&other| other != sender) {
            assert_eq!(ports[other].frames.recv_timeout(TIMEOUT).unwrap(), hello);
        }
    }
    ports
}

#[test]
fn switch_sends_its_hello_only_when_the_port_receives_frames() {
    let switch = start_switch(|_| {});
    let mut stream = UnixStream::connect(&switch.bound.listen).unwrap();
    // The switch has accepted the earlier connection when these ports work.
    let _ports = connect_three_ports(&switch);
    stream.set_nonblocking(true).unwrap();
    assert_eq!(stream.read(&mut [0; 8]).unwrap_or(0), 0);
}

#[test]
fn frames_follow_mac_moves() {
    let switch = start_switch(|_| {});
    let [mut a, mut b, mut c] = connect_three_ports(&switch);
    for length in [14, 60, 1514, 9000, MAX_FRAME_BYTES] {
        let sent = frame(MAC_A, MAC_B, length);
        send(&mut b, &sent);
        assert_eq!(a.frames.recv_timeout(TIMEOUT).unwrap(), sent);
    }
    assert!(c.frames.recv_timeout(QUIET_PERIOD).is_err(), "a known address is not flooded");
    // Port C takes over A's MAC, but only once it registers the MAC with a newer generation (failover number).
    let registration = |generation| MacRegistration {
        has_booted: false,
        generation,
        instance: [generation as u8; 8],
        mac: MAC_A,
        workload: b"vm".to_vec(),
    };
    a.sender.register_mac(&registration(1));
    send(&mut a, &frame(MAC_B, MAC_A, 60));
    assert_eq!(b.frames.recv_timeout(TIMEOUT).unwrap(), frame(MAC_B, MAC_A, 60));
    send(&mut c, &gratuitous_arp(MAC_A, Ipv4Addr::new(10, 0, 2, 15)));
    assert!(b.frames.recv_timeout(QUIET_PERIOD).is_err(), "a MAC owned by another port is refused");
    c.sender.register_mac(&registration(2));
    send(&mut c, &gratuitous_arp(MAC_A, Ipv4Addr::new(10, 0, 2, 15)));
    a.frames.recv_timeout(TIMEOUT).unwrap();
    b.frames.recv_timeout(TIMEOUT).unwrap();
    send(&mut b, &frame(MAC_A, MAC_B, 100));
    assert_eq!(c.frames.recv_timeout(TIMEOUT).unwrap(), frame(MAC_A, MAC_B, 100));
    assert!(a.frames.recv_timeout(QUIET_PERIOD).is_err(), "the old port receives nothing");
    assert_eq!(switch.stats.snapshot().gateway.moves, 1);
    // After C disconnects, frames to its MAC are flooded.
    drop(c);
    while switch.stats.snapshot().ports.len() == 3 {
        std::thread::sleep(Duration::from_millis(1));
    }
    send(&mut b, &frame(MAC_A, MAC_B, 101));
    assert_eq!(a.frames.recv_timeout(TIMEOUT).unwrap(), frame(MAC_A, MAC_B, 101));
    let ports = switch.stats.snapshot().ports;
    assert!(ports.iter().all(|port| port.drops == 0 && port.frames_in > 0 && port.bytes_out > 0), "{ports:?}");
    send(&mut a, &frame(GATEWAY_MAC, MAC_A, 60));
}

#[test]
fn slow_port_drops_frames_without_delaying_others() {
    let switch = start_switch(|config| config.port_queue_bytes = 256 * 1024);
    let [mut a, b, c] = connect_three_ports(&switch);
    let mut non_reader = UnixStream::connect(&switch.bound.listen).unwrap();
    non_reader.write_all(b"PLXP\x05\0\0\0").unwrap();
    std::thread::sleep(QUIET_PERIOD);
    for _ in 0..2000 {
        // A heartbeat, without which the switch would disconnect the port.
        non_reader.write_all(&[0; 4]).unwrap();
        send(&mut a, &frame([0xff; 6], MAC_A, 1514));
        // Drain the other ports in step, so that they drop nothing.
        for listener in [&b, &c] {
            listener.frames.recv_timeout(TIMEOUT).unwrap();
        }
    }
    let ports = switch.stats.snapshot().ports;
    assert!(ports[3].drops > 0, "{ports:?}");
    assert!(ports[..3].iter().all(|port| port.drops == 0), "{ports:?}");
    // The slow port still receives only complete frames.
    non_reader.set_read_timeout(Some(QUIET_PERIOD)).unwrap();
    let mut stream = Vec::new();
    let _ = non_reader.read_to_end(&mut stream);
    let mut rest = &stream[8..];
    while rest.len() >= 4 + 1514 {
        if rest[..4] == [0; 4] {
            rest = &rest[4..]; // A heartbeat.
            continue;
        }
        assert_eq!(rest[..4], 1514u32.to_le_bytes());
        rest = &rest[4 + 1514..];
    }
}

#[test]
fn protocol_violation_closes_only_that_port() {
    let switch = start_switch(|_| {});
    let hello = b"PLXP\x05\0\0\0";
    let oversize = [&hello[..], &(MAX_FRAME_BYTES as u32 + 1).to_le_bytes()].concat();
    let giant = [&hello[..], &u32::MAX.to_le_bytes(), &[0; 1000]].concat();
    let runt = [&hello[..], &13u32.to_le_bytes(), &[0; 13]].concat();
    let garbage: Vec<u8> = (0..100_000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let next_version = b"PLXP\x06\0\0\0";
    for bytes in [&oversize[..], &giant, &runt, &garbage, b"GET / HTTP/1.1\r\n\r\n", next_version] {
        let mut stream = UnixStream::connect(&switch.bound.listen).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let _ = stream.write_all(bytes);
        let mut response = Vec::new();
        let read_result = stream.read_to_end(&mut response);
        assert!(read_result.is_ok() || read_result.unwrap_err().kind() == std::io::ErrorKind::ConnectionReset);
        assert!(response.len() <= hello.len());
    }
    let guest = Guest::with_lease(1, port(switch.connect()));
    assert_eq!(guest.address, Some(common::GUEST));
    assert_eq!(switch.stats.snapshot().ports.len(), 1);
}

#[test]
fn port_with_an_owner_cannot_register_for_another_workload() {
    let switch = start_switch(|_| {});
    for (workload, is_closed) in [(b"web", false), (b"dns", true)] {
        let mut stream = UnixStream::connect(&switch.bound.listen).unwrap();
        stream.write_all(&[&pollux_gateway::owner_preamble("web")[..], b"PLXP\x05\0\0\0"].concat()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.read_exact(&mut [0; 8]).unwrap();
        let registration = [&0x8000_001a_u32.to_le_bytes()[..], &[1; 16], &MAC_A, &[0], workload].concat();
        stream.write_all(&registration).unwrap();
        // An open port gets a heartbeat.
        assert_eq!(stream.read(&mut [0; 4]).unwrap() == 0, is_closed);
    }
}

#[test]
fn client_reports_invalid_frames_and_closed_switch() {
    let switch = start_switch(|_| {});
    let (mut sender, mut receiver) = switch.connect().split();
    assert!(matches!(sender.send(&[0; 13]), Err(PortError::FrameLength(13))));
    assert!(matches!(sender.send(&vec![0; MAX_FRAME_BYTES + 1]), Err(PortError::FrameLength(_))));
    let listen = switch.bound.listen.clone();
    drop(switch);
    assert!(matches!(receiver.recv(&mut Vec::new()), Err(PortError::Closed)));
    let started = Instant::now();
    let error = PortClient::connect(&listen, Duration::from_millis(100)).unwrap_err();
    assert!(matches!(error, PortError::Connect { .. }), "{error}");
    assert!(started.elapsed() < Duration::from_secs(1));
}

/// Polls until `done` holds or `limit` elapses.
fn eventually(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    while !done() {
        if started.elapsed() > limit {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

#[test]
fn heartbeats_distinguish_partition_from_idle() {
    let switch = start_switch(|_| {});
    let link = FaultyLink::new(&switch.bound.listen);
    let (_sender, mut receiver) = PortClient::connect(&link.addr, Duration::from_secs(5)).unwrap().split();
    let receiver_thread = std::thread::spawn(move || receiver.recv(&mut Vec::new()));
    let ports = || switch.stats.snapshot().ports.len();
    assert!(eventually(Duration::from_secs(2), || ports() == 1));
    std::thread::sleep(HEARTBEAT_TIMEOUT + 2 * HEARTBEAT_INTERVAL);
    assert!(!receiver_thread.is_finished() && ports() == 1, "an idle port stays connected");
    link.set_cut(true);
    let cut_at = Instant::now();
    // Allow five times the timeout, for busy machines.
    assert!(
        eventually(5 * HEARTBEAT_TIMEOUT, || receiver_thread.is_finished() && ports() == 0),
        "the partition was not detected"
    );
    assert!(cut_at.elapsed() + HEARTBEAT_INTERVAL * 2 > HEARTBEAT_TIMEOUT, "timed out too early");
    assert!(matches!(receiver_thread.join().unwrap(), Err(PortError::HeartbeatTimeout)));
    link.set_cut(false);
    let reconnected = PortClient::connect(&link.addr, Duration::from_secs(5));
    assert!(reconnected.is_ok() && eventually(Duration::from_secs(2), || ports() == 1));
}

#[test]
fn client_reports_version_mismatch() {
    let directory = tempfile::tempdir().unwrap();
    let addr = directory.path().join("switch");
    let listener = std::os::unix::net::UnixListener::bind(&addr).unwrap();
    let old_switch = std::thread::spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        stream.write_all(b"PLXP\x01\0\0\0").unwrap();
        stream
    });
    let error = PortClient::connect(&addr, Duration::from_secs(5)).unwrap_err();
    assert!(error.to_string().contains("unsupported port protocol version 1"), "{error}");
    drop(old_switch.join());
}

#[test]
fn ports_beyond_the_limit_are_closed() {
    let switch = start_switch(|config| config.max_ports = 2);
    let _ports = [switch.connect(), switch.connect()];
    assert!(PortClient::connect(&switch.bound.listen, TIMEOUT).is_err());
    assert_eq!(switch.stats.snapshot().ports.len(), 2);
}

#[test]
fn close_wakes_receiver() {
    let switch = start_switch(|_| {});
    let client = switch.connect();
    let closer = client.monitor();
    let (_sender, mut receiver) = client.split();
    let receiver_thread = std::thread::spawn(move || receiver.recv(&mut Vec::new()));
    closer.close();
    assert!(receiver_thread.join().unwrap().is_err());
}

#[test]
fn only_stale_socket_file_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("switch");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists(), "the standard library leaves the socket's file behind");
    let config = Config::new(path.clone());
    let switch = Switch::bind(config.clone()).unwrap();
    assert!(matches!(Switch::bind(config.clone()), Err(SwitchError::Bind { .. })));
    drop(switch);
    assert!(!path.exists());
    std::fs::write(&path, "existing file").unwrap();
    assert!(matches!(Switch::bind(config), Err(SwitchError::Bind { .. })));
    assert_eq!(std::fs::read(&path).unwrap(), b"existing file");
}
