//! Converts between volumes and tar archives.
//!
//! Source: POSIX.1-2017, pax; GNU long names; star's `SCHILY.xattr` records; `LIBARCHIVE.xattr` in libarchive's tar(5).

use super::builder::{Builder, build};
use super::{Capacity, Result, Volume, VolumeError, file_error};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use pollux_api::{Error, ErrorCode};
use pollux_volume::{BLOCK_BYTES, FileMetadata, ROOT, Record, VolumeInode, Xattrs, extents};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tar::EntryType;

const XATTR_PREFIX: &str = "SCHILY.xattr.";
/// For an attribute with a percent-encoded name, and a value in base64. GNU tar skips it with a warning.
const ENCODED_XATTR_PREFIX: &str = "LIBARCHIVE.xattr.";
const ESCAPED_IN_NAMES: &AsciiSet = &CONTROLS.add(b'%').add(b'=');
pub(super) const NS_PER_SECOND: u64 = 1_000_000_000;
/// The `S_IFMT` values of inode(7). An archive cannot have sockets.
const FILE_TYPES: [(u32, EntryType); 8] = [
    (1, EntryType::Fifo),
    (2, EntryType::Char),
    (4, EntryType::Directory),
    (6, EntryType::Block),
    (8, EntryType::Regular),
    (8, EntryType::Continuous),
    (8, EntryType::GNUSparse),
    (10, EntryType::Symlink),
];

/// The content of a regular file, followed by endless zeros.
struct FileReader<'a> {
    volume: &'a Volume,
    node: &'a VolumeInode,
    path: &'a Path,
    next_page: u64,
    buffer: io::Cursor<Vec<u8>>,
}

impl Read for FileReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.buffer.position() == self.buffer.get_ref().len() as u64 {
            let next = extents(self.node.blocks.range(self.next_page..u64::MAX)).next();
            let (data, is_intact) = match next.filter(|extent| extent.page == self.next_page) {
                Some(extent) => self.volume.read(extent).map_err(io::Error::other)?,
                None if (self.volume.is_cancelled)() => return Err(io::Error::other(VolumeError::Cancelled)),
                None => (vec![0; BLOCK_BYTES as usize], true),
            };
            if !is_intact {
                let file = self.path.into();
                let offset = self.next_page * BLOCK_BYTES;
                return Err(io::Error::other(VolumeError::DamagedFile { file, offset }));
            }
            self.next_page += data.len() as u64 / BLOCK_BYTES;
            self.buffer = io::Cursor::new(data);
        }
        self.buffer.read(to)
    }
}

/// Returns the pax records for extended attributes.
fn encode_xattrs(xattrs: &Xattrs) -> BTreeMap<String, Vec<u8>> {
    let mut records = BTreeMap::new();
    for (name, value) in xattrs {
        // The `tar` crate ends a record at any newline, and its key at the first `=`.
        if let Ok(name) = str::from_utf8(name)
            && !name.contains(['\n', '='])
            && !value.contains(&b'\n')
        {
            records.insert(format!("{XATTR_PREFIX}{name}"), value.clone());
        } else {
            let name = percent_encode(name, ESCAPED_IN_NAMES);
            records.insert(format!("{ENCODED_XATTR_PREFIX}{name}"), STANDARD_NO_PAD.encode(value).into());
        }
    }
    records
}

