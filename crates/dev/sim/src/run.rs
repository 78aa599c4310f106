//! Runs one plan to completion.

use crate::check::{Failure, Violation};
use crate::deploy::ProcessConfig;
use crate::machines::guest::BootedGuest;
use crate::plan::Plan;
use crate::simulation::Simulation;
use crate::timeline::Timeline;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Counters of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// For each host, how often it took over or continued unprotected.
    pub takeovers: Vec<u64>,
    /// Iterations of all replication loops.
    pub iterations: u64,
    /// Machine steps, all hosts together.
    pub steps: u64,
    /// Outputs released.
    pub outputs: u64,
    /// Outputs of an older generation that left after the first of a newer one. The new primary repeats them all.
    pub late_outputs: u64,
    /// Operations checked for linearizability.
    pub operations: u64,
    /// Registers whose linearizability search exceeded its limit.
    pub undecided: u64,
    /// Digests compared.
    pub digests: u64,
    /// Faults injected.
    pub faults: u64,
    /// Disk copies that sent only changed blocks.
    pub incremental_resyncs: u64,
    /// Iterations in which a join has limited the rate of the log.
    pub limited_iterations: u64,
    /// Claims after which a primary still had a backup.
    pub kept_backups: u64,
    /// Processes that have crashed.
    pub crashes: u64,
    /// Takeovers whose replay was compared with the bound.
    pub bounded_replays: u64,
    /// Replicas that have continued as a backup of their successor.
    pub exchanges: u64,
    /// Crashes of two hosts of a VM with two backups.
    pub double_crashes: u64,
    /// Maximum client latency in nanoseconds.
    pub max_latency_ns: u64,
}

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// Counters collected during the run.
    pub stats: Stats,
    /// Number of times that the VM was started. Exceeds 1 if it was restarted.
    pub vm_starts: u64,
    /// Number of backups that were added to the running VM.
    pub joins: u64,
    /// The event log, or an empty string if none was requested.
    pub timeline: String,
}

/// Runs a plan, and records an event log if `record_timeline` is set.
///
/// A panic in the code under test is reported as a violation.
#[must_use]
pub fn run(plan: &Plan, booted_guest: &BootedGuest, record_timeline: bool) -> Report {
    let mut sim = Simulation::new(plan.clone(), ProcessConfig::new(plan, booted_guest), Timeline::new(record_timeline));
    let result = catch_unwind(AssertUnwindSafe(|| sim.run())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(Failure("nothing panics", text.unwrap_or_else(|| "no panic message".into())))
    });
    let violation =
        result.err().map(|Failure(property, description)| Violation { at_ns: sim.now, property, description });
    if let Some(Violation { at_ns, property, description }) = &violation {
        sim.timeline.log(*at_ns, "checker", format_args!("VIOLATION: {property}: {description}"));
    } else {
        let at = sim.now;
        sim.timeline.log(at, "checker", format_args!("no violation: {:?}", sim.stats));
    }
    Report { violation, stats: sim.stats, vm_starts: sim.vm_starts, joins: sim.joins, timeline: sim.timeline.finish() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::FaultKind;
    use crate::machines::MachineKind;
    use crate::random::Rng;

    #[test]
    fn slow_large_record_does_not_trigger_failover() {
        let booted_guest = BootedGuest::boot();
        for seed in 1..=40 {
            let mut plan = Plan::from_seed(seed, Some(MachineKind::Model), Some(2)).with_only_faults(&[]);
            plan.add_throttled_link(&mut Rng::new(seed, "thin links"));
            let mut until_ns = 0;
            // Space the frames out: together they would exceed the stall timeout.
            for fault in plan.faults.iter_mut().filter(|fault| matches!(fault.kind, FaultKind::LargeFrame { .. })) {
                fault.at_ns = until_ns;
                until_ns += 3 * plan.failure_timeout_ns;
            }
            plan.faults.retain(|fault| fault.at_ns < crate::plan::FAULTS_END_NS);
            plan.faults.sort_by_key(|fault| fault.at_ns);
            let report = run(&plan, &booted_guest, false);
            assert_eq!(report.violation, None, "seed {seed}: {plan}");
            assert_eq!(report.stats.takeovers, [0, 0], "seed {seed}: {plan}");
        }
    }
}
