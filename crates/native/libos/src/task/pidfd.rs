//! Process file descriptors (pidfds).
//!
//! A pidfd records the start time of its process, so it never refers to a later process with the same PID.
//!
//! Source: pidfd_open(2), pidfd_send_signal(2), pidfd_getfd(2).

use crate::backend::AddressSpaceId;
use crate::errno::Errno;
use crate::ids::{ProcessHandle, ProgramHandle};
use crate::task::Tasks;
use crate::task::process::Process;
use crate::wait_queue::Readiness;

impl Tasks {
    pub(crate) fn process_for_handle(&self, handle: ProcessHandle) -> Option<&Process> {
        self.processes.get(&handle.pid).filter(|process| process.started_ns == handle.started_ns)
    }

    pub(crate) fn process_ready(&self, handle: ProcessHandle) -> Readiness {
        Readiness::IN.when(self.process_for_handle(handle).is_none_or(|process| process.exit_status.is_some()))
    }

    /// Opens `/proc/PID/mem`. The file stays bound to the current program, or its opener could write to a later one that
    /// has more privileges.
    pub(crate) fn open_process_memory(&self, pid: u32) -> Result<ProgramHandle, Errno> {
        self.check_inspectable(pid)?;
        self.processes.get(&pid).map(program_handle).ok_or(Errno::ESRCH)
    }

    /// Returns `None` if the program has ended.
    pub(crate) fn space_of(&self, program: ProgramHandle) -> Option<AddressSpaceId> {
        let process = self.processes.get(&program.process.pid)?;
        (program_handle(process) == program && process.exit_status.is_none()).then_some(process.space)
    }
}

fn program_handle(process: &Process) -> ProgramHandle {
    let Process { id: pid, started_ns, exec_count, .. } = *process;
    ProgramHandle { process: ProcessHandle { pid, started_ns }, exec_count }
}
