//! The gateway with a real stack on each side: a guest behind a port, and the host's own sockets.

use crate::common::{ECHO_PORT, GATEWAY, GATEWAY_MAC, GUEST, Guest, gratuitous_arp, port, start_switch};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::socket::{icmp, tcp, udp};
use smoltcp::wire::{Icmpv4Packet, Icmpv4Repr, IpEndpoint};
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(5);

fn add_echo_forward(config: &mut pollux_gateway::Config) {
    config.forwards = vec![pollux_gateway::Forward::loopback(pollux_gateway::Proto::Tcp, ECHO_PORT)];
}

/// Runs `guest` until the `host` thread finishes, and returns the thread's result.
fn run_with<T>(guest: &mut Guest, host: JoinHandle<T>) -> T {
    assert!(guest.run_until(Duration::from_secs(10), |_| host.is_finished()), "the host side hangs");
    host.join().unwrap()
}

/// Connects as soon as the forward is open.
fn connect_client(address: SocketAddr) -> TcpStream {
    let started = Instant::now();
    let stream = loop {
        match TcpStream::connect(address) {
            Ok(stream) => break stream,
            Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
        }
        thread::sleep(Duration::from_millis(10));
    };
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

#[test]
fn dhcp_configures_guests() {
    let switch = start_switch(|config| config.dns_upstream = Some("127.0.0.1:9".parse().unwrap()));
    let first = Guest::with_lease(1, port(switch.connect()));
    assert_eq!((first.address, first.dns), (Some(GUEST), Some(Ipv4Addr::new(10, 0, 2, 3))));
    let second = Guest::with_lease(2, port(switch.connect()));
    assert_eq!(second.address, Some(Ipv4Addr::new(10, 0, 2, 16)));
    drop(first);
    let reconnected = Guest::with_lease(1, port(switch.connect()));
    assert_eq!(reconnected.address, Some(GUEST));
}

#[test]
fn custom_subnet_works() {
    let switch = start_switch(|config| {
        add_echo_forward(config);
        config.set_subnet("192.168.7.0/24".parse().unwrap());
    });
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    assert_eq!(guest.address, Some(Ipv4Addr::new(192, 168, 7, 15)));
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        let mut stream = connect_client(address);
        stream.write_all(b"hello").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut echoed = Vec::new();
        stream.read_to_end(&mut echoed).unwrap();
        echoed
    });
    assert_eq!(run_with(&mut guest, host), b"hello");
}

#[test]
fn only_gateway_answers_ping() {
    let switch = start_switch(|_| {});
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let handle = guest.add_icmp(77);
    for (target, expects_reply) in [(GATEWAY, true), (Ipv4Addr::new(192, 0, 2, 1), false)] {
        let socket = guest.sockets.get_mut::<icmp::Socket>(handle);
        let repr = Icmpv4Repr::EchoRequest { ident: 77, seq_no: 1, data: b"pollux" };
        let payload = socket.send(repr.buffer_len(), target.into()).unwrap();
        repr.emit(&mut Icmpv4Packet::new_unchecked(payload), &ChecksumCapabilities::default());
        let limit = if expects_reply { TIMEOUT } else { Duration::from_millis(100) };
        let answered = guest.run_until(limit, |guest| guest.sockets.get_mut::<icmp::Socket>(handle).can_recv());
        assert_eq!(answered, expects_reply, "{target}");
        let _ = guest.sockets.get_mut::<icmp::Socket>(handle).recv();
    }
}

