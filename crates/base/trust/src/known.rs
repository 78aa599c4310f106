//! The known-peers file: an editable text file with one peer per line.
//!
//! ```text
//! # name     roles   key                                                    addresses
//! host-b     host    ed25519:Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE    10.1.0.2:7878
//! ```
//!
//! Names and keys map one to one. An invalid line rejects the entire file, so a typo cannot silently add or
//! drop a peer.

use crate::key::PublicKey;
use pollux_types::Hint;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

const MAX_NAME_BYTES: usize = 64;
/// Maximum number of addresses per peer.
pub(crate) const MAX_ADDRESSES: usize = 16;
/// Maximum length of `HOST:PORT`.
pub(crate) const MAX_ADDRESS_BYTES: usize = 260;

/// A peer's role, which determines the services it may use or provide.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Runs workloads: may send and receive replication logs.
    Host,
    /// Sends requests but runs no workloads.
    Operator,
    /// Runs `pollux serve witness`.
    Witness,
    /// Is the gateway of a Kubernetes node: may only bring the connections of clients.
    Gateway,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 4] = [Self::Host, Self::Operator, Self::Witness, Self::Gateway];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Host => "host",
            Self::Operator => "operator",
            Self::Witness => "witness",
            Self::Gateway => "gateway",
        })
    }
}

impl FromStr for Role {
    type Err = KnownPeersError;

    fn from_str(text: &str) -> Result<Self, KnownPeersError> {
        let role = Self::ALL.into_iter().find(|role| role.to_string() == text);
        role.ok_or_else(|| KnownPeersError::Role(text.chars().take(80).collect()))
    }
}

/// A known peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Display name, unique among the known peers.
    pub name: String,
    /// The roles granted to the peer.
    pub roles: Vec<Role>,
    /// The pinned public key.
    pub key: PublicKey,
    /// Listening addresses as `HOST:PORT`. Empty for a peer that is only a client.
    pub addresses: Vec<String>,
}

impl Peer {
    /// Returns whether the peer has one of `roles`.
    #[must_use]
    pub fn has_any_role(&self, roles: &[Role]) -> bool {
        self.roles.iter().any(|role| roles.contains(role))
    }

    /// Returns whether one of the peer's addresses has this IP address.
    pub(crate) fn has_ip(&self, ip: IpAddr) -> bool {
        let matches_ip = |address: &String| address.parse::<SocketAddr>().is_ok_and(|matches_ip| matches_ip.ip() == ip);
        self.addresses.iter().any(matches_ip)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let roles: Vec<_> = self.roles.iter().map(Role::to_string).collect();
        let addresses = if self.addresses.is_empty() { "-".into() } else { self.addresses.join(",") };
        write!(f, "{} {} {} {addresses}", self.name, roles.join(","), self.key)
    }
}

/// An error from parsing or modifying the known peers.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KnownPeersError {
    /// Invalid role.
    #[error("invalid role {0:?}: expected host, operator, witness or gateway")]
    Role(String),
    /// Invalid name.
    #[error("invalid name {0:?}: expected 1 to {MAX_NAME_BYTES} letters, digits, `.`, `-` or `_`")]
    Name(String),
    /// Invalid address.
    #[error("invalid address {0:?}: expected HOST:PORT")]
    Address(String),
    /// Invalid line in the file.
    #[error("line {line}: {reason}")]
    Line {
        /// Line number, starting at 1.
        line: usize,
        /// The cause.
        reason: String,
    },
    /// The name is registered with another key.
    #[error("{name} is already registered with another key (old: {old}, new: {new})")]
    KeyChanged {
        /// The conflicting name.
        name: String,
        /// The pinned key.
        old: Box<PublicKey>,
        /// The rejected key.
        new: Box<PublicKey>,
    },
}

impl Hint for KnownPeersError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::KeyChanged { name, .. } => Some(format!(
                "if the host has a new key, run `pollux cluster trust forget {name}`; if two hosts share the name, \
                 rename one with `pollux cluster trust name NEW`"
            )),
            _ => None,
        }
    }
}

