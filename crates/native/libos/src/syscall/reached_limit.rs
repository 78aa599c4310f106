//! Finds the limit that has made a syscall fail.
//!
//! Source: the ERRORS section of each manual page.
#![allow(non_upper_case_globals, reason = "Linux's names for syscall numbers")]

use crate::abi::Errno;
use crate::limit_counts::LimitKind;
use crate::mm::address_space::MAX_MAP_COUNT;
use crate::syscall::context::SyscallContext;
use linux_raw_sys::general::*;

/// Returns the limit for which a syscall returns `errno`, if that error has no other meaning there.
fn limit_of(number: u32, errno: Errno) -> Option<LimitKind> {
    let kind = match (errno, number) {
        (Errno::EAGAIN, __NR_clone | __NR_clone3 | __NR_fork | __NR_vfork) => LimitKind::Tasks,
        (Errno::EAGAIN, __NR_timer_create) => LimitKind::Timers,
        (Errno::EAGAIN, __NR_rt_sigqueueinfo | __NR_rt_tgsigqueueinfo | __NR_tgkill | __NR_tkill) => LimitKind::Signals,
        (Errno::EAGAIN, __NR_io_setup) => LimitKind::IpcObjects,
        (Errno::EMFILE | Errno::ETOOMANYREFS, _) => LimitKind::Descriptors,
        (Errno::ENFILE, _) => LimitKind::OpenFiles,
        (Errno::ENOLCK, _) => LimitKind::Locks,
        (Errno::ENOBUFS, _) => LimitKind::Network,
        (Errno::EADDRNOTAVAIL, __NR_connect) => LimitKind::Ports,
        (Errno::ENOSPC, __NR_epoll_ctl | __NR_inotify_add_watch) => LimitKind::Watches,
        (Errno::ENOSPC, __NR_mq_open | __NR_msgget | __NR_semget | __NR_shmget) => LimitKind::IpcObjects,
        (Errno::ENOSPC, _) => LimitKind::FileSpace,
        _ => return None,
    };
    Some(kind)
}

impl SyscallContext<'_> {
    /// Counts the limit for which the running syscall fails with `errno`, if there is one.
    pub(super) fn count_reached_limit(&mut self, errno: Errno) {
        let (number, args) = self.syscall;
        let kind = match (errno, number) {
            (Errno::ENOMEM, __NR_mmap | __NR_mprotect | __NR_mremap | __NR_munmap) => {
                let is_shared = number == __NR_mmap && args[3] as u32 & MAP_SHARED != 0;
                let has_many_objects = self.os.fs.objects().len() + 1 >= crate::MAX_OBJECTS;
                let is_reached = self.address_space().vmas.len() >= MAX_MAP_COUNT || (is_shared && has_many_objects);
                is_reached.then_some(LimitKind::Mappings)
            }
            (Errno::ENOSPC, __NR_open | __NR_openat) if self.os.terminals.has_all_ptys() => Some(LimitKind::Terminals),
            (Errno::ENOSPC | Errno::ENOBUFS | Errno::ENFILE | Errno::ENOMEM, _) if self.os.context.is_memory_short => {
                Some(LimitKind::KernelMemory)
            }
            _ => limit_of(number, errno),
        };
        if let Some(kind) = kind {
            self.os.diagnostics.record_limit(kind);
        }
    }
}
