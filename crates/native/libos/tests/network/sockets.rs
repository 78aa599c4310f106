//! Concurrent connections, long idle periods and bound addresses.

use super::machine::*;
use linux_raw_sys::net::{
    SO_BROADCAST, SO_KEEPALIVE, SOL_SOCKET, SOL_TCP, TCP_INFO, TCP_KEEPCNT, TCP_KEEPIDLE, TCP_KEEPINTVL,
    TCP_USER_TIMEOUT,
};
use pollux_libos::{AddressSpaceId, Backend};
use pollux_types::{Input, VirtTime};

const EINVAL: u64 = -22i64 as u64;
const EHOSTUNREACH: u64 = -113i64 as u64;
const ETIMEDOUT: u64 = -110i64 as u64;

impl Machine {
    /// Loses all frames for `seconds`. Returns the result of a read afterwards.
    fn read_after_silence(&mut self, fd: u64, seconds: u64) -> u64 {
        for _ in 0..seconds * 10 {
            self.backend.now += 100_000_000;
            self.os.tick(&mut self.regs, &mut self.backend);
            while self.os.take_output().is_some() {}
        }
        self.syscall(READ, &[fd, self.scratch, 16])
    }

    fn deliver_frames_to(&mut self, other: &mut Self) {
        self.os.tick(&mut self.regs, &mut self.backend);
        for frame in self.take_frames() {
            other.inject(frame);
        }
    }
}

fn run_network(ms: u64, a: &mut Machine, b: &mut Machine) {
    for _ in 0..20 {
        a.backend.now += ms * 50_000;
        b.backend.now = a.backend.now;
        a.deliver_frames_to(b);
        b.deliver_frames_to(a);
    }
}

/// Returns a server and a client with the descriptors of `N` concurrently opened connections.
fn open_connections<const N: usize>() -> [(Machine, [u64; N]); 2] {
    let mut server = Machine::new(1);
    let mut client = Machine::new(2);
    let listener = server.syscall(SOCKET, &[2, 1 | NONBLOCK, 0]);
    assert_eq!(server.syscall(BIND, &[listener, server.scratch, 16]), 0);
    assert_eq!(server.syscall(LISTEN, &[listener, 511]), 0);
    let client_fds = [(); N].map(|()| client.syscall(SOCKET, &[2, 1 | NONBLOCK, 0]));
    for fd in client_fds {
        client.syscall(CONNECT, &[fd, client.scratch, 16]);
    }
    run_network(1, &mut server, &mut client);
    let server_fds = client_fds.map(|_| server.syscall(ACCEPT4, &[listener, 0, 0, NONBLOCK]));
    [(server, server_fds), (client, client_fds)]
}

#[test]
fn connection_of_a_restarted_peer_is_reset() {
    const ECONNRESET: u64 = -104i64 as u64;
    for peer_announces_itself in [false, true] {
        let [(mut server, [stale]), (mut old, [fd])] = open_connections();
        // Advance the sequence number, because both clients have the same seed.
        assert_eq!(old.syscall(WRITE, &[fd, old.scratch, 1]), 1);
        run_network(1, &mut server, &mut old);
        assert_eq!(server.syscall(READ, &[stale, server.scratch + 16, 1]), 1);
        let mut client = Machine::new(2);
        if peer_announces_itself {
            let mac = [2, 0, 0, 0, 0, 2];
            let ip = [10, 0, 0, 2];
            let frame = [&[0xff; 6][..], &mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1], &mac, &ip, &[0; 6], &ip].concat();
            server.os.apply(&Input::Packet { slot: 0, frame }, VirtTime(server.backend.now));
        } else {
            // The new connection has the same ports as the old one.
            let fd = client.syscall(SOCKET, &[2, 1 | NONBLOCK, 0]);
            client.syscall(CONNECT, &[fd, client.scratch, 16]);
        }
        run_network(3000, &mut server, &mut client);
        assert_eq!(server.syscall(READ, &[stale, server.scratch, 16]), ECONNRESET, "{peer_announces_itself}");
    }
}

