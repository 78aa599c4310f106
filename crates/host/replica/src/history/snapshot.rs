//! Copies a running workload, machine and disks as of one instant, into a directory.
//!
//! The caller poses as a new backup, receives the state and disconnects. The guest pauses only briefly, keeps its
//! current backup, and keeps running even if the copy fails.

use crate::control::termination::Cancellation;
use crate::join::listener::{AuthenticatedPeer, ListenSocket, Listener};
use crate::join::pairing::{self, BackupRequirements, ClaimLookup};
use crate::join::receiver::Receiver;
use crate::join::sender::SNAPSHOT_RECEIVED;
use crate::layer::{self, LayerFile};
use crate::machine::AnyMachine;
use crate::machine::snapshot_file::{CHECKSUMS_FILE, MACHINE_FILE, checksum};
use anyhow::{Context, Result, bail, ensure};
use pollux_api::spec::{DiskMode, Machine, Native, Net, Protection, VmSpec, Volume};
use pollux_api::{ByteSize, Error, ErrorCode, ReplicaRequest, ReplicaStatus, SnapshotIndex, Spec, WorkloadClient};
use pollux_arbiter::Secret;
use pollux_codec::message::Greet;
use pollux_io::outfile::{self, Content};
use pollux_machine::{DiskLayout, HeapMemory, SnapshotChunks};
use pollux_replication::Event;
use pollux_storage::image::DiskImage;
use pollux_storage::label;
use pollux_store::StoreUrl;
use pollux_store::random::random_bytes;
use pollux_trust::Policy;
use pollux_types::{Icount, SlotId};
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The file with the specification that starts a workload from the snapshot.
pub const SPEC_FILE: &str = "spec.toml";
/// The [`SnapshotIndex`], which is written last.
pub(crate) const INDEX_FILE: &str = "index.json";

/// How long the primary may take to connect, and how often that is checked.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the file name of a disk in a snapshot.
#[must_use]
pub fn disk_name(slot: SlotId) -> String {
    format!("disk{slot}.img")
}

/// Options for receiving a snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotOptions {
    /// An address of this host that the primary can connect to.
    pub listen: IpAddr,
    /// Must admit the primary's host.
    pub policy: Policy,
    /// The bandwidth limit in bytes per second. The default is the workload's `join-bandwidth`.
    pub bandwidth: Option<ByteSize>,
}

impl SnapshotOptions {
    /// The options for a primary on this host, with the trust directory in `POLLUX_TRUST` if it needs one.
    #[must_use]
    pub fn loopback() -> Self {
        Self { listen: std::net::Ipv4Addr::LOCALHOST.into(), policy: Policy::from_environment(), bandwidth: None }
    }
}

/// Copies `workload` into `directory`, which must not exist, and returns the instruction count at which the snapshot
/// was taken. A failure removes the directory.
///
/// Fails if the directory cannot be created or written, with `Unsupported` if the workload has a shared disk, if the
/// primary cannot be reached, refuses or does not connect in time, if the transfer fails, or after `cancel`.
pub fn create(
    workload: &WorkloadClient,
    directory: &Path,
    options: &SnapshotOptions,
    cancel: &Cancellation,
) -> Result<Icount> {
    let spec = spec_for_snapshot(workload.spec()?)?;
    in_new_directory(directory, || {
        let mut local = spec.clone();
        local.resolve_paths(directory);
        let (mut machine, layer) = receive(workload, &local, directory, options, cancel)?;
        // A restore to this time must not end before the snapshot.
        let time_ms = pollux_io::clock::wall_ms(
            pollux_io::clock::now().after(Duration::from_nanos(2 * pollux_types::WALL_CLOCK_PERIOD_NS)),
        );
        pollux_fs::replace(&directory.join(SPEC_FILE), 0o600, spec.to_toml()?.as_bytes())?;
        let disks: Vec<PathBuf> = local.machine.disks().into_iter().map(|disk| disk.path).collect();
        let icount = save(&mut machine, &disks, layer.as_ref(), directory, cancel)?;
        let run = machine.boot_time_ns().unwrap_or(0);
        let index = SnapshotIndex { workload: spec.name.clone(), run, icount: icount.0, time_ms };
        pollux_fs::replace(&directory.join(INDEX_FILE), 0o600, &serde_json::to_vec(&index)?)?;
        Ok(icount)
    })
    .with_context(|| format!("cannot snapshot {}", workload.name))
}

