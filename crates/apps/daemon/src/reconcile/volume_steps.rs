//! Executes the reconciler's steps for volumes. A fetch or a scrub runs on a thread of its own, and changes no copy: this
//! loop uses its result, and only if the reconciler still asks for it.

use crate::host::space::SpaceRequest;
use crate::host::volume_copies::{FileId, VOLUME_FILE, VolumeCopies, WorkloadDirectory, create_empty};
use crate::host::volume_transfer::{self, Fetch};
use crate::reconcile::Daemon;
use crate::store::records::{self, Store};
use crate::store::volumes;
use pollux_api::{Error, ErrorCode};
use pollux_cluster::{
    Attachment, DiskVersion, HostName, Integrity, MAX_JOINS_PER_HOST, PlannedVolumeStep, VolumeKey, VolumeRecord,
    VolumeStep, WorkloadName,
};
use pollux_replica::ErrorExt;
use pollux_storage::label::{self, DiskLabel};
use pollux_storage::scrub;
use pollux_types::Generation;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The pause after a failed step. It doubles with each repetition, up to the maximum.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

type StepResult = Result<(), Box<dyn std::error::Error>>;

/// What a thread works on.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Work {
    Fetch(DiskVersion),
    Scrub(FileId),
}

#[derive(Debug)]
struct WorkResult {
    integrity: Integrity,
    /// Has the copy that was fetched.
    staging: Option<TempDir>,
}

/// Dropping it cancels the thread.
#[derive(Debug)]
struct Worker {
    work: Work,
    result: Receiver<Result<WorkResult, Error>>,
    is_cancelled: Arc<AtomicBool>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct FailedStep {
    step: VolumeStep,
    cause: String,
    at: Instant,
    delay: Duration,
}

impl FailedStep {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < self.delay
    }
}

/// The steps that are in progress, or have failed.
#[derive(Debug, Default)]
pub(crate) struct VolumeWork {
    workers: BTreeMap<VolumeKey, Worker>,
    failures: BTreeMap<VolumeKey, FailedStep>,
}

impl VolumeWork {
    /// Forgets the work that the reconciler no longer asks for.
    fn retain(&mut self, steps: &[PlannedVolumeStep]) {
        let step_of =
            |key: &VolumeKey| steps.iter().find(|planned| planned.volume == *key).map(|planned| &planned.step);
        self.failures.retain(|key, failed| step_of(key) == Some(&failed.step));
        self.workers.retain(|key, _| {
            let Some(step) = step_of(key) else { return false };
            // A change of the record comes between two rounds of the same work.
            let is_record_step = matches!(step, VolumeStep::Update(_) | VolumeStep::SaveRecord);
            is_record_step || matches!(step, VolumeStep::Fetch { .. } | VolumeStep::Scrub)
        });
    }

    fn record_failure(&mut self, PlannedVolumeStep { volume, step }: PlannedVolumeStep, cause: String) {
        let delay = self.failures.get(&volume).map_or(FIRST_RETRY_DELAY, |last| MAX_RETRY_DELAY.min(last.delay * 2));
        self.failures.insert(volume, FailedStep { step, cause, at: Instant::now(), delay });
    }

    /// Returns whether a thread does `work`. Cancels one that does anything else for the volume.
    fn is_doing(&mut self, key: &VolumeKey, work: &Work) -> bool {
        self.workers.retain(|other, worker| other != key || worker.work == *work);
        self.workers.contains_key(key)
    }

    /// Returns the result of the volume's thread, if it has ended.
    fn take_result(&mut self, key: &VolumeKey) -> Result<Option<WorkResult>, Error> {
        let result = match self.workers[key].result.try_recv() {
            Ok(result) => result,
            Err(TryRecvError::Empty) => return Ok(None),
            Err(TryRecvError::Disconnected) => Err(Error::new(ErrorCode::Failed, "its thread has panicked")),
        };
        self.workers.remove(key);
        result.map(Some)
    }

    fn fetch_count(&self) -> usize {
        self.workers.values().filter(|worker| matches!(worker.work, Work::Fetch(_))).count()
    }
}

