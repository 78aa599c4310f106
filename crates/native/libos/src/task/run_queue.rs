//! The runnable tasks, in the order in which they became so.

use crate::backend::TaskId;
use alloc::collections::VecDeque;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Entry {
    task: TaskId,
    is_cpu_bound: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct RunQueue {
    entries: VecDeque<Entry>,
    /// How many of the entries are CPU-bound.
    cpu_bound_count: usize,
}

impl RunQueue {
    /// Appends a task that has woken or is new.
    pub(crate) fn push_back(&mut self, task: TaskId) {
        self.entries.push_back(Entry { task, is_cpu_bound: false });
    }

    /// Appends a task that has given way to others.
    pub(crate) fn push_preempted(&mut self, task: TaskId, is_cpu_bound: bool) {
        self.entries.push_back(Entry { task, is_cpu_bound });
        self.cpu_bound_count += usize::from(is_cpu_bound);
    }

    /// Makes a task the first, wherever it has been.
    pub(crate) fn move_to_front(&mut self, task: TaskId) {
        self.remove_task(task);
        self.entries.push_front(Entry { task, is_cpu_bound: false });
    }

    pub(crate) fn remove(&mut self, index: usize) -> Option<TaskId> {
        let entry = self.entries.remove(index)?;
        self.cpu_bound_count -= usize::from(entry.is_cpu_bound);
        Some(entry.task)
    }

    /// Lets the task at `index` wait for the end of a whole quantum.
    pub(crate) fn mark_cpu_bound(&mut self, index: usize) {
        let entry = &mut self.entries[index];
        self.cpu_bound_count += usize::from(!entry.is_cpu_bound);
        entry.is_cpu_bound = true;
    }

    pub(crate) fn get(&self, index: usize) -> Option<TaskId> {
        self.entries.get(index).map(|entry| entry.task)
    }

    pub(crate) fn remove_task(&mut self, task: TaskId) {
        self.entries.retain(|entry| entry.task != task);
        self.cpu_bound_count = self.entries.iter().filter(|entry| entry.is_cpu_bound).count();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = TaskId> {
        self.entries.iter().map(|entry| entry.task)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether tasks wait for a CPU, and all of them are CPU-bound.
    pub(crate) fn has_only_cpu_bound(&self) -> bool {
        !self.is_empty() && self.cpu_bound_count == self.len()
    }
}
