//! The x86-64 Linux ABI: syscall numbers, registers, address space layout, `struct stat` and signal frames.

mod numbers;
mod x86_64;

pub use numbers::Sys;
pub(crate) use x86_64::{encode_stat, pop_frame, push_frame};

use alloc::vec::Vec;
use core::ops::Range;

/// `uname -m`.
pub(crate) const MACHINE: &str = "x86_64";
/// `AT_HWCAP`: CPUID.1:EDX of the baseline x86-64 (fpu, tsc, cx8, cmov, mmx, fxsr, sse, sse2).
pub(crate) const HWCAP: u64 = 1 | 1 << 4 | 1 << 8 | 1 << 15 | 0b111 << 23 | 1 << 26;
/// Addresses that the guest may map. `pollux-native` uses the addresses below and above.
pub(crate) const USER_ADDRESSES: Range<u64> = 0x10_0000..0x5000_0000_0000;
/// Load address of position-independent executables, within a 32-bit jump of fixed-address executables.
pub(crate) const PIE_BASE: u64 = 0x4000_0000;

/// The integer registers of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub struct Regs {
    /// The general registers in encoding order (`rax rcx rdx rbx rsp rbp rsi rdi r8` to `r15`), then
    /// `rflags`, `fs_base` and `gs_base`. The rest is unused.
    pub general: [u64; 32],
    /// Address of the next instruction.
    pub pc: u64,
    /// Address of the current syscall instruction. Resuming there restarts the syscall.
    pub restart_pc: u64,
}

/// File attributes, before encoding as `struct stat`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stat {
    pub(crate) dev: u64,
    pub(crate) ino: u64,
    pub(crate) mode: u32,
    pub(crate) nlink: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) rdev: u64,
    pub(crate) size: u64,
    pub(crate) blocks: u64,
    /// atime, mtime and ctime, in nanoseconds since the Unix epoch.
    pub(crate) times: [u64; 3],
}

/// The contents of a signal frame other than registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SignalFrame {
    pub(crate) handler: u64,
    /// Return address of the handler (`SA_RESTORER`).
    pub(crate) restorer: Option<u64>,
    pub(crate) signal: u32,
    /// `siginfo_t`.
    pub(crate) info: [u8; 128],
    /// Signal mask to restore.
    pub(crate) mask: u64,
    /// The `stack_t` to restore.
    pub(crate) alt_stack: [u64; 3],
    /// Trap number, error code and fault address.
    pub(crate) fault: [u64; 3],
}

/// The state that `rt_sigreturn` restores from a signal frame.
pub(crate) struct RestoredContext {
    pub(crate) regs: Regs,
    pub(crate) fpstate: Vec<u8>,
    pub(crate) mask: u64,
    pub(crate) alt_stack: [u64; 3],
}

/// Guest memory access for signal frames. Methods return `None` for unmapped memory.
pub(crate) trait FrameMemory {
    fn read_frame(&mut self, addr: u64, len: usize) -> Option<Vec<u8>>;
    fn write_frame(&mut self, addr: u64, bytes: &[u8]) -> Option<()>;
}

/// Writes a little-endian value at offset `at`, if it is in bounds.
pub(crate) fn put_u64(to: &mut [u8], at: usize, value: u64) {
    if let Some(field) = to.get_mut(at..at + 8) {
        field.copy_from_slice(&value.to_le_bytes());
    }
}

pub(crate) fn put_u32(to: &mut [u8], at: usize, value: u32) {
    if let Some(field) = to.get_mut(at..at + 4) {
        field.copy_from_slice(&value.to_le_bytes());
    }
}

/// Reads a little-endian value at offset `at`, or 0 if out of bounds.
pub(crate) fn get_u64(from: &[u8], at: usize) -> u64 {
    from.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Reads a little-endian value at offset `at`, or 0 if out of bounds.
pub(crate) fn get_u32(from: &[u8], at: usize) -> u32 {
    from.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

impl Regs {
    /// Returns the initial registers of a program.
    pub(crate) fn at_entry(pc: u64, stack: u64) -> Self {
        let mut regs = Self { pc, ..Self::default() };
        regs.set_stack_pointer(stack);
        regs.general[x86_64::FLAGS] = x86_64::FIXED_FLAGS;
        regs
    }

    #[inline]
    pub(crate) fn syscall_number(&self) -> u64 {
        self.general[x86_64::RAX]
    }

    #[inline]
    pub(crate) fn arguments(&self) -> [u64; 6] {
        x86_64::ARGUMENTS.map(|register| self.general[register])
    }

    #[inline]
    pub(crate) fn set_result(&mut self, result: u64) {
        self.general[x86_64::RAX] = result;
    }

    pub(crate) fn stack_pointer(&self) -> u64 {
        self.general[x86_64::RSP]
    }

    pub(crate) fn set_stack_pointer(&mut self, stack: u64) {
        self.general[x86_64::RSP] = stack;
    }

    pub(crate) fn set_thread_pointer(&mut self, pointer: u64) {
        self.general[x86_64::FS_BASE] = pointer;
    }
}
