//! Into guest code, and out of it.
//!
//! The host's thread is the guest's CPU. GS points to its [`Context`], in guest code and outside; all else is the guest's
//! while guest code runs. It comes back in three ways: a system call that has been patched jumps to [`leave`]; a trap, a
//! system call that has not been patched, and the end of its time ([`ASK`]) are signals, of which the handler
//! puts the registers away and has the thread go on where [`run`] was called.
//!
//! Invariant: signal handlers run on a stack of their own and touch nothing of the guest's, so that neither its stack nor
//! its red zone ever shows that there was one.
//!
//! Vector registers: the code of this process uses the low halves of `xmm0` to `xmm15` and no more (the node starts it with
//! a C library that is told so), so these are put away always, and the rest only when another task has its turn.

use super::memory::{GUEST, HIGH, LOW};
use pollux_libos::Regs;
use std::arch::{asm, naked_asm};
use std::mem::offset_of;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

/// The signal by which a timer has the guest come back (`sandbox`).
pub(crate) const ASK: i32 = libc::SIGVTALRM;
/// What a trap says if the guest was only asked to come back: before it ran, and amid that.
pub(crate) const ASKED: u64 = 255;
pub(crate) const INTERRUPTED: u64 = 254;

/// `x87`, `sse`, `avx`, and the three of AVX-512: the state components that programs may have.
const COMPONENTS: u64 = 0xe7;
/// Bytes of them all as `xsave` lays them out, and without AVX-512.
const VECTOR_BYTES: usize = 2688;
const AVX_BYTES: usize = 832;
/// Where `mxcsr`, `xmm0`, and the header that says which components there are lie.
const MXCSR: usize = 24;
const XMM: usize = 160;
const HEADER: usize = 512;
/// `mxcsr` of a program that begins, and of this process.
const MXCSR_AT_FIRST: u32 = 0x1f80;

/// The flag by which the CPU remembers that an instruction has trapped before.
const RESUMES: u64 = 1 << 16;
/// All flags but the six of arithmetic and the two that are always set. `popf` is slow, and needed for these alone.
const RARE_FLAGS: u32 = !0xad7;
/// Trap number of a page fault.
pub(crate) const PAGE_FAULT: u64 = 14;

/// Why the guest came back.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(crate) struct Trap {
    /// The signal; 0 for a system call by way of a patched place, [`ASKED`] and [`INTERRUPTED`] for none.
    pub(crate) signal: u64,
    /// x86-64's trap number, error code and the address that was touched.
    pub(crate) number: u64,
    pub(crate) error: u64,
    pub(crate) addr: u64,
}

/// The low halves of the vector registers.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
pub(crate) struct Low {
    xmm: [[u64; 2]; 16],
    mxcsr: u32,
}

/// What this file knows besides.
#[derive(Debug, Default)]
#[repr(C)]
pub(crate) struct Door {
    trap: Trap,
    /// Set by the handler of [`ASK`] when the guest does not run; it turns back then.
    asked: AtomicU32,
    /// Which patched place was jumped from, if it is one of those with a way back of their own (`patch`).
    pub(crate) place: u32,
    host_stack: u64,
    host_pc: u64,
    host_thread: u64,
    leave: u64,
}

/// What GS points to. `pollux debug gdb` expects the registers first.
#[repr(C, align(64))]
struct Context {
    regs: Regs,
    low: Low,
    door: Door,
}

static CONTEXT: AtomicPtr<Context> = AtomicPtr::new(std::ptr::null_mut());

const fn general(register: usize) -> usize {
    offset_of!(Context, regs) + offset_of!(Regs, general) + 8 * register
}
const PC: usize = offset_of!(Context, regs) + offset_of!(Regs, pc);
const DOOR: usize = offset_of!(Context, door);

/// Where patched places find these, by GS.
pub(crate) const PC_PLACE: u32 = PC as u32;
pub(crate) const LEAVE_PLACE: u32 = (DOOR + offset_of!(Door, leave)) as u32;
pub(crate) const SITE_PLACE: u32 = (DOOR + offset_of!(Door, place)) as u32;

/// The parts of this process's context: each is somebody's alone.
pub(crate) struct Parts {
    pub(crate) regs: &'static mut Regs,
    pub(crate) low: &'static mut Low,
    pub(crate) door: &'static mut Door,
}

/// Makes the context, in the heap, so that it moves with the machine. Says where it is.
pub(crate) fn prepare() -> usize {
    let low = Low { xmm: [[0; 2]; 16], mxcsr: MXCSR_AT_FIRST };
    let context = || Box::new(Context { low, door: Door::default(), regs: Regs::default() });
    Box::into_raw(super::heap::within(context)).expose_provenance()
}

