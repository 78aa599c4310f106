//! The machine itself, in the guest's process: the loop that drives guest code and library OS.
//!
//! A *step* is whatever the library OS, or this file in its place, answers: a system call, a fault, `cpuid`, `rdtsc`, the end
//! of a wait. Between two steps guest code runs on the host's CPU, and nobody counts. Invariants (DESIGN 2.3): a run stops
//! exactly where it was told to, or earlier; what is decided at a step depends on steps and inputs alone.
//!
//! Not here: how the node reaches it (`talk`, `serve`).

mod traps;

use crate::native::board::Board;
use crate::native::cpu::Cpu;
use crate::native::patch::{BEFORE, BEHIND, Stubs};
use crate::native::sys::enter::{self, ASKED, INTERRUPTED, Parts, Trap};
use crate::slice::{BEGINS, Changed, ENDS, PIECE_BYTES, SLICE, STARVED, Slice};
use crate::watchdog::Computing;
use pollux_libos::{Backend, Libos, Next, Regs, Setup};
use pollux_machine::Stop;
use pollux_types::{Clock, Digest, Icount, Input, Output, VirtTime};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Steps of a task's turn, when others want one, too; and its time, for steps may be far apart.
const TURN_STEPS: u64 = 1000;
const TURN_NS: u64 = 5_000_000;
/// Who computes for long, and alone, stands still for the node only at one of so many interrupts.
const INTERRUPTS_PER_RUN: u64 = 4;
/// With this many outputs a run ends, or so many steps after the first of them: whoever waits for them waits no longer.
const OUTPUTS_MAX: usize = 64;
const OUTPUT_STEPS: u64 = 256;

/// Places of registers in [`Regs`].
const RAX: usize = 0;
const RSP: usize = 4;

/// What a task does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Runs,
    Waits,
    Ended,
}

pub(crate) struct Core {
    os: Libos,
    board: Board,
    regs: &'static mut Regs,
    door: &'static mut enter::Door,
    cpu: Cpu,
    stubs: Stubs,
    state: State,
    /// When the turn ends: at this step, or at the first from this time on.
    turn_end: u64,
    turn_end_time: VirtTime,
    /// Guest code has run since the last step: its memory and registers are of no instant that another machine knows.
    pub(crate) is_amid: bool,
    /// How often the timer has interrupted it since.
    interrupts: u64,
    /// From the next step on it is to be noted what changes: see `slice`.
    pub(crate) notes: bool,
    /// What has come of a slice so far.
    slice: Vec<Slice>,
    /// What has been said and nobody has taken.
    pub(crate) outputs: Vec<Output>,
    /// When the first of them was said.
    said_at: u64,
    /// What the library OS was asked and answered, folded into a number.
    answers: u64,
}

