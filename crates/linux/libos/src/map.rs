//! An address space: what is mapped where, and the calls that change it.
//!
//! Invariant: the back end's map is this one, for every change goes through [`Turn::change`]. Of a file that is mapped
//! `MAP_SHARED` the mapped pages *are* its contents (`vfs::contents`); a private mapping is a copy, made at once.

use crate::backend::{MapChange, ObjectId, Protection};
use crate::errno::Errno;
use crate::file::{O_PATH, is_readable, is_writable};
use crate::ranges::{Cut, Ranges};
use crate::turn::{Answer, Halt, Turn};
use crate::vfs::Ino;
use crate::vfs::saved::volume_of;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

pub(crate) const PAGE: u64 = 4096;
/// Most areas of a space, as Linux has it (`vm.max_map_count`).
const AREAS_MAX: usize = 65530;
/// Bytes of the first task's stack.
pub(crate) const STACK_BYTES: u64 = 8 << 20;

const PROT_READ: u64 = 1;
const PROT_WRITE: u64 = 2;
const PROT_EXEC: u64 = 4;
/// `PROT_GROWSDOWN` and `PROT_GROWSUP`.
const PROT_GROWS: u64 = 0x0300_0000;

const MAP_TYPE: u64 = 0xf;
const MAP_SHARED: u64 = 1;
const MAP_PRIVATE: u64 = 2;
const MAP_SHARED_VALIDATE: u64 = 3;
const MAP_FIXED: u64 = 0x10;
const MAP_ANONYMOUS: u64 = 0x20;
const MAP_HUGETLB: u64 = 0x4_0000;
const MAP_FIXED_NOREPLACE: u64 = 0x10_0000;
/// The flags that `MAP_SHARED_VALIDATE` accepts (`include/linux/mman.h`). `MAP_SYNC` is not among them: a database that
/// is granted it takes the file for persistent memory and stops calling `fsync`.
const LEGACY_MAP_MASK: u64 = 0x7c07_f9f3;

/// What an area's pages are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The space's own.
    Private,
    /// An object's, from this byte on.
    Shared(ObjectId, u64),
    /// None: a private mapping goes on behind its file's end.
    Beyond,
}

/// An object that is mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mapped {
    pub(crate) is_file: bool,
    /// Bytes, in whole pages.
    pub(crate) len: u64,
}

/// What is mapped somewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Area {
    pub(crate) protection: Protection,
    pub(crate) kind: Kind,
    /// The file that it is of, and from where in it: for `/proc/self/maps`.
    pub(crate) file: Option<(Ino, u64)>,
    /// `[heap]` and its like.
    pub(crate) name: &'static str,
    /// A shared mapping of a file that was not opened for writing never becomes writable.
    pub(crate) never_writes: bool,
}

impl Area {
    pub(crate) fn private(protection: Protection, name: &'static str) -> Self {
        Self { protection, kind: Kind::Private, file: None, name, never_writes: false }
    }
}

impl Cut for Area {
    fn behind(&self, bytes: u64) -> Self {
        let kind = match self.kind {
            Kind::Shared(object, offset) => Kind::Shared(object, offset + bytes),
            kind => kind,
        };
        Self { kind, file: self.file.map(|(file, offset)| (file, offset + bytes)), ..*self }
    }
}

/// An address space.
#[derive(Clone, Debug)]
pub(crate) struct Space {
    pub(crate) areas: Ranges<Area>,
    /// The heap: where it began, and where it ends.
    pub(crate) heap: Range<u64>,
    /// What `mmap` chooses from, highest first.
    pub(crate) free: Range<u64>,
    /// Addresses a program may name.
    pub(crate) all: Range<u64>,
    /// Processes that live in it.
    pub(crate) users: u32,
}

pub(crate) fn protection(bits: u64) -> Protection {
    Protection {
        // What can be written or executed can be read, on both architectures.
        read: bits & (PROT_READ | PROT_WRITE | PROT_EXEC) != 0,
        write: bits & PROT_WRITE != 0,
        execute: bits & PROT_EXEC != 0,
    }
}

/// Up to whole pages; 0 if that is too much.
pub(crate) fn page_up(len: u64) -> u64 {
    len.checked_add(PAGE - 1).map_or(0, |len| len & !(PAGE - 1))
}

