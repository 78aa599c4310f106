//! The journal: the last hours of a VM that runs, as recordings one after the other, each from a snapshot of its own.
//!
//! ```text
//!  vm.1766518547.00000000000000000000.rec   a snapshot, and all that entered the machine until the next one begins
//!  vm.1766518547.00000000734120418833.rec   the same; older ones go when all of them take too much
//! ```
//!
//! Invariants: the VM never waits for its journal, nor for the directory that it is in. What the disk does not take in time is a
//! gap: the recording ends, good up to there, and the next one begins when it is due. A recording goes on until the next
//! one's snapshot is whole, so that nothing is lost if the VM dies in between. A new backup, and an observer, come first for
//! the one image that a machine has.
//!
//! Not here: the recordings themselves (`recorder`), what can be done with them (`pollux-replay`).

use crate::memory;
use crate::ports::HostPorts;
use crate::recorder::Recorder;
use anyhow::Context;
use pollux_api::Spec;
use pollux_api::spec::History;
use pollux_codec::logfile;
use pollux_io::clock;
use pollux_machine::Freeze;
use pollux_replica::{HostTime, Node};
use pollux_types::{Icount, Lsn, Record, RecordBody};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

/// Time between two turns that goes into a snapshot while the guest executes, in nanoseconds.
const PORTION_NS: u64 = 50_000;
/// Pages looked at between two looks at the clock.
const PAGES: usize = 8;
/// Bytes that are handed over at once.
const PART_BYTES: usize = 256 << 10;
/// When to look again whether something is possible that is not now.
const LOOK_AGAIN_NS: u64 = 10_000_000;
/// How often the host is asked how much memory it has left.
const ASK_MEMORY_EVERY_NS: u64 = 50_000_000;
/// How long a snapshot may take: what it keeps of the guest's memory is not given back before.
const SNAPSHOT_MAX: Duration = Duration::from_secs(60);
/// How long the VM's end waits for the disk.
const END_MAX: Duration = Duration::from_secs(2);

/// What a journal's recordings end with.
const SUFFIX: &str = ".rec";

/// Where a journal is, and how much room it has.
#[derive(Clone, Debug)]
struct Room {
    folder: PathBuf,
    /// What the names of this VM's recordings begin with.
    first: String,
    keep_bytes: u64,
}

/// A journal, as the VM's thread has it.
#[derive(Debug)]
pub(crate) struct Journal {
    room: Room,
    /// When this process began, in seconds since 1970: a VM that is started anew counts its steps anew.
    since_s: u64,
    every: Duration,
    due_at: HostTime,
    /// None begins earlier, however large the last one gets.
    not_before: HostTime,
    memory_at: HostTime,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Records are written, or nothing is.
    Resting,
    /// A snapshot of this instant, begun then, is measured, then written; with what there was no room for.
    Measuring(Icount, HostTime),
    Reading(Icount, HostTime, Vec<u8>),
}

impl Journal {
    /// Creates the directory of the history that `spec` asks for, and checks that it is writable.
    pub(crate) fn open(spec: &Spec) -> anyhow::Result<Option<Self>> {
        let Some(History { dir, keep, interval }) = &spec.history else { return Ok(None) };
        let writable = std::fs::create_dir_all(dir).and_then(|()| tempfile::tempfile_in(dir));
        writable.with_context(|| format!("cannot keep a history in {}", dir.display()))?;
        Ok(Some(Self {
            room: Room { folder: dir.clone(), first: format!("{}.", spec.name), keep_bytes: keep.0 },
            since_s: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            every: interval.0,
            due_at: HostTime(0),
            not_before: HostTime(0),
            memory_at: HostTime(0),
            stage: Stage::Resting,
        }))
    }

    /// Whether the machine's image is the journal's.
    pub(crate) fn is_at_work(&self) -> bool {
        matches!(self.stage, Stage::Measuring(..) | Stage::Reading(..))
    }

