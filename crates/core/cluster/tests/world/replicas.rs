//! A small model of the replica processes and their protocol.
//!
//! In a *join*, a new backup gets a copy of the running workload. A *claim* is a replica's attempt to become primary for the
//! next generation (failover number).

use super::*;
use pollux_types::Generation;

/// The failure detection timeout, in ticks.
const FAILURE_TIMEOUT_TICKS: u64 = 3;
/// How much later a backup claims if its daemon has told it that its host is faulty.
const UNFIT_CLAIM_DELAY_TICKS: u64 = 10;
/// How long a backup that is behind replays its log in a takeover.
const LONG_REPLAY_TICKS: u64 = 100;
/// How long a host that shuts down waits for its replicas to move.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    Starting {
        until: u64,
    },
    Waiting,
    Joining {
        primary: HostName,
        until: u64,
    },
    Backup {
        primary: HostName,
        silent_ticks: u64,
    },
    Primary,
    /// Must claim the next generation, but the store has not decided.
    Claiming,
}

#[derive(Clone, Debug)]
pub struct Process {
    /// The number of the start or assignment that created this process; unique within the workload.
    pub number: OperationNumber,
    pub role: Role,
    pub generation: Generation,
    /// The holder of `generation`.
    pub primary_holder: String,
    /// The branch that this process writes as the primary.
    pub branch: BranchId,
    /// Whether it has started the workload from its disk, instead of joining as a backup.
    pub is_start: bool,
    pub awaits_backup: bool,
    pub backups: Vec<HostName>,
    /// The target of the join.
    pub join: Option<HostName>,
    /// The tick until which it replays the log of its predecessor.
    pub replays_until: u64,
    pub join_failure: Option<String>,
    pub is_unhealthy: bool,
}

impl Process {
    pub fn new(number: OperationNumber, role: Role) -> Self {
        Self {
            number,
            role,
            generation: Generation(0),
            primary_holder: Default::default(),
            branch: Default::default(),
            is_start: false,
            awaits_backup: false,
            backups: Default::default(),
            join: Default::default(),
            replays_until: 0,
            join_failure: Default::default(),
            is_unhealthy: false,
        }
    }
}

pub fn holder(host: &HostName, number: OperationNumber) -> String {
    format!("{host}-{number}")
}

impl SimCluster {
    pub fn process(&self, host: &HostName, workload: &WorkloadName) -> Option<&Process> {
        self.hosts.get(host)?.processes.get(workload)
    }

    pub fn process_mut(&mut self, host: &HostName, workload: &WorkloadName) -> &mut Process {
        self.host_mut(&host.0).processes.get_mut(workload).expect("find the process")
    }

    pub fn kill_process(&mut self, host: &HostName, workload: &WorkloadName) {
        self.host_mut(&host.0).processes.remove(workload);
    }

    pub(super) fn step_processes(&mut self) {
        for name in self.hosts.keys().cloned().collect::<Vec<_>>() {
            for workload in self.hosts[&name].processes.keys().cloned().collect::<Vec<_>>() {
                self.step_process(&name, &workload);
            }
            self.step_shutdown(&name);
            if self.hosts[&name].is_shutting_down && self.hosts[&name].processes.is_empty() {
                self.kill_host(&name.0);
            }
        }
    }

    /// Ends the drain of a host that shuts down, once nothing more can move or after its timeout.
    fn step_shutdown(&mut self, name: &HostName) {
        let Some(since) = self.hosts[name].leaving_since else { return };
        let waited = std::time::Duration::from_millis(100 * (self.tick - since));
        let view = &self.store.view;
        let is_reported = view.reports.get(name).is_some_and(|report| report.is_leaving);
        if self.hosts[name].is_shutting_down {
            return;
        }
        if is_reported && view.delays_shutdown(name, waited).is_none() {
            self.assert_shutdown_keeps_backups(name);
            self.shut_down_host(&name.0);
        } else if waited >= DRAIN_TIMEOUT {
            self.shut_down_host(&name.0);
        }
    }

    /// Returns the process of `peer`, if the process on `host` can reach it.
    fn peer(&self, host: &HostName, peer: &HostName, workload: &WorkloadName) -> Option<&Process> {
        let process = self.process(peer, workload)?;
        (self.is_connected(host) && self.is_connected(peer)).then_some(process)
    }

