//! Aggregate results of all rounds.

use super::round::{Counts, Ending, Outcome};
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
    pub faults: Vec<String>,
    /// Directory with the replicas' logs, the disks and the guest's console.
    pub kept: PathBuf,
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
    /// Type of the arbiter's store.
    pub arbiter: StoreKind,
    /// The replication strategy, if it was the same in all rounds.
    pub strategy: Option<Strategy>,
    /// Rounds and failovers by strategy.
    pub strategies: BTreeMap<&'static str, [u64; 2]>,
    /// Wall-clock seconds.
    pub seconds: f64,
    /// Number of completed rounds.
    pub rounds: u64,
    /// Number of long-lived VMs booted; 0 if each round used a new pair.
    pub lives: u64,
    /// Rounds that failed to start.
    pub not_begun: u64,
    /// Faults injected, by name.
    pub injected: BTreeMap<&'static str, u64>,
    /// Main faults by protocol phase.
    pub phases: BTreeMap<String, u64>,
    /// Rounds in which the backup took over.
    pub failovers: u64,
    /// Rounds in which the primary continued unprotected.
    pub alone: u64,
    /// Rounds in which the pair stayed intact.
    pub whole: u64,
    /// Rounds in which the winner was also killed.
    pub double: u64,
    /// Counters summed over all rounds.
    #[serde(flatten)]
    pub counts: Counts,
    /// Longest client wait per failover: median, 99th percentile and maximum, in milliseconds.
    pub gap_ms: [f64; 3],
    /// The same quantiles of the longest client wait before any fault.
    pub quiet_ms: [f64; 3],
    /// The same quantiles of the time from the fault to the takeover.
    pub takeover_ms: [f64; 3],
    /// The same quantiles of the time from the fault until the VM had a new backup.
    pub protected_ms: [f64; 3],
    /// The same quantiles of the guest's longest pause during a copy.
    pub pause_ms: [f64; 3],
    /// Longest CPU stall and disk stall of the test machine during a client's longest wait, in milliseconds.
    pub stalled_ms: [f64; 2],
    /// For each fault, the longest client wait in a round with it and that round's limit, in milliseconds.
    pub longest_ms: BTreeMap<&'static str, [f64; 2]>,
    /// Frames delivered and frames dropped on the replication link.
    pub frames: [u64; 2],
    /// The failed rounds.
    pub violations: Vec<Violation>,
    #[serde(skip)]
    gaps: Vec<f64>,
    #[serde(skip)]
    quiet: Vec<f64>,
    #[serde(skip)]
    takeovers: Vec<f64>,
    #[serde(skip)]
    protected: Vec<f64>,
    #[serde(skip)]
    pauses: Vec<f64>,
}

/// Returns the median, the 99th percentile (nearest rank) and the maximum.
fn quantiles(values: &mut [f64]) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    let at = |permille: usize| {
        let rank = (values.len() * permille).div_ceil(1000).max(1);
        values.get(rank - 1).copied().unwrap_or(0.0)
    };
    [at(500), at(990), at(1000)]
}

impl Scoreboard {
    /// Creates an empty scoreboard.
    pub fn new(seed: u64, namespaces: bool, hosts: usize, arbiter: StoreKind) -> Self {
        Self { seed, namespaces, hosts, arbiter, ..Self::default() }
    }

    /// Adds a round. `kept` is its log directory if it failed.
    pub fn add(&mut self, outcome: &Outcome, kept: Option<PathBuf>) {
        self.rounds += 1;
        for (longest, stalled) in self.stalled_ms.iter_mut().zip(outcome.stalled_ms) {
            *longest = longest.max(stalled);
        }
        for name in &outcome.injected {
            *self.injected.entry(name).or_default() += 1;
            let longest = self.longest_ms.entry(name).or_default();
            if outcome.gap_ms >= longest[0] {
                *longest = [outcome.gap_ms, outcome.allowed_ms];
            }
        }
        let phase = serde_json::to_value(outcome.plan.phase).ok();
        let phase = phase.as_ref().and_then(|name| name.as_str()).unwrap_or_default();
        // The main fault is skipped if the background faults have already split the pair.
        if outcome.injected.contains(&outcome.plan.fault.name()) {
            *self.phases.entry(phase.to_owned()).or_default() += 1;
        }
        let [rounds, failovers] = self.strategies.entry(outcome.plan.strategy.name()).or_default();
        *rounds += 1;
        *failovers += u64::from(outcome.ending == Ending::Failover);
        match outcome.ending {
            Ending::Failover => {
                self.failovers += 1;
                self.gaps.push(outcome.gap_ms);
                self.takeovers.push(outcome.takeover_ms);
            }
            Ending::Alone => self.alone += 1,
            Ending::Whole => self.whole += 1,
            Ending::Double => self.double += 1,
            Ending::Wrong => {}
        }
        self.counts.add(&outcome.counts);
        self.quiet.push(outcome.quiet_ms);
        self.quiet_ms = quantiles(&mut self.quiet);
        self.gap_ms = quantiles(&mut self.gaps);
        self.takeover_ms = quantiles(&mut self.takeovers);
        self.protected.extend(outcome.protected_ms);
        self.protected_ms = quantiles(&mut self.protected);
        self.pauses.extend(outcome.pause_ms);
        self.pause_ms = quantiles(&mut self.pauses);
        if let Some(kept) = kept {
            let faults = outcome.faults.clone();
            self.violations.push(Violation { round: outcome.plan.round, faults, kept });
        }
    }

