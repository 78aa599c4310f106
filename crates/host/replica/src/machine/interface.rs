//! The traits that each type of machine implements, and helpers for their implementations.

use crate::host_io::SystemIo;
use crate::orbit::Runner;
use anyhow::{Context, Result};
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ErrorCode, Spec};
use pollux_io::files::read_and_keep_open;
use pollux_machine::{CowSnapshot, LogReaders, MachineLayout, MemorySource, RestoreBuilder};
use pollux_types::{ConsoleId, SlotId};
use rustix::fs::{FlockOperation, flock};
use std::any::Any;
use std::fs::File;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

pub(super) const MAX_BOOT_FILE_BYTES: u64 = 4 << 30;

/// A machine of any type.
pub type AnyMachine = Box<dyn HostedMachine>;

/// A running machine: the operations for replication ([`CowSnapshot`] and its supertraits), and those that its host
/// process needs.
pub trait HostedMachine: CowSnapshot + Any {
    /// Describes the machine's CPUs, memory and disks.
    fn layout(&self) -> MachineLayout;
    /// Returns the slot and MAC address of each NIC.
    fn nics(&self) -> Vec<(SlotId, [u8; 6])>;
    /// Returns the orbit port, through which the guest calls functions that run in a forked VM, and the closure that
    /// runs such a call. `None` if the machine has no such port.
    fn orbit_runner(
        &self,
        spec: &Spec,
        layer: Option<&crate::layer::LayerFile>,
    ) -> Option<(ConsoleId, Runner<AnyMachine>)>;
    /// Connects the machine to the replication loop. Fails if this host could not run it.
    fn attach(&mut self, _io: &SystemIo) -> Result<()> {
        Ok(())
    }

    /// Returns the process in which the guest runs. `None` if the guest runs in the replica's own process.
    fn guest_process(&mut self) -> Option<&mut dyn GuestProcess>;
    /// Returns whether the guest has requested a reboot, and still has the memory of its last boot.
    fn is_reboot_pending(&self) -> bool;
    /// Logs diagnostics after the machine has exited. Returns its saved `OutputLog`, if the machine keeps that itself.
    fn log_exit(&mut self) -> Option<Vec<u8>>;
}

/// A guest that runs in a process of its own, on a library OS.
pub trait GuestProcess {
    /// Returns the digest, in hexadecimal, of the *runner*: the program that contains the library OS.
    fn runner_digest(&self) -> String;
    /// Returns the CPU features that the guest may use.
    fn cpu(&self) -> Option<pollux_types::CpuFeatures>;
    /// See [`pollux_native::NativeMachine::request_upgrade`].
    fn request_upgrade(&mut self, runner: Option<pollux_native::runner::Runner>);
    /// Advances that request, and returns its result once.
    ///
    /// An error says why the guest has kept its runner.
    fn poll_upgrade(&mut self) -> Option<pollux_native::UpgradeResult>;
    /// Returns the CPU time, the memory and the threads of the guest.
    fn usage(&self) -> pollux_api::ResourceUsage;
    /// Returns the untrusted number of times that the guest has reached each limit, by its name.
    fn limits_reached(&self) -> std::collections::BTreeMap<String, u64>;
    /// Returns whether the guest has several CPUs.
    fn has_parallel_threads(&self) -> bool;
    /// Returns whether the thread that computes delays others, or `None` if no thread is in a long computation.
    fn is_computation_contended(&self) -> Option<bool>;
    /// Returns a probe with which another thread can detect a stall.
    fn probe(&self) -> Box<dyn StallProbe>;
    /// Exchanges what the process needs beyond the log with the host and the other replicas, between two iterations of
    /// the replication loop. `readers` is `None` on a backup. Returns whether it has more such work.
    fn poll_host(&mut self, io: &mut SystemIo, readers: Option<LogReaders>) -> bool;
    /// Returns the containers, if they have names.
    fn containers(&self) -> Vec<pollux_api::ContainerStatus>;
    /// Returns the untrusted size to which a volume needs to grow.
    fn growth_request(&self) -> Option<pollux_native::VolumeResize>;
    /// Starts or continues an observer's encoded query, and returns the untrusted response once it is complete. The
    /// caller must pass the same query until then.
    fn poll_query(&mut self, query: &[u8]) -> Option<Vec<u8>>;
    /// Says that the receiver of the next snapshot has the boot files, which the snapshot may then omit.
    fn omit_boot_files_from_next_snapshot(&mut self);
    /// Returns a reader for the snapshot that has just begun, or `None` if the machine has none.
    fn snapshot_reader(&self) -> Option<Box<dyn SnapshotReader>>;
}

