//! Wait queues, and alarms (one-shot timers on the virtual clock).
//!
//! Waiters with the same key and mode wake in FIFO order, except in `epoll_wait`. Alarms with the same deadline fire in
//! the order in which they were set.

use crate::backend::{AddressSpaceId, SharedMemoryId, TaskId};
use crate::ids::{EpollId, EventFdId, Ino, InotifyId, PipeId, QueueId, SocketId, TimerId};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::{Bound, RangeInclusive};
use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLOUT, POLLPRI, POLLRDHUP, POLLRDNORM, POLLWRNORM};
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// `poll` and `epoll` event bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Readiness(pub(crate) u32);

impl Readiness {
    pub(crate) const IN: Self = Self(POLLIN);
    pub(crate) const PRI: Self = Self(POLLPRI);
    pub(crate) const OUT: Self = Self(POLLOUT);
    pub(crate) const ERR: Self = Self(POLLERR);
    pub(crate) const HUP: Self = Self(POLLHUP);
    pub(crate) const RDHUP: Self = Self(POLLRDHUP);
    pub(crate) const ALL: Self = Self(u32::MAX);

    #[must_use]
    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    #[must_use]
    pub(crate) fn when(self, condition: bool) -> Self {
        if condition { self } else { Self(0) }
    }

    /// Adds `POLLRDNORM` to `POLLIN`, and `POLLWRNORM` to `POLLOUT`.
    #[must_use]
    pub(crate) fn with_norm_flags(self) -> Self {
        let read = if self.0 & POLLIN != 0 { POLLRDNORM } else { 0 };
        let write = if self.0 & POLLOUT != 0 { POLLWRNORM } else { 0 };
        Self(self.0 | read | write)
    }
}

/// An event that tasks can wait for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum WaitKey {
    PrivateFutex(AddressSpaceId, u64),
    SharedFutex(SharedMemoryId, u64),
    /// A child of this process changed state.
    Child(u32),
    /// This child called `execve` or exited, which releases its `vfork` parent.
    VforkDone(u32),
    /// A signal arrived for this process or one of its threads.
    Signal(u32),
    Pipe(PipeId),
    Event(EventFdId),
    Timer(TimerId),
    Epoll(EpollId),
    Socket(SocketId),
    Inotify(InotifyId),
    Terminal(u32),
    Exited(u32),
    /// A System V semaphore reached the value `exactly`, or without that the waiter's own value or more.
    Semaphore {
        set: i32,
        index: u16,
        exactly: Option<i16>,
    },
    /// A System V message queue has space for as many bytes as the waiter's value.
    MessageSender(i32),
    /// A System V message queue has a message for `msgrcv` with this type, and with or without `MSG_EXCEPT`.
    MessageReceiver {
        queue: i32,
        is_negated: bool,
        kind: i64,
    },
    /// A POSIX message queue changed. Its receivers wait apart, because they take precedence over notification.
    Queue(QueueId),
    QueueReceiver(QueueId),
    /// The lock that the tasks in this queue request may have become free.
    Lock(u64),
    /// A lease on this file ended or became weaker.
    Lease(Ino),
    /// A detached thread has reached a syscall.
    Detached,
    /// An event arrived in the AIO context at this address.
    Aio(AddressSpaceId, u64),
    /// A commit finished on this volume.
    Disk(usize),
    /// Some pages have been read from a volume, or more may be written.
    PageCache,
    /// This read of the page cache has finished.
    DiskRead(u32),
    OrbitPort,
}

/// Which events of its key wake a task. An error or a hang-up wakes all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum WaitMode {
    /// Every event.
    Shared,
    /// Exclusive: data, a connection or a free lock wakes one such task.
    Consumer,
    /// Exclusive: space in the object's own queue wakes one such task.
    Producer,
    /// No other event.
    Hangup,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Waiter {
    task: TaskId,
    /// A futex's bitset, or what the key says.
    value: u32,
}

/// A waiter's key, mode and sequence number.
pub(crate) type WaitEntry = (WaitKey, WaitMode, u64);

