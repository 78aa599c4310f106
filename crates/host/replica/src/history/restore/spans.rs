//! Which instants the snapshots and recordings in some directories can restore.
//!
//! This compares runs and icounts, and replays nothing. A restore also compares states, so it may end earlier.

use super::RestorePoint;
use super::recordings;
use crate::errors::error_line;
use crate::history::snapshot::INDEX_FILE;
use anyhow::Result;
use pollux_api::{Error, ErrorCode, HistoryListing, RecordingInfo, SnapshotIndex};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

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

pub(crate) fn read_index(snapshot: &Path) -> Result<SnapshotIndex> {
    let bytes = pollux_io::files::read_file(&snapshot.join(INDEX_FILE), "snapshot index", 4096)?;
    SnapshotIndex::decode(&bytes).map_err(anyhow::Error::msg)
}

/// Returns the snapshots in `directories` and up to two levels below. Logs a warning for a damaged index.
///
/// Fails if one of `directories` cannot be read.
pub fn snapshots(directories: &[PathBuf], name: Option<&str>) -> Result<Vec<(PathBuf, SnapshotIndex)>> {
    let mut found = Vec::new();
    for directory in recordings::paths(directories)?.into_iter().filter(|path| path.join(INDEX_FILE).exists()) {
        let path = directory.join(INDEX_FILE);
        match read_index(&directory) {
            Ok(index) if name.is_some_and(|name| name != index.workload) => {}
            Ok(index) => found.push((directory, index)),
            Err(error) => tracing::warn!("skipping {}: {}", path.display(), error_line(error.as_ref())),
        }
    }
    Ok(found)
}

fn span(snapshot: PathBuf, index: SnapshotIndex, recordings: &[RecordingInfo]) -> Span {
    let run = recordings.iter().filter(|recording| recording.run == index.run);
    let mut end = None::<(u64, u64)>;
    let reached = |end: Option<(u64, u64)>| end.map_or(index.icount, |end| end.0);
    while let Some(next) = run.clone().find(|it| (it.start..=it.end.0).contains(&reached(end)) && Some(it.end) > end) {
        end = Some(next.end);
    }
    let ends_at_gap = run.clone().any(|recording| recording.start > reached(end) && recording.end.0 >= recording.start);
    let until_ms = end.map(|end| end.1 / 1_000_000).filter(|&ms| ms > 0);
    Span { snapshot, until_icount: end.map(|end| end.0), until_ms, ends_at_gap, index }
}

fn read_recordings(directories: &[PathBuf], workload: &str) -> Result<Vec<RecordingInfo>> {
    let found = recordings::find(directories, Some(workload))?.into_iter();
    Ok(Vec::from_iter(found.map(|recordings::Recording { path, run, start, end, damage, .. }| RecordingInfo {
        path,
        run,
        start: start.0,
        end: (end.0.0, end.1),
        damage,
    })))
}

pub(super) fn read(directories: &[PathBuf], workload: &str) -> Result<HistoryListing> {
    Ok(HistoryListing {
        snapshots: snapshots(directories, Some(workload))?,
        recordings: read_recordings(directories, workload)?,
    })
}

/// Returns the span of each snapshot, oldest first. Logs a warning for each damaged recording.
#[must_use]
pub fn of(HistoryListing { mut snapshots, recordings }: HistoryListing) -> Vec<Span> {
    for cause in recordings.iter().filter_map(|recording| recording.damage.as_ref()) {
        tracing::warn!("{cause}");
    }
    snapshots.sort_by_key(|(_, index)| index.time_ms);
    snapshots.into_iter().map(|(path, index)| span(path, index, &recordings)).collect()
}

/// Lists the snapshots in `directories` and up to two levels below, by workload and age. Reads all recordings.
///
/// Fails if one of `directories` cannot be read, or if a recording cannot be opened.
pub fn list(directories: &[PathBuf], name: Option<&str>) -> Result<Vec<Span>> {
    let snapshots = snapshots(directories, name)?;
    let mut spans = Vec::new();
    for workload in BTreeSet::from_iter(snapshots.iter().map(|(_, index)| &index.workload)) {
        let own = snapshots.iter().filter(|(_, index)| index.workload == *workload).cloned();
        spans.extend(of(HistoryListing {
            snapshots: own.collect(),
            recordings: read_recordings(directories, workload)?,
        }));
    }
    Ok(spans)
}

/// Returns the latest of `snapshots` from before `at`.
///
/// Fails with `Failed` if there is none.
pub fn latest_snapshot(snapshots: &[(PathBuf, SnapshotIndex)], at: RestorePoint) -> Result<PathBuf> {
    let is_earlier = |index: &SnapshotIndex| match at {
        RestorePoint::Icount(at) => index.icount <= at.0,
        RestorePoint::Clock(ns) => index.time_ms <= ns / 1_000_000,
    };
    let found = snapshots.iter().filter(|(_, index)| is_earlier(index)).max_by_key(|(_, index)| index.time_ms);
    let Some((path, _)) = found else {
        let error = Error::new(ErrorCode::Failed, "the history has no snapshot from before the instant");
        let hint = if snapshots.is_empty() {
            "name one with --snapshot"
        } else {
            "choose a later instant; `pollux snapshot ls` shows which ones can be restored"
        };
        return Err(error.hint(hint).into());
    };
    Ok(path.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instant_before_all_snapshots_gets_the_hint_to_choose_a_later_one() {
        let hint = |snapshots: &[(PathBuf, SnapshotIndex)]| {
            let error = latest_snapshot(snapshots, RestorePoint::Clock(1_000_000)).unwrap_err();
            error.downcast::<Error>().unwrap().hint.unwrap()
        };
        let index = SnapshotIndex { workload: "db".into(), run: 1, icount: 70, time_ms: 2 };
        assert!(hint(&[(PathBuf::from("db.snapshot"), index)]).contains("a later instant"));
        assert!(hint(&[]).contains("--snapshot"));
    }
}
