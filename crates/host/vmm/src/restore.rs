//! Reconstructs a VM as it was at any instant after a snapshot.
//!
//! The history has all inputs of the machine, so replaying it repeats all writes to the disks. The snapshot's disks become
//! those of the instant, and the machine is the one of the replay.
//!
//! Invariant: disks and a history are combined only if they belong to one VM: where the replay passes the snapshot's
//! instant, both machines must be equal.

use crate::recording::{self, Log, STARTS_FROM};
use crate::termination::Cancellation;
use crate::{engine, snapshot};
use anyhow::{Context, Result, anyhow, bail, ensure};
use pollux_api::spec::Engine;
use pollux_machine::{Build, Machine, OwnMemory, Replayable, Restore};
use pollux_replica::Divergence;
use pollux_replica::replay::{Replay, Replayed};
use pollux_riscv::Computer;
use pollux_storage::image::Image;
use pollux_types::{Digest, DiskOp, DiskRequest, Icount, Output, SlotId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

/// Steps between two looks at the guest's clock.
const SLICE_STEPS: u64 = 1_000_000;
const NS_PER_S: f64 = 1e9;

/// What to restore.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The new directory for the machine, its disks and its specification.
    pub directory: PathBuf,
    /// The directory of a snapshot from before the instant.
    pub snapshot: PathBuf,
    /// The history directory of a replica that has run since the snapshot.
    pub history: PathBuf,
    pub at: Instant,
    /// The workload, if the history has recordings of several.
    pub name: Option<String>,
    pub engine: Option<Engine>,
}

/// Where to stop.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Instant {
    Steps(Icount),
    /// What the guest's clock says, in nanoseconds since 1970.
    Clock(u64),
}

impl std::str::FromStr for Instant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let steps = || text.parse().ok().map(|steps| Self::Steps(Icount(steps)));
        let clock = |seconds: &str| {
            let seconds = seconds.parse::<f64>().ok().filter(|seconds| (0.0..1e10).contains(seconds))?;
            Some(Self::Clock((seconds * NS_PER_S) as u64))
        };
        let instant = text.strip_prefix('@').map_or_else(steps, clock);
        instant.ok_or_else(|| "neither an icount nor @SECONDS since 1970".into())
    }
}

impl Instant {
    /// How far a machine is: whether before this instant, there, or behind it.
    fn meets(self, machine: &Computer) -> Ordering {
        match self {
            Self::Steps(at) => machine.icount().cmp(&at),
            Self::Clock(ns) => machine.config().rtc_base_ns.saturating_add(machine.time().0).cmp(&ns),
        }
    }

    /// No step beyond this one.
    fn limit(self) -> Icount {
        match self {
            Self::Steps(at) => at,
            Self::Clock(_) => Icount(u64::MAX),
        }
    }
}

/// One file of a journal: `VM.SINCE.ICOUNT.rec`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Recording {
    vm: String,
    /// When its process began, in seconds since 1970.
    since_s: u64,
    begin: Icount,
    path: PathBuf,
}

impl Recording {
    fn of(path: PathBuf) -> Option<Self> {
        let name = path.file_name()?.to_str()?.strip_suffix(".rec")?;
        let (rest, begin) = name.rsplit_once('.')?;
        let (vm, since) = rest.rsplit_once('.')?;
        let (vm, since_s, begin) = (vm.to_owned(), since.parse().ok()?, Icount(begin.parse().ok()?));
        Some(Self { vm, since_s, begin, path })
    }
}

/// What the snapshot's machine was.
struct Since {
    icount: Icount,
    digest: Digest,
}

/// Restores the VM and returns the instant that was reached. A failure removes the new directory.
pub fn restore(args: &RestoreOptions, cancel: &Cancellation) -> Result<Icount> {
    let since = read_snapshot(args)?;
    let histories = choose(args, since.icount)?;
    snapshot::in_new_directory(&args.directory, || {
        let spec = args.snapshot.join(snapshot::SPEC);
        fs::copy(&spec, args.directory.join(snapshot::SPEC))
            .with_context(|| format!("cannot copy {}", spec.display()))?;
        // Each start counts its steps from zero, so only the machine's state tells which history continues the snapshot.
        let restored = histories.iter().find_map(|history| replay(args, &since, history, cancel).transpose());
        restored.with_context(|| {
            format!("no recording leads through the snapshot: at icount {} the history has another machine, or has ended", since.icount)
        })?
    })
}

/// What a machine is, whatever was asked of it before.
fn digest(machine: &mut Computer) -> Digest {
    Digest { changed: Vec::new(), ..machine.digest() }
}

