//! The register and memory layout while translated code runs. *Engine words* are 64-bit slots in the hart struct that
//! the JIT runtime owns; most constants here are their indices. A *step* is a call from translated code to the
//! interpreter for one instruction.
//!
//! | host register | holds |
//! |---|---|
//! | rbp | the hart's address plus [`REGISTERS`] |
//! | r15 | the remaining instruction budget |
//! | rbx r12 r14 rdi rsi r13 r8 r9 r10 r11 | guest a5 sp ra a0 a4 s0 s1 a3 a1 a2, the most used ones |
//! | rax rcx rdx xmm0 to xmm2 | scratch |
//! | xmm3 to xmm15 | floating-point registers cached within a block (`float_cache`) |
//!
//! All other guest registers stay in the hart. MXCSR rounds to nearest with all exceptions masked, and its exception
//! flags are part of the guest's `fflags` (see [`MXCSR`]).

use crate::asm::{Mem, R8, R9, R10, R11, R12, R13, R14, RBP, RBX, RDI, RSI, Reg, at};
use pollux_riscv::engine::layout;

/// The offset in the hart that rbp points to: its first register.
pub const REGISTERS: usize = layout::X;

/// Pairs of guest register and host register.
pub(crate) const PINNED: [(u8, Reg); 10] =
    [(15, RBX), (2, R12), (1, R14), (10, RDI), (14, RSI), (8, R13), (9, R8), (13, R9), (11, R10), (12, R11)];

/// The host register that holds a guest register, if one does.
pub(crate) fn pinned_host_register(guest: u8) -> Option<Reg> {
    PINNED.iter().find(|(number, _)| *number == guest).map(|&(_, reg)| reg)
}

/// The first register whose inline cache slot rotates per loop. The slots of sp, gp and tp are fixed, because those
/// registers have the same purpose in all code.
pub(crate) const FIRST_LOOP_REGISTER: u8 = 5;
/// The number of rotating slots.
pub(crate) const LOOP_REGISTERS: u8 = 32 - FIRST_LOOP_REGISTER;

/// Engine words: the inline caches, which hold the last page accessed through each guest register.
///
/// There are 32 load tags and 32 store tags (TLB tags without the context number that identifies the address space),
/// then 64 addends that convert virtual to host addresses. Slots rotate per loop (`locality`), and [`NO_TAG`] marks an
/// empty one. A context change must clear all tags. Setting a page flag must clear the store tags.
pub const LOAD_TAGS: usize = 0;
/// A tag that matches no address: its bit lies between the alignment bits and the page number.
pub const NO_TAG: u64 = 8;
/// See [`LOAD_TAGS`].
pub const STORE_TAGS: usize = 32;
/// The distance in words from a tag to its addend.
pub(crate) const TAG_TO_ADDEND: usize = 64;
/// One past the last tag.
pub const TAGS_END: usize = 64;
/// Engine words: addends for groups of accesses that share an inline TLB lookup, 32 for loads and 32 for stores. Valid
/// only within a block.
pub(crate) const GROUP_ADDENDS: usize = 128;
/// The most used words are next to the registers, within reach of an 8-bit displacement.
const HOT_WORDS: usize = layout::ENGINE_WORDS - 16;
/// Engine word: the virtual address of the executing page.
pub const PAGE_BASE: usize = HOT_WORDS;
/// Engine word: the budget, whenever translated code is not running.
pub const BUDGET: usize = HOT_WORDS + 1;
/// Engine word: address of a table of jump targets; see [`TABLE_ENTRIES`].
pub const JUMP_TABLE: usize = HOT_WORDS + 2;
/// Engine word: the first argument of [`STEP_CALLBACK`].
pub const STEP_CALLBACK_ARG: usize = HOT_WORDS + 3;
/// Engine word: address of `extern "sysv64" fn(context: *mut c_void, info: u32) -> u32`, which interprets one
/// instruction. See [`StepInfo`] and [`step_result`].
pub const STEP_CALLBACK: usize = HOT_WORDS + 4;
/// Engine word: 1 if floating point is enabled and dirty and `frm` is nearest-even, else 0.
pub const FLOAT_FAST_PATH: usize = HOT_WORDS + 5;
/// Engine word: MXCSR at the last exit or step. The runtime merges its exception flags ([`mxcsr_to_fflags`]) into the
/// guest's `fflags`.
pub const MXCSR: usize = HOT_WORDS + 6;
/// Engine word: holds [`MXCSR_CLEAN`], because `ldmxcsr` needs a memory operand.
pub const MXCSR_RESET_VALUE: usize = HOT_WORDS + 7;
/// Engine words: addresses of RAM and of its page flags.
pub const RAM: usize = HOT_WORDS + 8;
/// See [`RAM`].
pub const PAGE_FLAGS: usize = HOT_WORDS + 9;
/// Engine word: set to 1 on an exit because the block at `pc` exceeds the budget.
pub const BUDGET_EXHAUSTED: usize = HOT_WORDS + 10;

