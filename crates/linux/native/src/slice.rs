//! Ends the turn of a thread that computes while others wait.
//!
//! Nobody counts guest code's instructions, so no replica could find the place again where it was stopped. It is given what
//! the thread has come to instead: registers, and the pages that are not as they were at the last step. That is an input like
//! any other, which stands in the log at that step; a replica gets there without executing what was cut off.
//!
//! ```text
//! node     ── computes for long, others wait ── Ask::Slice ──► Slice ──► the log ──► both machines: `Core::end_slice`
//! guest's process ── notes from some step on what changes (`Ram::note`)
//! ```
//!
//! Here is when that happens, and how it is written down. Invariant: a slice is taken amid two steps, and notes begin between two.

use pollux_types::ConsoleId;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// A slice enters the machine as if it were typed there.
pub(crate) const SLICE: ConsoleId = ConsoleId::Virtio(10);
/// So much memory may always go into the log; more only of a thread that has computed for as long as that takes.
pub(crate) const SLICE_BYTES: u64 = 96 << 20;
/// It enters in pieces, one in each of the node's turns: heartbeats go on, and the log's window holds.
pub(crate) const PIECE_BYTES: u64 = 2 << 20;
/// Marks of the first piece, and of the last.
pub(crate) const BEGINS: u8 = 1;
pub(crate) const ENDS: u8 = 2;
/// No piece: the programs use more memory than the machine has, and it ends. How much they use, only a host can tell.
pub(crate) const STARVED: u8 = 4;

/// How long a thread computes, at least, before it has to let others in.
const SHORTEST: Duration = Duration::from_millis(10);
/// The same while nobody knows what it has changed, so that all its memory goes into the log.
const WHOLE: Duration = Duration::from_millis(300);
/// It computes for so many times what it takes to stop it.
const COST_TIMES: u32 = 5;
/// What a byte costs on its way to a replica.
const NS_PER_BYTE: u32 = 10;
/// What the first write to a page costs after that, and how many times as long nothing is noted anew.
const FAULT: Duration = Duration::from_micros(10);
const FAULT_TIMES: u32 = 20;
/// For how long changes are noted, at least, before that begins anew.
const FRESH: Duration = Duration::from_millis(200);
/// For so long after a thread has computed while others waited, changes are noted for the next time.
const READY: Duration = Duration::from_secs(5);

/// A piece of what guest code has come to since the last step. It enters with its marks before it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Slice {
    /// As `Regs` has them, and where it goes on.
    pub(crate) registers: Vec<u64>,
    #[serde(with = "serde_bytes")]
    pub(crate) vectors: Vec<u8>,
    /// Where code begins that runs: see `Board::open`.
    pub(crate) opened: Vec<u64>,
    pub(crate) changed: Vec<Changed>,
}

/// Whole pages that are not what they were.
#[derive(Serialize, Deserialize)]
pub(crate) struct Changed {
    pub(crate) addr: u64,
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: Vec<u8>,
}

/// The most memory that is taken of who has computed for so long.
pub(crate) fn bytes_max(computed: Duration) -> u64 {
    SLICE_BYTES.max((computed.as_nanos() / u128::from(NS_PER_BYTE)) as u64)
}

/// A slice of which not all pieces have entered. The guest stands still.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutting {
    pub(crate) begun: Instant,
    pub(crate) bytes: usize,
    /// This turn has had its piece.
    pub(crate) pauses: bool,
}

/// The node's side.
#[derive(Debug, Default)]
pub(crate) struct Slices {
    /// When it was last wanted that changes be noted anew.
    since: Option<Instant>,
    /// How many pages have changed since, if that is noted.
    noted: Option<u64>,
    /// When somebody computed while others waited.
    needed: Option<Instant>,
    /// Somebody does now.
    computes: bool,
    /// What the last slice has cost.
    cost: Duration,
    /// For how long somebody had computed when there was too much to take.
    refused: Duration,
}

