//! Who waits for several files at once: `epoll`, `poll` and `select`.
//!
//! Invariant: an epoll looks only at files of which it was told that something happened, in the order in which it was
//! told; so waiting costs what is ready and not what is watched. A level-triggered file stays in that list as long as
//! it is ready.

use crate::arch::{get_u32, get_u64};
use crate::errno::Errno;
use crate::file::{Kind, O_CLOEXEC, O_RDWR, Ready};
use crate::kernel::Libos;
use crate::table::Table;
use crate::turn::{Answer, Halt, Interrupted, Turn};
use crate::vfs::Device;
use crate::waits::Key;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;

const ADD: u64 = 1;
const DEL: u64 = 2;
/// `struct epoll_event` is packed on x86-64.
const EVENT_BYTES: usize = 12;
const MOD: u64 = 3;
const EPOLLEXCLUSIVE: u32 = 1 << 28;
const EPOLLONESHOT: u32 = 1 << 30;
const EPOLLET: u32 = 1 << 31;
/// Bits that say how, and not what.
const HOW: u32 = 0xf000_0000;
/// Errors and the end are told whether they are asked for or not.
const ALWAYS: u32 = Ready::ERR.0 | Ready::HUP.0;
/// Most files of one `poll`.
const POLL_MAX: u64 = 1 << 16;
/// Epolls within epolls, at most.
const DEPTH_MAX: usize = 5;

/// A descriptor and what it is of: what an epoll knows a file by.
type Watched = (u32, u32);

#[derive(Clone, Copy, Debug)]
struct Watch {
    /// With [`ALWAYS`], unless it was for one shot that has been fired.
    events: u32,
    data: u64,
    key: Option<Key>,
    is_listed: bool,
}

#[derive(Default)]
pub(crate) struct Epoll {
    watches: BTreeMap<Watched, Watch>,
    /// Perhaps ready.
    list: VecDeque<Watched>,
}

/// All epolls, and which of them are told of what.
#[derive(Default)]
pub(crate) struct Epolls {
    table: Table<Epoll>,
    by_key: BTreeSet<(Key, u32, Watched)>,
    by_file: BTreeSet<(u32, u32, u32)>,
}

impl Epoll {
    fn enlist(&mut self, watched: Watched) {
        if let Some(watch) = self.watches.get_mut(&watched).filter(|watch| !watch.is_listed) {
            watch.is_listed = true;
            self.list.push_back(watched);
        }
    }
}

impl Epolls {
    /// Something has happened: which epolls have news by that.
    pub(crate) fn tell(&mut self, key: Key, ready: Ready) -> Vec<u32> {
        let first = (key, 0, (0, 0));
        let watching = self.by_key.range(first..).take_while(|(other, ..)| *other == key);
        let watching: Vec<(u32, Watched)> = watching.map(|&(_, epoll, watched)| (epoll, watched)).collect();
        let mut told = Vec::new();
        for (id, watched) in watching {
            let Some(epoll) = self.table.get_mut(id) else { continue };
            let events = epoll.watches.get(&watched).map_or(0, |watch| watch.events);
            if ready.with_bands().0 & events & !HOW != 0 {
                epoll.enlist(watched);
                if told.last() != Some(&id) {
                    told.push(id);
                }
            }
        }
        told
    }

    fn remove(&mut self, id: u32, watched: Watched) -> Option<Watch> {
        let epoll = self.table.get_mut(id)?;
        let watch = epoll.watches.remove(&watched)?;
        if watch.is_listed
            && let Some(at) = epoll.list.iter().position(|listed| *listed == watched)
        {
            epoll.list.remove(at);
        }
        if let Some(key) = watch.key {
            self.by_key.remove(&(key, id, watched));
        }
        self.by_file.remove(&(watched.1, id, watched.0));
        Some(watch)
    }

    /// A file is closed for good.
    pub(crate) fn forget(&mut self, file: u32) {
        let watching = self.by_file.range((file, 0, 0)..=(file, u32::MAX, u32::MAX));
        let watching: Vec<(u32, u32)> = watching.map(|&(_, epoll, fd)| (epoll, fd)).collect();
        watching.into_iter().for_each(|(epoll, fd)| {
            self.remove(epoll, (fd, file));
        });
    }

    pub(crate) fn close(&mut self, id: u32) {
        let watched: Vec<Watched> =
            self.table.get(id).map_or(Vec::new(), |epoll| epoll.watches.keys().copied().collect());
        watched.into_iter().for_each(|watched| {
            self.remove(id, watched);
        });
        self.table.remove(id);
    }
}

