//! A simulated cluster in virtual time: hosts, daemons, replica processes and a shared store. The reconcilers are the
//! real ones. A replica is a small model of the replication protocol.
//!
//! A *clone* or *join* is the initial sync of a new backup. A *claim* is a replica's attempt to become primary for the
//! next generation (failover number).

#![allow(dead_code, unreachable_pub, reason = "each test file uses only some of these helpers")]

use pollux_arbiter::{Arbiter, Claim, Decision, MemoryArbiter, Secret, first_generation};
use pollux_cluster::*;
use pollux_types::Generation;
use std::collections::BTreeMap;
use std::time::Duration;

#[path = "../../../../../tests/prng.rs"]
mod prng;
mod queries;
pub use prng::Xorshift;

pub const TICK: Duration = Duration::from_millis(100);
/// The most ticks that a process takes to start, or a clone to complete.
const MAX_DELAY_TICKS: u64 = 6;
/// The failure detection timeout, in ticks.
const FAILURE_TIMEOUT_TICKS: u64 = 3;

#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    Starting {
        until: u64,
    },
    Waiting,
    Joining {
        primary_host: HostName,
        until: u64,
    },
    Backup {
        primary_host: HostName,
        /// Ticks since the primary's last message.
        silent_ticks: u64,
    },
    Primary {
        backup: Option<HostName>,
        clone: Option<HostName>,
    },
    /// Must claim the next generation, but cannot reach the store.
    Claiming,
}

#[derive(Clone, Debug)]
pub struct Process {
    /// The number of the start or task that created this process; unique within the workload.
    pub number: u64,
    pub role: Role,
    pub generation: u64,
    /// The number of the workload's writes that this process has received or made.
    pub write_count: u64,
    holder: String,
}

#[derive(Clone, Debug)]
pub struct SimHost {
    pub is_up: bool,
    /// The host reaches neither the store nor other hosts.
    pub is_partitioned: bool,
    pub reconciler: Option<Reconciler>,
    pub processes: BTreeMap<WorkloadName, Process>,
    /// Per workload: the number of the last process started here, and the number of writes on its disk.
    pub disks: BTreeMap<WorkloadName, (u64, u64)>,
    pub failure_causes: BTreeMap<WorkloadName, String>,
    heartbeat: u64,
}

#[derive(Clone, Debug, Default)]
struct Store {
    hosts: BTreeMap<HostName, Host>,
    reports: BTreeMap<HostName, HostReport>,
    workloads: BTreeMap<WorkloadName, WorkloadState>,
}

pub struct SimCluster {
    pub random: Xorshift,
    pub tick: u64,
    pub hosts: BTreeMap<HostName, SimHost>,
    store: Store,
    /// An earlier state of the store, for stale reads.
    stale_store: Store,
    pub is_store_up: bool,
    /// The percentage of reads that are stale.
    pub stale_read_percent: u64,
    pub arbiter: MemoryArbiter,
    /// Per workload: the number of writes that clients have seen acknowledged.
    pub acknowledged_writes: BTreeMap<WorkloadName, u64>,
    pub steps: Vec<(HostName, Step)>,
    pub events: Vec<Event>,
    /// Each daemon's view in its last iteration.
    views: BTreeMap<HostName, ClusterView>,
}

pub fn host(name: &str) -> HostName {
    HostName(name.into())
}

pub fn workload_name(name: &str) -> WorkloadName {
    WorkloadName(name.into())
}

impl SimCluster {
    pub fn new(seed: u64, hosts: &[(&str, Option<&str>)]) -> Self {
        let mut cluster = Self {
            random: Xorshift(seed),
            tick: 0,
            hosts: BTreeMap::new(),
            store: Store::default(),
            stale_store: Store::default(),
            is_store_up: true,
            stale_read_percent: 0,
            arbiter: MemoryArbiter::default(),
            acknowledged_writes: BTreeMap::new(),
            steps: Vec::new(),
            events: Vec::new(),
            views: BTreeMap::new(),
        };
        for (name, rack) in hosts {
            let name = host(name);
            let sim_host = SimHost {
                is_up: true,
                is_partitioned: false,
                reconciler: Some(Reconciler::new(name.clone())),
                processes: BTreeMap::new(),
                disks: BTreeMap::new(),
                failure_causes: BTreeMap::new(),
                heartbeat: 0,
            };
            cluster.hosts.insert(name.clone(), sim_host);
            let rack = rack.map(Into::into);
            let member = Host { name: name.clone(), address: name.0.clone(), rack, ..Host::default() };
            cluster.store.hosts.insert(name, member);
        }
        cluster
    }

