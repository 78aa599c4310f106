//! The replication loop of the primary, with or without a backup.
//!
//! The machine advances in *steps* (instructions of a VM, syscalls of a native workload), and the *icount* is the
//! number of steps so far. The *output gate* holds outputs until the backup has acknowledged the log. *Fences* stop
//! queued I/O while this replica may have been replaced. To *claim* is to try to become primary for the next generation
//! (failover number).
//!
//! Invariants: nondeterminism enters only through [`Primary::append_record`], and each input is applied at the icount
//! at which it is logged. Outputs leave only through the output gate, even without a backup. Writes to a *replicated*
//! disk are not outputs, because both replicas perform them.
//!
//! This module contains the main loop. See `inbox` for pending input, `digests` for state digests, `shutdown` for the
//! workload's exit, `handover` for planned handover, `pacer` for virtual time, and `pipeline` for a machine that runs
//! beside this loop.

use crate::checkpoints::CheckpointBuilder;
use crate::digests::DigestSchedule;
use crate::disks::{DiskMode, DiskModes};
use crate::handover::HandoverState;
use crate::host_io::{DiskCompletion, Event, HostIo, ReplicaEvent};
use crate::inbox::Inbox;
use crate::joining::is_between_steps;
use crate::pacer::{Pacer, Pacing};
use crate::pipeline::PipelineState;
use crate::shutdown::ShutdownState;
use crate::temporary_remus::ComputationRule;
use crate::{HaltCause, MAX_EVENTS_PER_STEP, NextStep, Outcome, ReplicaConfig};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;
use pollux_machine::{Preempt, Replayable, StopReason};
use pollux_protocol::{GoodbyeReason, HostTime, Message, PeerId, Primary, PrimaryCommand, RunMode, Strategy};
use pollux_types::{
    DiskAction, DiskStatus, Generation, Icount, Output, RecordBody, RequestId, SlotId, VirtTime, WALL_CLOCK_PERIOD_NS,
};

/// Host time of execution between polls for events.
const SLICE: Duration = Duration::from_micros(200);
/// The time slice for a native workload. It is longer because each run wakes two processes.
const NATIVE_SLICE: Duration = Duration::from_millis(1);
/// For this long after a flush, a native workload's log is sent only for an output. Each message wakes the backup, which
/// replays in batches anyway.
const FLUSH_INTERVAL: Duration = Duration::from_millis(2);
/// Minimum steps per time slice, however slow the host is.
const MIN_SLICE_STEPS: u64 = 1_000;
/// Maximum run time charged for one time slice. A longer slice was delayed by the host, and must not lengthen
/// the throttling pause.
const MAX_COUNTED_SLICE: Duration = Duration::from_millis(2);
/// The same for a native workload, in which one syscall, such as `execve`, can take that long.
pub(crate) const MAX_COUNTED_NATIVE_SLICE: Duration = Duration::from_millis(20);
/// A slower reading of the host's wall clock is discarded, because the delay would look like a step of that clock.
const MAX_CLOCK_READ_TIME: Duration = Duration::from_millis(100);

/// A machine's wait for an interrupt.
#[derive(Clone, Copy, Debug)]
struct IdleWait {
    /// The time of its next timer, if it has one.
    wake_time: Option<VirtTime>,
}

