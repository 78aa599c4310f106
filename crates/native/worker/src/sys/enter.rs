//! Switches between Rust and guest code.
//!
//! The host thread acts as the guest's CPU. All registers belong to the guest while it runs, so the
//! [`Context`] has a fixed address, which fits into an instruction. A patched syscall exits by jumping to [`leave`]. Traps, unpatched
//! syscalls and [`STOP_SIGNAL`] exit through a signal handler, which saves the registers and
//! resumes in [`run`].
//!
//! Signal handlers use an alternate stack, so the guest's stack and red zone are never modified.
//!
//! Code in this process uses only the low 128 bits of `xmm0` to `xmm15`; the host process configures the C
//! library accordingly. Those are saved on every exit, and the remaining vector state only on a task switch.

use super::memory::{HIGH_STUBS, LOW_STUBS, is_guest_address};
use super::segments::{self, Bases};
use pollux_libos::Regs;
use pollux_runner_interface::memory_file::PAGE;
use rustix::mm::{MapFlags, ProtFlags};
use std::arch::{asm, naked_asm};
use std::mem::offset_of;
use std::sync::atomic::{AtomicU32, Ordering};

/// The signal with which the host process interrupts guest code.
pub(crate) const STOP_SIGNAL: i32 = libc::SIGVTALRM;
/// Values of `Trap::signal` when that signal arrived before guest code ran, and while it ran.
pub(crate) const ENTRY_CANCELLED: u64 = 255;
pub(crate) const INTERRUPTED: u64 = 254;

/// `mxcsr` of a new program and of this process.
pub(super) const INITIAL_MXCSR: u32 = 0x1f80;

/// RF, which the CPU sets after a trap.
const RESUME_FLAG: u64 = 1 << 16;
/// All flags except the six arithmetic flags and the two that are always set. Only these need the slow
/// `popf`.
const RARE_FLAGS: u32 = !0xad7;
/// Trap numbers.
pub(crate) const DEBUG_TRAP: u64 = 1;
pub(crate) const GENERAL_PROTECTION: u64 = 13;
pub(crate) const PAGE_FAULT: u64 = 14;

/// The reason why guest code exited.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
#[repr(C)]
pub(crate) struct Trap {
    /// The signal number, 0 for a stub, [`ENTRY_CANCELLED`] or [`INTERRUPTED`].
    pub(crate) signal: u64,
    /// The x86-64 trap number, followed by the error code and fault address.
    pub(crate) number: u64,
    pub(crate) error: u64,
    pub(crate) addr: u64,
    /// The stub that exited, if it has its own return path or is a counter (`patch`), or else 0.
    pub(crate) stub: u32,
}

/// The SSE registers, which are saved on every exit.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
pub(super) struct SseState {
    pub(super) xmm: [[u64; 2]; 16],
    pub(super) mxcsr: u32,
}

/// Host state for entering and leaving guest code.
#[derive(Debug, Default)]
#[repr(C)]
struct EntryState {
    trap: Trap,
    /// Set if [`STOP_SIGNAL`] arrives outside guest code. The next entry is then cancelled.
    exit_requested: AtomicU32,
    /// The passes that remain until a counter exits.
    countdown: u32,
    /// Holds `rcx` inside a counter.
    scratch: u64,
    host_stack: u64,
    host_pc: u64,
    host_fs_base: u64,
    leave: u64,
    /// The seconds and nanoseconds of the last reading of the host's clock.
    host_time: [u64; 2],
}

/// The structure at [`CONTEXT`], of which each worker has its own.
#[repr(C, align(64))]
struct Context {
    regs: Regs,
    sse: SseState,
    entry_state: EntryState,
}

/// The address of the context, and of its fields.
const CONTEXT: usize = (LOW_STUBS.start - PAGE) as usize;
const fn general(register: usize) -> usize {
    CONTEXT + offset_of!(Context, regs) + offset_of!(Regs, general) + 8 * register
}
const PC: usize = CONTEXT + offset_of!(Context, regs) + offset_of!(Regs, pc);
const SSE: usize = CONTEXT + offset_of!(Context, sse);
const ENTRY_STATE: usize = CONTEXT + offset_of!(Context, entry_state);
/// Indices into [`Regs::general`].
const FS_BASE: usize = 17;
const GS_BASE: usize = 18;

