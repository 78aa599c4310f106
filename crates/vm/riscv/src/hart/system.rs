//! System instructions: CSR accesses, environment calls, trap returns, `wfi`, fences and cache-block
//! management.
//!
//! Implementation choices: `wfi` is illegal in U-mode and traps immediately under TW. Memory and the MMU
//! (`mmu`) are coherent, so fences do nothing and `cbo.clean/flush/inval` only check the address. Source:
//! privileged specification, "Machine-Mode Privileged Instructions", "Supervisor Instructions"; Zicsr; CMO.

use super::code::PackedInst;
use super::csr::{CsrContext, Illegal, envcfg, status};
use super::execute::Env;
use super::fetch::bits_at;
use super::trap::{self, Exception, cause};
use super::{Activity, Hart, Mode, amo};
use crate::ram::Ram;
use pollux_isa::code;

/// The control flow after a system instruction.
pub(super) enum Next {
    /// Continue with the next instruction.
    Sequential,
    /// Continue at `hart.pc`.
    Jump,
}

/// Executes one system instruction. `hart.pc` is its address.
#[inline(never)]
pub(super) fn execute(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, op: PackedInst) -> Result<Next, Exception> {
    let pc = hart.pc;
    let result = match op.kind() {
        code::Csrrw | code::Csrrs | code::Csrrc | code::Csrrwi | code::Csrrsi | code::Csrrci => {
            execute_csr(hart, ram, env, op).map(|()| Next::Sequential)
        }
        code::Ecall => return environment_call(hart, env),
        code::Ebreak => return Err(Exception { cause: cause::BREAKPOINT, tval: pc }),
        code::Mret if hart.mode == Mode::Machine => {
            trap::return_machine(hart);
            Ok(Next::Jump)
        }
        code::Sret if is_privileged(hart, status::TSR) => {
            trap::return_supervisor(hart);
            Ok(Next::Jump)
        }
        code::Wfi if is_privileged(hart, status::TW) => {
            hart.activity = Activity::Waiting;
            env.must_exit = true;
            Ok(Next::Sequential)
        }
        code::SfenceVma | code::SinvalVma if is_privileged(hart, status::TVM) => Ok(Next::Sequential),
        code::SfenceWInval | code::SfenceInvalIr if hart.mode != Mode::User => Ok(Next::Sequential),
        code::CboZero if is_cache_block_op_enabled(hart, hart.mode, envcfg::CBZE) => {
            amo::zero_block(hart, ram, env, hart.x[op.rs1()])?;
            Ok(Next::Sequential)
        }
        code::CboClean | code::CboFlush if is_cache_block_op_enabled(hart, hart.mode, envcfg::CBCFE) => {
            amo::check_cache_block_access(hart, ram, hart.x[op.rs1()])?;
            Ok(Next::Sequential)
        }
        code::CboInval if is_cache_block_op_enabled(hart, hart.mode, envcfg::CBIE) => {
            amo::check_cache_block_access(hart, ram, hart.x[op.rs1()])?;
            Ok(Next::Sequential)
        }
        _ => Err(Illegal),
    };
    let next = result.map_err(|Illegal| Exception::illegal(bits_at(hart, ram, env, pc)))?;
    env.must_exit |= hart.is_interrupt_deliverable(env.lines);
    Ok(next)
}

/// Returns whether the hart is in M-mode, or in S-mode with the `mstatus` bit `trapped_by` clear.
fn is_privileged(hart: &Hart, trapped_by: u64) -> bool {
    match hart.mode {
        Mode::Machine => true,
        Mode::Supervisor => hart.csrs.mstatus & trapped_by == 0,
        Mode::User => false,
    }
}

/// Whether `menvcfg`, and for U-mode `senvcfg`, enable a cache-block operation in a mode.
pub(crate) fn is_cache_block_op_enabled(hart: &Hart, mode: Mode, field: u64) -> bool {
    let machine = hart.csrs.menvcfg & field != 0;
    let supervisor = hart.csrs.senvcfg & field != 0;
    match mode {
        Mode::Machine => true,
        Mode::Supervisor => machine,
        Mode::User => machine && supervisor,
    }
}

/// Executes `ecall`: a call to the built-in SBI from S-mode, otherwise an exception.
fn environment_call(hart: &mut Hart, env: &mut Env<'_>) -> Result<Next, Exception> {
    if env.builtin_sbi && hart.mode == Mode::Supervisor {
        hart.trapped = hart.trapped.wrapping_add(1);
        env.sbi_call = true;
        env.must_exit = true;
        return Ok(Next::Sequential);
    }
    Err(Exception { cause: cause::ECALL_U + hart.mode as u64, tval: 0 })
}

/// Executes one of the six CSR instructions (Zicsr, table "Conditions determining whether a CSR instruction reads or
/// writes").
fn execute_csr(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, op: PackedInst) -> Result<(), Illegal> {
    let kind = op.kind();
    let number = (op.imm() & 0xfff) as u16;
    let immediate = kind >= code::Csrrwi;
    let swap = kind == code::Csrrw || kind == code::Csrrwi;
    let writes = swap || op.rs1() != 0;
    let source = if immediate { op.rs1() as u64 } else { hart.x[op.rs1()] };
    let context = CsrContext {
        icount: env.icount(),
        steps: env.hart_steps(),
        time: env.time(),
        lines: env.current_irq_lines(hart),
    };
    let old = hart.csr_read(number, writes, &context)?;
    if writes {
        let base = hart.csr_modify_base(number, old);
        let new = match kind {
            code::Csrrw | code::Csrrwi => source,
            code::Csrrs | code::Csrrsi => base | source,
            _ => base & !source,
        };
        let invalidations = hart.csr_write(number, new, &context);
        if invalidations.translations {
            hart.flush_translations(ram);
        } else if invalidations.address_space {
            hart.refresh_upper_half(ram);
        } else if invalidations.contexts {
            hart.refresh_contexts();
        }
        env.must_exit |= invalidations.timers;
    }
    hart.x[op.rd()] = old;
    Ok(())
}
