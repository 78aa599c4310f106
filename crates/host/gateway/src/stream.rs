//! The transports of a port: a Unix socket from a replica, or authenticated TCP from another host's gateway.
//!
//! Nagle's algorithm is always disabled, because it would delay frames.

use rustix::net::sockopt;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// TCP keepalive settings, which detect a dead peer after 25 s.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;
/// Limits how long data may stay unacknowledged. Heartbeats normally detect a failure sooner; this covers an
/// end that is not being read, and data that the kernel still holds after a close.
const TCP_USER_TIMEOUT_MS: u32 = 10_000;

/// A connected stream.
#[derive(Debug)]
pub(crate) enum Stream {
    Unix(UnixStream),
    Trusted(pollux_trust::Stream),
}

impl Stream {
    /// Reads data already buffered by TLS, which a poller does not report.
    pub(crate) fn read_buffered(&self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Unix(_) => Err(io::ErrorKind::WouldBlock.into()),
            Self::Trusted(stream) => stream.read_buffered(buf),
        }
    }
}

impl Read for &Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Unix(stream) => (&*stream).read(buf),
            Stream::Trusted(stream) => (&*stream).read(buf),
        }
    }
}

impl Write for &Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Unix(stream) => (&*stream).write(buf),
            Stream::Trusted(stream) => (&*stream).write(buf),
        }
    }

    /// Flushes the TLS buffer. Fails with `WouldBlock` if data remains.
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Unix(_) => Ok(()),
            Stream::Trusted(stream) => (&*stream).flush(),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Unix(stream) => stream.as_fd(),
            Self::Trusted(stream) => stream.as_fd(),
        }
    }
}

/// Disables Nagle's algorithm and enables dead-peer detection.
pub(crate) fn configure_tcp(stream: &impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(stream, true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(stream, TCP_USER_TIMEOUT_MS)?;
    Ok(())
}

/// The listener for ports. Dropping it removes the socket's file.
#[derive(Debug)]
pub(crate) struct Listener {
    listener: UnixListener,
    path: PathBuf,
}

impl Listener {
    /// Binds a non-blocking listener, replacing a stale socket file.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        // A client can impersonate any guest.
        let listener = pollux_fs::socket::bind_private(path)?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, path: path.into() })
    }

    /// Accepts a non-blocking connection.
    pub(crate) fn accept(&self) -> io::Result<Stream> {
        let (stream, _) = self.listener.accept()?;
        stream.set_nonblocking(true)?;
        Ok(Stream::Unix(stream))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // A file that remains is replaced by the next listener.
        let _ = pollux_fs::socket::unbind(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_gets_a_tcp_user_timeout() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let link = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        configure_tcp(&link).unwrap();
        assert_eq!(sockopt::tcp_user_timeout(&link).unwrap(), TCP_USER_TIMEOUT_MS);
    }
}
