//! Single TCP segments: what a request costs, and what forged segments achieve.

use super::frames::{self, ACK, RST, SYN, TCP, ipv4, u32_at};
use super::link::{LAN, Network};
use super::machine::{BUFFER_BYTES, CLOSE, EAGAIN, LISTEN, MS, Machine, SECOND, STREAM, pattern};
use linux_raw_sys::errno;
use linux_raw_sys::net::{SO_BINDTOIFINDEX, SO_MAX_PACING_RATE, SOL_SOCKET, SOL_TCP, TCP_INFO};
use pollux_types::{Input, Output};

/// Offsets in an IPv4 frame.
const SEQUENCE: usize = 38;
const ACKNOWLEDGEMENT: usize = 42;
const FLAGS: usize = 47;
const FIRST_CLIENT_PORT: u16 = 32768;

/// Returns a segment from the client to the server.
fn segment(port: u16, sequence: u32, ack: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    let numbers = [u32::from(port) << 16 | 80, sequence, ack].map(u32::to_be_bytes);
    frames::packet(
        1,
        ipv4(2),
        ipv4(1),
        TCP,
        &[numbers.as_flattened(), &[0x50, flags, 255, 255, 0, 0, 0, 0], payload].concat(),
    )
}

fn connected() -> (Network, [u64; 2]) {
    let mut network = Network::new(LAN, 0);
    network.run_for(20 * SECOND);
    let fds = network.connect(ipv4(1));
    (network, fds)
}

#[test]
fn request_and_response_cost_one_frame_each() {
    let (Network { mut machines, .. }, fds) = connected();
    for (round, len) in [60_000; 10].into_iter().chain([10, 2000, 60_000]).enumerate() {
        for (from, to) in [(1, 0), (0, 1)] {
            assert_eq!(machines[from].send(fds[from], &pattern(0, len)), Ok(len));
            let mut frame_count = 0;
            let mut received = 0;
            while received < len {
                machines[from].block();
                for output in machines[from].take_outputs() {
                    let Output::Frames { slot, frames } = output else { continue };
                    frame_count += frames.count();
                    machines[to].apply(&Input::Frames { slot, frames });
                }
                received += machines[to].read(fds[to], BUFFER_BYTES).expect("read the message").len();
                // The first rounds open the congestion window.
                if received < len {
                    machines[to].block();
                    for frame in machines[to].take_frames() {
                        machines[from].inject(frame);
                    }
                }
            }
            assert!(
                round < 5 || (frame_count == 1 && !machines[to].os.has_output()),
                "round {round}: {frame_count} frames"
            );
        }
    }
}

#[test]
fn idle_connection_has_no_alarm_and_link_up_acknowledges_on_it() {
    let (mut network, _) = connected();
    let server = &mut network.machines[0];
    assert_eq!(server.os.wake_time(), None);
    server.apply(&Input::LinkUp { slot: 0 });
    let segments = server.take_frames().into_iter().filter(|frame| frames::transport(frame) == Some((TCP, 34)));
    assert_eq!(segments.map(|frame| frame[FLAGS]).collect::<Vec<_>>(), [ACK]);
}

#[test]
fn guessed_segments_get_only_a_challenge() {
    let (mut network, [fd, _]) = connected();
    let server = &mut network.machines[0];
    server.send(fd, b"x").expect("send a byte");
    let sent = server.take_frames().remove(0);
    let next = u32_at(&sent, ACKNOWLEDGEMENT);
    let ack = u32_at(&sent, SEQUENCE).wrapping_add(1);
    server.inject(segment(FIRST_CLIENT_PORT, next, ack, ACK, b""));
    for forged in [
        segment(FIRST_CLIENT_PORT, next.wrapping_add(100), 0, RST, b""),
        segment(FIRST_CLIENT_PORT, next.wrapping_add(100), 0, SYN, b""),
        segment(FIRST_CLIENT_PORT, next, ack.wrapping_sub(1 << 30), ACK, b"forged"),
        segment(FIRST_CLIENT_PORT, next, ack.wrapping_add(1), ACK, b"forged"),
    ] {
        server.advance(SECOND);
        for _ in 0..5 {
            server.inject(forged.clone());
        }
        let responses: Vec<_> =
            server.take_frames().iter().map(|it| (it[FLAGS], u32_at(it, ACKNOWLEDGEMENT))).collect();
        assert_eq!(responses, [(ACK, next)]);
        assert_eq!(server.read(fd, 10), Err(errno::EAGAIN));
    }
    // An ICMP error must quote a segment that is in flight.
    let mut stale = sent.clone();
    stale[SEQUENCE] ^= 0x40;
    server.inject(frames::too_big(&stale, 600));
    assert_eq!(server.option(fd, linux_raw_sys::net::SOL_TCP, linux_raw_sys::net::TCP_MAXSEG, 0), 1460);
    server.inject(segment(FIRST_CLIENT_PORT, next, 0, RST, b""));
    assert_eq!(server.read(fd, 10), Err(errno::ECONNRESET));
}

