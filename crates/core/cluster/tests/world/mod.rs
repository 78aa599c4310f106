//! A simulated cluster in virtual time: hosts, daemons, replica processes, disks and a shared store. The reconcilers are
//! the real ones.
//!
//! This file has the state, the faults and the operator's commands. `replicas` models the replication protocol, `daemon`
//! executes the reconciler's steps, `volumes` has named volumes, `host_space` their sizes, `stores` the built-in store,
//! `half_broken` has the faults of hosts that stay up, `wrong_disks` has the faults that leave wrong data, and `checks` has the invariants.

#![allow(dead_code, unreachable_pub, reason = "each test file uses only some of these helpers")]

use pollux_arbiter::{Arbiter, Claim, Decision, MemoryArbiter, Secret};
use pollux_cluster::RecordId;
use pollux_cluster::*;
use pollux_types::Generation;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

mod checks;
mod daemon;
pub mod half_broken;
pub mod host_space;
#[path = "../../../../../tests/prng.rs"]
mod prng;
mod queries;
mod replicas;
mod stores;
mod volumes;
mod wrong_disks;
pub use checks::{Data, History};
pub use daemon::StoreLoad;
pub use half_broken::HostTrouble;
pub use prng::Xorshift;
pub use replicas::{Process, Role};
pub use stores::{BuiltInStore, Confirmation};
pub use wrong_disks::{GenerationChange, HostSnapshot};

pub const TICK: Duration = Duration::from_millis(100);
/// The most ticks that a process takes to start, or a join to complete.
const MAX_DELAY_TICKS: u64 = 6;
/// How long a heartbeat lasts, in ticks.
pub const HEARTBEAT_TICKS: u64 = 30;

/// How long idle daemons sleep, as real ones do.
const IDLE_TICKS: u64 = 10;

/// The name of a volume. A VM has one disk, which has the workload's name.
pub type DiskName = String;

/// One host's copy of a disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The label. Its `versions` are derived for each report.
    pub copy: DiskCopy,
    pub lineage: Lineage,
    pub data: Data,
    /// The writes that the process which uses the disk has received or made. A backup's `data` lags behind them.
    logged: Data,
    pub has_bad_block: bool,
    pub usage: host_space::Usage,
    scrub: Option<volumes::Scrub>,
}

impl Disk {
    /// The commit number is known only if no process writes the disk.
    fn version(&self, is_idle: bool) -> DiskVersion {
        let commit = (is_idle && !self.copy.is_damaged).then_some(self.data.writes);
        DiskVersion { generation: self.copy.generation, lineage: self.lineage.clone(), commit }
    }
}

/// A workload's directory on one host.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// The number of the last process that was started here.
    pub number: OperationNumber,
    pub disks: BTreeMap<DiskName, Disk>,
    pub exit: Option<Exit>,
    pub failure: Option<String>,
    pub lacks_boot_files: bool,
    pub is_fetching: bool,
    /// The host's own copy of the workload's record.
    record: Option<WorkloadState>,
}

impl Directory {
    /// Returns the volumes that the host's own record gives the workload.
    fn attachments(&self) -> &[Attachment] {
        self.record.as_ref().map_or(&[], |record| &record.attached)
    }

    fn attachment(&self, volume: &str) -> Option<&Attachment> {
        self.attachments().iter().find(|attachment| attachment.name == volume)
    }

    /// Merges the labels of the disks, as the daemon does. Returns `None` if a disk is missing.
    fn copy(&self, is_idle: bool) -> Option<DiskCopy> {
        let to_copy = |disk: &Disk| DiskCopy { versions: vec![disk.version(is_idle)], ..disk.copy.clone() };
        if self.attachments().is_empty() {
            return self.disks.values().next().map(to_copy);
        }
        let labels = self.disks.values().map(|disk| &disk.copy).filter(|label| label.generation > Generation(0));
        let oldest = labels.min_by_key(|label| label.generation);
        let mut copies = Vec::new();
        for attachment in self.attachments() {
            let own = self.disks.get(&attachment.name).map(to_copy);
            let has_label = own.as_ref().is_some_and(|disk| disk.generation > Generation(0));
            // A copy is complete without a volume that was attached after its last run.
            let Some(label) = oldest.filter(|label| !has_label && label.generation <= attachment.after_generation)
            else {
                copies.push(own?);
                continue;
            };
            let missing = DiskVersion { commit: is_idle.then_some(0), ..DiskVersion::default() };
            let DiskCopy { versions, must_be_kept, is_damaged, .. } =
                own.unwrap_or(DiskCopy { versions: vec![missing], ..DiskCopy::default() });
            copies.push(DiskCopy { versions, must_be_kept, is_damaged, ..label.clone() });
        }
        copies.into_iter().reduce(|first, second| DiskCopy {
            generation: first.generation.min(second.generation),
            is_from_primary: first.is_from_primary && second.is_from_primary,
            is_incomplete: first.is_incomplete || second.is_incomplete,
            predates_restore: first.predates_restore || second.predates_restore,
            is_damaged: first.is_damaged || second.is_damaged,
            must_be_kept: first.must_be_kept || second.must_be_kept,
            versions: [first.versions, second.versions].concat(),
            written_ms: None,
        })
    }
}

