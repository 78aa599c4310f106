//! The seccomp sandbox and signal setup of the guest process.
//!
//! Guest code can corrupt its own process, including the library OS. The process may therefore only manage
//! memory and communicate with the host process, which trusts none of its messages (`ipc`).
//!
//! There are two filters. The launcher's protects the host from any runner. The runner adds its own when it has
//! initialized itself, which also takes away the syscalls that only the start needs.
//!
//! The host kernel never executes a syscall made from guest addresses. It raises a signal instead
//! ([`super::enter`]).

use super::enter::{self, STOP_SIGNAL};
use super::segments::{self, ARCH_SET_FS, ARCH_SET_GS};
use pollux_libos::{RESERVED_ADDRESSES, USER_ADDRESSES};
use rustix::thread::{CapabilitySet, CapabilitySets};
use std::fmt::Write as _;
use std::io;
use std::mem::offset_of;
use std::sync::atomic::{AtomicBool, Ordering};

/// Syscalls allowed from this process's own code: memory management and I/O on open descriptors. Opening
/// files and sending signals are excluded, so guest code that jumps here gains nothing.
const ALLOWED_SYSCALLS: &[i64] = &[
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_lseek,
    libc::SYS_munmap,
    libc::SYS_brk,
    libc::SYS_rt_sigreturn,
    libc::SYS_rt_sigprocmask,
    libc::SYS_sigaltstack,
    libc::SYS_sched_yield,
    // For the message of a panic.
    libc::SYS_gettid,
    libc::SYS_poll,
    libc::SYS_restart_syscall,
    libc::SYS_close,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

/// A syscall that is allowed only for some values of one argument. The kernel reads at most the lower 32 bits of each.
struct LimitedSyscall {
    number: i64,
    argument: usize,
    /// The bits that may have any value.
    free_bits: i32,
    /// The allowed values of the other bits.
    values: &'static [i32],
}

/// The other operations and flags reach code of the kernel that a worker does not need, such as priority inheritance
/// and huge pages, or reach beyond the process, such as `MADV_HWPOISON`.
const LIMITED_SYSCALLS: [LimitedSyscall; 6] = [
    LimitedSyscall {
        number: libc::SYS_futex,
        argument: 1,
        free_bits: libc::FUTEX_PRIVATE_FLAG,
        values: &[libc::FUTEX_WAIT, libc::FUTEX_WAKE, libc::FUTEX_WAIT_BITSET],
    },
    LimitedSyscall {
        number: libc::SYS_mmap,
        argument: 3,
        free_bits: libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_FIXED_NOREPLACE | libc::MAP_NORESERVE,
        values: &[libc::MAP_SHARED, libc::MAP_PRIVATE],
    },
    LimitedSyscall {
        number: libc::SYS_mprotect,
        argument: 2,
        free_bits: libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC,
        values: &[0],
    },
    LimitedSyscall { number: libc::SYS_mremap, argument: 3, free_bits: libc::MREMAP_MAYMOVE, values: &[0] },
    LimitedSyscall {
        number: libc::SYS_madvise,
        argument: 2,
        free_bits: 0,
        values: &[libc::MADV_DONTNEED, libc::MADV_REMOVE],
    },
    LimitedSyscall {
        number: libc::SYS_fallocate,
        argument: 1,
        free_bits: 0,
        values: &[libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE],
    },
];

/// What a runner and its C library need beyond that before the guest starts. All of them affect only the caller.
const START_SYSCALLS: &[i64] =
    &[libc::SYS_arch_prctl, libc::SYS_set_tid_address, libc::SYS_rt_sigaction, libc::SYS_uname];

/// `AUDIT_ARCH_X86_64`.
const ARCH: u32 = 0xc000_003e;
const ARCH_SET_CPUID: i32 = 0x1012;
/// The syscalls that make `rdtsc` and `cpuid` fault, with their two arguments. No allowed syscall undoes them.
const FAULTING_SYSCALLS: [(i64, [i32; 2]); 2] =
    [(libc::SYS_prctl, [libc::PR_SET_TSC, libc::PR_TSC_SIGSEGV]), (libc::SYS_arch_prctl, [ARCH_SET_CPUID, 0])];
/// The one way in which a worker may read the host's clock.
const READ_CLOCK: (i64, [i32; 2]) = (libc::SYS_clock_gettime, [libc::CLOCK_MONOTONIC, enter::HOST_TIME_ADDRESS as i32]);
/// Size of the alternate signal stack.
const STACK_BYTES: usize = 64 << 10;
/// Exit status after a crash outside guest code.
const EXIT_CRASHED: i32 = 70;

/// The first two arguments of the `seccomp` call that adds a filter. Before Linux 5.16, a filter without `SPEC_ALLOW`
/// flushes the branch predictor at each switch between workers.
const ADD_FILTER: [i32; 2] = [
    libc::SECCOMP_SET_MODE_FILTER as i32,
    (libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW | libc::SECCOMP_FILTER_FLAG_TSYNC) as i32,
];

/// Builds a seccomp BPF program. It allows `syscalls`, `exact` with their first two arguments, `arch_prctl` with
/// `arch_options`, and [`LIMITED_SYSCALLS`]. For any other syscall from this process's own code it returns `refusal`.
fn filter(syscalls: &[i64], exact: &[(i64, [i32; 2])], arch_options: &[i32], refusal: u32) -> Vec<libc::sock_filter> {
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const AT_LEAST: u32 = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;
    const SKIP: u32 = libc::BPF_JMP | libc::BPF_JA;
    const AND: u32 = libc::BPF_ALU | libc::BPF_AND | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    let op = |code: u32, k: u32, jump_true: u8, jump_false: u8| libc::sock_filter {
        code: code as u16,
        jt: jump_true,
        jf: jump_false,
        k,
    };
    let field = |offset: usize| op(LOAD, offset as u32, 0, 0);
    let [trap, allow, refuse] =
        [libc::SECCOMP_RET_TRAP, libc::SECCOMP_RET_ALLOW, refusal].map(|action| op(RETURN, action, 0, 0));
    let mut program = vec![
        field(offset_of!(libc::seccomp_data, arch)),
        op(EQUAL, ARCH, 0, 4),
        // The upper half of the instruction pointer distinguishes guest code from this process's code.
        field(offset_of!(libc::seccomp_data, instruction_pointer) + 4),
        op(AT_LEAST, (USER_ADDRESSES.end >> 32) as u32, 3, 0),
        op(AT_LEAST, (RESERVED_ADDRESSES.end >> 32) as u32, 1, 0),
        op(AT_LEAST, (RESERVED_ADDRESSES.start >> 32) as u32, 1, 0),
        trap,
        field(offset_of!(libc::seccomp_data, nr)),
    ];
    // A jump that is not taken costs less, so all matches jump to one instruction.
    for (index, &syscall) in syscalls.iter().enumerate() {
        program.push(op(EQUAL, syscall as u32, (syscalls.len() - index) as u8, 0));
    }
    program.extend([op(SKIP, 1, 0, 0), allow]);
    for LimitedSyscall { number, argument, free_bits, values } in LIMITED_SYSCALLS {
        assert!(!syscalls.contains(&number), "a limited syscall must not be allowed with all arguments");
        let mut checks = vec![field(offset_of!(libc::seccomp_data, args) + argument * size_of::<u64>())];
        checks.push(op(AND, !free_bits as u32, 0, 0));
        checks.extend(values.iter().flat_map(|&value| [op(EQUAL, value as u32, 0, 1), allow]));
        checks.push(refuse);
        program.push(op(EQUAL, number as u32, 0, checks.len() as u8));
        program.extend(checks);
    }
    program.push(op(EQUAL, libc::SYS_arch_prctl as u32, 0, 2 * arch_options.len() as u8 + 2));
    // The option is an `int`.
    program.push(field(offset_of!(libc::seccomp_data, args)));
    program.extend(arch_options.iter().flat_map(|&option| [op(EQUAL, option as u32, 0, 1), allow]));
    program.push(field(offset_of!(libc::seccomp_data, nr)));
    for &(syscall, [first, second]) in exact {
        let words =
            [first as u32, 0, second as u32, 0].into_iter().zip((offset_of!(libc::seccomp_data, args)..).step_by(4));
        let checks = Vec::from_iter(words.flat_map(|(word, offset)| [field(offset), op(EQUAL, word, 1, 0), refuse]));
        program.push(op(EQUAL, syscall as u32, 0, checks.len() as u8 + 1));
        program.extend(checks.into_iter().chain([allow]));
    }
    program.push(refuse);
    program
}

fn check_result(result: i32) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes one of the [`FAULTING_SYSCALLS`], or its inverse. See prctl(2) and arch_prctl(2).
fn set_faulting((syscall, [option, value]): (i64, [i32; 2])) -> io::Result<()> {
    // SAFETY: this changes only whether an instruction raises a signal in this thread.
    check_result(unsafe { libc::syscall(syscall, i64::from(option), i64::from(value), 0i64, 0i64, 0i64) } as i32)
}

/// Turns `rdtsc` and, if requested, `cpuid` into signals. Only the first call has an effect.
pub(crate) fn enable_faulting(covers_cpuid: bool) {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let mut syscalls = FAULTING_SYSCALLS.into_iter().take(1 + usize::from(covers_cpuid));
        syscalls.try_for_each(set_faulting).expect("the host's support was checked at the start");
    });
}

