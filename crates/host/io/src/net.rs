//! Connects a guest NIC to a port of the user-space switch or to a TAP device.
//!
//! The replication loop's thread reads and writes the frames, and never blocks. A frame leaves only after the fence has
//! been checked; until then it waits in a bounded queue. Each port has a thread that checks the attachment and renews
//! it:
//!
//! ```text
//!  attached ── read, write or check fails ──► down ── switch or device is back ──► attached, the caller announces
//! ```

mod announcer;
mod device_control;
mod hook;
mod netlink;
mod switch;
mod tap;
mod uplink;

pub use device_control::{DeviceGrant, serve_devices};
pub use netlink::{Link, NetworkMonitor, local_routes};
pub use tap::TapConfig;
pub use uplink::{Uplink, UplinkMode};

use crate::events::EventSender;
use crate::fence::Fence;
use crate::poller::FdSet;
use crate::queue::MAX_QUEUED_BYTES;
use announcer::{Announcer, Reaction};
use device_control::Operation;
use pollux_gateway::{EgressRule, FrameFilter, MacRegistration, SharedAddresses, StaticLease, Subnet, Translation};
use pollux_replication::Event;
use pollux_types::{Frames, Hint, SlotId};
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Instant;

/// The frames of one write to a switch, which pass the fence together, in bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// Room for several small requests, so that most received batches take one allocation.
const INITIAL_BATCH_BYTES: usize = 1024;
/// Bytes that each queued batch counts in addition to its length.
const BATCH_OVERHEAD_BYTES: usize = 32;

/// How many other hosts an announcement asks for a reply, in addition to the router.
const MAX_ASKED_HOSTS: usize = 2;

/// The host endpoint of a NIC.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NetTarget {
    /// The socket of the host's gateway, or of a foreground workload's switch.
    Switch(std::path::PathBuf),
    /// A TAP or macvtap device.
    Tap(TapConfig),
    /// Unconnected: frames from the guest are dropped.
    None,
}

/// How the guest gets its address on a port's network.
#[derive(Clone, Debug)]
pub enum Addressing {
    /// From that network, or from its own configuration.
    ByNetwork,
    /// The port answers the guest's DHCP requests itself.
    Lease(StaticLease),
    /// The guest has the address of another port of the same NIC, and this port translates it.
    Translated(Translation),
}

/// A failure to connect a NIC.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The switch is unreachable.
    #[error(transparent)]
    Switch(#[from] pollux_gateway::PortError),
    /// The TAP device cannot be opened.
    #[error("cannot open the TAP device {name}: {source}")]
    Tap { name: String, source: std::io::Error },
    /// A thread cannot be spawned.
    #[error("cannot spawn a network thread: {0}")]
    Thread(std::io::Error),
}

impl Hint for NetError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Tap { name, .. } => {
                Some(format!("create it with `ip tuntap add {name} mode tap user USER`, or use --ip under a daemon"))
            }
            Self::Switch(error) => error.hint(),
            _ => None,
        }
    }
}

/// A guest's network interface.
#[derive(Clone, Copy, Debug)]
pub struct Nic {
    pub slot: SlotId,
    pub mac: [u8; 6],
    /// Whether the guest accepts batches and frames of 64 KiB, and relies on the host to verify TCP and UDP checksums.
    pub has_offloads: bool,
}

/// An open device or stream.
#[derive(Debug)]
enum Attachment {
    Tap(tap::Device),
    Switch(switch::Stream),
}

impl AsFd for Attachment {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tap(device) => device.as_fd(),
            Self::Switch(stream) => stream.as_fd(),
        }
    }
}

