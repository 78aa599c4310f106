//! Checks that client histories are linearizable (Herlihy and Wing 1990): each operation must appear to take
//! effect between its invocation and its response, in an order that explains all responses. This detects lost
//! writes.
//!
//! The algorithm is Wing and Gong's (1993) depth-first search with Lowe's memoization. Linearizability is
//! local, so each register is checked separately. Writes that were neither acknowledged nor read are omitted,
//! because they cannot affect the result. A search that exceeds the state limit is counted as undecided.

use super::Failure;
use std::collections::{BTreeMap, BTreeSet};

/// The search gives up after visiting this many states.
const MAX_SEARCH_STATES: usize = 200_000;

/// Effect of an operation on a register or on the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Sets the register. The response value is ignored.
    Write(u64),
    /// Returns the register's value.
    Read,
    /// Increments the counter and returns the new value.
    Add,
}

/// A client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The requested effect.
    pub effect: Effect,
    /// Invocation time in nanoseconds. All operations must use the same clock.
    pub invoked_ns: u64,
    /// Response time and value. With `None`, the operation may take effect at any later time, or never.
    pub returned: Option<(u64, u64)>,
}

/// A register: a disk block, or the counter of one VM boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Object {
    Block(u64),
    Counter(u64),
}

/// All client operations, grouped by object.
#[derive(Debug, Default)]
pub(crate) struct History {
    objects: BTreeMap<Object, Vec<Operation>>,
    /// Index of the current VM boot.
    pub(crate) boot_index: u64,
    pub(crate) operation_count: u64,
    /// Number of objects whose search exceeded the state limit.
    pub(crate) undecided: u64,
}

impl History {
    pub(crate) fn push(&mut self, object: Object, operation: Operation) {
        self.operation_count += 1;
        self.objects.entry(object).or_default().push(operation);
    }

    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        for (object, operations) in &self.objects {
            match is_linearizable(operations) {
                Some(true) => {}
                None => self.undecided += 1,
                Some(false) => {
                    let count = operations.len();
                    let description = format!("{object:?}: no order of its {count} operations explains the responses");
                    return Err(Failure("client history is linearizable", description));
                }
            }
        }
        Ok(())
    }
}

/// Returns whether the operations on a register with initial value 0 are linearizable, or `None` if the
/// search exceeds its state limit.
#[must_use]
pub fn is_linearizable(operations: &[Operation]) -> Option<bool> {
    let value_read = |operation: &Operation| match operation.effect {
        Effect::Read => operation.returned.map(|(_, value)| value),
        Effect::Write(_) | Effect::Add => None,
    };
    let values_read: BTreeSet<u64> = operations.iter().filter_map(value_read).collect();
    let is_relevant = |operation: &&Operation| match operation.effect {
        Effect::Write(value) => operation.returned.is_some() || values_read.contains(&value),
        Effect::Read | Effect::Add => true,
    };
    let mut operations_by_start: Vec<&Operation> = operations.iter().filter(is_relevant).collect();
    operations_by_start.sort_by_key(|operation| operation.invoked_ns);
    let done = vec![false; operations_by_start.len()];
    Search { operations_by_start, done, visited: BTreeSet::new() }.run(0)
}

struct Search<'a> {
    operations_by_start: Vec<&'a Operation>,
    done: Vec<bool>,
    /// Visited states: index of the first pending operation, completed operations after it, and register
    /// value.
    visited: BTreeSet<(usize, Vec<usize>, u64)>,
}

/// Returns the register value after `operation`, or `None` if the response is inconsistent with it.
fn apply(operation: &Operation, register: u64) -> Option<u64> {
    let (after, response) = match operation.effect {
        Effect::Write(value) => (value, None),
        Effect::Read => (register, Some(register)),
        Effect::Add => (register + 1, Some(register + 1)),
    };
    let is_consistent = match (operation.returned, response) {
        (Some((_, actual)), Some(expected)) => actual == expected,
        _ => true,
    };
    is_consistent.then_some(after)
}

