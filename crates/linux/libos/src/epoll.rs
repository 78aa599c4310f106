//! I/O multiplexing: `epoll`, `poll` and `select`.
//!
//! An epoll instance checks only the files on its ready list, in notification order. A wait therefore costs
//! time proportional to the ready files, not the watched files. A level-triggered file stays on the list
//! while it is ready.

use crate::arch::{get_u32, get_u64};
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_CLOEXEC, O_RDWR, Readiness};
use crate::kernel::Libos;
use crate::table::Table;
use crate::vfs::Device;
use crate::wait_queue::WaitKey;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;

const EPOLL_CTL_ADD: u64 = 1;
const EPOLL_CTL_DEL: u64 = 2;
/// `struct epoll_event` is packed on x86-64.
const EVENT_BYTES: usize = 12;
const EPOLL_CTL_MOD: u64 = 3;
const EPOLLEXCLUSIVE: u32 = 1 << 28;
const EPOLLONESHOT: u32 = 1 << 30;
const EPOLLET: u32 = 1 << 31;
/// Event bits that select a mode, such as `EPOLLET`.
const MODE_FLAGS: u32 = 0xf000_0000;
/// Errors and hang-ups are reported even if not requested.
const ALWAYS_REPORTED: u32 = Readiness::ERR.0 | Readiness::HUP.0;
const MAX_POLL_FDS: u64 = 1 << 16;
const MAX_NESTING: usize = 5;

/// The descriptor and open file that identify a watch.
type WatchKey = (u32, u32);

#[derive(Clone, Copy, Debug)]
struct Watch {
    /// Includes [`ALWAYS_REPORTED`], except after a one-shot watch has fired.
    events: u32,
    data: u64,
    wait_key: Option<WaitKey>,
    is_on_ready_list: bool,
}

#[derive(Default)]
pub(crate) struct Epoll {
    watches: BTreeMap<WatchKey, Watch>,
    /// Watches that may be ready.
    ready_list: VecDeque<WatchKey>,
}

/// All epoll instances, with indices of their watches.
#[derive(Default)]
pub(crate) struct Epolls {
    table: Table<Epoll>,
    by_key: BTreeSet<(WaitKey, u32, WatchKey)>,
    by_file: BTreeSet<(u32, u32, u32)>,
}

impl Epoll {
    fn mark_ready(&mut self, watch_key: WatchKey) {
        if let Some(watch) = self.watches.get_mut(&watch_key).filter(|watch| !watch.is_on_ready_list) {
            watch.is_on_ready_list = true;
            self.ready_list.push_back(watch_key);
        }
    }
}

impl Epolls {
    /// Marks the watches of `key` as ready, and returns the affected instances.
    pub(crate) fn propagate(&mut self, key: WaitKey, ready: Readiness) -> Vec<u32> {
        let first = (key, 0, (0, 0));
        let watching = self.by_key.range(first..).take_while(|(other, ..)| *other == key);
        let watching: Vec<(u32, WatchKey)> = watching.map(|&(_, epoll, watch_key)| (epoll, watch_key)).collect();
        let mut notified = Vec::new();
        for (id, watch_key) in watching {
            let Some(epoll) = self.table.get_mut(id) else { continue };
            let events = epoll.watches.get(&watch_key).map_or(0, |watch| watch.events);
            if ready.with_norm_flags().0 & events & !MODE_FLAGS != 0 {
                epoll.mark_ready(watch_key);
                if notified.last() != Some(&id) {
                    notified.push(id);
                }
            }
        }
        notified
    }

    fn remove(&mut self, id: u32, watch_key: WatchKey) -> Option<Watch> {
        let epoll = self.table.get_mut(id)?;
        let watch = epoll.watches.remove(&watch_key)?;
        if watch.is_on_ready_list
            && let Some(at) = epoll.ready_list.iter().position(|listed| *listed == watch_key)
        {
            epoll.ready_list.remove(at);
        }
        if let Some(key) = watch.wait_key {
            self.by_key.remove(&(key, id, watch_key));
        }
        self.by_file.remove(&(watch_key.1, id, watch_key.0));
        Some(watch)
    }

