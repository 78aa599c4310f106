//! The host side of a machine with several CPUs.
//!
//! Its guest keeps running while the host process does other work. A run only exchanges inputs and outputs with the control
//! worker, and ends at once. Between runs, [`Machine::run`] waits until the guest needs attention.
//!
//! Invariant: the guest is suspended before any other request, so that each sees one instant.

use super::*;
use pollux_runner_interface::mailbox::WideWord;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering::SeqCst;

/// A guest that needs no attention reports this often, for its memory limit and its status.
const REPORT_INTERVAL: Duration = Duration::from_millis(5);

impl NativeMachine {
    pub(super) fn is_parallel(&self) -> bool {
        self.libos_config.cpus > 1
    }

    /// Waits until the next run is due. Returns `false` if the caller has an event first.
    pub(super) fn wait_for_attention(&mut self) -> bool {
        if !self.is_active || !self.inputs.is_empty() {
            return true;
        }
        let due_at = self.reported_at + REPORT_INTERVAL;
        let fds = self.event_fds.as_ref().map_or([None; 2], |fds| [Some(fds.control.as_fd()), Some(fds.nic.as_fd())]);
        let return_at = self.next_run.wait_deadline.map_or(due_at, |deadline| deadline.min(due_at));
        self.pool.wait_unless(WorkerPool::needs_attention, &fds, return_at.saturating_duration_since(Instant::now()));
        self.pool.needs_attention() || Instant::now() >= due_at
    }

    /// Tells the CPUs how their clock relates to the host's. Without a target, it continues from the machine's time.
    pub(super) fn publish_clock(&self) {
        let continued =
            (!self.is_active).then(|| pollux_runner_interface::sys::monotonic_ns().wrapping_sub(self.time().0));
        if let Some(origin_ns) = self.next_run.clock_origin_ns.or(continued) {
            self.pool.mailbox.wide_word(WideWord::ClockOrigin).store(origin_ns, SeqCst);
        }
    }

    /// Implements [`Machine::suspend`].
    pub(super) fn stop_cpus(&mut self) {
        if !self.is_parallel() {
            return;
        }
        self.finish_run();
        if self.is_active {
            self.send_run(self.steps, true);
            self.finish_run();
            // The caller may have inputs that wake the guest.
            if self.report.reason != RunnerStop::Halted {
                self.report.reason = RunnerStop::Limit;
            }
        }
    }
}
