//! Queries of the simulated cluster, for assertions and failure messages.

use super::*;

impl SimCluster {
    /// Returns the host of the workload's primary.
    pub fn primary_host(&self, name: &str) -> Option<HostName> {
        let name = workload_name(name);
        let runs_primary =
            |sim_host: &SimHost| sim_host.processes.get(&name).is_some_and(|p| matches!(p.role, Role::Primary { .. }));
        self.hosts.iter().find(|(_, sim_host)| runs_primary(sim_host)).map(|(host, _)| host.clone())
    }

    /// Returns the host of the workload's backup.
    pub fn backup_host(&self, name: &str) -> Option<HostName> {
        let host_name = self.primary_host(name)?;
        match &self.hosts[&host_name].processes[&workload_name(name)].role {
            Role::Primary { backup, .. } => backup.clone(),
            _ => None,
        }
    }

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
