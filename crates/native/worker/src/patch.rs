//! Rewrites syscall sites into jumps, to avoid a signal per syscall.
//!
//! A site traps the first time. If it has one of two common forms, it is then patched to jump to a *stub*,
//! which exits guest code with all registers intact. The patch never uses `call`, because the guest may keep
//! data below its stack pointer. Other sites keep trapping.
//!
//! ```text
//! prefix form:  mov $nr, %eax ; syscall     suffix form:  syscall ; cmp $-4095, %rax
//!               jmp stub      ; syscall                   jmp stub ; (rest of the cmp)
//! ```
//!
//! In the prefix form, register-only instructions may lie between the two, and the stub executes them too. A
//! move to or from the stack may replace the `mov`, as in the blocking syscalls of glibc 2.41 and musl. In
//! the suffix form, any register-only instruction of at least three bytes may replace the `cmp`.
//!
//! A jump into a patched sequence finds either the original instruction or an invalid opcode, whose trap
//! [`Stubs::redirect`] resolves. The prefix form keeps the `syscall`. The suffix form picks a stub whose jump
//! offset puts one of [`INVALID_OPCODES`] where the `cmp` started.

use crate::code::instruction_len;
use crate::counter::{encode_with_rcx, relocate};
use crate::hot_instruction::HotInstruction;
use crate::sys::enter::{LEAVE_ADDRESS, PC_ADDRESS, SCRATCH_ADDRESS, STUB_INDEX_ADDRESS};
use crate::sys::memory::{HIGH_STUBS, LOW_STUBS};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Size of a stub. Its return path starts at `RETURN_OFFSET`.
const STUB_BYTES: u64 = 64;
const RETURN_OFFSET: u64 = 48;
/// A return path ends with a jump.
const MAX_MOVED_BYTES: usize = (STUB_BYTES - RETURN_OFFSET) as usize - 5;
/// Bytes inspected before the `syscall` instruction, and from its start.
pub(crate) const BYTES_BEFORE: usize = 24;
pub(crate) const BYTES_FROM_SITE: usize = 8;
const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// A prefix without an effect in 64-bit mode.
pub(crate) const CS_PREFIX: u8 = 0x2e;
/// Bytes that are neither an opcode nor a prefix in 64-bit mode.
pub(crate) const INVALID_OPCODES: [u8; 17] =
    [0x06, 0x07, 0x0e, 0x16, 0x17, 0x1e, 0x1f, 0x27, 0x2f, 0x37, 0x3f, 0x60, 0x61, 0x9a, 0xce, 0xd4, 0xea];

/// The writes that patch one site.
pub(crate) struct Patch {
    /// Address and new bytes of the guest code.
    pub(crate) site: (u64, Vec<u8>),
    /// The stub's address and bytes.
    pub(crate) stub: (u64, Vec<u8>),
}

/// A machine's stubs. Those of syscalls are never freed, because any process with the same library may use them.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Stubs {
    used: Vec<bool>,
    /// Stub indices, keyed by site address and original bytes.
    by_site: BTreeMap<(u64, [u8; BYTES_BEFORE + BYTES_FROM_SITE]), u64>,
    /// Resume address and stub index of each suffix patch. Different programs may have different sites at one
    /// address.
    return_paths: BTreeSet<(u64, usize)>,
    /// The stub indices of the hot instructions, keyed by the address and the bytes of the instruction after each.
    #[serde(default)]
    by_moved_instruction: BTreeMap<(u64, Vec<u8>), usize>,
    /// The last attempt to patch has failed for lack of a stub.
    #[serde(skip)]
    has_run_out: bool,
}

pub(crate) fn stub_address(index: usize) -> u64 {
    let low = (LOW_STUBS.end - LOW_STUBS.start) / STUB_BYTES;
    let index = index as u64;
    if index < low { LOW_STUBS.start + index * STUB_BYTES } else { HIGH_STUBS.start + (index - low) * STUB_BYTES }
}