/// The parts of a context that is new.
pub(crate) fn parts(place: usize) -> Option<Parts> {
    let context = super::heap::found::<Context>(place)?;
    Some(Parts { regs: &mut context.regs, low: &mut context.low, door: &mut context.door })
}

/// Lets the guest come and go by the context at `place`, which [`prepare`] has made here or in the process that the machine
/// comes from. Once in a process. `false`: it is not there, or the CPU or its kernel does not let programs set FS and GS.
pub(crate) fn open(place: usize) -> bool {
    const HWCAP2_FSGSBASE: u64 = 1 << 1;
    // SAFETY: it reads this process's own list of facts.
    let may_set = unsafe { libc::getauxval(libc::AT_HWCAP2) } & HWCAP2_FSGSBASE != 0;
    let Some(context) = super::heap::found::<Context>(place).filter(|_| may_set) else { return false };
    let host_thread: u64;
    // SAFETY: it reads a register that the kernel, as was found above, lets programs read.
    unsafe { asm!("rdfsbase {}", out(reg) host_thread, options(nomem, nostack, preserves_flags)) };
    context.door = Door { host_thread, leave: leave as *const () as u64, ..Door::default() };
    let place: *mut Context = context;
    CONTEXT.store(place, Ordering::Relaxed);
    // SAFETY: nothing in a Linux program of x86-64 uses GS but this file.
    unsafe { asm!("wrgsbase {}", in(reg) place, options(nostack, preserves_flags)) };
    true
}

/// Runs guest code from these registers on until it comes back, and leaves what they are then.
///
/// A system call from a patched place goes to `quick` first; if that has answered it, the guest goes on. FS and `mxcsr` are the
/// guest's meanwhile, because switching them takes longer than such a call: `quick` must use no variable of this thread (so it
/// must not allocate) and no floating point.
#[inline(always)]
pub(crate) fn run(
    regs: &mut Regs,
    door: &mut Door,
    mut quick: impl FnMut(&mut Regs, &mut Door) -> bool,
) -> Trap {
    const MXCSR_PLACE: usize = offset_of!(Context, low) + offset_of!(Low, mxcsr);
    // `clone` takes any number as a thread pointer, and the CPU only addresses.
    let thread = regs.general[17] & ((1 << 47) - 1);
    // SAFETY: `prepare` has made what GS points to, and this is the only way in. All registers are put back or declared.
    // Guest code can do what it likes to this process, as a program can do to itself; what must not be hurt by it is in
    // others (`sandbox`).
    unsafe {
        asm!("wrfsbase {}", "ldmxcsr gs:[{}]", in(reg) thread, const MXCSR_PLACE, options(nostack));
        loop {
            // Jumps, not a call: the guest's own returns would all be mispredicted.
            asm!(
                "push rbp", "push rbx", "lea rax, [rip + 2f]", "mov gs:[{host_pc}], rax", "jmp {enter}",
                "2:", "pop rbx", "pop rbp",
                host_pc = const DOOR + offset_of!(Door, host_pc),
                enter = sym enter,
                in("rdi") &raw mut *regs, in("rsi") &raw mut *door,
                out("r12") _, out("r13") _, out("r14") _, out("r15") _, clobber_abi("sysv64"),
            );
            if door.trap.signal != 0 || !quick(regs, door) {
                break;
            }
        }
        asm!("wrfsbase {}", "stmxcsr gs:[{}]", "ldmxcsr [{}]",
            in(reg) door.host_thread, const MXCSR_PLACE, in(reg) &MXCSR_AT_FIRST, options(nostack));
    }
    door.trap
}

/// Nobody has to come back yet.
pub(crate) fn forget_request(door: &Door) {
    door.asked.store(0, Ordering::Relaxed);
}

