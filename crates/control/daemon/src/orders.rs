//! What people and programs ask of the cluster, at any host: one JSON object a line on the daemon's socket.
//!
//! An order changes records, and is done at once; what comes of it the hosts see to by themselves. So every order is safe
//! at any moment, and whoever waits for its end looks at the VM.

use crate::config::Folder;
use crate::machine::Machine;
use crate::records::{self, RecordError, Store};
use crate::seat::Seat;
use crate::turn::{Known, Shared};
use pollux_cluster::{
    Event, FORMAT, Host, HostName, Protection, State, Task, TaskKind, View, Vm, VmName, Wanted, Why,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// What may be asked.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
pub enum Order {
    /// All hosts.
    Hosts,
    /// All VMs.
    Vms,
    /// One VM.
    Vm {
        /// Its name.
        vm: VmName,
    },
    /// What has happened after an event.
    Events {
        /// Its number; 0 for all that is kept.
        after: u64,
    },
    /// Take a VM over from its file, on this host.
    Create {
        /// Its name.
        vm: VmName,
        /// Its file.
        file: PathBuf,
        /// Its memory.
        memory_bytes: u64,
        /// Whether it is to have a backup.
        protection: Protection,
        /// Where its replicas are best.
        prefer: Vec<HostName>,
    },
    /// Let it run.
    Start {
        /// Its name.
        vm: VmName,
    },
    /// Let it run no more.
    Stop {
        /// Its name.
        vm: VmName,
        /// How many seconds its guest may take.
        within_s: Option<u64>,
    },
    /// Remove a VM that does not run, with its disks on all hosts.
    Delete {
        /// Its name.
        vm: VmName,
    },
    /// Whether it is to have a backup.
    Protect {
        /// Its name.
        vm: VmName,
        /// Whether.
        protection: Protection,
    },
    /// Do something to its replicas, once.
    Task {
        /// Its name.
        vm: VmName,
        /// What.
        what: Move,
    },
    /// Take a host out of the cluster.
    RemoveHost {
        /// Its name.
        host: HostName,
        /// Whether it never comes back: then what only its disks have is lost.
        #[serde(default)]
        force: bool,
    },
    /// End this daemon; VMs run on.
    EndDaemon,
    /// Move everything off a host, or let it have VMs again.
    Drain {
        /// Its name.
        host: HostName,
        /// Which.
        drains: bool,
    },
}

/// What can be done to a VM's replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "move", rename_all = "kebab-case")]
pub enum Move {
    /// Roles swap.
    SwitchOver,
    /// The live side goes there.
    Primary {
        /// Where.
        to: HostName,
    },
    /// The backup goes there.
    Backup {
        /// Where.
        to: HostName,
    },
    /// The live side is killed.
    TestFailover,
    /// The backup is killed.
    TestBackupLoss,
}

/// A VM as it is shown.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Shown {
    /// Its name.
    pub name: VmName,
    /// Whether it is to run.
    pub wanted: Wanted,
    /// Whether it is to have a backup.
    pub protection: Protection,
    /// How it is, and why.
    #[serde(flatten)]
    pub why: Why,
    /// Where it runs.
    pub runs_on: Option<HostName>,
    /// Where its backup is, or is being made.
    pub backup_on: Option<HostName>,
    /// Where it has processes, whatever they do.
    #[serde(default)]
    pub processes_on: Vec<HostName>,
    /// Its memory.
    pub memory_bytes: u64,
    /// Where it was made, or ran last.
    pub home: HostName,
    /// The task that is being done.
    pub task: Option<u64>,
    /// The last one that was, and why it could not be done, if so.
    pub done: Option<pollux_cluster::Done>,
}

impl Shown {
    /// Whether task `number` is over, done or not. A VM has one after the other.
    #[must_use]
    pub fn has_done(&self, number: u64) -> bool {
        self.done.as_ref().is_some_and(|done| done.task >= number)
    }

    /// Whether anything of it is on `host`, or is to be.
    #[must_use]
    pub fn is_on(&self, host: &HostName) -> bool {
        let assigned = [&self.runs_on, &self.backup_on].into_iter().flatten();
        assigned.chain(&self.processes_on).any(|on| on == host)
    }
}

pub(crate) fn shown(view: &View, vm: &Vm) -> Shown {
    let runs_there =
        |host: &&HostName| view.replica(host, &vm.name).is_some_and(|replica| replica.place.is_running());
    Shown {
        name: vm.name.clone(),
        wanted: vm.wanted,
        protection: vm.protection,
        why: view.why(vm),
        runs_on: view.runs_on(&vm.name).cloned(),
        backup_on: vm.backup.as_ref().map(|backup| backup.host.clone()),
        processes_on: view.reports.keys().filter(runs_there).cloned().collect(),
        memory_bytes: vm.memory_bytes,
        home: vm.home.clone(),
        task: vm.task.as_ref().map(|task| task.number),
        done: vm.done.clone(),
    }
}

