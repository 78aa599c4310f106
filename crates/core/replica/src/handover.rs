//! Planned handover on the primary: when it may start, and what happens if the backup does not take over.
//!
//! Invariant: no request to a *shared* disk is in flight at the handover, because it could reach the image after the
//! new primary's requests. The machine pauses until the last such request has completed. Requests to replicated disks
//! affect only this host's image.
//!
//! `pollux-protocol` decides which replica runs afterwards.

use crate::NextStep;
use crate::active::Active;
use crate::host_io::{DiskCompletion, HandoverCause, HostIo, ReplicaEvent};
use crate::joining::is_between_steps;
use alloc::collections::BTreeSet;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, Role};
use pollux_types::{RequestId, SlotId};

/// Host time to wait for requests to shared disks before the handover is abandoned.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Host time to wait for a step boundary, after which the replicas do not exchange their roles. The workload runs meanwhile.
const BOUNDARY_TIMEOUT: Duration = Duration::from_secs(3);
/// A checkpoint that covers at most this much execution time counts as small.
const SMALL_CHECKPOINT: Duration = Duration::from_millis(5);

/// A pending handover request and the conditions that block it.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    pending: Option<HandoverRequest>,
    /// Requests to shared disks that are submitted but not completed.
    shared_in_flight: BTreeSet<(SlotId, RequestId)>,
    /// Whether a handover to the current backup has failed. If so, there is no automatic retry.
    has_failed: bool,
    /// Whether the workload is paused until the backup has the final checkpoint.
    is_paused: bool,
    /// This replica must not become a backup: its host shuts down, or a disk has failed and may differ from the backup's.
    pub(crate) cannot_rejoin: bool,
}

#[derive(Clone, Copy, Debug)]
struct HandoverRequest {
    cause: HandoverCause,
    deadline: HostTime,
    boundary_deadline: HostTime,
}

impl HandoverState {
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Requests a handover. `Terminate` overrides the cause of a pending request, because the process must
    /// exit in any case. Any other cause overrides an exchange of roles.
    pub(crate) fn request(&mut self, now: HostTime, cause: HandoverCause) {
        let deadline = now.after(DRAIN_TIMEOUT);
        match &mut self.pending {
            Some(pending) if cause == HandoverCause::Terminate => pending.cause = cause,
            Some(pending) if matches!(pending.cause, HandoverCause::Exchange(_)) => pending.cause = cause,
            Some(_) => {}
            None => {
                self.pending = Some(HandoverRequest { cause, deadline, boundary_deadline: now.after(BOUNDARY_TIMEOUT) })
            }
        }
    }

    /// Re-enables automatic handover, because the backups have changed.
    pub(crate) fn handle_claim_won(&mut self) {
        self.has_failed = false;
    }

    /// Records that a request to a shared disk was submitted.
    pub(crate) fn handle_submitted(&mut self, slot: SlotId, request: RequestId) {
        self.shared_in_flight.insert((slot, request));
    }

    /// Records that a disk request has completed.
    pub(crate) fn handle_completion(&mut self, completion: &DiskCompletion) {
        self.shared_in_flight.remove(&(completion.slot, completion.request));
    }
}

impl<M: Replayable> Active<M> {
    /// Requests a handover after a local disk has failed or hung, so that the guest is not affected while a
    /// backup exists.
    pub(crate) fn handle_disk_failure(&mut self, now: HostTime, slot: SlotId) {
        self.handover.cannot_rejoin = true;
        if !self.handover.has_failed && self.protocol.status().role == Role::Primary {
            self.handover.request(now, HandoverCause::Disk(slot));
        }
    }