/// Engine word: 1 in S-mode and M-mode, 0 in U-mode.
pub const SUPERVISOR: usize = HOT_WORDS + 11;
/// Engine word: 1 if `cbo.zero` is enabled; else 0.
pub const CBO_ZERO: usize = HOT_WORDS + 12;
/// Engine words: the values of [`CBO_ZERO`] for U-mode and S-mode.
pub const CBO_ZERO_BY_MODE: usize = HOT_WORDS - 4;
/// Engine words: the values of [`JUMP_TABLE`] for U-mode (lower half) and S-mode (upper half).
pub const JUMP_TABLE_BY_MODE: usize = HOT_WORDS - 6;
/// Engine word: the interrupt lines into `mip`.
pub const INTERRUPT_LINES: usize = HOT_WORDS + 13;

/// Engine words: the address and length of an array with one pointer (or 0) per decoded page. Each points to
/// 2048 `u32`s, one per halfword: the code offset of the block that starts there, or 0.
pub const PAGES: usize = HOT_WORDS + 14;
/// See [`PAGES`].
pub const PAGES_LEN: usize = HOT_WORDS + 15;
/// Engine word: address of code memory.
pub const CODE: usize = HOT_WORDS - 1;
/// Engine word: the instruction fetch TLB context for which the jump target table is valid.
pub const JUMP_TABLE_CONTEXT: usize = HOT_WORDS - 2;

/// Engine word: 1 (load) or 2 (store) if the step is caused by a TLB miss at [`TLB_MISS_ADDRESS`], else 0.
/// The access lies within that page. The step function clears the word.
pub const TLB_MISS: usize = HOT_WORDS - 7;
/// See [`TLB_MISS`].
pub const TLB_MISS_ADDRESS: usize = HOT_WORDS - 8;
/// Engine word: 1 if the step only filled the TLB and the instruction must be retried, 0 if it executed the
/// instruction.
pub const RETRY: usize = HOT_WORDS - 9;

/// Engine word: 1 if the machine has a single hart, else 0.
pub const SINGLE_HART: usize = HOT_WORDS - 12;

/// Engine words: the [`CANONICAL_NANS`].
pub const NAN_DOUBLE: usize = HOT_WORDS - 11;
/// See [`NAN_DOUBLE`].
pub const NAN_SINGLE: usize = HOT_WORDS - 10;
/// RISC-V's NaNs in double and single precision (unprivileged specification 21.3).
pub const CANONICAL_NANS: [u64; 2] = [0x7ff8_0000_0000_0000, 0x7fc0_0000];

/// Engine words: a 64-byte table from MXCSR exception flags to `fflags` ([`FFLAGS_TABLE`]).
pub const FFLAGS_LOOKUP: usize = HOT_WORDS - 20;
/// The exception flags of MXCSR.
pub const MXCSR_EXCEPTIONS: u64 = 63;
/// The content of [`FFLAGS_LOOKUP`].
pub const FFLAGS_TABLE: [u64; 8] = fflags_table();

const fn fflags_table() -> [u64; 8] {
    let mut words = [0; 8];
    let mut raised = 0;
    while raised <= MXCSR_EXCEPTIONS {
        words[raised as usize / 8] |= mxcsr_to_fflags(raised) << (8 * (raised % 8));
        raised += 1;
    }
    words
}

/// Engine words, one per privilege mode: 1 if the mode may read `time` and the other `TIME_*` words are
/// valid, else 0.
pub const TIME_READABLE_BY_MODE: usize = HOT_WORDS - 24;
/// How many words [`TIME_READABLE_BY_MODE`] has.
pub const MODE_COUNT: usize = 4;
/// Engine word: instructions from the virtual clock's last adjustment to the end of the budget.
pub const TIME_STEPS: usize = HOT_WORDS - 25;
/// Engine word: virtual nanoseconds at the clock's last adjustment.
pub const TIME_BASE: usize = HOT_WORDS - 26;
/// Engine word: nanoseconds per 2^32 instructions.
pub const TIME_RATE: usize = HOT_WORDS - 27;

