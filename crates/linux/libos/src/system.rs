//! Syscalls for system information, resource limits, credentials and `prctl`.

use crate::arch::{get_u32, get_u64, put_u32, put_u64};

use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::exit::encode_rusage;
use crate::process::{MAX_FDS, RLIMIT_NOFILE};
use crate::signal::MAX_SIGNAL;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

const MAX_GETRANDOM_BYTES: u64 = 32 << 20;
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;
const ALL_CAPABILITIES: u64 = (1 << 41) - 1;

impl SyscallContext<'_> {
    pub(crate) fn uname(&mut self, to: u64) -> SyscallResult {
        let config = &self.os.config;
        let machine = crate::arch::MACHINE.as_bytes();
        let fields: [&[u8]; 6] =
            [b"Linux", &config.hostname, b"6.1.0-pollux", b"#1 SMP PREEMPT_DYNAMIC", machine, b"(none)"];
        let mut bytes = vec![0; 65 * 6];
        for (i, text) in fields.iter().enumerate() {
            let len = text.len().min(64);
            bytes[i * 65..i * 65 + len].copy_from_slice(&text[..len]);
        }
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn sysinfo(&mut self, to: u64) -> SyscallResult {
        let total = self.os.config.max_memory;
        let free = total.saturating_sub(self.os.vfs.used_pages * 4096);
        let mut bytes = vec![0; 112];
        put_u64(&mut bytes, 0, self.os.now.0 / 1_000_000_000);
        put_u64(&mut bytes, 32, total);
        put_u64(&mut bytes, 40, free);
        put_u32(&mut bytes, 80, self.os.tasks.len() as u32);
        put_u32(&mut bytes, 104, 1);
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn prlimit(&mut self, pid: u64, resource: u64, new: u64, old: u64) -> SyscallResult {
        let pid = if pid == 0 { self.pid } else { pid as u32 };
        let resource = resource as u32 as usize;
        if resource >= 16 {
            return Err(Errno::EINVAL.into());
        }
        let requested = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 16)?;
                Some([get_u64(&bytes, 0), get_u64(&bytes, 8)])
            }
        };
        let is_root = self.process().uid[1] == 0;
        let limits = &mut self.os.processes.get_mut(&pid).ok_or(Errno::ESRCH)?.limits[resource];
        let before = *limits;
        if let Some([soft, hard]) = requested {
            if soft > hard {
                return Err(Errno::EINVAL.into());
            }
            if hard > before[1] && !is_root || resource == RLIMIT_NOFILE && hard > MAX_FDS {
                return Err(Errno::EPERM.into());
            }
            *limits = [soft, hard];
        }
        let bytes: Vec<u8> = before.iter().flat_map(|limit| limit.to_le_bytes()).collect();
        self.write_optional(old, &bytes)?;
        Ok(0)
    }

    pub(crate) fn getrusage(&mut self, target: u64, to: u64) -> SyscallResult {
        let cpu_ns = match target as i32 {
            0 => self.cpu_time_ns(false),
            1 => self.cpu_time_ns(true),
            -1 => self.process().cpu_time_ns[1],
            _ => return Err(Errno::EINVAL.into()),
        };
        self.write(to, &encode_rusage(cpu_ns))?;
        Ok(0)
    }

    pub(crate) fn getrandom(&mut self, to: u64, len: u64, flags: u64) -> SyscallResult {
        if flags & !7 != 0 || flags & 6 == 6 {
            return Err(Errno::EINVAL.into());
        }
        let len = len.min(MAX_GETRANDOM_BYTES);
        let available = self.accessible_len(to, len, true);
        if available == 0 && len > 0 {
            return Err(Errno::EFAULT.into());
        }
        let mut done = 0;
        while done < available {
            let chunk = (available - done).min(4096);
            let bytes = self.os.random_bytes(chunk as usize);
            self.write(to + done, &bytes)?;
            done += chunk;
        }
        Ok(available)
    }

    pub(crate) fn prctl(&mut self, [option, a, b, c, d, _]: [u64; 6]) -> SyscallResult {
        match option {
            1 => {
                if a > u64::from(MAX_SIGNAL) {
                    return Err(Errno::EINVAL.into());
                }
                self.process().parent_death_signal = a as u32;
            }
            2 => {
                let signal = self.process().parent_death_signal;
                self.write_u32(a, signal)?;
            }
            // The dumpable flag, timer slack, secure bits and THP have no effect here.
            3 => return Ok(1),
            41 if b | c | d != 0 => return Err(Errno::EINVAL.into()),
            42 if a | b | c | d != 0 => return Err(Errno::EINVAL.into()),
            4 | 27 | 29 | 41 | 42 => {}
            7 => return Ok(u64::from(self.process().keep_caps)),
            8 => self.process().keep_caps = a != 0,
            30 => return Ok(50_000),
            15 => {
                let name = self.read_string(a, 15)?.map_or_else(|| self.read(a, 15), Ok)?;
                self.task().set_name(&name);
            }
            16 => {
                let name = self.task().name;
                self.write(a, &name)?;
            }
            // The bounding set has every capability.
            23 if a <= 40 => return Ok(1),
            23 => return Err(Errno::EINVAL.into()),
            36 => self.process().is_subreaper = a != 0,
            37 => {
                let is_on = u32::from(self.process().is_subreaper);
                self.write_u32(a, is_on)?;
            }
            38 if a == 1 => self.process().no_new_privileges = true,
            39 => return Ok(u64::from(self.process().no_new_privileges)),
            // Ambient capabilities: none.
            47 if a == 1 => return Ok(0),
            // `PR_SET_VMA` fails as on a kernel without anonymous VMA names.
            0x53564d41 => return Err(Errno::EINVAL.into()),
            _ => {
                self.report_unsupported(format!("prctl({option})"), [option, a, b, c, d, 0]);
                return Err(Errno::EINVAL.into());
            }
        }
        Ok(0)
    }

    /// Gets or sets the x86-64 segment bases. GS is reserved for the backend.
    pub(crate) fn arch_prctl(&mut self, code: u64, addr: u64) -> SyscallResult {
        const SET_GS: u64 = 0x1001;
        const SET_FS: u64 = 0x1002;
        const GET_FS: u64 = 0x1003;
        const GET_GS: u64 = 0x1004;
        let base = |code| if matches!(code, SET_FS | GET_FS) { 17 } else { 18 };
        match code {
            SET_FS if addr >= crate::arch::USER_ADDRESSES.end => Err(Errno::EPERM.into()),
            SET_GS => {
                self.report_unsupported("arch_prctl(ARCH_SET_GS)".into(), [code, addr, 0, 0, 0, 0]);
                Err(Errno::EPERM.into())
            }
            SET_FS => {
                self.regs.general[base(code)] = addr;
                self.regs.set_result(0);
                Err(SyscallExit::NoReturn)
            }
            GET_FS | GET_GS => {
                let value = self.regs.general[base(code)];
                self.write_u64(addr, value)?;
                Ok(0)
            }
            _ => Err(Errno::EINVAL.into()),
        }
    }

    /// Sets the real, effective and saved IDs. A value of -1 leaves an ID unchanged.
    pub(crate) fn set_ids(&mut self, is_group: bool, requested: [u64; 3]) -> SyscallResult {
        let process = self.process();
        let is_root = process.is_privileged();
        process.has_kept_caps |= is_root && process.keep_caps && !is_group;
        let ids = if is_group { &mut process.gid } else { &mut process.uid };
        let before = *ids;
        for (id, requested) in ids.iter_mut().zip(requested) {
            let requested = requested as u32;
            if requested == u32::MAX {
                continue;
            }
            if !is_root && !before.contains(&requested) {
                *ids = before;
                return Err(Errno::EPERM.into());
            }
            *id = requested;
        }
        Ok(0)
    }

    /// Implements `setuid` and `setgid`. Root sets all three IDs, and other users only the effective one.
    pub(crate) fn set_id(&mut self, is_group: bool, id: u64) -> SyscallResult {
        let unchanged_id = u64::from(u32::MAX);
        let is_root = self.process().uid[1] == 0;
        self.set_ids(is_group, if is_root { [id; 3] } else { [unchanged_id, id, unchanged_id] })
    }

    pub(crate) fn get_ids(&mut self, is_group: bool, addrs: [u64; 3]) -> SyscallResult {
        let process = self.process();
        let ids = if is_group { process.gid } else { process.uid };
        for (id, user_addr) in ids.into_iter().zip(addrs) {
            self.write_u32(user_addr, id)?;
        }
        Ok(0)
    }

    pub(crate) fn getgroups(&mut self, count: u64, to: u64) -> SyscallResult {
        let groups = self.process().groups.clone();
        if count as i32 != 0 {
            if (count as u32 as usize) < groups.len() {
                return Err(Errno::EINVAL.into());
            }
            let bytes: Vec<u8> = groups.iter().flat_map(|group| group.to_le_bytes()).collect();
            self.write(to, &bytes)?;
        }
        Ok(groups.len() as u64)
    }

    pub(crate) fn setgroups(&mut self, count: u64, from: u64) -> SyscallResult {
        if !self.process().is_privileged() {
            return Err(Errno::EPERM.into());
        }
        if count > 65536 {
            return Err(Errno::EINVAL.into());
        }
        self.process().groups = self.read_u32s(from, count as usize)?;
        Ok(0)
    }

    pub(crate) fn setpgid(&mut self, pid: u64, group: u64) -> SyscallResult {
        let pid = if pid as u32 == 0 { self.pid } else { pid as u32 };
        let group = if group as u32 == 0 { pid } else { group as u32 };
        let (own_pid, session) = (self.pid, self.process().session);
        let target =
            self.os.processes.get(&pid).filter(|p| p.id == own_pid || p.parent == own_pid).ok_or(Errno::ESRCH)?;
        let is_leader = target.session == pid;
        let exists = group == pid || self.os.processes.values().any(|p| p.group == group && p.session == session);
        if is_leader || target.session != session || !exists {
            return Err(Errno::EPERM.into());
        }
        if let Some(target) = self.os.processes.get_mut(&pid) {
            target.group = group;
        }
        Ok(0)
    }

    /// `getpgid` and `getsid`.
    pub(crate) fn group_or_session_of(&mut self, pid: u64, is_session: bool) -> SyscallResult {
        let pid = if pid as u32 == 0 { self.pid } else { pid as u32 };
        let process = self.os.processes.get(&pid).ok_or(Errno::ESRCH)?;
        Ok(u64::from(if is_session { process.session } else { process.group }))
    }

    pub(crate) fn setsid(&mut self) -> SyscallResult {
        let pid = self.pid;
        if self.os.processes.values().any(|process| process.group == pid) {
            return Err(Errno::EPERM.into());
        }
        let process = self.process();
        (process.session, process.group) = (pid, pid);
        Ok(u64::from(pid))
    }

    pub(crate) fn capget(&mut self, header: u64, data: u64) -> SyscallResult {
        let bytes = self.read(header, 8)?;
        let count = match get_u32(&bytes, 0) {
            0x1998_0330 => 1,
            0x2007_1026 | CAPABILITY_VERSION_3 => 2,
            _ => {
                self.write_u32(header, CAPABILITY_VERSION_3)?;
                return if data == 0 { Ok(0) } else { Err(Errno::EINVAL.into()) };
            }
        };
        let capabilities = if self.process().is_privileged() { ALL_CAPABILITIES } else { 0 };
        let words =
            [capabilities as u32, capabilities as u32, 0, (capabilities >> 32) as u32, (capabilities >> 32) as u32, 0];
        let bytes: Vec<u8> = words[..count * 3].iter().flat_map(|word| word.to_le_bytes()).collect();
        self.write_optional(data, &bytes)?;
        Ok(0)
    }

    /// Implements `capset`. A process has either all capabilities or none. Dropping `CAP_SETUID` drops the capabilities
    /// that `PR_SET_KEEPCAPS` preserved across `setuid`.
    pub(crate) fn capset(&mut self, data: u64) -> SyscallResult {
        const CAP_SETUID: u32 = 1 << 7;
        let permitted = self.read_u32s(data, 2)?[1];
        self.process().has_kept_caps &= permitted & CAP_SETUID != 0;
        Ok(0)
    }

    pub(crate) fn membarrier(&mut self, command: u64) -> SyscallResult {
        // With one CPU, every barrier is a no-op.
        const SUPPORTED_COMMANDS: u64 = 0x1ff;
        match command {
            0 => Ok(SUPPORTED_COMMANDS),
            _ if command.is_power_of_two() && command <= SUPPORTED_COMMANDS => Ok(0),
            _ => Err(Errno::EINVAL.into()),
        }
    }
}