impl Libos {
    /// What a file is ready for, and where its news come from.
    pub(crate) fn ready(&self, file: u32) -> (Ready, Option<Key>) {
        let Some(description) = self.files.get(file) else { return (Ready::ERR, None) };
        match description.kind {
            Kind::PipeIn(id) => (self.pipe_ready(id, true, false), Some(Key::Pipe(id))),
            Kind::PipeOut(id) => (self.pipe_ready(id, false, true), Some(Key::Pipe(id))),
            Kind::PipeBoth(id) => (self.pipe_ready(id, true, true), Some(Key::Pipe(id))),
            Kind::Event(id) => (self.event_ready(id), Some(Key::Event(id))),
            Kind::Timer(id) => (self.timer_ready(id), Some(Key::Timer(id))),
            Kind::Socket(id) => (self.socket_ready(id), Some(Key::Socket(id))),
            Kind::Epoll(id) => (Ready::IN.when(self.has_ready(id, 0)), Some(Key::Epoll(id))),
            Kind::Terminal(end) => (self.terminal_ready(end), Some(Key::Terminal(end.id))),
            Kind::Process(handle) => (self.process_ready(handle), Some(Key::Ended(handle.pid))),
            Kind::Signals(mask) => {
                let id = self.current.unwrap_or_default();
                let own = self.tasks.get(&id).map_or(0, |task| task.pending.set);
                let process = self.tasks.get(&id).and_then(|task| self.processes.get(&task.process));
                let there = own | process.map_or(0, |process| process.pending.set);
                (Ready::IN.when(there & mask != 0), Some(Key::Signal(id)))
            }
            Kind::Watch(id) => (Ready::IN.when(self.inotify.unread(id) > 0), Some(Key::Watch(id))),
            _ => (Ready::IN.and(Ready::OUT), None),
        }
    }

    /// Whether a read would give more than the end.
    pub(crate) fn has_data(&self, file: u32) -> bool {
        match self.files.get(file).map(|file| &file.kind) {
            Some(Kind::PipeIn(id) | Kind::PipeBoth(id)) => self.pipe_len(*id) > 0,
            Some(Kind::Socket(id)) => self.socket_len(*id) > 0,
            Some(Kind::File(ino)) => {
                let offset = self.files.get(file).map_or(0, |file| file.offset);
                self.vfs.stat(*ino).is_ok_and(|stat| stat.size > offset)
            }
            Some(Kind::Device(Device::Null)) => false,
            _ => self.ready(file).0.0 & Ready::IN.0 != 0,
        }
    }

    fn has_ready(&self, id: u32, depth: usize) -> bool {
        let Some(epoll) = self.epolls.table.get(id).filter(|_| depth < DEPTH_MAX) else { return false };
        epoll.list.iter().any(|watched| {
            let Some(watch) = epoll.watches.get(watched) else { return false };
            match self.files.get(watched.1).map(|file| &file.kind) {
                Some(Kind::Epoll(inner)) => self.has_ready(*inner, depth + 1),
                _ => self.ready(watched.1).0.with_bands().0 & watch.events & !HOW != 0,
            }
        })
    }

    /// Whether `file` is an epoll that leads to `epoll`, directly or not.
    fn leads_to(&self, file: u32, epoll: u32, depth: usize) -> bool {
        let Some(Kind::Epoll(inner)) = self.files.get(file).map(|file| &file.kind) else { return false };
        let Some(watches) = self.epolls.table.get(*inner).map(|epoll| &epoll.watches) else { return false };
        *inner == epoll
            || depth >= DEPTH_MAX
            || watches.keys().any(|watched| self.leads_to(watched.1, epoll, depth + 1))
    }

    /// Up to `max` events that are there.
    fn take_events(&mut self, id: u32, max: usize) -> Vec<(u32, u64)> {
        let mut events = Vec::new();
        let mut stays = Vec::new();
        let mut left = self.epolls.table.get(id).map_or(0, |epoll| epoll.list.len());
        while left > 0 && events.len() < max {
            left -= 1;
            let Some(watched) = self.epolls.table.get_mut(id).and_then(|epoll| epoll.list.pop_front()) else {
                break;
            };
            let ready = self.ready(watched.1).0.with_bands();
            let Some(epoll) = self.epolls.table.get_mut(id) else { break };
            let Some(watch) = epoll.watches.get_mut(&watched) else { continue };
            watch.is_listed = false;
            let happened = ready.0 & watch.events & !HOW;
            if happened == 0 {
                continue;
            }
            events.push((happened, watch.data));
            if watch.events & EPOLLONESHOT != 0 {
                watch.events &= HOW;
            } else if watch.events & EPOLLET == 0 {
                stays.push(watched);
            }
        }
        if let Some(epoll) = self.epolls.table.get_mut(id) {
            stays.into_iter().for_each(|watched| epoll.enlist(watched));
        }
        events
    }
}

