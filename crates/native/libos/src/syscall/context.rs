//! The context of one syscall: the calling task and access to guest memory.
//!
//! The accessors here check every range against the memory map, so a bad pointer yields `EFAULT` and has no
//! other effect.

use super::fs::io::IoVecs;
use crate::abi::time::Timespec;
use crate::abi::{Errno, Regs};
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::kernel::Libos;
use crate::mm::address_space::AddressSpace;
use crate::task::process::Process;
use crate::task::thread::Task;
use crate::wait_queue::{Alarm, WaitKey, WaitMode};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use zerocopy::{FromBytes, Immutable, IntoBytes};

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
    /// Block until the page cache has changed.
    WaitForDisk,
}

/// What happens to a blocked syscall when a handled signal arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Restart {
    /// Restart if the handler was installed with `SA_RESTART`, and the syscall has no deadline.
    IfRequested,
    /// Like `IfRequested`, even with a deadline, because the syscall's timeout is an absolute time.
    AbsoluteTimeout,
    /// Always restart.
    Always,
    /// Fail with `EINTR`.
    Eintr,
    /// Defer signals until the syscall completes.
    Uninterruptible,
}

impl From<Errno> for SyscallExit {
    fn from(errno: Errno) -> Self {
        if errno == Errno::WAIT_FOR_DISK { Self::WaitForDisk } else { Self::Error(errno) }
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
    /// The number and arguments of the running syscall, for reports.
    pub(super) syscall: (u32, [u64; 6]),
}

impl<'a> SyscallContext<'a> {
    /// Returns the running task's context, or `None` if no task is running.
    pub(crate) fn new(os: &'a mut Libos, regs: &'a mut Regs, backend: &'a mut dyn Backend) -> Option<Self> {
        let id = os.tasks.current_task()?;
        let pid = os.tasks.task(id)?.process;
        let space = os.tasks.process(pid)?.space;
        Some(Self { os, regs, backend, tid: id, pid, space, syscall: (0, [0; 6]) })
    }

    pub(crate) fn task(&mut self) -> &mut Task {
        self.os.tasks.task_mut(self.tid).expect("the calling task exists")
    }

    pub(crate) fn execute(&mut self, number: u64, args: [u64; 6]) -> SyscallResult {
        let result = self.dispatch(number, args);
        self.os.propagate_shared(self.pid);
        if matches!(result, Err(SyscallExit::Block(_))) {
            self.os.network.send_urgent_acks(&mut self.os.context);
        }
        self.os.handle_events();
        result
    }

    pub(crate) fn process(&mut self) -> &mut Process {
        self.os.tasks.process_mut(self.pid).expect("the calling task has a process")
    }

    /// Returns the global ID of a thread, process or group that the caller names.
    pub(crate) fn global_id(&self, number: u32) -> u32 {
        crate::ids::global_id(self.pid, number)
    }

    /// Returns the global PID of the process or thread that the caller names.
    pub(crate) fn process_named(&self, number: u32) -> u32 {
        self.os.tasks.process_of(self.global_id(number))
    }

    pub(crate) fn address_space(&mut self) -> &mut AddressSpace {
        self.os.memory.space_mut(self.space).expect("the calling task has an address space")
    }

    /// Records the use of an unsupported feature.
    pub(crate) fn report_unsupported(&mut self, feature: String, args: [u64; 6]) {
        let name = self.task().name().to_vec();
        self.os.diagnostics.report_unsupported(feature, &name, args);
    }

    /// Adds the task to the wait queue of `key`.
    pub(crate) fn enqueue_waiter(&mut self, key: WaitKey) {
        self.enqueue_waiter_as(key, WaitMode::Shared);
    }

    pub(crate) fn enqueue_waiter_as(&mut self, key: WaitKey, mode: WaitMode) {
        self.enqueue_waiter_with_value(key, mode, u32::MAX);
    }

    pub(crate) fn enqueue_waiter_with_value(&mut self, key: WaitKey, mode: WaitMode, value: u32) {
        // The task must not be woken by what its own syscall has done so far. None of that may close a file now, because the
        // caller has already found that it must wait.
        debug_assert!(!self.os.context.will_close_file());
        self.os.handle_events();
        let entry = self.os.context.wait_queues.enqueue(key, mode, self.tid, value);
        self.task().wait_entries.push(entry);
    }

