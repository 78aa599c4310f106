//! Point-in-time restore: reconstructs a VM at any instant after a snapshot.
//!
//! The history (`crate::history`) records all inputs of the machine, so replaying it repeats every disk write. The
//! writes are applied to copies of the snapshot's disks, and the machine state comes from the replay. Instants are
//! identified by icount, the number of instructions executed.
//!
//! Invariant: the disks and the history belong to the same run. The replayed machine must equal the snapshot's machine
//! at the snapshot's icount.

use crate::recording::{self, RESTORE_CONTEXT, RecordingReader};
use crate::termination::Cancellation;
use crate::{engine, snapshot};
use anyhow::{Context, Result, anyhow, bail, ensure};
use pollux_api::spec::Engine;
use pollux_machine::{HeapMemory, Machine, Replayable, Restore, RestoreBuilder};
use pollux_replica::Divergence;
use pollux_replica::replay::{Replay, ReplayProgress};
use pollux_riscv::RiscvMachine;
use pollux_storage::image::DiskImage;
use pollux_types::{Digest, DiskOp, DiskRequest, Icount, Output, SlotId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

/// Instructions between two checks of the guest's clock.
const SLICE_STEPS: u64 = 1_000_000;
const NS_PER_S: f64 = 1e9;

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The new directory for the machine, its disks and its specification.
    pub directory: PathBuf,
    /// The directory of a snapshot from before the instant.
    pub snapshot: PathBuf,
    /// The history directory of a replica that has run since the snapshot.
    pub history: PathBuf,
    pub at: RestorePoint,
    /// The workload, if the history has recordings of several.
    pub name: Option<String>,
    pub engine: Option<Engine>,
}

/// The instant to restore.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RestorePoint {
    Icount(Icount),
    /// A time on the guest's clock, in nanoseconds since the Unix epoch.
    Clock(u64),
}

impl std::str::FromStr for RestorePoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let steps = || text.parse().ok().map(|steps| Self::Icount(Icount(steps)));
        let clock = |seconds: &str| {
            let seconds = seconds.parse::<f64>().ok().filter(|seconds| (0.0..1e10).contains(seconds))?;
            Some(Self::Clock((seconds * NS_PER_S) as u64))
        };
        let instant = text.strip_prefix('@').map_or_else(steps, clock);
        instant.ok_or_else(|| "expected an icount, or @SECONDS since the Unix epoch".into())
    }
}

impl RestorePoint {
    /// Returns whether `machine` is before (`Less`), at, or after this point.
    fn compare(self, machine: &RiscvMachine) -> Ordering {
        match self {
            Self::Icount(at) => machine.icount().cmp(&at),
            Self::Clock(ns) => machine.config().rtc_base_ns.saturating_add(machine.time().0).cmp(&ns),
        }
    }

    /// Returns the highest icount that the replay may reach.
    fn limit(self) -> Icount {
        match self {
            Self::Icount(at) => at,
            Self::Clock(_) => Icount(u64::MAX),
        }
    }
}

/// One file of a history: `VM.STARTED.ICOUNT.rec`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Recording {
    vm: String,
    /// The start of the recording process, in seconds since the Unix epoch.
    started_s: u64,
    start: Icount,
    path: PathBuf,
}

impl Recording {
    fn from_path(path: PathBuf) -> Option<Self> {
        let name = path.file_name()?.to_str()?.strip_suffix(".rec")?;
        let (rest, start) = name.rsplit_once('.')?;
        let (vm, started) = rest.rsplit_once('.')?;
        let (vm, started_s, start) = (vm.to_owned(), started.parse().ok()?, Icount(start.parse().ok()?));
        Some(Self { vm, started_s, start, path })
    }
}

/// Identifies the machine state in the snapshot.
struct BaseSnapshot {
    icount: Icount,
    digest: Digest,
}