    fn step_process(&mut self, host: &HostName, workload: &WorkloadName) {
        let Some(role) = self.process(host, workload).map(|process| process.role.clone()) else { return };
        let SimHost { is_shutting_down, is_disk_full, .. } = self.hosts[host];
        match role {
            Role::Primary => self.step_primary(host, workload),
            Role::Claiming if self.claim(host, workload) || !is_shutting_down => {}
            _ if is_shutting_down => self.kill_process(host, workload),
            Role::Starting { until } if until <= self.tick => self.process_mut(host, workload).role = Role::Waiting,
            Role::Starting { .. } | Role::Waiting | Role::Claiming => {}
            Role::Joining { primary, until } => {
                let is_target = |peer: &Process| peer.join.as_ref() == Some(host);
                let cannot_write = is_disk_full || self.hosts[host].has_broken_disk();
                if !self.peer(host, &primary, workload).is_some_and(is_target) || (cannot_write && until <= self.tick) {
                    self.kill_process(host, workload);
                } else if until <= self.tick {
                    self.complete_join(&primary, host, workload);
                }
            }
            Role::Backup { primary, silent_ticks } => {
                let is_counted = self.peer(host, &primary, workload).is_some_and(|peer| peer.backups.contains(host));
                let delay = if self.hosts[host].known_defect.is_some() { UNFIT_CLAIM_DELAY_TICKS } else { 0 };
                self.process_mut(host, workload).role = match is_counted {
                    true => Role::Backup { primary, silent_ticks: 0 },
                    false if silent_ticks < FAILURE_TIMEOUT_TICKS + delay => {
                        Role::Backup { primary, silent_ticks: silent_ticks + 1 }
                    }
                    false => Role::Claiming,
                };
            }
        }
    }

    fn step_primary(&mut self, host: &HostName, workload: &WorkloadName) {
        let process = &self.hosts[host].processes[workload];
        let role_of = |peer: &HostName| self.peer(host, peer, workload).map(|peer| &peer.role);
        let follows = |peer: &&HostName| matches!(role_of(peer), Some(Role::Backup { primary, .. }) if primary == host);
        let survivors: Vec<_> = process.backups.iter().filter(follows).cloned().collect();
        let has_lost_target = process.join.iter().any(|target| !matches!(role_of(target), Some(Role::Joining { .. })));
        let has_lost_backup = survivors.len() < process.backups.len();
        if has_lost_target {
            let process = self.process_mut(host, workload);
            process.join = None;
            process.join_failure = Some("the connection was lost".into());
        }
        if has_lost_backup {
            let process = self.process_mut(host, workload);
            process.role = Role::Claiming;
            process.backups = survivors;
            self.claim(host, workload);
            return;
        }
        let SimHost { is_shutting_down, is_network_down, is_disk_full, .. } = self.hosts[host];
        let sim_host = &self.hosts[host];
        let has_write_failed = is_disk_full || sim_host.has(HostTrouble::ReadOnlyDisk);
        let must_exit = has_write_failed || sim_host.known_defect == Some(Defect::DiskHung);
        let has_bad_link = is_network_down || matches!(sim_host.known_defect, Some(Defect::BadLink(_)));
        let is_replaying = self.tick < sim_host.processes[workload].replays_until;
        let is_blocked = is_network_down || sim_host.cannot_serve() || is_replaying;
        let is_usable = |peer: &&HostName| {
            let peer = &self.hosts[*peer];
            !peer.is_network_down && !peer.is_disk_full && peer.known_defect.is_none()
        };
        let fallback = if is_shutting_down { survivors.first() } else { None };
        let successor = survivors.iter().find(is_usable).or(fallback);
        match successor.cloned() {
            Some(to) if is_shutting_down => {
                self.hand_over(host, workload, &to);
                self.exit_guest(host, workload, 0, ExitReason::HostShutdown);
                self.kill_process(host, workload);
            }
            Some(to) if must_exit => {
                let has_handed_over = self.hand_over(host, workload, &to);
                if has_handed_over {
                    self.kill_process(host, workload);
                }
            }
            Some(to) if has_bad_link => _ = self.hand_over(host, workload, &to),
            None if is_shutting_down => self.exit_guest(host, workload, 0, ExitReason::HostShutdown),
            None if has_write_failed => self.exit_guest(host, workload, 1, ExitReason::Guest),
            _ if is_blocked || self.hosts[host].processes[workload].awaits_backup => {}
            _ => self.write(host, workload, &survivors),
        }
    }

