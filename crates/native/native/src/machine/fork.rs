//! Hands a copy of a machine to a forked child of the host process.
//!
//! The memory file is shared, so the child has to copy it: the heap at once, and the guest memory when it is needed
//! ([`crate::original`]). Invariant: no worker of the original runs while the child may read its file. The replication
//! loop does, so a large machine delays no heartbeat.

use super::*;
use crate::changes::{self, HEAP_RANGE};
use crate::original::PausedMemory;
use crate::process::RESPONSE_TIMEOUT;
use rustix::event::{PollFd, PollFlags, Timespec};
use std::os::fd::{AsFd, AsRawFd, RawFd};

/// How long a detached thread may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);

/// A paused machine. It continues when the parent has dropped this value, and the child no longer needs its memory or has
/// exited.
pub struct ForkSource {
    metadata: SnapshotMetadata,
    memory: PausedMemory,
    files: WorkerFiles,
}

/// The copy of a machine in the child, before its start.
pub struct ForkedCopy {
    metadata: SnapshotMetadata,
    memory: File,
    original: Original,
    files: WorkerFiles,
}

impl ForkSource {
    /// Returns the descriptors that must stay open in the child.
    #[must_use]
    pub fn fds(&self) -> Vec<RawFd> {
        let images = self.files.runner.image.parts.iter().chain(&self.files.root.parts);
        let PausedMemory { file, pause } = &self.memory;
        images.map(|(file, _)| file.as_raw_fd()).chain([file.as_raw_fd(), pause.as_raw_fd()]).collect()
    }

    /// Copies the state of the library OS. `on_copied` runs if and when all guest memory has followed.
    ///
    /// Fails if the new memory file cannot be created or filled.
    pub fn copy(self, on_copied: fn()) -> io::Result<ForkedCopy> {
        let memory = changes::duplicate(&self.memory.file, &[HEAP_RANGE])?;
        let original = Original::new(self.memory, on_copied)?;
        Ok(ForkedCopy { metadata: self.metadata, memory, original, files: self.files })
    }
}

impl ForkedCopy {
    /// Copies all guest memory now, so that the original continues. Fails if the memory file cannot be filled.
    pub fn copy_guest_memory(&mut self) -> io::Result<()> {
        self.original.copy_all(&self.memory)
    }

    /// Starts the copy, with one worker and no thread.
    ///
    /// Fails with `Process` or `Rejected` if the guest process cannot be started or refuses to resume.
    pub fn start(self) -> Result<NativeMachine, BuildError> {
        let mut machine = NativeMachine::resume(self.metadata, self.memory, self.files, Some(self.original))?;
        machine.trace(false);
        Ok(machine)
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
            memory: PausedMemory { file: self.pool.memory.clone(), pause },
            files: self.pool.files.clone(),
        })
    }

    /// Returns [`NativeMachine::allocated_bytes`] without the guest memory that has been copied from an original.
    #[must_use]
    pub fn own_bytes(&self) -> u64 {
        let copied_bytes = self.pool.original.as_ref().map_or(0, Original::copied_bytes);
        self.allocated_bytes().saturating_sub(copied_bytes)
    }

    /// Lets the original of this copy continue at once. The copy must not run again.
    pub fn release_original(&mut self) {
        self.pool.original = None;
    }

    /// Waits briefly for the child that reads the memory. Returns whether there is none any more.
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