    /// Between two turns. `is_taken`: the machine's image is another one's, or soon will be. Returns when to come back.
    pub(crate) fn work<M: Freeze>(
        &mut self,
        node: &mut Node<M>,
        ports: &mut HostPorts,
        is_taken: bool,
    ) -> HostTime {
        let now = clock::now();
        match std::mem::replace(&mut self.stage, Stage::Resting) {
            Stage::Resting if now < self.due_at && (now < self.not_before || !self.is_large(ports)) => {
                self.due_at
            }
            // A backup that executes nothing has nothing to record before it has taken over.
            Stage::Resting if matches!(node, Node::Standby(_)) && !node.strategy().executes() => {
                now.after(10 * LOOK_AGAIN_NS)
            }
            Stage::Resting if is_taken || memory::is_short() => now.after(10 * LOOK_AGAIN_NS),
            Stage::Resting if !node.is_at_rest() => now,
            Stage::Resting => self.begin(node, ports, now),
            Stage::Measuring(at, since) | Stage::Reading(at, since, _)
                if is_taken
                    || node.machine().inspector().and_then(|image| image.frozen_at()) != Some(at)
                    || self.is_hopeless(since, now, ports) =>
            {
                self.give_up(node, ports, is_taken);
                now.after(LOOK_AGAIN_NS)
            }
            Stage::Measuring(at, since) => {
                let until = now.after(PORTION_NS);
                let mut measured = None;
                while measured.is_none() && clock::now() < until {
                    measured = node.machine().measure_frozen(PAGES);
                }
                self.stage = match measured {
                    Some(bytes) => Stage::Reading(at, since, logfile::encode_header(bytes)),
                    None => Stage::Measuring(at, since),
                };
                now
            }
            Stage::Reading(at, since, bytes) => self.read(node, ports, (at, since), bytes),
        }
    }

    /// Whether the records under way take so much that the oldest recording must go soon. A snapshot is as large as it is.
    fn is_large(&self, ports: &mut HostPorts) -> bool {
        ports.recorders.current.as_ref().is_some_and(|recorder| recorder.bytes() > self.room.keep_bytes / 4)
    }

    fn is_short(&mut self, now: HostTime) -> bool {
        let is_due = now >= self.memory_at;
        if is_due {
            self.memory_at = now.after(ASK_MEMORY_EVERY_NS);
        }
        is_due && memory::is_short()
    }

    fn is_hopeless(&mut self, since: HostTime, now: HostTime, ports: &mut HostPorts) -> bool {
        now.since(since) > SNAPSHOT_MAX.as_nanos() as u64
            || self.is_short(now)
            || ports.recorders.next.as_ref().is_none_or(Recorder::has_failed)
    }

    /// Freezes the machine here and now: what enters it from now on is in the next recording, and in the former one until
    /// that is whole.
    fn begin<M: Freeze>(&mut self, node: &mut Node<M>, ports: &mut HostPorts, now: HostTime) -> HostTime {
        self.due_at = now.after(self.every.as_nanos() as u64);
        let at = node.machine().icount();
        let name = format!("{}{}.{:020}{SUFFIX}", self.room.first, self.since_s, at.0);
        let (path, room) = (self.room.folder.join(&name), self.room.clone());
        match Recorder::begin(path, move || room.make()) {
            Ok(recorder) => {
                node.machine().freeze();
                ports.recorders.next = Some(recorder);
                self.stage = Stage::Measuring(at, now);
                now
            }
            Err(error) => {
                tracing::error!(%error, "the journal has a gap; the VM runs on");
                self.due_at
            }
        }
    }

    fn read<M: Freeze>(
        &mut self,
        node: &mut Node<M>,
        ports: &mut HostPorts,
        (at, since): (Icount, HostTime),
        mut bytes: Vec<u8>,
    ) -> HostTime {
        let until = clock::now().after(PORTION_NS);
        let mut is_more = true;
        while is_more && bytes.len() < PART_BYTES && clock::now() < until {
            is_more = node.machine().read_frozen(PAGES, &mut bytes);
        }
        let now = clock::now();
        let recorders = &mut ports.recorders;
        let Some(recorder) = &mut recorders.next else { return now };
        if is_more && bytes.len() < PART_BYTES {
            self.stage = Stage::Reading(at, since, bytes);
            return now;
        }
        if let Err(bytes) = recorder.give(bytes) {
            self.stage = Stage::Reading(at, since, bytes);
            return now.after(LOOK_AGAIN_NS);
        }
        if is_more {
            self.stage = Stage::Reading(at, since, Vec::new());
            return now;
        }
        recorder.open();
        if let Some(former) = std::mem::replace(&mut recorders.current, recorders.next.take()) {
            end(former, node.machine().icount());
        }
        node.machine().thaw();
        now
    }

