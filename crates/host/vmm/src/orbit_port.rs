//! The two buffers of the Orbit port: the guest's requests, and the results that a backup sends back (`crate::orbit`).

use pollux_codec::orbit::{Reader, Said};
use pollux_io::events::EventSender;
use pollux_replica::Event;
use pollux_types::ConsoleId;
use std::sync::{Arc, Mutex, PoisonError};

/// The most requests that are taken from one step of the guest.
const REQUESTS_MAX: usize = 32;
/// The most bytes of a backup's replies that wait for the guest's thread.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// The requests that the guest has written to the port in this iteration of the loop.
#[derive(Debug, Default)]
pub(crate) struct RequestBuffer {
    pub(crate) port: Option<ConsoleId>,
    pub(crate) requests: Vec<Said>,
    reader: Reader,
}

impl RequestBuffer {
    /// Parses console output. Returns true if a request must be handled before the machine continues.
    pub(crate) fn push(&mut self, console: ConsoleId, bytes: &[u8]) -> bool {
        if self.port == Some(console) {
            self.reader.push(bytes, |request| {
                if self.requests.len() < REQUESTS_MAX {
                    self.requests.push(request);
                }
            });
        }
        !self.requests.is_empty()
    }
}

/// A backup's replies, on their way from the link's thread to the guest's thread. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replies(Arc<Mutex<Vec<u8>>>);

impl Replies {
    /// Replies that do not fit were not requested, and are dropped.
    pub(crate) fn push(&self, lines: &[u8], events: &EventSender) {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !lines.is_empty() && waiting.len() + lines.len() <= REPLY_BYTES_MAX {
            waiting.extend(lines);
            let _ = events.send(Event::Turn);
        }
    }

    pub(crate) fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
