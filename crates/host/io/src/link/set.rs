//! The sending halves of a replica's links, and the thread that proves to the peers that this process is alive.
//!
//! The replication loop sends the heartbeats. One of its iterations can take longer than the failure timeout, because it
//! waits for the guest, for memory or for a CPU. The thread then writes what the loop has queued, or a keepalive. It does
//! no other work, so that nothing a guest or Pollux does can make a live replica look dead.
//!
//! Invariants:
//! - The lock is never held while a message is encoded, or across a call that blocks.
//! - A peer gets keepalives only while the protocol also sends it heartbeats. A replica that has given its peer up must
//!   fall silent, so that the peer acts after the failure timeout.

use super::{EncodedMessage, LinkSender};
use pollux_codec::message::WireMessage;
use pollux_replication::PeerId;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Debug)]
struct Link {
    peer: PeerId,
    sender: LinkSender,
    /// The silence after which the thread writes to the link.
    keepalive_interval: Duration,
    /// Whether the peer expects signs of life.
    is_monitored: bool,
}

impl Link {
    /// Writes to the link if it has been silent for too long. Returns the time until the next check.
    fn keep_alive(&mut self, keepalive: &EncodedMessage, is_muted: bool) -> Duration {
        let silence = Instant::now().saturating_duration_since(self.sender.written_at);
        if silence < self.keepalive_interval {
            return self.keepalive_interval - silence;
        }
        if self.is_monitored && !is_muted {
            // If data remains, the peer is not reading, and will find that data when it does.
            let has_unsent_data = self.sender.flush_backlog();
            if !has_unsent_data {
                self.sender.send_encoded(keepalive);
            }
        }
        self.keepalive_interval
    }
}