    /// Acknowledges one write to one of the disks. The backups have it in their log, and their disks lag behind.
    fn write(&mut self, host: &HostName, workload: &WorkloadName, backups: &[HostName]) {
        let disks = &self.hosts[host].directories[workload].disks;
        let slot = if disks.len() > 1 { self.random.below(disks.len() as u64) as usize } else { 0 };
        let (name, disk) = disks.iter().nth(slot).expect("a primary has a disk");
        let name = name.clone();
        let data = self.histories.get_mut(&name).expect("find the history").append(disk.logged);
        let usage = disks.contains_key(&workload.0).then(|| self.next_usage(host, workload));
        let mut is_intact = false;
        for replica in backups.iter().chain([host]) {
            let is_written = replica == host || self.random.below(2) == 0;
            let disk = self.disk_mut(replica, &name);
            disk.data = if is_written { data } else { disk.logged };
            disk.logged = data;
            is_intact |= !disk.has_bad_block;
            if let Some(usage) = usage {
                self.disk_mut(replica, &workload.0).usage = usage;
            }
        }
        // The scrubbers repair a block that any replica has.
        if is_intact {
            for replica in backups.iter().chain([host]) {
                self.disk_mut(replica, &name).has_bad_block = false;
            }
        }
    }

    pub(super) fn disk_mut(&mut self, host: &HostName, disk: &str) -> &mut Disk {
        let directory = self.hosts.get_mut(host).expect("find the host").directories.get_mut(&workload_of(disk));
        directory.and_then(|directory| directory.disks.get_mut(disk)).expect("find the disk")
    }

    pub(super) fn disks_mut(&mut self, host: &HostName, workload: &WorkloadName) -> impl Iterator<Item = &mut Disk> {
        self.directory_mut(&host.0, &workload.0).disks.values_mut()
    }

    /// Labels the disks of a process with its generation, and writes its whole log to them.
    pub(super) fn label(&mut self, host: &HostName, workload: &WorkloadName) {
        let Process { generation, branch, is_start, ref role, .. } = self.hosts[host].processes[workload];
        let is_from_primary = *role == Role::Primary;
        for disk in self.disks_mut(host, workload) {
            if is_from_primary && disk.lineage.branch != branch {
                disk.lineage = match is_start {
                    true => disk.lineage.after_start(branch, disk.copy.generation, disk.data.writes),
                    false => disk.lineage.after_takeover(branch, Generation(generation.0 - 1)),
                };
            }
            let predates_restore = disk.copy.predates_restore;
            disk.copy = DiskCopy { generation, is_from_primary, predates_restore, ..DiskCopy::default() };
            disk.data = disk.logged;
        }
    }

    /// Claims the next generation for a process. The winner is the primary, and the loser exits. Returns false if the
    /// store has not decided.
    pub(super) fn claim(&mut self, host: &HostName, workload: &WorkloadName) -> bool {
        let process = &self.hosts[host].processes[workload];
        let generation = process.generation.next();
        let own = holder(host, process.number);
        let predecessor = Some(process.primary_holder.clone()).filter(|holder| !holder.is_empty());
        let vm = workload.0.clone();
        let secret = Secret::default();
        let claim = Claim { vm, generation, holder: own.clone(), predecessor, secret };
        if !self.reaches_store(host) || !self.accepts_writes() || self.hosts[host].has_bad_credentials {
            return false;
        }
        if let Some(load) = &mut self.load {
            load.add_write(200);
        }
        let copy = self.hosts[host].directories[workload].copy(false);
        let is_backup = copy.is_some_and(|copy| {
            !copy.is_from_primary && copy.generation.next() == generation && generation > Generation(1)
        });
        match self.store.arbiter.claim(&claim) {
            Ok(Decision::Won) if is_backup && std::mem::take(&mut self.interrupts_takeover) => {
                self.kill_process(host, workload)
            }
            // It cannot write the rest of its log.
            Ok(Decision::Won) if is_backup && self.hosts[host].has_broken_disk() => self.kill_process(host, workload),
            Ok(Decision::Won) => {
                if is_backup && self.hosts[host].has(HostTrouble::VerySlowDisk) {
                    self.process_mut(host, workload).replays_until = self.tick + LONG_REPLAY_TICKS;
                }
                self.process_mut(host, workload).role = Role::Primary;
            }
            Ok(Decision::Lost { .. }) => self.kill_process(host, workload),
            _ => return false,
        }
        let Some(backups) = self.process(host, workload).map(|process| process.backups.clone()) else { return true };
        let follows = |peer: &&HostName| {
            matches!(self.peer(host, peer, workload), Some(Process { role: Role::Backup { .. }, .. }))
        };
        for replica in backups.iter().filter(follows).chain([host]).cloned().collect::<Vec<_>>() {
            let process = self.process_mut(&replica, workload);
            process.generation = generation;
            process.primary_holder = own.clone();
            self.label(&replica, workload);
        }
        true
    }

