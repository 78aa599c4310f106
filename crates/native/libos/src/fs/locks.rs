//! File locks: `flock`, POSIX record locks and open file description (OFD) locks.
//!
//! A lock is released with its owning process or open file. As on Linux, the locks of a file are grouped by owner,
//! oldest owner first, and sorted within a group. That order decides which lock `F_GETLK` reports.
//!
//! Tasks that wait for the same lock share a queue. A release concerns only the queues whose ranges it overlaps, and
//! wakes one task of those that want to write.
//!
//! Source: flock(2), fcntl_locking(2).

use crate::abi::Errno;
use crate::backend::TaskId;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::ids::{FileId, visible_id};
use crate::node::Node;
use crate::task::Tasks;
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const MAX_LOCKS: usize = 1 << 16;
/// The end of a lock that extends to any size of the file.
pub(crate) const END_OF_FILE: u64 = 1 << 63;

/// The device and inode number of a locked file.
pub(crate) type LockTarget = (u64, u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum LockOwner {
    Process(u32),
    /// An OFD record lock.
    OpenFile(FileId),
    Flock(FileId),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub(crate) owner: LockOwner,
    pub(crate) is_write: bool,
    pub(crate) range: Range<u64>,
}

impl LockOwner {
    fn is_flock(self) -> bool {
        matches!(self, Self::Flock(_))
    }
}

impl Lock {
    /// `flock` locks and record locks never conflict with each other.
    fn conflicts_with(&self, other: &Lock) -> bool {
        self.owner != other.owner
            && self.owner.is_flock() == other.owner.is_flock()
            && (self.is_write || other.is_write)
            && self.range.start < other.range.end
            && other.range.start < self.range.end
    }
}

/// What the tasks in a queue wait for. If one of them cannot have it, none can.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Request {
    is_flock: bool,
    is_write: bool,
    range: Range<u64>,
    /// An owner that has locks on the file gets its own queue, because those are not in its way.
    holder: Option<LockOwner>,
}

#[derive(Serialize, Deserialize)]
struct Queue {
    id: u64,
    request: Request,
}

/// The latest wait of a task for a lock. The task may have left it.
#[derive(Serialize, Deserialize)]
struct Wait {
    target: LockTarget,
    requested: Lock,
    queue: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Locks {
    by_target: BTreeMap<LockTarget, Vec<Lock>>,
    count: usize,
    /// The files on which each process has record locks.
    by_process: BTreeSet<(u32, LockTarget)>,
    /// A queue without tasks stays until the next wait or release on its file.
    queues: BTreeMap<LockTarget, Vec<Queue>>,
    last_queue: u64,
    waits: BTreeMap<LockOwner, BTreeMap<TaskId, Wait>>,
}

impl Locks {
    pub(crate) fn conflict(&self, target: LockTarget, requested: &Lock) -> Option<&Lock> {
        self.by_target.get(&target)?.iter().find(|lock| lock.conflicts_with(requested))
    }

    /// Returns the ID of the queue in which a task waits for `requested`.
    fn queue_for(&mut self, target: LockTarget, requested: &Lock) -> u64 {
        let Lock { owner, is_write, range } = requested.clone();
        let has_locks = self.by_target.get(&target).is_some_and(|locks| locks.iter().any(|lock| lock.owner == owner));
        let request = Request { is_flock: owner.is_flock(), is_write, range, holder: has_locks.then_some(owner) };
        let queues = self.queues.entry(target).or_default();
        if let Some(queue) = queues.iter().find(|queue| queue.request == request) {
            return queue.id;
        }
        self.last_queue += 1;
        queues.push(Queue { id: self.last_queue, request });
        self.last_queue
    }

    /// Replaces the owner's locks in a range, or only unlocks the range. Returns whether any lock was there before.
    fn set(&mut self, target: LockTarget, requested: &Lock, acquires: bool) -> Result<bool, Errno> {
        let locks = self.by_target.get(&target).map_or(&[][..], Vec::as_slice);
        let first = locks.iter().position(|lock| lock.owner == requested.owner).unwrap_or(locks.len());
        let old = &locks[first..first + locks[first..].iter().take_while(|lock| lock.owner == requested.owner).count()];
        let mut new = Vec::new();
        let Range { start, end } = requested.range.clone();
        let part = |lock: &Lock, from: u64, to: u64| Lock {
            range: lock.range.start.max(from)..lock.range.end.min(to),
            ..*lock
        };
        new.extend(old.iter().map(|lock| part(lock, 0, start)));
        new.extend(acquires.then(|| requested.clone()));
        new.extend(old.iter().map(|lock| part(lock, end, END_OF_FILE)));
        new.retain(|lock| !lock.range.is_empty());
        new.dedup_by(|next, lock| {
            let merges = lock.is_write == next.is_write && lock.range.end == next.range.start;
            if merges {
                lock.range.end = next.range.end;
            }
            merges
        });
        let old_len = old.len();
        let count = self.count - old.len() + new.len();
        if count > MAX_LOCKS {
            return Err(Errno::ENOLCK);
        }
        self.count = count;
        if let LockOwner::Process(pid) = requested.owner {
            if new.is_empty() {
                self.by_process.remove(&(pid, target));
            } else {
                self.by_process.insert((pid, target));
            }
        }
        let locks = self.by_target.entry(target).or_default();
        locks.splice(first..first + old_len, new);
        if locks.is_empty() {
            self.by_target.remove(&target);
        }
        Ok(old_len > 0)
    }
}

impl FileSystem {
    pub(crate) fn lock_target(&self, context: &Context, tasks: &Tasks, file: FileId) -> Result<LockTarget, Errno> {
        self.stat(context, tasks, Node::Open(file)).map(|stat| (stat.dev, stat.ino))
    }

