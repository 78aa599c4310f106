//! `pollux volume`: creates, reads and resizes volumes, and compares the disks of a workload's replicas.
//!
//! An argument names either an image, or a workload and a path in it. An existing file takes precedence.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output::{self, or_dash, sanitize};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use pollux_api::spec::Machine;
use pollux_api::{
    ByteSize, DiskReport, Error, ErrorCode, ReplicaRequest, Response, StorageRequest, VolumeEntry, VolumeRequest,
    VolumeUsage, WorkloadClient,
};
use pollux_storage::volume::{self, Volume, VolumeError};
use pollux_vmm::control::termination::Cancellation;
use pollux_vmm::history::restore::cluster::{download, temporary_directory};
use pollux_vmm::history::snapshot;
use serde::Serialize;
use serde_json::json;
use std::io::{self, BufReader, BufWriter, IsTerminal};
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create the image of a volume, or replace a stopped workload's volume with a new one
    Create {
        #[command(flatten)]
        target: NewVolume,
        /// Copy this directory into it
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
    },
    /// List the volumes of all workloads, or the files in one volume
    Ls {
        /// A workload or an image, and a path in it
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: Option<String>,
    },
    /// Remove an image that no workload uses, or the disks that a host has set aside
    Rm {
        /// The image, or NAME@TIME as `pollux rm` and `pollux cluster recover NAME` print it
        image: PathBuf,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Copy files and directories out of a volume, as of one instant
    Cp {
        /// A workload or an image, and a path in it
        #[arg(value_name = "VOLUME:/PATH")]
        source: String,
        /// The destination; in an existing directory the copy keeps its name
        to: PathBuf,
        /// Read a damaged log up to the damage, and copy damaged files as they are
        #[arg(long)]
        damaged: bool,
    },
    /// Change the capacity of a volume
    Resize {
        /// A workload, with the mount point if it has several volumes; or an image that is not in use
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: String,
        /// The new capacity
        size: ByteSize,
    },
    /// Write the files of a volume, as of one instant, as a tar archive
    Export {
        /// A workload or an image, and a path in it
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: String,
        /// The archive to write [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Create the image of a volume from a tar archive, or replace a stopped workload's volume with its files
    Import {
        #[command(flatten)]
        target: NewVolume,
        /// The uncompressed archive, or - for standard input
        archive: PathBuf,
    },
    /// Compare the disks of a workload's replicas, and check all data in its volumes; exits with 1 for a fault
    Verify {
        /// A workload, with the mount point if it is stopped and has several volumes; or an image that is not in use
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct NewVolume {
    /// The image to create, or WORKLOAD:/MOUNT_POINT
    #[arg(value_name = "VOLUME")]
    image: PathBuf,
    /// The capacity; the image takes only the space of its data [default: 1G, or that of the replaced volume]
    #[arg(long)]
    size: Option<ByteSize>,
    /// Do not ask for confirmation before a workload's volume is replaced
    #[arg(short, long)]
    yes: bool,
}

impl NewVolume {
    /// `build` creates an image with a capacity in bytes.
    fn create(&self, global: &GlobalArgs, build: impl FnOnce(&Path, u64) -> Result<()>) -> Result<()> {
        let Self { image, size, yes } = self;
        let Some(text) = image.to_str().filter(|text| text.split_once(":/").is_some_and(|(name, _)| !is_image(name)))
        else {
            let message = format!("cannot create {}: the file exists", image.display());
            ensure!(!image.exists(), Error::new(ErrorCode::AlreadyExists, message).hint("choose another path"));
            build(image, size.map_or(1 << 30, |size| size.0))?;
            return global.print_message(format_args!("created {}", image.display()));
        };
        let source = Source::parse(text, global)?;
        source.require_root()?;
        let Location::Workload(ref volume @ WorkloadVolume { is_running: false, slot, .. }) = source.location else {
            let error = Error::new(ErrorCode::WrongState, format!("cannot replace {text}: the workload runs"));
            return Err(error.hint("stop it first, or add files with `pollux cp`").into());
        };
        let capacity = size.map_or_else(|| volume.usage().map(|usage| usage.capacity), |size| Ok(size.0))?;
        if !yes {
            output::confirm(&format!("replace {text}"), "its files are deleted")?;
        }
        let (_, mut connection) =
            volume.client.daemon()?.storage(&volume.client.name, &StorageRequest::ReplaceVolume { slot })?;
        let file = {
            let temporary = temporary_directory(&std::env::temp_dir())?;
            let image = temporary.path().join("volume.img");
            build(&image, capacity)?;
            std::fs::File::open(image)?
        };
        match pollux_api::send_file(&file, connection.stream(), || Ok(())) {
            // A daemon that stops reading has sent the reason.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            result => result?,
        }
        connection.receive()?;
        global.print_message(format_args!("replaced {text}"))
    }
}

fn import(image: &Path, capacity: u64, archive: &Path) -> Result<()> {
    if archive == Path::new("-") {
        volume::import(image, capacity, io::stdin().lock(), Path::new("standard input"))?;
        // Padding follows the archive's end, and its writer must not fail with a closed pipe.
        return Ok(io::copy(&mut io::stdin(), &mut io::sink()).map(drop)?);
    }
    let file = std::fs::File::open(archive).with_context(|| format!("cannot read {}", archive.display()))?;
    Ok(volume::import(image, capacity, BufReader::new(file), archive)?)
}

fn remove(image: &Path, is_confirmed: bool, global: &GlobalArgs) -> Result<()> {
    let confirm = |what: &str| {
        if is_confirmed { Ok(()) } else { output::confirm(&format!("remove {what}"), "its files are deleted") }
    };
    let text = image.display().to_string();
    if image.is_file() {
        confirm(&text)?;
        volume::remove(image)?;
        return global.print_message(format_args!("removed {text}"));
    }
    let missing = || {
        Error::new(ErrorCode::NotFound, format!("cannot find an image, or disks that were set aside, at {text}")).hint(
            "`pollux rm --volumes` removes a workload with its volumes; `pollux cluster recover NAME` lists its copies",
        )
    };
    let parts = image.file_name().and_then(|name| name.to_str()?.split_once('@'));
    let (name, time_ms) = parts.and_then(|(name, time)| Some((name, time.parse().ok()?))).ok_or_else(missing)?;
    let daemon = global.daemon()?.with_timeout(None);
    let mut copies = daemon.copies(name)?;
    copies.retain(|copy| copy.set_aside.as_ref().is_some_and(|directory| Path::new(directory).ends_with(image)));
    let hosts =
        copies.iter().map(|copy| copy.host.0.clone()).reduce(|a, b| format!("{a} and {b}")).ok_or_else(missing)?;
    confirm(&format!("{text} on {hosts}"))?;
    for copy in copies {
        daemon.storage(name, &StorageRequest::RemoveSetAside { host: copy.host, time_ms })?;
    }
    global.print_message(format_args!("removed {text} on {hosts}"))
}

pub fn run(command: &VolumeCommand, global: &GlobalArgs) -> Result<u8> {
    match command {
        VolumeCommand::Verify { name } => return verify(name, global),
        VolumeCommand::Create { target, from } => {
            target.create(global, |image, capacity| Ok(volume::create(image, capacity, from.as_deref())?))
        }
        VolumeCommand::Import { target, archive } => {
            target.create(global, |image, capacity| import(image, capacity, archive))
        }
        VolumeCommand::Rm { image, yes } => remove(image, *yes, global),
        VolumeCommand::Ls { source: None } => list_volumes(global),
        VolumeCommand::Ls { source: Some(source) } => Source::parse(source, global)?.list(global),
        VolumeCommand::Cp { source, to, damaged } => Source::parse(source, global)?.copy(to, *damaged, global),
        VolumeCommand::Resize { source, size } => Source::parse(source, global)?.resize(*size, global),
        VolumeCommand::Export { source, output } => Source::parse(source, global)?.export(output.as_deref(), global),
    }
    .map(|()| 0)
}

fn is_image(name: &str) -> bool {
    name.contains('/') || Path::new(name).is_file()
}

fn mount_points(machine: &Machine) -> Vec<String> {
    let Machine::Native(native) = machine else { return Vec::new() };
    native.volumes.iter().map(|volume| volume.mount_point()).collect()
}

enum Location {
    Image(PathBuf),
    Workload(WorkloadVolume),
}

struct WorkloadVolume {
    client: WorkloadClient,
    slot: u8,
    /// If so, the primary serves the volume, and otherwise the daemon that has the newest copy.
    is_running: bool,
}

/// Returns the workload's machine, and whether it has a primary.
fn find_machine(client: &WorkloadClient) -> Result<(Machine, bool), Error> {
    match client.spec() {
        Err(error) if error.code == ErrorCode::WrongState => Ok((client.info()?.spec.machine, false)),
        spec => Ok((spec?.machine, true)),
    }
}

impl WorkloadVolume {
    fn call(&self, request: VolumeRequest) -> Result<Response, Error> {
        let Self { ref client, slot, is_running } = *self;
        match is_running {
            true => client.call(ReplicaRequest::Volume { slot, request }),
            false => Ok(client.daemon()?.storage(&client.name, &StorageRequest::Volume { slot, request })?.0),
        }
    }

    fn usage(&self) -> Result<VolumeUsage, Error> {
        match self.call(VolumeRequest::Usage)? {
            Response::Volume(usage) => Ok(usage),
            other => Err(other.into_unexpected_error()),
        }
    }

    /// Calls `read` with a copy of the image as of one instant, which lies below `directory` until then.
    fn with_copy<T>(
        &self,
        directory: &Path,
        (global, cancel): (&GlobalArgs, &Cancellation),
        read: impl FnOnce(&Path) -> Result<T, VolumeError>,
    ) -> Result<T> {
        let Self { client, slot, .. } = self;
        let temporary = temporary_directory(directory)?;
        let image = temporary.path().join(snapshot::disk_name(*slot));
        if self.is_running {
            global.require_local()?;
            snapshot::copy_disks(client, temporary.path(), &global.snapshot_options(Some(&client.name))?, cancel)?;
        } else {
            download(client.daemon()?, (&client.name, &StorageRequest::ReadVolume { slot: *slot }), &image, cancel)?;
        }
        read(&image).map_err(|error| match error {
            VolumeError::Damaged { cause, .. } => {
                let error =
                    Error::new(ErrorCode::DiskError, format!("cannot read a volume of {}: {cause}", client.name));
                error.hint("`pollux volume cp --damaged` copies what is left").into()
            }
            error => error.into(),
        })
    }
}

/// A `VOLUME[:/PATH]` argument.
struct Source<'a> {
    text: &'a str,
    location: Location,
    /// Relative to the volume's root.
    path: String,
}

impl<'a> Source<'a> {
    fn parse(text: &'a str, global: &GlobalArgs) -> Result<Self> {
        let (name, path) = text.split_once(":/").map_or((text, None), |(name, path)| (name, Some(path)));
        if is_image(name) {
            return Ok(Self { text, location: Location::Image(name.into()), path: path.unwrap_or_default().into() });
        }
        let client = global.workload(name)?.with_timeout(None);
        let (machine, is_running) = find_machine(&client)?;
        let refusal =
            Error::new(ErrorCode::Unsupported, format!("cannot use a volume of {name}: it is a VM, which has disks"));
        ensure!(matches!(machine, Machine::Native(_)), refusal.hint("use `pollux cp` or `pollux snapshot create`"));
        let mounts = mount_points(&machine);
        let relative = |mount: &String| match path {
            Some(path) => Some(Path::new("/").join(path).strip_prefix(mount).ok()?.to_str()?.to_owned()),
            None => (mounts.len() == 1).then(String::new),
        };
        let found = (0..).zip(&mounts).find_map(|(slot, mount)| Some((slot, relative(mount)?)));
        let (slot, path) = found.ok_or_else(|| {
            let choices = mounts.iter().map(|mount| format!("{name}:{mount}")).reduce(|a, b| format!("{a} or {b}"));
            let hint = choices.map_or("the workload has no volume".into(), |choices| format!("name {choices}"));
            Error::new(ErrorCode::NotFound, format!("cannot find a volume at {text}")).hint(hint)
        })?;
        Ok(Self { text, location: Location::Workload(WorkloadVolume { client, slot, is_running }), path })
    }

    fn not_found(&self, volume: &Volume) -> Error {
        let cause = if volume.tree.nodes.is_empty() { "the volume has never been used" } else { "no such file" };
        Error::new(ErrorCode::NotFound, format!("cannot find {}: {cause}", self.text))
    }

    /// Returns the volume and the inode at the path. A workload's volume is first copied to a file in `directory`, which
    /// has no name once it is open.
    fn open(&self, directory: &Path, is_damaged: bool, global: &GlobalArgs) -> Result<(Volume, u64)> {
        let open = if is_damaged { Volume::salvage } else { Volume::open };
        let cancel = Cancellation::on_signals()?;
        let mut volume = match &self.location {
            Location::Image(image) => open(image)?,
            Location::Workload(volume) => volume.with_copy(directory, (global, &cancel), open)?,
        };
        volume.is_cancelled = Box::new(move || cancel.check().is_err());
        let id = volume.tree.lookup(self.path.as_bytes()).ok_or_else(|| self.not_found(&volume))?;
        Ok((volume, id))
    }

    fn list(&self, global: &GlobalArgs) -> Result<()> {
        let mut entries = Vec::<VolumeEntry>::new();
        match &self.location {
            Location::Image(image) => {
                let volume = Volume::open(image)?;
                entries = volume.list(&self.path).ok_or_else(|| self.not_found(&volume))?;
            }
            Location::Workload(volume) => loop {
                let request = VolumeRequest::List {
                    path: self.path.clone(),
                    after: entries.last().map(|last| last.name.clone()),
                };
                match volume.call(request)? {
                    Response::Entries(next) if next.is_empty() => break,
                    Response::Entries(next) => entries.extend(next),
                    other => return Err(other.into_unexpected_error().into()),
                }
            },
        }
        entries.iter().try_for_each(|entry| {
            let VolumeEntry { name, mode, uid, gid, size, target } = entry;
            let target = target.as_ref().map(|target| format!(" -> {target}")).unwrap_or_default();
            global.print(entry, sanitize(&format!("{mode} {uid:>5} {gid:>5} {size:>12} {name}{target}")))
        })
    }

    fn copy(&self, to: &Path, is_damaged: bool, global: &GlobalArgs) -> Result<()> {
        let (volume, id) = self.open(if to.is_dir() { to } else { to.parent().unwrap_or(to) }, is_damaged, global)?;
        let to =
            Path::new(&self.path).file_name().filter(|_| to.is_dir()).map_or_else(|| to.into(), |name| to.join(name));
        let volume::CopySummary { omitted, damaged } = volume.copy_to(id, &to)?;
        let mut text = format!("copied to {}", to.display());
        text.extend((omitted > 0).then(|| format!("; left out {omitted} devices, pipes or sockets")));
        text.extend(damaged.iter().map(|file| format!("\ndamaged: {}", sanitize(file))));
        global.print(&json!({ "to": to, "omitted": omitted, "damaged": damaged }), text)
    }

    fn export(&self, output: Option<&Path>, global: &GlobalArgs) -> Result<()> {
        let has_output = output.is_some() || !(global.json || io::stdout().is_terminal());
        ensure!(has_output, invalid_argument("the archive has no destination", "name a file with --output"));
        let is_special = output.is_some_and(|path| path.exists() && !path.is_file());
        ensure!(
            !is_special,
            invalid_argument("--output is not a regular file", "redirect the standard output instead")
        );
        let (volume, id) = self.open(output.and_then(Path::parent).unwrap_or(&std::env::temp_dir()), false, global)?;
        let name = Path::new(&self.path).file_name().filter(|_| !volume.tree.nodes[&id].is_directory());
        let name = name.map_or(Path::new("."), Path::new);
        let Some(output) = output else { return Ok(volume.export(id, name, BufWriter::new(io::stdout().lock()))?) };
        pollux_fs::replace_with(output, 0o600, |file| volume.export(id, name, BufWriter::new(file)))
            .with_context(|| format!("cannot write {}", output.display()))?;
        global.print_message(format_args!("wrote {}", output.display()))
    }

    fn require_root(&self) -> Result<()> {
        ensure!(self.path.is_empty(), invalid_argument("the path lies inside the volume", "name the volume itself"));
        Ok(())
    }

    fn resize(&self, size: ByteSize, global: &GlobalArgs) -> Result<()> {
        self.require_root()?;
        match &self.location {
            Location::Image(image) => volume::resize(image, size.0)?,
            Location::Workload(volume) => _ = volume.call(VolumeRequest::Resize { capacity: size.0 })?,
        }
        global.print_message(format_args!("resized {} to {size}", self.text))
    }
}

/// A line of `volume ls` without an argument.
#[derive(Serialize)]
struct VolumeRow {
    workload: String,
    target: String,
    /// `None` if the newest copy cannot be read.
    usage: Option<VolumeUsage>,
}

fn list_volumes(global: &GlobalArgs) -> Result<()> {
    let mut rows = Vec::new();
    for info in super::workload::all(global)? {
        for (slot, target) in (0..).zip(mount_points(&info.spec.machine)) {
            let client = global.workload(&info.name)?;
            let is_running = info.primary.is_some() || client.daemon().is_err();
            let usage = WorkloadVolume { client, slot, is_running }.usage().ok();
            rows.push(VolumeRow { workload: info.name.clone(), target, usage });
        }
    }
    global.print_table(&rows, ["VOLUME", "SIZE", "USED", "ON DISK"], |VolumeRow { workload, target, usage }| {
        let size = |field: fn(VolumeUsage) -> u64| {
            or_dash(usage.map(|usage| ByteSize(field(usage).next_multiple_of(1 << 20))))
        };
        [format!("{workload}:{target}"), size(|it| it.capacity), size(|it| it.used), size(|it| it.on_disk)]
    })
}

fn verify(text: &str, global: &GlobalArgs) -> Result<u8> {
    let name = text.split_once(":/").map_or(text, |(name, _)| name);
    if !is_image(name) && !matches!(find_machine(&global.workload(name)?)?, (Machine::Native(_), false)) {
        ensure!(name == text, invalid_argument("replicas compare all their disks", "leave out the path"));
        return compare_replicas(name, global);
    }
    let source = Source::parse(text, global)?;
    source.require_root()?;
    let damaged = match source.location {
        Location::Image(image) => volume::find_damage(&image)?,
        Location::Workload(volume) => {
            volume.with_copy(&std::env::temp_dir(), (global, &Cancellation::on_signals()?), volume::find_damage)?
        }
    };
    let lines: Vec<_> =
        damaged.iter().map(|(file, offset)| format!("{file:?} is damaged, first at byte {offset}")).collect();
    let text = if damaged.is_empty() { format!("{text} is intact") } else { lines.join("\n") };
    let files: Vec<_> =
        damaged.iter().map(|(file, offset)| json!({ "file": file.to_string_lossy(), "offset": offset })).collect();
    global.print(&json!({ "damaged": files }), text)?;
    Ok(u8::from(!damaged.is_empty()))
}

fn compare_replicas(name: &str, global: &GlobalArgs) -> Result<u8> {
    // Reading large disks can take arbitrarily long.
    let disks = match global.workload(name)?.with_timeout(None).call(ReplicaRequest::VerifyDisks)? {
        Response::Disks(disks) => disks,
        other => return Err(other.into_unexpected_error().into()),
    };
    let mut lines = Vec::new();
    for DiskReport { slot, image, bytes, differs_at, differs_on, damaged_files } in &disks {
        let disk = format!("disk {slot} ({})", image.display());
        if let Some((at, backup)) = differs_at.zip(differs_on.as_ref()) {
            lines.push(format!("{disk}: DIFFERS on {backup}, first in the 4096 bytes at {at}"));
        } else if damaged_files.is_empty() {
            lines.push(format!("{disk}: equal on all replicas, {bytes} bytes"));
        }
        for file in damaged_files {
            lines.push(format!("{disk}: {file:?} is DAMAGED on the primary, which repairs it if a backup has it"));
        }
    }
    let text = if disks.is_empty() { format!("{name} has no replicated disk") } else { lines.join("\n") };
    global.print(&json!({ "disks": disks }), text)?;
    Ok(u8::from(disks.iter().any(|disk| disk.differs_at.is_some() || !disk.damaged_files.is_empty())))
}
