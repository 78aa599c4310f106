//! Reads the directories and files of this machine that a specification mounts.
//!
//! They become archives, which are boot files of the workload. The exception is a large writable directory, which is
//! data: it is copied into its volume once.

use crate::cluster_spec::masked_path;
use crate::mount_args::image_beside;
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{HostFiles, Machine, Volume};
use pollux_api::{ByteSize, Error, ErrorCode, Spec, VolumeInfo};
use pollux_compose::GeneratedFile;
use pollux_image::rootfs::pack_host_files;
use pollux_storage::volume::Capacity;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};
use tempfile::TempDir;

/// The limits up to which a writable directory is compared at each start.
const MAX_TRACKED_BYTES: u64 = 32 << 20;
const MAX_TRACKED_FILES: u64 = 4000;
/// The most that a read-only mount may have. Every host of the workload keeps a copy.
const MAX_READ_ONLY_BYTES: u64 = 1 << 30;
/// How many changed files a warning names.
const MAX_NAMED_FILES: usize = 3;

/// What is below a path.
#[derive(Debug, Default)]
struct Survey {
    bytes: u64,
    files: u64,
    /// The first files that were modified after the time in question.
    changed: Vec<PathBuf>,
}

impl Survey {
    /// `since_ms` is in milliseconds since 1970.
    fn of(path: &Path, since_ms: u64) -> io::Result<Self> {
        let mut survey = Self::default();
        let mut pending = vec![path.canonicalize()?];
        while let Some(path) = pending.pop() {
            let metadata = path.symlink_metadata()?;
            survey.files += 1;
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                }
            } else {
                survey.bytes = survey.bytes.saturating_add(metadata.len());
            }
            let modified_ms = metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000);
            if u64::try_from(modified_ms).is_ok_and(|at| at > since_ms) && survey.changed.len() < MAX_NAMED_FILES {
                survey.changed.push(path);
            }
        }
        Ok(survey)
    }

    fn is_tracked(&self) -> bool {
        self.bytes <= MAX_TRACKED_BYTES && self.files <= MAX_TRACKED_FILES
    }
}

/// Estimates the capacity in bytes that the files at `path` take in a volume. Returns 0 if they cannot be read.
pub fn volume_bytes(path: &Path) -> u64 {
    // Each file takes at least a block.
    Survey::of(path, u64::MAX).map_or(0, |survey| survey.bytes.saturating_add(survey.files.saturating_mul(4096)))
}

/// The name by which a specification recognises the machine that has its files.
pub fn this_machine() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Says what becomes of the writable path `host`, and how to get its files back.
pub fn describe_volume(volume: &Volume, host: &HostFiles) -> String {
    let path = host.path.display();
    let name = volume.name.clone().unwrap_or_else(|| volume.source.display().to_string());
    let start = match Survey::of(&host.path, u64::MAX) {
        Ok(survey) if survey.is_tracked() => {
            "starts with its files, and gets your later edits at `up`, `apply` and `restart`"
        }
        Ok(_) => "starts with its files; they are too many for later edits to be passed on",
        Err(_) => "starts empty, because that path does not exist",
    };
    format!(
        "{path} cannot follow the workload to another host, so the volume {name} takes its place, and {start}. What the \
         workload writes stays in the volume; `pollux volume cp {name}:/ NEW_DIRECTORY` copies it out"
    )
}

/// Says what becomes of the read-only path `host`, unless that goes without saying.
pub fn describe_bind(host: &HostFiles) -> String {
    match host.path.exists() {
        true => format!("{} is copied, and read again at each `up`, `apply` and `restart`", host.path.display()),
        false => format!("{} does not exist, so it is mounted as an empty directory", host.path.display()),
    }
}

/// Says why the mount of `path` is not read, and what to do about it.
pub fn describe_masked(path: &Path) -> String {
    format!(
        "cannot read {path:?}: it is not in your allowlist, so the workload keeps its current copy; to allow it, name the \
         mount in `pollux apply -v`, `apply FILE` or `compose up`"
    )
}

