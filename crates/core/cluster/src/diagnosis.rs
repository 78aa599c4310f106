//! Explains the state of a workload to an operator: the state, its cause and the suggested action.
//!
//! Invariants:
//! - [`State::Protected`] means that the workload serves, and would survive the loss of any one host:
//!   [`ClusterView::judge`] finds every replica fit, and some host would still accept its clients.
//! - A hint whose action may lose data says so.

use crate::copies::StartBlock;
use crate::desired::{DesiredState, EXTENDED_FORMAT, HostName, RECORD_FORMAT, RestartPolicy, WorkloadState};
use crate::fitness::{Defect, Fitness};
use crate::phase::BackupWait;
use crate::placement::{MAX_JOINS_PER_HOST, RejectReason, Replicas, choose_host};
use crate::report::{DiskCopy, Health, JoinProgress, ReplicaFault, ReplicaReport, ReplicaState};
use crate::start::restart_delay;
use crate::view::{ClaimState, ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A workload's state, as `pollux ls` shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The workload serves, and a backup would take over.
    Protected,
    /// The workload runs, but does not serve or might not survive a failure.
    Degraded,
    /// The workload runs, and a backup is being created.
    Protecting,
    /// The workload runs without a backup.
    Unprotected,
    /// The workload has never run, and waits for its first backup, but no host is eligible for one.
    Blocked,
    /// The workload is about to run.
    Starting,
    /// The workload has exited or failed, and its restart policy starts it again.
    Restarting,
    /// The workload keeps exiting or failing its health check. It may be running at this instant.
    CrashLoop,
    /// The workload is shutting down.
    Stopping,
    /// The workload should run, but does not.
    Down,
    /// The workload is stopped, as requested.
    Stopped,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::CrashLoop => f.pad("crash-loop"),
            _ => f.pad(&format!("{self:?}").to_lowercase()),
        }
    }
}

/// A state, its cause and the suggested action.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Diagnosis {
    pub state: State,
    /// One phrase that explains the state.
    pub cause: String,
    /// What an operator can do, if anything.
    pub hint: Option<String>,
}

/// A fault of a volume, or the refusal of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    pub cause: String,
    /// What an operator can do.
    pub hint: String,
}

/// No hint: the state is the desired one, or changes without an operator.
const NO_HINT: &str = "";

const UNDO_DRAIN_HINT: &str = "run `pollux cluster drain HOST --undo`, or add a host (`pollux cluster token NAME`)";

fn new_diagnosis(state: State, cause: impl Into<String>, hint: impl Into<String>) -> Diagnosis {
    Diagnosis { state, cause: cause.into(), hint: Some(hint.into()).filter(|hint| !hint.is_empty()) }
}

fn degraded(cause: String, hint: impl Into<String>) -> Option<Diagnosis> {
    Some(new_diagnosis(State::Degraded, cause, hint))
}

pub(crate) fn join<'a>(hosts: impl IntoIterator<Item = &'a HostName>) -> String {
    hosts.into_iter().map(|host| &*host.0).collect::<Vec<_>>().join(" and ")
}

pub(crate) fn recover_hint(workload: &WorkloadState) -> String {
    format!("`pollux cluster recover {}` lists the copies, and the data that each one would lose", workload.name)
}

/// Says what an operator can do about a store that fails. `store_host` serves it, if it is built in.
#[must_use]
pub fn store_hint(store_host: Option<&str>) -> String {
    match store_host {
        Some(host) => format!(
            "the store is on {host}; start each host that is down, or if one stays off, run `pollux cluster store move \
             --force` on one that is up"
        ),
        None => "repair the store; if it is lost for good, run `pollux cluster store move --force`".into(),
    }
}

fn daemon_hint(host: &HostName) -> String {
    format!("bring {host} back; if only its daemon has exited, run `pollux serve daemon --detach` there")
}

