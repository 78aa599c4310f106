//! The witness server: a tie-breaker service that exposes a local [`DirectoryStore`] over the network.
//!
//! Invariant: every response reflects what is on disk. The rules of the directory back end apply: files are complete
//! and synced before they get their name, and a claim (a request to become primary) requires the store ID file and the
//! preceding claim. The witness can therefore be killed at any time, run out of disk space, and restart.
//!
//! Each connection has a thread and timeouts; at most [`MAX_CONNECTIONS`] are authenticated. An [`Acceptor`]
//! authenticates clients, and [`super::message`] defines the protocol.

use super::message::{MAX_REQUEST_BYTES, PREAMBLE, Request, Response, WireChange, receive, send};
use crate::directory::{DirectoryError, DirectoryStore};
use pollux_arbiter::kv::{KvStore, StoreRevision, WriteOutcome, validate_key};
use pollux_arbiter::relocation::{Change, Item, Movable};
use pollux_arbiter::{Arbiter, Decision, decode, decode_marker, encode, encode_marker, validate_name};
use pollux_trust::{ConnectionLimit, ConnectionPermit, HandshakeLimit, PendingPeer, Trust};
use pollux_types::{Generation, Hint};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Far more than the hosts of a cluster need, and few enough for one process.
pub const MAX_CONNECTIONS: usize = 1024;
/// Connections from the addresses of members that have not authenticated. In a failover, all replicas of a host connect
/// at once.
const MAX_HANDSHAKES: usize = 1024;
/// An idle connection is closed after this time. The client reconnects for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may take to read a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an authenticated connection is served before the client must reconnect.
const SESSION_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum timeout of a `Wait` request.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(30);

/// How often expired files are removed from the store.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// A bidirectional byte stream.
pub trait ReadWrite: Read + Write + Send {}

impl<T: Read + Write + Send> ReadWrite for T {}

/// Sets up the server side of a witness connection, in plain text or with mutual authentication.
pub trait Acceptor: Send + Sync {
    /// Authenticates the client and returns the stream for requests.
    ///
    /// Fails if the connection fails, if the client is not admitted, or if it has only redeemed a token.
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>>;

    /// Returns how long an authentication is valid. The client must then reconnect, which fails if its key
    /// has been revoked.
    fn session_lifetime(&self) -> Duration {
        SESSION_LIFETIME
    }

    /// Returns the trust directory whose peers' addresses have places of their own before they authenticate.
    fn known_peers(&self) -> Option<Trust> {
        None
    }
}

/// Accepts every client, without encryption.
#[derive(Clone, Copy, Debug)]
pub struct PlainAcceptor;

impl Acceptor for PlainAcceptor {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        Ok(Box::new(stream))
    }
}

/// Serves `store` to the clients that `accept` returns and `acceptor` admits, until the process exits.
///
/// Fails only at the start, if a thread cannot be started.
pub fn serve(
    accept: impl Fn() -> io::Result<(TcpStream, SocketAddr)>,
    store: &DirectoryStore,
    acceptor: Arc<dyn Acceptor>,
) -> io::Result<()> {
    let started_at = Instant::now();
    let sweeper_store = store.clone();
    std::thread::Builder::new().name("sweeper".into()).spawn(move || {
        loop {
            match sweeper_store.sweep() {
                Ok(_) | Err(DirectoryError::NotInitialized { .. } | DirectoryError::Inactive { .. }) => {}
                Err(error) => tracing::warn!(error = %error.to_line(), "cannot sweep the store"),
            }
            std::thread::sleep(SWEEP_INTERVAL);
        }
    })?;
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    let mut store = store.clone();
    let handshakes = HandshakeLimit::new(MAX_HANDSHAKES, acceptor.known_peers())?;
    handshakes.serve("witness", accept, move |stream, peer: &PendingPeer| {
        if let Err(error) = serve_connection(stream, || admit(peer, &limit), &*acceptor, &mut store, started_at) {
            tracing::debug!(peer = %peer.address(), %error, "connection closed");
        }
    })
}

/// Moves a connection to the limit of the authenticated ones.
fn admit(peer: &PendingPeer, limit: &ConnectionLimit) -> io::Result<ConnectionPermit> {
    peer.mark_authenticated()?;
    let permit = limit.try_acquire();
    if permit.is_none() && pollux_trust::may_log_rejection() {
        tracing::warn!(peer = %peer.address(), "connection refused: limit of {MAX_CONNECTIONS} connections reached");
    }
    permit.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
}

