//! The recordings of one workload in a history directory, from any number of replicas and runs.

use crate::errors::error_line;
use crate::history::parse_name;
use crate::history::recording::RecordingReader;
use anyhow::{Context, Result};
use pollux_api::{Error, ErrorCode};
use pollux_types::{Icount, Record, RecordBody};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Seek;
use std::path::{Path, PathBuf};

pub(super) fn wall_clock_ns(record: &Record) -> Option<u64> {
    if let RecordBody::WallClock { ns } = record.body { Some(ns) } else { None }
}

/// One file of a history. It is kept open, because a running workload removes its oldest recordings.
#[derive(Debug)]
pub(super) struct Recording {
    pub(super) path: PathBuf,
    file: File,
    /// As in [`pollux_api::SnapshotIndex`].
    pub(super) run: u64,
    /// The icount of its snapshot.
    pub(super) start: Icount,
    /// The icount of its last intact record, and the last wall-clock time before that, in nanoseconds since 1970.
    pub(super) end: (Icount, u64),
    /// Why it cannot be read beyond that.
    pub(super) damage: Option<String>,
}

impl Recording {
    /// Returns a reader at the first record, after it has passed the snapshot to `consume`. Readers of one recording
    /// share their position, so only the newest may be used.
    pub(super) fn read(&self, consume: impl FnMut(&[u8]) -> Result<()>) -> Result<RecordingReader> {
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        RecordingReader::from_file(file, &self.path, consume)
    }

    /// Reads the whole file, and sets `end`.
    fn find_end(&mut self) -> Result<()> {
        let mut log = self.read(|_| Ok(()))?;
        while let Some(record) = log.next_record()? {
            self.end = (record.icount, wall_clock_ns(&record).unwrap_or(self.end.1));
        }
        Ok(())
    }
}

/// Returns `directories`, their entries, and the entries of those.
pub(super) fn paths(directories: &[PathBuf]) -> Result<BTreeSet<PathBuf>> {
    let list = |directory: &Path| fs::read_dir(directory).map(|entries| entries.flatten().map(|entry| entry.path()));
    let mut paths = BTreeSet::from_iter(directories.iter().cloned());
    for directory in directories {
        for path in list(directory).with_context(|| format!("cannot read the history {}", directory.display()))? {
            paths.extend(list(&path).into_iter().flatten().chain([path]));
        }
    }
    Ok(paths)
}

/// Returns the recordings of the workload `name` in `directories` and their direct subdirectories. Those that reach
/// furthest come first. Without a name, all recordings must be of one workload.
pub(super) fn find(directories: &[PathBuf], name: Option<&str>) -> Result<Vec<Recording>> {
    let paths = paths(directories)?;
    let mut recordings = Vec::new();
    let mut names = BTreeSet::new();
    for path in &paths {
        let parsed = path.file_name().and_then(|file_name| parse_name(file_name.to_str()?));
        let Some((workload, run, start)) = parsed.filter(|(found, ..)| name.is_none_or(|name| name == *found)) else {
            continue;
        };
        match File::open(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            opened => {
                let file = opened.with_context(|| format!("cannot open the recording {}", path.display()))?;
                recordings.push(Recording { path: path.clone(), file, run, start, end: (Icount(0), 0), damage: None });
            }
        }
        names.insert(workload);
    }
    if names.len() >= 2 {
        let message = format!("the history has recordings of several workloads: {names:?}");
        return Err(Error::new(ErrorCode::Failed, message).hint("select one with --name").into());
    }
    for it in recordings.iter_mut() {
        it.damage = it.find_end().err().map(|error| error_line(error.as_ref()));
    }
    recordings.sort_by_key(|recording| Reverse((recording.end, recording.start)));
    Ok(recordings)
}