impl ClusterView {
    /// Diagnoses `workload` from this host's view of the cluster.
    #[must_use]
    pub fn diagnose(&self, workload: &WorkloadState) -> Diagnosis {
        if workload.has_other_format() {
            let cause = match workload.format {
                EXTENDED_FORMAT => "its record uses a feature of a newer version of Pollux".into(),
                other => format!("its record has format {other}, but this host supports only {RECORD_FORMAT}"),
            };
            let is_older = workload.format < RECORD_FORMAT;
            let hint =
                if is_older { "use the version of Pollux that has created it" } else { "upgrade Pollux on this host" };
            return new_diagnosis(State::Down, cause, hint);
        }
        if let Some(fault) = &self.store.fault {
            let has_stopped = workload.requested.desired != DesiredState::Running && workload.phase.start().is_none();
            let state =
                if has_stopped && self.primary(&workload.name).is_none() { State::Stopped } else { State::Degraded };
            let cause = format!("the store cannot decide a failover, and this state may be out of date: {fault}");
            return new_diagnosis(state, cause, store_hint(self.store_host.as_ref().map(|host| &*host.0)));
        }
        let diagnosis = match self.primary(&workload.name) {
            Some(primary) => self.diagnose_running(workload, primary),
            None if workload.requested.desired != DesiredState::Running => self.diagnose_stopped(workload),
            None => self.diagnose_down(workload),
        };
        if !workload.is_crash_looping() || diagnosis.state == State::Down {
            return diagnosis;
        }
        let last = workload.note.as_ref().or(workload.runs.last().map(|run| &run.cause));
        let name = &workload.name;
        let hint = match workload.rollout {
            Some(_) => format!("read `pollux logs --previous {name}`; `pollux rollback {name}` undoes the last change"),
            None => format!("read `pollux logs --previous {name}`"),
        };
        let last = last.map_or("", String::as_str);
        let mut cause = format!("{} runs in a row have failed; the last time, {last}", workload.crashes);
        if diagnosis.state == State::Restarting && self.primary(name).is_none() {
            cause += &format!("; it starts again after {:?}", restart_delay(workload));
        }
        new_diagnosis(State::CrashLoop, cause, hint)
    }

    /// Diagnoses a workload that should not run and has no primary.
    fn diagnose_stopped(&self, workload: &WorkloadState) -> Diagnosis {
        if let Some((host, _)) = self.replicas(&workload.name).find(|(_, replica)| replica.state.has_process()) {
            return new_diagnosis(State::Stopping, format!("its process on {host} has not exited yet"), NO_HINT);
        }
        let host = self.disk_host(workload);
        let claim = self.claims.get(&workload.name);
        if claim.is_some_and(|claim| claim.is_held) && self.hosts.contains_key(host) && !self.is_alive(host) {
            return new_diagnosis(
                State::Stopping,
                format!("it may still run on {host}, which is down"),
                daemon_hint(host),
            );
        }
        if workload.requested.desired == DesiredState::Deleted {
            let hint = "if this persists, a host with its files is down: see `pollux cluster hosts`";
            return new_diagnosis(State::Stopped, "it is being removed", hint);
        }
        let is_unrecorded = |claim: &ClaimState| {
            let is_pending = claim.number > workload.ended_number || self.awaits_seal(workload, claim);
            is_pending && !claim.is_held && self.check_start(workload, claim).is_ok()
        };
        if claim.is_some_and(is_unrecorded) && self.is_alive(host) {
            return new_diagnosis(State::Stopping, format!("its process on {host} has just exited"), NO_HINT);
        }
        let cause = workload.note.clone().unwrap_or_else(|| "it was never started".into());
        new_diagnosis(State::Stopped, cause, format!("pollux logs {0}; pollux start {0}", workload.name))
    }

