//! A model of the daemon: reports its host's state, and executes the steps of the real reconciler.

use super::replicas::holder;
use super::*;
use pollux_cluster::OperationNumber;
use pollux_types::Generation;

/// The requests that the store has served.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreLoad {
    pub writes: u64,
    pub written_bytes: u64,
    /// How often a daemon has listed the changes.
    pub readings: u64,
    /// The number of writes that each daemon's last reading has included.
    seen_writes: u64,
}

impl StoreLoad {
    pub(super) fn add_write(&mut self, bytes: usize) {
        self.writes += 1;
        self.written_bytes += bytes as u64;
    }
}

impl SimCluster {
    /// Returns whether all daemons have run, and none had anything to do.
    pub(super) fn step_daemons(&mut self) -> bool {
        let work = |cluster: &Self| {
            let reports: u64 = cluster.hosts.values().map(|sim_host| sim_host.sequence).sum();
            reports + (cluster.steps.len() + cluster.volume_steps.len()) as u64
        };
        let before = work(self);
        // The daemons' timers are not aligned in reality, but one round in which all run shows that they are idle.
        let runs_all = self.daemons_sleep && (self.idle_until > 0 || self.random.below(3) == 0);
        let mut active = Vec::new();
        for name in self.hosts.keys().cloned().collect::<Vec<_>>() {
            if !self.is_daemon_connected(&name) {
                let sim_host = self.host_mut(&name.0);
                sim_host.reconciler = sim_host.reconciler.as_ref().map(|_| Reconciler::new(name.clone()));
            } else if runs_all || self.random.below(self.daemon_period) == 0 {
                active.push(name);
            }
        }
        self.update_reports(&active);
        if self.stale_read_percent > 0 && self.random.below(20) == 0 {
            self.stale_view = Some(self.store.view.clone());
            self.stale_since = self.tick;
        }
        // The cluster relies on a read that is no older than `REPORT_DELAY`.
        if self.tick - self.stale_since > HEARTBEAT_TICKS {
            self.stale_view = None;
        }
        if let Some(load) = &mut self.load
            && std::mem::replace(&mut load.seen_writes, load.writes) != load.writes
        {
            load.readings += active.len() as u64;
        }
        if self.accepts_writes() {
            for name in active.iter() {
                self.reconcile(name);
            }
        }
        runs_all && work(self) == before
    }

    /// Writes the reports and heartbeats of `hosts`, and derives the rest of the view.
    pub(super) fn update_reports(&mut self, hosts: &[HostName]) {
        for name in hosts.iter().filter(|name| self.is_daemon_connected(name)).collect::<Vec<_>>() {
            self.write_report(name, false);
        }
        for name in self.hosts.keys().filter(|name| self.is_daemon_connected(name)).cloned().collect::<Vec<_>>() {
            // A daemon sends its first heartbeat after its first report.
            if hosts.contains(&name) || self.store.view.is_alive(&name) {
                self.store.heartbeats.insert(name, self.tick + HEARTBEAT_TICKS);
            }
        }
        for (name, sim_host) in &self.hosts {
            if sim_host.seems_to_work(self.tick) && self.sends_heartbeats(name) && self.store.view.is_alive(name) {
                self.store.heartbeats.insert(name.clone(), self.tick + HEARTBEAT_TICKS);
            }
        }
        self.exchange_evidence();
        let alive = self.store.heartbeats.iter().filter(|(_, until)| **until > self.tick);
        self.store.view.alive = alive.map(|(name, _)| name.clone()).collect();
        let member = |name: &HostName| StoreMember {
            address: name.0.clone(),
            host: Some(name.clone()),
            is_up: self.is_connected(name),
        };
        let fault = (!self.accepts_writes()).then(|| "it refuses writes".into());
        self.store.view.store = StoreStatus { fault, members: self.store_hosts.iter().map(member).collect() };
        let ClusterView { reports, workloads, .. } = &mut self.store.view;
        for report in reports.values_mut() {
            report.replicas.retain(|name, replica| is_of_workload(replica, workloads.get(name)));
        }
        self.store.view.index();
        let view = &self.store.view;
        let without_primary = view.workloads.keys().filter(|name| view.primary_host(name).is_none());
        self.store.view.claims = without_primary.map(|name| (name.clone(), self.claim_state(name))).collect();
    }

