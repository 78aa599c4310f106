//! System V shared memory: `shmget` and its kin.
//!
//! Invariant: a segment's pages live until it has been removed *and* nothing maps them; from its removal on they are as
//! those of any shared mapping.
//!
//! Source: shmget(2), shmop(2), shmctl(2); `asm-generic/shmbuf.h`.

use crate::arch::{put_u32, put_u64};
use crate::backend::{ObjectId, Protection};
use crate::errno::Errno;
use crate::ipc::{IPC_INFO, IPC_RMID, IPC_SET, IPC_STAT, Object, Objects, Use};
use crate::map::{Area, Kind, PAGE, page_up};
use crate::turn::{Answer, Turn};

use alloc::vec::Vec;
use core::ops::Range;

/// Most segments of a machine, as Linux has it.
const SEGMENTS_MAX: usize = 4096;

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
    object: ObjectId,

    /// Attached, detached, changed: seconds since 1970.
    times: [u64; 3],
    /// Who made it, and who used it last.
    pids: [u32; 2],
}

/// By id.
pub(crate) type Segments = Objects<Segment>;

impl Turn<'_> {
    fn segment(&mut self, id: u64, how: Use) -> Result<&mut Object<Segment>, Errno> {
        self.os.segments.get(id as u32, self.os.processes.get(&self.pid), how)
    }

    pub(crate) fn shmget(&mut self, key: u64, size: u64, flags: u64) -> Answer {
        let key = key as u32;
        if let Some((id, segment)) = self.os.segments.find(key, flags)? {
            return if size > segment.size { Err(Errno::EINVAL.into()) } else { Ok(u64::from(id)) };
        }
        let len = page_up(size);
        if len == 0 {
            return Err(Errno::EINVAL.into());
        }
        if flags & SHM_HUGETLB != 0 {
            return Err(Errno::ENOMEM.into());
        }
        if self.os.segments.all.len() >= SEGMENTS_MAX || len > self.os.setup.memory_max {
            return Err(Errno::ENOSPC.into());
        }
        let object = self.new_object(len)?;
        self.keep_object(object, true);
        let (now, pid) = (self.os.wall_clock() / 1_000_000_000, self.pid);
        let who = self.who();
        let id = self.os.segments.add(
            key,
            flags,
            who,
            Segment { size, object, times: [0, 0, now], pids: [pid, 0] },
        );
        Ok(u64::from(id))
    }

    /// Whether an object stays without a mapping.
    fn keep_object(&mut self, object: ObjectId, stays: bool) {
        if let Some(object) = self.os.objects.get_mut(&object) {
            object.is_file = stays;
        }
    }

    pub(crate) fn shmat(&mut self, id: u64, addr: u64, flags: u64) -> Answer {
        let segment = &self.segment(id, if flags & SHM_RDONLY != 0 { Use::Read } else { Use::Write })?.body;
        let (object, len) = (segment.object, page_up(segment.size));
        let start = match addr {
            0 => self.choose(0, len)?,
            _ if flags & SHM_RND != 0 => addr & !(PAGE - 1),
            _ => addr,
        };
        let end = start.checked_add(len).ok_or(Errno::EINVAL)?;
        let is_free = self.map().areas.over(start..end).next().is_none();
        if !start.is_multiple_of(PAGE) || !self.map().allows(start, len) || !is_free && flags & SHM_REMAP == 0
        {
            return Err(Errno::EINVAL.into());
        }
        let is_read_only = flags & SHM_RDONLY != 0;
        let protection = Protection { read: true, write: !is_read_only, execute: false };
        let kind = Kind::Shared(object, 0);
        self.place(start, len, Area { kind, never_writes: is_read_only, ..Area::private(protection, "") })?;
        self.note_use(id, 0);
        Ok(start)
    }

    fn note_use(&mut self, id: u64, time: usize) {
        let (now, pid) = (self.os.wall_clock() / 1_000_000_000, self.pid);
        if let Some(Object { body: segment, .. }) = self.os.segments.all.get_mut(&(id as u32)) {
            (segment.times[time], segment.pids[1]) = (now, pid);
        }
    }

    pub(crate) fn shmdt(&mut self, addr: u64) -> Answer {
        let Some((range, Kind::Shared(object, 0))) = self.map().areas.at(addr).map(|(r, a)| (r, a.kind))
        else {
            return Err(Errno::EINVAL.into());
        };
        let id =
            self.os.segments.all.iter().find(|(_, segment)| segment.body.object == object).map(|(&id, _)| id);
        let len = self.os.objects.get(&object).map_or(0, |object| object.len);
        if range.start != addr || len == 0 {
            return Err(Errno::EINVAL.into());
        }
        // A program may have cut it up with `mprotect` since.
        let is_ours = |(range, area): (Range<u64>, &Area)| {
            (area.kind == Kind::Shared(object, range.start.wrapping_sub(addr))).then_some(range)
        };
        let pieces: Vec<_> = self.map().areas.over(addr..addr + len).filter_map(is_ours).collect();
        for piece in pieces {
            self.unmap(piece.start, piece.end - piece.start)?;
        }
        if let Some(id) = id {
            self.note_use(u64::from(id), 1);
        }
        Ok(0)
    }

    /// The limits, or what is used of them; and the highest id.
    fn segments_info(&mut self, is_limits: bool, place: u64) -> Answer {
        let (all, bytes, most) = (&self.os.segments.all, self.os.setup.memory_max, SEGMENTS_MAX as u64);
        let pages = all.values().map(|segment| segment.body.size.div_ceil(PAGE)).sum();
        let words = if is_limits {
            [bytes, 1, most, most, bytes / PAGE, 0]
        } else {
            [all.len() as u64, pages, pages, 0, 0, 0]
        };
        let highest = all.last_key_value().map_or(0, |last| u64::from(*last.0));
        self.write(place, words.map(u64::to_le_bytes).as_flattened())?;
        Ok(highest)
    }

    pub(crate) fn shmctl(&mut self, id: u64, command: u64, place: u64) -> Answer {
        if matches!(command as u32, IPC_INFO | SHM_INFO) {
            return self.segments_info(command as u32 == IPC_INFO, place);
        }
        let found = self
            .segment(id, if matches!(command as u32, IPC_RMID | IPC_SET) { Use::Own } else { Use::Read })?;
        let (segment, mut bytes) = (found.body.clone(), found.status(112));
        match command as u32 {
            IPC_RMID => {
                self.os.segments.all.remove(&(id as u32));
                self.keep_object(segment.object, false);
                self.os.release_object(segment.object, self.back);
            }
            IPC_SET => {
                let wanted = self.read(place, 48)?;
                let now = self.os.wall_clock() / 1_000_000_000;
                let segment = self.segment(id, Use::Own)?;
                segment.set(&wanted);
                segment.body.times[2] = now;
            }
            SHM_LOCK | SHM_UNLOCK => {}
            IPC_STAT | SHM_STAT => {
                let begins = |area: &Area| area.kind == Kind::Shared(segment.object, 0);
                let maps = self.os.spaces.values().flat_map(|space| space.areas.iter());
                let attached = maps.filter(|(_, area)| begins(area)).count() as u64;

                put_u64(&mut bytes, 48, segment.size);
                segment.times.iter().enumerate().for_each(|(i, &time)| put_u64(&mut bytes, 56 + i * 8, time));
                segment.pids.iter().enumerate().for_each(|(i, &pid)| put_u32(&mut bytes, 80 + i * 4, pid));
                put_u64(&mut bytes, 88, attached);
                self.write(place, &bytes)?;
                return Ok(if command as u32 == SHM_STAT { id } else { 0 });
            }
            _ => {
                self.miss(alloc::format!("shmctl({command})"), [id, command, place, 0, 0, 0]);
                return Err(Errno::EINVAL.into());
            }
        }
        Ok(0)
    }
}