#[derive(Clone, Debug, Default)]
pub struct SimHost {
    pub is_up: bool,
    /// The host reaches neither the store nor other hosts.
    pub is_partitioned: bool,
    /// The host does not reach the clients.
    pub is_network_down: bool,
    pub is_disk_full: bool,
    pub trouble: Option<HostTrouble>,
    trouble_since: u64,
    /// What the daemon has last told the replicas.
    known_defect: Option<Defect>,
    /// The host offers no memory to workloads.
    pub has_no_memory: bool,
    pub has_neighbour: bool,
    /// The store refuses the replicas of this host, and accepts its daemon.
    pub has_bad_credentials: bool,
    /// The tick at which the host has begun to drain for a shutdown.
    pub leaving_since: Option<u64>,
    pub is_shutting_down: bool,
    /// No neighbor confirms the floating addresses of its primaries.
    pub is_unreachable: bool,
    pub cpu: Option<CpuFeatures>,
    pub reconciler: Option<Reconciler>,
    pub processes: BTreeMap<WorkloadName, Process>,
    pub directories: BTreeMap<WorkloadName, Directory>,
    pub volumes: BTreeMap<VolumeKey, volumes::VolumeDirectory>,
    /// The tick of the last failed fetch of each volume.
    failed_fetches: BTreeMap<VolumeKey, u64>,
    pub set_aside: Vec<(DiskName, Data)>,
    /// The sequence number of the last report that the store has accepted.
    sequence: u64,
    seen: SeenRecords,
    restore_found_ms: Option<u64>,
    /// What the daemon has read before it has lost a built-in store.
    last_reading: Option<Box<ClusterView>>,
}

/// The content of the store. The view's heartbeats, claims and indexes are derived at each tick.
#[derive(Clone, Debug, Default)]
pub struct Store {
    pub view: ClusterView,
    pub arbiter: MemoryArbiter,
    /// The tick at which each host's heartbeat expires.
    heartbeats: BTreeMap<HostName, u64>,
    saved_at: u64,
}

#[derive(Clone)]
pub struct SimCluster {
    pub random: Xorshift,
    pub tick: u64,
    pub hosts: BTreeMap<HostName, SimHost>,
    pub store: Store,
    /// An earlier state of the store, for stale reads.
    stale_view: Option<ClusterView>,
    stale_since: u64,
    pub is_store_up: bool,
    /// The store serves reads and heartbeats, but refuses writes.
    pub is_store_full: bool,
    /// The hosts that run the store's members; empty if it runs elsewhere.
    pub store_hosts: Vec<HostName>,
    pub built_in_store: Option<BuiltInStore>,
    /// Whether the next backup that wins a claim exits before it has replayed its log.
    pub interrupts_takeover: bool,
    /// The percentage of reads that are stale.
    pub stale_read_percent: u64,
    /// A daemon runs once in this many ticks on average.
    pub daemon_period: u64,
    pub histories: BTreeMap<DiskName, History>,
    /// How many volumes [`Self::run_with_volumes`] gives a workload.
    pub volume_count: usize,
    /// Whether the daemons sleep while nothing changes. The caller must then change the cluster only between runs.
    pub daemons_sleep: bool,
    /// The tick until which they sleep, unless a process changes its role.
    idle_until: u64,
    last_branch: u32,
    /// Only workloads with a named volume have an ID other than 0.
    last_record_id: u64,
    deleted_volumes: BTreeSet<VolumeKey>,
    /// How much a guest tries to keep in its first volume.
    pub guest_bytes: u64,
    /// The capacity in bytes of the last `volume resize`.
    pub requested_capacity: Option<u64>,
    pub volume_steps: Vec<(HostName, VolumeStep)>,
    pub steps: Vec<(HostName, Step)>,
    pub prints_steps: bool,
    pub events: Vec<Event>,
    pub load: Option<StoreLoad>,
}

