//! The syscalls and the signal handler for which no safe interface exists.
//!
//! Source: seccomp(2), landlock_create_ruleset(2), sigaction(2).

use crate::filter::syscall_name;
use seccompiler::BpfProgramRef;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// The `si_code` of a signal from a filter.
const SYS_SECCOMP: i32 = 1;
const LANDLOCK_CREATE_RULESET_VERSION: u32 = 1;

/// Whether the refusal of a syscall has been logged, by its number.
static IS_LOGGED: [AtomicBool; 1024] = [const { AtomicBool::new(false) }; 1024];

pub(crate) fn has_filters() -> bool {
    let action = libc::SECCOMP_RET_TRAP;
    // SAFETY: the kernel only reads `action`.
    unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_GET_ACTION_AVAIL, 0u64, &raw const action) == 0 }
}

pub(crate) fn landlock_version() -> u32 {
    // SAFETY: with this flag, the kernel reads no memory and creates nothing.
    let version =
        unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0u64, 0u64, LANDLOCK_CREATE_RULESET_VERSION) };
    u32::try_from(version).unwrap_or(0)
}

/// Adds a filter to all threads. `seccompiler` cannot pass `SPEC_ALLOW`, without which a kernel before Linux 5.16 flushes
/// the branch predictor at each switch between workers.
pub(crate) fn install_filter(filter: BpfProgramRef<'_>) -> io::Result<()> {
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut().cast() };
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW | libc::SECCOMP_FILTER_FLAG_TSYNC;
    // SAFETY: both types of instruction are `struct sock_filter`. The kernel only reads the program, during the call.
    match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) } {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        thread => Err(io::Error::other(format!("thread {thread} has another seccomp filter"))),
    }
}

/// Makes a syscall that a filter refuses fail with `EPERM`, and names it on standard error the first time. A program that
/// a confined process executes inherits the filter without the handler, so it must call this first.
pub fn report_refused_syscalls() {
    // SAFETY: the handler has the signature that `SA_SIGINFO` requires, and is async-signal-safe. `sigaction` fails only for
    // an invalid signal.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle_refusal as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGSYS, &raw const action, std::ptr::null_mut());
    }
}

/// The start of `siginfo_t` for `SIGSYS`.
#[repr(C)]
struct RefusalInfo {
    signal: i32,
    errno: i32,
    code: i32,
    address: usize,
    syscall: i32,
}

extern "C" fn handle_refusal(_: i32, info: &RefusalInfo, context: &mut libc::ucontext_t) {
    if info.code != SYS_SECCOMP {
        return;
    }
    let result = -i64::from(libc::EPERM);
    #[cfg(target_arch = "x86_64")]
    let register = &mut context.uc_mcontext.gregs[libc::REG_RAX as usize];
    #[cfg(target_arch = "aarch64")]
    let register = &mut context.uc_mcontext.regs[0];
    *register = result as _;
    let number = info.syscall.cast_unsigned();
    if IS_LOGGED.get(number as usize).is_none_or(|is_logged| is_logged.swap(true, Ordering::Relaxed)) {
        return;
    }
    let name = syscall_name(number.into()).unwrap_or("without a name");
    let line = ["warning: the sandbox has refused the syscall ", name, "\n"];
    // The logger takes locks. This write does not set `errno`, and its failure cannot be reported anywhere.
    let _ = rustix::io::writev(rustix::stdio::stderr(), &line.map(|part| io::IoSlice::new(part.as_bytes())));
}
