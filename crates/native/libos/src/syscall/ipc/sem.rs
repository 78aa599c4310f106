//! System V semaphores.
//!
//! Source: semget(2), semop(2), semctl(2); `linux/sem.h`, `asm/sembuf.h`.

use crate::abi::{Errno, abi_structs};
use crate::ids::visible_id;
use crate::ipc::sem::Operation;
use crate::ipc::sysv::{IPC_INFO, IPC_RMID, IPC_SET, IPC_STAT, IpcId, IpcPermissions};
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use alloc::vec::Vec;
use linux_raw_sys::general::{R_OK, W_OK};

const GETPID: u32 = 11;
const GETVAL: u32 = 12;
const GETALL: u32 = 13;
const GETNCNT: u32 = 14;
const GETZCNT: u32 = 15;
const SETVAL: u32 = 16;
const SETALL: u32 = 17;
const SEM_STAT: u32 = 18;
const SEM_INFO: u32 = 19;
const SEM_STAT_ANY: u32 = 20;

abi_structs! {
    /// `semid64_ds`. x86-64 pads each time with an unused word.
    struct SetStatus {
        permissions: IpcPermissions,
        operation_time: [u64; 2],
        change_time: [u64; 2],
        count: u64,
        unused: [u64; 2],
    }

    struct SemInfo {
        semmap: u32,
        semmni: u32,
        semmns: u32,
        semmnu: u32,
        semmsl: u32,
        semopm: u32,
        semume: u32,
        semusz: u32,
        semvmx: u32,
        semaem: u32,
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_semget(&mut self, key: i32, count: u32, flags: u32) -> SyscallResult {
        let caller = self.task().credentials.clone();
        let now = self.os.context.wall_clock_seconds();
        Ok(self.os.ipc.semaphores.open(
            (key, flags),
            count as usize,
            self.os.context.sysctls.semaphores,
            &caller,
            now,
        )? as u64)
    }

    pub(crate) fn sys_semop(&mut self, id: IpcId, addr: u64, count: u32) -> SyscallResult {
        self.sys_semtimedop(id, addr, count, 0)
    }

    pub(crate) fn sys_semtimedop(&mut self, id: IpcId, addr: u64, count: u32, timeout: u64) -> SyscallResult {
        if let Some(outcome) = self.task().progress.outcome {
            return Ok(outcome.map(|()| 0)?);
        }
        if !(1..=self.os.context.sysctls.semaphores.semopm).contains(&(count as usize)) {
            return Err(if count == 0 { Errno::EINVAL } else { Errno::E2BIG }.into());
        }
        let operations: Vec<Operation> = self.read_array(addr, count as usize)?;
        let deadline = self.read_timeout(timeout)?;
        let caller = self.task().credentials.clone();
        let set = self.os.ipc.semaphores.sets.get(id)?;
        if operations.iter().any(|operation| usize::from(operation.index) >= set.body.semaphores.len()) {
            return Err(Errno::EFBIG.into());
        }
        set.permissions.check(&caller, if operations.iter().any(|it| it.delta != 0) { W_OK } else { R_OK })?;
        if self.os.ipc.semaphores.operate_semaphores(
            &mut self.os.context,
            &mut self.os.tasks,
            id,
            (self.tid, self.pid),
            operations,
        )? {
            return Ok(0);
        }
        if self.task().progress.timed_out {
            return Err(Errno::EAGAIN.into());
        }
        if let Some(deadline) = deadline {
            self.set_wait_deadline(deadline);
        }
        Err(SyscallExit::Block(Restart::Eintr))
    }

    pub(crate) fn sys_semctl(&mut self, id: IpcId, index: u32, command: u32, arg: u64) -> SyscallResult {
        let index = index as usize;
        let caller = self.task().credentials.clone();
        let now = self.os.context.wall_clock_seconds();
        let sets = &mut self.os.ipc.semaphores.sets;
        match command {
            _ if id < 0 => return Err(Errno::EINVAL.into()),
            IPC_RMID => sets
                .control(id, &caller)
                .map(drop)
                .map(|()| self.os.ipc.semaphores.remove_semaphores(&mut self.os.context, &mut self.os.tasks, id))?,
            IPC_SET => {
                let new: SetStatus = self.read_value(arg)?;
                self.os.ipc.semaphores.sets.control(id, &caller)?.set_permissions(new.permissions, now)?;
            }
            IPC_STAT | SEM_STAT | SEM_STAT_ANY => {
                let id = if command == IPC_STAT { id } else { sets.id_at(id)? };
                let set = sets.access(id, &caller, if command == SEM_STAT_ANY { 0 } else { R_OK })?;
                let status = SetStatus {
                    permissions: set.permissions,
                    operation_time: [set.body.operation_time, 0],
                    change_time: [set.change_time, 0],
                    count: set.body.semaphores.len() as u64,
                    unused: [0; 2],
                };
                self.write_value(arg, &status)?;
                return Ok(if command == IPC_STAT { 0 } else { id as u64 });
            }
            IPC_INFO | SEM_INFO => return self.semaphore_info(command == SEM_INFO, arg),
            GETPID | GETVAL | GETNCNT | GETZCNT => {
                let semaphore = *sets.access(id, &caller, R_OK)?.body.semaphores.get(index).ok_or(Errno::EINVAL)?;
                return Ok(match command {
                    GETPID => visible_id(self.pid, semaphore.pid).into(),
                    GETVAL => semaphore.value as u64,
                    _ => self.os.ipc.semaphores.count_semaphore_waiters(
                        &self.os.context,
                        id,
                        index as u16,
                        command == GETZCNT,
                    ) as u64,
                });
            }
            GETALL => {
                let values: Vec<_> =
                    sets.access(id, &caller, R_OK)?.body.semaphores.iter().map(|it| it.value).collect();
                self.write_value(arg, &values[..])?;
            }
            SETVAL => {
                let value = i16::try_from(arg as i32).ok().filter(|&value| value >= 0).ok_or(Errno::ERANGE)?;
                sets.access(id, &caller, W_OK)?;
                self.os.ipc.semaphores.set_semaphores(
                    &mut self.os.context,
                    &mut self.os.tasks,
                    id,
                    index..index + 1,
                    &[value],
                    self.pid,
                )?;
            }
            SETALL => {
                let count = sets.access(id, &caller, W_OK)?.body.semaphores.len();
                let values = self.read_array(arg, count)?;
                self.os.ipc.semaphores.set_semaphores(
                    &mut self.os.context,
                    &mut self.os.tasks,
                    id,
                    0..count,
                    &values,
                    self.pid,
                )?;
            }
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(0)
    }

    fn semaphore_info(&mut self, with_usage: bool, addr: u64) -> SyscallResult {
        let semaphores = &self.os.ipc.semaphores;
        let semvmx = i16::MAX as u32;
        let limits = self.os.context.sysctls.semaphores;
        let [semmni, semmns, semmsl, semopm] =
            [limits.semmni, limits.semmns, limits.semmsl, limits.semopm].map(|limit| limit as u32);
        let (semusz, semaem) =
            if with_usage { (semaphores.sets.len() as u32, semaphores.total() as u32) } else { (0, semvmx) };
        let semmap = semmns;
        let semmnu = semmns;
        let semume = semopm;
        self.write_value(
            addr,
            &SemInfo { semmap, semmni, semmns, semmnu, semmsl, semopm, semume, semusz, semvmx, semaem },
        )?;
        Ok(self.os.ipc.semaphores.sets.highest_index())
    }
}
