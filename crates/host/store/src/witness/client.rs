//! The client of a witness, the tie-breaker service that elects primaries and stores key-value entries.
//!
//! Invariant: every request has a timeout, and a request without a response has an *unknown* outcome. All requests are
//! idempotent: a replica that repeats its winning claim (its request to become primary) wins again, and an update
//! carries a writer ID. An idle connection may have been closed, so a request that fails on it is retried once on a new
//! connection.

use super::message::{MAX_RESPONSE_BYTES, PREAMBLE, Request, Response, WireChange, receive, send};
use super::server::{MAX_WAIT, ReadWrite};
use crate::random::random_bytes;
use pollux_arbiter::kv::{
    ABSENT_KEY, Entry, EntryError, KvStore, Revision, StoreHealth, StoreRevision, WriteOutcome, validate_entry,
    validate_key,
};
use pollux_arbiter::relocation::{Change, Item, Movable};
use pollux_arbiter::{
    Arbiter, ArbiterId, Claim, ClaimError, Decision, Marker, decode, decode_marker, encode, encode_marker,
};
use pollux_types::{Generation, Hint};
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Timeout for connecting to each resolved address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for a slow sync on the witness's disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// More than a jumbo frame, and less than TCP's initial window (RFC 6928), so that it needs one round trip.
const ECHO_BYTES: usize = 10_000;
/// Several default failure timeouts.
const ECHO_TIMEOUT: Duration = Duration::from_secs(3);

/// Sets up the client side of a witness connection, in plain text or with mutual authentication.
pub trait Connector: Send + Sync + fmt::Debug {
    /// Performs the transport handshake and returns the stream for requests.
    ///
    /// Fails if the connection fails, or if either side does not accept the other.
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>>;
}

/// A connector without encryption or authentication.
#[derive(Clone, Copy, Debug)]
pub struct PlainConnector;

impl Connector for PlainConnector {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        Ok(Box::new(stream))
    }
}

struct Connection {
    stream: Box<dyn ReadWrite>,
    /// The underlying socket, for setting timeouts.
    socket: TcpStream,
}

/// A store on a remote witness. It implements primary election (`Arbiter`) and `KvStore`.
pub struct WitnessClient {
    address: String,
    connector: Arc<dyn Connector>,
    id: ArbiterId,
    /// The cached connection. The mutex only makes the client `Sync`.
    connection: Mutex<Option<Connection>>,
}

impl Clone for WitnessClient {
    /// Returns a client for the same witness that opens its own connection.
    fn clone(&self) -> Self {
        Self {
            address: self.address.clone(),
            connector: Arc::clone(&self.connector),
            id: self.id,
            connection: Mutex::default(),
        }
    }
}

impl fmt::Debug for WitnessClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WitnessClient").field("address", &self.address).field("id", &self.id).finish()
    }
}

/// An error of the witness back end.
#[derive(Debug, thiserror::Error)]
pub enum WitnessError {
    /// The connection failed, or the response timed out.
    #[error("cannot reach the witness {address}: {source}")]
    Unreachable { address: String, source: io::Error },
    /// The store's ID has changed since it was opened.
    #[error("the store of witness {address} was replaced: its ID is {found}, expected {expected}")]
    IdMismatch {
        address: String,
        /// The ID that the witness reports.
        found: ArbiterId,
        /// The ID when the store was opened.
        expected: ArbiterId,
    },
    /// The store has moved away, or is still moving here.
    #[error("the store of witness {address} {}", marker.state)]
    Inactive { address: String, marker: Marker },
    /// The witness reported an error. The outcome is unknown.
    #[error("witness {address} reported an error: {reason}")]
    Server {
        address: String,
        /// The witness's error message.
        reason: String,
    },
    /// The response contains an invalid claim.
    #[error("witness {address} returned an invalid claim: {source}")]
    InvalidClaim { address: String, source: ClaimError },
    /// The key or value to write is invalid.
    #[error(transparent)]
    Entry(#[from] EntryError),
}

impl Hint for WitnessError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unreachable { source, .. } => {
                let refusal = source.get_ref().and_then(|cause| cause.downcast_ref::<pollux_trust::ConnectError>());
                let hint = refusal.and_then(Hint::hint);
                Some(hint.unwrap_or_else(|| format!("check that the witness runs there; {}", crate::LOST_STORE_HINT)))
            }
            Self::IdMismatch { .. } => Some(crate::LOST_STORE_HINT.into()),
            _ => None,
        }
    }
}

impl WitnessClient {
    /// Connects to the witness at `address`; see [`pollux_api::shared_port::connect`].
    ///
    /// Fails with `Unreachable` if the connection or the handshake fails, or if the server is not a witness of a
    /// compatible version.
    pub fn open(address: &str, connector: Arc<dyn Connector>) -> Result<Self, WitnessError> {
        let mut witness =
            Self { address: address.into(), connector, id: ArbiterId::default(), connection: Mutex::default() };
        let (connection, id) = witness.connect().map_err(|source| witness.unreachable_error(source))?;
        witness.connection = Mutex::new(Some(connection));
        witness.id = id;
        Ok(witness)
    }

