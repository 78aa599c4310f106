//! `pollux volume`: reads, fills and resizes volumes, and compares the disks of a workload's replicas.
//!
//! The form of an argument alone decides what it names ([`Target`]), never what exists.

pub mod objects;
pub mod target;

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output::{self, sanitize};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use objects::{CreateArgs, ListArgs, PruneArgs, RemoveArgs};
use pollux_api::spec::Machine;
use pollux_api::{
    ByteSize, ChunkReader, ChunkWriter, Connection, DaemonClient, DiskReport, Error, ErrorCode, ReplicaRequest,
    Returns, Role, VolumeEntry, VolumeRequest, WorkloadClient,
};
use pollux_io::outfile::{self, Content};
use pollux_replica::ErrorExt;
use pollux_replica::control::termination::Cancellation;
use pollux_replica::history::restore::cluster::temporary_directory;
use pollux_storage::resync::session;
use pollux_storage::volume::{self, Capacity, Volume, VolumeError};
use serde_json::json;
use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use target::Target;

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create a volume or a volume file, or replace a stopped workload's volume with a new one
    Create {
        #[command(flatten)]
        target: NewVolume,
        /// Copy this directory into it
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
        #[command(flatten)]
        settings: CreateArgs,
    },
    /// List the volumes, or the files in one volume
    #[command(alias = "list")]
    Ls {
        /// A volume, @WORKLOAD or ./FILE, and a path in it
        #[arg(value_name = "VOLUME[:/PATH]", conflicts_with_all = ["quiet", "filter"])]
        source: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Print the settings, the hosts and the use of volumes as JSON
    Inspect {
        /// The volumes
        #[arg(required = true)]
        names: Vec<String>,
        /// Print with a Go template, such as '{{.Name}}'
        #[arg(short, long, value_name = "TEMPLATE")]
        format: Option<String>,
    },
    /// Delete volumes or volume files that no workload uses, or the disks that a host has set aside
    #[command(alias = "remove")]
    Rm(RemoveArgs),
    /// Delete the anonymous volumes that no workload uses
    Prune(PruneArgs),
    /// Copy files and directories out of a volume, as of one instant
    ///
    /// The copies are never set-user-ID or set-group-ID, and have no capabilities.
    Cp {
        /// A volume, @WORKLOAD or ./FILE, and a path in it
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
        /// A volume; @WORKLOAD, with the mount point if it has several volumes; or ./FILE, if it is not in use
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: String,
        /// The new capacity
        size: ByteSize,
    },
    /// Write the files of a volume, as of one instant, as a tar archive
    Export {
        /// A volume, @WORKLOAD or ./FILE, and a path in it
        #[arg(value_name = "VOLUME[:/PATH]")]
        source: String,
        /// The archive to write [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Create a volume or a volume file from a tar archive, or replace the files of a volume that is not in use
    Import {
        #[command(flatten)]
        target: NewVolume,
        /// The uncompressed archive, or - for standard input
        archive: PathBuf,
    },
    /// Compare the disks of a workload's replicas, and check all data in its volumes; exits with 1 for a fault
    Verify {
        /// A volume; @WORKLOAD for all its disks, or with the mount point if it is stopped and has several volumes; or ./FILE
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct NewVolume {
    /// The volume's name, ./FILE for a new volume file, or @WORKLOAD:/MOUNT_POINT
    #[arg(value_name = "VOLUME")]
    name: PathBuf,
    /// The capacity; a volume takes only the space of its data [default: it grows as needed]
    #[arg(long)]
    size: Option<ByteSize>,
    /// Do not ask for confirmation before the files of a volume are replaced
    #[arg(short, long)]
    yes: bool,
}

/// Creates a volume file.
type BuildFile<'a> = &'a dyn Fn(&Path, Capacity) -> Result<()>;

/// Where the files of a new or replaced volume come from.
#[derive(Clone, Copy)]
enum NewContent<'a> {
    Empty,
    Directory(&'a Path),
    /// A tar archive, or `-` for the standard input.
    Archive(&'a Path),
}

impl NewContent<'_> {
    fn create_file(self, file: &Path, capacity: Capacity) -> Result<()> {
        let directory = match self {
            Self::Empty => None,
            Self::Directory(directory) => Some(directory),
            Self::Archive(archive) => {
                let mut reader = open_archive(archive)?;
                let name = if archive == Path::new("-") { Path::new("standard input") } else { archive };
                volume::import(file, capacity, &mut reader, name)?;
                // Padding follows the archive's end, and its writer must not fail with a closed pipe.
                return Ok(io::copy(&mut reader, &mut io::sink()).map(drop)?);
            }
        };
        let bytes = match capacity {
            Capacity::Fixed(bytes) => bytes,
            Capacity::AtLeast(bytes) => {
                bytes.max(directory.map_or(0, crate::host_files::volume_bytes).saturating_mul(2))
            }
        };
        Ok(volume::create(file, bytes, directory)?)
    }
}

fn open_archive(archive: &Path) -> Result<Box<dyn Read>> {
    if archive == Path::new("-") {
        return Ok(Box::new(io::stdin().lock()));
    }
    let file = std::fs::File::open(archive).with_context(|| format!("cannot read {}", archive.display()))?;
    Ok(Box::new(BufReader::new(file)))
}

fn capacity_for(size: Option<u64>) -> Capacity {
    size.map_or(Capacity::AtLeast(pollux_api::spec::Volume::INITIAL_CAPACITY), Capacity::Fixed)
}

impl NewVolume {
    /// With [`NewContent::Empty`], a volume of the cluster that exists keeps its files.
    fn create(&self, settings: &CreateArgs, content: NewContent<'_>, global: &GlobalArgs) -> Result<()> {
        let text = &*self.name.to_string_lossy();
        let (target, path) = Target::parse(text);
        if let Target::File(file) = target {
            ensure!(path.is_none(), invalid_argument("the path lies inside the volume", "name the file itself"));
            ensure!(*settings == CreateArgs::default(), invalid_argument("a file has no labels", "leave them out"));
            let message = format!("cannot create {text}: the file exists");
            ensure!(!file.exists(), Error::new(ErrorCode::AlreadyExists, message).hint("choose another path"));
            content.create_file(&self.name, capacity_for(self.size.map(|size| size.0)))?;
            return global.print_message(format_args!("created {text}"));
        }
        let (Target::Volume(name), None) = (target, path) else {
            self.replace(text, content, false, global)?;
            return global.print_message(format_args!("replaced {text}"));
        };
        let has_files = !matches!(content, NewContent::Empty);
        let is_new = objects::create(name, self.size, settings, has_files, global)?;
        if !has_files {
            return global.print_message(name);
        }
        let result = self.replace(text, content, is_new, global);
        if result.is_err() && is_new {
            // The volume is empty, and the first error is the one to report.
            let _ = global.daemon()?.remove_volume(name, false);
        }
        result?;
        if is_new { global.print_message(text) } else { global.print_message(format_args!("replaced {text}")) }
    }

    fn replace(&self, text: &str, content: NewContent<'_>, is_new: bool, global: &GlobalArgs) -> Result<()> {
        let source = Source::parse(text, global)?;
        source.require_root()?;
        let Location::Remote(RemoteVolume::Named { daemon, name }) = &source.location else {
            let error = Error::new(ErrorCode::WrongState, format!("cannot replace {text}: the workload runs"));
            return Err(error.hint("stop it first, or add files with `pollux cp`").into());
        };
        let size = self.size.map(|size| size.0);
        let request = match content {
            NewContent::Archive(_) => VolumeRequest::Import { capacity: size },
            NewContent::Empty | NewContent::Directory(_) => VolumeRequest::Replace,
        };
        // The daemon refuses a volume that is in use before the user is asked.
        let connection = daemon.open_volume(name, &request)?;
        if !self.yes && !is_new {
            output::confirm(&format!("replace {text}"), "its files would be deleted")?;
        }
        let NewContent::Archive(archive) = content else {
            return upload_file(connection, kept_capacity(daemon, name, size)?, &|file, capacity| {
                content.create_file(file, capacity)
            });
        };
        let mut reader = open_archive(archive)?;
        let mut chunks = ChunkWriter::new(connection.stream());
        let sent = io::copy(&mut reader, &mut chunks).and_then(|_| chunks.finish());
        finish_upload(connection, sent)
    }
}

/// Returns the capacity for the new content of the volume `name`. Without a `size` in bytes, one with a size keeps it.
fn kept_capacity(daemon: &DaemonClient, name: &str, size: Option<u64>) -> Result<Capacity> {
    if size.is_some() {
        return Ok(capacity_for(size));
    }
    let info = daemon.volume(name)?;
    Ok(capacity_for(info.size.map(|size| info.usage.map_or(size.0, |usage| usage.capacity))))
}

/// Sends the volume file that `build` creates in a session of [`VolumeRequest::Replace`].
fn upload_file(connection: Connection, capacity: Capacity, build: BuildFile<'_>) -> Result<()> {
    let file = {
        let temporary = temporary_directory(&std::env::temp_dir())?;
        let path = temporary.path().join("volume.img");
        build(&path, capacity)?;
        std::fs::File::open(path)?
    };
    let sent = pollux_api::send_file(&file, connection.stream(), || Ok(()));
    finish_upload(connection, sent)
}

fn finish_upload(mut connection: Connection, sent: io::Result<()>) -> Result<()> {
    match sent {
        // A daemon that stops reading has sent the reason.
        Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {}
        result => result?,
    }
    connection.receive::<()>()?;
    Ok(())
}

/// Gives the cluster's empty volume `name` the file that `build` creates. After a failure, it is still empty.
pub fn fill(name: &str, build: BuildFile<'_>, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?.with_timeout(None);
    let capacity = kept_capacity(&daemon, name, None)?;
    upload_file(daemon.open_volume(name, &VolumeRequest::Replace)?, capacity, build)
}

pub fn run(command: &VolumeCommand, global: &GlobalArgs) -> Result<u8> {
    match command {
        VolumeCommand::Verify { name } => return verify(name, global),
        VolumeCommand::Create { target, from, settings } => {
            target.create(settings, from.as_deref().map_or(NewContent::Empty, NewContent::Directory), global)
        }
        VolumeCommand::Import { target, archive } => {
            target.create(&CreateArgs::default(), NewContent::Archive(archive), global)
        }
        VolumeCommand::Rm(args) => return objects::remove(args, global),
        VolumeCommand::Inspect { names, format } => objects::inspect(names, format.as_deref(), global),
        VolumeCommand::Prune(args) => objects::prune(args, global),
        VolumeCommand::Ls { source: None, list } => objects::list(list, global),
        VolumeCommand::Ls { source: Some(source), .. } => Source::parse(source, global)?.list(global),
        VolumeCommand::Cp { source, to, .. } if !source.contains(":/") && to.to_string_lossy().contains(":/") => {
            Err(invalid_argument("`volume cp` only copies out of a volume", "use `pollux cp FILE WORKLOAD:/PATH`")
                .into())
        }
        VolumeCommand::Cp { source, to, damaged } => Source::parse(source, global)?.copy(to, *damaged, global),
        VolumeCommand::Resize { source, size } => Source::parse(source, global)?.resize(*size, global),
        VolumeCommand::Export { source, output } => Source::parse(source, global)?.export(output.as_deref(), global),
    }
    .map(|()| 0)
}

/// Fails if `to` is a symbolic link, or if a volume follows that directory. Its next start would take the copies for
/// edits.
fn check_destination(to: &Path, global: &GlobalArgs) -> Result<()> {
    super::copy::refuse_symlink(to)?;
    let to = to.canonicalize().or_else(|_| std::path::absolute(to))?;
    // A volume file must stay readable while the daemon is down.
    let volumes = global.daemon().ok().and_then(|daemon| daemon.volumes(false).ok()).unwrap_or_default();
    let is_followed = |path: &String| to.starts_with(Path::new(path).canonicalize().unwrap_or_else(|_| path.into()));
    if let Some(volume) = volumes.iter().find(|volume| volume.host_path.as_ref().is_some_and(is_followed)) {
        let message =
            format!("cannot copy to {}: the volume {} would take the files for your edits", to.display(), volume.name);
        return Err(invalid_argument(message, "name a directory that no workload mounts").into());
    }
    Ok(())
}

enum Location {
    File(PathBuf),
    Remote(RemoteVolume),
}

/// A volume that a daemon or a replica serves.
enum RemoteVolume {
    /// A volume of the cluster. The daemon routes each request.
    Named { daemon: DaemonClient, name: String },
    /// A volume of a workload that runs in the foreground, or whose daemon is down.
    InReplica { client: WorkloadClient, slot: u8 },
}

/// Returns the workload's machine, and whether it has a primary.
fn find_machine(client: &WorkloadClient) -> Result<(Machine, bool), Error> {
    match client.spec() {
        Err(error) if error.code == ErrorCode::WrongState => Ok((client.info()?.spec.machine, false)),
        spec => Ok((spec?.machine, true)),
    }
}

impl RemoteVolume {
    /// Sends `request`, and waits until it is done or its session has started.
    fn open(&self, request: VolumeRequest) -> Result<Connection, Error> {
        match self {
            Self::Named { daemon, name } => daemon.open_volume(name, &request),
            Self::InReplica { client, slot } => client.open(ReplicaRequest::Volume { slot: *slot, request }),
        }
    }

    fn query<T: serde::de::DeserializeOwned>(
        &self,
        request: impl FnOnce(Returns<T>) -> VolumeRequest,
    ) -> Result<T, Error> {
        match self {
            Self::Named { daemon, name } => daemon.query_volume(name, request),
            Self::InReplica { client, slot } => {
                client.query(|returns| ReplicaRequest::Volume { slot: *slot, request: request(returns) })
            }
        }
    }

    /// Returns the workload that runs with the volume, and its slot there.
    fn running_user(&self, global: &GlobalArgs) -> Result<Option<(WorkloadClient, u8)>> {
        let (daemon, name) = match self {
            Self::Named { daemon, name } => (daemon, name),
            Self::InReplica { client, slot } => return Ok(Some((client.clone(), *slot))),
        };
        let Some(workload) = daemon.volume(name)?.workload else { return Ok(None) };
        let client = global.workload(&workload)?;
        let (machine, is_running) = find_machine(&client)?;
        if !is_running {
            return Ok(None);
        }
        let mut slots = (0..=u8::MAX).zip(machine.volumes());
        Ok(slots.find(|(_, volume)| volume.name.as_ref() == Some(name)).map(|(slot, _)| (client, slot)))
    }

    /// Calls `read` with a copy of the volume as of one instant, which lies below `directory` until then.
    fn with_copy<T>(
        &self,
        directory: &Path,
        cancel: &Cancellation,
        read: impl FnOnce(&Path) -> Result<T, VolumeError>,
    ) -> Result<T> {
        let temporary = temporary_directory(directory)?;
        let file = temporary.path().join("volume.img");
        let mut connection = self.open(VolumeRequest::Read)?;
        let stream = connection.stream().try_clone()?;
        session::receive(&file, None, || receive_unless_cancelled(&mut connection, cancel), &stream)?;
        read(&file).map_err(|error| match error {
            VolumeError::Damaged { cause, .. } => {
                let error = Error::new(ErrorCode::DiskError, format!("cannot read the volume: {cause}"));
                error.hint("`pollux volume cp --damaged` copies what is left").into()
            }
            error => error.into(),
        })
    }
}

fn receive_unless_cancelled<T: serde::de::DeserializeOwned>(
    connection: &mut Connection,
    cancel: &Cancellation,
) -> Result<(T, Vec<u8>), Error> {
    cancel.check().map_err(|error| Error::from_chain(error.as_ref()))?;
    connection.receive()
}

/// Calls `write` with the file `output`, which exists only if that succeeds, or else with the standard output.
fn write_archive(output: Option<&Path>, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<()> {
    let write_all = |to: &mut dyn Write| {
        let mut writer = BufWriter::new(to);
        write(&mut writer)?;
        writer.flush()
    };
    match output {
        Some(output) => outfile::replace(output, Content::Archive, |mut file| write_all(&mut file))?,
        None => write_all(&mut io::stdout().lock())?,
    }
    Ok(())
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
        let (target, path) = Target::parse(text);
        let inside = path.unwrap_or_default();
        match target {
            Target::File(file) => Ok(Self { text, location: Location::File(file.into()), path: inside.into() }),
            Target::Workload(name) => Self::in_workload(text, name, path, global),
            Target::Volume(name) => Self::named(text, name, inside, global),
        }
    }

    /// Finds the volume that the workload `name` has at `path`, or its only one.
    fn in_workload(text: &'a str, name: &str, path: Option<&str>, global: &GlobalArgs) -> Result<Self> {
        let client = global.workload(name)?.with_timeout(None);
        let (machine, _) = find_machine(&client)?;
        let refusal =
            Error::new(ErrorCode::Unsupported, format!("cannot use a volume of {name}: it is a VM, which has disks"));
        ensure!(matches!(machine, Machine::Native(_)), refusal.hint("use `pollux cp` or `pollux snapshot create`"));
        let mut mounts = Vec::new();
        for (slot, volume) in (0..=u8::MAX).zip(machine.volumes()) {
            mounts.extend(volume.all_mounts().into_iter().map(|mount| (slot, mount)));
        }
        // Of nested mounts, the inner one has the path.
        mounts.sort_by_key(|(_, mount)| std::cmp::Reverse(mount.target.len()));
        let found = mounts.iter().find_map(|(slot, mount)| {
            let Some(path) = path else { return (machine.volumes().len() == 1).then(|| (*slot, String::new())) };
            let path = Path::new("/").join(path);
            let inside =
                Path::new(mount.subpath.as_deref().unwrap_or_default()).join(path.strip_prefix(&mount.target).ok()?);
            Some((*slot, inside.components().as_path().to_str()?.to_owned()))
        });
        let (slot, path) = found.ok_or_else(|| {
            let choices = mounts
                .iter()
                .map(|(_, mount)| format!("@{name}:{}", mount.target))
                .reduce(|a, b| format!("{a} or {b}"));
            let hint = choices.map_or("the workload has no volume".into(), |choices| format!("name {choices}"));
            Error::new(ErrorCode::NotFound, format!("cannot find a volume at {text}")).hint(hint)
        })?;
        let volume = match (client.daemon(), &machine.volumes()[usize::from(slot)].name) {
            (Ok(daemon), Some(name)) => RemoteVolume::Named { daemon: daemon.clone(), name: name.clone() },
            _ => RemoteVolume::InReplica { client, slot },
        };
        Ok(Self { text, location: Location::Remote(volume), path })
    }

    /// Finds the cluster's volume `name`.
    fn named(text: &'a str, name: &str, path: &str, global: &GlobalArgs) -> Result<Self> {
        let daemon = global.daemon()?.with_timeout(None);
        daemon.volume(name).map_err(|error| target::explain_missing(error, name, global))?;
        let volume = RemoteVolume::Named { daemon, name: name.into() };
        Ok(Self { text, location: Location::Remote(volume), path: path.into() })
    }

    /// The name of a copy, as the user has written it. `path` also depends on the mounts in the cluster's specification.
    fn file_name(&self) -> Option<&OsStr> {
        Path::new(Target::parse(self.text).1?).file_name()
    }

    fn not_found(&self, volume: &Volume) -> Error {
        let cause = if volume.tree.nodes.is_empty() { "the volume has never been used" } else { "no such file" };
        Error::new(ErrorCode::NotFound, format!("cannot find {}: {cause}", self.text))
    }

    /// Returns the volume and the inode at the path. A workload's volume is first copied to a file in `directory`, which
    /// has no name once it is open.
    fn open(&self, directory: &Path, is_damaged: bool) -> Result<(Volume, u64)> {
        let open = if is_damaged { Volume::salvage } else { Volume::open };
        let cancel = Cancellation::on_signals()?;
        let mut volume = match &self.location {
            Location::File(file) => open(file)?,
            Location::Remote(volume) => volume.with_copy(directory, &cancel, open)?,
        };
        volume.is_cancelled = Box::new(move || cancel.check().is_err());
        let id = volume.tree.lookup(self.path.as_bytes()).ok_or_else(|| self.not_found(&volume))?;
        Ok((volume, id))
    }

    fn list(&self, global: &GlobalArgs) -> Result<()> {
        let print = |entry: &VolumeEntry| {
            let VolumeEntry { name, mode, uid, gid, size, target } = entry;
            let target = target.as_ref().map(|target| format!(" -> {target}")).unwrap_or_default();
            global.print(entry, sanitize(&format!("{mode} {uid:>5} {gid:>5} {size:>12} {name}{target}")))
        };
        match &self.location {
            Location::File(file) => {
                let volume = Volume::open(file)?;
                for entry in volume.list(&self.path, None).ok_or_else(|| self.not_found(&volume))? {
                    print(&entry)?;
                }
            }
            Location::Remote(volume) => {
                let mut after = None;
                loop {
                    let entries =
                        volume.query(|returns| VolumeRequest::List { path: self.path.clone(), after, returns })?;
                    let Some(last) = entries.last() else { break };
                    after = Some(last.name.clone());
                    for entry in &entries {
                        print(entry)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn copy(&self, to: &Path, is_damaged: bool, global: &GlobalArgs) -> Result<()> {
        check_destination(to, global)?;
        let (volume, id) = self.open(if to.is_dir() { to } else { to.parent().unwrap_or(to) }, is_damaged)?;
        let to = match self.file_name() {
            Some(name) if to.is_dir() => to.join(name),
            _ => to.into(),
        };
        let add_hint = |error| match Error::from_chain(&error) {
            found if found.code == ErrorCode::AlreadyExists => {
                found.hint("no file is overwritten; name a new directory").into()
            }
            _ => anyhow::Error::from(error),
        };
        let volume::CopySummary { omitted, damaged } = volume.copy_to(id, &to).map_err(add_hint)?;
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
        // Copying a workload's volume can take long.
        if let Some(output) = output {
            outfile::check(output, Content::Archive)?;
        }
        match self.open_export()? {
            Some(mut connection) => {
                let cancel = Cancellation::on_signals()?;
                let mut chunks = ChunkReader::new(|| receive_unless_cancelled(&mut connection, &cancel));
                write_archive(output, |to| io::copy(&mut chunks, to).map(drop))?;
            }
            None => {
                let (volume, id) = self.open(output.and_then(Path::parent).unwrap_or(&std::env::temp_dir()), false)?;
                let name = if volume.tree.nodes[&id].is_directory() { None } else { self.file_name() };
                write_archive(output, |to| volume.export(id, name.map_or(Path::new("."), Path::new), to))?;
            }
        }
        let Some(output) = output else { return Ok(()) };
        global.print_message(format_args!("wrote {}", output.display()))
    }

    /// Asks the daemon for the archive. Returns `None` if this command must create it from the volume file instead.
    fn open_export(&self) -> Result<Option<Connection>> {
        let Location::Remote(RemoteVolume::Named { daemon, name }) = &self.location else { return Ok(None) };
        let file_name = self.file_name().map(|name| name.to_string_lossy().into_owned());
        match daemon.open_volume(name, &VolumeRequest::Export { path: self.path.clone(), file_name }) {
            Ok(connection) => Ok(Some(connection)),
            // The daemon first copies a volume that is in use. The destination may have the space for that.
            Err(error) if error.code == ErrorCode::NoSpace => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn require_root(&self) -> Result<()> {
        ensure!(self.path.is_empty(), invalid_argument("the path lies inside the volume", "name the volume itself"));
        Ok(())
    }

    fn resize(&self, size: ByteSize, global: &GlobalArgs) -> Result<()> {
        self.require_root()?;
        match &self.location {
            Location::File(file) => volume::resize(file, size.0)?,
            Location::Remote(volume) => _ = volume.open(VolumeRequest::Resize { capacity: size.0 })?,
        }
        global.print_message(format_args!("resized {} to {size}", self.text))
    }
}

fn verify(text: &str, global: &GlobalArgs) -> Result<u8> {
    if let (Target::Workload(name), path) = Target::parse(text) {
        let (machine, is_running) = find_machine(&global.workload(name)?)?;
        if path.is_none() && (is_running || !matches!(machine, Machine::Native(_))) {
            return compare_replicas(name, None, global);
        }
    }
    let source = Source::parse(text, global)?;
    source.require_root()?;
    let damaged = match source.location {
        Location::File(file) => volume::find_damage(&file)?,
        Location::Remote(volume) => {
            if let Some((client, slot)) = volume.running_user(global)?
                && client.status()?.role == Role::Primary
            {
                return compare_replicas(&client.name, Some(slot), global);
            }
            volume.with_copy(&std::env::temp_dir(), &Cancellation::on_signals()?, volume::find_damage)?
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

/// Compares the disk `only_slot` of the workload `name` on its replicas, or else all its disks.
fn compare_replicas(name: &str, only_slot: Option<u8>, global: &GlobalArgs) -> Result<u8> {
    // Reading large disks can take arbitrarily long.
    let mut disks = global.workload(name)?.with_timeout(None).query(ReplicaRequest::VerifyDisks)?;
    disks.retain(|disk| only_slot.is_none_or(|slot| disk.slot == slot));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_of_the_cluster_does_not_choose_the_name_of_a_copy() {
        for (text, path, name) in [
            ("@web:/etc/app.conf", ".profile", Some("app.conf")),
            ("@web:/etc/app.conf", "", Some("app.conf")),
            ("@web:/", ".profile", None),
        ] {
            let source = Source { text, location: Location::File(PathBuf::new()), path: path.into() };
            assert_eq!(source.file_name(), name.map(OsStr::new), "{text} {path}");
        }
    }
}
