//! Handover on the primary: when it may start, and what happens if the backup does not take over.
//!
//! A primary that could be a backup exchanges the roles (`exchange`). One that must exit, or whose disk or machine has
//! failed, hands over at once and halts.
//!
//! Invariant: no request to a *shared* disk is in flight at the handover, because it could reach the image after the
//! new primary's requests. The machine pauses until the last such request has completed. Requests to replicated disks
//! affect only this host's image.
//!
//! `pollux-protocol` decides which replica runs afterwards.

use crate::NextStep;
use crate::exchange::{ExchangeAttempt, ExchangeProgress, SMALL_CHECKPOINT};
use crate::host_io::{DiskCompletion, HandoverCause, HostIo, ReplicaEvent};
use crate::joining::is_between_steps;
use crate::primary_loop::PrimaryLoop;
use alloc::collections::BTreeSet;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, PeerId, Role};
use pollux_types::{LinkToken, RequestId, SlotId};

/// Host time to wait for requests to shared disks before the handover is abandoned.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// An exchange that has failed may have paused the guest. The next one begins only after this multiple of
/// [`pollux_protocol::ProtocolConfig::max_replay`].
const RETRY_FACTOR: u32 = 4;

/// A pending handover request and the conditions that block it.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    pending: Option<HandoverRequest>,
    /// Requests to shared disks that are submitted but not completed.
    shared_in_flight: BTreeSet<(SlotId, RequestId)>,
    /// Whether a handover to the current backup has failed. If so, there is no automatic retry.
    has_failed: bool,
    /// No exchange begins before this time.
    next_exchange_at: HostTime,
    /// This replica must not become a backup: its host shuts down, or a disk has failed and may differ from the backup's.
    pub(crate) must_exit: bool,
}

#[derive(Clone, Copy, Debug)]
struct HandoverRequest {
    cause: HandoverCause,
    method: Method,
}

#[derive(Clone, Copy, Debug)]
enum Method {
    Undecided,
    Exchange(ExchangeAttempt),
    /// This replica halts afterwards.
    Exit {
        deadline: HostTime,
        /// Whether the workload is paused until the backup has the final checkpoint.
        is_paused: bool,
    },
}

