//! The trust directory: this host's key, known peers and issued tokens.
//!
//! ```text
//!  key.pem        private key (mode 0600), created on first use
//!  known          known peers, one per line; editable
//!  tokens         hashes and state of issued tokens
//!  successions    this host's key rotations, each signed by the older key
//!  name, cluster  overrides the system's host name; the cluster name
//! ```
//!
//! The files are read for every new connection, so changes apply without a restart. Established connections
//! stay open.

use crate::file;
use crate::key::{HostKey, KeyError, PublicKey};
use crate::known::{KnownPeers, KnownPeersError, Peer, Role, check_name};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pollux_types::Hint;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Domain separator for key rotation signatures.
const ROTATION_CONTEXT: &[u8] = b"pollux key succession 1";
/// Number of rotations that a host announces. A peer that missed more must join again.
const MAX_ROTATIONS: usize = 8;
/// Parts of a file's mode (inode(7)).
const SET_GROUP_ID: u32 = 0o2000;
const GROUP_BITS: u32 = 0o070;
const OTHERS_BITS: u32 = 0o007;
/// Default for root, which may have no home directory when a workload starts at boot.
const ROOT_DIRECTORY: &str = "/var/lib/pollux/trust";

/// An error from using a trust directory.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// A file cannot be read or written.
    #[error("cannot access {path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The directory cannot be created or locked.
    #[error("cannot access the trust directory: {0}")]
    Directory(#[from] io::Error),
    /// Other users can access the private key.
    #[error("private key {0} is accessible to other users")]
    InsecurePermissions(PathBuf),
    /// The key cannot be parsed or generated.
    #[error("{path}: {source}")]
    Key {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: KeyError,
    },
    /// The known-peers file is invalid.
    #[error("{path}: {source}")]
    Known {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: KnownPeersError,
    },
    /// The requested change is invalid.
    #[error(transparent)]
    Refused(#[from] KnownPeersError),
    /// The broker, which reads the directory for a confined process, has failed.
    #[error("{0}")]
    Broker(io::Error),
}

impl Hint for TrustError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::InsecurePermissions(path) => Some(format!("run `chmod 600 {}`", path.display())),
            Self::Known { source, .. } => source.hint(),
            Self::Refused(error) => error.hint(),
            _ => None,
        }
    }
}

/// A key rotation, signed by the old key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct KeyRotation {
    old: [u8; 32],
    new: [u8; 32],
    signature: Vec<u8>,
}

impl KeyRotation {
    fn message(old: PublicKey, new: PublicKey) -> Vec<u8> {
        [ROTATION_CONTEXT, &old.0, &new.0].concat()
    }

    fn sign(old: &HostKey, new: PublicKey) -> Self {
        let signature = old.sign(&Self::message(old.public(), new));
        Self { old: old.public().0, new: new.0, signature }
    }

    fn is_valid(&self) -> bool {
        let old = PublicKey(self.old);
        let new = PublicKey(self.new);
        old.verify(&Self::message(old, new), &self.signature)
    }

    /// Returns the validly signed rotations in `announced` that lead to `key`, newest first.
    pub(crate) fn chain_to(announced: &[Self], key: PublicKey) -> impl Iterator<Item = &Self> {
        let mut current_key = key.0;
        let newest_first = announced.iter().rev().take(MAX_ROTATIONS);
        newest_first.take_while(move |rotation| {
            let is_link_valid = rotation.new == current_key && rotation.is_valid();
            current_key = rotation.old;
            is_link_valid
        })
    }

    /// Returns whether this rotation replaced `key`.
    pub(crate) fn starts_at(&self, key: PublicKey) -> bool {
        self.old == key.0
    }

    fn parse(line: &str) -> Option<Self> {
        let [old, new, signature] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let key = |text: &str| text.parse::<PublicKey>().ok().map(|key| key.0);
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        Some(Self { old: key(old)?, new: key(new)?, signature })
    }

    fn line(&self) -> String {
        let signature = URL_SAFE_NO_PAD.encode(&self.signature);
        format!("{} {} {signature}\n", PublicKey(self.old), PublicKey(self.new))
    }
}

