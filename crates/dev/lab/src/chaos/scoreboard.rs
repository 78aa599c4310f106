//! Aggregates the results of all chaos rounds and prints the summary.

use super::round::{Counts, Outcome, RoundEnd};
use super::store::StoreKind;
use super::strategy::Strategy;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A failed round and the location of its logs.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Violation {
    /// Round number.
    pub round: u64,
    /// The failed checks.
    pub failures: Vec<String>,
    /// Directory with the replicas' logs, the disks and the guest's console.
    pub log_dir: PathBuf,
}

/// Totals and latency statistics of a run.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Scoreboard {
    /// Seed of the fault schedule.
    pub seed: u64,
    /// Whether the guest was a native workload. The instruction count then counts system calls.
    pub native: bool,
    /// Whether the hosts used network namespaces instead of the loopback device.
    pub namespaces: bool,
    /// Number of hosts.
    pub hosts: usize,
    /// Type of the store that elects the primary.
    pub store_kind: StoreKind,
    /// The replication strategy, if it was the same in all rounds.
    pub strategy: Option<Strategy>,
    /// Rounds and failovers by strategy.
    pub strategies: BTreeMap<&'static str, [u64; 2]>,
    /// Wall-clock seconds.
    pub seconds: f64,
    /// Number of completed rounds.
    pub rounds: u64,
    /// Number of long-lived VMs booted; 0 if each round used a new pair.
    pub long_lived_vms: u64,
    /// Rounds that failed to start.
    pub failed_starts: u64,
    /// Faults injected, by name.
    pub injected: BTreeMap<&'static str, u64>,
    /// Main faults by protocol phase.
    pub phases: BTreeMap<String, u64>,
    /// Rounds in which the backup took over.
    pub failovers: u64,
    /// Rounds in which the primary continued unprotected.
    pub primary_unprotected: u64,
    /// Rounds in which the pair stayed intact.
    pub pair_intact: u64,
    /// Rounds in which the replica that won the primary election was also killed.
    pub double_faults: u64,
    /// Counters summed over all rounds.
    #[serde(flatten)]
    pub counts: Counts,
    /// Longest client wait per failover: median, 99th percentile and maximum, in milliseconds.
    pub failover_wait_ms: [f64; 3],
    /// The same quantiles of the longest client wait before any fault.
    pub baseline_wait_ms: [f64; 3],
    /// The same quantiles of the time from the fault to the takeover.
    pub takeover_ms: [f64; 3],
    /// The same quantiles of the time from the fault until the VM had a new backup.
    pub reprotect_ms: [f64; 3],
    /// The same quantiles of the guest's longest pause during a copy.
    pub pause_ms: [f64; 3],
    /// Longest CPU stall and disk stall of the test machine during a client's longest wait, in milliseconds.
    pub stalled_ms: [f64; 2],
    /// For each fault, the longest client wait in a round with it and that round's limit, in milliseconds.
    pub longest_wait_by_fault_ms: BTreeMap<&'static str, [f64; 2]>,
    /// Frames delivered and frames dropped on the replication link.
    pub frames: [u64; 2],
    /// The failed rounds.
    pub violations: Vec<Violation>,
    #[serde(skip)]
    failover_waits: Vec<f64>,
    #[serde(skip)]
    baseline_waits: Vec<f64>,
    #[serde(skip)]
    takeovers: Vec<f64>,
    #[serde(skip)]
    reprotect_times: Vec<f64>,
    #[serde(skip)]
    pauses: Vec<f64>,
}

/// Returns the median, the 99th percentile (nearest rank) and the maximum.
fn quantiles(values: &mut [f64]) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    let quantile = |permille: usize| {
        let rank = (values.len() * permille).div_ceil(1000).max(1);
        values.get(rank - 1).copied().unwrap_or(0.0)
    };
    [quantile(500), quantile(990), quantile(1000)]
}

impl Scoreboard {
    /// Creates an empty scoreboard.
    pub fn new(seed: u64, namespaces: bool, hosts: usize, store_kind: StoreKind) -> Self {
        Self { seed, namespaces, hosts, store_kind, ..Self::default() }
    }

    /// Adds a round. `kept` is its log directory if it failed.
    pub fn add(&mut self, outcome: &Outcome, log_dir: Option<PathBuf>) {
        self.rounds += 1;
        for (longest, stalled) in self.stalled_ms.iter_mut().zip(outcome.stalled_ms) {
            *longest = longest.max(stalled);
        }
        for name in &outcome.injected {
            *self.injected.entry(name).or_default() += 1;
            let longest = self.longest_wait_by_fault_ms.entry(name).or_default();
            if outcome.longest_wait_ms >= longest[0] {
                *longest = [outcome.longest_wait_ms, outcome.wait_limit_ms];
            }
        }
        let phase = serde_json::to_value(outcome.plan.phase).ok();
        let phase = phase.as_ref().and_then(|name| name.as_str()).unwrap_or_default();
        // The main fault is skipped if the background faults have already caused a replica to exit.
        if outcome.injected.contains(&outcome.plan.fault.name()) {
            *self.phases.entry(phase.to_owned()).or_default() += 1;
        }
        let [rounds, failovers] = self.strategies.entry(outcome.plan.strategy.name()).or_default();
        *rounds += 1;
        *failovers += u64::from(outcome.ending == RoundEnd::Failover);
        match outcome.ending {
            RoundEnd::Failover => {
                self.failovers += 1;
                self.failover_waits.push(outcome.longest_wait_ms);
                self.takeovers.push(outcome.takeover_ms);
            }
            RoundEnd::PrimaryUnprotected => self.primary_unprotected += 1,
            RoundEnd::PairIntact => self.pair_intact += 1,
            RoundEnd::DoubleFault => self.double_faults += 1,
            RoundEnd::Invalid => {}
        }
        self.counts.add(&outcome.counts);
        self.baseline_waits.push(outcome.baseline_wait_ms);
        self.baseline_wait_ms = quantiles(&mut self.baseline_waits);
        self.failover_wait_ms = quantiles(&mut self.failover_waits);
        self.takeover_ms = quantiles(&mut self.takeovers);
        self.reprotect_times.extend(outcome.reprotect_ms);
        self.reprotect_ms = quantiles(&mut self.reprotect_times);
        self.pauses.extend(outcome.pause_ms);
        self.pause_ms = quantiles(&mut self.pauses);
        if let Some(log_dir) = log_dir {
            let failures = outcome.failures.clone();
            self.violations.push(Violation { round: outcome.plan.round, failures, log_dir });
        }
    }

