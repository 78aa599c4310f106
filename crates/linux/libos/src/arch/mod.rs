//! The x86-64 Linux ABI: syscall numbers, registers, the address space, `struct stat` and signal frames.
//!
//! Not here: what a syscall does (`call`).

mod numbers;
mod x86_64;

pub use numbers::Sys;
pub(crate) use x86_64::{pop_frame, push_frame, stat};

use alloc::vec::Vec;
use core::ops::Range;

/// `uname -m`.
pub(crate) const MACHINE: &str = "x86_64";
/// `AT_HWCAP`: CPUID.1:EDX of the baseline x86-64 (fpu, tsc, cx8, cmov, mmx, fxsr, sse, sse2).
pub(crate) const HWCAP: u64 = 1 | 1 << 4 | 1 << 8 | 1 << 15 | 0b111 << 23 | 1 << 26;
/// What programs may map. The native machine (`pollux-native`) uses the addresses below and above.
pub(crate) const ADDRESSES: Range<u64> = 0x10_0000..0x5000_0000_0000;
/// Where a position-independent executable is loaded: within a jump's reach of executables at fixed addresses.
pub(crate) const PIE_BASE: u64 = 0x4000_0000;

/// The integer registers of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub struct Regs {
    /// In the order in which instructions encode them (`rax rcx rdx rbx rsp rbp rsi rdi r8` to `r15`), then `rflags`,
    /// `fs_base`, `gs_base`. The rest is unused.
    pub general: [u64; 32],
    /// The next instruction; after a system call, the one behind it.
    pub pc: u64,
    /// Where the instruction begins that made the present system call: going there makes it again.
    pub again: u64,
}

/// What of a file `stat` says, before it is laid out as `struct stat`.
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
    /// Accessed, modified, changed, in nanoseconds since 1970.
    pub(crate) times: [u64; 3],
}

/// What goes into a signal frame besides registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Frame {
    /// The handler.
    pub(crate) handler: u64,
    /// Where it returns to, if the program says so (`SA_RESTORER`).
    pub(crate) restorer: Option<u64>,
    pub(crate) signal: u32,
    /// `siginfo_t`.
    pub(crate) info: [u8; 128],
    /// The mask to return to.
    pub(crate) mask: u64,
    /// `stack_t` as it was.
    pub(crate) stack: [u64; 3],
    /// What a fault says: trap number, error code, address.
    pub(crate) fault: [u64; 3],
}

/// What a signal frame gives back.
pub(crate) struct Returned {
    pub(crate) regs: Regs,
    pub(crate) vectors: Vec<u8>,
    pub(crate) mask: u64,
    pub(crate) stack: [u64; 3],
}

/// Memory as the code of signal frames needs it: `None` if the guest has not mapped it.
pub(crate) trait FrameMemory {
    fn get(&mut self, addr: u64, len: usize) -> Option<Vec<u8>>;
    fn put(&mut self, addr: u64, bytes: &[u8]) -> Option<()>;
}

/// Little-endian numbers at places of a structure.
pub(crate) fn put_u64(to: &mut [u8], at: usize, value: u64) {
    if let Some(place) = to.get_mut(at..at + 8) {
        place.copy_from_slice(&value.to_le_bytes());
    }
}

/// See [`put_u64`].
pub(crate) fn put_u32(to: &mut [u8], at: usize, value: u32) {
    if let Some(place) = to.get_mut(at..at + 4) {
        place.copy_from_slice(&value.to_le_bytes());
    }
}

/// Zero where there is nothing.
pub(crate) fn get_u64(from: &[u8], at: usize) -> u64 {
    from.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Zero where there is nothing.
pub(crate) fn get_u32(from: &[u8], at: usize) -> u32 {
    from.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

impl Regs {
    /// The registers with which a program starts.
    pub(crate) fn at_entry(pc: u64, stack: u64) -> Self {
        let mut regs = Self { pc, ..Self::default() };
        regs.set_stack(stack);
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

    pub(crate) fn stack(&self) -> u64 {
        self.general[x86_64::RSP]
    }

    pub(crate) fn set_stack(&mut self, stack: u64) {
        self.general[x86_64::RSP] = stack;
    }

    pub(crate) fn set_thread_pointer(&mut self, pointer: u64) {
        self.general[x86_64::FS_BASE] = pointer;
    }
}