/// Adds an answer to a number for all before it.
fn fold(answers: u64, regs: &Regs) -> u64 {
    let said = regs.pc ^ regs.general[RAX].rotate_left(21) ^ regs.general[RSP].rotate_left(42);
    (answers.rotate_left(7) ^ said).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Core {
    /// A machine with `setup`'s program loaded and no step taken.
    pub(crate) fn new(
        setup: Setup,
        cpu: Cpu,
        ram: crate::native::sys::memory::Ram,
        parts: Parts,
    ) -> Result<Self, String> {
        let Parts { regs, low, door } = parts;
        let mut board = Board::new(ram, low).map_err(|error| error.to_string())?;
        let mut os = Libos::new(setup).map_err(|error| error.to_string())?;
        let next = os.start(regs, &mut board).map_err(|error| error.to_string())?;
        let mut core = Self {
            os,
            board,
            regs,
            door,
            cpu,
            stubs: Stubs::default(),
            state: State::Waits,
            turn_end: TURN_STEPS,
            turn_end_time: VirtTime(TURN_NS),
            is_amid: false,
            interrupts: 0,
            notes: false,
            slice: Vec::new(),
            outputs: Vec::new(),
            said_at: 0,
            answers: 0,
        };
        core.follow(next);
        Ok(core)
    }

    pub(crate) fn steps(&self) -> Icount {
        self.board.steps
    }

    pub(crate) fn clock(&self) -> Clock {
        self.board.clock
    }

    pub(crate) fn cpu(&self) -> &Cpu {
        &self.cpu
    }

    /// Whoever computes since the last step, if others wait for the next one.
    pub(crate) fn computing(&self) -> Option<Computing> {
        let others_wait =
            self.os.has_others() || self.os.wake_time().is_some_and(|time| time <= self.board.now());
        let task = self.os.running().filter(|_| self.is_amid && others_wait)?;
        let name = String::from_utf8_lossy(self.os.name(task)).into_owned();
        Some(Computing { thread: task.0, name, pc: self.regs.pc })
    }

    /// Puts what the CPU has of the machine into its memory.
    pub(crate) fn put_away(&mut self) {
        self.board.put_away();
    }

    /// Keeps what memory is now until [`Core::thaw`].
    pub(crate) fn freeze(&mut self) {
        self.board.freeze();
    }

    /// How many pages have changed since that began to be noted, if it is.
    pub(crate) fn noted(&self) -> Option<u64> {
        self.board.noted()
    }

    /// Notes no changes any more.
    pub(crate) fn forget_notes(&mut self) {
        self.notes = false;
        self.board.forget_notes();
    }

    /// See [`Core::freeze`].
    pub(crate) fn thaw(&mut self) {
        self.board.thaw();
    }

    /// Goes on where another process has put the machine away.
    pub(crate) fn take_up(&mut self, ram: crate::native::sys::memory::Ram) -> std::io::Result<()> {
        self.board.take_up(ram)
    }

    pub(crate) fn os(&self) -> &Libos {
        &self.os
    }

    pub(crate) fn os_mut(&mut self) -> &mut Libos {
        &mut self.os
    }

    /// Does what the library OS has said.
    fn follow(&mut self, next: Next) {
        self.state = match next {
            Next::Return | Next::Switch => State::Runs,
            Next::Blocked => State::Waits,
            Next::Exit { .. } => State::Ended,
        };
        self.answers = fold(self.answers, self.regs);
    }

    /// Takes out what the library OS says.
    fn listen(&mut self) {
        while let Some(line) = self.os.take_trace() {
            eprintln!("{line}");
        }
        while let Some(output) = self.os.take_output() {
            if self.outputs.is_empty() {
                self.said_at = self.board.steps.0;
            }
            self.outputs.push(output);
        }
    }

    /// Something happened outside, here and now.
    pub(crate) fn apply(&mut self, input: &Input) {
        match input {
            Input::Clock { time, rate } => {
                self.board.clock = self.board.clock.adjusted(self.board.steps, *time, *rate);
            }
            Input::Console { console: SLICE, bytes } if *bytes == [STARVED] => {
                // Volumes are not written: amid two steps no replica knows what is in their mapped files.
                self.listen();
                self.outputs.push(Output::PowerOff { status: 128 + libc::SIGKILL });
                self.state = State::Ended;
            }
            Input::Console { console: SLICE, bytes } => self.take_piece(bytes),
            _ => self.os.apply(input, self.board.now()),
        }
    }

    /// The memory that the running task may have changed since the last step, if others wait for the next one, or anyway: see `slice`.
    pub(crate) fn slice(&self, rests: bool, bytes_max: u64) -> Option<Vec<Range<u64>>> {
        (self.is_amid && (rests || self.computing().is_some())).then(|| self.board.changed(bytes_max))?
    }

    /// Takes a piece out of that.
    pub(crate) fn piece(&mut self, mark: u8, left: &mut Vec<Range<u64>>) -> Option<Vec<u8>> {
        let (mut changed, mut room) = (Vec::new(), PIECE_BYTES);
        while room > 0
            && let Some(range) = left.pop()
        {
            let len = room.min(range.end - range.start);
            let mut bytes = vec![0; len as usize];
            self.board.read(self.board.space, range.start, &mut bytes).ok()?;
            changed.push(Changed { addr: range.start, bytes });
            left.extend(Some(range.start + len..range.end).filter(|rest| !rest.is_empty()));
            room -= len;
        }
        let registers = self.regs.general.iter().chain([&self.regs.pc]).copied().collect();
        let slice = Slice { registers, vectors: self.board.vectors(), opened: self.board.opened(), changed };
        postcard::to_extend(&slice, vec![mark | if left.is_empty() { ENDS } else { 0 }]).ok()
    }

    /// A piece of a slice. Nothing changes before the last one, for the primary may die in between.
    fn take_piece(&mut self, piece: &[u8]) {
        let Some((mark, piece)) = piece.split_first() else { return };
        // No slice has more than the programs' memory and their mapped files.
        if mark & BEGINS != 0 || self.slice.len() as u64 > self.os.setup().memory_max / PIECE_BYTES * 8 + 256
        {
            self.slice.clear();
        }
        self.slice.extend(postcard::from_bytes::<Slice>(piece));
        if mark & ENDS != 0 {
            let slice = std::mem::take(&mut self.slice);
            self.end_slice(&slice);
        }
    }

    /// The running task's turn ends amid its work. Here, if it was here that it worked; else this machine is given what that has
    /// come to.
    fn end_slice(&mut self, slice: &[Slice]) {
        if self.state != State::Runs {
            return;
        }
        if std::mem::take(&mut self.is_amid) {
            self.board.computing.insert(self.board.space);
            // As they are where they are loaded from the slice.
            let vectors = self.board.vectors();
            self.board.set_vectors(&vectors);
        } else {
            let Some(Slice { registers, vectors, opened, .. }) = slice.last() else {
                return;
            };
            let Some((pc, general)) = registers.split_last() else { return };
            let space = self.board.space;
            for pages in slice.iter().flat_map(|piece| &piece.changed) {
                // What is not mapped here is the other machine's lie.
                let _ = self.board.write(space, pages.addr, &pages.bytes);
            }
            opened.iter().for_each(|&addr| self.board.open_again(addr));
            self.regs.general.iter_mut().zip(general).for_each(|(register, word)| *register = *word);
            self.regs.pc = *pc;
            self.board.set_vectors(vectors);
        }
        self.tick();
    }

    /// See [`pollux_machine::Machine::run`]. It also ends, with [`Stop::Until`], when guest code has computed for long.
    pub(crate) fn run(&mut self, until: Icount) -> Stop {
        enter::forget_request(self.door);
        loop {
            if self.notes && !self.is_amid {
                self.notes = false;
                self.board.note();
            }
            if self.os.has_output() || self.os.is_traced() {
                self.listen();
            }
            let now = self.board.steps;
            let is_idle = self.state == State::Waits
                && !self.os.has_others()
                && self.os.wake_time().is_none_or(|time| time > self.board.now());
            if !self.outputs.is_empty() {
                let is_enough =
                    self.outputs.len() >= OUTPUTS_MAX || now.0 - self.said_at >= OUTPUT_STEPS || now >= until;
                if is_enough || is_idle || self.state == State::Ended {
                    return Stop::Output;
                }
            }
            if self.state == State::Ended {
                return Stop::Halted;
            }
            if is_idle {
                return Stop::Idle { wake: self.os.wake_time() };
            }
            if now >= until {
                return Stop::Until;
            }
            if self.state == State::Waits {
                self.step();
                self.tick();
                continue;
            }
            if !self.run_guest(until) {
                return if self.outputs.is_empty() { Stop::Until } else { Stop::Output };
            }
        }
    }

    /// Runs guest code to the next step, and answers that. `false`: it has computed for long.
    fn run_guest(&mut self, until: Icount) -> bool {
        let trap = self.run_quickly(until);
        match trap.signal {
            ASKED => return false,
            INTERRUPTED => {
                self.interrupts = if self.is_amid { self.interrupts + 1 } else { 0 };
                self.is_amid = true;
                let is_long = self.interrupts > INTERRUPTS_PER_RUN
                    && self.outputs.is_empty()
                    && self.computing().is_none();
                return is_long && !self.interrupts.is_multiple_of(INTERRUPTS_PER_RUN);
            }
            0 => self.answer_call(false),
            signal if signal == libc::SIGSYS as u64 => self.answer_trapped_call(),
            _ => self.answer_trap(trap),
        }
        true
    }

    /// Runs guest code, and answers its quick calls, up to a step behind which [`Core::run`] may have something to do.
    fn run_quickly(&mut self, until: Icount) -> Trap {
        let ends = [
            self.notes.then_some(0),
            self.os.has_others().then(|| self.last_step()),
            (!self.outputs.is_empty()).then_some(self.said_at + OUTPUT_STEPS),
        ];
        let end = ends.into_iter().flatten().fold(until.0, u64::min);
        let (mut known, mut writable) = (None, 0..0);
        enter::run(
            self.regs,
            self.door,
            #[inline(always)]
            |regs, door| {
                let step = Icount(self.board.steps.0 + 1);
                let store = |addr, bytes| self.board.store(&mut writable, addr, bytes);
                if step.0 >= end || !self.os.quick(&mut known, regs, self.board.clock.at(step), store) {
                    return false;
                }
                (self.board.steps, self.is_amid, regs.again) = (step, false, regs.pc.wrapping_sub(2));
                self.answers = fold(self.answers, regs);
                if door.place != 0 {
                    regs.pc = Stubs::back_of(std::mem::take(&mut door.place));
                }
                true
            },
        )
    }

    /// The running task's turn is over, or somebody's wait may be.
    fn tick(&mut self) {
        self.turn_end = self.board.steps.0 + TURN_STEPS;
        self.turn_end_time = VirtTime(self.board.now().0.saturating_add(TURN_NS));
        let next = self.os.tick(self.regs, &mut self.board);
        self.follow(next);
        self.find_way_back();
    }

    /// The step with which the turn ends.
    fn last_step(&self) -> u64 {
        self.turn_end.min(self.board.clock.icount_reaching(self.turn_end_time).0)
    }

    /// Part of a step, and not of its own: what enters between two steps must not change whose turn it is.
    fn end_turn(&mut self) {
        if self.state == State::Runs && self.os.has_others() && self.board.steps.0 >= self.last_step() {
            self.tick();
        }
    }

    /// A step begins.
    fn step(&mut self) {
        self.board.steps.0 += 1;
        self.is_amid = false;
    }

    fn answer_call(&mut self, by_signal: bool) {
        self.step();
        let pc = self.regs.pc;
        self.regs.again = pc.wrapping_sub(2);
        let place = std::mem::take(&mut self.door.place);
        if by_signal {
            self.patch(pc.wrapping_sub(2));
        }
        let next = self.os.syscall(self.regs, &mut self.board);
        self.follow(next);
        match next {
            Next::Return if place != 0 => self.regs.pc = Stubs::back_of(place),
            Next::Return if !by_signal => {}
            Next::Return | Next::Switch => {
                self.find_way_back();
            }
            Next::Blocked | Next::Exit { .. } => {}
        }
        self.end_turn();
    }

    /// Makes a system call jump the next time.
    fn patch(&mut self, site: u64) {
        let mut code = [0; BEFORE + BEHIND];
        let space = self.board.space;
        if self.board.read(space, site.wrapping_sub(BEFORE as u64), &mut code).is_err() {
            return;
        }
        let Some(patch) = self.stubs.patch(site, &code, self.regs.general[RAX]) else { return };
        let (stub, bytes) = patch.stub;
        if self.board.write_stub(stub, &bytes) {
            self.board.patch(patch.place.0, &patch.place.1);
        }
    }

    /// The guest would go on in the middle of a place that has been changed: goes on behind that. Whether it would have.
    fn find_way_back(&mut self) -> bool {
        if self.state != State::Runs {
            return false;
        }
        let space = self.board.space;
        let board = &mut self.board;
        let jumps = |at: u64| {
            let mut bytes = [0; 5];
            board.read(space, at, &mut bytes).ok().map(|()| bytes)
        };
        let found = self.stubs.way_back(self.regs.pc, jumps);
        found.inspect(|&pc| self.regs.pc = pc).is_some()
    }

    /// A digest of the state at this step. Not amid two.
    pub(crate) fn digest(&mut self) -> Digest {
        let words: Vec<u8> =
            self.regs.general.iter().chain([&self.regs.pc]).flat_map(|word| word.to_le_bytes()).collect();
        let registers =
            if self.state == State::Runs { xxh3_64_with_seed(&words, self.board.hash_vectors()) } else { 0 };
        Digest {
            harts: vec![registers],
            devices: vec![self.answers, self.os.state_hash()],
            // Hashed, or digests at even intervals would look at the same pages each time.
            ram: self.board.hash(xxh3_64_with_seed(&[], self.board.steps.0)),
            changed: Vec::new(),
        }
    }
}
