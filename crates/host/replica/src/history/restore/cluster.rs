//! The history of a cluster's workload, of which each host keeps a part.
//!
//! Each daemon lists its own part. A restore then downloads one snapshot, and the recordings from there to the instant.
//! The path of a host's snapshot or recording is `HOST:NAME`.

use super::{RestoreOptions, RestorePoint, Restored, spans};
use crate::control::termination::Cancellation;
use crate::errors::{ErrorExt, error_line};
use crate::history::parse_name;
use crate::history::snapshot::{self, SPEC_FILE};
use crate::machine::snapshot_file::{CHECKSUMS_FILE, MACHINE_FILE, check_disks};
use anyhow::{Context, Result, ensure};
use pollux_api::spec::SpecFile;
use pollux_api::{
    DaemonClient, Error, ErrorCode, HistoryListing, HostName, RecordingInfo, SnapshotIndex, StorageRequest,
};
use pollux_types::SlotId;
use rustix::fs::{CWD, Mode, OFlags, openat};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a host may take to read all its recordings.
const LIST_TIMEOUT: Duration = Duration::from_secs(600);

fn is_file_name(name: &str) -> bool {
    Path::new(name).file_name() == Some(name.as_ref())
}

/// Lists a host's own history `directory`, with relative paths. A host that has had no replica lacks the directory.
///
/// Fails if the directory exists and cannot be read, or if a recording cannot be opened.
pub fn list_part(directory: &Path, workload: &str) -> Result<HistoryListing> {
    let mut listing = spans::read(directory.try_exists()?.then(|| directory.into()).as_slice(), workload)?;
    let make_relative = |path: &mut PathBuf| {
        *path = path.strip_prefix(directory).map(Into::into).unwrap_or_default();
        path.to_str().is_some_and(is_file_name)
    };
    listing.snapshots.retain_mut(|(path, _)| make_relative(path));
    listing.recordings.retain_mut(|recording| make_relative(&mut recording.path));
    Ok(listing)
}

/// Opens a recording of `workload` in `directory`, or `SNAPSHOT/FILE`. Refuses all other paths, and symbolic links.
///
/// Fails with `NotFound` if `path` is not one of the workload, and with the error of `openat(2)` if the file is
/// missing, is a symbolic link or cannot be opened.
pub fn open_file(directory: &Path, workload: &str, path: &str) -> Result<File, Error> {
    let is_own = path.split('/').all(is_file_name)
        && match path.split_once('/') {
            None => parse_name(path).is_some_and(|(name, ..)| name == workload),
            Some((snapshot, _)) => spans::read_index(&directory.join(snapshot)).is_ok_and(|it| it.workload == workload),
        };
    if !is_own {
        return Err(Error::new(ErrorCode::NotFound, format!("the history of {workload} has no file {path:?}")));
    }
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let opened = openat(CWD, directory, flags, Mode::empty()).and_then(|root| {
        path.split('/').try_fold(root, |parent, name| openat(parent, name, flags | OFlags::NOFOLLOW, Mode::empty()))
    });
    opened.map(File::from).map_err(|error| Error::from_chain(&std::io::Error::from(error)))
}

/// The parts of a workload's history that the reachable hosts and some local directories have.
#[derive(Debug)]
pub struct ClusterHistory {
    daemon: DaemonClient,
    workload: String,
    pub listing: HistoryListing,
    /// The host and the file name for each path in `listing` that is not local.
    sources: BTreeMap<PathBuf, (HostName, String)>,
    /// The hosts whose parts could not be listed.
    pub missing_hosts: Vec<String>,
}

