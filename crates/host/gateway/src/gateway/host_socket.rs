//! The host's end of a TCP flow.

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// TCP keepalive settings for host sockets.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_PROBES: u32 = 10;

/// A non-blocking stream.
pub(crate) trait HostSocket: Read + Write + Debug + Send {
    /// Sends EOF.
    fn shutdown_write(&self);
    /// Makes closing the socket send RST instead of FIN, if its protocol has resets.
    fn reset_on_close(&self) {}
}

impl HostSocket for TcpStream {
    fn shutdown_write(&self) {
        // Fails only if the peer has already disconnected.
        let _ = self.shutdown(Shutdown::Write);
    }

    fn reset_on_close(&self) {
        // On failure the peer sees FIN instead, which also ends the flow.
        let _ = sockopt::set_socket_linger(self, Some(Duration::ZERO));
    }
}

impl HostSocket for UnixStream {
    fn shutdown_write(&self) {
        let _ = self.shutdown(Shutdown::Write);
    }
}

/// Starts a non-blocking connect to `server`.
pub(crate) fn dial(server: SocketAddr) -> io::Result<TcpStream> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &server) {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS) => {}
        Err(errno) => return Err(errno.into()),
    }
    let host = TcpStream::from(socket);
    configure(&host)?;
    Ok(host)
}

/// Makes a socket non-blocking, disables Nagle's algorithm and enables keepalive.
pub(crate) fn configure(host: &TcpStream) -> io::Result<()> {
    host.set_nonblocking(true)?;
    host.set_nodelay(true)?;
    sockopt::set_socket_keepalive(host, true)?;
    sockopt::set_tcp_keepidle(host, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(host, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(host, KEEPALIVE_PROBES)?;
    Ok(())
}