    /// Returns the command that reproduces a round.
    fn replay_command(&self, round: u64) -> String {
        let Self { seed, hosts, .. } = self;
        let arbiter = format!("{:?}", self.arbiter).to_lowercase();
        // Without link faults the seed selects different faults.
        let loopback = if self.namespaces { "" } else { " --no-netns" };
        let strategy = self.strategy.map_or_else(String::new, |one| format!(" --strategy {}", one.name()));
        let native = if self.native { " --native" } else { "" };
        format!(
            "pollux-lab chaos{native} --seed {seed} --round {round} --hosts {hosts} --store {arbiter}{strategy}{loopback}"
        )
    }

    /// Prints the scoreboard as text.
    pub fn print(&self) {
        let row = |name: &str, value: String| println!("  {name:<44} {value}");
        let times = |[p50, p99, max]: [f64; 3]| format!("{p50:.0} / {p99:.0} / {max:.0} ms");
        let arbiter = format!("{:?}", self.arbiter).to_lowercase();
        println!();
        row("seed", self.seed.to_string());
        let networks = if self.namespaces { "network namespaces" } else { "loopback (no link faults)" };
        row("hosts", format!("{}, {networks}; {arbiter} as the arbiter", self.hosts));
        row("time", format!("{:.0} s", self.seconds));
        row("rounds", self.rounds.to_string());
        if self.lives > 0 {
            row("long-lived VMs", self.lives.to_string());
        }
        match self.native {
            true => row("system calls", self.counts.instructions.to_string()),
            false => row("guest instructions", format!("{:.1} billion", self.counts.instructions as f64 / 1e9)),
        }
        for (name, count) in &self.injected {
            let [gap, allowed] = self.longest_ms.get(name).copied().unwrap_or_default();
            row(&format!("  {name}"), format!("{count:<6} longest wait {gap:.0} of {allowed:.0} ms"));
        }
        for (name, count) in &self.phases {
            row(&format!("phase: {name}"), count.to_string());
        }
        for (name, [rounds, failovers]) in &self.strategies {
            row(&format!("by {name}"), format!("{rounds}, {failovers} of them failovers"));
        }
        row("failovers", self.failovers.to_string());
        row("primaries that continued unprotected", self.alone.to_string());
        row("pairs that stayed intact", self.whole.to_string());
        row("winners also killed (not checked)", self.double.to_string());
        row("pairs that failed to start", self.not_begun.to_string());
        row("frames on the link, carried / lost", format!("{} / {}", self.frames[0], self.frames[1]));
        row("state digests compared equal", self.counts.digests.to_string());
        row("outputs checked", self.counts.checked.to_string());
        row("lost", self.counts.lost.to_string());
        row("contradicted", self.counts.contradicted.to_string());
        row("split brain", self.counts.two_at_once.to_string());
        row("undecided", self.counts.undecided.to_string());
        row("takeover, p50 / p99 / max", times(self.takeover_ms));
        row("longest wait before faults, p50 / p99 / max", times(self.quiet_ms));
        let [processors, disk] = self.stalled_ms;
        row("longest host stall, CPU, disk", format!("{processors:.0}, {disk:.0} ms"));
        row("client gap at a failover, p50 / p99 / max", times(self.gap_ms));
        if self.lives > 0 {
            row("protected again, p50 / p99 / max", times(self.protected_ms));
            let [p50, p99, max] = self.pause_ms;
            row("pause for the copy, p50 / p99 / max", format!("{p50:.1} / {p99:.1} / {max:.1} ms"));
        }
        println!();
        for violation in &self.violations {
            let faults = violation.faults.join("; ");
            println!("  VIOLATED in round {} (logs in {}): {faults}", violation.round, violation.kept.display());
            println!("    reproduce: {}", self.replay_command(violation.round));
        }
        if self.violations.is_empty() {
            println!(
                "  PASSED: no broken connections, lost writes, contradictions, split brain or \
                 excessive waits."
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