/// How a child process reaches a workload's primary.
#[derive(Clone, Copy, Debug)]
pub enum PrimaryRoute<'a> {
    /// Through its socket, with a trust directory if it authenticates even its own host.
    Socket { path: &'a Path, trust_dir: Option<&'a Path> },
    /// Through the daemon with this state directory.
    Daemon { host_dir: &'a Path },
}

/// Runs [`create`] in a child process, because it holds a second machine. Fails with `Failed` and the child's message.
///
/// `check` is called while the child runs. Its error kills the child, and the caller then removes the directory.
pub fn create_in_child(
    route: PrimaryRoute<'_>,
    workload: &str,
    directory: &Path,
    mut check: impl FnMut() -> std::io::Result<()>,
) -> Result<(), Error> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["snapshot", "create"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    for variable in ["POLLUX_TRUST", "POLLUX_HOST", "POLLUX_CONTEXT"] {
        command.env_remove(variable);
    }
    match route {
        PrimaryRoute::Socket { path, trust_dir } => {
            command.arg("--socket").arg(path);
            command.envs(trust_dir.map(|directory| ("POLLUX_TRUST", directory)));
        }
        PrimaryRoute::Daemon { host_dir } => {
            command.arg("--host-dir").arg(host_dir);
        }
    }
    command.arg("--").arg(workload).arg(directory);
    let failed = |cause: String| Error::new(ErrorCode::Failed, cause);
    let mut run = || -> std::io::Result<_> {
        let mut child = command.spawn()?;
        let mut stderr = child.stderr.take().expect("the output is a pipe");
        let reader = std::thread::Builder::new().name("snapshot-log".into()).spawn(move || {
            let mut text = Vec::new();
            // Without the text, the error has the exit status.
            let _ = stderr.read_to_end(&mut text);
            text
        })?;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok((status, reader.join().unwrap_or_default()));
            }
            if let Err(error) = check() {
                child.kill()?;
                child.wait()?;
                return Err(error);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    let (status, stderr) = run().map_err(|error| failed(format!("cannot snapshot {workload}: {error}")))?;
    if status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&stderr);
    let cause = text.lines().rev().find_map(|line| Some(line.strip_prefix("error[")?.split_once("]: ")?.1.to_owned()));
    Err(failed(cause.unwrap_or_else(|| format!("cannot snapshot {workload}: {status}"))))
}

/// Creates `directory` for this user only, and removes it again if `fill` fails.
pub(crate) fn in_new_directory<T>(directory: &Path, fill: impl FnOnce() -> Result<T>) -> Result<T> {
    let created = fs::DirBuilder::new().mode(0o700).create(directory);
    created.with_context(|| format!("cannot create the directory {}", directory.display()))?;
    fill().inspect_err(|_| drop(fs::remove_dir_all(directory)))
}

/// Returns the specification of a workload that continues from the snapshot. Its NICs are unconnected, because the
/// original still uses their addresses.
///
/// `spec` comes from the cluster, so the result names no path but the snapshot's own files.
pub(crate) fn spec_for_snapshot(spec: Spec) -> Result<Spec, Error> {
    let mut machine = spec.machine.clone();
    if machine.disks().iter().any(|disk| disk.mode == DiskMode::Shared) {
        let error = Error::new(ErrorCode::Unsupported, format!("cannot snapshot {}: it has a shared disk", spec.name));
        return Err(error.hint("copy that disk with the tools of its storage"));
    }
    for (slot, path) in machine.disk_paths_mut().into_iter().enumerate() {
        let too_many = |_| Error::new(ErrorCode::InvalidSpec, format!("cannot snapshot {}: too many disks", spec.name));
        let slot = SlotId::try_from(slot).map_err(too_many)?;
        *path = disk_name(slot).into();
    }
    let snapshot = Some(MACHINE_FILE.into());
    match &mut machine {
        Machine::Native(native) => {
            // The copies are volumes of their own.
            let volumes = native.volumes.iter().map(|volume| Volume { name: None, host: None, ..volume.clone() });
            let Native { parallel_threads, no_code_patches, .. } = *native;
            *native =
                Native { snapshot, parallel_threads, no_code_patches, volumes: volumes.collect(), ..Native::default() };
        }
        Machine::Riscv(vm) | Machine::Kvm(vm) => {
            *vm = VmSpec { kernel: None, initrd: None, bios: None, engine: None, snapshot, ..vm.clone() };
        }
    }
    let nets = vec![Net::default(); spec.interface_count()];
    let protection = Protection { enabled: None, backups: 1, prefer: Vec::new(), ..spec.protection };
    let Spec { name, memory, clock, boot_time, stop_signal, stop_timeout, .. } = spec;
    Ok(Spec { name, memory, clock, boot_time, stop_signal, stop_timeout, nets, machine, protection, ..Spec::default() })
}

