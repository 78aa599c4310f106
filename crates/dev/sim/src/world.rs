//! The simulated world: hosts, networks, the arbiter and the event queue. Virtual time jumps from one event
//! to the next, and simultaneous events run in scheduling order.
//!
//! Hosts are identified by index. Pairs can change; [`Host::peer`] holds the current peer.
//!
//! Invariant: all randomness derives from the plan's seed and all collections are ordered, so a plan has
//! exactly one execution.

use crate::check::Failure;
use crate::check::digests::DigestChecker;
use crate::check::exclusive::ExclusionChecker;
use crate::check::lease::SharedDiskChecker;
use crate::check::linearizability::History;
use crate::check::outputs::OutputChecker;
use crate::check::rules::{EVENTUALLY_PROTECTED, JOIN_HOLDS_NO_OUTPUT, RESTART_AFTER_EXIT};
use crate::check::termination::{FinalHostState, FinalState, Halt, ProcessState};
use crate::client::Client;
use crate::deploy::{ProcessConfig, idle_host};
use crate::fault::{HostId, NAMES, TimeBase};
use crate::host::Host;
use crate::host_io::SimIo;
use crate::image::Image;
use crate::links::{Connection, Links};
use crate::net::ClientNetwork;
use crate::pairing::{ArbiterRequest, PairingStep};
use crate::plan::{MS, Plan};
use crate::random::Rng;
use crate::storage::{ArbiterStore, Process};
use crate::timeline::Timeline;
use pollux_protocol::shutdown::{ExitKind, ReplicaRole, generation_to_retire};
use pollux_protocol::{ClaimResult, Role};
use pollux_replica::{DiskCompletion, Event, NextStep, Outcome, Replicator};
use pollux_types::Generation;
use std::collections::BTreeMap;

/// A run that schedules more events than this is considered stuck.
const MAX_EVENTS: u64 = 5_000_000;
/// Interval at which a fenced shared disk checks for a new lease.
const FENCE_POLL_INTERVAL_NS: u64 = 5 * MS;
/// Time allowed for the clients' final readback.
const READBACK_TIMEOUT_NS: u64 = 1_500 * MS;
/// Time allowed for the VM to get a backup after the faults stop.
const REPROTECT_TIMEOUT_NS: u64 = 6_000 * MS;

/// An entry in the event queue.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// Runs an iteration of the host's replication loop, unless the sequence number is stale.
    Iteration(HostId, u64),
    /// Bytes arrive at the receiver's end of a link.
    LinkBytes(Connection, Vec<u8>),
    /// A connection close reaches the receiver.
    LinkClosed(Connection),
    /// A frame arrives at a host.
    ToGuest(HostId, Vec<u8>),
    /// A frame arrives at the clients.
    ToClient(Vec<u8>),
    /// A client sends its next request, or retries the one with the given number.
    Client(usize, u64),
    /// An event for a host's replication loop.
    Deliver(HostId, Event),
    /// A host's disk polls its queue.
    Disk(HostId),
    /// A host's disk has finished a request.
    DiskDone(HostId, DiskCompletion),
    /// A request from a process reaches the arbiter.
    ArbiterRequest(Process, ArbiterRequest),
    /// Resumes the handshake with the given session ID on a host.
    Pairing(HostId, u64, Box<PairingStep>),
    /// Injects the fault with the given index.
    Fault(usize),
    Crash(HostId),
    Restart(HostId),
    /// The operator reconciles the deployment.
    Operator,
}

impl SimEvent {
    /// Returns whether the event is addressed to the current process on `host` and must not reach a
    /// successor.
    fn is_for_process_on(&self, host: HostId) -> bool {
        match self {
            Self::Deliver(_, Event::Network { .. }) => false,
            Self::Iteration(to, _)
            | Self::Pairing(to, ..)
            | Self::ToGuest(to, _)
            | Self::Deliver(to, _)
            | Self::Disk(to)
            | Self::DiskDone(to, _)
            | Self::Crash(to) => *to == host,
            _ => false,
        }
    }
}

