//! System V shared memory.
//!
//! A segment's pages live until it is both removed and unmapped. After removal they behave like any other
//! shared mapping.
//!
//! Source: shmget(2), shmop(2), shmctl(2); `asm-generic/shmbuf.h`.

use crate::address_space::{Backing, PAGE, Vma, page_align_up};
use crate::arch::{put_u32, put_u64};
use crate::backend::{Protection, SharedMemoryId};
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::ipc::{IPC_INFO, IPC_RMID, IPC_SET, IPC_STAT, IpcAccess, IpcObject, IpcTable};

use alloc::vec::Vec;
use core::ops::Range;

/// Linux's default limit on the number of segments.
const SHMMNI: usize = 4096;

const SHM_HUGETLB: u64 = 0o4000;
const SHM_RDONLY: u64 = 0o10000;
const SHM_RND: u64 = 0o20000;
const SHM_REMAP: u64 = 0o40000;

const SHM_LOCK: u32 = 11;
const SHM_UNLOCK: u32 = 12;
const SHM_STAT: u32 = 13;
const SHM_INFO: u32 = 14;

#[derive(Clone, Debug)]
pub(crate) struct Segment {
    size: u64,
    object: SharedMemoryId,

    /// Attach, detach and change times, in seconds since the Unix epoch.
    times: [u64; 3],
    /// PIDs of the creator and of the last process to attach or detach.
    pids: [u32; 2],
}

pub(crate) type Segments = IpcTable<Segment>;

