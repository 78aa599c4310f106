//! Detectors: what is wrong in a guest, found by looking at one instant of it, or at several ([`watch`]).
//!
//! One file each, behind one trait. A detector says what it has seen; it changes nothing, and what it has seen can be
//! looked at again in a recording at the same icount.

mod crash;
mod deadlock;
mod files;
mod hang;
mod hooks;
mod intrusion;
mod lock;
mod performance;
mod program;
mod sight;
pub mod watch;

use crate::kernel::Kernel;
use alloc::string::String;
use alloc::vec::Vec;
use serde::Serialize;
pub(crate) use sight::Sight;

/// How sure it is that something is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Confidence {
    /// Nothing that is well looks so.
    #[default]
    Certain,
    /// Few things that are well do.
    Likely,
}

/// The detectors, and the kinds of findings, with blanks between them: what people choose findings by.
pub const NAMES: &str = "crash hang intrusion performance \
    changed-kernel deadlock deleted-program disk disk-pressure file-system forged-rights full-backlog growing \
    hidden-module hidden-process hung-task injected-code major-faults memory-pressure no-init no-processor \
    oops out-of-memory packet-hook panic preload probe processor-off program-fault raised-rights reclaim \
    refused-connections remote-shell restart-loop root-program service-gone slow-answers starved \
    strange-library stuck-processor system-call traced-function traced-process unanswered";

/// What was found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Finding {
    /// Who found it: `crash`, `hang`, `intrusion`, `performance`.
    pub detector: &'static str,
    /// What it is, in a word for programs: `hung-task`.
    pub kind: &'static str,
    /// What is wrong, in a sentence.
    pub what: String,
    /// What it is seen by: lines of the log, functions of a stack, addresses.
    pub evidence: Vec<String>,
    /// The process that it is about, if it is about one.
    pub pid: Option<u32>,
    /// The instant that was looked at.
    pub icount: u64,
    /// How sure that is.
    pub confidence: Confidence,
    /// What shows more: a view of `pollux observe`, or a question to a recording.
    pub closer: Option<String>,
    /// What it is about: with the kind it is the same at another instant.
    #[serde(skip)]
    pub subject: u64,
}

impl Finding {
    fn of(kind: &'static str, what: impl Into<String>) -> Self {
        debug_assert!(NAMES.split(' ').any(|name| name == kind), "{kind} is not among the names");
        Self { kind, what: what.into(), ..Self::default() }
    }

    fn by(self, evidence: Vec<String>) -> Self {
        Self { evidence, ..self }
    }

    fn process(self, pid: Option<u64>) -> Self {
        let subject = pid.unwrap_or(self.subject);
        Self { pid: pid.map(|pid| pid as u32), subject, ..self }
    }

    fn about(self, subject: u64) -> Self {
        Self { subject, ..self }
    }

    fn likely(self) -> Self {
        Self { confidence: Confidence::Likely, ..self }
    }

    fn closer(self, closer: impl Into<String>) -> Self {
        Self { closer: Some(closer.into()), ..self }
    }
}

/// From when on something is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Thresholds {
    /// Nanoseconds that a task may sleep so that nothing can wake it but what it waits for; that one may wait for a
    /// processor; and that a request may wait to be read.
    pub hung_ns: u64,
    /// Percent of ten seconds in which every task that had work waited for memory or disks; and in which one that serves
    /// others waited for a processor.
    pub pressure: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self { hung_ns: 10_000_000_000, pressure: 50 }
    }
}

/// Finds one kind of fault.
trait Detector {
    /// Its name in a finding.
    fn name(&self) -> &'static str;
    /// Looks.
    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>);
}

/// Those that look at little.
const QUICK: [&dyn Detector; 5] =
    [&crash::Crash, &hang::Hang, &intrusion::Intrusion, &program::Programs, &performance::Performance];
/// Those that look at much, for what does not come and go.
const THOROUGH: [&dyn Detector; 1] = [&files::Files];

fn find(detectors: &[&dyn Detector], sight: &Sight<'_>) -> Vec<Finding> {
    let mut all = Vec::new();
    for detector in detectors {
        let mut found = Vec::new();
        detector.look(sight, &mut found);
        let icount = sight.kernel.icount().0;
        all.extend(found.into_iter().map(|finding| Finding { detector: detector.name(), icount, ..finding }));
    }
    all
}

impl Kernel<'_> {
    /// What every detector finds at this instant.
    #[must_use]
    pub fn check(&self, thresholds: &Thresholds) -> Vec<Finding> {
        let sight = Sight::new(self, thresholds);
        let mut all = find(&QUICK, &sight);
        all.extend(find(&THOROUGH, &sight));
        all
    }
}
