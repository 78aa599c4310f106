//! Two identically configured machines, one interpreted and one translated, that run in lockstep.

#![allow(dead_code, unreachable_pub, reason = "each test module uses only some of these helpers")]

use pollux_jit::Jit;
use pollux_riscv::{Boot, Config, Machine, OnReset, Replayable, RiscvMachine, StopReason};
use pollux_types::{ClockRate, Input, Output};

/// Instruction limit for a program that does not halt.
const MAX_STEPS: u64 = 400_000_000;
/// Size of the code memory. It is small, so that it fills up.
pub const CODE_BYTES: usize = 4 << 20;

pub fn jit() -> Option<Box<Jit>> {
    // Hosts other than x86-64 have no JIT.
    Jit::eager(CODE_BYTES).ok().map(Box::new)
}

pub struct Pair {
    pub interpreted: RiscvMachine,
    pub translated: RiscvMachine,
}

impl Pair {
    pub fn new(config: &Config, boot: impl Fn() -> Boot<'static>) -> Self {
        let machine = || RiscvMachine::new(config, boot()).expect("create the machine");
        let mut translated = machine();
        if let Some(jit) = jit() {
            translated.set_engine(Some(jit));
        }
        Self { interpreted: machine(), translated }
    }

    fn config(harts: u32) -> Config {
        Config { ram_bytes: 32 << 20, harts, devices: vec![], rtc_base_ns: 0, ..Config::default() }
    }

    pub fn firmware(image: &'static [u8], harts: u32, command_line: &'static str) -> Self {
        Self::new(&Self::config(harts), || Boot::Firmware { image, kernel: None, initrd: None, command_line })
    }

    pub fn kernel(image: &'static [u8], harts: u32, command_line: &'static str) -> Self {
        Self::new(&Self::config(harts), || Boot::Kernel { image, initrd: None, command_line })
    }

    /// Creates a pair that reboots in place on reset.
    pub fn rebooting(image: &'static [u8]) -> Self {
        let config = Config { on_reset: OnReset::Restart, ..Self::config(1) };
        Self::new(&config, || Boot::Kernel { image, initrd: None, command_line: "" })
    }

    /// Runs both machines for `steps` instructions and checks that their states are equal. Returns the stop reason.
    pub fn advance(&mut self, steps: u64, clear_caches: bool) -> StopReason {
        let until = self.interpreted.icount().after(steps);
        let mut stop = self.interpreted.run(until);
        while stop == StopReason::Limit && self.interpreted.icount() < until {
            stop = self.interpreted.run(until);
        }
        let mut translated_stop = self.translated.run(until);
        // The JIT may return before the limit. It must stop for outputs only where the interpreter does, and both must
        // report the same outputs.
        while translated_stop == StopReason::Limit && self.translated.icount() < until {
            translated_stop = self.translated.run(until);
        }
        assert_eq!((stop, self.interpreted.icount()), (translated_stop, self.translated.icount()));
        assert_eq!(
            self.interpreted.digest(),
            self.translated.digest(),
            "the states differ at instruction {}, in the run up to {until}",
            self.interpreted.icount()
        );
        if clear_caches {
            self.translated.clear_caches();
        }
        stop
    }

    pub fn apply(&mut self, input: &Input) {
        self.interpreted.apply(input);
        self.translated.apply(input);
    }

    /// Runs the program to completion and checks that it exits with status 0.
    pub fn passes(mut self, steps_per_run: u64, clear_caches: bool) {
        let mut status = None;
        while self.interpreted.icount().0 < MAX_STEPS {
            match self.advance(steps_per_run, clear_caches) {
                StopReason::Idle { wake: Some(time) } => {
                    self.apply(&Input::Clock { time, rate: ClockRate::default() });
                }
                StopReason::Idle { wake: None } | StopReason::Halted => break,
                StopReason::Limit | StopReason::Output => {}
            }
            while let Some(output) = self.interpreted.take_output() {
                assert_eq!(Some(&output), self.translated.take_output().as_ref());
                if let Output::PowerOff { status: code } = output {
                    status = Some(code);
                }
            }
        }
        assert_eq!(status, Some(0));
    }
}