/// The addresses that stubs use.
pub(crate) const PC_ADDRESS: u32 = PC as u32;
pub(crate) const LEAVE_ADDRESS: u32 = (ENTRY_STATE + offset_of!(EntryState, leave)) as u32;
pub(crate) const STUB_INDEX_ADDRESS: u32 = (ENTRY_STATE + offset_of!(EntryState, trap) + offset_of!(Trap, stub)) as u32;
pub(crate) const COUNTDOWN_ADDRESS: u32 = (ENTRY_STATE + offset_of!(EntryState, countdown)) as u32;
pub(crate) const SCRATCH_ADDRESS: u32 = (ENTRY_STATE + offset_of!(EntryState, scratch)) as u32;
/// The only address to which the sandbox lets `clock_gettime` write.
pub(super) const HOST_TIME_ADDRESS: usize = ENTRY_STATE + offset_of!(EntryState, host_time);
// Stubs in guest memory, the launcher's filter and the tests of the sandbox contain these addresses.
const _: () = {
    assert!(general(0) == 0x5_f000 && PC == CONTEXT + 256 && STUB_INDEX_ADDRESS as usize == CONTEXT + 672);
    assert!(COUNTDOWN_ADDRESS as usize == CONTEXT + 684 && SCRATCH_ADDRESS as usize == CONTEXT + 688);
    assert!(LEAVE_ADDRESS as usize == CONTEXT + 720 && HOST_TIME_ADDRESS == CONTEXT + 728);
    assert!(ENTRY_STATE + offset_of!(EntryState, host_stack) == CONTEXT + 696);
    assert!(ENTRY_STATE + offset_of!(EntryState, host_pc) == CONTEXT + 704);
    assert!(size_of::<Context>() <= PAGE as usize);
};
/// Set in [`Trap::stub`] by a counter.
pub(crate) const COUNTER_STUB: u32 = 1 << 31;
/// The passes through counters after which a thread makes a step.
pub(crate) const COUNTER_PASSES: u32 = 128;

/// Maps this process's context. Call it once, before the functions below.
pub(crate) fn install_context() -> std::io::Result<()> {
    let host_fs_base = segments::initialize();
    let entry_state = EntryState { host_fs_base, leave: leave as *const () as u64, ..EntryState::default() };
    let sse = SseState { xmm: [[0; 2]; 16], mxcsr: INITIAL_MXCSR };
    let flags = MapFlags::PRIVATE | MapFlags::FIXED_NOREPLACE;
    // SAFETY: `FIXED_NOREPLACE` fails if the page is in use, and the context fits into it.
    unsafe {
        rustix::mm::mmap_anonymous(context().cast(), PAGE as usize, ProtFlags::READ | ProtFlags::WRITE, flags)?;
        context().write(Context { regs: Regs::default(), sse, entry_state });
    }
    Ok(())
}

fn context() -> *mut Context {
    std::ptr::with_exposed_provenance_mut(CONTEXT)
}

/// Returns the host's `CLOCK_MONOTONIC` in nanoseconds. This uses no thread-local variable, unlike the C library.
pub(crate) fn host_time_ns() -> u64 {
    // SAFETY: the syscall writes only `host_time`.
    let [seconds, ns] = unsafe {
        asm!(
            "syscall",
            inlateout("rax") libc::SYS_clock_gettime => _,
            in("rdi") i64::from(libc::CLOCK_MONOTONIC),
            in("rsi") HOST_TIME_ADDRESS,
            out("rcx") _, out("r11") _,
            options(nostack),
        );
        // The guest can read the context.
        std::mem::take(&mut (*context()).entry_state.host_time)
    };
    seconds.wrapping_mul(1_000_000_000).wrapping_add(ns)
}

/// Returns the host's time-stamp counter. The process crashes if it has enabled faulting.
pub(crate) fn host_time_stamp() -> u64 {
    // SAFETY: the instruction has no effect.
    unsafe { std::arch::x86_64::_rdtsc() }
}

/// Returns the SSE registers of the task whose vector state is loaded.
pub(super) fn sse() -> SseState {
    // SAFETY: the context lives as long as the process, and only this thread uses it.
    unsafe { (*context()).sse }
}

pub(super) fn set_sse(sse: SseState) {
    // SAFETY: as for `sse`.
    unsafe { (*context()).sse = sse }
}

/// Forgets a [`STOP_SIGNAL`] that has arrived outside guest code.
pub(crate) fn clear_exit_request() {
    // SAFETY: as for `sse`.
    unsafe { (*context()).entry_state.exit_requested.store(0, Ordering::SeqCst) }
}

