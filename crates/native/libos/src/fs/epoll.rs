//! `epoll` instances.
//!
//! An epoll instance checks only the files on its ready list, in notification order. A wait therefore costs
//! time proportional to the ready files, not the watched files. A level-triggered file stays on the list
//! while it is ready.
//!
//! Source: epoll(7), epoll_ctl(2).

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::ids::{EpollId, FileId};
use crate::table::Table;
use crate::wait_queue::{Readiness, WaitKey, WaitMode, WaitQueues};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use linux_raw_sys::general::{
    EPOLLERR, EPOLLET, EPOLLEXCLUSIVE, EPOLLHUP, EPOLLIN, EPOLLONESHOT, EPOLLOUT, EPOLLWAKEUP,
};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// Change bits that select a mode.
const MODE_FLAGS: u32 = EPOLLET | EPOLLONESHOT | EPOLLWAKEUP | EPOLLEXCLUSIVE;
/// Errors and hang-ups are reported even if not requested.
pub(crate) const ALWAYS_REPORTED: u32 = EPOLLERR | EPOLLHUP;
const ALLOWED_IF_EXCLUSIVE: u32 = EPOLLIN | EPOLLOUT | ALWAYS_REPORTED | MODE_FLAGS & !EPOLLONESHOT;
/// The longest chain of instances that watch each other.
const MAX_NESTING: usize = 5;
/// Limit per machine.
const MAX_WATCHES: usize = 1 << 20;

/// The descriptor and open file that identify a watch.
pub(crate) type WatchKey = (u32, FileId);
/// The index of a watch in its instance, with which an event finds it without a search.
pub(crate) type WatchId = u32;

/// The arguments of `EPOLL_CTL_ADD` or `EPOLL_CTL_MOD`.
#[derive(Clone, Copy)]
pub(crate) struct WatchRequest {
    pub(crate) events: u32,
    pub(crate) data: u64,
    /// The operation is `EPOLL_CTL_ADD`.
    pub(crate) is_new: bool,
}

pub(crate) type EpollIds = SmallVec<[EpollId; 4]>;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Watch {
    file: FileId,
    /// Includes [`ALWAYS_REPORTED`], except after a one-shot watch has fired.
    events: u32,
    data: u64,
    wait_key: Option<WaitKey>,
    is_on_ready_list: bool,
    /// It has no events, and keeps its ID only until it leaves the ready list.
    is_removed: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Epoll {
    /// The instances that this one watches, and those that watch it, with the key of each watch.
    inner: BTreeSet<(EpollId, WatchKey)>,
    outer: BTreeSet<(EpollId, WatchKey)>,
    watches: Table<Watch, WatchId>,
    watch_ids: BTreeMap<WatchKey, WatchId>,
    /// Watches that may be ready.
    ready_list: VecDeque<WatchId>,
    /// The removed watches on the ready list. They are at most half of it after each removal.
    removed_count: usize,
}

/// A change of the object behind `key`.
#[derive(Clone, Copy)]
pub(crate) struct Change {
    pub(crate) key: WaitKey,
    pub(crate) ready: Readiness,
    pub(crate) is_only_for_exclusive: bool,
}

/// All epoll instances, with indices of their watches.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Epolls {
    table: Table<Epoll, EpollId>,
    /// The flag is `EPOLLEXCLUSIVE`, so that an event reaches all other watches first.
    by_key: BTreeMap<(WaitKey, bool, EpollId, WatchKey), WatchId>,
    by_file: BTreeSet<(FileId, EpollId, u32)>,
}

impl Watch {
    fn is_exclusive(&self) -> bool {
        self.events & EPOLLEXCLUSIVE != 0
    }
}

impl Epoll {
    /// Removes a watch, in amortized constant time even if it is on the ready list.
    fn remove_watch(&mut self, watch_key: WatchKey) -> Option<Watch> {
        let watch_id = self.watch_ids.remove(&watch_key)?;
        let slot = self.watches.get_mut(watch_id)?;
        let watch = *slot;
        if watch.is_on_ready_list {
            slot.events = 0;
            slot.is_removed = true;
            self.removed_count += 1;
        } else {
            self.watches.remove(watch_id);
        }
        if 2 * self.removed_count > self.ready_list.len() {
            for _ in 0..self.ready_list.len() {
                if let Some(listed) = self.pop_ready() {
                    self.ready_list.push_back(listed);
                }
            }
        }
        if self.watch_ids.is_empty() {
            assert!(self.ready_list.is_empty(), "only removed watches were on the ready list");
            // The table keeps the slots of removed watches.
            self.watches = Table::default();
        }
        Some(watch)
    }

