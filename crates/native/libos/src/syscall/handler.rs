//! The types behind the syscall table: typed arguments, handlers and levels of support.

use super::context::{SyscallContext, SyscallResult};
use crate::abi::Errno;

/// How completely the library OS implements a syscall.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Support {
    /// As its manual page says.
    Full,
    /// With the differences that the text describes.
    Partial(&'static str),
    /// Always fails with this error, for this reason.
    Refused(Errno, &'static str),
}

/// One row of the syscall table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyscallInfo {
    /// The number on x86-64.
    pub number: u32,
    /// The name of the number's constant, such as `__NR_read`.
    pub(super) constant: &'static str,
    /// The level of support.
    pub support: Support,
}

impl SyscallInfo {
    /// Returns the name that `strace` prints.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.constant.trim_start_matches("__NR_")
    }
}

/// A type for a syscall argument. As in Linux, an argument of 32 bits ignores the upper half of its register.
pub(super) trait Argument {
    fn from_register(value: u64) -> Self;
}

macro_rules! integer_arguments {
    ($($integer:ty)*) => {$(
        impl Argument for $integer {
            fn from_register(value: u64) -> Self {
                value as Self
            }
        }
    )*};
}

integer_arguments!(u16 u32 i32 u64 i64);

/// A method of [`SyscallContext`] whose parameters are the syscall's arguments, in order.
pub(super) trait Handler<'a, Arguments> {
    fn call(self, context: &mut SyscallContext<'a>, registers: [u64; 6]) -> SyscallResult;
}

macro_rules! handlers {
    ($([$($argument:ident $index:literal)*])*) => {$(
        impl<'a, Method, $($argument: Argument),*> Handler<'a, ($($argument,)*)> for Method
        where
            Method: FnOnce(&mut SyscallContext<'a>, $($argument),*) -> SyscallResult,
        {
            #[inline]
            fn call(self, context: &mut SyscallContext<'a>, _registers: [u64; 6]) -> SyscallResult {
                self(context, $($argument::from_register(_registers[$index])),*)
            }
        }
    )*};
}

handlers!([] [A 0] [A 0 B 1] [A 0 B 1 C 2] [A 0 B 1 C 2 D 3] [A 0 B 1 C 2 D 3 E 4] [A 0 B 1 C 2 D 3 E 4 F 5]);

impl<'a, Method: FnOnce(&mut SyscallContext<'a>, [u64; 6]) -> SyscallResult> Handler<'a, [u64; 6]> for Method {
    fn call(self, context: &mut SyscallContext<'a>, registers: [u64; 6]) -> SyscallResult {
        self(context, registers)
    }
}

/// Defines `SYSCALLS` and `call_handler`. A *probed* syscall is refused without a report.
macro_rules! syscall_table {
    (@support) => { Support::Full };
    (@support $note:literal) => { Support::Partial($note) };
    (
        implemented { $($number:ident => $handler:ident $(, $note:literal)?;)* }
        probed { $($probe_errno:ident, $probe_reason:literal: $($probed:ident)*;)* }
        refused { $($errno:ident, $reason:literal: $($refused:ident)*;)* }
    ) => {
        /// Every syscall that Linux defines for x86-64.
        pub const SYSCALLS: &[SyscallInfo] = &[
            $(SyscallInfo {
                number: general::$number,
                constant: stringify!($number),
                support: syscall_table!(@support $($note)?),
            },)*
            $($(SyscallInfo {
                number: general::$probed,
                constant: stringify!($probed),
                support: Support::Refused(Errno::$probe_errno, $probe_reason),
            },)*)*
            $($(SyscallInfo {
                number: general::$refused,
                constant: stringify!($refused),
                support: Support::Refused(Errno::$errno, $reason),
            },)*)*
        ];

        #[deny(unreachable_patterns)]
        pub(super) fn call_handler(context: &mut SyscallContext<'_>, number: u32, args: [u64; 6]) -> SyscallResult {
            match number {
                $(general::$number => Handler::call(SyscallContext::$handler, context, args),)*
                $($(general::$probed)|* => Err(Errno::$probe_errno.into()),)*
                $($(general::$refused)|* => Err(context.refuse("", Errno::$errno).into()),)*
                _ => Err(context.refuse("", Errno::ENOSYS).into()),
            }
        }
    };
}

pub(super) use syscall_table;
