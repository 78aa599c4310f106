//! What every subsystem gets with a call: the time, the settings, the wait queues and alarms, and a queue of events.
//!
//! A subsystem never calls one that is above it. It queues an [`Event`], which the kernel carries out before the running
//! task waits, and before an entry point returns. A write to a pipe, for example, knows nothing of tasks or epoll:
//!
//! ```text
//! sys_write ──► FileSystem::put_into_pipe ──► Event::Ready(Pipe, IN)
//!                                                 │
//!               Libos::handle_events ◄────────────┘
//!                 ├─► Tasks: wakes a reader
//!                 └─► FileSystem: puts the epoll watches of the pipe on their ready lists
//! ```

use crate::abi::time::NS_PER_SECOND;
use crate::backend::{SharedMemoryId, TaskId};
use crate::config::LibosConfig;
use crate::ids::{FileId, Ino};
use crate::limit_counts::LimitKind;
use crate::sysctl::Sysctls;
use crate::wait_queue::{AlarmQueue, Readiness, WaitKey, WaitMode, WaitQueues};
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::Ipv4Addr;
use pollux_types::{Output, VirtTime};
use pollux_view::OutputStream;
use serde::{Deserialize, Serialize};

/// Something that a subsystem needs done, and that involves a subsystem above it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// The object behind the key has become ready: wake its waiters, its epoll watches and its `O_ASYNC` owners.
    Ready(WaitKey, Readiness),
    /// Wake the waiters of the key in all modes.
    WakeAll(WaitKey),
    /// Wake the next exclusive waiter whose value is at most `max_value`.
    WakeOne {
        key: WaitKey,
        mode: WaitMode,
        max_value: u32,
    },
    /// A task has used its exclusive wake-up. Pass it on if the object is still ready.
    WakeupUsed(WaitKey, WaitMode),
    /// A task will not use its exclusive wake-up soon. Pass it on.
    WakeupAbandoned(WaitKey, WaitMode),
    /// A task no longer waits in `semop`.
    SemaphoreWaitEnded(TaskId),
    /// Send the signal of `F_SETSIG` to the owner of a file, with these values of `si_code` and `si_band`.
    IoSignal {
        file: FileId,
        code: u32,
        band: u32,
    },
    /// Add a reference to an open file.
    HoldFile(FileId),
    /// Drop a reference to an open file.
    CloseFile(FileId),
    /// A socket no longer needs its socket file.
    ReleaseInode(Ino),
    /// A shared memory object has ended, and with it any System V segment.
    ObjectDropped(SharedMemoryId),
    /// Close the Unix sockets that only each other's messages refer to.
    CollectSockets,
    /// Queue a message on this netlink socket.
    NetlinkMessage(FileId, Vec<u8>),
    /// DHCP has supplied an address, and these name servers.
    NetworkUp(Vec<Ipv4Addr>),
    /// Write a message of the library OS to the console of a container, or else of the first one.
    Notice {
        container: Option<usize>,
        message: String,
    },
    /// Append to the log of a container, or else to that of the workload.
    Log {
        container: Option<usize>,
        stream: OutputStream,
        bytes: Vec<u8>,
    },
    /// A volume cannot be used, which ends the machine.
    VolumeFailed,
    LimitReached(LimitKind),
    /// The running task has used this feature, which the library OS lacks.
    Unsupported(String),
}

/// What all subsystems share.
#[derive(Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) config: LibosConfig,
    pub(crate) sysctls: Sysctls,
    pub(crate) now: VirtTime,
    /// The syscalls of all tasks so far.
    pub(crate) syscall_count: u64,
    /// See [`crate::Libos::set_memory_short`].
    pub(crate) is_memory_short: bool,
    pub(crate) wait_queues: WaitQueues,
    pub(crate) alarms: AlarmQueue,
    pub(crate) outputs: VecDeque<Output>,
    /// Empty between two entry points.
    #[serde(skip)]
    events: VecDeque<Event>,
}

impl Context {
    pub(crate) fn new(config: LibosConfig) -> Self {
        Self {
            sysctls: Sysctls::new(&config),
            config,
            now: VirtTime(0),
            syscall_count: 0,
            is_memory_short: false,
            wait_queues: WaitQueues::default(),
            alarms: AlarmQueue::default(),
            outputs: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Returns the nanoseconds since the Unix epoch.
    #[inline]
    pub(crate) fn wall_clock(&self) -> u64 {
        self.config.epoch_ns.saturating_add(self.now.0)
    }

    /// Returns the seconds since the Unix epoch.
    pub(crate) fn wall_clock_seconds(&self) -> u64 {
        self.wall_clock() / NS_PER_SECOND
    }

    #[inline]
    pub(crate) fn emit(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Queues [`Event::Ready`].
    #[inline]
    pub(crate) fn notify(&mut self, key: WaitKey, ready: Readiness) {
        self.emit(Event::Ready(key, ready));
    }

    /// Queues [`Event::WakeAll`].
    pub(crate) fn wake_all(&mut self, key: WaitKey) {
        self.emit(Event::WakeAll(key));
    }

    /// Queues [`Event::WakeOne`] for a waiter with any value.
    pub(crate) fn wake_one(&mut self, key: WaitKey, mode: WaitMode) {
        self.emit(Event::WakeOne { key, mode, max_value: u32::MAX });
    }

    /// Queues [`Event::Notice`].
    pub(crate) fn write_notice(&mut self, container: Option<usize>, message: &str) {
        self.emit(Event::Notice { container, message: message.into() });
    }

    #[inline]
    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes the oldest event.
    #[inline]
    pub(crate) fn take_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns whether a queued event can close a file, and so make its peer ready.
    pub(crate) fn will_close_file(&self) -> bool {
        self.events.iter().any(|event| matches!(event, Event::CloseFile(_) | Event::CollectSockets))
    }
}
