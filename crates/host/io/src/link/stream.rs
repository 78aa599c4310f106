//! The transport of a link: a bidirectional byte stream with a half for each direction.
//!
//! TCP, TLS and in-memory connections implement [`Stream`]. Invariant: no call blocks longer than its
//! timeout.

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, sockopt};
use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// TCP keepalive on an idle connection: the interval between probes, and the number of unanswered probes that
/// is tolerated.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 6;
/// `TCP_USER_TIMEOUT`: how long sent data may remain unacknowledged or unread. It exceeds the timeout of
/// every handshake step.
const USER_TIMEOUT_MS: u32 = 240_000;
/// Shorter values, used while a dead peer would occupy a slot that other peers are waiting for.
const FAST_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const FAST_USER_TIMEOUT_MS: u32 = 10_000;

/// The reading half of a [`Stream`].
pub trait ReadHalf: Send + Debug {
    /// Reads bytes, waiting up to `timeout` (`None`: forever). Returns 0 at end of file.
    ///
    /// Fails with `WouldBlock` or `TimedOut` if nothing arrived, and with `Interrupted` if bytes arrived but
    /// none can be returned yet.
    fn read(&mut self, buffer: &mut [u8], timeout: Option<Duration>) -> io::Result<usize>;

    /// Returns a descriptor that is readable when the stream is. From now on, the timeout of each read must be zero.
    ///
    /// Fails with `Unsupported` if the stream has no descriptor, or if that cannot be duplicated or configured.
    fn start_polling(&mut self) -> io::Result<OwnedFd> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Shuts down both directions, which wakes threads that are blocked on either half.
    fn shut_down(&mut self);

    /// If enabled, the connection fails within seconds after the peer's host dies, while an idle peer is
    /// still tolerated. The peer must then also read its input within seconds.
    ///
    /// Fails as `setsockopt(2)` does.
    fn set_fast_keepalive(&mut self, _enabled: bool) -> io::Result<()> {
        Ok(())
    }
}

/// The writing half of a [`Stream`].
pub trait WriteHalf: Send + Debug {
    /// Writes as many bytes as fit, waiting up to `timeout` for buffer space. Fails with `WouldBlock` or
    /// `TimedOut` if there is none.
    fn write(&mut self, bytes: &[u8], timeout: Duration) -> io::Result<usize>;

    /// Writes as many bytes as fit without blocking. May return 0.
    ///
    /// Fails if the connection is broken. A full buffer is not an error.
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Passes internally buffered bytes to the kernel without blocking. Returns true if none remain.
    ///
    /// Fails if the connection is broken. A full buffer is not an error.
    fn flush(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    /// Shuts down this direction (`Write`: the peer reads the remaining data, then end of file) or the whole connection
    /// (`Both`).
    fn shut_down(&mut self, how: Shutdown);
}

/// A connection that can carry a link.
pub trait Stream {
    /// Splits the connection into its two halves.
    ///
    /// Fails if the socket cannot be configured or duplicated.
    fn into_halves(self) -> io::Result<(Box<dyn WriteHalf>, Box<dyn ReadHalf>)>;

    /// Returns a value that only the two ends of this connection know, so that authentication that includes
    /// it cannot be relayed to another connection. All zeros for an unencrypted connection.
    fn channel_binding(&self) -> [u8; 32] {
        [0; 32]
    }
}

/// What is known about a socket's timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CachedTimeout {
    Unknown,
    /// `None` means that calls block without limit.
    Set(Option<Duration>),
}

/// One half of a TCP connection. Both halves share the socket.
#[derive(Debug)]
struct TcpHalf {
    stream: TcpStream,
    /// The timeout that was last set for this direction, cached to save a syscall.
    timeout: CachedTimeout,
}

/// Enables TCP keepalive, so that the link eventually fails when the peer's host has died.
pub(super) fn enable_keepalive(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(socket, USER_TIMEOUT_MS)?;
    Ok(())
}

/// See [`ReadHalf::set_fast_keepalive`]. With `TCP_USER_TIMEOUT` set, the kernel uses that timeout instead of
/// the probe count.
pub(super) fn set_fast_keepalive(socket: &impl AsFd, enabled: bool) -> io::Result<()> {
    if !enabled {
        return enable_keepalive(socket);
    }
    sockopt::set_tcp_keepidle(socket, FAST_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, FAST_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(socket, FAST_USER_TIMEOUT_MS)?;
    Ok(())
}

impl Stream for TcpStream {
    fn into_halves(self) -> io::Result<(Box<dyn WriteHalf>, Box<dyn ReadHalf>)> {
        self.set_nodelay(true)?;
        enable_keepalive(&self)?;
        let incoming = TcpHalf { stream: self.try_clone()?, timeout: CachedTimeout::Unknown };
        Ok((Box::new(TcpHalf { stream: self, timeout: CachedTimeout::Unknown }), Box::new(incoming)))
    }
}

impl ReadHalf for TcpHalf {
    fn read(&mut self, buffer: &mut [u8], timeout: Option<Duration>) -> io::Result<usize> {
        if timeout == Some(Duration::ZERO) {
            return Ok(rustix::net::recv(&self.stream, buffer, RecvFlags::DONTWAIT)?.0);
        }
        if self.timeout != CachedTimeout::Set(timeout) {
            self.stream.set_read_timeout(timeout)?;
            self.timeout = CachedTimeout::Set(timeout);
        }
        // `Interrupted` would tell the caller that bytes have arrived.
        self.stream.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::Interrupted => io::ErrorKind::WouldBlock.into(),
            _ => error,
        })
    }

    fn start_polling(&mut self) -> io::Result<OwnedFd> {
        self.stream.as_fd().try_clone_to_owned()
    }

    fn shut_down(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    fn set_fast_keepalive(&mut self, enabled: bool) -> io::Result<()> {
        set_fast_keepalive(&self.stream, enabled)
    }
}

impl WriteHalf for TcpHalf {
    fn write(&mut self, bytes: &[u8], timeout: Duration) -> io::Result<usize> {
        if self.timeout != CachedTimeout::Set(Some(timeout)) {
            self.stream.set_write_timeout(Some(timeout))?;
            self.timeout = CachedTimeout::Set(Some(timeout));
        }
        self.stream.write(bytes)
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut written = 0;
        while written < bytes.len() {
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            match rustix::net::send(&self.stream, &bytes[written..], flags) {
                Ok(n) => written += n,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(written)
    }

    fn shut_down(&mut self, how: Shutdown) {
        let _ = self.stream.shutdown(how);
    }
}
