//! Runs the container's startup probe and readiness probe on the guest of a local primary. The daemon runs the liveness
//! probe, as the workload's health check.
//!
//! Source: Kubernetes, "Configure Liveness, Readiness and Startup Probes".

use super::{POLL_INTERVAL, Pod, lock};
use pollux_api::ReplicaStatus;
use pollux_kubernetes::ConditionKind;
use pollux_kubernetes::pod::{GUEST_ADDRESS, Probe};
use std::thread::sleep;

/// The verdict of the probes on one primary.
#[derive(Clone, Debug)]
pub struct Readiness {
    /// The replica's process.
    pid: u32,
    /// The error is the cause.
    result: Result<(), String>,
}

/// Whether `primary` has started the guest, and not taken it over.
fn has_booted(primary: &ReplicaStatus) -> bool {
    primary.peer.is_none()
}

/// Returns whether the guest of `primary` is ready, or `None` after a takeover until the probes have a verdict.
pub fn readiness(pod: &Pod, primary: &ReplicaStatus) -> Option<Result<(), String>> {
    if pod.config.startup_probe.is_none() && pod.config.readiness_probe.is_none() {
        return Some(Ok(()));
    }
    match lock(&pod.readiness).clone().filter(|readiness| readiness.pid == primary.pid) {
        Some(readiness) => Some(readiness.result),
        None => has_booted(primary).then(|| Err("no probe has succeeded yet".into())),
    }
}

/// Probes each local primary for as long as it is one.
pub fn run(pod: &Pod) {
    while pod.config.startup_probe.is_some() || pod.config.readiness_probe.is_some() {
        if let Some(primary) = pod.local_primary().filter(|primary| !is_awaiting_backup(primary)) {
            Prober { pod, pid: primary.pid }.run(has_booted(&primary));
        }
        sleep(POLL_INTERVAL);
    }
}

/// No probe can succeed then.
fn is_awaiting_backup(primary: &ReplicaStatus) -> bool {
    primary.protection == pollux_api::ProtectionState::AwaitingBackup
}

struct Prober<'a> {
    pod: &'a Pod,
    pid: u32,
}

impl Prober<'_> {
    fn run(&self, has_booted: bool) {
        let config = &self.pod.config;
        let was_ready = lock(&self.pod.set).as_ref().is_some_and(|set| set.status.is_true(ConditionKind::Ready));
        let has_verdict = lock(&self.pod.readiness).as_ref().is_some_and(|readiness| readiness.pid == self.pid);
        let is_starting = has_booted && !has_verdict;
        if let Some(probe) = config.startup_probe.as_ref()
            && (is_starting || !was_ready)
            && !self.wait_for_start(probe)
        {
            return;
        }
        let Some(probe) = &config.readiness_probe else {
            self.set_result(Ok(()));
            while self.is_primary() {
                sleep(POLL_INTERVAL);
            }
            return;
        };
        if is_starting {
            sleep(probe.check.start_period.0);
        }
        let mut successes = 0;
        let mut failures = 0;
        while let Some(result) = self.check(probe) {
            successes = if result.is_ok() { probe.success_threshold.min(successes + 1) } else { 0 };
            failures = if result.is_err() { probe.check.retries.min(failures + 1) } else { 0 };
            if successes == probe.success_threshold || failures == probe.check.retries {
                self.set_result(result.map_err(|cause| format!("the readiness probe has failed: {cause}")));
            }
            sleep(probe.check.interval.0);
        }
    }

    /// Returns whether the startup probe has succeeded. Restarts the workload if it fails too often.
    fn wait_for_start(&self, probe: &Probe) -> bool {
        sleep(probe.check.start_period.0);
        for _ in 0..probe.check.retries {
            match self.check(probe) {
                Some(Ok(())) => return true,
                Some(Err(cause)) => self.set_result(Err(format!("the startup probe has failed: {cause}"))),
                None => return false,
            }
            sleep(probe.check.interval.0);
        }
        if self.is_primary() {
            tracing::warn!("restarting {}, because its startup probe has failed", self.pod.workload_name());
            let daemon = &self.pod.daemon;
            if let Err(error) = daemon.restart(self.pod.workload_name(), None).and_then(|job| daemon.wait(job, |_| {}))
            {
                tracing::warn!("{}", error.to_line());
            }
        }
        false
    }

    fn is_primary(&self) -> bool {
        self.pod.local_primary().is_some_and(|primary| primary.pid == self.pid)
    }

    /// Returns `None` once the replica is no longer the primary, which makes a probe fail too.
    fn check(&self, probe: &Probe) -> Option<Result<(), String>> {
        let result = pollux_daemon::check_health(&probe.check, &self.pod.dir, self.pod.workload_name(), GUEST_ADDRESS);
        self.is_primary().then_some(result)
    }

    fn set_result(&self, result: Result<(), String>) {
        *lock(&self.pod.readiness) = Some(Readiness { pid: self.pid, result });
    }
}