/// Restores the VM and returns the instant that was reached. A failure removes the new directory.
pub fn restore(options: &RestoreOptions, cancel: &Cancellation) -> Result<Icount> {
    let base = read_snapshot(options)?;
    let histories = find_histories(options, base.icount)?;
    snapshot::in_new_directory(&options.directory, || {
        let spec = options.snapshot.join(snapshot::SPEC_FILE);
        fs::copy(&spec, options.directory.join(snapshot::SPEC_FILE))
            .with_context(|| format!("cannot copy {}", spec.display()))?;
        // Icount restarts at zero with each start, so only the machine state shows which history continues
        // the snapshot.
        let restored = histories.iter().find_map(|history| replay(options, &base, history, cancel).transpose());
        restored.with_context(|| {
            format!(
                "no recording passes through the snapshot: at icount {} the history has ended or has a \
                 different machine state",
                base.icount
            )
        })?
    })
}

/// Returns the machine's digest without the list of changed pages, which depends on earlier digests.
fn digest(machine: &mut RiscvMachine) -> Digest {
    Digest { changed: Vec::new(), ..machine.digest() }
}

fn read_snapshot(options: &RestoreOptions) -> Result<BaseSnapshot> {
    let mut machine = recording::load_snapshot(&options.snapshot.join(snapshot::MACHINE_FILE))?;
    let base = BaseSnapshot { icount: machine.icount(), digest: digest(&mut machine) };
    ensure!(
        options.at.compare(&machine).is_le(),
        "cannot restore an instant before the snapshot (icount {})\nhint: use an earlier snapshot",
        base.icount
    );
    Ok(base)
}

/// Returns, for each process in the history, its recordings from `base_icount` on, in order. The newest
/// process comes first.
fn find_histories(options: &RestoreOptions, base_icount: Icount) -> Result<Vec<Vec<Recording>>> {
    let directory = options.history.display();
    let entries = fs::read_dir(&options.history).with_context(|| format!("cannot read the history {directory}"))?;
    let mut recordings: Vec<_> = entries.flatten().filter_map(|entry| Recording::from_path(entry.path())).collect();
    recordings.retain(|recording| options.name.as_ref().is_none_or(|vm| *vm == recording.vm));
    recordings.sort();
    let names: BTreeSet<_> = recordings.iter().map(|recording| recording.vm.as_str()).collect();
    ensure!(
        names.len() < 2,
        "{directory} has recordings of several workloads: {names:?}\nhint: select one with --name"
    );
    let histories =
        recordings.chunk_by(|previous, next| previous.started_s == next.started_s).rev().filter_map(|history| {
            // Prefer a recording that starts before the snapshot. One with the same icount may start after inputs
            // that the snapshot lacks.
            let before = history.iter().rposition(|recording| recording.start < base_icount);
            let first = before.or_else(|| history.iter().position(|recording| recording.start == base_icount))?;
            let mut history = history[first..].to_vec();
            // The newest recording's snapshot may be incomplete. Until it is complete, the previous recording has
            // all records.
            history.pop_if(|last| RecordingReader::open(&last.path, |_| Ok(())).is_err());
            (!history.is_empty()).then_some(history)
        });
    let histories: Vec<_> = histories.collect();
    ensure!(
        !histories.is_empty(),
        "no recording in {directory} starts before the snapshot (icount {base_icount})\n\
         hint: use a later snapshot"
    );
    Ok(histories)
}

