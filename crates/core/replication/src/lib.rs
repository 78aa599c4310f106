//! The replication loop, which connects a machine to the replication protocol.
//!
//! The crate performs no I/O. Time, packets, disks and primary election are accessed through [`HostIo`], so the same
//! loop runs on a real host and in the simulator. Each replica is a [`Replicator`], which runs the primary's loop or
//! the backup's. Call [`Replicator::step`] repeatedly; its result says whether to continue, wait or stop.
//!
//! ```text
//!            takeover (election won, log replayed through its last output barrier)
//!  Backup ─────────────────────────────────────────────────────────────► Primary
//!     │ divergence, disk fault, lost election, goodbye                     │ lost election, power-off, reset
//!     └───────────────────────────────► Finished(Outcome) ◄────────────────┘
//! ```
//!
//! In an exchange of roles, the primary becomes a backup (`exchange`).
//!
//! `pollux-protocol` defines the terms generation, claim, LSN, icount and lease.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod backup_loop;
mod batch;
mod checkpoint_install;
mod checkpoints;
mod completions;
mod digests;
mod disk_queue;
pub mod disks;
pub mod divergence;
mod exchange;
pub mod fence;
mod group_commit;
mod handover;
pub mod handshake;
pub mod host_io;
mod inbox;
mod joining;
pub mod pacer;
mod pipeline;
pub mod primary_loop;
mod remus;
pub mod replay;
mod shutdown;
mod temporary_remus;
mod unconfirmed;

use alloc::boxed::Box;
use alloc::vec::Vec;
pub use backup_loop::BackupLoop;
pub use checkpoints::CheckpointStats;
use core::time::Duration;
pub use disks::DiskMode;
pub use host_io::{DiskCompletion, DiskFault, Divergence, Event, HandoverCause, HostIo, ReplicaEvent};
pub use joining::{JoinSnapshot, JoinStart};
pub use pacer::Pacing;
use pollux_machine::Replayable;
use pollux_protocol::shutdown::{ExitKind, ReplicaRole};
use pollux_protocol::{BackupPace, HaltReason, HoldSummary, ProtocolStatus, Role, Strategy};
pub use pollux_protocol::{HostTime, PeerId};
use pollux_types::{DiskStatus, RequestId, SlotId};
pub use primary_loop::PrimaryLoop;

/// Maximum events handled per loop iteration, so that a flood cannot starve acknowledgements and execution.
const MAX_EVENTS_PER_STEP: usize = 1024;
/// Maximum pages hashed for a state digest before events are polled again. This takes about one time slice.
const MAX_DIGEST_PAGES_PER_STEP: usize = 256;

/// Configuration of the replication loop. Both replicas of a pair use the same values.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// Timeouts and limits of the protocol.
    pub protocol: pollux_protocol::ProtocolConfig,
    /// The strategy that the operator has chosen, to which [`Strategy::TemporaryRemus`] returns.
    pub configured_strategy: Strategy,
    /// Whether the primary may change to [`Strategy::TemporaryRemus`]. A recording needs the whole log, and forbids that.
    pub allows_temporary_remus: bool,
    /// How virtual time relates to host time.
    pub pacing: Pacing,
    /// Whether the guest's wall clock follows the primary's host, for machines that have
    /// [`pollux_machine::Replayable::boot_time_ns`].
    pub follow_wall_clock: bool,
    /// The mode of each disk. Unlisted disks are replicated.
    pub disk_modes: Vec<(SlotId, DiskMode)>,
    /// Host time between state digests in the log; zero disables them.
    pub digest_interval: Duration,
    /// Guest steps (instructions or syscalls) between additional digests, which pause the machine; zero disables them.
    pub digest_interval_steps: u64,
}

/// What the caller must do after one iteration of the loop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NextStep {
    /// Call [`Replicator::step`] again immediately.
    Continue,
    /// Call [`Replicator::step`] again when an event arrives, or at this time at the latest.
    WaitUntil(HostTime),
    /// The replica has finished.
    Finished(Outcome),
}

/// How a replica finished.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The guest powered off, or an operator stopped it.
    PoweredOff {
        /// The guest's exit status.
        status: i32,
    },
    /// The guest requested a reset.
    Reset,
    /// The replica was forced to stop.
    Halted(HaltCause),
}

impl Outcome {
    /// Classifies the outcome. After a clean exit, the primary records the exit in the store.
    #[must_use]
    pub const fn exit_kind(&self) -> ExitKind {
        match self {
            Self::PoweredOff { .. } | Self::Reset => ExitKind::Clean,
            Self::Halted(_) => ExitKind::Halted,
        }
    }
}

/// Why a replica must stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HaltCause {
    /// The protocol halted the replica.
    Protocol(HaltReason),
    /// The replicas have diverged.
    Diverged(Divergence),
    /// A request that succeeded on the primary kept failing on this host's disk. The backup leaves the pair.
    DiskMismatch {
        slot: SlotId,
        request: RequestId,
        /// The result on this host.
        local: DiskStatus,
        /// The result on the primary.
        remote: DiskStatus,
    },
    /// The guest read a range whose content is undefined because a write to it failed on the primary.
    DiskContentUnknown {
        slot: SlotId,
        /// The read request.
        request: RequestId,
    },
    /// This host's disk is faulty. The backup leaves the pair.
    DiskFault { slot: SlotId, fault: DiskFault },
}

/// Whether a replica executes the guest, or has done so until its exit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum GuestState {
    /// The replica is a backup, or a primary that has handed over.
    #[default]
    Elsewhere,
    Running,
    /// The primary may still hold the last outputs.
    Exited,
}

