//! The gateway's TCP/IP stack: smoltcp on a frame queue, with an adjusted clock.
//!
//! smoltcp scans a whole socket set for each frame, so each [`Connection`] has its own set. Its neighbor cache is small
//! and slow to refill, so it routes everything to one placeholder, [`UNRESOLVED_MAC`], which the caller replaces.
//!
//! Two clock adjustments keep its timers from prolonging a failover:
//!
//! - smoltcp follows RFC 6298 (2.4): the retransmission timeout starts at one second and doubles up to a
//!   minute. Its clock runs [`CLOCK_SPEEDUP`] times faster than real time. The minimum timeout (as in Linux)
//!   becomes 200 ms, TIME-WAIT 2 s and the maximum timeout 12 s. Round-trip estimates use the same clock and
//!   stay consistent.
//! - After an outage, smoltcp would wait for the backed-off timeout. [`Connection::force_retransmit`] advances
//!   one connection's clock past its retransmission timer.
//!
//! smoltcp receives only frames that `gateway::handle_frame` accepted: valid addresses and checksums, no
//! fragments, no UDP. It receives large frames, and its segments are joined into them ([`crate::offload`]).
//! Fully open connections have no smoltcp timeout, because a clock skip would trigger it.
//!
//! Invariant: if a guest's segments make smoltcp panic or send without end, only that connection fails.

use smoltcp::iface::{Config as IfaceConfig, Context, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{self, Checksum, Device, DeviceCapabilities, Medium};
use smoltcp::socket::tcp::{Socket, State};
use smoltcp::time::Instant as StackInstant;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr, Ipv4Cidr};
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use crate::config::MacAddr;
use crate::gateway::packet;
use crate::offload::Coalescer;

pub(crate) const CLOCK_SPEEDUP: u32 = 5;
/// How far [`Connection::force_retransmit`] advances the clock: smoltcp's maximum retransmission timeout.
const CLOCK_SKIP: Duration = Duration::from_secs(60);
/// The guest side's MTU with the Ethernet header, in bytes.
pub(crate) const FRAME_BYTES: usize = 1514;
/// The destination of the gateway's IPv4 frames until the guest's address is filled in.
pub(crate) const UNRESOLVED_MAC: MacAddr = [2, 0, 0, 0, 0, 0];
/// smoltcp's own address and its next hop (RFC 6890, protocol assignments). No frame carries them.
const INTERNAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 1);
const INTERNAL_NEXT_HOP: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 2);
/// No further connection transmits while this many frames wait for the switch.
const MAX_OUTBOUND_FRAMES: usize = 1024;
/// smoltcp cuts no smaller segments from its queue, whatever MSS a guest announces.
const MIN_SEGMENT_BYTES: usize = 32;
/// The other segments that may be due at once: a short one, a retransmission, a probe, a FIN and an ACK.
const MAX_EXTRA_SEGMENTS: usize = 16;
/// Buffers kept for reuse.
const MAX_SPARE_BUFFERS: usize = 256;
/// Delay that prevents spinning when smoltcp requests an immediate poll after making no progress.
const STALL_PAUSE: Duration = Duration::from_millis(1);

/// The frames that the gateway sends.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    outbound: VecDeque<Vec<u8>>,
    /// smoltcp's last frame, which its next segment may extend.
    coalescer: Coalescer,
    /// The frames and joined segments since the queue was last empty.
    frame_count: usize,
    spare: Vec<Vec<u8>>,
}

impl Queues {
    fn take_buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Returns a buffer to the pool.
    pub(crate) fn recycle(&mut self, mut buffer: Vec<u8>) {
        if self.spare.len() < MAX_SPARE_BUFFERS && buffer.capacity() <= 4 * FRAME_BYTES {
            buffer.clear();
            self.spare.push(buffer);
        }
    }

    /// Queues an outbound frame. `write` fills a zeroed buffer of `length` bytes.
    pub(crate) fn emit<R>(&mut self, length: usize, write: impl FnOnce(&mut [u8]) -> R) -> R {
        let mut buffer = self.take_buffer();
        buffer.resize(length, 0);
        let result = write(&mut buffer);
        self.finish_frame();
        self.frame_count += 1;
        self.outbound.push_back(buffer);
        result
    }

    fn finish_frame(&mut self) {
        self.coalescer.finish(|frame| self.outbound.push_back(frame));
    }

    pub(crate) fn is_full(&self) -> bool {
        self.frame_count >= MAX_OUTBOUND_FRAMES
    }

    pub(crate) fn next_outbound(&mut self) -> Option<Vec<u8>> {
        self.finish_frame();
        if self.outbound.len() <= 1 {
            self.frame_count = 0;
        }
        self.outbound.pop_front()
    }
}

/// One TCP socket with its clock.
pub(crate) struct Connection {
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    /// How far this connection's clock is ahead of the stack's.
    skipped: Duration,
    is_broken: bool,
}

impl Connection {
    pub(crate) fn new(socket: Socket<'static>) -> Self {
        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        let handle = sockets.add(socket);
        Self { sockets, handle, skipped: Duration::ZERO, is_broken: false }
    }