    fn write_report(&mut self, name: &HostName, is_forced: bool) {
        if !self.accepts_writes() {
            return;
        }
        let stored_sequence = self.store.view.reports.get(name).map_or(0, |report| report.sequence);
        // The host's own number is one behind if it has failed right after a report.
        let is_rolled_back = (1..stored_sequence.saturating_sub(1)).contains(&self.hosts[name].sequence);
        let now_ms = self.now_ms();
        let sim_host = self.hosts.get_mut(name).expect("find the host");
        let seen = seen_records(&self.store.view);
        let evidence = StoreEvidence {
            written_sequence: sim_host.sequence,
            stored_sequence,
            has_older_record: !seen.older_than(&sim_host.seen).is_empty(),
            // The loop below repairs each record by itself.
            lacks_saved_record: false,
        };
        let is_restored = evidence.age() == StoreAge::BeforeReport;
        sim_host.seen = seen;
        if evidence.age() >= StoreAge::BeforeVolumeChange {
            sim_host.restore_found_ms = Some(now_ms);
        } else if sim_host
            .reconciler
            .as_ref()
            .is_some_and(|reconciler| reconciler.have_all_hosts_reported(&self.store.view))
        {
            sim_host.restore_found_ms = None;
        }
        let mut newer_records = Vec::new();
        for (workload, directory) in &mut sim_host.directories {
            let has_process = sim_host.processes.contains_key(workload);
            // A daemon also notices an old record without a restore of its own report.
            if let Some(saved) = &directory.record
                && (is_restored
                    || (saved.requirements.record_id.0 > 0 && self.store.view.workloads.contains_key(workload)))
            {
                repair_record(
                    self.store.view.workloads.entry(workload.clone()).or_insert_with(|| saved.clone()),
                    saved,
                );
            }
            let Some(record) = self.store.view.workloads.get(workload) else { continue };
            let has_lost_volume =
                directory.attachments().iter().any(|attachment| !record.attached.contains(attachment));
            let needs_old_record = has_process && has_lost_volume;
            let is_older = |saved: &WorkloadState| {
                saved.requirements.record_id == record.requirements.record_id && record.supersedes(saved)
            };
            if directory.record.as_ref().is_none_or(is_older) && !needs_old_record {
                newer_records.push(record.clone());
            }
            for Disk { copy, .. } in directory.disks.values_mut() {
                copy.predates_restore |= is_restored;
                copy.is_from_primary &= !is_rolled_back;
            }
        }
        for record in newer_records {
            sim_host.set_record(&record.name.clone(), Some(record));
        }
        let mut report = self.report(name);
        report.replicas.retain(|workload, replica| is_of_workload(replica, self.store.view.workloads.get(workload)));
        report.sequence = stored_sequence;
        if is_forced || is_restored || is_rolled_back || self.store.view.reports.get(name) != Some(&report) {
            report.sequence = stored_sequence.max(self.hosts[name].sequence) + 1;
            self.host_mut(&name.0).sequence = report.sequence;
            if let Some(load) = &mut self.load {
                load.add_write(serde_json::to_vec(&report).expect("encode").len());
            }
            self.store.view.reports.insert(name.clone(), report);
        }
    }

    fn report(&mut self, name: &HostName) -> HostReport {
        let workloads: Vec<_> = self.hosts[name].directories.keys().cloned().collect();
        let budget = self.budget(name);
        let mut replicas = BTreeMap::new();
        for workload in workloads {
            let mut replica = self.replica_report(name, &workload);
            replica.promised_bytes = budget.promises.get(&workload).map_or(0, |promise| promise.total_bytes);
            replicas.insert(workload, replica);
        }
        let SimHost { is_disk_full, is_shutting_down, restore_found_ms, .. } = self.hosts[name];
        let versions = SUPPORTED_VERSIONS;
        let memory_bytes = if self.hosts[name].has_no_memory { 0 } else { 64 << 30 };
        HostReport {
            restore_found_ms,
            versions,
            memory_bytes,
            cpus: 4,
            is_disk_full,
            evidence: self.evidence(name),
            is_leaving: self.hosts[name].leaving_since.is_some(),
            is_shutting_down,
            cpu: self.hosts[name].cpu.clone(),
            faults: budget.faults(name, &replicas),
            replicas,
            unpromised_bytes: budget.rounded_unpromised_bytes(),
            ..HostReport::default()
        }
    }

