//! A trust folder: this host's key, whom it knows, and the tokens that it has given out.
//!
//! ```text
//!  key.pem      the private key (mode 0600), made when it is first needed
//!  known        the peers, one a line; people may edit it
//!  tokens       hashes of tokens that were given out, and what became of them
//!  successions  which key of this host's followed which, signed by the older one
//!  name, cluster   this host's name, if it is not the system's; the cluster that it belongs to
//! ```
//!
//! Invariant: the files are read again for every connection, so that a change counts from the next one on, and no VM has to
//! stop for it. Connections that stand are not cut.

use crate::file;
use crate::key::{HostKey, KeyError, PublicKey};
use crate::known::{Known, KnownError, Peer, Role, check_name};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// What is signed when one key follows another begins like this, so that a signature for anything else is none.
const SUCCESSION: &[u8] = b"pollux key succession 1";
/// How many changes of its key a host still tells of. Who has not been in touch for longer has to be joined again.
const SUCCESSIONS_MAX: usize = 8;
/// Where the folder is for root, who may have no home when a VM is started at boot.
const ROOT_FOLDER: &str = "/var/lib/pollux/trust";

/// What is wrong with a trust folder.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// a file cannot be used
    #[error("cannot use {path}: {source}")]
    File {
        /// Which.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// the folder cannot be used
    #[error("cannot use the trust folder: {0}")]
    Folder(#[from] io::Error),
    /// the key may be read by others
    #[error("{0} may be read by others: chmod 600 {0}")]
    Open(PathBuf),
    /// the key is no key
    #[error("{path}: {source}")]
    Key {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: KeyError,
    },
    /// the peers cannot be read
    #[error("{path}: {source}")]
    Known {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: KnownError,
    },
    /// a change is refused
    #[error(transparent)]
    Refused(#[from] KnownError),
}

/// One key of a host's followed another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Succession {
    old: [u8; 32],
    new: [u8; 32],
    signature: Vec<u8>,
}

impl Succession {
    fn message(old: PublicKey, new: PublicKey) -> Vec<u8> {
        [SUCCESSION, &old.0, &new.0].concat()
    }

    fn sign(old: &HostKey, new: PublicKey) -> Self {
        let signature = old.sign(&Self::message(old.public(), new));
        Self { old: old.public().0, new: new.0, signature }
    }

    fn is_good(&self) -> bool {
        let (old, new) = (PublicKey(self.old), PublicKey(self.new));
        old.has_signed(&Self::message(old, new), &self.signature)
    }

    /// The steps of `said` that lead to `key`, the last one first, as far as they are signed.
    pub(crate) fn lead(said: &[Self], key: PublicKey) -> impl Iterator<Item = &Self> {
        let mut at = key.0;
        let steps = said.iter().rev().take(SUCCESSIONS_MAX);
        steps.take_while(move |step| {
            let leads = step.new == at && step.is_good();
            at = step.old;
            leads
        })
    }

    /// Whether it is `key` that was followed.
    pub(crate) fn leads_from(&self, key: PublicKey) -> bool {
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

/// A host's trust folder. Cheap to clone; nothing is read or made before it is needed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trust {
    folder: PathBuf,
}

impl Trust {
    /// The trust that is kept in `folder`.
    pub fn at(folder: impl Into<PathBuf>) -> Self {
        Self { folder: folder.into() }
    }

    /// Where this user's trust is kept if nothing else is said: for a service, `trust` in the state directory that systemd
    /// gives it; `/var/lib/pollux/trust` for root; else `pollux/trust` in `$XDG_STATE_HOME` or `~/.local/state`.
    #[must_use]
    pub fn default_folder() -> PathBuf {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(given) = set("STATE_DIRECTORY") {
            // Several are separated by colons.
            let first = given.to_string_lossy().split(':').next().map(PathBuf::from).unwrap_or_default();
            return first.join("trust");
        }
        if rustix::process::geteuid().is_root() {
            return ROOT_FOLDER.into();
        }
        let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")));
        state.map_or_else(|| ROOT_FOLDER.into(), |state| state.join("pollux/trust"))
    }

    /// The folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// This host's public key. The pair is made if there is none.
    pub fn key(&self) -> Result<PublicKey, TrustError> {
        self.host_key().map(|key| key.public())
    }

    pub(crate) fn host_key(&self) -> Result<HostKey, TrustError> {
        let path = self.path("key.pem");
        if !path.exists() {
            self.locked(|| {
                // Another process may have been faster.
                if path.exists() { Ok(()) } else { self.new_key().map(drop) }
            })?;
        }
        let readable = std::fs::metadata(&path).map_err(|source| self.fault("key.pem", source))?;
        if readable.permissions().mode() & 0o077 != 0 {
            return Err(TrustError::Open(path));
        }
        let text = self.read("key.pem")?.unwrap_or_default();
        HostKey::parse(&text).map_err(|source| TrustError::Key { path, source })
    }

    fn new_key(&self) -> Result<HostKey, TrustError> {
        let refused = |source| TrustError::Key { path: self.path("key.pem"), source };
        let (key, text) = HostKey::generate().map_err(refused)?;
        self.write("key.pem", &text)?;
        Ok(key)
    }

    /// Gives this host a new key, and returns the old one and the new one. Peers that know the old one take the new one
    /// over when this host next speaks to them; connections that stand are not touched.
    pub fn rotate(&self) -> Result<[PublicKey; 2], TrustError> {
        self.host_key()?;
        self.locked(|| {
            let old = self.host_key()?;
            let refused = |source| TrustError::Key { path: self.path("key.pem"), source };
            let (new, text) = HostKey::generate().map_err(refused)?;
            let mut successions = self.successions()?;
            successions.push(Succession::sign(&old, new.public()));
            let kept = successions.len().saturating_sub(SUCCESSIONS_MAX);
            // In this order: a succession to a key that never came says nothing of the present one.
            self.write("successions", &successions[kept..].iter().map(Succession::line).collect::<String>())?;
            self.write("key.pem", &text)?;
            Ok([old.public(), new.public()])
        })
    }

    /// Which keys of this host's led to the one that it has.
    pub(crate) fn successions(&self) -> Result<Vec<Succession>, TrustError> {
        Ok(self.read("successions")?.unwrap_or_default().lines().filter_map(Succession::parse).collect())
    }

    /// What this host calls itself: what was set, else the system's name.
    #[must_use]
    pub fn name(&self) -> String {
        let set = self.read("name").ok().flatten().map(|name| name.trim().to_owned());
        let system = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        let name = set.filter(|name| check_name(name).is_ok()).unwrap_or_else(system);
        if check_name(&name).is_ok() { name } else { "host".into() }
    }

    /// Sets that name.
    pub fn set_name(&self, name: &str) -> Result<(), TrustError> {
        check_name(name)?;
        self.locked(|| self.write("name", &format!("{name}\n")))
    }

    /// The cluster that this host belongs to, if it does: the name that its founder gave it.
    pub fn cluster(&self) -> Result<Option<String>, TrustError> {
        let cluster = self.read("cluster")?.map(|cluster| cluster.trim().to_owned());
        Ok(cluster.filter(|cluster| !cluster.is_empty()))
    }

    /// Sets it, or (`None`) leaves it.
    pub fn set_cluster(&self, cluster: Option<&str>) -> Result<(), TrustError> {
        cluster.map_or(Ok(()), check_name)?;
        self.locked(|| {
            self.write("cluster", &cluster.map(|cluster| format!("{cluster}\n")).unwrap_or_default())
        })
    }

    /// Whom this host knows.
    pub fn known(&self) -> Result<Known, TrustError> {
        let text = self.read("known")?.unwrap_or_default();
        text.parse().map_err(|source| TrustError::Known { path: self.path("known"), source })
    }

    /// Changes whom this host knows: all of it or nothing, whatever others change at the same time.
    pub fn change<T>(
        &self,
        change: impl FnOnce(&mut Known) -> Result<T, KnownError>,
    ) -> Result<T, TrustError> {
        self.locked(|| {
            let before = self.known()?;
            let mut known = before.clone();
            let done = change(&mut known)?;
            if known != before {
                self.write("known", &known.to_string())?;
            }
            Ok(done)
        })
    }

    /// Forgets who has that name, for good: the token that has let it in does so no more. `None`: nobody has.
    pub fn forget(&self, name: &str) -> Result<Option<Peer>, TrustError> {
        self.locked(|| {
            let mut known = self.known()?;
            let Some(gone) = known.forget(name) else { return Ok(None) };
            // In this order: who is cut off in between finds it known still, and forgets it again.
            self.pass_tokens(&gone.key, None)?;
            self.write("known", &known.to_string())?;
            Ok(Some(gone))
        })
    }

    /// Whether `key` was this host's before it got the one that it has.
    pub fn has_had(&self, key: &PublicKey) -> Result<bool, TrustError> {
        Ok(self.successions()?.iter().any(|step| step.leads_from(*key)))
    }

    /// This host as a peer of its own: processes of one host know each other.
    pub(crate) fn own(&self) -> Result<Peer, TrustError> {
        let (roles, addresses) = (Role::ALL.to_vec(), Vec::new());
        Ok(Peer { name: self.name(), roles, key: self.key()?, addresses })
    }

    /// Who has proven to have `key`, if this host knows it. `said`: which keys of the peer's followed which, by its own
    /// word; where they lead from a key that is known to `key`, that one is known from now on.
    pub(crate) fn recognise(&self, key: PublicKey, said: &[Succession]) -> Result<Option<Peer>, TrustError> {
        let own = self.own()?;
        if own.key == key {
            return Ok(Some(own));
        }
        let known = self.known()?;
        if let Some(peer) = known.by_key(&key) {
            return Ok(Some(peer.clone()));
        }
        for step in Succession::lead(said, key) {
            let old = PublicKey(step.old);
            if let Some(peer) = known.by_key(&old) {
                tracing::warn!(peer = peer.name, %old, new = %key, "a peer has a new key, signed by its old one");
                self.locked(|| {
                    let mut known = self.known()?;
                    known.follow(&old, key);
                    self.pass_tokens(&old, Some(key))?;
                    self.write("known", &known.to_string())
                })?;
                return Ok(Some(Peer { key, ..peer.clone() }));
            }
        }
        Ok(None)
    }

    pub(crate) fn locked<T>(&self, change: impl FnOnce() -> Result<T, TrustError>) -> Result<T, TrustError> {
        file::locked(&self.folder, change)
    }

    pub(crate) fn read(&self, name: &str) -> Result<Option<String>, TrustError> {
        file::read(&self.path(name)).map_err(|source| self.fault(name, source))
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), TrustError> {
        file::write(&self.path(name), text).map_err(|source| self.fault(name, source))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    fn fault(&self, name: &str, source: io::Error) -> TrustError {
        TrustError::File { path: self.path(name), source }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_made_once_whoever_asks_first_and_only_its_user_may_read_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let trust = Trust::at(folder.path().join("new"));
        let keys: Vec<_> = std::thread::scope(|scope| {
            let asking: Vec<_> = (0..8).map(|_| scope.spawn(|| trust.key().expect("made"))).collect();
            asking.into_iter().map(|key| key.join().expect("no panic")).collect()
        });
        assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
        let path = trust.path("key.pem");
        let mode = |path: &Path| std::fs::metadata(path).expect("there").permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(trust.folder())), (0o600, 0o700));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).expect("ours");
        let error = trust.key().expect_err("others may read it").to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn a_peer_with_a_new_key_is_known_by_what_its_old_key_has_signed_and_by_nothing_else() {
        let folder = tempfile::tempdir().expect("a folder");
        let [here, there, elsewhere] = ["a", "b", "c"].map(|name| Trust::at(folder.path().join(name)));
        let old = there.key().expect("made");
        let peer = Peer { name: "there".into(), roles: vec![Role::Host], key: old, addresses: Vec::new() };
        here.change(|known| known.add(peer)).expect("new");
        elsewhere.rotate().expect("a new key");
        let [_, stranger] = elsewhere.rotate().expect("a new key");
        let said = elsewhere.successions().expect("readable");
        assert_eq!(here.recognise(stranger, &said).expect("readable"), None, "of keys that nobody knows");
        // Out of touch for as many changes as are told of.
        let newest = (0..SUCCESSIONS_MAX)
            .map(|_| there.rotate().expect("a new key")[1])
            .fold(None, |_, key| Some(key))
            .expect("some");
        let said = there.successions().expect("readable");
        let forged: Vec<_> = said
            .iter()
            .cloned()
            .map(|mut step| {
                step.signature[0] ^= 1;
                step
            })
            .collect();
        assert_eq!(here.recognise(newest, &forged).expect("readable"), None, "not signed");
        assert_eq!(here.recognise(newest, &said[1..]).expect("readable"), None, "one is missing");
        let found = here.recognise(newest, &said).expect("readable").expect("it follows");
        assert_eq!((found.name.as_str(), found.key), ("there", newest));
        assert_eq!(here.recognise(old, &[]).expect("readable"), None, "the old key is nobody's any more");
        assert!(here.recognise(newest, &[]).expect("readable").is_some(), "and the new one is known now");
    }
}
