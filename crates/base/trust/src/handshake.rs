//! The application handshake after TLS: exchanges key rotations, authorises the peer and redeems join tokens.
//!
//! ```text
//!  client                                    server
//!    ── mutual TLS handshake ──
//!    ◄── ServerHello {key rotations, delegation}
//!  checks the server's key and role, or disconnects
//!    ── ClientHello {key rotations, delegation, token secret if joining} ──►
//!                                            checks the client's key and role, or its token
//!    ◄── Welcome, or the reason the token was rejected
//! ```
//!
//! Invariants: the client sends no message before it has verified the server. The server reveals only its public keys
//! to an unauthenticated client. Messages have a bounded length and share one deadline.
//!
//! Wire format: a little-endian `u16` length, then a postcard-encoded message. ALPN names the service and its version.

pub mod fuzz;
use crate::delegation::{Credentials, KeySource, Scope};
use crate::key::PublicKey;
use crate::known::{KnownPeersError, MAX_ADDRESSES, Peer, Role, check_address, check_name};
use crate::stream::Stream;
use crate::tls::{self, DeadlineSocket};
use crate::token::Token;
use crate::trust::{KeyRotation, Trust, TrustError};
use pollux_types::Hint;
use rustls::Connection;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

/// ALPN identifier that a joining client sends instead of a service.
const JOIN_ALPN: &[u8] = b"pollux-join/2";
const MAX_MESSAGE_BYTES: usize = 8192;
const INVALID_DELEGATION: &str = "the peer's delegation has an invalid signature";

/// The purpose of a connection, which determines the roles allowed at each end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Service {
    /// The replication log between a primary and its backup.
    Replication,
    /// The link between the gateways of two hosts.
    GatewayLink,
    /// Requests to a host's daemon.
    Daemon,
    /// Requests to a witness, the tie-breaker service that elects a workload's primary.
    Witness,
}

impl Service {
    fn alpn(self) -> &'static [u8] {
        match self {
            Self::Replication => b"pollux-link/2",
            Self::GatewayLink => b"pollux-gateway/2",
            Self::Daemon => b"pollux-orders/3",
            Self::Witness => b"pollux-claims/2",
        }
    }

    /// Returns the roles that may connect to this service.
    #[must_use]
    pub fn client_roles(self) -> &'static [Role] {
        match self {
            Self::Replication | Self::Daemon => &[Role::Host],
            Self::GatewayLink => &[Role::Host, Role::Gateway],
            Self::Witness => &[Role::Host, Role::Operator],
        }
    }

    /// Returns the roles that may provide this service.
    #[must_use]
    pub fn server_roles(self) -> &'static [Role] {
        match self {
            Self::Replication | Self::GatewayLink | Self::Daemon => &[Role::Host],
            // A host serves the built-in store.
            Self::Witness => &[Role::Witness, Role::Host],
        }
    }
}

impl std::fmt::Display for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Replication => "replication",
            Self::GatewayLink => "a gateway link",
            Self::Daemon => "the daemon API",
            Self::Witness => "witness claims",
        })
    }
}

/// The server's first message.
#[derive(Serialize, Deserialize)]
struct ServerHello {
    credentials: Credentials,
}

/// The client's reply to [`ServerHello`].
#[derive(Serialize, Deserialize)]
struct ClientHello {
    credentials: Credentials,
    join: Option<JoinRequest>,
}

/// The token secret and identity of a joining client.
#[derive(Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) secret: [u8; 32],
    pub(crate) name: String,
    pub(crate) addresses: Vec<String>,
    pub(crate) cluster: Option<String>,
}

/// The server's final handshake message.
#[derive(Serialize, Deserialize)]
enum HandshakeResponse {
    Welcome,
    Refused(TokenRejection),
}

