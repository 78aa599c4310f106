//! Runs a sequence of seeds, for `pollux-lab simulate --seeds` and `examples/seeds.rs`.
//!
//! The caller decides when to stop and measures wall-clock time.

use crate::machines::MachineKind;
use crate::machines::guest::BootedGuest;
use crate::plan::Plan;
use crate::run::{Report, run};
use std::time::Duration;

/// Aggregate results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Number of runs.
    pub runs: u64,
    /// Seeds that violated a property.
    pub failed_seeds: Vec<u64>,
    emulator_runs: u64,
    spare_host_runs: u64,
    /// Number of backups that were added to a running VM.
    pub joins: u64,
    /// Number of disk copies that sent only changed blocks.
    pub incremental_resyncs: u64,
    faults: u64,
    failovers: u64,
    unprotected_continuations: u64,
    outputs: u64,
    late_outputs: u64,
    operations: u64,
    undecided: u64,
    digests: u64,
    steps: u64,
    max_latency_ns: u64,
}

/// Runs consecutive seeds, starting at `from`, while `should_continue(totals, next_seed)` is true. Calls
/// `on_failure` for each run with a violation.
pub fn run_seeds(
    from: u64,
    make_plan: impl Fn(u64) -> Plan,
    booted_guest: &BootedGuest,
    mut should_continue: impl FnMut(&Totals, u64) -> bool,
    mut on_failure: impl FnMut(&Plan, &Report),
) -> Totals {
    let mut totals = Totals::default();
    let mut seed = from;
    while should_continue(&totals, seed) {
        let plan = make_plan(seed);
        let report = run(&plan, booted_guest, false);
        totals.add(&plan, &report);
        if report.violation.is_some() {
            on_failure(&plan, &report);
        }
        seed = seed.wrapping_add(1);
    }
    totals
}

impl Totals {
    fn add(&mut self, plan: &Plan, report: &Report) {
        let stats = &report.stats;
        self.runs += 1;
        self.emulator_runs += u64::from(plan.machine == MachineKind::Guest);
        self.spare_host_runs += u64::from(plan.has_spares());
        self.joins += report.joins;
        self.incremental_resyncs += stats.incremental_resyncs;
        if report.violation.is_some() {
            self.failed_seeds.push(plan.seed);
        }
        self.faults += stats.faults;
        let unprotected_continuations = stats.takeovers[plan.pair.primary];
        self.unprotected_continuations += unprotected_continuations;
        self.failovers += stats.takeovers.iter().sum::<u64>() - unprotected_continuations;
        self.outputs += stats.outputs;
        self.late_outputs += stats.late_outputs;
        self.operations += stats.operations;
        self.undecided += stats.undecided;
        self.digests += stats.digests;
        self.steps += stats.steps;
        self.max_latency_ns = self.max_latency_ns.max(stats.max_latency_ns);
    }

    /// Formats a summary of the runs that started at seed `from` and took `elapsed` in total.
    #[must_use]
    pub fn describe(&self, from: u64, elapsed: Duration) -> String {
        let last = from.wrapping_add(self.runs.saturating_sub(1));
        let seconds = elapsed.as_secs_f64();
        let mut text = format!(
            "seeds {from} to {last}: {} failed, {:.1} s, {:.0} seeds a second, {} with the RISC-V emulator, \
             {} with spare hosts\n",
            self.failed_seeds.len(),
            seconds,
            self.runs as f64 / seconds.max(1e-9),
            self.emulator_runs,
            self.spare_host_runs
        );
        text += &format!(
            "  {} faults; {} failovers, {} primaries that continued unprotected, {} backups joined \
             running VMs ({} with incremental resync); {} outputs ({} late duplicates), {} \
             operations checked ({} registers undecided), {} digests compared; {:.1} million steps; \
             maximum client latency {:.0} ms\n",
            self.faults,
            self.failovers,
            self.unprotected_continuations,
            self.joins,
            self.incremental_resyncs,
            self.outputs,
            self.late_outputs,
            self.operations,
            self.undecided,
            self.digests,
            self.steps as f64 / 1e6,
            self.max_latency_ns as f64 / 1e6
        );
        if !self.failed_seeds.is_empty() {
            let seeds: Vec<_> = self.failed_seeds.iter().map(u64::to_string).collect();
            text += &format!("  failed: {}\n", seeds.join(" "));
        }
        text
    }
}
