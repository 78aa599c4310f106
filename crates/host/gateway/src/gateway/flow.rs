//! One TCP flow, which copies bytes directly between a host socket and a smoltcp socket.
//!
//! Invariants: data waits only in the two bounded socket buffers, so back-pressure propagates. Half-close and
//! reset propagate too. An open flow survives any period of guest inactivity, and therefore a failover.
//! Keepalives detect dead peers: always on the host side, and on the guest side after a half-close
//! ([`HALF_CLOSED_PROBE_INTERVAL`], [`HALF_CLOSED_TIMEOUT`]).

use crate::config::Proto;
use crate::conntrack::FlowKey;
use crate::gateway::host_socket::HostSocket;
use crate::gateway::stack::{CLOCK_SPEEDUP, Connection, Stack};
use crate::offload;
use crate::poller::Event;
use crate::stats::{GatewayCounters, increment};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddrV4};
use std::time::{Duration, Instant};

/// Keepalive interval and timeout for half-closed connections to a guest. The timeout exceeds any recoverable
/// outage.
const HALF_CLOSED_PROBE_INTERVAL: smoltcp::time::Duration = smoltcp::time::Duration::from_secs(30);
const HALF_CLOSED_TIMEOUT: smoltcp::time::Duration = smoltcp::time::Duration::from_secs(900);
/// ACKs are delayed so that they can piggyback on the client's next request. A separate ACK would
/// add one record per response to the replication log.
const ACK_DELAY: Duration = Duration::from_millis(1);
/// The most data whose ACK is delayed. smoltcp itself delays it for only one segment.
const MAX_UNACKNOWLEDGED_BYTES: usize = 64 * 1024;
pub(super) const TIMED_OUT: &str = "connection timed out";
const STACK_FAILURE: &str = "the TCP stack has failed";

/// A connection's two ends as the guest sees them: its own, then the remote one.
pub(super) type Tuple = (SocketAddrV4, SocketAddrV4);

#[derive(Debug)]
pub(super) enum Phase {
    /// The host is connecting to the server while the guest's SYN is held.
    Dialing { syn: Vec<u8>, deadline: Instant },
    /// A client waits for its turn to connect to the guest. `is_due` is set when that has come.
    Waiting { since: Instant, is_due: bool },
    /// The TCP handshake with the guest is in progress.
    Opening { started_at: Instant, deadline: Instant },
    /// The connection is established.
    Open,
}

/// Bytes that the gateway sends to each side, ahead of the other side's data, once the guest has accepted.
#[derive(Debug, Default)]
pub(crate) struct Preamble {
    /// At most 4096 bytes, the smallest buffer of a connection.
    pub(crate) to_guest: Vec<u8>,
    /// Must fit the host socket's empty buffer.
    pub(crate) to_host: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Flow {
    pub(super) host: Box<dyn HostSocket>,
    pub(super) connection: Connection,
    pub(super) tuple: Tuple,
    pub(super) phase: Phase,
    /// The sequence number of the guest's SYN, if the guest opened the flow.
    pub(super) outbound_syn: Option<i32>,
    /// The client of a forward.
    pub(super) client: Option<IpAddr>,
    pub(super) preamble: Preamble,
    /// How often its tuple has belonged to another gateway.
    pub(super) conflicts: u8,
    /// Whether the next transmission includes a keepalive probe.
    pub(super) is_probe_due: bool,
    /// The flow's entry in the timer queue.
    pub(super) timer: Option<Instant>,
    /// Whether the flow is in the ready queue.
    pub(super) is_queued: bool,
    /// The size of the guest's frames since the flow last transmitted.
    unacknowledged_bytes: usize,
    /// Whether the last of them was a large frame that ended a write.
    has_large_response: bool,
    /// Edge-triggered readiness, cleared when the socket would block.
    readable: bool,
    writable: bool,
    /// The peer has closed its direction, so reading must continue after a short read.
    pub(super) read_closed: bool,
    pub(super) error: bool,
    /// Whether EOF from the host (or the guest) has been propagated.
    host_eof: bool,
    guest_eof: bool,
}

impl Flow {
    pub(super) fn new(host: Box<dyn HostSocket>, tuple: Tuple, phase: Phase, buffer_bytes: usize) -> Self {
        Self {
            host,
            connection: Connection::new(new_socket(buffer_bytes)),
            tuple,
            phase,
            outbound_syn: None,
            client: None,
            preamble: Preamble::default(),
            conflicts: 0,
            is_probe_due: false,
            timer: None,
            is_queued: false,
            unacknowledged_bytes: 0,
            has_large_response: false,
            readable: false,
            writable: false,
            read_closed: false,
            error: false,
            host_eof: false,
            guest_eof: false,
        }
    }

    pub(super) fn key(&self) -> FlowKey {
        FlowKey { proto: Proto::Tcp, guest: self.tuple.0, remote: self.tuple.1 }
    }

    /// Discards the handshake with the guest, so that it can begin again with `tuple`.
    pub(super) fn restart_handshake(&mut self, tuple: Tuple) {
        self.tuple = tuple;
        self.conflicts += 1;
        if let Phase::Opening { started_at, .. } = self.phase {
            self.connection = Connection::new(new_socket(self.connection.socket().send_capacity()));
            self.phase = Phase::Waiting { since: started_at, is_due: true };
        }
    }

    pub(super) fn record_readiness(&mut self, event: Event) {
        self.readable |= event.readable;
        self.writable |= event.writable;
        self.read_closed |= event.read_closed;
        self.error |= event.error;
    }

    pub(super) fn record_frame(&mut self, frame: &[u8]) {
        self.unacknowledged_bytes += frame.len();
        self.has_large_response = offload::is_pushed_large_frame(frame);
    }

