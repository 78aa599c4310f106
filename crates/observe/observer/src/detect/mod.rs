//! Detectors that find faults in a guest at one instant. Each reported fault is a [`Finding`]. [`watch`] compares
//! several instants.
//!
//! [`check_view`] has the detectors for programs, which serve every kind of machine. The others examine a guest kernel.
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
mod sockets;
pub mod watch;

use crate::kernel::Kernel;
use alloc::string::String;
use alloc::vec::Vec;
pub(crate) use guest_state::GuestState;
use pollux_view::{GuestView, is_finding_name};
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

/// A fault that a detector has found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Finding {
    /// `crash`, `hang`, `intrusion` or `performance`; `observer` for [`Finding::for_stale_view`].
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
    /// How far that observation was behind the primary. `None` in a snapshot or a recording.
    pub age_ms: Option<u64>,
    pub confidence: Confidence,
    /// A `pollux observe` view or `pollux debug` command that shows more.
    pub next_step: Option<String>,
    /// The deduplication key. Together with `kind`, it identifies the same finding at different instants.
    #[serde(skip)]
    pub subject: u64,
}

/// A state that is older than this says too little about the present.
pub const STALE_AFTER_MS: u64 = 5000;
/// The kind of [`Finding::for_stale_view`].
pub const STALE_VIEW: &str = "stale-view";

impl Finding {
    /// Returns the finding that keeps an old state from passing as healthy, if `age_ms` exceeds [`STALE_AFTER_MS`].
    #[must_use]
    pub fn for_stale_view(icount: u64, age_ms: u64) -> Option<Self> {
        let finding = Self::new(STALE_VIEW, "this backup's state is too old to show new faults")
            .suggest_command("the same command on the primary");
        (age_ms > STALE_AFTER_MS).then_some(Self { detector: "observer", icount, age_ms: Some(age_ms), ..finding })
    }

    /// Returns whether one of the entries of `watch.ignore` matches.
    #[must_use]
    pub fn is_ignored(&self, rules: &[String]) -> bool {
        rules.iter().any(|rule| {
            let (kind, text) = rule.split_once('=').unwrap_or((rule, ""));
            [self.kind, self.detector].contains(&kind)
                && self.evidence.iter().chain([&self.message]).any(|line| line.contains(text))
        })
    }

    fn with_pid(self, pid: u32) -> Self {
        self.with_process(Some(pid.into()))
    }

    fn new(kind: &'static str, message: impl Into<String>) -> Self {
        debug_assert!(is_finding_name(kind), "{kind} is missing from FINDING_NAMES");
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

/// Returns what `detect` finds, marked with the name of its detector and with the instant.
fn collect(detector: &'static str, icount: u64, detect: impl FnOnce(&mut Vec<Finding>)) -> Vec<Finding> {
    let mut findings = Vec::new();
    detect(&mut findings);
    findings.into_iter().map(|finding| Finding { detector, icount, ..finding }).collect()
}

/// Runs the detectors that need no guest kernel on one instant.
#[must_use]
pub fn check_view(view: &GuestView) -> Vec<Finding> {
    let run =
        |detector, detect: fn(&GuestView, &mut Vec<Finding>)| collect(detector, view.icount, |all| detect(view, all));
    [
        run("crash", crash::find_logged_errors),
        run("hang", deadlock::find_deadlocks),
        run("hang", sockets::find_full_backlogs),
        run("intrusion", program::find_suspicious_programs),
    ]
    .concat()
}

/// Finds one class of faults in a guest kernel.
trait Detector {
    fn name(&self) -> &'static str;
    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>);
}

/// Detectors that read little memory.
const CHEAP_DETECTORS: [&dyn Detector; 4] =
    [&crash::Crash, &hang::Hang, &intrusion::Intrusion, &performance::Performance];
/// Detectors that read much memory, for conditions that persist.
const EXPENSIVE_DETECTORS: [&dyn Detector; 1] = [&files::Files];

fn run_detectors(detectors: &[&dyn Detector], state: &GuestState<'_>) -> Vec<Finding> {
    detectors
        .iter()
        .flat_map(|detector| collect(detector.name(), state.view.icount, |all| detector.detect(state, all)))
        .collect()
}

impl Kernel<'_> {
    /// Runs all detectors on this instant.
    #[must_use]
    pub fn run_all_detectors(&self, thresholds: &Thresholds) -> Vec<Finding> {
        let state = GuestState::new(self, thresholds);
        let mut all_findings = run_detectors(&CHEAP_DETECTORS, &state);
        all_findings.extend(check_view(&state.view));
        all_findings.extend(run_detectors(&EXPENSIVE_DETECTORS, &state));
        all_findings
    }
}
