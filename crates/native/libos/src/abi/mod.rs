//! The x86-64 Linux ABI: error numbers, registers, address space layout, `struct stat` and signal frames.

use core::ops::Range;
use serde::{Deserialize, Serialize};

pub(crate) mod core_file;
pub(crate) mod signal_frame;
pub(crate) mod stat;
pub(crate) mod time;
mod x86_64;

pub(crate) use crate::errno::Errno;
pub(crate) use stat::Stat;

/// Defines structures that are copied to or from guest memory.
///
/// The structures of `linux-raw-sys` cannot be converted to bytes without `unsafe`, so each one is repeated here with
/// explicit padding. `= path` names the original, and the build checks that the sizes agree.
macro_rules! abi_structs {
    ($($(#[$meta:meta])* struct $name:ident $(= $original:ty)? { $($(#[$doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, zerocopy::FromBytes, zerocopy::IntoBytes, zerocopy::Immutable)]
        #[repr(C)]
        pub(crate) struct $name {
            $($(#[$doc])* pub(crate) $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                zerocopy::FromZeros::new_zeroed()
            }
        }

        $(const _: () = assert!(size_of::<$name>() == size_of::<$original>());)?
    )*};
}

/// Defines a set of flags whose names and values are those of a module of `linux-raw-sys`.
macro_rules! abi_flags {
    ($($(#[$meta:meta])* struct $name:ident: $module:ident { $($flag:ident)* })*) => {$(
        bitflags::bitflags! {
            $(#[$meta])*
            #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
            pub(crate) struct $name: u32 {
                $(const $flag = linux_raw_sys::$module::$flag;)*
            }
        }

        impl $name {
            /// Fails with `EINVAL` if any other bit is set.
            #[allow(dead_code, reason = "Linux ignores unknown bits in some flags")]
            pub(crate) fn parse(bits: u32) -> Result<Self, $crate::abi::Errno> {
                Self::from_bits(bits).ok_or($crate::abi::Errno::EINVAL)
            }
        }
    )*};
}

pub(crate) use {abi_flags, abi_structs};

/// `uname -r` and `uname -v`.
pub(crate) const KERNEL_RELEASE: &str = "6.1.0-pollux";
pub(crate) const KERNEL_VERSION: &str = "#1 SMP PREEMPT_DYNAMIC";
/// `uname -m`.
pub(crate) const MACHINE: &str = "x86_64";
/// `AT_HWCAP`: CPUID.1:EDX of the baseline x86-64 (fpu, tsc, cx8, cmov, mmx, fxsr, sse, sse2).
pub(crate) const HWCAP: u64 = 1 | 1 << 4 | 1 << 8 | 1 << 15 | 0b111 << 23 | 1 << 26;
/// The addresses that the guest may map, apart from [`RESERVED_ADDRESSES`]. A backend may use those below and above.
pub const USER_ADDRESSES: Range<u64> = 0x10_0000..0x7ef0_0000_0000;
/// The addresses among [`USER_ADDRESSES`] that belong to the backend. Linux loads executables there, so programs with a
/// fixed layout, such as those built with a sanitizer, avoid them.
pub const RESERVED_ADDRESSES: Range<u64> = 0x5500_0000_0000..0x5680_0000_0000;
/// Load address of position-independent executables, within a 32-bit jump of fixed-address executables.
pub(crate) const PIE_BASE: u64 = 0x4000_0000;

/// The integer registers of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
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

    pub(crate) fn thread_pointer(&self) -> u64 {
        self.general[x86_64::FS_BASE]
    }

    pub(crate) fn set_thread_pointer(&mut self, pointer: u64) {
        self.general[x86_64::FS_BASE] = pointer;
    }

    pub(crate) fn gs_base(&self) -> u64 {
        self.general[x86_64::GS_BASE]
    }

    pub(crate) fn set_gs_base(&mut self, base: u64) {
        self.general[x86_64::GS_BASE] = base;
    }
}
