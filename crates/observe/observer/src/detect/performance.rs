//! Detects sustained memory and I/O pressure.
//!
//! Source: Linux, `Documentation/accounting/psi.rst`.

use super::{Detector, Finding, GuestState};
use alloc::format;
use alloc::vec::Vec;

pub(super) struct Performance;

impl Detector for Performance {
    fn name(&self) -> &'static str {
        "performance"
    }

    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>) {
        let system = state.kernel.system();
        let kinds = [("memory-pressure", "memory", system.memory), ("disk-pressure", "disks", system.io)];
        for (kind, resource, pressure) in kinds {
            let threshold = f64::from(state.thresholds.pressure);
            let Some(pressure) = pressure.filter(|now| now.full[0] >= threshold) else { continue };
            let [avg10, avg60, avg300] = pressure.full;
            let resource = format!("all tasks stalled on {resource} for {avg10:.0}% of the last 10 s");
            let evidence = alloc::vec![format!("pressure {avg10:.2} {avg60:.2} {avg300:.2}")];
            findings.push(Finding::new(kind, resource).with_evidence(evidence).suggest_command("load"));
        }
    }
}
