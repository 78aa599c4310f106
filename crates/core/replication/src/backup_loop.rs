//! The replication loop of the backup. It executes the log, performs replicated disk requests on its own images,
//! suppresses all other outputs and is ready to take over.
//!
//! The machine advances in *steps* (instructions or syscalls), and the *icount* is the number of steps so far.
//!
//! Invariants: each record is applied at exactly its icount. The machine may be ahead of this host's disks
//! (`disk_queue`), but not at a control record, the completion of a read or of a failed request, a takeover or an exit.
//! The machine never runs past the last received record. A divergence is reported and halts only this replica.
//!
//! `completions` handles disk results that differ from the primary's. `pollux-protocol` decides when to acknowledge and
//! when to take over.

use crate::checkpoint_install::CheckpointInstall;
use crate::completions::DiskFailures;
use crate::disk_queue::DiskQueue;
use crate::disks::{DiskMode, DiskModes};
use crate::divergence::compare;
use crate::host_io::{DiskCompletion, DiskFault, Divergence, Event, HandoverCause, HostIo, ReplicaEvent};
use crate::primary_loop::PrimaryLoop;
use crate::shutdown::ShutdownState;
use crate::unconfirmed::UnconfirmedOutputs;
use crate::{HaltCause, MAX_DIGEST_PAGES_PER_STEP, MAX_EVENTS_PER_STEP, NextStep, Outcome, ReplicaConfig};
use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;
use pollux_machine::{Difference, Replayable, StopReason};
use pollux_protocol::{
    Backup, BackupCommand, DiskTimer, HaltReason, HostTime, Message, PeerId, Primary, Role, Strategy, Successor,
};
use pollux_types::{
    Control, DiskRequest, Generation, Icount, Input, Lsn, Output, Record, RecordBody, RequestId, SlotId,
};

/// Target host time of replay between polls for events. Polling is cheap, and a short slice keeps
/// acknowledgements prompt.
const SLICE: Duration = Duration::from_micros(100);
/// Bounds on the steps per time slice. The steps that fit in [`SLICE`] vary a hundredfold with guest and
/// engine. The upper bound limits the delay when execution suddenly slows down.
const SLICE_STEPS_RANGE: core::ops::RangeInclusive<u64> = 10_000..=1_000_000;

/// The least time between the starts of two replays of a native workload's records. Each replay wakes the guest's
/// process, so a batch costs far less than its records would one by one. See `batch`.
const BATCH_INTERVAL: Duration = Duration::from_millis(4);
/// The buffered log that ends this interval early, in bytes.
const BATCH_BYTES: u64 = 1 << 20;

/// The state of the replication loop on the backup.
#[derive(Debug)]
pub struct BackupLoop<M> {
    pub(crate) machine: M,
    pub(crate) protocol: Backup,
    pub(crate) disks: DiskModes,
    pub(crate) config: ReplicaConfig,
    /// Requests submitted on this host but not yet matched with the log, with their completions once available.
    pub(crate) in_flight: BTreeMap<(SlotId, RequestId), Option<DiskCompletion>>,
    /// The same requests in their order, for a retry. The machine forgets a request when it gets its completion.
    pub(crate) submitted: alloc::vec::Vec<DiskRequest>,
    pub(crate) disk_queue: DiskQueue,
    /// No record has arrived, so the requests that were in flight in the initial snapshot have not been submitted.
    awaits_first_record: bool,
    /// The last disk request that this replica's own machine issued.
    pub(crate) last_submitted: Option<(SlotId, RequestId)>,
    /// State about requests that failed locally or on the primary.
    pub(crate) failures: DiskFailures,
    /// Outputs that the primary may or may not have released.
    unconfirmed: UnconfirmedOutputs,
    /// The checkpoint that is being installed.
    pub(crate) install: Option<CheckpointInstall>,
    /// Whether more work is ready, although no record was replayed.
    pub(crate) has_more_work: bool,
    /// Whether the host has asked to stop the machine at the current step for this iteration.
    yield_requested: bool,
    /// Whether the machine has produced its final output, or an operator has stopped the workload.
    exited: bool,
    /// Steps in the next time slice.
    slice_steps: u64,
    /// The end of the current [`BATCH_INTERVAL`].
    next_batch_at: HostTime,
    /// The last record that had arrived when the previous interval ended. Later ones wait for the next.
    batch_end: Option<Lsn>,
    /// A local disk fault that makes this replica unusable.
    disk_fault: Option<(SlotId, DiskFault)>,
    /// Whether an operator has stopped this replica. If it has already won the primary election, it stops the workload
    /// after the takeover.
    stop_requested: bool,
    /// Whether the primary has asked this replica to take over.
    handover_received: bool,
    disk_timer: DiskTimer,
    /// Number of guest reboots already reported to the host.
    reboot_count: u64,
}

