//! The arbiter on storage that all hosts reach: a folder with a marker and one file per generation. The registry's files
//! are beside them ([`registry`]).
//!
//! The atomic test-and-set is `link(2)` of a complete, synced temporary file to the generation's name: it fails
//! with `EEXIST` if the name exists, on a local file system and on every version of NFS (where `O_EXCL` needs v3
//! and `rename` would replace). An NFS reply that was lost makes a successful `link` look like `EEXIST`, so the
//! winner is always decided by *reading* the file: whoever's identity stands in it has won. A name once given is
//! never removed by a running VM, so nobody wins a generation twice.
//!
//! Invariant: an arbiter is a place and not a path. The folder is opened once and held; its path is never looked up
//! again, so that a mount that comes or goes below the path changes nothing. Nothing is made silently: a folder
//! without a marker ([`FileArbiter::init`] makes it) is no arbiter, and a claim is decided only where the marker is
//! the one that was there at first, and the generation before is held by whom the claimant knows
//! ([`pollux_arbiter::follows`]). Everything else is "cannot be reached".
//!
//! Every call may hang on a dead server: whoever must not hang asks from a thread of its own.

mod registry;

use crate::fault;
use crate::random::random_bytes;
use pollux_arbiter::registry::EntryError;
use pollux_arbiter::{
    Arbiter, ArbiterId, Claim, ClaimError, Decision, GENERATION_MAX, decide, decode, decode_marker, encode,
    encode_marker, follows,
};
use pollux_types::Generation;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The file that makes a folder an arbiter.
pub const MARKER: &str = "pollux-arbiter";
/// How the names of files begin that are not claims yet.
const UNFINISHED: &str = ".claiming.";
/// An unfinished claim that is older, by this host's clock, belongs to a process that is gone.
const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(3600);
/// Longest file that is read: far more than a claim has.
const FILE_BYTES_MAX: u64 = 4096;
/// Claims hold a secret: for the owner and the group of the folder.
const FILE_MODE: Mode = Mode::from_raw_mode(0o640);
/// The folder that `init` makes.
const FOLDER_MODE: u32 = 0o770;

/// A folder of claims.
#[derive(Clone, Debug)]
pub struct FileArbiter {
    /// As it was called when it was opened: for people.
    path: PathBuf,
    folder: Arc<OwnedFd>,
    id: ArbiterId,
    /// Versions of entries, as they were listed last.
    read: registry::Read,
}

/// Why the arbiter's folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ArbiterError {
    /// It cannot be read.
    #[error("cannot use the arbiter folder {path}: {source}; both hosts must reach it and may write to it")]
    Io {
        /// The folder or file.
        path: PathBuf,
        /// The host's answer.
        source: io::Error,
    },
    /// A claim in it makes no sense.
    #[error(
        "the file {path} is damaged ({what}); nothing will run while it is. If no instance of the VM runs anywhere, remove it"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// It is no arbiter.
    #[error(
        "{path} is no arbiter: it has no marker. If the shared storage is mounted there and it is new, run \"pollux cluster store init {path}\", once, on one host"
    )]
    NoMarker {
        /// The folder.
        path: PathBuf,
    },
    /// It has become another one.
    #[error("{path} is no longer the arbiter that it was: its marker says {found}, not {wanted}")]
    AnotherArbiter {
        /// The folder.
        path: PathBuf,
        /// What the marker says.
        found: ArbiterId,
        /// What it said.
        wanted: ArbiterId,
    },
    /// Others were at it at the same time.
    #[error("{key} in {path} was changed while it was written; whether it was is not known: read it again")]
    Overtaken {
        /// The folder.
        path: PathBuf,
        /// The entry.
        key: String,
    },
    /// What is to be written will not do.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// Somebody asks for a claim that is none.
    #[error("it is asked for a claim that is none: {0}")]
    Asked(ClaimError),
}

fn name_of(vm: &str, generation: Generation) -> String {
    format!("{vm}.generation-{generation}")
}

/// The generation that the file `name` is `vm`'s claim on. Other VMs may have names that begin alike.
fn generation_of(name: &str, vm: &str) -> Option<Generation> {
    let digits = name.strip_prefix(vm)?.strip_prefix(".generation-")?;
    let generation = Generation(digits.parse().ok()?);
    (name_of(vm, generation) == name).then_some(generation)
}

