//! [`MachineFactory`] and [`HostedMachine`] for a native workload: an x86-64 program sandboxed on the library OS.

use super::interface::{
    AnyBuilder, AnyMachine, GuestProcess, HostedMachine, MachineFactory, SnapshotReader, StallProbe, rng_seed,
    snapshot_mismatch,
};
use super::libos_config::{BootFiles, libos_config};
use super::snapshot_file::load_machine;
use crate::exit;
use crate::host_io::SystemIo;
use crate::layer::LayerFile;
use crate::orbit::Runner;
use anyhow::{Result, ensure};
use pollux_api::spec::{CpuModel, Native};
use pollux_api::{ContainerState, ContainerStatus, Error, ErrorCode, ResourceUsage, Spec};
use pollux_codec::message::WireMessage;
use pollux_libos::ORBIT_CONSOLE;
use pollux_libos::container::Phase;
use pollux_machine::{LogReaders, Machine, MachineLayout, MemorySource, Restore};
use pollux_native::{EventFds, NativeMachine, ProgressProbe, VolumeResize};
use pollux_storage::volume;
use pollux_types::{ConsoleId, Input, SlotId};
use std::path::Path;
use std::time::Duration;

/// A computation of at least this length without a syscall is reported at exit.
const LONG_COMPUTATION: Duration = Duration::from_millis(200);

impl MachineFactory for Native {
    fn prepare_process(&self, _: &Spec) -> Result<()> {
        if self.snapshot.is_none() {
            super::native_files::pack_roots(self);
        }
        pollux_native::set_failure_handler(|message| exit::abort(exit::FAILED, Error::new(ErrorCode::Failed, message)));
        Ok(())
    }

    fn create_disks(&self) -> Result<()> {
        for volume in &self.volumes {
            if !volume.source.exists() {
                volume::create(&volume.source, volume.capacity(), None)?;
                tracing::info!(target = volume.mount_point(), "created the volume {}", volume.source.display());
            }
            // Report a damaged volume before the guest starts.
            volume::Volume::open(&volume.source)?;
        }
        Ok(())
    }

    fn boot(
        &self,
        spec: &Spec,
        disk_bytes: &[u64],
        common_cpu: Option<&pollux_types::CpuFeatures>,
    ) -> Result<AnyMachine> {
        let model = match self.cpu {
            CpuModel::Cluster | CpuModel::Host => pollux_native::CpuModel::Host,
            CpuModel::V2 => pollux_native::CpuModel::V2,
            CpuModel::V3 => pollux_native::CpuModel::V3,
        };
        let limit = if self.cpu == CpuModel::Host || self.no_code_patches { None } else { common_cpu.cloned() };
        let mut machine = match &self.snapshot {
            Some(path) => restore(path, spec, self, disk_bytes)?,
            None => {
                let (config, root) = libos_config(self, spec, disk_bytes)?;
                NativeMachine::new(config, root, pollux_native::CpuChoice { model, limit })?
            }
        };
        if self.trace {
            machine.trace(true);
        }
        Ok(Box::new(machine))
    }

    fn builder(&self, _: &Spec, memory: Box<dyn MemorySource>) -> Result<AnyBuilder> {
        let trace = self.trace;
        let native = self.clone();
        let load_root = move || {
            tracing::info!("using this host's copy of the root file system");
            BootFiles::open(&native).map(|files| files.image).map_err(|error| pollux_api::describe(&error))
        };
        Ok(AnyBuilder::new(NativeMachine::builder(memory).with_local_root(Box::new(load_root)), move |mut machine| {
            if trace {
                machine.trace(true);
            }
            Ok(Box::new(machine))
        }))
    }

    fn has_exec_agent(&self) -> bool {
        true
    }
}

/// Restores the machine from a snapshot, with fresh entropy. Fails if the specification describes a different machine.
fn restore(path: &Path, spec: &Spec, native: &Native, disk_bytes: &[u64]) -> Result<NativeMachine> {
    let mut machine: NativeMachine = load_machine(path)?;
    let MachineLayout { memory_bytes, disks, .. } = Restore::layout(&machine);
    let volumes = disks.iter().take(disks.len() - usize::from(machine.has_layer()));
    let volumes = volumes.map(|disk| disk.bytes).collect::<Vec<_>>();
    let nics = machine.nics().len();
    let has_memory = spec.memory.is_none() || memory_bytes == spec.memory_bytes();
    ensure!(has_memory, snapshot_mismatch(path, "memory in bytes is", &memory_bytes));
    let cpus = machine.cpu_count();
    ensure!(cpus == native.cpu_count(), snapshot_mismatch(path, "number of CPUs is", &cpus));
    let no_code_patches = machine.has_no_code_patches();
    ensure!(
        no_code_patches == native.no_code_patches,
        snapshot_mismatch(path, "`no-code-patches` is", &no_code_patches)
    );
    ensure!(volumes == disk_bytes, snapshot_mismatch(path, "volume sizes in bytes are", &volumes));
    ensure!(nics == spec.interface_count(), snapshot_mismatch(path, "number of interfaces is", &nics));
    machine.apply(&Input::Entropy { slot: 0, request: 0, bytes: rng_seed(spec)?.into() });
    Ok(machine)
}