    /// Takes the first entry of the ready list. Returns `None` if that was a removed watch.
    fn pop_ready(&mut self) -> Option<WatchId> {
        let watch_id = self.ready_list.pop_front()?;
        if !self.watches.get(watch_id)?.is_removed {
            return Some(watch_id);
        }
        self.watches.remove(watch_id);
        self.removed_count -= 1;
        None
    }

    fn watch(&self, watch_key: WatchKey) -> Option<Watch> {
        self.watches.get(*self.watch_ids.get(&watch_key)?).copied()
    }

    /// Adds or replaces a watch.
    fn set_watch(&mut self, watch_key: WatchKey, watch: Watch) -> WatchId {
        if let Some(&watch_id) = self.watch_ids.get(&watch_key)
            && let Some(existing) = self.watches.get_mut(watch_id)
        {
            *existing = watch;
            return watch_id;
        }
        let watch_id = self.watches.insert(watch);
        self.watch_ids.insert(watch_key, watch_id);
        watch_id
    }

    fn mark_ready(&mut self, watch_id: WatchId) {
        if let Some(watch) = self.watches.get_mut(watch_id).filter(|watch| !watch.is_on_ready_list) {
            watch.is_on_ready_list = true;
            self.ready_list.push_back(watch_id);
        }
    }
}

impl Epolls {
    /// Marks the watches of `key` as ready, and appends the affected instances to `notified`.
    ///
    /// Of the exclusive watches, those after the first whose instance has a waiter miss the event.
    fn propagate(&mut self, event: Change, waiters: &WaitQueues, notified: &mut EpollIds) {
        let Change { key, ready, is_only_for_exclusive } = event;
        // On Linux, a nested instance signals only `EPOLLIN`.
        let ready = if matches!(key, WaitKey::Epoll(_)) { ready } else { ready.with_norm_flags() };
        let watches = self.by_key.range((key, is_only_for_exclusive, EpollId::MIN, (0, FileId::MIN))..);
        for (&(_, is_exclusive, id, _), &watch_id) in watches.take_while(|(entry, _)| entry.0 == key) {
            let Some(epoll) = self.table.get_mut(id) else { continue };
            let events = epoll.watches.get(watch_id).map_or(0, |watch| watch.events);
            if ready.0 & events & !MODE_FLAGS == 0 {
                continue;
            }
            epoll.mark_ready(watch_id);
            if notified.last() != Some(&id) {
                notified.push(id);
            }
            if is_exclusive && ready != Readiness::ALL && waiters.has_waiter_in(WaitKey::Epoll(id), WaitMode::Consumer)
            {
                break;
            }
        }
    }

    /// Returns the instances at each distance from `id`, following the watches that `next` selects.
    fn levels(&self, id: EpollId, next: fn(&Epoll) -> &BTreeSet<(EpollId, WatchKey)>) -> Vec<BTreeSet<EpollId>> {
        let step = |level: &BTreeSet<EpollId>| {
            let ids: BTreeSet<EpollId> =
                level.iter().filter_map(|&id| self.table.get(id)).flat_map(next).map(|link| link.0).collect();
            (!ids.is_empty()).then_some(ids)
        };
        core::iter::successors(Some(BTreeSet::from([id])), step).take(MAX_NESTING).collect()
    }

    /// Records that `outer` watches `inner`. Fails with `ELOOP` if that makes a cycle or too long a chain.
    fn nest(&mut self, outer: EpollId, inner: EpollId, watch_key: WatchKey) -> Result<(), Errno> {
        let above = self.levels(outer, |epoll| &epoll.outer);
        let below = self.levels(inner, |epoll| &epoll.inner);
        if above.len() + below.len() > MAX_NESTING || below.iter().any(|level| level.contains(&outer)) {
            return Err(Errno::ELOOP);
        }
        self.table.get_mut(outer).ok_or(Errno::EBADF)?.inner.insert((inner, watch_key));
        self.table.get_mut(inner).ok_or(Errno::EBADF)?.outer.insert((outer, watch_key));
        Ok(())
    }

