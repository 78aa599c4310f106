//! Implements the host interfaces of the replication loop in virtual time, for one loop iteration.
//!
//! Each clock read, side effect and machine step advances virtual time. A process that is killed during an
//! iteration has no further side effects.

use crate::check::Failure;
use crate::check::exclusive::ExclusionChecker;
use crate::fault::{Direction, HostId, NAMES, TimeBase, host_of};
use crate::machines::fingerprint;
use crate::pairing::ArbiterRequest;
use crate::world::{SimEvent, World};
use pollux_protocol::{ClaimResult, GoodbyeReason, JoinFailure, Message};
use pollux_replica::fence::Fence;
use pollux_replica::{Event, HostIo, HostTime, PeerId, ReplicaEvent, wire};
use pollux_types::{CheckpointPart, Digest, DiskRequest, Generation, Icount, Output, Record};

/// Cost of one clock read.
const CLOCK_READ_NS: u64 = 50;
/// Cost of one side effect.
const EFFECT_NS: u64 = 500;

/// Host interfaces for one iteration of a host's replication loop.
pub(crate) struct SimIo<'a> {
    pub(crate) world: &'a mut World,
    pub(crate) host_id: HostId,
    /// Time spent outside machine execution.
    spent_ns: u64,
    /// Time spent stalled.
    stalled_ns: u64,
    steps_before: u64,
    /// Outputs released in this iteration.
    pub(crate) released: usize,
    /// Lease expiry set in this iteration.
    pub(crate) lease: HostTime,
    /// The process was killed in this iteration.
    pub(crate) killed: bool,
    pub(crate) failure: Option<Failure>,
}

impl<'a> SimIo<'a> {
    pub(crate) fn new(world: &'a mut World, host_id: HostId) -> Self {
        let steps_before = world.hosts[host_id].trace.borrow().steps;
        let spent_ns = world.hosts[host_id].random.between(500, 3_000);
        let lease = HostTime(0);
        Self { world, host_id, spent_ns, stalled_ns: 0, steps_before, released: 0, lease, killed: false, failure: None }
    }

    /// Returns the current world time.
    pub(crate) fn at_ns(&self) -> u64 {
        let host = &self.world.hosts[self.host_id];
        let steps = host.trace.borrow().steps - self.steps_before;
        let slow = if self.world.now < host.slow_until_ns { host.slow_factor } else { 1 };
        self.world.now
            + self.stalled_ns
            + (self.spent_ns + steps * self.world.plan.ns_per_kstep[self.host_id] / 1000) * slow
    }

    /// Charges `ns` of additional work to this iteration.
    pub(crate) fn spend(&mut self, ns: u64) {
        self.spent_ns += ns;
    }

    /// Accounts for one side effect. Returns false if the process has been killed.
    fn begin_effect(&mut self) -> bool {
        self.spent_ns += EFFECT_NS;
        match &mut self.world.hosts[self.host_id].effects_left {
            Some(0) => self.killed = true,
            Some(left) => *left -= 1,
            None => {}
        }
        !self.killed
    }

    fn log(&mut self, description: std::fmt::Arguments<'_>) {
        let at = self.at_ns();
        self.world.timeline.log(at, NAMES[self.host_id], description);
    }

    fn check_lease(&mut self) {
        if let Err(failure) = self.world.hosts[self.host_id].lease_checker.handle_release(self.host_id) {
            self.failure.get_or_insert(failure);
        }
    }

    /// Applies a pending mid-iteration stall. Later side effects are delayed, and the process sees events
    /// from the stall period in its next iteration.
    fn maybe_stall(&mut self) {
        match &mut self.world.hosts[self.host_id].pending_stall {
            Some((0, for_ns)) => {
                self.stalled_ns += *for_ns;
                self.world.hosts[self.host_id].pending_stall = None;
                self.log(format_args!("stalled during an iteration"));
            }
            Some((reads, _)) => *reads -= 1,
            None => {}
        }
    }

