//! Linux seen from outside, with no help from the guest and no file from the user (DESIGN 9).
//!
//! ```text
//!  Look (memory and registers at one instant)
//!    └► coreinfo: a page that every kernel fills ─► symbols (kallsyms) ─► btf (the kernel's own types)
//!         └► Kernel ─► Record: a structure in the guest, its fields by name
//!              └► processes, modules, mounts, files, sockets, stacks, the log, pressure
//! ```
//!
//! Invariants: no offset of a structure is written down here, the kernel's BTF says each; and nothing that the guest
//! writes makes this panic, loop or fill the host's memory: every read counts against one bound
//! ([`look::WORK_MAX`]), every list is followed to each of its members once.
//!
//! Not here: how the memory gets here (`pollux-host`), how a view looks on a terminal (`pollux`).
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod btf;
mod constants;
mod coreinfo;
pub mod detect;
mod facts;
pub mod file;
pub mod hart;
mod kernel;
pub mod log;
pub mod look;
pub mod mapping;
pub mod module;
pub mod mount;
pub mod paging;
pub mod proc;
pub mod process;
mod record;
pub mod socket;
pub mod stack;
mod symbols;
pub mod system;

pub use facts::{Facts, Known};
pub use kernel::{Kernel, NotLinux};
pub use look::{Frozen, Look, Registers};
pub use record::Record;