    fn diagnose_running(&self, workload: &WorkloadState, primary: PrimaryInfo<'_>) -> Diagnosis {
        let name = &workload.name;
        let host = primary.host;
        if workload.requested.desired != DesiredState::Running {
            return new_diagnosis(State::Stopping, format!("it is shutting down on {host}"), NO_HINT);
        }
        if workload.phase.replaces(primary.replica.number) {
            return match &workload.note {
                _ if primary.replica.lacks_boot_files => new_diagnosis(
                    State::Restarting,
                    format!("its restart waits until {host} has fetched the new files"),
                    "if this persists, bring back the host on which `pollux apply` ran, or apply the change again",
                ),
                Some(note) => new_diagnosis(State::Restarting, note, format!("pollux logs {name}")),
                None => new_diagnosis(State::Stopping, format!("it is shutting down on {host} for a restart"), NO_HINT),
            };
        }
        if let Some(fault) =
            self.diagnose_replica(workload, host, "primary").or_else(|| self.diagnose_service(workload))
        {
            return fault;
        }
        if self.hosts_accepting_clients(workload).is_some_and(|hosts| hosts.is_empty()) {
            let cause = "new clients of its published ports are refused: every host that is up is drained or faulty";
            return new_diagnosis(State::Degraded, cause, UNDO_DRAIN_HINT);
        }
        if let Some(lost) = self.lost_attachment(workload) {
            let cause = format!("the volume {} was used elsewhere before the store was restored", lost.name);
            let hint = format!("`pollux restart {name}` continues with that data, and sets this run's copy aside");
            return new_diagnosis(State::Degraded, cause, hint);
        }
        if let Some(problem) = self.fork_problem(workload, host) {
            return new_diagnosis(State::Degraded, problem.cause, problem.hint);
        }
        let backups = self.backup_hosts(workload);
        let wanted = workload.requirements.backups;
        if wanted == 0 && primary.backups.is_empty() && workload.backups.is_empty() {
            return new_diagnosis(State::Unprotected, "protection is disabled", format!("pollux protect {name}"));
        }
        if backups.is_empty() {
            return self.diagnose_missing_backup(workload, primary);
        }
        if backups.len() < wanted {
            let missing = self.diagnose_missing_backup(workload, primary);
            let cause = format!("it has {} of {wanted} backups: {}", backups.len(), missing.cause);
            return Diagnosis { state: State::Degraded, cause, ..missing };
        }
        let faults = Vec::from_iter(backups.iter().filter_map(|backup| self.diagnose_backup(workload, backup)));
        // While a backup is being replaced, the workload does not need the one that joins or leaves.
        let has_enough = backups.len() - faults.len() >= wanted.max(1);
        let mut faults = faults.into_iter().filter(|fault| fault.state != State::Protecting || !has_enough);
        let fault = faults.next().or_else(|| self.diagnose_store(workload, host, &backups));
        let mut diagnosis = fault.or_else(|| self.diagnose_gateways(workload)).unwrap_or_else(|| {
            let plural = if backups.len() > 1 { "s" } else { "" };
            let mut cause = format!("it runs on {host} and its backup{plural} on {}", join(backups.iter().copied()));
            if let Some(slow) = backups.iter().find(|backup| self.judge(backup, name) == Fitness::Limiting) {
                cause += &format!("; its disk writes are slowed down to the pace of {slow}");
            }
            new_diagnosis(State::Protected, cause, NO_HINT)
        });
        if workload.pending_backup().is_some_and(|pending| !backups.contains(&&pending.host)) {
            diagnosis.cause += &format!("; {}", self.diagnose_missing_backup(workload, primary).cause);
        }
        diagnosis
    }

    /// Returns the hosts that accept new clients of the workload's published ports, if it has any.
    fn hosts_accepting_clients(&self, workload: &WorkloadState) -> Option<Vec<&HostName>> {
        // A full disk does not fail the readiness check.
        let is_ready = |host: &&HostName| matches!(self.host_defect(host), None | Some(Defect::DiskFull));
        let accepting = self.alive.iter().filter(|host| !self.is_draining(host)).filter(is_ready);
        workload.requirements.has_published_ports.then(|| accepting.collect())
    }