    fn release_packet(&mut self, frame: &[u8]) {
        let at = self.at_ns();
        self.world.net.learn(at, self.host_id);
        for arrival in self.world.net.arrivals(at, self.host_id) {
            self.world.schedule(arrival, SimEvent::ToClient(frame.to_vec()));
        }
    }

    fn fence(&mut self, change: fn(&mut Fence)) {
        change(&mut self.world.hosts[self.host_id].disk.fence);
        let at = self.at_ns();
        self.world.schedule(at, SimEvent::Disk(self.host_id));
    }
}

impl HostIo for SimIo<'_> {
    fn should_replay_ahead(&mut self, _: u64) -> bool {
        self.world.plan.backup_may_replay_at(self.at_ns())
    }

    fn now(&mut self) -> HostTime {
        self.spent_ns += CLOCK_READ_NS;
        self.maybe_stall();
        let at = self.at_ns();
        let host = &mut self.world.hosts[self.host_id];
        let now = host.clock.read(at);
        if !host.is_backup {
            host.lease_checker.handle_clock_read(now);
        }
        now
    }

    fn poll_event(&mut self) -> Option<Event> {
        let host = &mut self.world.hosts[self.host_id];
        let event = host.inbox.pop_front();
        match event {
            Some(Event::ClaimResult(_, ClaimResult::Won)) => host.lease_checker.handle_won(),
            Some(Event::Message(from, ref message)) => {
                host.history.first_message_at.get_or_insert(self.world.stats.iterations);
                if host.peer == Some(host_of(from)) {
                    host.lease_checker.handle_received(message);
                }
                if matches!(message, Message::Joined { .. }) {
                    host.history.joined_at.get_or_insert(self.world.stats.iterations);
                }
                let is_release = matches!(message, Message::Goodbye { reason: GoodbyeReason::Leaving, .. });
                // A backup that has already claimed continues, and the arbiter decides.
                host.history.released |= is_release && host.is_backup && !host.lease_checker.has_claimed();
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
        let at = self.at_ns();
        let copies = self.world.links[direction].copies(at, &message);
        if !matches!(message, Message::Heartbeat { .. } | Message::Ack { .. }) || copies != 1 {
            self.log(format_args!("sends {} (x{copies})", summarize(&message)));
        }
        let joined = matches!(message, Message::Joined { .. });
        // Messages to a backup that is still joining do not affect the lease.
        if joined || self.world.hosts[self.host_id].peer == Some(direction.to) {
            self.world.hosts[self.host_id].lease_checker.handle_sent(&message);
        }
        if joined {
            self.world.hosts[self.host_id].peer = Some(direction.to);
            self.world.joins += 1;
            if self.world.joins == 1 {
                self.world.schedule_faults(TimeBase::Joined);
            }
        }
        let wire = wire::to_wire(message);
        for _ in 0..copies {
            self.world.send_wire(at, direction, &wire);
        }
    }

    fn emit_output(&mut self, output: Output) {
        if let Output::EntropyWanted { slot, request, len } = output {
            if self.begin_effect() {
                let at = self.at_ns();
                let host = &mut self.world.hosts[self.host_id];
                let bytes = (0..len).map(|_| host.random.next() as u8).collect();
                let event = Event::Entropy { slot, request, bytes };
                self.world.schedule(at + 2_000, SimEvent::Deliver(self.host_id, event));
            }
            return;
        }
        if !self.begin_effect() {
            return;
        }
        let Some(hash) = fingerprint(&output) else { return };
        self.check_lease();
        let host = &mut self.world.hosts[self.host_id];
        if let Err(failure) = host.lease_checker.handle_output(self.host_id, &host.trace.borrow().outputs, hash) {
            self.failure.get_or_insert(failure);
        }
        self.released += 1;
        let number = self.world.checks.outputs.handle_release(self.host_id, hash);
        self.log(format_args!("releases output {number}: {hash:016x}"));
        if let Output::Packet { frame, .. } = output {
            self.release_packet(&frame);
        }
    }

    fn submit_disk(&mut self, request: DiskRequest) {
        if self.begin_effect() {
            // A request to a shared disk is an output.
            if self.world.plan.shared_disk {
                self.check_lease();
            }
            let at = self.at_ns();
            self.world.hosts[self.host_id].disk.submit(request);
            self.world.schedule(at, SimEvent::Disk(self.host_id));
        }
    }

    fn claim(&mut self, generation: Generation) {
        let host = &mut self.world.hosts[self.host_id];
        host.lease_checker.handle_claim();
        if let Err(failure) = ExclusionChecker::handle_claim(self.host_id, host.is_backup, &host.history) {
            self.failure.get_or_insert(failure);
        }
        if self.begin_effect() {
            self.log(format_args!("claims generation {generation}"));
            let at = self.at_ns();
            let arrival = self.world.storage.arrival_ns(at, self.host_id);
            let host = &self.world.hosts[self.host_id];
            let after = host.known_holders.range(..generation.0).next_back().map(|(_, holder)| holder.clone());
            let (process, starts) = (host.process(self.host_id), false);
            let question = ArbiterRequest::Claim { generation, after, is_start: starts };
            self.world.schedule(arrival, SimEvent::ArbiterRequest(process, question));
        }
    }

    fn hold_fences(&mut self) {
        self.fence(Fence::hold);
    }

    fn open_fences(&mut self, _generation: Generation) {
        self.fence(Fence::open);
        self.world.stats.takeovers[self.host_id] += 1;
        self.world.last_primary = self.host_id;
    }

    fn label_disks(&mut self, _generation: Generation) {}

    fn set_lease(&mut self, until: HostTime) {
        self.lease = until;
        self.world.hosts[self.host_id].disk.set_lease(until);
    }

    fn finish_join(&mut self, result: Result<(), JoinFailure>) {
        match result {
            Ok(()) => self.log(format_args!("the VM has a new backup")),
            Err(reason) => self.log(format_args!("the new backup failed to join: {reason}")),
        }
    }

    fn announce_addresses(&mut self) {
        if self.begin_effect() {
            let at = self.at_ns();
            self.world.net.learn(at, self.host_id);
        }
    }

    fn append_to_recording(&mut self, _record: &Record, _read: Option<&[u8]>) {}

    fn report_event(&mut self, notice: ReplicaEvent) {
        if !matches!(notice, ReplicaEvent::DigestMatched(_)) {
            self.log(format_args!("{notice:?}"));
        }
    }

    fn on_digest(&mut self, icount: Icount, digest: &Digest) {
        let host = &self.world.hosts[self.host_id];
        let primary = host.peer.filter(|_| host.is_backup);
        let result = self.world.checks.digests.handle(self.host_id, primary, icount, digest);
        if let Err(failure) = result {
            self.failure.get_or_insert(failure);
        }
    }
}

/// Formats a message for the timeline.
pub(crate) fn summarize(message: &Message) -> String {
    match message {
        Message::Records { generation, released, records } => {
            let range = (records.first().map_or(0, |r| r.lsn.0), records.last().map_or(0, |r| r.lsn.0));
            format!("records {}..={} of generation {generation}, released {released}", range.0, range.1)
        }
        Message::Checkpoint { generation, lsn, part, .. } => {
            let description = match part {
                CheckpointPart::Disks(steps) => format!("{} disk requests", steps.len()),
                CheckpointPart::Machine(bytes) => format!("{} bytes", bytes.len()),
                CheckpointPart::End => "end".into(),
            };
            format!("checkpoint after {lsn}, generation {generation}: {description}")
        }
        Message::CheckpointAck { generation, parts } => format!("{parts} parts received, generation {generation}"),
        Message::Ack { generation, received, executed, .. } => {
            format!("ack of {received}, executed {executed}, generation {generation}")
        }
        Message::Heartbeat { generation } => format!("heartbeat of generation {generation}"),
        Message::Network { generation, reachable } => format!("network of generation {generation}: {reachable}"),
        Message::Joined { generation, last } => format!("joined in generation {generation} at {last}"),
        Message::Handover { generation, last } => format!("handover of generation {generation} at {last}"),
        Message::Goodbye { generation, reason } => format!("goodbye of generation {generation}: {reason:?}"),
    }
}
