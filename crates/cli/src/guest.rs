//! The machine of a VM, whichever kind it is: a whole computer, or one that runs a program.
//!
//! All that replication does with a machine it does with all of them; here they are one type, so that no command asks.

use crate::engine::{self, Engine};
use anyhow::{Result, ensure};
use pollux_machine::{
    Build, Freeze, Inspect, Machine, MemorySource, Parts, Preempt, Replayable, Restore, Stop, TrackChanges,
};
use pollux_native::NativeMachine;
use pollux_protocol::Strategy;
use pollux_riscv::{Computer, DeviceConfig};
use pollux_types::{ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};
use std::time::Duration;

/// A program that computes for longer without a system call is named.
const LONG: Duration = Duration::from_millis(200);

/// A machine.
pub enum Guest {
    /// Boots a kernel.
    Computer(Box<Computer>),
    /// Runs an x86-64 program on the host's CPU.
    Native(Box<NativeMachine>),
}

/// Does the same with any.
macro_rules! any {
    ($guest:expr, $machine:ident => $what:expr) => {
        match $guest {
            Guest::Computer($machine) => $what,
            Guest::Native($machine) => $what,
        }
    };
}

impl Guest {
    /// Gives it the engine that was asked for.
    pub fn set_engine(&mut self, wanted: Option<Engine>) -> Result<()> {
        match self {
            Self::Computer(machine) => machine.set_engine(engine::choose(wanted)?),
            Self::Native(_) => {
                ensure!(wanted.is_none(), "--engine is for RISC-V; the host's CPU runs this program")
            }
        }
        Ok(())
    }

    /// Gives it the engine that was asked for, if its two sides can be kept one VM in this way.
    pub fn prepare(&mut self, engine: Option<Engine>, strategy: Strategy) -> Result<()> {
        ensure!(
            strategy.executes() && !matches!(strategy, Strategy::Chosen(_)) || self.computer().is_some(),
            pollux_host::control::NEEDS_KERNEL
        );
        self.set_engine(engine)
    }

    /// Names what programs have asked for that is not there, and how long one has kept the others waiting.
    pub fn say_missing(&mut self) {
        let missing = match self {
            Self::Computer(_) => return,
            Self::Native(machine) => {
                let computed = machine.computed_at_most();
                if computed >= LONG {
                    let ms = computed.as_millis() as u64;
                    tracing::warn!(
                        ms,
                        "a program computed without a system call, and all else waited for it"
                    );
                }
                machine.missing()
            }
        };
        for missing in missing {
            tracing::warn!("{missing}");
        }
    }

    /// What its programs have said last on the console, if it keeps that.
    pub fn last_words(&self) -> Option<String> {
        let Self::Native(machine) = self else { return None };
        Some(machine.last_words()).filter(|words| !words.trim().is_empty())
    }

    /// Whether programs can be begun in it from outside (`pollux_libos::desk`).
    pub fn has_desk(&self) -> bool {
        !matches!(self, Self::Computer(_))
    }

    /// Its network cards: slot and address.
    pub fn nets(&self) -> Vec<(SlotId, [u8; 6])> {
        match self {
            Self::Computer(machine) => {
                let net = |(slot, device): (usize, &DeviceConfig)| match device {
                    DeviceConfig::Net { mac } => Some((slot as SlotId, *mac)),
                    _ => None,
                };
                machine.config().devices.iter().enumerate().filter_map(net).collect()
            }
            Self::Native(machine) => machine.card().into_iter().collect(),
        }
    }
}

impl Machine for Guest {
    fn icount(&self) -> Icount {
        any!(self, machine => machine.icount())
    }

    fn time(&self) -> VirtTime {
        any!(self, machine => machine.time())
    }

    fn run(&mut self, until: Icount) -> Stop {
        any!(self, machine => machine.run(until))
    }

    fn apply(&mut self, input: &Input) {
        any!(self, machine => machine.apply(input));
    }

    fn restarts(&self) -> u64 {
        any!(self, machine => machine.restarts())
    }

    fn is_amid(&self) -> bool {
        any!(self, machine => machine.is_amid())
    }

