//! What one host does next for each VM of its cluster.
//!
//! A VM has one host that decides for it: where it runs or, while it runs nowhere, where its newest disks are. The others
//! do their own part: they start the backup that they were asked for, and end what nobody wants.
//!
//! ```text
//!   nobody runs it ── start ──► runs alone ── place ──► a backup is asked for ── waits ──► clone ──► protected
//!        ▲                          ▲                              │ failed, away, too slow               │
//!        │ both hosts lost          └──────────────────────────────┴──────────── backup or host lost ─────┘
//! ```
//!
//! Every step is made from what is seen, and never from what was done before: who restarts, or finds that an answer was
//! lost, goes on from there. What a reconciler remembers (when it heard whom, what has failed a moment ago) may be forgotten.

use crate::desired::{Backup, DesiredState, Event, EventKind, FORMAT, HostName, TaskKind, Vm, VmName};
use crate::placement::{RejectReason, may_host, place};
use crate::report::{FailedAttempt, Replica, ReplicaState};
use crate::view::{Live, Standing, View};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::time::Duration;

/// A host whose report has not changed for so long is away.
pub const LOST_AFTER: Duration = Duration::from_secs(3);
/// How long a VM that may be taken over by a host that is away is not started anew. Then it is safe all the same: the
/// start spends the generation that the other one would have to claim.
pub const PARTITION_PATIENCE: Duration = Duration::from_secs(10);
/// How long a backup may take until a clone to it begins.
const SEAT_PATIENCE: Duration = Duration::from_secs(20);
/// Whoever lives says so within this time: daemons do twice a second.
const HEARING: Duration = Duration::from_millis(800);
/// How long after the last sight of a clone its end may take to show.
const CLONE_PATIENCE: Duration = Duration::from_secs(2);
/// How long a host on which something has failed is left alone.
const SETBACK_PAUSE: Duration = Duration::from_secs(10);

/// What a host is to do.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Write this record, if the one that it was made from still stands; then tell what has happened.
    Record(Box<Vm>, Option<Event>),
    /// Take the record away, if it still stands.
    Forget(VmName),
    /// Start the VM from this host's disks. If its last holder, a dead process of this host, has not said that the VM
    /// has ended, say so first.
    Start(VmName, u64),
    /// Start a backup that waits.
    Back(VmName, u64),
    /// Tell the live side here to be protected by the backup at this address.
    Protect(VmName, String),
    /// Tell the live side here to let its backup go, or to end its clone.
    Unprotect(VmName),
    /// Tell the live side here to hand over to its backup.
    SwitchOver(VmName),
    /// Shut the VM down that runs here.
    Stop(VmName),
    /// End a process here that nobody depends on.
    Leave(VmName, u64),
    /// Kill a process here: an operator wants to see what happens then.
    Kill(VmName, u64),
    /// Remove a VM's files here.
    RemoveFiles(VmName),
}

/// Writes a record.
pub(crate) fn record(vm: Vm, event: Option<Event>) -> Step {
    Step::Record(Box::new(vm), event)
}

/// See the head of this file.
#[derive(Clone, Debug)]
pub struct Reconciler {
    me: HostName,
    now: Duration,
    began: Option<Duration>,
    /// Of each host its newest beat, and when that was new, if it has changed at all.
    heard: BTreeMap<HostName, (u64, Option<Duration>)>,
    /// Since when a VM that runs here has had no backup.
    alone: BTreeMap<VmName, Duration>,
    /// The backup that was asked for.
    seats: BTreeMap<VmName, Seat>,
    setbacks: BTreeMap<(VmName, HostName), (Duration, String)>,
}

/// What is remembered of a backup that was asked for.
#[derive(Clone, Copy, Debug)]
struct Seat {
    number: u64,
    since: Duration,
    /// When a clone to it was asked for, or last seen.
    cloned: Option<Duration>,
}

/// Where a task or its host want a VM's replicas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Aim {
    /// The backup has to be here.
    pub(crate) backup_at: Option<HostName>,
    /// The VM goes on there.
    pub(crate) goes: bool,
}

impl Reconciler {
    /// Of this host.
    #[must_use]
    pub fn new(me: HostName) -> Self {
        let (heard, alone, seats, setbacks) = Default::default();
        Self { me, now: Duration::ZERO, began: None, heard, alone, seats, setbacks }
    }