/// Validates a peer name.
pub(crate) fn check_name(name: &str) -> Result<(), KnownPeersError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed);
    if is_valid { Ok(()) } else { Err(KnownPeersError::Name(name.chars().take(80).collect())) }
}

/// Validates a `HOST:PORT` address.
pub(crate) fn check_address(address: &str) -> Result<(), KnownPeersError> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b',' && byte != b'#';
    let parts = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    let has_port = parts.is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port && address.len() <= MAX_ADDRESS_BYTES && address.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(KnownPeersError::Address(address.chars().take(80).collect()))
}

/// The peers that a host knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownPeers {
    peers: Vec<Peer>,
}

impl KnownPeers {
    /// Returns all peers.
    #[must_use]
    pub fn peers(&self) -> &[Peer] {
        &self.peers
    }

    /// Looks up a peer by key.
    #[must_use]
    pub fn by_key(&self, key: &PublicKey) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.key == *key)
    }

    /// Looks up a peer by name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.name == name)
    }

    /// Adds a peer. If the key is already known, keeps the existing name and merges roles and addresses.
    /// Removes the new addresses from all other peers.
    ///
    /// Fails, and changes nothing, with `Name` or `Address` if one is invalid, and with `KeyChanged` if a peer with
    /// another key has the name.
    pub fn add(&mut self, peer: Peer) -> Result<(), KnownPeersError> {
        check_name(&peer.name)?;
        peer.addresses.iter().try_for_each(|address| check_address(address))?;
        if let Some(other) = self.by_name(&peer.name).filter(|other| other.key != peer.key) {
            return Err(KnownPeersError::KeyChanged { name: peer.name, old: other.key.into(), new: peer.key.into() });
        }
        for other in &mut self.peers {
            other.addresses.retain(|address| !peer.addresses.contains(address));
        }
        let Some(known) = self.peers.iter_mut().find(|known| known.key == peer.key) else {
            self.peers.push(peer);
            return Ok(());
        };
        known.roles.extend(peer.roles);
        known.roles.sort();
        known.roles.dedup();
        let old = std::mem::replace(&mut known.addresses, peer.addresses);
        known.addresses.extend(old);
        known.addresses.truncate(MAX_ADDRESSES);
        Ok(())
    }

    /// Returns `wanted`, with a numeric suffix if a different key already has that name.
    #[must_use]
    pub fn unique_name(&self, wanted: &str, key: &PublicKey) -> String {
        let truncated: String = wanted.chars().take(MAX_NAME_BYTES - 12).collect();
        let numbered = (2..).map(|n: u64| format!("{truncated}-{n}"));
        let is_free = |name: &String| self.by_name(name).is_none_or(|peer| peer.key == *key);
        std::iter::once(wanted.to_owned()).chain(numbered).find(is_free).unwrap_or_default()
    }

    /// Removes and returns the named peer. [`crate::Trust::forget`] also persists the removal.
    pub(crate) fn forget(&mut self, name: &str) -> Option<Peer> {
        let index = self.peers.iter().position(|peer| peer.name == name)?;
        Some(self.peers.remove(index))
    }

    /// Replaces a peer's key after a rotation.
    pub(crate) fn replace_key(&mut self, old: &PublicKey, new: PublicKey) {
        for peer in self.peers.iter_mut().filter(|peer| peer.key == *old) {
            peer.key = new;
        }
    }

    fn parse_line(text: &str) -> Result<Peer, String> {
        let fields: Vec<_> = text.split_ascii_whitespace().collect();
        let [name, roles, key, addresses] = fields[..] else {
            return Err("expected four fields: name, roles, key, and addresses or `-`".into());
        };
        let roles: Result<Vec<Role>, KnownPeersError> = roles.split(',').map(str::parse).collect();
        let addresses: Vec<_> = match addresses {
            "-" => Vec::new(),
            list => list.split(',').map(str::to_owned).collect(),
        };
        if addresses.len() > MAX_ADDRESSES {
            return Err(format!("more than {MAX_ADDRESSES} addresses"));
        }
        let name = name.into();
        let roles = roles.map_err(|error| error.to_string())?;
        let key = key.parse().map_err(|error: crate::KeyError| error.to_string())?;
        Ok(Peer { name, roles, key, addresses })
    }
}

