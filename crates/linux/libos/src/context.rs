//! The context of one syscall: the calling task and access to guest memory.
//!
//! The accessors here check every range against the memory map, so a bad pointer yields `EFAULT` and has no
//! other effect.

use crate::address_space::AddressSpace;
use crate::arch::{FrameMemory, Regs, get_u32, get_u64};
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::process::Process;
use crate::task::Task;
use crate::wait_queue::{Alarm, WaitKey};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;

/// The ways in which a syscall ends without a return value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SyscallExit {
    Error(Errno),
    /// The registers are already set, or the task has exited.
    NoReturn,
    /// Return 0 after other runnable tasks have run.
    Yield,
    /// Block. See [`SyscallContext::enqueue_waiter`] and [`SyscallContext::set_wait_deadline`].
    Block(Restart),
}

/// What happens to a blocked syscall when a handled signal arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Restart {
    /// Restart if the handler was installed with `SA_RESTART`.
    IfRequested,
    /// Always restart.
    Always,
    /// Fail with `EINTR`.
    Eintr,
    /// Defer signals until the syscall completes.
    Uninterruptible,
}

impl From<Errno> for SyscallExit {
    fn from(errno: Errno) -> Self {
        Self::Error(errno)
    }
}

pub(crate) type SyscallResult = Result<u64, SyscallExit>;

/// Maximum path length, including the NUL terminator.
pub(crate) const PATH_MAX: usize = 4096;
/// Linux's limit on the bytes of one `read` or `write`.
pub(crate) const MAX_RW_COUNT: u64 = 0x7fff_f000;
const IOV_MAX: u64 = 1024;
const PAGE: u64 = 4096;

pub(crate) struct SyscallContext<'a> {
    pub(crate) os: &'a mut Libos,
    pub(crate) regs: &'a mut Regs,
    pub(crate) backend: &'a mut dyn Backend,
    pub(crate) tid: TaskId,
    pub(crate) pid: u32,
    pub(crate) space: AddressSpaceId,
}

impl<'a> SyscallContext<'a> {
    /// Returns the running task's context, or `None` if no task is running.
    pub(crate) fn new(os: &'a mut Libos, regs: &'a mut Regs, backend: &'a mut dyn Backend) -> Option<Self> {
        let id = os.current?;
        let pid = os.tasks.get(&id)?.process;
        let space = os.processes.get(&pid)?.space;
        Some(Self { os, regs, backend, tid: id, pid, space })
    }

    pub(crate) fn task(&mut self) -> &mut Task {
        self.os.tasks.get_mut(&self.tid).expect("the calling task exists")
    }

    pub(crate) fn process(&mut self) -> &mut Process {
        self.os.processes.get_mut(&self.pid).expect("the calling task has a process")
    }

    pub(crate) fn address_space(&mut self) -> &mut AddressSpace {
        self.os.spaces.get_mut(&self.space).expect("the calling task has an address space")
    }

    /// Records the use of an unsupported feature.
    pub(crate) fn report_unsupported(&mut self, feature: String, args: [u64; 6]) {
        let name = self.task().name().to_vec();
        self.os.report.record(feature, &name, args);
    }

    /// Adds the task to the wait queue of `key`.
    pub(crate) fn enqueue_waiter(&mut self, key: WaitKey) {
        self.enqueue_waiter_with_bits(key, u32::MAX);
    }

    pub(crate) fn enqueue_waiter_with_bits(&mut self, key: WaitKey, bits: u32) {
        let entry = self.os.wait_queues.enqueue(key, self.tid, bits);
        self.task().wait_entries.push(entry);
    }

    /// Sets the syscall's timeout. Retries keep the first deadline.
    pub(crate) fn set_wait_deadline(&mut self, deadline: VirtTime) {
        let deadline = *self.task().progress.deadline.get_or_insert(deadline);
        let alarm = self.os.alarms.set(deadline, Alarm::Task(self.tid));
        self.task().alarm = Some(alarm);
    }

    /// Blocks on `key`, restarting under `SA_RESTART`.
    pub(crate) fn block_on(&mut self, key: WaitKey) -> SyscallExit {
        self.enqueue_waiter(key);
        SyscallExit::Block(Restart::IfRequested)
    }

    /// Returns how many bytes at `addr` are accessible, up to `len`.
    pub(crate) fn accessible_len(&mut self, addr: u64, len: u64, is_write: bool) -> u64 {
        let space = self.os.spaces.get(&self.space);
        space.map_or(0, |space| space.accessible_len(&self.os.objects, addr, len, is_write))
    }

    fn check_range(&mut self, addr: u64, len: usize, is_write: bool) -> Result<(), Errno> {
        match self.accessible_len(addr, len as u64, is_write) {
            available if available == len as u64 => Ok(()),
            _ => Err(Errno::EFAULT),
        }
    }

    pub(crate) fn read_into(&mut self, addr: u64, to: &mut [u8]) -> Result<(), Errno> {
        self.check_range(addr, to.len(), false)?;
        self.backend.read(self.space, addr, to).map_err(|_| Errno::EFAULT)
    }

    /// Reads guest memory. The caller must bound `len`.
    pub(crate) fn read(&mut self, addr: u64, len: usize) -> Result<Vec<u8>, Errno> {
        self.check_range(addr, len, false)?;
        let mut bytes = vec![0; len];
        self.backend.read(self.space, addr, &mut bytes).map_err(|_| Errno::EFAULT)?;
        Ok(bytes)
    }