    pub(crate) fn me(&self) -> &HostName {
        &self.me
    }

    /// Takes in what was read at `now`: notes who is alive, and adds to the own report what has failed here.
    pub fn hear(&mut self, now: Duration, view: &mut View) {
        self.now = now;
        self.began.get_or_insert(now);
        for (host, report) in &view.reports {
            let heard = self.heard.entry(host.clone()).or_insert((report.beat, None));
            if heard.0 != report.beat || *host == self.me {
                *heard = (report.beat, Some(now));
            }
        }
        self.heard.retain(|host, _| view.reports.contains_key(host));
        let silence = |(host, (_, at)): (&HostName, &(u64, Option<Duration>))| {
            at.map(|at| (host.clone(), now.saturating_sub(at)))
        };
        view.silence = self.heard.iter().filter_map(silence).collect();
        self.setbacks.retain(|_, (until, _)| *until > now);
        self.alone.retain(|vm, _| view.vms.contains_key(vm));
        self.seats.retain(|vm, _| view.vms.contains_key(vm));
        let own = view.reports.get_mut(&self.me);
        for replica in own.into_iter().flat_map(|report| &mut report.replicas) {
            let of_it = self.setbacks.iter().filter(|((vm, _), _)| *vm == replica.vm);
            replica.setbacks = of_it
                .map(|((_, host), (_, why))| FailedAttempt { host: host.clone(), why: why.clone() })
                .collect();
        }
    }

    /// Something that was tried for a VM on `host` has failed: it is left alone for a while.
    pub fn set_back(&mut self, vm: &VmName, host: &HostName, why: String) {
        self.setbacks.insert((vm.clone(), host.clone()), (self.now + SETBACK_PAUSE, why));
    }

    /// What this host does next for `vm`, if anything.
    pub fn next(&mut self, view: &View, vm: &Vm) -> Option<Step> {
        if vm.format > FORMAT {
            return None;
        }
        if let Some(step) = self.own_part(view, vm) {
            return Some(step);
        }
        match view.live(&vm.name) {
            Some(live) if *live.host == self.me => self.lead(view, vm, live),
            Some(_) => None,
            None => self.revive(view, vm),
        }
    }

    /// What a host does that was asked for a backup, or has a process that nobody wants.
    fn own_part(&self, view: &View, vm: &Vm) -> Option<Step> {
        let mine = view.replica(&self.me, &vm.name);
        let (number, place) = mine.map_or((0, &ReplicaState::Absent), |mine| (mine.number, &mine.place));
        let name = || vm.name.clone();
        if vm.wanted == DesiredState::Deleted && !place.is_running() {
            return mine.map(|_| Step::RemoveFiles(name()));
        }
        let runs = vm.wanted == DesiredState::Running;
        let asked = vm.backup.as_ref().filter(|backup| runs && backup.host == self.me);
        // A record that is older than the process says nothing about it.
        let is_known = number <= vm.last_number;
        let is_wanted =
            runs && vm.start == Some(number) || asked.is_some_and(|backup| backup.number == number);
        if is_known
            && !is_wanted
            && matches!(place, ReplicaState::Starting | ReplicaState::Waiting | ReplicaState::Joining)
        {
            return Some(Step::Leave(name(), number));
        }
        let is_tested =
            |kind: &TaskKind| matches!(kind, TaskKind::TestBackupLoss { number: n } if *n == number);
        if vm.task.as_ref().is_some_and(|task| is_tested(&task.kind))
            && matches!(place, ReplicaState::Backup { .. })
        {
            return Some(Step::Kill(name(), number));
        }
        let wanted = asked.filter(|backup| backup.number > number && !place.is_running());
        wanted.map(|backup| Step::Back(name(), backup.number))
    }

    /// The VM runs here.
    fn lead(&mut self, view: &View, vm: &Vm, live: Live<'_>) -> Option<Step> {
        if let Some(step) = self.note(vm, live) {
            return Some(step);
        }
        let name = || vm.name.clone();
        if vm.wanted != DesiredState::Running {
            return Some(Step::Stop(name()));
        }
        if live.backup.is_some() {
            self.alone.remove(&vm.name);
        } else {
            self.alone.entry(name()).or_insert(self.now);
        }
        let aim = match self.aim(view, vm, live) {
            Ok(aim) => aim,
            Err(step) => return Some(step),
        };
        let needs = vm.needs.backup || aim.goes;
        match &vm.backup {
            Some(_) if !needs => Some(record(Vm { backup: None, ..vm.clone() }, None)),
            None if !needs => (live.backup.is_some() || live.is_cloning).then(|| Step::Unprotect(name())),
            None => self.adopt(view, vm, live).or_else(|| self.choose(view, vm, &aim)),
            Some(backup) => self.tend(view, vm, live, backup, &aim),
        }
    }