#[test]
fn unresolved_neighbor_does_not_delay_another() {
    for kind in [1, 2] {
        let mut server = Machine::new(1);
        let mut client = Machine::new(2);
        let listener = server.syscall(SOCKET, &[2, kind | NONBLOCK, 0]);
        assert_eq!(server.syscall(BIND, &[listener, server.scratch, 16]), 0);
        server.syscall(LISTEN, &[listener, 1]);
        for last_octet in [7, 1] {
            client.backend.write(AddressSpaceId(1), client.scratch + 7, &[last_octet]).expect("write to the stack");
            let fd = client.syscall(SOCKET, &[2, kind | NONBLOCK, 0]);
            client.syscall(CONNECT, &[fd, client.scratch, 16]);
            client.syscall(WRITE, &[fd, client.scratch, 1]);
        }
        run_network(1, &mut server, &mut client);
        match kind {
            1 => assert_ne!(server.syscall(ACCEPT4, &[listener, 0, 0, NONBLOCK]), EAGAIN),
            _ => assert_eq!(server.syscall(READ, &[listener, server.scratch + 16, 16]), 1),
        }
    }
}

#[test]
fn data_is_readable_after_time_wait() {
    let [(mut server, [server_fd]), (mut client, [client_fd])] = open_connections();
    client.syscall(SHUTDOWN, &[client_fd, 1]);
    run_network(1, &mut server, &mut client);
    assert_eq!(server.syscall(WRITE, &[server_fd, server.scratch - 50_000, 50_000]), 50_000);
    server.syscall(CLOSE, &[server_fd]);
    run_network(100, &mut server, &mut client);
    run_network(60_000, &mut server, &mut client);
    assert_eq!(
        [(); 3].map(|()| client.syscall(READ, &[client_fd, client.scratch - 50_000, 30_000])),
        [30_000, 20_000, 0]
    );
}

#[test]
fn many_idle_connections_survive_and_close_cleanly() {
    let [(mut server, server_fds), (mut client, client_fds)] = open_connections::<300>();
    run_network(3_600_000, &mut server, &mut client);
    for fd in client_fds {
        assert_eq!((client.syscall(WRITE, &[fd, client.scratch, 5]), client.syscall(CLOSE, &[fd])), (5, 0));
    }
    run_network(1, &mut server, &mut client);
    for fd in server_fds {
        assert_eq!([(); 2].map(|()| server.syscall(READ, &[fd, server.scratch, 16])), [5, 0]);
        server.syscall(CLOSE, &[fd]);
    }
    run_network(100, &mut server, &mut client);
    assert_eq!((server.os.wake_time(), client.os.wake_time()), (None, None), "closed connections must leave no alarms");
}

