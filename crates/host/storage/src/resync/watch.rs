//! What the thread that serves a disk tells whoever copies it, and asks before it writes.
//!
//! Until the instant that is to be copied, a block that was written is marked *behind* the write: whoever has read it
//! meanwhile reads it again. From that instant on (a marker in the disk's queue, so that all that was asked before it is
//! done) a block that is still to be sent has its old content put aside *before* it is written. The copier reads under
//! the lock, one extent at a time, so that a write waits for no more than that.
//!
//! Invariants: the VM never learns of a copy: one that cannot be kept up (its reader is too slow, the image cannot be
//! read) is given up here, and the write goes on. What is put aside is bounded by [`ASIDE_BYTES_MAX`].
//!
//! Not here: what is sent in which order (`source`).

use super::ResyncError;
use super::blocks::Blocks;
use super::summing::{Answer, Summing};
use super::turns::Turns;
use crate::image::Image;
use pollux_codec::mirror::{BLOCK_BYTES, EXTENT_BLOCKS, Mirror, Point};
use pollux_types::{DiskRange, SlotId};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// Most bytes of old content that wait to be sent.
pub(crate) const ASIDE_BYTES_MAX: u64 = 256 << 20;

/// A served disk, as who copies it sees it. It does not keep the image open.
#[derive(Clone, Debug)]
pub struct Watch(Arc<Watched>);

#[derive(Debug)]
struct Watched {
    slot: SlotId,
    path: PathBuf,
    bytes: u64,
    image: Weak<Image>,
    /// A copy is being made: the only thing that a write looks at if none is.
    copied: AtomicBool,
    copy: Turns<Option<Copying>>,
    /// The same of a part that is being summed.
    summed: AtomicBool,
    sum: Turns<Option<Summing>>,
}

/// What is known of a copy that is being made.
#[derive(Debug)]
struct Copying {
    /// Blocks to be sent.
    left: Blocks,
    /// Where the next one is looked for.
    at: u64,
    /// Times that the end was come to.
    rounds: u32,
    /// The instant has come.
    frozen: bool,
    /// Its name.
    point: Point,
    /// Old content that is to be sent, with its first block.
    aside: VecDeque<(u64, Vec<u8>)>,
    aside_bytes: u64,
    /// Why the copy was given up.
    fault: Option<ResyncError>,
}

