//! System calls that come back without a signal: the place of the call is made to jump.
//!
//! A call costs a signal the first time. Then the code around it is changed, where it has one of two forms that compilers
//! and libraries use, into a jump to a *stub*, which leaves the guest with the registers as they were (never a call: whoever
//! made the system call may keep things below its stack pointer). Places of other forms go on as they were.
//!
//! ```text
//! before:  mov $nr, %eax ; syscall            behind:  syscall ; cmp $-4095, %rax
//!          jmp stub      ; syscall                     jmp stub ; (rest of the cmp)
//! ```
//!
//! In the first form instructions on registers may stand between the two, and the stub executes them as well; or a move to or from
//! the stack stands for the `mov`, as in all waiting calls of glibc 2.41 and of musl. In the second, any instruction on registers
//! of three bytes or more may stand for the `cmp`.
//!
//! Invariant: whoever jumps into the middle of a changed place finds what was there, or a byte that is no instruction, whose
//! trap [`Stubs::way_back`] answers. In the first form the `syscall` stays; in the second the byte where the `cmp` began is
//! one of [`NO_INSTRUCTION`], for which the stub is chosen.

use crate::native::code::length;
use crate::native::sys::enter::{LEAVE_PLACE, PC_PLACE, SITE_PLACE};
use crate::native::sys::memory::{HIGH, LOW};
use std::collections::{BTreeMap, BTreeSet};

/// Bytes of a stub, and where in it the way back begins.
const STUB_BYTES: u64 = 64;
const BACK: u64 = 48;
/// Bytes that are looked at: before the `syscall`, and from it on.
pub(crate) const BEFORE: usize = 24;
pub(crate) const BEHIND: usize = 8;
const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// Bytes that begin no instruction in 64-bit code, and are no prefix of one.
const NO_INSTRUCTION: [u8; 17] =
    [0x06, 0x07, 0x0e, 0x16, 0x17, 0x1e, 0x1f, 0x27, 0x2f, 0x37, 0x3f, 0x60, 0x61, 0x9a, 0xce, 0xd4, 0xea];

/// What is to be written.
pub(crate) struct Patch {
    /// Where in the guest's code, and what.
    pub(crate) place: (u64, Vec<u8>),
    /// The stub's address and bytes.
    pub(crate) stub: (u64, Vec<u8>),
}

/// The stubs of a machine. They are never given up: who jumps there may be any program that has the same library.
#[derive(Default)]
pub(crate) struct Stubs {
    used: Vec<bool>,
    /// By place, and the bytes that were there.
    made: BTreeMap<(u64, [u8; BEFORE + BEHIND]), u64>,
    /// Ways back: where the guest goes on, and the stub. Two programs may have other calls at one address.
    backs: BTreeSet<(u64, usize)>,
}

/// All stubs' numbers, and their addresses.
fn address(number: usize) -> u64 {
    let low = (LOW.end - LOW.start) / STUB_BYTES;
    let number = number as u64;
    if number < low { LOW.start + number * STUB_BYTES } else { HIGH.start + (number - low) * STUB_BYTES }
}

fn count() -> usize {
    ((LOW.end - LOW.start + HIGH.end - HIGH.start) / STUB_BYTES) as usize
}

/// The distance that a jump of five bytes at `from` has to go.
fn distance(from: u64, to: u64) -> Option<i32> {
    i32::try_from(to.wrapping_sub(from.wrapping_add(5)) as i64).ok()
}

fn jump(distance: i32) -> Vec<u8> {
    [&[0xe9], &distance.to_le_bytes()[..]].concat()
}

/// `movl $value, %gs:place`.
fn store(place: u32, value: u32) -> Vec<u8> {
    [&[0x65, 0xc7, 0x04, 0x25][..], &place.to_le_bytes(), &value.to_le_bytes()].concat()
}

