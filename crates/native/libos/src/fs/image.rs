//! Loads the root file system from a `tar` archive, as produced by `tar`, `docker export` and OCI layers.
//!
//! File data is not copied: each file refers to its range in the archive. Malformed input yields an error
//! with its offset, never a panic. A later entry replaces an earlier one with the same name.
//!
//! Source: POSIX.1-2017, pax, "ustar Interchange Format" and "pax Extended Header"; GNU long names (`L`, `K`)
//! and base-256 numbers; star's `SCHILY.xattr` records.

use crate::fs::contents::FileContents;
use crate::fs::vfs::{Device, InodeData, S_IFBLK, S_IFCHR, S_IFDIR, S_IFIFO, S_IFLNK, S_IFREG, Vfs};
use crate::ids::Ino;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;

const BLOCK: usize = 512;

/// The error returned when a root image cannot be loaded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RootImageError {
    /// Byte offset of the invalid entry in its archive. `None` if a mount has failed.
    pub offset: Option<usize>,
    /// Description of the problem.
    pub reason: &'static str,
    /// Name of the entry, if known, or the mount point.
    pub name: String,
}

impl fmt::Display for RootImageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { offset, reason, name } = self;
        match offset {
            Some(offset) => write!(f, "cannot load the root image: {reason} at byte {offset} (entry \"{name}\")"),
            None => write!(f, "cannot mount {name}: {reason}"),
        }
    }
}

impl core::error::Error for RootImageError {}

/// Overrides for the next entry, from pax and GNU headers.
#[derive(Default)]
struct ExtendedHeader {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    xattrs: pollux_volume::Xattrs,
}

/// Parses an octal number, or a base-256 number if the top bit is set.
fn parse_number(field: &[u8]) -> Option<u64> {
    if field.first()? & 0x80 != 0 {
        let mut digits = field.iter().skip(1);
        return digits.try_fold(u64::from(field[0] & 0x7f), |n, &byte| n.checked_mul(256)?.checked_add(byte.into()));
    }
    let mut digits = field.iter().skip_while(|&&byte| byte == b' ').take_while(|byte| (b'0'..=b'7').contains(byte));
    digits.try_fold(0u64, |n, &byte| n.checked_mul(8)?.checked_add(u64::from(byte - b'0')))
}

fn until_nul(field: &[u8]) -> &[u8] {
    field.split(|&byte| byte == 0).next().unwrap_or(&[])
}

/// Parses a sequence of `LENGTH KEY=VALUE\n` records.
fn parse_pax(mut records: &[u8], overrides: &mut ExtendedHeader) {
    while let Some(space) = records.iter().position(|&byte| byte == b' ') {
        let len = core::str::from_utf8(&records[..space]).ok().and_then(|len| len.parse::<usize>().ok());
        let Some(len) = len.filter(|&len| len > space + 1 && len <= records.len()) else { return };
        let record = &records[space + 1..len - 1];
        records = &records[len..];
        let Some(equals) = record.iter().position(|&byte| byte == b'=') else { return };
        let value = &record[equals + 1..];
        match &record[..equals] {
            b"path" => overrides.path = Some(value.to_vec()),
            b"linkpath" => overrides.link = Some(value.to_vec()),
            b"size" => overrides.size = core::str::from_utf8(value).ok().and_then(|size| size.parse().ok()),
            key => {
                if let Some(name) = key.strip_prefix(b"SCHILY.xattr.").filter(|name| super::xattr::is_supported(name)) {
                    overrides.xattrs.insert(name.to_vec(), value.to_vec());
                }
            }
        }
    }
}

/// Adds all entries of the archive in a range of the root image to the directory `root`. Returns whether one of them is
/// that directory itself.
pub(crate) fn load(vfs: &mut Vfs, root: Ino, range: Range<usize>, now_ns: u64) -> Result<bool, RootImageError> {
    let image = vfs.image.clone();
    load_archive(vfs, root, (*image).as_ref(), range, &FileContents::from_image, now_ns)
}

