//! Rewrites `rdtsc`, `rdtscp` and `pause` into jumps where they trap often.
//!
//! ```text
//! rdtsc    ; shl $32, %rdx          stub:  leave, as a counter does
//! jmp stub ; (rest of the shl)             shl $32, %rdx ; jmp next
//! ```
//!
//! The patch is the suffix form of a syscall ([`crate::patch`]), so the next instruction must be movable and have at least
//! three bytes. Other sites keep trapping, except a function that only pauses: it is restored when it has long had no
//! thread to give way to.
//!
//! Invariant: a patched site takes the same steps as its trap.

use crate::code::{PAUSE, RDTSC, SYSTEM};
use crate::counter::{decode, is_movable, is_traceable};
use crate::sys::enter::COUNTER_STUB;
use pollux_libos::Regs;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A site gets a jump at this trap, and a `pause` without one is restored after this many needless traps in a row.
const TRAPS_BEFORE_PATCH: u32 = 16;
const TRAPS_BEFORE_RESTORE: u32 = 1024;
const MAX_COUNTED_SITES: usize = 4096;
/// The code within this distance of a site is searched for branches to the next instruction.
pub(crate) const SEARCH_DISTANCE: u64 = 2048;
/// The next instruction holds the last three bytes of the jump.
const MIN_MOVED_BYTES: usize = 3;
/// The position of a [`HotInstruction`] in [`crate::sys::enter::Trap::stub`].
const KIND_SHIFT: u32 = 29;
const KIND_MASK: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HotInstruction {
    Rdtsc = 1,
    Rdtscp = 2,
    Pause = 3,
}

impl HotInstruction {
    /// Returns the instruction at the start of `code`, with or without its trap.
    pub(crate) fn at_start_of(code: &[u8]) -> Option<Self> {
        match code {
            [0x0f, 0x31 | RDTSC, ..] => Some(Self::Rdtsc),
            [0x0f, 0x01 | SYSTEM, 0xf9, ..] => Some(Self::Rdtscp),
            [0xf3, PAUSE, ..] => Some(Self::Pause),
            _ => None,
        }
    }

    pub(crate) fn len(self) -> usize {
        if self == Self::Rdtscp { 3 } else { 2 }
    }

    /// Returns the value of [`crate::sys::enter::Trap::stub`] for this instruction in the stub `index`.
    pub(crate) fn encode_exit(self, index: usize) -> u32 {
        COUNTER_STUB | (self as u32) << KIND_SHIFT | index as u32
    }

    /// Undoes [`HotInstruction::encode_exit`]. Returns `None` for the stub of a syscall or of a counter.
    #[inline]
    pub(crate) fn decode_exit(stub: u32) -> Option<(Self, u32)> {
        let instruction = match stub >> KIND_SHIFT & KIND_MASK {
            _ if stub & COUNTER_STUB == 0 => return None,
            1 => Self::Rdtsc,
            2 => Self::Rdtscp,
            3 => Self::Pause,
            _ => return None,
        };
        Some((instruction, stub & ((1 << KIND_SHIFT) - 1)))
    }

    /// Sets the registers that the instruction writes. The time-stamp counter is virtual time in nanoseconds.
    #[inline]
    pub(crate) fn write_results(self, regs: &mut Regs, now: VirtTime, cpu: usize) {
        const RAX: usize = 0;
        const RCX: usize = 1;
        const RDX: usize = 2;
        if self != Self::Pause {
            regs.general[RAX] = now.0 & 0xffff_ffff;
            regs.general[RDX] = now.0 >> 32;
        }
        if self == Self::Rdtscp {
            regs.general[RCX] = cpu as u64;
        }
    }
}

/// What to do with a site that has just trapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SiteAction {
    Keep,
    /// Try to replace it with a jump.
    Patch,
    /// It has no room for a jump. If it is `pause; ret`, restore it.
    Restore,
}

