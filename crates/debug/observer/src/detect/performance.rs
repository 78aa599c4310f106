//! A guest that gets nothing done, for it waits for memory or disks.
//!
//! Source: Linux, `Documentation/accounting/psi.rst`.

use super::{Detector, Finding, Sight};
use alloc::format;
use alloc::vec::Vec;

pub(super) struct Performance;

impl Detector for Performance {
    fn name(&self) -> &'static str {
        "performance"
    }

    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>) {
        let system = sight.kernel.system();
        let kinds = [("memory-pressure", "memory", system.memory), ("disk-pressure", "disks", system.io)];
        for (kind, what, pressure) in kinds {
            let least = f64::from(sight.thresholds.pressure);
            let Some(pressure) = pressure.filter(|now| now.full[0] >= least) else { continue };
            let [ten, sixty, all] = pressure.full;
            let what = format!("all work has waited for {what} in {ten:.0} % of the last 10 s");
            let evidence = alloc::vec![format!("pressure {ten:.2} {sixty:.2} {all:.2}")];
            found.push(Finding::of(kind, what).by(evidence).closer("top"));
        }
    }
}