/// Like [`load`], for an archive that is not in the root image. The files get a copy of their data.
pub(crate) fn load_copy(vfs: &mut Vfs, root: Ino, archive: &[u8], now_ns: u64) -> Result<bool, RootImageError> {
    load_archive(vfs, root, archive, 0..archive.len(), &|data| FileContents::from_bytes(&archive[data]), now_ns)
}

/// `contents` creates the content of a regular file from its range in `bytes`.
fn load_archive(
    vfs: &mut Vfs,
    root: Ino,
    bytes: &[u8],
    range: Range<usize>,
    contents: &dyn Fn(Range<usize>) -> FileContents,
    now_ns: u64,
) -> Result<bool, RootImageError> {
    let bytes = bytes.get(..range.end).unwrap_or_default();
    let mut at = range.start;
    let mut has_root_entry = false;
    let mut overrides = ExtendedHeader::default();
    while let Some(header) = bytes.get(at..at.saturating_add(BLOCK)) {
        if header.iter().all(|&byte| byte == 0) {
            break;
        }
        let error = |reason| RootImageError {
            offset: Some(at - range.start),
            reason,
            name: String::from_utf8_lossy(until_nul(&header[..100])).into_owned(),
        };
        let checksum: u64 =
            header.iter().enumerate().map(|(i, &b)| if (148..156).contains(&i) { 32 } else { b.into() }).sum();
        if parse_number(&header[148..156]) != Some(checksum) {
            return Err(error("header checksum mismatch"));
        }
        let kind = header[156];
        let size = parse_number(&header[124..136]).ok_or_else(|| error("invalid size field"))?;
        let size = if matches!(kind, b'x' | b'g' | b'L' | b'K') { size } else { overrides.size.unwrap_or(size) };
        let end = usize::try_from(size).ok().and_then(|size| (at + BLOCK).checked_add(size));
        let end = end.filter(|&end| end <= bytes.len()).ok_or_else(|| error("truncated archive"))?;
        let data = at + BLOCK..end;
        match kind {
            b'x' => parse_pax(&bytes[data.clone()], &mut overrides),
            b'L' => overrides.path = Some(until_nul(&bytes[data.clone()]).to_vec()),
            b'K' => overrides.link = Some(until_nul(&bytes[data.clone()]).to_vec()),
            b'g' => {}
            _ => {
                let entry_overrides = core::mem::take(&mut overrides);
                let added = add_entry(vfs, root, header, &entry_overrides, contents(data), now_ns);
                has_root_entry |= added.map_err(error)? == root;
            }
        }
        at = end.next_multiple_of(BLOCK);
    }
    Ok(has_root_entry)
}

/// Splits a path into components, rejecting `..`.
pub(super) fn components(path: &[u8]) -> Result<Vec<&[u8]>, &'static str> {
    let components = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".");
    let components: Vec<_> = components.collect();
    if components.contains(&&b".."[..]) { Err("path contains \"..\"") } else { Ok(components) }
}

/// Returns the directory at this path, creating missing components.
pub(crate) fn create_directories(
    vfs: &mut Vfs,
    root: Ino,
    components: &[&[u8]],
    now_ns: u64,
) -> Result<Ino, &'static str> {
    let mut directory = root;
    for part in components {
        let found = vfs.directory(directory).map_err(|_| "path component is not a directory")?.entries.get(part);
        directory = match found {
            Some(ino) => ino,
            None => {
                let new = vfs.add_beside(directory, S_IFDIR | 0o755, InodeData::empty_directory(), now_ns);
                vfs.link(directory, part, new, now_ns).map_err(|_| "path component is not a directory")?;
                new
            }
        };
    }
    vfs.directory(directory).map_err(|_| "path component is not a directory")?;
    Ok(directory)
}

fn find(vfs: &Vfs, root: Ino, components: &[&[u8]]) -> Option<Ino> {
    components.iter().try_fold(root, |directory, part| vfs.child(directory, part))
}

