//! What the workers of a machine with several CPUs do with each other outside the heap: interrupts, and the clock.
//!
//! ```text
//! Computing ── another worker ──► Interrupted ── signal from `interrupter` ──► Arrived ── lock ──► Computing or Waiting
//! ```
//!
//! Invariant: a worker enters `Computing` only while it holds the lock. One that has stopped thus stays stopped for as long as
//! another holds it.

use crate::sys::{enter, memory};
use pollux_runner_interface::mailbox::{Mailbox, WideWord, Word, WorkerState, wait_while, wake_one};
use pollux_types::VirtTime;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

const COMPUTING: u32 = WorkerState::Computing as u32;
const INTERRUPTED: u32 = WorkerState::Interrupted as u32;

#[inline]
pub(crate) fn mailbox() -> &'static Mailbox {
    static MAILBOX: OnceLock<Mailbox> = OnceLock::new();
    MAILBOX.get_or_init(|| Mailbox::open(memory::file()).expect("map the mailbox"))
}

/// Wakes the host process if it waits on its pipe.
pub(crate) fn wake_host(mailbox: &Mailbox) {
    if mailbox.word(Word::HostWaits).swap(0, SeqCst) != 0 {
        // An error means that the host process has exited, which another thread handles.
        let _ = rustix::io::write(rustix::stdio::stdin(), &[0]);
    }
}

/// Announces that this process, the worker `own`, is about to release the lock and run guest code.
pub(crate) fn enter_guest(own: usize) {
    enter::clear_exit_request();
    mailbox().state(own).store(COMPUTING, SeqCst);
}

/// Announces that it has stopped.
pub(crate) fn leave_guest(own: usize) {
    let state = mailbox().state(own);
    if state.swap(WorkerState::Arrived as u32, SeqCst) == INTERRUPTED {
        wake_one(state);
    }
}

/// Makes each of `workers` that runs guest code take the lock soon.
pub(crate) fn interrupt(workers: impl Iterator<Item = usize>) {
    let mailbox = mailbox();
    let mut needs_signal = false;
    for worker in workers {
        needs_signal |= mailbox.state(worker).compare_exchange(COMPUTING, INTERRUPTED, SeqCst, SeqCst).is_ok();
    }
    if needs_signal && mailbox.word(Word::Interrupts).swap(1, SeqCst) == 0 {
        wake_one(mailbox.word(Word::Interrupts));
    }
}

/// Returns when none of `workers` runs guest code. The caller must hold the lock.
pub(crate) fn stop(workers: impl Iterator<Item = usize> + Clone) {
    if workers.clone().next().is_none() {
        return;
    }
    interrupt(workers.clone());
    for worker in workers {
        while mailbox().is_in_state(worker, WorkerState::Interrupted) {
            wait_while(mailbox().state(worker), INTERRUPTED, None);
        }
    }
}

/// Returns the virtual time at which the host's clock shows `host_ns`, or `at_least`, or the latest time that any worker has
/// read. The first call in a process must not come from the fast path.
#[inline]
pub(crate) fn read_time(host_ns: u64, at_least: VirtTime) -> VirtTime {
    let mailbox = mailbox();
    let since_origin_ns = host_ns.wrapping_sub(mailbox.wide_word(WideWord::ClockOrigin).load(Relaxed));
    // An estimate of the host's clock may be slightly before the origin.
    let own_ns = since_origin_ns.cast_signed().max(0).cast_unsigned().max(at_least.0);
    VirtTime(mailbox.wide_word(WideWord::Time).fetch_max(own_ns, SeqCst).max(own_ns))
}
