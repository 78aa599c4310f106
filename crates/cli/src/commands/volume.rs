//! `pollux volume`: creates, reads and resizes volumes, and compares the disks of a workload's replicas.
//!
//! An argument names either an image, or a workload and a path in it. An existing file takes precedence.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output::{self, or_dash, sanitize};
use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use pollux_api::spec::Machine;
use pollux_api::{
    ByteSize, DiskReport, Error, ErrorCode, ReplicaRequest, Response, VolumeEntry, VolumeRequest, VolumeUsage,
    WorkloadClient,
};
use pollux_storage::volume::{self, Volume};
use pollux_vmm::snapshot;
use pollux_vmm::termination::Cancellation;
use serde::Serialize;
use serde_json::json;
use std::io::{self, BufReader, BufWriter, IsTerminal};
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create the image of a volume
    Create {
        /// The image to create
        image: PathBuf,
        /// Its capacity; the image is a sparse file, which takes only the space of its data
        #[arg(long, default_value = "1G")]
        size: ByteSize,
        /// Copy this directory into it
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
    },
    /// List the volumes of all workloads, or the files in one volume
    Ls {
        /// A running workload or an image, and a path in it
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: Option<String>,
    },
    /// Remove an image that no workload uses
    Rm {
        /// The image
        image: PathBuf,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Copy files and directories out of a volume, as of one instant
    Cp {
        /// A running workload or an image, and a path in it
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
        /// A running workload, with the mount point if it has several volumes; or an image that is not in use
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: String,
        /// The new capacity
        size: ByteSize,
    },
    /// Write the files of a volume, as of one instant, as a tar archive
    Export {
        /// A running workload or an image, and a path in it
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: String,
        /// The archive to write [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Create the image of a volume from a tar archive
    Import {
        /// The image to create
        image: PathBuf,
        /// The uncompressed archive, or - for standard input
        archive: PathBuf,
        /// The volume's capacity
        #[arg(long, default_value = "1G")]
        size: ByteSize,
    },
    /// Compare the disks of a workload's replicas, or check all data in an image; exits with 1 for a fault
    Verify {
        /// A running workload, or an image that is not in use
        name: String,
    },
}

pub fn run(command: &VolumeCommand, global: &GlobalArgs) -> Result<u8> {
    if let VolumeCommand::Create { image, .. } | VolumeCommand::Import { image, .. } = command {
        let message = format!("cannot create {}: the file exists", image.display());
        ensure!(!image.exists(), Error::new(ErrorCode::AlreadyExists, message).hint("choose another path"));
    }
    match command {
        VolumeCommand::Verify { name } if is_image(name) => return check_image(Path::new(name), global),
        VolumeCommand::Verify { name } => return verify(name, global),
        VolumeCommand::Create { image, size, from } => {
            volume::create(image, size.0, from.as_deref())?;
            global.print_message(format_args!("created {}", image.display()))
        }
        VolumeCommand::Import { image, archive, size } => {
            if archive == Path::new("-") {
                volume::import(image, size.0, io::stdin().lock(), Path::new("standard input"))?;
                // Padding follows the archive's end, and its writer must not fail with a closed pipe.
                io::copy(&mut io::stdin(), &mut io::sink())?;
            } else {
                let file =
                    std::fs::File::open(archive).with_context(|| format!("cannot read {}", archive.display()))?;
                volume::import(image, size.0, BufReader::new(file), archive)?;
            }
            global.print_message(format_args!("created {}", image.display()))
        }
        VolumeCommand::Rm { image, yes } => {
            let missing = Error::new(ErrorCode::NotFound, format!("cannot find the image {}", image.display()));
            ensure!(image.is_file(), missing.hint("`pollux rm --volumes` removes a workload with its volumes"));
            if !yes {
                output::confirm(&format!("remove {}", image.display()), "its files are deleted")?;
            }
            volume::remove(image)?;
            global.print_message(format_args!("removed {}", image.display()))
        }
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
    Workload(WorkloadClient, u8),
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
        let workload = global.workload(name)?.with_timeout(None);
        let machine = workload.spec()?.machine;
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
        Ok(Self { text, location: Location::Workload(workload, slot), path })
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
            Location::Workload(workload, slot) => {
                global.require_local()?;
                let options = global.snapshot_options(Some(&workload.name))?;
                let temporary = tempfile::Builder::new().prefix(".pollux-").tempdir_in(directory)?;
                snapshot::copy_disks(workload, temporary.path(), &options, &cancel)?;
                open(&temporary.path().join(snapshot::disk_name(*slot)))?
            }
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
            &Location::Workload(ref workload, slot) => loop {
                let request = VolumeRequest::List {
                    path: self.path.clone(),
                    after: entries.last().map(|last| last.name.clone()),
                };
                match workload.call(ReplicaRequest::Volume { slot, request })? {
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

    fn resize(&self, size: ByteSize, global: &GlobalArgs) -> Result<()> {
        ensure!(self.path.is_empty(), invalid_argument("the path lies inside the volume", "name the volume itself"));
        match &self.location {
            Location::Image(image) => volume::resize(image, size.0)?,
            &Location::Workload(ref workload, slot) => {
                workload.call(ReplicaRequest::Volume { slot, request: VolumeRequest::Resize { capacity: size.0 } })?;
            }
        }
        global.print_message(format_args!("resized {} to {size}", self.text))
    }
}

/// A line of `volume ls` without an argument.
#[derive(Serialize)]
struct VolumeRow {
    workload: String,
    target: String,
    /// `None` unless the workload runs.
    usage: Option<VolumeUsage>,
}

fn list_volumes(global: &GlobalArgs) -> Result<()> {
    let mut rows = Vec::new();
    for info in super::workload::all(global)? {
        for (slot, target) in (0..).zip(mount_points(&info.spec.machine)) {
            let response =
                global.workload(&info.name)?.call(ReplicaRequest::Volume { slot, request: VolumeRequest::Usage });
            let usage = if let Ok(Response::Volume(usage)) = response { Some(usage) } else { None };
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

fn check_image(image: &Path, global: &GlobalArgs) -> Result<u8> {
    let damaged = volume::find_damage(image)?;
    let lines: Vec<_> =
        damaged.iter().map(|(file, offset)| format!("{file:?} is damaged, first at byte {offset}")).collect();
    let text = if damaged.is_empty() { format!("{} is intact", image.display()) } else { lines.join("\n") };
    let files: Vec<_> =
        damaged.iter().map(|(file, offset)| json!({ "file": file.to_string_lossy(), "offset": offset })).collect();
    global.print(&json!({ "damaged": files }), text)?;
    Ok(u8::from(!damaged.is_empty()))
}

fn verify(name: &str, global: &GlobalArgs) -> Result<u8> {
    // Reading large disks can take arbitrarily long.
    let disks = match global.workload(name)?.with_timeout(None).call(ReplicaRequest::VerifyDisks)? {
        Response::Disks(disks) => disks,
        other => return Err(other.into_unexpected_error().into()),
    };
    let describe = |DiskReport { slot, image, bytes, differs_at, differs_on }: &DiskReport| match differs_at
        .zip(differs_on.as_ref())
    {
        None => format!("disk {slot} ({}): equal on both sides, {bytes} bytes", image.display()),
        Some((at, backup)) => {
            format!("disk {slot} ({}): DIFFERS on {backup}, first in the 4096 bytes at {at}", image.display())
        }
    };
    let lines: Vec<_> = disks.iter().map(describe).collect();
    let text = if disks.is_empty() { format!("{name} has no replicated disk") } else { lines.join("\n") };
    global.print(&json!({ "disks": disks }), text)?;
    Ok(u8::from(disks.iter().any(|disk| disk.differs_at.is_some())))
}