/// The reason a server rejected a join token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum TokenRejection {
    /// The token has expired.
    #[error("token expired {} min ago by the issuer's clock", .ago_s / 60)]
    Expired {
        /// Seconds since expiry.
        ago_s: u64,
    },
    /// Another key has used the token.
    #[error("token was already used by another key")]
    Used,
    /// The server did not issue the token.
    #[error("unknown join token: it was never issued, or the issuing host's keys have been regenerated since")]
    Unknown,
    /// The hosts belong to different clusters.
    #[error("the issuer belongs to cluster {local}, but this host belongs to another cluster")]
    ClusterMismatch {
        /// The issuer's cluster.
        local: String,
    },
    /// Another key has the requested name.
    #[error("name {name} is already registered with another key")]
    NameTaken {
        /// The conflicting name.
        name: String,
    },
    /// Any other reason.
    #[error("{0}")]
    Other(String),
}

impl Hint for TokenRejection {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NameTaken { name, .. } => Some(format!(
                "if that is this host's old key, run `pollux cluster trust forget {name}` on the issuer; otherwise \
                 rename this host with `pollux cluster trust name NEW`; the token is still valid"
            )),
            _ => None,
        }
    }
}

/// An error from connecting to a peer.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The TCP connection failed.
    #[error("{0}")]
    Unreachable(io::Error),
    /// The handshake failed.
    #[error("cannot authenticate {address}: {reason}")]
    Handshake {
        /// The server's address.
        address: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// The server's key is unknown.
    #[error("this host does not know the key of {address} ({key})")]
    Unknown {
        /// The server's address.
        address: SocketAddr,
        /// The key that the server presented.
        key: PublicKey,
    },
    /// The address belongs to a known peer with a different key.
    #[error(
        "the key of {name} at {address} has changed (old: {old}, new: {new}); another host may be impersonating it"
    )]
    KeyChanged {
        /// The server's address.
        address: SocketAddr,
        /// The peer expected at this address.
        name: String,
        /// The pinned key.
        old: Box<PublicKey>,
        /// The key that the server presented.
        new: Box<PublicKey>,
    },
    /// The server's roles do not allow the service.
    #[error("{name} at {address} is known as {roles}, which is not authorised for {service}")]
    Role {
        /// The server's address.
        address: SocketAddr,
        /// The server's name.
        name: String,
        /// The server's roles, comma-separated.
        roles: String,
        /// The requested service.
        service: Service,
    },
    /// The server rejected this host.
    #[error("{address} rejected this host: it does not know this host's key ({own_key}) in the required role")]
    Rejected {
        /// The server's address.
        address: SocketAddr,
        /// This host's key.
        own_key: PublicKey,
    },
    /// The local trust directory is unusable.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

impl Hint for ConnectError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown { .. } => Some(
                "join with a token from there: `pollux cluster token`, or on a witness `pollux cluster trust \
                 token`"
                    .into(),
            ),
            Self::KeyChanged { name, .. } => Some(format!(
                "if {name} was reinstalled, run `pollux cluster trust forget {name}` and join with a new token"
            )),
            Self::Rejected { .. } => Some("check its log, and join with a token issued there".into()),
            Self::Trust(error) => error.hint(),
            _ => None,
        }
    }
}

/// An error from joining with a token.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No address in the token worked.
    #[error("cannot reach {name}: {tried}")]
    Unreachable {
        /// The issuer's name.
        name: String,
        /// Each address tried, with its error.
        tried: String,
    },
    /// The server's key differs from the token's.
    #[error("the key of {address} does not match the token (expected: {expected}, found: {found})")]
    KeyMismatch {
        /// The server's address.
        address: SocketAddr,
        /// The key in the token.
        expected: PublicKey,
        /// The key that the server presented.
        found: PublicKey,
    },
    /// The issuer rejected the token.
    #[error("cannot join {name}: {reason}")]
    Refused {
        /// The issuer's name.
        name: String,
        /// The issuer's reason.
        reason: TokenRejection,
    },
    /// The token is for another cluster.
    #[error("cannot join cluster {remote}: this host belongs to cluster {local}")]
    ClusterMismatch {
        /// This host's cluster.
        local: String,
        /// The token's cluster.
        remote: String,
    },
    /// The connection failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The local trust directory is unusable.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The issuer cannot be added to the known peers.
    #[error(transparent)]
    Known(#[from] KnownPeersError),
}

