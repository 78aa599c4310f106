//! System V message queues.
//!
//! Source: msgget(2), msgop(2), msgctl(2); `linux/msg.h`, `asm-generic/msgbuf.h`.

use crate::abi::{Errno, abi_structs};
use crate::ids::local_id;
use crate::ipc::msg::{Message, Queue};
use crate::ipc::sysv::{IPC_INFO, IPC_NOWAIT, IPC_RMID, IPC_SET, IPC_STAT, IpcId, IpcPermissions};
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::{WaitKey, WaitMode};
use linux_raw_sys::general::{CAP_SYS_RESOURCE, R_OK, W_OK};

const MSG_NOERROR: u32 = 0o10000;
const MSG_EXCEPT: u32 = 0o20000;
const MSG_COPY: u32 = 0o40000;
const MSG_STAT: u32 = 11;
const MSG_INFO: u32 = 12;
const MSG_STAT_ANY: u32 = 13;
/// In a `msgbuf`, the text follows the type.
const TEXT_OFFSET: u64 = size_of::<i64>() as u64;

abi_structs! {
    /// `msqid64_ds`.
    struct QueueStatus {
        permissions: IpcPermissions,
        send_time: u64,
        receive_time: u64,
        change_time: u64,
        bytes: u64,
        count: u64,
        capacity: u64,
        send_pid: u32,
        receive_pid: u32,
        unused: [u64; 2],
    }

    struct MsgInfo {
        msgpool: u32,
        msgmap: u32,
        msgmax: u32,
        msgmnb: u32,
        msgmni: u32,
        msgssz: u32,
        msgtql: u32,
        msgseg: u32,
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_msgget(&mut self, key: i32, flags: u32) -> SyscallResult {
        let caller = self.task().credentials.clone();
        let now = self.os.context.wall_clock_seconds();
        let queues = &mut self.os.ipc.message_queues.table;
        Ok(match queues.find(key, flags, &caller)?.map(|queue| queue.id) {
            Some(id) => id,
            None if queues.len() >= self.os.context.sysctls.msgmni => return Err(Errno::ENOSPC.into()),
            None => queues.add(
                (key, flags),
                &caller,
                now,
                Queue { capacity: self.os.context.sysctls.msgmnb, ..Queue::default() },
            ),
        } as u64)
    }

    /// Returns a queue for a transfer. Fails with `EIDRM` if it was removed during a wait.
    fn message_queue(&mut self, id: IpcId, access: u32) -> Result<&Queue, Errno> {
        let caller = self.task().credentials.clone();
        let has_waited = self.task().progress.is_woken;
        match self.os.ipc.message_queues.table.access(id, &caller, access) {
            Err(Errno::EINVAL) if has_waited => Err(Errno::EIDRM),
            queue => Ok(&queue?.body),
        }
    }

    pub(crate) fn sys_msgsnd(&mut self, id: IpcId, addr: u64, len: u64, flags: u32) -> SyscallResult {
        let kind: i64 = self.read_value(addr)?;
        if len > self.os.context.sysctls.msgmax || kind < 1 {
            return Err(Errno::EINVAL.into());
        }
        let text = self.read(addr + TEXT_OFFSET, len as usize)?;
        self.message_queue(id, W_OK)?;
        if self.os.ipc.message_queues.push_message(
            &mut self.os.context,
            id,
            Message { kind, text },
            local_id(self.pid),
        )? {
            return Ok(0);
        }
        if flags & IPC_NOWAIT != 0 {
            return Err(Errno::EAGAIN.into());
        }
        self.enqueue_waiter_with_value(WaitKey::MessageSender(id), WaitMode::Producer, len as u32);
        Err(SyscallExit::Block(Restart::Eintr))
    }

    pub(crate) fn sys_msgrcv(&mut self, id: IpcId, addr: u64, max: i64, kind: i64, flags: u32) -> SyscallResult {
        let max = usize::try_from(max).map_err(|_| Errno::EINVAL)?;
        let is_copy = flags & MSG_COPY != 0;
        if is_copy && flags & (MSG_EXCEPT | IPC_NOWAIT) != IPC_NOWAIT {
            return Err(Errno::EINVAL.into());
        }
        let queue = self.message_queue(id, R_OK)?;
        // With `MSG_COPY`, the type is a position in the queue.
        let copied = usize::try_from(kind).ok().filter(|&position| position < queue.messages.len());
        let is_negated = flags & MSG_EXCEPT != 0;
        let Some(position) = (if is_copy { copied } else { queue.select(kind, is_negated) }) else {
            if flags & IPC_NOWAIT != 0 {
                return Err(Errno::ENOMSG.into());
            }
            self.enqueue_waiter_as(WaitKey::MessageReceiver { queue: id, is_negated, kind }, WaitMode::Consumer);
            return Err(SyscallExit::Block(Restart::Eintr));
        };
        if queue.messages[position].text.len() > max && flags & MSG_NOERROR == 0 {
            return Err(Errno::E2BIG.into());
        }
        let Message { kind, mut text } = if is_copy {
            queue.messages[position].clone()
        } else {
            self.os.ipc.message_queues.take_message(&mut self.os.context, id, position, local_id(self.pid))?
        };
        text.truncate(max);
        self.write_value(addr, &kind)?;
        self.write(addr + TEXT_OFFSET, &text)?;
        Ok(text.len() as u64)
    }

    pub(crate) fn sys_msgctl(&mut self, id: IpcId, command: u32, addr: u64) -> SyscallResult {
        let caller = self.task().credentials.clone();
        let now = self.os.context.wall_clock_seconds();
        let queues = &mut self.os.ipc.message_queues.table;
        match command {
            _ if id < 0 => return Err(Errno::EINVAL.into()),
            IPC_RMID => queues
                .control(id, &caller)
                .map(drop)
                .map(|()| self.os.ipc.message_queues.remove_message_queue(&mut self.os.context, id))?,
            IPC_SET => {
                let new: QueueStatus = self.read_value(addr)?;
                let queue = self.os.ipc.message_queues.table.control(id, &caller)?;
                if new.capacity > self.os.context.sysctls.msgmnb {
                    caller.require(CAP_SYS_RESOURCE)?;
                }
                queue.set_permissions(new.permissions, now)?;
                queue.body.capacity = new.capacity;
                self.os.ipc.message_queues.wake_message_waiters(&mut self.os.context, id);
            }
            IPC_STAT | MSG_STAT | MSG_STAT_ANY => {
                let id = if command == IPC_STAT { id } else { queues.id_at(id)? };
                let queue = queues.access(id, &caller, if command == MSG_STAT_ANY { 0 } else { R_OK })?;
                let Queue { bytes, capacity, last_send, last_receive, .. } = queue.body;
                let mut status = QueueStatus { permissions: queue.permissions, bytes, capacity, ..Default::default() };
                status.change_time = queue.change_time;
                status.count = queue.body.messages.len() as u64;
                (status.send_pid, status.send_time) = last_send;
                (status.receive_pid, status.receive_time) = last_receive;
                self.write_value(addr, &status)?;
                return Ok(if command == IPC_STAT { 0 } else { id as u64 });
            }
            IPC_INFO | MSG_INFO => {
                let msgmax = self.os.context.sysctls.msgmax as u32;
                let msgmnb = self.os.context.sysctls.msgmnb as u32;
                let msgmni = self.os.context.sysctls.msgmni as u32;
                let mut info = MsgInfo { msgmax, msgmnb, msgmni, ..Default::default() };
                let highest = queues.highest_index();
                if command == MSG_INFO {
                    info.msgpool = queues.len() as u32;
                    info.msgmap = queues.iter().map(|queue| queue.body.messages.len()).sum::<usize>() as u32;
                    info.msgtql = queues.iter().map(|queue| queue.body.bytes).sum::<u64>() as u32;
                }
                self.write_value(addr, &info)?;
                return Ok(highest);
            }
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(0)
    }
}