    /// Removes all watches of a file after its last close.
    pub(crate) fn remove_file(&mut self, file: u32) {
        let watching = self.by_file.range((file, 0, 0)..=(file, u32::MAX, u32::MAX));
        let watching: Vec<(u32, u32)> = watching.map(|&(_, epoll, fd)| (epoll, fd)).collect();
        watching.into_iter().for_each(|(epoll, fd)| {
            self.remove(epoll, (fd, file));
        });
    }

    pub(crate) fn close(&mut self, id: u32) {
        let watch_keys: Vec<WatchKey> =
            self.table.get(id).map_or(Vec::new(), |epoll| epoll.watches.keys().copied().collect());
        watch_keys.into_iter().for_each(|watch_key| {
            self.remove(id, watch_key);
        });
        self.table.remove(id);
    }
}

impl Libos {
    /// Returns a file's readiness and the wait key that signals changes.
    pub(crate) fn poll_file(&self, file: u32) -> (Readiness, Option<WaitKey>) {
        let Some(description) = self.files.get(file) else { return (Readiness::ERR, None) };
        match description.kind {
            FileKind::PipeReader(id) => (self.pipe_ready(id, true, false), Some(WaitKey::Pipe(id))),
            FileKind::PipeWriter(id) => (self.pipe_ready(id, false, true), Some(WaitKey::Pipe(id))),
            FileKind::PipeReadWrite(id) => (self.pipe_ready(id, true, true), Some(WaitKey::Pipe(id))),
            FileKind::EventFd(id) => (self.eventfd_ready(id), Some(WaitKey::Event(id))),
            FileKind::TimerFd(id) => (self.timerfd_ready(id), Some(WaitKey::Timer(id))),
            FileKind::Socket(id) => (self.socket_ready(id), Some(WaitKey::Socket(id))),
            FileKind::Epoll(id) => (Readiness::IN.when(self.has_ready(id, 0)), Some(WaitKey::Epoll(id))),
            FileKind::Terminal(end) => (self.terminal_ready(end), Some(WaitKey::Terminal(end.id))),
            FileKind::PidFd(handle) => (self.process_ready(handle), Some(WaitKey::Exited(handle.pid))),
            FileKind::SignalFd(mask) => {
                let id = self.current.unwrap_or_default();
                let task_pending = self.tasks.get(&id).map_or(0, |task| task.pending_signals.set);
                let process = self.tasks.get(&id).and_then(|task| self.processes.get(&task.process));
                let pending_signals = task_pending | process.map_or(0, |process| process.pending.set);
                (Readiness::IN.when(pending_signals & mask != 0), Some(WaitKey::Signal(id)))
            }
            FileKind::Inotify(id) => {
                (Readiness::IN.when(self.inotify.queued_bytes(id) > 0), Some(WaitKey::Inotify(id)))
            }
            _ => (Readiness::IN.union(Readiness::OUT), None),
        }
    }

    /// Returns whether a read would return data rather than end of file.
    pub(crate) fn has_data(&self, file: u32) -> bool {
        match self.files.get(file).map(|file| &file.kind) {
            Some(FileKind::PipeReader(id) | FileKind::PipeReadWrite(id)) => self.pipe_len(*id) > 0,
            Some(FileKind::Socket(id)) => self.socket_readable_bytes(*id) > 0,
            Some(FileKind::File(ino)) => {
                let offset = self.files.get(file).map_or(0, |file| file.offset);
                self.vfs.stat(*ino).is_ok_and(|stat| stat.size > offset)
            }
            Some(FileKind::Device(Device::Null)) => false,
            _ => self.poll_file(file).0.0 & Readiness::IN.0 != 0,
        }
    }

