//! System V shared memory.
//!
//! Source: shmget(2), shmop(2), shmctl(2); `linux/shm.h`, `asm-generic/shmbuf.h`.

use crate::abi::{Errno, abi_structs};
use crate::backend::Protection;
use crate::ids::local_id;
use crate::ipc::shm::Segment;
use crate::ipc::sysv::{IPC_INFO, IPC_RMID, IPC_SET, IPC_STAT, IpcId, IpcPermissions};
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::vma::{Backing, PAGE, Vma, VmaName, page_align_up};
use alloc::vec::Vec;
use core::ops::Range;
use linux_raw_sys::general::{CAP_IPC_LOCK, R_OK, W_OK};

const SHM_LOCKED: u32 = 0o2000;
const SHM_HUGETLB: u32 = 0o4000;
const SHM_RDONLY: u32 = 0o10000;
const SHM_RND: u32 = 0o20000;
const SHM_REMAP: u32 = 0o40000;
const SHM_EXEC: u32 = 0o100_000;

const SHM_LOCK: u32 = 11;
const SHM_UNLOCK: u32 = 12;
const SHM_STAT: u32 = 13;
const SHM_INFO: u32 = 14;
const SHM_STAT_ANY: u32 = 15;

abi_structs! {
    /// `shmid64_ds`.
    struct SegmentStatus {
        permissions: IpcPermissions,
        size: u64,
        attach_time: u64,
        detach_time: u64,
        change_time: u64,
        creator_pid: u32,
        last_pid: u32,
        attachments: u64,
        unused: [u64; 2],
    }

    /// `shminfo64`.
    struct SegmentLimits {
        shmmax: u64,
        shmmin: u64,
        shmmni: u64,
        shmseg: u64,
        shmall: u64,
        unused: [u64; 4],
    }

    /// `shm_info`.
    struct SegmentUsage {
        count: u64,
        pages: u64,
        resident_pages: u64,
        swap: [u64; 3],
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_shmget(&mut self, key: i32, size: u64, flags: u32) -> SyscallResult {
        let caller = self.task().credentials.clone();
        let len = page_align_up(size);
        if let Some(segment) = self.os.ipc.segments.table.find(key, flags, &caller)? {
            return if size > segment.body.size { Err(Errno::EINVAL.into()) } else { Ok(segment.id as u64) };
        }
        if len == 0 || size > self.os.context.sysctls.shmmax {
            return Err(Errno::EINVAL.into());
        }
        // As on Linux without reserved huge pages. Databases try this first.
        if flags & SHM_HUGETLB != 0 {
            return Err(Errno::ENOMEM.into());
        }
        let total_pages =
            || self.os.ipc.segments.table.iter().map(|other| other.body.size.div_ceil(PAGE)).sum::<u64>() + len / PAGE;
        if self.os.ipc.segments.table.len() >= self.os.context.sysctls.shmmni
            || self.os.context.sysctls.shmall.is_some_and(|max| total_pages() > max)
        {
            return Err(Errno::ENOSPC.into());
        }
        let object = self.os.fs.create_object(len, self.backend)?;

        let segment =
            Segment { size, object, attach_time: 0, detach_time: 0, creator_pid: local_id(self.pid), last_pid: 0 };
        let id = self.os.ipc.segments.add_segment(&self.os.context, &mut self.os.fs, (key, flags), &caller, segment);
        Ok(id as u64)
    }

    pub(crate) fn sys_shmat(&mut self, id: IpcId, addr: u64, flags: u32) -> SyscallResult {
        let caller = self.task().credentials.clone();
        let is_read_only = flags & SHM_RDONLY != 0;
        let now = self.os.context.wall_clock_seconds();
        let segment =
            self.os.ipc.segments.table.access(id, &caller, if is_read_only { R_OK } else { R_OK | W_OK })?.body;
        if flags & SHM_EXEC != 0 {
            return Err(self.refuse("SHM_EXEC", Errno::EACCES).into());
        }
        let len = page_align_up(segment.size);
        let start = match addr {
            0 if flags & SHM_REMAP == 0 => self.find_free_range(0, len)?,
            _ if flags & SHM_RND != 0 => addr - addr % PAGE,
            _ => addr,
        };
        let space = self.address_space();
        if !start.is_multiple_of(PAGE)
            || !space.is_user_range(start, len)
            || (flags & SHM_REMAP == 0 && space.vmas.overlapping(start..start + len).next().is_some())
        {
            return Err(Errno::EINVAL.into());
        }
        let protection = Protection { read: true, write: !is_read_only, execute: false };
        let backing = Backing::Shared(segment.object, 0);
        self.address_space().check_unsealed(start..start + len)?;
        self.install_vma(
            start,
            len,
            Vma { backing, deny_write: is_read_only, ..Vma::private(protection, VmaName::None) },
        )?;
        self.os.ipc.segments.table.get(id)?.body =
            Segment { attach_time: now, last_pid: local_id(self.pid), ..segment };
        Ok(start)
    }

    pub(crate) fn sys_shmdt(&mut self, addr: u64) -> SyscallResult {
        let first =
            self.address_space().vmas.get(addr).filter(|(range, _)| range.start == addr).map(|(_, vma)| vma.backing);
        let Some(Backing::Shared(object, 0)) = first else { return Err(Errno::EINVAL.into()) };
        let id = self.os.ipc.segments.segment_of(object).ok_or(Errno::EINVAL)?;
        let segment = self.os.ipc.segments.table.get(id)?.body;
        // This comes first, because a removed segment ends with its last mapping.
        self.os.ipc.segments.table.get(id)?.body =
            Segment { detach_time: self.os.context.wall_clock_seconds(), last_pid: local_id(self.pid), ..segment };
        // `mprotect` may have split the mapping.
        let is_match = |(range, vma): (Range<u64>, &Vma)| {
            (vma.backing == Backing::Shared(segment.object, range.start.wrapping_sub(addr))).then_some(range)
        };
        let parts: Vec<_> =
            self.address_space().vmas.overlapping(addr..addr + segment.size).filter_map(is_match).collect();
        for part in parts {
            self.unmap(part.start, part.end - part.start)?;
        }
        Ok(0)
    }

    pub(crate) fn sys_shmctl(&mut self, id: IpcId, command: u32, addr: u64) -> SyscallResult {
        let caller = self.task().credentials.clone();
        let now = self.os.context.wall_clock_seconds();
        let shmmax = self.os.context.sysctls.shmmax;
        let shmmni = self.os.context.sysctls.shmmni as u64;
        let shmall = self.os.context.sysctls.shmall.unwrap_or(self.os.context.config.max_memory / PAGE);
        let segments = &mut self.os.ipc.segments.table;
        match command {
            _ if id < 0 => return Err(Errno::EINVAL.into()),
            IPC_RMID => segments.control(id, &caller).map(drop).and_then(|()| {
                self.os.ipc.segments.remove_segment(&mut self.os.context, &mut self.os.fs, id, self.backend)
            })?,
            IPC_SET => {
                let new: SegmentStatus = self.read_value(addr)?;
                self.os.ipc.segments.table.control(id, &caller)?.set_permissions(new.permissions, now)?;
            }
            SHM_LOCK | SHM_UNLOCK => {
                let permissions = &mut segments.get(id)?.permissions;
                if !permissions.is_owner(&caller) {
                    caller.require(CAP_IPC_LOCK)?;
                }
                permissions.mode = permissions.mode & !SHM_LOCKED | if command == SHM_LOCK { SHM_LOCKED } else { 0 };
            }
            IPC_STAT | SHM_STAT | SHM_STAT_ANY => {
                let id = if command == IPC_STAT { id } else { segments.id_at(id)? };
                let found = segments.access(id, &caller, if command == SHM_STAT_ANY { 0 } else { R_OK })?;
                let segment @ Segment { size, attach_time, detach_time, creator_pid, last_pid, .. } = found.body;
                let mut status =
                    SegmentStatus { size, attach_time, detach_time, creator_pid, last_pid, ..Default::default() };
                status.permissions = found.permissions;
                status.change_time = found.change_time;
                status.attachments = self.os.ipc.segments.count_attachments(&self.os.fs, &segment);
                self.write_value(addr, &status)?;
                return Ok(if command == IPC_STAT { 0 } else { id as u64 });
            }
            IPC_INFO => {
                self.write_value(
                    addr,
                    &SegmentLimits { shmmax, shmmin: 1, shmmni, shmseg: shmmni, shmall, unused: [0; 4] },
                )?;
            }
            SHM_INFO => {
                let count = segments.len() as u64;
                let pages = segments.iter().map(|it| it.body.size.div_ceil(PAGE)).sum();
                self.write_value(addr, &SegmentUsage { count, pages, resident_pages: pages, swap: [0; 3] })?;
            }
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(if matches!(command, IPC_INFO | SHM_INFO) { self.os.ipc.segments.table.highest_index() } else { 0 })
    }
}
