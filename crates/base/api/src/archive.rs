//! The tar archive in which a client sends a workload's specification and files to a daemon. The daemon copies nothing
//! from the client's paths, so it can run as another user or on another host.
//!
//! The archive has `spec.json`, and the files that the specification names, all at the top level. A symbolic link to
//! `sha256:DIGEST` stands for an image that the host's store has.

use crate::Spec;
use crate::error::Error;
use crate::spec::{BootFile, DiskMode, Machine};
use pollux_fs::file_digest;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

/// The entry that holds the specification as JSON.
pub const SPEC_ENTRY: &str = "spec.json";
/// The start of the target of a link that stands for a stored image. The digest follows in hexadecimal.
pub const IMAGE_LINK_PREFIX: &str = "sha256:";

/// The path of a disk or a snapshot that an existing workload keeps.
const KEPT_PATH: &str = "kept";

/// What an entry other than [`SPEC_ENTRY`] holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    /// A file that is read only when the workload starts.
    BootFile,
    /// The image of a disk or a volume.
    Disk,
}

impl EntryKind {
    /// The names that an archive may use, for error messages.
    pub const NAMES: &str = "rootfs[N].tar, overlay[N].tar, bindN.tar, filesN.tar, snapshot, kernel, initrd, bios, secretN, diskN.img or volumeN.img";

    /// Returns `None` if no archive may have an entry with this name.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        let is_numbered = |prefix: &str, suffix: &str| {
            let number = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
            number.is_some_and(|number| number.parse::<u16>().is_ok_and(|parsed| parsed.to_string() == number))
        };
        match name {
            "rootfs.tar" | "overlay.tar" | "snapshot" | "kernel" | "initrd" | "bios" => Some(Self::BootFile),
            _ if ["rootfs", "overlay", "bind", "files"].iter().any(|prefix| is_numbered(prefix, ".tar")) => {
                Some(Self::BootFile)
            }
            _ if is_numbered("secret", "") => Some(Self::BootFile),
            _ if is_numbered("disk", ".img") || is_numbered("volume", ".img") => Some(Self::Disk),
            _ => None,
        }
    }
}

/// A specification with the files that a daemon needs for it.
#[derive(Clone, Debug)]
pub struct Archive {
    /// Names the files by their entries.
    spec: Spec,
    files: Vec<ArchiveFile>,
}

#[derive(Clone, Debug)]
struct ArchiveFile {
    entry: String,
    source: PathBuf,
    /// The SHA-256 digest in hexadecimal, if the caller knows it.
    digest: Option<String>,
}

impl Archive {
    /// Collects the boot files, replicated disks and volumes at the absolute paths in `spec`. A relative path names a
    /// file that the cluster already has. A shared disk keeps its path, and a volume without a source is created by the
    /// daemon. No workload may write to the disks until the archive is sent.
    ///
    /// Fails if a file cannot be opened, or is not a regular file: a root file system must be a tar archive.
    pub fn new(spec: &Spec) -> Result<Self, Error> {
        let mut spec = spec.clone();
        let mut files = Vec::new();
        add_boot_files(&mut files, &mut spec.machine)?;
        add_disks(&mut files, &mut spec.machine)?;
        Ok(Self { spec, files })
    }

    /// Returns `new` as the replacement of a workload's specification `old`. The workload keeps its disks, its
    /// volumes and its snapshot, so the result does not name their files.
    #[must_use]
    pub fn spec_for_update(old: &Spec, mut new: Spec) -> Spec {
        let mut kept: Vec<&mut PathBuf> = Vec::new();
        match &mut new.machine {
            Machine::Native(native) => {
                if let Machine::Native(old) = &old.machine {
                    native.inherit_volume_names(old);
                }
                kept.extend(&mut native.snapshot);
            }
            Machine::Riscv(vm) | Machine::Kvm(vm) => {
                let replicated = vm.disks.iter_mut().filter(|disk| disk.mode == DiskMode::Replicated);
                kept.extend(replicated.map(|disk| &mut disk.path));
                kept.extend(&mut vm.snapshot);
            }
        }
        for path in kept {
            *path = KEPT_PATH.into();
        }
        // `pollux inspect` prints the names of the cluster's own copies.
        let own_copies = old.machine.boot_files();
        for file in new.machine.boot_files_mut() {
            let own_copy = own_copies.iter().find(|copy| file.path.file_name() == Some(copy.as_os_str()));
            if let Some(own_copy) = own_copy
                && !file.path.exists()
            {
                file.path.clone_from(own_copy);
            }
        }
        new
    }