    fn remove(&mut self, id: EpollId, watch_key: WatchKey) -> Option<Watch> {
        let epoll = self.table.get_mut(id)?;
        let watch = epoll.remove_watch(watch_key)?;
        if let Some(WaitKey::Epoll(inner)) = watch.wait_key {
            epoll.inner.remove(&(inner, watch_key));
            if let Some(inner) = self.table.get_mut(inner) {
                inner.outer.remove(&(id, watch_key));
            }
        }
        if let Some(key) = watch.wait_key {
            self.by_key.remove(&(key, watch.is_exclusive(), id, watch_key));
        }
        self.by_file.remove(&(watch_key.1, id, watch_key.0));
        Some(watch)
    }

    /// Removes all watches of a file after its last close.
    pub(crate) fn remove_file(&mut self, file: FileId) {
        let watching = self.by_file.range((file, EpollId::MIN, 0)..=(file, EpollId::MAX, u32::MAX));
        let watching: Vec<_> = watching.map(|&(_, epoll, fd)| (epoll, fd)).collect();
        for (epoll, fd) in watching {
            self.remove(epoll, (fd, file));
        }
    }

    pub(crate) fn close(&mut self, id: EpollId) {
        let watch_keys: Vec<WatchKey> =
            self.table.get(id).map_or(Vec::new(), |epoll| epoll.watch_ids.keys().copied().collect());
        for watch_key in watch_keys {
            self.remove(id, watch_key);
        }
        self.table.remove(id);
    }
}

impl FileSystem {
    /// Returns whether a wait on the instance would return an event.
    pub(crate) fn has_ready_events(&self, id: EpollId, poll: impl Fn(FileId) -> Readiness) -> bool {
        let mut pending = Vec::from([id]);
        let mut seen = BTreeSet::new();
        while let Some(epoll) = pending.pop().and_then(|id| self.epolls.table.get(id)) {
            for watch in epoll.ready_list.iter().filter_map(|&watch_id| epoll.watches.get(watch_id)) {
                if let Some(WaitKey::Epoll(inner)) = watch.wait_key {
                    if watch.events & Readiness::IN.with_norm_flags().0 != 0 && seen.insert(inner) {
                        pending.push(inner);
                    }
                } else if poll(watch.file).0 & watch.events & !MODE_FLAGS != 0 {
                    return true;
                }
            }
        }
        false
    }

    /// `EPOLL_CTL_ADD` if `is_new`, and otherwise `EPOLL_CTL_MOD`.
    pub(crate) fn set_epoll_watch(
        &mut self,
        context: &mut Context,
        id: EpollId,
        watch_key: WatchKey,
        request: WatchRequest,
        (ready, wait_key): (Readiness, Option<WaitKey>),
    ) -> Result<(), Errno> {
        let (fd, file) = watch_key;
        let WatchRequest { events, data, is_new } = request;

        let inner = if let Some(WaitKey::Epoll(inner)) = wait_key { Some(inner) } else { None };
        if events & EPOLLEXCLUSIVE != 0 && (!is_new || inner.is_some() || events & !ALLOWED_IF_EXCLUSIVE != 0) {
            return Err(Errno::EINVAL);
        }
        let existing = self.epolls.table.get(id).ok_or(Errno::EBADF)?.watch(watch_key);
        match (existing, inner) {
            (Some(_), _) if is_new => return Err(Errno::EEXIST),
            (Some(watch), _) if watch.is_exclusive() => return Err(Errno::EINVAL),
            (None, _) if !is_new => return Err(Errno::ENOENT),
            (None, _) if self.epolls.by_file.len() >= MAX_WATCHES => return Err(Errno::ENOSPC),
            (None, Some(inner)) => self.epolls.nest(id, inner, watch_key)?,
            _ => {}
        }
        // Both ends of a pipe share a wait key. Events of the other end must not count as an edge.
        let events = ALWAYS_REPORTED
            | match self.files.get(file).map(|file| &file.kind) {
                Some(FileKind::PipeReader(_)) => events & !Readiness::OUT.with_norm_flags().0,
                Some(FileKind::PipeWriter(_)) => events & !Readiness::IN.with_norm_flags().0,
                _ => events,
            };
        let wait_key = existing.map_or(wait_key, |watch| watch.wait_key);
        self.epolls.by_file.insert((file, id, fd));
        let epoll = self.epolls.table.get_mut(id).ok_or(Errno::EBADF)?;
        let is_on_ready_list = existing.is_some_and(|watch| watch.is_on_ready_list);
        let watch = Watch { file, events, data, wait_key, is_on_ready_list, is_removed: false };
        let watch_id = epoll.set_watch(watch_key, watch);
        if let Some(key) = wait_key {
            self.epolls.by_key.insert((key, watch.is_exclusive(), id, watch_key), watch_id);
        }
        if ready.0 & events & !MODE_FLAGS != 0 {
            epoll.mark_ready(watch_id);
            context.notify(WaitKey::Epoll(id), Readiness::IN);
        }
        Ok(())
    }

