//! x86-64: registers by number, `struct stat`, the signal frame.
//!
//! Source: the System V ABI, A.2 (calls); Linux, `arch/x86/include/uapi/asm/{stat,sigcontext,ucontext}.h`,
//! `arch/x86/kernel/signal_64.c`.

use super::{Frame, FrameMemory, Regs, Returned, Stat, get_u32, get_u64, put_u32, put_u64};
use alloc::vec;
use alloc::vec::Vec;

pub(super) const RAX: usize = 0;
const RDX: usize = 2;
pub(super) const RSP: usize = 4;
const RSI: usize = 6;
const RDI: usize = 7;
pub(super) const FLAGS: usize = 16;
pub(super) const FS_BASE: usize = 17;
pub(super) const ARGUMENTS: [usize; 6] = [RDI, RSI, RDX, 10, 8, 9];

/// `struct rt_sigframe`: the return address, `ucontext_t`, `siginfo_t`; above it what `xsave` wrote.
const UCONTEXT: usize = 8;
const STACK: usize = UCONTEXT + 16;
const CONTEXT: usize = UCONTEXT + 40;
/// `struct sigcontext` has its registers in this order.
const ORDER: [usize; 16] = [8, 9, 10, 11, 12, 13, 14, 15, RDI, RSI, 5, 3, RDX, RAX, 1, RSP];
const RIP: usize = CONTEXT + 128;
const EFLAGS: usize = CONTEXT + 136;
const SEGMENTS: usize = CONTEXT + 144;
const ERROR: usize = CONTEXT + 152;
const TRAP: usize = CONTEXT + 160;
const OLD_MASK: usize = CONTEXT + 168;
const FAULT_ADDR: usize = CONTEXT + 176;
const VECTORS: usize = CONTEXT + 184;
const MASK: usize = CONTEXT + 256;
const INFO: usize = MASK + 8;
const FRAME_BYTES: usize = INFO + 128;

/// `uc_flags`: there is an `xsave` area, `ss` is saved and restored exactly.
const UC_FLAGS: u64 = 1 | 2 | 4;
/// `cs` 0x33 and `ss` 0x2b, those of programs.
const USER_SEGMENTS: u64 = 0x33 | 0x2b << 48;
/// Flags that a program may set: CF PF AF ZF SF TF DF OF AC.
const USER_FLAGS: u64 = 0x4_0dd5;
/// The bit that is always set, and IF.
pub(super) const FIXED_FLAGS: u64 = 0x202;
/// DF, TF and RF are clear when a handler begins.
const HANDLER_CLEARS: u64 = 1 << 10 | 1 << 8 | 1 << 16;
/// The ABI's red zone.
const RED_ZONE: u64 = 128;

/// Bytes of what `fxsave` writes; the software's part of it begins at 464.
const FXSAVE_BYTES: usize = 512;
const SOFTWARE: usize = 464;
/// There is more than `fxsave` wrote, and behind all of it.
const MAGIC1: u32 = 0x4650_5853;
const MAGIC2: u32 = 0x4650_5845;
/// The largest area that is taken back: AVX-512 and all that Linux knows fit.
const XSAVE_BYTES_MAX: usize = 16 << 10;

/// `struct stat`.
pub(crate) fn stat(s: &Stat) -> Vec<u8> {
    let mut to = vec![0; 144];
    put_u64(&mut to, 0, s.dev);
    put_u64(&mut to, 8, s.ino);
    put_u64(&mut to, 16, u64::from(s.nlink));
    put_u32(&mut to, 24, s.mode);
    put_u32(&mut to, 28, s.uid);
    put_u32(&mut to, 32, s.gid);
    put_u64(&mut to, 40, s.rdev);
    put_u64(&mut to, 48, s.size);
    put_u64(&mut to, 56, 4096);
    put_u64(&mut to, 64, s.blocks);
    for (i, time) in s.times.iter().enumerate() {
        put_u64(&mut to, 72 + 16 * i, time / 1_000_000_000);
        put_u64(&mut to, 80 + 16 * i, time % 1_000_000_000);
    }
    to
}