    /// Writes down what is seen: where the VM runs, and whether it is protected.
    fn note(&self, vm: &Vm, live: Live<'_>) -> Option<Step> {
        let mut seen = vm.clone();
        seen.home.clone_from(&self.me);
        seen.is_protected = live.backup.is_some();
        // A start that was requested during a shutdown waits for a backup of its own.
        let is_last_start = vm.start.is_none_or(|start| start <= live.replica.number);
        seen.awaits_backup &= !(is_last_start && (seen.is_protected || !vm.needs.backup));
        // A start that was asked for while the VM is shutting down is for when it has.
        seen.start = vm.start.filter(|start| *start > live.replica.number);
        seen.note = seen.note.filter(|_| vm.wanted != DesiredState::Running);
        seen.backup = seen.backup.filter(|backup| backup.host != self.me);
        if seen == *vm {
            return None;
        }
        let (name, me) = (&vm.name, &self.me);
        let event = if vm.home != *me {
            Some(Event::new(
                EventKind::Moved,
                format!("{name} runs on {me} now; before that it ran on {}", vm.home),
            ))
        } else if vm.start != seen.start {
            Some(Event::new(EventKind::Started, format!("{name} runs on {me}")))
        } else if seen.is_protected && !vm.is_protected {
            let whose =
                seen.backup.as_ref().map_or_else(String::new, |backup| format!(" by {}", backup.host));
            Some(Event::new(EventKind::Protected, format!("{name}, which runs on {me}, is protected{whose}")))
        } else if vm.is_protected && !seen.is_protected {
            Some(Event::new(
                EventKind::Unprotected,
                format!("{name} has no backup any more and runs on alone on {me}"),
            ))
        } else {
            None
        };
        Some(record(seen, event))
    }

    /// A backup that nobody asked for, or whose record was lost, is as good as another.
    fn adopt(&self, view: &View, vm: &Vm, live: Live<'_>) -> Option<Step> {
        let is_it = |replica: &Replica| live.backup.is_some() && replica.address.as_deref() == live.backup;
        let (host, replica) = view.replicas(&vm.name).find(|(_, replica)| is_it(replica))?;
        let backup = Backup { host: host.clone(), number: replica.number, address: replica.address.clone() };
        let last_number = vm.last_number.max(replica.number);
        Some(record(Vm { backup: Some(backup), last_number, ..vm.clone() }, None))
    }

    /// Asks a host for a backup. None is asked that has said nothing since the last one was lost: it may have been lost
    /// with it.
    fn choose(&self, view: &View, vm: &Vm, aim: &Aim) -> Option<Step> {
        let since = self.alone.get(&vm.name).map_or(LOST_AFTER, |since| self.now.saturating_sub(*since));
        let host = match &aim.backup_at {
            None => {
                let host = place(view, vm, &self.me, since).ok()?;
                // A better one may be about to say that it is there.
                if since < HEARING && place(view, vm, &self.me, HEARING).as_ref() != Ok(&host) {
                    return None;
                }
                host
            }
            Some(host) => match may_host(view, vm, &self.me, host, since) {
                Ok(()) => host.clone(),
                Err(RejectReason::Away) if view.is_alive(host) => return None,
                Err(why) => {
                    return Some(self.failed_task(vm, format!("{host} cannot have the backup: {why}")));
                }
            },
        };
        let mut next = vm.clone();
        // Numbers that a host has seen are never given again, even if the store has forgotten them.
        let seen = view.replicas(&vm.name).map(|(_, replica)| replica.number).max();
        next.last_number = next.last_number.max(seen.unwrap_or(0));
        let text = format!("{host} is asked for a backup of {}, which runs on {}", vm.name, self.me);
        next.backup = Some(Backup { number: next.take_number(), host, address: None });
        Some(record(next, Some(Event::new(EventKind::BackupRequested, text))))
    }