impl Slices {
    /// A run has ended, amid a step that lasts for `computed` already, and whose end others may wait for. `noted`: how many pages
    /// have changed, if that is noted.
    pub(crate) fn look(&mut self, others_wait: bool, computed: Duration, noted: Option<u64>, now: Instant) {
        (self.computes, self.noted) = (others_wait, noted);
        if computed < self.refused {
            self.refused = Duration::ZERO;
        }
        if others_wait && computed >= SHORTEST / 2 {
            self.needed = Some(now);
        }
    }

    /// Whether whoever has computed for so long has to stop. `rests`: the machine is needed between two steps, though nobody else
    /// may want to run.
    pub(crate) fn is_due(&self, computed: Duration, rests: bool) -> bool {
        let least = if self.noted.is_some() { SHORTEST } else { WHOLE };
        (self.computes || rests) && computed >= least.max(self.cost * COST_TIMES).max(self.refused * 2)
    }

    /// A slice of so many bytes has been taken.
    pub(crate) fn taken(&mut self, bytes: usize, took: Duration) {
        // All of memory says nothing about what the next one will be.
        if let Some(pages) = self.noted {
            let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
            self.cost = took + Duration::from_nanos(NS_PER_BYTE.into()) * bytes + faults(pages);
        }
    }

    /// There was too much to take.
    pub(crate) fn refused(&mut self, computed: Duration) {
        self.refused = computed;
    }

    /// It has entered the machine: from here on somebody else computes.
    pub(crate) fn entered(&mut self) {
        self.computes = false;
        // What has just gone into the log need not be sent again.
        self.since = None;
    }

    /// A run begins: whether changes are to be noted anew from its first step on, or no more.
    pub(crate) fn notes(&mut self) -> Option<bool> {
        let needed = self.needed?;
        let now = Instant::now();
        if now.saturating_duration_since(needed) >= READY {
            (self.needed, self.since) = (None, None);
            return Some(false);
        }
        let fresh = FRESH.max(faults(self.noted.unwrap_or(0)) * FAULT_TIMES);
        // Notes end when another process gets its turn.
        let are_missed = self.computes && self.noted.is_none();
        if !are_missed && self.since.is_some_and(|since| now.saturating_duration_since(since) < fresh) {
            return None;
        }
        self.since = Some(now);
        Some(true)
    }
}

/// What the guest pays for pages whose changes are noted.
fn faults(pages: u64) -> Duration {
    FAULT * u32::try_from(pages).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn nobody_who_computes_alone_is_stopped_and_nothing_noted_for_him() {
        let mut slices = Slices::default();
        slices.look(false, WHOLE * 100, None, Instant::now());
        assert!(!slices.is_due(WHOLE * 100, false));
        assert!(slices.is_due(WHOLE, true), "but for a new backup");
        assert_eq!(slices.notes(), None);
    }

    #[test]
    fn who_keeps_others_waiting_is_stopped_sooner_once_it_is_known_what_changes() {
        let mut slices = Slices::default();
        let now = Instant::now;
        slices.look(true, 20 * MS, None, now());
        slices.taken(50_000_000, 100 * MS);
        let is_due = |slices: &Slices, ms| slices.is_due(ms * MS, false);
        assert!(!is_due(&slices, 299) && is_due(&slices, 300));
        slices.refused(300 * MS);
        slices.look(true, 400 * MS, None, now());
        assert!(!is_due(&slices, 599) && is_due(&slices, 600));
        slices.look(true, 20 * MS, Some(100), now());
        assert_eq!((slices.notes(), slices.notes()), (Some(true), None));
        assert!(!is_due(&slices, 9) && is_due(&slices, 10));
        slices.taken(1_000_000, 2 * MS);
        assert!(!is_due(&slices, 64) && is_due(&slices, 65), "13 ms, five times");
        slices.entered();
        assert!(!is_due(&slices, 1000));
        assert_eq!(slices.notes(), Some(true));
    }

    #[test]
    fn changes_are_not_noted_for_ever() {
        let mut slices = Slices::default();
        let then = Instant::now().checked_sub(READY).expect("a host that runs for long");
        slices.look(true, 20 * MS, Some(1), then);
        assert_eq!((slices.notes(), slices.notes()), (Some(false), None));
    }
}
