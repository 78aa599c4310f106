//! Connects a guest NIC to a port of the user-space switch or to a TAP device.
//!
//! Sending never blocks: frames are dropped instead of stalling the workload. If the switch disappears, the port
//! reconnects, and the caller announces the guest's MAC address again.

mod hook;
mod netlink;
mod tap;
mod uplink;

pub use netlink::Link;
pub use tap::TapConfig;
pub use uplink::{Uplink, UplinkMode};

use crate::events::EventSender;
use crate::fence::Fence;
use crate::queue::{ItemKind, OutputQueue};
use pollux_replica::Event;
use pollux_switch::{
    MacRegistration, PortClient, PortCloser, PortError, PortReceiver, PortSender, StaticLease, SwitchAddr, Translation,
};
use pollux_trust::Policy;
use pollux_types::SlotId;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Timeout of the initial connection to the switch.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one reconnection attempt, and the delay between attempts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// The host endpoint of a NIC.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NetTarget {
    /// A port of a switch or of the host's gateway, with the authentication policy for a remote switch.
    Switch(SwitchAddr, Policy),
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
    Switch(#[from] pollux_switch::PortError),
    /// The TAP device cannot be opened.
    #[error(
        "cannot open the TAP device {name}: {source}\n\
         hint: create it with `ip tuntap add {name} mode tap user USER`, or use --ip under a daemon"
    )]
    Tap { name: String, source: std::io::Error },
    /// A thread cannot be spawned.
    #[error("cannot spawn a network thread: {0}")]
    Thread(std::io::Error),
}

/// A connected NIC. One thread sends frames. Another receives them, and reconnects when the switch connection
/// fails:
///
/// ```text
///  connected ── send or receive fails ──► disconnected ── switch is back ──► connected, announce
/// ```
#[derive(Debug)]
pub struct NetPort {
    queue: Option<OutputQueue>,
    connection: Arc<Connection>,
    /// The guest's fixed address.
    address: Option<Ipv4Addr>,
}

/// State shared between a port's threads and the replication loop.
#[derive(Debug, Default)]
struct Connection {
    fence: Fence,
    translation: Option<Translation>,
    /// The sending half of the connection to the switch, while connected.
    sender: Mutex<Option<PortSender>>,
    /// Closes the most recent stream.
    closer: Mutex<Option<PortCloser>>,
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
    /// Number of frames that could not be sent.
    dropped: AtomicU64,
}

impl NetPort {
    /// Connects the NIC in `slot` to `target`. Received frames go to `events`.
    pub fn open(
        target: &NetTarget,
        addressing: Addressing,
        slot: SlotId,
        events: &EventSender,
    ) -> Result<Self, NetError> {
        let (lease, translation) = match addressing {
            Addressing::ByNetwork => (None, None),
            Addressing::Lease(lease) => (Some(lease), None),
            Addressing::Translated(translation) => (None, Some(translation)),
        };
        let thread = std::thread::Builder::new().name(format!("net{slot}"));
        let connection = Arc::new(Connection { translation, ..Connection::default() });
        let address = lease.as_ref().map(|lease| lease.address);
        let (shared, received) = (connection.clone(), events.clone());
        let tap = match target {
            NetTarget::Switch(addr, policy) => {
                let client = PortClient::connect_with_policy(addr, policy, CONNECT_TIMEOUT)?;
                let receiver = connection.attach(client);
                let endpoint = (addr.clone(), policy.clone());
                thread
                    .spawn(move || receive_from_switch(&endpoint, slot, receiver, &shared, &received))
                    .map_err(NetError::Thread)?;
                None
            }
            NetTarget::Tap(config) => {
                let tap = tap::Tap::open(config.clone(), address);
                let tap = Arc::new(tap.map_err(|source| NetError::Tap { name: config.name.clone(), source })?);
                let (receiver, mut history) = (tap.clone(), tap::History::default());
                connection.set_fault(tap.check(&mut history).err());
                let deliver = move |frame| received.send(Event::Packet { slot, frame }).is_ok();
                thread.spawn(move || receiver.receive(history, &shared, deliver)).map_err(NetError::Thread)?;
                Some(tap)
            }
            NetTarget::None => return Ok(Self { queue: None, connection, address }),
        };
        let (shared, events) = (connection.clone(), events.clone());
        let write = move |mut frames: Vec<Vec<u8>>| {
            if !shared.fence.wait_until_open() {
                return false;
            }
            let deliver = |frame| _ = events.send(Event::Packet { slot, frame });
            if let Some(lease) = &lease {
                frames.retain(|frame| !lease.intercept(frame, deliver));
            }
            if let Some(translation) = &shared.translation {
                frames.retain_mut(|frame| translation.outbound(frame, deliver));
            }
            match &tap {
                Some(tap) => tap.send(&frames, &shared),
                None => shared.send(&frames),
            }
            true
        };
        let queue = OutputQueue::spawn(format!("net{slot}-out"), ItemKind::Frames, write).map_err(NetError::Thread)?;
        Ok(Self { queue: Some(queue), connection, address })
    }

    /// Returns whether the guest's `frame` is for this port, if its NIC has two.
    #[must_use]
    pub fn carries(&self, frame: &[u8]) -> bool {
        self.connection.translation.as_ref().is_none_or(|translation| translation.carries(frame))
    }

