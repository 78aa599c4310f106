//! Queries of the simulated cluster, for assertions and failure messages.

use super::*;

impl SimCluster {
    /// Returns the diagnosis that `pollux status` would show on the host `host_name`.
    pub fn diagnose(&self, host_name: &str, workload: &str) -> Diagnosis {
        let view = self.views[&host(host_name)].clone();
        view.diagnose(&self.store.workloads[&workload_name(workload)])
    }

    pub fn is_task_done(&self, workload: &str, task: u64) -> bool {
        self.store.workloads[&workload_name(workload)].done.as_ref().is_some_and(|done| done.task == task)
    }

    /// Describes the whole cluster, for a failure message.
    pub fn describe(&self) -> String {
        let mut text = format!("at {:?}\n", TICK * self.tick as u32);
        for workload in self.store.workloads.values() {
            text += &format!("{workload:?}\n  latest claim: {:?}\n", self.arbiter.latest_claim(&workload.name.0));
        }
        for (name, sim_host) in &self.hosts {
            let (up, partitioned) = (sim_host.is_up, sim_host.is_partitioned);
            text += &format!(
                "{name}: up {up}, partitioned {partitioned}, {:?}, {:?}\n",
                sim_host.processes, sim_host.disks
            );
        }
        let last = self.steps.len().saturating_sub(12);
        self.steps[last..].iter().for_each(|(host, step)| text += &format!("{host}: {step:?}\n"));
        text
    }
}
