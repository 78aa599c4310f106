//! The two buffers of the orbit port, the virtio port through which a guest calls functions that run in a forked VM
//! (`crate::orbit`). One holds the guest's requests, and the other the results that a backup sends back.

use pollux_codec::orbit::{GuestMessage, LineReader};
use pollux_io::events::EventSender;
use pollux_replication::Event;
use pollux_types::ConsoleId;
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum number of requests accepted from the guest in one loop iteration.
const MAX_REQUESTS: usize = 32;
/// Maximum size of the backup's replies that wait for the guest's thread.
const MAX_REPLY_BYTES: usize = 64 << 10;

/// The requests that the guest has written to the port in this iteration of the loop.
#[derive(Debug, Default)]
pub(crate) struct RequestBuffer {
    pub(crate) port: Option<ConsoleId>,
    pub(crate) requests: Vec<GuestMessage>,
    reader: LineReader,
}

impl RequestBuffer {
    /// Parses console output. Returns true if a request must be handled before the machine continues.
    pub(crate) fn push(&mut self, console: ConsoleId, bytes: &[u8]) -> bool {
        if self.port == Some(console) {
            self.reader.push(bytes, |request| {
                if self.requests.len() < MAX_REQUESTS {
                    self.requests.push(request);
                }
            });
        }
        !self.requests.is_empty()
    }
}

/// A backup's replies, on their way from the link to the guest. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replies(Arc<Mutex<Vec<u8>>>);

impl Replies {
    /// Queues replies and wakes the replication loop. Replies that exceed the limit cannot have been requested,
    /// and are dropped.
    pub(crate) fn push(&self, lines: &[u8], events: &EventSender) {
        let mut queued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !lines.is_empty() && queued.len() + lines.len() <= MAX_REPLY_BYTES {
            queued.extend(lines);
            let _ = events.send(Event::Wakeup);
        }
    }

    pub(crate) fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
