//! System V semaphores.
//!
//! The operations of one syscall apply atomically. `SEM_UNDO` operations are reverted when the process exits.
//!
//! Source: semget(2), semop(2), semctl(2); `asm/sembuf.h`.

use crate::arch::put_u64;
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::ipc::{IPC_INFO, IPC_NOWAIT, IPC_RMID, IPC_SET, IPC_STAT, IpcAccess, IpcObject, IpcTable};
use crate::kernel::Libos;
use crate::wait_queue::WaitKey;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use alloc::{format, vec};

/// Limit on both semaphores and undo entries per machine.
const MAX_SEMAPHORES: usize = 32_000;
/// Maximum number of operations per syscall.
const SEMOPM: u32 = 500;
const SEM_UNDO: u64 = 0x1000;

const GETPID: u32 = 11;
const GETVAL: u32 = 12;
const GETALL: u32 = 13;
const GETNCNT: u32 = 14;
const GETZCNT: u32 = 15;
const SETVAL: u32 = 16;
const SETALL: u32 = 17;
const SEM_STAT: u32 = 18;
const SEM_INFO: u32 = 19;

struct SemaphoreSet {
    /// Each value with the PID that last changed it.
    values: Vec<(i16, u32)>,
    /// `sem_otime` and `sem_ctime`, in seconds since the Unix epoch.
    times: [u64; 2],
}

#[derive(Default)]
pub(crate) struct Semaphores {
    sets: IpcTable<SemaphoreSet>,
    /// Adjustments to apply at exit, keyed by PID, set and semaphore index.
    undo: BTreeMap<(u32, u32, usize), i16>,
}

/// Encodes what a blocked task waits for, so that `GETNCNT` and `GETZCNT` can count it.
fn wait_token(index: usize, is_zero: bool) -> u64 {
    1 + index as u64 * 2 + u64::from(is_zero)
}

impl Libos {
    /// Applies the `SEM_UNDO` adjustments of an exited process.
    pub(crate) fn undo_semaphores(&mut self, pid: u32) {
        while let Some((&key, &delta)) = self.semaphores.undo.range((pid, 0, 0)..(pid + 1, 0, 0)).next() {
            self.semaphores.undo.remove(&key);
            let (_, id, index) = key;
            let set = self.semaphores.sets.by_id.get_mut(&id);
            if let Some(value) = set.and_then(|set| set.body.values.get_mut(index)) {
                *value = (value.0.saturating_add(delta).max(0), pid);
                self.wake_all(WaitKey::Semaphores(id));
            }
        }
    }
}

