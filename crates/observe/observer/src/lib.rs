//! Virtual machine introspection for Linux guests, without an agent or debug files.
//!
//! ```text
//! MemoryView (memory and registers at one instant)
//!   └► VMCOREINFO ─► symbols (kallsyms) ─► types (BTF)
//!        └► Kernel ─► Record: a guest structure, with fields by name
//!             └► processes, modules, mounts, files, sockets, stacks, log, pressure
//! ```
//!
//! [`detect`] also serves native workloads, and [`unwind`] reads their stacks. [`expression`] and [`dynamic_symbols`]
//! locate a value in a process of either kind.
//!
//! Invariants: every field offset comes from the kernel's BTF. No guest data causes a panic, an endless loop or
//! unbounded allocation: all reads share one budget ([`view::READ_BUDGET_BYTES`]), and each list node is visited once.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod btf;
mod constants;
mod coreinfo;
pub mod detect;
pub mod dynamic_symbols;
pub mod expression;
mod file;
mod guest_view;
pub mod hart;
mod kernel;
mod kernel_info;
mod log;
mod mapping;
pub mod module;
mod mount;
pub mod paging;
pub mod proc;
mod process;
mod process_memory;
mod record;
mod socket;
pub mod stack;
mod symbols;
mod system;
pub mod unwind;
pub mod view;
mod x86;

pub use kernel::{InspectError, Kernel};
pub use kernel_info::{CachedKernelInfo, KernelInfo};
pub use record::Record;
pub use view::{MemoryView, Registers, SnapshotView};