    pub(crate) fn create_epoll(&mut self) -> EpollId {
        self.epolls.table.insert(Epoll::default())
    }

    pub(crate) fn may_have_events(&self, id: EpollId) -> bool {
        self.epolls.table.get(id).is_some_and(|epoll| epoll.ready_list.len() > epoll.removed_count)
    }

    /// `EPOLL_CTL_DEL`.
    pub(crate) fn delete_epoll_watch(&mut self, id: EpollId, watch_key: WatchKey) -> Result<(), Errno> {
        self.epolls.remove(id, watch_key).map(drop).ok_or(Errno::ENOENT)
    }

    /// Puts the watches that a change concerns on their ready lists, and adds their instances to `notified`.
    #[inline]
    pub(crate) fn mark_watches(&mut self, context: &Context, change: Change, notified: &mut EpollIds) {
        self.epolls.propagate(change, &context.wait_queues, notified);
    }

    /// Returns whether another instance watches this one.
    pub(crate) fn is_epoll_nested(&self, id: EpollId) -> bool {
        self.epolls.table.get(id).is_some_and(|epoll| !epoll.outer.is_empty())
    }

    /// Returns the files on the ready list that are watched with `EPOLLEXCLUSIVE`.
    pub(crate) fn exclusively_watched(&self, id: EpollId) -> Vec<FileId> {
        let Some(epoll) = self.epolls.table.get(id) else { return Vec::new() };
        let listed = epoll.ready_list.iter().filter_map(|&watch_id| epoll.watches.get(watch_id));
        listed.filter(|watch| watch.is_exclusive()).map(|watch| watch.file).collect()
    }

    pub(crate) fn ready_list_len(&self, id: EpollId) -> usize {
        self.epolls.table.get(id).map_or(0, |epoll| epoll.ready_list.len())
    }

    /// Takes the first entry of the ready list, which must go to [`Self::report_watch`]. Returns `None` if that watch has
    /// been removed.
    #[inline]
    pub(crate) fn pop_ready_watch(&mut self, id: EpollId) -> Option<(WatchId, FileId)> {
        let epoll = self.epolls.table.get_mut(id)?;
        let watch_id = epoll.pop_ready()?;
        Some((watch_id, epoll.watches.get(watch_id)?.file))
    }

    /// Returns the bits and the data to report for a watch whose file is `ready`. A level-triggered watch returns to the
    /// ready list.
    #[inline]
    pub(crate) fn report_watch(&mut self, id: EpollId, watch_id: WatchId, ready: Readiness) -> Option<(u32, u64)> {
        let epoll = self.epolls.table.get_mut(id)?;
        let watch = epoll.watches.get_mut(watch_id)?;
        watch.is_on_ready_list = false;
        let events = ready.0 & watch.events & !MODE_FLAGS;
        if events == 0 {
            return None;
        }
        let data = watch.data;
        if watch.events & EPOLLONESHOT != 0 {
            watch.events &= MODE_FLAGS;
        } else if watch.events & EPOLLET == 0 {
            epoll.mark_ready(watch_id);
        }
        Some((events, data))
    }
}
