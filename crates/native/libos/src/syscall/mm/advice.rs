//! Syscalls that advise on, lock and inspect memory.
//!
//! The library OS never evicts a page, so locking only has to be accounted.
//!
//! Source: madvise(2), mlock(2), mincore(2), mseal(2), process_vm_readv(2).

use super::mapping::page_range;
use crate::abi::{Errno, USER_ADDRESSES, abi_flags};
use crate::backend::{AddressSpaceId, MapChange};
use crate::mm::address_space::MAX_MAP_COUNT;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::vma::{Backing, PAGE, Vma, VmaFlags, VmaName};
use alloc::collections::VecDeque;
use alloc::format;
use core::ops::Range;
use linux_raw_sys::general::{
    self as linux, CAP_IPC_LOCK, MADV_DODUMP, MADV_DOFORK, MADV_DONTDUMP, MADV_DONTFORK, MADV_DONTNEED,
    MADV_DONTNEED_LOCKED, MADV_FREE, MADV_KEEPONFORK, MADV_POPULATE_READ, MADV_POPULATE_WRITE, MADV_REMOVE,
    MADV_WIPEONFORK, MLOCK_ONFAULT, RLIMIT_MEMLOCK,
};

/// The advice that changes nothing that a program can observe.
const HINTS: [u32; 9] = [
    linux::MADV_NORMAL,
    linux::MADV_RANDOM,
    linux::MADV_SEQUENTIAL,
    linux::MADV_WILLNEED,
    linux::MADV_HUGEPAGE,
    linux::MADV_NOHUGEPAGE,
    linux::MADV_COLD,
    linux::MADV_PAGEOUT,
    linux::MADV_COLLAPSE,
];
/// The advice that would let a program change sealed memory that it cannot write.
const DESTRUCTIVE: [u32; 6] =
    [MADV_DONTNEED, MADV_DONTNEED_LOCKED, MADV_FREE, MADV_REMOVE, MADV_DONTFORK, MADV_WIPEONFORK];
const COPY_BYTES: u64 = 64 << 10;

abi_flags! {
    struct LockAllFlags: general { MCL_CURRENT MCL_FUTURE MCL_ONFAULT }
}