/// A host's trust directory. Cheap to clone; files are read and created lazily.
///
/// An operation fails with `File` if a file cannot be read or written, or is larger than 1 MiB. One that writes fails
/// with `Directory` if the directory cannot be created or locked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trust {
    directory: PathBuf,
}

impl Trust {
    /// Uses the trust directory at `directory`.
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        Self { directory: directory.into() }
    }

    /// Returns the default location: `trust` in systemd's state directory for a service,
    /// `/var/lib/pollux/trust` for root, otherwise `pollux/trust` in `$XDG_STATE_HOME` or `~/.local/state`.
    #[must_use]
    pub fn default_directory() -> PathBuf {
        let env_path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(state_directory) = env_path("STATE_DIRECTORY") {
            // The variable may hold a colon-separated list.
            let first = state_directory.to_string_lossy().split(':').next().map(PathBuf::from).unwrap_or_default();
            return first.join("trust");
        }
        if rustix::process::geteuid().is_root() {
            return ROOT_DIRECTORY.into();
        }
        let state = env_path("XDG_STATE_HOME").or_else(|| Some(env_path("HOME")?.join(".local/state")));
        state.map_or_else(|| ROOT_DIRECTORY.into(), |state| state.join("pollux/trust"))
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns this host's public key, generating the pair if necessary.
    ///
    /// Fails with `InsecurePermissions` if the key file is accessible to other users, with `Key` if the key cannot be
    /// parsed or generated, or as described at [`Trust`].
    pub fn key(&self) -> Result<PublicKey, TrustError> {
        self.host_key().map(|key| key.public())
    }

    pub(crate) fn host_key(&self) -> Result<HostKey, TrustError> {
        let path = self.path("key.pem");
        if !path.exists() {
            self.with_lock(|| {
                // Another process may have created the key meanwhile.
                if path.exists() { Ok(()) } else { self.new_key().map(drop) }
            })?;
        }
        let metadata = std::fs::metadata(&path).map_err(|source| self.file_error("key.pem", source))?;
        let forbidden = if self.is_shared_with(metadata.gid()) { OTHERS_BITS } else { GROUP_BITS | OTHERS_BITS };
        if metadata.mode() & forbidden != 0 {
            return Err(TrustError::InsecurePermissions(path));
        }
        let text = self.read("key.pem")?.unwrap_or_default();
        HostKey::parse(&text).map_err(|source| TrustError::Key { path, source })
    }

    /// Returns whether the directory is meant to be shared with `group`, as its set-group-ID bit shows. Kubernetes sets
    /// that bit and the group's permissions on a whole volume, each time that it mounts one for a pod with `fsGroup`.
    fn is_shared_with(&self, group: u32) -> bool {
        self.directory
            .metadata()
            .is_ok_and(|directory| directory.mode() & SET_GROUP_ID != 0 && directory.gid() == group)
    }

    fn new_key(&self) -> Result<HostKey, TrustError> {
        let key_error = |source| TrustError::Key { path: self.path("key.pem"), source };
        let (key, text) = HostKey::generate().map_err(key_error)?;
        self.write("key.pem", &text)?;
        Ok(key)
    }

    /// Rotates this host's key and returns `[old, new]`. Peers that know the old key adopt the new one at the
    /// next handshake. Established connections are unaffected.
    ///
    /// Fails as [`Trust::key`] does.
    pub fn rotate(&self) -> Result<[PublicKey; 2], TrustError> {
        self.host_key()?;
        self.with_lock(|| {
            let old = self.host_key()?;
            let key_error = |source| TrustError::Key { path: self.path("key.pem"), source };
            let (new, text) = HostKey::generate().map_err(key_error)?;
            let mut rotations = self.rotations()?;
            rotations.push(KeyRotation::sign(&old, new.public()));
            let first_kept = rotations.len().saturating_sub(MAX_ROTATIONS);
            // Write the rotation first: after a crash between the writes, the old key is still valid.
            self.write("successions", &rotations[first_kept..].iter().map(KeyRotation::line).collect::<String>())?;
            self.write("key.pem", &text)?;
            Ok([old.public(), new.public()])
        })
    }

    /// Returns this host's key rotations, oldest first.
    pub(crate) fn rotations(&self) -> Result<Vec<KeyRotation>, TrustError> {
        Ok(self.read("successions")?.unwrap_or_default().lines().filter_map(KeyRotation::parse).collect())
    }

    /// Returns the configured name, or else the system's host name.
    #[must_use]
    pub fn name(&self) -> String {
        let configured = self.read("name").ok().flatten().map(|name| name.trim().to_owned());
        let system = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        let name = configured.filter(|name| check_name(name).is_ok()).unwrap_or_else(system);
        if check_name(&name).is_ok() { name } else { "host".into() }
    }

    /// Sets this host's name.
    ///
    /// Fails with `Refused` if the name is invalid, or as described at [`Trust`].
    pub fn set_name(&self, name: &str) -> Result<(), TrustError> {
        check_name(name)?;
        self.with_lock(|| self.write("name", &format!("{name}\n")))
    }

    /// Returns the name of this host's cluster, if any.
    ///
    /// Fails as described at [`Trust`].
    pub fn cluster(&self) -> Result<Option<String>, TrustError> {
        let cluster = self.read("cluster")?.map(|cluster| cluster.trim().to_owned());
        Ok(cluster.filter(|cluster| !cluster.is_empty()))
    }

    /// Sets the cluster name, or clears it with `None`.
    ///
    /// Fails with `Refused` if the name is invalid, or as described at [`Trust`].
    pub fn set_cluster(&self, cluster: Option<&str>) -> Result<(), TrustError> {
        cluster.map_or(Ok(()), check_name)?;
        self.with_lock(|| self.write("cluster", &cluster.map(|cluster| format!("{cluster}\n")).unwrap_or_default()))
    }

    /// Reads the known peers.
    ///
    /// Fails with `Known` if a line is invalid, or as described at [`Trust`].
    pub fn known_peers(&self) -> Result<KnownPeers, TrustError> {
        let text = self.read("known")?.unwrap_or_default();
        text.parse().map_err(|source| TrustError::Known { path: self.path("known"), source })
    }

    /// Modifies the known peers atomically, under the directory lock.
    ///
    /// Fails with `Refused`, and writes nothing, if `change` fails. It also fails as [`Trust::known_peers`] does.
    pub fn update_known<T>(
        &self,
        change: impl FnOnce(&mut KnownPeers) -> Result<T, KnownPeersError>,
    ) -> Result<T, TrustError> {
        self.with_lock(|| {
            let before = self.known_peers()?;
            let mut known = before.clone();
            let result = change(&mut known)?;
            if known != before {
                self.write("known", &known.to_string())?;
            }
            Ok(result)
        })
    }

    /// Removes the named peer and expires the tokens that it redeemed. Returns `None` if the name is unknown.
    ///
    /// Fails as [`Trust::known_peers`] does. The tokens may then have expired although the peer is still known.
    pub fn forget(&self, name: &str) -> Result<Option<Peer>, TrustError> {
        self.with_lock(|| {
            let mut known = self.known_peers()?;
            let Some(removed) = known.forget(name) else { return Ok(None) };
            // Expire the tokens first: after a crash between the writes, the peer is still listed and the
            // removal can be repeated.
            self.reassign_tokens(&removed.key, None)?;
            self.write("known", &known.to_string())?;
            Ok(Some(removed))
        })
    }

    /// Returns whether `key` is a former key of this host.
    ///
    /// Fails as described at [`Trust`].
    pub fn is_previous_key(&self, key: &PublicKey) -> Result<bool, TrustError> {
        Ok(self.rotations()?.iter().any(|rotation| rotation.starts_at(*key)))
    }

    /// Returns this host as a peer with all roles, so that its processes trust each other.
    pub(crate) fn local_peer(&self) -> Result<Peer, TrustError> {
        let roles = Role::ALL.to_vec();
        let addresses = Vec::new();
        Ok(Peer { name: self.name(), roles, key: self.key()?, addresses })
    }

    /// Returns the known peer for the authenticated `key`. If the rotations in `announced` lead from a known key to
    /// `key`, pins `key` in its place.
    pub(crate) fn identify_peer(&self, key: PublicKey, announced: &[KeyRotation]) -> Result<Option<Peer>, TrustError> {
        let local_peer = self.local_peer()?;
        if local_peer.key == key {
            return Ok(Some(local_peer));
        }
        let known = self.known_peers()?;
        if let Some(peer) = known.by_key(&key) {
            return Ok(Some(peer.clone()));
        }
        for rotation in KeyRotation::chain_to(announced, key) {
            let old = PublicKey(rotation.old);
            if let Some(peer) = known.by_key(&old) {
                tracing::warn!(peer = peer.name, %old, new = %key, "peer rotated its key");
                self.with_lock(|| {
                    let mut known = self.known_peers()?;
                    known.replace_key(&old, key);
                    self.reassign_tokens(&old, Some(key))?;
                    self.write("known", &known.to_string())
                })?;
                return Ok(Some(Peer { key, ..peer.clone() }));
            }
        }
        Ok(None)
    }

    pub(crate) fn with_lock<T>(&self, change: impl FnOnce() -> Result<T, TrustError>) -> Result<T, TrustError> {
        file::with_lock(&self.directory, change)
    }

    pub(crate) fn read(&self, name: &str) -> Result<Option<String>, TrustError> {
        file::read(&self.path(name)).map_err(|source| self.file_error(name, source))
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), TrustError> {
        file::write(&self.path(name), text).map_err(|source| self.file_error(name, source))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn file_error(&self, name: &str, source: io::Error) -> TrustError {
        TrustError::File { path: self.path(name), source }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn key_is_created_once_and_private() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let trust = Trust::at(directory.path().join("new"));
        let keys: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| trust.key().expect("create the key"))).collect();
            threads.into_iter().map(|key| key.join().expect("join the thread")).collect()
        });
        assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
        let path = trust.path("key.pem");
        let mode = |path: &Path| std::fs::metadata(path).expect("stat the file").permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(trust.directory())), (0o600, 0o700));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).expect("change the mode");
        let error = trust.key().expect_err("the key is group-readable").to_line();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn key_may_be_shared_with_the_group_of_a_set_group_id_directory() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let trust = Trust::at(directory.path().join("trust"));
        let key = trust.key().expect("create the key");
        let set_mode =
            |path: &Path, mode| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        set_mode(trust.directory(), 0o2770);
        set_mode(&trust.path("key.pem"), 0o660);
        assert_eq!(trust.key().expect("read the key"), key);
        set_mode(&trust.path("key.pem"), 0o664);
        assert!(matches!(trust.key(), Err(TrustError::InsecurePermissions(_))));
    }

    #[test]
    fn rotated_key_requires_signed_chain() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let [local, peer_host, unknown_host] = ["a", "b", "c"].map(|name| Trust::at(directory.path().join(name)));
        let old = peer_host.key().expect("create the key");
        let peer = Peer { name: "there".into(), roles: vec![Role::Host], key: old, addresses: Vec::new() };
        local.update_known(|known| known.add(peer)).expect("add the peer");
        unknown_host.rotate().expect("rotate the key");
        let [_, unknown_key] = unknown_host.rotate().expect("rotate the key");
        let announced = unknown_host.rotations().expect("read the rotations");
        assert_eq!(
            local.identify_peer(unknown_key, &announced).expect("look up the peer"),
            None,
            "the chain starts at an unknown key"
        );
        // Miss the maximum number of rotations.
        let newest = (0..MAX_ROTATIONS)
            .map(|_| peer_host.rotate().expect("rotate the key")[1])
            .fold(None, |_, key| Some(key))
            .expect("at least one rotation");
        let announced = peer_host.rotations().expect("read the rotations");
        let forged: Vec<_> = announced
            .iter()
            .cloned()
            .map(|mut rotation| {
                rotation.signature[0] ^= 1;
                rotation
            })
            .collect();
        assert_eq!(local.identify_peer(newest, &forged).expect("look up the peer"), None, "invalid signatures");
        assert_eq!(local.identify_peer(newest, &announced[1..]).expect("look up the peer"), None, "incomplete chain");
        let found = local.identify_peer(newest, &announced).expect("look up the peer").expect("the chain is valid");
        assert_eq!((found.name.as_str(), found.key), ("there", newest));
        assert_eq!(local.identify_peer(old, &[]).expect("look up the peer"), None, "the old key is no longer known");
        assert!(local.identify_peer(newest, &[]).expect("look up the peer").is_some(), "the new key is pinned");
    }
}