/// Runs guest code from `regs` until it exits, and updates `regs` and the `countdown` of the counters.
///
/// An exit through a stub first goes to `fast_path`, with [`Trap::stub`], and the guest resumes if that handles it. FS
/// and `mxcsr` keep their guest values meanwhile, because switching them costs more than such a syscall. `fast_path`
/// must therefore not use thread-local variables, allocate or use floating point.
#[inline(always)]
pub(crate) fn run(regs: &mut Regs, countdown: &mut u32, mut fast_path: impl FnMut(&mut Regs, u32) -> bool) -> Trap {
    const MXCSR: usize = SSE + offset_of!(SseState, mxcsr);
    let context = context();
    let bases = Bases { fs: regs.general[FS_BASE], gs: regs.general[GS_BASE] };
    // SAFETY: the context is mapped, and this is the only entry to guest code. All registers are restored
    // or declared clobbered. Guest code can corrupt this process, but the sandbox protects everything outside
    // it.
    unsafe {
        (*context).regs = *regs;
        (*context).entry_state.countdown = *countdown;
        segments::load_guest(bases);
        asm!("ldmxcsr [{}]", const MXCSR, options(nostack));
        loop {
            (*context).entry_state.trap.stub = 0;
            // Use jumps, because a call would make the guest's own returns mispredict.
            asm!(
                "push rbp",
                "push rbx",
                "lea rax, [rip + 2f]",
                "mov [{host_pc}], rax",
                "jmp {enter}",
                "2:",
                "pop rbx",
                "pop rbp",
                host_pc = const ENTRY_STATE + offset_of!(EntryState, host_pc),
                enter = sym enter,
                in("rdi") context,
                out("r12") _, out("r13") _, out("r14") _, out("r15") _,
                clobber_abi("sysv64"),
            );
            let Trap { signal, stub, .. } = (*context).entry_state.trap;
            if signal == 0 && stub & COUNTER_STUB != 0 {
                (*context).regs.general[1] = (*context).entry_state.scratch;
            }
            if signal != 0 || !fast_path(&mut (*context).regs, stub) {
                break;
            }
            (*context).entry_state.countdown = COUNTER_PASSES;
        }
        let bases = segments::restore_host((*context).entry_state.host_fs_base, bases);
        (*context).regs.general[FS_BASE] = bases.fs;
        (*context).regs.general[GS_BASE] = bases.gs;
        asm!("stmxcsr [{}]", "ldmxcsr [{}]", const MXCSR, in(reg) &INITIAL_MXCSR, options(nostack));
        *regs = (*context).regs;
        *countdown = (*context).entry_state.countdown;
        (*context).entry_state.trap
    }
}

/// Loads the general registers except `rsp` from the context.
macro_rules! load_registers {
    () => {
        "mov rcx, [{g}+8]; mov rdx, [{g}+16]; mov rbx, [{g}+24]; mov rbp, [{g}+40]
         mov rsi, [{g}+48]; mov rdi, [{g}+56]; mov r8, [{g}+64]; mov r9, [{g}+72]
         mov r10, [{g}+80]; mov r11, [{g}+88]; mov r12, [{g}+96]; mov r13, [{g}+104]
         mov r14, [{g}+112]; mov r15, [{g}+120]; mov rax, [{g}]"
    };
}

