//! The code that runs in the sandboxed workers of a native workload, beside the guest, and the launcher that starts them.
//!
//! `core` is the run loop, `platform` the library OS backend, `patch` rewrites syscall sites, `counter` makes loops take
//! steps, `code` finds non-deterministic instructions, and `hot_instruction` makes frequent ones cheap. `sys` holds all
//! `unsafe` code.
//!
//! The replica's side is `pollux-native`. Neither crate depends on the other. This one is empty unless the host is x86-64.
#![cfg(target_arch = "x86_64")]

mod call_counter;
mod clean_pages;
mod clock;
mod code;
mod core;
mod counter;
mod file_writes;
mod generator;
mod host_clock;
mod host_cpu;
mod hot_instruction;
mod lock;
mod original;
mod patch;
mod peers;
mod platform;
mod serve;
mod sys;
mod tracking;
mod unfilled;
mod written_pages;

pub use crate::core::{Core, StateEncoding};
pub use serve::run_worker;

use pollux_runner_interface::launch::{GUEST_PROCESS_ARG, Role};

/// Becomes a worker and never returns, if this process was spawned as one. A program that uses `NativeMachine`
/// must call this first in `main`.
pub fn run_if_guest_process() {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|mode| mode == GUEST_PROCESS_ARG)
        && let Some(role) = args.next().and_then(|arg| Role::from_arg(arg.to_str()?))
        && let Some(sizes) = args.map(|arg| arg.to_str()?.parse().ok()).collect::<Option<Vec<_>>>()
    {
        let Err(error) = sys::launcher::launch(role, &sizes);
        eprintln!("cannot launch the runner: {error}");
        std::process::exit(1);
    }
}

/// Returns what this host's CPU offers to native workloads.
#[must_use]
pub fn host_cpu_features() -> pollux_types::CpuFeatures {
    host_cpu::host_cpu().features()
}

/// For tests: returns the offsets of the bytes that are patched if all of an ELF file is mapped as executable, and
/// the offsets of the pages in which the CPU must trap the time-stamp instructions instead.
#[doc(hidden)]
#[must_use]
pub fn patched_positions(file: &[u8]) -> (Vec<u64>, std::collections::BTreeSet<u64>) {
    let reader = code::slice_reader(file);
    let sites = code::elf::find_sites_in_file(&reader, &reader, 0..file.len() as u64, Default::default());
    let sites = sites.unwrap_or_default();
    (sites.patches.iter().map(|site| site.position).collect(), sites.uncertain_pages)
}

/// Fuzzing entry point: scans `bytes` as an ELF file.
#[doc(hidden)]
pub fn fuzz_code(bytes: &[u8]) {
    generator::Generator::in_file(&code::slice_reader(bytes));
    hot_instruction::movable_instruction(bytes, bytes.len() / 2);
    for position in patched_positions(bytes).0 {
        assert!(matches!(bytes[position as usize - 1], 0x0f | 0xf3));
    }
}
