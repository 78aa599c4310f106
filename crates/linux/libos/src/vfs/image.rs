//! Reads the machine's root file system: a `tar` archive, as `tar`, `docker export` and OCI layers have it.
//!
//! Invariant: contents are not copied; a file knows where they lie in the archive. Nothing in an archive makes this panic:
//! what is wrong is named with its place. A later entry replaces an earlier one of the same name.
//!
//! Source: POSIX.1-2017, pax, "ustar Interchange Format" and "pax Extended Header"; GNU's long names (`L`, `K`) and
//! numbers in base 256.

use super::contents::Contents;
use super::{Body, Device, Folder, Ino, ROOT, S_IFBLK, S_IFCHR, S_IFDIR, S_IFIFO, S_IFLNK, S_IFREG, Vfs};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;

const BLOCK: usize = 512;

/// Why an archive is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadImage {
    /// The byte where the entry begins that is wrong.
    pub at: usize,
    /// What is wrong with it.
    pub what: &'static str,
    /// Its name, as far as it is known.
    pub name: String,
}

impl fmt::Display for BadImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, what, name } = self;
        write!(f, "the root image is no tar archive that can be used: {what} at byte {at} (entry \"{name}\")")
    }
}

impl core::error::Error for BadImage {}

/// What pax and GNU headers say of the entry behind them.
#[derive(Default)]
struct Extra {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
}

/// A number: octal digits, or base 256 with the first bit set.
fn number(field: &[u8]) -> Option<u64> {
    if field.first()? & 0x80 != 0 {
        let mut digits = field.iter().skip(1);
        return digits
            .try_fold(u64::from(field[0] & 0x7f), |n, &byte| n.checked_mul(256)?.checked_add(byte.into()));
    }
    let mut digits =
        field.iter().skip_while(|&&byte| byte == b' ').take_while(|byte| (b'0'..=b'7').contains(byte));
    digits.try_fold(0u64, |n, &byte| n.checked_mul(8)?.checked_add(u64::from(byte - b'0')))
}

fn text(field: &[u8]) -> &[u8] {
    field.split(|&byte| byte == 0).next().unwrap_or(&[])
}

/// `LENGTH KEY=VALUE\n`, again and again.
fn pax(mut records: &[u8], extra: &mut Extra) {
    while let Some(space) = records.iter().position(|&byte| byte == b' ') {
        let len = core::str::from_utf8(&records[..space]).ok().and_then(|len| len.parse::<usize>().ok());
        let Some(len) = len.filter(|&len| len > space + 1 && len <= records.len()) else { return };
        let record = &records[space + 1..len - 1];
        records = &records[len..];
        let Some(equals) = record.iter().position(|&byte| byte == b'=') else { return };
        let value = &record[equals + 1..];
        match &record[..equals] {
            b"path" => extra.path = Some(value.to_vec()),
            b"linkpath" => extra.link = Some(value.to_vec()),
            b"size" => extra.size = core::str::from_utf8(value).ok().and_then(|size| size.parse().ok()),
            _ => {}
        }
    }
}

/// Puts what the archive has into the tree.
pub(super) fn load(vfs: &mut Vfs, now_ns: u64) -> Result<(), BadImage> {
    let image = vfs.image.clone();
    let bytes = (*image).as_ref();
    let mut at = 0;
    let mut extra = Extra::default();
    while let Some(header) = bytes.get(at..at + BLOCK) {
        if header.iter().all(|&byte| byte == 0) {
            break;
        }
        let bad =
            |what| BadImage { at, what, name: String::from_utf8_lossy(text(&header[..100])).into_owned() };
        let sum: u64 = header
            .iter()
            .enumerate()
            .map(|(i, &b)| if (148..156).contains(&i) { 32 } else { b.into() })
            .sum();
        if number(&header[148..156]) != Some(sum) {
            return Err(bad("a header's checksum is wrong"));
        }
        let kind = header[156];
        let size = number(&header[124..136]).ok_or_else(|| bad("a size is no number"))?;
        let size = if matches!(kind, b'x' | b'g' | b'L' | b'K') { size } else { extra.size.unwrap_or(size) };
        let end = usize::try_from(size).ok().and_then(|size| (at + BLOCK).checked_add(size));
        let end =
            end.filter(|&end| end <= bytes.len()).ok_or_else(|| bad("the archive ends within a file"))?;
        let data = at + BLOCK..end;
        match kind {
            b'x' => pax(&bytes[data.clone()], &mut extra),
            b'L' => extra.path = Some(text(&bytes[data.clone()]).to_vec()),
            b'K' => extra.link = Some(text(&bytes[data.clone()]).to_vec()),
            b'g' => {}
            _ => {
                let taken = core::mem::take(&mut extra);
                add(vfs, header, &taken, data.clone(), now_ns).map_err(bad)?;
            }
        }
        at = end.next_multiple_of(BLOCK);
    }
    Ok(())
}