/// State of all checkers.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) exclusive: ExclusionChecker,
    pub(crate) outputs: OutputChecker,
    pub(crate) digests: DigestChecker,
    pub(crate) history: History,
    pub(crate) shared_disk: SharedDiskChecker,
}

/// Counters of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// For each host, how often it took over or continued unprotected.
    pub takeovers: Vec<u64>,
    /// Iterations of all replication loops.
    pub iterations: u64,
    /// Machine steps, all hosts together.
    pub steps: u64,
    /// Outputs released.
    pub outputs: u64,
    /// Outputs of an older generation that left after the first of a newer one. The survivor repeats them
    /// all.
    pub late: u64,
    /// Operations checked for linearizability.
    pub operations: u64,
    /// Registers whose linearizability search exceeded its limit.
    pub undecided: u64,
    /// Digests compared.
    pub digests: u64,
    /// Faults injected.
    pub faults: u64,
    /// Disk copies that sent only changed blocks.
    pub incremental_resyncs: u64,
    /// Maximum client latency in nanoseconds.
    pub max_latency_ns: u64,
}

/// Complete state of a simulation.
pub(crate) struct World {
    pub(crate) now: u64,
    queue: BTreeMap<(u64, u64), SimEvent>,
    scheduled: u64,
    pub(crate) plan: Plan,
    pub(crate) process_config: ProcessConfig,
    pub(crate) hosts: Vec<Host>,
    pub(crate) links: Links,
    pub(crate) net: ClientNetwork,
    pub(crate) storage: ArbiterStore,
    /// One image per host, or a single shared image.
    pub(crate) images: Vec<Image>,
    pub(crate) clients: Vec<Client>,
    pub(crate) checks: Checks,
    pub(crate) timeline: Timeline,
    pub(crate) stats: Stats,
    /// Number of pairs started.
    pub(crate) pairs: u64,
    /// Number of backups that joined the running VM.
    pub(crate) joins: u64,
    /// Time at which the VM first ran. Clients and most faults start then.
    pub(crate) started_ns: Option<u64>,
    /// The VM has started and has not shut down since.
    pub(crate) vm_running: bool,
    /// The most recent primary, whose disk is authoritative.
    pub(crate) last_primary: HostId,
    /// The host last tried as a joining backup, and the start time of that join.
    pub(crate) last_candidate: HostId,
    pub(crate) join_started_ns: u64,
    /// Number of handshake sessions opened.
    pub(crate) session_count: u64,
}

impl Checks {
    /// Clears the per-generation state, because generation numbering restarts.
    pub(crate) fn reset_generations(&mut self) {
        self.exclusive.reset_generations();
        self.shared_disk = SharedDiskChecker::default();
    }
}

impl World {
    pub(crate) fn new(plan: Plan, process_config: ProcessConfig, timeline: Timeline) -> Self {
        let (seed, hosts) = (plan.seed, plan.hosts());
        let stream = |name: &str| Rng::new(seed, name);
        let copies = if plan.shared_disk { 1 } else { hosts };
        let clients = (0..plan.clients).map(|id| Client::new(id + 1, stream(&format!("client {id}")))).collect();
        let mut world = Self {
            now: 0,
            queue: BTreeMap::new(),
            scheduled: 0,
            hosts: (0..hosts).map(|host| idle_host(&plan, host)).collect(),
            links: Links::new(seed, hosts, plan.link_ns),
            net: ClientNetwork::new(hosts, stream("net")),
            storage: ArbiterStore::new(hosts, stream("storage")),
            images: vec![Image::new(process_config.image.clone()); copies],
            clients,
            checks: Checks {
                digests: DigestChecker::new(!process_config.protocol().strategy.backup_executes()),
                ..Checks::default()
            },
            timeline,
            pairs: 0,
            joins: 0,
            started_ns: None,
            vm_running: false,
            last_primary: plan.pair.primary,
            last_candidate: 0,
            join_started_ns: 0,
            session_count: 0,
            stats: Stats { takeovers: vec![0; hosts], ..Stats::default() },
            process_config,
            plan,
        };
        // Schedule faults first, so that one at time 0 precedes all other events.
        world.schedule_faults(TimeBase::Start);
        world.schedule(0, SimEvent::Operator);
        world
    }

