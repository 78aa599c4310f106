//! Chooses ports for processes that bind them later, such as the hosts of the demo and of tests.
//!
//! A port that the kernel has chosen for `bind` to port 0 does not suit: once it is closed, any socket can get it, also
//! while its process restarts. These ports are therefore below the kernel's ephemeral range. Each process takes them
//! from blocks that it reserves with an abstract Unix socket, which the kernel releases when the process exits.
//!
//! Source: `ip_local_port_range` in ip(7); unix(7).

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Mutex, PoisonError};

/// Kubernetes' node ports start at 30000, and Linux's ephemeral ports at 32768.
const PORTS: Range<u16> = 12_000..30_000;
const BLOCK_SIZE: u16 = 200;

/// The ports that this process has reserved.
struct Reservations {
    /// One for each block.
    sockets: Vec<UnixDatagram>,
    /// The ports of the newest block that were not handed out yet.
    unused: Range<u16>,
}

impl Reservations {
    const fn new() -> Self {
        Self { sockets: Vec::new(), unused: 0..0 }
    }

    fn reserve_block(&mut self) -> io::Result<()> {
        for start in PORTS.step_by(BLOCK_SIZE.into()) {
            let name = SocketAddr::from_abstract_name(format!("pollux-ports-{start}"))?;
            match UnixDatagram::bind_addr(&name) {
                Ok(socket) => {
                    self.sockets.push(socket);
                    self.unused = start..start + BLOCK_SIZE;
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, format!("no port in {PORTS:?} is free")))
    }

    fn take_port(&mut self) -> io::Result<u16> {
        loop {
            match self.unused.next() {
                Some(port) if is_unbound(port) => return Ok(port),
                Some(_) => {}
                None => self.reserve_block()?,
            }
        }
    }
}

fn is_unbound(port: u16) -> bool {
    let address = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port);
    try_tcp_bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

/// Does not listen: a child that another thread starts holds the socket until its `execve`, and would block the port.
fn try_tcp_bind(address: SocketAddrV4) -> rustix::io::Result<()> {
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &address)
}

/// Returns a port that is free for TCP and UDP on every IPv4 address. No other call returns it while this process runs,
/// in this process or in another. Fails with `AddrInUse` if there is none.
pub fn free_port() -> io::Result<u16> {
    static RESERVATIONS: Mutex<Reservations> = Mutex::new(Reservations::new());
    RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner).take_port()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    #[test]
    fn processes_get_distinct_ports_that_the_kernel_does_not_assign() {
        let mut processes = [Reservations::new(), Reservations::new()];
        let mut ports = BTreeSet::new();
        for _ in 0..2 * BLOCK_SIZE {
            for process in &mut processes {
                assert!(ports.insert(process.take_port().unwrap()));
            }
        }
        assert!(ports.iter().all(|port| PORTS.contains(port)));
    }

    #[test]
    fn bound_port_is_skipped() {
        let mut reservations = Reservations::new();
        let port = reservations.take_port().unwrap();
        let _listener = TcpListener::bind((Ipv4Addr::new(127, 0, 0, 2), port)).unwrap();
        reservations.unused.start = port;
        assert_ne!(reservations.take_port().unwrap(), port);
    }
}
