//! Which instants the snapshots and recordings in some directories can restore.
//!
//! This compares runs and icounts, and replays nothing. A restore also compares states, so it may end earlier.

use super::RestorePoint;
use super::recordings::{self, Recording};
use crate::snapshot::INDEX_FILE;
use anyhow::{Context, Result};
use pollux_api::SnapshotIndex;
use pollux_types::Icount;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// A snapshot, and the instants that can be restored from it.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Span {
    pub snapshot: PathBuf,
    #[serde(flatten)]
    pub index: SnapshotIndex,
    /// The last instant, or `None` if no recording passes through the snapshot.
    pub until_icount: Option<u64>,
    /// Its time in milliseconds since 1970. A workload with a virtual clock has none.
    pub until_ms: Option<u64>,
    /// The same run has later recordings, which this snapshot cannot reach.
    pub ends_at_gap: bool,
}

/// Returns the snapshots in `directories`, oldest first.
fn snapshots(directories: &[PathBuf], name: Option<&str>) -> Result<Vec<(PathBuf, SnapshotIndex)>> {
    let mut found = Vec::new();
    for directory in recordings::paths(directories)?.into_iter().filter(|path| path.join(INDEX_FILE).exists()) {
        let path = directory.join(INDEX_FILE);
        let bytes = pollux_io::files::read_file(&path, "snapshot index", 4096);
        match bytes.and_then(|bytes| SnapshotIndex::decode(&bytes).map_err(anyhow::Error::msg)) {
            Ok(index) if name.is_some_and(|name| name != index.workload) => {}
            Ok(index) => found.push((directory, index)),
            Err(error) => tracing::warn!("skipping {}: {error:#}", path.display()),
        }
    }
    found.sort_by_key(|(_, index)| index.time_ms);
    Ok(found)
}

fn span(snapshot: PathBuf, index: SnapshotIndex, recordings: &[Recording]) -> Span {
    let (mut end, run) = (None::<(Icount, u64)>, recordings.iter().filter(|recording| recording.run == index.run));
    let reached = |end: Option<(Icount, u64)>| end.map_or(Icount(index.icount), |end| end.0);
    while let Some(next) = run.clone().find(|it| (it.start..=it.end.0).contains(&reached(end)) && Some(it.end) > end) {
        end = Some(next.end);
    }
    let ends_at_gap = run.clone().any(|recording| recording.start > reached(end) && recording.end.0 >= recording.start);
    let until_ms = end.map(|end| end.1 / 1_000_000).filter(|&ms| ms > 0);
    Span { snapshot, until_icount: end.map(|end| end.0.0), until_ms, ends_at_gap, index }
}

/// Lists the snapshots in `directories` and up to two levels below, by workload and age. Reads all recordings.
pub fn list(directories: &[PathBuf], name: Option<&str>) -> Result<Vec<Span>> {
    let (snapshots, mut spans) = (snapshots(directories, name)?, Vec::new());
    for workload in BTreeSet::from_iter(snapshots.iter().map(|(_, index)| &index.workload)) {
        let recordings = recordings::find(directories, Some(workload))?;
        recordings.iter().filter_map(|recording| recording.damage.as_ref()).for_each(|cause| tracing::warn!("{cause}"));
        let own = snapshots.iter().filter(|(_, index)| index.workload == *workload).cloned();
        spans.extend(own.map(|(path, index)| span(path, index, &recordings)));
    }
    Ok(spans)
}

/// Returns the latest snapshot in `directories` from before `at`.
pub fn latest_snapshot(directories: &[PathBuf], name: Option<&str>, at: RestorePoint) -> Result<PathBuf> {
    let is_earlier = |index: &SnapshotIndex| match at {
        RestorePoint::Icount(at) => index.icount <= at.0,
        RestorePoint::Clock(ns) => index.time_ms <= ns / 1_000_000,
    };
    let found = snapshots(directories, name)?.into_iter().rfind(|(_, index)| is_earlier(index));
    found
        .map(|(path, _)| path)
        .context("the history has no snapshot from before the instant\nhint: name one with --snapshot")
}