/// Returns the machine, and its writable layer.
fn receive(
    workload: &WorkloadClient,
    spec: &Spec,
    directory: &Path,
    options: &SnapshotOptions,
    cancel: &Cancellation,
) -> Result<(AnyMachine, Option<DiskImage>)> {
    // The secret is sent over the API, which only the workload's owner can use. It replaces the secret that a backup
    // would read from the store.
    let secret = Secret(random_bytes().context("cannot read random bytes")?);
    let socket = TcpListener::bind((options.listen, 0)).context("cannot listen for the primary")?;
    let address = socket.local_addr()?.to_string();
    let listener =
        Listener::open(ListenSocket::Own(socket), options.policy.clone(), Default::default(), move |link, reader| {
            let accept_any_claim = |greet: &Greet| {
                Ok((
                    ClaimLookup { arbiter: greet.arbiter, holder: Some(greet.holder.clone()), is_superseded: false },
                    Some(secret),
                ))
            };
            Ok(pairing::authenticate(link, reader, BackupRequirements::default(), accept_any_claim)?)
        })?;
    let request = ReplicaRequest::Snapshot { address, secret: secret.0, bandwidth: options.bandwidth };
    let generation = start_copy(workload, &request, cancel)?;
    let _watchdog = cancel_on_new_generation(workload.clone(), generation, cancel)?;
    let started = Instant::now();
    let AuthenticatedPeer { mut session, .. } = loop {
        if let Some(peer) = listener.next_peer(POLL_INTERVAL) {
            break peer;
        }
        cancel.check()?;
        if let Some(cause) = workload.status()?.join_error {
            bail!(cause);
        }
        ensure!(started.elapsed() < CONNECT_TIMEOUT, "the primary has not connected within {CONNECT_TIMEOUT:?}");
    };
    listener.set_busy(true);
    let store = &StoreUrl::Directory(directory.into());
    let stop = &cancel.events;
    let layer = LayerFile::create(spec, Some(directory))?;
    let (mut machine, images) = Receiver { spec, layer: layer.as_ref(), store, allow_stale: &[], stop }
        .receive(&mut session, Box::new(HeapMemory))?;
    // This refusal is the expected end of the handshake.
    let _ = session.ready(&mut machine, Err(SNAPSHOT_RECEIVED.into()), stop);
    let layer = images.into_iter().find(|(slot, _)| Some(*slot) == layer::slot(spec));
    Ok((machine, layer.map(|(_, image)| image)))
}

/// Sends `request`, and returns the generation before it. The primary serves one copy at a time, so this waits for other
/// snapshots and for new backups: the caller cannot know when the cluster starts one.
fn start_copy(workload: &WorkloadClient, request: &ReplicaRequest, cancel: &Cancellation) -> Result<u64> {
    let is_busy = |status: &ReplicaStatus| status.join.is_some();
    let mut has_logged = false;
    loop {
        let status = workload.status()?;
        if !is_busy(&status) {
            match workload.call(request.clone()) {
                Err(error) if error.code == ErrorCode::WrongState && is_busy(&workload.status()?) => {}
                result => return Ok(result.map(|_| status.generation)?),
            }
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!("waiting for another snapshot or a new backup of {}", workload.name);
        }
        cancel.check()?;
        std::thread::sleep(5 * POLL_INTERVAL);
    }
}

/// Cancels the copy if the generation (failover number) changes: the primary then needs a new backup, and this copy can
/// no longer succeed. The check runs until the returned guard is dropped.
fn cancel_on_new_generation(workload: WorkloadClient, generation: u64, cancel: &Cancellation) -> Result<Arc<()>> {
    let guard = Arc::new(());
    let events = cancel.events.clone();
    let is_copying = Arc::downgrade(&guard);
    std::thread::Builder::new().name("watchdog".into()).spawn(move || {
        while is_copying.strong_count() > 0 && workload.status().is_ok_and(|status| status.generation == generation) {
            std::thread::sleep(10 * POLL_INTERVAL);
        }
        if is_copying.strong_count() > 0 {
            let _ = events.send(Event::Stop);
        }
    })?;
    Ok(guard)
}

