//! Runs one random program on an interpreted and a translated machine, and compares them at random steps.

use super::boot::{World, image};
use super::layout::*;
use super::program::program;
use super::rng::Rng;
use super::trace::trace;
use pollux_jit::Jit;
use pollux_riscv::{Boot, Computer, Config, Machine, Replayable, StopReason};
use pollux_types::{ClockRate, ConsoleId, GuestAddr, Icount, Input, VirtTime};

/// Parameters for running a seed.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub world: World,
    pub harts: u32,
    pub steps: u64,
    /// Clear the interpreter's caches after every step for all seeds, not just a few.
    pub cold: bool,
}

/// Steps to print before a divergence.
const TRACE_STEPS: u64 = 120;

/// A divergence between the two machines.
#[derive(Debug)]
pub struct Difference {
    /// Number of runs that matched, and length of the run that did not.
    pub run_index: u64,
    pub steps: u64,
    pub report: String,
    /// Harts and names of the registers that differ.
    pub registers: Vec<(usize, String)>,
}

/// Statistics that show whether the random programs make progress.
#[derive(Clone, Copy, Default, Debug)]
pub struct Tally {
    pub steps: u64,
    pub stops: u64,
    pub trapped: u64,
    /// Stops at which the program counter was in random code.
    pub in_program: u64,
    pub by_mode: [u64; 4],
}

impl Tally {
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        self.stops += other.stops;
        self.trapped += other.trapped;
        self.in_program += other.in_program;
        self.by_mode.iter_mut().zip(other.by_mode).for_each(|(sum, count)| *sum += count);
    }
}

pub struct Duel {
    rng: Rng,
    plan: Plan,
    pristine: Vec<u8>,
    eager: bool,
    /// Clear the interpreter's caches after every step, which also tests the machine's own caches.
    cold: bool,
    interpreted: Computer,
    translated: Computer,
}

fn set_jit(computer: &mut Computer, eager: bool) {
    // Use the minimum code memory, so that it fills up.
    let jit = if eager { Jit::eager(0) } else { Jit::new(0) };
    // Hosts other than x86-64 have no JIT.
    if let Ok(jit) = jit {
        computer.set_engine(Some(Box::new(jit)));
    }
}

impl Duel {
    pub fn new(seed: u64, plan: Plan) -> Self {
        let mut rng = Rng::new(seed);
        let calm = rng.percent(50);
        let (code, starts) = program(&mut rng, plan.world, calm);
        let pristine = image(&mut rng, plan.world, calm, &code, &starts);
        let config =
            Config { ram_bytes: 4 << 20, harts: plan.harts, devices: vec![], rtc_base_ns: 0, ..Config::default() };
        let boot = Boot::Firmware { image: &pristine, kernel: None, initrd: None, command_line: "" };
        let interpreted = Computer::new(&config, boot).expect("a machine");
        let mut translated = Computer::new(&config, boot).expect("a machine");
        let eager = rng.percent(60);
        let cold = rng.percent(if plan.cold { 100 } else { 2 });
        set_jit(&mut translated, eager);
        Self { rng, plan, pristine, eager, cold, interpreted, translated }
    }

    /// Runs to the end, or for `until.0` runs plus `until.1` steps.
    pub fn run(&mut self, until: Option<(u64, u64)>) -> Result<Tally, Difference> {
        let mut tally = Tally::default();
        for run_index in 0.. {
            if self.interpreted.icount().0 >= self.plan.steps || run_index > self.plan.steps {
                break;
            }
            let steps = match self.rng.below(10) {
                0 => 1,
                1 | 2 => self.rng.between(2, 30),
                3..8 => self.rng.between(30, 600),
                _ => self.rng.between(600, 6000),
            };
            let last = until.filter(|until| until.0 == run_index);
            let steps = last.map_or(steps as u64, |until| until.1);
            let stop = self.advance(run_index, steps)?;
            self.count(&mut tally);
            match stop {
                _ if last.is_some() => break,
                StopReason::Halted | StopReason::Idle { wake: None } => break,
                StopReason::Idle { wake: Some(time) } => {
                    self.apply(&Input::Clock { time, rate: ClockRate::default() });
                }
                StopReason::Limit | StopReason::Output => {}
            }
            self.perturb();
        }
        tally.steps = self.interpreted.icount().0;
        for hart in 0..self.plan.harts as usize {
            tally.trapped += register(&self.interpreted, hart, "trapped");
        }
        Ok(tally)
    }

