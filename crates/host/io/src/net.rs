//! Connects a guest NIC to a port of the user-space switch or to a TAP device.
//!
//! Sending never blocks: frames are dropped instead of stalling the workload. If the switch disappears, the port
//! reconnects, and the caller announces the guest's MAC address again.

use crate::events::EventSender;
use crate::fence::Fence;
use crate::queue::{ItemKind, OutputQueue};
use crate::sys::tap;
use pollux_replica::Event;
use pollux_switch::{MacRegistration, PortClient, PortCloser, PortError, PortReceiver, PortSender, SwitchAddr};
use pollux_trust::Policy;
use pollux_types::SlotId;
use std::fs::File;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Timeout of the initial connection to the switch.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one reconnection attempt, and the delay between attempts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size of a frame read from a TAP device.
const MAX_FRAME_BYTES: usize = 65_536;

/// The host endpoint of a NIC.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NetTarget {
    /// A port of `pollux serve switch`, with the authentication policy for a remote switch.
    Switch(SwitchAddr, Policy),
    /// The TAP device with this name.
    Tap(String),
    /// Unconnected: frames from the guest are dropped.
    None,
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
         hint: run with CAP_NET_ADMIN, or create the device with `ip tuntap add {name} mode tap user \
         USER`"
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
}

/// State shared between a port's threads and the replication loop.
#[derive(Debug, Default)]
struct Connection {
    fence: Fence,
    /// The sending half of the connection to the switch, while connected.
    sender: Mutex<Option<PortSender>>,
    /// Closes the most recent stream.
    closer: Mutex<Option<PortCloser>>,
    closed: AtomicBool,
    connected: AtomicBool,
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
    pub fn open(target: &NetTarget, slot: SlotId, events: &EventSender) -> Result<Self, NetError> {
        let thread = std::thread::Builder::new().name(format!("net{slot}"));
        let connection = Arc::<Connection>::default();
        let (shared, events) = (connection.clone(), events.clone());
        let queue_name = format!("net{slot}-out");
        let queue = match target {
            NetTarget::Switch(addr, policy) => {
                let client = PortClient::connect_with_policy(addr, policy, CONNECT_TIMEOUT)?;
                let receiver = connection.attach(client);
                let endpoint = (addr.clone(), policy.clone());
                thread
                    .spawn(move || receive_from_switch(&endpoint, slot, receiver, &shared, &events))
                    .map_err(NetError::Thread)?;
                let connection = connection.clone();
                Some(
                    OutputQueue::spawn(queue_name, ItemKind::Frames, move |frames| connection.send(&frames))
                        .map_err(NetError::Thread)?,
                )
            }
            NetTarget::Tap(name) => {
                let tap_error = |source| NetError::Tap { name: name.clone(), source };
                let sender = tap::open(name).map_err(tap_error)?;
                let receiver = sender.try_clone().map_err(tap_error)?;
                let name = name.clone();
                connection.connected.store(true, Ordering::Relaxed);
                thread.spawn(move || receive_tap(receiver, &name, slot, &shared, &events)).map_err(NetError::Thread)?;
                let connection = connection.clone();
                let write = move |frames: Vec<Vec<u8>>| connection.send_tap(&sender, &frames);
                Some(OutputQueue::spawn(queue_name, ItemKind::Frames, write).map_err(NetError::Thread)?)
            }
            NetTarget::None => None,
        };
        Ok(Self { queue, connection })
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

    /// Returns whether the connection to the switch or TAP device is lost.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.queue.is_some() && !self.connection.connected.load(Ordering::Relaxed)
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
        self.connected.store(true, Ordering::Relaxed);
        // If the port was closed concurrently, no other thread will close this stream.
        if self.closed.load(Ordering::SeqCst) {
            self.close();
        }
        receiver
    }

    fn disconnect(&self) {
        self.connected.store(false, Ordering::Relaxed);
        *lock(&self.sender) = None;
    }

    fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.fence.close();
        if let Some(closer) = &*lock(&self.closer) {
            closer.close();
        }
    }

    /// Sends a batch of frames, or drops it while disconnected. Returns false if the fence is closed
    /// permanently.
    fn send(&self, frames: &[Vec<u8>]) -> bool {
        if !self.fence.wait_until_open() {
            return false;
        }
        let mut stream = lock(&self.sender);
        let Some(sender) = stream.as_mut() else {
            self.count_dropped(frames.len());
            return true;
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
        true
    }

    fn send_tap(&self, mut device: &File, frames: &[Vec<u8>]) -> bool {
        if !self.fence.wait_until_open() {
            return false;
        }
        for frame in frames {
            if device.write_all(frame).is_err() {
                self.count_dropped(1);
            }
        }
        true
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
                    if events.send(Event::Packet { slot, frame: std::mem::take(&mut frame) }).is_err() {
                        return;
                    }
                }
                Err(error) => break error,
            }
        };
        connection.disconnect();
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
        connection.reconnected.store(true, Ordering::Release);
        tracing::warn!(slot, %addr, "reconnected to the switch");
    }
}

fn receive_tap(mut device: File, name: &str, slot: SlotId, connection: &Connection, events: &EventSender) {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    loop {
        let error = match device.read(&mut buffer) {
            Ok(n @ 1..) => match events.send(Event::Packet { slot, frame: buffer[..n].to_vec() }) {
                Ok(()) => continue,
                Err(_) => return,
            },
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Ok(_) => std::io::ErrorKind::UnexpectedEof.into(),
            Err(error) => error,
        };
        connection.connected.store(false, Ordering::Relaxed);
        tracing::error!(slot, name, %error, "cannot read from the TAP device; the guest has no network until the workload is restarted");
        return;
    }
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
