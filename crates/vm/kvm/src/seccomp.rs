//! The seccomp filter of the vCPU threads, which run the device models on data from the guest.
//!
//! Such a thread cannot open a file or a socket, start a process, send a signal, or map executable memory.

use crate::error::{HostError, cannot};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};
use std::collections::BTreeMap;

const KVM_RUN: u64 = 0xae80;
const KVM_IRQ_LINE: u64 = 0x4008_ae61;
/// For locks, the waker, the allocator, the stop signal and the thread's exit.
const ALLOWED: [i64; 15] = [
    libc::SYS_futex,
    libc::SYS_sched_yield,
    libc::SYS_clock_gettime,
    libc::SYS_write,
    libc::SYS_sendto,
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_rt_sigreturn,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigprocmask,
    libc::SYS_sigaltstack,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

fn compile() -> Result<BpfProgram, BackendError> {
    let rule = |arg, op, value| SeccompRule::new(vec![SeccompCondition::new(arg, SeccompCmpArgLen::Dword, op, value)?]);
    let mut rules = BTreeMap::from(ALLOWED.map(|syscall| (syscall, Vec::new())));
    rules.insert(libc::SYS_ioctl, vec![rule(1, SeccompCmpOp::Eq, KVM_RUN)?, rule(1, SeccompCmpOp::Eq, KVM_IRQ_LINE)?]);
    for syscall in [libc::SYS_mmap, libc::SYS_mprotect] {
        rules.insert(syscall, vec![rule(2, SeccompCmpOp::MaskedEq(libc::PROT_EXEC as u64), 0)?]);
    }
    // The C library's allocator tries to read files in /proc and /sys, and continues after an error.
    let deny = SeccompAction::Errno(libc::EPERM as u32);
    SeccompFilter::new(rules, deny, SeccompAction::Allow, TargetArch::x86_64)?.try_into()
}

/// Confines the calling thread.
pub(crate) fn confine() -> Result<(), HostError> {
    let program = compile().map_err(cannot("compile the seccomp filter"))?;
    seccompiler::apply_filter(&program).map_err(cannot("confine a vCPU thread"))
}
