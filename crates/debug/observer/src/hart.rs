//! What a hart sees: memory at its virtual addresses, and the task that it runs.
//!
//! Source: Linux, `arch/riscv/include/asm/current.h` and `kernel/entry.S` (`tp` is the task in the kernel; while a program
//! runs, `sscratch` keeps it).

use crate::btf::Place;
use crate::kernel::Kernel;
use crate::look::{Look, Metered, Registers};
use crate::paging::Space;
use crate::record::text_of;
use alloc::string::String;
use serde::Serialize;

/// M-mode's number: its addresses are physical.
const MACHINE: u64 = 3;
/// The longest name of a task that is read.
const COMM_BYTES_MAX: usize = 64;

/// The longest path of a program.
const PATH_BYTES_MAX: usize = 4096;

/// Memory as a hart sees it.
pub struct View<'a> {
    memory: Metered<'a>,
    space: Option<Space>,
}

impl<'a> View<'a> {
    /// That of a hart with these registers.
    pub fn of(look: &'a dyn Look, hart: &Registers) -> Self {
        let is_translated = hart.get("mode") != Some(MACHINE);
        let space = hart.get("satp").filter(|_| is_translated).and_then(Space::of_satp);
        Self { memory: Metered::new(look), space }
    }

    /// The physical address; `None` if nothing is mapped there.
    #[must_use]
    pub fn translate(&self, addr: u64) -> Option<u64> {
        match &self.space {
            Some(space) => space.translate(&self.memory, addr),
            None => Some(addr),
        }
    }

    /// Copies memory as far as it is there; returns how many bytes that are.
    pub fn read(&self, addr: u64, to: &mut [u8]) -> usize {
        match &self.space {
            Some(space) => space.read_some(&self.memory, addr, to),
            None if self.memory.read(addr, to) => to.len(),
            None => 0,
        }
    }

    fn number(&self, of: u64, place: Place) -> Option<u64> {
        let mut bytes = [0; 8];
        let bytes = bytes.get_mut(..place.size as usize)?;
        let is_read = self.read(of.checked_add(place.offset.into())?, bytes) == bytes.len();
        is_read.then(|| Place { offset: 0, ..place }.number(bytes)).flatten()
    }
}

/// A task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Task {
    /// Its process's number.
    pub pid: u32,
    /// Its own.
    pub tid: u32,
    /// Its short name.
    pub comm: String,
    /// Where its `task_struct` is.
    #[serde(skip)]
    pub addr: u64,
}

/// Where a task has its name and numbers: what is needed to tell which one runs, at as many instants as one likes.
#[derive(Clone, Copy, Debug)]
pub struct Tasks {
    pid: Place,
    tid: Place,
    comm: Place,
    /// Of `struct linux_binprm`, which a program that begins is described by.
    program: Option<Place>,
}

impl Kernel<'_> {
    /// See [`Tasks`].
    #[must_use]
    pub fn tasks(&self) -> Option<Tasks> {
        let place = |path| self.place("task_struct", path);
        Some(Tasks {
            pid: place("tgid")?,
            tid: place("pid")?,
            comm: place("comm")?,
            program: self.place("linux_binprm", "filename"),
        })
    }
}

impl Tasks {
    /// The program that a hart is about to begin, which stands at `begin_new_exec` in the kernel.
    #[must_use]
    pub fn program(&self, look: &dyn Look, hart: &Registers) -> Option<String> {
        let view = View::of(look, hart);
        let name = view.number(hart.get("a0")?, self.program?)?;
        let mut text = [0; PATH_BYTES_MAX];
        let count = view.read(name, &mut text);
        Some(text_of(&text[..count]))
    }

    /// The task that a hart runs.
    #[must_use]
    pub fn current(&self, look: &dyn Look, hart: &Registers) -> Option<Task> {
        let kept = hart.get("sscratch").filter(|kept| *kept != 0);
        let task = kept.or_else(|| hart.get("tp"))?;
        let view = View::of(look, hart);
        let mut comm = [0; COMM_BYTES_MAX];
        let comm = comm.get_mut(..self.comm.size as usize)?;
        let is_read = view.read(task.checked_add(self.comm.offset.into())?, comm) == comm.len();
        let number = |place| Some(view.number(task, place)? as u32);
        let (pid, tid) = (number(self.pid)?, number(self.tid)?);
        is_read.then(|| Task { pid, tid, comm: text_of(comm), addr: task })
    }
}