    /// Leads the backup that was asked for to where it protects the VM, and then to where it is wanted.
    fn tend(&mut self, view: &View, vm: &Vm, live: Live<'_>, backup: &Backup, aim: &Aim) -> Option<Step> {
        let replica = view.replica(&backup.host, &vm.name).filter(|replica| replica.number == backup.number);
        let address = replica.and_then(|replica| replica.address.as_deref());
        if live.backup.is_some() && (backup.address.as_deref() == live.backup || address == live.backup) {
            self.seats.remove(&vm.name);
            return self.settle(view, vm, live, backup, aim);
        }
        let fresh = Seat { number: backup.number, since: self.now, cloned: None };
        let seat = self.seats.entry(vm.name.clone()).or_insert(fresh);
        if seat.number != backup.number {
            *seat = fresh;
        }
        if live.is_cloning {
            seat.cloned = Some(self.now);
            return None;
        }
        let seat = *seat;
        let why = match replica.map(|replica| &replica.place) {
            Some(ReplicaState::Failed { why }) => why.clone(),
            Some(ReplicaState::Absent) => "it has ended".into(),
            _ if !view.is_alive(&backup.host) => "its host is away".into(),
            _ if self.has_failed(vm, &backup.host) => "the VM could not be cloned to it".into(),
            _ if seat.cloned.is_some() && live.failure.is_some() => live.failure.unwrap_or_default().into(),
            _ if seat.cloned.is_some_and(|at| self.now.saturating_sub(at) > CLONE_PATIENCE) => {
                "the clone to it has come to nothing".into()
            }
            // The old one, if there is one, stays until this one has caught up.
            Some(ReplicaState::Waiting) if seat.cloned.is_none() => {
                let address = address?;
                self.seats.insert(vm.name.clone(), Seat { cloned: Some(self.now), ..seat });
                return Some(Step::Protect(vm.name.clone(), address.into()));
            }
            _ if self.now.saturating_sub(seat.since) > SEAT_PATIENCE => {
                format!("it was not ready within {} s", SEAT_PATIENCE.as_secs())
            }
            _ => return None,
        };
        self.seats.remove(&vm.name);
        let next = Vm { backup: None, ..vm.clone() };
        // One that has protected the VM was good, and its host has the disks.
        let event = if backup.address.is_some() {
            Event::new(
                EventKind::BackupLost,
                format!("the backup of {} on {} is lost: {why}", vm.name, backup.host),
            )
        } else {
            if !self.has_failed(vm, &backup.host) {
                self.set_back(&vm.name, &backup.host, why.clone());
            }
            Event::new(
                EventKind::BackupFailed,
                format!("{} cannot have the backup of {}: {why}", backup.host, vm.name),
            )
        };
        Some(record(next, Some(event)))
    }

    fn has_failed(&self, vm: &Vm, host: &HostName) -> bool {
        self.setbacks.contains_key(&(vm.name.clone(), host.clone()))
    }

    /// The VM is protected: is its backup where it should be, and is it itself?
    fn settle(&self, view: &View, vm: &Vm, live: Live<'_>, backup: &Backup, aim: &Aim) -> Option<Step> {
        if backup.address.as_deref() != live.backup {
            let backup = Backup { address: live.backup.map(Into::into), ..backup.clone() };
            return Some(record(Vm { backup: Some(backup), ..vm.clone() }, None));
        }
        let drains = |host| view.hosts.get(host).is_some_and(|host| host.drains);
        if aim.backup_at.as_ref().is_some_and(|host| *host != backup.host) || drains(&backup.host) {
            return self.choose(view, vm, aim);
        }
        aim.goes.then(|| Step::SwitchOver(vm.name.clone()))
    }

