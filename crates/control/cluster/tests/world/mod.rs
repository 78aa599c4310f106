//! A cluster in virtual time: hosts with daemons and VM processes, a store, an arbiter, and whatever may happen to them.
//! The reconcilers are the real ones; a VM process is a few lines that keep the protocol's rules.

#![allow(dead_code, unreachable_pub, reason = "every test file uses a part of this")]

use pollux_arbiter::{Arbiter, Claim, Decision, Ledger, Secret, first_generation};
use pollux_cluster::*;
use pollux_types::Generation;
use std::collections::BTreeMap;
use std::time::Duration;

mod account;
#[path = "../../../../../tests/chance.rs"]
mod chance;
pub use chance::Xorshift;

pub const TICK: Duration = Duration::from_millis(100);
/// Ticks that a process takes to start, and a clone to be done.
const SLOW: u64 = 6;
/// Ticks without a word that count as a death.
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
        /// For how many ticks nothing has been heard of it.
        silence: u64,
    },
    Live {
        backup: Option<HostName>,
        clone: Option<HostName>,
    },
    /// Has to claim and cannot reach the arbiter.
    Claiming,
}

#[derive(Clone, Debug)]
pub struct Process {
    pub number: u64,
    pub role: Role,
    pub generation: u64,
    /// What the VM has written, as this process knows it.
    pub written: u64,
    holder: String,
}

#[derive(Clone, Debug)]
pub struct Machine {
    pub is_up: bool,
    /// Reaches neither the store nor other hosts.
    pub is_cut: bool,
    pub reconciler: Option<Reconciler>,
    pub processes: BTreeMap<VmName, Process>,
    /// Of each VM the newest number that was started here, and what its disk holds.
    pub disks: BTreeMap<VmName, (u64, u64)>,
    pub failed: BTreeMap<VmName, String>,
    beat: u64,
}

#[derive(Clone, Debug, Default)]
struct Store {
    hosts: BTreeMap<HostName, Host>,
    reports: BTreeMap<HostName, Report>,
    vms: BTreeMap<VmName, Vm>,
}

pub struct World {
    pub random: Xorshift,
    pub tick: u64,
    pub machines: BTreeMap<HostName, Machine>,
    store: Store,
    /// As it was a while ago: what a cache may answer.
    old: Store,
    pub is_store_up: bool,
    /// In 1/100: answers of the store that are old, and writes whose answer is lost.
    pub trouble: u64,
    pub ledger: Ledger,
    /// What each VM's clients have been told.
    pub told: BTreeMap<VmName, u64>,
    pub steps: Vec<(HostName, Step)>,
    pub events: Vec<Event>,
    /// What each daemon saw in its last turn.
    views: BTreeMap<HostName, View>,
}

pub fn host(name: &str) -> HostName {
    HostName(name.into())
}

pub fn vm_name(name: &str) -> VmName {
    VmName(name.into())
}

impl World {
    pub fn new(seed: u64, hosts: &[(&str, Option<&str>)]) -> Self {
        let mut world = Self {
            random: Xorshift(seed),
            tick: 0,
            machines: BTreeMap::new(),
            store: Store::default(),
            old: Store::default(),
            is_store_up: true,
            trouble: 0,
            ledger: Ledger::default(),
            told: BTreeMap::new(),
            steps: Vec::new(),
            events: Vec::new(),
            views: BTreeMap::new(),
        };
        for (name, rack) in hosts {
            let name = host(name);
            let machine = Machine {
                is_up: true,
                is_cut: false,
                reconciler: Some(Reconciler::new(name.clone())),
                processes: BTreeMap::new(),
                disks: BTreeMap::new(),
                failed: BTreeMap::new(),
                beat: 0,
            };
            world.machines.insert(name.clone(), machine);
            let rack = rack.map(Into::into);
            let member = Host { name: name.clone(), address: name.0.clone(), rack, ..Host::default() };
            world.store.hosts.insert(name, member);
        }
        world
    }

    /// Makes a VM on a host, and wants it to run.
    pub fn create(&mut self, name: &str, home: &str) {
        let name = vm_name(name);
        let mut vm = Vm {
            format: FORMAT,
            name: name.clone(),
            needs: Needs { memory_bytes: 512 << 20, backup: true, prefer: Vec::new() },
            wanted: DesiredState::Running,
            home: host(home),
            ..Vm::default()
        };
        vm.start = Some(vm.take_number());
        self.store.vms.insert(name.clone(), vm);
        self.machine(home).disks.insert(name.clone(), (0, 0));
        self.told.insert(name, 0);
    }

