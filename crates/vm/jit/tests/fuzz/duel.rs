//! Runs one random program on an interpreted and a translated machine, and compares their states at random instruction
//! counts. A *step* is one attempted instruction, and a *run* is the steps between two comparisons.

use super::boot::{PrivilegeMode, build_image};
use super::layout::*;
use super::program::generate_program;
use super::rng::Rng;
use super::trace::trace;
use pollux_jit::Jit;
use pollux_riscv::{Boot, Config, Machine, Replayable, RiscvMachine, StopReason};
use pollux_types::{ClockRate, ConsoleId, GuestAddr, Icount, Input, VirtTime};

/// Parameters for running a seed.
#[derive(Clone, Copy, Debug)]
pub struct RunConfig {
    pub privilege: PrivilegeMode,
    pub harts: u32,
    pub steps: u64,
    /// Clear the interpreter's caches after every step for all seeds, not just a few.
    pub clear_caches: bool,
}

/// Steps to print before a divergence.
const TRACE_STEPS: u64 = 120;

/// A divergence between the two machines.
#[derive(Debug)]
pub struct Divergence {
    /// Number of runs that matched, and length of the run that did not.
    pub run_index: u64,
    pub steps: u64,
    pub report: String,
    /// Harts and names of the registers that differ.
    pub registers: Vec<(usize, String)>,
}

/// Statistics that show whether the random programs make progress.
#[derive(Clone, Copy, Default, Debug)]
pub struct RunStats {
    pub steps: u64,
    pub stops: u64,
    pub trapped: u64,
    /// Stops at which the program counter was in random code.
    pub in_program: u64,
    pub by_mode: [u64; 4],
}

impl RunStats {
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        self.stops += other.stops;
        self.trapped += other.trapped;
        self.in_program += other.in_program;
        for (sum, count) in self.by_mode.iter_mut().zip(other.by_mode) {
            *sum += count;
        }
    }
}

pub struct MachinePair {
    rng: Rng,
    run_config: RunConfig,
    initial_image: Vec<u8>,
    eager: bool,
    /// Clear the interpreter's caches after every step, which also tests the machine's own caches.
    clear_caches: bool,
    interpreted: RiscvMachine,
    translated: RiscvMachine,
}

fn set_jit(machine: &mut RiscvMachine, eager: bool) {
    // Use the minimum code memory, so that it fills up.
    let jit = if eager { Jit::eager(0) } else { Jit::new(0) };
    // Hosts other than x86-64 have no JIT.
    if let Ok(jit) = jit {
        machine.set_engine(Some(Box::new(jit)));
    }
}

impl MachinePair {
    pub fn new(seed: u64, run_config: RunConfig) -> Self {
        let mut rng = Rng::new(seed);
        let avoid_traps = rng.percent(50);
        let (code, starts) = generate_program(&mut rng, run_config.privilege, avoid_traps);
        let initial_image = build_image(&mut rng, run_config.privilege, avoid_traps, &code, &starts);
        let config = Config {
            ram_bytes: 4 << 20,
            harts: run_config.harts,
            devices: vec![],
            rtc_base_ns: 0,
            ..Config::default()
        };
        let boot = Boot::Firmware { image: &initial_image, kernel: None, initrd: None, command_line: "" };
        let interpreted = RiscvMachine::new(&config, boot).expect("create the interpreted machine");
        let mut translated = RiscvMachine::new(&config, boot).expect("create the translated machine");
        let eager = rng.percent(60);
        let clear_caches = rng.percent(if run_config.clear_caches { 100 } else { 2 });
        set_jit(&mut translated, eager);
        Self { rng, run_config, initial_image, eager, clear_caches, interpreted, translated }
    }