/// The result of replaying one time slice.
enum Progress {
    /// Progress was made, and more may be possible.
    Advanced,
    /// No progress is possible until an event arrives.
    Blocked,
}

/// The result of applying a record.
enum ApplyResult {
    /// The record is applied.
    Done,
    /// The record needs more than one time slice. Continue after handling events.
    Incomplete,
    /// The local disk has not completed the request yet.
    WaitingForDisk,
}

impl<M: Replayable> BackupLoop<M> {
    /// Creates the loop for a machine in the pair's initial state.
    pub fn new(machine: M, protocol: Backup, config: ReplicaConfig) -> Self {
        Self {
            disks: DiskModes::new(config.disk_modes.clone()),
            reboot_count: machine.reboot_count(),
            machine,
            protocol,
            config,
            in_flight: BTreeMap::new(),
            submitted: alloc::vec::Vec::new(),
            disk_queue: DiskQueue::default(),
            awaits_first_record: true,
            last_submitted: None,
            failures: DiskFailures::default(),
            unconfirmed: UnconfirmedOutputs::default(),
            install: None,
            has_more_work: false,
            yield_requested: false,
            exited: false,
            slice_steps: *SLICE_STEPS_RANGE.start(),
            next_batch_at: HostTime(0),
            batch_end: None,
            disk_fault: None,
            stop_requested: false,
            handover_received: false,
            disk_timer: DiskTimer::default(),
        }
    }

    /// Keeps only the `outputs` of the checkpoint at `lsn`, because the primary has released all earlier ones.
    pub(crate) fn replace_unconfirmed_outputs(&mut self, lsn: Lsn, outputs: alloc::vec::Vec<Output>) {
        self.unconfirmed = UnconfirmedOutputs::default();
        for output in outputs {
            self.exited |= matches!(output, Output::PowerOff { .. } | Output::Reset);
            self.unconfirmed.push(self.machine.icount(), output);
        }
        self.unconfirmed.handle_barrier(lsn);
    }

    /// Submits the requests that were in flight in the initial snapshot, unless the `first` record selects `remus`. The
    /// disks may then be newer than that snapshot, and the first checkpoint has the requests that they lack.
    fn submit_pending(&mut self, io: &mut impl HostIo, first: &Record) {
        self.awaits_first_record = false;
        if let RecordBody::Control(control) = &first.body
            && Strategy::from_control(control).is_some_and(|strategy| strategy.is_speculative())
        {
            return;
        }
        for output in self.machine.pending_requests() {
            self.handle_output(io, output);
        }
    }

    /// Continues the requests that this host has submitted as the primary. `completions` are those that it has not logged.
    pub(crate) fn adopt_requests(&mut self, completions: alloc::vec::Vec<DiskCompletion>) {
        self.awaits_first_record = false;
        for output in self.machine.pending_requests() {
            if let Output::Disk(request) = output
                && self.disks.mode(request.slot) == DiskMode::Replicated
            {
                self.in_flight.insert((request.slot, request.request), None);
                self.last_submitted = Some((request.slot, request.request));
            }
        }
        self.copy_submitted_from_machine();
        for completion in completions {
            if let Some(entry) = self.in_flight.get_mut(&(completion.slot, completion.request)) {
                *entry = Some(completion);
            }
        }
    }