pub fn host(name: &str) -> HostName {
    HostName(name.into())
}

pub fn workload_name(name: &str) -> WorkloadName {
    WorkloadName(name.into())
}

/// Returns the workload that `disk` was created for.
fn workload_of(disk: &str) -> WorkloadName {
    workload_name(disk.split_once('.').map_or(disk, |(workload, _)| workload))
}

fn new_workload(name: &str, home: &str) -> WorkloadState {
    let stop_timeout = Duration::from_secs(1);
    let requirements =
        Requirements { memory_bytes: 64 << 20, backups: 1, has_data: true, stop_timeout, ..Default::default() };
    WorkloadState {
        format: RECORD_FORMAT,
        name: workload_name(name),
        requirements,
        home: host(home),
        ..Default::default()
    }
}

impl SimCluster {
    fn now_ms(&self) -> u64 {
        self.tick * TICK.as_millis() as u64
    }

    pub fn new(seed: u64, hosts: &[(&str, Option<&str>)]) -> Self {
        let mut cluster = Self {
            random: Xorshift(seed),
            tick: 0,
            hosts: BTreeMap::new(),
            store: Store::default(),
            stale_view: None,
            stale_since: 0,
            is_store_up: true,
            is_store_full: false,
            store_hosts: Vec::new(),
            built_in_store: None,
            interrupts_takeover: false,
            stale_read_percent: 0,
            daemon_period: 2,
            histories: BTreeMap::new(),
            volume_count: 1,
            daemons_sleep: false,
            idle_until: 0,
            last_branch: 0,
            last_record_id: 0,
            deleted_volumes: BTreeSet::new(),
            guest_bytes: 0,
            requested_capacity: None,
            volume_steps: Vec::new(),
            steps: Vec::new(),
            prints_steps: false,
            events: Vec::new(),
            load: None,
        };
        for (name, rack) in hosts {
            cluster.hosts.insert(host(name), SimHost::default());
            cluster.start_host(name);
            let member = Host { name: host(name), rack: rack.map(Into::into), ..Host::default() };
            cluster.store.view.hosts.insert(host(name), member);
        }
        cluster
    }

    /// Creates a workload with a disk on `home`, and requests its start.
    pub fn create_workload(&mut self, name: &str, home: &str) {
        let workload = workload_name(name);
        self.store.view.workloads.insert(workload.clone(), new_workload(name, home));
        self.change(name, WorkloadState::request_start);
        let directory = Directory { disks: [(name.into(), Disk::default())].into(), ..Directory::default() };
        self.host_mut(home).directories.insert(workload, directory);
        self.histories.insert(name.into(), History::default());
    }

    pub fn host_mut(&mut self, name: &str) -> &mut SimHost {
        self.hosts.get_mut(&host(name)).expect("find the host")
    }

    pub fn directory_mut(&mut self, name: &str, workload: &str) -> &mut Directory {
        self.host_mut(name).directories.entry(workload_name(workload)).or_default()
    }

    pub fn workload_mut(&mut self, name: &str) -> &mut WorkloadState {
        self.store.view.workloads.get_mut(&workload_name(name)).expect("find the workload")
    }

    pub fn member_mut(&mut self, name: &str) -> &mut Host {
        self.store.view.hosts.get_mut(&host(name)).expect("find the host's record")
    }

    /// Changes a record as an operator's command does.
    pub fn change(&mut self, name: &str, change: impl FnOnce(&mut WorkloadState)) {
        let now_ms = self.now_ms();
        let volumes = self.volume_names(name);
        let view = &mut self.store.view;
        let mut workload = view.with_current_number(&view.workloads[&workload_name(name)]);
        change(&mut workload);
        // The model of a replica needs a disk.
        let needs_volumes = workload.requirements.record_id.0 > 0 && workload.requirements.volumes.is_empty();
        if needs_volumes && workload.requested.desired == DesiredState::Running {
            workload.requirements.volumes = volumes;
        }
        workload.requested.changed_ms = now_ms.max(workload.requested.changed_ms + 1);
        view.workloads.insert(workload_name(name), workload);
    }

