//! A library OS: the Linux syscall ABI implemented as a deterministic state machine.
//!
//! The crate is `no_std` and has no `unsafe`, so it cannot reach host clocks, threads, files or sockets. What a guest
//! observes depends only on the machine config ([`LibosConfig`]), its own execution, and the applied
//! [`Input`](pollux_types::Input)s.
//!
//! # Backend contract
//!
//! A **backend** executes guest instructions, one task on each CPU; `pollux-native` does so on the host's CPUs. The backend
//! owns the live registers and guest memory, and implements [`Backend`]. [`Libos`] owns all other state. The backend:
//!
//! 1. calls [`Libos::new`] and then [`Libos::start`], which starts the containers that wait for nothing;
//! 2. runs the guest until one of these events, and reports it:
//!    - a syscall: [`Libos::syscall`], with `pc` after the instruction and `restart_pc` at its start;
//!    - a guest fault, such as a page fault or an illegal instruction: [`Libos::fault`];
//!    - the end of the time slice (quantum), or the time returned by [`Libos::wake_time`]: [`Libos::tick`];
//! 3. acts on the returned [`NextAction`];
//! 4. between these events, applies inputs ([`Libos::apply`]) and drains outputs ([`Libos::take_output`]). An input
//!    never changes the running task's registers. Tasks that an input wakes run at the next syscall or tick;
//! 5. answers [`Libos::memory_request`] with a measurement that is the same on all replicas;
//! 6. enforces the memory limit, with [`Libos::set_memory_short`] and [`Libos::kill_out_of_memory`].
//!
//! Only this crate schedules tasks. It calls [`Backend::switch`] before it returns `Switch`, so that the backend can
//! swap the floating-point and vector registers.
//!
//! **Several CPUs.** The backend serializes its calls, and precedes them with [`Libos::select_cpu`]. After each call it lets
//! the idle CPUs call [`Libos::tick`], and interrupts those that [`Libos::is_interrupted`] or [`Libos::next_preemption`]
//! name. Guest memory can then change at any time, so a syscall reads each argument once. Such a machine is not
//! deterministic, because the order of the calls is not.
//!
//! **Memory.** All addresses are guest addresses. This crate owns the memory map and reports each change through
//! [`Backend::change_map`], which the backend applies at once on all CPUs. Accesses from this crate are checked against the map
//! first. The backend must perform them regardless of page protection, because program text is loaded that way.
//! Anonymous memory reads as zeros and may be allocated lazily. Shared pages belong to a shared memory object
//! ([`SharedMemoryId`]) in the backend. For a file mapped with `MAP_SHARED`, `read` and `write` use those same pages.
//!
//! **Time** comes from [`Backend::now`], a function of the number of syscalls and traps so far. **Randomness** comes
//! from the seed in [`LibosConfig`].
//!
//! **Determinism.** The same config, events and inputs produce the same results, map changes and outputs in the same
//! order. Nothing depends on host addresses or hash map order.
//!
//! **Untrusted guests.** No argument causes a panic, an endless loop, or memory use beyond the configured size and each
//! module's limits. Unsupported features fail as they would on Linux and are counted in the [`UnsupportedReport`].
//!
//! # Modules
//!
//! [`Libos`] consists of subsystems. Each is a struct with private fields, and may use only those above it in this table:
//!
//! | Module | Struct | Owns |
//! |---|---|---|
//! | `context` | `Context` | the time, the settings, wait queues, alarms, outputs, and the queue of events |
//! | `task` | `Tasks` | threads, processes, signals, CPUs and the scheduler |
//! | `timers` | `Timers` | POSIX timers, interval timers and timerfds |
//! | `fs` | `FileSystem` | inodes, mounts, volumes, shared memory, open files, pipes, locks, epoll and inotify |
//! | `mm` | `Memory` | address spaces and their mappings |
//! | `ipc` | `Ipc` | eventfds, message queues, semaphores and System V segments |
//! | `tty` | `Terminals` | consoles and pseudo-terminals |
//! | `net` | `Network` | sockets and the TCP/IP stack |
//! | `supervisor` | `Containers` | the life cycle of containers, and the exit status |
//!
//! A method takes the `Context` and the subsystems that it uses as arguments. For anything further down the table, it
//! queues an event in the `Context`. `cargo xtask tidy` checks the imports.
//!
//! Four modules see the whole `Libos`. `kernel` holds the entry points, carries out the events, and has the operations that
//! span subsystems, such as the exit of a process. `syscall` decodes arguments and encodes results; its table
//! ([`SYSCALLS`]) lists every syscall with its level of support. `procfs` generates the text of `/proc` and `/sys`, and
//! `query` describes the guest to observers.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod config;
pub mod container;
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "only the kernel waits for a disk"))]
mod errno;
pub mod exec_agent;
pub mod file_transfer;
mod limit_counts;
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "only the kernel records features"))]
mod report;
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "only the kernel has such fields"))]
mod serde_support;

