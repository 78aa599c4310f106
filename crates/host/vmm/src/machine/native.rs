//! [`MachineFactory`] and [`HostedMachine`] for a native workload: an x86-64 program sandboxed on the library OS.

use super::interface::{
    AnyBuilder, AnyMachine, GuestProcess, HostedMachine, MAX_BOOT_FILE_BYTES, MachineFactory, SnapshotReader,
    StallProbe, boot_time_ns, keep_locked, read_boot_file, rng_seed, snapshot_mismatch,
};
use super::snapshot_file::load_machine;
use crate::exit;
use crate::host_io::SystemIo;
use crate::host_settings::HostSettings;
use crate::orbit::Runner;
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Console, CpuModel, Native, Secret, Volume};
use pollux_api::{Error, ErrorCode, OutputLog, ResourceUsage, Spec};
use pollux_codec::message::WireMessage;
use pollux_image::{ImageConfig, rootfs};
use pollux_libos::{LibosConfig, NicConfig, ORBIT_CONSOLE};
use pollux_machine::{LogReaders, Machine, MachineLayout, MemorySource, Restore};
use pollux_native::runner::RunnerStore;
use pollux_native::{EventFds, Image, NativeMachine, ProgressProbe};
use pollux_storage::volume;
use pollux_types::{ConsoleId, Input, SlotId};
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The base environment, which the image and the specification extend.
const DEFAULT_ENV: [&str; 3] =
    ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8", "TERM=xterm"];
/// The library that identifies a Java virtual machine, and the variable from which it reads options.
const JVM_LIBRARY: &str = "libjvm.so";
const JVM_OPTIONS: &str = "JAVA_TOOL_OPTIONS";
const MAX_SECRET_BYTES: u64 = 1 << 20;
/// A computation of at least this length without a syscall is reported at exit.
const LONG_COMPUTATION: Duration = Duration::from_millis(200);

impl MachineFactory for Native {
    fn prepare_process(&self, _: &Spec, _: &HostSettings) -> Result<()> {
        pollux_native::set_failure_handler(|message| exit::abort(exit::FAILED, Error::new(ErrorCode::Failed, message)));
        Ok(())
    }