    /// Schedules the faults whose reference event has just occurred.
    pub(crate) fn schedule_faults(&mut self, since: TimeBase) {
        for index in 0..self.plan.faults.len() {
            let fault = &self.plan.faults[index];
            if fault.since == since {
                self.schedule(self.now + fault.at_ns, SimEvent::Fault(index));
            }
        }
    }

    /// Adds an event to the queue.
    pub(crate) fn schedule(&mut self, at_ns: u64, sim_event: SimEvent) {
        self.scheduled += 1;
        self.queue.insert((at_ns.max(self.now), self.scheduled), sim_event);
    }

    /// Drops the events addressed to the current process on `host`.
    pub(crate) fn unschedule_for(&mut self, host: HostId) {
        self.queue.retain(|_, sim_event| !sim_event.is_for_process_on(host));
    }

    /// Drops all frames in flight to the guest.
    pub(crate) fn unschedule_frames(&mut self) {
        self.queue.retain(|_, sim_event| !matches!(sim_event, SimEvent::ToGuest(..)));
    }

    /// Returns the start of the clients' readback, after all faults and protocol timeouts.
    pub(crate) fn readback_start_ns(&self) -> u64 {
        let grace_ns = 2 * self.plan.failure_ns + 2 * self.plan.retry_max_ns + 300 * MS;
        self.started_ns.map_or(u64::MAX, |started_ns| started_ns + self.plan.healed_ns + grace_ns)
    }

    /// Runs to completion and checks the final state.
    pub(crate) fn run(&mut self) -> Result<(), Failure> {
        while let Some(((at, _), sim_event)) = self.queue.pop_first() {
            self.now = at;
            self.dispatch(sim_event)?;
            if self.scheduled > MAX_EVENTS {
                return Err(Failure("time advances", format!("more than {MAX_EVENTS} events")));
            }
            if at > self.readback_start_ns() && self.is_finished() {
                break;
            }
        }
        self.check()
    }

    /// Returns whether the run can stop.
    fn is_finished(&self) -> bool {
        let (since_ns, is_done) = (self.now - self.readback_start_ns(), self.clients.iter().all(|client| client.done));
        if self.plan.has_spares() {
            since_ns > REPROTECT_TIMEOUT_NS || is_done && self.is_protected()
        } else {
            since_ns > READBACK_TIMEOUT_NS || (is_done || !self.is_serving()) && !self.is_failing_over()
        }
    }

    /// Returns whether a failover is in progress. A throttled link's backlog can cause one after the last
    /// fault.
    fn is_failing_over(&self) -> bool {
        let has = |role| self.hosts.iter().any(|host| host.state == ProcessState::Running(role));
        has(Role::Claiming) || has(Role::Unprotected) && has(Role::Backup)
    }

    /// Returns whether the VM has a backup.
    fn is_protected(&self) -> bool {
        let runs = |host: &&Host| host.state == ProcessState::Running(Role::Primary);
        let peer = self.hosts.iter().find(runs).and_then(|host| host.peer);
        peer.is_some_and(|peer| self.hosts[peer].state == ProcessState::Running(Role::Backup))
    }

    /// Returns whether a primary is running.
    fn is_serving(&self) -> bool {
        self.hosts.iter().any(|host| matches!(host.state, ProcessState::Running(Role::Unprotected | Role::Primary)))
    }

    fn check(&mut self) -> Result<(), Failure> {
        for client in &self.clients {
            client.finish(&mut self.checks.history);
            self.stats.max_latency_ns = self.stats.max_latency_ns.max(client.max_latency_ns);
        }
        self.stats.operations = self.checks.history.operations;
        self.stats.digests = self.checks.digests.compared as u64;
        self.stats.late = self.checks.exclusive.late;
        self.stats.outputs = self.checks.outputs.count();
        self.stats.steps = self.hosts.iter().map(Host::steps).sum();
        self.checks.outputs.check()?;
        let result = self.checks.history.check();
        self.stats.undecided = self.checks.history.undecided;
        result?;
        if !self.plan.has_spares() {
            self.check_termination()?;
        } else if !self.is_protected() {
            let ends: Vec<_> = self.hosts.iter().map(|host| &host.state).collect();
            return Err(Failure(EVENTUALLY_PROTECTED, format!("{ends:?}")));
        }
        let waiting_client = self.clients.iter().find(|client| !client.done);
        match waiting_client {
            Some(client) if self.is_serving() => {
                let description = format!("client {} is still waiting for a response to {:?}", client.id, client.op());
                Err(Failure("the VM serves clients after the faults stop", description))
            }
            _ => Ok(()),
        }
    }

