//! Accepts the connections of primaries at a backup, several at once, so that a silent or slow peer blocks no other.
//!
//! Invariants: a peer on another host must authenticate as a known host (`pollux_trust`). Until it has proven that it uses
//! the same arbiter, a peer has a few seconds and one of a bounded number of threads. A peer that arrives while the backup
//! is busy is told so.

use crate::pairing;
use crate::pairing::Visit;
use anyhow::{Context, Result};
use pollux_api::describe;
use pollux_io::link;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_trust::{Policy, Service};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Peers that are spoken to, or turned away, at one time. Others wait in the kernel's backlog.
const PEERS_MAX: usize = 32;
/// Of those, how many are listened to before they are known.
const UNAUTHENTICATED_MAX: usize = 24;
/// How long to wait before the next try when the kernel gives no connection (no descriptors, say).
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// A peer that has proven itself and said hello.
#[derive(Debug)]
pub(crate) struct Peer {
    /// From where.
    pub address: SocketAddr,
    /// What it wants, what it has proven, and the link to it.
    pub visit: Visit,
}

/// The listening socket and the threads behind it.
#[derive(Debug)]
pub(crate) struct Listener {
    taken: Arc<Mutex<bool>>,
    peers: Receiver<Peer>,
}

impl Listener {
    /// Listens, to those whom `policy` lets in. `meet` introduces both sides to each other.
    pub(crate) fn open<M>(listener: TcpListener, policy: Policy, meet: M) -> Result<Self>
    where
        M: Fn(LinkSender, LinkReader) -> Result<Visit> + Send + Sync + 'static,
    {
        let (sender, peers) = channel();
        let taken = Arc::<Mutex<bool>>::default();
        let (inside, meet) = (Arc::default(), Arc::new(meet));
        let acceptor = Acceptor { taken: taken.clone(), policy, inside, meet, sender };
        listener.set_nonblocking(false).context("cannot listen")?;
        std::thread::Builder::new().name("listener".into()).spawn(move || acceptor.serve(&listener))?;
        Ok(Self { taken, peers })
    }

    /// The next who has proven itself, if one comes within `patience`.
    pub(crate) fn next(&self, patience: Duration) -> Option<Peer> {
        self.peers.recv_timeout(patience).ok()
    }

    /// Whether there is no place for anybody else.
    pub(crate) fn set_busy(&self, taken: bool) {
        // Whoever has looked before this is in line by now.
        *lock(&self.taken) = taken;
        while taken && let Ok(accepted) = self.peers.try_recv() {
            accepted.visit.turn_away();
        }
    }
}

fn lock(taken: &Mutex<bool>) -> MutexGuard<'_, bool> {
    taken.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Acceptor<M> {
    taken: Arc<Mutex<bool>>,
    policy: Policy,
    inside: Arc<AtomicUsize>,
    meet: Arc<M>,
    sender: Sender<Peer>,
}