/// Writes the machine state and the disk checksums into `directory`. `disks` must be complete and closed.
pub(crate) fn save(
    machine: &mut AnyMachine,
    disks: &[PathBuf],
    layer: Option<&DiskImage>,
    directory: &Path,
    cancel: &Cancellation,
) -> Result<Icount> {
    let path = directory.join(MACHINE_FILE);
    let error_context = || format!("cannot write {}", path.display());
    let mut file = outfile::create(&path, Content::Snapshot)?;
    let mut machine_bytes = 0;
    for chunk in SnapshotChunks::new(machine) {
        cancel.check()?;
        file.write_all(&chunk).with_context(error_context)?;
        machine_bytes += chunk.len() as u64;
    }
    if let Some(image) = layer {
        layer::save(image, &mut file, machine_bytes, || cancel.check()).with_context(error_context)?;
    }
    file.sync_all().with_context(error_context)?;
    extend_images(disks, &machine.layout().disks)?;
    let checksums = disks.iter().map(|disk| Ok(checksum(disk)? + "\n")).collect::<Result<String>>()?;
    pollux_fs::replace(&directory.join(CHECKSUMS_FILE), 0o600, checksums.as_bytes()).with_context(error_context)?;
    for disk in disks {
        // Receiving the disk images marked them as owned by a new backup. Remove that ownership label: a snapshot's
        // disks belong to no workload.
        label::remove(disk)?;
        let _ = fs::remove_file(format!("{}.pollux-changes", disk.display()));
    }
    Ok(machine.icount())
}

/// Gives each image the length that the machine expects at a start. A machine has the new length of a volume as soon as
/// a resize is granted, and the guest extends the image later.
fn extend_images(images: &[PathBuf], layouts: &[DiskLayout]) -> Result<()> {
    for (image, layout) in images.iter().zip(layouts) {
        let context = || format!("cannot extend {}", image.display());
        if image.metadata().with_context(context)?.len() < layout.bytes {
            let file = fs::File::options().write(true).open(image).with_context(context)?;
            file.set_len(layout.bytes).with_context(context)?;
            file.sync_all().with_context(context)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::{JoinProgress, Request, Response};
    use std::sync::atomic::{AtomicU32, Ordering};

    #[test]
    fn snapshot_waits_for_the_copy_to_a_new_backup() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let socket = directory.path().join("db.sock");
        let request_count = AtomicU32::new(0);
        let server = pollux_api::server::serve(&socket, move |request, _| {
            let is_joining = request_count.fetch_add(1, Ordering::Relaxed) < 3;
            let status = ReplicaStatus { join: is_joining.then(JoinProgress::default), ..ReplicaStatus::default() };
            match request {
                Request::Replica { request: ReplicaRequest::Status(returns), .. } => returns.respond(&status).map(Some),
                _ if is_joining => Err(Error::new(ErrorCode::WrongState, "it is being copied")),
                _ => Ok(Some(Response::done())),
            }
        });
        let _server = server.expect("serve the socket");
        let request = ReplicaRequest::Snapshot { address: String::new(), secret: Default::default(), bandwidth: None };
        start_copy(&WorkloadClient::for_socket(&socket), &request, &Cancellation::never()).expect("start the copy");
    }

    #[test]
    fn no_disk_keeps_the_path_from_the_cluster() {
        let volumes = vec![Volume { source: "/etc/shadow".into(), ..Volume::default() }; usize::from(SlotId::MAX) + 2];
        let spec = Spec { machine: Machine::Native(Native { volumes, ..Native::default() }), ..Spec::default() };
        assert_eq!(spec_for_snapshot(spec).map(drop).map_err(|error| error.code), Err(ErrorCode::InvalidSpec));
    }

    #[test]
    fn image_gets_the_length_of_a_granted_resize_and_is_never_truncated() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let images = [directory.path().join(disk_name(0))];
        fs::write(&images[0], [7; 4096]).expect("write the image");
        for bytes in [8192, 4096] {
            extend_images(&images, &[DiskLayout { slot: 0, bytes, read_only: false }]).expect("extend the image");
            assert!(fs::read(&images[0]).expect("read the image") == [[7; 4096], [0; 4096]].concat());
        }
    }
}
