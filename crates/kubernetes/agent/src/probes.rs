//! Runs each container's startup probe and readiness probe on the guest of a local primary. The daemon runs the liveness
//! probe, as the container's health check.
//!
//! Invariant: a result counts only for the start of the container, and the primary, on which it was found.
//!
//! Source: Kubernetes, "Configure Liveness, Readiness and Startup Probes".

use crate::observation::{Verdict, has_booted};
use crate::{POLL_INTERVAL, Pod, lock};
use anyhow::Result;
use pollux_api::{ContainerAction, ContainerState, ProtectionState, ReplicaRequest, ReplicaStatus};
use pollux_kubernetes::ConditionKind;
use pollux_kubernetes::pod::{ContainerConfig, GUEST_ADDRESS, Probe};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// One start of a container, on one primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Start {
    /// The replica's process.
    pid: u32,
    /// Counts from 1.
    number: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct ProbeResult {
    start: Start,
    verdict: Verdict,
}

fn probed_containers(pod: &Pod) -> impl Iterator<Item = &ContainerConfig> {
    let containers = pod.config.containers.iter();
    containers.filter(|container| container.startup_probe.is_some() || container.readiness_probe.is_some())
}

/// Returns `None` unless the container runs.
fn current_start(primary: &ReplicaStatus, name: &str) -> Option<Start> {
    let container = primary.containers.iter().find(|container| container.name == name)?;
    let is_running =
        container.state == ContainerState::Running && primary.protection != ProtectionState::AwaitingBackup;
    is_running.then_some(Start { pid: primary.pid, number: container.starts })
}

fn verdict(pod: &Pod, primary: &ReplicaStatus, name: &str) -> Verdict {
    match lock(&pod.probe_results).get(name) {
        Some(result) if Some(result.start) == current_start(primary, name) => result.verdict.clone(),
        Some(result) if result.start.pid == primary.pid => Verdict::Pending,
        _ if has_booted(primary) => Verdict::Pending,
        _ => Verdict::Inherited,
    }
}

/// Returns the verdict on each container of `primary` that has a probe.
pub(crate) fn verdicts(pod: &Pod, primary: &ReplicaStatus) -> BTreeMap<String, Verdict> {
    probed_containers(pod).map(|container| (container.name.clone(), verdict(pod, primary, &container.name))).collect()
}

/// Starts a thread for each container with a probe.
pub(crate) fn start(pod: &Arc<Pod>) -> Result<()> {
    for container in probed_containers(pod) {
        let container = container.clone();
        pod.spawn("probes", move |pod| probe_each_start(pod, &container))?;
    }
    Ok(())
}

fn probe_each_start(pod: &Pod, container: &ContainerConfig) {
    loop {
        if let Some(primary) = pod.local_primary()
            && let Some(start) = current_start(&primary, &container.name)
        {
            let is_new = verdict(pod, &primary, &container.name) == Verdict::Pending;
            Prober { pod, container, start }.run(is_new);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Probes one start of a container. Its methods return `None` once that is over, which makes a probe fail too.
struct Prober<'a> {
    pod: &'a Pod,
    container: &'a ContainerConfig,
    start: Start,
}

impl Prober<'_> {
    /// `is_new` is false if this or another primary has probed the start before.
    fn run(&self, is_new: bool) -> Option<()> {
        let was_available =
            lock(&self.pod.set).as_ref().is_some_and(|set| set.status.is_true(ConditionKind::Available));
        if let Some(probe) = &self.container.startup_probe
            && (is_new || !was_available)
        {
            self.wait_for_start(probe)?;
        }
        let Some(probe) = &self.container.readiness_probe else {
            self.set_verdict(Verdict::Passed);
            return self.wait(Duration::MAX);
        };
        if is_new {
            self.wait(probe.check.start_period.0)?;
        }
        let mut successes = 0;
        let mut failures = 0;
        loop {
            let result = self.check(probe)?;
            successes = if result.is_ok() { probe.success_threshold.min(successes + 1) } else { 0 };
            failures = if result.is_err() { probe.check.retries.min(failures + 1) } else { 0 };
            match result {
                Ok(()) if successes == probe.success_threshold => self.set_verdict(Verdict::Passed),
                Err(cause) if failures == probe.check.retries => {
                    self.set_verdict(Verdict::Failed(format!("the readiness probe has failed: {cause}")));
                }
                _ => {}
            }
            self.wait(probe.check.interval.0)?;
        }
    }

    /// Returns once the startup probe has succeeded. Restarts the container if it fails too often.
    fn wait_for_start(&self, probe: &Probe) -> Option<()> {
        self.wait(probe.check.start_period.0)?;
        for _ in 0..probe.check.retries {
            let Err(cause) = self.check(probe)? else { return Some(()) };
            self.set_verdict(Verdict::Failed(format!("the startup probe has failed: {cause}")));
            self.wait(probe.check.interval.0)?;
        }
        let name = self.container.name.clone();
        tracing::warn!("restarting the container {name}, because its startup probe has failed");
        match self.pod.replica().call(ReplicaRequest::Container { name, action: ContainerAction::Restart }) {
            Ok(_) => self.wait(Duration::MAX),
            Err(error) => {
                tracing::warn!("{}", error.to_line());
                None
            }
        }
    }

    fn require_current(&self) -> Option<()> {
        let start = current_start(&self.pod.local_primary()?, &self.container.name)?;
        (start == self.start).then_some(())
    }

    fn wait(&self, duration: Duration) -> Option<()> {
        let started = Instant::now();
        while started.elapsed() < duration {
            sleep(POLL_INTERVAL.min(duration.saturating_sub(started.elapsed())));
            self.require_current()?;
        }
        Some(())
    }

    /// The error is the cause of the probe's failure.
    fn check(&self, probe: &Probe) -> Option<Result<(), String>> {
        let Self { pod, container, .. } = self;
        let result =
            pollux_daemon::check_health(&probe.check, &pod.dir, pod.workload_name(), &container.name, GUEST_ADDRESS);
        self.require_current()?;
        Some(result)
    }

    fn set_verdict(&self, verdict: Verdict) {
        lock(&self.pod.probe_results).insert(self.container.name.clone(), ProbeResult { start: self.start, verdict });
    }
}