fn read_snapshot(args: &RestoreOptions) -> Result<Since> {
    let mut machine = recording::machine_of(&args.snapshot.join(snapshot::MACHINE))?;
    let since = Since { icount: machine.icount(), digest: digest(&mut machine) };
    ensure!(
        args.at.meets(&machine).is_le(),
        "that was before the snapshot, which is of icount {}, and nothing leads back: take an earlier one",
        since.icount
    );
    Ok(since)
}

/// The recordings that lead on from an instant, in order, of each process that may have been the VM's; the newest first.
fn choose(args: &RestoreOptions, since: Icount) -> Result<Vec<Vec<Recording>>> {
    let folder = args.history.display();
    let entries = fs::read_dir(&args.history).with_context(|| format!("cannot read the history {folder}"))?;
    let mut all: Vec<_> = entries.flatten().filter_map(|entry| Recording::of(entry.path())).collect();
    all.retain(|recording| args.name.as_ref().is_none_or(|vm| *vm == recording.vm));
    all.sort();
    let names: BTreeSet<_> = all.iter().map(|recording| recording.vm.as_str()).collect();
    ensure!(names.len() < 2, "{folder} has recordings of {names:?}: say whose with --name");
    let journals = all.chunk_by(|one, next| one.since_s == next.since_s).rev().filter_map(|journal| {
        // One that begins at the very instant may begin behind it: the one before goes on to there.
        let before = journal.iter().rposition(|recording| recording.begin < since);
        let first = before.or_else(|| journal.iter().position(|recording| recording.begin == since))?;
        let mut journal = journal[first..].to_vec();
        // The newest may have no whole snapshot yet, and the one before has all until then.
        journal.pop_if(|last| Log::open(&last.path, |_| Ok(())).is_err());
        (!journal.is_empty()).then_some(journal)
    });
    let journals: Vec<_> = journals.collect();
    ensure!(
        !journals.is_empty(),
        "no recording in {folder} begins before the snapshot, which is of icount {since}: take a later one"
    );
    Ok(journals)
}

/// The copies of the snapshot's disks, by slot: as they were then.
fn copy_disks(args: &RestoreOptions) -> Result<BTreeMap<SlotId, (PathBuf, Image)>> {
    let path = args.snapshot.join(snapshot::CHECKSUMS);
    let sums = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut disks = BTreeMap::new();
    for slot in 0..=SlotId::MAX {
        let name = snapshot::disk_name(slot);
        let (from, to) = (args.snapshot.join(&name), args.directory.join(&name));
        if from.exists() {
            pollux_image::fresh_disk_copy(&from, &to)
                .with_context(|| format!("cannot copy the disk {} to {}", from.display(), to.display()))?;
            let sum = snapshot::checksum(&to)?;
            ensure!(
                sums.lines().any(|line| line == sum),
                "{} has been written to since the snapshot, perhaps by a VM that was started from it: only an untouched copy leads to other instants",
                from.display()
            );
            disks.insert(slot, (to.clone(), Image::open(&to, false, true)?));
        }
    }
    Ok(disks)
}

/// A replay on its way to the instant.
struct Way<'a> {
    args: &'a RestoreOptions,
    since: &'a Since,
    stop: &'a Cancellation,
    disks: BTreeMap<SlotId, (PathBuf, Image)>,
    /// The replay has been the snapshot's machine.
    has_met: bool,
}

/// How a recording was left.
#[derive(PartialEq)]
enum Left {
    /// At the instant that is wanted.
    There,
    /// Where the next recording begins.
    ForNext,
    /// There are no more records.
    AtEnd,
}

/// `None`: the recordings do not lead through the snapshot's instant; those of another process may.
fn replay(
    args: &RestoreOptions,
    since: &Since,
    recordings: &[Recording],
    stop: &Cancellation,
) -> Result<Option<Icount>> {
    // A VM that runs on removes its oldest ones.
    let files =
        recordings.iter().map(|recording| recording::open(&recording.path)).collect::<Result<Vec<_>>>()?;
    let mut way = Way { args, since, stop, disks: copy_disks(args)?, has_met: false };
    for (number, (recording, file)) in recordings.iter().zip(files).enumerate() {
        tracing::info!(recording = %recording.path.display(), "replaying");
        let mut builder = Computer::builder(Box::new(OwnMemory));
        let mut log = Log::of(file, &recording.path, |piece| builder.push(piece).context(STARTS_FROM))?;
        let mut machine = builder.finish().context(STARTS_FROM)?;
        machine.set_engine(engine::choose(args.engine)?);
        let mut replay = Replay::new(machine).in_slices(SLICE_STEPS);
        let next = recordings.get(number + 1).map(|next| next.begin);
        way.meet(&mut replay);
        let left = way.follow(&mut replay, &mut log, next)?;
        let icount = replay.icount();
        if !way.has_met && (icount >= since.icount || left == Left::AtEnd) {
            return Ok(None);
        }
        match left {
            Left::There => {
                let paths: Vec<_> = way.disks.values().map(|(path, _)| path.clone()).collect();
                for (path, image) in way.disks.values() {
                    image
                        .perform(&DiskOp::Flush)
                        .with_context(|| format!("cannot write to {}", path.display()))?;
                }
                drop(way);
                return snapshot::save(&mut replay.into_machine(), &paths, &args.directory, stop).map(Some);
            }
            Left::ForNext => {}
            Left::AtEnd => match next {
                Some(next) => bail!(
                    "the history has a gap from icount {icount} to {next}: what the VM wrote to its disks there is not known"
                ),
                None => bail!("the history ends before that instant, at icount {icount}"),
            },
        }
    }
    bail!("the history has no recording")
}