/// Returns the entry's inode.
fn add_entry(
    vfs: &mut Vfs,
    root: Ino,
    header: &[u8],
    overrides: &ExtendedHeader,
    contents: FileContents,
    now_ns: u64,
) -> Result<Ino, &'static str> {
    let mut path = Vec::new();
    if header[257..262] == *b"ustar" && header[263..265] != *b" \0" && header[345] != 0 {
        path.extend_from_slice(until_nul(&header[345..500]));
        path.push(b'/');
    }
    path.extend_from_slice(until_nul(&header[..100]));
    let path = overrides.path.as_deref().unwrap_or(&path);
    let link = overrides.link.as_deref().unwrap_or_else(|| until_nul(&header[157..257]));
    let field = |range: Range<usize>| parse_number(&header[range]);
    let mode = field(100..108).unwrap_or(0o644) as u32 & 0o7777;
    let device = || field(329..337).unwrap_or(0) << 8 | field(337..345).unwrap_or(0) & 0xff;
    let components = components(path)?;
    let page_count = contents.private_pages();
    let (kind, inode_data) = match header[156] {
        b'0' | 0 | b'7' if !path.ends_with(b"/") => (S_IFREG, InodeData::File(contents)),
        b'1' => {
            let target = find(vfs, root, &self::components(link)?).ok_or("hard link target not found")?;
            if vfs.directory(target).is_ok() {
                return Err("hard link to a directory");
            }
            return link_at(vfs, root, &components, target, now_ns).map(|()| target);
        }
        b'2' => (S_IFLNK, InodeData::Symlink(link.into())),
        b'3' => (S_IFCHR, InodeData::Device(Device::from_number(device()))),
        b'4' => (S_IFBLK, InodeData::Device(Device::Unknown(device()))),
        b'5' | b'0' | 0 | b'7' => (S_IFDIR, InodeData::empty_directory()),
        b'6' => (S_IFIFO, InodeData::Pipe(None)),
        _ => return Err("unknown entry type"),
    };
    let ino = match kind {
        S_IFDIR => create_directories(vfs, root, &components, now_ns)?,
        _ => {
            let ino = vfs.add_beside(root, 0, inode_data, now_ns);
            link_at(vfs, root, &components, ino, now_ns)?;
            if kind == S_IFREG {
                vfs.account_pages(ino, page_count, 0);
            }
            ino
        }
    };
    let time = field(136..148).unwrap_or(0).saturating_mul(1_000_000_000);
    if let Ok(inode) = vfs.get_mut(ino) {
        inode.mode = kind | mode;
        inode.uid = field(108..116).unwrap_or(0) as u32;
        inode.gid = field(116..124).unwrap_or(0) as u32;
        inode.times = [i64::try_from(time).unwrap_or(i64::MAX); 3];
    }
    vfs.replace_xattrs(ino, overrides.xattrs.clone());
    Ok(ino)
}

fn link_at(vfs: &mut Vfs, root: Ino, components: &[&[u8]], ino: Ino, now_ns: u64) -> Result<(), &'static str> {
    let (name, ancestors) = components.split_last().ok_or("empty file name")?;
    let directory = create_directories(vfs, root, ancestors, now_ns)?;
    if vfs.child(directory, name).is_some() {
        let old = vfs.unlink(directory, name, now_ns).map_err(|_| "cannot replace an existing entry")?;
        if old != ino && vfs.get(old).is_ok_and(|inode| inode.nlink == 0) {
            vfs.inodes.remove(&old);
            vfs.xattrs.remove(&old);
        }
    }
    vfs.link(directory, name, ino, now_ns).map_err(|_| "path component is not a directory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pax_records_give_extended_attributes() {
        let mut header = ExtendedHeader::default();
        parse_pax(b"28 SCHILY.xattr.user.a=\0=\nx\n27 SCHILY.xattr.system.b=1\n", &mut header);
        assert_eq!(header.xattrs, [(b"user.a".to_vec(), b"\0=\nx".to_vec())].into());
    }
}