fn stub_count() -> usize {
    ((LOW_STUBS.end - LOW_STUBS.start + HIGH_STUBS.end - HIGH_STUBS.start) / STUB_BYTES) as usize
}

/// Returns the indices of the stubs that a jump at `from` can reach.
fn stubs_in_range(from: u64) -> Range<usize> {
    let low_count = ((LOW_STUBS.end - LOW_STUBS.start) / STUB_BYTES) as usize;
    // Index 0 is reserved to mean no stub.
    for indices in [1..low_count, low_count..stub_count()] {
        let is_in_range = |index| distance(from, stub_address(index)).is_some();
        if is_in_range(indices.start) && is_in_range(indices.end - 1) {
            return indices;
        }
    }
    0..0
}

/// Returns the displacement of a five-byte jump, if it is in range.
pub(crate) fn distance(from: u64, to: u64) -> Option<i32> {
    i32::try_from(to.wrapping_sub(from.wrapping_add(5)) as i64).ok()
}

pub(crate) fn encode_jump(distance: i32) -> Vec<u8> {
    [&[0xe9], &distance.to_le_bytes()[..]].concat()
}

/// Encodes `movl $value, addr`.
pub(crate) fn encode_store(addr: u32, value: u32) -> Vec<u8> {
    [&[0xc7, 0x04, 0x25][..], &addr.to_le_bytes(), &value.to_le_bytes()].concat()
}

/// Encodes the jump that leaves guest code.
pub(crate) fn encode_leave() -> Vec<u8> {
    [&[0xff, 0x24, 0x25], &LEAVE_ADDRESS.to_le_bytes()[..]].concat()
}

/// Encodes `movabs $pc, %rcx; mov %rcx, PC_ADDRESS`.
fn encode_store_pc(pc: u64) -> Vec<u8> {
    [&[0x48, 0xb9][..], &pc.to_le_bytes(), &encode_with_rcx(&[0x48, 0x89], PC_ADDRESS)].concat()
}

/// Returns the length of the first instruction if it uses only registers and can therefore be moved.
fn relocatable_len(code: &[u8]) -> Option<usize> {
    let rex = usize::from(code.first()? & 0xf0 == 0x40);
    match code[rex..] {
        // `add`, `sub`, `xor`, `cmp`, `movslq`, arithmetic with an immediate, `test` and `mov`.
        [0x01 | 0x29 | 0x31 | 0x39 | 0x63 | 0x81 | 0x83 | 0x85 | 0x89 | 0x8b, 0xc0..=0xff, ..]
        | [0x3d | 0xb8..=0xbf, ..] => instruction_len(code),
        _ => None,
    }
}

/// Returns the instructions before a syscall that the stub can execute. The first is long enough to hold the
/// jump.
fn relocatable_prefix(before: &[u8], number: u64) -> Option<&[u8]> {
    let last = &before[BYTES_BEFORE - 5..];
    // `mov` between a register and `disp8(%rsp)`.
    if matches!(last, [0x48 | 0x4c, 0x89 | 0x8b, modrm, 0x24, _] if modrm & 0xc7 == 0x44) {
        return Some(last);
    }
    let number = u32::try_from(number).ok()?.to_le_bytes();
    (1..BYTES_BEFORE).rev().find_map(|at| {
        let after_opcode = match &before[at - 1..] {
            // `mov $nr, %rax`, or `mov $nr, %eax` without a prefix that would make it another register.
            [_, 0x48, 0xc7, 0xc0, rest @ ..] | [0..0x40 | 0x50..=0xff, 0xb8, rest @ ..] => rest,
            _ => return None,
        };
        let mut rest = after_opcode.strip_prefix(&number)?;
        while !rest.is_empty() {
            rest = &rest[relocatable_len(rest)?..];
        }
        Some(&before[at..])
    })
}

