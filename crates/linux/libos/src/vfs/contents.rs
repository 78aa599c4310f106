//! A file's bytes: pages of its own, over the image's, over zeros; or an object's pages once it has been mapped shared.
//!
//! Invariant: there is one truth. As long as no mapping shares a file, it is here; from then on the pages that the back end
//! keeps *are* the file, and reads and writes go there. What lies beyond the end is zero, so that a file that grows again
//! shows nothing of before.

use super::saved::volume_of;
use super::{Body, Ino};
use crate::backend::{Backend, ObjectId};
use crate::errno::Errno;
use crate::inotify;
use crate::kernel::Libos;
use crate::map::{Mapped, PAGE, page_up};
use crate::process::LIMIT_FILE_SIZE;
use crate::signal::{self, Info, SIGXFSZ};
use crate::turn::Turn;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec;
use core::ops::Range;

/// The largest file.
pub(crate) const SIZE_MAX: u64 = 1 << 43;

const SEAL_SEAL: u32 = 1;
const SEAL_SHRINK: u32 = 2;
const SEAL_GROW: u32 = 4;
const SEAL_WRITE: u32 = 8;
/// With `F_SEAL_FUTURE_WRITE`, which spares the mappings that there are.
pub(crate) const SEAL_WRITES: u32 = SEAL_WRITE | 0x10;

#[derive(Clone, Debug, Default)]
pub(crate) struct Contents {
    pub(crate) size: u64,
    /// Where it begins in the image, and how much of that still counts.
    pub(super) image: Range<usize>,
    pages: BTreeMap<u64, Box<[u8; PAGE as usize]>>,
    object: Option<ObjectId>,
    /// What may not be done to it, if it can be sealed.
    seals: Option<u32>,
}

impl Contents {
    pub(crate) fn of_image(range: Range<usize>) -> Self {
        Self { size: range.len() as u64, image: range, ..Self::default() }
    }

    pub(super) fn of_memfd(allows_seals: bool) -> Self {
        Self { seals: allows_seals.then_some(0), ..Self::default() }
    }

    /// Whether its seals allow a size, and something else that a seal forbids.
    fn allows(&self, size: u64, seal: u32) -> Result<(), Errno> {
        let seal = seal
            | if size < self.size { SEAL_SHRINK } else { 0 }
            | if size > self.size { SEAL_GROW } else { 0 };
        if self.seals.unwrap_or(0) & seal == 0 { Ok(()) } else { Err(Errno::EPERM) }
    }

    pub(crate) fn of_bytes(bytes: &[u8]) -> Self {
        let mut contents = Self { size: bytes.len() as u64, ..Self::default() };
        for (page, piece) in bytes.chunks(PAGE as usize).enumerate() {
            let mut full = Box::new([0; PAGE as usize]);
            full[..piece.len()].copy_from_slice(piece);
            contents.pages.insert(page as u64, full);
        }
        contents
    }

    pub(super) fn of_pages(size: u64, pages: BTreeMap<u64, Box<[u8; PAGE as usize]>>) -> Self {
        Self { size, pages, ..Self::default() }
    }

    /// Pages that it takes on a volume, at most.
    pub(super) fn cost(&self) -> u64 {
        let own = self.pages.len() as u64 + (self.image.len() as u64).div_ceil(PAGE);
        if self.object.is_some() { self.size.div_ceil(PAGE) } else { own }
    }

    /// The first byte from `from` on that may be no zero.
    pub(super) fn next_data(&self, from: u64) -> Option<u64> {
        let is_there = self.object.is_some() || from < self.image.len() as u64;
        let page = || self.pages.range(from / PAGE..).next().map(|(page, _)| from.max(page * PAGE));
        if is_there { Some(from) } else { page() }.filter(|&at| at < self.size)
    }

    /// What of one page is at `offset`, of which `to` is to be filled. All within the page.
    fn read_page(&self, image: &[u8], offset: u64, to: &mut [u8]) {
        let within = (offset % PAGE) as usize;
        if let Some(page) = self.pages.get(&(offset / PAGE)) {
            to.copy_from_slice(&page[within..within + to.len()]);
            return;
        }
        to.fill(0);
        let left = (self.image.len() as u64).saturating_sub(offset).min(to.len() as u64) as usize;
        if left > 0 {
            let from = self.image.start + offset as usize;
            if let Some(bytes) = image.get(from..from + left) {
                to[..left].copy_from_slice(bytes);
            }
        }
    }

