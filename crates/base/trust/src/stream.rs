//! An authenticated stream that one thread can read while another writes, like a socket.
//!
//! Both directions share one TLS session behind a lock, because reading a key update requires writing a
//! reply.
//!
//! Invariant: no thread blocks on the network while it holds the session lock, so neither direction can stall
//! the other. The reader waits for data before locking. The writer sends what the kernel accepts immediately
//! and waits after unlocking.
//!
//! ```text
//!  read():   socket ── wait ──► `incoming` ── session: decrypt ──► buffer
//!  write():  bytes ── session: encrypt, send without blocking ──► the rest stays in the session
//! ```

use crate::known::Peer;
use crate::tls;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustls::Connection;
use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum size of one socket read.
const READ_BYTES: usize = 64 * 1024;

/// An authenticated stream to a known peer.
pub struct Stream {
    socket: TcpStream,
    peer: Box<Peer>,
    binding: [u8; 32],
    is_nonblocking: AtomicBool,
    /// The reader holds this lock, even while blocked.
    incoming: Mutex<Incoming>,
    /// Never held while blocking.
    session: Mutex<Box<Connection>>,
}

/// Received bytes that are not yet decrypted.
struct Incoming {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("socket", &self.socket).field("peer", &self.peer).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes to the socket without blocking.
struct NonBlockingWriter<'a>(&'a TcpStream);

impl Write for NonBlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        loop {
            match sendmsg(self.0, bytes, &mut SendAncillaryBuffer::default(), flags) {
                Err(Errno::INTR) => {}
                sent => return Ok(sent?),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Stream {
    /// Wraps an established session with `peer`. `timeouts` are the read and write timeouts.
    pub(crate) fn new(
        socket: TcpStream,
        session: Connection,
        peer: Peer,
        timeouts: [Option<Duration>; 2],
    ) -> io::Result<Self> {
        let binding = tls::binding(&session)?;
        socket.set_read_timeout(timeouts[0])?;
        socket.set_write_timeout(timeouts[1])?;
        let incoming = Incoming { buffer: vec![0; READ_BYTES], start: 0, end: 0 };
        let incoming = Mutex::new(incoming);
        let session = Mutex::new(Box::new(session));
        let peer = Box::new(peer);
        Ok(Self { socket, peer, binding, is_nonblocking: AtomicBool::new(false), incoming, session })
    }

    /// Returns the authenticated peer.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns the peer's address.
    ///
    /// Fails as [`TcpStream::peer_addr`] does.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.peer_addr()
    }

    /// Returns the channel binding, which is unique to this connection and equal at both ends. A signature
    /// that includes it cannot be relayed to another connection.
    #[must_use]
    pub fn binding(&self) -> [u8; 32] {
        self.binding
    }

    /// Sets the read timeout.
    ///
    /// Fails with `InvalidInput` if `timeout` is zero.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_read_timeout(timeout)
    }