    /// Advances a pending handover. Returns `Some` if the machine must not run in this iteration.
    pub(crate) fn step_handover(&mut self, io: &mut impl HostIo, now: HostTime) -> Option<NextStep> {
        if !self.handover.has_failed && self.protocol.wants_handover(now) {
            self.handover.request(now, HandoverCause::Network);
        }
        let request @ HandoverRequest { cause, deadline, boundary_deadline } = self.handover.pending?;
        let to = match cause {
            HandoverCause::Operator(to) => to,
            HandoverCause::Exchange(to) => Some(to),
            _ => None,
        };
        let is_exchange = matches!(cause, HandoverCause::Exchange(_)) && self.can_exchange();
        let is_requested = matches!(cause, HandoverCause::Operator(_) | HandoverCause::Exchange(_));
        let lacks_successor = to.is_some_and(|to| self.protocol.backups().all(|backup| backup != to))
            || is_requested && self.protocol.would_lose_network(to);
        let is_strategy_unlogged = self.inbox.strategy == Some(self.protocol.strategy());
        match self.protocol.status().role {
            Role::Primary if lacks_successor => {
                self.handover.pending = None;
                self.handover.is_paused = false;
                io.report_event(ReplicaEvent::HandoverFailed(cause));
                None
            }
            // A backup learns the strategy only from the log, and would continue with another one.
            Role::Primary if is_requested && is_strategy_unlogged && !self.handover.is_paused && now < deadline => None,
            // The backup stops at the last step, and could not follow a thread that has computed beyond it.
            Role::Primary if is_exchange && now < boundary_deadline && is_between_steps(&self.machine) => {
                self.wants_step_boundary = true;
                self.force_step_boundary = true;
                self.handover.pending = Some(HandoverRequest { deadline: now.after(DRAIN_TIMEOUT), ..request });
                None
            }
            // After a disk failure, hand over without waiting for a checkpoint.
            Role::Primary
                if now < deadline
                    && !matches!(cause, HandoverCause::Disk(_))
                    && !self.prepare_final_checkpoint(io, now, deadline) =>
            {
                if !self.handover.is_paused {
                    return None;
                }
                self.protocol.flush(now, self.machine.icount(), self.machine.time());
                Some(self.finish_step(io, now, Some(deadline)))
            }
            Role::Primary if self.handover.shared_in_flight.is_empty() => {
                if self.protocol.hand_over(now, self.machine.icount(), self.machine.time(), to) {
                    // Block queued I/O before the message is sent, because the backup may take over as soon as it
                    // arrives.
                    io.hold_fences();
                    io.report_event(ReplicaEvent::HandingOver(cause));
                    if let Some(successor) = to
                        && is_exchange
                        && !is_between_steps(&self.machine)
                    {
                        self.request_rejoin(io, now, successor);
                    }
                }
                Some(self.finish_step(io, now, None))
            }
            Role::Primary if now < deadline => {
                self.protocol.flush(now, self.machine.icount(), self.machine.time());
                Some(self.finish_step(io, now, Some(deadline)))
            }
            state @ (Role::Primary | Role::Unprotected) => {
                self.handover.pending = None;
                self.handover.has_failed = state == Role::Primary;
                self.handover.is_paused = false;
                if cause == HandoverCause::Terminate {
                    self.shutdown.request_stop();
                }
                io.report_event(ReplicaEvent::HandoverFailed(cause));
                None
            }
            _ => None,
        }
    }

    /// Sends a checkpoint of the state in which the workload stops, so that the backup has nothing to replay. The
    /// workload keeps running until that checkpoint is small. Returns true once the backup is up to date.
    fn prepare_final_checkpoint(&mut self, io: &mut impl HostIo, now: HostTime, deadline: HostTime) -> bool {
        if self.protocol.is_checkpointed_within(Duration::ZERO) {
            return true;
        }
        let is_last = self.protocol.is_checkpointed_within(SMALL_CHECKPOINT) || deadline.since(now) < DRAIN_TIMEOUT / 2;
        // A machine that is paused between two steps would never get to the checkpoint.
        self.handover.is_paused |= is_last && !is_between_steps(&self.machine);
        self.advance_checkpoint(io, now, true);
        false
    }

    pub(crate) fn finish_step(&mut self, io: &mut impl HostIo, now: HostTime, deadline: Option<HostTime>) -> NextStep {
        match self.process_protocol_effects(io) {
            Some(outcome) => NextStep::Finished(outcome),
            None => self.wait_until(now, [deadline, None]),
        }
    }
}