impl Search<'_> {
    fn run(&mut self, start: u64) -> Option<bool> {
        // Backtracking stack: each chosen operation and the register value before it.
        let mut path: Vec<(usize, u64)> = Vec::new();
        let mut register = start;
        let mut from = 0;
        loop {
            if self.is_complete() {
                return Some(true);
            }
            if self.visited.len() > MAX_SEARCH_STATES {
                return None;
            }
            match self.pick_next(from, register) {
                Some((index, after)) => {
                    path.push((index, register));
                    register = after;
                    from = self.first_pending();
                }
                None => {
                    let Some((index, before)) = path.pop() else { return Some(false) };
                    self.done[index] = false;
                    register = before;
                    from = index + 1;
                }
            }
        }
    }

    /// Returns whether all operations with a response have been ordered.
    fn is_complete(&self) -> bool {
        self.operations_by_start.iter().zip(&self.done).all(|(operation, done)| *done || operation.returned.is_none())
    }

    fn first_pending(&self) -> usize {
        self.done.iter().position(|done| !done).unwrap_or(self.done.len())
    }

    /// Finds the first operation at or after index `from` that can come next, and marks it as done.
    fn pick_next(&mut self, from: usize, register: u64) -> Option<(usize, u64)> {
        // A candidate must have been invoked before the earliest response among the remaining operations.
        let remaining = self.operations_by_start.iter().zip(&self.done).filter(|(_, done)| !**done);
        let earliest_response = remaining.filter_map(|(operation, _)| operation.returned).map(|(at, _)| at).min();
        for index in from..self.operations_by_start.len() {
            let operation = self.operations_by_start[index];
            if earliest_response.is_some_and(|earliest_response| operation.invoked_ns > earliest_response) {
                return None;
            }
            if self.done[index] {
                continue;
            }
            let Some(after) = apply(operation, register) else { continue };
            self.done[index] = true;
            let first = self.first_pending();
            let done_after_first = (first..self.done.len()).filter(|index| self.done[*index]).collect();
            if self.visited.insert((first, done_after_first, after)) {
                return Some((index, after));
            }
            self.done[index] = false;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(effect: Effect, from: u64, to: u64, response: u64) -> Operation {
        Operation { effect, invoked_ns: from, returned: Some((to, response)) }
    }

    fn pending(effect: Effect, from: u64) -> Operation {
        Operation { effect, invoked_ns: from, returned: None }
    }

    use Effect::{Add, Read, Write};

    fn linearizable(operations: &[Operation]) -> bool {
        is_linearizable(operations).expect("the search stays within its state limit")
    }

    #[test]
    fn acknowledged_write_must_be_visible() {
        let history = [completed(Write(5), 0, 10, 0), completed(Read, 20, 30, 0)];
        assert!(!linearizable(&history), "the write was lost");
        let history = [completed(Write(5), 0, 10, 0), completed(Read, 20, 30, 5)];
        assert!(linearizable(&history));
    }

    #[test]
    fn concurrent_operations_allow_any_order() {
        let history = [completed(Write(1), 0, 100, 0), completed(Write(2), 0, 100, 0), completed(Read, 110, 120, 1)];
        assert!(linearizable(&history));
        let history = [completed(Write(1), 0, 100, 0), completed(Read, 10, 20, 1), completed(Read, 30, 40, 0)];
        assert!(!linearizable(&history), "a read must not return an older value");
    }

    #[test]
    fn pending_write_may_apply_late_or_never() {
        let base = [completed(Write(1), 0, 10, 0), pending(Write(2), 5)];
        for value in [1, 2] {
            assert!(linearizable(&[&base[..], &[completed(Read, 1000, 1001, value)]].concat()));
        }
        let new_then_old = [completed(Read, 20, 21, 2), completed(Read, 30, 31, 1)];
        assert!(!linearizable(&[&base[..], &new_then_old].concat()));
    }

    #[test]
    fn failed_writes_do_not_slow_the_search() {
        let failed = (0..60).map(|n| pending(Write(1000 + n), 3 * n));
        let reads = (0..200).map(|n| completed(Read, 1000 + 10 * n, 1005 + 10 * n, 1059));
        let mut history: Vec<_> = failed.chain(reads).collect();
        assert!(linearizable(&history));
        history.push(completed(Read, 5000, 5001, 7));
        assert!(!linearizable(&history));
    }

    #[test]
    fn counter_values_are_unique() {
        assert!(linearizable(&[completed(Add, 0, 10, 2), completed(Add, 0, 10, 1), completed(Read, 20, 21, 2)]));
        assert!(!linearizable(&[completed(Add, 0, 10, 1), completed(Add, 20, 30, 1)]));
    }
}