/// The state of the replication loop on the primary.
#[derive(Debug)]
pub struct PrimaryLoop<M> {
    pub(crate) machine: M,
    pub(crate) protocol: Primary,
    pub(crate) pacer: Pacer,
    /// `Some` from the opening of a pipeline until the loop has collected its last run.
    pub(crate) pipeline: Option<PipelineState>,
    pub(crate) disks: DiskModes,
    pub(crate) config: ReplicaConfig,
    pub(crate) inbox: Inbox,
    pub(crate) digests: DigestSchedule,
    pub(crate) checkpoints: CheckpointBuilder,
    pub(crate) computations: ComputationRule,
    pub(crate) shutdown: ShutdownState,
    /// Number of guest reboots already reported to the host.
    reboot_count: u64,
    pub(crate) handover: HandoverState,
    /// The message by which the successor has shown that it has won. The backup that this replica becomes handles it.
    pub(crate) successor_message: Option<(PeerId, Message)>,
    /// Whether the guest's addresses must be announced as soon as this replica has a lease.
    pub(crate) is_announcement_due: bool,
    /// `Some` while the machine waits for an interrupt.
    idle_wait: Option<IdleWait>,
    /// Whether the machine has run in this iteration.
    pub(crate) has_run: bool,
    /// Whether an operator has paused the guest.
    pub(crate) is_paused: bool,
    /// See [`Event::AwaitBackup`].
    pub(crate) awaits_backup: bool,
    /// Whether the next loss of the backup was requested, and so is not a failure.
    is_releasing_backup: bool,
    /// Icount at which the last idle wait ended.
    last_wake_icount: Option<Icount>,
    /// The time in the last [`RecordBody::WallClock`].
    logged_wall_clock_ns: u64,
    /// End of the current [`FLUSH_INTERVAL`].
    next_flush_at: HostTime,
    /// Whether records wait for it.
    is_flush_delayed: bool,
    /// End of the current throttling pause.
    run_not_before: HostTime,
    /// Run time since the last throttling pause. A pause cannot begin while the machine still runs.
    unthrottled: Duration,
    /// Limits the next run to one step, because a caller needs the machine at a step boundary.
    pub(crate) wants_step_boundary: bool,
    /// Also preempts a long computation to reach the step boundary.
    pub(crate) force_step_boundary: bool,
}

impl<M: Replayable> PrimaryLoop<M> {
    /// Creates the loop for a machine that has not run yet or has just been taken over. `unlogged_completions` contains
    /// disk completions from this host that are not in the log yet.
    pub fn new(
        machine: M,
        protocol: Primary,
        config: ReplicaConfig,
        now: HostTime,
        unlogged_completions: Vec<DiskCompletion>,
    ) -> Self {
        let pacer = Pacer::new(config.pacing, now, machine.time());
        // Log any strategy other than lockstep, so that it survives a takeover.
        let logged_strategy = Some(protocol.strategy()).filter(Strategy::must_be_logged);
        Self {
            reboot_count: machine.reboot_count(),
            computations: ComputationRule::new(now, machine.preemption().map(Preempt::computation_times)),
            disks: DiskModes::new(config.disk_modes.clone()),
            pacer,
            pipeline: None,
            protocol,
            machine,
            digests: DigestSchedule::new(config.digest_interval, now),
            checkpoints: CheckpointBuilder::default(),
            next_flush_at: now,
            is_flush_delayed: false,
            run_not_before: now,
            unthrottled: Duration::ZERO,
            wants_step_boundary: false,
            force_step_boundary: false,
            config,
            inbox: Inbox::new(unlogged_completions, logged_strategy),
            shutdown: ShutdownState::default(),
            handover: HandoverState::default(),
            successor_message: None,
            is_announcement_due: false,
            is_releasing_backup: false,
            idle_wait: None,
            has_run: false,
            is_paused: false,
            awaits_backup: false,
            last_wake_icount: None,
            logged_wall_clock_ns: 0,
        }
    }

    /// Reissues the machine's uncompleted requests after a restore or a takeover, except for those in
    /// `in_flight`, which this host has already submitted.
    pub fn reissue(&mut self, io: &mut impl HostIo, in_flight: &BTreeSet<(SlotId, RequestId)>) {
        for output in self.machine.pending_requests() {
            match &output {
                Output::Disk(request) if in_flight.contains(&(request.slot, request.request)) => {}
                _ => self.handle_output(io, output),
            }
        }
    }

    /// Runs one iteration: handles events, delivers input, runs a time slice, then sends the log and releases outputs.
    pub fn step(&mut self, io: &mut impl HostIo) -> NextStep {
        // The caller may have ended a run since the last iteration.
        if self.pipeline.is_some() {
            self.collect_runs(io);
        } else {
            self.log_applied_inputs(io);
        }
        let next = match self.handle_events(io) {
            Ok(now) if self.is_pipeline_open() => self.step_pipeline(io, now),
            Ok(now) => self.step_machine(io, now),
            Err(next) => next,
        };
        let has_run = core::mem::take(&mut self.has_run);
        if has_run || matches!(next, NextStep::Finished(_)) {
            return next;
        }
        let has_outputs = self.close_pipeline(io) || self.suspend(io);
        if has_outputs { NextStep::Continue } else { next }
    }

