//! Whom a host knows: a text file, one peer a line, that people may read and edit.
//!
//! ```text
//! # name     roles   key                                                    addresses
//! host-b     host    ed25519:Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE    10.1.0.2:7878
//! ```
//!
//! Invariants: a name stands for one key, a key for one name; a file with a line that cannot be read is refused whole,
//! with that line's number, so that a typing error lets nobody in and forgets nobody.

use crate::key::PublicKey;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// The longest name, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// The most addresses that a peer may have.
pub(crate) const ADDRESSES_MAX: usize = 16;
/// The longest address, in bytes: a host name and a port.
pub(crate) const ADDRESS_BYTES_MAX: usize = 260;

/// What a peer is, and so what it may do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Runs VMs: may send and take logs, and plug VMs into switches.
    Host,
    /// Runs `pollux serve switch`.
    Switch,
    /// Gives orders, and runs nothing.
    Operator,
    /// Runs `pollux serve witness`.
    Witness,
}

impl Role {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Host, Self::Switch, Self::Operator, Self::Witness];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Host => "host",
            Self::Switch => "switch",
            Self::Operator => "operator",
            Self::Witness => "witness",
        })
    }
}

impl FromStr for Role {
    type Err = KnownError;

    fn from_str(text: &str) -> Result<Self, KnownError> {
        let role = Self::ALL.into_iter().find(|role| role.to_string() == text);
        role.ok_or_else(|| KnownError::Role(text.chars().take(80).collect()))
    }
}

/// Somebody with a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// What people call it.
    pub name: String,
    /// What it is.
    pub roles: Vec<Role>,
    /// What it proves itself by.
    pub key: PublicKey,
    /// Where it has been told to listen: `HOST:PORT`. None for who only calls.
    pub addresses: Vec<String>,
}

impl Peer {
    /// Whether it is one of `roles`.
    #[must_use]
    pub fn is_any_of(&self, roles: &[Role]) -> bool {
        self.roles.iter().any(|role| roles.contains(role))
    }

    /// Whether it is known to be at that host, at whatever port.
    pub(crate) fn is_at(&self, ip: IpAddr) -> bool {
        let at = |address: &String| address.parse::<SocketAddr>().is_ok_and(|at| at.ip() == ip);
        self.addresses.iter().any(at)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let roles: Vec<_> = self.roles.iter().map(Role::to_string).collect();
        let addresses = if self.addresses.is_empty() { "-".into() } else { self.addresses.join(",") };
        write!(f, "{} {} {} {addresses}", self.name, roles.join(","), self.key)
    }
}

/// Why a file of peers, or a change to one, is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KnownError {
    /// not a role
    #[error("{0:?} is no role: there are host, switch, operator and witness")]
    Role(String),
    /// not a name
    #[error("{0:?} is no name: take letters, digits, `.`, `-` and `_`, at most {NAME_BYTES_MAX}")]
    Name(String),
    /// not an address
    #[error("{0:?} is no HOST:PORT")]
    Address(String),
    /// a line that cannot be read
    #[error("line {line}: {why}")]
    Line {
        /// Which.
        line: usize,
        /// What is wrong.
        why: String,
    },
    /// a name that another key has
    #[error(
        "{name} is known by another key (old: {old}, new: {new}). If it is the same host with a new key, forget the old one: pollux cluster trust forget {name}. If there are two of that name, give one another: pollux cluster trust name NEW"
    )]
    KeyChanged {
        /// Of whom.
        name: String,
        /// The key that is known.
        old: Box<PublicKey>,
        /// The key that was to be added.
        new: Box<PublicKey>,
    },
}

/// A name that may stand in the file.
pub(crate) fn check_name(name: &str) -> Result<(), KnownError> {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(good);
    if fits { Ok(()) } else { Err(KnownError::Name(name.chars().take(80).collect())) }
}

/// An address that may stand in the file.
pub(crate) fn check_address(address: &str) -> Result<(), KnownError> {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b',' && byte != b'#';
    let parts = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    let has_port = parts.is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port && address.len() <= ADDRESS_BYTES_MAX && address.bytes().all(is_plain) {
        return Ok(());
    }
    Err(KnownError::Address(address.chars().take(80).collect()))
}

/// The peers of one host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Known {
    peers: Vec<Peer>,
}

impl Known {
    /// Everybody.
    #[must_use]
    pub fn peers(&self) -> &[Peer] {
        &self.peers
    }

