//! Detectors that find faults in a guest at one instant. Each reported fault is a [`Finding`]. [`watch`] compares
//! several instants.
//!
//! Detectors only read, so a finding can be reproduced from a recording at the same icount (instruction count).

mod crash;
mod deadlock;
mod files;
mod guest_state;
mod hang;
mod hooks;
mod intrusion;
mod lock;
mod performance;
mod program;
pub mod watch;

use crate::kernel::Kernel;
use alloc::string::String;
use alloc::vec::Vec;
pub(crate) use guest_state::GuestState;
use serde::Serialize;

/// How likely a finding is to be a real fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Confidence {
    /// A healthy system never has this symptom.
    #[default]
    Certain,
    /// A healthy system rarely has this symptom.
    Likely,
}

/// The names of all detectors and finding kinds, separated by spaces.
pub const FINDING_NAMES: &str = "crash hang intrusion performance \
    changed-kernel deadlock deleted-program disk disk-pressure file-system forged-credentials full-backlog memory-growth \
    hidden-module hidden-process hung-task injected-code major-faults memory-pressure no-init cpu-starvation \
    oops out-of-memory packet-hook panic preload probe cpu-offline program-fault privilege-escalation reclaim \
    refused-connections remote-shell restart-loop setuid-root service-gone slow-responses starved \
    untrusted-library stuck-cpu syscall-hook traced-function traced-process unread-requests";

/// A fault that a detector has found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Finding {
    /// `crash`, `hang`, `intrusion` or `performance`.
    pub detector: &'static str,
    /// A stable identifier, such as `hung-task`.
    pub kind: &'static str,
    /// A description for the user.
    pub message: String,
    /// Supporting log lines, stack frames or addresses.
    pub evidence: Vec<String>,
    /// The affected process, if any.
    pub pid: Option<u32>,
    /// The guest's instruction count at the observation.
    pub icount: u64,
    pub confidence: Confidence,
    /// A `pollux observe` view or `pollux debug` command that shows more.
    pub next_step: Option<String>,
    /// The deduplication key. Together with `kind`, it identifies the same finding at different instants.
    #[serde(skip)]
    pub subject: u64,
}

impl Finding {
    fn new(kind: &'static str, message: impl Into<String>) -> Self {
        debug_assert!(FINDING_NAMES.split(' ').any(|name| name == kind), "{kind} is missing from FINDING_NAMES");
        Self { kind, message: message.into(), ..Self::default() }
    }

    fn with_evidence(self, evidence: Vec<String>) -> Self {
        Self { evidence, ..self }
    }

    fn with_process(self, pid: Option<u64>) -> Self {
        let subject = pid.unwrap_or(self.subject);
        Self { pid: pid.map(|pid| pid as u32), subject, ..self }
    }

    fn with_dedup_key(self, dedup_key: u64) -> Self {
        Self { subject: dedup_key, ..self }
    }

    fn with_likely_confidence(self) -> Self {
        Self { confidence: Confidence::Likely, ..self }
    }

    fn suggest_command(self, next_step: impl Into<String>) -> Self {
        Self { next_step: Some(next_step.into()), ..self }
    }
}

/// The limits above which a detector reports a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Thresholds {
    /// How long a task may sleep uninterruptibly or wait for a CPU, and a request may stay unread.
    pub hung_ns: u64,
    /// The percentage of the last ten seconds that tasks may stall on memory, I/O or CPU.
    pub pressure: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self { hung_ns: 10_000_000_000, pressure: 50 }
    }
}

/// Finds one class of faults.
trait Detector {
    fn name(&self) -> &'static str;
    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>);
}

/// Detectors that read little memory.
const CHEAP_DETECTORS: [&dyn Detector; 5] =
    [&crash::Crash, &hang::Hang, &intrusion::Intrusion, &program::Programs, &performance::Performance];
/// Detectors that read much memory, for conditions that persist.
const EXPENSIVE_DETECTORS: [&dyn Detector; 1] = [&files::Files];

fn run_detectors(detectors: &[&dyn Detector], state: &GuestState<'_>) -> Vec<Finding> {
    let mut all_findings = Vec::new();
    for detector in detectors {
        let mut findings = Vec::new();
        detector.detect(state, &mut findings);
        let icount = state.kernel.icount().0;
        all_findings.extend(findings.into_iter().map(|finding| Finding {
            detector: detector.name(),
            icount,
            ..finding
        }));
    }
    all_findings
}

impl Kernel<'_> {
    /// Runs all detectors on this instant.
    #[must_use]
    pub fn run_all_detectors(&self, thresholds: &Thresholds) -> Vec<Finding> {
        let state = GuestState::new(self, thresholds);
        let mut all_findings = run_detectors(&CHEAP_DETECTORS, &state);
        all_findings.extend(run_detectors(&EXPENSIVE_DETECTORS, &state));
        all_findings
    }
}
