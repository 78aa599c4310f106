//! Native workloads: unmodified x86-64 Linux programs that run on the host CPU, with the library OS
//! (`pollux-libos`) in place of a kernel.
//!
//! A workload with one CPU is a deterministic [`Machine`](pollux_machine::Machine). One task runs at a time, and all
//! external events take effect at *steps* (syscalls and traps). Between two steps, only the task's own
//! instructions change what it sees. With several CPUs it is free-running, and only checkpoints can replicate it.
//!
//! ```text
//! host process                            sandboxed workers
//!   NativeMachine (machine) ── mailbox ──   serve ── core ── libos
//!                                                     │  └── platform: memory, vector registers
//!                                                   sys::enter ── guest code
//! ```
//!
//! `host/` is the left side and `sandbox/` the right one. Neither imports the other. They share the remaining modules:
//! `ipc` defines the messages, `memory_file` the memory layout, and `preemption` how CPU-bound threads give way. The two
//! `sys` modules hold all `unsafe` code.
#![cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "the runner uses the other side of the mailbox"))]

mod clock_advance;
mod config;
mod control_event;
mod cpu;
mod host;
mod image;
mod ipc;
mod mailbox;
mod memory_file;
mod memory_usage;
mod model;
mod output_hash;
mod preemption;
pub mod runner;
#[cfg(target_arch = "x86_64")]
mod sandbox;
mod stepping;
mod sys;
mod write_log;

pub use control_event::{ControlEvent, VolumeResize};
pub use host::machine::{BuildError, EventFds, ForkSource, NativeMachine, UpgradeResult};
pub use host::process::{find_guest_process, run_if_guest_process, set_failure_handler};
pub use host::progress::ProgressProbe;
pub use host::snapshot::{
    NativeBuilder, PROBE_BYTES, RootLoader, RunnerExtractor, SnapshotError, SnapshotReader, is_native,
};
pub use image::Image;
pub use mailbox::is_lock_held;
pub use model::{CpuChoice, CpuModel};
#[cfg(target_arch = "x86_64")]
pub use sandbox::core::{Core, StateEncoding};
#[cfg(target_arch = "x86_64")]
pub use sandbox::serve::run_worker;
#[cfg(target_arch = "x86_64")]
use sandbox::sys::launcher::launch;
pub use stepping::{DebugStops, RunningThread, Stepped};

/// Returns what this host's CPU offers to native workloads, or `None` if it is not an x86-64 CPU.
#[must_use]
pub fn host_cpu_features() -> Option<pollux_types::CpuFeatures> {
    #[cfg(target_arch = "x86_64")]
    return Some(sandbox::host_cpu::host_cpu().features());
    #[cfg(not(target_arch = "x86_64"))]
    None
}

/// Fuzzing entry point: overwrites a mailbox and a write log with `bytes`, and reads them as the host process does.
#[doc(hidden)]
pub fn fuzz_mailbox(bytes: &[u8]) {
    let file = memory_file::create().expect("create the memory file");
    let mut mailbox = mailbox::Mailbox::open(&file).expect("map the mailbox");
    mailbox.corrupt(bytes);
    let holder = mailbox.get(mailbox::Word::Holder) as usize;
    let _ = (mailbox.is_in_state(holder, mailbox::WorkerState::Arrived), mailbox.read::<ipc::GuestResponse>(None));
    mailbox.trim(&file);
    let log = write_log::WriteLog::open(&file).expect("map the write log");
    let mut tracker = host::change_tracker::ChangeTracker::start(&file, Default::default()).expect("start tracking");
    log.corrupt(bytes);
    tracker.collect(&file).expect("read the write log");
    tracker.take_changes(&file, false).expect("list the changes");
}

/// Fuzzing entry point: decodes `bytes` as a logged event, as a backup's page hashes, as a checkpoint and as an ELF file.
#[doc(hidden)]
pub fn fuzz_decoders(bytes: &[u8]) {
    let _ = host::changes::Pages::decode(bytes.into());
    let _ = ControlEvent::decode(bytes);
    let _ = preemption::PageHashes::decode(bytes);
    #[cfg(target_arch = "x86_64")]
    for position in patched_positions(bytes).0 {
        assert!(matches!(bytes[position as usize - 1], 0x0f | 0xf3));
    }
}

/// Fuzzing entry point: parses `bytes` as a runner's file, and as a request to a runner.
#[doc(hidden)]
pub fn fuzz_runner(bytes: &[u8]) {
    let _ = postcard::from_bytes::<ipc::GuestRequest>(bytes);
    for runner::elf::Segment { memory, file, .. } in runner::elf::parse(bytes).into_iter().flat_map(|it| it.segments) {
        assert!(memory.end <= runner::MAX_RUNNER_BYTES && file.end <= bytes.len() as u64);
        assert!(file.end - file.start <= memory.end - memory.start);
    }
}

/// For tests: returns the offsets of the bytes that are patched if all of an ELF file is mapped as executable, and
/// the offsets of the pages in which the CPU must trap the time-stamp instructions instead.
#[doc(hidden)]
#[must_use]
#[cfg(target_arch = "x86_64")]
pub fn patched_positions(file: &[u8]) -> (Vec<u64>, std::collections::BTreeSet<u64>) {
    let reader = sandbox::code::slice_reader(file);
    let sites = sandbox::code::elf::find_sites_in_file(&reader, &reader, 0..file.len() as u64, Default::default());
    let sites = sites.unwrap_or_default();
    (sites.patches.iter().map(|site| site.position).collect(), sites.uncertain_pages)
}

/// Fuzzing entry point: returns whether `bytes` parse as the snapshot of a workload.
#[doc(hidden)]
#[must_use]
pub fn fuzz_snapshot(bytes: &[u8]) -> bool {
    host::snapshot::parses_as_snapshot(bytes)
}

/// Rejects every machine on hosts that cannot run guest code.
#[cfg(not(target_arch = "x86_64"))]
fn launch(_role: host::process::Role, _sizes: &[u64]) -> std::io::Result<std::convert::Infallible> {
    Err(std::io::Error::other("native workloads require an x86-64 host"))
}
