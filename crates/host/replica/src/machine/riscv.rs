//! Creates and hosts the RISC-V virtual machine.

use super::hardware::{self, Hardware};
use super::interface::{AnyBuilder, AnyMachine, GuestProcess, HostedMachine, boot_time_ns, read_boot_file, rng_seed};
use super::load::load_snapshot;
use crate::errors::ErrorExt;
use crate::machine::engine;
use crate::orbit::Runner;
use anyhow::{Result, bail};
use pollux_api::spec::{Engine, Machine as MachineSpec, OnExit, VmSpec};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_image::Architecture;
use pollux_machine::{CowSnapshot, MachineLayout, MemorySource, Restore};
use pollux_observer::{Kernel, SnapshotView};
use pollux_riscv::{Boot, Config, DeviceConfig, OnPanic, OnReset, RiscvMachine};
use pollux_types::{ConsoleId, GuestAddr, SlotId};
use std::path::{Path, PathBuf};

pub(super) fn boot(vm: &VmSpec, spec: &Spec, hardware: Hardware) -> Result<AnyMachine> {
    let mut riscv_machine = match &vm.snapshot {
        Some(path) => restore(path, spec, &hardware)?,
        None => cold_boot(vm, &config(vm, spec, hardware)?)?,
    };
    riscv_machine.set_engine(engine::create(vm.engine)?);
    Ok(Box::new(riscv_machine))
}

pub(super) fn builder(engine_choice: Option<Engine>, memory: Box<dyn MemorySource>) -> AnyBuilder {
    AnyBuilder::new(RiscvMachine::builder(memory), move |mut riscv_machine| {
        riscv_machine.set_engine(engine::create(engine_choice)?);
        Ok(Box::new(riscv_machine))
    })
}

fn config(riscv: &VmSpec, spec: &Spec, hardware: Hardware) -> Result<Config> {
    Ok(Config {
        ram_bytes: hardware.ram_bytes,
        harts: hardware.cpus,
        devices: hardware.devices,
        rtc_base_ns: boot_time_ns(spec),
        rng_seed: rng_seed(spec)?,
        on_reset: if riscv.on_reset == OnExit::Restart { OnReset::Restart } else { OnReset::Stop },
        on_panic: if riscv.on_panic == Some(OnExit::Restart) { OnPanic::Restart } else { OnPanic::Stop },
    })
}

fn cold_boot(riscv: &VmSpec, config: &Config) -> Result<RiscvMachine> {
    let read =
        |path: &Option<PathBuf>, description| path.as_deref().map(|path| read_boot_file(path, description)).transpose();
    let kernel = read(&riscv.kernel, "kernel")?;
    let bios = read(&riscv.bios, "firmware")?;
    if kernel.as_deref().and_then(Architecture::of_kernel) == Some(Architecture::Amd64) {
        let message = "cannot start a RISC-V machine: the kernel is for x86-64";
        return Err(Error::new(ErrorCode::Failed, message).hint("add --kvm, or write [machine.kvm]").into());
    }
    let initrd = read(&riscv.initrd, "initial RAM disk")?;
    let initrd = initrd.as_deref();
    let command_line = riscv.append.as_deref().unwrap_or("");
    let boot = match (&bios, &kernel) {
        (Some(image), kernel) => Boot::Firmware { image, kernel: kernel.as_deref(), initrd, command_line },
        (None, Some(image)) => Boot::Kernel { image, initrd, command_line },
        (None, None) => bail!("cannot start the machine: it has neither a kernel nor firmware"),
    };
    RiscvMachine::new(config, boot)
        .map_err(|error| Error::from_chain(&error).context("cannot start the machine").into())
}

/// Restores the machine from a snapshot, with fresh entropy. Fails if the specification describes a different machine.
fn restore(path: &Path, spec: &Spec, expected: &Hardware) -> Result<RiscvMachine> {
    let mut riscv_machine = load_snapshot(path)?;
    let found = riscv_machine.config();
    expected.check_snapshot(
        &Hardware { ram_bytes: found.ram_bytes, cpus: found.harts, devices: found.devices.clone() },
        path,
        spec,
    )?;
    riscv_machine.reseed(rng_seed(spec)?);
    clear_boot_id(&mut riscv_machine);
    Ok(riscv_machine)
}

/// Makes a Linux guest draw a new `/proc/sys/kernel/random/boot_id` at the next read. Linux has no interface for this,
/// so the variable is cleared in its memory. Any other guest, or a kernel without symbols, is left as it is.
fn clear_boot_id(riscv_machine: &mut RiscvMachine) {
    const UUID_BYTES: usize = 16;
    riscv_machine.begin_snapshot();
    let view = SnapshotView::new(&*riscv_machine);
    let addr =
        Kernel::open(&view).ok().and_then(|kernel| kernel.physical_address(kernel.find_symbol("sysctl_bootid")?));
    riscv_machine.discard_snapshot();
    if addr.is_none_or(|addr| riscv_machine.ram_mut().write(GuestAddr(addr), &[0; UUID_BYTES]).is_err()) {
        tracing::info!("the guest keeps the snapshot's boot ID: it is not Linux, or lacks kernel symbols");
    }
}

impl HostedMachine for RiscvMachine {
    fn layout(&self) -> MachineLayout {
        Restore::layout(self)
    }

    fn nics(&self) -> Vec<(SlotId, [u8; 6])> {
        hardware::nics(&self.config().devices)
    }

    fn orbit_runner(
        &self,
        spec: &Spec,
        _: Option<&crate::layer::LayerFile>,
    ) -> Option<(ConsoleId, Runner<AnyMachine>)> {
        let slot = self.config().devices.iter().position(|device| *device == DeviceConfig::OrbitPort)?;
        let (port, MachineSpec::Riscv(riscv)) = (ConsoleId::Virtio(slot as SlotId), &spec.machine) else {
            return None;
        };
        Some((port, super::orbit::riscv_runner(port, riscv.clone())))
    }

    fn is_reboot_pending(&self) -> bool {
        Self::is_reboot_pending(self)
    }

    fn guest_process(&mut self) -> Option<&mut dyn GuestProcess> {
        None
    }

    fn log_exit(&mut self) -> Option<Vec<u8>> {
        tracing::debug!(reboots = pollux_machine::Machine::reboot_count(self), "the VM has stopped");
        None
    }
}