pub use config::{
    CONSOLE_INPUT_BYTES, LibosConfig, MAX_CPUS, MAX_OBJECTS, NicConfig, ORBIT_CONSOLE, ORBIT_INPUT_BYTES,
    ResolverConfig, RootImage, VolumeConfig, layer_disk_bytes,
};
pub use errno::Errno;
pub use limit_counts::{LimitCounts, LimitKind};
pub use report::{UnsupportedFeature, UnsupportedReport};
pub use serde_support::empty_root_image;

// `linux-raw-sys` describes only the host's ABI. Other hosts cannot run guests, and get just the items above.
#[cfg(target_arch = "x86_64")]
mod abi;
#[cfg(target_arch = "x86_64")]
mod backend;
#[cfg(target_arch = "x86_64")]
mod context;
#[cfg(target_arch = "x86_64")]
mod cpu_mask;
#[cfg(target_arch = "x86_64")]
mod credentials;
#[cfg(target_arch = "x86_64")]
mod diagnostics;
#[cfg(target_arch = "x86_64")]
mod fs;
#[cfg(target_arch = "x86_64")]
mod id_map;
#[cfg(target_arch = "x86_64")]
mod ids;
#[cfg(target_arch = "x86_64")]
mod ipc;
#[cfg(target_arch = "x86_64")]
mod kernel;
#[cfg(target_arch = "x86_64")]
mod log_sessions;
#[cfg(target_arch = "x86_64")]
mod mm;
#[cfg(target_arch = "x86_64")]
mod net;
#[cfg(target_arch = "x86_64")]
mod node;
#[cfg(target_arch = "x86_64")]
mod procfs;
#[cfg(target_arch = "x86_64")]
mod query;
#[cfg(target_arch = "x86_64")]
mod random;
#[cfg(target_arch = "x86_64")]
mod supervisor;
#[cfg(target_arch = "x86_64")]
mod syscall;
#[cfg(target_arch = "x86_64")]
mod sysctl;
#[cfg(target_arch = "x86_64")]
mod table;
#[cfg(target_arch = "x86_64")]
mod task;
#[cfg(all(test, target_arch = "x86_64"))]
mod testing;
#[cfg(target_arch = "x86_64")]
mod timers;
#[cfg(target_arch = "x86_64")]
mod tty;
#[cfg(target_arch = "x86_64")]
mod vma;
#[cfg(target_arch = "x86_64")]
mod wait_queue;

#[cfg(target_arch = "x86_64")]
pub use abi::{RESERVED_ADDRESSES, Regs, USER_ADDRESSES};
#[cfg(target_arch = "x86_64")]
pub use backend::{
    Access, AddressSpaceId, Backend, Fault, FaultKind, FileReader, FileSegment, MapChange, OutOfMemory, PAGE_CACHE,
    Protection, SharedMemoryId, TaskId, copy_segment,
};
#[cfg(target_arch = "x86_64")]
pub use fs::image::RootImageError;
#[cfg(target_arch = "x86_64")]
pub use fs::volume::growth::GrowthRequest;
#[cfg(target_arch = "x86_64")]
pub use id_map::IdMap;
#[cfg(target_arch = "x86_64")]
pub use kernel::{Libos, NextAction};
#[cfg(target_arch = "x86_64")]
pub use mm::ranges::{RangeMap, Split};
#[cfg(target_arch = "x86_64")]
pub use mm::usage::{MemoryRequest, OomVictim};
#[cfg(target_arch = "x86_64")]
pub use query::QueryHost;
#[cfg(target_arch = "x86_64")]
pub use syscall::{ClockSyscalls, FastPathState, SYSCALLS, Support, SyscallInfo};
#[cfg(target_arch = "x86_64")]
pub use task::scheduler::Preemption;
#[cfg(target_arch = "x86_64")]
pub use task::start_error::StartError;