/// From [`run`] into guest code.
///
/// A signal between `pollux_pico_entering` and `pollux_pico_entered` finds the guest's registers whole in the context still,
/// and has this turn back.
#[unsafe(naked)]
unsafe extern "sysv64" fn enter() {
    naked_asm!(
        "mov gs:[{host_stack}], rsp",
        ".globl pollux_pico_entering", "pollux_pico_entering:",
        "mov qword ptr gs:[{signal}], {ASKED}",
        "cmp dword ptr gs:[{asked}], 0", "jne pollux_pico_turned_back",
        "movaps xmm0, gs:[{xmm}]", "movaps xmm1, gs:[{xmm}+16]",
        "movaps xmm2, gs:[{xmm}+32]", "movaps xmm3, gs:[{xmm}+48]",
        "movaps xmm4, gs:[{xmm}+64]", "movaps xmm5, gs:[{xmm}+80]",
        "movaps xmm6, gs:[{xmm}+96]", "movaps xmm7, gs:[{xmm}+112]",
        "movaps xmm8, gs:[{xmm}+128]", "movaps xmm9, gs:[{xmm}+144]",
        "movaps xmm10, gs:[{xmm}+160]", "movaps xmm11, gs:[{xmm}+176]",
        "movaps xmm12, gs:[{xmm}+192]", "movaps xmm13, gs:[{xmm}+208]",
        "movaps xmm14, gs:[{xmm}+224]", "movaps xmm15, gs:[{xmm}+240]",
        "mov ecx, gs:[{flags}]", "test ecx, {RARE_FLAGS}", "jnz 3f",
        // The overflow flag by an addition, the other five from `ah`.
        "mov eax, ecx", "shr eax, 11", "add al, 0x7f", "mov ah, cl", "sahf",
        "2:",
        "mov rcx, gs:[{g}+8]", "mov rdx, gs:[{g}+16]", "mov rbx, gs:[{g}+24]", "mov rbp, gs:[{g}+40]",
        "mov rsi, gs:[{g}+48]", "mov rdi, gs:[{g}+56]", "mov r8, gs:[{g}+64]", "mov r9, gs:[{g}+72]",
        "mov r10, gs:[{g}+80]", "mov r11, gs:[{g}+88]", "mov r12, gs:[{g}+96]", "mov r13, gs:[{g}+104]",
        "mov r14, gs:[{g}+112]", "mov r15, gs:[{g}+120]",
        "mov rax, gs:[{g}]", "mov rsp, gs:[{g}+32]",
        "jmp qword ptr gs:[{pc}]",
        "3:", "push rcx", "popfq", "jmp 2b",
        ".globl pollux_pico_entered", "pollux_pico_entered:",
        "ud2",
        ".globl pollux_pico_turned_back", "pollux_pico_turned_back:",
        "mov rsp, gs:[{host_stack}]",
        "jmp qword ptr gs:[{host_pc}]",
        host_stack = const DOOR + offset_of!(Door, host_stack),
        signal = const DOOR + offset_of!(Door, trap) + offset_of!(Trap, signal),
        ASKED = const ASKED,
        asked = const DOOR + offset_of!(Door, asked),
        xmm = const offset_of!(Context, low) + offset_of!(Low, xmm),
        RARE_FLAGS = const RARE_FLAGS,
        flags = const general(16),
        g = const general(0),
        pc = const PC,
        host_pc = const DOOR + offset_of!(Door, host_pc),
    )
}

/// Where patched system calls jump to, with all registers the guest's and its `pc` in the context.
#[unsafe(naked)]
unsafe extern "sysv64" fn leave() {
    naked_asm!(
        "mov gs:[{g}], rax", "mov gs:[{g}+8], rcx", "mov gs:[{g}+16], rdx", "mov gs:[{g}+24], rbx",
        "mov gs:[{g}+32], rsp", "mov gs:[{g}+40], rbp", "mov gs:[{g}+48], rsi", "mov gs:[{g}+56], rdi",
        "mov gs:[{g}+64], r8", "mov gs:[{g}+72], r9", "mov gs:[{g}+80], r10", "mov gs:[{g}+88], r11",
        "mov gs:[{g}+96], r12", "mov gs:[{g}+104], r13", "mov gs:[{g}+112], r14", "mov gs:[{g}+120], r15",
        "mov rsp, gs:[{host_stack}]",
        "pushfq", "pop rax", "mov gs:[{flags}], rax",
        "mov qword ptr gs:[{signal}], 0",
        "test eax, {RARE_FLAGS}", "jz {landed}",
        "push 0x202", "popfq", "jmp {landed}",
        RARE_FLAGS = const RARE_FLAGS,
        g = const general(0),
        flags = const general(16),
        host_stack = const DOOR + offset_of!(Door, host_stack),
        signal = const DOOR + offset_of!(Door, trap) + offset_of!(Trap, signal),
        landed = sym landed,
    )
}

