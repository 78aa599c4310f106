//! Which host observes a workload, and which findings the cluster has already acted on.
//!
//! An observer moves with the backup, and a new one finds the same deadlock again. Each therefore adds a finding to the
//! [`Observation`] in the workload's record before it acts, and acts only if that was not there.
//!
//! Invariant: between two closes of a finding, [`Observation::open`] returns `Opening::New` for it to one observer.

use crate::desired::{HostName, WorkloadState};
use crate::numbers::OperationNumber;
use crate::view::ClusterView;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The guest controls the findings, and a record has a limited size. One kind cannot keep the others out.
const MAX_FINDINGS: usize = 32;
const MAX_FINDINGS_OF_KIND: usize = 8;
const MAX_MESSAGE_CHARS: usize = 160;
const MAX_SERVICE_PORTS: usize = 64;
/// How long a new observer needs to make a finding again, with the default thresholds. A restart loop shows only
/// after four starts, which may be 15 s apart, and a leak takes hours.
const REFIND_TIME: Duration = Duration::from_secs(30);
const LOOP_REFIND_TIME: Duration = Duration::from_secs(90);
const LEAK_REFIND_TIME: Duration = Duration::from_secs(3 * 3600);
/// It also needs some checks: one to begin a measurement, and two that agree.
const REFIND_CHECKS: u32 = 4;

/// What the observer of one host checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ObserverDuty {
    /// The state at each interval, and before the guest exits or reboots.
    Everything,
    /// For the primary of a backup that applies checkpoints. That backup never has the last state, and an idle guest sends
    /// it no checkpoint. This host checks the former, and requests the latter.
    Assist,
}

/// What a host with a replica reports about its observer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ObserverReport {
    /// Whether it has [`ObserverDuty::Everything`], and its checks succeed.
    pub is_observing: bool,
    /// What does not work on this host, or would not if the observer moved here.
    pub warning: Option<String>,
}

/// Identifies a finding for all observers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct FindingId {
    /// The [`WorkloadState::ended_number`] during the run, which a failover keeps and a restart increases.
    pub run: OperationNumber,
    pub kind: String,
    /// Tells the findings of one kind apart, such as by a port.
    pub subject: u64,
}

impl FindingId {
    /// Returns for how long an observer must have worked without making this finding, before it closes it.
    /// `interval` and `hung` are the workload's settings.
    #[must_use]
    pub fn refind_time(&self, interval: Duration, hung: Option<Duration>) -> Duration {
        let base = match self.kind.as_str() {
            "memory-growth" => LEAK_REFIND_TIME,
            "restart-loop" => LOOP_REFIND_TIME,
            _ => REFIND_TIME,
        };
        base.saturating_add(hung.unwrap_or_default()).saturating_add(interval.saturating_mul(REFIND_CHECKS))
    }
}

/// A finding that has been acted on, and is not resolved.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenFinding {
    pub id: FindingId,
    /// As of its discovery.
    pub message: String,
    /// Milliseconds since 1970.
    pub found_ms: u64,
    /// The host of the observer that has made it.
    pub host: HostName,
}

impl OpenFinding {
    /// Shortens the message to one line of limited length.
    #[must_use]
    pub fn new(id: FindingId, message: &str, found_ms: u64, host: HostName) -> Self {
        let message = message.chars().take(MAX_MESSAGE_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect();
        Self { id, message, found_ms, host }
    }
}

/// The result of [`Observation::open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Opening {
    /// The caller runs the actions, once the record is stored.
    New,
    Known,
    /// Too many findings are open.
    NoRoom,
}

/// What one observer leaves to the next.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Observation {
    /// Oldest first. Those of the previous run stay for a while, because its last check may be late.
    pub findings: Vec<OpenFinding>,
    /// The ports at which the guest has had services in the run `ports_run`.
    service_ports: Vec<u16>,
    ports_run: OperationNumber,
}

impl Observation {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds a finding, unless it is open already. A write to the store may succeed without a response, so the very same
    /// finding counts as new again.
    pub fn open(&mut self, finding: &OpenFinding) -> Opening {
        let id = &finding.id;
        if let Some(open) = self.findings.iter().find(|open| open.id == *id) {
            return if open == finding { Opening::New } else { Opening::Known };
        }
        let of_kind = self.of_run(id.run).filter(|open| open.id.kind == id.kind).count();
        if self.findings.len() >= MAX_FINDINGS {
            self.findings.retain(|open| open.id.run >= id.run);
        }
        if of_kind >= MAX_FINDINGS_OF_KIND || self.findings.len() >= MAX_FINDINGS {
            return Opening::NoRoom;
        }
        self.findings.push(finding.clone());
        Opening::New
    }

