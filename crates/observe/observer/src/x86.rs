//! The registers and the stacks of an x86-64 kernel, which has ORC tables instead of frame pointers.
//!
//! A trace ends at the frame of a syscall, an interrupt or an exception.
//!
//! Source: Linux, `Documentation/arch/x86/orc-unwinder.rst`, `arch/x86/include/asm/orc_types.h` and `processor.h`.

use crate::kernel::Kernel;
use crate::record::Record;
use crate::stack::MAX_FRAMES;
use crate::view::Registers;
use alloc::vec::Vec;

/// `RFLAGS.IF`.
const INTERRUPTS_ENABLED: u64 = 1 << 9;
/// `__USER_DS`, in the last word of a program's `pt_regs`.
const USER_STACK_SEGMENT: u16 = 0x2b;
const ORC_ENTRY_BYTES: u64 = 6;
/// The registers to which the offsets of an ORC entry are relative.
const PREVIOUS_SP: u8 = 1;
const BP: u8 = 4;
const SP: u8 = 5;

/// Returns whether an x86-64 CPU executes with interrupts disabled.
pub(crate) fn runs_without_interrupts(cpu: &Registers) -> bool {
    cpu.get("halted") == Some(0) && cpu.get("rflags").is_some_and(|flags| flags & INTERRUPTS_ENABLED == 0)
}

impl Kernel<'_> {
    pub(crate) fn x86_user_registers(&self, task: &Record<'_>) -> Option<Record<'_>> {
        // `CONFIG_X86_FRED` leaves 16 bytes unused.
        let top = self.stack_top(task)?;
        let is_end = |end: &u64| self.read_u64(end.wrapping_sub(8)).is_some_and(|ss| ss as u16 == USER_STACK_SEGMENT);
        let end = [top.wrapping_sub(16), top].into_iter().find(is_end)?;
        self.read_record("pt_regs", end.checked_sub(self.size_of("pt_regs")?)?)
    }

    pub(crate) fn x86_return_addresses(&self, task: &Record<'_>, is_running: bool) -> Option<Vec<u64>> {
        let mut frame = if is_running {
            let runs_task = |(index, _): &(usize, _)| self.running_on(*index).is_some_and(|it| it.addr == task.addr);
            let (_, cpu) = self.view().harts().into_iter().enumerate().find(runs_task)?;
            Some([cpu.get("rip")?, cpu.get("rsp")?, cpu.get("rbp")?])
        } else {
            let saved = task.follow("thread.sp", "inactive_task_frame")?;
            Some([saved.read_u64("ret_addr")?, saved.addr_of("ret_addr")?.checked_add(8)?, saved.read_u64("bp")?])
        };
        let mut addresses = Vec::new();
        while let Some([pc, sp, bp]) = frame.filter(|[pc, ..]| addresses.len() < MAX_FRAMES && self.is_code(*pc)) {
            // A return address can lie beyond a function that ends with a call.
            let instruction = pc.wrapping_sub((!is_running || !addresses.is_empty()).into());
            addresses.push(pc);
            frame = self.caller_frame(instruction, sp, bp);
        }
        Some(addresses)
    }

    /// Returns the caller's instruction, stack and frame pointers.
    fn caller_frame(&self, pc: u64, sp: u64, bp: u64) -> Option<[u64; 3]> {
        let entry = self.orc_entry(pc)?;
        let sp_offset = i64::from(entry as i16);
        let bp_offset = i64::from((entry >> 16) as i16);
        let caller_sp = match (entry >> 32) as u8 & 0xf {
            SP => sp.checked_add_signed(sp_offset)?,
            BP => bp.checked_add_signed(sp_offset)?,
            _ => return None,
        };
        let caller_bp = match (entry >> 36) as u8 & 0xf {
            PREVIOUS_SP => self.read_u64(caller_sp.checked_add_signed(bp_offset)?)?,
            BP => self.read_u64(bp.checked_add_signed(bp_offset)?)?,
            _ => bp,
        };
        (caller_sp > sp).then_some([self.read_u64(caller_sp.checked_sub(8)?)?, caller_sp, caller_bp])
    }

    /// Returns a word that starts with the ORC entry for `pc`. A sorted table has each entry's self-relative address.
    fn orc_entry(&self, pc: u64) -> Option<u64> {
        let (addresses, entries, count) = if let Some(module) = self.module_at(pc) {
            (
                module.read_u64("arch.orc_unwind_ip")?,
                module.read_u64("arch.orc_unwind")?,
                module.read_u64("arch.num_orcs")?,
            )
        } else {
            let start = self.symbol("__start_orc_unwind_ip")?;
            (start, self.symbol("__start_orc_unwind")?, self.symbol("__stop_orc_unwind_ip")?.checked_sub(start)? / 4)
        };
        let mut low = 0;
        let mut high = count.min(u32::MAX.into());
        while low < high {
            let middle = u64::midpoint(low, high);
            let at = addresses.checked_add(4 * middle)?;
            if at.wrapping_add_signed((self.read_u64(at)? as i32).into()) <= pc {
                low = middle + 1
            } else {
                high = middle
            }
        }
        self.read_u64(entries.checked_add(low.checked_sub(1)? * ORC_ENTRY_BYTES)?)
    }
}