fn serve_connection(
    stream: TcpStream,
    admit: impl FnOnce() -> io::Result<ConnectionPermit>,
    acceptor: &dyn Acceptor,
    store: &mut DirectoryStore,
    started_at: Instant,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let mut stream = acceptor.handshake(stream)?;
    let accepted_at = Instant::now();
    let mut preamble = [0; PREAMBLE.len()];
    stream.read_exact(&mut preamble)?;
    let _permit = admit()?;
    stream.write_all(&[&PREAMBLE[..], &store.id().0].concat())?;
    stream.flush()?;
    if preamble != PREAMBLE {
        // The preamble was sent first, so that the client can report the mismatch.
        return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid protocol preamble"));
    }
    loop {
        let request = receive(&mut stream, MAX_REQUEST_BYTES)?;
        // Close without a response. The client retries on a new connection.
        if accepted_at.elapsed() >= acceptor.session_lifetime() {
            return Ok(());
        }
        let response = response(store, request, started_at).unwrap_or_else(error_response);
        send(&mut stream, &response)?;
    }
}

fn error_response(error: DirectoryError) -> Response {
    if let DirectoryError::Inactive { marker, .. } = error {
        return Response::Inactive(encode_marker(&marker));
    }
    tracing::warn!(error = %error.to_line(), "request failed");
    Response::Error(error.to_line())
}

/// Handles one encoded request, which may be arbitrary bytes. For fuzzing.
///
/// Fails if `bytes` are not a complete, valid request. An error of the store is a response.
#[doc(hidden)]
pub fn handle_request_bytes(store: &mut DirectoryStore, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let request: Request = receive(&mut &bytes[..], MAX_REQUEST_BYTES)?;
    // A wait would only slow the fuzzer down.
    if let Request::Wait { .. } = request {
        return Ok(Vec::new());
    }
    let response = response(store, request, Instant::now()).unwrap_or_else(error_response);
    let mut bytes = Vec::new();
    send(&mut bytes, &response)?;
    Ok(bytes)
}

fn response(store: &mut DirectoryStore, request: Request, started_at: Instant) -> Result<Response, DirectoryError> {
    let claim_response = |found: Option<_>| Response::Claim(found.map(|claim_response| encode(&claim_response)));
    Ok(match request {
        Request::Claim(bytes) => {
            let requested = decode(&bytes).map_err(DirectoryError::InvalidClaim)?;
            match store.record_claim(&requested)? {
                Decision::Won => Response::Won,
                Decision::Lost { holder } => Response::Lost { holder },
                Decision::WrongStore => Response::Elsewhere,
            }
        }
        Request::Newest { vm } => claim_response(store.latest_claim(validated_name(&vm)?)?),
        Request::GetClaim { vm, generation } => {
            claim_response(store.get_claim(validated_name(&vm)?, Generation(generation))?)
        }
        Request::Forget { vm, end } => {
            Response::Forgotten(store.remove_claims(validated_name(&vm)?, Generation(end))? as u64)
        }
        Request::Get { key } => {
            validate_key(&key)?;
            Response::Entry(store.get(&key)?.map(Into::into))
        }
        Request::List { prefix } => {
            let (entries, StoreRevision(revision)) = store.list(&prefix)?;
            Response::Entries { entries: entries.into_iter().map(Into::into).collect(), revision }
        }
        Request::Change { writer, key, before, after } => {
            let before = before.map(Into::into);
            match store.compare_and_swap_as(writer, &key, before.as_ref(), after.as_deref())? {
                WriteOutcome::Committed(revision) => Response::Changed { revision: revision.0 },
                WriteOutcome::Conflict => Response::Refused,
            }
        }
        Request::Wait { prefix, seen: last_revision, timeout_ms } => {
            let timeout = Duration::from_millis(timeout_ms.into()).min(MAX_WAIT);
            Response::Changed { revision: store.wait(&prefix, StoreRevision(last_revision), timeout)?.0 }
        }
        Request::Probe { vm } => {
            store.probe(validated_name(&vm)?)?;
            Response::Done
        }
        Request::Echo(bytes) => Response::Echo(bytes),
        Request::Uptime => Response::Uptime { ms: store.uptime()?.min(started_at.elapsed()).as_millis() as u64 },
        Request::Marker => Response::Marker(store.marker()?.as_ref().map(encode_marker)),
        Request::Write { expected, change, new } => {
            let expected = expected.as_deref().map(decode_marker).transpose().map_err(DirectoryError::InvalidClaim)?;
            let new = decode_marker(&new).map_err(DirectoryError::InvalidClaim)?;
            let items: Vec<Item>;
            let change = match change {
                WireChange::None => Change::None,
                WireChange::Clear => Change::Clear,
                WireChange::Add(added) => {
                    let decoded = added.into_iter().map(Item::try_from).collect::<Result<_, _>>();
                    items = decoded.map_err(DirectoryError::InvalidClaim)?;
                    Change::Add(&items)
                }
            };
            if store.write(expected.as_ref(), change, &new)? { Response::Done } else { Response::Refused }
        }
        Request::Export => Response::Items(store.export()?.iter().map(Into::into).collect()),
    })
}

/// Validates a workload name before it becomes part of a file name.
fn validated_name(vm: &str) -> Result<&str, DirectoryError> {
    validate_name(vm).map_err(pollux_arbiter::kv::EntryError::from)?;
    Ok(vm)
}