    /// Keeps the outputs that this host has held as the primary, until the new one reports that it has released them.
    pub(crate) fn adopt_outputs(&mut self, outputs: impl Iterator<Item = Output>) {
        for output in outputs {
            self.unconfirmed.push(self.machine.icount(), output);
        }
    }

    /// Runs one iteration: handles events, acknowledges records and replays one time slice.
    ///
    /// Returns `Err` when this replica may take over. The caller must then call [`BackupLoop::take_over`].
    pub fn step(&mut self, io: &mut impl HostIo) -> Result<NextStep, TakeoverGrant> {
        let now = io.now();
        // Tick first, so that a suspended process detects the pause before it handles queued messages.
        self.protocol.handle_tick(now);
        for _ in 0..MAX_EVENTS_PER_STEP {
            let Some(event) = io.poll_event() else { break };
            // The primary's lease starts before a message is received, but may start after an earlier reading.
            let received_at = io.now();
            self.handle_event(io, received_at, event);
        }
        if let Some(outcome) = self.process_protocol_effects(io)? {
            return Ok(NextStep::Finished(outcome));
        }
        if !self.protocol.strategy().backup_executes() {
            let needs_retry = self.failures.retry_at().is_some();
            // The pages of one preempted thread can fill the send window, and no checkpoint can begin before the last one.
            let is_log_long = self.machine.preemption().is_some()
                && self.protocol.status().buffered_bytes > self.config.protocol.send_window_bytes / 2;
            self.protocol.set_replay_ahead(needs_retry || is_log_long);
        }
        let started_at = io.now();
        let from = self.machine.icount();
        match self.advance(io, started_at) {
            Ok(progress) => {
                let now = io.now();
                let steps = self.machine.icount().since(from);
                self.slice_steps = next_slice_steps(self.slice_steps, steps, now.since(started_at));
                if self.machine.reboot_count() != self.reboot_count {
                    self.reboot_count = self.machine.reboot_count();
                    io.report_event(ReplicaEvent::Rebooted(self.reboot_count));
                }
                let time = self.disk_queue.awaited_time().unwrap_or(self.machine.time());
                self.protocol.handle_executed(now, self.confirmed_icount(), time);
                if let Err(outcome) = self.report_computation() {
                    return Ok(self.leave_after(io, *outcome));
                }
                self.measure_disks(now);
                if let Some(outcome) = self.process_protocol_effects(io)? {
                    return Ok(NextStep::Finished(outcome));
                }
                Ok(match progress {
                    Progress::Advanced if !self.is_waiting_for_records(now) => NextStep::Continue,
                    Progress::Advanced | Progress::Blocked => {
                        let install_retry_at = self.install.as_ref().and_then(CheckpointInstall::retry_at);
                        let batch_at = self.is_collecting_batch(started_at).then_some(self.next_batch_at);
                        let timeouts =
                            [self.protocol.next_timeout(), batch_at, self.failures.retry_at(), install_retry_at];
                        let at = timeouts.into_iter().flatten().min();
                        NextStep::WaitUntil(at.unwrap_or(HostTime(now.0 + 50_000_000)).max(HostTime(now.0 + 1)))
                    }
                })
            }
            Err(outcome) => Ok(self.leave_after(io, *outcome)),
        }
    }

    /// Tells the primary that this replica ends with `outcome`.
    fn leave_after(&mut self, io: &mut impl HostIo, outcome: Outcome) -> NextStep {
        // The primary counts divergences, and a fault of this host's disk is none.
        if matches!(outcome, Outcome::Halted(HaltCause::Diverged(_))) {
            self.protocol.handle_divergence();
        } else {
            self.protocol.leave();
        }
        while let Some((to, message)) = self.protocol.poll_message() {
            io.send_message(to, message);
        }
        NextStep::Finished(outcome)
    }