fn start(vm: &mut Vm) -> Result<(), RecordError> {
    if vm.wanted == Wanted::Deleted {
        return refuse(format!("{} is being deleted", vm.name));
    }
    if vm.wanted != Wanted::Running {
        (vm.wanted, vm.note, vm.stop_within_s) = (Wanted::Running, None, None);
        vm.start = Some(vm.take_number());
    }
    Ok(())
}

/// Who carries orders out.
#[derive(Clone, Debug)]
pub(crate) struct Desk<S> {
    pub(crate) me: HostName,
    pub(crate) folder: Folder,
    pub(crate) store: S,
    pub(crate) shared: Shared,
}

fn key(vm: &VmName) -> Result<String, RecordError> {
    pollux_arbiter::validate_name(&vm.0)
        .map_err(|error| RecordError::Refused(format!("the VM's name {vm}: {error}")))?;
    Ok(format!("vms/{vm}"))
}

fn value(what: &impl Serialize) -> Value {
    serde_json::to_value(what).unwrap_or_default()
}

/// The hosts as they are shown, with what is wrong with each.
pub(crate) fn hosts(view: &View, trouble: Option<&RecordError>) -> Value {
    let newest = |host: &HostName| view.reports.get(host).map(|report| report.speaks);
    let each = view.hosts.values().map(|host| {
        let report = view.reports.get(&host.name).filter(|_| view.is_alive(&host.name));
        let runs = report.into_iter().flat_map(|report| &report.replicas);
        let vms: Vec<_> = runs.filter(|r| r.place.is_running()).map(|r| (&r.vm, &r.place)).collect();
        let others = view.hosts.keys().filter(|other| view.is_alive(other)).filter_map(newest);
        let speaks = report.map(|report| report.speaks);
        let is_alone = speaks.is_some_and(|own| others.clone().any(|other| !own.meets(other)));
        json!({
            "name": host.name,
            "address": host.address,
            "rack": host.rack,
            "drains": host.drains,
            "is_alive": report.is_some(),
            "software": report.map(|report| &report.software),
            "speaks_with_all": !is_alone,
            "memory_bytes": report.map(|report| report.memory_bytes),
            "cpus": report.map(|report| report.cpus),
            "replicas": vms,
        })
    });
    json!({ "hosts": each.collect::<Vec<_>>(), "trouble": trouble.map(ToString::to_string) })
}

fn refuse<T>(why: impl Into<String>) -> Result<T, RecordError> {
    Err(RecordError::Refused(why.into()))
}

/// Whether a host may be taken out of the cluster. `force`: somebody says that it never comes back.
fn may_be_removed(view: &View, host: &HostName, force: bool) -> Result<(), RecordError> {
    if force && view.is_alive(host) {
        return refuse(format!("{host} is there; pollux drain {host} moves all off it, and nothing is lost"));
    }
    let is_there = |vm: &&Vm| {
        let backs = vm.backup.as_ref().is_some_and(|backup| backup.host == *host);
        backs || view.runs_on(&vm.name) == Some(host)
    };
    if let Some(vm) = view.vms.values().find(is_there).filter(|_| !force) {
        return refuse(format!("{} has a replica on {host}; pollux drain {host} moves all off it", vm.name));
    }
    if let Some(vm) = view.vms.values().find(|vm| vm.home == *host).filter(|_| !force) {
        return refuse(format!(
            "the newest disks of {0} are on {host}; start {0} and drain {host}. If {host} never comes back: pollux host \
             remove {host} --force, and they are lost",
            vm.name
        ));
    }
    Ok(())
}