impl ClusterHistory {
    /// Asks all hosts, and logs a warning for each that fails. Fails if the workload is unknown or keeps no history.
    pub fn list(daemon: DaemonClient, workload: &str, directories: &[PathBuf]) -> Result<Self> {
        let none = Error::new(ErrorCode::WrongState, format!("cannot read the history of {workload}: it keeps none"));
        let hint = format!("start one with `pollux apply --name {workload} --history-dir DIR --snapshot-interval 6h`");
        ensure!(daemon.workload(workload)?.spec.history.is_some(), none.hint(hint));
        let hosts = daemon.hosts()?.hosts;
        let client = daemon.clone().with_timeout(Some(LIST_TIMEOUT));
        let list = |host: &HostName| {
            client.query_storage(workload, |returns| StorageRequest::ListHistory { host: host.clone(), returns })
        };
        let parts = std::thread::scope(|scope| {
            let threads = Vec::from_iter(hosts.iter().map(|host| scope.spawn(|| list(&host.name))));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("a request does not panic")))
        });
        let listing = spans::read(directories, workload)?;
        let missing_hosts = Default::default();
        let mut history =
            Self { daemon, workload: workload.into(), listing, sources: Default::default(), missing_hosts };
        for (host, part) in hosts.into_iter().zip(parts) {
            match part {
                Ok(part) => history.add(&host.name, part),
                Err(error) => {
                    tracing::warn!("the history on {} is left out: {}", host.name, error.message);
                    history.missing_hosts.push(host.name.0);
                }
            }
        }
        Ok(history)
    }

    fn add(&mut self, host: &HostName, part: HistoryListing) {
        // The names become local paths.
        let mut locate = |path: &Path| {
            let name = path.to_str().filter(|name| is_file_name(name) && is_file_name(&host.0))?;
            let path = PathBuf::from(format!("{host}:{name}"));
            self.sources.insert(path.clone(), (host.clone(), name.into())).is_none().then_some(path)
        };
        let snapshots = part.snapshots.into_iter().filter(|(_, index)| index.is_valid());
        self.listing.snapshots.extend(snapshots.filter_map(|(path, index)| Some((locate(&path)?, index))));
        let recordings = part.recordings.into_iter();
        self.listing
            .recordings
            .extend(recordings.filter_map(|it| Some(RecordingInfo { path: locate(&it.path)?, ..it })));
    }

    /// Like [`super::restore`], after a download to a temporary directory beside the new one.
    ///
    /// Fails with `AlreadyExists` if the new directory exists, if the snapshot cannot be found or downloaded, or as
    /// [`super::restore`] does. A recording that cannot be downloaded only causes a warning.
    pub fn restore(&self, options: &RestoreOptions, cancel: &Cancellation) -> Result<Restored> {
        let target = &options.directory;
        let mut options = options.clone();
        let cannot_create = || format!("cannot create the directory {}", target.display());
        ensure!(!target.exists(), Error::new(ErrorCode::AlreadyExists, cannot_create() + ": it exists"));
        let temporary = temporary_directory(target.parent().unwrap_or(target))?;
        if let Some((host, name)) = self.sources.get(&options.snapshot) {
            options.snapshot = self.download_snapshot(host, name, temporary.path(), &|| cancel.check())?;
        }
        // The result of a restore is a snapshot without an index.
        let index = spans::read_index(&options.snapshot).ok();
        ensure!(options.snapshot.exists(), "cannot find the snapshot {}", options.snapshot.display());
        let needed = needed(&self.listing.recordings, index.as_ref(), options.at);
        for (host, name) in needed.filter_map(|recording| self.sources.get(&recording.path)) {
            // Another host may have recorded the same time.
            if let Err(error) = self.download(host, name, temporary.path(), &|| cancel.check()) {
                cancel.check()?;
                tracing::warn!("{}", error_line(error.as_ref()));
            }
        }
        options.histories.push(temporary.path().into());
        super::restore(&options, cancel)
    }

    /// Returns the file names of the hosts' snapshots.
    pub(crate) fn snapshot_names(&self) -> impl Iterator<Item = &str> {
        let sources = self.listing.snapshots.iter().filter_map(|(path, _)| self.sources.get(path));
        sources.map(|(_, name)| name.as_str())
    }

    /// Copies the snapshot `name` durably into `directory`, through `staging` on the same file system. Fails if its disks
    /// do not match their checksums.
    pub(crate) fn copy_snapshot(&self, name: &str, staging: &Path, directory: &Path, check: Check<'_>) -> Result<()> {
        let (host, _) = self.sources.values().find(|(_, other)| other == name).context("no host has the snapshot")?;
        let staged = self.download_snapshot(host, name, staging, check)?;
        let spec = SpecFile::read(&staged.join(SPEC_FILE))?.parse()?;
        check_disks(&spec)?;
        for entry in fs::read_dir(&staged)? {
            File::open(entry?.path())?.sync_all()?;
        }
        fs::set_permissions(&staged, PermissionsExt::from_mode(0o700))?;
        File::open(&staged)?.sync_all()?;
        let target = directory.join(name);
        fs::rename(&staged, &target)?;
        Ok(pollux_fs::sync_parent(&target)?)
    }

    /// Creates and returns `directory/HOST/NAME`. A failure may leave a part of it.
    fn download_snapshot(&self, host: &HostName, name: &str, directory: &Path, check: Check<'_>) -> Result<PathBuf> {
        let download = |file: &str| self.download(host, &format!("{name}/{file}"), directory, check);
        let spec = SpecFile::read(&download(SPEC_FILE)?)?.parse()?;
        for slot in (0..=SlotId::MAX).take(spec.machine.disks().len()) {
            download(&snapshot::disk_name(slot))?;
        }
        for file in [CHECKSUMS_FILE, MACHINE_FILE, snapshot::INDEX_FILE] {
            download(file)?;
        }
        Ok(directory.join(&host.0).join(name))
    }

    /// Creates and returns the file `directory/HOST/PATH`. A failure may leave a part of it.
    fn download(&self, host: &HostName, path: &str, directory: &Path, check: Check<'_>) -> Result<PathBuf> {
        let to = directory.join(&host.0).join(path);
        let context = || format!("cannot copy {host}:{path}");
        fs::create_dir_all(to.parent().unwrap_or(&to))?;
        let request = StorageRequest::ReadHistory { host: host.clone(), path: path.into() };
        let connection = self.daemon.storage(&self.workload, &request).with_context(context)?;
        receive_download(connection, &to, check).with_context(context)?;
        Ok(to)
    }
}