impl Volume {
    /// Writes inode `id` as `name`, and everything below it, as a tar archive. Holes are written as zeros.
    ///
    /// Fails if `to` cannot be written, or with a wrapped [`VolumeError`] if a file is damaged or unreadable, or the
    /// read is cancelled. `to` then has only a part of the files.
    pub fn export(&self, id: u64, name: &Path, to: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(to);
        let mut link_counts = BTreeMap::<u64, u64>::new();
        for id in self.tree.nodes.values().flat_map(|node| node.entries().ids()) {
            *link_counts.entry(id).or_default() += 1;
        }
        let mut first_names = BTreeMap::<u64, PathBuf>::new();
        for (path, id, node) in self.walk(id, name.into()) {
            // The library drops "./" only from short names. With a mix, GNU tar sets a directory's time too early.
            let path = path.strip_prefix(".").ok().filter(|rest| *rest != Path::new("")).unwrap_or(&path).to_owned();
            // A guest can make paths very long, so only those are kept that a hard link needs.
            let has_links = link_counts.get(&id).is_some_and(|count| *count > 1);
            let first_name = if has_links { first_names.entry(id).or_insert_with(|| path.clone()) } else { &path };
            let content = FileReader { volume: self, node, path: &path, next_page: 0, buffer: Default::default() };
            append_entry(&mut archive, &path, first_name, &node.meta, node.xattrs(), content)?;
        }
        archive.into_inner()?.flush()
    }
}

/// Appends the file `path`, which is a hard link unless it is the file's `first_name`. A socket is left out. Fails if a
/// regular file's `content` is shorter than its size.
pub(super) fn append_entry(
    archive: &mut tar::Builder<impl Write>,
    path: &Path,
    first_name: &Path,
    meta: &FileMetadata,
    xattrs: &Xattrs,
    content: impl Read,
) -> io::Result<()> {
    let Some(&(_, kind)) = FILE_TYPES.iter().find(|(bits, _)| *bits == meta.mode >> 12) else { return Ok(()) };
    let kind = if first_name == path { kind } else { EntryType::Link };
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(meta.mode & 0o7777);
    header.set_uid(meta.uid.into());
    header.set_gid(meta.gid.into());
    header.set_mtime(meta.times[1].cast_signed().max(0).cast_unsigned() / NS_PER_SECOND);
    header.set_size(if kind.is_file() { meta.size } else { 0 });
    if matches!(kind, EntryType::Char | EntryType::Block) {
        header.set_device_major((meta.size >> 8) as u32)?;
        header.set_device_minor(meta.size as u32 & 0xff)?;
    }
    let records = encode_xattrs(xattrs);
    archive.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;
    let mut content = content.take(header.size()?);
    match kind {
        EntryType::Link => archive.append_link(&mut header, path, first_name)?,
        // `append_link` would normalise a target that fits into the header.
        EntryType::Symlink if header.set_link_name_literal(&meta.target).is_err() => {
            archive.append_link(&mut header, path, OsStr::from_bytes(&meta.target))?;
        }
        _ => archive.append_data(&mut header, path, &mut content)?,
    }
    if content.limit() > 0 { Err(io::Error::other("the file has shrunk while it was read")) } else { Ok(()) }
}

/// Creates an image from a tar archive, which errors call `name`.
///
/// Fails with `Size` for an invalid capacity, with `Full` if the files do not fit, and with `File` if the archive is
/// invalid or truncated, or after an I/O error. It leaves no partial image.
pub fn import(image: &Path, capacity: Capacity, archive: impl Read, name: &Path) -> Result<()> {
    build(image, capacity, |builder| {
        builder.set_inode(ROOT, implicit_directory(), Xattrs::new(), name)?;
        let limit = pollux_fs::HeaderLimit::with_sparse_files();
        let mut archive = tar::Archive::new(limit.reader(archive));
        for entry in limit.entries(archive.entries().map_err(file_error(name))?) {
            add_entry(builder, entry.map_err(file_error(name))?)?;
        }
        // An archive ends with two blocks of zeros, of which the reader has taken one.
        let truncated = |_| file_error(name)(io::Error::other("the archive is truncated"));
        archive.into_inner().read_exact(&mut [0; 512]).map_err(truncated)
    })
}

fn implicit_directory() -> FileMetadata {
    FileMetadata { mode: 0o40_755, ..FileMetadata::default() }
}

