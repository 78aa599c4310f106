//! Drives two machines with arbitrary socket operations, on a network that does anything to their frames.
//!
//! Invariants: nothing panics; every frame is well-formed; no alarm stays due; and unless frames are altered, each
//! stream delivers a prefix of what was sent.

use super::frames::{self, GROUP_V4, GROUP_V6, ipv4, ipv6, query};
use super::machine::{CLOSE, DGRAM, MS, Machine, RAW, SHUTDOWN, STREAM, icmp_socket, pattern};
use linux_raw_sys::net::*;
use pollux_types::Input;
use std::collections::VecDeque;

const MAX_SOCKETS: usize = 8;
const MAX_FRAMES: usize = 256;
const PROC_FILES: [&str; 5] =
    ["/proc/net/snmp", "/proc/net/snmp6", "/proc/net/sockstat", "/proc/net/ipv6_route", "/proc/net/raw"];
const OPTIONS: [(u32, u32); 8] = [
    (SOL_SOCKET, SO_KEEPALIVE),
    (SOL_SOCKET, SO_SNDBUF),
    (SOL_SOCKET, SO_RCVBUF),
    (SOL_TCP, TCP_KEEPIDLE),
    (SOL_TCP, TCP_KEEPINTVL),
    (SOL_TCP, TCP_USER_TIMEOUT),
    (SOL_TCP, TCP_MAXSEG),
    (SOL_TCP, TCP_NODELAY),
];

struct Stream {
    fd: u64,
    sent: usize,
    received: usize,
}

struct Side {
    number: u8,
    machine: Machine,
    listener: u64,
    streams: Vec<Stream>,
    /// The frames on their way to this side.
    incoming: VecDeque<Vec<u8>>,
}

impl Side {
    fn new(number: u8) -> Self {
        let mut machine = Machine::new(number);
        let listener = machine.serve(STREAM);
        let datagrams = machine.serve(DGRAM);
        assert_eq!([GROUP_V4, GROUP_V6].map(|group| machine.join(datagrams, group)), [0, 0]);
        for to in [ipv4(3 - number), ipv6(0xfe80, 3 - number)] {
            let (raw, _) = icmp_socket(&mut machine, RAW, to);
            machine.set_option(raw, SOL_IP, IP_RECVERR, 1);
        }
        machine.inject(frames::router_advertisement(number, 9000));
        Self { number, machine, listener, streams: Vec::new(), incoming: VecDeque::new() }
    }

    fn use_socket(&mut self, [operation, index, a, b]: [u8; 4], is_honest: bool) {
        let machine = &mut self.machine;
        let other = 3 - self.number;
        let len = 1 + usize::from(a) * (1 << (b % 9));
        let to = [ipv4(other), ipv6(0xfd00, other), ipv6(0xfe80, other), ipv4(7)][usize::from(b % 4)];
        let index = usize::from(index) % self.streams.len().max(1);
        let has_room = self.streams.len() < MAX_SOCKETS;
        match (operation % 32, self.streams.get_mut(index)) {
            (0, _) | (_, None) if has_room && a % 2 == 0 => {
                self.streams.push(Stream { fd: machine.connect(STREAM, to), sent: 0, received: 0 });
            }
            (1, _) if a % 4 == 0 => {
                let (fd, request) = icmp_socket(machine, DGRAM, to);
                _ = machine.send(fd, &request[..len.min(request.len())]);
                machine.syscall(CLOSE, &[fd]);
            }
            (1, _) if a % 16 == 1 => self.incoming.push_back(query(self.number, to, b & 4 == 0)),
            (1, _) if a % 16 == 2 => _ = machine.read_file(PROC_FILES[usize::from(b) % PROC_FILES.len()]),
            (1, _) => {
                let group = if to.is_ipv4() { GROUP_V4 } else { GROUP_V6 };
                let fd = machine.connect(DGRAM, if a % 4 == 1 { group } else { to });
                _ = machine.send(fd, &pattern(0, len));
                machine.syscall(CLOSE, &[fd]);
            }
            (2, Some(_)) => _ = machine.syscall(CLOSE, &[self.streams.swap_remove(index).fd]),
            (3, Some(stream)) => _ = machine.syscall(SHUTDOWN, &[stream.fd, u64::from(a % 3)]),
            (4, Some(stream)) => {
                let (level, name) = OPTIONS[usize::from(b % 8)];
                machine.set_option(stream.fd, level, name, 1 + u32::from(a) * 16);
            }
            (5, Some(stream)) => _ = machine.option(stream.fd, SOL_TCP, TCP_INFO, 0),
            (6..20, Some(stream)) => stream.sent += machine.send(stream.fd, &pattern(stream.sent, len)).unwrap_or(0),
            (_, Some(stream)) => {
                let bytes = machine.read(stream.fd, len).unwrap_or_default();
                assert!(!is_honest || bytes == pattern(stream.received, bytes.len()), "wrong data");
                stream.received += bytes.len();
            }
            _ => {}
        }
        if has_room && let fd @ ..1024 = self.machine.accept(self.listener) {
            self.streams.push(Stream { fd, sent: 0, received: 0 });
        }
    }