    /// Creates a workload on `home` and requests its start.
    pub fn create_workload(&mut self, name: &str, home: &str) {
        let name = workload_name(name);
        let mut workload = WorkloadState {
            format: RECORD_FORMAT,
            name: name.clone(),
            requirements: Requirements { memory_bytes: 512 << 20, needs_backup: true, preferred_hosts: Vec::new() },
            desired: DesiredState::Running,
            home: host(home),
            ..WorkloadState::default()
        };
        workload.start = Some(workload.allocate_number());
        self.store.workloads.insert(name.clone(), workload);
        self.host_mut(home).disks.insert(name.clone(), (0, 0));
        self.acknowledged_writes.insert(name, 0);
    }

    pub fn host_mut(&mut self, name: &str) -> &mut SimHost {
        self.hosts.get_mut(&host(name)).expect("find the host")
    }

    pub fn workload_mut(&mut self, name: &str) -> &mut WorkloadState {
        self.store.workloads.get_mut(&workload_name(name)).expect("a VM")
    }

    pub fn member_mut(&mut self, name: &str) -> &mut Host {
        self.store.hosts.get_mut(&host(name)).expect("find the host's record")
    }

    /// Removes a host from the cluster.
    pub fn remove_host(&mut self, name: &str) {
        self.store.hosts.remove(&host(name));
    }

    pub fn has_workload_record(&self, name: &str) -> bool {
        self.store.workloads.contains_key(&workload_name(name))
    }

    /// Adds a task to a workload, and returns its number.
    pub fn add_task(&mut self, name: &str, kind: TaskKind) -> u64 {
        let workload = self.workload_mut(name);
        let number = workload.allocate_number();
        workload.task = Some(Task { number, kind });
        number
    }

    /// Simulates a power loss: the host's processes and memory are lost.
    pub fn kill_host(&mut self, name: &str) {
        let sim_host = self.host_mut(name);
        (sim_host.is_up, sim_host.reconciler) = (false, None);
        sim_host.processes.clear();
        sim_host.failure_causes.clear();
    }

    pub fn start_host(&mut self, name: &str) {
        let sim_host = self.host_mut(name);
        if !sim_host.is_up {
            (sim_host.is_up, sim_host.reconciler) = (true, Some(Reconciler::new(host(name))));
        }
    }

    /// Advances time until `until` holds or the timeout expires. Returns whether it holds.
    pub fn run_until(&mut self, timeout: Duration, mut until: impl FnMut(&Self) -> bool) -> bool {
        for _ in 0..timeout.as_millis() / TICK.as_millis() {
            if until(self) {
                return true;
            }
            self.step();
        }
        until(self)
    }

    pub fn step(&mut self) {
        self.tick += 1;
        let names: Vec<_> = self.hosts.keys().cloned().collect();
        for name in &names {
            for workload in self.hosts[name].processes.keys().cloned().collect::<Vec<_>>() {
                self.step_process(name, &workload);
            }
        }
        for name in &names {
            if self.random.below(2) == 0 {
                self.step_daemon(name);
            }
        }
        if self.random.below(20) == 0 {
            self.stale_store = self.store.clone();
        }
        self.assert_invariants();
    }

    fn can_reach(&self, a: &HostName, b: &HostName) -> bool {
        let [a, b] = [a, b].map(|name| &self.hosts[name]);
        a.is_up && b.is_up && !a.is_partitioned && !b.is_partitioned
    }

    fn process(&self, host_name: &HostName, workload: &WorkloadName) -> Option<&Process> {
        self.hosts[host_name].processes.get(workload)
    }

