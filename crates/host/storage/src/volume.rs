//! Volumes of programs (`pollux-volume`) as files of this host: made from a directory, looked into, and copied out again.
//!
//! Invariants: a new image is under its name when it is whole; what is copied out lands in the directory that was named, for
//! names in a volume are names and no paths. A volume may be looked into while a machine writes to it: what is read is
//! what it was at one instant.

use pollux_types::DiskOp;
use pollux_volume::{
    Damage, Meta, Node, Payload, Place, ROOT, Reader, Record, Tree, Writer, capacity, image_bytes, new_heads,
};
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::BTreeMap;
use std::fs::{File, FileTimes, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Bytes of one transaction of a new volume, about, and of one record.
const PIECE: usize = 1 << 20;
const RECORD: usize = 256 << 10;
/// How often a volume that seems damaged is read again: a machine may be writing to it.
const TRIES: usize = 5;

/// Why a volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// It, or what it is made from or copied to, cannot be read or written.
    #[error("{path}: {source}")]
    File {
        /// What.
        path: PathBuf,
        /// The host's answer.
        source: io::Error,
    },
    /// It is no volume, or a damaged one.
    #[error(
        "{path} cannot be used as a volume: {damage}. What it held before that can be copied out: pollux volume cp --damaged {path}:/ FOLDER"
    )]
    Damaged {
        /// The image.
        path: PathBuf,
        /// What is wrong with it.
        damage: Damage,
    },
    /// It is too small.
    #[error(
        "{path} holds {bytes} bytes, and the new volume could hold {capacity}: give it more, with size=SIZE"
    )]
    Full {
        /// The directory.
        path: PathBuf,
        /// What it has.
        bytes: u64,
        /// What there is room for.
        capacity: u64,
    },
}

type Result<T> = std::result::Result<T, VolumeError>;

fn at(path: &Path) -> impl Fn(io::Error) -> VolumeError + '_ {
    move |source| VolumeError::File { path: path.into(), source }
}

/// Reads a file as a volume.
fn scan(file: &File) -> io::Result<(Reader, std::result::Result<(), Damage>)> {
    let bytes = file.metadata()?.len();
    let mut reader = Reader::new(bytes, u64::MAX / 2);
    while let Some((offset, len)) = reader.wants() {
        let mut piece = vec![0; len as usize];
        let found = file.read_exact_at(&mut piece, offset);
        if found.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            return Ok((reader, Err(Damage { at: offset, what: "it is too short to be a volume" })));
        }
        found?;
        if let Err(damage) = reader.take(&piece) {
            return Ok((reader, Err(damage)));
        }
    }
    Ok((reader, Ok(())))
}

/// What a volume holds; of one that nobody has used, nothing.
pub fn read(image: &Path) -> Result<Tree> {
    let file = File::open(image).map_err(at(image))?;
    let mut tries = 1;
    loop {
        match scan(&file).map_err(at(image))? {
            (reader, Ok(())) => return Ok(reader.into_parts().0),
            (_, Err(damage)) if tries == TRIES => {
                return Err(VolumeError::Damaged { path: image.into(), damage });
            }
            _ => tries += 1,
        }
    }
}

/// What a damaged volume held before the damage.
pub fn salvage(image: &Path) -> Result<Tree> {
    let file = File::open(image).map_err(at(image))?;
    Ok(scan(&file).map_err(at(image))?.0.into_parts().0)
}

/// Makes an image for a volume that holds `room` bytes, with what is in a directory of this host's.
pub fn create(image: &Path, room: u64, from: Option<&Path>) -> Result<()> {
    let mut filled = Ok(());
    let replaced = pollux_fs::replace_with(image, 0o666, |file| {
        filled = fill(file, image, image_bytes(room), from);
        filled.as_ref().map_err(|_| io::ErrorKind::Other.into()).copied()
    });
    filled.and(replaced.map_err(at(image)))
}

fn fill(file: &File, path: &Path, bytes: u64, from: Option<&Path>) -> Result<()> {
    let made = file.set_len(bytes).and_then(|()| file.write_all_at(&new_heads(bytes), 0));
    made.map_err(at(path))?;
    if let Some(folder) = from {
        let place = scan(file).map_err(at(path))?.0.into_parts().1;
        let place = place.ok_or_else(|| at(path)(io::Error::other("what was written cannot be read")))?;
        let mut copy = Copy::new(file, place);
        copy.take(folder, None, ROOT)?;
        copy.commit(true).map_err(at(path))?;
        let room = capacity(bytes);
        if copy.bytes > room {
            return Err(VolumeError::Full { path: folder.into(), bytes: copy.bytes, capacity: room });
        }
    }
    Ok(())
}

/// A directory on its way into a new volume.
struct Copy<'a> {
    file: &'a File,
    writer: Writer,
    payload: Payload,
    next: u64,
    bytes: u64,
    /// Files with more than one name, by device and number.
    links: BTreeMap<(u64, u64), u64>,
}

