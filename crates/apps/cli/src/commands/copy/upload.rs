//! Sends local files, or the entries of a tar archive, to a guest.

use super::Target;
use anyhow::{Context, Result, bail, ensure};
use pollux_api::Error;
use pollux_libos::file_transfer::{DATA_BYTES, EntryKind, FileEntry, FileRequest};
use pollux_replica::ErrorExt;
use pollux_replica::file_session::FileSession;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use tar::EntryType;

const MODE_BITS: u32 = 0o7777;
const NS_PER_SECOND: i64 = 1_000_000_000;

fn to_bytes(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().into()
}

struct Uploader<'a> {
    session: &'a mut FileSession,
    /// The directories so far. They get their modes and times last, because their entries could not be added otherwise.
    directories: Vec<FileEntry>,
}

impl Uploader<'_> {
    /// `data` is read only for a regular file.
    fn send(&mut self, mut entry: FileEntry, data: &mut dyn Read) -> Result<()> {
        let mut remaining = if let EntryKind::File { size } = entry.kind { size } else { 0 };
        if entry.kind == EntryKind::Directory {
            self.directories.push(entry.clone());
            entry.mode |= 0o700;
        }
        self.session.send(&FileRequest::Create(entry))?;
        while remaining > 0 {
            let mut bytes = vec![0; remaining.min(DATA_BYTES as u64) as usize];
            data.read_exact(&mut bytes)?;
            remaining -= bytes.len() as u64;
            self.session.send(&FileRequest::Data(bytes))?;
        }
        Ok(())
    }

    fn finish(self) -> Result<()> {
        for directory in self.directories.into_iter().rev() {
            self.session.send(&FileRequest::Create(directory))?;
        }
        self.session.finish()
    }
}

/// Copies `source` and all below it. Follows no symbolic link.
pub fn send_tree(session: &mut FileSession, source: &Path, target: &Target, keeps_owners: bool) -> Result<()> {
    let mut uploader = Uploader { session, directories: Vec::new() };
    let mut pending = vec![(source.to_owned(), target.path.clone())];
    let mut first_names = BTreeMap::new();
    while let Some((from, to)) = pending.pop() {
        let context = || format!("cannot read {}", from.display());
        let metadata = from.symlink_metadata().with_context(context)?;
        let id = (metadata.dev(), metadata.ino());
        let mut data: Box<dyn Read> = Box::new(io::empty());
        let kind = if metadata.is_dir() {
            for child in fs::read_dir(&from).with_context(context)? {
                let child = child.with_context(context)?;
                pending.push((child.path(), to.join(child.file_name())));
            }
            EntryKind::Directory
        } else if metadata.is_symlink() {
            EntryKind::Symlink(to_bytes(&fs::read_link(&from).with_context(context)?))
        } else if let Some(first) = first_names.get(&id) {
            EntryKind::HardLink(Vec::clone(first))
        } else if metadata.is_file() {
            if metadata.nlink() > 1 {
                first_names.insert(id, to_bytes(&to));
            }
            data = Box::new(File::open(&from).with_context(context)?);
            EntryKind::File { size: metadata.len() }
        } else if metadata.file_type().is_fifo() {
            EntryKind::Fifo
        } else {
            ensure!(from != source, "it is a device or a socket");
            tracing::warn!("skipping {}: it is a device or a socket", from.display());
            continue;
        };
        if target.takes_contents && from == source {
            continue;
        }
        let entry = FileEntry {
            path: to_bytes(&to),
            kind,
            mode: metadata.mode() & MODE_BITS,
            owner: keeps_owners.then_some((metadata.uid(), metadata.gid())),
            modified_ns: metadata.mtime().saturating_mul(NS_PER_SECOND).saturating_add(metadata.mtime_nsec()),
        };
        uploader.send(entry, &mut data)?;
    }
    uploader.finish()
}

/// Returns a name in an archive without its leading `/` and `.`.
fn relative_path(name: &Path) -> Result<PathBuf> {
    ensure!(!name.components().any(|part| part == Component::ParentDir), "{name:?} leaves the destination");
    Ok(name.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Unpacks an archive, with its owners, in a directory of the guest.
pub fn send_archive(session: &mut FileSession, archive: impl Read, directory: &Path) -> Result<()> {
    let mut uploader = Uploader { session, directories: Vec::new() };
    let mut known_directories = BTreeSet::from([PathBuf::new()]);
    let limit = pollux_fs::HeaderLimit::with_sparse_files();
    let mut archive = tar::Archive::new(limit.reader(archive));
    for member in limit.entries(archive.entries()?) {
        let hint = "it must be a tar archive without compression";
        let mut member =
            member.map_err(|error| Error::from_chain(&error).context("cannot read the archive").hint(hint))?;
        let name = relative_path(&member.path()?)?;
        let header = member.header();
        let link = || member.link_name()?.context("a link has no target");
        let kind = match header.entry_type() {
            EntryType::XGlobalHeader => continue,
            _ if name.as_os_str().is_empty() => continue,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                EntryKind::File { size: member.size() }
            }
            EntryType::Directory => EntryKind::Directory,
            EntryType::Symlink => EntryKind::Symlink(to_bytes(&link()?)),
            EntryType::Link => EntryKind::HardLink(to_bytes(&directory.join(relative_path(&link()?)?))),
            EntryType::Fifo => EntryKind::Fifo,
            _ => bail!("{name:?} is a device"),
        };
        let entry = FileEntry {
            path: to_bytes(&directory.join(&name)),
            kind,
            mode: header.mode()? & MODE_BITS,
            owner: Some((header.uid()?.try_into()?, header.gid()?.try_into()?)),
            modified_ns: i64::try_from(header.mtime()?)?.saturating_mul(NS_PER_SECOND),
        };
        // An archive need not list the parents of its files.
        for parent in Vec::from_iter(name.ancestors().skip(1)).into_iter().rev() {
            let path = directory.join(parent);
            if known_directories.insert(parent.into())
                && uploader.session.stat(&path.to_string_lossy(), true)?.is_none()
            {
                let implied =
                    FileEntry { path: to_bytes(&path), kind: EntryKind::Directory, mode: 0o755, owner: None, ..entry };
                uploader.send(implied, &mut io::empty())?;
            }
        }
        if entry.kind == EntryKind::Directory {
            known_directories.insert(name);
        }
        uploader.send(entry, &mut member)?;
    }
    uploader.finish()
}