impl Space {
    pub(crate) fn new() -> Self {
        let all = crate::arch::ADDRESSES;
        // At the top: a gap, the stack, a gap.
        let stack_end = all.end - 16 * PAGE;
        let free = all.start..stack_end - STACK_BYTES - 256 * PAGE;
        Self { areas: Ranges::default(), heap: 0..0, free, all, users: 1 }
    }

    pub(crate) fn stack_end(&self) -> u64 {
        self.all.end - 16 * PAGE
    }

    /// How many bytes from `addr` on, at most `len`, may be read or written.
    pub(crate) fn accessible(
        &self,
        objects: &BTreeMap<ObjectId, Mapped>,
        addr: u64,
        len: u64,
        is_write: bool,
    ) -> u64 {
        let end = addr.saturating_add(len);
        let mut at = addr;
        while at < end {
            let Some((range, area)) = self.areas.at(at) else { break };
            let there = match area.kind {
                Kind::Private => range.end,
                Kind::Beyond => range.start,
                Kind::Shared(object, offset) => {
                    let left = objects.get(&object).map_or(0, |object| object.len.saturating_sub(offset));
                    range.end.min(range.start.saturating_add(left))
                }
            };
            let may = if is_write { area.protection.write } else { area.protection.read };
            if !may || there <= at {
                break;
            }
            at = there;
        }
        at.min(end) - addr
    }

    /// Whether all of a range is mapped.
    fn is_mapped(&self, range: Range<u64>) -> bool {
        let mut at = range.start;
        while at < range.end {
            match self.areas.at(at) {
                Some((found, _)) => at = found.end,
                None => return false,
            }
        }
        true
    }

    fn join(&mut self, range: Range<u64>) {
        self.areas.join(range, |left, a, b| a.behind(left.end - left.start) == *b);
    }

    /// Whether `len` bytes at `addr` are a program's to map.
    pub(crate) fn allows(&self, addr: u64, len: u64) -> bool {
        addr >= self.all.start && addr.checked_add(len).is_some_and(|end| end <= self.all.end - PAGE)
    }
}

/// `mmap`'s, after the flags have been looked at.
struct Wanted {
    len: u64,
    protection: Protection,
    /// The file, and from where in it.
    file: Option<(Ino, u64)>,
    never_writes: bool,
    is_shared: bool,
}

