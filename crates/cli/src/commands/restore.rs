//! `pollux restore`: a VM as it was at any instant behind a snapshot: the operator's undo.
//!
//! A journal knows all that has entered the machine, and replaying it brings forth all that the machine has written to its
//! disks. So the snapshot's disks become those of the instant, and the machine is the replay's.
//!
//! Invariant: only disks and a journal of one VM are put together: where the replay passes the snapshot's instant, both
//! machines must be equal.
//!
//! Not here: how a journal is kept (`pollux_host::journal`), how a snapshot is taken (`snapshot`).

use super::build;
use super::snapshot::{self, Kept};
use crate::config::OnTerm;
use crate::engine::{self, ReplayEngine};
use crate::guest::Guest;
use crate::recording::{self, Log, STARTS_FROM};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use pollux_host::events::EventSender;
use pollux_host::image::Image;
use pollux_host::ports::HostPorts;
use pollux_machine::{Build, Machine, OwnMemory, Replayable, Restore};
use pollux_replica::Divergence;
use pollux_replica::replay::{Replay, Replayed};
use pollux_riscv::Computer;
use pollux_types::{Digest, DiskOp, DiskRequest, Icount, Output, SlotId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Steps between two looks at the guest's clock.
const SLICE_STEPS: u64 = 1_000_000;
const NS_PER_S: f64 = 1e9;

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// A folder that is not there yet: for the machine and its disks
    pub folder: PathBuf,
    /// A folder of `pollux snapshot`, from before that instant
    #[arg(long, value_name = "FOLDER")]
    pub snapshot: PathBuf,
    /// The journal that the VM has kept since (`--journal`)
    #[arg(long, value_name = "FOLDER")]
    pub journal: PathBuf,
    /// The instant: an icount, or the guest's clock as @SECONDS since 1970 (`date +@%s`)
    #[arg(long, value_name = "INSTANT")]
    pub at: Instant,
    /// Whose recordings to take, if the journal has those of several VMs
    #[arg(long, value_name = "NAME")]
    pub vm: Option<String>,
    #[command(flatten)]
    pub by: ReplayEngine,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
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

pub fn run(args: &RestoreArgs) -> Result<u8> {
    let ports = HostPorts::default();
    build::stop_on_signals(&ports, OnTerm::Stop)?;
    let stop = ports.sender();
    ensure!(!args.folder.to_string_lossy().contains(','), "a disk's path has no comma: name another folder");
    let since = read_snapshot(args)?;
    let journals = choose(args, since.icount)?;
    let made = fs::DirBuilder::new().mode(0o700).create(&args.folder);
    made.with_context(|| format!("cannot make the new folder {}", args.folder.display()))?;
    // A VM that was started anew counts its steps anew, too: only the machine says whose journal it is.
    let restored = journals.iter().find_map(|journal| restore(args, &since, journal, &stop).transpose());
    let restored = restored.unwrap_or_else(|| {
        bail!(
            "no recording leads through the snapshot: at its icount, {}, the journal has another machine, or has ended",
            since.icount
        )
    });
    let Kept { icount, restart } = restored.inspect_err(|_| {
        let _ = fs::remove_dir_all(&args.folder);
    })?;
    if args.json {
        println!("{}", serde_json::json!({ "icount": icount, "run": restart }));
    } else {
        println!(
            "the VM as it was after {icount} steps is in {}; it goes on from there with\n",
            args.folder.display()
        );
        println!("    pollux {}", restart.join(" "));
    }
    Ok(0)
}

/// What a machine is, whatever was asked of it before.
fn digest(machine: &mut Computer) -> Digest {
    Digest { changed: Vec::new(), ..machine.digest() }
}

fn read_snapshot(args: &RestoreArgs) -> Result<Since> {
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
fn choose(args: &RestoreArgs, since: Icount) -> Result<Vec<Vec<Recording>>> {
    let folder = args.journal.display();
    let entries = fs::read_dir(&args.journal).with_context(|| format!("cannot read the journal {folder}"))?;
    let mut all: Vec<_> = entries.flatten().filter_map(|entry| Recording::of(entry.path())).collect();
    all.retain(|recording| args.vm.as_ref().is_none_or(|vm| *vm == recording.vm));
    all.sort();
    let names: BTreeSet<_> = all.iter().map(|recording| recording.vm.as_str()).collect();
    ensure!(names.len() < 2, "{folder} has recordings of {names:?}: say whose with --vm");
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
fn copy_disks(args: &RestoreArgs) -> Result<BTreeMap<SlotId, (PathBuf, Image)>> {
    let path = args.snapshot.join(snapshot::SUMS);
    let sums = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut disks = BTreeMap::new();
    for slot in 0..=SlotId::MAX {
        let name = snapshot::disk_name(slot);
        let (from, to) = (args.snapshot.join(&name), args.folder.join(&name));
        if from.exists() {
            pollux_image::fresh_disk_copy(&from, &to)
                .with_context(|| format!("cannot copy the disk {} to {}", from.display(), to.display()))?;
            let sum = snapshot::sum(&to)?;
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
    args: &'a RestoreArgs,
    since: &'a Since,
    stop: &'a EventSender,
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
fn restore(
    args: &RestoreArgs,
    since: &Since,
    recordings: &[Recording],
    stop: &EventSender,
) -> Result<Option<Kept>> {
    // A VM that runs on removes its oldest ones.
    let files =
        recordings.iter().map(|recording| recording::open(&recording.path)).collect::<Result<Vec<_>>>()?;
    let mut way = Way { args, since, stop, disks: copy_disks(args)?, has_met: false };
    for (number, (recording, file)) in recordings.iter().zip(files).enumerate() {
        tracing::info!(recording = %recording.path.display(), "replaying");
        let mut builder = Computer::builder(Box::new(OwnMemory));
        let mut log = Log::of(file, &recording.path, |piece| builder.push(piece).context(STARTS_FROM))?;
        let mut machine = builder.finish().context(STARTS_FROM)?;
        machine.set_engine(engine::choose(args.by.engine)?);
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
                let machine = Guest::Computer(Box::new(replay.into_machine()));
                return snapshot::keep(machine, &paths, &args.folder, stop).map(Some);
            }
            Left::ForNext => {}
            Left::AtEnd => match next {
                Some(next) => bail!(
                    "the journal has a gap from icount {icount} to {next}: what the VM wrote to its disks there is not known"
                ),
                None => bail!("the journal ends before that instant, at icount {icount}"),
            },
        }
    }
    bail!("the journal has no recording")
}

impl Way<'_> {
    fn follow(&mut self, replay: &mut Replay<Computer>, log: &mut Log, next: Option<Icount>) -> Result<Left> {
        let until = self.args.at.limit().min(next.unwrap_or(Icount(u64::MAX)));
        while let Some(record) = log.next()? {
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
        ensure!(!self.stop.is_stopping(), "told to stop");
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
            anyhow!("the replay differs from the journal at icount {}: {}", differs.icount, differs.what)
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
