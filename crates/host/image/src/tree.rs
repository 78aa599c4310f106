//! A root file system that is put together of archives, one laid over the other, as container images have it.
//!
//! Nothing is unpacked: a file is a place in an archive, and the tree a map in memory, so that no name in an archive leads
//! anywhere on the host. Invariants: what is written has no name that goes up or begins with a slash; a layer hides only what
//! lies below it, whatever the order of its entries.
//!
//! Source: OCI image specification 1.1, "Image Layer Filesystem Changeset".

use std::collections::btree_map::Entry as Place;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tar::{Archive, Builder, EntryType, Header};

/// Links that a name may lead through.
const LINKS_MAX: usize = 40;
/// The longest path, as on Linux.
const PATH_MAX: usize = 4096;
/// Most entries of all layers together: no machine takes more files.
const ENTRIES_MAX: usize = 1 << 22;
/// What hides a file that lies below, and what hides all that a folder has there.
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// Why a layer is refused.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    /// It cannot be read, or is no archive.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An entry that cannot be.
    #[error("its entry {name:?} {what}")]
    Entry {
        /// Its name.
        name: String,
        /// What is wrong with it.
        what: &'static str,
    },
}

#[derive(Debug)]
struct Inode {
    kind: EntryType,
    mode: u32,
    uid: u64,
    gid: u64,
    mtime: u64,
    device: [u32; 2],
    /// A symbolic link's target.
    link: Vec<u8>,
    /// Which layer has its bytes, where, and how many.
    bytes: (usize, u64, u64),
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    inode: usize,
    layer: usize,
}

/// The tree, over archives that can be read in any order.
#[derive(Debug)]
pub struct Tree<R> {
    layers: Vec<R>,
    inodes: Vec<Inode>,
    /// By path, without a slash at the beginning.
    paths: BTreeMap<Vec<u8>, Entry>,
}

impl<R> Default for Tree<R> {
    fn default() -> Self {
        Self { layers: Vec::new(), inodes: Vec::new(), paths: BTreeMap::new() }
    }
}

/// The parts of a name in an archive.
fn parts(name: &[u8]) -> Result<Vec<&[u8]>, &'static str> {
    let parts: Vec<_> = name.split(|&b| b == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
    if parts.contains(&&b".."[..]) { Err("goes up with \"..\"") } else { Ok(parts) }
}

fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, b"/", name].concat() }
}

/// Somebody's number in a header. Some tools leave the field blank, which stands for the superuser.
fn owner(field: [u8; 8], read: io::Result<u64>) -> io::Result<u64> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(0) } else { read }
}

fn folder_inode() -> Inode {
    let (link, bytes) = (Vec::new(), (0, 0, 0));
    Inode { kind: EntryType::Directory, mode: 0o755, uid: 0, gid: 0, mtime: 0, device: [0; 2], link, bytes }
}

impl<R: Read + Seek> Tree<R> {
    /// Lays an archive over what is there.
    pub fn add_layer(&mut self, mut archive: R) -> Result<(), TreeError> {
        let layer = self.layers.len();
        let len = archive.seek(SeekFrom::End(0))?;
        archive.rewind()?;
        let mut archive = Archive::new(archive);
        let mut hidden = BTreeSet::new();
        for entry in archive.entries_with_seek()? {
            let entry = entry?;
            let name = entry.path_bytes().into_owned();
            let refused = |what| TreeError::Entry { name: String::from_utf8_lossy(&name).into_owned(), what };
            let (kind, header) = (entry.header().entry_type(), entry.header());
            let (at, size) = (entry.raw_file_position(), entry.size());
            if matches!(kind, EntryType::XGlobalHeader) {
                continue;
            }
            if at.checked_add(size).is_none_or(|end| end > len) {
                return Err(refused("goes on behind the archive's end"));
            }
            if self.inodes.len() >= ENTRIES_MAX {
                return Err(refused("is one too many"));
            }
            let device =
                [header.device_major(), header.device_minor()].map(|n| n.ok().flatten().unwrap_or(0));
            let inode = Inode {
                kind: match kind {
                    // As archives from before there were folders have them.
                    EntryType::Regular if name.ends_with(b"/") => EntryType::Directory,
                    EntryType::Continuous => EntryType::Regular,
                    kind => kind,
                },
                mode: header.mode()? & 0o7777,
                uid: owner(header.as_old().uid, header.uid())?,
                gid: owner(header.as_old().gid, header.gid())?,
                mtime: header.mtime().unwrap_or(0),
                device,
                link: entry.link_name_bytes().unwrap_or_default().into_owned(),
                bytes: (layer, at, size),
            };
            self.add(&name, inode, &mut hidden).map_err(refused)?;
        }
        self.layers.push(archive.into_inner());
        Ok(())
    }

