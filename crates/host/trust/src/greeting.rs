//! What two hosts say to each other before a stream is one: which keys led to the present ones, and whether one of them
//! joins by a token.
//!
//! ```text
//!  caller                                    called
//!    ── TLS handshake: each proves its key ──
//!    ◄── Card {its keys that followed older ones}
//!  knows that key, in the right role? else it hangs up
//!    ── Call {the same of the caller's, a token's secret if it joins} ──►
//!                                            knows that key, in the right role, or the token? else it hangs up
//!    ◄── Welcome, or why the token is refused
//! ```
//!
//! Invariants: the caller says nothing before it knows who has answered; who is called tells a stranger nothing but its
//! public key. Each message has a bounded length, and all of them together one deadline.
//!
//! On the wire: a little-endian `u16` length, then a postcard. The service is named by ALPN, with a version.

pub mod bytes;
use crate::key::PublicKey;
use crate::known::{ADDRESSES_MAX, KnownError, Peer, Role, check_address, check_name};
use crate::stream::Stream;
use crate::tls::{self, Until};
use crate::token::Token;
use crate::trust::{Succession, Trust, TrustError};
use rustls::Connection;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

/// What is named instead of a service by who joins.
const JOIN: &[u8] = b"pollux-join/1";
/// The longest message, in bytes.
const MESSAGE_BYTES_MAX: usize = 8192;

/// What a connection is for, which decides who may make it and who may take it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Service {
    /// The log between two replicas.
    Link,
    /// A network card's port at a switch.
    Port,
    /// What a host's daemon is asked by others.
    Orders,
    /// Claims at a witness, which decides who may run a VM.
    Claims,
}

impl Service {
    fn alpn(self) -> &'static [u8] {
        match self {
            Self::Link => b"pollux-link/1",
            Self::Port => b"pollux-port/1",
            Self::Orders => b"pollux-orders/1",
            Self::Claims => b"pollux-claims/1",
        }
    }

    /// Who may call.
    #[must_use]
    pub fn callers(self) -> &'static [Role] {
        match self {
            Self::Link | Self::Port | Self::Orders => &[Role::Host],
            Self::Claims => &[Role::Host, Role::Operator],
        }
    }

    /// Who may be called.
    #[must_use]
    pub fn called(self) -> &'static [Role] {
        match self {
            Self::Link | Self::Orders => &[Role::Host],
            Self::Port => &[Role::Switch],
            Self::Claims => &[Role::Witness],
        }
    }
}

impl std::fmt::Display for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Link => "a replica's log",
            Self::Port => "a port of a switch",
            Self::Orders => "a host's daemon",
            Self::Claims => "claims at a witness",
        })
    }
}

/// What the one that is called says first.
#[derive(Serialize, Deserialize)]
struct Card {
    successions: Vec<Succession>,
}

/// What the caller says.
#[derive(Serialize, Deserialize)]
struct Call {
    successions: Vec<Succession>,
    join: Option<Join>,
}

/// What who joins says of itself.
#[derive(Serialize, Deserialize)]
pub(crate) struct Join {
    pub(crate) secret: [u8; 32],
    pub(crate) name: String,
    pub(crate) addresses: Vec<String>,
    pub(crate) cluster: Option<String>,
}

/// The last word before the stream is one, or the caller has joined.
#[derive(Serialize, Deserialize)]
enum Answer {
    Welcome,
    Refused(Refusal),
}

/// Why a token lets nobody in.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// too old
    #[error("the token has expired, {} min ago by its clock", .ago_s / 60)]
    Expired {
        /// Since when, in seconds.
        ago_s: u64,
    },
    /// used
    #[error("the token was used already, by another key: each lets one in")]
    Used,
    /// of somebody else
    #[error("it has given out no such token, or its trust folder is a new one")]
    Unknown,
    /// two clusters
    #[error("it belongs to the cluster {ours}, and this host to another one")]
    Cluster {
        /// Its own.
        ours: String,
    },
    /// the name is taken
    #[error(
        "it knows {name} by another key. If that was this host with an older key, say there: pollux cluster trust forget {name}. If it is another host, give this one another name: pollux cluster trust name NEW. The token is still good"
    )]
    Name {
        /// Which.
        name: String,
    },
    /// something else
    #[error("{0}")]
    Said(String),
}