#[test]
fn forward_propagates_data_and_eof() {
    let switch = start_switch(add_echo_forward);
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        let mut stream = connect_client(address);
        let bytes: Vec<u8> = (0..3_000_000u32).map(|i| (i ^ (i >> 9)) as u8).collect();
        let mut writer = stream.try_clone().unwrap();
        let sent = bytes.clone();
        let writer_thread = thread::spawn(move || {
            writer.write_all(&sent).unwrap();
            writer.shutdown(Shutdown::Write).unwrap();
        });
        let mut echoed = Vec::new();
        stream.read_to_end(&mut echoed).unwrap();
        writer_thread.join().unwrap();
        assert!(echoed == bytes, "{} of {} bytes came back", echoed.len(), bytes.len());
    });
    run_with(&mut guest, host);
    let gateway = switch.stats.snapshot().gateway;
    assert_eq!((gateway.tcp_opened, gateway.tcp_failed), (1, 0), "{gateway:?}");
}

#[test]
fn concurrent_connections_are_isolated() {
    let switch = start_switch(add_echo_forward);
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        for round in 0..8u8 {
            let mut streams: Vec<TcpStream> = (0..4).map(|_| connect_client(address)).collect();
            for (i, stream) in streams.iter_mut().enumerate() {
                stream.write_all(&[round, i as u8, 3]).unwrap();
            }
            for (i, stream) in streams.iter_mut().enumerate() {
                let mut echoed = [0; 3];
                stream.read_exact(&mut echoed).unwrap();
                assert_eq!(echoed, [round, i as u8, 3]);
                stream.shutdown(Shutdown::Write).unwrap();
                assert_eq!(stream.read(&mut echoed).unwrap(), 0);
            }
        }
    });
    run_with(&mut guest, host);
}

#[test]
fn reset_propagates_both_ways() {
    let switch = start_switch(|config| {
        config.forwards = vec![pollux_gateway::Forward::loopback(pollux_gateway::Proto::Tcp, 9000)];
    });
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let handle = guest.connect((GATEWAY, 1), 1); // Creates a socket that is reused as a listener below.
    let address = switch.bound.forwards[0];
    for guest_resets in [true, false] {
        guest.tcp(handle).abort();
        guest.run_until(Duration::from_millis(20), |_| false);
        guest.tcp(handle).listen(9000).unwrap();
        let host = thread::spawn(move || {
            let mut stream = connect_client(address);
            stream.write_all(b"x").unwrap();
            if guest_resets {
                return stream.read(&mut [0; 8]).map_err(|error| error.kind());
            }
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
            Ok(0)
        });
        assert!(guest.run_until(TIMEOUT, |guest| guest.tcp(handle).can_recv()));
        if guest_resets {
            guest.tcp(handle).abort();
        } else {
            guest.tcp(handle).send_slice(b"y").unwrap();
        }
        let read = run_with(&mut guest, host);
        if guest_resets {
            assert_eq!(read, Err(ErrorKind::ConnectionReset));
        } else {
            // The socket is either listening again or closed.
            let reset = guest.run_until(TIMEOUT, |guest| !guest.tcp(handle).is_active());
            assert!(reset, "{}", guest.tcp(handle).state());
        }
    }
}