    /// Checks the final states of the remaining processes.
    fn check_termination(&self) -> Result<(), Failure> {
        let hosts = self.hosts.iter().map(|at| FinalHostState { state: &at.state, peer: at.peer }).collect();
        // A later process on the same host does not inherit the claim.
        let holder = self.storage.newest_holder().filter(|holder| self.is_current(*holder));
        FinalState { hosts, holder: holder.map(|holder| holder.host) }.check()
    }

    /// Returns whether `process` is the newest one on its host.
    fn is_current(&self, process: Process) -> bool {
        self.hosts[process.host].process(process.host) == process
    }

    fn dispatch(&mut self, sim_event: SimEvent) -> Result<(), Failure> {
        match sim_event {
            SimEvent::Iteration(host, number) if self.hosts[host].next_iteration == (self.now, number) => {
                self.run_iteration(host)?;
            }
            SimEvent::Iteration(..) => {}
            SimEvent::LinkBytes(connection, bytes) => self.receive_bytes(connection, &bytes),
            SimEvent::LinkClosed(connection) => self.handle_connection_closed(connection),
            SimEvent::ToGuest(host, frame) => {
                self.deliver_event(host, Event::Packet { slot: crate::machines::NET, frame });
            }
            SimEvent::ToClient(frame) => self.deliver_to_clients(&frame)?,
            SimEvent::Client(index, seq) => self.send_client_request(index, seq),
            SimEvent::Deliver(host, event) => self.deliver_event(host, event),
            SimEvent::Disk(host) => self.poll_disk(host)?,
            SimEvent::DiskDone(host, done) => {
                if self.hosts[host].replicator.is_some() {
                    self.hosts[host].disk.complete_request();
                    self.deliver_event(host, Event::DiskDone(done));
                    self.poll_disk(host)?;
                }
            }
            SimEvent::ArbiterRequest(process, request) => self.handle_arbiter_request(process, request)?,
            SimEvent::Pairing(host, session_id, step) => self.resume_pairing(host, session_id, *step)?,
            SimEvent::Fault(index) => {
                self.stats.faults += 1;
                let fault = self.plan.faults[index].clone();
                self.inject(&fault);
            }
            SimEvent::Crash(host) => self.crash_process(host),
            SimEvent::Restart(host) => self.restart(host)?,
            SimEvent::Operator => self.reconcile()?,
        }
        Ok(())
    }

    // ---- hosts ----

    /// Schedules the delivery of a verdict to a replica at `at_ns`.
    pub(crate) fn handle_verdict(&mut self, claimant: Process, at_ns: u64, own: Generation, verdict: ClaimResult) {
        if self.is_current(claimant) {
            if verdict == ClaimResult::Won {
                self.hosts[claimant.host].known_holders.insert(own.0, claimant.name());
            }
            self.schedule(at_ns, SimEvent::Deliver(claimant.host, Event::ClaimResult(own, verdict)));
        }
    }

    /// Queues an event for a host's replication loop and wakes the loop.
    pub(crate) fn deliver_event(&mut self, host: HostId, event: Event) {
        if !self.hosts[host].accepts_events() {
            return;
        }
        if let Event::ClaimResult(generation, verdict @ (ClaimResult::Won | ClaimResult::Lost)) = &event {
            let line = format_args!("receives verdict for generation {generation}: {verdict:?}");
            self.timeline.log(self.now, NAMES[host], line);
            let stop_delay = self.hosts[host].stop_after_win_ns.filter(|_| *verdict == ClaimResult::Won);
            if let Some(after_ns) = stop_delay {
                self.schedule(self.now + after_ns, SimEvent::Deliver(host, Event::Stop));
            }
        }
        let history = &mut self.hosts[host].history;
        history.stop_requested |= matches!(event, Event::Stop);
        history.handover_requested |= matches!(event, Event::HandOver(_) | Event::Network { reachable: false });
        self.hosts[host].inbox.push_back(event);
        let latency = self.hosts[host].random.between(1_000, 20_000);
        self.wake(host, self.now + latency);
    }

