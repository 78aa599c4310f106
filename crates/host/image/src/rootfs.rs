//! Packs host files into the tar archive that `pollux-libos` uses as the root file system of a sandboxed process
//! (native workload).

use crate::config::{CONFIG_FILE_NAME, ImageConfig};
use crate::libraries::{self, HostGuestPath};
use crate::tree::{LayerTree, TreeError};
use rustix::fs::FsWord;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use tar::{EntryType, Header};

/// What a dynamically linked program reads at startup besides its libraries.
const RUNTIME_FILES: [&str; 2] = ["/etc/ld.so.cache", "/usr/lib/locale/C.utf8"];

/// The file systems whose files the kernel generates: proc, sysfs, cgroup, cgroup2 and devpts. Source: statfs(2).
const KERNEL_FILE_SYSTEMS: [FsWord; 5] = [0x9fa0, 0x6265_6572, 0x0027_e0eb, 0x6367_7270, 0x1cd1];

/// Returns a tar archive of `directory`, sorted by name.
///
/// Hard links, symlinks, modes, numeric owners and modification times are kept. Sockets are skipped. A mount of
/// a file system that the kernel generates, such as `/proc`, becomes an empty directory.
///
/// # Errors
///
/// Fails if `directory` is not one, or if a file in it cannot be read. The message names the file.
pub fn pack_directory(directory: &Path) -> io::Result<Vec<u8>> {
    let mut archive = Archive::new(Vec::new());
    archive.add(&directory.join("."), Path::new("."))?;
    archive.finish()
}

/// Returns a tar archive of a directory as [`pack_directory`] does, or of a single file under its own name. A symbolic
/// link at `path` itself is followed.
///
/// # Errors
///
/// Fails if a file cannot be read. The message names the file.
pub fn pack_host_files(path: &Path) -> io::Result<Vec<u8>> {
    let source = path.canonicalize().map_err(pack_error(path))?;
    if source.is_dir() {
        return pack_directory(&source);
    }
    let mut archive = Archive::new(Vec::new());
    archive.add(&source, Path::new(path.file_name().unwrap_or_default()))?;
    archive.finish()
}

/// A directory that [`pack_container_root`] adds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EmptyDirectory {
    /// Relative to the root.
    pub name: PathBuf,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// Writes a tar archive of the container image that is mounted at `root`, as this process sees it, and of `directories`.
///
/// It leaves out the files at `mount_points`, and the content of the directories there. A file or a directory that this
/// user cannot read is empty in the archive.
///
/// # Errors
///
/// Fails if `to` does, or if a file cannot be read for another reason. The message names the file.
pub fn pack_container_root(
    root: &Path,
    mount_points: BTreeSet<PathBuf>,
    directories: &[EmptyDirectory],
    to: impl Write,
) -> io::Result<()> {
    let mut archive = Archive { mount_points, ignores_denied: true, ..Archive::new(to) };
    archive.add(root, Path::new("."))?;
    for EmptyDirectory { name, uid, gid, mode } in directories {
        let mut header = directory_header(*mode);
        header.set_uid((*uid).into());
        header.set_gid((*gid).into());
        archive.builder.append_data(&mut header, name, io::empty())?;
    }
    archive.finish()?.flush()
}