    /// Claims the next generation for a process.
    fn claim(&mut self, host_name: &HostName, workload: &WorkloadName) -> Option<Decision> {
        if self.hosts[host_name].is_partitioned || !self.is_store_up {
            return None;
        }
        let process = &self.hosts[host_name].processes[workload];
        let generation = Generation(process.generation + 1);
        let previous_claim = self.arbiter.get_claim(workload.0.as_str(), Generation(process.generation)).ok().flatten();
        let claim = Claim {
            vm: workload.0.clone(),
            generation,
            holder: process.holder.clone(),
            predecessor: previous_claim.map(|claim| claim.holder),
            secret: Secret([0; 32]),
        };
        self.arbiter.claim(&claim).ok()
    }

    /// Advances one replica process by one tick.
    fn step_process(&mut self, host_name: &HostName, workload: &WorkloadName) {
        let Some(process) = self.process(host_name, workload).cloned() else { return };
        let has_lost_peer = |cluster: &Self, peer: &HostName, role_matches: fn(&Role, &HostName) -> bool| {
            !cluster.can_reach(host_name, peer)
                || !cluster.process(peer, workload).is_some_and(|other| role_matches(&other.role, host_name))
        };
        let is_backup = |role: &Role, host_name: &HostName| matches!(role, Role::Backup { primary_host: peer, .. } if peer == host_name);
        let is_joining = |role: &Role, host_name: &HostName| matches!(role, Role::Joining { primary_host: peer, .. } if peer == host_name);
        let is_primary = |role: &Role, host_name: &HostName| matches!(role, Role::Primary { backup, clone } if [backup, clone].contains(&&Some(host_name.clone())));
        let next = match &process.role {
            Role::Starting { until } if *until <= self.tick => Some(Role::Waiting),
            Role::Starting { .. } | Role::Waiting => Some(process.role.clone()),
            // A joining backup exits when it loses the primary.
            Role::Joining { primary_host: peer, .. } if has_lost_peer(self, peer, is_primary) => None,
            Role::Joining { primary_host: peer, until } if *until <= self.tick => {
                self.complete_join(peer, host_name, workload);
                return;
            }
            Role::Joining { .. } => Some(process.role.clone()),
            Role::Primary { backup: Some(backup), .. } if has_lost_peer(self, backup, is_backup) => {
                self.claim_primary(host_name, workload)
            }
            Role::Backup { primary_host: peer, silent_ticks }
                if has_lost_peer(self, peer, is_primary) && *silent_ticks < FAILURE_TIMEOUT_TICKS =>
            {
                Some(Role::Backup { primary_host: peer.clone(), silent_ticks: silent_ticks + 1 })
            }
            Role::Backup { primary_host: peer, .. } if has_lost_peer(self, peer, is_primary) => {
                self.claim_primary(host_name, workload)
            }
            Role::Claiming => self.claim_primary(host_name, workload),
            Role::Primary { backup, clone: Some(new_backup) } if has_lost_peer(self, new_backup, is_joining) => {
                Some(Role::Primary { backup: backup.clone(), clone: None })
            }
            role => Some(role.clone()),
        };
        let sim_host = self.hosts.get_mut(host_name).expect("find the host");
        let Some(role) = next else {
            sim_host.processes.remove(workload);
            return;
        };
        let process = sim_host.processes.get_mut(workload).expect("find the process");
        process.role = role;
        if let Role::Primary { backup, .. } = &process.role {
            process.write_count += 1;
            let (backup, write_count) = (backup.clone(), process.write_count);
            sim_host.disks.get_mut(workload).expect("find the workload's disk").1 = write_count;
            if let Some(backup) = backup {
                // The backup has the log before a write is acknowledged. Its disk lags behind its log.
                let lag = self.random.below(4);
                let sim_host = self.hosts.get_mut(&backup).expect("find the backup's host");
                sim_host.processes.get_mut(workload).expect("find the process").write_count = write_count;
                sim_host.disks.get_mut(workload).expect("find the backup's disk").1 = write_count.saturating_sub(lag);
            }
            self.acknowledged_writes.insert(workload.clone(), write_count);
        }
    }

    fn claim_primary(&mut self, host_name: &HostName, workload: &WorkloadName) -> Option<Role> {
        match self.claim(host_name, workload) {
            Some(Decision::Won) => {
                let process = self.hosts.get_mut(host_name)?.processes.get_mut(workload)?;
                process.generation += 1;
                Some(Role::Primary { backup: None, clone: None })
            }
            Some(_) => None,
            None => Some(Role::Claiming),
        }
    }

