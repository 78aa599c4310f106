//! Creates simulated processes and turns them into a primary or a backup once their handshake succeeds, as the `pollux`
//! binary does on a real host.
//!
//! See [`crate::pairing`] for the handshake and [`crate::operator`] for the choice of hosts.

use crate::check::lease::LeaseChecker;
use crate::clock::HostClock;
use crate::fault::{HOST_NAMES, HostId, TimeBase, peer_of};
use crate::host::Host;
use crate::host_io::SimIo;
use crate::machines::guest::BootedGuest;
use crate::machines::model::{ModelMachine, block_pattern};
use crate::machines::{BLOCK_BYTES, DISK_SLOT, MachineKind, MachineTrace, TracedMachine};
use crate::plan::{MS, Plan};
use crate::random::Rng;
use crate::simulation::{SimEvent, Simulation};
use pollux_machine::CowSnapshot;
use pollux_protocol::{Backup, Primary};
use pollux_replication::{BackupLoop, DiskMode, Event, Pacing, PrimaryLoop, ReplicaConfig, Replicator};
use pollux_types::{Generation, Lsn};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Process configuration, identical on all hosts.
#[derive(Debug)]
pub(crate) struct ProcessConfig {
    machine: MachineKind,
    /// See [`TracedMachine::with_pipeline`].
    pub(crate) pipeline_seed: Option<u64>,
    booted_guest: BootedGuest,
    replica_config: ReplicaConfig,
    /// Disk contents before the first boot.
    pub(crate) disk_image: Vec<u8>,
}

/// A machine that has not run yet, and its trace.
pub(crate) struct InitialMachine {
    pub(crate) machine: TracedMachine,
    trace: Rc<RefCell<MachineTrace>>,
}

impl InitialMachine {
    pub(crate) fn trace(&self) -> Rc<RefCell<MachineTrace>> {
        self.trace.clone()
    }
}

impl ProcessConfig {
    pub(crate) fn new(plan: &Plan, booted_guest: &BootedGuest) -> Self {
        let protocol = pollux_protocol::ProtocolConfig {
            strategy: plan.strategy,
            heartbeat_interval: Duration::from_nanos(plan.heartbeat_ns),
            failure_timeout: Duration::from_nanos(plan.failure_timeout_ns),
            send_window_bytes: plan.send_window_bytes,
            join_log_budget_bytes: plan.join_log_budget_bytes,
            // Shorter than the default, so that the short joins of a simulation reach the limit after it.
            join_grace_period: Duration::from_nanos(plan.failure_timeout_ns),
            claim_retry: Duration::from_nanos(plan.max_claim_retry_ns / 4),
            max_claim_retry: Duration::from_nanos(plan.max_claim_retry_ns),
            handover_timeout: Duration::from_nanos(2 * plan.failure_timeout_ns),
            stall_timeout: Duration::from_nanos(4 * plan.failure_timeout_ns),
            max_replay: Duration::from_nanos(plan.max_replay_ns()),
            isolated_claim_delay: Duration::from_nanos(3 * plan.failure_timeout_ns),
            network_loss_timeout: Some(Duration::from_nanos(2 * plan.failure_timeout_ns)),
            wait_for_lease_expiry: plan.shared_disk,
            ..pollux_protocol::ProtocolConfig::default()
        };
        let mode = if plan.shared_disk { DiskMode::Shared } else { DiskMode::Replicated };
        let settings = ReplicaConfig {
            configured_strategy: plan.strategy,
            allows_temporary_remus: false,
            follow_wall_clock: false,
            protocol,
            pacing: Pacing::RealTime,
            disk_modes: vec![(DISK_SLOT, mode)],
            digest_interval: Duration::from_nanos(plan.digest_interval_ns),
            digest_interval_steps: 0,
        };
        let image = match plan.machine {
            MachineKind::Model => (0..plan.keys).flat_map(|_| block_pattern(0)).collect(),
            MachineKind::Guest => booted_guest.disk.to_vec(),
        };
        debug_assert!(image.len().is_multiple_of(BLOCK_BYTES));
        Self {
            machine: plan.machine,
            pipeline_seed: plan.has_pipeline.then_some(plan.seed),
            booted_guest: booted_guest.clone(),
            replica_config: settings,
            disk_image: image,
        }
    }

    /// Returns the protocol settings that both replicas use.
    pub(crate) fn protocol(&self) -> &pollux_protocol::ProtocolConfig {
        &self.replica_config.protocol
    }

