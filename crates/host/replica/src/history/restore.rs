//! Point-in-time restore: reconstructs a workload at any instant after a snapshot.
//!
//! The history (`crate::history`) records all inputs of the machine, so replaying it repeats every disk write. The
//! writes are applied to copies of the snapshot's disks, and the machine state comes from the replay. Each replica
//! records only while it runs, so the replay follows a chain of overlapping recordings:
//!
//! ```text
//! snapshot         ▼                          ▼ instant
//! host1      ├─────────────┤ fails
//! host2        ├───────────────────┤ fails
//! host3                        ├──────────────────┤
//! ```
//!
//! A snapshot that no recording continues restores only its own instant.
//!
//! Invariant: the disks and the recordings belong to one execution. The replayed machine must equal the snapshot's, and
//! that at the start of each further recording. Icounts alone do not show that: they start at zero with each run, and a
//! failed primary's recording can end with inputs that its backup never received.

pub mod cluster;
mod recordings;
pub mod spans;

use crate::control::termination::Cancellation;
use crate::errors::error_line;
use crate::history::recording::{RESTORE_CONTEXT, RecordingReader};
use crate::history::snapshot;
use crate::layer::{self, LayerFile};
use crate::machine::snapshot_file;
use crate::machine::{self, AnyBuilder, AnyMachine};
use anyhow::{Context, Result, anyhow, ensure};
use pollux_api::spec::{Engine, Machine, SpecFile};
use pollux_api::{Error, ErrorCode, SnapshotIndex, Spec};
use pollux_machine::{HeapMemory, RestoreBuilder};
use pollux_replication::Divergence;
use pollux_replication::replay::{Replay, ReplayProgress};
use pollux_storage::image::DiskImage;
use pollux_types::{Digest, DiskOp, DiskRequest, Icount, Output, Record, SlotId, WALL_CLOCK_PERIOD_NS};
use recordings::{Recording, wall_clock_ns};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Steps between two checks for a cancellation.
const SLICE_STEPS: u64 = 1_000_000;

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The new directory for the machine, its disks and its specification.
    pub directory: PathBuf,
    /// The directory of a snapshot from before the instant.
    pub snapshot: PathBuf,
    /// The history directories of the replicas that have run since the snapshot, or their parents.
    pub histories: Vec<PathBuf>,
    pub at: RestorePoint,
    /// The workload, if the history has recordings of several.
    pub name: Option<String>,
    pub engine: Option<Engine>,
}

/// The instant to restore.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RestorePoint {
    /// Includes all inputs at this icount.
    Icount(Icount),
    /// A time on the wall clock of the primary's host, in nanoseconds since 1970.
    Clock(u64),
}

impl RestorePoint {
    /// Returns whether this is the snapshot's `icount`, or to the nearest millisecond the time in its `index`.
    fn names_snapshot(self, icount: Icount, index: Option<&SnapshotIndex>) -> bool {
        match self {
            Self::Icount(at) => at == icount,
            Self::Clock(ns) => index.is_some_and(|index| ns.saturating_add(500_000) / 1_000_000 == index.time_ms),
        }
    }
}

impl std::str::FromStr for RestorePoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let steps = || text.parse().ok().map(|steps| Self::Icount(Icount(steps)));
        let clock = |seconds: &str| {
            let seconds = seconds.parse::<f64>().ok().filter(|seconds| (0.0..1e10).contains(seconds))?;
            Some(Self::Clock((seconds * 1e9) as u64))
        };
        let instant = text.strip_prefix('@').map_or_else(steps, clock);
        let date = || text.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok();
        let expected = "expected a time in UTC such as 2026-01-01T12:00:00Z, @SECONDS since 1970, or an icount";
        instant.or_else(|| date().map(Self::Clock)).ok_or_else(|| expected.into())
    }
}

/// The instant that a restore has reached.
#[derive(Clone, Copy, Debug)]
pub struct Restored {
    pub icount: Icount,
    /// For a [`RestorePoint::Clock`], when the workload had this state: at that time, or less than
    /// [`WALL_CLOCK_PERIOD_NS`] earlier. It is unknown for a snapshot without a recording.
    pub wall_clock_ns: Option<u64>,
}

/// Identifies the state of a machine.
#[derive(Clone, PartialEq)]
struct State {
    boot_time_ns: Option<u64>,
    icount: Icount,
    digest: Digest,
}

