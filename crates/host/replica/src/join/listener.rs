//! A replica's listener for other replicas. It handles several connections concurrently, so an idle or slow peer blocks no
//! other.
//!
//! Invariants: a remote peer must authenticate as a known host (`pollux_trust`). Until a peer has proven that it uses
//! the same store, it is limited to a few seconds and to one of a bounded number of threads. A peer that arrives while
//! the replica is busy gets a busy response, unless it opens a [spare link](crate::host_io::spare_links).

use crate::errors::error_line;
use crate::host_io::spare_links::SpareLinks;
use crate::host_settings::HostSettings;
use crate::join::pairing;
use crate::join::pairing::PairingSession;
use anyhow::{Context, Result};
use pollux_api::describe;
use pollux_api::shared_port::{self, SharedListener};
use pollux_codec::message::WireMessage;
use pollux_io::link;
use pollux_io::link::{Deadline, LinkReader, LinkSender};
use pollux_protocol::pairing::AUTH_TIMEOUT;
use pollux_trust::{ConnectionLimit, HandshakeLimit, PendingPeer, Policy, Service};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Connections from the addresses of members that have not authenticated as a host, or are being rejected.
const MAX_HANDSHAKES: usize = 64;
/// Hosts that have not yet proven that they use the same store. Further ones get a busy response.
const MAX_PAIRINGS: usize = 24;

/// An authenticated peer that has sent its `Hello`.
#[derive(Debug)]
pub(crate) struct AuthenticatedPeer {
    pub address: SocketAddr,
    /// The handshake result and the connection.
    pub session: PairingSession,
}

/// Where the connections of peers arrive.
#[derive(Debug)]
pub(crate) enum ListenSocket {
    Own(TcpListener),
    /// The port of the host's daemon.
    Shared(SharedListener),
}

impl ListenSocket {
    /// Returns the socket for `listen`, and the address at which other replicas reach it.
    pub(crate) fn bind(listen: &str, host: &HostSettings) -> Result<(Self, String)> {
        let context = || format!("cannot listen on {listen}");
        let Some(name) = shared_port::name_in(listen) else {
            let socket = TcpListener::bind(listen).with_context(context)?;
            let address = socket.local_addr()?.to_string();
            return Ok((Self::Own(socket), address));
        };
        let host_dir = host.host_dir.as_ref().context("no daemon has started this replica").with_context(context)?;
        Ok((Self::Shared(SharedListener::bind(host_dir, name).with_context(context)?), listen.into()))
    }

    fn accept(&self) -> std::io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Own(listener) => listener.accept(),
            Self::Shared(listener) => listener.accept(),
        }
    }
}

/// A listening socket and its threads.
#[derive(Debug)]
pub(crate) struct Listener {
    is_busy: Arc<Mutex<bool>>,
    peers: Receiver<AuthenticatedPeer>,
}

impl Listener {
    /// Starts accepting the peers that `policy` admits. `authenticate` runs the pairing handshake up to the
    /// peer's `Hello`.
    pub(crate) fn open<M>(
        listener: ListenSocket,
        policy: Policy,
        spare_links: SpareLinks,
        authenticate: M,
    ) -> Result<Self>
    where
        M: Fn(LinkSender, LinkReader) -> Result<PairingSession> + Send + Sync + 'static,
    {
        let (sender, peers) = channel();
        let is_busy = Arc::<Mutex<bool>>::default();
        let handshakes = HandshakeLimit::with_timeout(MAX_HANDSHAKES, Some(policy.trust().clone()), AUTH_TIMEOUT)?;
        let pairings = ConnectionLimit::new(MAX_PAIRINGS);
        let acceptor =
            Arc::new(Acceptor { is_busy: is_busy.clone(), policy, spare_links, pairings, authenticate, sender });
        let handle = move |stream, peer: &PendingPeer| acceptor.handle(stream, peer);
        let accept = move || handshakes.serve("peer-handshake", || listener.accept(), handle);
        std::thread::Builder::new().name("listener".into()).spawn(accept)?;
        Ok(Self { is_busy, peers })
    }

    /// Starts accepting only spare links, for a replica that has its machine from the start.
    pub(crate) fn open_busy(listener: ListenSocket, policy: Policy, spare_links: SpareLinks) -> Result<()> {
        Self::open(listener, policy, spare_links, |_, _| anyhow::bail!("this replica is no new backup"))?
            .set_busy(true);
        Ok(())
    }

    /// Waits up to `timeout` for the next authenticated peer.
    pub(crate) fn next_peer(&self, timeout: Duration) -> Option<AuthenticatedPeer> {
        self.peers.recv_timeout(timeout).ok()
    }

    /// Sets whether new peers are rejected as busy. Setting it also rejects the peers that are already
    /// queued.
    pub(crate) fn set_busy(&self, is_busy: bool) {
        // Handlers queue their peer while holding this lock, so every peer that saw `false` is in the channel
        // by now.
        *lock(&self.is_busy) = is_busy;
        while is_busy && let Ok(accepted) = self.peers.try_recv() {
            accepted.session.reject_busy();
        }
    }
}

fn lock(is_busy: &Mutex<bool>) -> MutexGuard<'_, bool> {
    is_busy.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Acceptor<M> {
    is_busy: Arc<Mutex<bool>>,
    policy: Policy,
    spare_links: SpareLinks,
    pairings: ConnectionLimit,
    authenticate: M,
    sender: Sender<AuthenticatedPeer>,
}

