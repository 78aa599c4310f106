//! Lets the replicas and the gateway of a host accept connections at their daemon's port, so that a firewall needs to allow
//! only that one.
//!
//! ```text
//!  peer ── TCP: header with a name ──► daemon ── run/NAME.peer: the descriptor ──► replica or gateway
//! ```
//!
//! The daemon reads only the header, and closes its own descriptor. The process with that name then authenticates the
//! peer, and the connection no longer depends on the daemon.
//!
//! An address has the form `HOST:PORT/NAME`. A suffix `.TEXT` of the name is not sent; it makes the addresses of successive
//! processes distinct. The header is `PLXS` and the name, padded with zeros to 16 bytes.
//!
//! Source: `SCM_RIGHTS` in unix(7).

use crate::paths;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The name of a host's gateway.
pub const GATEWAY: &str = "gateway";

/// A TLS record starts with another byte (RFC 8446, 5.1).
const MAGIC: &[u8; 4] = b"PLXS";
const NAME_BYTES: usize = 16;
const HEADER_BYTES: usize = MAGIC.len() + NAME_BYTES;
/// How long the daemon and the receiving process wait for each other.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(2);

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Returns the name in `address`, or `None` if it is a plain `HOST:PORT`.
#[must_use]
pub fn name_in(address: &str) -> Option<&str> {
    address.split_once('/')?.1.split('.').next()
}

/// Returns the name in a header, or `None` if the header is invalid.
#[must_use]
pub fn parse_header(header: &[u8]) -> Option<&str> {
    let name = std::str::from_utf8(header.strip_prefix(MAGIC)?).ok()?.trim_end_matches('\0');
    is_valid_name(name).then_some(name)
}

/// The socket at which the process `name` receives its connections.
#[must_use]
pub fn socket_path(host_dir: &Path, name: &str) -> PathBuf {
    paths::host_run_dir(host_dir).join(format!("{name}.peer"))
}

/// Connects to `HOST:PORT/NAME`, or to `HOST:PORT`. `timeout` applies to each address of the host.
///
/// Fails with `InvalidInput` for a malformed address. If the host has no such process, the first read fails.
pub fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let name = name_in(address);
    if name.is_some_and(|name| !is_valid_name(name)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not HOST:PORT/NAME")));
    }
    let mut result = Err(io::Error::new(io::ErrorKind::NotFound, "no such host"));
    for candidate in pollux_fs::broker::files::resolve(address.split('/').next().unwrap_or_default())? {
        result = TcpStream::connect_timeout(&candidate, timeout);
        if result.is_ok() {
            break;
        }
    }
    let mut socket = result?;
    if let Some(name) = name {
        let mut header = [MAGIC, name.as_bytes()].concat();
        header.resize(HEADER_BYTES, 0);
        socket.write_all(&header)?;
    }
    Ok(socket)
}

/// Passes a new connection to the process that its header names. Returns it if it has no header, and so is for the daemon.
///
/// Fails if the header is invalid or takes longer than `timeout`, or if no such process accepts connections.
pub fn dispatch(mut socket: TcpStream, host_dir: &Path, timeout: Duration) -> io::Result<Option<TcpStream>> {
    let deadline = Instant::now() + timeout;
    let mut header = [0; HEADER_BYTES];
    socket.set_read_timeout(Some(timeout))?;
    if socket.peek(&mut header[..1])? == 0 || header[0] != MAGIC[0] {
        socket.set_read_timeout(None)?;
        return Ok(Some(socket));
    }
    let mut received = 0;
    while received < HEADER_BYTES {
        let remaining = deadline.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero());
        socket.set_read_timeout(Some(remaining.ok_or(io::ErrorKind::TimedOut)?))?;
        match socket.read(&mut header[received..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => received += count,
        }
    }
    socket.set_read_timeout(None)?;
    let name = parse_header(&header).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid header"))?;
    let process = pollux_fs::socket::connect_within(&socket_path(host_dir, name), LOCAL_TIMEOUT)
        .map_err(|error| io::Error::new(io::ErrorKind::NotConnected, format!("{name} does not listen: {error}")))?;
    let descriptors = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    rustix::net::sendmsg(&process, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(None)
}

/// Receives the connections for one name.
#[derive(Debug)]
pub struct SharedListener(UnixListener);

impl SharedListener {
    /// Fails with `AddrInUse` if another process has that name, and with `InvalidInput` if the name is malformed.
    pub fn bind(host_dir: &Path, name: &str) -> io::Result<Self> {
        if !is_valid_name(name) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid name {name:?}")));
        }
        pollux_fs::socket::bind(&socket_path(host_dir, name)).map(Self)
    }

    /// Like [`std::net::TcpListener::accept`]. Fails with `ConnectionAborted` if the daemon or the peer has given up.
    pub fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (daemon, _) = self.0.accept()?;
        daemon.set_read_timeout(Some(LOCAL_TIMEOUT))?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        rustix::io::retry_on_intr(|| {
            rustix::net::recvmsg(&daemon, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)
        })?;
        let descriptor = match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(mut descriptors)) => descriptors.next(),
            _ => None,
        };
        let socket = TcpStream::from(descriptor.ok_or(io::ErrorKind::ConnectionAborted)?);
        let peer = socket.peer_addr().map_err(|_| io::ErrorKind::ConnectionAborted)?;
        Ok((socket, peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn connection_reaches_the_process_that_it_names_or_else_the_daemon() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(paths::host_run_dir(directory.path())).unwrap();
        let daemon = TcpListener::bind("127.0.0.1:0").unwrap();
        let replica = SharedListener::bind(directory.path(), "ab12").unwrap();
        let send = |suffix: &str, bytes: &[u8]| {
            let mut client = connect(&format!("{}{suffix}", daemon.local_addr().unwrap()), TIMEOUT).unwrap();
            client.write_all(bytes).unwrap();
            drop(client);
            dispatch(daemon.accept().unwrap().0, directory.path(), TIMEOUT)
        };
        let content = |socket: TcpStream| io::read_to_string(socket).unwrap();
        assert!(send("/ab12.7", b"log").unwrap().is_none());
        assert_eq!(content(replica.accept().unwrap().0), "log");
        assert_eq!(content(send("", b"\x16tls").unwrap().unwrap()), "\x16tls");
        assert_eq!(send("/other", b"").unwrap_err().kind(), io::ErrorKind::NotConnected);
        assert_eq!(send("", b"PLXS../daemon\0\0\0\0\0\0\0").unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(send("", b"PLXSab12").unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
