//! The side whose guest talks to the world: solo or primary.
//!
//! Invariants guarded here: nondeterminism enters only through [`Primary::admit`], and what is admitted is applied
//! to the machine at the same icount; effects leave only when the protocol's output gate releases them, solo
//! included. Writes to a *replicated* disk are no outputs: both sides perform them (DESIGN 6).
//!
//! Its concerns are files of their own: what waits for the guest (`inbox`), the digests in its log (`digests`), how it
//! ends (`ending`), how it is given away (`handover`). Here is the turn that joins them.
//!
//! Not here: when an output may leave (`pollux-protocol`), what time it is (`pacer`).

use crate::checkpoints::Checkpoints;
use crate::digests::Digests;
use crate::disks::{DiskMode, Disks};
use crate::ending::Ending;
use crate::handover::Handover;
use crate::inbox::Inbox;
use crate::pacer::{Pacer, Pacing};
use crate::ports::{DiskCompletion, DiskFault, Event, Notice, Ports};
use crate::{EVENTS_PER_STEP_MAX, HaltCause, Next, Outcome, Settings};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use pollux_machine::{Replayable, Stop};
use pollux_protocol::{Command, HostTime, Message, Pace, Primary, Strategy};
use pollux_types::{DiskStatus, DiskStep, Icount, Output, RecordBody, RequestId, SlotId, VirtTime};

/// Host time a run lasts before the world is looked at again.
const SLICE_NS: u64 = 200_000;
/// The same for a native machine, whose every run wakes two processes.
const SLICE_UNEVEN_NS: u64 = 1_000_000;
/// A run never has fewer steps than this, however slow the host.
const SLICE_STEPS_MIN: u64 = 1_000;
/// A slice that took longer than this did not execute all the time, but was held up by the host: a VM that is slowed
/// rests for no more than this.
const SLICE_COUNTED_NS_MAX: u64 = 2_000_000;

/// The live side of the loop.
#[derive(Debug)]
pub struct Live<M> {
    pub(crate) machine: M,
    pub(crate) protocol: Primary,
    pacer: Pacer,
    pub(crate) disks: Disks,
    pub(crate) settings: Settings,
    pub(crate) inbox: Inbox,
    pub(crate) digests: Digests,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) ending: Ending,
    /// How often the guest has begun again, as people know it.
    restarts: u64,
    pub(crate) handover: Handover,
    /// Set while the machine waits for an interrupt; the timer it would wake for.
    idle: Option<Option<VirtTime>>,
    /// An operator wants it to stand still.
    pub(crate) is_paused: bool,
    /// See [`Event::AwaitBackup`].
    awaits_backup: bool,
    /// Where the newest idle wait ended.
    awake_at: Option<Icount>,
    /// A VM that is slowed has run its share until then.
    run_not_before: HostTime,
    /// Somebody needs the machine between two steps: the next run ends with the next one.
    pub(crate) wants_rest: bool,
    /// So much that whoever computes must stop for it.
    pub(crate) must_rest: bool,
}

impl<M: Replayable> Live<M> {
    /// A live side around a machine that has not yet run, or has just been taken over. `adopted` are disk
    /// requests that were finished on this host but whose completion no record tells of.
    pub fn new(
        machine: M,
        protocol: Primary,
        settings: Settings,
        now: HostTime,
        adopted: Vec<DiskCompletion>,
    ) -> Self {
        let pacer = Pacer::new(settings.pacing, now, machine.time());
        // Rule: what is not lockstep stands in the log, for whoever takes the VM over.
        let told = Some(protocol.strategy()).filter(Strategy::is_told);
        Self {
            restarts: machine.restarts(),
            disks: Disks::new(settings.disk_modes.clone()),
            pacer,
            protocol,
            machine,
            digests: Digests::new(settings.digest_every_ns, now),
            checkpoints: Checkpoints::default(),
            run_not_before: now,
            wants_rest: false,
            must_rest: false,
            settings,
            inbox: Inbox::new(adopted, told),
            ending: Ending::default(),
            handover: Handover::default(),
            idle: None,
            is_paused: false,
            awaits_backup: false,
            awake_at: None,
        }
    }

    /// Issues again what the machine has asked for and not been answered: at a start from a snapshot all of
    /// it; at a takeover what this host has not begun itself (`begun`).
    pub fn reissue(&mut self, ports: &mut impl Ports, begun: &BTreeMap<(SlotId, RequestId), ()>) {
        for output in self.machine.pending() {
            match &output {
                Output::Disk(request) if begun.contains_key(&(request.slot, request.request)) => {}
                _ => self.handle_output(ports, output),
            }
        }
    }

