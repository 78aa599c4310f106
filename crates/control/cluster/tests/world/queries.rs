//! Queries of the simulated cluster, for assertions and failure messages.

use super::*;

impl World {
    /// Returns the diagnosis that `pollux status` would show on the host `at`.
    pub fn diagnose(&self, at: &str, vm: &str) -> Diagnosis {
        let view = self.views[&host(at)].clone();
        view.diagnose(&self.store.vms[&vm_name(vm)])
    }

    pub fn is_done(&self, vm: &str, task: u64) -> bool {
        self.store.vms[&vm_name(vm)].done.as_ref().is_some_and(|done| done.task == task)
    }

    /// Describes the whole cluster, for a failure message.
    pub fn describe(&self) -> String {
        let mut text = format!("at {:?}\n", TICK * self.tick as u32);
        for vm in self.store.vms.values() {
            text += &format!("{vm:?}\n  arbiter: {:?}\n", self.ledger.newest(&vm.name.0));
        }
        for (name, machine) in &self.machines {
            let (up, partitioned) = (machine.is_up, machine.is_partitioned);
            text += &format!("{name}: up {up}, cut {partitioned}, {:?}, {:?}\n", machine.processes, machine.disks);
        }
        let last = self.steps.len().saturating_sub(12);
        self.steps[last..].iter().for_each(|(host, step)| text += &format!("{host}: {step:?}\n"));
        text
    }
}