/// Why there is no stream to who was called.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// nobody there
    #[error("{0}")]
    Unreached(io::Error),
    /// no handshake
    #[error("{address} does not prove who it is: {why}")]
    Handshake {
        /// Who was called.
        address: SocketAddr,
        /// What happened.
        why: String,
    },
    /// a key that nobody has told of
    #[error(
        "{address} has a key that this host does not know ({key}). Let it give out a token, and use that in place of the address, once"
    )]
    Unknown {
        /// Who was called.
        address: SocketAddr,
        /// What it has proven.
        key: PublicKey,
    },
    /// another key than before
    #[error(
        "{address} has another key than {name}, who was there (old: {old}, new: {new}). Either somebody else answers there, or {name} was set up anew: then forget the old key (pollux cluster trust forget {name}) and use a new token"
    )]
    KeyChanged {
        /// Who was called.
        address: SocketAddr,
        /// Who should have answered.
        name: String,
        /// Its key.
        old: Box<PublicKey>,
        /// What has answered.
        new: Box<PublicKey>,
    },
    /// the wrong kind of peer
    #[error("{name} at {address} is known as {roles}, and this is for {service}")]
    Role {
        /// Who was called.
        address: SocketAddr,
        /// Its name.
        name: String,
        /// What it is.
        roles: String,
        /// What it would have to serve.
        service: Service,
    },
    /// turned away
    #[error(
        "{address} does not let this host in: it does not know its key ({own}), has forgotten it, or knows it as something else. Its log says which; a token of its makes this host known there"
    )]
    NotLetIn {
        /// Who was called.
        address: SocketAddr,
        /// This host's key.
        own: PublicKey,
    },
    /// our own files
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// Why a token has led to nothing.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// nobody there
    #[error("nobody answers for {name}: {tried}")]
    Unreached {
        /// Who gave the token out.
        name: String,
        /// Which addresses were tried, and what came of it.
        tried: String,
    },
    /// somebody else answers
    #[error(
        "{address} has not the key of the token (expected: {expected}, found: {found}): somebody else answers there"
    )]
    Key {
        /// Who was called.
        address: SocketAddr,
        /// The token's.
        expected: PublicKey,
        /// What it has proven.
        found: PublicKey,
    },
    /// the token is refused
    #[error("{name} refuses: {why}")]
    Refused {
        /// Who gave it out.
        name: String,
        /// Why.
        why: Refusal,
    },
    /// two clusters
    #[error(
        "the token is of the cluster {theirs}, and this host belongs to {ours}: it would have to leave that first (pollux cluster leave)"
    )]
    Cluster {
        /// This host's.
        ours: String,
        /// The token's.
        theirs: String,
    },
    /// the connection
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// our own files
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// the peer cannot be added
    #[error(transparent)]
    Known(#[from] KnownError),
}

/// Why a caller was sent away. For this side's log: the caller hears none of it.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// no handshake
    #[error("it has not proven who it is: {0}")]
    Handshake(String),
    /// nobody knows it
    #[error("its key is not known here ({0}); a token would let it in: pollux cluster trust token")]
    Unknown(PublicKey),
    /// the wrong kind of peer
    #[error("{name} is known as {roles}, and this is for {service}")]
    Role {
        /// Its name.
        name: String,
        /// What it is.
        roles: String,
        /// What it has asked for.
        service: Service,
    },
    /// a token that is no good; this the caller has heard
    #[error("it shows a token that lets nobody in: {0}")]
    Token(Refusal),
    /// our own files
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// What became of a caller.
#[derive(Debug)]
pub enum Accepted {
    /// It may speak.
    Stream(Stream),
    /// It has shown a token, is known from now on, and calls again.
    Joined(Peer),
}

fn roles(peer: &Peer) -> String {
    peer.roles.iter().map(Role::to_string).collect::<Vec<_>>().join(", ")
}