    /// Whether smoltcp has failed. The connection must then be reset, and its buffers not be read.
    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Runs smoltcp on this connection. Returns `None` after a panic.
    fn run<R>(&mut self, poll: impl FnOnce(&mut SocketSet<'static>) -> R) -> Option<R> {
        let result = catch_unwind(AssertUnwindSafe(|| poll(&mut self.sockets)));
        self.is_broken |= result.is_err();
        result.ok()
    }

    pub(crate) fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    pub(crate) fn state(&self) -> State {
        self.sockets.get::<Socket<'_>>(self.handle).state()
    }

    /// Makes the next [`Stack::transmit`] repeat all unacknowledged data.
    pub(crate) fn force_retransmit(&mut self) {
        self.skipped += CLOCK_SKIP;
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

/// smoltcp with its clock and its frames.
pub(crate) struct Stack {
    iface: Interface,
    pub(crate) queues: Queues,
    started: Instant,
}

impl std::fmt::Debug for Stack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stack").field("queues", &self.queues).finish_non_exhaustive()
    }
}

impl Stack {
    /// Creates a stack that accepts TCP for any destination, so that guests' outbound connections terminate
    /// here. `seed` randomises initial sequence numbers.
    pub(crate) fn new(mac: MacAddr, seed: u64, now: Instant) -> Self {
        let mut config = IfaceConfig::new(HardwareAddress::Ethernet(EthernetAddress(mac)));
        config.random_seed = seed;
        let mut queues = Queues::default();
        let next_hop = packet::arp_reply((UNRESOLVED_MAC, INTERNAL_NEXT_HOP), (mac, INTERNAL_ADDRESS));
        let mut device = QueueDevice(&mut queues, Some(&next_hop));
        let mut iface = Interface::new(config, &mut device, StackInstant::ZERO);
        // Neither can fail: the lists are empty and have capacity.
        iface.update_ip_addrs(|addresses| _ = addresses.push(IpCidr::Ipv4(Ipv4Cidr::new(INTERNAL_ADDRESS, 30))));
        let _ = iface.routes_mut().add_default_ipv4_route(INTERNAL_NEXT_HOP);
        iface.set_any_ip(true);
        // An entry that is learned at the end of time never expires.
        let end_of_time = StackInstant::from_micros(i64::MAX / 2);
        iface.poll_ingress_single(end_of_time, &mut device, &mut SocketSet::new(Vec::new()));
        Self { iface, queues, started: now }
    }

    /// Converts real time to smoltcp's time.
    fn time(&self, now: Instant, skipped: Duration) -> StackInstant {
        let time = now.saturating_duration_since(self.started) * CLOCK_SPEEDUP + skipped;
        StackInstant::from_micros(i64::try_from(time.as_micros()).unwrap_or(i64::MAX / 2))
    }

    /// Returns the context needed to open a connection.
    pub(crate) fn context(&mut self) -> &mut Context {
        self.iface.context()
    }

    /// Processes a frame of `connection`.
    pub(crate) fn receive(&mut self, frame: &[u8], connection: &mut Connection, now: Instant) {
        let time = self.time(now, connection.skipped);
        let mut device = QueueDevice(&mut self.queues, Some(frame));
        if !connection.is_broken {
            connection.run(|sockets| self.iface.poll_ingress_single(time, &mut device, sockets));
        }
    }

    /// Processes a frame that belongs to no connection: answers a ping, and resets a TCP segment.
    pub(crate) fn respond(&mut self, frame: &[u8]) {
        let mut device = QueueDevice(&mut self.queues, Some(frame));
        self.iface.poll_ingress_single(StackInstant::ZERO, &mut device, &mut SocketSet::new(Vec::new()));
    }

    /// Sends the segments of `connection` that are due. Returns when its next timer expires.
    pub(crate) fn transmit(&mut self, connection: &mut Connection, now: Instant) -> Option<Instant> {
        let time = self.time(now, connection.skipped);
        let mut device = QueueDevice(&mut self.queues, None);
        let max_segments = connection.socket().send_queue() / MIN_SEGMENT_BYTES + MAX_EXTRA_SEGMENTS;
        for _ in 0..max_segments {
            if connection.run(|sockets| self.iface.poll_egress(time, &mut device, sockets))? == PollResult::None {
                let delay = connection.run(|sockets| self.iface.poll_delay(time, sockets))?;
                let delay = Duration::from_micros(delay?.total_micros()) / CLOCK_SPEEDUP;
                return Some(now + delay.max(STALL_PAUSE));
            }
        }
        // In FIN-WAIT-2, smoltcp 0.14 never restarts an expired timer for zero-window probes.
        connection.is_broken = true;
        None
    }
}

/// Adapts the queue and at most one incoming frame to smoltcp's `Device` trait.
struct QueueDevice<'a>(&'a mut Queues, Option<&'a [u8]>);

impl Device for QueueDevice<'_> {
    type RxToken<'t>
        = RxFrame<'t>
    where
        Self: 't;
    type TxToken<'t>
        = TxSlot<'t>
    where
        Self: 't;

    fn receive(&mut self, _: StackInstant) -> Option<(RxFrame<'_>, TxSlot<'_>)> {
        Some((RxFrame(self.1.take()?), TxSlot(self.0)))
    }

    fn transmit(&mut self, _: StackInstant) -> Option<TxSlot<'_>> {
        Some(TxSlot(self.0))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = FRAME_BYTES;
        capabilities.checksum.tcp = Checksum::None;
        capabilities
    }
}

struct RxFrame<'a>(&'a [u8]);

impl phy::RxToken for RxFrame<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

struct TxSlot<'a>(&'a mut Queues);

impl phy::TxToken for TxSlot<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let mut frame = self.0.take_buffer();
        frame.resize(length, 0);
        let result = write(&mut frame);
        self.0.frame_count += 1;
        if self.0.coalescer.append(&frame) {
            self.0.recycle(frame);
        } else {
            self.0.finish_frame();
            self.0.coalescer.start(frame);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smoltcp::socket::tcp::SocketBuffer;

    #[test]
    fn panic_breaks_only_its_connection() {
        let mut connection = Connection::new(Socket::new(SocketBuffer::new(vec![0]), SocketBuffer::new(vec![0])));
        assert_eq!(connection.run(|_| panic!("a fault of smoltcp")), None::<()>);
        assert!(connection.is_broken());
    }
}
