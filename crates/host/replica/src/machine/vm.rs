//! [`MachineFactory`] for VMs: the files and devices that both architectures have.

use super::hardware::Hardware;
use super::interface::{AnyBuilder, AnyMachine, MachineFactory};
use super::{kvm, riscv};
use anyhow::{Context, Result};
use pollux_api::Spec;
use pollux_api::spec::{MachineKind, VmSpec};
use pollux_machine::MemorySource;

impl MachineFactory for VmSpec {
    fn create_disks(&self) -> Result<()> {
        // A VM's images must exist, because creating an empty one would hide a wrong path.
        self.disks.iter().try_for_each(|disk| {
            disk.path.metadata().map(drop).with_context(|| format!("cannot open disk image {}", disk.path.display()))
        })
    }

    fn prepare_process(&self, spec: &Spec) -> Result<()> {
        if is_kvm(spec) {
            kvm::check_kvm()?;
        }
        Ok(())
    }

    fn boot(&self, spec: &Spec, disk_bytes: &[u64], _: Option<&pollux_types::CpuFeatures>) -> Result<AnyMachine> {
        let boot = if is_kvm(spec) { kvm::boot } else { riscv::boot };
        boot(self, spec, Hardware::new(self, spec, disk_bytes))
    }

    fn builder(&self, spec: &Spec, memory: Box<dyn MemorySource>) -> Result<AnyBuilder> {
        if is_kvm(spec) { kvm::builder(memory) } else { Ok(riscv::builder(self.engine, memory)) }
    }

    fn has_exec_agent(&self) -> bool {
        false
    }
}

fn is_kvm(spec: &Spec) -> bool {
    spec.machine.kind() == MachineKind::Kvm
}