impl FromStr for KnownPeers {
    type Err = KnownPeersError;

    fn from_str(text: &str) -> Result<Self, KnownPeersError> {
        let mut known = Self::default();
        for (number, text) in (1..).zip(text.lines()) {
            let text = text.split('#').next().unwrap_or_default().trim();
            if text.is_empty() {
                continue;
            }
            let invalid = |reason: String| KnownPeersError::Line { line: number, reason };
            let peer = Self::parse_line(text).map_err(invalid)?;
            if known.by_key(&peer.key).is_some() {
                return Err(invalid("duplicate key".into()));
            }
            known.add(peer).map_err(|error| invalid(error.to_line()))?;
        }
        Ok(known)
    }
}

impl fmt::Display for KnownPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Known peers: name, roles, key, addresses. Remove one with `pollux cluster trust \
             forget NAME`."
        )?;
        self.peers.iter().try_for_each(|peer| writeln!(f, "{peer}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(name: &str, key: u8, address: &str) -> Peer {
        let addresses = if address.is_empty() { vec![] } else { vec![address.into()] };
        Peer { name: name.into(), roles: vec![Role::Host], key: PublicKey([key; 32]), addresses }
    }

    #[test]
    fn known_peers_round_trip() {
        let mut known = KnownPeers::default();
        known.add(peer("a", 1, "10.1.0.2:7878")).expect("add peer a");
        known.add(peer("b", 2, "")).expect("add peer b");
        known
            .add(Peer { roles: vec![Role::Witness], ..peer("c", 1, "[::1]:7") })
            .expect("merge an entry with the same key into peer a");
        assert_eq!(known.unique_name("a", &PublicKey([1; 32])), "a", "a key keeps its own name");
        assert_eq!(known.unique_name("a", &PublicKey([3; 32])), "a-2");
        let text = known.to_string();
        assert_eq!(text.parse::<KnownPeers>(), Ok(known.clone()), "{text}");
        let a = known.by_name("a").expect("peer a keeps its name");
        assert!(
            a.has_any_role(&[Role::Host]) && a.has_any_role(&[Role::Witness]) && !a.has_any_role(&[Role::Operator])
        );
        assert_eq!(a.addresses, ["[::1]:7", "10.1.0.2:7878"], "the newest address comes first");
    }

    #[test]
    fn names_are_unique_and_addresses_move_to_newest_peer() {
        let mut known = KnownPeers::default();
        known.add(peer("a", 1, "h:1")).expect("add peer a");
        let error = known.add(peer("a", 2, "h:1")).expect_err("the name has another key");
        assert!(matches!(&error, KnownPeersError::KeyChanged { old, new, .. } if (old.0[0], new.0[0]) == (1, 2)));
        assert!(error.to_line().contains("pollux cluster trust forget a"), "{error}");
        known.add(peer("b", 2, "h:1")).expect("add peer b");
        assert!(known.by_name("a").expect("find peer a").addresses.is_empty(), "the address moved to b");
        assert!(known.forget("a").is_some() && known.forget("a").is_none());
        known.add(peer("a", 3, "")).expect("reuse the removed name");
    }

    #[test]
    fn invalid_line_rejects_file_with_line_number() {
        let valid_line = peer("a", 1, "h:1").to_string();
        for invalid in [
            "a".to_owned(),
            valid_line.replace("host", "king"),
            valid_line.replace("h:1", "h"),
            valid_line.replace("a host", "a/b host"),
            valid_line.replace("ed25519:", "rsa:"),
            format!("{valid_line} more"),
        ] {
            let error = format!("# first\n{}\n{invalid}\n", peer("z", 9, "")).parse::<KnownPeers>();
            assert!(matches!(error, Err(KnownPeersError::Line { line: 3, .. })), "{invalid}: {error:?}");
        }
        let duplicate_key_file = format!("{valid_line}\n{}", valid_line.replace("a host", "b host"));
        assert!(duplicate_key_file.parse::<KnownPeers>().is_err(), "a duplicate key is rejected");
    }
}