    /// Returns the command that reproduces a round.
    fn replay_command(&self, round: u64) -> String {
        let Self { seed, hosts, .. } = self;
        let store_kind = format!("{:?}", self.store_kind).to_lowercase();
        // Without link faults the seed selects different faults.
        let loopback = if self.namespaces { "" } else { " --no-netns" };
        let strategy = self.strategy.map_or_else(String::new, |strategy| format!(" --strategy {}", strategy.name()));
        let native = if self.native { " --native" } else { "" };
        format!(
            "pollux-lab chaos{native} --seed {seed} --round {round} --hosts {hosts} --store {store_kind}{strategy}{loopback}"
        )
    }

    /// Prints the scoreboard as text.
    pub fn print(&self) {
        let row = |name: &str, value: String| println!("  {name:<44} {value}");
        let format_quantiles = |[p50, p99, max]: [f64; 3]| format!("{p50:.0} / {p99:.0} / {max:.0} ms");
        let store_kind = format!("{:?}", self.store_kind).to_lowercase();
        println!();
        row("seed", self.seed.to_string());
        let networks = if self.namespaces { "network namespaces" } else { "loopback (no link faults)" };
        row("hosts", format!("{}, {networks}; store: {store_kind}", self.hosts));
        row("time", format!("{:.0} s", self.seconds));
        row("rounds", self.rounds.to_string());
        if self.long_lived_vms > 0 {
            row("long-lived VMs", self.long_lived_vms.to_string());
        }
        match self.native {
            true => row("system calls", self.counts.instructions.to_string()),
            false => row("guest instructions", format!("{:.1} billion", self.counts.instructions as f64 / 1e9)),
        }
        for (name, count) in &self.injected {
            let [gap, allowed] = self.longest_wait_by_fault_ms.get(name).copied().unwrap_or_default();
            row(&format!("  {name}"), format!("{count:<6} longest wait {gap:.0} ms (limit {allowed:.0} ms)"));
        }
        for (name, count) in &self.phases {
            row(&format!("phase: {name}"), count.to_string());
        }
        for (name, [rounds, failovers]) in &self.strategies {
            row(&format!("rounds with strategy {name}"), format!("{rounds}, {failovers} of them failovers"));
        }
        row("failovers", self.failovers.to_string());
        row("primaries that continued unprotected", self.primary_unprotected.to_string());
        row("pairs that stayed intact", self.pair_intact.to_string());
        row("new primary also killed (not checked)", self.double_faults.to_string());
        row("pairs that failed to start", self.failed_starts.to_string());
        row("frames on the link, delivered / dropped", format!("{} / {}", self.frames[0], self.frames[1]));
        row("state digests that matched", self.counts.digests.to_string());
        row("replies checked", self.counts.checked.to_string());
        row("acknowledged writes lost", self.counts.lost.to_string());
        row("inconsistent replies", self.counts.inconsistent.to_string());
        row("split brain", self.counts.split_brain.to_string());
        row("linearizability checks undecided", self.counts.undecided.to_string());
        row("takeover, p50 / p99 / max", format_quantiles(self.takeover_ms));
        row("longest wait before faults, p50 / p99 / max", format_quantiles(self.baseline_wait_ms));
        let [cpu, disk] = self.stalled_ms;
        row("longest host stall, CPU, disk", format!("{cpu:.0}, {disk:.0} ms"));
        row("client wait at a failover, p50 / p99 / max", format_quantiles(self.failover_wait_ms));
        if self.long_lived_vms > 0 {
            row("time to a new backup, p50 / p99 / max", format_quantiles(self.reprotect_ms));
            let [p50, p99, max] = self.pause_ms;
            row("guest pause during sync, p50 / p99 / max", format!("{p50:.1} / {p99:.1} / {max:.1} ms"));
        }
        println!();
        for violation in &self.violations {
            let failures = violation.failures.join("; ");
            println!("  FAILED in round {} (logs in {}): {failures}", violation.round, violation.log_dir.display());
            println!("    reproduce: {}", self.replay_command(violation.round));
        }
        if self.violations.is_empty() {
            println!(
                "  PASSED: no broken connections, lost writes, inconsistent replies, split brain or excessive \
                 waits."
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_command_includes_all_options() {
        let command = |namespaces| Scoreboard::new(7, namespaces, 3, StoreKind::Etcd).replay_command(12);
        assert_eq!(command(true), "pollux-lab chaos --seed 7 --round 12 --hosts 3 --store etcd");
        assert_eq!(command(false), command(true) + " --no-netns");
    }

    #[test]
    fn quantiles_use_nearest_rank() {
        let mut values: Vec<f64> = (1..=200).rev().map(f64::from).collect();
        assert_eq!(quantiles(&mut values), [100.0, 198.0, 200.0]);
        assert_eq!(quantiles(&mut [7.0]), [7.0; 3]);
        assert_eq!(quantiles(&mut []), [0.0; 3]);
    }
}