/// Reads the snapshot of a [`GuestProcess`] on any thread, with the methods of [`CowSnapshot`].
///
/// The bytes are valid only if the machine keeps the snapshot until the last one has been read.
pub trait SnapshotReader: Send {
    /// Processes up to `max_pages` more pages, and returns the total size in bytes once it is known.
    ///
    /// Fails if the guest's memory or its root image cannot be read.
    fn compute_size(&mut self, max_pages: usize) -> std::io::Result<Option<u64>>;
    /// Appends up to `max_pages` pages to `out`. Returns `false` at the end.
    ///
    /// Fails if the guest's memory or its root image cannot be read.
    fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> std::io::Result<bool>;
}

/// Samples the progress of a [`GuestProcess`].
pub trait StallProbe: Send {
    /// Returns whether the process has been stalled since the previous call. Calls must be at least 100 ms apart.
    fn poll_stalled(&mut self) -> bool;
    /// Kills the process. A stalled one would not notice that the replica has exited.
    fn kill(&self);
}

/// Creates machines; implemented by each machine type's config.
pub trait MachineFactory {
    /// Checks that this host supports the type of machine, and reads what the replica cannot once it is confined.
    ///
    /// Fails with `Unsupported` if a VM needs KVM and this process cannot use it.
    fn prepare_process(&self, spec: &Spec) -> Result<()>;

    /// Creates the missing disk images of the specification, where the type of machine allows that.
    ///
    /// Fails if a VM's image is missing, or if a volume cannot be created or is not intact.
    fn create_disks(&self) -> Result<()>;
    /// Builds the machine in its initial state. `disk_bytes` has the size of each disk, by slot. `common_cpu` is
    /// [`crate::HostSettings::common_cpu`].
    ///
    /// Fails if a boot file or the snapshot cannot be read or does not fit `spec`, or if this host cannot create the
    /// machine.
    fn boot(
        &self,
        spec: &Spec,
        disk_bytes: &[u64],
        common_cpu: Option<&pollux_types::CpuFeatures>,
    ) -> Result<AnyMachine>;
    /// Returns a builder that restores the machine from the snapshot that a primary sends.
    ///
    /// Fails with `Unsupported` for a VM on KVM if this host is not x86-64.
    fn builder(&self, spec: &Spec, memory: Box<dyn MemorySource>) -> Result<AnyBuilder>;
    /// Returns whether the machine has an exec agent, the service in the library OS that implements `pollux exec`.
    fn has_exec_agent(&self) -> bool;
}

/// Restores a machine of any type from the chunks of its snapshot.
pub struct AnyBuilder(Box<dyn DynBuild>);

/// The reason why a snapshot was rejected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSnapshot(String);

trait DynBuild {
    fn push(&mut self, bytes: &[u8]) -> Result<()>;
    fn finish(self: Box<Self>) -> Result<AnyMachine>;
}

impl<B: RestoreBuilder, F: FnOnce(B::Machine) -> Result<AnyMachine>> DynBuild for (B, F) {
    fn push(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.push(bytes)?)
    }

    fn finish(self: Box<Self>) -> Result<AnyMachine> {
        (self.1)(self.0.finish()?)
    }
}