    /// Nobody runs the VM, as far as is seen from here.
    fn revive(&mut self, view: &View, vm: &Vm) -> Option<Step> {
        if vm.wanted == DesiredState::Deleted {
            // The host that ran it last may never come back.
            return self.lay_down(view, vm);
        }
        let standing = view.standings.get(&vm.name)?;
        if standing.host().unwrap_or(&vm.home) != &self.me {
            return None;
        }
        let mine = view.replica(&self.me, &vm.name);
        let place = mine.map_or(&ReplicaState::Absent, |mine| &mine.place);
        let number = mine.map_or(0, |mine| mine.number);
        if vm.wanted != DesiredState::Running {
            return self.lay_down(view, vm);
        }
        // A backup of a VM that nobody runs waits for nobody, least of all where the VM is to start.
        if vm.backup.as_ref().is_some_and(|backup| backup.host == self.me) {
            return Some(record(Vm { backup: None, ..vm.clone() }, None));
        }
        if place.is_running() || matches!(standing, Standing::Held { is_dead: false, .. }) {
            return None;
        }
        if self.may_be_taken_over(view, vm) {
            return None;
        }
        match (vm.start, standing, place) {
            (Some(start), ..) if start > number => Some(Step::Start(vm.name.clone(), start)),
            (Some(_), _, ReplicaState::Failed { why }) => self.try_again(vm, number, why.clone()),
            // Only who has run the VM can have ended it, and says so at the arbiter.
            (None, Standing::Ended { .. }, _) => Some(self.has_ended(vm, place)),
            (Some(_), Standing::Ended { number: ended, .. }, _) if *ended == number => {
                Some(self.has_ended(vm, place))
            }
            // The power was gone, or the process killed, before it had claimed anything.
            (Some(_), Standing::Never | Standing::Ended { .. }, _) => {
                self.try_again(vm, number, "its process has ended before the VM ran".into())
            }
            (_, Standing::Held { .. }, _) | (None, Standing::Never, _) => {
                let text = format!("{} is started anew: nobody runs it any more", vm.name);
                Some(self.start_again(vm, number, Event::new(EventKind::Restarted, text)))
            }
        }
    }

    fn has_ended(&self, vm: &Vm, replica: &ReplicaState) -> Step {
        let text = format!("{} has ended by itself", vm.name);
        let note = Some(match replica {
            ReplicaState::Failed { why } => format!("the guest has exited with {why}"),
            _ => "the guest has exited".into(),
        });
        let next = Vm { wanted: DesiredState::Stopped, start: None, note, ..vm.clone() };
        record(next, Some(Event::new(EventKind::Exited, text)))
    }

    /// A start has come to nothing: there is another one after a pause, for as long as it is wanted.
    fn try_again(&mut self, vm: &Vm, number: u64, why: String) -> Option<Step> {
        if self.has_failed(vm, &self.me) {
            return None;
        }
        let text = format!("{} cannot start on {}: {why}", vm.name, self.me);
        let me = self.me.clone();
        self.set_back(&vm.name, &me, why);
        Some(self.start_again(vm, number, Event::new(EventKind::StartFailed, text)))
    }

    fn start_again(&self, vm: &Vm, number: u64, event: Event) -> Step {
        let mut next = Vm { home: self.me.clone(), backup: None, is_protected: false, ..vm.clone() };
        next.last_number = next.last_number.max(number);
        next.start = Some(next.take_number());
        record(next, Some(event))
    }

    /// Whether another host may have a backup that is about to go live, and would be robbed by a new start.
    fn may_be_taken_over(&self, view: &View, vm: &Vm) -> bool {
        let others = view.hosts.keys().filter(|host| **host != self.me);
        others.into_iter().any(|host| {
            let said = view.reports.get(host).and_then(|report| report.replica(&vm.name));
            let may = said.is_some_and(|replica| replica.place.may_go_live());
            if view.is_alive(host) {
                return may;
            }
            let is_asked = vm.backup.as_ref().is_some_and(|backup| backup.host == *host);
            let never = || self.now.saturating_sub(self.began.unwrap_or(self.now));
            let silence = view.silence.get(host).copied().unwrap_or_else(never);
            (may || is_asked) && silence < PARTITION_PATIENCE
        })
    }

    /// The VM is not to run, and does not.
    fn lay_down(&self, view: &View, vm: &Vm) -> Option<Step> {
        // One that is away removes them when it is back, but for one that was removed itself.
        let mut members = view.hosts.keys().filter_map(|host| view.reports.get(host));
        let has_files = members.any(|report| report.replica(&vm.name).is_some());
        if vm.wanted == DesiredState::Deleted && !has_files {
            return Some(Step::Forget(vm.name.clone()));
        }
        let mut next = vm.clone();
        (next.start, next.backup, next.is_protected) = (None, None, false);
        if next.task.is_some() {
            let Step::Record(failed, _) = self.failed_task(&next, "the VM was stopped".into()) else {
                return None;
            };
            next = *failed;
        }
        let text = format!("{} has stopped", vm.name);
        (next != *vm).then(|| record(next, Some(Event::new(EventKind::Stopped, text))))
    }
}