/// Called before each chunk of a download, which its error ends.
pub type Check<'a> = &'a dyn Fn() -> Result<()>;

/// Returns the recordings that a chain from the snapshot to `at` may use.
fn needed<'a>(
    recordings: &'a [RecordingInfo],
    snapshot: Option<&'a SnapshotIndex>,
    at: RestorePoint,
) -> impl Iterator<Item = &'a RecordingInfo> {
    let later =
        recordings.iter().filter(move |it| snapshot.is_none_or(|from| it.run == from.run && it.end.0 >= from.icount));
    let passes_instant = |it: &&RecordingInfo| match at {
        RestorePoint::Icount(at) => it.end.0 > at.0,
        RestorePoint::Clock(ns) => it.end.1 > ns,
    };
    let last = if snapshot.is_some() { later.clone().filter(passes_instant).map(|it| it.end.0).min() } else { None };
    later.filter(move |it| last.is_none_or(|last| it.start <= last))
}

/// Creates a directory in `parent` that only this user can read, and that is removed on drop.
///
/// Fails if `parent` does not exist or cannot be written.
pub fn temporary_directory(parent: &Path) -> Result<tempfile::TempDir> {
    let created =
        tempfile::Builder::new().prefix(".pollux-").permissions(PermissionsExt::from_mode(0o700)).tempdir_in(parent);
    created.context("cannot create a temporary directory")
}

/// Creates the file `to` from a session in which a daemon sends one. A failure may leave a part of it.
///
/// Fails if `to` exists or cannot be written, if the transfer is incomplete, or after `cancel`.
fn receive_download(mut connection: pollux_api::Connection, to: &Path, check: Check<'_>) -> Result<()> {
    let next = || check().map_err(|error| Error::from_chain(error.as_ref())).and_then(|()| connection.receive());
    let file = File::create_new(to)?;
    file.set_permissions(PermissionsExt::from_mode(0o600))?;
    Ok(pollux_api::receive_file(&file, next)?)
}
