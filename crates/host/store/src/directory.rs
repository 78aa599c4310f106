//! The directory back end: a directory on shared storage with a store ID file and one claim file per generation. The
//! key-value store ([`kv`]) uses the same directory.
//!
//! To become primary for a generation (failover number), a replica creates that generation's file: its *claim*. The
//! replica named in the file is the generation's *holder*.
//!
//! The atomic test-and-set is a `link(2)` of a complete, synced temporary file to the generation's name. It fails with
//! `EEXIST` if the name exists, on local file systems and on every NFS version (`O_EXCL` needs NFSv3, and `rename`
//! would overwrite). A lost NFS reply can make a successful `link` report `EEXIST`, so the winner is always determined
//! by *reading* the file.
//!
//! Invariants:
//! - The directory is opened once, so later mounts and unmounts cannot redirect the store. It is opened again only if
//!   its path leads to another directory with the same store ID, which a process that starts then would use.
//! - Only [`DirectoryStore::init`] and a [move](relocation) write the ID file. A directory without one is not a store.
//! - A write is confirmed only if the store is still active after its `link`. A move seals the store before it lists the
//!   files, so it copies every confirmed write.
//! - A claim is decided only if the store ID is unchanged and the previous generation has the holder that the claimant
//!   expects (`has_predecessor`). Otherwise the store counts as unreachable.
//!
//! Any call may hang on a dead file server. Callers that must not block use a separate thread.

mod kv;
mod relocation;

use crate::random::random_bytes;
use pollux_arbiter::kv::EntryError;
use pollux_arbiter::{
    Arbiter, ArbiterId, Claim, ClaimError, Decision, MAX_GENERATION, Marker, MarkerState, decide, decode,
    decode_marker, encode, encode_marker, has_predecessor,
};
use pollux_types::{Generation, Hint};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RawDir, StatxFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// The name of the file that identifies a directory as a store.
pub const ID_FILE_NAME: &str = "pollux-arbiter";
/// The name prefix of temporary files.
const TEMP_PREFIX: &str = ".claiming.";
/// A temporary file older than this, by this host's clock, was left by a dead process.
const MAX_TEMP_AGE: Duration = Duration::from_secs(3600);
/// Read limit for a claim or the ID file, far above their actual size.
const MAX_FILE_BYTES: u64 = 16 << 10;
/// The buffer of `getdents64(2)`.
const LISTING_BUFFER_BYTES: usize = 64 << 10;
/// Claims contain a secret, so only the owner and group may read them.
const FILE_MODE: Mode = Mode::from_raw_mode(0o640);
/// The mode of a directory that `init` creates.
const DIRECTORY_MODE: u32 = 0o770;

/// A store in a directory. It implements primary election (`Arbiter`) and `KvStore`.
///
/// An operation fails with `Io` if the directory or a file cannot be accessed, with `Damaged` if a file that it reads
/// is invalid, and with `OtherVersion` if that file is from another version of Pollux.
#[derive(Clone, Debug)]
pub struct DirectoryStore {
    /// The path at the time of opening, used only in messages.
    path: PathBuf,
    /// Shared between clones, so that they all follow a store that was restored or replaced.
    opened: Arc<Mutex<OpenDirectory>>,
    /// Entry versions from the last listing.
    version_cache: kv::VersionCache,
    /// When `wait` last found a change.
    changed_at: Option<std::time::Instant>,
}

#[derive(Debug)]
struct OpenDirectory {
    fd: Arc<OwnedFd>,
    id: ArbiterId,
}

/// An error of the directory back end.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// An I/O error.
    #[error("cannot access the store at {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// A file has invalid content.
    #[error("store file {path} is damaged ({reason}); workloads cannot run until it is repaired")]
    Damaged { path: PathBuf, reason: String },
    /// A file has a format that this version does not know.
    #[error("cannot read the store file {path}: it has the format {header:?}, from another version of Pollux")]
    OtherVersion { path: PathBuf, header: String },
    /// The store's ID file is missing.
    #[error("store {path} is not initialized")]
    NotInitialized { path: PathBuf },
    /// The store has moved away, or is still moving here.
    #[error("store {path} {}", marker.state)]
    Inactive { path: PathBuf, marker: Marker },
    /// The store's ID has changed since it was opened.
    #[error("store {path} was replaced: its ID is {found}, expected {expected}")]
    IdMismatch {
        path: PathBuf,
        /// The ID that is now stored.
        found: ArbiterId,
        /// The ID when the store was opened.
        expected: ArbiterId,
    },
    /// A concurrent update made the outcome of a write unknown.
    #[error("{key} in {path} was updated concurrently, so the outcome of the write is unknown")]
    ConcurrentUpdate { path: PathBuf, key: String },
    /// The key or value to write is invalid.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// A witness client sent an invalid claim.
    #[error("invalid claim in request: {0}")]
    InvalidClaim(ClaimError),
}

