//! Where a task stands in the kernel: what `/proc/PID/stack` shows, also for a task that runs.
//!
//! Source: Linux, `arch/riscv/kernel/stacktrace.c` (frames), `kernel/module/kallsyms.c` (symbols of modules).

use crate::kernel::Kernel;
use crate::look::Registers;
use crate::module::parts;
use crate::record::Record;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Frames that are followed.
const FRAMES_MAX: usize = 128;
/// Symbols of one module.
const MODULE_SYMBOLS_MAX: u64 = 1 << 17;
/// Bytes of an entry of an ELF symbol table; its value is the second doubleword.
const SYMBOL_BYTES: usize = 24;
/// `THREAD_SIZE`, `arch/riscv/include/asm/thread_info.h`.
const STACK_BYTES: u64 = 16 << 10;
/// What `inspect_harts` calls the mode and the frame pointer.
const SUPERVISOR: u64 = 1;

impl Kernel<'_> {
    /// The functions that a task is in, innermost first. Empty: it is in user mode, or is gone.
    #[must_use]
    pub fn stack(&self, task: &Record<'_>) -> Vec<String> {
        let (frames, is_running) = if task.num("on_cpu").is_some_and(|on| on != 0) {
            (self.running(task), true)
        } else {
            (task.num("thread.ra").zip(task.nth("thread.s", 0)), false)
        };
        let Some((pc, fp)) = frames else { return Vec::new() };
        // What every sleeping task is in says nothing.
        let bound = |name| self.symbol(name).unwrap_or(0);
        let scheduler = bound("__sched_text_start")..bound("__sched_text_end");
        let calls = self.calls(pc, fp);
        calls
            .into_iter()
            .filter(|pc| is_running || !scheduler.contains(pc))
            .map(|pc| self.name_of(pc))
            .collect()
    }

    /// The registers of a task that does not run, as far as the kernel keeps them: where it stands in the kernel, with its own
    /// address space. `None`: a hart runs it.
    #[must_use]
    pub fn standing(&self, task: &Record<'_>) -> Option<Registers> {
        const SAVED: [&str; 12] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8", "s9", "s10", "s11"];
        if task.num("on_cpu").is_some_and(|on| on != 0) {
            return None;
        }
        let space = task.follow("mm", "mm_struct").and_then(|mm| self.space_of(&mm));
        let satp = space.as_ref().unwrap_or(&self.space).satp();
        let (ra, sp) = (task.num("thread.ra")?, task.num("thread.sp")?);
        let known =
            [("pc", ra), ("ra", ra), ("sp", sp), ("tp", task.addr), ("satp", satp), ("mode", SUPERVISOR)];
        let saved = (0..).zip(SAVED).filter_map(|(index, name)| Some((name, task.nth("thread.s", index)?)));
        Some(Registers(known.into_iter().chain(saved).map(|(name, value)| (name.into(), value)).collect()))
    }

    /// Where a task's stack begins, once it has been in user mode.
    pub(crate) fn stack_top(&self, task: &Record<'_>) -> Option<u64> {
        let top = task.num("thread_info.kernel_sp").filter(|top| *top != 0);
        // A thread of the kernel's own never was.
        top.or_else(|| task.num("stack")?.checked_add(STACK_BYTES))
    }

    /// What a task had in its registers when it entered the kernel.
    pub(crate) fn user_registers(&self, task: &Record<'_>) -> Option<Record<'_>> {
        let top = task.num("thread_info.kernel_sp").filter(|top| *top != 0)?;
        let size = self.size_of("pt_regs")?.next_multiple_of(16);
        self.record("pt_regs", top.checked_sub(size)?)
    }

    /// The task that a processor runs.
    pub(crate) fn running_on(&self, cpu: usize) -> Option<Record<'_>> {
        let queue = self.symbol("runqueues")?.wrapping_add(*self.per_cpu().get(cpu)?);
        self.record("task_struct", self.num_at("rq", queue, "curr").filter(|task| *task != 0)?)
    }

    /// Where a hart is that runs this task in the kernel.
    fn running(&self, task: &Record<'_>) -> Option<(u64, u64)> {
        let harts = self.memory.look.harts();
        let own = |hart: &&crate::Registers| {
            hart.get("tp") == Some(task.addr) && hart.get("mode") == Some(SUPERVISOR)
        };
        let hart = harts.iter().find(own)?;
        hart.get("pc").zip(hart.get("s0").or_else(|| hart.get("fp")))
    }

    /// Return addresses, by frame pointers.
    fn calls(&self, mut pc: u64, mut fp: u64) -> Vec<u64> {
        let mut calls = Vec::new();
        while calls.len() < FRAMES_MAX && self.is_code(pc) {
            calls.push(pc);
            // The caller's frame pointer and the return address stand right below the frame.
            let saved = fp.checked_sub(16).filter(|at| at % 8 == 0);
            let Some((next, back)) = saved.and_then(|at| self.word(at).zip(self.word(at + 8))) else { break };
            // Stacks grow down: what is no frame further out is the user's, and this call is the last.
            (pc, fp) = (back, if next > fp { next } else { 0 });
        }
        calls
    }

    fn is_code(&self, addr: u64) -> bool {
        self.is_text(addr) || self.module_at(addr).is_some()
    }

    /// The module whose memory this is.
    pub(crate) fn module_at(&self, addr: u64) -> Option<Record<'_>> {
        if addr >> 63 == 0 || self.is_text(addr) {
            return None;
        }
        self.record("module", self.module_of(addr)?)
    }

    /// An address as people read it: `do_wait+0x64/0xea`, `ext4_sync_file+0x12/0x90 [ext4]`.
    #[must_use]
    pub fn name_of(&self, addr: u64) -> String {
        if let Some(module) = self.module_at(addr) {
            let name = module.text("name").unwrap_or_default();
            return match self.module_symbol(&module, addr) {
                Some((symbol, distance, size)) => format!("{symbol}+{distance:#x}/{size:#x} [{name}]"),
                None => format!("{addr:#x} [{name}]"),
            };
        }
        match self.symbol_at(addr).filter(|_| self.is_text(addr)) {
            Some((symbol, distance, size)) => format!("{symbol}+{distance:#x}/{size:#x}"),
            None => format!("{addr:#x}"),
        }
    }

    fn module_symbol(&self, module: &Record<'_>, addr: u64) -> Option<(String, u64, u64)> {
        let table = module.follow("kallsyms", "mod_kallsyms")?;
        let count = table.num("num_symtab")?.min(MODULE_SYMBOLS_MAX) as usize;
        let mut symbols = alloc::vec![0; count * SYMBOL_BYTES];
        if !self.read(table.num("symtab")?, &mut symbols) {
            return None;
        }
        let field =
            |entry: &[u8], at: usize| entry[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        let values = || symbols.chunks_exact(SYMBOL_BYTES).map(|entry| (field(entry, 8), entry));
        // Symbols without a name, and those of the assembler, are none.
        let name = |entry: &[u8]| {
            let at = u64::from(field(entry, 0) as u32);
            let name = self.text(table.num("strtab")?.checked_add(at)?)?;
            (!name.is_empty() && !name.starts_with(['.', '$'])).then_some(name)
        };
        let mut before: Vec<_> = values().filter(|(value, _)| *value <= addr && *value != 0).collect();
        before.sort_by_key(|(value, _)| core::cmp::Reverse(*value));
        let (value, symbol) = before.iter().find_map(|(value, entry)| Some((*value, name(entry)?)))?;
        let next = values().filter(|(next, _)| *next > value && *next > addr).map(|(next, _)| next).min();
        let end = parts(module).into_iter().find(|part| part.contains(&addr)).map_or(value, |part| part.end);
        Some((symbol, addr - value, next.unwrap_or(end).min(end).saturating_sub(value)))
    }
}
