//! The history: the recent execution of a running workload, stored as consecutive recordings that each start with a
//! snapshot. A file name has the workload's name, the start time of the process, the run (its boot time in
//! hexadecimal), and the snapshot's icount (the number of steps executed, the machine's logical clock).
//!
//! ```text
//!  vm.1766518547-1883eb0c5d2a4e00.00000000000000000000.rec   a snapshot, and all inputs until the next recording
//!  vm.1766518547-1883eb0c5d2a4e00.00000000734120418833.rec   the same; the oldest are removed at the size limit
//! ```
//!
//! Invariants:
//! - The workload never waits for the history or its directory. If the disk is too slow, the recording ends at a valid
//!   point, and the history has a gap, which the status reports.
//! - A recording continues until the next one's snapshot is complete, so a crash in between loses nothing.
//! - The machine has a single copy-on-write snapshot. A new backup takes it from the history, and an observer does not.
//!
//! [`crate::host_io::recorder`] encodes the records, a [`writer_process`] writes them within their [`space`], and
//! `pollux-replay` replays them.

pub mod recording;
mod recording_file;
pub mod restore;
mod retention;
pub(crate) mod schedule;
pub mod snapshot;
pub mod space;
pub(crate) mod writer_launcher;
mod writer_process;

use crate::host_io::SystemIo;
use crate::host_io::recorder::Recorder;
use crate::memory;
use pollux_api::Spec;
use pollux_api::spec::History;
use pollux_codec::logfile;
use pollux_io::clock;
use pollux_machine::CowSnapshot;
use pollux_replication::{HostTime, Replicator};
use pollux_types::{Icount, Lsn, Record, RecordBody};
use recording_file::{Progress, Report};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};
use writer_launcher::Job;
use writer_process::read_line;

/// Time spent on a snapshot per iteration of the replication loop.
const TIME_BUDGET: Duration = Duration::from_micros(50);
/// Pages processed between two reads of the clock.
const PAGES_PER_BATCH: usize = 8;
/// Size of the chunks that are passed to the recorder.
const CHUNK_BYTES: usize = 256 << 10;
/// Delay before a blocked step is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How often the host's available memory is checked.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum duration of a snapshot, which retains copies of guest pages until it ends.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the reports of the writer processes are read.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How soon a recording that has failed is followed by another.
const GAP_RETRY: Duration = Duration::from_secs(10);
/// How long an exiting workload waits for the last recording to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The file extension of recordings.
const SUFFIX: &str = ".rec";

/// A history directory and its size limit.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct HistoryDir {
    directory: PathBuf,
    workload: String,
    keep_bytes: u64,
}

/// Writes the history from the guest's thread.
#[derive(Debug)]
pub(crate) struct HistoryWriter {
    storage: HistoryDir,
    /// The start of this process, in seconds since the Unix epoch. It is part of the file names because
    /// icount restarts with each process.
    started_s: u64,
    interval: Duration,
    due_at: HostTime,
    /// No recording starts before this time, even if the current one is large.
    not_before: HostTime,
    next_memory_check: HostTime,
    /// The icount of the last complete snapshot.
    current_start: Option<Icount>,
    stage: Stage,
    /// The thread of the last abandoned recording. It removes its file, whose name the next recording may have too.
    aborted_writer: Option<std::thread::JoinHandle<std::io::Result<()>>>,
    /// The threads that may still write the end of an earlier recording.
    earlier_writers: Vec<JoinHandle<io::Result<()>>>,
    /// The writers of the current recording, and of the last attempt to start another.
    current_progress: Option<Progress>,
    next_progress: Option<Progress>,
    next_progress_check: HostTime,
    /// The space that the disk leaves to the history, at the last report of a writer.
    allowed_bytes: u64,
    /// Whether the newest writer has failed, or waits for its disk.
    has_error: bool,
    /// Whether a recording was complete, and whether inputs were lost, at the last poll. `None` before the first attempt.
    reported: Option<(bool, bool)>,
}

