//! The switch's end of a port: a non-blocking stream with input and output buffers.
//!
//! The output queue is bounded and drops entire frames, which preserves the framing. The switch keeps reading a port
//! that it cannot write to, so it never blocks the workload.

use crate::poller::{Interest, Poller, Token};
use crate::stats::{PortCounters, increment};
use crate::stream::Stream;
use crate::wire::{
    self, FrameBuffer, HEARTBEAT, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, HELLO, MacRegistration, PREFIX_BYTES,
    PortMessage, WireError,
};
use pollux_types::Hint;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a new peer has to send its hello.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between log messages about a port's forged frames.
const FORGED_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes read from one port per event loop iteration.
const READ_BUDGET_BYTES: usize = 512 * 1024;
/// The messages that may wait beyond the limit for frames: the lists of about 1.5 million flows.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// Maximum size of one read.
const READ_BYTES: usize = 256 * 1024;

/// Why a port was closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("connection closed by the peer")]
    Closed,
    #[error("no data for {} s: the peer's host or the network is down", HEARTBEAT_TIMEOUT.as_secs())]
    HeartbeatTimeout,
    #[error("the peer does not read")]
    Overflow,
    #[error("timed out waiting for the hello")]
    NoHello,
    #[error("{0}")]
    Wire(#[from] WireError),
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl Hint for CloseReason {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Wire(error) => error.hint(),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Port {
    stream: Stream,
    token: Token,
    counters: Arc<PortCounters>,
    input: FrameBuffer,
    /// The only workload for which the port may register.
    owner: Option<Vec<u8>>,
    hello_received: bool,
    /// Set on links between switches. Otherwise the hello is a reply, which tells the peer that it now receives frames.
    pub(crate) sends_hello_first: bool,
    hello_deadline: Instant,
    last_received: Instant,
    last_sent: Instant,
    /// When forged frames were last logged, and how many were suppressed since.
    last_forged_log: Option<Instant>,
    suppressed_forged: u64,
    output: Vec<u8>,
    /// How much of `output` is already written.
    written: usize,
    max_queue_bytes: usize,
    /// Whether the port is waiting for the socket to become writable.
    blocked: bool,
}

impl Port {
    /// Creates a port for a new connection and queues the hello.
    pub(crate) fn new(
        stream: Stream,
        token: Token,
        counters: Arc<PortCounters>,
        max_queue_bytes: usize,
        now: Instant,
    ) -> Self {
        Self {
            stream,
            token,
            counters,
            input: FrameBuffer::new(READ_BYTES),
            owner: None,
            hello_received: false,
            sends_hello_first: false,
            hello_deadline: now + HELLO_TIMEOUT,
            last_received: now,
            last_sent: now,
            last_forged_log: None,
            suppressed_forged: 0,
            output: HELLO.to_vec(),
            written: 0,
            max_queue_bytes,
            blocked: false,
        }
    }

    pub(crate) fn register(&self, poller: &Poller) -> io::Result<()> {
        poller.add(&self.stream, self.token, Interest::Read)
    }

    pub(crate) fn hello_received(&self) -> bool {
        self.hello_received
    }

    /// Returns when the next heartbeat or timeout is due.
    pub(crate) fn next_deadline(&self) -> Instant {
        if self.hello_received {
            (self.last_sent + HEARTBEAT_INTERVAL).min(self.last_received + HEARTBEAT_TIMEOUT)
        } else {
            self.hello_deadline
        }
    }

    /// Queues a heartbeat if one is due soon, so that the heartbeats of all ports share one wakeup. Fails if the peer has
    /// timed out.
    pub(crate) fn keep_alive(&mut self, now: Instant) -> Result<(), CloseReason> {
        if !self.hello_received {
            return if now < self.hello_deadline { Ok(()) } else { Err(CloseReason::NoHello) };
        }
        if now >= self.last_received + HEARTBEAT_TIMEOUT {
            return Err(CloseReason::HeartbeatTimeout);
        }
        if now >= self.last_sent + HEARTBEAT_INTERVAL / 2 {
            self.last_sent = now;
            // Queued output serves as a heartbeat.
            if self.output.is_empty() {
                self.output.extend_from_slice(&HEARTBEAT);
            }
        }
        Ok(())
    }

    /// Restarts the timeouts after this process stalled, so that pending input is read first.
    pub(crate) fn reset_timeouts(&mut self, now: Instant) {
        self.last_received = now;
        self.hello_deadline = self.hello_deadline.max(now + HELLO_TIMEOUT);
    }

    pub(crate) fn peer(&self) -> &str {
        &self.counters.peer
    }

    /// Reads up to the budget and passes each frame and MAC registration to `deliver`.
    pub(crate) fn read(&mut self, now: Instant, mut deliver: impl FnMut(PortMessage<'_>)) -> Result<(), CloseReason> {
        let mut budget = READ_BUDGET_BYTES;
        loop {
            let space = self.input.spare_capacity();
            let capacity = space.len();
            // Drain data buffered by TLS even when the budget is spent, because the poller cannot see it.
            let read = if budget > 0 { (&self.stream).read(space) } else { self.stream.read_buffered(space) };
            let n = match read {
                Ok(0) => return Err(CloseReason::Closed),
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                    budget = budget.saturating_sub(capacity);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            self.input.commit_read(n);
            self.last_received = now;
            if !self.hello_received {
                if self.owner.is_none() && self.input.has_owner_preamble() {
                    let Some(owner) = self.input.take_owner() else { return Ok(()) };
                    self.owner = Some(owner);
                }
                let Some(hello) = self.input.take() else { return Ok(()) };
                // A peer with another version needs the reply for its error message.
                wire::check_hello(hello)
                    .inspect_err(|_| _ = (&self.stream).write_all(&HELLO).and_then(|()| (&self.stream).flush()))?;
                self.hello_received = true;
            }
            while let Some(message) = self.input.next_message()? {
                if let PortMessage::Frame(frame) = &message {
                    increment(&self.counters.frames_in, 1);
                    increment(&self.counters.bytes_in, frame.len() as u64);
                }
                if let PortMessage::Registration(registration) = &message
                    && self.owner.as_ref().is_some_and(|owner| *owner != registration.workload)
                {
                    return Err(WireError::OtherWorkload.into());
                }
                deliver(message);
            }
            if n < capacity {
                return Ok(()); // The poller reports any further data.
            }
            budget = budget.saturating_sub(n);
        }
    }

    /// Counts a forged frame. If a log message is due, returns the number suppressed since the last one.
    pub(crate) fn record_forged(&mut self, now: Instant) -> Option<u64> {
        increment(&self.counters.forged, 1);
        if self.last_forged_log.is_some_and(|logged| now.saturating_duration_since(logged) < FORGED_LOG_INTERVAL) {
            self.suppressed_forged += 1;
            return None;
        }
        self.last_forged_log = Some(now);
        Some(std::mem::take(&mut self.suppressed_forged))
    }

    /// Queues a frame for the port, or drops it if the port is too slow.
    pub(crate) fn queue(&mut self, frame: &[u8]) {
        if self.output.len() - self.written + frame.len() + PREFIX_BYTES > self.max_queue_bytes {
            increment(&self.counters.drops, 1);
            return;
        }
        wire::push_frame(&mut self.output, frame);
        increment(&self.counters.frames_out, 1);
        increment(&self.counters.bytes_out, frame.len() as u64);
    }

    /// Queues a frame that must not be lost. [`Port::flush`] fails if too many wait.
    pub(crate) fn queue_message(&mut self, frame: &[u8]) {
        wire::push_frame(&mut self.output, frame);
    }

    /// Queues a registration. It is never dropped.
    pub(crate) fn queue_registration(&mut self, registration: &MacRegistration) {
        registration.encode(&mut self.output);
    }

    /// Stops waiting for the socket to become writable.
    pub(crate) fn unblock(&mut self, poller: &Poller) {
        // A failure only causes redundant events.
        self.blocked = self.blocked && poller.modify(&self.stream, self.token, Interest::Read).is_err();
    }

    /// Waits for the socket to become writable before writing again.
    fn block(&mut self, poller: &Poller) -> io::Result<()> {
        self.blocked = true;
        poller.modify(&self.stream, self.token, Interest::ReadWrite)
    }

    /// Writes queued data until the socket would block.
    pub(crate) fn flush(&mut self, poller: &Poller) -> Result<(), CloseReason> {
        let may_send = self.hello_received || self.sends_hello_first;
        while may_send && !self.blocked && self.written < self.output.len() {
            match (&self.stream).write(&self.output[self.written..]) {
                Ok(0) => return Err(CloseReason::Closed),
                Ok(n) => self.written += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.block(poller)?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
        if !self.blocked {
            match (&self.stream).flush() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.block(poller)?,
                flushed => flushed?,
            }
        }
        self.output.drain(..self.written);
        self.written = 0;
        if self.output.len() > self.max_queue_bytes + MAX_MESSAGE_BYTES {
            return Err(CloseReason::Overflow);
        }
        Ok(())
    }
}