    /// Reports a host without which no other would accept clients.
    fn diagnose_gateways(&self, workload: &WorkloadState) -> Option<Diagnosis> {
        let [only] = self.hosts_accepting_clients(workload)?[..] else { return None };
        let cause = format!(
            "after the loss of {only}, new clients would be refused: the other hosts are drained, faulty or down"
        );
        degraded(cause, UNDO_DRAIN_HINT)
    }

    /// Reports why the replica on `host` is unfit, or its failing health check.
    fn diagnose_replica(&self, workload: &WorkloadState, host: &HostName, role: &str) -> Option<Diagnosis> {
        let name = &workload.name;
        let doctor = format!("run `pollux doctor` on {host}");
        let fault = match self.judge(host, name).defect() {
            None => None,
            Some(Defect::Replica(fault)) => Some(fault),
            Some(Defect::Silent) => {
                let cause = format!("the daemon on {host}, which runs its {role}, sends no heartbeats");
                return degraded(cause, daemon_hint(host));
            }
            Some(Defect::DiskFull) => {
                let cause = format!("the disk of {host}, which runs its {role}, is full");
                return degraded(cause, format!("free some space on {host}"));
            }
            Some(Defect::Behind) => {
                let cause = format!("its {role} on {host} is too far behind to take over quickly");
                return degraded(cause, format!("check the disk and the load of {host}, or add a host"));
            }
            Some(defect) => {
                let hint = format!("{}; the {role} moves if another host is eligible", defect.hint(host));
                return degraded(format!("{host}, which runs its {role}, is faulty: {defect}"), hint);
            }
        };
        let replica = self.replica(host, name)?;
        match (fault, &replica.health) {
            (Some(ReplicaFault::NetworkDown), _) => {
                degraded(format!("the network of its {role} on {host} is down"), doctor)
            }
            (Some(ReplicaFault::HookFailed), _) => degraded(
                format!("the address hook on {host} has failed, so its address may lead to another host"),
                "correct the hook; it is run again",
            ),
            (Some(ReplicaFault::AddressUnreachable), _) => degraded(
                format!("its floating address on {host} gets no reply from its router or from another host"),
                format!(
                    "check that the switch port of {host} accepts the workload's MAC and IP address, and that the \
                     router or the other hosts answer its pings; then run `pollux switchover {name}` if this persists"
                ),
            ),
            (Some(ReplicaFault::DiskHung), _) => {
                degraded(format!("the disk of its {role} on {host} does not respond"), doctor)
            }
            (Some(ReplicaFault::DiskMissing), _) => degraded(
                format!("a disk image of its {role} on {host} was deleted"),
                format!("do not stop it, which may lose its data; first move the {role} with `pollux migrate {name}`"),
            ),
            (Some(ReplicaFault::DiskDamaged), _) => degraded(
                format!(
                    "{} is damaged in the volume of its {role} on {host}, and no replica has an intact copy",
                    replica.damaged_file.as_deref().unwrap_or("a file")
                ),
                format!(
                    "replace or delete the file inside the workload, and check the disk of {host}; `pollux cluster \
                     recover {name}` lists the older copies"
                ),
            ),
            (Some(ReplicaFault::StoreUnusable), _) => degraded(
                format!(
                    "its {role} on {host} cannot write to the store, and so could not continue alone: {}",
                    replica.store_error.as_deref().unwrap_or("the cause is unknown")
                ),
                format!("check the store, and the route and the credentials with which {host} reaches it"),
            ),
            (Some(ReplicaFault::ClaimDeferred), _) => {
                degraded(format!("its {role} on {host} waits for the store, which has just started"), NO_HINT)
            }
            (Some(ReplicaFault::Paused), _) => degraded("it is paused".into(), format!("pollux unpause {name}")),
            (None, Some(Health::NotReady(cause))) => {
                degraded(format!("its health check has not passed yet: {cause}"), NO_HINT)
            }
            (Some(ReplicaFault::Stalled), _) => degraded(
                format!("its {role} on {host} makes no progress"),
                format!("check whether its processes on {host} are stopped or frozen"),
            ),
            (Some(ReplicaFault::ClaimMissing | ReplicaFault::ClaimSuperseded), _) => degraded(
                "the store does not list its primary, and would decide no failover; it was restored or replaced".into(),
                format!(
                    "the primary writes its claim again within seconds; if this persists, run `pollux restart {name}`, \
                     which closes its connections and keeps its disks"
                ),
            ),
            (None, Some(Health::Unhealthy(cause))) => {
                let restarts =
                    workload.requirements.restart != RestartPolicy::No && !workload.requirements.has_containers;
                let hint = if restarts { String::new() } else { format!("pollux logs {name}; pollux restart {name}") };
                degraded(format!("its health check has failed: {cause}"), hint)
            }
            _ => None,
        }
    }

