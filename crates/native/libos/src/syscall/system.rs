//! Syscalls about the machine as a whole.
//!
//! Source: uname(2), sethostname(2), sysinfo(2), getrandom(2), membarrier(2).

use super::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::abi::time::NS_PER_SECOND;
use crate::abi::{Errno, KERNEL_VERSION, abi_flags, abi_structs};
use crate::vma::PAGE;
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_SYS_ADMIN, membarrier_cmd};
use linux_raw_sys::system::{__NEW_UTS_LEN, sysinfo};

const MAX_GETRANDOM_BYTES: u64 = 32 << 20;
/// All commands before those for restartable sequences.
const MEMBARRIER_COMMANDS: u32 = membarrier_cmd::MEMBARRIER_CMD_PRIVATE_EXPEDITED_RSEQ as u32 - 1;
/// The commands that a process must register for. The next higher bit is the command that registers.
const MEMBARRIER_REGISTERED: u32 = membarrier_cmd::MEMBARRIER_CMD_PRIVATE_EXPEDITED as u32
    | membarrier_cmd::MEMBARRIER_CMD_PRIVATE_EXPEDITED_SYNC_CORE as u32;

abi_structs! {
    struct SystemInfo = sysinfo {
        uptime_s: u64,
        loads: [u64; 3],
        total_memory: u64,
        free_memory: u64,
        shared_memory: u64,
        buffers_and_swap: [u64; 3],
        threads: u16,
        padding: [u16; 3],
        high_memory: [u64; 2],
        memory_unit: u32,
        end_padding: u32,
    }
}

abi_flags! {
    /// There is one source of random bytes, which never blocks.
    struct RandomFlags: general { GRND_NONBLOCK GRND_RANDOM GRND_INSECURE }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_uname(&mut self, to: u64) -> SyscallResult {
        let personality = self.process().personality;
        let [release, version, machine] =
            [personality.release(), KERNEL_VERSION, personality.machine()].map(str::as_bytes);
        let fields = [b"Linux", self.os.system.hostname(), release, version, machine, self.os.system.domain_name()]
            .map(|text| {
                let mut field = [0; __NEW_UTS_LEN as usize + 1];
                for (to, from) in field.iter_mut().take(__NEW_UTS_LEN as usize).zip(text) {
                    *to = *from;
                }
                field
            });
        self.write_value(to, &fields)?;
        Ok(0)
    }

    fn read_machine_name(&mut self, addr: u64, len: u32) -> Result<Vec<u8>, Errno> {
        self.credentials().require(CAP_SYS_ADMIN)?;
        if len > __NEW_UTS_LEN { Err(Errno::EINVAL) } else { self.read(addr, len as usize) }
    }

    pub(crate) fn sys_sethostname(&mut self, addr: u64, len: u32) -> SyscallResult {
        let name = self.read_machine_name(addr, len)?;
        self.os.system.set_hostname(name);
        Ok(0)
    }

    pub(crate) fn sys_setdomainname(&mut self, addr: u64, len: u32) -> SyscallResult {
        let name = self.read_machine_name(addr, len)?;
        self.os.system.set_domain_name(name);
        Ok(0)
    }

    pub(crate) fn sys_sysinfo(&mut self, to: u64) -> SyscallResult {
        // The C library calls this for the total size, for example in `qsort`.
        if self.os.memory.may_measure_for_report(&self.os.context) {
            self.measure_memory(None)?;
        }
        let memory = self.os.memory.memory_summary(&self.os.context, &self.os.fs);
        let info = SystemInfo {
            uptime_s: self.os.context.now.0.div_ceil(NS_PER_SECOND),
            loads: self.os.tasks.load_averages(),
            total_memory: memory.total,
            free_memory: memory.free,
            shared_memory: memory.files,
            threads: self.os.tasks.thread_count() as u16,
            memory_unit: 1,
            ..SystemInfo::default()
        };
        self.write_value(to, &info)?;
        Ok(0)
    }

    pub(crate) fn sys_getrandom(&mut self, to: u64, len: u64, flags: u32) -> SyscallResult {
        if RandomFlags::parse(flags)?.contains(RandomFlags::GRND_RANDOM | RandomFlags::GRND_INSECURE) {
            return Err(Errno::EINVAL.into());
        }
        let available = self.accessible_len(to, len.min(MAX_GETRANDOM_BYTES), true);
        if available == 0 && len > 0 {
            return Err(Errno::EFAULT.into());
        }
        for done in (0..available).step_by(PAGE as usize) {
            let bytes = self.os.random_bytes((available - done).min(PAGE) as usize);
            self.write(to + done, &bytes)?;
        }
        Ok(available)
    }

    pub(crate) fn sys_membarrier(&mut self, command: u32, flags: u32) -> SyscallResult {
        let issued = &mut self.address_space().membarrier_commands;
        match command {
            0 if flags == 0 => return Ok(MEMBARRIER_COMMANDS.into()),
            _ if flags != 0 || !command.is_power_of_two() || command > MEMBARRIER_COMMANDS => {
                return Err(Errno::EINVAL.into());
            }
            _ if command & MEMBARRIER_REGISTERED != 0 && *issued & command << 1 == 0 => return Err(Errno::EPERM.into()),
            _ => *issued |= command,
        }
        self.backend.stop_other_cpus();
        Ok(0)
    }

    pub(crate) fn sys_pause(&mut self) -> SyscallResult {
        Err(SyscallExit::Block(Restart::Eintr))
    }

    /// The library OS restarts syscalls without this one, so a call can only come from the program itself.
    pub(crate) fn sys_restart_syscall(&mut self) -> SyscallResult {
        Err(Errno::EINTR.into())
    }
}