    /// Handles everything but the execution. Returns the time, or `Err` if that ends the iteration.
    fn handle_events(&mut self, io: &mut impl HostIo) -> Result<HostTime, NextStep> {
        let now = io.now();
        // Tick first, so that a suspended process detects the pause before it handles queued messages.
        self.protocol.handle_tick(now);
        self.poll_events(io, now);
        if self.protocol.new_primary().is_some() {
            return Err(NextStep::Continue);
        }
        if self.is_flush_delayed && now >= self.next_flush_at {
            self.flush_log(now);
        }
        if let Some(outcome) = self.process_protocol_effects(io) {
            return Err(NextStep::Finished(outcome));
        }
        if self.shutdown.has_exited() {
            return Err(self.step_shutdown(io, now));
        }
        self.advance_checkpoint(io, now, false);
        self.limit_tracking();
        self.throttle_disks(now);
        self.request_checkpoint_for_disks(now);
        if self.continue_capture(io) {
            return Err(NextStep::Continue);
        }
        if let Some(next) = self.step_handover(io, now) {
            return Err(next);
        }
        self.adapt_strategy(now);
        if let Some(next) = self.step_synchronization(io, now) {
            return Err(next);
        }
        Ok(now)
    }

    fn step_machine(&mut self, io: &mut impl HostIo, now: HostTime) -> NextStep {
        if self.machine_needs_step_boundary() && is_between_steps(&self.machine) {
            self.wants_step_boundary = true;
            self.force_step_boundary = true;
        }
        // A pause that only a checkpoint ends must not keep the machine from the step boundary that the checkpoint needs.
        let must_reach_boundary =
            self.force_step_boundary && self.protocol.may_begin_checkpoint() && is_between_steps(&self.machine);
        let share = match self.protocol.run_mode(now) {
            RunMode::Pause if must_reach_boundary && self.protocol.is_speculating() => 1000,
            RunMode::Pause => return self.wait_until(now, [None, None]),
            RunMode::Run { share_permille } => u32::from(share_permille.clamp(1, 1000)),
        };
        // Pause only at a step boundary, where a snapshot or a takeover is possible.
        let should_pause = (self.is_paused || self.awaits_backup) && !self.shutdown.is_stop_requested();
        if should_pause && is_between_steps(&self.machine) {
            self.wants_step_boundary = true;
            self.force_step_boundary = true;
        } else if should_pause {
            // Keep flushing, so that a new backup can join while the workload is paused.
            self.protocol.flush(now, self.machine.icount(), self.machine.time());
            return self.finish_step(io, now, None);
        }
        if let Some(wait_end) = self.protocol.join_wait_end(now) {
            self.protocol.flush(now, self.machine.icount(), self.machine.time());
            return self.finish_step(io, now, Some(wait_end));
        }
        let awaits_checkpoint = self.is_waiting_for_checkpoint() && !must_reach_boundary;
        if self.protocol.is_waiting_for_ack() || awaits_checkpoint || self.is_ahead_of_checkpoint(now) {
            return self.wait_until(now, [None, None]);
        }
        // Enforce the throttling pause even if an event woke the loop early, so that heavy traffic cannot
        // bypass it.
        if share < 1000 && now < self.run_not_before {
            return self.wait_until(now, [Some(self.run_not_before), None]);
        }
        self.follow_wall_clock(io);
        if let Some(next) = self.end_idle_wait(now, io) {
            return next;
        }
        self.log_wall_clock(io);
        self.deliver_pending_input(io);
        let max_run_time =
            if self.machine.preemption().is_some() { MAX_COUNTED_NATIVE_SLICE } else { MAX_COUNTED_SLICE };
        let from = self.machine.icount();
        let needs_step_boundary = self.wants_step_boundary;
        let run_time = self.run_slice(io).min(max_run_time);
        self.count_run_time(run_time, from);
        let now = io.now();
        if self.shutdown.has_exited() {
            return self.step_shutdown(io, now);
        }
        self.flush_log(now);
        if let Some(outcome) = self.process_protocol_effects(io) {
            return NextStep::Finished(outcome);
        }
        // Hash after the release, so that outputs do not wait for it.
        let is_hashing = self.advance_digest(io, now);
        // Such a guest is not idle while this thread waits.
        if self.machine.keeps_own_time() && self.idle_wait.is_some() {
            self.idle_wait = None;
            if !is_hashing && !self.has_pending_input() {
                return self.wait_until(now, [None, None]);
            }
        }
        if let Some(IdleWait { wake_time }) = self.idle_wait
            && share == 1000
            && !is_hashing
            && !needs_step_boundary
            && self.can_wait_after_run(now)
        {
            return self
                .wait_until(now, [wake_time.map(|time| self.pacer.host_time_of(time)), self.next_digest_time()]);
        }
        self.throttle(now, run_time, share)
    }

