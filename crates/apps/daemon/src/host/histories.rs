//! Keeps the histories on the host's own file system out of the space that it has promised.
//!
//! A replica limits the history that it writes ([`pollux_replica::history::space`]). This thread tells it how much is promised,
//! and removes the oldest data of any history, with or without a replica, if that is not enough.
//!
//! Invariant: neither the reconciler nor this thread waits for another file system.

use crate::host::config::HostDir;
use crate::host::space::{HostSpace, LocalHistories};
use pollux_replica::history::space::{FreeSpace, list_parts, make_room, total_bytes};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Where a history's directory is.
enum Location {
    /// A thread is finding out, and may hang.
    Unknown(JoinHandle<io::Result<Option<PathBuf>>>),
    /// On the host's own file system, with this path without symbolic links.
    Local(PathBuf),
    Elsewhere,
}

fn locate(host_dir: &Path, directory: &Path) -> io::Result<Option<PathBuf>> {
    let directory = directory.canonicalize()?;
    let is_local = directory.metadata()?.dev() == host_dir.metadata()?.dev();
    Ok(is_local.then_some(directory))
}

struct Cleaner {
    dir: HostDir,
    space: Arc<HostSpace>,
    locations: BTreeMap<PathBuf, Location>,
}

pub(crate) fn spawn(dir: HostDir, space: Arc<HostSpace>) -> io::Result<()> {
    let mut cleaner = Cleaner { dir, space, locations: BTreeMap::new() };
    let run = move || {
        loop {
            if let Err(error) = cleaner.check() {
                tracing::debug!(%error, "cannot check the space of the histories");
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    };
    std::thread::Builder::new().name("histories".into()).spawn(run).map(drop)
}

impl Cleaner {
    /// Returns the path of `directory` if it is known to be on the host's own file system.
    fn local_path(&mut self, directory: &Path) -> io::Result<Option<PathBuf>> {
        let location = match self.locations.remove(directory) {
            Some(Location::Unknown(thread)) if thread.is_finished() => match thread.join() {
                Ok(Ok(Some(path))) => Location::Local(path),
                Ok(Ok(None)) => Location::Elsewhere,
                // It may not exist yet, so the next check tries again.
                _ => return Ok(None),
            },
            Some(location) => location,
            None => {
                let host_dir = self.dir.path().to_owned();
                let directory = directory.to_owned();
                let thread = std::thread::Builder::new().name("locate-history".into());
                Location::Unknown(thread.spawn(move || locate(&host_dir, &directory))?)
            }
        };
        let path = if let Location::Local(path) = &location { Some(path.clone()) } else { None };
        self.locations.insert(directory.into(), location);
        Ok(path)
    }

    fn check(&mut self) -> io::Result<()> {
        let directories = self.space.history_directories();
        self.locations.retain(|known, _| directories.values().any(|directory| directory == known));
        let mut local = BTreeMap::new();
        for (workload, directory) in directories {
            if let Some(path) = self.local_path(&directory)? {
                local.insert(workload, path);
            }
        }
        if local.is_empty() {
            *self.space.histories() = LocalHistories::default();
            return Ok(());
        }
        let promised_bytes = self.space.promised_bytes()?;
        let FreeSpace { free_bytes, margin_bytes } = FreeSpace::of(self.dir.path())?;
        let parts = Vec::from_iter(local.iter().flat_map(|(workload, path)| list_parts(path, &workload.0)));
        let history_bytes = total_bytes(&parts);
        let workloads = local.into_keys().collect();
        *self.space.histories() = LocalHistories { workloads, promised_bytes, history_bytes, free_bytes };
        // A writer leaves the whole margin, and so acts first.
        let missing_bytes = promised_bytes.saturating_add(margin_bytes / 2).saturating_sub(free_bytes);
        let freed_bytes = make_room(parts, missing_bytes);
        if freed_bytes > 0 {
            tracing::warn!(freed_bytes, "removed the oldest data of histories, because the host needs the space");
        }
        Ok(())
    }
}
