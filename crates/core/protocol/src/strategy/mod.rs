//! Strategies: in which way two machines are kept one VM. What they do differently is the answers to four questions:
//!
//! 1. When may an event be delivered? [`Strategy::delivers_at`], [`Strategy::runs_to`].
//! 2. Who seals an output, and with what? [`Strategy::seal`]. Does the VM itself wait? [`Strategy::waits`].
//! 3. What does the backup do with what it receives? [`Strategy::acknowledges_at_once`], [`Strategy::executes`].
//! 4. How does it go live? [`Strategy::may_go_live`].
//!
//! A strategy is a file that answers them, a line in each `match` here, and a `Control` by which the log says that it
//! begins. (CONTRIBUTING.md says how people come to choose it.) The log, the output gate, acknowledgements, silence, the
//! lease and claims are the same for all of them. The answers are functions of where the machine stands and of the log,
//! so both sides, and a replay, come to the same ones.
//!
//! The clock entry that ends an idle wait is delivered where the machine waits, whatever the strategy: it comes nowhere
//! else.
//!
//! A *journal* is a strategy of checkpoints that are far apart, and whose backup keeps the machine on its disk.

pub mod checkpoint;
pub mod epoch;
pub mod lockstep;

use core::fmt;
use pollux_types::{Checkpoints, Control, Epochs, Icount, Record, RecordBody};

/// The way of a pair. Both sides go the same.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Strategy {
    /// The backup executes what the primary does, right behind it ([`lockstep`]).
    #[default]
    Lockstep,
    /// The same, but events come at the ends of epochs alone ([`epoch`]).
    Epoch(Epochs),
    /// The backup executes nothing: it holds the newest checkpoint and the log since ([`checkpoint`]).
    Checkpoint(Checkpoints),
    /// Pollux chooses between lockstep and checkpoints, and has chosen these, or lockstep. Whoever takes the VM over goes on
    /// choosing.
    Chosen(Option<Checkpoints>),
}

impl Strategy {
    /// What the log says of it.
    #[must_use]
    pub fn control(self) -> Control {
        match self {
            Self::Lockstep => Control::Epochs(None),
            Self::Epoch(epochs) => Control::Epochs(Some(epochs)),
            Self::Checkpoint(checkpoints) => Control::Checkpoints(checkpoints),
            Self::Chosen(chosen) => Control::Chosen(chosen),
        }
    }

    /// The strategy that a record of the log begins, if it does.
    #[must_use]
    pub fn of(control: &Control) -> Option<Self> {
        match control {
            Control::Epochs(None) => Some(Self::Lockstep),
            Control::Epochs(Some(epochs)) => Some(Self::Epoch(*epochs)),
            Control::Checkpoints(checkpoints) => Some(Self::Checkpoint(*checkpoints)),
            Control::Chosen(chosen) => Some(Self::Chosen(*chosen)),
            Control::Stop | Control::SumDisk(_) => None,
        }
    }

    /// How long the VM executes between two checkpoints, in nanoseconds, if any are made.
    #[must_use]
    pub fn checkpoint_every_ns(self) -> Option<u64> {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Chosen(None) => None,
            Self::Checkpoint(checkpoints) | Self::Chosen(Some(checkpoints)) => {
                Some(checkpoint::every_ns(checkpoints))
            }
        }
    }

    /// Whether the log has to say it: who has heard of none is in lockstep.
    #[must_use]
    pub fn is_told(&self) -> bool {
        *self != Self::Lockstep
    }

    /// Whether the live machine, which stands at `icount`, may be given events there.
    #[must_use]
    pub fn delivers_at(self, icount: Icount) -> bool {
        match self {
            Self::Lockstep | Self::Checkpoint(_) | Self::Chosen(_) => lockstep::delivers_at(icount),
            Self::Epoch(epochs) => epoch::delivers_at(epochs, icount),
        }
    }

    /// How far a live machine that is to run to `until` may run from `icount` without a look at its events.
    #[must_use]
    pub fn runs_to(self, icount: Icount, until: Icount) -> Icount {
        match self {
            Self::Lockstep | Self::Checkpoint(_) | Self::Chosen(_) => lockstep::runs_to(icount, until),
            Self::Epoch(epochs) => epoch::runs_to(epochs, icount, until),
        }
    }

    /// The record to write at `icount` that covers every output made up to there; `None`: they wait for a later one.
    #[must_use]
    pub fn seal(self, icount: Icount) -> Option<RecordBody> {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Checkpoint(_) | Self::Chosen(_) => lockstep::seal(icount),
        }
    }

    /// Whether the VM itself waits at `icount` until its backups have the log, up to a mark that is made there.
    #[must_use]
    pub fn waits(self, icount: Icount) -> bool {
        match self {
            Self::Lockstep | Self::Checkpoint(_) | Self::Chosen(_) => false,
            Self::Epoch(epochs) => epoch::waits(epochs, icount),
        }
    }

    /// Whether somebody waits for the acknowledgement of these records; otherwise it has time until the next one.
    #[must_use]
    pub fn acknowledges_at_once(self, received: &[Record]) -> bool {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Checkpoint(_) | Self::Chosen(_) => {
                lockstep::acknowledges_at_once(received)
            }
        }
    }

    /// Whether a backup executes what it has received before it has won.
    #[must_use]
    pub fn executes(self) -> bool {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Chosen(None) => lockstep::executes(),
            Self::Checkpoint(_) | Self::Chosen(Some(_)) => checkpoint::executes(),
        }
    }

    /// Whether a side that has won may go live with so many records of its log unexecuted.
    #[must_use]
    pub fn may_go_live(self, unexecuted: usize) -> bool {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Checkpoint(_) | Self::Chosen(_) => {
                lockstep::may_go_live(unexecuted)
            }
        }
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lockstep => f.write_str("lockstep"),
            Self::Epoch(Epochs { steps, wait: false }) => write!(f, "epochs of {steps}"),
            Self::Epoch(Epochs { steps, wait: true }) => write!(f, "epochs of {steps}, original protocol"),
            Self::Checkpoint(Checkpoints { every_ms, cold: false }) => {
                write!(f, "a checkpoint every {every_ms} ms")
            }
            Self::Checkpoint(Checkpoints { every_ms, cold: true }) => {
                write!(f, "journal, a checkpoint every {every_ms} ms")
            }
            Self::Chosen(None) => f.write_str("auto: lockstep"),
            Self::Chosen(Some(checkpoints)) => write!(f, "auto: {}", Self::Checkpoint(*checkpoints)),
        }
    }
}
