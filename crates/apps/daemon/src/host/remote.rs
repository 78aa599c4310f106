//! Requests to the daemon of another host, over an authenticated stream.

use crate::host::config::HostDir;
use pollux_api::{Request, Returns, wire};
use pollux_trust::{Service, Stream};
use serde::de::DeserializeOwned;

use std::io::{self, BufReader};
use std::net::ToSocketAddrs;
use std::time::Duration;

/// Timeout for connecting to a peer, and for each read and write outside a streaming session.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the daemon at `address`. `timeout` also applies to each read and write.
pub(crate) fn connect(dir: &HostDir, address: &str, timeout: Duration) -> io::Result<Stream> {
    let mut error = io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not HOST:PORT"));
    for address in address.to_socket_addrs()? {
        match dir.trust().connect(address, Service::Daemon, timeout) {
            Ok(stream) => {
                set_timeouts(&stream, Some(timeout))?;
                return Ok(stream);
            }
            Err(cause) => error = io::Error::other(cause),
        }
    }
    Err(error)
}

/// Connects to the daemon at `address` and sends `request`.
pub(crate) fn send(dir: &HostDir, address: &str, request: &Request) -> io::Result<Stream> {
    let stream = connect(dir, address, TIMEOUT)?;
    wire::send(&stream, request, &[])?;
    Ok(stream)
}

/// Sends a request to the daemon at `address`. Returns its response, and a reader for what follows that.
pub(crate) fn query<T: DeserializeOwned>(
    dir: &HostDir,
    address: &str,
    request: impl FnOnce(Returns<T>) -> Request,
) -> io::Result<(T, BufReader<Stream>)> {
    let mut reader = BufReader::new(send(dir, address, &request(Returns::default()))?);
    Ok((receive(&mut reader)?, reader))
}

/// Reads a response. An error response becomes `Err`.
pub(crate) fn receive<T: DeserializeOwned>(reader: &mut BufReader<Stream>) -> io::Result<T> {
    Ok(wire::receive_response(reader)?.map_err(io::Error::other)?.0)
}

/// Sets the timeout of reads and writes. Without one, TCP keep-alive detects a host that has lost power.
pub(crate) fn set_timeouts(stream: &Stream, timeout: Option<Duration>) -> io::Result<()> {
    if timeout.is_none() {
        pollux_api::enable_keepalive(stream)?;
    }
    stream.set_read_timeout(timeout)?;
    stream.set_write_timeout(timeout)
}