impl<M> Acceptor<M>
where
    M: Fn(LinkSender, LinkReader) -> Result<PairingSession>,
{
    fn handle(&self, stream: TcpStream, pending: &PendingPeer) {
        let peer = pending.address();
        let channel = match self.policy.accept(stream, Service::Replication, AUTH_TIMEOUT) {
            Ok(Some(channel)) => channel,
            Err(error) if pending.may_log() => return tracing::warn!(%peer, "peer rejected: {}", error_line(&error)),
            Ok(None) | Err(_) => return,
        };
        let (link, mut reader) = match link::split(channel) {
            Ok(halves) => halves,
            Err(error) if pending.may_log() => return tracing::warn!(%peer, %error, "cannot set up the link to a peer"),
            Err(_) => return,
        };
        let Some(_permit) = self.pairings.try_acquire() else {
            tracing::debug!(%peer, "peer rejected: too many peers are pairing");
            return pairing::reject_busy(link, reader);
        };
        if pending.mark_authenticated().is_err() {
            return;
        }
        if *lock(&self.is_busy) {
            if let Ok(WireMessage::Attach { link: token }) = reader.receive_within(&Deadline::new(AUTH_TIMEOUT, None)) {
                return self.spare_links.accept(token, peer.to_string(), link, reader);
            }
            tracing::debug!(%peer, "peer rejected: busy");
            return pairing::reject_busy(link, reader);
        }
        match (self.authenticate)(link, reader) {
            Ok(session) => {
                let is_busy = lock(&self.is_busy);
                if *is_busy {
                    drop(is_busy);
                    tracing::debug!(%peer, "peer rejected: another peer authenticated first");
                    return session.reject_busy();
                }
                // The receiver is gone if the replica no longer waits for a peer.
                let _ = self.sender.send(AuthenticatedPeer { address: peer, session });
            }
            Err(error) => tracing::warn!(%peer, "pairing failed: {}", describe(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::auth::{Side, prove};
    use crate::join::pairing::{BackupRequirements, ClaimLookup};
    use pollux_arbiter::Secret;
    use pollux_codec::message::{Greet, Hello};

    const SECRET: Secret = Secret([9; 32]);

    fn greet() -> Greet {
        let vm = "vm".into();
        let holder = "a".into();
        let generation = pollux_types::Generation(1);
        Greet { vm, generation, arbiter: [0; 16], holder, nonce: [0; 32] }
    }

    fn deadline() -> Deadline {
        Deadline::new(Duration::from_secs(10), None)
    }

    /// Sends the first handshake message and returns the nonce of the challenge.
    fn request_challenge(link: &mut LinkSender, reader: &mut LinkReader) -> [u8; 32] {
        link.send(&WireMessage::Greet(greet()));
        let response = reader.receive_within(&deadline()).expect("receive the message");
        let WireMessage::Challenge { nonce, .. } = response else { panic!("{}", response.name()) };
        nonce
    }

    /// Sends a valid proof and a `Hello`.
    fn send_proof_and_hello(link: &mut LinkSender, nonce: [u8; 32]) {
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
        link.send(&WireMessage::Proof { proof: prove(&SECRET, Side::Primary, &greet(), &nonce) });
        link.send(&WireMessage::Hello(hello));
    }

    #[test]
    fn idle_peers_do_not_block_and_late_peers_get_busy() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let address = listener.local_addr().expect("get the local address");
        let spare_links = SpareLinks::default();
        let listener =
            Listener::open(ListenSocket::Own(listener), Policy::default(), spare_links.clone(), move |link, reader| {
                let found = ClaimLookup { arbiter: [0; 16], holder: Some("a".into()), is_superseded: false };
                Ok(pairing::authenticate(link, reader, BackupRequirements::default(), |_| Ok((found, Some(SECRET))))?)
            })
            .expect("start the listener");
        let connect =
            || link::split(TcpStream::connect(address).expect("connect to the listener")).expect("split the link");
        let idle_connections: Vec<_> =
            (0..100).map(|_| TcpStream::connect(address).expect("connect to the listener")).collect();
        let (mut late, mut late_reader) = connect();
        // A completed connect does not mean that the handler thread has started, so wait for its challenge.
        let late_nonce = request_challenge(&mut late, &mut late_reader);
        let (mut link, mut reader) = connect();
        let nonce = request_challenge(&mut link, &mut reader);
        send_proof_and_hello(&mut link, nonce);
        let accepted = listener.next_peer(Duration::from_secs(10)).expect("accept the authenticated peer");
        assert_eq!(accepted.session.hello.vm, "vm");
        listener.set_busy(true);
        let own_links = SpareLinks::default();
        let token = own_links.open(&address.to_string(), &Policy::default()).expect("open a spare link");
        assert!(own_links.take(token).is_some() && spare_links.take(token).is_some(), "both ends keep the link");
        let (mut link, mut reader) = connect();
        link.send(&WireMessage::Greet(greet()));
        let response = reader.receive_within(&deadline()).expect("receive the message");
        assert!(matches!(&response, WireMessage::Refuse { reason } if reason.contains("busy")), "{response:?}");
        // This peer connected before the listener became busy, but authenticates only now.
        send_proof_and_hello(&mut late, late_nonce);
        let response = late_reader.receive_within(&deadline()).expect("receive the message");
        assert!(matches!(&response, WireMessage::Refuse { reason } if reason.contains("busy")), "{response:?}");
        drop(idle_connections);
    }
}