    pub(crate) fn write(&mut self, addr: u64, from: &[u8]) -> Result<(), Errno> {
        self.check_range(addr, from.len(), true)?;
        self.backend.write(self.space, addr, from).map_err(|_| Errno::EFAULT)
    }

    /// Writes guest memory unless `addr` is null.
    pub(crate) fn write_optional(&mut self, addr: u64, from: &[u8]) -> Result<(), Errno> {
        if addr == 0 { Ok(()) } else { self.write(addr, from) }
    }

    pub(crate) fn read_u64(&mut self, addr: u64) -> Result<u64, Errno> {
        let mut bytes = [0; 8];
        self.read_into(addr, &mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    pub(crate) fn read_u32(&mut self, addr: u64) -> Result<u32, Errno> {
        let mut bytes = [0; 4];
        self.read_into(addr, &mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    pub(crate) fn write_u64(&mut self, addr: u64, value: u64) -> Result<(), Errno> {
        self.write(addr, &value.to_le_bytes())
    }

    pub(crate) fn write_u32(&mut self, addr: u64, value: u32) -> Result<(), Errno> {
        self.write(addr, &value.to_le_bytes())
    }

    /// Reads a NUL-terminated string. Returns `None` if it is longer than `max - 1` bytes.
    pub(crate) fn read_string(&mut self, addr: u64, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let mut string = Vec::new();
        while string.len() < max {
            let at = addr.wrapping_add(string.len() as u64);
            let len = (PAGE - at % PAGE).min((max - string.len()) as u64);
            let chunk = self.read(at, len as usize)?;
            if let Some(end) = chunk.iter().position(|&byte| byte == 0) {
                string.extend_from_slice(&chunk[..end]);
                return Ok(Some(string));
            }
            string.extend_from_slice(&chunk);
        }
        Ok(None)
    }

    pub(crate) fn read_path(&mut self, addr: u64) -> Result<Vec<u8>, Errno> {
        self.read_string(addr, PATH_MAX)?.ok_or(Errno::ENAMETOOLONG)
    }

    /// Reads an `iovec` array, clamping the total length to [`MAX_RW_COUNT`].
    pub(crate) fn read_iovecs(&mut self, addr: u64, count: u64) -> Result<Vec<(u64, u64)>, Errno> {
        if count > IOV_MAX {
            return Err(Errno::EINVAL);
        }
        let bytes = self.read(addr, count as usize * 16)?;
        let mut remaining = MAX_RW_COUNT;
        let mut iovecs = Vec::with_capacity(count as usize);
        for chunk in bytes.chunks_exact(16) {
            let (at, len) = (get_u64(chunk, 0), get_u64(chunk, 8));
            if len > i64::MAX as u64 {
                return Err(Errno::EINVAL);
            }
            iovecs.push((at, len.min(remaining)));
            remaining -= len.min(remaining);
        }
        Ok(iovecs)
    }

    /// Reads a `timespec` as nanoseconds.
    pub(crate) fn read_timespec(&mut self, addr: u64) -> Result<u64, Errno> {
        let bytes = self.read(addr, 16)?;
        let (seconds, ns) = (get_u64(&bytes, 0), get_u64(&bytes, 8));
        if seconds > i64::MAX as u64 || ns >= 1_000_000_000 {
            return Err(Errno::EINVAL);
        }
        Ok(seconds.saturating_mul(1_000_000_000).saturating_add(ns))
    }

    /// Reads a relative `timespec` as a deadline. A null pointer means no deadline.
    pub(crate) fn read_timeout(&mut self, addr: u64) -> Result<Option<VirtTime>, Errno> {
        if addr == 0 {
            return Ok(None);
        }
        let ns = self.read_timespec(addr)?;
        Ok(Some(VirtTime(self.os.now.0.saturating_add(ns))))
    }

    pub(crate) fn write_timespec(&mut self, addr: u64, ns: u64) -> Result<(), Errno> {
        self.write(addr, &encode_timespec(ns))
    }

    /// Reads a `sigset_t` after checking its size.
    pub(crate) fn read_sigset(&mut self, addr: u64, bytes: u64) -> Result<u64, Errno> {
        if bytes != 8 {
            return Err(Errno::EINVAL);
        }
        self.read_u64(addr)
    }

    pub(crate) fn read_u32s(&mut self, addr: u64, count: usize) -> Result<Vec<u32>, Errno> {
        let bytes = self.read(addr, count * 4)?;
        Ok((0..count).map(|i| get_u32(&bytes, i * 4)).collect())
    }
}

#[inline]
pub(crate) fn encode_timespec(ns: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&(ns / 1_000_000_000).to_le_bytes());
    bytes[8..].copy_from_slice(&(ns % 1_000_000_000).to_le_bytes());
    bytes
}

impl FrameMemory for SyscallContext<'_> {
    fn read_frame(&mut self, addr: u64, len: usize) -> Option<Vec<u8>> {
        self.read(addr, len).ok()
    }

    fn write_frame(&mut self, addr: u64, bytes: &[u8]) -> Option<()> {
        self.write(addr, bytes).ok()
    }
}