    /// Returns a client that expects the same store ID at another address.
    #[cfg(test)]
    pub(super) fn with_address(self, address: &str) -> Self {
        Self { address: address.into(), connection: Mutex::default(), ..self }
    }

    fn unreachable_error(&self, source: io::Error) -> WitnessError {
        WitnessError::Unreachable { address: self.address.clone(), source }
    }

    fn connect(&self) -> io::Result<(Connection, ArbiterId)> {
        self.exchange_preamble(pollux_api::shared_port::connect(&self.address, CONNECT_TIMEOUT)?)
    }

    fn exchange_preamble(&self, socket: TcpStream) -> io::Result<(Connection, ArbiterId)> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut stream = self.connector.handshake(socket.try_clone()?)?;
        stream.write_all(&PREAMBLE)?;
        stream.flush()?;
        let mut preamble = [0; PREAMBLE.len()];
        let mut id = ArbiterId::default();
        stream.read_exact(&mut preamble)?;
        if preamble != PREAMBLE {
            let is_witness = preamble[..PREAMBLE.len() - 1] == PREAMBLE[..PREAMBLE.len() - 1];
            let reason = if is_witness {
                "the witness runs an incompatible version of Pollux"
            } else {
                "the server is not a witness"
            };
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        stream.read_exact(&mut id.0)?;
        Ok((Connection { stream, socket }, id))
    }

    fn call(&mut self, request: &Request) -> Result<Response, WitnessError> {
        self.call_with_timeout(request, RESPONSE_TIMEOUT)
    }

    fn call_with_timeout(&mut self, request: &Request, timeout: Duration) -> Result<Response, WitnessError> {
        if let Some(mut connection) = self.connection.get_mut().unwrap_or_else(PoisonError::into_inner).take()
            && let Ok(response) = round_trip(&mut connection, request, timeout)
        {
            return self.finish_call(connection, response);
        }
        let (mut connection, found) = self.connect().map_err(|source| self.unreachable_error(source))?;
        if found != self.id {
            let address = self.address.clone();
            let expected = self.id;
            return Err(WitnessError::IdMismatch { address, found, expected });
        }
        let response =
            round_trip(&mut connection, request, timeout).map_err(|source| self.unreachable_error(source))?;
        self.finish_call(connection, response)
    }

    fn finish_call(&mut self, connection: Connection, response: Response) -> Result<Response, WitnessError> {
        self.connection = Mutex::new(Some(connection));
        match response {
            Response::Error(reason) => Err(WitnessError::Server { address: self.address.clone(), reason }),
            Response::Inactive(marker) => {
                Err(WitnessError::Inactive { address: self.address.clone(), marker: self.parse_marker(&marker)? })
            }
            response => Ok(response),
        }
    }

    fn unexpected_response(&self) -> WitnessError {
        self.unreachable_error(io::Error::new(ErrorKind::InvalidData, "unexpected response type"))
    }

    fn parse_claim(&self, response: Response) -> Result<Option<Claim>, WitnessError> {
        let Response::Claim(bytes) = response else { return Err(self.unexpected_response()) };
        let claim = bytes.map(|bytes| decode(&bytes)).transpose();
        claim.map_err(|source| self.invalid_claim_error(source))
    }

    fn parse_marker(&self, bytes: &[u8]) -> Result<Marker, WitnessError> {
        decode_marker(bytes).map_err(|source| self.invalid_claim_error(source))
    }

    fn invalid_claim_error(&self, source: ClaimError) -> WitnessError {
        WitnessError::InvalidClaim { address: self.address.clone(), source }
    }

    /// Returns how long the witness has served its current files.
    pub(crate) fn uptime(&mut self) -> Result<Duration, WitnessError> {
        match self.call(&Request::Uptime)? {
            Response::Uptime { ms } => Ok(Duration::from_millis(ms)),
            _ => Err(self.unexpected_response()),
        }
    }

    /// Deletes the claims of `vm` on the generations before `end`, oldest first, and returns their number.
    pub(crate) fn remove_claims(&mut self, vm: &str, end: Generation) -> Result<usize, WitnessError> {
        match self.call(&Request::Forget { vm: vm.into(), end: end.0 })? {
            Response::Forgotten(claims) => Ok(claims as usize),
            _ => Err(self.unexpected_response()),
        }
    }
}

fn round_trip(connection: &mut Connection, request: &Request, timeout: Duration) -> io::Result<Response> {
    connection.socket.set_read_timeout(Some(timeout))?;
    send(&mut connection.stream, request)?;
    receive(&mut connection.stream, MAX_RESPONSE_BYTES)
}

