//! `--strategy auto`: lockstep for as long as the backup keeps up, checkpoints while it does not.
//!
//! In lockstep the backup's host computes a second time whatever the VM does. Where it has no processor for that, the VM is
//! slowed until both are as fast; that is seen here, once a second. A backup that lives on checkpoints computes nothing, so
//! nobody knows whether it would keep up by now: lockstep is tried again after a minute, and later each time that it was in
//! vain. What is measured of both is in `docs/papers/strategies.md`.
//!
//! That it is chosen stands in the VM's log, so whoever takes the VM over goes on choosing.
//!
//! Not here: what a strategy is, and how the VM changes it while it runs (`pollux_protocol::strategy`).

use crate::status::SharedStatus;
use pollux_api::spec::StrategyKind;
use pollux_api::{ReplicaStatus, Role};
use pollux_io::events::EventSender;
use pollux_protocol::Strategy;
use pollux_replica::Event;
use pollux_types::Checkpoints;
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroU32;
use std::time::Duration;

/// Looks that are remembered, and how many of them must have found the VM slowed.
const LOOKS: usize = 15;
const SLOWED_LOOKS: usize = 10;
/// A VM that may run for less of the time is slowed, in 1/1000.
const SLOWED_BELOW: u16 = 900;
/// Looks before lockstep is tried again: at first, and at most.
const REST: [u32; 2] = [60, 3600];
/// Lockstep that has lasted for so many looks was not in vain.
const LASTING: u32 = 600;
const LOOK_EVERY: Duration = Duration::from_secs(1);
const CHECKPOINTS: Checkpoints = Checkpoints { every_ms: NonZeroU32::new(50).unwrap(), cold: false };

/// What a look finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seen {
    /// The VM runs here, and has a backup.
    pub is_protected: bool,
    /// The backup executes what the VM does.
    pub executes: bool,
    /// For how much of the time the VM may run so that its backup keeps up, in 1/1000.
    pub share_permille: u16,
}

/// What has been seen, and what follows from it.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    slowed: VecDeque<bool>,
    /// Looks that this strategy has lasted.
    lasted: u32,
    /// How long checkpoints last.
    rest: u32,
}

impl Policy {
    /// Another second has passed: what the VM is to change to, if it is: checkpoints, or lockstep.
    pub(crate) fn look(&mut self, seen: Seen) -> Option<Option<Checkpoints>> {
        if !seen.is_protected {
            self.slowed.clear();
            return None;
        }
        self.lasted = self.lasted.saturating_add(1);
        let next = if seen.executes {
            self.slowed.push_back(seen.share_permille < SLOWED_BELOW);
            self.slowed.drain(..self.slowed.len().saturating_sub(LOOKS));
            let slowed = self.slowed.iter().filter(|slowed| **slowed).count();
            (slowed >= SLOWED_LOOKS).then_some(Some(CHECKPOINTS))
        } else {
            (self.lasted >= self.rest.max(REST[0])).then_some(None)
        };
        if next.is_some() {
            if seen.executes {
                let again = if self.lasted >= LASTING { 0 } else { self.rest.saturating_mul(2) };
                self.rest = again.clamp(REST[0], REST[1]);
            }
            self.slowed.clear();
            self.lasted = 0;
        }
        next
    }
}

/// Chooses whenever the VM's log says that Pollux does, in a thread of its own, until the process ends.
pub(crate) fn spawn(status: SharedStatus, events: EventSender) -> io::Result<()> {
    let serve = move || {
        let mut policy = Policy::default();
        loop {
            std::thread::sleep(LOOK_EVERY);
            let look = look(&status.lock());
            let Some(seen) = look else {
                policy = Policy::default();
                continue;
            };
            if let Some(chosen) = policy.look(seen) {
                let why = if seen.executes { "does not keep up" } else { "may keep up again" };
                tracing::info!("the backup {why}: from now on {}", Strategy::Chosen(chosen));
                if events.send(Event::Choose(chosen)).is_err() {
                    return;
                }
            }
        }
    };
    std::thread::Builder::new().name("strategy".into()).spawn(serve).map(drop)
}

/// `None`: an operator has chosen.
fn look(status: &ReplicaStatus) -> Option<Seen> {
    let (is_protected, share_permille) = (status.role == Role::Primary, status.log.share_permille);
    let seen = Seen { is_protected, executes: !status.checkpointing, share_permille };
    (status.strategy.kind == StrategyKind::Auto).then_some(seen)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks until something changes, and says after how many.
    fn changes(policy: &mut Policy, executes: bool, share_permille: u16, most: u32) -> Option<u32> {
        (1..=most).find(|_| policy.look(Seen { is_protected: true, executes, share_permille }).is_some())
    }

    #[test]
    fn a_backup_that_does_not_keep_up_gets_checkpoints_and_is_tried_again_less_and_less_often() {
        let mut policy = Policy::default();
        assert_eq!(changes(&mut policy, true, 1000, 5000), None, "it keeps up");
        for rest in [60, 120, 240, 480, 960, 1920, 3600, 3600] {
            assert_eq!(changes(&mut policy, true, 500, 100), Some(10));
            assert_eq!(changes(&mut policy, false, 1000, 10_000), Some(rest));
        }
        assert_eq!(changes(&mut policy, true, 1000, 700), None);
        assert_eq!(changes(&mut policy, true, 500, 100), Some(10));
        assert_eq!(changes(&mut policy, false, 1000, 10_000), Some(60), "lockstep had lasted");
    }

    #[test]
    fn a_short_burst_and_a_vm_without_a_backup_change_nothing() {
        let mut policy = Policy::default();
        for _ in 0..50 {
            assert_eq!(changes(&mut policy, true, 300, 8), None);
            assert_eq!(changes(&mut policy, true, 1000, 8), None);
        }
        let alone = Seen { is_protected: false, executes: true, share_permille: 100 };
        assert!((0..100).all(|_| policy.look(alone).is_none()));
    }
}