impl<S: Store> Daemon<S> {
    /// Tells the reconciler what this host has, and executes its steps. `must_read` looks at the files again.
    pub(crate) fn execute_volume_steps(&mut self, must_read: bool) -> Result<(), Error> {
        let locks = self.shared.locks.clone();
        let mut copies = locks.volume_copies();
        if must_read {
            let mut directories = BTreeMap::new();
            for (name, local) in &self.replicas {
                if let Some(saved) = &local.saved {
                    let has_process = local.report.state.has_process();
                    directories.insert(name, WorkloadDirectory { saved: &saved.state, has_process });
                }
            }
            copies.refresh(&directories);
        }
        let mut volumes = copies.volumes().clone();
        for (key, worker) in &self.volume_work.workers {
            volumes.entry(key.clone()).or_default().is_fetching = matches!(worker.work, Work::Fetch(_));
        }
        for (key, failed) in self.volume_work.failures.iter().filter(|(_, failed)| failed.is_recent()) {
            volumes.entry(key.clone()).or_default().failure = Some(failed.cause.clone());
        }
        self.reconciler.observe_volumes(records::now_ms(), volumes);
        let steps = self.reconciler.volume_steps(&self.view);
        self.volume_work.retain(&steps);
        for planned in steps {
            if self.volume_work.failures.get(&planned.volume).is_some_and(FailedStep::is_recent) {
                continue;
            }
            tracing::debug!(volume = planned.volume.name, step = ?planned.step, "executing a step");
            let Err(error) = self.execute_volume_step(&mut copies, &planned.volume, &planned.step) else { continue };
            let error = Error::from_chain(&*error);
            if error.code == ErrorCode::StoreUnavailable {
                return Err(error);
            }
            tracing::warn!(volume = planned.volume.name, "{}", error.message);
            self.volume_work.record_failure(planned, error.message);
            self.shared.notify_store_changed();
        }
        Ok(())
    }

    fn execute_volume_step(&mut self, copies: &mut VolumeCopies, key: &VolumeKey, step: &VolumeStep) -> StepResult {
        match step {
            VolumeStep::Update(volume) => self.replace_volume(&key.name, Some(volume))?,
            VolumeStep::DeleteRecord => self.replace_volume(&key.name, None)?,
            VolumeStep::SaveRecord => copies.save_record(&self.view.volumes[&key.name])?,
            VolumeStep::ForgetRecord => copies.forget(key)?,
            VolumeStep::Create => {
                let staging = self.dir.create_staging_dir()?;
                create_empty(&self.view.volumes[&key.name], &staging.path().join(VOLUME_FILE))?;
                return self.install(copies, key, &staging, Integrity::Intact);
            }
            VolumeStep::Fetch { sources, accepts_damage } => return self.fetch(copies, key, sources, *accepts_damage),
            VolumeStep::Scrub => return self.scrub(copies, key),
            VolumeStep::Relabel { workload, attachment, generation, is_from_primary } => {
                self.observe_user(copies, key);
                return self.relabel(copies, workload, attachment, *generation, *is_from_primary);
            }
            VolumeStep::Delete => {
                self.observe_user(copies, key);
                copies.delete(key)?;
                tracing::info!(volume = key.name, "deleted a copy that is no longer needed");
            }
            VolumeStep::SetAside(reason) => {
                self.observe_user(copies, key);
                let directory = copies.set_aside(key)?;
                self.report_set_aside(&key.name, &directory, reason)?;
            }
        }
        self.shared.notify_store_changed();
        Ok(())
    }

    /// Replaces or deletes a volume's record, unless it has changed since this loop has read it.
    pub(crate) fn replace_volume(&mut self, name: &str, new: Option<&VolumeRecord>) -> Result<(), Error> {
        self.shared.notify_store_changed();
        volumes::replace(&mut self.store, &self.key, name, self.view.volumes.get(name), new)
    }

    /// Has the workload whose disk the copy is observed again.
    fn observe_user(&self, copies: &VolumeCopies, key: &VolumeKey) {
        if let Some(user) = copies.volumes().get(key).and_then(|local| local.user.as_ref()) {
            self.shared.notify_replica_changed(&user.workload);
        }
    }

    /// Labels the file in `staging` as the volume's content, and makes it this host's copy.
    fn install(
        &mut self,
        copies: &mut VolumeCopies,
        key: &VolumeKey,
        staging: &TempDir,
        integrity: Integrity,
    ) -> StepResult {
        self.shared.notify_store_changed();
        self.observe_user(copies, key);
        let volume = &self.view.volumes[&key.name];
        let file = staging.path().join(VOLUME_FILE);
        label::write(&file, &DiskLabel::unused(volume.content.version.lineage.clone()))?;
        if let Some(kept) = copies.install(&self.config.name, volume, &file, integrity)? {
            self.report_set_aside(&key.name, &kept.directory, &kept.reason)?;
        }
        Ok(())
    }