    /// Runs to the end, or for `until.0` runs plus `until.1` steps.
    pub fn run(&mut self, until: Option<(u64, u64)>) -> Result<RunStats, Divergence> {
        let mut stats = RunStats::default();
        for run_index in 0.. {
            if self.interpreted.icount().0 >= self.run_config.steps || run_index > self.run_config.steps {
                break;
            }
            let steps = match self.rng.below(10) {
                0 => 1,
                1 | 2 => self.rng.between(2, 30),
                3..8 => self.rng.between(30, 600),
                _ => self.rng.between(600, 6000),
            };
            let final_run = until.filter(|until| until.0 == run_index);
            let steps = final_run.map_or(steps as u64, |until| until.1);
            let stop = self.advance(run_index, steps)?;
            self.record_stop(&mut stats);
            match stop {
                _ if final_run.is_some() => break,
                StopReason::Halted | StopReason::Idle { wake: None } => break,
                StopReason::Idle { wake: Some(time) } => {
                    self.apply(&Input::Clock { time, rate: ClockRate::default() });
                }
                StopReason::Limit | StopReason::Output => {}
            }
            self.perturb();
        }
        stats.steps = self.interpreted.icount().0;
        for hart in 0..self.run_config.harts as usize {
            stats.trapped += read_register(&self.interpreted, hart, "trapped");
        }
        Ok(stats)
    }

    fn record_stop(&self, stats: &mut RunStats) {
        stats.stops += 1;
        let pc = read_register(&self.interpreted, 0, "pc");
        let windows = [CODE, WINDOW_BASE, WINDOW_BASE + ALIAS_PTE_INDEX * PAGE, MEGAPAGE_BASE + (CODE - RESET)];
        let in_program = windows.iter().any(|window| (*window..*window + CODE_PAGES * PAGE).contains(&pc));
        stats.in_program += u64::from(in_program);
        stats.by_mode[read_register(&self.interpreted, 0, "mode") as usize % 4] += 1;
    }

    fn advance(&mut self, run_index: u64, steps: u64) -> Result<StopReason, Divergence> {
        let until = self.interpreted.icount().after(steps);
        let before = self.interpreted.icount();
        let stop = loop {
            let stop = self.interpret(until);
            let mut translated_stop = self.translated.run(until);
            // The JIT may return before the limit. It must stop for outputs only where the interpreter does, and both
            // must report the same outputs.
            while translated_stop == StopReason::Limit && self.translated.icount() < until {
                translated_stop = self.translated.run(until);
            }
            let outputs = [&mut self.interpreted, &mut self.translated]
                .map(|machine| std::iter::from_fn(|| machine.take_output()).collect::<Vec<_>>());
            let is_equal = stop == translated_stop
                && self.interpreted.icount() == self.translated.icount()
                && outputs[0] == outputs[1]
                && self.interpreted.digest() == self.translated.digest();
            if !is_equal {
                let report =
                    format!("from {before:?}: {stop:?} and {translated_stop:?}\n{}", self.describe_differences());
                let registers = self.differing_registers();
                return Err(Divergence { run_index, steps, report, registers });
            }
            if stop != StopReason::Output {
                break stop;
            }
        };
        Ok(stop)
    }

