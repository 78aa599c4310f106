//! The event channel of the replication loop. Every input thread sends into it, and the loop blocks on nothing else.
//!
//! Invariant: the channel is bounded.
//! - Packets are limited in number. When the limit is reached, new packets are dropped, as on any network.
//! - Messages from the other replica are limited in bytes. When the limit is reached, the link's reader blocks and TCP
//!   flow control slows the peer.
//! - Other events (I/O completions, election results, operator requests) are never dropped. The loop's own requests
//!   bound their number.

use pollux_protocol::{Message, part_buffer_bytes, record_buffer_bytes};
use pollux_replica::{Event, HandoverCause};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// Maximum number of queued packets. The replication loop's own queue for the guest has the same limit.
pub const MAX_QUEUED_PACKETS: usize = 1024;

/// Maximum size of the queued messages from the other replica, in bytes as counted by
/// [`pollux_protocol::record_buffer_bytes`]. A larger message is accepted when no other is queued.
pub const MAX_QUEUED_LINK_BYTES: u64 = 8 << 20;
/// Bytes charged for each message in addition to its records.
const MESSAGE_OVERHEAD_BYTES: u64 = 64;

/// The replication loop has exited and dropped its [`Inbox`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the replication loop has exited")]
pub struct InboxClosed;

#[derive(Debug, Default)]
struct PacketQuota {
    queued: AtomicUsize,
    dropped: AtomicU64,
}

/// Accounts for the queued messages from the other replica.
#[derive(Debug, Default)]
struct LinkQuota {
    usage: Mutex<LinkUsage>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct LinkUsage {
    bytes: u64,
    /// The [`Inbox`] has been dropped.
    closed: bool,
}

/// The sending half of the event channel. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventSender {
    events: Sender<Event>,
    packets: Arc<PacketQuota>,
    link_quota: Arc<LinkQuota>,
    /// Set by a stop request. Code that runs before the replication loop exists polls this flag.
    stopping: Arc<AtomicBool>,
    /// The cancellation flag of the operation that uses this sender.
    cancelled: Option<Arc<AtomicBool>>,
}

/// The receiving half of the event channel.
#[derive(Debug)]
pub struct Inbox {
    events: Receiver<Event>,
    packets: Arc<PacketQuota>,
    link_quota: Arc<LinkQuota>,
}

/// Creates an event channel.
#[must_use]
pub fn inbox() -> (EventSender, Inbox) {
    let (sender, events) = channel();
    let packets = Arc::<PacketQuota>::default();
    let (link_quota, stopping) = (Arc::<LinkQuota>::default(), Arc::default());
    let inbox = Inbox { events, packets: packets.clone(), link_quota: link_quota.clone() };
    (EventSender { events: sender, packets, link_quota, stopping, cancelled: None }, inbox)
}

impl EventSender {
    /// Sends an event. If the quota is exhausted, a packet is dropped and counted, and a message from the
    /// other replica blocks the caller.
    pub fn send(&self, event: Event) -> Result<(), InboxClosed> {
        if matches!(event, Event::Packet { .. }) && !self.packets.reserve() {
            return Ok(());
        }
        if matches!(event, Event::Stop | Event::HandOver(HandoverCause::Terminate)) {
            self.stopping.store(true, Ordering::Release);
        }
        if let Some(bytes) = link_bytes(&event) {
            self.link_quota.reserve(bytes)?;
        }
        self.events.send(event).map_err(|_| InboxClosed)
    }

    /// Returns a clone whose [`Self::is_stopping`] is also true once `cancelled` is set.
    pub fn with_cancellation(&self, cancelled: &Arc<AtomicBool>) -> Self {
        Self { cancelled: Some(cancelled.clone()), ..self.clone() }
    }

    /// Returns whether a stop has been requested, even if the loop has not received it yet, or the operation
    /// is cancelled.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        let is_set = |flag: &Arc<AtomicBool>| flag.load(Ordering::Acquire);
        is_set(&self.stopping) || self.cancelled.as_ref().is_some_and(is_set)
    }

    /// Returns a sender that bypasses the quotas. It must not be used for packets.
    pub fn unbounded(&self) -> Sender<Event> {
        self.events.clone()
    }
}

/// Returns the size that `event` counts against the link quota, or `None` if it is not from the other
/// replica.
fn link_bytes(event: &Event) -> Option<u64> {
    match event {
        Event::Message(_, Message::Records { records, .. }) => {
            Some(records.iter().map(record_buffer_bytes).fold(MESSAGE_OVERHEAD_BYTES, u64::saturating_add))
        }
        Event::Message(_, Message::Checkpoint { part, .. }) => Some(part_buffer_bytes(part)),
        Event::Message(..) | Event::PartialMessage(_) => Some(MESSAGE_OVERHEAD_BYTES),
        _ => None,
    }
}