/// Returns whether the host can make `cpuid` fault. Call it before [`confine`].
pub(crate) fn supports_cpuid_faulting() -> bool {
    set_faulting((libc::SYS_arch_prctl, [ARCH_SET_CPUID, 1])).is_ok()
}

/// Adds the runner's filter, and turns guest syscalls and faults into signals. Call it after [`enter::install_context`].
pub(crate) fn confine() -> io::Result<()> {
    let stack = Box::leak(vec![0u8; STACK_BYTES].into_boxed_slice());
    let stack = libc::stack_t { ss_sp: stack.as_mut_ptr().cast(), ss_flags: 0, ss_size: stack.len() };
    // SAFETY: the stack is leaked, and the handler has the signature that `SA_SIGINFO` requires.
    unsafe {
        check_result(libc::sigaltstack(&raw const stack, std::ptr::null_mut()))?;
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = enter::handle_signal as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESTART;
        libc::sigfillset(&raw mut action.sa_mask);
        for signal in
            [libc::SIGSYS, libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP, STOP_SIGNAL]
        {
            check_result(libc::sigaction(signal, &raw const action, std::ptr::null_mut()))?;
        }
    }
    let exact = [READ_CLOCK, FAULTING_SYSCALLS[0], FAULTING_SYSCALLS[1]];
    let arch_options: &[i32] = if segments::has_instructions() { &[] } else { &[ARCH_SET_FS, ARCH_SET_GS] };
    install_filter(filter(ALLOWED_SYSCALLS, &exact, arch_options, libc::SECCOMP_RET_TRAP))
}

