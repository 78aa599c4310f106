//! Runs one fault, or the normal workloads, in a copy of the guest while an observer scans it once per
//! second.

use super::faults::{Fault, HostEffect, NORMAL_WORKLOADS, SHELL_FUNCTIONS};
use super::guest::{BaseSnapshot, MAX_STEPS_PER_S, RootDisk, SECOND_NS, create_jit};
use anyhow::{Result, ensure};
use pollux_machine::CowSnapshot;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_observer::{KernelInfo, SnapshotView};
use pollux_replay::isolated::{IsolatedVm, RunResult, STEP_NS, SavedVm};
use pollux_sim::Rng;
use std::time::{Duration, Instant};

/// Seconds of scans before the fault, which establish the healthy baseline.
pub const BASELINE_S: u64 = 12;
/// Console lines shown for an undetected fault.
const CONSOLE_TAIL_LINES: usize = 14;
/// Seconds of scans after detection, to catch false findings.
pub const SCAN_AFTER_DETECTION_S: u64 = 2;
/// Timeout for one normal workload.
const WORKLOAD_TIMEOUT_S: u32 = 1800;
/// Background load for every fourth round.
const BACKGROUND_LOAD: &str = "redis-benchmark -l -q -c 4 -t set,get > /dev/null 2>&1 &\n";

/// Result of one round.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Seconds of guest time until the fault was detected.
    pub detected_s: Option<f64>,
    /// False findings, and a diagnostic if the fault was missed.
    pub false_findings: Vec<String>,
    /// Number of scans and their total duration.
    pub scans: u32,
    pub scan_time: Duration,
    /// Seconds of normal workload in which the guest was not idle.
    pub busy_s: u64,
}

/// A copy of the guest and its observer.
struct ObservedGuest {
    vm: IsolatedVm<RootDisk>,
    watch: Watch,
    outcome: Outcome,
}

impl ObservedGuest {
    fn new(base: &BaseSnapshot) -> Result<Self> {
        let mut vm = base.snapshot.resume(create_jit()?)?;
        let machine = vm.machine();
        machine.begin_snapshot();
        let kernel_info =
            base.kernel_info.as_ref().and_then(|cached| KernelInfo::from_cache(cached, &SnapshotView::new(&*machine)));
        machine.discard_snapshot();
        Ok(Self { vm, watch: Watch::new(Thresholds::default(), kernel_info), outcome: Outcome::default() })
    }

    /// Runs the guest for one second and then scans it.
    fn run_second(&mut self) -> (RunResult, Vec<Finding>) {
        let run_result = self.vm.run_for(SECOND_NS, MAX_STEPS_PER_S);
        let started = Instant::now();
        let machine = self.vm.machine();
        machine.begin_snapshot();
        // A scan fails while no kernel is running.
        let changes = self.watch.check(&SnapshotView::new(&*machine)).unwrap_or_default();
        machine.discard_snapshot();
        self.outcome.scans += 1;
        self.outcome.scan_time += started.elapsed();
        let findings = changes.into_iter().filter_map(|change| match change {
            Change::Found(finding) => Some(finding),
            Change::Resolved(_) => None,
        });
        (run_result, findings.collect())
    }

    fn record_false_findings(&mut self, phase: &str, findings: &[Finding], allowed: &[&[&str]]) {
        let is_allowed = |finding: &&Finding| allowed.iter().any(|kinds| kinds.contains(&finding.kind));
        let unexpected = findings.iter().filter(|finding| !is_allowed(finding));
        let format_finding = |f: &Finding| format!("{phase}: {}: {} ({})", f.kind, f.message, f.evidence.join("; "));
        self.outcome.false_findings.extend(unexpected.map(format_finding));
    }
}

/// A healthy guest and its observer's state. All faults of a round start from it.
pub struct Baseline {
    pub round: u32,
    snapshot: SavedVm<RootDisk>,
    watch: Watch,
    /// False findings from the baseline scans. They are added to the first fault's outcome.
    outcome: Outcome,
}

impl Baseline {
    fn resume(&mut self) -> Result<ObservedGuest> {
        let vm = self.snapshot.resume(create_jit()?)?;
        let outcome = std::mem::take(&mut self.outcome);
        Ok(ObservedGuest { vm, watch: self.watch.clone(), outcome })
    }

    pub fn new(base: &BaseSnapshot, round: u32) -> Result<Self> {
        let mut guest = ObservedGuest::new(base)?;
        if round % 4 == 1 {
            guest.vm.write_console(BACKGROUND_LOAD.as_bytes());
        }
        guest.vm.run_for(Rng::new(round.into(), "calm").between(1, 3000) * 1_000_000, MAX_STEPS_PER_S);
        for _ in 0..BASELINE_S {
            let (_, findings) = guest.run_second();
            guest.record_false_findings("before the fault", &findings, &[]);
        }
        Ok(Self { round, snapshot: guest.vm.save(), watch: guest.watch, outcome: guest.outcome })
    }
}

