//! `fcntl`, and the `ioctl` requests that are not specific to a device.
//!
//! Source: fcntl(2), ioctl(2), socket(7).

use crate::abi::stat::BLOCK_SIZE;
use crate::abi::{Errno, abi_structs};
use crate::fs::file::{FileKind, is_writable};
use crate::fs::lease::LeaseKind;
use crate::fs::permission::Permissions;
use crate::fs::vfs::Device;
use crate::ids::FileId;
use crate::node::Node;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::signal::Recipient;
use alloc::format;
use linux_raw_sys::general::{
    self, _NSIG, F_ADD_SEALS, F_DUPFD, F_DUPFD_CLOEXEC, F_GET_RW_HINT, F_GET_SEALS, F_GETFD, F_GETFL, F_GETLEASE,
    F_GETLK, F_GETOWN, F_GETOWN_EX, F_GETPIPE_SZ, F_GETSIG, F_NOTIFY, F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW,
    F_OWNER_PGRP, F_OWNER_PID, F_OWNER_TID, F_RDLCK, F_SET_RW_HINT, F_SETFD, F_SETFL, F_SETLEASE, F_SETLK, F_SETLKW,
    F_SETOWN, F_SETOWN_EX, F_SETPIPE_SZ, F_SETSIG, F_UNLCK, F_WRLCK, FASYNC, FD_CLOEXEC, O_APPEND, O_DIRECT, O_NOATIME,
    O_NONBLOCK,
};
use linux_raw_sys::ioctl::{
    FICLONE, FICLONERANGE, FIGETBSZ, FIOASYNC, FIOCLEX, FIOGETOWN, FIONBIO, FIONCLEX, FIONREAD, FIOQSIZE, FIOSETOWN,
    FS_IOC_FIEMAP, FS_IOC_GETFLAGS, RNDGETENTCNT, SIOCATMARK, SIOCGPGRP, SIOCPROTOPRIVATE, SIOCSPGRP, TCGETS, TIOCOUTQ,
};

/// The flags that `F_SETFL` can change in any file.
const SETFL_MASK: u32 = O_APPEND | O_NONBLOCK | O_DIRECT | O_NOATIME;
/// The bits of a request that name its driver.
const IOCTL_TYPE_MASK: u32 = 0xff00;
/// In the order of [`LeaseKind`].
const LEASE_TYPES: [(u32, LeaseKind); 3] =
    [(F_UNLCK, LeaseKind::None), (F_RDLCK, LeaseKind::Read), (F_WRLCK, LeaseKind::Write)];
/// The pool of `/dev/random` is always full.
const ENTROPY_BITS: i32 = 256;

