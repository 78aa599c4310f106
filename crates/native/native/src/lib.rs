//! Native workloads: unmodified x86-64 Linux programs that run on the host CPU, with the library OS
//! (`pollux-libos`) in place of a kernel.
//!
//! A workload with one CPU is a deterministic [`Machine`](pollux_machine::Machine). One task runs at a time, and all
//! external events take effect at *steps* (syscalls and traps). Between two steps, only the task's own
//! instructions change what it sees. With several CPUs it is free-running, and only checkpoints can replicate it.
//!
//! ```text
//! replica: pollux-native      pollux-runner-interface      sandboxed workers: pollux-worker
//!   NativeMachine ─────────────────── mailbox ───────────────── serve ── core ── libos
//!                                                                         │  └── platform: memory, vector registers
//!                                                                       sys::enter ── guest code
//! ```
//!
//! This crate is the left side. It trusts nothing that a worker has written, and does not depend on `pollux-worker`.
//! `machine` drives the workers, which `process` spawns. `snapshot` and `changes` copy their memory. `watchdog` reports
//! threads that cannot be preempted.
#![forbid(unsafe_code)]

mod change_tracker;
mod changes;
mod child;
mod fork_server;
#[cfg(test)]
mod interface_tests;
mod interrupter;
mod machine;
mod mapped_pages;
mod memory_budget;
mod original;
mod outputs;
mod placement;
mod process;
mod progress;
mod snapshot;
mod watchdog;
mod worker_memory;

pub use machine::{BuildError, EventFds, ForkSource, ForkedCopy, NativeMachine, UpgradeResult};
pub use pollux_runner_interface::control_event::{ControlEvent, VolumeResize};
pub use pollux_runner_interface::image::Image;
pub use pollux_runner_interface::mailbox::is_lock_held;
pub use pollux_runner_interface::model::{CpuChoice, CpuModel};
pub use pollux_runner_interface::runner;
pub use pollux_runner_interface::stepping::{DebugStops, RunningThread, Stepped};
pub use process::{find_guest_process, set_failure_handler};
pub use progress::ProgressProbe;
pub use snapshot::{NativeBuilder, PROBE_BYTES, RootLoader, RunnerExtractor, SnapshotError, SnapshotReader, is_native};

use pollux_runner_interface::{ipc, mailbox, memory_file, preemption, write_log};

/// Fuzzing entry point: overwrites a mailbox and a write log with `bytes`, and reads them as the host process does.
#[doc(hidden)]
pub fn fuzz_mailbox(bytes: &[u8]) {
    let file = memory_file::create().expect("create the memory file");
    let mut mailbox = mailbox::Mailbox::open(&file).expect("map the mailbox");
    mailbox.corrupt(bytes);
    let holder = mailbox.get(mailbox::Word::Holder) as usize;
    let _ = (mailbox.is_in_state(holder, mailbox::WorkerState::Arrived), mailbox.read::<ipc::GuestResponse>(None));
    let _ = mailbox.take_queued::<ipc::RunReport>(mailbox::Queue::Reports, &mut 0);
    mailbox.trim(&file);
    let log = write_log::WriteLog::open(&file).expect("map the write log");
    let mut tracker = change_tracker::ChangeTracker::start(&file, Default::default()).expect("start tracking");
    log.corrupt(bytes);
    tracker.collect(&file).expect("read the write log");
    tracker.take_changes(&file, false).expect("list the changes");
}

/// Fuzzing entry point: decodes `bytes` as a logged event, as a backup's page hashes, and as a checkpoint.
#[doc(hidden)]
pub fn fuzz_decoders(bytes: &[u8]) {
    let _ = changes::Pages::decode(bytes.into());
    let _ = ControlEvent::decode(bytes);
    let _ = preemption::PageHashes::decode(bytes);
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

/// Fuzzing entry point: returns whether `bytes` parse as the snapshot of a workload.
#[doc(hidden)]
#[must_use]
pub fn fuzz_snapshot(bytes: &[u8]) -> bool {
    snapshot::parses_as_snapshot(bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn random_responses_never_panic() {
        let mut state = 1u64;
        let mut rng = || {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 33) as usize
        };
        for _ in 0..20_000 {
            let len = rng() % 64;
            let payload: Vec<u8> = (0..len).map(|_| (rng() % [3, 16, 256][rng() % 3]) as u8).collect();
            let words = [0, 0, len as u32, 0, 0, 0, 0, 0].map(u32::to_le_bytes);
            crate::fuzz_mailbox(&[words.as_flattened(), &payload].concat());
        }
    }
}