/// The blocks in which some bytes are.
fn blocks(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

impl Watch {
    /// Starts or continues the dirty map, so that a host that returns receives only what has changed.
    pub fn track_changes(&self) {
        if let Ok(image) = self.image() {
            image.keep_changes();
        }
    }

    pub(crate) fn new(slot: SlotId, image: &Arc<Image>) -> Self {
        Self(Arc::new(Watched {
            slot,
            path: image.path().into(),
            bytes: image.bytes(),
            image: Arc::downgrade(image),
            copied: AtomicBool::new(false),
            copy: Turns::default(),
            summed: AtomicBool::new(false),
            sum: Turns::default(),
        }))
    }

    /// The disk's slot.
    #[must_use]
    pub fn slot(&self) -> SlotId {
        self.0.slot
    }

    /// Its image.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Its size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }

    pub(crate) fn image(&self) -> Result<Arc<Image>, ResyncError> {
        self.0.image.upgrade().ok_or(ResyncError::Ended)
    }

    fn read_fault(&self, offset: u64) -> impl FnOnce(io::Error) -> ResyncError + '_ {
        move |source| ResyncError::Read { path: self.0.path.clone(), offset, source: Arc::new(source) }
    }

    /// From here on it is known what is written. Nothing is to be sent yet. `point`: the instant that will be copied.
    pub(crate) fn begin(&self, point: Point) {
        *self.0.copy.last() = Some(Copying {
            left: Blocks::new(self.0.bytes.div_ceil(BLOCK_BYTES)),
            at: 0,
            rounds: 0,
            frozen: false,
            point,
            aside: VecDeque::new(),
            aside_bytes: 0,
            fault: None,
        });
        self.0.copied.store(true, Ordering::SeqCst);
    }

    /// Nobody copies any more.
    pub(crate) fn end(&self) {
        self.0.copied.store(false, Ordering::SeqCst);
        *self.0.copy.last() = None;
    }

    /// These bytes are to be sent.
    pub(crate) fn want(&self, bytes: &Range<u64>) {
        if let Some(copying) = &mut *self.0.copy.last() {
            copying.left.insert(blocks(bytes));
        }
    }

    /// Bytes that are still to be sent, rounds made, and whether the instant has come.
    pub(crate) fn left(&self) -> (u64, u32, bool) {
        self.0.copy.last().as_ref().map_or((0, 0, false), |copying| {
            let left = copying.left.count() * BLOCK_BYTES + copying.aside_bytes;
            (left.min(self.0.bytes), copying.rounds, copying.frozen)
        })
    }

    /// The disk's thread: the instant has come, and all that was asked before it is done.
    pub(crate) fn freeze(&self) {
        if let Some(copying) = &mut *self.0.copy.first() {
            copying.frozen = true;
            if let Ok(image) = self.image() {
                image.with_changes(|changes| changes.begin(copying.point));
            }
        }
    }

    /// The disk's thread: the instant has come at which this part is to be summed, which a thread of its own does from
    /// here on. A part that is being summed is forgotten, without an answer.
    pub(crate) fn sum(&self, part: DiskRange, answer: Answer) {
        let Ok(image) = self.image() else { return };
        *self.0.sum.first() = Some(Summing::new(part, &image, answer));
        self.0.summed.store(true, Ordering::SeqCst);
        drop(image);
        let watch = self.clone();
        let spawned = std::thread::Builder::new().name("sums".into()).spawn(move || {
            while let Ok(image) = watch.image() {
                let mut sum = watch.0.sum.last();
                if !sum.as_mut().is_some_and(|summing| summing.go_on(&image)) {
                    *sum = None;
                    watch.0.summed.store(false, Ordering::SeqCst);
                    return;
                }
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "the disk cannot be summed");
        }
    }

    /// The disk's thread, before it writes.
    pub(crate) fn before(&self, bytes: &Range<u64>) {
        if self.0.summed.load(Ordering::SeqCst)
            && let (Some(summing), Ok(image)) = (&mut *self.0.sum.first(), self.image())
        {
            summing.before(&image, bytes);
        }
        if !self.0.copied.load(Ordering::SeqCst) {
            return;
        }
        let mut copy = self.0.copy.first();
        let Some(copying) = copy.as_mut().filter(|copying| copying.frozen && copying.fault.is_none()) else {
            return;
        };
        if let Err(fault) = self.put_aside(copying, blocks(bytes)) {
            // Nobody will want the rest.
            (copying.aside, copying.aside_bytes, copying.fault) = (VecDeque::new(), 0, Some(fault));
        }
    }

    fn put_aside(&self, copying: &mut Copying, blocks: Range<u64>) -> Result<(), ResyncError> {
        let mut at = blocks.start;
        while let Some(run) = copying.left.first_run(at..blocks.end, EXTENT_BLOCKS as u64) {
            let old = self.read(&run)?;
            copying.aside_bytes += old.len() as u64;
            if copying.aside_bytes > ASIDE_BYTES_MAX {
                return Err(ResyncError::TooSlow { path: self.0.path.clone() });
            }
            copying.aside.push_back((run.start, old));
            copying.left.remove(run.clone());
            at = run.end;
        }
        Ok(())
    }

    /// The disk's thread, after it has written, well or not.
    pub(crate) fn after(&self, bytes: &Range<u64>) {
        if self.0.copied.load(Ordering::SeqCst)
            && let Some(copying) = self.0.copy.first().as_mut().filter(|copying| !copying.frozen)
        {
            copying.left.insert(blocks(bytes));
        }
    }

    fn read(&self, run: &Range<u64>) -> Result<Vec<u8>, ResyncError> {
        let offset = run.start * BLOCK_BYTES;
        let len = (run.end * BLOCK_BYTES).min(self.0.bytes) - offset;
        self.image()?.read(offset, len as usize).map_err(self.read_fault(offset))
    }

    /// The next piece that is to be sent, as frames; none if there is nothing at the moment.
    pub(crate) fn take(&self, frames: &mut VecDeque<Vec<u8>>) -> Result<(), ResyncError> {
        let mut copy = self.0.copy.last();
        let copying = copy.as_mut().ok_or(ResyncError::Ended)?;
        if let Some(fault) = &copying.fault {
            return Err(fault.clone());
        }
        let (first, content) = if let Some((first, old)) = copying.aside.pop_front() {
            copying.aside_bytes -= old.len() as u64;
            (first, old)
        } else {
            let max = EXTENT_BLOCKS as u64;
            let mut run = copying.left.next_run(copying.at, max);
            if run.is_none() && copying.at > 0 {
                copying.rounds += 1;
                run = copying.left.next_run(0, max);
            }
            let Some(run) = run else {
                copying.at = 0;
                return Ok(());
            };
            copying.at = run.end;
            // First: a write that is in progress marks it again when it is done.
            copying.left.remove(run.clone());
            (run.start, self.read(&run)?)
        };
        drop(copy);
        self.put_frames(frames, first * BLOCK_BYTES, &content);
        Ok(())
    }

    /// Runs of blocks that hold something, and runs of zeros, so that holes stay holes.
    fn put_frames(&self, frames: &mut VecDeque<Vec<u8>>, mut offset: u64, content: &[u8]) {
        let is_zero = |block: &&[u8]| block.iter().all(|byte| *byte == 0);
        let blocks: Vec<_> = content.chunks(BLOCK_BYTES as usize).collect();
        for run in blocks.chunk_by(|a, b| is_zero(a) == is_zero(b)) {
            let bytes = run.concat();
            let (slot, len) = (self.0.slot, bytes.len() as u64);
            let zero = run.first().is_some_and(is_zero);
            let frame =
                if zero { Mirror::Zero { slot, offset, len } } else { Mirror::Data { slot, offset, bytes } };
            frames.push_back(frame.encode());
            offset += len;
        }
    }
}
