//! Process file descriptors (pidfds).
//!
//! A pidfd records the start time of its process, so it never refers to a later process with the same PID.
//!
//! Source: pidfd_open(2), pidfd_send_signal(2), pidfd_getfd(2).

use crate::ids::ProcessHandle;
use crate::kernel::Libos;
use crate::task::process::Process;
use crate::wait_queue::Readiness;

impl Libos {
    pub(crate) fn process_for_handle(&self, handle: ProcessHandle) -> Option<&Process> {
        self.processes.get(&handle.pid).filter(|process| process.started_ns == handle.started_ns)
    }

    pub(crate) fn process_ready(&self, handle: ProcessHandle) -> Readiness {
        Readiness::IN.when(self.process_for_handle(handle).is_none_or(|process| process.exit_status.is_some()))
    }
}