impl Hint for DirectoryError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Io { .. } => {
                Some(format!("all hosts need read and write access to the store directory; {}", crate::LOST_STORE_HINT))
            }
            Self::Damaged { .. } => Some("remove the file if its VM is not running anywhere".into()),
            Self::OtherVersion { .. } => Some("upgrade Pollux on this host".into()),
            Self::NotInitialized { path, .. } => Some(format!(
                "if the shared storage is mounted and the store is new, run `pollux cluster store init {}` once, \
                 on one host; {}",
                path.display(),
                crate::LOST_STORE_HINT
            )),
            Self::IdMismatch { .. } => Some(crate::LOST_STORE_HINT.into()),
            Self::ConcurrentUpdate { .. } => Some("read it again".into()),
            _ => None,
        }
    }
}

fn decode_error(path: PathBuf, error: ClaimError) -> DirectoryError {
    match error {
        ClaimError::Version(header) => DirectoryError::OtherVersion { path, header },
        other => DirectoryError::Damaged { path, reason: other.to_string() },
    }
}

fn claim_file_name(vm: &str, generation: Generation) -> String {
    format!("{vm}.generation-{generation}")
}

/// Returns the generation if `name` is a claim file of `vm`. The match is exact, because another workload's name may
/// have the same prefix.
fn parse_generation(name: &str, vm: &str) -> Option<Generation> {
    let digits = name.strip_prefix(vm)?.strip_prefix(".generation-")?;
    let generation = Generation(digits.parse().ok()?);
    (claim_file_name(vm, generation) == name).then_some(generation)
}

impl DirectoryStore {
    /// Initializes `directory` as a store and returns its ID. An existing store keeps its ID.
    ///
    /// Fails as described at [`DirectoryStore`].
    pub fn init(directory: &Path) -> Result<ArbiterId, DirectoryError> {
        let id = random_bytes().map_err(|source| DirectoryError::Io { path: directory.into(), source })?;
        let id = ArbiterId(id);
        let store = Self::create(directory, id)?;
        match store.create_file(ID_FILE_NAME, &encode_marker(&Marker::new(id))) {
            Err(DirectoryError::Io { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {}
            result => result?,
        }
        store.sync_directory()?;
        Ok(store.read_marker()?.id)
    }

    /// Opens `directory` as a location to which the store `id` can move, and creates it if it is missing.
    ///
    /// Fails with `Io` if the directory cannot be created or opened.
    pub fn create(directory: &Path, id: ArbiterId) -> Result<Self, DirectoryError> {
        use std::os::unix::fs::DirBuilderExt;
        let io_error = |source| DirectoryError::Io { path: directory.into(), source };
        std::fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(directory).map_err(io_error)?;
        Self::open_directory(directory, id)
    }

    /// Opens a store that [`DirectoryStore::init`] has initialized.
    ///
    /// Fails with `NotInitialized` if the directory has no ID file, or as described at [`DirectoryStore`].
    pub fn open(directory: &Path) -> Result<Self, DirectoryError> {
        let store = Self::open_directory(directory, ArbiterId::default())?;
        let id = store.read_marker()?.id;
        store.opened().id = id;
        Ok(store)
    }

    /// Returns how long ago the ID file was created. A restore from a copy of the files creates it again.
    ///
    /// Fails with `Io` if the file cannot be examined.
    pub fn uptime(&self) -> Result<Duration, DirectoryError> {
        let path = self.id_file();
        let flags = StatxFlags::BTIME | StatxFlags::CTIME;
        let stat = rustix::fs::statx(&*self.directory(), ID_FILE_NAME, AtFlags::empty(), flags)
            .map_err(|errno| DirectoryError::Io { path, source: errno.into() })?;
        // Not every file system has the time of creation.
        let has_birth_time = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::BTIME);
        let time = if has_birth_time { stat.stx_btime } else { stat.stx_ctime };
        let created = Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec);
        Ok(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(created))
    }