/// The traps of each site, by address.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TrapCounts(BTreeMap<u64, u32>);

impl TrapCounts {
    /// Counts a trap. `has_yielded` is set for a `pause` at which the thread gives way.
    pub(crate) fn count(&mut self, site: u64, has_yielded: bool) -> SiteAction {
        if self.0.len() >= MAX_COUNTED_SITES {
            self.0.clear();
        }
        let count = self.0.entry(site).or_default();
        if has_yielded {
            *count = (*count).min(TRAPS_BEFORE_PATCH);
        }
        *count += 1;
        match *count {
            TRAPS_BEFORE_PATCH => SiteAction::Patch,
            TRAPS_BEFORE_RESTORE => {
                self.forget(site);
                SiteAction::Restore
            }
            _ => SiteAction::Keep,
        }
    }

    /// Starts anew, for the next process with other code at that address.
    pub(crate) fn forget(&mut self, site: u64) {
        self.0.remove(&site);
    }
}

/// Returns the instruction at the offset `next` of `code`, if a jump may replace its start. A branch to that instruction
/// would still work, but with a trap each time, so bytes that resemble one prevent the patch.
pub(crate) fn movable_instruction(code: &[u8], next: usize) -> Option<&[u8]> {
    let rest = code.get(next..)?;
    let instruction = decode(rest, 0);
    let fits = instruction.len() >= MIN_MOVED_BYTES && is_traceable(&instruction) && is_movable(&instruction, rest);
    // A scan may have replaced an instruction that must trap where it is.
    let is_trap = instruction.is_privileged() || HotInstruction::at_start_of(rest).is_some();
    let has_branch = (0..code.len()).any(|at| branch_target(code, at) == Some(next));
    (fits && !is_trap && !has_branch).then(|| &rest[..instruction.len()])
}

/// Returns the offset to which the bytes at `at` would branch, if they were a direct jump.
fn branch_target(code: &[u8], at: usize) -> Option<usize> {
    let (len, distance) = match code[at..] {
        [0x70..=0x7f | 0xeb, distance, ..] => (2, i32::from(distance as i8)),
        [0xe9, a, b, c, d, ..] => (5, i32::from_le_bytes([a, b, c, d])),
        [0x0f, 0x80..=0x8f, a, b, c, d, ..] => (6, i32::from_le_bytes([a, b, c, d])),
        _ => return None,
    };
    (at + len).checked_add_signed(distance as isize)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHIFT: [u8; 4] = [0x48, 0xc1, 0xe2, 0x20];

    #[test]
    fn only_a_long_instruction_that_no_branch_enters_is_moved() {
        let code = |before: &[u8], after: &[u8]| [before, &[0x0f, RDTSC], after, &[0x90; 16]].concat();
        assert_eq!(movable_instruction(&code(&[], &SHIFT), 2), Some(&SHIFT[..]));
        assert_eq!(movable_instruction(&code(&[0xeb, 0], &SHIFT), 4), Some(&SHIFT[..]));
        assert_eq!(movable_instruction(&code(&[0xeb, 2], &SHIFT), 4), None);
        for after in [&[0x89, 0xc0][..], &[0xc3], &[0xe8, 0, 1, 0, 0], &[0x0f, SYSTEM, 0xf9], &[0x0f, 0x01, 0xf9]] {
            assert_eq!(movable_instruction(&code(&[], after), 2), None, "{after:x?}");
        }
    }

    #[test]
    fn pause_that_gives_way_is_never_restored() {
        let actions = |period: u32| {
            let mut counts = TrapCounts::default();
            let all = (1..=2000).map(|trap| counts.count(1, trap % period == 0));
            Vec::from_iter(all.filter(|&action| action != SiteAction::Keep))
        };
        assert_eq!(actions(500), [SiteAction::Patch]);
        assert_eq!(actions(u32::MAX), [SiteAction::Patch, SiteAction::Restore, SiteAction::Patch]);
    }
}
