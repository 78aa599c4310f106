//! Lets a confined process authenticate for one job, without the host's key.
//!
//! ```text
//!  process:  a new key ── TLS handshake ──► the session's binding ──► broker
//!  broker:   signs the key, the binding and the process's Scope with the host's key ──► Delegation
//!  peer:     checks the signature, looks the host's key up, and admits only the service of the Scope
//! ```
//!
//! Invariant: a delegation is valid for one TLS session, one side of it, and one scope. So an attacker who has copied a
//! process's memory keeps nothing when that process has exited.
//!
//! The broker also looks up the peers, because the trust directory is closed to the process.
//!
//! Source: the exporter of RFC 8446, section 7.5. RFC 9345 delegates in a similar way, but needs certificates and clocks.

use crate::handshake::Service;
use crate::key::{HostKey, PublicKey};
use crate::known::{KnownPeers, Peer};
use crate::trust::{KeyRotation, Trust, TrustError};
use pollux_fs::broker::{self, Channel};
use pollux_types::Hint;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::{fmt, io};

/// Domain separator for the signatures.
const DELEGATION_CONTEXT: &[u8] = b"pollux delegation 1";

/// What a confined process may do in its host's name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Scope {
    /// Replicate the workload with this name.
    Replica(String),
    /// Link to other gateways.
    Gateway,
}

impl Scope {
    /// Returns whether a process may use or provide `service` with a peer. `peer` is `None` for a host itself.
    pub(crate) fn allows(&self, service: Service, peer: Option<&Self>) -> bool {
        let own_service = match self {
            Self::Replica(_) => Service::Replication,
            Self::Gateway => Service::GatewayLink,
        };
        service == own_service && peer.is_none_or(|peer| peer == self)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(workload) => write!(f, "a replica of {}", workload.escape_default()),
            Self::Gateway => f.write_str("a gateway process"),
        }
    }
}

/// A host's statement that the holder of another key acts for it in one session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Delegation {
    host: [u8; 32],
    scope: Scope,
    signature: Vec<u8>,
}

impl Delegation {
    fn message(key: PublicKey, binding: &[u8; 32], scope: &Scope) -> Vec<u8> {
        let scope = postcard::to_allocvec(scope).expect("a scope can be encoded");
        [DELEGATION_CONTEXT, &key.0, binding, &scope].concat()
    }

    pub(crate) fn sign(host: &HostKey, key: PublicKey, binding: &[u8; 32], scope: &Scope) -> Self {
        let signature = host.sign(&Self::message(key, binding, scope));
        Self { host: host.public().0, scope: scope.clone(), signature }
    }
}

/// What one side of a session says about its key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Credentials {
    /// Those of the host's key.
    pub(crate) rotations: Vec<KeyRotation>,
    /// `None` if the session's key is the host's own.
    pub(crate) delegation: Option<Delegation>,
}

impl Credentials {
    /// Returns the key of the host for which the session's `key` acts, or `None` if the delegation is invalid.
    pub(crate) fn host_key(&self, key: PublicKey, binding: &[u8; 32]) -> Option<PublicKey> {
        let Some(delegation) = &self.delegation else { return Some(key) };
        let host = PublicKey(delegation.host);
        host.verify(&Delegation::message(key, binding, &delegation.scope), &delegation.signature).then_some(host)
    }

    pub(crate) fn scope(&self) -> Option<&Scope> {
        self.delegation.as_ref().map(|delegation| &delegation.scope)
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Returns [`Credentials`].
    Delegate { key: [u8; 32], binding: [u8; 32] },
    /// Returns the peer's line of the known peers, if there is one.
    Identify { key: [u8; 32], rotations: Vec<KeyRotation> },
    /// Returns all lines.
    KnownPeers,
}

/// Where a handshake gets its key, and the peers.
#[derive(Debug)]
pub(crate) enum KeySource<'a> {
    Directory(&'a Trust),
    Broker(Channel),
}

impl<'a> KeySource<'a> {
    /// Returns the broker if this process has one, and otherwise the directory of `trust`.
    pub(crate) fn of(trust: &'a Trust) -> Result<Self, TrustError> {
        if !broker::is_installed() {
            return Ok(Self::Directory(trust));
        }
        Channel::open(broker::Service::Trust).map(Self::Broker).map_err(TrustError::Broker)
    }

    /// Returns the key for the TLS handshake.
    pub(crate) fn session_key(&self) -> Result<HostKey, TrustError> {
        match self {
            Self::Directory(trust) => trust.host_key(),
            Self::Broker(_) => {
                HostKey::generate().map(|(key, _)| key).map_err(|error| TrustError::Broker(io::Error::other(error)))
            }
        }
    }

    pub(crate) fn credentials(&self, key: PublicKey, binding: &[u8; 32]) -> Result<Credentials, TrustError> {
        match self {
            Self::Directory(trust) => Ok(Credentials { rotations: trust.rotations()?, delegation: None }),
            Self::Broker(channel) => call(channel, &Request::Delegate { key: key.0, binding: *binding }),
        }
    }

    /// See [`Trust::identify_peer`].
    pub(crate) fn identify(&self, key: PublicKey, rotations: &[KeyRotation]) -> Result<Option<Peer>, TrustError> {
        match self {
            Self::Directory(trust) => trust.identify_peer(key, rotations),
            Self::Broker(channel) => {
                let lines = call(channel, &Request::Identify { key: key.0, rotations: rotations.into() })?;
                Ok(parse_peers(lines)?.peers().first().cloned())
            }
        }
    }

