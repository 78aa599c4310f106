//! The light machine: the loop that drives hart and library OS.
//!
//! Invariants (DESIGN 2.3, 2.4): a run stops exactly where it was told to; turns end, and alarms go off, at steps that do not
//! depend on where runs stopped. What is decided is decided in a step of its own, or right before one that is then taken: so a
//! replica that has reached the next input's step has decided the same, and asked its disks for the same.

use crate::board::Board;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use pollux_libos::desk::{DESK, DESK_ROOM};
use pollux_libos::{
    Access, Arch, Backend, BadImage, BadStart, Fault, FaultKind, Libos, Next, Regs, Report, Setup,
};
use pollux_machine::{Freeze, Machine, MemorySource, Parts, Restore, Stop};
use pollux_recipe::{Builder, Hardware, Recipe, Remake, disks};
use pollux_riscv::Computer;
use pollux_riscv::engine::Engine;
use pollux_riscv::programs::{ECALL, Trap};
use pollux_types::{ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Steps of a task's turn, when others want one, too.
const TURN_STEPS: u64 = 500_000;
/// Bytes of an `ecall`.
const ECALL_BYTES: u64 = 4;

/// Why a machine cannot be built.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BuildError {
    /// The host has not got {bytes} bytes of memory to give.
    #[error("the host has not got {bytes} bytes of memory to give: ask for less")]
    NoMemory {
        /// How much was asked for.
        bytes: u64,
    },
    /// The root image cannot be read.
    #[error(transparent)]
    Image(#[from] BadImage),
    /// The program cannot be started.
    #[error(transparent)]
    Start(#[from] BadStart),
}

/// A machine that runs a program, and what it starts.
pub struct LightMachine {
    os: Libos,
    board: Board,
    /// Registers of the task that runs, while the hart does not have them.
    regs: Regs,
    /// The hart runs a task.
    runs: bool,
    /// When the turn ends.
    turn_end: u64,
    ended: bool,
    /// What the library OS was asked and answered, folded into a number.
    answers: u64,
    /// What has entered it.
    recipe: Recipe,
}

impl LightMachine {
    /// A machine with `setup`'s program loaded and no step taken.
    pub fn new(setup: Setup, ram_bytes: u64, memory: Box<dyn MemorySource>) -> Result<Self, BuildError> {
        let computer =
            Computer::for_programs(ram_bytes, memory).ok_or(BuildError::NoMemory { bytes: ram_bytes })?;
        let mut board = Board::new(computer);
        let mut os = Libos::new(setup)?;
        let mut regs = Regs::default();
        let next = os.start(&mut regs, &mut board)?;
        let mut machine = Self {
            os,
            board,
            regs,
            runs: false,
            turn_end: TURN_STEPS,
            ended: false,
            answers: 0,
            recipe: Recipe::default(),
        };
        machine.follow(next);
        Ok(machine)
    }

    /// Lets `engine` run the hart from now on; `None` is the interpreter. Which one runs never shows.
    pub fn set_engine(&mut self, engine: Option<Box<dyn Engine>>) {
        self.board.computer.set_engine(engine);
    }

    /// The computer under it, for tests that damage it or drop its caches.
    pub fn computer(&mut self) -> &mut Computer {
        &mut self.board.computer
    }

    /// What programs have asked for that is not there.
    #[must_use]
    pub fn report(&self) -> &Report {
        self.os.report()
    }

    /// Writes system calls down from now on; see [`LightMachine::take_trace`].
    pub fn trace(&mut self, is_on: bool) {
        self.os.trace(is_on);
    }

    /// The oldest system call that was written down.
    pub fn take_trace(&mut self) -> Option<String> {
        self.os.take_trace()
    }

    /// Its network card: slot and address.
    #[must_use]
    pub fn card(&self) -> Option<(SlotId, [u8; 6])> {
        self.os.setup().net.map(|card| (card.slot, card.mac))
    }

    /// Does what the library OS has said.
    fn follow(&mut self, next: Next) {
        self.runs = false;
        match next {
            Next::Return | Next::Switch => {
                self.runs = true;
                self.board.computer.resume_program(self.regs.pc, &self.regs.general);
            }
            Next::Blocked => {}
            Next::Exit { .. } => self.ended = true,
        }
        let words = [self.answers, self.regs.pc, self.regs.general[10], u64::from(self.runs)];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.answers = xxh3_64_with_seed(&bytes, self.os.running().map_or(0, |task| u64::from(task.0)));
    }

    /// The hart has trapped.
    fn answer(&mut self, trap: Trap) {
        if let Some((writes, executes)) = wants_page(trap.cause)
            && self.board.provide(trap.value, writes, executes)
        {
            let (registers, _) = self.board.computer.program_registers();
            self.board.computer.resume_program(trap.pc, &registers);
            return;
        }
        let (general, _) = self.board.computer.program_registers();
        self.regs = Regs { general, pc: trap.pc, again: trap.pc };
        let next = if trap.cause == ECALL {
            self.regs.pc += ECALL_BYTES;
            self.os.syscall(&mut self.regs, &mut self.board)
        } else {
            let fault = self.fault_of(trap);
            self.os.fault(fault, &mut self.regs, &mut self.board)
        };
        self.follow(next);
    }

    /// What a program has done wrong.
    fn fault_of(&self, trap: Trap) -> Fault {
        let (kind, addr) = match trap.cause {
            2 => (FaultKind::Illegal, trap.pc),
            3 => (FaultKind::Breakpoint, trap.pc),
            0 | 4 | 6 => (FaultKind::Misaligned, trap.value),
            _ if self.board.is_beyond(trap.value) => (FaultKind::Beyond, trap.value),
            1 | 12 => (FaultKind::Page(Access::Fetch), trap.value),
            7 | 15 => (FaultKind::Page(Access::Store), trap.value),
            _ => (FaultKind::Page(Access::Load), trap.value),
        };
        Fault { kind, addr, code: [0; 2] }
    }

    /// The step at which the library OS has something to do besides calls: a turn ends, or an alarm is due.
    fn next_tick(&self) -> u64 {
        let (_, clock) = self.board.computer.instant();
        let alarm = self.os.wake_time().map_or(u64::MAX, |time| clock.icount_reaching(time).0);
        alarm.min(if self.os.has_others() { self.turn_end } else { u64::MAX })
    }

    fn tick(&mut self) {
        if self.runs {
            let (general, pc) = self.board.computer.program_registers();
            self.regs = Regs { general, pc, again: pc };
        }
        self.turn_end = self.icount().0 + TURN_STEPS;
        let next = self.os.tick(&mut self.regs, &mut self.board);
        self.follow(next);
    }
}

/// Whether an exception is for a page, and what for: to write, to execute.
fn wants_page(cause: u64) -> Option<(bool, bool)> {
    match cause {
        12 => Some((false, true)),
        13 => Some((false, false)),
        15 => Some((true, false)),
        _ => None,
    }
}

impl Machine for LightMachine {
    fn icount(&self) -> Icount {
        self.board.computer.icount()
    }

    fn time(&self) -> VirtTime {
        self.board.now()
    }

    fn run(&mut self, until: Icount) -> Stop {
        loop {
            if self.os.has_output() {
                return Stop::Output;
            }
            if self.ended {
                return Stop::Halted;
            }
            let now = self.icount();
            let tick = self.next_tick();
            if !self.runs && tick > now.0 && !self.os.has_others() {
                return Stop::Idle { wake: self.os.wake_time() };
            }
            if now >= until {
                return Stop::Until;
            }
            // A trap that has begun comes first: it is over with the next step.
            let is_trapping = self.runs && self.board.computer.is_trapping();
            if !is_trapping && (!self.runs || tick <= now.0) {
                if !self.runs {
                    self.board.computer.pass_step();
                }
                self.tick();
                continue;
            }
            let end = if is_trapping { until } else { until.min(Icount(tick)) };
            if let Some(trap) = self.board.computer.run_program(end) {
                self.answer(trap);
            }
        }
    }

    fn apply(&mut self, input: &Input) {
        self.recipe.note(self.icount(), input);
        match input {
            Input::Clock { .. } => self.board.computer.apply(input),
            _ => self.os.apply(input, self.board.now()),
        }
    }

    fn take_output(&mut self) -> Option<Output> {
        self.os.take_output()
    }

    fn packet_room(&self, slot: SlotId) -> bool {
        self.os.has_card(slot)
    }

    fn console_room(&self, console: ConsoleId) -> usize {
        match console {
            ConsoleId::Uart => self.os.console_room(),
            DESK => DESK_ROOM,
            ConsoleId::Virtio(_) => 0,
        }
    }

    fn pending(&self) -> Vec<Output> {
        self.os.pending()
    }

    fn prepare_digest(&mut self, pages_max: usize) -> bool {
        self.board.computer.prepare_digest(pages_max)
    }

    fn digest(&mut self) -> Digest {
        let mut digest = self.board.computer.digest();
        digest.devices = vec![self.answers, self.os.state_hash()];
        digest
    }
}

impl Remake for LightMachine {
    const SHEET: u16 = 0x0101;
    const ARCH: Arch = Arch::Riscv64;
    type Error = BuildError;

    fn remake(setup: Setup, hardware: Hardware, memory: Box<dyn MemorySource>) -> Result<Self, BuildError> {
        Self::new(setup, hardware.ram_bytes, memory)
    }
}

impl Freeze for LightMachine {
    fn freeze(&mut self) {
        let hardware = Hardware { ram_bytes: self.board.computer.ram().len(), more: Vec::new() };
        self.recipe.freeze::<Self>(self.board.computer.icount(), self.os.setup(), &hardware);
    }

    fn measure_frozen(&mut self, _pages_max: usize) -> Option<u64> {
        self.recipe.measure()
    }

    fn read_frozen(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        self.recipe.read(pages_max, out)
    }

    fn thaw(&mut self) {
        self.recipe.thaw();
    }
}

impl Restore for LightMachine {
    const KIND: &'static str = "riscv-light";
    type Builder = Builder<Self>;

    fn builder(memory: Box<dyn MemorySource>) -> Builder<Self> {
        Builder::new(memory)
    }

    fn parts(&self) -> Parts {
        Parts { harts: 1, memory_bytes: self.board.computer.ram().len(), disks: disks(self.os.setup()) }
    }
}