    /// Lets the CPU time of a long step count as progress.
    fn report_computation(&mut self) -> Result<(), alloc::boxed::Box<Outcome>> {
        // While a disk is behind, the protocol does not know the machine's position.
        if !self.disk_queue.is_empty() {
            return Ok(());
        }
        let Some(preemption) = self.machine.preemption() else { return Ok(()) };
        let result = self.protocol.handle_computation(preemption.computation_times().current);
        result.map_err(|step| self.divergence_outcome(alloc::format!("{step}").into()))
    }

    /// Tells the primary how fast this host's disks are, so that it does not outrun them.
    fn measure_disks(&mut self, now: HostTime) {
        let is_installing = self.install.as_ref().is_some_and(CheckpointInstall::has_requests_in_flight);
        self.disk_timer.observe(now, is_installing || self.in_flight.values().any(Option::is_none));
        self.protocol.handle_disk_wait(now, self.disk_timer.wait());
        if let Some(request_time) = self.disk_timer.poll_report(now) {
            self.protocol.report_disk_latency(request_time);
        }
    }

    /// Takes part in the exchange of roles that `message` starts, if it does.
    fn handle_exchange_message(&mut self, io: &mut impl HostIo, from: PeerId, message: &Message) {
        match message {
            Message::ExchangeRequest { generation, last, other }
                if self.protocol.can_exchange(from, *generation, *last) =>
            {
                let other = other.and_then(|link| io.adopt_link(link));
                self.protocol.offer_exchange(io.identity(), other);
            }
            Message::Follow { generation, last, link, successor }
                if self.protocol.can_exchange(from, *generation, *last) =>
            {
                io.expect_successor(successor);
                let id = io.adopt_link(*link);
                self.protocol.expect_successor(id.map(|id| Successor { id, identity: successor.clone() }));
            }
            _ => {}
        }
    }

    /// Lets the disks continue, and replays one time slice if a batch is due.
    fn advance(&mut self, io: &mut impl HostIo, now: HostTime) -> Result<Progress, alloc::boxed::Box<Outcome>> {
        self.advance_disk_queue(io)?;
        if self.is_collecting_batch(now) {
            return Ok(Progress::Blocked);
        }
        self.replay_slice(io, now)
    }

    /// Returns the icount that both the machine and the disks have reached. Only that counts as progress.
    fn confirmed_icount(&self) -> Icount {
        match self.disk_queue.oldest_unconfirmed() {
            Some(success) => success.icount.min(self.machine.icount()),
            None => self.machine.icount(),
        }
    }

    /// Returns whether another iteration would do nothing before the next event or batch.
    fn is_waiting_for_records(&self, now: HostTime) -> bool {
        if !self.protocol.strategy().backup_executes() || self.install.is_some() || self.yield_requested {
            return false;
        }
        self.protocol.next_record().is_none() || self.is_collecting_batch(now)
    }

    /// Returns whether records wait for the next batch. A replica that joins or takes over does not wait.
    fn is_collecting_batch(&self, now: HostTime) -> bool {
        let status = self.protocol.status();
        now < self.next_batch_at
            && self.batch_end.is_none()
            && self.protocol.next_record().is_some()
            && status.role == Role::Backup
            && status.buffered_bytes < BATCH_BYTES
    }

