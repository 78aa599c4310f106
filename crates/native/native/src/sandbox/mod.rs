//! The code that runs in the sandboxed workers, beside the guest. It requires an x86-64 host.
//!
//! `core` is the run loop, `platform` the library OS backend, `patch` rewrites syscall sites, `counter` makes loops take
//! steps, `code` finds non-deterministic instructions, and `cpu` emulates `cpuid`.

mod call_counter;
mod clean_pages;
mod clock;
pub(crate) mod code;
pub(crate) mod core;
pub(crate) mod counter;
mod file_writes;
mod host_clock;
pub(crate) mod host_cpu;
mod lock;
pub(crate) mod patch;
mod peers;
pub(crate) mod platform;
pub(crate) mod serve;
pub(crate) mod sys;
mod tracking;
mod unfilled;
mod written_pages;
