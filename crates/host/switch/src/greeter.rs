//! Callers over TCP prove who they are before they are ports: each in a thread of its own, so that the switch waits for
//! none of them.
//!
//! Invariant: at one time so many are listened to, so many of one host, each for a few seconds; others are hung up on.
//!
//! Not here: what proves it, and who is let in (`pollux_trust`).

use crate::stream::Stream;
use crate::switch::host_of;
use pollux_trust::{Policy, STRANGER_PATIENCE, Service};
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tracing::{info, warn};

/// Callers that are listened to at one time, in all and from one host.
const CALLERS_MAX: usize = 64;
const CALLERS_PER_HOST_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Greeter {
    policy: Policy,
    /// The hosts of those that are listened to.
    inside: Arc<Mutex<Vec<String>>>,
    sender: Sender<(Stream, String)>,
    greeted: Receiver<(Stream, String)>,
    event: Arc<OwnedFd>,
}

/// A place among the callers that are listened to.
struct Place {
    inside: Arc<Mutex<Vec<String>>>,
    host: String,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut inside = lock(&self.inside);
        if let Some(at) = inside.iter().position(|host| *host == self.host) {
            inside.swap_remove(at);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Greeter {
    pub(crate) fn new(policy: Policy) -> io::Result<Self> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let (sender, greeted) = channel();
        Ok(Self { policy, inside: Arc::default(), sender, greeted, event: Arc::new(event) })
    }

    /// A port over `stream` may be one as it is, or (`None`) may become one once it has proven itself.
    pub(crate) fn greet(&self, stream: Stream, peer: &str) -> Option<Stream> {
        let Stream::Tcp(socket) = stream else { return Some(stream) };
        if socket.peer_addr().is_ok_and(|from| self.policy.is_plain(from.ip())) {
            return Some(Stream::Tcp(socket));
        }
        let (peer, host) = (peer.to_owned(), host_of(peer).to_owned());
        let mut inside = lock(&self.inside);
        let same = inside.iter().filter(|other| **other == host).count();
        if inside.len() >= CALLERS_MAX || same >= CALLERS_PER_HOST_MAX {
            warn!(%peer, "a caller is hung up on: too many have not proven who they are yet");
            return None;
        }
        inside.push(host.clone());
        drop(inside);
        let place = Place { inside: self.inside.clone(), host };
        let (policy, sender, event) = (self.policy.clone(), self.sender.clone(), self.event.clone());
        let thread = std::thread::Builder::new().name("caller".into()).spawn(move || {
            let _place = place;
            if let Some(stream) = meet(&policy, socket, &peer)
                && sender.send((stream, peer)).is_ok()
            {
                // The only failure is a counter that is full: then it has been said often enough.
                let _ = rustix::io::write(&*event, &1u64.to_ne_bytes());
            }
        });
        if let Err(error) = thread {
            warn!(%error, "no thread for a caller");
        }
        None
    }

    /// Who has proven itself since this was asked last.
    pub(crate) fn take(&self) -> Vec<(Stream, String)> {
        let _ = rustix::io::read(&*self.event, &mut [0; 8]);
        self.greeted.try_iter().collect()
    }
}

fn meet(policy: &Policy, socket: TcpStream, peer: &str) -> Option<Stream> {
    let accepted = socket.set_nonblocking(false).map_err(|error| error.to_string()).and_then(|()| {
        policy.accept(socket, Service::Port, STRANGER_PATIENCE).map_err(|error| error.to_string())
    });
    match accepted {
        Ok(Some(channel)) => {
            let stream = Stream::from(channel);
            stream.set_nonblocking(true).ok()?;
            Some(stream)
        }
        Ok(None) => {
            info!(peer, "a host may plug in from now on");
            None
        }
        Err(error) => {
            warn!(peer, "a caller is not let in: {error}");
            None
        }
    }
}

impl AsFd for Greeter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}
