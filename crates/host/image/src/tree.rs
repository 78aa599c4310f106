//! Merges container image layers into one root file system.
//!
//! Nothing is extracted. The tree is an in-memory map to offsets in the archives, so entry names can never
//! refer to host paths. Output names are relative and contain no `..`. Whiteouts hide only lower layers,
//! regardless of entry order.
//!
//! Source: OCI image specification 1.1, "Image Layer Filesystem Changeset".

use pollux_fs::HeaderLimit;
use std::collections::btree_map::Entry as Place;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tar::{Archive, Builder, EntryType, Header};

/// Maximum number of symlinks followed in one path.
const MAX_SYMLINKS: usize = 40;
/// The longest path, as on Linux.
const PATH_MAX: usize = 4096;
/// Maximum number of entries in all layers, with hard links, whiteouts and implied directories.
pub(crate) const MAX_ENTRIES: usize = if cfg!(test) { 1 << 13 } else { 1 << 22 };
/// The most bytes of all paths and link targets.
pub(crate) const MAX_NAME_BYTES: usize = if cfg!(test) { 1 << 20 } else { 512 << 20 };
/// The most components of all paths, with those of the symlinks on their way. It bounds the time of a merge.
const MAX_COMPONENTS: usize = 16 * MAX_ENTRIES;
/// Whiteout markers: for one lower file, and for a directory's entire lower content.
const WHITEOUT: &[u8] = b".wh.";
pub(crate) const OPAQUE: &str = ".wh..wh..opq";

/// An error from adding a layer.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    /// The layer is unreadable or is not a tar archive.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An entry is invalid.
    #[error("entry {name:?} {problem}")]
    Entry {
        /// The entry's name.
        name: String,
        /// The problem, as a predicate such as "has too long a name".
        problem: &'static str,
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
    /// The layer, offset and length of the content.
    extent: (usize, u64, u64),
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    inode: usize,
    layer: usize,
}

/// The merged file tree over seekable layer archives.
#[derive(Debug)]
pub struct LayerTree<R> {
    layers: Vec<R>,
    inodes: Vec<Inode>,
    /// Keyed by path, without a leading slash.
    paths: BTreeMap<Vec<u8>, Entry>,
    /// The size of all paths and link targets that have been added.
    name_bytes: usize,
    entry_count: usize,
    resolved_components: usize,
}

impl<R> Default for LayerTree<R> {
    fn default() -> Self {
        Self {
            layers: Vec::new(),
            inodes: Vec::new(),
            paths: BTreeMap::new(),
            name_bytes: 0,
            entry_count: 0,
            resolved_components: 0,
        }
    }
}

/// Splits an entry name into components, rejecting `..`.
fn components(name: &[u8]) -> Result<Vec<&[u8]>, &'static str> {
    let components: Vec<_> = name.split(|&b| b == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
    if components.contains(&&b".."[..]) { Err("contains \"..\"") } else { Ok(components) }
}

fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, b"/", name].concat() }
}

/// Returns a header's UID or GID. Some tools leave the field blank, which means root.
fn owner(field: [u8; 8], parsed: io::Result<u64>) -> io::Result<u64> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(0) } else { parsed }
}

fn directory_inode() -> Inode {
    let link = Vec::new();
    let extent = (0, 0, 0);
    Inode { kind: EntryType::Directory, mode: 0o755, uid: 0, gid: 0, mtime: 0, device: [0; 2], link, extent }
}

