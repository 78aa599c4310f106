//! Implements the host interfaces of the replication loop in virtual time, for one loop iteration.
//!
//! Each clock read, side effect and machine step advances virtual time. A process that is killed during an
//! iteration has no further side effects.

use crate::check::Failure;
use crate::check::lease::LeaseChecker;
use crate::check::mutual_exclusion::ExclusionChecker;
use crate::exchange::TakeoverCheck;
use crate::fault::{Direction, HOST_NAMES, HostId, TimeBase, host_of};
use crate::machines::fingerprint;
use crate::pairing::ArbiterRequest;
use crate::simulation::{SimEvent, Simulation};
use pollux_codec::message::WireMessage;
use pollux_protocol::{ClaimResult, GoodbyeReason, JoinFailure, Message, Successor};
use pollux_replication::fence::Fence;
use pollux_replication::{Event, HostIo, HostTime, PeerId, ReplicaEvent};
use pollux_types::{
    CheckpointPart, Digest, DiskRequest, Generation, Icount, LinkToken, Output, PrimaryIdentity, Record,
};

/// Cost of one clock read.
const CLOCK_READ_NS: u64 = 50;
/// How long a host tries to exchange full frames with the store before it claims, in failure timeouts.
const FRAME_CHECK_TIMEOUTS: u64 = 3;
/// Cost of one side effect.
const EFFECT_NS: u64 = 500;

/// Host interfaces for one iteration of a host's replication loop.
pub(crate) struct SimIo<'a> {
    pub(crate) sim: &'a mut Simulation,
    pub(crate) host_id: HostId,
    /// Time spent outside machine execution.
    spent_ns: u64,
    /// Time spent stalled.
    stalled_ns: u64,
    steps_before: u64,
    /// Outputs released in this iteration.
    pub(crate) released_outputs: usize,
    /// Lease expiry set in this iteration.
    pub(crate) lease_expiry: HostTime,
    /// The process was killed in this iteration.
    pub(crate) killed: bool,
    pub(crate) failure: Option<Failure>,
}

impl<'a> SimIo<'a> {
    pub(crate) fn new(sim: &'a mut Simulation, host_id: HostId) -> Self {
        let steps_before = sim.hosts[host_id].trace.borrow().steps;
        let spent_ns = sim.hosts[host_id].random.between(500, 3_000);
        let lease = HostTime(0);
        Self {
            sim,
            host_id,
            spent_ns,
            stalled_ns: 0,
            steps_before,
            released_outputs: 0,
            lease_expiry: lease,
            killed: false,
            failure: None,
        }
    }

    /// Returns the current simulation time, including the time spent in this iteration.
    pub(crate) fn now_ns(&self) -> u64 {
        let host = &self.sim.hosts[self.host_id];
        let steps = host.trace.borrow().steps - self.steps_before;
        let slow_factor = if self.sim.now < host.slow_until_ns { host.slow_factor } else { 1 };
        self.sim.now
            + self.stalled_ns
            + (self.spent_ns + steps * self.sim.plan.ns_per_kstep[self.host_id] / 1000) * slow_factor
    }

    /// Charges `ns` of additional work to this iteration.
    pub(crate) fn spend(&mut self, ns: u64) {
        self.spent_ns += ns;
    }

    /// Accounts for one side effect. Returns false if the process has been killed.
    fn begin_effect(&mut self) -> bool {
        self.spent_ns += EFFECT_NS;
        match &mut self.sim.hosts[self.host_id].effects_until_crash {
            Some(0) => self.killed = true,
            Some(left) => *left -= 1,
            None => {}
        }
        !self.killed
    }

    fn log(&mut self, description: std::fmt::Arguments<'_>) {
        let at = self.now_ns();
        self.sim.timeline.log(at, HOST_NAMES[self.host_id], description);
    }

    fn check_lease(&mut self) {
        if let Err(failure) = self.sim.hosts[self.host_id].lease_checker.handle_release(self.host_id) {
            self.failure.get_or_insert(failure);
        }
    }

    /// Applies a pending mid-iteration stall. Later side effects are delayed, and the process sees events
    /// from the stall period in its next iteration.
    fn maybe_stall(&mut self) {
        match &mut self.sim.hosts[self.host_id].pending_stall {
            Some((0, for_ns)) => {
                self.stalled_ns += *for_ns;
                self.sim.hosts[self.host_id].pending_stall = None;
                self.log(format_args!("stalled during an iteration"));
            }
            Some((reads, _)) => *reads -= 1,
            None => {}
        }
    }