impl FileArbiter {
    /// Makes `folder` an arbiter, once; one that is one already stays the one that it is.
    pub fn init(folder: &Path) -> Result<ArbiterId, ArbiterError> {
        use std::os::unix::fs::DirBuilderExt;
        let fault = |source| ArbiterError::Io { path: folder.into(), source };
        std::fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(folder).map_err(fault)?;
        let id = ArbiterId(random_bytes().map_err(fault)?);
        let arbiter = Self::hold(folder, id)?;
        match arbiter.put(MARKER, &encode_marker(id)) {
            Err(ArbiterError::Io { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {}
            put => put?,
        }
        arbiter.sync_folder()?;
        arbiter.marker()
    }

    /// Uses `folder`, which [`FileArbiter::init`] has made an arbiter.
    pub fn open(folder: &Path) -> Result<Self, ArbiterError> {
        let mut arbiter = Self::hold(folder, ArbiterId::default())?;
        arbiter.id = arbiter.marker()?;
        Ok(arbiter)
    }

    fn hold(path: &Path, id: ArbiterId) -> Result<Self, ArbiterError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = rustix::fs::openat(CWD, path, flags, Mode::empty())
            .map_err(|errno| ArbiterError::Io { path: path.into(), source: errno.into() })?;
        Ok(Self { path: path.into(), folder: Arc::new(folder), id, read: registry::Read::new() })
    }

    fn marker(&self) -> Result<ArbiterId, ArbiterError> {
        let path = self.path.join(MARKER);
        match fault::strike().and_then(|()| self.bytes(MARKER, FILE_BYTES_MAX)) {
            Ok(bytes) => {
                decode_marker(&bytes).map_err(|error| ArbiterError::Damaged { path, what: error.to_string() })
            }
            Err(source) if source.kind() == io::ErrorKind::NotFound => {
                Err(ArbiterError::NoMarker { path: self.path.clone() })
            }
            Err(source) => Err(ArbiterError::Io { path, source }),
        }
    }

    /// Fails unless the folder still is the arbiter that it was at first.
    fn check_marker(&self) -> Result<(), ArbiterError> {
        let found = self.marker()?;
        if found == self.id {
            return Ok(());
        }
        let (path, wanted) = (self.path.clone(), self.id);
        Err(ArbiterError::AnotherArbiter { path, found, wanted })
    }

    /// The names of its files, and their inodes.
    fn files(&self) -> Result<Vec<(String, u64)>, ArbiterError> {
        let fault = |errno: Errno| ArbiterError::Io { path: self.path.clone(), source: errno.into() };
        let mut files = Vec::new();
        for entry in Dir::read_from(&*self.folder).map_err(fault)? {
            let entry = entry.map_err(fault)?;
            files.extend(entry.file_name().to_str().map(|name| (name.to_owned(), entry.ino())));
        }
        Ok(files)
    }

    fn names(&self) -> Result<Vec<String>, ArbiterError> {
        Ok(self.files()?.into_iter().map(|(name, _)| name).collect())
    }

    /// The highest generation anybody has ever held, if any.
    pub fn newest(&self, vm: &str) -> Result<Option<Claim>, ArbiterError> {
        match self.names()?.iter().filter_map(|name| generation_of(name, vm)).max() {
            None => Ok(None),
            Some(generation) if generation > GENERATION_MAX => Err(ArbiterError::Damaged {
                path: self.path.join(name_of(vm, generation)),
                what: format!("no VM has come to generation {generation}"),
            }),
            Some(generation) => self.read(vm, generation).map(Some),
        }
    }

    /// The claim on one generation, if anybody has made it. Asks the storage by name: a listing may come from a cache.
    pub fn standing(&self, vm: &str, generation: Generation) -> Result<Option<Claim>, ArbiterError> {
        match self.read(vm, generation) {
            Err(ArbiterError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn read(&self, vm: &str, generation: Generation) -> Result<Claim, ArbiterError> {
        let name = name_of(vm, generation);
        let path = self.path.join(&name);
        let bytes = self
            .bytes(&name, FILE_BYTES_MAX)
            .map_err(|source| ArbiterError::Io { path: path.clone(), source })?;
        let claim =
            decode(&bytes).map_err(|e| ArbiterError::Damaged { path: path.clone(), what: e.to_string() })?;
        if (claim.vm.as_str(), claim.generation) != (vm, generation) {
            let what = format!("it is the claim on generation {} of {}", claim.generation, claim.vm);
            return Err(ArbiterError::Damaged { path, what });
        }
        Ok(claim)
    }

    fn bytes(&self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = File::from(rustix::fs::openat(&*self.folder, name, flags, Mode::empty())?);
        let mut bytes = Vec::new();
        file.take(bytes_max).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Puts a whole, synced file into the folder under a name that is free; fails if it is not.
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), ArbiterError> {
        self.place(name, bytes, |file, folder, unfinished| {
            file.sync_all()?;
            Ok(rustix::fs::linkat(folder, unfinished, folder, name, AtFlags::empty())?)
        })
    }

    /// Puts a whole file into the folder in the place of one that may be there. It may not outlive a power loss.
    fn replace_file(&self, name: &str, bytes: &[u8]) -> Result<(), ArbiterError> {
        self.place(name, bytes, |_, folder, unfinished| {
            Ok(rustix::fs::renameat(folder, unfinished, folder, name)?)
        })
    }

    fn place(
        &self,
        name: &str,
        bytes: &[u8],
        give_name: impl FnOnce(&File, &OwnedFd, &str) -> io::Result<()>,
    ) -> Result<(), ArbiterError> {
        let fault = |source| ArbiterError::Io { path: self.path.join(name), source };
        let salt = u64::from_le_bytes(random_bytes().map_err(fault)?);
        // Of its own even among the processes of one holder: a file that two write is nobody's claim.
        let unfinished = format!("{UNFINISHED}{name}.{salt:016x}");
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&*self.folder, &unfinished, flags, FILE_MODE);
        let mut file = File::from(file.map_err(|errno| fault(errno.into()))?);
        let written = file.write_all(bytes);
        let placed = written.and_then(|()| give_name(&file, &self.folder, &unfinished));
        let _ = rustix::fs::unlinkat(&*self.folder, &unfinished, AtFlags::empty());
        placed.map_err(fault)
    }

    /// Test-and-set. May block for as long as the storage does.
    pub fn claim(&self, wanted: &Claim) -> Result<Decision, ArbiterError> {
        self.check_marker()?;
        let before = match wanted.generation.0.checked_sub(1) {
            Some(before) => self.standing(&wanted.vm, Generation(before))?,
            None => None,
        };
        if !follows(before.as_ref(), wanted) {
            let (path, Claim { vm, generation, .. }) = (self.path.display(), wanted);
            tracing::warn!(
                "{path} does not hold the claim that generation {generation} of {vm} stands on: it is another folder, or an old copy, or was emptied"
            );
            return Ok(Decision::Elsewhere);
        }
        match self.put(&name_of(&wanted.vm, wanted.generation), &encode(wanted)) {
            Err(ArbiterError::Io { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {}
            put => put?,
        }
        let decision = decide(&self.read(&wanted.vm, wanted.generation)?, wanted);
        match &decision {
            // Also for a name that was there already: it may be this holder's, from a call that could not sync it.
            Decision::Won => self.sync_folder()?,
            Decision::Lost { holder } => {
                tracing::info!(vm = wanted.vm, generation = %wanted.generation, %holder, "the generation is taken");
            }
            Decision::Elsewhere => {}
        }
        Ok(decision)
    }

    fn sync_folder(&self) -> Result<(), ArbiterError> {
        let fault = |errno: Errno| ArbiterError::Io { path: self.path.clone(), source: errno.into() };
        rustix::fs::fsync(&*self.folder).map_err(fault)
    }

    fn unlink(&self, name: &str) -> Result<(), ArbiterError> {
        match rustix::fs::unlinkat(&*self.folder, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(ArbiterError::Io { path: self.path.join(name), source: errno.into() }),
        }
    }

    /// Forgets every generation of `vm`. Only for a VM that runs nowhere: the caller asks a person first.
    pub fn forget(&self, vm: &str) -> Result<usize, ArbiterError> {
        let mut names = self.names()?;
        names.retain(|name| generation_of(name, vm).is_some());
        names.iter().try_for_each(|name| self.unlink(name))?;
        self.sync_folder()?;
        Ok(names.len())
    }

    /// Removes what claimants left that died while they claimed, and what has been gone from the registry for long. Safe at
    /// any time: a claimant whose unfinished file is taken away fails to link it, learns nothing, and asks again.
    pub fn sweep(&self) -> Result<usize, ArbiterError> {
        let mut removed = 0;
        for name in self.names()?.iter().filter(|name| name.starts_with(UNFINISHED)) {
            if self.is_old(name)? {
                self.unlink(name)?;
                removed += 1;
            }
        }
        Ok(removed + self.sweep_registry()?)
    }

    /// Whether a file was written so long ago, by this host's clock, that nobody is still at it.
    fn is_old(&self, name: &str) -> Result<bool, ArbiterError> {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec;
        match rustix::fs::statat(&*self.folder, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => Ok(now.saturating_sub(stat.st_mtime) > UNFINISHED_AGE_MAX.as_secs() as i64),
            Err(Errno::NOENT) => Ok(false),
            Err(errno) => Err(ArbiterError::Io { path: self.path.join(name), source: errno.into() }),
        }
    }
}

impl Arbiter for FileArbiter {
    type Error = ArbiterError;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn claim(&mut self, wanted: &Claim) -> Result<Decision, ArbiterError> {
        Self::claim(self, wanted)
    }

    fn newest(&mut self, vm: &str) -> Result<Option<Claim>, ArbiterError> {
        Self::newest(self, vm)
    }

    fn standing(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, ArbiterError> {
        Self::standing(self, vm, generation)
    }
}

#[cfg(test)]
mod tests;
