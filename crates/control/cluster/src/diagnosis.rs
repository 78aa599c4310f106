//! Why a VM is not protected, and what to do: an answer for every state.

use crate::desired::{DesiredState, FORMAT, HostName, Vm};
use crate::placement::{RejectReason, place};
use crate::reconciler::LOST_AFTER;
use crate::report::{Progress, Replica, ReplicaState};
use crate::view::{Live, Standing, View};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// How a VM is, in a word.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// Another host could take over.
    Protected,
    /// It runs, and is on its way to a backup.
    Protecting,
    /// It runs alone.
    Unprotected,
    /// It must not run before it has a backup, and no host can have one.
    Blocked,
    /// It is about to run.
    Starting,
    /// It is to run, and does not.
    Down,
    /// It does not run, as wanted.
    Stopped,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A state, its cause and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Diagnosis {
    /// How it is.
    pub state: State,
    /// Why.
    pub cause: String,
    /// The next step for an operator, if there is one.
    pub hint: Option<String>,
}

/// No hint: the state is the desired one, or changes without an operator.
const NOTHING: &str = "";

fn why(state: State, cause: String, todo: impl Into<String>) -> Diagnosis {
    Diagnosis { state, cause, hint: Some(todo.into()).filter(|hint| !hint.is_empty()) }
}

impl View {
    /// How `vm` is, as seen from this host.
    #[must_use]
    pub fn why(&self, vm: &Vm) -> Diagnosis {
        if vm.format > FORMAT {
            let cause = format!("its record is of format {}, this host reads {FORMAT}", vm.format);
            return why(State::Down, cause, "this host is too old: upgrade Pollux here");
        }
        match self.live(&vm.name) {
            Some(live) => self.why_alone(vm, live),
            None if vm.wanted != DesiredState::Running => self.why_stopped(vm),
            None => self.why_down(vm),
        }
    }

    /// It is not to run, and nobody says that it does.
    fn why_stopped(&self, vm: &Vm) -> Diagnosis {
        if let Some((host, _)) = self.replicas(&vm.name).find(|(_, replica)| replica.place.is_running()) {
            let cause = format!("it is to stop, and its process on {host} has not ended yet");
            return why(State::Unprotected, cause, "if it stays so, look at that process");
        }
        if let Some(Standing::Held { by: Some(host), is_dead: false }) = self.standings.get(&vm.name)
            && self.hosts.contains_key(host)
            && !self.is_alive(host)
        {
            let cause = format!("it is to stop, and may still run on {host}, which is away");
            let todo = format!(
                "if only its daemon has ended, on {host}: pollux serve daemon --detach; it then shuts down"
            );
            return why(State::Unprotected, cause, todo);
        }
        if vm.wanted == DesiredState::Deleted {
            let hint = "if it stays so, a host that has its files is down: see pollux cluster hosts";
            return why(State::Stopped, "it is being removed".into(), hint);
        }
        let cause = vm.note.clone().unwrap_or_else(|| "it was told to stop, or never started".into());
        why(State::Stopped, cause, format!("pollux logs {0}; pollux start {0}", vm.name))
    }

    fn why_alone(&self, vm: &Vm, live: Live<'_>) -> Diagnosis {
        let (name, at) = (&vm.name, live.host);
        if vm.wanted != DesiredState::Running {
            return why(State::Unprotected, "it is shutting down".into(), NOTHING);
        }
        if live.backup.is_some() {
            let by = vm.backup.as_ref().filter(|backup| backup.address.as_deref() == live.backup);
            let by = by.map_or_else(String::new, |backup| format!(" and its backup on {}", backup.host));
            return why(State::Protected, format!("it runs on {at}{by}"), NOTHING);
        }
        if let ReplicaState::Live { clone: Some(Progress { stage, sent_mib, left_s }), .. } =
            &live.replica.place
        {
            let left = left_s.map_or_else(String::new, |left_s| format!(", about {left_s} s left"));
            let cause = format!("it is being cloned to its new backup: {stage}, {sent_mib} MiB sent{left}");
            return why(State::Protecting, cause, NOTHING);
        }
        if !vm.needs.backup {
            return why(
                State::Unprotected,
                "protection is disabled".into(),
                format!("pollux protect {name}"),
            );
        }
        if let Some(backup) = &vm.backup {
            let cause = format!("a backup on {} has been asked for, and is not ready yet", backup.host);
            return why(State::Protecting, cause, NOTHING);
        }
        match place(self, vm, at, LOST_AFTER) {
            Ok(host) => {
                why(State::Protecting, format!("it needs a backup; {host} will be asked for one"), NOTHING)
            }
            Err(obstacles) => {
                let cause = format!("it runs on {at}, and no host can have its backup: {}", list(&obstacles));
                if vm.awaits_backup {
                    let hint =
                        format!("{}; or run it without a backup: pollux unprotect {name}", todo(&obstacles));
                    let cause = format!(
                        "it waits for its first backup, and no host can have one: {}",
                        list(&obstacles)
                    );
                    return why(State::Blocked, cause, hint);
                }
                why(State::Unprotected, cause, todo(&obstacles))
            }
        }
    }