fn add_entry(builder: &mut Builder<'_>, mut entry: tar::Entry<'_, impl Read>) -> Result<()> {
    let kind = entry.header().entry_type();
    let bytes = entry.path_bytes().into_owned();
    if kind.is_pax_global_extensions() {
        return Ok(());
    }
    let path = Path::new(OsStr::from_bytes(&bytes));
    let mut parts = bytes.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    let last = parts.next_back();
    let mut directory = ROOT;
    for name in parts {
        let existing = builder.tree.nodes[&directory].entries().get(name);
        let id = existing.unwrap_or(builder.tree.next_id);
        if existing.is_none() {
            builder.set_inode(id, implicit_directory(), Xattrs::new(), path)?;
            builder.apply(&Record::Link { directory, name, id }, path)?;
        }
        directory = id;
    }
    let id = if kind.is_hard_link() {
        let target = builder.tree.lookup(&entry.link_name_bytes().unwrap_or_default());
        target.ok_or_else(|| file_error(path)(io::Error::other("the target of the hard link is missing")))?
    } else {
        // A later entry replaces an earlier one, but a directory keeps its content.
        let kept = builder.tree.lookup(&bytes).filter(|id| builder.tree.nodes[id].is_directory());
        let id = kept.unwrap_or(builder.tree.next_id);
        let (meta, xattrs) = attributes(&mut entry).map_err(file_error(path))?;
        builder.set_inode(id, meta, xattrs, path)?;
        if builder.tree.nodes[&id].is_file() {
            builder.add_data(id, entry, path)?;
        }
        id
    };
    last.map_or(Ok(()), |name| builder.apply(&Record::Link { directory, name, id }, path))
}

pub(super) fn attributes(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<(FileMetadata, Xattrs)> {
    let mut xattrs = Xattrs::new();
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let hint =
            "if an attribute's value has a newline, unpack the archive, and create the volume from the directory";
        let extension = extension.map_err(|error| io::Error::other(Error::without_hint(&error).hint(hint)))?;
        if extension.key_bytes().starts_with(b"GNU.sparse.") {
            let error = Error::new(ErrorCode::Failed, "sparse files in pax format are not supported")
                .hint("use tar --format=gnu");
            return Err(io::Error::other(error));
        }
        if let Some(name) = extension.key_bytes().strip_prefix(XATTR_PREFIX.as_bytes()) {
            xattrs.insert(name.to_vec(), extension.value_bytes().to_vec());
        } else if let Some(name) = extension.key_bytes().strip_prefix(ENCODED_XATTR_PREFIX.as_bytes()) {
            let text = extension.value().map_err(io::Error::other)?;
            let value = STANDARD_NO_PAD.decode(text.trim_end_matches('=')).map_err(io::Error::other)?;
            xattrs.insert(percent_decode(name).collect(), value);
        }
    }
    // An export has the workload's own ACLs.
    xattrs.retain(|name, _| super::directory::is_copied_xattr(name) || name.starts_with(b"system.posix_acl_"));
    let header = entry.header();
    let kind = FILE_TYPES.iter().find(|(_, kind)| *kind == header.entry_type());
    let &(bits, kind) = kind.ok_or_else(|| io::Error::other("unknown entry type"))?;
    let size = match kind {
        EntryType::Char | EntryType::Block => {
            u64::from(header.device_major()?.unwrap_or(0)) << 8 | u64::from(header.device_minor()?.unwrap_or(0) & 0xff)
        }
        _ => entry.size(),
    };
    let meta = FileMetadata {
        mode: bits << 12 | header.mode()? & 0o7777,
        uid: header.uid()?.try_into().map_err(io::Error::other)?,
        gid: header.gid()?.try_into().map_err(io::Error::other)?,
        times: [header.mtime()?.saturating_mul(NS_PER_SECOND).min(i64::MAX as u64); 3],
        size,
        target: if kind.is_symlink() { entry.link_name_bytes().unwrap_or_default().into_owned() } else { Vec::new() },
    };
    Ok((meta, xattrs))
}