/// Copies the snapshot's disks into the new directory, verifies their checksums, and returns them by slot.
fn copy_disks(options: &RestoreOptions) -> Result<BTreeMap<SlotId, (PathBuf, DiskImage)>> {
    let path = options.snapshot.join(snapshot::CHECKSUMS_FILE);
    let checksums = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut disks = BTreeMap::new();
    for slot in 0..=SlotId::MAX {
        let name = snapshot::disk_name(slot);
        let (from, to) = (options.snapshot.join(&name), options.directory.join(&name));
        if from.exists() {
            pollux_image::copy_disk_image(&from, &to)
                .with_context(|| format!("cannot copy the disk {} to {}", from.display(), to.display()))?;
            let checksum = snapshot::checksum(&to)?;
            ensure!(
                checksums.lines().any(|line| line == checksum),
                "{} has been written to since the snapshot, perhaps by a VM started from it\n\
                 hint: restore from an unmodified snapshot",
                from.display()
            );
            disks.insert(slot, (to.clone(), DiskImage::open(&to, false, true)?));
        }
    }
    Ok(disks)
}

/// The state of a replay toward the restore point.
struct Restorer<'a> {
    options: &'a RestoreOptions,
    base: &'a BaseSnapshot,
    cancel: &'a Cancellation,
    disks: BTreeMap<SlotId, (PathBuf, DiskImage)>,
    /// The replayed machine has matched the snapshot.
    matched_snapshot: bool,
}

/// Why the replay of one recording stopped.
#[derive(PartialEq)]
enum StopReason {
    /// The restore point was reached.
    Reached,
    /// The next recording starts here.
    NextRecording,
    /// There are no more records.
    EndOfRecords,
}

/// Replays `recordings` and saves the result. Returns `None` if they do not pass through the snapshot; those
/// of another process may.
fn replay(
    options: &RestoreOptions,
    base: &BaseSnapshot,
    recordings: &[Recording],
    cancel: &Cancellation,
) -> Result<Option<Icount>> {
    // Open all files first, because a running VM removes its oldest recordings.
    let files = recordings.iter().map(|recording| recording::open(&recording.path)).collect::<Result<Vec<_>>>()?;
    let mut restorer = Restorer { options, base, cancel, disks: copy_disks(options)?, matched_snapshot: false };
    for (index, (recording, file)) in recordings.iter().zip(files).enumerate() {
        tracing::info!(recording = %recording.path.display(), "replaying");
        let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
        let mut log =
            RecordingReader::from_file(file, &recording.path, |chunk| builder.push(chunk).context(RESTORE_CONTEXT))?;
        let mut machine = builder.finish().context(RESTORE_CONTEXT)?;
        machine.set_engine(engine::create(options.engine)?);
        let mut replay = Replay::new(machine).with_slice_steps(SLICE_STEPS);
        let next = recordings.get(index + 1).map(|next| next.start);
        restorer.check_snapshot(&mut replay);
        let reason = restorer.replay_recording(&mut replay, &mut log, next)?;
        let icount = replay.icount();
        if !restorer.matched_snapshot && (icount >= base.icount || reason == StopReason::EndOfRecords) {
            return Ok(None);
        }
        match reason {
            StopReason::Reached => {
                let paths: Vec<_> = restorer.disks.values().map(|(path, _)| path.clone()).collect();
                for (path, image) in restorer.disks.values() {
                    image.perform(&DiskOp::Flush).with_context(|| format!("cannot write to {}", path.display()))?;
                }
                drop(restorer);
                return snapshot::save(&mut replay.into_machine(), &paths, &options.directory, cancel).map(Some);
            }
            StopReason::NextRecording => {}
            StopReason::EndOfRecords => match next {
                Some(next) => bail!(
                    "the history has a gap from icount {icount} to {next}, so the disk writes in \
                     that range are unknown"
                ),
                None => bail!("the history ends before the requested instant, at icount {icount}"),
            },
        }
    }
    bail!("the history has no recording")
}