/// An init system sends these signals to every process. The host process then needs this one to hand over or shut down.
pub(super) fn ignore_termination_signals() {
    for signal in [libc::SIGTERM, libc::SIGHUP] {
        // SAFETY: this installs no handler.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Confines this process for a runner that has not started. Other syscalls fail with `ENOSYS`, because the C library of
/// a later runner may try some that it can do without. Those that the replica's own filter refuses raise `SIGSYS`.
pub(super) fn confine_launcher() -> io::Result<()> {
    ignore_termination_signals();
    // SAFETY: this installs no handler. The present one is in code that the launcher discards.
    unsafe { libc::signal(libc::SIGSYS, libc::SIG_DFL) };
    // Fail now if `enable_faulting` would.
    set_faulting((libc::SYS_prctl, [libc::PR_SET_TSC, libc::PR_TSC_ENABLE]))?;
    rustix::thread::set_no_new_privs(true)?;
    drop_capabilities()?;
    exit_with_host_process()?;
    let exact = [READ_CLOCK, FAULTING_SYSCALLS[0], (libc::SYS_seccomp, ADD_FILTER)];
    let refusal = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
    install_filter(filter(&[ALLOWED_SYSCALLS, START_SYSCALLS].concat(), &exact, &[], refusal))
}

/// Empties the capability sets of this thread, and so of those that it starts. See capabilities(7).
fn drop_capabilities() -> io::Result<()> {
    for capability in 0..u64::from(u64::BITS) {
        // SAFETY: this only restricts the thread.
        let result = check_result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0u64, 0u64, 0u64) });
        // The kernel knows no more capabilities, or the thread lacks `CAP_SETPCAP`. A bounding set that remains grants
        // nothing, because the process cannot execute a program.
        match result {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EPERM)) => break,
            result => result?,
        }
    }
    // The ambient set is a subset of the permitted one.
    let none = CapabilitySet::empty();
    Ok(rustix::thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?)
}