#[test]
fn clients_connect_during_a_syn_flood() {
    let mut network = Network::new(LAN, 0);
    let listener = network.machines[0].serve(STREAM);
    network.machines[1].connect(STREAM, ipv4(1));
    network.run_for(10 * MS);
    let [server, client] = &mut network.machines;
    server.accept(listener);
    for port in 1..5000 {
        server.inject(segment(port, 7, 0, SYN, b""));
    }
    assert_eq!(server.take_frames().len(), 4999);
    server.inject(segment(6000, 8, 12345, ACK, b""));
    assert_eq!(server.take_frames()[0][FLAGS], RST, "a guessed cookie");
    let fd = client.connect(STREAM, ipv4(1));
    network.run_for(10 * MS);
    assert_eq!(network.machines[1].send(fd, &pattern(0, 60_000)), Ok(60_000));
    network.run_for(10 * MS);
    let server = &mut network.machines[0];
    let accepted = server.accept(listener);
    assert_eq!(server.read(accepted, BUFFER_BYTES), Ok(pattern(0, 60_000)));
    let options = server.option(accepted, linux_raw_sys::net::SOL_TCP, linux_raw_sys::net::TCP_INFO, 4);
    assert_eq!(options >> 8, 0x7706, "the cookie keeps SACK and the window scale");
    assert_eq!(server.accept(listener), EAGAIN);
}

#[test]
fn cookie_is_valid_after_a_repeated_syn_has_got_state() {
    let (mut network, _) = connected();
    let server = &mut network.machines[0];
    let acks: Vec<u32> = (1000..1256).map(|port| start_handshake(server, port)).collect();
    let cookie_ack = start_handshake(server, 2000);
    server.inject(segment(1000, 1, acks[0], ACK, b""));
    assert_ne!(start_handshake(server, 2000), cookie_ack);
    server.inject(segment(2000, 1, cookie_ack, ACK, b"x"));
    assert!(server.take_frames().iter().all(|frame| frame[FLAGS] & RST == 0));
    assert_eq!(established_count(server), 3);
}

#[test]
fn every_client_that_got_a_cookie_is_connected() {
    let mut network = Network::new(LAN, 0);
    network.machines[0] = Machine::with_sysctl(1, "net.core.somaxconn", "300");
    network.run_for(20 * SECOND);
    network.connect(ipv4(1));
    let server = &mut network.machines[0];
    let acks: Vec<u32> = (1000..2000).map(|port| start_handshake(server, port)).collect();
    for (port, ack) in (1000..).zip(acks) {
        server.inject(segment(port, 1, ack, ACK, b""));
    }
    assert_eq!(established_count(server), 1001);
}

#[test]
fn clients_wait_at_the_limit_on_sockets() {
    let (mut network, _) = connected();
    let server = &mut network.machines[0];
    let ack = start_handshake(server, 1000);
    let fds = server.open_all_sockets();
    server.inject(segment(1000, 1, ack, ACK, b""));
    server.inject(segment(1001, 0, 0, SYN, b""));
    assert!(server.take_frames().is_empty(), "neither client gets a reset");
    assert_eq!(established_count(server), 2);
    for &fd in &fds[..2] {
        server.syscall(CLOSE, &[fd]);
    }
    start_handshake(server, 1001);
}

#[test]
fn accept_responds_to_the_syn_that_a_full_queue_has_delayed() {
    let mut network = Network::new(LAN, 0);
    let listener = network.machines[0].serve(STREAM);
    network.machines[0].syscall(LISTEN, &[listener, 0]);
    for _ in 0..2 {
        network.machines[1].connect(STREAM, ipv4(1));
        network.run_for(10 * MS);
    }
    assert_eq!(established_count(&mut network.machines[0]), 1);
    for _ in 0..2 {
        assert_ne!(network.machines[0].accept(listener), EAGAIN);
        network.run_for(10 * MS);
    }
}

#[test]
fn connection_sends_at_its_pacing_rate() {
    let (mut network, [server_fd, client_fd]) = connected();
    network.machines[0].set_option(server_fd, SOL_SOCKET, SO_MAX_PACING_RATE, 100_000);
    assert_eq!(network.machines[0].send(server_fd, &pattern(0, 60_000)), Ok(60_000));
    network.run_for(300 * MS);
    let first = network.machines[1].read(client_fd, BUFFER_BYTES).expect("read the first half");
    assert!((28_000..34_000).contains(&first.len()), "{} bytes", first.len());
    network.run_for(320 * MS);
    assert_eq!(network.machines[1].read(client_fd, BUFFER_BYTES), Ok(pattern(first.len(), 60_000 - first.len())));
}

