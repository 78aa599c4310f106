//! x86-64 register indices, and the layouts of `struct stat` and of signal frames.
//!
//! Source: the System V ABI, A.2 (syscall convention); Linux, `arch/x86/include/uapi/asm/{stat,sigcontext,ucontext}.h`,
//! `arch/x86/kernel/signal_64.c`.

use super::{FrameMemory, Regs, RestoredContext, SignalFrame, Stat, get_u32, get_u64, put_u32, put_u64};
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

/// Offsets in `struct rt_sigframe`: return address, `ucontext_t`, `siginfo_t`. The `xsave` area lies above
/// it.
const UCONTEXT: usize = 8;
const STACK: usize = UCONTEXT + 16;
const CONTEXT: usize = UCONTEXT + 40;
/// Register order in `struct sigcontext`.
const SIGCONTEXT_ORDER: [usize; 16] = [8, 9, 10, 11, 12, 13, 14, 15, RDI, RSI, 5, 3, RDX, RAX, 1, RSP];
const RIP: usize = CONTEXT + 128;
const EFLAGS: usize = CONTEXT + 136;
const SEGMENTS: usize = CONTEXT + 144;
const ERROR: usize = CONTEXT + 152;
const TRAP: usize = CONTEXT + 160;
const OLD_MASK: usize = CONTEXT + 168;
const FAULT_ADDR: usize = CONTEXT + 176;
const FPSTATE: usize = CONTEXT + 184;
const MASK: usize = CONTEXT + 256;
const INFO: usize = MASK + 8;
const FRAME_BYTES: usize = INFO + 128;

/// `uc_flags`: an `xsave` area is present, and `ss` is saved and strictly restored.
const UC_FLAGS: u64 = 1 | 2 | 4;
/// User-mode `cs` (0x33) and `ss` (0x2b).
const USER_SEGMENTS: u64 = 0x33 | 0x2b << 48;
/// Flags that a program may set: CF PF AF ZF SF TF DF OF AC.
const USER_FLAGS: u64 = 0x4_0dd5;
/// The reserved bit 1 and IF.
pub(super) const FIXED_FLAGS: u64 = 0x202;
/// DF, TF and RF.
const FLAGS_CLEARED_FOR_HANDLER: u64 = 1 << 10 | 1 << 8 | 1 << 16;
const RED_ZONE: u64 = 128;

/// Size of the `fxsave` area. Its software-reserved bytes start at offset 464.
const FXSAVE_BYTES: usize = 512;
const SW_RESERVED: usize = 464;
/// `FP_XSTATE_MAGIC1` marks an extended area, and `FP_XSTATE_MAGIC2` follows it.
const MAGIC1: u32 = 0x4650_5853;
const MAGIC2: u32 = 0x4650_5845;
/// Largest `xsave` area accepted on return. It covers AVX-512 and every component that Linux supports.
const MAX_XSAVE_BYTES: usize = 16 << 10;

/// Encodes a `struct stat`.
pub(crate) fn encode_stat(s: &Stat) -> Vec<u8> {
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

/// Adds the size fields and magic numbers that a signal frame needs to an `xsave` area.
fn encode_fpstate(fpstate: &[u8]) -> Vec<u8> {
    let mut to = fpstate.to_vec();
    if fpstate.len() > FXSAVE_BYTES {
        let features = get_u64(fpstate, FXSAVE_BYTES);
        put_u32(&mut to, SW_RESERVED, MAGIC1);
        put_u32(&mut to, SW_RESERVED + 4, fpstate.len() as u32 + 4);
        put_u64(&mut to, SW_RESERVED + 8, features);
        put_u32(&mut to, SW_RESERVED + 16, fpstate.len() as u32);
        to.extend_from_slice(&MAGIC2.to_le_bytes());
    }
    to
}

/// Pushes a signal frame below `stack` and redirects the registers to the handler. Returns `None` if the
/// stack is unmapped.
pub(crate) fn push_frame(
    memory: &mut dyn FrameMemory,
    regs: &mut Regs,
    stack: u64,
    fpstate: &[u8],
    frame: &SignalFrame,
) -> Option<()> {
    let fpstate = encode_fpstate(fpstate);
    let fpstate_addr = stack.checked_sub(RED_ZONE + fpstate.len() as u64)? & !63;
    // Align as after a `call`: to 16 bytes before the return address is pushed.
    let at = (fpstate_addr.checked_sub(FRAME_BYTES as u64)? & !15).checked_sub(8)?;
    let mut to = vec![0; FRAME_BYTES];
    put_u64(&mut to, 0, frame.restorer.unwrap_or(0));
    put_u64(&mut to, UCONTEXT, UC_FLAGS);
    for (i, word) in frame.alt_stack.iter().enumerate() {
        put_u64(&mut to, STACK + 8 * i, *word);
    }
    for (i, register) in SIGCONTEXT_ORDER.iter().enumerate() {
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
        (FPSTATE, if fpstate.is_empty() { 0 } else { fpstate_addr }),
        (MASK, frame.mask),
    ];
    words.iter().for_each(|&(at, word)| put_u64(&mut to, at, word));
    to[INFO..INFO + 128].copy_from_slice(&frame.info);
    memory.write_frame(fpstate_addr, &fpstate)?;
    memory.write_frame(at, &to)?;
    regs.general[RSP] = at;
    regs.general[RDI] = u64::from(frame.signal);
    regs.general[RSI] = at + INFO as u64;
    regs.general[RDX] = at + UCONTEXT as u64;
    regs.general[RAX] = 0;
    regs.general[FLAGS] &= !FLAGS_CLEARED_FOR_HANDLER;
    regs.pc = frame.handler;
    Some(())
}

/// Reads the signal frame at the stack pointer. Returns `None` if it is unmapped.
pub(crate) fn pop_frame(memory: &mut dyn FrameMemory, regs: &Regs) -> Option<RestoredContext> {
    // `ret` has already popped the return address.
    let from = memory.read_frame(regs.general[RSP].checked_sub(8)?, FRAME_BYTES)?;
    let mut restored = Regs { general: regs.general, pc: get_u64(&from, RIP), restart_pc: 0 };
    for (i, register) in SIGCONTEXT_ORDER.iter().enumerate() {
        restored.general[*register] = get_u64(&from, CONTEXT + 8 * i);
    }
    restored.general[FLAGS] = get_u64(&from, EFLAGS) & USER_FLAGS | FIXED_FLAGS;
    let stack = [0, 8, 16].map(|at| get_u64(&from, STACK + at));
    let fpstate = match get_u64(&from, FPSTATE) {
        0 => Vec::new(),
        at => {
            let legacy = memory.read_frame(at, FXSAVE_BYTES)?;
            let bytes = get_u32(&legacy, SW_RESERVED + 16) as usize;
            match get_u32(&legacy, SW_RESERVED) == MAGIC1 && (FXSAVE_BYTES..MAX_XSAVE_BYTES).contains(&bytes) {
                true => memory.read_frame(at, bytes)?,
                false => legacy,
            }
        }
    };
    Some(RestoredContext { regs: restored, fpstate, mask: get_u64(&from, MASK), alt_stack: stack })
}
