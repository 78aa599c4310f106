//! Groups a block's memory accesses so that they share one address check.
//!
//! Accesses through an unchanged base register are usually close together, as in a stack frame or a struct. The first
//! (the *leader*) checks that all are aligned and in one page, and the *followers* skip their checks. The interpreter
//! may change address translation, so the block does not resume after a fallback to the interpreter inside a group. A
//! group never spans an instruction that may revoke a permission.

use super::DecodedInst;
use super::classify::{is_atomic_or_cbo_zero, may_change_permissions};
use super::registers::dest_register;
use alloc::vec;
use alloc::vec::Vec;
use pollux_isa::{Inst, Opcode as Op};

/// Maximum distance in bytes between a group's accesses. Small enough that a group rarely crosses a page boundary.
const MAX_GROUP_SPAN: i32 = 1024;
/// Upper bound on the bytes that one check covers, including alignment.
pub(crate) const MAX_GROUP_BYTES: i32 = MAX_GROUP_SPAN + 16;

/// How an instruction's address is checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AddressCheck {
    /// The instruction checks its own address, if it has one.
    Own,
    /// Checks the offsets `low..=high`, with `low` aligned to `align`. If the group has a store, checks write
    /// permission, which implies read permission.
    Leader { low: i32, high: i32, align: u8, store: bool },
    /// Relies on the leader's check for loads or stores.
    Follower { store: bool },
}

/// An instruction's address check and its position relative to groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CheckPlan {
    pub(crate) check: AddressCheck,
    /// Whether a later access relies on a check made at or before this instruction.
    pub(crate) in_check_group: bool,
}

impl CheckPlan {
    /// An instruction outside any group.
    pub(crate) const OWN: Self = Self { check: AddressCheck::Own, in_check_group: false };
}

/// A load or store.
#[derive(Clone, Copy)]
struct Access {
    base: u8,
    imm: i32,
    bytes: i32,
    store: bool,
}

fn memory_access(inst: Inst) -> Option<Access> {
    let (bytes, store) = match inst.opcode {
        Op::Lb | Op::Lbu => (1, false),
        Op::Lh | Op::Lhu => (2, false),
        Op::Lw | Op::Lwu | Op::Flw => (4, false),
        Op::Ld | Op::Fld => (8, false),
        Op::Sb => (1, true),
        Op::Sh => (2, true),
        Op::Sw | Op::Fsw => (4, true),
        Op::Sd | Op::Fsd => (8, true),
        _ => return None,
    };
    Some(Access { base: inst.rs1, imm: inst.imm, bytes, store })
}

/// The combined range and alignment of a group's accesses.
struct Group {
    base: u8,
    store: bool,
    low: i32,
    high: i32,
    align: i32,
    /// The offset of a member with the largest alignment.
    anchor: i32,
}

impl Group {
    fn new(first: Access) -> Self {
        let Access { base, imm, bytes, store } = first;
        Self { base, store, low: imm, high: imm + bytes - 1, align: bytes, anchor: imm }
    }

    /// Adds an access if the same check can cover it.
    fn try_add(&mut self, access: Access) -> bool {
        let Access { base, imm, bytes, store } = access;
        let low = self.low.min(imm);
        let high = self.high.max(imm + bytes - 1);
        let misaligned = (imm - self.anchor) % bytes.min(self.align) != 0;
        if base != self.base || misaligned || high - low > MAX_GROUP_SPAN {
            return false;
        }
        self.low = low;
        self.high = high;
        self.store |= store;
        if bytes > self.align {
            self.align = bytes;
            self.anchor = imm;
        }
        true
    }

    fn check(&self) -> AddressCheck {
        // Round the lowest offset down to the anchor's alignment.
        let low = self.anchor - (self.anchor - self.low + self.align - 1) / self.align * self.align;
        AddressCheck::Leader { low, high: self.high, align: self.align as u8, store: self.store }
    }
}