    fn replica_report(&mut self, name: &HostName, workload: &WorkloadName) -> ReplicaReport {
        let claim_fault = self.claim_fault(name, workload);
        let is_primary = self.process(name, workload).is_some_and(|process| process.role == Role::Primary);
        if is_primary && claim_fault.is_none() {
            for disk in self.disks_mut(name, workload) {
                disk.copy.predates_restore = false;
            }
        }
        let sim_host = &self.hosts[name];
        let process = sim_host.processes.get(workload);
        let directory = &sim_host.directories[workload];
        let address = |host: &HostName| Some(holder(host, self.hosts[host].directories.get(workload)?.number));
        let slow_backup = |host: &HostName| Some(SlowBackup { pace: self.pace(host)?, address: address(host)? });
        let state = match process.map(|process| (process, &process.role, process.generation)) {
            None => directory.failure.clone().map_or(ReplicaState::Absent, |cause| ReplicaState::Failed { cause }),
            Some((_, Role::Starting { .. }, _)) => ReplicaState::Starting,
            Some((_, Role::Waiting, _)) => ReplicaState::Waiting,
            Some((_, Role::Joining { .. }, _)) => ReplicaState::Joining,
            Some((_, Role::Claiming, generation)) => ReplicaState::TakingOver { generation },
            Some((_, Role::Backup { .. }, generation)) => ReplicaState::Backup { generation },
            Some((process, Role::Primary, generation)) if self.tick < process.replays_until => {
                ReplicaState::TakingOver { generation }
            }
            Some((process, Role::Primary, generation)) => ReplicaState::Primary {
                generation,
                backups: process.backups.iter().filter_map(address).collect(),
                slow_backups: process.backups.iter().filter_map(slow_backup).collect(),
                join: process.join.as_ref().map(|_| JoinProgress::default()),
                failure: process.join_failure.clone(),
            },
        };
        let network_fault = (sim_host.is_network_down && state.may_become_primary())
            .then_some(ReplicaFault::NetworkDown)
            .or((sim_host.is_unreachable && is_primary).then_some(ReplicaFault::AddressUnreachable));
        let is_running = state.may_become_primary();
        let store_fault = (sim_host.has_bad_credentials && is_running).then_some(ReplicaFault::StoreUnusable);
        let has_bad_block = directory.disks.values().any(|disk| disk.has_bad_block);
        let disk_fault = (has_bad_block && is_running).then_some(ReplicaFault::DiskDamaged);
        ReplicaReport {
            observer: None,
            promised_bytes: 0,
            guest_cpu: None,
            record_id: directory.record.as_ref().map(|record| record.requirements.record_id),
            runner: None,
            store_error: None,
            damaged_file: None,
            number: directory.number,
            address: process.and_then(|_| address(name)),
            exit: directory.exit,
            copy: directory.copy(process.is_none()),
            lacks_boot_files: directory.lacks_boot_files,
            is_fetching: directory.is_fetching,
            awaits_backup: process.is_some_and(|process| process.awaits_backup),
            faults: [network_fault, store_fault, disk_fault, claim_fault].into_iter().flatten().collect(),
            health: process.filter(|process| process.is_unhealthy).map(|_| Health::Unhealthy("timed out".into())),
            failures: sim_host
                .reconciler
                .as_ref()
                .map(|reconciler| reconciler.failed_attempts(workload))
                .unwrap_or_default(),
            state,
        }
    }

