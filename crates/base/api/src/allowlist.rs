//! The local paths that this user has named for a cluster's workload on this machine.
//!
//! An administrator of the cluster can put any path into a specification, and need not have this user's
//! rights on this machine.
//!
//! Invariant: a command uses a local path of a daemon's specification only if the allowlist has it. No
//! response of a daemon adds an entry, or selects the allowlist.

use crate::daemon::DaemonClient;
use crate::paths;
use crate::spec::{HostFiles, Machine, Spec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// One thing that a specification makes a command use on its own machine.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Entry {
    /// The path of a read-only mount.
    Bind(PathBuf),
    /// The path that a volume stands for. It includes the image beside that path.
    Volume(PathBuf),
    /// The directory of the history.
    History(PathBuf),
}

/// The entries for one workload.
pub type Allowlist = BTreeSet<Entry>;

/// Returns the entries that `spec` needs. Of its mounts, only those count that were read on `machine`.
#[must_use]
pub fn entries_of(spec: &Spec, machine: &str) -> Allowlist {
    let mut entries = Allowlist::new();
    let is_local = |files: &&HostFiles| files.machine.as_deref() == Some(machine);
    if let Machine::Native(native) = &spec.machine {
        let containers = native.all_containers();
        let binds = containers.iter().flat_map(|container| &container.binds).map(|bind| &bind.host);
        entries.extend(binds.filter(is_local).map(|files| Entry::Bind(files.path.clone())));
        let volumes = native.volumes.iter().filter_map(|volume| volume.host.as_ref());
        entries.extend(volumes.filter(is_local).map(|files| Entry::Volume(files.path.clone())));
    }
    entries.extend(spec.history.iter().map(|history| Entry::History(history.dir.clone())));
    entries
}

/// The file with the allowlist of one workload, in a directory that only this user can write to.
#[derive(Clone, Debug)]
pub struct AllowlistFile {
    directory: PathBuf,
    name: String,
}

impl AllowlistFile {
    /// The file for `workload` in the cluster that `daemon` reaches. Each state directory and each context has its own.
    #[must_use]
    pub fn of(daemon: &DaemonClient, workload: &str) -> Self {
        Self::in_directory(paths::allowlist_dir(), daemon, workload)
    }

    fn in_directory(directory: PathBuf, daemon: &DaemonClient, workload: &str) -> Self {
        let key = format!("{} {workload}", daemon.destination());
        Self { directory, name: format!("{}.json", pollux_fs::digest(key.as_bytes())) }
    }

    /// The location, for messages.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn checked_path(&self) -> io::Result<PathBuf> {
        paths::check_private(&self.directory, rustix::process::geteuid().as_raw())?;
        Ok(self.directory.join(&self.name))
    }

    /// Returns no entries if the file is missing or damaged, or if another user could have written it.
    #[must_use]
    pub fn read(&self) -> Allowlist {
        let bytes = self.checked_path().and_then(fs::read).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Replaces the entries. Without any, it removes the file.
    ///
    /// Fails if the file cannot be written or removed, or if another user can write to its directory.
    pub fn write(&self, entries: &Allowlist) -> io::Result<()> {
        if entries.is_empty() {
            let path = self.directory.join(&self.name);
            return if path.exists() { fs::remove_file(self.checked_path()?) } else { Ok(()) };
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        pollux_fs::replace(&self.checked_path()?, 0o600, &serde_json::to_vec(entries)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Remote;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn allowlist_is_private_to_its_user_cluster_and_workload() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("allowlists");
        let file = |daemon: &DaemonClient, workload| AllowlistFile::in_directory(directory.clone(), daemon, workload);
        let remote = |host: &str, ca: &str, token: &str| {
            DaemonClient::remote(Remote { hosts: vec![host.into()], ca: Some(ca.into()), token: token.into() })
        };
        let own = file(&remote("a", "ca", "token"), "web");
        let entries = Allowlist::from([Entry::Bind("/srv/conf".into())]);
        own.write(&entries).unwrap();
        assert_eq!(file(&remote("a", "ca", "next token"), "web").read(), entries);
        for other in [
            file(&remote("a", "ca", "token"), "db"),
            file(&remote("b", "ca", "token"), "web"),
            file(&remote("a", "other ca", "token"), "web"),
            file(&DaemonClient::local(Path::new("a")), "web"),
        ] {
            assert_eq!(other.read(), Allowlist::new());
        }

        fs::set_permissions(&directory, PermissionsExt::from_mode(0o777)).unwrap();
        assert_eq!(own.read(), Allowlist::new());
        assert!(own.write(&entries).is_err());
        fs::set_permissions(&directory, PermissionsExt::from_mode(0o700)).unwrap();
        own.write(&Allowlist::new()).unwrap();
        assert_eq!(directory.read_dir().unwrap().count(), 0);
    }
}