impl Way<'_> {
    fn follow(&mut self, replay: &mut Replay<Computer>, log: &mut Log, next: Option<Icount>) -> Result<Left> {
        let until = self.args.at.limit().min(next.unwrap_or(Icount(u64::MAX)));
        while let Some(record) = log.next_record()? {
            if record.icount > until {
                while !self.is_there(replay)
                    && !self.go(|outputs| replay.approach(until, &record, outputs))?
                {}
                return Ok(if self.is_there(replay) { Left::There } else { Left::ForNext });
            }
            loop {
                match self.go(|outputs| replay.step(&record, outputs))? {
                    Replayed::Running if self.is_there(replay) => return Ok(Left::There),
                    Replayed::Running => {}
                    Replayed::Applied => break,
                    Replayed::Ended => return Ok(self.at_end(replay, next)),
                }
            }
            self.meet(replay);
            // An icount is meant with all that came in there.
            if matches!(self.args.at, Instant::Clock(_)) && self.is_there(replay) {
                return Ok(Left::There);
            }
        }
        Ok(self.at_end(replay, next))
    }

    /// Looks whether this is the snapshot's machine, if it stands at its icount: between which records it was taken nobody says.
    fn meet(&mut self, replay: &mut Replay<Computer>) {
        if !self.has_met && replay.icount() == self.since.icount {
            self.has_met = digest(replay.machine()) == self.since.digest;
        }
    }

    fn at_end(&self, replay: &mut Replay<Computer>, next: Option<Icount>) -> Left {
        match next {
            _ if self.is_there(replay) => Left::There,
            Some(next) if replay.icount() >= next => Left::ForNext,
            _ => Left::AtEnd,
        }
    }

    /// Goes on a little, and has the disks do what the machine's did. From before the snapshot on, so that the last write to a
    /// place comes last.
    fn go<T>(&mut self, go: impl FnOnce(&mut Vec<Output>) -> Result<T, Divergence>) -> Result<T> {
        self.stop.check()?;
        let mut outputs = Vec::new();
        let gone = go(&mut outputs);
        for output in outputs {
            let Output::Disk(DiskRequest { slot, op, .. }) = output else { continue };
            if matches!(op, DiskOp::Read { .. } | DiskOp::Flush) {
                continue;
            }
            let disk = self.disks.get(&slot);
            let (path, image) = disk.with_context(|| format!("the snapshot has no disk {slot}"))?;
            image.perform(&op).with_context(|| format!("cannot write to {}", path.display()))?;
        }
        gone.map_err(|differs| {
            anyhow!("the replay differs from the history at icount {}: {}", differs.icount, differs.what)
        })
    }

    /// Never before the snapshot's instant: its disks know what came up to there.
    fn is_there(&self, replay: &mut Replay<Computer>) -> bool {
        self.has_met && self.args.at.meets(replay.machine()).is_ge()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_is_a_count_of_steps_or_what_the_guests_clock_says() {
        assert_eq!("734120418833".parse(), Ok(Instant::Steps(Icount(734_120_418_833))));
        assert_eq!("@1766596800.5".parse(), Ok(Instant::Clock(1_766_596_800_500_000_000)));
        for wrong in ["", "@", "@-1", "@1e300", "yesterday", "-5", "@NaN"] {
            assert!(wrong.parse::<Instant>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_recordings_name_says_whose_it_is_and_where_it_begins() {
        let path = PathBuf::from("/j/db.example.1766518547.00000000734120418833.rec");
        let found = Recording::of(path.clone()).expect("one");
        let begin = Icount(734_120_418_833);
        assert_eq!(found, Recording { vm: "db.example".into(), since_s: 1_766_518_547, begin, path });
        assert_eq!(Recording::of("/j/notes.txt".into()), None);
    }
}
