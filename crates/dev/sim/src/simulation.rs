//! The complete state of a simulation: hosts, networks, the store and the event queue. Virtual time jumps from one
//! event to the next, and simultaneous events run in scheduling order.
//!
//! Hosts are identified by index. Primary/backup pairs can change; [`Host::peer`] holds the current peer. A process
//! becomes the primary (the *holder*) for a *generation* (failover number) by winning a *claim* in the store.
//!
//! Invariant: all randomness derives from the plan's seed and all collections are ordered, so a plan has exactly one
//! execution.

use crate::check::Failure;
use crate::check::digests::DigestChecker;
use crate::check::lease::SharedDiskChecker;
use crate::check::linearizability::History;
use crate::check::mutual_exclusion::ExclusionChecker;
use crate::check::outputs::OutputChecker;
use crate::check::replay::ReplayChecker;
use crate::check::rules::{
    EVENTUALLY_PROTECTED, JOIN_HOLDS_NO_OUTPUT, KEEPS_ROLE, MAKE_BEFORE_BREAK, RESTART_AFTER_EXIT,
};
use crate::check::termination::{FinalHostState, FinalState, HaltedReplica, ProcessState};
use crate::client::Client;
use crate::deploy::{ProcessConfig, idle_host};
use crate::exchange::TakeoverCheck;
use crate::fault::{HOST_NAMES, HostId, TimeBase};
use crate::host::Host;
use crate::host_io::SimIo;
use crate::image::Image;
use crate::links::{Connection, Links};
use crate::net::ClientNetwork;
use crate::pairing::{ArbiterRequest, PairingStep};
use crate::plan::{MS, Plan};
use crate::random::Rng;
use crate::run::Stats;
use crate::store::{ProcessId, SimStore};
use crate::timeline::Timeline;
use pollux_protocol::shutdown::{ExitKind, ReplicaRole, generation_to_retire};
use pollux_protocol::{BackupPace, ClaimResult, Role};
use pollux_replication::{DiskCompletion, Event, NextStep, Outcome, Replicator};
use pollux_types::Generation;
use std::collections::BTreeMap;

/// A run that schedules more events than this is considered stuck.
const MAX_EVENTS: u64 = 5_000_000;
/// Interval at which a fenced shared disk checks whether its host may issue requests again.
const FENCE_POLL_INTERVAL_NS: u64 = 5 * MS;
/// Time allowed for the clients' final readback.
const READBACK_TIMEOUT_NS: u64 = 1_500 * MS;
/// Time allowed for the VM to get a backup after the faults stop.
const JOIN_TIMEOUT_NS: u64 = 6_000 * MS;
/// A backup that was reported as behind may replay for this long.
const DRAIN_TIMEOUT_NS: u64 = 60_000 * MS;

/// An entry in the event queue.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// Runs an iteration of the host's replication loop, unless the sequence number is stale.
    Iteration(HostId, u64),
    /// Bytes arrive at the receiver's end of a link.
    LinkBytes(Connection, Vec<u8>),
    /// A connection close reaches the receiver.
    LinkClosed(Connection),
    /// A host whose replication loop is busy sends keepalives to its peers.
    Keepalive(HostId),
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
    /// A request from a process reaches the store.
    ArbiterRequest(ProcessId, ArbiterRequest),
    /// Resumes the handshake with the given session ID on a host.
    Pairing(HostId, u64, Box<PairingStep>),
    /// A request of the primary reaches its successor's host.
    TakeoverCheck(TakeoverCheck),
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
            | Self::Keepalive(to)
            | Self::Disk(to)
            | Self::DiskDone(to, _)
            | Self::Crash(to) => *to == host,
            _ => false,
        }
    }
}

/// State of all checkers.
#[derive(Debug, Default)]
pub(crate) struct Checkers {
    pub(crate) exclusion: ExclusionChecker,
    pub(crate) outputs: OutputChecker,
    pub(crate) digests: DigestChecker,
    pub(crate) history: History,
    pub(crate) replay: ReplayChecker,
    pub(crate) shared_disk: SharedDiskChecker,
}

