//! Emits software TLB lookups for loads and stores. The lookup is inline if the base register often changes page.
//! Otherwise it runs out of line, after a miss in the register's one-page inline cache.
//!
//! An inline lookup adds instructions and latency, but costs less than an unpredictable branch. It yields an *addend*,
//! which converts the virtual address to a host address. If several accesses share one check (`block::checks`), the
//! first stores the addend in a separate engine word (`state::GROUP_ADDENDS`), so that the register's inline cache
//! stays valid.
//!
//! A TLB tag includes a *context*, a number that identifies one half of one address space (or both halves, if they
//! share the number). An inline lookup uses the context of the half that contains the code. An address in the other
//! half therefore cannot hit wrongly: it misses and is retried out of line with the right context.

use super::Emitter;
use crate::asm::{Alu, Asm, Cond, Fixup, Mem, RAX, RCX, RDX, Reg, Shift, Width, at, at_indexed};
use crate::state::{self, engine_word, hart_field, word_offset};
use crate::stubs::{CLEAR_CONTEXT_MASK, Stubs, tlb_entry_address};
use alloc::vec::Vec;
use pollux_riscv::engine::layout;

const SP: u8 = 2;
const GP: u8 = 3;
const TP: u8 = 4;

/// Where an access resumes after an out-of-line lookup.
#[derive(Clone, Copy)]
pub(crate) enum Resume {
    /// At the remaining checks. The page is now in the inline cache.
    Checks(u32),
    /// At the access. rax holds the addend, or the host address if there is no base register.
    Access(u32),
    /// At the access, if the byte at offset `high` is in the same page. `group` is the engine word for the
    /// addend.
    GroupAccess { at: u32, high: i32, group: usize },
}

/// A miss in the inline cache or in an inline TLB lookup.
#[derive(Clone)]
pub(crate) struct TlbMiss {
    pub(crate) from: Fixup,
    /// The lowest address is this register (rax if `None`) plus `low`.
    pub(crate) base: Option<Reg>,
    pub(crate) low: i32,
    /// The engine word of the register's tag.
    pub(crate) tag: usize,
    pub(crate) store: bool,
    /// Whether the access must be aligned.
    pub(crate) aligned: bool,
    /// Whether no other access relies on this check.
    pub(crate) standalone: bool,
    /// Whether the miss came from an inline TLB lookup, whose tag includes a context.
    pub(crate) inline_lookup: bool,
    pub(crate) resume: Resume,
    /// Jumps that are taken if the checked range crosses a page boundary or a page flag is set.
    pub(crate) failure_jumps: Vec<Fixup>,
}

/// The range that an access checks, relative to its base register.
#[derive(Clone, Copy)]
pub(crate) struct CheckRange {
    pub(crate) low: i32,
    pub(crate) high: i32,
    pub(crate) align: u8,
    /// Whether other accesses rely on this check.
    pub(crate) is_leader: bool,
    /// Whether any of the accesses is a store.
    pub(crate) store: bool,
}

impl Emitter<'_, '_> {
    /// Returns the engine word that holds a group's addend, which depends on how its leader was translated.
    pub(super) fn shared_addend_word(&self, base: u8, store: bool) -> usize {
        if self.has_poor_locality(base) { group_addend_word(base, store) } else { self.addend_word(base, store) }
    }

    /// Returns whether `base` is likely to point to a different page each time.
    pub(super) fn has_poor_locality(&self, base: u8) -> bool {
        !self.block.locality.accesses_few_pages && !matches!(base, SP | GP | TP)
    }