    /// Sends the segments that are due, except for the bare ACK of a large response. Returns when to call this again.
    pub(super) fn transmit(&mut self, stack: &mut Stack, now: Instant) -> Option<Instant> {
        let socket = self.connection.socket();
        if std::mem::take(&mut self.has_large_response)
            && self.unacknowledged_bytes <= MAX_UNACKNOWLEDGED_BYTES
            && (socket.state(), socket.send_queue()) == (State::Established, 0)
        {
            return Some(now + ACK_DELAY);
        }
        self.unacknowledged_bytes = 0;
        if std::mem::take(&mut self.is_probe_due) && socket.state() == State::Established {
            // smoltcp sends the first probe at once. It has no other way to send one.
            socket.set_keep_alive(Some(HALF_CLOSED_PROBE_INTERVAL));
            stack.transmit(&mut self.connection, now);
            self.connection.socket().set_keep_alive(None);
        }
        stack.transmit(&mut self.connection, now)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Dialing { deadline, .. } | Phase::Opening { deadline, .. } => Some(deadline),
            Phase::Waiting { .. } | Phase::Open => None,
        }
    }

    /// Completes the handshake, and copies data in both directions. After an error the flow must be reset.
    pub(super) fn pump(&mut self, counters: &GatewayCounters, now: Instant) -> Result<(), &'static str> {
        const HOST_RESET: &str = "reset on the host side";
        if self.connection.is_broken() {
            return Err(STACK_FAILURE);
        }
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            return Err(TIMED_OUT);
        }
        match (&self.phase, self.connection.socket().state()) {
            (Phase::Dialing { .. }, _) => return Ok(()),
            _ if self.error => return Err(HOST_RESET),
            (Phase::Waiting { .. }, _) | (Phase::Opening { .. }, State::SynSent | State::SynReceived) => return Ok(()),
            (Phase::Opening { .. }, State::Closed | State::Listen) => return Err("refused by the guest"),
            (Phase::Opening { .. }, _) => {
                increment(&counters.tcp_opened, 1);
                self.phase = Phase::Open;
                let Preamble { to_guest, to_host } = std::mem::take(&mut self.preamble);
                let _ = self.connection.socket().send_slice(&to_guest);
                self.host.write_all(&to_host).map_err(|_| HOST_RESET)?;
            }
            (Phase::Open, _) => {}
        }
        self.copy_to_host().and_then(|()| self.copy_to_guest()).map_err(|_| HOST_RESET)
    }

    /// Returns whether both directions are closed. After an error the flow must be reset.
    pub(super) fn is_done(&mut self) -> Result<bool, &'static str> {
        if self.connection.is_broken() {
            return Err(STACK_FAILURE);
        }
        let socket = self.connection.socket();
        match (&self.phase, socket.state()) {
            (Phase::Open, State::Closed | State::TimeWait) if self.host_eof && self.guest_eof => Ok(true),
            (Phase::Open, State::Closed | State::TimeWait) if !socket.can_recv() => Err("reset by the guest"),
            _ => Ok(false),
        }
    }

    /// Copies from smoltcp's receive buffer to the host socket.
    fn copy_to_host(&mut self) -> io::Result<()> {
        let socket = self.connection.socket();
        while self.writable && socket.can_recv() {
            let host = &mut self.host;
            let written = socket.recv(|bytes| match host.write(bytes) {
                Ok(n) => (n, Ok(n)),
                Err(error) => (0, Err(error)),
            });
            match written {
                Ok(Ok(_)) => {}
                Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => self.writable = false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            }
        }
        let fin_received =
            matches!(socket.state(), State::CloseWait | State::Closing | State::LastAck | State::TimeWait);
        if fin_received && !socket.can_recv() && !self.guest_eof {
            self.guest_eof = true;

            enable_half_closed_probes(socket);
            self.host.shutdown_write();
        }
        Ok(())
    }

    /// Copies from the host socket to smoltcp's send buffer.
    fn copy_to_guest(&mut self) -> io::Result<()> {
        let socket = self.connection.socket();
        while self.readable && !self.host_eof && socket.can_send() {
            let host = &mut self.host;
            let read = socket.send(|space| match host.read(space) {
                Ok(n) => (n, Ok((n, space.len()))),
                Err(error) => (0, Err(error)),
            });
            match read {
                Ok(Ok((0, _))) => {
                    self.host_eof = true;

                    socket.close();
                    enable_half_closed_probes(socket);
                }
                Ok(Ok((n, space))) => {
                    // A short read means that the socket is drained, except for a pending EOF (epoll(7),
                    // question 9).
                    self.readable = n == space || self.read_closed;
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => self.readable = false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            }
        }
        Ok(())
    }
}

/// Creates a socket without Nagle's algorithm or a timeout. This module enforces timeouts in real time.
fn new_socket(buffer_bytes: usize) -> Socket<'static> {
    // smoltcp 0.14 applies its window scale to the window of its own SYN too, and then accepts that much data. With this
    // size, the largest scaled window fits the buffer.
    let receive_buffer = SocketBuffer::new(vec![0; buffer_bytes.next_power_of_two() - 1]);
    let mut socket = Socket::new(receive_buffer, SocketBuffer::new(vec![0; buffer_bytes]));
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(Some((ACK_DELAY * CLOCK_SPEEDUP).into()));
    socket.set_timeout(None);
    socket
}

/// Enables keepalives to detect that the guest has dropped a half-closed connection.
fn enable_half_closed_probes(socket: &mut Socket<'static>) {
    // The socket is removed after the guest's FIN, so the ACK must not be delayed.
    socket.set_ack_delay(None);
    socket.set_keep_alive(Some(HALF_CLOSED_PROBE_INTERVAL));
    socket.set_timeout(Some(HALF_CLOSED_TIMEOUT));
}