    /// Sets the write timeout.
    ///
    /// Fails with `InvalidInput` if `timeout` is zero.
    pub fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_write_timeout(timeout)
    }

    /// Enables or disables non-blocking mode.
    ///
    /// Fails as [`TcpStream::set_nonblocking`] does.
    pub fn set_nonblocking(&self, on: bool) -> io::Result<()> {
        self.is_nonblocking.store(on, Ordering::Relaxed);
        self.socket.set_nonblocking(on)
    }

    /// Shuts the stream down and wakes blocked threads. With `Write`, the peer reads the data sent so far and
    /// then EOF.
    ///
    /// Fails as [`TcpStream::shutdown`] does. A failure to send buffered data is not reported.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if how != Shutdown::Read {
            let mut session = lock(&self.session);
            session.send_close_notify();
            // If `close_notify` cannot be sent, the peer still sees the socket's EOF.
            let _ = self.write_pending(&mut session);
        }
        self.socket.shutdown(how)
    }

    /// Writes without blocking and returns the number of bytes accepted, possibly 0. Accepted bytes may stay
    /// buffered until [`Stream::try_flush`].
    ///
    /// Fails with the error of `sendmsg(2)` if the connection is broken. A full socket is not an error.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut session = lock(&self.session);
        let mut count = 0;
        while self.write_pending(&mut session)? && count < bytes.len() {
            count += session.writer().write(&bytes[count..])?;
        }
        Ok(count)
    }

    /// Sends buffered data without blocking. Returns whether the buffer is now empty.
    ///
    /// Fails with the error of `sendmsg(2)` if the connection is broken. A full socket is not an error.
    pub fn try_flush(&self) -> io::Result<bool> {
        self.write_pending(&mut lock(&self.session))
    }

    fn write_pending(&self, session: &mut Connection) -> io::Result<bool> {
        while session.wants_write() {
            match session.write_tls(&mut NonBlockingWriter(&self.socket)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Waits until the socket is writable, up to its write timeout.
    fn wait_writable(&self) -> io::Result<()> {
        if self.is_nonblocking.load(Ordering::Relaxed) {
            return Err(ErrorKind::WouldBlock.into());
        }
        let timeout = self.socket.write_timeout()?;
        self.wait_writable_timeout(timeout)
    }

    fn wait_writable_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        match poll(&mut [PollFd::new(&self.socket, PollFlags::OUT)], timeout.as_ref()) {
            Ok(0) => Err(ErrorKind::WouldBlock.into()),
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Like `write`, but with an explicit timeout. With empty `bytes`, waits until the session is flushed.
    ///
    /// Fails with `WouldBlock` if the socket stays full for `timeout`, and otherwise as [`Stream::try_write`] does.
    pub fn write_with_timeout(&self, bytes: &[u8], timeout: Duration) -> io::Result<usize> {
        loop {
            let count = self.try_write(bytes)?;
            if count > 0 || (bytes.is_empty() && self.try_flush()?) {
                return Ok(count);
            }
            self.wait_writable_timeout(Some(timeout))?;
        }
    }

    /// Reads already received data without touching the socket, or fails with `WouldBlock`. Callers that use
    /// a poller need this, because the poller cannot see buffered data.
    ///
    /// Fails with `InvalidData` if a TLS record is invalid.
    pub fn read_buffered(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decrypt(&mut lock(&self.incoming), buffer)?.ok_or_else(|| ErrorKind::WouldBlock.into())
    }

    /// Decrypts buffered data. Returns `None` if no complete record is available.
    fn decrypt(&self, incoming: &mut Incoming, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut session = lock(&self.session);
        let mut count = 0;
        while count < buffer.len() {
            match session.reader().read(&mut buffer[count..]) {
                // The peer sent `close_notify`.
                Ok(0) => return Ok(Some(count)),
                Ok(n) => {
                    count += n;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return if count > 0 { Ok(Some(count)) } else { Err(error) },
            }
            if incoming.start == incoming.end {
                break;
            }
            incoming.start += session.read_tls(&mut &incoming.buffer[incoming.start..incoming.end])?;
            if let Err(error) = session.process_new_packets() {
                // Send the alert if possible. The next read fails again.
                let _ = self.write_pending(&mut session);
                return if count > 0 { Ok(Some(count)) } else { Err(io::Error::new(ErrorKind::InvalidData, error)) };
            }
        }
        // If the reply to a key update cannot be sent, the next read or write reports the error.
        let _ = self.write_pending(&mut session);
        Ok((count > 0 || buffer.is_empty()).then_some(count))
    }
}

impl Read for &Stream {
    /// Fails with `Interrupted` if only part of a record arrived. EOF without `close_notify` counts as a
    /// normal EOF, because the protocols above detect truncation.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut incoming = lock(&self.incoming);
        if let Some(count) = self.decrypt(&mut incoming, buffer)? {
            return Ok(count);
        }
        // The session has consumed all buffered bytes.
        incoming.start = 0;
        incoming.end = 0;
        incoming.end = match (&self.socket).read(&mut incoming.buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Err(ErrorKind::WouldBlock.into()),
            Ok(0) => return Ok(0),
            read => read?,
        };
        self.decrypt(&mut incoming, buffer)?.ok_or_else(|| ErrorKind::Interrupted.into())
    }
}

impl Write for &Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            let count = self.try_write(bytes)?;
            if count > 0 || bytes.is_empty() {
                return Ok(count);
            }
            self.wait_writable()?;
        }
    }

    /// Sends all buffered data. In non-blocking mode, fails with `WouldBlock` if some remains.
    fn flush(&mut self) -> io::Result<()> {
        while !self.try_flush()? {
            self.wait_writable()?;
        }
        Ok(())
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Read::read(&mut &*self, buffer)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Write::write(&mut &*self, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Write::flush(&mut &*self)
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
