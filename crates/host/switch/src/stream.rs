//! The transports for a port: Unix socket, plaintext TCP and authenticated TCP.
//!
//! Nagle's algorithm is always disabled, because it would delay frames.

use crate::config::SwitchAddr;
use pollux_trust::{Channel, ConnectError, Policy, Service};
use rustix::net::sockopt;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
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
    Tcp(TcpStream),
    Trusted(pollux_trust::Stream),
}

impl From<Channel> for Stream {
    fn from(channel: Channel) -> Self {
        match channel {
            Channel::Plain(stream) => Self::Tcp(stream),
            Channel::Trusted(stream) => Self::Trusted(stream),
        }
    }
}

impl Stream {
    /// Connects, waiting at most `timeout` per address tried.
    pub(crate) fn connect(addr: &SwitchAddr, policy: &Policy, timeout: Duration) -> io::Result<Self> {
        match addr {
            SwitchAddr::Unix(path) => Ok(Self::Unix(UnixStream::connect(path)?)),
            SwitchAddr::Tcp(name) => {
                let mut last_error = io::Error::new(io::ErrorKind::NotFound, "host name resolves to no address");
                for address in name.to_socket_addrs()? {
                    match policy.connect(address, Service::SwitchPort, timeout) {
                        Ok(channel) => {
                            let stream = Self::from(channel);
                            configure_tcp(&stream)?;
                            return Ok(stream);
                        }
                        Err(ConnectError::Unreachable(error)) => last_error = error,
                        // The switch may have been too busy, so allow a retry.
                        Err(error @ ConnectError::Handshake { .. }) => last_error = io::Error::other(error),
                        // Report an authentication failure immediately.
                        Err(error) => return Err(io::Error::new(io::ErrorKind::PermissionDenied, error)),
                    }
                }
                Err(last_error)
            }
        }
    }

    /// Reads data already buffered by TLS, which a poller does not report.
    pub(crate) fn read_buffered(&self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Unix(_) | Self::Tcp(_) => Err(io::ErrorKind::WouldBlock.into()),
            Self::Trusted(stream) => stream.read_buffered(buf),
        }
    }

    pub(crate) fn set_nonblocking(&self, on: bool) -> io::Result<()> {
        match self {
            Self::Unix(stream) => stream.set_nonblocking(on),
            Self::Tcp(stream) => stream.set_nonblocking(on),
            Self::Trusted(stream) => stream.set_nonblocking(on),
        }
    }

    pub(crate) fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        match self {
            Self::Unix(stream) => stream.set_read_timeout(timeout),
            Self::Tcp(stream) => stream.set_read_timeout(timeout),
            Self::Trusted(stream) => stream.set_read_timeout(timeout),
        }
    }

    pub(crate) fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        match self {
            Self::Unix(stream) => stream.set_write_timeout(timeout),
            Self::Tcp(stream) => stream.set_write_timeout(timeout),
            Self::Trusted(stream) => stream.set_write_timeout(timeout),
        }
    }

    pub(crate) fn shutdown(&self) {
        // An error means that the peer has already closed the stream.
        let _ = match self {
            Self::Unix(stream) => stream.shutdown(Shutdown::Both),
            Self::Tcp(stream) => stream.shutdown(Shutdown::Both),
            Self::Trusted(stream) => stream.shutdown(Shutdown::Both),
        };
    }
}

impl Read for &Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Unix(stream) => (&*stream).read(buf),
            Stream::Tcp(stream) => (&*stream).read(buf),
            Stream::Trusted(stream) => (&*stream).read(buf),
        }
    }
}

impl Write for &Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Unix(stream) => (&*stream).write(buf),
            Stream::Tcp(stream) => (&*stream).write(buf),
            Stream::Trusted(stream) => (&*stream).write(buf),
        }
    }

    /// Flushes the TLS buffer. Fails with `WouldBlock` if data remains.
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Unix(_) | Stream::Tcp(_) => Ok(()),
            Stream::Trusted(stream) => (&*stream).flush(),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Unix(stream) => stream.as_fd(),
            Self::Tcp(stream) => stream.as_fd(),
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

/// The listener for ports. Dropping it removes a Unix socket's file.
#[derive(Debug)]
pub(crate) enum Listener {
    Unix { listener: UnixListener, path: std::path::PathBuf },
    Tcp(TcpListener),
}

impl Listener {
    /// Binds a non-blocking listener, replacing a stale socket file.
    pub(crate) fn bind(addr: &SwitchAddr) -> io::Result<Self> {
        match addr {
            SwitchAddr::Unix(path) => {
                let listener = bind_unix(path)?;
                listener.set_nonblocking(true)?;
                Ok(Self::Unix { listener, path: path.clone() })
            }
            SwitchAddr::Tcp(name) => {
                let listener = TcpListener::bind(name.as_str())?;
                listener.set_nonblocking(true)?;
                Ok(Self::Tcp(listener))
            }
        }
    }

    /// Returns the bound address, including a port chosen by the kernel.
    pub(crate) fn local_addr(&self) -> io::Result<SwitchAddr> {
        Ok(match self {
            Self::Unix { path, .. } => SwitchAddr::Unix(path.clone()),
            Self::Tcp(listener) => SwitchAddr::Tcp(listener.local_addr()?.to_string()),
        })
    }

    /// Accepts a non-blocking connection and returns it with a peer name for logging.
    pub(crate) fn accept(&self) -> io::Result<(Stream, String)> {
        let (stream, name) = match self {
            Self::Unix { listener, .. } => (Stream::Unix(listener.accept()?.0), "unix".to_owned()),
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept()?;
                configure_tcp(&stream)?;
                (Stream::Tcp(stream), peer.to_string())
            }
        };
        stream.set_nonblocking(true)?;
        Ok((stream, name))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Unix { listener, .. } => listener.as_fd(),
            Self::Tcp(listener) => listener.as_fd(),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix { path, .. } = self {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Binds a Unix socket with mode 0600, because any client can impersonate any guest.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    let listener = match UnixListener::bind(path) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            // A stale socket refuses connections. So does a file of another type, so check the type too.
            let is_socket = std::fs::symlink_metadata(path)?.file_type().is_socket();
            match UnixStream::connect(path) {
                Err(connect_error) if is_socket && connect_error.kind() == io::ErrorKind::ConnectionRefused => {
                    std::fs::remove_file(path)?;
                    UnixListener::bind(path)?
                }
                _ => return Err(error),
            }
        }
        other => other?,
    };
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_set_tcp_user_timeout() {
        let listener = Listener::bind(&SwitchAddr::Tcp("127.0.0.1:0".into())).unwrap();
        let (addr, policy) = (listener.local_addr().unwrap(), Policy::default());
        let client = Stream::connect(&addr, &policy, Duration::from_secs(5)).unwrap();
        let server = loop {
            if let Ok((server, _)) = listener.accept() {
                break server;
            }
        };
        for end in [client, server] {
            let Stream::Tcp(end) = end else { panic!("expected a TCP stream") };
            assert_eq!(sockopt::tcp_user_timeout(&end).unwrap(), TCP_USER_TIMEOUT_MS);
        }
    }
}
