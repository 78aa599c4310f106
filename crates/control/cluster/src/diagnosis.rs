//! Explains the state of a workload to an operator: the state, its cause and the next step.

use crate::desired::{DesiredState, FORMAT, HostName, WorkloadState};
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
    /// It runs, and a backup is being created.
    Protecting,
    /// It runs without a backup.
    Unprotected,
    /// It must not run before it has a backup, and no host is eligible for one.
    Blocked,
    /// It is about to run.
    Starting,
    /// It should run, but does not.
    Down,
    /// It is stopped, as requested.
    Stopped,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A state, its cause and the next step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Diagnosis {
    pub state: State,
    /// One phrase that explains the state.
    pub cause: String,
    /// The next step for an operator, if there is one.
    pub hint: Option<String>,
}

/// No hint: the state is the desired one, or changes without an operator.
const NO_HINT: &str = "";

fn diagnosis(state: State, cause: String, hint: impl Into<String>) -> Diagnosis {
    Diagnosis { state, cause, hint: Some(hint.into()).filter(|hint| !hint.is_empty()) }
}

impl ClusterView {
    /// Diagnoses `vm` from this host's view of the cluster.
    #[must_use]
    pub fn diagnose(&self, vm: &WorkloadState) -> Diagnosis {
        if vm.format > FORMAT {
            let cause = format!("its record has format {}, but this host supports only {FORMAT}", vm.format);
            return diagnosis(State::Down, cause, "upgrade Pollux on this host");
        }
        match self.primary(&vm.name) {
            Some(primary) => self.diagnose_running(vm, primary),
            None if vm.desired != DesiredState::Running => self.diagnose_stopped(vm),
            None => self.diagnose_down(vm),
        }
    }

    /// Diagnoses a workload that should not run and has no primary.
    fn diagnose_stopped(&self, vm: &WorkloadState) -> Diagnosis {
        if let Some((host, _)) = self.replicas(&vm.name).find(|(_, replica)| replica.state.is_running()) {
            let cause = format!("it is stopping, and its process on {host} has not exited yet");
            return diagnosis(State::Unprotected, cause, "if this persists, inspect that process");
        }
        if let Some(ClaimState::Held { by: Some(host), is_dead: false }) = self.claims.get(&vm.name)
            && self.hosts.contains_key(host)
            && !self.is_alive(host)
        {
            let cause = format!("it is stopping, but may still run on {host}, which is down");
            let hint = format!(
                "if only the daemon has exited, run `pollux serve daemon --detach` on {host}; the \
                 workload then shuts down"
            );
            return diagnosis(State::Unprotected, cause, hint);
        }
        if vm.desired == DesiredState::Deleted {
            let hint = "if this persists, a host with its files is down: see `pollux cluster hosts`";
            return diagnosis(State::Stopped, "it is being removed".into(), hint);
        }
        let cause = vm.note.clone().unwrap_or_else(|| "it was stopped, or never started".into());
        diagnosis(State::Stopped, cause, format!("pollux logs {0}; pollux start {0}", vm.name))
    }

    fn diagnose_running(&self, vm: &WorkloadState, primary: PrimaryInfo<'_>) -> Diagnosis {
        let (name, primary_host) = (&vm.name, primary.host);
        if vm.desired != DesiredState::Running {
            return diagnosis(State::Unprotected, "it is shutting down".into(), NO_HINT);
        }
        if primary.backup.is_some() {
            let backup_host = vm.backup.as_ref().filter(|backup| backup.address.as_deref() == primary.backup);
            let backup_host =
                backup_host.map_or_else(String::new, |backup| format!(" and its backup on {}", backup.host));
            return diagnosis(State::Protected, format!("it runs on {primary_host}{backup_host}"), NO_HINT);
        }
        if let ReplicaState::Primary { clone: Some(CloneProgress { stage, sent_mib, left_s }), .. } =
            &primary.replica.state
        {
            let left = left_s.map_or_else(String::new, |left_s| format!(", about {left_s} s left"));
            let cause = format!("it is being cloned to its new backup: {stage}, {sent_mib} MiB sent{left}");
            return diagnosis(State::Protecting, cause, NO_HINT);
        }
        if !vm.requirements.backup {
            return diagnosis(State::Unprotected, "protection is disabled".into(), format!("pollux protect {name}"));
        }
        if let Some(backup) = &vm.backup {
            let cause = format!("the backup on {} is starting", backup.host);
            return diagnosis(State::Protecting, cause, NO_HINT);
        }
        match choose_host(self, vm, primary_host, HOST_TIMEOUT) {
            Ok(host) => diagnosis(State::Protecting, format!("its backup is about to start on {host}"), NO_HINT),
            Err(reasons) => {
                let cause = format!(
                    "it runs on {primary_host}, and no host is eligible for its backup: {}",
                    format_reasons(&reasons)
                );
                if vm.awaits_backup {
                    let hint =
                        format!("{}; or run it without a backup: pollux unprotect {name}", placement_hint(&reasons));
                    let cause =
                        format!("it waits for its first backup, and no host is eligible: {}", format_reasons(&reasons));
                    return diagnosis(State::Blocked, cause, hint);
                }
                diagnosis(State::Unprotected, cause, placement_hint(&reasons))
            }
        }
    }

