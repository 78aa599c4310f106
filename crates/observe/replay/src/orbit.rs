//! Runs an Orbit task, a guest function executed in a copy of the machine, until it returns or exceeds a limit (Jing and
//! Huang, OSDI 2022).
//!
//! Invariant: only data that the task sends through its virtio port leaves the copy, and only if the task returns.
//!
//! `pollux-replica` creates the copy and enforces the time limit. The guest's library is in `guests/orbit`.

use crate::isolated::{BaseDisks, IsolatedVm, RunResult, STEP_NS};
use alloc::vec::Vec;
use pollux_codec::orbit::{COPY, GuestMessage, LineReader, MAX_RESULT_BYTES, TaskLimits, TaskOutcome, TaskStatus};
use pollux_machine::Machine;
use pollux_types::ConsoleId;

/// The number of steps between checks of the task's output and limits.
const SLICE_STEPS: u64 = 50_000;

/// Runs the task in a copy whose last step requested the task on `port`. `written_pages` returns the 4 KiB pages of memory
/// that the copy has written.
pub fn run<D: BaseDisks, M: Machine>(
    vm: &mut IsolatedVm<D, M>,
    port: ConsoleId,
    limits: TaskLimits,
    written_pages: impl Fn(&M) -> usize,
) -> TaskOutcome {
    // The guest reads the port only once, directly after its call.
    if vm.machine().console_capacity(port) == 0 {
        return TaskStatus::Refused.into();
    }
    vm.select_console(port);
    vm.write_console(&[COPY]);
    let reboots_before = vm.machine().reboot_count();
    let mut reader = LineReader::default();
    let mut data = Vec::new();
    let mut task_result = None;
    loop {
        let result = vm.run_for(SLICE_STEPS * STEP_NS, limits.steps.saturating_sub(vm.steps()));
        reader.push(&vm.take_console_output(), |message| match message {
            _ if task_result.is_some() => {}
            GuestMessage::Data(chunk) => data.extend(chunk),
            GuestMessage::Returned(value) => task_result = Some(Ok(value)),
            GuestMessage::Crashed(status) => task_result = Some(Err(status)),
            GuestMessage::Open | GuestMessage::Call { .. } | GuestMessage::Cancel(_) | GuestMessage::Fetch(_) => {}
        });
        let pages = written_pages(vm.machine()) + vm.written_blocks();
        return match task_result {
            None if result == RunResult::Halted || vm.machine().reboot_count() != reboots_before => {
                TaskStatus::Crashed.into()
            }
            _ if pages as u64 > limits.pages || data.len() > MAX_RESULT_BYTES => TaskStatus::PageLimit.into(),
            Some(Ok(value)) => TaskOutcome { status: TaskStatus::Returned, value, data },
            Some(Err(value)) => TaskOutcome { value, ..TaskStatus::Crashed.into() },
            None if result == RunResult::StepLimit => TaskStatus::StepLimit.into(),
            None => continue,
        };
    }
}