    fn release_packet(&mut self, frame: &[u8]) {
        let at = self.now_ns();
        self.sim.net.learn(at, self.host_id);
        for arrival in self.sim.net.arrivals(at, self.host_id) {
            self.sim.schedule(arrival, SimEvent::ToClient(frame.to_vec()));
        }
    }

    fn update_fence(&mut self, change: fn(&mut Fence)) {
        change(&mut self.sim.hosts[self.host_id].disk.fence);
        let at = self.now_ns();
        self.sim.schedule(at, SimEvent::Disk(self.host_id));
    }
}

impl HostIo for SimIo<'_> {
    fn now(&mut self) -> HostTime {
        self.spent_ns += CLOCK_READ_NS;
        self.maybe_stall();
        let at = self.now_ns();
        let host = &mut self.sim.hosts[self.host_id];
        let now = host.clock.read(at);
        host.lease_checker.handle_clock_read(now);
        now
    }

    fn poll_event(&mut self) -> Option<Event> {
        let host = &mut self.sim.hosts[self.host_id];
        let event = host.inbox.pop_front();
        match event {
            Some(Event::ClaimResult(generation, ClaimResult::Won)) => host.lease_checker.handle_won(generation),
            Some(Event::Message(from, ref message)) => {
                host.history.first_message_at.get_or_insert(self.sim.stats.iterations);
                host.lease_checker.handle_received(from, message);
                if matches!(message, Message::Joined { .. }) {
                    host.history.joined_at.get_or_insert(self.sim.stats.iterations);
                }
                let is_dismissal = matches!(message, Message::Goodbye { reason: GoodbyeReason::Leaving, .. });
                // A backup that has already tried to become primary ignores the dismissal, and the election decides.
                host.history.was_dismissed |= is_dismissal && host.is_backup && !host.history.claimed_as_backup;
            }
            Some(Event::Stop) => host.history.won_before_stop |= host.lease_checker.has_won(),
            _ => {}
        }
        event
    }

    fn send_message(&mut self, to: PeerId, message: Message) {
        if !self.begin_effect() {
            return;
        }
        let direction = Direction { from: self.host_id, to: host_of(to) };
        let at = self.now_ns();
        let copies = self.sim.links[direction].copies_to_send(at, &message);
        if !matches!(message, Message::Heartbeat { .. } | Message::Ack { .. }) || copies != 1 {
            self.log(format_args!("sends {} (x{copies})", describe_message(&message)));
        }
        self.sim.hosts[self.host_id].lease_checker.handle_sent(to, &message);
        if matches!(message, Message::Joined { .. }) {
            self.sim.hosts[self.host_id].peer = Some(direction.to);
            self.sim.joins += 1;
            if self.sim.joins == 1 {
                self.sim.schedule_faults(TimeBase::Joined);
            }
        }
        let is_end = matches!(message, Message::Goodbye { reason: GoodbyeReason::Ended, .. });
        if is_end && self.sim.hosts[self.host_id].history.stop_requested {
            self.sim.hosts[direction.to].history.was_told_of_stop = true;
        }
        let wire = WireMessage::Protocol(message);
        for _ in 0..copies {
            self.sim.send_wire(at, direction, &wire);
        }
    }

    fn emit_output(&mut self, output: Output) {
        if let Output::EntropyWanted { slot, request, len } = output {
            if self.begin_effect() {
                let at = self.now_ns();
                let host = &mut self.sim.hosts[self.host_id];
                let bytes = (0..len).map(|_| host.random.next() as u8).collect();
                let event = Event::Entropy { slot, request, bytes };
                self.sim.schedule(at + 2_000, SimEvent::Deliver(self.host_id, event));
            }
            return;
        }
        if !self.begin_effect() {
            return;
        }
        let Some(hash) = fingerprint(&output) else { return };
        self.check_lease();
        let host = &mut self.sim.hosts[self.host_id];
        if let Err(failure) = host.lease_checker.handle_output(self.host_id, &host.trace.borrow().outputs, hash) {
            self.failure.get_or_insert(failure);
        }
        self.released_outputs += 1;
        let number = self.sim.checks.outputs.handle_release(self.host_id, hash);
        self.log(format_args!("releases output {number}: {hash:016x}"));
        if let Output::Packet { frame, .. } = output {
            self.release_packet(&frame);
        }
    }

    fn submit_disk(&mut self, request: DiskRequest) {
        if self.begin_effect() {
            // A request to a shared disk is externally visible, so it needs a valid lease like any output.
            if self.sim.plan.shared_disk {
                self.check_lease();
            }
            let at = self.now_ns();
            self.sim.hosts[self.host_id].disk.submit(request);
            self.sim.schedule(at, SimEvent::Disk(self.host_id));
        }
    }

    fn claim(&mut self, generation: Generation) {
        let host = &mut self.sim.hosts[self.host_id];
        host.lease_checker.handle_claim(generation);
        host.history.claimed_as_backup |= host.is_backup;
        if let Err(failure) = ExclusionChecker::handle_claim(self.host_id, host.is_backup, &host.history) {
            self.failure.get_or_insert(failure);
        }
        if self.begin_effect() {
            self.log(format_args!("claims generation {generation}"));
            let now = self.now_ns();
            // A claim follows an exchange of full frames with the store, or its timeout.
            let check_ends_ns = now + FRAME_CHECK_TIMEOUTS * self.sim.plan.failure_timeout_ns;
            let at = self.sim.hosts[self.host_id].loses_frames_until_ns.clamp(now, check_ends_ns);
            let arrival = self.sim.store.arrival_ns(at, self.host_id);
            let host = &self.sim.hosts[self.host_id];
            let predecessor = host.known_holders.range(..generation.0).next_back().map(|(_, holder)| holder.clone());
            let process = host.process_id(self.host_id);
            let is_start = false;
            let request = ArbiterRequest::Claim { generation, predecessor, is_start };
            self.sim.schedule(arrival, SimEvent::ArbiterRequest(process, request));
        }
    }

    fn hold_fences(&mut self) {
        self.update_fence(Fence::hold);
    }

    fn open_fences(&mut self, _generation: Generation) {
        // The replication loop waits until the disks have their label.
        self.spent_ns += self.sim.hosts[self.host_id].disk.label_latency_ns(self.now_ns());
        self.update_fence(Fence::open);
        self.sim.stats.takeovers[self.host_id] += 1;
        self.sim.last_primary = self.host_id;
    }

    fn label_disks(&mut self, _generation: Generation) {}

    fn set_lease(&mut self, until: HostTime) {
        self.lease_expiry = until;
        self.sim.hosts[self.host_id].disk.set_lease(until);
    }

    fn finish_join(&mut self, result: Result<(), JoinFailure>) {
        match result {
            Ok(()) => self.log(format_args!("the VM has a new backup")),
            Err(reason) => self.log(format_args!("the new backup's join failed: {reason}")),
        }
    }

    fn can_become_backup(&self) -> bool {
        true
    }

    fn prepare_takeover(&mut self, successor: PeerId, other: Option<PeerId>) {
        let direction = Direction { from: self.host_id, to: host_of(successor) };
        if self.begin_effect() && self.sim.links[direction].sender_open {
            let at = self.now_ns();
            let arrival = self.sim.links[direction].arrival_ns(at);
            let check = TakeoverCheck { connection: self.sim.links.connection(direction), other: other.map(host_of) };
            self.sim.schedule(arrival, SimEvent::TakeoverCheck(check));
        }
    }

    fn adopt_link(&mut self, link: LinkToken) -> Option<PeerId> {
        self.sim.adopt_spare_link(self.host_id, link)
    }

    fn identity(&mut self) -> PrimaryIdentity {
        let holder = self.sim.hosts[self.host_id].process_id(self.host_id).name();
        self.sim.checks.digests.handle_offer(self.host_id, &holder);
        PrimaryIdentity { holder, branch: 0 }
    }

    fn expect_successor(&mut self, successor: &PrimaryIdentity) {
        let process = self.sim.hosts[self.host_id].process_id(self.host_id);
        self.sim.store.successors.insert(process, successor.holder.clone());
    }

    fn follow_successor(&mut self, generation: Generation, successor: &Successor) -> bool {
        let at = self.now_ns();
        if !self.sim.plan.shared_disk && !self.sim.hosts[self.host_id].disk.takes_writes(at) {
            self.log(format_args!("cannot label its disk"));
            self.sim.hosts[self.host_id].disk.failed = true;
            return false;
        }
        self.log(format_args!("follows its successor into generation {generation}"));
        let now = self.now();
        let primary = host_of(successor.id);
        self.sim.stats.exchanges += 1;
        self.sim.net.forget(self.host_id);
        self.sim.cancel_pairing(self.host_id);
        for direction in self.sim.links.directions_from(self.host_id) {
            if direction.to != primary {
                self.sim.close_link(direction);
            }
        }
        let host = &mut self.sim.hosts[self.host_id];
        host.known_holders.insert(generation.0, successor.identity.holder.clone());
        host.peer = Some(primary);
        host.lease_checker = LeaseChecker::new(self.sim.plan.failure_timeout_ns, now);
        host.history.claimed_as_backup = false;
        self.sim.checks.digests.handle_follow(self.host_id, primary, &successor.identity.holder, generation);
        self.sim.checks.outputs.handle_join(self.host_id, self.host_id, host.trace.clone());
        true
    }

    fn announce_addresses(&mut self) {
        if self.begin_effect() {
            let at = self.now_ns();
            self.sim.net.learn(at, self.host_id);
        }
    }

    fn append_to_recording(&mut self, _record: &Record, _read: Option<&[u8]>) {}

    fn report_event(&mut self, event: ReplicaEvent) {
        self.sim.stats.kept_backups += u64::from(matches!(event, ReplicaEvent::KeptBackups(_)));
        if let ReplicaEvent::ClaimWon(generation) = event {
            let holder = self.sim.hosts[self.host_id].process_id(self.host_id).name();
            self.sim.checks.digests.handle_win(&holder, generation);
        }
        let at = self.now_ns();
        if let Err(failure) = self.sim.checks.replay.handle_event(at, &event) {
            self.failure.get_or_insert(failure);
        }
        if !matches!(event, ReplicaEvent::DigestMatched(_)) {
            self.log(format_args!("{event:?}"));
        }
    }

    fn on_digest(&mut self, icount: Icount, digest: &Digest) {
        let host = &self.sim.hosts[self.host_id];
        let primary = if host.is_backup { host.peer } else { None };
        let result = self.sim.checks.digests.record_digest(self.host_id, primary, icount, digest);
        if let Err(failure) = result {
            self.failure.get_or_insert(failure);
        }
    }
}

