//! The side of a copy that has the running VM.
//!
//! Not here: what happens in the disks' own threads (`watch`), and who carries the frames.

use super::blocks::Blocks;
use super::limits::{Owed, ROUNDS_MAX, Rounds};
use super::{ResyncError, Sums, Watch, extents_of};
use pollux_codec::mirror::{BLOCK_BYTES, Differing, EXTENT_BYTES, Have, Mirror, Plan, Point};
use pollux_store::random::random_bytes;
use pollux_types::SlotId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Extents compared with one frame.
const SUMS_PER_FRAME: usize = 64;
/// Frames of sums that wait for their answer.
const SUMS_UNANSWERED_MAX: usize = 16;
/// With no more bytes than this left, the instant may come.
const SETTLED_BYTES: u64 = 4 << 20;
/// After many rounds the guest will not write less: the instant may come with more left, too, but never with more than this.
const SETTLED_BYTES_MAX: u64 = 64 << 20;
/// How soon to ask again where nothing is to be sent.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// What is to be done next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Carry this frame to the target.
    Send(Vec<u8>),
    /// Ask again after this time, or when a frame has come.
    Wait(Duration),
    /// The target has all of the instant, on stable storage.
    Done,
}

/// How far a copy is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Size of the disks.
    pub disk_bytes: u64,
    /// Bytes of frames that were sent.
    pub sent_bytes: u64,
    /// Bytes of the disks that are still to be sent, as far as is known.
    pub left_bytes: u64,
    /// It is known: what the target has has been compared.
    pub is_compared: bool,
    /// Rounds over the disks.
    pub rounds: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Debug)]
enum Phase {
    /// The target is asked what it has.
    Asking,
    /// What may differ is compared.
    Comparing,
    /// What differs is sent.
    Copying,
    /// All of the instant is sent.
    Ended,
    /// The target has it.
    Done,
}

#[derive(Debug)]
struct Disk {
    watch: Watch,
    /// Extents to be compared.
    doubtful: Blocks,
    /// All before this one have been.
    at: u64,
}

/// Copies the disks of a running VM.
#[derive(Debug)]
pub struct Source {
    disks: Vec<Disk>,
    phase: Phase,
    sums: Sums,
    /// Frames of sums without an answer.
    unanswered: usize,
    owed: Owed,
    rounds: Rounds,
    outbox: VecDeque<Vec<u8>>,
    sent_bytes: u64,
    point: Point,
}

impl Source {
    /// Begins to copy these disks.
    pub fn new(disks: Vec<Watch>) -> Result<Self, ResyncError> {
        let random = |_| ResyncError::Unexpected("this host has no random bytes");
        let seed = u64::from_le_bytes(random_bytes().map_err(random)?);
        let point: Point = random_bytes().map_err(random)?;
        let mut plans = Vec::new();
        for watch in &disks {
            watch.begin(point);
            let image = watch.image()?;
            let points = image.with_changes(|changes| Ok(changes.points().to_vec())).unwrap_or_default();
            let data_bytes = image.data_bytes();
            plans.push(Plan { slot: watch.slot(), bytes: watch.bytes(), data_bytes, points });
        }
        let begin = Mirror::Begin { seed, disks: plans }.encode();
        let disk = |watch: Watch| Disk { doubtful: Blocks::new(extents_of(watch.bytes())), at: 0, watch };
        Ok(Self {
            disks: disks.into_iter().map(disk).collect(),
            phase: Phase::Asking,
            sums: Sums::new(seed),
            unanswered: 0,
            owed: Owed::default(),
            rounds: Rounds::from(0),
            outbox: VecDeque::from([begin]),
            sent_bytes: 0,
            point,
        })
    }