impl Turn<'_> {
    /// Puts an area somewhere, in place of what is there.
    pub(crate) fn place(&mut self, start: u64, len: u64, area: Area) -> Result<(), Errno> {
        let protection = area.protection;
        let change = match area.kind {
            Kind::Private => MapChange::Anonymous { start, len, protection },
            Kind::Shared(object, offset) => MapChange::Shared { start, len, protection, object, offset },
            Kind::Beyond => MapChange::Unmap { start, len },
        };
        self.back.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        if let (Kind::Shared(..), Some((ino, _)), true) = (area.kind, area.file, protection.write) {
            self.os.watch_mapped(ino, self.back);
        }
        let map = self.map();
        let before = map.areas.take(start..start + len);
        map.areas.put(start..start + len, area);
        map.join(start..start + len);
        self.release(&before);
        Ok(())
    }

    /// Lets objects go that nothing maps any more.
    fn release(&mut self, before: &[(Range<u64>, Area)]) {
        for (_, area) in before {
            if let Kind::Shared(object, _) = area.kind {
                self.os.release_object(object, self.back);
            }
        }
        self.os.sweep(self.back);
    }

    pub(crate) fn mmap(
        &mut self,
        addr: u64,
        len: u64,
        bits: u64,
        flags: u64,
        fd: u64,
        offset: u64,
    ) -> Answer {
        let len = page_up(len);
        if len == 0 || !offset.is_multiple_of(PAGE) {
            return Err(Errno::EINVAL.into());
        }
        if offset.checked_add(len).is_none() {
            return Err(Errno::EOVERFLOW.into());
        }
        let is_shared = match flags & MAP_TYPE {
            MAP_SHARED => true,
            MAP_SHARED_VALIDATE if flags & MAP_ANONYMOUS == 0 => {
                self.file(fd)?;
                if flags & !LEGACY_MAP_MASK != 0 {
                    return Err(Errno::EOPNOTSUPP.into());
                }
                true
            }
            MAP_PRIVATE => false,
            _ => return Err(Errno::EINVAL.into()),
        };
        if flags & MAP_HUGETLB != 0 {
            return Err(Errno::ENOMEM.into());
        }
        let (file, never_writes) = match flags & MAP_ANONYMOUS {
            0 => self.mappable(fd, offset, bits, is_shared)?,
            _ => (None, false),
        };
        let is_fixed = flags & (MAP_FIXED | MAP_FIXED_NOREPLACE) != 0;
        if is_fixed && (!addr.is_multiple_of(PAGE) || !self.map().allows(addr, len)) {
            let errno = if !addr.is_multiple_of(PAGE) { Errno::EINVAL } else { Errno::ENOMEM };
            return Err(errno.into());
        }
        if flags & MAP_FIXED_NOREPLACE != 0 && self.map().areas.over(addr..addr + len).next().is_some() {
            return Err(Errno::EEXIST.into());
        }
        if self.map().areas.len() >= AREAS_MAX {
            return Err(Errno::ENOMEM.into());
        }
        let start = if is_fixed { addr } else { self.choose(addr & !(PAGE - 1), len)? };
        let wanted = Wanted { len, protection: protection(bits), file, never_writes, is_shared };
        self.map_at(start, &wanted)?;
        Ok(start)
    }

    /// The file behind a descriptor, if it can be mapped like that.
    fn mappable(
        &mut self,
        fd: u64,
        offset: u64,
        bits: u64,
        is_shared: bool,
    ) -> Result<(Option<(Ino, u64)>, bool), Errno> {
        let flags = self.description(fd)?.flags;
        if flags & O_PATH != 0 {
            return Err(Errno::EBADF);
        }
        let (reads, writes) = (is_readable(flags), is_writable(flags));
        if !reads || is_shared && bits & PROT_WRITE != 0 && !writes {
            return Err(Errno::EACCES);
        }
        let ino = self.mapped_file(fd)?;
        let writes =
            writes && ino.is_none_or(|ino| self.os.seals(ino) & crate::vfs::contents::SEAL_WRITES == 0);
        if is_shared && bits & PROT_WRITE != 0 && !writes {
            return Err(Errno::EPERM);
        }
        Ok((ino.map(|ino| (ino, offset)), is_shared && !writes))
    }

    /// Where `len` bytes fit: at the hint, or as high as possible.
    pub(crate) fn choose(&mut self, hint: u64, len: u64) -> Result<u64, Errno> {
        let map = self.map();
        if hint != 0 && map.allows(hint, len) && map.areas.over(hint..hint + len).next().is_none() {
            return Ok(hint);
        }
        let within = map.free.clone();
        map.areas.highest_gap(within, len).ok_or(Errno::ENOMEM)
    }

    fn map_at(&mut self, start: u64, wanted: &Wanted) -> Result<(), Halt> {
        let &Wanted { len, protection, file, never_writes, is_shared } = wanted;
        let kind = match (is_shared, file) {
            (false, _) => Kind::Private,
            (true, Some((ino, offset))) => Kind::Shared(self.file_object(ino)?, offset),
            (true, None) => Kind::Shared(self.new_object(len)?, 0),
        };
        let area = Area { protection, kind, file, name: "", never_writes };
        let (Kind::Private, Some((ino, offset))) = (kind, file) else {
            return Ok(self.place(start, len, area)?);
        };
        let there = page_up(self.os.vfs.stat(ino)?.size.saturating_sub(offset)).min(len);
        if there > 0 {
            self.place(start, there, area)?;
            self.load_file(ino, offset, start, there)?;
        }
        if there < len {
            self.place(start + there, len - there, Area { kind: Kind::Beyond, ..area.behind(there) })?;
        }
        Ok(())
    }

    pub(crate) fn munmap(&mut self, addr: u64, len: u64) -> Answer {
        let len = page_up(len);
        if len == 0 || !addr.is_multiple_of(PAGE) || !self.map().allows(addr, len) {
            return Err(Errno::EINVAL.into());
        }
        self.unmap(addr, len)?;
        Ok(0)
    }

    pub(crate) fn unmap(&mut self, start: u64, len: u64) -> Result<(), Errno> {
        if self.map().areas.over(start..start + len).next().is_some() {
            self.back.change_map(self.space, MapChange::Unmap { start, len }).map_err(|_| Errno::ENOMEM)?;
            let before = self.map().areas.take(start..start + len);
            self.release(&before);
        }
        Ok(())
    }

    pub(crate) fn mprotect(&mut self, addr: u64, len: u64, bits: u64) -> Answer {
        let end = addr.checked_add(page_up(len));
        let Some(end) = end.filter(|_| addr.is_multiple_of(PAGE) && bits & !PROT_GROWS <= 0xf) else {
            return Err(Errno::EINVAL.into());
        };
        if len == 0 {
            return Ok(0);
        }
        if page_up(len) == 0 || !self.map().is_mapped(addr..end) {
            return Err(Errno::ENOMEM.into());
        }
        let protection = protection(bits);
        let refused =
            self.map().areas.over(addr..end).find(|(_, area)| protection.write && area.never_writes);
        if let Some((range, _)) = refused {
            // As Linux: what lies before it is changed.
            self.mprotect(addr, range.start.saturating_sub(addr), bits)?;
            return Err(Errno::EACCES.into());
        }
        if self.map().areas.len() >= AREAS_MAX {
            return Err(Errno::ENOMEM.into());
        }
        let change = MapChange::Protect { start: addr, len: end - addr, protection };
        self.back.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        let is_shared = |area: &&Area| matches!(area.kind, Kind::Shared(..)) && protection.write;
        let shared = self.map().areas.over(addr..end).map(|(_, area)| area).filter(is_shared);
        let files: Vec<Ino> = shared.filter_map(|area| Some(area.file?.0)).collect();
        files.into_iter().for_each(|ino| self.os.watch_mapped(ino, self.back));
        let map = self.map();
        map.areas.change(addr..end, |area| area.protection = protection);
        map.join(addr..end);
        Ok(0)
    }

    pub(crate) fn brk(&mut self, wanted: u64) -> Answer {
        let heap = self.map().heap.clone();
        let (old, new) = (page_up(heap.end), page_up(wanted));
        if wanted < heap.start || new == 0 || new > self.map().free.end {
            return Ok(heap.end);
        }
        if new > old {
            if self.map().areas.over(old..new + PAGE).next().is_some() {
                return Ok(heap.end);
            }
            let protection = Protection { read: true, write: true, execute: false };
            if self.place(old, new - old, Area::private(protection, "[heap]")).is_err() {
                return Ok(heap.end);
            }
        } else if new < old {
            self.unmap(new, old - new)?;
        }
        self.map().heap.end = wanted;
        Ok(wanted)
    }

    pub(crate) fn madvise(&mut self, addr: u64, len: u64, advice: u64) -> Answer {
        const DONTNEED: u64 = 4;
        const FREE: u64 = 8;
        const REMOVE: u64 = 9;
        const POPULATE: [u64; 2] = [22, 23];
        let end = addr.checked_add(page_up(len));
        let Some(end) = end.filter(|_| addr.is_multiple_of(PAGE) && (len == 0 || page_up(len) != 0)) else {
            return Err(Errno::EINVAL.into());
        };
        match advice {
            DONTNEED | FREE => {
                // Private pages of files are copies here, and come back as they were in the file.
                let areas: Vec<_> =
                    self.map().areas.over(addr..end).map(|(range, area)| (range, *area)).collect();
                for (range, area) in areas {
                    let start = range.start.max(addr);
                    let len = range.end.min(end) - start;
                    if area.kind == Kind::Private {
                        let change = MapChange::Zero { start, len };
                        self.back.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
                        if let Some((ino, offset)) = area.file {
                            self.load_file(ino, offset + (start - range.start), start, len)?;
                        }
                    }
                }
            }
            // Who is promised `MADV_WIPEONFORK` lets its children draw the same random numbers.
            18 => return Err(Errno::EINVAL.into()),
            0..=3 | 10..=17 | 19..=21 | 25 => {}
            REMOVE => return Err(Errno::EINVAL.into()),
            _ if POPULATE.contains(&advice) => {}
            _ => {
                self.miss(format!("madvise({advice})"), [addr, len, advice, 0, 0, 0]);
                return Err(Errno::EINVAL.into());
            }
        }
        if self.map().is_mapped(addr..end) { Ok(0) } else { Err(Errno::ENOMEM.into()) }
    }

    pub(crate) fn mremap(
        &mut self,
        addr: u64,
        old_len: u64,
        new_len: u64,
        flags: u64,
        target: u64,
    ) -> Answer {
        const MAY_MOVE: u64 = 1;
        const FIXED: u64 = 2;
        let (old_len, new_len) = (page_up(old_len), page_up(new_len));
        let is_wrong = !addr.is_multiple_of(PAGE)
            || new_len == 0
            || flags & !3 != 0
            || flags & (FIXED | MAY_MOVE) == FIXED;
        if is_wrong {
            return Err(Errno::EINVAL.into());
        }
        if old_len == 0 {
            self.miss("mremap of no bytes".into(), [addr, old_len, new_len, flags, target, 0]);
            return Err(Errno::EINVAL.into());
        }
        let Some((range, area)) = self.map().areas.at(addr).map(|(range, area)| (range, *area)) else {
            return Err(Errno::EFAULT.into());
        };
        if addr.checked_add(old_len).is_none_or(|end| end > range.end) {
            return Err(Errno::EFAULT.into());
        }
        let area = area.behind(addr - range.start);
        if flags & FIXED == 0 {
            if new_len <= old_len {
                self.unmap(addr + new_len, old_len - new_len)?;
                return Ok(addr);
            }
            let (old_end, new_end) = (addr + old_len, addr.saturating_add(new_len));
            let is_free = self.map().areas.over(old_end..new_end).next().is_none();
            if is_free && self.map().allows(addr, new_len) {
                self.extend(old_end, new_len - old_len, area.behind(old_len))?;
                return Ok(addr);
            }
            if flags & MAY_MOVE == 0 {
                return Err(Errno::ENOMEM.into());
            }
        }
        let to = if flags & FIXED != 0 {
            let overlaps = target < addr + old_len && addr < target.saturating_add(new_len);
            if !target.is_multiple_of(PAGE) || overlaps || !self.map().allows(target, new_len) {
                return Err(Errno::EINVAL.into());
            }
            self.unmap(target, new_len)?;
            target
        } else {
            self.choose(0, new_len)?
        };
        if new_len < old_len {
            self.unmap(addr + new_len, old_len - new_len)?;
        }
        let kept = old_len.min(new_len);
        let change = MapChange::Move { from: addr, to, len: kept };
        self.back.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        let map = self.map();
        for (range, area) in map.areas.take(addr..addr + kept) {
            map.areas.put(range.start - addr + to..range.end - addr + to, area);
        }
        if new_len > kept {
            self.extend(to + kept, new_len - kept, area.behind(kept))?;
        }
        Ok(to)
    }

    /// More of an area, right behind it.
    fn extend(&mut self, start: u64, len: u64, area: Area) -> Result<(), Halt> {
        if area.kind == Kind::Beyond {
            return Ok(self.place(start, len, area)?);
        }
        let Kind::Shared(object, offset) = area.kind else {
            self.place(start, len, area)?;
            if let Some((ino, offset)) = area.file {
                self.load_file(ino, offset, start, len)?;
            }
            return Ok(());
        };
        match area.file {
            Some(_) => {}
            None => {
                self.back.size_object(object, offset + len).map_err(|_| Errno::ENOMEM)?;
                self.os.objects.insert(object, Mapped { is_file: false, len: offset + len });
            }
        }
        self.place(start, len, area)?;
        Ok(())
    }

    pub(crate) fn msync(&mut self, addr: u64, len: u64, flags: u64) -> Answer {
        if !addr.is_multiple_of(PAGE) || flags & !7 != 0 || flags & 5 == 5 {
            return Err(Errno::EINVAL.into());
        }
        let end = addr.saturating_add(page_up(len));
        if !self.map().is_mapped(addr..end) {
            return Err(Errno::ENOMEM.into());
        }
        const SYNC: u64 = 4;
        let shared =
            self.map().areas.over(addr..end).filter(|(_, area)| matches!(area.kind, Kind::Shared(..)));
        let file = shared.filter_map(|(_, area)| Some(area.file?.0)).find(|&ino| volume_of(ino).is_some());
        match file {
            Some(ino) if flags & SYNC != 0 => self.save(ino, 0),
            _ => Ok(0),
        }
    }

    pub(crate) fn mincore(&mut self, addr: u64, len: u64, to: u64) -> Answer {
        let len = page_up(len);
        if !addr.is_multiple_of(PAGE) {
            return Err(Errno::EINVAL.into());
        }
        if !self.map().is_mapped(addr..addr.saturating_add(len)) {
            return Err(Errno::ENOMEM.into());
        }
        let pages = len / PAGE;
        for first in (0..pages).step_by(PAGE as usize) {
            let count = (pages - first).min(PAGE) as usize;
            self.write(to.wrapping_add(first), &[1; PAGE as usize][..count])?;
        }
        Ok(0)
    }
}