/// A place among the peers that are spoken to.
struct Place(Arc<AtomicUsize>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl<M> Acceptor<M>
where
    M: Fn(LinkSender, LinkReader) -> Result<Visit> + Send + Sync + 'static,
{
    fn serve(&self, listener: &TcpListener) {
        loop {
            while self.inside.load(Ordering::Acquire) >= PEERS_MAX {
                std::thread::sleep(ACCEPT_AGAIN);
            }
            match listener.accept() {
                Ok((stream, peer)) => self.receive(stream, peer),
                Err(error)
                    if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    std::thread::sleep(ACCEPT_AGAIN);
                }
            }
        }
    }

    /// Gives a peer a thread of its own; without one it is gone.
    fn receive(&self, stream: TcpStream, peer: SocketAddr) {
        let before = self.inside.fetch_add(1, Ordering::AcqRel);
        let place = Place(self.inside.clone());
        let busy = before >= UNAUTHENTICATED_MAX;
        let (taken, meet, sender) = (self.taken.clone(), self.meet.clone(), self.sender.clone());
        let policy = self.policy.clone();
        let spoken = std::thread::Builder::new().name("accepted".into()).spawn(move || {
            let _place = place;
            if busy && !policy.is_plain(peer.ip()) {
                // To be told so it would have to prove itself first, which is what there is no place for.
                return tracing::debug!(%peer, "hung up on: busy");
            }
            let channel = match policy.accept(stream, Service::Link, pairing::STRANGER_PATIENCE) {
                Ok(Some(channel)) => channel,
                Ok(None) => return,
                Err(error) => return tracing::warn!(%peer, "not let in: {error}"),
            };
            let (link, reader) = match link::split(channel) {
                Ok(halves) => halves,
                Err(error) => return tracing::warn!(%peer, %error, "cannot talk to a peer"),
            };
            if busy || *lock(&taken) {
                tracing::debug!(%peer, "turned away: busy");
                return pairing::turn_away(link, reader);
            }
            match meet(link, reader) {
                Ok(visit) => {
                    let taken = lock(&taken);
                    if *taken {
                        drop(taken);
                        tracing::debug!(%peer, "turned away: another one was faster");
                        return visit.turn_away();
                    }
                    let _ = sender.send(Peer { address: peer, visit });
                }
                Err(error) => tracing::warn!(%peer, "not paired: {}", describe(&error)),
            }
        });
        if let Err(error) = spoken {
            tracing::warn!(%peer, %error, "no thread for a peer");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Side, prove};
    use crate::pairing::{Found, Own};
    use pollux_arbiter::Secret;
    use pollux_codec::message::{Greet, Hello, Wire};
    use pollux_io::link::Patience;

    const SECRET: Secret = Secret([9; 32]);

    fn greet() -> Greet {
        let (vm, holder) = ("vm".into(), "a".into());
        let generation = pollux_types::Generation(1);
        Greet { vm, generation, arbiter: [0; 16], holder, nonce: [0; 32] }
    }

    fn patience() -> Patience {
        Patience::new(Duration::from_secs(10), None)
    }

    /// Greets, and waits until it is spoken to.
    fn challenge(link: &mut LinkSender, reader: &mut LinkReader) -> [u8; 32] {
        link.send(&Wire::Greet(greet()));
        let challenge = reader.receive_within(&patience()).expect("the same whoever asks");
        let Wire::Challenge { nonce, .. } = challenge else { panic!("{}", challenge.name()) };
        nonce
    }

    /// Proves itself, and says hello.
    fn introduce(link: &mut LinkSender, nonce: [u8; 32]) {
        let hello = Hello {
            software: String::new(),
            vm: "vm".into(),
            generation: pollux_types::Generation(1),
            harts: 1,
            ram_bytes: 1,
            disks: Vec::new(),
            heartbeat_ns: 1,
            failure_ns: 2,
            snapshot_bytes: 0,
            machine: String::new(),
            spec: Vec::new(),
        };
        link.send(&Wire::Proof { proof: prove(&SECRET, Side::Primary, &greet(), &nonce) });
        link.send(&Wire::Hello(hello));
    }

    #[test]
    fn silent_peers_keep_nobody_out_and_who_comes_too_late_is_told_that_it_is_busy() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let listener = Listener::open(listener, Policy::default(), move |link, reader| {
            let found = Found { arbiter: [0; 16], holder: Some("a".into()), is_spent: false };
            Ok(pairing::meet(link, reader, Own::default(), |_| Ok((found, Some(SECRET))))?)
        })
        .expect("a thread");
        let knock = || link::split(TcpStream::connect(address).expect("it listens")).expect("a link");
        let silent: Vec<_> = (0..5).map(|_| TcpStream::connect(address).expect("it listens")).collect();
        let (mut late, mut late_reader) = knock();
        // That it has connected does not say that its thread has begun.
        let late_nonce = challenge(&mut late, &mut late_reader);
        let (mut link, mut reader) = knock();
        let nonce = challenge(&mut link, &mut reader);
        introduce(&mut link, nonce);
        let accepted = listener.next(Duration::from_secs(10)).expect("let in beside the silent ones");
        assert_eq!(accepted.visit.hello.vm, "vm");
        listener.set_busy(true);
        let (_link, mut reader) = knock();
        let said = reader.receive_within(&patience()).expect("a word");
        assert!(matches!(&said, Wire::Refuse { reason } if reason.contains("busy")), "{said:?}");
        // It was there before, and has proven itself only now.
        introduce(&mut late, late_nonce);
        let said = late_reader.receive_within(&patience()).expect("a word");
        assert!(matches!(&said, Wire::Refuse { reason } if reason.contains("busy")), "{said:?}");
        drop(silent);
    }
}
