//! The main loops of the workers of a machine with several CPUs. See `core::parallel`.

use super::{Release, Worker};
use crate::core::{Core, Wakeups};
use crate::platform::{CONTROL_WORKER, UnlockedCopies};
use crate::sys::heap::with_machine_heap;
use crate::sys::memory::MappedRootImage;
use crate::{lock, peers};
use pollux_runner_interface::ipc::GuestResponse;
use pollux_runner_interface::mailbox::{Word, WorkerState, wait_while};
use std::io;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

const WAITING: u32 = WorkerState::Waiting as u32;

impl Worker {
    /// Returns only after an error.
    pub(super) fn serve_in_parallel(&mut self, root: MappedRootImage) -> io::Result<()> {
        if self.index == CONTROL_WORKER {
            return self.control(root);
        }
        // A CPU may be waiting for a worker.
        self.wake(&Wakeups { needs_attention: true, ..Wakeups::default() });
        let mut copies = UnlockedCopies::new();
        loop {
            self.mailbox.wait_for_token(self.index);
            if self.has_request() {
                self.mailbox.state(self.index).store(WAITING, SeqCst);
                let core = self.lock()?;
                self.serve_request(core)?;
            } else {
                self.run_cpu(&mut copies)?;
            }
            root.release_copied_pages();
        }
    }

    /// Takes the lock. The result is valid until [`Worker::unlock`].
    fn lock(&mut self) -> io::Result<&'static mut Core> {
        lock::lock(self.mailbox.word(Word::Lock));
        self.mailbox.word(Word::LockOwner).store(self.index as u32, Relaxed);
        self.open_machine()
    }

    fn unlock(&self) {
        lock::unlock(self.mailbox.word(Word::Lock));
    }

    fn wake(&self, wakeups: &Wakeups) {
        if wakeups.wakes_control_worker {
            self.mailbox.give_token(CONTROL_WORKER);
        }
        for &worker in wakeups.workers.iter().flatten() {
            self.mailbox.give_token(worker.into());
        }
        if wakeups.needs_attention && self.mailbox.word(Word::Attention).swap(1, SeqCst) == 0 {
            self.wake_host();
        }
    }

    fn has_request(&self) -> bool {
        self.mailbox.get(Word::Holder) as usize == self.index
            && self.mailbox.get(Word::Requests) != self.mailbox.get(Word::Responses)
    }

    /// Serves the next request, and releases the lock. If that starts a run, returns `false` and keeps the lock instead.
    fn serve_request(&mut self, core: &mut Core) -> io::Result<bool> {
        let request = self.receive()?;
        let Some(release) = self.handle(core, request)? else { return Ok(false) };
        with_machine_heap(|| _ = core.saved_platform());
        match release {
            Release::Respond(response, next) => {
                self.store_response(response)?;
                self.unlock();
                self.announce_response(next);
            }
            Release::Pass(next, _) => {
                self.unlock();
                self.pass_token(next, None)?;
            }
        }
        Ok(true)
    }

    /// Runs guest code for as long as this worker has a CPU.
    fn run_cpu(&mut self, copies: &mut UnlockedCopies) -> io::Result<()> {
        let mut exit = None;
        loop {
            let core = self.lock()?;
            let outcome = with_machine_heap(|| core.run_cpu(exit, &mut self.host_clock, copies));
            match outcome.thread {
                Some(_) => peers::enter_guest(self.index),
                None => self.mailbox.state(self.index).store(WAITING, SeqCst),
            }
            self.unlock();
            self.wake(&outcome.wakeups);
            let Some(thread) = outcome.thread else { return Ok(()) };
            copies.run();
            exit = Some(thread.run(&mut self.host_clock));
            peers::leave_guest(self.index);
        }
    }

    /// Serves the requests, and fires the guest's timers.
    fn control(&mut self, root: MappedRootImage) -> io::Result<()> {
        let mut is_active = false;
        let mut timeout = None;
        loop {
            root.release_copied_pages();
            wait_while(self.mailbox.state(self.index), WAITING, timeout);
            self.mailbox.state(self.index).store(WAITING, SeqCst);
            // The host process may be reading the memory file of a machine that is not active.
            if !is_active && !self.has_request() {
                continue;
            }
            let core = self.lock()?;
            if !core.is_running() && self.has_request() && self.serve_request(core)? {
                continue;
            }
            let outcome = with_machine_heap(|| core.control(&mut self.host_clock));
            is_active = outcome.is_active;
            timeout = outcome.timeout;
            if let Some(reason) = outcome.stop {
                self.mailbox.set(Word::Attention, 0);
                self.store_response(GuestResponse::Ran(core.report(reason)))?;
            }
            self.unlock();
            self.wake(&outcome.wakeups);
            if outcome.stop.is_some() {
                self.announce_response(self.index);
            }
        }
    }
}
