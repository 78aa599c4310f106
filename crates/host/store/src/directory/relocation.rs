//! A directory as the source or the target of a move; see [`pollux_arbiter::relocation`].
//!
//! A write of the marker is a `rename(2)` under `flock(2)`. Claims and entries take no lock: their writers read the marker
//! again after their `link`.

use super::kv::{MAX_LIST_ATTEMPTS, parse_version_file_name, version_file_name};
use super::{DirectoryError, DirectoryStore, FILE_MODE, ID_FILE_NAME, claim_file_name, parse_generation};
use pollux_arbiter::kv::{EntryVersion, Revision, validate_entry};
use pollux_arbiter::relocation::{Change, Item, Movable};
use pollux_arbiter::{Marker, encode, encode_marker, validate_name};
use pollux_types::Generation;
use rustix::fs::{FlockOperation, OFlags};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

const LOCK_FILE_NAME: &str = ".move-lock";

/// Returns the workload and the generation if `name` is that of a claim file.
fn parse_claim_file_name(name: &str) -> Option<(&str, Generation)> {
    let (vm, _) = name.rsplit_once(".generation-")?;
    validate_name(vm).ok()?;
    Some((vm, parse_generation(name, vm)?))
}

impl DirectoryStore {
    /// Returns a descriptor that holds the lock until it is closed.
    fn lock(&self) -> Result<OwnedFd, DirectoryError> {
        let lock = || {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW;
            let file = rustix::fs::openat(&*self.directory(), LOCK_FILE_NAME, flags, FILE_MODE)?;
            rustix::io::retry_on_intr(|| rustix::fs::flock(&file, FlockOperation::LockExclusive))?;
            Ok(file)
        };
        lock().map_err(|source: io::Error| DirectoryError::Io { path: self.path.join(LOCK_FILE_NAME), source })
    }

    fn clear(&self) -> Result<(), DirectoryError> {
        for name in self.file_names("")? {
            if parse_claim_file_name(&name).is_some() || parse_version_file_name(&name).is_some() {
                self.unlink(&name)?;
            }
        }
        Ok(())
    }

    /// Writes all files before it syncs the first one, so that they share a commit of the file system's journal.
    fn add(&self, items: &[Item]) -> Result<(), DirectoryError> {
        let mut written = Vec::new();
        for item in items {
            let (name, bytes) = match item {
                Item::Claim(claim) => (claim_file_name(&claim.vm, claim.generation), encode(claim)),
                Item::Entry { key, value } => {
                    validate_entry(key, value)?;
                    let revision = Revision(1);
                    let version =
                        EntryVersion { key: key.clone(), revision, writer: [0; 8], value: Some(value.clone()) };
                    (version_file_name(key, revision.0), version.encode())
                }
            };
            self.write_via_temp_file(&name, &bytes, |file, directory, temp_name| {
                written.push(file.try_clone()?);
                Ok(rustix::fs::renameat(directory, temp_name, directory, &name)?)
            })?;
        }
        written
            .iter()
            .try_for_each(File::sync_all)
            .map_err(|source| DirectoryError::Io { path: self.path.clone(), source })
    }

    /// Returns the content, or `None` if a file has disappeared since the listing.
    fn try_export(&self) -> Result<Option<Vec<Item>>, DirectoryError> {
        let mut items = Vec::new();
        for name in self.file_names("")? {
            let Some((vm, generation)) = parse_claim_file_name(&name) else { continue };
            let Some(claim) = self.get_claim(vm, generation)? else { return Ok(None) };
            items.push(Item::Claim(claim));
        }
        for (key, versions) in self.list_versions("")? {
            let Some(newest) = versions.keys().next_back() else { continue };
            let Some(version) = self.read_version(&key, *newest)? else { return Ok(None) };
            items.extend(version.value.map(|value| Item::Entry { key, value }));
        }
        Ok(Some(items))
    }
}

impl Movable for DirectoryStore {
    type Error = DirectoryError;

    fn marker(&mut self) -> Result<Option<Marker>, DirectoryError> {
        self.follow_path();
        match self.read_marker() {
            Err(DirectoryError::NotInitialized { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    fn write(&mut self, expected: Option<&Marker>, change: Change<'_>, new: &Marker) -> Result<bool, DirectoryError> {
        self.follow_path();
        let _lock = self.lock()?;
        let found = self.marker()?;
        if found.as_ref() == expected {
            match change {
                Change::None => {}
                Change::Clear => self.clear()?,
                Change::Add(items) => self.add(items)?,
            }
            if change != Change::None {
                self.sync_directory()?;
            }
            self.write_via_temp_file(ID_FILE_NAME, &encode_marker(new), |file, directory, temp_name| {
                file.sync_all()?;
                Ok(rustix::fs::renameat(directory, temp_name, directory, ID_FILE_NAME)?)
            })?;
        } else if found.as_ref() != Some(new) {
            return Ok(false);
        }
        self.sync_directory()?;
        self.opened().id = new.id;
        Ok(true)
    }

    fn export(&mut self) -> Result<Vec<Item>, DirectoryError> {
        // The process that has sealed the store may not have made that durable yet.
        self.sync_directory()?;
        for _ in 0..MAX_LIST_ATTEMPTS {
            if let Some(items) = self.try_export()? {
                return Ok(items);
            }
        }
        Err(self.contention_error())
    }
}
