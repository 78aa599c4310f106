//! Generates the stubs shared by all translations: entry, exit, calls to the interpreter, TLB refills and indirect
//! jumps.
//!
//! An *inline cache* holds the last page accessed through a guest register, and its *addend* converts virtual to host
//! addresses. A *context* is the part of a TLB tag that identifies the address space. See `state` for the layout.

mod system;

use crate::asm::{
    Alu, Asm, Cond, R12, R13, R14, R15, RAX, RBP, RBX, RCX, RDI, RDX, RSI, RSP, Reg, Shift, Width, at, at_indexed,
    indexed, scaled,
};
use crate::block::checks::MAX_GROUP_BYTES;
use crate::state::{self, PINNED, engine_word, guest_register_slot, hart_field, step_result};
use alloc::vec::Vec;
use pollux_riscv::engine::layout;

/// The offsets of the stubs in code memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stubs {
    /// `extern "sysv64" fn(registers: *mut u8, code: *const u8)`: runs translated code until it exits.
    pub enter: u32,
    /// Call with a [`state::StepInfo`] in eax to interpret one instruction. Returns only for
    /// [`step_result::NEXT`], with ZF set unless the instruction must be retried ([`state::RETRY`]).
    pub(crate) step: u32,
    /// Call to refill an inline cache from the TLB. Inputs: rax is the address, rdx its tag without a
    /// context, rcx the offset of the cache tag from rbp. On success, sets ZF and returns the addend in rdx.
    /// On failure, clobbers rdx and may empty the cache. Preserves rax.
    pub(crate) refill_load: u32,
    pub(crate) refill_store: u32,
    /// A refill for a load that shares its address check with no other access. If the load crosses a page boundary, it
    /// reads from a copy.
    pub(crate) refill_load_alone: u32,
    /// Refills that fail on any misalignment. The others fail only if the access may cross a page boundary.
    pub(crate) refill_load_aligned: u32,
    pub(crate) refill_store_aligned: u32,
    /// Jump here to exit with the program counter in rax.
    pub(crate) leave_at: u32,
    /// Jump here after a jump target table miss for virtual address rax. Continues at its translation, or
    /// exits if there is none.
    pub(crate) find: u32,
    /// Call to look up virtual address rax in the fetch TLB. On a hit, sets ZF and returns the decoded page's
    /// index in ecx.
    pub(crate) page_at: u32,
    /// Call for `ecall` from U-mode (its address in rax) or `sret`. These stubs return, with no effect, only if the
    /// interpreter is needed.
    pub(crate) ecall: u32,
    pub(crate) sret: u32,
    /// Call to apply the side effects of the changed `mstatus` bits (FS, SUM) in ecx. Preserves rax.
    pub(crate) status_changed: u32,
    /// Call to set the host's rounding mode, or to restore nearest-even. These stubs clobber only flags.
    pub(crate) round_to_zero: u32,
    pub(crate) round_down: u32,
    pub(crate) round_up: u32,
    pub(crate) round_to_nearest: u32,
    /// The first offset after the stubs.
    pub end: u32,
}