    /// Returns whether the guest waits for an interrupt, and no input is about to wake it.
    pub(crate) fn is_guest_idle(&self) -> bool {
        self.idle_wait.is_some() && !self.has_pending_input()
    }

    /// Returns whether the next iteration would only find that a native workload is idle, and wait.
    fn can_wait_after_run(&self, now: HostTime) -> bool {
        let wake_time = self.idle_wait.and_then(|wait| wait.wake_time);
        self.machine.preemption().is_some_and(Preempt::is_idle)
            && self.protocol.strategy() == Strategy::Lockstep
            && self.inbox.strategy.is_none()
            && (self.is_flush_delayed || !self.protocol.has_unsent_records())
            && !self.handover.is_pending()
            && !self.has_pending_input()
            && !wake_time.is_some_and(|time| self.pacer.should_wake(now, time))
    }

    /// Sends the log, or leaves it for the end of the [`FLUSH_INTERVAL`].
    pub(crate) fn flush_log(&mut self, now: HostTime) {
        let is_native = self.machine.preemption().is_some();
        self.is_flush_delayed = is_native && now < self.next_flush_at && self.protocol.can_delay_flush();
        if self.is_flush_delayed {
            return;
        }
        if self.protocol.has_unsent_records() {
            self.next_flush_at = now.after(FLUSH_INTERVAL);
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
    }

    /// Starts the pause that limits the guest to `share` permille of the time, after it has run for `run_time`.
    fn throttle(&mut self, now: HostTime, run_time: Duration, share: u32) -> NextStep {
        self.unthrottled =
            if share < 1000 { (self.unthrottled + run_time).min(MAX_COUNTED_NATIVE_SLICE) } else { Duration::ZERO };
        if self.unthrottled.is_zero() || self.is_machine_running() {
            return NextStep::Continue;
        }
        assert!((1..1000).contains(&share), "a throttled guest has a part of the time");
        self.run_not_before = now.after(self.unthrottled * (1000 - share) / share);
        self.unthrottled = Duration::ZERO;
        self.wait_until(now, [Some(self.run_not_before), None])
    }

    pub(crate) fn machine_needs_step_boundary(&self) -> bool {
        self.machine.preemption().is_some_and(Preempt::needs_step_boundary)
    }

    pub(crate) fn poll_events(&mut self, io: &mut impl HostIo, now: HostTime) {
        for _ in 0..MAX_EVENTS_PER_STEP {
            let Some(event) = io.poll_event() else { break };
            self.handle_event(io, now, event);
            // The further events are for the backup that this replica becomes.
            if self.protocol.new_primary().is_some() {
                break;
            }
        }
    }

    fn handle_event(&mut self, io: &mut impl HostIo, now: HostTime, event: Event) {
        match event {
            Event::Packet { slot, frame } => self.inbox.push_packet(slot, frame),
            Event::Frames { slot, frames } => self.inbox.push_frames(slot, frames),
            Event::DiskDone(completion) => {
                self.handover.handle_completion(&completion);
                if completion.status != DiskStatus::Ok {
                    self.handle_disk_failure(completion.slot);
                }
                self.inbox.push_completion(completion);
            }
            Event::DiskFault { slot, .. } => self.handle_disk_failure(slot),
            Event::Console { console, bytes } => self.inbox.push_console_input(console, bytes),
            Event::Entropy { slot, request, bytes } => self.inbox.push_entropy(slot, request, bytes),
            Event::Message(from, message) => {
                if matches!(message, Message::Goodbye { reason: GoodbyeReason::Diverged, .. }) {
                    io.report_event(ReplicaEvent::BackupDiverged);
                }
                if self.protocol.confirms_takeover(from, &message) {
                    self.successor_message = Some((from, message.clone()));
                }
                self.protocol.handle_message(now, from, message);
            }
            Event::SignOfLife(from) => self.protocol.handle_sign_of_life(now, from),
            Event::LinkLost(from) => self.protocol.handle_link_lost(now, from),
            Event::ClaimResult(generation, result) => self.protocol.handle_claim_result(now, generation, result),
            Event::Stop => self.shutdown.request_stop(),
            Event::HandOver(cause) => self.handover.request(cause),
            Event::TakeoverPrepared { is_ready, link } => self.handover.handle_prepared(now, is_ready, link),
            Event::Network { reachable } => self.protocol.handle_network(now, reachable),
            Event::Control { bytes } => self.inbox.push_control_event(bytes),
            Event::LinkUp { slot } => self.inbox.push_link_up(slot),
            Event::Pause(is_paused) => self.is_paused = is_paused,
            Event::RequestCheckpoint => self.request_checkpoint(),
            Event::AwaitBackup(awaits_backup) => self.awaits_backup = awaits_backup,
            Event::PowerButton => {
                // A paused guest could not shut down.
                self.is_paused = false;
                self.inbox.press_power_button();
            }
            Event::Unprotect => {
                self.is_releasing_backup |= self.protocol.backups().next().is_some();
                self.protocol.dismiss_all_backups(now);
            }
            Event::RemoveBackup(id) => {
                self.is_releasing_backup |= self.protocol.backups().any(|backup| backup == id);
                self.protocol.dismiss_backup(now, id);
            }
            Event::Leave => self.handover.must_exit = true,
            Event::Wakeup => {}
            Event::ChecksumDisk(range) => self.inbox.push_checksum_request(range),
            // The host has refused this with an explanation.
            Event::Strategy(strategy) if self.machine.is_free_running() && !strategy.is_speculative() => {}
            Event::Strategy(strategy) => self.configure_strategy(strategy),
        }
    }

    /// Releases outputs, sends messages and executes commands from the protocol. Returns the outcome if the
    /// replica has finished.
    pub(crate) fn process_protocol_effects(&mut self, io: &mut impl HostIo) -> Option<Outcome> {
        let mut outcome = None;
        if self.is_announcement_due && io.now() < self.protocol.lease_expiry() {
            self.is_announcement_due = false;
            io.set_lease(self.protocol.lease_expiry());
            io.announce_addresses();
        }
        while let Some(output) = self.protocol.poll_release(io.now()) {
            match output {
                Output::Disk(request) => {
                    self.handover.handle_submitted(request.slot, request.request);
                    io.submit_disk(request);
                }
                Output::PowerOff { status } => outcome = Some(Outcome::PoweredOff { status }),
                Output::Reset => outcome = Some(Outcome::Reset),
                other => io.emit_output(other),
            }
        }
        io.flush_outputs();
        // Send messages after the outputs, because a message may report them as released.
        self.send_messages(io);
        while let Some(command) = self.protocol.poll_command() {
            match command {
                PrimaryCommand::Claim(generation) => {
                    io.hold_fences();
                    io.claim(generation);
                }
                PrimaryCommand::Joined(_) => {
                    if self.protocol.strategy().must_be_logged() && !self.protocol.strategy().is_speculative() {
                        self.inbox.resend_strategy(self.protocol.strategy());
                    }
                    io.set_backups(&self.protocol.backups().collect::<Vec<_>>());
                    self.digests.handle_joined();
                    self.handover.restart_exchange();
                    io.finish_join(Ok(()));
                }
                PrimaryCommand::JoinFailed(reason) => io.finish_join(Err(reason)),
                PrimaryCommand::BackupStalled => io.report_event(ReplicaEvent::BackupStalled),
                // Hold the fences before claiming, because the backup may already have claimed.
                PrimaryCommand::BackupLost => {
                    if !self.protocol.is_checkpointing() && !self.protocol.is_speculating() {
                        self.stop_checkpointing();
                    }
                    io.hold_fences();
                    let was_released = core::mem::take(&mut self.is_releasing_backup);
                    io.report_event(if was_released {
                        ReplicaEvent::BackupReleased
                    } else {
                        ReplicaEvent::BackupSuspected
                    });
                }
                PrimaryCommand::BecameUnprotected { generation } => {
                    self.continue_after_claim(io, generation);
                    io.report_event(ReplicaEvent::BecameUnprotected(generation));
                }
                PrimaryCommand::KeptBackups { generation } => {
                    self.continue_after_claim(io, generation);
                    io.report_event(ReplicaEvent::KeptBackups(generation));
                }
                PrimaryCommand::ExpectSuccessor(successor) => io.expect_successor(&successor),
                PrimaryCommand::Halt(reason) => return Some(Outcome::Halted(HaltCause::Protocol(reason))),
            }
        }
        if outcome.is_some() {
            assert!(self.shutdown.has_exited(), "an exit is released only after the machine has stopped");
            self.protocol.queue_goodbye();
            self.send_messages(io);
        }
        outcome
    }

    fn continue_after_claim(&mut self, io: &mut impl HostIo, generation: Generation) {
        assert!(generation <= self.protocol.status().generation, "fences open only in a generation that was won");
        self.handover.handle_claim_won();
        io.set_backups(&self.protocol.backups().collect::<Vec<_>>());
        io.open_fences(generation);
    }

    pub(crate) fn send_messages(&mut self, io: &mut impl HostIo) {
        while let Some((to, message)) = self.protocol.poll_message() {
            // Limit how long queued outputs may still leave (the lease) before the new backup learns that it may take
            // over.
            if matches!(message, Message::Joined { .. }) {
                io.set_lease(self.protocol.lease_expiry());
            }
            io.send_message(to, message);
        }
    }

    /// Aims the guest's wall clock at this host's. Time that passed during a start or a failover is not lost.
    fn follow_wall_clock(&mut self, io: &mut impl HostIo) {
        if self.config.follow_wall_clock
            && let Some(boot_time_ns) = self.machine.boot_time_ns()
            && let before = io.now()
            && let Some(wall_clock_ns) = io.wall_clock_ns()
            && let now = io.now()
            && now.since(before) < MAX_CLOCK_READ_TIME
        {
            let can_step = self.machine.wall_clock_step(boot_time_ns).is_some();
            let stepped = self.pacer.follow_wall_clock(now, wall_clock_ns, boot_time_ns, can_step);
            self.inbox.wall_clock_step = stepped.and_then(|boot_time_ns| self.machine.wall_clock_step(boot_time_ns));
        }
    }

    /// If the machine is idle, either ends the wait with a clock record or returns how long to wait.
    fn end_idle_wait(&mut self, now: HostTime, io: &mut impl HostIo) -> Option<NextStep> {
        let IdleWait { wake_time } = self.idle_wait?;
        let timer_expired = wake_time.is_some_and(|virt| self.pacer.should_wake(now, virt));
        if !timer_expired && !self.has_pending_input() {
            let at = wake_time.map(|virt| self.pacer.host_time_of(virt));
            let has_more = self.advance_digest(io, now);
            self.flush_log(now);
            return Some(match self.process_protocol_effects(io) {
                Some(outcome) => NextStep::Finished(outcome),
                None if has_more => NextStep::Continue,
                None => self.wait_until(now, [at, self.next_digest_time()]),
            });
        }
        let clock = self.pacer.end_idle_wait(now, self.machine.time(), if timer_expired { wake_time } else { None });
        self.log_and_apply(io, RecordBody::Input(clock));
        self.idle_wait = None;
        self.last_wake_icount = Some(self.machine.icount());
        None
    }

    /// Returns whether events may be delivered at the current icount. Delivery is always allowed where an
    /// idle wait ended. It is also allowed mid-step, because a computing native workload takes no steps and
    /// would never reach an epoch boundary.
    pub(crate) fn may_deliver(&self) -> bool {
        let at = self.machine.icount();
        !self.is_machine_running()
            && (self.protocol.strategy().can_deliver_at(at)
                || self.last_wake_icount == Some(at)
                || is_between_steps(&self.machine))
    }

    /// Logs this host's time if the last such record is too old, so that a restore can find an instant.
    pub(crate) fn log_wall_clock(&mut self, io: &mut impl HostIo) {
        if self.config.pacing != Pacing::Virtual
            && let Some(ns) = io.wall_clock_ns()
            && ns.wrapping_sub(self.logged_wall_clock_ns) >= WALL_CLOCK_PERIOD_NS
        {
            self.logged_wall_clock_ns = ns;
            io.append_to_recording(
                &self.protocol.append_record(self.machine.icount(), RecordBody::WallClock { ns }),
                None,
            );
        }
    }

    /// Logs a record and, if it is an input, applies it to the machine at the same icount.
    pub(crate) fn log_and_apply(&mut self, io: &mut impl HostIo, body: RecordBody) {
        self.log_wall_clock(io);
        let record = self.protocol.append_record(self.machine.icount(), body);
        io.append_to_recording(&record, None);
        if let RecordBody::Input(input) = record.body {
            self.machine.apply_owned(input);
        }
    }

    /// Runs about one time slice, or less after a latency-sensitive output. Returns the host time
    /// spent.
    fn run_slice(&mut self, io: &mut impl HostIo) -> Duration {
        if self.shutdown.has_exited() {
            return Duration::ZERO;
        }
        let started_at = io.now();
        self.has_run = true;
        if self.may_deliver() {
            let has_variable_steps = self.machine.preemption().is_some();
            if let Some(clock) = self.pacer.poll_adjustment(started_at, self.machine.time(), has_variable_steps) {
                self.log_and_apply(io, RecordBody::Input(clock));
            }
        }
        let force_step_boundary = core::mem::take(&mut self.force_step_boundary);
        if self.may_deliver() {
            let was_preempted = self.preempt_step(io, force_step_boundary);
            if was_preempted && force_step_boundary && !is_between_steps(&self.machine) {
                // The machine is now at the requested step boundary.
                return Duration::ZERO;
            }
        }
        if self.is_machine_running()
            && self.has_pending_input()
            && let Some(preemption) = self.machine.preemption_mut()
        {
            preemption.request_stop();
        }
        let from = self.machine.icount();
        let may_overlap = self.machine.pipeline().is_some() && self.may_overlap(started_at);
        let slice_end = from.after(if self.wants_step_boundary { 1 } else { self.slice_steps() });
        self.wants_step_boundary = false;
        let slice_end = self.next_digest_icount().map_or(slice_end, |at| at.clamp(from.after(1), slice_end));
        let until = self.protocol.strategy().run_limit(from, slice_end);
        assert!(from <= until && until <= slice_end, "a strategy only shortens a time slice");
        loop {
            self.limit_run_to_checkpoint_delay(io);
            if let Some(preemption) = self.machine.preemption_mut()
                && self.config.pacing == Pacing::RealTime
            {
                preemption.follow_host_clock(self.pacer.target_time(io.now()));
            }
            if may_overlap && let Some(pipeline) = self.machine.pipeline_mut() {
                pipeline.allow_opening();
            }
            let stop = self.machine.run(until);
            self.log_applied_inputs(io);
            let is_urgent = self.take_outputs(io);
            match stop {
                // A few steps can produce many outputs, so a full gate ends the time slice.
                StopReason::Output if !is_urgent && self.protocol.run_mode(started_at) != RunMode::Pause => continue,
                StopReason::Output if self.machine.preemption().is_some_and(Preempt::is_idle) => continue,
                StopReason::Idle { wake } => self.idle_wait = Some(IdleWait { wake_time: wake }),
                StopReason::Halted => self.shutdown.set_exited(),
                StopReason::Output | StopReason::Limit => {}
            }
            break;
        }
        self.log_output_hash(io);
        if self.machine.reboot_count() != self.reboot_count {
            self.reboot_count = self.machine.reboot_count();
            io.report_event(ReplicaEvent::Rebooted(self.reboot_count));
        }
        let now = io.now();
        self.observe_opening(now);
        let spent = now.since(started_at);
        self.pacer.handle_sample(self.machine.icount().since(from), spent);
        spent
    }

    /// Returns the steps of about one time slice.
    pub(crate) fn slice_steps(&self) -> u64 {
        let slice = if self.machine.preemption().is_some() { NATIVE_SLICE } else { SLICE };
        self.pacer.steps_in(slice).max(MIN_SLICE_STEPS)
    }

    /// Handles the machine's outputs. Returns whether a client or the guest waits for one of them.
    pub(crate) fn take_outputs(&mut self, io: &mut impl HostIo) -> bool {
        let mut is_urgent = false;
        while let Some(output) = self.machine.take_output() {
            is_urgent |= matches!(
                output,
                Output::Packet { .. } | Output::Frames { .. } | Output::Disk(_) | Output::EntropyWanted { .. }
            );
            if let Output::Console { console, bytes } = &output {
                is_urgent |= io.on_console_output(*console, bytes);
            }
            self.handle_output(io, output);
        }
        is_urgent
    }

    pub(crate) fn log_output_hash(&mut self, io: &mut impl HostIo) {
        if let Some(hash) = self.machine.take_output_hash() {
            self.log_and_apply(io, RecordBody::OutputHash(hash));
        }
    }

    /// Preempts a long computation if the machine or `force_step_boundary` requires it, and logs the resulting inputs.
    /// Large results take several iterations, during which the machine does not run. Returns whether any input was
    /// logged.
    fn preempt_step(&mut self, io: &mut impl HostIo, force_step_boundary: bool) -> bool {
        let mut was_preempted = false;
        let had_waiting_input = self.machine_needs_step_boundary();
        while let Some(input) =
            self.machine.preemption_mut().and_then(|preemption| preemption.interrupt(force_step_boundary))
        {
            self.log_and_apply(io, RecordBody::Input(input));
            was_preempted = true;
        }
        // An idle guest causes no checkpoint, and a backup that executes nothing would not learn of that input.
        if had_waiting_input && !self.machine_needs_step_boundary() {
            self.request_checkpoint();
        }
        was_preempted
    }

    /// Puts an output into the gate, except for requests that each replica handles locally.
    pub(crate) fn handle_output(&mut self, io: &mut impl HostIo, output: Output) {
        match output {
            Output::Disk(request) if self.disks.mode(request.slot) == DiskMode::Replicated => {
                self.record_disk_action(|| DiskAction::Request(request.clone()));
                io.submit_disk(request);
            }
            // An entropy request is not externally visible, and its response is logged.
            Output::EntropyWanted { .. } => io.emit_output(output),
            Output::PowerOff { .. } | Output::Reset => {
                self.shutdown.set_exited();
                self.protocol.hold_output(io.now(), self.machine.icount(), output);
            }
            other => {
                let now = io.now();
                self.count_frames(now, &other);
                self.protocol.hold_output(now, self.machine.icount(), other);
            }
        }
    }

    /// Returns a wait until the earliest of `deadlines` and the protocol's next timeout. Pass only deadlines
    /// that the current state acts on; any other would stay expired and cause a busy loop.
    pub(crate) fn wait_until(&self, now: HostTime, deadlines: [Option<HostTime>; 2]) -> NextStep {
        let hold_end = self.inbox.completions_held_until.filter(|at| *at > now);
        let flush_at = self.is_flush_delayed.then_some(self.next_flush_at);
        let timers = [self.protocol.next_timeout(), self.next_checkpoint_time(), hold_end, flush_at];
        let at = deadlines.into_iter().chain(timers).flatten().min();
        NextStep::WaitUntil(at.unwrap_or(HostTime(now.0 + 50_000_000)).max(HostTime(now.0 + 1)))
    }

    /// Returns the guest's measured speed in steps per second.
    #[must_use]
    pub fn steps_per_s(&self) -> u64 {
        self.pacer.steps_per_s()
    }

    /// Returns the machine's icount and virtual time.
    #[must_use]
    pub fn position(&self) -> (Icount, VirtTime) {
        (self.machine.icount(), self.machine.time())
    }

    /// Returns how virtual time relates to host time.
    #[must_use]
    pub fn pacing(&self) -> Pacing {
        self.config.pacing
    }
}