    /// Creates the machine in its initial state.
    pub(crate) fn machine(&self) -> InitialMachine {
        let machine: Box<dyn CowSnapshot> = match self.machine {
            MachineKind::Model => Box::new(ModelMachine::new()),
            MachineKind::Guest => Box::new(self.booted_guest.restore_machine()),
        };
        let trace = Rc::<RefCell<MachineTrace>>::default();
        let noise = self.protocol().strategy.is_speculative().then_some(0);
        let machine = TracedMachine::new(machine, trace.clone(), noise).with_pipeline(self.pipeline_seed);
        InitialMachine { machine, trace }
    }
}

/// Creates a powered-on host without a process.
pub(crate) fn idle_host(plan: &Plan, host: HostId) -> Host {
    let mut random = Rng::new(plan.seed, &format!("host {host}"));
    let clock = HostClock::new(random.between(1, 1 << 40), plan.drift_ppm[host]);
    Host::new(clock, random, LeaseChecker::new(plan.failure_timeout_ns, clock.read(0)))
}

impl Simulation {
    /// Starts a process on `host` and drops the events addressed to its predecessor.
    pub(crate) fn spawn_process(&mut self, host: HostId) {
        self.unschedule_for(host);
        self.hosts[host].start_process();
        if self.net.cut_until_ns[host] > self.now {
            self.schedule(self.now, SimEvent::Deliver(host, Event::Network { reachable: false }));
        }
    }

    /// Runs the VM on `host_id` after a successful start. The backup is waiting for the first message.
    pub(crate) fn start_primary(
        &mut self,
        (host_id, backup): (HostId, HostId),
        generation: Generation,
        initial: InitialMachine,
    ) {
        let now = self.hosts[host_id].clock.read(self.now);
        let InitialMachine { machine, trace } = initial;
        let protocol = self.process_config.protocol().clone();
        let primary = Primary::new_protected(protocol, generation, now, peer_of(backup));
        let mut primary_loop =
            PrimaryLoop::new(machine, primary, self.process_config.replica_config.clone(), now, Vec::new());
        self.hosts[host_id].set_trace(trace);
        primary_loop.reissue(&mut SimIo::new(self, host_id), &BTreeSet::new());
        let mut lease_checker = LeaseChecker::new(self.plan.failure_timeout_ns, now);
        lease_checker.add_backup(peer_of(backup), generation);
        self.hosts[host_id].start_replica(Replicator::Primary(Box::new(primary_loop)), backup, lease_checker);
        self.timeline.log(self.now, HOST_NAMES[host_id], format_args!("runs the VM in generation {generation}"));
        self.vm_running = true;
        self.last_primary = host_id;
        self.vm_starts += 1;
        if self.started_ns.is_none() {
            self.start_workload();
        } else {
            // Drop requests addressed to the previous boot, or they would count in both boots.
            self.unschedule_frames();
            let history = &mut self.checks.history;
            for client in self.clients.iter_mut() {
                client.abandon_request(history);
            }
            history.boot_index += 1;
        }
        self.wake(host_id, self.now);
    }

    /// Starts the fault schedule and the clients when the VM first runs.
    fn start_workload(&mut self) {
        self.started_ns = Some(self.now);
        self.schedule_faults(TimeBase::Run);
        for index in 0..self.clients.len() {
            self.schedule(self.now + MS * (1 + index as u64), SimEvent::Client(index, 0));
        }
    }

    /// Runs the backup after a successful handshake. If the VM is already running, `join_lsn` is the last record that
    /// the copied machine has seen and `digest_count` is the number of digests taken until then.
    pub(crate) fn start_backup(
        &mut self,
        (host_id, primary): (HostId, HostId),
        generation: Generation,
        join_lsn: Option<Lsn>,
        (machine, trace): (TracedMachine, Rc<RefCell<MachineTrace>>),
        digest_count: usize,
    ) {
        let now = self.hosts[host_id].clock.read(self.now);
        let protocol = self.process_config.protocol().clone();
        let settings = self.process_config.replica_config.clone();
        let backup = match join_lsn {
            Some(lsn) => Backup::new_joining(protocol, generation, now, peer_of(primary), lsn),
            None => Backup::new(protocol, generation, now, peer_of(primary)),
        };
        let backup_loop = BackupLoop::new(machine, backup, settings);
        self.checks.outputs.handle_join(host_id, primary, trace.clone());
        self.checks.digests.inherit_digests(host_id, primary, digest_count);
        self.hosts[host_id].history.is_joining = join_lsn.is_some();
        self.hosts[host_id].set_trace(trace);
        let lease_checker = LeaseChecker::new(self.plan.failure_timeout_ns, now);
        self.hosts[host_id].start_replica(Replicator::Backup(Box::new(backup_loop)), primary, lease_checker);
        self.wake(host_id, self.now);
    }
}