impl<R: Read + Seek> LayerTree<R> {
    /// Adds an archive as the top layer.
    ///
    /// Fails with `Io` if the archive cannot be read or parsed, and with `Entry` if an entry is invalid or exceeds a
    /// limit. The tree may then have entries without their data, so the caller must discard it.
    pub fn add_layer(&mut self, mut archive: R) -> Result<(), TreeError> {
        let layer = self.layers.len();
        let len = archive.seek(SeekFrom::End(0))?;
        archive.rewind()?;
        let limit = HeaderLimit::without_sparse_files();
        let mut reader = Archive::new(limit.reader(&mut archive));
        let mut applied_whiteouts = BTreeSet::new();
        for entry in limit.entries(reader.entries_with_seek()?) {
            let entry = entry?;
            let name = entry.path_bytes().into_owned();
            let shown_name = &name[..name.len().min(PATH_MAX)];
            let invalid_entry =
                |problem| TreeError::Entry { name: String::from_utf8_lossy(shown_name).into_owned(), problem };
            let kind = entry.header().entry_type();
            let header = entry.header();
            let offset = entry.raw_file_position();
            let size = entry.size();
            if matches!(kind, EntryType::XGlobalHeader) {
                continue;
            }
            if offset.checked_add(size).is_none_or(|end| end > len) {
                return Err(invalid_entry("extends past the end of the archive"));
            }
            let device = [header.device_major(), header.device_minor()].map(|n| n.ok().flatten().unwrap_or(0));
            let inode = Inode {
                kind: match kind {
                    // Old tar formats mark directories with a trailing slash.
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
                extent: (layer, offset, size),
            };
            if inode.link.len() > PATH_MAX {
                return Err(invalid_entry("has too long a link target"));
            }
            self.entry_count += 1;
            self.name_bytes += inode.link.len();
            self.add(&name, inode, &mut applied_whiteouts).map_err(invalid_entry)?;
            self.check_limits().map_err(invalid_entry)?;
        }
        self.layers.push(archive);
        Ok(())
    }

    fn check_limits(&self) -> Result<(), &'static str> {
        if self.entry_count > MAX_ENTRIES {
            return Err("exceeds the entry limit");
        }
        if self.name_bytes > MAX_NAME_BYTES {
            return Err("exceeds the limit for the length of all names");
        }
        if self.resolved_components > MAX_COMPONENTS {
            return Err("exceeds the limit for the components of all paths");
        }
        Ok(())
    }

    fn add(
        &mut self,
        name: &[u8],
        inode: Inode,
        applied_whiteouts: &mut BTreeSet<Vec<u8>>,
    ) -> Result<(), &'static str> {
        let layer = inode.extent.0;
        let components = components(name)?;
        // The root itself.
        let Some((last, parents)) = components.split_last() else { return Ok(()) };
        let dir = self.resolve_directory(parents, Some(layer))?;
        let path = join(&dir, last);
        if path.len() > PATH_MAX {
            return Err("has too long a name");
        }
        self.name_bytes += path.len();
        if *last == OPAQUE.as_bytes() {
            if applied_whiteouts.insert(dir.clone()) {
                self.remove_children(&dir, Some(layer));
            }
            return Ok(());
        }
        if let Some(removed) = last.strip_prefix(WHITEOUT) {
            let path = join(&dir, removed);
            if !removed.is_empty() && applied_whiteouts.insert(path.clone()) {
                self.remove_children(&path, Some(layer));
                if self.paths.get(&path).is_some_and(|entry| entry.layer < layer) {
                    self.paths.remove(&path);
                }
            }
            return Ok(());
        }
        let inode_index = match inode.kind {
            EntryType::Link => {
                let target = self::components(&inode.link)?;
                let (name, parents) = target.split_last().ok_or("is a hard link with an empty target")?;
                let target = join(&self.resolve_directory(parents, None)?, name);
                let found = self.paths.get(&target).filter(|found| !self.is_directory(**found));
                let inode_index = found.ok_or("is a hard link to a missing file")?.inode;
                if target == path {
                    return Ok(());
                }
                inode_index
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
            _ => return Err("has an unsupported file type"),
        };
        let is_directory = self.inodes[inode_index].kind == EntryType::Directory;
        if !is_directory || self.paths.get(&path).is_some_and(|old| !self.is_directory(*old)) {
            self.remove_children(&path, None);
        }
        self.paths.insert(path, Entry { inode: inode_index, layer });
        Ok(())
    }

    fn is_directory(&self, entry: Entry) -> bool {
        self.inodes[entry.inode].kind == EntryType::Directory
    }

    /// Removes a directory's content, or only the content from layers lower than `below`.
    fn remove_children(&mut self, dir: &[u8], below: Option<usize>) {
        let prefix = if dir.is_empty() { Vec::new() } else { join(dir, b"") };
        let children = self.paths.range(prefix.clone()..).take_while(|(path, _)| path.starts_with(&prefix));
        let removed = children.filter(|(_, entry)| below.is_none_or(|layer| entry.layer < layer));
        let removed: Vec<_> = removed.map(|(path, _)| path.clone()).collect();
        for path in removed.iter() {
            self.paths.remove(path);
        }
    }

