//! An authenticated stream, used like a socket: by one thread that reads and one that writes.
//!
//! Both directions need the same TLS session (a change of keys that is read is answered by a write), so it stands
//! behind a lock.
//!
//! Invariant: nobody who holds the session's lock waits for the network. Who reads waits for bytes first, without it;
//! who writes hands over what the kernel takes at once, and waits for room without it. So neither direction can stop
//! the other.
//!
//! ```text
//!  read():   socket ── wait ──► `incoming` ── session: decrypt ──► buffer
//!  write():  bytes ── session: encrypt, offer to the kernel ──► left over: kept in the session, offered again
//! ```
//!
//! Not here: who the peer is, and how it has shown that (`greeting`).

use crate::known::Peer;
use crate::tls::peer_key;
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

/// Bytes taken from the socket at a time.
const READ_BYTES: usize = 64 * 1024;
/// What a proof is bound to a session by: a label of our own (RFC 8446, section 7.5).
const BINDING_LABEL: &[u8] = b"EXPORTER-pollux-binding";

/// An authenticated stream to a peer that this host knows.
pub struct Stream {
    socket: TcpStream,
    peer: Box<Peer>,
    binding: [u8; 32],
    is_nonblocking: AtomicBool,
    /// Held by who reads, also while it waits.
    incoming: Mutex<Incoming>,
    /// Held by nobody who waits.
    session: Mutex<Box<Connection>>,
}

/// What has come and has not been decrypted.
struct Incoming {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream")
            .field("socket", &self.socket)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The socket, which is never waited for.
struct AtOnce<'a>(&'a TcpStream);