impl Stubs {
    /// Finds a free stub within jump range of `from`. With `needs_invalid_byte`, the jump's third byte must
    /// be an invalid opcode.
    fn allocate(&mut self, from: u64, needs_invalid_byte: bool) -> Option<(usize, i32)> {
        self.used.resize(stub_count(), false);
        let indices = stubs_in_range(from);
        for index in indices.clone().filter(|&index| !self.used[index]) {
            let distance = distance(from, stub_address(index))?;
            if !needs_invalid_byte || INVALID_OPCODES.contains(&distance.to_le_bytes()[1]) {
                return Some((index, distance));
            }
        }
        self.has_run_out = !indices.is_empty();
        None
    }

    /// Reserves two adjacent stubs within jump range of `from`, and returns the index of the first, which `fits`.
    pub(crate) fn allocate_pair(&mut self, from: u64, fits: impl Fn(usize) -> bool) -> Option<usize> {
        self.used.resize(stub_count(), false);
        let indices = stubs_in_range(from);
        for index in indices.clone().filter(|index| index.is_multiple_of(2)) {
            if !self.used[index] && !self.used[index + 1] && fits(index) {
                self.used[index..index + 2].fill(true);
                return Some(index);
            }
        }
        self.has_run_out = !indices.is_empty();
        None
    }

    /// Undoes [`Stubs::allocate_pair`].
    pub(crate) fn free_pair(&mut self, index: usize) {
        assert!(self.used[index] && self.used[index + 1], "stub {index} is in use");
        self.used[index..index + 2].fill(false);
    }

    pub(crate) fn set_has_run_out(&mut self) {
        self.has_run_out = true;
    }

    /// Returns whether the last attempt to patch has failed for lack of a stub.
    pub(crate) fn take_has_run_out(&mut self) -> bool {
        std::mem::take(&mut self.has_run_out)
    }

    /// Returns whether `before`, which ends at `site`, has the jump of an earlier patch. Such a site still traps when its
    /// syscall restarts, and if another CPU had reached it.
    fn has_prefix_form(&self, site: u64, before: &[u8]) -> bool {
        let codes = (site, [0; BYTES_BEFORE + BYTES_FROM_SITE])..=(site, [u8::MAX; BYTES_BEFORE + BYTES_FROM_SITE]);
        let jumps_to = |stub: u64, offset: usize| {
            let distance = distance(site.wrapping_sub((BYTES_BEFORE - offset) as u64), stub);
            distance.is_some_and(|distance| before[offset..].starts_with(&encode_jump(distance)))
        };
        let mut stubs = self.by_site.range(codes).map(|(_, &index)| stub_address(index as usize));
        stubs.any(|stub| (0..BYTES_BEFORE).any(|offset| jumps_to(stub, offset)))
    }

    /// Returns the patch for the syscall at `site`, or `None` if it cannot be patched. `code` starts
    /// [`BYTES_BEFORE`] bytes before the site, and `number` is the syscall just made.
    pub(crate) fn patch(
        &mut self,
        site: u64,
        code: &[u8; BYTES_BEFORE + BYTES_FROM_SITE],
        number: u64,
    ) -> Option<Patch> {
        let (before, after) = code.split_at(BYTES_BEFORE);
        if !after.starts_with(&SYSCALL) || self.has_prefix_form(site, before) {
            return None;
        }
        let (addr, moved) = match relocatable_prefix(before, number) {
            Some(moved) => (site - moved.len() as u64, moved),
            None => (site, &after[2..2 + relocatable_len(&after[2..]).filter(|&len| len >= 3)?]),
        };
        let is_suffix_form = addr == site;
        let (stub_index, distance) = match self.by_site.get(&(site, *code)) {
            Some(&number) => (number as usize, distance(addr, stub_address(number as usize))?),
            None => self.allocate(addr, is_suffix_form)?,
        };
        let stub = stub_address(stub_index);
        let pc = site + 2;
        // A real `syscall` also leaves the return address in `rcx`.
        let mut bytes = encode_store_pc(pc);
        if is_suffix_form {
            bytes.extend(encode_store(STUB_INDEX_ADDRESS, stub_index as u32));
        } else {
            // Run the moved instructions first, so that a fault in them finds the context unchanged.
            bytes.splice(0..0, moved.iter().copied());
        }
        bytes.extend(encode_leave());
        if is_suffix_form {
            bytes.resize(RETURN_OFFSET as usize, 0xcc);
            bytes.extend(moved);
            let return_distance = self::distance(stub + RETURN_OFFSET, pc)?;
            bytes.extend(encode_jump(return_distance));
            self.return_paths.insert((pc, stub_index));
        }
        self.used[stub_index] = true;
        self.by_site.insert((site, *code), stub_index as u64);
        Some(Patch { site: (addr, encode_jump(distance)), stub: (stub, bytes) })
    }

