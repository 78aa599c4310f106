//! A simulated cluster in virtual time: hosts, daemons, replica processes, a store and an arbiter. The
//! reconcilers are the real ones. A replica is a small model of the replication protocol.

#![allow(dead_code, unreachable_pub, reason = "every test file uses a part of this")]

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
const TIMEOUT: u64 = 3;

#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    Starting {
        until: u64,
    },
    Waiting,
    Joining {
        of: HostName,
        until: u64,
    },
    Backup {
        of: HostName,
        /// Ticks since the primary's last message.
        silent_ticks: u64,
    },
    Primary {
        backup: Option<HostName>,
        clone: Option<HostName>,
    },
    /// Must claim the next generation, but cannot reach the arbiter.
    Claiming,
}

#[derive(Clone, Debug)]
pub struct Process {
    pub number: u64,
    pub role: Role,
    pub generation: u64,
    /// The number of the workload's writes that this process has.
    pub written: u64,
    holder: String,
}

#[derive(Clone, Debug)]
pub struct SimHost {
    pub is_up: bool,
    /// The host reaches neither the store nor other hosts.
    pub is_partitioned: bool,
    pub reconciler: Option<Reconciler>,
    pub processes: BTreeMap<WorkloadName, Process>,
    /// Per workload: the last number that was started here, and the number of writes on its disk.
    pub disks: BTreeMap<WorkloadName, (u64, u64)>,
    pub failed: BTreeMap<WorkloadName, String>,
    heartbeat: u64,
}

#[derive(Clone, Debug, Default)]
struct Store {
    hosts: BTreeMap<HostName, Host>,
    reports: BTreeMap<HostName, HostReport>,
    vms: BTreeMap<WorkloadName, WorkloadState>,
}

pub struct World {
    pub random: Xorshift,
    pub tick: u64,
    pub machines: BTreeMap<HostName, SimHost>,
    store: Store,
    /// An earlier state of the store, for stale reads.
    stale_store: Store,
    pub is_store_up: bool,
    /// The percentage of reads that are stale.
    pub stale_read_percent: u64,
    pub ledger: MemoryArbiter,
    /// Per workload: the number of writes that clients have seen acknowledged.
    pub acknowledged: BTreeMap<WorkloadName, u64>,
    pub steps: Vec<(HostName, Step)>,
    pub events: Vec<Event>,
    /// Each daemon's view in its last iteration.
    views: BTreeMap<HostName, ClusterView>,
}

pub fn host(name: &str) -> HostName {
    HostName(name.into())
}

pub fn vm_name(name: &str) -> WorkloadName {
    WorkloadName(name.into())
}

impl World {
    pub fn new(seed: u64, hosts: &[(&str, Option<&str>)]) -> Self {
        let mut world = Self {
            random: Xorshift(seed),
            tick: 0,
            machines: BTreeMap::new(),
            store: Store::default(),
            stale_store: Store::default(),
            is_store_up: true,
            stale_read_percent: 0,
            ledger: MemoryArbiter::default(),
            acknowledged: BTreeMap::new(),
            steps: Vec::new(),
            events: Vec::new(),
            views: BTreeMap::new(),
        };
        for (name, rack) in hosts {
            let name = host(name);
            let machine = SimHost {
                is_up: true,
                is_partitioned: false,
                reconciler: Some(Reconciler::new(name.clone())),
                processes: BTreeMap::new(),
                disks: BTreeMap::new(),
                failed: BTreeMap::new(),
                heartbeat: 0,
            };
            world.machines.insert(name.clone(), machine);
            let rack = rack.map(Into::into);
            let member = Host { name: name.clone(), address: name.0.clone(), rack, ..Host::default() };
            world.store.hosts.insert(name, member);
        }
        world
    }

    /// Creates a workload on `home` and requests its start.
    pub fn create(&mut self, name: &str, home: &str) {
        let name = vm_name(name);
        let mut vm = WorkloadState {
            format: FORMAT,
            name: name.clone(),
            requirements: Requirements { memory_bytes: 512 << 20, backup: true, prefer: Vec::new() },
            desired: DesiredState::Running,
            home: host(home),
            ..WorkloadState::default()
        };
        vm.start = Some(vm.next_number());
        self.store.vms.insert(name.clone(), vm);
        self.machine(home).disks.insert(name.clone(), (0, 0));
        self.acknowledged.insert(name, 0);
    }

    pub fn machine(&mut self, name: &str) -> &mut SimHost {
        self.machines.get_mut(&host(name)).expect("a host")
    }