/// Both ways meet here: the stack is Rust's again, the vector registers are the guest's still.
#[unsafe(naked)]
unsafe extern "sysv64" fn landed() {
    naked_asm!(
        "movaps gs:[{xmm}], xmm0", "movaps gs:[{xmm}+16], xmm1",
        "movaps gs:[{xmm}+32], xmm2", "movaps gs:[{xmm}+48], xmm3",
        "movaps gs:[{xmm}+64], xmm4", "movaps gs:[{xmm}+80], xmm5",
        "movaps gs:[{xmm}+96], xmm6", "movaps gs:[{xmm}+112], xmm7",
        "movaps gs:[{xmm}+128], xmm8", "movaps gs:[{xmm}+144], xmm9",
        "movaps gs:[{xmm}+160], xmm10", "movaps gs:[{xmm}+176], xmm11",
        "movaps gs:[{xmm}+192], xmm12", "movaps gs:[{xmm}+208], xmm13",
        "movaps gs:[{xmm}+224], xmm14", "movaps gs:[{xmm}+240], xmm15",
        "jmp qword ptr gs:[{host_pc}]",
        xmm = const offset_of!(Context, low) + offset_of!(Low, xmm),
        host_pc = const DOOR + offset_of!(Door, host_pc),
    )
}

unsafe extern "C" {
    static pollux_pico_entering: u8;
    static pollux_pico_entered: u8;
    static pollux_pico_turned_back: u8;
}

