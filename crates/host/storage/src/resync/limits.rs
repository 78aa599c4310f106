//! When a copy is given up: an answer is owed for too long, or the guest writes as fast as the copy gets on.
//!
//! Invariant: a copy ends. Not here: what is said to whom about it (`source`).

use pollux_protocol::pairing::HANDSHAKE_PATIENCE_NS;
use std::time::{Duration, Instant};

/// How long the other side may owe an answer.
const ANSWER_PATIENCE: Duration = Duration::from_nanos(HANDSHAKE_PATIENCE_NS);
/// After so many rounds over the disks that left no less to be sent the guest will not write less.
pub(super) const ROUNDS_MAX: u32 = 8;

/// An answer that the other side may owe.
#[derive(Debug, Default)]
pub(super) struct Owed {
    since: Option<Instant>,
}

impl Owed {
    /// Call now and then. True: one is owed, and has been for too long.
    pub(super) fn is_overdue(&mut self, now: Instant, is_owed: bool) -> bool {
        self.since = is_owed.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now.saturating_duration_since(since) >= ANSWER_PATIENCE)
    }

    /// Something was said: another one has all the time again.
    pub(super) fn handle_answer(&mut self) {
        self.since = None;
    }
}

/// Rounds over disks that the guest goes on writing to.
#[derive(Debug)]
pub(super) struct Rounds {
    /// The round in which less was left than ever before, by a quarter at least, and how much that was.
    best: (u32, u64),
}

impl Rounds {
    /// Nothing was too much until this round.
    pub(super) fn from(round: u32) -> Self {
        Self { best: (round, u64::MAX) }
    }

    /// Rule: a copy goes on as long as rounds leave less and less. `left_bytes`: too much for the instant to come.
    pub(super) fn help(&mut self, rounds: u32, left_bytes: u64) -> bool {
        if left_bytes <= self.best.1 / 4 * 3 {
            self.best = (rounds, left_bytes);
        }
        rounds < self.best.0.saturating_add(ROUNDS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_waited_for_so_long_and_each_for_itself() {
        let (begun, mut owed) = (Instant::now(), Owed::default());
        let nearly = ANSWER_PATIENCE - Duration::from_millis(1);
        assert!(!owed.is_overdue(begun, true) && !owed.is_overdue(begun + nearly, true));
        owed.handle_answer();
        assert!(!owed.is_overdue(begun + nearly, true) && !owed.is_overdue(begun + 2 * nearly, true));
        assert!(owed.is_overdue(begun + 3 * nearly, true));
        assert!(!owed.is_overdue(begun + 4 * nearly, false), "nothing is asked");
        assert!(!owed.is_overdue(begun + 5 * nearly, true));
    }

    #[test]
    fn a_copy_that_gets_no_nearer_to_its_end_is_not_made_for_ever() {
        let ends_at = |left: fn(u32) -> u64| {
            let mut rounds = Rounds::from(0);
            (0..1000).find(|round| !rounds.help(*round, left(*round)))
        };
        assert_eq!(ends_at(|_| 1 << 30), Some(ROUNDS_MAX), "the guest writes as fast as it is sent");
        assert_eq!(ends_at(|round| (1 << 30) + u64::from(round % 3)), Some(ROUNDS_MAX));
        let falls = |round: u32| (1 << 40) >> (round / 4).min(20);
        assert_eq!(ends_at(falls), Some(80 + ROUNDS_MAX), "as long as it helps");
    }
}