/// Whether one path contains the other, after resolving symbolic links.
fn overlaps(a: &Path, b: &Path) -> bool {
    let [a, b] = [a, b].map(|path| path.canonicalize().unwrap_or_else(|_| path.into()));
    a.starts_with(&b) || b.starts_with(&a)
}

/// Returns the path that `volume` stands for, unless it has neither a workload nor data.
fn claimed_path(volume: &VolumeInfo) -> Option<&Path> {
    let has_data = volume.workload.is_some() || volume.usage.is_none_or(|usage| usage.used > 0);
    if has_data { volume.host_path.as_deref().map(Path::new) } else { None }
}

/// Fails if a writable path of `spec` would not get the data that a workload has written there, or would get that of
/// another path. `volumes` are the cluster's.
pub fn check_writable_paths(spec: &Spec, volumes: &[VolumeInfo]) -> Result<(), Error> {
    for volume in spec.machine.volumes() {
        let Some(host) = volume.host.as_ref().filter(|host| masked_path(host).is_none()) else { continue };
        let error = |cause: String| {
            Error::new(ErrorCode::InvalidSpec, format!("cannot mount {}: {cause}", host.path.display()))
        };
        for other in volumes {
            let Some(path) = claimed_path(other) else { continue };
            let name = &other.name;
            let is_same_volume = volume.name.as_ref() == Some(name);
            if is_same_volume && path.exists() && !overlaps(path, &host.path) {
                let cause = format!("its volume {name} has the data of {}", path.display());
                return Err(error(cause).hint("choose another --project-name"));
            }
            if !is_same_volume && overlaps(path, &host.path) {
                let cause = format!("the data of {} is in the volume {name}, which it would not see", path.display());
                return Err(error(cause).hint(format!(
                    "mount that same path in the same project; or copy the files out with `pollux volume cp {name}:/ \
                     NEW_DIRECTORY`, and delete the volume with `pollux volume rm {name}`"
                )));
            }
        }
    }
    Ok(())
}

/// What a caller knows about the workload whose files are read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Packing<'a> {
    /// The volumes of the cluster. In the foreground there are none.
    pub volumes: &'a [VolumeInfo],
    /// The content for the paths that no machine has.
    pub generated: Option<&'a BTreeMap<PathBuf, GeneratedFile>>,
    /// The workload exists, and keeps the archives that were not made from this machine's files.
    pub is_update: bool,
    /// It also keeps the archive of a path that no longer exists.
    pub keeps_missing: bool,
    /// Nothing is copied into a volume, and nothing is logged.
    pub is_dry_run: bool,
}

struct Packer<'a> {
    packing: Packing<'a>,
    /// It is created on demand, because a process that is killed leaves it behind.
    directory: Option<TempDir>,
    file_count: usize,
}

/// Reads the files that `spec` mounts, and makes it name their archives. Those exist until the result is dropped.
pub fn pack(spec: &mut Spec, packing: Packing<'_>) -> Result<Option<TempDir>> {
    let mut packer = Packer { packing, directory: None, file_count: 0 };
    check_writable_paths(spec, packing.volumes)?;
    let Machine::Native(native) = &mut spec.machine else { return Ok(packer.directory) };
    let context = |host: &HostFiles| format!("cannot read {}", host.path.display());
    let mut containers = native.all_containers();
    for bind in containers.iter_mut().flat_map(|container| &mut container.binds) {
        for other in packing
            .volumes
            .iter()
            .filter(|other| native.volumes.iter().all(|volume| volume.name.as_ref() != Some(&other.name)))
        {
            if claimed_path(other).is_some_and(|path| overlaps(path, &bind.host.path)) {
                let path = bind.host.path.display();
                packer.warn(format_args!(
                    "{path} lacks what workloads have written, which is in the volume {}",
                    other.name
                ));
            }
        }
        packer.pack_bind(&mut bind.host).with_context(|| context(&bind.host))?;
    }
    native.set_containers(containers);
    for volume in &mut native.volumes {
        let existing = packing.volumes.iter().find(|existing| Some(&existing.name) == volume.name.as_ref());
        if let Some(VolumeInfo { name, .. }) = existing
            && !volume.has_no_source()
        {
            let source = std::mem::take(&mut volume.source);
            packer
                .warn(format_args!("the volume {name} keeps the data that it has; {} is not copied", source.display()));
        }
        if let Some(mut host) = volume.host.clone() {
            packer.pack_volume(volume, &mut host, existing).with_context(|| context(&host))?;
            volume.host = Some(host);
        }
    }
    Ok(packer.directory)
}