/// A connected NIC.
#[derive(Debug)]
pub struct NetPort {
    nic: Nic,
    addressing: Addressing,
    attachment: Option<Attachment>,
    connection: Arc<Connection>,
    /// The thread that checks the attachment.
    monitor: Option<JoinHandle<()>>,
    /// Contains the attachment's descriptor.
    fds: FdSet,
    /// Frames that have not passed the fence. No batch is empty.
    queue: VecDeque<Frames>,
    /// The offset of the next frame in the first batch.
    next_frame: usize,
    queued_bytes: usize,
    /// Whether the attachment has not accepted all frames that have passed the fence.
    is_blocked: bool,
    dropped: u64,
    /// Set for a floating address.
    filter: Option<FrameFilter>,
    /// That of the NIC's other port.
    other_translation: Option<Translation>,
    /// Set if the guest shares a link with its neighbors, so that they can confirm an announcement.
    addresses: Option<SharedAddresses>,
    /// Set once the guest was announced on a TAP device.
    announcer: Option<Announcer>,
    target: NetTarget,
}

/// State shared between a port's threads and the replication loop.
#[derive(Debug)]
struct Connection {
    fence: Fence,
    events: EventSender,
    /// A new attachment, on its way to the replication loop.
    offered: Mutex<Option<Attachment>>,
    /// Whether the replication loop has given its attachment up.
    is_detached: AtomicBool,
    closed: AtomicBool,
    /// Whether `fault` is set. The replication loop reads this in every iteration.
    is_down: AtomicBool,
    /// Why the guest cannot reach its clients.
    fault: Mutex<Option<String>>,
    hook_error: Mutex<Option<String>>,
    /// The MAC address registration, and whether it has been sent on the current stream. It is sent before the next
    /// frame.
    registration: Mutex<(Option<MacRegistration>, bool)>,
    /// Set on reconnection, and cleared by [`NetPort::take_reconnected`].
    reconnected: AtomicBool,
}

impl NetPort {
    /// Connects `nic` to `target`. `events` and `fds` belong to the poller that gets the port.
    ///
    /// Fails with `Switch` if the switch cannot be reached, with `Tap` if the device cannot be found or opened, and
    /// with `Thread` if the monitor cannot be started.
    pub fn open(
        target: &NetTarget,
        addressing: Addressing,
        nic: Nic,
        events: EventSender,
        fds: FdSet,
    ) -> Result<Self, NetError> {
        let connection = Connection {
            fence: Default::default(),
            events,
            offered: Default::default(),
            is_detached: Default::default(),
            closed: Default::default(),
            is_down: Default::default(),
            fault: Default::default(),
            hook_error: Default::default(),
            registration: Default::default(),
            reconnected: Default::default(),
        };
        let connection = Arc::new(connection);
        let thread = std::thread::Builder::new().name(format!("net{}", nic.slot));
        let shared = connection.clone();
        let monitor = match target {
            NetTarget::Switch(socket) => {
                let monitor = switch::Monitor::connect(socket, shared)?;
                Some(thread.spawn(|| monitor.run()))
            }
            NetTarget::Tap(config) => {
                let address = addressing.lease().map(|lease| lease.address);
                let monitor =
                    tap::Monitor::open(DeviceGrant { config: config.clone(), address }, nic.has_offloads, shared);
                let monitor = monitor.map_err(|source| NetError::Tap { name: config.name.clone(), source })?;
                Some(thread.spawn(|| monitor.run()))
            }
            NetTarget::None => None,
        };
        let monitor = monitor.transpose().map_err(NetError::Thread)?;
        Ok(Self {
            nic,
            addressing,
            attachment: Default::default(),
            connection,
            monitor,
            fds,
            queue: Default::default(),
            next_frame: 0,
            queued_bytes: Default::default(),
            is_blocked: Default::default(),
            dropped: Default::default(),
            filter: None,
            other_translation: None,
            addresses: None,
            announcer: None,
            target: target.clone(),
        })
    }

