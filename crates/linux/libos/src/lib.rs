//! The Linux system-call ABI as a library: what a program asks of a kernel, answered by a pure state machine.
//!
//! `no_std` and without `unsafe`: no clock, thread, file or socket of a host can be named here. What a program sees is a
//! function of the build sheet ([`Setup`]), of its own steps, and of the [`Input`](pollux_types::Input)s applied.
//!
//! # The contract
//!
//! A **back end** runs the guest's instructions, one task at a time: the native machine (`pollux-native`) does
//! so on the host's CPU. It owns registers that are running, and memory; it
//! implements [`Backend`]. [`Libos`] owns all else. The back end
//!
//! 1. makes the machine: [`Libos::new`], then [`Libos::start`], which loads the program and fills [`Regs`];
//! 2. runs the guest with these registers until something happens, and tells it:
//!    - a system call: [`Libos::syscall`], with `pc` *behind* the instruction and `again` where it begins,
//!    - a fault that is the guest's own (no such page, illegal instruction, ...): [`Libos::fault`],
//!    - the end of its turn, or a time that [`Libos::wake_time`] named has come: [`Libos::tick`];
//! 3. does as the answer ([`Next`]) says: goes on with the same registers but for the result (`Return`), with all of them
//!    anew, for another task may have its turn or a signal is handled (`Switch`), waits for an input or the time that
//!    `wake_time` names (`Blocked`) and then calls `tick`, or ends (`Exit`);
//! 4. between any two of these applies inputs ([`Libos::apply`]) and takes outputs ([`Libos::take_output`]). An input never
//!    changes the registers of the task that runs: what it has woken gets its turn at the next call or tick.
//!
//! Whose turn it is, is decided here and nowhere else: the back end is told by [`Backend::switch`] before `Switch` is
//! answered, so that it can put away what it has of the old task (vector registers) and fetch the new one's.
//!
//! **Memory.** Addresses are the guest's. Which of them are mapped, and how, is decided here; the back end is told of each
//! change ([`Backend::change_map`], a [`MapChange`]) and carries it out at once. Reads and writes from here are checked
//! against the map first, and the back end must carry them out whatever the pages' protection is: a program's text is
//! written that way. Anonymous memory reads as zeros until it is written; the back end may provide it when it is touched.
//! Pages that several mappings share belong to an [`ObjectId`], which lives in the back end as well, for a file that is
//! mapped `MAP_SHARED` *is* those pages: `read` and `write` go there.
//!
//! **Time** is [`Backend::now`]: a function of the machine's own count. **Chance** comes from the seed in [`Setup`].
//!
//! **Determinism**: equal setups, equal calls, faults and ticks, and equal inputs between them give equal answers, changes
//! and outputs, in the same order. Nothing here depends on addresses of the host or on the order of a hash map.
//!
//! **Hostile guests**: no argument makes this panic, loop without end, or hold more memory than [`Setup::memory_max`] and
//! the bounds that the files name. What is not there is answered as Linux answers it, and counted in the [`Report`].
//!
//! # Map
//!
//! `arch` the x86-64 ABI; `kernel` the entry points above; `turn` one call of one task; `call`
//! which function answers which call; `desk` how somebody outside begins programs; `volume` folders that outlive the
//! machine. The rest is a concept each.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod ancillary;
pub mod arch;
mod backend;
mod call;
mod console;
mod cpu_timer;
pub mod desk;
mod epoll;
mod errno;
mod exec;
mod exit;
mod file;
mod futex;
mod inotify;
mod io;
mod ipc;
mod kernel;
mod locks;
mod map;
mod messages;
mod net;
mod netlink;
mod pidfd;
mod pipe;
mod process;
mod pty;
mod quick;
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
mod socket_ends;
mod socket_options;
mod splice;
mod system;
mod table;
mod task;
mod tcp;
mod terminal;
mod terminal_calls;
mod timer;
mod turn;
mod user;
mod vfs;
mod volume;
mod waits;

pub use arch::{Regs, Sys};
pub use backend::{
    Access, Backend, Fault, FaultKind, MapChange, NoMemory, ObjectId, Protection, SpaceId, TaskId,
};
pub use errno::Errno;
pub use exec::BadStart;
pub use kernel::{Image, Libos, Next, Setup, Volume};
pub use net::Card;
pub use quick::Quick;
pub use ranges::{Cut, Ranges};
pub use report::{Missing, Report};
pub use vfs::BadImage;
