//! Scheduling syscalls: policies, nice values and CPU affinity.
//!
//! There is one CPU and no priorities. Settings are stored and reported back, but have no effect.

use crate::backend::TaskId;
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::process::Process;
use crate::task::Task;
use alloc::vec::Vec;

const SCHED_RESET_ON_FORK: u32 = 0x4000_0000;

impl SyscallContext<'_> {
    /// Returns the task with this ID, or the caller for 0.
    pub(crate) fn target_task(&mut self, id: u64) -> Result<&mut Task, Errno> {
        match id as i32 {
            0 => Ok(self.task()),
            ..0 => Err(Errno::EINVAL),
            _ => self.os.tasks.get_mut(&TaskId(id as u32)).ok_or(Errno::ESRCH),
        }
    }

    /// Implements `sched_setscheduler`, or `sched_setparam` if `policy` is `None`.
    pub(crate) fn set_policy(&mut self, id: u64, policy: Option<u32>, user_addr: u64) -> SyscallResult {
        if user_addr == 0 {
            return Err(Errno::EINVAL.into());
        }
        let (priority, is_root) = (self.read_u32(user_addr)?, self.process().uid[1] == 0);
        let task = self.target_task(id)?;
        let policy = policy.unwrap_or(task.policy.0);
        match (policy & !SCHED_RESET_ON_FORK, priority) {
            (1 | 2, 1..=99) if !is_root => return Err(Errno::EPERM.into()),
            (1 | 2, 1..=99) | (0 | 3 | 5, 0) => task.policy = (policy, priority),
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(0)
    }

    /// Returns the PIDs that `getpriority` and `setpriority` select by process, group or user.
    fn priority_targets(&mut self, which: u64, id: u64) -> Result<Vec<u32>, Errno> {
        let id = id as u32;
        let caller = self.process();
        let requested = match which {
            _ if id != 0 => id,
            0 => caller.id,
            1 => caller.group,
            _ => caller.uid[0],
        };
        let matches_target = |process: &&Process| match which {
            0 => process.id == requested || process.tasks.contains(&TaskId(requested)),
            1 => process.group == requested,
            _ => process.uid[0] == requested,
        };
        if which > 2 {
            return Err(Errno::EINVAL);
        }
        let found: Vec<u32> = self.os.processes.values().filter(matches_target).map(|process| process.id).collect();
        if found.is_empty() { Err(Errno::ESRCH) } else { Ok(found) }
    }

    /// Returns 20 minus the nice value, because syscall results cannot be negative.
    pub(crate) fn getpriority(&mut self, which: u64, id: u64) -> SyscallResult {
        let targets = self.priority_targets(which, id)?;
        let min = targets.iter().filter_map(|pid| self.os.processes.get(pid)).map(|process| process.nice).min();
        Ok((20 - min.unwrap_or(0)) as u64)
    }

    pub(crate) fn setpriority(&mut self, which: u64, id: u64, nice: u64) -> SyscallResult {
        let (nice, is_root) = ((nice as i32).clamp(-20, 19), self.process().uid[1] == 0);
        for pid in self.priority_targets(which, id)? {
            let Some(process) = self.os.processes.get_mut(&pid) else { continue };
            if nice < process.nice && !is_root {
                return Err(Errno::EACCES.into());
            }
            process.nice = nice;
        }
        Ok(0)
    }

    pub(crate) fn sched_getaffinity(&mut self, id: u64, len: u64, to: u64) -> SyscallResult {
        self.target_task(id).map_err(|_| Errno::ESRCH)?;
        if len < 8 || !len.is_multiple_of(8) {
            return Err(Errno::EINVAL.into());
        }
        self.write_u64(to, 1)?;
        Ok(8)
    }

    pub(crate) fn sched_setaffinity(&mut self, id: u64, len: u64, from: u64) -> SyscallResult {
        self.target_task(id).map_err(|_| Errno::ESRCH)?;
        let mask = self.read(from, len.min(128) as usize)?;
        if mask.first().is_none_or(|byte| byte & 1 == 0) { Err(Errno::EINVAL.into()) } else { Ok(0) }
    }

    pub(crate) fn getcpu(&mut self, cpu: u64, node: u64) -> SyscallResult {
        self.write_optional(cpu, &[0; 4])?;
        self.write_optional(node, &[0; 4])?;
        Ok(0)
    }
}