impl<S: Store> Desk<S> {
    /// Carries an order out; the answer is for whoever asked.
    pub(crate) fn take(&mut self, order: Order) -> Result<Value, RecordError> {
        Ok(match order {
            Order::Hosts => {
                let Known { view, trouble, .. } = self.shared.get();
                hosts(&view, trouble.as_ref())
            }
            Order::Vms => {
                let view = self.view()?;
                value(&view.vms.values().map(|vm| shown(&view, vm)).collect::<Vec<_>>())
            }
            Order::Vm { vm } => {
                let view = self.view()?;
                let found = view.vms.get(&vm).ok_or_else(|| RecordError::Missing(format!("VM {vm}")))?;
                value(&shown(&view, found))
            }
            Order::Events { after } => value(&records::events(&mut self.store, after)?),
            Order::Create { vm, file, memory_bytes, protection, prefer } => {
                let made = Vm { name: vm, memory_bytes, protection, prefer, ..Vm::default() };
                self.create(made, &file)?;
                json!({ "ok": true })
            }
            Order::Start { vm } => self.alter(&vm, start)?,
            Order::Stop { vm, within_s } => self.alter(&vm, |vm| {
                if vm.wanted == Wanted::Running {
                    vm.wanted = Wanted::Stopped;
                }
                vm.note = Some("it was told to stop".into());
                vm.stop_within_s = within_s;
                Ok(())
            })?,
            Order::Delete { vm } => {
                let runs_on = self.view()?.runs_on(&vm).cloned();
                self.alter(&vm, |vm| match (&runs_on, vm.wanted) {
                    (None, Wanted::Stopped | Wanted::Deleted) => {
                        vm.wanted = Wanted::Deleted;
                        Ok(())
                    }
                    _ => refuse(format!("{0} runs; stop it first: pollux vm stop {0}", vm.name)),
                })?
            }
            Order::Protect { vm, protection } => self.alter(&vm, |vm| {
                vm.protection = protection;
                Ok(())
            })?,
            Order::Task { vm, what } => self.task(&vm, &what)?,
            Order::RemoveHost { host, force } => self.remove_host(&host, force)?,
            // The answer goes out first; a moment is enough, and nothing depends on it.
            Order::EndDaemon => {
                std::thread::spawn(|| {
                    std::thread::sleep(std::time::Duration::from_millis(50));
                    std::process::exit(0);
                });
                json!({ "ok": true })
            }
            Order::Drain { host, drains } => {
                records::change(&mut self.store, &format!("hosts/{host}"), |host: &mut Host| {
                    host.drains = drains;
                    Ok(())
                })?;
                json!({ "ok": true })
            }
        })
    }

    fn remove_host(&mut self, host: &HostName, force: bool) -> Result<Value, RecordError> {
        may_be_removed(&self.view()?, host, force)?;
        records::change(&mut self.store, &format!("hosts/{host}"), |host: &mut Host| {
            host.is_removed = true;
            Ok(())
        })?;
        Ok(json!({ "ok": true }))
    }

    /// What stands in the store now; refused if that is out of reach, for then this host knows what was.
    fn view(&self) -> Result<View, RecordError> {
        let Known { view, trouble, .. } = self.shared.get();
        trouble.map_or(Ok(view), Err)
    }

    fn alter(
        &mut self,
        vm: &VmName,
        mut alter: impl FnMut(&mut Vm) -> Result<(), RecordError>,
    ) -> Result<Value, RecordError> {
        records::change(&mut self.store, &key(vm)?, |vm: &mut Vm| {
            if vm.format > FORMAT {
                return refuse(format!(
                    "the record of {} is newer than this host; upgrade Pollux here",
                    vm.name
                ));
            }
            alter(vm)
        })?;
        Ok(json!({ "ok": true }))
    }