/// Returns a tar archive in which `program` runs under its absolute path.
///
/// For a dynamically linked x86-64 program the archive also has the interpreter, the libraries, `/etc/ld.so.cache` and the
/// `C.utf8` locale. Symlinks are replaced by their targets. A library that the host lacks is left out, and the
/// interpreter reports it at startup. Nothing is executed.
///
/// # Errors
///
/// Fails if `program` is not a regular file, or if a file cannot be read. The message names the file.
pub fn pack_program(program: &Path) -> io::Result<Vec<u8>> {
    let program = std::path::absolute(program).map_err(pack_error(program))?;
    if !fs::metadata(&program).map_err(pack_error(&program))?.is_file() {
        return Err(pack_error(&program)(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")));
    }
    let root = Path::new("/");
    let mut files = libraries::needed_by(root, &program, &libraries::host_directories());
    if !files.is_empty() {
        let runtime = RUNTIME_FILES.into_iter().map(|path| HostGuestPath::in_root(root, Path::new(path)));
        files.extend(runtime.filter(|file| file.host.exists()));
    }
    let mut archive = Archive { follows_symlinks: true, ..Archive::new(Vec::new()) };
    for HostGuestPath { host, guest } in [HostGuestPath::in_root(root, &program)].into_iter().chain(files) {
        let name = archive.resolve_dots(&guest)?;
        archive.add(&host, &name)?;
    }
    archive.finish()
}

/// Returns the archive `root` with the archive `overlay` applied as a layer of a container image.
///
/// # Errors
///
/// Fails if an archive is invalid, or if a parent of a file in the overlay is no directory.
pub fn apply_overlay(root: &[u8], overlay: &[u8]) -> Result<Vec<u8>, TreeError> {
    let mut tree = LayerTree::default();
    let mut merged = Vec::with_capacity(root.len() + overlay.len());
    [root, overlay].into_iter().try_for_each(|layer| tree.add_layer(io::Cursor::new(layer)))?;
    let config = serde_json::to_vec(&ImageConfig::from_archive(root)).map_err(io::Error::from)?;
    tree.write((CONFIG_FILE_NAME, &config), &mut merged)?;
    Ok(merged)
}

/// Writes a tar archive of `trees`, given as host path and name in the archive, with all files owned by the superuser.
pub(crate) fn pack_as_root(trees: &[(PathBuf, PathBuf)], to: impl Write) -> io::Result<()> {
    let mut archive = Archive { keeps_owners: false, ..Archive::new(to) };
    trees.iter().try_for_each(|(path, name)| archive.add(path, name))?;
    archive.finish()?.flush()
}

fn directory_header(mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Directory);
    header.set_mode(mode);
    header.set_size(0);
    header
}

fn pack_error(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot pack {}: {error}", path.display()))
}

/// Returns whether `directory` is a mount point of one of the [`KERNEL_FILE_SYSTEMS`].
fn is_kernel_mount(directory: &Path, metadata: &Metadata) -> io::Result<bool> {
    if !KERNEL_FILE_SYSTEMS.contains(&rustix::fs::statfs(directory)?.f_type) {
        return Ok(false);
    }
    Ok(directory.join("..").metadata()?.dev() != metadata.dev())
}

/// A tar archive writer. `tar::Builder::append_dir_all` is unsuitable: it would copy hard links, fail at sockets, and
/// write sparse entries, which libos rejects.
struct Archive<W: Write> {
    builder: tar::Builder<W>,
    follows_symlinks: bool,
    keeps_owners: bool,
    /// Whether a file or a directory without permission to read it counts as empty.
    ignores_denied: bool,
    mount_points: BTreeSet<PathBuf>,
    names: BTreeSet<PathBuf>,
    /// The first archived name of each file with several hard links, by device and inode number.
    hard_links: BTreeMap<(u64, u64), PathBuf>,
}

impl<W: Write> Archive<W> {
    fn new(to: W) -> Self {
        Self {
            builder: tar::Builder::new(to),
            follows_symlinks: false,
            keeps_owners: true,
            ignores_denied: false,
            mount_points: Default::default(),
            names: Default::default(),
            hard_links: Default::default(),
        }
    }

    fn finish(self) -> io::Result<W> {
        self.builder.into_inner()
    }

    /// Returns the entry name for an absolute path. Adds each directory that the path leaves with `..`,
    /// because the guest traverses it.
    fn resolve_dots(&mut self, path: &Path) -> io::Result<PathBuf> {
        let mut name = PathBuf::new();
        for component in path.components() {
            match component {
                Component::Normal(part) => name.push(part),
                Component::ParentDir if name.parent().is_some() => {
                    self.builder.append_data(&mut directory_header(0o755), &name, io::empty())?;
                    name.pop();
                }
                _ => {}
            }
        }
        Ok(name)
    }

    /// Adds the file or tree at `path` as `name`, unless that name is in the archive.
    fn add(&mut self, path: &Path, name: &Path) -> io::Result<()> {
        let metadata = if self.follows_symlinks { path.metadata() } else { path.symlink_metadata() };
        let Some(metadata) = self.unless_denied(metadata).map_err(pack_error(path))? else { return Ok(()) };
        let is_top = name == Path::new(".");
        let is_mounted = !is_top && self.mount_points.contains(path);
        if metadata.file_type().is_socket() || (is_mounted && !metadata.is_dir()) || !self.names.insert(name.to_owned())
        {
            return Ok(());
        }
        self.add_entry(path, name, &metadata).map_err(pack_error(path))?;
        if metadata.is_dir()
            && !is_mounted
            && (is_top || !is_kernel_mount(path, &metadata).map_err(pack_error(path))?)
        {
            let children: io::Result<BTreeSet<_>> =
                fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
            let name = name.strip_prefix(".").unwrap_or(name);
            for child in self.unless_denied(children).map_err(pack_error(path))?.unwrap_or_default() {
                self.add(&path.join(&child), &name.join(&child))?;
            }
        }
        Ok(())
    }

    fn unless_denied<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if self.ignores_denied && error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
            result => result.map(Some),
        }
    }

    fn add_entry(&mut self, path: &Path, name: &Path, metadata: &Metadata) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_metadata(metadata);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_size(0);
        if !self.keeps_owners {
            header.set_uid(0);
            header.set_gid(0);
        }
        if !metadata.is_dir() && metadata.nlink() > 1 {
            let first = self.hard_links.entry((metadata.dev(), metadata.ino())).or_insert_with(|| name.into());
            if first != name {
                header.set_entry_type(EntryType::Link);
                return self.builder.append_link(&mut header, name, first);
            }
        }
        if metadata.is_symlink() {
            return self.builder.append_link(&mut header, name, path.read_link()?);
        }
        header.set_device_major(rustix::fs::major(metadata.rdev()))?;
        header.set_device_minor(rustix::fs::minor(metadata.rdev()))?;
        // The size comes from the bytes that were read, because the file may have changed since `stat`.
        let content =
            if metadata.is_file() { self.unless_denied(fs::read(path))?.unwrap_or_default() } else { Vec::new() };
        header.set_size(content.len() as u64);
        self.builder.append_data(&mut header, name, &content[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::process::Command;

    fn entries(archive: &[u8]) -> BTreeMap<PathBuf, (Header, Option<PathBuf>)> {
        let describe = |entry: io::Result<tar::Entry<'_, &[u8]>>| {
            let entry = entry.expect("read the entry");
            let link = entry.link_name().expect("read the link name").map(Into::into);
            (entry.path().expect("read the path").into(), (entry.header().clone(), link))
        };
        tar::Archive::new(archive).entries().expect("read the archive").map(describe).collect()
    }

    #[test]
    fn directory_keeps_links_modes_and_owners_and_skips_sockets() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path_of = |name: &str| directory.path().join(name);
        let long_name = "x".repeat(150);
        fs::write(path_of("a"), "data").expect("write the file");
        fs::set_permissions(path_of("a"), fs::Permissions::from_mode(0o4750)).expect("set the mode");
        fs::hard_link(path_of("a"), path_of(&long_name)).expect("create the hard link");
        fs::create_dir(path_of("d")).expect("create the directory");
        symlink(format!("../{long_name}"), path_of("d/link")).expect("create the symlink");
        let _socket = std::os::unix::net::UnixListener::bind(path_of("socket")).expect("bind the socket");

        let found = entries(&pack_directory(directory.path()).expect("pack the directory"));
        assert!(found.keys().eq([".", "a", "d", "d/link", &long_name].map(Path::new)), "{found:?}");
        let file = &found[Path::new("a")].0;
        let uid = path_of("a").metadata().expect("stat the file").uid();
        assert_eq!((file.mode().ok(), file.size().ok(), file.uid().ok()), (Some(0o4750), Some(4), Some(uid.into())));
        let link = |name: &str| (found[Path::new(name)].0.entry_type(), found[Path::new(name)].1.clone());
        assert_eq!(link(&long_name), (EntryType::Link, Some("a".into())));
        assert_eq!(link("d/link"), (EntryType::Symlink, Some(format!("../{long_name}").into())));
        let error = pack_directory(&path_of("a")).expect_err("a file is not a directory").to_string();
        assert!(error.starts_with("cannot pack /"), "{error}");
    }

    #[test]
    fn container_root_lacks_what_is_mounted_in_it() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let path_of = |name: &str| root.path().join(name);
        fs::create_dir(path_of("secrets")).expect("create the directory");
        for name in ["program", "hosts", "secrets/token"] {
            fs::write(path_of(name), "data").expect("write the file");
        }
        let volume = EmptyDirectory { name: "volume".into(), uid: 5, gid: 6, mode: 0o2775 };
        let mut archive = Vec::new();
        pack_container_root(root.path(), ["hosts", "secrets"].map(path_of).into(), &[volume], &mut archive)
            .expect("pack the root");
        let found = entries(&archive);
        assert!(found.keys().eq([".", "program", "secrets", "volume"].map(Path::new)), "{found:?}");
        let volume = &found[Path::new("volume")].0;
        assert_eq!((volume.gid().ok(), volume.mode().ok()), (Some(6), Some(0o2775)));
    }

    #[test]
    fn mounts_of_the_kernel_stay_empty() {
        let mut archive = Archive::new(Vec::new());
        for name in ["proc", "sys"] {
            archive.add(&Path::new("/").join(name), Path::new(name)).expect("pack the mount point");
        }
        let found = entries(&archive.finish().expect("finish the archive"));
        assert!(found.keys().eq(["proc", "sys"].map(Path::new)), "{found:?}");
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn program_comes_with_its_libraries_and_no_other_host_files() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let base = directory.path().canonicalize().expect("canonicalize the path");
        let script = r#"set -e; mkdir bin lib
            echo 'int inner(void) { return 0; }' | cc -xc - -shared -o lib/libinner.so
            echo 'int inner(); int outer(void) { return inner(); }' |
                cc -xc - -shared -o lib/libouter.so -Llib -linner -Wl,-rpath,'$ORIGIN'
            echo 'int bait;' | cc -xc - -shared -o bait.so -Wl,-soname,/etc/passwd
            echo 'int outer(); int main(void) { return outer(); }' |
                cc -xc - -xnone -o bin/main -Llib -louter -Wl,--no-as-needed bait.so -Wl,-rpath,'$ORIGIN/../lib'
            ln -s bin/main link"#;
        let status = Command::new("sh").args(["-c", script]).current_dir(&base).status();
        assert!(status.expect("run the shell").success());

        // Through the symlink, the guest's `$ORIGIN` is one level higher than the host's.
        for (program, lib) in [("bin/main", base.join("lib")), ("link", base.with_file_name("lib"))] {
            let found = entries(&pack_program(&base.join(program)).expect("pack the program"));
            let has = |path: &Path| {
                found
                    .get(path.strip_prefix("/").expect("the path is absolute"))
                    .is_some_and(|entry| entry.0.entry_type().is_file())
            };
            for path in [
                base.join(program),
                lib.join("libouter.so"),
                lib.join("libinner.so"),
                "/lib64/ld-linux-x86-64.so.2".into(),
            ] {
                assert!(has(&path), "{path:?} is not among {:?}", found.keys());
            }
            assert!(found.keys().any(|name| name.ends_with("libc.so.6")));
            assert!(!has(Path::new("/etc/passwd")));
        }
        assert!(pack_program(&base).is_err() && pack_program(&base.join("missing")).is_err());
    }
}
