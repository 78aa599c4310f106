//! The CPU features that a native workload gets, and the hosts that can run it with them.
//!
//! Source: VMware's Enhanced vMotion Compatibility (EVC), which also hides the features that some host lacks.

use crate::desired::{HostName, WorkloadName};
use crate::view::ClusterView;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::CpuFeatures;

impl ClusterView {
    /// Returns the features that `host` shares with every member that could run a workload with this much memory. Members
    /// that are down or drained count, because they return. Returns `None` if `host` has reported no x86-64 CPU.
    #[must_use]
    pub fn common_cpu(&self, host: &HostName, memory_bytes: u64) -> Option<CpuFeatures> {
        let mut common = self.reports.get(host)?.cpu.clone()?;
        for report in self.hosts.keys().filter_map(|member| self.reports.get(member)) {
            if let Some(cpu) = &report.cpu
                && cpu.vendor == common.vendor
                && cpu.missing_for_level_2().is_empty()
                && report.memory_bytes >= memory_bytes
            {
                common = common.common_with(cpu);
            }
        }
        Some(common)
    }

    /// Returns what `host` lacks of the CPU with which `workload` runs now. It is empty if either is unknown.
    #[must_use]
    pub fn missing_cpu_features(&self, workload: &WorkloadName, host: &HostName) -> Vec<String> {
        let guest_cpu = || {
            let primary = self.primary(workload)?;
            self.reports.get(primary.host)?.guest_cpus.get(primary.replica.guest_cpu?)
        };
        let (Some(required), Some(available)) = (guest_cpu(), self.reports.get(host).and_then(|it| it.cpu.as_ref()))
        else {
            return Vec::new();
        };
        let differences = required.differences(available);
        if differences.is_empty() { available.missing_for_level_2() } else { differences }
    }
}