    fn create_disks(&self) -> Result<()> {
        self.volumes.iter().try_for_each(|volume| {
            let image = volume.image_path();
            if !image.exists() {
                create_volume(volume, &image)?;
            } else {
                warn_if_directory(volume);
            }
            // Report a damaged volume before the guest starts.
            Ok(volume::Volume::open(&image).map(drop)?)
        })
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
        let mut native = self.clone();
        let load_root = move || {
            tracing::info!("using this host's copy of the root file system");
            root_image(&mut native).map_err(|error| pollux_api::describe(&error))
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

/// Replaces each directory, host program and missing volume of `native` by a regular file in `directory`. A relative path
/// names a file that the cluster already has.
pub(super) fn pack_files(native: &mut Native, directory: &Path) -> Result<()> {
    let is_local_directory = |path: &Path| path.is_absolute() && path.is_dir();
    let needs_root = match &native.rootfs {
        Some(path) => is_local_directory(path),
        None => !native.entrypoint.is_empty() || !native.command.is_empty(),
    };
    if needs_root {
        let root = open_rootfs(native)?;
        native.rootfs = Some(write_private_file(directory.join("rootfs.tar"), (*root).as_ref())?);
    }
    if let Some(overlay) = &mut native.overlay
        && is_local_directory(overlay)
    {
        *overlay = write_private_file(directory.join("overlay.tar"), &rootfs::pack_directory(overlay)?)?;
    }
    for secret in native.secrets.iter().filter(|secret| secret.source.is_absolute()) {
        // Report a secret that is too large before it is sent.
        read_secret(secret)?;
    }
    for (slot, volume) in native.volumes.iter_mut().enumerate() {
        if volume.source.is_relative() {
            continue;
        }
        let mut image = volume.image_path();
        if image.exists() {
            volume::Volume::open(&image)?;
        } else {
            let has_parent = image.parent().is_some_and(Path::is_dir);
            ensure!(has_parent, "cannot find the volume {image:?}\nhint: for a new volume, name an existing directory");
            image = directory.join(format!("volume{slot}.img"));
            create_volume(volume, &image)?;
        }
        volume.source = image;
    }
    Ok(())
}

/// Opens and locks a boot file. One in the daemon's directory or in the user's image cache never changes, and is mapped.
/// Any other is copied, because its owner may overwrite it while the workload runs.
fn open_boot_image(path: &Path, description: &str) -> Result<Arc<Image>> {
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

fn read_secret(secret: &Secret) -> Result<Vec<u8>> {
    pollux_io::files::read_file(&secret.source, "secret", MAX_SECRET_BYTES)
}

fn warn_if_directory(volume: &Volume) {
    if volume.source.is_dir() {
        tracing::warn!(
            "using the existing volume {:?}; {:?} was copied only when the volume was created",
            volume.image_path(),
            volume.source
        );
    }
}

fn create_volume(volume: &Volume, image: &Path) -> Result<()> {
    volume::create(image, volume.capacity(), volume.source.is_dir().then_some(&*volume.source))?;
    tracing::info!(image = %image.display(), target = volume.target, "created a volume");
    Ok(())
}

/// Returns the root file system as a tar archive. Without `rootfs`, sets the program to its absolute path on the host.
fn open_rootfs(native: &mut Native) -> Result<Arc<Image>> {
    match &native.rootfs {
        Some(path) if path.is_dir() => Ok(Image::copy(&rootfs::pack_directory(path)?[..])?),
        Some(path) => open_boot_image(path, "root file system"),
        None => {
            let program = native.entrypoint.iter_mut().chain(&mut native.command).next().context(NO_PROGRAM)?;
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

/// Returns the root file system with the overlay and the secrets. Every host that has the same boot files gets the same bytes.
fn root_image(native: &mut Native) -> Result<Arc<Image>> {
    let mut root = open_rootfs(native)?;
    if let Some(path) = &native.overlay {
        let overlay = if path.is_dir() { rootfs::pack_directory(path)? } else { read_boot_file(path, "overlay")? };
        let merged = rootfs::apply_overlay((*root).as_ref(), &overlay)
            .with_context(|| format!("cannot use the overlay {}", path.display()))?;
        root = Image::copy(&merged[..])?;
    }
    if !native.secrets.is_empty() {
        let file = |secret: &Secret| Ok((Path::new(Secret::DIRECTORY).join(&secret.name), read_secret(secret)?));
        let files = native.secrets.iter().map(file).collect::<Result<Vec<_>>>()?;
        root = rootfs::tail_with_files((*root).as_ref(), &files)
            .and_then(|(end, tail)| root.with_tail(end, &tail))
            .context("cannot add the secrets to the root file system")?;
    }
    Ok(root)
}

/// Finds a program as a shell does. Resolves symbolic links in its directory path, because the archive will
/// not contain them.
fn find_program(name: &str) -> Option<PathBuf> {
    let search = std::env::var_os("PATH").filter(|_| !name.contains('/'));
    let directories = search.map_or_else(|| vec![".".into()], |path| std::env::split_paths(&path).collect());
    let path = directories.iter().map(|directory| directory.join(name)).find(|path| path.is_file())?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

const NO_PROGRAM: &str = "no program to run\nhint: name one after `--`, or as `command` in the specification";

/// Builds the configuration of the library OS, and its root image. The specification overrides the image configuration.
pub(super) fn libos_config(native: &Native, spec: &Spec, disk_bytes: &[u64]) -> Result<(LibosConfig, Arc<Image>)> {
    let mut native = native.clone();
    let root = root_image(&mut native)?;
    let image = ImageConfig::from_archive((*root).as_ref());
    let args = argv(&native, &image);
    ensure!(!args.is_empty(), NO_PROGRAM);
    let hostname = native.hostname.unwrap_or_else(|| spec.name.clone());
    let mut env = DEFAULT_ENV.map(str::to_owned).to_vec();
    // The entry points of some images rely on it.
    env.extend(native.image.as_ref().map(|_| format!("HOSTNAME={hostname}")));
    for entry in image.env.into_iter().chain(native.env) {
        set_variable(&mut env, entry);
    }
    if pollux_image::has_file((*root).as_ref(), JVM_LIBRARY) {
        configure_jvm(&mut env);
    }
    let volumes = (0..=SlotId::MAX).zip(native.volumes.iter().zip(disk_bytes)).map(|(slot, (volume, bytes))| {
        pollux_libos::VolumeConfig { slot, bytes: *bytes, mount_path: volume.mount_point().into_bytes() }
    });
    let nic = |mac| NicConfig { slot: disk_bytes.len() as SlotId, mac, address: None };
    let is_on_stdio = matches!(spec.console, None | Some(Console::Stdio));
    let config = LibosConfig {
        root: root.clone(),
        args: args.into_iter().map(String::into_bytes).collect(),
        env: env.into_iter().map(String::into_bytes).collect(),
        working_dir: native.workdir.unwrap_or(image.workdir).into_bytes(),
        user: native.user.unwrap_or(image.user).into_bytes(),
        epoch_ns: boot_time_ns(spec),
        seed: rng_seed(spec)?,
        hostname: hostname.into_bytes(),
        max_memory: spec.memory_bytes(),
        net: spec
            .nets
            .iter()
            .enumerate()
            .min_by_key(|(_, net)| net.cluster)
            .map(|(index, net)| nic(net.mac(&spec.name, index))),
        is_terminal: is_on_stdio && std::io::stdin().is_terminal() && std::io::stdout().is_terminal(),
        volumes: volumes.collect(),
        has_orbit_port: native.orbit,
        log_bytes: native.log_size.map_or(OutputLog::DEFAULT_CAPACITY as u32, |size| size.0 as u32),
    };
    Ok((config, root))
}

/// Combines entry point and command as Docker does: a new entry point also drops the image's command.
fn argv(native: &Native, image: &ImageConfig) -> Vec<String> {
    match (&native.entrypoint[..], &native.command[..]) {
        ([], []) => [&image.entrypoint[..], &image.command].concat(),
        ([], command) => [&image.entrypoint[..], command].concat(),
        ([empty], command) if empty.is_empty() => command.into(),
        (entrypoint, command) => [entrypoint, command].concat(),
    }
}

fn set_variable(env: &mut Vec<String>, entry: String) {
    env.retain(|old| old.split('=').next() != entry.split('=').next());
    env.push(entry);
}

/// Adds `-Xbatch`, which makes the JVM compile in the calling thread. Its background compiler would not be
/// scheduled next to a CPU-bound thread.
fn configure_jvm(env: &mut Vec<String>) {
    let old = env.iter().find_map(|entry| entry.strip_prefix(JVM_OPTIONS)?.strip_prefix('='));
    if old.is_some_and(|options| options.contains("batch") || options.contains("BackgroundCompilation")) {
        return;
    }
    let options = old.map_or_else(|| "-Xbatch".to_owned(), |old| format!("-Xbatch {old}"));
    set_variable(env, format!("{JVM_OPTIONS}={options}"));
    tracing::info!("the image has a Java virtual machine; adding -Xbatch to {JVM_OPTIONS}");
}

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

#[cfg(test)]
mod tests {
    use super::*;

    fn split_words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn specification_overrides_image() {
        let image = ImageConfig {
            entrypoint: split_words("entry"),
            command: split_words("server --all"),
            ..Default::default()
        };
        for (entrypoint, command, expected) in
            [("", "", "entry server --all"), ("", "cli", "entry cli"), ("own", "", "own"), ("own", "-x", "own -x")]
        {
            let native =
                Native { entrypoint: split_words(entrypoint), command: split_words(command), ..Native::default() };
            assert_eq!(argv(&native, &image), split_words(expected));
        }
        let mut env = split_words("A=1 B=2");
        for entry in split_words("A=3 C=") {
            set_variable(&mut env, entry);
        }
        assert_eq!(env, split_words("B=2 A=3 C="));
    }
}
