//! Scheduled snapshots, which a replica keeps beside its recordings as `NAME.MILLISECONDS.snapshot`.
//!
//! A replica takes one soon after it has got its role, and another after a gap, so that its directory alone can restore
//! what follows. A backup in a cluster takes its own from the primary, so the loss of one host loses no restore point.
//! After its first one, it copies the earlier ones that it lacks from the other hosts.
//!
//! The schedule runs in a [writer process](super::writer_process). A thread of the replica exchanges a [`ReplicaState`] and
//! a [`ScheduleState`] with it.

use crate::errors::{ErrorExt, error_line};
use crate::history::restore::cluster::ClusterHistory;
use crate::history::restore::spans::read_index;
use crate::history::snapshot::{self, INDEX_FILE, PrimaryRoute};
use crate::history::space::{self, HistorySpace, Part, SNAPSHOT_SUFFIX, TIME_DIGITS, scheduled_time};
use crate::history::writer_process::{WriterProcess, WriterRequest, read_line, write_line};
use crate::history::{parse_name, recordings, retention};
use crate::host_settings::HostSettings;
use crate::status::SharedStatus;
use pollux_api::spec::History;
use pollux_api::{DaemonClient, Error, ProtectionState, Role, SnapshotIndex, Spec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Only one copy runs at a time, so a primary without a backup leaves this much time for a new one.
const BACKUP_PRIORITY: Duration = Duration::from_secs(10);
/// The longest wait after a failure, or between two snapshots that follow gaps.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The wait after the first failure. It doubles with each further one.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The same for the copy of earlier snapshots, for which every host reads all its recordings.
const FIRST_COPY_RETRY_DELAY: Duration = Duration::from_secs(15);
/// A new backup lets the primary take its snapshot first.
const BACKUP_DELAY: Duration = Duration::from_secs(2);

/// Returns the scheduled snapshots in `directory` by their times. A directory that cannot be read has none.
fn list_scheduled(directory: &Path, workload: &str) -> BTreeMap<u64, PathBuf> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if let Some(time_ms) = scheduled_time(workload, &entry.file_name().to_string_lossy()) {
            found.insert(time_ms, entry.path());
        }
    }
    found
}

/// Returns the times of the complete `snapshots`, the oldest first.
fn complete_times(snapshots: &BTreeMap<u64, PathBuf>) -> Vec<u64> {
    let complete = snapshots.iter().filter(|(_, path)| path.join(INDEX_FILE).exists());
    complete.map(|(time_ms, _)| *time_ms).collect()
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Schedule {
    history: History,
    workload: String,
    socket: PathBuf,
    /// The trust directory, if the replica authenticates even its own host.
    trust: Option<PathBuf>,
    has_store: bool,
    host_dir: Option<PathBuf>,
    /// When this replica has started, in milliseconds since 1970.
    started_ms: u64,
}

impl Schedule {
    /// Returns `None` unless the specification schedules snapshots.
    pub(super) fn new(spec: &Spec, host: &HostSettings) -> Option<Self> {
        let history = spec.history.clone().filter(|history| history.snapshot_interval.is_some())?;
        let is_plaintext = host.policy.is_plaintext(Ipv4Addr::LOCALHOST.into());
        Some(Self {
            history,
            workload: spec.name.clone(),
            socket: host.socket.clone(),
            trust: (!is_plaintext).then(|| host.policy.trust().directory().into()),
            has_store: host.store.is_some(),
            host_dir: host.host_dir.clone(),
            started_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
        })
    }
}

/// Starts the thread, if the specification schedules snapshots.
pub(crate) fn spawn(status: SharedStatus) -> std::io::Result<()> {
    if status.spec().history.is_none_or(|history| history.snapshot_interval.is_none()) {
        return Ok(());
    }
    let supervise = move || {
        loop {
            let Err(error) = exchange_states(&status);
            tracing::warn!(%error, "the process that takes the scheduled snapshots has failed");
            status.lock().history.snapshot_error = Some("the process that takes them has failed".into());
            std::thread::sleep(RETRY_INTERVAL);
        }
    };
    std::thread::Builder::new().name("snapshots".into()).spawn(supervise).map(drop)
}

/// What the schedule needs to know about its replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct ReplicaState {
    role: Role,
    /// Whether it executes, and serves no other copy.
    is_available: bool,
    is_recording: bool,
    has_gap: bool,
    reserved_bytes: u64,
}

