//! x86-64 register indices.
//!
//! Source: the System V ABI, A.2 (syscall convention).

pub(super) const RAX: usize = 0;
pub(super) const RDX: usize = 2;
pub(super) const RSP: usize = 4;
pub(super) const RSI: usize = 6;
pub(super) const RDI: usize = 7;
pub(super) const FLAGS: usize = 16;
pub(super) const FS_BASE: usize = 17;
pub(super) const GS_BASE: usize = 18;
pub(super) const ARGUMENTS: [usize; 6] = [RDI, RSI, RDX, 10, 8, 9];

/// The reserved bit 1 and IF.
pub(super) const FIXED_FLAGS: u64 = 0x202;