impl Restorer<'_> {
    fn replay_recording(
        &mut self,
        replay: &mut Replay<RiscvMachine>,
        log: &mut RecordingReader,
        next: Option<Icount>,
    ) -> Result<StopReason> {
        let until = self.options.at.limit().min(next.unwrap_or(Icount(u64::MAX)));
        while let Some(record) = log.next_record()? {
            if record.icount > until {
                while !self.has_reached_target(replay)
                    && !self.advance(|outputs| replay.run_towards(until, &record, outputs))?
                {}
                return Ok(if self.has_reached_target(replay) {
                    StopReason::Reached
                } else {
                    StopReason::NextRecording
                });
            }
            loop {
                match self.advance(|outputs| replay.step(&record, outputs))? {
                    ReplayProgress::Running if self.has_reached_target(replay) => return Ok(StopReason::Reached),
                    ReplayProgress::Running => {}
                    ReplayProgress::Applied => break,
                    ReplayProgress::Ended => return Ok(self.stop_reason_at_end(replay, next)),
                }
            }
            self.check_snapshot(replay);
            // An icount target includes all inputs at that icount, so only a clock target stops here.
            if matches!(self.options.at, RestorePoint::Clock(_)) && self.has_reached_target(replay) {
                return Ok(StopReason::Reached);
            }
        }
        Ok(self.stop_reason_at_end(replay, next))
    }

    /// Compares the machine with the snapshot if it is at the snapshot's icount. This runs after every
    /// record, because the snapshot may lie between any two records of that icount.
    fn check_snapshot(&mut self, replay: &mut Replay<RiscvMachine>) {
        if !self.matched_snapshot && replay.icount() == self.base.icount {
            self.matched_snapshot = digest(replay.machine()) == self.base.digest;
        }
    }

    fn stop_reason_at_end(&self, replay: &mut Replay<RiscvMachine>, next: Option<Icount>) -> StopReason {
        match next {
            _ if self.has_reached_target(replay) => StopReason::Reached,
            Some(next) if replay.icount() >= next => StopReason::NextRecording,
            _ => StopReason::EndOfRecords,
        }
    }

    /// Runs `step` and applies the machine's writes to the disks. Writes from before the snapshot are applied
    /// too; each block still ends with its latest write.
    fn advance<T>(&mut self, step: impl FnOnce(&mut Vec<Output>) -> Result<T, Divergence>) -> Result<T> {
        self.cancel.check()?;
        let mut outputs = Vec::new();
        let result = step(&mut outputs);
        for output in outputs {
            let Output::Disk(DiskRequest { slot, op, .. }) = output else { continue };
            if matches!(op, DiskOp::Read { .. } | DiskOp::Flush) {
                continue;
            }
            let disk = self.disks.get(&slot);
            let (path, image) = disk.with_context(|| format!("the snapshot has no disk {slot}"))?;
            image.perform(&op).with_context(|| format!("cannot write to {}", path.display()))?;
        }
        result.map_err(|divergence| {
            anyhow!("the replay differs from the history at icount {}: {}", divergence.icount, divergence.difference)
        })
    }

    /// Returns whether the restore point is reached. This is never true before the snapshot, whose disks
    /// already contain the writes up to it.
    fn has_reached_target(&self, replay: &mut Replay<RiscvMachine>) -> bool {
        self.matched_snapshot && self.options.at.compare(replay.machine()).is_ge()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_icount_and_clock_time() {
        assert_eq!("734120418833".parse(), Ok(RestorePoint::Icount(Icount(734_120_418_833))));
        assert_eq!("@1766596800.5".parse(), Ok(RestorePoint::Clock(1_766_596_800_500_000_000)));
        for invalid in ["", "@", "@-1", "@1e300", "yesterday", "-5", "@NaN"] {
            assert!(invalid.parse::<RestorePoint>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_recording_file_name() {
        let path = PathBuf::from("/j/db.example.1766518547.00000000734120418833.rec");
        let found = Recording::from_path(path.clone()).expect("parse the file name");
        let start_icount = Icount(734_120_418_833);
        assert_eq!(found, Recording { vm: "db.example".into(), started_s: 1_766_518_547, start: start_icount, path });
        assert_eq!(Recording::from_path("/j/notes.txt".into()), None);
    }
}
