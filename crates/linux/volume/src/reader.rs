//! Reads a volume: which log counts, what it says, and where it goes on.
//!
//! Ask [`Reader::wants`], read that, and give it to [`Reader::take`], until nothing is wanted. Invariants: a log's torn end is cut
//! off, damage before it is named; no bytes make this panic.

use crate::head::{Head, area};
use crate::record::{HEADER_BYTES, Header};
use crate::writer::End;
use crate::{BLOCK_BYTES, Record, Tree, sum};
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;

/// Bytes of one read.
const READ_BYTES: u64 = 1 << 20;

/// Why a volume is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// The byte of the image at which the damage begins.
    pub at: u64,
    /// What is wrong.
    pub what: &'static str,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (byte {})", self.what, self.at)
    }
}

impl core::error::Error for Damage {}

/// Where a volume's log goes on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    pub(crate) head: Head,
    /// Which of the two heads that is.
    pub(crate) slot: u64,
    pub(crate) end: End,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Heads,
    Log,
    /// The next transaction is not whole: is there a later one from here on?
    Search(u64),
    Done,
}

/// Reads an image.
#[derive(Debug)]
pub struct Reader {
    image_bytes: u64,
    stage: Stage,
    tree: Tree,
    /// What has been read and is still needed, and where it begins.
    buffer: Vec<u8>,
    from: u64,
    place: Option<Place>,
    /// No transaction reaches beyond this byte of the image.
    horizon: u64,
}

impl Reader {
    /// One for an image of so many bytes, whose files may have so many pages.
    #[must_use]
    pub fn new(image_bytes: u64, pages_max: u64) -> Self {
        let tree = Tree::new(pages_max);
        Self { image_bytes, stage: Stage::Heads, tree, buffer: Vec::new(), from: 0, place: None, horizon: 0 }
    }

    /// What to read next: from where, and how many bytes. `None`: that was all.
    #[must_use]
    pub fn wants(&self) -> Option<(u64, u32)> {
        let at = self.from + self.buffer.len() as u64;
        let area = self.place.map_or(0..0, |place| area(self.image_bytes, place.head.area));
        let len = match self.stage {
            Stage::Heads => 2 * BLOCK_BYTES,
            Stage::Done => return None,
            Stage::Search(_) => (self.horizon - at.min(self.horizon)).min(READ_BYTES),
            // Beyond the horizon there should be nothing, but for the rest of what has begun.
            Stage::Log if at >= self.horizon && self.buffer.is_empty() => BLOCK_BYTES,
            Stage::Log => (area.end - at).min(READ_BYTES),
        };
        Some((at, len as u32))
    }

    /// Takes what was wanted.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), Damage> {
        self.buffer.extend_from_slice(bytes);
        loop {
            let goes_on = match (self.stage, self.place) {
                (Stage::Heads, _) | (_, None) => self.read_heads()?,
                (Stage::Log, Some(place)) => self.read_transaction(place)?,
                (Stage::Search(at), Some(place)) => self.search(at, place)?,
                (Stage::Done, _) => false,
            };
            if !goes_on {
                return Ok(());
            }
        }
    }

    /// What the volume holds, and where its log goes on. After damage: what was there before it.
    #[must_use]
    pub fn into_parts(mut self) -> (Tree, Option<Place>) {
        if self.stage != Stage::Done {
            self.tree.mend();
            self.place = None;
        }
        (self.tree, self.place)
    }

    fn read_heads(&mut self) -> Result<bool, Damage> {
        let (head, slot) =
            Head::choose(&self.buffer, self.image_bytes).map_err(|what| Damage { at: 0, what })?;
        let Range { start: at, end } = area(self.image_bytes, head.area);
        // The other head may have been the newer one, and have let the log go further.
        self.horizon = if Head::is_lost(&self.buffer, 1 - slot) { end } else { head.horizon };
        self.place = Some(Place { head, slot, end: End { number: 1, at } });
        (self.buffer, self.from, self.stage) = (Vec::new(), at, Stage::Log);
        Ok(false)
    }

    /// `false`: more has to be read first.
    fn read_transaction(&mut self, place: Place) -> Result<bool, Damage> {
        let Place { head, end, .. } = place;
        let left = area(self.image_bytes, head.area).end - end.at;
        let there = &self.buffer[(end.at - self.from) as usize..];
        if there.is_empty() && left > 0 {
            self.drop_read(end.at);
            return Ok(false);
        }
        let header = Header::read(there).filter(|header| {
            let is_next = (header.number, header.at) == (end.number, end.at);
            // The first head names no volume yet. If there is a log all the same, the one that did is damaged.
            let is_ours = header.id == head.id || head.id == 0 && header.number == 1;
            is_next && is_ours && header.generation == head.generation
        });
        let Some(header) = header else { return self.break_off(place) };
        let room = header.len.saturating_add(HEADER_BYTES as u64).checked_next_multiple_of(BLOCK_BYTES);
        let Some(room) = room.filter(|&room| room <= left) else { return self.break_off(place) };
        if (there.len() as u64) < room {
            self.drop_read(end.at);
            return Ok(false);
        }
        let mut records = &there[HEADER_BYTES..HEADER_BYTES + header.len as usize];
        if sum(records) != header.sum {
            return self.break_off(place);
        }
        while !records.is_empty() {
            let (record, rest) = postcard::take_from_bytes::<Record<'_>>(records)
                .map_err(|_| Damage { at: end.at, what: "a record is none that this version knows" })?;
            self.tree.apply(&record).map_err(|what| Damage { at: end.at, what })?;
            records = rest;
        }
        let end = End { number: end.number + 1, at: end.at + room };
        self.place = Some(Place { end, head: Head { id: header.id, ..head }, ..place });
        Ok(true)
    }

    /// Forgets what lies before `at`.
    fn drop_read(&mut self, at: u64) {
        self.buffer.drain(..(at - self.from) as usize);
        self.from = at;
    }

    /// The log has no whole transaction where the next one would be.
    fn break_off(&mut self, place: Place) -> Result<bool, Damage> {
        // What nobody has written to is zeros.
        let is_new = place.head.id == 0;
        if place.end.number <= place.head.solid || is_new && self.buffer.iter().any(|&byte| byte != 0) {
            return Err(Damage { at: place.end.at, what: "its log is damaged" });
        }
        self.stage = Stage::Search(place.end.at + BLOCK_BYTES);
        Ok(true)
    }

    /// A transaction is begun when the one before it is safe: if there is a later one, this one has been.
    fn search(&mut self, mut at: u64, place: Place) -> Result<bool, Damage> {
        let Place { head, end, .. } = place;
        while at < self.horizon {
            let Some(there) = self.buffer.get((at - self.from) as usize..).filter(|there| !there.is_empty())
            else {
                (self.buffer, self.from, self.stage) = (Vec::new(), at, Stage::Search(at));
                return Ok(false);
            };
            let is_later = |header: Header| {
                (header.id, header.generation, header.at) == (head.id, head.generation, at)
                    && header.number > end.number
            };
            if Header::read(there).is_some_and(is_later) {
                return Err(Damage { at: end.at, what: "its log is damaged" });
            }
            at += BLOCK_BYTES;
        }
        self.tree.settle().map_err(|what| Damage { at: end.at, what })?;
        (self.buffer, self.stage) = (Vec::new(), Stage::Done);
        Ok(false)
    }
}