    fn add(&mut self, name: &[u8], inode: Inode, hidden: &mut BTreeSet<Vec<u8>>) -> Result<(), &'static str> {
        let layer = inode.bytes.0;
        let parts = parts(name)?;
        // The root itself.
        let Some((last, above)) = parts.split_last() else { return Ok(()) };
        let folder = self.folder(above, Some(layer))?;
        if *last == OPAQUE {
            if hidden.insert(folder.clone()) {
                self.hide(&folder, Some(layer));
            }
            return Ok(());
        }
        if let Some(gone) = last.strip_prefix(WHITEOUT) {
            let path = join(&folder, gone);
            if !gone.is_empty() && hidden.insert(path.clone()) {
                self.hide(&path, Some(layer));
                if self.paths.get(&path).is_some_and(|entry| entry.layer < layer) {
                    self.paths.remove(&path);
                }
            }
            return Ok(());
        }
        let path = join(&folder, last);
        if path.len() > PATH_MAX {
            return Err("has too long a name");
        }
        let number = match inode.kind {
            EntryType::Link => {
                let target = self::parts(&inode.link)?;
                let (name, above) = target.split_last().ok_or("is a link to nothing")?;
                let target = join(&self.folder(above, None)?, name);
                let found = self.paths.get(&target).filter(|found| !self.is_folder(**found));
                let number = found.ok_or("is a link to a file that is not there")?.inode;
                if target == path {
                    return Ok(());
                }
                number
            }
            EntryType::Regular
            | EntryType::Symlink
            | EntryType::Directory
            | EntryType::Char
            | EntryType::Block
            | EntryType::Fifo => {
                self.inodes.push(inode);
                self.inodes.len() - 1
            }
            _ => return Err("is of a kind that no root file system has"),
        };
        let is_folder = self.inodes[number].kind == EntryType::Directory;
        if !is_folder || self.paths.get(&path).is_some_and(|old| !self.is_folder(*old)) {
            self.hide(&path, None);
        }
        self.paths.insert(path, Entry { inode: number, layer });
        Ok(())
    }

    fn is_folder(&self, entry: Entry) -> bool {
        self.inodes[entry.inode].kind == EntryType::Directory
    }

    /// Removes what is in a folder; of layers below one, if it is named.
    fn hide(&mut self, folder: &[u8], below: Option<usize>) {
        let prefix = if folder.is_empty() { Vec::new() } else { join(folder, b"") };
        let inside = self.paths.range(prefix.clone()..).take_while(|(path, _)| path.starts_with(&prefix));
        let gone = inside.filter(|(_, entry)| below.is_none_or(|layer| entry.layer < layer));
        let gone: Vec<_> = gone.map(|(path, _)| path.clone()).collect();
        gone.iter().for_each(|path| {
            self.paths.remove(path);
        });
    }

    /// Where a folder's path leads, through links; for a layer that names it, folders are made where they are missing.
    fn folder(&mut self, parts: &[&[u8]], layer: Option<usize>) -> Result<Vec<u8>, &'static str> {
        let mut rest: Vec<Vec<u8>> = parts.iter().rev().map(|part| part.to_vec()).collect();
        let (mut at, mut links) = (Vec::new(), 0);
        while let Some(part) = rest.pop() {
            match &part[..] {
                b"" | b"." => continue,
                b".." => {
                    at.truncate(at.iter().rposition(|&byte| byte == b'/').unwrap_or(0));
                    continue;
                }
                _ => {}
            }
            let path = join(&at, &part);
            if path.len() > PATH_MAX || rest.len() > PATH_MAX {
                return Err("has too long a name");
            }
            let found = match (self.paths.entry(path.clone()), layer) {
                (Place::Occupied(mut found), _) => {
                    // A folder that a layer has something in is the layer's, too.
                    found.get_mut().layer = layer.unwrap_or(found.get().layer);
                    &self.inodes[found.get().inode]
                }
                (Place::Vacant(place), Some(layer)) => {
                    self.inodes.push(folder_inode());
                    place.insert(Entry { inode: self.inodes.len() - 1, layer });
                    at = path;
                    continue;
                }
                (Place::Vacant(_), None) => return Err("is in a folder that is not there"),
            };
            match found.kind {
                EntryType::Directory => at = path,
                EntryType::Symlink if links < LINKS_MAX => {
                    links += 1;
                    if found.link.starts_with(b"/") {
                        at.clear();
                    }
                    rest.extend(found.link.split(|&byte| byte == b'/').rev().map(<[u8]>::to_vec));
                }
                EntryType::Symlink => return Err("leads through too many links"),
                _ => return Err("is in a file, and not in a folder"),
            }
        }
        Ok(at)
    }

    /// The bytes of a file, at most `max`, through links. `None`: there is no such file.
    pub fn read(&mut self, path: &[u8], max: u64) -> Option<Vec<u8>> {
        let path = self.real_path(path)?;
        let (layer, at, size) = self.inodes[self.paths.get(&path)?.inode].bytes;
        let layer = self.layers.get_mut(layer)?;
        let mut bytes = Vec::new();
        layer.seek(SeekFrom::Start(at)).ok()?;
        layer.take(size.min(max)).read_to_end(&mut bytes).ok()?;
        Some(bytes)
    }

    /// Where a file of this name is, whatever the folder; the one nearest to the root, if there are several.
    #[must_use]
    pub fn find(&self, name: &[u8]) -> Option<Vec<u8>> {
        let is_it = |path: &&Vec<u8>| path.rsplit(|&byte| byte == b'/').next() == Some(name);
        self.paths.keys().filter(is_it).min_by_key(|path| path.len()).cloned()
    }

    /// Where a file really is, without a slash at the beginning.
    pub fn real_path(&mut self, path: &[u8]) -> Option<Vec<u8>> {
        let mut path = path.to_vec();
        for _ in 0..LINKS_MAX {
            let parts: Vec<_> = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty()).collect();
            let (name, above) = parts.split_last()?;
            let folder = self.folder(above, None).ok()?;
            let found = join(&folder, name);
            let inode = &self.inodes[self.paths.get(&found)?.inode];
            match inode.kind {
                EntryType::Symlink if inode.link.starts_with(b"/") => path.clone_from(&inode.link),
                EntryType::Symlink => path = join(&folder, &inode.link),
                EntryType::Regular => return Some(found),
                _ => return None,
            }
        }
        None
    }

    /// Writes it all as one archive that begins with a file of these bytes.
    pub fn write(&mut self, (name, bytes): (&str, &[u8]), to: impl Write) -> io::Result<()> {
        let Self { layers, inodes, paths } = self;
        let mut builder = Builder::new(to);
        let mut header = Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        builder.append_data(&mut header, name, bytes)?;
        let mut written: BTreeMap<usize, &[u8]> = BTreeMap::new();
        for (path, entry) in paths.iter().filter(|(path, _)| path.as_slice() != name.as_bytes()) {
            let (inode, name) = (&inodes[entry.inode], Path::new(OsStr::from_bytes(path)));
            let mut header = Header::new_gnu();
            header.set_entry_type(inode.kind);
            header.set_mode(inode.mode);
            header.set_uid(inode.uid);
            header.set_gid(inode.gid);
            header.set_mtime(inode.mtime);
            header.set_size(0);
            if let Some(first) = written.get(&entry.inode) {
                header.set_entry_type(EntryType::Link);
                builder.append_link(&mut header, name, Path::new(OsStr::from_bytes(first)))?;
                continue;
            }
            written.insert(entry.inode, path);
            match inode.kind {
                EntryType::Symlink => {
                    builder.append_link(&mut header, name, Path::new(OsStr::from_bytes(&inode.link)))?;
                }
                EntryType::Regular => {
                    let (layer, at, size) = inode.bytes;
                    let layer = &mut layers[layer];
                    layer.seek(SeekFrom::Start(at))?;
                    header.set_size(size);
                    builder.append_data(&mut header, name, layer.take(size))?;
                }
                kind => {
                    if matches!(kind, EntryType::Char | EntryType::Block) {
                        header.set_device_major(inode.device[0])?;
                        header.set_device_minor(inode.device[1])?;
                    }
                    builder.append_data(&mut header, name, io::empty())?;
                }
            }
        }
        builder.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    fn layer(names: &[&str]) -> Cursor<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        for name in names {
            let mut header = Header::new_gnu();
            header.set_size(0);
            header.set_mode(0o755);
            builder.append_data(&mut header, name, io::empty()).expect("room");
        }
        Cursor::new(builder.into_inner().expect("room"))
    }

    #[test]
    fn a_layer_hides_what_lies_below_it_and_nothing_of_its_own_whatever_the_order() {
        for upper in [
            ["a/new", ".wh.a", "b/new", "b/.wh..wh..opq"],
            [".wh.a", "a/new", "b/.wh..wh..opq", "b/new"],
            ["b/new", "a/new", "b/.wh..wh..opq", ".wh.a"],
        ] {
            let mut tree = Tree::default();
            tree.add_layer(layer(&["a/old", "b/in/old", "c"])).expect("good");
            tree.add_layer(layer(&upper)).expect("good");
            let names: Vec<_> = tree.paths.keys().map(|path| String::from_utf8_lossy(path)).collect();
            assert_eq!(names, ["a", "a/new", "b", "b/new", "c"], "{upper:?}");
        }
    }
}