    /// Translates `base + imm` with an inline TLB lookup. If `base` has no host register, rax must hold its
    /// value.
    pub(super) fn access_via_tlb(&mut self, base: u8, imm: i32, range: CheckRange) -> Mem {
        let CheckRange { low, high, align, is_leader, store } = range;
        let host_reg = self.host_register(base);
        let register = host_reg.unwrap_or(RAX);
        let half = self.context.address_half;
        let tlb = if store { layout::TLB_WRITE } else { layout::TLB_READ };
        let context = hart_field(layout::DATA_CONTEXTS + 8 * half);
        self.asm.lea(RDX, at(register, low));
        self.asm.mov32(RCX, RDX);
        self.asm.alu(Alu::Xor, Width::D, RCX, hart_field(layout::DATA_INDEX_HASHES + 8 * half));
        tlb_entry_address(self.asm, RCX, tlb);
        self.asm.alu_imm(Alu::And, Width::Q, RDX, -4096 | i32::from(align - 1));
        self.asm.alu(Alu::Or, Width::Q, RDX, context);
        self.asm.alu(Alu::Cmp, Width::Q, RDX, at(RCX, 0));
        let from = self.asm.jcc(Cond::Ne as u8);
        let mut failure_jumps = Vec::new();
        if high > low {
            self.asm.lea(RDX, at(register, high));
            self.asm.alu_imm(Alu::And, Width::Q, RDX, -4096);
            self.asm.alu(Alu::Or, Width::Q, RDX, context);
            self.asm.alu(Alu::Cmp, Width::Q, RDX, at(RCX, 0));
            failure_jumps.push(self.asm.jcc(Cond::Ne as u8));
        }
        self.asm.load(Width::Q, RCX, at(RCX, 8));
        if store {
            self.asm.lea(RDX, at_indexed(RCX, register, low));
            self.asm.shift_imm(Shift::Shr, Width::Q, RDX, 12);
            self.asm.alu(Alu::Add, Width::Q, RDX, engine_word(state::PAGE_FLAGS));
            self.asm.cmp_byte(at(RDX, 0), 0);
            failure_jumps.push(self.asm.jcc(Cond::Ne as u8));
        }
        self.asm.alu(Alu::Add, Width::Q, RCX, engine_word(state::RAM));
        if is_leader {
            self.asm.store(Width::Q, engine_word(group_addend_word(base, store)), RCX);
        }
        let to = match host_reg {
            Some(reg) => {
                self.asm.mov(RAX, RCX);
                self.addend_in_rax = is_leader.then(|| group_addend_word(base, store));
                at_indexed(RAX, reg, imm)
            }
            None => {
                self.asm.alu(Alu::Add, Width::Q, RAX, RCX);
                at(RAX, imm)
            }
        };
        let at = self.asm.here();
        let resume = match is_leader {
            true => Resume::GroupAccess { at, high, group: group_addend_word(base, store) },
            false => Resume::Access(at),
        };
        let tag = self.tag_word(base, store);
        self.pending_slow_path.miss = Some(TlbMiss {
            from,
            base: host_reg,
            low,
            tag,
            store,
            aligned: false,
            standalone: !is_leader,
            inline_lookup: true,
            resume,
            failure_jumps,
        });
        to
    }
}

impl TlbMiss {
    /// Emits the out-of-line lookup, and adds the jumps that need the interpreter to `failures`.
    pub(super) fn emit(&self, asm: &mut Asm, stubs: &Stubs, failures: &mut Vec<Fixup>) {
        let &Self { from, tag, store, aligned, standalone, low, base, inline_lookup, resume, .. } = self;
        asm.bind_here(from);
        match base {
            Some(base) => asm.lea(RAX, at(base, low)),
            None if low != 0 => asm.lea(RAX, at(RAX, low)),
            None => {}
        }
        if inline_lookup {
            asm.alu_imm(Alu::And, Width::Q, RDX, CLEAR_CONTEXT_MASK);
        }
        asm.mov_imm(RCX, word_offset(tag) as u64);
        asm.call(match (store, aligned) {
            (false, false) if standalone => stubs.refill_load_alone,
            (false, false) => stubs.refill_load,
            (false, true) => stubs.refill_load_aligned,
            (true, false) => stubs.refill_store,
            (true, true) => stubs.refill_store_aligned,
        });
        if base.is_none() && low != 0 {
            asm.lea(RAX, at(RAX, -low));
        }
        failures.push(asm.jcc(Cond::Ne as u8));
        if let Resume::GroupAccess { high, group, .. } = resume {
            asm.lea(RCX, at(base.unwrap_or(RAX), high));
            asm.alu_imm(Alu::And, Width::Q, RCX, -4096);
            asm.alu(Alu::Xor, Width::Q, RCX, engine_word(tag));
            asm.alu_imm(Alu::And, Width::Q, RCX, -4096);
            failures.push(asm.jcc(Cond::Ne as u8));
            asm.store(Width::Q, engine_word(group), RDX);
        }
        let resume_at = match resume {
            Resume::Checks(position) => position,
            Resume::Access(position) | Resume::GroupAccess { at: position, .. } => {
                match base {
                    Some(_) => asm.mov(RAX, RDX),
                    None => asm.alu(Alu::Add, Width::Q, RAX, RDX),
                }
                position
            }
        };
        asm.jmp_to(resume_at);
    }
}

fn group_addend_word(base: u8, store: bool) -> usize {
    state::GROUP_ADDENDS + usize::from(base) + 32 * usize::from(store)
}
