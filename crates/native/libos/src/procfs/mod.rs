//! The text of the files in `/proc` and `/sys`.
//!
//! `process` and `system` generate the text of files when they are read. It depends only on the machine's state, so it
//! is identical on every replica.
//!
//! Source: proc(5), proc_pid(5).

mod cpu;
mod devices;
mod process;
mod system;

pub(crate) use cpu::{all_cache_files, cpu_info};
pub(crate) use system::{FILE_SYSTEM_TYPES, SystemFile, system_entries, system_files};
