//! POSIX message queues.
//!
//! Source: mq_open(3), mq_unlink(3), mq_send(3), mq_receive(3), mq_notify(3), mq_getattr(3).

use crate::abi::{Errno, abi_structs};
use crate::fs::file::{FileKind, is_readable, is_writable};
use crate::ids::QueueId;
use crate::ipc::mqueue::{Notification, PosixMessage, PosixQueue};
use crate::ipc::sysv::{IpcPermissions, MODE_BITS};
use crate::net::address::AF_NETLINK;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::vec::Vec;
use linux_raw_sys::general::{
    _NSIG, CAP_FOWNER, CAP_SYS_RESOURCE, NAME_MAX, O_ACCMODE, O_CLOEXEC, O_CREAT, O_EXCL, O_NONBLOCK, R_OK,
    RLIMIT_MSGQUEUE, SIGEV_NONE, SIGEV_SIGNAL, SIGEV_THREAD, W_OK, sigevent,
};
use pollux_types::VirtTime;

const MQ_PRIO_MAX: u32 = 32768;
/// Linux's defaults for `queues_max`, and for `msg_max` and `msgsize_max`. `CAP_SYS_RESOURCE` allows the hard limits.
const MAX_QUEUES: usize = 256;
const DEFAULT_LIMITS: (u64, u64) = (10, 8192);
const HARD_LIMITS: (u64, u64) = (65536, 16 << 20);

abi_structs! {
    /// `mq_attr`.
    struct QueueAttributes {
        flags: u64,
        max_messages: u64,
        message_size: u64,
        count: u64,
        unused: [u64; 4],
    }

    struct NotifyRequest = sigevent {
        value: u64,
        signal: u32,
        notify: u32,
        unused: [u32; 12],
    }
}