    fn has_ready(&self, id: u32, depth: usize) -> bool {
        let Some(epoll) = self.epolls.table.get(id).filter(|_| depth < MAX_NESTING) else { return false };
        epoll.ready_list.iter().any(|watch_key| {
            let Some(watch) = epoll.watches.get(watch_key) else { return false };
            match self.files.get(watch_key.1).map(|file| &file.kind) {
                Some(FileKind::Epoll(inner)) => self.has_ready(*inner, depth + 1),
                _ => self.poll_file(watch_key.1).0.with_norm_flags().0 & watch.events & !MODE_FLAGS != 0,
            }
        })
    }

    /// Returns whether `file` is `epoll` or watches it, directly or indirectly.
    fn reaches_epoll(&self, file: u32, epoll: u32, depth: usize) -> bool {
        let Some(FileKind::Epoll(inner)) = self.files.get(file).map(|file| &file.kind) else { return false };
        let Some(watches) = self.epolls.table.get(*inner).map(|epoll| &epoll.watches) else { return false };
        *inner == epoll
            || depth >= MAX_NESTING
            || watches.keys().any(|watch_key| self.reaches_epoll(watch_key.1, epoll, depth + 1))
    }

    /// Takes up to `max` ready events.
    fn take_events(&mut self, id: u32, max: usize) -> Vec<(u32, u64)> {
        let mut events = Vec::new();
        let mut requeue = Vec::new();
        let mut remaining = self.epolls.table.get(id).map_or(0, |epoll| epoll.ready_list.len());
        while remaining > 0 && events.len() < max {
            remaining -= 1;
            let Some(watch_key) = self.epolls.table.get_mut(id).and_then(|epoll| epoll.ready_list.pop_front()) else {
                break;
            };
            let ready = self.poll_file(watch_key.1).0.with_norm_flags();
            let Some(epoll) = self.epolls.table.get_mut(id) else { break };
            let Some(watch) = epoll.watches.get_mut(&watch_key) else { continue };
            watch.is_on_ready_list = false;
            let revents = ready.0 & watch.events & !MODE_FLAGS;
            if revents == 0 {
                continue;
            }
            events.push((revents, watch.data));
            if watch.events & EPOLLONESHOT != 0 {
                watch.events &= MODE_FLAGS;
            } else if watch.events & EPOLLET == 0 {
                requeue.push(watch_key);
            }
        }
        if let Some(epoll) = self.epolls.table.get_mut(id) {
            requeue.into_iter().for_each(|watch_key| epoll.mark_ready(watch_key));
        }
        events
    }
}