    fn complete_join(&mut self, primary_host: &HostName, host_name: &HostName, workload: &WorkloadName) {
        let Role::Primary { backup: old, .. } = self.hosts[primary_host].processes[workload].role.clone() else {
            return;
        };
        if let Some(old) = old {
            // The primary fences the old backup with a claim. The new backup joins only after that claim has
            // succeeded.
            if self.claim(primary_host, workload) != Some(Decision::Won) {
                return;
            }
            self.host_mut(&old.0).processes.remove(workload);
            self.host_mut(&primary_host.0).processes.get_mut(workload).expect("find the process").generation += 1;
        }
        let primary =
            self.hosts.get_mut(primary_host).and_then(|m| m.processes.get_mut(workload)).expect("find the process");
        primary.role = Role::Primary { backup: Some(host_name.clone()), clone: None };
        let (generation, write_count) = (primary.generation, primary.write_count);
        let new_backup =
            self.hosts.get_mut(host_name).and_then(|m| m.processes.get_mut(workload)).expect("find the process");
        (new_backup.generation, new_backup.write_count) = (generation, write_count);
        new_backup.role = Role::Backup { primary_host: primary_host.clone(), silent_ticks: 0 };
    }

    /// Checks the invariants.
    fn assert_invariants(&self) {
        for workload in self.acknowledged_writes.keys() {
            let processes =
                || self.hosts.iter().filter_map(|(host_name, m)| Some((host_name, m.processes.get(workload)?)));
            let is_primary = |p: &Process| matches!(p.role, Role::Primary { .. });
            let primary: Vec<_> = processes().filter(|(_, process)| is_primary(process)).collect();
            // A partitioned primary may not know that it was replaced, but its output reaches no client.
            let reachable = primary.iter().filter(|(host_name, _)| !self.hosts[*host_name].is_partitioned).count();
            assert!(reachable <= 1, "{workload} runs twice: {primary:?}");
            let Some((host_name, Process { role: Role::Primary { backup: Some(backup), .. }, .. })) = primary.first()
            else {
                continue;
            };
            assert_ne!(*host_name, backup, "{workload} and its backup are on one host");
            let [own, other] = [*host_name, backup].map(|name| self.store.hosts[name].rack.clone());
            assert!(own.is_none() || own != other, "{workload} and its backup are in one rack");
        }
    }

    /// Runs one iteration of a host's daemon.
    fn step_daemon(&mut self, local_host: &HostName) {
        let sim_host = &self.hosts[local_host];
        if sim_host.reconciler.is_none() || sim_host.is_partitioned || !self.is_store_up {
            return;
        }
        let mut reconciler = sim_host.reconciler.clone().expect("the daemon is running");
        let now = TICK * self.tick as u32;
        let report = self.report(local_host);
        let source = if self.random.below(100) < self.stale_read_percent { &self.stale_store } else { &self.store };
        let mut view = ClusterView {
            hosts: self.store.hosts.clone(),
            reports: source.reports.clone(),
            workloads: source.workloads.clone(),
            ..ClusterView::default()
        };
        view.reports.insert(local_host.clone(), report);
        for workload in view.workloads.keys().cloned().collect::<Vec<_>>() {
            let claim_state = self.claim_state(local_host, &workload);
            view.claims.insert(workload, claim_state);
        }
        reconciler.observe(now, &mut view);
        self.store.reports.insert(local_host.clone(), view.reports[local_host].clone());
        for workload in view.workloads.values() {
            let diagnosis = view.diagnose(workload);
            assert!(
                !diagnosis.cause.is_empty()
                    && (diagnosis.hint.is_some() || !matches!(diagnosis.state, State::Down | State::Blocked)),
                "{diagnosis:?}"
            );
            if let Some(step) = reconciler.next_step(&view, workload) {
                self.steps.push((local_host.clone(), step.clone()));
                self.execute(local_host, workload, step);
            }
        }
        self.hosts.get_mut(local_host).expect("find the host").reconciler = Some(reconciler);
        self.views.insert(local_host.clone(), view);
    }