/// The parts of a path that count; `..` has no place in an archive.
fn parts(path: &[u8]) -> Result<Vec<&[u8]>, &'static str> {
    let parts = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".");
    let parts: Vec<_> = parts.collect();
    if parts.contains(&&b".."[..]) { Err("a name goes up with \"..\"") } else { Ok(parts) }
}

/// The folder of these names, made where it is missing.
pub(super) fn folders(vfs: &mut Vfs, parts: &[&[u8]], now_ns: u64) -> Result<Ino, &'static str> {
    let mut folder = ROOT;
    for part in parts {
        let found =
            vfs.folder(folder).map_err(|_| "a file is used as a folder")?.entries.get(*part).map(|e| e.ino);
        folder = match found {
            Some(ino) => ino,
            None => {
                let new = vfs.add(S_IFDIR | 0o755, Body::Folder(Folder::default()), now_ns);
                vfs.link(folder, part, new, now_ns).map_err(|_| "a file is used as a folder")?;
                new
            }
        };
    }
    vfs.folder(folder).map_err(|_| "a file is used as a folder")?;
    Ok(folder)
}

fn find(vfs: &Vfs, parts: &[&[u8]]) -> Option<Ino> {
    parts.iter().try_fold(ROOT, |folder, part| Some(vfs.folder(folder).ok()?.entries.get(*part)?.ino))
}

fn add(
    vfs: &mut Vfs,
    header: &[u8],
    extra: &Extra,
    data: Range<usize>,
    now_ns: u64,
) -> Result<(), &'static str> {
    let mut path = Vec::new();
    if header[257..262] == *b"ustar" && header[263..265] != *b" \0" && header[345] != 0 {
        path.extend_from_slice(text(&header[345..500]));
        path.push(b'/');
    }
    path.extend_from_slice(text(&header[..100]));
    let path = extra.path.as_deref().unwrap_or(&path);
    let link = extra.link.as_deref().unwrap_or_else(|| text(&header[157..257]));
    let field = |range: Range<usize>| number(&header[range]);
    let mode = field(100..108).unwrap_or(0o644) as u32 & 0o7777;
    let device = || field(329..337).unwrap_or(0) << 8 | field(337..345).unwrap_or(0) & 0xff;
    let parts = parts(path)?;
    let (kind, body) = match header[156] {
        b'0' | 0 | b'7' if !path.ends_with(b"/") => (S_IFREG, Body::File(Contents::of_image(data))),
        b'1' => {
            let target = find(vfs, &self::parts(link)?).ok_or("a hard link to a file that is not there")?;
            return put(vfs, &parts, target, now_ns);
        }
        b'2' => (S_IFLNK, Body::Link(link.to_vec())),
        b'3' => (S_IFCHR, Body::Device(Device::of(device()))),
        b'4' => (S_IFBLK, Body::Device(Device::None(device()))),
        b'5' | b'0' | 0 | b'7' => (S_IFDIR, Body::Folder(Folder::default())),
        b'6' => (S_IFIFO, Body::Pipe(None)),
        _ => return Err("an entry of unknown kind"),
    };
    let ino = match kind {
        S_IFDIR => folders(vfs, &parts, now_ns)?,
        _ => {
            let ino = vfs.add(0, body, now_ns);
            put(vfs, &parts, ino, now_ns)?;
            ino
        }
    };
    let time = field(136..148).unwrap_or(0).saturating_mul(1_000_000_000);
    if let Ok(inode) = vfs.get_mut(ino) {
        inode.mode = kind | mode;
        inode.uid = field(108..116).unwrap_or(0) as u32;
        inode.gid = field(116..124).unwrap_or(0) as u32;
        inode.times = [time; 3];
    }
    Ok(())
}

fn put(vfs: &mut Vfs, parts: &[&[u8]], ino: Ino, now_ns: u64) -> Result<(), &'static str> {
    let (name, above) = parts.split_last().ok_or("a file without a name")?;
    let folder = folders(vfs, above, now_ns)?;
    if vfs.folder(folder).is_ok_and(|folder| folder.entries.contains_key(*name)) {
        let old = vfs.unlink(folder, name, now_ns).map_err(|_| "a file cannot be replaced")?;
        if old != ino && vfs.get(old).is_ok_and(|inode| inode.nlink == 0) {
            vfs.inodes.remove(&old);
        }
    }
    vfs.link(folder, name, ino, now_ns).map_err(|_| "a file is used as a folder")
}