#[test]
fn client_waits_for_a_stalled_guest_until_its_port_is_gone() {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
    let switch = start_switch(|config| {
        add_echo_forward(config);
        config.connect_timeout = CONNECT_TIMEOUT;
    });
    let address = switch.bound.forwards[0];
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    assert!(guest.run_until(TIMEOUT, |_| TcpStream::connect(address).is_ok()));
    // From here on, the guest is stalled but its port stays connected.
    let mut stream = connect_client(address);
    stream.set_read_timeout(Some(CONNECT_TIMEOUT * 3 / 2)).unwrap();
    assert_eq!(stream.read(&mut [0; 8]).unwrap_err().kind(), ErrorKind::WouldBlock);
    drop(guest);
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(stream.read(&mut [0; 8]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn one_refused_client_keeps_forward_open() {
    let switch = start_switch(add_echo_forward);
    let address = switch.bound.forwards[0];
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    assert!(guest.run_until(TIMEOUT, |_| TcpStream::connect(address).is_ok()));
    guest.run_until(Duration::from_millis(100), |_| false);
    let mut refused = connect_client(address);
    refused.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    // The gateway probes the guest after it has reset the client. That probe must not be refused too.
    loop {
        guest.receive_frames(Duration::from_millis(5));
        let error = refused.read(&mut [0; 8]).unwrap_err().kind();
        if error != ErrorKind::WouldBlock {
            assert_eq!(error, ErrorKind::ConnectionReset);
            break;
        }
        guest.refuse_pending_connections();
    }
    for _ in 0..20 {
        TcpStream::connect(address).expect("the forward is open");
        guest.run_until(Duration::from_millis(10), |_| false);
    }
}

#[test]
fn forward_refuses_clients_without_guest() {
    let switch = start_switch(|config| {
        add_echo_forward(config);
        config.connect_timeout = Duration::from_millis(700);
    });
    let address = switch.bound.forwards[0];
    let is_refused = || TcpStream::connect(address).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
    assert!(is_refused(), "no guest is connected");
    let mut guest = Guest::new(1, port(switch.connect()));
    thread::sleep(Duration::from_millis(300));
    assert!(is_refused(), "the guest is still booting");
    assert!(guest.run_until(TIMEOUT, |guest| guest.address.is_some()));
    assert!(guest.run_until(TIMEOUT, |_| !is_refused()), "the guest is serving");
    // Let the last connection close.
    guest.run_until(Duration::from_millis(100), |_| false);
    let host = thread::spawn(move || {
        let mut stream = connect_client(address);
        stream.write_all(b"early").unwrap();
        let mut echoed = [0; 5];
        stream.read_exact(&mut echoed).unwrap();
        echoed
    });
    assert_eq!(&run_with(&mut guest, host), b"early");
    drop(guest.detach());
    let started = Instant::now();
    while !is_refused() {
        assert!(started.elapsed() < TIMEOUT, "the guest is gone and clients are still accepted");
        thread::sleep(Duration::from_millis(50));
    }
    assert!(
        started.elapsed() >= Duration::from_millis(600),
        "the forward must stay open during a failover: {:?}",
        started.elapsed()
    );
}

#[test]
fn probe_is_invisible_to_guest_server() {
    let switch = start_switch(add_echo_forward);
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let frames = || switch.stats.snapshot().gateway.frames_out;
    // The probe is repeated until this thread has responded. After that, there is no traffic.
    let started = Instant::now();
    loop {
        let before = frames();
        guest.run_until(Duration::from_millis(500), |_| false);
        if frames() == before {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "the probes do not end");
    }
    assert!(!guest.had_connection, "the probe must not establish a connection");
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        let mut stream = connect_client(address);
        stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).unwrap();
    });
    run_with(&mut guest, host);
    assert!(guest.had_connection, "a client establishes a connection");
}

#[test]
fn outbound_tcp_connects_or_is_refused() {
    let switch = start_switch(|_| {});
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let to = listener.local_addr().unwrap().port();
    let host = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = Vec::new();
        stream.read_to_end(&mut request).unwrap();
        stream.write_all(b"and an answer").unwrap();
        request
    });
    let handle = guest.connect((GATEWAY, to), 40_000);
    assert!(guest.run_until(TIMEOUT, |guest| guest.tcp(handle).may_send()));
    guest.tcp(handle).send_slice(b"a question").unwrap();
    guest.tcp(handle).close();
    assert_eq!(run_with(&mut guest, host), b"a question");
    assert!(guest.run_until(TIMEOUT, |guest| guest.tcp(handle).recv_queue() == 13));
    // The listener closed with its thread, so the next connection is refused immediately.
    let started = Instant::now();
    let refused = guest.connect((GATEWAY, to), 40_001);
    let forbidden = guest.connect((Ipv4Addr::new(10, 0, 2, 99), 80), 40_002);
    assert!(guest.run_until(TIMEOUT, |guest| guest.tcp(refused).state() == tcp::State::Closed));
    assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
    assert!(!guest.run_until(Duration::from_millis(50), |guest| guest.tcp(forbidden).may_send()));
}