    /// Schedules a loop iteration at `at_ns`, unless an earlier one is pending.
    pub(crate) fn wake(&mut self, host: HostId, at_ns: u64) {
        let state = &mut self.hosts[host];
        let at = at_ns.max(state.busy_until_ns).max(self.now);
        if at < state.next_iteration.0 && state.replicator.is_some() {
            let number = state.next_iteration.1 + 1;
            state.next_iteration = (at, number);
            self.schedule(at, SimEvent::Iteration(host, number));
        }
    }

    fn run_iteration(&mut self, host_id: HostId) -> Result<(), Failure> {
        self.hosts[host_id].next_iteration.0 = u64::MAX;
        if self.hosts[host_id].paused_until_ns > self.now {
            self.wake(host_id, self.hosts[host_id].paused_until_ns);
            return Ok(());
        }
        let Some(mut replicator) = self.hosts[host_id].replicator.take() else { return Ok(()) };
        self.stats.iterations += 1;
        let mut io = SimIo::new(self, host_id);
        let next = replicator.step(&mut io);
        if !io.killed && !matches!(next, NextStep::Finished(_)) {
            io.advance_copy(&mut replicator);
        }
        let (ended, released, killed, failure) = (io.at_ns(), io.released, io.killed, io.failure.take());
        let (report, lease) = (replicator.status(), io.lease);
        let process = self.hosts[host_id].process(host_id);
        let host = &mut self.hosts[host_id];
        // A backup that has just taken over holds the outputs to repeat until its next iteration.
        let was_primary = !std::mem::replace(&mut host.is_backup, matches!(replicator, Replicator::Standby(_)));
        host.generation = report.generation.0;
        host.replicator = Some(replicator);
        if !host.is_backup && !killed {
            host.lease_checker.handle_lease(host_id, lease)?;
        }
        host.busy_until_ns = ended;
        host.state = ProcessState::Running(report.role);
        if let Some(failure) = failure {
            return Err(failure);
        }
        let generation = report.generation.0;
        let holder = self.storage.holder(generation).filter(|holder| *holder == process);
        let holder = holder.map(|holder| holder.host);
        self.checks.exclusive.handle_iteration(host_id, report.role, generation, released, holder)?;
        if killed {
            self.crash_process(host_id);
            return Ok(());
        }
        if report.role == Role::Unprotected && was_primary && report.held_outputs > 0 {
            let description = format!("{} is unprotected but holds {} outputs", NAMES[host_id], report.held_outputs);
            return Err(Failure(JOIN_HOLDS_NO_OUTPUT, description));
        }
        match next {
            NextStep::Continue => self.wake(host_id, ended + 200),
            NextStep::WaitUntil(until) => {
                let soon = if self.hosts[host_id].inbox.is_empty() && !self.is_copying(host_id) {
                    u64::MAX
                } else {
                    ended + 1_000
                };
                let at = self.hosts[host_id].clock.world_time_of(until).min(soon);
                self.wake(host_id, at);
            }
            NextStep::Finished(outcome) => self.finish(host_id, outcome, report.generation)?,
        }
        Ok(())
    }

