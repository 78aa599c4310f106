//! The exchange of roles in a switchover. The old primary already has the state from which its successor continues, so
//! it *rejoins* as the backup without a copy.
//!
//! ```text
//!  old primary                                      successor
//!    stops at a step boundary
//!    RejoinRequest, Handover ─────────────────────►  wins the claim, replays the log
//!                            ◄─────── RejoinOffer ─  begins a join before it executes anything
//!    loses its claim
//!    continues as a joining backup ◄──── Records ──
//! ```
//!
//! Invariants: the successor's log continues exactly after the record at which the old primary has stopped. The old
//! primary is a joining backup like any other, so no output waits for it, and it cannot claim until it has caught up. If
//! any condition fails, it halts as after any handover.

use crate::active::Active;
use crate::host_io::{Event, HandoverCause, HostIo};
use crate::standby::Standby;
use crate::{HaltCause, NextStep, Outcome};
use alloc::vec::Vec;
use pollux_machine::Replayable;
use pollux_protocol::{Backup, GoodbyeReason, HaltReason, HostTime, Message, PeerId, Role, Strategy};
use pollux_types::{CheckpointConfig, DiskStatus, Generation, Lsn, PrimaryIdentity};

/// The old primary's state from its `Handover` until it is a backup.
#[derive(Debug)]
pub(crate) struct Rejoin {
    successor: PeerId,
    /// The successor's generation.
    generation: Generation,
    /// The last record that both replicas have.
    last: Lsn,
    deadline: HostTime,
    /// From the successor's offer.
    primary: Option<PrimaryIdentity>,
    /// The successor's messages since then. Its send window bounds them.
    early_messages: Vec<Message>,
    is_cancelled: bool,
}

/// A backup of `remus` cannot catch up by the log, and a cold one is meant to hold no memory.
fn allows_exchange(strategy: Strategy) -> bool {
    !strategy.is_speculative() && !matches!(strategy, Strategy::Checkpoint(CheckpointConfig { cold: true, .. }))
}

impl Rejoin {
    /// Notes what `event` means for the rejoin. The primary's loop handles it too.
    pub(crate) fn observe(&mut self, event: &Event) {
        match event {
            Event::Message(from, message) if *from == self.successor && message.generation() >= self.generation => {
                match message {
                    Message::RejoinOffer { generation, primary } if *generation == self.generation => {
                        self.primary = Some(primary.clone());
                    }
                    Message::Goodbye { .. } => self.is_cancelled = true,
                    _ => self.early_messages.push(message.clone()),
                }
            }
            Event::LinkLost(from) if *from == self.successor => self.is_cancelled = true,
            Event::DiskDone(completion) if completion.status != DiskStatus::Ok => self.is_cancelled = true,
            Event::Stop
            | Event::Leave
            | Event::DiskFault { .. }
            | Event::HandOver(HandoverCause::Terminate | HandoverCause::Stalled) => self.is_cancelled = true,
            _ => {}
        }
    }
}

impl<M: Replayable> Active<M> {
    /// Returns whether this replica could continue as a backup, once it is at a step boundary.
    pub(crate) fn can_exchange(&self) -> bool {
        allows_exchange(self.protocol.strategy()) && !self.handover.cannot_rejoin && !self.shutdown.is_stop_requested()
    }

    /// Asks `successor` to take this replica as its backup. Call this before the `Handover` is sent.
    pub(crate) fn request_rejoin(&mut self, io: &mut impl HostIo, now: HostTime, successor: PeerId) {
        let status = self.protocol.status();
        assert_eq!(status.role, Role::HandingOver, "the log has ended");
        io.send_message(successor, Message::RejoinRequest { generation: status.generation, last: status.lsn });
        self.rejoin = Some(Rejoin {
            successor,
            generation: status.generation.next(),
            last: status.lsn,
            deadline: now.after(self.config.protocol.stall_timeout),
            primary: None,
            early_messages: Vec::new(),
            is_cancelled: false,
        });
    }

    /// Returns whether this replica has lost its claim, and waits to become a backup.
    pub(crate) fn awaits_rejoin(&self) -> bool {
        self.rejoin.is_some() && self.protocol.status().role == Role::Halted
    }

    /// Waits for the offer, and then makes the host follow the successor. Returns `None` once the
    /// caller must call [`Active::into_standby`].
    pub(crate) fn step_rejoin(&mut self, io: &mut impl HostIo) -> Option<NextStep> {
        let now = io.now();
        self.poll_events(io, now);
        let rejoin = self.rejoin.as_ref().expect("the replica waits for its rejoin");
        let is_possible = !rejoin.is_cancelled && now < rejoin.deadline;
        if is_possible {
            let Some(primary) = &rejoin.primary else {
                return Some(NextStep::WaitUntil(rejoin.deadline));
            };
            let is_following = io.follow_successor(rejoin.successor, rejoin.generation, primary);
            if is_following {
                return None;
            }
        }
        let reason = HaltReason::HandedOver(rejoin.generation);
        self.rejoin = None;
        Some(NextStep::Finished(Outcome::Halted(HaltCause::Protocol(reason))))
    }

    /// Turns this replica into a joining backup. Its held outputs and its pending inputs are dropped, as in a failover.
    pub(crate) fn into_standby(mut self, io: &mut impl HostIo) -> Standby<M> {
        let Rejoin { successor, generation, last, early_messages, .. } = self.rejoin.take().expect("a rejoin is due");
        self.stop_checkpointing();
        let now = io.now();
        let protocol = Backup::new_joining(self.config.protocol.clone(), generation, now, successor, last);
        let mut standby = Standby::new(self.machine, protocol, self.config);
        standby.adopt_requests(self.inbox.take_completions());
        for message in early_messages {
            standby.handle_event(io, now, Event::Message(successor, message));
        }
        standby
    }

    /// Responds to the request of the old primary, whose log has ended at `last`. Call this at the end of a takeover, before
    /// any input is logged.
    pub(crate) fn handle_rejoin_request(&mut self, io: &mut impl HostIo, predecessor: PeerId, last: Lsn) {
        let status = self.protocol.status();
        let generation = status.generation;
        if status.lsn == last && allows_exchange(self.protocol.strategy()) && !self.shutdown.has_exited() {
            // The old primary cannot produce the repeated outputs again, so they leave first.
            let now = io.now();
            self.protocol.flush(now, self.machine.icount(), self.machine.time());
            let outcome = self.process_protocol_effects(io);
            assert_eq!(outcome, None, "a new primary that has not exited has no reason to finish");
            let has_begun = self.protocol.begin_rejoin(now, predecessor);
            if has_begun {
                let primary = io.begin_rejoin(predecessor);
                return io.send_message(predecessor, Message::RejoinOffer { generation, primary });
            }
        }
        io.send_message(predecessor, Message::Goodbye { generation, reason: GoodbyeReason::Leaving });
    }
}