#[test]
fn outbound_udp_and_dns_round_trip() {
    let upstream = UdpSocket::bind("127.0.0.1:0").unwrap();
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let dns_address = upstream.local_addr().unwrap();
    let switch = start_switch(|config| config.dns_upstream = Some(dns_address));
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let handle = guest.add_udp(5000);
    let to_server = IpEndpoint::new(GATEWAY.into(), server.local_addr().unwrap().port());
    let to_dns = IpEndpoint::new(guest.dns.unwrap().into(), 53);
    for (socket, to) in [(&server, to_server), (&upstream, to_dns)] {
        socket.set_nonblocking(true).unwrap();
        guest.udp(handle).send_slice(b"ping", to).unwrap();
        let mut bytes = [0; 64];
        let mut received = None;
        assert!(guest.run_until(TIMEOUT, |_| {
            received = socket.recv_from(&mut bytes).ok();
            received.is_some()
        }));
        let (n, from_switch) = received.unwrap();
        assert_eq!(&bytes[..n], b"ping");
        socket.send_to(b"pong", from_switch).unwrap();
        assert!(guest.run_until(TIMEOUT, |guest| guest.udp(handle).can_recv()));
        let (payload, from): (&[u8], udp::UdpMetadata) = guest.udp(handle).recv().unwrap();
        assert_eq!((payload, from.endpoint), (&b"pong"[..], to));
    }
}

#[test]
fn udp_forward_routes_replies_to_clients() {
    let switch = start_switch(|config| {
        config.forwards = vec![pollux_gateway::Forward::loopback(pollux_gateway::Proto::Udp, ECHO_PORT)];
    });
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        let clients: Vec<UdpSocket> = (0..3).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        for (i, client) in clients.iter().enumerate() {
            client.set_read_timeout(Some(TIMEOUT)).unwrap();
            client.send_to(&[i as u8; 9], address).unwrap();
        }
        for (i, client) in clients.iter().enumerate() {
            let mut bytes = [0; 64];
            let (n, from) = client.recv_from(&mut bytes).unwrap();
            assert_eq!((&bytes[..n], from), (&[i as u8; 9][..], address));
        }
    });
    run_with(&mut guest, host);
}

/// How the guest resumes after the outage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Recovery {
    /// On another port, with an announcement, while the old port is still open.
    OtherPort,
    /// On another port, after the old port was closed.
    AfterCrash,
    /// On another port, without an announcement.
    Unannounced,
    /// On the same port, as after a network failure.
    SamePort,
}

/// Runs a request-response client across an `outage`. Returns the longest latency, and the time from recovery
/// to the first response.
fn measure_outage(recovery: Recovery, outage: Duration) -> (Duration, Duration) {
    let switch = start_switch(add_echo_forward);
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let mut backup = port(switch.connect());
    let address = switch.bound.forwards[0];
    let (tx, responses) = channel();
    let host = thread::spawn(move || {
        let mut stream = connect_client(address);
        let mut max_latency = Duration::ZERO;
        let started = Instant::now();
        for round in 0u32.. {
            let sent_at = Instant::now();
            stream.write_all(&round.to_le_bytes()).unwrap();
            let mut echoed = [0; 4];
            stream.read_exact(&mut echoed).unwrap();
            assert_eq!(echoed, round.to_le_bytes());
            max_latency = max_latency.max(sent_at.elapsed());
            let _ = tx.send(Instant::now());
            if started.elapsed() > outage + Duration::from_millis(500) {
                break;
            }
        }
        max_latency
    });
    guest.run_until(Duration::from_millis(200), |_| false);
    let old = guest.detach().unwrap();
    let old = if recovery == Recovery::AfterCrash { None } else { Some(old) };
    thread::sleep(outage);
    while responses.try_recv().is_ok() {}
    let reconnected_at = Instant::now();
    match (recovery, old) {
        (Recovery::SamePort, Some(old)) => guest.resume(old),
        (Recovery::Unannounced, _) => {
            backup.sender.register_mac(&guest.registration(2));
            guest.resume(backup);
            // Any frame from the guest moves its MAC.
            guest.connect((GATEWAY, 1), 33_333);
        }
        _ => guest.attach(backup),
    }
    let mut first = None;
    guest.run_until(TIMEOUT, |_| {
        first = first.or_else(|| responses.try_recv().ok());
        host.is_finished()
    });
    let max_latency = host.join().expect("the connection survives");
    (max_latency, first.expect("a response after the failover") - reconnected_at)
}