    fn relabel(
        &mut self,
        copies: &mut VolumeCopies,
        name: &WorkloadName,
        attachment: &Attachment,
        generation: Generation,
        is_from_primary: bool,
    ) -> StepResult {
        let Some(record) = self.records.known_workload(name) else { return Ok(()) };
        self.shared.locks.directories().prepare(record, None)?;
        self.shared.notify_replica_changed(name);
        let process = self.dir.replica(name);
        let _no_start = process.prevent_start()?.ok_or_else(|| format!("a replica of {name} is running"))?;
        process.require_saved(attachment)?;
        let store_url = self.store_mover.location().url.parse()?;
        let mut new = DiskLabel::new(&name.0, generation, &self.store.id().to_string(), &store_url);
        new.primary = is_from_primary && generation > Generation(0);
        Ok(copies.relabel(name, attachment, new)?)
    }

    fn fetch(
        &mut self,
        copies: &mut VolumeCopies,
        key: &VolumeKey,
        sources: &[HostName],
        accepts_damage: bool,
    ) -> StepResult {
        let volume = self.view.volumes[&key.name].clone();
        // A new owner changes only the generation.
        let work = Work::Fetch(DiskVersion { generation: Generation(0), ..volume.content.version.clone() });
        if self.volume_work.is_doing(key, &work) {
            if let Some(WorkResult { integrity, staging: Some(staging) }) = self.volume_work.take_result(key)? {
                self.install(copies, key, &staging, integrity)?;
            }
            return Ok(());
        }
        if self.volume_work.fetch_count() as u64 >= MAX_JOINS_PER_HOST {
            return Ok(());
        }
        let sources = sources.iter().map(|source| self.view.hosts[source].clone()).collect();
        let fetch = Fetch { dir: self.dir.clone(), space: self.shared.space.clone(), volume, sources, accepts_damage };
        let staging = self.dir.create_staging_dir()?;
        let file = Some(staging.path().join(VOLUME_FILE));
        let request = SpaceRequest { file, ..fetch.request(fetch.volume.content.allocated_bytes) };
        let space = self.shared.space.reserve(request, &format!("a copy of the volume {}", key.name))?;
        self.spawn_worker(key, work, move |is_cancelled| {
            let _space = space;
            let integrity = fetch.run(&staging.path().join(VOLUME_FILE), is_cancelled)?;
            Ok(WorkResult { integrity, staging: Some(staging) })
        })
    }

    fn scrub(&mut self, copies: &mut VolumeCopies, key: &VolumeKey) -> StepResult {
        let path = self.dir.volume_file(key);
        let id = FileId::of(&path)?;
        if self.volume_work.is_doing(key, &Work::Scrub(id)) {
            if let Some(result) = self.volume_work.take_result(key)? {
                copies.record_scrub(id, result.integrity);
                self.shared.notify_store_changed();
            }
            return Ok(());
        }
        let is_scrubbing = self.volume_work.workers.len() > self.volume_work.fetch_count();
        if is_scrubbing {
            return Ok(());
        }
        let mut volume = self.view.volumes[&key.name].clone();
        let own = copies.volumes()[key].copy.as_ref().and_then(|copy| copy.content.as_ref());
        // The copy need not be current.
        volume.content.version.commit = own.and_then(|content| content.version.commit);
        self.spawn_worker(key, Work::Scrub(id), move |is_cancelled| {
            let damage = volume_transfer::find_damage(&path, &volume, Some(scrub::MAX_BYTES_PER_S), is_cancelled);
            let Some(cause) = damage.map_err(|error| Error::from_chain(&error))? else {
                return Ok(WorkResult { integrity: Integrity::Intact, staging: None });
            };
            tracing::warn!(file = %path.display(), "a copy of a volume is damaged: {cause}");
            Ok(WorkResult { integrity: Integrity::Damaged, staging: None })
        })
    }

    fn spawn_worker(
        &mut self,
        key: &VolumeKey,
        work: Work,
        run: impl FnOnce(&AtomicBool) -> Result<WorkResult, Error> + Send + 'static,
    ) -> StepResult {
        let (sender, result) = channel();
        let worker = Worker { work, result, is_cancelled: Arc::default() };
        let is_cancelled = worker.is_cancelled.clone();
        let shared = self.shared.clone();
        std::thread::Builder::new().name("volume".into()).spawn(move || {
            if sender.send(run(&is_cancelled)).is_ok() {
                shared.notify_store_changed();
            }
        })?;
        self.volume_work.workers.insert(key.clone(), worker);
        Ok(())
    }
}