    /// Adds a task to a workload, and returns its number.
    pub fn add_task(&mut self, name: &str, kind: TaskKind) -> OperationNumber {
        let workload = self.workload_mut(name);
        let number = workload.allocate_number();
        workload.task = Some(Task { number, kind });
        number
    }

    /// Runs `pollux cluster recover NAME --from HOST`, and returns whether it has succeeded. With `is_confirmed`, the
    /// operator accepts the losses, and switches off the hosts that are unreachable.
    pub fn recover(&mut self, name: &str, from: &str, is_confirmed: bool) -> bool {
        if !self.accepts_writes() || !self.is_daemon_connected(&host(from)) {
            return false;
        }
        self.update_reports(&self.hosts.keys().cloned().collect::<Vec<_>>());
        let view = &self.store.view;
        let workload = workload_name(name);
        if is_confirmed && !view.fork_losses(&view.workloads[&workload], &host(from)).is_empty() {
            let forks = view.open_forks(&view.workloads[&workload]);
            self.change(name, |record| record.accept_forks(&forks));
            return true;
        }
        let plan = view.plan_recovery(&view.workloads[&workload], &self.claim_state(&workload), &host(from));
        let Some(recovery) = plan.ok().filter(|recovery| is_confirmed || recovery.losses.is_empty()) else {
            return false;
        };
        if !recovery.losses.is_empty() {
            let unreachable = self.hosts.keys().filter(|name| !self.is_daemon_connected(name)).cloned();
            for name in unreachable.collect::<Vec<_>>().iter() {
                self.kill_host(&name.0);
            }
            self.accept_losses(&workload, &recovery);
        }
        self.execute_recovery(&workload, &recovery);
        self.change(name, |workload| workload.request_start_with(BackupWait::None));
        true
    }

    /// Records that an operator has given up the writes that the copies of `recovery` lack.
    fn accept_losses(&mut self, workload: &WorkloadName, recovery: &Recovery) {
        let mut disks = BTreeSet::from_iter(recovery.volumes.iter().map(|volume| volume.name.clone()));
        let record = &self.store.view.workloads[workload];
        disks.extend(record.attached.iter().map(|attachment| attachment.name.clone()));
        disks.extend(record.requirements.volumes.iter().cloned());
        disks.extend((record.requirements.record_id == RecordId(0)).then(|| workload.0.clone()));
        for disk in disks {
            let fetched = recovery.volumes.iter().find(|volume| volume.name == disk).and_then(|volume| {
                let mut copies = self.hosts.values().filter_map(|sim_host| sim_host.copy_of(&volume.key()));
                copies.find(|copy| volume.is_current(&copy.version(true)))
            });
            let chosen = fetched.or(self.any_disk(&recovery.host.0, &disk));
            let data = chosen.map_or_else(Data::default, |chosen| chosen.data);
            self.history_mut(&disk).accept_loss(data);
        }
    }

    pub fn history_mut(&mut self, disk: &str) -> &mut History {
        self.histories.get_mut(disk).expect("find the history")
    }

    /// Simulates a power loss: the host's processes and memory are lost.
    pub fn kill_host(&mut self, name: &str) {
        let sim_host = self.host_mut(name);
        sim_host.is_up = false;
        sim_host.leaving_since = None;
        sim_host.is_shutting_down = false;
        sim_host.reconciler = None;
        sim_host.known_defect = None;
        sim_host.processes.clear();
    }

    /// Starts a shutdown that first waits for the host's replicas to move, as that of the systemd unit does.
    pub fn drain_and_shut_down_host(&mut self, name: &str) {
        let tick = self.tick;
        let sim_host = self.host_mut(name);
        sim_host.leaving_since = sim_host.leaving_since.or(sim_host.is_up.then_some(tick));
    }

    /// Starts an orderly shutdown. The host is off once its replicas have exited.
    pub fn shut_down_host(&mut self, name: &str) {
        let sim_host = self.host_mut(name);
        sim_host.is_shutting_down = sim_host.is_up;
    }

    /// Starts the host if it is down, and its daemon if that is not running.
    pub fn start_host(&mut self, name: &str) {
        let sim_host = self.host_mut(name);
        sim_host.is_up = true;
        sim_host.reconciler.get_or_insert(Reconciler::new(host(name)));
    }

