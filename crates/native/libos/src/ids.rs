//! The IDs by which one subsystem refers to the objects of another.

use serde::{Deserialize, Serialize};

macro_rules! table_ids {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub(crate) struct $name(u32);

        #[allow(dead_code, reason = "not every ID is part of a sorted key")]
        impl $name {
            /// The bounds of a range of all IDs.
            pub(crate) const MIN: Self = Self(0);
            pub(crate) const MAX: Self = Self(u32::MAX);
        }

        impl crate::table::Key for $name {
            fn from_index(index: u32) -> Self {
                Self(index)
            }

            fn index(self) -> u32 {
                self.0
            }
        }
    )*};
}

table_ids! {
    /// An open file description.
    FileId,
    PipeId,
    SocketId,
    EventFdId,
    EpollId,
    InotifyId,
    TimerId,
    /// A POSIX message queue.
    QueueId,
}

/// An inode number. Numbers are never reused.
pub(crate) type Ino = u64;

/// The master or slave end of a terminal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct TerminalEnd {
    pub(crate) id: u32,
    /// The master writes input and reads output.
    pub(crate) is_master: bool,
    /// This end of a console is the standard error, which the log keeps apart.
    pub(crate) is_stderr: bool,
}

impl TerminalEnd {
    pub(crate) const fn master(id: u32) -> Self {
        Self { id, is_master: true, is_stderr: false }
    }

    pub(crate) const fn slave(id: u32) -> Self {
        Self { id, is_master: false, is_stderr: false }
    }
}

/// Identifies a process even after PID reuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ProcessHandle {
    pub(crate) pid: u32,
    pub(crate) started_ns: u64,
}

/// Identifies the program that a process runs. `execve` ends it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ProgramHandle {
    pub(crate) process: ProcessHandle,
    pub(crate) exec_count: u64,
}

/// `kernel.pid_max`.
///
/// Each container has its own PID namespace. The library OS identifies a thread, process, group or session by its *global
/// ID*: the container's index times `PID_MAX`, plus the *local ID* that the container sees.
pub(crate) const PID_MAX: u32 = 4 << 20;
/// A global ID that nothing has.
const UNUSED_ID: u32 = i32::MAX as u32;

/// Returns the index of the container to which a global ID belongs.
#[inline]
pub(crate) fn container_of(id: u32) -> usize {
    (id / PID_MAX) as usize
}

/// Returns the global ID of a container's first process.
pub(crate) fn first_pid(container: usize) -> u32 {
    container as u32 * PID_MAX + 1
}

#[inline]
pub(crate) fn local_id(id: u32) -> u32 {
    id % PID_MAX
}

/// Returns the number by which the process `viewer` knows a global ID, which is 0 for one of another container.
pub(crate) fn visible_id(viewer: u32, id: u32) -> u32 {
    if container_of(id) == container_of(viewer) { local_id(id) } else { 0 }
}

/// Returns the global ID that the process `viewer` means by `number`. 0 stays 0.
#[inline]
pub(crate) fn global_id(viewer: u32, number: u32) -> u32 {
    match number {
        0 => 0,
        1..PID_MAX => viewer - local_id(viewer) + number,
        _ => UNUSED_ID,
    }
}

impl SocketId {
    /// Returns the socket's inode number. `netstat -p` does not recognise numbers with one digit.
    pub(crate) fn inode(self) -> u64 {
        const FIRST_INODE: u64 = 1000;
        FIRST_INODE + u64::from(crate::table::Key::index(self))
    }
}