#[test]
fn keep_alive_ends_a_connection_only_if_the_peer_is_gone() {
    let [(mut server, [fd]), (mut client, _)] = open_connections();
    server.set_option(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
    for (name, value) in [(TCP_KEEPIDLE, 10), (TCP_KEEPINTVL, 2), (TCP_KEEPCNT, 3)] {
        server.set_option(fd, SOL_TCP, name, value);
    }
    // The second pace skips whole keep-alive periods, as the clock does after a long pause.
    for ms in [10_000, 10_000, 10_000, 1_000_000] {
        run_network(ms, &mut server, &mut client);
        assert_eq!(server.syscall(READ, &[fd, server.scratch, 16]), EAGAIN);
    }
    assert_eq!([15, 2].map(|seconds| server.read_after_silence(fd, seconds)), [EAGAIN, ETIMEDOUT]);
}

#[test]
fn probe_that_a_failover_has_lost_is_repeated() {
    let [(mut server, [fd]), (mut client, _)] = open_connections();
    server.set_option(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
    for (name, value) in [(TCP_KEEPIDLE, 1), (TCP_KEEPINTVL, 2), (TCP_USER_TIMEOUT, 3000)] {
        server.set_option(fd, SOL_TCP, name, value);
    }
    assert_eq!(server.read_after_silence(fd, 2), EAGAIN);
    server.backend.now += 5 * SECOND;
    server.apply(&Input::LinkUp { slot: 0 });
    run_network(1000, &mut server, &mut client);
    assert_eq!(server.syscall(READ, &[fd, server.scratch, 16]), EAGAIN);
}

#[test]
fn failover_does_not_count_towards_the_user_timeout() {
    let [(mut server, [fd]), _] = open_connections();
    server.set_option(fd, SOL_TCP, TCP_USER_TIMEOUT, 3000);
    assert_eq!(server.send(fd, b"lost"), Ok(4));
    server.advance(MS);
    server.backend.now += 5 * SECOND;
    server.apply(&Input::LinkUp { slot: 0 });
    assert_eq!([2, 2].map(|seconds| server.read_after_silence(fd, seconds)), [EAGAIN, ETIMEDOUT]);
}

#[test]
fn failover_retransmits_more_than_one_burst_without_a_timeout() {
    const CONNECTIONS: usize = 300;
    const BYTES: usize = 14_000;
    const BACKOFF_OFFSET: usize = 4;
    let [(mut server, fds), _] = open_connections::<CONNECTIONS>();
    let sent_bytes = |server: &mut Machine| server.take_frames().iter().map(Vec::len).sum::<usize>();
    for fd in fds {
        assert_eq!(server.send(fd, &[0; BYTES]), Ok(BYTES));
    }
    // The loss probes are lost too.
    for _ in 0..50 {
        server.advance(MS);
    }
    server.take_frames();
    server.backend.now += 500 * MS;
    server.apply(&Input::LinkUp { slot: 0 });
    let first_burst = sent_bytes(&mut server);
    assert!(first_burst < CONNECTIONS * BYTES, "the test must exceed one burst");
    for _ in 0..20 {
        server.advance(MS);
    }
    for fd in fds {
        assert_eq!(server.option(fd, SOL_TCP, TCP_INFO, BACKOFF_OFFSET) & 0xff, 0);
    }
    assert!(first_burst + sent_bytes(&mut server) >= CONNECTIONS * BYTES);
}

#[test]
fn unacknowledged_data_times_out() {
    // As on Linux, the error names the cause once the neighbor has stopped responding to ARP.
    for (option_ms, seconds, error) in [(5000, 5, ETIMEDOUT), (0, 925, EHOSTUNREACH)] {
        let [(mut server, [fd]), _] = open_connections();
        server.set_option(fd, SOL_TCP, TCP_USER_TIMEOUT, option_ms);
        assert_eq!(server.read_after_silence(fd, 10), EAGAIN, "an idle connection has no timeout");
        assert_eq!(server.syscall(WRITE, &[fd, server.scratch, 5]), 5);
        assert_eq!([seconds - 1, 2].map(|seconds| server.read_after_silence(fd, seconds)), [EAGAIN, error]);
    }
}

const LOOPBACK: [u8; 4] = [127, 0, 0, 1];

/// A `sockaddr_in` with port 80.
fn v4(ip: [u8; 4]) -> Vec<u8> {
    [&SERVER[..4], &ip, &[0; 8]].concat()
}

/// A `sockaddr_in6` with port 80.
fn v6(ip: u128) -> Vec<u8> {
    [&[10, 0, 0, 80, 0, 0, 0, 0][..], &ip.to_be_bytes(), &[0; 4]].concat()
}

impl Machine {
    /// Creates a non-blocking socket with `SO_REUSEADDR` and binds it to `address`. IPv6 sockets also get
    /// `IPV6_V6ONLY`.
    fn bind_socket(&mut self, kind: u64, address: &[u8]) -> u64 {
        let fd = self.syscall(SOCKET, &[address[0].into(), kind | NONBLOCK, 0]);
        let on = self.copy_to_guest(&1u32.to_le_bytes());
        assert_eq!(self.syscall(SETSOCKOPT, &[fd, 1, 2, on, 4]), 0);
        if address[0] == 10 {
            assert_eq!(self.syscall(SETSOCKOPT, &[fd, 41, 26, on, 4]), 0);
        }
        let at = self.copy_to_guest(address);
        assert_eq!(self.syscall(BIND, &[fd, at, address.len() as u64]), 0);
        fd
    }

    fn send_datagram(&mut self, fd: u64, to: [u8; 4]) -> u64 {
        let at = self.copy_to_guest(&v4(to));
        self.syscall(SENDTO, &[fd, self.scratch, 5, 0, at, 16])
    }

    fn receive(&mut self, fd: u64) -> u64 {
        self.syscall(READ, &[fd, self.scratch + 128, 16])
    }
}

#[test]
fn udp_loopback_sockets_are_unreachable_from_the_nic() {
    let mut server = Machine::new(1);
    let mut client = Machine::new(2);
    let private = [v4(LOOPBACK), v6(1), v6(0)].map(|address| server.bind_socket(DGRAM, &address));
    let sender = client.bind_socket(DGRAM, &v4([0; 4]));
    assert_eq!(client.send_datagram(sender, [10, 0, 0, 1]), 5);
    run_network(10, &mut server, &mut client);
    assert_eq!(private.map(|fd| server.receive(fd)), [EAGAIN; 3]);

    let public = server.bind_socket(DGRAM, &v4([10, 0, 0, 1]));
    let on = client.copy_to_guest(&1i32.to_le_bytes());
    assert_eq!(client.syscall(SETSOCKOPT, &[sender, SOL_SOCKET.into(), SO_BROADCAST.into(), on, 4]), 0);
    for to in [[10, 0, 0, 1], [10, 0, 0, 255]] {
        assert_eq!(client.send_datagram(sender, to), 5);
    }
    run_network(10, &mut server, &mut client);
    assert_eq!(
        [(); 2].map(|()| server.receive(public)),
        [5, EAGAIN],
        "the socket must receive the unicast datagram but not the broadcast"
    );
    assert_eq!(private.map(|fd| server.receive(fd)), [EAGAIN; 3]);
    assert_eq!(server.send_datagram(private[0], [10, 0, 0, 2]), EINVAL);
}

#[test]
fn tcp_loopback_listeners_are_unreachable_from_the_nic() {
    for (address, is_reachable) in [(v4(LOOPBACK), false), (v6(1), false), (v6(0), false), (v4([0; 4]), true)] {
        let mut server = Machine::new(1);
        let mut client = Machine::new(2);
        let listener = server.bind_socket(STREAM, &address);
        assert_eq!(server.syscall(LISTEN, &[listener, 1]), 0);
        let private = client.bind_socket(STREAM, &v4(LOOPBACK));
        assert_eq!(client.syscall(CONNECT, &[private, client.scratch, 16]), EINVAL);
        let fd = client.syscall(SOCKET, &[2, STREAM | NONBLOCK, 0]);
        client.syscall(CONNECT, &[fd, client.scratch, 16]);
        run_network(10, &mut server, &mut client);
        assert_eq!(server.syscall(ACCEPT4, &[listener, 0, 0, 0]) != EAGAIN, is_reachable, "{address:?}");
    }
}

#[test]
fn nic_drops_packets_with_local_addresses() {
    let own = [10, 0, 0, 1];
    let peer = [10, 0, 0, 2];
    let mut server = Machine::new(1);
    let fd = server.bind_socket(DGRAM, &v4([0; 4]));
    for (from, to, expected) in [(peer, own, 1), (LOOPBACK, own, EAGAIN), (own, own, EAGAIN), (peer, LOOPBACK, EAGAIN)]
    {
        let mut ip = [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0][..], &from, &to].concat();
        smoltcp::wire::Ipv4Packet::new_unchecked(&mut ip).fill_checksum();
        let ethernet = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];
        let udp = [0, 9, 0, 80, 0, 9, 0, 0, b'x'];
        server.os.apply(&Input::Packet { slot: 0, frame: [&ethernet[..], &ip, &udp].concat() }, VirtTime(0));
        assert_eq!(server.receive(fd), expected, "from {from:?} to {to:?}");
    }
}

