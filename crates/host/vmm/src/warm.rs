//! A warm journal: a backup that lives on checkpoints executes its log while its host has a processor to spare, so that a
//! takeover has little left.
//!
//! The thread that executes also acknowledges, and clients wait for that: the kernel must not put it behind others. So it
//! steps back by itself. It works in spells, and an idle VM's memory rests in between.
//!
//! Source: proc_loadavg(5). Not here: why a checkpoint still fits (`pollux-replica`, `installing`).

use pollux_replica::HostTime;

/// A spell begins when a takeover would have to execute so many steps: a few tenths of a second.
const BEHIND_STEPS: u64 = 100_000_000;
/// How often the host is asked.
const ASK_EVERY_NS: u64 = 20_000_000;
/// So many answers in a row must say that threads wait for a processor: some always do for a moment.
const BUSY_IN_A_ROW: u32 = 5;

/// Decides when.
#[derive(Debug)]
pub(crate) struct Warmth {
    processors: usize,
    is_behind: bool,
    ask_at: HostTime,
    busy_in_a_row: u32,
}

/// Threads of this host that run or want to, with the one that asks.
pub(crate) fn runnable() -> Option<usize> {
    let text = std::fs::read_to_string("/proc/loadavg").ok()?;
    text.split(' ').nth(3)?.split_once('/')?.0.parse().ok()
}

impl Warmth {
    pub(crate) fn new(processors: usize) -> Self {
        Self { processors, is_behind: false, ask_at: HostTime(0), busy_in_a_row: 0 }
    }

    /// For this host: all of its processors count, as all of its threads do.
    pub(crate) fn of_this_host() -> Self {
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        // The first such line is their sum.
        Self::new(text.lines().filter(|line| line.starts_with("cpu")).skip(1).count())
    }

    /// Whether to execute in this turn. A host that does not say how busy it is has time.
    pub(crate) fn decide(
        &mut self,
        now: HostTime,
        steps_behind: u64,
        runnable: impl FnOnce() -> Option<usize>,
    ) -> bool {
        self.is_behind = steps_behind > if self.is_behind { 0 } else { BEHIND_STEPS };
        if self.is_behind && now >= self.ask_at {
            self.ask_at = now.after(ASK_EVERY_NS);
            let is_busy = runnable().is_some_and(|threads| threads > self.processors);
            self.busy_in_a_row = if is_busy { self.busy_in_a_row.saturating_add(1) } else { 0 };
        }
        self.is_behind && self.busy_in_a_row < BUSY_IN_A_ROW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spell_begins_far_behind_lasts_to_the_logs_end_and_gives_way_to_others() {
        let (mut warmth, mut now) = (Warmth::new(2), HostTime(0));
        let mut decide = |behind, threads| {
            now = now.after(ASK_EVERY_NS);
            warmth.decide(now, behind, || Some(threads))
        };
        assert!(!decide(BEHIND_STEPS, 1), "it is not worth waking the memory");
        assert!(decide(BEHIND_STEPS + 1, 2) && decide(1, 2));
        assert_eq!([3; 6].map(|threads| decide(1, threads)), [true, true, true, true, false, false]);
        assert!(decide(1, 2), "the others are done");
        assert!(!decide(0, 1) && !decide(1, 1));
    }

    #[test]
    fn this_host_says_how_busy_it_is() {
        assert!(runnable().is_some() && Warmth::of_this_host().processors > 0);
    }
}