#[test]
fn connection_resumes_promptly_after_failover() {
    for recovery in [Recovery::OtherPort, Recovery::AfterCrash, Recovery::Unannounced] {
        // Retransmissions at 200 ms and 600 ms are lost; the next would come 750 ms after the outage.
        let outage = Duration::from_millis(650);
        let (max_latency, first_response_delay) = measure_outage(recovery, outage);
        println!(
            "{recovery:?}: outage {outage:?}: longest wait {max_latency:?}, first response {first_response_delay:?} \
             after recovery"
        );
        assert!(max_latency >= outage / 2, "the outage must delay a request: {max_latency:?}");
        assert!(max_latency < Duration::from_secs(2), "{max_latency:?}");
        assert!(first_response_delay < Duration::from_millis(400), "{first_response_delay:?}");
    }
}

#[test]
fn outage_without_failover_ends_at_retransmission() {
    let outage = Duration::from_millis(300);
    let (max_latency, first_response_delay) = measure_outage(Recovery::SamePort, outage);
    println!("outage {outage:?}: longest wait {max_latency:?}, first response {first_response_delay:?} after recovery");
    // The retransmission at 200 ms is lost, and the one at 600 ms arrives.
    assert!(max_latency < Duration::from_millis(1500), "{max_latency:?}");
}

#[test]
fn excess_clients_wait_in_backlog() {
    let switch = start_switch(|config| {
        add_echo_forward(config);
        config.max_tcp_flows = 1;
    });
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        let mut first = connect_client(address);
        let mut second = connect_client(address);
        let mut byte = [0];
        first.write_all(b"1").and_then(|()| first.read_exact(&mut byte)).unwrap();
        second.write_all(b"2").unwrap();
        second.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let error_kind = second.read_exact(&mut byte).unwrap_err().kind();
        assert!(
            matches!(error_kind, ErrorKind::WouldBlock | ErrorKind::TimedOut),
            "expected a timeout, got {error_kind}"
        );
        drop(first);
        second.set_read_timeout(Some(TIMEOUT)).unwrap();
        second.read_exact(&mut byte).unwrap();
        byte
    });
    assert_eq!(run_with(&mut guest, host), *b"2");
}

#[test]
fn clients_of_one_guest_leave_connections_for_another() {
    const LIMIT: usize = 40;
    let switch = start_switch(|config| {
        add_echo_forward(config);
        config
            .forwards
            .push(pollux_gateway::Forward { guest: Some(Ipv4Addr::new(10, 0, 2, 16)), ..config.forwards[0] });
        config.max_tcp_flows = LIMIT;
    });
    let mut paused = Guest::with_lease(1, port(switch.connect()));
    let busy_address = switch.bound.forwards[0];
    let mut clients = vec![run_with(&mut paused, thread::spawn(move || connect_client(busy_address)))];
    for _ in 0..LIMIT {
        clients.push(connect_client(busy_address));
    }
    let mut other = Guest::with_lease(2, port(switch.connect()));
    let address = switch.bound.forwards[1];
    let host = thread::spawn(move || {
        let mut client = connect_client(address);
        client.write_all(b"x").unwrap();
        client.read_exact(&mut [0]).unwrap();
    });
    run_with(&mut other, host);
}