/// Complete state of a simulation.
pub(crate) struct Simulation {
    pub(crate) now: u64,
    queue: BTreeMap<(u64, u64), SimEvent>,
    scheduled_count: u64,
    pub(crate) plan: Plan,
    pub(crate) process_config: ProcessConfig,
    pub(crate) hosts: Vec<Host>,
    pub(crate) links: Links,
    pub(crate) net: ClientNetwork,
    pub(crate) store: SimStore,
    /// One image per host, or a single shared image.
    pub(crate) images: Vec<Image>,
    pub(crate) clients: Vec<Client>,
    pub(crate) checks: Checkers,
    pub(crate) timeline: Timeline,
    pub(crate) stats: Stats,
    /// Number of times that the VM was started.
    pub(crate) vm_starts: u64,
    /// Number of backups that were added to the running VM.
    pub(crate) joins: u64,
    /// Time at which the VM first ran. Clients and most faults start then.
    pub(crate) started_ns: Option<u64>,
    /// The VM has started and has not shut down since.
    pub(crate) vm_running: bool,
    /// The most recent primary, whose disk is authoritative.
    pub(crate) last_primary: HostId,
    /// The host last tried as a new backup, and the start time of its join.
    pub(crate) last_candidate: HostId,
    pub(crate) join_started_ns: u64,
    /// Number of handshake sessions opened.
    pub(crate) session_count: u64,
}

impl Checkers {
    /// Clears the per-generation state. Called when the store is cleared and generation numbers restart.
    pub(crate) fn reset_generations(&mut self) {
        self.exclusion.reset_generations();
        self.shared_disk = SharedDiskChecker::default();
    }
}