    fn count(&self, tally: &mut Tally) {
        tally.stops += 1;
        let pc = register(&self.interpreted, 0, "pc");
        let windows = [CODE, VIRTUAL, VIRTUAL + SECOND * PAGE, LARGE + (CODE - RESET)];
        let in_program = windows.iter().any(|window| (*window..*window + CODE_PAGES * PAGE).contains(&pc));
        tally.in_program += u64::from(in_program);
        tally.by_mode[register(&self.interpreted, 0, "mode") as usize % 4] += 1;
    }

    fn advance(&mut self, run_index: u64, steps: u64) -> Result<StopReason, Difference> {
        let until = self.interpreted.icount().after(steps);
        let before = self.interpreted.icount();
        let stop = loop {
            let stop = self.interpret(until);
            let mut other = self.translated.run(until);
            // An engine may stop for outputs only where the interpreter does; both report all of them.
            while other == StopReason::Limit && self.translated.icount() < until {
                other = self.translated.run(until);
            }
            let outputs = [&mut self.interpreted, &mut self.translated]
                .map(|machine| std::iter::from_fn(|| machine.take_output()).collect::<Vec<_>>());
            let same = stop == other
                && self.interpreted.icount() == self.translated.icount()
                && outputs[0] == outputs[1]
                && self.interpreted.digest() == self.translated.digest();
            if !same {
                let report = format!("from {before:?}: {stop:?} and {other:?}\n{}", self.describe());
                let registers = self.differing_registers();
                return Err(Difference { run_index, steps, report, registers });
            }
            if stop != StopReason::Output {
                break stop;
            }
        };
        Ok(stop)
    }

    fn interpret(&mut self, until: Icount) -> StopReason {
        while self.cold && self.interpreted.icount().after(1) < until {
            let stop = self.interpreted.run(self.interpreted.icount().after(1));
            if stop != StopReason::Limit {
                return stop;
            }
            self.interpreted.clear_caches();
        }
        self.interpreted.run(until)
    }

    fn apply(&mut self, input: &Input) {
        self.interpreted.apply(input);
        self.translated.apply(input);
    }

    fn write(&mut self, at: u64, bytes: &[u8]) {
        for machine in [&mut self.interpreted, &mut self.translated] {
            // As a device would.
            machine.ram_mut().write(GuestAddr(at), bytes).expect("it is RAM");
        }
    }

    /// Occasionally applies an external event or a cache flush.
    fn perturb(&mut self) {
        match self.rng.below(160) {
            0..4 => self.translated.clear_caches(),
            4..6 => self.interpreted.clear_caches(),
            6..10 => {
                let time = VirtTime(self.interpreted.time().0 + self.rng.below(20_000));
                let rate = ClockRate(self.rng.pick(&[10 << 32, 10 << 32, 3 << 32, (25 << 32) + 12_345]));
                self.apply(&Input::Clock { time, rate });
            }
            10..12 => {
                let bytes = vec![self.rng.next() as u8; 3];
                self.apply(&Input::Console { console: ConsoleId::Uart, bytes });
            }
            12..18 => {
                // Undo the program's changes to page tables or handlers.
                let at = self.rng.pick(&[TABLES, leaf_table(0), leaf_table(1), RESET, ENTRIES & !(PAGE - 1)]);
                self.restore(at);
            }
            18..25 => {
                let at = CODE + self.rng.below(CODE_PAGES) * PAGE;
                self.restore(at);
            }
            25 => {
                let at = CODE + self.rng.below(CODE_PAGES * PAGE / 8) * 8;
                let bytes = self.rng.next().to_le_bytes();
                let len = self.rng.pick(&[2, 4, 8]);
                self.write(at, &bytes[..len]);
            }
            26 if self.rng.percent(30) => self.swap(),
            _ => {}
        }
    }