/// Adds a filter to all threads.
fn install_filter(mut filter: Vec<libc::sock_filter>) -> io::Result<()> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let [operation, flags] = ADD_FILTER.map(i64::from);
    // SAFETY: this only restricts the process, and the program outlives the call.
    check_result(unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) } as i32)
}

/// Spawns a thread that terminates this process when the host process exits, even while guest code runs.
fn exit_with_host_process() -> io::Result<()> {
    // SAFETY: the set is initialized before it is read.
    let set = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut set);
        set
    };
    // Signals must go to the guest thread, so the new thread starts with all of them blocked.
    //
    // SAFETY: the set outlives the call.
    unsafe { check_result(libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()))? };
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
    let watch = || {
        // With no events requested, `poll` reports only that the pipe has lost its reader.
        let mut channel = libc::pollfd { fd: libc::STDIN_FILENO, events: 0, revents: 0 };
        // SAFETY: this only sets the flag, polls a valid `pollfd` and exits. It calls no function, because the launcher
        // then discards the table through which those are found.
        unsafe {
            std::arch::asm!(
                "mov byte ptr [r8], 1",
                "2:", "mov eax, {poll}", "syscall", "cmp eax, 1", "jl 2b",
                "mov eax, {exit}", "xor edi, edi", "syscall",
                poll = const libc::SYS_poll,
                exit = const libc::SYS_exit_group,
                in("r8") HAS_STARTED.as_ptr(),
                in("rdi") &raw mut channel,
                in("rsi") 1u64,
                in("rdx") -1i64,
                options(noreturn),
            )
        }
    };
    let spawned = std::thread::Builder::new().name("host-watch".into()).stack_size(64 << 10).spawn(watch);
    // The inherited mask is not restored, because a blocked `SIGSYS` would kill this process.
    //
    // SAFETY: as above.
    unsafe { check_result(libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, std::ptr::null_mut()))? };
    spawned?;
    // The start of a thread needs syscalls that the filters refuse.
    while !HAS_STARTED.load(Ordering::Acquire) {
        std::thread::yield_now();
    }
    Ok(())
}

/// Formats text without allocating, because the process state may be corrupt.
struct FixedBuffer {
    bytes: [u8; 200],
    len: usize,
}

impl std::fmt::Write for FixedBuffer {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        let len = text.len().min(self.bytes.len() - self.len);
        self.bytes[self.len..self.len + len].copy_from_slice(&text.as_bytes()[..len]);
        self.len += len;
        Ok(())
    }
}

/// Terminates after a fatal signal outside guest code, caused by guest corruption or a bug.
pub(crate) fn die(signal: i32, pc: u64, rax: u64, addr: u64) -> ! {
    let mut line = FixedBuffer { bytes: [0; 200], len: 0 };
    // Writing to the buffer cannot fail.
    let _ = write!(line, "guest process crashed: signal {signal} in the library OS at {pc:#x} ");
    let _ = match pollux_sandbox::syscall_name(rax) {
        Some(name) if signal == libc::SIGSYS => writeln!(line, "(the sandbox has refused the syscall {name})"),
        _ => writeln!(line, "(address {addr:#x}, rax {rax:#x})"),
    };
    // SAFETY: this writes an initialized buffer and exits.
    unsafe {
        libc::write(libc::STDERR_FILENO, line.bytes.as_ptr().cast(), line.len);
        libc::_exit(EXIT_CRASHED)
    }
}