    fn claim_fault(&mut self, name: &HostName, workload: &WorkloadName) -> Option<ReplicaFault> {
        let process = self.hosts[name].processes.get(workload)?;
        let is_primary = process.role == Role::Primary;
        let is_taking_over = process.role == Role::Claiming && !process.primary_holder.starts_with('.');
        if (!is_primary && !is_taking_over) || process.generation == Generation(0) {
            return None;
        }
        let own = self.store.arbiter.get_claim(&workload.0, process.generation).ok()?;
        match own.filter(|claim| claim.holder == process.primary_holder) {
            None => Some(ReplicaFault::ClaimMissing),
            Some(own) => {
                let is_superseded = is_primary && self.store.arbiter.latest_claim(&workload.0) != Some(&own);
                is_superseded.then_some(ReplicaFault::ClaimSuperseded)
            }
        }
    }

    pub(super) fn claim_state(&self, workload: &WorkloadName) -> ClaimState {
        let claim = self.latest_claim(workload);
        let base_number =
            self.store.view.workloads.get(workload).map_or(OperationNumber(0), |record| record.base_number);
        if claim.number > base_number { claim } else { ClaimState::default() }
    }

    /// Like [`Self::claim_state`], even if a removed workload with this name has made the claim.
    pub(super) fn latest_claim(&self, workload: &WorkloadName) -> ClaimState {
        let Some(claim) = MemoryArbiter::latest_claim(&self.store.arbiter, &workload.0) else {
            return ClaimState::default();
        };
        let is_held = !claim.is_tombstone();
        let last_holder =
            if is_held { &claim.holder } else { claim.predecessor.as_ref().expect("a tombstone has one") };
        let (name, number) = last_holder.rsplit_once('-').expect("the holder is a replica");
        let generation = Generation(claim.generation.0 - u64::from(!is_held));
        let predecessor = if is_held { claim.predecessor.as_deref() } else { None };
        ClaimState {
            generation,
            previous_host: predecessor.and_then(|holder| holder.rsplit_once('-')).map(|(name, _)| host(name)),
            host: Some(host(name)),
            number: OperationNumber(number.parse().expect("parse the number")),
            is_held,
        }
    }

    /// Runs one iteration of a host's daemon.
    fn reconcile(&mut self, name: &HostName) {
        let is_stale = self.random.below(100) < self.stale_read_percent;
        let stale_view = if is_stale { self.stale_view.clone() } else { None };
        let stale_view = stale_view.map(|mut view| {
            view.reports.insert(name.clone(), self.store.view.reports[name].clone());
            view.alive.insert(name.clone());
            view.index();
            view.claims = view.workloads.keys().map(|name| (name.clone(), self.claim_state(name))).collect();
            view
        });
        if !self.store.view.hosts.contains_key(name) {
            return;
        }
        let mut reconciler = self.host_mut(&name.0).reconciler.take().expect("the daemon is running");
        let view = stale_view.as_ref().unwrap_or(&self.store.view);
        reconciler.observe(TICK * self.tick as u32, view);
        reconciler.observe_volumes(self.now_ms(), self.hosts[name].local_volumes(self.tick));
        let volume_steps = reconciler.volume_steps(view);
        // A daemon derives all steps of one round from one reading of the store.
        let stale_view = if volume_steps.is_empty() { stale_view } else { Some(view.clone()) };
        for planned in volume_steps {
            self.trace(name, &planned.step);
            self.volume_steps.push((name.clone(), planned.step.clone()));
            self.execute_volume_step(name, stale_view.as_ref().expect("set above"), planned);
        }
        let view = stale_view.as_ref().unwrap_or(&self.store.view);
        let is_relevant = |workload: &&WorkloadState| {
            workload.requested.desired == DesiredState::Deleted
                || workload.requirements.record_id.0 > 0
                || workload.backup_on(name).is_some()
                || self.hosts[name].directories.contains_key(&workload.name)
        };
        for workload in
            view.workloads.values().filter(is_relevant).map(|workload| workload.name.clone()).collect::<Vec<_>>()
        {
            let view = stale_view.as_ref().unwrap_or(&self.store.view);
            let Some(step) = reconciler.next_step(view, &view.workloads[&workload]) else { continue };
            let record = view.workloads[&workload].clone();
            let claim = view.claims.get(&workload).cloned();
            self.steps.push((name.clone(), step.clone()));
            self.trace(name, &step);
            self.assert_keeps_backups(name, &record, &step);
            let is_volume_current = |name: &DiskName| self.store.view.volumes.get(name) == view.volumes.get(name);
            let is_current = self.store.view.workloads.get(&workload) == Some(&record)
                && (self.volume_names(&workload.0).iter().all(is_volume_current) || matches!(step, Step::Update(..)));
            let stored_id = self.store.view.workloads.get(&workload).map(|stored| stored.requirements.record_id);
            if matches!(step, Step::StartBackup(_)) && stored_id != Some(record.requirements.record_id) {
                continue;
            }
            // As in the daemon, a stale listing of a removed workload does not remove the directory of its successor.
            let saved = self.hosts[name].directories.get(&workload).and_then(|directory| directory.record.as_ref());
            let is_other = saved.is_some_and(|saved| saved.requirements.record_id != record.requirements.record_id);
            if step == Step::RemoveFiles && is_other {
                continue;
            }
            if matches!(step, Step::StartBackup(_) | Step::FailStart { .. }) && !self.prepare_directory(name, &record) {
                continue;
            }
            let step = match step {
                Step::StartBackup(number) if record.needs_volume_exchange() => {
                    Step::FailStart { number, cause: "its volumes are being exchanged".into() }
                }
                step => step,
            };
            if (is_current && claim.is_none_or(|claim| claim == self.claim_state(&workload)))
                || !needs_current_view(&step)
            {
                self.host_mut(&name.0).reconciler = Some(reconciler);
                self.execute(name, &workload, step);
                reconciler = self.host_mut(&name.0).reconciler.take().expect("the daemon is running");
            }
        }
        self.host_mut(&name.0).reconciler = Some(reconciler);
    }