    /// Makes the task wait until it can read from the object behind `key`.
    pub(crate) fn enqueue_reader(&mut self, key: WaitKey) {
        let is_exclusive = match key {
            WaitKey::Pipe(_) | WaitKey::Event(_) => true,
            WaitKey::Socket(id) => self.os.network.socket(id).is_ok_and(|socket| socket.has_exclusive_readers()),
            _ => false,
        };
        self.enqueue_waiter_as(key, if is_exclusive { WaitMode::Consumer } else { WaitMode::Shared });
    }

    /// Makes the task wait until it can write to the object behind `key`.
    pub(crate) fn enqueue_writer(&mut self, key: WaitKey) {
        match key {
            WaitKey::Pipe(_) => self.enqueue_waiter_as(key, WaitMode::Producer),
            WaitKey::Socket(id) => self.enqueue_sender(id, None),
            _ => self.enqueue_waiter(key),
        }
    }

    /// Sets the syscall's timeout. Retries keep the first deadline.
    pub(crate) fn set_wait_deadline(&mut self, deadline: VirtTime) {
        let deadline = *self.task().progress.deadline.get_or_insert(deadline);
        let alarm = self.os.context.alarms.set(deadline, Alarm::Task(self.tid));
        self.task().alarm = Some(alarm);
    }

    /// Blocks on `key`, restarting under `SA_RESTART`.
    pub(crate) fn block_on(&mut self, key: WaitKey) -> SyscallExit {
        self.enqueue_waiter(key);
        SyscallExit::Block(Restart::IfRequested)
    }

    /// Blocks while `is_detached` holds, because the syscall could observe or affect a detached thread.
    pub(crate) fn wait_for_detached(&mut self, is_detached: bool) -> Result<(), SyscallExit> {
        if !is_detached {
            return Ok(());
        }
        self.enqueue_waiter(WaitKey::Detached);
        Err(SyscallExit::Block(Restart::Always))
    }

    /// Returns how many bytes at `addr` are accessible, up to `len`.
    pub(crate) fn accessible_len(&mut self, addr: u64, len: u64, is_write: bool) -> u64 {
        let space = self.os.memory.space(self.space);
        space.map_or(0, |space| space.accessible_len(self.os.fs.objects(), addr, len, is_write))
    }

    pub(crate) fn check_range(&mut self, addr: u64, len: usize, is_write: bool) -> Result<(), Errno> {
        match self.accessible_len(addr, len as u64, is_write) {
            available if available == len as u64 => self.page_in(addr, available),
            _ => Err(Errno::EFAULT),
        }
    }

    /// Pages in accessible bytes. See [`crate::mm::Memory::page_in_range`].
    #[inline]
    pub(crate) fn page_in(&mut self, addr: u64, len: u64) -> Result<(), Errno> {
        if !self.os.fs.has_paged_files() || len == 0 {
            return Ok(());
        }
        self.os.memory.page_in_range(&self.os.tasks, &mut self.os.fs, self.space, addr..addr + len, self.backend)
    }

    /// Pages in the writable start of a buffer for a result. A syscall cannot start again once it has had its effect. Fails
    /// only with `WAIT_FOR_DISK`.
    pub(crate) fn page_in_result(&mut self, addr: u64, len: u64) -> Result<(), Errno> {
        if !self.os.fs.has_paged_files() {
            return Ok(());
        }
        let len = self.accessible_len(addr, len, true);
        match self.page_in(addr, len) {
            Err(Errno::WAIT_FOR_DISK) => Err(Errno::WAIT_FOR_DISK),
            _ => Ok(()),
        }
    }

