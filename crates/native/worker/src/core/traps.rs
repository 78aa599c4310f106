//! Trap handling: emulates non-deterministic instructions and turns other traps into guest faults.

use super::{Core, RAX, RSP};
use crate::code::{CPUID, PAUSE, RANDOM, RDTSC, SYSTEM};
use crate::sys::enter::{GENERAL_PROTECTION, PAGE_FAULT, Trap};
use pollux_libos::{Access, Backend, Fault, FaultKind};

const RCX: usize = 1;
const RDX: usize = 2;
const RBX: usize = 3;
const FLAGS: usize = 16;
/// The six arithmetic flags. Carry is bit 0.
const ARITHMETIC_FLAGS: u64 = 0x8d5;

/// Trap numbers and page fault error code bits.
const INVALID_OPCODE: u64 = 6;
const PF_FETCH: u64 = 1 << 4;
const PF_WRITE: u64 = 1 << 1;

/// Legacy vsyscall addresses of `gettimeofday`, `time` and `getcpu`.
const VSYSCALLS: [(u64, i64); 3] = [
    (0xffff_ffff_ff60_0000, libc::SYS_gettimeofday),
    (0xffff_ffff_ff60_0400, libc::SYS_time),
    (0xffff_ffff_ff60_0800, libc::SYS_getcpu),
];

/// Returns the kind of access if `trap` is a page fault.
fn page_access(trap: Trap) -> Option<Access> {
    (trap.number == PAGE_FAULT).then_some(match trap.error {
        error if error & PF_FETCH != 0 => Access::Fetch,
        error if error & PF_WRITE != 0 => Access::Store,
        _ => Access::Load,
    })
}

impl Core {
    /// Resolves a trap that the guest does not see. Returns `false` for one that is a step.
    pub(super) fn resolve_trap(&mut self, trap: Trap) -> bool {
        let access = page_access(trap);
        if access.is_some() && self.platform.is_paged_out(trap.addr) {
            return false;
        }
        access.is_some_and(|access| self.platform.map_missing(trap.addr, access))
            || match access {
                Some(Access::Fetch) => {
                    self.platform.enter_uncertain_page(trap.addr) || self.platform.scan_code(trap.addr, self.regs.pc)
                }
                Some(Access::Store) => self.platform.handle_write_fault(trap.addr),
                _ => trap.number == INVALID_OPCODE && self.redirect_into_stub(),
            }
    }

    pub(super) fn handle_trap(&mut self, mut trap: Trap) {
        let is_fetch = page_access(trap) == Some(Access::Fetch);
        if self.resolve_trap(trap) {
            // This fault does not count as a step (a tick of the logical clock), but guest code has run since the last
            // one.
            self.enter_computation();
            return;
        }
        if is_fetch && self.enter_vsyscall() {
            return self.handle_syscall(None);
        }
        if trap.number == PAGE_FAULT && self.platform.is_paged_out(trap.addr) {
            trap = self.finish_iterations(trap);
        }
        self.count_step();
        if let Some((len, yields)) = self.emulate(trap.number) {
            self.regs.pc += len;
            return self.finish_emulation(yields);
        }
        if trap.number == INVALID_OPCODE && (self.enter_pair() || self.remove_counter_around_pc()) {
            return self.finish_emulation(false);
        }
        self.regs.pc = self.faulting_pc();
        self.regs.restart_pc = self.regs.pc;
        let fault = self.to_guest_fault(trap);
        let next = self.os.fault(fault, &mut self.regs, &mut self.platform);
        self.apply_next_action(next);
        self.check_quantum();
    }

    /// Handles `SIGSYS`. `int $0x80` faults, as on a kernel without 32-bit support.
    pub(super) fn handle_trapped_syscall(&mut self) {
        let site = self.regs.pc.wrapping_sub(2);
        let mut code = [0; 2];
        if self.platform.read(self.platform.space, site, &mut code).is_err() || code != [0xcd, 0x80] {
            return self.handle_syscall(None);
        }
        self.regs.pc = site;
        self.handle_trap(Trap { number: GENERAL_PROTECTION, error: 0x80 << 3 | 2, ..Trap::default() });
    }