    fn take_output(&mut self) -> Option<Output> {
        any!(self, machine => machine.take_output())
    }

    fn packet_room(&self, slot: SlotId) -> bool {
        any!(self, machine => machine.packet_room(slot))
    }

    fn console_room(&self, console: ConsoleId) -> usize {
        any!(self, machine => machine.console_room(console))
    }

    fn pending(&self) -> Vec<Output> {
        any!(self, machine => machine.pending())
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        any!(self, machine => machine.preemption())
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        any!(self, machine => machine.preemption_mut())
    }
}

impl Replayable for Guest {
    fn prepare_digest(&mut self, pages_max: usize) -> bool {
        any!(self, machine => machine.prepare_digest(pages_max))
    }

    fn digest(&mut self) -> Digest {
        any!(self, machine => machine.digest())
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        any!(self, machine => machine.change_tracker())
    }
}

impl Freeze for Guest {
    fn freeze(&mut self) {
        any!(self, machine => machine.freeze());
    }

    fn measure_frozen(&mut self, pages_max: usize) -> Option<u64> {
        any!(self, machine => machine.measure_frozen(pages_max))
    }

    fn read_frozen(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        any!(self, machine => machine.read_frozen(pages_max, out))
    }

    fn thaw(&mut self) {
        any!(self, machine => machine.thaw());
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        any!(self, machine => machine.inspector())
    }
}

impl Guest {
    /// The machine, if it is one that boots a kernel.
    pub fn computer(&self) -> Option<&Computer> {
        match self {
            Self::Computer(machine) => Some(machine),
            Self::Native(_) => None,
        }
    }
}

/// Takes a snapshot of any kind in: its first bytes say which.
pub struct Builder {
    memory: Option<Box<dyn MemorySource>>,
    first: Vec<u8>,
    builder: Option<Kind>,
}

enum Kind {
    Computer(<Computer as Restore>::Builder),
    Native(pollux_native::Builder),
}

/// Why a snapshot of any kind is refused.
#[derive(Debug)]
pub struct BadSnapshot(String);

impl std::fmt::Display for BadSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadSnapshot {}

fn refused(error: impl std::error::Error) -> BadSnapshot {
    BadSnapshot(error.to_string())
}

impl Builder {
    /// The builder, once it is known whose.
    fn choose(&mut self) -> Option<&mut Kind> {
        if let Some(memory) = self.memory.take() {
            self.builder = Some(if pollux_native::is_native(&self.first) {
                Kind::Native(NativeMachine::builder(memory))
            } else {
                Kind::Computer(Computer::builder(memory))
            });
        }
        self.builder.as_mut()
    }
}

impl Build for Builder {
    type Machine = Guest;
    type Error = BadSnapshot;

    fn push(&mut self, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.first.extend_from_slice(bytes);
        if self.memory.is_some() && self.first.len() < pollux_native::FIRST_BYTES {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.first);
        self.first.clone_from(&bytes);
        let pushed = match self.choose() {
            Some(Kind::Computer(builder)) => builder.push(&bytes).map_err(refused),
            Some(Kind::Native(builder)) => builder.push(&bytes).map_err(refused),
            None => Ok(()),
        };
        self.first.clear();
        pushed
    }

    fn finish(mut self) -> Result<Guest, BadSnapshot> {
        self.choose();
        match self.builder {
            Some(Kind::Native(builder)) => {
                builder.finish().map(|m| Guest::Native(Box::new(m))).map_err(refused)
            }
            Some(Kind::Computer(builder)) => {
                builder.finish().map(|m| Guest::Computer(Box::new(m))).map_err(refused)
            }
            None => Err(BadSnapshot("the snapshot is empty".into())),
        }
    }
}

impl Restore for Guest {
    /// One name for all: which one it is, its snapshot says.
    const KIND: &'static str = Computer::KIND;
    type Builder = Builder;

    fn builder(memory: Box<dyn MemorySource>) -> Builder {
        Builder { memory: Some(memory), first: Vec::new(), builder: None }
    }

    fn parts(&self) -> Parts {
        any!(self, machine => machine.parts())
    }
}
