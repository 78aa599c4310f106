//! Authenticates TCP clients with `pollux_trust`. Each handshake has its own thread, so that the event loop
//! never blocks.
//!
//! Handshakes are limited in duration and in number, both in total and per host. Excess clients are
//! disconnected.

use crate::stream::Stream;
use crate::switch::host_of;
use pollux_trust::{HANDSHAKE_TIMEOUT, Policy, Service};
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tracing::{info, warn};

/// Limits on concurrent handshakes.
const MAX_HANDSHAKES: usize = 64;
const MAX_HANDSHAKES_PER_HOST: usize = 16;

#[derive(Debug)]
pub(crate) struct Authenticator {
    policy: Policy,
    /// The client host of each handshake in progress.
    pending_hosts: Arc<Mutex<Vec<String>>>,
    sender: Sender<(Stream, String)>,
    authenticated: Receiver<(Stream, String)>,
    wakeup_fd: Arc<OwnedFd>,
}

/// A handshake slot, released on drop.
struct HandshakePermit {
    pending_hosts: Arc<Mutex<Vec<String>>>,
    host: String,
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut pending_hosts = lock(&self.pending_hosts);
        if let Some(index) = pending_hosts.iter().position(|host| *host == self.host) {
            pending_hosts.swap_remove(index);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Authenticator {
    pub(crate) fn new(policy: Policy) -> io::Result<Self> {
        let wakeup_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let (sender, authenticated) = channel();
        Ok(Self { policy, pending_hosts: Arc::default(), sender, authenticated, wakeup_fd: Arc::new(wakeup_fd) })
    }

    /// Returns `stream` if it needs no authentication. Otherwise starts a handshake in the background and
    /// returns `None`.
    pub(crate) fn authenticate(&self, stream: Stream, peer: &str) -> Option<Stream> {
        let Stream::Tcp(socket) = stream else { return Some(stream) };
        if socket.peer_addr().is_ok_and(|from| self.policy.is_plaintext(from.ip())) {
            return Some(Stream::Tcp(socket));
        }
        let (peer, host) = (peer.to_owned(), host_of(peer).to_owned());
        let mut pending_hosts = lock(&self.pending_hosts);
        let pending_from_host = pending_hosts.iter().filter(|other| **other == host).count();
        if pending_hosts.len() >= MAX_HANDSHAKES || pending_from_host >= MAX_HANDSHAKES_PER_HOST {
            warn!(%peer, "rejected client: too many pending handshakes");
            return None;
        }
        pending_hosts.push(host.clone());
        drop(pending_hosts);
        let permit = HandshakePermit { pending_hosts: self.pending_hosts.clone(), host };
        let (policy, sender, wakeup_fd) = (self.policy.clone(), self.sender.clone(), self.wakeup_fd.clone());
        let thread = std::thread::Builder::new().name("handshake".into()).spawn(move || {
            let _permit = permit;
            if let Some(stream) = run_handshake(&policy, socket, &peer)
                && sender.send((stream, peer)).is_ok()
            {
                // Fails only if the counter is full, in which case a wakeup is already pending.
                let _ = rustix::io::write(&*wakeup_fd, &1u64.to_ne_bytes());
            }
        });
        if let Err(error) = thread {
            warn!(%error, "cannot spawn a handshake thread");
        }
        None
    }

    /// Returns the streams authenticated since the last call.
    pub(crate) fn take_authenticated(&self) -> Vec<(Stream, String)> {
        let _ = rustix::io::read(&*self.wakeup_fd, &mut [0; 8]);
        self.authenticated.try_iter().collect()
    }
}

fn run_handshake(policy: &Policy, socket: TcpStream, peer: &str) -> Option<Stream> {
    let accepted = socket.set_nonblocking(false).map_err(|error| error.to_string()).and_then(|()| {
        policy.accept(socket, Service::SwitchPort, HANDSHAKE_TIMEOUT).map_err(|error| error.to_string())
    });
    match accepted {
        Ok(Some(channel)) => {
            let stream = Stream::from(channel);
            stream.set_nonblocking(true).ok()?;
            Some(stream)
        }
        Ok(None) => {
            info!(peer, "host joined with a token");
            None
        }
        Err(error) => {
            warn!(peer, "rejected client: {error}");
            None
        }
    }
}

impl AsFd for Authenticator {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wakeup_fd.as_fd()
    }
}