    /// Emulates the vsyscall page on hosts without one: returns to the caller and performs the syscall there.
    fn enter_vsyscall(&mut self) -> bool {
        let Some((_, number)) = VSYSCALLS.iter().find(|(addr, _)| *addr == self.regs.pc) else {
            return false;
        };
        let mut return_addr = [0; 8];
        if self.platform.read(self.platform.space, self.regs.general[RSP], &mut return_addr).is_err() {
            return false;
        }
        self.regs.pc = u64::from_le_bytes(return_addr);
        self.regs.general[RAX] = *number as u64;
        self.regs.general[RSP] += 8;
        true
    }

    /// Emulates a trapped instruction. Returns its length, and whether the thread gives way.
    fn emulate(&mut self, trap_number: u64) -> Option<(u64, bool)> {
        let pc = self.regs.pc;
        let space = self.platform.space;
        let mut code = [0; 5];
        let code_len =
            (0..5).take_while(|&i| self.platform.read(space, pc + i as u64, &mut code[i..=i]).is_ok()).count();
        let prefixes = code.iter().take_while(|byte| matches!(byte, 0x40..=0x4f | 0x66 | 0xf3)).count();
        let (prefixes, code) = code[..code_len].split_at(prefixes);
        let general = &mut self.regs.general;
        match (trap_number, code) {
            // `rdtsc` and `rdtscp` return virtual time in nanoseconds.
            (GENERAL_PROTECTION, [0x0f, 0x31 | RDTSC, ..]) => self.emulate_rdtsc(),
            (GENERAL_PROTECTION, [0x0f, 0x01 | SYSTEM, 0xf9, ..]) => {
                general[RCX] = self.os.selected_cpu().unwrap_or(0) as u64;
                self.emulate_rdtsc();
            }
            (GENERAL_PROTECTION, [0x0f, 0xa2 | CPUID, ..]) => {
                let index = self.os.selected_cpu().unwrap_or(0) as u32;
                let result = self.cpu.lookup_on(general[RAX] as u32, general[RCX] as u32, index, self.os.config().cpus);
                [general[RAX], general[RBX], general[RCX], general[RDX]] = result.map(u64::from);
            }
            (GENERAL_PROTECTION, [PAUSE, ..]) if prefixes == [0xf3] => return Some((2, true)),
            (GENERAL_PROTECTION, [0x0f, SYSTEM, 0xd0, ..]) => {
                general[RAX] = self.cpu.components();
                general[RDX] = 0;
            }
            (INVALID_OPCODE, [0x0f, RANDOM, modrm @ 0xf0..=0xff, ..]) => self.emulate_rdrand(prefixes, *modrm),
            _ => return None,
        }
        Some((prefixes.len() as u64 + if matches!(code[1], 0x31 | 0xa2 | RDTSC | CPUID) { 2 } else { 3 }, false))
    }

    fn emulate_rdtsc(&mut self) {
        let ns = self.read_clock().0;
        self.regs.general[RAX] = ns & 0xffff_ffff;
        self.regs.general[RDX] = ns >> 32;
    }

    /// Emulates `rdrand` and `rdseed` from the machine's seed, and `rdpid`, which shares their opcode.
    fn emulate_rdrand(&mut self, prefixes: &[u8], modrm: u8) {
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
        self.regs.general[FLAGS] = self.regs.general[FLAGS] & !ARITHMETIC_FLAGS | 1;
    }

    fn to_guest_fault(&self, trap: Trap) -> Fault {
        let pc = self.regs.pc;
        let (kind, addr) = match trap.number {
            0 | 16 | 19 => (FaultKind::Arithmetic, pc),
            1 | 3 => (FaultKind::Breakpoint, pc),
            6 => (FaultKind::Illegal, pc),
            17 => (FaultKind::Misaligned, 0),
            PAGE_FAULT if self.platform.is_beyond_eof(trap.addr) => (FaultKind::BeyondEof, trap.addr),
            _ => page_access(trap)
                .map_or((FaultKind::Page(Access::Load), 0), |access| (FaultKind::Page(access), trap.addr)),
        };
        // Clear the present bit, which depends on the host's page tables.
        let error = if trap.number == PAGE_FAULT { trap.error & !1 } else { trap.error };
        Fault { kind, addr, code: [trap.number, error] }
    }
}
