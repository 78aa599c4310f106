//! Reads memory through the page tables of a hart (a RISC-V CPU), and identifies the task that the hart runs.
//!
//! Source: Linux, `arch/riscv/include/asm/current.h` and `kernel/entry.S`. In the kernel, `tp` points to the task; in
//! user mode, `sscratch` does.

use crate::btf::Field;
use crate::kernel::Kernel;
use crate::paging::AddressSpace;
use crate::record::until_nul;
use crate::view::{MemoryView, MeteredReader, Registers};
use alloc::string::String;
use serde::Serialize;

/// The number of M-mode, in which addresses are physical.
const MACHINE: u64 = 3;
const MAX_COMM_BYTES: usize = 64;

const MAX_PATH_BYTES: usize = 4096;

/// The virtual address space of a hart.
pub struct HartMemory<'a> {
    memory: MeteredReader<'a>,
    space: Option<AddressSpace>,
}

impl<'a> HartMemory<'a> {
    /// Creates the address space of the hart with these registers.
    pub fn new(view: &'a dyn MemoryView, hart: &Registers) -> Self {
        let is_translated = hart.get("mode") != Some(MACHINE);
        let space = if is_translated { hart.get("satp").and_then(AddressSpace::from_satp) } else { None };
        Self { memory: MeteredReader::new(view), space }
    }

    /// Returns the physical address, or `None` if `addr` is not mapped.
    #[must_use]
    pub fn translate(&self, addr: u64) -> Option<u64> {
        match &self.space {
            Some(space) => space.translate(&self.memory, addr),
            None => Some(addr),
        }
    }

    /// Reads up to the first unmapped byte, and returns the length read.
    pub fn read(&self, addr: u64, to: &mut [u8]) -> usize {
        match &self.space {
            Some(space) => space.read_partial(&self.memory, addr, to),
            None if self.memory.read(addr, to) => to.len(),
            None => 0,
        }
    }

    fn read_field(&self, base: u64, field: Field) -> Option<u64> {
        let mut bytes = [0; 8];
        let bytes = bytes.get_mut(..field.size as usize)?;
        let is_read = self.read(base.checked_add(field.offset.into())?, bytes) == bytes.len();
        is_read.then(|| Field { offset: 0, ..field }.read_u64(bytes)).flatten()
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Task {
    /// The process ID.
    pub pid: u32,
    /// The thread ID.
    pub tid: u32,
    /// The command name.
    pub comm: String,
    /// The address of the `task_struct`.
    #[serde(skip)]
    pub addr: u64,
}

/// The fields of `task_struct` that identify a task. They can be reused at any instant.
#[derive(Clone, Copy, Debug)]
pub struct TaskLayout {
    pid: Field,
    tid: Field,
    comm: Field,
    /// `linux_binprm.filename`.
    program: Option<Field>,
}

impl Kernel<'_> {
    #[must_use]
    pub fn task_layout(&self) -> Option<TaskLayout> {
        let field = |path| self.field("task_struct", path);
        Some(TaskLayout {
            pid: field("tgid")?,
            tid: field("pid")?,
            comm: field("comm")?,
            program: self.field("linux_binprm", "filename"),
        })
    }
}

impl TaskLayout {
    /// Returns the path being executed by a hart that is at the entry of `begin_new_exec`.
    #[must_use]
    pub fn program(&self, view: &dyn MemoryView, hart: &Registers) -> Option<String> {
        let memory = HartMemory::new(view, hart);
        let name = memory.read_field(hart.get("a0")?, self.program?)?;
        let mut text = [0; MAX_PATH_BYTES];
        let count = memory.read(name, &mut text);
        Some(until_nul(&text[..count]))
    }

    /// The task that a hart runs.
    #[must_use]
    pub fn current_task(&self, view: &dyn MemoryView, hart: &Registers) -> Option<Task> {
        let scratch = hart.get("sscratch").filter(|scratch| *scratch != 0);
        let task = scratch.or_else(|| hart.get("tp"))?;
        let memory = HartMemory::new(view, hart);
        let mut comm = [0; MAX_COMM_BYTES];
        let comm = comm.get_mut(..self.comm.size as usize)?;
        let is_read = memory.read(task.checked_add(self.comm.offset.into())?, comm) == comm.len();
        let number = |field| Some(memory.read_field(task, field)? as u32);
        let pid = number(self.pid)?;
        let tid = number(self.tid)?;
        is_read.then(|| Task { pid, tid, comm: until_nul(comm), addr: task })
    }
}
