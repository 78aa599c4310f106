//! Debugger breakpoints and watchpoints.
//!
//! They never affect the machine state: the machine returns to the host between two instructions, as it may at any
//! time, and reports the reason.
//!
//! Only the affected pages are slower. A page with a breakpoint is never cached in decoded form, so each of its
//! instructions goes through [`Ram::check_breakpoint`]. A page with a watchpoint has a page flag set, so each store to
//! it goes through [`Ram::check_watched_write`].

use super::{MAX_DEVICE_WORK, PAGE, Ram, flag};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};

/// A set of breakpoints and watchpoints.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DebugTriggers {
    /// Virtual addresses of instructions, in any address space.
    pub breakpoints: BTreeSet<u64>,
    /// Watched ranges as (guest physical address, length in bytes).
    pub watchpoints: BTreeSet<(GuestAddr, u64)>,
}

/// The breakpoint or watchpoint that stopped the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TriggerHit {
    /// The next instruction is at this virtual address.
    Breakpoint(u64),
    /// The last instruction or input changed the watched range that starts at this address.
    Watchpoint(GuestAddr),
}

/// The debugger state of a machine.
#[derive(Default)]
pub(super) struct DebugState {
    triggers: DebugTriggers,
    /// An instruction count and the harts' `pc` values at which breakpoints were already reported.
    reported: Option<(Icount, Vec<u64>)>,
    hit: Option<TriggerHit>,
}

impl Ram {
    /// Replaces the breakpoints and watchpoints. Breakpoints at `reported` (an instruction count and each hart's `pc`)
    /// are skipped. Returns whether the decode cache must be cleared.
    pub(crate) fn set_debug_triggers(
        &mut self,
        triggers: &DebugTriggers,
        reported: Option<(Icount, Vec<u64>)>,
    ) -> bool {
        self.debug.reported = reported;
        self.debug.hit = None;
        if self.debug.triggers == *triggers {
            return false;
        }
        let breakpoints_changed = self.debug.triggers.breakpoints != triggers.breakpoints;
        self.debug.triggers = triggers.clone();
        self.flag_watched_pages();
        breakpoints_changed
    }

    /// Flags the pages with watched memory, and no others.
    pub(super) fn flag_watched_pages(&mut self) {
        for flags in self.flags.iter_mut() {
            *flags &= !flag::WATCHED;
        }
        for (addr, len) in &self.debug.triggers.watchpoints {
            let Some(first) = self.offset(addr.0, *len) else { continue };
            if *len == 0 {
                continue;
            }
            let last = first + *len as usize - 1;
            for flags in self.flags[first / PAGE..=last / PAGE].iter_mut() {
                *flags |= flag::WATCHED;
            }
        }
    }

    /// Takes the pending breakpoint or watchpoint hit.
    pub(crate) fn take_trigger_hit(&mut self) -> Option<TriggerHit> {
        self.debug.hit.take()
    }

    /// Returns whether a hit is pending.
    pub(crate) fn has_trigger_hit(&self) -> bool {
        self.debug.hit.is_some()
    }

    /// Returns whether the virtual page of `pc` contains a breakpoint.
    pub(crate) fn has_breakpoints_at(&self, pc: u64) -> bool {
        let first = pc & !(PAGE_BYTES - 1);
        let breakpoints = &self.debug.triggers.breakpoints;
        !breakpoints.is_empty() && breakpoints.range(first..=first | (PAGE_BYTES - 1)).next().is_some()
    }

    /// Returns whether the machine must stop before the instruction at `pc`. `icount` is the current instruction count.
    #[cold]
    pub(crate) fn check_breakpoint(&mut self, pc: u64, icount: Icount) -> bool {
        let is_reported = |(at, pcs): &(Icount, Vec<u64>)| *at == icount && pcs.contains(&pc);
        if !self.debug.triggers.breakpoints.contains(&pc) || self.debug.reported.as_ref().is_some_and(is_reported) {
            return false;
        }
        self.record_hit(TriggerHit::Breakpoint(pc));
        true
    }

    /// Records a hit if writing `new` at offset `at` changes watched memory.
    pub(super) fn check_watched_write(&mut self, at: usize, new: &[u8]) {
        let changed = self.debug.triggers.watchpoints.iter().find(|(addr, len)| {
            let Some(first) = self.offset(addr.0, *len) else { return false };
            let from = first.max(at);
            let to = (first + *len as usize).min(at + new.len());
            from < to && self.bytes[from..to] != new[from - at..to - at]
        });
        if let Some((addr, _)) = changed {
            self.record_hit(TriggerHit::Watchpoint(*addr));
            // Make the interpreter loop exit after this instruction.
            self.stale = true;
        }
    }

    /// Records a hit if a watched range differs between `old` and the memory after a reboot.
    pub(super) fn check_watched_reboot(&mut self, old: &[u8]) {
        let bytes = |memory: &'_ [u8], (addr, len): &(GuestAddr, u64)| -> Option<Vec<u8>> {
            let at = self.offset(addr.0, *len)?;
            Some(memory.get(at..at + *len as usize)?.to_vec())
        };
        let watched = &self.debug.triggers.watchpoints;
        let changed = watched.iter().find(|range| bytes(old, range) != bytes(&self.bytes, range));
        if let Some((addr, _)) = changed.copied() {
            self.record_hit(TriggerHit::Watchpoint(addr));
        }
    }

    fn record_hit(&mut self, reason: TriggerHit) {
        self.debug.hit.get_or_insert(reason);
        // Exhaust the device work budget, so that the run returns to the host.
        self.charge_device_work(MAX_DEVICE_WORK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ram::RAM_BASE;

    #[test]
    fn watchpoint_fires_on_change_and_on_reboot() {
        let word = GuestAddr(RAM_BASE + PAGE_BYTES - 4);
        let mut ram = Ram::new(4 * PAGE_BYTES);
        let triggers = DebugTriggers { watchpoints: [(word, 8)].into(), ..DebugTriggers::default() };
        ram.set_debug_triggers(&triggers, None);
        ram.write_u64(GuestAddr(RAM_BASE), 5).expect("write outside the watched range");
        ram.write(GuestAddr(word.0 + 4), &[0; 4]).expect("write unchanged data to the watched range");
        assert_eq!(ram.take_trigger_hit(), None, "writes elsewhere or of equal data do not stop");
        ram.write(GuestAddr(word.0 + 7), &[1]).expect("change the watched range");
        assert!(ram.has_trigger_hit() && ram.is_work_budget_spent(), "the run returns to the host");
        assert_eq!((ram.take_trigger_hit(), ram.take_trigger_hit()), (Some(TriggerHit::Watchpoint(word)), None));
        ram.replace(Ram::new(4 * PAGE_BYTES));
        assert_eq!(ram.take_trigger_hit(), Some(TriggerHit::Watchpoint(word)), "the reboot zeroed the range");
        ram.write(word, &[1]).expect("change the watched range after the reboot");
        assert_eq!(ram.take_trigger_hit(), Some(TriggerHit::Watchpoint(word)), "the watchpoint survives the reboot");
    }
}