    /// One turn of the loop: take events in, admit, run a slice, seal, release.
    pub fn step(&mut self, ports: &mut impl Ports) -> Next {
        let now = ports.now();
        // Ticks first: a process that slept must notice before it takes in what was queued meanwhile.
        self.protocol.handle_tick(now);
        for _ in 0..EVENTS_PER_STEP_MAX {
            let Some(event) = ports.poll_event() else { break };
            self.handle_event(now, event);
        }
        if let Some(outcome) = self.drain_protocol(ports) {
            return Next::Finished(outcome);
        }
        if self.ending.has_ended() {
            return self.wind_down(ports, now);
        }
        self.work_on_checkpoint(ports, now, false);
        if let Some(next) = self.step_handover(ports, now) {
            return next;
        }
        let share = match self.protocol.pace(now) {
            Pace::Wait => return self.waiting(now, [None, None]),
            Pace::Run { share_permille } => u64::from(share_permille.clamp(1, 1000)),
        };
        // Not amid a step, where nobody could copy it or take it over.
        if (self.is_paused || self.awaits_backup) && !self.ending.is_asked() && !self.machine.is_amid() {
            // A new backup joins behind a flush.
            self.protocol.flush(now, self.machine.icount(), self.machine.time());
            return self
                .drain_protocol(ports)
                .map_or_else(|| self.waiting(now, [None, None]), Next::Finished);
        }
        if self.protocol.awaits_log() || self.awaits_checkpoint() {
            return self.waiting(now, [None, None]);
        }
        // Also when an event has ended the rest early: a guest with much traffic is slowed like any other.
        if share < 1000 && now < self.run_not_before {
            return self.waiting(now, [Some(self.run_not_before), None]);
        }
        if let Some(next) = self.leave_idle(now, ports) {
            return next;
        }
        self.admit_waiting(ports);
        let ran_ns = self.run_slice(ports);
        self.protocol.handle_ran(ran_ns.min(SLICE_COUNTED_NS_MAX));
        let now = ports.now();
        if self.ending.has_ended() {
            return self.wind_down(ports, now);
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        if let Some(outcome) = self.drain_protocol(ports) {
            return Next::Finished(outcome);
        }
        // Only then: outputs do not wait for pages to be hashed.
        self.work_on_digest(ports, now);
        if share < 1000 && ran_ns > 0 {
            let counted_ns = ran_ns.min(SLICE_COUNTED_NS_MAX);
            self.run_not_before = now.after(counted_ns * (1000 - share) / share);
            return self.waiting(now, [Some(self.run_not_before), None]);
        }
        Next::Again
    }

    fn handle_event(&mut self, now: HostTime, event: Event) {
        match event {
            Event::Packet { slot, frame } => self.inbox.push_packet(slot, frame),
            Event::DiskDone(done) => {
                self.handover.handle_done(&done);
                if done.status != DiskStatus::Ok {
                    self.give_up_disk(now, done.slot);
                }
                self.inbox.push_completion(done);
            }
            Event::DiskFault { slot, fault: DiskFault::Hangs } => self.give_up_disk(now, slot),
            Event::Console { console, bytes } => self.inbox.push_typed(console, bytes),
            Event::Entropy { slot, request, bytes } => self.inbox.push_entropy(slot, request, bytes),
            Event::Message(from, message) => self.protocol.handle_message(now, from, message),
            Event::LinkBytes(from) => self.protocol.handle_bytes(now, from),
            Event::LinkLost(from) => self.protocol.handle_link_lost(now, from),
            Event::Verdict(generation, verdict) => self.protocol.handle_arbiter(now, generation, verdict),
            Event::Stop => self.ending.ask(),
            Event::HandOver(cause) => self.handover.ask(now, cause),
            Event::Network { reached } => self.protocol.handle_network(now, reached),
            Event::Pause(is_paused) => self.is_paused = is_paused,
            Event::AwaitBackup(awaits_backup) => self.awaits_backup = awaits_backup,
            Event::PowerButton => {
                // Or it could not shut down.
                self.is_paused = false;
                self.inbox.press_power_button();
            }
            Event::Unprotect => self.protocol.release_backup(now),
            Event::MakeRoom => self.protocol.make_room(now),
            Event::Turn => {}
            Event::SumDisk(range) => self.inbox.push_sum(range),
            Event::Strategy(strategy) => self.inbox.push_strategy(strategy),
            Event::Choose(chosen) => self.inbox.push_choice(self.protocol.strategy(), chosen),
        }
    }

    /// Carries out what the protocol has decided.
    pub(crate) fn drain_protocol(&mut self, ports: &mut impl Ports) -> Option<Outcome> {
        let mut outcome = None;
        while let Some(output) = self.protocol.poll_release(ports.now()) {
            match output {
                Output::Disk(request) => {
                    self.handover.handle_begun(request.slot, request.request);
                    ports.submit_disk(request);
                }
                Output::PowerOff { status } => outcome = Some(Outcome::PoweredOff { status }),
                Output::Reset => outcome = Some(Outcome::Reset),
                other => ports.release(other),
            }
        }
        // After the outputs: a message may tell the backup that they have been released.
        self.send_messages(ports);
        while let Some(command) = self.protocol.poll_command() {
            match command {
                Command::Claim(generation) => {
                    ports.hold_fences();
                    ports.claim(generation);
                }
                Command::Joined(_) => {
                    if self.protocol.strategy().is_told() {
                        self.inbox.repeat_strategy(self.protocol.strategy());
                    }
                    ports.end_join(Ok(()));
                }
                Command::JoinEnded(why) => ports.end_join(Err(why)),
                Command::BackupStalled => ports.notice(Notice::BackupStalled),
                // Before the arbiter is asked: the other side may have asked already.
                Command::BackupLost => {
                    self.end_checkpoints();
                    ports.hold_fences();
                    ports.notice(Notice::BackupSuspected);
                }
                Command::WentSolo { generation } => {
                    self.handover.handle_alone();
                    ports.open_fences(generation);
                    ports.notice(Notice::WentSolo(generation));
                }
                Command::Halt(reason) => return Some(Outcome::Halted(HaltCause::Protocol(reason))),
            }
        }
        if outcome.is_some() {
            self.protocol.queue_goodbye();
            self.send_messages(ports);
        }
        outcome
    }

    pub(crate) fn send_messages(&mut self, ports: &mut impl Ports) {
        while let Some((to, message)) = self.protocol.poll_message() {
            // Rule: what is on its way to the world has its lease before somebody hears that it may replace this side.
            if matches!(message, Message::Joined { .. }) {
                ports.set_lease(self.protocol.lease());
            }
            ports.send_message(to, message);
        }
    }

    /// If the machine is idle: either ends the idle wait with a clock entry, or says how long to wait.
    fn leave_idle(&mut self, now: HostTime, ports: &mut impl Ports) -> Option<Next> {
        let wake = self.idle?;
        let timer = wake.is_some_and(|virt| self.pacer.wakes(now, virt));
        if !timer && !self.something_waits() {
            let at = wake.map(|virt| self.pacer.host_time_of(virt));
            let more = self.work_on_digest(ports, now);
            self.protocol.flush(now, self.machine.icount(), self.machine.time());
            return Some(match self.drain_protocol(ports) {
                Some(outcome) => Next::Finished(outcome),
                None if more => Next::Again,
                None => self.waiting(now, [at, self.digest_at()]),
            });
        }
        let clock = self.pacer.idle_end(now, self.machine.time(), if timer { wake } else { None });
        self.admit(ports, RecordBody::Input(clock));
        self.idle = None;
        self.awake_at = Some(self.machine.icount());
        None
    }

    /// Whether events may be delivered where the machine stands. Where it was idle it waited for them. A program that
    /// computes takes no steps, and would never reach the end of an epoch.
    pub(crate) fn may_deliver(&self) -> bool {
        let at = self.machine.icount();
        !self.machine.preemption().is_some_and(|preemption| preemption.is_busy())
            && (self.protocol.strategy().delivers_at(at)
                || self.awake_at == Some(at)
                || self.machine.is_amid())
    }

    /// The one way in: the protocol logs it, the machine applies it, here and now.
    pub(crate) fn admit(&mut self, ports: &mut impl Ports, body: RecordBody) {
        let record = self.protocol.admit(self.machine.icount(), body);
        ports.record(&record, None);
        if let RecordBody::Input(input) = &record.body {
            self.machine.apply(input);
        }
    }

    /// Runs about a slice; stops early after an output that somebody waits for. Returns host nanoseconds spent.
    fn run_slice(&mut self, ports: &mut impl Ports) -> u64 {
        if self.ending.has_ended() {
            return 0;
        }
        let began = ports.now();
        if self.may_deliver()
            && let Some(clock) =
                self.pacer.poll_adjustment(began, self.machine.time(), self.machine.preemption().is_some())
        {
            self.admit(ports, RecordBody::Input(clock));
        }
        let must_rest = core::mem::take(&mut self.must_rest);
        if self.may_deliver() && self.cut_step(ports, must_rest) && must_rest {
            // Whoever needs the machine between two steps has it now.
            return 0;
        }
        let from = self.machine.icount();
        let slice_ns = if self.machine.preemption().is_some() { SLICE_UNEVEN_NS } else { SLICE_NS };
        let steps = self.pacer.steps_in(slice_ns).max(SLICE_STEPS_MIN);
        let slice = from.after(if core::mem::take(&mut self.wants_rest) { 1 } else { steps });
        let slice = self.digest_icount().map_or(slice, |at| at.clamp(from.after(1), slice));
        let until = self.protocol.strategy().runs_to(from, slice);
        loop {
            let stop = self.machine.run(until);
            let mut urgent = false;
            while let Some(output) = self.machine.take_output() {
                urgent |=
                    matches!(output, Output::Packet { .. } | Output::Disk(_) | Output::EntropyWanted { .. });
                urgent |=
                    matches!(&output, Output::Console { console, bytes } if ports.overhear(*console, bytes));
                self.handle_output(ports, output);
            }
            match stop {
                // A few steps can say a great deal: a full gate ends the slice.
                Stop::Output if !urgent && self.protocol.pace(began) != Pace::Wait => continue,
                Stop::Idle { wake } => self.idle = Some(wake),
                Stop::Halted => self.ending.end(),
                Stop::Output | Stop::Until => {}
            }
            break;
        }
        if self.machine.restarts() != self.restarts {
            self.restarts = self.machine.restarts();
            ports.notice(Notice::Restarted(self.restarts));
        }
        let spent = ports.now().0.saturating_sub(began.0);
        self.pacer.handle_sample(self.machine.icount().since(from), spent);
        spent
    }

    /// Stops whoever computes amid a step, if the machine says that it is time. What that has come to enters in pieces, over
    /// several turns if it is large; the machine stands still meanwhile.
    fn cut_step(&mut self, ports: &mut impl Ports, must_rest: bool) -> bool {
        let mut is_cut = false;
        while let Some(piece) =
            self.machine.preemption_mut().and_then(|preemption| preemption.interrupt(must_rest))
        {
            self.admit(ports, RecordBody::Input(piece));
            is_cut = true;
        }
        is_cut
    }

    /// What the machine says goes into the gate, except what both sides do for themselves.
    fn handle_output(&mut self, ports: &mut impl Ports, output: Output) {
        match output {
            Output::Disk(request) if self.disks.mode(request.slot) == DiskMode::Replicated => {
                self.note_step(|| DiskStep::Request(request.clone()));
                ports.submit_disk(request);
            }
            // Asking this host for random bytes tells nobody anything; the answer is logged.
            Output::EntropyWanted { .. } => ports.release(output),
            Output::PowerOff { .. } | Output::Reset => {
                self.ending.end();
                self.protocol.hold(ports.now(), self.machine.icount(), output);
            }
            other => self.protocol.hold(ports.now(), self.machine.icount(), other),
        }
    }

    /// Waits until the protocol wants to be asked, or for what the present state waits for (only that: a deadline at
    /// which this state does nothing would be found expired over and over).
    pub(crate) fn waiting(&self, now: HostTime, for_what: [Option<HostTime>; 2]) -> Next {
        let at = for_what.into_iter().chain([self.protocol.next_timeout()]).flatten().min();
        Next::WaitUntil(at.unwrap_or(HostTime(now.0 + 50_000_000)).max(HostTime(now.0 + 1)))
    }

    /// The guest's measured speed in steps per second.
    #[must_use]
    pub fn steps_per_s(&self) -> u64 {
        self.pacer.steps_per_s()
    }

    /// Where the machine is.
    #[must_use]
    pub fn position(&self) -> (Icount, VirtTime) {
        (self.machine.icount(), self.machine.time())
    }

    /// Whether virtual time follows the host.
    #[must_use]
    pub fn pacing(&self) -> Pacing {
        self.settings.pacing
    }
}