    fn report(&mut self, local_host: &HostName) -> HostReport {
        let sim_host = self.hosts.get_mut(local_host).expect("find the host");
        sim_host.heartbeat += 1;
        let replica = |(workload, (number, _)): (&WorkloadName, &(u64, u64))| {
            let process = sim_host.processes.get(workload);
            let state = match process.map(|process| (&process.role, process.generation)) {
                None => sim_host
                    .failure_causes
                    .get(workload)
                    .map_or(ReplicaState::Absent, |cause| ReplicaState::Failed { cause: cause.clone() }),
                Some((Role::Starting { .. }, _)) => ReplicaState::Starting,
                Some((Role::Waiting, _)) => ReplicaState::Waiting,
                Some((Role::Joining { .. }, _)) => ReplicaState::Joining,
                Some((Role::Claiming, generation)) => ReplicaState::TakingOver { generation },
                Some((Role::Backup { .. }, generation)) => ReplicaState::Backup { generation },
                Some((Role::Primary { backup, clone }, generation)) => {
                    let clone =
                        clone.as_ref().map(|_| CloneProgress { stage: "stream".into(), sent_mib: 50, left_s: None });
                    ReplicaState::Primary {
                        generation,
                        backup: backup.as_ref().map(|host| host.0.clone()),
                        clone,
                        failure: None,
                    }
                }
            };
            let address = Some(local_host.0.clone());
            ReplicaReport { vm: workload.clone(), number: *number, state, address, ..ReplicaReport::default() }
        };
        HostReport {
            host: local_host.clone(),
            heartbeat: sim_host.heartbeat,
            software: "pollux".into(),
            versions: SUPPORTED_VERSIONS,
            memory_bytes: 8 << 30,
            cpus: 4,
            replicas: sim_host.disks.iter().map(replica).collect(),
            ..HostReport::default()
        }
    }

    fn claim_state(&self, local_host: &HostName, workload: &WorkloadName) -> ClaimState {
        let parse_holder = |holder: &str| {
            holder.rsplit_once('-').map(|(name, n)| (host(name), n.parse().expect("parse the process number")))
        };
        let host_of = |holder: &str| parse_holder(holder).map(|(host, _)| host);
        match self.arbiter.latest_claim(&workload.0) {
            None => ClaimState::Unclaimed,
            Some(claim) if claim.is_tombstone() => {
                let (by, number) =
                    claim.predecessor.as_deref().and_then(parse_holder).expect("the holder is a replica");
                ClaimState::Released { by: Some(by), number }
            }
            Some(claim) => {
                let by = host_of(&claim.holder);
                let is_alive = self.process(local_host, workload).is_some_and(|process| process.holder == claim.holder);
                let is_dead = by.as_ref() == Some(local_host) && !is_alive;
                ClaimState::Held { by, is_dead }
            }
        }
    }

    fn execute(&mut self, local_host: &HostName, expected_record: &WorkloadState, step: Step) {
        match step {
            Step::Update(workload, event) => {
                if self.store.workloads.get(&workload.name) == Some(expected_record) {
                    self.store.workloads.insert(workload.name.clone(), *workload);
                    self.events.extend(event);
                }
            }
            Step::DeleteRecord(workload) => drop(self.store.workloads.remove(&workload)),
            Step::Start(workload, number) => self.start(local_host, &workload, number),
            Step::StartBackup(workload, number) => {
                let until = self.tick + self.random.below(MAX_DELAY_TICKS);
                self.spawn(local_host, &workload, number, Role::Starting { until }, (0, String::new()), 0);
            }
            Step::Protect(workload, address) => self.start_clone(local_host, &workload, &host(&address)),
            Step::Unprotect(workload) => {
                let Some(process) = self.host_mut(&local_host.0).processes.get_mut(&workload) else { return };
                let Role::Primary { backup, .. } = &process.role else { return };
                let backup_host = backup.clone();
                process.role = Role::Primary { backup: None, clone: None };
                backup_host.and_then(|host| self.host_mut(&host.0).processes.remove(&workload));
            }
            Step::SwitchOver(workload) => {
                let old = self.host_mut(&local_host.0).processes.get(&workload).cloned();
                let Some(Role::Primary { backup: Some(backup), .. }) = old.map(|old| old.role) else { return };
                // Modelled as an immediate failover. If the store is unreachable, the old primary continues.
                if let Some(role) = self.claim_primary(&backup, &workload) {
                    self.host_mut(&backup.0).processes.get_mut(&workload).expect("find the process").role = role;
                    self.host_mut(&local_host.0).processes.remove(&workload);
                }
            }
            Step::Stop(workload) => self.shut_down_guest(local_host, &workload),
            Step::StopReplica(workload, number) | Step::Kill(workload, number) => {
                let processes = &mut self.host_mut(&local_host.0).processes;
                if processes.get(&workload).is_some_and(|process| process.number == number) {
                    processes.remove(&workload);
                }
            }
            Step::RemoveFiles(workload) => drop(self.host_mut(&local_host.0).disks.remove(&workload)),
        }
    }

