//! The CPUs of a machine.
//!
//! The library OS is one state machine, so a backend with several CPUs calls it under a lock. It *selects* the CPU on whose
//! behalf it calls, and "the running task" means the task of that CPU. The tasks of the other CPUs keep executing guest
//! code meanwhile, and their registers are unknown.
//!
//! Invariant: nothing here changes the registers of another CPU's task. That CPU is marked as *interrupted* instead, and
//! the backend makes it call [`crate::Libos::poll`].

use crate::backend::{AddressSpaceId, TaskId};
use crate::context::Context;
use crate::cpu_mask::CpuMask;
use crate::task::Tasks;
use crate::task::clock::{IoCounts, Usage};
use crate::task::scheduler::Quantum;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// The fields of [`Libos`] that belong to a CPU, while that is not selected.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct SavedCpu {
    current: Option<TaskId>,
    quantum: Quantum,
    quantum_start: VirtTime,
    uncharged_io: IoCounts,
}

/// A task that has a CPU.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunningTask {
    pub(crate) cpu: usize,
    pub(crate) id: TaskId,
    pub(crate) quantum: Quantum,
    /// Its CPU time has been charged up to here.
    pub(crate) charged_until: VirtTime,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Cpus {
    /// The entry of the selected CPU is empty.
    saved: Vec<SavedCpu>,
    pub(crate) selected: Option<usize>,
    interrupted: CpuMask,
}

impl Cpus {
    /// Selects the first of `count` CPUs.
    pub(crate) fn new(count: u32) -> Self {
        assert!((1..=crate::MAX_CPUS).contains(&count), "invalid number of CPUs");
        Self { saved: vec![SavedCpu::default(); count as usize], selected: Some(0), interrupted: 0 }
    }

    pub(crate) fn all(&self) -> CpuMask {
        (1 << self.saved.len()) - 1
    }

    /// Returns the selected CPU as a mask.
    pub(crate) fn selected_mask(&self) -> CpuMask {
        self.selected.map_or(0, |cpu| 1 << cpu)
    }

    /// Returns the CPU that runs `task`, unless that is the selected one.
    fn other_cpu_of(&self, task: TaskId) -> Option<usize> {
        self.saved.iter().position(|cpu| cpu.current == Some(task))
    }

    pub(crate) fn is_interrupted(&self, cpu: usize) -> bool {
        self.interrupted >> cpu & 1 != 0
    }
}

impl Tasks {
    /// See [`crate::Libos::select_cpu`].
    pub(crate) fn select_cpu(&mut self, cpu: Option<usize>) {
        let own = SavedCpu {
            current: self.current,
            quantum: self.scheduler.quantum,
            quantum_start: self.quantum_start,
            uncharged_io: self.uncharged_io,
        };
        match self.cpus.selected {
            Some(previous) => self.cpus.saved[previous] = own,
            None => assert!(own.current.is_none(), "a task runs only on a CPU"),
        }
        let next = cpu.map(|cpu| core::mem::take(&mut self.cpus.saved[cpu])).unwrap_or_default();
        self.cpus.selected = cpu;
        self.current = next.current;
        self.scheduler.quantum = next.quantum;
        self.quantum_start = next.quantum_start;
        self.uncharged_io = next.uncharged_io;
    }

    /// See [`crate::Libos::selected_cpu`].
    pub(crate) fn selected_cpu(&self) -> Option<usize> {
        self.cpus.selected
    }

    /// See [`crate::Libos::task_on`].
    pub(crate) fn task_on(&self, cpu: usize) -> Option<TaskId> {
        if self.cpus.selected == Some(cpu) { self.current } else { self.cpus.saved[cpu].current }
    }

    /// See [`crate::Libos::space_of_task`].
    pub(crate) fn space_of_task(&self, task: TaskId) -> Option<AddressSpaceId> {
        Some(self.processes.get(&self.by_id.get(&task)?.process)?.space)
    }

    /// Returns the tasks of all CPUs.
    pub(crate) fn running_tasks(&self) -> impl Iterator<Item = RunningTask> {
        let own = self.current.map(|id| RunningTask {
            cpu: self.cpus.selected.unwrap_or(0),
            id,
            quantum: self.scheduler.quantum,
            charged_until: self.quantum_start,
        });
        let others = self.cpus.saved.iter().enumerate().filter_map(|(cpu, saved)| {
            Some(RunningTask { cpu, id: saved.current?, quantum: saved.quantum, charged_until: saved.quantum_start })
        });
        own.into_iter().chain(others)
    }

    /// Returns the CPU time up to `now` that the running tasks for which `is_included` holds have not been charged yet.
    pub(crate) fn uncharged_ns(&self, now: VirtTime, is_included: impl Fn(TaskId) -> bool) -> u64 {
        let included = self.running_tasks().filter(|task| is_included(task.id));
        included.map(|task| now.0.saturating_sub(task.charged_until.0)).sum()
    }

    /// Takes `task` off its CPU for good, if it has one.
    pub(crate) fn remove_from_cpu(&mut self, context: &Context, task: TaskId) {
        if let Some(cpu) = self.cpus.other_cpu_of(task) {
            let own = self.cpus.selected;
            self.select_cpu(Some(cpu));
            self.remove_from_cpu(context, task);
            self.select_cpu(own);
        } else if self.current == Some(task) {
            self.charge(context, Usage::default());
            self.current = None;
        }
    }

    #[inline]
    pub(crate) fn cpus(&self) -> &Cpus {
        &self.cpus
    }

    /// Makes a task that runs on another CPU enter the library OS.
    pub(crate) fn interrupt_task(&mut self, task: TaskId) {
        if let Some(cpu) = self.cpus.other_cpu_of(task) {
            self.cpus.interrupted |= 1 << cpu;
        }
    }

    /// Makes all other CPUs enter the library OS.
    pub(crate) fn interrupt_other_cpus(&mut self) {
        self.cpus.interrupted |= self.cpus.all() & !self.cpus.selected_mask();
    }

    /// Notes that the selected CPU has entered the library OS.
    #[inline]
    pub(crate) fn acknowledge_interrupt(&mut self) {
        self.cpus.interrupted &= !self.cpus.selected_mask();
    }
}
