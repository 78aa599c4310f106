//! The host sockets of forwards, which can be added and removed while the switch runs.
//!
//! A TCP forward has two sockets. One reserves the address without listening, so that the kernel refuses clients. The
//! second listens while the guest is reachable. Connections do not depend on either.

use crate::config::{Forward, Proto};
use crate::gateway::Gateway;
use crate::poller::{Interest, Poller, Token};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Interval between attempts to bind an address.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel reduces this to `net.core.somaxconn`.
const BACKLOG: i32 = i32::MAX;
/// The most clients that are taken from a backlog at the start of a drain: the default of that limit.
const MAX_LAST_CLIENTS: usize = 4096;

#[derive(Debug)]
struct Entry {
    forward: Forward,
    /// The bound address. `None` until binding has succeeded.
    host: Option<SocketAddr>,
    reservation: Option<OwnedFd>,
    listener: Option<TcpListener>,
    /// Whether the guest accepts connections.
    is_reachable: bool,
    is_paused: bool,
    /// Why the last attempt to bind or listen failed.
    error: Option<String>,
}

impl Entry {
    fn guest(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.forward.guest.unwrap_or(Ipv4Addr::UNSPECIFIED), self.forward.guest_port)
    }

    fn bind(&mut self, index: usize, gateway: &mut Gateway, poller: &Poller, now: Instant) -> io::Result<SocketAddr> {
        let host = match self.forward.proto {
            Proto::Tcp => {
                let (reservation, host) = reserve_address(self.forward.host)?;
                self.reservation = Some(reservation);
                gateway.prober.add(index, self.guest(), now);
                host
            }
            Proto::Udp => {
                let socket = UdpSocket::bind(self.forward.host)?;
                socket.set_nonblocking(true)?;
                let host = socket.local_addr()?;
                gateway.add_udp_forward(poller, index, socket, self.guest())?;
                host
            }
        };
        info!(%host, guest = %self.guest(), "forwarding");
        self.host = Some(host);
        self.error = None;
        Ok(host)
    }

    fn listen(&mut self, index: usize, gateway: &mut Gateway, poller: &Poller, now: Instant) {
        if self.listener.is_some() {
            return;
        }
        let Some(host) = self.host else { return };
        let listener = TcpListener::bind(host).and_then(|listener| {
            net::listen(&listener, BACKLOG)?;
            listener.set_nonblocking(true)?;
            poller.add(&listener, Token::TcpForward(index), interest(self.is_paused))?;
            Ok(listener)
        });
        match listener {
            Ok(listener) => {
                info!(%host, guest = %self.guest(), "guest is reachable; accepting clients");
                self.listener = Some(listener);
                self.error = None;
            }
            Err(error) => {
                self.record_error(&error);
                self.is_reachable = false;
                gateway.prober.listen_failed(index, now);
            }
        }
    }

    fn record_error(&mut self, error: &io::Error) {
        if self.error.replace(error.to_string()).is_none() {
            warn!(host = %self.forward.host, %error, "cannot listen on a forwarded port; will retry");
        }
    }
}

/// All forwards, by an index that is never reused.
#[derive(Debug, Default)]
pub(crate) struct Forwards {
    entries: BTreeMap<usize, Entry>,
    next_index: usize,
    /// Set while a forward is not bound.
    pub(crate) retry_at: Option<Instant>,
    is_any_paused: bool,
    /// Whether all TCP clients are refused.
    is_draining: bool,
}

impl Forwards {
    fn insert(&mut self, forward: Forward) -> (usize, &mut Entry) {
        self.next_index += 1;
        let entry = Entry {
            forward,
            host: None,
            reservation: None,
            listener: None,
            is_reachable: false,
            is_paused: false,
            error: None,
        };
        (self.next_index, self.entries.entry(self.next_index).or_insert(entry))
    }

    /// Adds and binds a forward. Returns its host address.
    pub(crate) fn bind(
        &mut self,
        forward: Forward,
        gateway: &mut Gateway,
        poller: &Poller,
        now: Instant,
    ) -> io::Result<SocketAddr> {
        let (index, entry) = self.insert(forward);
        entry.bind(index, gateway, poller, now)
    }

    /// Makes `wanted` the set of forwards. Those that exist already are not touched.
    pub(crate) fn replace(&mut self, wanted: &[Forward], gateway: &mut Gateway, poller: &Poller, now: Instant) {
        for (index, _) in self.entries.extract_if(.., |_, entry| !wanted.contains(&entry.forward)) {
            gateway.remove_forward(index);
        }
        for forward in wanted {
            if !self.entries.values().any(|entry| entry.forward == *forward) {
                self.insert(*forward);
            }
        }
        self.bind_missing(gateway, poller, now);
    }