    /// Returns the patch for `instruction` at `site`, which `moved` follows, or `None` if it cannot be patched.
    pub(crate) fn patch_instruction(&mut self, site: u64, instruction: HotInstruction, moved: &[u8]) -> Option<Patch> {
        if moved.len() > MAX_MOVED_BYTES {
            return None;
        }
        let pc = site + instruction.len() as u64;
        let jump_at = pc - 2;
        let key = (pc, [&[instruction as u8], moved].concat());
        let index = match self.by_moved_instruction.get(&key) {
            Some(&index) => index,
            None => self.allocate(jump_at, true)?.0,
        };
        let stub = stub_address(index);
        let mut bytes = encode_with_rcx(&[0x48, 0x89], SCRATCH_ADDRESS);
        bytes.extend(encode_store_pc(pc));
        bytes.extend(encode_store(STUB_INDEX_ADDRESS, instruction.encode_exit(index)));
        bytes.extend(encode_leave());
        bytes.resize(RETURN_OFFSET as usize, 0xcc);
        bytes.extend(relocate(moved, pc, stub + RETURN_OFFSET)?);
        bytes.extend(encode_jump(distance(stub + RETURN_OFFSET, pc)?));
        let mut code = vec![CS_PREFIX; (jump_at - site) as usize];
        code.extend(encode_jump(distance(jump_at, stub)?));
        // `nop`s follow the jump, so that a later scan can decode the function.
        code.resize(instruction.len() + moved.len(), 0x90);
        self.used[index] = true;
        self.by_moved_instruction.insert(key, index);
        self.return_paths.insert((pc, index));
        Some(Patch { site: (site, code), stub: (stub, bytes) })
    }

    /// Returns the address in the program that corresponds to `pc`, which may be the return path of a hot instruction.
    pub(crate) fn original_pc(&self, pc: u64) -> u64 {
        let moved = self.by_moved_instruction.iter().find(|(_, index)| Self::return_address(**index as u32) == pc);
        moved.map_or(pc, |((original, _), _)| *original)
    }

    /// Returns the address of a stub's return path.
    pub(crate) fn return_address(index: u32) -> u64 {
        stub_address(index as usize) + RETURN_OFFSET
    }