    /// Diagnoses a workload that has no primary but has a process on `host`.
    fn diagnose_without_primary(&self, vm: &WorkloadState, host: &HostName, replica: &ReplicaReport) -> Diagnosis {
        match replica.state {
            ReplicaState::Unresponsive => {
                let cause = format!("its process on {host} does not respond");
                diagnosis(
                    State::Down,
                    cause,
                    "inspect that process: it may be stopped by a signal, or blocked on its disk",
                )
            }
            ReplicaState::Backup { .. } if self.is_alive(&vm.home) => {
                let home = &vm.home;
                let cause = format!("its process on {home} has exited, and the backup on {host} takes over");
                diagnosis(State::Starting, cause, NO_HINT)
            }
            // The primary must be alive, or the backup would have taken over.
            ReplicaState::Backup { .. } => {
                let home = &vm.home;
                let cause =
                    format!("the backup on {host} follows the primary, but the daemon on {home} sends no heartbeats");
                diagnosis(State::Protected, cause, format!("run `pollux serve daemon --detach` on {home}"))
            }
            ReplicaState::TakingOver { .. } => {
                let cause = format!("its host is down, and the backup on {host} takes over");
                diagnosis(State::Starting, cause, "if this persists, check that the backup's host can reach the store")
            }
            _ => diagnosis(State::Starting, format!("its process on {host} is starting"), NO_HINT),
        }
    }

    fn diagnose_down(&self, vm: &WorkloadState) -> Diagnosis {
        let claim_state = self.claims.get(&vm.name);
        let disk_host = claim_state.and_then(ClaimState::host).unwrap_or(&vm.home);
        let mut running = self.replicas(&vm.name).filter(|(_, replica)| replica.state.is_running());
        if let Some((host, replica)) = running.next() {
            return self.diagnose_without_primary(vm, host, replica);
        }
        if claim_state.is_none() {
            let cause = "the store has not reported which host ran it last".into();
            return diagnosis(State::Down, cause, "check that this host can reach the cluster's store");
        }
        if !self.hosts.contains_key(disk_host) {
            let cause = format!("its newest disks are on {disk_host}, which was removed from the cluster");
            let hint = format!(
                "no other host has all its writes; if you have a copy of the disks, run `pollux rm \
                 {0}` and then `pollux run -d` with that copy",
                vm.name
            );
            return diagnosis(State::Down, cause, hint);
        }
        if !self.is_alive(disk_host) {
            let cause = format!("its newest disks are on {disk_host}, which is down");
            let hint = format!(
                "bring {disk_host} back, because no other host has all its writes; if only the \
                 daemon has exited, run `pollux serve daemon --detach` there"
            );
            return diagnosis(State::Down, cause, hint);
        }
        if let Some(ReplicaState::Failed { cause: failure }) =
            self.replica(disk_host, &vm.name).map(|replica| &replica.state)
        {
            let cause = format!("it cannot start on {disk_host}: {failure}");
            return diagnosis(State::Down, cause, "fix the cause; the start is retried every few seconds");
        }
        if matches!(claim_state, Some(ClaimState::Held { by: None, .. })) {
            let cause = "according to the store, a process outside this cluster runs it".into();
            return diagnosis(
                State::Down,
                cause,
                format!("stop that process; if there is none, run `pollux cluster store forget {}`", vm.name),
            );
        }
        diagnosis(State::Starting, format!("{disk_host} is about to start it"), NO_HINT)
    }
}

fn format_reasons(reasons: &[(HostName, RejectReason)]) -> String {
    if reasons.is_empty() {
        return "the cluster has no other host".into();
    }
    let parts: Vec<_> = reasons.iter().map(|(host, reason)| format!("{host}: {reason}")).collect();
    parts.join("; ")
}

/// Returns the next step: to restore a host if one is down, or else to add one.
fn placement_hint(reasons: &[(HostName, RejectReason)]) -> String {
    let retried = |(_, reason): &(HostName, RejectReason)| matches!(reason, RejectReason::Failed(_));
    if reasons.iter().any(retried) {
        return "fix the cause of the failure; the backup is retried every few seconds".into();
    }
    let down: Vec<_> = reasons.iter().filter(|(_, o)| *o == RejectReason::Down).map(|(h, _)| &*h.0).collect();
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