    /// Sets the SHA-256 digests that `digest_of` knows, in hexadecimal, which saves reading the files to compute them.
    pub fn set_known_digests(&mut self, digest_of: impl Fn(&Path) -> Option<String>) {
        for file in &mut self.files {
            file.digest = digest_of(&file.source);
        }
    }

    /// The name of the workload.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Writes the archive. `stored_images` are the digests of the images that the daemon has.
    ///
    /// Fails if a path in the specification is not UTF-8, if a file cannot be read, or if `to` cannot be written.
    pub fn write(&self, stored_images: &[String], to: &mut dyn Write) -> io::Result<()> {
        let mut builder = tar::Builder::new(to);
        let json = serde_json::to_vec(&self.spec)?;
        builder.append_data(&mut header(EntryType::Regular, json.len() as u64), SPEC_ENTRY, &json[..])?;
        for file in &self.files {
            match self.stored_digest(file, stored_images)? {
                Some(digest) => {
                    let target = format!("{IMAGE_LINK_PREFIX}{digest}");
                    builder.append_link(&mut header(EntryType::Symlink, 0), &file.entry, target)?;
                }
                None => builder.append_path_with_name(&file.source, &file.entry)?,
            }
        }
        builder.finish()
    }

    /// Returns the digest of `file` if it is one of `stored_images`.
    fn stored_digest(&self, file: &ArchiveFile, stored_images: &[String]) -> io::Result<Option<String>> {
        let is_image = self.spec.machine.image_files().contains(&PathBuf::from(&file.entry));
        if !is_image || stored_images.is_empty() {
            return Ok(None);
        }
        let digest = match &file.digest {
            Some(digest) => digest.clone(),
            None => file_digest(&file.source)?,
        };
        Ok(stored_images.contains(&digest).then_some(digest))
    }
}

fn header(kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header
}

/// Containers with the same root file system get one entry.
fn add_boot_files(files: &mut Vec<ArchiveFile>, machine: &mut Machine) -> Result<(), Error> {
    let paths = machine.boot_files();
    let is_in_cluster = |entry: &str| paths.iter().any(|path| path == Path::new(entry));
    // No container has such an index.
    let mut spare_entries = (1000..).map(|number| format!("rootfs{number}.tar")).filter(|entry| !is_in_cluster(entry));
    let is_root = |entry: &str| entry.starts_with("rootfs");
    for BootFile { mut entry, path, .. } in machine.boot_files_mut() {
        if is_root(&entry) && path.is_absolute() {
            if let Some(same) = files.iter().find(|file| is_root(&file.entry) && file.source == *path) {
                *path = PathBuf::from(&same.entry);
                continue;
            }
            // Another container keeps the file that it has shared with this one.
            if is_in_cluster(&entry) {
                entry = spare_entries.next().unwrap_or(entry);
            }
        }
        add_file(files, &entry, path)?;
    }
    Ok(())
}

fn add_disks(files: &mut Vec<ArchiveFile>, machine: &mut Machine) -> Result<(), Error> {
    let disks = match machine {
        Machine::Native(native) => {
            for (slot, volume) in native.volumes.iter_mut().enumerate() {
                add_file(files, &format!("volume{slot}.img"), &mut volume.source)?;
            }
            return Ok(());
        }
        Machine::Riscv(vm) | Machine::Kvm(vm) => &mut vm.disks,
    };
    for (slot, disk) in disks.iter_mut().enumerate() {
        match disk.mode {
            DiskMode::Replicated => add_file(files, &format!("disk{slot}.img"), &mut disk.path)?,
            DiskMode::Shared => {
                disk.path = disk.path.canonicalize().map_err(|error| file_error("find", &disk.path, &error))?;
            }
        }
    }
    Ok(())
}