    pub(crate) fn handle_event(&mut self, io: &mut impl HostIo, now: HostTime, event: Event) {
        match event {
            Event::Message(from, message) => {
                self.handover_received |= matches!(message, Message::Handover { .. });
                self.handle_exchange_message(io, from, &message);
                if self.awaits_first_record
                    && let Message::Records { records, .. } = &message
                    && let Some(first) = records.first()
                {
                    self.submit_pending(io, first);
                }
                self.protocol.handle_message(now, from, message);
            }
            Event::SignOfLife(from) => self.protocol.handle_sign_of_life(now, from),
            Event::LinkLost(from) => self.protocol.handle_link_lost(now, from),
            Event::ClaimResult(generation, result) => {
                if result == pollux_protocol::ClaimResult::Won {
                    io.report_event(ReplicaEvent::ClaimWon(generation));
                }
                self.protocol.handle_claim_result(now, generation, result);
            }
            Event::DiskDone(completion) => {
                self.disk_timer.handle_completion();
                if let Some(install) = &mut self.install {
                    let belongs_to_checkpoint = install.handle_completion(&completion);
                    if belongs_to_checkpoint {
                        self.protocol.handle_install_progress();
                        return;
                    }
                }
                if let Some(entry) = self.in_flight.get_mut(&(completion.slot, completion.request)) {
                    *entry = Some(completion);
                }
            }
            // A backup with a hung disk could not take over, so it leaves rather than offer false protection.
            Event::DiskFault { slot, fault } => {
                self.disk_fault = Some((slot, fault));
                self.protocol.leave();
            }
            // The workload continues without this replica.
            Event::Stop | Event::HandOver(HandoverCause::Terminate) => {
                self.stop_requested = true;
                self.protocol.leave();
            }
            Event::HandOver(HandoverCause::Stalled) => self.protocol.handle_stall(),
            Event::Leave => self.protocol.leave_unless_claiming(),
            Event::Network { reachable } => self.protocol.handle_network(now, reachable),
            // A backup ignores external input and requests that are meant for the primary.
            Event::Packet { .. }
            | Event::Frames { .. }
            | Event::Console { .. }
            | Event::Control { .. }
            | Event::Entropy { .. }
            | Event::LinkUp { .. }
            | Event::PowerButton
            | Event::Pause(_)
            | Event::RequestCheckpoint
            | Event::AwaitBackup(_)
            | Event::Unprotect
            | Event::RemoveBackup(_)
            | Event::TakeoverPrepared { .. }
            | Event::Wakeup
            | Event::ChecksumDisk(_)
            | Event::Strategy(_)
            | Event::HandOver(_) => {}
        }
    }

    fn process_protocol_effects(&mut self, io: &mut impl HostIo) -> Result<Option<Outcome>, TakeoverGrant> {
        while let Some((to, message)) = self.protocol.poll_message() {
            io.send_message(to, message);
        }
        while let Some(command) = self.protocol.poll_command() {
            match command {
                BackupCommand::Claim(generation) => {
                    io.report_event(if self.handover_received {
                        ReplicaEvent::TakeoverRequested
                    } else {
                        ReplicaEvent::PrimarySuspected
                    });
                    io.hold_fences();
                    io.claim(generation);
                }
                BackupCommand::Joined(generation) => {
                    io.label_disks(generation);
                    io.report_event(ReplicaEvent::Joined);
                }
                BackupCommand::Retained(generation) => io.label_disks(generation),
                BackupCommand::Follow { generation, successor } => {
                    self.disk_timer.forget_report();
                    if !io.follow_successor(generation, &successor) {
                        return Ok(Some(Outcome::Halted(HaltCause::Protocol(HaltReason::HandedOver(generation)))));
                    }
                }
                BackupCommand::TakeOver { generation, next_lsn } => {
                    return Err(TakeoverGrant { generation, next_lsn });
                }
                BackupCommand::Halt(reason) => {
                    let cause = match (self.disk_fault, reason) {
                        (Some((slot, fault)), HaltReason::Left) => HaltCause::DiskFault { slot, fault },
                        (_, reason) => HaltCause::Protocol(reason),
                    };
                    return Ok(Some(Outcome::Halted(cause)));
                }
            }
        }
        Ok(None)
    }