    /// Returns where to resume instead of `pc`, if `pc` lies inside a patched sequence. `read_jump` reads
    /// five bytes of guest code.
    pub(crate) fn redirect(&self, pc: u64, read_jump: impl FnOnce(u64) -> Option<[u8; 5]>) -> Option<u64> {
        let mut stubs =
            self.return_paths.range((pc, 0)..=(pc, usize::MAX)).map(|&(_, index)| stub_address(index)).peekable();
        stubs.peek()?;
        let bytes = read_jump(pc - 2)?;
        stubs
            .find(|&stub| distance(pc - 2, stub).is_some_and(|offset| bytes == encode_jump(offset)[..]))
            .map(|stub| stub + RETURN_OFFSET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SITE: u64 = HIGH_STUBS.start - 0x0fff_f000;

    fn code(before: &[u8], after: &[u8]) -> [u8; BYTES_BEFORE + BYTES_FROM_SITE] {
        let mut code = [0x90; BYTES_BEFORE + BYTES_FROM_SITE];
        code[BYTES_BEFORE - before.len()..BYTES_BEFORE].copy_from_slice(before);
        code[BYTES_BEFORE..BYTES_BEFORE + after.len()].copy_from_slice(after);
        code
    }

    #[test]
    fn prefix_form_keeps_syscall_instruction() {
        let mut stubs = Stubs::default();
        let code = code(&[0xb8, 0xca, 0, 0, 0], &SYSCALL);
        let patch = stubs.patch(SITE, &code, 0xca).expect("patch a supported form");
        assert_eq!((patch.site.0, patch.site.1.len()), (SITE - 5, 5));
        assert!(stubs.patch(SITE, &code, 0xcb).is_none(), "the mov does not match the syscall number");
        let other = self::code(&[0x41, 0xb8, 0xca, 0, 0, 0], &SYSCALL);
        assert!(stubs.patch(SITE, &other, 0xca).is_none(), "the mov targets another register");
    }

    #[test]
    fn only_a_site_in_range_runs_out_of_stubs() {
        let mut stubs = Stubs { used: vec![true; stub_count()], ..Stubs::default() };
        *stubs.used.last_mut().expect("there are stubs") = false;
        let code = code(&[0xb8, 3, 0, 0, 0], &SYSCALL);
        assert!(stubs.patch(SITE, &code, 3).is_some() && !stubs.take_has_run_out());
        assert!(stubs.patch(SITE + 64, &code, 3).is_none() && stubs.take_has_run_out());
        assert!(stubs.patch(SITE, &code, 3).is_some(), "a known site keeps its stub");
        assert!(stubs.patch(1 << 40, &code, 3).is_none() && !stubs.take_has_run_out());
    }

    #[test]
    fn site_is_patched_only_once() {
        let mut stubs = Stubs::default();
        let after = [0x0f, 0x05, 0x48, 0x3d, 0, 0xf0, 0xff, 0xff];
        let patch = stubs.patch(SITE, &code(&[0xb8, 3, 0, 0, 0], &after), 3).expect("patch a supported form");
        assert!(stubs.patch(SITE, &code(&patch.site.1, &after), 3).is_none());
    }

    #[test]
    fn stub_executes_displaced_instructions() {
        let forms: [&[u8]; 3] = [
            &[0x48, 0x8b, 0x44, 0x24, 0x10],
            &[0x4c, 0x89, 0x5c, 0x24, 0x08],
            &[0xb8, 3, 0, 0, 0, 0x48, 0x63, 0xff, 0x31, 0xf6],
        ];
        for form in forms {
            let patch = Stubs::default().patch(SITE, &code(form, &SYSCALL), 3).expect("patch a supported form");
            assert_eq!((patch.site.0, &patch.stub.1[..form.len()]), (SITE - form.len() as u64, form));
        }
        let branches = code(&[0xb8, 3, 0, 0, 0, 0x74, 0x10], &SYSCALL);
        assert!(Stubs::default().patch(SITE, &branches, 3).is_none());
    }

    #[test]
    fn jump_into_suffix_form_is_redirected() {
        let mut stubs = Stubs::default();
        let code = code(&[0x31, 0xc0], &[0x0f, 0x05, 0x48, 0x3d, 0, 0xf0, 0xff, 0xff]);
        let patch = stubs.patch(SITE, &code, 0).expect("patch a supported form");
        assert_eq!(patch.site.0, SITE);
        assert!(INVALID_OPCODES.contains(&patch.site.1[2]), "{:x?}", patch.site.1);
        assert_eq!(&patch.stub.1[RETURN_OFFSET as usize..RETURN_OFFSET as usize + 6], &code[BYTES_BEFORE + 2..]);
        assert!(patch.stub.1.len() <= STUB_BYTES as usize);
        let jump_bytes: [u8; 5] = patch.site.1.clone().try_into().expect("a jump has five bytes");
        assert_eq!(stubs.redirect(SITE + 2, |_| Some(jump_bytes)), Some(patch.stub.0 + RETURN_OFFSET));
        assert_eq!(stubs.redirect(SITE + 2, |_| Some([0; 5])), None, "different code at the same address");
        assert_eq!(stubs.redirect(SITE + 3, |_| Some(jump_bytes)), None);
    }
}