impl Arbiter for WitnessClient {
    type Error = WitnessError;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, WitnessError> {
        // A host that can send but not receive must not win. It would never learn of that, and the other replica would
        // halt. So the claim follows a request whose response has arrived.
        // A host whose link loses full frames could not serve either, so it claims only after a sound one has had its turn.
        if self.call_with_timeout(&Request::Echo(vec![0; ECHO_BYTES]), ECHO_TIMEOUT).is_err() {
            self.get_claim(&requested.vm, requested.generation)?;
        }
        match self.call(&Request::Claim(encode(requested)))? {
            Response::Won => Ok(Decision::Won),
            Response::Lost { holder } => Ok(Decision::Lost { holder }),
            Response::Elsewhere => Ok(Decision::WrongStore),
            _ => Err(self.unexpected_response()),
        }
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, WitnessError> {
        let response = self.call(&Request::Newest { vm: vm.into() })?;
        self.parse_claim(response)
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, WitnessError> {
        let response = self.call(&Request::GetClaim { vm: vm.into(), generation: generation.0 })?;
        self.parse_claim(response)
    }

    fn probe(&mut self, vm: &str) -> Result<(), WitnessError> {
        // An open connection would hide a key that the witness no longer accepts.
        self.connection = Mutex::default();
        match self.call(&Request::Probe { vm: vm.into() })? {
            Response::Done => Ok(()),
            _ => Err(self.unexpected_response()),
        }
    }
}

impl Movable for WitnessClient {
    type Error = WitnessError;

    fn marker(&mut self) -> Result<Option<Marker>, WitnessError> {
        let Response::Marker(marker) = self.call(&Request::Marker)? else { return Err(self.unexpected_response()) };
        marker.map(|bytes| self.parse_marker(&bytes)).transpose()
    }

    fn write(&mut self, expected: Option<&Marker>, change: Change<'_>, new: &Marker) -> Result<bool, WitnessError> {
        let change = match change {
            Change::None => WireChange::None,
            Change::Clear => WireChange::Clear,
            Change::Add(items) => WireChange::Add(items.iter().map(Into::into).collect()),
        };
        match self.call(&Request::Write { expected: expected.map(encode_marker), change, new: encode_marker(new) })? {
            Response::Done => {
                self.id = new.id;
                Ok(true)
            }
            Response::Refused => Ok(false),
            _ => Err(self.unexpected_response()),
        }
    }

    fn export(&mut self) -> Result<Vec<Item>, WitnessError> {
        let Response::Items(items) = self.call(&Request::Export)? else { return Err(self.unexpected_response()) };
        items.into_iter().map(|item| item.try_into().map_err(|source| self.invalid_claim_error(source))).collect()
    }
}

impl KvStore for WitnessClient {
    type Error = WitnessError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, WitnessError> {
        validate_key(key)?;
        match self.call(&Request::Get { key: key.into() })? {
            Response::Entry(entry) => Ok(entry.map(Into::into)),
            _ => Err(self.unexpected_response()),
        }
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), WitnessError> {
        match self.call(&Request::List { prefix: prefix.into() })? {
            Response::Entries { entries, revision } => {
                Ok((entries.into_iter().map(Into::into).collect(), StoreRevision(revision)))
            }
            _ => Err(self.unexpected_response()),
        }
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, WitnessError> {
        validate_entry(key, new_value.unwrap_or_default())?;
        let writer = random_bytes().map_err(|source| self.unreachable_error(source))?;
        let expected = expected.cloned().map(Into::into);
        let request = Request::Change { writer, key: key.into(), before: expected, after: new_value.map(Into::into) };
        match self.call(&request)? {
            Response::Changed { revision } => Ok(WriteOutcome::Committed(Revision(revision))),
            Response::Refused => Ok(WriteOutcome::Conflict),
            _ => Err(self.unexpected_response()),
        }
    }

    fn wait(
        &mut self,
        prefix: &str,
        StoreRevision(last_revision): StoreRevision,
        timeout: Duration,
    ) -> Result<StoreRevision, WitnessError> {
        let timeout = timeout.min(MAX_WAIT);
        let timeout_ms = timeout.as_millis() as u32;
        let request = Request::Wait { prefix: prefix.into(), seen: last_revision, timeout_ms };
        match self.call_with_timeout(&request, timeout + RESPONSE_TIMEOUT)? {
            Response::Changed { revision } => Ok(StoreRevision(revision)),
            _ => Err(self.unexpected_response()),
        }
    }

    fn health(&mut self) -> StoreHealth {
        let fault = self.get(ABSENT_KEY).err().map(|error| error.to_line());
        StoreHealth { members: vec![(self.address.clone(), fault.is_none())], fault, usage: None }
    }
}