    fn replay_slice(
        &mut self,
        io: &mut impl HostIo,
        started_at: HostTime,
    ) -> Result<Progress, alloc::boxed::Box<Outcome>> {
        if !self.advance_install(io)? {
            let has_more_work = core::mem::take(&mut self.has_more_work);
            if has_more_work {
                self.protocol.handle_install_progress();
            }
            return Ok(if has_more_work { Progress::Advanced } else { Progress::Blocked });
        }
        let limit = self.machine.icount().after(self.slice_steps);
        let mut advanced = false;
        self.yield_requested = false;
        if !self.disk_queue.is_empty() {
            // The caller may have ended a run between two iterations.
            self.take_outputs(io)?;
        }
        self.stop_at_marker();
        if self.machine.preemption().is_some() && self.batch_end.is_none() && self.protocol.next_record().is_some() {
            self.batch_end = Some(self.protocol.status().lsn);
            self.next_batch_at = started_at.after(BATCH_INTERVAL);
        }
        if self.protocol.next_record().is_some_and(|record| record.icount > self.machine.icount()) {
            self.schedule_batch(io);
        }
        while let Some(record) = self.protocol.next_record()
            && !self.disk_queue.is_full()
        {
            let at = record.icount;
            let lsn = record.lsn;
            if self.machine.icount() > at {
                return Err(self.divergence_outcome(
                    "the log contains a record at an icount that this replica has already passed".into(),
                ));
            }
            if self.machine.icount() < at {
                // The next batch starts in the next iteration, so that the caller can take a snapshot before it.
                if advanced && self.machine.input_scheduler().is_some() {
                    break;
                }
                self.run_towards(io, at.min(limit))?;
                advanced = true;
            }
            if self.machine.icount() < at || self.yield_requested {
                break;
            }
            match self.apply_next_record(io)? {
                ApplyResult::WaitingForDisk if self.protocol.strategy().backup_executes() => {
                    return Ok(Progress::Blocked);
                }
                ApplyResult::WaitingForDisk => break,
                ApplyResult::Incomplete => return Ok(Progress::Advanced),
                ApplyResult::Done => {}
            }
            advanced = true;
            self.stop_at_marker();
            self.unconfirmed.discard_released(self.protocol.released_lsn());
            // A native workload's steps have no fixed duration, and acknowledgements must not wait for a whole batch.
            if self.machine.preemption().is_some() {
                self.batch_end = self.batch_end.filter(|&end| lsn < end);
                if self.batch_end.is_none() || io.now().since(started_at) >= SLICE {
                    break;
                }
            }
        }
        Ok(if advanced { Progress::Advanced } else { Progress::Blocked })
    }

    fn run_towards(&mut self, io: &mut impl HostIo, until: Icount) -> Result<(), alloc::boxed::Box<Outcome>> {
        loop {
            let stop = self.machine.run(until);
            self.take_outputs(io)?;
            match stop {
                StopReason::Limit => return Ok(()),
                StopReason::Output if self.yield_requested => return Ok(()),
                StopReason::Output if self.disk_queue.is_full() && self.machine.icount() < until => return Ok(()),
                StopReason::Output => {}
                // The primary also became idle or halted at this icount.
                StopReason::Idle { .. } | StopReason::Halted if self.machine.icount() >= until => return Ok(()),
                StopReason::Idle { .. } => {
                    return Err(
                        self.divergence_outcome("this replica is idle where the primary continued to execute".into())
                    );
                }
                StopReason::Halted => {
                    return Err(self
                        .divergence_outcome("this replica has halted where the primary continued to execute".into()));
                }
            }
        }
    }

    /// Handles the machine's outputs and the scheduled completions between them, in their order.
    fn take_outputs(&mut self, io: &mut impl HostIo) -> Result<(), alloc::boxed::Box<Outcome>> {
        loop {
            if let Some(scheduler) = self.machine.input_scheduler() {
                for _ in 0..scheduler.take_completions() {
                    self.disk_queue.handle_applied(self.machine.time());
                }
            }
            let Some(output) = self.machine.take_output() else { break };
            self.handle_output(io, output);
        }
        self.advance_disk_queue(io)
    }

    fn handle_output(&mut self, io: &mut impl HostIo, output: Output) {
        match output {
            Output::Disk(request) if self.disks.mode(request.slot) == DiskMode::Replicated => {
                self.disk_queue.push_request(request);
                self.submit_queued(io);
            }
            Output::Disk(_) | Output::EntropyWanted { .. } => {}
            other => {
                if let Output::Console { console, bytes } = &other {
                    self.yield_requested |= io.on_console_output(*console, bytes);
                }
                self.exited |= matches!(other, Output::PowerOff { .. } | Output::Reset);
                self.unconfirmed.push(self.machine.icount(), other);
            }
        }
    }

