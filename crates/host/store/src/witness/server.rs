//! The witness server: a tie-breaker service that exposes a local [`DirectoryStore`] over the network.
//!
//! Invariant: every response reflects what is on disk. The rules of the directory back end apply: files are complete
//! and synced before they get their name, and a claim (a request to become primary) requires the store ID file and the
//! preceding claim. The witness can therefore be killed at any time, run out of disk space, and restart.
//!
//! Each connection has a thread and timeouts; there are at most [`MAX_CONNECTIONS`]. An [`Acceptor`] authenticates
//! clients, and [`super::message`] defines the protocol.

use super::grace::GracePeriod;
use super::message::{MAX_REQUEST_BYTES, PREAMBLE, Request, Response, receive, send};
use crate::directory::{DirectoryError, DirectoryStore};
use pollux_arbiter::kv::{KvStore, StoreRevision, WriteOutcome, validate_key};
use pollux_arbiter::{Arbiter, ArbiterId, Decision, decode, encode, validate_name};
use pollux_trust::ConnectionLimit;
use pollux_types::{Generation, Hint};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Far more than the hosts of a cluster need, and few enough for one process.
pub const MAX_CONNECTIONS: usize = 1024;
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
}

/// Accepts every client, without encryption.
#[derive(Clone, Copy, Debug)]
pub struct PlainAcceptor;

impl Acceptor for PlainAcceptor {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        Ok(Box::new(stream))
    }
}

/// Serves `store` to the clients that `acceptor` admits, until the process exits.
///
/// Fails only at the start, if the store's ID file cannot be examined or the sweeper thread cannot be started.
pub fn serve(listener: &TcpListener, store: &DirectoryStore, acceptor: Arc<dyn Acceptor>) -> io::Result<()> {
    let grace = GracePeriod::start(store, Instant::now())?;
    let sweeper_store = store.clone();
    std::thread::Builder::new().name("sweeper".into()).spawn(move || {
        grace.finish(&sweeper_store, Instant::now());
        loop {
            if let Err(error) = sweeper_store.sweep() {
                tracing::warn!(error = %error.to_line(), "cannot sweep the store");
            }
            std::thread::sleep(SWEEP_INTERVAL);
        }
    })?;
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    loop {
        let (stream, peer) = match listener.accept() {
            Ok(accepted) => accepted,
            Err(error) => {
                // Aborted connections and descriptor exhaustion are both transient.
                tracing::warn!(%error, "cannot accept a connection");
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        let Some(permit) = limit.try_acquire() else {
            tracing::warn!(%peer, "connection refused: limit of {MAX_CONNECTIONS} connections reached");
            continue;
        };
        let acceptor = Arc::clone(&acceptor);
        let mut store = store.clone();
        let spawned = std::thread::Builder::new().name("witness".into()).spawn(move || {
            let _permit = permit;
            if let Err(error) = serve_connection(stream, &*acceptor, &mut store, grace) {
                tracing::debug!(%peer, %error, "connection closed");
            }
        });
        // Only this connection is dropped, and its client retries.
        if let Err(error) = spawned {
            tracing::warn!(%peer, %error, "connection refused: cannot spawn a thread");
        }
    }
}

fn serve_connection(
    stream: TcpStream,
    acceptor: &dyn Acceptor,
    store: &mut DirectoryStore,
    grace: GracePeriod,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let mut stream = acceptor.handshake(stream)?;
    let accepted_at = Instant::now();
    let mut preamble = [0; PREAMBLE.len()];
    stream.read_exact(&mut preamble)?;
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
        let response = response(store, request, grace).unwrap_or_else(|error| {
            tracing::warn!(error = %error.to_line(), "request failed");
            Response::Error(error.to_line())
        });
        send(&mut stream, &response)?;
    }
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
    let response =
        response(store, request, GracePeriod::default()).unwrap_or_else(|error| Response::Error(error.to_line()));
    let mut bytes = Vec::new();
    send(&mut bytes, &response)?;
    Ok(bytes)
}

fn response(store: &mut DirectoryStore, request: Request, grace: GracePeriod) -> Result<Response, DirectoryError> {
    let claim_response = |found: Option<_>| Response::Claim(found.map(|claim_response| encode(&claim_response)));
    Ok(match request {
        Request::Claim(bytes) => {
            let requested = decode(&bytes).map_err(DirectoryError::InvalidClaim)?;
            if grace.defers(&requested, Instant::now()) {
                return Ok(Response::Error("its store was restored, and it decides no takeover yet".into()));
            }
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
        Request::AdoptId(id) => {
            store.adopt_id(ArbiterId(id))?;
            Response::Done
        }
    })
}

/// Validates a workload name before it becomes part of a file name.
fn validated_name(vm: &str) -> Result<&str, DirectoryError> {
    validate_name(vm).map_err(pollux_arbiter::kv::EntryError::from)?;
    Ok(vm)
}
