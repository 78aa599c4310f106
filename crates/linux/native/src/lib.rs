//! Native workloads: unmodified x86-64 Linux programs that run on the host CPU, with the library OS
//! (`pollux-libos`) in place of a kernel.
//!
//! The workload is a deterministic [`Machine`](pollux_machine::Machine). One task runs at a time, and all
//! external events take effect at *steps* (syscalls and traps). Between two steps, only the task's own
//! instructions change what it sees.
//!
//! ```text
//! host process                        sandboxed guest process
//!   NativeMachine (machine) ── ipc ──   serve ── core ── libos
//!                                                 │  └── platform: memory, vector registers
//!                                               sys::enter ── guest code
//! ```
//!
//! The host process uses `machine`, `config`, `process`, `initial`, `snapshot` and `ipc`. `memory_file`
//! defines the memory layout, `preemption` preempts CPU-bound threads, and `watchdog` reports threads that
//! cannot be preempted.
//!
//! The guest process uses `native/`: `core` is the run loop, `platform` the library OS backend, `patch`
//! rewrites syscall sites, `code` finds non-deterministic instructions, `cpu` emulates `cpuid`, and `sys`
//! holds all `unsafe` code.
mod config;
mod initial;
mod ipc;
mod machine;
mod memory_file;
mod memory_usage;
mod model;
mod output_hash;
mod preemption;
mod process;
mod progress;
mod snapshot;
mod watchdog;

/// Code that runs in the guest process. It requires an x86-64 host.
#[cfg(target_arch = "x86_64")]
mod native {
    pub(crate) mod code;
    pub(crate) mod core;
    pub(crate) mod cpu;
    pub(crate) mod patch;
    pub(crate) mod platform;
    pub(crate) mod serve;
    pub(crate) mod sys;
}

pub use ipc::run_if_guest_process;
pub use machine::{BuildError, NativeMachine};
pub use model::CpuModel;
#[cfg(target_arch = "x86_64")]
use native::{serve::serve, sys::program::reexec_without_aslr};
pub use process::{ROOT_IMAGE_OFFSET, find_guest_process};
pub use progress::ProgressProbe;
pub use snapshot::{NativeBuilder, PROBE_BYTES, RootLoader, SnapshotError, is_native};

/// Fuzzing entry point: decodes `bytes` as guest process responses and as an ELF file.
#[doc(hidden)]
pub fn fuzz_decoders(bytes: &[u8]) {
    let mut channel = ipc::IpcChannel::new(std::io::Cursor::new(bytes.to_vec()));
    while channel.receive::<ipc::GuestResponse>().is_ok() {}
    #[cfg(target_arch = "x86_64")]
    for position in patched_positions(bytes) {
        assert_eq!(bytes[position as usize - 1], 0x0f);
    }
}

/// For tests: returns the offsets of the bytes that are patched if all of an ELF file is mapped as executable.
#[doc(hidden)]
#[must_use]
#[cfg(target_arch = "x86_64")]
pub fn patched_positions(file: &[u8]) -> Vec<u64> {
    let reader = native::code::slice_reader(file);
    let sites = native::code::elf::find_sites_in_file(&reader, &reader, 0..file.len() as u64);
    sites.iter().flatten().map(|site| site.position).collect()
}

/// Fuzzing entry point: returns whether `bytes` parse as the snapshot of a running workload.
#[doc(hidden)]
#[must_use]
pub fn fuzz_snapshot(bytes: &[u8]) -> bool {
    snapshot::parses_as_snapshot(bytes)
}

/// Does nothing on hosts that cannot run guest code.
#[cfg(not(target_arch = "x86_64"))]
fn reexec_without_aslr(_words: &[&str]) {}

/// Rejects every machine on hosts that cannot run guest code.
#[cfg(not(target_arch = "x86_64"))]
fn serve(link: &mut ipc::IpcChannel<std::fs::File>) -> std::io::Result<()> {
    let (ipc::GuestRequest::Create { .. } | ipc::GuestRequest::Resume { .. }) = link.receive()? else { return Ok(()) };
    link.send(&ipc::GuestResponse::Rejected { reason: "native workloads require an x86-64 host".into() })
}
