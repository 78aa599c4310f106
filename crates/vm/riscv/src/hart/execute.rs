//! The interpreter's inner loop.
//!
//! A *step* is one attempted instruction. The loop runs exactly the requested number of steps, unless the machine must
//! handle an event (device access, changed translation, interrupt). In that case it exits between two steps. No cache
//! is visible to the guest.
//!
//! For speed, instructions are decoded once and looked up in the current page. Loads and stores check the TLB tag and
//! alignment with a single comparison. Interrupts are not polled, because the step budget ends where the next interrupt
//! could become due.
//!
//! This module handles I, A and Zawrs and dispatches the rest, in specification order. Other register-only instructions
//! are in [`compute`]. The function is long because its fast paths are macros over locals that must stay in host
//! registers.

use super::code::{CodeCache, CodePage, PackedInst, SLOTS};
use super::compute::{self, sign_extend_word};
use super::csr::irq;
use super::system::Next;
use super::trap::{self, Exception};
use super::{Hart, amo, fetch, float, memory, system};
use crate::board::Board;
use crate::mmu::PAGE_MASK;
use crate::ram::Ram;
use core::sync::atomic::{AtomicU64, Ordering};
use pollux_isa::code;
use pollux_types::{Clock, Icount, VirtTime};

/// The inner loop's access to the machine, and its exit reasons.
pub(crate) struct Env<'a> {
    pub(crate) board: &'a mut Board,
    pub(crate) code: &'a CodeCache,
    pub(crate) clock: Clock,
    /// The step counts of the machine and of the hart when the loop was entered.
    pub(crate) icount_base: u64,
    pub(crate) steps_base: u64,
    /// Interrupt lines into the hart. They change only outside the loop.
    pub(crate) lines: u64,
    /// The built-in SBI handles `ecall` from S-mode.
    pub(crate) builtin_sbi: bool,
    /// The machine has no other hart.
    pub(crate) is_single_hart: bool,
    /// Steps started since the loop was entered. Updated before each slow path.
    pub(crate) steps_started: u64,
    /// Leave the loop after this step.
    pub(crate) must_exit: bool,
    /// Exit reason: the page of `pc` is not in the fetch TLB.
    pub(crate) fetch_miss: bool,
    /// Exit reason: the hart made an SBI call.
    pub(crate) sbi_call: bool,
    /// Exit reason: the hart yields the rest of its scheduling quantum.
    pub(crate) yielded: bool,
}

impl Env<'_> {
    /// Returns the machine's step count before the current instruction.
    pub(super) fn icount(&self) -> u64 {
        self.icount_base + self.steps_started - 1
    }

    /// Returns the hart's step count before the current instruction.
    pub(super) fn hart_steps(&self) -> u64 {
        self.steps_base + self.steps_started - 1
    }

    /// Returns the interrupt lines at the current instruction. Masked timers do not limit the step budget, so
    /// their lines are recomputed from the clock.
    pub(super) fn current_irq_lines(&self, hart: &Hart) -> u64 {
        let mtimecmp = self.board.mtimecmp(hart.csrs.hart_id as usize);
        self.lines & !(irq::MTI | irq::STI) | hart.csrs.timer_lines(mtimecmp, self.time())
    }

    /// Returns the virtual time at the current instruction.
    pub(super) fn time(&self) -> VirtTime {
        self.clock.time_at(Icount(self.icount()))
    }
}

/// An empty page, used until the loop has looked up the current one.
static NO_CODE: CodePage = [const { AtomicU64::new(0) }; SLOTS];
/// Marks the absence of a current page. No page starts at an odd address.
const NO_PAGE: u64 = 1;