impl Write for AtOnce<'_> {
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
    /// Takes over a session that has begun, with `peer`, whose key it has proven. `timeouts`: how long reads and writes
    /// wait.
    pub(crate) fn new(
        socket: TcpStream,
        session: Connection,
        peer: Peer,
        timeouts: [Option<Duration>; 2],
    ) -> io::Result<Self> {
        let binding =
            session.export_keying_material([0; 32], BINDING_LABEL, None).map_err(io::Error::other)?;
        debug_assert_eq!(peer_key(&session), Some(peer.key));
        socket.set_read_timeout(timeouts[0])?;
        socket.set_write_timeout(timeouts[1])?;
        let incoming = Incoming { buffer: vec![0; READ_BYTES], start: 0, end: 0 };
        let (incoming, session) = (Mutex::new(incoming), Mutex::new(Box::new(session)));
        let peer = Box::new(peer);
        Ok(Self { socket, peer, binding, is_nonblocking: AtomicBool::new(false), incoming, session })
    }

    /// Who is at the other end.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// From where.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.peer_addr()
    }

    /// The same on both sides of this connection, and on no other: what is proved with it in it cannot be passed on.
    #[must_use]
    pub fn binding(&self) -> [u8; 32] {
        self.binding
    }

    /// How long a read waits; as with a socket.
    pub fn set_read_timeout(&self, patience: Option<Duration>) -> io::Result<()> {
        self.socket.set_read_timeout(patience)
    }

    /// How long a write waits for room; as with a socket.
    pub fn set_write_timeout(&self, patience: Option<Duration>) -> io::Result<()> {
        self.socket.set_write_timeout(patience)
    }

    /// Whether reads and writes wait at all; as with a socket.
    pub fn set_nonblocking(&self, on: bool) -> io::Result<()> {
        self.is_nonblocking.store(on, Ordering::Relaxed);
        self.socket.set_nonblocking(on)
    }

    /// Ends this direction (`Write`: the peer reads what was sent, and then an end), or all of it. Who waits is told.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if how != Shutdown::Read {
            let mut session = lock(&self.session);
            session.send_close_notify();
            // Without it the end of the socket says the same.
            let _ = self.push(&mut session);
        }
        self.socket.shutdown(how)
    }

    /// Hands over as much as the kernel takes at once: perhaps nothing. What was taken may still wait in the session:
    /// [`Stream::flush_now`] moves it on.
    pub fn offer(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut session = lock(&self.session);
        let mut taken = 0;
        while self.push(&mut session)? && taken < bytes.len() {
            taken += session.writer().write(&bytes[taken..])?;
        }
        Ok(taken)
    }

    /// Offers the kernel what still waits in the session. True: nothing does any more.
    pub fn flush_now(&self) -> io::Result<bool> {
        self.push(&mut lock(&self.session))
    }

    fn push(&self, session: &mut Connection) -> io::Result<bool> {
        while session.wants_write() {
            match session.write_tls(&mut AtOnce(&self.socket)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Waits until the kernel has room, as long as a write may wait.
    fn wait_for_room(&self) -> io::Result<()> {
        if self.is_nonblocking.load(Ordering::Relaxed) {
            return Err(ErrorKind::WouldBlock.into());
        }
        let patience = self.socket.write_timeout()?;
        self.wait_for_room_within(patience)
    }

    fn wait_for_room_within(&self, patience: Option<Duration>) -> io::Result<()> {
        let patience = patience.and_then(|patience| Timespec::try_from(patience).ok());
        match poll(&mut [PollFd::new(&self.socket, PollFlags::OUT)], patience.as_ref()) {
            Ok(0) => Err(ErrorKind::WouldBlock.into()),
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// As `write`, but waits so long for room, whatever was set. Without bytes it waits until nothing waits in the
    /// session.
    pub fn write_within(&self, bytes: &[u8], patience: Duration) -> io::Result<usize> {
        loop {
            let taken = self.offer(bytes)?;
            if taken > 0 || (bytes.is_empty() && self.flush_now()?) {
                return Ok(taken);
            }
            self.wait_for_room_within(Some(patience))?;
        }
    }

    /// What has been read from the socket already, without asking it for more. `WouldBlock`: there is nothing. For who
    /// is told by a poller when to read: the poller does not know of this.
    pub fn read_held(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decrypt(&mut lock(&self.incoming), buffer)?.ok_or_else(|| ErrorKind::WouldBlock.into())
    }

    /// Decrypts what is there. `None`: that is nothing whole yet.
    fn decrypt(&self, incoming: &mut Incoming, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut session = lock(&self.session);
        let mut taken = 0;
        while taken < buffer.len() {
            match session.reader().read(&mut buffer[taken..]) {
                // The peer has said that it sends no more.
                Ok(0) => return Ok(Some(taken)),
                Ok(n) => {
                    taken += n;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return if taken > 0 { Ok(Some(taken)) } else { Err(error) },
            }
            if incoming.start == incoming.end {
                break;
            }
            incoming.start += session.read_tls(&mut &incoming.buffer[incoming.start..incoming.end])?;
            if let Err(error) = session.process_new_packets() {
                // The peer is told why, if there is room for that; the next read fails again.
                let _ = self.push(&mut session);
                return if taken > 0 {
                    Ok(Some(taken))
                } else {
                    Err(io::Error::new(ErrorKind::InvalidData, error))
                };
            }
        }
        // If nobody takes the answer to a change of keys, the next read or write says so.
        let _ = self.push(&mut session);
        Ok((taken > 0 || buffer.is_empty()).then_some(taken))
    }
}

impl Read for &Stream {
    /// As from a socket. `Interrupted`: bytes have come, of which none can be handed over yet. An end that the peer has
    /// not announced is an end like any other: what a link carries says itself whether it is whole.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut incoming = lock(&self.incoming);
        if let Some(taken) = self.decrypt(&mut incoming, buffer)? {
            return Ok(taken);
        }
        // Nothing whole is there: all of it is in the session.
        (incoming.start, incoming.end) = (0, 0);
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
            let taken = self.offer(bytes)?;
            if taken > 0 || bytes.is_empty() {
                return Ok(taken);
            }
            self.wait_for_room()?;
        }
    }

    /// Until all that was written has left the process. With a stream that does not wait, `WouldBlock`: some of it has
    /// not.
    fn flush(&mut self) -> io::Result<()> {
        while !self.flush_now()? {
            self.wait_for_room()?;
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