impl SyscallContext<'_> {
    /// Waits until the host has measured the machine's memory usage, and the resident size of `space`. The caller must
    /// not have changed any state yet.
    pub(crate) fn measure_memory(&mut self, space: Option<AddressSpaceId>) -> Result<(), SyscallExit> {
        if self.task().progress.has_measurement {
            return Ok(());
        }
        self.os.memory.request_measurement(&mut self.os.context, &mut self.os.tasks, self.tid, space);
        Err(SyscallExit::Block(Restart::Uninterruptible))
    }

    /// As on Linux, the advice applies to all mappings in the range even if a hole makes the call fail.
    pub(crate) fn sys_madvise(&mut self, addr: u64, len: u64, advice: u32) -> SyscallResult {
        let apply: fn(&mut Self, Range<u64>, Vma, u32) -> Result<(), Errno> = match advice {
            MADV_DONTNEED | MADV_DONTNEED_LOCKED | MADV_FREE => Self::discard_pages,
            MADV_REMOVE => Self::remove_pages,
            MADV_DONTFORK | MADV_DOFORK | MADV_WIPEONFORK | MADV_KEEPONFORK => Self::set_fork_behaviour,
            MADV_DONTDUMP | MADV_DODUMP => {
                |context, range, _, advice| context.set_vma_flag(range, VmaFlags::DONT_DUMP, advice == MADV_DONTDUMP)
            }
            MADV_POPULATE_READ | MADV_POPULATE_WRITE => Self::check_populatable,
            _ if HINTS.contains(&advice) => |_, _, _, _| Ok(()),
            linux::MADV_HWPOISON | linux::MADV_SOFT_OFFLINE => {
                return Err(self.refuse(&format!("advice {advice}"), Errno::EINVAL).into());
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        let range = page_range(addr, len, Errno::EINVAL)?;
        for (part, vma) in self.address_space().clipped(range.clone()) {
            if DESTRUCTIVE.contains(&advice) && vma.is_private_anonymous() && !vma.protection.write {
                self.address_space().check_unsealed(part.clone())?;
            }
            apply(self, part, vma, advice)?;
        }
        self.require_mapped(range)
    }

    fn require_mapped(&mut self, range: Range<u64>) -> SyscallResult {
        if self.address_space().mapped_end(range.clone()) == range.end { Ok(0) } else { Err(Errno::ENOMEM.into()) }
    }

    fn discard_pages(&mut self, range: Range<u64>, vma: Vma, advice: u32) -> Result<(), Errno> {
        let is_locked = vma.flags.contains(VmaFlags::LOCKED) && advice != MADV_DONTNEED_LOCKED;
        match vma.backing {
            _ if is_locked || (advice == MADV_FREE && !vma.is_private_anonymous()) => Err(Errno::EINVAL),
            Backing::Shared(..) | Backing::BeyondEof => Ok(()),
            _ if vma.file.is_some() => self.populate(range, vma),
            _ => {
                let change = MapChange::Zero { start: range.start, len: range.end - range.start };
                self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)
            }
        }
    }

    /// Zeroes the part of a shared object behind `range`.
    fn remove_pages(&mut self, range: Range<u64>, vma: Vma, _: u32) -> Result<(), Errno> {
        let (object, offset) = match vma.backing {
            _ if vma.is_private_anonymous() || vma.flags.contains(VmaFlags::LOCKED) => return Err(Errno::EINVAL),
            Backing::Shared(object, offset) if !vma.deny_write => (object, offset),
            _ => return Err(Errno::EACCES),
        };
        if let Some(mut file) = vma.file.and_then(|(ino, _)| self.os.fs.volume_file(ino, self.backend)) {
            return file.punch_hole(offset..offset + (range.end - range.start));
        }
        let end =
            self.os.fs.objects().get(&object).map_or(0, |object| object.len).min(offset + (range.end - range.start));
        if offset < end { self.backend.clear_object(object, offset..end).map_err(|_| Errno::ENOMEM) } else { Ok(()) }
    }

    fn set_fork_behaviour(&mut self, range: Range<u64>, vma: Vma, advice: u32) -> Result<(), Errno> {
        if advice == MADV_WIPEONFORK && !vma.is_private_anonymous() {
            return Err(Errno::EINVAL);
        }
        let flag =
            if matches!(advice, MADV_DONTFORK | MADV_DOFORK) { VmaFlags::DONT_COPY } else { VmaFlags::WIPE_ON_FORK };
        self.set_vma_flag(range, flag, matches!(advice, MADV_DONTFORK | MADV_WIPEONFORK))
    }

    fn set_vma_flag(&mut self, range: Range<u64>, flag: VmaFlags, value: bool) -> Result<(), Errno> {
        let space = self.address_space();
        if space.vmas.len() >= MAX_MAP_COUNT {
            return Err(Errno::ENOMEM);
        }
        space.update(range, |vma| vma.flags.set(flag, value));
        Ok(())
    }

    fn check_populatable(&mut self, range: Range<u64>, vma: Vma, advice: u32) -> Result<(), Errno> {
        let is_write = advice == MADV_POPULATE_WRITE;
        let len = range.end - range.start;
        match if is_write { vma.protection.write } else { vma.protection.read } {
            false => Err(Errno::EINVAL),
            true if self.accessible_len(range.start, len, is_write) < len => Err(Errno::EFAULT),
            true => Ok(()),
        }
    }

    pub(crate) fn sys_mseal(&mut self, addr: u64, len: u64, flags: u64) -> SyscallResult {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let range = page_range(addr, len, Errno::EINVAL).map_err(|_| Errno::EINVAL)?;
        self.require_mapped(range.clone())?;
        self.address_space().has_seals = true;
        self.set_vma_flag(range, VmaFlags::SEALED, true)?;
        Ok(0)
    }

    pub(crate) fn sys_mincore(&mut self, addr: u64, len: u64, to: u64) -> SyscallResult {
        let range = page_range(addr, len, Errno::ENOMEM)?;
        self.require_mapped(range.clone())?;
        let pages = (range.end - range.start) / PAGE;
        for first in (0..pages).step_by(PAGE as usize) {
            self.write(to.wrapping_add(first), &[1; PAGE as usize][..(pages - first).min(PAGE) as usize])?;
        }
        Ok(0)
    }

    /// Checks that the process may lock `len` more bytes. Fails with `errno`, or with `EPERM` if it may lock nothing.
    pub(super) fn check_lock_limit(&mut self, len: u64, errno: Errno) -> Result<(), Errno> {
        let locked = self.address_space().bytes_where(|vma| vma.flags.contains(VmaFlags::LOCKED));
        match self.process().limits.soft(RLIMIT_MEMLOCK) {
            _ if self.credentials().has(CAP_IPC_LOCK) => Ok(()),
            0 => Err(Errno::EPERM),
            limit if locked.saturating_add(len) > limit => Err(errno),
            _ => Ok(()),
        }
    }

    fn set_locked(&mut self, range: Range<u64>, is_locked: bool) -> Result<(), Errno> {
        if is_locked {
            let vmas = self.address_space().clipped(range.clone());
            // The unused part of the stack is not mapped on Linux.
            let counts = |vma: &Vma| {
                !vma.flags.contains(VmaFlags::LOCKED) && (vma.name != VmaName::Stack || range != USER_ADDRESSES)
            };
            let added = vmas.iter().filter(|(_, vma)| counts(vma)).map(|(part, _)| part.end - part.start).sum();
            self.check_lock_limit(added, Errno::ENOMEM)?;
        }
        self.set_vma_flag(range, VmaFlags::LOCKED, is_locked)
    }

    fn set_range_locked(&mut self, addr: u64, len: u64, is_locked: bool) -> SyscallResult {
        let range = page_range(addr / PAGE * PAGE, len.saturating_add(addr % PAGE), Errno::ENOMEM)?;
        let end = self.address_space().mapped_end(range.clone());
        self.set_locked(range.start..end, is_locked)?;
        self.require_mapped(range)
    }

    pub(crate) fn sys_mlock(&mut self, addr: u64, len: u64) -> SyscallResult {
        self.set_range_locked(addr, len, true)
    }

    pub(crate) fn sys_mlock2(&mut self, addr: u64, len: u64, flags: u32) -> SyscallResult {
        if flags & !MLOCK_ONFAULT == 0 { self.sys_mlock(addr, len) } else { Err(Errno::EINVAL.into()) }
    }

    pub(crate) fn sys_munlock(&mut self, addr: u64, len: u64) -> SyscallResult {
        self.set_range_locked(addr, len, false)
    }

    pub(crate) fn sys_mlockall(&mut self, flags: u32) -> SyscallResult {
        let flags = LockAllFlags::parse(flags)? - LockAllFlags::MCL_ONFAULT;
        if flags.is_empty() {
            return Err(Errno::EINVAL.into());
        }
        self.set_locked(if flags.contains(LockAllFlags::MCL_CURRENT) { USER_ADDRESSES } else { 0..0 }, true)?;
        self.address_space().locks_new_mappings = flags.contains(LockAllFlags::MCL_FUTURE);
        Ok(0)
    }

    pub(crate) fn sys_munlockall(&mut self) -> SyscallResult {
        self.address_space().locks_new_mappings = false;
        self.address_space().update(USER_ADDRESSES, |vma| vma.flags -= VmaFlags::LOCKED);
        Ok(0)
    }

    pub(crate) fn sys_process_vm_readv(&mut self, args: [u64; 6]) -> SyscallResult {
        self.copy_between_processes(args, false)
    }

    pub(crate) fn sys_process_vm_writev(&mut self, args: [u64; 6]) -> SyscallResult {
        self.copy_between_processes(args, true)
    }

    fn copy_between_processes(&mut self, args: [u64; 6], is_write: bool) -> SyscallResult {
        let [pid, local, local_count, remote, remote_count, 0] = args else { return Err(Errno::EINVAL.into()) };
        let is_empty = |buffers: &[(u64, u64)]| buffers.iter().all(|buffer| buffer.1 == 0);
        let local = self.read_iovecs(local, local_count)?;
        let remote = self.read_iovecs(remote, if is_empty(&local) { 0 } else { remote_count })?;
        if is_empty(&remote) {
            return Ok(0);
        }
        let target = self.os.tasks.inspect_process(self.pid, self.process_named(pid as u32))?;
        let space = target.tasks.first().map(|_| target.space).ok_or(Errno::ESRCH)?;
        self.wait_for_detached(self.os.tasks.is_detached(space))?;
        let mut sides = [(space, remote), (self.space, local)].map(|(space, buffers)| {
            (space, buffers.into_iter().filter(|buffer| buffer.1 > 0).collect::<VecDeque<_>>())
        });
        if is_write {
            sides.reverse();
        }
        let [(source_space, mut sources), (target_space, mut targets)] = sides;
        let mut done = 0;
        while let Some((source, target)) = sources.front_mut().zip(targets.front_mut()) {
            let len = source.1.min(target.1).min(COPY_BYTES);
            let bytes = self.os.memory.read_memory(&self.os.fs, source_space, source.0, len, self.backend);
            let copied = self.os.memory.write_memory(&self.os.fs, target_space, target.0, &bytes, self.backend);
            done += copied;
            if copied < len {
                return if done == 0 { Err(Errno::EFAULT.into()) } else { Ok(done) };
            }
            *source = (source.0 + len, source.1 - len);
            *target = (target.0 + len, target.1 - len);
            for buffers in [&mut sources, &mut targets] {
                if buffers.front().is_some_and(|buffer| buffer.1 == 0) {
                    buffers.pop_front();
                }
            }
        }
        Ok(done)
    }
}
