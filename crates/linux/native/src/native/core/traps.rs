//! Instructions of the guest that trap: those that are answered in the CPU's place, and those that are its own fault.

use super::{Core, RAX, RSP};
use crate::native::code::{CPUID, RANDOM, XGETBV};
use crate::native::sys::enter::{PAGE_FAULT, Trap};
use pollux_libos::{Access, Backend, Fault, FaultKind};

const RCX: usize = 1;
const RDX: usize = 2;
const RBX: usize = 3;
const FLAGS: usize = 16;
/// The six flags of arithmetic; carry is the lowest.
const ARITHMETIC: u64 = 0x8d5;

/// Trap numbers, and bits of a page fault's error code.
const INVALID: u64 = 6;
const PROTECTION: u64 = 13;
const FETCH: u64 = 1 << 4;
const STORE: u64 = 1 << 1;

/// Where old programs call `gettimeofday`, `time` and `getcpu`.
const VSYSCALLS: [(u64, i64); 3] = [
    (0xffff_ffff_ff60_0000, libc::SYS_gettimeofday),
    (0xffff_ffff_ff60_0400, libc::SYS_time),
    (0xffff_ffff_ff60_0800, libc::SYS_getcpu),
];

impl Core {
    pub(super) fn answer_trap(&mut self, trap: Trap) {
        let is_fetch = trap.number == PAGE_FAULT && trap.error & FETCH != 0;
        let is_store = trap.number == PAGE_FAULT && trap.error & STORE != 0;
        let is_ours = is_fetch && self.board.open(trap.addr) || is_store && self.board.release(trap.addr);
        if is_ours || trap.number == INVALID && self.find_way_back() {
            // No step, but guest code has run.
            self.is_amid = true;
            return;
        }
        if is_fetch && self.enter_vsyscall() {
            return self.answer_call(true);
        }
        self.step();
        if let Some(len) = self.emulate(trap.number) {
            self.regs.pc += len;
        } else {
            self.regs.again = self.regs.pc;
            let fault = self.fault_of(trap);
            let next = self.os.fault(fault, self.regs, &mut self.board);
            self.follow(next);
        }
        self.end_turn();
    }

    /// `int $0x80` has the numbers of 32-bit programs: it faults, as on a kernel that was built without them.
    pub(super) fn answer_trapped_call(&mut self) {
        let (site, mut code) = (self.regs.pc.wrapping_sub(2), [0; 2]);
        if self.board.read(self.board.space, site, &mut code).is_err() || code != [0xcd, 0x80] {
            return self.answer_call(true);
        }
        self.regs.pc = site;
        self.answer_trap(Trap { number: PROTECTION, error: 0x80 << 3 | 2, ..Trap::default() });
    }

    /// Does on a host without a vsyscall page what the kernel of one with it does: returns, and makes the system call there.
    fn enter_vsyscall(&mut self) -> bool {
        let Some((_, number)) = VSYSCALLS.iter().find(|(addr, _)| *addr == self.regs.pc) else {
            return false;
        };
        let mut back = [0; 8];
        if self.board.read(self.board.space, self.regs.general[RSP], &mut back).is_err() {
            return false;
        }
        (self.regs.pc, self.regs.general[RAX]) = (u64::from_le_bytes(back), *number as u64);
        self.regs.general[RSP] += 8;
        true
    }

    /// Executes the instruction that has trapped, if it is one of those that would show the host. Its length.
    fn emulate(&mut self, number: u64) -> Option<u64> {
        let (pc, space, mut code) = (self.regs.pc, self.board.space, [0; 5]);
        let read =
            (0..5).take_while(|&i| self.board.read(space, pc + i as u64, &mut code[i..=i]).is_ok()).count();
        let prefixes = code.iter().take_while(|byte| matches!(byte, 0x40..=0x4f | 0x66 | 0xf3)).count();
        let (prefixes, code) = code[..read].split_at(prefixes);
        let (time, general) = (self.board.now().0, &mut self.regs.general);
        match (number, code) {
            // `rdtsc` and `rdtscp`: nanoseconds of the machine's time.
            (PROTECTION, [0x0f, 0x31, ..]) => (general[RAX], general[RDX]) = (time & 0xffff_ffff, time >> 32),
            (PROTECTION, [0x0f, 0x01, 0xf9, ..]) => {
                (general[RAX], general[RDX], general[RCX]) = (time & 0xffff_ffff, time >> 32, 0)
            }
            (INVALID, [0x0f, CPUID, ..]) => {
                let said = self.cpu.answer(general[RAX] as u32, general[RCX] as u32);
                [general[RAX], general[RBX], general[RCX], general[RDX]] = said.map(u64::from);
            }
            (INVALID, [0x0f, XGETBV, 0xd0, ..]) => (general[RAX], general[RDX]) = (self.cpu.components(), 0),
            (INVALID, [0x0f, RANDOM, modrm @ 0xf0..=0xff, ..]) => self.draw(prefixes, *modrm),
            _ => return None,
        }
        Some(prefixes.len() as u64 + if matches!(code[1], 0x31 | CPUID) { 2 } else { 3 })
    }

    /// `rdrand` and `rdseed`, from the machine's seed; and `rdpid`, which has the same opcode.
    fn draw(&mut self, prefixes: &[u8], modrm: u8) {
        let rex = prefixes.last().copied().filter(|byte| byte & 0xf0 == 0x40).unwrap_or(0);
        let register = &mut self.regs.general[usize::from(modrm & 7 | (rex & 1) << 3)];
        if prefixes.contains(&0xf3) {
            *register = 0;
            return;
        }
        let word = self.os.random_bytes(8).into_iter().fold(0, |word, byte| word << 8 | u64::from(byte));
        *register = match (rex & 8, prefixes.contains(&0x66)) {
            (0, true) => *register & !0xffff | word & 0xffff,
            (0, false) => word & 0xffff_ffff,
            _ => word,
        };
        self.regs.general[FLAGS] = self.regs.general[FLAGS] & !ARITHMETIC | 1;
    }

    /// What a program has done wrong.
    fn fault_of(&self, trap: Trap) -> Fault {
        let pc = self.regs.pc;
        let (kind, addr) = match trap.number {
            0 | 16 | 19 => (FaultKind::Arithmetic, pc),
            1 | 3 => (FaultKind::Breakpoint, pc),
            6 => (FaultKind::Illegal, pc),
            17 => (FaultKind::Misaligned, 0),
            14 if self.board.is_beyond(trap.addr) => (FaultKind::Beyond, trap.addr),
            14 if trap.error & 1 << 4 != 0 => (FaultKind::Page(Access::Fetch), trap.addr),
            14 if trap.error & 2 != 0 => (FaultKind::Page(Access::Store), trap.addr),
            14 => (FaultKind::Page(Access::Load), trap.addr),
            _ => (FaultKind::Page(Access::Load), 0),
        };
        // Whether the page was there depends on what the host's kernel had mapped by then.
        let error = if trap.number == 14 { trap.error & !1 } else { trap.error };
        Fault { kind, addr, code: [trap.number, error] }
    }
}