    /// Replaces the owner's locks in a range, or only unlocks the range. The caller must have checked for conflicts.
    pub(crate) fn set_lock(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        target: LockTarget,
        requested: &Lock,
        acquires: bool,
    ) -> Result<(), Errno> {
        let had_locks = self.locks.set(target, requested, acquires)?;
        if had_locks && !(acquires && requested.is_write) {
            self.wake_lock_queues(context, target, requested);
        }
        if acquires && !had_locks {
            // The other threads of this owner must move to its own queue.
            self.drop_ended_lock_waits(tasks, requested.owner);
            let waits = self.locks.waits.get(&requested.owner).into_iter().flat_map(BTreeMap::values);
            for queue in waits.filter(|wait| wait.target == target).map(|wait| wait.queue).collect::<Vec<_>>() {
                context.wake_all(WaitKey::Lock(queue));
            }
        }
        Ok(())
    }

    /// Wakes the tasks that may have waited for a lock that has been released, or turned into a read lock.
    fn wake_lock_queues(&mut self, context: &mut Context, target: LockTarget, released: &Lock) {
        self.drop_empty_lock_queues(context, target);
        let is_affected = |queue: &&Queue| {
            let Request { is_flock, ref range, .. } = queue.request;
            is_flock == released.owner.is_flock()
                && range.start < released.range.end
                && released.range.start < range.end
        };
        let queues = self.locks.queues.get(&target).into_iter().flatten().filter(is_affected);
        for (id, is_write) in queues.map(|queue| (queue.id, queue.request.is_write)).collect::<Vec<_>>() {
            if is_write {
                context.wake_one(WaitKey::Lock(id), WaitMode::Consumer);
            } else {
                context.wake_all(WaitKey::Lock(id));
            }
        }
    }

    fn drop_empty_lock_queues(&mut self, context: &Context, target: LockTarget) {
        let Some(queues) = self.locks.queues.get_mut(&target) else { return };
        queues.retain(|queue| context.wait_queues.has_waiter(WaitKey::Lock(queue.id)));
        if queues.is_empty() {
            self.locks.queues.remove(&target);
        }
    }

    fn drop_ended_lock_waits(&mut self, tasks: &Tasks, owner: LockOwner) {
        let Some(waits) = self.locks.waits.get_mut(&owner) else { return };
        waits.retain(|id, wait| {
            let key = WaitKey::Lock(wait.queue);
            tasks.task(*id).is_some_and(|task| task.wait_entries.iter().any(|entry| entry.0 == key))
        });
        if waits.is_empty() {
            self.locks.waits.remove(&owner);
        }
    }

    /// Returns the text of `/proc/locks`. It omits waiters, and the locks of other containers.
    ///
    /// A lock of `flock` appears under the first process that has its open file.
    pub(crate) fn list_locks(&mut self, tasks: &Tasks) -> String {
        let reader = tasks.current_task().map_or(0, |id| tasks.process_of(id.0));
        let mut holders = BTreeMap::new();
        for process in tasks.processes().values() {
            for fd in process.fds.iter().flatten() {
                holders.entry(fd.file).or_insert(process.id);
            }
        }
        let mut text = String::new();
        let mut number = 0;
        for (&(device, ino), locks) in &self.locks.by_target {
            for lock in locks {
                let (class, holder) = match lock.owner {
                    LockOwner::Process(pid) => ("POSIX ", Some(pid)),
                    LockOwner::OpenFile(file) => ("OFDLCK", holders.get(&file).copied()),
                    LockOwner::Flock(file) => ("FLOCK ", holders.get(&file).copied()),
                };
                let Some(pid @ 1..) = holder.map(|pid| visible_id(reader, pid)) else { continue };
                let pid = if matches!(lock.owner, LockOwner::OpenFile(_)) { -1 } else { i64::from(pid) };
                let access = if lock.is_write { "WRITE" } else { "READ" };
                let minor = device & 0xff | device >> 12 & !0xff;
                let Range { start, end } = lock.range;
                let last = if end == END_OF_FILE { "EOF".into() } else { (end - 1).to_string() };
                number += 1;
                text += &format!("{number}: {class} ADVISORY  {access} {pid} 00:{minor:02x}:{ino} {start} {last}\n");
            }
        }
        text
    }

