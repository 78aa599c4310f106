//! Syscalls for resource limits and resource usage.
//!
//! Source: getrlimit(2), getrusage(2).

use crate::abi::time::Timeval;
use crate::abi::{Errno, abi_structs};
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::clock::Usage;
use crate::task::limits::Limit;
use linux_raw_sys::general::{
    CAP_SYS_RESOURCE, RLIM_NLIMITS, RLIMIT_CPU, RLIMIT_STACK, RUSAGE_CHILDREN, RUSAGE_SELF, RUSAGE_THREAD, rusage,
};
use zerocopy::IntoBytes;

abi_structs! {
    struct ResourceUsage = rusage {
        user_time: Timeval,
        system_time: Timeval,
        peak_resident_kib: u64,
        /// Page faults, block I/O, and fields that Linux does not maintain.
        uncounted: [u64; 11],
        voluntary_switches: u64,
        involuntary_switches: u64,
    }
}

impl From<Usage> for ResourceUsage {
    fn from(usage: Usage) -> Self {
        Self {
            user_time: Timeval::from_ns(usage.cpu_ns),
            peak_resident_kib: usage.peak_resident_bytes / 1024,
            voluntary_switches: usage.voluntary_switches,
            involuntary_switches: usage.involuntary_switches,
            ..Self::default()
        }
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_getrusage(&mut self, target: i32, to: u64) -> SyscallResult {
        self.os.tasks.charge(&self.os.context, Usage::default());
        let usage = match target as u32 {
            _ if target == RUSAGE_CHILDREN => self.process().children_usage,
            RUSAGE_SELF | RUSAGE_THREAD => {
                // Programs that only want the CPU time call this very often.
                if self.os.memory.may_measure_for_report(&self.os.context) {
                    self.measure_memory(Some(self.space))?;
                }
                self.os.memory.update_peak_resident_size(&mut self.os.tasks, self.pid);
                let own = self.task().usage;
                let process = self.process().usage;
                let peak_resident_bytes = process.peak_resident_bytes;
                if target as u32 == RUSAGE_SELF { process } else { Usage { peak_resident_bytes, ..own } }
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        self.write_value(to, &ResourceUsage::from(usage))?;
        Ok(0)
    }

    pub(crate) fn sys_getrlimit(&mut self, resource: u32, to: u64) -> SyscallResult {
        let limit = self.swap_limit(self.pid, resource, None)?;
        self.write_value(to, &limit)?;
        Ok(0)
    }

    pub(crate) fn sys_setrlimit(&mut self, resource: u32, new: u64) -> SyscallResult {
        let new = self.read_value(new)?;
        self.swap_limit(self.pid, resource, Some(new))?;
        Ok(0)
    }

    pub(crate) fn sys_prlimit64(&mut self, id: u32, resource: u32, new: u64, old: u64) -> SyscallResult {
        let new = self.read_optional(new)?;
        let previous = self.swap_limit(if id == 0 { self.pid } else { self.process_named(id) }, resource, new)?;
        self.write_optional(old, previous.as_bytes())?;
        Ok(0)
    }

    /// Returns a limit of the process `pid`, and replaces it if `new` is given.
    fn swap_limit(&mut self, pid: u32, resource: u32, new: Option<Limit>) -> Result<Limit, Errno> {
        let own = self.credentials();
        let process = self.os.tasks.process_mut(pid).ok_or(Errno::ESRCH)?;
        if pid != self.pid && !own.has_same_identity(&process.credentials) {
            own.require(CAP_SYS_RESOURCE)?;
        }
        if resource >= RLIM_NLIMITS {
            return Err(Errno::EINVAL);
        }
        let previous = process.limits.get(resource);
        let Some(new) = new else { return Ok(previous) };
        process.limits.set(resource, new, own.has(CAP_SYS_RESOURCE))?;
        let space = process.space;
        match resource {
            _ if process.exit_status.is_some() => {}
            RLIMIT_CPU => self.os.timers.apply_cpu_limit(&mut self.os.context, &mut self.os.tasks, pid),
            RLIMIT_STACK => {
                self.os.memory.grow_main_stack(&mut self.os.context, &mut self.os.fs, space, new.soft, self.backend)?
            }
            _ => {}
        }
        Ok(previous)
    }
}