    fn trace(&self, name: &HostName, step: &impl std::fmt::Debug) {
        if self.prints_steps {
            println!("    tick {}, {name}: {step:?}", self.tick);
        }
    }

    /// Makes the directory on the host `name` belong to `record`. Returns false if an earlier workload still runs there.
    pub(super) fn prepare_directory(&mut self, name: &HostName, record: &WorkloadState) -> bool {
        let has_process = self.process(name, &record.name).is_some();
        match &self.directory_mut(&name.0, &record.name.0).record {
            Some(saved) if saved.requirements.record_id == record.requirements.record_id => return true,
            Some(_) if has_process => return false,
            Some(_) => {
                self.host_mut(&name.0).set_record(&record.name, None);
                self.set_aside(name, &record.name);
                *self.directory_mut(&name.0, &record.name.0) = Directory::default();
            }
            None => {}
        }
        self.host_mut(&name.0).set_record(&record.name, Some(record.clone()));
        true
    }

    fn execute(&mut self, name: &HostName, workload: &WorkloadName, step: Step) {
        let host_of = |address: &str| host(address.rsplit_once('-').expect("parse the address").0);
        let primary = self.process(name, workload).filter(|process| process.role == Role::Primary).cloned();
        match step {
            Step::Update(record, event) => {
                // The specification and its encryption add about 1,200 bytes to a record, and an event is a write too.
                let bytes = || serde_json::to_vec(&record).expect("encode the record").len() + 1200;
                if let Some(load) = &mut self.load {
                    for bytes in [bytes()].iter().chain(event.as_ref().map(|_| &200)) {
                        load.add_write(*bytes);
                    }
                }
                self.store.view.set_workload(*record);
                self.events.extend(event);
            }
            Step::DeleteRecord => drop(self.store.view.workloads.remove(workload)),
            Step::ReleaseClaim => {
                let ClaimState { generation, number, .. } = self.claim_state(workload);
                let _ = self.store.arbiter.retire(&workload.0, generation, &holder(name, number));
            }
            Step::Recover(recovery) => self.execute_recovery(workload, &recovery),
            Step::UpdateVolumes(volumes) => self.write_volumes(volumes),
            Step::FailStart { number, cause } => {
                let directory = self.directory_mut(&name.0, &workload.0);
                directory.number = number;
                directory.failure = Some(cause);
            }
            Step::Start(number) => self.start(name, workload, number),
            Step::SetAside(_) => self.set_aside(name, workload),
            Step::DeleteCopy => self.delete_copy(name, workload),
            Step::RestoreClaim { generation } => {
                let process = self.process(name, workload).expect("find the process");
                let lost = Claim {
                    vm: workload.0.clone(),
                    generation,
                    holder: process.primary_holder.clone(),
                    predecessor: None,
                    secret: Secret::default(),
                };
                // It names the same process, and differs from its holder.
                let placeholder = format!("{name}-0{}", process.number);
                if !self.hosts[name].has_bad_credentials {
                    let Ok(_) = self.store.arbiter.restore(&lost, &placeholder);
                }
            }
            Step::StartBackup(number) => {
                // The reconciler cannot judge disks of which some are missing.
                let directory = &self.hosts[name].directories[workload];
                if directory.copy(true).is_none() && directory.disks.values().any(|disk| disk.copy.must_be_kept) {
                    self.set_aside(name, workload);
                }
                let until = self.tick + self.random.below(MAX_DELAY_TICKS);
                self.spawn(name, workload, Process::new(number, Role::Starting { until }));
            }
            Step::StopReplica(number) | Step::Kill(number) => {
                if self.process(name, workload).is_some_and(|process| process.number == number) {
                    self.kill_process(name, workload);
                }
            }
            Step::KillPredecessor => self.kill_process(name, workload),
            Step::RemoveFiles => {
                self.host_mut(&name.0).set_record(workload, None);
                // The disk of a workload without a volume's record outlives the directory too.
                self.set_aside(name, workload);
                self.host_mut(&name.0).directories.remove(workload);
            }
            _ if primary.is_none() => {}
            Step::AddBackup { address, .. } => {
                self.write_report(name, true);
                self.start_join(name, workload, host_of(&address));
            }
            Step::RunWithoutBackup => self.process_mut(name, workload).awaits_backup = false,
            Step::CancelJoin => self.process_mut(name, workload).join = None,
            Step::RemoveBackup(address) => self.release_backups(name, workload, &[host_of(&address)]),
            Step::Unprotect => {
                self.process_mut(name, workload).join = None;
                self.release_backups(name, workload, &primary.expect("checked above").backups);
            }
            Step::SwitchOver(address)
                if primary.as_ref().is_some_and(|primary| primary.backups.contains(&host_of(&address))) =>
            {
                self.hand_over(name, workload, &host_of(&address));
            }
            Step::SwitchOver(_) => {}
            Step::Stop => self.exit_guest(name, workload, 0, ExitReason::Requested),
        }
    }

