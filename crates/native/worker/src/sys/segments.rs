//! The bases of the segments FS and GS. The guest and this process each have their thread-local storage at FS.
//!
//! The generic virtual CPUs of QEMU lack the FSGSBASE instructions. Each change then costs a syscall.
//!
//! Source: Intel SDM, volume 3, 3.4.4; arch_prctl(2); Linux, `Documentation/arch/x86/x86_64/fsgs.rst`.

use std::arch::asm;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The options of `arch_prctl`.
pub(super) const ARCH_SET_GS: i32 = 0x1001;
pub(super) const ARCH_SET_FS: i32 = 0x1002;
/// Linux refuses a base from here on, with four levels of page tables.
const TASK_SIZE_MAX: u64 = (1 << 47) - 4096;

static HAS_INSTRUCTIONS: AtomicBool = AtomicBool::new(false);
/// The base of GS, on a host without the instructions.
static GS_BASE: AtomicU64 = AtomicU64::new(0);

/// The bases of a guest's thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bases {
    pub(super) fs: u64,
    pub(super) gs: u64,
}

/// Detects the instructions, and returns this thread's base of FS. Call it before the other functions.
pub(super) fn initialize() -> u64 {
    const HWCAP2_FSGSBASE: u64 = 1 << 1;
    let base;
    // SAFETY: this reads the auxiliary vector, and the first word of the thread control block, which is its address.
    unsafe {
        HAS_INSTRUCTIONS.store(libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE != 0, Relaxed);
        asm!("mov {}, fs:[0]", out(reg) base, options(readonly, nostack, preserves_flags));
    }
    base
}

#[inline(always)]
pub(super) fn has_instructions() -> bool {
    HAS_INSTRUCTIONS.load(Relaxed)
}

/// Returns the canonical form of an address: the CPU accepts no other as a base, but `clone` does.
#[inline(always)]
fn canonical(addr: u64) -> u64 {
    ((addr << 16).cast_signed() >> 16).cast_unsigned()
}

/// Calls `arch_prctl` without the C library, which would use thread-local storage.
///
/// # Safety
/// As for [`load_guest`].
#[inline(always)]
unsafe fn set_by_syscall(option: i32, base: u64) {
    // Accesses fault with this base too, as they would with the refused one.
    let base = if base < TASK_SIZE_MAX { base } else { 0 };
    // SAFETY: this changes only the base.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") libc::SYS_arch_prctl => _,
            in("rdi") i64::from(option),
            in("rsi") base,
            out("rcx") _, out("r11") _,
            options(nostack),
        );
    }
}

/// # Safety
/// No thread-local variable may be used until [`restore_host`].
#[inline(always)]
pub(super) unsafe fn load_guest(bases: Bases) {
    let fs = canonical(bases.fs);
    let gs = canonical(bases.gs);
    // SAFETY: the host has the instructions that are used. Nothing else in this process uses GS, and comparing it is
    // faster than writing it.
    unsafe {
        if has_instructions() {
            asm!("rdgsbase {0}", "cmp {0}, {1}", "je 2f", "wrgsbase {1}", "2:", out(reg) _, in(reg) gs, options(nostack));
            asm!("wrfsbase {}", in(reg) fs, options(nostack));
            return;
        }
        if GS_BASE.swap(gs, Relaxed) != gs {
            set_by_syscall(ARCH_SET_GS, gs);
        }
        set_by_syscall(ARCH_SET_FS, fs);
    }
}

/// Restores this process's base of FS, and returns the guest's bases, which were `loaded`.
///
/// # Safety
/// `host_fs` must be the result of [`initialize`] on this thread.
#[inline(always)]
pub(super) unsafe fn restore_host(host_fs: u64, loaded: Bases) -> Bases {
    let mut bases = Bases { fs: canonical(loaded.fs), gs: canonical(loaded.gs) };
    // SAFETY: the host has the instructions that are used. Without them, the guest cannot have written a base either.
    unsafe {
        if has_instructions() {
            asm!("rdfsbase {}", "rdgsbase {}", out(reg) bases.fs, out(reg) bases.gs, options(nostack));
            asm!("wrfsbase {}", in(reg) host_fs, options(nostack));
        } else {
            set_by_syscall(ARCH_SET_FS, host_fs);
        }
    }
    bases
}