impl State {
    fn of(machine: &mut AnyMachine) -> Self {
        // The list of changed pages depends on earlier digests.
        let digest = Digest { changed: Vec::new(), ..machine.digest() };
        Self { boot_time_ns: machine.boot_time_ns(), icount: machine.icount(), digest }
    }
}

/// Restores the workload. A failure removes the new directory.
///
/// Fails if the snapshot cannot be loaded or its machine is not deterministic, if the instant is before the snapshot
/// or the recordings do not reach it, if the directory exists or cannot be written, or after `cancel`.
pub fn restore(options: &RestoreOptions, cancel: &Cancellation) -> Result<Restored> {
    let mut spec = read_spec(&options.snapshot)?;
    let spec_text = spec.to_toml()?;
    spec.resolve_paths(&options.snapshot);
    machine::require_determinism(&spec.machine, "restore the workload")?;
    match &mut spec.machine {
        Machine::Riscv(vm) | Machine::Kvm(vm) => vm.engine = options.engine,
        Machine::Native(_) => ensure!(options.engine.is_none(), "cannot use --engine for a native workload"),
    }
    let mut machine = load_machine(&spec, &options.snapshot)?;
    let base = State::of(&mut machine);
    let layer_bytes = layer::disk_bytes(&spec, &machine.layout());
    drop(machine);
    let recordings = recordings::find(&options.histories, options.name.as_deref())?;
    let mut restorer = Restorer {
        options,
        spec,
        base,
        // The result of a restore is a snapshot without an index.
        index: spans::read_index(&options.snapshot).ok(),
        recordings: &recordings,
        cancel,
        disks: Default::default(),
        layer_bytes,
        layer: None,
        rejected: Default::default(),
        furthest: Default::default(),
    };
    if matches!(options.at, RestorePoint::Icount(at) if at < restorer.base.icount) {
        return Err(restorer.too_early());
    }
    snapshot::in_new_directory(&options.directory, || {
        let path = options.directory.join(snapshot::SPEC_FILE);
        pollux_fs::replace(&path, 0o600, spec_text.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
        loop {
            if let Some(restored) = restorer.try_chain()? {
                return Ok(restored);
            }
        }
    })
}

/// Reads a snapshot's specification, without any path but those of its own files. A host of the cluster may have
/// written it, and the user runs the result.
fn read_spec(snapshot: &Path) -> Result<Spec> {
    Ok(snapshot::spec_for_snapshot(SpecFile::read(&snapshot.join(snapshot::SPEC_FILE))?.parse()?)?)
}

fn builder(spec: &Spec) -> Result<AnyBuilder> {
    machine::factory(spec).builder(spec, Box::new(HeapMemory))
}

fn load_machine(spec: &Spec, snapshot: &Path) -> Result<AnyMachine> {
    snapshot_file::load_with(builder(spec)?, &snapshot.join(snapshot_file::MACHINE_FILE))
}

/// Copies the snapshot's disks into the new directory, verifies their checksums, and returns them by slot.
fn copy_disks(options: &RestoreOptions) -> Result<BTreeMap<SlotId, (PathBuf, DiskImage)>> {
    let path = options.snapshot.join(snapshot_file::CHECKSUMS_FILE);
    let checksums = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut disks = BTreeMap::new();
    for slot in 0..=SlotId::MAX {
        let name = snapshot::disk_name(slot);
        let from = options.snapshot.join(&name);
        let to = options.directory.join(&name);
        if from.exists() || checksums.lines().any(|line| line.ends_with(&name)) {
            pollux_image::copy_disk_image(&from, &to)
                .with_context(|| format!("cannot copy the disk {} to {}", from.display(), to.display()))?;
            let checksum = snapshot_file::checksum(&to)?;
            if !checksums.lines().any(|line| line == checksum) {
                let message = format!(
                    "{} has been written to since the snapshot, perhaps by a workload started from it",
                    from.display()
                );
                return Err(Error::new(ErrorCode::Failed, message).hint("restore from an unmodified snapshot").into());
            }
            disks.insert(slot, (to.clone(), DiskImage::open(&to, false, true)?));
        }
    }
    Ok(disks)
}

/// A link of a chain: the indices of a recording, or `None` for the snapshot, and of the recording that continues it.
type Link = (Option<usize>, usize);

/// The search for a chain of recordings from the snapshot to the instant.
struct Restorer<'a> {
    options: &'a RestoreOptions,
    spec: Spec,
    base: State,
    index: Option<SnapshotIndex>,
    recordings: &'a [Recording],
    cancel: &'a Cancellation,
    disks: BTreeMap<SlotId, (PathBuf, DiskImage)>,
    /// The length of the snapshot's writable layer, and that disk as the replay has left it.
    layer_bytes: Option<u64>,
    layer: Option<DiskImage>,
    rejected: BTreeSet<Link>,
    /// The greatest [`Recording::end`] that a chain has reached.
    furthest: Option<(Icount, u64)>,
}