    /// Who has that key.
    #[must_use]
    pub fn by_key(&self, key: &PublicKey) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.key == *key)
    }

    /// Who has that name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.name == name)
    }

    /// Adds a peer. If its key is known already, that peer keeps its name, and has the roles of both; its addresses are the
    /// new ones, if there are any, and nobody else's.
    pub fn add(&mut self, peer: Peer) -> Result<(), KnownError> {
        check_name(&peer.name)?;
        peer.addresses.iter().try_for_each(|address| check_address(address))?;
        if let Some(other) = self.by_name(&peer.name).filter(|other| other.key != peer.key) {
            return Err(KnownError::KeyChanged {
                name: peer.name,
                old: other.key.into(),
                new: peer.key.into(),
            });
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
        known.addresses.truncate(ADDRESSES_MAX);
        Ok(())
    }

    /// `wanted`, or, if another key than `key` has that name, one with a number.
    #[must_use]
    pub fn free_name(&self, wanted: &str, key: &PublicKey) -> String {
        let short: String = wanted.chars().take(NAME_BYTES_MAX - 12).collect();
        let numbered = (2..).map(|n: u64| format!("{short}-{n}"));
        let is_free = |name: &String| self.by_name(name).is_none_or(|peer| peer.key == *key);
        std::iter::once(wanted.to_owned()).chain(numbered).find(is_free).unwrap_or_default()
    }

    /// Forgets who has that name; it was there. [`crate::Trust::forget`] does so for good.
    pub(crate) fn forget(&mut self, name: &str) -> Option<Peer> {
        let at = self.peers.iter().position(|peer| peer.name == name)?;
        Some(self.peers.remove(at))
    }

    /// Somebody's key is another one from now on.
    pub(crate) fn follow(&mut self, old: &PublicKey, new: PublicKey) {
        self.peers.iter_mut().filter(|peer| peer.key == *old).for_each(|peer| peer.key = new);
    }

    fn parse_line(text: &str) -> Result<Peer, String> {
        let words: Vec<_> = text.split_ascii_whitespace().collect();
        let [name, roles, key, addresses] = words[..] else {
            return Err("expected a name, roles, a key, and addresses or `-`".into());
        };
        let roles: Result<Vec<Role>, KnownError> = roles.split(',').map(str::parse).collect();
        let addresses: Vec<_> = match addresses {
            "-" => Vec::new(),
            list => list.split(',').map(str::to_owned).collect(),
        };
        if addresses.len() > ADDRESSES_MAX {
            return Err(format!("more than {ADDRESSES_MAX} addresses"));
        }
        let (name, roles) = (name.into(), roles.map_err(|error| error.to_string())?);
        let key = key.parse().map_err(|error: crate::KeyError| error.to_string())?;
        Ok(Peer { name, roles, key, addresses })
    }
}

impl FromStr for Known {
    type Err = KnownError;

    fn from_str(text: &str) -> Result<Self, KnownError> {
        let mut known = Self::default();
        for (number, text) in (1..).zip(text.lines()) {
            let text = text.split('#').next().unwrap_or_default().trim();
            if text.is_empty() {
                continue;
            }
            let wrong = |why: String| KnownError::Line { line: number, why };
            let peer = Self::parse_line(text).map_err(wrong)?;
            if known.by_key(&peer.key).is_some() {
                return Err(wrong("this key stands in an earlier line".into()));
            }
            known.add(peer).map_err(|error| wrong(error.to_string()))?;
        }
        Ok(known)
    }
}

impl fmt::Display for Known {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Whom this host knows: name, roles, key, addresses. `pollux cluster trust forget NAME` removes one."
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
    fn a_file_of_peers_reads_as_it_prints() {
        let mut known = Known::default();
        known.add(peer("a", 1, "10.1.0.2:7878")).expect("new");
        known.add(peer("b", 2, "")).expect("new");
        known.add(Peer { roles: vec![Role::Switch], ..peer("c", 1, "[::1]:7") }).expect("the same key as a");
        assert_eq!(known.free_name("a", &PublicKey([1; 32])), "a", "it is its own");
        assert_eq!(known.free_name("a", &PublicKey([3; 32])), "a-2");
        let text = known.to_string();
        assert_eq!(text.parse::<Known>(), Ok(known.clone()), "{text}");
        let a = known.by_name("a").expect("keeps its name");
        assert!(
            a.is_any_of(&[Role::Host]) && a.is_any_of(&[Role::Switch]) && !a.is_any_of(&[Role::Operator])
        );
        assert_eq!(a.addresses, ["[::1]:7", "10.1.0.2:7878"], "the newest first");
    }

    #[test]
    fn a_name_stands_for_one_key_until_it_is_forgotten_and_an_address_for_its_newest_peer() {
        let mut known = Known::default();
        known.add(peer("a", 1, "h:1")).expect("new");
        let error = known.add(peer("a", 2, "h:1")).expect_err("another key");
        assert!(matches!(&error, KnownError::KeyChanged { old, new, .. } if (old.0[0], new.0[0]) == (1, 2)));
        assert!(error.to_string().contains("pollux cluster trust forget a"), "{error}");
        known.add(peer("b", 2, "h:1")).expect("another name");
        assert!(known.by_name("a").expect("there").addresses.is_empty(), "somebody else is there now");
        assert!(known.forget("a").is_some() && known.forget("a").is_none());
        known.add(peer("a", 3, "")).expect("forgotten");
    }

    #[test]
    fn a_line_that_cannot_be_read_is_named_and_lets_nobody_in() {
        let good = peer("a", 1, "h:1").to_string();
        for wrong in [
            "a".to_owned(),
            good.replace("host", "king"),
            good.replace("h:1", "h"),
            good.replace("a host", "a/b host"),
            good.replace("ed25519:", "rsa:"),
            format!("{good} more"),
        ] {
            let error = format!("# first\n{}\n{wrong}\n", peer("z", 9, "")).parse::<Known>();
            assert!(matches!(error, Err(KnownError::Line { line: 3, .. })), "{wrong}: {error:?}");
        }
        let twice = format!("{good}\n{}", good.replace("a host", "b host"));
        assert!(twice.parse::<Known>().is_err(), "one key, two names");
    }
}
