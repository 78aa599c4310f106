//! The processes, locks and sockets of a guest at one instant, in one form for every kind of machine.
//!
//! `pollux-observer` reads a [`GuestView`] from the memory of a VM. The library OS of a native workload returns one for
//! a [`Query`]. The guest controls every value, so no reader may rely on their consistency.
//!
//! An [`OutputLog`] has what the guest has printed.
//!
//! A library OS may be of an older build than its observer. Therefore the encoding of these types never changes: new
//! data needs a new variant at the end of [`Query`].
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

mod output;
mod query;
mod tables;

pub use output::{OutputHeader, OutputLog, OutputRecord, OutputStream};
pub use query::{MAX_READ_BYTES, MemoryPart, MemoryRead, Query, QueryError, ThreadState, decode, encode};
pub use serde_bytes::ByteBuf;
pub use tables::{File, LogRecord, Mapping, Mount, Pressure, Process, Socket, SocketUser, System, TCP_STATES, Traffic};

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The names of all detectors and finding kinds, separated by spaces.
pub const FINDING_NAMES: &str = "crash hang intrusion performance \
    changed-kernel deadlock deleted-program disk disk-pressure file-system forged-credentials full-backlog memory-growth \
    hidden-module hidden-process hung-task injected-code major-faults memory-pressure no-init cpu-starvation \
    oops out-of-memory packet-hook panic preload probe cpu-offline program-fault privilege-escalation reclaim \
    refused-connections remote-shell restart-loop setuid-root service-gone slow-responses starved \
    untrusted-library stuck-cpu syscall-hook traced-function traced-process unanswered-requests \
    unread-requests stale-view custom";

/// Returns whether `name` is one of [`FINDING_NAMES`].
#[must_use]
pub fn is_finding_name(name: &str) -> bool {
    FINDING_NAMES.split(' ').any(|known| known == name)
}

/// The input of the detectors that serve every kind of machine.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct GuestView {
    /// The number of steps that the machine has executed.
    pub icount: u64,
    pub system: System,
    /// Excludes the threads of a guest kernel.
    pub programs: Vec<Program>,
    pub sockets: Vec<Socket>,
    /// Oldest first.
    pub log: Vec<LogRecord>,
}

/// A process, with the code that it runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Program {
    pub process: Process,
    /// The path of its file, followed by ` (deleted)` if that was unlinked.
    pub executable: String,
    /// The executable mappings.
    pub code: Vec<Mapping>,
    /// `LD_PRELOAD` in the initial environment.
    pub preload: Option<String>,
    /// Equal for the processes of one PID namespace.
    pub pid_namespace: u64,
    pub threads: Vec<Thread>,
}

impl Program {
    /// How much of an environment is searched for [`Self::preload`].
    pub const MAX_ENVIRONMENT_BYTES: u64 = 64 << 10;

    /// Returns `LD_PRELOAD` of an environment whose entries end with NUL.
    #[must_use]
    pub fn find_preload(environment: &[u8]) -> Option<String> {
        let value = environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"LD_PRELOAD="))?;
        Some(String::from_utf8_lossy(value).into())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Thread {
    /// The thread ID in the initial PID namespace.
    pub tid: u32,
    /// The thread ID in its own PID namespace, which is what a lock stores.
    pub local_tid: u32,
    pub name: String,
    /// The first letter of the state in `ps`.
    pub state: char,
    pub cpu_ns: u64,
    /// The address of the next instruction in user mode. Valid only while the thread waits.
    pub pc: u64,
    /// The address of the futex that is woken when the thread exits.
    pub exit_futex: u64,
    /// `None` unless the thread is blocked in a syscall.
    pub wait: Option<Wait>,
}

/// What a blocked thread waits for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Wait {
    /// Any of several descriptors: `poll`, `select` or `epoll`.
    Poll,
    /// Data on this descriptor.
    Read(u32),
    Futex(FutexWait),
    Other,
}

/// A call of futex(2), with the memory that may be the lock.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FutexWait {
    pub address: u64,
    /// Includes the flags.
    pub operation: u32,
    pub expected: u32,
    pub has_timeout: bool,
    /// The futex word is at the index [`Self::WORDS_BEFORE`]. Unreadable words are 0.
    pub words: [u32; 8],
}

impl FutexWait {
    pub const WORDS_BEFORE: usize = 3;

    /// Describes a call with these first four arguments. `read_word` reads the caller's memory.
    pub fn new(
        [address, operation, expected, timeout]: [u64; 4],
        mut read_word: impl FnMut(u64) -> Option<[u8; 4]>,
    ) -> Self {
        let first = address.wrapping_sub(4 * Self::WORDS_BEFORE as u64);
        let words =
            core::array::from_fn(|index| read_word(first.wrapping_add(4 * index as u64)).map_or(0, u32::from_le_bytes));
        Self { address, operation: operation as u32, expected: expected as u32, has_timeout: timeout != 0, words }
    }
}