    /// Queues a frame without blocking. Returns false if the queue is full and the frame was dropped.
    pub fn send(&self, frame: Vec<u8>) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue.try_push(frame))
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

    /// Returns the number of frames that were queued but could not be sent.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.connection.dropped.load(Ordering::Relaxed)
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

    /// Tells the network that the guest with `mac` is now at this port.
    pub fn announce(&self, mac: [u8; 6]) {
        self.send(rarp_announcement(mac));
        self.address.into_iter().for_each(|address| _ = self.send(gratuitous_arp(mac, address)));
    }

    /// Returns true once after each reconnection. The caller must then announce the guest to the switch
    /// again.
    pub fn take_reconnected(&self) -> bool {
        self.connection.reconnected.swap(false, Ordering::AcqRel)
    }

    /// Closes the send queue. Queued frames are still sent.
    pub fn close(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.close();
        }
    }

    /// After [`NetPort::close`], waits until the queued frames are sent, at most until `deadline`.
    pub fn wait_closed(&self, deadline: Instant) {
        if let Some(queue) = &self.queue {
            queue.wait_closed(deadline);
        }
    }
}

impl Drop for NetPort {
    fn drop(&mut self) {
        // Send the queued frames first, within the queue's drain timeout.
        drop(self.queue.take());
        self.connection.close();
    }
}

impl Connection {
    fn attach(&self, client: PortClient) -> PortReceiver {
        *lock(&self.closer) = Some(client.closer());
        let (sender, receiver) = client.split();
        let mut stream = lock(&self.sender);
        lock(&self.registration).1 = false;
        *stream = Some(sender);
        drop(stream);
        self.set_fault(None);
        // If the port was closed concurrently, no other thread will close this stream.
        if self.closed.load(Ordering::SeqCst) {
            self.close();
        }
        receiver
    }

    /// Records the port's state. Recovery counts as a reconnection.
    fn set_fault(&self, fault: Option<String>) {
        let mut current = lock(&self.fault);
        if self.is_down.swap(fault.is_some(), Ordering::Relaxed) && fault.is_none() {
            self.reconnected.store(true, Ordering::Release);
        }
        *current = fault;
    }

    fn disconnect(&self, cause: String) {
        self.set_fault(Some(cause));
        *lock(&self.sender) = None;
    }

    fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.fence.close();
        if let Some(closer) = &*lock(&self.closer) {
            closer.close();
        }
    }

    /// Sends a batch of frames to the switch, or drops it while disconnected.
    fn send(&self, frames: &[Vec<u8>]) {
        let mut stream = lock(&self.sender);
        let Some(sender) = stream.as_mut() else {
            return self.count_dropped(frames.len());
        };
        let mut registration = lock(&self.registration);
        if let (Some(pending), false) = &*registration {
            sender.register_mac(pending);
            registration.1 = true;
        }
        drop(registration);
        for frame in frames {
            match sender.send(frame) {
                Ok(()) => {}
                Err(PortError::FrameLength(_)) => self.count_dropped(1),
                Err(_) => break,
            }
        }
        // The stream is unusable after an error. The receiving thread sees the error too, and reconnects.
        if sender.flush().is_err() {
            self.count_dropped(frames.len());
            *stream = None;
        }
    }

    fn count_dropped(&self, frames: usize) {
        self.dropped.fetch_add(frames as u64, Ordering::Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Receives frames until the inbox or the port is closed, reconnecting to the switch as needed.
fn receive_from_switch(
    (addr, policy): &(SwitchAddr, Policy),
    slot: SlotId,
    mut receiver: PortReceiver,
    connection: &Connection,
    events: &EventSender,
) {
    loop {
        let mut frame = Vec::new();
        let error = loop {
            match receiver.recv(&mut frame) {
                Ok(()) => {
                    let reply = |reply| connection.fence.wait_until_open().then(|| connection.send(&[reply]));
                    let is_for_guest =
                        |translation: &Translation| translation.inbound(&mut frame, |frame| _ = reply(frame));
                    if connection.translation.as_ref().is_none_or(is_for_guest)
                        && events.send(Event::Packet { slot, frame: std::mem::take(&mut frame) }).is_err()
                    {
                        return;
                    }
                }
                Err(error) => break error,
            }
        };
        connection.disconnect(format!("lost the connection to {addr}: {error}"));
        if connection.closed.load(Ordering::SeqCst) {
            return;
        }
        tracing::error!(slot, %addr, %error, "lost the connection to the switch; the guest has no network until it is restored");
        let mut logged = false;
        let client = loop {
            match PortClient::connect_with_policy(addr, policy, RECONNECT_TIMEOUT) {
                _ if connection.closed.load(Ordering::SeqCst) => return,
                Ok(client) => break client,
                // Also sleep after a protocol error, which would otherwise cause a busy loop.
                Err(error) => {
                    let is_refused = matches!(&error, PortError::Connect { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied);
                    if (is_refused || matches!(error, PortError::Wire(_))) && !std::mem::replace(&mut logged, true) {
                        tracing::error!(slot, %addr, %error, "the switch refused the connection or is incompatible; retrying");
                    }
                    std::thread::sleep(RECONNECT_INTERVAL);
                }
            }
        };
        receiver = connection.attach(client);
        tracing::warn!(slot, %addr, "reconnected to the switch");
    }
}

/// Builds an ARP announcement (RFC 5227, 3), which updates the neighbor caches of hosts and routers.
fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    // EtherType ARP; Ethernet, IPv4, lengths 6 and 4, "request"
    let (header, ip) = ([8, 6, 0, 1, 8, 0, 6, 4, 0, 1], address.octets());
    [&[0xff; 6][..], &mac, &header, &mac, &ip, &[0; 6], &ip, &[0; 18]].concat()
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