    pub(super) fn execute_recovery(&mut self, workload: &WorkloadName, recovery: &Recovery) {
        let latest = MemoryArbiter::latest_claim(&self.store.arbiter, &workload.0).cloned();
        // The claims of a removed workload with this name count too.
        let known = latest.as_ref().map_or(0, |latest| latest.generation.0);
        let recovery = Recovery { generation: recovery.generation.max(Generation(known + 1)), ..recovery.clone() };
        self.change(&workload.0, |record| recovery.apply(record));
        self.write_volumes(recovery.volume_records(self.workload(&workload.0), self.now_ms()));
        let generation = recovery.generation;
        let holder = holder(&recovery.host, recovery.number);
        assert_eq!(self.store.arbiter.reassign(&workload.0, latest.as_ref(), generation, &holder), Ok(Decision::Won));
    }

    fn write_volumes(&mut self, volumes: Vec<VolumeRecord>) {
        for volume in volumes {
            self.store.view.volumes.insert(volume.name.clone(), volume);
        }
    }

    fn delete_copy(&mut self, name: &HostName, workload: &WorkloadName) {
        for disk in self.disk_names(name, workload) {
            let others = self.hosts.keys().filter(|other| *other != name);
            let images = others.filter_map(|other| self.disk(&other.0, &disk));
            let complete = images.filter(|image| !image.copy.is_incomplete);
            let newest = complete.max_by_key(|image| image.copy.generation).map(|image| image.data);
            self.assert_may_overwrite(name, &disk, newest.unwrap_or_default());
        }
        self.directory_mut(&name.0, &workload.0).disks.clear();
    }

