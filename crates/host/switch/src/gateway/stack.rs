//! The gateway's TCP/IP stack: smoltcp on frame queues, with an adjusted clock.
//!
//! smoltcp handles ARP, ping and TCP. Two clock adjustments keep its timers from prolonging a failover:
//!
//! - smoltcp follows RFC 6298 (2.4): the retransmission timeout starts at one second and doubles up to a
//!   minute. Its clock runs [`CLOCK_SPEEDUP`] times faster than real time. The minimum timeout (as in Linux)
//!   and the ARP retry become 200 ms, TIME-WAIT 2 s and the maximum timeout 12 s. Round-trip estimates use
//!   the same clock and stay consistent.
//! - After an outage, smoltcp would wait for the backed-off timeout. [`Stack::force_retransmit`] advances the
//!   clock past every retransmission timer.
//!
//! smoltcp receives only frames that `gateway::handle_frame` accepted: valid addresses, no fragments, no UDP.
//! Fully open connections have no smoltcp timeout, because a clock skip would trigger it.

use smoltcp::iface::{Config as IfaceConfig, Interface, SocketSet};
use smoltcp::phy::{self, Device, DeviceCapabilities, Medium};
use smoltcp::time::Instant as StackInstant;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr, Ipv4Cidr};
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::config::MacAddr;

pub(crate) const CLOCK_SPEEDUP: u32 = 5;
/// How far [`Stack::force_retransmit`] advances the clock: smoltcp's maximum retransmission timeout.
const CLOCK_SKIP: Duration = Duration::from_secs(60);
/// The guest side's MTU with the Ethernet header, in bytes.
pub(crate) const FRAME_BYTES: usize = 1514;
/// Limits the frames that smoltcp emits before the switch delivers them.
const MAX_OUTBOUND_FRAMES: usize = 1024;
/// Buffers kept for reuse.
const MAX_SPARE_BUFFERS: usize = 256;
/// Delay that prevents spinning when smoltcp requests an immediate poll after making no progress.
const STALL_PAUSE: Duration = Duration::from_millis(1);

/// Frame queues into smoltcp and out of the gateway.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    inbound: VecDeque<Vec<u8>>,
    outbound: VecDeque<Vec<u8>>,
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
        self.outbound.push_back(buffer);
        result
    }

    pub(crate) fn next_outbound(&mut self) -> Option<Vec<u8>> {
        self.outbound.pop_front()
    }
}

/// smoltcp with its sockets, its clock and its frames.
pub(crate) struct Stack {
    iface: Interface,
    pub(crate) sockets: SocketSet<'static>,
    pub(crate) queues: Queues,
    started: Instant,
    skipped: Duration,
    last_skip: Option<Instant>,
    /// Whether the last poll received and sent nothing.
    stalled: bool,
}

impl std::fmt::Debug for Stack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stack").field("queues", &self.queues).finish_non_exhaustive()
    }
}

impl Stack {
    /// Creates a stack that accepts TCP for any destination, so that guests' outbound connections terminate
    /// here. `seed` randomises initial sequence numbers.
    pub(crate) fn new(mac: MacAddr, address: Ipv4Addr, prefix: u8, seed: u64, now: Instant) -> Self {
        let mut config = IfaceConfig::new(HardwareAddress::Ethernet(EthernetAddress(mac)));
        config.random_seed = seed;
        let mut queues = Queues::default();
        let mut iface = Interface::new(config, &mut QueueDevice(&mut queues), StackInstant::ZERO);
        iface.update_ip_addrs(|addresses| {
            // Cannot fail: the list is empty and has capacity.
            let _ = addresses.push(IpCidr::Ipv4(Ipv4Cidr::new(address, prefix)));
        });
        iface.set_any_ip(true);
        let sockets = SocketSet::new(Vec::new());
        Self { iface, sockets, queues, started: now, skipped: Duration::ZERO, last_skip: None, stalled: false }
    }

    /// Converts real time to smoltcp's time.
    fn time(&self, now: Instant) -> StackInstant {
        let time = now.saturating_duration_since(self.started) * CLOCK_SPEEDUP + self.skipped;
        StackInstant::from_micros(i64::try_from(time.as_micros()).unwrap_or(i64::MAX / 2))
    }

    /// Returns the sockets and the context needed to open a connection.
    pub(crate) fn sockets_and_context(&mut self) -> (&mut SocketSet<'static>, &mut smoltcp::iface::Context) {
        (&mut self.sockets, self.iface.context())
    }

    /// Queues a frame for smoltcp.
    pub(crate) fn push(&mut self, frame: &[u8]) {
        let mut buffer = self.queues.take_buffer();
        buffer.extend_from_slice(frame);
        self.queues.inbound.push_back(buffer);
    }

    /// Processes queued frames and timers. Returns whether any state may have changed.
    pub(crate) fn poll(&mut self, now: Instant) -> bool {
        let time = self.time(now);
        let (had_input, before) = (!self.queues.inbound.is_empty(), self.queues.outbound.len());
        let result = self.iface.poll(time, &mut QueueDevice(&mut self.queues), &mut self.sockets);
        let progressed = had_input || self.queues.outbound.len() != before;
        self.stalled = !progressed;
        progressed || result == smoltcp::iface::PollResult::SocketStateChanged
    }

    /// Returns the time until the next poll, or `None` if no timer is pending.
    pub(crate) fn next_timeout(&mut self, now: Instant) -> Option<Duration> {
        let time = self.time(now);
        let delay = self.iface.poll_delay(time, &self.sockets)?;
        let delay = Duration::from_micros(delay.total_micros()) / CLOCK_SPEEDUP;
        Some(if self.stalled { delay.max(STALL_PAUSE) } else { delay })
    }

    /// Makes the next poll retransmit all unacknowledged data, at most once per `min_interval` so that a
    /// guest cannot abuse it. If it returns `true`, smoltcp's neighbor cache has expired and the caller must
    /// refill it.
    pub(crate) fn force_retransmit(&mut self, now: Instant, min_interval: Duration) -> bool {
        if self.last_skip.is_some_and(|last| now.duration_since(last) < min_interval) {
            return false;
        }
        self.last_skip = Some(now);
        self.skipped += CLOCK_SKIP;
        true
    }
}

/// Adapts the queues to smoltcp's `Device` trait.
struct QueueDevice<'a>(&'a mut Queues);

impl Device for QueueDevice<'_> {
    type RxToken<'t>
        = RxFrame
    where
        Self: 't;
    type TxToken<'t>
        = TxSlot<'t>
    where
        Self: 't;

    fn receive(&mut self, _: StackInstant) -> Option<(RxFrame, TxSlot<'_>)> {
        if self.0.outbound.len() >= MAX_OUTBOUND_FRAMES {
            return None;
        }
        let frame = self.0.inbound.pop_front()?;
        Some((RxFrame(frame), TxSlot(self.0)))
    }

    fn transmit(&mut self, _: StackInstant) -> Option<TxSlot<'_>> {
        if self.0.outbound.len() >= MAX_OUTBOUND_FRAMES { None } else { Some(TxSlot(self.0)) }
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = FRAME_BYTES;
        capabilities
    }
}

struct RxFrame(Vec<u8>);

impl phy::RxToken for RxFrame {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

struct TxSlot<'a>(&'a mut Queues);

impl phy::TxToken for TxSlot<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        self.0.emit(length, write)
    }
}