impl<'a> Copy<'a> {
    fn new(file: &'a File, place: Place) -> Self {
        let mut id = [0; 8];
        // Any name will do that others do not have.
        let _ = rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty());
        let writer = Writer::new(place, 0, u64::from_le_bytes(id).max(1));
        Self { file, writer, payload: Payload::default(), next: ROOT + 1, bytes: 0, links: BTreeMap::new() }
    }

    /// Adds what is at `path`: the volume's own directory, or something with a name in another.
    fn take(&mut self, path: &Path, name: Option<(u64, &[u8])>, id: u64) -> Result<()> {
        let found = path.symlink_metadata().map_err(at(path))?;
        let target =
            if found.is_symlink() { std::fs::read_link(path).map_err(at(path))? } else { PathBuf::new() };
        self.payload.push(&Record::File { id, kept: 0, meta: meta(&found, target) });
        if let Some((folder, name)) = name {
            self.payload.push(&Record::Name { folder, name, id });
        }
        self.bytes += 4096;
        if found.is_file() {
            self.bytes += found.len();
            self.read(path, id).map_err(at(path))?;
        }
        self.commit(false).map_err(at(path))?;
        if !found.is_dir() {
            return Ok(());
        }
        let entries = std::fs::read_dir(path).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        let mut names: Vec<_> = entries.map_err(at(path))?.iter().map(std::fs::DirEntry::file_name).collect();
        names.sort();
        for name in names {
            let path = path.join(&name);
            let found = path.symlink_metadata().map_err(at(&path))?;
            let new = self.next;
            let key = (found.dev(), found.ino());
            match self.links.get(&key) {
                Some(&known) if !found.is_dir() => {
                    self.payload.push(&Record::Name { folder: id, name: name.as_bytes(), id: known });
                }
                _ => {
                    self.next += 1;
                    self.links.extend((found.nlink() > 1 && !found.is_dir()).then_some((key, new)));
                    self.take(&path, Some((id, name.as_bytes())), new)?;
                }
            }
        }
        Ok(())
    }

    fn read(&mut self, path: &Path, id: u64) -> io::Result<()> {
        let file = File::open(path)?;
        let (mut offset, mut piece) = (0, vec![0; RECORD]);
        loop {
            let read = file.read_at(&mut piece, offset)?;
            if read == 0 {
                return Ok(());
            }
            if piece[..read].iter().any(|&byte| byte != 0) {
                self.payload.push(&Record::Data { id, offset, bytes: &piece[..read] });
            }
            offset += read as u64;
            self.commit(false)?;
        }
    }

    /// Writes what has gathered, if that is enough or all.
    fn commit(&mut self, is_all: bool) -> io::Result<()> {
        if self.payload.len() < PIECE && !is_all || self.payload.is_empty() {
            return Ok(());
        }
        if !self.writer.commit(std::mem::take(&mut self.payload)) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the volume is too small: give it more, with size=SIZE",
            ));
        }
        while let Some((request, op)) = self.writer.poll_request() {
            match op {
                DiskOp::Write { offset, data } => self.file.write_all_at(&data, offset)?,
                DiskOp::Zero { offset, len, .. } => {
                    fallocate(
                        self.file,
                        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                        offset,
                        len,
                    )?;
                }
                // All of it is flushed before it has its name.
                DiskOp::Flush | DiskOp::Read { .. } => {}
            }
            self.writer.handle_done(request, true);
        }
        self.writer.poll_ended();
        Ok(())
    }
}

fn meta(found: &Metadata, target: PathBuf) -> Meta {
    let ns = |seconds: i64, ns: i64| (seconds.max(0) as u64).saturating_mul(1_000_000_000) + ns.max(0) as u64;
    let times = [
        ns(found.atime(), found.atime_nsec()),
        ns(found.mtime(), found.mtime_nsec()),
        ns(found.ctime(), found.ctime_nsec()),
    ];
    let device =
        u64::from(rustix::fs::major(found.rdev())) << 8 | u64::from(rustix::fs::minor(found.rdev()) & 0xff);
    let size = if found.is_file() { found.len() } else { device };
    let target = target.into_os_string().into_vec();
    Meta { mode: found.mode(), uid: found.uid(), gid: found.gid(), times, size, target }
}

/// Copies what has this number in a volume to a path of this host that is free; a directory may be there already. How many
/// things were left out, for they are neither files, directories nor links.
pub fn export(tree: &Tree, id: u64, to: &Path) -> Result<u64> {
    let mut known = BTreeMap::new();
    put(tree, id, to, &mut known)
}