/// Injects a fault and waits until it is detected.
pub fn run(baseline: &mut Baseline, fault: &Fault, timeout_s: u64) -> Result<Outcome> {
    let mut guest = baseline.resume()?;
    if let HostEffect::SlowDisks(ms) = fault.host_effect {
        guest.vm.set_disk_latency(ms * 1_000_000);
    }
    let started = guest.vm.time();
    guest.vm.write_console(format!("{}\n", fault.script).as_bytes());
    let mut remaining_s = timeout_s;
    while remaining_s > 0 {
        remaining_s -= 1;
        let (run_result, findings) = guest.run_second();
        guest.record_false_findings("after the fault", &findings, &[fault.expected, fault.tolerated]);
        let is_detected = findings.iter().any(|finding| fault.expected.contains(&finding.kind));
        if is_detected && guest.outcome.detected_s.is_none() {
            let seconds = (guest.vm.time().0 - started.0) as f64 / SECOND_NS as f64;
            guest.outcome.detected_s = Some(seconds);
            remaining_s = remaining_s.min(SCAN_AFTER_DETECTION_S);
        }
        // Nothing changes after a panic.
        if run_result == RunResult::Halted || findings.iter().any(|finding| finding.kind == "panic") {
            break;
        }
    }
    if guest.outcome.detected_s.is_none() {
        // Collect diagnostics for the missed fault.
        guest.vm.write_console(b"cat /proc/pressure/*; free -m; uptime\n");
        guest.vm.run_for(3 * SECOND_NS, MAX_STEPS_PER_S);
        let console = String::from_utf8_lossy(&guest.vm.take_console_output()).into_owned();
        let console_tail = console.lines().rev().take(CONSOLE_TAIL_LINES).collect::<Vec<_>>().join(" | ");
        guest.outcome.false_findings.push(format!("not detected; console output: {console_tail}"));
    }
    Ok(guest.outcome)
}

impl ObservedGuest {
    /// Runs one second in which any finding is a false alarm.
    fn run_healthy_second(&mut self, activity: &str) -> Result<()> {
        let (run_result, findings) = self.run_second();
        self.record_false_findings(activity, &findings, &[]);
        ensure!(run_result != RunResult::Halted, "the guest halted (activity: {activity})");
        Ok(())
    }

    /// Enters a command line and scans until the console prints `end`.
    fn run_until(&mut self, line: &str, marker: &str) -> Result<String> {
        self.vm.take_console_output();
        self.vm.write_console(format!("{line}\n").as_bytes());
        let mut console = String::new();
        let started = self.outcome.scans;
        while !console.contains(marker) {
            ensure!(self.outcome.scans - started < WORKLOAD_TIMEOUT_S, "`{line}` timed out: {console}");
            self.run_healthy_second(line)?;
            console += &String::from_utf8_lossy(&self.vm.take_console_output());
        }
        Ok(console)
    }

    /// Runs a workload and checks that it succeeds, because a failed one would also raise no alarm.
    fn run_workload(&mut self, command: &str) -> Result<()> {
        // The markers are split by quotes, so an echoed command does not match them.
        let console = self.run_until(
            &format!("({command}) > /run/log 2>&1 || {{ tail /run/log; echo FAI''LED; }}; echo DO''NE"),
            "DONE",
        )?;
        ensure!(!console.contains("FAILED"), "`{command}` failed in the guest: {console}");
        Ok(())
    }
}

/// Runs a harmless load. Every finding is a false alarm.
pub fn run_harmless(baseline: &mut Baseline, script: &str) -> Result<Outcome> {
    let mut guest = baseline.resume()?;
    guest.run_workload(&format!("{SHELL_FUNCTIONS}; {script}"))?;
    Ok(guest.outcome)
}

/// Runs each normal workload once, with pauses, and then reboots, for at least `seconds` in total. Every
/// finding is a false alarm.
pub fn run_normal_workloads(base: &BaseSnapshot, seed: u64, seconds: u64) -> Result<Outcome> {
    let mut guest = ObservedGuest::new(base)?;
    let mut random = Rng::new(seed, "ordinary");
    let mut workloads = NORMAL_WORKLOADS;
    workloads.sort_by_cached_key(|_| random.between(0, 1 << 32));
    for command in ["/papers/database"].into_iter().chain(workloads) {
        (0..random.between(0, 1 + seconds / 20))
            .try_for_each(|_| guest.run_healthy_second("idle between workloads"))?;
        guest.run_workload(command)?;
    }
    guest.run_until("reboot", "root@pollux")?;
    while u64::from(guest.outcome.scans) < seconds {
        guest.run_healthy_second("after the reboot")?;
    }
    Ok(Outcome { busy_s: guest.vm.steps() * STEP_NS / SECOND_NS, ..guest.outcome })
}