/// The schedule's part of [`pollux_api::HistoryStatus`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ScheduleState {
    snapshot_error: Option<String>,
    is_truncated: bool,
    lacks_earlier_snapshot: bool,
    restore_point_ms: Option<u64>,
    /// Whether older data was removed for lack of space since the last exchange.
    has_made_room: bool,
}

/// Runs the schedule's process until it fails.
fn exchange_states(shared: &SharedStatus) -> io::Result<std::convert::Infallible> {
    let WriterProcess { exit, mut input, mut output } = WriterProcess::spawn(&WriterRequest::Schedule)?;
    let error = loop {
        let status = shared.report();
        let replica = ReplicaState {
            role: status.role,
            is_available: status.join.is_none() && status.protection != ProtectionState::AwaitingBackup,
            is_recording: status.history.is_recording && status.history.error.is_none(),
            has_gap: status.history.gap_ms.is_some(),
            reserved_bytes: status.history.reserved_bytes,
        };
        let state: ScheduleState = match write_line(&mut input, &replica).and_then(|()| read_line(&mut output)) {
            Ok(Some(state)) => state,
            Ok(None) => break io::ErrorKind::UnexpectedEof.into(),
            Err(error) => break error,
        };
        let mut status = shared.lock();
        status.history.snapshot_error = state.snapshot_error;
        status.history.is_truncated = state.is_truncated;
        status.history.lacks_earlier_snapshot = state.lacks_earlier_snapshot;
        status.history.restore_point_ms = state.restore_point_ms;
        status.history.is_short_of_space |= state.has_made_room;
        drop(status);
        std::thread::sleep(POLL_INTERVAL);
    };
    drop(input);
    exit.wait();
    Err(error)
}

#[derive(Debug)]
struct States {
    replica: ReplicaState,
    history: ScheduleState,
}

/// The states in the schedule's process.
#[derive(Clone, Debug)]
struct SharedStates(Arc<Mutex<States>>);

impl SharedStates {
    fn lock(&self) -> MutexGuard<'_, States> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The work of the schedule's process. It returns when the replica has exited.
pub(super) fn serve(schedule: Schedule, input: &mut impl BufRead, output: &mut impl Write) -> io::Result<()> {
    let Some(interval) = schedule.history.snapshot_interval else { return Ok(()) };
    let Some(replica) = read_line(input)? else { return Ok(()) };
    let shared = SharedStates(Arc::new(Mutex::new(States { replica, history: ScheduleState::default() })));
    let states = shared.clone();
    std::thread::Builder::new().name("snapshots".into()).spawn(move || schedule.run(&states, interval.0))?;
    loop {
        let mut states = shared.lock();
        let state = states.history.clone();
        states.history.has_made_room = false;
        drop(states);
        if write_line(output, &state).is_err() {
            return Ok(());
        }
        let Some(replica) = read_line(input)? else { return Ok(()) };
        shared.lock().replica = replica;
    }
}

impl Schedule {
    fn run(&self, shared: &SharedStates, interval: Duration) {
        let mut last_attempt = None::<Instant>;
        let mut unprotected_since = Instant::now();
        let mut backup_since = None::<Instant>;
        let mut retry_delay = None::<Duration>;
        let mut newest = None::<SnapshotIndex>;
        let mut has_started_copy = false;
        let mut min_bytes = 0;
        self.remove_staging_dir();
        self.report_restore_point(shared);
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let status = shared.lock().replica;
            let is_backup = status.role == Role::Backup;
            if is_backup != backup_since.is_some() {
                backup_since = is_backup.then(Instant::now);
                last_attempt = None;
                shared.lock().history.snapshot_error = None;
            }
            if status.is_recording && newest.as_ref().is_some_and(|index| self.has_lost_recordings(index)) {
                newest = None;
                shared.lock().history.is_truncated = true;
            }
            let is_available = status.is_available;
            if status.role != Role::Unprotected || !is_available {
                unprotected_since = Instant::now();
            }
            let is_settled_backup =
                self.host_dir.is_some() && backup_since.is_some_and(|since| since.elapsed() >= BACKUP_DELAY);
            let stays_unprotected =
                status.role == Role::Unprotected && (!self.has_store || unprotected_since.elapsed() >= BACKUP_PRIORITY);
            let is_settled = status.role == Role::Primary || is_settled_backup || stays_unprotected;
            let urgent_delay = retry_delay.or(status.has_gap.then_some(RETRY_INTERVAL));
            let delay = urgent_delay.map_or(interval, |delay| delay.min(interval));
            if is_available && is_settled && status.is_recording && last_attempt.is_none_or(|at| at.elapsed() >= delay)
            {
                match self.take_snapshot(is_backup, shared, &mut min_bytes) {
                    Ok(index) => {
                        if is_backup && !has_started_copy {
                            has_started_copy = self.spawn_copy(shared.clone(), interval).is_ok();
                        }
                        newest = Some(index);
                        retry_delay = None;
                        let history = &mut shared.lock().history;
                        history.snapshot_error = None;
                        history.is_truncated = false;
                    }
                    Err(error) => {
                        tracing::warn!("cannot take the scheduled snapshot: {}", error.message);
                        retry_delay = Some(retry_delay.map_or(FIRST_RETRY_DELAY, |last| RETRY_INTERVAL.min(last * 2)));
                        shared.lock().history.snapshot_error = Some(error.message);
                    }
                }
                last_attempt = Some(Instant::now());
                self.prune(interval);
                self.report_restore_point(shared);
            }
        }
    }