    /// Reports a problem that keeps clients of some host from reaching the workload.
    fn diagnose_service(&self, workload: &WorkloadState) -> Option<Diagnosis> {
        let reports = self.reports.iter().filter(|(host, _)| self.is_alive(host));
        let mut faults = reports.flat_map(|(host, report)| report.faults.iter().map(move |fault| (host, fault)));
        let (host, fault) = faults.find(|(_, fault)| fault.workload.as_ref() == Some(&workload.name))?;
        degraded(format!("on {host}, {}", fault.cause), &fault.hint)
    }

    fn diagnose_backup(&self, workload: &WorkloadState, host: &HostName) -> Option<Diagnosis> {
        match self.replica(host, &workload.name).map(|replica| &replica.state) {
            None if !self.is_alive(host) => self.diagnose_replica(workload, host, "backup"),
            // The report of an old primary may be from before its handover.
            Some(ReplicaState::Primary { .. } | ReplicaState::Backup { .. }) => {
                self.diagnose_replica(workload, host, "backup")
            }
            Some(ReplicaState::Waiting | ReplicaState::Joining) => {
                let joining =
                    new_diagnosis(State::Protecting, format!("its backup on {host} is about to be ready"), NO_HINT);
                self.diagnose_replica(workload, host, "backup").or(Some(joining))
            }
            Some(ReplicaState::TakingOver { .. }) => {
                Some(new_diagnosis(State::Starting, format!("its backup on {host} takes over"), NO_HINT))
            }
            _ => Some(new_diagnosis(State::Protecting, format!("its backup on {host} is being replaced"), NO_HINT)),
        }
    }

    /// Reports a store that would fail together with a replica's host, and so could not decide that failover.
    fn diagnose_store(&self, workload: &WorkloadState, primary: &HostName, backups: &[&HostName]) -> Option<Diagnosis> {
        let mut hosts = core::iter::once(primary).chain(backups.iter().copied());
        let host = hosts.find(|host| !self.store.survives_loss_of(&[host]))?;
        if self.has_store(host) {
            let cause = format!(
                "it runs on {primary} and its backup on {}, but {host} also has the store; if {host} fails, the workload \
                 pauses until `pollux cluster store move --force`",
                join(backups.iter().copied())
            );
            if self.is_leaving_store_host(workload) {
                return degraded(format!("{cause}; its replica is leaving {host}"), NO_HINT);
            }
            let hint = "add a host (`pollux cluster token NAME`), or move the store to a machine without replicas \
                        (`pollux cluster store move`)";
            return degraded(cause, hint);
        }
        let down: Vec<_> =
            self.store.members.iter().filter(|member| !member.is_up).map(|member| &*member.address).collect();
        let hint = match down.is_empty() {
            true => "run the store on other hosts, or as three members of etcd".into(),
            false => format!("bring back the store's member {}", down.join(" and ")),
        };
        degraded(format!("the store would fail together with {host}, and could not decide that failover"), hint)
    }

