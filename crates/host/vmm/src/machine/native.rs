//! [`MachineFactory`] and [`HostedMachine`] for a native workload: an x86-64 program sandboxed on the library OS.

use super::interface::{
    AnyBuilder, AnyMachine, GuestProcess, HostedMachine, MAX_BOOT_FILE_BYTES, MachineFactory, SnapshotReader,
    StallProbe, keep_locked, rng_seed, snapshot_mismatch,
};
use super::libos_config::{BootFiles, libos_config};
use super::snapshot_file::load_machine;
use crate::exit;
use crate::host_io::SystemIo;
use crate::host_settings::HostSettings;
use crate::orbit::Runner;
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Container, CpuModel, Native, Secret};
use pollux_api::{ContainerState, ContainerStatus, Error, ErrorCode, ResourceUsage, Spec};
use pollux_codec::message::WireMessage;
use pollux_image::rootfs;
use pollux_libos::ORBIT_CONSOLE;
use pollux_libos::container::Phase;
use pollux_machine::{LogReaders, Machine, MachineLayout, MemorySource, Restore};
use pollux_native::runner::RunnerStore;
use pollux_native::{EventFds, Image, NativeMachine, ProgressProbe, VolumeResize};
use pollux_storage::volume;
use pollux_types::{ConsoleId, Input, SlotId};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const MAX_SECRET_BYTES: u64 = 1 << 20;
/// A computation of at least this length without a syscall is reported at exit.
const LONG_COMPUTATION: Duration = Duration::from_millis(200);