fn put(tree: &Tree, id: u64, to: &Path, known: &mut BTreeMap<u64, PathBuf>) -> Result<u64> {
    let Some(node) = tree.nodes.get(&id) else { return Ok(0) };
    let mut left_out = 0;
    let was_there = node.is_folder() && to.is_dir();
    if node.is_folder() {
        if !was_there {
            std::fs::create_dir(to).map_err(at(to))?;
        }
        for (name, &id) in &node.entries {
            left_out += put(tree, id, &to.join(std::ffi::OsStr::from_bytes(name)), known)?;
        }
    } else if let Some(first) = known.get(&id) {
        return std::fs::hard_link(first, to).map_err(at(to)).map(|()| 0);
    } else if node.meta.mode >> 12 == 10 {
        let Meta { target, uid, gid, .. } = &node.meta;
        symlink(std::ffi::OsStr::from_bytes(target), to).map_err(at(to))?;
        // As with `cp`: whose it is, is kept where that is allowed.
        let _ = lchown(to, Some(*uid), Some(*gid));
        return Ok(0);
    } else if node.is_file() {
        write(node, to).map_err(at(to))?;
        known.insert(id, to.into());
    } else {
        return Ok(1);
    }
    if was_there {
        // It is this host's, `/tmp` say, and stays as it is.
        return Ok(left_out);
    }
    let _ = chown(to, Some(node.meta.uid), Some(node.meta.gid));
    let time = |ns| SystemTime::UNIX_EPOCH + Duration::from_nanos(ns);
    let times =
        FileTimes::new().set_accessed(time(node.meta.times[0])).set_modified(time(node.meta.times[1]));
    let set = File::open(to).and_then(|file| file.set_times(times));
    set.and_then(|()| std::fs::set_permissions(to, Permissions::from_mode(node.meta.mode & 0o7777)))
        .map_err(at(to))?;
    Ok(left_out)
}

fn write(node: &Node, to: &Path) -> io::Result<()> {
    let file = File::create_new(to)?;
    for (number, page) in &node.pages {
        let offset = number * 4096;
        let len = (node.meta.size.saturating_sub(offset)).min(4096) as usize;
        file.write_all_at(&page[..len], offset)?;
    }
    file.set_len(node.meta.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_comes_out_of_a_volume_as_it_went_in() {
        let keep = tempfile::tempdir().expect("a directory");
        let (folder, image, out) =
            (keep.path().join("in"), keep.path().join("image"), keep.path().join("out"));
        std::fs::create_dir_all(folder.join("x/y")).expect("folders");
        let large: Vec<u8> = (0..3_000_000u32).map(|i| (i / 4096 % 3 * i) as u8).collect();
        std::fs::write(folder.join("x/large"), &large).expect("room");
        std::fs::write(folder.join("empty"), "").expect("room");
        std::fs::hard_link(folder.join("x/large"), folder.join("also")).expect("a link");
        symlink("x/large", folder.join("link")).expect("a link");
        std::fs::set_permissions(folder.join("x"), Permissions::from_mode(0o750)).expect("ours");
        create(&image, 16 << 20, Some(&folder)).expect("room");
        let tree = read(&image).expect("whole");
        assert_eq!(export(&tree, ROOT, &out).expect("room"), 0);
        let same = std::process::Command::new("diff")
            .args(["-r", "--no-dereference"])
            .args([&folder, &out])
            .status();
        assert!(same.expect("diff").success());
        let [large, also] = ["x/large", "also"].map(|name| out.join(name).metadata().expect("there").ino());
        assert_eq!(large, also);
        assert_eq!(out.join("x").metadata().expect("there").mode() & 0o7777, 0o750);
        let time =
            |folder: &Path| folder.join("empty").metadata().expect("there").modified().expect("a time");
        assert_eq!(time(&folder), time(&out));
        let refused = create(&keep.path().join("small"), 1 << 20, Some(&folder)).expect_err("too small");
        assert!(refused.to_string().contains("size=SIZE"), "{refused}");
        assert!(!keep.path().join("small").exists() && !keep.path().join("small.part").exists());
    }

    #[test]
    fn a_folder_that_is_there_stays_as_it_is_when_something_is_copied_into_it() {
        let keep = tempfile::tempdir().expect("a directory");
        let (folder, image, out) =
            (keep.path().join("in"), keep.path().join("image"), keep.path().join("out"));
        for (path, mode) in [(&folder, 0o700), (&out, 0o1777)] {
            std::fs::create_dir(path).expect("a directory");
            std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("ours");
        }
        std::fs::write(folder.join("file"), "here").expect("room");
        create(&image, 1 << 20, Some(&folder)).expect("room");
        export(&read(&image).expect("whole"), ROOT, &out).expect("room");
        assert_eq!(std::fs::read(out.join("file")).expect("copied"), b"here");
        assert_eq!(out.metadata().expect("there").mode() & 0o7777, 0o1777);
    }

    #[test]
    fn what_is_no_volume_is_refused_with_a_reason() {
        let keep = tempfile::tempdir().expect("a directory");
        let image = keep.path().join("image");
        for (bytes, why) in [(0, "too short"), (2 << 20, "it holds no volume")] {
            std::fs::write(&image, vec![0; bytes]).expect("room");
            let refused = read(&image).expect_err("no volume").to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