fn entries_of(key: WaitKey) -> RangeInclusive<WaitEntry> {
    (key, WaitMode::Shared, 0)..=(key, WaitMode::Hangup, u64::MAX)
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct WaitQueues {
    queue: BTreeMap<WaitEntry, Waiter>,
    last_sequence: u64,
}

impl WaitQueues {
    pub(crate) fn enqueue(&mut self, key: WaitKey, mode: WaitMode, task: TaskId, value: u32) -> WaitEntry {
        self.last_sequence += 1;
        let entry = (key, mode, self.last_sequence);
        self.queue.insert(entry, Waiter { task, value });
        entry
    }

    pub(crate) fn remove(&mut self, entry: WaitEntry) {
        self.queue.remove(&entry);
    }

    pub(crate) fn has_waiter(&self, key: WaitKey) -> bool {
        self.queue.range(entries_of(key)).next().is_some()
    }

    pub(crate) fn has_waiter_in(&self, key: WaitKey, mode: WaitMode) -> bool {
        self.find(key, mode, |_| true).is_some()
    }

    /// Returns the next waiter to wake among those whose value `is_wanted` accepts.
    pub(crate) fn find(&self, key: WaitKey, mode: WaitMode, is_wanted: impl Fn(u32) -> bool) -> Option<TaskId> {
        let entries = self.queue.range((key, mode, 0)..=(key, mode, u64::MAX));
        let mut wanted = entries.map(|(_, waiter)| waiter).filter(|waiter| is_wanted(waiter.value));
        // As on Linux, a pool of threads reuses the one that has run last.
        let is_lifo = matches!((key, mode), (WaitKey::Epoll(_), WaitMode::Consumer));
        let next = if is_lifo { wanted.next_back() } else { wanted.next() };
        next.map(|waiter| waiter.task)
    }

    /// Returns the waiters of all keys in a range.
    pub(crate) fn tasks_in(&self, keys: RangeInclusive<WaitKey>) -> impl Iterator<Item = TaskId> {
        let entries = *entries_of(*keys.start()).start()..=*entries_of(*keys.end()).end();
        self.queue.range(entries).map(|(_, waiter)| waiter.task)
    }

    /// Returns the keys in a range that have waiters, without visiting each waiter.
    pub(crate) fn keys_in(&self, keys: RangeInclusive<WaitKey>) -> SmallVec<[WaitKey; 4]> {
        let mut found = SmallVec::new();
        let mut start = Bound::Included(*entries_of(*keys.start()).start());
        while let Some((&(key, ..), _)) = self.queue.range((start, Bound::Unbounded)).next()
            && key <= *keys.end()
        {
            found.push(key);
            start = Bound::Excluded(*entries_of(key).end());
        }
        found
    }

    /// Dequeues up to `count` waiters of `key` that match `bits`.
    pub(crate) fn take(&mut self, key: WaitKey, bits: u32, count: usize) -> SmallVec<[TaskId; 4]> {
        let matches = |waiter: &Waiter| bits == u32::MAX || waiter.value & bits != 0;
        let waiting = self.queue.extract_if(entries_of(key), |_, waiter| matches(waiter));
        waiting.take(count).map(|(_, waiter)| waiter.task).collect()
    }

    /// Moves up to `count` waiters to another key. Returns each task with its old and new entry.
    pub(crate) fn requeue(&mut self, from: WaitKey, to: WaitKey, count: usize) -> Vec<(TaskId, WaitEntry, WaitEntry)> {
        let waiting = self.queue.range(entries_of(from)).take(count);
        let moved: Vec<_> = waiting.map(|(&entry, &waiter)| (entry, waiter)).collect();
        moved
            .into_iter()
            .map(|(entry, waiter)| {
                self.queue.remove(&entry);
                (waiter.task, entry, self.enqueue(to, entry.1, waiter.task, waiter.value))
            })
            .collect()
    }
}

/// The action to take when an alarm fires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Alarm {
    /// A blocked syscall times out.
    Task(TaskId),
    Timer(TimerId),
    /// A timer of the IP layer.
    Net,
    /// A timer of a TCP connection.
    Tcp(u32),
    /// A local TCP socket with `SO_MAX_PACING_RATE` may send again.
    Pacing(SocketId),
    /// Commit dirty volumes.
    Writeback,
    /// A container must start or be killed, or the wait for the network ends.
    Containers,
}

/// Deadline and sequence number.
pub(crate) type AlarmId = (VirtTime, u64);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AlarmQueue {
    queue: BTreeMap<AlarmId, Alarm>,
    last_sequence: u64,
}

impl AlarmQueue {
    pub(crate) fn set(&mut self, time: VirtTime, alarm: Alarm) -> AlarmId {
        self.last_sequence += 1;
        self.queue.insert((time, self.last_sequence), alarm);
        (time, self.last_sequence)
    }

    pub(crate) fn cancel(&mut self, id: AlarmId) {
        self.queue.remove(&id);
    }

    /// Returns the earliest deadline. `u64::MAX` never fires, because a periodic timer would then fire
    /// forever.
    pub(crate) fn next_deadline(&self) -> Option<VirtTime> {
        self.queue.first_key_value().map(|((time, _), _)| *time).filter(|time| time.0 < u64::MAX)
    }

    pub(crate) fn take_due(&mut self, now: VirtTime) -> Option<Alarm> {
        if self.next_deadline()? > now {
            return None;
        }
        self.queue.pop_first().map(|(_, alarm)| alarm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_at_max_time_never_fires() {
        let mut alarms = AlarmQueue::default();
        alarms.set(VirtTime(u64::MAX), Alarm::Writeback);
        assert_eq!(alarms.take_due(VirtTime(u64::MAX)), None);
    }
}