abi_structs! {
    struct OwnerEx = general::f_owner_ex {
        kind: u32,
        id: u32,
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_fcntl(&mut self, fd: i32, command: u32, arg: u64) -> SyscallResult {
        let allows_path = matches!(command, F_DUPFD | F_DUPFD_CLOEXEC | F_GETFD | F_SETFD | F_GETFL);
        let file = if allows_path { self.file_or_path(fd)? } else { self.file(fd)? };
        let description = self.os.fs.file(file).ok_or(Errno::EBADF)?;
        let flags = description.flags;
        let pipe = description.kind.pipe().ok_or(Errno::EBADF);
        let value = arg as u32;
        let ino = if let FileKind::File(ino) = description.kind { Ok(ino) } else { Err(Errno::EINVAL) };
        match command {
            F_DUPFD | F_DUPFD_CLOEXEC if u64::from(value) >= self.descriptor_limit() => {
                return Err(Errno::EINVAL.into());
            }
            F_DUPFD | F_DUPFD_CLOEXEC => return self.duplicate(file, value, command == F_DUPFD_CLOEXEC),
            F_GETFD => return Ok(self.descriptor(fd)?.close_on_exec.into()),
            F_SETFD => self.descriptor(fd)?.close_on_exec = value & FD_CLOEXEC != 0,
            F_GETFL => return Ok(flags.into()),
            F_SETFL => self.set_status_flags(fd, file, value)?,
            F_GETLK | F_SETLK | F_SETLKW | F_OFD_GETLK | F_OFD_SETLK | F_OFD_SETLKW => {
                return self.record_lock(fd, command, arg);
            }
            F_GETOWN => return Ok(i64::from(self.owner_id(file)) as u64),
            F_SETOWN => self.set_owner_id(file, value as i32)?,
            F_GETOWN_EX => self.write_value(arg, &self.owner_ex(file))?,
            F_SETOWN_EX => {
                let owner = self.read_value(arg)?;
                self.set_owner_ex(file, owner)?;
            }
            F_GETSIG => return Ok(self.os.fs.signal_owner(file).signal.into()),
            F_SETSIG if value > _NSIG => return Err(Errno::EINVAL.into()),
            F_SETSIG => self.os.fs.set_io_signal(file, value),
            F_GETPIPE_SZ => return Ok(self.os.fs.pipe_capacity(pipe?) as u64),
            F_SETPIPE_SZ => return Ok(self.os.fs.resize_pipe(&mut self.os.context, pipe?, value)? as u64),
            F_GET_SEALS => return Ok(self.os.fs.seals(ino?).into()),
            F_ADD_SEALS if !is_writable(flags) => return Err(Errno::EPERM.into()),
            F_ADD_SEALS => self.os.fs.add_seals(ino?, value)?,
            F_GETLEASE => {
                return Ok(LEASE_TYPES[ino.map_or(LeaseKind::None, |ino| self.os.fs.lease_of(ino, file)) as usize]
                    .0
                    .into());
            }
            F_SETLEASE => {
                let (_, kind) = LEASE_TYPES.into_iter().find(|entry| entry.0 == value).ok_or(Errno::EINVAL)?;
                self.os.fs.set_lease(&mut self.os.context, &self.os.tasks, self.pid, ino?, (fd, file), kind)?;
            }
            F_NOTIFY => self.os.fs.watch_directory(&self.os.tasks, self.pid, (fd, file), value)?,
            F_GET_RW_HINT | F_SET_RW_HINT => return Err(self.refuse("F_SET_RW_HINT", Errno::EINVAL).into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(0)
    }

    fn set_status_flags(&mut self, fd: i32, file: FileId, flags: u32) -> Result<(), Errno> {
        let old = self.os.fs.file(file).ok_or(Errno::EBADF)?.flags;
        if flags & !old & O_NOATIME != 0 {
            Permissions::from(self.os.fs.stat(&self.os.context, &self.os.tasks, Node::Open(file))?)
                .require_owner(&self.credentials())?;
        }
        let description = self.os.fs.file_mut(file).ok_or(Errno::EBADF)?;
        if flags & O_DIRECT != 0 && description.kind.pipe().is_none() && !matches!(description.kind, FileKind::File(_))
        {
            return Err(Errno::EINVAL);
        }
        description.flags = old & !SETFL_MASK | flags & SETFL_MASK;
        if (flags ^ old) & FASYNC != 0 {
            let key = self.os.poll_file(file).1;
            self.os.fs.set_async(file, fd, key, flags & FASYNC != 0);
        }
        Ok(())
    }

    /// Returns who receives a file's signals. The ID is 0 if there is no such thread, process or group.
    fn owner_ex(&self, file: FileId) -> OwnerEx {
        let Some((recipient, _)) = self.os.fs.signal_owner(file).recipient else { return OwnerEx::default() };
        let (kind, id) = match recipient {
            Recipient::Thread(id) => (F_OWNER_TID, id),
            Recipient::Process(id) => (F_OWNER_PID, id),
            Recipient::Group(id) => (F_OWNER_PGRP, id),
        };
        OwnerEx {
            kind,
            id: if self.os.tasks.processes_of(recipient).is_empty() { 0 } else { crate::ids::visible_id(self.pid, id) },
        }
    }

    /// As in `kill`, a negative ID names a process group.
    fn owner_id(&self, file: FileId) -> i32 {
        let OwnerEx { kind, id } = self.owner_ex(file);
        if kind == F_OWNER_PGRP { -(id as i32) } else { id as i32 }
    }

    fn set_owner_id(&mut self, file: FileId, id: i32) -> Result<(), Errno> {
        let kind = if id < 0 { F_OWNER_PGRP } else { F_OWNER_PID };
        self.set_owner_ex(file, OwnerEx { kind, id: id.checked_abs().ok_or(Errno::EINVAL)? as u32 })
    }

    fn set_owner_ex(&mut self, file: FileId, OwnerEx { kind, id }: OwnerEx) -> Result<(), Errno> {
        let id = self.global_id(id);
        let recipient = match kind {
            F_OWNER_TID => Recipient::Thread(id),
            F_OWNER_PID => Recipient::Process(id),
            F_OWNER_PGRP => Recipient::Group(id),
            _ => return Err(Errno::EINVAL),
        };
        let is_unused = [Recipient::Thread(id), Recipient::Process(id), Recipient::Group(id)]
            .iter()
            .all(|&any| self.os.tasks.processes_of(any).is_empty());
        if id != 0 && is_unused {
            return Err(Errno::ESRCH);
        }
        let sender = self.credentials().uid();
        self.os.fs.set_io_recipient(file, recipient, sender);
        Ok(())
    }

    pub(crate) fn sys_ioctl(&mut self, fd: i32, request: u32, arg: u64) -> SyscallResult {
        let file = self.file(fd)?;
        let description = self.os.fs.file(file).ok_or(Errno::EBADF)?;
        let flags = description.flags;
        match (request, description.kind.clone()) {
            (FIOCLEX | FIONCLEX, _) => self.descriptor(fd)?.close_on_exec = request == FIOCLEX,
            (FIONBIO, _) => {
                let flag = if self.read_value::<i32>(arg)? == 0 { 0 } else { O_NONBLOCK };
                self.file_description(fd)?.flags = flags & !O_NONBLOCK | flag;
            }
            (FIOASYNC, _) => {
                let is_enabled = self.read_value::<i32>(arg)? != 0;
                let key = self.os.poll_file(file).1;
                if is_enabled != (flags & FASYNC != 0) && !self.os.fs.set_async(file, fd, key, is_enabled) {
                    return Err(Errno::ENOTTY.into());
                }
            }
            (FIONREAD, _) => self.write_value(arg, &self.os.readable_bytes(file)?)?,
            (FIGETBSZ, _) => self.write_value(arg, &(BLOCK_SIZE as i32))?,
            (FIOQSIZE, FileKind::File(_) | FileKind::Directory(_)) => self.write_value(
                arg,
                &(self.os.fs.stat(&self.os.context, &self.os.tasks, Node::Open(file))?.blocks
                    * crate::fs::contents::BLOCK_BYTES),
            )?,
            (RNDGETENTCNT, FileKind::Device(Device::Random)) => self.write_value(arg, &ENTROPY_BITS)?,
            (FIOGETOWN | SIOCGPGRP, FileKind::Socket(_)) => self.write_value(arg, &self.owner_id(file))?,
            (FIOSETOWN | SIOCSPGRP, FileKind::Socket(_)) => {
                let id = self.read_value(arg)?;
                self.set_owner_id(file, id)?;
            }
            (TIOCOUTQ | SIOCATMARK..=SIOCPROTOPRIVATE, FileKind::Socket(id)) => {
                return self.socket_ioctl(id, request, arg);
            }
            (_, FileKind::Terminal(end)) => return self.terminal_ioctl(end, request, arg),
            // Programs such as `cp` try these first, and many file systems reject them.
            (FICLONE | FICLONERANGE | FS_IOC_FIEMAP, _) => return Err(Errno::EOPNOTSUPP.into()),
            // Neither is a probe such as `isatty` worth a report.
            _ if request == FS_IOC_GETFLAGS || request & IOCTL_TYPE_MASK == TCGETS & IOCTL_TYPE_MASK => {
                return Err(Errno::ENOTTY.into());
            }
            _ => return Err(self.refuse(&format!("{request:#x}"), Errno::ENOTTY).into()),
        }
        Ok(0)
    }
}
