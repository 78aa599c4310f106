//! The workload's end of a switch port. One thread sends frames while another receives.
//!
//! After any error the port is unusable and the caller must reconnect; the switch keeps the guest's connections
//! meanwhile. Receiving nothing for [`HEARTBEAT_TIMEOUT`] is an error. [`PortReceiver::recv`] sends this side's
//! heartbeats.
//!
//! The caller decides when to reconnect and announces the MAC address after a failover.

use crate::config::SwitchAddr;
use crate::stream::Stream;
use crate::wire::{
    self, FrameBuffer, HEARTBEAT, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, HELLO, MAX_FRAME_BYTES, MIN_FRAME_BYTES,
    MacRegistration, WireError,
};
use pollux_trust::Policy;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Delay between connection attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A running switch always reads, so a write that blocks this long means that it has failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pending frames are flushed automatically at this size.
const SEND_BUFFER_BYTES: usize = 256 * 1024;
/// Maximum size of one read.
const RECV_BUFFER_BYTES: usize = 256 * 1024;

/// An error from opening or using a port.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// The connection attempt failed.
    #[error(
        "cannot connect to the switch at {addr}: {source}\n\
         hint: check that `pollux serve switch` is running there"
    )]
    Connect {
        /// The switch's address.
        addr: SwitchAddr,
        /// The error from the last attempt.
        source: io::Error,
    },
    /// The peer violated the port protocol.
    #[error("protocol error from the switch: {0}")]
    Wire(#[from] WireError),
    /// The switch closed the port.
    #[error("the switch closed the port")]
    Closed,
    /// The switch stopped sending heartbeats.
    #[error("no data from the switch for {} s: its host or the network is down", HEARTBEAT_TIMEOUT.as_secs())]
    HeartbeatTimeout,
    /// The frame length is out of range.
    #[error("cannot send a frame of {0} bytes: the length must be {MIN_FRAME_BYTES} to {MAX_FRAME_BYTES}")]
    FrameLength(usize),
    /// An I/O error on the stream.
    #[error("connection to the switch failed: {0}")]
    Io(#[from] io::Error),
}

/// A connected port that has completed the hello exchange.
#[derive(Debug)]
pub struct PortClient {
    stream: Arc<Stream>,
}

impl PortClient {
    /// Connects to the switch at `addr`, retrying until `timeout`. TCP uses the default policy: plaintext on
    /// loopback, otherwise TLS.
    pub fn connect(addr: &SwitchAddr, timeout: Duration) -> Result<Self, PortError> {
        Self::connect_with_policy(addr, &Policy::default(), timeout)
    }

    /// Like [`PortClient::connect`], with an explicit TCP security policy.
    pub fn connect_with_policy(addr: &SwitchAddr, policy: &Policy, timeout: Duration) -> Result<Self, PortError> {
        let deadline = Instant::now() + timeout;
        let stream = loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match Stream::connect(addr, policy, remaining) {
                Ok(stream) => break stream,
                Err(source) if remaining <= RETRY_INTERVAL || source.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(PortError::Connect { addr: addr.clone(), source });
                }
                Err(_) => std::thread::sleep(RETRY_INTERVAL),
            }
        };
        let remaining = deadline.saturating_duration_since(Instant::now()).max(RETRY_INTERVAL);
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        stream.set_read_timeout(Some(remaining))?;
        (&stream).write_all(&HELLO)?;
        (&stream).flush()?;
        let mut hello = [0; HELLO.len()];
        (&stream).read_exact(&mut hello).map_err(classify_io_error)?;
        wire::check_hello(hello)?;
        stream.set_read_timeout(Some(HEARTBEAT_INTERVAL))?;
        Ok(Self { stream: Arc::new(stream) })
    }

    /// Returns a handle that closes the port from any thread and wakes [`PortReceiver::recv`].
    #[must_use]
    pub fn closer(&self) -> PortCloser {
        PortCloser { stream: Arc::clone(&self.stream) }
    }

    /// Splits the port into halves for use by separate threads.
    #[must_use]
    pub fn split(self) -> (PortSender, PortReceiver) {
        let last_sent = Arc::new(Mutex::new(Instant::now()));
        let sender =
            PortSender { stream: Arc::clone(&self.stream), pending: Vec::new(), last_sent: Arc::clone(&last_sent) };
        let buffer = FrameBuffer::new(RECV_BUFFER_BYTES);
        (sender, PortReceiver { stream: self.stream, buffer, last_sent, idle_intervals: 0 })
    }
}