/// Enters guest code from [`run`].
///
/// If a signal arrives between the `entering` and `entered` labels, the context still holds the guest's
/// registers, and the handler cancels the entry.
#[unsafe(naked)]
unsafe extern "sysv64" fn enter() {
    naked_asm!(
        "mov [{host_stack}], rsp",
        ".globl pollux_guest_entering", "pollux_guest_entering:",
        "mov qword ptr [{signal}], {ENTRY_CANCELLED}",
        "cmp dword ptr [{exit_requested}], 0", "jne pollux_guest_entry_cancelled",
        "movaps xmm0, [{xmm}]", "movaps xmm1, [{xmm}+16]",
        "movaps xmm2, [{xmm}+32]", "movaps xmm3, [{xmm}+48]",
        "movaps xmm4, [{xmm}+64]", "movaps xmm5, [{xmm}+80]",
        "movaps xmm6, [{xmm}+96]", "movaps xmm7, [{xmm}+112]",
        "movaps xmm8, [{xmm}+128]", "movaps xmm9, [{xmm}+144]",
        "movaps xmm10, [{xmm}+160]", "movaps xmm11, [{xmm}+176]",
        "movaps xmm12, [{xmm}+192]", "movaps xmm13, [{xmm}+208]",
        "movaps xmm14, [{xmm}+224]", "movaps xmm15, [{xmm}+240]",
        "mov ecx, [{flags}]", "test ecx, {RARE_FLAGS}", "jnz 3f",
        // Restore the overflow flag with an addition, and the other five from `ah`.
        "mov eax, ecx", "shr eax, 11", "add al, 0x7f", "mov ah, cl", "sahf",
        load_registers!(),
        "mov rsp, [{g}+32]",
        "jmp qword ptr [{pc}]",
        // Unlike `popf`, `iret` lets the trap flag take effect after the guest's first instruction.
        "3:",
        "mov eax, ss",
        "push rax",
        "push qword ptr [{g}+32]",
        "push rcx",
        "mov eax, cs",
        "push rax",
        "push qword ptr [{pc}]",
        load_registers!(),
        "iretq",
        ".globl pollux_guest_entered", "pollux_guest_entered:",
        "ud2",
        ".globl pollux_guest_entry_cancelled", "pollux_guest_entry_cancelled:",
        "mov rsp, [{host_stack}]",
        "jmp qword ptr [{host_pc}]",
        host_stack = const ENTRY_STATE + offset_of!(EntryState, host_stack),
        signal = const ENTRY_STATE + offset_of!(EntryState, trap) + offset_of!(Trap, signal),
        ENTRY_CANCELLED = const ENTRY_CANCELLED,
        exit_requested = const ENTRY_STATE + offset_of!(EntryState, exit_requested),
        xmm = const SSE + offset_of!(SseState, xmm),
        RARE_FLAGS = const RARE_FLAGS,
        flags = const general(16),
        g = const general(0),
        pc = const PC,
        host_pc = const ENTRY_STATE + offset_of!(EntryState, host_pc),
    )
}

/// The jump target of stubs. All registers hold guest values, and the context holds the guest's `pc`.
#[unsafe(naked)]
unsafe extern "sysv64" fn leave() {
    naked_asm!(
        "mov [{g}], rax", "mov [{g}+8], rcx", "mov [{g}+16], rdx", "mov [{g}+24], rbx",
        "mov [{g}+32], rsp", "mov [{g}+40], rbp", "mov [{g}+48], rsi", "mov [{g}+56], rdi",
        "mov [{g}+64], r8", "mov [{g}+72], r9", "mov [{g}+80], r10", "mov [{g}+88], r11",
        "mov [{g}+96], r12", "mov [{g}+104], r13", "mov [{g}+112], r14", "mov [{g}+120], r15",
        "mov rsp, [{host_stack}]",
        "pushfq", "pop rax", "mov [{flags}], rax",
        "mov qword ptr [{signal}], 0",
        "test eax, {RARE_FLAGS}", "jz {finish_exit}",
        "push 0x202", "popfq", "jmp {finish_exit}",
        RARE_FLAGS = const RARE_FLAGS,
        g = const general(0),
        flags = const general(16),
        host_stack = const ENTRY_STATE + offset_of!(EntryState, host_stack),
        signal = const ENTRY_STATE + offset_of!(EntryState, trap) + offset_of!(Trap, signal),
        finish_exit = sym finish_exit,
    )
}

/// The common tail of both exit paths. The stack is Rust's again, and the SSE registers still hold guest
/// values.
#[unsafe(naked)]
unsafe extern "sysv64" fn finish_exit() {
    naked_asm!(
        "movaps [{xmm}], xmm0", "movaps [{xmm}+16], xmm1",
        "movaps [{xmm}+32], xmm2", "movaps [{xmm}+48], xmm3",
        "movaps [{xmm}+64], xmm4", "movaps [{xmm}+80], xmm5",
        "movaps [{xmm}+96], xmm6", "movaps [{xmm}+112], xmm7",
        "movaps [{xmm}+128], xmm8", "movaps [{xmm}+144], xmm9",
        "movaps [{xmm}+160], xmm10", "movaps [{xmm}+176], xmm11",
        "movaps [{xmm}+192], xmm12", "movaps [{xmm}+208], xmm13",
        "movaps [{xmm}+224], xmm14", "movaps [{xmm}+240], xmm15",
        "jmp qword ptr [{host_pc}]",
        xmm = const SSE + offset_of!(SseState, xmm),
        host_pc = const ENTRY_STATE + offset_of!(EntryState, host_pc),
    )
}