    pub fn vm(&mut self, name: &str) -> &mut WorkloadState {
        self.store.vms.get_mut(&vm_name(name)).expect("a VM")
    }

    pub fn member(&mut self, name: &str) -> &mut Host {
        self.store.hosts.get_mut(&host(name)).expect("a member")
    }

    /// Removes a host from the cluster.
    pub fn remove(&mut self, name: &str) {
        self.store.hosts.remove(&host(name));
    }

    pub fn is_recorded(&self, name: &str) -> bool {
        self.store.vms.contains_key(&vm_name(name))
    }

    /// Adds a task to a workload, and returns its number.
    pub fn add_task(&mut self, name: &str, kind: TaskKind) -> u64 {
        let vm = self.vm(name);
        let number = vm.next_number();
        vm.task = Some(Task { number, kind });
        number
    }

    /// Returns the host of the workload's primary.
    pub fn primary_host(&self, name: &str) -> Option<HostName> {
        let name = vm_name(name);
        let runs =
            |machine: &SimHost| machine.processes.get(&name).is_some_and(|p| matches!(p.role, Role::Primary { .. }));
        self.machines.iter().find(|(_, machine)| runs(machine)).map(|(host, _)| host.clone())
    }

    /// Returns the host of the workload's backup.
    pub fn backup_host(&self, name: &str) -> Option<HostName> {
        let at = self.primary_host(name)?;
        match &self.machines[&at].processes[&vm_name(name)].role {
            Role::Primary { backup, .. } => backup.clone(),
            _ => None,
        }
    }

    /// Simulates a power loss: the host's processes and memory are lost.
    pub fn kill_host(&mut self, name: &str) {
        let machine = self.machine(name);
        (machine.is_up, machine.reconciler) = (false, None);
        machine.processes.clear();
        machine.failed.clear();
    }

    pub fn start_host(&mut self, name: &str) {
        let machine = self.machine(name);
        if !machine.is_up {
            (machine.is_up, machine.reconciler) = (true, Some(Reconciler::new(host(name))));
        }
    }

