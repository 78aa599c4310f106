//! A thread of the host process that sends the signals with which the workers of a machine with several CPUs interrupt each
//! other. Their sandbox allows no signals, and the replication loop may be busy.
//!
//! Invariant: whatever the mailbox contains, only the machine's own workers get a signal.

use pollux_runner_interface::mailbox::{Mailbox, Word, WorkerState, wait_while, wake_one};
use pollux_runner_interface::sys::{SchedulingHint, set_scheduling_hint};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// A signal has no effect if it arrives in the return path of a stub, so it is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_millis(2);

/// The PIDs of the workers, by index. A worker must leave the list before it is reaped.
#[derive(Clone, Default)]
pub(crate) struct WorkerPids(Arc<Mutex<Vec<Pid>>>);

impl WorkerPids {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<Pid>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Shared {
    mailbox: Mailbox,
    pids: WorkerPids,
    is_stopping: AtomicBool,
}

/// The thread, which ends on drop. The workers must have exited by then, or they could keep it asleep.
pub(crate) struct Interrupter {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Shared {
    /// Returns whether any worker has asked for a signal.
    fn send_signals(&self) -> bool {
        let mut has_sent = false;
        for (worker, &pid) in self.pids.lock().iter().enumerate() {
            if self.mailbox.is_in_state(worker, WorkerState::Interrupted) {
                // The replication loop notices a worker that has exited.
                let _ = kill_process(pid, Signal::VTALARM);
                has_sent = true;
            }
        }
        has_sent
    }

    fn run(&self) {
        set_scheduling_hint(None, SchedulingHint::Urgent);
        loop {
            self.mailbox.set(Word::Interrupts, 0);
            if self.is_stopping.load(SeqCst) {
                return;
            }
            let timeout = self.send_signals().then_some(REPEAT_INTERVAL);
            wait_while(self.mailbox.word(Word::Interrupts), 0, timeout);
        }
    }
}

impl Interrupter {
    pub(crate) fn start(memory: &File, pids: WorkerPids) -> io::Result<Self> {
        let shared = Arc::new(Shared { mailbox: Mailbox::open(memory)?, pids, is_stopping: AtomicBool::new(false) });
        let own = shared.clone();
        let thread = std::thread::Builder::new().name("interrupter".into()).spawn(move || own.run())?;
        Ok(Self { shared, thread: Some(thread) })
    }
}

impl Drop for Interrupter {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, SeqCst);
        self.shared.mailbox.set(Word::Interrupts, 1);
        wake_one(self.shared.mailbox.word(Word::Interrupts));
        if let Some(thread) = self.thread.take() {
            // The thread has already reported its own panic.
            let _ = thread.join();
        }
    }
}