impl MachineFactory for Native {
    fn prepare_process(&self, _: &Spec, _: &HostSettings) -> Result<()> {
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

    fn boot(&self, spec: &Spec, disk_bytes: &[u64]) -> Result<AnyMachine> {
        let model = match self.cpu {
            CpuModel::Host => pollux_native::CpuModel::Host,
            CpuModel::V2 => pollux_native::CpuModel::V2,
            CpuModel::V3 => pollux_native::CpuModel::V3,
        };
        let mut machine = match &self.snapshot {
            Some(path) => restore(path, spec, disk_bytes)?,
            None => {
                let (config, root) = libos_config(self, spec, disk_bytes)?;
                NativeMachine::new(config, root, model)?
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

/// Replaces each directory and host program of `native` by a regular file in `directory`, and drops the source of each
/// volume whose image does not exist. A relative path names a file that the cluster already has.
pub(super) fn pack_files(native: &mut Native, directory: &Path) -> Result<()> {
    let is_local_directory = |path: &Path| path.is_absolute() && path.is_dir();
    let mut containers = native.all_containers();
    for (index, container) in containers.iter_mut().enumerate() {
        let needs_root = match &container.rootfs {
            Some(path) => is_local_directory(path),
            None => !container.entrypoint.is_empty() || !container.command.is_empty(),
        };
        if needs_root {
            let root = open_rootfs(container)?;
            container.rootfs =
                Some(write_private_file(directory.join(format!("rootfs{index}.tar")), (*root).as_ref())?);
        }
        if let Some(overlay) = &mut container.overlay
            && is_local_directory(overlay)
        {
            let archive = rootfs::pack_directory(overlay)?;
            *overlay = write_private_file(directory.join(format!("overlay{index}.tar")), &archive)?;
        }
        for secret in container.secrets.iter().filter(|secret| secret.source.is_absolute()) {
            // Report a secret that is too large before it is sent.
            read_secret(secret)?;
        }
    }
    native.set_containers(containers);
    for volume in native.volumes.iter_mut().filter(|volume| volume.source.is_absolute()) {
        let image = &volume.source;
        if image.exists() {
            volume::Volume::open(image)?;
        } else {
            let has_parent = image.parent().is_some_and(Path::is_dir);
            ensure!(has_parent, "cannot find the volume {image:?}\nhint: for a new volume, name an existing directory");
            volume.source = PathBuf::new();
        }
    }
    Ok(())
}

/// Opens and locks a boot file. One in the daemon's directory or in the user's image cache never changes, and is mapped.
/// Any other is copied, because its owner may overwrite it while the workload runs.
pub(super) fn open_boot_image(path: &Path, description: &str) -> Result<Arc<Image>> {
    let (file, len) = pollux_io::files::open(path, description, MAX_BOOT_FILE_BYTES)?;
    let stores = [RunnerStore::get().host_dir(), &pollux_image::default_cache()].map(Path::canonicalize);
    let is_stored = path.canonicalize().is_ok_and(|path| stores.iter().flatten().any(|store| path.starts_with(store)));
    let image = if is_stored { file.try_clone().and_then(Image::map) } else { Image::copy((&file).take(len)) };
    keep_locked(file);
    image.with_context(|| format!("cannot read the {description} {}", path.display()))
}

fn write_private_file(path: PathBuf, bytes: &[u8]) -> Result<PathBuf> {
    pollux_fs::replace(&path, 0o600, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Restores the machine from a snapshot, with fresh entropy. Fails if the specification describes a different machine.
fn restore(path: &Path, spec: &Spec, disk_bytes: &[u64]) -> Result<NativeMachine> {
    let mut machine: NativeMachine = load_machine(path)?;
    let MachineLayout { memory_bytes, disks, .. } = Restore::layout(&machine);
    let volumes = disks.iter().map(|disk| disk.bytes).collect::<Vec<_>>();
    let nics = machine.nics().len();
    let has_memory = spec.memory.is_none() || memory_bytes == spec.memory_bytes();
    ensure!(has_memory, snapshot_mismatch(path, "memory in bytes is", &memory_bytes));
    ensure!(volumes == disk_bytes, snapshot_mismatch(path, "volume sizes in bytes are", &volumes));
    ensure!(nics == spec.interface_count(), snapshot_mismatch(path, "number of interfaces is", &nics));
    machine.apply(&Input::Entropy { slot: 0, request: 0, bytes: rng_seed(spec)?.into() });
    Ok(machine)
}

pub(super) fn read_secret(secret: &Secret) -> Result<Vec<u8>> {
    pollux_io::files::read_file(&secret.source, "secret", MAX_SECRET_BYTES)
}

/// Returns the root file system as a tar archive. Without `rootfs`, sets the program to its absolute path on the host.
pub(super) fn open_rootfs(container: &mut Container) -> Result<Arc<Image>> {
    match &container.rootfs {
        Some(path) if path.is_dir() => Ok(Image::copy(&rootfs::pack_directory(path)?[..])?),
        Some(path) => open_boot_image(path, "root file system"),
        None => {
            let program = container.entrypoint.iter_mut().chain(&mut container.command).next().context(NO_PROGRAM)?;
            let path = find_program(program).with_context(|| {
                format!(
                    "cannot find the program {program}\n\
                     hint: use --rootfs to name the directory or archive that contains it"
                )
            })?;
            *program = path.to_str().context("the program's path is not UTF-8")?.into();
            Ok(Image::copy(&rootfs::pack_program(&path)?[..])?)
        }
    }
}

/// Finds a program as a shell does. Resolves symbolic links in its directory path, because the archive will
/// not contain them.
fn find_program(name: &str) -> Option<PathBuf> {
    let search = std::env::var_os("PATH").filter(|_| !name.contains('/'));
    let directories = search.map_or_else(|| vec![".".into()], |path| std::env::split_paths(&path).collect());
    let path = directories.iter().map(|directory| directory.join(name)).find(|path| path.is_file())?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

pub(super) const NO_PROGRAM: &str =
    "no program to run\nhint: name one after `--`, or as `command` in the specification";

impl HostedMachine for NativeMachine {
    fn layout(&self) -> MachineLayout {
        Restore::layout(self)
    }

    fn nics(&self) -> Vec<(SlotId, [u8; 6])> {
        self.nic().into_iter().collect()
    }

    fn orbit_runner(&self, spec: &Spec) -> Option<(ConsoleId, Runner<AnyMachine>)> {
        (self.console_capacity(ORBIT_CONSOLE) > 0)
            .then(|| (ORBIT_CONSOLE, super::orbit::native_runner(spec.machine.disks())))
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

    fn usage(&self) -> ResourceUsage {
        let cpu_ns = pollux_types::nanos(self.cpu_time());
        ResourceUsage {
            cpu_ns,
            memory_bytes: self.used_bytes(),
            threads: Some(self.thread_count()),
            ..Default::default()
        }
    }

    fn probe(&self) -> Box<dyn StallProbe> {
        Box::new(self.progress_probe())
    }

    fn poll_host(&mut self, io: &mut SystemIo, readers: Option<LogReaders>) -> bool {
        if let Some(readers) = readers {
            self.set_log_readers(readers);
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
                Phase::Running => ContainerState::Running,
                Phase::Exited => ContainerState::Exited,
                Phase::Stopped => ContainerState::Stopped,
            },
            exit_status: report.exit_status,
            starts: report.starts,
            failures: report.failures,
            is_healthy: report.is_healthy,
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