    fn set_aside(&mut self, name: &HostName, workload: &WorkloadName) {
        let disks = std::mem::take(&mut self.directory_mut(&name.0, &workload.0).disks);
        self.host_mut(&name.0).set_aside.extend(disks.into_iter().map(|(disk, image)| (disk, image.data)));
    }

    /// Returns whether the process has started.
    fn spawn(&mut self, name: &HostName, workload: &WorkloadName, mut process: Process) -> bool {
        self.last_branch += 1;
        process.branch = BranchId(self.last_branch);
        assert!(self.process(name, workload).is_none(), "{workload} has a process on {name} already");
        let has_space = process.is_start || self.has_space_for_backup(name, workload);
        let failure = (self.hosts[name].is_disk_full || !has_space).then(|| "No space left on device".to_owned());
        let failure = failure.or(self.hosts[name].has_broken_disk().then(|| "Read-only file system".into()));
        let directory = self.directory_mut(&name.0, &workload.0);
        assert!(directory.number < process.number, "number {} of {workload} is used twice on {name}", process.number);
        directory.number = process.number;
        directory.exit = None;
        for disk in directory.disks.values_mut() {
            disk.logged = disk.data;
        }
        directory.failure = failure.clone();
        failure.is_none() && self.host_mut(&name.0).processes.insert(workload.clone(), process).is_none()
    }

    fn start(&mut self, name: &HostName, workload: &WorkloadName, number: OperationNumber) {
        let copy = self.hosts[name].directories[workload].copy(true).expect("a start needs all disks");
        if copy.is_damaged {
            let directory = self.directory_mut(&name.0, &workload.0);
            directory.number = number;
            directory.failure = Some("cannot read the volume".into());
            return;
        }
        if self.latest_claim(workload).is_held && !self.claim_state(workload).is_held {
            let removed = MemoryArbiter::latest_claim(&self.store.arbiter, &workload.0).cloned().expect("it is held");
            let _ = self.store.arbiter.retire(&workload.0, removed.generation, &removed.holder);
        }
        let latest = MemoryArbiter::latest_claim(&self.store.arbiter, &workload.0);
        assert!(latest.is_none_or(Claim::is_tombstone), "{workload} starts although its claim is held");
        let (generation, primary_holder) =
            latest.map(|claim| (claim.generation, claim.holder.clone())).unwrap_or_default();
        let awaits_backup = self.store.view.workloads[workload].phase.awaits_backup();
        if self.spawn(
            name,
            workload,
            Process {
                generation,
                primary_holder,
                is_start: true,
                awaits_backup,
                ..Process::new(number, Role::Claiming)
            },
        ) {
            for disk in self.disk_names(name, workload) {
                self.assert_may_start(name, &disk);
            }
            self.claim(name, workload);
        }
    }
}

fn seen_records(view: &ClusterView) -> SeenRecords {
    let mut seen = SeenRecords::default();
    for volume in view.volumes.values() {
        seen.set_volume(volume);
    }
    for workload in view.workloads.values() {
        seen.set_workload(workload);
    }
    seen
}

/// Returns whether the daemon compares the record and the claim with the store when it executes `step`.
fn needs_current_view(step: &Step) -> bool {
    matches!(
        step,
        Step::Update(..)
            | Step::DeleteRecord
            | Step::ReleaseClaim
            | Step::Recover(_)
            | Step::Start(_)
            | Step::UpdateVolumes(_)
    )
}

/// Returns whether a report is about the workload with this `record`, and not about an earlier one with its name.
fn is_of_workload(replica: &ReplicaReport, record: Option<&WorkloadState>) -> bool {
    record.zip(replica.record_id).is_none_or(|(record, id)| record.requirements.record_id == id)
}

/// Writes back a host's own copy of a record, if that is newer.
fn repair_record(stored: &mut WorkloadState, saved: &WorkloadState) {
    if stored.requirements.record_id.0 < saved.requirements.record_id.0 {
        stored.clone_from(saved);
    } else if stored.requirements.record_id == saved.requirements.record_id
        && stored.requested.changed_ms < saved.requested.changed_ms
    {
        stored.restore_requests(saved);
        stored.requirements.volumes.clone_from(&saved.requirements.volumes);
        stored.requirements.has_data = saved.requirements.has_data;
    }
}
