//! Trap handling: emulates non-deterministic instructions and turns other traps into guest faults.

use super::{Core, RAX, RSP};
use crate::code::{CPUID, RANDOM, SYSTEM};
use crate::hot_instruction::{self, HotInstruction, SEARCH_DISTANCE, SiteAction};
use crate::patch::CS_PREFIX;
use crate::sys::enter::{GENERAL_PROTECTION, PAGE_FAULT, Trap};
use pollux_libos::{Access, Backend, Fault, FaultKind};

const RCX: usize = 1;
const RDX: usize = 2;
const RBX: usize = 3;
const FLAGS: usize = 16;
/// The six arithmetic flags. Carry is bit 0.
const ARITHMETIC_FLAGS: u64 = 0x8d5;

/// Opcodes.
const NOP: u8 = 0x90;
const RET: u8 = 0xc3;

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
        if is_fetch && self.scan_shared_code(trap.addr) {
            return self.finish_emulation(false);
        }
        if self.emulate(trap.number) {
            return;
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

    /// Scans the shared mapping in which a fetch from `addr` has faulted. Returns `false` for a real fault.
    fn scan_shared_code(&mut self, addr: u64) -> bool {
        let is_generated = self.os.is_generated_code(self.platform.space, addr..addr.saturating_add(1));
        self.platform.scan_shared_code(addr, self.regs.pc, is_generated)
    }

    /// Emulates a trapped instruction, and completes its step. Returns `false` for another trap.
    fn emulate(&mut self, trap_number: u64) -> bool {
        let pc = self.regs.pc;
        let space = self.platform.space;
        let mut code = [0; 5];
        let code_len =
            (0..5).take_while(|&i| self.platform.read(space, pc + i as u64, &mut code[i..=i]).is_ok()).count();
        let prefixes = code.iter().take_while(|byte| matches!(byte, 0x40..=0x4f | 0x66 | 0xf3)).count();
        if trap_number == GENERAL_PROTECTION {
            let mut candidates = [0, prefixes].into_iter();
            let at = |start: usize| Some((start, HotInstruction::at_start_of(&code[start..code_len])?));
            if let Some((start, instruction)) = candidates.find_map(at) {
                if start == 0 {
                    self.count_trap(instruction);
                }
                self.regs.pc += (start + instruction.len()) as u64;
                self.emulate_hot_instruction(instruction);
                return true;
            }
            // Another CPU has patched the instruction since this trap.
            if self.moved_copy_of(pc + 2 + u64::from(code[0] == CS_PREFIX)).is_some() {
                self.finish_emulation(false);
                return true;
            }
        }
        let (prefixes, code) = code[..code_len].split_at(prefixes);
        let general = &mut self.regs.general;
        match (trap_number, code) {
            (GENERAL_PROTECTION, [0x0f, 0xa2 | CPUID, ..]) => {
                let index = self.os.selected_cpu().unwrap_or(0) as u32;
                let result = self.cpu.lookup_on(general[RAX] as u32, general[RCX] as u32, index, self.os.config().cpus);
                [general[RAX], general[RBX], general[RCX], general[RDX]] = result.map(u64::from);
            }
            (GENERAL_PROTECTION, [0x0f, SYSTEM, 0xd0, ..]) => {
                general[RAX] = self.cpu.components();
                general[RDX] = 0;
            }
            (INVALID_OPCODE, [0x0f, RANDOM, modrm @ 0xf0..=0xff, ..]) => self.emulate_rdrand(prefixes, *modrm),
            _ => return false,
        }
        self.regs.pc += prefixes.len() as u64 + if matches!(code[1], 0xa2 | CPUID) { 2 } else { 3 };
        self.finish_emulation(false);
        true
    }

    /// Handles an exit through the stub of a hot instruction.
    pub(super) fn handle_patched_instruction(&mut self, stub: u32) {
        let (instruction, _) = HotInstruction::decode_exit(stub).expect("the caller has checked the stub");
        self.count_step();
        self.emulate_hot_instruction(instruction);
    }

    /// Completes the step of an instruction, which `pc` follows.
    fn emulate_hot_instruction(&mut self, instruction: HotInstruction) {
        if instruction == HotInstruction::Pause {
            self.finish_emulation(self.os.has_pending_work());
        } else {
            let now = self.read_clock();
            instruction.write_results(&mut self.regs, now, self.os.selected_cpu().unwrap_or(0));
            self.finish_emulation(false);
        }
        self.redirect_into_stub();
    }

    /// Counts a trap at `pc`, and changes the code there if it is hot.
    fn count_trap(&mut self, instruction: HotInstruction) {
        let site = self.regs.pc;
        let space = self.platform.space;
        if !self.platform.is_file_code(space, site) || !self.may_patch(space, site) {
            return;
        }
        let is_pause = instruction == HotInstruction::Pause;
        match self.trap_counts.count(site, is_pause && self.os.has_pending_work()) {
            SiteAction::Patch => {
                if self.patch_instruction(site, instruction).is_some() {
                    self.trap_counts.forget(site);
                }
                self.count_lack_of_stubs();
            }
            SiteAction::Restore if is_pause && self.is_return(site + 2) => {
                self.platform.patch_code(space, site + 1, vec![NOP]);
            }
            SiteAction::Restore | SiteAction::Keep => {}
        }
    }

    fn is_return(&mut self, addr: u64) -> bool {
        let mut code = [0];
        self.platform.read(self.platform.space, addr, &mut code).is_ok() && code == [RET]
    }

    fn patch_instruction(&mut self, site: u64, instruction: HotInstruction) -> Option<()> {
        let space = self.platform.space;
        let range = self.platform.code_around(site, SEARCH_DISTANCE)?;
        let mut code = vec![0; (range.end - range.start) as usize];
        self.platform.read(space, range.start, &mut code).ok()?;
        let moved = hot_instruction::movable_instruction(&code, (site - range.start) as usize + instruction.len())?;
        let patch = self.stubs.patch_instruction(site, instruction, moved)?;
        self.platform.write_stub(patch.stub.0, &patch.stub.1).then_some(())?;
        self.platform.patch_code(space, patch.site.0, patch.site.1).map(drop)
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
