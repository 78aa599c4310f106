//! What the guest's process may ask of the host's kernel, and how it ends.
//!
//! Guest code can hurt its own process, the library OS in it included, as a program can hurt itself. So the process may do
//! what it needs for memory, and talk to its node, and nothing else; the node believes nothing that it says (`talk`).
//!
//! Invariant: a system call that guest code makes is never answered by the host's kernel, but comes back as a signal
//! ([`super::enter`]); which code made it is told by where it is.

use super::enter::{self, ASK};
use super::memory::GUEST;
use std::io;
use std::mem::offset_of;

/// What the code of this process may call: memory, and reading and writing what is open. It opens nothing, and sends nobody a
/// signal: guest code that finds its way to these calls can do no more with them.
const ALLOWED: &[i64] = &[
    // A debug build of the standard library checks a descriptor before it closes it.
    #[cfg(debug_assertions)]
    libc::SYS_fcntl,
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_lseek,
    libc::SYS_fallocate,
    libc::SYS_mmap,
    libc::SYS_munmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_madvise,
    libc::SYS_brk,
    libc::SYS_futex,
    libc::SYS_rt_sigreturn,
    libc::SYS_rt_sigprocmask,
    libc::SYS_sigaltstack,
    libc::SYS_sched_yield,
    libc::SYS_poll,
    libc::SYS_restart_syscall,
    libc::SYS_close,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

/// `AUDIT_ARCH_X86_64`.
const ARCH: u32 = 0xc000_003e;
/// `PR_TSC_SIGSEGV`.
const TSC_TRAPS: libc::c_ulong = 2;
/// How long guest code may compute before the node looks at the world again. It is the CPU's time that counts: on a busy host
/// a guest that has not had its turn yet has nothing to come back from.
const TURN_US: i64 = 2000;
/// Bytes of the stack that signals are handled on.
const STACK_BYTES: usize = 64 << 10;
/// The status of a guest's process that has ended by itself.
const DIED: i32 = 70;

/// Instructions of the filter.
fn filter() -> Vec<libc::sock_filter> {
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const AT_LEAST: u32 = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    let op = |code: u32, k: u32, yes: u8, no: u8| libc::sock_filter { code: code as u16, jt: yes, jf: no, k };
    let field = |offset: usize| op(LOAD, offset as u32, 0, 0);
    let end = ALLOWED.len() as u8;
    let mut program = vec![
        field(offset_of!(libc::seccomp_data, arch)),
        op(EQUAL, ARCH, 0, end + 3),
        // The upper half of the address tells guest code from this process's.
        field(offset_of!(libc::seccomp_data, instruction_pointer) + 4),
        op(AT_LEAST, (GUEST.end >> 32) as u32, 0, end + 1),
        field(offset_of!(libc::seccomp_data, nr)),
    ];
    program.extend(ALLOWED.iter().zip((1..=end).rev()).map(|(&call, left)| op(EQUAL, call as u32, left, 0)));
    program.push(op(RETURN, libc::SECCOMP_RET_TRAP, 0, 0));
    program.push(op(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0));
    program
}

fn checked(result: i32) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// From now on this thread may do no more than a guest's process needs; time, system calls and faults of guest code come
/// back by signal. After [`enter::prepare`].
pub(crate) fn confine() -> io::Result<()> {
    let stack = Box::leak(vec![0u8; STACK_BYTES].into_boxed_slice());
    let stack = libc::stack_t { ss_sp: stack.as_mut_ptr().cast(), ss_flags: 0, ss_size: stack.len() };
    // SAFETY: the stack is there for good. The handler has the form that SA_SIGINFO asks for.
    unsafe {
        checked(libc::sigaltstack(&raw const stack, std::ptr::null_mut()))?;
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = enter::caught as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESTART;
        libc::sigfillset(&raw mut action.sa_mask);
        for signal in
            [libc::SIGSYS, libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP, ASK]
        {
            checked(libc::sigaction(signal, &raw const action, std::ptr::null_mut()))?;
        }
    }
    watch_node()?;
    let turn = libc::timeval { tv_sec: 0, tv_usec: TURN_US };
    let turns = libc::itimerval { it_interval: turn, it_value: turn };
    // SAFETY: the handler of its signal is there.
    unsafe { checked(libc::setitimer(libc::ITIMER_VIRTUAL, &raw const turns, std::ptr::null_mut()))? };
    // SAFETY: it takes rights from this thread and gives none.
    unsafe { checked(libc::prctl(libc::PR_SET_TSC, TSC_TRAPS, 0, 0, 0))? };
    filter_calls()
}

/// From now on this thread may do no more than [`ALLOWED`].
fn filter_calls() -> io::Result<()> {
    let mut filter = filter();
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: it takes rights from this thread and gives none; the program is there while it is read.
    unsafe {
        checked(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
        checked(libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program, 0, 0))
    }
}

/// Ends this process with its node, also while guest code computes. The thread sleeps until then.
fn watch_node() -> io::Result<()> {
    // SAFETY: the set is filled before it is read.
    let set = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut set);
        set
    };
    // Signals are for the guest's thread: the new one begins with all of them blocked.
    // SAFETY: both sets outlive the calls.
    let before = unsafe {
        let mut before: libc::sigset_t = std::mem::zeroed();
        checked(libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, &raw mut before))?;
        before
    };
    let watch = || {
        // A hang-up is told without being asked for; of data this does not hear.
        let mut link = libc::pollfd { fd: libc::STDIN_FILENO, events: 0, revents: 0 };
        let is_confined = filter_calls().is_ok();
        // SAFETY: it waits, and ends the process.
        unsafe {
            while is_confined && libc::poll(&raw mut link, 1, -1) < 1 {}
            libc::_exit(0);
        }
    };
    let spawned = std::thread::Builder::new().name("node".into()).stack_size(64 << 10).spawn(watch);
    // SAFETY: as above.
    unsafe { checked(libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()))? };
    spawned.map(drop)
}

/// Text without an allocation: nothing of this process can be trusted any more.
struct Line {
    bytes: [u8; 200],
    len: usize,
}

impl std::fmt::Write for Line {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        let len = text.len().min(self.bytes.len() - self.len);
        self.bytes[self.len..self.len + len].copy_from_slice(&text.as_bytes()[..len]);
        self.len += len;
        Ok(())
    }
}

/// Code that is not the guest's was hit by a signal: the guest has spoiled its process, or this is a bug.
pub(crate) fn die(signal: i32, pc: u64, call: u64, addr: u64) -> ! {
    let mut line = Line { bytes: [0; 200], len: 0 };
    let _ = std::fmt::Write::write_fmt(
        &mut line,
        format_args!(
            "the guest's process ends: signal {signal} in the library OS at {pc:#x} (address {addr:#x}, rax {call:#x})\n"
        ),
    );
    // SAFETY: it writes bytes that are there, and ends the process.
    unsafe {
        libc::write(libc::STDERR_FILENO, line.bytes.as_ptr().cast(), line.len);
        libc::_exit(DIED)
    }
}
