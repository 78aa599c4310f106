//! Counts how often a workload has reached each limit, so that an operator can see why its programs fail or slow down.

use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

/// A kind of limit. `docs/reference/limits.md` has the values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum LimitKind {
    /// A process was killed for lack of memory.
    Memory,
    /// A new object or buffer was refused, because memory was short.
    KernelMemory,
    /// Threads and processes.
    Tasks,
    /// The descriptors of a process, or the instances of a kind of file.
    Descriptors,
    /// The open files, pipes or sockets of the machine.
    OpenFiles,
    /// The mappings of an address space, or the shared objects of the machine.
    Mappings,
    /// The size of a file system.
    FileSpace,
    /// The watches of epoll or inotify.
    Watches,
    /// File locks.
    Locks,
    /// POSIX timers.
    Timers,
    /// Queued signals.
    Signals,
    /// Pseudo-terminals.
    Terminals,
    /// Message queues, semaphores, shared memory segments and AIO events.
    IpcObjects,
    /// The local ports for outgoing connections.
    Ports,
    /// Buffers and other resources of the network stack.
    Network,
    /// A process had to share a worker. Only the backend counts this.
    Workers,
    /// A syscall instruction or a loop could not be patched. Only the backend counts this.
    Patches,
}

impl LimitKind {
    /// All kinds.
    pub const ALL: [Self; 17] = [
        Self::Memory,
        Self::KernelMemory,
        Self::Tasks,
        Self::Descriptors,
        Self::OpenFiles,
        Self::Mappings,
        Self::FileSpace,
        Self::Watches,
        Self::Locks,
        Self::Timers,
        Self::Signals,
        Self::Terminals,
        Self::IpcObjects,
        Self::Ports,
        Self::Network,
        Self::Workers,
        Self::Patches,
    ];

    /// Returns the name in events and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::KernelMemory => "kernel-memory",
            Self::Tasks => "tasks",
            Self::Descriptors => "descriptors",
            Self::OpenFiles => "open-files",
            Self::Mappings => "mappings",
            Self::FileSpace => "file-space",
            Self::Watches => "watches",
            Self::Locks => "locks",
            Self::Timers => "timers",
            Self::Signals => "signals",
            Self::Terminals => "terminals",
            Self::IpcObjects => "ipc-objects",
            Self::Ports => "ports",
            Self::Network => "network",
            Self::Workers => "workers",
            Self::Patches => "patches",
        }
    }
}

/// The count of each limit that has been reached.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LimitCounts(BTreeMap<LimitKind, u64>);

impl LimitCounts {
    /// Adds one to the count of `kind`.
    pub fn record(&mut self, kind: LimitKind) {
        let count = self.0.entry(kind).or_insert(0);
        *count = count.saturating_add(1);
    }

    /// Returns 0 for a limit that has not been reached.
    #[must_use]
    pub fn get(&self, kind: LimitKind) -> u64 {
        self.0.get(&kind).copied().unwrap_or(0)
    }

    /// Returns the limits that have been reached, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (LimitKind, u64)> {
        self.0.iter().map(|(kind, count)| (*kind, *count))
    }
}