    /// Releases all locks of one owner on a file.
    pub(crate) fn unlock(&mut self, context: &mut Context, tasks: &Tasks, target: LockTarget, owner: LockOwner) {
        // Removing whole locks cannot exceed the limit.
        let _ = self.set_lock(context, tasks, target, &Lock { owner, is_write: false, range: 0..END_OF_FILE }, false);
    }

    fn drop_locks(&mut self, context: &mut Context, tasks: &Tasks, file: FileId, owners: &[LockOwner]) {
        if self.locks.count > 0
            && let Ok(target) = self.lock_target(context, tasks, file)
        {
            for &owner in owners.iter() {
                self.unlock(context, tasks, target, owner);
            }
        }
    }

    /// Releases the locks owned by an open file.
    pub(super) fn drop_file_locks(&mut self, context: &mut Context, tasks: &Tasks, file: FileId) {
        self.locks.waits.remove(&LockOwner::OpenFile(file));
        self.locks.waits.remove(&LockOwner::Flock(file));
        self.drop_locks(context, tasks, file, &[LockOwner::OpenFile(file), LockOwner::Flock(file)]);
    }

    /// Releases a process's record locks on a file, when it closes any descriptor of that file.
    pub(crate) fn drop_record_locks(&mut self, context: &mut Context, tasks: &Tasks, pid: u32, file: FileId) {
        self.drop_locks(context, tasks, file, &[LockOwner::Process(pid)]);
    }

    pub(crate) fn drop_process_locks(&mut self, context: &mut Context, tasks: &Tasks, pid: u32) {
        let owner = LockOwner::Process(pid);
        self.locks.waits.remove(&owner);
        let held = self.locks.by_process.range((pid, (0, 0))..=(pid, (u64::MAX, u64::MAX)));
        let targets: Vec<LockTarget> = held.map(|&(_, target)| target).collect();
        for target in targets {
            self.unlock(context, tasks, target, owner);
        }
    }

    /// Returns whether processes would wait in a cycle if `owner` waited for `holder`.
    fn would_deadlock(&mut self, tasks: &Tasks, owner: LockOwner, holder: LockOwner) -> bool {
        let mut next = Some(holder);
        let mut seen = BTreeSet::new();
        while let (LockOwner::Process(_), Some(holder @ LockOwner::Process(_))) = (owner, next)
            && seen.insert(holder)
        {
            if holder == owner {
                return true;
            }
            self.drop_ended_lock_waits(tasks, holder);
            let mut waits = self.locks.waits.get(&holder).into_iter().flat_map(BTreeMap::values);
            next = waits.find_map(|wait| self.locks.conflict(wait.target, &wait.requested)).map(|lock| lock.owner);
        }
        false
    }

    /// Records that a task is about to wait for `holder`, and returns its queue. Fails with `EDEADLK`.
    pub(crate) fn begin_lock_wait(
        &mut self,
        context: &Context,
        tasks: &Tasks,
        id: TaskId,
        target: LockTarget,
        requested: &Lock,
        holder: LockOwner,
    ) -> Result<WaitKey, Errno> {
        if self.would_deadlock(tasks, requested.owner, holder) {
            return Err(Errno::EDEADLK);
        }
        self.drop_empty_lock_queues(context, target);
        self.drop_ended_lock_waits(tasks, requested.owner);
        let queue = self.locks.queue_for(target, requested);
        let wait = Wait { target, requested: requested.clone(), queue };
        self.locks.waits.entry(requested.owner).or_default().insert(id, wait);
        Ok(WaitKey::Lock(queue))
    }

    /// Returns the first lock of another owner that prevents `requested`.
    pub(crate) fn conflicting_lock(&self, target: LockTarget, requested: &Lock) -> Option<&Lock> {
        self.locks.conflict(target, requested)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_requests_share_a_queue() {
        let mut locks = Locks::default();
        let lock = |pid, range| Lock { owner: LockOwner::Process(pid), is_write: true, range };
        locks.set((0, 0), &lock(1, 0..5), true).unwrap();
        let queue = locks.queue_for((0, 0), &lock(2, 0..9));
        assert_eq!(locks.queue_for((0, 0), &lock(3, 0..9)), queue);
        assert_ne!(locks.queue_for((0, 1), &lock(3, 0..9)), queue);
        assert_ne!(locks.queue_for((0, 0), &lock(3, 1..9)), queue);
        assert_ne!(locks.queue_for((0, 0), &lock(1, 0..9)), queue);
    }

    #[test]
    fn adjacent_locks_merge_and_unlocking_splits_them() {
        let mut locks = Locks::default();
        let lock = |range| Lock { owner: LockOwner::Process(1), is_write: true, range };
        for range in [10..20, 0..5, 5..10] {
            locks.set((0, 0), &lock(range), true).unwrap();
        }
        assert_eq!(locks.by_target[&(0, 0)], [lock(0..20)]);
        locks.set((0, 0), &lock(3..4), false).unwrap();
        assert_eq!((&locks.by_target[&(0, 0)][..], locks.count), (&[lock(0..3), lock(4..20)][..], 2));
    }
}