#[test]
fn listener_on_the_loopback_device_refuses_other_machines() {
    let mut network = Network::new(LAN, 0);
    let listener = network.machines[0].serve(STREAM);
    for (device, expected) in [(1, 0), (2, 1)] {
        network.machines[0].set_option(listener, SOL_SOCKET, SO_BINDTOIFINDEX, device);
        network.machines[1].connect(STREAM, ipv4(1));
        network.run_for(10 * MS);
        assert_eq!(established_count(&mut network.machines[0]), expected);
    }
}

/// Returns `CurrEstab`.
fn established_count(server: &mut Machine) -> usize {
    let text = server.read_file("/proc/net/snmp");
    let values = text.lines().rfind(|line| line.starts_with("Tcp:")).expect("find the line of TCP");
    values.split(' ').nth(9).expect("find the column").parse().expect("parse the count")
}

#[test]
fn initial_sequence_numbers_depend_on_the_ports_and_the_seed() {
    let numbers = |seed: Option<u8>| {
        let (mut network, _) = connected();
        let server: &mut Machine = &mut network.machines[0];
        if let Some(seed) = seed {
            server.apply(&Input::Entropy { slot: 0, request: Default::default(), bytes: vec![seed; 32] })
        }
        for port in 1..=8 {
            server.inject(segment(port, 7, 0, SYN, b""));
        }
        server.take_frames().iter().map(|frame| u32_at(frame, SEQUENCE)).collect::<Vec<_>>()
    };
    assert_eq!(numbers(None), numbers(None));
    let mut all = [numbers(None), numbers(Some(1))].concat();
    all.sort_unstable();
    assert!(all.len() == 16 && all.windows(2).all(|pair| pair[1] - pair[0] > 10_000), "{all:?}");
}

#[test]
fn time_wait_repeats_the_last_acknowledgement() {
    let (mut network, [server_fd, client_fd]) = connected();
    network.machines[0].syscall(CLOSE, &[server_fd]);
    network.run_for(10 * MS);
    let [server, client] = &mut network.machines;
    client.syscall(CLOSE, &[client_fd]);
    let fin = client.take_frames().remove(0);
    for (wait, flags) in [(0, ACK), (10 * SECOND, ACK), (51 * SECOND, RST)] {
        server.advance(wait);
        server.inject(fin.clone());
        assert_eq!(server.take_frames()[0][FLAGS], flags);
    }
}

#[test]
fn buffers_of_all_connections_are_bounded_by_the_memory_size() {
    let mut network = Network::new(LAN, 0);
    let listener = network.machines[0].serve(STREAM);
    for _ in 0..300 {
        _ = network.machines[1].connect(STREAM, ipv4(1));
    }
    network.run_for(10 * MS);
    let server = &mut network.machines[0];
    let data = pattern(0, BUFFER_BYTES);
    let mut total = 0;
    for _ in 0..300 {
        let fd = server.accept(listener);
        let queued: usize = std::iter::from_fn(|| server.send(fd, &data).ok()).sum();
        assert!(queued > 0, "every connection can make progress");
        total += queued as u64;
    }
    let memory = server.os.config().max_memory;
    assert!((memory / 2..memory * 5 / 4).contains(&total), "{total} bytes are queued");
}

#[test]
fn bytes_beyond_a_gap_do_not_use_up_the_memory() {
    let (mut network, [fd, _]) = connected();
    let server = &mut network.machines[0];
    let port = |index: u64| 1000 + index as u16;
    for index in 0..server.os.config().max_memory / 100_000 {
        server.inject(segment(port(index), 0, 0, SYN, b""));
        let ack = u32_at(&server.take_frames()[0], SEQUENCE).wrapping_add(1);
        server.inject(segment(port(index), 1, ack, ACK, b"x"));
        server.inject(segment(port(index), 60_000, ack, ACK, b"x"));
        // The response has opened the window further.
        server.inject(segment(port(index), 250_000, ack, ACK, b"x"));
        server.take_frames();
    }
    assert_eq!(server.send(fd, &pattern(0, 60_000)), Ok(60_000));
}

#[test]
fn link_up_during_a_connect_keeps_the_handshake() {
    let (Network { machines: [mut server, mut client], .. }, _) = connected();
    client.connect(STREAM, ipv4(1));
    client.apply(&Input::LinkUp { slot: 0 });
    let is_tcp = |frame: &Vec<u8>| frames::transport(frame) == Some((TCP, 34));
    let syn = client.take_frames().into_iter().find(is_tcp).expect("the client sends a SYN");
    server.inject(syn.clone());
    for frame in server.take_frames() {
        client.inject(frame);
    }
    let sent: Vec<_> = client.take_frames().iter().map(|it| (it[FLAGS], u32_at(it, SEQUENCE))).collect();
    assert_eq!(sent, [(ACK, u32_at(&syn, SEQUENCE).wrapping_add(1))]);
}