    /// Applies the next record, and removes it from the log. The machine must be at the record's icount.
    fn apply_next_record(&mut self, io: &mut impl HostIo) -> Result<ApplyResult, alloc::boxed::Box<Outcome>> {
        let record = self.protocol.next_record().expect("running the machine does not change the log");
        match &record.body {
            RecordBody::Input(_) => {
                io.append_to_recording(record, None);
                if let Some(success) = self.disks.logged_success(record) {
                    self.disk_queue.push_success(success);
                    self.disk_queue.handle_applied(self.machine.time());
                    self.report_disk_position();
                }
            }
            RecordBody::DiskDoneWithoutData { .. } | RecordBody::Control(_) if !self.disk_queue.is_empty() => {
                return Ok(ApplyResult::WaitingForDisk);
            }
            &RecordBody::DiskDoneWithoutData { slot, request, status } => {
                let record = record.clone();
                let Some(data) = self.finish_request(io, slot, request, status)? else {
                    return Ok(ApplyResult::WaitingForDisk);
                };
                io.append_to_recording(&record, Some(&data));
                self.machine.apply_owned(Input::DiskDone { slot, request, status, data });
            }
            // Hash in batches and keep acknowledging, because the primary's outputs wait for that.
            RecordBody::Digest(_) if !self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP) => {
                return Ok(ApplyResult::Incomplete);
            }
            RecordBody::Digest(remote) => {
                let local = self.machine.digest();
                io.on_digest(record.icount, &local);
                if let Some(difference) = compare(&local, remote) {
                    return Err(self.divergence_outcome(difference));
                }
                io.append_to_recording(record, None);
                io.report_event(ReplicaEvent::DigestMatched(record.icount));
            }
            // The machine produces no PowerOff for an operator's stop, so synthesise one as the primary does.
            RecordBody::Control(Control::Stop) => {
                io.append_to_recording(record, None);
                self.exited = true;
                self.unconfirmed.push(record.icount, Output::PowerOff { status: 0 });
            }
            RecordBody::Control(Control::ChecksumDisk(range)) => io.checksum_disk(range),
            RecordBody::OutputHash(hash) => {
                self.machine.verify_output_hash(*hash).map_err(|difference| self.divergence_outcome(difference))?;
                io.append_to_recording(record, None);
            }
            RecordBody::WallClock { .. } => io.append_to_recording(record, None),
            RecordBody::OutputBarrier => self.unconfirmed.handle_barrier(record.lsn),
            // The protocol handles strategy changes. No later checkpoint builds on an earlier one.
            RecordBody::Control(
                control @ (Control::Epochs(_)
                | Control::Checkpoints(_)
                | Control::Remus { .. }
                | Control::TemporaryRemus),
            ) => {
                if let Some(strategy) = Strategy::from_control(control)
                    && strategy != Strategy::TemporaryRemus
                {
                    self.config.configured_strategy = strategy;
                }
                if let Some(tracker) = self.machine.change_tracker() {
                    tracker.stop_tracking();
                }
            }
            RecordBody::Progress => {}
        }
        let record = self.protocol.pop_record().expect("each record is applied once");
        if let RecordBody::Input(input) = record.body {
            self.machine.apply_owned(input);
        }
        // Collect the outputs that this event caused, such as a request unblocked by a completion. The next
        // record may refer to them.
        self.take_outputs(io)?;
        Ok(ApplyResult::Done)
    }

    pub(crate) fn divergence_outcome(&self, difference: Difference) -> alloc::boxed::Box<Outcome> {
        Outcome::Halted(HaltCause::Diverged(Divergence { icount: self.machine.icount(), difference })).into()
    }

    /// Turns this replica into the primary. Call this when [`BackupLoop::step`] returns a grant.
    ///
    /// First queues the outputs that the old primary may not have released, because duplicates are safer than
    /// gaps. Then announces the guest's addresses and reissues every uncompleted request.
    pub fn take_over(mut self, io: &mut impl HostIo, grant: &TakeoverGrant) -> PrimaryLoop<M> {
        let status = self.protocol.status();
        assert_eq!(status.role, Role::Unprotected, "a backup takes over only after it has won and replayed its log");
        assert_eq!(grant.generation, status.generation.next(), "a takeover enters the next generation");
        assert_eq!(grant.next_lsn, status.lsn.next(), "the new primary continues the log without a gap");
        assert!(self.disk_queue.is_empty(), "the disks have everything that the guest has seen complete");
        self.unconfirmed.discard_released(self.protocol.released_lsn());
        io.report_event(ReplicaEvent::Replayed(self.machine.icount()));
        let now = io.now();
        self.config.protocol.strategy = self.protocol.strategy();
        let config = self.config.protocol.clone();
        let TakeoverGrant { generation, next_lsn } = *grant;
        let mut protocol = Primary::from_backup(&self.protocol, config, generation, now, next_lsn);
        while let Some((icount, output)) = self.unconfirmed.pop() {
            protocol.hold_output(now, icount, output);
        }
        protocol.resume_at(self.machine.icount());
        let in_flight: BTreeSet<_> = self.in_flight.keys().copied().collect();
        let unlogged_completions = self.in_flight.into_values().flatten().collect();
        let mut primary_loop = PrimaryLoop::new(self.machine, protocol, self.config, now, unlogged_completions);
        primary_loop.shutdown = ShutdownState::after_takeover(self.stop_requested, self.exited);
        let backups = alloc::vec::Vec::from_iter(primary_loop.protocol.backups());
        if backups.is_empty() {
            io.announce_addresses();
        } else {
            // A follower may have taken over again meanwhile, and must then keep the addresses.
            primary_loop.is_announcement_due = true;
            io.set_lease(primary_loop.protocol.lease_expiry());
            // The followers label their disks while this replica does.
            primary_loop.send_messages(io);
        }
        primary_loop.reissue(io, &in_flight);
        io.set_backups(&backups);
        io.open_fences(grant.generation);
        io.report_event(ReplicaEvent::TookOver(grant.generation));
        primary_loop
    }
}

