//! The lock of the library OS in a machine with several CPUs. It is a futex in the mailbox, because the workers are processes.
//!
//! A worker that makes one syscall after another would usually get the lock again before a sleeping one has woken. A waiter
//! that has to sleep twice therefore gets the lock reserved.
//!
//! Source: Drepper, "Futexes Are Tricky" (2011), section 6.

use pollux_runner_interface::mailbox::{wait_while, wake_one};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

const FREE: u32 = 0;
const LOCKED: u32 = 1;
/// Locked, and some worker may sleep.
const CONTENDED: u32 = 2;
/// Locked, and some worker sleeps for the second time.
const STARVING: u32 = 3;
/// Free, but only for a worker that has slept.
const RESERVED: u32 = 4;
/// Most syscalls end within so many `pause` instructions, which take about as long as sleeping and waking.
const SPINS: u32 = 200;

fn replace(word: &AtomicU32, old: u32, new: u32) -> bool {
    word.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
}

pub(crate) fn lock(word: &AtomicU32) {
    let mut has_slept = false;
    let mut spins = 0;
    loop {
        let state = word.load(Relaxed);
        if state == FREE || (state == RESERVED && has_slept) {
            // A worker that was woken must wake the next.
            if replace(word, state, if has_slept { CONTENDED } else { LOCKED }) {
                return;
            }
        } else if spins < SPINS {
            spins += 1;
            std::hint::spin_loop();
        } else {
            let waiting = match state {
                RESERVED | STARVING => state,
                _ if has_slept => STARVING,
                _ => CONTENDED,
            };
            if replace(word, state, waiting) {
                wait_while(word, waiting, None);
                has_slept = true;
                spins = 0;
            }
        }
    }
}

pub(crate) fn unlock(word: &AtomicU32) {
    let release = |state| Some(if state == STARVING { RESERVED } else { FREE });
    if word.fetch_update(SeqCst, SeqCst, release) != Ok(LOCKED) {
        wake_one(word);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    #[test]
    fn lock_excludes_and_a_busy_owner_starves_no_waiter() {
        let word = AtomicU32::new(FREE);
        let owners = AtomicU32::new(0);
        let is_done = AtomicBool::new(false);
        let hold = |time| {
            lock(&word);
            assert_eq!(owners.fetch_add(1, SeqCst), 0);
            std::thread::sleep(time);
            owners.fetch_sub(1, SeqCst);
            unlock(&word);
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(SeqCst) {
                    hold(Duration::from_micros(200));
                }
            });
            let hold_often = move || {
                for _ in 0..200 {
                    hold(Duration::ZERO);
                }
            };
            let waiters = [(); 3].map(|()| scope.spawn(hold_often));
            for waiter in waiters {
                waiter.join().expect("the waiter gets the lock");
            }
            is_done.store(true, SeqCst);
        });
        assert_eq!(word.load(SeqCst), FREE);
    }
}