#[test]
fn retransmission_timeout_is_200_ms_on_a_fast_link() {
    const RTO_US: usize = 8;
    let (mut network, [server, _]) = connected();
    let timeout_us = network.machines[0].option(server, SOL_TCP, TCP_INFO, RTO_US);
    assert!((200_000..205_000).contains(&timeout_us), "{timeout_us}");
}

#[test]
fn segment_after_a_gap_is_acknowledged_selectively() {
    const SACK_WITH_ONE_BLOCK: [u8; 2] = [5, 10];
    let (Network { machines: [mut server, mut client], .. }, [_, fd]) = connected();
    assert_eq!(client.send(fd, &pattern(0, 2 * 1460)), Ok(2 * 1460));
    let second = client.take_frames().swap_remove(1);
    let block = [0, 1460].map(|offset| u32_at(&second, SEQUENCE).wrapping_add(offset).to_be_bytes());
    server.inject(second);
    server.block();
    assert!(server.take_frames()[0].ends_with(&[&SACK_WITH_ONE_BLOCK, block.as_flattened()].concat()));
}

/// Sends a SYN from `port`, and returns the number that acknowledges the response.
fn start_handshake(server: &mut Machine, port: u16) -> u32 {
    server.take_outputs();
    server.inject(segment(port, 0, 0, SYN, b""));
    u32_at(&server.take_frames()[0], SEQUENCE).wrapping_add(1)
}

/// Returns what the buffers of all connections take.
fn connection_bytes(server: &mut Machine) -> u64 {
    let text = server.read_file("/proc/net/sockstat");
    let line = text.lines().find(|line| line.starts_with("TCP:")).expect("find the line of TCP");
    4096 * line.rsplit(' ').next().unwrap_or_default().parse::<u64>().expect("parse the number of pages")
}

#[test]
fn frames_that_a_batch_of_inputs_causes_are_bounded_and_none_is_lost() {
    let (mut network, [fd, client]) = connected();
    let server = &mut network.machines[0];
    assert_eq!(server.send(fd, &pattern(0, 14_000)), Ok(14_000));
    let sent = server.take_frames().remove(0);
    for mtu in (600..1500).rev() {
        server.inject(frames::too_big(&sent, mtu));
    }
    let bytes: usize = server.take_frames().iter().map(Vec::len).sum();
    assert!(bytes < 2 << 20, "{bytes}");
    network.run_for(5 * MS);
    assert_eq!(network.machines[1].read(client, BUFFER_BYTES), Ok(pattern(0, 14_000)));
}

#[test]
fn gaps_take_little_memory_and_none_after_a_fin_or_under_pressure() {
    const FIN: u8 = 1;
    for is_closed in [false, true] {
        let (mut network, _) = connected();
        let server = &mut network.machines[0];
        for port in 1000..1120 {
            let ack = start_handshake(server, port);
            server.inject(segment(port, 1, ack, ACK, b""));
            server.inject(segment(port, 30_000, ack, ACK, b"x"));
            if is_closed {
                server.inject(segment(port, 1, ack, ACK | FIN, b""));
            }
        }
        assert!(connection_bytes(server) < 5 << 20);
        server.os.set_memory_short(true);
        server.os.set_memory_short(false);
        assert!(connection_bytes(server) < 1 << 20, "closed: {is_closed}");
    }
}

#[test]
fn data_that_completes_a_handshake_with_a_cookie_is_limited_too() {
    let (mut network, _) = connected();
    let server = &mut network.machines[0];
    for port in 1000..1256 {
        start_handshake(server, port);
    }
    let data = pattern(0, 60_000);
    for port in 2000..2400 {
        let ack = start_handshake(server, port);
        server.inject(segment(port, 1, ack, ACK, &data));
    }
    let memory = server.os.config().max_memory;
    assert!((memory / 2..memory * 3 / 4).contains(&connection_bytes(server)));
}

#[test]
fn large_gaps_of_others_do_not_discard_the_data_after_a_small_one() {
    let (Network { machines: [mut server, mut client], .. }, fds) = connected();
    assert_eq!(client.send(fds[1], &pattern(0, 2000)), Ok(2000));
    let mut sent = client.take_frames();
    server.inject(sent.remove(1));
    for port in 1000..1050 {
        let ack = start_handshake(&mut server, port);
        server.inject(segment(port, 60_000, ack, ACK, b"x"));
    }
    server.inject(sent.remove(0));
    assert_eq!(server.read(fds[0], BUFFER_BYTES), Ok(pattern(0, 2000)));
}