/// Returns the size of the next time slice, given that `steps` of `slice` steps ran in `spent`. A slice
/// that executed few steps is ignored, because its time may have been spent on hashing.
fn next_slice_steps(slice: u64, steps: u64, spent: Duration) -> u64 {
    if spent > SLICE && steps >= slice / 4 {
        (slice / 2).max(*SLICE_STEPS_RANGE.start())
    } else if spent < SLICE / 2 && steps >= slice {
        (slice * 2).min(*SLICE_STEPS_RANGE.end())
    } else {
        slice
    }
}

/// Permission to take over: this replica has won the primary election and replayed its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TakeoverGrant {
    /// The generation (failover number) that was won.
    pub generation: Generation,
    /// Sequence number of the next log record to write.
    pub next_lsn: Lsn,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_size_adapts_to_execution_speed_only() {
        let slow = |slice: u64| next_slice_steps(slice, slice, Duration::from_nanos(slice * 10));
        let fast = |slice: u64| next_slice_steps(slice, slice, Duration::from_nanos(slice / 4));
        let converge = |next_size: &dyn Fn(u64) -> u64, first: u64| (0..20).fold(first, |slice, _| next_size(slice));
        assert_eq!(converge(&slow, 1_000_000), 10_000, "10 ns per step");
        assert_eq!(converge(&fast, 10_000), 320_000, "0.25 ns per step: between half a time slice and a full one");
        assert_eq!(next_slice_steps(80_000, 100, 5 * SLICE), 80_000, "time spent on hashing does not shrink the slice");
        assert_eq!(next_slice_steps(80_000, 100, Duration::from_nanos(10)), 80_000, "a record ended the slice early");
    }
}