impl Hint for JoinError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::ClusterMismatch { .. } => Some("run `pollux cluster leave` first".into()),
            Self::Refused { reason, .. } => reason.hint(),
            Self::Connect(error) => error.hint(),
            Self::Trust(error) => error.hint(),
            Self::Known(error) => error.hint(),
            _ => None,
        }
    }
}

/// The reason a client was rejected. It is for the server's log; only token rejections are sent to the
/// client.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The handshake failed.
    #[error("handshake failed: {0}")]
    Handshake(String),
    /// The client's key is unknown.
    #[error("unknown client key {0}")]
    Unknown(PublicKey),
    /// The client's roles do not allow the service.
    #[error("{name} is known as {roles}, which is not authorised for {service}")]
    Role {
        /// The client's name.
        name: String,
        /// The client's roles, comma-separated.
        roles: String,
        /// The requested service.
        service: Service,
    },
    /// The client's token was rejected.
    #[error("invalid join token: {0}")]
    Token(TokenRejection),
    /// The local trust directory is unusable.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

impl Hint for AcceptError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown(..) => Some(
                "issue a join token with `pollux cluster token`, or on a witness with `pollux cluster trust token`"
                    .into(),
            ),
            Self::Token(error) => error.hint(),
            Self::Trust(error) => error.hint(),
            _ => None,
        }
    }
}

/// The result of a successful server handshake.
#[derive(Debug)]
pub enum Accepted {
    /// The client is authenticated and authorised.
    Stream(Stream),
    /// The client redeemed a token and is now known. It must reconnect to get a stream.
    Joined(Peer),
}

fn roles(peer: &Peer) -> String {
    peer.roles.iter().map(Role::to_string).collect::<Vec<_>>().join(", ")
}

/// What a TLS handshake has established.
#[derive(Clone, Copy, Debug)]
struct Session {
    peer_key: PublicKey,
    binding: [u8; 32],
}

/// A client's session, once the server's hello has arrived.
struct OpenedSession {
    tls: Connection,
    session: Session,
    own_key: PublicKey,
    own: Credentials,
    server: Credentials,
}

/// Returns what the peer with `credentials` is, if it may not use or provide `service`. `own` is this side's scope.
fn unauthorised_as(
    peer: &Peer,
    credentials: &Credentials,
    own: Option<&Scope>,
    service: Service,
    allowed: &[Role],
) -> Option<String> {
    if !peer.has_any_role(allowed) {
        return Some(roles(peer));
    }
    let scope = credentials.scope()?;
    // Only a host delegates.
    let is_allowed = peer.has_any_role(&[Role::Host]) && scope.allows(service, own);
    (!is_allowed).then(|| scope.to_string())
}

/// A TLS session that exchanges handshake messages under a deadline.
struct Handshake<'a> {
    tls: &'a mut Connection,
    transport: DeadlineSocket<'a>,
}