    pub fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(&host(name)).expect("a host")
    }

    pub fn vm(&mut self, name: &str) -> &mut Vm {
        self.store.vms.get_mut(&vm_name(name)).expect("a VM")
    }

    pub fn member(&mut self, name: &str) -> &mut Host {
        self.store.hosts.get_mut(&host(name)).expect("a member")
    }

    /// Takes a host out of the cluster.
    pub fn remove(&mut self, name: &str) {
        self.store.hosts.remove(&host(name));
    }

    pub fn is_recorded(&self, name: &str) -> bool {
        self.store.vms.contains_key(&vm_name(name))
    }

    /// A new task of a VM; its number.
    pub fn ask(&mut self, name: &str, kind: TaskKind) -> u64 {
        let vm = self.vm(name);
        let number = vm.take_number();
        vm.task = Some(Task { number, kind });
        number
    }

    /// Where the VM runs, if it does.
    pub fn runs_on(&self, name: &str) -> Option<HostName> {
        let name = vm_name(name);
        let runs = |machine: &Machine| {
            machine.processes.get(&name).is_some_and(|p| matches!(p.role, Role::Live { .. }))
        };
        self.machines.iter().find(|(_, machine)| runs(machine)).map(|(host, _)| host.clone())
    }

    /// Where its backup is, if it has one.
    pub fn backed_up_on(&self, name: &str) -> Option<HostName> {
        let at = self.runs_on(name)?;
        match &self.machines[&at].processes[&vm_name(name)].role {
            Role::Live { backup, .. } => backup.clone(),
            _ => None,
        }
    }

    /// The power goes: processes and all that they had in memory.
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

    /// Time passes, until `until` or for this long; whether it came to that.
    pub fn run(&mut self, patience: Duration, mut until: impl FnMut(&Self) -> bool) -> bool {
        for _ in 0..patience.as_millis() / TICK.as_millis() {
            if until(self) {
                return true;
            }
            self.turn();
        }
        until(self)
    }

    pub fn turn(&mut self) {
        self.tick += 1;
        let names: Vec<_> = self.machines.keys().cloned().collect();
        for name in &names {
            for vm in self.machines[name].processes.keys().cloned().collect::<Vec<_>>() {
                self.live_on(name, &vm);
            }
        }
        for name in &names {
            if self.random.below(2) == 0 {
                self.daemon(name);
            }
        }
        if self.random.below(20) == 0 {
            self.old = self.store.clone();
        }
        self.check();
    }

    fn reaches(&self, a: &HostName, b: &HostName) -> bool {
        let [a, b] = [a, b].map(|name| &self.machines[name]);
        a.is_up && b.is_up && !a.is_cut && !b.is_cut
    }

    fn process(&self, at: &HostName, vm: &VmName) -> Option<&Process> {
        self.machines[at].processes.get(vm)
    }

    /// Claims the next generation for a process.
    fn claim(&mut self, at: &HostName, vm: &VmName) -> Option<Decision> {
        if self.machines[at].is_cut || !self.is_store_up {
            return None;
        }
        let process = &self.machines[at].processes[vm];
        let generation = Generation(process.generation + 1);
        let before = self.ledger.standing(vm.0.as_str(), Generation(process.generation)).ok().flatten();
        let claim = Claim {
            vm: vm.0.clone(),
            generation,
            holder: process.holder.clone(),
            after: before.map(|claim| claim.holder),
            secret: Secret([0; 32]),
        };
        self.ledger.claim(&claim).ok()
    }

    /// One turn of a VM's process: the protocol's rules in short.
    fn live_on(&mut self, at: &HostName, vm: &VmName) {
        let Some(process) = self.process(at, vm).cloned() else { return };
        let lost = |world: &Self, of: &HostName, is: fn(&Role, &HostName) -> bool| {
            !world.reaches(at, of) || !world.process(of, vm).is_some_and(|other| is(&other.role, at))
        };
        let is_backup = |role: &Role, at: &HostName| matches!(role, Role::Backup { of, .. } if of == at);
        let is_joining = |role: &Role, at: &HostName| matches!(role, Role::Joining { of, .. } if of == at);
        let is_live = |role: &Role, at: &HostName| matches!(role, Role::Live { backup, clone } if [backup, clone].contains(&&Some(at.clone())));
        let next = match &process.role {
            Role::Starting { until } if *until <= self.tick => Some(Role::Waiting),
            Role::Starting { .. } | Role::Waiting => Some(process.role.clone()),
            // Nothing is lost with a joiner.
            Role::Joining { of, .. } if lost(self, of, is_live) => None,
            Role::Joining { of, until } if *until <= self.tick => {
                self.join(of, at, vm);
                return;
            }
            Role::Joining { .. } => Some(process.role.clone()),
            Role::Live { backup: Some(backup), .. } if lost(self, backup, is_backup) => self.go_alone(at, vm),
            Role::Backup { of, silence } if lost(self, of, is_live) && *silence < TIMEOUT => {
                Some(Role::Backup { of: of.clone(), silence: silence + 1 })
            }
            Role::Backup { of, .. } if lost(self, of, is_live) => self.go_alone(at, vm),
            Role::Claiming => self.go_alone(at, vm),
            Role::Live { backup, clone: Some(joiner) } if lost(self, joiner, is_joining) => {
                Some(Role::Live { backup: backup.clone(), clone: None })
            }
            role => Some(role.clone()),
        };
        let machine = self.machines.get_mut(at).expect("a host");
        let Some(role) = next else {
            machine.processes.remove(vm);
            return;
        };
        let process = machine.processes.get_mut(vm).expect("it is there");
        process.role = role;
        if let Role::Live { backup, .. } = &process.role {
            process.written += 1;
            let (backup, written) = (backup.clone(), process.written);
            machine.disks.get_mut(vm).expect("it has disks").1 = written;
            if let Some(backup) = backup {
                // The log is there before anybody is told; the backup's disk is behind its log.
                let lag = self.random.below(4);
                let machine = self.machines.get_mut(&backup).expect("a host");
                machine.processes.get_mut(vm).expect("it is there").written = written;
                machine.disks.get_mut(vm).expect("it has disks").1 = written.saturating_sub(lag);
            }
            self.told.insert(vm.clone(), written);
        }
    }

    fn go_alone(&mut self, at: &HostName, vm: &VmName) -> Option<Role> {
        match self.claim(at, vm) {
            Some(Decision::Won) => {
                let process = self.machines.get_mut(at)?.processes.get_mut(vm)?;
                process.generation += 1;
                Some(Role::Live { backup: None, clone: None })
            }
            Some(_) => None,
            None => Some(Role::Claiming),
        }
    }

    fn join(&mut self, of: &HostName, at: &HostName, vm: &VmName) {
        let Role::Live { backup: old, .. } = self.machines[of].processes[vm].role.clone() else { return };
        if let Some(old) = old {
            // It makes room, and the live side claims, so that it can never come back. Until that is answered nobody joins.
            if self.claim(of, vm) != Some(Decision::Won) {
                return;
            }
            self.machine(&old.0).processes.remove(vm);
            self.machine(&of.0).processes.get_mut(vm).expect("it is there").generation += 1;
        }
        let live = self.machines.get_mut(of).and_then(|m| m.processes.get_mut(vm)).expect("it is there");
        live.role = Role::Live { backup: Some(at.clone()), clone: None };
        let (generation, written) = (live.generation, live.written);
        let joiner = self.machines.get_mut(at).and_then(|m| m.processes.get_mut(vm)).expect("it is there");
        (joiner.generation, joiner.written) = (generation, written);
        joiner.role = Role::Backup { of: of.clone(), silence: 0 };
    }

    /// What must hold at every instant.
    fn check(&self) {
        for vm in self.told.keys() {
            let processes = || self.machines.iter().filter_map(|(at, m)| Some((at, m.processes.get(vm)?)));
            let is_live = |p: &Process| matches!(p.role, Role::Live { .. });
            let live: Vec<_> = processes().filter(|(_, process)| is_live(process)).collect();
            // A side that is cut off may not know yet that it has been replaced; what it says reaches nobody.
            let heard = live.iter().filter(|(at, _)| !self.machines[*at].is_cut).count();
            assert!(heard <= 1, "{vm} runs twice: {live:?}");
            let Some((at, Process { role: Role::Live { backup: Some(backup), .. }, .. })) = live.first()
            else {
                continue;
            };
            assert_ne!(*at, backup, "{vm} and its backup are on one host");
            let [own, other] = [*at, backup].map(|name| self.store.hosts[name].rack.clone());
            assert!(own.is_none() || own != other, "{vm} and its backup are in one rack");
        }
    }

    /// One turn of a host's daemon.
    fn daemon(&mut self, me: &HostName) {
        let machine = &self.machines[me];
        if machine.reconciler.is_none() || machine.is_cut || !self.is_store_up {
            return;
        }
        let mut reconciler = machine.reconciler.clone().expect("just seen");
        let now = TICK * self.tick as u32;
        let report = self.report(me);
        let source = if self.random.below(100) < self.trouble { &self.old } else { &self.store };
        let mut view = View {
            hosts: self.store.hosts.clone(),
            reports: source.reports.clone(),
            vms: source.vms.clone(),
            ..View::default()
        };
        view.reports.insert(me.clone(), report);
        for vm in view.vms.keys().cloned().collect::<Vec<_>>() {
            let standing = self.standing(me, &vm);
            view.standings.insert(vm, standing);
        }
        reconciler.hear(now, &mut view);
        self.store.reports.insert(me.clone(), view.reports[me].clone());
        for vm in view.vms.values() {
            let why = view.why(vm);
            assert!(
                !why.cause.is_empty()
                    && (why.hint.is_some() || !matches!(why.state, State::Down | State::Blocked)),
                "{why:?}"
            );
            if let Some(step) = reconciler.next(&view, vm) {
                self.steps.push((me.clone(), step.clone()));
                self.carry_out(me, vm, step);
            }
        }
        self.machines.get_mut(me).expect("a host").reconciler = Some(reconciler);
        self.views.insert(me.clone(), view);
    }

    fn report(&mut self, me: &HostName) -> Report {
        let machine = self.machines.get_mut(me).expect("a host");
        machine.beat += 1;
        let replica = |(vm, (number, _)): (&VmName, &(u64, u64))| {
            let process = machine.processes.get(vm);
            let place = match process.map(|process| (&process.role, process.generation)) {
                None => machine
                    .failed
                    .get(vm)
                    .map_or(ReplicaState::Absent, |why| ReplicaState::Failed { why: why.clone() }),
                Some((Role::Starting { .. }, _)) => ReplicaState::Starting,
                Some((Role::Waiting, _)) => ReplicaState::Waiting,
                Some((Role::Joining { .. }, _)) => ReplicaState::Joining,
                Some((Role::Claiming, generation)) => ReplicaState::Taking { generation },
                Some((Role::Backup { .. }, generation)) => ReplicaState::Backup { generation },
                Some((Role::Live { backup, clone }, generation)) => {
                    let clone = clone.as_ref().map(|_| Progress {
                        stage: "stream".into(),
                        sent_mib: 50,
                        left_s: None,
                    });
                    ReplicaState::Live {
                        generation,
                        backup: backup.as_ref().map(|host| host.0.clone()),
                        clone,
                        failure: None,
                    }
                }
            };
            let address = Some(me.0.clone());
            Replica { vm: vm.clone(), number: *number, place, address, ..Replica::default() }
        };
        Report {
            host: me.clone(),
            beat: machine.beat,
            software: "pollux".into(),
            speaks: SPEAKS,
            memory_bytes: 8 << 30,
            cpus: 4,
            replicas: machine.disks.iter().map(replica).collect(),
            ..Report::default()
        }
    }

    fn standing(&self, me: &HostName, vm: &VmName) -> Standing {
        let seat = |holder: &str| {
            holder.rsplit_once('-').map(|(name, n)| (host(name), n.parse().expect("a number")))
        };
        let host_of = |holder: &str| seat(holder).map(|(host, _)| host);
        match self.ledger.newest(&vm.0) {
            None => Standing::Never,
            Some(claim) if claim.is_end() => {
                let (by, number) = claim.after.as_deref().and_then(seat).expect("a process's");
                Standing::Ended { by: Some(by), number }
            }
            Some(claim) => {
                let by = host_of(&claim.holder);
                let lives = self.process(me, vm).is_some_and(|process| process.holder == claim.holder);
                let is_dead = by.as_ref() == Some(me) && !lives;
                Standing::Held { by, is_dead }
            }
        }
    }

    fn carry_out(&mut self, me: &HostName, read: &Vm, step: Step) {
        match step {
            Step::Record(vm, event) => {
                if self.store.vms.get(&vm.name) == Some(read) {
                    self.store.vms.insert(vm.name.clone(), *vm);
                    self.events.extend(event);
                }
            }
            Step::Forget(vm) => drop(self.store.vms.remove(&vm)),
            Step::Start(vm, number) => self.start(me, &vm, number),
            Step::Back(vm, number) => {
                let until = self.tick + self.random.below(SLOW);
                self.spawn(me, &vm, number, Role::Starting { until }, (0, String::new()), 0);
            }
            Step::Protect(vm, address) => self.protect(me, &vm, &host(&address)),
            Step::Unprotect(vm) => {
                let Some(process) = self.machine(&me.0).processes.get_mut(&vm) else { return };
                let Role::Live { backup, .. } = &process.role else { return };
                let gone = backup.clone();
                process.role = Role::Live { backup: None, clone: None };
                gone.and_then(|host| self.machine(&host.0).processes.remove(&vm));
            }
            Step::SwitchOver(vm) => {
                let old = self.machine(&me.0).processes.get(&vm).cloned();
                let Some(Role::Live { backup: Some(backup), .. }) = old.map(|old| old.role) else { return };
                // As after a death, at once: with the arbiter out of reach the old side goes on.
                if let Some(role) = self.go_alone(&backup, &vm) {
                    self.machine(&backup.0).processes.get_mut(&vm).expect("it is there").role = role;
                    self.machine(&me.0).processes.remove(&vm);
                }
            }
            Step::Stop(vm) => self.stop(me, &vm),
            Step::Leave(vm, number) | Step::Kill(vm, number) => {
                let processes = &mut self.machine(&me.0).processes;
                if processes.get(&vm).is_some_and(|process| process.number == number) {
                    processes.remove(&vm);
                }
            }
            Step::RemoveFiles(vm) => drop(self.machine(&me.0).disks.remove(&vm)),
        }
    }

    /// The guest shuts down, on both sides.
    pub fn stop(&mut self, me: &HostName, vm: &VmName) {
        let Some(process) = self.machine(&me.0).processes.remove(vm) else { return };
        let Role::Live { backup, .. } = &process.role else { return };
        if let Some(backup) = backup {
            self.machine(&backup.0).processes.remove(vm);
        }
        let _ = self.ledger.end(&vm.0, Generation(process.generation), &process.holder);
    }

    fn spawn(
        &mut self,
        me: &HostName,
        vm: &VmName,
        number: u64,
        role: Role,
        (generation, holder): (u64, String),
        written: u64,
    ) {
        let holder = if holder.is_empty() { format!("{me}-{number}") } else { holder };
        let machine = self.machine(&me.0);
        assert!(!machine.processes.contains_key(vm), "{vm} has a process on {me} already");
        let disk = machine.disks.entry(vm.clone()).or_insert((0, 0));
        assert!(disk.0 < number, "number {number} of {vm} is used twice on {me}");
        disk.0 = number;
        machine.failed.remove(vm);
        machine.processes.insert(vm.clone(), Process { number, role, generation, written, holder });
    }

    /// From the disk; what anybody was told has to be there.
    fn start(&mut self, me: &HostName, vm: &VmName, number: u64) {
        if let Some(claim) = self.ledger.newest(&vm.0).filter(|claim| !claim.is_end()).cloned() {
            let ended = self.ledger.end(&vm.0, claim.generation, &claim.holder);
            if ended != Ok(Decision::Won) {
                return;
            }
        }
        let newest = self.ledger.newest(&vm.0).cloned();
        let generation = first_generation(newest.as_ref()).expect("it is free");
        let holder = format!("{me}-{number}");
        let after = newest.map(|claim| claim.holder);
        let claim =
            Claim { vm: vm.0.clone(), generation, holder: holder.clone(), after, secret: Secret([0; 32]) };
        assert_eq!(self.ledger.claim(&claim), Ok(Decision::Won));
        let written = self.machines[me].disks[vm].1;
        assert!(
            written >= self.told[vm],
            "{vm} starts on {me} from an old disk: {written} < {}",
            self.told[vm]
        );
        let role = Role::Live { backup: None, clone: None };
        self.spawn(me, vm, number, role, (generation.0, holder), written);
    }

    fn protect(&mut self, me: &HostName, vm: &VmName, at: &HostName) {
        let until = self.tick + 1 + self.random.below(SLOW);
        if !self.reaches(me, at) || !self.process(at, vm).is_some_and(|p| p.role == Role::Waiting) {
            return;
        }
        let Some(process) = self.machine(&me.0).processes.get_mut(vm) else { return };
        let Role::Live { clone, .. } = &mut process.role else { return };
        if clone.is_none() {
            *clone = Some(at.clone());
            let joiner = self.machine(&at.0).processes.get_mut(vm).expect("just seen");
            joiner.role = Role::Joining { of: me.clone(), until };
        }
    }
}
