//! Kernel stack traces, as in `/proc/PID/stack`, also for running tasks.
//!
//! Source: Linux, `arch/riscv/kernel/stacktrace.c`, `kernel/module/kallsyms.c`.

use crate::kernel::Kernel;
use crate::module::memory_ranges;
use crate::record::Record;
use crate::view::Registers;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

pub(crate) const MAX_FRAMES: usize = 128;
const MAX_MODULE_SYMBOLS: u64 = 1 << 17;
/// The size of an `Elf64_Sym`.
const SYMBOL_BYTES: usize = 24;
/// `THREAD_SIZE` on both architectures.
const STACK_BYTES: u64 = 16 << 10;
/// The value of the pseudo-register `mode` in S-mode.
const SUPERVISOR: u64 = 1;

impl Kernel<'_> {
    /// Returns the task's kernel stack, innermost frame first. It is empty if the task is in user mode or has
    /// exited.
    #[must_use]
    pub fn stack(&self, task: &Record<'_>) -> Vec<String> {
        let is_running = task.read_u64("on_cpu").is_some_and(|on| on != 0);
        // Omit the scheduler's frames, which every sleeping task has.
        let bound = |name| self.symbol(name).unwrap_or(0);
        let scheduler = bound("__sched_text_start")..bound("__sched_text_end");
        let return_addresses = if self.space.is_x86 {
            self.x86_return_addresses(task, is_running)
        } else {
            let saved = || task.read_u64("thread.ra").zip(task.read_element_u64("thread.s", 0));
            if is_running { self.running_frame(task) } else { saved() }.map(|(pc, fp)| self.return_addresses(pc, fp))
        };
        return_addresses
            .unwrap_or_default()
            .into_iter()
            .filter(|pc| is_running || !scheduler.contains(pc))
            .map(|pc| self.symbolize(pc))
            .collect()
    }

    /// Returns the registers that the kernel has saved for a task, or `None` if the task is running.
    #[must_use]
    pub fn saved_registers(&self, task: &Record<'_>) -> Option<Registers> {
        const SAVED: [&str; 12] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8", "s9", "s10", "s11"];
        if task.read_u64("on_cpu").is_some_and(|on| on != 0) {
            return None;
        }
        let space = task.follow("mm", "mm_struct").and_then(|mm| self.space_of(&mm));
        let satp = space.as_ref().unwrap_or(&self.space).satp();
        let ra = task.read_u64("thread.ra")?;
        let sp = task.read_u64("thread.sp")?;
        let known = [("pc", ra), ("ra", ra), ("sp", sp), ("tp", task.addr), ("satp", satp), ("mode", SUPERVISOR)];
        let saved =
            (0..).zip(SAVED).filter_map(|(index, name)| Some((name, task.read_element_u64("thread.s", index)?)));
        Some(Registers(known.into_iter().chain(saved).map(|(name, value)| (name.into(), value)).collect()))
    }

    /// Returns the top of a task's kernel stack. A task that has exited has none.
    pub(crate) fn stack_top(&self, task: &Record<'_>) -> Option<u64> {
        let top = task.read_u64("stack").filter(|stack| *stack != 0)?.checked_add(STACK_BYTES)?;
        // `kernel_sp` shows the top of a larger stack. But a trap in the kernel lowers it until the task returns to user
        // mode. Source: Linux, `handle_exception` in `arch/riscv/kernel/entry.S`.
        Some(top.max(task.read_u64("thread_info.kernel_sp").unwrap_or(0)))
    }

    /// Returns the `pt_regs` saved when the task entered the kernel.
    pub(crate) fn user_registers(&self, task: &Record<'_>) -> Option<Record<'_>> {
        if self.space.is_x86 {
            return self.x86_user_registers(task);
        }
        let top = self.stack_top(task)?;
        let size = self.size_of("pt_regs")?.next_multiple_of(16);
        self.read_record("pt_regs", top.checked_sub(size)?)
    }

    /// Returns the task that is running on a CPU.
    pub(crate) fn running_on(&self, cpu: usize) -> Option<Record<'_>> {
        let queue = self.symbol("runqueues")?.wrapping_add(*self.per_cpu_offsets().get(cpu)?);
        self.read_record("task_struct", self.read_field_u64("rq", queue, "curr").filter(|task| *task != 0)?)
    }

    /// Returns `pc` and the frame pointer of the hart that runs this task in the kernel.
    fn running_frame(&self, task: &Record<'_>) -> Option<(u64, u64)> {
        let harts = self.memory.view.harts();
        let runs_task =
            |hart: &&crate::Registers| hart.get("tp") == Some(task.addr) && hart.get("mode") == Some(SUPERVISOR);
        let hart = harts.iter().find(runs_task)?;
        hart.get("pc").zip(hart.get("s0").or_else(|| hart.get("fp")))
    }

    /// Unwinds the stack by frame pointers.
    fn return_addresses(&self, mut pc: u64, mut fp: u64) -> Vec<u64> {
        let mut return_addresses = Vec::new();
        while return_addresses.len() < MAX_FRAMES && self.is_code(pc) {
            return_addresses.push(pc);
            // The caller's frame pointer and the return address are directly below the frame.
            let saved = fp.checked_sub(16).filter(|at| at % 8 == 0);
            let Some((next, return_address)) = saved.and_then(|at| self.read_u64(at).zip(self.read_u64(at + 8))) else {
                break;
            };
            // The stack grows down, so a lower frame pointer belongs to user space and ends the trace.
            pc = return_address;
            fp = if next > fp { next } else { 0 };
        }
        return_addresses
    }

    pub(crate) fn is_code(&self, addr: u64) -> bool {
        self.is_text(addr) || self.module_at(addr).is_some()
    }

    /// Returns the module that contains `addr`.
    pub(crate) fn module_at(&self, addr: u64) -> Option<Record<'_>> {
        if addr >> 63 == 0 || self.is_text(addr) {
            return None;
        }
        self.read_record("module", self.module_of(addr)?)
    }

    /// Formats an address, such as `do_wait+0x64/0xea` or `ext4_sync_file+0x12/0x90 [ext4]`.
    #[must_use]
    pub fn symbolize(&self, addr: u64) -> String {
        if let Some(module) = self.module_at(addr) {
            let name = module.read_string("name").unwrap_or_default();
            return match self.module_symbol(&module, addr) {
                Some((symbol, distance, size)) => format!("{symbol}+{distance:#x}/{size:#x} [{name}]"),
                None => format!("{addr:#x} [{name}]"),
            };
        }
        match self.symbol_at(addr) {
            Some((symbol, distance, size)) if self.is_text(addr) => format!("{symbol}+{distance:#x}/{size:#x}"),
            _ => format!("{addr:#x}"),
        }
    }

    fn module_symbol(&self, module: &Record<'_>, addr: u64) -> Option<(String, u64, u64)> {
        let table = module.follow("kallsyms", "mod_kallsyms")?;
        let count = table.read_u64("num_symtab")?.min(MAX_MODULE_SYMBOLS) as usize;
        let mut symbols = alloc::vec![0; count * SYMBOL_BYTES];
        if !self.read(table.read_u64("symtab")?, &mut symbols) {
            return None;
        }
        let field = |entry: &[u8], at: usize| entry[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        let values = || symbols.chunks_exact(SYMBOL_BYTES).map(|entry| (field(entry, 8), entry));
        // Skip unnamed symbols and assembler labels.
        let name = |entry: &[u8]| {
            let at = u64::from(field(entry, 0) as u32);
            let name = self.read_string(table.read_u64("strtab")?.checked_add(at)?)?;
            (!name.is_empty() && !name.starts_with(['.', '$'])).then_some(name)
        };
        let mut before: Vec<_> = values().filter(|(value, _)| *value <= addr && *value != 0).collect();
        before.sort_by_key(|(value, _)| core::cmp::Reverse(*value));
        let (value, symbol) = before.iter().find_map(|(value, entry)| Some((*value, name(entry)?)))?;
        let next = values().filter(|(next, _)| *next > value && *next > addr).map(|(next, _)| next).min();
        let end = memory_ranges(module).into_iter().find(|part| part.contains(&addr)).map_or(value, |part| part.end);
        Some((symbol, addr - value, next.unwrap_or(end).min(end).saturating_sub(value)))
    }
}
