//! Calls about scheduling: policies, niceness, CPUs.
//!
//! There is one CPU, and nobody goes before others: what is asked for is kept and said again, and changes nothing.

use crate::backend::TaskId;
use crate::errno::Errno;
use crate::process::Process;
use crate::task::Task;
use crate::turn::{Answer, Turn};
use alloc::vec::Vec;

const SCHED_RESET_ON_FORK: u32 = 0x4000_0000;

impl Turn<'_> {
    /// A task that a scheduling call names; 0 is the own one.
    pub(crate) fn check_task(&mut self, id: u64) -> Result<&mut Task, Errno> {
        match id as i32 {
            0 => Ok(self.task()),
            ..0 => Err(Errno::EINVAL),
            _ => self.os.tasks.get_mut(&TaskId(id as u32)).ok_or(Errno::ESRCH),
        }
    }

    /// `sched_setscheduler`, and `sched_setparam` with no policy.
    pub(crate) fn set_policy(&mut self, id: u64, policy: Option<u32>, place: u64) -> Answer {
        if place == 0 {
            return Err(Errno::EINVAL.into());
        }
        let (priority, is_root) = (self.read_u32(place)?, self.process().uid[1] == 0);
        let task = self.check_task(id)?;
        let policy = policy.unwrap_or(task.policy.0);
        match (policy & !SCHED_RESET_ON_FORK, priority) {
            (1 | 2, 1..=99) if !is_root => return Err(Errno::EPERM.into()),
            (1 | 2, 1..=99) | (0 | 3 | 5, 0) => task.policy = (policy, priority),
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(0)
    }

    /// The processes that `getpriority` and `setpriority` mean: one, a group, a user's.
    fn meant(&mut self, which: u64, who: u64) -> Result<Vec<u32>, Errno> {
        let who = who as u32;
        let own = self.process();
        let wanted = match which {
            _ if who != 0 => who,
            0 => own.id,
            1 => own.group,
            _ => own.uid[0],
        };
        let is_meant = |process: &&Process| match which {
            0 => process.id == wanted || process.tasks.contains(&TaskId(wanted)),
            1 => process.group == wanted,
            _ => process.uid[0] == wanted,
        };
        if which > 2 {
            return Err(Errno::EINVAL);
        }
        let found: Vec<u32> = self.os.processes.values().filter(is_meant).map(|process| process.id).collect();
        if found.is_empty() { Err(Errno::ESRCH) } else { Ok(found) }
    }

    /// 20 less the niceness, for a call's results are not negative.
    pub(crate) fn getpriority(&mut self, which: u64, who: u64) -> Answer {
        let meant = self.meant(which, who)?;
        let least =
            meant.iter().filter_map(|pid| self.os.processes.get(pid)).map(|process| process.nice).min();
        Ok((20 - least.unwrap_or(0)) as u64)
    }

    pub(crate) fn setpriority(&mut self, which: u64, who: u64, nice: u64) -> Answer {
        let (nice, is_root) = ((nice as i32).clamp(-20, 19), self.process().uid[1] == 0);
        for pid in self.meant(which, who)? {
            let Some(process) = self.os.processes.get_mut(&pid) else { continue };
            if nice < process.nice && !is_root {
                return Err(Errno::EACCES.into());
            }
            process.nice = nice;
        }
        Ok(0)
    }

    pub(crate) fn sched_getaffinity(&mut self, id: u64, len: u64, to: u64) -> Answer {
        self.check_task(id).map_err(|_| Errno::ESRCH)?;
        if len < 8 || !len.is_multiple_of(8) {
            return Err(Errno::EINVAL.into());
        }
        self.write_u64(to, 1)?;
        Ok(8)
    }

    pub(crate) fn sched_setaffinity(&mut self, id: u64, len: u64, from: u64) -> Answer {
        self.check_task(id).map_err(|_| Errno::ESRCH)?;
        let mask = self.read(from, len.min(128) as usize)?;
        if mask.first().is_none_or(|byte| byte & 1 == 0) { Err(Errno::EINVAL.into()) } else { Ok(0) }
    }

    pub(crate) fn getcpu(&mut self, cpu: u64, node: u64) -> Answer {
        self.write_if(cpu, &[0; 4])?;
        self.write_if(node, &[0; 4])?;
        Ok(0)
    }
}