    fn create(&mut self, mut vm: Vm, file: &Path) -> Result<(), RecordError> {
        let key = key(&vm.name)?;
        let socket = self.folder.run().join(format!("{}.console", vm.name));
        // What a unix socket's path may have.
        if socket.as_os_str().len() > 107 {
            return refuse(format!(
                "the name {} is too long for a socket in {}",
                vm.name,
                self.folder.run().display()
            ));
        }
        let post = self.folder.post(&vm.name);
        let (folder, name) = (post.folder(), &vm.name);
        if self.store.get(&key).map_err(records::unknown)?.is_some() {
            return refuse(format!("there is a VM named {name} already; pollux vm delete {name} removes it"));
        }
        let failed = |error: &dyn std::fmt::Display| RecordError::Refused(error.to_string());
        // Of two who make it at once, one makes the folder, and it is that one's.
        std::fs::create_dir(folder).map_err(|error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => RecordError::Refused(format!(
                "{0} is there already. If nobody makes {name} now, it was left by one that was cut off, or by a VM that the \
                 cluster has forgotten; remove it if nobody needs its disks: rm -r {0}",
                folder.display()
            )),
            _ => failed(&error),
        })?;
        let made = Machine::import(file, folder).map_err(|error| failed(&error)).and_then(|machine| {
            vm.description = serde_json::to_string(&machine).map_err(|error| failed(&error))?;
            (vm.format, vm.home) = (FORMAT, self.me.clone());
            // Numbers go on where those of an earlier VM of this name have ended.
            let newest = self.store.newest(&vm.name.0).map_err(|error| failed(&error))?;
            vm.born = newest.as_ref().and_then(Seat::of_claim).map_or(0, |seat| seat.number);
            vm.last_number = vm.born;
            let is_made = records::create(&mut self.store, &key, &vm)?;
            if is_made { Ok(()) } else { refuse(format!("somebody has just made a VM named {}", vm.name)) }
        });
        // With no answer the record may stand there, and its files must.
        if matches!(made, Err(RecordError::Refused(_))) {
            let _ = std::fs::remove_dir_all(folder);
        }
        made?;
        let text = format!("{} was made on {}", vm.name, self.me);
        records::tell(&mut self.store, &vm.name.0, &Event::new("created", text))
    }

    fn task(&mut self, vm: &VmName, what: &Move) -> Result<Value, RecordError> {
        let view = self.view()?;
        let from = view.runs_on(vm).cloned();
        let found = view.vms.get(vm).ok_or_else(|| RecordError::Missing(format!("VM {vm}")))?;
        let why = view.why(found);
        let Some(from) = from else { return refuse(format!("{vm} does not run: {}", why.cause)) };
        let needs_backup = !matches!(what, Move::Primary { .. } | Move::Backup { .. });
        if needs_backup && why.state != State::Protected {
            return refuse(format!("{vm} has no backup now, and would stop: {}. {}", why.cause, why.todo));
        }
        if let Move::Primary { to } | Move::Backup { to } = what
            && !view.hosts.contains_key(to)
        {
            return refuse(format!("there is no host {to} in this cluster"));
        }
        if matches!(what, Move::Backup { .. }) && found.protection != Protection::On {
            return refuse(format!("{vm} is not protected; pollux protect {vm}"));
        }
        let mut number = 0;
        self.alter(vm, |vm| {
            if let Some(task) = &vm.task {
                return refuse(format!("{} is busy with task {}; wait for it", vm.name, task.number));
            }
            let backup = vm.backup.as_ref().map_or(0, |backup| backup.number);
            let kind = match what.clone() {
                Move::SwitchOver => TaskKind::SwitchOver { from: from.clone() },
                Move::Primary { to } => TaskKind::MovePrimary { to },
                Move::Backup { to } => TaskKind::MoveBackup { to },
                Move::TestFailover => TaskKind::TestFailover { from: from.clone() },
                Move::TestBackupLoss => TaskKind::TestBackupLoss { number: backup },
            };
            number = vm.take_number();
            vm.task = Some(Task { number, kind });
            Ok(())
        })?;
        Ok(json!({ "ok": true, "task": number }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_cluster::{Backup, Done, Place, Replica, Report};
    use std::time::Duration;

    fn host(name: &str) -> HostName {
        HostName(name.into())
    }

    /// `vm` runs on `a`, and is still protected by `b` while `c` is asked for its next backup.
    fn view() -> View {
        let backup = Some(Backup { host: host("c"), number: 3, address: None });
        let vm = Vm {
            name: VmName("vm".into()),
            wanted: Wanted::Running,
            home: host("a"),
            backup,
            ..Vm::default()
        };
        let mut view = View::default();
        let live = Place::Live { generation: 1, backup: Some("b:1".into()), clone: None, failure: None };
        for (name, place) in [("a", live), ("b", Place::Backup { generation: 1 }), ("c", Place::Absent)] {
            let replica = Replica { vm: vm.name.clone(), place, ..Replica::default() };
            view.hosts.insert(host(name), Host { name: host(name), ..Host::default() });
            view.reports.insert(host(name), Report { replicas: vec![replica], ..Report::default() });
            view.silence.insert(host(name), Duration::ZERO);
        }
        view.vms.insert(vm.name.clone(), vm);
        view
    }

    #[test]
    fn a_host_has_a_vm_until_its_last_process_has_left() {
        let view = view();
        let vm = shown(&view, &view.vms[&VmName("vm".into())]);
        let on = ["a", "b", "c", "d"].map(|name| vm.is_on(&host(name)));
        assert_eq!(on, [true, true, true, false], "{vm:?}");
    }

    #[test]
    fn a_task_is_over_when_it_says_so_and_not_before_it_is_seen() {
        let view = view();
        let mut vm = shown(&view, &view.vms[&VmName("vm".into())]);
        assert!(!vm.has_done(7), "it was given a moment ago");
        for (task, is_over) in [(6, false), (7, true), (8, true)] {
            vm.done = Some(Done { task, failure: None });
            assert_eq!(vm.has_done(7), is_over, "{task}");
        }
    }

    #[test]
    fn a_host_with_the_newest_disks_of_a_vm_is_removed_only_if_it_never_comes_back() {
        let mut view = view();
        let said =
            |view: &View, force| may_be_removed(view, &host("a"), force).map_err(|error| error.to_string());
        assert!(said(&view, false).expect_err("it runs there").contains("pollux drain a"));
        assert!(said(&view, true).expect_err("it is there").contains("pollux drain a"));
        view.silence.remove(&host("a"));
        assert!(said(&view, false).expect_err("it may come back").contains("--force"));
        assert_eq!(said(&view, true), Ok(()));
    }
}
