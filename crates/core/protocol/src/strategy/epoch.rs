//! The epoch strategy (Bressoud and Schneider 1995): execution is divided into intervals with a fixed number of steps
//! (instructions or syscalls), and events are delivered only at their boundaries. The *icount* is the number of steps
//! so far. In the *original* protocol, the workload waits at each boundary until its backups have the complete log. In
//! the *revised* protocol, only its outputs wait, as in lockstep.
//!
//! | Rule in the paper | Implementation |
//! |---|---|
//! | P0, P1: buffer interrupts until the epoch ends and forward them | `pollux-replication` buffers and logs them |
//! | P2: at the boundary, await acks, deliver, announce the end | [`waits_at`], [`can_deliver_at`], output barrier |
//! | P3, P4: the backup buffers forwarded interrupts and ignores its own | common to all strategies |
//! | P5: the backup ends its epoch after the primary does | the backup runs only as far as its log |
//! | P6: after a failure, the backup first completes the epoch | it also delivers only at a boundary |
//! | P7, P8: the guest driver retries outstanding I/O | `Active::reissue` retries, unseen by the guest |
//!
//! An idle machine ends its epoch immediately, because it executes nothing until an event arrives.

use pollux_types::{EpochConfig, Icount};

/// Returns whether `icount` is an epoch boundary.
pub(super) fn can_deliver_at(epochs: EpochConfig, icount: Icount) -> bool {
    icount.0.is_multiple_of(u64::from(epochs.steps.get()))
}

/// Returns the last boundary up to `until`, so that pending events can be delivered there. In the original protocol,
/// returns the first one, because the workload waits at every boundary.
pub(super) fn run_limit(epochs: EpochConfig, icount: Icount, until: Icount) -> Icount {
    let steps = u64::from(epochs.steps.get());
    match (icount.0 / steps + 1).checked_mul(steps) {
        Some(first) if first <= until.0 => Icount(if epochs.wait { first } else { until.0 / steps * steps }),
        _ => until,
    }
}

/// Returns whether the workload must pause at `icount` until the backups acknowledge a barrier record written there.
pub(super) fn waits_at(epochs: EpochConfig, icount: Icount) -> bool {
    epochs.wait && can_deliver_at(epochs, icount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Strategy;

    fn epochs(steps: u32, wait: bool) -> EpochConfig {
        EpochConfig { steps: steps.try_into().expect("value is non-zero"), wait }
    }

    #[test]
    fn events_are_delivered_only_at_boundaries() {
        let strategy = Strategy::Epoch(epochs(1000, false));
        for (icount, delivers) in [(0, true), (1, false), (999, false), (1000, true), (5000, true), (5001, false)] {
            assert_eq!(strategy.can_deliver_at(Icount(icount)), delivers, "{icount}");
        }
    }

    #[test]
    fn run_limit_stops_at_epoch_boundary() {
        for (from, until, revised, original) in [
            (0, 10_500, 10_000, 1_000),
            (1_500, 10_000, 10_000, 2_000),
            (1_500, 1_900, 1_900, 1_900),
            (1_500, 2_000, 2_000, 2_000),
            (u64::MAX - 5, u64::MAX, u64::MAX, u64::MAX),
        ] {
            for (wait, to) in [(false, revised), (true, original)] {
                let actual = Strategy::Epoch(epochs(1000, wait)).run_limit(Icount(from), Icount(until));
                assert_eq!(actual, Icount(to), "{from} to {until}, {wait}");
            }
        }
    }
}