impl HandoverState {
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pending.is_some_and(|pending| pending.cause == HandoverCause::Terminate)
    }

    /// Requests a handover. `Terminate` overrides the cause of a pending request, because the process must
    /// exit in any case. Any other cause after which this replica halts overrides an exchange of roles.
    pub(crate) fn request(&mut self, cause: HandoverCause) {
        match &mut self.pending {
            Some(pending) if cause == HandoverCause::Terminate => pending.cause = cause,
            Some(pending) if pending.cause.allows_exchange() && !cause.allows_exchange() => pending.cause = cause,
            Some(_) => {}
            None => self.pending = Some(HandoverRequest { cause, method: Method::Undecided }),
        }
    }

    /// Handles [`crate::Event::TakeoverPrepared`].
    pub(crate) fn handle_prepared(&mut self, now: HostTime, is_ready: bool, link: Option<LinkToken>) {
        if let Some(HandoverRequest { method: Method::Exchange(attempt), .. }) = &mut self.pending {
            attempt.handle_prepared(now, is_ready, link);
        }
    }

    /// Re-enables automatic handover, because the backups have changed.
    pub(crate) fn handle_claim_won(&mut self) {
        self.has_failed = false;
        self.restart_exchange();
    }

    /// Makes an exchange that is being prepared start over, so that it includes the current backups.
    pub(crate) fn restart_exchange(&mut self) {
        if let Some(pending @ HandoverRequest { method: Method::Exchange(_), .. }) = &mut self.pending {
            pending.method = Method::Undecided;
        }
    }

    pub(crate) fn has_shared_requests(&self) -> bool {
        !self.shared_in_flight.is_empty()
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

impl<M: Replayable> PrimaryLoop<M> {
    /// Requests a handover after a local disk has failed or hung, so that the guest is not affected while a
    /// backup exists.
    pub(crate) fn handle_disk_failure(&mut self, slot: SlotId) {
        self.handover.must_exit = true;
        // A primary that has lost one backup may keep another once it has won its claim.
        let may_have_backup = matches!(self.protocol.status().role, Role::Primary | Role::Claiming);
        if !self.handover.has_failed && may_have_backup {
            self.handover.request(HandoverCause::Disk(slot));
        }
    }

    /// Advances a pending handover. Returns `Some` if the machine must not run in this iteration.
    pub(crate) fn step_handover(&mut self, io: &mut impl HostIo, now: HostTime) -> Option<NextStep> {
        let may_begin = !self.handover.has_failed && now >= self.handover.next_exchange_at;
        if may_begin && self.protocol.wants_handover(now) {
            self.handover.request(HandoverCause::Network);
        }
        let HandoverRequest { cause, method } = self.handover.pending?;
        // Nothing may be logged after the handover. The last runs may also have ended the workload.
        if self.close_pipeline(io) {
            return Some(NextStep::Continue);
        }
        match self.protocol.status().role {
            Role::Primary => {}
            Role::Unprotected => return self.fail_handover(io, cause),
            // The guest must not see the error of its disk before it is known whether a backup remains.
            Role::Claiming if matches!(cause, HandoverCause::Disk(_)) => return Some(self.finish_step(io, now, None)),
            _ => return None,
        }
        let to = match (cause, method) {
            (_, Method::Exchange(attempt)) if cause.allows_exchange() => Some(attempt.successor()),
            (HandoverCause::Operator(to), _) => to,
            _ => None,
        };
        let Some(successor) = self.protocol.choose_successor(to) else { return self.fail_handover(io, cause) };
        if cause.allows_exchange() && self.protocol.would_lose_network(Some(successor)) {
            return self.fail_handover(io, cause);
        }
        let can_stay = !self.handover.must_exit && !self.shutdown.is_stop_requested() && io.can_become_backup();
        let can_exchange = cause.allows_exchange() && can_stay;
        match method {
            Method::Undecided if can_exchange && now < self.handover.next_exchange_at => {
                self.handover.pending = None;
                None
            }
            Method::Undecided if can_exchange => {
                let attempt = self.begin_exchange(io, now, successor, cause);
                self.handover.pending = Some(HandoverRequest { cause, method: Method::Exchange(attempt) });
                None
            }
            Method::Exchange(attempt) if can_exchange => self.step_exchange(io, now, attempt, cause),
            Method::Undecided | Method::Exchange(_) => self.begin_exit(io, now, cause),
            Method::Exit { deadline, is_paused } => self.step_exit(io, now, successor, deadline, is_paused),
        }
    }

    fn step_exchange(
        &mut self,
        io: &mut impl HostIo,
        now: HostTime,
        mut attempt: ExchangeAttempt,
        cause: HandoverCause,
    ) -> Option<NextStep> {
        let progress = self.advance_exchange(io, now, &mut attempt, cause);
        self.handover.pending = Some(HandoverRequest { cause, method: Method::Exchange(attempt) });
        match progress {
            ExchangeProgress::Running => None,
            // This can restart the exchange, so the attempt must be stored before.
            ExchangeProgress::Stopped { deadline } => Some(self.finish_step(io, now, Some(deadline))),
            // Clients gain more from a primary that they reach than from a backup.
            ExchangeProgress::TimedOut if cause == HandoverCause::Network => self.begin_exit(io, now, cause),
            ExchangeProgress::Refused | ExchangeProgress::TimedOut => {
                self.handover.next_exchange_at = now.after(self.config.protocol.max_replay * RETRY_FACTOR);
                self.fail_handover(io, cause)
            }
        }
    }

    fn begin_exit(&mut self, io: &mut impl HostIo, now: HostTime, cause: HandoverCause) -> Option<NextStep> {
        let method = Method::Exit { deadline: now.after(DRAIN_TIMEOUT), is_paused: false };
        self.handover.pending = Some(HandoverRequest { cause, method });
        self.step_handover(io, now)
    }

    fn step_exit(
        &mut self,
        io: &mut impl HostIo,
        now: HostTime,
        successor: PeerId,
        deadline: HostTime,
        mut is_paused: bool,
    ) -> Option<NextStep> {
        let cause = self.handover.pending?.cause;
        // A backup learns the strategy only from the log, and would continue with another one.
        let is_strategy_unlogged = self.inbox.strategy == Some(self.protocol.strategy());
        if matches!(cause, HandoverCause::Operator(_)) && is_strategy_unlogged && !is_paused && now < deadline {
            return None;
        }
        // After a disk failure, hand over without waiting for a checkpoint.
        let wants_checkpoint = now < deadline && !matches!(cause, HandoverCause::Disk(_));
        if wants_checkpoint && !self.protocol.is_checkpointed_within(Duration::ZERO) {
            // The workload keeps running until the last checkpoint is small, so that the backup has nothing to replay.
            let is_late = deadline.since(now) < DRAIN_TIMEOUT / 2;
            let is_last = is_late || self.protocol.is_checkpointed_within(SMALL_CHECKPOINT);
            // A machine that is paused between two steps would never get to the checkpoint.
            is_paused |= is_last && !is_between_steps(&self.machine);
            self.handover.pending = Some(HandoverRequest { cause, method: Method::Exit { deadline, is_paused } });
            self.advance_checkpoint(io, now, true);
            if !is_paused {
                return None;
            }
        } else if !self.handover.has_shared_requests() {
            if self.protocol.hand_over(now, self.machine.icount(), self.machine.time(), Some(successor)) {
                // Block queued I/O before the message is sent, because the backup may take over as soon as it arrives.
                io.hold_fences();
                io.report_event(ReplicaEvent::HandingOver(cause));
            }
            return Some(self.finish_step(io, now, None));
        } else if now >= deadline {
            self.handover.has_failed = true;
            return self.fail_handover(io, cause);
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        Some(self.finish_step(io, now, Some(deadline)))
    }

    /// Ends the request. The guest runs on, or stops if this process must exit.
    fn fail_handover(&mut self, io: &mut impl HostIo, cause: HandoverCause) -> Option<NextStep> {
        self.handover.pending = None;
        if cause == HandoverCause::Terminate {
            self.shutdown.request_stop();
        }
        io.report_event(ReplicaEvent::HandoverFailed(cause));
        None
    }

    pub(crate) fn finish_step(&mut self, io: &mut impl HostIo, now: HostTime, deadline: Option<HostTime>) -> NextStep {
        match self.process_protocol_effects(io) {
            Some(outcome) => NextStep::Finished(outcome),
            None => self.wait_until(now, [deadline, None]),
        }
    }
}