impl SyscallContext<'_> {
    fn semaphores(&mut self, id: u32, access: IpcAccess) -> Result<&mut IpcObject<SemaphoreSet>, Errno> {
        self.os.semaphores.sets.get(id, self.os.processes.get(&self.pid), access)
    }

    pub(crate) fn semget(&mut self, key: u32, count: u32, flags: u64) -> SyscallResult {
        let (count, creds, now) = (count as usize, self.credentials(), self.os.wall_clock() / 1_000_000_000);
        let sets = &mut self.os.semaphores.sets;
        let used: usize = sets.by_id.values().map(|set| set.body.values.len()).sum();
        let id = match sets.find(key, flags)? {
            Some((id, set)) if count <= set.values.len() => id,
            None if (1..=MAX_SEMAPHORES - used).contains(&count) => {
                sets.add(key, flags, creds, SemaphoreSet { values: vec![(0, 0); count], times: [0, now] })
            }
            None if (1..=MAX_SEMAPHORES).contains(&count) => return Err(Errno::ENOSPC.into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        Ok(u64::from(id))
    }

    pub(crate) fn semtimedop(&mut self, id: u32, ops_addr: u64, count: u32, timeout: u64) -> SyscallResult {
        if !(1..=SEMOPM).contains(&count) {
            return Err(if count == 0 { Errno::EINVAL } else { Errno::E2BIG }.into());
        }
        let (bytes, deadline) = (self.read(ops_addr, count as usize * 6)?, self.read_timeout(timeout)?);
        let read_u16 = |op: &[u8], at: usize| u16::from_le_bytes([op[at], op[at + 1]]);
        let operations = bytes
            .chunks_exact(6)
            .map(|op| (usize::from(read_u16(op, 0)), read_u16(op, 2) as i16, u64::from(read_u16(op, 4))));
        let (progress, pid, now) = (self.task().progress, self.pid, self.os.wall_clock() / 1_000_000_000);
        if progress.done != 0 && !self.os.semaphores.sets.by_id.contains_key(&id) {
            return Err(Errno::EIDRM.into());
        }
        let undo_ops = operations.clone().filter(|op| op.2 & SEM_UNDO != 0);
        if self.os.semaphores.undo.len() + undo_ops.clone().count() > MAX_SEMAPHORES {
            return Err(Errno::ENOMEM.into());
        }
        let access = if operations.clone().any(|op| op.1 != 0) { IpcAccess::Write } else { IpcAccess::Read };
        let set = &mut self.semaphores(id, access)?.body;
        if operations.clone().any(|op| op.0 >= set.values.len()) {
            return Err(Errno::EFBIG.into());
        }
        let mut new_values = BTreeMap::new();
        for (index, delta, flags) in operations {
            let value = new_values.entry(index).or_insert(set.values[index].0);
            *value = value.checked_add(delta).ok_or(Errno::ERANGE)?;
            if *value < 0 || delta == 0 && *value != 0 {
                if flags & IPC_NOWAIT != 0 || progress.timed_out {
                    return Err(Errno::EAGAIN.into());
                }
                self.task().progress.done = wait_token(index, delta == 0);
                deadline.into_iter().for_each(|deadline| self.set_wait_deadline(deadline));
                self.enqueue_waiter(WaitKey::Semaphores(id));
                return Err(SyscallExit::Block(Restart::Eintr));
            }
        }
        new_values.into_iter().for_each(|(index, value)| set.values[index] = (value, pid));
        set.times[0] = now;
        for (index, delta, _) in undo_ops {
            let sum = self.os.semaphores.undo.entry((pid, id, index)).or_default();
            *sum = sum.saturating_sub(delta);
        }
        self.os.wake_all(WaitKey::Semaphores(id));
        Ok(0)
    }

    pub(crate) fn semctl(&mut self, id: u32, index: u32, command: u32, arg: u64) -> SyscallResult {
        let index = index as usize;
        match command {
            IPC_RMID => {
                self.semaphores(id, IpcAccess::Control)?;
                self.os.semaphores.sets.by_id.remove(&id);
                self.os.semaphores.undo.retain(|key, _| key.1 != id);
                self.os.wake_all(WaitKey::Semaphores(id));
            }
            IPC_SET => {
                let bytes = self.read(arg, 48)?;
                self.semaphores(id, IpcAccess::Control)?.set_perm(&bytes);
            }
            IPC_STAT | SEM_STAT => {
                // x86-64 pads each timestamp with an unused word.
                let time_stride = 16;
                let set = self.semaphores(id, IpcAccess::Read)?;
                let mut bytes = set.encode_perm(72 + 2 * time_stride);
                let words = [set.body.times[0], set.body.times[1], set.body.values.len() as u64];
                words.iter().enumerate().for_each(|(i, &word)| put_u64(&mut bytes, 48 + i * time_stride, word));
                self.write(arg, &bytes)?;
                return Ok(if command == SEM_STAT { u64::from(id) } else { 0 });
            }
            IPC_INFO | SEM_INFO => {
                let (max_total, max_ops) = (MAX_SEMAPHORES as u32, SEMOPM);
                let limits =
                    [max_total, max_total, max_total, max_total, max_total, max_ops, max_ops, 0, i16::MAX as u32, 0];
                self.write(arg, limits.map(u32::to_le_bytes).as_flattened())?;
                return Ok(self.os.semaphores.sets.by_id.last_key_value().map_or(0, |last| u64::from(*last.0)));
            }
            GETPID | GETVAL | GETNCNT | GETZCNT => {
                let (value, pid) =
                    *self.semaphores(id, IpcAccess::Read)?.body.values.get(index).ok_or(Errno::EINVAL)?;
                let waiting = self.os.tasks.values().filter(|task| {
                    task.progress.done == wait_token(index, command == GETZCNT)
                        && task.wait_entries.iter().any(|wait_entry| wait_entry.0 == WaitKey::Semaphores(id))
                });
                return Ok(match command {
                    GETPID => u64::from(pid),
                    GETVAL => value as u64,
                    _ => waiting.count() as u64,
                });
            }
            GETALL => {
                let values = &self.semaphores(id, IpcAccess::Read)?.body.values;
                let bytes: Vec<u8> = values.iter().flat_map(|value| value.0.to_le_bytes()).collect();
                self.write(arg, &bytes)?;
            }
            SETVAL => self.set_semaphores(id, index, &[i16::try_from(arg as i32).unwrap_or(-1)])?,
            SETALL => {
                let count = self.semaphores(id, IpcAccess::Write)?.body.values.len();
                let bytes = self.read(arg, count * 2)?;
                let values: Vec<_> = bytes.chunks_exact(2).map(|it| i16::from_le_bytes([it[0], it[1]])).collect();
                self.set_semaphores(id, 0, &values)?;
            }
            _ => {
                self.report_unsupported(
                    format!("semctl({command})"),
                    [u64::from(id), 0, u64::from(command), arg, 0, 0],
                );
                return Err(Errno::EINVAL.into());
            }
        }
        Ok(0)
    }

    fn set_semaphores(&mut self, id: u32, first: usize, values: &[i16]) -> Result<(), Errno> {
        if values.iter().any(|&value| value < 0) {
            return Err(Errno::ERANGE);
        }
        let (indices, pid, now) = (first..first + values.len(), self.pid, self.os.wall_clock() / 1_000_000_000);
        let set = &mut self.semaphores(id, IpcAccess::Write)?.body;
        let slots = set.values.get_mut(indices.clone()).ok_or(Errno::EINVAL)?;
        slots.iter_mut().zip(values).for_each(|(slot, &value)| *slot = (value, pid));
        set.times[1] = now;
        self.os.semaphores.undo.retain(|key, _| key.1 != id || !indices.contains(&key.2));
        self.os.wake_all(WaitKey::Semaphores(id));
        Ok(())
    }
}
