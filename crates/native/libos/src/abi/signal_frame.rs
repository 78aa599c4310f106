//! The frame that a signal handler receives on x86-64.
//!
//! Source: Linux, `arch/x86/include/uapi/asm/{sigcontext,ucontext}.h`; sigreturn(2).

use super::{Regs, abi_structs};
use crate::abi::x86_64::{FIXED_FLAGS, FLAGS, RAX, RDI, RDX, RSI, RSP};
use alloc::vec::Vec;
use linux_raw_sys::general;
use zerocopy::{FromBytes, IntoBytes};

/// The index in [`Regs::general`] of each register of `struct sigcontext`: `r8` to `r15`, `rdi rsi rbp rbx rdx rax rcx
/// rsp`.
const SIGCONTEXT_ORDER: [usize; 16] = [8, 9, 10, 11, 12, 13, 14, 15, RDI, RSI, 5, 3, RDX, RAX, 1, RSP];
/// `UC_FP_XSTATE`, `UC_SIGCONTEXT_SS` and `UC_STRICT_RESTORE_SS`.
const UC_FLAGS: u64 = 1 | 2 | 4;
/// `cs`, `gs`, `fs` and `ss` in user mode.
const USER_SEGMENTS: [u16; 4] = [0x33, 0, 0, 0x2b];
/// Flags that a program may set: CF PF AF ZF SF TF DF OF AC.
const USER_FLAGS: u64 = 0x4_0dd5;
/// DF, TF and RF.
const FLAGS_CLEARED_FOR_HANDLER: u64 = 1 << 10 | 1 << 8 | 1 << 16;
/// The bytes below the stack pointer that a function may use (System V ABI, 3.2.2).
pub(crate) const RED_ZONE: u64 = 128;
const FP_XSTATE_MAGIC1: u32 = 0x4650_5853;
const FP_XSTATE_MAGIC2: u32 = 0x4650_5845;
/// The largest `xsave` area that `rt_sigreturn` accepts. It covers every component that Linux supports.
const MAX_XSAVE_BYTES: usize = 16 << 10;

abi_structs! {
    /// `siginfo_t`. The meaning of `fields` depends on the signal and the code.
    struct RawSigInfo = general::siginfo {
        signal: u32,
        errno: i32,
        code: i32,
        padding: u32,
        fields: [u64; 4],
        unused: [u64; 10],
    }

    /// `stack_t`.
    #[derive(serde::Serialize, serde::Deserialize)]
    struct AltStack = general::sigaltstack {
        base: u64,
        flags: u32,
        padding: u32,
        size: u64,
    }

    /// `struct rt_sigframe`, with its `ucontext` and `sigcontext` inlined.
    struct SignalFrame {
        return_address: u64,
        context_flags: u64,
        link: u64,
        alt_stack: AltStack,
        general: [u64; 16],
        rip: u64,
        rflags: u64,
        segments: [u16; 4],
        error_code: u64,
        trap_number: u64,
        old_mask: u64,
        fault_addr: u64,
        fpstate_addr: u64,
        reserved: [u64; 8],
        mask: u64,
        info: RawSigInfo,
    }

    /// The `fxsave` area. Its last bytes are free for software, and Linux describes the `xsave` area there.
    struct FxsaveArea {
        registers: [u64; 58],
        magic: u32,
        extended_size: u32,
        features: u64,
        xsave_size: u32,
        padding: [u32; 7],
    }
}

impl FxsaveArea {
    /// Returns the size of the whole saved state that starts with this area.
    pub(crate) fn total_size(&self) -> usize {
        let size = self.xsave_size as usize;
        let is_extended = self.magic == FP_XSTATE_MAGIC1 && (size_of::<Self>()..MAX_XSAVE_BYTES).contains(&size);
        if is_extended { size } else { size_of::<Self>() }
    }
}

/// Adds the sizes and magic numbers that a signal frame needs to an `xsave` area.
pub(crate) fn frame_fpstate(mut fpstate: Vec<u8>) -> Vec<u8> {
    let xsave_size = fpstate.len() as u32;
    if let Ok((area, header)) = FxsaveArea::read_from_prefix(&fpstate)
        && let Ok((features, _)) = u64::read_from_prefix(header)
    {
        let area = FxsaveArea { magic: FP_XSTATE_MAGIC1, extended_size: xsave_size + 4, features, xsave_size, ..area };
        fpstate[..size_of::<FxsaveArea>()].copy_from_slice(area.as_bytes());
        fpstate.extend(FP_XSTATE_MAGIC2.to_le_bytes());
    }
    fpstate
}

impl SignalFrame {
    /// Returns a frame that saves `regs`.
    pub(crate) fn saving(regs: &Regs) -> Self {
        Self {
            context_flags: UC_FLAGS,
            general: SIGCONTEXT_ORDER.map(|register| regs.general[register]),
            rip: regs.pc,
            rflags: regs.general[FLAGS],
            segments: USER_SEGMENTS,
            ..Self::default()
        }
    }

    /// Returns the addresses of a frame and of its floating-point state below `stack`.
    pub(crate) fn place(stack: u64, fpstate_bytes: usize) -> Option<(u64, u64)> {
        let fpstate_addr = stack.checked_sub(fpstate_bytes as u64)? & !63;
        // Align as after a `call`: to 16 bytes before the return address is pushed.
        Some(((fpstate_addr.checked_sub(size_of::<Self>() as u64)? & !15).checked_sub(8)?, fpstate_addr))
    }

    /// Sets `regs` to call `handler` with this frame, which is at `addr`.
    pub(crate) fn enter(&self, regs: &mut Regs, addr: u64, handler: u64) {
        regs.general[RSP] = addr;
        regs.general[RDI] = self.info.signal.into();
        regs.general[RSI] = addr + core::mem::offset_of!(Self, info) as u64;
        regs.general[RDX] = addr + core::mem::offset_of!(Self, context_flags) as u64;
        regs.general[RAX] = 0;
        regs.general[FLAGS] &= !FLAGS_CLEARED_FOR_HANDLER;
        regs.pc = handler;
    }

    /// Loads the saved registers into `regs`.
    pub(crate) fn restore(&self, regs: &mut Regs) {
        for (&register, value) in SIGCONTEXT_ORDER.iter().zip(self.general) {
            regs.general[register] = value;
        }
        regs.general[FLAGS] = self.rflags & USER_FLAGS | FIXED_FLAGS;
        regs.pc = self.rip;
        regs.restart_pc = 0;
    }
}

impl AltStack {
    pub(crate) const DISABLED: Self = Self { base: 0, flags: general::SS_DISABLE, padding: 0, size: 0 };

    /// Returns whether the stack pointer `sp` is within this stack.
    pub(crate) fn contains(&self, sp: u64) -> bool {
        sp > self.base && sp - self.base <= self.size
    }

    /// Returns whether a thread with this stack pointer runs on this stack. `SS_AUTODISARM` means that it cannot.
    pub(crate) fn is_in_use(&self, sp: u64) -> bool {
        self.flags & general::SS_AUTODISARM == 0 && self.contains(sp)
    }
}
