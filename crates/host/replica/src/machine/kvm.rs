//! Creates and hosts the x86-64 virtual machine on KVM.

use super::hardware::{self, Hardware};
use super::interface::{AnyBuilder, AnyMachine, GuestProcess, HostedMachine, boot_time_ns, read_boot_file};
use super::snapshot_file::load_machine;
use crate::exit;
use crate::host_io::SystemIo;
use crate::orbit::Runner;
use anyhow::{Context, Result};
use pollux_api::spec::{OnExit, VmSpec};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_kvm::{Boot, Config, KvmMachine, Reboot};
use pollux_machine::{HeapMemory, MachineLayout, MemorySource, Restore};
use pollux_replication::Event;
use pollux_types::{ConsoleId, SlotId};

/// Checks that this process can run VMs on KVM.
///
/// Fails with `Unsupported` if `/dev/kvm` cannot be opened, does not work or lacks a capability.
pub fn check_kvm() -> Result<(), Error> {
    let hint = "enable virtualisation and join the group kvm; native workloads and RISC-V VMs need no KVM";
    pollux_kvm::check_host().map_err(|error| Error::new(ErrorCode::Unsupported, error.to_string()).hint(hint))
}

/// Returns whether a snapshot that starts with `prefix` holds a VM on KVM.
pub(crate) fn is_snapshot(prefix: &[u8]) -> bool {
    let section = prefix.get(pollux_codec::snapshot::HEADER_BYTES..);
    section.is_some_and(|section| section.starts_with(&pollux_kvm::FIRST_SECTION.to_le_bytes()))
}

pub(super) fn boot(vm: &VmSpec, spec: &Spec, hardware: Hardware) -> Result<AnyMachine> {
    if let Some(path) = &vm.snapshot {
        let machine: KvmMachine = load_machine(path)?;
        let Config { ram_bytes, vcpus: cpus, devices, .. } = machine.config().clone();
        hardware.check_snapshot(&Hardware { ram_bytes, cpus, devices }, path, spec)?;
        return Ok(Box::new(machine));
    }
    let kernel = read_boot_file(vm.kernel.as_deref().context("cannot start the machine: it has no kernel")?, "kernel")?;
    let initrd = vm.initrd.as_deref().map(|path| read_boot_file(path, "initial RAM disk")).transpose()?;
    let boot = Boot { kernel: &kernel, initrd: initrd.as_deref(), command_line: vm.append.as_deref().unwrap_or("") };
    let Hardware { ram_bytes, cpus: vcpus, devices } = hardware;
    let after_reset = vm.on_reset == OnExit::Restart;
    // With `reboot=warm`, for example, a warm reset is an ordinary one.
    let reports_panics = boot.command_line.contains("reboot=panic_warm");
    let after_panic = if reports_panics { vm.on_panic == Some(OnExit::Restart) } else { after_reset };
    let reboot = Reboot { after_reset, after_panic };
    let config = Config { ram_bytes, vcpus, devices, rtc_base_ns: boot_time_ns(spec), reboot };
    Ok(Box::new(KvmMachine::new(&config, boot, Box::new(HeapMemory)).context("cannot start the machine")?))
}

pub(crate) fn builder(memory: Box<dyn MemorySource>) -> Result<AnyBuilder> {
    Ok(AnyBuilder::new(KvmMachine::builder(memory), |machine| Ok(Box::new(machine))))
}

impl HostedMachine for KvmMachine {
    fn layout(&self) -> MachineLayout {
        Restore::layout(self)
    }

    fn nics(&self) -> Vec<(SlotId, [u8; 6])> {
        hardware::nics(&self.config().devices)
    }

    fn orbit_runner(&self, _: &Spec, _: Option<&crate::layer::LayerFile>) -> Option<(ConsoleId, Runner<AnyMachine>)> {
        None
    }

    fn attach(&mut self, io: &SystemIo) -> Result<()> {
        let events = io.sender();
        self.set_waker(move || _ = events.send(Event::Wakeup));
        self.set_failure_handler(|error| exit::abort(exit::HALTED, Error::new(ErrorCode::Failed, error.to_string())));
        let hint = "use a host with the same kind of CPU as the one on which the VM has booted";
        Ok(self.check_host().map_err(|error| Error::new(ErrorCode::Unsupported, error.to_string()).hint(hint))?)
    }

    fn is_reboot_pending(&self) -> bool {
        Self::is_reboot_pending(self)
    }

    fn guest_process(&mut self) -> Option<&mut dyn GuestProcess> {
        None
    }

    fn log_exit(&mut self) -> Option<Vec<u8>> {
        None
    }
}
