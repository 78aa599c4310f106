//! The machines under test: the real computer with the embedded guest, and a model of it for speed. What the node
//! drives is an [`Observed`] one: the same machine, with an account of what it has executed and said.

pub(crate) mod frames;
pub(crate) mod guest;
pub(crate) mod model;

use pollux_machine::{Freeze, Inspect, Machine, Preempt, Replayable, Stop, TrackChanges};
use pollux_riscv::Computer;
use pollux_types::{ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};
use std::cell::RefCell;
use std::rc::Rc;
use xxhash_rust::xxh3::xxh3_64;

/// The slots of either machine.
pub(crate) const DISK: SlotId = 0;
pub(crate) const NET: SlotId = 1;
/// Bytes in a block as the guest uses the disk.
pub(crate) const BLOCK: usize = 4096;

/// Which machine a run uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineKind {
    /// A model: some hundred lines, every output a hash of every event.
    Model,
    /// The computer, with the embedded guest.
    Guest,
}

impl MachineKind {
    /// Its memory, as hosts tell each other.
    pub(crate) fn ram_bytes(self) -> u64 {
        match self {
            Self::Model => BLOCK as u64,
            Self::Guest => guest::RAM_BYTES,
        }
    }

    /// The machine that a snapshot is of.
    pub(crate) fn restore(self, snapshot: &[u8]) -> Result<Box<dyn Freeze>, String> {
        match self {
            Self::Model => match model::Model::restore(snapshot) {
                Some(model) => Ok(Box::new(model)),
                None => Err("no snapshot of a model".into()),
            },
            Self::Guest => match Computer::restore(snapshot) {
                Ok(computer) => Ok(Box::new(computer)),
                Err(error) => Err(error.to_string()),
            },
        }
    }
}

/// What a machine has done.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    /// Steps executed, replayed ones included.
    pub(crate) steps: u64,
    /// Outputs that an output gate would hold, as [`print_of`] has them, in order.
    pub(crate) made: Vec<(Icount, u64)>,
}

/// A fingerprint of an output that the world may see; `None` for what is no such output.
pub(crate) fn print_of(output: &Output) -> Option<u64> {
    match output {
        Output::Packet { frame, .. } => Some(xxh3_64(frame)),
        Output::Console { bytes, .. } => Some(xxh3_64(bytes) ^ 1),
        Output::Disk(_) | Output::EntropyWanted { .. } | Output::Reset | Output::PowerOff { .. } => None,
    }
}

/// A machine with an account.
pub(crate) struct Observed {
    inner: Box<dyn Freeze>,
    tally: Rc<RefCell<Tally>>,
    /// What it had said when changes were held: a copy that takes them counts as having said it, too.
    held: Vec<u8>,
}

impl Observed {
    pub(crate) fn new(inner: Box<dyn Freeze>, tally: Rc<RefCell<Tally>>) -> Self {
        Self { inner, tally, held: Vec::new() }
    }

    fn tracker(&mut self) -> &mut dyn TrackChanges {
        self.inner.change_tracker().expect("`change_tracker` has checked that the inner machine has one")
    }
}

impl Machine for Observed {
    fn icount(&self) -> Icount {
        self.inner.icount()
    }
    fn time(&self) -> VirtTime {
        self.inner.time()
    }
    fn run(&mut self, until: Icount) -> Stop {
        let from = self.inner.icount();
        let stop = self.inner.run(until);
        self.tally.borrow_mut().steps += self.inner.icount().since(from);
        stop
    }
    fn apply(&mut self, input: &Input) {
        self.inner.apply(input);
    }
    fn take_output(&mut self) -> Option<Output> {
        let output = self.inner.take_output()?;
        if let Some(print) = print_of(&output) {
            self.tally.borrow_mut().made.push((self.inner.icount(), print));
        }
        Some(output)
    }
    fn packet_room(&self, slot: SlotId) -> bool {
        self.inner.packet_room(slot)
    }
    fn console_room(&self, console: ConsoleId) -> usize {
        self.inner.console_room(console)
    }
    fn pending(&self) -> Vec<Output> {
        self.inner.pending()
    }
    fn is_amid(&self) -> bool {
        self.inner.is_amid()
    }

    fn restarts(&self) -> u64 {
        self.inner.restarts()
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        self.inner.preemption()
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        self.inner.preemption_mut()
    }
}

impl Replayable for Observed {
    fn prepare_digest(&mut self, pages_max: usize) -> bool {
        self.inner.prepare_digest(pages_max)
    }
    fn digest(&mut self) -> Digest {
        self.inner.digest()
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        self.inner.change_tracker()?;
        Some(self)
    }
}

impl TrackChanges for Observed {
    fn note_changes(&mut self) {
        self.tracker().note_changes();
    }
    fn hold_changes(&mut self) {
        let tally = Rc::clone(&self.tally);
        let made = &tally.borrow().made;
        self.held = (made.len() as u64).to_le_bytes().to_vec();
        self.held.extend(made.iter().flat_map(|(at, print)| [at.0, *print]).flat_map(u64::to_le_bytes));
        self.tracker().hold_changes();
    }
    fn read_changes(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        out.append(&mut self.held);
        self.tracker().read_changes(pages_max, out)
    }
    fn take_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        let (words, _) = changes.as_chunks::<8>();
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        let count = words.next().ok_or("no account")? as usize;
        let made = (0..count).filter_map(|_| Some((Icount(words.next()?), words.next()?))).collect();
        self.tracker().take_changes(changes.get(8 + 16 * count..).unwrap_or_default().to_vec())?;
        self.tally.borrow_mut().made = made;
        Ok(())
    }
    fn go_on_taking(&mut self, pages_max: usize) -> bool {
        self.tracker().go_on_taking(pages_max)
    }
    fn forget_changes(&mut self) {
        self.tracker().forget_changes();
    }
}

impl Freeze for Observed {
    fn freeze(&mut self) {
        self.inner.freeze();
    }
    fn measure_frozen(&mut self, pages_max: usize) -> Option<u64> {
        self.inner.measure_frozen(pages_max)
    }
    fn read_frozen(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        self.inner.read_frozen(pages_max, out)
    }
    fn thaw(&mut self) {
        self.inner.thaw();
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        self.inner.inspector()
    }
}
