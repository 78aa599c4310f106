//! The workload's end of a switch port: a non-blocking stream, with a half for each direction.
//!
//! After any error the port is unusable and the caller must reconnect; the switch keeps the guest's connections
//! meanwhile. Receiving nothing for [`HEARTBEAT_TIMEOUT`] is an error. [`PortMonitor::keep_alive`] sends this side's
//! heartbeats.
//!
//! The caller decides when to reconnect and announces the MAC address after a failover.

use crate::wire::{
    self, FrameBuffer, HEARTBEAT, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, HELLO, MAX_FRAME_BYTES, MIN_FRAME_BYTES,
    MacRegistration, WireError,
};
use pollux_types::Hint;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Delay between connection attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A running switch always reads, so a write that blocks this long means that it has failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one read.
const RECV_BUFFER_BYTES: usize = 256 * 1024;

/// An error from opening or using a port.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// The connection attempt failed.
    #[error("cannot connect to the switch at {}: {source}", socket.display())]
    Connect {
        /// The switch's socket.
        socket: PathBuf,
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
    #[error("no data from the switch for {} s", HEARTBEAT_TIMEOUT.as_secs())]
    HeartbeatTimeout,
    /// The frame length is out of range.
    #[error("cannot send a frame of {0} bytes: the length must be {MIN_FRAME_BYTES} to {MAX_FRAME_BYTES}")]
    FrameLength(usize),
    /// An I/O error on the stream.
    #[error("connection to the switch failed: {0}")]
    Io(#[from] io::Error),
}

impl Hint for PortError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Wire(error) => error.hint(),
            _ => None,
        }
    }
}

/// A connected port that has completed the hello exchange.
#[derive(Debug)]
pub struct PortClient(Arc<Shared>);

impl PortClient {
    /// Connects to the switch at `socket`, retrying until `timeout`.
    ///
    /// Fails with `Connect` after `timeout`, or at once if permission is denied. It fails with `Wire` if the peer is
    /// not a switch of this version, and with `Closed` or `Io` if the handshake fails or times out.
    pub fn connect(socket: &Path, timeout: Duration) -> Result<Self, PortError> {
        let deadline = Instant::now() + timeout;
        let stream = loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match pollux_fs::socket::connect_within(socket, remaining) {
                Ok(stream) => break stream,
                Err(source) if remaining <= RETRY_INTERVAL || source.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(PortError::Connect { socket: socket.into(), source });
                }
                Err(_) => std::thread::sleep(RETRY_INTERVAL),
            }
        };
        let remaining = deadline.saturating_duration_since(Instant::now()).max(RETRY_INTERVAL);
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        stream.set_read_timeout(Some(remaining))?;
        (&stream).write_all(&HELLO)?;
        let mut hello = [0; HELLO.len()];
        (&stream).read_exact(&mut hello).map_err(classify_io_error)?;
        wire::check_hello(hello)?;
        stream.set_nonblocking(true)?;
        Ok(Self(Arc::new(Shared { stream, output: Mutex::default(), idle_intervals: AtomicU32::new(0) })))
    }

    /// Returns a handle for another thread.
    #[must_use]
    pub fn monitor(&self) -> PortMonitor {
        PortMonitor(self.0.clone())
    }

    /// Splits the port into its halves.
    #[must_use]
    pub fn split(self) -> (PortSender, PortReceiver) {
        let buffer = FrameBuffer::new(RECV_BUFFER_BYTES);
        let heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        (PortSender(self.0.clone()), PortReceiver { shared: self.0, buffer, heartbeat_at })
    }
}

/// The state that the handles of a port share.
#[derive(Debug)]
struct Shared {
    stream: UnixStream,
    /// Bytes that the socket has not accepted yet. The lock is held during each write.
    output: Mutex<Vec<u8>>,
    /// Number of [`HEARTBEAT_INTERVAL`]s without data. Counting instead of timing avoids a false timeout
    /// after this process stalls.
    idle_intervals: AtomicU32,
}

impl Shared {
    fn output(&self) -> MutexGuard<'_, Vec<u8>> {
        self.output.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        // An error means that the switch has already closed the stream.
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    /// Returns whether the socket is ready for `flags` within `timeout`.
    fn wait(&self, flags: PollFlags, timeout: Duration) -> bool {
        poll(&mut [PollFd::new(&self.stream, flags)], Timespec::try_from(timeout).ok().as_ref()) != Ok(0)
    }

    fn try_flush(&self) -> Result<bool, PortError> {
        let mut output = self.output();
        let mut write = || {
            while !output.is_empty() {
                let written = (&self.stream).write(&output)?;
                output.drain(..written);
            }
            io::Result::Ok(())
        };
        match write() {
            Ok(()) => Ok(true),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(false),
            Err(error) => {
                // A partial frame may have been sent, which breaks the framing.
                self.close();
                Err(classify_io_error(error))
            }
        }
    }
}

