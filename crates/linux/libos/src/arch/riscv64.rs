//! riscv64: registers by number, `struct stat`, the signal frame.
//!
//! Source: the ELF psABI (registers); Linux, `arch/riscv/include/uapi/asm/{ptrace,sigcontext,ucontext}.h`,
//! `asm-generic/stat.h`.

use super::{Frame, FrameMemory, Regs, Returned, Stat, get_u32, get_u64, put_u32, put_u64};
use alloc::vec;
use alloc::vec::Vec;

const RA: usize = 1;
pub(super) const SP: usize = 2;
pub(super) const TP: usize = 4;
pub(super) const A0: usize = 10;
pub(super) const A7: usize = 17;
pub(super) const ARGUMENTS: [usize; 6] = [10, 11, 12, 13, 14, 15];

/// Where a handler returns to: `li a7, 139; ecall`, which is `rt_sigreturn`. Linux has it in the vDSO.
pub(crate) const TRAMPOLINE: [u8; 8] = [0x93, 0x08, 0xb0, 0x08, 0x73, 0, 0, 0];
/// The page of [`TRAMPOLINE`]: the last one that programs may map.
const TRAMPOLINE_PAGE: u64 = (1 << 38) - 4096;

/// `struct rt_sigframe`: `siginfo_t`, then `ucontext_t` with flags, link, stack, mask, and at 176 the registers.
const UCONTEXT: usize = 128;
const STACK: usize = UCONTEXT + 16;
const MASK: usize = UCONTEXT + 40;
const REGISTERS: usize = UCONTEXT + 176;
const VECTORS: usize = REGISTERS + 256;
/// With `f0` to `f31`, `fcsr`, and room for quad precision.
const FRAME_BYTES: usize = VECTORS + 528;
/// Bytes of `f0` to `f31` and `fcsr`.
const VECTOR_BYTES: usize = 264;

pub(super) fn stat(s: &Stat) -> Vec<u8> {
    let mut to = vec![0; 128];
    put_u64(&mut to, 0, s.dev);
    put_u64(&mut to, 8, s.ino);
    put_u32(&mut to, 16, s.mode);
    put_u32(&mut to, 20, s.nlink);
    put_u32(&mut to, 24, s.uid);
    put_u32(&mut to, 28, s.gid);
    put_u64(&mut to, 32, s.rdev);
    put_u64(&mut to, 48, s.size);
    put_u32(&mut to, 56, 4096);
    put_u64(&mut to, 64, s.blocks);
    for (i, time) in s.times.iter().enumerate() {
        put_u64(&mut to, 72 + 16 * i, time / 1_000_000_000);
        put_u64(&mut to, 80 + 16 * i, time % 1_000_000_000);
    }
    to
}

pub(super) fn push_frame(
    memory: &mut dyn FrameMemory,
    regs: &mut Regs,
    stack: u64,
    vectors: &[u8],
    frame: &Frame,
) -> Option<()> {
    let at = stack.checked_sub(FRAME_BYTES as u64)? & !15;
    let mut to = vec![0; FRAME_BYTES];
    to[..128].copy_from_slice(&frame.info);
    for (i, word) in frame.stack.iter().enumerate() {
        put_u64(&mut to, STACK + 8 * i, *word);
    }
    put_u64(&mut to, MASK, frame.mask);
    put_u64(&mut to, REGISTERS, regs.pc);
    for (i, register) in regs.general.iter().enumerate().skip(1) {
        put_u64(&mut to, REGISTERS + 8 * i, *register);
    }
    let vectors = vectors.get(..VECTOR_BYTES.min(vectors.len()))?;
    to[VECTORS..VECTORS + vectors.len()].copy_from_slice(vectors);
    memory.put(at, &to)?;
    regs.general[RA] = TRAMPOLINE_PAGE;
    regs.general[SP] = at;
    regs.general[A0] = u64::from(frame.signal);
    regs.general[A0 + 1] = at;
    regs.general[A0 + 2] = at + UCONTEXT as u64;
    regs.pc = frame.handler;
    Some(())
}

pub(super) fn pop_frame(memory: &mut dyn FrameMemory, regs: &Regs) -> Option<Returned> {
    let from = memory.get(regs.general[SP], FRAME_BYTES)?;
    let mut back = Regs { pc: get_u64(&from, REGISTERS), ..Regs::default() };
    for (i, register) in back.general.iter_mut().enumerate().skip(1) {
        *register = get_u64(&from, REGISTERS + 8 * i);
    }
    let mut vectors = from[VECTORS..VECTORS + VECTOR_BYTES].to_vec();
    // `fcsr` has eight bits.
    let fcsr = get_u32(&vectors, 256) & 0xff;
    put_u64(&mut vectors, 256, u64::from(fcsr));
    let stack = [0, 8, 16].map(|at| get_u64(&from, STACK + at));
    Some(Returned { regs: back, vectors, mask: get_u64(&from, MASK), stack })
}
