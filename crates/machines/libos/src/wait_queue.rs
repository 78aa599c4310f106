//! Wait queues, and alarms (one-shot timers on the virtual clock).
//!
//! Waiters on one key wake in FIFO order. Alarms with the same deadline fire in the order in which they were set.

use crate::backend::{AddressSpaceId, SharedMemoryId, TaskId};
use crate::ids::{EpollId, EventFdId, InotifyId, PipeId, QueueId, SocketId, TimerId};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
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
    /// A System V semaphore set changed.
    Semaphores(i32),
    /// A System V message queue changed.
    Messages(i32),
    /// A POSIX message queue changed. Its receivers wait apart, because they take precedence over notification.
    Queue(QueueId),
    QueueReceiver(QueueId),
    Lock,
    /// A lease ended or became weaker.
    Lease,
    /// A detached thread has reached a syscall.
    Detached,
    /// An event arrived in an AIO context.
    Aio,
    /// A commit finished on this volume.
    Disk(usize),
    /// Pages have been read from a volume, or more may be written.
    PageCache,
    OrbitPort,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Waiter {
    task: TaskId,
    /// A futex's bitset.
    bits: u32,
}

/// A waiter's key and sequence number.
pub(crate) type WaitEntry = (WaitKey, u64);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct WaitQueues {
    queue: BTreeMap<WaitEntry, Waiter>,
    last_sequence: u64,
}

impl WaitQueues {
    pub(crate) fn enqueue(&mut self, key: WaitKey, task: TaskId, bits: u32) -> WaitEntry {
        self.last_sequence += 1;
        self.queue.insert((key, self.last_sequence), Waiter { task, bits });
        (key, self.last_sequence)
    }

    pub(crate) fn remove(&mut self, entry: WaitEntry) {
        self.queue.remove(&entry);
    }

    pub(crate) fn has_waiter(&self, key: WaitKey) -> bool {
        self.queue.range((key, 0)..=(key, u64::MAX)).next().is_some()
    }

    /// Dequeues up to `count` waiters of `key` that match `bits`.
    pub(crate) fn take(&mut self, key: WaitKey, bits: u32, count: usize) -> SmallVec<[TaskId; 4]> {
        let range = (key, 0)..=(key, u64::MAX);
        let waiting = self.queue.extract_if(range, |_, waiter| waiter.bits & bits != 0);
        waiting.take(count).map(|(_, waiter)| waiter.task).collect()
    }

    /// Moves up to `count` waiters to another key. Returns each task with its old and new entry.
    pub(crate) fn requeue(&mut self, from: WaitKey, to: WaitKey, count: usize) -> Vec<(TaskId, WaitEntry, WaitEntry)> {
        let waiting = self.queue.range((from, 0)..=(from, u64::MAX)).take(count);
        let moved: Vec<_> = waiting.map(|(&entry, &waiter)| (entry, waiter)).collect();
        moved
            .into_iter()
            .map(|(entry, waiter)| {
                self.queue.remove(&entry);
                (waiter.task, entry, self.enqueue(to, waiter.task, waiter.bits))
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