    /// Makes the port of a former primary that of a backup. It has no queued frames afterwards, the switch has forgotten
    /// its address, and the host attracts no traffic for it. After an error, the port stays closed.
    ///
    /// Fails with `Tap` if the device cannot be deactivated, or as [`Self::open`] does.
    pub fn reopen(&mut self) -> Result<(), NetError> {
        self.close();
        if let NetTarget::Tap(config) = &self.target {
            // A check in progress could activate the device again, or open it.
            if let Some(monitor) = self.monitor.take() {
                // The thread has already reported its own panic.
                let _ = monitor.join();
            }
            *lock(&self.connection.offered) = None;
            let address = self.addressing.lease().map(|lease| lease.address);
            let deactivated = DeviceGrant { config: config.clone(), address }.request(Operation::Deactivate);
            deactivated.map_err(|source| NetError::Tap { name: config.name.clone(), source })?;
        }
        let events = self.connection.events.clone();
        let mut port = Self::open(&self.target, self.addressing.clone(), self.nic, events, self.fds.clone())?;
        port.dropped = self.dropped;
        port.filter = self.filter.take();
        port.other_translation = self.other_translation.take();
        port.addresses = self.addresses.take();
        *self = port;
        Ok(())
    }

    fn close(&mut self) {
        self.connection.closed.store(true, Ordering::SeqCst);
        self.connection.fence.close();
        if let Some(old) = self.attachment.take() {
            self.fds.remove(old);
        }
        if let Some(monitor) = &self.monitor {
            monitor.thread().unpark();
        }
    }

    /// Restricts the guest's source and destinations as a gateway does, and lets the other hosts confirm its announcements.
    pub fn join_cluster(&mut self, addresses: SharedAddresses, rules: Vec<EgressRule>) {
        let uplink = if let NetTarget::Tap(tap) = &self.target { tap.uplink.as_ref() } else { None };
        if uplink.is_some_and(|uplink| uplink.mode != UplinkMode::Routed) {
            self.addresses = Some(addresses.clone());
        }
        let mut filter = FrameFilter::new(addresses, rules);
        if let Some(lease) = self.addressing.lease() {
            filter.restrict_source(lease.address);
        }
        self.filter = Some(filter);
    }

    /// Drops incoming frames that pretend to come from the cluster network, which the NIC reaches through `translation`.
    /// The guest could not tell them from those of its resolver or of another workload.
    pub fn reject_cluster_sources(&mut self, translation: Translation) {
        self.other_translation = Some(translation);
    }

    /// Returns the guest's interface.
    #[must_use]
    pub fn nic(&self) -> Nic {
        self.nic
    }

    /// Queues the guest's frames at most until [`NetPort::flush`], or drops them if the queue is full. If the NIC has two
    /// ports, returns the frames for the other.
    pub fn send(&mut self, mut frames: Frames) -> Frames {
        let mut others = Frames::default();
        frames.retain_mut(|frame| {
            if matches!(&self.addressing, Addressing::Translated(translation) if !translation.carries(frame.bytes)) {
                others.push(frame.bytes, frame.segment_bytes);
                return false;
            }
            self.prepare_outbound(frame.bytes)
        });
        self.enqueue(frames);
        // One release can exceed the queue, as when all connections retransmit after a takeover.
        if self.queued_bytes >= BATCH_BYTES && !self.is_blocked {
            self.flush();
        }
        others
    }

    /// Queues a frame that the port sends in the guest's name.
    fn send_own(&mut self, mut frame: Vec<u8>) {
        if self.prepare_outbound(&mut frame) {
            self.enqueue(Frames::single(&frame, None));
        }
    }

    /// Translates or answers a frame of the guest. Returns whether it goes to the network.
    fn prepare_outbound(&mut self, frame: &mut [u8]) -> bool {
        let deliver = |frame| _ = self.connection.events.send(Event::Packet { slot: self.nic.slot, frame });
        let is_for_network = self.monitor.is_some()
            && match &self.addressing {
                Addressing::ByNetwork => true,
                Addressing::Lease(lease) => !lease.intercept(frame, deliver),
                Addressing::Translated(translation) => translation.outbound(frame, deliver),
            };
        if is_for_network && self.filter.as_ref().is_some_and(|filter| !filter.allows(frame)) {
            self.dropped += 1;
            return false;
        }
        is_for_network
    }

