//! Why a VM is not protected, and what to do: an answer for every state.

use crate::desired::{FORMAT, HostName, Protection, Vm, Wanted};
use crate::placement::{Obstacle, place};
use crate::report::{Place, Progress, Replica};
use crate::steward::LOST_AFTER;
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
    /// It is about to run.
    Starting,
    /// It is to run, and does not.
    Down,
    /// It does not run, as wanted.
    Stopped,
}

/// A state, its cause and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Why {
    /// How it is.
    pub state: State,
    /// Why.
    pub cause: String,
    /// What to do, if anything.
    pub todo: String,
}

const NOTHING: &str = "nothing: it goes on by itself";

fn why(state: State, cause: String, todo: impl Into<String>) -> Why {
    Why { state, cause, todo: todo.into() }
}

impl View {
    /// How `vm` is, as seen from this host.
    #[must_use]
    pub fn why(&self, vm: &Vm) -> Why {
        if vm.format > FORMAT {
            let cause = format!("its record is of format {}, this host reads {FORMAT}", vm.format);
            return why(State::Down, cause, "this host is too old: upgrade Pollux here");
        }
        match self.live(&vm.name) {
            Some(live) => self.why_alone(vm, live),
            None if vm.wanted != Wanted::Running => self.why_stopped(vm),
            None => self.why_down(vm),
        }
    }

    /// It is not to run, and nobody says that it does.
    fn why_stopped(&self, vm: &Vm) -> Why {
        if let Some((host, _)) = self.replicas(&vm.name).find(|(_, replica)| replica.place.is_running()) {
            let cause = format!("it is to stop, and its process on {host} has not ended yet");
            return why(State::Unprotected, cause, "nothing; if it stays so, look at that process");
        }
        if let Some(Standing::Held { by: Some(host), is_dead: false }) = self.standings.get(&vm.name)
            && self.hosts.contains_key(host)
            && !self.is_alive(host)
        {
            let cause = format!("it is to stop, and may still run on {host}, which is away");
            let todo =
                format!("if only its daemon has ended, on {host}: pollux host start; it then shuts down");
            return why(State::Unprotected, cause, todo);
        }
        let cause = vm.note.clone().unwrap_or_else(|| "it was told to stop, or never started".into());
        why(State::Stopped, cause, format!("pollux vm start {}", vm.name))
    }

    fn why_alone(&self, vm: &Vm, live: Live<'_>) -> Why {
        let (name, at) = (&vm.name, live.host);
        if vm.wanted != Wanted::Running {
            return why(State::Unprotected, "it is shutting down".into(), NOTHING);
        }
        if live.backup.is_some() {
            let by = vm.backup.as_ref().filter(|backup| backup.address.as_deref() == live.backup);
            let by = by.map_or_else(String::new, |backup| format!(" and its backup on {}", backup.host));
            return why(State::Protected, format!("it runs on {at}{by}"), "nothing");
        }
        if let Place::Live { clone: Some(Progress { stage, sent_mib, left_s }), .. } = &live.replica.place {
            let left = left_s.map_or_else(String::new, |left_s| format!(", about {left_s} s left"));
            let cause = format!("it is being cloned to its new backup: {stage}, {sent_mib} MiB sent{left}");
            return why(State::Protecting, cause, NOTHING);
        }
        match vm.protection {
            Protection::Off => {
                let cause = "it is not to be protected".into();
                return why(State::Unprotected, cause, format!("pollux protect {name}"));
            }
            Protection::Paused => {
                return why(
                    State::Unprotected,
                    "its protection is paused".into(),
                    format!("pollux protect {name}"),
                );
            }
            Protection::On => {}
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
                why(State::Unprotected, cause, todo(&obstacles))
            }
        }
    }

    /// Nobody runs it, and it has a process on `host`.
    fn why_taken(&self, vm: &Vm, host: &HostName, replica: &Replica) -> Why {
        match replica.place {
            Place::Silent => {
                let cause = format!("its process on {host} does not answer");
                why(State::Down, cause, "look at that process: it may be stopped, or wait for its disk")
            }
            Place::Backup { .. } if self.is_alive(&vm.home) => {
                let home = &vm.home;
                let cause = format!("its process on {home} has ended, and the backup on {host} takes over");
                why(State::Starting, cause, NOTHING)
            }
            // It would take over if nobody ran the VM.
            Place::Backup { .. } => {
                let home = &vm.home;
                let cause = format!("the backup on {host} follows it, but the daemon of {home} is not heard");
                why(State::Protected, cause, format!("on {home}: pollux host start"))
            }
            Place::Taking { .. } => {
                let cause = format!("its host is lost, and the backup on {host} takes over");
                why(
                    State::Starting,
                    cause,
                    "nothing; if it stays so, the arbiter cannot be reached from there",
                )
            }
            _ => why(State::Starting, format!("its process on {host} is starting"), NOTHING),
        }
    }

    fn why_down(&self, vm: &Vm) -> Why {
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
                "if there is a copy of them: pollux vm delete {0}, and pollux vm create from that copy. No other host has all \
                 that it has written",
                vm.name
            );
            return why(State::Down, cause, todo);
        }
        if !self.is_alive(keeper) {
            let cause = format!("its newest disks are on {keeper}, which is away");
            let todo = format!(
                "bring {keeper} back (if only its daemon has ended: pollux host start); the VM is then found, or starts by \
                 itself. No other host has all that it has written"
            );
            return why(State::Down, cause, todo);
        }
        if let Some(Place::Failed { why: failure }) =
            self.replica(keeper, &vm.name).map(|replica| &replica.place)
        {
            let cause = format!("it cannot start on {keeper}: {failure}");
            return why(State::Down, cause, "mend that; it is tried again every few seconds");
        }
        if matches!(standing, Some(Standing::Held { by: None, .. })) {
            let cause = "the arbiter says that a process outside this cluster runs it".into();
            return why(
                State::Down,
                cause,
                format!(
                    "end that one; if there is none: pollux arbiter forget {} --arbiter PLACE, with the cluster's store",
                    vm.name
                ),
            );
        }
        why(State::Starting, format!("{keeper} is about to start it"), NOTHING)
    }
}

fn list(obstacles: &[(HostName, Obstacle)]) -> String {
    if obstacles.is_empty() {
        return "there is no other".into();
    }
    let each: Vec<_> = obstacles.iter().map(|(host, obstacle)| format!("{host}: {obstacle}")).collect();
    each.join("; ")
}

/// What an operator can do about it: bring a host back if one is away, else add one.
fn todo(obstacles: &[(HostName, Obstacle)]) -> String {
    let retried = |(_, obstacle): &(HostName, Obstacle)| matches!(obstacle, Obstacle::Failed(_));
    if obstacles.iter().any(retried) {
        return "see the failure; it is tried again every few seconds".into();
    }
    let away: Vec<_> = obstacles.iter().filter(|(_, o)| *o == Obstacle::Away).map(|(h, _)| &*h.0).collect();
    if away.is_empty() {
        return "add a host (pollux host add NAME) or make room on one; the VM is then protected by itself"
            .into();
    }
    format!(
        "bring {} back, or add a host (pollux host add NAME); the VM is then protected by itself",
        away.join(" or ")
    )
}