/// Closes a port. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PortCloser {
    stream: Arc<Stream>,
}

impl PortCloser {
    /// Shuts the stream down in both directions. Idempotent.
    pub fn close(&self) {
        self.stream.shutdown();
    }
}

/// The sending half of a port.
#[derive(Debug)]
pub struct PortSender {
    stream: Arc<Stream>,
    pending: Vec<u8>,
    /// Time of the last write. The lock is held during each write.
    last_sent: Arc<Mutex<Instant>>,
}

impl PortSender {
    /// Queues `frame` (destination address first, no FCS) until [`PortSender::flush`] or until the buffer is
    /// full.
    pub fn send(&mut self, frame: &[u8]) -> Result<(), PortError> {
        if !(MIN_FRAME_BYTES..=MAX_FRAME_BYTES).contains(&frame.len()) {
            return Err(PortError::FrameLength(frame.len()));
        }
        wire::push_frame(&mut self.pending, frame);
        if self.pending.len() >= SEND_BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Queues a MAC address registration, ahead of all later frames.
    pub fn register_mac(&mut self, registration: &MacRegistration) {
        registration.encode(&mut self.pending);
    }

    /// Writes the queued data. If the socket stays full for two seconds, the port fails.
    pub fn flush(&mut self) -> Result<(), PortError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let mut last_sent = self.last_sent.lock().unwrap_or_else(PoisonError::into_inner);
        let written = (&*self.stream).write_all(&self.pending).and_then(|()| (&*self.stream).flush());
        *last_sent = Instant::now();
        drop(last_sent);
        self.pending.clear();
        if written.is_err() {
            // A partial frame may have been sent, which breaks the framing.
            self.stream.shutdown();
        }
        written.map_err(classify_io_error)
    }
}

/// The receiving half of a port.
#[derive(Debug)]
pub struct PortReceiver {
    stream: Arc<Stream>,
    buffer: FrameBuffer,
    last_sent: Arc<Mutex<Instant>>,
    /// Number of [`HEARTBEAT_INTERVAL`]s without data. Counting instead of timing avoids a false timeout
    /// after this process stalls.
    idle_intervals: u32,
}

impl PortReceiver {
    /// Replaces the content of `frame` with the next frame. Sends heartbeats while it waits.
    pub fn recv(&mut self, frame: &mut Vec<u8>) -> Result<(), PortError> {
        loop {
            if let Some(next) = self.buffer.next_frame()? {
                frame.clear();
                frame.extend_from_slice(next);
                return Ok(());
            }
            let read = (&*self.stream).read(self.buffer.spare_capacity());
            self.send_heartbeat()?;
            match read {
                Ok(0) => return Err(PortError::Closed),
                Ok(n) => {
                    self.idle_intervals = 0;
                    self.buffer.commit_read(n);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                    self.idle_intervals += 1;
                    if HEARTBEAT_INTERVAL * self.idle_intervals >= HEARTBEAT_TIMEOUT {
                        self.stream.shutdown();
                        return Err(PortError::HeartbeatTimeout);
                    }
                }
                Err(error) => return Err(classify_io_error(error)),
            }
        }
    }

    /// Sends a heartbeat if one is due and the sending half is idle.
    fn send_heartbeat(&self) -> Result<(), PortError> {
        let Ok(mut last_sent) = self.last_sent.try_lock() else { return Ok(()) };
        if last_sent.elapsed() < HEARTBEAT_INTERVAL {
            return Ok(());
        }
        *last_sent = Instant::now();
        let written = (&*self.stream).write_all(&HEARTBEAT).and_then(|()| (&*self.stream).flush());
        if written.is_err() {
            self.stream.shutdown();
        }
        written.map_err(classify_io_error)
    }
}

/// Maps all disconnection errors to [`PortError::Closed`].
fn classify_io_error(error: io::Error) -> PortError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => PortError::Closed,
        _ => PortError::Io(error),
    }
}