    /// Copies the earlier snapshots on a thread, so that a slow host delays no new one.
    fn spawn_copy(&self, shared: SharedStates, interval: Duration) -> std::io::Result<()> {
        let schedule = self.clone();
        let copy = move || {
            let mut delay = FIRST_COPY_RETRY_DELAY;
            while let Err(error) = schedule.copy_earlier_snapshots(&shared, interval) {
                tracing::warn!("cannot copy all earlier snapshots: {}", error_line(error.as_ref()));
                std::thread::sleep(delay);
                delay = delay.saturating_mul(2).min(interval.max(RETRY_INTERVAL));
            }
        };
        std::thread::Builder::new().name("old-snapshots".into()).spawn(copy).map(drop)
    }

    /// Copies as many as possible. Fails if another attempt may get more.
    fn copy_earlier_snapshots(&self, shared: &SharedStates, interval: Duration) -> anyhow::Result<()> {
        let Some(host_dir) = &self.host_dir else { return Ok(()) };
        let cluster = ClusterHistory::list(DaemonClient::local(host_dir), &self.workload, &[])?;
        let mut offered = BTreeMap::new();
        for name in cluster.snapshot_names() {
            if let Some(time_ms) = scheduled_time(&self.workload, name) {
                offered.insert(time_ms, name);
            }
        }
        let offered_ms = Vec::from_iter(offered.keys().copied());
        let own_ms = complete_times(&list_scheduled(&self.history.dir, &self.workload));
        let count = self.history.keep_snapshots.unwrap_or(History::DEFAULT_KEPT_SNAPSHOTS);
        let mut result = Ok(());
        for time_ms in retention::missing_times(&own_ms, &offered_ms, self.started_ms, count, interval) {
            let name = offered[&time_ms];
            let staging = self.staging_dir();
            // An earlier snapshot is older than all that this host has, and so displaces nothing.
            let check = || Ok(self.space(shared).require_free_space()?);
            let copy = || cluster.copy_snapshot(name, &staging, &self.history.dir, &check);
            match snapshot::in_new_directory(&staging, copy) {
                Ok(()) => tracing::info!(name, "copied an earlier snapshot from another host"),
                Err(error) => result = Err(error),
            }
            self.remove_staging_dir();
        }
        // A host that does not respond may have no snapshot, and may never return.
        shared.lock().history.lacks_earlier_snapshot = result.is_err();
        result?;
        anyhow::ensure!(cluster.missing_hosts.is_empty(), "no response from {}", cluster.missing_hosts.join(", "));
        Ok(())
    }

    fn staging_dir(&self) -> PathBuf {
        self.history.dir.join(space::staging_name(&self.workload))
    }

    fn remove_staging_dir(&self) {
        // It seldom exists. If it stays, the next copy reports that.
        let _ = std::fs::remove_dir_all(self.staging_dir());
    }