    fn receive(&mut self, [operation, a, b, c]: [u8; 4], is_honest: bool) {
        let Some(mut frame) = self.incoming.remove(usize::from(a) % self.incoming.len().max(1)) else { return };
        match operation % 8 {
            0 => return,
            1 => self.incoming.push_back(frame.clone()),
            _ if is_honest => {}
            2 => frame.truncate(b.into()),
            3 => frame = frames::router_advertisement(self.number, a.into()),
            _ => {}
        }
        if !is_honest && operation % 8 >= 3 {
            let at = 12 + usize::from(b) % (frame.len().min(112) - 12);
            frame[at] = if operation & 8 == 0 { c } else { frame[at].wrapping_add(c % 5).wrapping_sub(2) };
        }
        self.machine.inject(frames::seal(frame));
    }
}

/// Lets a DHCP client receive responses with one byte altered.
fn check_dhcp(bytes: &[u8]) {
    let mut machine = Machine::with_address(1, None);
    for &[kind, at, value, wait] in bytes.as_chunks().0 {
        for request in machine.take_frames().iter().filter(|frame| frames::dhcp_type(frame).is_some()) {
            let mut response = frames::dhcp_response(request, [2, 5, 5, 6][usize::from(kind % 4)]);
            let at = response.len() - 1 - usize::from(at);
            response[at] = value;
            machine.inject(response);
        }
        machine.advance(MS << (wait % 20));
    }
}

pub(crate) fn check(bytes: &[u8]) {
    let Some((mode, bytes)) = bytes.split_first() else { return };
    if mode % 16 == 15 {
        return check_dhcp(bytes);
    }
    let mut sides = [1, 2].map(Side::new);
    let is_honest = mode % 2 == 0;
    for &[selector, a, b, c, d] in bytes.as_chunks().0 {
        let [first, second] = &mut sides;
        let (side, other) = if selector % 2 == 0 { (first, second) } else { (second, first) };
        match selector / 2 % 32 {
            0..12 => side.use_socket([a, b, c, d], is_honest),
            12..20 => {
                for it in side.incoming.drain(..side.incoming.len().min(1 + usize::from(a))) {
                    side.machine.inject(it);
                }
            }
            20..26 => side.receive([a, b, c, d], is_honest),
            26 if a < 64 => side.machine.apply(&Input::LinkUp { slot: 0 }),
            26 => {
                let start = [a % 13, b % 8, 0, 0, 0, 0, c % 8, d];
                let sent = other.incoming.iter().rfind(|frame| frames::transport(frame).is_some());
                if let Some(frame) = sent {
                    side.machine.inject(frames::icmp_error(frame, start));
                }
            }
            27 | 28 => side.machine.block(),
            _ => {
                let ns = if b < 4 { (1000 * MS) << (a % 10) } else { 10_000 << (a % 16) };
                for machine in [&mut side.machine, &mut other.machine] {
                    machine.advance(ns);
                    assert!(machine.os.wake_time().is_none_or(|time| time.0 > machine.backend.now));
                }
            }
        }
        for from in 0..2 {
            let frames = sides[from].machine.take_frames();
            sides[1 - from].incoming.extend(frames);
            sides[1 - from].incoming.truncate(MAX_FRAMES);
        }
    }
}