    /// Switches a host off, and replaces its disk with an empty one.
    pub fn lose_disk(&mut self, name: &str) {
        self.kill_host(name);
        let sim_host = self.host_mut(name);
        sim_host.directories = Default::default();
        sim_host.volumes = Default::default();
        sim_host.set_aside = Default::default();
        sim_host.seen = Default::default();
        sim_host.sequence = Default::default();
    }

    pub fn save_store(&self) -> Store {
        Store { saved_at: self.tick, ..self.store.clone() }
    }

    /// Replaces the store with a saved copy. As in etcd, the heartbeats of that time last for another period.
    pub fn restore_store(&mut self, saved: &Store) {
        for (name, record) in &saved.view.workloads {
            // The host that is to start the workload knows of no later run: it was restored too, or is off.
            let home = &self.hosts[&record.home];
            let last_number = home.directories.get(name).map_or(OperationNumber(0), |directory| directory.number);
            let current = self.store.view.workloads.get(name);
            let erases_recovery =
                current.is_some_and(|current| current.recovered_generation > record.recovered_generation);
            let is_start_pending = record.phase.start().is_some_and(|start| start > last_number);
            for (_, history) in self.histories.iter_mut().filter(|(disk, _)| workload_of(disk) == *name) {
                let repeats_start = history.has_wrong_disks && is_start_pending;
                history.may_be_split |= repeats_start || (erases_recovery && !home.is_up);
            }
        }
        self.store = saved.clone();
        self.stale_view = None;
        self.store.heartbeats.retain(|_, until| *until > saved.saved_at);
        for until in self.store.heartbeats.values_mut() {
            *until = self.tick + HEARTBEAT_TICKS;
        }
        let has_silent_host = self.hosts.keys().any(|name| !self.is_daemon_connected(name) && self.hosts[name].is_up);
        for (disk, history) in &mut self.histories {
            let workload = &workload_of(disk);
            history.restores += 1;
            let mut processes = self.hosts.values().filter_map(|sim_host| sim_host.processes.get(workload));
            let has_lost_peer = |process: &Process| match process.role {
                Role::Backup { silent_ticks, .. } => silent_ticks > 0,
                _ => process.role == Role::Claiming,
            };
            history.may_be_split |= has_silent_host || processes.any(has_lost_peer);
        }
        // The store was unavailable while it was restored.
        for (name, sim_host) in &mut self.hosts {
            sim_host.reconciler = sim_host.reconciler.as_ref().map(|_| Reconciler::new(name.clone()));
        }
    }

    /// Advances time until `until` holds or the timeout expires. Returns whether it holds.
    pub fn run_until(&mut self, timeout: Duration, mut until: impl FnMut(&Self) -> bool) -> bool {
        self.idle_until = 0;
        for _ in 0..timeout.as_millis() / TICK.as_millis() {
            if self.tick >= self.idle_until && until(self) {
                return true;
            }
            self.step();
        }
        until(self)
    }

    pub fn run_for(&mut self, seconds: u64) {
        self.run_until(Duration::from_secs(seconds), |_| false);
    }

    pub fn step(&mut self) {
        self.tick += 1;
        let before = self.process_fingerprint();
        self.step_store();
        self.step_processes();
        let has_changed = self.process_fingerprint() != before;
        if has_changed || self.tick >= self.idle_until {
            let is_idle = self.step_daemons() && !has_changed && self.daemons_sleep;
            self.idle_until = if is_idle { self.tick + IDLE_TICKS } else { 0 };
            self.assert_one_primary();
        }
    }

    /// Changes whenever a process exits, or changes its role or its generation.
    fn process_fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for process in self.hosts.values().flat_map(|sim_host| sim_host.processes.values()) {
            let Process { number, role, generation, join, .. } = process;
            (number, std::mem::discriminant(role), generation, join.is_some()).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn is_connected(&self, name: &HostName) -> bool {
        let sim_host = &self.hosts[name];
        sim_host.is_up && !sim_host.is_partitioned && !sim_host.has(HostTrouble::DropsLargeFrames)
    }

    pub fn accepts_writes(&self) -> bool {
        self.is_store_available() && !self.is_store_full
    }

    pub fn is_daemon_connected(&self, name: &HostName) -> bool {
        self.reaches_store(name) && self.has_working_daemon(name) && self.is_store_available()
    }
}