    /// Lets the snapshot go; the former recording goes on. The next one is due when it would have been, or soon if this one
    /// was in somebody's way.
    fn give_up<M: Freeze>(&mut self, node: &mut Node<M>, ports: &mut HostPorts, is_taken: bool) {
        if is_taken {
            self.due_at = self.due_at.min(clock::now().after(1_000_000_000));
        } else {
            self.not_before = self.due_at;
            tracing::warn!("a snapshot for the journal could not be written; its last recording goes on");
            node.machine().thaw();
        }
        ports.recorders.next = None;
    }

    /// The VM has ended at this instant. Waits a little for the disk.
    pub(crate) fn end(&mut self, at: Icount, ports: &mut HostPorts) {
        ports.recorders.next = None;
        let Some(thread) = ports.recorders.current.take().and_then(|last| end(last, at)) else { return };
        let begun = Instant::now();
        while !thread.is_finished() {
            if begun.elapsed() > END_MAX {
                return tracing::error!("the disk is too slow: the journal's end is not whole");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Ends a recording at an instant, up to which nothing more has entered the machine.
fn end(mut recorder: Recorder, at: Icount) -> Option<JoinHandle<io::Result<()>>> {
    recorder.append(&Record { lsn: Lsn(0), icount: at, body: RecordBody::Progress }, None);
    recorder.leave()
}

/// The names of a VM's recordings in a journal's directory, the oldest first.
#[must_use]
pub fn recordings(folder: &Path, vm: &str) -> Vec<String> {
    let room = Room { folder: folder.into(), first: format!("{vm}."), keep_bytes: u64::MAX };
    room.list().into_iter().map(|(name, _)| name).collect()
}

impl Room {
    /// Names and sizes, the oldest first.
    fn list(&self) -> Vec<(String, u64)> {
        let entries = std::fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let mut all: Vec<(String, u64)> = entries
            .filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len())))
            .filter(|(name, _)| self.is_own(name))
            .collect();
        all.sort();
        all
    }

    /// Removes this VM's oldest recordings until the rest takes no more than it may, and the disk has room for another.
    fn make(&self) {
        let mut all = self.list();
        // The last one may be under way, and the next one will take as much.
        let Some((_, last)) = all.pop() else { return };
        let mut bytes: u64 = all.iter().map(|(_, len)| len).sum();
        let mut free = rustix::fs::statvfs(&self.folder)
            .map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        for (name, len) in all {
            if bytes <= self.keep_bytes && free >= last {
                break;
            }
            match std::fs::remove_file(self.folder.join(&name)) {
                Ok(()) => (bytes, free) = (bytes - len, free.saturating_add(len)),
                Err(error) => {
                    tracing::warn!(%error, name, "an old recording of the journal cannot be removed")
                }
            }
        }
    }

    /// Whether a file is a recording of this VM's journal: another VM's name may begin like this one's.
    fn is_own(&self, name: &str) -> bool {
        let rest = name.strip_prefix(&self.first).and_then(|rest| rest.strip_suffix(SUFFIX));
        rest.and_then(|rest| rest.split_once('.'))
            .is_some_and(|(since, at)| [since, at].iter().all(|number| number.parse::<u64>().is_ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_recordings_of_this_vm_go_and_nothing_else() {
        let folder = tempfile::tempdir().expect("a directory");
        let put = |name: &str| std::fs::write(folder.path().join(name), [0; 100]).expect("room");
        let others = ["other.1.0.rec", "vm.rec", "vm.test.1.0.rec", "vm.txt", "vm2.1.0.rec"];
        others.into_iter().chain(["vm.1.1.rec", "vm.1.2.rec", "vm.2.0.rec", "vm.2.1.rec"]).for_each(put);
        Room { folder: folder.path().into(), first: "vm.".into(), keep_bytes: 200 }.make();
        let mut left: Vec<String> = std::fs::read_dir(folder.path())
            .expect("there")
            .map(|entry| entry.expect("there").file_name().into_string().expect("a name"))
            .collect();
        left.sort();
        let mut expected = [&others[..], &["vm.1.2.rec", "vm.2.0.rec", "vm.2.1.rec"]].concat();
        expected.sort_unstable();
        assert_eq!(left, expected);
    }
}