    /// Exchanges the roles at once, and returns whether that has succeeded. If the successor cannot catch up, or the store
    /// does not decide, the old primary continues.
    pub(super) fn hand_over(&mut self, host: &HostName, workload: &WorkloadName, to: &HostName) -> bool {
        let follows = |peer: &HostName| {
            matches!(self.peer(host, peer, workload), Some(Process { role: Role::Backup { .. }, .. }))
        };
        if !follows(to) || self.hosts[to].has_broken_disk() || self.hosts[to].has(HostTrouble::VerySlowDisk) {
            return false;
        }
        let mut backups = self.hosts[host].processes[workload].backups.clone();
        backups.retain(|backup| backup != to && follows(backup));
        backups.push(host.clone());
        let interrupts_takeover = std::mem::take(&mut self.interrupts_takeover);
        let is_decided = self.claim(to, workload);
        self.interrupts_takeover = interrupts_takeover;
        if !is_decided {
            return false;
        }
        let Some(successor) = self.process(to, workload).cloned() else {
            self.kill_process(host, workload);
            return false;
        };
        let disks = self.hosts[to].directories[workload].disks.clone();
        for backup in &backups {
            self.last_branch += 1;
            let branch = BranchId(self.last_branch);
            let process = self.process_mut(backup, workload);
            *process = Process {
                generation: successor.generation,
                primary_holder: successor.primary_holder.clone(),
                branch,
                ..Process::new(process.number, Role::Backup { primary: to.clone(), silent_ticks: 0 })
            };
            for (name, source) in &disks {
                let disk = self.disk_mut(backup, name);
                disk.lineage = source.lineage.clone();
                disk.logged = source.logged;
            }
            self.label(backup, workload);
        }
        self.process_mut(to, workload).backups = backups;
        true
    }

    /// Makes the primary on `host` release the backups in `released`.
    pub(super) fn release_backups(&mut self, host: &HostName, workload: &WorkloadName, released: &[HostName]) {
        let reachable: Vec<_> = released.iter().filter(|peer| self.peer(host, peer, workload).is_some()).collect();
        for peer in reachable {
            self.kill_process(peer, workload);
        }
        let process = self.process_mut(host, workload);
        process.backups.retain(|backup| !released.contains(backup));
        process.role = Role::Claiming;
        self.claim(host, workload);
    }

