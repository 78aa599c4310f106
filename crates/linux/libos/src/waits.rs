//! Who waits for what, and what happens when: wait queues and alarms.
//!
//! Invariant: of those who wait for one thing, who came first is woken first; of alarms of one instant, the one that was
//! set first goes off first.

use crate::backend::{ObjectId, SpaceId, TaskId};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use pollux_types::VirtTime;

/// What can be waited for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Key {
    /// A word of private memory.
    Private(SpaceId, u64),
    /// A word of memory that may be shared.
    Shared(ObjectId, u64),
    /// A process has a child that ended.
    Child(u32),
    /// A child has begun another program or ended, which its `vfork`ing parent waits for.
    Begun(u32),
    /// Signals for a task.
    Signal(TaskId),
    Pipe(u32),
    Event(u32),
    Timer(u32),
    Epoll(u32),
    Socket(u32),
    Watch(u32),
    Terminal(u32),
    /// A process has ended.
    Ended(u32),
    /// A set of System V's.
    Semaphores(u32),
    /// The machine has an address.
    Network,
    /// Locks of files.
    Lock,
    /// A volume's disk, by number.
    Disk(usize),
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    task: TaskId,
    /// A futex's bitset.
    bits: u32,
}

/// A place in a queue.
pub(crate) type Ticket = (Key, u64);

#[derive(Default)]
pub(crate) struct Waits {
    queue: BTreeMap<Ticket, Waiter>,
    next: u64,
}

impl Waits {
    pub(crate) fn join(&mut self, key: Key, task: TaskId, bits: u32) -> Ticket {
        self.next += 1;
        self.queue.insert((key, self.next), Waiter { task, bits });
        (key, self.next)
    }

    pub(crate) fn leave(&mut self, ticket: Ticket) {
        self.queue.remove(&ticket);
    }

    /// Takes up to `count` of those out who wait for `key` with one of `bits`.
    pub(crate) fn take(&mut self, key: Key, bits: u32, count: usize) -> Vec<TaskId> {
        let range = (key, 0)..=(key, u64::MAX);
        let waiting = self.queue.range(range).filter(|(_, waiter)| waiter.bits & bits != 0);
        let taken: Vec<_> = waiting.take(count).map(|(&ticket, waiter)| (ticket, waiter.task)).collect();
        taken
            .into_iter()
            .map(|(ticket, task)| {
                self.queue.remove(&ticket);
                task
            })
            .collect()
    }

    /// Lets up to `count` of those who wait for one thing wait for another: who, and their old and new tickets.
    pub(crate) fn requeue(&mut self, from: Key, to: Key, count: usize) -> Vec<(TaskId, Ticket, Ticket)> {
        let waiting = self.queue.range((from, 0)..=(from, u64::MAX)).take(count);
        let moved: Vec<_> = waiting.map(|(&ticket, &waiter)| (ticket, waiter)).collect();
        moved
            .into_iter()
            .map(|(ticket, waiter)| {
                self.queue.remove(&ticket);
                (waiter.task, ticket, self.join(to, waiter.task, waiter.bits))
            })
            .collect()
    }
}

/// What an alarm does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Alarm {
    /// A task has waited long enough.
    Task(TaskId),
    /// `setitimer`'s for a process.
    Interval(u32),
    /// `setitimer`'s other two, which count how long the process runs.
    Cpu(u32, usize),
    /// `timer_create`'s for a process, by number.
    Posix(u32, u32),
    /// A timer's descriptor.
    Descriptor(u32),
    /// The network has something to do.
    Net,
    /// So has a connection.
    Tcp(u32),
    /// Volumes have changed for long enough.
    Disks,
}

/// When, and which of those.
pub(crate) type AlarmId = (VirtTime, u64);

#[derive(Default)]
pub(crate) struct Alarms {
    queue: BTreeMap<AlarmId, Alarm>,
    next: u64,
}

impl Alarms {
    pub(crate) fn set(&mut self, time: VirtTime, alarm: Alarm) -> AlarmId {
        self.next += 1;
        self.queue.insert((time, self.next), alarm);
        (time, self.next)
    }

    pub(crate) fn cancel(&mut self, id: AlarmId) {
        self.queue.remove(&id);
    }

    /// The end of all time never comes: an interval that is due then would be due again at once.
    pub(crate) fn first(&self) -> Option<VirtTime> {
        self.queue.first_key_value().map(|((time, _), _)| *time).filter(|time| time.0 < u64::MAX)
    }

    pub(crate) fn take_due(&mut self, now: VirtTime) -> Option<Alarm> {
        if self.first()? > now {
            return None;
        }
        self.queue.pop_first().map(|(_, alarm)| alarm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_for_the_end_of_time_is_never_due() {
        let mut alarms = Alarms::default();
        alarms.set(VirtTime(u64::MAX), Alarm::Interval(1));
        assert_eq!(alarms.take_due(VirtTime(u64::MAX)), None);
    }
}
