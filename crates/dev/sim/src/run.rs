//! Runs one plan to completion.

use crate::check::{Failure, Violation};
use crate::deploy::ProcessConfig;
use crate::machines::guest::BootedGuest;
use crate::plan::Plan;
use crate::timeline::Timeline;
use crate::world::{Stats, World};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// Counters collected during the run.
    pub stats: Stats,
    /// Number of pairs started. Exceeds 1 if the VM was restarted.
    pub pairs: u64,
    /// Number of backups that joined the running VM.
    pub joins: u64,
    /// The event log, or an empty string if none was requested.
    pub timeline: String,
}

/// Runs a plan, and records an event log if `timeline` is set.
///
/// A panic in the code under test is reported as a violation.
#[must_use]
pub fn run(plan: &Plan, prepared: &BootedGuest, timeline: bool) -> Report {
    let mut world = World::new(plan.clone(), ProcessConfig::new(plan, prepared), Timeline::new(timeline));
    let result = catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(Failure("nothing panics", text.unwrap_or_else(|| "no panic message".into())))
    });
    let violation =
        result.err().map(|Failure(property, description)| Violation { at_ns: world.now, property, description });
    if let Some(Violation { at_ns, property, description }) = &violation {
        world.timeline.log(*at_ns, "checker", format_args!("VIOLATION: {property}: {description}"));
    } else {
        let at = world.now;
        world.timeline.log(at, "checker", format_args!("no violation: {:?}", world.stats));
    }
    Report { violation, stats: world.stats, pairs: world.pairs, joins: world.joins, timeline: world.timeline.finish() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::FaultKind;
    use crate::machines::MachineKind;
    use crate::random::Rng;

    #[test]
    fn slow_large_record_does_not_trigger_failover() {
        let prepared = BootedGuest::boot();
        for seed in 1..=40 {
            let mut plan = Plan::from_seed(seed, Some(MachineKind::Model), Some(2)).with_only_faults(&[]);
            plan.draw_throttled_link(&mut Rng::new(seed, "thin links"));
            let mut until_ns = 0;
            // Space the frames out: together they would exceed the stall timeout.
            for fault in plan.faults.iter_mut().filter(|fault| matches!(fault.kind, FaultKind::LongFrame { .. })) {
                fault.at_ns = until_ns;
                until_ns += 3 * plan.failure_ns;
            }
            plan.faults.retain(|fault| fault.at_ns < crate::plan::HEALED_NS);
            plan.faults.sort_by_key(|fault| fault.at_ns);
            let report = run(&plan, &prepared, false);
            assert_eq!(report.violation, None, "seed {seed}: {plan}");
            assert_eq!(report.stats.takeovers, [0, 0], "seed {seed}: {plan}");
        }
    }
}