impl Turn<'_> {
    pub(crate) fn epoll_create(&mut self, flags: u64) -> Answer {
        if flags & !u64::from(O_CLOEXEC) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let epoll = self.os.epolls.table.insert(Epoll::default());
        Ok(self.open_new(Kind::Epoll(epoll), flags as u32 | O_RDWR, b"anon_inode:[eventpoll]")?)
    }

    fn epoll_of(&mut self, fd: u64) -> Result<u32, Errno> {
        match self.description(fd)?.kind {
            Kind::Epoll(epoll) => Ok(epoll),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn epoll_ctl(&mut self, epoll: u64, op: u64, fd: u64, event: u64) -> Answer {
        let (events, data) = match op {
            DEL => (0, 0),
            _ => {
                let bytes = self.read(event, EVENT_BYTES)?;
                (get_u32(&bytes, 0) | ALWAYS, get_u64(&bytes, 4))
            }
        };
        let own = self.file(epoll)?;
        let file = self.file(fd)?;
        let id = self.epoll_of(epoll)?;
        let kind = self.description(fd)?.kind.clone();
        if own == file {
            return Err(Errno::EINVAL.into());
        }
        if matches!(kind, Kind::File(_) | Kind::Folder(_) | Kind::Path | Kind::Text(_) | Kind::Device(_)) {
            return Err(Errno::EPERM.into());
        }
        let watched = (fd as u32, file);
        let epoll = self.os.epolls.table.get(id).ok_or(Errno::EBADF)?;
        let before = epoll.watches.get(&watched).copied();
        match (op, before) {
            (ADD, _) if events & EPOLLEXCLUSIVE != 0 && matches!(kind, Kind::Epoll(_)) => {
                return Err(Errno::EINVAL.into());
            }
            (ADD, Some(_)) => return Err(Errno::EEXIST.into()),
            (MOD | DEL, None) => return Err(Errno::ENOENT.into()),
            (MOD, Some(watch)) if (events | watch.events) & EPOLLEXCLUSIVE != 0 => {
                return Err(Errno::EINVAL.into());
            }
            (ADD, None) if self.os.leads_to(file, id, 0) => return Err(Errno::ELOOP.into()),
            (DEL, Some(_)) => {
                self.os.epolls.remove(id, watched);
                return Ok(0);
            }
            (ADD | MOD, _) => {}
            _ => return Err(Errno::EINVAL.into()),
        }
        // The ends of a pipe share their news, and that of the other one is no edge.
        let events = match kind {
            Kind::PipeIn(_) => events & !Ready::OUT.with_bands().0,
            Kind::PipeOut(_) => events & !Ready::IN.with_bands().0,
            _ => events,
        };
        let (ready, key) = self.os.ready(file);
        let is_listed = before.is_some_and(|watch| watch.is_listed);
        let epolls = &mut self.os.epolls;
        if let Some(key) = key {
            epolls.by_key.insert((key, id, watched));
        }
        epolls.by_file.insert((file, id, fd as u32));
        let Some(epoll) = epolls.table.get_mut(id) else { return Err(Errno::EBADF.into()) };
        epoll.watches.insert(watched, Watch { events, data, key, is_listed });
        if ready.with_bands().0 & events & !HOW != 0 {
            epoll.enlist(watched);
            self.os.notify(Key::Epoll(id), Ready::IN);
        }
        Ok(0)
    }

    /// `deadline`: when it ends without events; none is never.
    pub(crate) fn epoll_wait(&mut self, fd: u64, to: u64, max: u64, deadline: Option<VirtTime>) -> Answer {
        let max = max as i32;
        let id = self.epoll_of(fd)?;
        if max <= 0 || max > i32::MAX / 16 {
            return Err(Errno::EINVAL.into());
        }
        let size = EVENT_BYTES as u64;
        let room = self.accessible(to, max as u64 * size, true) / size;
        if room == 0 {
            return Err(Errno::EFAULT.into());
        }
        let events = self.os.take_events(id, room.min(4096) as usize);
        if !events.is_empty() {
            let mut bytes = Vec::with_capacity(events.len() * size as usize);
            for (happened, data) in &events {
                bytes.extend_from_slice(&happened.to_le_bytes());
                bytes.extend_from_slice(&data.to_le_bytes());
            }
            self.write(to, &bytes)?;
            return Ok(events.len() as u64);
        }
        self.wait_or_late(&[Key::Epoll(id)], deadline)
    }

    /// Nothing is ready: waits for any of the keys, or answers 0 when it is late.
    fn wait_or_late(&mut self, keys: &[Key], deadline: Option<VirtTime>) -> Answer {
        if self.task().progress.is_late || deadline.is_some_and(|deadline| deadline <= self.os.now) {
            return Ok(0);
        }
        keys.iter().for_each(|&key| self.wait_for(key));
        if let Some(deadline) = deadline {
            self.wait_until(deadline);
        }
        Err(Halt::Wait(Interrupted::Never))
    }

    /// Milliseconds from now; negative is never.
    pub(crate) fn after_ms(&self, ms: u64) -> Option<VirtTime> {
        u64::try_from(ms as i32).ok().map(|ms| VirtTime(self.os.now.0.saturating_add(ms * 1_000_000)))
    }

    /// The mask that `epoll_pwait`, `ppoll` and `pselect` wait with, if there is one.
    pub(crate) fn wait_with_mask(&mut self, mask: u64, size: u64) -> Result<(), Errno> {
        if mask != 0 {
            let mask = self.read_mask(mask, size)?;
            self.borrow_mask(mask);
        }
        Ok(())
    }

    pub(crate) fn poll(&mut self, fds: u64, count: u64, deadline: Option<VirtTime>) -> Answer {
        if count > POLL_MAX {
            return Err(Errno::EINVAL.into());
        }
        let mut bytes = self.read(fds, count as usize * 8)?;
        let mut keys = Vec::new();
        let mut found = 0;
        for entry in bytes.chunks_exact_mut(8) {
            let (fd, events) = (get_u32(entry, 0), get_u32(entry, 4) & 0xffff);
            let happened = match self.file(u64::from(fd)) {
                _ if (fd as i32) < 0 => 0,
                Err(_) => 0x20,
                Ok(file) => {
                    let (ready, key) = self.os.ready(file);
                    keys.extend(key);
                    ready.with_bands().0 & (events | ALWAYS) & 0xffff
                }
            };
            entry[6..8].copy_from_slice(&(happened as u16).to_le_bytes());
            found += u64::from(happened != 0);
        }
        if found == 0 {
            let late = self.wait_or_late(&keys, deadline)?;
            self.write(fds, &bytes)?;
            return Ok(late);
        }
        self.write(fds, &bytes)?;
        Ok(found)
    }

    /// `select` and `pselect6`, with the time limit as an instant.
    pub(crate) fn select(&mut self, count: u64, sets: [u64; 3], deadline: Option<VirtTime>) -> Answer {
        let count = count as i32;
        if count < 0 {
            return Err(Errno::EINVAL.into());
        }
        let count = (count as usize).min(self.process().fds.len().max(1024));
        let len = count.div_ceil(64) * 8;
        let mut wanted = [vec![0; len], vec![0; len], vec![0; len]];
        for (set, place) in wanted.iter_mut().zip(sets) {
            if place != 0 {
                *set = self.read(place, len)?;
            }
        }
        // `POLLIN_SET`, `POLLOUT_SET` and `POLLEX_SET`.
        const MEANS: [u32; 3] = [0x1 | 0x8 | 0x10, 0x4 | 0x8, 0x2];
        let mut found = [vec![0u8; len], vec![0; len], vec![0; len]];
        let (mut keys, mut number) = (Vec::new(), 0);
        for fd in 0..count {
            let (byte, bit) = (fd / 8, 1u8 << (fd % 8));
            if wanted.iter().all(|set| set[byte] & bit == 0) {
                continue;
            }
            let file = self.file(fd as u64)?;
            let (ready, key) = self.os.ready(file);
            keys.extend(key);
            for i in 0..3 {
                if wanted[i][byte] & bit != 0 && ready.0 & MEANS[i] != 0 {
                    found[i][byte] |= bit;
                    number += 1;
                }
            }
        }
        let answer = if number > 0 { number } else { self.wait_or_late(&keys, deadline)? };
        for (set, place) in found.iter().zip(sets) {
            self.write_if(place, set)?;
        }
        Ok(answer)
    }
}
