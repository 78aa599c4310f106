//! The IDs by which one subsystem refers to the objects of another.

macro_rules! table_ids {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProcessHandle {
    pub(crate) pid: u32,
    pub(crate) started_ns: u64,
}

/// Identifies the program that a process runs. `execve` ends it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProgramHandle {
    pub(crate) process: ProcessHandle,
    pub(crate) exec_count: u64,
}