#[test]
fn unanswered_syn_refreshes_arp() {
    let switch = start_switch(add_echo_forward);
    let mut old = Guest::with_lease(1, port(switch.connect()));
    let address = switch.bound.forwards[0];
    let echo = move || {
        let mut stream = connect_client(address);
        let mut byte = [0];
        stream.write_all(b"x").and_then(|()| stream.read_exact(&mut byte)).unwrap();
    };
    run_with(&mut old, thread::spawn(echo));
    drop(old.detach());
    // The new guest has a static address and sends nothing until it gets an ARP request.
    let mut new = Guest::new(9, port(switch.connect()));
    new.set_static_address(GUEST, GATEWAY);
    let started = Instant::now();
    run_with(&mut new, thread::spawn(echo));
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
}

#[test]
fn spoofing_guest_receives_no_traffic() {
    let switch = start_switch(add_echo_forward);
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let mut attacker = port(switch.connect());
    let [attacker_mac, victim] = [[0x52, 0x54, 0, 0, 0, 66], guest.mac];
    let forgeries = [
        gratuitous_arp(attacker_mac, GUEST),
        gratuitous_arp(victim, GUEST),
        gratuitous_arp(attacker_mac, GATEWAY),
        [&GATEWAY_MAC[..], &victim, &[0x88, 0xb5, 0]].concat(),
    ];
    let address = switch.bound.forwards[0];
    for frame in &forgeries {
        attacker.sender.send(frame).and_then(|()| attacker.sender.flush()).unwrap();
        attacker.frames.recv_timeout(Duration::from_millis(50)).ok();
        while attacker.frames.try_recv().is_ok() {}
        let host = thread::spawn(move || {
            let mut stream = connect_client(address);
            let mut byte = [0];
            stream.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
            stream.write_all(b"x").and_then(|()| stream.read_exact(&mut byte)).unwrap();
        });
        run_with(&mut guest, host);
    }
    let to_attacker = |frame: &Vec<u8>| frame[..6] != [0xff; 6];
    assert_eq!(attacker.frames.try_iter().filter(to_attacker).count(), 0, "the attacker received unicast frames");
    let ports = switch.stats.snapshot().ports;
    assert_eq!(ports.iter().map(|port| port.forged).collect::<Vec<_>>(), [0, forgeries.len() as u64]);
}

#[test]
fn idle_switch_does_not_spin() {
    let switch = start_switch(add_echo_forward);
    let mut guest = Guest::with_lease(1, port(switch.connect()));
    let address = switch.bound.forwards[0];
    let host = thread::spawn(move || {
        let idle = connect_client(address);
        // This client writes without reading until all buffers are full.
        let full = connect_client(address);
        full.set_nonblocking(true).unwrap();
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(400) {
            if (&full).write(&[0; 65_536]).is_err() {
                thread::sleep(Duration::from_millis(5));
            }
        }
        let half_closed = connect_client(address);
        half_closed.shutdown(Shutdown::Write).unwrap();
        assert_eq!((&half_closed).read(&mut [0]).unwrap(), 0);
        (idle, full, half_closed)
    });
    let streams = run_with(&mut guest, host);
    let iterations = || switch.stats.snapshot().iterations;
    guest.run_until(Duration::from_millis(200), |_| false);
    let before = iterations();
    guest.run_until(Duration::from_millis(500), |_| false);
    let with_guest = iterations() - before;
    // While the guest is stalled, retransmissions back off.
    thread::sleep(Duration::from_millis(500));
    let without_guest = iterations() - before - with_guest;
    println!("iterations in 500 ms: {with_guest} with a running guest, {without_guest} with a stalled one");
    assert!(with_guest < 200 && without_guest < 50, "{with_guest} {without_guest}");
    drop(streams);
}