    fn enqueue(&mut self, frames: Frames) {
        if self.queued_bytes + frames.as_bytes().len() > MAX_QUEUED_BYTES {
            self.dropped += frames.count() as u64;
        } else if !frames.is_empty() {
            self.queued_bytes += frames.as_bytes().len() + BATCH_OVERHEAD_BYTES;
            self.queue.push_back(frames);
        }
    }

    /// Passes the oldest frame to the attachment, and returns its length.
    fn send_next_frame(&mut self) -> Option<usize> {
        let batch = self.queue.front_mut()?;
        let frame = batch.next_mut(&mut self.next_frame).expect("a queued batch has only complete frames");
        let len = frame.bytes.len();
        let is_sent = match &mut self.attachment {
            Some(Attachment::Tap(device)) => device.send(frame.bytes, frame.segment_bytes, &self.connection),
            Some(Attachment::Switch(stream)) => stream.queue(frame),
            None => false,
        };
        self.dropped += u64::from(!is_sent);
        if self.next_frame == batch.as_bytes().len() {
            self.queued_bytes -= self.next_frame + BATCH_OVERHEAD_BYTES;
            self.next_frame = 0;
            self.queue.pop_front();
        }
        Some(len)
    }

    /// Sends queued frames while the fence is open and the attachment accepts them. Without an attachment, drops them.
    pub fn flush(&mut self) {
        while self.is_blocked || (!self.queue.is_empty() && self.connection.fence.is_open()) {
            self.adopt_attachment();
            // A TAP device takes one frame in each write.
            let mut limit = 1;
            if let Some(Attachment::Switch(stream)) = &mut self.attachment
                && !self.is_blocked
            {
                stream.queue_registration(&self.connection);
                limit = BATCH_BYTES;
            }
            let mut bytes = 0;
            while !self.is_blocked
                && bytes < limit
                && let Some(len) = self.send_next_frame()
            {
                // Empty frames must not postpone the next check of the fence.
                bytes += len + BATCH_OVERHEAD_BYTES;
            }
            // The next read reports an error of the stream.
            self.is_blocked = match &mut self.attachment {
                Some(Attachment::Switch(stream)) => matches!(stream.sender.try_flush(), Ok(false)),
                _ => false,
            };
            if self.is_blocked {
                return;
            }
        }
    }

    /// Sends the queued frames that the fence lets pass, and waits for the attachment at most until `deadline`.
    pub fn drain(&mut self, deadline: Instant) {
        use rustix::event::{PollFd, PollFlags, poll};
        self.flush();
        while let Some(fd) = self.fd()
            && self.is_blocked
            && let Some(remaining) = deadline.checked_duration_since(Instant::now())
        {
            let _ = poll(&mut [PollFd::new(&fd, PollFlags::OUT)], remaining.try_into().ok().as_ref());
            self.flush();
        }
    }

    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.attachment.as_ref().map(AsFd::as_fd)
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Starts to use the attachment that the port's thread has opened, if there is one.
    pub(crate) fn adopt_attachment(&mut self) {
        let Some(attachment) = lock(&self.connection.offered).take() else { return };
        if let Some(old) = self.attachment.take() {
            self.fds.remove(old);
        }
        lock(&self.connection.registration).1 = false;
        let added = self.fds.add(&attachment);
        self.attachment = Some(attachment);
        if let Err(error) = added {
            self.detach(format!("cannot poll the NIC: {error}"));
        }
    }

    /// Gives the attachment up, and asks the port's thread for a new one.
    fn detach(&mut self, cause: String) {
        if let Some(old) = self.attachment.take() {
            self.fds.remove(old);
        }
        self.is_blocked = false;
        // The thread has noticed the failure first if it offers a replacement.
        let offered = lock(&self.connection.offered);
        if offered.is_none() {
            self.connection.set_fault(self.fault().or(Some(cause)));
            self.connection.is_detached.store(true, Ordering::SeqCst);
            if let Some(monitor) = &self.monitor {
                monitor.thread().unpark();
            }
        }
    }