    /// Advances time until `until` holds or the timeout expires. Returns whether it holds.
    pub fn run(&mut self, timeout: Duration, mut until: impl FnMut(&Self) -> bool) -> bool {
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
        let names: Vec<_> = self.machines.keys().cloned().collect();
        for name in &names {
            for vm in self.machines[name].processes.keys().cloned().collect::<Vec<_>>() {
                self.step_process(name, &vm);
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
        self.check();
    }

    fn reaches(&self, a: &HostName, b: &HostName) -> bool {
        let [a, b] = [a, b].map(|name| &self.machines[name]);
        a.is_up && b.is_up && !a.is_partitioned && !b.is_partitioned
    }

    fn process(&self, at: &HostName, vm: &WorkloadName) -> Option<&Process> {
        self.machines[at].processes.get(vm)
    }

    /// Claims the next generation for a process.
    fn claim(&mut self, at: &HostName, vm: &WorkloadName) -> Option<Decision> {
        if self.machines[at].is_partitioned || !self.is_store_up {
            return None;
        }
        let process = &self.machines[at].processes[vm];
        let generation = Generation(process.generation + 1);
        let before = self.ledger.get_claim(vm.0.as_str(), Generation(process.generation)).ok().flatten();
        let claim = Claim {
            vm: vm.0.clone(),
            generation,
            holder: process.holder.clone(),
            predecessor: before.map(|claim| claim.holder),
            secret: Secret([0; 32]),
        };
        self.ledger.claim(&claim).ok()
    }

    /// Advances one replica process by one tick.
    fn step_process(&mut self, at: &HostName, vm: &WorkloadName) {
        let Some(process) = self.process(at, vm).cloned() else { return };
        let lost = |world: &Self, of: &HostName, is: fn(&Role, &HostName) -> bool| {
            !world.reaches(at, of) || !world.process(of, vm).is_some_and(|other| is(&other.role, at))
        };
        let is_backup = |role: &Role, at: &HostName| matches!(role, Role::Backup { of, .. } if of == at);
        let is_joining = |role: &Role, at: &HostName| matches!(role, Role::Joining { of, .. } if of == at);
        let is_primary = |role: &Role, at: &HostName| matches!(role, Role::Primary { backup, clone } if [backup, clone].contains(&&Some(at.clone())));
        let next = match &process.role {
            Role::Starting { until } if *until <= self.tick => Some(Role::Waiting),
            Role::Starting { .. } | Role::Waiting => Some(process.role.clone()),
            // A joining backup exits when it loses the primary.
            Role::Joining { of, .. } if lost(self, of, is_primary) => None,
            Role::Joining { of, until } if *until <= self.tick => {
                self.join(of, at, vm);
                return;
            }
            Role::Joining { .. } => Some(process.role.clone()),
            Role::Primary { backup: Some(backup), .. } if lost(self, backup, is_backup) => self.claim_primary(at, vm),
            Role::Backup { of, silent_ticks } if lost(self, of, is_primary) && *silent_ticks < TIMEOUT => {
                Some(Role::Backup { of: of.clone(), silent_ticks: silent_ticks + 1 })
            }
            Role::Backup { of, .. } if lost(self, of, is_primary) => self.claim_primary(at, vm),
            Role::Claiming => self.claim_primary(at, vm),
            Role::Primary { backup, clone: Some(joiner) } if lost(self, joiner, is_joining) => {
                Some(Role::Primary { backup: backup.clone(), clone: None })
            }
            role => Some(role.clone()),
        };
        let machine = self.machines.get_mut(at).expect("a host");
        let Some(role) = next else {
            machine.processes.remove(vm);
            return;
        };
        let process = machine.processes.get_mut(vm).expect("find the process");
        process.role = role;
        if let Role::Primary { backup, .. } = &process.role {
            process.written += 1;
            let (backup, written) = (backup.clone(), process.written);
            machine.disks.get_mut(vm).expect("it has disks").1 = written;
            if let Some(backup) = backup {
                // The backup has the log before a write is acknowledged. Its disk lags behind its log.
                let lag = self.random.below(4);
                let machine = self.machines.get_mut(&backup).expect("a host");
                machine.processes.get_mut(vm).expect("find the process").written = written;
                machine.disks.get_mut(vm).expect("it has disks").1 = written.saturating_sub(lag);
            }
            self.acknowledged.insert(vm.clone(), written);
        }
    }

    fn claim_primary(&mut self, at: &HostName, vm: &WorkloadName) -> Option<Role> {
        match self.claim(at, vm) {
            Some(Decision::Won) => {
                let process = self.machines.get_mut(at)?.processes.get_mut(vm)?;
                process.generation += 1;
                Some(Role::Primary { backup: None, clone: None })
            }
            Some(_) => None,
            None => Some(Role::Claiming),
        }
    }

    fn join(&mut self, of: &HostName, at: &HostName, vm: &WorkloadName) {
        let Role::Primary { backup: old, .. } = self.machines[of].processes[vm].role.clone() else { return };
        if let Some(old) = old {
            // The primary fences the old backup with a claim. The new backup joins only after that claim has
            // succeeded.
            if self.claim(of, vm) != Some(Decision::Won) {
                return;
            }
            self.machine(&old.0).processes.remove(vm);
            self.machine(&of.0).processes.get_mut(vm).expect("find the process").generation += 1;
        }
        let primary = self.machines.get_mut(of).and_then(|m| m.processes.get_mut(vm)).expect("find the process");
        primary.role = Role::Primary { backup: Some(at.clone()), clone: None };
        let (generation, written) = (primary.generation, primary.written);
        let joiner = self.machines.get_mut(at).and_then(|m| m.processes.get_mut(vm)).expect("find the process");
        (joiner.generation, joiner.written) = (generation, written);
        joiner.role = Role::Backup { of: of.clone(), silent_ticks: 0 };
    }

    /// Checks the invariants.
    fn check(&self) {
        for vm in self.acknowledged.keys() {
            let processes = || self.machines.iter().filter_map(|(at, m)| Some((at, m.processes.get(vm)?)));
            let is_primary = |p: &Process| matches!(p.role, Role::Primary { .. });
            let primary: Vec<_> = processes().filter(|(_, process)| is_primary(process)).collect();
            // A partitioned primary may not know that it was replaced, but its output reaches no client.
            let reachable = primary.iter().filter(|(at, _)| !self.machines[*at].is_partitioned).count();
            assert!(reachable <= 1, "{vm} runs twice: {primary:?}");
            let Some((at, Process { role: Role::Primary { backup: Some(backup), .. }, .. })) = primary.first() else {
                continue;
            };
            assert_ne!(*at, backup, "{vm} and its backup are on one host");
            let [own, other] = [*at, backup].map(|name| self.store.hosts[name].rack.clone());
            assert!(own.is_none() || own != other, "{vm} and its backup are in one rack");
        }
    }

    /// Runs one iteration of a host's daemon.
    fn step_daemon(&mut self, local_host: &HostName) {
        let machine = &self.machines[local_host];
        if machine.reconciler.is_none() || machine.is_partitioned || !self.is_store_up {
            return;
        }
        let mut reconciler = machine.reconciler.clone().expect("the daemon runs");
        let now = TICK * self.tick as u32;
        let report = self.report(local_host);
        let source = if self.random.below(100) < self.stale_read_percent { &self.stale_store } else { &self.store };
        let mut view = ClusterView {
            hosts: self.store.hosts.clone(),
            reports: source.reports.clone(),
            vms: source.vms.clone(),
            ..ClusterView::default()
        };
        view.reports.insert(local_host.clone(), report);
        for vm in view.vms.keys().cloned().collect::<Vec<_>>() {
            let claim_state = self.claim_state(local_host, &vm);
            view.claims.insert(vm, claim_state);
        }
        reconciler.observe(now, &mut view);
        self.store.reports.insert(local_host.clone(), view.reports[local_host].clone());
        for vm in view.vms.values() {
            let diagnosis = view.diagnose(vm);
            assert!(
                !diagnosis.cause.is_empty()
                    && (diagnosis.hint.is_some() || !matches!(diagnosis.state, State::Down | State::Blocked)),
                "{diagnosis:?}"
            );
            if let Some(step) = reconciler.next(&view, vm) {
                self.steps.push((local_host.clone(), step.clone()));
                self.execute(local_host, vm, step);
            }
        }
        self.machines.get_mut(local_host).expect("a host").reconciler = Some(reconciler);
        self.views.insert(local_host.clone(), view);
    }

    fn report(&mut self, local_host: &HostName) -> HostReport {
        let machine = self.machines.get_mut(local_host).expect("a host");
        machine.heartbeat += 1;
        let replica = |(vm, (number, _)): (&WorkloadName, &(u64, u64))| {
            let process = machine.processes.get(vm);
            let state = match process.map(|process| (&process.role, process.generation)) {
                None => machine
                    .failed
                    .get(vm)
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
            ReplicaReport { vm: vm.clone(), number: *number, state, address, ..ReplicaReport::default() }
        };
        HostReport {
            host: local_host.clone(),
            heartbeat: machine.heartbeat,
            software: "pollux".into(),
            versions: SUPPORTED_VERSIONS,
            memory_bytes: 8 << 30,
            cpus: 4,
            replicas: machine.disks.iter().map(replica).collect(),
            ..HostReport::default()
        }
    }

    fn claim_state(&self, local_host: &HostName, vm: &WorkloadName) -> ClaimState {
        let parse_holder =
            |holder: &str| holder.rsplit_once('-').map(|(name, n)| (host(name), n.parse().expect("a number")));
        let host_of = |holder: &str| parse_holder(holder).map(|(host, _)| host);
        match self.ledger.newest(&vm.0) {
            None => ClaimState::Unclaimed,
            Some(claim) if claim.is_tombstone() => {
                let (by, number) =
                    claim.predecessor.as_deref().and_then(parse_holder).expect("the holder is a replica");
                ClaimState::Released { by: Some(by), number }
            }
            Some(claim) => {
                let by = host_of(&claim.holder);
                let is_alive = self.process(local_host, vm).is_some_and(|process| process.holder == claim.holder);
                let is_dead = by.as_ref() == Some(local_host) && !is_alive;
                ClaimState::Held { by, is_dead }
            }
        }
    }

    fn execute(&mut self, local_host: &HostName, read: &WorkloadState, step: Step) {
        match step {
            Step::Update(vm, event) => {
                if self.store.vms.get(&vm.name) == Some(read) {
                    self.store.vms.insert(vm.name.clone(), *vm);
                    self.events.extend(event);
                }
            }
            Step::DeleteRecord(vm) => drop(self.store.vms.remove(&vm)),
            Step::Start(vm, number) => self.start(local_host, &vm, number),
            Step::StartBackup(vm, number) => {
                let until = self.tick + self.random.below(MAX_DELAY_TICKS);
                self.spawn(local_host, &vm, number, Role::Starting { until }, (0, String::new()), 0);
            }
            Step::Protect(vm, address) => self.protect(local_host, &vm, &host(&address)),
            Step::Unprotect(vm) => {
                let Some(process) = self.machine(&local_host.0).processes.get_mut(&vm) else { return };
                let Role::Primary { backup, .. } = &process.role else { return };
                let backup_host = backup.clone();
                process.role = Role::Primary { backup: None, clone: None };
                backup_host.and_then(|host| self.machine(&host.0).processes.remove(&vm));
            }
            Step::SwitchOver(vm) => {
                let old = self.machine(&local_host.0).processes.get(&vm).cloned();
                let Some(Role::Primary { backup: Some(backup), .. }) = old.map(|old| old.role) else { return };
                // Like an immediate failover. If the arbiter is unreachable, the old primary continues.
                if let Some(role) = self.claim_primary(&backup, &vm) {
                    self.machine(&backup.0).processes.get_mut(&vm).expect("find the process").role = role;
                    self.machine(&local_host.0).processes.remove(&vm);
                }
            }
            Step::Stop(vm) => self.stop(local_host, &vm),
            Step::StopReplica(vm, number) | Step::Kill(vm, number) => {
                let processes = &mut self.machine(&local_host.0).processes;
                if processes.get(&vm).is_some_and(|process| process.number == number) {
                    processes.remove(&vm);
                }
            }
            Step::RemoveFiles(vm) => drop(self.machine(&local_host.0).disks.remove(&vm)),
        }
    }

    /// Shuts down the guest on both replicas.
    pub fn stop(&mut self, local_host: &HostName, vm: &WorkloadName) {
        let Some(process) = self.machine(&local_host.0).processes.remove(vm) else { return };
        let Role::Primary { backup, .. } = &process.role else { return };
        if let Some(backup) = backup {
            self.machine(&backup.0).processes.remove(vm);
        }
        let _ = self.ledger.retire(&vm.0, Generation(process.generation), &process.holder);
    }

    fn spawn(
        &mut self,
        local_host: &HostName,
        vm: &WorkloadName,
        number: u64,
        role: Role,
        (generation, holder): (u64, String),
        written: u64,
    ) {
        let holder = if holder.is_empty() { format!("{local_host}-{number}") } else { holder };
        let machine = self.machine(&local_host.0);
        assert!(!machine.processes.contains_key(vm), "{vm} has a process on {local_host} already");
        let disk = machine.disks.entry(vm.clone()).or_insert((0, 0));
        assert!(disk.0 < number, "number {number} of {vm} is used twice on {local_host}");
        disk.0 = number;
        machine.failed.remove(vm);
        machine.processes.insert(vm.clone(), Process { number, role, generation, written, holder });
    }

    /// Starts from the disk, which must have every acknowledged write.
    fn start(&mut self, local_host: &HostName, vm: &WorkloadName, number: u64) {
        if let Some(claim) = self.ledger.newest(&vm.0).filter(|claim| !claim.is_tombstone()).cloned() {
            let ended = self.ledger.retire(&vm.0, claim.generation, &claim.holder);
            if ended != Ok(Decision::Won) {
                return;
            }
        }
        let newest = self.ledger.newest(&vm.0).cloned();
        let generation = first_generation(newest.as_ref()).expect("the workload is unclaimed");
        let holder = format!("{local_host}-{number}");
        let after = newest.map(|claim| claim.holder);
        let claim =
            Claim { vm: vm.0.clone(), generation, holder: holder.clone(), predecessor: after, secret: Secret([0; 32]) };
        assert_eq!(self.ledger.claim(&claim), Ok(Decision::Won));
        let written = self.machines[local_host].disks[vm].1;
        assert!(
            written >= self.acknowledged[vm],
            "{vm} starts on {local_host} from an old disk: {written} < {}",
            self.acknowledged[vm]
        );
        let role = Role::Primary { backup: None, clone: None };
        self.spawn(local_host, vm, number, role, (generation.0, holder), written);
    }

    fn protect(&mut self, local_host: &HostName, vm: &WorkloadName, at: &HostName) {
        let until = self.tick + 1 + self.random.below(MAX_DELAY_TICKS);
        if !self.reaches(local_host, at) || !self.process(at, vm).is_some_and(|p| p.role == Role::Waiting) {
            return;
        }
        let Some(process) = self.machine(&local_host.0).processes.get_mut(vm) else { return };
        let Role::Primary { clone, .. } = &mut process.role else { return };
        if clone.is_none() {
            *clone = Some(at.clone());
            let joiner = self.machine(&at.0).processes.get_mut(vm).expect("find the process");
            joiner.role = Role::Joining { of: local_host.clone(), until };
        }
    }
}