    /// Reads the directory, so that the snapshots of earlier replicas count, and those that were deleted do not.
    fn report_restore_point(&self, shared: &SharedStates) {
        let times_ms = complete_times(&list_scheduled(&self.history.dir, &self.workload));
        shared.lock().history.restore_point_ms = times_ms.last().copied();
    }

    fn space(&self, shared: &SharedStates) -> HistorySpace<'_> {
        let reserved_bytes = shared.lock().replica.reserved_bytes;
        HistorySpace { directory: &self.history.dir, workload: &self.workload, reserved_bytes }
    }

    /// `min_bytes` is the space that a snapshot is known to need. One that cannot fit must not displace the history.
    fn take_snapshot(
        &self,
        is_backup: bool,
        shared: &SharedStates,
        min_bytes: &mut u64,
    ) -> Result<SnapshotIndex, Error> {
        let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let directory = self.history.dir.join(format!("{}.{time_ms:0TIME_DIGITS$}{SNAPSHOT_SUFFIX}", self.workload));
        let route = match &self.host_dir {
            Some(host_dir) if is_backup => PrimaryRoute::Daemon { host_dir },
            _ => PrimaryRoute::Socket { path: &self.socket, trust_dir: self.trust.as_deref() },
        };
        if self.space(shared).allowed_bytes().is_ok_and(|allowed_bytes| allowed_bytes < *min_bytes) {
            return Err(Error::from_chain(&space::no_space()));
        }
        let make_room = || {
            let has_made_room = self.space(shared).prepare_write(&directory, 0).inspect_err(|_| {
                let written_bytes = Part::read(directory.clone()).map_or(0, |part| part.bytes);
                *min_bytes = written_bytes.saturating_add(written_bytes / 4);
            })?;
            shared.lock().history.has_made_room |= has_made_room;
            Ok(())
        };
        snapshot::create_in_child(route, &self.workload, &directory, make_room)?;
        *min_bytes = 0;
        read_index(&directory).map_err(|error| Error::from_chain(error.as_ref()))
    }

    /// Returns whether the oldest recording of the snapshot's run starts after the snapshot.
    fn has_lost_recordings(&self, snapshot: &SnapshotIndex) -> bool {
        let names = recordings(&self.history.dir, &self.workload);
        let of_run = names.iter().filter_map(|name| parse_name(name)).filter(|(_, run, _)| *run == snapshot.run);
        of_run.map(|(.., start)| start.0).min().is_some_and(|start| start > snapshot.icount)
    }

    /// Removes the scheduled snapshots that are incomplete, or no longer needed.
    fn prune(&self, interval: Duration) {
        let found = list_scheduled(&self.history.dir, &self.workload);
        let times_ms = complete_times(&found);
        let count = self.history.keep_snapshots.unwrap_or(History::DEFAULT_KEPT_SNAPSHOTS);
        let kept = retention::kept_times(&times_ms, count, interval);
        for (_, path) in found.into_iter().filter(|(time_ms, _)| !kept.contains(time_ms)) {
            // Without its index, a partly removed snapshot is not listed.
            let _ = std::fs::remove_file(path.join(INDEX_FILE));
            if let Err(error) = std::fs::remove_dir_all(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot remove an old snapshot");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_snapshots_of_the_workload_are_restore_points() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        for name in ["db.1798769020000.snapshot", "db.1798769010000.snapshot", "web.1798769030000.snapshot"] {
            let snapshot = directory.path().join(name);
            std::fs::create_dir(&snapshot).expect("create a snapshot");
            std::fs::write(snapshot.join(INDEX_FILE), "").expect("write its index");
        }
        std::fs::create_dir(directory.path().join("db.1798769040000.snapshot")).expect("create a snapshot");
        assert_eq!(complete_times(&list_scheduled(directory.path(), "db")), [1_798_769_010_000, 1_798_769_020_000]);
    }

    #[test]
    fn snapshot_with_a_date_is_not_a_scheduled_one() {
        assert_eq!(scheduled_time("db", "db.1798769010000.snapshot"), Some(1_798_769_010_000));
        for own in ["1", "20261231", "202612312359", "20261231235959", "1798769010"] {
            assert_eq!(scheduled_time("db", &format!("db.{own}.snapshot")), None, "{own}");
        }
    }
}