    pub fn close(&mut self, id: &FindingId) {
        self.findings.retain(|open| open.id != *id);
    }

    pub fn of_run(&self, run: OperationNumber) -> impl Iterator<Item = &OpenFinding> {
        self.findings.iter().filter(move |open| open.id.run == run)
    }

    #[must_use]
    pub fn service_ports(&self, run: OperationNumber) -> &[u16] {
        if self.ports_run == run { &self.service_ports } else { &[] }
    }

    pub fn set_service_ports(&mut self, run: OperationNumber, ports: &[u16]) {
        let ports = &ports[..ports.len().min(MAX_SERVICE_PORTS)];
        if run >= self.ports_run && self.service_ports(run) != ports {
            self.service_ports = ports.into();
            self.ports_run = run;
        }
    }
}

impl ClusterView {
    /// Returns the host that observes `workload`: that of its oldest backup, or without one that of its primary.
    #[must_use]
    pub fn observer_host<'a>(&'a self, workload: &'a WorkloadState) -> Option<&'a HostName> {
        let backup = self.backup_hosts(workload).into_iter().find(|host| self.is_alive(host));
        backup.or_else(|| self.primary_host(&workload.name))
    }

    /// Returns what `host` observes of `workload`. `backup_replays` is whether the strategy makes a backup execute the log.
    #[must_use]
    pub fn observer_duty(
        &self,
        workload: &WorkloadState,
        host: &HostName,
        backup_replays: bool,
    ) -> Option<ObserverDuty> {
        if self.observer_host(workload) == Some(host) {
            return Some(ObserverDuty::Everything);
        }
        let is_primary = self.primary_host(&workload.name) == Some(host);
        (is_primary && !backup_replays).then_some(ObserverDuty::Assist)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(run: u64, kind: &str, subject: u64, host: &str) -> OpenFinding {
        let id = FindingId { run: OperationNumber(run), kind: kind.into(), subject };
        OpenFinding::new(id, "", 0, HostName(host.into()))
    }

    #[test]
    fn finding_is_new_for_one_observer_until_it_is_closed_or_the_workload_restarts() {
        let mut observation = Observation::default();
        let mut open = |run, host| observation.open(&finding(run, "deadlock", 7, host));
        assert_eq!(open(1, "a"), Opening::New);
        assert_eq!(open(1, "a"), Opening::New, "the store's response was lost");
        assert_eq!(open(1, "b"), Opening::Known, "the observer has moved");
        assert_eq!(open(2, "b"), Opening::New, "the workload has restarted");
        assert_eq!(open(1, "c"), Opening::Known, "the last check of the first run is late");
        let again = finding(2, "deadlock", 7, "c");
        observation.close(&again.id);
        assert_eq!(observation.open(&again), Opening::New);
    }

    #[test]
    fn neither_one_kind_nor_an_earlier_run_keeps_a_finding_out() {
        let mut observation = Observation::default();
        for subject in 0..100 {
            observation.open(&finding(1, "deadlock", subject, "a"));
        }
        assert_eq!(observation.open(&finding(1, "panic", 0, "a")), Opening::New);
        for index in 0..100 {
            observation.open(&finding(1, &alloc::format!("kind{index}"), 0, "a"));
        }
        assert_eq!(observation.open(&finding(1, "oops", 0, "a")), Opening::NoRoom);
        assert_eq!(observation.open(&finding(2, "oops", 0, "a")), Opening::New);
    }

    #[test]
    fn slowest_restart_loop_is_found_again_before_it_is_closed() {
        let four_starts = Duration::from_secs(4 * 15);
        assert!(finding(1, "restart-loop", 80, "a").id.refind_time(Duration::from_secs(1), None) > four_starts);
    }

    #[test]
    fn ports_belong_to_one_run() {
        let mut observation = Observation::default();
        observation.set_service_ports(OperationNumber(2), &[80]);
        observation.set_service_ports(OperationNumber(1), &[81]);
        assert_eq!(observation.service_ports(OperationNumber(2)), [80]);
        assert!(observation.service_ports(OperationNumber(3)).is_empty());
    }
}