impl HostedMachine for NativeMachine {
    fn layout(&self) -> MachineLayout {
        Restore::layout(self)
    }

    fn nics(&self) -> Vec<(SlotId, [u8; 6])> {
        self.nic().into_iter().collect()
    }

    fn orbit_runner(&self, spec: &Spec, layer: Option<&LayerFile>) -> Option<(ConsoleId, Runner<AnyMachine>)> {
        (self.console_capacity(ORBIT_CONSOLE) > 0)
            .then(|| (ORBIT_CONSOLE, super::orbit::native_runner(spec.machine.disks(), layer.cloned())))
    }

    fn guest_process(&mut self) -> Option<&mut dyn GuestProcess> {
        Some(self)
    }

    fn is_reboot_pending(&self) -> bool {
        false
    }

    fn log_exit(&mut self) -> Option<Vec<u8>> {
        let longest_computation = self.max_compute_time();
        if longest_computation >= LONG_COMPUTATION {
            let ms = longest_computation.as_millis() as u64;
            tracing::warn!(ms, "a thread ran without a syscall and blocked all other threads");
        }
        for feature in self.unsupported_features().iter() {
            tracing::warn!("{feature}");
        }
        Some(self.recent_output())
    }
}

impl GuestProcess for NativeMachine {
    fn runner_digest(&self) -> String {
        self.runner().to_string()
    }

    fn cpu(&self) -> Option<pollux_types::CpuFeatures> {
        self.cpu_features()
    }

    fn request_upgrade(&mut self, runner: Option<pollux_native::runner::Runner>) {
        Self::request_upgrade(self, runner);
    }

    fn poll_upgrade(&mut self) -> Option<pollux_native::UpgradeResult> {
        Self::poll_upgrade(self)
    }

    fn usage(&self) -> ResourceUsage {
        let cpu_ns = pollux_types::nanos(self.cpu_time());
        ResourceUsage {
            cpu_ns,
            memory_bytes: self.used_bytes(),
            threads: Some(self.thread_count()),
            ..Default::default()
        }
    }

    fn limits_reached(&self) -> std::collections::BTreeMap<String, u64> {
        self.limit_counts().map(|(kind, count)| (kind.name().into(), count)).collect()
    }

    fn has_parallel_threads(&self) -> bool {
        self.cpu_count() > 1
    }

    fn is_computation_contended(&self) -> Option<bool> {
        Self::is_computation_contended(self)
    }

    fn probe(&self) -> Box<dyn StallProbe> {
        Box::new(self.progress_probe())
    }

    fn poll_host(&mut self, io: &mut SystemIo, readers: Option<LogReaders>) -> bool {
        match readers {
            Some(readers) => self.set_log_readers(readers),
            None => self.begin_replay(),
        }
        #[cfg(debug_assertions)]
        if std::env::var_os("POLLUX_PIPELINE_FAULT").is_some() {
            self.force_pipeline();
        }
        self.watch_events(|| {
            let fds = io.event_fds();
            EventFds { control: Box::new(fds.control), nic: Box::new(fds.nic) }
        });
        while let Some(reply) = io.take_machine_reply() {
            self.receive_reply(&reply);
        }
        let Some(bytes) = self.take_reply() else { return false };
        io.send_to_all(&WireMessage::MachineReply { bytes });
        true
    }

    fn containers(&self) -> Vec<ContainerStatus> {
        let describe = |(name, report): (&str, pollux_libos::container::ContainerReport)| ContainerStatus {
            name: name.into(),
            state: match report.phase {
                Phase::Waiting => ContainerState::Waiting,
                Phase::Starting => ContainerState::Starting,
                Phase::Running => ContainerState::Running,
                Phase::Exited => ContainerState::Exited,
                Phase::Stopped => ContainerState::Stopped,
            },
            exit_status: report.exit_status,
            starts: report.starts,
            failures: report.failures,
            is_healthy: report.is_healthy,
            start_error: report.start_failure.map(|failure| failure.to_string()),
        };
        Self::containers(self).map(describe).collect()
    }

    fn growth_request(&self) -> Option<VolumeResize> {
        Self::growth_request(self)
    }

    fn poll_query(&mut self, query: &[u8]) -> Option<Vec<u8>> {
        Self::poll_query(self, query)
    }

    fn omit_boot_files_from_next_snapshot(&mut self) {
        self.omit_root_from_next_snapshot();
    }

    fn snapshot_reader(&self) -> Option<Box<dyn SnapshotReader>> {
        Some(Box::new(Self::snapshot_reader(self)?))
    }
}

impl SnapshotReader for pollux_native::SnapshotReader {
    fn compute_size(&mut self, max_pages: usize) -> std::io::Result<Option<u64>> {
        Self::compute_size(self, max_pages)
    }

    fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> std::io::Result<bool> {
        Self::read(self, max_pages, out)
    }
}

impl StallProbe for ProgressProbe {
    fn poll_stalled(&mut self) -> bool {
        Self::poll_stalled(self)
    }

    fn kill(&self) {
        Self::kill(self);
    }
}
