//! Explains the state of a workload to an operator: the state, its cause and the suggested action.

use crate::desired::{DesiredState, HostName, RECORD_FORMAT, WorkloadState};
use crate::placement::{RejectReason, choose_host};
use crate::reconciler::HOST_TIMEOUT;
use crate::report::{CloneProgress, ReplicaReport, ReplicaState};
use crate::view::{ClaimState, ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A workload's state, as `pollux ls` shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// A backup can take over.
    Protected,
    /// The workload runs, and a backup is being created.
    Protecting,
    /// The workload runs without a backup.
    Unprotected,
    /// The workload must not run before it has a backup, and no host is eligible for one.
    Blocked,
    /// The workload is about to run.
    Starting,
    /// The workload should run, but does not.
    Down,
    /// The workload is stopped, as requested.
    Stopped,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A state, its cause and the suggested action.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Diagnosis {
    pub state: State,
    /// One phrase that explains the state.
    pub cause: String,
    /// What an operator can do, if anything.
    pub hint: Option<String>,
}

/// No hint: the state is the desired one, or changes without an operator.
const NO_HINT: &str = "";

fn new_diagnosis(state: State, cause: String, hint: impl Into<String>) -> Diagnosis {
    Diagnosis { state, cause, hint: Some(hint.into()).filter(|hint| !hint.is_empty()) }
}

impl ClusterView {
    /// Diagnoses `workload` from this host's view of the cluster.
    #[must_use]
    pub fn diagnose(&self, workload: &WorkloadState) -> Diagnosis {
        if workload.format > RECORD_FORMAT {
            let cause =
                format!("its record has format {}, but this host supports only {RECORD_FORMAT}", workload.format);
            return new_diagnosis(State::Down, cause, "upgrade Pollux on this host");
        }
        match self.primary(&workload.name) {
            Some(primary) => self.diagnose_running(workload, primary),
            None if workload.desired != DesiredState::Running => self.diagnose_stopped(workload),
            None => self.diagnose_down(workload),
        }
    }

    /// Diagnoses a workload that should not run and has no primary.
    fn diagnose_stopped(&self, workload: &WorkloadState) -> Diagnosis {
        if let Some((host, _)) = self.replicas(&workload.name).find(|(_, replica)| replica.state.has_process()) {
            let cause = format!("it is stopping, and its process on {host} has not exited yet");
            return new_diagnosis(State::Unprotected, cause, "if this persists, inspect that process");
        }
        if let Some(ClaimState::Held { by: Some(host), is_dead: false }) = self.claims.get(&workload.name)
            && self.hosts.contains_key(host)
            && !self.is_alive(host)
        {
            let cause = format!("it is stopping, but may still run on {host}, which is down");
            let hint = format!(
                "if only the daemon has exited, run `pollux serve daemon --detach` on {host}; the \
                 workload then shuts down"
            );
            return new_diagnosis(State::Unprotected, cause, hint);
        }
        if workload.desired == DesiredState::Deleted {
            let hint = "if this persists, a host with its files is down: see `pollux cluster hosts`";
            return new_diagnosis(State::Stopped, "it is being removed".into(), hint);
        }
        let cause = workload.note.clone().unwrap_or_else(|| "it was stopped, or never started".into());
        new_diagnosis(State::Stopped, cause, format!("pollux logs {0}; pollux start {0}", workload.name))
    }

    fn diagnose_running(&self, workload: &WorkloadState, primary: PrimaryInfo<'_>) -> Diagnosis {
        let (name, primary_host) = (&workload.name, primary.host);
        if workload.desired != DesiredState::Running {
            return new_diagnosis(State::Unprotected, "it is shutting down".into(), NO_HINT);
        }
        if primary.backup.is_some() {
            let backup_host = workload.backup.as_ref().filter(|backup| backup.address.as_deref() == primary.backup);
            let backup_host =
                backup_host.map_or_else(String::new, |backup| format!(" and its backup on {}", backup.host));
            return new_diagnosis(State::Protected, format!("it runs on {primary_host}{backup_host}"), NO_HINT);
        }
        if let ReplicaState::Primary { clone: Some(CloneProgress { stage, sent_mib, left_s }), .. } =
            &primary.replica.state
        {
            let eta_text = left_s.map_or_else(String::new, |left_s| format!(", about {left_s} s left"));
            let cause = format!("it is being cloned to its new backup: {stage}, {sent_mib} MiB sent{eta_text}");
            return new_diagnosis(State::Protecting, cause, NO_HINT);
        }
        if !workload.requirements.needs_backup {
            return new_diagnosis(
                State::Unprotected,
                "protection is disabled".into(),
                format!("pollux protect {name}"),
            );
        }
        if let Some(backup) = &workload.backup {
            let cause = format!("the backup on {} is starting", backup.host);
            return new_diagnosis(State::Protecting, cause, NO_HINT);
        }
        match choose_host(self, workload, primary_host, HOST_TIMEOUT) {
            Ok(host) => new_diagnosis(State::Protecting, format!("its backup is about to start on {host}"), NO_HINT),
            Err(reasons) => {
                let cause = format!(
                    "it runs on {primary_host}, and no host is eligible for its backup: {}",
                    format_reasons(&reasons)
                );
                if workload.awaits_backup {
                    let hint =
                        format!("{}; or run it without a backup: pollux unprotect {name}", placement_hint(&reasons));
                    let cause =
                        format!("it waits for its first backup, and no host is eligible: {}", format_reasons(&reasons));
                    return new_diagnosis(State::Blocked, cause, hint);
                }
                new_diagnosis(State::Unprotected, cause, placement_hint(&reasons))
            }
        }
    }

    /// Diagnoses a workload that has no primary but has a process on `host`.
    fn diagnose_process_without_primary(
        &self,
        workload: &WorkloadState,
        host: &HostName,
        replica: &ReplicaReport,
    ) -> Diagnosis {
        match replica.state {
            ReplicaState::Unresponsive => {
                let cause = format!("its process on {host} does not respond");
                new_diagnosis(
                    State::Down,
                    cause,
                    "inspect that process: it may be stopped by a signal, or blocked on its disk",
                )
            }
            ReplicaState::Backup { .. } if self.is_alive(&workload.home) => {
                let home = &workload.home;
                let cause = format!("its process on {home} has exited, and the backup on {host} takes over");
                new_diagnosis(State::Starting, cause, NO_HINT)
            }
            // The primary must be alive, or the backup would have taken over.
            ReplicaState::Backup { .. } => {
                let home = &workload.home;
                let cause =
                    format!("the backup on {host} follows the primary, but the daemon on {home} sends no heartbeats");
                new_diagnosis(State::Protected, cause, format!("run `pollux serve daemon --detach` on {home}"))
            }
            ReplicaState::TakingOver { .. } => {
                let cause = format!("its host is down, and the backup on {host} takes over");
                new_diagnosis(
                    State::Starting,
                    cause,
                    "if this persists, check that the backup's host can reach the store",
                )
            }
            _ => new_diagnosis(State::Starting, format!("its process on {host} is starting"), NO_HINT),
        }
    }

    fn diagnose_down(&self, workload: &WorkloadState) -> Diagnosis {
        let claim_state = self.claims.get(&workload.name);
        let disk_host = claim_state.and_then(ClaimState::last_primary_host).unwrap_or(&workload.home);
        let mut running = self.replicas(&workload.name).filter(|(_, replica)| replica.state.has_process());
        if let Some((host, replica)) = running.next() {
            return self.diagnose_process_without_primary(workload, host, replica);
        }
        if claim_state.is_none() {
            let cause = "the store has not reported which host ran it last".into();
            return new_diagnosis(State::Down, cause, "check that this host can reach the cluster's store");
        }
        if !self.hosts.contains_key(disk_host) {
            let cause = format!("its newest disks are on {disk_host}, which was removed from the cluster");
            let hint = format!(
                "no other host has all its writes; if you have a copy of the disks, run `pollux rm \
                 {0}` and then `pollux run -d` with that copy",
                workload.name
            );
            return new_diagnosis(State::Down, cause, hint);
        }
        if !self.is_alive(disk_host) {
            let cause = format!("its newest disks are on {disk_host}, which is down");
            let hint = format!(
                "bring {disk_host} back, because no other host has all its writes; if only the \
                 daemon has exited, run `pollux serve daemon --detach` there"
            );
            return new_diagnosis(State::Down, cause, hint);
        }
        if let Some(ReplicaState::Failed { cause: failure }) =
            self.replica(disk_host, &workload.name).map(|replica| &replica.state)
        {
            let cause = format!("it cannot start on {disk_host}: {failure}");
            return new_diagnosis(State::Down, cause, "fix the cause; the start is retried every few seconds");
        }
        if matches!(claim_state, Some(ClaimState::Held { by: None, .. })) {
            let cause = "according to the store, a process outside this cluster runs it".into();
            return new_diagnosis(
                State::Down,
                cause,
                format!("stop that process; if there is none, run `pollux cluster store forget {}`", workload.name),
            );
        }
        new_diagnosis(State::Starting, format!("{disk_host} is about to start it"), NO_HINT)
    }
}

fn format_reasons(reasons: &[(HostName, RejectReason)]) -> String {
    if reasons.is_empty() {
        return "the cluster has no other host".into();
    }
    let parts: Vec<_> = reasons.iter().map(|(host, reason)| format!("{host}: {reason}")).collect();
    parts.join("; ")
}

/// Suggests an action: fix a failure, restore a host that is down, or else add a host.
fn placement_hint(reasons: &[(HostName, RejectReason)]) -> String {
    let is_failure = |(_, reason): &(HostName, RejectReason)| matches!(reason, RejectReason::Failed(_));
    if reasons.iter().any(is_failure) {
        return "fix the cause of the failure; the backup is retried every few seconds".into();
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