impl SyscallContext<'_> {
    pub(crate) fn epoll_create(&mut self, flags: u64) -> SyscallResult {
        if flags & !u64::from(O_CLOEXEC) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let epoll = self.os.epolls.table.insert(Epoll::default());
        Ok(self.open_anonymous(FileKind::Epoll(epoll), flags as u32 | O_RDWR, b"anon_inode:[eventpoll]")?)
    }

    fn epoll_of(&mut self, fd: u64) -> Result<u32, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::Epoll(epoll) => Ok(epoll),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn epoll_ctl(&mut self, epoll: u64, op: u64, fd: u64, event: u64) -> SyscallResult {
        let (events, data) = match op {
            EPOLL_CTL_DEL => (0, 0),
            _ => {
                let bytes = self.read(event, EVENT_BYTES)?;
                (get_u32(&bytes, 0) | ALWAYS_REPORTED, get_u64(&bytes, 4))
            }
        };
        let epoll_file = self.file(epoll)?;
        let file = self.file(fd)?;
        let id = self.epoll_of(epoll)?;
        let kind = self.file_description(fd)?.kind.clone();
        if epoll_file == file {
            return Err(Errno::EINVAL.into());
        }
        if matches!(
            kind,
            FileKind::File(_) | FileKind::Directory(_) | FileKind::Path | FileKind::Synthetic(_) | FileKind::Device(_)
        ) {
            return Err(Errno::EPERM.into());
        }
        let watch_key = (fd as u32, file);
        let epoll = self.os.epolls.table.get(id).ok_or(Errno::EBADF)?;
        let existing = epoll.watches.get(&watch_key).copied();
        match (op, existing) {
            (EPOLL_CTL_ADD, _) if events & EPOLLEXCLUSIVE != 0 && matches!(kind, FileKind::Epoll(_)) => {
                return Err(Errno::EINVAL.into());
            }
            (EPOLL_CTL_ADD, Some(_)) => return Err(Errno::EEXIST.into()),
            (EPOLL_CTL_MOD | EPOLL_CTL_DEL, None) => return Err(Errno::ENOENT.into()),
            (EPOLL_CTL_MOD, Some(watch)) if (events | watch.events) & EPOLLEXCLUSIVE != 0 => {
                return Err(Errno::EINVAL.into());
            }
            (EPOLL_CTL_ADD, None) if self.os.reaches_epoll(file, id, 0) => return Err(Errno::ELOOP.into()),
            (EPOLL_CTL_DEL, Some(_)) => {
                self.os.epolls.remove(id, watch_key);
                return Ok(0);
            }
            (EPOLL_CTL_ADD | EPOLL_CTL_MOD, _) => {}
            _ => return Err(Errno::EINVAL.into()),
        }
        // Both ends of a pipe share a wait key. Events of the other end must not count as an edge.
        let events = match kind {
            FileKind::PipeReader(_) => events & !Readiness::OUT.with_norm_flags().0,
            FileKind::PipeWriter(_) => events & !Readiness::IN.with_norm_flags().0,
            _ => events,
        };
        let (ready, key) = self.os.poll_file(file);
        let is_on_ready_list = existing.is_some_and(|watch| watch.is_on_ready_list);
        let epolls = &mut self.os.epolls;
        if let Some(key) = key {
            epolls.by_key.insert((key, id, watch_key));
        }
        epolls.by_file.insert((file, id, fd as u32));
        let Some(epoll) = epolls.table.get_mut(id) else { return Err(Errno::EBADF.into()) };
        epoll.watches.insert(watch_key, Watch { events, data, wait_key: key, is_on_ready_list });
        if ready.with_norm_flags().0 & events & !MODE_FLAGS != 0 {
            epoll.mark_ready(watch_key);
            self.os.notify(WaitKey::Epoll(id), Readiness::IN);
        }
        Ok(0)
    }

    /// Waits for events until `deadline`, or forever if it is `None`.
    pub(crate) fn epoll_wait(&mut self, fd: u64, to: u64, max: u64, deadline: Option<VirtTime>) -> SyscallResult {
        let max = max as i32;
        let id = self.epoll_of(fd)?;
        if max <= 0 || max > i32::MAX / 16 {
            return Err(Errno::EINVAL.into());
        }
        let size = EVENT_BYTES as u64;
        let max_events = self.accessible_len(to, max as u64 * size, true) / size;
        if max_events == 0 {
            return Err(Errno::EFAULT.into());
        }
        let events = self.os.take_events(id, max_events.min(4096) as usize);
        if !events.is_empty() {
            let mut bytes = Vec::with_capacity(events.len() * size as usize);
            for (revents, data) in &events {
                bytes.extend_from_slice(&revents.to_le_bytes());
                bytes.extend_from_slice(&data.to_le_bytes());
            }
            self.write(to, &bytes)?;
            return Ok(events.len() as u64);
        }
        self.block_or_time_out(&[WaitKey::Epoll(id)], deadline)
    }

    /// Blocks on any of `keys`, or returns 0 if the deadline has passed.
    fn block_or_time_out(&mut self, keys: &[WaitKey], deadline: Option<VirtTime>) -> SyscallResult {
        if self.task().progress.timed_out || deadline.is_some_and(|deadline| deadline <= self.os.now) {
            return Ok(0);
        }
        keys.iter().for_each(|&key| self.enqueue_waiter(key));
        if let Some(deadline) = deadline {
            self.set_wait_deadline(deadline);
        }
        Err(SyscallExit::Block(Restart::Eintr))
    }

    /// Converts a timeout in milliseconds to a deadline. A negative timeout means none.
    pub(crate) fn deadline_after_ms(&self, ms: u64) -> Option<VirtTime> {
        u64::try_from(ms as i32).ok().map(|ms| VirtTime(self.os.now.0.saturating_add(ms * 1_000_000)))
    }

    /// Installs the temporary signal mask of `epoll_pwait`, `ppoll` or `pselect`, if given.
    pub(crate) fn install_wait_mask(&mut self, mask: u64, size: u64) -> Result<(), Errno> {
        if mask != 0 {
            let mask = self.read_sigset(mask, size)?;
            self.set_temporary_mask(mask);
        }
        Ok(())
    }

    pub(crate) fn poll(&mut self, fds: u64, count: u64, deadline: Option<VirtTime>) -> SyscallResult {
        if count > MAX_POLL_FDS {
            return Err(Errno::EINVAL.into());
        }
        let mut bytes = self.read(fds, count as usize * 8)?;
        let mut keys = Vec::new();
        let mut ready_count = 0;
        for entry in bytes.chunks_exact_mut(8) {
            let (fd, events) = (get_u32(entry, 0), get_u32(entry, 4) & 0xffff);
            let revents = match self.file(u64::from(fd)) {
                _ if (fd as i32) < 0 => 0,
                Err(_) => 0x20,
                Ok(file) => {
                    let (ready, key) = self.os.poll_file(file);
                    keys.extend(key);
                    ready.with_norm_flags().0 & (events | ALWAYS_REPORTED) & 0xffff
                }
            };
            entry[6..8].copy_from_slice(&(revents as u16).to_le_bytes());
            ready_count += u64::from(revents != 0);
        }
        if ready_count == 0 {
            let timeout_result = self.block_or_time_out(&keys, deadline)?;
            self.write(fds, &bytes)?;
            return Ok(timeout_result);
        }
        self.write(fds, &bytes)?;
        Ok(ready_count)
    }

    /// Implements `select` and `pselect6`.
    pub(crate) fn select(&mut self, count: u64, sets: [u64; 3], deadline: Option<VirtTime>) -> SyscallResult {
        let count = count as i32;
        if count < 0 {
            return Err(Errno::EINVAL.into());
        }
        let count = (count as usize).min(self.process().fds.len().max(1024));
        let len = count.div_ceil(64) * 8;
        let mut requested = [vec![0; len], vec![0; len], vec![0; len]];
        for (set, user_addr) in requested.iter_mut().zip(sets) {
            if user_addr != 0 {
                *set = self.read(user_addr, len)?;
            }
        }
        // `POLLIN_SET`, `POLLOUT_SET` and `POLLEX_SET`.
        const SET_EVENTS: [u32; 3] = [0x1 | 0x8 | 0x10, 0x4 | 0x8, 0x2];
        let mut ready_sets = [vec![0u8; len], vec![0; len], vec![0; len]];
        let (mut keys, mut ready_count) = (Vec::new(), 0);
        for fd in 0..count {
            let (byte, bit) = (fd / 8, 1u8 << (fd % 8));
            if requested.iter().all(|set| set[byte] & bit == 0) {
                continue;
            }
            let file = self.file(fd as u64)?;
            let (ready, key) = self.os.poll_file(file);
            keys.extend(key);
            for i in 0..3 {
                if requested[i][byte] & bit != 0 && ready.0 & SET_EVENTS[i] != 0 {
                    ready_sets[i][byte] |= bit;
                    ready_count += 1;
                }
            }
        }
        let result = if ready_count > 0 { ready_count } else { self.block_or_time_out(&keys, deadline)? };
        for (set, user_addr) in ready_sets.iter().zip(sets) {
            self.write_optional(user_addr, set)?;
        }
        Ok(result)
    }
}
