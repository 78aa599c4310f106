//! Scheduling syscalls: policies, nice values, CPU affinity and I/O priorities.
//!
//! Nice values and `SCHED_IDLE` decide a thread's share of the CPU. `SCHED_BATCH` and I/O priorities are only reported
//! back. Real-time policies are refused.
//!
//! Source: sched(7), sched_setattr(2), getpriority(2), ioprio_set(2).

use crate::abi::time::Timespec;
use crate::abi::{Errno, abi_structs};
use crate::backend::TaskId;
use crate::cpu_mask::CpuMask;
use crate::ids::{container_of, local_id};
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::scheduler::QUANTUM_NS;
use crate::task::thread::Task;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    CAP_SYS_NICE, PRIO_PGRP, PRIO_PROCESS, PRIO_USER, RLIMIT_NICE, SCHED_BATCH, SCHED_DEADLINE, SCHED_FIFO,
    SCHED_FLAG_RESET_ON_FORK, SCHED_IDLE, SCHED_NORMAL, SCHED_RESET_ON_FORK, SCHED_RR,
};
use zerocopy::IntoBytes;

const MIN_NICE: i32 = -20;
const MAX_NICE: i32 = 19;
const MAX_REALTIME_PRIORITY: u32 = 99;
// From `linux/ioprio.h`, which `linux-raw-sys` lacks. Its `IOPRIO_WHO_*` numbers are those of `PRIO_*` plus 1.
const IOPRIO_CLASS_SHIFT: u32 = 13;
const IOPRIO_LEVEL_MASK: u16 = 7;
const IOPRIO_CLASS_NONE: u16 = 0;
const IOPRIO_CLASS_RT: u16 = 1;
const IOPRIO_CLASS_IDLE: u16 = 3;

abi_structs! {
    /// `struct sched_attr` in its first version.
    struct SchedAttr {
        size: u32,
        policy: u32,
        flags: u64,
        nice: i32,
        priority: u32,
        deadline_parameters: [u64; 3],
    }
}

