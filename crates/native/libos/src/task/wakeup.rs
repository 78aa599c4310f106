//! Exclusive wake-ups: an event that only one task can use wakes only one.
//!
//! The woken task holds the wake-up until it has retried its syscall. It passes the wake-up on if the object is still
//! ready then, and also if it is stopped or killed first. Invariant: while a task waits for an object that is ready for
//! it, another task holds a wake-up for that object.
//!
//! Source: Linux's `prepare_to_wait_exclusive`; epoll(7), question 2.

use crate::backend::TaskId;
use crate::context::{Context, Event};
use crate::task::Tasks;
use crate::task::thread::TaskState;
use crate::wait_queue::{Readiness, WaitKey, WaitMode};

impl Tasks {
    /// Wakes the waiters of `key` that an event concerns. An error or a hang-up concerns all.
    pub(crate) fn wake_for_event(&mut self, context: &mut Context, key: WaitKey, ready: Readiness) {
        if !context.wait_queues.has_waiter(key) {
            return;
        }
        if ready.intersects(Readiness::ERR.union(Readiness::HUP)) {
            return self.wake_waiters(context, key);
        }
        while let Some(id) = context.wait_queues.find(key, WaitMode::Shared, |_| true) {
            self.wake_waiter(context, id);
        }
        if ready.intersects(Readiness::IN) {
            self.wake_exclusive(context, key, WaitMode::Consumer, u32::MAX);
        }
        if ready.intersects(Readiness::OUT) {
            self.wake_exclusive(context, key, WaitMode::Producer, u32::MAX);
        }
    }

    /// Wakes the next exclusive waiter whose value is at most `max_value`.
    pub(crate) fn wake_exclusive(&mut self, context: &mut Context, key: WaitKey, mode: WaitMode, max_value: u32) {
        let Some(id) = context.wait_queues.find(key, mode, |value| value <= max_value) else { return };
        self.wake_waiter(context, id);
        if let Some(task) = self.by_id.get_mut(&id) {
            task.wakeup = Some((key, mode));
        }
    }

    /// Ends the wait of a task, which may be the running one if its syscall is about to block.
    fn wake_waiter(&mut self, context: &mut Context, id: TaskId) {
        let task = self.by_id.get_mut(&id).expect("a task leaves its wait queues before it is removed");
        task.progress.is_woken = true;
        self.wake_task(context, id);
        self.leave_wait_queues(context, id);
    }

    /// Passes on the wake-up of a task that has retried its syscall.
    pub(crate) fn finish_wakeup(&mut self, context: &mut Context, id: TaskId) {
        let Some(task) = self.by_id.get_mut(&id) else { return };
        let Some((key, mode)) = task.wakeup.take() else { return };
        let waits_again = task.wait_entries.iter().any(|entry| (entry.0, entry.1) == (key, mode));
        // The next waiter would find the same, unless it has a shorter message.
        if !waits_again || matches!(key, WaitKey::MessageSender(_)) {
            context.emit(Event::WakeupUsed(key, mode));
        }
    }

    /// Passes on the wake-up of a task that will not retry its syscall soon.
    pub(crate) fn abandon_wakeup(&mut self, context: &mut Context, id: TaskId) {
        if let Some((key, mode)) = self.by_id.get_mut(&id).and_then(|task| task.wakeup.take()) {
            context.emit(Event::WakeupAbandoned(key, mode));
        }
    }

    /// Makes a blocked task runnable, so that its syscall is retried. Interrupts one that runs on another CPU.
    pub(crate) fn wake_task(&mut self, context: &mut Context, id: TaskId) {
        let Some(task) = self.by_id.get_mut(&id) else { return };
        if task.state == TaskState::Running {
            return self.interrupt_task(id);
        }
        if task.state != TaskState::Blocked {
            return;
        }
        task.state = TaskState::Ready;
        self.leave_wait_queues(context, id);
        self.run_queue.push_back(id);
    }

    /// Removes a task from all wait queues, cancels its timeout, and passes on its exclusive wake-up.
    pub(crate) fn leave_wait_queues(&mut self, context: &mut Context, id: TaskId) {
        let Some(task) = self.by_id.get_mut(&id) else { return };
        for entry in task.wait_entries.drain(..) {
            context.wait_queues.remove(entry);
            if matches!(entry.0, WaitKey::Semaphore { .. }) {
                context.emit(Event::SemaphoreWaitEnded(id));
            }
        }
        if let Some(alarm) = task.alarm.take() {
            context.alarms.cancel(alarm);
        }
        if task.wakeup.is_some() {
            self.abandon_wakeup(context, id);
        }
    }

    /// Wakes the waiters of `key` in all modes.
    pub(crate) fn wake_waiters(&mut self, context: &mut Context, key: WaitKey) {
        for id in context.wait_queues.take(key, u32::MAX, usize::MAX) {
            if let Some(task) = self.by_id.get_mut(&id) {
                task.progress.is_woken = true;
            }
            self.wake_task(context, id);
        }
    }

    /// Ends a wait whose timeout has expired.
    pub(crate) fn time_out(&mut self, context: &mut Context, id: TaskId) {
        if let Some(task) = self.by_id.get_mut(&id) {
            task.alarm = None;
            task.progress.timed_out = true;
        }
        self.wake_task(context, id);
    }

    /// Wakes a task, and lets it run before all others.
    pub(crate) fn wake_first(&mut self, context: &mut Context, id: TaskId) {
        self.wake_task(context, id);
        self.run_queue.move_to_front(id);
    }
}