    pub(crate) fn known_peers(&self) -> Result<KnownPeers, TrustError> {
        match self {
            Self::Directory(trust) => trust.known_peers(),
            Self::Broker(channel) => parse_peers(call(channel, &Request::KnownPeers)?),
        }
    }
}

fn call<T: DeserializeOwned>(channel: &Channel, request: &Request) -> Result<T, TrustError> {
    let (response, _) = channel.call(request).map_err(TrustError::Broker)?;
    Ok(response)
}

fn parse_peers(lines: String) -> Result<KnownPeers, TrustError> {
    Ok(lines.parse()?)
}

impl Trust {
    /// Serves the requests of a confined process on `channel`, until that fails or is closed.
    ///
    /// Fails as described at [`Channel`].
    pub fn serve_delegate(&self, scope: &Scope, channel: &Channel) -> io::Result<()> {
        let to_io_error = |error: TrustError| io::Error::other(error.to_line());
        loop {
            match channel.receive()?.0 {
                Request::Delegate { key, binding } => {
                    channel.respond(self.delegate(PublicKey(key), &binding, scope).map_err(to_io_error), &[])?;
                }
                Request::Identify { key, rotations } => {
                    let peer = self.identify_peer(PublicKey(key), &rotations).map_err(to_io_error);
                    channel.respond(peer.map(|peer| peer.as_ref().map(Peer::to_string).unwrap_or_default()), &[])?;
                }
                Request::KnownPeers => {
                    channel.respond(self.known_peers().map(|known| known.to_string()).map_err(to_io_error), &[])?;
                }
            }
        }
    }

    fn delegate(&self, key: PublicKey, binding: &[u8; 32], scope: &Scope) -> Result<Credentials, TrustError> {
        // A rotation writes its file first, so this order finds the rotation that leads to the key.
        let delegation = Delegation::sign(&self.host_key()?, key, binding, scope);
        Ok(Credentials { rotations: self.rotations()?, delegation: Some(delegation) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handshake::{AcceptError, Accepted, ConnectError};
    use crate::known::Role;
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn source(trust: &Trust, scope: Option<Scope>) -> KeySource<'_> {
        let Some(scope) = scope else { return KeySource::Directory(trust) };
        let (own, broker) = Channel::pair().expect("create a channel");
        let trust = trust.clone();
        std::thread::spawn(move || trust.serve_delegate(&scope, &broker));
        KeySource::Broker(own)
    }

    /// Connects two hosts that know each other. Returns the name by which the server knows the client.
    fn connect(client: Option<Scope>, server: Option<Scope>, service: Service) -> Result<String, String> {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let [first, second] = ["a", "b"].map(|name| Trust::at(directory.path().join(name)));
        for (own, other) in [(&first, &second), (&second, &first)] {
            let key = other.key().expect("create the key");
            let peer = Peer { name: "other".into(), roles: vec![Role::Host], key, addresses: Vec::new() };
            own.update_known(|known| known.add(peer)).expect("add the peer");
        }
        // A process outlives the keys of its host.
        first.rotate().expect("rotate the key");
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let socket = TcpStream::connect(listener.local_addr().expect("get the address")).expect("connect");
        let accepted = listener.accept().expect("accept").0;
        std::thread::scope(|threads| {
            let server = threads.spawn(|| source(&second, server).accept(accepted, service, TIMEOUT));
            let connected = source(&first, client).connect_on(socket, service, TIMEOUT);
            match (connected, server.join().expect("join the thread")) {
                (Ok(_), Ok(Accepted::Stream(stream))) => Ok(stream.peer().name.clone()),
                (Err(error @ ConnectError::Role { .. }), _) => Err(error.to_string()),
                (_, Err(error @ AcceptError::Role { .. })) => Err(error.to_string()),
                other => panic!("unexpected result: {other:?}"),
            }
        })
    }

    #[test]
    fn delegation_is_good_for_its_own_job_and_workload_only() {
        let replica = |workload: &str| Some(Scope::Replica(workload.into()));
        let gateway = || Some(Scope::Gateway);
        for (client, server, service) in [
            (replica("db"), replica("db"), Service::Replication),
            (replica("db"), None, Service::Replication),
            (gateway(), gateway(), Service::GatewayLink),
            (None, gateway(), Service::GatewayLink),
        ] {
            assert_eq!(connect(client, server, service), Ok("other".into()));
        }
        for (client, server, service) in [
            (replica("db"), None, Service::Daemon),
            (replica("db"), None, Service::Witness),
            (replica("db"), None, Service::GatewayLink),
            (replica("db"), replica("web"), Service::Replication),
            (None, replica("db"), Service::Daemon),
            (None, replica("db"), Service::Witness),
            (gateway(), None, Service::Daemon),
            (gateway(), None, Service::Witness),
            (gateway(), replica("db"), Service::Replication),
        ] {
            let error = connect(client, server, service).expect_err("the peer is refused");
            assert!(error.contains("not authorised"), "{error}");
        }
    }

    #[test]
    fn delegation_is_bound_to_its_key_session_and_scope() {
        let (host, _) = HostKey::generate().expect("generate a key");
        let key = PublicKey([1; 32]);
        let binding = [2; 32];
        let delegation = Delegation::sign(&host, key, &binding, &Scope::Replica("db".into()));
        let credentials = |delegation| Credentials { rotations: Vec::new(), delegation: Some(delegation) };
        let valid = credentials(delegation.clone());
        assert_eq!(valid.host_key(key, &binding), Some(host.public()));
        assert_eq!(valid.host_key(PublicKey([3; 32]), &binding), None);
        assert_eq!(valid.host_key(key, &[3; 32]), None);
        assert_eq!(credentials(Delegation { scope: Scope::Gateway, ..delegation }).host_key(key, &binding), None);
    }
}