impl Simulation {
    pub(crate) fn new(plan: Plan, process_config: ProcessConfig, timeline: Timeline) -> Self {
        let seed = plan.seed;
        let hosts = plan.hosts();
        let stream = |name: &str| Rng::new(seed, name);
        let image_count = if plan.shared_disk { 1 } else { hosts };
        let clients = (0..plan.clients).map(|id| Client::new(id + 1, stream(&format!("client {id}")))).collect();
        let mut sim = Self {
            now: 0,
            queue: BTreeMap::new(),
            scheduled_count: 0,
            hosts: (0..hosts).map(|host| idle_host(&plan, host)).collect(),
            links: Links::new(seed, hosts, plan.link_delay_ns),
            net: ClientNetwork::new(hosts, stream("net")),
            store: SimStore::new(hosts, stream("storage")),
            images: vec![Image::new(process_config.disk_image.clone()); image_count],
            clients,
            checks: Checkers {
                digests: DigestChecker::new(!process_config.protocol().strategy.backup_executes()),
                replay: ReplayChecker::new(plan.replay_bound_ns(), plan.strategy.checkpoint_interval().is_some()),
                ..Checkers::default()
            },
            timeline,
            vm_starts: 0,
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
        sim.schedule_faults(TimeBase::Start);
        sim.schedule(0, SimEvent::Operator);
        sim
    }

    /// Schedules the faults whose reference event has just occurred.
    pub(crate) fn schedule_faults(&mut self, since: TimeBase) {
        for index in 0..self.plan.faults.len() {
            let fault = &self.plan.faults[index];
            if fault.time_base == since {
                self.schedule(self.now + fault.at_ns, SimEvent::Fault(index));
            }
        }
    }

    /// Adds an event to the queue.
    pub(crate) fn schedule(&mut self, at_ns: u64, sim_event: SimEvent) {
        self.scheduled_count += 1;
        self.queue.insert((at_ns.max(self.now), self.scheduled_count), sim_event);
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
        let grace_ns = 2 * self.plan.failure_timeout_ns + 2 * self.plan.max_claim_retry_ns + 300 * MS;
        self.started_ns.map_or(u64::MAX, |started_ns| started_ns + self.plan.faults_end_ns + grace_ns)
    }

    /// Runs to completion and checks the final state.
    pub(crate) fn run(&mut self) -> Result<(), Failure> {
        while let Some(((at, _), sim_event)) = self.queue.pop_first() {
            self.now = at;
            self.dispatch(sim_event)?;
            if self.scheduled_count > MAX_EVENTS {
                return Err(Failure("time advances", format!("more than {MAX_EVENTS} events")));
            }
            if at > self.readback_start_ns() && self.is_finished() {
                break;
            }
        }
        self.check_end_of_run()
    }

    /// Returns whether the run can stop.
    fn is_finished(&self) -> bool {
        let since_ns = self.now.saturating_sub(self.readback_start_ns().max(self.checks.replay.ended_at_ns));
        let is_done = self.clients.iter().all(|client| client.done);
        if self.hosts.iter().any(|host| host.state == ProcessState::Running(Role::Draining)) {
            since_ns > DRAIN_TIMEOUT_NS
        } else if self.plan.has_spares() {
            since_ns > JOIN_TIMEOUT_NS || (is_done && self.is_protected())
        } else {
            since_ns > READBACK_TIMEOUT_NS || ((is_done || !self.is_serving()) && !self.is_failing_over())
        }
    }

    /// Returns whether a failover is in progress. A throttled link's backlog can cause one after the last
    /// fault.
    fn is_failing_over(&self) -> bool {
        let any_has_role = |role| self.hosts.iter().any(|host| host.state == ProcessState::Running(role));
        let is_deciding = any_has_role(Role::Claiming) || any_has_role(Role::HandingOver);
        is_deciding || (any_has_role(Role::Unprotected) && any_has_role(Role::Backup))
    }

    /// Returns whether the VM has all its backups.
    pub(crate) fn is_protected(&self) -> bool {
        let is_backup = |host: &HostId| self.hosts[*host].state == ProcessState::Running(Role::Backup);
        let has_all_backups = |host: &Host| host.backups().into_iter().filter(is_backup).count() == self.plan.backups;
        self.hosts.iter().any(|host| host.is_protected() && has_all_backups(host))
    }

    /// Returns whether a primary is running.
    fn is_serving(&self) -> bool {
        self.hosts.iter().any(|host| matches!(host.state, ProcessState::Running(Role::Unprotected | Role::Primary)))
    }

    fn check_end_of_run(&mut self) -> Result<(), Failure> {
        for client in &self.clients {
            client.record_pending_request(&mut self.checks.history);
            self.stats.max_latency_ns = self.stats.max_latency_ns.max(client.max_latency_ns);
        }
        self.stats.operations = self.checks.history.operation_count;
        self.stats.digests = self.checks.digests.compared as u64;
        self.stats.late_outputs = self.checks.exclusion.late_outputs;
        self.stats.outputs = self.checks.outputs.count();
        self.stats.steps = self.hosts.iter().map(Host::steps).sum();
        self.stats.bounded_replays = self.checks.replay.checked;
        self.checks.outputs.check()?;
        self.check_survival()?;
        let result = self.checks.history.check();
        self.stats.undecided = self.checks.history.undecided;
        result?;
        if !self.plan.has_spares() {
            self.check_termination()?;
        } else if !self.is_protected() {
            let states: Vec<_> = self.hosts.iter().map(|host| &host.state).collect();
            return Err(Failure(EVENTUALLY_PROTECTED, format!("{states:?}")));
        }
        let waiting_client = self.clients.iter().find(|client| !client.done);
        match waiting_client {
            Some(client) if self.is_serving() && !self.plan.has_no_sound_host() => {
                let description =
                    format!("client {} is still waiting for a response to {:?}", client.id, client.last_op());
                Err(Failure("the VM serves clients after the faults stop", description))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the VM runs, if the plan has only switchovers and one crash, or a successor that is broken.
    pub(crate) fn check_survival(&self) -> Result<(), Failure> {
        if self.plan.has_broken_successor() && self.last_primary != self.plan.pair.primary {
            return Err(Failure(KEEPS_ROLE, "the backup has taken over".into()));
        }
        if self.plan.has_only_exchanges() && self.started_ns.is_some() && !self.is_serving() {
            return Err(Failure(MAKE_BEFORE_BREAK, "no host runs the VM".into()));
        }
        Ok(())
    }

    /// Checks the final states of the remaining processes.
    fn check_termination(&self) -> Result<(), Failure> {
        let mut hosts = Vec::new();
        for host in &self.hosts {
            let has_only_hung_disk = host.disk.has_hung && host.disk.busy && self.plan.has_no_sound_host();
            hosts.push(FinalHostState { state: &host.state, peer: host.peer, has_only_hung_disk });
        }
        // A later process on the same host does not inherit the claim.
        let holder = self.store.newest_holder().filter(|holder| self.is_current(*holder));
        FinalState { hosts, holder: holder.map(|holder| holder.host) }.check()
    }

    /// Returns whether `process` is the newest one on its host.
    fn is_current(&self, process: ProcessId) -> bool {
        self.hosts[process.host].process_id(process.host) == process
    }

    fn dispatch(&mut self, sim_event: SimEvent) -> Result<(), Failure> {
        match sim_event {
            SimEvent::Iteration(host, number) if self.hosts[host].next_iteration == (self.now, number) => {
                self.run_iteration(host)?;
            }
            SimEvent::Iteration(..) => {}
            SimEvent::LinkBytes(connection, bytes) => self.receive_bytes(connection, &bytes),
            SimEvent::LinkClosed(connection) => self.handle_connection_closed(connection),
            SimEvent::Keepalive(host) => self.send_keepalives(host),
            SimEvent::ToGuest(host, frame) => {
                self.deliver_event(host, Event::Packet { slot: crate::machines::NET_SLOT, frame });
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
            SimEvent::TakeoverCheck(check) => self.check_takeover(check),
            SimEvent::Fault(index) => {
                self.stats.faults += 1;
                let fault = self.plan.faults[index].clone();
                self.inject(&fault);
            }
            SimEvent::Crash(host) => self.crash_process(host),
            SimEvent::Restart(host) => self.check_restart(host)?,
            SimEvent::Operator => self.reconcile()?,
        }
        Ok(())
    }

    // ---- hosts ----

    /// Schedules the delivery of a claim's result to a replica at `at_ns`.
    pub(crate) fn schedule_claim_result(
        &mut self,
        claimant: ProcessId,
        at_ns: u64,
        generation: Generation,
        claim_result: ClaimResult,
    ) {
        if self.is_current(claimant) {
            if claim_result == ClaimResult::Won {
                self.hosts[claimant.host].known_holders.insert(generation.0, claimant.name());
            }
            self.schedule(at_ns, SimEvent::Deliver(claimant.host, Event::ClaimResult(generation, claim_result)));
        }
    }

    /// Queues an event for a host's replication loop and wakes the loop.
    pub(crate) fn deliver_event(&mut self, host: HostId, event: Event) {
        if !self.hosts[host].accepts_events() {
            return;
        }
        let Some(event) = self.hold_if_spare(host, event) else { return };
        if let Event::ClaimResult(generation, claim_result) = &event
            && *claim_result != ClaimResult::Unreachable
        {
            let line = format_args!("receives the claim result for generation {generation}: {claim_result:?}");
            self.timeline.log(self.now, HOST_NAMES[host], line);
            let stop_delay = if *claim_result == ClaimResult::Won { self.hosts[host].stop_after_win_ns } else { None };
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
        let host_state = &mut self.hosts[host];
        let at = at_ns.max(host_state.busy_until_ns).max(self.now);
        if at < host_state.next_iteration.0 && host_state.replicator.is_some() {
            let number = host_state.next_iteration.1 + 1;
            host_state.next_iteration = (at, number);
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
        let end_ns = io.now_ns();
        let released = io.released_outputs;
        let killed = io.killed;
        let failure = io.failure.take();
        let status = replicator.status();
        let lease = io.lease_expiry;
        if status.role == Role::Primary {
            let is_behind = replicator.slow_backups().iter().any(|(_, pace)| *pace == BackupPace::Behind);
            self.checks.replay.handle_verdict(end_ns, is_behind);
        }
        let process = self.hosts[host_id].process_id(host_id);
        let host = &mut self.hosts[host_id];
        // A backup that has just taken over holds back the outputs that it must repeat until its next iteration.
        let was_primary = !std::mem::replace(&mut host.is_backup, matches!(replicator, Replicator::Backup(_)));
        host.generation = status.generation.0;
        host.replicator = Some(replicator);
        if !host.is_backup && !killed {
            host.lease_checker.handle_lease(host_id, lease)?;
        }
        host.busy_until_ns = end_ns;
        host.state = ProcessState::Running(status.role);
        if let Some(failure) = failure {
            return Err(failure);
        }
        let generation = status.generation.0;
        let holder = self.store.holder(generation).filter(|holder| *holder == process);
        let holder = holder.map(|holder| holder.host);
        self.checks.exclusion.handle_iteration(host_id, status.role, generation, released, holder)?;
        if killed {
            self.crash_process(host_id);
            return Ok(());
        }
        if status.role == Role::Unprotected && was_primary && status.held_outputs > 0 {
            let description =
                format!("{} is unprotected but holds {} outputs", HOST_NAMES[host_id], status.held_outputs);
            return Err(Failure(JOIN_HOLDS_NO_OUTPUT, description));
        }
        match next {
            NextStep::Continue => self.wake(host_id, end_ns + 200),
            NextStep::WaitUntil(until) => {
                let next_poll_ns = if self.hosts[host_id].inbox.is_empty() && !self.is_copying(host_id) {
                    u64::MAX
                } else {
                    end_ns + 1_000
                };
                let at = self.hosts[host_id].clock.sim_time_of(until).min(next_poll_ns);
                self.wake(host_id, at);
            }
            NextStep::Finished(outcome) => self.finish_process(host_id, outcome, status.generation)?,
        }
        Ok(())
    }

    fn finish_process(&mut self, host_id: HostId, outcome: Outcome, generation: Generation) -> Result<(), Failure> {
        self.timeline.log(self.now, HOST_NAMES[host_id], format_args!("has finished: {outcome:?}"));
        let process = self.hosts[host_id].process_id(host_id);
        let is_holder = self.store.newest_holder() == Some(process);
        let role = if self.hosts[host_id].is_backup { ReplicaRole::Backup } else { ReplicaRole::Primary };
        let exit_kind = outcome.exit_kind();
        if let Outcome::Halted(cause) = &outcome {
            if self.plan.has_only_exchanges() && self.stats.crashes == 0 && !self.hosts[host_id].is_still_joining() {
                return Err(Failure(MAKE_BEFORE_BREAK, format!("{} has halted: {cause:?}", HOST_NAMES[host_id])));
            }
            let host_state = &self.hosts[host_id];
            let disk_failed = self.hosts.iter().any(|host| host.disk.failed);
            let disk_hangs = host_state.disk.has_hung;
            let has_gap = self.links.has_gap_to(host_id);
            let vm_exited = !self.vm_running;
            // An iteration checks timeouts before it processes events.
            let [has_received, has_joined] = [host_state.history.first_message_at, host_state.history.joined_at]
                .map(|iteration| iteration.is_some_and(|iteration| iteration < self.stats.iterations));
            HaltedReplica {
                host: host_id,
                cause,
                history: &host_state.history,
                has_received_message: has_received,
                has_joined,
                is_holder,
                disk_hangs,
                has_log_gap: has_gap,
                vm_exited,
                disk_failed,
            }
            .check()?;
        }
        let is_confirmed = match generation_to_retire(role, exit_kind, generation) {
            Some(retired_generation) => self.store.retire(self.now, process, retired_generation)?,
            None => true,
        };
        if (role, exit_kind) == (ReplicaRole::Primary, ExitKind::Clean) {
            self.vm_running = false;
            // A clean shutdown must retire the process's own generation, so that the VM can be started again.
            if is_confirmed && self.store.newest_holder() == Some(process) {
                return Err(Failure(
                    RESTART_AFTER_EXIT,
                    format!(
                        "the VM exited on {}, but the store still names that host as the primary",
                        HOST_NAMES[host_id]
                    ),
                ));
            }
        }
        self.clean_up_process(host_id, ProcessState::Finished(outcome), false);
        self.close_host_links(host_id, false);
        Ok(())
    }

    /// Removes an exited process from its host.
    pub(crate) fn clean_up_process(&mut self, host: HostId, final_state: ProcessState, power_loss: bool) {
        let image = self.image_index(host);
        let host_state = &mut self.hosts[host];
        host_state.replicator = None;
        host_state.primary_session = None;
        host_state.listener = None;
        host_state.state = final_state;
        host_state.inbox.clear();
        host_state.disk.shut_down(power_loss, &mut self.images[image].bytes);
        if power_loss {
            self.images[image].reset_dirty_map();
        }
        self.net.forget(host);
        self.checks.exclusion.handle_exit(host);
    }

    // ---- disks ----

    /// Returns the index of the host's disk image.
    fn image_index(&self, host: HostId) -> usize {
        if self.plan.shared_disk { 0 } else { host }
    }

    /// Returns the contents of the host's disk.
    pub(crate) fn image(&self, host: HostId) -> &[u8] {
        &self.images[self.image_index(host)].bytes
    }

    fn poll_disk(&mut self, host: HostId) -> Result<(), Failure> {
        if self.hosts[host].disk.take_snapshot_due() {
            self.send_disk_copy(host);
        }
        let shared = self.plan.shared_disk;
        let image = self.image_index(host);
        let host_state = &mut self.hosts[host];
        if host_state.replicator.is_none() || host_state.disk.busy {
            return Ok(());
        }
        let host_time = host_state.clock.read(self.now);
        // The lease (the time until which the host may use a shared disk) from an iteration takes effect when the
        // iteration ends.
        let in_iteration = self.now < host_state.busy_until_ns;
        if !host_state.disk.can_start(host_time, in_iteration, shared) {
            if shared && host_state.disk.has_fenced_requests(host_time) {
                self.schedule(self.now + FENCE_POLL_INTERVAL_NS, SimEvent::Disk(host));
            }
            return Ok(());
        }
        if shared && !in_iteration {
            host_state.lease_checker.handle_disk_request(host, host_time)?;
            // Leases rely on clocks: a jump while the link is cut can make a lease end too late.
            if !self.plan.has_clock_jumps() {
                self.checks.shared_disk.handle_disk_request(host, host_state.generation)?;
            }
        }
        let (min_ns, max_ns) = self.plan.disk_latency_ns;
        let latency_ns = host_state.random.between(min_ns, max_ns) + host_state.disk.extra_latency_ns(self.now);
        if let Some(bytes) = host_state.disk.next_write_range() {
            self.images[image].mark_dirty(&bytes);
        }
        if let Some(done) = host_state.disk.start_request(self.now, &mut self.images[image].bytes) {
            if done.status != pollux_types::DiskStatus::Ok {
                let line = format_args!("disk request {} fails", done.request);
                self.timeline.log(self.now, HOST_NAMES[host], line);
            }
            self.schedule(self.now + latency_ns, SimEvent::DiskDone(host, done));
        }
        Ok(())
    }
}