/// Adds the file at `path` if that is absolute, and replaces `path` by the name of the entry.
fn add_file(files: &mut Vec<ArchiveFile>, entry: &str, path: &mut PathBuf) -> Result<(), Error> {
    if path.is_relative() {
        return Ok(());
    }
    check_readable(path).map_err(|error| file_error("copy", path, &error))?;
    let source = std::mem::replace(path, entry.into());
    files.push(ArchiveFile { entry: entry.into(), source, digest: None });
    Ok(())
}

fn check_readable(path: &Path) -> io::Result<()> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    File::open(path)?;
    Ok(())
}

fn file_error(verb: &str, path: &Path, cause: &io::Error) -> Error {
    Error::new(Error::without_hint(cause).code, format!("cannot {verb} {}: {cause}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorCode;
    use crate::spec::{Container, Native, VmSpec};

    fn vm_with_kernel(kernel: &Path) -> Spec {
        let vm = VmSpec { kernel: Some(kernel.into()), initrd: Some("initrd".into()), ..VmSpec::default() };
        Spec { machine: Machine::Riscv(vm), ..Spec::default() }
    }

    fn entries(archive: &Archive, stored_images: &[String]) -> Vec<(PathBuf, EntryType)> {
        let mut bytes = Vec::new();
        archive.write(stored_images, &mut bytes).unwrap();
        let mut reader = tar::Archive::new(&bytes[..]);
        let entries = reader.entries().unwrap().map(Result::unwrap);
        entries.map(|entry| (entry.path().unwrap().into_owned(), entry.header().entry_type())).collect()
    }

    #[test]
    fn stored_image_becomes_a_link_and_a_relative_path_is_not_sent() {
        let kernel = tempfile::NamedTempFile::new().unwrap();
        let archive = Archive::new(&vm_with_kernel(kernel.path())).unwrap();
        let expected = |kind| [(SPEC_ENTRY.into(), EntryType::Regular), ("kernel".into(), kind)];
        assert_eq!(entries(&archive, &["other".into()]), expected(EntryType::Regular));
        assert_eq!(entries(&archive, &[file_digest(kernel.path()).unwrap()]), expected(EntryType::Symlink));
    }

    #[test]
    fn shared_root_file_system_is_sent_once_and_replaces_no_kept_one() {
        let root = tempfile::NamedTempFile::new().unwrap();
        let archive_of = |paths: [&Path; 2]| {
            let containers = paths.map(|path| Container { rootfs: Some(path.into()), ..Container::default() }).into();
            let machine = Machine::Native(Native { containers, ..Native::default() });
            Archive::new(&Spec { machine, ..Spec::default() }).unwrap()
        };
        let shared = archive_of([root.path(); 2]);
        assert_eq!(entries(&shared, &[]).len(), 2);
        assert_eq!(shared.spec.machine.boot_files(), [Path::new("rootfs0.tar")]);
        let changed = archive_of([root.path(), Path::new("rootfs0.tar")]);
        assert_eq!(changed.spec.machine.boot_files(), ["rootfs1000.tar", "rootfs0.tar"].map(Path::new));
        assert_eq!(EntryKind::of("rootfs1000.tar"), Some(EntryKind::BootFile));
    }

    #[test]
    fn missing_file_and_directory_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let missing = Archive::new(&vm_with_kernel(&directory.path().join("absent")));
        assert_eq!(missing.unwrap_err().code, ErrorCode::NotFound);
        assert!(Archive::new(&vm_with_kernel(directory.path())).is_err());
    }
}
