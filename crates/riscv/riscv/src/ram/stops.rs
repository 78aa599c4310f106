//! Where somebody who debugs the guest wants it to stand still: before an instruction, or behind a change of memory.
//!
//! Invariant: what is waited for never shows in the machine's state. The machine comes back to who runs it between two
//! steps, where it may at any time (DESIGN 2.1), and says why.
//!
//! How it costs nothing elsewhere: a page with a breakpoint is never decoded for good, so that each of its instructions
//! passes by [`Ram::meets_breakpoint`]; a page with watched memory is flagged, so that each store to it passes by
//! [`Ram::meet_write`]. All other pages run as fast as ever, translated or not.

use super::{DEVICE_WORK_MAX, PAGE, Ram, flag};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};

/// What is waited for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stops {
    /// Virtual addresses of instructions, in whatever address space.
    pub breakpoints: BTreeSet<u64>,
    /// Memory whose change is waited for: guest physical address, and length in bytes.
    pub watched: BTreeSet<(GuestAddr, u64)>,
}

/// Why the machine has come back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stopped {
    /// The next step is the instruction at this virtual address.
    Breakpoint(u64),
    /// The last step, or the last event, has changed the watched memory that begins here.
    Changed(GuestAddr),
}

/// What a machine's memory knows of it.
#[derive(Default)]
pub(super) struct Watch {
    stops: Stops,
    /// Where the harts were when somebody last saw them: breakpoints there have been seen.
    passed: Option<(Icount, Vec<u64>)>,
    stopped: Option<Stopped>,
}

impl Ram {
    /// Waits for these from now on; breakpoints at `passed` have been seen, an instant with all harts' `pc`. Whether what is
    /// decoded must be forgotten.
    pub(crate) fn set_stops(&mut self, stops: &Stops, passed: Option<(Icount, Vec<u64>)>) -> bool {
        self.watch.passed = passed;
        self.watch.stopped = None;
        if self.watch.stops == *stops {
            return false;
        }
        let is_decoded_anew = self.watch.stops.breakpoints != stops.breakpoints;
        self.watch.stops = stops.clone();
        self.flag_watched();
        is_decoded_anew
    }

    /// Flags the pages with watched memory, and no others.
    pub(super) fn flag_watched(&mut self) {
        self.flags.iter_mut().for_each(|flags| *flags &= !flag::WATCHED);
        for (addr, len) in &self.watch.stops.watched {
            let Some(first) = self.offset(addr.0, *len).filter(|_| *len > 0) else { continue };
            let last = first + *len as usize - 1;
            self.flags[first / PAGE..=last / PAGE].iter_mut().for_each(|flags| *flags |= flag::WATCHED);
        }
    }

    /// Why the machine has come back, if it was for this; once.
    pub(crate) fn take_stopped(&mut self) -> Option<Stopped> {
        self.watch.stopped.take()
    }

    /// Whether the machine is to come back.
    pub(crate) fn has_stopped(&self) -> bool {
        self.watch.stopped.is_some()
    }

    /// Whether a page, by the virtual address of any byte of it, must pass by [`Self::meets_breakpoint`].
    pub(crate) fn has_breakpoints_at(&self, pc: u64) -> bool {
        let first = pc & !(PAGE_BYTES - 1);
        let breakpoints = &self.watch.stops.breakpoints;
        !breakpoints.is_empty() && breakpoints.range(first..=first | (PAGE_BYTES - 1)).next().is_some()
    }

    /// Whether the machine must come back before the instruction at `pc`, which is the step at `icount`.
    #[cold]
    pub(crate) fn meets_breakpoint(&mut self, pc: u64, icount: Icount) -> bool {
        let is_passed = |(at, pcs): &(Icount, Vec<u64>)| *at == icount && pcs.contains(&pc);
        if !self.watch.stops.breakpoints.contains(&pc) || self.watch.passed.as_ref().is_some_and(is_passed) {
            return false;
        }
        self.stop(Stopped::Breakpoint(pc));
        true
    }

    /// Looks whether `new`, which replaces the bytes at offset `at`, changes watched memory.
    pub(super) fn meet_write(&mut self, at: usize, new: &[u8]) {
        let changed = self.watch.stops.watched.iter().find(|(addr, len)| {
            let Some(first) = self.offset(addr.0, *len) else { return false };
            let (from, to) = (first.max(at), (first + *len as usize).min(at + new.len()));
            from < to && self.bytes[from..to] != new[from - at..to - at]
        });
        if let Some((addr, _)) = changed {
            self.stop(Stopped::Changed(*addr));
            // The inner loop looks up at once.
            self.stale = true;
        }
    }

    /// The guest has begun again in this memory, in place of `former`: what differs has changed.
    pub(super) fn meet_restart(&mut self, former: &[u8]) {
        let bytes = |memory: &'_ [u8], (addr, len): &(GuestAddr, u64)| -> Option<Vec<u8>> {
            let at = self.offset(addr.0, *len)?;
            Some(memory.get(at..at + *len as usize)?.to_vec())
        };
        let watched = &self.watch.stops.watched;
        let changed = watched.iter().find(|place| bytes(former, place) != bytes(&self.bytes, place));
        if let Some((addr, _)) = changed.copied() {
            self.stop(Stopped::Changed(addr));
        }
    }

    fn stop(&mut self, why: Stopped) {
        self.watch.stopped.get_or_insert(why);
        // As if a device had worked long: whoever drives the machine looks around.
        self.charge(DEVICE_WORK_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ram::RAM_BASE;

    #[test]
    fn memory_that_is_written_with_something_else_is_met_and_so_is_a_restart() {
        let word = GuestAddr(RAM_BASE + PAGE_BYTES - 4);
        let mut ram = Ram::new(4 * PAGE_BYTES);
        let stops = Stops { watched: [(word, 8)].into(), ..Stops::default() };
        ram.set_stops(&stops, None);
        ram.write_u64(GuestAddr(RAM_BASE), 5).expect("memory");
        ram.write(GuestAddr(word.0 + 4), &[0; 4]).expect("memory");
        assert_eq!(ram.take_stopped(), None, "elsewhere, and the same again");
        ram.write(GuestAddr(word.0 + 7), &[1]).expect("memory");
        assert!(ram.has_stopped() && ram.has_worked_long(), "whoever drives the machine looks up");
        assert_eq!((ram.take_stopped(), ram.take_stopped()), (Some(Stopped::Changed(word)), None));
        ram.replace(Ram::new(4 * PAGE_BYTES));
        assert_eq!(ram.take_stopped(), Some(Stopped::Changed(word)), "zeros again");
        ram.write(word, &[1]).expect("memory");
        assert_eq!(ram.take_stopped(), Some(Stopped::Changed(word)), "in the next life, too");
    }
}