impl Handshake<'_> {
    /// Completes the TLS handshake.
    fn establish(&mut self) -> io::Result<Session> {
        while self.tls.is_handshaking() {
            self.tls.complete_io(&mut self.transport)?;
        }
        let peer_key = tls::peer_key(self.tls).ok_or_else(|| io::Error::other("the peer presented no key"))?;
        Ok(Session { peer_key, binding: tls::binding(self.tls)? })
    }

    fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let bytes = postcard::to_allocvec(message).map_err(io::Error::other)?;
        let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        self.tls.writer().write_all(&[&length.to_le_bytes(), &bytes[..]].concat())?;
        while self.tls.wants_write() {
            self.tls.complete_io(&mut self.transport)?;
        }
        Ok(())
    }

    fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut length = [0; 2];
        self.read(&mut length)?;
        let length = usize::from(u16::from_le_bytes(length));
        if length > MAX_MESSAGE_BYTES {
            return Err(io::Error::new(ErrorKind::InvalidData, "handshake message too long"));
        }
        let mut bytes = vec![0; length];
        self.read(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Fills `buffer`. Further bytes stay in the TLS session.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.tls.reader().read(&mut buffer[filled..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(n) => filled += n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.tls.complete_io(&mut self.transport)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Describes a handshake error for users.
fn failure_reason(error: &io::Error) -> String {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match (tls, error.kind()) {
        (Some(rustls::Error::InvalidMessage(_)), _) => "the peer does not use TLS".into(),
        (Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)), _)
        | (Some(rustls::Error::NoApplicationProtocol), _) => {
            "the peer offers a different service or protocol version".into()
        }
        (_, ErrorKind::TimedOut) => "timed out".into(),
        (_, ErrorKind::UnexpectedEof) => "the peer closed the connection".into(),
        _ => error.to_string(),
    }
}

fn tcp_connect(address: SocketAddr, deadline: Instant) -> Result<TcpStream, ConnectError> {
    let remaining = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    TcpStream::connect_timeout(&address, remaining).map_err(ConnectError::Unreachable)
}

/// Returns the socket's read and write timeouts.
fn timeouts(socket: &TcpStream) -> io::Result<[Option<Duration>; 2]> {
    Ok([socket.read_timeout()?, socket.write_timeout()?])
}

impl Trust {
    /// Connects to a peer for `service`. `timeout` covers both the connection and the handshake.
    ///
    /// Fails with `Unreachable` if no TCP connection is made in time, and otherwise as [`Trust::connect_on`] does.
    pub fn connect(&self, address: SocketAddr, service: Service, timeout: Duration) -> Result<Stream, ConnectError> {
        let deadline = Instant::now() + timeout;
        let socket = tcp_connect(address, deadline)?;
        self.connect_on(socket, service, deadline.saturating_duration_since(Instant::now()))
    }

    /// Like [`Trust::connect`], but on a connected socket. Keeps the socket's read and write timeouts.
    ///
    /// Fails with `Handshake` if TLS fails or times out, with `Unknown`, `KeyChanged` or `Role` if this host does not
    /// accept the peer, and with `Rejected` if the peer does not accept this host. `Unreachable` is an error of the
    /// socket, and `Trust` one of the trust directory.
    pub fn connect_on(&self, socket: TcpStream, service: Service, timeout: Duration) -> Result<Stream, ConnectError> {
        KeySource::of(self)?.connect_on(socket, service, timeout)
    }

    /// Redeems a token at its issuer, so that both hosts know each other. `own_addresses` are this host's
    /// listening addresses. Repeating the join with the same key succeeds.
    ///
    /// Fails with `ClusterMismatch` if this host is in another cluster, with `Known` if the issuer conflicts with a
    /// known peer, and with `Refused` if the issuer rejects the token. If every address fails for another reason, such
    /// as a wrong key, it fails with `Unreachable`, which lists the reasons. After `Trust`, an error of the trust
    /// directory, the token may have been redeemed.
    pub fn join(&self, token: &Token, own_addresses: &[String], timeout: Duration) -> Result<Peer, JoinError> {
        let cluster = self.cluster()?;
        if let (Some(local), Some(remote)) = (&cluster, &token.cluster)
            && local != remote
        {
            return Err(JoinError::ClusterMismatch { local: local.clone(), remote: remote.clone() });
        }
        let name = token.name.clone();
        let roles = vec![token.role];
        let addresses = token.addresses.clone();
        let mut peer = Peer { name: name.clone(), roles, key: token.key, addresses };
        // Check first that the peer can be stored, so that a failure does not consume the token. Hosts at
        // different addresses may have the same name.
        let known = self.known_peers()?;
        if !known
            .by_name(&peer.name)
            .is_some_and(|other| other.addresses.iter().any(|address| peer.addresses.contains(address)))
        {
            peer.name = known.unique_name(&peer.name, &peer.key);
        }
        known.clone().add(peer.clone())?;
        let mut tried = Vec::new();
        let deadline = Instant::now() + timeout;
        for text in &token.addresses {
            let addresses = text.to_socket_addrs().map(Vec::from_iter).unwrap_or_default();
            for address in addresses {
                match self.present_token(token, address, own_addresses, deadline) {
                    Ok(key) => {
                        peer.key = key;
                        // List the working address first.
                        peer.addresses.sort_by_key(|other| other != text);
                        let stored = self.update_known(|known| {
                            known.add(peer)?;
                            Ok(known.by_key(&key).cloned())
                        })?;
                        if let (None, Some(remote)) = (cluster, &token.cluster) {
                            self.set_cluster(Some(remote))?;
                        }
                        return stored.ok_or(JoinError::Unreachable { name, tried: String::new() });
                    }
                    Err(JoinError::Connect(ConnectError::Unreachable(error))) => {
                        tried.push(format!("{address}: {error}"));
                    }
                    Err(error @ JoinError::Refused { .. }) => return Err(error),
                    // Another address may still reach the issuer.
                    Err(error) => tried.push(error.to_line()),
                }
            }
        }
        let tried = if tried.is_empty() { "the token contains no address".into() } else { tried.join("; ") };
        Err(JoinError::Unreachable { name, tried })
    }

    /// Presents a token at one address and returns the issuer's current key.
    fn present_token(
        &self,
        token: &Token,
        address: SocketAddr,
        own_addresses: &[String],
        deadline: Instant,
    ) -> Result<PublicKey, JoinError> {
        let socket = tcp_connect(address, deadline)?;
        let OpenedSession { mut tls, session, server, .. } =
            KeySource::Directory(self).start_handshake(&socket, address, JOIN_ALPN, deadline)?;
        // A process with a delegation redeems no token.
        let key = session.peer_key;
        let starts_at_token_key = |rotation: &KeyRotation| rotation.starts_at(token.key);
        if key != token.key && !KeyRotation::chain_to(&server.rotations, key).any(starts_at_token_key) {
            return Err(JoinError::KeyMismatch { address, expected: token.key, found: key });
        }
        let addresses = own_addresses.iter().take(MAX_ADDRESSES).cloned().collect();
        let secret = token.secret;
        let name = self.name();
        let cluster = self.cluster()?;
        let join = Some(JoinRequest { secret, name, addresses, cluster });
        let mut handshake = Handshake { tls: &mut tls, transport: DeadlineSocket { socket: &socket, deadline } };
        let response = handshake
            .send(&ClientHello { credentials: Credentials::default(), join })
            .and_then(|()| handshake.receive());
        match response.map_err(|error| ConnectError::Handshake { address, reason: failure_reason(&error) })? {
            HandshakeResponse::Welcome => Ok(key),
            HandshakeResponse::Refused(reason) => Err(JoinError::Refused { name: token.name.clone(), reason }),
        }
    }

    /// Runs the server handshake for `service` or for a join. Returns within `timeout`, whatever the client
    /// does.
    ///
    /// Fails with `Handshake` if the connection fails or times out, with `Unknown` or `Role` if the client may not use
    /// `service`, with `Token` if a join is refused, and with `Trust` if the trust directory cannot be used.
    pub fn accept(&self, socket: TcpStream, service: Service, timeout: Duration) -> Result<Accepted, AcceptError> {
        KeySource::of(self)?.accept(socket, service, timeout)
    }

    fn validate_and_redeem(
        &self,
        key: PublicKey,
        join: JoinRequest,
    ) -> Result<Result<Peer, TokenRejection>, TrustError> {
        let checked = check_name(&join.name)
            .and_then(|()| join.addresses.iter().take(MAX_ADDRESSES).try_for_each(|address| check_address(address)));
        match checked {
            Ok(()) if join.addresses.len() <= MAX_ADDRESSES => self.redeem(key, join),
            Ok(()) => Ok(Err(TokenRejection::Other("too many addresses".into()))),
            Err(error) => Ok(Err(TokenRejection::Other(error.to_string()))),
        }
    }
}

impl KeySource<'_> {
    /// See [`Trust::connect_on`].
    pub(crate) fn connect_on(
        &self,
        socket: TcpStream,
        service: Service,
        timeout: Duration,
    ) -> Result<Stream, ConnectError> {
        let deadline = Instant::now() + timeout;
        let address = socket.peer_addr().map_err(ConnectError::Unreachable)?;
        let timeouts = timeouts(&socket).map_err(ConnectError::Unreachable)?;
        let OpenedSession { mut tls, session, own_key, own, server } =
            self.start_handshake(&socket, address, service.alpn(), deadline)?;
        let peer = self.verify_server(address, service, session, &server, own.scope())?;
        // In TLS 1.3, a client learns that its key was rejected only when a later read or write fails.
        let rejection_error = |error: io::Error| match error.kind() {
            ErrorKind::TimedOut => ConnectError::Handshake { address, reason: failure_reason(&error) },
            _ => ConnectError::Rejected { address, own_key },
        };
        let mut handshake = Handshake { tls: &mut tls, transport: DeadlineSocket { socket: &socket, deadline } };
        let response = handshake.send(&ClientHello { credentials: own, join: None }).and_then(|()| handshake.receive());
        match response.map_err(rejection_error)? {
            HandshakeResponse::Welcome => Stream::new(socket, tls, peer, timeouts).map_err(ConnectError::Unreachable),
            HandshakeResponse::Refused(_) => Err(ConnectError::Rejected { address, own_key }),
        }
    }

    /// Performs the TLS handshake, and waits for the server's hello.
    fn start_handshake(
        &self,
        socket: &TcpStream,
        address: SocketAddr,
        alpn: &[u8],
        deadline: Instant,
    ) -> Result<OpenedSession, ConnectError> {
        let handshake_error = |reason: String| ConnectError::Handshake { address, reason };
        socket.set_nodelay(true).map_err(ConnectError::Unreachable)?;
        let key = self.session_key()?;
        let mut tls = tls::client(&key, alpn, address.ip()).map_err(|error| handshake_error(error.to_string()))?;
        let mut handshake = Handshake { tls: &mut tls, transport: DeadlineSocket { socket, deadline } };
        let session = handshake.establish().map_err(|error| handshake_error(failure_reason(&error)))?;
        let ServerHello { credentials: server } =
            handshake.receive().map_err(|error| handshake_error(failure_reason(&error)))?;
        let own = self.credentials(key.public(), &session.binding)?;
        let own_key = own.host_key(key.public(), &session.binding).unwrap_or(key.public());
        Ok(OpenedSession { tls, session, own_key, own, server })
    }

    /// Returns the server's entry if its key is known in a role that may provide `service`.
    fn verify_server(
        &self,
        address: SocketAddr,
        service: Service,
        session: Session,
        server: &Credentials,
        own: Option<&Scope>,
    ) -> Result<Peer, ConnectError> {
        let Some(key) = server.host_key(session.peer_key, &session.binding) else {
            return Err(ConnectError::Handshake { address, reason: INVALID_DELEGATION.into() });
        };
        if let Some(peer) = self.identify(key, &server.rotations)? {
            return match unauthorised_as(&peer, server, own, service, service.server_roles()) {
                None => Ok(peer),
                Some(roles) => Err(ConnectError::Role { address, name: peer.name, roles, service }),
            };
        }
        let known = self.known_peers()?;
        let matches_address = |peer: &&Peer| peer.has_any_role(service.server_roles()) && peer.has_ip(address.ip());
        Err(match known.peers().iter().find(matches_address) {
            Some(Peer { name, key: old, .. }) => {
                ConnectError::KeyChanged { address, name: name.clone(), old: (*old).into(), new: key.into() }
            }
            None => ConnectError::Unknown { address, key },
        })
    }

    /// Returns the client's entry if its key is known in a role that may use `service`.
    fn verify_client(
        &self,
        service: Service,
        session: Session,
        client: &Credentials,
        own: Option<&Scope>,
    ) -> Result<Peer, AcceptError> {
        let key = client.host_key(session.peer_key, &session.binding);
        let key = key.ok_or_else(|| AcceptError::Handshake(INVALID_DELEGATION.into()))?;
        let peer = self.identify(key, &client.rotations)?.ok_or(AcceptError::Unknown(key))?;
        match unauthorised_as(&peer, client, own, service, service.client_roles()) {
            None => Ok(peer),
            Some(roles) => Err(AcceptError::Role { name: peer.name, roles, service }),
        }
    }

    /// See [`Trust::accept`].
    pub(crate) fn accept(
        &self,
        socket: TcpStream,
        service: Service,
        timeout: Duration,
    ) -> Result<Accepted, AcceptError> {
        let deadline = Instant::now() + timeout;
        let handshake_error = |error: io::Error| AcceptError::Handshake(failure_reason(&error));
        socket.set_nodelay(true).map_err(handshake_error)?;
        let timeouts = timeouts(&socket).map_err(handshake_error)?;
        let key = self.session_key()?;
        let protocols: &[&[u8]] = match self {
            Self::Directory(_) => &[service.alpn(), JOIN_ALPN],
            Self::Broker(_) => &[service.alpn()],
        };
        let mut tls = tls::server(&key, protocols).map_err(|error| AcceptError::Handshake(error.to_string()))?;
        let mut handshake = Handshake { tls: &mut tls, transport: DeadlineSocket { socket: &socket, deadline } };
        let session = handshake.establish().map_err(handshake_error)?;
        let server_hello = ServerHello { credentials: self.credentials(key.public(), &session.binding)? };
        let client_hello: ClientHello =
            handshake.send(&server_hello).and_then(|()| handshake.receive()).map_err(handshake_error)?;
        if let (Self::Directory(trust), Some(join)) = (self, client_hello.join)
            && handshake.tls.alpn_protocol() == Some(JOIN_ALPN)
        {
            return match trust.validate_and_redeem(session.peer_key, join)? {
                Ok(peer) => {
                    handshake.send(&HandshakeResponse::Welcome).map_err(handshake_error)?;
                    Ok(Accepted::Joined(peer))
                }
                Err(reason) => {
                    handshake.send(&HandshakeResponse::Refused(reason.clone())).map_err(handshake_error)?;
                    Err(AcceptError::Token(reason))
                }
            };
        }
        let peer = self.verify_client(service, session, &client_hello.credentials, server_hello.credentials.scope())?;
        if handshake.tls.alpn_protocol() != Some(service.alpn()) {
            let roles = roles(&peer);
            return Err(AcceptError::Role { name: peer.name, roles, service });
        }
        handshake.send(&HandshakeResponse::Welcome).map_err(handshake_error)?;
        Stream::new(socket, tls, peer, timeouts).map(Accepted::Stream).map_err(handshake_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delegation::Delegation;
    use crate::key::{DerivedKey, HostKey};

    #[test]
    fn messages_match_their_golden_file() {
        let addresses = vec!["10.0.0.1:7878".into()];
        let join = JoinRequest { secret: [1; 32], name: "host1".into(), addresses, cluster: Some("c".into()) };
        let host = HostKey::parse(&DerivedKey::new(b"secret", "test").pem).expect("parse the key");
        let delegation = Delegation::sign(&host, PublicKey([2; 32]), &[3; 32], &Scope::Replica("db".into()));
        let messages = (
            ServerHello { credentials: Credentials { rotations: Vec::new(), delegation: Some(delegation) } },
            ClientHello { credentials: Credentials::default(), join: Some(join) },
            HandshakeResponse::Welcome,
            HandshakeResponse::Refused(TokenRejection::Expired { ago_s: 300 }),
            HandshakeResponse::Refused(TokenRejection::Other("full".into())),
        );
        let name = format!("handshake/v{}/messages", char::from(JOIN_ALPN[JOIN_ALPN.len() - 1]));
        pollux_testing::assert_golden!(name, postcard::to_extend(&messages, Vec::new()).expect("encode the messages"));
    }
}