/// A recording that is being replayed.
struct Cursor {
    replay: Replay<AnyMachine>,
    log: RecordingReader,
    /// The next record. It is `None` at the end, and after a damaged block.
    next: Option<Record>,
}

impl Restorer<'_> {
    fn too_early(&self) -> anyhow::Error {
        let message = format!("cannot restore an instant before the snapshot (icount {})", self.base.icount);
        Error::new(ErrorCode::Failed, message).hint("use an earlier snapshot").into()
    }

    /// Returns the value of `--at` for the snapshot's own instant. A time is preferred, because each run repeats the icounts.
    fn snapshot_instant(&self) -> String {
        let Some(index) = &self.index else { return self.base.icount.0.to_string() };
        pollux_api::format_rfc3339(Duration::from_millis(index.time_ms), 3)
    }

    /// Saves the snapshot's own state if that was requested, and otherwise fails. Call this if no chain reaches the instant.
    fn restore_without_chain(&mut self) -> Result<Restored> {
        if !self.options.at.names_snapshot(self.base.icount, self.index.as_ref()) {
            return Err(self.no_chain());
        }
        if matches!(self.options.at, RestorePoint::Clock(_)) {
            let time = self.snapshot_instant();
            tracing::warn!("no recording reaches {time}; restoring the snapshot that was completed at that time");
        }
        self.reset_disks()?;
        let mut machine = load_machine(&self.spec, &self.options.snapshot)?;
        self.save(&mut machine)?;
        Ok(Restored { icount: self.base.icount, wall_clock_ns: None })
    }

    /// Gives the new directory the disks of the snapshot, in place of those that a replay has changed.
    fn reset_disks(&mut self) -> Result<()> {
        for (path, _) in std::mem::take(&mut self.disks).into_values() {
            fs::remove_file(path)?;
        }
        self.disks = copy_disks(self.options)?;
        if let Some(bytes) = self.layer_bytes
            && let Some(file) = LayerFile::create(&self.spec, Some(&self.options.directory))?
        {
            let image = self.layer.insert(file.blank_image(bytes)?);
            layer::load(&self.options.snapshot.join(snapshot_file::MACHINE_FILE), image)?;
        }
        Ok(())
    }

    /// Explains why no chain reaches the instant.
    fn no_chain(&self) -> anyhow::Error {
        let damage = self.recordings.iter().filter_map(|recording| recording.damage.as_ref());
        let damage = String::from_iter(damage.map(|cause| format!("; {cause}")));
        let Some((end, ns)) = self.furthest else {
            let message = format!("no recording passes through the snapshot (icount {}){damage}", self.base.icount);
            let hint = format!(
                "restore the snapshot's own instant with `--at {}`, or use another snapshot",
                self.snapshot_instant()
            );
            return Error::new(ErrorCode::Failed, message).hint(hint).into();
        };
        // A workload with a virtual clock logs no times.
        let time = if ns == 0 { "without wall-clock times".into() } else { format!("at @{:.2}", ns as f64 / 1e9) };
        let has_later = self.recordings.iter().any(|recording| recording.start > end && recording.end.1 >= ns);
        let is_icount = matches!(self.options.at, RestorePoint::Icount(_));
        let syntax = if is_icount { " (a number without @ is an icount)" } else { "" };
        let message = format!(
            "the history {} before the requested instant, at icount {end} and {time}{damage}",
            if has_later { "has a gap" } else { "ends" }
        );
        let hint = format!("choose an earlier instant{syntax}, or give --history for each host that has run a replica");
        Error::new(ErrorCode::Failed, message).hint(hint).into()
    }

    /// Opens the recording that continues `previous`, or the snapshot, and reaches furthest.
    fn open_successor(&mut self, previous: Option<usize>) -> Result<Option<(usize, Cursor)>> {
        let base = self.base.icount;
        let current = previous.map(|index| &self.recordings[index]);
        for (index, recording) in self.recordings.iter().enumerate() {
            let continues = match current {
                None => (recording.start..=recording.end.0).contains(&base),
                Some(it) => (it.start.max(base)..=it.end.0).contains(&recording.start) && recording.end > it.end,
            };
            if !continues || self.rejected.contains(&(previous, index)) {
                continue;
            }
            match self.open(recording) {
                Ok((machine, mut log)) if machine.boot_time_ns() == self.base.boot_time_ns => {
                    let replay = Replay::new(machine).with_slice_steps(SLICE_STEPS);
                    let next = log.next_record()?;
                    return Ok(Some((index, Cursor { replay, log, next })));
                }
                Ok(_) => {}
                // An earlier run may have been recorded by another build.
                Err(error) => tracing::warn!("skipping {}: {}", recording.path.display(), error_line(error.as_ref())),
            }
            self.cancel.check()?;
            self.rejected.insert((previous, index));
        }
        Ok(None)
    }

    fn open(&self, recording: &Recording) -> Result<(AnyMachine, RecordingReader)> {
        let mut builder = builder(&self.spec)?;
        let log = recording.read(|chunk| builder.push(chunk).context(RESTORE_CONTEXT))?;
        Ok((builder.finish().context(RESTORE_CONTEXT)?, log))
    }

    /// Replays the best chain without a rejected link, and saves the result. Returns `None` after it has rejected one.
    fn try_chain(&mut self) -> Result<Option<Restored>> {
        let Some((first, mut cursor)) = self.open_successor(None)? else {
            return self.restore_without_chain().map(Some);
        };
        self.reset_disks()?;
        let mut link = (None, first);
        let mut is_linked = self.replay(&mut cursor, self.base.icount, Some(&self.base))?;
        if !is_linked && matches!(self.options.at, RestorePoint::Clock(_)) && self.reached(&cursor).is_some() {
            return Err(self.too_early());
        }
        while is_linked {
            let recording = &self.recordings[link.1];
            tracing::info!(recording = %recording.path.display(), "replaying");
            self.furthest = self.furthest.max(Some(recording.end));
            let mut successor = self.open_successor(Some(link.1))?;
            let state = successor.as_mut().map(|(_, next)| State::of(next.replay.machine()));
            let until = state.as_ref().map_or(Icount(u64::MAX), |state| state.icount);
            is_linked = self.replay(&mut cursor, until, state.as_ref())?;
            // An equal digest does not show that the machine has emitted all disk writes of this icount.
            self.replay(&mut cursor, until, None)?;
            if let Some(restored) = self.reached(&cursor) {
                return self.save(cursor.replay.machine()).map(|()| Some(restored));
            }
            match successor {
                Some((index, next)) => {
                    link = (Some(link.1), index);
                    cursor = next;
                }
                // Without a mismatch so far, no other chain reaches further.
                None if self.rejected.iter().all(|rejected| rejected.0 != Some(link.1)) => {
                    return self.restore_without_chain().map(Some);
                }
                None => {}
            }
        }
        self.rejected.insert(link);
        Ok(None)
    }

    /// Replays all records up to `until`, but not beyond the instant. Stops and returns true if the machine has `state`,
    /// which may lie between any two records of its icount.
    fn replay(&self, cursor: &mut Cursor, until: Icount, state: Option<&State>) -> Result<bool> {
        let until = if let RestorePoint::Icount(at) = self.options.at { until.min(at) } else { until };
        loop {
            if let Some(record) = &cursor.next {
                while !self.advance(|outputs| cursor.replay.run_towards(record.icount.min(until), record, outputs))? {}
            }
            let expected = state.filter(|state| state.icount == cursor.replay.icount());
            if expected.is_some_and(|state| *state == State::of(cursor.replay.machine())) {
                return Ok(true);
            }
            let is_due = |record: &&Record| record.icount <= until && self.reached(cursor).is_none();
            let Some(record) = cursor.next.as_ref().filter(is_due) else { return Ok(false) };
            cursor.next = match self.advance(|outputs| cursor.replay.step(record, outputs))? {
                ReplayProgress::Ended => None,
                ReplayProgress::Applied | ReplayProgress::Running => cursor.log.next_record().ok().flatten(),
            };
        }
    }

    /// Returns the instant, if the replay has reached it.
    fn reached(&self, cursor: &Cursor) -> Option<Restored> {
        let icount = cursor.replay.icount();
        let next = cursor.next.as_ref().filter(|record| record.icount == icount);
        match self.options.at {
            RestorePoint::Icount(at) => {
                (icount == at && next.is_none()).then_some(Restored { icount, wall_clock_ns: None })
            }
            RestorePoint::Clock(at) => {
                let ns = wall_clock_ns(next?).filter(|ns| ns.saturating_add(WALL_CLOCK_PERIOD_NS) > at)?;
                Some(Restored { icount, wall_clock_ns: Some(ns.min(at)) })
            }
        }
    }

    /// Runs `step` and applies the machine's writes to the disks. Writes from before the snapshot are applied
    /// too; each block still ends with its latest write.
    fn advance<T>(&self, step: impl FnOnce(&mut Vec<Output>) -> Result<T, Divergence>) -> Result<T> {
        self.cancel.check()?;
        let mut outputs = Vec::new();
        let result = step(&mut outputs);
        for output in outputs {
            let Output::Disk(DiskRequest { slot, op, .. }) = output else { continue };
            if matches!(op, DiskOp::Read { .. } | DiskOp::ReadChecked { .. } | DiskOp::Flush) {
                continue;
            }
            let layer = if Some(slot) == layer::slot(&self.spec) { self.layer.as_ref() } else { None };
            let image = layer.or(self.disks.get(&slot).map(|(_, image)| image));
            let image = image.with_context(|| format!("the snapshot has no disk {slot}"))?;
            image.perform(&op).with_context(|| format!("cannot write to {}", image.path().display()))?;
        }
        result.map_err(|divergence| {
            anyhow!("the replay differs from the history at icount {}: {}", divergence.icount, divergence.difference)
        })
    }

    fn save(&mut self, machine: &mut AnyMachine) -> Result<()> {
        let mut paths = Vec::new();
        for (path, image) in std::mem::take(&mut self.disks).into_values() {
            image.perform(&DiskOp::Flush).with_context(|| format!("cannot write to {}", path.display()))?;
            paths.push(path);
        }
        snapshot::save(machine, &paths, self.layer.as_ref(), &self.options.directory, self.cancel).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specification_of_a_snapshot_names_no_other_local_path() {
        let directory = tempfile::tempdir().unwrap();
        let text = "name = 'db'\nconsole = 'file=/private'\nhistory.dir = '/private'\nwatch.on = ['any=exec:/private']\n\
            [machine.native]\nrootfs = '/private'\nsnapshot = '/private'\n\
            bind = [{ target = '/a', host.path = '/private' }]\n\
            volume = [{ target = '/b', source = '/private', host.path = '/private' }]";
        fs::write(directory.path().join(snapshot::SPEC_FILE), text).unwrap();
        let restored = read_spec(directory.path()).unwrap().to_toml().unwrap();
        assert!(!restored.contains("/private") && restored.contains("\"disk0.img\""), "{restored}");
        fs::write(directory.path().join(snapshot::SPEC_FILE), &restored).unwrap();
        assert_eq!(read_spec(directory.path()).unwrap().to_toml().unwrap(), restored);
    }

    #[test]
    fn parses_icount_and_clock_time() {
        assert_eq!("734120418833".parse(), Ok(RestorePoint::Icount(Icount(734_120_418_833))));
        assert_eq!("@1766596800.5".parse(), Ok(RestorePoint::Clock(1_766_596_800_500_000_000)));
        for invalid in ["", "@", "@-1", "@1e300", "yesterday", "-5", "@NaN"] {
            assert!(invalid.parse::<RestorePoint>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_its_own_icount_or_time_names_a_snapshot() {
        let index = SnapshotIndex { workload: "db".into(), run: 1, icount: 70, time_ms: 1_767_268_800_123 };
        let names_snapshot =
            |text: &str| text.parse::<RestorePoint>().unwrap().names_snapshot(Icount(70), Some(&index));
        for own in ["70", "2026-01-01T12:00:00.123Z", "@1767268800.123"] {
            assert!(names_snapshot(own), "{own}");
        }
        for other in ["69", "71", "2026-01-01T12:00:00.122Z", "2026-01-01T12:00:00.124Z"] {
            assert!(!names_snapshot(other), "{other}");
        }
    }
}