    fn diagnose_missing_backup(&self, workload: &WorkloadState, primary: PrimaryInfo<'_>) -> Diagnosis {
        let protecting = |cause: String| new_diagnosis(State::Protecting, cause, NO_HINT);
        if let ReplicaState::Primary { join: Some(JoinProgress { stage, sent_mib, left_s, slowdown }), .. } =
            &primary.replica.state
        {
            let eta_text = left_s.map_or_else(String::new, |left_s| format!(", about {left_s} s left"));
            let slowdown_text = slowdown.as_ref().map_or_else(String::new, |slowdown| format!("; {slowdown}"));
            return protecting(format!(
                "a new backup is joining: {stage}, {sent_mib} MiB sent{eta_text}{slowdown_text}"
            ));
        }
        if let Some(backup) = workload.pending_backup() {
            let is_fetching = self.replica(&backup.host, &workload.name).is_some_and(|replica| replica.is_fetching);
            let activity = if is_fetching { "receiving the image" } else { "starting" };
            return protecting(format!("the backup on {} is {activity}", backup.host));
        }
        if workload.backups.len() != primary.backups.len() {
            return protecting("its backup is being replaced".into());
        }
        let is_queued = self.load(primary.host).outgoing_joins >= MAX_JOINS_PER_HOST;
        let reasons = match choose_host(self, workload, Replicas { primary_host: primary.host, replaced: None }) {
            Ok(host) if !is_queued => return protecting(format!("a backup is about to start on {host}")),
            Err(reasons) if reasons.iter().all(|(_, reason)| *reason != RejectReason::Busy) => reasons,
            _ => return protecting("its join is queued behind others".into()),
        };
        let reasons_text = format_reasons(&reasons);
        let hint = placement_hint(&reasons);
        if workload.phase.backup_wait() == BackupWait::Unlimited {
            let hint = format!("{hint}; or run it without a backup: pollux unprotect {}", workload.name);
            let cause = format!("it waits for its first backup, and no host is eligible: {reasons_text}");
            return new_diagnosis(State::Blocked, cause, hint);
        }
        if workload.phase.awaits_backup() {
            return new_diagnosis(State::Starting, format!("it starts without a backup: {reasons_text}"), NO_HINT);
        }
        let cause = format!("it runs on {}, and no host is eligible for a backup: {reasons_text}", primary.host);
        new_diagnosis(State::Unprotected, cause, hint)
    }

    /// Diagnoses a workload that has no primary but has a process on `host` that could become one.
    fn diagnose_takeover(&self, workload: &WorkloadState, host: &HostName, replica: &ReplicaReport) -> Diagnosis {
        let home = &workload.home;
        match replica.state {
            ReplicaState::Unresponsive => new_diagnosis(
                State::Down,
                format!("its process on {host} does not respond"),
                "inspect that process: it may be stopped by a signal, or blocked on its disk",
            ),
            // The primary must be alive, or the backup would have taken over.
            ReplicaState::Backup { .. } if !self.is_alive(home) => {
                let cause =
                    format!("the backup on {host} follows the primary, but the daemon on {home} sends no heartbeats");
                new_diagnosis(State::Degraded, cause, daemon_hint(home))
            }
            ReplicaState::Backup { .. } => {
                let cause = format!("its process on {home} has exited, and the backup on {host} takes over");
                new_diagnosis(State::Starting, cause, NO_HINT)
            }
            _ => new_diagnosis(
                State::Starting,
                format!("its replica on {host} has lost its peer, and asks the store to continue"),
                format!(
                    "if this persists, check that {host} can reach the store; if that was restored, bring all hosts back, \
                     or run `pollux cluster store move --force`"
                ),
            ),
        }
    }

