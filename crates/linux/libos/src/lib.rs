//! A library OS: the Linux syscall ABI implemented as a deterministic state machine.
//!
//! The crate is `no_std` and has no `unsafe`, so it cannot reach host clocks, threads, files or sockets. What a guest
//! observes depends only on the machine config ([`LibosConfig`]), its own execution, and the applied
//! [`Input`](pollux_types::Input)s.
//!
//! # Backend contract
//!
//! A **backend** executes guest instructions, one task at a time; `pollux-native` does so on the host CPU. The backend
//! owns the live registers and guest memory, and implements [`Backend`]. [`Libos`] owns all other state. The backend:
//!
//! 1. calls [`Libos::new`] and then [`Libos::start`], which loads the program and initializes [`Regs`];
//! 2. runs the guest until one of these events, and reports it:
//!    - a syscall: [`Libos::syscall`], with `pc` after the instruction and `restart_pc` at its start;
//!    - a guest fault, such as a page fault or an illegal instruction: [`Libos::fault`];
//!    - the end of the time slice (quantum), or the time returned by [`Libos::wake_time`]: [`Libos::tick`];
//! 3. acts on the returned [`NextAction`];
//! 4. between these events, applies inputs ([`Libos::apply`]) and drains outputs ([`Libos::take_output`]). An input
//!    never changes the running task's registers. Tasks that an input wakes run at the next syscall or tick.
//!
//! Only this crate schedules tasks. It calls [`Backend::switch`] before it returns `Switch`, so that the backend can
//! swap the floating-point and vector registers.
//!
//! **Memory.** All addresses are guest addresses. This crate owns the memory map and reports each change through
//! [`Backend::change_map`], which the backend applies at once. Accesses from this crate are checked against the map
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
//! `arch` defines the x86-64 ABI, `kernel` the entry points, `context` the state of one syscall, and `dispatch` the
//! syscall table. `exec_agent` starts programs on behalf of the host, and `volume` persists directories. Each other
//! module implements one subsystem.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod address_space;
mod ancillary;
pub mod arch;
mod backend;
mod console;
mod context;
mod cpu_timer;
mod dispatch;
mod epoll;
mod errno;
mod exec;
pub mod exec_agent;
mod exit;
mod fast_path;
mod file;
mod futex;
mod inotify;
mod io;
mod ipc;
mod kernel;
mod locks;
mod messages;
mod net;
mod netlink;
mod pidfd;
mod pipe;
mod process;
mod pty;
mod random;
mod ranges;
mod report;
mod sched;
mod sem;
mod shm;
mod signal;
mod signal_calls;
mod socket;
mod socket_calls;
mod socket_options;
mod socket_shutdown;
mod splice;
mod system;
mod table;
mod task;
mod tcp;
mod terminal;
mod terminal_calls;
mod timer;
mod user;
mod vfs;
mod volume;
mod wait_queue;

pub use arch::{Regs, Sys};
pub use backend::{
    Access, AddressSpaceId, Backend, Fault, FaultKind, MapChange, OutOfMemory, Protection, SharedMemoryId, TaskId,
};
pub use errno::Errno;
pub use exec::StartError;
pub use fast_path::FastPathState;
pub use kernel::{Libos, LibosConfig, NextAction, RootImage, VolumeConfig};
pub use net::NicConfig;
pub use ranges::{RangeMap, Split};
pub use report::{UnsupportedFeature, UnsupportedReport};
pub use vfs::RootImageError;