    fn opened(&self) -> MutexGuard<'_, OpenDirectory> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn directory(&self) -> Arc<OwnedFd> {
        self.opened().fd.clone()
    }

    pub(crate) fn open_directory(path: &Path, id: ArbiterId) -> Result<Self, DirectoryError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(CWD, path, flags, Mode::empty())
            .map_err(|errno| DirectoryError::Io { path: path.into(), source: errno.into() })?;
        Ok(Self {
            path: path.into(),
            opened: Arc::new(Mutex::new(OpenDirectory { fd: Arc::new(directory), id })),
            version_cache: Default::default(),
            changed_at: None,
        })
    }

    fn id_file(&self) -> PathBuf {
        self.path.join(ID_FILE_NAME)
    }

    fn read_marker(&self) -> Result<Marker, DirectoryError> {
        let path = self.id_file();
        match self.read_file(ID_FILE_NAME, MAX_FILE_BYTES) {
            Ok(bytes) => decode_marker(&bytes).map_err(|error| decode_error(path, error)),
            Err(source) if source.kind() == io::ErrorKind::NotFound => {
                Err(DirectoryError::NotInitialized { path: self.path.clone() })
            }
            Err(source) => Err(DirectoryError::Io { path, source }),
        }
    }

    /// Follows a store that was restored or replaced at the same path.
    fn follow_path(&self) {
        let expected = self.id();
        if let Ok(at_path) = Self::open_directory(&self.path, expected) {
            // A file system that is mounted again may have another device number.
            let inode = |store: &Self| rustix::fs::fstat(&*store.directory()).map(|stat| stat.st_ino).ok();
            if inode(&at_path) != inode(self) && at_path.read_marker().is_ok_and(|marker| marker.id == expected) {
                tracing::warn!(path = %self.path.display(), "the store's directory was replaced by a copy");
                self.opened().fd = at_path.directory();
            }
        }
    }

    /// Fails if the store's ID has changed, or if the store is not active.
    fn check_marker(&self) -> Result<(), DirectoryError> {
        self.follow_path();
        let expected = self.id();
        let marker = self.read_marker()?;
        if marker.id != expected {
            return Err(DirectoryError::IdMismatch { path: self.path.clone(), found: marker.id, expected });
        }
        if marker.state != MarkerState::Active {
            return Err(DirectoryError::Inactive { path: self.path.clone(), marker });
        }
        Ok(())
    }

    /// Calls `visit` with the name and the inode number of each file whose name starts with `prefix`. Every daemon does this
    /// many times a second, so the other files cost no allocation.
    fn visit_files(&self, prefix: &str, visit: &mut dyn FnMut(&[u8], u64)) -> Result<(), DirectoryError> {
        let io_error = |errno: Errno| DirectoryError::Io { path: self.path.clone(), source: errno.into() };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(&*self.directory(), ".", flags, Mode::empty()).map_err(io_error)?;
        let mut buffer = Vec::with_capacity(LISTING_BUFFER_BYTES);
        let mut files = RawDir::new(directory, buffer.spare_capacity_mut());
        while let Some(file) = files.next() {
            let file = match file {
                Ok(file) => file,
                // A directory that was removed is empty.
                Err(Errno::NOENT) => break,
                Err(Errno::INTR) => continue,
                Err(errno) => return Err(io_error(errno)),
            };
            let name = file.file_name().to_bytes();
            if name.starts_with(prefix.as_bytes()) {
                visit(name, file.ino());
            }
        }
        Ok(())
    }

    /// Lists the names and inode numbers of the files whose names start with `prefix`.
    fn list_files(&self, prefix: &str) -> Result<Vec<(String, u64)>, DirectoryError> {
        // An NFS client lists its cached names until it learns of a new change time (nfs(5), "Directory entry caching").
        // After an error, that only takes longer.
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let _ = rustix::fs::statx(&*self.directory(), "", flags, StatxFlags::CTIME | StatxFlags::MTIME);
        let mut files = Vec::new();
        self.visit_files(prefix, &mut |name, inode| {
            if let Ok(name) = str::from_utf8(name) {
                files.push((name.to_owned(), inode));
            }
        })?;
        Ok(files)
    }

    fn file_names(&self, prefix: &str) -> Result<Vec<String>, DirectoryError> {
        Ok(self.list_files(prefix)?.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns the claim with the highest generation of `vm`, if any.
    ///
    /// Fails as described at [`DirectoryStore`].
    pub fn newest(&self, vm: &str) -> Result<Option<Claim>, DirectoryError> {
        match self.file_names(vm)?.iter().filter_map(|name| parse_generation(name, vm)).max() {
            None => Ok(None),
            Some(generation) if generation > MAX_GENERATION => Err(DirectoryError::Damaged {
                path: self.path.join(claim_file_name(vm, generation)),
                reason: format!("generation {generation} is out of range"),
            }),
            Some(generation) => self.read_claim(vm, generation).map(Some),
        }
    }

    /// Returns the claim on `generation`, if any. Opens the file by name, because a directory listing may be
    /// stale.
    ///
    /// Fails as described at [`DirectoryStore`].
    pub fn get_claim(&self, vm: &str, generation: Generation) -> Result<Option<Claim>, DirectoryError> {
        match self.read_claim(vm, generation) {
            Err(DirectoryError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn read_claim(&self, vm: &str, generation: Generation) -> Result<Claim, DirectoryError> {
        let name = claim_file_name(vm, generation);
        let path = self.path.join(&name);
        let bytes = self
            .read_file(&name, MAX_FILE_BYTES)
            .map_err(|source| DirectoryError::Io { path: path.clone(), source })?;
        let claim = decode(&bytes).map_err(|error| decode_error(path.clone(), error))?;
        if (claim.vm.as_str(), claim.generation) != (vm, generation) {
            let reason = format!("it contains the claim on generation {} of {}", claim.generation, claim.vm);
            return Err(DirectoryError::Damaged { path, reason });
        }
        Ok(claim)
    }

    fn read_file(&self, name: &str, max_bytes: u64) -> io::Result<Vec<u8>> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = File::from(rustix::fs::openat(&*self.directory(), name, flags, Mode::empty())?);
        let mut bytes = Vec::new();
        file.take(max_bytes).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Creates the file `name` atomically, with its content synced. Fails if the file exists.
    fn create_file(&self, name: &str, bytes: &[u8]) -> Result<(), DirectoryError> {
        self.write_via_temp_file(name, bytes, |file, directory, temp_name| {
            file.sync_all()?;
            Ok(rustix::fs::linkat(directory, temp_name, directory, name, AtFlags::empty())?)
        })
    }

    fn write_via_temp_file(
        &self,
        name: &str,
        bytes: &[u8],
        publish: impl FnOnce(&File, &OwnedFd, &str) -> io::Result<()>,
    ) -> Result<(), DirectoryError> {
        let io_error = |source| DirectoryError::Io { path: self.path.join(name), source };
        let salt = u64::from_le_bytes(random_bytes().map_err(io_error)?);
        // The random suffix keeps two processes, even of the same holder, from writing to one temporary file.
        let temp_name = format!("{TEMP_PREFIX}{name}.{salt:016x}");
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let directory = self.directory();
        let file = rustix::fs::openat(&*directory, &temp_name, flags, FILE_MODE);
        let mut file = File::from(file.map_err(|errno| io_error(errno.into()))?);
        let written = file.write_all(bytes);
        let result = written.and_then(|()| publish(&file, &directory, &temp_name));
        let _ = rustix::fs::unlinkat(&*directory, &temp_name, AtFlags::empty());
        result.map_err(io_error)
    }

    /// Claims a generation with an atomic test-and-set. Blocks for as long as the storage does.
    ///
    /// Fails with `NotInitialized`, `IdMismatch` or `Inactive` if the store was emptied, replaced or moved, or as described at
    /// [`DirectoryStore`]. The claim may have been recorded despite an error.
    pub fn record_claim(&self, requested: &Claim) -> Result<Decision, DirectoryError> {
        self.check_marker()?;
        let predecessor = match requested.generation.0.checked_sub(1) {
            Some(predecessor) => self.get_claim(&requested.vm, Generation(predecessor))?,
            None => None,
        };
        if !has_predecessor(predecessor.as_ref(), requested) {
            let path = self.path.display();
            let Claim { vm, generation, .. } = requested;
            tracing::warn!(
                "{path} lacks the claim that precedes generation {generation} of {vm}; the store \
                 was replaced, restored or emptied"
            );
            return Ok(Decision::WrongStore);
        }
        match self.create_file(&claim_file_name(&requested.vm, requested.generation), &encode(requested)) {
            Err(DirectoryError::Io { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {}
            result => result?,
        }
        let decision = decide(&self.read_claim(&requested.vm, requested.generation)?, requested);
        self.check_marker()?;
        match &decision {
            // Sync even if the file already existed: an earlier call by this holder may have failed before
            // its sync.
            Decision::Won => self.sync_directory()?,
            Decision::Lost { holder } => {
                tracing::info!(vm = requested.vm, generation = %requested.generation, %holder, "generation is already claimed");
            }
            Decision::WrongStore => {}
        }
        Ok(decision)
    }

    fn sync_directory(&self) -> Result<(), DirectoryError> {
        let io_error = |errno: Errno| DirectoryError::Io { path: self.path.clone(), source: errno.into() };
        rustix::fs::fsync(&*self.directory()).map_err(io_error)
    }

    fn unlink(&self, name: &str) -> Result<(), DirectoryError> {
        match rustix::fs::unlinkat(&*self.directory(), name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(DirectoryError::Io { path: self.path.join(name), source: errno.into() }),
        }
    }

    /// Deletes the claims of `vm` on the generations before `end`, oldest first, and returns their number.
    pub(crate) fn remove_claims(&self, vm: &str, end: Generation) -> Result<usize, DirectoryError> {
        self.check_marker()?;
        let mut generations = Vec::from_iter(self.file_names(vm)?.iter().filter_map(|name| parse_generation(name, vm)));
        generations.retain(|generation| *generation < end);
        generations.sort_unstable();
        for generation in &generations {
            self.unlink(&claim_file_name(vm, *generation))?;
        }
        self.sync_directory()?;
        Ok(generations.len())
    }

    /// Removes the temporary files of crashed claimants and old tombstones, and returns their number.
    ///
    /// Safe to call at any time: a claimant whose temporary file is removed fails to link it, and retries.
    ///
    /// Fails as described at [`DirectoryStore`].
    pub fn sweep(&self) -> Result<usize, DirectoryError> {
        let mut removed = 0;
        for name in &self.file_names(TEMP_PREFIX)? {
            if self.is_expired(name)? {
                self.unlink(name)?;
                removed += 1;
            }
        }
        Ok(removed + self.sweep_entries()?)
    }

    /// Returns whether a file was last modified more than [`MAX_TEMP_AGE`] ago, by this host's clock.
    fn is_expired(&self, name: &str) -> Result<bool, DirectoryError> {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec;
        match rustix::fs::statat(&*self.directory(), name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => Ok(now.saturating_sub(stat.st_mtime) > MAX_TEMP_AGE.as_secs() as i64),
            Err(Errno::NOENT) => Ok(false),
            Err(errno) => Err(DirectoryError::Io { path: self.path.join(name), source: errno.into() }),
        }
    }
}

impl Arbiter for DirectoryStore {
    type Error = DirectoryError;

    fn id(&self) -> ArbiterId {
        self.opened().id
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, DirectoryError> {
        Self::record_claim(self, requested)
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, DirectoryError> {
        self.check_marker()?;
        Self::newest(self, vm)
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, DirectoryError> {
        self.check_marker()?;
        Self::get_claim(self, vm, generation)
    }

    fn probe(&mut self, vm: &str) -> Result<(), DirectoryError> {
        self.check_marker()?;
        let salt = random_bytes().map_err(|source| DirectoryError::Io { path: self.path.clone(), source })?;
        let name = format!("{TEMP_PREFIX}{vm}.probe-{:016x}", u64::from_le_bytes(salt));
        self.create_file(&name, b"probe\n")?;
        let synced = self.sync_directory();
        self.unlink(&name)?;
        synced
    }
}

#[cfg(test)]
mod tests;