    /// Resolves a directory path through symlinks. If `layer` is given, creates missing directories in that
    /// layer.
    fn resolve_directory(&mut self, components: &[&[u8]], layer: Option<usize>) -> Result<Vec<u8>, &'static str> {
        let mut rest: Vec<Vec<u8>> = components.iter().rev().map(|part| part.to_vec()).collect();
        let mut resolved = Vec::new();
        let mut links = 0;
        while let Some(part) = rest.pop() {
            self.resolved_components += 1;
            match &part[..] {
                b"" | b"." => continue,
                b".." => {
                    resolved.truncate(resolved.iter().rposition(|&byte| byte == b'/').unwrap_or(0));
                    continue;
                }
                _ => {}
            }
            let path = join(&resolved, &part);
            if path.len() > PATH_MAX || rest.len() > PATH_MAX {
                return Err("has too long a name");
            }
            let found = match (self.paths.entry(path.clone()), layer) {
                (Place::Occupied(mut found), _) => {
                    // Assign the parent directory to this layer, so that a whiteout in the same layer does not remove
                    // it.
                    found.get_mut().layer = layer.unwrap_or(found.get().layer);
                    &self.inodes[found.get().inode]
                }
                (Place::Vacant(slot), Some(layer)) => {
                    self.name_bytes += path.len();
                    self.entry_count += 1;
                    self.inodes.push(directory_inode());
                    slot.insert(Entry { inode: self.inodes.len() - 1, layer });
                    resolved = path;
                    continue;
                }
                (Place::Vacant(_), None) => return Err("is in a missing directory"),
            };
            match found.kind {
                EntryType::Directory => resolved = path,
                EntryType::Symlink if links < MAX_SYMLINKS => {
                    links += 1;
                    if found.link.starts_with(b"/") {
                        resolved.clear();
                    }
                    rest.extend(found.link.split(|&byte| byte == b'/').rev().map(<[u8]>::to_vec));
                }
                EntryType::Symlink => return Err("has too many levels of symbolic links"),
                _ => return Err("has a parent that is not a directory"),
            }
        }
        Ok(resolved)
    }

    /// Reads up to `max` bytes of a file, following symlinks. Returns `None` if it does not exist.
    pub fn read(&mut self, path: &[u8], max: u64) -> Option<Vec<u8>> {
        let path = self.real_path(path)?;
        let (layer, offset, size) = self.inodes[self.paths.get(&path)?.inode].extent;
        let layer = self.layers.get_mut(layer)?;
        let mut bytes = Vec::new();
        layer.seek(SeekFrom::Start(offset)).ok()?;
        layer.take(size.min(max)).read_to_end(&mut bytes).ok()?;
        Some(bytes)
    }

    /// Returns the shortest path whose last component is `name`.
    #[must_use]
    pub fn find(&self, name: &[u8]) -> Option<Vec<u8>> {
        let has_name = |path: &&Vec<u8>| path.rsplit(|&byte| byte == b'/').next() == Some(name);
        self.paths.keys().filter(has_name).min_by_key(|path| path.len()).cloned()
    }

    /// Resolves a regular file's path through symlinks. The result has no leading slash.
    pub fn real_path(&mut self, path: &[u8]) -> Option<Vec<u8>> {
        let mut path = path.to_vec();
        for _ in 0..MAX_SYMLINKS {
            let components: Vec<_> = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty()).collect();
            let (name, parents) = components.split_last()?;
            let dir = self.resolve_directory(parents, None).ok()?;
            let found = join(&dir, name);
            let inode = &self.inodes[self.paths.get(&found)?.inode];
            match inode.kind {
                EntryType::Symlink if inode.link.starts_with(b"/") => path.clone_from(&inode.link),
                EntryType::Symlink => path = join(&dir, &inode.link),
                EntryType::Regular => return Some(found),
                _ => return None,
            }
        }
        None
    }

    /// Writes the tree as one archive whose first entry is the given file.
    ///
    /// Fails if a layer cannot be read, if a name cannot be stored in a tar header, or if `to` cannot be written.
    pub fn write(&mut self, (name, bytes): (&str, &[u8]), to: impl Write) -> io::Result<()> {
        let Self { layers, inodes, paths, .. } = self;
        let mut builder = Builder::new(to);
        let mut header = Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        builder.append_data(&mut header, name, bytes)?;
        let mut written: BTreeMap<usize, &[u8]> = BTreeMap::new();
        for (path, entry) in paths.iter().filter(|(path, _)| path.as_slice() != name.as_bytes()) {
            let inode = &inodes[entry.inode];
            let name = Path::new(OsStr::from_bytes(path));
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
                    let (layer, offset, size) = inode.extent;
                    let layer = &mut layers[layer];
                    layer.seek(SeekFrom::Start(offset))?;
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
pub(crate) mod tests {
    use super::*;
    use std::io::Cursor;

    pub(crate) fn layer(names: &[&str]) -> Cursor<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        for name in names {
            let mut header = Header::new_gnu();
            header.set_size(0);
            header.set_mode(0o755);
            builder.append_data(&mut header, name, io::empty()).expect("append the entry");
        }
        Cursor::new(builder.into_inner().expect("finish the archive"))
    }

    #[test]
    fn small_layer_cannot_take_much_memory() {
        let error = |name: &str| LayerTree::default().add_layer(layer(&[name])).expect_err("a refusal").to_string();
        assert!(error(&"a/".repeat(2000)).contains("all names"));
        assert!(error(&"a".repeat(8 << 20)).contains("too many attributes"));
    }

    /// Returns a layer that has the link `s` this many times.
    fn links(kind: EntryType, target: &str, count: usize) -> Cursor<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_size(0);
        header.set_mode(0o755);
        header.set_entry_type(kind);
        for _ in 0..count {
            builder.append_link(&mut header, "s", target).expect("append the link");
        }
        Cursor::new(builder.into_inner().expect("finish the archive"))
    }

    fn refusal(lower: Cursor<Vec<u8>>, upper: Cursor<Vec<u8>>) -> String {
        let mut tree = LayerTree::default();
        tree.add_layer(lower).expect("add the lower layer");
        tree.add_layer(upper).expect_err("a refusal").to_string()
    }

    #[test]
    fn whiteouts_and_hard_links_count_towards_the_limits() {
        let error = |upper| refusal(layer(&["file"]), upper);
        let whiteout = |len: usize| format!(".wh.{}", "a".repeat(len));
        assert!(error(layer(&[&whiteout(PATH_MAX)])).contains("too long a name"));
        assert!(error(layer(&[whiteout(4000).as_str(); 300])).contains("all names"));
        assert!(error(layer(&[OPAQUE; MAX_ENTRIES])).contains("entry limit"));
        assert!(error(links(EntryType::Link, "file", MAX_ENTRIES)).contains("entry limit"));
    }

    #[test]
    fn small_layer_cannot_take_much_time() {
        let symlink = |repeats: usize| links(EntryType::Symlink, &"../".repeat(repeats), 1);
        assert!(refusal(layer(&[]), symlink(PATH_MAX)).contains("too long a link target"));
        let name = "s/".repeat(MAX_SYMLINKS) + "file";
        assert!(refusal(symlink(1000), layer(&[name.as_str(); 10])).contains("components of all paths"));
    }

    #[test]
    fn whiteouts_hide_only_lower_layers() {
        for upper in [
            ["a/new", ".wh.a", "b/new", "b/.wh..wh..opq"],
            [".wh.a", "a/new", "b/.wh..wh..opq", "b/new"],
            ["b/new", "a/new", "b/.wh..wh..opq", ".wh.a"],
        ] {
            let mut tree = LayerTree::default();
            tree.add_layer(layer(&["a/old", "b/in/old", "c"])).expect("add the lower layer");
            tree.add_layer(layer(&upper)).expect("add the upper layer");
            let names: Vec<_> = tree.paths.keys().map(|path| String::from_utf8_lossy(path)).collect();
            assert_eq!(names, ["a", "a/new", "b", "b/new", "c"], "{upper:?}");
        }
    }
}
