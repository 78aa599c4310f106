//! Syscalls that create, move, protect and remove mappings.
//!
//! Source: mmap(2), mremap(2), mprotect(2), remap_file_pages(2), brk(2), msync(2).

use crate::abi::{Errno, abi_flags};
use crate::backend::{FileSegment, MapChange, Protection};
use crate::fs::contents::SEAL_WRITES;
use crate::fs::file::{is_readable, is_writable};
use crate::fs::volume::volume_of;
use crate::mm::address_space::{AddressSpace, MAX_MAP_COUNT, MMAP_ADDRESSES, READ_WRITE};
use crate::mm::ranges::Split;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::vma::{Backing, PAGE, Vma, VmaFlags, VmaName, page_align_up};
use alloc::vec::Vec;
use core::ops::Range;
use linux_raw_sys::general::{
    MAP_HUGE_1GB, MAP_HUGE_2MB, MAP_PRIVATE, MAP_SHARED, MAP_SHARED_VALIDATE, MAP_TYPE, RLIMIT_AS, RLIMIT_DATA,
};

/// Where `MAP_32BIT` places mappings.
const LOW_ADDRESSES: Range<u64> = 1 << 30..2 << 30;
/// Before a process unmaps this much data, its resident size is measured, because that may be its peak.
const MEASURED_UNMAP_BYTES: u64 = 32 << 20;

abi_flags! {
    struct ProtFlags: general { PROT_READ PROT_WRITE PROT_EXEC PROT_SEM PROT_GROWSDOWN }

    /// The flags that `MAP_SHARED_VALIDATE` accepts. `MAP_SYNC` is not among them: a database that is granted it takes
    /// the file for persistent memory, and stops calling `fsync`.
    struct MapFlags: general {
        MAP_FIXED MAP_FIXED_NOREPLACE MAP_ANONYMOUS MAP_32BIT MAP_ABOVE4G MAP_GROWSDOWN MAP_DENYWRITE MAP_EXECUTABLE
        MAP_LOCKED MAP_NORESERVE MAP_POPULATE MAP_NONBLOCK MAP_STACK MAP_HUGETLB MAP_UNINITIALIZED
    }

    struct RemapFlags: general { MREMAP_MAYMOVE MREMAP_FIXED MREMAP_DONTUNMAP }

    struct SyncFlags: general { MS_ASYNC MS_INVALIDATE MS_SYNC }
}

impl From<ProtFlags> for Protection {
    fn from(flags: ProtFlags) -> Self {
        let write = flags.contains(ProtFlags::PROT_WRITE);
        let execute = flags.contains(ProtFlags::PROT_EXEC);
        // x86-64 has no pages that can be written or executed but not read.
        Self { read: flags.contains(ProtFlags::PROT_READ) || write || execute, write, execute }
    }
}

impl ProtFlags {
    fn apply_to(self, vma: &mut Vma) {
        vma.protection = self.into();
        vma.flags.set(VmaFlags::IMPLIED_READ, vma.protection.read && !self.contains(Self::PROT_READ));
    }
}

/// Returns the pages of a range that starts at a page. Fails with `EINVAL` if it does not, and with `overflow` if the
/// range exceeds 64 bits.
pub(super) fn page_range(addr: u64, len: u64, overflow: Errno) -> Result<Range<u64>, Errno> {
    let end = len.checked_next_multiple_of(PAGE).and_then(|len| addr.checked_add(len));
    if addr.is_multiple_of(PAGE) { Ok(addr..end.ok_or(overflow)?) } else { Err(Errno::EINVAL) }
}

