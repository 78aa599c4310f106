//! Exclusive wake-ups: an event that only one task can use wakes only one.
//!
//! The woken task holds the wake-up until it has retried its syscall. It passes the wake-up on if the object is still
//! ready then, and also if it is stopped or killed first. Invariant: while a task waits for an object that is ready for
//! it, another task holds a wake-up for that object.
//!
//! Source: Linux's `prepare_to_wait_exclusive`; epoll(7), question 2.

use crate::backend::TaskId;
use crate::kernel::Libos;
use crate::wait_queue::{Readiness, WaitKey, WaitMode};

impl Libos {
    /// Wakes the waiters of `key` that an event concerns. An error or a hang-up concerns all.
    pub(crate) fn wake_for_event(&mut self, key: WaitKey, ready: Readiness) {
        if !self.wait_queues.has_waiter(key) {
            return;
        }
        if ready.intersects(Readiness::ERR.union(Readiness::HUP)) {
            return self.wake_all(key);
        }
        while let Some(id) = self.wait_queues.find(key, WaitMode::Shared, |_| true) {
            self.wake_waiter(id);
        }
        if ready.intersects(Readiness::IN) {
            self.wake_one(key, WaitMode::Consumer);
        }
        if ready.intersects(Readiness::OUT) {
            self.wake_one(key, WaitMode::Producer);
        }
    }

    /// Wakes the next exclusive waiter. Returns whether there was one.
    pub(crate) fn wake_one(&mut self, key: WaitKey, mode: WaitMode) -> bool {
        self.wake_one_if(key, mode, |_| true)
    }

    /// Like [`Self::wake_one`], among the waiters whose value `is_wanted` accepts.
    pub(crate) fn wake_one_if(&mut self, key: WaitKey, mode: WaitMode, is_wanted: impl Fn(u32) -> bool) -> bool {
        let Some(id) = self.wait_queues.find(key, mode, is_wanted) else { return false };
        self.wake_waiter(id);
        if let Some(task) = self.tasks.get_mut(&id) {
            task.wakeup = Some((key, mode));
        }
        true
    }

    /// Ends the wait of a task, which may be the running one if its syscall is about to block.
    fn wake_waiter(&mut self, id: TaskId) {
        let task = self.tasks.get_mut(&id).expect("a task leaves its wait queues before it is removed");
        task.progress.is_woken = true;
        self.wake_task(id);
        self.leave_wait_queues(id);
    }

    /// Passes on the wake-up of a task that has retried its syscall.
    pub(crate) fn finish_wakeup(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let Some((key, mode)) = task.wakeup.take() else { return };
        let waits_again = task.wait_entries.iter().any(|entry| (entry.0, entry.1) == (key, mode));
        // The next waiter would find the same, unless it has a shorter message.
        if !waits_again || matches!(key, WaitKey::MessageSender(_)) {
            self.wake_successor(key, mode);
        }
    }

    /// Passes on the wake-up of a task that will not retry its syscall soon.
    pub(crate) fn abandon_wakeup(&mut self, id: TaskId) {
        let Some((key, mode)) = self.tasks.get_mut(&id).and_then(|task| task.wakeup.take()) else { return };
        match key {
            WaitKey::Epoll(epoll) if !self.wait_queues.has_waiter_in(key, mode) => self.repeat_exclusive_events(epoll),
            _ => self.wake_successor(key, mode),
        }
    }

    /// Wakes the next exclusive waiter if the object is ready for it.
    fn wake_successor(&mut self, key: WaitKey, mode: WaitMode) {
        if !self.wait_queues.has_waiter_in(key, mode) {
            return;
        }
        let is_consumer = mode == WaitMode::Consumer;
        let wanted = if is_consumer { Readiness::IN } else { Readiness::OUT };
        let is_ready = match key {
            WaitKey::MessageSender(id) => return self.wake_message_sender(id),
            WaitKey::MessageReceiver { queue, is_negated, kind } => self.has_message(queue, kind, is_negated),
            WaitKey::Pipe(id) => self.pipe_ready(id, true, true).intersects(wanted),
            WaitKey::Event(id) => self.eventfd_ready(id).intersects(wanted),
            WaitKey::Queue(id) | WaitKey::QueueReceiver(id) => self.posix_queues.readiness(id).intersects(wanted),
            WaitKey::Epoll(id) => self.epolls.may_have_events(id),
            WaitKey::Socket(id) if is_consumer => self.socket_ready(id).intersects(wanted),
            WaitKey::Socket(id) => self.socket(id).is_ok_and(|socket| socket.admits_peers()),
            // Only the waiter can read the word of a futex.
            _ => true,
        };
        if is_ready {
            self.wake_one(key, mode);
        }
    }
}