/// Shares checks among the instructions of a block. `is_interpreted` selects the instructions that are always
/// interpreted.
pub(crate) fn share_checks(insts: &[DecodedInst], is_interpreted: &dyn Fn(Inst) -> bool) -> Vec<CheckPlan> {
    let mut checks = vec![CheckPlan::OWN; insts.len()];
    for leader in 0..insts.len() {
        let Some(first) = memory_access(insts[leader].inst) else { continue };
        if checks[leader].check != AddressCheck::Own {
            continue;
        }
        let mut group = Group::new(first);
        let mut followers: Vec<usize> = Vec::new();
        if dest_register(insts[leader].inst) != Some(first.base) {
            for (next, &DecodedInst { inst, .. }) in insts.iter().enumerate().skip(leader + 1) {
                let ends_group = is_interpreted(inst) || may_change_permissions(inst);
                if ends_group || (is_atomic_or_cbo_zero(inst.opcode) && inst.rs1 == first.base) {
                    break;
                }
                if let Some(access) = memory_access(inst)
                    && access.base == first.base
                {
                    if !group.try_add(access) {
                        // This access may replace the page in the register's inline cache.
                        break;
                    }
                    followers.push(next);
                }
                if dest_register(inst) == Some(first.base) {
                    break;
                }
            }
        }
        if let Some(&last) = followers.last() {
            checks[leader].check = group.check();
            for next in followers {
                checks[next].check = AddressCheck::Follower { store: group.store };
            }
            for plan in checks[leader..last].iter_mut() {
                plan.in_check_group = true;
            }
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inst(opcode: Op, rd: u8, rs1: u8, imm: i32) -> DecodedInst {
        DecodedInst { inst: Inst { opcode, len: 4, rd, rs1, rs2: 0, rs3: 0, rm: 0, imm }, offset: 0 }
    }

    fn checks(insts: &[DecodedInst]) -> Vec<AddressCheck> {
        share_checks(insts, &|inst| inst.opcode == Op::Csrrw).iter().map(|plan| plan.check).collect()
    }

    #[test]
    fn check_is_shared_until_base_changes() {
        let frame = [inst(Op::Sd, 0, 2, 8), inst(Op::Sd, 0, 2, 24), inst(Op::Addi, 2, 2, 32), inst(Op::Sd, 0, 2, 0)];
        let leader = AddressCheck::Leader { low: 8, high: 31, align: 8, store: true };
        assert_eq!(
            checks(&frame),
            [leader, AddressCheck::Follower { store: true }, AddressCheck::Own, AddressCheck::Own]
        );
        let chain = [inst(Op::Ld, 10, 10, 0), inst(Op::Ld, 10, 10, 8)];
        assert_eq!(checks(&chain), [AddressCheck::Own, AddressCheck::Own]);
    }

    #[test]
    fn group_with_store_checks_write_access() {
        let [load, store] = [inst(Op::Ld, 5, 8, 0), inst(Op::Sd, 0, 8, 8)];
        let leader = AddressCheck::Leader { low: 0, high: 15, align: 8, store: true };
        assert_eq!(checks(&[load, store]), [leader, AddressCheck::Follower { store: true }]);
        assert_eq!(checks(&[store, load]), [leader, AddressCheck::Follower { store: true }]);
        assert_eq!(checks(&[load, load])[1], AddressCheck::Follower { store: false });
    }

    #[test]
    fn distant_access_ends_group() {
        let [near, far] = [inst(Op::Ld, 5, 8, 0), inst(Op::Ld, 5, 8, 2040)];
        assert_eq!(checks(&[near, far, near]), [AddressCheck::Own; 3]);
    }

    #[test]
    fn interpreted_instruction_ends_group() {
        let [load, csr] = [inst(Op::Ld, 5, 8, 0), inst(Op::Csrrw, 0, 0, 0)];
        assert_eq!(checks(&[load, csr, load]), [AddressCheck::Own; 3]);
    }

    #[test]
    fn permission_change_ends_group() {
        let sstatus = i32::from(pollux_isa::csr::SSTATUS);
        let [load, clear, read] =
            [inst(Op::Ld, 5, 8, 0), inst(Op::Csrrc, 0, 6, sstatus), inst(Op::Csrrs, 6, 0, sstatus)];
        assert_eq!(checks(&[load, clear, load]), [AddressCheck::Own; 3]);
        assert_ne!(checks(&[load, read, load]), [AddressCheck::Own; 3]);
        let add = inst(Op::Addi, 6, 6, sstatus);
        assert_ne!(
            checks(&[load, add, load]),
            [AddressCheck::Own; 3],
            "an immediate equal to the CSR number is harmless"
        );
    }

    #[test]
    fn group_is_aligned_to_widest_access() {
        let [byte, word] = [inst(Op::Lb, 5, 8, 1), inst(Op::Lw, 5, 8, 8)];
        assert_eq!(checks(&[byte, word])[0], AddressCheck::Leader { low: 0, high: 11, align: 4, store: false });
        // These accesses cannot both be naturally aligned.
        let misaligned = [inst(Op::Ld, 5, 8, 0), inst(Op::Lw, 5, 8, 2)];
        assert_eq!(checks(&misaligned), [AddressCheck::Own, AddressCheck::Own]);
    }
}
