//! Repeated checks of one guest, which also detect changes over time.
//!
//! Invariant: a problem (finding) is reported only after two consecutive checks see it, because one instant may show a
//! kernel structure in the middle of an update. The exceptions are the `EVENTS`, after which no check may follow.

mod growth;
mod integrity;
mod privileges;
mod progress;
mod requests;
mod resources;
mod service;

use super::{
    CHEAP_DETECTORS, EXPENSIVE_DETECTORS, Finding, GuestState, STALE_VIEW, Thresholds, check_view, collect,
    run_detectors,
};
use crate::kernel::{InspectError, Kernel};
use crate::kernel_info::{CachedKernelInfo, KernelInfo};
use crate::view::MemoryView;
use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::GuestView;

const SECOND_NS: u64 = 1_000_000_000;
/// The kinds that one check proves.
const EVENTS: [&str; 5] = ["panic", "oops", "program-fault", "out-of-memory", STALE_VIEW];
/// The expensive detectors run once in this many checks.
const EXPENSIVE_INTERVAL: u32 = 10;
/// A finding is resolved after this many consecutive checks without it.
const RESOLVED_AFTER: u32 = 3;
const MAX_FINDINGS: usize = 4096;

/// The input of a [`TrendDetector`].
pub(crate) struct Sample<'s, 'k> {
    pub(crate) state: &'s GuestState<'k>,
    /// The machine's clock, which also advances while the guest hangs.
    pub(crate) time_ns: u64,
    /// Whether the expensive detectors run in this check.
    pub(crate) is_full_check: bool,
}

/// A detector that compares an instant of a guest kernel with earlier ones.
trait TrendDetector {
    fn name(&self) -> &'static str;
    fn detect(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>);
}

/// A change since the previous check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    Found(Finding),
    /// The finding is no longer observed.
    Resolved(Finding),
}

#[derive(Clone)]
struct TrackedFinding {
    finding: Finding,
    /// The number of consecutive checks with the finding.
    consecutive_hits: u32,
    consecutive_misses: u32,
    is_reported: bool,
}

type FindingKey = (&'static str, &'static str, u64);

fn key(finding: &Finding) -> FindingKey {
    (finding.detector, finding.kind, finding.subject)
}

/// Checks one machine repeatedly. Call [`Watch::check`] about once per second of guest time.
#[derive(Clone)]
pub struct Watch {
    thresholds: Thresholds,
    kernel_info: Option<Rc<KernelInfo>>,
    trend_detectors: TrendDetectors,
    services: service::Services,
    requests: requests::Requests,
    growth: growth::Growth,
    /// The entries of `watch.ignore`.
    pub ignored: Vec<String>,
    /// The [`Watch::service_ports`] of an earlier watch of the same boot. The next check takes them.
    pub inherited_ports: Vec<u16>,
    /// How far the state of the next check is behind the primary. `None` if the machine is not a replica's.
    pub age_ms: Option<u64>,
    tracked: BTreeMap<FindingKey, TrackedFinding>,
    /// The findings of the last run of the expensive detectors.
    expensive_findings: Vec<Finding>,
    checks: u32,
    /// The guest's uptime at the last check.
    up_ns: u64,
}

#[derive(Clone, Default)]
struct TrendDetectors(progress::Progress, integrity::Integrity, privileges::Privileges, resources::Resources);

impl TrendDetectors {
    fn all(&mut self) -> [&mut dyn TrendDetector; 4] {
        [&mut self.0, &mut self.1, &mut self.2, &mut self.3]
    }
}

impl Watch {
    /// Creates a watch. `kernel_info` is the kernel information from an earlier inspection, if any.
    #[must_use]
    pub fn new(thresholds: Thresholds, kernel_info: Option<Rc<KernelInfo>>) -> Self {
        Self {
            thresholds,
            kernel_info,
            trend_detectors: TrendDetectors::default(),
            services: Default::default(),
            requests: Default::default(),
            growth: Default::default(),
            ignored: Vec::new(),
            inherited_ports: Vec::new(),
            age_ms: None,
            tracked: BTreeMap::new(),
            expensive_findings: Vec::new(),
            checks: 0,
            up_ns: 0,
        }
    }

    /// Returns the kernel information if it has grown since the last call.
    #[must_use]
    pub fn take_update(&self) -> Option<CachedKernelInfo> {
        self.kernel_info.as_ref()?.take_update()
    }

    /// Returns the reported findings that are not resolved.
    pub fn active(&self) -> impl Iterator<Item = &Finding> {
        self.tracked.values().filter(|tracked| tracked.is_reported).map(|tracked| &tracked.finding)
    }

    /// Returns the ports whose listener's exit is a finding, in ascending order.
    #[must_use]
    pub fn service_ports(&self) -> Vec<u16> {
        self.services.ports()
    }

    /// Runs one check of a VM. Fails, and reports nothing, if no kernel is found or its memory cannot be read
    /// completely.
    pub fn check(&mut self, view: &dyn MemoryView) -> Result<Vec<Change>, InspectError> {
        let cached_info = self.kernel_info.take().filter(|kernel_info| kernel_info.matches(view));
        let kernel = match &cached_info {
            Some(kernel_info) => kernel_info.open_at(view),
            None => Kernel::open(view)?,
        };
        self.kernel_info = Some(kernel.info());
        let thresholds = self.thresholds;
        let state = GuestState::new(&kernel, &thresholds);
        // An incomplete view would look like a reboot, or like services that have exited.
        if !kernel.is_complete() {
            return Err(InspectError::Incomplete);
        }
        self.follow_reboot(&state.view);
        let findings = self.collect_findings(&state);
        // An incomplete check must not resolve findings.
        if !kernel.is_complete() {
            return Err(InspectError::Incomplete);
        }
        Ok(self.update_tracked(findings))
    }