/// The replication loop of one replica.
#[derive(Debug)]
pub enum Replicator<M> {
    /// The replica runs the workload as the primary.
    Primary(Box<PrimaryLoop<M>>),
    /// The replica replays the log as a backup.
    Backup(Box<BackupLoop<M>>),
    /// Placeholder during a change of the role, only inside [`Replicator::step`].
    Transitioning,
}

impl<M: Replayable> Replicator<M> {
    /// Runs one iteration of the loop, and then tells the host until when it may send outputs (the lease).
    pub fn step(&mut self, io: &mut impl HostIo) -> NextStep {
        let next = self.step_inner(io);
        io.set_lease(self.lease());
        next
    }

    /// Returns whether this replica is the primary or a backup.
    #[must_use]
    pub const fn role(&self) -> ReplicaRole {
        if matches!(self, Self::Backup(_)) { ReplicaRole::Backup } else { ReplicaRole::Primary }
    }

    fn step_inner(&mut self, io: &mut impl HostIo) -> NextStep {
        match self {
            Self::Primary(primary_loop) if primary_loop.protocol.new_primary().is_some() => {
                if !primary_loop.follow_successor(io) {
                    let reason = HaltReason::HandedOver(primary_loop.protocol.status().generation.next());
                    return NextStep::Finished(Outcome::Halted(HaltCause::Protocol(reason)));
                }
                if let Self::Primary(primary_loop) = core::mem::replace(self, Self::Transitioning) {
                    *self = Self::Backup(Box::new(primary_loop.into_backup(io)));
                }
                NextStep::Continue
            }
            Self::Primary(primary_loop) => primary_loop.step(io),
            Self::Backup(backup_loop) => match backup_loop.step(io) {
                Ok(next) => next,
                Err(grant) => {
                    if let Self::Backup(backup_loop) = core::mem::replace(self, Self::Transitioning) {
                        *self = Self::Primary(Box::new(backup_loop.take_over(io, &grant)));
                    }
                    NextStep::Continue
                }
            },
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }

    /// Returns the machine.
    pub fn machine(&mut self) -> &mut M {
        match self {
            Self::Primary(primary_loop) => &mut primary_loop.machine,
            Self::Backup(backup_loop) => &mut backup_loop.machine,
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }

    /// Returns whether the host must send keepalives to `peer` while this loop is busy.
    pub fn is_monitored_by(&self, peer: PeerId) -> bool {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.is_monitored_by(peer),
            Self::Backup(backup_loop) => backup_loop.protocol.is_monitored_by(peer),
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }

    /// Returns whether an operator has paused the guest.
    pub fn is_paused(&self) -> bool {
        matches!(self, Self::Primary(primary_loop) if primary_loop.is_paused)
    }

    /// Returns the guest's measured speed in steps (instructions or syscalls) per second; 0 on a backup.
    pub fn steps_per_s(&self) -> u64 {
        match self {
            Self::Primary(primary_loop) => primary_loop.steps_per_s(),
            Self::Backup(_) | Self::Transitioning => 0,
        }
    }

    /// Returns the lease expiry ([`pollux_protocol::Primary::lease`]). A backup releases no outputs, so its
    /// lease is unlimited.
    fn lease(&self) -> HostTime {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.lease_expiry(),
            Self::Backup(_) => HostTime(u64::MAX),
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }

    /// Returns statistics on the checkpoints that this replica has created.
    pub fn checkpoint_stats(&self) -> CheckpointStats {
        match self {
            Self::Primary(primary_loop) => primary_loop.checkpoints.stats(),
            Self::Backup(_) | Self::Transitioning => CheckpointStats::default(),
        }
    }

    /// Returns how long this replica has held its outputs.
    pub fn hold_times(&self) -> HoldSummary {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.hold_times(),
            Self::Backup(_) | Self::Transitioning => HoldSummary::default(),
        }
    }

    /// Returns the backups that do not keep up with this replica.
    pub fn slow_backups(&self) -> Vec<(PeerId, BackupPace)> {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.slow_backups().collect(),
            Self::Backup(_) | Self::Transitioning => Vec::new(),
        }
    }

    /// Returns whether this replica executes the guest.
    pub fn guest_state(&self) -> GuestState {
        match self {
            Self::Primary(primary_loop) if primary_loop.shutdown.has_exited() => GuestState::Exited,
            Self::Primary(primary_loop) if !primary_loop.protocol.has_handed_over() => GuestState::Running,
            Self::Primary(_) | Self::Backup(_) | Self::Transitioning => GuestState::Elsewhere,
        }
    }

    /// Returns the current replication strategy.
    pub fn strategy(&self) -> Strategy {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.strategy(),
            Self::Backup(backup_loop) => backup_loop.protocol.strategy(),
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }

    /// Returns the current strategy, or the one to which [`Strategy::TemporaryRemus`] returns.
    pub fn lasting_strategy(&self) -> Strategy {
        match self {
            _ if self.strategy() != Strategy::TemporaryRemus => self.strategy(),
            Self::Primary(primary_loop) => primary_loop.config.configured_strategy,
            Self::Backup(backup_loop) => backup_loop.config.configured_strategy,
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }

    /// Returns the protocol status.
    pub fn status(&self) -> ProtocolStatus {
        match self {
            Self::Primary(primary_loop) if primary_loop.protocol.new_primary().is_some() => {
                ProtocolStatus { role: Role::HandingOver, ..primary_loop.protocol.status() }
            }
            Self::Primary(primary_loop) => primary_loop.protocol.status(),
            Self::Backup(backup_loop) => backup_loop.protocol.status(),
            Self::Transitioning => unreachable!("the replicator is transitioning only inside step()"),
        }
    }
}
