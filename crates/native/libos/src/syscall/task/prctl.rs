//! `prctl`, `arch_prctl` and `personality`.
//!
//! Source: prctl(2) and its `PR_*(2const)` pages, arch_prctl(2), personality(2).

use crate::abi::Errno;
use crate::credentials::{Credentials, SecureBits};
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::personality::Personality;
use crate::task::signal::MAX_SIGNAL;
use crate::task::thread::NAME_BYTES;
use alloc::format;
use linux_raw_sys::general::{ARCH_SET_FS, CAP_SETPCAP};
use linux_raw_sys::prctl as pr;

// From `asm/prctl.h` and `linux/personality.h`, which `linux-raw-sys` lacks.
const ARCH_SET_GS: u32 = 0x1001;
const ARCH_GET_FS: u32 = 0x1003;
const ARCH_GET_GS: u32 = 0x1004;
const ARCH_GET_CPUID: u32 = 0x1011;
const ARCH_SET_CPUID: u32 = 0x1012;
const QUERY_PERSONALITY: u32 = u32::MAX;
/// The end of Linux's user addresses.
const TASK_SIZE_MAX: u64 = (1 << 47) - 4096;

impl SyscallContext<'_> {
    pub(crate) fn sys_prctl(&mut self, option: u32, value: u64, third: u64, fourth: u64, fifth: u64) -> SyscallResult {
        let has_extra = third | fourth | fifth != 0;
        match option {
            pr::PR_SET_PDEATHSIG if value <= MAX_SIGNAL.into() => self.process().parent_death_signal = value as u32,
            pr::PR_GET_PDEATHSIG => {
                let signal = self.process().parent_death_signal;
                self.write_value(value, &signal)?;
            }
            pr::PR_GET_DUMPABLE => return Ok(self.process().is_dumpable.into()),
            pr::PR_SET_DUMPABLE if value <= 1 => self.process().is_dumpable = value == 1,
            pr::PR_SET_NAME => {
                let name =
                    self.read_string(value, NAME_BYTES - 1)?.map_or_else(|| self.read(value, NAME_BYTES - 1), Ok)?;
                self.task().set_name(&name);
            }
            pr::PR_GET_NAME => {
                let name = self.task().name;
                self.write(value, &name)?;
            }
            pr::PR_SET_CHILD_SUBREAPER => self.process().is_subreaper = value != 0,
            pr::PR_GET_CHILD_SUBREAPER => {
                let is_subreaper = u32::from(self.process().is_subreaper);
                self.write_value(value, &is_subreaper)?;
            }
            pr::PR_GET_TID_ADDRESS => {
                let addr = self.task().clear_child_tid;
                self.write_value(value, &addr)?;
            }
            pr::PR_GET_TIMERSLACK => return Ok(self.task().scheduling.timer_slack_ns),
            pr::PR_SET_TIMERSLACK => self.task().scheduling.set_timer_slack(value),
            pr::PR_GET_THP_DISABLE if value == 0 && !has_extra => return Ok(self.process().disables_huge_pages.into()),
            pr::PR_SET_THP_DISABLE if !has_extra => self.process().disables_huge_pages = value != 0,
            pr::PR_GET_SECCOMP => return Ok(self.task().seccomp.mode().into()),
            pr::PR_SET_SECCOMP => return self.set_seccomp_mode(value, third),
            pr::PR_GET_TIMING => {}
            pr::PR_SET_TIMING if value == pr::PR_TIMING_STATISTICAL.into() => {}
            pr::PR_GET_NO_NEW_PRIVS if value == 0 && !has_extra => {
                return Ok(self.credentials().no_new_privileges().into());
            }
            pr::PR_SET_NO_NEW_PRIVS if value == 1 && !has_extra => {
                return self.change_credentials(|new| {
                    new.forbid_new_privileges();
                    Ok(())
                });
            }
            pr::PR_CAP_AMBIENT if fourth | fifth == 0 => return self.ambient_prctl(value, third),
            pr::PR_SET_PDEATHSIG
            | pr::PR_SET_DUMPABLE
            | pr::PR_GET_THP_DISABLE
            | pr::PR_SET_THP_DISABLE
            | pr::PR_SET_TIMING
            | pr::PR_GET_NO_NEW_PRIVS
            | pr::PR_SET_NO_NEW_PRIVS
            | pr::PR_CAP_AMBIENT => return Err(Errno::EINVAL.into()),
            // These fail as on a kernel without names for mappings, and without Yama.
            pr::PR_SET_VMA | pr::PR_SET_PTRACER => return Err(Errno::EINVAL.into()),
            pr::PR_SET_MM => return Err(self.refuse("PR_SET_MM", Errno::EINVAL).into()),
            _ => return self.capability_prctl(option, value),
        }
        Ok(0)
    }

    fn capability_prctl(&mut self, option: u32, value: u64) -> SyscallResult {
        let own = self.credentials();
        let bits = own.secure_bits();
        match (option, value) {
            (pr::PR_CAPBSET_READ, _) => {
                Ok((own.capabilities().bounding & Credentials::capability_bit(value)? != 0).into())
            }
            (pr::PR_CAPBSET_DROP, _) => self.change_credentials(|new| new.drop_from_bounding_set(value)),
            (pr::PR_GET_KEEPCAPS, _) => Ok(bits.contains(SecureBits::KEEP_CAPS).into()),
            (pr::PR_SET_KEEPCAPS, 0) => {
                self.change_credentials(|new| new.set_secure_bits(bits - SecureBits::KEEP_CAPS))
            }
            (pr::PR_SET_KEEPCAPS, 1) => {
                self.change_credentials(|new| new.set_secure_bits(bits | SecureBits::KEEP_CAPS))
            }
            (pr::PR_SET_KEEPCAPS, _) => Err(Errno::EINVAL.into()),
            (pr::PR_GET_SECUREBITS, _) => Ok(bits.bits().into()),
            (pr::PR_SET_SECUREBITS, _) => {
                own.require(CAP_SETPCAP)?;
                let bits = u32::try_from(value).ok().and_then(SecureBits::from_bits).ok_or(Errno::EPERM)?;
                self.change_credentials(|new| new.set_secure_bits(bits))
            }
            // Linux has no such option either. Elasticsearch uses one to check for a real kernel.
            _ if option.cast_signed() < 0 => Err(Errno::EINVAL.into()),
            _ => Err(self.refuse(&format!("option {option}"), Errno::EINVAL).into()),
        }
    }

    fn ambient_prctl(&mut self, operation: u64, capability: u64) -> SyscallResult {
        let bit = Credentials::capability_bit(capability)?;
        let lowered = match u32::try_from(operation) {
            Ok(pr::PR_CAP_AMBIENT_IS_SET) => return Ok((self.credentials().capabilities().ambient & bit != 0).into()),
            Ok(pr::PR_CAP_AMBIENT_RAISE) => return self.change_credentials(|new| new.raise_ambient(bit)),
            Ok(pr::PR_CAP_AMBIENT_LOWER) => bit,
            Ok(pr::PR_CAP_AMBIENT_CLEAR_ALL) if capability == 0 => u64::MAX,
            _ => return Err(Errno::EINVAL.into()),
        };
        self.change_credentials(|new| {
            new.lower_ambient(lowered);
            Ok(())
        })
    }

    pub(crate) fn sys_arch_prctl(&mut self, code: u32, addr: u64) -> SyscallResult {
        let base = match code {
            ARCH_SET_FS | ARCH_SET_GS if addr >= TASK_SIZE_MAX => return Err(Errno::EPERM.into()),
            ARCH_SET_FS => {
                self.regs.set_thread_pointer(addr);
                self.regs.set_result(0);
                return Err(SyscallExit::NoReturn);
            }
            ARCH_SET_GS => {
                self.regs.set_gs_base(addr);
                self.regs.set_result(0);
                return Err(SyscallExit::NoReturn);
            }
            ARCH_GET_FS => self.regs.thread_pointer(),
            ARCH_GET_GS => self.regs.gs_base(),
            // As on a CPU without CPUID faulting.
            ARCH_GET_CPUID => return Ok(1),
            ARCH_SET_CPUID => return Err(Errno::ENODEV.into()),
            // The C library probes for shadow stacks and extended register state.
            _ => return Err(Errno::EINVAL.into()),
        };
        self.write_value(addr, &base)?;
        Ok(0)
    }

    pub(crate) fn sys_personality(&mut self, persona: u32) -> SyscallResult {
        let old = self.process().personality.bits();
        if persona != QUERY_PERSONALITY {
            self.process().personality = Personality::new(persona).map_err(|name| self.refuse(name, Errno::EINVAL))?;
        }
        Ok(old.into())
    }
}