    /// Cuts off, or adds zeros. How many pages that gives back.
    fn resize(&mut self, size: u64) -> u64 {
        let before = self.pages.len();
        if size < self.size {
            self.pages.split_off(&size.div_ceil(PAGE));
            if !size.is_multiple_of(PAGE)
                && let Some(page) = self.pages.get_mut(&(size / PAGE))
            {
                page[(size % PAGE) as usize..].fill(0);
            }
            self.image.end =
                self.image.end.min(self.image.start + usize::try_from(size).unwrap_or(usize::MAX / 2));
        }
        self.size = size;
        (before - self.pages.len()) as u64
    }
}

/// `offset` to `offset + len` in pieces that lie in one page each.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut done = 0;
    core::iter::from_fn(move || {
        let at = offset + done as u64;
        let piece = (len - done).min((PAGE - at % PAGE) as usize);
        let range = done..done + piece;
        done += piece;
        (piece > 0).then_some((at, range))
    })
}

impl Libos {
    fn contents(&mut self, ino: Ino) -> Result<&mut Contents, Errno> {
        // Not marked as changed: who changes it says what.
        match &mut self.vfs.inodes.get_mut(&ino).ok_or(Errno::ENOENT)?.body {
            Body::File(contents) => Ok(contents),
            Body::Folder(_) => Err(Errno::EISDIR),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn seals(&mut self, ino: Ino) -> u32 {
        self.contents(ino).ok().and_then(|contents| contents.seals).unwrap_or(SEAL_SEAL)
    }

    /// `F_ADD_SEALS`.
    pub(crate) fn seal(&mut self, ino: Ino, more: u32) -> Result<(), Errno> {
        let (before, object) = (self.seals(ino), self.contents(ino)?.object);
        if more > 0x1f {
            return Err(Errno::EINVAL);
        }
        if before & SEAL_SEAL != 0 {
            return Err(Errno::EPERM);
        }
        let may_write = |area: &crate::map::Area| {
            !area.never_writes && matches!(area.kind, crate::map::Kind::Shared(of, _) if Some(of) == object)
        };
        if more & SEAL_WRITE != 0
            && self.spaces.values().any(|space| space.areas.iter().any(|(_, area)| may_write(area)))
        {
            return Err(Errno::EBUSY);
        }
        self.contents(ino)?.seals = Some(before | more);
        Ok(())
    }

    /// Reads from a file: how many bytes there were.
    pub(crate) fn read_file(
        &mut self,
        ino: Ino,
        offset: u64,
        to: &mut [u8],
        back: &mut dyn Backend,
    ) -> Result<usize, Errno> {
        let image = self.vfs.image.clone();
        let contents = self.contents(ino)?;
        let len = contents.size.saturating_sub(offset).min(to.len() as u64) as usize;
        let to = &mut to[..len];
        match contents.object {
            Some(object) => back.read_object(object, offset, to).map_err(|_| Errno::EIO)?,
            None => {
                let image = (*image).as_ref();
                pieces(offset, len).for_each(|(at, range)| contents.read_page(image, at, &mut to[range]));
            }
        }
        Ok(len)
    }

    /// Writes to a file.
    pub(crate) fn write_file(
        &mut self,
        ino: Ino,
        offset: u64,
        from: &[u8],
        back: &mut dyn Backend,
    ) -> Result<(), Errno> {
        self.tell_file(ino, inotify::MODIFY);
        let end = offset.checked_add(from.len() as u64).filter(|&end| end <= SIZE_MAX).ok_or(Errno::EFBIG)?;
        let image = self.vfs.image.clone();
        let room = self.vfs.room(ino);
        self.vfs.mark_data(ino, offset..end);
        let contents = self.contents(ino)?;
        contents.allows(end.max(contents.size), SEAL_WRITES)?;
        if let Some(object) = contents.object {
            if end > contents.size {
                self.resize_file(ino, end, back)?;
            }
            return back.write_object(object, offset, from).map_err(|_| Errno::ENOSPC);
        }
        let mut new = 0;
        for (at, range) in pieces(offset, from.len()) {
            if !contents.pages.contains_key(&(at / PAGE)) {
                if new >= room {
                    self.vfs.pages += new;
                    self.vfs.count(ino, 0, new);
                    return Err(Errno::ENOSPC);
                }
                let mut page = Box::new([0; PAGE as usize]);
                if range.len() < PAGE as usize {
                    contents.read_page((*image).as_ref(), at / PAGE * PAGE, &mut page[..]);
                }
                contents.pages.insert(at / PAGE, page);
                new += 1;
            }
            if let Some(page) = contents.pages.get_mut(&(at / PAGE)) {
                let within = (at % PAGE) as usize;
                page[within..within + range.len()].copy_from_slice(&from[range.clone()]);
            }
            contents.size = contents.size.max(at + range.len() as u64);
        }
        self.vfs.pages += new;
        self.vfs.count(ino, 0, new);
        Ok(())
    }

    /// Gives a file another size.
    pub(crate) fn resize_file(&mut self, ino: Ino, size: u64, back: &mut dyn Backend) -> Result<(), Errno> {
        self.tell_file(ino, inotify::MODIFY);
        if size > SIZE_MAX {
            return Err(Errno::EFBIG);
        }
        let contents = self.contents(ino)?;
        contents.allows(size, 0)?;
        let (object, before, cost) = (contents.object, contents.size, contents.cost());
        let more = size.div_ceil(PAGE).saturating_sub(cost);
        if object.is_some() && volume_of(ino).is_some() && more > self.vfs.room(ino) {
            return Err(Errno::ENOSPC);
        }
        self.vfs.mark_size(ino, size);
        if let Some(object) = object {
            back.size_object(object, page_up(size)).map_err(|_| Errno::ENOSPC)?;
            self.objects.insert(object, Mapped { is_file: true, len: page_up(size) });
            if size < before && !size.is_multiple_of(PAGE) {
                let rest = vec![0; (PAGE - size % PAGE) as usize];
                back.write_object(object, size, &rest).map_err(|_| Errno::ENOSPC)?;
            }
        }
        let contents = self.contents(ino)?;
        let freed = contents.resize(size);
        let after = contents.cost();
        self.vfs.pages = self.vfs.pages.saturating_sub(freed);
        self.vfs.count(ino, cost, after);
        Ok(())
    }

    /// The object that a file's contents are from now on.
    fn share_file(&mut self, ino: Ino, back: &mut dyn Backend) -> Result<ObjectId, Errno> {
        let image = self.vfs.image.clone();
        let number = ObjectId(self.next_object);
        let contents = self.contents(ino)?;
        if let Some(object) = contents.object {
            return Ok(object);
        }
        back.size_object(number, page_up(contents.size)).map_err(|_| Errno::ENOMEM)?;
        let mut page = [0; PAGE as usize];
        let in_image = contents.image.len() as u64;
        let there =
            (0..in_image.div_ceil(PAGE)).chain(contents.pages.range(in_image.div_ceil(PAGE)..).map(|p| *p.0));
        for at in there {
            contents.read_page((*image).as_ref(), at * PAGE, &mut page);
            if page != [0; PAGE as usize] && back.write_object(number, at * PAGE, &page).is_err() {
                back.drop_object(number);
                return Err(Errno::ENOMEM);
            }
        }
        let (freed, cost) = (contents.pages.len() as u64, contents.cost());
        contents.pages.clear();
        contents.image = 0..0;
        contents.object = Some(number);
        let after = contents.cost();
        self.vfs.count(ino, cost, after);
        self.vfs.pages = self.vfs.pages.saturating_sub(freed);
        self.next_object += 1;
        Ok(number)
    }

    /// Deletes files that have no name, are not open, and not mapped.
    pub(crate) fn sweep(&mut self, back: &mut dyn Backend) {
        if self.vfs.orphans.is_empty() {
            return;
        }
        let orphans = core::mem::take(&mut self.vfs.orphans);
        for ino in orphans {
            let Some(inode) = self.vfs.inodes.get(&ino) else { continue };
            let is_file = matches!(inode.body, Body::File(_));
            let is_used =
                inode.holds > 0 || inode.nlink > u32::from(!is_file && inode.kind() == super::S_IFDIR);
            if is_used {
                continue;
            }
            let maps = |space: &crate::map::Space| {
                space.areas.iter().any(|(_, area)| area.file.is_some_and(|(file, _)| file == ino))
            };
            if is_file && self.spaces.values().any(maps) {
                self.vfs.orphans.insert(ino);
                continue;
            }
            self.tell_gone(ino);
            self.vfs.mark(ino);
            self.vfs.count(ino, 1, 0);
            if let Some(Body::File(contents)) = self.vfs.inodes.remove(&ino).map(|inode| inode.body) {
                self.vfs.count(ino, contents.cost(), 0);
                self.vfs.pages = self.vfs.pages.saturating_sub(contents.pages.len() as u64);
                if let Some(object) = contents.object {
                    self.objects.remove(&object);
                    back.drop_object(object);
                }
            }
        }
    }

    /// An object has lost a mapping. A file's lives as long as the file.
    pub(crate) fn release_object(&mut self, object: ObjectId, back: &mut dyn Backend) {
        let is_of = |area: &crate::map::Area| matches!(area.kind, crate::map::Kind::Shared(other, _) if other == object);
        let has_file = self.objects.get(&object).is_none_or(|object| object.is_file);
        if !has_file && !self.spaces.values().any(|space| space.areas.iter().any(|(_, area)| is_of(area))) {
            self.objects.remove(&object);
            back.drop_object(object);
        }
    }
}

impl Turn<'_> {
    /// The object that a file is, for a shared mapping.
    pub(crate) fn file_object(&mut self, ino: Ino) -> Result<ObjectId, Errno> {
        let object = self.os.share_file(ino, self.back)?;
        let len = page_up(self.os.contents(ino)?.size);
        self.os.objects.insert(object, Mapped { is_file: true, len });
        Ok(object)
    }

    /// How many bytes a file may have from an offset on, by `RLIMIT_FSIZE`. None is an error, and a signal.
    pub(crate) fn room_from(&mut self, offset: u64) -> Result<u64, Errno> {
        let room = self.process().limits[LIMIT_FILE_SIZE][0].saturating_sub(offset);
        if room == 0 {
            signal::send_task(self.os, self.id, Info::kernel(SIGXFSZ));
            return Err(Errno::EFBIG);
        }
        Ok(room)
    }

    /// An object of no file.
    pub(crate) fn new_object(&mut self, len: u64) -> Result<ObjectId, Errno> {
        let object = ObjectId(self.os.next_object);
        self.back.size_object(object, len).map_err(|_| Errno::ENOMEM)?;
        self.os.next_object += 1;
        self.os.objects.insert(object, Mapped { is_file: false, len });
        Ok(object)
    }

    /// Copies what a file has from `offset` on to fresh memory: a private mapping.
    pub(crate) fn load_file(&mut self, ino: Ino, offset: u64, start: u64, len: u64) -> Result<(), Errno> {
        const PIECE: usize = 64 << 10;
        let image = self.os.vfs.image.clone();
        let contents = self.os.contents(ino)?;
        if contents.pages.is_empty() && offset < contents.image.len() as u64 {
            let at = contents.image.start + offset as usize;
            let bytes = (*image).as_ref().get(at..contents.image.end.min(at.saturating_add(len as usize)));
            return self
                .back
                .load(self.space, start, at as u64, bytes.ok_or(Errno::EIO)?)
                .map_err(|_| Errno::ENOMEM);
        }
        let mut buffer = vec![0; PIECE.min(len as usize)];
        let mut done = 0;
        while done < len {
            let piece = buffer.len().min((len - done) as usize);
            let read = self.os.read_file(ino, offset + done, &mut buffer[..piece], self.back)?;
            if read == 0 {
                break;
            }
            self.back.write(self.space, start + done, &buffer[..read]).map_err(|_| Errno::ENOMEM)?;
            done += read as u64;
        }
        Ok(())
    }
}