impl Packer<'_> {
    fn warn(&self, text: impl std::fmt::Display) {
        if !self.packing.is_dry_run {
            tracing::warn!("{}", crate::output::sanitize(&text.to_string()));
        }
    }

    fn new_path(&mut self) -> Result<PathBuf> {
        self.file_count += 1;
        let directory = match &mut self.directory {
            Some(directory) => directory,
            none => none.insert(pollux_replica::machine::private_directory()?),
        };
        Ok(std::path::absolute(directory.path().join(self.file_count.to_string()))?)
    }

    fn store(&mut self, host: &mut HostFiles, archive: &[u8]) -> Result<()> {
        let path = self.new_path()?;
        fs::write(&path, archive)?;
        host.archive = Some(path);
        Ok(())
    }

    /// Whether the workload has files that this machine did not supply, and keeps them.
    fn keeps(&self, host: &HostFiles) -> bool {
        let is_kept = self.packing.is_update && host.archive.is_some() && host.machine != Some(this_machine());
        let masked = masked_path(host);
        if let Some(machine) = host.machine.as_ref()
            && is_kept
        {
            let path = masked.as_ref().unwrap_or(&host.path).display();
            self.warn(format_args!("{path} is on {machine}, and is not read again here"));
        }
        if let Some(path) = masked {
            if !is_kept {
                self.warn(describe_masked(&path));
            }
            return true;
        }
        // A specification file may name an archive itself.
        let is_given =
            host.machine.is_none() && host.archive.as_ref().is_some_and(|path| path.is_absolute() && path.is_file());
        is_kept || is_given || (self.packing.keeps_missing && !host.path.exists())
    }

    fn pack_bind(&mut self, host: &mut HostFiles) -> Result<()> {
        if let Some(file) = self.packing.generated.and_then(|generated| generated.get(&host.path)) {
            return self.store(host, &generated_archive(&host.path, file)?);
        }
        if self.keeps(host) {
            return Ok(());
        }
        host.machine = Some(this_machine());
        if !host.path.try_exists()? {
            self.warn(describe_bind(host));
            return self.store(host, &empty_directory_archive()?);
        }
        let message = format!("it has more than {}, and every host would keep a copy", ByteSize(MAX_READ_ONLY_BYTES));
        let hint = "copy it into a volume with `pollux volume create NAME --from DIR`, and mount that";
        ensure!(
            Survey::of(&host.path, u64::MAX)?.bytes <= MAX_READ_ONLY_BYTES,
            Error::new(ErrorCode::InvalidSpec, message).hint(hint)
        );
        self.store(host, &pack_host_files(&host.path)?)
    }

    /// The name of a project's volume starts with the project's name, which changes with that of its directory.
    fn warn_of_moved_project(&self, volume: &Volume) {
        let Some((_, suffix)) = volume.name.as_deref().and_then(|name| name.rsplit_once('_')) else { return };
        for other in self.packing.volumes.iter().filter(|other| other.name.ends_with(suffix)) {
            if let Some(path) = claimed_path(other).filter(|path| !path.with_file_name("").exists()) {
                self.warn(format_args!(
                    "the volume {} has the data of {}, whose project is gone; if you have renamed it, run `compose down`, \
                     and give it its old name with the key `name`",
                    other.name,
                    path.display()
                ));
            }
        }
    }

    /// `existing` is the cluster's volume, if it has that one.
    fn pack_volume(&mut self, volume: &mut Volume, host: &mut HostFiles, existing: Option<&VolumeInfo>) -> Result<()> {
        if self.keeps(host) {
            return Ok(());
        }
        host.machine = Some(this_machine());
        host.archive = None;
        let is_foreground = volume.name.is_none();
        let image = image_beside(&host.path);
        let created_ms = match existing {
            Some(existing) => Some(existing.created_ms),
            // Not every file system records the creation of a file.
            None if image.exists() => Some(image.metadata()?.created().map_or(0, milliseconds)),
            None => None,
        };
        if existing.is_none() && !(is_foreground && image.exists()) {
            self.warn(describe_volume(volume, host));
            self.warn_of_moved_project(volume);
        }
        if let Some(VolumeInfo { name, .. }) = existing.filter(|existing| existing.workload.is_none()) {
            let path = host.path.display();
            self.warn(format_args!(
                "{path} gets the data in the volume {name} again; `pollux volume rm` would delete it"
            ));
        }
        if existing.is_none() && image.exists() && !self.packing.is_dry_run {
            // A workload that has run in the foreground brings its data along.
            volume.source.clone_from(&image);
        }
        if is_foreground {
            fs::create_dir_all(image.with_file_name(""))?;
        }
        if !host.path.try_exists()? {
            return Ok(());
        }
        let survey = Survey::of(&host.path, created_ms.unwrap_or(u64::MAX))?;
        if survey.is_tracked() && !existing.is_some_and(|existing| existing.is_copied_once) {
            return self.store(host, &pack_host_files(&host.path)?);
        }
        if !survey.changed.is_empty() {
            let files = Vec::from_iter(survey.changed.iter().map(|file| file.display().to_string())).join(", ");
            self.warn(format_args!(
                "{} was copied only once, because it was large; the workload does not get the changes in {files}. \
                 `pollux cp FILE WORKLOAD:{}` copies a file",
                host.path.display(),
                volume.mount_point()
            ));
        }
        if created_ms.is_none() && !self.packing.is_dry_run {
            volume.source = if is_foreground { image } else { self.new_path()? };
            let needed = volume_bytes(&host.path).saturating_mul(2);
            let capacity = volume.size.map_or(needed.max(Volume::INITIAL_CAPACITY), |size| size.0);
            seed(&volume.source, capacity, &host.path)?;
        }
        Ok(())
    }
}