/// libc's order of registers in a signal frame, by their numbers.
const ORDER: [i32; 17] = [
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

/// The handler of every signal that guest code can cause, and of [`ASK`].
///
/// FS is the guest's here, or anything: nothing may be called that has variables of its thread.
pub(crate) extern "C" fn caught(signal: i32, _: *mut libc::siginfo_t, frame: *mut libc::c_void) {
    // SAFETY: `sandbox` installs this after `prepare`, for this thread, as a handler that gets a frame; nobody else looks
    // at the context, for whoever does stands still.
    let (context, registers) = unsafe {
        let frame = &mut *frame.cast::<libc::ucontext_t>();
        (&mut *CONTEXT.load(Ordering::Relaxed), &mut frame.uc_mcontext.gregs)
    };
    let places =
        [&raw const pollux_pico_entering, &raw const pollux_pico_entered, &raw const pollux_pico_turned_back];
    let [entering, entered, turned_back] = places.map(|place| place as u64);
    let pc = registers[libc::REG_RIP as usize] as u64;
    let word = |register: i32| registers[register as usize] as u64;
    let trap = Trap {
        signal: if signal == ASK { INTERRUPTED } else { signal as u64 },
        number: word(libc::REG_TRAPNO),
        error: word(libc::REG_ERR),
        addr: word(libc::REG_CR2),
    };
    // A jump to where there is no code, a null pointer's for one, is the program's fault and not the machine's end.
    let is_astray = LOW.contains(&pc) || HIGH.contains(&pc) || trap.number == PAGE_FAULT && trap.addr == pc;
    if GUEST.contains(&pc) || signal != ASK && is_astray && context.door.trap.signal == ASKED {
        for (register, place) in ORDER.iter().enumerate() {
            context.regs.general[register] = word(*place);
        }
        context.regs.general[16] &= !RESUMES;
        context.regs.pc = pc;
        context.door.trap = trap;
        registers[libc::REG_RIP as usize] = landed as *const () as i64;
    } else if (entering..entered).contains(&pc) {
        context.door.trap = if signal == ASK { Trap { signal: ASKED, ..trap } } else { trap };
        registers[libc::REG_RIP as usize] = turned_back as i64;
    } else if signal == ASK {
        context.door.asked.store(1, Ordering::Relaxed);
        return;
    } else {
        super::sandbox::die(signal, pc, word(libc::REG_RAX), trap.addr);
    }
    registers[libc::REG_RSP as usize] = context.door.host_stack as i64;
    registers[libc::REG_EFL as usize] = 0x202;
}

/// All vector registers of a task, as `xsave` writes them.
#[derive(Clone)]
#[repr(C, align(64))]
pub(crate) struct Vectors([u8; VECTOR_BYTES]);

impl Vectors {
    /// Those of a program that begins.
    pub(crate) fn first() -> Self {
        let mut vectors = Self([0; VECTOR_BYTES]);
        vectors.0[..2].copy_from_slice(&0x37fu16.to_le_bytes());
        vectors.0[MXCSR..MXCSR + 4].copy_from_slice(&MXCSR_AT_FIRST.to_le_bytes());
        vectors.0[HEADER..HEADER + 8].copy_from_slice(&components().to_le_bytes());
        vectors
    }

    /// Those of a signal frame. `None`: they are not what a CPU takes.
    pub(crate) fn from_frame(bytes: &[u8]) -> Option<Self> {
        let mut vectors = Self::first();
        if bytes.len() < HEADER || bytes.len() > VECTOR_BYTES {
            return None;
        }
        vectors.0[..bytes.len()].copy_from_slice(bytes);
        // What a program cannot set is as it was made; which components there are is its word, if there is one.
        let there = match bytes.get(HEADER..HEADER + 8) {
            Some(word) => word.iter().rev().fold(0, |all, &byte| all << 8 | u64::from(byte)) & components(),
            None => 3,
        };
        vectors.0[HEADER..HEADER + 64].fill(0);
        vectors.0[HEADER..HEADER + 8].copy_from_slice(&there.to_le_bytes());
        vectors.0[MXCSR + 2..MXCSR + 4].fill(0);
        Some(vectors)
    }

    /// As a signal frame has them.
    pub(crate) fn frame(&self) -> &[u8] {
        &self.0[..if components() >> 5 == 0 { AVX_BYTES } else { VECTOR_BYTES }]
    }

    /// Those that are in the CPU, of which `low` has been put away.
    pub(crate) fn save(low: &Low) -> Self {
        let mut vectors = Self::first();
        let components = components();
        // SAFETY: the area is as large and as aligned as these components need it.
        unsafe {
            asm!("xsave64 [{}]", in(reg) &raw mut vectors, in("eax") components as u32, in("edx") 0,
                options(nostack, preserves_flags));
        }
        for (i, xmm) in low.xmm.iter().enumerate() {
            vectors.0[XMM + 16 * i..XMM + 16 * i + 8].copy_from_slice(&xmm[0].to_le_bytes());
            vectors.0[XMM + 16 * i + 8..XMM + 16 * i + 16].copy_from_slice(&xmm[1].to_le_bytes());
        }
        vectors.0[MXCSR..MXCSR + 4].copy_from_slice(&low.mxcsr.to_le_bytes());
        // Where the last x87 instruction was, and what it touched: some CPUs keep that, others only at an exception.
        vectors.0[6..24].fill(0);
        // Whether a component was in use may depend on what the host did meanwhile: it counts as used.
        vectors.0[HEADER..HEADER + 8].copy_from_slice(&components.to_le_bytes());
        vectors
    }

    /// Puts them into the CPU and, as far as this process spoils them, into `low`.
    pub(crate) fn load(&self, low: &mut Low) {
        let host_mxcsr = MXCSR_AT_FIRST;
        // SAFETY: whoever makes a `Vectors` gives it a header that names components that there are, and an `mxcsr` without
        // reserved bits. It changes only what is the guest's, or declared.
        unsafe {
            asm!("xrstor64 [{vectors}]", "ldmxcsr [{host}]", vectors = in(reg) self, host = in(reg) &raw const host_mxcsr,
                in("eax") components() as u32, in("edx") 0,
                out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _, out("xmm4") _, out("xmm5") _,
                out("xmm6") _, out("xmm7") _, out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _,
                out("xmm12") _, out("xmm13") _, out("xmm14") _, out("xmm15") _,
                options(nostack, preserves_flags));
        }
        let word = |at: usize| u64::from_le_bytes(self.0[at..at + 8].try_into().expect("eight bytes"));
        // A component that is not there has its first values.
        let is_there = self.0[HEADER] & 2 != 0;
        for (i, xmm) in low.xmm.iter_mut().enumerate() {
            *xmm = if is_there { [word(XMM + 16 * i), word(XMM + 16 * i + 8)] } else { [0; 2] };
        }
        low.mxcsr = word(MXCSR) as u32;
    }
}

/// What [`components`] says; 0 until it is asked.
static FOUND: AtomicU32 = AtomicU32::new(0);

/// The guest has no more state components than these. Before it runs.
pub(crate) fn limit_components(wanted: u64) {
    FOUND.store((components() & wanted) as u32, Ordering::Relaxed);
}

/// Which state components the guest has: what this CPU and its kernel have of those that programs may have.
pub(crate) fn components() -> u64 {
    let found = FOUND.load(Ordering::Relaxed);
    if found != 0 {
        return u64::from(found);
    }
    let (low, _high): (u32, u32);
    // SAFETY: every CPU that lets programs set FS has this, and its kernel has switched it on.
    unsafe { asm!("xgetbv", in("ecx") 0, out("eax") low, out("edx") _high, options(nomem, nostack)) };
    FOUND.store(low & COMPONENTS as u32, Ordering::Relaxed);
    u64::from(low) & COMPONENTS
}

/// What the host's CPU says of itself: `eax`, `ebx`, `ecx`, `edx`.
pub(crate) fn cpuid(leaf: u32, part: u32) -> [u32; 4] {
    // SAFETY: every x86-64 CPU has the instruction. Newer compilers know that themselves.
    #[allow(unused_unsafe)]
    let said = unsafe { std::arch::x86_64::__cpuid_count(leaf, part) };
    [said.eax, said.ebx, said.ecx, said.edx]
}
