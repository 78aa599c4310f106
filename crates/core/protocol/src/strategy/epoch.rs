//! Epochs (Bressoud and Schneider 1995): events come at the ends of epochs alone, pieces of the execution that are all
//! so many steps long. Where the VM waits they differ: in the *original* protocol at each end, until its backups have all
//! that was logged; in the *revised* one it never does, and its outputs wait as in lockstep.
//!
//! | their rule | here |
//! |---|---|
//! | P0, P1: what comes in an epoch is kept for its end, and the backup told | `node/src/inbox.rs` keeps it; the log tells |
//! | P2: at the end the primary waits for acknowledgements, delivers, and says that the epoch is over | [`waits`], [`delivers_at`], the mark there |
//! | P3, P4: a backup keeps what it is told, and takes no interrupts of its own | every strategy's |
//! | P5: it ends its epoch when it hears that the primary has | it runs as far as the log reaches |
//! | P6: a survivor first completes the epoch in which its primary died | it, too, [delivers at an end](delivers_at) |
//! | P7, P8: what the devices were asked and did not answer ends in an uncertain interrupt, and the driver asks again | the node asks again (`Live::reissue`): requests may be repeated, and no driver needs to know |
//!
//! An idle machine ends its epoch at once: it executes nothing before something comes.

use pollux_types::{Epochs, Icount};

/// At the end of an epoch.
pub(super) fn delivers_at(epochs: Epochs, icount: Icount) -> bool {
    icount.0.is_multiple_of(u64::from(epochs.steps.get()))
}

/// To the last end that lies on the way, so that whatever has come meanwhile is delivered there; in the original protocol
/// to the first, for the VM waits at each.
pub(super) fn runs_to(epochs: Epochs, icount: Icount, until: Icount) -> Icount {
    let steps = u64::from(epochs.steps.get());
    match (icount.0 / steps + 1).checked_mul(steps) {
        Some(first) if first <= until.0 => Icount(if epochs.wait { first } else { until.0 / steps * steps }),
        _ => until,
    }
}

/// Whether the VM waits here until its backups have the log, up to a mark that is made here.
pub(super) fn waits(epochs: Epochs, icount: Icount) -> bool {
    epochs.wait && delivers_at(epochs, icount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Strategy;

    fn epochs(steps: u32, wait: bool) -> Epochs {
        Epochs { steps: steps.try_into().expect("not zero"), wait }
    }

    #[test]
    fn events_come_at_the_ends_of_epochs_alone() {
        let strategy = Strategy::Epoch(epochs(1000, false));
        for (icount, delivers) in
            [(0, true), (1, false), (999, false), (1000, true), (5000, true), (5001, false)]
        {
            assert_eq!(strategy.delivers_at(Icount(icount)), delivers, "{icount}");
        }
    }

    #[test]
    fn a_vm_runs_to_an_end_where_it_can_and_in_the_original_protocol_to_each() {
        for (from, until, revised, original) in [
            (0, 10_500, 10_000, 1_000),
            (1_500, 10_000, 10_000, 2_000),
            (1_500, 1_900, 1_900, 1_900),
            (1_500, 2_000, 2_000, 2_000),
            (u64::MAX - 5, u64::MAX, u64::MAX, u64::MAX),
        ] {
            for (wait, to) in [(false, revised), (true, original)] {
                let found = Strategy::Epoch(epochs(1000, wait)).runs_to(Icount(from), Icount(until));
                assert_eq!(found, Icount(to), "{from} to {until}, {wait}");
            }
        }
    }
}