unsafe extern "C" {
    static pollux_guest_entering: u8;
    static pollux_guest_entered: u8;
    static pollux_guest_entry_cancelled: u8;
}

/// The `gregs` index of each register, in encoding order.
const GREGS_ORDER: [i32; 17] = [
    libc::REG_RAX,
    libc::REG_RCX,
    libc::REG_RDX,
    libc::REG_RBX,
    libc::REG_RSP,
    libc::REG_RBP,
    libc::REG_RSI,
    libc::REG_RDI,
    libc::REG_R8,
    libc::REG_R9,
    libc::REG_R10,
    libc::REG_R11,
    libc::REG_R12,
    libc::REG_R13,
    libc::REG_R14,
    libc::REG_R15,
    libc::REG_EFL,
];

/// Handles [`STOP_SIGNAL`] and every signal that guest code can raise.
///
/// FS may hold any value here, so this must not call anything that uses thread-local variables.
pub(crate) extern "C" fn handle_signal(signal: i32, _: *mut libc::siginfo_t, frame: *mut libc::c_void) {
    // SAFETY: `sandbox` installs this `SA_SIGINFO` handler after the context exists. The only other user of
    // the context is the interrupted thread.
    let (context, registers) = unsafe {
        let frame = &mut *frame.cast::<libc::ucontext_t>();
        (&mut *context(), &mut frame.uc_mcontext.gregs)
    };
    let labels =
        [&raw const pollux_guest_entering, &raw const pollux_guest_entered, &raw const pollux_guest_entry_cancelled];
    let [entering, entered, cancelled] = labels.map(|addr| addr as u64);
    let pc = registers[libc::REG_RIP as usize] as u64;
    let word = |register: i32| registers[register as usize] as u64;
    let trap = Trap {
        signal: if signal == STOP_SIGNAL { INTERRUPTED } else { signal as u64 },
        number: word(libc::REG_TRAPNO),
        error: word(libc::REG_ERR),
        addr: word(libc::REG_CR2),
        stub: 0,
    };
    // A jump to an invalid address, such as null, is a guest fault and must not kill this process.
    let is_wild_jump = LOW_STUBS.contains(&pc)
        || HIGH_STUBS.contains(&pc)
        || (trap.number == PAGE_FAULT && trap.addr == pc)
        || (trap.number == DEBUG_TRAP && pc < LOW_STUBS.end);
    if is_guest_address(pc)
        || (signal != STOP_SIGNAL && is_wild_jump && context.entry_state.trap.signal == ENTRY_CANCELLED)
    {
        for (register, addr) in GREGS_ORDER.iter().enumerate() {
            context.regs.general[register] = word(*addr);
        }
        context.regs.general[16] &= !RESUME_FLAG;
        context.regs.pc = pc;
        context.entry_state.trap = trap;
        registers[libc::REG_RIP as usize] = finish_exit as *const () as i64;
    } else if (entering..entered).contains(&pc) {
        context.entry_state.trap = if signal == STOP_SIGNAL { Trap { signal: ENTRY_CANCELLED, ..trap } } else { trap };
        registers[libc::REG_RIP as usize] = cancelled as i64;
    } else if signal == STOP_SIGNAL {
        context.entry_state.exit_requested.store(1, Ordering::Relaxed);
        return;
    } else if trap.number == PAGE_FAULT && super::heap::handle_write_fault(trap.addr as usize) {
        return;
    } else if trap.number == GENERAL_PROTECTION && is_cpuid(pc) {
        // A library of this process is detecting CPU features. Without any, it leaves the guest's vector state alone.
        for &at in [libc::REG_RAX, libc::REG_RBX, libc::REG_RCX, libc::REG_RDX].iter() {
            registers[at as usize] = 0;
        }
        registers[libc::REG_RIP as usize] += 2;
        return;
    } else {
        super::sandbox::die(signal, pc, word(libc::REG_RAX), trap.addr);
    }
    registers[libc::REG_RSP as usize] = context.entry_state.host_stack as i64;
    registers[libc::REG_EFL as usize] = 0x202;
}

/// Returns whether the instruction that has just raised a general protection fault at `pc` is `cpuid`.
fn is_cpuid(pc: u64) -> bool {
    let byte = |offset: u64| std::ptr::with_exposed_provenance::<u8>((pc + offset) as usize);
    // SAFETY: the CPU has fetched the instruction, which has a second byte if its first is `0f`.
    unsafe { byte(0).read() == 0x0f && byte(1).read() == 0xa2 }
}
