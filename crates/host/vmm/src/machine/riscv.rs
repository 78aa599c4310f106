//! [`MachineFactory`] and [`HostedMachine`] for the RISC-V virtual machine.

use super::interface::{
    AnyBuilder, AnyMachine, HostedMachine, MachineFactory, boot_time_ns, link_file, read_boot_file, rng_seed,
    snapshot_mismatch,
};
use crate::engine;
use crate::orbit::Runner;
use crate::recording;
use anyhow::{Context, Result, anyhow, bail, ensure};
use pollux_api::Spec;
use pollux_api::spec::{DiskMode, Machine as MachineSpec, OnExit, Riscv};
use pollux_machine::{CowSnapshot, MachineLayout, MemorySource, Restore};
use pollux_observer::{Kernel, SnapshotView};
use pollux_riscv::{Boot, Config, DeviceConfig, OnPanic, OnReset, RiscvMachine};
use pollux_types::{ConsoleId, GuestAddr, SlotId};
use std::path::{Path, PathBuf};

impl MachineFactory for Riscv {
    fn create_disks(&self) -> Result<()> {
        // A VM's images must exist, because creating an empty one would hide a wrong path.
        self.disks.iter().try_for_each(|disk| {
            disk.path.metadata().map(drop).with_context(|| format!("cannot open disk image {}", disk.path.display()))
        })
    }

    fn boot(&self, spec: &Spec, disk_bytes: &[u64]) -> Result<AnyMachine> {
        let config = config(self, spec, disk_bytes)?;
        let mut riscv_machine = match &self.snapshot {
            Some(path) => restore(path, spec, &config)?,
            None => cold_boot(self, &config)?,
        };
        riscv_machine.set_engine(engine::create(self.engine)?);
        Ok(Box::new(riscv_machine))
    }

    fn builder(&self, _: &Spec, memory: Box<dyn MemorySource>) -> AnyBuilder {
        let engine_choice = self.engine;
        AnyBuilder::new(RiscvMachine::builder(memory), move |mut riscv_machine| {
            riscv_machine.set_engine(engine::create(engine_choice)?);
            Ok(Box::new(riscv_machine))
        })
    }

    fn export_files(&self, directory: &Path) -> Result<MachineSpec> {
        let mut copy = self.clone();
        let Self { kernel, initrd, bios, snapshot, disks, .. } = &mut copy;
        for (name, path) in [("kernel", kernel), ("initrd", initrd), ("bios", bios), ("snapshot", snapshot)] {
            *path = path.as_deref().map(|from| link_file(from, directory, name)).transpose()?;
        }
        for (slot, disk) in disks.iter_mut().enumerate() {
            let path = &disk.path;
            disk.path = match disk.mode {
                DiskMode::Replicated => link_file(path, directory, &format!("disk{slot}.img"))?,
                DiskMode::Shared => path.canonicalize().with_context(|| format!("cannot find {}", path.display()))?,
            };
        }
        Ok(MachineSpec::Riscv(copy))
    }

    fn has_exec_agent(&self) -> bool {
        false
    }
}

fn config(riscv: &Riscv, spec: &Spec, disk_bytes: &[u64]) -> Result<Config> {
    let disks = riscv.disks.iter().zip(disk_bytes).enumerate().map(|(slot, (disk, bytes))| {
        let serial = disk.serial.clone().unwrap_or_else(|| format!("pollux{slot}"));
        DeviceConfig::Block { bytes: *bytes, read_only: disk.readonly, serial }
    });
    let nets = spec.nets.iter().enumerate().map(|(index, net)| DeviceConfig::Net { mac: net.mac(&spec.name, index) });
    let other_devices = [riscv.rng.then_some(DeviceConfig::Rng), riscv.orbit.then_some(DeviceConfig::OrbitPort)];
    Ok(Config {
        ram_bytes: spec.memory_bytes(),
        harts: riscv.cpus,
        devices: disks.chain(nets).chain(other_devices.into_iter().flatten()).collect(),
        rtc_base_ns: boot_time_ns(spec),
        rng_seed: rng_seed(spec)?,
        on_reset: if riscv.on_reset == OnExit::Restart { OnReset::Restart } else { OnReset::Stop },
        on_panic: if riscv.on_panic == OnExit::Restart { OnPanic::Restart } else { OnPanic::Stop },
    })
}

fn cold_boot(riscv: &Riscv, config: &Config) -> Result<RiscvMachine> {
    let read =
        |path: &Option<PathBuf>, description| path.as_deref().map(|path| read_boot_file(path, description)).transpose();
    let (kernel, bios) = (read(&riscv.kernel, "kernel")?, read(&riscv.bios, "firmware")?);
    let initrd = read(&riscv.initrd, "initial RAM disk")?;
    let (initrd, command_line) = (initrd.as_deref(), riscv.append.as_deref().unwrap_or(""));
    let boot = match (&bios, &kernel) {
        (Some(image), kernel) => Boot::Firmware { image, kernel: kernel.as_deref(), initrd, command_line },
        (None, Some(image)) => Boot::Kernel { image, initrd, command_line },
        (None, None) => bail!("cannot start the machine: it has neither a kernel nor firmware"),
    };
    RiscvMachine::new(config, boot).map_err(|error| anyhow!("cannot start the machine: {error}"))
}

/// Restores the machine from a snapshot, with fresh entropy. Fails if the specification describes a different machine.
fn restore(path: &Path, spec: &Spec, expected: &Config) -> Result<RiscvMachine> {
    let mut riscv_machine = recording::load_snapshot(path)?;
    let found = riscv_machine.config();
    let devices = |config: &Config| {
        let describe = |device: &DeviceConfig| match device {
            DeviceConfig::Block { bytes, read_only, .. } => {
                format!("disk of {bytes} bytes, readonly = {read_only}")
            }
            DeviceConfig::Net { .. } => "net".into(),
            other => format!("{other:?}").to_lowercase(),
        };
        config.devices.iter().map(describe).collect::<Vec<_>>()
    };
    let mismatch = |description, found: &dyn std::fmt::Debug| snapshot_mismatch(path, description, found);
    ensure!(
        spec.memory.is_none() || found.ram_bytes == expected.ram_bytes,
        mismatch("memory in bytes is", &found.ram_bytes)
    );
    ensure!(found.harts == expected.harts, mismatch("number of CPUs is", &found.harts));
    ensure!(devices(found) == devices(expected), mismatch("devices are", &devices(found)));
    riscv_machine.reseed(expected.rng_seed);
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
        let nic = |(slot, device): (SlotId, &DeviceConfig)| match device {
            DeviceConfig::Net { mac } => Some((slot, *mac)),
            _ => None,
        };
        (0..=SlotId::MAX).zip(&self.config().devices).filter_map(nic).collect()
    }

    fn orbit_runner(&self, spec: &Spec) -> Option<(ConsoleId, Runner<AnyMachine>)> {
        let slot = self.config().devices.iter().position(|device| *device == DeviceConfig::OrbitPort)?;
        let (port, MachineSpec::Riscv(riscv)) = (ConsoleId::Virtio(slot as SlotId), &spec.machine) else {
            return None;
        };
        Some((port, super::orbit::riscv_runner(port, riscv.clone())))
    }

    fn is_reboot_pending(&self) -> bool {
        Self::is_reboot_pending(self)
    }

    fn progress_probe(&self) -> Option<pollux_native::ProgressProbe> {
        None
    }

    fn log_exit(&mut self) -> Option<Vec<u8>> {
        tracing::debug!(reboots = pollux_machine::Machine::reboot_count(self), "the VM has stopped");
        None
    }
}
