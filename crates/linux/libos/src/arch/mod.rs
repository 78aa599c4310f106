//! What differs between the architectures: numbers of calls, registers, layouts of a few structures, signal frames.
//!
//! Invariant: no other file of this crate asks which architecture it is; it asks [`Arch`] for the difference.
//!
//! Not here: what a call does. Calls that only x86-64 has are the same as newer ones with fewer arguments (`call`).

mod numbers;
mod riscv64;
mod x86_64;

pub use numbers::Sys;
pub(crate) use riscv64::TRAMPOLINE as RISCV64_TRAMPOLINE;

use alloc::vec::Vec;
use core::ops::Range;

/// The integer registers of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub struct Regs {
    /// By number. riscv64: `x0` to `x31`. x86-64: as instructions encode them (`rax rcx rdx rbx rsp rbp rsi rdi r8` to
    /// `r15`), then `rflags`, `fs_base`, `gs_base`.
    pub general: [u64; 32],
    /// The next instruction; after a system call, the one behind it.
    pub pc: u64,
    /// Where the instruction begins that made the present system call: going there makes it again.
    pub again: u64,
}

/// An architecture of guests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arch {
    /// RV64GC, with the calls of `asm-generic`.
    Riscv64,
    /// x86-64, without the 32-bit and x32 calls.
    X86_64,
}

/// What of a file `stat` says, before an architecture has laid it out.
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

impl Arch {
    /// The call with this number.
    #[must_use]
    #[inline]
    pub fn call(self, number: u64) -> Option<Sys> {
        let table = match self {
            Self::Riscv64 => &numbers::RISCV64,
            Self::X86_64 => &numbers::X86_64,
        };
        usize::try_from(number).ok().and_then(|number| *table.get(number)?)
    }

    /// `uname -m`.
    #[must_use]
    pub fn machine(self) -> &'static str {
        match self {
            Self::Riscv64 => "riscv64",
            Self::X86_64 => "x86_64",
        }
    }

    /// `e_machine` of its programs.
    pub(crate) fn elf_machine(self) -> u16 {
        match self {
            Self::Riscv64 => 243,
            Self::X86_64 => 62,
        }
    }

    /// `AT_HWCAP`.
    pub(crate) fn hwcap(self) -> u64 {
        match self {
            // The letters I, M, A, F, D and C.
            Self::Riscv64 => "IMAFDC".bytes().fold(0, |bits, letter| bits | 1 << (letter - b'A')),
            // CPUID.1:EDX of the least x86-64: fpu, tsc, cx8, cmov, mmx, fxsr, sse, sse2.
            Self::X86_64 => 1 | 1 << 4 | 1 << 8 | 1 << 15 | 0b111 << 23 | 1 << 26,
        }
    }

    /// What programs may map.
    pub(crate) fn addresses(self) -> Range<u64> {
        match self {
            Self::Riscv64 => 0x1_0000..1 << 38,
            // Below and above is what a native machine needs for itself (`pollux-native`).
            Self::X86_64 => 0x10_0000..0x5000_0000_0000,
        }
    }

    /// Where a program goes that can lie anywhere.
    pub(crate) fn program_start(self) -> u64 {
        match self {
            Self::Riscv64 => (self.addresses().end / 3 * 2) & !0xff_ffff,
            // Within a jump's reach of programs that lie at the bottom.
            Self::X86_64 => 0x4000_0000,
        }
    }

    fn stack_register(self) -> usize {
        match self {
            Self::Riscv64 => riscv64::SP,
            Self::X86_64 => x86_64::RSP,
        }
    }

    /// The number that a call was made with.
    #[inline]
    pub(crate) fn number(self, regs: &Regs) -> u64 {
        match self {
            Self::Riscv64 => regs.general[riscv64::A7],
            Self::X86_64 => regs.general[x86_64::RAX],
        }
    }

    /// Its arguments.
    #[inline]
    pub(crate) fn arguments(self, regs: &Regs) -> [u64; 6] {
        let places = match self {
            Self::Riscv64 => riscv64::ARGUMENTS,
            Self::X86_64 => x86_64::ARGUMENTS,
        };
        places.map(|place| regs.general[place])
    }

    /// Gives a call its result.
    #[inline]
    pub(crate) fn set_result(self, regs: &mut Regs, result: u64) {
        match self {
            Self::Riscv64 => regs.general[riscv64::A0] = result,
            Self::X86_64 => regs.general[x86_64::RAX] = result,
        }
    }

    /// The stack pointer.
    pub(crate) fn stack(self, regs: &Regs) -> u64 {
        regs.general[self.stack_register()]
    }

    /// Sets it.
    pub(crate) fn set_stack(self, regs: &mut Regs, stack: u64) {
        regs.general[self.stack_register()] = stack;
    }

    /// The flags that a program begins with, where there are any.
    pub(crate) fn set_first_flags(self, regs: &mut Regs) {
        if self == Self::X86_64 {
            regs.general[x86_64::FLAGS] = x86_64::FIXED_FLAGS;
        }
    }

    /// Sets the thread pointer.
    pub(crate) fn set_thread_pointer(self, regs: &mut Regs, pointer: u64) {
        match self {
            Self::Riscv64 => regs.general[riscv64::TP] = pointer,
            Self::X86_64 => regs.general[x86_64::FS_BASE] = pointer,
        }
    }

    /// `clone`'s arguments in the order flags, stack, parent's and child's place for the id, thread pointer.
    pub(crate) fn clone_arguments(self, a: [u64; 6]) -> [u64; 5] {
        match self {
            Self::Riscv64 => [a[0], a[1], a[2], a[4], a[3]],
            Self::X86_64 => [a[0], a[1], a[2], a[3], a[4]],
        }
    }

    /// Whether `struct epoll_event` has no gap between its two fields.
    pub(crate) fn packs_epoll_events(self) -> bool {
        self == Self::X86_64
    }

    /// Whether `struct sigaction` has a field for the restorer.
    pub(crate) fn has_restorer(self) -> bool {
        self == Self::X86_64
    }

    /// `struct stat`.
    pub(crate) fn stat(self, stat: &Stat) -> Vec<u8> {
        match self {
            Self::Riscv64 => riscv64::stat(stat),
            Self::X86_64 => x86_64::stat(stat),
        }
    }

    /// Puts a signal frame below `stack` and the registers into the handler. `None`: the stack is not there.
    pub(crate) fn push_frame(
        self,
        memory: &mut dyn FrameMemory,
        regs: &mut Regs,
        stack: u64,
        vectors: &[u8],
        frame: &Frame,
    ) -> Option<()> {
        match self {
            Self::Riscv64 => riscv64::push_frame(memory, regs, stack, vectors, frame),
            Self::X86_64 => x86_64::push_frame(memory, regs, stack, vectors, frame),
        }
    }

    /// Takes the frame that the stack pointer points to back. `None`: there is none.
    pub(crate) fn pop_frame(self, memory: &mut dyn FrameMemory, regs: &Regs) -> Option<Returned> {
        match self {
            Self::Riscv64 => riscv64::pop_frame(memory, regs),
            Self::X86_64 => x86_64::pop_frame(memory, regs),
        }
    }
}