    fn restore(&mut self, at: u64) {
        let offset = (at - RESET) as usize;
        let page = self.pristine[offset..offset + PAGE as usize].to_vec();
        self.write(at, &page);
    }

    /// Restores each machine from the other's snapshot.
    fn swap(&mut self) {
        let [interpreted, translated] = [self.interpreted.snapshot(), self.translated.snapshot()];
        assert!(interpreted == translated, "equal digests, but not equal snapshots");
        self.interpreted = Computer::restore(&translated).expect("a snapshot");
        self.translated = Computer::restore(&interpreted).expect("a snapshot");
        set_jit(&mut self.translated, self.eager);
    }

    fn differing_registers(&self) -> Vec<(usize, String)> {
        let names = |hart| {
            let (one, two) = (self.interpreted.describe_hart(hart), self.translated.describe_hart(hart));
            one.into_iter().zip(two).filter(|(one, two)| one != two).map(move |((name, _), _)| (hart, name))
        };
        (0..self.plan.harts as usize).flat_map(names).collect()
    }

    /// Describes how the machines differ.
    fn describe(&mut self) -> String {
        let mut lines = Vec::new();
        let (icount, other) = (self.interpreted.icount(), self.translated.icount());
        lines.push(format!("step {icount} interpreted, {other} translated"));
        for hart in 0..self.plan.harts as usize {
            let (one, two) = (self.interpreted.describe_hart(hart), self.translated.describe_hart(hart));
            lines.push(format!("hart {hart}: pc {:#x} mode {}", one[0].1, register(&self.interpreted, hart, "mode")));
            for ((name, one), (_, two)) in one.iter().zip(&two).filter(|(one, two)| one != two) {
                lines.push(format!("  {name}: {one:#x} interpreted, {two:#x} translated"));
            }
        }
        for page in 0..self.interpreted.ram().pages() as u64 {
            let at = RESET + page * PAGE;
            let bytes = |machine: &Computer| machine.ram().slice(GuestAddr(at), PAGE).map(<[u8]>::to_vec);
            let (Some(one), Some(two)) = (bytes(&self.interpreted), bytes(&self.translated)) else {
                continue;
            };
            if let Some(first) = (0..one.len()).find(|&i| one[i] != two[i]) {
                lines.push(format!("  RAM differs from {:#x}: {:#x} {:#x}", at + first as u64, one[first], two[first]));
            }
        }
        lines.join("\n")
    }
}

pub fn register(computer: &Computer, hart: usize, name: &str) -> u64 {
    computer.describe_hart(hart).iter().find(|(known, _)| known == name).map_or(0, |(_, value)| *value)
}

/// Runs a seed. On a divergence, returns a report of the first differing step.
pub fn duel(seed: u64, plan: Plan) -> Result<Tally, String> {
    let found = match Duel::new(seed, plan).run(None) {
        Ok(tally) => return Ok(tally),
        Err(found) => found,
    };
    // Bisect for the first step of that run at which the machines differ.
    let (mut same, mut differs) = (0, found.steps);
    let (run_index, mut nearest) = (found.run_index, found);
    while differs - same > 1 {
        let middle = same + (differs - same) / 2;
        match Duel::new(seed, plan).run(Some((run_index, middle))) {
            Err(difference) if difference.run_index == run_index => (differs, nearest) = (middle, difference),
            _ => same = middle,
        }
    }
    // The last steps may have been interpreted on both sides, so the bug can be a block or two earlier.
    let mut before = Duel::new(seed, plan);
    let first = same.saturating_sub(TRACE_STEPS);
    let traced = match before.run(Some((run_index, first))) {
        Ok(_) => trace(&before.interpreted, differs - first, &nearest.registers),
        Err(_) => "the machines already differ before the trace".into(),
    };
    let Difference { report, .. } = nearest;
    Err(format!(
        "seed {seed}, {plan:?}: after {run_index} runs, the machines diverge by step {differs} of \
         the next.\n{report}\nPreceding steps (* marks a write to a differing register):\n{traced}"
    ))
}