    pub(super) fn start_join(&mut self, host: &HostName, workload: &WorkloadName, to: HostName) {
        let until = self.tick + 1 + self.random.below(MAX_DELAY_TICKS);
        let is_waiting = self.peer(host, &to, workload).is_some_and(|peer| peer.role == Role::Waiting);
        let process = self.process_mut(host, workload);
        process.join_failure = (!is_waiting).then(|| "the connection was refused".into());
        if !is_waiting || process.join.is_some() {
            return;
        }
        let disks = self.disk_names(host, workload);
        let volumes =
            |host: &HostName| self.hosts[host].directories[workload].attachments().iter().map(|volume| &volume.name);
        if !volumes(host).eq(volumes(&to)) {
            self.process_mut(host, workload).join_failure = Some("the backup has other disks".into());
            return;
        }
        if let Some(refused) = disks.iter().find(|disk| !self.may_overwrite(host, &to, disk)) {
            self.disk_mut(&to, refused).copy.must_be_kept = true;
            self.process_mut(host, workload).join_failure = Some("cannot overwrite the disk".into());
            return;
        }
        self.process_mut(host, workload).join = Some(to.clone());
        self.process_mut(&to, workload).role = Role::Joining { primary: host.clone(), until };
        for name in &disks {
            let data = self.disk_mut(host, name).data;
            self.assert_may_overwrite(&to, name, data);
            // An interruption leaves the old copy, the complete new one, or an incomplete one if there is no undo log.
            let has_old_copy = self.disk(&to.0, name).is_some_and(|disk| disk.lineage != Lineage::default());
            match until % 3 {
                0 if has_old_copy => {}
                1 => self.copy_disk(host, &to, name),
                _ => {
                    self.copy_disk(host, &to, name);
                    let disk = self.disk_mut(&to, name);
                    disk.copy.is_incomplete = true;
                    disk.data = Data::default();
                }
            }
        }
    }

    fn copy_disk(&mut self, from: &HostName, to: &HostName, name: &str) {
        let workload = workload_of(name);
        let generation = self.process_mut(from, &workload).generation;
        let source = self.disk_mut(from, name).clone();
        let disk = self.directory_mut(&to.0, &workload.0).disks.entry(name.into()).or_default();
        let predates_restore = disk.copy.predates_restore;
        *disk = Disk { copy: DiskCopy { generation, predates_restore, ..DiskCopy::default() }, scrub: None, ..source };
    }

    /// The checks of a resync: the source contains the target's copy, and has no damage that the target cannot repair.
    fn may_overwrite(&mut self, from: &HostName, to: &HostName, name: &str) -> bool {
        let is_usable = |disk: &&Disk| disk.lineage != Lineage::default() && !disk.copy.is_incomplete;
        let Some(target) = self.disk(&to.0, name).filter(is_usable).cloned() else { return true };
        // An older copy may have an earlier version of the block.
        let has_same_block = self.random.below(2) == 0;
        let source = self.disk_mut(from, name);
        if target.version(true).containment_in(&source.version(true)) != Containment::Contained {
            return false;
        }
        source.has_bad_block &= target.has_bad_block || !has_same_block;
        !source.has_bad_block || target.has_bad_block
    }

    fn complete_join(&mut self, primary_host: &HostName, host: &HostName, workload: &WorkloadName) {
        if self.process(primary_host, workload).is_none_or(|primary| primary.role != Role::Primary) {
            return;
        }
        let primary = self.process_mut(primary_host, workload);
        primary.join = None;
        primary.awaits_backup = false;
        primary.backups.push(host.clone());
        assert!(primary.backups.len() <= 3, "{workload} has more backups than a primary supports");
        let Process { generation, primary_holder, .. } = primary.clone();
        let backup = self.process_mut(host, workload);
        backup.generation = generation;
        backup.primary_holder = primary_holder;
        backup.role = Role::Backup { primary: primary_host.clone(), silent_ticks: 0 };
        for disk in self.disk_names(primary_host, workload) {
            self.copy_disk(primary_host, host, &disk);
        }
        self.label(host, workload);
    }

    /// Ends the guest on all replicas, if its primary is on `host`.
    pub fn exit_guest(&mut self, host: &HostName, workload: &WorkloadName, status: u8, reason: ExitReason) {
        let Some(process) = self.process(host, workload).filter(|process| process.role == Role::Primary).cloned()
        else {
            return;
        };
        for backup in
            process.backups.iter().filter(|peer| self.peer(host, peer, workload).is_some()).collect::<Vec<_>>()
        {
            // A backup replays its whole log before it exits.
            if matches!(self.process(backup, workload), Some(Process { role: Role::Backup { .. }, .. })) {
                self.label(backup, workload);
            }
            self.kill_process(backup, workload);
        }
        self.kill_process(host, workload);
        self.directory_mut(&host.0, &workload.0).exit = Some(Exit { status, reason, ..Exit::default() });
        if self.reaches_store(host) && self.accepts_writes() {
            let _ = self.store.arbiter.retire(&workload.0, process.generation, &process.primary_holder);
        }
    }
}