    fn interpret(&mut self, until: Icount) -> StopReason {
        while self.clear_caches && self.interpreted.icount().after(1) < until {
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
            // Write from outside the hart, like device DMA.
            machine.ram_mut().write(GuestAddr(at), bytes).expect("write to guest RAM");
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
                let at = self.rng.pick(&[TABLES, leaf_table(0), leaf_table(1), RESET, RESTART_ADDRESSES & !(PAGE - 1)]);
                self.restore_page(at);
            }
            18..25 => {
                let at = CODE + self.rng.below(CODE_PAGES) * PAGE;
                self.restore_page(at);
            }
            25 => {
                let at = CODE + self.rng.below(CODE_PAGES * PAGE / 8) * 8;
                let bytes = self.rng.next().to_le_bytes();
                let len = self.rng.pick(&[2, 4, 8]);
                self.write(at, &bytes[..len]);
            }
            26 if self.rng.percent(30) => self.swap_snapshots(),
            _ => {}
        }
    }

    fn restore_page(&mut self, at: u64) {
        let offset = (at - RESET) as usize;
        let page = self.initial_image[offset..offset + PAGE as usize].to_vec();
        self.write(at, &page);
    }

    /// Restores each machine from the other's snapshot.
    fn swap_snapshots(&mut self) {
        let [interpreted, translated] = [self.interpreted.snapshot(), self.translated.snapshot()];
        assert!(interpreted == translated, "the digests are equal, but the snapshots differ");
        self.interpreted = RiscvMachine::restore(&translated).expect("restore the translated machine's snapshot");
        self.translated = RiscvMachine::restore(&interpreted).expect("restore the interpreted machine's snapshot");
        set_jit(&mut self.translated, self.eager);
    }

    fn differing_registers(&self) -> Vec<(usize, String)> {
        let names = |hart| {
            let interpreted_value = self.interpreted.describe_hart(hart);
            let translated_value = self.translated.describe_hart(hart);
            interpreted_value
                .into_iter()
                .zip(translated_value)
                .filter(|(interpreted_value, translated_value)| interpreted_value != translated_value)
                .map(move |((name, _), _)| (hart, name))
        };
        (0..self.run_config.harts as usize).flat_map(names).collect()
    }

    /// Describes how the machines differ.
    fn describe_differences(&mut self) -> String {
        let mut lines = Vec::new();
        let icount = self.interpreted.icount();
        let translated_icount = self.translated.icount();
        lines.push(format!("step {icount} interpreted, {translated_icount} translated"));
        for hart in 0..self.run_config.harts as usize {
            let interpreted_value = self.interpreted.describe_hart(hart);
            let translated_value = self.translated.describe_hart(hart);
            lines.push(format!(
                "hart {hart}: pc {:#x} mode {}",
                interpreted_value[0].1,
                read_register(&self.interpreted, hart, "mode")
            ));
            for ((name, interpreted_value), (_, translated_value)) in interpreted_value
                .iter()
                .zip(&translated_value)
                .filter(|(interpreted_value, translated_value)| interpreted_value != translated_value)
            {
                lines.push(format!("  {name}: {interpreted_value:#x} interpreted, {translated_value:#x} translated"));
            }
        }
        for page in 0..self.interpreted.ram().pages() as u64 {
            let at = RESET + page * PAGE;
            let bytes = |machine: &RiscvMachine| machine.ram().slice(GuestAddr(at), PAGE).map(<[u8]>::to_vec);
            let (Some(interpreted_value), Some(translated_value)) = (bytes(&self.interpreted), bytes(&self.translated))
            else {
                continue;
            };
            if let Some(first) = (0..interpreted_value.len()).find(|&i| interpreted_value[i] != translated_value[i]) {
                lines.push(format!(
                    "  RAM differs from {:#x}: {:#x} {:#x}",
                    at + first as u64,
                    interpreted_value[first],
                    translated_value[first]
                ));
            }
        }
        lines.join("\n")
    }
}

pub fn read_register(machine: &RiscvMachine, hart: usize, name: &str) -> u64 {
    machine.describe_hart(hart).iter().find(|(register_name, _)| register_name == name).map_or(0, |(_, value)| *value)
}

/// Runs a seed. On a divergence, returns a report of the first differing step.
pub fn run_seed(seed: u64, run_config: RunConfig) -> Result<RunStats, String> {
    let divergence = match MachinePair::new(seed, run_config).run(None) {
        Ok(stats) => return Ok(stats),
        Err(divergence) => divergence,
    };
    // Bisect for the first step of that run at which the machines differ.
    let mut last_equal = 0;
    let mut first_differing = divergence.steps;
    let run_index = divergence.run_index;
    let mut earliest = divergence;
    while first_differing - last_equal > 1 {
        let middle = last_equal + (first_differing - last_equal) / 2;
        match MachinePair::new(seed, run_config).run(Some((run_index, middle))) {
            Err(difference) if difference.run_index == run_index => {
                first_differing = middle;
                earliest = difference;
            }
            _ => last_equal = middle,
        }
    }
    // The last steps may have been interpreted on both sides, so the bug can be a block or two earlier.
    let mut replay = MachinePair::new(seed, run_config);
    let first = last_equal.saturating_sub(TRACE_STEPS);
    let trace_text = match replay.run(Some((run_index, first))) {
        Ok(_) => trace(&replay.interpreted, first_differing - first, &earliest.registers),
        Err(_) => "the machines already differ before the trace".into(),
    };
    let Divergence { report, .. } = earliest;
    Err(format!(
        "seed {seed}, {run_config:?}: after {run_index} runs, the machines diverge by step {first_differing} of \
         the next.\n{report}\nPreceding steps (* marks a write to a differing register):\n{trace_text}"
    ))
}
