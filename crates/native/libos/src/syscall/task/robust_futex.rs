//! Releases the futexes of a thread that ends, also if it is killed for lack of memory.
//!
//! Source: set_robust_list(2), set_tid_address(2); Linux's `Documentation/locking/robust-futex-ABI.rst`.

use crate::abi::{Errno, Regs, abi_structs};
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::ids::local_id;
use crate::kernel::Libos;
use crate::limit_counts::LimitKind;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::signal::SIGKILL;
use crate::vma::PAGE;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use linux_raw_sys::general::{FUTEX_OWNER_DIED, FUTEX_TID_MASK, FUTEX_WAITERS, ROBUST_LIST_LIMIT, robust_list_head};

/// The lowest bit of a pointer in a robust list marks a futex with priority inheritance.
const ROBUST_PI_BIT: u64 = 1;
const WORD_BYTES: u64 = size_of::<u64>() as u64;

abi_structs! {
    struct RobustListHead = robust_list_head {
        first: u64,
        /// From an entry to its futex word.
        futex_offset: u64,
        /// An entry that the thread was adding or removing.
        pending: u64,
    }
}

/// Returns the addresses of the futexes in the robust list at `list`. `read` returns the word at an address.
fn list_futexes(list: u64, mut read: impl FnMut(u64) -> Option<u64>) -> Vec<u64> {
    let mut futexes = Vec::new();
    let fields = [0, 1, 2].map(|index| read(list.wrapping_add(index * WORD_BYTES)));
    let [Some(first), Some(futex_offset), Some(pending)] = fields else { return futexes };
    let head = RobustListHead { first, futex_offset, pending: pending & !ROBUST_PI_BIT };
    let mut entry = head.first & !ROBUST_PI_BIT;
    while entry != list && futexes.len() < ROBUST_LIST_LIMIT as usize {
        let Some(next) = read(entry) else { break };
        futexes.push(entry.wrapping_add(head.futex_offset));
        entry = next & !ROBUST_PI_BIT;
    }
    if head.pending != 0 {
        futexes.push(head.pending.wrapping_add(head.futex_offset));
    }
    futexes
}

impl SyscallContext<'_> {
    /// Marks the robust futexes that an exiting thread holds as abandoned, and wakes a thread that joins it.
    pub(super) fn release_futexes(&mut self, id: TaskId) {
        let Some(task) = self.os.tasks.task_mut(id) else { return };
        let list = core::mem::take(&mut task.robust_list);
        let tid_addr = core::mem::take(&mut task.clear_child_tid);
        for addr in list_futexes(list, |addr| self.read_u64(addr).ok()) {
            self.release_robust_futex(id, addr);
        }
        self.clear_tid(tid_addr);
    }

    fn clear_tid(&mut self, addr: u64) {
        if addr != 0 && self.write_value(addr, &0u32).is_ok() {
            self.futex_wake(addr, 1);
        }
    }

    fn release_robust_futex(&mut self, owner: TaskId, addr: u64) {
        self.backend.stop_other_cpus();
        match self.read_value::<u32>(addr) {
            // The thread died between unlocking the futex and waking a waiter.
            Ok(0) => self.futex_wake(addr, 1),
            Ok(value) if addr.is_multiple_of(4) && value & FUTEX_TID_MASK == local_id(owner.0) => {
                // As on Linux, a futex that cannot be written stays locked.
                let _ = self.write_value(addr, &(value & FUTEX_WAITERS | FUTEX_OWNER_DIED));
                self.futex_wake(addr, 1);
            }
            _ => {}
        }
    }

    /// Like [`Self::release_futexes`] for this context's thread, but only for the futexes in shared memory. Of its private
    /// memory, it reads only [`Libos::robust_list_pages`].
    fn release_shared_futexes(&mut self) {
        let list = self.task().robust_list;
        let tid_addr = self.task().clear_child_tid;
        for addr in list_futexes(list, |addr| self.os.read_word(self.space, addr, self.backend)) {
            if self.is_shared_memory(addr) {
                self.release_robust_futex(self.tid, addr);
            }
        }
        if self.is_shared_memory(tid_addr) {
            self.clear_tid(tid_addr);
        }
    }

    fn is_shared_memory(&mut self, addr: u64) -> bool {
        addr.is_multiple_of(4) && self.address_space().vmas.get(addr).is_some_and(|(_, vma)| vma.is_shared())
    }

    pub(crate) fn sys_set_tid_address(&mut self, addr: u64) -> SyscallResult {
        self.task().clear_child_tid = addr;
        Ok(local_id(self.tid.0).into())
    }

    pub(crate) fn sys_set_robust_list(&mut self, list: u64, size: u64) -> SyscallResult {
        if size != size_of::<RobustListHead>() as u64 {
            return Err(Errno::EINVAL.into());
        }
        self.task().robust_list = list;
        Ok(0)
    }

    pub(crate) fn sys_get_robust_list(&mut self, tid: i32, list_addr: u64, size_addr: u64) -> SyscallResult {
        let task = self.target_task(tid).map_err(|_| Errno::ESRCH)?;
        let pid = task.process;
        let list = task.robust_list;
        self.os.tasks.inspect_process(self.pid, pid)?;
        self.write_value(size_addr, &(size_of::<RobustListHead>() as u64))?;
        self.write_value(list_addr, &list)?;
        Ok(0)
    }
}