impl SyscallContext<'_> {
    fn segment(&mut self, id: u64, access: IpcAccess) -> Result<&mut IpcObject<Segment>, Errno> {
        self.os.shm_segments.get(id as u32, self.os.processes.get(&self.pid), access)
    }

    pub(crate) fn shmget(&mut self, key: u64, size: u64, flags: u64) -> SyscallResult {
        let key = key as u32;
        if let Some((id, segment)) = self.os.shm_segments.find(key, flags)? {
            return if size > segment.size { Err(Errno::EINVAL.into()) } else { Ok(u64::from(id)) };
        }
        let len = page_align_up(size);
        if len == 0 {
            return Err(Errno::EINVAL.into());
        }
        if flags & SHM_HUGETLB != 0 {
            return Err(Errno::ENOMEM.into());
        }
        if self.os.shm_segments.by_id.len() >= SHMMNI || len > self.os.config.max_memory {
            return Err(Errno::ENOSPC.into());
        }
        let object = self.new_object(len)?;
        self.set_object_persistent(object, true);
        let (now, pid) = (self.os.wall_clock() / 1_000_000_000, self.pid);
        let creds = self.credentials();
        let id =
            self.os.shm_segments.add(key, flags, creds, Segment { size, object, times: [0, 0, now], pids: [pid, 0] });
        Ok(u64::from(id))
    }

    /// Sets whether an object survives without a mapping.
    fn set_object_persistent(&mut self, object: SharedMemoryId, persistent: bool) {
        if let Some(object) = self.os.objects.get_mut(&object) {
            object.is_file = persistent;
        }
    }

    pub(crate) fn shmat(&mut self, id: u64, addr: u64, flags: u64) -> SyscallResult {
        let segment = &self.segment(id, if flags & SHM_RDONLY != 0 { IpcAccess::Read } else { IpcAccess::Write })?.body;
        let (object, len) = (segment.object, page_align_up(segment.size));
        let start = match addr {
            0 => self.find_free_range(0, len)?,
            _ if flags & SHM_RND != 0 => addr & !(PAGE - 1),
            _ => addr,
        };
        let end = start.checked_add(len).ok_or(Errno::EINVAL)?;
        let is_free = self.address_space().vmas.overlapping(start..end).next().is_none();
        if !start.is_multiple_of(PAGE)
            || !self.address_space().is_user_range(start, len)
            || !is_free && flags & SHM_REMAP == 0
        {
            return Err(Errno::EINVAL.into());
        }
        let is_read_only = flags & SHM_RDONLY != 0;
        let protection = Protection { read: true, write: !is_read_only, execute: false };
        let kind = Backing::Shared(object, 0);
        self.install_vma(start, len, Vma { backing: kind, deny_write: is_read_only, ..Vma::private(protection, "") })?;
        self.record_access(id, 0);
        Ok(start)
    }

    fn record_access(&mut self, id: u64, time_index: usize) {
        let (now, pid) = (self.os.wall_clock() / 1_000_000_000, self.pid);
        if let Some(IpcObject { body: segment, .. }) = self.os.shm_segments.by_id.get_mut(&(id as u32)) {
            (segment.times[time_index], segment.pids[1]) = (now, pid);
        }
    }

    pub(crate) fn shmdt(&mut self, addr: u64) -> SyscallResult {
        let Some((range, Backing::Shared(object, 0))) =
            self.address_space().vmas.get(addr).map(|(r, a)| (r, a.backing))
        else {
            return Err(Errno::EINVAL.into());
        };
        let id =
            self.os.shm_segments.by_id.iter().find(|(_, segment)| segment.body.object == object).map(|(&id, _)| id);
        let len = self.os.objects.get(&object).map_or(0, |object| object.len);
        if range.start != addr || len == 0 {
            return Err(Errno::EINVAL.into());
        }
        // `mprotect` may have split the mapping.
        let is_match = |(range, vma): (Range<u64>, &Vma)| {
            (vma.backing == Backing::Shared(object, range.start.wrapping_sub(addr))).then_some(range)
        };
        let ranges: Vec<_> = self.address_space().vmas.overlapping(addr..addr + len).filter_map(is_match).collect();
        for part in ranges {
            self.unmap(part.start, part.end - part.start)?;
        }
        if let Some(id) = id {
            self.record_access(u64::from(id), 1);
        }
        Ok(0)
    }

    /// Implements `IPC_INFO` (limits) and `SHM_INFO` (usage). Returns the highest ID.
    fn segments_info(&mut self, is_limits: bool, user_addr: u64) -> SyscallResult {
        let (segments, bytes, max_segments) = (&self.os.shm_segments.by_id, self.os.config.max_memory, SHMMNI as u64);
        let pages = segments.values().map(|segment| segment.body.size.div_ceil(PAGE)).sum();
        let words = if is_limits {
            [bytes, 1, max_segments, max_segments, bytes / PAGE, 0]
        } else {
            [segments.len() as u64, pages, pages, 0, 0, 0]
        };
        let highest = segments.last_key_value().map_or(0, |last| u64::from(*last.0));
        self.write(user_addr, words.map(u64::to_le_bytes).as_flattened())?;
        Ok(highest)
    }

    pub(crate) fn shmctl(&mut self, id: u64, command: u64, user_addr: u64) -> SyscallResult {
        if matches!(command as u32, IPC_INFO | SHM_INFO) {
            return self.segments_info(command as u32 == IPC_INFO, user_addr);
        }
        let found = self.segment(
            id,
            if matches!(command as u32, IPC_RMID | IPC_SET) { IpcAccess::Control } else { IpcAccess::Read },
        )?;
        let (segment, mut bytes) = (found.body.clone(), found.encode_perm(112));
        match command as u32 {
            IPC_RMID => {
                self.os.shm_segments.by_id.remove(&(id as u32));
                self.set_object_persistent(segment.object, false);
                self.os.release_object(segment.object, self.backend);
            }
            IPC_SET => {
                let requested = self.read(user_addr, 48)?;
                let now = self.os.wall_clock() / 1_000_000_000;
                let segment = self.segment(id, IpcAccess::Control)?;
                segment.set_perm(&requested);
                segment.body.times[2] = now;
            }
            SHM_LOCK | SHM_UNLOCK => {}
            IPC_STAT | SHM_STAT => {
                let is_attachment = |vma: &Vma| vma.backing == Backing::Shared(segment.object, 0);
                let maps = self.os.spaces.values().flat_map(|space| space.vmas.iter());
                let attached = maps.filter(|(_, vma)| is_attachment(vma)).count() as u64;

                put_u64(&mut bytes, 48, segment.size);
                segment.times.iter().enumerate().for_each(|(i, &time)| put_u64(&mut bytes, 56 + i * 8, time));
                segment.pids.iter().enumerate().for_each(|(i, &pid)| put_u32(&mut bytes, 80 + i * 4, pid));
                put_u64(&mut bytes, 88, attached);
                self.write(user_addr, &bytes)?;
                return Ok(if command as u32 == SHM_STAT { id } else { 0 });
            }
            _ => {
                self.report_unsupported(alloc::format!("shmctl({command})"), [id, command, user_addr, 0, 0, 0]);
                return Err(Errno::EINVAL.into());
            }
        }
        Ok(0)
    }
}