    /// Nobody runs it, and it has a process on `host`.
    fn why_taken(&self, vm: &Vm, host: &HostName, replica: &Replica) -> Diagnosis {
        match replica.place {
            ReplicaState::Silent => {
                let cause = format!("its process on {host} does not answer");
                why(State::Down, cause, "look at that process: it may be stopped, or wait for its disk")
            }
            ReplicaState::Backup { .. } if self.is_alive(&vm.home) => {
                let home = &vm.home;
                let cause = format!("its process on {home} has ended, and the backup on {host} takes over");
                why(State::Starting, cause, NOTHING)
            }
            // It would take over if nobody ran the VM.
            ReplicaState::Backup { .. } => {
                let home = &vm.home;
                let cause = format!("the backup on {host} follows it, but the daemon of {home} is not heard");
                why(State::Protected, cause, format!("on {home}: pollux serve daemon --detach"))
            }
            ReplicaState::Taking { .. } => {
                let cause = format!("its host is lost, and the backup on {host} takes over");
                why(State::Starting, cause, "if it stays so, the arbiter cannot be reached from there")
            }
            _ => why(State::Starting, format!("its process on {host} is starting"), NOTHING),
        }
    }

    fn why_down(&self, vm: &Vm) -> Diagnosis {
        let standing = self.standings.get(&vm.name);
        let keeper = standing.and_then(Standing::host).unwrap_or(&vm.home);
        let mut running = self.replicas(&vm.name).filter(|(_, replica)| replica.place.is_running());
        if let Some((host, replica)) = running.next() {
            return self.why_taken(vm, host, replica);
        }
        if standing.is_none() {
            let cause = "the arbiter has not said who ran it last".into();
            return why(State::Down, cause, "see that the cluster's store can be reached from this host");
        }
        if !self.hosts.contains_key(keeper) {
            let cause = format!("its newest disks are on {keeper}, which was taken out of the cluster");
            let todo = format!(
                "if there is a copy of them: pollux rm {0}, and pollux run -d from that copy. No other host has all \
                 that it has written",
                vm.name
            );
            return why(State::Down, cause, todo);
        }
        if !self.is_alive(keeper) {
            let cause = format!("its newest disks are on {keeper}, which is away");
            let todo = format!(
                "bring {keeper} back (if only its daemon has ended: pollux serve daemon --detach); it is then found, or starts by \
                 itself. No other host has all that it has written"
            );
            return why(State::Down, cause, todo);
        }
        if let Some(ReplicaState::Failed { why: failure }) =
            self.replica(keeper, &vm.name).map(|replica| &replica.place)
        {
            let cause = format!("it cannot start on {keeper}: {failure}");
            return why(State::Down, cause, "fix that; it is tried again every few seconds");
        }
        if matches!(standing, Some(Standing::Held { by: None, .. })) {
            let cause = "the arbiter says that a process outside this cluster runs it".into();
            return why(
                State::Down,
                cause,
                format!("end that one; if there is none: pollux cluster store forget {}", vm.name),
            );
        }
        why(State::Starting, format!("{keeper} is about to start it"), NOTHING)
    }
}

fn list(obstacles: &[(HostName, RejectReason)]) -> String {
    if obstacles.is_empty() {
        return "there is no other".into();
    }
    let each: Vec<_> = obstacles.iter().map(|(host, obstacle)| format!("{host}: {obstacle}")).collect();
    each.join("; ")
}

/// What an operator can do about it: bring a host back if one is away, else add one.
fn todo(obstacles: &[(HostName, RejectReason)]) -> String {
    let retried = |(_, obstacle): &(HostName, RejectReason)| matches!(obstacle, RejectReason::Failed(_));
    if obstacles.iter().any(retried) {
        return "see the failure; it is tried again every few seconds".into();
    }
    let away: Vec<_> =
        obstacles.iter().filter(|(_, o)| *o == RejectReason::Away).map(|(h, _)| &*h.0).collect();
    if away.is_empty() {
        return "add a host (pollux cluster token NAME) or make room on one; it is then protected by itself"
            .into();
    }
    format!(
        "bring {} back, or add a host (pollux cluster token NAME); it is then protected by itself",
        away.join(" or ")
    )
}