    /// Reads a bounded number of frames without blocking, and returns those for the guest.
    pub(crate) fn receive(&mut self) -> Frames {
        let mut frames = Frames::from_bytes(Vec::with_capacity(INITIAL_BATCH_BYTES));
        let result = match &mut self.attachment {
            Some(Attachment::Tap(device)) => device.receive(&mut frames),
            Some(Attachment::Switch(stream)) => stream.receive(self.nic.has_offloads, &mut frames),
            None => Ok(0),
        };
        frames.retain_mut(|frame| self.prepare_inbound(frame.bytes));
        match result {
            Ok(dropped) => self.dropped += dropped,
            Err(cause) => self.detach(cause),
        }
        frames
    }

    /// Translates or answers a frame from the network. Returns whether it goes to the guest.
    fn prepare_inbound(&mut self, frame: &mut [u8]) -> bool {
        if let Addressing::Translated(translation) = &self.addressing {
            let mut replies = Frames::default();
            let is_for_guest = translation.inbound(frame, |reply| replies.push(&reply, None));
            self.enqueue(replies);
            if !is_for_guest {
                return false;
            }
        }
        if self.other_translation.as_ref().is_some_and(|other| other.has_cluster_source(frame)) {
            return false;
        }
        if let Some(filter) = &mut self.filter {
            filter.handle_inbound(frame);
        }
        let (Some(announcer), Some(lease)) = (&mut self.announcer, self.addressing.lease()) else { return true };
        match announcer.handle_frame(frame, self.nic.mac, lease.address) {
            Reaction::Deliver => true,
            Reaction::Send(request) => {
                self.send_own(request);
                true
            }
            Reaction::Consume { has_recovered } => {
                self.connection.reconnected.fetch_or(has_recovered, Ordering::Release);
                false
            }
        }
    }

    /// Returns the fence that blocks outgoing frames while the peer may have taken over. A frame sent after
    /// the peer's announcement would make the switch forward to this replica again.
    #[must_use]
    pub fn fence(&self) -> &Fence {
        &self.connection.fence
    }

    /// Sets the MAC address registration that is sent before the next frame. The switch assigns the address to this
    /// port if the registration is newer than the one it knows.
    pub fn register_mac(&self, registration: MacRegistration) {
        *lock(&self.connection.registration) = (Some(registration), false);
    }