#[derive(Debug)]
enum Stage {
    /// No snapshot is in progress.
    Idle,
    /// The size of the snapshot is being computed. The fields are its icount and start time. `Reading` then writes the
    /// snapshot, and also holds the bytes that the recorder has not accepted yet.
    Sizing(Icount, HostTime),
    Reading(Icount, HostTime, Vec<u8>),
}

impl HistoryWriter {
    /// Returns `None` if `spec` has no history. It does not access the directory.
    pub(crate) fn new(spec: &Spec) -> Option<Self> {
        let History { interval, .. } = spec.history.as_ref()?;
        Some(Self {
            storage: HistoryDir::of(spec)?,
            started_s: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            interval: interval.0,
            due_at: HostTime(0),
            not_before: HostTime(0),
            next_memory_check: HostTime(0),
            current_start: None,
            stage: Stage::Idle,
            aborted_writer: None,
            earlier_writers: Vec::new(),
            current_progress: None,
            next_progress: None,
            next_progress_check: HostTime(0),
            allowed_bytes: u64::MAX,
            has_error: false,
            reported: None,
        })
    }

    /// Returns whether the history holds the machine's copy-on-write snapshot.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.stage, Stage::Sizing(..) | Stage::Reading(..))
    }

    /// Advances the history between iterations, and returns the time of the next call. `is_preempted` means
    /// that another job holds or has requested the snapshot.
    pub(crate) fn poll<M: CowSnapshot>(
        &mut self,
        replicator: &mut Replicator<M>,
        io: &mut SystemIo,
        is_preempted: bool,
    ) -> HostTime {
        let now = clock::now();
        self.check_writers(io, now);
        self.report(matches!(replicator, Replicator::Primary(_)), io, now);
        match std::mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Idle if now < self.due_at && (now < self.not_before || !self.is_recording_large(io)) => self.due_at,
            // A backup that only applies checkpoints has nothing to record until it takes over.
            Stage::Idle if matches!(replicator, Replicator::Backup(_)) && !replicator.strategy().backup_executes() => {
                now.after(10 * RETRY_DELAY)
            }
            Stage::Idle if is_preempted || memory::is_low() => now.after(10 * RETRY_DELAY),
            Stage::Idle if self.aborted_writer.as_ref().is_some_and(|writer| !writer.is_finished()) => {
                now.after(RETRY_DELAY)
            }
            Stage::Idle if !replicator.request_step_boundary() => now.after(RETRY_DELAY),
            // The new file would replace the current one, and a machine that has not stepped needs no new snapshot.
            Stage::Idle if self.current_start == Some(replicator.machine().icount()) => now.after(10 * RETRY_DELAY),
            Stage::Idle => self.start_snapshot(replicator, io, now),
            Stage::Sizing(icount, started_at) | Stage::Reading(icount, started_at, _)
                if is_preempted
                    || replicator.machine().inspector().is_some_and(|it| it.snapshot_icount() != Some(icount))
                    || self.should_abort(started_at, now, io) =>
            {
                self.abort_snapshot(replicator, io, is_preempted);
                now.after(RETRY_DELAY)
            }
            Stage::Sizing(icount, started_at) => {
                let deadline = now.after(TIME_BUDGET);
                let mut snapshot_size = None;
                while snapshot_size.is_none() && clock::now() < deadline {
                    snapshot_size = replicator.machine().compute_snapshot_size(PAGES_PER_BATCH);
                }
                self.stage = match snapshot_size {
                    Some(bytes) => Stage::Reading(icount, started_at, logfile::encode_header(bytes)),
                    None => Stage::Sizing(icount, started_at),
                };
                now
            }
            Stage::Reading(icount, started_at, bytes) => {
                self.write_snapshot_chunk(replicator, io, (icount, started_at), bytes)
            }
        }
    }

    /// Copies the writers' reports to the status.
    fn check_writers(&mut self, io: &SystemIo, now: HostTime) {
        if now < self.next_progress_check {
            return;
        }
        self.next_progress_check = now.after(PROGRESS_CHECK_INTERVAL);
        let is_alive = |recorder: &Option<Recorder>| recorder.as_ref().is_some_and(|recorder| !recorder.has_failed());
        let current = self.current_progress.as_ref().map(Progress::report);
        let next = self.next_progress.as_ref().map(Progress::report);
        // The silence of a writer that has exited means nothing, so its last report is used once.
        if !is_alive(&io.recorders.current) {
            self.current_progress = None;
        }
        if io.recorders.next.is_none() {
            self.next_progress = None;
        }
        let is_working =
            is_alive(&io.recorders.current) && current.as_ref().is_some_and(|it| it.allowed_bytes.is_some());
        let mut error = None;
        let status = &mut io.status.lock().history;
        for Report { allowed_bytes, has_made_room, error: cause } in current.into_iter().chain(next) {
            self.allowed_bytes = allowed_bytes.unwrap_or(self.allowed_bytes);
            status.is_short_of_space |= has_made_room;
            error = cause.or(error);
        }
        status.is_short_of_space &= self.allowed_bytes < self.storage.keep_bytes.saturating_mul(2);
        if (error.is_none() && !is_working) || error == status.error {
            return;
        }
        match &error {
            Some(cause) => {
                tracing::error!(directory = %self.storage.directory.display(), "cannot write the history: {cause}")
            }
            None => tracing::info!("the history is written again"),
        }
        self.has_error = error.is_some();
        status.error = error;
    }

    /// Updates the status, and brings the next attempt forward while nothing is recorded.
    fn report(&mut self, is_primary: bool, io: &mut SystemIo, now: HostTime) {
        let works = |recorder: &Option<Recorder>| recorder.as_ref().is_some_and(|recorder| !recorder.has_failed());
        let is_recording = works(&io.recorders.current);
        let is_starting = io.recorders.next.is_some();
        if !is_recording && !is_starting {
            self.due_at = self.due_at.min(now.after(GAP_RETRY));
            self.current_start = None;
        }
        // Nothing is lost before the first recording of a run.
        let has_gap = is_primary && !is_recording && !is_starting;
        if (self.reported.is_some() || is_recording || !is_primary) && self.reported != Some((is_recording, has_gap)) {
            let status = &mut io.status.lock().history;
            if has_gap && (status.is_recording || status.gap_ms.is_none()) {
                status.gap_ms = Some(clock::wall_ms(now));
            }
            status.is_recording = is_recording;
            self.reported = Some((is_recording, has_gap));
        }
    }

    /// Returns whether the current recording's records, without its snapshot, exceed a quarter of the history's space.
    fn is_recording_large(&self, io: &mut SystemIo) -> bool {
        let limit_bytes = self.storage.keep_bytes.min(self.allowed_bytes);
        io.recorders.current.as_ref().is_some_and(|recorder| recorder.bytes() > limit_bytes / 4)
    }

    fn is_short_of_memory(&mut self, now: HostTime) -> bool {
        let is_due = now >= self.next_memory_check;
        if is_due {
            self.next_memory_check = now.after(MEMORY_CHECK_INTERVAL);
        }
        is_due && memory::is_low()
    }

    fn should_abort(&mut self, started_at: HostTime, now: HostTime, io: &mut SystemIo) -> bool {
        now.since(started_at) > SNAPSHOT_TIMEOUT
            || self.is_short_of_memory(now)
            || self.next_progress.as_ref().is_some_and(|progress| progress.report().error.is_some())
            || io.recorders.next.as_ref().is_none_or(Recorder::has_failed)
    }

    /// Starts a copy-on-write snapshot and the next recording. Inputs go to both recordings until the snapshot is
    /// complete.
    fn start_snapshot<M: CowSnapshot>(
        &mut self,
        replicator: &mut Replicator<M>,
        io: &mut SystemIo,
        now: HostTime,
    ) -> HostTime {
        self.due_at = now.after(self.interval);
        let icount = replicator.machine().icount();
        let run = replicator.machine().boot_time_ns().unwrap_or(0);
        let name = format!("{}.{}-{run:x}.{:020}{SUFFIX}", self.storage.workload, self.started_s, icount.0);
        let progress = Progress::new();
        self.next_progress = Some(progress.clone());
        let status = io.status.clone();
        match Recorder::spawn_nonblocking(move |inbox| recording_file::forward(name, inbox, &progress, &status)) {
            Ok(recorder) => {
                replicator.machine().begin_snapshot();
                io.recorders.next = Some(recorder);
                self.stage = Stage::Sizing(icount, now);
                now
            }
            Err(error) => {
                tracing::error!(%error, "cannot start a recording; the history will have a gap");
                self.due_at
            }
        }
    }

    fn write_snapshot_chunk<M: CowSnapshot>(
        &mut self,
        replicator: &mut Replicator<M>,
        io: &mut SystemIo,
        (icount, started_at): (Icount, HostTime),
        mut bytes: Vec<u8>,
    ) -> HostTime {
        let deadline = clock::now().after(TIME_BUDGET);
        let mut has_more = true;
        while has_more && bytes.len() < CHUNK_BYTES && clock::now() < deadline {
            has_more = replicator.machine().read_snapshot(PAGES_PER_BATCH, &mut bytes);
        }
        let now = clock::now();
        let recorders = &mut io.recorders;
        let Some(recorder) = &mut recorders.next else { return now };
        if has_more && bytes.len() < CHUNK_BYTES {
            self.stage = Stage::Reading(icount, started_at, bytes);
            return now;
        }
        if let Err(bytes) = recorder.try_write_snapshot(bytes) {
            self.stage = Stage::Reading(icount, started_at, bytes);
            return now.after(RETRY_DELAY);
        }
        if has_more {
            self.stage = Stage::Reading(icount, started_at, Vec::new());
            return now;
        }
        recorder.finish_snapshot();
        self.current_start = Some(icount);
        self.current_progress = self.next_progress.take();
        if let Some(previous) = std::mem::replace(&mut recorders.current, recorders.next.take()) {
            self.earlier_writers.retain(|writer| !writer.is_finished());
            self.earlier_writers.extend(end_recording(previous, replicator.machine().icount()));
        }
        replicator.machine().discard_snapshot();
        now
    }

    /// Abandons the snapshot and continues the current recording. The next attempt follows within a second if
    /// this one was preempted, and on schedule otherwise.
    fn abort_snapshot<M: CowSnapshot>(
        &mut self,
        replicator: &mut Replicator<M>,
        io: &mut SystemIo,
        is_preempted: bool,
    ) {
        if is_preempted {
            self.next_progress = None;
            self.due_at = self.due_at.min(clock::now().after(Duration::from_secs(1)));
        } else {
            self.not_before = self.due_at;
            self.reported.get_or_insert_default();
            tracing::debug!("cannot write a history snapshot; continuing the current recording");
            replicator.machine().discard_snapshot();
        }
        self.aborted_writer = io.recorders.next.take().and_then(Recorder::finish_in_background);
    }

    /// Ends the history at `icount`, and waits up to [`CLOSE_TIMEOUT`] for a disk that has worked so far.
    pub(crate) fn close(&mut self, icount: Icount, io: &mut SystemIo) {
        let mut writers = std::mem::take(&mut self.earlier_writers);
        // The writer of an incomplete snapshot removes its file.
        writers.extend(self.aborted_writer.take());
        if let Some(next) = io.recorders.next.take() {
            writers.extend(next.finish_in_background());
        }
        if let Some(current) = io.recorders.current.take() {
            writers.extend(end_recording(current, icount));
        }
        let started = Instant::now();
        while !writers.iter().all(JoinHandle::is_finished) {
            if self.has_error || started.elapsed() > CLOSE_TIMEOUT {
                return tracing::error!("cannot write the end of the history; its last recording is incomplete");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Ends a recording at `icount`. The machine must have had no unrecorded input up to that point.
fn end_recording(mut recorder: Recorder, icount: Icount) -> Option<JoinHandle<io::Result<()>>> {
    recorder.append(&Record { lsn: Lsn(0), icount, body: RecordBody::Progress }, None);
    recorder.finish_in_background()
}

/// Returns the workload, the run and the first icount in the file name of a recording.
pub(crate) fn parse_name(file_name: &str) -> Option<(&str, u64, Icount)> {
    let (rest, start) = file_name.strip_suffix(SUFFIX)?.rsplit_once('.')?;
    let (rest, run) = rest.rsplit_once('-')?;
    let (workload, _) = rest.rsplit_once('.').filter(|(_, started_s)| started_s.parse::<u64>().is_ok())?;
    Some((workload, u64::from_str_radix(run, 16).ok()?, Icount(start.parse().ok()?)))
}

/// Returns the file names of the recordings of `vm` in a history directory, oldest first.
#[must_use]
pub fn recordings(directory: &Path, vm: &str) -> Vec<String> {
    let storage = HistoryDir { directory: directory.into(), workload: vm.into(), keep_bytes: u64::MAX };
    storage.list().into_iter().map(|(name, _)| name).collect()
}

impl HistoryDir {
    /// Returns `None` if `spec` has no history.
    fn of(spec: &Spec) -> Option<Self> {
        let History { dir, keep, .. } = spec.history.as_ref()?;
        Some(Self { directory: dir.clone(), workload: spec.name.clone(), keep_bytes: keep.0 })
    }

    /// Returns the names and sizes of this workload's recordings, oldest first.
    fn list(&self) -> Vec<(String, u64)> {
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let mut recordings: Vec<(String, u64)> = entries
            .filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len())))
            .filter(|(name, _)| parse_name(name).is_some_and(|(workload, ..)| workload == self.workload))
            .collect();
        recordings.sort();
        recordings
    }

    /// Removes this workload's oldest recordings until the rest fit the size limit.
    fn prune(&self) {
        let mut recordings = self.list();
        // Keep the newest recording, which may be in progress.
        recordings.pop();
        let mut bytes: u64 = recordings.iter().map(|(_, len)| len).sum();
        for (name, len) in recordings {
            if bytes <= self.keep_bytes {
                break;
            }
            match std::fs::remove_file(self.directory.join(&name)) {
                Ok(()) => bytes -= len,
                Err(error) => {
                    tracing::warn!(%error, name, "cannot remove an old recording")
                }
            }
        }
    }
}