impl SyscallContext<'_> {
    /// Returns the thread with this ID, or the caller for 0.
    pub(crate) fn target_task(&mut self, id: i32) -> Result<&mut Task, Errno> {
        match id {
            0 => Ok(self.task()),
            ..0 => Err(Errno::EINVAL),
            _ => self.os.tasks.task_mut(TaskId(self.global_id(id as u32))).ok_or(Errno::ESRCH),
        }
    }

    /// Like [`Self::target_task`], but fails with `EPERM` unless the caller may change how the thread is scheduled.
    fn task_to_schedule(&mut self, id: i32) -> Result<&mut Task, Errno> {
        let own = self.credentials();
        let task = self.target_task(id)?;
        let owners = task.credentials.uid();
        if ![owners.real, owners.effective].contains(&own.uid().effective) {
            own.require(CAP_SYS_NICE)?;
        }
        Ok(task)
    }

    /// Fails with `errno` if the caller may not give the thread this nice value.
    fn set_nice(&mut self, id: i32, nice: i32, errno: Errno) -> Result<(), Errno> {
        let is_privileged = self.credentials().has(CAP_SYS_NICE);
        let nice = nice.clamp(MIN_NICE, MAX_NICE);
        let pid = self.target_task(id)?.process;
        let ceiling = self.os.tasks.process(pid).map_or(0, |process| process.limits.soft(RLIMIT_NICE));
        let scheduling = &mut self.task_to_schedule(id)?.scheduling;
        if nice < scheduling.nice && !is_privileged && (MAX_NICE + 1 - nice) as u64 > ceiling {
            return Err(errno);
        }
        scheduling.nice = nice;
        if nice != 0 {
            self.os.tasks.enable_priorities();
        }
        Ok(())
    }

    fn set_policy(&mut self, id: i32, policy: u32, priority: u32) -> SyscallResult {
        let is_privileged = self.credentials().has(CAP_SYS_NICE);
        let old = self.target_task(id)?.scheduling.policy;
        match (policy & !SCHED_RESET_ON_FORK, priority) {
            (SCHED_FIFO | SCHED_RR, 1..=MAX_REALTIME_PRIORITY) | (SCHED_DEADLINE, 0) => {
                Err(if is_privileged { self.refuse("real-time policy", Errno::EPERM) } else { Errno::EPERM }.into())
            }
            (SCHED_NORMAL | SCHED_BATCH | SCHED_IDLE, 0)
                if old & !policy & SCHED_RESET_ON_FORK != 0 && !is_privileged =>
            {
                Err(Errno::EPERM.into())
            }
            (SCHED_NORMAL | SCHED_BATCH | SCHED_IDLE, 0) => {
                self.task_to_schedule(id)?.scheduling.policy = policy;
                if policy & !SCHED_RESET_ON_FORK == SCHED_IDLE {
                    self.os.tasks.enable_priorities();
                }
                Ok(0)
            }
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(crate) fn sys_sched_setscheduler(&mut self, id: i32, policy: u32, param: u64) -> SyscallResult {
        if id < 0 || policy > i32::MAX as u32 || policy & !SCHED_RESET_ON_FORK == SCHED_DEADLINE {
            return Err(Errno::EINVAL.into());
        }
        let priority = self.read_optional(param)?.ok_or(Errno::EINVAL)?;
        self.set_policy(id, policy, priority)
    }

    pub(crate) fn sys_sched_setparam(&mut self, id: i32, param: u64) -> SyscallResult {
        let priority = self.read_optional(param)?.ok_or(Errno::EINVAL)?;
        let policy = self.target_task(id)?.scheduling.policy;
        self.set_policy(id, policy, priority)
    }

    pub(crate) fn sys_sched_getscheduler(&mut self, id: i32) -> SyscallResult {
        Ok(self.target_task(id)?.scheduling.policy.into())
    }

    pub(crate) fn sys_sched_getparam(&mut self, id: i32, param: u64) -> SyscallResult {
        self.target_task(if param == 0 { -1 } else { id })?;
        self.write_value(param, &0u32)?;
        Ok(0)
    }

    pub(crate) fn sys_sched_setattr(&mut self, id: i32, addr: u64, flags: u32) -> SyscallResult {
        if addr == 0 || id < 0 || flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let attr: SchedAttr = match self.read_value::<u32>(addr)? as usize {
            0 => self.read_value(addr)?,
            size if size < size_of::<SchedAttr>() => return Err(Errno::E2BIG.into()),
            size => self.read_extensible(addr, size as u64)?,
        };
        i32::try_from(attr.policy).map_err(|_| Errno::EINVAL)?;
        self.target_task(id)?;
        if attr.flags & !u64::from(SCHED_FLAG_RESET_ON_FORK) != 0 {
            return Err(self.refuse("flags", Errno::EINVAL).into());
        }
        let old_policy = self.target_task(id)?.scheduling.policy;
        self.set_policy(id, attr.policy | if attr.flags == 0 { 0 } else { SCHED_RESET_ON_FORK }, attr.priority)?;
        if let Err(errno) = self.set_nice(id, attr.nice, Errno::EPERM) {
            self.target_task(id)?.scheduling.policy = old_policy;
            return Err(errno.into());
        }
        Ok(0)
    }

    pub(crate) fn sys_sched_getattr(&mut self, id: i32, addr: u64, size: u32, flags: u32) -> SyscallResult {
        let own_size = size_of::<SchedAttr>() as u32;
        if addr == 0 || flags != 0 || size < own_size || u64::from(size) > crate::vma::PAGE {
            return Err(Errno::EINVAL.into());
        }
        let scheduling = self.target_task(id)?.scheduling;
        let flags = if scheduling.policy & SCHED_RESET_ON_FORK == 0 { 0 } else { SCHED_FLAG_RESET_ON_FORK.into() };
        let policy = scheduling.policy & !SCHED_RESET_ON_FORK;
        self.write_value(
            addr,
            &SchedAttr { size: own_size, policy, flags, nice: scheduling.nice, ..SchedAttr::default() },
        )?;
        Ok(0)
    }

    pub(crate) fn sys_sched_get_priority_max(&mut self, policy: u32) -> SyscallResult {
        Ok(self.sys_sched_get_priority_min(policy)? * u64::from(MAX_REALTIME_PRIORITY))
    }

    pub(crate) fn sys_sched_get_priority_min(&mut self, policy: u32) -> SyscallResult {
        match policy {
            SCHED_FIFO | SCHED_RR => Ok(1),
            SCHED_NORMAL | SCHED_BATCH | SCHED_IDLE | SCHED_DEADLINE => Ok(0),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(crate) fn sys_sched_rr_get_interval(&mut self, id: i32, to: u64) -> SyscallResult {
        self.target_task(id)?;
        self.write_value(to, &Timespec::from_ns(QUANTUM_NS))?;
        Ok(0)
    }

    pub(crate) fn sys_sched_yield(&mut self) -> SyscallResult {
        Err(SyscallExit::Yield)
    }

    /// Returns the IDs of the threads that a `PRIO_*` kind and an ID select. There is at least one.
    fn priority_targets(&mut self, kind: u32, id: u32) -> Result<Vec<i32>, Errno> {
        let own = match kind {
            PRIO_PROCESS => self.tid.0,
            PRIO_PGRP => self.process().group,
            PRIO_USER => self.credentials().uid().real,
            _ => return Err(Errno::EINVAL),
        };
        let id = match id {
            0 => own,
            _ if kind == PRIO_USER => id,
            _ => self.global_id(id),
        };
        let tasks = self.os.tasks.all_tasks().filter(|task| container_of(task.process) == container_of(self.pid));
        let tasks = tasks.filter(|task| match kind {
            PRIO_PROCESS => task.id.0 == id,
            PRIO_PGRP => self.os.tasks.process(task.process).is_some_and(|process| process.group == id),
            _ => task.credentials.uid().real == id,
        });
        let ids: Vec<i32> = tasks.map(|task| local_id(task.id.0) as i32).collect();
        if ids.is_empty() { Err(Errno::ESRCH) } else { Ok(ids) }
    }

    /// Returns 20 minus the nice value, because a negative result would be an error.
    pub(crate) fn sys_getpriority(&mut self, kind: u32, id: u32) -> SyscallResult {
        let targets = self.priority_targets(kind, id)?.into_iter();
        let nice = targets.filter_map(|id| Some(self.target_task(id).ok()?.scheduling.nice)).min();
        Ok((MAX_NICE + 1 - nice.unwrap_or(0)) as u64)
    }

    pub(crate) fn sys_setpriority(&mut self, kind: u32, id: u32, nice: i32) -> SyscallResult {
        let targets = self.priority_targets(kind, id)?.into_iter();
        Ok(targets.map(|id| self.set_nice(id, nice, Errno::EACCES)).fold(Ok(()), Result::and).map(|()| 0)?)
    }

    pub(crate) fn sys_ioprio_get(&mut self, kind: u32, id: u32) -> SyscallResult {
        let targets = self.priority_targets(kind.wrapping_sub(1), id)?.into_iter();
        Ok(targets.filter_map(|id| Some(self.target_task(id).ok()?.scheduling.io_priority)).min().unwrap_or(0).into())
    }

    pub(crate) fn sys_ioprio_set(&mut self, kind: u32, id: u32, priority: u16) -> SyscallResult {
        match priority >> IOPRIO_CLASS_SHIFT {
            IOPRIO_CLASS_NONE if priority & IOPRIO_LEVEL_MASK != 0 => return Err(Errno::EINVAL.into()),
            IOPRIO_CLASS_RT => self.credentials().require(CAP_SYS_NICE)?,
            ..=IOPRIO_CLASS_IDLE => {}
            _ => return Err(Errno::EINVAL.into()),
        }
        for id in self.priority_targets(kind.wrapping_sub(1), id)? {
            self.task_to_schedule(id)?.scheduling.io_priority = priority;
        }
        Ok(0)
    }

    pub(crate) fn sys_sched_getaffinity(&mut self, id: i32, len: u32, to: u64) -> SyscallResult {
        if len == 0 || !(len as usize).is_multiple_of(size_of::<CpuMask>()) {
            return Err(Errno::EINVAL.into());
        }
        let mask = self.os.tasks.cpus().all() & self.target_task(id).map_err(|_| Errno::ESRCH)?.scheduling.affinity;
        self.write(to, mask.as_bytes())?;
        Ok(size_of_val(&mask) as u64)
    }

    pub(crate) fn sys_sched_setaffinity(&mut self, id: i32, len: u32, from: u64) -> SyscallResult {
        let mut mask: CpuMask = 0;
        self.read_into(from, &mut mask.as_mut_bytes()[..size_of::<CpuMask>().min(len as usize)])?;
        mask &= self.os.tasks.cpus().all();
        let is_allowed_here = mask & self.os.tasks.cpus().selected_mask() != 0;
        let task =
            self.task_to_schedule(id).map_err(|errno| if errno == Errno::EINVAL { Errno::ESRCH } else { errno })?;
        if mask == 0 {
            return Err(Errno::EINVAL.into());
        }
        task.scheduling.affinity = mask;
        let target = task.id;
        self.os.tasks.interrupt_task(target);
        if target == self.tid && !is_allowed_here { Err(SyscallExit::Yield) } else { Ok(0) }
    }

    pub(crate) fn sys_getcpu(&mut self, cpu: u64, node: u64) -> SyscallResult {
        let number = self.os.tasks.cpus().selected.unwrap_or(0) as u32;
        self.write_optional(cpu, number.as_bytes())?;
        self.write_optional(node, 0u32.as_bytes())?;
        Ok(0)
    }
}