    /// Reports why the host that has run the workload last cannot or must not start it.
    fn diagnose_start_block(&self, workload: &WorkloadState, claim: &ClaimState) -> Option<Diagnosis> {
        let host = self.disk_host(workload);
        if let Some(recovery) = self.start_from_equal_copy(workload, claim) {
            let cause = format!("it cannot start on {host}, and continues from the equal copy on {}", recovery.host);
            return Some(new_diagnosis(State::Starting, cause, NO_HINT));
        }
        let recover = recover_hint(workload);
        let bring_back = format!("{}. Otherwise {recover}", daemon_hint(host));
        let block = self.check_start(workload, claim);
        let (cause, hint) = match block.clone() {
            Err(StartBlock::StoreBehind { host, generation }) => (
                format!(
                    "the store was restored or replaced: it knows generation {}, but {host} has {generation}",
                    claim.generation
                ),
                format!("bring all hosts back. Otherwise {recover}"),
            ),
            _ if !workload.requirements.has_data && !self.is_alive(host) => {
                (format!("it ran last on {host}, which is down"), bring_back)
            }
            _ if !self.hosts.contains_key(host) => {
                (format!("its newest disks are on {host}, which was removed from the cluster"), recover)
            }
            _ if !self.is_alive(host) => (format!("its newest disks are on {host}, which is down"), bring_back),
            Err(StartBlock::CommitsScattered) => (
                format!("a backup has finished a commit of a volume that {host} lacks"),
                format!("bring all hosts back. Otherwise {recover}"),
            ),
            Err(StartBlock::TakeoverInterrupted { complete }) => (
                format!("its takeover on {host} was interrupted, so its newest disks are on {complete}"),
                format!("bring all hosts back. Otherwise {recover}"),
            ),
            Err(StartBlock::CopyLost) if self.has_only_sealed_volumes(workload, claim) => {
                let problem = self.volume_problem(workload).map(|problem| (problem.cause, problem.hint));
                problem.unwrap_or((format!("{host} lacks its volumes, and other hosts have copies"), recover))
            }
            Err(StartBlock::CopyLost) => (format!("its newest disks were on {host}, and are gone"), recover),
            Err(StartBlock::CopyDamaged) => (format!("the metadata of its newest disks on {host} is damaged"), recover),
            Err(StartBlock::CommitInterrupted { complete }) => {
                (format!("its last commit is complete only on {complete}"), recover)
            }
            Err(StartBlock::CopyBehind { other }) => {
                let content = |host| self.last_copy(host, workload).map_or_else(String::new, DiskCopy::describe);
                let cause = format!(
                    "it ran last on {host}, which has {}, but {other} has {}, with writes that {host} lacks; a host \
                     was restored, or a disk has lost writes",
                    content(host),
                    content(&other)
                );
                (cause, recover)
            }
            Err(StartBlock::HostsDown(hosts)) => (
                format!("it waits for {}, which may have newer disks than {host}", join(&hosts)),
                format!("bring {} back. Otherwise {recover}", join(&hosts)),
            ),
            Ok(()) => return None,
        };
        let is_automatic =
            !workload.requirements.has_data || block.is_err_and(|block| block.allows_automatic_recovery());
        Some(match self.automatic_recovery(workload, claim) {
            Some(recovery) if is_automatic => {
                new_diagnosis(State::Starting, format!("{cause}; it continues on {}", recovery.host), NO_HINT)
            }
            _ => new_diagnosis(State::Down, cause, hint),
        })
    }

