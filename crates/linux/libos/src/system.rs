//! Calls about the machine and about who a process is: names, limits, ids, `prctl`.

use crate::arch::{get_u32, get_u64, put_u32, put_u64};

use crate::errno::Errno;
use crate::exit::usage_bytes;
use crate::process::{FILES_MAX, LIMIT_FILES};
use crate::signal::SIGNALS;
use crate::turn::{Answer, Halt, Turn};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

/// Most bytes of one `getrandom`.
const RANDOM_MAX: u64 = 32 << 20;
/// `_LINUX_CAPABILITY_VERSION_3`.
const CAPABILITIES_3: u32 = 0x2008_0522;
const CAPABILITIES: u64 = (1 << 41) - 1;

impl Turn<'_> {
    pub(crate) fn uname(&mut self, to: u64) -> Answer {
        let setup = &self.os.setup;
        let machine = crate::arch::MACHINE.as_bytes();
        let texts: [&[u8]; 6] =
            [b"Linux", &setup.hostname, b"6.1.0-pollux", b"#1 SMP PREEMPT_DYNAMIC", machine, b"(none)"];
        let mut bytes = vec![0; 65 * 6];
        for (i, text) in texts.iter().enumerate() {
            let len = text.len().min(64);
            bytes[i * 65..i * 65 + len].copy_from_slice(&text[..len]);
        }
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn sysinfo(&mut self, to: u64) -> Answer {
        let total = self.os.setup.memory_max;
        let free = total.saturating_sub(self.os.vfs.pages * 4096);
        let mut bytes = vec![0; 112];
        put_u64(&mut bytes, 0, self.os.now.0 / 1_000_000_000);
        put_u64(&mut bytes, 32, total);
        put_u64(&mut bytes, 40, free);
        put_u32(&mut bytes, 80, self.os.tasks.len() as u32);
        put_u32(&mut bytes, 104, 1);
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn prlimit(&mut self, pid: u64, resource: u64, new: u64, old: u64) -> Answer {
        let pid = if pid == 0 { self.pid } else { pid as u32 };
        let resource = resource as u32 as usize;
        if resource >= 16 {
            return Err(Errno::EINVAL.into());
        }
        let wanted = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 16)?;
                Some([get_u64(&bytes, 0), get_u64(&bytes, 8)])
            }
        };
        let is_root = self.process().uid[1] == 0;
        let limits = &mut self.os.processes.get_mut(&pid).ok_or(Errno::ESRCH)?.limits[resource];
        let before = *limits;
        if let Some([soft, hard]) = wanted {
            if soft > hard {
                return Err(Errno::EINVAL.into());
            }
            if hard > before[1] && !is_root || resource == LIMIT_FILES && hard > FILES_MAX {
                return Err(Errno::EPERM.into());
            }
            *limits = [soft, hard];
        }
        let bytes: Vec<u8> = before.iter().flat_map(|limit| limit.to_le_bytes()).collect();
        self.write_if(old, &bytes)?;
        Ok(0)
    }

    pub(crate) fn getrusage(&mut self, who: u64, to: u64) -> Answer {
        let ran = match who as i32 {
            0 => self.ran_ns(false),
            1 => self.ran_ns(true),
            -1 => self.process().ran_ns[1],
            _ => return Err(Errno::EINVAL.into()),
        };
        self.write(to, &usage_bytes(ran))?;
        Ok(0)
    }

    pub(crate) fn getrandom(&mut self, to: u64, len: u64, flags: u64) -> Answer {
        if flags & !7 != 0 || flags & 6 == 6 {
            return Err(Errno::EINVAL.into());
        }
        let len = len.min(RANDOM_MAX);
        let there = self.accessible(to, len, true);
        if there == 0 && len > 0 {
            return Err(Errno::EFAULT.into());
        }
        let mut done = 0;
        while done < there {
            let piece = (there - done).min(4096);
            let bytes = self.os.random_bytes(piece as usize);
            self.write(to + done, &bytes)?;
            done += piece;
        }
        Ok(there)
    }

    pub(crate) fn prctl(&mut self, [option, a, b, c, d, _]: [u64; 6]) -> Answer {
        match option {
            1 => {
                if a > u64::from(SIGNALS) {
                    return Err(Errno::EINVAL.into());
                }
                self.process().parent_death_signal = a as u32;
            }
            2 => {
                let signal = self.process().parent_death_signal;
                self.write_u32(a, signal)?;
            }
            // Dumpable, timer slack, secure bits, THP: nothing here differs by them.
            3 => return Ok(1),
            41 if b | c | d != 0 => return Err(Errno::EINVAL.into()),
            42 if a | b | c | d != 0 => return Err(Errno::EINVAL.into()),
            4 | 27 | 29 | 41 | 42 => {}
            7 => return Ok(u64::from(self.process().keeps_privilege)),
            8 => self.process().keeps_privilege = a != 0,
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
            // Names of anonymous memory, as kernels without them answer.
            0x53564d41 => return Err(Errno::EINVAL.into()),
            _ => {
                self.miss(format!("prctl({option})"), [option, a, b, c, d, 0]);
                return Err(Errno::EINVAL.into());
            }
        }
        Ok(0)
    }

    /// x86-64's segment bases. GS is the back end's.
    pub(crate) fn arch_prctl(&mut self, code: u64, addr: u64) -> Answer {
        const SET_GS: u64 = 0x1001;
        const SET_FS: u64 = 0x1002;
        const GET_FS: u64 = 0x1003;
        const GET_GS: u64 = 0x1004;
        let base = |code| if matches!(code, SET_FS | GET_FS) { 17 } else { 18 };
        match code {
            SET_FS if addr >= crate::arch::ADDRESSES.end => Err(Errno::EPERM.into()),
            SET_GS => {
                self.miss("arch_prctl(ARCH_SET_GS)".into(), [code, addr, 0, 0, 0, 0]);
                Err(Errno::EPERM.into())
            }
            SET_FS => {
                self.regs.general[base(code)] = addr;
                self.regs.set_result(0);
                Err(Halt::Done)
            }
            GET_FS | GET_GS => {
                let value = self.regs.general[base(code)];
                self.write_u64(addr, value)?;
                Ok(0)
            }
            _ => Err(Errno::EINVAL.into()),
        }
    }

    /// `setuid` and its kin: real, effective and saved, where -1 leaves one as it is.
    pub(crate) fn set_ids(&mut self, is_group: bool, wanted: [u64; 3]) -> Answer {
        let process = self.process();
        let is_root = process.is_privileged();
        process.has_kept_privilege |= is_root && process.keeps_privilege && !is_group;
        let ids = if is_group { &mut process.gid } else { &mut process.uid };
        let before = *ids;
        for (id, wanted) in ids.iter_mut().zip(wanted) {
            let wanted = wanted as u32;
            if wanted == u32::MAX {
                continue;
            }
            if !is_root && !before.contains(&wanted) {
                *ids = before;
                return Err(Errno::EPERM.into());
            }
            *id = wanted;
        }
        Ok(0)
    }

    /// `setuid`: root sets all three, others the effective one.
    pub(crate) fn set_id(&mut self, is_group: bool, id: u64) -> Answer {
        let none = u64::from(u32::MAX);
        let is_root = self.process().uid[1] == 0;
        self.set_ids(is_group, if is_root { [id; 3] } else { [none, id, none] })
    }

    pub(crate) fn get_ids(&mut self, is_group: bool, places: [u64; 3]) -> Answer {
        let process = self.process();
        let ids = if is_group { process.gid } else { process.uid };
        for (id, place) in ids.into_iter().zip(places) {
            self.write_u32(place, id)?;
        }
        Ok(0)
    }

    pub(crate) fn getgroups(&mut self, count: u64, to: u64) -> Answer {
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

    pub(crate) fn setgroups(&mut self, count: u64, from: u64) -> Answer {
        if !self.process().is_privileged() {
            return Err(Errno::EPERM.into());
        }
        if count > 65536 {
            return Err(Errno::EINVAL.into());
        }
        self.process().groups = self.read_u32s(from, count as usize)?;
        Ok(0)
    }

    pub(crate) fn setpgid(&mut self, pid: u64, group: u64) -> Answer {
        let pid = if pid as u32 == 0 { self.pid } else { pid as u32 };
        let group = if group as u32 == 0 { pid } else { group as u32 };
        let (own, session) = (self.pid, self.process().session);
        let target =
            self.os.processes.get(&pid).filter(|p| p.id == own || p.parent == own).ok_or(Errno::ESRCH)?;
        let is_leader = target.session == pid;
        let is_there =
            group == pid || self.os.processes.values().any(|p| p.group == group && p.session == session);
        if is_leader || target.session != session || !is_there {
            return Err(Errno::EPERM.into());
        }
        if let Some(target) = self.os.processes.get_mut(&pid) {
            target.group = group;
        }
        Ok(0)
    }

    /// `getpgid` and `getsid`.
    pub(crate) fn group_of(&mut self, pid: u64, is_session: bool) -> Answer {
        let pid = if pid as u32 == 0 { self.pid } else { pid as u32 };
        let process = self.os.processes.get(&pid).ok_or(Errno::ESRCH)?;
        Ok(u64::from(if is_session { process.session } else { process.group }))
    }

    pub(crate) fn setsid(&mut self) -> Answer {
        let pid = self.pid;
        if self.os.processes.values().any(|process| process.group == pid) {
            return Err(Errno::EPERM.into());
        }
        let process = self.process();
        (process.session, process.group) = (pid, pid);
        Ok(u64::from(pid))
    }

    pub(crate) fn capget(&mut self, header: u64, data: u64) -> Answer {
        let bytes = self.read(header, 8)?;
        let count = match get_u32(&bytes, 0) {
            0x1998_0330 => 1,
            0x2007_1026 | CAPABILITIES_3 => 2,
            _ => {
                self.write_u32(header, CAPABILITIES_3)?;
                return if data == 0 { Ok(0) } else { Err(Errno::EINVAL.into()) };
            }
        };
        let held = if self.process().is_privileged() { CAPABILITIES } else { 0 };
        let words = [held as u32, held as u32, 0, (held >> 32) as u32, (held >> 32) as u32, 0];
        let bytes: Vec<u8> = words[..count * 3].iter().flat_map(|word| word.to_le_bytes()).collect();
        self.write_if(data, &bytes)?;
        Ok(0)
    }

    /// Capabilities are not told apart. What was kept over `setuid` is gone when that of changing ids is given up.
    pub(crate) fn capset(&mut self, data: u64) -> Answer {
        const CAP_SETUID: u32 = 1 << 7;
        let permitted = self.read_u32s(data, 2)?[1];
        self.process().has_kept_privilege &= permitted & CAP_SETUID != 0;
        Ok(0)
    }

    pub(crate) fn membarrier(&mut self, command: u64) -> Answer {
        // One CPU: every store is seen by whoever runs next.
        const ALL: u64 = 0x1ff;
        match command {
            0 => Ok(ALL),
            _ if command.is_power_of_two() && command <= ALL => Ok(0),
            _ => Err(Errno::EINVAL.into()),
        }
    }
}