    fn finish(&mut self, host_id: HostId, outcome: Outcome, generation: Generation) -> Result<(), Failure> {
        self.timeline.log(self.now, NAMES[host_id], format_args!("has finished: {outcome:?}"));
        let process = self.hosts[host_id].process(host_id);
        let holds = self.storage.newest_holder() == Some(process);
        let part = if self.hosts[host_id].is_backup { ReplicaRole::Standby } else { ReplicaRole::Active };
        let ended = outcome.exit_kind();
        if let Outcome::Halted(cause) = &outcome {
            let at = &self.hosts[host_id];
            let disk_failed = self.hosts.iter().any(|host| host.disk.failed);
            let (hangs, has_gap, has_ended) = (at.disk.hangs(), self.links.has_gap_to(host_id), !self.vm_running);
            // An iteration checks timeouts before it processes events.
            let [heard, counts] = [at.history.first_message_at, at.history.joined_at]
                .map(|iteration| iteration.is_some_and(|iteration| iteration < self.stats.iterations));
            Halt {
                host: host_id,
                cause,
                history: &at.history,
                has_received: heard,
                has_joined: counts,
                is_holder: holds,
                disk_hangs: hangs,
                has_gap,
                vm_exited: has_ended,
                disk_failed,
            }
            .check()?;
        }
        let is_confirmed = match generation_to_retire(part, ended, generation) {
            Some(own) => self.storage.retire(self.now, process, own)?,
            None => true,
        };
        if (part, ended) == (ReplicaRole::Active, ExitKind::Clean) {
            self.vm_running = false;
            // A clean shutdown must retire the process's own generation.
            if is_confirmed && self.storage.newest_holder() == Some(process) {
                return Err(Failure(
                    RESTART_AFTER_EXIT,
                    format!("the VM exited on {}, which still holds it", NAMES[host_id]),
                ));
            }
        }
        self.clean_up_process(host_id, ProcessState::Finished(outcome), false);
        self.close_host_links(host_id, false);
        Ok(())
    }

    /// Removes an exited process from its host.
    pub(crate) fn clean_up_process(&mut self, host: HostId, end: ProcessState, power_loss: bool) {
        let image = self.image_of(host);
        let state = &mut self.hosts[host];
        (state.replicator, state.outgoing, state.listener) = (None, None, None);
        state.state = end;
        state.inbox.clear();
        state.disk.shut_down(power_loss, &mut self.images[image].bytes);
        if power_loss {
            self.images[image].reset_dirty_map();
        }
        self.net.forget(host);
        self.checks.exclusive.handle_exit(host);
    }

    // ---- disks ----

    /// Returns the index of the host's disk image.
    fn image_of(&self, host: HostId) -> usize {
        if self.plan.shared_disk { 0 } else { host }
    }

    /// Returns the contents of the host's disk.
    pub(crate) fn image(&self, host: HostId) -> &[u8] {
        &self.images[self.image_of(host)].bytes
    }

    fn poll_disk(&mut self, host: HostId) -> Result<(), Failure> {
        if self.hosts[host].disk.take_snapshot_due() {
            self.send_disk_copy(host);
        }
        let (shared, image) = (self.plan.shared_disk, self.image_of(host));
        let state = &mut self.hosts[host];
        if state.replicator.is_none() || state.disk.busy {
            return Ok(());
        }
        let host_time = state.clock.read(self.now);
        // The lease from an iteration takes effect when the iteration ends.
        let in_iteration = self.now < state.busy_until_ns;
        if !state.disk.can_start(host_time, in_iteration, shared) {
            if shared && state.disk.has_fenced_requests(host_time) {
                self.schedule(self.now + FENCE_POLL_INTERVAL_NS, SimEvent::Disk(host));
            }
            return Ok(());
        }
        if shared && !in_iteration {
            state.lease_checker.handle_disk_request(host, host_time)?;
            // Leases rely on clocks: a jump while the link is cut can make a lease end too late.
            if !self.plan.has_clock_jumps() {
                self.checks.shared_disk.handle_disk_request(host, state.generation)?;
            }
        }
        let (min_ns, max_ns) = self.plan.disk_ns;
        let latency_ns = state.random.between(min_ns, max_ns) + state.disk.extra_ns(self.now);
        if let Some(bytes) = state.disk.next_write_range() {
            self.images[image].mark_dirty(&bytes);
        }
        if let Some(done) = state.disk.start_request(self.now, &mut self.images[image].bytes) {
            if done.status != pollux_types::DiskStatus::Ok {
                let line = format_args!("disk request {} fails", done.request);
                self.timeline.log(self.now, NAMES[host], line);
            }
            self.schedule(self.now + latency_ns, SimEvent::DiskDone(host, done));
        }
        Ok(())
    }
}