impl Libos {
    fn read_word(&self, space: AddressSpaceId, addr: u64, backend: &mut dyn Backend) -> Option<u64> {
        self.memory.read_memory(&self.fs, space, addr, WORD_BYTES, backend).try_into().ok().map(u64::from_le_bytes)
    }

    fn threads_in(&self, space: AddressSpaceId) -> Vec<TaskId> {
        let processes = self.tasks.processes().values().filter(|process| process.space == space);
        processes.flat_map(|process| process.tasks.iter().copied()).collect()
    }

    /// Returns the addresses of the writable pages that the robust lists of an address space occupy. Changes no state.
    pub fn robust_list_pages(&self, space: AddressSpaceId, backend: &mut dyn Backend) -> BTreeSet<u64> {
        let mut pages = BTreeSet::new();
        for task in self.threads_in(space).iter().filter_map(|id| self.tasks.task(*id)) {
            list_futexes(task.robust_list, |addr| {
                let word = self.read_word(space, addr, backend)?;
                pages.extend([addr, addr + WORD_BYTES - 1].map(|byte| byte / PAGE * PAGE));
                Some(word)
            });
        }
        let Some(space) = self.memory.space(space) else { return BTreeSet::new() };
        pages.retain(|&page| space.vmas.get(page).is_some_and(|(_, vma)| vma.protection.write && !vma.is_shared()));
        pages
    }

    /// Kills all processes in an address space at once, with the effects of `SIGKILL`. If [`Libos::current_task`] is then
    /// `None`, the backend must call [`Libos::tick`].
    ///
    /// Of the victims' private memory, only [`Libos::robust_list_pages`] must be equal on all replicas. If one of their
    /// threads is detached, they share no writable memory, and nothing is read.
    pub fn kill_out_of_memory(&mut self, space: AddressSpaceId, backend: &mut dyn Backend) {
        if !self.tasks.is_detached(space) {
            // The threads must not take a futex after their lists have been read.
            backend.stop_other_cpus();
            for tid in self.threads_in(space) {
                let pid = self.tasks.process_of(tid.0);
                let regs = &mut Regs::default();
                let mut context = SyscallContext { os: self, regs, backend, tid, pid, space, syscall: (0, [0; 6]) };
                context.release_shared_futexes();
            }
        }
        let victims =
            self.tasks.processes().values().filter(|process| process.space == space && !process.tasks.is_empty());
        for pid in victims.map(|process| process.id).collect::<Vec<_>>() {
            self.diagnostics.record_limit(LimitKind::Memory);
            self.log_crash(pid, |name| alloc::format!("Out of memory: Killed process {pid} ({name})"));
            self.exit_process(pid, SIGKILL as i32, backend);
        }
        self.handle_events();
    }
}
