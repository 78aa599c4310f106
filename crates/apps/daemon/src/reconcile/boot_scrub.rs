//! Checks a workload's boot files against their digests: before each start after the first, and in the background.
//!
//! A damaged file loses its name, so the host fetches it again like any file that it lacks.

use crate::host::config::HostDir;
use crate::reconcile::Daemon;
use crate::store::records::{self, Store, WorkloadRecord};
use pollux_cluster::{HostFault, OperationNumber, ReplicaReport, ReplicaState, WorkloadName};
use std::fs;
use std::io::ErrorKind;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

/// The pause before the first routine pass, which must not slow a start down, and between later ones.
const FIRST_INTERVAL: Duration = Duration::from_secs(600);
const INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Why a pass is made. A pass for a start or a failure is made once for each number of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Occasion {
    Start(OperationNumber),
    /// The next join of this primary sends its own files.
    FailedJoin(OperationNumber),
    Routine,
}

#[derive(Debug)]
struct Pass {
    occasion: Occasion,
    /// Whether it has found damage.
    result: Receiver<bool>,
}

/// The passes over one workload's files.
#[derive(Debug, Default)]
pub(crate) struct BootScrub {
    running: Option<Pass>,
    last: Option<Occasion>,
    due_at: Option<Instant>,
    /// The number of the process that had a damaged file open.
    affected_process: Option<OperationNumber>,
}

/// Whether the request that has created the workload has just received its files, and it has not run yet.
fn is_first_run(record: &WorkloadRecord) -> bool {
    record.state.runs.is_empty()
        && Duration::from_millis(records::now_ms().abs_diff(record.created_ms)) < FIRST_INTERVAL
}

impl BootScrub {
    /// Whether the files may be used for the start `number`.
    pub(crate) fn allows_start(&self, record: &WorkloadRecord, number: OperationNumber) -> bool {
        is_first_run(record) || self.last == Some(Occasion::Start(number))
    }

    /// Returns a fault while the process runs that has started from a damaged file.
    pub(crate) fn fault(&self, name: &WorkloadName, report: &ReplicaReport) -> Option<HostFault> {
        if self.affected_process != Some(report.number) || !report.state.has_process() {
            return None;
        }
        let cause = "its replica uses an image or a boot file that is damaged".into();
        Some(HostFault::new(Some(name.clone()), cause, format!("`pollux restart {name}` uses an intact copy")))
    }

    /// Returns whether a pass has just ended.
    fn poll(&mut self, report: &ReplicaReport) -> bool {
        let Some(pass) = &self.running else { return false };
        let has_found_damage = match pass.result.try_recv() {
            Err(TryRecvError::Empty) => return false,
            result => result.unwrap_or(false),
        };
        if has_found_damage && report.state.has_process() {
            self.affected_process = Some(report.number);
        }
        self.last = Some(pass.occasion);
        self.due_at = Some(Instant::now() + INTERVAL);
        self.running = None;
        true
    }

    /// Returns why a pass should start now. `start` is the number of the pending start on this host.
    fn next_occasion(&mut self, start: Option<OperationNumber>, report: &ReplicaReport) -> Option<Occasion> {
        if self.running.is_some() {
            return None;
        }
        let has_failed_join = matches!(report.state, ReplicaState::Primary { failure: Some(_), .. });
        let urgent = start.map(Occasion::Start).or(has_failed_join.then_some(Occasion::FailedJoin(report.number)));
        if urgent.is_some() && urgent != self.last {
            return urgent;
        }
        let due_at = *self.due_at.get_or_insert_with(|| Instant::now() + FIRST_INTERVAL);
        (Instant::now() >= due_at).then_some(Occasion::Routine)
    }
}

/// Renames each boot file of `record` that does not match its digest to `FILE.damaged`. Returns whether there was one.
fn remove_damaged_files(dir: &HostDir, record: &WorkloadRecord) -> bool {
    let mut has_found_damage = false;
    for (file, digest) in &record.digests {
        // Only the first start uses a snapshot, which has checksums of its own.
        if record.spec.machine.snapshot() == Some(file) {
            continue;
        }
        let path = dir.replica(&record.state.name).directory().join(file);
        match pollux_fs::file_digest(&path) {
            Ok(found) if found == *digest => continue,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) if rustix::io::Errno::from_io_error(&error) != Some(rustix::io::Errno::IO) => {
                tracing::warn!(path = %path.display(), %error, "cannot check a boot file");
                continue;
            }
            _ => tracing::warn!(path = %path.display(), "a boot file is damaged; fetching it from another host"),
        }
        has_found_damage = true;
        // Otherwise the image store would supply the same file again.
        let removed = crate::host::images::mark_unverified(&path)
            .and_then(|()| fs::rename(&path, path.with_added_extension("damaged")));
        if let Err(error) = removed {
            tracing::warn!(path = %path.display(), %error, "cannot remove a damaged boot file");
        }
    }
    has_found_damage
}

impl<S: Store> Daemon<S> {
    /// Collects the passes that have ended, and starts those that are due.
    pub(crate) fn scrub_boot_files(&mut self) {
        let mut is_busy = self.replicas.values().any(|local| local.boot_scrub.running.is_some());
        for (name, local) in &mut self.replicas {
            if local.boot_scrub.poll(&local.report) {
                self.shared.notify_replica_changed(name);
            }
            let Some(record) = self.records.known_workload(name) else { continue };
            // The pass for a restart runs while the old primary shuts down.
            let replaces_process =
                record.state.phase.start() > Some(local.report.number) && local.report.state.has_process();
            let is_restart = !is_first_run(record) || replaces_process;
            let is_disk_host = *self.view.disk_host(&record.state) == self.config.name;
            let start = if is_restart && is_disk_host { record.state.phase.start() } else { None };
            let Some(occasion) = local.boot_scrub.next_occasion(start, &local.report) else { continue };
            let can_wait = occasion == Occasion::Routine && is_busy;
            if !local.has_seen_record || local.report.is_fetching || can_wait {
                continue;
            }
            let (sender, result) = channel();
            let dir = self.dir.clone();
            let record = record.clone();
            let shared = self.shared.clone();
            let spawned = std::thread::Builder::new().name("scrub".into()).spawn(move || {
                if sender.send(remove_damaged_files(&dir, &record)).is_ok() {
                    shared.notify_replica_changed(&record.state.name);
                }
            });
            if spawned.is_ok() {
                local.boot_scrub.running = Some(Pass { occasion, result });
                is_busy = true;
            }
        }
    }
}