    /// Pages in what the arguments of a syscall point to, which covers the results of most.
    pub(super) fn page_in_arguments(&mut self, args: [u64; 6]) -> Result<(), Errno> {
        args.into_iter().try_for_each(|addr| self.page_in_result(addr, PAGE))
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

    /// Reads a structure or an integer.
    pub(crate) fn read_value<T: FromBytes + IntoBytes>(&mut self, addr: u64) -> Result<T, Errno> {
        let mut value = T::new_zeroed();
        self.read_into(addr, value.as_mut_bytes())?;
        Ok(value)
    }

    /// Reads a structure or an integer unless `addr` is null.
    pub(crate) fn read_optional<T: FromBytes + IntoBytes>(&mut self, addr: u64) -> Result<Option<T>, Errno> {
        (addr != 0).then(|| self.read_value(addr)).transpose()
    }

    /// Reads an array. The caller must bound `count`.
    pub(crate) fn read_array<T: FromBytes + IntoBytes + Clone>(
        &mut self,
        addr: u64,
        count: usize,
    ) -> Result<Vec<T>, Errno> {
        self.check_range(addr, count.saturating_mul(size_of::<T>()), false)?;
        let mut values = vec![T::new_zeroed(); count];
        self.read_into(addr, values.as_mut_bytes())?;
        Ok(values)
    }

    /// Reads a structure of `size` bytes that later versions of Linux may extend, as `copy_struct_from_user` does.
    /// Missing fields are zero. Fails with `E2BIG` if unknown fields are not zero.
    pub(crate) fn read_extensible<T: FromBytes + IntoBytes>(&mut self, addr: u64, size: u64) -> Result<T, Errno> {
        if size > PAGE {
            return Err(Errno::E2BIG);
        }
        let bytes = self.read(addr, size as usize)?;
        let mut value = T::new_zeroed();
        let (known, unknown) = bytes.split_at(bytes.len().min(size_of::<T>()));
        value.as_mut_bytes()[..known.len()].copy_from_slice(known);
        if unknown.iter().any(|&byte| byte != 0) { Err(Errno::E2BIG) } else { Ok(value) }
    }

    /// Writes a structure, an integer or an array.
    pub(crate) fn write_value<T: IntoBytes + Immutable + ?Sized>(&mut self, addr: u64, value: &T) -> Result<(), Errno> {
        self.write(addr, value.as_bytes())
    }

    pub(crate) fn read_u64(&mut self, addr: u64) -> Result<u64, Errno> {
        let mut bytes = [0; 8];
        self.read_into(addr, &mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// Reads a NUL-terminated string. Returns `None` if it is longer than `max - 1` bytes.
    pub(crate) fn read_string(&mut self, addr: u64, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let mut string = Vec::new();
        while string.len() < max {
            let at = addr.wrapping_add(string.len() as u64);
            // Most strings are short, and the page after their end may be unmapped.
            let mut buffer = [0; 128];
            let len = buffer.len().min((PAGE - at % PAGE) as usize).min(max - string.len());
            let chunk = &mut buffer[..len];
            self.read_into(at, chunk)?;
            if let Some(end) = chunk.iter().position(|&byte| byte == 0) {
                string.extend_from_slice(&chunk[..end]);
                return Ok(Some(string));
            }
            string.extend_from_slice(chunk);
        }
        Ok(None)
    }

    pub(crate) fn read_path(&mut self, addr: u64) -> Result<Vec<u8>, Errno> {
        self.read_string(addr, PATH_MAX)?.ok_or(Errno::ENAMETOOLONG)
    }

    /// Reads an `iovec` array, clamping the total length to [`MAX_RW_COUNT`].
    pub(crate) fn read_iovecs(&mut self, addr: u64, count: u64) -> Result<IoVecs, Errno> {
        if count > IOV_MAX {
            return Err(Errno::EINVAL);
        }
        let mut remaining = MAX_RW_COUNT;
        let mut iovecs = IoVecs::with_capacity(count as usize);
        for [at, len] in self.read_array::<[u64; 2]>(addr, count as usize)? {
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
        self.read_value::<Timespec>(addr)?.to_ns()
    }

    /// Reads a relative `timespec` as a deadline. A null pointer means no deadline.
    pub(crate) fn read_timeout(&mut self, addr: u64) -> Result<Option<VirtTime>, Errno> {
        if addr == 0 {
            return Ok(None);
        }
        let ns = self.read_timespec(addr)?;
        Ok(Some(VirtTime(self.os.context.now.0.saturating_add(ns))))
    }

    /// Reads a `sigset_t` after checking its size.
    pub(crate) fn read_sigset(&mut self, addr: u64, bytes: u64) -> Result<u64, Errno> {
        if bytes != 8 {
            return Err(Errno::EINVAL);
        }
        self.read_u64(addr)
    }
}