#[test]
fn link_up_retransmits_on_every_connection() {
    let [(mut server, server_fds), (mut client, client_fds)] = open_connections::<300>();
    for fd in server_fds {
        assert_eq!(server.send(fd, b"lost"), Ok(4));
    }
    server.take_frames();
    server.apply(&Input::LinkUp { slot: 0 });
    run_network(0, &mut server, &mut client);
    for fd in client_fds {
        assert_eq!(client.read(fd, 8), Ok(b"lost".to_vec()));
    }
}

/// One socket sends to a dead address first, and then to ten neighbors.
#[test]
fn neighbors_are_resolved_at_the_same_time() {
    let mut sender = Machine::new(1);
    let mut neighbors = Vec::from_iter((10..20).map(Machine::new));
    let fd = sender.syscall(SOCKET, &[2, DGRAM, 0]);
    let receivers = Vec::from_iter(neighbors.iter_mut().map(|it| it.serve(DGRAM)));
    for number in 9..20 {
        let address = sender.copy_to_guest(&sockaddr([10, 0, 0, number].into()));
        assert_eq!(sender.syscall(SENDTO, &[fd, address, 1, 0, address, 16]), 1);
    }
    for _ in 0..2 {
        let frames = sender.take_frames();
        for neighbor in &mut neighbors {
            for frame in frames.iter() {
                neighbor.inject(frame.clone());
            }
            neighbor.deliver_frames_to(&mut sender);
        }
    }
    assert!(neighbors.iter_mut().zip(receivers).all(|(neighbor, fd)| neighbor.read(fd, 8).is_ok()));
}