/// Keeps a port alive, or closes it, from any thread. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PortMonitor(Arc<Shared>);

impl PortMonitor {
    /// Shuts the stream down in both directions. Idempotent.
    pub fn close(&self) {
        self.0.close();
    }

    /// Sends a heartbeat, and fails if the switch is silent. Call this once in each [`HEARTBEAT_INTERVAL`].
    pub fn keep_alive(&self) -> Result<(), PortError> {
        let idle_intervals = self.0.idle_intervals.fetch_add(1, Ordering::Relaxed);
        // The receiver may only have been too busy to read.
        if HEARTBEAT_INTERVAL * idle_intervals >= HEARTBEAT_TIMEOUT && !self.0.wait(PollFlags::IN, Duration::ZERO) {
            return Err(PortError::HeartbeatTimeout);
        }
        self.0.output().extend(HEARTBEAT);
        self.0.try_flush().map(drop)
    }
}

/// The sending half of a port. The caller limits how much it queues between two flushes.
#[derive(Debug)]
pub struct PortSender(Arc<Shared>);

impl PortSender {
    /// Queues `frame` (destination address first, no FCS) until the next flush.
    ///
    /// Fails with `FrameLength`, and queues nothing, if the frame is too short or too long.
    pub fn send(&mut self, frame: &[u8]) -> Result<(), PortError> {
        if !(MIN_FRAME_BYTES..=MAX_FRAME_BYTES).contains(&frame.len()) {
            return Err(PortError::FrameLength(frame.len()));
        }
        wire::push_frame(&mut self.0.output(), frame);
        Ok(())
    }

    /// Queues a MAC address registration, ahead of all later frames.
    pub fn register_mac(&mut self, registration: &MacRegistration) {
        registration.encode(&mut self.0.output());
    }

    /// Writes as much of the queued data as the socket accepts. Returns whether none remains.
    ///
    /// Fails with `Closed` or `Io` if the write fails, which closes the port.
    pub fn try_flush(&mut self) -> Result<bool, PortError> {
        self.0.try_flush()
    }

    /// Writes all queued data. Fails if the socket stays full for two seconds.
    pub fn flush(&mut self) -> Result<(), PortError> {
        while !self.0.try_flush()? {
            if !self.0.wait(PollFlags::OUT, WRITE_TIMEOUT) {
                return Err(PortError::Io(io::ErrorKind::TimedOut.into()));
            }
        }
        Ok(())
    }
}

/// The receiving half of a port. Its descriptor is readable when [`PortReceiver::try_recv`] has work.
#[derive(Debug)]
pub struct PortReceiver {
    shared: Arc<Shared>,
    buffer: FrameBuffer,
    /// When [`PortReceiver::recv`] sends the next heartbeat.
    heartbeat_at: Instant,
}

impl PortReceiver {
    /// Reads once without blocking, and passes each complete frame to `deliver`.
    ///
    /// Fails with `Closed` or `Io` if the connection has ended, and with `Wire` if a frame has an invalid length.
    pub fn try_recv(&mut self, mut deliver: impl FnMut(&[u8])) -> Result<(), PortError> {
        self.fill()?;
        while let Some(frame) = self.buffer.next_frame()? {
            deliver(frame);
        }
        Ok(())
    }

    fn fill(&mut self) -> Result<(), PortError> {
        match (&self.shared.stream).read(self.buffer.spare_capacity()) {
            Ok(0) => return Err(PortError::Closed),
            Ok(count) => self.buffer.commit_read(count),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(classify_io_error(error)),
        }
        self.shared.idle_intervals.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for the next frame and stores it in `frame`. Keeps the port alive meanwhile.
    ///
    /// Fails as [`Self::try_recv`] does, and with `HeartbeatTimeout` if the switch is silent.
    pub fn recv(&mut self, frame: &mut Vec<u8>) -> Result<(), PortError> {
        loop {
            if let Some(next) = self.buffer.next_frame()? {
                next.clone_into(frame);
                return Ok(());
            }
            if Instant::now() >= self.heartbeat_at {
                self.heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
                PortMonitor(self.shared.clone()).keep_alive()?;
            }
            self.shared.wait(PollFlags::IN, self.heartbeat_at.saturating_duration_since(Instant::now()));
            self.fill()?;
        }
    }
}

impl AsFd for PortReceiver {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.shared.stream.as_fd()
    }
}

/// Maps all disconnection errors to [`PortError::Closed`].
fn classify_io_error(error: io::Error) -> PortError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => PortError::Closed,
        _ => PortError::Io(error),
    }
}