    /// Little is left: the instant may come.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let Progress { left_bytes, rounds, is_compared, .. } = self.progress();
        let few = if rounds < ROUNDS_MAX { SETTLED_BYTES } else { SETTLED_BYTES_MAX };
        is_compared && left_bytes <= few
    }

    /// How far the copy is.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let is_compared = self.phase > Phase::Comparing;
        let mut progress = Progress { sent_bytes: self.sent_bytes, is_compared, ..Progress::default() };
        for disk in &self.disks {
            let (left_bytes, rounds, _) = disk.watch.left();
            progress.disk_bytes += disk.watch.bytes();
            progress.left_bytes += left_bytes;
            progress.rounds = progress.rounds.max(rounds);
        }
        progress
    }

    /// What is to be done next. Reads the disks, and so may take as long as they do.
    pub fn poll(&mut self) -> Result<Next, ResyncError> {
        let is_owed = matches!(self.phase, Phase::Asking | Phase::Ended) || self.unanswered > 0;
        if self.owed.is_overdue(Instant::now(), is_owed) {
            return Err(ResyncError::Silent);
        }
        while self.outbox.is_empty() {
            let more = match self.phase {
                Phase::Done => return Ok(Next::Done),
                Phase::Asking | Phase::Ended => false,
                Phase::Comparing => self.compare()?,
                Phase::Copying => self.copy()?,
            };
            if !more {
                return Ok(Next::Wait(LOOK_EVERY));
            }
        }
        let frame = self.outbox.pop_front().unwrap_or_default();
        self.sent_bytes += frame.len() as u64;
        Ok(Next::Send(frame))
    }

    /// Goes on comparing; false if an answer has to come first.
    fn compare(&mut self) -> Result<bool, ResyncError> {
        if self.disks.iter().any(|disk| disk.watch.left().2) {
            return Err(ResyncError::NotSettled);
        }
        let Some(disk) = self.disks.iter_mut().find(|disk| disk.doubtful.count() > 0) else {
            if self.unanswered == 0 {
                self.phase = Phase::Copying;
            }
            return Ok(self.unanswered == 0);
        };
        if self.unanswered >= SUMS_UNANSWERED_MAX {
            return Ok(false);
        }
        let image = disk.watch.image()?;
        let mut sums = Vec::new();
        while let Some(run) = disk.doubtful.next_run(disk.at, 1).filter(|_| sums.len() < SUMS_PER_FRAME) {
            disk.at = run.end;
            sums.push((run.start, self.sums.extent(&image, run.start)?));
            disk.doubtful.remove(run);
        }
        self.outbox.push_back(Mirror::Sums { slot: disk.watch.slot(), sums }.encode());
        self.unanswered += 1;
        Ok(true)
    }

    /// Goes on sending; false if there is nothing to send at the moment.
    fn copy(&mut self) -> Result<bool, ResyncError> {
        let mut disks: Vec<_> = self.disks.iter().map(|disk| (disk.watch.left(), &disk.watch)).collect();
        // The one with the fewest rounds first: a disk that is written to all the time holds up no other.
        disks.sort_by_key(|((_, rounds, _), _)| *rounds);
        if disks.iter().all(|((.., frozen), _)| !frozen) {
            let left_bytes = disks.iter().map(|((left_bytes, ..), _)| left_bytes).sum();
            let rounds = disks.last().map_or(0, |((_, rounds, _), _)| *rounds);
            let busiest = disks.iter().max_by_key(|((left_bytes, ..), _)| *left_bytes);
            if left_bytes <= SETTLED_BYTES_MAX {
                self.rounds = Rounds::from(rounds);
            } else if let Some((_, watch)) = busiest.filter(|_| !self.rounds.help(rounds, left_bytes)) {
                return Err(ResyncError::TooSlow { path: watch.path().into() });
            }
        }
        let mut all_frozen = true;
        for ((left_bytes, _, frozen), watch) in disks {
            all_frozen &= frozen;
            watch.take(&mut self.outbox)?;
            if left_bytes > 0 || !self.outbox.is_empty() {
                return Ok(true);
            }
        }
        if all_frozen {
            self.outbox.push_back(Mirror::End { point: self.point }.encode());
            self.phase = Phase::Ended;
        }
        Ok(all_frozen)
    }

    /// Takes in what the target says.
    pub fn handle_frame(&mut self, frame: &[u8]) -> Result<(), ResyncError> {
        self.owed.handle_answer();
        match (Mirror::decode(frame)?, self.phase) {
            (Mirror::Failed { reason }, _) => Err(ResyncError::OtherSide(reason)),
            (Mirror::Have(have), Phase::Asking) if have.len() == self.disks.len() => {
                for (disk, have) in self.disks.iter_mut().zip(have) {
                    disk.handle_have(have)?;
                }
                self.phase = Phase::Comparing;
                Ok(())
            }
            (Mirror::Differ { slot, extents }, Phase::Comparing) if self.unanswered > 0 => {
                self.unanswered -= 1;
                self.handle_differing(slot, &extents)
            }
            (Mirror::Whole, Phase::Ended) => {
                let Progress { disk_bytes, sent_bytes, .. } = self.progress();
                tracing::info!(disk_bytes, sent_bytes, "the disks are copied");
                self.phase = Phase::Done;
                Ok(())
            }
            _ => Err(ResyncError::Unexpected("it answers what was not asked")),
        }
    }

    fn handle_differing(&self, slot: SlotId, extents: &[Differing]) -> Result<(), ResyncError> {
        let disk = self.disks.iter().find(|disk| disk.watch.slot() == slot);
        let watch = &disk.ok_or(ResyncError::Unexpected("it names a disk that is not copied"))?.watch;
        let image = watch.image()?;
        for (extent, theirs) in extents {
            if *extent >= extents_of(watch.bytes()) {
                return Err(ResyncError::Unexpected("it names a place beyond the end of a disk"));
            }
            let ours = self.sums.blocks(&image, *extent)?;
            for (block, (ours, theirs)) in ours.iter().zip(theirs).enumerate() {
                if ours != theirs {
                    let start = extent * EXTENT_BYTES + block as u64 * BLOCK_BYTES;
                    watch.want(&(start..(start + BLOCK_BYTES).min(watch.bytes())));
                }
            }
        }
        Ok(())
    }
}

impl Disk {
    fn handle_have(&mut self, have: Have) -> Result<(), ResyncError> {
        match have {
            Have::Blank => {
                let (image, mut at) = (self.watch.image()?, 0);
                while let Some(data) = image.next_data(at) {
                    at = data.end;
                    self.watch.want(&data);
                }
            }
            Have::Unknown => self.doubtful.insert(0..extents_of(self.watch.bytes())),
            // What either side has written since they were equal.
            Have::Since(point, theirs) => {
                let ours = self.watch.image()?.with_changes(|changes| Ok(changes.since(&point))).flatten();
                let ours = ours.ok_or(ResyncError::Unexpected("it names an instant that was not named"))?;
                for (first, number) in ours.into_iter().chain(theirs) {
                    self.doubtful.insert(first..first.saturating_add(number));
                }
            }
        }
        Ok(())
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.disks.iter().for_each(|disk| disk.watch.end());
    }
}