    /// Returns the number of frames that were dropped in either direction.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Returns whether the guest cannot reach its clients, or could not after a takeover.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.connection.is_down.load(Ordering::Relaxed)
    }

    /// Returns why the port is down.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        lock(&self.connection.fault).clone()
    }

    /// Returns why the last run of the address hook failed.
    #[must_use]
    pub fn hook_error(&self) -> Option<String> {
        lock(&self.connection.hook_error).clone()
    }

    /// Tells the network that the guest is now at this port.
    pub fn announce(&mut self) {
        let mac = self.nic.mac;
        let address = self.addressing.lease().map(|lease| lease.address);
        self.send_own(rarp_announcement(mac));
        if let Some(address) = address {
            self.send_own(gratuitous_arp(mac, address));
        }
        if matches!(self.target, NetTarget::Tap(_)) && self.announcer.is_none() {
            self.announcer = Some(Announcer::new(Instant::now()));
        }
    }

    /// Announces the guest again if that is due, and asks its neighbors for a reply. Call it several times a second.
    pub fn repeat_announcement(&mut self) {
        if self.announcer.as_ref().is_none_or(|announcer| Instant::now() < announcer.due_at) {
            return;
        }
        self.announce();
        let neighbors = self.neighbors();
        if let Some(address) = self.addressing.lease().map(|lease| lease.address) {
            for neighbor in &neighbors {
                self.send_own(arp_request(self.nic.mac, address, *neighbor));
            }
        }
        if let Some(announcer) = &mut self.announcer {
            announcer.handle_sent(neighbors, Instant::now());
        }
    }

    /// Ends the announcements, because this replica is not the primary.
    pub fn stop_announcements(&mut self) {
        self.announcer = None;
    }

    /// Returns the router and some other hosts in the guest's network. A reply from this host would prove nothing.
    fn neighbors(&self) -> Vec<Ipv4Addr> {
        let (Some(addresses), Some(lease)) = (&self.addresses, self.addressing.lease()) else { return Vec::new() };
        let addresses = addresses.read();
        let subnet = Subnet { network: lease.address, prefix: lease.prefix };
        let in_subnet = |ip: &IpAddr| if let IpAddr::V4(ip) = ip { subnet.has_host(*ip).then_some(*ip) } else { None };
        let router = lease.router.filter(|ip| subnet.has_host(*ip) && !addresses.hosts.contains(&(*ip).into()));
        addresses.neighbors.iter().filter_map(in_subnet).take(MAX_ASKED_HOSTS).chain(router).collect()
    }

    /// Returns why the network does not seem to deliver frames to the guest, although the devices work.
    #[must_use]
    pub fn address_error(&self) -> Option<String> {
        self.announcer.as_ref()?.fault()
    }

    /// Returns true once after each reconnection. The caller must then announce the guest to the switch
    /// again.
    pub fn take_reconnected(&self) -> bool {
        self.connection.reconnected.swap(false, Ordering::AcqRel)
    }
}

impl Drop for NetPort {
    fn drop(&mut self) {
        self.close();
    }
}

impl Addressing {
    fn lease(&self) -> Option<&StaticLease> {
        if let Self::Lease(lease) = self { Some(lease) } else { None }
    }
}

impl Connection {
    /// Passes a new attachment to the replication loop.
    fn offer(&self, attachment: Attachment) {
        let mut offered = lock(&self.offered);
        // The fault may have been cleared already, by a check that has preceded the loop's own failure.
        self.reconnected.fetch_or(self.is_detached.swap(false, Ordering::SeqCst), Ordering::Release);
        *offered = Some(attachment);
        let _ = self.events.send(Event::Wakeup);
    }

    /// Records the port's state, and wakes the replication loop if it has changed. Recovery counts as a reconnection.
    fn set_fault(&self, fault: Option<String>) {
        let mut current = lock(&self.fault);
        let is_down = fault.is_some();
        *current = fault;
        if self.is_down.swap(is_down, Ordering::Relaxed) != is_down {
            self.reconnected.fetch_or(!is_down, Ordering::Release);
            let _ = self.events.send(Event::Wakeup);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Builds an ARP announcement (RFC 5227, 3), which updates the neighbor caches of hosts and routers.
fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    arp_request(mac, address, address)
}

fn arp_request(mac: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    // EtherType ARP; Ethernet, IPv4, lengths 6 and 4, "request"
    let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
    [&[0xff; 6][..], &mac, &header, &mac, &sender.octets(), &[0; 6], &target.octets(), &[0; 18]].concat()
}

/// Builds a reverse ARP request (RFC 903) from `mac`, which makes switches learn the guest's new location. It
/// needs no IP address and has no other effect on hosts.
#[must_use]
pub fn rarp_announcement(mac: [u8; 6]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(60);
    frame.extend_from_slice(&[0xff; 6]);
    frame.extend_from_slice(&mac);
    frame.extend_from_slice(&[0x80, 0x35]); // EtherType RARP
    frame.extend_from_slice(&[0, 1, 8, 0, 6, 4, 0, 3]); // Ethernet, IPv4, lengths 6 and 4, "request reverse"
    frame.extend_from_slice(&mac);
    frame.extend_from_slice(&[0; 4]);
    frame.extend_from_slice(&mac);
    frame.extend_from_slice(&[0; 4]);
    frame.resize(60, 0);
    frame
}