/// A session before it is a stream: messages within a deadline.
struct Greeting<'a> {
    tls: &'a mut Connection,
    line: Until<'a>,
}

impl Greeting<'_> {
    fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let bytes = postcard::to_allocvec(message).map_err(io::Error::other)?;
        let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        while self.tls.is_handshaking() {
            self.tls.complete_io(&mut self.line)?;
        }
        self.tls.writer().write_all(&[&length.to_le_bytes(), &bytes[..]].concat())?;
        while self.tls.wants_write() {
            self.tls.complete_io(&mut self.line)?;
        }
        Ok(())
    }

    fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut length = [0; 2];
        self.read(&mut length)?;
        let length = usize::from(u16::from_le_bytes(length));
        if length > MESSAGE_BYTES_MAX {
            return Err(io::Error::new(ErrorKind::InvalidData, "a message that is too long"));
        }
        let mut bytes = vec![0; length];
        self.read(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Fills `buffer`. What comes behind it stays in the session.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.tls.reader().read(&mut buffer[filled..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(n) => filled += n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.tls.complete_io(&mut self.line)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Why a handshake failed, for people.
fn why(error: &io::Error) -> String {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match (tls, error.kind()) {
        (Some(rustls::Error::InvalidMessage(_)), _) => {
            "it speaks plain text, or something else (with --insecure on one side, the other needs it too)"
                .into()
        }
        (Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)), _)
        | (Some(rustls::Error::NoApplicationProtocol), _) => {
            "it serves something else, or is of another version".into()
        }
        (_, ErrorKind::TimedOut) => "it took too long".into(),
        (_, ErrorKind::UnexpectedEof) => "it hung up".into(),
        _ => error.to_string(),
    }
}

fn reach(address: SocketAddr, until: Instant) -> Result<TcpStream, ConnectError> {
    let left = until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    TcpStream::connect_timeout(&address, left).map_err(ConnectError::Unreached)
}

/// How long reads and writes wait.
fn timeouts(socket: &TcpStream) -> io::Result<[Option<Duration>; 2]> {
    Ok([socket.read_timeout()?, socket.write_timeout()?])
}

impl Trust {
    /// Calls a peer for `service`. All of it takes no longer than `patience`.
    pub fn connect(
        &self,
        address: SocketAddr,
        service: Service,
        patience: Duration,
    ) -> Result<Stream, ConnectError> {
        let until = Instant::now() + patience;
        let socket = reach(address, until)?;
        self.greet(socket, service, until.saturating_duration_since(Instant::now()))
    }

    /// The same over a connection to it that there is already. How long its reads and writes wait stays as it was.
    pub fn greet(
        &self,
        socket: TcpStream,
        service: Service,
        patience: Duration,
    ) -> Result<Stream, ConnectError> {
        let until = Instant::now() + patience;
        let address = socket.peer_addr().map_err(ConnectError::Unreached)?;
        let timeouts = timeouts(&socket).map_err(ConnectError::Unreached)?;
        let (mut tls, key, card) = self.hail(&socket, address, service.alpn(), until)?;
        let peer = self.check_called(address, service, key, &card)?;
        let own = self.key()?;
        // In this version of TLS a caller whose key is not wanted learns it only from what follows.
        let not_let_in = |error: io::Error| match error.kind() {
            ErrorKind::TimedOut => ConnectError::Handshake { address, why: why(&error) },
            _ => ConnectError::NotLetIn { address, own },
        };
        let call = Call { successions: self.successions()?, join: None };
        let mut greeting = Greeting { tls: &mut tls, line: Until { socket: &socket, until } };
        let answer = greeting.send(&call).and_then(|()| greeting.receive());
        match answer.map_err(not_let_in)? {
            Answer::Welcome => Stream::new(socket, tls, peer, timeouts).map_err(ConnectError::Unreached),
            Answer::Refused(_) => Err(ConnectError::NotLetIn { address, own }),
        }
    }

    /// Says who calls, and hears which key has answered.
    fn hail(
        &self,
        socket: &TcpStream,
        address: SocketAddr,
        alpn: &[u8],
        until: Instant,
    ) -> Result<(Connection, PublicKey, Card), ConnectError> {
        let failed = |why: String| ConnectError::Handshake { address, why };
        socket.set_nodelay(true).map_err(ConnectError::Unreached)?;
        let key = self.host_key()?;
        let mut tls = tls::client(&key, alpn, address.ip()).map_err(|error| failed(error.to_string()))?;
        let mut greeting = Greeting { tls: &mut tls, line: Until { socket, until } };
        let card = greeting.receive().map_err(|error| failed(why(&error)))?;
        let key = tls::peer_key(&tls).ok_or_else(|| failed("it has no key".into()))?;
        Ok((tls, key, card))
    }

    /// Who has answered, if that is who should be there.
    fn check_called(
        &self,
        address: SocketAddr,
        service: Service,
        key: PublicKey,
        card: &Card,
    ) -> Result<Peer, ConnectError> {
        if let Some(peer) = self.recognise(key, &card.successions)? {
            if peer.is_any_of(service.called()) {
                return Ok(peer);
            }
            let roles = roles(&peer);
            return Err(ConnectError::Role { address, name: peer.name, roles, service });
        }
        let known = self.known()?;
        let is_there = |peer: &&Peer| peer.is_any_of(service.called()) && peer.is_at(address.ip());
        Err(match known.peers().iter().find(is_there) {
            Some(Peer { name, key: old, .. }) => {
                ConnectError::KeyChanged { address, name: name.clone(), old: (*old).into(), new: key.into() }
            }
            None => ConnectError::Unknown { address, key },
        })
    }

    /// Shows a token to who gave it out; from then on both know each other. `own`: where this host may be called.
    /// Whoever has joined with a token may do so again, with the same key.
    pub fn join(&self, token: &Token, own: &[String], patience: Duration) -> Result<Peer, JoinError> {
        let cluster = self.cluster()?;
        if let (Some(ours), Some(theirs)) = (&cluster, &token.cluster)
            && ours != theirs
        {
            return Err(JoinError::Cluster { ours: ours.clone(), theirs: theirs.clone() });
        }
        let (name, roles, addresses) = (token.name.clone(), vec![token.role], token.addresses.clone());
        let mut peer = Peer { name: name.clone(), roles, key: token.key, addresses };
        // What could not be kept is not asked for: the token stays good. Two hosts may have one name, in two places.
        let known = self.known()?;
        if !known
            .by_name(&peer.name)
            .is_some_and(|other| other.addresses.iter().any(|at| peer.addresses.contains(at)))
        {
            peer.name = known.free_name(&peer.name, &peer.key);
        }
        known.clone().add(peer.clone())?;
        let (mut tried, until) = (Vec::new(), Instant::now() + patience);
        for text in &token.addresses {
            let addresses = text.to_socket_addrs().map(Vec::from_iter).unwrap_or_default();
            for address in addresses {
                match self.show(token, address, own, until) {
                    Ok(key) => {
                        peer.key = key;
                        // Where it has answered comes first.
                        peer.addresses.sort_by_key(|other| other != text);
                        let kept = self.change(|known| {
                            known.add(peer)?;
                            Ok(known.by_key(&key).cloned())
                        })?;
                        if let (None, Some(theirs)) = (cluster, &token.cluster) {
                            self.set_cluster(Some(theirs))?;
                        }
                        return kept.ok_or(JoinError::Unreached { name, tried: String::new() });
                    }
                    Err(JoinError::Connect(ConnectError::Unreached(error))) => {
                        tried.push(format!("{address}: {error}"));
                    }
                    Err(error @ JoinError::Refused { .. }) => return Err(error),
                    // Another one of its addresses may be its own still.
                    Err(error) => tried.push(error.to_string()),
                }
            }
        }
        let tried = if tried.is_empty() { "the token names no address".into() } else { tried.join("; ") };
        Err(JoinError::Unreached { name, tried })
    }

    /// Shows a token at one address; gives the key that its giver has now.
    fn show(
        &self,
        token: &Token,
        address: SocketAddr,
        own: &[String],
        until: Instant,
    ) -> Result<PublicKey, JoinError> {
        let socket = reach(address, until)?;
        let (mut tls, key, card) = self.hail(&socket, address, JOIN, until)?;
        let follows = |step: &Succession| step.leads_from(token.key);
        if key != token.key && !Succession::lead(&card.successions, key).any(follows) {
            return Err(JoinError::Key { address, expected: token.key, found: key });
        }
        let addresses = own.iter().take(ADDRESSES_MAX).cloned().collect();
        let (secret, name, cluster) = (token.secret, self.name(), self.cluster()?);
        let join = Some(Join { secret, name, addresses, cluster });
        let mut greeting = Greeting { tls: &mut tls, line: Until { socket: &socket, until } };
        let answer = greeting.send(&Call { successions: Vec::new(), join }).and_then(|()| greeting.receive());
        match answer.map_err(|error| ConnectError::Handshake { address, why: why(&error) })? {
            Answer::Welcome => Ok(key),
            Answer::Refused(why) => Err(JoinError::Refused { name: token.name.clone(), why }),
        }
    }

    /// Takes a caller that wants `service`, or one that joins. All of it takes no longer than `patience`, whatever the
    /// caller does.
    pub fn accept(
        &self,
        socket: TcpStream,
        service: Service,
        patience: Duration,
    ) -> Result<Accepted, AcceptError> {
        let until = Instant::now() + patience;
        let failed = |error: io::Error| AcceptError::Handshake(why(&error));
        socket.set_nodelay(true).map_err(failed)?;
        let timeouts = timeouts(&socket).map_err(failed)?;
        let mut tls = tls::server(&self.host_key()?, &[service.alpn(), JOIN])
            .map_err(|error| AcceptError::Handshake(error.to_string()))?;
        let card = Card { successions: self.successions()? };
        let mut greeting = Greeting { tls: &mut tls, line: Until { socket: &socket, until } };
        let call: Call = greeting.send(&card).and_then(|()| greeting.receive()).map_err(failed)?;
        let key = tls::peer_key(&tls).ok_or_else(|| AcceptError::Handshake("it has no key".into()))?;
        let joins = tls.alpn_protocol() == Some(JOIN);
        let mut greeting = Greeting { tls: &mut tls, line: Until { socket: &socket, until } };
        if let Some(join) = call.join.filter(|_| joins) {
            return match self.let_in(key, join)? {
                Ok(peer) => {
                    greeting.send(&Answer::Welcome).map_err(failed)?;
                    Ok(Accepted::Joined(peer))
                }
                Err(why) => {
                    greeting.send(&Answer::Refused(why.clone())).map_err(failed)?;
                    Err(AcceptError::Token(why))
                }
            };
        }
        let peer = self.recognise(key, &call.successions)?.ok_or(AcceptError::Unknown(key))?;
        if joins || tls.alpn_protocol() != Some(service.alpn()) || !peer.is_any_of(service.callers()) {
            let roles = roles(&peer);
            return Err(AcceptError::Role { name: peer.name, roles, service });
        }
        let mut greeting = Greeting { tls: &mut tls, line: Until { socket: &socket, until } };
        greeting.send(&Answer::Welcome).map_err(failed)?;
        Stream::new(socket, tls, peer, timeouts).map(Accepted::Stream).map_err(failed)
    }

    fn let_in(&self, key: PublicKey, join: Join) -> Result<Result<Peer, Refusal>, TrustError> {
        let checked = check_name(&join.name).and_then(|()| {
            join.addresses.iter().take(ADDRESSES_MAX).try_for_each(|address| check_address(address))
        });
        match checked {
            Ok(()) if join.addresses.len() <= ADDRESSES_MAX => self.redeem(key, join),
            Ok(()) => Ok(Err(Refusal::Said("too many addresses".into()))),
            Err(error) => Ok(Err(Refusal::Said(error.to_string()))),
        }
    }
}