/// The length of the instruction that `code` begins with, if it works on registers alone and so does the same anywhere.
fn movable(code: &[u8]) -> Option<usize> {
    let rex = usize::from(code.first()? & 0xf0 == 0x40);
    match code[rex..] {
        // `add`, `sub`, `xor`, `cmp`, `movslq`, the same with a constant, `test`, `mov`.
        [0x01 | 0x29 | 0x31 | 0x39 | 0x63 | 0x81 | 0x83 | 0x85 | 0x89 | 0x8b, 0xc0..=0xff, ..]
        | [0x3d | 0xb8..=0xbf, ..] => length(code),
        _ => None,
    }
}

/// The instructions right before a call that its stub can execute, of which the first has room for the jump.
fn lead_in(before: &[u8], number: u64) -> Option<&[u8]> {
    let last = &before[BEFORE - 5..];
    // `mov` between a register and `disp8(%rsp)`.
    if matches!(last, [0x48 | 0x4c, 0x89 | 0x8b, modrm, 0x24, _] if modrm & 0xc7 == 0x44) {
        return Some(last);
    }
    let number = u32::try_from(number).ok()?.to_le_bytes();
    (1..BEFORE).rev().find_map(|at| {
        let behind_opcode = match &before[at - 1..] {
            // `mov $nr, %rax`, or `mov $nr, %eax` without a prefix that would make it another register.
            [_, 0x48, 0xc7, 0xc0, rest @ ..] | [0..0x40 | 0x50..=0xff, 0xb8, rest @ ..] => rest,
            _ => return None,
        };
        let mut rest = behind_opcode.strip_prefix(&number)?;
        while !rest.is_empty() {
            rest = &rest[movable(rest)?..];
        }
        Some(&before[at..])
    })
}

impl Stubs {
    /// A free stub to which a jump from `from` can go. `is_marked`: the jump's third byte must be no instruction.
    fn choose(&mut self, from: u64, is_marked: bool) -> Option<(usize, i32)> {
        self.used.resize(count(), false);
        let fits = |distance: i32| !is_marked || NO_INSTRUCTION.contains(&distance.to_le_bytes()[1]);
        // The first has the number that means none.
        (1..count()).filter(|&number| !self.used[number]).find_map(|number| {
            let distance = distance(from, address(number))?;
            fits(distance).then_some((number, distance))
        })
    }

    /// What is to be changed so that the system call at `site` jumps; `code` is what is there from [`BEFORE`] bytes before it
    /// on, `number` the call that it has just made. `None`: it stays as it is.
    pub(crate) fn patch(&mut self, site: u64, code: &[u8; BEFORE + BEHIND], number: u64) -> Option<Patch> {
        let (before, behind) = code.split_at(BEFORE);
        if !behind.starts_with(&SYSCALL) {
            return None;
        }
        let (place, moved) = match lead_in(before, number) {
            Some(moved) => (site - moved.len() as u64, moved),
            None => (site, &behind[2..2 + movable(&behind[2..]).filter(|&len| len >= 3)?]),
        };
        let is_behind = place == site;
        let (number_of_stub, distance) = match self.made.get(&(site, *code)) {
            Some(&number) => (number as usize, distance(place, address(number as usize))?),
            None => self.choose(place, is_behind)?,
        };
        let stub = address(number_of_stub);
        let pc = site + 2;
        // `movabs $pc, %rcx; mov %rcx, %gs:PC_PLACE`: a system call leaves its address there, too.
        let mut bytes =
            [&[0x48, 0xb9][..], &pc.to_le_bytes(), &[0x65, 0x48, 0x89, 0x0c, 0x25], &PC_PLACE.to_le_bytes()]
                .concat();
        if is_behind {
            bytes.extend(store(SITE_PLACE, number_of_stub as u32));
        } else {
            // First, so that a fault of it finds the context untouched.
            bytes.splice(0..0, moved.iter().copied());
        }
        bytes.extend([&[0x65, 0xff, 0x24, 0x25], &LEAVE_PLACE.to_le_bytes()[..]].concat());
        if is_behind {
            bytes.resize(BACK as usize, 0xcc);
            bytes.extend(moved);
            let back = self::distance(stub + BACK, pc)?;
            bytes.extend(jump(back));
            self.backs.insert((pc, number_of_stub));
        }
        self.used[number_of_stub] = true;
        self.made.insert((site, *code), number_of_stub as u64);
        Some(Patch { place: (place, jump(distance)), stub: (stub, bytes) })
    }