#[derive(Debug, Default)]
struct State {
    links: Vec<Link>,
    is_closed: bool,
    is_muted: bool,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send_keepalives(&self) {
        let keepalive = EncodedMessage::new(&WireMessage::Keepalive);
        let mut state = self.lock();
        while !state.is_closed {
            let mut timeout = Duration::MAX;
            let is_muted = state.is_muted;
            for link in state.links.iter_mut().filter(|link| !link.sender.broken) {
                timeout = timeout.min(link.keep_alive(&keepalive, is_muted));
            }
            state = self.changed.wait_timeout(state, timeout).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Lets another thread stop the keepalives of a [`LinkSet`].
#[derive(Debug)]
pub struct KeepaliveControl(Arc<Shared>);

impl KeepaliveControl {
    /// While the keepalives are muted, a blocked replication loop counts as failed after the failure timeout.
    pub fn set_muted(&self, is_muted: bool) {
        self.0.lock().is_muted = is_muted;
    }
}

/// The links of one replica. Dropping the set flushes and closes them, and ends the thread.
#[derive(Debug)]
pub struct LinkSet(Arc<Shared>);

impl LinkSet {
    /// Creates an empty set. Fails if its thread cannot be started.
    ///
    /// The thread inherits the caller's CPU affinity, so call this before a guest is bound to a CPU.
    pub fn new() -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let thread_shared = shared.clone();
        std::thread::Builder::new().name("keepalive".into()).spawn(move || thread_shared.send_keepalives())?;
        Ok(Self(shared))
    }

    /// Adds the link to `peer`, whose handshake is complete. `heartbeat_interval` is that of the replication loop.
    pub fn insert(&self, peer: PeerId, mut sender: LinkSender, heartbeat_interval: Duration) {
        // The handshake does not count as log traffic.
        sender.sent_bytes = 0;
        // Longer than the heartbeat interval, so that a loop which is on time needs no keepalive. Shorter than every
        // valid failure timeout, which is at least two intervals.
        let keepalive_interval = heartbeat_interval * 3 / 2;
        self.0.lock().links.push(Link { peer, sender, keepalive_interval, is_monitored: true });
        self.0.changed.notify_all();
    }

    /// Removes and returns the links to all peers that are not in `needed`. Dropping a link may block.
    #[must_use]
    pub fn remove_except(&self, needed: &[PeerId]) -> Vec<LinkSender> {
        let mut state = self.0.lock();
        state.links.extract_if(.., |link| !needed.contains(&link.peer)).map(|link| link.sender).collect()
    }

    #[must_use]
    pub fn keepalive_control(&self) -> KeepaliveControl {
        KeepaliveControl(self.0.clone())
    }

    /// Selects the peers that get keepalives.
    pub fn set_monitored(&self, is_monitored_by: impl Fn(PeerId) -> bool) {
        for link in &mut self.0.lock().links {
            link.is_monitored = is_monitored_by(link.peer);
        }
    }

    /// Sends or queues a message, unless `peer` has no link. Errors are reported by the receiving half.
    pub fn send(&self, peer: PeerId, message: &EncodedMessage) {
        if let Some(link) = self.0.lock().links.iter_mut().find(|link| link.peer == peer) {
            link.sender.send_encoded(message);
        }
    }

    /// Sends or queues a message for every peer.
    pub fn send_to_all(&self, message: &EncodedMessage) {
        for link in &mut self.0.lock().links {
            link.sender.send_encoded(message);
        }
    }

    /// Writes the queued data without blocking. Returns the peers for which data remains.
    pub fn flush(&self) -> Vec<PeerId> {
        let mut blocked_peers = Vec::new();
        for link in &mut self.0.lock().links {
            let has_unsent_data = link.sender.flush_backlog();
            if has_unsent_data {
                blocked_peers.push(link.peer);
            }
        }
        blocked_peers
    }

    /// Returns the bytes that were sent on the current links since their handshakes.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.0.lock().links.iter().map(|link| link.sender.sent_bytes).sum()
    }
}

impl Drop for LinkSet {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_all();
        // The process may exit before the thread runs again, so this thread must flush the last messages.
        drop(self.remove_except(&[]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::{Deadline, LinkError, LinkReader, memory, split};
    use pollux_types::Generation;
    use pollux_types::Message;

    const PEER: PeerId = PeerId(1);
    const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(2);

    /// A set with one link, and the peer's end of it.
    struct Connected {
        links: LinkSet,
        peer_reader: LinkReader,
        _own_reader: LinkReader,
        _peer_sender: LinkSender,
    }

    fn connect() -> Connected {
        let [own, peer] = memory::pair();
        let (sender, _own_reader) = split(own).expect("split the link");
        let (_peer_sender, peer_reader) = split(peer).expect("split the link");
        let links = LinkSet::new().expect("start the thread");
        links.insert(PEER, sender, HEARTBEAT_INTERVAL);
        Connected { links, peer_reader, _own_reader, _peer_sender }
    }

    /// Returns the next message that is not a keepalive.
    fn next_message(reader: &mut LinkReader) -> WireMessage {
        let deadline = Deadline::new(Duration::from_secs(60), None);
        loop {
            match reader.receive_within(&deadline).expect("receive a message") {
                WireMessage::Keepalive => {}
                message => return message,
            }
        }
    }

    #[test]
    fn silent_link_gets_keepalives_only_while_it_is_monitored() {
        let mut link = connect();
        for _ in 0..3 {
            let received = link.peer_reader.receive_within(&Deadline::new(Duration::from_secs(60), None));
            assert_eq!(received.expect("receive a keepalive"), WireMessage::Keepalive);
        }
        link.links.set_monitored(|_| false);
        let last = WireMessage::Protocol(Message::Retain { generation: Generation(1) });
        link.links.send(PEER, &EncodedMessage::new(&last));
        assert_eq!(next_message(&mut link.peer_reader), last);
        let received = link.peer_reader.receive_within(&Deadline::new(HEARTBEAT_INTERVAL * 50, None));
        assert!(matches!(received, Err(LinkError::TimedOut)), "{received:?}");
    }

    #[test]
    fn muted_link_is_silent_until_it_is_unmuted() {
        let mut link = connect();
        link.links.keepalive_control().set_muted(true);
        let last = WireMessage::Protocol(Message::Retain { generation: Generation(1) });
        link.links.send(PEER, &EncodedMessage::new(&last));
        assert_eq!(next_message(&mut link.peer_reader), last);
        let received = link.peer_reader.receive_within(&Deadline::new(HEARTBEAT_INTERVAL * 50, None));
        assert!(matches!(received, Err(LinkError::TimedOut)), "{received:?}");
        link.links.keepalive_control().set_muted(false);
        let received = link.peer_reader.receive_within(&Deadline::new(Duration::from_secs(60), None));
        assert_eq!(received.expect("receive a keepalive"), WireMessage::Keepalive);
    }

    #[test]
    fn queued_data_is_sent_while_the_loop_is_busy() {
        let mut link = connect();
        let bytes = (0..100_000).flat_map(|number: u64| number.wrapping_pow(7).to_le_bytes()).collect();
        let larger_than_the_buffer = WireMessage::MachineReply { bytes };
        link.links.send(PEER, &EncodedMessage::new(&larger_than_the_buffer));
        assert_eq!(next_message(&mut link.peer_reader), larger_than_the_buffer);
    }
}