/// What `xsave` wrote as a frame has it: its size noted in it, and a word behind it.
fn framed(vectors: &[u8]) -> Vec<u8> {
    let mut to = vectors.to_vec();
    if vectors.len() > FXSAVE_BYTES {
        let features = get_u64(vectors, FXSAVE_BYTES);
        put_u32(&mut to, SOFTWARE, MAGIC1);
        put_u32(&mut to, SOFTWARE + 4, vectors.len() as u32 + 4);
        put_u64(&mut to, SOFTWARE + 8, features);
        put_u32(&mut to, SOFTWARE + 16, vectors.len() as u32);
        to.extend_from_slice(&MAGIC2.to_le_bytes());
    }
    to
}

/// Puts a signal frame below `stack` and points the registers at the handler. `None`: the stack is not mapped.
pub(crate) fn push_frame(
    memory: &mut dyn FrameMemory,
    regs: &mut Regs,
    stack: u64,
    vectors: &[u8],
    frame: &Frame,
) -> Option<()> {
    let vectors = framed(vectors);
    let vectors_at = stack.checked_sub(RED_ZONE + vectors.len() as u64)? & !63;
    // As if the handler had been called: 16 bytes aligned before the return address was pushed.
    let at = (vectors_at.checked_sub(FRAME_BYTES as u64)? & !15).checked_sub(8)?;
    let mut to = vec![0; FRAME_BYTES];
    put_u64(&mut to, 0, frame.restorer.unwrap_or(0));
    put_u64(&mut to, UCONTEXT, UC_FLAGS);
    for (i, word) in frame.stack.iter().enumerate() {
        put_u64(&mut to, STACK + 8 * i, *word);
    }
    for (i, register) in ORDER.iter().enumerate() {
        put_u64(&mut to, CONTEXT + 8 * i, regs.general[*register]);
    }
    let [trap, error, addr] = frame.fault;
    let words = [
        (RIP, regs.pc),
        (EFLAGS, regs.general[FLAGS]),
        (SEGMENTS, USER_SEGMENTS),
        (ERROR, error),
        (TRAP, trap),
        (OLD_MASK, frame.mask),
        (FAULT_ADDR, addr),
        (VECTORS, if vectors.is_empty() { 0 } else { vectors_at }),
        (MASK, frame.mask),
    ];
    words.iter().for_each(|&(at, word)| put_u64(&mut to, at, word));
    to[INFO..INFO + 128].copy_from_slice(&frame.info);
    memory.put(vectors_at, &vectors)?;
    memory.put(at, &to)?;
    regs.general[RSP] = at;
    regs.general[RDI] = u64::from(frame.signal);
    regs.general[RSI] = at + INFO as u64;
    regs.general[RDX] = at + UCONTEXT as u64;
    regs.general[RAX] = 0;
    regs.general[FLAGS] &= !HANDLER_CLEARS;
    regs.pc = frame.handler;
    Some(())
}

/// Reads the signal frame at the stack pointer. `None`: it is not mapped.
pub(crate) fn pop_frame(memory: &mut dyn FrameMemory, regs: &Regs) -> Option<Returned> {
    // `ret` has taken the return address.
    let from = memory.get(regs.general[RSP].checked_sub(8)?, FRAME_BYTES)?;
    let mut back = Regs { general: regs.general, pc: get_u64(&from, RIP), again: 0 };
    for (i, register) in ORDER.iter().enumerate() {
        back.general[*register] = get_u64(&from, CONTEXT + 8 * i);
    }
    back.general[FLAGS] = get_u64(&from, EFLAGS) & USER_FLAGS | FIXED_FLAGS;
    let stack = [0, 8, 16].map(|at| get_u64(&from, STACK + at));
    let vectors = match get_u64(&from, VECTORS) {
        0 => Vec::new(),
        at => {
            let legacy = memory.get(at, FXSAVE_BYTES)?;
            let bytes = get_u32(&legacy, SOFTWARE + 16) as usize;
            match get_u32(&legacy, SOFTWARE) == MAGIC1 && (FXSAVE_BYTES..XSAVE_BYTES_MAX).contains(&bytes) {
                true => memory.get(at, bytes)?,
                false => legacy,
            }
        }
    };
    Some(Returned { regs: back, vectors, mask: get_u64(&from, MASK), stack })
}