    /// Runs one check of a guest without a kernel. `time_ns` is a clock that also advances while the guest is idle.
    pub fn check_view(&mut self, view: &GuestView, time_ns: u64) -> Vec<Change> {
        self.follow_reboot(view);
        let findings = self.collect_view_findings(view, time_ns);
        self.update_tracked(findings)
    }

    /// Forgets the earlier instants if they belong to another boot.
    fn follow_reboot(&mut self, view: &GuestView) {
        if view.system.up_ns < core::mem::replace(&mut self.up_ns, view.system.up_ns) {
            self.trend_detectors = Default::default();
            self.services = Default::default();
            self.requests = Default::default();
            self.growth = Default::default();
            self.expensive_findings = Default::default();
        }
    }

    /// Runs the detectors that serve every kind of machine.
    fn collect_view_findings(&mut self, view: &GuestView, time_ns: u64) -> Vec<Finding> {
        self.services.inherit(&core::mem::take(&mut self.inherited_ports), time_ns);
        [
            check_view(view),
            collect("crash", view.icount, |all| self.services.detect(view, time_ns, all)),
            collect("hang", view.icount, |all| self.requests.detect(view, time_ns, self.thresholds.hung_ns, all)),
            collect("performance", view.icount, |all| self.growth.detect(view, time_ns, all)),
            Vec::from_iter(self.age_ms.and_then(|age_ms| Finding::for_stale_view(view.icount, age_ms))),
        ]
        .concat()
    }

    fn collect_findings(&mut self, state: &GuestState<'_>) -> Vec<Finding> {
        let kernel = state.kernel;
        // A new finding of an expensive detector is confirmed at the next check.
        let is_new = |finding: &Finding| {
            !finding.is_ignored(&self.ignored)
                && self.tracked.get(&key(finding)).is_none_or(|tracked| !tracked.is_reported)
        };
        let is_full_check =
            self.checks.is_multiple_of(EXPENSIVE_INTERVAL) || self.expensive_findings.iter().any(is_new);
        self.checks = self.checks.wrapping_add(1);
        if is_full_check {
            self.expensive_findings = run_detectors(&EXPENSIVE_DETECTORS, state);
        }
        let mut all = run_detectors(&CHEAP_DETECTORS, state);
        all.extend_from_slice(&self.expensive_findings);
        let harts = kernel.view().harts();
        let time_ns = harts.iter().find_map(|hart| hart.get("virtual_ns")).unwrap_or(self.up_ns);
        let sample = Sample { state, time_ns, is_full_check };
        for detector in self.trend_detectors.all() {
            all.extend(collect(detector.name(), state.view.icount, |all| detector.detect(&sample, all)));
        }
        if !state.is_system_running() {
            self.services = Default::default();
        }
        all.extend(self.collect_view_findings(&state.view, time_ns));
        all
    }

    fn update_tracked(&mut self, findings: Vec<Finding>) -> Vec<Change> {
        let mut changes = Vec::new();
        for tracked in self.tracked.values_mut() {
            tracked.consecutive_misses += 1;
        }
        for finding in findings.into_iter().filter(|finding| !finding.is_ignored(&self.ignored)) {
            let finding = Finding { age_ms: self.age_ms, ..finding };
            let has_room = self.tracked.len() < MAX_FINDINGS;
            let Some(tracked) = (match self.tracked.get_mut(&key(&finding)) {
                Some(tracked) => Some(tracked),
                None if has_room => {
                    let new = TrackedFinding {
                        finding: finding.clone(),
                        consecutive_hits: 0,
                        consecutive_misses: 1,
                        is_reported: false,
                    };
                    Some(self.tracked.entry(key(&finding)).or_insert(new))
                }
                None => None,
            }) else {
                continue;
            };
            tracked.consecutive_hits = if tracked.consecutive_misses == 1 { tracked.consecutive_hits + 1 } else { 1 };
            tracked.consecutive_misses = 0;
            if (tracked.consecutive_hits > 1 || EVENTS.contains(&finding.kind)) && !tracked.is_reported {
                tracked.is_reported = true;
                changes.push(Change::Found(finding.clone()));
            }
            tracked.finding = finding;
        }
        self.tracked.retain(|_, tracked| {
            let is_resolved = tracked.consecutive_misses >= RESOLVED_AFTER;
            if is_resolved && tracked.is_reported {
                changes.push(Change::Resolved(tracked.finding.clone()));
            }
            !is_resolved
        });
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_persistent_findings_once_until_resolved() {
        let mut watch = Watch::new(Thresholds::default(), None);
        let findings = || alloc::vec![Finding::new("hung-task", "touch waits").with_dedup_key(7)];
        assert_eq!(watch.update_tracked(findings()), []);
        assert_eq!(watch.update_tracked(Vec::new()), []);
        assert_eq!(watch.update_tracked(findings()), [], "the two hits are not consecutive");
        assert_eq!(watch.update_tracked(findings()), [Change::Found(findings().remove(0))]);
        assert_eq!(watch.update_tracked(findings()), []);
        assert_eq!(watch.active().count(), 1);
        let missed: Vec<_> = (0..3).flat_map(|_| watch.update_tracked(Vec::new())).collect();
        assert_eq!(missed, [Change::Resolved(findings().remove(0))]);
        assert_eq!(watch.active().count(), 0);
    }
}