impl AnyBuilder {
    /// Wraps the builder of one machine type. `configure` applies the settings of this host to the restored machine.
    pub fn new<B: RestoreBuilder + 'static>(
        builder: B,
        configure: impl FnOnce(B::Machine) -> Result<AnyMachine> + 'static,
    ) -> Self {
        Self(Box::new((builder, configure)))
    }
}

impl RestoreBuilder for AnyBuilder {
    type Machine = AnyMachine;
    type Error = InvalidSnapshot;

    fn push(&mut self, bytes: &[u8]) -> Result<(), InvalidSnapshot> {
        self.0.push(bytes).map_err(|error| InvalidSnapshot(crate::errors::error_line(error.as_ref())))
    }

    fn finish(self) -> Result<AnyMachine, InvalidSnapshot> {
        self.0.finish().map_err(|error| InvalidSnapshot(crate::errors::error_line(error.as_ref())))
    }
}

/// Fails unless machines of this kind can be deterministic. `action` is the `VERB OBJECT` of the error.
pub(super) fn require_replay(kind: MachineKind, action: &str) -> Result<(), Error> {
    if kind.can_replay() {
        return Ok(());
    }
    let error =
        Error::new(ErrorCode::Unsupported, format!("cannot {action}: a VM on KVM cannot be replayed or emulated"));
    Err(error.hint("use `pollux observe`, run a snapshot by its spec.toml, or use a native workload or a RISC-V VM"))
}

/// Fails unless the machine is deterministic. `action` is the `VERB OBJECT` of the error.
pub fn require_determinism(machine: &pollux_api::spec::Machine, action: &str) -> Result<(), Error> {
    require_replay(machine.kind(), action)?;
    if machine.can_replay() {
        return Ok(());
    }
    if matches!(machine, pollux_api::spec::Machine::Native(native) if native.no_code_patches) {
        let message = format!("cannot {action}: code without patches cannot be replayed");
        return Err(Error::new(ErrorCode::Unsupported, message).hint("use `pollux observe`"));
    }
    let message = format!("cannot {action}: threads that run on several CPUs cannot be replayed");
    Err(Error::new(ErrorCode::Unsupported, message).hint("use `pollux observe`, or run the workload with one CPU"))
}

/// Locks a boot file until the process exits, so that `pollux image rm` keeps it for the next start.
pub(super) fn keep_locked(file: File) {
    static LOCKED: Mutex<Vec<File>> = Mutex::new(Vec::new());
    // Ignore errors: the file system may not support locks.
    let _ = flock(&file, FlockOperation::NonBlockingLockShared);
    LOCKED.lock().unwrap_or_else(PoisonError::into_inner).push(file);
}

/// Reads and locks a boot file.
pub(super) fn read_boot_file(path: &Path, description: &str) -> Result<Vec<u8>> {
    let (bytes, file) = read_and_keep_open(path, description, MAX_BOOT_FILE_BYTES)?;
    keep_locked(file);
    Ok(bytes)
}

/// Returns the message for a snapshot whose `description` has the value `found`, and not that of the specification.
pub(super) fn snapshot_mismatch(path: &Path, description: &str, found: &dyn std::fmt::Debug) -> Error {
    let message = format!("cannot start from {}: its {description} {found:?}", path.display());
    let hint = "use the spec.toml next to the snapshot, without flags that change this";
    Error::new(ErrorCode::Failed, message).hint(hint)
}

/// Returns the guest's wall-clock time at boot, in nanoseconds since the Unix epoch.
pub(super) fn boot_time_ns(spec: &Spec) -> u64 {
    let now = || SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    spec.boot_time.unwrap_or_else(now).saturating_mul(1_000_000_000)
}

/// Returns the seed from the specification, or a random one.
pub(super) fn rng_seed(spec: &Spec) -> Result<[u8; 32]> {
    match spec.rng_seed {
        Some(seed) => Ok(seed.0),
        None => pollux_store::random::random_bytes().context("cannot read random bytes for the guest's seed"),
    }
}
