//! Address spaces and the syscalls that change them.
//!
//! Every change is forwarded to the backend that runs the guest's code, so its real mappings match the library OS's
//! table of mappings. The pages of a `MAP_SHARED` file mapping are the file's contents (`vfs::contents`). A private
//! file mapping is copied eagerly.

use crate::backend::{MapChange, Protection, SharedMemoryId};
use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{O_PATH, is_readable, is_writable};
use crate::ranges::{RangeMap, Split};
use crate::vfs::Ino;
use crate::vfs::writeback::volume_of;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

pub(crate) const PAGE: u64 = 4096;
/// Linux's default `vm.max_map_count`.
const MAX_MAP_COUNT: usize = 65530;
/// Stack size of the main thread.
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
/// The flags that `MAP_SHARED_VALIDATE` accepts (`include/linux/mman.h`). `MAP_SYNC` is not among them: if `MAP_SYNC`
/// succeeded, a database would assume that the file is on persistent memory and stop calling `fsync`.
const LEGACY_MAP_MASK: u64 = 0x7c07_f9f3;

/// The memory behind a mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Backing {
    /// Private memory.
    Private,
    /// A shared object and the byte offset in it.
    Shared(SharedMemoryId, u64),
    /// The part of a private file mapping beyond the end of the file.
    BeyondEof,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SharedObject {
    pub(crate) is_file: bool,
    /// Page-aligned size in bytes.
    pub(crate) len: u64,
}

/// A virtual memory area: one contiguous mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Vma {
    pub(crate) protection: Protection,
    pub(crate) backing: Backing,
    /// The mapped file and the offset in it.
    pub(crate) file: Option<(Ino, u64)>,
    /// Label in `/proc/self/maps`, such as `[heap]`.
    pub(crate) name: &'static str,
    /// A shared mapping of a file that was not opened for writing never becomes writable.
    pub(crate) deny_write: bool,
}

impl Vma {
    pub(crate) fn private(protection: Protection, name: &'static str) -> Self {
        Self { protection, backing: Backing::Private, file: None, name, deny_write: false }
    }
}