    fn bind_missing(&mut self, gateway: &mut Gateway, poller: &Poller, now: Instant) {
        self.retry_at = None;
        for (index, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.host.is_none()) {
            if let Err(error) = entry.bind(*index, gateway, poller, now) {
                entry.record_error(&error);
                self.retry_at = Some(now + RETRY_INTERVAL);
            }
        }
    }

    /// Returns the forwards that cannot be bound, with the causes.
    pub(crate) fn errors(&self) -> Vec<(Forward, String)> {
        self.entries.values().filter_map(|entry| Some((entry.forward, entry.error.clone()?))).collect()
    }

    /// Retries binding, and opens or closes the listeners of forwards whose guests' reachability changed.
    pub(crate) fn poll(&mut self, gateway: &mut Gateway, poller: &Poller, now: Instant) {
        if self.retry_at.is_some_and(|at| now >= at) {
            self.bind_missing(gateway, poller, now);
        }
        for (index, open) in gateway.prober.take_changes() {
            let Some(entry) = self.entries.get_mut(&index) else { continue };
            entry.is_reachable = open;
            if !open {
                info!(host = %entry.forward.host, guest = %entry.guest(), "guest is unreachable; refusing clients");
                entry.listener = None;
            } else if !self.is_draining {
                entry.listen(index, gateway, poller, now);
            }
        }
    }

    /// Closes all listeners, or opens them again.
    pub(crate) fn set_draining(&mut self, is_draining: bool, gateway: &mut Gateway, poller: &Poller, now: Instant) {
        if std::mem::replace(&mut self.is_draining, is_draining) == is_draining {
            return;
        }
        info!(is_draining, "the state of the host has changed");
        for (index, entry) in &mut self.entries {
            if !is_draining && entry.is_reachable {
                entry.listen(*index, gateway, poller, now);
            } else if let Some(listener) = entry.listener.take() {
                // Closing the listener would reset the clients in its backlog.
                for client in listener.incoming().map_while(Result::ok).take(MAX_LAST_CLIENTS) {
                    gateway.accept_client(poller, client, (entry.guest(), entry.forward.proxy), now);
                }
            }
        }
    }

    /// Accepts one client of forward `index`. Fails with `WouldBlock` if there is none, or if it must wait.
    pub(crate) fn accept(&self, index: usize, gateway: &mut Gateway, poller: &Poller, now: Instant) -> io::Result<()> {
        let entry = self.entries.get(&index).ok_or(io::ErrorKind::WouldBlock)?;
        if !gateway.has_capacity_for(*entry.guest().ip()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (client, _) = entry.listener.as_ref().ok_or(io::ErrorKind::WouldBlock)?.accept()?;
        gateway.accept_client(poller, client, (entry.guest(), entry.forward.proxy), now);
        Ok(())
    }

    /// Stops accepting for the guests that may have no further connection, or for all, and resumes it for the others.
    /// Meanwhile, clients wait in the backlog.
    pub(crate) fn update_pauses(&mut self, pauses_all: bool, gateway: &Gateway, poller: &Poller) {
        if !self.is_any_paused && !pauses_all && gateway.has_capacity_for_all() {
            return;
        }
        self.is_any_paused = false;
        for (index, entry) in &mut self.entries {
            let is_paused = pauses_all || !gateway.has_capacity_for(*entry.guest().ip());
            self.is_any_paused |= is_paused;
            if entry.is_paused == is_paused {
                continue;
            }
            entry.is_paused = is_paused;
            let Some(listener) = &entry.listener else { continue };
            if let Err(error) = poller.modify(listener, Token::TcpForward(*index), interest(is_paused)) {
                warn!(%error, "cannot update a forward's epoll interest");
            }
        }
    }
}

fn interest(is_paused: bool) -> Interest {
    if is_paused { Interest::Disabled } else { Interest::Read }
}

/// Binds a socket without listening and returns it with its address. `SO_REUSEADDR` lets a second socket
/// listen there. Fails if one listens already (socket(7)).
fn reserve_address(wanted: SocketAddr) -> io::Result<(OwnedFd, SocketAddr)> {
    let family = if wanted.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &wanted)?;
    let bound = SocketAddr::try_from(net::getsockname(&socket)?)?;
    Ok((socket, bound))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    #[test]
    fn reservation_never_accepts_a_client_and_conflicts_with_a_listener() {
        let (_reservation, address) = reserve_address((Ipv4Addr::LOCALHOST, 0).into()).expect("reserve a port");
        std::thread::scope(|scope| {
            let reservations = scope.spawn(|| {
                for _ in 0..5000 {
                    reserve_address(address).expect("reserve the port again");
                }
            });
            while !reservations.is_finished() {
                let error = TcpStream::connect(address).expect_err("nothing listens");
                assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
            }
        });
        let _listener = TcpListener::bind(address).expect("listen on the reserved port");
        assert_eq!(reserve_address(address).expect_err("a conflict").kind(), io::ErrorKind::AddrInUse);
    }
}
