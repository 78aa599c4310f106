//! The syscalls that fail while memory is short, with the errors that Linux returns at the matching limit.
//!
//! These errors only spare the guest a kill: the limit also holds for every syscall that is not listed. As on Linux,
//! `fork`, `mmap` and `accept` succeed, so a service keeps responding. Files, names and buffers are refused where they
//! grow.
//!
//! Source: the ERRORS section of each manual page.
#![allow(non_upper_case_globals, reason = "Linux's names for syscall numbers")]

use crate::abi::Errno;
use linux_raw_sys::general::*;

/// Returns the error of a syscall that would create a kernel object.
#[cold]
pub(super) fn refusal(number: u32, args: [u64; 6]) -> Option<Errno> {
    match number {
        __NR_pipe | __NR_pipe2 => Some(Errno::ENFILE),
        __NR_socket | __NR_socketpair => Some(Errno::ENOBUFS),
        __NR_epoll_ctl if args[1] as u32 == EPOLL_CTL_ADD => Some(Errno::ENOSPC),
        __NR_inotify_add_watch | __NR_link | __NR_linkat | __NR_setxattr | __NR_lsetxattr | __NR_fsetxattr => {
            Some(Errno::ENOSPC)
        }
        __NR_timer_create | __NR_rt_sigqueueinfo | __NR_rt_tgsigqueueinfo => Some(Errno::EAGAIN),
        __NR_epoll_create | __NR_epoll_create1 | __NR_inotify_init | __NR_inotify_init1 | __NR_eventfd
        | __NR_eventfd2 | __NR_timerfd_create | __NR_memfd_create | __NR_io_setup | __NR_msgsnd => Some(Errno::ENOMEM),
        _ => None,
    }
}
