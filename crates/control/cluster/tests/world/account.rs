//! What the world tells a test, or whoever looks at a failure.

use super::*;

impl World {
    /// What `pollux status` says at a host.
    pub fn why(&self, at: &str, vm: &str) -> Diagnosis {
        let view = self.views[&host(at)].clone();
        view.why(&self.store.vms[&vm_name(vm)])
    }

    pub fn is_done(&self, vm: &str, task: u64) -> bool {
        self.store.vms[&vm_name(vm)].done.as_ref().is_some_and(|done| done.task == task)
    }

    /// For whoever looks at a failure.
    pub fn describe(&self) -> String {
        let mut text = format!("at {:?}\n", TICK * self.tick as u32);
        for vm in self.store.vms.values() {
            text += &format!("{vm:?}\n  arbiter: {:?}\n", self.ledger.newest(&vm.name.0));
        }
        for (name, machine) in &self.machines {
            let (up, cut) = (machine.is_up, machine.is_cut);
            text += &format!("{name}: up {up}, cut {cut}, {:?}, {:?}\n", machine.processes, machine.disks);
        }
        let last = self.steps.len().saturating_sub(12);
        self.steps[last..].iter().for_each(|(host, step)| text += &format!("{host}: {step:?}\n"));
        text
    }
}