/// Engine words: copies of the doublewords on both sides of a page boundary, for a page-crossing load.
pub(crate) const PAGE_CROSS_BUFFER: usize = HOT_WORDS - 29;

/// MXCSR with no exception flags, all exceptions masked and rounding to nearest even (Intel SDM volume 1,
/// 10.2.3).
pub const MXCSR_CLEAN: u64 = 0x1f80;

/// Converts MXCSR exception flags to `fflags`.
#[must_use]
pub const fn mxcsr_to_fflags(mxcsr: u64) -> u64 {
    let invalid = mxcsr & 1;
    let zero = mxcsr >> 2 & 1;
    let over = mxcsr >> 3 & 1;
    let under = mxcsr >> 4 & 1;
    let inexact = mxcsr >> 5 & 1;
    invalid << 4 | zero << 3 | over << 2 | under << 1 | inexact
}

/// Entries in a jump target table, indexed by [`jump_table_index`]. Each holds a virtual address and a host code
/// address. The virtual address [`NO_TARGET`] marks an empty entry.
pub const TABLE_ENTRIES: usize = 8192;
/// Words in an entry.
pub const TABLE_ENTRY_WORDS: usize = 2;
/// See [`TABLE_ENTRIES`].
pub const NO_TARGET: u64 = 1;

/// Returns the table index for an address. It mixes in the page number, because many pages have similar
/// layouts.
#[must_use]
pub fn jump_table_index(addr: u64) -> usize {
    ((addr ^ addr >> 12) >> 1) as usize % TABLE_ENTRIES
}

/// The argument of the step function.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StepInfo {
    /// The instruction's page offset.
    pub offset: u16,
    /// The instruction's length in bytes.
    pub len: u16,
    /// Instructions charged to the budget but not yet executed, including this one.
    pub unexecuted: u16,
    /// The rest of the block relies on [`FLOAT_FAST_PATH`] being 1.
    pub needs_float: bool,
    /// Whether the block may resume after the instruction. Otherwise translated code must be re-entered
    /// there.
    pub can_resume: bool,
}

impl StepInfo {
    pub(crate) fn pack(self) -> u32 {
        u32::from(self.offset)
            | u32::from(self.len == 4) << 12
            | u32::from(self.needs_float) << 13
            | u32::from(self.can_resume) << 14
            | u32::from(self.unexecuted) << 16
    }

    /// Decodes the step function's second argument.
    #[must_use]
    pub fn unpack(info: u32) -> Self {
        Self {
            offset: (info & 0xfff) as u16,
            len: if info >> 12 & 1 == 1 { 4 } else { 2 },
            unexecuted: (info >> 16) as u16,
            needs_float: info >> 13 & 1 == 1,
            can_resume: info >> 14 & 1 == 1,
        }
    }
}

/// Return values of the step function.
pub mod step_result {
    /// Continue with the next instruction. [`super::BUDGET`] is unchanged.
    pub const NEXT: u32 = 0;
    /// Exit translated code. [`super::BUDGET`] is exact.
    pub const EXIT: u32 = 1;
    /// Continue at the hart's `pc`. [`super::BUDGET`] is exact.
    pub const JUMP: u32 = 2;
}

/// Returns an engine word's offset from rbp.
pub(crate) const fn word_offset(word: usize) -> i32 {
    layout::ENGINE as i32 + 8 * word as i32 - REGISTERS as i32
}

/// An engine word as an operand.
pub(crate) const fn engine_word(word: usize) -> Mem {
    at(RBP, word_offset(word))
}

/// The hart field at `offset` as an operand.
pub(crate) const fn hart_field(offset: usize) -> Mem {
    at(RBP, offset as i32 - REGISTERS as i32)
}

/// A guest integer register in the hart, as an operand.
pub(crate) fn guest_register_slot(guest: u8) -> Mem {
    hart_field(layout::X + 8 * usize::from(guest & 31))
}

/// A guest floating-point register in the hart, as an operand.
pub(crate) fn float_register_slot(guest: u8) -> Mem {
    hart_field(layout::F + 8 * usize::from(guest & 31))
}

/// The upper half of a guest floating-point register.
pub(crate) fn float_register_high_half(guest: u8) -> Mem {
    hart_field(layout::F + 8 * usize::from(guest & 31) + 4)
}