    /// Shuts down the guest on both replicas.
    pub fn shut_down_guest(&mut self, local_host: &HostName, workload: &WorkloadName) {
        let Some(process) = self.host_mut(&local_host.0).processes.remove(workload) else { return };
        let Role::Primary { backup, .. } = &process.role else { return };
        if let Some(backup) = backup {
            self.host_mut(&backup.0).processes.remove(workload);
        }
        let _ = self.arbiter.retire(&workload.0, Generation(process.generation), &process.holder);
    }

    fn spawn(
        &mut self,
        local_host: &HostName,
        workload: &WorkloadName,
        number: u64,
        role: Role,
        (generation, holder): (u64, String),
        write_count: u64,
    ) {
        let holder = if holder.is_empty() { format!("{local_host}-{number}") } else { holder };
        let sim_host = self.host_mut(&local_host.0);
        assert!(!sim_host.processes.contains_key(workload), "{workload} has a process on {local_host} already");
        let disk = sim_host.disks.entry(workload.clone()).or_insert((0, 0));
        assert!(disk.0 < number, "number {number} of {workload} is used twice on {local_host}");
        disk.0 = number;
        sim_host.failure_causes.remove(workload);
        sim_host.processes.insert(workload.clone(), Process { number, role, generation, write_count, holder });
    }

    /// Starts from the disk, which must have every acknowledged write.
    fn start(&mut self, local_host: &HostName, workload: &WorkloadName, number: u64) {
        if let Some(claim) = self.arbiter.latest_claim(&workload.0).filter(|claim| !claim.is_tombstone()).cloned() {
            let decision = self.arbiter.retire(&workload.0, claim.generation, &claim.holder);
            if decision != Ok(Decision::Won) {
                return;
            }
        }
        let newest = self.arbiter.latest_claim(&workload.0).cloned();
        let generation = first_generation(newest.as_ref()).expect("the workload is unclaimed");
        let holder = format!("{local_host}-{number}");
        let predecessor = newest.map(|claim| claim.holder);
        let claim =
            Claim { vm: workload.0.clone(), generation, holder: holder.clone(), predecessor, secret: Secret([0; 32]) };
        assert_eq!(self.arbiter.claim(&claim), Ok(Decision::Won));
        let write_count = self.hosts[local_host].disks[workload].1;
        assert!(
            write_count >= self.acknowledged_writes[workload],
            "{workload} starts on {local_host} from an old disk: {write_count} < {}",
            self.acknowledged_writes[workload]
        );
        let role = Role::Primary { backup: None, clone: None };
        self.spawn(local_host, workload, number, role, (generation.0, holder), write_count);
    }

    fn start_clone(&mut self, local_host: &HostName, workload: &WorkloadName, host_name: &HostName) {
        let until = self.tick + 1 + self.random.below(MAX_DELAY_TICKS);
        if !self.can_reach(local_host, host_name)
            || !self.process(host_name, workload).is_some_and(|p| p.role == Role::Waiting)
        {
            return;
        }
        let Some(process) = self.host_mut(&local_host.0).processes.get_mut(workload) else { return };
        let Role::Primary { clone, .. } = &mut process.role else { return };
        if clone.is_none() {
            *clone = Some(host_name.clone());
            let new_backup = self.host_mut(&host_name.0).processes.get_mut(workload).expect("find the process");
            new_backup.role = Role::Joining { primary_host: local_host.clone(), until };
        }
    }
}