impl Split for Vma {
    fn skip_bytes(&self, bytes: u64) -> Self {
        let kind = match self.backing {
            Backing::Shared(object, offset) => Backing::Shared(object, offset + bytes),
            kind => kind,
        };
        Self { backing: kind, file: self.file.map(|(file, offset)| (file, offset + bytes)), ..*self }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct AddressSpace {
    pub(crate) vmas: RangeMap<Vma>,
    /// From the initial to the current program break.
    pub(crate) heap: Range<u64>,
    /// The range that `mmap` allocates from, top down.
    pub(crate) mmap_range: Range<u64>,
    /// All valid guest addresses.
    pub(crate) user_range: Range<u64>,
    /// Number of processes that share this address space.
    pub(crate) ref_count: u32,
}

pub(crate) fn protection(prot: u64) -> Protection {
    Protection {
        // Write and execute permission imply read permission.
        read: prot & (PROT_READ | PROT_WRITE | PROT_EXEC) != 0,
        write: prot & PROT_WRITE != 0,
        execute: prot & PROT_EXEC != 0,
    }
}

/// Rounds up to a page boundary. Returns 0 on overflow.
pub(crate) fn page_align_up(len: u64) -> u64 {
    len.checked_add(PAGE - 1).map_or(0, |len| len & !(PAGE - 1))
}

impl AddressSpace {
    pub(crate) fn new() -> Self {
        let user_addresses = crate::arch::USER_ADDRESSES;
        // The stack lies at the top, with a guard gap on each side.
        let stack_end = user_addresses.end - 16 * PAGE;
        let mmap_area = user_addresses.start..stack_end - STACK_BYTES - 256 * PAGE;
        Self { vmas: RangeMap::default(), heap: 0..0, mmap_range: mmap_area, user_range: user_addresses, ref_count: 1 }
    }

    pub(crate) fn stack_end(&self) -> u64 {
        self.user_range.end - 16 * PAGE
    }

    /// Returns how many bytes at `addr` are accessible, up to `len`.
    pub(crate) fn accessible_len(
        &self,
        objects: &BTreeMap<SharedMemoryId, SharedObject>,
        addr: u64,
        len: u64,
        is_write: bool,
    ) -> u64 {
        let end = addr.saturating_add(len);
        let mut at = addr;
        while at < end {
            let Some((range, vma)) = self.vmas.get(at) else { break };
            let limit = match vma.backing {
                Backing::Private => range.end,
                Backing::BeyondEof => range.start,
                Backing::Shared(object, offset) => {
                    let remaining = objects.get(&object).map_or(0, |object| object.len.saturating_sub(offset));
                    range.end.min(range.start.saturating_add(remaining))
                }
            };
            let allowed = if is_write { vma.protection.write } else { vma.protection.read };
            if !allowed || limit <= at {
                break;
            }
            at = limit;
        }
        at.min(end) - addr
    }

    fn is_mapped(&self, range: Range<u64>) -> bool {
        let mut at = range.start;
        while at < range.end {
            match self.vmas.get(at) {
                Some((found, _)) => at = found.end,
                None => return false,
            }
        }
        true
    }

    fn merge_adjacent(&mut self, range: Range<u64>) {
        self.vmas.merge(range, |first_range, a, b| a.skip_bytes(first_range.end - first_range.start) == *b);
    }

    pub(crate) fn is_user_range(&self, addr: u64, len: u64) -> bool {
        addr >= self.user_range.start && addr.checked_add(len).is_some_and(|end| end <= self.user_range.end - PAGE)
    }
}

/// Validated `mmap` arguments.
struct MmapRequest {
    len: u64,
    protection: Protection,
    /// Inode and file offset.
    file: Option<(Ino, u64)>,
    deny_write: bool,
    is_shared: bool,
}

impl SyscallContext<'_> {
    /// Installs a mapping, replacing any that overlap.
    pub(crate) fn install_vma(&mut self, start: u64, len: u64, vma: Vma) -> Result<(), Errno> {
        let protection = vma.protection;
        let change = match vma.backing {
            Backing::Private => MapChange::Anonymous { start, len, protection },
            Backing::Shared(object, offset) => MapChange::Shared { start, len, protection, object, offset },
            Backing::BeyondEof => MapChange::Unmap { start, len },
        };
        self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        if let (Backing::Shared(..), Some((ino, _)), true) = (vma.backing, vma.file, protection.write) {
            self.os.track_mapped_file(ino, self.backend);
        }
        let map = self.address_space();
        let replaced = map.vmas.remove(start..start + len);
        map.vmas.insert(start..start + len, vma);
        map.merge_adjacent(start..start + len);
        self.release_objects(&replaced);
        Ok(())
    }

    /// Frees shared objects that are no longer mapped.
    fn release_objects(&mut self, removed: &[(Range<u64>, Vma)]) {
        for (_, vma) in removed {
            if let Backing::Shared(object, _) = vma.backing {
                self.os.release_object(object, self.backend);
            }
        }
        self.os.reap_orphans(self.backend);
    }

    pub(crate) fn mmap(&mut self, addr: u64, len: u64, prot: u64, flags: u64, fd: u64, offset: u64) -> SyscallResult {
        let len = page_align_up(len);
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
        let (file, deny_write) = match flags & MAP_ANONYMOUS {
            0 => self.check_mappable(fd, offset, prot, is_shared)?,
            _ => (None, false),
        };
        let is_fixed = flags & (MAP_FIXED | MAP_FIXED_NOREPLACE) != 0;
        if is_fixed && (!addr.is_multiple_of(PAGE) || !self.address_space().is_user_range(addr, len)) {
            let errno = if !addr.is_multiple_of(PAGE) { Errno::EINVAL } else { Errno::ENOMEM };
            return Err(errno.into());
        }
        if flags & MAP_FIXED_NOREPLACE != 0 && self.address_space().vmas.overlapping(addr..addr + len).next().is_some()
        {
            return Err(Errno::EEXIST.into());
        }
        if self.address_space().vmas.len() >= MAX_MAP_COUNT {
            return Err(Errno::ENOMEM.into());
        }
        let start = if is_fixed { addr } else { self.find_free_range(addr & !(PAGE - 1), len)? };
        let request = MmapRequest { len, protection: protection(prot), file, deny_write, is_shared };
        self.map_at(start, &request)?;
        Ok(start)
    }

    /// Checks that `fd` permits the mapping. Returns the file and offset, and whether the mapping must stay
    /// read-only.
    fn check_mappable(
        &mut self,
        fd: u64,
        offset: u64,
        prot: u64,
        is_shared: bool,
    ) -> Result<(Option<(Ino, u64)>, bool), Errno> {
        let flags = self.file_description(fd)?.flags;
        if flags & O_PATH != 0 {
            return Err(Errno::EBADF);
        }
        let (reads, writes) = (is_readable(flags), is_writable(flags));
        if !reads || is_shared && prot & PROT_WRITE != 0 && !writes {
            return Err(Errno::EACCES);
        }
        let ino = self.mapped_file(fd)?;
        let writes = writes && ino.is_none_or(|ino| self.os.seals(ino) & crate::vfs::contents::SEAL_WRITES == 0);
        if is_shared && prot & PROT_WRITE != 0 && !writes {
            return Err(Errno::EPERM);
        }
        Ok((ino.map(|ino| (ino, offset)), is_shared && !writes))
    }

    /// Returns `hint` if it is free, or else the highest free range.
    pub(crate) fn find_free_range(&mut self, hint: u64, len: u64) -> Result<u64, Errno> {
        let map = self.address_space();
        if hint != 0 && map.is_user_range(hint, len) && map.vmas.overlapping(hint..hint + len).next().is_none() {
            return Ok(hint);
        }
        let bounds = map.mmap_range.clone();
        map.vmas.highest_gap(bounds, len).ok_or(Errno::ENOMEM)
    }

    fn map_at(&mut self, start: u64, request: &MmapRequest) -> Result<(), SyscallExit> {
        let &MmapRequest { len, protection, file, deny_write, is_shared } = request;
        let kind = match (is_shared, file) {
            (false, _) => Backing::Private,
            (true, Some((ino, offset))) => Backing::Shared(self.file_object(ino)?, offset),
            (true, None) => Backing::Shared(self.new_object(len)?, 0),
        };
        let vma = Vma { protection, backing: kind, file, name: "", deny_write };
        let (Backing::Private, Some((ino, offset))) = (kind, file) else {
            return Ok(self.install_vma(start, len, vma)?);
        };
        let available = page_align_up(self.os.vfs.stat(ino)?.size.saturating_sub(offset)).min(len);
        if available > 0 {
            self.install_vma(start, available, vma)?;
            self.load_file(ino, offset, start, available)?;
        }
        if available < len {
            self.install_vma(
                start + available,
                len - available,
                Vma { backing: Backing::BeyondEof, ..vma.skip_bytes(available) },
            )?;
        }
        Ok(())
    }

    pub(crate) fn munmap(&mut self, addr: u64, len: u64) -> SyscallResult {
        let len = page_align_up(len);
        if len == 0 || !addr.is_multiple_of(PAGE) || !self.address_space().is_user_range(addr, len) {
            return Err(Errno::EINVAL.into());
        }
        self.unmap(addr, len)?;
        Ok(0)
    }

    pub(crate) fn unmap(&mut self, start: u64, len: u64) -> Result<(), Errno> {
        if self.address_space().vmas.overlapping(start..start + len).next().is_some() {
            self.backend.change_map(self.space, MapChange::Unmap { start, len }).map_err(|_| Errno::ENOMEM)?;
            let removed = self.address_space().vmas.remove(start..start + len);
            self.release_objects(&removed);
        }
        Ok(())
    }

    pub(crate) fn mprotect(&mut self, addr: u64, len: u64, prot: u64) -> SyscallResult {
        let end = addr.checked_add(page_align_up(len));
        let Some(end) = end.filter(|_| addr.is_multiple_of(PAGE) && prot & !PROT_GROWS <= 0xf) else {
            return Err(Errno::EINVAL.into());
        };
        if len == 0 {
            return Ok(0);
        }
        if page_align_up(len) == 0 || !self.address_space().is_mapped(addr..end) {
            return Err(Errno::ENOMEM.into());
        }
        let protection = protection(prot);
        let denied =
            self.address_space().vmas.overlapping(addr..end).find(|(_, vma)| protection.write && vma.deny_write);
        if let Some((range, _)) = denied {
            // As on Linux, the mappings before the denied one are still changed.
            self.mprotect(addr, range.start.saturating_sub(addr), prot)?;
            return Err(Errno::EACCES.into());
        }
        if self.address_space().vmas.len() >= MAX_MAP_COUNT {
            return Err(Errno::ENOMEM.into());
        }
        let change = MapChange::Protect { start: addr, len: end - addr, protection };
        self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        let is_shared = |vma: &&Vma| matches!(vma.backing, Backing::Shared(..)) && protection.write;
        let shared = self.address_space().vmas.overlapping(addr..end).map(|(_, vma)| vma).filter(is_shared);
        let files: Vec<Ino> = shared.filter_map(|vma| Some(vma.file?.0)).collect();
        files.into_iter().for_each(|ino| self.os.track_mapped_file(ino, self.backend));
        let map = self.address_space();
        map.vmas.update(addr..end, |vma| vma.protection = protection);
        map.merge_adjacent(addr..end);
        Ok(0)
    }

    pub(crate) fn brk(&mut self, requested: u64) -> SyscallResult {
        let heap = self.address_space().heap.clone();
        let (old, new) = (page_align_up(heap.end), page_align_up(requested));
        if requested < heap.start || new == 0 || new > self.address_space().mmap_range.end {
            return Ok(heap.end);
        }
        if new > old {
            if self.address_space().vmas.overlapping(old..new + PAGE).next().is_some() {
                return Ok(heap.end);
            }
            let protection = Protection { read: true, write: true, execute: false };
            if self.install_vma(old, new - old, Vma::private(protection, "[heap]")).is_err() {
                return Ok(heap.end);
            }
        } else if new < old {
            self.unmap(new, old - new)?;
        }
        self.address_space().heap.end = requested;
        Ok(requested)
    }

    pub(crate) fn madvise(&mut self, addr: u64, len: u64, advice: u64) -> SyscallResult {
        const DONTNEED: u64 = 4;
        const FREE: u64 = 8;
        const REMOVE: u64 = 9;
        const POPULATE: [u64; 2] = [22, 23];
        let end = addr.checked_add(page_align_up(len));
        let Some(end) = end.filter(|_| addr.is_multiple_of(PAGE) && (len == 0 || page_align_up(len) != 0)) else {
            return Err(Errno::EINVAL.into());
        };
        match advice {
            DONTNEED | FREE => {
                // Private file pages are copies, so they must be reloaded from the file.
                let vmas: Vec<_> =
                    self.address_space().vmas.overlapping(addr..end).map(|(range, vma)| (range, *vma)).collect();
                for (range, vma) in vmas {
                    let start = range.start.max(addr);
                    let len = range.end.min(end) - start;
                    if vma.backing == Backing::Private {
                        let change = MapChange::Zero { start, len };
                        self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
                        if let Some((ino, offset)) = vma.file {
                            self.load_file(ino, offset + (start - range.start), start, len)?;
                        }
                    }
                }
            }
            // Reject `MADV_WIPEONFORK`. Ignoring it would let child processes reuse the parent's random
            // state.
            18 => return Err(Errno::EINVAL.into()),
            0..=3 | 10..=17 | 19..=21 | 25 => {}
            REMOVE => return Err(Errno::EINVAL.into()),
            _ if POPULATE.contains(&advice) => {}
            _ => {
                self.report_unsupported(format!("madvise({advice})"), [addr, len, advice, 0, 0, 0]);
                return Err(Errno::EINVAL.into());
            }
        }
        if self.address_space().is_mapped(addr..end) { Ok(0) } else { Err(Errno::ENOMEM.into()) }
    }

    pub(crate) fn mremap(&mut self, addr: u64, old_len: u64, new_len: u64, flags: u64, target: u64) -> SyscallResult {
        const MAY_MOVE: u64 = 1;
        const FIXED: u64 = 2;
        let (old_len, new_len) = (page_align_up(old_len), page_align_up(new_len));
        let is_invalid =
            !addr.is_multiple_of(PAGE) || new_len == 0 || flags & !3 != 0 || flags & (FIXED | MAY_MOVE) == FIXED;
        if is_invalid {
            return Err(Errno::EINVAL.into());
        }
        if old_len == 0 {
            self.report_unsupported("mremap with old_size 0".into(), [addr, old_len, new_len, flags, target, 0]);
            return Err(Errno::EINVAL.into());
        }
        let Some((range, vma)) = self.address_space().vmas.get(addr).map(|(range, vma)| (range, *vma)) else {
            return Err(Errno::EFAULT.into());
        };
        if addr.checked_add(old_len).is_none_or(|end| end > range.end) {
            return Err(Errno::EFAULT.into());
        }
        let vma = vma.skip_bytes(addr - range.start);
        if flags & FIXED == 0 {
            if new_len <= old_len {
                self.unmap(addr + new_len, old_len - new_len)?;
                return Ok(addr);
            }
            let (old_end, new_end) = (addr + old_len, addr.saturating_add(new_len));
            let is_free = self.address_space().vmas.overlapping(old_end..new_end).next().is_none();
            if is_free && self.address_space().is_user_range(addr, new_len) {
                self.extend(old_end, new_len - old_len, vma.skip_bytes(old_len))?;
                return Ok(addr);
            }
            if flags & MAY_MOVE == 0 {
                return Err(Errno::ENOMEM.into());
            }
        }
        let to = if flags & FIXED != 0 {
            let overlaps = target < addr + old_len && addr < target.saturating_add(new_len);
            if !target.is_multiple_of(PAGE) || overlaps || !self.address_space().is_user_range(target, new_len) {
                return Err(Errno::EINVAL.into());
            }
            self.unmap(target, new_len)?;
            target
        } else {
            self.find_free_range(0, new_len)?
        };
        if new_len < old_len {
            self.unmap(addr + new_len, old_len - new_len)?;
        }
        let moved_len = old_len.min(new_len);
        let change = MapChange::Move { from: addr, to, len: moved_len };
        self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        let map = self.address_space();
        for (range, vma) in map.vmas.remove(addr..addr + moved_len) {
            map.vmas.insert(range.start - addr + to..range.end - addr + to, vma);
        }
        if new_len > moved_len {
            self.extend(to + moved_len, new_len - moved_len, vma.skip_bytes(moved_len))?;
        }
        Ok(to)
    }

    /// Extends a mapping at its end.
    fn extend(&mut self, start: u64, len: u64, vma: Vma) -> Result<(), SyscallExit> {
        if vma.backing == Backing::BeyondEof {
            return Ok(self.install_vma(start, len, vma)?);
        }
        let Backing::Shared(object, offset) = vma.backing else {
            self.install_vma(start, len, vma)?;
            if let Some((ino, offset)) = vma.file {
                self.load_file(ino, offset, start, len)?;
            }
            return Ok(());
        };
        match vma.file {
            Some(_) => {}
            None => {
                self.backend.resize_object(object, offset + len).map_err(|_| Errno::ENOMEM)?;
                self.os.objects.insert(object, SharedObject { is_file: false, len: offset + len });
            }
        }
        self.install_vma(start, len, vma)?;
        Ok(())
    }

    pub(crate) fn msync(&mut self, addr: u64, len: u64, flags: u64) -> SyscallResult {
        if !addr.is_multiple_of(PAGE) || flags & !7 != 0 || flags & 5 == 5 {
            return Err(Errno::EINVAL.into());
        }
        let end = addr.saturating_add(page_align_up(len));
        if !self.address_space().is_mapped(addr..end) {
            return Err(Errno::ENOMEM.into());
        }
        const SYNC: u64 = 4;
        let shared = self
            .address_space()
            .vmas
            .overlapping(addr..end)
            .filter(|(_, vma)| matches!(vma.backing, Backing::Shared(..)));
        let file = shared.filter_map(|(_, vma)| Some(vma.file?.0)).find(|&ino| volume_of(ino).is_some());
        match file {
            Some(ino) if flags & SYNC != 0 => self.sync_volume(ino, 0),
            _ => Ok(0),
        }
    }

    pub(crate) fn mincore(&mut self, addr: u64, len: u64, to: u64) -> SyscallResult {
        let len = page_align_up(len);
        if !addr.is_multiple_of(PAGE) {
            return Err(Errno::EINVAL.into());
        }
        if !self.address_space().is_mapped(addr..addr.saturating_add(len)) {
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