/// Runs at most `limit` steps, and with `ONE_BLOCK` stops after the first jump. Returns the number of steps
/// and leaves the next address in `hart.pc`.
#[allow(clippy::cognitive_complexity)]
pub(crate) fn run<const ONE_BLOCK: bool>(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, mut limit: u64) -> u64 {
    let code_cache = env.code;
    let mut steps_started = 0u64;
    let mut pc = hart.pc;
    let mut page: &CodePage = &NO_CODE;
    let mut page_addr = NO_PAGE;
    let mut page_index = 0;

    'jump: while steps_started < limit && !(ONE_BLOCK && steps_started > 0) {
        if pc & PAGE_MASK != page_addr {
            let entry = &hart.tlb.fetch[hart.fetches.slot(pc)];
            page_index = entry.code_page;
            match code_cache.page(page_index) {
                Some(found) if entry.tag == pc & PAGE_MASK | hart.fetches.tag(pc) => page = found,
                _ => {
                    env.fetch_miss = true;
                    break;
                }
            }
            page_addr = pc & PAGE_MASK;
        }
        // Until the next jump, `slot` tracks the current instruction and `pc` stays at the start of the
        // block.
        let mut slot = (pc >> 1) as usize % SLOTS;
        let mut op: PackedInst;

        macro_rules! here {
            () => {
                page_addr.wrapping_add(2 * slot as u64)
            };
        }
        macro_rules! jump {
            ($target:expr) => {{
                pc = $target;
                continue 'jump;
            }};
        }
        macro_rules! x {
            (rd = $value:expr) => {{
                let value: u64 = $value;
                hart.x[op.rd()] = value;
            }};
            (fd = $value:expr) => {{
                let value: u64 = $value;
                float::set(hart, op.rd(), value);
            }};
            (rs1) => {
                hart.x[op.rs1()]
            };
            (rs2) => {
                hart.x[op.rs2()]
            };
        }
        macro_rules! raise {
            ($exception:expr) => {{
                let exception: Exception = $exception;
                hart.pc = here!();
                trap::exception(hart, exception);
                pc = hart.pc;
                page_addr = NO_PAGE;
                continue 'jump;
            }};
        }
        // Runs a path that may trap, touch devices or make caches stale.
        macro_rules! slow {
            ($call:expr) => {{
                env.steps_started = steps_started;
                let result = $call;
                // A walk may have set bits of an entry in a page that also holds code.
                if ram.is_stale() {
                    memory::invalidate_stale_caches(ram, env);
                }
                match result {
                    Ok(value) => {
                        if env.must_exit {
                            limit = steps_started;
                        }
                        value
                    }
                    Err(exception) => raise!(exception),
                }
            }};
        }
        macro_rules! load {
            ($bytes:literal, $raw:ident, $value:expr) => {{
                let addr = x!(rs1).wrapping_add(op.imm());
                let entry = &hart.tlb.read[hart.data.slot(addr)];
                let $raw = if entry.tag == addr & (PAGE_MASK | ($bytes - 1)) | hart.data.tag(addr) {
                    widen(ram.load::<$bytes>(addr.wrapping_add(entry.delta) as usize))
                } else {
                    slow!(memory::load(hart, ram, env, addr, $bytes))
                };
                $value
            }};
        }
        macro_rules! store {
            ($bytes:literal, $type:ty, $value:expr) => {{
                let addr = x!(rs1).wrapping_add(op.imm());
                let entry = &hart.tlb.write[hart.data.slot(addr)];
                let value: u64 = $value;
                if entry.tag == addr & (PAGE_MASK | ($bytes - 1)) | hart.data.tag(addr) {
                    let at = addr.wrapping_add(entry.delta) as usize;
                    if ram.store(at, (value as $type).to_le_bytes()) {
                        memory::invalidate_stale_caches(ram, env);
                        if env.must_exit {
                            limit = steps_started;
                        }
                    }
                } else {
                    slow!(memory::store(hart, ram, env, addr, $bytes, value));
                }
            }};
        }
        macro_rules! branch {
            ($taken:expr) => {
                if $taken {
                    jump!(here!().wrapping_add(op.imm()))
                }
            };
        }
        macro_rules! illegal {
            () => {{
                env.steps_started = steps_started;
                raise!(Exception::illegal(fetch::bits_at(hart, ram, env, here!())))
            }};
        }

        loop {
            let Some(cell) = page.get(slot) else { jump!(here!()) };
            op = PackedInst(cell.load(Ordering::Relaxed));
            steps_started += 1;
            if op == PackedInst::EMPTY {
                if ram.check_breakpoint(here!(), Icount(env.icount_base + steps_started - 1)) {
                    steps_started -= 1;
                    limit = 0;
                    env.must_exit = true;
                    jump!(here!());
                }
                op = slow!(fetch::decode_at(hart, ram, env, page_index, here!()));
            }
            match op.kind() {
                // I
                code::Lui => x!(rd = op.imm() << 12),
                code::Auipc => x!(rd = here!().wrapping_add(op.imm() << 12)),
                code::Jal => {
                    x!(rd = here!().wrapping_add(op.len()));
                    jump!(here!().wrapping_add(op.imm()))
                }
                code::Jalr => {
                    let target = x!(rs1).wrapping_add(op.imm()) & !1;
                    x!(rd = here!().wrapping_add(op.len()));
                    jump!(target)
                }
                code::Beq => branch!(x!(rs1) == x!(rs2)),
                code::Bne => branch!(x!(rs1) != x!(rs2)),
                code::Blt => branch!((x!(rs1) as i64) < x!(rs2) as i64),
                code::Bge => branch!(x!(rs1) as i64 >= x!(rs2) as i64),
                code::Bltu => branch!(x!(rs1) < x!(rs2)),
                code::Bgeu => branch!(x!(rs1) >= x!(rs2)),
                code::Lb => x!(rd = load!(1, raw, raw as i8 as u64)),
                code::Lh => x!(rd = load!(2, raw, raw as i16 as u64)),
                code::Lw => x!(rd = load!(4, raw, raw as i32 as u64)),
                code::Lbu => x!(rd = load!(1, raw, raw)),
                code::Lhu => x!(rd = load!(2, raw, raw)),
                code::Sb => store!(1, u8, x!(rs2)),
                code::Sh => store!(2, u16, x!(rs2)),
                code::Sw => store!(4, u32, x!(rs2)),
                code::Addi => x!(rd = x!(rs1).wrapping_add(op.imm())),
                code::Slti => x!(rd = u64::from((x!(rs1) as i64) < op.imm() as i64)),
                code::Sltiu => x!(rd = u64::from(x!(rs1) < op.imm())),
                code::Xori => x!(rd = x!(rs1) ^ op.imm()),
                code::Ori => x!(rd = x!(rs1) | op.imm()),
                code::Andi => x!(rd = x!(rs1) & op.imm()),
                code::Slli => x!(rd = x!(rs1) << (op.imm() & 63)),
                code::Srli => x!(rd = x!(rs1) >> (op.imm() & 63)),
                code::Srai => x!(rd = (x!(rs1) as i64 >> (op.imm() & 63)) as u64),
                code::Add => x!(rd = x!(rs1).wrapping_add(x!(rs2))),
                code::Sub => x!(rd = x!(rs1).wrapping_sub(x!(rs2))),
                code::Sll => x!(rd = x!(rs1) << (x!(rs2) & 63)),
                code::Slt => x!(rd = u64::from((x!(rs1) as i64) < x!(rs2) as i64)),
                code::Sltu => x!(rd = u64::from(x!(rs1) < x!(rs2))),
                code::Xor => x!(rd = x!(rs1) ^ x!(rs2)),
                code::Srl => x!(rd = x!(rs1) >> (x!(rs2) & 63)),
                code::Sra => x!(rd = (x!(rs1) as i64 >> (x!(rs2) & 63)) as u64),
                code::Or => x!(rd = x!(rs1) | x!(rs2)),
                code::And => x!(rd = x!(rs1) & x!(rs2)),
                // The hart may be waiting for another hart, so yield the quantum.
                code::Pause | code::WrsNto | code::WrsSto => {
                    if !env.is_single_hart {
                        env.yielded = true;
                        limit = steps_started;
                    }
                }
                code::Fence | code::FenceI => {}
                code::Lwu => x!(rd = load!(4, raw, raw)),
                code::Ld => x!(rd = load!(8, raw, raw)),
                code::Sd => store!(8, u64, x!(rs2)),
                code::Addiw => x!(rd = sign_extend_word(x!(rs1).wrapping_add(op.imm()))),
                code::Slliw => x!(rd = sign_extend_word(x!(rs1) << (op.imm() & 31))),
                code::Srliw => x!(rd = sign_extend_word(u64::from(x!(rs1) as u32 >> (op.imm() & 31)))),
                code::Sraiw => x!(rd = (x!(rs1) as i32 >> (op.imm() & 31)) as u64),
                code::Addw => x!(rd = sign_extend_word(x!(rs1).wrapping_add(x!(rs2)))),
                code::Subw => x!(rd = sign_extend_word(x!(rs1).wrapping_sub(x!(rs2)))),
                code::Sllw => x!(rd = sign_extend_word(x!(rs1) << (x!(rs2) & 31))),
                code::Srlw => x!(rd = sign_extend_word(u64::from(x!(rs1) as u32 >> (x!(rs2) & 31)))),
                code::Sraw => x!(rd = (x!(rs1) as i32 >> (x!(rs2) & 31)) as u64),
                // A
                code::LrW..=code::AmomaxuD => slow!(amo::execute(hart, ram, env, op)),
                // Zacas
                code::AmocasQ if amo::has_odd_register(op) => illegal!(),
                code::AmocasW..=code::AmocasQ => slow!(amo::compare_and_swap(hart, ram, env, op)),
                // F, D, Zfhmin, Zfa
                code::Flw | code::Fld | code::Fsw | code::Fsd if !float::enabled(hart) => illegal!(),
                code::Flh | code::Fsh if !float::enabled(hart) => illegal!(),
                code::Flh => x!(fd = load!(2, raw, super::fp::boxed_half(raw as u16))),
                code::Fsh => store!(2, u16, hart.f[op.rs2() & 31]),
                code::Flw => x!(fd = load!(4, raw, nan_box_single(raw))),
                code::Fld => x!(fd = load!(8, raw, raw)),
                code::Fsw => store!(4, u32, hart.f[op.rs2() & 31]),
                code::Fsd => store!(8, u64, hart.f[op.rs2() & 31]),
                code::FmaddS..=code::FmvDX | code::FmvXH..=code::FleqD => {
                    if float::execute(hart, op).is_err() {
                        illegal!();
                    }
                }
                _ => match compute::execute(hart, op) {
                    // Zimop, Zicond, M, Zb*
                    Some(value) => x!(rd = value),
                    // Zicsr, cache blocks, privileged
                    None => {
                        let next = here!().wrapping_add(op.len());
                        hart.pc = here!();
                        let after = slow!(system::execute(hart, ram, env, op));
                        page_addr = NO_PAGE;
                        jump!(if let Next::Jump = after { hart.pc } else { next })
                    }
                },
            }
            slot += op.len() as usize / 2;
            if steps_started >= limit {
                jump!(here!())
            }
        }
    }
    hart.pc = pc;
    steps_started
}

/// Zero-extends little-endian bytes to a `u64`.
#[inline(always)]
fn widen<const N: usize>(bytes: [u8; N]) -> u64 {
    let mut wide = [0; 8];
    wide[..N].copy_from_slice(&bytes);
    u64::from_le_bytes(wide)
}

#[inline(always)]
fn nan_box_single(raw: u64) -> u64 {
    super::fp::boxed(raw as u32)
}