/// Formats a message for the timeline.
pub(crate) fn describe_message(message: &Message) -> String {
    match message {
        Message::Records { generation, released, records } => {
            let range = (records.first().map_or(0, |r| r.lsn.0), records.last().map_or(0, |r| r.lsn.0));
            format!("records {}..={} of generation {generation}, released {released}", range.0, range.1)
        }
        Message::Checkpoint { generation, lsn, part, .. } => {
            let description = match part {
                CheckpointPart::Disks(steps) => format!("{} disk requests", steps.len()),
                CheckpointPart::Machine(bytes) => format!("{} bytes", bytes.len()),
                CheckpointPart::Outputs(outputs) => format!("{} outputs", outputs.len()),
                CheckpointPart::End => "end".into(),
            };
            format!("checkpoint after {lsn}, generation {generation}: {description}")
        }
        Message::CheckpointAck { generation, parts } => format!("{parts} parts received, generation {generation}"),
        Message::Ack { generation, received, executed, .. } => {
            format!("ack of {received}, executed {executed}, generation {generation}")
        }
        Message::Heartbeat { generation } => format!("heartbeat of generation {generation}"),
        Message::Network { generation, reachable } => {
            format!("client network reachable: {reachable}, generation {generation}")
        }
        Message::Joined { generation, last } => format!("joined in generation {generation} at {last}"),
        Message::ExchangeRequest { generation, last, .. } => {
            format!("exchange request of generation {generation} at {last}")
        }
        Message::ExchangeOffer { generation, .. } => format!("exchange offer of generation {generation}"),
        Message::Follow { successor, .. } => format!("follow {}", successor.holder),
        Message::Following { generation } => format!("following after generation {generation}"),
        Message::DiskLatency { request_ns, .. } => format!("disk latency of {request_ns} ns"),
        Message::Computing { .. } => "computing".into(),
        Message::Retain { generation } => format!("retain after generation {generation}"),
        Message::Handover { generation, last } => format!("handover of generation {generation} at {last}"),
        Message::Goodbye { generation, reason } => format!("goodbye of generation {generation}: {reason:?}"),
    }
}