impl SyscallContext<'_> {
    /// Installs a mapping in the caller's address space, replacing any that overlap.
    pub(crate) fn install_vma(&mut self, start: u64, len: u64, vma: Vma) -> Result<(), Errno> {
        self.os.memory.install_vma(
            &mut self.os.context,
            &mut self.os.fs,
            self.space,
            start..start + len,
            vma,
            self.backend,
        )
    }

    pub(crate) fn unmap(&mut self, start: u64, len: u64) -> Result<(), Errno> {
        self.address_space().check_unsealed(start..start + len)?;
        self.os.memory.unmap(&mut self.os.context, &mut self.os.fs, self.space, start..start + len, self.backend)
    }

    /// Returns `hint` if the range there is free, or else the highest free range.
    pub(crate) fn find_free_range(&mut self, hint: u64, len: u64) -> Result<u64, Errno> {
        let space = self.address_space();
        if space.is_user_range(hint, len) && space.is_free(hint..hint + len) {
            return Ok(hint);
        }
        space.highest_gap(len).ok_or(Errno::ENOMEM)
    }

    /// Checks that the mapping `vma` may cover `len` more bytes, after the mappings in `replaced` are removed.
    fn check_growth(&mut self, vma: &Vma, len: u64, replaced: Range<u64>) -> Result<(), Errno> {
        let limits = self.process().limits;
        let space = self.address_space();
        // The unused part of the stack is not mapped on Linux.
        let exceeds = |space: &AddressSpace, resource, counts: fn(&Vma) -> bool| {
            let removed = space.clipped(replaced.clone()).into_iter().filter(|(_, vma)| counts(vma));
            let used = space.bytes_where(counts) - removed.map(|(range, _)| range.end - range.start).sum::<u64>();
            used.saturating_add(len) > limits.soft(resource)
        };
        if space.vmas.len() >= MAX_MAP_COUNT
            || (limits.soft(RLIMIT_AS) != u64::MAX && exceeds(space, RLIMIT_AS, |vma| vma.name != VmaName::Stack))
            || (limits.soft(RLIMIT_DATA) != u64::MAX && vma.is_data() && exceeds(space, RLIMIT_DATA, Vma::is_data))
        {
            return Err(Errno::ENOMEM);
        }
        if vma.flags.contains(VmaFlags::LOCKED) { self.check_lock_limit(len, Errno::EAGAIN) } else { Ok(()) }
    }

    pub(crate) fn sys_mmap(
        &mut self,
        addr: u64,
        len: u64,
        prot: u32,
        bits: u32,
        fd: i32,
        offset: u64,
    ) -> SyscallResult {
        let flags = MapFlags::from_bits_truncate(bits);
        let is_anonymous = flags.contains(MapFlags::MAP_ANONYMOUS);
        let len = match page_range(offset, len, Errno::ENOMEM) {
            Err(Errno::EINVAL) => return Err(Errno::EINVAL.into()),
            _ if !is_anonymous && self.file(fd).is_err() => return Err(Errno::EBADF.into()),
            _ if len == 0 => return Err(Errno::EINVAL.into()),
            _ => len.checked_next_multiple_of(PAGE).ok_or(Errno::ENOMEM)?,
        };
        let mut start = self.place_mapping(addr, len, flags)?;
        let is_shared = match bits & MAP_TYPE {
            MAP_SHARED_VALIDATE if is_anonymous => return Err(Errno::EINVAL.into()),
            MAP_SHARED_VALIDATE if bits & !(MAP_TYPE | MAP_HUGE_2MB | MAP_HUGE_1GB | MapFlags::all().bits()) != 0 => {
                return Err(Errno::EOPNOTSUPP.into());
            }
            MAP_SHARED | MAP_SHARED_VALIDATE => true,
            MAP_PRIVATE => false,
            _ => return Err(Errno::EINVAL.into()),
        };
        let mut vma = Vma::private(Protection::default(), VmaName::None);
        ProtFlags::from_bits_truncate(prot).apply_to(&mut vma);
        vma.flags.set(VmaFlags::GROWS_DOWN, flags.contains(MapFlags::MAP_GROWSDOWN));
        vma.flags
            .set(VmaFlags::LOCKED, flags.contains(MapFlags::MAP_LOCKED) || self.address_space().locks_new_mappings);
        if flags.contains(MapFlags::MAP_HUGETLB) {
            // As on a host without reserved huge pages.
            return Err(if is_anonymous { Errno::ENOMEM } else { Errno::EINVAL }.into());
        }
        if !is_anonymous {
            offset.checked_add(len).filter(|&end| end <= i64::MAX as u64).ok_or(Errno::EOVERFLOW)?;
            self.attach_file(&mut vma, fd, offset, is_shared)?;
        }
        if vma.flags.contains(VmaFlags::GROWS_DOWN) && (is_shared || !is_anonymous) {
            return Err(Errno::EINVAL.into());
        }
        let counted = Vma { protection: if is_shared { Protection::default() } else { vma.protection }, ..vma };
        self.check_growth(&counted, len, start..start + len)?;
        let mut is_in_image = false;
        if let Some((ino, _)) = vma.file {
            let is_elf = !is_shared && self.is_elf_file(ino)?;
            if is_shared && !vma.deny_write {
                self.os.fs.move_before_mapping(&self.os.context, ino, offset + len, self.backend)?;
            } else {
                self.os.fs.move_written_pages(&self.os.context, ino, self.backend)?;
            }
            if is_shared && vma.protection.execute {
                self.os.fs.pin_file(&mut self.os.context, ino, self.backend)?;
            }
            is_in_image = is_elf && self.os.fs.vfs().disk_of(ino).is_none();
            if is_elf && offset == 0 && addr == 0 && !flags.contains(MapFlags::MAP_32BIT) {
                start = self.library_address(ino, len)?;
            }
        }
        vma.backing = match (is_shared, vma.file) {
            (true, Some((ino, _))) => Backing::Shared(self.file_object(ino)?, offset),
            (true, None) => Backing::Shared(self.os.fs.create_object(len, self.backend)?, 0),
            (false, Some((ino, _))) if !vma.protection.execute && !is_in_image => {
                self.file_object(ino).map_or(Backing::Private, |object| Backing::CopyOnWrite(object, offset))
            }
            (false, _) => Backing::Private,
        };
        self.populate(start..start + len, vma)?;
        Ok(start)
    }

    fn place_mapping(&mut self, addr: u64, len: u64, flags: MapFlags) -> Result<u64, Errno> {
        let space = self.address_space();
        if flags.intersects(MapFlags::MAP_FIXED | MapFlags::MAP_FIXED_NOREPLACE) {
            let range = page_range(addr, len, Errno::ENOMEM)?;
            return match space.is_user_range(addr, len) {
                false if addr < MMAP_ADDRESSES.start && len <= MMAP_ADDRESSES.end => Err(Errno::EPERM),
                false => Err(Errno::ENOMEM),
                true if flags.contains(MapFlags::MAP_FIXED_NOREPLACE) && !space.is_free(range.clone()) => {
                    Err(Errno::EEXIST)
                }
                true => space.check_unsealed(range).map(|()| addr),
            };
        }
        match self.find_free_range(addr / PAGE * PAGE, len)? {
            start if start + len <= LOW_ADDRESSES.end || !flags.contains(MapFlags::MAP_32BIT) => Ok(start),
            _ => self.address_space().vmas.highest_gap(LOW_ADDRESSES, len).ok_or(Errno::ENOMEM),
        }
    }

    /// Checks that `fd` permits the mapping, and records its file in `vma`.
    fn attach_file(&mut self, vma: &mut Vma, fd: i32, offset: u64, is_shared: bool) -> Result<(), Errno> {
        let flags = self.file_description(fd)?.flags;
        let writes_file = is_shared && vma.protection.write;
        if !is_readable(flags) || (writes_file && !is_writable(flags)) {
            return Err(Errno::EACCES);
        }
        let file = self.file(fd)?;
        if vma.protection.execute && !self.os.fs.allows_exec(crate::node::Node::Open(file)) {
            return Err(Errno::EPERM);
        }
        let ino = self.mapped_file(fd)?;
        let is_sealed = ino.is_some_and(|ino| self.os.fs.seals(ino) & SEAL_WRITES != 0);
        vma.file = ino.map(|ino| (ino, offset));
        vma.deny_write = is_shared && (is_sealed || !is_writable(flags));
        if writes_file && is_sealed { Err(Errno::EPERM) } else { Ok(()) }
    }

    /// Installs a mapping with its initial contents.
    pub(super) fn populate(&mut self, range: Range<u64>, vma: Vma) -> Result<(), Errno> {
        let (Backing::Private | Backing::BeyondEof, Some((ino, offset))) = (vma.backing, vma.file) else {
            return self.os.memory.install_vma(
                &mut self.os.context,
                &mut self.os.fs,
                self.space,
                range,
                vma,
                self.backend,
            );
        };
        let len = range.end - range.start;
        let available = page_align_up(self.os.fs.vfs().stat(ino)?.size.saturating_sub(offset)).min(len);
        if available > 0 {
            let segment = FileSegment { file: ino, offset, len: available };
            let needs_data =
                !(vma.protection.execute && !vma.protection.write && self.backend.has_code(segment, range.start));
            if needs_data {
                self.os.fs.pin_for_copy(&mut self.os.context, ino, self.backend)?;
            }
            let result = self
                .install_vma(range.start, available, Vma { backing: Backing::Private, ..vma })
                .and_then(|()| self.load_file(ino, offset, range.start, available));
            if needs_data {
                self.os.fs.unpin_after_copy(ino, self.backend);
            }
            result?;
        }
        if available < len {
            let rest = Vma { backing: Backing::BeyondEof, ..vma.skip_bytes(available) };
            self.install_vma(range.start + available, len - available, rest)?;
        }
        Ok(())
    }

    pub(crate) fn sys_munmap(&mut self, addr: u64, len: u64) -> SyscallResult {
        if len >= MEASURED_UNMAP_BYTES
            && self.address_space().vmas.get(addr).is_some_and(|(_, vma)| vma.is_data())
            && self.os.memory.may_measure_for_release(&self.os.context)
        {
            self.measure_memory(Some(self.space))?;
        }
        self.unmap_pages(addr, len)
    }

    fn unmap_pages(&mut self, addr: u64, len: u64) -> SyscallResult {
        let range = page_range(addr, len, Errno::EINVAL)?;
        // Linux's user addresses have 47 bits.
        if len == 0 || range.end >= 1 << 47 {
            return Err(Errno::EINVAL.into());
        }
        let start = range.start.max(MMAP_ADDRESSES.start);
        let space = self.address_space();
        let splits_mapping = |(found, _): (Range<u64>, &Vma)| found.start < start && range.end < found.end;
        if space.vmas.len() >= MAX_MAP_COUNT && space.vmas.get(start).is_some_and(splits_mapping) {
            return Err(Errno::ENOMEM.into());
        }
        space.check_unsealed(range.clone())?;
        self.os.memory.unmap(
            &mut self.os.context,
            &mut self.os.fs,
            self.space,
            start..range.end.min(crate::abi::USER_ADDRESSES.end),
            self.backend,
        )?;
        Ok(0)
    }

    /// As on Linux, the mappings before a hole or a denied one are changed even though the call fails.
    pub(crate) fn sys_mprotect(&mut self, addr: u64, len: u64, prot: u32) -> SyscallResult {
        let mut range = page_range(addr, len, Errno::ENOMEM)?;
        if len == 0 {
            return Ok(0);
        }
        let flags = ProtFlags::parse(prot)?;
        let space = self.address_space();
        let protection = Protection::from(flags);
        if flags.contains(ProtFlags::PROT_GROWSDOWN) {
            let (found, vma) = space.vmas.overlapping(range.clone()).next().ok_or(Errno::ENOMEM)?;
            range.start = vma.flags.contains(VmaFlags::GROWS_DOWN).then_some(found.start).ok_or(Errno::EINVAL)?;
        }
        let vmas = space.clipped(range.start..space.mapped_end(range.clone()));
        let is_sealed = |vma: &Vma| vma.flags.contains(VmaFlags::SEALED);
        let allowed =
            vmas.iter().take_while(|(_, vma)| !(is_sealed(vma) || (protection.write && vma.deny_write))).count();
        if let Some((last, _)) = vmas[..allowed].last() {
            let new_data = vmas.iter().filter(|(_, vma)| !vma.is_data() && Vma { protection, ..*vma }.is_data());
            self.check_data_growth(new_data.map(|(range, _)| range.end - range.start).sum())?;
            if protection.execute {
                for (ino, _) in vmas[..allowed].iter().filter_map(|(_, vma)| vma.file) {
                    self.os.fs.pin_file(&mut self.os.context, ino, self.backend)?;
                }
            }
            let change = MapChange::Protect { start: range.start, len: last.end - range.start, protection };
            self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
            for (_, vma) in vmas[..allowed].iter() {
                self.os.fs.track_mapping(&Vma { protection, ..*vma }, self.backend);
            }
            self.address_space().update(range.start..last.end, |vma| flags.apply_to(vma));
            if protection.execute {
                for (range, _) in vmas[..allowed].iter() {
                    self.prepare_code(range.clone())?;
                }
            }
        }
        match vmas.last() {
            _ if allowed < vmas.len() => {
                Err(if is_sealed(&vmas[allowed].1) { Errno::EPERM } else { Errno::EACCES }.into())
            }
            Some((last, _)) if last.end == range.end => Ok(0),
            _ => Err(Errno::ENOMEM.into()),
        }
    }

    /// Checks that `len` more bytes of the existing mappings may become writable, which may split a mapping.
    fn check_data_growth(&mut self, len: u64) -> Result<(), Errno> {
        let limit = self.process().limits.soft(RLIMIT_DATA);
        let space = self.address_space();
        let exceeds_limit = len > 0 && limit != u64::MAX && space.bytes_where(Vma::is_data) + len > limit;
        if exceeds_limit || space.vmas.len() >= MAX_MAP_COUNT { Err(Errno::ENOMEM) } else { Ok(()) }
    }

    /// There are no protection keys, so only the key -1 is valid.
    pub(crate) fn sys_pkey_mprotect(&mut self, addr: u64, len: u64, prot: u32, key: i32) -> SyscallResult {
        if key == -1 { self.sys_mprotect(addr, len, prot) } else { Err(Errno::EINVAL.into()) }
    }

    pub(crate) fn sys_brk(&mut self, requested: u64) -> SyscallResult {
        let space = self.address_space();
        let heap = space.heap.clone();
        let mut vma = Vma::private(READ_WRITE, VmaName::Heap);
        vma.flags.set(VmaFlags::LOCKED, space.locks_new_mappings);
        let old = page_align_up(heap.end);
        let new = page_align_up(requested);
        let is_changed = match (heap.start..=MMAP_ADDRESSES.end).contains(&requested) {
            false => false,
            true if new <= old => self.unmap(new, old - new).is_ok(),
            true => {
                space.is_user_range(old, new - old)
                    && space.is_free(old..new + PAGE)
                    && self
                        .check_growth(&vma, new - old, 0..0)
                        .and_then(|()| self.install_vma(old, new - old, vma))
                        .is_ok()
            }
        };
        if is_changed {
            self.address_space().heap.end = requested;
        }
        Ok(self.address_space().heap.end)
    }

    pub(crate) fn sys_mremap(
        &mut self,
        addr: u64,
        old_len: u64,
        new_len: u64,
        flags: u32,
        target: u64,
    ) -> SyscallResult {
        let flags = RemapFlags::parse(flags)?;
        let old_len = page_align_up(old_len);
        let new_len = page_align_up(new_len);
        let old = page_range(addr, old_len, Errno::EINVAL)?;
        let must_move = !(flags - RemapFlags::MREMAP_MAYMOVE).is_empty();
        let keeps_source = flags.contains(RemapFlags::MREMAP_DONTUNMAP);
        if new_len == 0
            || (must_move && !flags.contains(RemapFlags::MREMAP_MAYMOVE))
            || (keeps_source && old_len != new_len)
        {
            return Err(Errno::EINVAL.into());
        }
        let space = self.address_space();
        let (found, vma) = space.vmas.get(addr).ok_or(Errno::EFAULT)?;
        space.check_unsealed(addr..addr + PAGE)?;
        let vma = vma.skip_bytes(addr - found.start);
        let moved_len = old_len.min(new_len);
        if !must_move && new_len <= old_len {
            return if new_len < old_len {
                self.unmap_pages(addr + new_len, old_len - new_len).map(|_| addr)
            } else {
                Ok(addr)
            };
        }
        // A copied file mapping consists of two areas if it extends beyond the end of the file.
        let last = space.clipped(addr..addr + moved_len).pop().filter(|(range, last)| {
            let is_same = Vma { backing: vma.backing, ..*last } == vma.skip_bytes(range.start - addr);
            range.end == addr + moved_len && range.start <= found.end && is_same
        });
        if old_len == 0 && !vma.is_shared() {
            return Err(Errno::EINVAL.into());
        }
        if old_len > 0 && last.is_none() {
            return Err(Errno::EFAULT.into());
        }
        let fits = space.is_user_range(addr, new_len) && space.is_free(old.end..addr + new_len);
        // The copy for a new part cannot wait for the disk.
        if let (Backing::Private | Backing::BeyondEof, Some((ino, _))) = (vma.backing, vma.file) {
            self.os.fs.pin_file(&mut self.os.context, ino, self.backend)?;
        }
        self.check_growth(&vma, if keeps_source { new_len } else { new_len - moved_len }, 0..0)?;
        let to = match flags.contains(RemapFlags::MREMAP_FIXED) {
            true => self.clear_remap_target(target, new_len, old.clone())?,
            false if fits && !must_move => addr,
            false if flags.is_empty() => return Err(Errno::ENOMEM.into()),
            false => self.find_free_range(if keeps_source { target / PAGE * PAGE } else { 0 }, new_len)?,
        };
        if to != addr && moved_len > 0 {
            self.move_mapping(addr..addr + moved_len, to, keeps_source)?;
            if old_len > moved_len {
                self.unmap_pages(addr + moved_len, old_len - moved_len)?;
            }
        }
        if new_len > moved_len {
            self.populate(to + moved_len..to + new_len, vma.skip_bytes(moved_len))?;
        }
        Ok(to)
    }

    fn clear_remap_target(&mut self, target: u64, len: u64, source: Range<u64>) -> Result<u64, Errno> {
        let range = page_range(target, len, Errno::EINVAL)?;
        if (range.start < source.end && source.start < range.end) || !self.address_space().is_user_range(target, len) {
            return Err(Errno::EINVAL);
        }
        self.unmap(target, len).map(|()| target)
    }

    /// Moves mappings with their contents to free addresses. `keeps_source` leaves fresh mappings in their place.
    fn move_mapping(&mut self, source: Range<u64>, to: u64, keeps_source: bool) -> Result<(), Errno> {
        let change = MapChange::Move { from: source.start, to, len: source.end - source.start };
        self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
        let moved = self.address_space().vmas.remove(source.clone());
        self.address_space().update_gaps(&source);
        for (range, vma) in moved {
            let target = range.start - source.start + to..range.end - source.start + to;
            self.address_space().vmas.insert(target.clone(), vma);
            self.address_space().update_gaps(&target);
            if keeps_source {
                self.populate(range, Vma { flags: vma.flags - VmaFlags::LOCKED, ..vma })?;
            }
        }
        Ok(())
    }

    /// As on Linux, this maps the same object again at another offset, and ignores the flags.
    pub(crate) fn sys_remap_file_pages(&mut self, addr: u64, len: u64, prot: u64, page: u64) -> SyscallResult {
        let range = page_range(addr / PAGE * PAGE, len / PAGE * PAGE, Errno::EINVAL)?;
        let space = self.address_space();
        let vmas = space.clipped(range.clone());
        let len = range.end - range.start;
        let Some(&(_, vma @ Vma { backing: Backing::Shared(object, _), .. })) = vmas.first() else {
            return Err(Errno::EINVAL.into());
        };
        let is_alike = |other: &Vma| {
            matches!(other.backing, Backing::Shared(mapped, _) if mapped == object)
                && (other.protection, other.flags) == (vma.protection, vma.flags)
        };
        if prot != 0 || space.mapped_end(range.clone()) < range.end || !vmas.iter().all(|(_, vma)| is_alike(vma)) {
            return Err(Errno::EINVAL.into());
        }
        space.check_unsealed(range.clone())?;
        let offset = page.checked_mul(PAGE).filter(|&offset| offset <= i64::MAX as u64 - len).ok_or(Errno::EINVAL)?;
        self.check_data_growth(0)?;
        let backing = Backing::Shared(object, offset);
        let file = vma.file.map(|(ino, _)| (ino, offset));
        self.install_vma(range.start, len, Vma { backing, file, ..vma })?;
        Ok(0)
    }

    pub(crate) fn sys_msync(&mut self, addr: u64, len: u64, flags: u32) -> SyscallResult {
        let flags = SyncFlags::parse(flags)?;
        let range = page_range(addr, len, Errno::ENOMEM)?;
        let space = self.address_space();
        let vmas: Vec<Vma> = space.clipped(range.clone()).into_iter().map(|(_, vma)| vma).collect();
        if flags.contains(SyncFlags::MS_ASYNC | SyncFlags::MS_SYNC) {
            return Err(Errno::EINVAL.into());
        }
        if flags.contains(SyncFlags::MS_INVALIDATE) && vmas.iter().any(|vma| vma.flags.contains(VmaFlags::LOCKED)) {
            return Err(Errno::EBUSY.into());
        }
        if space.mapped_end(range.clone()) < range.end {
            return Err(Errno::ENOMEM.into());
        }
        // Stores cannot be observed, so a file that can be written counts as modified.
        for ino in vmas.iter().filter_map(Vma::written_file) {
            self.os.fs.touch(&self.os.context, ino);
        }
        let files = vmas.iter().filter(|vma| vma.is_shared()).filter_map(|vma| Some(vma.file?.0));
        let mut on_volumes = files.filter(|&ino| volume_of(ino).is_some() && flags.contains(SyncFlags::MS_SYNC));
        match on_volumes.next() {
            None => Ok(0),
            Some(first) if on_volumes.all(|ino| volume_of(ino) == volume_of(first)) => self.sync_volume(first, 0),
            Some(_) => self.sync_all(),
        }
    }
}