impl LinkQuota {
    /// Reserves `bytes`, blocking until they fit or the inbox is closed.
    fn reserve(&self, bytes: u64) -> Result<(), InboxClosed> {
        let mut usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        while !usage.closed && usage.bytes > 0 && usage.bytes.saturating_add(bytes) > MAX_QUEUED_LINK_BYTES {
            usage = self.changed.wait(usage).unwrap_or_else(PoisonError::into_inner);
        }
        if usage.closed {
            return Err(InboxClosed);
        }
        usage.bytes = usage.bytes.saturating_add(bytes);
        Ok(())
    }

    fn update(&self, change: impl FnOnce(&mut LinkUsage)) {
        change(&mut self.usage.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_all();
    }
}

impl Drop for Inbox {
    /// Wakes the senders that are blocked on the link quota.
    fn drop(&mut self) {
        self.link_quota.update(|link_quota| link_quota.closed = true);
    }
}

impl PacketQuota {
    fn reserve(&self) -> bool {
        let increment = |usage| (usage < MAX_QUEUED_PACKETS).then_some(usage + 1);
        let reserved = self.queued.fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment).is_ok();
        if !reserved {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        reserved
    }
}

impl Inbox {
    /// Returns the next event without blocking.
    pub fn try_next(&self) -> Option<Event> {
        self.events.try_recv().ok().map(|event| self.release_quota(event))
    }

    /// Waits up to `timeout` for the next event.
    pub fn wait(&self, timeout: Duration) -> Option<Event> {
        match self.events.recv_timeout(timeout) {
            Ok(event) => Some(self.release_quota(event)),
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => None,
        }
    }

    /// Returns the number of packets dropped because the queue was full.
    #[must_use]
    pub fn packets_dropped(&self) -> u64 {
        self.packets.dropped.load(Ordering::Relaxed)
    }

    fn release_quota(&self, event: Event) -> Event {
        if matches!(event, Event::Packet { .. }) {
            self.packets.queued.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(bytes) = link_bytes(&event) {
            self.link_quota.update(|link_quota| link_quota.bytes = link_quota.bytes.saturating_sub(bytes));
        }
        event
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_replica::PeerId;
    use pollux_types::{Generation, Icount, Input, Lsn, Record, RecordBody};

    fn records(lsn: u64, bytes: usize) -> Event {
        let body = RecordBody::Input(Input::Packet { slot: 0, frame: vec![0; bytes] });
        let records = vec![Record { lsn: Lsn(lsn), icount: Icount(lsn), body }];
        Event::Message(PeerId(0), Message::Records { generation: Generation(1), released: Lsn(0), records })
    }

    #[test]
    fn link_sender_blocks_when_inbox_is_full() {
        const RECORD_BYTES: usize = 1 << 20;
        let (sender, inbox) = inbox();
        let (progress_sender, progress) = channel();
        let reader = std::thread::spawn(move || {
            for lsn in 1..=40 {
                sender.send(records(lsn, RECORD_BYTES)).expect("send the message");
                progress_sender.send(lsn).expect("report progress");
            }
            sender.send(records(41, 100 * RECORD_BYTES)).expect("an oversized message is accepted into an empty queue");
            while sender.send(records(42, RECORD_BYTES)).is_ok() {}
        });
        let min_accepted = MAX_QUEUED_LINK_BYTES as usize / RECORD_BYTES - 1;
        for _ in 0..min_accepted {
            progress.recv_timeout(Duration::from_secs(20)).expect("sends within the quota do not block");
        }
        std::thread::sleep(Duration::from_millis(200));
        let queued_mib = min_accepted + progress.try_iter().count();
        assert!(queued_mib <= MAX_QUEUED_LINK_BYTES as usize / RECORD_BYTES, "{queued_mib} MiB are queued");
        for lsn in 1..=40 {
            let event = inbox.wait(Duration::from_secs(5));
            assert_eq!(event, Some(records(lsn, RECORD_BYTES)), "all messages must arrive in order");
        }
        assert!(inbox.wait(Duration::from_secs(5)).is_some());
        std::thread::sleep(Duration::from_millis(50));
        drop(inbox);
        reader.join().expect("the blocked sender exits when the inbox is dropped");
    }

    #[test]
    fn packet_flood_drops_only_packets() {
        let (sender, inbox) = inbox();
        for _ in 0..MAX_QUEUED_PACKETS + 10 {
            sender.send(Event::Packet { slot: 0, frame: vec![0; 60] }).expect("send the message");
        }
        for _ in 0..10 {
            sender.send(Event::PowerButton).expect("send the message");
        }
        assert_eq!(inbox.packets_dropped(), 10);
        let received: Vec<_> = std::iter::from_fn(|| inbox.try_next()).collect();
        assert_eq!(received.len(), MAX_QUEUED_PACKETS + 10);
        assert_eq!(received.last(), Some(&Event::PowerButton));
        sender.send(Event::Packet { slot: 0, frame: vec![1; 60] }).expect("send the message");
        assert!(matches!(inbox.try_next(), Some(Event::Packet { .. })), "packets must be accepted again");
    }
}
