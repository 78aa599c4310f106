//! The event channel of the replication loop, into which the threads of slow input sources send.
//!
//! Invariant: the channel is bounded.
//! - Packets are limited in number. When the limit is reached, new packets are dropped, as on any network.
//! - Other events (I/O completions, election results, operator requests) are never dropped. The loop's own requests
//!   bound their number.

use pollux_replication::{Event, HandoverCause};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// Maximum number of queued packets. The replication loop's own queue for the guest has the same limit.
pub const MAX_QUEUED_PACKETS: usize = 1024;

/// The replication loop has exited and dropped its [`Inbox`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the replication loop has exited")]
pub struct InboxClosed;

#[derive(Debug, Default)]
struct PacketQuota {
    queued: AtomicUsize,
    dropped: AtomicU64,
}

/// The sending half of the event channel. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventSender {
    events: Sender<Event>,
    packets: Arc<PacketQuota>,
    eventfd: Option<Arc<OwnedFd>>,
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
}

/// Creates an event channel.
#[must_use]
pub fn inbox() -> (EventSender, Inbox) {
    inbox_with_eventfd(None)
}

/// Creates an event channel that signals `eventfd` after each event.
pub(crate) fn inbox_with_eventfd(eventfd: Option<Arc<OwnedFd>>) -> (EventSender, Inbox) {
    let (sender, events) = channel();
    let packets = Arc::<PacketQuota>::default();
    let inbox = Inbox { events, packets: packets.clone() };
    (EventSender { events: sender, packets, eventfd, stopping: Arc::default(), cancelled: None }, inbox)
}

impl EventSender {
    /// Sends an event. If the quota is exhausted, a packet is dropped and counted.
    ///
    /// Fails with `InboxClosed` if the receiver has been dropped.
    pub fn send(&self, event: Event) -> Result<(), InboxClosed> {
        if matches!(event, Event::Packet { .. }) && !self.packets.reserve() {
            return Ok(());
        }
        if matches!(event, Event::Stop | Event::HandOver(HandoverCause::Terminate)) {
            self.stopping.store(true, Ordering::Release);
        }
        self.events.send(event).map_err(|_| InboxClosed)?;
        // The write fails only if the counter is full, in which case a wakeup is already pending.
        if let Some(eventfd) = &self.eventfd {
            _ = rustix::io::write(eventfd, &1u64.to_ne_bytes());
        }
        Ok(())
    }

    /// Queues a disk completion without waking the loop, because another event follows soon.
    ///
    /// Fails with `InboxClosed` if the receiver has been dropped.
    pub fn send_deferred(&self, completion: pollux_replication::DiskCompletion) -> Result<(), InboxClosed> {
        self.events.send(Event::DiskDone(completion)).map_err(|_| InboxClosed)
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

        event
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