impl Stubs {
    /// Returns the stub names and offsets, for listings.
    #[must_use]
    pub fn names(&self) -> [(&'static str, u32); 13] {
        [
            ("enter", self.enter),
            ("step", self.step),
            ("refill_load", self.refill_load),
            ("refill_store", self.refill_store),
            ("refill_load_alone", self.refill_load_alone),
            ("refill_load_aligned", self.refill_load_aligned),
            ("refill_store_aligned", self.refill_store_aligned),
            ("leave_at", self.leave_at),
            ("find", self.find),
            ("page_at", self.page_at),
            ("ecall", self.ecall),
            ("sret", self.sret),
            ("status_changed", self.status_changed),
        ]
    }
}

/// Callee-saved registers in the System V ABI.
const CALLEE_SAVED: [Reg; 6] = [RBX, RBP, R12, R13, R14, R15];
/// Keeps the stack aligned to 16 in translated code: a return address and six registers are 56 bytes.
const STACK_PADDING: i32 = 8;

/// Generates the stubs, which go at the start of code memory.
#[must_use]
pub fn stubs() -> (Vec<u8>, Stubs) {
    let mut asm = Asm::new(0);
    let enter = asm.here();
    for reg in CALLEE_SAVED {
        asm.push(reg);
    }
    asm.alu_imm(Alu::Sub, Width::Q, RSP, STACK_PADDING);
    asm.mov(RBP, RDI);
    asm.mov(RAX, RSI);
    asm.store_or_load_mxcsr(false, engine_word(state::MXCSR_RESET_VALUE));
    load_pinned_registers(&mut asm);
    asm.jmp_reg(RAX);

    let leave_at = asm.here();
    asm.store(Width::Q, hart_field(layout::PC), RAX);
    store_pinned_registers(&mut asm);
    let exit = asm.here();
    asm.store_or_load_mxcsr(true, engine_word(state::MXCSR));
    asm.store_or_load_mxcsr(false, engine_word(state::MXCSR_RESET_VALUE));
    asm.alu_imm(Alu::Add, Width::Q, RSP, STACK_PADDING);
    for &reg in CALLEE_SAVED.iter().rev() {
        asm.pop(reg);
    }
    asm.ret();

    let find = emit_find(&mut asm, leave_at);

    let step = emit_step(&mut asm, exit, find);
    let refill_load = emit_refill(&mut asm, false, AccessKind::InPage);
    let refill_store = emit_refill(&mut asm, true, AccessKind::InPage);
    let refill_load_alone = emit_refill(&mut asm, false, AccessKind::Standalone);
    let refill_load_aligned = emit_refill(&mut asm, false, AccessKind::Aligned);
    let refill_store_aligned = emit_refill(&mut asm, true, AccessKind::Aligned);
    let page_at = emit_page_at(&mut asm);
    let ecall = system::ecall(&mut asm, find);
    let sret = system::sret(&mut asm, find);
    let status_changed = system::status_changed(&mut asm);
    let [round_to_nearest, round_down, round_up, round_to_zero] =
        [0, 1, 2, 3].map(|mode| emit_set_rounding_mode(&mut asm, mode));
    let end = asm.here();
    let stubs = Stubs {
        enter,
        step,
        refill_load,
        refill_store,
        refill_load_alone,
        refill_load_aligned,
        refill_store_aligned,
        leave_at,
        find,
        page_at,
        ecall,
        sret,
        status_changed,
        round_to_zero,
        round_down,
        round_up,
        round_to_nearest,
        end,
    };
    (asm.bytes, stubs)
}

/// Emits [`Stubs::step`].
fn emit_step(asm: &mut Asm, exit: u32, find: u32) -> u32 {
    let start = asm.here();
    store_pinned_registers(asm);
    asm.store_or_load_mxcsr(true, engine_word(state::MXCSR));
    asm.load(Width::Q, RDI, engine_word(state::STEP_CALLBACK_ARG));
    asm.mov32(RSI, RAX);
    // Realign the stack after the call to this stub.
    asm.alu_imm(Alu::Sub, Width::Q, RSP, 8);
    asm.call_mem(engine_word(state::STEP_CALLBACK));
    asm.alu_imm(Alu::Add, Width::Q, RSP, 8);
    asm.store_or_load_mxcsr(false, engine_word(state::MXCSR_RESET_VALUE));
    asm.test(Width::D, RAX, RAX);
    let no_resume = asm.jcc(Cond::Ne as u8);
    load_pinned_registers(asm);
    asm.alu_imm(Alu::Cmp, Width::Q, engine_word(state::RETRY), 0);
    asm.ret();
    asm.bind_here(no_resume);
    // The block does not resume, so drop the return address.
    asm.alu_imm(Alu::Add, Width::Q, RSP, 8);
    asm.alu_imm(Alu::Cmp, Width::D, RAX, step_result::JUMP as i32);
    asm.jcc_to(Cond::Ne, exit);
    load_pinned_registers(asm);
    asm.load(Width::Q, RAX, hart_field(layout::PC));
    emit_jump_table_lookup(asm, find);
    start
}

/// Emits a stub that sets MXCSR's rounding mode and preserves its exception flags.
fn emit_set_rounding_mode(asm: &mut Asm, mode: i32) -> u32 {
    const MODE_SHIFT: u32 = 13;
    const MODE_MASK: i32 = 3 << MODE_SHIFT;
    let start = asm.here();
    asm.store_or_load_mxcsr(true, engine_word(state::MXCSR));
    match mode {
        0 => asm.alu_imm(Alu::And, Width::D, engine_word(state::MXCSR), !MODE_MASK),
        _ => asm.alu_imm(Alu::Or, Width::D, engine_word(state::MXCSR), mode << MODE_SHIFT),
    }
    asm.store_or_load_mxcsr(false, engine_word(state::MXCSR));
    asm.ret();
    start
}

/// Loads the pinned registers and the budget from the hart.
fn load_pinned_registers(asm: &mut Asm) {
    for (guest, reg) in PINNED {
        asm.load(Width::Q, reg, guest_register_slot(guest));
    }
    asm.load(Width::Q, R15, engine_word(state::BUDGET));
}

/// Stores the pinned registers and the budget to the hart.
fn store_pinned_registers(asm: &mut Asm) {
    for (guest, reg) in PINNED {
        asm.store(Width::Q, guest_register_slot(guest), reg);
    }
    asm.store(Width::Q, engine_word(state::BUDGET), R15);
}

/// The accesses that a refill stub accepts.
#[derive(Clone, Copy, PartialEq)]
enum AccessKind {
    /// Only aligned accesses.
    Aligned,
    /// Only accesses within one page.
    InPage,
    /// A single load, which may cross a page boundary.
    Standalone,
}

/// Emits a stub that refills an inline cache ([`state::LOAD_TAGS`]) from the TLB. Latency dominates its cost,
/// so all address-independent values are loaded from fixed locations.
fn emit_refill(asm: &mut Asm, store: bool, kind: AccessKind) -> u32 {
    let tlb = if store { layout::TLB_WRITE } else { layout::TLB_READ };
    let start = asm.here();
    asm.push(RBX);
    asm.mov32(RBX, RAX);
    asm.test(Width::Q, RAX, RAX);
    let upper = asm.jcc(Cond::S as u8);
    apply_half_context(asm, 0);
    let after_context = asm.here();
    tlb_entry_address(asm, RBX, tlb);
    let compare = asm.here();
    asm.alu(Alu::Cmp, Width::Q, RDX, at(RBX, 0));
    let miss = asm.jcc(Cond::Ne as u8);
    asm.load(Width::Q, RBX, at(RBX, 8));
    asm.alu_imm(Alu::And, Width::Q, RDX, CLEAR_CONTEXT_MASK);
    asm.store(Width::Q, at_indexed(RBP, RCX, 0), RDX);
    let flagged = store.then(|| {
        // Index the page flags by RAM offset.
        asm.lea(RDX, at_indexed(RAX, RBX, 0));
        asm.shift_imm(Shift::Shr, Width::Q, RDX, 12);
        asm.alu(Alu::Add, Width::Q, RDX, engine_word(state::PAGE_FLAGS));
        asm.cmp_byte(at(RDX, 0), 0);
        asm.jcc(Cond::Ne as u8)
    });
    asm.alu(Alu::Add, Width::Q, RBX, engine_word(state::RAM));
    asm.store(Width::Q, at_indexed(RBP, RCX, 8 * state::TAG_TO_ADDEND as i32), RBX);
    asm.mov(RDX, RBX);
    asm.alu(Alu::Cmp, Width::D, RBX, RBX);
    let end = asm.here();
    asm.pop(RBX);
    asm.ret();
    asm.bind_here(upper);
    apply_half_context(asm, 1);
    asm.jmp_to(after_context);
    if let Some(flagged) = flagged {
        asm.bind_here(flagged);
        asm.store_imm(Width::Q, at_indexed(RBP, RCX, 0), state::NO_TAG as i32);
        asm.jmp_to(end);
    }
    asm.bind_here(miss);
    refill_miss(asm, store, kind, compare, end);
    start
}

/// Adds the context of an address space half to the tag in rdx, and XORs that context's index hash into the address in
/// rbx.
fn apply_half_context(asm: &mut Asm, half: usize) {
    asm.alu(Alu::Xor, Width::D, RBX, hart_field(layout::DATA_INDEX_HASHES + 8 * half));
    asm.alu(Alu::Or, Width::Q, RDX, hart_field(layout::DATA_CONTEXTS + 8 * half));
}

/// Handles a TLB miss or a misaligned access. Retries the lookup for a misaligned access within one page.
fn refill_miss(asm: &mut Asm, store: bool, kind: AccessKind, compare: u32, end: u32) {
    const ALIGNMENT: i32 = 7;
    asm.push(RDX);
    asm.alu_imm(Alu::And, Width::D, RDX, ALIGNMENT);
    asm.pop(RDX);
    let is_aligned = asm.jcc(Cond::E as u8);
    let mut crosses_page = None;
    if kind == AccessKind::Aligned {
        asm.jmp_to(end);
    } else {
        asm.alu_imm(Alu::And, Width::Q, RDX, !ALIGNMENT);
        asm.push(RAX);
        asm.alu_imm(Alu::And, Width::D, RAX, 0xfff);
        asm.alu_imm(Alu::Cmp, Width::D, RAX, 0x1000 - 8);
        asm.pop(RAX);
        if kind == AccessKind::Standalone {
            crosses_page = Some(asm.jcc(Cond::A as u8));
        } else {
            asm.jcc_to(Cond::A, end);
        }
        asm.jmp_to(compare);
    }
    asm.bind_here(is_aligned);
    // If the access stays within the page, the runtime can fill the TLB without interpreting the instruction.
    asm.mov32(RBX, RAX);
    asm.alu_imm(Alu::And, Width::D, RBX, 0xfff);
    asm.alu_imm(Alu::Cmp, Width::D, RBX, 0x1000 - MAX_GROUP_BYTES);
    let may_cross_page = asm.jcc(Cond::A as u8);
    asm.store_imm(Width::Q, engine_word(state::TLB_MISS), if store { 2 } else { 1 });
    asm.store(Width::Q, engine_word(state::TLB_MISS_ADDRESS), RAX);
    asm.bind_here(may_cross_page);
    asm.alu_imm(Alu::Or, Width::D, RBX, 1);
    asm.jmp_to(end);
    if let Some(crosses_page) = crosses_page {
        asm.bind_here(crosses_page);
        load_across_pages(asm, end);
    }
}

/// Handles a load of up to 8 bytes at rax that may cross a page boundary, by redirecting it to a copy of the
/// two adjacent doublewords. rbx points to the first page's TLB entry and rdx is its tag. Leaves the inline
/// cache empty.
fn load_across_pages(asm: &mut Asm, end: u32) {
    const WORD: i32 = 8;
    asm.alu(Alu::Cmp, Width::Q, RDX, at(RBX, 0));
    asm.jcc_to(Cond::Ne, end);
    asm.push(RCX);
    asm.load(Width::Q, RBX, at(RBX, 8));
    asm.alu(Alu::Add, Width::Q, RBX, engine_word(state::RAM));
    asm.mov(RCX, RAX);
    asm.alu_imm(Alu::And, Width::Q, RCX, -WORD);
    asm.load(Width::Q, RBX, at_indexed(RBX, RCX, 0));
    asm.store(Width::Q, engine_word(state::PAGE_CROSS_BUFFER), RBX);
    // Look up the next page, in the same context.
    asm.lea(RBX, at(RCX, WORD));
    asm.alu_imm(Alu::And, Width::D, RDX, !(-4096 | 7));
    asm.alu(Alu::Or, Width::Q, RDX, RBX);
    asm.mov(RCX, RAX);
    asm.shift_imm(Shift::Shr, Width::Q, RCX, 63);
    asm.alu(Alu::Xor, Width::D, RBX, indexed(hart_field(layout::DATA_INDEX_HASHES), RCX, 3));
    tlb_entry_address(asm, RBX, layout::TLB_READ);
    asm.alu(Alu::Cmp, Width::Q, RDX, at(RBX, 0));
    let miss = asm.jcc(Cond::Ne as u8);
    asm.load(Width::Q, RBX, at(RBX, 8));
    asm.alu(Alu::Add, Width::Q, RBX, engine_word(state::RAM));
    asm.alu_imm(Alu::And, Width::Q, RDX, -4096);
    asm.load(Width::Q, RBX, at_indexed(RBX, RDX, 0));
    asm.store(Width::Q, engine_word(state::PAGE_CROSS_BUFFER + 1), RBX);
    asm.pop(RCX);
    asm.store_imm(Width::Q, at_indexed(RBP, RCX, 0), state::NO_TAG as i32);
    asm.lea(RDX, engine_word(state::PAGE_CROSS_BUFFER));
    asm.mov(RBX, RAX);
    asm.alu_imm(Alu::And, Width::Q, RBX, -WORD);
    asm.alu(Alu::Sub, Width::Q, RDX, RBX);
    asm.store(Width::Q, at_indexed(RBP, RCX, 8 * state::TAG_TO_ADDEND as i32), RDX);
    asm.alu(Alu::Cmp, Width::D, RBX, RBX);
    asm.jmp_to(end);
    asm.bind_here(miss);
    asm.pop(RCX);
    asm.jmp_to(end);
}

/// Emits [`Stubs::find`]: looks up the page in the fetch TLB, then the block in the page's entries.
fn emit_find(asm: &mut Asm, leave_at: u32) -> u32 {
    let start = asm.here();
    asm.push(RBX);
    asm.mov(RBX, RAX);
    asm.shift_imm(Shift::Shr, Width::Q, RBX, 63);
    asm.mov32(RCX, RAX);
    asm.alu(Alu::Xor, Width::D, RCX, indexed(hart_field(layout::FETCH_INDEX_HASHES), RBX, 3));
    tlb_entry_address(asm, RCX, layout::TLB_FETCH);
    asm.load(Width::Q, RBX, indexed(hart_field(layout::FETCH_CONTEXTS), RBX, 3));
    asm.mov(RDX, RAX);
    asm.alu_imm(Alu::And, Width::Q, RDX, -4096);
    asm.alu(Alu::Or, Width::Q, RDX, RBX);
    asm.alu(Alu::Cmp, Width::Q, RDX, at(RCX, 0));
    let mut miss = alloc::vec![asm.jcc(Cond::Ne as u8)];
    asm.load(Width::D, RCX, at(RCX, 8));
    asm.alu(Alu::Cmp, Width::Q, RCX, engine_word(state::PAGES_LEN));
    miss.push(asm.jcc(Cond::Ae as u8));
    asm.load(Width::Q, RDX, engine_word(state::PAGES));
    asm.load(Width::Q, RDX, scaled(RDX, RCX, 3));
    asm.test(Width::Q, RDX, RDX);
    miss.push(asm.jcc(Cond::E as u8));
    asm.mov32(RCX, RAX);
    asm.alu_imm(Alu::And, Width::D, RCX, 0xffe);
    asm.load(Width::D, RCX, scaled(RDX, RCX, 1));
    asm.test(Width::D, RCX, RCX);
    miss.push(asm.jcc(Cond::E as u8));
    asm.alu(Alu::Add, Width::Q, RCX, engine_word(state::CODE));
    // The table is for one half of one address space.
    asm.alu(Alu::Cmp, Width::Q, RBX, engine_word(state::JUMP_TABLE_CONTEXT));
    let other_context = asm.jcc(Cond::Ne as u8);
    jump_table_entry_address(asm, RDX);
    asm.store(Width::Q, at(RDX, 0), RAX);
    asm.store(Width::Q, at(RDX, 8), RCX);
    asm.bind_here(other_context);
    asm.pop(RBX);
    asm.alu_imm(Alu::And, Width::Q, RAX, -4096);
    asm.store(Width::Q, engine_word(state::PAGE_BASE), RAX);
    asm.jmp_reg(RCX);
    for jump in miss {
        asm.bind_here(jump);
    }
    asm.pop(RBX);
    asm.jmp_to(leave_at);
    start
}

/// Sets `to` to the host address of the jump target table entry for virtual address rax ([`state::jump_table_index`]).
fn jump_table_entry_address(asm: &mut Asm, to: Reg) {
    const ENTRY_SHIFT: u8 = (8 * state::TABLE_ENTRY_WORDS).trailing_zeros() as u8;
    asm.mov32(to, RAX);
    asm.shift_imm(Shift::Shr, Width::D, to, 12);
    asm.alu(Alu::Xor, Width::D, to, RAX);
    asm.alu_imm(Alu::And, Width::D, to, 2 * (state::TABLE_ENTRIES as i32 - 1));
    asm.shift_imm(Shift::Shl, Width::D, to, ENTRY_SHIFT - 1);
    asm.alu(Alu::Add, Width::Q, to, engine_word(state::JUMP_TABLE));
}

/// Jumps to the translation of virtual address rax through the jump target table, falling back to
/// [`Stubs::find`].
pub(crate) fn emit_jump_table_lookup(asm: &mut Asm, find: u32) {
    jump_table_entry_address(asm, RCX);
    asm.alu(Alu::Cmp, Width::Q, RAX, at(RCX, 0));
    asm.jcc_to(Cond::Ne, find);
    asm.alu_imm(Alu::And, Width::Q, RAX, -4096);
    asm.store(Width::Q, engine_word(state::PAGE_BASE), RAX);
    asm.jmp_mem(at(RCX, 8));
}

/// log2 of the size of a TLB entry.
const ENTRY_SHIFT: u8 = 4;
/// Masks the context out of a TLB tag.
pub(crate) const CLEAR_CONTEXT_MASK: i32 = -4096 | 7;

/// Converts the low bits of a virtual address in `reg`, already XORed with the context's index hash, to the host
/// address of its TLB entry.
pub(crate) fn tlb_entry_address(asm: &mut Asm, reg: Reg, tlb: usize) {
    asm.shift_imm(Shift::Shr, Width::D, reg, 12 - ENTRY_SHIFT);
    asm.alu_imm(Alu::And, Width::D, reg, (layout::TLB_ENTRIES as i32 - 1) << ENTRY_SHIFT);
    asm.alu(Alu::Add, Width::Q, reg, hart_field(tlb));
}

/// Emits [`Stubs::page_at`]. Clobbers rdx.
fn emit_page_at(asm: &mut Asm) -> u32 {
    let start = asm.here();
    asm.mov(RDX, RAX);
    asm.shift_imm(Shift::Shr, Width::Q, RDX, 63);
    asm.mov32(RCX, RAX);
    asm.alu(Alu::Xor, Width::D, RCX, indexed(hart_field(layout::FETCH_INDEX_HASHES), RDX, 3));
    tlb_entry_address(asm, RCX, layout::TLB_FETCH);
    asm.alu(Alu::Or, Width::Q, RAX, indexed(hart_field(layout::FETCH_CONTEXTS), RDX, 3));
    asm.alu(Alu::Cmp, Width::Q, RAX, at(RCX, 0));
    // Preserves flags.
    asm.load(Width::D, RCX, at(RCX, 8));
    asm.ret();
    start
}