    /// Where a guest goes on that a stub has named.
    pub(crate) fn back_of(number: u32) -> u64 {
        address(number as usize) + BACK
    }

    /// Where a guest goes on that would go on at `pc`, if that is in the middle of a changed place; `jumps` says what the five
    /// bytes are that begin at an address.
    pub(crate) fn way_back(&self, pc: u64, jumps: impl FnOnce(u64) -> Option<[u8; 5]>) -> Option<u64> {
        let mut stubs =
            self.backs.range((pc, 0)..=(pc, usize::MAX)).map(|&(_, number)| address(number)).peekable();
        stubs.peek()?;
        let there = jumps(pc - 2)?;
        stubs
            .find(|&stub| distance(pc - 2, stub).is_some_and(|far| there == jump(far)[..]))
            .map(|stub| stub + BACK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SITE: u64 = 0x4fff_f000_1000;

    fn code(before: &[u8], behind: &[u8]) -> [u8; BEFORE + BEHIND] {
        let mut code = [0x90; BEFORE + BEHIND];
        code[BEFORE - before.len()..BEFORE].copy_from_slice(before);
        code[BEFORE..BEFORE + behind.len()].copy_from_slice(behind);
        code
    }

    #[test]
    fn a_call_with_its_number_before_it_keeps_its_syscall() {
        let mut stubs = Stubs::default();
        let code = code(&[0xb8, 0xca, 0, 0, 0], &SYSCALL);
        let patch = stubs.patch(SITE, &code, 0xca).expect("a form that is known");
        assert_eq!((patch.place.0, patch.place.1.len()), (SITE - 5, 5));
        assert!(stubs.patch(SITE, &code, 0xcb).is_none(), "the number came from elsewhere");
        let other = self::code(&[0x41, 0xb8, 0xca, 0, 0, 0], &SYSCALL);
        assert!(stubs.patch(SITE, &other, 0xca).is_none(), "another register");
    }

    #[test]
    fn what_stands_between_the_jump_and_the_call_is_executed_by_the_stub() {
        let forms: [&[u8]; 3] = [
            &[0x48, 0x8b, 0x44, 0x24, 0x10],
            &[0x4c, 0x89, 0x5c, 0x24, 0x08],
            &[0xb8, 3, 0, 0, 0, 0x48, 0x63, 0xff, 0x31, 0xf6],
        ];
        for form in forms {
            let patch = Stubs::default().patch(SITE, &code(form, &SYSCALL), 3).expect("a form that is known");
            assert_eq!((patch.place.0, &patch.stub.1[..form.len()]), (SITE - form.len() as u64, form));
        }
        let branches = code(&[0xb8, 3, 0, 0, 0, 0x74, 0x10], &SYSCALL);
        assert!(Stubs::default().patch(SITE, &branches, 3).is_none());
    }

    #[test]
    fn who_jumps_to_the_compare_behind_a_call_traps_and_finds_his_way() {
        let mut stubs = Stubs::default();
        let code = code(&[0x31, 0xc0], &[0x0f, 0x05, 0x48, 0x3d, 0, 0xf0, 0xff, 0xff]);
        let patch = stubs.patch(SITE, &code, 0).expect("a form that is known");
        assert_eq!(patch.place.0, SITE);
        assert!(NO_INSTRUCTION.contains(&patch.place.1[2]), "{:x?}", patch.place.1);
        assert_eq!(&patch.stub.1[BACK as usize..BACK as usize + 6], &code[BEFORE + 2..]);
        assert!(patch.stub.1.len() <= STUB_BYTES as usize);
        let jump: [u8; 5] = patch.place.1.clone().try_into().expect("five bytes");
        assert_eq!(stubs.way_back(SITE + 2, |_| Some(jump)), Some(patch.stub.0 + BACK));
        assert_eq!(stubs.way_back(SITE + 2, |_| Some([0; 5])), None, "another program");
        assert_eq!(stubs.way_back(SITE + 3, |_| Some(jump)), None);
    }
}
