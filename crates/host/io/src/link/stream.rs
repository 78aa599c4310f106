//! What a link runs over: a stream of bytes each way, whose halves are used by two threads.
//!
//! Invariant: no call waits longer than it is told to. Whatever is to carry a link (a TCP connection here, an encrypted
//! one, a pair in memory) is a [`Stream`]; what is sent over it, and when, knows no more of it than this.
//!
//! Not here: messages and what waits to be sent ([`super`]).

use rustix::io::Errno;
use rustix::net::{SendFlags, sockopt};
use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

/// How often the kernels of both hosts tell each other that they are there while nothing else is said, and how often in vain.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 6;
/// How long bytes may lie unacknowledged or unread: longer than any word of a handshake may take.
const UNACKNOWLEDGED_MAX_MS: u32 = 240_000;
/// The same where a peer whose host is gone keeps a place that others wait for.
const CLOSE_KEEPALIVE_EVERY: Duration = Duration::from_secs(3);
const CLOSE_UNACKNOWLEDGED_MAX_MS: u32 = 10_000;

/// The half that is read.
pub trait Incoming: Send + Debug {
    /// Waits for bytes, so long or (`None`) for ever; 0: the peer says no more. A wait that ends without bytes is
    /// `WouldBlock` or `TimedOut`; one that ends with bytes of which none can be handed over yet, `Interrupted`.
    fn read(&mut self, buffer: &mut [u8], patience: Option<Duration>) -> io::Result<usize>;

    /// Ends the connection, both ways. Whoever waits for it on either half is told.
    fn shut_down(&mut self);

    /// Whether the connection is to fail within seconds once the peer's host is gone, however long the peer may be silent.
    /// Meanwhile the peer has to read what it is sent as soon.
    fn watch_closely(&mut self, _closely: bool) -> io::Result<()> {
        Ok(())
    }
}

/// The half that is written.
pub trait Outgoing: Send + Debug {
    /// Hands over as much as there is room for, and waits so long for some. A wait that ends without room is
    /// `WouldBlock` or `TimedOut`.
    fn write(&mut self, bytes: &[u8], patience: Duration) -> io::Result<usize>;

    /// Hands over as much as there is room for, without waiting: perhaps nothing.
    fn offer(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Moves on what was taken and still waits on this side of the kernel, without waiting. True: nothing does any more.
    fn flush(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    /// Ends this direction (`Write`: the peer reads what was sent, and then an end), or the connection (`Both`).
    fn shut_down(&mut self, how: Shutdown);
}

/// A connection that can carry a link.
pub trait Stream {
    /// Its two halves.
    fn halves(self) -> io::Result<(Box<dyn Outgoing>, Box<dyn Incoming>)>;

    /// What only the two ends of this connection know: a proof that holds it is good for no other one. Nothing, if
    /// anybody on the way may read along anyway.
    fn binding(&self) -> [u8; 32] {
        [0; 32]
    }
}

/// A half of a TCP connection. Both have the same socket.
#[derive(Debug)]
struct TcpHalf {
    stream: TcpStream,
    /// How long the socket waits in this half's direction, as it was last told.
    patience: Option<Option<Duration>>,
}

/// A peer whose host is gone is noticed though nobody waits for it: whoever reads for it must end some time.
pub(super) fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(socket, UNACKNOWLEDGED_MAX_MS)?;
    Ok(())
}

/// See [`Incoming::watch_closely`]. With a bound for what is unacknowledged the kernel does not count probes, but waits for
/// that long.
pub(super) fn watch_closely(socket: &impl AsFd, closely: bool) -> io::Result<()> {
    if !closely {
        return keep_alive(socket);
    }
    sockopt::set_tcp_keepidle(socket, CLOSE_KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepintvl(socket, CLOSE_KEEPALIVE_EVERY)?;
    sockopt::set_tcp_user_timeout(socket, CLOSE_UNACKNOWLEDGED_MAX_MS)?;
    Ok(())
}

impl Stream for TcpStream {
    fn halves(self) -> io::Result<(Box<dyn Outgoing>, Box<dyn Incoming>)> {
        self.set_nodelay(true)?;
        keep_alive(&self)?;
        let incoming = TcpHalf { stream: self.try_clone()?, patience: None };
        Ok((Box::new(TcpHalf { stream: self, patience: None }), Box::new(incoming)))
    }
}

impl Incoming for TcpHalf {
    fn read(&mut self, buffer: &mut [u8], patience: Option<Duration>) -> io::Result<usize> {
        if self.patience != Some(patience) {
            self.stream.set_read_timeout(patience)?;
            self.patience = Some(patience);
        }
        // A signal brings no bytes.
        self.stream.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::Interrupted => io::ErrorKind::WouldBlock.into(),
            _ => error,
        })
    }

    fn shut_down(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    fn watch_closely(&mut self, closely: bool) -> io::Result<()> {
        watch_closely(&self.stream, closely)
    }
}

impl Outgoing for TcpHalf {
    fn write(&mut self, bytes: &[u8], patience: Duration) -> io::Result<usize> {
        if self.patience != Some(Some(patience)) {
            self.stream.set_write_timeout(Some(patience))?;
            self.patience = Some(Some(patience));
        }
        self.stream.write(bytes)
    }

    fn offer(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut taken = 0;
        while taken < bytes.len() {
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            match rustix::net::send(&self.stream, &bytes[taken..], flags) {
                Ok(n) => taken += n,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(taken)
    }

    fn shut_down(&mut self, how: Shutdown) {
        let _ = self.stream.shutdown(how);
    }
}