impl SyscallContext<'_> {
    fn read_queue_name(&mut self, addr: u64) -> Result<Vec<u8>, Errno> {
        let name = self.read_path(addr)?;
        match &name[..] {
            b"" => Err(Errno::ENOENT),
            _ if name.contains(&b'/') || name == b"." || name == b".." => Err(Errno::EACCES),
            _ if name.len() > NAME_MAX as usize => Err(Errno::ENAMETOOLONG),
            _ => Ok(name),
        }
    }

    pub(crate) fn sys_mq_open(&mut self, name: u64, flags: u32, mode: u32, attributes: u64) -> SyscallResult {
        let attributes = self.read_optional(attributes)?;
        let name = self.read_queue_name(name)?;
        self.lowest_free_fd(0)?;
        let id = match self.os.ipc.posix_queues.find(&name) {
            Some(_) if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(Errno::EEXIST.into()),
            Some(_) if flags & O_ACCMODE == O_ACCMODE => return Err(Errno::EINVAL.into()),
            Some(id) => {
                let access = if is_readable(flags) { R_OK } else { 0 } | if is_writable(flags) { W_OK } else { 0 };
                let permissions = self.os.ipc.posix_queues.get(id)?.permissions;
                permissions.check(&self.credentials(), access).map(|()| id)?
            }
            None if flags & O_CREAT == 0 => return Err(Errno::ENOENT.into()),
            None => self.create_queue(name.clone(), mode, attributes)?,
        };
        self.os.ipc.posix_queues.acquire(id)?;
        let flags = flags & (O_ACCMODE | O_NONBLOCK) | O_CLOEXEC;
        Ok(self.open_anonymous(FileKind::MessageQueue(id), flags, &[b"/", &name[..]].concat())?)
    }

    fn create_queue(
        &mut self,
        name: Vec<u8>,
        mode: u32,
        attributes: Option<QueueAttributes>,
    ) -> Result<QueueId, Errno> {
        let is_privileged = self.credentials().has(CAP_SYS_RESOURCE);
        let (uid, gid) = self.os.tasks.current_owner();
        if self.os.ipc.posix_queues.len() >= if is_privileged { HARD_LIMITS.0 as usize } else { MAX_QUEUES } {
            return Err(Errno::ENOSPC);
        }
        let (count, size) = attributes.map_or(DEFAULT_LIMITS, |it| (it.max_messages, it.message_size));
        let (max_count, max_size) = if is_privileged { HARD_LIMITS } else { DEFAULT_LIMITS };
        if !(1..=max_count).contains(&count) || !(1..=max_size).contains(&size) {
            return Err(Errno::EINVAL);
        }
        let mode = mode & MODE_BITS & !self.process().umask;
        let permissions = IpcPermissions { uid, gid, creator_uid: uid, creator_gid: gid, mode, ..Default::default() };
        let limit = self.process().limits.soft(RLIMIT_MSGQUEUE);
        self.os.ipc.posix_queues.create_queue(&self.os.context, name, PosixQueue::new(permissions, count, size), limit)
    }

    pub(crate) fn sys_mq_unlink(&mut self, name: u64) -> SyscallResult {
        let name = self.read_queue_name(name)?;
        let caller = self.task().credentials.clone();
        let id = self.os.ipc.posix_queues.find(&name).ok_or(Errno::ENOENT)?;
        if self.os.ipc.posix_queues.get(id)?.permissions.uid != caller.uid().fs {
            caller.require(CAP_FOWNER)?;
        }
        self.os.ipc.posix_queues.unlink_queue(&mut self.os.context, &self.os.tasks, &self.os.fs, &name);
        Ok(0)
    }

    /// Returns a descriptor's queue and open flags, which must pass `is_allowed`.
    fn queue_of(&mut self, fd: i32, is_allowed: fn(u32) -> bool) -> Result<(QueueId, u32), Errno> {
        let file = self.file_description(fd)?;
        match file.kind {
            FileKind::MessageQueue(id) if is_allowed(file.flags) => Ok((id, file.flags)),
            _ => Err(Errno::EBADF),
        }
    }

    fn wait_for_queue(
        &mut self,
        key: WaitKey,
        mode: WaitMode,
        flags: u32,
        deadline: Option<VirtTime>,
    ) -> SyscallResult {
        if flags & O_NONBLOCK != 0 {
            return Err(Errno::EAGAIN.into());
        }
        self.arm_deadline(deadline)?;
        self.enqueue_waiter_as(key, mode);
        Err(SyscallExit::Block(Restart::AbsoluteTimeout))
    }

    pub(crate) fn sys_mq_timedsend(
        &mut self,
        fd: i32,
        addr: u64,
        len: u64,
        priority: u32,
        timeout: u64,
    ) -> SyscallResult {
        let deadline = self.read_absolute_timeout(timeout, true)?;
        if priority >= MQ_PRIO_MAX {
            return Err(Errno::EINVAL.into());
        }
        let (id, flags) = self.queue_of(fd, is_writable)?;
        if len > self.os.ipc.posix_queues.get(id)?.message_size {
            return Err(Errno::EMSGSIZE.into());
        }
        let text = self.read(addr, len as usize)?;
        let uid = self.credentials().uid().real;
        if self.os.ipc.posix_queues.send_to_queue(
            &mut self.os.context,
            &mut self.os.tasks,
            &self.os.fs,
            id,
            PosixMessage { priority, text },
            (crate::ids::local_id(self.pid), uid),
        )? {
            return Ok(0);
        }
        // Dropping a stale notification closes its netlink socket, which does not change the queue.
        self.os.handle_events();
        self.wait_for_queue(WaitKey::Queue(id), WaitMode::Producer, flags, deadline)
    }

    pub(crate) fn sys_mq_timedreceive(
        &mut self,
        fd: i32,
        addr: u64,
        len: u64,
        priority_addr: u64,
        timeout: u64,
    ) -> SyscallResult {
        let deadline = self.read_absolute_timeout(timeout, true)?;
        let (id, flags) = self.queue_of(fd, is_readable)?;
        if len < self.os.ipc.posix_queues.get(id)?.message_size {
            return Err(Errno::EMSGSIZE.into());
        }
        let Some((priority, text)) = self.os.ipc.posix_queues.receive_from_queue(&mut self.os.context, id) else {
            return self.wait_for_queue(WaitKey::QueueReceiver(id), WaitMode::Consumer, flags, deadline);
        };
        self.write_optional(priority_addr, &priority.to_le_bytes())?;
        self.write(addr, &text)?;
        Ok(text.len() as u64)
    }

    pub(crate) fn sys_mq_notify(&mut self, fd: i32, addr: u64) -> SyscallResult {
        let how = self.read_optional(addr)?.map(|request| self.read_notification(request)).transpose()?;
        let (id, _) = self.queue_of(fd, |_| true)?;
        match how {
            Some(how) => self.os.ipc.posix_queues.register_with_queue(
                &mut self.os.context,
                &self.os.tasks,
                &self.os.fs,
                id,
                self.pid,
                how,
            )?,
            None => self.os.ipc.posix_queues.unregister_from_queue(&mut self.os.context, id, self.pid),
        }
        Ok(0)
    }

    fn read_notification(
        &mut self,
        NotifyRequest { value, signal, notify, .. }: NotifyRequest,
    ) -> Result<Notification, Errno> {
        match notify {
            SIGEV_NONE => Ok(Notification::None),
            SIGEV_SIGNAL if signal <= _NSIG => Ok(Notification::Signal { signal, value }),
            // The signal is a descriptor here, and the value points to the cookie.
            SIGEV_THREAD => {
                let cookie = self.read_value(value)?;
                let file = self.file(signal as i32)?;
                let FileKind::Socket(id) = self.file_description(signal as i32)?.kind else {
                    return Err(Errno::ENOTSOCK);
                };
                (self.os.network.socket(id)?.family == AF_NETLINK)
                    .then_some(Notification::Netlink(file, cookie))
                    .ok_or(Errno::EINVAL)
            }
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn sys_mq_getsetattr(&mut self, fd: i32, new_addr: u64, old_addr: u64) -> SyscallResult {
        let new = self.read_optional::<QueueAttributes>(new_addr)?;
        if new.is_some_and(|new| new.flags & !u64::from(O_NONBLOCK) != 0) {
            return Err(Errno::EINVAL.into());
        }
        let (id, flags) = self.queue_of(fd, |_| true)?;
        if let Some(new) = new {
            self.file_description(fd)?.flags = flags & !O_NONBLOCK | new.flags as u32;
        }
        if old_addr != 0 {
            let queue @ &PosixQueue { max_messages, message_size, .. } = self.os.ipc.posix_queues.get(id)?;
            let flags = (flags & O_NONBLOCK).into();
            let count = queue.len();
            self.write_value(old_addr, &QueueAttributes { flags, max_messages, message_size, count, unused: [0; 4] })?;
        }
        Ok(0)
    }
}