/// Runs the job on the standard input, as the process `pollux history-writer`. Fails if the input is malformed.
pub fn run_writer_process() -> io::Result<()> {
    let mut input = io::stdin().lock();
    match read_line(&mut input)? {
        Some(Job::Recording(job)) => recording_file::serve(&job, &mut input, &mut io::stdout()),
        Some(Job::Schedule(schedule)) => schedule::serve(schedule, &mut input, &mut io::stdout())?,
        None => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_removes_only_oldest_recordings_of_vm() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let create = |name: &str| std::fs::write(directory.path().join(name), [0; 100]).expect("write the test file");
        let others = ["other.1-a.0.rec", "vm.rec", "vm.test.1-a.0.rec", "vm.txt", "vm2.1-a.0.rec"];
        for other in others.into_iter().chain(["vm.1-a.1.rec", "vm.1-a.2.rec", "vm.2-a.0.rec", "vm.2-a.1.rec"]) {
            create(other);
        }
        HistoryDir { directory: directory.path().into(), workload: "vm".into(), keep_bytes: 200 }.prune();
        let mut remaining: Vec<String> = std::fs::read_dir(directory.path())
            .expect("list the directory")
            .map(|entry| entry.expect("read the directory entry").file_name().into_string().expect("the name is UTF-8"))
            .collect();
        remaining.sort();
        let mut expected = [&others[..], &["vm.1-a.2.rec", "vm.2-a.0.rec", "vm.2-a.1.rec"]].concat();
        expected.sort_unstable();
        assert_eq!(remaining, expected);
    }
}
