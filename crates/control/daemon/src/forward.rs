//! Forwards an API request to a replica, on this host or through another host's daemon, and then relays the
//! connection's bytes in both directions without parsing them.

use crate::config::HostDir;
use crate::remote;
use pollux_api::{Error, ErrorCode, ReplicaRequest, Request, Response, server, wire};
use pollux_cluster::{Host, WorkloadName};
use pollux_trust::Stream;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

/// How much of an exited replica's log `pollux logs` shows.
const LOG_TAIL_BYTES: usize = 256 << 10;

/// A connection that one thread can read while another writes.
pub(crate) trait Duplex: Sync {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize>;
    fn transmit(&self, bytes: &[u8]) -> io::Result<()>;
    /// Removes the timeouts, because a streaming session may be idle indefinitely.
    fn disable_timeouts(&self) -> io::Result<()>;
    fn close(&self);
}

impl Duplex for UnixStream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn transmit(&self, bytes: &[u8]) -> io::Result<()> {
        (&*self).write_all(bytes)
    }

    fn disable_timeouts(&self) -> io::Result<()> {
        self.set_read_timeout(None).and_then(|()| self.set_write_timeout(None))
    }

    fn close(&self) {
        let _ = self.shutdown(Shutdown::Both);
    }
}

impl Duplex for Stream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn transmit(&self, bytes: &[u8]) -> io::Result<()> {
        (&*self).write_all(bytes).and_then(|()| (&*self).flush())
    }

    fn disable_timeouts(&self) -> io::Result<()> {
        remote::set_timeouts(self, None)
    }

    fn close(&self) {
        let _ = self.shutdown(Shutdown::Both);
    }
}

/// Sends a whole session that consists of `output`.
pub(crate) fn send_output(client: &dyn Duplex, output: &[u8]) -> io::Result<()> {
    let mut bytes = Vec::new();
    for (response, payload) in [(Response::Attached, &[][..]), (Response::Stdout, output), (Response::Exited(0), &[])] {
        wire::send(&mut bytes, &response, payload)?;
    }
    client.transmit(&bytes)
}

/// Relays `client` to the replica of `name` on this host.
pub(crate) fn to_local(
    dir: &HostDir,
    name: &WorkloadName,
    request: &Request,
    client: &dyn Duplex,
) -> Result<(), Error> {
    let forward = || {
        // A workload that has never run has no output, and the log of its replica says why.
        if matches!(request, Request::Replica { request: ReplicaRequest::Logs { .. }, .. })
            && dir.replica(name).is_dead()
        {
            return send_output(client, &dir.replica(name).log_tail(LOG_TAIL_BYTES));
        }
        let replica = pollux_fs::socket::connect_within(dir.replica(name).socket(), server::TIMEOUT)?;
        wire::send(&replica, request, &[])?;
        relay(client, &replica)
    };
    forward()
        .map_err(|error| Error::new(ErrorCode::Unreachable, format!("cannot reach the replica of {name}: {error}")))
}

/// Relays `client` to the daemon of `host`.
pub(crate) fn to_host(dir: &HostDir, host: &Host, request: &Request, client: &dyn Duplex) -> Result<(), Error> {
    remote::send(dir, &host.address, request)
        .and_then(|daemon| relay(client, &daemon))
        .map_err(|error| Error::new(ErrorCode::Unreachable, format!("cannot reach host {}: {error}", host.name)))
}

/// Returns when either side has closed its connection. The protocol has no half-close.
fn relay(client: &dyn Duplex, server: &dyn Duplex) -> io::Result<()> {
    client.disable_timeouts()?;
    server.disable_timeouts()?;
    let copy = |from: &dyn Duplex, to: &dyn Duplex| {
        let mut buffer = vec![0; 64 << 10];
        loop {
            match from.receive(&mut buffer) {
                Ok(read @ 1..) if to.transmit(&buffer[..read]).is_ok() => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => break,
            }
        }
        to.close();
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().name("relay".into()).spawn_scoped(scope, || copy(client, server))?;
        copy(server, client);
        server.close();
        Ok(())
    })
}