fn milliseconds(time: std::time::SystemTime) -> u64 {
    time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Creates the image of a volume with the content of a directory, or with one file.
fn seed(image: &Path, capacity: u64, path: &Path) -> Result<()> {
    if path.is_dir() {
        return Ok(pollux_storage::volume::create(image, capacity, Some(path))?);
    }
    let mut archive = tar::Builder::new(tempfile::tempfile()?);
    archive.sparse(false);
    archive.append_path_with_name(path, path.file_name().unwrap_or_default())?;
    let mut archive = archive.into_inner()?;
    io::Seek::rewind(&mut archive)?;
    Ok(pollux_storage::volume::import(image, Capacity::Fixed(capacity), io::BufReader::new(archive), path)?)
}

fn single_entry_archive(name: &Path, kind: tar::EntryType, file: &GeneratedFile) -> io::Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(file.mode);
    header.set_uid(file.uid.into());
    header.set_gid(file.gid.into());
    header.set_size(file.content.len() as u64);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, name, file.content.as_bytes())?;
    archive.into_inner()
}

fn generated_archive(path: &Path, file: &GeneratedFile) -> io::Result<Vec<u8>> {
    single_entry_archive(path.file_name().unwrap_or_default().as_ref(), tar::EntryType::Regular, file)
}

fn empty_directory_archive() -> io::Result<Vec<u8>> {
    let attributes = GeneratedFile { content: String::new(), mode: 0o755, uid: 0, gid: 0 };
    single_entry_archive(Path::new("."), tar::EntryType::Directory, &attributes)
}
