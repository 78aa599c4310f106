//! Hands a copy of a machine to a forked child of the host process.
//!
//! The memory file is shared, so the child has to copy it. Invariant: no worker of the original runs meanwhile. The
//! replication loop does, so a large machine delays no heartbeat.

use super::*;
use crate::changes::{self};
use crate::process::{PoolKind, RESPONSE_TIMEOUT};
use pollux_runner_interface::memory_file::STATE;
use rustix::event::{PollFd, PollFlags, Timespec};
use std::io::PipeWriter;
use std::os::fd::{AsFd, AsRawFd, RawFd};

/// How long a detached thread may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);

/// A paused machine. It continues when both the parent and the child have dropped or consumed this value, or have exited.
pub struct ForkSource {
    metadata: SnapshotMetadata,
    memory: Arc<File>,
    files: WorkerFiles,
    pause: PipeWriter,
}

impl ForkSource {
    /// Returns the descriptors that must stay open in the child.
    #[must_use]
    pub fn fds(&self) -> Vec<RawFd> {
        let images = self.files.runner.image.parts.iter().chain(&self.files.root.parts);
        images.map(|(file, _)| file.as_raw_fd()).chain([self.memory.as_raw_fd(), self.pause.as_raw_fd()]).collect()
    }

    /// Copies the memory. Returns the function that starts the copy, with one worker and no thread.
    ///
    /// Fails if the new memory file cannot be created or filled. The function fails with `Process` or `Rejected` if
    /// the guest process cannot be started or refuses to resume.
    pub fn copy(self) -> io::Result<impl FnOnce() -> Result<NativeMachine, BuildError>> {
        let Self { metadata, memory, files, pause: _pause } = self;
        let memory = changes::duplicate(&memory, &[STATE])?;
        Ok(move || {
            let mut machine = NativeMachine::resume(metadata, memory, files, PoolKind::Forked)?;
            machine.trace(false);
            Ok(machine)
        })
    }
}

impl NativeMachine {
    /// Pauses the machine at its current step. Fails if a detached thread does not stop.
    pub fn pause_for_fork(&mut self) -> io::Result<ForkSource> {
        self.finish_run();
        let deadline = Instant::now() + STOP_TIMEOUT;
        for worker in self.report.detached.iter().filter_map(|detached| detached.worker.map(usize::from)) {
            while !self.pool.has_arrived(worker) {
                if Instant::now() >= deadline {
                    return Err(io::Error::other("a thread that computes has not stopped in time"));
                }
                self.pool.interrupt(worker);
                self.pool.wait_unless(|pool| pool.has_arrived(worker), &[], RESPONSE_TIMEOUT);
            }
        }
        // This also saves all registers in the memory file.
        let inputs = self.take_inputs();
        self.round_trip(&GuestRequest::ApplyInputs { inputs });
        let (reader, pause) = io::pipe()?;
        self.fork_pause = Some(reader);
        Ok(ForkSource {
            metadata: self.metadata(),
            memory: self.pool.memory.clone(),
            files: self.pool.files.clone(),
            pause,
        })
    }

    /// Waits briefly for the child that copies the memory. Returns whether there is none any more.
    pub(super) fn wait_for_fork(&mut self, watches_events: bool) -> bool {
        let control = if watches_events { self.event_fds.as_ref().map(|fds| fds.control.as_fd()) } else { None };
        self.fork_pause.take_if(|pause| {
            let fds = std::iter::once((*pause).as_fd()).chain(control);
            let mut fds = Vec::from_iter(fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
            let _ = rustix::event::poll(&mut fds, Timespec::try_from(RESPONSE_TIMEOUT).ok().as_ref());
            !fds[0].revents().is_empty()
        });
        self.fork_pause.is_none()
    }
}