    fn diagnose_down(&self, workload: &WorkloadState) -> Diagnosis {
        let name = &workload.name;
        let host = self.disk_host(workload);
        if let Some((other, replica)) = self.replicas(name).find(|(_, replica)| replica.state.may_become_primary()) {
            return self.diagnose_takeover(workload, other, replica);
        }
        let down = |cause: String, hint: String| new_diagnosis(State::Down, cause, hint);
        let Some(claim) = self.claims.get(name) else {
            let cause = "the store has not reported which host ran it last".into();
            return down(cause, "check that this host can reach the cluster's store".into());
        };
        let local = self.replica(host, name).map(|replica| &replica.state);
        if claim.is_held && claim.host.is_none() {
            let hint = format!("stop that process; if there is none, run `pollux cluster store forget {name}`");
            return down("according to the store, a process outside this cluster runs it".into(), hint);
        }
        if let Some(blocked) = self.diagnose_start_block(workload, claim)
            && !local.is_some_and(ReplicaState::has_process)
        {
            return blocked;
        }
        if let Some(problem) = self.volume_problem(workload) {
            return down(problem.cause, problem.hint);
        }
        match (local, &workload.note) {
            _ if self.reports.get(host).is_some_and(|report| report.is_shutting_down) => {
                down(format!("its host {host} is shutting down"), format!("it starts again when {host} returns"))
            }
            (Some(ReplicaState::Failed { cause }), _)
                if self.replica(host, name).is_some_and(|replica| replica.number > claim.number) =>
            {
                let hint = match self.replica(host, name).is_some_and(|replica| replica.lacks_boot_files) {
                    true => "bring back the host on which `pollux apply` ran, or apply the files again",
                    false => "fix the cause, for example with `pollux apply`; the start is retried",
                };
                down(format!("it cannot start on {host}: {cause}"), hint.into())
            }
            (_, Some(note)) if workload.recent_failures > 0 => {
                let cause = format!("{note}; it starts again after {:?}", restart_delay(workload));
                new_diagnosis(State::Restarting, cause, format!("pollux logs {name}"))
            }
            _ => new_diagnosis(State::Starting, format!("{host} is starting it"), NO_HINT),
        }
    }
}

pub(crate) fn format_reasons(reasons: &[(HostName, RejectReason)]) -> String {
    let others = reasons
        .iter()
        .filter(|(_, reason)| !matches!(reason, RejectReason::HostOfPrimary | RejectReason::HostOfBackup));
    let parts: Vec<_> = others.map(|(host, reason)| format!("{host}: {reason}")).collect();
    if parts.is_empty() { "the cluster has no other host".into() } else { parts.join("; ") }
}

/// Suggests an action: fix a failure, restore a host that is down, or else add a host.
fn placement_hint(reasons: &[(HostName, RejectReason)]) -> String {
    let is_failure = |(_, reason): &(HostName, RejectReason)| matches!(reason, RejectReason::Failed(_));
    if reasons.iter().any(is_failure) {
        return "fix the cause of the failure; the backup is retried every few seconds".into();
    }
    if let Some((host, _)) = reasons.iter().find(|(_, reason)| matches!(reason, RejectReason::MissingRunner(_))) {
        return format!(
            "run `pollux runner import` on {host}, with the file that `pollux runner ls` shows on the primary's host"
        );
    }
    if reasons.iter().any(|(_, reason)| matches!(reason, RejectReason::MissingCpuFeatures(_))) {
        return "restart the workload with `--cpu cluster`, the default, which hides the features that some host lacks; \
                if that host is a VM, set its CPU type to \"host\""
            .into();
    }
    for (host, reason) in reasons {
        if let RejectReason::Unfit(defect) = reason {
            return format!("{}, or add a host; the backup then starts automatically", defect.hint(host));
        }
    }
    let down: Vec<_> =
        reasons.iter().filter(|(_, reason)| *reason == RejectReason::Down).map(|(host, _)| &*host.0).collect();
    if down.is_empty() {
        return "add a host (`pollux cluster token NAME`) or free resources on one; the backup then starts \
             automatically"
            .into();
    }
    format!(
        "bring {} back, or add a host (`pollux cluster token NAME`); the backup then starts automatically",
        down.join(" or ")
    )
}
